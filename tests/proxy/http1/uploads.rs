//! Request bodies are received before a backend gets the request.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use scrimp_proxy::TemporaryFiles;
use support::frames::END_STREAM;
use support::http_proxy::{HttpProxy, without_files};
use support::{Origin, TestProxy, Wire, ok, until};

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
    // Only a chunked body can have trailers.
    let trailers = proxy.ask(format!("{chunked}\r\n5\r\nhello\r\n0\r\nX-Sum: 0\r\n\r\n"));
    assert!(trailers.text().contains("\ntransfer-encoding: chunked\n"), "{trailers:?}");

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
    let body = String::from_utf8(client.answer(1).body).unwrap();
    assert!(body.contains("content-length: 11\n") && body.ends_with("\nhello world"), "{body}");
}

/// Returns whether this process has written to a file in `directory` that is still open. The file needs no name.
fn has_stored_bytes(directory: &Path) -> bool {
    let mut descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten().map(|entry| entry.path());
    descriptors.any(|path| {
        fs::read_link(&path).is_ok_and(|file| file.starts_with(directory))
            && fs::metadata(&path).is_ok_and(|file| file.len() > 0)
    })
}

#[test]
fn long_bodies_are_passed_on_as_they_arrive() {
    const BYTES: usize = 9 << 20;
    let origin = Origin::http(|request| Some(ok(&format!("{} {}", request.body.len(), request.is_cut))));
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path().canonicalize().unwrap();
    let files = Arc::new(TemporaryFiles { directory: directory.clone(), ..TemporaryFiles::default() });
    let proxy = HttpProxy::with(&[origin.address], |config| config.temporary_files = files);
    for proxy in [&HttpProxy::with(&[origin.address], without_files), &proxy] {
        let (before, start) = (origin.accepted(), Instant::now());
        let mut wire = proxy.wire();
        wire.send(format!("{POST}Content-Length: {BYTES}\r\n\r\n"));
        wire.send(vec![b'x'; BYTES / 2]);
        until("the backend has the request", || {
            // A client counts as slow if its first MiB takes over 125 ms, which a busy machine can cause.
            let is_stored = has_stored_bytes(&directory);
            assert!(!is_stored || start.elapsed() > Duration::from_millis(125), "a fast client's body is stored");
            is_stored || origin.accepted() == before + 1
        });
        wire.send(vec![b'x'; BYTES - BYTES / 2]);
        assert_eq!(wire.response().text(), format!("{BYTES} false"));
    }
    let mut wire = proxy.wire();
    wire.send(format!("{POST}Transfer-Encoding: chunked\r\n\r\n{BYTES:x}\r\n"));
    wire.send(vec![b'x'; BYTES]);
    wire.send("\r\n0\r\n\r\n");
    assert_eq!(wire.response().text(), format!("{BYTES} false"));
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
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let start = Instant::now();
    let mut wire = proxy.wire();
    wire.send(format!("{POST}Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n"));
    assert_eq!(wire.response().text(), "hi");
    assert!(start.elapsed() > Duration::from_secs(4), "the body may have been a slow upload");
}
