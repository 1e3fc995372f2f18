//! Request bodies are received before a backend gets the request.

use std::thread;
use std::time::Duration;

use support::frames::END_STREAM;
use support::http_proxy::HttpProxy;
use support::{Origin, TestProxy, Wire};

const POST: &str = "POST / HTTP/1.1\r\nHost: a\r\n";

#[test]
fn backend_is_free_while_a_client_sends() {
    let origin = Origin::mirror();
    let proxy = HttpProxy::new(&[origin.address]);
    for (framing, parts, end) in [
        ("Content-Length: 10", ["hello", "worl"], "d"),
        ("Transfer-Encoding: chunked", ["5\r\nhello\r\n", "5\r\nworld\r\n"], "0\r\n\r\n"),
    ] {
        let before = origin.accepted();
        let mut wire = proxy.wire();
        wire.send(format!("{POST}{framing}\r\n\r\n"));
        for part in parts {
            wire.send(part);
            thread::sleep(Duration::from_millis(100));
            assert_eq!(origin.accepted(), before, "the backend must not see the request yet");
        }
        wire.send(end);
        let response = wire.response();
        assert!(
            response.text().contains("content-length: 10\n") && response.text().ends_with("\nhelloworld"),
            "{framing}"
        );
    }
}

#[test]
fn chunked_body_gets_a_length() {
    let origin = Origin::mirror();
    let proxy = HttpProxy::new(&[origin.address]);
    let chunked = format!("{POST}X: transfer-encoding: chunked\r\nTransfer-Encoding: chunked\r\n");
    let response = proxy.ask(format!("{chunked}\r\n5;x=y\r\nhello\r\n06\r\n world\r\n000\r\n\r\n"));
    assert!(
        response.text().contains("content-length: 11\n") && response.text().ends_with("\nhello world"),
        "{response:?}"
    );
    assert_eq!(response.text().matches("transfer-encoding").count(), 1, "{response:?}");
    assert!(response.text().contains("x-real-ip: 127.0.0.1\n"), "{response:?}");
    let empty = proxy.ask(format!("{chunked}\r\n0\r\n\r\n"));
    assert!(empty.text().contains("content-length: 0\n"), "{empty:?}");
    let trailers = proxy.ask(format!("{chunked}\r\n5\r\nhello\r\n0\r\nX-Sum: 0\r\n\r\n"));
    assert!(trailers.text().contains("\ncontent-length: 5\n"), "{trailers:?}");

    let mut wire = proxy.wire();
    wire.send(format!("{chunked}Expect: 100-continue\r\n\r\n"));
    assert_eq!(wire.head().unwrap().status(), 100);
    wire.send("5\r\nhello\r\n0\r\n\r\n");
    let response = wire.response();
    assert!(response.text().ends_with("\nhello") && !response.text().contains("expect"), "{response:?}");

    let mut client = proxy.http2_client();
    client.post(1, "/", &[]);
    client.data(1, 0, "hello");
    client.data(1, END_STREAM, " world");
    let body = String::from_utf8(client.response(1).body).unwrap();
    assert!(body.contains("content-length: 11\n") && body.ends_with("\nhello world"), "{body}");
}

#[test]
fn client_that_waits_for_a_response_gets_it() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        wire.head();
        wire.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
        assert_eq!(wire.read_exactly(10), b"5\r\nhello\r\n");
        wire.send("2\r\nhi\r\n0\r\n\r\n");
        let _ = wire.rest();
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]).streaming(&[origin.address]);
    let mut wire = proxy.wire();
    wire.send(format!("{POST}Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n"));
    assert_eq!(wire.response().text(), "hi");
}
