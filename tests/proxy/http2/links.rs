//! Connections to backends that speak HTTP/2 (`h2c`): invalid responses, closed connections and flow control.

use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use support::frames::*;
use support::http_proxy::HttpProxy;
use support::{Origin, SAFE_TIMEOUT, Wire};

use super::backends::{STATUS_200, h2c_backend, h2c_proxy, h2c_proxy_with};
use super::origin;

/// Starts a backend that handles its first request with `act`, and responds to the later ones with their number (the
/// second with "1"). Returns it with its counter of requests.
fn backend_with_first(act: impl Fn(&mut Client, u32) + Send + Sync + 'static) -> (Origin, Arc<AtomicUsize>) {
    let seen = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&seen);
    let origin = h2c_backend(move |client, frame| {
        if frame.kind == HEADERS {
            match count.fetch_add(1, Ordering::SeqCst) {
                0 => act(client, frame.stream),
                number => {
                    client.send(HEADERS, END_HEADERS, frame.stream, [STATUS_200]);
                    client.send(DATA, END_STREAM, frame.stream, number.to_string());
                }
            }
        }
    });
    (origin, seen)
}

#[test]
fn responses_204_and_304_have_no_body() {
    /// A body that an HTTP/1.1 client would take for the next response.
    const EVIL: &str = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nevil";
    for status in ["204", "304"] {
        let answer = move |client: &mut Client, stream| {
            client.send(HEADERS, END_HEADERS, stream, block(&[(":status", status)]));
            client.send(DATA, 0, stream, EVIL);
            client.send(HEADERS, END_HEADERS | END_STREAM, stream, block(&[("x-sum", "1")]));
        };
        let (first, _) = backend_with_first(answer);
        let proxy = h2c_proxy(&[first.address]);
        let mut wire = proxy.wire();
        wire.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(wire.response().status().to_string(), status);
        wire.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(wire.response().text(), "1", "{status}");
        let (first, _) = backend_with_first(answer);
        let proxy = h2c_proxy(&[first.address]);
        let mut client = proxy.http2_client();
        let answer = client.ask(1, "/");
        assert_eq!((answer.status.to_string().as_str(), answer.is_complete), (status, true));
        assert!(answer.body.is_empty() && answer.trailers.is_empty());
        assert_eq!(client.ask(3, "/").text(), "1", "{status}");
    }
}

/// The required result for the client when a backend's response is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// Status 502.
    BadGateway,
    /// Status 502, or the beginning of the response and then an error.
    Broken,
}

#[test]
fn invalid_backend_responses_are_not_passed_on() {
    type Act = fn(&mut Client, u32);
    let cases: [(&str, Act, Fate); 7] = [
        ("no status", |client, id| client.send(HEADERS, END_HEADERS, id, block(&[("x", "y")])), Fate::BadGateway),
        (
            "a status that is not a number",
            |client, id| client.send(HEADERS, END_HEADERS, id, block(&[(":status", "abc")])),
            Fate::BadGateway,
        ),
        ("a body before the head", |client, id| client.send(DATA, END_STREAM, id, "abc"), Fate::BadGateway),
        (
            "a change of the protocol (101)",
            |client, id| {
                let block = block(&[(":status", "101"), ("x-upgrade", "websocket")]);
                client.send(HEADERS, END_HEADERS, id, block);
            },
            Fate::BadGateway,
        ),
        (
            "a body shorter than content-length",
            |client, id| {
                client.send(HEADERS, END_HEADERS, id, block(&[(":status", "200"), ("content-length", "5")]));
                client.send(DATA, END_STREAM, id, "abc");
            },
            Fate::Broken,
        ),
        (
            "a body longer than content-length",
            |client, id| {
                client.send(HEADERS, END_HEADERS, id, block(&[(":status", "200"), ("content-length", "2")]));
                client.send(DATA, END_STREAM, id, "abc");
            },
            Fate::Broken,
        ),
        (
            "an invalid content-length",
            |client, id| {
                client.send(HEADERS, END_HEADERS, id, block(&[(":status", "200"), ("content-length", "+3")]));
                client.send(DATA, END_STREAM, id, "abc");
            },
            Fate::BadGateway,
        ),
    ];
    for (what, act, fate) in cases {
        let (backend, _) = backend_with_first(act);
        let proxy = h2c_proxy(&[backend.address]);
        let mut wire = proxy.wire();
        // Use a POST, because the proxy would retry a GET.
        wire.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n");
        let response = loop {
            let response = wire.response();
            assert_ne!(response.status(), 101, "{what}");
            if response.status() >= 200 {
                break response;
            }
        };
        // For `Broken` it depends on timing whether the proxy finds the error before it has passed on the head.
        let has_failed = response.status() == 502 || response.is_cut;
        assert!(has_failed && (fate == Fate::Broken || response.status() == 502), "{what}: {response:?}");
        let (backend, _) = backend_with_first(act);
        let proxy = h2c_proxy(&[backend.address]);
        let mut client = proxy.http2_client();
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("POST", "/", &[]));
        let answer = client.response(1);
        let has_failed = answer.status == 502 || answer.reset == Some(INTERNAL_ERROR);
        assert!(has_failed && (fate == Fate::Broken || answer.status == 502), "{what}: {answer:?}");
        assert!(client.is_alive(), "{what}");
        assert!(!client.ask(3, "/").text().is_empty(), "{what}: the backend gets the next request");
    }
}

#[test]
fn early_hints_reach_the_client() {
    let (backend, _) = backend_with_first(|client, id| {
        client.send(HEADERS, END_HEADERS, id, block(&[(":status", "103"), ("link", "</a>")]));
        client.send(HEADERS, END_HEADERS | END_STREAM, id, [STATUS_200]);
    });
    let proxy = h2c_proxy(&[backend.address]);
    let mut client = proxy.http2_client();
    let answer = client.ask(1, "/");
    assert_eq!((answer.informational, answer.status, answer.is_complete), (vec![103], 200, true));
}

/// The proxy accepts some characters in an HTTP/1.1 target that are not allowed in an HTTP/2 path.
#[test]
fn targets_are_escaped_for_http2_backends() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        while let Some(request) = wire.request() {
            let target = request.line.split(' ').nth(1).unwrap();
            wire.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{target}", target.len()));
        }
    });
    let behind = HttpProxy::new(&[origin.address]);
    let proxy = h2c_proxy(&[behind.address(behind.port)]);
    for (target, wanted) in
        [("/a`b", "/a%60b"), ("/?q=\"x\"", "/?q=%22x%22"), ("/a|b^{c}\\?d`e", "/a|b^{c}\\?d`e"), ("/%60", "/%60")]
    {
        let mut wire = proxy.wire();
        wire.send(format!("POST {target} HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nok"));
        let response = wire.response();
        assert_eq!((response.status(), response.text()), (200, wanted), "{target}");
    }
}

#[test]
fn request_after_goaway_uses_a_new_connection() {
    let goaway = |client: &mut Client, _| client.send(GOAWAY, 0, 0, [0; 8]);
    let goaway_and_close = |client: &mut Client, _| {
        client.send(GOAWAY, 0, 0, [0; 8]);
        client.stream.shutdown(Shutdown::Both).unwrap();
    };
    for act in [goaway, goaway_and_close] {
        let (backend, seen) = backend_with_first(act);
        let proxy = h2c_proxy(&[backend.address]);
        let mut wire = proxy.wire();
        // Even a POST can be sent again, because the backend has not processed it.
        wire.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nok");
        let response = wire.response();
        assert_eq!((response.status(), response.text()), (200, "1"));
        assert_eq!((seen.load(Ordering::SeqCst), backend.accepted.load(Ordering::SeqCst)), (2, 2));
    }
}

#[test]
fn get_survives_a_connection_closed_on_reuse() {
    // The backend responds to the first request of each connection and closes the connection at the second.
    let seen = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&seen);
    let backend = h2c_backend(move |client, frame| {
        if frame.kind == HEADERS {
            count.fetch_add(1, Ordering::SeqCst);
            match frame.stream {
                1 => client.send(HEADERS, END_HEADERS | END_STREAM, 1, [STATUS_200]),
                _ => client.stream.shutdown(Shutdown::Both).unwrap(),
            }
        }
    });
    let proxy = h2c_proxy(&[backend.address]);
    let mut client = proxy.http2_client();
    let mut last_get = Instant::now();
    for number in 0..10 {
        last_get = Instant::now();
        assert_eq!(client.ask(1 + 2 * number, "/").status, 200, "request {number}");
    }
    assert_eq!((seen.load(Ordering::SeqCst), proxy.counters.retries.get()), (19, 0));
    // A POST must not be sent twice.
    client.send(HEADERS, END_HEADERS | END_STREAM, 101, request("POST", "/", &[]));
    let status = client.response(101).status;
    // On a slow machine the POST may succeed: it gets a new connection if the old one has been idle for 900 ms.
    let has_new_connection = status == 200 && last_get.elapsed() >= Duration::from_millis(900);
    assert!(status == 502 || has_new_connection, "{status}");
    assert_eq!(seen.load(Ordering::SeqCst), 20);
}

#[test]
fn refused_post_is_sent_again_with_its_body() {
    let refused = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&refused);
    let refusing = h2c_backend(move |client, frame| {
        if frame.kind == HEADERS {
            count.fetch_add(1, Ordering::SeqCst);
            client.reset(frame.stream, REFUSED_STREAM);
        }
    });
    let (origin, seen) = origin();
    let good = HttpProxy::new(&[origin.address]);
    let proxy = h2c_proxy(&[refusing.address, good.address(good.port)]);
    let mut wire = proxy.wire();
    for number in 0..10 {
        wire.send(format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 8\r\n\r\nnumber {number}"));
        let response = wire.response();
        assert_eq!((response.status(), response.text()), (200, &*format!("number {number}")));
    }
    assert_eq!(seen.load(Ordering::SeqCst), 10);
    assert!(refused.load(Ordering::SeqCst) >= 2);
}

#[test]
fn stalled_client_delays_no_other_client() {
    let (origin, _) = origin();
    let behind = HttpProxy::new(&[origin.address]);
    let proxy = h2c_proxy(&[behind.address(behind.port)]);
    let accepted = behind.counters.connections.get();
    let mut stalled = Client::with(proxy.connect(proxy.port), &[(4, 0)]);
    for number in 0..60 {
        stalled.get(1 + 2 * number, "/big");
    }
    stalled.until("all responses have begun", |client| {
        client.responses.values().filter(|answer| answer.status == 200).count() == 60
    });
    let mut client = proxy.http2_client();
    for number in 0..30 {
        assert_eq!(client.ask(1 + 2 * number, "/big").body.len(), 100_000, "request {number}");
    }
    assert_eq!(behind.counters.connections.get() - accepted, 1, "all requests share one connection");
    assert!(stalled.responses.values().all(|answer| answer.body.is_empty()));
}

/// gRPC for Go measures the round-trip time: client and server reply to each message with WINDOW_UPDATE and PING. The
/// proxy must not take that for a flood.
#[test]
fn ping_with_every_grpc_message_is_accepted() {
    const MESSAGES: usize = 600;
    let measure = |client: &mut Client| {
        client.window(0, 5);
        client.send(PING, 0, 0, *b"measured");
    };
    let backend = h2c_backend(move |client, frame| match frame.kind {
        HEADERS => client.send(HEADERS, END_HEADERS, frame.stream, [STATUS_200]),
        DATA => {
            measure(client);
            client.send(DATA, 0, frame.stream, "pong!");
        }
        _ => {}
    });
    let proxy = h2c_proxy(&[backend.address]);
    let mut client = proxy.http2_client();
    client.sends_window_updates = false;
    client.post(1, "/", &[("content-type", "application/grpc")]);
    for number in 1..=MESSAGES {
        client.data(1, 0, "ping!");
        client.until("the answer to the message", |client| {
            client.responses.get(&1).is_some_and(|answer| answer.body.len() == 5 * number)
        });
        measure(&mut client);
        client.frames.clear();
    }
    assert!(client.is_alive() && client.goaways.is_empty() && client.responses[&1].reset.is_none());
}

#[test]
#[ignore = "slow: a debug build takes 5 s for the Huffman code of 2 MB"]
fn many_large_heads_are_accepted() {
    let (origin, _) = origin();
    let behind = HttpProxy::new(&[origin.address]);
    let value = "v".repeat(12_000);
    let backend = h2c_backend(move |client, frame| {
        if frame.kind == HEADERS {
            let fields = block(&[(":status", "200"), ("x", &*value)]);
            client.send(HEADERS, END_HEADERS | END_STREAM, frame.stream, fields);
        }
    });
    let proxy = h2c_proxy(&[backend.address]);
    let mut client = proxy.http2_client();
    for number in 0..100 {
        // Use a POST, because the proxy would hide a failure by retrying a GET.
        client.send(HEADERS, END_HEADERS | END_STREAM, 1 + 2 * number, request("POST", "/", &[]));
        assert_eq!(client.response(1 + 2 * number).status, 200, "request {number}");
    }
    // Requests with large targets.
    let path = format!("/{}", "p".repeat(6_000));
    let mut client = behind.http2_client();
    for number in 0..200 {
        assert_eq!(client.ask(1 + 2 * number, &path).status, 200, "request {number}");
    }
}

/// Starts a backend that responds to a GET with 1,600 DATA frames of 40 bytes. Of a POST it reads no more than the
/// initial window (65,535 bytes), because it never sends WINDOW_UPDATE.
fn small_frames_backend() -> Origin {
    h2c_backend(|client, frame| {
        if frame.kind == HEADERS && frame.is(END_STREAM) {
            client.send(HEADERS, END_HEADERS, frame.stream, [STATUS_200]);
            let small = |number| Frame::new(DATA, 0, frame.stream, format!("{number:040}")).bytes();
            client.send_bytes((0..1600).flat_map(small).collect::<Vec<_>>());
            client.send(DATA, END_STREAM, frame.stream, "");
        }
    })
}

#[test]
fn unread_small_frames_end_no_connection() {
    let backend = small_frames_backend();
    let proxy = h2c_proxy(&[backend.address]);
    let whole: String = (0..1600).map(|number| format!("{number:040}")).collect();
    // Downloads of a client whose window is 0.
    let mut stalled = Client::with(proxy.connect(proxy.port), &[(4, 0)]);
    stalled.sends_window_updates = false;
    stalled.window(0, 20 << 20);
    for number in 0..40 {
        stalled.get(1 + 2 * number, "/");
    }
    let count =
        |client: &Client, is: fn(&Response) -> bool| client.responses.values().filter(|answer| is(answer)).count();
    stalled.until("all responses have begun", |client| count(client, |answer| answer.status == 200) == 40);
    let mut client = proxy.http2_client();
    assert_eq!(client.ask(1, "/").text(), whole);
    // An upload to a backend that stops reading: send until the proxy gives no more window.
    let mut left = client.settings[&4] as usize;
    client.post(3, "/", &[("content-type", "application/grpc")]);
    let mut has_window = true;
    while has_window {
        let small = || Frame::new(DATA, 0, 3, [b'x'; 40]).bytes();
        client.send_bytes((0..left / 40).flat_map(|_| small()).collect::<Vec<_>>());
        left %= 40;
        has_window = client.until_within(Duration::from_millis(500), |client| client.window_updates.contains_key(&3));
        left += client.window_updates.remove(&3).unwrap_or_default();
    }
    assert!(client.is_alive());
    assert_eq!(client.ask(5, "/").text(), whole);
    stalled.send(SETTINGS, 0, 0, setting(4, 1 << 20));
    stalled.until("all responses are complete", |client| count(client, |answer| answer.is_complete) == 40);
    assert!(stalled.responses.values().all(|answer| answer.text() == whole));
}

/// A connection to a machine that was switched off stays silent. After one request has timed out on it, the next
/// request must not wait for the same timeout.
#[test]
fn silent_backend_connection_is_replaced_after_a_timeout() {
    let connections = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&connections);
    let backend = h2c_backend(move |client, frame| match frame.kind {
        SETTINGS if frame.flags == 0 => drop(count.fetch_add(1, Ordering::SeqCst)),
        // The first connection falls silent after its first response.
        HEADERS if frame.stream == 1 || count.load(Ordering::SeqCst) > 1 => {
            client.send(HEADERS, END_HEADERS | END_STREAM, frame.stream, [STATUS_200]);
        }
        _ => {}
    });
    let proxy = h2c_proxy_with(&[backend.address], |config| config.timeouts.response = SAFE_TIMEOUT);
    let mut client = proxy.http2_client();
    assert_eq!(client.ask(1, "/").status, 200);
    assert_eq!(client.ask(3, "/").status, 504);
    assert_eq!(client.ask(5, "/").status, 200);
    assert_eq!(connections.load(Ordering::SeqCst), 2);
}
