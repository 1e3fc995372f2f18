//! The temporary files of request bodies: fair shares, and errors when a body finds no room.

use std::fs;

use support::node::Cluster;
use support::recorder::Recorder;
use support::{Wire, eventually};

use super::{CHUNKED, EXPECT, PUT, Site, chunk, measuring_origin, uploads};

/// Starts a site whose temporary files are in the directory `files` of its cluster. `lb` are keys of `[lb]`.
fn site_with_files(cluster: Cluster, port: u16, lb: &str, size_max: &str) -> Site {
    let directory = cluster.path("files");
    fs::create_dir(&directory).unwrap();
    let lb =
        format!("{lb}\n[lb.temporary-files]\ndirectory = \"{}\"\nmax-size = \"{size_max}\"\n", directory.display());
    Site::in_cluster(cluster, &lb).with_backend("web", port)
}

/// Returns the sizes of the balancer's temporary files.
fn file_sizes(site: &Site) -> Vec<u64> {
    let directory = site.cluster.path("files").canonicalize().unwrap();
    let descriptors = fs::read_dir(format!("/proc/{}/fd", site.lb.child.id())).unwrap().flatten();
    let files = descriptors
        .map(|entry| entry.path())
        .filter(|path| fs::read_link(path).is_ok_and(|to| to.starts_with(&directory)));
    files.filter_map(|path| Some(fs::metadata(path).ok()?.len())).collect()
}

/// Sends a chunked body of `length` bytes from 127.0.0.`host`, without its last chunk. `fields` are further headers.
fn begin_upload(site: &Site, host: u8, fields: &str, length: usize) -> Wire {
    site.send_from([127, 0, 0, host], format!("{PUT}{fields}{CHUNKED}\r\n{}", chunk(length)))
}

/// Completes an upload, and returns the status and the body of its response.
fn end_upload(mut wire: Wire) -> (u16, String) {
    wire.send("0\r\n\r\n");
    let response = wire.response();
    (response.status(), response.text().to_owned())
}

#[test]
fn declared_lengths_reserve_no_space() {
    let origin = Recorder::named("done");
    let site = site_with_files(Cluster::new(), origin.address.port(), "", "1GiB");
    let head =
        |mebibytes: u64| site.send_from([127, 0, 0, 2], format!("{PUT}Content-Length: {}\r\n\r\n", mebibytes << 20));
    let _heads = [512, 256, 128, 64, 32, 16].map(head);
    let mut slow = site.send(format!("{PUT}Content-Length: {}\r\n\r\n", 17 << 20));
    slow.send(vec![0; 1 << 20]);
    eventually("the upload is in a file", || file_sizes(&site).iter().any(|size| *size > 0));
    assert!(uploads(&origin).is_empty());
    slow.send(vec![0; 16 << 20]);
    assert_eq!(slow.response().text(), "done");
}

#[test]
fn paused_uploads_change_no_other_body() {
    let origin = measuring_origin();
    let site = site_with_files(Cluster::new(), origin.port(), "", "1GiB");
    let head = format!("{PUT}Content-Length: 8000000\r\n\r\n");
    let _paused: Vec<Wire> =
        (0..7).map(|_| site.send_from([127, 0, 0, 2], [head.as_bytes(), &vec![0; 7_150_000]].concat())).collect();
    // This sleep waits for nothing: the pause of the uploads is what the test is about.
    std::thread::sleep(std::time::Duration::from_millis(500));
    assert_eq!(end_upload(begin_upload(&site, 3, "", 500_000)), (200, "500000 500000".to_owned()));
}

#[test]
fn address_with_most_bytes_makes_way() {
    let origin = measuring_origin();
    let site = site_with_files(Cluster::new(), origin.port(), "trusted-proxies = [\"127.0.0.9\"]", "1MiB");
    let direct = [(2, ""), (3, "")];
    let forwarded = [(9, "X-Forwarded-For: 2001:db8::1\r\n"), (9, "X-Forwarded-For: 203.0.113.7\r\n")];
    for [greedy, modest] in [direct, forwarded] {
        eventually("all files are closed", || file_sizes(&site).is_empty());
        let mut large = begin_upload(&site, greedy.0, greedy.1, 1_000_000);
        eventually("the files are almost full", || file_sizes(&site).iter().sum::<u64>() > 950_000);
        assert_eq!(end_upload(begin_upload(&site, greedy.0, greedy.1, 200_000)).0, 503, "it holds most itself");
        assert_eq!(end_upload(begin_upload(&site, modest.0, modest.1, 200_000)), (200, "200000 200000".to_owned()));
        assert_eq!(large.response().status(), 503);
    }
    site.lb.wait_problem(&["could not be buffered", "max-size"]);
}

#[test]
fn address_with_most_files_makes_way() {
    let origin = measuring_origin();
    let mut cluster = Cluster::new();
    cluster.under = ["prlimit", "--nofile=256"].map(str::to_owned).to_vec();
    let site = site_with_files(cluster, origin.port(), "workers = 1", "1GiB");
    // Begin uploads from one address until the balancer gives it no more temporary files.
    let mut begun = Vec::new();
    while !begun.iter().any(Wire::is_readable) {
        begun.push(begin_upload(&site, 2, "", 70_000));
        eventually("the upload has a file or an answer", || {
            file_sizes(&site).len() == begun.len() || begun.iter().any(Wire::is_readable)
        });
    }
    assert_eq!(begun.last_mut().unwrap().response().status(), 503);
    site.lb.wait_problem(&["no file descriptor", "LimitNOFILE"]);
    assert_eq!(end_upload(begin_upload(&site, 3, "", 70_000)), (200, "70000 70000".to_owned()));
}

#[test]
fn body_above_the_limit_gets_413() {
    let origin = Recorder::named("done");
    let site = site_with_files(Cluster::new(), origin.address.port(), "", "1MiB");
    assert_eq!(site.send(format!("{PUT}{EXPECT}Content-Length: 1048577\r\n\r\n")).response().status(), 413);
    assert_eq!(end_upload(begin_upload(&site, 1, "", (1 << 20) + 1)).0, 413);
    site.lb.wait_problem(&["larger than lb.temporary-files.max-size", "buffer-requests = false"]);
    assert!(uploads(&origin).is_empty());
    assert_eq!(end_upload(begin_upload(&site, 1, "", 1 << 20)).0, 200);
}

#[test]
fn unwritable_directory_gives_503_and_a_problem() {
    let origin = Recorder::named("done");
    let site = site_with_files(Cluster::new(), origin.address.port(), "", "1GiB");
    fs::remove_dir(site.cluster.path("files")).unwrap();
    assert_eq!(end_upload(begin_upload(&site, 1, "", 100_000)).0, 503);
    site.lb.wait_problem(&["cannot write a temporary file", "lb.temporary-files.directory"]);
    eventually("the log names the request", || site.lb.log().contains("503: the body is not buffered"));
    assert!(uploads(&origin).is_empty());
    assert_eq!(end_upload(begin_upload(&site, 1, "", 60_000)).0, 200, "a short body needs no file");
    fs::create_dir(site.cluster.path("files")).unwrap();
    assert_eq!(end_upload(begin_upload(&site, 1, "", 100_000)).0, 200);
}
