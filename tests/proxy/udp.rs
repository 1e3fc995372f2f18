//! UDP applications through the proxy: real sockets on loopback.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use scrimp_model::app::{App, AppState, PolicyName, Protocol};
use scrimp_model::member::{MemberState, Reach};
use scrimp_model::name::Port;
use scrimp_proxy::OnRemoval;
use scrimp_sys::watch::Watched as _;
use support::crowd::UdpClients;
use support::{Node, SOON, TestProxy, app, closed_address, eventually, promise, require, until, with_policy};

/// How long the proxy waits for the reply to a datagram. No setting changes it, so a test on a busy machine can only
/// require that the proxy does not give up earlier.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

fn udp_app(listen: Port, backend: SocketAddr) -> App {
    app("dns", Protocol::Udp, listen, backend)
}

/// A UDP server that calls `answer` for each datagram.
struct Server {
    address: SocketAddr,
    socket: UdpSocket,
    stopped: Arc<AtomicBool>,
}

impl Server {
    fn start(answer: impl Fn(&[u8], SocketAddr, &UdpSocket) + Send + 'static) -> Self {
        Self::at(([127, 0, 0, 1], 0).into(), answer)
    }

    fn at(address: SocketAddr, answer: impl Fn(&[u8], SocketAddr, &UdpSocket) + Send + 'static) -> Self {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None).unwrap();
        // Enlarge the buffer: thousands of datagrams may have to wait while other tests use the CPU.
        let _ = socket.set_recv_buffer_size(4 * 1024 * 1024);
        socket.bind(&address.into()).unwrap();
        let socket: UdpSocket = socket.into();
        let address = socket.local_addr().unwrap();
        let stopped = Arc::new(AtomicBool::new(false));
        let (is_stopped, reader) = (Arc::clone(&stopped), socket.try_clone().unwrap());
        thread::spawn(move || {
            let mut buffer = vec![0; 65536];
            while let Ok((length, from)) = reader.recv_from(&mut buffer) {
                if is_stopped.load(Ordering::SeqCst) {
                    return;
                }
                answer(&buffer[..length], from, &reader);
            }
        });
        Self { address, socket, stopped }
    }

    /// Starts a server that replies to each datagram with its name and the same bytes.
    fn named(name: &'static str) -> Self {
        // No other test takes this port after the server has stopped.
        Self::named_at(closed_address(), name)
    }

    fn named_at(address: SocketAddr, name: &'static str) -> Self {
        Self::at(address, move |bytes, from, socket| {
            let _ = socket.send_to(&[name.as_bytes(), bytes].concat(), from);
        })
    }

    fn echo() -> Self {
        Self::start(|bytes, from, socket| drop(socket.send_to(bytes, from)))
    }

    /// Closes the socket. From now on, the kernel refuses datagrams to it.
    fn stop(self) {
        self.stopped.store(true, Ordering::SeqCst);
        let address = self.address;
        let probe = client(address);
        probe.send(b"end").unwrap();
        drop(self);
        // The kernel reports each refusal only to the next call on the socket, so check the result of every send.
        until("datagrams are refused", || {
            probe.send(b"?").is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        });
    }
}

/// Creates a client that receives only from `server`.
fn client(server: SocketAddr) -> UdpSocket {
    let any: IpAddr = if server.is_ipv4() { [0, 0, 0, 0].into() } else { [0_u16; 8].into() };
    let socket = UdpSocket::bind((any, 0)).unwrap();
    socket.connect(server).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    socket
}

fn receive(client: &UdpSocket) -> Vec<u8> {
    let mut buffer = vec![0; 65536];
    let length = client.recv(&mut buffer).unwrap();
    buffer.truncate(length);
    buffer
}

fn ask(client: &UdpSocket, question: &[u8]) -> Vec<u8> {
    client.send(question).unwrap();
    receive(client)
}

/// Returns the name of the server that replies.
fn server_name(client: &UdpSocket) -> char {
    let answer = ask(client, b"who?");
    assert_eq!(&answer[1..], b"who?");
    char::from(answer[0])
}

/// Whether no datagram arrives within `time`.
fn is_silent(client: &UdpSocket, time: Duration) -> bool {
    client.set_read_timeout(Some(time)).unwrap();
    let silent = client.recv(&mut [0; 10]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    client.set_read_timeout(Some(SOON)).unwrap();
    silent
}

fn open_udp(proxy: &TestProxy, nodes: &[Node], port: Port) {
    proxy.publish(nodes);
    proxy.until_bound(port);
}

/// Returns whether a datagram has arrived.
fn has_datagram(client: &UdpSocket) -> bool {
    client.set_nonblocking(true).unwrap();
    let has_datagram = client.peek(&mut [0; 10]).is_ok();
    client.set_nonblocking(false).unwrap();
    has_datagram
}

#[test]
fn datagrams_of_any_length_arrive_unchanged() {
    let proxy = TestProxy::new();
    let (port, server) = (proxy.free_port(), Server::echo());
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    let report = proxy.report(port).unwrap();
    assert_eq!((report.transport.as_str(), report.error), ("udp", None));
    let client = client(proxy.address(port));
    // The lengths include the largest IPv4 datagram, and empty datagrams.
    for length in [1, 0, 512, 1500, 9000, 65_507, 0, 3] {
        let bytes: Vec<u8> = (0..length).map(|i: u32| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        assert!(ask(&client, &bytes) == bytes, "{length} bytes");
    }
    let counted = || (proxy.counters.udp_in.get(), proxy.counters.udp_out.get(), proxy.counters.udp_flows.get());
    until("all datagrams are counted", || counted() == (8, 8, 1));
}

#[test]
fn four_backends_share_flows_equally() {
    let proxy = TestProxy::new();
    let (port, servers) = (proxy.free_port(), ["a", "b", "c", "d"].map(Server::named));
    let nodes: Vec<Node> =
        (1..).zip(&servers).map(|(id, server)| Node::new(id, vec![udp_app(port, server.address)])).collect();
    open_udp(&proxy, &nodes, port);
    let clients: Vec<UdpSocket> = (0..20).map(|_| client(proxy.address(port))).collect();
    let first: Vec<char> = clients.iter().map(server_name).collect();
    for letter in ['a', 'b', 'c', 'd'] {
        assert_eq!(first.iter().filter(|found| **found == letter).count(), 5, "{first:?}");
    }
    for _ in 0..5 {
        assert_eq!(clients.iter().map(server_name).collect::<Vec<char>>(), first);
    }
    assert_eq!(proxy.counters.udp_flows.get(), 20);
}

#[test]
fn hash_policy_ignores_the_client_port() {
    let proxy = TestProxy::new();
    let (port, servers) = (proxy.free_port(), ["a", "b", "c"].map(Server::named));
    let nodes: Vec<Node> = (1..)
        .zip(&servers)
        .map(|(id, server)| Node::new(id, vec![with_policy(udp_app(port, server.address), PolicyName::Hash)]))
        .collect();
    open_udp(&proxy, &nodes, port);
    let first = server_name(&client(proxy.address(port)));
    assert!((0..20).all(|_| server_name(&client(proxy.address(port))) == first));
}

#[test]
fn only_the_backend_can_answer() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (said, senders) = std::sync::mpsc::channel();
    let server = Server::start(move |bytes, from, socket| {
        let _ = said.send(from);
        let _ = socket.send_to(bytes, from);
    });
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    let client = client(proxy.address(port));
    assert_eq!(ask(&client, b"one"), b"one");
    let proxy_side = senders.recv_timeout(SOON).unwrap();
    let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
    for _ in 0..10 {
        stranger.send_to(b"from a stranger", proxy_side).unwrap();
    }
    assert!(is_silent(&client, Duration::from_millis(200)));
    server.socket.send_to(b"from the backend", proxy_side).unwrap();
    assert_eq!(receive(&client), b"from the backend");
}

#[test]
fn answer_comes_from_the_address_that_was_asked() {
    expect_answers_from([0, 0, 0, 0].into(), &["127.0.0.1", "127.9.8.7", "127.0.0.53"]);
}

#[test]
#[ignore = "needs namespaces with IPv6"]
fn ipv6_answer_comes_from_the_address_that_was_asked() {
    require::sandbox();
    expect_answers_from([0_u16; 8].into(), &["::1"]);
}

/// Checks that a proxy at the wildcard address `bind` replies from each of the addresses `asked`.
fn expect_answers_from(bind: IpAddr, asked: &[&str]) {
    let proxy = TestProxy::with(|config| config.bind = vec![bind]);
    let (port, server) = (proxy.free_port(), Server::echo());
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    for address in asked {
        // The client's socket is connected, so it receives no replies from other addresses.
        let client = client(SocketAddr::new(address.parse().unwrap(), port.get()));
        for question in [&b"where?"[..], b"", &[7; 60_000]] {
            assert!(ask(&client, question) == question, "{address}");
        }
    }
}

#[test]
fn each_local_address_has_its_own_flow() {
    let proxy = TestProxy::with(|config| config.bind = vec![IpAddr::from([0, 0, 0, 0])]);
    let (port, servers) = (proxy.free_port(), ["a", "b"].map(Server::named));
    let nodes: Vec<Node> =
        (1..).zip(&servers).map(|(id, server)| Node::new(id, vec![udp_app(port, server.address)])).collect();
    open_udp(&proxy, &nodes, port);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    let mut answers = BTreeMap::new();
    for ip in [[127, 0, 0, 2], [127, 0, 0, 3]] {
        let to = SocketAddr::from((ip, port.get()));
        socket.send_to(b"who?", to).unwrap();
        let mut buffer = [0; 100];
        let (_, from) = socket.recv_from(&mut buffer).unwrap();
        assert_eq!(from, to);
        answers.insert(buffer[0], from);
    }
    assert_eq!(answers.len(), 2);
}

#[test]
fn refused_datagram_moves_flow_to_other_backend() {
    let proxy = TestProxy::new();
    let (port, good) = (proxy.free_port(), Server::named("g"));
    let nodes = [
        Node::new(1, vec![udp_app(port, closed_address())]),
        Node::new(2, vec![udp_app(port, good.address)]),
        Node::new(3, vec![udp_app(port, closed_address())]),
    ];
    open_udp(&proxy, &nodes, port);
    for _ in 0..12 {
        let client = client(proxy.address(port));
        let sent = datagrams_until_answer(&proxy, &client);
        assert!(sent <= 3, "{sent} datagrams until the first answer");
        assert_eq!(server_name(&client), 'g');
    }
    // Only one client at a time tries a backend that has refused datagrams.
    let refused = proxy.counters.connect_failures.get();
    assert!((2..8).contains(&refused), "{refused} refusals");
    let failures: u64 = proxy.pools().loads().map(|load| load.failures.load(Ordering::SeqCst)).sum();
    assert_eq!(failures, proxy.counters.connect_failures.get());
}

#[test]
fn datagrams_reach_backend_that_returns() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let address = closed_address();
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, address)])], port);
    let client = client(proxy.address(port));
    until("the dropped datagrams are counted", || {
        client.send(b"?").unwrap();
        proxy.counters.udp_no_backend.get() >= 2
    });
    let back = UdpSocket::bind(address).unwrap();
    back.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    until("the restarted backend gets a datagram", || {
        client.send(b"again").unwrap();
        back.recv(&mut [0; 10]).is_ok()
    });
}

/// Sends datagrams until one gets a reply, and returns their number. Sends the next one only after the proxy has
/// counted the previous one as lost.
fn datagrams_until_answer(proxy: &TestProxy, client: &UdpSocket) -> usize {
    let lost = || proxy.counters.connect_failures.get() + proxy.counters.udp_no_backend.get();
    let mut sent = 0;
    until("a datagram is answered", || {
        let before = lost();
        sent += 1;
        client.send(b"?").unwrap();
        until("the datagram is answered or lost", || has_datagram(client) || lost() > before);
        has_datagram(client)
    });
    receive(client);
    sent
}

#[test]
fn answered_flow_may_return_to_restarted_backend() {
    let proxy = TestProxy::new();
    let (port, a, b) = (proxy.free_port(), Server::named("a"), Server::named("b"));
    let nodes = [Node::new(1, vec![udp_app(port, a.address)]), Node::new(2, vec![udp_app(port, b.address)])];
    open_udp(&proxy, &nodes, port);
    let client = client(proxy.address(port));
    let (first, other) = if server_name(&client) == 'a' { (a, b) } else { (b, a) };
    let address = first.address;
    first.stop();
    assert!(datagrams_until_answer(&proxy, &client) <= 2);
    let _back = Server::named_at(address, "c");
    other.stop();
    let sent = datagrams_until_answer(&proxy, &client);
    assert!(sent <= 2, "{sent} datagrams");
    assert_eq!(server_name(&client), 'c');
}

#[test]
fn flows_leave_stopped_backend() {
    let proxy = TestProxy::new();
    let (port, a, b) = (proxy.free_port(), Server::named("a"), Server::named("b"));
    let nodes = [Node::new(1, vec![udp_app(port, a.address)]), Node::new(2, vec![udp_app(port, b.address)])];
    open_udp(&proxy, &nodes, port);
    let clients: Vec<UdpSocket> = (0..10).map(|_| client(proxy.address(port))).collect();
    assert_eq!(clients.iter().map(server_name).filter(|name| *name == 'a').count(), 5);
    a.stop();
    for client in &clients {
        let sent = datagrams_until_answer(&proxy, client);
        assert!(sent <= 2, "{sent} datagrams");
    }
}

#[test]
fn flow_gets_late_answer_of_backend_it_has_left() {
    for (case, on_removal) in [("drains", OnRemoval::Drain), ("gone", OnRemoval::Drain), ("gone", OnRemoval::Kill)] {
        let proxy = TestProxy::with(|config| config.on_removal = on_removal);
        let port = proxy.free_port();
        let (said, asked) = std::sync::mpsc::channel();
        let slow = Server::start(move |bytes, from, _| drop(said.send((bytes.to_vec(), from))));
        let b = Server::named("b");
        let nodes = [Node::new(1, vec![udp_app(port, slow.address)]), Node::new(2, vec![udp_app(port, b.address)])];
        open_udp(&proxy, &nodes[..1], port);
        let client = client(proxy.address(port));
        let began = Instant::now();
        client.send(b"slow").unwrap();
        let (_, from) = asked.recv_timeout(SOON).unwrap();
        // The reply to a second request must not make the proxy forget that the first one is still pending.
        client.send(b"quick").unwrap();
        asked.recv_timeout(SOON).unwrap();
        slow.socket.send_to(b"quick", from).unwrap();
        assert_eq!(receive(&client), b"quick");
        let mut next = vec![nodes[1].clone()];
        if case == "drains" {
            next.insert(0, nodes[0].clone().with_state(AppState::Draining));
        }
        proxy.publish(&next);
        until("new flows go to b", || {
            let other = self::client(proxy.address(port));
            other.send(b"who?").unwrap();
            other.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
            other.recv(&mut [0; 10]).is_ok()
        });
        if on_removal == OnRemoval::Kill {
            // Wait for the cut before sending again. An earlier datagram would move the flow, and leave nothing to cut.
            until("the cut flow is counted", || proxy.counters.killed.get() >= 1);
        }
        assert_eq!(server_name(&client), 'b', "{case}");
        slow.socket.send_to(b"late", from).unwrap();
        // The proxy receives the late reply before this request, so it forwards the late reply before the reply of b.
        let mut answer = ask(&client, b"who?");
        if on_removal == OnRemoval::Kill {
            assert!(is_silent(&client, Duration::from_millis(200)), "{case}");
        } else if answer == b"late" {
            answer = receive(&client);
        } else {
            assert!(began.elapsed() >= ANSWER_TIMEOUT, "{case}: the late answer is lost");
        }
        assert_eq!(answer, b"bwho?", "{case}");
    }
}

#[test]
fn flow_stays_with_last_draining_backend() {
    let proxy = TestProxy::new();
    let (port, a) = (proxy.free_port(), Server::named("a"));
    let node = Node::new(1, vec![udp_app(port, a.address)]);
    open_udp(&proxy, std::slice::from_ref(&node), port);
    let known = client(proxy.address(port));
    assert_eq!(server_name(&known), 'a');
    proxy.publish(&[node.with_state(AppState::Draining)]);
    until("new flows are refused", || {
        client(proxy.address(port)).send(b"who?").unwrap();
        proxy.counters.udp_no_backend.get() > 0
    });
    assert_eq!(server_name(&known), 'a', "there is no other backend");
}

#[test]
fn flow_leaves_suspected_backend_only_if_silent() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let is_deaf = Arc::new(AtomicBool::new(false));
    let deaf = Arc::clone(&is_deaf);
    let a = Server::start(move |bytes, from, socket| {
        if !deaf.load(Ordering::SeqCst) {
            let _ = socket.send_to(&[b"a", bytes].concat(), from);
        }
    });
    let b = Server::named("b");
    let nodes = [Node::new(1, vec![udp_app(port, a.address)]), Node::new(2, vec![udp_app(port, b.address)])];
    open_udp(&proxy, &nodes[..1], port);
    let client = client(proxy.address(port));
    assert_eq!(server_name(&client), 'a');
    let silent = [nodes[0].clone().seen(MemberState::Alive, Reach::Silent), nodes[1].clone()];
    until("a is out", || proxy.publish(&silent).unhealthy() > 0);
    until("new flows go to b", || server_name(&self::client(proxy.address(port))) == 'b');
    assert_eq!(server_name(&client), 'a', "the suspected backend answers");
    is_deaf.store(true, Ordering::SeqCst);
    until("a is out again", || proxy.publish(&silent).unhealthy() > 0);
    client.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let start = Instant::now();
    eventually("the flow moves", || {
        client.send(b"who?").unwrap();
        let mut answer = [0; 10];
        client.recv(&mut answer).is_ok() && answer[0] == b'b'
    });
    assert!(start.elapsed() >= Duration::from_millis(900), "the flow must wait for an answer first");
}

#[test]
fn answer_shows_that_backend_is_alive() {
    let proxy = TestProxy::new();
    let (port, server) = (proxy.free_port(), Server::echo());
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    let load = || proxy.pools().loads().next().cloned().unwrap();
    assert_eq!(load().since_success(Instant::now()), None);
    ask(&client(proxy.address(port)), b"?");
    until("the answer is recorded", || load().since_success(Instant::now()).is_some_and(|since| since < SOON));
    assert_eq!(load().active.load(Ordering::SeqCst), 1);
}

#[test]
fn idle_flow_is_removed() {
    const IDLE: Duration = Duration::from_millis(300);
    let proxy = TestProxy::with(|config| config.timeouts.udp_idle = IDLE);
    let (port, server) = (proxy.free_port(), Server::echo());
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    let (busy, idle) = (client(proxy.address(port)), client(proxy.address(port)));
    let (flows, closed) = (|| proxy.counters.udp_flows.get(), || proxy.counters.udp_flows_closed.get());
    // A flow that is removed during a stall of the machine loses its reply, so do not wait for replies.
    let mut sent = 0;
    let mut send = |client: &UdpSocket| {
        client.send(b"?").unwrap();
        sent += 1;
        until("the datagram is forwarded", || proxy.counters.udp_in.get() == sent);
    };
    send(&idle);
    let start = Instant::now();
    let (mut last_use, mut expected_flows) = (start, 2);
    until("the idle flow is removed while the other one is busy", || {
        let now = Instant::now();
        send(&busy);
        if flows() != expected_flows {
            assert!(last_use.elapsed() >= IDLE, "the busy flow was replaced");
            expected_flows += 1;
        }
        last_use = now;
        thread::sleep(Duration::from_millis(20));
        start.elapsed() >= 3 * IDLE && closed() == expected_flows - 1
    });
    until("all flows are removed", || closed() == expected_flows);
    until("the load of the backend is updated", || {
        proxy.pools().loads().all(|load| load.active.load(Ordering::SeqCst) == 0)
    });
    proxy.reconfigure(scrimp_proxy::Config::default());
    while has_datagram(&idle) {
        receive(&idle);
    }
    assert_eq!(ask(&idle, b"again"), b"again");
}

#[test]
fn new_flow_replaces_quiet_unproven_flow() {
    let proxy = TestProxy::with(|config| {
        config.workers = 1;
        config.limits.udp_flows = 4;
    });
    let (port, server) = (proxy.free_port(), Server::echo());
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    let [known, quiet, third, fourth] = [(); 4].map(|()| client(proxy.address(port)));
    // A second datagram after a reply makes the flow proven, which protects it from eviction.
    (0..2).for_each(|_| drop(ask(&known, b"known")));
    let start = Instant::now();
    for client in [&quiet, &third, &fourth] {
        ask(client, b"once");
    }
    // Sends a datagram. Returns `true` if it gets a reply, and `false` if it is dropped because the flow table is full.
    let is_admitted = |client: &UdpSocket| {
        let dropped = proxy.counters.udp_full.get();
        client.send(b"?").unwrap();
        until("the datagram is answered or dropped", || {
            has_datagram(client) || proxy.counters.udp_full.get() > dropped
        });
        has_datagram(client)
    };
    let fifth = client(proxy.address(port));
    until("the quiet flow is replaced", || is_admitted(&fifth));
    assert!(start.elapsed() >= ANSWER_TIMEOUT, "a flow was replaced after {:?}", start.elapsed());
    // Further clients never replace the proven flow, although it has been quiet for the longest time.
    for _ in 0..3 {
        let next = client(proxy.address(port));
        until("one more flow is replaced", || is_admitted(&next));
    }
    let begun = proxy.counters.udp_flows.get();
    assert_eq!(ask(&known, b"known"), b"known");
    assert_eq!(proxy.counters.udp_flows.get(), begun, "the proven flow was replaced");
}

#[test]
fn application_limit_refuses_further_flows() {
    let proxy = TestProxy::with(|config| config.limits.app_connections = Some(2));
    let (port, server) = (proxy.free_port(), Server::echo());
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    let held = [client(proxy.address(port)), client(proxy.address(port))];
    held.iter().for_each(|client| drop(ask(client, b"?")));
    client(proxy.address(port)).send(b"?").unwrap();
    until("the third client is refused", || proxy.counters.udp_full.get() == 1);
    held.iter().for_each(|client| drop(ask(client, b"?")));
}

#[test]
fn taken_port_is_reported_and_opens_on_reload() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let holder = UdpSocket::bind(proxy.address(port)).unwrap();
    let (server, origin) = (Server::echo(), support::Origin::greeting("t"));
    let mut tcp = support::tcp_app(port, origin.address);
    tcp.name = "tcp".parse().unwrap();
    proxy.publish(&[Node::new(1, vec![udp_app(port, server.address), tcp])]);
    let report = || {
        let listeners = proxy.listeners.get();
        listeners.iter().find(|report| report.transport.as_str() == "udp").cloned()
    };
    until("the taken port is reported", || report().is_some_and(|report| report.error.is_some()));
    let error = report().unwrap().error.unwrap();
    assert!(
        error.to_string().contains(&format!("port {port} is taken"))
            && error.to_string().contains(&format!("process {}", std::process::id())),
        "{error}"
    );
    assert_eq!(support::read_exactly(&proxy.connect(port), 1), b"t");
    drop(holder);
    proxy.reconfigure(scrimp_proxy::Config::default());
    until("the port opens", || report().is_some_and(|report| report.error.is_none()));
    assert_eq!(ask(&client(proxy.address(port)), b"?"), b"?");
    proxy.publish(&[]);
    until("the port closes", || UdpSocket::bind(proxy.address(port)).is_ok());
    until("all flows are removed", || proxy.counters.udp_flows.get() == proxy.counters.udp_flows_closed.get());
}

#[test]
fn drain_waits_only_for_expected_answers() {
    let mut proxy = TestProxy::new();
    let port = proxy.free_port();
    let (said, asked) = std::sync::mpsc::channel();
    let server = Server::start(move |bytes, from, socket| match bytes {
        b"slow" => drop(said.send(from)),
        _ => drop(socket.send_to(bytes, from)),
    });
    // The ports stay open until this TCP connection ends, so that the test decides when they close.
    let origin = support::Origin::greeting("t");
    open_udp(
        &proxy,
        &[Node::new(1, vec![udp_app(port, server.address), support::tcp_app(port, origin.address)])],
        port,
    );
    let holder = proxy.connect(port);
    support::read_exactly(&holder, 1);
    let (idle, waiting) = (client(proxy.address(port)), client(proxy.address(port)));
    ask(&idle, b"?");
    let drained = proxy.drain(Duration::from_secs(60));
    // Wait for the first second of the drain, in which the ports stay open anyway.
    thread::sleep(Duration::from_secs(1));
    let began = Instant::now();
    waiting.send(b"slow").unwrap();
    let from = asked.recv_timeout(SOON).unwrap();
    assert_eq!(ask(&waiting, b"quick"), b"quick");
    drop(holder);
    until("the idle flow is removed", || proxy.counters.udp_flows_closed.get() >= 1);
    // One request gets a reply of three datagrams.
    for _ in 0..3 {
        server.socket.send_to(b"late", from).unwrap();
        until("the answer arrives, or the flow is removed", || {
            has_datagram(&waiting) || proxy.counters.udp_flows_closed.get() == 2
        });
        if has_datagram(&waiting) {
            assert_eq!(receive(&waiting), b"late");
        } else {
            assert!(began.elapsed() >= ANSWER_TIMEOUT, "the drain has not waited for the answer");
        }
    }
    assert_eq!(drained.recv_timeout(SOON).unwrap(), 0);
    promise::time("end of the drain after the last question", began.elapsed(), ANSWER_TIMEOUT * 3 / 2);
    until("the port closes", || UdpSocket::bind(proxy.address(port)).is_ok());
}

#[test]
fn drain_does_not_wait_for_missing_answer() {
    let mut proxy = TestProxy::new();
    let port = proxy.free_port();
    let (said, asked) = std::sync::mpsc::channel();
    let server = Server::start(move |_, _, _| said.send(()).unwrap_or_default());
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    client(proxy.address(port)).send(b"?").unwrap();
    asked.recv_timeout(SOON).unwrap();
    // The drain could wait for 60 s, and a flow may be idle for 30 s, but the proxy waits only 1 s for a reply.
    let began = Instant::now();
    let drained = proxy.drain(Duration::from_secs(60));
    until("the port closes", || proxy.listeners.get().is_empty());
    assert!(began.elapsed() >= Duration::from_secs(1), "each drain keeps the ports open for 1 s");
    assert_eq!(drained.recv_timeout(SOON).unwrap(), 0);
}

/// Sends a datagram with its number for each client, and returns which server has replied to it.
fn ask_all(crowd: &mut UdpClients, clients: std::ops::Range<u32>) -> HashMap<u32, u8> {
    let question = |client: u32| client.to_be_bytes().to_vec();
    crowd.ask_all(clients, question, |client, answer| {
        assert_eq!(answer[1..], question(client));
        Some(answer[0])
    })
}

#[test]
#[ignore = "needs 20,000 file descriptors"]
fn ten_thousand_flows_keep_their_backend() {
    require::descriptors(20_000);
    let proxy = TestProxy::with(|config| {
        config.limits.udp_flows = 12_000;
        config.timeouts.udp_idle = Duration::from_secs(300);
    });
    let (port, servers) = (proxy.free_port(), ["a", "b", "c"].map(Server::named));
    let nodes: Vec<Node> =
        (1..).zip(&servers).map(|(id, server)| Node::new(id, vec![udp_app(port, server.address)])).collect();
    open_udp(&proxy, &nodes, port);
    let mut crowd = UdpClients::new(proxy.address(port));
    let first = ask_all(&mut crowd, 0..10_000);
    let mut counts: BTreeMap<u8, usize> = BTreeMap::new();
    first.values().for_each(|server| *counts.entry(*server).or_default() += 1);
    assert!(counts.values().all(|count| (3333..=3334).contains(count)), "{counts:?}");
    for _ in 0..2 {
        assert!(ask_all(&mut crowd, 0..10_000) == first, "some flows have changed their backend");
    }
    let open = proxy.counters.udp_flows.get() - proxy.counters.udp_flows_closed.get();
    assert_eq!((open, proxy.counters.udp_full.get()), (10_000, 0));
}

#[test]
fn busy_host_leaves_room_for_others() {
    const ROOM: usize = 40;
    let proxy = TestProxy::with(|config| config.limits.udp_flows = ROOM as u32);
    let (port, server) = (proxy.free_port(), Server::echo());
    open_udp(&proxy, &[Node::new(1, vec![udp_app(port, server.address)])], port);
    let crowd: Vec<UdpSocket> = (0..ROOM).map(|_| client(proxy.address(port))).collect();
    // A second datagram after a reply makes each flow proven, which protects it from eviction.
    crowd.iter().for_each(|client| (0..2).for_each(|_| assert_eq!(ask(client, b"x"), b"x")));
    let another = client(proxy.address(port));
    another.send(b"x").unwrap();
    until("a further flow of the same host is refused", || proxy.counters.udp_full.get() == 1);
    for last in 1..=4 {
        let newcomer = UdpSocket::bind((IpAddr::from([127, 16, 0, last]), 0)).unwrap();
        newcomer.connect(proxy.address(port)).unwrap();
        newcomer.set_read_timeout(Some(SOON)).unwrap();
        assert_eq!(ask(&newcomer, b"y"), b"y");
    }
    assert_eq!(proxy.counters.udp_full.get(), 1);
}

#[test]
fn backend_at_own_listen_port_gets_no_datagram() {
    for bind in [None, Some(IpAddr::from([0, 0, 0, 0]))] {
        let proxy = TestProxy::with(|config| {
            config.bind = bind.map_or_else(|| config.bind.clone(), |ip| vec![ip]);
            config.limits.udp_flows = 50;
        });
        let port = proxy.free_port();
        let mut node = Node::new(1, vec![udp_app(port, proxy.address(port))]);
        node.ip = proxy.ip;
        open_udp(&proxy, &[node], port);
        client(proxy.address(port)).send(b"round").unwrap();
        until("the datagram is counted", || {
            proxy.counters.udp_no_backend.get() > 0 || proxy.counters.udp_flows.get() > 1
        });
        assert_eq!((proxy.counters.udp_no_backend.get(), proxy.counters.udp_flows.get()), (1, 1), "no second flow");
    }
}

#[test]
fn client_at_own_listen_port_is_not_answered() {
    let proxy = TestProxy::new();
    let (one, two, server) = (proxy.free_port(), proxy.free_port(), Server::echo());
    let mut second = udp_app(two, server.address);
    second.name = "second".parse().unwrap();
    open_udp(&proxy, &[Node::new(1, vec![udp_app(one, server.address), second])], one);
    until("the other port opens", || proxy.report(two).is_some_and(|report| !report.addresses.is_empty()));
    let claimer = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None).unwrap();
    claimer.set_reuse_port(true).unwrap();
    claimer.bind(&proxy.address(two).into()).unwrap();
    UdpSocket::from(claimer).send_to(b"round", proxy.address(one)).unwrap();
    until("the datagram is counted", || proxy.counters.udp_unanswerable.get() > 0 || proxy.counters.udp_in.get() > 0);
    assert_eq!((proxy.counters.udp_unanswerable.get(), proxy.counters.udp_in.get()), (1, 0));
}
