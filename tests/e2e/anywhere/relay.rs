//! Clients of the proxy, nginx and HAProxy reach applications through the tunnel. Backends find their applications.
//!
//! The departures of backends and the upgrades of the proxy are in `deploy`.

use std::assert_matches;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::net::UnixListener;
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use scrimp_generate::TemplateSource;
use socket2::SockRef;
use support::application::Application;
use support::haproxy::Haproxy;
use support::hosts::Lab;
use support::nginx::{Nginx, wait_for_old_workers};
use support::node::{Cluster, Node, Successor, Via, http_get};
use support::traffic::{Load, Traffic};
use support::{Origin, PATIENCE, Wire, echo, eventually, ok, require, tls};

/// Keeps the balancer from using the direct path.
const TUNNEL_ONLY: &str = "direct = []\n";
/// The size of large bodies: many times the size of the TLS buffers.
const LARGE_BYTES: usize = 2_000_000;

/// Starts a balancer in generate mode that uses only the tunnel.
fn generating(cluster: &Cluster, template: &str, settings: &scrimp_generate::Config) -> Node {
    let config = format!("[lb]\n{}", support::site::generate_mode(template, settings, TUNNEL_ONLY));
    // Use a fixed gossip port, because only a fixed port survives an upgrade.
    cluster.start("lb", "lb", &config, &["--bind", &cluster.listen().to_string()])
}

fn with_nginx(cluster: &Cluster) -> (Nginx, Node) {
    require::sandbox();
    let nginx = Nginx::start();
    let lb = generating(cluster, "nginx", &nginx.config(TemplateSource::Nginx));
    (nginx, lb)
}

fn wait_body(address: SocketAddr, body: &str) {
    let is_served =
        || http_get(address, "a", "/").is_ok_and(|(status, text)| status == 200 && text.trim().ends_with(body));
    eventually(&format!("{address} answers {body}"), is_served);
    wait_for_old_workers();
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

fn large() -> Vec<u8> {
    (0..LARGE_BYTES).map(|at| b'a' + (at % 23) as u8).collect()
}

/// Starts an HTTP server that responds with the body of the request, or with `web`. After a protocol upgrade it echoes.
fn web_origin() -> Origin {
    Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        while let Some(request) = wire.request() {
            if request.field("upgrade").is_some() {
                wire.send("HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n\r\n");
                return echo(&wire.stream);
            }
            wire.send(ok(if request.body.is_empty() { "web" } else { request.text() }));
        }
    })
}

/// Sends a large body to a [`web_origin`] twice on one connection, and expects it back.
fn check_bodies(address: SocketAddr) {
    wait_body(address, "web");
    let (mut wire, body) = (Wire::new(connect(address)), large());
    for _ in 0..2 {
        wire.send(format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {LARGE_BYTES}\r\n\r\n"));
        wire.send(&body);
        assert!(wire.response().body == body, "the body differs");
    }
}

fn open_websocket(address: SocketAddr) -> Wire {
    let mut wire = Wire::new(connect(address));
    let key = "Sec-WebSocket-Version: 13";
    wire.send(format!("GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n{key}\r\n\r\n"));
    assert_eq!(wire.head().unwrap().status(), 101);
    check_echo(&mut wire);
    wire
}

fn check_echo(wire: &mut Wire) {
    wire.send("ping");
    assert_eq!(wire.read_exactly(4), b"ping");
}

/// Sends many bytes to an echo server and half-closes the connection. All bytes must come back, followed by EOF.
fn check_half_close(address: SocketAddr) {
    eventually("the port is open", || TcpStream::connect(address).is_ok());
    let (stream, sent, mut received) = (connect(address), large(), Vec::new());
    thread::scope(|scope| {
        scope.spawn(|| {
            (&stream).write_all(&sent).unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
        });
        (&stream).read_to_end(&mut received).unwrap();
    });
    assert!(received == sent, "{} bytes came back", received.len());
}

#[test]
fn proxy_sends_http_websockets_and_tcp_through_the_tunnel() {
    let (cluster, web, db) = (Cluster::new(), web_origin(), Origin::echo());
    let (http, tcp) = (cluster.listen(), cluster.listen());
    let lb = cluster.balancer("lb", TUNNEL_ONLY);
    let apps =
        [format!("web:{},listen={}", web.port(), http.port()), format!("db:{}/tcp,listen={}", db.port(), tcp.port())];
    let _backend = cluster.backend("b1", &[&apps[0], &apps[1]]);
    ["web", "db"].iter().for_each(|app| lb.wait_ready_via(app, 1, Via::Tunnel));
    check_bodies(http);
    open_websocket(http);
    check_half_close(tcp);
}

#[test]
fn proxy_sends_http2_through_the_tunnel() {
    // Another balancer serves as the application, because it speaks HTTP/2.
    let (inner, web) = (Cluster::new(), web_origin());
    let h2c = inner.listen();
    let _inner =
        [inner.balancer("inner", ""), inner.backend("b", &[&format!("web:{},listen={}", web.port(), h2c.port())])];
    wait_body(h2c, "web");
    let cluster = Cluster::new();
    let (lb, listen) = (cluster.balancer("lb", TUNNEL_ONLY), cluster.listen());
    let spec = format!("h2:{}/h2c,address={},listen={}", h2c.port(), h2c.ip(), listen.port());
    let _backend = cluster.backend("b1", &[&spec]);
    lb.wait_ready_via("h2", 1, Via::Tunnel);
    check_bodies(listen);
}

#[test]
fn certificate_of_a_tunnelled_application_is_verified() {
    let (cluster, authority) = (Cluster::new(), tls::Authority::new());
    let lb = cluster.balancer("lb", &format!("{TUNNEL_ONLY}[lb.backend-tls]\nca = {:?}", authority.file()));
    // The certificate of `good` is for the node's address. That of `bad` is for another name, and must be rejected.
    for (app, name, status) in [("good", "127.0.0.1", 200), ("bad", "other.example", 502)] {
        let (server, body) = (authority.site(app, &[name]).server(), String::from_utf8(large()).unwrap());
        let origin = Origin::start(move |stream| {
            let mut stream = tls::accept(stream, &server);
            while tls::read_head(&mut stream).is_ok() && stream.write_all(&ok(&body)).is_ok() && stream.flush().is_ok()
            {
            }
        });
        let listen = cluster.listen();
        let _backend = cluster.backend(app, &[&format!("{app}:{}/https,listen={}", origin.port(), listen.port())]);
        let is_expected = |(seen, text): (u16, String)| seen == status && (status != 200 || text.len() == LARGE_BYTES);
        eventually(&format!("{app} gets {status}"), || http_get(listen, "a", "/").is_ok_and(is_expected));
        if status == 200 {
            lb.wait_ready_via(app, 1, Via::Tunnel);
        }
    }
    eventually("the log names the certificate", || lb.log().contains("failed the TLS handshake"));
}

/// Checks a response without `Content-Length`. Only the way in which the connection closes shows whether it is
/// complete.
fn check_response_without_length(cluster: &Cluster, lb: &Node) {
    let (orders, next) = mpsc::channel();
    let next = Mutex::new(next);
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        match wire.request() {
            Some(request) if request.line.starts_with("GET /open ") => wire.send("HTTP/1.1 200 OK\r\n\r\nfirst part"),
            Some(_) => return wire.send("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\nweb"),
            None => return,
        }
        if next.lock().unwrap().recv() == Ok("reset") {
            SockRef::from(&wire.stream).set_linger(Some(Duration::ZERO)).unwrap();
        }
    });
    let listen = cluster.listen();
    let mut backend = cluster.backend("b1", &[&format!("web:{},listen={}", origin.port(), listen.port())]);
    lb.wait_ready_via("web", 1, Via::Tunnel);
    wait_body(listen, "web");
    for end in ["close", "reset", "kill"] {
        let (mut client, mut received) = (connect(listen), Vec::new());
        client.write_all(b"GET /open HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").unwrap();
        while !String::from_utf8_lossy(&received).contains("first part") {
            let mut byte = [0];
            client.read_exact(&mut byte).unwrap();
            received.extend(byte);
        }
        if end == "kill" {
            backend.kill();
        } else {
            orders.send(end).unwrap();
        }
        let is_orderly = client.read_to_end(&mut received).is_ok();
        let text = String::from_utf8_lossy(&received).to_ascii_lowercase();
        let is_complete = is_orderly && (text.ends_with("0\r\n\r\n") || !text.contains("chunked"));
        assert_eq!(is_complete, end == "close", "{end}: {text}");
    }
}

#[test]
fn cut_response_does_not_look_complete() {
    let cluster = Cluster::new();
    check_response_without_length(&cluster, &cluster.balancer("lb", TUNNEL_ONLY));
}

#[test]
#[ignore = "needs nginx"]
fn cut_response_does_not_look_complete_to_nginx() {
    let cluster = Cluster::new();
    let (_nginx, lb) = with_nginx(&cluster);
    check_response_without_length(&cluster, &lb);
}

#[test]
fn refused_post_goes_to_another_backend() {
    let (cluster, gone, other) = (Cluster::new(), Origin::named("gone"), Origin::named("other"));
    let (lb, listen) = (cluster.balancer("lb", TUNNEL_ONLY), cluster.listen());
    let _backends = [("b1", &gone), ("b2", &other)].map(|(name, origin)| {
        let app = format!("name = \"web\"\nport = {}\nlisten = {}", origin.port(), listen.port());
        cluster.start("backend", name, &format!("[[app]]\n{app}\nhealth = {{ interval = \"1h\" }}"), &[])
    });
    lb.wait_ready_via("web", 2, Via::Tunnel);
    eventually("the port is open", || TcpStream::connect(listen).is_ok());
    gone.stop_listening();
    for _ in 0..6 {
        let mut wire = Wire::new(connect(listen));
        wire.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx");
        assert_eq!(wire.response().text(), "other");
    }
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_sends_http_and_tcp_through_the_tunnel() {
    require::sandbox();
    let (cluster, haproxy, web, db) = (Cluster::new(), Haproxy::start(), web_origin(), Origin::echo());
    let (http, tcp) = (cluster.listen(), cluster.listen());
    let lb = generating(&cluster, "haproxy", &haproxy.config());
    let apps =
        [format!("web:{},listen={}", web.port(), http.port()), format!("db:{}/tcp,listen={}", db.port(), tcp.port())];
    let _backend = cluster.backend("b1", &[&apps[0], &apps[1]]);
    ["web", "db"].iter().for_each(|app| lb.wait_ready_via(app, 1, Via::Tunnel));
    check_bodies(http);
    check_half_close(tcp);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_loses_nothing_through_an_upgrade_and_a_drain() {
    let (cluster, web) = (Cluster::new(), web_origin());
    let (nginx, lb) = with_nginx(&cluster);
    let (listen, socket) = (cluster.listen(), cluster.listen());
    let mut applications = [(); 2].map(|()| Application::new(cluster.directory.path()));
    applications.iter_mut().for_each(Application::start);
    let backend = |name, app, port: u16, listen: SocketAddr| {
        cluster.backend(name, &[&format!("{app}:{port},listen={}", listen.port())])
    };
    let mut backends =
        [backend("b1", "web", applications[0].port, listen), backend("b2", "web", applications[1].port, listen)];
    let _long = backend("b3", "long", web.port(), socket);
    let file = || fs::read_to_string(nginx.config(TemplateSource::Nginx).target).unwrap_or_default();
    eventually("the file has all aliases", || file().matches("server 127.77.").count() >= 3);
    // Wait for the reload, because it closes idle connections. The previous file exists until the reload is over.
    let previous = nginx.config(TemplateSource::Nginx).target.with_file_name(".scrimp.conf.previous");
    eventually("nginx has loaded the file", || !previous.exists());
    lb.wait_ready_via("web", 2, Via::Tunnel);
    check_bodies(socket);
    eventually("nginx serves", || TcpStream::connect(listen).is_ok());
    let mut websocket = open_websocket(socket);
    // Turn off keep-alive: at a reload, nginx closes idle connections, even if a request is already in flight on one.
    let traffic = Traffic::start(&[listen], Load { http2: 0, slow_every: 0, keep_alive: false, ..Load::light() });
    traffic.wait_for(100);
    let before = file();

    let _successor = Successor::alongside(&lb);
    traffic.wait_for(100);
    check_echo(&mut websocket);
    open_websocket(socket);
    assert_eq!(file(), before, "the upgrade has changed the file");
    // Close the WebSocket first: it keeps an old nginx worker alive, and a drain waits for all old workers.
    drop(websocket);

    backends[0].end();
    traffic.wait_for(100);
    traffic.stop(&applications).check_all_succeeded();
}

#[test]
#[ignore = "needs nginx"]
fn removal_cuts_the_connections_of_nginx() {
    let (cluster, web) = (Cluster::new(), web_origin());
    let ((_nginx, lb), listen) = (with_nginx(&cluster), cluster.listen());
    let _backend = cluster.invited_backend("bad", &[], &[&format!("web:{},listen={}", web.port(), listen.port())]);
    lb.wait_ready_via("web", 1, Via::Tunnel);
    wait_body(listen, "web");
    let mut websocket = open_websocket(listen);
    lb.expect("revoke bad", 0, &[]);
    let end = websocket.stream.read(&mut [0]).map_err(|error| error.kind());
    assert_matches!(end, Ok(0) | Err(io::ErrorKind::ConnectionReset));
}

#[test]
#[ignore = "needs nginx"]
fn stopping_balancer_finishes_the_requests_of_nginx() {
    let cluster = Cluster::new();
    let (_nginx, mut lb) = with_nginx(&cluster);
    let ((arrived, arrival), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
    let released = Mutex::new(released);
    let origin = Origin::http(move |request| {
        if request.line.starts_with("GET /slow ") {
            arrived.send(()).unwrap();
            let _ = released.lock().unwrap().recv();
        }
        Some(ok("web"))
    });
    let listen = cluster.listen();
    let _backend = cluster.backend("b1", &[&format!("web:{},listen={}", origin.port(), listen.port())]);
    wait_body(listen, "web");
    let mut client = Wire::new(connect(listen));
    client.send("GET /slow HTTP/1.1\r\nHost: a\r\n\r\n");
    arrival.recv_timeout(PATIENCE).unwrap();
    lb.signal(Signal::TERM);
    eventually("the balancer drains", || lb.log().contains("draining"));
    wait_body(listen, "web");
    drop(release);
    assert_eq!(client.response().text(), "web");
    assert!(lb.wait_end().success());
}

#[test]
#[ignore = "needs namespaces and IPv6"]
fn backend_finds_applications_on_loopback_and_at_sockets() {
    let mut lab = Lab::new(&["lb", "web"], false);
    let places = [("any", "0.0.0.0:8001"), ("ipv4", "127.0.0.1:8002"), ("ipv6", "[::1]:8003")];
    let _origins =
        lab.inside("web", || places.map(|(name, address)| Origin::http_at(address, move |_| Some(ok(name)))));
    let path = lab.cluster.path("application.sock");
    let socket = UnixListener::bind(&path).unwrap();
    thread::spawn(move || socket.incoming().flatten().for_each(|stream| drop(thread::spawn(|| answer_all(stream)))));
    let script = format!("exec {} demo-app --listen 127.0.0.1:$PORT --name auto", lab.cluster.program.display());
    let unix = format!("unix,socket={},health=/,listen=8084", path.display());
    let apps =
        ["any:8001,listen=8081", "ipv4:8002,listen=8082", "ipv6:8003,listen=8083", &unix, "auto:auto,listen=8085"];
    let arguments: Vec<&str> = apps.iter().flat_map(|app| ["--app", app]).chain(["--", "sh", "-c", &script]).collect();
    lab.start("lb", "lb", &[]);
    lab.start("web", "backend", &arguments);
    for (port, app) in (8081..).zip(["any", "ipv4", "ipv6", "unix", "auto"]) {
        lab.node("lb").wait_ready_via(app, 1, if app == "any" { Via::Direct } else { Via::Tunnel });
        let address = lab.at("lb", port);
        lab.inside("lb", || wait_body(address, app));
    }
    lab.node("web").wait_no_problem();
    fs::remove_file(&path).unwrap();
    lab.node("web").wait_problem(&["application unix is not ready", &path.display().to_string()]);
}

/// Responds to each request on a connection with `unix`.
fn answer_all(mut stream: impl io::Read + io::Write) {
    while tls::read_head(&mut stream).is_ok() && stream.write_all(&ok("unix")).is_ok() {}
}
