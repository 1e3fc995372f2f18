//! UDP through real balancer and backend processes, with dnsmasq as a DNS server.

use std::collections::{BTreeMap, HashMap};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use support::crowd::UdpClients;
use support::node::{Cluster, Node};
use support::{PATIENCE, eventually, eventually_within, free_port, promise, require, short_or_full};

/// A dnsmasq process whose TXT record for `who.test` is its name.
struct Dns {
    port: u16,
    child: Child,
}

impl Dns {
    /// Starts dnsmasq and waits until it answers.
    fn start(name: &str) -> Self {
        // The kernel gives this port to no client, so a test can open it again after dnsmasq has exited.
        let port = free_port();
        let child = require::command("dnsmasq")
            .args(["--no-daemon", "--no-resolv", "--no-hosts", "--conf-file=/dev/null", "--pid-file=", "--user=root"])
            .args(["--listen-address=127.0.0.1", "--bind-interfaces", "--log-facility=-", "--local-ttl=0"])
            .arg(format!("--port={port}"))
            .arg(format!("--txt-record=who.test,{name}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mut dns = Self { port, child };
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.connect(("127.0.0.1", port)).unwrap();
        client.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        eventually("dnsmasq answers", || {
            assert_eq!(dns.child.try_wait().unwrap(), None, "dnsmasq has ended");
            client.send(&question(7)).is_ok() && client.recv(&mut [0; 512]).is_ok_and(|length| length > 0)
        });
        dns
    }

    fn spec(&self, listen: SocketAddr) -> String {
        format!("dns:{}/udp,listen={}", self.port, listen.port())
    }
}

impl Drop for Dns {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Makes a query for the TXT record of `who.test`.
fn question(id: u16) -> Vec<u8> {
    let header = [0x01, 0x00, 0, 1, 0, 0, 0, 0, 0, 0];
    [&id.to_be_bytes()[..], &header, b"\x03who\x04test\x00", &[0, 16, 0, 1]].concat()
}

/// Returns the server's name, the last byte of an answer. `None` if the answer belongs to another query.
fn text(id: u16, answer: &[u8]) -> Option<char> {
    assert_eq!((answer[2] & 0x80, answer[3] & 0xf, answer[7]), (0x80, 0, 1), "{answer:x?}");
    (answer[..2] == id.to_be_bytes()).then(|| char::from(answer[answer.len() - 1]))
}

/// Returns a number that no earlier round of queries had.
fn new_round() -> u16 {
    static ROUNDS: AtomicU16 = AtomicU16::new(0);
    ROUNDS.fetch_add(1, Ordering::SeqCst)
}

fn ask_all(crowd: &mut UdpClients, clients: Range<u32>) -> HashMap<u32, char> {
    // Each query of a round has its own id, and the next round has other ids.
    let round = new_round().wrapping_mul(9973);
    let id = |client: u32| round.wrapping_add(u16::try_from(client).unwrap());
    crowd.ask_all(clients, |client| question(id(client)), |client, answer| text(id(client), answer))
}

fn counts(answers: &HashMap<u32, char>) -> BTreeMap<char, usize> {
    let mut counts = BTreeMap::new();
    answers.values().for_each(|name| *counts.entry(*name).or_default() += 1);
    counts
}

#[test]
#[ignore = "needs dnsmasq and dig"]
fn each_udp_client_keeps_its_server() {
    let clients: u32 = short_or_full(1500, 10_000);
    require::descriptors(2 * u64::from(clients));
    let cluster = Cluster::new();
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", "[lb.limits]\nudp-flows = 12000\n[lb.timeouts]\nudp-idle = \"5m\"\n");
    let servers = ["a", "b", "c"].map(Dns::start);
    let mut backends: Vec<_> = ["na", "nb", "nc"]
        .iter()
        .zip(&servers)
        .map(|(name, dns)| cluster.backend(name, &[&dns.spec(listen)]))
        .collect();
    lb.wait_ready_backends("dns", 3);

    let dig = require::command("dig")
        .args([format!("@{}", listen.ip()), "-p".to_owned(), listen.port().to_string()])
        .args(["+short", "+tries=1", "+timeout=20", "TXT", "who.test"])
        .output()
        .unwrap();
    let output = String::from_utf8(dig.stdout).unwrap();
    assert!(["\"a\"", "\"b\"", "\"c\""].contains(&output.trim_end()), "{output}");

    let mut crowd = UdpClients::new(listen);
    let first = ask_all(&mut crowd, 0..clients);
    let third = clients as usize / 3;
    assert!(counts(&first).values().all(|count| (third - 1..=third + 2).contains(count)), "{:?}", counts(&first));
    for _ in 0..2 {
        assert!(ask_all(&mut crowd, 0..clients) == first, "clients have changed their server");
    }
    let full = r#"scrimp_udp_dropped_total{reason="full"}"#;
    assert_eq!((lb.metric("scrimp_udp_flows_open"), lb.metric(full)), (Some(f64::from(clients + 1)), Some(0.0)));

    // One backend is stopped: its clients change to the others, all other clients keep their server.
    assert!(backends.remove(0).end().success());
    lb.wait_ready_backends("dns", 2);
    let next = ask_all(&mut crowd, 0..clients);
    assert!(next.iter().all(|(client, name)| *name != 'a' && (first[client] == 'a' || first[client] == *name)));
    // Another server is killed. The kernel reports its port as unreachable, and its clients change too.
    let [_a, mut b, _c] = servers;
    b.child.kill().unwrap();
    b.child.wait().unwrap();
    let last = ask_all(&mut crowd, 0..clients);
    assert!(last.values().all(|name| *name == 'c'), "{:?}", counts(&last));
    println!("{} KiB resident with {clients} flows", lb.resident_kib());
}

/// Queries the server's name from a port that no other query had, as resolvers do. Returns `None` if the balancer
/// counts the query as lost. `losses` is its count before this query, and is updated.
fn ask_once(lb: &Node, listen: SocketAddr, losses: &mut f64) -> Option<char> {
    // With port 0, the kernel could repeat a port whose flow still leads to the dead server.
    let client = UdpSocket::bind(("127.0.0.1", free_port())).unwrap();
    client.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    client.send_to(&question(7), listen).unwrap();
    let metrics = ["scrimp_connect_failures_total", r#"scrimp_udp_dropped_total{reason="no-backend"}"#];
    eventually_within(PATIENCE, "the query is answered or lost", String::new, || {
        let mut answer = [0; 512];
        if let Ok(length) = client.recv(&mut answer) {
            return Some(text(7, &answer[..length]));
        }
        let counted = metrics.iter().map(|name| lb.metric(name).unwrap()).sum();
        (counted > std::mem::replace(losses, counted)).then_some(None)
    })
}

#[test]
#[ignore = "needs dnsmasq"]
fn dead_server_costs_one_query() {
    let cluster = Cluster::new();
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", "");
    let [first, second] = ["a", "b"].map(Dns::start);
    let _backends = [("na", &first), ("nb", &second)].map(|(name, dns)| cluster.backend(name, &[&dns.spec(listen)]));
    lb.wait_ready_backends("dns", 2);
    let mut losses = 0.0;
    let mut ask = || ask_once(&lb, listen, &mut losses);
    let answers: Vec<Option<char>> = (0..20).map(|_| ask()).collect();
    assert!(answers.contains(&Some('a')) && answers.contains(&Some('b')), "{answers:?}");
    drop(second);
    let began = Instant::now();
    let answers: Vec<Option<char>> = (0..40).map(|_| ask()).collect();
    let lost = answers.iter().filter(|answer| answer.is_none()).count();
    // One more query tries the dead server after each backoff: after 1 s, 3 s, 7 s and so on.
    let pauses = (began.elapsed().as_secs() + 1).ilog2() as usize;
    assert!(lost <= 1 + pauses, "{lost} queries lost: {answers:?}");
    // If all servers are dead, queries still reach the first that comes back.
    let port = first.port;
    drop(first);
    assert!((0..5).all(|_| ask().is_none()));
    let back = UdpSocket::bind(("127.0.0.1", port)).unwrap();
    back.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
    eventually("a query arrives at the restarted server", || {
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&question(7), listen).unwrap();
        back.recv(&mut [0; 512]).is_ok()
    });
}

#[test]
#[ignore = "needs dnsmasq"]
fn health_check_takes_out_silent_and_missing_servers() {
    let cluster = Cluster::new();
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", "");
    let (first, second) = (Dns::start("a"), Dns::start("b"));
    let _first = cluster.backend("na", &[&first.spec(listen)]);
    let backend = cluster.backend("nb", &[&(second.spec(listen) + ",health=dns")]);
    lb.wait_ready_backends("dns", 2);
    let signal = |signal| kill_process(Pid::from_child(&second.child), signal).unwrap();
    signal(Signal::STOP);
    lb.wait_ready_backends("dns", 1);
    signal(Signal::CONT);
    lb.wait_ready_backends("dns", 2);
    let reason = format!("no program has UDP port {}", second.port);
    drop(second);
    backend.wait_json("/v1/apps", &reason, |apps| apps.to_string().contains(&reason));
    lb.wait_ready_backends("dns", 1);
}

/// Starts a server that replies to each datagram with its name and the datagram. Returns its port.
fn echo_server(name: u8) -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    thread::spawn(move || {
        let mut buffer = [0; 2048];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&[&[name], &buffer[..length]].concat(), from);
        }
    });
    port
}

/// Sends a datagram from each client and returns the names of the servers that replied.
fn ask_echo(crowd: &mut UdpClients, clients: Range<u32>) -> HashMap<u32, u8> {
    let round = new_round();
    let question = |client: u32| [&round.to_be_bytes()[..], &client.to_be_bytes()].concat();
    crowd.ask_all(clients, question, |client, answer| {
        assert_eq!(answer[3..], client.to_be_bytes(), "the answer belongs to another client");
        (answer[1..3] == round.to_be_bytes()).then_some(answer[0])
    })
}

#[test]
fn flood_of_new_sources_keeps_known_flows() {
    const FLOWS: u32 = 1000;
    /// Time limit for the flood. On two idle cores the full size takes 3 s.
    const FLOOD_MAX: Duration = Duration::from_secs(60);
    /// Promised time for 100 queries of known clients. A lost query is resent after 300 ms.
    const ROUND_MAX: Duration = Duration::from_secs(5);
    let sources: u32 = short_or_full(100_000, 1_000_000);
    let cluster = Cluster::new();
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", &format!("[lb.limits]\nudp-flows = {FLOWS}\n[lb.timeouts]\nudp-idle = \"5m\"\n"));
    let specs = b"ab".map(|name| format!("echo:{}/udp,listen={}", echo_server(name), listen.port()));
    let _backends: Vec<_> =
        ["na", "nb"].iter().zip(&specs).map(|(name, spec)| cluster.backend(name, &[spec])).collect();
    lb.wait_ready_backends("echo", 2);
    let metric = |name: &str| eventually_within(PATIENCE, name, String::new, || lb.metric(name));
    let flows = || metric("scrimp_udp_flows_total");
    let full = || metric(r#"scrimp_udp_dropped_total{reason="full"}"#);

    // A client is known once it has sent a second datagram after a reply. Half of the known clients stay silent during
    // the flood.
    let mut known = [UdpClients::new(listen), UdpClients::new(listen)];
    let first: Vec<HashMap<u32, u8>> = known.iter_mut().map(|crowd| ask_echo(crowd, 0..100)).collect();
    for (crowd, first) in known.iter_mut().zip(&first) {
        assert!(ask_echo(crowd, 0..100) == *first);
    }
    let [mut known, mut silent] = known;
    // Fill the table of flows before memory is measured.
    let mut strangers = UdpClients::new(listen);
    ask_echo(&mut strangers, 1000..1000 + FLOWS - 200);
    let (before, begun, start) = (lb.resident_kib(), flows(), Instant::now());
    let (mut rounds, mut longest) = (0, Duration::ZERO);
    thread::scope(|scope| {
        let flood = scope.spawn(|| {
            for number in 0..sources {
                strangers.send(100_000 + number, b"flood");
                if start.elapsed() > FLOOD_MAX {
                    return number;
                }
            }
            sources
        });
        while rounds == 0 || !flood.is_finished() {
            let round = Instant::now();
            assert!(ask_echo(&mut known, 0..100) == first[0], "a known flow changed its server");
            longest = longest.max(round.elapsed());
            rounds += 1;
        }
        let sent = flood.join().unwrap();
        assert_eq!(sent, sources, "datagrams of the flood sent within {FLOOD_MAX:?}");
    });
    let (after, lasted, new) = (lb.resident_kib(), start.elapsed(), flows());
    println!(
        "flood {lasted:?}; known clients: {rounds} rounds of 100, the longest {longest:?}; {before} KiB before, \
         {after} KiB after; {} new flows, {} datagrams dropped because the table was full",
        new - begun,
        full(),
    );
    assert!(full() > 0.0);
    promise::time("answers for 100 known clients", longest, ROUND_MAX);
    promise::at_most("growth of the balancer", after.saturating_sub(before) as f64, 4096.0, "KiB");
    assert!(metric("scrimp_udp_flows_open") <= f64::from(FLOWS));
    // If the balancer had forgotten the silent flows, it would now assign servers in turn.
    assert!(ask_echo(&mut silent, 0..100) == first[1], "a silent flow changed its server");
}
