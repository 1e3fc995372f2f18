//! Tunnel connections in the balancer's keep-alive pool. They stay open, even if the program closes its own connections.

mod bad_responses;
mod departures;
mod random_closes;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::os::unix::net::UnixListener;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use support::django::Django;
use support::node::Via;
use support::{
    Message, Origin, PATIENCE, Site, Wire, connect_from, eventually, is_ended, require, reset, short_or_full,
};

/// The length of a header in each request. It is far more than a balancer sends in a TLS handshake, so the byte count of
/// a tunnel connection shows whether it has carried a request.
const PADDING_BYTES: usize = 7000;

/// The path of a request that a [`Program`] passes to the test.
const MANUAL: &str = "/manual";

/// The path of a request that takes 0.2 s, so that all requests of a burst are open at once.
pub(super) const SLOW: &str = "/slow";

const KEEP_ALIVE_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\npage";
const CLOSING_RESPONSE: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\npage";

/// Whether a program keeps its connection open after a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Persistence {
    KeepAlive,
    /// Sends `Connection: close`, and closes.
    Close,
    /// Sends no length, and closes to end the body.
    Http10,
}

impl Persistence {
    /// Responds with the body `page`. Returns whether the connection stays open.
    pub(super) fn respond(self, wire: &mut Wire, request: &Message) -> bool {
        if request.line.contains(SLOW) {
            thread::sleep(Duration::from_millis(200));
        }

        let response = match self {
            Self::KeepAlive => KEEP_ALIVE_RESPONSE,
            Self::Close => CLOSING_RESPONSE,
            Self::Http10 => "HTTP/1.0 200 OK\r\n\r\npage",
        };
        wire.stream.write_all(response.as_bytes()).is_ok() && self == Self::KeepAlive
    }
}

/// Runs `scenario` in parallel for a program that keeps its connections, and for one that closes them.
pub(super) fn for_both_programs(scenario: impl Fn(Persistence) + Sync) {
    thread::scope(|scope| {
        for persistence in [Persistence::KeepAlive, Persistence::Close] {
            let scenario = &scenario;
            let named = thread::Builder::new().name(format!("{persistence:?}"));
            named.spawn_scoped(scope, move || scenario(persistence)).unwrap();
        }
    });
}

/// An HTTP server that leaves the response to a request for [`MANUAL`] to the test.
struct Program {
    origin: Origin,
    manual: Receiver<Wire>,
}

impl Program {
    fn start(persistence: Persistence) -> Self {
        let (sender, manual) = mpsc::channel();
        let origin = Origin::start(move |stream| {
            stream.set_nodelay(true).unwrap();
            let mut wire = Wire::new(stream);
            while let Some(request) = wire.request() {
                // After a failure, the balancer requests the same path itself, without the padding.
                let is_from_test = request.field("padding").is_some();
                if is_from_test && request.line.contains(MANUAL) {
                    wire.stream.set_read_timeout(Some(PATIENCE)).unwrap();
                    let _ = sender.send(wire);
                    return;
                }
                if !persistence.respond(&mut wire, &request) {
                    return;
                }
            }
        });
        Self { origin, manual }
    }

    /// Waits for a request for [`MANUAL`], and returns its connection.
    fn receive(&self) -> Wire {
        self.manual.recv_timeout(PATIENCE).expect("the request reaches the program")
    }
}

/// Starts a balancer that reaches one backend through the tunnel. It has one worker, and therefore one pool. `app` is as
/// for [`Site::web`].
fn start_site(app: impl std::fmt::Display) -> Site {
    let site = Site::new(&format!("workers = 1\n{}", Via::Tunnel.setting())).with_backend("main", app);
    site.lb.wait_ready_via("web", 1, Via::Tunnel);
    site
}

/// Returns the backend's ports of the open tunnel connections that have carried a request.
fn used_connections(site: &Site) -> BTreeSet<u16> {
    used_connections_at(site.lb.gossip_address())
}

/// Like [`used_connections`], for the balancer on this thread's host that has the gossip address `balancer`.
fn used_connections_at(balancer: SocketAddr) -> BTreeSet<u16> {
    let port_if_used = |line: &str| {
        let peer: SocketAddr = line.split_whitespace().nth(3).unwrap().parse().unwrap();
        (counter(line, "bytes_sent:") >= PADDING_BYTES).then_some(peer.port())
    };
    list_connections(balancer).lines().filter_map(port_if_used).collect()
}

/// Returns the value after `label` in a line of `ss`, which omits counters that are 0.
fn counter(line: &str, label: &str) -> usize {
    line.split_whitespace().find_map(|word| word.strip_prefix(label)).map_or(0, |value| value.parse().unwrap())
}

/// Returns a line of `ss` for each tunnel connection of the balancer with the gossip address `balancer`.
fn list_connections(balancer: SocketAddr) -> String {
    let mut ss = require::command("ss");
    ss.args(["--tcp", "--info", "--numeric", "--oneline", "--no-header", "state", "established", "src"]);
    let output = ss.arg(balancer.to_string()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the head of a request. `headers` are extra header lines, each ending with CRLF.
fn head(method: &str, path: &str, headers: &str) -> String {
    let padding = "x".repeat(PADDING_BYTES);
    format!("{method} {path} HTTP/1.1\r\nHost: a.example\r\nPadding: {padding}\r\n{headers}\r\n")
}

/// Sends a request without a body on a new connection.
fn send(site: &Site, method: &str, path: &str) -> Wire {
    site.send(head(method, path, ""))
}

/// Checks that the response on `client` is complete, and has status 200 and the body `page`.
#[track_caller]
fn check_page(client: &mut Wire, context: &str) {
    let response = client.response();
    assert_eq!((response.status(), response.text(), response.is_cut), (200, "page", false), "{context}");
}

/// Sends `count` GETs at once, and checks that they succeed.
fn burst(site: &Site, count: usize, path: &str) {
    let clients: Vec<Wire> = (0..count).map(|_| send(site, "GET", path)).collect();
    for mut client in clients {
        assert_eq!(client.response().status(), 200);
    }
}

/// Sends bursts until the pool has `count` tunnel connections, and returns them.
fn fill_pool(site: &Site, count: usize, path: &str) -> BTreeSet<u16> {
    eventually(&format!("the pool keeps {count} tunnel connections"), || {
        burst(site, count, path);
        used_connections(site).len() >= count
    });
    used_connections(site)
}

/// Checks that 64 clients need only the tunnel connections that bursts of requests for `slow_path` have opened.
fn check_steady_load(site: &Site, slow_path: &str) {
    const CLIENTS: usize = 64;
    let kept = fill_pool(site, CLIENTS, slow_path);

    let address = site.listen;
    let client = || {
        let mut wire = Wire::new(connect_from([127, 0, 0, 1], address).unwrap());
        for _ in 0..short_or_full(10, 200) {
            wire.send(head("GET", "/", ""));
            let response = wire.response();
            assert_eq!((response.status(), response.is_cut), (200, false));
        }
    };
    thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(client);
        }
    });

    assert_eq!(used_connections(site), kept);
}

#[test]
#[ignore = "needs ss"]
fn request_does_not_wait_behind_an_upload_that_the_program_has_rejected() {
    const UPLOAD_BYTES: usize = 600_000;

    // A Unix socket has a small buffer, so the rest of the upload stays in the tunnel connection.
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("program.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let (sender, uploads) = mpsc::channel();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut start = [0; 2 * PADDING_BYTES];
            let _ = stream.read(&mut start);
            if start.starts_with(b"POST") {
                let _ = sender.send(stream);
            } else {
                let _ = stream.write_all(CLOSING_RESPONSE.as_bytes());
            }
        }
    });

    let site = Site::new(&format!("workers = 1\n{}", Via::Tunnel.setting()));
    let app = format!("web,socket={},listen={}", path.display(), site.listen.port());
    let _backend = site.cluster.backend("main", &[&app]);
    site.lb.wait_ready_via("web", 1, Via::Tunnel);

    let mut uploader =
        site.send(head("POST", "/", &format!("Content-Length: {UPLOAD_BYTES}\r\n")) + &"x".repeat(UPLOAD_BYTES));
    let mut unread = uploads.recv_timeout(PATIENCE).unwrap();
    eventually("the balancer has written the whole upload", || written_bytes(&site) >= UPLOAD_BYTES);
    unread.write_all(CLOSING_RESPONSE.as_bytes()).unwrap();
    check_page(&mut uploader, "the upload");

    check_page(&mut send(&site, "GET", "/"), "the next request");
}

/// Returns the largest number of bytes that the balancer has written to one tunnel connection.
fn written_bytes(site: &Site) -> usize {
    let written = |line: &str| {
        let send_queue: usize = line.split_whitespace().nth(1).unwrap().parse().unwrap();
        send_queue + counter(line, "bytes_acked:")
    };
    list_connections(site.lb.gossip_address()).lines().map(written).max().unwrap_or(0)
}

/// A way in which the program ends a connection.
type Ending = fn(Wire);

/// Closes a connection with a reset.
fn abort(wire: Wire) {
    let last_handle = wire.stream.try_clone().unwrap();
    drop(wire);
    reset(last_handle);
}

/// Sends a FIN, and waits until the backend has closed its end too.
fn close_and_wait(wire: Wire) {
    let _ = wire.stream.shutdown(Shutdown::Write);
    wait_for_close(wire);
}

fn wait_for_close(wire: Wire) {
    eventually("the backend closes its connection to the program", move || is_ended(&wire.stream));
}

#[test]
#[ignore = "needs ss"]
fn steady_load_opens_no_tunnel_connections() {
    for persistence in [Persistence::KeepAlive, Persistence::Close, Persistence::Http10] {
        println!("{persistence:?}");
        let program = Program::start(persistence);
        check_steady_load(&start_site(program.origin.port()), SLOW);
    }
}

#[test]
#[ignore = "interop: needs django and ss"]
fn steady_load_on_gunicorn_opens_no_tunnel_connections() {
    let django = Django::start();
    check_steady_load(&start_site(django.port), "/?seconds=0.005");
}

#[test]
#[ignore = "long: is silent for 70 s; needs ss"]
fn quiet_site_keeps_32_tunnel_connections() {
    for_both_programs(|persistence| {
        let program = Program::start(persistence);
        let site = start_site(program.origin.port());
        let all = fill_pool(&site, 64, SLOW);

        thread::sleep(Duration::from_secs(70));
        eventually("the surplus is closed", || used_connections(&site).len() <= 32);
        let kept = used_connections(&site);
        assert_eq!(kept.intersection(&all).count(), 32);

        burst(&site, 32, SLOW);
        assert_eq!(used_connections(&site), kept);
    });
}

#[test]
#[ignore = "needs ss"]
fn tunnel_connection_survives_each_kind_of_close() {
    let program = Program::start(Persistence::KeepAlive);
    let site = start_site(program.origin.port());
    let kept = fill_pool(&site, 1, "/");

    let cases: [(&str, &str, Ending); 5] = [
        ("FIN after `Connection: close`", CLOSING_RESPONSE, close_and_wait),
        ("reset after `Connection: close`", CLOSING_RESPONSE, abort),
        ("the program waits for a FIN after `Connection: close`", CLOSING_RESPONSE, wait_for_close),
        ("FIN on an idle connection", KEEP_ALIVE_RESPONSE, close_and_wait),
        ("reset of an idle connection", KEEP_ALIVE_RESPONSE, abort),
    ];
    for (case, response, close) in cases {
        let mut client = send(&site, "GET", MANUAL);
        let mut server = program.receive();
        server.send(response);
        check_page(&mut client, case);
        close(server);

        check_page(&mut send(&site, "GET", "/"), case);
        assert_eq!(used_connections(&site), kept, "{case}");
    }
}

#[test]
#[ignore = "needs ss"]
fn response_that_ends_with_its_connection_is_complete() {
    let program = Program::start(Persistence::Close);
    let site = start_site(program.origin.port());
    let kept = fill_pool(&site, 1, "/");

    for length in [0, 4, 1_000_000] {
        let body: Vec<u8> = (0..=250).cycle().take(length).collect();
        let mut client = send(&site, "GET", MANUAL);
        let mut server = program.receive();

        // Send on another thread, because the sockets may not hold the whole response.
        let bytes = [b"HTTP/1.0 200 OK\r\n\r\n", &body[..]].concat();
        thread::spawn(move || server.send(bytes));

        let response = client.response();
        assert_eq!((response.status(), response.body.len(), response.is_cut), (200, length, false));
        assert!(response.body == body, "the body of {length} bytes has changed");
        assert_eq!(used_connections(&site), kept, "{length} bytes");
    }
}

#[test]
#[ignore = "needs ss"]
fn websocket_works_alongside_kept_connections() {
    let program = Program::start(Persistence::Close);
    let site = start_site(program.origin.port());
    let kept = fill_pool(&site, 4, SLOW);

    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    let mut client = site.send(head("GET", MANUAL, upgrade));
    let mut server = program.receive();
    server.send(format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}\r\nhello"));
    assert_eq!(client.response().status(), 101);
    assert_eq!(client.read_exactly(5), b"hello");

    let every_byte = Vec::from_iter(0..=u8::MAX);
    client.send(&every_byte);
    assert_eq!(server.read_exactly(every_byte.len()), every_byte);
    check_page(&mut send(&site, "GET", "/"), "while the WebSocket is open");
    server.send(&every_byte);
    drop(server);
    assert_eq!(client.rest().unwrap(), every_byte);

    check_page(&mut send(&site, "GET", "/"), "after the WebSocket has closed");
    assert!(used_connections(&site).is_superset(&kept));
}
