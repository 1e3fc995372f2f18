//! TCP applications through the proxy: real sockets on loopback.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use scrimp_model::app::{AppState, PolicyName};
use scrimp_model::member::{MemberState, Reach};
use scrimp_model::name::{Port, Weight};
use scrimp_pools::backend::BackendHealth;
use scrimp_proxy::OnRemoval;
use scrimp_sys::watch::Watched as _;
use support::{
    BlackHole, Node, Origin, PATIENCE, SAFE_TIMEOUT, SOON, TestProxy, closed_address, fill, is_ended, is_reset,
    promise, read_all, read_exactly, reset, tcp_app, until, until_within, with_policy,
};

/// A timeout far above the deadlines of tests.
const HOUR: Duration = Duration::from_secs(3600);
/// Promise: the connections of a removed backend are cut within this time.
const CUT_MAX: Duration = Duration::from_secs(1);

/// Publishes backends and waits for the listen port. Unlike [`TestProxy::publish_and_open`] it makes no connection,
/// which could reach a backend or a counter at any later time.
fn publish_and_bind(proxy: &TestProxy, nodes: &[Node], port: Port) {
    proxy.publish(nodes);
    proxy.until_bound(port);
}

/// Waits until `is_cut` holds, and promises that this takes at most [`CUT_MAX`].
fn until_cut(is_cut: impl FnMut() -> bool) {
    let began = Instant::now();
    until("the connections are cut", is_cut);
    promise::time("cut of the connections", began.elapsed(), CUT_MAX);
}

/// Connects and reads the letter that the origin sends first.
fn greeted_by(proxy: &TestProxy, port: Port) -> char {
    char::from(read_exactly(&proxy.connect(port), 1)[0])
}

fn count(letters: &[char], letter: char) -> usize {
    letters.iter().filter(|found| **found == letter).count()
}

#[test]
fn client_without_backend_is_closed() {
    let proxy = TestProxy::new();
    let (port, origin) = (proxy.free_port(), Origin::greeting("a"));
    let node = Node::new(1, vec![tcp_app(port, origin.address)]).with_state(AppState::Draining);
    proxy.publish(&[node]);
    proxy.until_bound(port);
    assert_eq!(read_all(&proxy.connect(port)).unwrap(), b"");
    assert_eq!(proxy.counters.empty_pool.get(), 1);
    assert_eq!(origin.accepted(), 0);
}

#[test]
fn single_backend_serves_all_clients() {
    let proxy = TestProxy::new();
    let (port, origin) = (proxy.free_port(), Origin::greeting("a"));
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    assert!((0..20).all(|_| greeted_by(&proxy, port) == 'a'));
    proxy.until_all_closed();
}

#[test]
fn four_backends_share_clients_equally() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let origins = ["a", "b", "c", "d"].map(Origin::greeting);
    let nodes: Vec<Node> =
        (0_u64..).zip(&origins).map(|(id, origin)| Node::new(id + 1, vec![tcp_app(port, origin.address)])).collect();
    proxy.publish_and_open(&nodes, port);
    proxy.settle();
    let letters: Vec<char> = (0..20).map(|_| greeted_by(&proxy, port)).collect();
    for letter in ['a', 'b', 'c', 'd'] {
        assert_eq!(count(&letters, letter), 5, "{letters:?}");
    }
}

#[test]
fn bytes_arrive_unchanged_and_are_counted() {
    let proxy = TestProxy::new();
    let (port, origin) = (proxy.free_port(), Origin::echo());
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    let sent: Vec<u8> = (0..3_000_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let client = proxy.connect(port);
    let (mut writer, bytes) = (client.try_clone().unwrap(), sent.clone());
    let writing = thread::spawn(move || {
        writer.write_all(&bytes).unwrap();
        writer.shutdown(Shutdown::Write).unwrap();
    });
    assert!(read_all(&client).unwrap() == sent, "the echo differs from the sent bytes");
    writing.join().unwrap();
    let counted = || (proxy.counters.bytes_in.get(), proxy.counters.bytes_out.get());
    until("all bytes are counted", || counted() == (3_000_000, 3_000_000));
}

/// Sends `bytes` bytes and reads as many, in pieces of all sizes and with random pauses. Each side half-closes after
/// its last byte.
fn exchange(stream: &TcpStream, bytes: usize, mut random: fastrand::Rng) {
    // The length is a prime number, so that lost and repeated pieces are detected.
    let pattern: Vec<u8> = (0..1_000_003_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let piece = |random: &mut fastrand::Rng, at: usize| {
        let size = [100, 2_000, 70_000, 300_000][random.usize(..4)];
        let start = at % pattern.len();
        start..(start + 1 + random.usize(..size)).min(pattern.len()).min(start + bytes - at)
    };
    let mut reading = random.fork();
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut sent = 0;
            while sent < bytes {
                let piece = piece(&mut random, sent);
                sent += piece.len();
                (&*stream).write_all(&pattern[piece]).unwrap();
                if random.u8(..) < 8 {
                    thread::sleep(Duration::from_millis(1));
                }
            }
            stream.shutdown(Shutdown::Write).unwrap();
        });
        let (mut read, mut buffer) = (0, vec![0; 300_000]);
        while read < bytes {
            let piece = piece(&mut reading, read);
            let count = (&*stream).read(&mut buffer[..piece.len()]).unwrap();
            assert!(count > 0, "only {read} of {bytes} bytes arrived");
            assert!(buffer[..count] == pattern[piece.start..piece.start + count], "wrong bytes after {read}");
            read += count;
            if reading.u8(..) < 8 {
                thread::sleep(Duration::from_millis(2));
            }
        }
        assert_eq!((&*stream).read(&mut buffer).unwrap(), 0, "more bytes than expected");
    });
}

#[test]
fn bulk_data_arrives_unchanged_in_both_directions() {
    const BYTES: usize = 12_000_000;
    const CLIENTS: u64 = 4;
    let seed = support::test_seed();
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let origin = Origin::start(move |stream| {
        if stream.peek(&mut [0]).is_ok_and(|count| count > 0) {
            exchange(&stream, BYTES, fastrand::Rng::with_seed(!seed));
        }
    });
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let stream = proxy.connect(port);
            scope.spawn(move || exchange(&stream, BYTES, fastrand::Rng::with_seed(seed + client)));
        }
    });
    let total = BYTES as u64 * CLIENTS;
    // Poll the counters, because a client's last bytes may still be on their way to the origin.
    let counted = || (proxy.counters.bytes_in.get(), proxy.counters.bytes_out.get());
    until("all bytes are counted", || counted() == (total, total));
    assert_eq!(proxy.counters.broken.get(), 0);
}

#[test]
fn slow_reader_gets_all_bytes_after_backend_has_closed() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    // Send more bytes than all buffers of the kernel hold.
    let bytes: Vec<u8> = (0..40_000_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let sent = Arc::new(bytes);
    let all = Arc::clone(&sent);
    let origin = Origin::start(move |mut stream| drop(stream.write_all(&all)));
    proxy.publish(&[Node::new(1, vec![tcp_app(port, origin.address)])]);
    proxy.until_bound(port);
    let client = proxy.connect(port);
    let mut read = Vec::with_capacity(sent.len());
    let mut buffer = vec![0; 1_000_000];
    loop {
        let count = (&client).read(&mut buffer).unwrap();
        read.extend_from_slice(&buffer[..count]);
        if count == 0 {
            break;
        }
        thread::yield_now();
    }
    assert!(read == *sent, "{} of {} bytes", read.len(), sent.len());
}

#[test]
fn caddy_docker_proxy_800_kill_cuts_connections_of_removed_backend() {
    let proxy = TestProxy::with(|config| config.on_removal = OnRemoval::Kill);
    let port = proxy.free_port();
    let (a, b) = (Origin::greeting("a"), Origin::greeting("b"));
    let nodes = [Node::new(1, vec![tcp_app(port, a.address)]), Node::new(2, vec![tcp_app(port, b.address)])];
    proxy.publish_and_open(&nodes, port);
    // Wait until the connection that has probed the port is closed. Otherwise it would be cut and counted too.
    proxy.settle();
    let clients: Vec<(char, TcpStream)> = (0..8)
        .map(|_| {
            let client = proxy.connect(port);
            (char::from(read_exactly(&client, 1)[0]), client)
        })
        .collect();
    proxy.publish(&nodes[1..]);
    until_cut(|| clients.iter().filter(|(letter, _)| *letter == 'a').all(|(_, client)| is_ended(client)));
    // On a busy machine, a connection may go to b because a accepts it late.
    let from_a = clients.iter().filter(|(letter, _)| *letter == 'a').count() as u64;
    assert!(from_a > 0);
    until("each cut connection is counted", || proxy.counters.killed.get() >= from_a);
    assert_eq!(proxy.counters.killed.get(), from_a);
    for (_, client) in clients.iter().filter(|(letter, _)| *letter == 'b') {
        let mut client = client;
        client.write_all(b"still here").unwrap();
        assert_eq!(read_exactly(client, 10), b"still here");
    }
    assert_eq!(greeted_by(&proxy, port), 'b');
}

#[test]
fn kill_cuts_connections_when_address_changes() {
    let proxy = TestProxy::with(|config| config.on_removal = OnRemoval::Kill);
    let port = proxy.free_port();
    let (old, new) = (Origin::greeting("o"), Origin::greeting("n"));
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, old.address)])], port);
    let client = proxy.connect(port);
    assert_eq!(read_exactly(&client, 1), b"o");
    proxy.publish(&[Node::new(1, vec![tcp_app(port, new.address)])]);
    // The client gets a reset, not a graceful close.
    let began = Instant::now();
    assert_eq!(read_all(&client).unwrap_err().kind(), ErrorKind::ConnectionReset);
    promise::time("cut of the connection", began.elapsed(), CUT_MAX);
    assert_eq!(greeted_by(&proxy, port), 'n');
}

#[test]
fn connections_of_removed_backend_may_finish() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (a, b) = (Origin::greeting("a"), Origin::greeting("b"));
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, a.address)])], port);
    let mut client = proxy.connect(port);
    assert_eq!(read_exactly(&client, 1), b"a");
    proxy.publish(&[Node::new(2, vec![tcp_app(port, b.address)])]);
    until("new clients go to b", || greeted_by(&proxy, port) == 'b');
    client.write_all(b"the rest").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_all(&client).unwrap(), b"the rest");
    assert_eq!(proxy.counters.killed.get(), 0);
}

/// Returns the nodes with this state in the gossip and this result of the health checks.
fn seen(nodes: &[Node], state: MemberState, reach: Reach) -> Vec<Node> {
    nodes.iter().map(|node| node.clone().seen(state, reach)).collect()
}

#[test]
fn connection_is_cut_only_when_backend_is_down() {
    let proxy = TestProxy::with(|config| config.on_removal = OnRemoval::Kill);
    let port = proxy.free_port();
    let (a, b) = (Origin::greeting("a"), Origin::greeting("b"));
    let nodes = [Node::new(1, vec![tcp_app(port, a.address)]), Node::new(2, vec![tcp_app(port, b.address)])];
    proxy.publish_and_open(&nodes[..1], port);
    let mut client = proxy.connect(port);
    assert_eq!(read_exactly(&client, 1), b"a");
    let with_a = |state, reach| [seen(&nodes[..1], state, reach), nodes[1..].to_vec()].concat();
    for _ in 0..3 {
        // Publish repeatedly, because a backend is not suspected within 1 s after it has sent bytes.
        until("new clients go to b", || {
            let pools = proxy.publish(&with_a(MemberState::Alive, Reach::Silent));
            pools.unhealthy() > 0 && greeted_by(&proxy, port) == 'b'
        });
        client.write_all(b"still here").unwrap();
        assert_eq!(read_exactly(&client, 10), b"still here");
        proxy.publish(&with_a(MemberState::Suspect, Reach::Responds));
        until("a gets clients again", || greeted_by(&proxy, port) == 'a');
    }
    // A backend that only the gossip considers down keeps its clients.
    proxy.publish(&with_a(MemberState::Down, Reach::Responds));
    until("a still gets clients", || greeted_by(&proxy, port) == 'a');
    assert!(!is_ended(&client));
    assert_eq!(proxy.counters.killed.get(), 0);
    until("a is out", || proxy.publish(&with_a(MemberState::Down, Reach::Silent)).unhealthy() > 0);
    until_cut(|| is_ended(&client));
    until("the cut connection is counted", || proxy.counters.killed.get() >= 1);
    for _ in 0..4 {
        assert_eq!(greeted_by(&proxy, port), 'b');
    }
}

#[test]
fn last_backends_serve_even_when_suspected() {
    let proxy = TestProxy::with(|config| config.on_removal = OnRemoval::Kill);
    let port = proxy.free_port();
    let (a, b) = (Origin::greeting("a"), Origin::greeting("b"));
    let nodes = [Node::new(1, vec![tcp_app(port, a.address)]), Node::new(2, vec![tcp_app(port, b.address)])];
    publish_and_bind(&proxy, &nodes, port);
    for (state, reach, health) in [
        (MemberState::Alive, Reach::Silent, BackendHealth::Suspected),
        (MemberState::Suspect, Reach::Silent, BackendHealth::Suspected),
    ] {
        until("both are out", || proxy.publish(&seen(&nodes, state, reach)).unhealthy() == 2);
        until("the workers have the new state", || proxy.pools().loads().all(|load| load.health() == health));
        let letters: Vec<char> = (0..8).map(|_| greeted_by(&proxy, port)).collect();
        assert_eq!((count(&letters, 'a'), count(&letters, 'b')), (4, 4), "{state:?}: {letters:?}");
    }
    let mut client = proxy.connect(port);
    read_exactly(&client, 1);
    let killed = proxy.counters.killed.get();
    // The backends stay suspected in the next roster, and are up again in the last one.
    for nodes in [seen(&nodes, MemberState::Alive, Reach::Silent), nodes.to_vec()] {
        proxy.publish(&nodes);
        greeted_by(&proxy, port);
        client.write_all(b"here").unwrap();
        assert_eq!(read_exactly(&client, 4), b"here");
    }
    assert_eq!((proxy.counters.killed.get(), proxy.counters.empty_pool.get()), (killed, 0));
}

#[test]
fn only_bytes_from_backend_prevent_suspicion() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (say, words) = std::sync::mpsc::channel::<()>();
    let words = std::sync::Mutex::new(words);
    let origin = Origin::start(move |mut stream| {
        while words.lock().unwrap().recv().is_ok() {
            let _ = stream.write_all(b".");
        }
    });
    let node = Node::new(1, vec![tcp_app(port, origin.address)]);
    let pools = proxy.publish(std::slice::from_ref(&node));
    proxy.until_bound(port);
    let load = pools.loads().next().unwrap();
    let mut client = proxy.connect(port);
    client.write_all(b"hello?").unwrap();
    until("the bytes are forwarded", || proxy.counters.bytes_in.get() == 6);
    assert_eq!(load.since_success(Instant::now()), None);
    let silent = seen(&[node], MemberState::Alive, Reach::Silent);
    assert_eq!(proxy.publish(&silent).unhealthy(), 1);
    let since = || load.since_success(Instant::now()).unwrap_or(Duration::MAX);
    for _ in 0..3 {
        until("the backend is in use again", || {
            say.send(()).unwrap();
            read_exactly(&client, 1);
            proxy.publish(&silent).unhealthy() == 0
        });
        until("the last sign of life is too old", || proxy.publish(&silent).unhealthy() == 1);
        assert!(since() >= Duration::from_secs(1));
    }
}

#[test]
fn changed_setting_applies_to_open_connections() {
    let proxy = TestProxy::new();
    let (port, origin) = (proxy.free_port(), Origin::greeting("a"));
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    let client = proxy.connect(port);
    read_exactly(&client, 1);
    let config = scrimp_proxy::Config { on_removal: OnRemoval::Kill, ..scrimp_proxy::Config::default() };
    proxy.reconfigure(config);
    proxy.publish(&[]);
    until_cut(|| is_ended(&client));
}

#[test]
fn backend_removed_during_connect_is_left_at_once() {
    let proxy = TestProxy::with(|config| {
        config.on_removal = OnRemoval::Kill;
        config.timeouts.connect = Duration::from_secs(60);
    });
    let port = proxy.free_port();
    let (hole, good) = (BlackHole::new(), Origin::greeting("g"));
    let nodes = [Node::new(1, vec![tcp_app(port, good.address)]), Node::new(2, vec![tcp_app(port, hole.address)])];
    let pools = proxy.publish(&nodes);
    proxy.until_open(port);
    let stuck = || {
        pools
            .endpoints
            .iter()
            .filter(|((_, at), _)| *at == hole.address)
            .any(|(_, endpoint)| endpoint.load.active.load(Ordering::SeqCst) > 0)
    };
    let mut clients = Vec::new();
    until("a client waits for the silent backend", || {
        clients.push(proxy.connect(port));
        stuck()
    });
    proxy.publish(&nodes[..1]);
    for client in &clients {
        assert_eq!(read_exactly(client, 1), b"g");
    }
}

#[test]
fn silent_backend_delays_no_other_client() {
    let (hole, good) = (BlackHole::new(), Origin::greeting("g"));
    let start = |connect: Duration| {
        let proxy = TestProxy::with(|config| (config.workers, config.timeouts.connect) = (1, connect));
        let port = proxy.free_port();
        let nodes = [Node::new(1, vec![tcp_app(port, hole.address)]), Node::new(2, vec![tcp_app(port, good.address)])];
        publish_and_bind(&proxy, &nodes, port);
        let began = Instant::now();
        let clients: Vec<TcpStream> = (0..10).map(|_| proxy.connect(port)).collect();
        (proxy, clients, began)
    };
    // Half of the clients are served while the others wait for the connect timeout.
    let (proxy, clients, _) = start(HOUR);
    let active = || proxy.pools().loads().map(|load| load.active.load(Ordering::SeqCst)).collect::<Vec<_>>();
    until("each backend has half of the clients", || active() == [5, 5]);
    until("half of the clients are served", || clients.iter().filter(|client| is_greeted(client)).count() == 5);
    // After the timeout the others are served too.
    let connect = Duration::from_secs(2);
    let (_proxy, clients, began) = start(connect);
    for client in &clients {
        assert_eq!(read_exactly(client, 1), b"g");
    }
    let took = began.elapsed();
    assert!(took >= connect, "{took:?}");
    promise::time("the last client is served", took, 2 * connect);
}

#[test]
fn refused_connect_is_retried_on_other_backend() {
    let proxy = TestProxy::new();
    let (port, good) = (proxy.free_port(), Origin::greeting("g"));
    let addresses = (0..9).map(|_| closed_address()).chain([good.address]);
    let nodes: Vec<Node> = (1..).zip(addresses).map(|(id, at)| Node::new(id, vec![tcp_app(port, at)])).collect();
    publish_and_bind(&proxy, &nodes, port);
    assert!((0..12).all(|_| greeted_by(&proxy, port) == 'g'));
    assert!(proxy.counters.connect_failures.get() >= 9);
    assert_eq!(proxy.counters.retries.get(), proxy.counters.connect_failures.get());
}

#[test]
fn client_is_closed_when_all_backends_refuse() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let nodes =
        [Node::new(1, vec![tcp_app(port, closed_address())]), Node::new(2, vec![tcp_app(port, closed_address())])];
    let pools = proxy.publish(&nodes);
    proxy.until_open(port);
    assert_eq!(read_all(&proxy.connect(port)).unwrap(), b"");
    until("both clients are counted", || proxy.counters.empty_pool.get() == 2);
    let failures: u64 = pools.loads().map(|load| load.failures.load(Ordering::SeqCst)).sum();
    assert_eq!(failures, 4, "two clients, two backends");
}

#[test]
fn response_arrives_after_client_half_close() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let origin = Origin::start(|mut stream| {
        let request = read_all(&stream).unwrap();
        stream.write_all(format!("{} bytes", request.len()).as_bytes()).unwrap();
    });
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    let mut client = proxy.connect(port);
    client.write_all(&[7; 100_000]).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_all(&client).unwrap(), b"100000 bytes");
}

#[test]
fn client_bytes_arrive_after_backend_half_close() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (said, heard) = std::sync::mpsc::channel();
    let origin = Origin::start(move |mut stream| {
        let _ = stream.write_all(b"go");
        let _ = stream.shutdown(Shutdown::Write);
        let _ = said.send(read_all(&stream));
    });
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    // Ignore the result of the connection that has probed the port. Its client does not read, so it may be reset.
    let _ = heard.recv_timeout(SOON).unwrap();
    let mut client = proxy.connect(port);
    assert_eq!(read_all(&client).unwrap(), b"go");
    client.write_all(b"and on").unwrap();
    drop(client);
    assert_eq!(heard.recv_timeout(SOON).unwrap().unwrap(), b"and on");
}

#[test]
fn client_reset_reaches_backend() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (said, heard) = std::sync::mpsc::channel();
    let origin = Origin::start(move |mut stream| {
        let _ = stream.write_all(b"x");
        let _ = said.send(read_all(&stream).map_err(|error| error.kind()));
    });
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    heard.recv_timeout(SOON).unwrap().unwrap_or_default();
    let client = proxy.connect(port);
    read_exactly(&client, 1);
    reset(client);
    assert_eq!(heard.recv_timeout(SOON).unwrap(), Err(ErrorKind::ConnectionReset));
}

#[test]
fn client_reset_after_half_close_reaches_backend() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (said, heard) = std::sync::mpsc::channel();
    let origin = Origin::start(move |stream| {
        let _ = stream.shutdown(Shutdown::Write);
        let _ = said.send(read_all(&stream).map_err(|error| error.kind()));
    });
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    heard.recv_timeout(SOON).unwrap().unwrap_or_default();
    let client = proxy.connect(port);
    assert_eq!(read_all(&client).unwrap(), b"");
    // The direction towards the client is closed, and the direction towards the backend still waits for input.
    reset(client);
    assert_eq!(heard.recv_timeout(SOON).unwrap(), Err(ErrorKind::ConnectionReset));
}

/// The backend accepts no more bytes, so the proxy does not read from the client. The backend sends nothing, so only the
/// reset can end the connections.
#[test]
fn reset_of_unread_client_reaches_backend() {
    let (_proxy, client, backend) = open_both_ends();
    fill(&client, &[b'x'; 65_536]);
    reset(client);
    until("the backend's connection is reset", || backend.take_error().unwrap().is_some());
}

/// The backend gets no reset, because that could destroy the client's last bytes. It sends nothing and does not close, so
/// only the client's reset can end the relay before the idle timeout of one hour.
#[test]
#[ignore = "slow: the proxy waits 30 s for the backend to close"]
fn reset_of_half_closed_client_ends_the_relay() {
    let (proxy, client, backend) = open_both_ends();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_all(&backend).unwrap(), b"");
    reset(client);
    until_within("the relay ends", Duration::from_secs(30) + PATIENCE, || proxy.counters.connections_closed.get() == 1);
    assert!(backend.take_error().unwrap().is_none(), "the backend's connection was reset");
}

/// Starts a proxy and opens one connection through it. Returns the proxy, the client's end and the backend's end.
fn open_both_ends() -> (TestProxy, TcpStream, TcpStream) {
    let proxy = TestProxy::new();
    let (port, listener) = (proxy.free_port(), TcpListener::bind("127.0.0.1:0").unwrap());
    publish_and_bind(&proxy, &[Node::new(1, vec![tcp_app(port, listener.local_addr().unwrap())])], port);
    let client = proxy.connect(port);
    let (backend, _) = listener.accept().unwrap();
    backend.set_read_timeout(Some(SOON)).unwrap();
    (proxy, client, backend)
}

#[test]
fn backend_reset_reaches_client() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let origin = Origin::start(|stream| {
        if let Ok(1) = (&stream).read(&mut [0]) {
            reset(stream);
        }
    });
    let pools = proxy.publish(&[Node::new(1, vec![tcp_app(port, origin.address)])]);
    proxy.until_open(port);
    let mut client = proxy.connect(port);
    client.write_all(b"x").unwrap();
    assert_eq!(read_all(&client).unwrap_err().kind(), ErrorKind::ConnectionReset);
    proxy.until_all_closed();
    assert_eq!(proxy.counters.broken.get(), 1);
    let load = pools.loads().next().unwrap();
    assert_eq!(load.failures.load(Ordering::SeqCst), 1);
}

#[test]
fn idle_connection_is_closed() {
    const IDLE: Duration = Duration::from_millis(300);
    let proxy = TestProxy::with(|config| config.timeouts.tcp_idle = IDLE);
    let (port, origin) = (proxy.free_port(), Origin::echo());
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    let start = Instant::now();
    let (mut client, mut last_use) = (proxy.connect(port), start);
    // The connection is busy for three timeouts, unless a stall of the machine makes it idle before.
    while start.elapsed() < 3 * IDLE {
        let (now, mut echo) = (Instant::now(), [0]);
        if client.write_all(b"x").and_then(|()| client.read_exact(&mut echo)).is_err() {
            break;
        }
        assert_eq!(&echo, b"x");
        last_use = now;
        thread::sleep(Duration::from_millis(20));
    }
    until("the idle connection ends", || is_ended(&client));
    assert!(last_use.elapsed() >= IDLE, "a busy connection was closed");
    promise::time("the close of an idle connection", last_use.elapsed(), Duration::from_secs(2));
}

#[test]
fn slow_reader_loses_no_small_pieces() {
    const PIECE_BYTES: usize = 4096;
    let proxy = TestProxy::new();
    let (port, listener) = (proxy.free_port(), TcpListener::bind("127.0.0.1:0").unwrap());
    proxy.publish(&[Node::new(1, vec![tcp_app(port, listener.local_addr().unwrap())])]);
    proxy.until_bound(port);
    let client = connect_with_small_buffer(proxy.address(port));
    let (mut backend, _) = listener.accept().unwrap();
    // Sends one piece after the other, each when the last one was forwarded, until the client has no room for one.
    let mut sent: Vec<u8> = Vec::new();
    let mut send = |sent: &mut Vec<u8>| {
        let piece: Vec<u8> = (sent.len()..).take(PIECE_BYTES).map(|at| (at / 7) as u8).collect();
        backend.write_all(&piece).unwrap();
        sent.extend(piece);
    };
    let has_passed = |count| {
        let begin = Instant::now();
        while proxy.counters.bytes_out.get() < count as u64 {
            if begin.elapsed() > Duration::from_millis(200) {
                return false;
            }
            thread::yield_now();
        }
        true
    };
    while has_passed(sent.len()) {
        assert!(sent.len() < 64 << 20, "the client accepts everything");
        send(&mut sent);
    }
    drop(backend);
    assert!(read_all(&client).unwrap() == sent);
}

#[test]
fn slow_reader_stalls_sender() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let sent = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&sent);
    let origin = Origin::start(move |mut stream| {
        while stream.write_all(&[0; 65536]).is_ok() {
            count.fetch_add(65536, Ordering::SeqCst);
        }
    });
    proxy.publish(&[Node::new(1, vec![tcp_app(port, origin.address)])]);
    proxy.until_bound(port);
    let client = proxy.connect(port);
    read_exactly(&client, 1);
    let mut last = 0;
    let mut since = Instant::now();
    until("the sender stalls", || {
        let now = sent.load(Ordering::SeqCst);
        if now != last {
            (last, since) = (now, Instant::now());
        }
        since.elapsed() > Duration::from_millis(500)
    });
    // The kernel buffers data of two connections in both directions. The proxy itself must not buffer more than 4 MiB.
    let [received, sent] = ["tcp_rmem", "tcp_wmem"].map(|name| -> usize {
        let limits = std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap();
        limits.split_whitespace().last().unwrap().parse().unwrap()
    });
    assert!(last < 2 * (received + sent) + (4 << 20), "{last} bytes left the origin");
}

#[test]
fn each_policy_distributes_clients() {
    let proxy = TestProxy::new();
    let origins = ["a", "b", "c"].map(Origin::greeting);
    let open = |policy| {
        let port = proxy.free_port();
        let nodes: Vec<Node> = (1..)
            .zip(&origins)
            .map(|(id, origin)| {
                let mut app = with_policy(tcp_app(port, origin.address), policy);
                app.weight = Weight::try_from(if id == 3 { 200 } else { 100 }).unwrap();
                Node::new(id, vec![app])
            })
            .collect();
        publish_and_bind(&proxy, &nodes, port);
        proxy.until_all_closed();
        port
    };
    let port = open(PolicyName::RoundRobin);
    let letters: Vec<char> = (0..40).map(|_| greeted_by(&proxy, port)).collect();
    assert_eq!((count(&letters, 'a'), count(&letters, 'b'), count(&letters, 'c')), (10, 10, 20));

    let port = open(PolicyName::LeastConnections);
    let held: Vec<(char, TcpStream)> = (0..12)
        .map(|_| {
            let client = proxy.connect(port);
            (char::from(read_exactly(&client, 1)[0]), client)
        })
        .collect();
    let letters: Vec<char> = held.iter().map(|(letter, _)| *letter).collect();
    assert_eq!((count(&letters, 'a'), count(&letters, 'b'), count(&letters, 'c')), (3, 3, 6));
    drop(held);

    let port = open(PolicyName::Hash);
    let first = greeted_by(&proxy, port);
    assert!((0..20).all(|_| greeted_by(&proxy, port) == first));

    for policy in [PolicyName::Random, PolicyName::TwoChoices] {
        let port = open(policy);
        let held: Vec<TcpStream> = (0..60).map(|_| proxy.connect(port)).collect();
        let letters: Vec<char> = held.iter().map(|client| char::from(read_exactly(client, 1)[0])).collect();
        for letter in ['a', 'b', 'c'] {
            assert!(count(&letters, letter) >= 3, "{policy:?}: {letters:?}");
        }
    }
}

#[test]
fn listen_ports_follow_the_pools() {
    let proxy = TestProxy::new();
    let (one, two) = (proxy.free_port(), proxy.free_port());
    let origin = Origin::greeting("a");
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(one, origin.address)])], one);
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(two, origin.address)])], two);
    until("the first port closes", || TcpStream::connect(proxy.address(one)).is_err());
    assert_eq!(proxy.report(one), None);
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(one, origin.address)])], one);
    assert_eq!(greeted_by(&proxy, one), 'a');
}

#[test]
fn taken_port_is_reported_and_opens_on_reload() {
    let proxy = TestProxy::new();
    let holder = TcpListener::bind((proxy.ip, 0)).unwrap();
    let port = Port::new(holder.local_addr().unwrap().port()).unwrap();
    let other = proxy.free_port();
    let origin = Origin::greeting("a");
    let app = tcp_app(other, origin.address);
    let mut second = tcp_app(port, origin.address);
    second.name = "second".parse().unwrap();
    proxy.publish_and_open(&[Node::new(1, vec![app, second])], other);
    let error = proxy.report(port).unwrap().error.unwrap();
    assert!(
        error.to_string().contains(&format!("port {port} is taken"))
            && error.to_string().contains(&format!("process {}", std::process::id())),
        "{error}"
    );
    assert_eq!(greeted_by(&proxy, other), 'a', "the other port is not disturbed");
    drop(holder);
    proxy.reconfigure(scrimp_proxy::Config::default());
    proxy.until_open(port);
    assert_eq!(proxy.report(port).unwrap().error, None);
    assert_eq!(greeted_by(&proxy, port), 'a');
}

#[test]
fn clients_wait_at_the_connection_limit() {
    let proxy = TestProxy::with(|config| config.limits.connections = Some(2));
    let (port, origin) = (proxy.free_port(), Origin::greeting("a"));
    publish_and_bind(&proxy, &[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    let (first, second) = (proxy.connect(port), proxy.connect(port));
    read_exactly(&first, 1);
    read_exactly(&second, 1);
    let third = proxy.connect(port);
    third.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert!((&third).read(&mut [0]).is_err(), "the limit is reached");
    drop(first);
    third.set_read_timeout(Some(SOON)).unwrap();
    assert_eq!(read_exactly(&third, 1), b"a");
    // A higher limit admits the next client at once.
    let config = scrimp_proxy::Config {
        limits: scrimp_proxy::Limits { connections: Some(3), ..Default::default() },
        ..Default::default()
    };
    let fourth = proxy.connect(port);
    proxy.reconfigure(config);
    assert_eq!(read_exactly(&fourth, 1), b"a");
}

#[test]
fn busiest_address_loses_connections_at_the_limit() {
    const LIMIT: u32 = 20;
    let proxy = TestProxy::with(|config| config.limits.connections = Some(LIMIT));
    let (port, origin) = (proxy.free_port(), Origin::greeting("a"));
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    proxy.settle();
    let greeted_from = |last: u8| {
        let client = proxy.connect_from(last, port);
        assert_eq!(read_exactly(&client, 1), b"a");
        client
    };
    let few = [greeted_from(2), greeted_from(3), greeted_from(3)];
    let many: Vec<TcpStream> = (3..LIMIT).map(|_| greeted_from(4)).collect();
    assert!(!many.iter().any(is_ended), "an address may take all free places");
    let others = [5, 6, 7, 8].map(greeted_from);
    let mut resets = 0;
    until("one connection is reset for each new client", || {
        resets += many.iter().filter(|client| is_reset(client)).count();
        resets == others.len()
    });
    assert!(!few.iter().chain(&others).any(is_ended), "other addresses lose no connections");
}

#[test]
fn short_connections_all_succeed_at_the_limit() {
    let proxy = TestProxy::with(|config| config.limits.connections = Some(3));
    let (port, origin) = (proxy.free_port(), Origin::greeting("a"));
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| (0..25).for_each(|_| assert_eq!(greeted_by(&proxy, port), 'a')));
        }
    });
}

#[test]
fn application_limit_refuses_further_clients() {
    let proxy = TestProxy::with(|config| config.limits.app_connections = Some(2));
    let (port, other) = (proxy.free_port(), proxy.free_port());
    let (origin, twin) = (Origin::greeting("a"), Origin::greeting("a"));
    let mut second = tcp_app(other, origin.address);
    second.name = "second".parse().unwrap();
    let nodes =
        [Node::new(1, vec![tcp_app(port, origin.address), second]), Node::new(2, vec![tcp_app(port, twin.address)])];
    proxy.publish_and_open(&nodes, port);
    proxy.settle();
    let held = [proxy.connect(port), proxy.connect(port)];
    held.iter().for_each(|client| drop(read_exactly(client, 1)));
    assert!(read_all(&proxy.connect(port)).unwrap_or_default().is_empty(), "the third client is refused");
    assert_eq!(greeted_by(&proxy, other), 'a');
}

#[test]
fn drain_lets_connections_finish_and_closes_ports() {
    let mut proxy = TestProxy::new();
    let (port, origin) = (proxy.free_port(), Origin::echo());
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    let mut client = proxy.connect(port);
    client.write_all(b"x").unwrap();
    read_exactly(&client, 1);
    let drained = proxy.drain(HOUR);
    thread::sleep(Duration::from_millis(1200));
    assert!(TcpStream::connect(proxy.address(port)).is_ok(), "the port stays open until the connection has ended");
    client.write_all(b"last words").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_all(&client).unwrap(), b"last words");
    until("the port closes", || proxy.listeners.get().is_empty());
    assert!(TcpStream::connect(proxy.address(port)).is_err());
    assert_eq!(drained.recv_timeout(SOON).unwrap(), 0);
}

#[test]
fn drain_cuts_open_connections_at_deadline() {
    let mut proxy = TestProxy::new();
    let (port, origin) = (proxy.free_port(), Origin::echo());
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    proxy.settle();
    let clients = [proxy.connect(port), proxy.connect(port)];
    for mut client in &clients {
        client.write_all(b"x").unwrap();
        read_exactly(client, 1);
    }
    let (began, deadline) = (Instant::now(), Duration::from_millis(300));
    assert_eq!(proxy.drain(deadline).recv_timeout(SOON).unwrap(), 2);
    assert!(began.elapsed() >= deadline);
    promise::time("drain with a deadline of 300 ms", began.elapsed(), Duration::from_secs(3));
    assert!(clients.iter().all(is_ended));
}

/// Returns the states (the kernel's numbers) of this machine's sockets that are connected to `remote`. Leaves out
/// closed connections, which the kernel remembers for a while.
fn states_towards(remote: SocketAddr) -> Vec<u8> {
    const TIME_WAIT: u8 = 6;
    let SocketAddr::V4(remote) = remote else { panic!("{remote}") };
    let wanted = format!("{:08X}:{:04X}", u32::from_le_bytes(remote.ip().octets()), remote.port());
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let lines = table.lines().filter(|line| line.contains(&wanted));
    let lines = lines.map(|line| line.split_whitespace().collect::<Vec<_>>()).filter(|words| words[2] == wanted);
    lines.map(|words| u8::from_str_radix(words[3], 16).unwrap()).filter(|state| *state != TIME_WAIT).collect()
}

/// The state of a socket that has half-closed while its last bytes still wait.
const FIN_WAIT: [u8; 1] = [4];
/// A number of bytes that exceeds a small receive buffer, but fits into the sender's buffer.
const WAITING_BYTES: usize = 1_000_000;

/// Opens a connection with a small receive buffer.
fn connect_with_small_buffer(address: SocketAddr) -> TcpStream {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(8 * 1024).unwrap();
    socket.connect(&address.into()).unwrap();
    let stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream
}

#[test]
fn backend_bytes_arrive_although_client_sends_more() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let origin = Origin::start(|mut stream| drop(stream.write_all(&[7; WAITING_BYTES])));
    let pools = proxy.publish(&[Node::new(1, vec![tcp_app(port, origin.address)])]);
    proxy.until_bound(port);
    let mut client = connect_with_small_buffer(proxy.address(port));
    until("the half-close is forwarded", || states_towards(client.local_addr().unwrap()) == FIN_WAIT);
    // The backend has closed its socket, so its kernel replies to this byte with a reset.
    client.write_all(b"x").unwrap();
    until("the reset has arrived", || proxy.counters.bytes_in.get() == 1 && states_towards(origin.address).is_empty());
    assert_eq!(read_all(&client).map(|bytes| bytes.len()).unwrap(), WAITING_BYTES);
    drop(client);
    proxy.until_all_closed();
    assert_eq!(proxy.counters.broken.get(), 0);
    let load = pools.loads().next().unwrap();
    assert_eq!(load.failures.load(Ordering::SeqCst), 0);
}

#[test]
fn client_bytes_arrive_although_backend_sends_more() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (go_on, gone_on) = std::sync::mpsc::channel::<()>();
    let (said, heard) = std::sync::mpsc::channel();
    let gone_on = std::sync::Mutex::new(gone_on);
    let origin = Origin::start(move |mut stream| {
        let wait = || gone_on.lock().unwrap().recv();
        let _ = wait().map(|()| stream.write_all(b"banner"));
        let _ = wait().map(|()| said.send(read_all(&stream).map(|bytes| bytes.len())));
    });
    proxy.publish(&[Node::new(1, vec![tcp_app(port, origin.address)])]);
    proxy.until_bound(port);
    let mut client = proxy.connect(port);
    let address = client.local_addr().unwrap();
    client.write_all(&[7; WAITING_BYTES]).unwrap();
    drop(client);
    until("the half-close is forwarded", || states_towards(origin.address) == FIN_WAIT);
    go_on.send(()).unwrap();
    until("the reset has arrived", || proxy.counters.bytes_out.get() == 6 && states_towards(address).is_empty());
    go_on.send(()).unwrap();
    assert_eq!(heard.recv_timeout(SOON).unwrap().unwrap(), WAITING_BYTES);
    proxy.until_all_closed();
}

#[test]
fn three_silent_backends_are_tried_at_most() {
    let proxy = TestProxy::with(|config| config.timeouts.connect = Duration::from_millis(100));
    let port = proxy.free_port();
    let holes = [(); 6].map(|()| BlackHole::new());
    let nodes: Vec<Node> =
        (1..).zip(&holes).map(|(id, hole)| Node::new(id, vec![tcp_app(port, hole.address)])).collect();
    proxy.publish(&nodes);
    proxy.until_bound(port);
    assert!(read_all(&proxy.connect(port)).unwrap_or_default().is_empty());
    until("the connection is closed", || proxy.counters.connections_closed.get() == 1);
    assert_eq!((proxy.counters.connect_failures.get(), proxy.counters.retries.get()), (3, 2));
}

#[test]
fn client_reset_ends_backend_connect() {
    let proxy = TestProxy::with(|config| config.timeouts.connect = Duration::from_secs(60));
    let (port, hole) = (proxy.free_port(), BlackHole::new());
    let pools = proxy.publish(&[Node::new(1, vec![tcp_app(port, hole.address)])]);
    proxy.until_bound(port);
    let load = pools.loads().next().unwrap();
    let client = proxy.connect(port);
    until("the client waits for the silent backend", || load.active.load(Ordering::SeqCst) == 1);
    reset(client);
    until("the connection is closed", || proxy.counters.connections_closed.get() == 1);
    until("the connect is given up", || load.active.load(Ordering::SeqCst) == 0);
    assert_eq!(proxy.counters.connect_failures.get(), 0);
}

#[test]
fn client_reset_while_it_waits_for_room_is_no_failure() {
    let proxy = TestProxy::with(|config| config.hold = Duration::from_secs(60));
    let (port, origin) = (proxy.free_port(), Origin::greeting("a"));
    let mut limited = tcp_app(port, origin.address);
    limited.settings_mut().limits.connections = NonZeroU32::new(1);
    proxy.publish_and_open(&[Node::new(1, vec![limited])], port);
    proxy.settle();
    let held = proxy.connect(port);
    read_exactly(&held, 1);
    let (begun, ended) = (proxy.counters.connections.get(), proxy.counters.connections_closed.get());
    let waiting = proxy.connect(port);
    until("the client waits", || proxy.counters.connections.get() == begun + 1);
    reset(waiting);
    until("its connection is closed", || proxy.counters.connections_closed.get() == ended + 1);
    assert_eq!(proxy.counters.empty_pool.get(), 0);
}

#[test]
fn backend_at_own_listen_port_is_not_used() {
    for bind in [None, Some(IpAddr::from([0, 0, 0, 0]))] {
        let proxy = TestProxy::with(|config| {
            config.bind = bind.map_or_else(|| config.bind.clone(), |ip| vec![ip]);
            // Limit the connections, so that a proxy that connects to itself cannot use up the file descriptors of
            // other tests.
            config.limits.connections = Some(50);
        });
        let (port, good) = (proxy.free_port(), Origin::greeting("g"));
        let mut node = Node::new(1, vec![tcp_app(port, proxy.address(port))]);
        node.ip = proxy.ip;
        proxy.publish(std::slice::from_ref(&node));
        proxy.until_bound(port);
        assert!(read_all(&proxy.connect(port)).unwrap_or_default().is_empty());
        proxy.until_all_closed();
        assert_eq!(proxy.counters.connections.get(), 1, "the proxy has connected to itself");
        proxy.publish(&[node, Node::new(2, vec![tcp_app(port, good.address)])]);
        until("the good backend is in use", || proxy.connect(port).read(&mut [0]).is_ok_and(|count| count == 1));
        assert!((0..4).all(|_| greeted_by(&proxy, port) == 'g'));
    }
}

#[test]
fn slow_client_gets_backend_of_newest_pool() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (a, b) = (Origin::greeting("a"), Origin::greeting("b"));
    let mut named = tcp_app(port, closed_address());
    (named.name, named.domains) = ("named".parse().unwrap(), vec!["a.example".parse().unwrap()]);
    let nodes = |app_at| [Node::new(1, vec![named.clone()]), Node::new(2, vec![tcp_app(port, app_at)])];
    proxy.publish(&nodes(a.address));
    proxy.until_bound(port);
    let mut slow = proxy.connect(port);
    until("the client is accepted", || proxy.counters.connections.get() == 1);
    proxy.publish(&nodes(b.address));
    let by_other = || {
        let mut other = proxy.connect(port);
        other.write_all(b"no hello").unwrap();
        read_exactly(&other, 1)
    };
    until("other clients go to b", || by_other() == b"b");
    slow.write_all(b"no hello").unwrap();
    assert_eq!(read_exactly(&slow, 1), b"b");
}

#[test]
fn retry_uses_newest_pool() {
    let proxy = TestProxy::with(|config| {
        config.workers = 1;
        config.timeouts.connect = SAFE_TIMEOUT;
    });
    let port = proxy.free_port();
    let (a, b, hole) = (Origin::greeting("a"), Origin::greeting("b"), BlackHole::new());
    let at = |id, address| Node::new(id, vec![tcp_app(port, address)]);
    let pools = proxy.publish(&[at(1, a.address), at(2, hole.address)]);
    proxy.until_bound(port);
    let into_hole = &pools.endpoints.iter().find(|((_, address), _)| *address == hole.address).unwrap().1.load;
    let mut client = proxy.connect(port);
    until("a client waits for the silent backend", || {
        let is_stuck = into_hole.active.load(Ordering::SeqCst) > 0;
        if !is_stuck && is_greeted(&client) {
            client = proxy.connect(port);
        }
        is_stuck
    });
    proxy.publish(&[at(1, a.address).with_state(AppState::Draining), at(2, hole.address), at(3, b.address)]);
    assert_eq!(read_exactly(&client, 1), b"b");
}

/// Whether bytes have arrived.
fn is_greeted(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    let is_greeted = stream.peek(&mut [0]).is_ok_and(|count| count > 0);
    stream.set_nonblocking(false).unwrap();
    is_greeted
}

#[test]
fn port_released_by_other_balancer_opens_soon() {
    let proxy = TestProxy::new();
    let holder = TestProxy::with(|config| config.bind = vec![proxy.ip]);
    let origin = Origin::greeting("a");
    let waits = (0..8).map(|_| {
        let port = proxy.free_port();
        let offer = [Node::new(1, vec![tcp_app(port, origin.address)])];
        holder.publish(&offer);
        holder.until_bound(port);
        proxy.publish(&offer);
        until("the port is reported as taken", || proxy.report(port).is_some_and(|report| report.error.is_some()));
        holder.publish(&[]);
        let since = Instant::now();
        until("the port opens", || proxy.report(port).is_some_and(|report| report.error.is_none()));
        since.elapsed()
    });
    // Judge only the fastest opening, because a busy machine may delay most of them.
    promise::time("fastest opening of a released port", waits.min().unwrap(), Duration::from_millis(50));
}

#[test]
fn urgent_bytes_stay_in_the_stream() {
    let proxy = TestProxy::new();
    let (port, origin) = (proxy.free_port(), Origin::echo());
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    for bytes in [10, 400_000] {
        let mut client = proxy.connect(port);
        let mut reader = client.try_clone().unwrap();
        let reading = thread::spawn(move || {
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).unwrap();
            bytes
        });
        let mut sent = Vec::new();
        for letter in *b"abc" {
            client.write_all(&vec![letter; bytes]).unwrap();
            // Send the urgent byte at the end of a write, so that it may be the last byte of one of the proxy's reads.
            socket2::SockRef::from(&client).send_out_of_band(b"!").unwrap();
            sent.extend(std::iter::repeat_n(letter, bytes).chain(*b"!"));
        }
        client.write_all(b"end").unwrap();
        sent.extend(b"end");
        client.shutdown(Shutdown::Write).unwrap();
        let read = reading.join().unwrap();
        assert!(read == sent, "{} of {} bytes", read.len(), sent.len());
    }
}
