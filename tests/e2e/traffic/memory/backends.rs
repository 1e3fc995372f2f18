//! Connections to backends, which one client must not be able to take from the others.

use std::net::{SocketAddr, TcpStream};

use support::frames::{Client, END_HEADERS, END_STREAM, HEADERS, request};
use support::node::Cluster;
use support::{Origin, Wire, connect_from, eventually, ok};

use super::MIB;
use super::site::{ATTACKER, AttackedSite, STATUS_200, VISITOR, serve_h2c};

/// Serves an h2c connection with at most two streams. Each response begins at once and never ends.
fn serve_endless_responses(stream: TcpStream) {
    serve_h2c(stream, 2, |peer, head| peer.send(HEADERS, END_HEADERS, head.stream, [STATUS_200]));
}

#[test]
fn open_streams_of_an_h2c_application_block_no_further_request() {
    let (cluster, origin) = (Cluster::new(), Origin::start(serve_endless_responses));
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", "workers = 1"));
    let _backend = cluster.backend("one", &[&format!("web:{}/h2c,listen={}", origin.port(), listen.port())]);
    lb.wait_ready_backends("web", 1);
    let open = |_| {
        let mut wire = Wire::new(connect_from(VISITOR, listen).unwrap());
        wire.send("GET / HTTP/1.1\r\nhost: a.example\r\n\r\n");
        assert_eq!(wire.head().unwrap().status(), 200);
        wire
    };
    let _streams: Vec<Wire> = (0..20).map(open).collect();
}

#[test]
fn idle_h2c_connections_count_and_are_closed_when_memory_is_short() {
    let (site, origin) = (AttackedSite::start(false, "workers = 1", ""), Origin::start(serve_endless_responses));
    let (listen, _node) = site.add("h2c", origin.port(), "h2c");
    site.set_budget(128 * MIB);
    let open = |_| {
        let mut client = Client::new(connect_from(ATTACKER, listen).unwrap());
        for stream in (1..100).step_by(2) {
            client.get(stream, "/");
            client.until("a response begins", |client| client.responses.contains_key(&stream));
        }
        client
    };
    // 500 requests leave 250 connections, which take 13.7 MiB.
    drop((0..10).map(open).collect::<Vec<Client>>());
    let used = || site.lb.json("/v1/status")["memory"]["used_bytes"].as_u64().unwrap();
    eventually("only the connections count", || (13 * MIB..14 * MIB).contains(&used()));
    site.set_budget(16 * MIB);
    eventually("the connections are closed", || used() < MIB);
}

/// Sends credentials to six applications, which leaves an authenticated backend connection to each.
fn authenticate(listen: SocketAddr) -> Client {
    let mut client = Client::new(connect_from(ATTACKER, listen).unwrap());
    for number in 0..6 {
        let head = request("GET", &format!("/{number}"), &[("authorization", "NTLM forged")]);
        client.send(HEADERS, END_HEADERS | END_STREAM, 1 + 2 * number, head);
        assert_eq!(client.response(1 + 2 * number).status, 200);
    }
    client
}

#[test]
fn idle_connections_with_credentials_leave_descriptors_for_uploads() {
    let origins = [(); 6].map(|()| Origin::http(|_| Some(ok("welcome"))));
    let mut cluster = Cluster::new();
    cluster.under = ["prlimit", "--nofile=256"].map(str::to_owned).to_vec();
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", "workers = 1"));
    let spec = |at: usize| format!("web{at}:{},listen={},path=/{at}", origins[at].port(), listen.port());
    let specs: [String; 6] = std::array::from_fn(spec);
    let _backend = cluster.backend("one", &specs.each_ref().map(String::as_str));
    (0..6).for_each(|at| lb.wait_ready_backends(&format!("web{at}"), 1));
    let _attack: Vec<Client> = (0..20).map(|_| authenticate(listen)).collect();
    let mut visitor = Wire::new(connect_from(VISITOR, listen).unwrap());
    visitor.send(format!("PUT /0 HTTP/1.1\r\nhost: a.example\r\ncontent-length: 70000\r\n\r\n{}", "x".repeat(70_000)));
    assert_eq!(visitor.response().status(), 200);
}
