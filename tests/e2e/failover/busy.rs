//! An application whose only worker has a slow request is busy, and not broken.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use support::node::{Via, http_get};
use support::{Origin, PATIENCE, Site, eventually, ok, until_within};

/// Starts a site whose application does not respond while the returned lock is held.
fn one_worker(via: Via) -> (Site, Origin, Arc<Mutex<()>>) {
    let (worker, probes) = (Arc::new(Mutex::new(())), Arc::new(AtomicUsize::new(0)));
    let (needed, counted) = (Arc::clone(&worker), Arc::clone(&probes));
    let origin = Origin::http(move |request| {
        drop(needed.lock());
        counted.fetch_add(usize::from(request.line.starts_with("OPTIONS")), Ordering::SeqCst);
        Some(ok("main"))
    });
    let site = Site::new(via.setting()).with_backend("main", origin.port());
    eventually("the application has answered a probe", || probes.load(Ordering::SeqCst) > 0);
    assert_eq!(http_get(site.listen, "a.example", "/").unwrap().0, 200);
    (site, origin, worker)
}

fn wait_busy(site: &Site) {
    site.lb.wait_json("/v1/apps", "the backend is busy", |apps| apps.to_string().contains("sends no response"));
}

#[test]
#[ignore = "slow: waits for 30 s"]
fn program_that_stays_busy_is_one_problem() {
    let (site, _origin, worker) = one_worker(Via::Direct);
    let taken = worker.lock().unwrap();
    let _slow = site.send_from([127, 0, 0, 2], "GET /report HTTP/1.1\r\nhost: a.example\r\n\r\n");
    until_within("a problem", PATIENCE * 4, || site.lb.problems().contains("does not respond in time"));
    assert_eq!(site.lb.json("/v1/status")["problems"].as_array().unwrap().len(), 1, "{}", site.lb.problems());
    drop(taken);
    site.lb.wait_no_problem();
}

#[test]
fn slow_request_leaves_the_balancer_ready() {
    for via in [Via::Direct, Via::Tunnel] {
        let (site, _origin, worker) = one_worker(via);
        let is_ready = || site.lb.json("/v1/status")["balancers"][0]["ready"] == true;
        eventually("the balancer is ready", is_ready);
        let taken = worker.lock().unwrap();
        let mut slow =
            site.send_from([127, 0, 0, 2], "POST / HTTP/1.1\r\nhost: a.example\r\ncontent-length: 0\r\n\r\n");
        wait_busy(&site);
        assert!(is_ready(), "{}", site.lb.log());
        assert_eq!(site.lb.problems(), "");
        drop(taken);
        assert_eq!(slow.response().status(), 200);
        assert!(is_ready(), "{}", site.lb.log());
    }
}

#[test]
fn backup_takes_new_requests_but_repeats_no_slow_one() {
    let ((site, _origin, worker), backup) = (one_worker(Via::Direct), Origin::named("backup"));
    let site = site.with_backend("backup", format!("{},priority=1", backup.port()));
    let taken = worker.lock().unwrap();
    let mut slow = site.send_from([127, 0, 0, 2], "GET /report HTTP/1.1\r\nhost: a.example\r\n\r\n");
    wait_busy(&site);
    assert_eq!(http_get(site.listen, "a.example", "/").unwrap().1, "backup");
    drop(taken);
    assert_eq!(slow.response().text(), "main");
}
