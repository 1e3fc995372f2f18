//! Requests of HTTP/2 clients to HTTP/1.1 backends.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use scrimp_model::app::AppState;
use support::frames::*;
use support::http_proxy::{HttpProxy, without_files};
use support::{
    Message, Node, Origin, PATIENCE, SAFE_TIMEOUT, SOON, TestProxy, Wire, closed_address, http_app, is_ended, promise,
    until,
};

use super::{origin, without_timeouts};

/// Starts an origin that reads one request head from each connection and passes both to `serve`.
fn once(serve: impl Fn(Wire, Message) + Send + Sync + 'static) -> Origin {
    Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        if let Some(request) = wire.head() {
            serve(wire, request);
        }
    })
}

#[test]
fn fragment_of_a_target_reaches_no_backend() {
    let (lines, seen) = mpsc::channel();
    let origin = once(move |_, request| lines.send(request.line).unwrap());
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let mut client = proxy.http2_client();
    client.get(1, "/public?a#/../admin");
    assert_eq!(seen.recv_timeout(PATIENCE).unwrap(), "GET /public?a HTTP/1.1");
}

#[test]
fn concurrent_requests_get_their_own_responses() {
    let (origin, seen) = origin();
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let mut client = proxy.http2_client();
    for number in 0..90 {
        client.post(1 + 2 * number, "/", &[]);
    }
    for number in (0..90).rev() {
        client.data(1 + 2 * number, END_STREAM, format!("number {number}"));
    }
    for number in 0..90 {
        let answer = client.response(1 + 2 * number);
        assert_eq!((answer.status, answer.text()), (200, &*format!("number {number}")));
    }
    assert_eq!(seen.load(Ordering::SeqCst), 90);
    let counters = &proxy.counters;
    assert_eq!((counters.requests.get(), counters.responses[2].get()), (90, 90));
}

#[test]
fn backend_receives_an_http1_request() {
    let (origin, _) = origin();
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.http2_client();
    let more = [
        ("x-forwarded-for", "6.6.6.6"),
        ("x-real-ip", "6.6.6.6"),
        ("te", "trailers"),
        ("proxy-authorization", "secret"),
        ("x-test", "a, b"),
    ];
    client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "/head", &more));
    let answer = client.response(1);
    let mut lines: Vec<&str> = answer.text().lines().collect();
    assert_eq!(lines.remove(0), "GET /head HTTP/1.1");
    lines.sort_unstable();
    let id = lines.iter().position(|line| line.starts_with("x-request-id: ")).map(|at| lines.remove(at)).unwrap();
    assert_eq!(id.strip_prefix("x-request-id: "), answer.field("x-request-id"));
    assert_eq!(
        lines,
        [
            "cdn-loop: scrimp",
            "host: a.example",
            "te: trailers",
            "x-forwarded-for: 127.0.0.1",
            "x-forwarded-host: a.example",
            "x-forwarded-proto: http",
            "x-real-ip: 127.0.0.1",
            "x-test: a, b",
        ]
    );
    assert!(answer.field("date").is_some_and(|date| date.ends_with(" GMT")));
    assert!(answer.field("connection").is_none() && answer.field("transfer-encoding").is_none());
}

#[test]
fn bodies_pass_both_ways() {
    let (origin, _) = origin();
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.http2_client();
    let body: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).take(1_500_000).collect();
    let length = body.len().to_string();
    // The client acknowledges no later SETTINGS, so the streams keep their initial window.
    let (mut whole, initial) = (65535, client.settings[&4] as usize);
    for (stream, fields) in [(1, &[("content-length", &*length)][..]), (3, &[])] {
        client.post(stream, "/", fields);
        // Send only as much as the windows allow.
        let (mut sent, mut window) = (0, initial);
        while sent < body.len() {
            let count = (body.len() - sent).min(16000).min(window).min(whole);
            if count == 0 {
                // Ignore a late WINDOW_UPDATE for the previous stream.
                client.until("a window", |client| [0, stream].iter().any(|id| client.window_updates.contains_key(id)));
                whole += client.window_updates.remove(&0).unwrap_or_default();
                window += client.window_updates.remove(&stream).unwrap_or_default();
                continue;
            }
            client.data(stream, 0, &body[sent..sent + count]);
            (sent, window, whole) = (sent + count, window - count, whole - count);
        }
        client.data(stream, END_STREAM, []);
        let answer = client.response(stream);
        assert!(answer.status == 200 && answer.body == body, "{} bytes came back", answer.body.len());
        assert_eq!(answer.field("content-length"), Some(&*length));
    }
}

#[test]
fn trailers_pass_both_ways() {
    let (told, asked) = mpsc::channel();
    let origin = once(move |mut wire, mut request| {
        wire.body(&mut request);
        told.send(request).unwrap();
        wire.send(
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: grpc-status\r\n\r\n3;x=y\r\nabc\r\n0\r\n\
             grpc-status: 5\r\nContent-Length: 7\r\nHost: b\r\nAuthorization: c\r\nX-Sum: d\r\n\r\n",
        );
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.http2_client();
    client.post(1, "/", &[("te", "trailers")]);
    client.data(1, 0, "body");
    let trailers = [("x-sum", "1"), ("authorization", "2"), ("host", "b"), ("content-length", "4"), ("grpc-x", "3")];
    client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(&trailers));
    let answer = client.response(1);
    assert_eq!((answer.status, answer.text()), (200, "abc"));
    assert_eq!((answer.trailer("grpc-status"), answer.trailer("x-sum")), (Some("5"), Some("d")));
    assert_eq!(answer.trailers.len(), 2, "{:?}", answer.trailers);
    let request = asked.recv_timeout(SOON).unwrap();
    assert_eq!((request.text(), request.is_cut), ("body", false));
    assert_eq!(request.trailers, [("x-sum".to_owned(), "1".to_owned()), ("grpc-x".to_owned(), "3".to_owned())]);
}

#[test]
fn interim_responses_are_forwarded() {
    let origin = once(|mut wire, mut request| {
        assert_eq!(request.field("expect"), Some("100-continue"));
        wire.send("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n");
        wire.body(&mut request);
        wire.send("HTTP/1.1 204 No Content\r\n\r\n");
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.http2_client();
    client.post(1, "/", &[("expect", "100-continue"), ("content-length", "2")]);
    client.until("103", |client| client.responses.get(&1).is_some_and(|it| it.informational.ends_with(&[100, 103])));
    client.data(1, END_STREAM, "ab");
    let answer = client.response(1);
    assert_eq!(answer.status, 204);
    assert!(answer.body.is_empty());
}

#[test]
fn backend_lost_after_100_continue_gives_502() {
    let (told, asked) = mpsc::channel();
    let origin = once(move |mut wire, mut request| {
        wire.send("HTTP/1.1 100 Continue\r\n\r\n");
        wire.body(&mut request);
        let _ = told.send(request.text().to_owned());
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.http2_client();
    client.post(1, "/", &[("expect", "100-continue"), ("content-length", "2")]);
    client.until("100", |client| client.responses.get(&1).is_some_and(|it| it.informational.contains(&100)));
    client.data(1, END_STREAM, "ab");
    assert_eq!(asked.recv_timeout(SOON).unwrap(), "ab");
    assert_eq!(client.response(1).status, 502);
    // The backend closes its connection before the client has sent the body.
    let dying = once(|mut wire, _| wire.send("HTTP/1.1 100 Continue\r\n\r\n"));
    let proxy = HttpProxy::new(&[dying.address]).streaming(&[dying.address]);
    let mut client = proxy.http2_client();
    client.post(1, "/", &[("expect", "100-continue"), ("content-length", "2")]);
    let answer = client.response(1);
    assert_eq!((answer.informational[0], answer.status), (100, 502));
    assert!(client.is_alive());
}

#[test]
fn unknown_expectations_get_417() {
    let (origin, seen) = origin();
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.http2_client();
    for (stream, expect) in [(1, "200-ok"), (3, "100-continue, more")] {
        client.post(stream, "/", &[("expect", expect), ("content-length", "2")]);
        client.until("417", |client| client.responses.get(&stream).is_some_and(|it| it.status == 417));
    }
    assert_eq!(seen.load(Ordering::SeqCst), 0);
    client.post(7, "/", &[("expect", "100-Continue")]);
    client.data(7, END_STREAM, "ok");
    assert_eq!(client.response(7).text(), "ok");
}

/// The proxy stops reading from a client while many of its request heads wait for a backend. That must not block
/// uploads, whose bodies are still to be read.
#[test]
fn many_uploads_with_long_heads_arrive() {
    let (origin, _) = origin();
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.http2_client();
    let long = "x".repeat(4000);
    let streams = || (0..100).map(|number| 1 + 2 * number);
    streams().for_each(|stream| client.post(stream, "/", &[("content-length", "5"), ("x", &long)]));
    streams().for_each(|stream| client.data(stream, END_STREAM, "hello"));
    for stream in streams() {
        assert_eq!(client.response(stream).status, 200, "stream {stream}");
    }
}

#[test]
fn cancelled_requests_end_at_the_backend() {
    let (told, ended) = mpsc::channel();
    let heads = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&heads);
    let origin = once(move |mut wire, request| {
        if request.line.split(' ').nth(1) == Some("/stream") {
            wire.send("HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\nabc");
        }
        count.fetch_add(1, Ordering::SeqCst);
        let _ = wire.rest();
        told.send(Instant::now()).unwrap();
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.http2_client();
    let begun = |proxy: &HttpProxy, count: usize| proxy.counters.requests.get() as usize >= count;
    client.get(1, "/wait");
    client.get(3, "/stream");
    client.post(5, "/upload", &[("content-length", "9000000")]);
    client.data(5, 0, "abc");
    client.until("a piece of the response", |client| client.responses.get(&3).is_some_and(|it| it.body.len() == 3));
    until("the requests have begun", || begun(&proxy, 3) && heads.load(Ordering::SeqCst) == 3);
    for stream in [1, 3, 5] {
        let start = Instant::now();
        client.reset(stream, CANCEL);
        let took = ended.recv_timeout(SOON).expect("the request does not end at the origin") - start;
        promise::time(&format!("end of the cancelled stream {stream} at the backend"), took, Duration::from_secs(1));
    }
    // Closing the connection cancels all its requests.
    for (stream, path) in [(7, "/wait"), (9, "/stream")] {
        client.get(stream, path);
    }
    until("two more have begun", || heads.load(Ordering::SeqCst) == 5);
    drop(client);
    for _ in 0..2 {
        ended.recv_timeout(SOON).expect("the request does not end at the origin");
    }
}

#[test]
fn truncated_responses_are_reset() {
    for (head, body) in [
        ("Content-Length: 10", "abc"),
        ("Transfer-Encoding: chunked", "3\r\nabc\r\n"),
        ("Transfer-Encoding: chunked", "3\r\nabc\r\n5\r\nab"),
        ("Transfer-Encoding: chunked", "3\r\nabc\r\nnonsense\r\n"),
    ] {
        let origin = once(move |mut wire, _| {
            wire.send(format!("HTTP/1.1 200 OK\r\n{head}\r\n\r\n{body}"));
            wire.stream.shutdown(Shutdown::Both).unwrap();
        });
        let proxy = HttpProxy::new(&[origin.address]);
        let mut client = proxy.http2_client();
        let answer = client.ask(1, "/");
        assert!(!answer.is_complete && answer.reset == Some(INTERNAL_ERROR), "{head} {body}: {answer:?}");
        assert!(client.is_alive(), "the connection stays");
        assert_eq!(proxy.counters.broken.get(), 1);
    }
}

/// The crate `h2` rejects these targets before scrimp sees them. If the lists change, update routing.md.
#[test]
fn only_the_documented_characters_reset_a_stream() {
    let origin = Origin::http_line("origin");
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.http2_client();
    let mut streams = (1..).step_by(2);

    for (start, documented) in [("/a", "<>`"), ("/?a", "\"<>")] {
        let is_reset = |character: &char| {
            let response = client.ask(streams.next().unwrap(), &format!("{start}{character}b"));
            response.reset == Some(PROTOCOL_ERROR)
        };
        assert_eq!(('!'..='~').filter(is_reset).collect::<String>(), documented, "after {start}");
    }
}

#[test]
fn missing_backends_get_fitting_error_pages() {
    let proxy = TestProxy::with(|config| config.timeouts.response = Duration::from_millis(200));
    let port = proxy.free_port();
    let silent = Origin::start(|mut stream| while stream.read(&mut [0; 1000]).is_ok_and(|count| count > 0) {});
    let apps = |name: &str, at| http_app(name, port, at, &[&format!("{name}.example")], "/");
    let nodes = [
        Node::new(1, vec![apps("empty", closed_address())]).with_state(AppState::Starting),
        Node::new(2, vec![apps("refused", closed_address()), apps("silent", silent.address)]),
    ];
    proxy.publish_and_open(&nodes, port);
    let proxy = HttpProxy { proxy, port };
    let mut client = proxy.http2_client();
    let cases = [("unknown", 404), ("empty", 503), ("refused", 502), ("silent", 504)];
    for (stream, (name, status)) in (1..).step_by(2).zip(cases) {
        let authority = format!("{name}.example");
        let fields = [(":method", "GET"), (":scheme", "http"), (":authority", &*authority), (":path", "/")];
        client.send(HEADERS, END_HEADERS | END_STREAM, stream, block(&fields));
        let answer = client.response(stream);
        assert_eq!((answer.status, answer.is_complete), (status, true), "{name}");
        assert_eq!(answer.field("content-type"), Some("text/plain; charset=utf-8"));
        assert_eq!(answer.field("retry-after"), (status == 503).then_some("1"));
        assert!(answer.text().starts_with(&status.to_string()) && answer.field("date").is_some());
    }
    client.send(HEADERS, END_HEADERS | END_STREAM, 9, request("HEAD", "/", &[]));
    let answer = client.response(9);
    assert!(answer.status == 404 && answer.body.is_empty() && answer.is_complete);
}

#[test]
#[ignore = "slow: the proxy waits 5 s for the rest of the body"]
fn early_response_stops_the_upload() {
    let origin = once(|mut wire, _| {
        wire.send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 2\r\n\r\nno");
        let _ = wire.rest();
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.http2_client();
    client.post(1, "/", &[]);
    client.data(1, 0, "abc");
    let is_complete = |client: &Client| client.responses.get(&1).is_some_and(|answer| answer.is_complete);
    assert!(client.until_within(PATIENCE, is_complete), "no answer");
    client.until_within(PATIENCE, |client| client.responses[&1].reset.is_some());
    assert_eq!(client.responses[&1].reset, Some(NO_ERROR));
    assert_eq!((client.responses[&1].status, client.responses[&1].text()), (413, "no"));
    assert!(client.is_alive());
}

#[test]
fn slow_receivers_slow_down_the_sender() {
    const LENGTH: usize = 64 << 20;
    let written = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&written);
    let origin = once(move |mut wire, mut request| {
        if request.line.starts_with("POST") {
            // Read nothing for a while. Until then, the client can fill only the windows and buffers.
            thread::sleep(Duration::from_millis(500));
            wire.body(&mut request);
            wire.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            return;
        }
        wire.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {LENGTH}\r\n\r\n"));
        let piece = [b'x'; 1 << 16];
        while wire.stream.write_all(&piece).is_ok() {
            count.fetch_add(piece.len(), Ordering::SeqCst);
        }
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut client = proxy.http2_client();
    client.sends_window_updates = false;
    client.get(1, "/");
    client.until("a window of it", |client| client.responses.get(&1).is_some_and(|answer| answer.body.len() == 65535));
    let before = written.load(Ordering::SeqCst);
    assert!(client.is_alive() && client.responses[&1].body.len() == 65535);
    // The origin may have written more than the client's window, but only as much as the socket buffers hold.
    assert!(before < LENGTH / 2, "{before} bytes were taken from the origin");
    client.reset(1, CANCEL);
    // An upload within the window is accepted, even if the origin does not read it yet.
    client.post(3, "/", &[]);
    for _ in 0..3 {
        client.data(3, 0, [b'x'; 1 << 14]);
    }
    assert!(client.is_alive());
    client.data(3, END_STREAM, "x");
    assert_eq!(client.response(3).status, 200);
}

#[test]
fn failed_requests_are_retried_on_another_backend() {
    let (good, _) = origin();
    let dying = once(|wire, _| drop(wire));
    let proxy = HttpProxy::new(&[closed_address(), good.address, dying.address]);
    let mut client = proxy.http2_client();
    for number in 0..20 {
        assert_eq!(client.ask(1 + 2 * number, "/").status, 200, "request {number}");
    }
    assert!(proxy.counters.retries.get() > 0);
}

#[test]
fn requests_of_a_page_can_be_cancelled_at_once() {
    let (origin, _) = origin();
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.http2_client();
    let cancelled = (0..60).map(|number| 1 + 2 * number).flat_map(|stream| {
        let get = Frame::new(HEADERS, END_HEADERS | END_STREAM, stream, request("GET", "/", &[]));
        [get.bytes(), Frame::new(RST_STREAM, 0, stream, CANCEL.to_be_bytes()).bytes()].concat()
    });
    client.send_bytes(cancelled.collect::<Vec<u8>>());
    assert_eq!(client.ask(201, "/").status, 200);
}

#[test]
fn cookies_count_as_one_field() {
    let (origin, _) = origin();
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.http2_client();
    // Browsers send each cookie in a header of its own.
    let block = request("GET", "/", &[("cookie", "name=value"); 150]);
    client.send(HEADERS, END_HEADERS | END_STREAM, 1, block);
    assert_eq!(client.response(1).status, 200);
}

/// Reads for a moment and acknowledges the settings that have arrived. Returns the current window of a stream.
fn read_window(client: &mut Client) -> u32 {
    client.read(Duration::from_millis(20));
    let before = client.frames.len();
    client.frames.retain(|frame| frame.kind != SETTINGS);
    (client.frames.len()..before).for_each(|_| client.send(SETTINGS, ACK, 0, []));
    client.settings[&4]
}

#[test]
fn idle_clients_make_way_when_the_memory_for_uploads_is_short() {
    const SMALL: u32 = 65_536;
    let (origin, _) = origin();
    let proxy = HttpProxy::with(&[origin.address], |config| {
        without_timeouts(config);
        config.limits.memory = Some(16 << 20);
    });
    // Uploads until the window has grown, or for the time `limit`.
    let upload = |limit: Duration| {
        let mut client = proxy.http2_client();
        client.post(1, "/", &[]);
        // Use up the window quickly. The proxy then concludes that it is too small for the link's latency, and grows
        // it.
        let (start, mut sent, mut window) = (Instant::now(), 0, SMALL);
        while start.elapsed() < limit && window == SMALL {
            let more = |stream| client.window_updates.get(&stream).copied().unwrap_or_default();
            let allowed = (window as usize + more(1)).min(65_535 + more(0));
            let frames = allowed.saturating_sub(sent) / 16_000;
            (0..frames).for_each(|_| client.data(1, 0, [b'x'; 16_000]));
            sent += frames * 16_000;
            window = read_window(&mut client);
        }
        client.data(1, END_STREAM, []);
        let answer = client.response(1);
        assert_eq!((answer.status, answer.reset), (200, None));
        (client, window)
    };
    let (mut first, window) = upload(PATIENCE);
    assert!(window > SMALL, "the window does not grow");
    let has_goaway = |client: &Client| client.goaways.iter().any(|goaway| goaway.1 == NO_ERROR);
    // Wait for 1.5 s, because the proxy checks an idle client once per second.
    assert!(!first.until_within(Duration::from_millis(1500), has_goaway), "GOAWAY although the memory is not short");
    assert!(first.is_alive());
    // About ten grown windows cause memory pressure. The proxy may send GOAWAY to any of the idle clients to relieve
    // it.
    let (began, mut idle) = (Instant::now(), vec![first]);
    while !idle.iter_mut().any(|client| client.until_within(Duration::from_millis(1), has_goaway)) {
        assert!(began.elapsed() < 2 * PATIENCE, "no GOAWAY after {} uploads", idle.len());
        idle.push(upload(Duration::from_secs(1)).0);
    }
}

#[test]
fn idle_client_makes_way_at_the_limit() {
    let (origin, _) = origin();
    let proxy = HttpProxy::with(&[origin.address], |config| config.limits.connections = Some(1));
    let mut idle = proxy.http2_client();
    assert_eq!(idle.ask(1, "/").status, 200);
    assert_eq!(proxy.http2_client().ask(1, "/").status, 200);
    idle.until("GOAWAY", |client| client.goaways == [(1, NO_ERROR)]);
}

#[test]
fn drain_waits_for_open_streams() {
    let go = Arc::new(AtomicBool::new(false));
    let may_go = Arc::clone(&go);
    let origin = once(move |mut wire, _| {
        until("the response may be sent", || may_go.load(Ordering::SeqCst));
        wire.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        let _ = wire.rest();
    });
    let mut proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let mut client = proxy.http2_client();
    let mut idle = proxy.http2_client();
    client.get(1, "/");
    until("the request has reached the origin", || origin.accepted.load(Ordering::SeqCst) == 1);
    let cut = proxy.drain(SOON);
    client.until("GOAWAY", |client| client.goaways.first() == Some(&((1 << 31) - 1, NO_ERROR)));
    idle.until_within(SOON, |client| client.is_closed);
    assert!(idle.is_closed && idle.goaways.iter().all(|goaway| goaway.1 == NO_ERROR));
    go.store(true, Ordering::SeqCst);
    assert_eq!(client.response(1).text(), "ok");
    client.until_within(SOON, |client| client.is_closed);
    assert!(client.is_closed && client.goaways.last() == Some(&(1, NO_ERROR)), "{:?}", client.goaways);
    assert_eq!(cut.recv_timeout(SOON).unwrap(), 0);
}

/// The proxy must not close a connection while it still holds bytes of responses, however slowly the client reads.
#[test]
fn slow_reader_gets_complete_responses() {
    thread::scope(|scope| {
        for has_drain in [true, false] {
            scope.spawn(move || read_slowly(has_drain));
        }
    });
}

/// Fills the buffers with responses, and reads them only after a drain has begun, or else after the idle timeout.
fn read_slowly(has_drain: bool) {
    const LENGTH: usize = 128 << 10;
    let (tell_asked, asked) = mpsc::channel();
    let (tell_taken, taken) = mpsc::channel();
    let origin = once(move |mut wire, _| {
        let _ = tell_asked.send(());
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {LENGTH}\r\nConnection: close\r\n\r\n");
        // Ignore a failed write: the last request may be cancelled meanwhile.
        let _ = wire.stream.write_all(&[head.as_bytes(), &vec![b'x'; LENGTH]].concat());
        // Returns when the proxy has read the whole response.
        let _ = wire.rest();
        let _ = tell_taken.send(());
    });
    let mut proxy = HttpProxy::with(&[origin.address], |config| {
        if !has_drain {
            config.timeouts.idle = SAFE_TIMEOUT;
        }
        without_files(config);
    });
    let stream = proxy.connect(proxy.port);
    socket2::SockRef::from(&stream).set_recv_buffer_size(64 << 10).unwrap();
    let mut client = Client::with(stream, &[(4, (1 << 31) - 1)]);
    client.sends_window_updates = false;
    client.window(0, (1 << 31) - 1 - 65535);
    // Read nothing until the proxy stops reading from the origin. Then its buffers and those of the kernel are full.
    let mut stream = 1;
    loop {
        client.get(stream, "/");
        asked.recv_timeout(SOON).expect("the request does not reach the origin");
        if taken.recv_timeout(Duration::from_millis(500)).is_err() {
            break;
        }
        stream += 2;
    }
    client.reset(stream, CANCEL);
    taken.recv_timeout(SOON).expect("the last request does not end at the origin");
    let cut = has_drain.then(|| proxy.drain(3 * PATIENCE));
    // Sleep longer than the proxy would wait before it closes a client that has received everything.
    thread::sleep(Duration::from_millis(2500) + if has_drain { Duration::ZERO } else { SAFE_TIMEOUT });
    let is_whole = |client: &Client, id| client.responses.get(&id).is_some_and(|it: &Response| it.is_complete);
    client.until("all responses", |client| (1..stream).step_by(2).all(|id| is_whole(client, id)));
    assert!((1..stream).step_by(2).all(|id| client.responses[&id].body.len() == LENGTH));
    client.until_within(SOON, |client| client.is_closed);
    assert!(client.goaways.iter().all(|goaway| goaway.1 == NO_ERROR), "{:?}", client.goaways);
    if let Some(cut) = cut {
        assert_eq!(cut.recv_timeout(SOON).unwrap(), 0);
    }
}

/// The proxy must keep the socket open until the response is delivered. If a frame arrived after the close, the kernel
/// would drop the rest of the response.
#[test]
fn response_in_the_kernel_reaches_a_slow_client_after_a_drain() {
    let (mut proxy, mut client, _origin) = proxy_with_undelivered_response(3 * PATIENCE);
    let cut = proxy.drain(3 * PATIENCE);
    // Sleep longer than the proxy would wait before it closes a client that has received everything.
    thread::sleep(Duration::from_secs(4));
    client.window(0, 1);
    assert_eq!(client.response(1).body.len(), UNDELIVERED_BYTES);
    assert_eq!(cut.recv_timeout(PATIENCE).unwrap(), 0);
}

/// Node.js drops the unread part of a response when the connection closes, so a drain waits for 1 s after the last
/// response.
#[test]
fn client_has_a_second_to_use_its_last_response() {
    let (mut proxy, mut client, _origin) = proxy_with_undelivered_response(3 * PATIENCE);
    let (began, cut) = (Instant::now(), proxy.drain(3 * PATIENCE));
    client.until("the end of the connection", |client| client.is_closed);
    assert!(began.elapsed() >= Duration::from_secs(1), "the connection has ended after {:?}", began.elapsed());
    assert_eq!(cut.recv_timeout(PATIENCE).unwrap(), 0);
}

#[test]
fn client_that_never_reads_its_response_does_not_hold_up_a_drain() {
    let (mut proxy, mut client, _origin) = proxy_with_undelivered_response(SAFE_TIMEOUT);
    let cut = proxy.drain(3 * PATIENCE);
    let mut cut_count = None;
    until("the drain has ended", || {
        thread::sleep(Duration::from_millis(200));
        client.window(0, 1);
        cut_count = cut.try_recv().ok();
        cut_count.is_some()
    });
    assert_eq!(cut_count, Some(0));
}

/// A response size that exceeds the client's receive buffer, but fits into the proxy's send buffer.
const UNDELIVERED_BYTES: usize = 24 << 10;

/// Returns a proxy that has got a whole response for stream 1 of the client, which has read nothing of it.
fn proxy_with_undelivered_response(body_progress: Duration) -> (HttpProxy, Client, Origin) {
    let (tell_taken, taken) = mpsc::channel();
    let origin = once(move |mut wire, _| {
        let body = "x".repeat(UNDELIVERED_BYTES);
        wire.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {UNDELIVERED_BYTES}\r\nConnection: close\r\n\r\n{body}"));
        let _ = wire.rest();
        let _ = tell_taken.send(());
    });
    let proxy = HttpProxy::with(&[origin.address], |config| config.timeouts.body_progress = body_progress);
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(4 << 10).unwrap();
    socket.connect(&proxy.address(proxy.port).into()).unwrap();
    let mut client = Client::new(socket.into());
    client.get(1, "/");
    taken.recv_timeout(SOON).expect("the proxy does not take the response");
    (proxy, client, origin)
}

#[test]
#[ignore = "slow: waits 11 s for timeouts"]
fn stalled_clients_time_out() {
    let (origin, _) = origin();
    let proxy = HttpProxy::with(&[origin.address], |config| {
        config.timeouts.first_byte = SAFE_TIMEOUT;
        config.timeouts.header = SAFE_TIMEOUT;
        config.timeouts.body_progress = SAFE_TIMEOUT;
        config.timeouts.idle = SAFE_TIMEOUT;
    });
    type Act = fn(&mut Client);
    let cases: [(&str, bool, Act); 7] = [
        ("nothing", false, |_| {}),
        ("half of the preface", false, |client| client.send_bytes(&PREFACE[..20])),
        ("no settings", false, |client| client.send_bytes(PREFACE)),
        ("half of the settings", false, |client| client.send_bytes([PREFACE, &head(6, SETTINGS, 0, 0)].concat())),
        ("no request", true, |_| {}),
        ("an incomplete header", true, |client| client.send(HEADERS, 0, 1, request("GET", "/", &[]))),
        ("a slow header", true, |client| {
            client.send(HEADERS, 0, 1, request("GET", "/", &[]));
            thread::sleep(SAFE_TIMEOUT / 2);
            client.send(CONTINUATION, 0, 1, block(&[("x", "y")]));
        }),
    ];
    let patient = HttpProxy::with(&[origin.address], |config| {
        without_timeouts(config);
        config.timeouts.header = SAFE_TIMEOUT;
    });
    let proxy = &proxy;
    // The clients wait for their timeouts in parallel.
    thread::scope(|scope| {
        for (what, is_greeted, act) in cases {
            scope.spawn(move || {
                let start = Instant::now();
                let stream = proxy.connect(proxy.port);
                let mut client = if is_greeted { Client::new(stream) } else { Client::without_preface(stream) };
                act(&mut client);
                client.until_within(PATIENCE, |client| client.is_closed);
                let took = start.elapsed();
                assert!(client.is_closed && took >= SAFE_TIMEOUT, "{what}: {took:?}");
                promise::time(&format!("{what}: close"), took, SAFE_TIMEOUT + Duration::from_millis(1500));
            });
        }
        // An incomplete header times out even if another request is in progress and all other timeouts are long.
        scope.spawn(|| {
            let mut client = patient.http2_client();
            client.get(1, "/wait");
            client.send(HEADERS, 0, 3, request("GET", "/", &[]));
            client.until("the connection is closed", |client| client.is_closed);
        });
        // A body that stalls, and an empty one without END_STREAM: only the stream is closed, not the connection.
        scope.spawn(|| {
            let mut client = proxy.http2_client();
            client.post(1, "/", &[]);
            client.data(1, 0, "abc");
            // The timeout begins after the 5 s for which the proxy awaits a body of unknown length.
            client.until_within(PATIENCE, |client| client.responses.contains_key(&1));
            let answer = client.response(1);
            assert_eq!(answer.status, 408, "{answer:?}");
            client.post(3, "/", &[("content-length", "0")]);
            assert_eq!(client.response(3).reset, Some(CANCEL));
        });
        // A client that reads nothing of a response.
        let mut client = proxy.http2_client();
        client.sends_window_updates = false;
        client.get(1, "/big");
        let is_over = |client: &Client| client.is_closed || client.responses.get(&1).is_some_and(Response::is_over);
        client.until_within(PATIENCE, is_over);
        assert!(client.is_closed || client.responses[&1].reset.is_some());
    });
}

#[test]
fn pings_do_not_keep_idle_connections_open() {
    let (origin, _) = origin();
    let proxy = HttpProxy::with(&[origin.address], |config| config.timeouts.idle = Duration::from_millis(300));
    let mut client = proxy.http2_client();
    let start = Instant::now();
    while client.is_alive() {
        assert!(start.elapsed() < SOON, "the connection is still open");
        thread::sleep(Duration::from_millis(20));
    }
    promise::time("the close of an idle connection", start.elapsed(), Duration::from_secs(5));
    assert_eq!(client.goaways, [(0, NO_ERROR)]);
}

#[test]
fn http1_client_is_not_taken_for_http2() {
    let (origin, _) = origin();
    let proxy = HttpProxy::new(&[origin.address]);
    let mut wire = proxy.wire();
    wire.send("P");
    thread::sleep(Duration::from_millis(20));
    wire.send("OST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nok");
    assert_eq!(wire.response().text(), "ok");
    // The preface of HTTP/2 is an invalid request unless the connection begins with it.
    wire.send(PREFACE);
    assert_eq!(wire.response().status(), 505);
    until("the connection ends", || is_ended(&wire.stream));
}
