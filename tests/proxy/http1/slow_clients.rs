//! Slow clients must not keep an application's processes busy: the proxy buffers long bodies in temporary files.

use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use scrimp_proxy::TemporaryFiles;
use support::http_proxy::HttpProxy;
use support::{Message, Node, Origin, TestProxy, Wire, closed_address, http_app, ok, require, until};

/// The size of a long body. It exceeds what the kernel buffers for two connections.
const BYTES: usize = 30 << 20;

fn body() -> Arc<Vec<u8>> {
    let mut body = vec![0; BYTES];
    fastrand::Rng::with_seed(7).fill(&mut body);
    Arc::new(body)
}

/// Starts an application with one process, which serves one request at a time. It responds to `/long…` with `body`.
fn single_process(body: &Arc<Vec<u8>>) -> Origin {
    let (body, process) = (Arc::clone(body), Mutex::new(()));
    Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        while let Some(request) = wire.request() {
            let _busy = process.lock().unwrap();
            if request.line.contains("/chunked") {
                wire.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
                for chunk in body.chunks(100_000) {
                    wire.send(format!("{:x}\r\n", chunk.len()));
                    wire.send(chunk);
                    wire.send("\r\n");
                }
                wire.send("0\r\nX-Sum: 7\r\n\r\n");
            } else if request.line.contains("/long") {
                wire.send(format!("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {BYTES}\r\n\r\n"));
                wire.send(&*body);
            } else if request.line.contains("/broken") {
                wire.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {BYTES}\r\n\r\n"));
                wire.send(&body[..BYTES - 1]);
                return;
            } else if request.line.contains("/endless") {
                wire.send("HTTP/1.0 200 OK\r\n\r\n");
                wire.send(&*body);
                return;
            } else {
                wire.send(ok("short"));
            }
        }
    })
}

#[test]
fn backend_is_free_while_a_slow_client_reads() {
    let body = body();
    let origin = single_process(&body);
    let proxy = HttpProxy::new(&[origin.address]);
    for path in ["/long", "/chunked", "/endless"] {
        let mut slow = proxy.wire();
        slow.send(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"));
        let mut response = slow.head().unwrap();
        assert_eq!(proxy.get("/").text(), "short", "{path}");
        until("the slow client counts as no use of the backend", || {
            proxy.pools().loads().all(|load| load.active.load(Ordering::Relaxed) == 0)
        });
        slow.body(&mut response);
        assert!(!response.is_cut && response.body == *body, "{path}: {} bytes", response.body.len());
        let trailers = if path == "/chunked" { 1 } else { 0 };
        assert_eq!(response.trailers.len(), trailers, "{path}");
        slow.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(slow.response().text(), "short", "the connection can be used again after {path}");
    }
    let mut slow = proxy.http2_client();
    slow.get(1, "/long");
    assert_eq!(proxy.get("/").text(), "short");
}

/// Sends a request with a body of [`BYTES`], slowly at first. Calls `check` before the last byte.
fn upload(proxy: &HttpProxy, method: &str, body: &[u8], check: impl FnOnce()) -> Message {
    let before = proxy.counters.requests.get();
    let mut wire = proxy.wire();
    wire.send(format!("{method} / HTTP/1.1\r\nHost: a\r\nContent-Length: {BYTES}\r\n\r\n"));
    wire.send(&body[..1000]);
    until("the proxy has the request", || proxy.counters.requests.get() > before);
    thread::sleep(Duration::from_millis(300));
    wire.send(&body[1000..BYTES - 1]);
    check();
    wire.send(&body[BYTES - 1..]);
    wire.response()
}

#[test]
fn backend_gets_the_long_upload_of_a_slow_client_when_it_is_complete() {
    let (body, received) = (body(), Arc::new(AtomicUsize::new(0)));
    // The first backend that gets a request closes the connection without a response.
    let origins = [(); 2].map(|()| {
        let (expected, received) = (Arc::clone(&body), Arc::clone(&received));
        Origin::http(move |request| {
            assert!(request.body == *expected, "{} bytes", request.body.len());
            (received.fetch_add(1, Ordering::SeqCst) > 0).then(|| ok("received"))
        })
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[closed_address(), origins[0].address, origins[1].address]);
    let check = || {
        thread::sleep(Duration::from_millis(200));
        assert!(origins.iter().all(|origin| origin.accepted() == 0), "no backend may see the request yet");
    };
    // A PUT is idempotent, so the proxy may retry it.
    assert_eq!(upload(&proxy, "PUT", &body, check).text(), "received");
    assert_eq!(received.load(Ordering::SeqCst), 2);
    assert_eq!(upload(&proxy, "POST", &body, || {}).text(), "received");
}

#[test]
fn slow_client_gets_what_a_lost_backend_has_sent() {
    let body = body();
    let origin = single_process(&body);
    let proxy = HttpProxy::new(&[origin.address]);
    let mut slow = proxy.wire();
    slow.send("GET /broken HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut response = slow.head().unwrap();
    assert_eq!(proxy.get("/").text(), "short", "the backend has sent its part");
    slow.body(&mut response);
    assert!(response.is_cut && response.body == body[..BYTES - 1], "{} bytes", response.body.len());
}

#[test]
#[ignore = "needs gzip"]
fn slow_client_gets_a_compressed_response() {
    let body = body();
    let origin = single_process(&body);
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let mut app = http_app("web", port, origin.address, &[], "/");
    app.settings_mut().compress = true;
    proxy.publish_and_open(&[Node::new(1, vec![app])], port);
    let proxy = HttpProxy { proxy, port };
    let mut slow = proxy.wire();
    slow.send("GET /long HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n");
    let mut response = slow.head().unwrap();
    assert_eq!(response.field("content-encoding"), Some("gzip"));
    assert_eq!(proxy.get("/").text(), "short");
    slow.body(&mut response);
    assert!(!response.is_cut);
    let mut gzip = require::command("gzip").arg("-dc").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = gzip.stdin.take().unwrap();
    thread::spawn(move || input.write_all(&response.body));
    assert!(gzip.wait_with_output().unwrap().stdout == *body);
}

#[test]
fn slow_clients_are_served_without_room_for_files_too() {
    let body = body();
    let origin = single_process(&body);
    for files in [
        TemporaryFiles { directory: PathBuf::from("/proc/no such directory"), ..TemporaryFiles::default() },
        TemporaryFiles { size_max: 4 << 20, ..TemporaryFiles::default() },
    ] {
        let proxy = HttpProxy::with(&[origin.address], |config| config.temporary_files = Arc::new(files));
        for path in ["/long", "/chunked"] {
            let mut slow = proxy.wire();
            slow.send(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"));
            let mut response = slow.head().unwrap();
            thread::sleep(Duration::from_millis(700));
            slow.body(&mut response);
            assert!(!response.is_cut && response.body == *body, "{path}: {} bytes", response.body.len());
        }
    }
}
