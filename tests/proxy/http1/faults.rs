//! Faults of clients and backends over HTTP/1.1: connections that break or stall, and malformed, slow or unexpected
//! messages.

use std::assert_matches;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use scrimp_model::app::{AppState, Protocol};
use scrimp_proxy::Config;
use support::http_proxy::{Client, GET, HELD_BYTES_MAX, HttpProxy, NEVER, POST, without_timeouts};
use support::reader::Stop;
use support::recorder::{Gate, ReceivedRequest, Recorder, Step};
use support::{
    BlackHole, Message, Node, SAFE_TIMEOUT, SOON, TestProxy, Wire, app, closed_address, fill, http_app, is_ended, ok,
    promise, reset, until,
};

fn get(path: &str) -> String {
    GET.replacen('/', path, 1)
}

/// Starts an origin that follows `script` for `/rogue`, and responds to other requests with their target.
fn rogue(script: impl Fn() -> Vec<Step> + Send + Sync + 'static) -> Recorder {
    gated_rogue(move |_| script()).0
}

/// Like [`rogue`], with a gate. `script` gets a step that waits until the gate is open.
fn gated_rogue(script: impl Fn(Step) -> Vec<Step> + Send + Sync + 'static) -> (Recorder, Gate) {
    Recorder::gated(move |seen, wait| match seen.target() {
        "/rogue" => script(wait),
        target => Step::respond(ok(target)),
    })
}

/// Checks that the next clients, which may use the same backend connections, get their own responses.
fn check_next_clients(proxy: &HttpProxy) {
    try_next_clients(proxy).unwrap();
}

/// Like [`check_next_clients`]. The error describes a wrong response.
fn try_next_clients(proxy: &HttpProxy) -> Result<(), String> {
    for path in ["/next", "/after"] {
        let next = proxy.get(path);
        if (next.status(), next.text()) != (200, path) {
            return Err(format!("the next client got {next:?}"));
        }
    }
    Ok(())
}

/// A timeout that the test expects to expire. It can be short, because a stall of the machine does not change the
/// result.
const SHORT: Duration = Duration::from_millis(300);

#[test]
fn refused_connect_is_retried_for_all_methods() {
    let origin = Recorder::named("good");
    let addresses: Vec<_> = (0..9).map(|_| closed_address()).chain([origin.address]).collect();
    let proxy = HttpProxy::new(&addresses);
    for method in ["GET", "POST", "PATCH", "DELETE"] {
        for _ in 0..3 {
            let response = proxy.ask(format!("{method} / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"));
            assert_eq!((response.status(), response.text()), (200, "good"), "{method}");
        }
    }
    let chunked = "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n";
    assert_eq!(proxy.ask(chunked).status(), 200);
    let seen = origin.requests();
    assert_eq!((seen.len(), seen[12].message.body.as_slice()), (13, &b"hello"[..]), "each request arrives once");
}

#[test]
fn refusal_by_all_backends_gives_502() {
    let proxy = HttpProxy::new(&[closed_address(), closed_address(), closed_address(), closed_address()]);
    let mut client = proxy.client();
    for _ in 0..3 {
        client.send(POST);
        let response = client.response("POST");
        assert_eq!(response.status(), 502);
        if response.field("connection") == Some("close") {
            client = proxy.client();
        }
    }
}

#[test]
fn connect_timeout_delays_only_its_own_request() {
    // If five requests waited one after another, the last client would give up after 10 s.
    const LIMIT: Duration = SAFE_TIMEOUT;
    let (hole, origin) = (BlackHole::new(), Recorder::named("good"));
    let proxy = HttpProxy::with(&[hole.address, origin.address], |config| config.timeouts.connect = LIMIT);
    let mut times: Vec<Duration> = thread::scope(|scope| {
        let ask = || {
            let start = Instant::now();
            assert_eq!(proxy.ask(POST).text(), "good");
            start.elapsed()
        };
        let clients: Vec<_> = (0..10).map(|_| scope.spawn(ask)).collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    times.sort_unstable();
    let waited = proxy.counters.connect_failures.get();
    assert!((1..10).contains(&waited), "{waited} of 10 went to the silent backend");
    let (others, delayed) = times.split_at(10 - waited as usize);
    assert!(delayed[0] >= LIMIT, "each failed connect delays another request: {times:?}");
    promise::time("a request to the good backend", *others.last().unwrap(), Duration::from_secs(1));
    promise::time("delay after the connect timeout", *delayed.last().unwrap() - LIMIT, Duration::from_secs(1));
    assert_eq!(origin.log().complete_requests(), 10, "each request arrives once");
    let proxy = HttpProxy::with(&[hole.address], |config| config.timeouts.connect = SHORT);
    assert_eq!(proxy.get("/").status(), 502);
}

#[test]
fn lost_request_is_retried_only_if_idempotent() {
    let (dying, good) = (Recorder::closing(), Recorder::named("good"));
    let proxy = HttpProxy::new(&[dying.address, good.address]);
    for method in ["GET", "HEAD", "OPTIONS", "DELETE"] {
        for _ in 0..4 {
            let response = proxy.ask(format!("{method} / HTTP/1.1\r\nHost: a\r\n\r\n"));
            assert_eq!(response.status(), 200, "{method}");
        }
    }
    let before = dying.log().requests.len();
    assert!(before > 0, "the dying backend gets requests");
    for request in [
        POST.to_owned(),
        POST.replace("POST", "PATCH"),
        POST.replace("POST", "X"),
        POST.replace("Content-Length: 5\r\n\r\nhello", "Content-Length: 0\r\n\r\n"),
    ] {
        let statuses: Vec<u16> = (0..4).map(|_| proxy.ask(&request).status()).collect();
        assert_eq!(statuses.iter().filter(|status| **status == 502).count(), 2, "{request:?}: {statuses:?}");
    }
    assert_eq!(dying.log().requests.len(), before + 8, "each request goes to the dying backend once");
    assert_eq!(
        good.log().requests.iter().filter(|seen| seen.method() == "POST").count(),
        4,
        "POST requests are not repeated"
    );
}

#[test]
fn lost_kept_connection_does_not_repeat_post() {
    // The origin responds to the first request of a connection, and closes the connection after the second one.
    let origin = Recorder::new(|seen| match seen.number {
        0 => Step::respond(ok("first")),
        _ => vec![Step::Body, Step::Close],
    });
    let proxy = HttpProxy::new(&[origin.address]);
    assert_eq!(proxy.ask(POST).text(), "first");
    assert_eq!(proxy.ask(POST).status(), 502);
    let seen = origin.requests();
    assert_eq!(seen.iter().map(|seen| (seen.connection, seen.number)).collect::<Vec<_>>(), [(0, 0), (0, 1)]);
}

#[test]
fn lost_kept_connection_repeats_get() {
    let origin = Recorder::new(|seen| match seen.number {
        0 => Step::respond(ok("first")),
        _ => vec![Step::Close],
    });
    let proxy = HttpProxy::new(&[origin.address]);
    assert_eq!(proxy.ask(GET).text(), "first");
    assert_eq!(proxy.ask(GET).text(), "first", "the backend still works");
    let seen = origin.requests();
    assert_eq!(seen.iter().map(|seen| (seen.connection, seen.number)).collect::<Vec<_>>(), [(0, 0), (0, 1), (1, 0)]);
}

#[test]
fn cut_response_is_an_error_for_client() {
    for ends_with in [Step::Close, Step::Reset] {
        for (framing, part) in [
            ("Content-Length: 10", "half!"),
            ("Transfer-Encoding: chunked", "5\r\nhalf!\r\n"),
            ("Transfer-Encoding: chunked", "9\r\nhalf!"),
            ("Transfer-Encoding: chunked", "5\r\nhalf!\r\n0\r\n"),
            ("Transfer-Encoding: chunked", "5\r\nhalf!\r\n0\r\nA: b\r\n"),
        ] {
            let end = ends_with.clone();
            let (origin, had) = gated_rogue(move |wait| {
                let answer = format!("HTTP/1.1 200 OK\r\n{framing}\r\n\r\n{part}");
                vec![Step::send(answer), wait, end.clone()]
            });
            let proxy = HttpProxy::new(&[origin.address]);
            let mut client = proxy.client();
            client.send(get("/rogue"));
            let (mut message, _) = client.reader.head().unwrap();
            assert_eq!(message.status(), 200);
            // A reset can overtake earlier bytes, so the origin waits until they have arrived.
            had.open();
            let stop = client.body(&mut message).expect_err("the body is incomplete");
            assert_matches!(stop, Stop::Incomplete | Stop::Reset, "{framing} {part:?}: {stop:?}");
            assert!(b"half!".starts_with(&message.body), "{message:?}");
            check_next_clients(&proxy);
        }
    }
}

#[test]
fn cut_response_resets_http_1_0_client() {
    let (origin, had) = gated_rogue(|wait| {
        let answer = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhalf!\r\n";
        vec![Step::send(answer), wait, Step::Close]
    });
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.client();
    client.send("GET /rogue HTTP/1.0\r\nHost: a\r\n\r\n");
    let (head, _) = client.reader.head().unwrap();
    assert_eq!(head.status(), 200);
    had.open();
    assert_eq!(client.reader.rest().1, Stop::Reset);
}

#[test]
fn backend_that_closes_after_100_gives_502() {
    let origin = Recorder::new(|_| vec![Step::send("HTTP/1.1 100 Continue\r\n\r\n"), Step::Close]);
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n");
    let (interim, last) = client.reader.response("POST").unwrap();
    assert_eq!((interim[0].status(), last.status()), (100, 502));
    assert!(
        matches!(client.reader.rest().1, Stop::End | Stop::Reset),
        "the connection closes, since no backend reads the body"
    );
}

#[test]
fn early_response_arrives_and_closes_connections() {
    let body = get("/smuggled").repeat(400_000);
    for close in [true, false] {
        // The origin does not read the body. It closes the connection or leaves it open.
        let (origin, end) = Recorder::gated(move |seen, wait| match seen.target() {
            "/early" => {
                let last = if close { Step::Close } else { wait };
                vec![Step::send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 3\r\n\r\nbig"), last]
            }
            target => Step::respond(ok(target)),
        });
        let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
        let mut client = proxy.client();
        client.send(format!("POST /early HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", body.len()));
        let mut writer = client.stream.try_clone().unwrap();
        let sending = thread::spawn({
            let body = body.clone();
            move || writer.write_all(body.as_bytes()).is_ok()
        });
        let response = client.response("POST");
        assert_eq!((response.status(), response.text()), (413, "big"), "close: {close}");
        let (rest, stop) = client.reader.rest();
        assert_eq!(rest, b"", "a part of the body was taken for a request");
        assert_matches!(stop, Stop::End | Stop::Reset, "close: {close}: {stop:?}");
        sending.join().unwrap();
        assert_eq!(proxy.get("/next").text(), "/next");
        let seen = origin.requests();
        assert_eq!(seen.iter().map(ReceivedRequest::target).collect::<Vec<_>>(), ["/early", "/next"]);
        assert_eq!(seen[1].connection, 1, "the next request has a new connection");
        end.open();
        origin.until("the first connection ends", |log| log.connections[0].end.is_some());
    }
}

#[test]
fn early_response_does_not_reset_sending_client() {
    let origin = Recorder::new(|_| {
        vec![Step::send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 3\r\n\r\nbig"), Step::Close]
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9000000\r\n\r\n");
    assert_eq!(client.response("POST").text(), "big");
    assert_eq!(client.reader.rest().1, Stop::End);
    // A reset could overtake the response, so the proxy reads and discards input for a while.
    for _ in 0..10 {
        client.stream.write_all(&[b'x'; 1000]).expect("the connection is not reset yet");
        thread::sleep(Duration::from_millis(10));
    }
    proxy.until_all_closed();
}

#[test]
fn early_response_keeps_the_order() {
    let (origin, body_may) = Recorder::gated(|seen, wait| match seen.target() {
        "/early" => vec![Step::send(ok("early")), wait, Step::Body],
        target => Step::respond(ok(target)),
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.client();
    client.send("POST /early HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhel");
    assert_eq!(client.response("POST").text(), "early");
    // The proxy may keep or close the connection, but must not treat bytes of the next request as a part of the body.
    client.try_send("lo\r\n0\r\n\r\n");
    client.try_send(get("/next"));
    body_may.open();
    match client.reader.response("GET") {
        Ok((_, response)) => assert_eq!(response.text(), "/next"),
        Err(stop) => assert_matches!(stop, Stop::End | Stop::Reset),
    }
    assert_eq!(proxy.get("/after").text(), "/after");
    assert!(origin.requests().iter().all(|seen| ["/early", "/next", "/after"].contains(&seen.target())));
}

#[test]
fn client_half_close_cancels_request() {
    let (origin, go) = Recorder::gated(|_, wait| vec![Step::Body, wait, Step::send(ok("late"))]);
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.client();
    client.send(POST);
    origin.until("the origin has the request", |log| log.complete_requests() == 1);
    client.close_write();
    // The proxy closes the client's connection before the origin responds.
    assert_eq!(client.reader.rest(), (Vec::new(), Stop::End));
    proxy.until_all_closed();
    go.open();
    origin.until("the connection to the origin is closed", |log| log.connections[0].end.is_some());
    assert_eq!(origin.log().requests.len(), 1, "the request is not repeated");
}

#[test]
fn cut_request_never_looks_complete() {
    let origin = Recorder::named("origin");
    let proxy = HttpProxy::new(&[origin.address]);
    for part in [
        "GET / HTTP/1.1\r\nHost: a",
        "GET / HTTP/1.1\r\nHost: a\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhell",
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n",
    ] {
        let mut client = proxy.client();
        client.send(part);
        client.close_write();
        let outcome = client.outcome("POST", SOON);
        assert!(outcome.is_closed() && outcome.statuses().iter().all(|status| *status >= 400), "{part:?}: {outcome:?}");
    }
    proxy.until_all_closed();
    assert_eq!(origin.log().complete_requests(), 0);
}

#[test]
fn response_before_backend_half_close_is_complete() {
    let origin = rogue(|| vec![Step::send(ok("all")), Step::HalfClose, Step::UntilEnd]);
    let proxy = HttpProxy::new(&[origin.address]);
    let response = proxy.get("/rogue");
    assert_eq!((response.text(), response.is_cut), ("all", false));
    check_next_clients(&proxy);
    assert!(
        origin.requests().iter().all(|seen| seen.connection > 0 || seen.number == 0),
        "the connection is not used again"
    );
    let silent = Recorder::new(|_| vec![Step::Body, Step::HalfClose, Step::UntilEnd]);
    assert_eq!(HttpProxy::new(&[silent.address]).ask(POST).status(), 502, "there is no response");
}

#[test]
fn client_reset_frees_both_connections() {
    let origin =
        rogue(|| vec![Step::Body, Step::send("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf!"), Step::UntilEnd]);
    let mute = Recorder::new(|_| vec![Step::Body, Step::UntilEnd]);
    for (address, log, part) in [
        (origin.address, None, ""),
        (origin.address, None, "GET / HT"),
        (origin.address, None, "GET /rogue HTTP/1.1\r\nHost: a"),
        (origin.address, Some(&origin), "POST /rogue HTTP/1.1\r\nHost: a\r\nContent-Length: 9000000\r\n\r\nhel"),
        (origin.address, None, "POST /rogue HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhe"),
        (origin.address, Some(&origin), "GET /rogue HTTP/1.1\r\nHost: a\r\n\r\n"),
        (mute.address, Some(&mute), "GET /mute HTTP/1.1\r\nHost: a\r\n\r\n"),
    ] {
        let proxy = HttpProxy::with(&[address], without_timeouts).streaming(&[address]);
        let before = log.map_or_default(|log| log.log().connections.len());
        let mut client = proxy.client();
        client.send(part);
        if let Some(log) = log {
            log.until("the origin has the request", |log| {
                log.requests.last().is_some_and(|seen| log.connections[seen.connection].end.is_none())
            });
        }
        until("the client is accepted", || proxy.counters.connections.get() == 1);
        let start = Instant::now();
        reset_both(client);
        until("the client's connection is closed", || proxy.counters.connections_closed.get() == 1);
        if let Some(log) = log {
            log.until("the connection to the origin is closed", |log| log.connections.iter().all(|one| one.is_done));
            promise::time("closing both connections", start.elapsed(), Duration::from_secs(1));
            assert!(log.log().connections.len() <= before + 1);
        }
    }
}

fn reset_both(client: Client) {
    let Client { stream, reader } = client;
    drop(reader);
    reset(stream);
}

#[test]
fn backend_reset_gives_502_or_cut_response() {
    for (said, status) in [
        ("", 502),
        ("HTTP/1.1 2", 502),
        ("HTTP/1.1 200 OK\r\nContent-Le", 502),
        ("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", 200),
        ("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhel", 200),
    ] {
        let (origin, go) = gated_rogue(move |wait| vec![Step::Body, Step::send(said), wait, Step::Reset]);
        let proxy = HttpProxy::new(&[origin.address]);
        let mut client = proxy.client();
        client.send(POST.replacen('/', "/rogue", 1));
        origin.until("the origin has the request", |log| log.complete_requests() == 1);
        if status == 200 {
            let (mut head, _) = client.reader.head().unwrap();
            go.open();
            assert_eq!(head.status(), 200);
            assert!(client.body(&mut head).is_err(), "{said:?}");
        } else {
            go.open();
            assert_eq!(client.response("POST").status(), status, "{said:?}");
        }
        check_next_clients(&proxy);
    }
}

/// Sends `begin`, and then a byte of `drip` every 50 ms. Returns how long it takes until the proxy closes the
/// connection.
fn time_to_end(proxy: &HttpProxy, begin: &str, drip: &str) -> Duration {
    let start = Instant::now();
    let mut client = proxy.client();
    client.send(begin);
    let mut more = drip.bytes().cycle();
    until(&format!("the connection is closed after {begin:?} + {drip:?}"), || {
        if let Some(byte) = more.next() {
            client.try_send([byte]);
            thread::sleep(Duration::from_millis(50));
        }
        // Discard any response, to find out whether the connection is closed behind it.
        client.stream.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        loop {
            match client.stream.read(&mut [0; 1000]) {
                Ok(0) => return true,
                Ok(_) => {}
                Err(error) => return !matches!(error.kind(), std::io::ErrorKind::WouldBlock),
            }
        }
    });
    start.elapsed()
}

#[test]
fn slow_request_header_is_closed_at_its_deadline() {
    const FIRST_BYTE: Duration = SAFE_TIMEOUT;
    const HEADER: Duration = FIRST_BYTE.saturating_add(Duration::from_millis(500));
    const IDLE: Duration = HEADER.saturating_add(Duration::from_millis(500));
    let origin = Recorder::named("origin");
    let check = |begin: &str, drip: &str, deadline: Duration| {
        // Keep the timeouts up to `deadline`, which must not close the connection early. Disable the longer ones, so
        // that only the timeout under test can close it.
        let proxy = HttpProxy::with(&[origin.address], |config| {
            let times = [FIRST_BYTE, HEADER, IDLE].map(|time| if time <= deadline { time } else { NEVER });
            [config.timeouts.first_byte, config.timeouts.header, config.timeouts.idle] = times;
        });
        let took = time_to_end(&proxy, begin, drip);
        let is_http2 = begin.starts_with("PRI");
        assert!(took >= deadline || is_http2, "{begin:?} + {drip:?}: {took:?}");
        promise::time("delay after the timeout", took.saturating_sub(deadline), Duration::from_millis(900));
    };
    let endless = format!("GET / HTTP/1.1\r\nHost: a.example\r\nA: {}", "x".repeat(70));
    thread::scope(|scope| {
        for (begin, drip, deadline) in [
            ("", "", FIRST_BYTE),
            ("G", "", HEADER),
            ("\r\n", "", HEADER),
            ("GET / HTTP/1.1\r\nHost: a.example\r\n", "", HEADER),
            ("GET / HTTP/1.1\r\nHost: a.example\r\nA: ", "b", HEADER),
            ("GET / HTTP/1.1\r\nHost: a.example\r\n", "A: b\r\n", HEADER),
            ("GET /", "x", HEADER),
            ("PRI * HTTP/2.0\r\n", "", HEADER),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n", "", HEADER),
            (GET, "", IDLE),
            (GET, &endless, HEADER),
        ] {
            scope.spawn(move || check(begin, drip, deadline));
        }
    });
    assert!(origin.requests().iter().all(|seen| seen.target() == "/"));
}

#[test]
fn header_timeout_begins_before_the_first_byte() {
    let proxy = HttpProxy::with(&[closed_address()], |config| {
        config.timeouts.first_byte = SAFE_TIMEOUT;
        config.timeouts.header = SAFE_TIMEOUT;
    });
    // The client that connects first sends its first byte last.
    let mut first = proxy.client();
    until("the first client is accepted", || proxy.counters.connections.get() == 1);
    thread::sleep(Duration::from_millis(400));
    let mut second = proxy.client();
    second.send("GET / HTTP/1.1\r\n");
    until("the second client is accepted", || proxy.counters.connections.get() == 2);
    thread::sleep(Duration::from_millis(400));
    first.try_send("GET / HTTP/1.1\r\n");
    until("the second client is closed", || is_ended(&second.stream));
    assert!(is_ended(&first.stream), "the first client is closed before it");
}

#[test]
fn stalled_upload_gets_408() {
    let check = |head: &str| {
        let origin = Recorder::named("origin");
        let proxy = HttpProxy::with(&[origin.address], |config| config.timeouts.body_progress = SHORT);
        let mut client = proxy.client();
        let start = Instant::now();
        client.send(head);
        let outcome = client.outcome("POST", SOON);
        assert_eq!(outcome.statuses(), [408], "{head:?}");
        assert!(start.elapsed() >= SHORT, "{head:?}: {:?}", start.elapsed());
        origin.until("the backend's connection is freed", |log| log.connections.iter().all(|one| one.is_done));
        assert_eq!(origin.log().complete_requests(), 0);
    };
    thread::scope(|scope| {
        for head in [
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\nhello",
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n",
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello",
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n",
        ] {
            scope.spawn(move || check(head));
        }
    });
}

/// Sends a request whose body arrives in `pieces`, one every 50 ms. Returns the response statuses and the time that it
/// took.
fn drip(proxy: &HttpProxy, head: &str, pieces: impl IntoIterator<Item = String>) -> (Vec<u16>, Duration) {
    let mut client = proxy.client();
    let start = Instant::now();
    client.send(head);
    for piece in pieces {
        client.try_send(piece);
        client.stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        if client.stream.peek(&mut [0]).is_ok() {
            break;
        }
    }
    (client.outcome("POST", SOON).statuses(), start.elapsed())
}

#[test]
fn upload_below_minimum_rate_gets_408() {
    const DEADLINE: Duration = SAFE_TIMEOUT;
    const HEAD: &str = "POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n";
    let origin = Recorder::named("origin");
    let proxy = HttpProxy::with(&[origin.address], |config| config.timeouts.body_progress = DEADLINE);
    let declared = |length: usize| format!("{HEAD}Content-Length: {length}\r\n\r\n");
    let chunked = format!("{HEAD}Transfer-Encoding: chunked\r\n\r\n");
    let steady_origin = Recorder::named("origin");
    let steady = HttpProxy::with(&[steady_origin.address], |config| config.timeouts.body_progress = DEADLINE);
    thread::scope(|scope| {
        // A steady upload may take longer than the timeout, and so may a stream, which sends little and has no length.
        scope.spawn(|| {
            let (statuses, took) = drip(&steady, &declared(125 * 100), vec!["x".repeat(100); 125]);
            assert_eq!(statuses, [200]);
            assert!(took > DEADLINE * 2, "{took:?}");
        });
        scope.spawn(|| {
            let stream = (0..125).map(|_| "1\r\nx\r\n".to_owned()).chain(["0\r\n\r\n".to_owned()]);
            assert_eq!(drip(&steady, &chunked, stream).0, [200]);
        });
        // This upload sends at most 20 bytes per second, which is below the minimum rate.
        let (statuses, took) = drip(&proxy, &declared(200), vec!["x".to_owned(); 200]);
        assert_eq!(statuses, [408]);
        assert!(took >= DEADLINE, "{took:?}");
        promise::time("ending an upload of 20 bytes per second", took, DEADLINE * 2);
        origin.until("the backend's connection is freed", |log| log.connections.iter().all(|one| one.is_done));
    });
    assert_eq!((origin.log().complete_requests(), steady_origin.log().complete_requests()), (0, 2));
}

#[test]
fn stalled_response_is_cut() {
    let origin =
        rogue(|| vec![Step::Body, Step::send("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf!"), Step::UntilEnd]);
    let proxy = HttpProxy::with(&[origin.address], |config| config.timeouts.response_pause = SHORT);
    let response = proxy.get("/rogue");
    assert_eq!((response.status(), response.is_cut, response.text()), (200, true, "half!"));
    origin.until("its connection is freed", |log| log.connections.iter().all(|one| one.is_done));
    check_next_clients(&proxy);
}

/// An early response gives a slow upload no more time.
#[test]
fn stalled_upload_ends_a_response_that_has_begun() {
    let origin = rogue(|| vec![Step::send("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf!"), Step::UntilEnd]);
    let proxy = HttpProxy::with(&[origin.address], |config| config.timeouts.body_progress = SAFE_TIMEOUT)
        .streaming(&[origin.address]);
    let response = proxy.ask("POST /rogue HTTP/1.1\r\nHost: a\r\nContent-Length: 9000000\r\n\r\nhello");
    assert_eq!((response.status(), response.is_cut, response.text()), (200, true, "half!"));
}

#[test]
fn client_that_stops_reading_is_reset_at_its_deadline() {
    let origin = rogue(|| {
        vec![Step::send("HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n"), Step::Flood(vec![b'x'; 65536])]
    });
    let proxy = HttpProxy::with(&[origin.address], |config| config.timeouts.body_progress = Duration::from_millis(500));
    let mut client = proxy.client();
    client.send(get("/rogue"));
    let (head, _) = client.reader.head().unwrap();
    assert_eq!(head.status(), 200);
    // The client stops reading. Both connections are closed.
    origin.until("the backend's connection is freed", |log| log.connections[0].is_done);
    proxy.until_all_closed();
    let (bytes, stop) = client.reader.rest();
    assert_eq!(stop, Stop::Reset, "the client sees a failure");
    assert!(bytes.len() < HELD_BYTES_MAX, "{} bytes were in flight", bytes.len());
    check_next_clients(&proxy);
}

#[test]
fn bytes_after_declined_upgrade_are_the_next_request() {
    let upgrade = "GET /up HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let origin = Recorder::new(|seen| Step::respond(ok(seen.target())));
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.client();
    client.send([upgrade, &get("/second")].concat());
    assert_eq!(client.response("GET").text(), "/up");
    match client.reader.response("GET") {
        Ok((_, response)) => assert_eq!(response.text(), "/second"),
        Err(stop) => assert_eq!(stop, Stop::End, "the connection may also close"),
    }
    let mut client = proxy.client();
    client.send([upgrade, "\x01\x02nonsense\r\n\r\n"].concat());
    let outcome = client.outcome("GET", SOON);
    assert!(outcome.is_closed(), "{outcome:?}");
    assert_matches!(outcome.statuses().as_slice(), [200] | [200, 400], "{outcome:?}");
    assert!(
        origin.requests().iter().all(|seen| ["/up", "/second"].contains(&seen.target())),
        "no raw bytes reach the backend"
    );
    check_next_clients(&proxy);
}

#[test]
fn no_bytes_pass_before_upgrade_is_accepted() {
    let (origin, agree) = Recorder::gated(|_, wait| {
        let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\nhello";
        vec![wait, Step::send(switch), Step::UntilEnd]
    });
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.client();
    client.send("GET /up HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nearly");
    origin.until("the origin has the request", |log| log.requests.len() == 1);
    assert!(!origin.log().connections[0].bytes.ends_with(b"early"), "bytes were forwarded before the upgrade");
    agree.open();
    assert_eq!(client.response("GET").status(), 101);
    origin.until("the first bytes are forwarded", |log| log.connections[0].bytes.ends_with(b"\r\n\r\nearly"));
    client.close_write();
    assert_eq!(client.reader.rest().0, b"hello");
}

#[test]
fn interim_responses_arrive_in_order() {
    let interim = "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </b>\r\n\r\n\
                   HTTP/1.1 199 Odd\r\n\r\n";
    let origin = Recorder::responding([interim.as_bytes(), &ok("done")].concat());
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.client();
    for _ in 0..2 {
        client.send(GET);
        let (interim, response) = client.reader.response("GET").unwrap();
        assert_eq!(interim.iter().map(Message::status).collect::<Vec<_>>(), [103, 102, 103, 199]);
        assert_eq!((interim[0].field("link"), interim[2].field("link")), (Some("</a>"), Some("</b>")));
        assert_eq!(response.text(), "done");
    }
    let mut old = proxy.client();
    old.send("GET / HTTP/1.0\r\nHost: a\r\n\r\n");
    let (interim, response) = old.reader.response("GET").unwrap();
    assert_eq!((interim.len(), response.text()), (0, "done"), "HTTP/1.0 has no interim responses");
}

#[test]
fn endless_interim_responses_give_502() {
    for interim in ["HTTP/1.1 100 Continue\r\n\r\n", "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"] {
        let origin = rogue(move || vec![Step::Flood(interim.repeat(100).into_bytes())]);
        let proxy = HttpProxy::new(&[origin.address]);
        let mut client = proxy.client();
        client.send(get("/rogue"));
        // Some interim responses may pass before the proxy gives up.
        match client.reader.response("GET") {
            Ok((_, last)) => assert_eq!(last.status(), 502, "{interim:?}"),
            Err(stop) => assert_matches!(stop, Stop::Incomplete | Stop::End | Stop::Reset),
        }
        origin.until("the backend's connection is freed", |log| log.connections[0].is_done);
        check_next_clients(&proxy);
    }
}

#[test]
fn unrequested_upgrade_gives_502() {
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\nraw";
    let origin = rogue(move || vec![Step::Body, Step::send(switch)]);
    let proxy = HttpProxy::new(&[origin.address]);
    for ask in [
        get("/rogue"),
        POST.replacen('/', "/rogue", 1),
        get("/rogue").replace("\r\n\r\n", "\r\nUpgrade: x\r\n\r\n"),
        get("/rogue").replace("\r\n\r\n", "\r\nConnection: upgrade\r\n\r\n"),
        get("/rogue").replace("\r\n\r\n", "\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"),
        get("/rogue")
            .replace("HTTP/1.1", "HTTP/1.0")
            .replace("\r\n\r\n", "\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n"),
    ] {
        assert_eq!(proxy.ask(&ask).status(), 502, "{ask:?}");
        check_next_clients(&proxy);
    }
}

const EXPECT: &str = "POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n";

#[test]
fn final_response_instead_of_100_needs_no_body() {
    for answer in [
        "HTTP/1.1 417 Expectation Failed\r\nContent-Length: 2\r\n\r\nno",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nno",
    ] {
        let origin = rogue(move || vec![Step::send(answer), Step::UntilEnd]);
        let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
        let mut client = proxy.client();
        client.send(EXPECT.replacen('/', "/rogue", 1));
        assert_eq!(client.response("POST").text(), "no");
        // The proxy cannot know whether the next bytes are the body or another request, so it must close the
        // connection.
        client.try_send(get("/smuggled"));
        let (rest, _) = client.reader.rest();
        assert_eq!(rest, b"");
        check_next_clients(&proxy);
        assert!(!origin.requests().iter().any(|seen| seen.target() == "/smuggled"));
    }
}

#[test]
fn http_1_0_client_gets_no_100() {
    let origin = Recorder::named("done");
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.client();
    client.send(EXPECT.replace("HTTP/1.1", "HTTP/1.0") + "hello");
    let (interim, last) = client.reader.response("POST").unwrap();
    assert_eq!((interim.len(), last.text()), (0, "done"));
}

#[test]
fn harmless_trailers_pass_and_others_are_removed() {
    let forbidden =
        ["Content-Length: 9", "Transfer-Encoding: x", "Host: evil", "Authorization: evil", "Connection: evil"];
    let trailers = format!("X-Sum: 7\r\ngrpc-status: 0\r\n{}\r\n\r\n", forbidden.join("\r\n"));
    let answer =
        format!("HTTP/1.1 200 OK\r\nTrailer: X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n{trailers}");
    let origin = Recorder::responding(answer);
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let response = proxy.ask(format!(
        "POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n{trailers}"
    ));
    let expected = [("x-sum".to_owned(), "7".to_owned()), ("grpc-status".to_owned(), "0".to_owned())];
    assert_eq!(response.trailers, expected, "trailers for the client");
    assert_eq!(origin.requests()[0].message.trailers, expected, "trailers for the backend");
}

#[test]
fn bytes_after_bodyless_response_are_dropped() {
    for (request, answer) in [
        ("HEAD", "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nEXTRA"),
        ("HEAD", "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nEXTRA\r\n0\r\n\r\n"),
        ("HEAD", "HTTP/1.1 404 Not Found\r\nContent-Length: 5\r\n\r\nEXTRA"),
        ("GET", "HTTP/1.1 204 No Content\r\n\r\nEXTRA"),
        ("GET", "HTTP/1.1 204 No Content\r\nContent-Length: 5\r\n\r\nEXTRA"),
        ("GET", "HTTP/1.1 204 No Content\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nEXTRA\r\n0\r\n\r\n"),
        ("GET", "HTTP/1.1 304 Not Modified\r\nContent-Length: 5\r\n\r\nEXTRA"),
        ("GET", "HTTP/1.1 304 Not Modified\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nEXTRA\r\n0\r\n\r\n"),
        ("GET", "HTTP/1.1 304 Not Modified\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nEXTRA"),
        ("HEAD", "HTTP/1.1 200 OK\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nEXTRA"),
        ("POST", "HTTP/1.1 205 Reset Content\r\nContent-Length: 0\r\n\r\nEXTRA"),
    ] {
        let origin = rogue(move || vec![Step::Body, Step::send(answer)]);
        let proxy = HttpProxy::new(&[origin.address]);
        let mut client = proxy.client();
        client.send(format!("{request} /rogue HTTP/1.1\r\nHost: a\r\n\r\n"));
        match client.reader.response(request) {
            Ok((_, response)) => {
                let status = answer.split(' ').nth(1).unwrap();
                assert!(response.body.is_empty(), "{request} {answer:?}: {response:?}");
                assert!([status, "502"].contains(&response.status().to_string().as_str()), "{response:?}");
                if status == "204" {
                    assert_eq!((response.field("content-length"), response.field("transfer-encoding")), (None, None));
                }
            }
            Err(stop) => panic!("{request} {answer:?}: {stop:?}"),
        }
        // Neither the same client nor the next one gets the extra bytes.
        client.try_send(get("/mine"));
        match client.reader.response("GET") {
            Ok((_, response)) => assert_eq!(response.text(), "/mine", "{request} {answer:?}"),
            Err(stop) => assert_matches!(stop, Stop::End | Stop::Reset, "{request} {answer:?}: {stop:?}"),
        }
        check_next_clients(&proxy);
    }
}

/// Returns a body that is long enough to be spliced.
fn long_body() -> Vec<u8> {
    let mut body = vec![0; 12_000_000];
    fastrand::Rng::with_seed(7).fill(&mut body);
    body
}

#[test]
fn bytes_after_long_response_are_dropped() {
    let body = long_body();
    let sent = [format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes(), &body].concat();
    for behind in ["", "EXTRA", "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nEXTRA"] {
        let answer = [&sent, behind.as_bytes()].concat();
        let origin = rogue(move || vec![Step::Body, Step::send(&answer)]);
        let proxy = HttpProxy::new(&[origin.address]);
        let mut client = proxy.client();
        client.send(get("/rogue"));
        assert_eq!(differs_at(&client.response("GET").body, &body), None);
        client.send(get("/mine"));
        assert_eq!(client.response("GET").text(), "/mine", "{behind:?}");
        check_next_clients(&proxy);
    }
}

#[test]
fn cut_long_response_is_an_error_for_client() {
    let body = long_body();
    for ends_with in [Step::Close, Step::Reset] {
        let part =
            [format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len() + 1).as_bytes(), &body].concat();
        let end = ends_with.clone();
        let origin = rogue(move || vec![Step::send(&part), end.clone()]);
        let proxy = HttpProxy::new(&[origin.address]);
        let mut client = proxy.client();
        client.send(get("/rogue"));
        let (mut message, _) = client.reader.head().unwrap();
        let stop = client.body(&mut message).expect_err("the body is incomplete");
        assert_matches!(stop, Stop::Incomplete | Stop::Reset);
        assert_eq!(differs_at(&message.body, &body[..message.body.len()]), None);
        check_next_clients(&proxy);
    }
}

#[test]
fn slow_reader_gets_long_response_unchanged() {
    let body = long_body();
    let answer = [format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes(), &body].concat();
    let origin = rogue(move || vec![Step::Body, Step::send(&answer)]);
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.client();
    client.send(get("/rogue"));
    let (mut message, _) = client.reader.head().unwrap();
    // Other clients are served while this one does not read.
    check_next_clients(&proxy);
    client.body(&mut message).unwrap();
    assert_eq!(differs_at(&message.body, &body), None);
}

/// Returns the position of the first difference and the length of `received`, or `None` if both are equal.
fn differs_at(received: &[u8], sent: &[u8]) -> Option<(usize, usize)> {
    let same = || received.iter().zip(sent).take_while(|(one, other)| one == other).count();
    (received != sent).then(|| (same(), received.len()))
}

/// The expected result of a malformed response.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Expected {
    /// The client gets status 502.
    Bad,
    /// The head is forwarded, and the client can tell that the body is truncated. Status 502 is fine too.
    Cut,
    /// The response is forwarded with this body.
    Whole(&'static str),
    /// Status 502, or the response is corrected and forwarded with this body.
    BadOrWhole(&'static str),
}

/// Returns all malformed and unusual responses, each with its expected result.
fn rogues() -> Vec<(Vec<u8>, Expected)> {
    [invalid_heads(), invalid_chunks(), oversized_responses(), forwarded_responses(), correctable_responses()].concat()
}

/// Pairs each of `responses` with the same expected result.
fn expecting(expected: Expected, responses: &[&[u8]]) -> Vec<(Vec<u8>, Expected)> {
    responses.iter().map(|bytes| (bytes.to_vec(), expected)).collect()
}

/// Returns responses with an invalid status line, header or body length.
fn invalid_heads() -> Vec<(Vec<u8>, Expected)> {
    expecting(
        Expected::Bad,
        &[
            b"\r\n\r\n",
            b"hello\r\n\r\n",
            b"<html></html>\r\n\r\n",
            b"HTTP/1.1\r\n\r\n",
            b"HTTP/1.1 \r\n\r\n",
            b"HTTP/1.1 20 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 2000 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 abc OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 -20 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 099 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1\t200 OK\r\nContent-Length: 0\r\n\r\n",
            b" HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
            b"http/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/2.0 200 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/0.9 200 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/3 200 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
            b"ICY 200 OK\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 O\x00K\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 O\x01K\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 O\rK\r\nContent-Length: 0\r\n\r\n",
            b"\x00\x00\x12\x04\x00\x00\x00\x00\x00\r\n\r\n",
            b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
            // Line ends.
            b"HTTP/1.1 200 OK\r\nA: b\rC: d\r\nContent-Length: 0\r\n\r\n",
            // Header fields.
            b"HTTP/1.1 200 OK\r\nno colon\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\n: b\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nA b: c\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nA(: c\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nA\x00: c\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nA\xe4: c\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nA: b\x00\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nA: b\x01\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nA: b\x7f\r\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\n A: b\r\nContent-Length: 0\r\n\r\n",
            // Body lengths.
            b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: 5, 6\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: -5\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: +5\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: 0x5\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: 5 5\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: 5.0\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length:\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: five\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999999999999\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length : 5\r\nContent-Length: 6\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked, chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: xchunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: \x0bchunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding:\r\n\r\nhello",
            b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
        ],
    )
}

/// The head and the first chunk of a valid chunked response.
const CHUNKED_START: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n";

/// Returns chunked responses that become invalid after the first chunk.
fn invalid_chunks() -> Vec<(Vec<u8>, Expected)> {
    let tails = [
        &b"zz\r\n\r\n"[..],
        b"-1\r\nx\r\n0\r\n\r\n",
        b"\r\n0\r\n\r\n",
        b"5\r\nhelloX\r\n0\r\n\r\n",
        b"5\r\nhello0\r\n\r\n",
        b"5\nhello\r\n0\r\n\r\n",
        b"5\r\nhello\n0\r\n\r\n",
        b"5 5\r\nhello\r\n0\r\n\r\n",
        b"0x5\r\nhello\r\n0\r\n\r\n",
        b"5;\r\nhello\r\n0\r\n\r\n",
        b"5;a=\x01\r\nhello\r\n0\r\n\r\n",
        b"5;a=b\nhello\r\n0\r\n\r\n",
        b"10000000000000005\r\nhello\r\n0\r\n\r\n",
        b"0\n\n",
        b"0\r\nno colon\r\n\r\n",
        b"0\r\n A: b\r\n\r\n",
        b"0\r\nA: b\nC: d\r\n\r\n",
        b"0\r\nA: \x00\r\n\r\n",
    ];
    tails.map(|tail| ([CHUNKED_START.as_bytes(), tail].concat(), Expected::Cut)).into()
}

/// Returns responses whose head, chunk extension or trailers are too large.
fn oversized_responses() -> Vec<(Vec<u8>, Expected)> {
    let large = "x".repeat(1024 * 1024);
    let fields = |count: usize| (0..count).map(|i| format!("F{i}: x\r\n")).collect::<String>();
    let mut cases = Vec::new();

    for head in [
        format!("A: {large}\r\n"),
        fields(10_000),
        format!("A: {}\r\n", &large[..1000]).repeat(1000),
        format!("{large}: a\r\n"),
    ] {
        cases.push((format!("HTTP/1.1 200 OK\r\n{head}Content-Length: 0\r\n\r\n").into_bytes(), Expected::Bad));
    }
    cases.push((format!("HTTP/1.1 200 {large}\r\nContent-Length: 0\r\n\r\n").into_bytes(), Expected::Bad));

    cases.push((format!("{CHUNKED_START}5;{}\r\nhello\r\n0\r\n\r\n", &large[..100_000]).into_bytes(), Expected::Cut));
    cases.push((format!("{CHUNKED_START}0\r\n{}\r\n", fields(10_000)).into_bytes(), Expected::Cut));
    cases
}

/// Returns unusual responses that the proxy must forward. Extra bytes after a response must not reach any client.
fn forwarded_responses() -> Vec<(Vec<u8>, Expected)> {
    let with_body = expecting(
        Expected::Whole("one"),
        &[
            b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\noneHTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\npoison",
            b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nonepoison",
            b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\none\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n0\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\npoison",
            b"HTTP/1.1 200 OK\r\nContent-Length: 003\r\n\r\none",
            b"HTTP/1.1 200 \r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 200 \xe4\tok\r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 200 OK\r\nA:\r\nB: \xff\r\nContent-Length:3\r\n\r\none",
            b"HTTP/1.1 299 Odd\r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\none",
            // Unusual spellings that old servers use, such as a line feed without a carriage return.
            b"HTTP/1.1 200 OK\nContent-Length: 3\n\none",
            b"HTTP/1.1 200 OK\r\nA: b\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\none",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: CHUNKED\r\n\r\n0003;a=\"b\"\r\none\r\n000\r\n\r\n",
        ],
    );

    let without_body = expecting(
        Expected::Whole(""),
        &[
            b"HTTP/1.1 200 OK\nContent-Length: 0\n\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 0\n\r\n",
            b"HTTP/1.1 200 OK\nContent-Length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\n\r\n",
            b"HTTP/1.1 200 OK\r\nA: b\nC: d\r\nContent-Length: 0\r\n\r\n",
        ],
    );

    [with_body, without_body].concat()
}

/// Returns responses that the proxy may either reject, or correct and forward.
fn correctable_responses() -> Vec<(Vec<u8>, Expected)> {
    expecting(
        Expected::BadOrWhole("one"),
        &[
            b"HTTP/1.1 200\r\nContent-Length: 3\r\n\r\none",
            b"\r\nHTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 200 OK\r\nContent-Length: 3, 3\r\n\r\none",
            // A proxy may correct these (RFC 9112, 5.1 and 5.2).
            b"HTTP/1.1 200 OK\r\nA : b\r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 200 OK\r\nA: b\r\n c\r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 200 OK\r\nContent-Length : 3\r\n\r\none",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding : chunked\r\n\r\n3\r\none\r\n0\r\n\r\n",
            b"HTTP/1.2 200 OK\r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 600 Odd\r\nContent-Length: 3\r\n\r\none",
            b"HTTP/1.1 999 Odd\r\nContent-Length: 3\r\n\r\none",
        ],
    )
}

fn shown(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(120)].escape_ascii().to_string().replace(r"\r\n", "⏎")
}

/// A malformed response, and how it is sent.
#[derive(Clone, Default)]
struct Rogue {
    bytes: Vec<u8>,
    /// Whether the origin closes the connection after the response.
    is_closing: bool,
    /// Whether the origin sends the response byte by byte.
    is_slow: bool,
    /// Opens when the origin has sent all bytes.
    sent: Gate,
}

impl Rogue {
    fn steps(&self) -> Vec<Step> {
        let said = match self.is_slow {
            true => self.bytes.iter().map(|byte| Step::send([*byte])).collect(),
            false => vec![Step::send(&self.bytes)],
        };
        let end = self.is_closing.then_some(Step::Close);
        [vec![Step::Body], said, vec![Step::Open(self.sent.clone())], end.into_iter().collect()].concat()
    }
}

/// Requests the malformed response, and compares the result with the expected one. Returns the difference as an error.
fn check_rogue(proxy: &HttpProxy, origin: &Recorder, sent: &Gate, expected: Expected) -> Result<(), String> {
    let mut client = proxy.client();
    client.send(POST.replacen('/', "/rogue", 1));
    let response = client.reader.response("POST").map_err(|stop| format!("the client got {stop:?}"))?.1;
    let found = (response.status(), response.is_cut, String::from_utf8_lossy(&response.body).into_owned());
    let is_bad = found.0 == 502 && !found.1;
    let is_whole = |text: &str| !found.1 && found.2 == text;
    let is_right = match expected {
        Expected::Bad => is_bad,
        Expected::Cut => found.1 && found.0 == 200 || is_bad,
        Expected::Whole(text) => is_whole(text) && !is_bad,
        Expected::BadOrWhole(text) => is_bad || is_whole(text),
    };
    if !is_right {
        return Err(format!("the client got {found:?}"));
    }
    // No proxy can tell extra bytes from a response if they arrive after the next request.
    until("the origin has sent all bytes or lost its connection", || {
        let log = origin.log();
        let last = log.requests.iter().rfind(|seen| seen.target() == "/rogue");
        sent.is_open() || last.is_some_and(|seen| log.connections[seen.connection].is_done)
    });
    // Checks the next response of the same client, if its connection is kept, and those of the next clients.
    client.try_send(get("/mine"));
    match client.reader.response("GET") {
        Ok((_, response)) if response.text() == "/mine" => {}
        Err(Stop::End | Stop::Reset) => {}
        other => return Err(format!("the same client got {other:?}")),
    }
    try_next_clients(proxy)
}

#[test]
fn malformed_responses_reach_no_client() {
    let (mut wrong, mut count, mut slowest) = (Vec::new(), 0, Duration::ZERO);
    let current = Arc::new(Mutex::new(Rogue::default()));
    let next = Arc::clone(&current);
    let origin = rogue(move || next.lock().unwrap().steps());
    let proxy = HttpProxy::new(&[origin.address]);
    for (bytes, expected) in rogues() {
        let name = shown(&bytes);
        for (is_closing, is_slow) in [(false, false), (true, false), (false, true)] {
            if !is_slow || bytes.len() < 500 {
                count += 1;
                let (sent, start) = (Gate::new(), Instant::now());
                *current.lock().unwrap() = Rogue { bytes: bytes.clone(), is_closing, is_slow, sent: sent.clone() };
                if let Err(what) = check_rogue(&proxy, &origin, &sent, expected) {
                    wrong.push(format!("{name} [{expected:?}, closing {is_closing}, slow {is_slow}]: {what}"));
                }
                slowest = slowest.max(start.elapsed());
            }
        }
    }
    println!("{count} responses");
    assert!(wrong.is_empty(), "{} of {count} are wrong:\n{}", wrong.len(), wrong.join("\n"));
    promise::time("the slowest case", slowest, Duration::from_secs(3));
}

#[test]
fn unrequested_response_is_dropped() {
    for unasked in
        [&ok("poison")[..], b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", b"x"]
    {
        let said = Gate::new();
        let (unasked, has_said) = (unasked.to_vec(), said.clone());
        let (origin, go) = gated_rogue(move |wait| {
            let mut steps = Step::respond(ok("asked"));
            steps.extend([wait, Step::send(&unasked), Step::Open(has_said.clone())]);
            steps
        });
        let proxy = HttpProxy::new(&[origin.address]);
        assert_eq!(proxy.get("/rogue").text(), "asked");
        go.open();
        said.wait();
        check_next_clients(&proxy);
        assert!(origin.requests()[1..].iter().all(|seen| seen.connection > 0), "the connection is not used again");
    }
}

#[test]
fn connection_header_removes_only_hop_by_hop_fields() {
    let origin = Recorder::responding(
        "HTTP/1.1 200 OK\r\nConnection: x-hop, set-cookie, content-length, keep-alive\r\nX-Hop: 1\r\nKeep-Alive: timeout=5\r\n\
         Proxy-Connection: x\r\nProxy-Authenticate: x\r\nUpgrade: h2c\r\nTE: x\r\nSet-Cookie: a\r\nContent-Length: 2\r\n\r\nok",
    );
    let proxy = HttpProxy::new(&[origin.address]);
    let response = proxy.ask(
        "POST / HTTP/1.1\r\nHost: a.example\r\n\
         Connection: close, x-secret, authorization, host, content-length, x-forwarded-for, x-forwarded-proto, cookie, forwarded\r\n\
         X-Secret: 1\r\nAuthorization: Basic x\r\nCookie: a\r\nKeep-Alive: timeout=5\r\nProxy-Connection: keep-alive\r\n\
         Proxy-Authorization: x\r\nProxy-Authenticate: x\r\nTE: gzip\r\nUpgrade: h2c\r\nHTTP2-Settings: x\r\nContent-Length: 5\r\n\r\nhello",
    );
    assert_eq!(response.text(), "ok");
    for name in ["x-hop", "keep-alive", "proxy-connection", "proxy-authenticate", "upgrade", "te"] {
        assert_eq!(response.field(name), None, "{name} reached the client");
    }
    let seen = &origin.requests()[0];
    for name in ["x-secret", "keep-alive", "proxy-connection", "proxy-authorization", "te", "upgrade"] {
        assert_eq!(seen.field(name), None, "{name} reached the origin");
    }
    assert_eq!(seen.field("authorization"), Some("Basic x"));
    assert_eq!(seen.field("host"), Some("a.example"));
    assert!(seen.field("x-forwarded-for").is_some() && seen.field("x-forwarded-proto").is_some());
    assert_eq!((seen.message.body.as_slice(), seen.is_complete), (&b"hello"[..], true));
}

/// A request with forged `X-Forwarded-…` fields.
const SPOOFED: &str = "GET / HTTP/1.1\r\nHost: a.example\r\nX-Forwarded-For: 6.6.6.6\r\nX-Forwarded-Proto: https\r\n\
                       X-Forwarded-Host: evil\r\nForwarded: for=6.6.6.6\r\nX-Real-IP: 6.6.6.6\r\nX-FORWARDED-FOR: 7.7.7.7\r\n\r\n";

#[test]
fn forwarded_fields_of_clients_are_replaced() {
    let origin = Recorder::named("ok");
    let proxy = HttpProxy::new(&[origin.address]);
    proxy.ask(SPOOFED);
    let seen = &origin.requests()[0];
    assert_eq!(seen.field("x-forwarded-for"), Some("127.0.0.1"));
    assert_eq!(seen.field("x-forwarded-proto"), Some("http"));
    assert_eq!(seen.field("x-forwarded-host"), Some("a.example"));
    let raw = String::from_utf8_lossy(&seen.raw).to_ascii_lowercase();
    assert!(!raw.contains("6.6.6.6") && !raw.contains("7.7.7.7") && !raw.contains("evil"), "{raw}");
}

#[test]
fn forwarded_fields_of_trusted_proxies_are_extended() {
    let origin = Recorder::named("ok");
    let proxy =
        HttpProxy::with(&[origin.address], |config| config.trusted_proxies = vec!["127.0.0.1/32".parse().unwrap()]);
    proxy.ask(SPOOFED);
    let seen = &origin.requests()[0];
    let all: Vec<&str> = seen
        .message
        .fields
        .iter()
        .filter(|(name, _)| name == "x-forwarded-for")
        .map(|(_, value)| value.as_str())
        .collect();
    let list = all.join(", ");
    assert_eq!(list.split(',').map(str::trim).collect::<Vec<_>>(), ["6.6.6.6", "7.7.7.7", "127.0.0.1"]);
    assert_eq!(seen.field("x-forwarded-proto"), Some("https"));
    // A trusted proxy's `X-Forwarded-Prefix` is passed on, because applications build their links with it.
    let more = "X-Forwarded-Prefix: /shop\r\nX_Forwarded_Proto: ftp\r\nX-Real-IP: 6.6.6.6\r\n";
    proxy.ask(format!("GET / HTTP/1.1\r\nHost: a\r\n{more}\r\n"));
    let seen = &origin.requests()[1];
    let fields = ["x-forwarded-prefix", "x_forwarded_proto", "x-real-ip"].map(|name| seen.field(name));
    assert_eq!(fields, [Some("/shop"), None, Some("127.0.0.1")]);
}

#[test]
fn missing_route_gives_404_and_missing_backend_503() {
    let proxy = HttpProxy::new(&[closed_address()]);
    let nodes = [Node::new(1, vec![http_app("web", proxy.port, closed_address(), &["a.example"], "/")])
        .with_state(AppState::Starting)];
    proxy.publish(&nodes);
    until("the backend is out of rotation", || proxy.ask(POST).status() == 503);
    let mut client = proxy.client();
    for (host, status) in [("a.example", 503), ("b.example", 404), ("a.example", 503)] {
        client.send(POST.replace("a.example", host));
        let response = client.response("POST");
        assert_eq!(response.status(), status);
        assert_eq!(response.field("retry-after").is_some(), status == 503);
        if response.field("connection") == Some("close") {
            client = proxy.client();
        }
    }
}

#[test]
fn request_loop_ends_soon() {
    // Limit the connections, so that a request loop cannot use up the file descriptors of other tests.
    let proxy = HttpProxy::with(&[closed_address()], |config| config.limits.connections = Some(100));
    let mut node = Node::new(1, vec![http_app("web", proxy.port, proxy.address(proxy.port), &[], "/")]);
    node.ip = proxy.ip;
    proxy.publish(&[node]);
    until("the proxy is its own backend", || {
        proxy.pools().endpoints.keys().any(|(_, at)| *at == proxy.address(proxy.port))
    });
    let start = Instant::now();
    let response = proxy.get("/");
    assert_matches!(response.status(), 502 | 508, "{response:?}");
    assert!(start.elapsed() < SOON);
    assert!(proxy.counters.requests.get() <= 20, "{} rounds", proxy.counters.requests.get());
}

/// Two balancers use each other's listen ports as backends. Neither can detect that alone.
#[test]
fn loop_of_two_balancers_gives_508() {
    for protocol in [Protocol::Http, Protocol::H2c] {
        let limit = |config: &mut Config| config.limits.connections = Some(100);
        let proxies = [TestProxy::with(limit), TestProxy::with(limit)];
        let ports = proxies.each_ref().map(TestProxy::free_port);
        for (here, there) in [(0, 1), (1, 0)] {
            let address = proxies[there].address(ports[there]);
            let mut node = Node::new(1, vec![app("web", protocol, ports[here], address)]);
            node.ip = address.ip();
            proxies[here].publish_and_open(&[node], ports[here]);
        }
        let mut client = Wire::new(proxies[0].connect(ports[0]));
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        let response = client.response();
        assert_eq!(response.status(), 508, "{protocol}: {response:?}");
        assert!(response.text().contains("leads back to its balancer"), "{response:?}");
        let requests = proxies.each_ref().map(|proxy| proxy.counters.requests.get());
        assert_eq!(requests, [5, 4], "{protocol}: the ninth request is refused");
    }
}

#[test]
fn no_build_profile_aborts_on_panic() {
    let manifest: toml::Table = include_str!("../../../Cargo.toml").parse().unwrap();
    for (name, profile) in manifest["profile"].as_table().unwrap() {
        assert_ne!(profile.get("panic").and_then(toml::Value::as_str), Some("abort"), "profile {name}");
    }
}

#[test]
fn hundreds_of_idle_connections_stay_usable() {
    let origin = Recorder::named("ok");
    let proxy = HttpProxy::new(&[origin.address]);
    let mut idle: Vec<Client> = (0..200).map(|_| proxy.client()).collect();
    for client in &mut idle {
        client.send(GET);
    }
    for client in &mut idle {
        assert_eq!(client.response("GET").text(), "ok");
    }
    assert!(!idle.iter().any(|client| is_ended(&client.stream)));
    for client in &mut idle {
        client.send(GET);
        assert_eq!(client.response("GET").text(), "ok");
    }
    drop(idle);
    proxy.until_all_closed();
}

/// Resets the client's connection, and waits until the proxy has closed it.
fn check_reset_is_detected(proxy: &HttpProxy, client: Client) {
    let closed = proxy.counters.connections_closed.get();
    let start = Instant::now();
    reset_both(client);
    until("the client's connection is closed", || proxy.counters.connections_closed.get() == closed + 1);
    promise::time("detecting a reset", start.elapsed(), Duration::from_secs(1));
}

#[test]
fn client_reset_ends_backend_connect() {
    let hole = BlackHole::new();
    let proxy = HttpProxy::with(&[hole.address], without_timeouts);
    for begin in [GET, "POST / HTTP/1.1\r\nHost: a.example\r\nContent-Length: 5\r\n\r\nhel"] {
        let mut client = proxy.client();
        let before = proxy.counters.requests.get();
        client.send(begin);
        until("the request is received", || proxy.counters.requests.get() == before + 1);
        check_reset_is_detected(&proxy, client);
    }
}

#[test]
fn client_reset_behind_many_requests_is_detected() {
    let (mute, go) = Recorder::gated(|_, wait| vec![wait, Step::Close]);
    let proxy = HttpProxy::new(&[mute.address]);
    let mut client = proxy.client();
    client.send(GET);
    mute.until("the origin has the request", |log| log.requests.len() == 1);
    fill(&client.stream, get("/next").repeat(1000).as_bytes());
    check_reset_is_detected(&proxy, client);
    go.open();
}

#[test]
fn client_reset_during_blocked_upload_is_detected() {
    let (deaf, go) = Recorder::gated(|_, wait| vec![wait, Step::Close]);
    let proxy = HttpProxy::new(&[deaf.address]).streaming(&[deaf.address]);
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: a.example\r\nContent-Length: 1000000000\r\n\r\n");
    deaf.until("the origin has the request", |log| log.requests.len() == 1);
    fill(&client.stream, &[b'x'; 1 << 16]);
    check_reset_is_detected(&proxy, client);
    go.open();
}

#[test]
fn connections_to_draining_backend_close_after_response() {
    let (origin, go) = Recorder::gated(|seen, wait| match seen.target() {
        "/slow" => vec![wait, Step::Send(ok("slow"))],
        target => Step::respond(ok(target)),
    });
    let other = Recorder::named("other");
    let proxy = HttpProxy::new(&[origin.address]);
    let mut slow = proxy.client();
    slow.send(get("/slow"));
    origin.until("one connection is busy", |log| log.requests.len() == 1);
    assert_eq!(proxy.get("/idle").text(), "/idle");
    assert!(origin.log().connections.iter().all(|one| one.end.is_none()));
    let app = |at| vec![http_app("web", proxy.port, at, &[], "/")];
    let draining = Node::new(1, app(origin.address)).with_state(AppState::Draining);
    proxy.publish(&[draining, Node::new(2, app(other.address))]);
    origin.until("the idle connection is closed", |log| log.connections[1].end.is_some());
    assert_eq!(proxy.get("/").text(), "other");
    assert!(origin.log().connections[0].end.is_none(), "the busy connection stays open");
    go.open();
    assert_eq!(slow.response("GET").text(), "slow");
    origin.until("the busy connection is closed too", |log| log.connections[0].end.is_some());
    slow.send(GET);
    assert_eq!(slow.response("GET").text(), "other");
}

#[test]
fn silent_backend_gives_504_after_100() {
    let (mute, go) = Recorder::gated(|_, wait| vec![wait, Step::Close]);
    let proxy = HttpProxy::with(&[mute.address], |config| config.timeouts.response = SHORT).streaming(&[mute.address]);
    let mut client = proxy.client();
    client.send(EXPECT);
    assert_eq!(client.reader.head().unwrap().0.status(), 100);
    client.send("hello");
    assert_eq!(client.response("POST").status(), 504);
    go.open();
}
