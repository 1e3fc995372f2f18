//! Requests to backends that speak HTTP/2 without TLS (`h2c`).

use std::io::Read;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use scrimp_model::app::Protocol;
use scrimp_proxy::Config;
use support::frames::*;
use support::http_proxy::HttpProxy;
use support::{Node, Origin, SAFE_TIMEOUT, TestProxy, app, require, short_or_full, until};

use super::origin;

/// Starts a proxy with one worker for these h2c backends.
pub(super) fn h2c_proxy(backends: &[SocketAddr]) -> HttpProxy {
    h2c_proxy_with(backends, |_| {})
}

/// Like [`h2c_proxy`], with a changed configuration.
pub(super) fn h2c_proxy_with(backends: &[SocketAddr], change: impl FnOnce(&mut Config)) -> HttpProxy {
    let proxy = TestProxy::with(|config| {
        config.workers = 1;
        change(config);
    });
    let port = proxy.free_port();
    let node = |(id, at): (u64, &SocketAddr)| {
        let mut node = Node::new(id, vec![app("web", Protocol::H2c, port, *at)]);
        node.ip = at.ip();
        node
    };
    proxy.publish_and_open(&(1..).zip(backends).map(node).collect::<Vec<_>>(), port);
    proxy.settle();
    HttpProxy { proxy, port }
}

/// Starts a backend that acknowledges settings and passes each frame that arrives to `serve`. `serve` sends all other
/// frames.
pub(super) fn h2c_backend(serve: impl Fn(&mut Client, Frame) + Send + Sync + 'static) -> Origin {
    Origin::start(move |mut stream| {
        let mut preface = [0; 24];
        if stream.read_exact(&mut preface).is_err() {
            return;
        }
        let mut client = Client::without_preface(stream);
        client.send(SETTINGS, 0, 0, []);
        let mut input = Vec::new();
        let mut buffer = [0; 65536];
        while let Ok(count @ 1..) = client.stream.read(&mut buffer) {
            input.extend_from_slice(&buffer[..count]);
            while let Some(frame) = next(&input) {
                input.drain(..9 + frame.payload.len());
                if frame.kind == SETTINGS && frame.flags == 0 {
                    client.send(SETTINGS, ACK, 0, []);
                }
                serve(&mut client, frame);
            }
        }
    })
}

/// The field `:status: 200` of HPACK's static table.
pub(super) const STATUS_200: u8 = 0x88;

#[test]
fn requests_pass_through_two_proxies() {
    let (origin, seen) = origin();
    let behind = HttpProxy::new(&[origin.address]);
    let proxy = h2c_proxy(&[behind.address(behind.port)]);
    let mut client = proxy.http2_client();
    let accepted = behind.counters.connections.get();
    for number in 0..80 {
        client.post(1 + 2 * number, "/", &[]);
        client.data(1 + 2 * number, END_STREAM, format!("number {number}"));
    }
    for number in 0..80 {
        let answer = client.response(1 + 2 * number);
        assert_eq!((answer.status, answer.text()), (200, &*format!("number {number}")));
    }
    assert_eq!(behind.counters.connections.get() - accepted, 1, "all requests share one connection");
    let fields = client.ask(201, "/head");
    assert!(fields.text().contains("host: a.example\r\n") && fields.text().starts_with("GET /head HTTP/1.1\r\n"));
    let body = vec![b'x'; 60_000];
    client.post(203, "/", &[("content-length", "60000")]);
    body.chunks(15_000).for_each(|piece| client.data(203, 0, piece));
    client.data(203, END_STREAM, []);
    assert!(client.response(203).body == body);
    assert_eq!(client.ask(205, "/big").body.len(), 100_000);
    client.send(HEADERS, END_HEADERS | END_STREAM, 207, request("HEAD", "/", &[]));
    let answer = client.response(207);
    assert_eq!((answer.status, answer.field("content-length"), answer.body.len()), (200, Some("2"), 0));
    assert_eq!(seen.load(Ordering::SeqCst), 84);
    // The same backend for a client that speaks HTTP/1.1.
    let mut wire = proxy.wire();
    wire.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n");
    assert_eq!(wire.response().text(), "abcde");
    wire.send("GET /big HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(wire.response().body.len(), 100_000);
}

#[test]
fn grpc_trailers_pass_unchanged() {
    // A GET gets a response that consists of its head only (gRPC's "Trailers-Only"), a POST one with body and trailers.
    let origin = h2c_backend(|client, frame| {
        if frame.kind == HEADERS && frame.is(END_STREAM) {
            let block = [&[STATUS_200][..], &block(&[("grpc-status", "12")])].concat();
            client.send(HEADERS, END_HEADERS | END_STREAM, frame.stream, block);
        } else if frame.kind == DATA && frame.is(END_STREAM) {
            client.send(HEADERS, END_HEADERS, frame.stream, [STATUS_200]);
            client.send(DATA, 0, frame.stream, "abc");
            client.send(HEADERS, END_HEADERS | END_STREAM, frame.stream, block(&[("grpc-status", "0")]));
        }
    });
    let proxy = h2c_proxy(&[origin.address]);
    let mut client = proxy.http2_client();
    let answer = client.ask(1, "/");
    assert_eq!((answer.status, answer.field("grpc-status"), answer.is_complete), (200, Some("12"), true));
    assert!(answer.body.is_empty() && answer.trailers.is_empty() && answer.field("content-length").is_none());
    client.post(3, "/", &[("te", "trailers")]);
    client.data(3, END_STREAM, "x");
    let answer = client.response(3);
    assert_eq!((answer.text(), answer.trailer("grpc-status")), ("abc", Some("0")));
    let mut wire = proxy.wire();
    wire.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nTE: trailers\r\n\r\nx");
    let response = wire.response();
    assert_eq!(response.text(), "abc");
    assert_eq!(response.trailers, [("grpc-status".to_owned(), "0".to_owned())]);
}

#[test]
fn trailers_follow_a_body_of_known_length() {
    let origin = h2c_backend(|client, frame| {
        if frame.kind == HEADERS {
            let length = if frame.stream == 1 { "0" } else { "3" };
            let head = [&[STATUS_200][..], &block(&[("content-length", length)])].concat();
            client.send(HEADERS, END_HEADERS, frame.stream, head);
            if frame.stream > 1 {
                client.send(DATA, 0, frame.stream, "abc");
            }
            client.send(HEADERS, END_HEADERS | END_STREAM, frame.stream, block(&[("grpc-status", "0")]));
        }
    });
    let proxy = h2c_proxy(&[origin.address]);
    let mut client = proxy.http2_client();
    for (stream, text) in [(1, ""), (3, "abc")] {
        let answer = client.ask(stream, "/");
        assert_eq!((answer.text(), answer.trailer("grpc-status"), answer.is_complete), (text, Some("0"), true));
    }
}

#[test]
fn quiet_call_outlives_the_timeout_of_uploads() {
    const SHORT: Duration = Duration::from_millis(200);
    // The backend responds only to the second message.
    let origin = h2c_backend(|client, frame| {
        if frame.kind == DATA && frame.is(END_STREAM) {
            client.send(HEADERS, END_HEADERS, frame.stream, [STATUS_200]);
            client.send(DATA, END_STREAM, frame.stream, "abc");
        }
    });
    let proxy = h2c_proxy_with(&[origin.address], |config| config.timeouts.body_progress = SHORT);
    let mut client = proxy.http2_client();
    client.post(1, "/", &[("content-type", "application/grpc")]);
    client.data(1, 0, "first");
    client.until_within(4 * SHORT, |client| client.responses.contains_key(&1));
    client.data(1, END_STREAM, "last");
    assert_eq!(client.response(1).text(), "abc");
}

#[test]
fn slow_upload_of_known_length_gets_408() {
    let (origin, _) = origin();
    let behind = HttpProxy::new(&[origin.address]);
    let h2c = h2c_proxy_with(&[behind.address(behind.port)], |config| config.timeouts.body_progress = SAFE_TIMEOUT);
    let http1 = HttpProxy::with(&[origin.address], |config| config.timeouts.body_progress = SAFE_TIMEOUT);
    let mut clients = [h2c.http2_client(), http1.http2_client()];
    // 40 bytes in about twice the timeout are too slow if the length is known. Without a length the body may be a
    // stream, which may be slow.
    for client in &mut clients {
        client.post(1, "/", &[("content-length", "40")]);
        client.post(3, "/", &[]);
    }
    for number in 1..=40 {
        thread::sleep(SAFE_TIMEOUT / 20);
        for client in &mut clients {
            for stream in [1, 3] {
                client.data(stream, if number == 40 { END_STREAM } else { 0 }, "x");
            }
        }
    }
    for client in &mut clients {
        assert_eq!(client.response(1).status, 408);
        let answer = client.response(3);
        assert_eq!((answer.status, answer.body.len()), (200, 40));
    }
}

#[test]
fn response_may_pause_longer_than_an_upload() {
    const SHORT: Duration = Duration::from_millis(200);
    let origin = Origin::start(|stream| {
        let mut wire = super::Wire::new(stream);
        while wire.request().is_some() {
            wire.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n");
            thread::sleep(4 * SHORT);
            wire.send("4\r\nlast\r\n0\r\n\r\n");
        }
    });
    let http1 = HttpProxy::with(&[origin.address], |config| config.timeouts.body_progress = SHORT);
    let h2c = h2c_proxy_with(&[http1.address(http1.port)], |config| config.timeouts.body_progress = SHORT);
    for proxy in [&http1, &h2c] {
        let (mut client, mut http2_client) = (proxy.client(), proxy.http2_client());
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        http2_client.get(1, "/");
        assert_eq!(client.response("GET").text(), "firstlast");
        let answer = http2_client.response(1);
        assert_eq!((answer.text(), answer.is_complete), ("firstlast", true));
    }
}

#[test]
fn refused_requests_go_to_another_backend() {
    let refused = Arc::new(AtomicUsize::new(0));
    let (count_resets, count_goaways) = (Arc::clone(&refused), Arc::clone(&refused));
    let refusing = h2c_backend(move |client, frame| {
        if frame.kind == HEADERS {
            count_resets.fetch_add(1, Ordering::SeqCst);
            client.reset(frame.stream, REFUSED_STREAM);
        }
    });
    let leaving = h2c_backend(move |client, frame| {
        if frame.kind == HEADERS {
            count_goaways.fetch_add(1, Ordering::SeqCst);
            client.send(GOAWAY, 0, 0, [0; 8]);
        }
    });
    let (origin, seen) = origin();
    let good = HttpProxy::new(&[origin.address]);
    let proxy = h2c_proxy(&[refusing.address, leaving.address, good.address(good.port)]);
    let mut client = proxy.http2_client();
    for number in 0..12 {
        // Even a POST can be sent again, because the backend has not processed it.
        client.send(HEADERS, END_HEADERS | END_STREAM, 1 + 2 * number, request("POST", "/", &[]));
        assert_eq!(client.response(1 + 2 * number).status, 200, "request {number}");
    }
    assert_eq!(seen.load(Ordering::SeqCst), 12);
    assert!(refused.load(Ordering::SeqCst) >= 2);
}

#[test]
fn aborted_response_resets_the_clients_stream() {
    let origin = h2c_backend(|client, frame| {
        if frame.kind == HEADERS {
            client.send(HEADERS, END_HEADERS, frame.stream, [STATUS_200]);
            client.send(DATA, 0, frame.stream, "abc");
            match frame.stream {
                1 => client.reset(frame.stream, INTERNAL_ERROR),
                3 => client.reset(frame.stream, CANCEL),
                _ => client.stream.shutdown(std::net::Shutdown::Both).unwrap(),
            }
        }
    });
    let proxy = h2c_proxy(&[origin.address]);
    let mut client = proxy.http2_client();
    for stream in [1, 3, 5] {
        let answer = client.ask(stream, "/");
        assert_eq!((answer.is_complete, answer.reset), (false, Some(INTERNAL_ERROR)), "{stream}");
    }
    assert!(client.is_alive());
}

#[test]
fn cancelled_requests_are_reset_at_the_backend() {
    let (heads, resets) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (count_heads, count_resets) = (Arc::clone(&heads), Arc::clone(&resets));
    let origin = h2c_backend(move |_, frame| {
        count_heads.fetch_add(usize::from(frame.kind == HEADERS), Ordering::SeqCst);
        if frame.kind == RST_STREAM && frame.number(0) == CANCEL {
            count_resets.fetch_add(1, Ordering::SeqCst);
        }
    });
    let proxy = h2c_proxy(&[origin.address]);
    let mut client = proxy.http2_client();
    client.get(1, "/");
    client.post(3, "/", &[("content-type", "application/grpc")]);
    client.data(3, 0, "abc");
    until("the proxy has both requests", || proxy.counters.requests.get() == 2);
    assert!(client.is_alive());
    until("the backend has both requests", || heads.load(Ordering::SeqCst) == 2);
    client.reset(1, CANCEL);
    client.reset(3, CANCEL);
    until("both requests are reset at the backend", || resets.load(Ordering::SeqCst) == 2);
}

#[test]
fn flooding_backend_gives_502() {
    let origin = h2c_backend(|client, frame| {
        if frame.kind == HEADERS {
            for _ in 0..20_000 {
                client.send(PING, 0, 0, [0; 8]);
            }
        }
    });
    let proxy = h2c_proxy(&[origin.address]);
    let mut client = proxy.http2_client();
    assert_eq!(client.ask(1, "/").status, 502);
}

#[test]
#[ignore = "interop: needs h2load"]
fn h2load_reports_no_failed_request() {
    let count = short_or_full("10000", "100000");
    let (origin, _) = origin();
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let url = format!("http://{}/", proxy.address(proxy.port));
    let output = require::command("h2load").args(["-n", count, "-c", "10", "-m", "10", &url]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let counts = text.lines().find(|line| line.starts_with("requests:")).unwrap_or_default();
    let wanted = format!("{count} total, {count} started, {count} done, {count} succeeded");
    assert!(counts.contains(&format!("{wanted}, 0 failed, 0 errored, 0 timeout")), "{text}");
}
