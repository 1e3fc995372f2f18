//! Each key and site has its share of the cache, and a removed key loses all its pages.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use support::node::Node;
use support::site::Site;
use support::{Message, Origin};

use super::{HTML, is_stale, status};

/// Starts an application whose pages have `body`. It responds with 503 once the returned flag is set.
fn application(body: String) -> (Origin, Arc<AtomicBool>) {
    let is_down = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_down);
    let origin = Origin::http(move |request| {
        let fails = flag.load(SeqCst) && request.line.starts_with("GET");
        let head = if fails { "503 Down" } else { HTML };
        Some(format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes())
    });
    (origin, is_down)
}

/// Returns the value of `--app` for a cached application at `NAME.example`.
fn cached(site: &Site, name: &str, origin: &Origin) -> String {
    format!("{name}:{},domain={name}.example,listen={},cache=1h,smoke-test=off", origin.port(), site.listen.port())
}

fn get(site: &Site, name: &str, path: &str) -> Message {
    site.send(format!("GET {path} HTTP/1.1\r\nhost: {name}.example\r\n\r\n")).response()
}

#[test]
fn visitor_of_one_site_evicts_no_page_of_another() {
    let site = Site::new("limits.cache = '4MiB'");
    let (small, _) = application("x".repeat(30_000));
    let (large, _) = application("x".repeat(100_000));
    let _shop = site.cluster.invited_backend("one", &[], &[&cached(&site, "shop", &small)]);
    let _others =
        site.cluster.invited_backend("two", &[], &[&cached(&site, "blog", &small), &cached(&site, "big", &large)]);
    for app in ["shop", "blog", "big"] {
        site.lb.wait_ready_backends(app, 1);
    }

    // The shop's key has 2 MiB. The blog has half of the other key's share, because that key serves two sites.
    let pages =
        || [("shop", 60), ("blog", 30)].into_iter().flat_map(|(app, count)| (0..count).map(move |at| (app, at)));
    for (app, at) in pages() {
        get(&site, app, &format!("/{at}"));
    }

    for at in 0..80 {
        let statuses = [(); 3].map(|()| status(&get(&site, "big", &format!("/?n={at}"))).to_owned());
        assert!(statuses[2].ends_with("hit"), "{statuses:?}");
    }

    let lost: Vec<_> =
        pages().filter(|(app, at)| !status(&get(&site, app, &format!("/{at}"))).ends_with("hit")).collect();
    assert_eq!(lost, []);
}

/// Caches `/login` of an intruder that then leaves the cluster, and lets the remaining backend of the site fail.
/// Returns that backend and its application.
fn leave_page_of_intruder(site: &Site) -> (Node, Origin) {
    let (forged, _) = application("intruder".to_owned());
    let (genuine, is_down) = application("genuine".to_owned());

    let mut intruder = site.cluster.invited_backend("bad", &[], &[&cached(site, "shop", &forged)]);
    site.lb.wait_ready_backends("shop", 1);
    assert_eq!(get(site, "shop", "/login").text(), "intruder");
    intruder.end();
    site.lb.wait_ready_backends("shop", 0);

    let good = site.cluster.invited_backend("good", &[], &[&cached(site, "shop", &genuine)]);
    site.lb.wait_ready_backends("shop", 1);
    assert_eq!(get(site, "shop", "/").text(), "genuine");

    is_down.store(true, SeqCst);
    assert!(is_stale(&get(site, "shop", "/login")));
    (good, genuine)
}

#[test]
fn removal_purges_the_pages_of_a_backend_that_has_left() {
    let site = Site::new("");
    let _good = leave_page_of_intruder(&site);

    site.lb.expect("revoke --force bad", 0, &[]);
    assert_eq!(get(&site, "shop", "/login").status(), 503);
    assert_eq!(get(&site, "shop", "/").status(), 200, "the pages of other keys stay");
}

#[test]
fn deleted_cluster_key_purges_the_pages_of_a_backend_that_has_left() {
    let site = Site::new("hold = '0s'");
    let _good = leave_page_of_intruder(&site);

    let new_key = support::node::write_key(&site.cluster.path(""), "new.key");
    fs::copy(new_key, &site.cluster.key).unwrap();
    site.lb.expect("reload", 0, &[]);

    support::eventually("the page is purged", || get(&site, "shop", "/login").status() != 200);
}
