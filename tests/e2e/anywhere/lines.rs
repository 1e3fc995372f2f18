//! The tunnel over bad network links.

use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use support::hosts::{DISTANT_ENDS, Lab};
use support::node::Via;
use support::{Message, Origin, PATIENCE, Wire, ok, require, short_or_full};

const HTTP: u16 = 80;
const TCP: u16 = 8081;

/// Makes the hosts `lb`, and `web` behind the NAT of `router`.
fn home() -> Lab {
    let mut lab = Lab::public(&["lb", "router"]);
    lab.add_home("router", "web", 60);
    lab
}

/// Starts a balancer with the default timeouts, and a backend that offers one server as an HTTP application and as a
/// TCP application. The server responds to `/N` with N bytes. `flags` are the extra flags of the two nodes.
fn start(lab: &mut Lab, flags: [&[&str]; 2]) -> Origin {
    let answer = |request: &Message| {
        let bytes = request.line.split([' ', '/']).nth(2).and_then(|bytes| bytes.parse::<usize>().ok());
        Some(ok(&"x".repeat(bytes.unwrap_or(0))))
    };
    let origin = lab.inside("web", || Origin::http_at("127.0.0.1:8000", answer));
    lab.start_with("lb", "lb", "[lb]\nworkers = 1", flags[0]);
    let raw = format!("raw:8000/tcp,listen={TCP}");
    let apps: &[&str] = &["--app", "web:8000", "--app", &raw];
    lab.start("web", "backend", &[flags[1], apps].concat());
    for app in ["web", "raw"] {
        lab.node("lb").wait_ready_via(app, 1, Via::Tunnel);
    }
    origin
}

/// Sends a POST of `sent` bytes to a port of this host, and checks that the response has `wanted` bytes.
fn post(port: u16, sent: usize, wanted: usize) {
    let stream = TcpStream::connect(SocketAddr::from(([127, 0, 0, 1], port))).unwrap();
    stream.set_read_timeout(Some(3 * PATIENCE)).unwrap();
    stream.set_write_timeout(Some(3 * PATIENCE)).unwrap();
    let mut wire = Wire::new(stream);
    wire.send(format!("POST /{wanted} HTTP/1.1\r\nHost: a\r\nContent-Length: {sent}\r\n\r\n{}", "x".repeat(sent)));
    let response = wire.response();
    assert_eq!((response.status(), response.body.len()), (200, wanted));
}

#[test]
#[ignore = "needs namespaces and nft"]
fn megabyte_passes_a_path_that_drops_large_packets() {
    let mut lab = home();
    for host in ["lb", "web"] {
        // Turn off segmentation offload, or the kernel would pass several segments as one large packet.
        lab.ip(host, "link set eth0 gso_max_segs 1\n");
        lab.filter(host, &["meta length > 1280 drop".to_owned()]);
    }
    let _origin = start(&mut lab, [&[], &[]]);
    lab.inside("lb", || post(HTTP, 1_000_000, 1_000_000));
}

#[test]
#[ignore = "needs namespaces, nft and tc"]
fn small_requests_wait_behind_downloads_on_a_narrow_line() {
    let mut lab = home();
    // The test needs a full queue. BBR would keep it short, and Reno fills it sooner than CUBIC.
    let (algorithm, bytes) = short_or_full(("reno", 1_500_000), ("cubic", 6_000_000));
    lab.ip("web", &format!("route replace default via 192.168.1.1 congctl {algorithm}\n"));
    let narrow = "qdisc add dev eth0 root tbf rate 5mbit burst 16k latency 1500ms";
    assert!(lab.inside("router", || require::command("tc").args(narrow.split(' ')).status().unwrap()).success());
    let _origin = start(&mut lab, [&[], &[]]);
    let mut clients: Vec<_> = (0..3).map(|_| lab.spawn("lb", move || post(HTTP, 0, bytes))).collect();
    while clients[..3].iter().any(|download| !download.is_finished()) {
        clients.extend([HTTP, TCP].map(|port| lab.spawn("lb", move || post(port, 10, 10))));
        thread::sleep(Duration::from_secs(1));
    }
    let failed = clients.into_iter().filter_map(|client| client.join().err()).count();
    assert_eq!(failed, 0, "{}", lab.node("lb").log());
}

#[test]
#[ignore = "needs root and Python"]
fn burst_is_served_at_a_round_trip_of_600_ms() {
    require::descriptors(4096);
    let mut lab = Lab::public(&["lb", "web"]);
    let _link = lab.add_distant_link(["lb", "web"], 600);
    let [lb, web] = DISTANT_ENDS.map(|address| address.to_string());
    let _origin = start(&mut lab, [&["--advertise", &lb], &["--advertise", &web]]);
    let ports = (0..short_or_full(20, 200)).flat_map(|_| [TCP, HTTP]);
    let clients: Vec<_> = ports.map(|port| lab.spawn("lb", move || post(port, 10, 10))).collect();
    let failed = clients.into_iter().filter_map(|client| client.join().err()).count();
    assert_eq!(failed, 0, "{}", lab.node("lb").log());
}
