//! The search for a static file that only one backend has, as during a deploy of an application with `files`.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use scrimp_model::app::AppState;
use support::http_proxy::{GET, HttpProxy};
use support::recorder::{Recorder, Step};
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

#[test]
fn search_waits_for_a_backend_at_its_connection_limit() {
    let old = Recorder::responding(NOT_FOUND);
    let (new, gate) = Recorder::gated(|_, wait| vec![Step::Body, wait, Step::send(ok("found"))]);
    let addresses = [old.address, new.address];
    let proxy = HttpProxy::with(&addresses, |config| config.hold = Duration::from_millis(500)).with_app(
        &addresses,
        |app, _| {
            app.settings_mut().serves_files = true;
            app.settings_mut().limits.connections = NonZeroU32::new(1);
        },
    );

    let mut first = proxy.client();
    first.send(GET);
    new.until("the first request takes the only connection", |log| log.requests.len() == 1);

    assert_eq!(proxy.get("/new.js").status(), 503, "the wait times out, which does not prove that the file is missing");
    assert_eq!(old.requests().iter().filter(|request| request.target() == "/new.js").count(), 1);

    gate.open();
    assert_eq!(first.response("GET").text(), "found");
}
