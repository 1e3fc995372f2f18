//! The life of tunnel connections behind NAT: keepalive, dead spares, a new address, and bursts.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use support::hosts::Lab;
use support::{Origin, PATIENCE, Wire, eventually, promise};

use super::kept::{Persistence, SLOW, for_both_programs};

const HTTP: u16 = 80;
const TCP: u16 = 8081;

/// A balancer, and a backend behind NAT with an HTTP application and a TCP application on 127.0.0.1.
struct Home {
    /// The number of POSTs that the HTTP application has received.
    posts: Arc<AtomicUsize>,
    _origins: [Origin; 2],
    lab: Lab,
}

impl Home {
    /// The router forgets a connection after `timeout` seconds of silence. The TCP application sends the IP address of
    /// its client in one line, and then echoes.
    fn start(timeout: u32, persistence: Persistence) -> Self {
        let mut lab = Lab::public(&["lb", "router"]);
        lab.add_home("router", "home", timeout);
        let posts = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&posts);
        let origins = lab.inside("home", || {
            let web = Origin::start(move |stream| {
                let mut wire = Wire::new(stream);
                while let Some(request) = wire.request() {
                    count.fetch_add(request.line.starts_with("POST").into(), Ordering::SeqCst);
                    if !persistence.respond(&mut wire, &request) {
                        return;
                    }
                }
            });
            let raw = Origin::start(|mut stream| {
                let _ = stream.peer_addr().and_then(|client| stream.write_all(format!("{}\n", client.ip()).as_bytes()));
                let _ = std::io::copy(&mut &stream, &mut &stream);
            });
            [web, raw]
        });
        lab.start_with("lb", "lb", "[lb]\nworkers = 1", &[]);
        let (web, raw) = (format!("web:{}", origins[0].port()), format!("raw:{}/tcp,listen={TCP}", origins[1].port()));
        lab.start("home", "backend", &["--app", &web, "--app", &raw]);
        ["web", "raw"].iter().for_each(|app| lab.node("lb").wait_ready_backends(app, 1));
        Self { posts, _origins: origins, lab }
    }

    fn connect(&self, port: u16) -> TcpStream {
        let stream = self.lab.inside("lb", || TcpStream::connect(SocketAddr::from(([127, 0, 0, 1], port)))).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    }

    /// Sends a request without a body, and returns the status of the response.
    fn request(&self, method: &str) -> u16 {
        let mut wire = Wire::new(self.connect(HTTP));
        wire.send(format!("{method} / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"));
        wire.response().status()
    }

    /// Sends 8 GETs at once, and checks that they succeed. Their tunnel connections stay in the balancer's pool.
    fn check_burst(&self) {
        let mut clients = [(); 8].map(|()| Wire::new(self.connect(HTTP)));
        for client in &mut clients {
            client.send(format!("GET {SLOW} HTTP/1.1\r\nHost: a\r\n\r\n"));
        }
        for client in &mut clients {
            assert_eq!(client.response().status(), 200, "{}", self.lab.node("lb").log());
        }
    }

    /// Sends a POST, is silent for `silence`, and checks that the next POST reaches the application exactly once.
    fn check_post_after(&self, silence: Duration) {
        assert_eq!(self.request("POST"), 200);
        thread::sleep(silence);
        assert_eq!(self.request("POST"), 200, "{}", self.lab.node("lb").log());
        assert_eq!(self.posts.load(Ordering::SeqCst), 2);
    }
}

/// Checks the greeting of the TCP application.
fn check_greeting(stream: &mut TcpStream) {
    let mut line = [0; 10];
    stream.read_exact(&mut line).unwrap();
    assert_eq!(String::from_utf8_lossy(&line), "127.0.0.2\n");
}

/// Checks that the TCP application echoes, and that a half close passes in both directions.
fn check_echo(mut stream: TcpStream) {
    stream.write_all(b"still there").unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(std::io::read_to_string(stream).unwrap(), "still there");
}

#[test]
#[ignore = "long: is silent for 60 s; needs namespaces and nft"]
fn keepalive_outlasts_a_router_that_forgets_after_20_s() {
    for_both_programs(|persistence| {
        let home = Home::start(20, persistence);
        let mut idle = home.connect(TCP);
        check_greeting(&mut idle);
        home.check_burst();

        home.check_post_after(Duration::from_secs(60));
        home.check_burst();
        check_echo(idle);
    });
}

#[test]
#[ignore = "needs namespaces and nft"]
fn post_succeeds_after_the_router_has_forgotten_all_spares() {
    for_both_programs(|persistence| {
        let home = Home::start(2, persistence);
        home.check_burst();
        home.check_post_after(Duration::from_secs(4));
    });
}

#[test]
#[ignore = "needs namespaces and nft"]
fn burst_of_tcp_clients_is_served_from_127_0_0_2() {
    let home = Home::start(20, Persistence::KeepAlive);
    let mut clients: Vec<TcpStream> = (0..40).map(|_| home.connect(TCP)).collect();
    clients.iter_mut().for_each(check_greeting);
    clients.into_iter().for_each(check_echo);
}

#[test]
#[ignore = "needs namespaces and nft"]
fn backend_serves_again_after_its_router_gets_a_new_address() {
    let home = Home::start(20, Persistence::KeepAlive);
    let mut idle = home.connect(TCP);
    check_greeting(&mut idle);
    assert_eq!(home.request("GET"), 200);
    home.lab.ip("router", "address flush dev eth0\naddress add 203.0.113.99/24 dev eth0\n");
    let began = Instant::now();
    // The balancer must reset the connection through the former address, which would otherwise hang.
    assert_eq!(idle.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    eventually("the backend serves again", || home.request("GET") == 200);
    promise::time("from a new NAT address to the next response", began.elapsed(), Duration::from_secs(4));
}

#[test]
#[ignore = "needs namespaces and nft"]
fn get_is_repeated_after_the_router_has_forgotten_its_connection() {
    for_both_programs(|persistence| {
        let home = Home::start(60, persistence);
        // Fill the pool, so that the GET would take too long if it tried one forgotten connection after another.
        home.check_burst();

        // Delete and add the router's address: Linux then forgets the connections that it has masqueraded.
        let address = home.lab.address("router");
        home.lab.ip("router", &format!("address flush dev eth0\naddress add {address}/24 dev eth0\n"));

        let began = Instant::now();
        assert_eq!(home.request("GET"), 200, "{}", home.lab.node("lb").log());
        promise::time("a GET on a forgotten connection", began.elapsed(), Duration::from_secs(12));
    });
}
