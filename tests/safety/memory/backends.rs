//! Connections to backends, which one client must not be able to take from the others.

use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};

use support::frames::{self, ACK, Client, END_HEADERS, END_STREAM, HEADERS, SETTINGS, request, setting};
use support::node::Cluster;
use support::{Origin, Wire, connect_from, ok};

use super::site::{ATTACKER, VISITOR};

/// The field `:status: 200` of HPACK's static table.
const STATUS_200: u8 = 0x88;

/// Serves an h2c connection with at most two streams. Each response begins at once and never ends.
fn serve_endless_responses(mut stream: TcpStream) {
    if stream.read_exact(&mut [0; frames::PREFACE.len()]).is_err() {
        return;
    }
    let mut peer = Client::without_preface(stream);
    peer.send(SETTINGS, 0, 0, setting(3, 2));
    let (mut input, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(count @ 1..) = peer.stream.read(&mut buffer) {
        input.extend_from_slice(&buffer[..count]);
        while let Some(frame) = frames::next(&input) {
            input.drain(..9 + frame.payload.len());
            match frame.kind {
                SETTINGS if !frame.is(ACK) => peer.send(SETTINGS, ACK, 0, []),
                HEADERS => peer.send(HEADERS, END_HEADERS, frame.stream, [STATUS_200]),
                _ => {}
            }
        }
    }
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

/// Leaves a connection with credentials to each of six applications.
fn authenticate(listen: SocketAddr) -> Client {
    let mut client = Client::new(connect_from(ATTACKER, listen).unwrap());
    for number in 0..6 {
        let head = request("GET", &format!("/{number}"), &[("authorization", "NTLM forged")]);
        client.send(HEADERS, END_HEADERS | END_STREAM, 1 + 2 * number, head);
        assert_eq!(client.answer(1 + 2 * number).status, 200);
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
