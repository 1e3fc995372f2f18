//! The search for a static file that only one backend has, as during a deploy of an application with `files`.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use scrimp_model::app::AppState;
use support::http_proxy::{Client, GET, HttpProxy, NEVER};
use support::recorder::{Gate, Recorder, Step};
use support::{Origin, PATIENCE, SAFE_TIMEOUT, ok, until_within};

const NOT_FOUND: &[u8] = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";

/// Starts ten servers. Only the server that is asked last has the file. `on_request` gets the number of each request,
/// from 1, before its response is sent.
fn start_ten(on_request: fn(usize)) -> (Vec<Origin>, Vec<SocketAddr>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let start = |_| {
        let requests = Arc::clone(&requests);
        Origin::http(move |_| {
            let number = requests.fetch_add(1, Ordering::Relaxed) + 1;
            on_request(number);
            Some(if number == 10 { ok("found") } else { NOT_FOUND.to_vec() })
        })
    };

    let origins: Vec<Origin> = (0..10).map(start).collect();
    let addresses = origins.iter().map(|origin| origin.address).collect();
    (origins, addresses)
}

#[test]
fn search_may_take_longer_than_the_connect_timeout() {
    let (_origins, addresses) = start_ten(|number| {
        if number == 4 {
            thread::sleep(SAFE_TIMEOUT);
        }
    });
    let proxy = HttpProxy::with(&addresses, |config| config.timeouts.connect = SAFE_TIMEOUT);
    let proxy = proxy.with_app(&addresses, |app, _| app.settings_mut().serves_files = true);

    assert_eq!(proxy.get("/new.js").text(), "found");
}

#[test]
fn busy_backends_are_searched() {
    let (_origins, addresses) = start_ten(|_| {});
    let proxy = HttpProxy::new(&addresses).with_app(&addresses, |app, state| {
        app.settings_mut().serves_files = true;
        *state = AppState::Busy;
    });

    assert_eq!(proxy.get("/new.js").text(), "found");
}

#[test]
fn searches_for_a_missing_file_use_up_the_retry_budget() {
    let origins: Vec<Origin> = (0..10).map(|_| Origin::http(|_| Some(NOT_FOUND.to_vec()))).collect();
    let addresses: Vec<_> = origins.iter().map(|origin| origin.address).collect();
    let proxy = HttpProxy::new(&addresses).with_app(&addresses, |app, _| app.settings_mut().serves_files = true);

    let mut client = proxy.client();
    let mut retries_of_next_request = || {
        let before = proxy.counters.retries.get();
        client.send(GET);
        assert_eq!(client.response("GET").status(), 404);
        proxy.counters.retries.get() - before
    };

    assert_eq!(retries_of_next_request(), 9);
    until_within("the retry budget allows no search", 3 * PATIENCE, || (0..50).any(|_| retries_of_next_request() == 0));
}

/// A site in the middle of a deploy. Its old backend has only `/old.js`. The new one has all files, but a download
/// takes its only connection until the gate opens.
struct Deploy {
    proxy: HttpProxy,
    old: Recorder,
    gate: Gate,
    _new: Recorder,
    download: Client,
}

impl Deploy {
    /// Starts the site. Its requests wait for a backend for at most `hold`.
    fn start(hold: Duration) -> Self {
        let old = Recorder::new(|request| match request.target() == "/old.js" {
            true => Step::respond(ok("old")),
            false => Step::respond(NOT_FOUND),
        });
        let (new, gate) = Recorder::gated(|_, wait| vec![Step::Body, wait, Step::send(ok("found"))]);

        let addresses = [old.address, new.address];
        let proxy = HttpProxy::with(&addresses, |config| config.hold = hold).with_app(&addresses, |app, _| {
            let settings = app.settings_mut();
            settings.serves_files = true;
            settings.limits.connections = NonZeroU32::new(1);
            settings.root.challenge = Some(true);
        });

        let mut download = proxy.client();
        download.send(GET);
        new.until("the download takes the only connection", |log| log.requests.len() == 1);

        Self { proxy, old, gate, _new: new, download }
    }
}

#[test]
fn search_that_times_out_at_a_full_backend_does_not_claim_that_the_file_is_missing() {
    for hold in [Duration::ZERO, Duration::from_millis(500)] {
        let deploy = Deploy::start(hold);

        assert_eq!(deploy.proxy.get("/new.js").status(), 503, "hold = {hold:?}");
        assert_eq!(deploy.old.requests().iter().filter(|request| request.target() == "/new.js").count(), 1);
    }
}

#[test]
fn search_waits_for_a_full_backend_and_holds_up_no_other_request() {
    let mut deploy = Deploy::start(NEVER);
    let mut search = deploy.proxy.client();
    search.send("GET /new.js HTTP/1.1\r\nHost: a.example\r\n\r\n");
    deploy.old.until("the search begins", |log| log.requests.iter().any(|request| request.target() == "/new.js"));

    // Nothing shows when the search begins to wait, so send enough requests that some arrive after that.
    for _ in 0..20 {
        assert_eq!(deploy.proxy.get("/old.js").text(), "old");
    }

    deploy.gate.open();
    assert_eq!(deploy.download.response("GET").text(), "found");
    assert_eq!(search.response("GET").text(), "found");
}

#[test]
fn search_gets_its_turn_while_the_queue_is_never_empty() {
    let start = |has_new_file: bool| {
        Origin::http(move |request| {
            // This time does not divide the interval of the polls, so they rarely meet the end of a request.
            thread::sleep(Duration::from_millis(47));
            let has_file = has_new_file || !request.line.contains("/new.js");
            Some(if has_file { ok("found") } else { NOT_FOUND.to_vec() })
        })
    };
    let origins = [start(false), start(true)];
    let addresses = [origins[0].address, origins[1].address];
    let proxy = HttpProxy::with(&addresses, |config| config.hold = NEVER).with_app(&addresses, |app, _| {
        app.settings_mut().serves_files = true;
        app.settings_mut().limits.connections = NonZeroU32::new(1);
    });

    let is_done = AtomicBool::new(false);
    let served = AtomicUsize::new(0);
    let keep_busy = || {
        let mut client = proxy.client();
        for _ in (0..200).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            client.send(GET);
            assert_eq!(client.response("GET").status(), 200);
            served.fetch_add(1, Ordering::Relaxed);
        }
    };

    thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(keep_busy);
        }

        // Half of the requests begin at the old backend. A search then lets about 11 others pass for each turn in the
        // queue, and half of its turns come at the new backend. So it needs 20 turns once in a million runs.
        for _ in 0..8 {
            served.store(0, Ordering::Relaxed);
            assert_eq!(proxy.get("/new.js").text(), "found");
            assert!(served.load(Ordering::Relaxed) < 20 * 11, "the search has starved");
        }
        is_done.store(true, Ordering::Relaxed);
    });
}
