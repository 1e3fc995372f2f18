//! How responses leave the TLS layer: in few writes, and completely, however slow the client is.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread::sleep;
use std::time::{Duration, Instant};

use scrimp_proxy::Config;
use support::frames::{self, DATA, END_HEADERS, END_STREAM, Frame, HEADERS, PING, PREFACE, SETTINGS, WINDOW_UPDATE};
use support::tls::{Authority, Tls, client, connect, get, read_head};
use support::{Node, Origin, SAFE_TIMEOUT, SOON, TestProxy, eventually, http_app, ok, require};
use tokio_rustls::rustls;

/// Starts a proxy for `origin`, and connects with this ALPN protocol. HTTP/2 gets windows that never run out.
fn visit(origin: &Origin, protocol: &str, change: impl FnOnce(&mut Config)) -> (TestProxy, Tls) {
    let authority = Authority::new();
    let site = authority.site("a", &["a.example"]);
    let proxy = TestProxy::with(|config| {
        config.certificates = vec![site.files.clone()];
        change(config);
    });
    let port = proxy.free_port();
    proxy.publish_and_open(&[Node::new(1, vec![http_app("a", port, origin.address, &[], "/")])], port);
    proxy.settle();
    let mut config = client(rustls::ALL_VERSIONS);
    config.alpn_protocols = vec![protocol.into()];
    let mut tls = connect(proxy.address(port), &Arc::new(config), Some("a.example")).unwrap();
    if protocol == "h2" {
        let settings = Frame::new(SETTINGS, 0, 0, frames::setting(4, 1 << 30));
        let window = Frame::new(WINDOW_UPDATE, 0, 0, (1_u32 << 30).to_be_bytes());
        tls.write_all(&[PREFACE, &settings.bytes(), &window.bytes()].concat()).unwrap();
    }
    (proxy, tls)
}

fn send_request(tls: &mut Tls, stream: u32) {
    let request = Frame::new(HEADERS, END_HEADERS | END_STREAM, stream, frames::request("GET", "/", &[]));
    tls.write_all(&request.bytes()).unwrap();
}

/// Reads frames up to the end of a response, and returns its body.
fn read_body(tls: &mut Tls) -> Vec<u8> {
    let mut body = Vec::new();
    loop {
        let mut bytes = vec![0; 9];
        tls.read_exact(&mut bytes).expect("the response was cut off");
        bytes.resize(9 + usize::from(u16::from_be_bytes([bytes[1], bytes[2]])), 0);
        tls.read_exact(&mut bytes[9..]).expect("the response was cut off");
        let frame = frames::next(&bytes).unwrap();
        if frame.kind == DATA {
            body.extend_from_slice(&frame.payload);
            if frame.is(END_STREAM) {
                return body;
            }
        }
    }
}

/// Returns the output of `ss` for the socket with this local address and this peer.
fn socket_state(local: SocketAddr, peer: SocketAddr) -> String {
    let filter = ["-Htni", "src", &local.to_string(), "dst", &peer.to_string()];
    String::from_utf8(require::command("ss").args(filter).output().unwrap().stdout).unwrap()
}

/// Returns how many bytes for this client wait in the kernel, at both ends.
fn queued_bytes(client: &TcpStream) -> usize {
    let (local, peer) = (client.local_addr().unwrap(), client.peer_addr().unwrap());
    let column = |state: String, at| state.split_whitespace().nth(at).map_or(0, |bytes| bytes.parse().unwrap());
    column(socket_state(local, peer), 1) + column(socket_state(peer, local), 2)
}

/// Returns an HTTP/2 client that has read nothing, and the body that it is owed. The kernel's buffers are full, the
/// stream has ended, and the last bytes wait in the proxy's TLS layer.
fn stalled_client(change: impl FnOnce(&mut Config)) -> (TestProxy, Tls, Vec<u8>) {
    /// The size of one piece of the body. Two pieces fit into the buffer of the TLS layer.
    const PIECE_BYTES: usize = 30_000;
    let (sender, accepted) = mpsc::channel();
    let origin = Origin::start(move |mut stream| {
        if read_head(&mut stream).is_ok() {
            sender.send(stream).unwrap();
        }
    });
    let (proxy, mut tls) = visit(&origin, "h2", change);
    send_request(&mut tls, 1);
    let mut backend = accepted.recv_timeout(SOON).unwrap();
    backend.set_nodelay(true).unwrap();
    backend.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").unwrap();
    let mut body = Vec::new();
    loop {
        let piece = vec![(body.len() / PIECE_BYTES) as u8; PIECE_BYTES];
        let _ = backend.write_all(&[format!("{PIECE_BYTES:x}\r\n").as_bytes(), &piece, b"\r\n"].concat());
        body.extend(piece);
        let start = Instant::now();
        while queued_bytes(&tls.sock) < body.len() {
            if start.elapsed() > Duration::from_millis(500) {
                let _ = backend.write_all(b"0\r\n\r\n");
                return (proxy, tls, body);
            }
        }
    }
}

#[test]
#[ignore = "needs ss"]
fn drain_waits_for_bytes_in_the_tls_layer() {
    let (mut proxy, mut tls, body) = stalled_client(|_| {});
    let drained = proxy.drain(Duration::from_secs(3600));
    // Wait long enough for the drain to close an idle client: it would get GOAWAY after 1 s, and a reset after 2 s.
    sleep(Duration::from_secs(3));
    assert!(read_body(&mut tls) == body, "the body has changed");
    drop(tls);
    assert_eq!(drained.recv_timeout(SOON), Ok(0));
}

#[test]
#[ignore = "needs ss"]
fn pings_do_not_keep_a_client_that_reads_nothing() {
    let (_proxy, mut tls, _) =
        stalled_client(|config| (config.timeouts.body_progress, config.timeouts.idle) = (SAFE_TIMEOUT, SAFE_TIMEOUT));
    eventually("the proxy ends the connection", || {
        // Send the PINGs slowly, so that they do not count as a flood.
        sleep(SAFE_TIMEOUT / 3);
        tls.write_all(&Frame::new(PING, 0, 0, [0; 8]).bytes()).and_then(|()| tls.flush()).is_err()
    });
}

/// Counts TCP segments to count the proxy's writes: on loopback, each write of a page's size is one segment.
#[test]
#[ignore = "needs ss"]
fn page_takes_one_write() {
    const PAGES: u32 = 20;
    let page = "x".repeat(20_000);
    let response = ok(&page);
    let origin = Origin::http(move |_| Some(response.clone()));
    for protocol in ["h2", "http/1.1"] {
        let (_proxy, mut tls) = visit(&origin, protocol, |_| {});
        // Returns the number of segments so far.
        let mut fetch = |number: u32| -> u32 {
            if protocol == "h2" {
                send_request(&mut tls, 2 * number + 1);
                assert!(read_body(&mut tls) == page.as_bytes());
            } else {
                assert!(get(&mut tls, "a.example", "/").unwrap().1 == page);
            }
            let state = socket_state(tls.sock.local_addr().unwrap(), tls.sock.peer_addr().unwrap());
            state.split_whitespace().find_map(|word| word.strip_prefix("data_segs_in:")).unwrap().parse().unwrap()
        };
        let before = fetch(0);
        let segments = (1..=PAGES).map(fetch).max().unwrap() - before;
        println!("{protocol}: {segments} segments for {PAGES} pages");
        // Allow some extra segments, because the kernel may split or retransmit a few.
        assert!(segments < PAGES * 3 / 2, "{protocol}: {segments} segments for {PAGES} pages");
    }
}
