//! Which requests the proxy sends to another backend after a failure.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use scrimp_report::failed_requests::{FailedRequests, RequestOutcome};
use support::http_proxy::{GET, HttpProxy, POST, without_timeouts};
use support::recorder::Recorder;
use support::{BlackHole, Origin, TestProxy, Wire, closed_address, ok, until};

#[test]
fn traefik_9618_refused_connect_is_retried_for_any_method() {
    let (a, b) = (closed_address(), closed_address());
    let good = Origin::mirror();
    let proxy = HttpProxy::on(TestProxy::new(), &[a, b, good.address]);
    for _ in 0..9 {
        let response = proxy.ask("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello");
        assert_eq!(response.status(), 200);
        assert!(response.text().ends_with("\nhello"));
    }
    assert!(proxy.counters.retries.get() >= 9);
}

#[test]
fn caddy_4245_hanging_connect_delays_no_other_request() {
    let hole = BlackHole::new();
    let good = Origin::named("g");
    let proxy = HttpProxy::with(&[hole.address, good.address], without_timeouts);
    let mut wires = [(); 10].map(|()| proxy.wire());
    wires.iter_mut().for_each(|wire| wire.send(GET));
    until("all requests have begun", || proxy.counters.requests.get() == 10);
    until("half of the requests are answered", || wires.iter().filter(|wire| wire.is_readable()).count() == 5);
    assert_eq!(proxy.counters.connect_failures.get(), 0, "the other connects still hang");
    // Close the black hole. The kernel retransmits the pending connects, and they are now refused.
    drop(hole);
    assert!(wires.iter_mut().all(|wire| wire.response().text() == "g"));
    assert_eq!(proxy.counters.connect_failures.get(), 5);
}

#[test]
fn fabio_704_only_idempotent_requests_are_retried() {
    let good = Origin::named("good");
    let bad = Recorder::closing();
    let proxy = HttpProxy::on(TestProxy::new(), &[bad.address, good.address]);
    let served = |request: &str| (0..4).map(|_| proxy.ask(request).status()).filter(|status| *status == 200).count();
    for method in ["GET", "DELETE", "OPTIONS"] {
        assert_eq!(
            served(&format!("{method} / HTTP/1.1\r\nHost: a\r\n\r\n")),
            4,
            "{method} is retried on the other backend"
        );
    }
    let search = "GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello";
    assert_eq!(served(search), 4, "a GET with a short body is retried too");
    let put = |bytes| format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {bytes}\r\n\r\n{}", "x".repeat(bytes));
    for bytes in [5, 1 << 20] {
        assert_eq!(served(&put(bytes)), 4, "a PUT with {bytes} bytes is retried");
    }
    let before = bad.requests().len();
    assert!(before > 0, "the closing backend got requests");
    for request in [
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello",
        "PATCH / HTTP/1.1\r\nHost: a\r\n\r\n",
    ] {
        assert_eq!(served(request), 2, "{:?} is not sent twice", request.split("\r\n\r\n").next());
    }
    assert_eq!(bad.requests().len(), before + 6);
}

#[test]
fn request_is_tried_on_at_most_3_backends() {
    let origins = [(); 5].map(|()| Recorder::closing());
    let addresses: Vec<SocketAddr> = origins.iter().map(|origin| origin.address).collect();
    assert_eq!(HttpProxy::on(TestProxy::new(), &addresses).get("/").status(), 502);
    assert_eq!(origins.iter().map(|origin| origin.requests().len()).sum::<usize>(), 3);
}

#[test]
fn sozu_1442_closed_idle_connection_fails_no_request() {
    // The origin responds to one request on each connection, then closes it without a `Connection: close` header.
    let closed = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&closed);
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        if wire.request().is_some() {
            wire.send(ok("a"));
            drop(wire);
            count.fetch_add(1, Ordering::SeqCst);
        }
    });
    let proxy = HttpProxy::new(&[origin.address]);
    let mut wire = proxy.wire();
    for round in 1..=20 {
        wire.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi");
        assert_eq!(wire.response().text(), "a");
        until("the origin has closed", || closed.load(Ordering::SeqCst) == round);
    }
}

#[test]
fn haproxy_1423_post_never_meets_a_closing_idle_connection() {
    // The origin drops a request that arrives on a connection that was idle while the test slept for 1 s. This
    // simulates a server that closes an idle connection just before the request arrives.
    let pauses = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&pauses);
    let origin = Origin::start(move |stream| {
        let (mut wire, mut first) = (Wire::new(stream), None);
        while wire.request().is_some() {
            let now = counted.load(Ordering::SeqCst);
            if *first.get_or_insert(now) != now {
                return;
            }
            wire.send(ok("a"));
        }
    });
    let proxy = HttpProxy::new(&[origin.address]);
    let mut failed = 0;
    for _ in 0..4 {
        let ask = || (0..5).filter(|_| proxy.ask(POST).status() != 200).count();
        failed += thread::scope(|scope| {
            let clients: Vec<_> = (0..50).map(|_| scope.spawn(ask)).collect();
            clients.into_iter().map(|client| client.join().unwrap()).sum::<usize>()
        });
        proxy.until_all_closed();
        thread::sleep(Duration::from_secs(1));
        pauses.fetch_add(1, Ordering::SeqCst);
    }
    assert_eq!(failed, 0, "of 1,000");
}

#[test]
fn failing_application_gets_at_most_a_fifth_twice() {
    let requests: usize = support::quick_or_usual(800, 4000);
    let sends = Arc::new(AtomicUsize::new(0));
    let origins = [(); 4].map(|()| {
        let sends = Arc::clone(&sends);
        Origin::http(move |_| {
            sends.fetch_add(1, Ordering::SeqCst);
            None
        })
    });
    let proxy = HttpProxy::new(&origins.each_ref().map(|origin| origin.address));
    // A new application starts with a budget of 300 extra retries. Use that up in the first round, and in the second
    // the retries that the first round's requests have earned.
    for _ in 0..2 {
        thread::sleep(Duration::from_millis(100));
        let mut client = proxy.client();
        let is_used_up = (0..requests).any(|_| {
            client.send(GET);
            assert_eq!(client.response("GET").status(), 502);
            sends.swap(0, Ordering::SeqCst) == 1
        });
        assert!(is_used_up, "all requests are repeated");
    }
    let began = Instant::now();
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut client = proxy.client();
                for _ in 0..requests / 8 {
                    client.send(GET);
                    assert_eq!(client.response("GET").status(), 502);
                }
            });
        }
    });
    let sends = sends.load(Ordering::SeqCst);
    // Allow some slack: on a slow machine, the retry budget's minimum of 10 retries per second applies at times.
    let slack = 20 + 10 * began.elapsed().as_secs() as usize;
    assert!((requests..=requests * 12 / 10 + slack).contains(&sends), "{sends} sends of {requests} requests");
}

#[test]
fn request_counts_as_saved_only_with_a_good_and_whole_response() {
    // Each case has the backend's response to the retry, and the expected entries in the lists of failed and of saved
    // requests.
    let cases = [
        ("200 OK\r\ncontent-length: 0", vec![], vec![(502, RequestOutcome::SavedByRetry)]),
        ("500 Error\r\ncontent-length: 0", vec![(500, RequestOutcome::Failed)], vec![]),
        ("200 OK\r\ncontent-length: 9", vec![(200, RequestOutcome::Incomplete)], vec![]),
        ("no status", vec![(502, RequestOutcome::Failed)], vec![]),
    ];
    for (head, failed, saved) in cases {
        let requests = Arc::new(AtomicUsize::new(0));
        let origins = [Arc::clone(&requests), requests].map(|requests| {
            Origin::start(move |stream| {
                let mut wire = Wire::new(stream);
                if wire.request().is_some() && requests.fetch_add(1, Ordering::SeqCst) > 0 {
                    wire.send(format!("HTTP/1.1 {head}\r\n\r\n"));
                }
            })
        });
        let proxy = HttpProxy::on(TestProxy::new(), &[origins[0].address, origins[1].address]);
        let mut wire = proxy.wire();
        wire.send("GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        let _ = support::read_all(&wire.stream);
        let entries = |all: &FailedRequests| Vec::from_iter(all.list().iter().map(|one| (one.status, one.outcome)));
        assert_eq!(entries(&proxy.counters.failed_requests), failed, "{head}");
        assert_eq!(entries(&proxy.counters.saved_requests), saved, "{head}");
    }
}

#[test]
fn retry_that_hangs_in_its_body_saves_no_request() {
    let hanging = Origin::http(|_| Some(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nab".to_vec()));
    let proxy = HttpProxy::on(TestProxy::new(), &[closed_address(), hanging.address]);
    until("a request is retried", || {
        let mut wire = proxy.wire();
        wire.send(GET);
        assert_eq!(wire.head().unwrap().status(), 200);
        support::reset(wire.stream);
        proxy.counters.retries.get() > 0
    });
    proxy.until_all_closed();
    assert_eq!(proxy.counters.saved_requests.list(), []);
}
