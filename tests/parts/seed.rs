//! Tests of the seed stores and of the poller task, with real directories and a real S3 server.

mod idle;

use std::fs;
use std::future::Future;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::member::{NodeId, Role};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_report::{SeedCounters, SeedReport, StoreReport};
use scrimp_seed::{
    OBJECT_BYTES_MAX, PRUNED_MAX, PollIntervals, SeedErrorKind, SeedObject, SeedPoller, SeedStore, SeedUrl, read_all,
};
use scrimp_sys::address::{Advertise, Ec2Metadata, resolve_with};
use scrimp_sys::watch::Watched as _;
use support::s3::{BUCKET, S3};
use support::stub_s3::{Behavior, Stub};
use support::{Message, Origin, PATIENCE, closed_address, eventually_async, promise};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::clock;

// ---- what every store that holds objects must do

#[tokio::test]
async fn folder_store_meets_the_contract() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("shared");
    fs::create_dir(&root).unwrap();
    let url = format!("file://{}", root.display());
    let root = &root;
    check_contract(&url, async |name: &str, bytes: &[u8]| {
        let seeds = root.join("clusters/blue/seeds");
        fs::create_dir_all(&seeds).unwrap();
        fs::write(seeds.join(name), bytes).unwrap();
    })
    .await;
    let files: Vec<_> =
        fs::read_dir(root.join("clusters/blue/seeds")).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert!(
        files.iter().all(|name| !name.to_string_lossy().ends_with(".tmp")),
        "temporary files were not removed: {files:?}"
    );
}

#[tokio::test]
#[ignore = "interop: needs SeaweedFS"]
async fn s3_store_meets_the_contract() {
    let server = S3::start();
    let url = server.url("a/prefix");
    let client = raw_client(&server).await;
    let client = &client;
    check_contract(&url, async |name: &str, bytes: &[u8]| {
        let key = format!("a/prefix/clusters/blue/seeds/{name}");
        client.put_object().bucket(BUCKET).key(key).body(bytes.to_vec().into()).send().await.unwrap();
    })
    .await;
    // Without a prefix, keys do not start with a slash.
    let store = open(&server.url(""));
    store.publish(&object("lb-1", 1)).await.unwrap();
    let head = client.head_object().bucket(BUCKET).key("clusters/blue/seeds/lb-1.json").send().await;
    assert_eq!(head.unwrap().content_type(), Some("application/json"));
}

/// Checks the behaviour that all stores with objects share. `put` writes arbitrary bytes into the seeds folder,
/// bypassing scrimp.
async fn check_contract(url: &str, put: impl AsyncFn(&str, &[u8])) {
    let store = open(url);
    assert!(store.keeps_objects());
    assert_eq!(store.list().await.unwrap().len(), 0, "a missing directory or prefix is an empty store");
    store.remove_own(&object("lb-1", 1)).await.expect("removing an absent object succeeds");

    let old = SeedObject { written_at: object("x", 1).written_at - Duration::from_secs(3600), ..object("lb-2", 2) };
    store.publish(&old).await.unwrap();
    store.publish(&object("lb-1", 1)).await.unwrap();
    assert_eq!(objects_in(&store).await, [object("lb-1", 1), old.clone()], "the newest object comes first");

    let moved = SeedObject { addresses: vec!["10.9.9.9:1".parse().unwrap()], ..object("lb-1", 1) };
    store.publish(&moved).await.unwrap();
    assert_eq!(objects_in(&store).await, [moved.clone(), old.clone()], "a write replaces the old object");

    let other_cluster = SeedStore::open(&url.parse().unwrap(), &"green".parse().unwrap());
    assert!(other_cluster.list().await.unwrap().is_empty(), "a cluster does not see the objects of another one");

    check_invalid_objects(&store, &put, &[moved.clone(), old.clone()]).await;

    store.remove_own(&SeedObject { epoch: 7, ..moved.clone() }).await.unwrap();
    assert_eq!(objects_in(&store).await.len(), 2, "an object that another run wrote is not removed");
    let listing = store.list().await.unwrap();
    let is_old = |age: Duration| age > Duration::from_secs(600);
    let pruned = store.prune(&listing, |stored| is_old(stored.object.age(SystemTime::now()))).await.unwrap();
    assert_eq!(pruned, ["lb-2".parse().unwrap()]);
    store.remove_own(&moved).await.unwrap();
    assert!(store.list().await.unwrap().is_empty());

    check_concurrent_writers(url).await;
}

/// Invalid objects are ignored and reported, but never removed. `valid` are the store's other objects.
async fn check_invalid_objects(store: &SeedStore, put: &impl AsyncFn(&str, &[u8]), valid: &[SeedObject]) {
    let valid_json = object("lb-9", 9).to_json();
    let huge = [valid_json.as_slice(), &vec![b' '; OBJECT_BYTES_MAX]].concat();
    let invalid: [(&str, &[u8]); 6] = [
        ("half.json", b"{\"version\":1,\"node\":\"ha"),
        ("page.json", b"<html>no such page</html>"),
        ("empty.json", b""),
        ("renamed.json", &valid_json),
        ("lb-9.json", &huge),
        ("README.txt", b"do not read me"),
    ];
    for (name, bytes) in invalid {
        put(name, bytes).await;
    }
    for _ in 0..2 {
        let listing = store.list().await.unwrap();
        assert_eq!(
            listing.objects.iter().map(|stored| &stored.object).collect::<Vec<_>>(),
            valid.iter().collect::<Vec<_>>()
        );
        let mut names: Vec<&str> = listing.invalid.iter().map(|invalid| invalid.name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["README.txt", "empty.json", "half.json", "lb-9.json", "page.json", "renamed.json"]);
        let huge = listing.invalid.iter().find(|invalid| invalid.name == "lb-9.json").unwrap();
        assert!(huge.problem.contains("64 KiB"), "{}", huge.problem);
    }
}

/// Objects that 20 balancers write at the same time all arrive.
async fn check_concurrent_writers(url: &str) {
    let names: Vec<String> = (10..30).map(|number| format!("writer-{number}")).collect();
    let mut writers = tokio::task::JoinSet::new();
    for name in names.clone() {
        let store = open(url);
        writers.spawn(async move { store.publish(&object(&name, 1)).await.unwrap() });
    }
    writers.join_all().await;
    let listing = open(url).list().await.unwrap();
    let mut found: Vec<String> = listing.objects.iter().map(|stored| stored.object.node.to_string()).collect();
    found.sort();
    assert_eq!(found, names);
    assert!(listing.invalid.len() <= 6, "no half-written objects: {:?}", listing.invalid);
}

// ---- stores that refuse access, fail or send wrong responses

#[tokio::test]
#[ignore = "interop: needs SeaweedFS"]
async fn s3_errors_name_cause_and_fix() {
    let server = S3::start();
    open(&server.url("p")).publish(&object("lb-1", 1)).await.unwrap();

    let error = open(&server.url_as(BUCKET, "p", "wrong")).list().await.unwrap_err();
    assert_eq!(error.kind, SeedErrorKind::Forbidden, "{error}");
    assert!(error.to_string().contains("credentials"), "{error}");

    let reader = open(&server.url_as(BUCKET, "p", "reader"));
    assert_eq!(reader.list().await.unwrap().len(), 1);
    let error = reader.publish(&object("lb-2", 1)).await.unwrap_err();
    assert_eq!(error.kind, SeedErrorKind::Forbidden, "{error}");
    for word in ["s3:PutObject", "s3:ListBucket", "arn:aws:s3:::seed/p/clusters/*"] {
        assert!(error.to_string().contains(word), "{word} is not in: {error}");
    }

    let error = open(&server.url_as("no-such-bucket", "p", "admin")).list().await.unwrap_err();
    assert_eq!(error.kind, SeedErrorKind::Missing, "{error}");
    assert!(error.to_string().contains("no-such-bucket"), "{error}");

    let missing = format!("s3://seed/p?endpoint={}&credentials=/no/such/file", server.endpoint());
    let error = open(&missing).list().await.unwrap_err();
    assert_eq!(error.kind, SeedErrorKind::NoCredentials, "{error}");
    assert!(error.to_string().contains("check that /no/such/file exists"), "{error}");
}

#[tokio::test]
#[ignore = "interop: needs SeaweedFS"]
async fn corrected_credentials_work_without_restart() {
    let server = S3::start();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys");
    let url = format!("s3://{BUCKET}/p?endpoint={}&credentials={}", server.endpoint(), file.display());
    let store = open(&url);
    assert_eq!(store.list().await.unwrap_err().kind, SeedErrorKind::NoCredentials);
    fs::copy(server.credentials("wrong"), &file).unwrap();
    assert_eq!(store.list().await.unwrap_err().kind, SeedErrorKind::Forbidden);
    fs::copy(server.credentials("reader"), &file).unwrap();
    assert!(store.list().await.unwrap().is_empty());
    assert_eq!(store.publish(&object("lb-1", 1)).await.unwrap_err().kind, SeedErrorKind::Forbidden);
    let admin = fs::read_to_string(server.credentials("admin")).unwrap();
    fs::write(&file, format!("\u{feff}{}", admin.replace('\n', "\r\n"))).unwrap();
    store.publish(&object("lb-1", 1)).await.unwrap();
}

#[tokio::test]
async fn credentials_are_read_behind_a_link_in_a_shared_directory() {
    let server = Origin::http(|_| Some(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n".to_vec()));
    let (file, shared) = (credentials_file(), tempfile::tempdir().unwrap());
    fs::set_permissions(shared.path(), fs::Permissions::from_mode(0o775)).unwrap();
    let link = shared.path().join("keys");
    symlink(file.path(), &link).unwrap();

    let error = open(&s3_url_at(server.address, &link)).list().await.unwrap_err();
    assert_eq!(error.kind, SeedErrorKind::Forbidden, "{error}");
}

#[tokio::test]
async fn faulty_credentials_file_is_explained_without_its_content() {
    let server = Origin::http(|_| Some(b"HTTP/1.1 500 Not reached\r\ncontent-length: 0\r\n\r\n".to_vec()));
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys");
    let explains = async |cause: &str| {
        let store = open(&s3_url_at(server.address, &file));
        let said = tokio::time::timeout(PATIENCE, store.list()).await.unwrap().unwrap_err().to_string();
        assert!(said.contains(cause) && said.contains(file.to_str().unwrap()), "{said}");
        assert!(!said.contains("hush") && !said.contains("exists") && said.matches("What to do").count() < 2, "{said}");
    };

    for (content, cause) in [
        (&b"[default]\raws_access_key_id = a\raws_secret_access_key hush\r"[..], "line 3: Expected an '=' sign"),
        (b"\naws_secret_access_key = hush\n", "line 2: Expected a profile definition"),
        (b"[default]\naws_secret_access_key = hush\xe9\n", "line 2 is not UTF-8"),
        (b"[default]\naws_secret_access_key = hush\n", "aws_access_key_id"),
    ] {
        fs::write(&file, content).unwrap();
        explains(cause).await;
    }

    fs::remove_file(&file).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &file, rustix::fs::Mode::RWXU).unwrap();
    explains("not a regular file").await;
}

#[tokio::test]
#[ignore = "interop: needs SeaweedFS"]
async fn instance_role_gives_access_to_the_bucket() {
    let server = S3::start();
    open(&server.url("p")).publish(&object("lb-1", 1)).await.unwrap();
    let (key, secret) = server.keys();
    let credentials = format!(
        r#"{{"Code":"Success","Type":"AWS-HMAC","AccessKeyId":"{key}","SecretAccessKey":"{secret}",
            "Token":"","Expiration":"2099-01-01T00:00:00Z","LastUpdated":"2020-01-01T00:00:00Z"}}"#
    );
    let metadata = Metadata::start(&[
        ("/latest/meta-data/iam/security-credentials/", "scrimp"),
        ("/latest/meta-data/iam/security-credentials/scrimp", &credentials),
        ("/latest/meta-data/placement/region", "eu-central-1"),
    ]);
    let output =
        list_in_environment(&format!("s3://{BUCKET}/p?endpoint={}", server.endpoint()), &metadata.endpoint()).await;
    assert!(output.contains("found lb-1"), "{output}");
}

#[tokio::test]
async fn missing_credentials_are_explained_within_seconds() {
    let server = Origin::http(|_| Some(b"HTTP/1.1 500 Not reached\r\ncontent-length: 0\r\n\r\n".to_vec()));
    let url = format!("s3://{BUCKET}/p?endpoint=http://{}", server.address);
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let empty = Metadata::start(&[]);
    for metadata in [format!("http://{}", silent.local_addr().unwrap()), empty.endpoint()] {
        let output = list_in_environment(&url, &metadata).await;
        let suggested = format!("'{url}&credentials=/etc/scrimp/s3.credentials'");
        assert!(output.contains("NoCredentials") && output.contains(&suggested), "{output}");
    }
}

/// Lists a store in a child process that uses the instance metadata service at `metadata`. Returns its output. The
/// address of that service is an environment variable, which the tests of this process share.
async fn list_in_environment(url: &str, metadata: &str) -> String {
    let mut child = tokio::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "seed::list_with_credentials_from_environment", "--ignored", "--nocapture"]).env_clear();
    child.env("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata).env("SCRIMP_TEST_URL", url);
    let output = promised("a listing with credentials from the environment", 10, child.output()).await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("1 passed"), "the helper has failed or did not run: {output:?}");
    text
}

/// Not a test by itself: `list_in_environment` runs it in the child process.
#[tokio::test]
#[ignore = "helper: other tests run it in a child process"]
async fn list_with_credentials_from_environment() {
    let url = std::env::var("SCRIMP_TEST_URL").expect("only another test can run this helper");
    match open(&url).list().await {
        Ok(listing) => listing.objects.iter().for_each(|stored| println!("found {}", stored.object.node)),
        Err(error) => println!("{:?}: {error}", error.kind),
    }
}

#[tokio::test]
#[ignore = "interop: needs SeaweedFS"]
async fn store_is_usable_after_s3_server_restart() {
    let mut server = S3::start();
    let store = open(&server.url("p"));
    store.publish(&object("lb-1", 1)).await.unwrap();
    server.stop();
    for _ in 0..2 {
        let error = promised("the error for a stopped store", 6, store.list()).await.unwrap_err();
        assert_eq!(error.kind, SeedErrorKind::Unreachable, "{error}");
        assert!(error.to_string().contains(&server.endpoint()), "{error}");
    }
    server.restart();
    eventually_async("the store can be read again", async || {
        store.list().await.is_ok_and(|listing| listing.objects.iter().any(|stored| stored.object == object("lb-1", 1)))
    })
    .await;
}

#[tokio::test]
async fn unresponsive_store_times_out() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let credentials = credentials_file();
    let url = s3_url_at(silent.local_addr().unwrap(), credentials.path());
    let error = promised("the error for a silent store", 7, open(&url).list()).await.unwrap_err();
    assert_eq!(error.kind, SeedErrorKind::Slow, "{error}");
}

#[tokio::test]
async fn error_responses_map_to_error_kinds() {
    let credentials = credentials_file();
    let cases = [
        ("200 OK", "", "<html>hello</html>", SeedErrorKind::Settings, "endpoint"),
        ("403 Forbidden", "", "", SeedErrorKind::Forbidden, "s3:ListBucket"),
        ("403 Forbidden", "", "<Error><Code>RequestTimeTooSkewed</Code></Error>", SeedErrorKind::Clock, "NTP"),
        ("403 Forbidden", "", "<Error><Code>ExpiredToken</Code></Error>", SeedErrorKind::Forbidden, "credentials"),
        ("404 Not Found", "", "<Error><Code>NoSuchBucket</Code></Error>", SeedErrorKind::Missing, "bucket"),
        (
            "301 Moved Permanently",
            "x-amz-bucket-region: eu-north-1\r\n",
            "<Error><Code>PermanentRedirect</Code></Error>",
            SeedErrorKind::Settings,
            "?region=eu-north-1",
        ),
        ("500 Internal Server Error", "", "<Error><Code>InternalError</Code></Error>", SeedErrorKind::Failing, "500"),
    ];
    for (status, header, body, kind, word) in cases {
        let response = format!(
            "HTTP/1.1 {status}\r\n{header}content-type: application/xml\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
            body.len()
        );
        let server = Origin::http(move |_| Some(response.clone().into_bytes()));
        let store = open(&s3_url_at(server.address, credentials.path()));
        let error = promised(&format!("the error for a {status} response"), 8, store.list()).await.unwrap_err();
        assert_eq!(error.kind, kind, "{status}: {error}");
        assert!(error.to_string().contains(word), "{word} is not in: {error}");
        assert!(!error.to_string().contains('\n'));
    }
}

#[tokio::test]
async fn file_in_place_of_folder_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("file"), "").unwrap();
    let store = open(&format!("file://{}/file", directory.path().display()));
    for error in [store.list().await.unwrap_err(), store.publish(&object("lb-1", 1)).await.unwrap_err()] {
        assert_eq!(error.kind, SeedErrorKind::Missing, "{error}");
        assert!(error.to_string().contains("/file/clusters/blue/seeds"), "{error}");
    }
}

#[tokio::test]
async fn missing_folder_is_an_error_and_not_created() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("unmounted");
    let store = open(&format!("file://{}", root.display()));
    for error in [store.list().await.unwrap_err(), store.publish(&object("lb-1", 1)).await.unwrap_err()] {
        assert_eq!(error.kind, SeedErrorKind::Missing, "{error}");
        assert!(error.to_string().contains(&format!("mkdir -p {}", root.display())), "{error}");
    }
    assert!(!root.exists());
}

#[tokio::test]
async fn fixed_hosts_are_resolved_and_store_nothing() {
    let store = open("localhost:7377");
    let found = store.list().await.unwrap().fixed;
    assert!(found.iter().any(|address| address.ip().is_loopback() && address.port() == 7377), "{found:?}");
    assert_eq!(open("[::1]:9").list().await.unwrap().fixed, ["[::1]:9".parse().unwrap()]);
    assert!(!store.keeps_objects());
}

#[test]
fn invalid_seed_addresses_are_refused_with_a_fix() {
    let cases = [
        ("", "s3://BUCKET/PREFIX, file:///DIR or HOST:PORT"),
        ("gs://bucket", "\"gs\""),
        ("https://bucket.s3.amazonaws.com", "s3://BUCKET/PREFIX?endpoint=https://HOST"),
        ("s3://", "bucket is missing"),
        ("s3://b", "3 to 63"),
        ("s3://buc ket/x", "3 to 63"),
        ("s3://bucket/../x", "prefix"),
        ("s3://bucket/a b", "prefix"),
        ("s3://bucket?regio=x", "did you mean region?"),
        ("s3://bucket?color=x", "region, endpoint, profile, credentials"),
        ("s3://bucket?region", "no value"),
        ("s3://bucket?region=", "empty"),
        ("s3://bucket?region=a&region=b", "twice"),
        ("s3://bucket?region=a%zz", "%"),
        ("s3://bucket?region=a%0a", "%"),
        ("s3://bucket?endpoint=127.0.0.1:9000", "endpoint=http://HOST:PORT"),
        ("s3://bucket?endpoint=ftp://host", "endpoint=http://HOST:PORT"),
        ("s3://bucket?endpoint=http://host/path", "endpoint=http://HOST:PORT"),
        ("s3://bucket?credentials=keys", "absolute"),
        ("s3://bucket?endpoint=http://host:99999", "endpoint=http://HOST:PORT"),
        ("s3://bucket?endpoint=http://host:0", "endpoint=http://HOST:PORT"),
        ("s3://bucket?endpoint=http://host?region=x", "follow a &"),
        ("s3://bucket?endpoint_url=http://host", "did you mean endpoint?"),
        ("s3://bucket/p&endpoint=http://host", "follows a ?"),
        ("s3://host:9000/bucket", "?endpoint=http://HOST:PORT"),
        ("s3:/bucket/p", "slashes are missing"),
        ("file:/var/lib", "slashes are missing"),
        ("s3://bucket?access_key=a&secret_key=hush", "credentials=/etc/scrimp/s3.credentials"),
        ("s3://bucket?colour=x&AWS_SECRET_ACCESS_KEY=hush", "region, endpoint, profile, credentials"),
        ("s3://AKIA:hush@bucket/x", "credentials=/etc/scrimp/s3.credentials"),
        ("s3://bucket?endpoint=http://me:hush@host", "must not hold a user or password"),
        ("file://relative/dir", "file:///"),
        ("file:///a/../b", ".."),
        ("file:///a?region=x", "?"),
        ("lb-1", "HOST:7377"),
        ("lb-1:", "1 to 65535"),
        ("lb-1:0", "1 to 65535"),
        ("lb-1:99999", "1 to 65535"),
        ("10.0.0.1", "10.0.0.1:7377"),
        ("10.0.0.1:0", "1 to 65535"),
        ("0.0.0.0:7377", "not the address of a machine"),
        ("224.0.0.1:7377", "not the address of a machine"),
        ("10.0.0.256:7377", "not an IPv4 address"),
        ("2001:db8::1", "[2001:db8::1]:7377"),
        ("2001:db8::zz:7377", "brackets"),
        ("under score:7377", "host name"),
        ("a\nb:1", "control characters"),
    ];
    for (text, word) in cases {
        let error = text.parse::<SeedUrl>().expect_err(text).to_string();
        assert!(error.contains(word), "{text:?}: {word} is not in: {error}");
        assert!(!error.contains("hush"), "a secret is shown: {error}");
        assert!(!error.contains('\n'), "{error}");
    }
}

#[tokio::test]
async fn read_all_keeps_the_order_of_stores() {
    let directory = tempfile::tempdir().unwrap();
    let good = format!("file://{}", directory.path().display());
    open(&good).publish(&object("lb-1", 1)).await.unwrap();
    fs::write(directory.path().join("file"), "").unwrap();
    let urls: Vec<SeedUrl> = [&format!("{good}/file"), &good].iter().map(|url| url.parse().unwrap()).collect();
    let contents = read_all(&urls, &cluster()).await;
    assert!(contents[0].result.is_err());
    assert_eq!((&contents[1].url, contents[1].result.as_ref().unwrap().len()), (&urls[1], 1));
}

#[tokio::test]
#[ignore = "interop: needs SeaweedFS"]
async fn objects_rewritten_since_listing_are_not_pruned() {
    let (directory, server, stub) = (tempfile::tempdir().unwrap(), S3::start(), Stub::start().await);
    let (file, credentials) = (format!("file://{}", directory.path().display()), credentials_file());
    for url in [file, server.url("p"), s3_url_at(stub.address, credentials.path())] {
        let (store, other) = (open(&url), open(&url));
        other.publish(&object("lb-2", 1)).await.unwrap();
        let listing = store.list().await.unwrap();
        let again =
            SeedObject { written_at: object("lb-2", 1).written_at + Duration::from_secs(1), ..object("lb-2", 1) };
        other.publish(&again).await.unwrap();
        assert!(store.prune(&listing, |_| true).await.unwrap().is_empty(), "{url}");
        assert_eq!(objects_in(&store).await, [again], "{url}");
        let listing = store.list().await.unwrap();
        assert_eq!(store.prune(&listing, |_| true).await.unwrap().len(), 1, "{url}");
    }
}

// ---- this node's address from the EC2 instance metadata

#[tokio::test]
async fn ec2_address_comes_from_instance_metadata() {
    let (v4, v6) = ("/latest/meta-data/local-ipv4", "/latest/meta-data/ipv6");
    let any: SocketAddr = "[::]:7377".parse().unwrap();
    let both = Metadata::start(&[(v4, "10.0.0.5"), (v6, "2001:db8::5")]);
    assert_eq!(ec2(any, &both).await.unwrap(), "10.0.0.5:7377");
    let only_v6 = Metadata::start(&[(v6, "2001:db8::5\n")]);
    assert_eq!(ec2(any, &only_v6).await.unwrap(), "[2001:db8::5]:7377");
    let error = ec2("0.0.0.0:7377".parse().unwrap(), &only_v6).await.unwrap_err();
    assert!(error.contains("2001:db8::5") && error.contains("[::]:7377"), "{error}");
    for wrong in ["", "<html>", "0.0.0.0", "224.0.0.1"] {
        let error = ec2(any, &Metadata::start(&[(v4, wrong)])).await.unwrap_err();
        assert!(error.contains("not an address") || error.contains("cannot be advertised"), "{wrong}: {error}");
    }
    let error = ec2(any, &Metadata::start(&[])).await.unwrap_err();
    assert!(error.contains("the instance has no address"), "{error}");
}

#[tokio::test]
async fn disabled_or_absent_metadata_fails_within_seconds() {
    let bind = "0.0.0.0:7377".parse().unwrap();
    let disabled = Ec2Metadata { endpoint: None, is_disabled: true };
    let error = resolve_with(&Advertise::Ec2, bind, &[], &disabled).await.unwrap_err();
    assert!(error.to_string().contains("AWS_EC2_METADATA_DISABLED"), "{error}");

    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    for address in [silent.local_addr().unwrap(), closed_address()] {
        let metadata = Ec2Metadata { endpoint: Some(format!("http://{address}")), is_disabled: false };
        let resolving = resolve_with(&Advertise::Ec2, bind, &[], &metadata);
        let error = promised("the error for absent instance metadata", 6, resolving).await.unwrap_err();
        assert!(error.to_string().contains("is this an EC2 instance"), "{error}");
    }
    let metadata = Ec2Metadata { endpoint: Some("nonsense".to_owned()), is_disabled: false };
    let error = resolve_with(&Advertise::Ec2, bind, &[], &metadata).await.unwrap_err();
    assert!(error.to_string().contains("http://HOST:PORT"), "{error}");
}

async fn ec2(bind: SocketAddr, server: &Metadata) -> Result<String, String> {
    let metadata = Ec2Metadata { endpoint: Some(server.endpoint()), is_disabled: false };
    let resolved = clock::frozen(resolve_with(&Advertise::Ec2, bind, &[], &metadata)).await;
    resolved.map(|(address, _)| address.to_string()).map_err(|error| error.to_string())
}

// ---- the poller task

#[tokio::test]
async fn balancer_writes_refreshes_and_removes_its_object() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let intervals = PollIntervals { refresh: Duration::from_secs(2), ..PollIntervals::default() };
    // Allow one second, because stores round times down to whole seconds.
    let started = SystemTime::now() - Duration::from_secs(1);
    let own = SeedObject { written_at: SystemTime::UNIX_EPOCH, ..me() };
    let poller = Running::start(&[&url], Role::Balancer, intervals, Some(own));
    clock::frozen(poller.first_read()).await;
    assert_eq!(poller.store(0).seeds, 1, "the first read finds the balancer's own object");
    assert!(poller.counters.writes.get() >= 1);

    let store = open(&url);
    let first = objects_in(&store).await[0].clone();
    assert!((started..=SystemTime::now()).contains(&first.written_at), "written_at is the time of the write");
    let mut newest = first.written_at;
    eventually_async("the object is refreshed", async || {
        newest = objects_in(&store).await[0].written_at;
        newest > first.written_at
    })
    .await;

    let moved = SeedObject { addresses: vec!["10.1.1.1:5".parse().unwrap()], ..me() };
    poller.publish.send_replace(Some(moved.clone()));
    // The new address is written without waiting for the next refresh.
    clock::frozen(async { while objects_in(&store).await[0].addresses != moved.addresses {} }).await;

    promised("the shutdown of a poller", 4, poller.stop()).await;
    assert!(store.list().await.unwrap().is_empty(), "the object is removed at shutdown");
}

#[tokio::test]
async fn two_balancers_with_one_name_are_reported() {
    let (log, _guard) = capture_log();
    let warnings = || log.text().matches("another balancer uses this node's name").count();
    let (directory, stub, credentials) = (tempfile::tempdir().unwrap(), Stub::start().await, credentials_file());
    let file = format!("file://{}", directory.path().display());
    let intervals = PollIntervals {
        alone_first: Duration::from_millis(5),
        alone_max: Duration::from_millis(10),
        refresh: Duration::from_millis(50),
        ..PollIntervals::default()
    };
    for url in [file, s3_url_at(stub.address, credentials.path())] {
        let warned = warnings();
        // An object from an earlier run of this node must not cause the warning about another node with the same name.
        open(&url).publish(&SeedObject { epoch: 1, ..me() }).await.unwrap();
        let first = Running::start(&[&url], Role::Balancer, intervals, Some(SeedObject { epoch: 2, ..me() }));
        first.further_reads(20).await;
        assert_eq!(warnings(), warned, "{url}: {}", log.text());
        let second = Running::start(&[&url], Role::Balancer, intervals, Some(SeedObject { epoch: 3, ..me() }));
        eventually_async("both balancers warn", async || warnings() == warned + 2).await;
        second.further_reads(51).await;
        assert_eq!(warnings(), warned + 2, "{url}: each balancer warns once");
        first.stop().await;
        second.stop().await;
    }
}

#[tokio::test]
async fn found_addresses_are_newest_first_without_own() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let now = SystemTime::now();
    // The order in which the objects are stored counts, not their `written_at`: a balancer's clock may be wrong.
    for (name, last, minutes) in [("lb-2", 2, 5), ("lb-4", 4, 0), ("lb-3", 3, 30)] {
        let addresses = vec![SocketAddr::from(([10, 0, 0, last], 7377)), me().addresses[0]];
        let written_at = now - Duration::from_secs(60 * minutes);
        open(&url).publish(&SeedObject { addresses, written_at, ..object(name, 1) }).await.unwrap();
        // Wait, because the kernel may give the same timestamp to files that are written within 10 ms.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut poller = Running::start(&[&url], Role::Balancer, PollIntervals::default(), Some(me()));
    let found = clock::frozen(poller.found.recv()).await.unwrap();
    assert_eq!(found, ["10.0.0.3:7377", "10.0.0.4:7377", "10.0.0.2:7377"].map(|a| a.parse().unwrap()));
    poller.stop().await;
}

#[tokio::test]
async fn backend_reads_often_only_while_alone() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let intervals = PollIntervals {
        alone_first: Duration::from_millis(1),
        alone_max: Duration::from_millis(4),
        backend: Duration::from_secs(3600),
        ..PollIntervals::default()
    };
    let mut poller = Running::start(&[&url], Role::Backend, intervals, None);
    eventually_async("the backend has read the store 50 times", async || poller.counters.reads.get() >= 50).await;
    open(&url).publish(&object("lb-1", 1)).await.unwrap();
    let found = promised("a lone backend finds a new seed", 5, poller.found.recv()).await.unwrap();
    assert_eq!(found, object("lb-1", 1).addresses);

    poller.alone.send_replace(false);
    // A read that has already begun still completes. After that, the poller must not read again.
    let mut reads = poller.counters.reads.get();
    eventually_async("the backend stops reading", async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let before = std::mem::replace(&mut reads, poller.counters.reads.get());
        before == reads
    })
    .await;
    poller.alone.send_replace(true);
    eventually_async("the backend reads again", async || poller.counters.reads.get() > reads + 10).await;
    poller.stop().await;
    assert_eq!(open(&url).list().await.unwrap().len(), 1, "a backend writes and removes nothing");
}

#[tokio::test]
async fn hanging_store_delays_neither_others_nor_shutdown() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (credentials, directory) = (credentials_file(), tempfile::tempdir().unwrap());
    let hung = s3_url_at(silent.local_addr().unwrap(), credentials.path());
    let good = format!("file://{}", directory.path().display());
    open(&good).publish(&object("lb-1", 1)).await.unwrap();
    let mut poller = Running::start(&[&hung, &good], Role::Balancer, PollIntervals::default(), Some(me()));
    assert_eq!(clock::frozen(poller.found.recv()).await.unwrap(), object("lb-1", 1).addresses);

    eventually_async("the report has the hanging store's error", async || poller.store(0).error.is_some()).await;
    assert_eq!(poller.store(1).error, None);
    assert_eq!((poller.store(0).last_ok, poller.store(0).seeds), (None, 0));
    assert!(poller.store(0).url.starts_with("s3://seed"), "{}", poller.store(0).url);
    assert!(poller.counters.write_failures.get() >= 1);
    promised("the shutdown with a hanging store", 4, poller.stop()).await;
    assert_eq!(open(&good).list().await.unwrap().len(), 1, "the object is removed from the working store");
}

#[tokio::test]
#[ignore = "interop: needs SeaweedFS"]
async fn seeker_recovers_after_s3_server_restart() {
    let mut server = S3::start();
    let intervals = PollIntervals {
        alone_max: Duration::from_millis(500),
        refresh: Duration::from_secs(1),
        ..PollIntervals::default()
    };
    let poller = Running::start(&[&server.url("p")], Role::Balancer, intervals, Some(me()));
    eventually_async("the first seed is read", async || poller.store(0).seeds == 1).await;
    server.stop();
    eventually_async("the report has an error", async || poller.store(0).error.is_some()).await;
    let report = poller.store(0);
    assert_eq!(report.seeds, 1, "the report keeps the last known number of seeds");
    assert!(report.last_ok.is_some());
    let (reads, writes) = (poller.counters.reads.get(), poller.counters.writes.get());
    server.restart();
    eventually_async("reads and writes succeed again", async || {
        poller.counters.reads.get() > reads && poller.counters.writes.get() > writes && poller.store(0).error.is_none()
    })
    .await;
    poller.stop().await;
    assert!(open(&server.url("p")).list().await.unwrap().is_empty());
}

#[tokio::test]
async fn balancer_prunes_only_objects_older_than_a_day() {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let (credentials, stub) = (credentials_file(), Stub::start().await);
    // Ages are differences between objects, so a wrong clock of the store does not matter.
    stub.state.lock().unwrap().clock_ahead = 30 * DAY;
    let key = |name: &str| format!("p/clusters/blue/seeds/{name}.json");
    let put = |name: &str, written: Duration, stored: Duration| {
        let object = SeedObject { written_at: SystemTime::now() - written, ..object(name, 1) };
        stub.put(&key(name), object.to_json(), stored);
    };
    let dead: Vec<String> = (0..PRUNED_MAX + 3).map(|nth| format!("dead-{nth:02}")).collect();
    dead.iter().for_each(|name| put(name, 2 * DAY, 2 * DAY));
    put("lb-2", Duration::ZERO, Duration::ZERO);
    put("an-hour-ago", DAY - Duration::from_secs(3600), DAY - Duration::from_secs(3600));
    put("clock-behind", 9 * DAY, Duration::ZERO);
    put("copied", 9 * DAY, DAY / 2);
    stub.put(&key("garbage"), b"{".to_vec(), 9 * DAY);
    let kept = ["an-hour-ago", "clock-behind", "copied", "garbage", "lb-2", "me"].map(key);

    let millisecond = Duration::from_millis(1);
    let intervals = PollIntervals {
        alone_max: millisecond,
        balancer: millisecond,
        prune: Duration::ZERO,
        ..PollIntervals::default()
    };
    let url = s3_url_at(stub.address, credentials.path());
    let poller = Running::start(&[&url], Role::Balancer, intervals, Some(me()));
    eventually_async("the balancer has written its object", async || stub.keys().contains(&key("me"))).await;
    let some_reads = async || {
        let reads = poller.counters.reads.get();
        eventually_async("the balancer reads on", async || poller.counters.reads.get() > reads + 5).await;
    };
    some_reads().await;
    assert_eq!(stub.keys().len(), dead.len() + kept.len(), "a balancer that is alone removes nothing");
    poller.alone.send_replace(false);
    eventually_async("the dead objects are removed", async || !stub.keys().iter().any(|key| key.contains("dead-")))
        .await;
    some_reads().await;
    assert_eq!(stub.keys(), kept);
    let requests = stub.state.lock().unwrap().requests.clone();
    let removals = |requests: &[String]| requests.iter().filter(|request| *request == "DELETE").count();
    assert_eq!(removals(&requests), dead.len(), "each object is removed once");
    let most_in_one_pass = requests.split(|request| request == "LIST").map(removals).max();
    assert_eq!(most_in_one_pass, Some(PRUNED_MAX));
    poller.stop().await;

    // A running balancer never prunes its own object, even if the object looks old.
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let poller = Running::start(&[&url], Role::Balancer, PollIntervals { refresh: DAY, ..intervals }, Some(me()));
    eventually_async("the balancer has written its object", async || {
        poller.store(0).seeds == 1 || poller.counters.writes.get() > 0
    })
    .await;
    let file = directory.path().join("clusters/blue/seeds/me.json");
    let old = SeedObject { written_at: SystemTime::now() - 9 * DAY, ..me() };
    fs::write(&file, old.to_json()).unwrap();
    fs::File::options().write(true).open(&file).unwrap().set_modified(SystemTime::now() - 9 * DAY).unwrap();
    open(&url).publish(&object("lb-2", 1)).await.unwrap();
    let dead = directory.path().join("clusters/blue/seeds/old.json");
    fs::write(&dead, SeedObject { node: "old".parse().unwrap(), ..old }.to_json()).unwrap();
    fs::File::options().write(true).open(&dead).unwrap().set_modified(SystemTime::now() - 9 * DAY).unwrap();
    poller.alone.send_replace(false);
    eventually_async("the dead balancer's object is removed", async || !dead.exists()).await;
    assert!(file.exists(), "the balancer's own object was removed");
    poller.stop().await;
}

#[tokio::test]
async fn live_balancer_is_found_among_100_dead_ones() {
    let (credentials, stub) = (credentials_file(), Stub::start().await);
    for nth in 0..100_u8 {
        let ahead = SystemTime::now() + Duration::from_secs(3600 * u64::from(nth));
        let dead = SeedObject {
            addresses: vec![SocketAddr::from(([10, 0, 1, nth], 7377))],
            written_at: ahead,
            ..object(&format!("dead-{nth:02}"), 1)
        };
        stub.put(&format!("p/clusters/blue/seeds/dead-{nth:02}.json"), dead.to_json(), Duration::from_secs(900));
    }
    let live = SeedObject { written_at: SystemTime::UNIX_EPOCH + Duration::from_secs(60), ..object("lb-2", 1) };
    stub.put("p/clusters/blue/seeds/lb-2.json", live.to_json(), Duration::from_secs(59));
    let url = s3_url_at(stub.address, credentials.path());
    let intervals = PollIntervals {
        alone_first: Duration::from_millis(5),
        alone_max: Duration::from_millis(20),
        ..PollIntervals::default()
    };
    let mut poller = Running::start(&[&url], Role::Backend, intervals, None);
    let mut tried = std::collections::HashSet::new();
    for _ in 0..14 {
        let found = promised("a read of 101 seeds", 5, poller.found.recv()).await.unwrap();
        assert_eq!(found[0], live.addresses[0]);
        // The gossip tries the first 16 addresses of each read.
        tried.extend(found.into_iter().take(16));
    }
    assert!(tried.len() == 101, "only {} of 101 addresses were tried", tried.len());
    poller.stop().await;
}

#[tokio::test]
async fn hanging_first_write_barely_delays_first_read() {
    let (credentials, stub) = (credentials_file(), Stub::start().await);
    stub.state.lock().unwrap().writes = Behavior::Hanging;
    stub.put("p/clusters/blue/seeds/lb-1.json", object("lb-1", 1).to_json(), Duration::ZERO);
    let url = s3_url_at(stub.address, credentials.path());
    let mut poller = Running::start(&[&url], Role::Balancer, PollIntervals::default(), Some(me()));
    let found = clock::frozen(async {
        first_write_arrives(&stub).await;
        tokio::time::advance(Duration::from_millis(1500)).await;
        poller.found.recv().await.unwrap()
    });
    assert_eq!(found.await, object("lb-1", 1).addresses);
    promised("the shutdown with a hanging write", 5, poller.stop()).await;
}

#[tokio::test]
async fn slow_first_write_precedes_first_read() {
    let (credentials, stub) = (credentials_file(), Stub::start().await);
    stub.state.lock().unwrap().writes = Behavior::Slow(Duration::from_millis(200));
    let url = s3_url_at(stub.address, credentials.path());
    let poller = Running::start(&[&url], Role::Balancer, PollIntervals::default(), Some(me()));
    clock::frozen(async {
        first_write_arrives(&stub).await;
        // Leave time for a read that wrongly starts before the write has completed. Then let the write complete.
        clock::real_sleep(Duration::from_millis(200)).await;
        tokio::time::advance(Duration::from_millis(210)).await;
        poller.first_read().await;
    })
    .await;
    assert_eq!(poller.store(0).seeds, 1, "the first read finds the balancer's own object");
    poller.stop().await;
}

#[tokio::test]
async fn faulty_stores_do_not_block_working_ones() {
    let (credentials, directory) = (credentials_file(), tempfile::tempdir().unwrap());
    let good = format!("file://{}", directory.path().display());
    open(&good).publish(&object("lb-1", 1)).await.unwrap();
    let mut faulty = Vec::new();
    for behavior in
        [Behavior::Slow(Duration::from_secs(2)), Behavior::Failing(503), Behavior::Failing(403), Behavior::Hanging]
    {
        let stub = Stub::start().await;
        let mut state = stub.state.lock().unwrap();
        (state.reads, state.writes) = (behavior, behavior);
        drop(state);
        faulty.push(stub);
    }
    let (empty, garbage, dead) = (Stub::start().await, Stub::start().await, Stub::start().await);
    for nth in 0..40_u8 {
        garbage.put(&format!("p/clusters/blue/seeds/g-{nth}.json"), vec![nth; 400], Duration::ZERO);
        let address = SocketAddr::from(([10, 0, 3, nth], 7377));
        let written_at = SystemTime::now() - Duration::from_secs(9000);
        let object = SeedObject { addresses: vec![address], written_at, ..object(&format!("d-{nth}"), 1) };
        dead.put(&format!("p/clusters/blue/seeds/d-{nth}.json"), object.to_json(), Duration::from_secs(9000));
    }
    faulty.extend([empty, garbage, dead]);
    let mut urls: Vec<String> = faulty.iter().map(|stub| s3_url_at(stub.address, credentials.path())).collect();
    urls.push(good);
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    for role in [Role::Backend, Role::Balancer] {
        let own = (role == Role::Balancer).then(me);
        let mut poller = Running::start(&urls, role, PollIntervals::default(), own);
        clock::frozen(async { while poller.found.recv().await.unwrap() != object("lb-1", 1).addresses {} }).await;
        promised("the shutdown with faulty stores", 5, poller.stop()).await;
    }
}

// ---- fixtures

/// A running poller task, with the other ends of its channels.
struct Running {
    publish: watch::Sender<Option<SeedObject>>,
    alone: watch::Sender<bool>,
    found: mpsc::Receiver<Vec<SocketAddr>>,
    report: watch::Receiver<Arc<SeedReport>>,
    counters: Arc<SeedCounters>,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl Running {
    fn start(urls: &[&str], role: Role, intervals: PollIntervals, object: Option<SeedObject>) -> Self {
        let (report_tx, report) = watch::channel(Arc::new(SeedReport::default()));
        let name = object.as_ref().map_or_else(|| me().node, |object| object.node.clone());
        let (publish, publish_rx) = watch::channel(object);
        let (alone, alone_rx) = watch::channel(true);
        let (found_tx, found) = mpsc::channel(4);
        let (counters, shutdown) = (Arc::new(SeedCounters::default()), CancellationToken::new());
        let poller = SeedPoller {
            urls: urls.iter().map(|url| url.parse().unwrap()).collect(),
            cluster: cluster(),
            me: name,
            id: NodeId(42),
            role,
            intervals,
            counters: Arc::clone(&counters),
            report: report_tx,
        };
        let task = tokio::spawn(poller.run(publish_rx, alone_rx, found_tx, shutdown.clone()));
        Self { publish, alone, found, report, counters, shutdown, task }
    }

    /// Returns the report on one store, or an empty one before the poller has started.
    fn store(&self, index: usize) -> StoreReport {
        self.report.get().stores.get(index).cloned().unwrap_or_default()
    }

    /// Waits until a read of the first store has succeeded.
    async fn first_read(&self) {
        let is_read = |report: &Arc<SeedReport>| report.stores.first().is_some_and(|store| store.last_ok.is_some());
        self.report.clone().wait_for(is_read).await.unwrap();
    }

    /// Waits for `count` further reads. Each has its own deadline, so that the test needs no minimum rate.
    async fn further_reads(&self, count: u64) {
        let first = self.counters.reads.get();
        for done in first..first + count {
            eventually_async("the poller reads on", async || self.counters.reads.get() > done).await;
        }
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.unwrap();
    }
}

/// The log of this thread, as text.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }
}

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Collects warnings of this thread until the guard is dropped.
fn capture_log() -> (Log, tracing::subscriber::DefaultGuard) {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false);
    (log, tracing::subscriber::set_default(subscriber.with_writer(move || writer.clone()).finish()))
}

fn cluster() -> ClusterName {
    "blue".parse().unwrap()
}

async fn objects_in(store: &SeedStore) -> Vec<SeedObject> {
    store.list().await.unwrap().objects.into_iter().map(|stored| stored.object).collect()
}

fn open(url: &str) -> SeedStore {
    SeedStore::open(&url.parse().unwrap(), &cluster())
}

/// The object that the node under test publishes.
fn me() -> SeedObject {
    SeedObject { addresses: vec!["10.0.0.1:7377".parse().unwrap()], ..object("me", 1) }
}

/// An object that was written when the tests started, in whole seconds as stores keep them. Two calls with the same
/// arguments return equal objects.
fn object(node: &str, epoch: u64) -> SeedObject {
    static START: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    let start = START.get_or_init(|| SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs());
    let node: NodeName = node.parse().unwrap();
    let written_at = SystemTime::UNIX_EPOCH + Duration::from_secs(*start);
    SeedObject { node, addresses: vec!["10.0.0.200:7377".parse().unwrap()], epoch, written_at }
}

async fn raw_client(server: &S3) -> aws_sdk_s3::Client {
    let (key, secret) = server.keys();
    let config = aws_sdk_s3::Config::builder()
        .behavior_version_latest()
        .http_client(aws_smithy_http_client::Builder::new().build_http())
        .credentials_provider(aws_sdk_s3::config::Credentials::new(key, secret, None, None, "test"))
        .region(aws_sdk_s3::config::Region::new("us-east-1"))
        .endpoint_url(server.endpoint())
        .force_path_style(true);
    aws_sdk_s3::Client::from_conf(config.build())
}

fn credentials_file() -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), "[default]\naws_access_key_id = test-key\naws_secret_access_key = test-secret\n").unwrap();
    file
}

fn s3_url_at(server: SocketAddr, credentials: &Path) -> String {
    format!("s3://seed/p?endpoint=http://{server}&credentials={}", credentials.display())
}

/// An EC2 instance metadata service, version 2: requests need a token.
struct Metadata(Origin);

impl Metadata {
    fn start(pages: &[(&str, &str)]) -> Self {
        let pages: Vec<(String, String)> =
            pages.iter().map(|(path, page)| ((*path).to_owned(), (*page).to_owned())).collect();
        Self(Origin::http(move |request| Some(Self::answer(&pages, request))))
    }

    fn answer(pages: &[(String, String)], request: &Message) -> Vec<u8> {
        let page = |status: &str, text: &str| {
            let head = format!("HTTP/1.1 {status}\r\nX-Aws-Ec2-Metadata-Token-Ttl-Seconds: 300");
            format!("{head}\r\nContent-Length: {}\r\n\r\n{text}", text.len()).into_bytes()
        };
        if request.line == "PUT /latest/api/token HTTP/1.1" {
            return page("200 OK", "a-token");
        }
        if request.field("x-aws-ec2-metadata-token") != Some("a-token") {
            return page("401 Unauthorized", "missing token");
        }
        let path = request.line.split(' ').nth(1).unwrap();
        let found = pages.iter().find(|(known, _)| known == path);
        found.map_or_else(|| page("404 Not Found", "no such page"), |(_, text)| page("200 OK", text))
    }

    fn endpoint(&self) -> String {
        format!("http://{}", self.0.address)
    }
}

/// Waits until the server has received a write. The clock may be frozen.
async fn first_write_arrives(stub: &Stub) {
    while !stub.state.lock().unwrap().requests.iter().any(|request| request == "PUT") {
        clock::real_sleep(Duration::from_millis(5)).await;
    }
}

/// Runs `future`, and records the performance promise that it takes at most `seconds`.
async fn promised<T>(what: &str, seconds: u64, future: impl Future<Output = T>) -> T {
    let (start, limit) = (Instant::now(), Duration::from_secs(seconds));
    let value = tokio::time::timeout(limit + PATIENCE, future).await.expect(what);
    promise::time(what, start.elapsed(), limit);
    value
}
