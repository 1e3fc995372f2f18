//! The memory that connections take. The test measures the heap of its whole process, so it is a test program of its
//! own.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::alloc::System;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use cap::Cap;
use socket2::SockRef;
use support::frames::*;
use support::http_proxy::without_timeouts;
use support::{Node, SOON, TestProxy, fill, http_app, read_all, short_or_full, until_within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Counts allocated bytes. The size of the process would be less exact: it also contains freed memory, more or less of
/// it by chance.
#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);

/// A part of a response body. It is static, so that it takes no memory in the tasks that send it.
static PIECE: [u8; 8192] = [b'x'; 8192];

/// The origin waits for this number of requests for `/crowd` before it responds, so that the proxy has to open a
/// connection for each.
const CROWD: usize = 30;

/// The timeout for each wait. A debug build needs seconds of CPU time for 4,000 requests.
const DEADLINE: Duration = Duration::from_secs(60);

/// Starts an origin that responds to `/short` and `/crowd` with 1,000 bytes, and to any other GET with a body of 1 GB.
/// It never reads the body of a POST. It runs in one light task per connection, because its memory is measured too.
fn start_origin() -> std::net::SocketAddr {
    let (started, address) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            // Limit the send buffer to what the origin writes at once. Otherwise the kernel takes some megabytes for
            // each of 2,000 connections, and responses are delayed while the origin fills those buffers.
            socket.set_send_buffer_size(32 * 1024).unwrap();
            // Use a large backlog, because all connections of a test arrive at once.
            let listener = socket.listen(4096).unwrap();
            started.send(listener.local_addr().unwrap()).unwrap();
            let crowd = Arc::new(tokio::sync::Barrier::new(CROWD));
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let crowd = Arc::clone(&crowd);
                tokio::spawn(async move {
                    let mut first = [0; 6];
                    let _ = stream.read_exact(&mut first).await;
                    if &first == b"POST /" {
                        std::future::pending::<()>().await;
                    }
                    if &first == b"GET /c" {
                        crowd.wait().await;
                    }
                    if matches!(&first, b"GET /s" | b"GET /c") {
                        // The origin serves only one request on each connection.
                        let connection = if &first == b"GET /s" { "close" } else { "keep-alive" };
                        let head =
                            format!("HTTP/1.1 200 OK\r\nContent-Length: 1000\r\nConnection: {connection}\r\n\r\n");
                        let _ = stream.write_all(&[head.as_bytes(), &PIECE[..1000]].concat()).await;
                        std::future::pending::<()>().await;
                    }
                    // In one write, so that the proxy reads the head together with much of the body.
                    let head = b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n".as_slice();
                    let _ = stream.write_all(&[head, &PIECE, &PIECE].concat()).await;
                    while stream.write_all(&PIECE).await.is_ok() {}
                });
            }
        });
    });
    address.recv_timeout(SOON).unwrap()
}

/// Opens an HTTP/2 connection and exchanges the settings. Uses a plain socket, because the memory of a test client
/// would be measured too. `window` is the flow-control window of each stream. The window of the connection is the
/// maximum if it `is_wide`, and 65,535 bytes otherwise.
fn http2_connection(proxy: &TestProxy, port: scrimp_model::name::Port, window: u32, is_wide: bool) -> TcpStream {
    let mut stream = proxy.connect(port);
    let settings = Frame::new(SETTINGS, 0, 0, setting(4, window)).bytes();
    let ack = Frame::new(SETTINGS, ACK, 0, []).bytes();
    let update = Frame::new(WINDOW_UPDATE, 0, 0, ((1_u32 << 31) - 1 - 65535).to_be_bytes()).bytes();
    stream.write_all(&[PREFACE, &settings, &ack, if is_wide { &update } else { &[] }].concat()).unwrap();
    stream.read_exact(&mut [0; 9]).unwrap();
    stream
}

#[test]
#[ignore = "slow: opens 8,000 sockets and fills their buffers"]
fn memory_of_each_connection_is_bounded() {
    let origin = start_origin();
    let proxy = TestProxy::with(|config| {
        without_timeouts(config);
        config.workers = 1;
        // The budget of a machine with 512 MB.
        config.limits.memory = Some(128 << 20);
        // Disable temporary files, so that all data of a stalled client is in memory and none is being written to disk.
        Arc::make_mut(&mut config.temporary_files).size_max = 0;
    });
    let port = proxy.free_port();
    let mut app = http_app("web", port, origin, &[], "/");
    app.settings_mut().buffer_requests = Some(false);
    proxy.publish_and_open(&[Node::new(1, vec![app])], port);
    proxy.settle();

    const IDLE: usize = 400;
    let window = (1 << 31) - 1;
    drop(http2_connection(&proxy, port, window, true));
    let before = HEAP.allocated();
    let idle: Vec<TcpStream> = (0..IDLE).map(|_| http2_connection(&proxy, port, window, true)).collect();
    let each = HEAP.allocated().saturating_sub(before) / IDLE;
    println!("idle HTTP/2 client: {each} bytes");
    assert!(each < 64 * 1024, "{each} bytes for an idle connection");
    drop(idle);
    wait_until_closed(&proxy);

    // Downloads that the client does not read, and uploads that the backend does not read.
    for is_upload in [false, true] {
        let each = bytes_each(&proxy, 30, 1, is_upload, || stalled_http1(proxy.connect(port), is_upload));
        println!("stalled HTTP/1.1 client, upload: {is_upload}: {each} bytes");
        assert!(each < 2 * 64 * 1024, "{each} bytes: more than 64 KiB each way");
    }
    // Stalled downloads and uploads over HTTP/2, with the maximum of 100 requests on each connection.
    for (is_upload, is_wide) in [(false, true), (false, false), (true, true)] {
        let each = bytes_each(&proxy, short_or_full(8, 20), 100, is_upload, || {
            stalled_http2(http2_connection(&proxy, port, window, is_wide), is_upload, "/", 100, "")
        });
        println!("stalled HTTP/2 client, upload: {is_upload}, wide window: {is_wide}: {each} bytes");
        assert!(each < 1 << 20, "{each} bytes for a busy connection");
    }
    // Short responses to a client whose window is 0, so that the proxy may not send them.
    let each = bytes_each(&proxy, short_or_full(8, 20), 100, false, || {
        stalled_http2(http2_connection(&proxy, port, 0, true), false, "/short", 100, "")
    });
    println!("stalled HTTP/2 client, window 0: {each} bytes");
    assert!(each < 1 << 20, "{each} bytes for a busy connection");
    // Clients with a window of 0 that each send 1.5 MB of cookies. Together they may hold 32 MB more than without
    // cookies.
    let cookie = "x".repeat(15_000);
    let each = bytes_each(&proxy, 40, 100, false, || {
        stalled_http2(http2_connection(&proxy, port, 0, true), false, "/short", 100, &cookie)
    });
    println!("stalled HTTP/2 client, large cookies: {each} bytes");
    assert!(40 * each < (32 << 20) + (40 << 20), "{each} bytes for a busy connection");
    // Slow clients of one large download each.
    let each = bytes_each(&proxy, 1000, 1, false, || {
        stalled_http2(http2_connection(&proxy, port, window, true), false, "/", 1, "")
    });
    println!("1,000 slow HTTP/2 clients: {each} bytes each");
    // Send buffers are optional memory, which the proxy grants only up to three quarters of the budget.
    assert!(1000 * each <= 96 << 20, "{each} bytes for each of 1,000 slow clients");

    // Idle connections to backends. Measure them last, because this origin serves no second request on them. The result
    // includes the origin's own memory for them.
    let before = HEAP.allocated();
    let crowd: Vec<TcpStream> = (0..CROWD).map(|_| proxy.connect(port)).collect();
    for mut client in &crowd {
        client.write_all(b"GET /crowd HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").unwrap();
    }
    for client in &crowd {
        assert!(read_all(client).unwrap().ends_with(&PIECE[..1000]));
    }
    drop(crowd);
    wait_until_closed(&proxy);
    let each = HEAP.allocated().saturating_sub(before) / CROWD;
    println!("idle, to backends: {each} bytes each");
    assert!(each < 10 * 1024, "{each} bytes for an idle connection to a backend");
}

/// Opens `count` connections, and returns the heap bytes for each. Measures once all requests have begun, and for
/// downloads all responses too.
fn bytes_each(
    proxy: &TestProxy,
    count: usize,
    requests: usize,
    is_upload: bool,
    open: impl Fn() -> TcpStream,
) -> usize {
    let begun = || if is_upload { proxy.counters.requests.get() } else { proxy.counters.responses[2].get() };
    let (before, begun_before) = (HEAP.allocated(), begun());
    let busy: Vec<TcpStream> = (0..count).map(|_| open()).collect();
    until_within("all requests have begun", DEADLINE, || begun() == begun_before + (count * requests) as u64);
    wait_until_stable("the memory stops growing");
    assert_eq!(proxy.counters.connect_failures.get(), 0, "the proxy could not connect to the backend");
    let each = HEAP.allocated().saturating_sub(before) / count;
    // Reset the connections: a normal close would wait for the bytes that are not read.
    busy.iter().for_each(|stream| SockRef::from(stream).set_linger(Some(Duration::ZERO)).unwrap());
    drop(busy);
    wait_until_closed(proxy);
    each
}

/// Waits until all clients are gone and their memory is free.
fn wait_until_closed(proxy: &TestProxy) {
    proxy.until_all_closed();
    wait_until_stable("the memory stops shrinking");
}

/// Waits until the allocated memory changes by less than 10,000 bytes within 300 ms.
fn wait_until_stable(what: &str) {
    let mut last = 0;
    until_within(what, DEADLINE, || {
        std::thread::sleep(Duration::from_millis(300));
        let now = HEAP.allocated();
        now.abs_diff(std::mem::replace(&mut last, now)) < 10_000
    });
}

/// Starts a download of 1 GB without reading it, or an upload until the proxy stops reading.
fn stalled_http1(mut stream: TcpStream, is_upload: bool) -> TcpStream {
    if is_upload {
        stream.write_all(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000000\r\n\r\n").unwrap();
        let sending = stream.try_clone().unwrap();
        std::thread::spawn(move || fill(&sending, &[b'x'; 65_536]));
    } else {
        stream.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    }
    stream
}

/// Sends `count` requests, with as much upload as the connection's window allows, and reads no response.
fn stalled_http2(mut stream: TcpStream, is_upload: bool, path: &str, count: u32, cookie: &str) -> TcpStream {
    let mut bytes = Vec::new();
    for id in (1..2 * count).step_by(2) {
        let (flags, method) = if is_upload { (END_HEADERS, "POST") } else { (END_HEADERS | END_STREAM, "GET") };
        bytes.extend(Frame::new(HEADERS, flags, id, request(method, path, &[("cookie", cookie)])).bytes());
    }
    // 32 frames of 16,000 bytes nearly fill the connection's window of 512 KiB.
    for piece in 0..32 * u32::from(is_upload) {
        bytes.extend(Frame::new(DATA, 0, 1 + 2 * (piece % 100), [b'x'; 16000]).bytes());
    }
    stream.write_all(&bytes).unwrap();
    stream
}
