//! The memory that clients can make a balancer hold, and the other limits that clients share.

mod backends;
mod load;
mod site;

use std::io::Write as _;
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use site::{ATTACKER, AttackedSite, VISITOR, http2_start};
use support::frames::{Client, END_HEADERS, END_STREAM, HEADERS, request};
use support::node::Cluster;
use support::{Origin, Wire, connect_from, eventually, is_ended, ok, tls};

const MIB: u64 = 1 << 20;

/// Opens a connection from the attacker that holds about 50 KB: its head is long and never ends.
fn unfinished_head(site: &AttackedSite) -> TcpStream {
    let mut stream = connect_from(ATTACKER, site.web).unwrap();
    let _ = write!(stream, "GET / HTTP/1.1\r\nhost: a.example\r\ncookie: {}", "x".repeat(31_000));
    stream
}

#[test]
fn status_names_a_shortage_of_memory_until_it_ends() {
    let site = AttackedSite::start(false, "", "");
    site.set_budget(16 * MIB);
    let mut visitor = connect_from(VISITOR, site.web).unwrap();
    assert_eq!(tls::get(&mut visitor, "a.example", "/").unwrap().1, "welcome");
    let attack: Vec<TcpStream> = (0..500).map(|_| unfinished_head(&site)).collect();
    site.lb.wait_problem(&["memory is short", "16 MiB", &ATTACKER.to_string(), "raise lb.limits.memory"]);
    assert_eq!(tls::get(&mut visitor, "a.example", "/").unwrap().1, "welcome", "the oldest connection stays");
    assert!(site.lb.metric("scrimp_shed_total{reason=\"memory\"}").unwrap() > 0.0);
    assert!(site.lb.metric("scrimp_client_memory_bytes").unwrap() > (8 * MIB) as f64);
    drop((attack, visitor));
    site.lb.wait_json("/v1/status", "all memory is free", |status| status["memory"]["used_bytes"] == 0);
    site.lb.wait_no_problem();
}

#[test]
fn lower_budget_applies_to_open_connections() {
    let site = AttackedSite::start(false, "", "");
    site.set_budget(64 * MIB);
    let attack: Vec<TcpStream> = (0..500).map(|_| unfinished_head(&site)).collect();
    let used = || site.lb.json("/v1/status")["memory"]["used_bytes"].as_u64().unwrap();
    eventually("the heads are counted", || used() > 20 * MIB);
    assert!(!attack.iter().any(is_ended));
    site.set_budget(16 * MIB);
    eventually("connections are closed", || used() <= 16 * MIB && attack.iter().any(is_ended));
    assert_eq!(site.lb.metric("scrimp_client_memory_limit_bytes"), Some((16 * MIB) as f64));
}

#[test]
fn crowd_of_visitors_replaces_idle_connections_only() {
    let site = AttackedSite::start(false, "workers = 1", "");
    site.set_budget(16 * MIB);
    // Each idle visitor takes less memory than the busy client. Together they take three quarters of the budget.
    let visit = |number: u32| Client::new(connect_from(Ipv4Addr::from(0x7f01_0001 + number), site.web).unwrap());
    let mut busy = visit(0);
    (1..40).step_by(2).for_each(|stream| busy.post(stream, "/hang", &[("content-length", "1")]));
    let mut crowd: Vec<Client> = (1..210).map(visit).collect();
    eventually("an idle connection is closed", || {
        // Connections are closed only after they have been idle for 1 s.
        drop(visit(999));
        crowd[0].read(Duration::from_millis(100));
        !crowd[0].goaways.is_empty()
    });
    assert!(busy.is_alive());
    assert_eq!(site.lb.metric("scrimp_shed_total{reason=\"memory\"}"), Some(0.0));
}

#[test]
#[ignore = "needs root in a mount namespace"]
fn default_budget_is_a_quarter_of_the_machine() {
    let mut cluster = Cluster::new();
    let machine = fs::read_to_string("/proc/meminfo").unwrap();
    let (_, rest) = machine.split_once('\n').unwrap();
    let file = cluster.path("meminfo");
    fs::write(&file, format!("MemTotal: 524288 kB\n{rest}")).unwrap();
    let script = format!("mount --bind {} /proc/meminfo && exec \"$@\"", file.display());
    cluster.under = ["unshare", "--mount", "sh", "-c", &script, "sh"].map(String::from).to_vec();
    let lb = cluster.balancer("lb", "");
    assert_eq!(lb.wait_ready().json("/v1/status")["memory"]["limit_bytes"], 128 * MIB);
}

/// Opens `count` connections to a TLS port that send `bytes` and nothing more. Checks that a visitor is served, whose own
/// handshake began first if `is_early`.
fn stall_handshakes(count: u32, source: impl Fn(u32) -> [u8; 4], bytes: &[u8], is_early: bool) {
    // Use one worker: with several, handshakes do not begin in the order of their connections.
    let site = AttackedSite::start(true, "workers = 1", "connections = 100");
    let early = is_early.then(|| connect_from(VISITOR, site.web).unwrap());
    let stall = |number| {
        let mut stream = connect_from(source(number), site.web).unwrap();
        let _ = stream.write_all(bytes);
        stream
    };
    let stalled: Vec<TcpStream> = (0..count).map(stall).collect();
    eventually("handshakes are at their limit", || stalled.iter().any(is_ended));
    let visitor = early.unwrap_or_else(|| connect_from(VISITOR, site.web).unwrap());
    let mut visitor = tls::handshake(visitor, &tls::any_client(), Some("a.example")).unwrap();
    assert_eq!(tls::get(&mut visitor, "a.example", "/").unwrap().1, "welcome");
    assert!(!stalled.last().is_some_and(is_ended), "the newest handshake stays");
    site.lb.wait_problem(&["too many connections", "TLS handshakes", "lb.limits.connections"]);
}

#[test]
fn silent_address_locks_no_https_client_out() {
    stall_handshakes(60, |_| ATTACKER.octets(), b"", false);
}

#[test]
fn unfinished_hellos_of_many_addresses_lock_no_https_client_out() {
    stall_handshakes(90, |number| [127, 1, 0, number as u8 + 1], &[22, 3, 1, 2, 0, 1], false);
}

#[test]
fn slow_handshake_outlasts_newer_ones_of_a_busy_address() {
    stall_handshakes(90, |_| ATTACKER.octets(), b"", true);
}

/// Opens `connections` HTTP/2 connections with a window of 0, and requests 100 compressed pages on each. Checks that
/// `visitor` gets a compressed page.
fn hold_encoders(coding: &str, connections: usize, budget: u64, visitor: Ipv4Addr) {
    let site = AttackedSite::start(false, "workers = 1", "");
    site.set_budget(budget);
    let answered = || site.lb.metric("scrimp_http_responses_total{class=\"2xx\"}").unwrap() as usize;
    let mut bytes = http2_start(0);
    let head = request("GET", "/page", &[("accept-encoding", coding)]);
    bytes.extend(site::on_each_stream(HEADERS, END_HEADERS | END_STREAM, &head));
    let attack: Vec<TcpStream> = (0..connections).map(|_| connect_from(ATTACKER, site.web).unwrap()).collect();
    attack.iter().for_each(|mut stream| stream.write_all(&bytes).unwrap());
    eventually("all responses have begun", || answered() >= 100 * connections);
    // A site that overloads its worker gets no compression either. This test is about memory, so wait until that has ended.
    site.wait_until_idle();

    let mut client = Client::new(connect_from(visitor, site.web).unwrap());
    client.send(HEADERS, END_HEADERS | END_STREAM, 1, head);
    let page = client.response(1);
    assert_eq!((page.field("content-encoding"), page.is_complete), (Some(coding), true));
}

#[test]
fn one_connection_does_not_end_compression() {
    hold_encoders("gzip", 1, 128 * MIB, ATTACKER);
}

#[test]
fn one_address_does_not_end_compression() {
    hold_encoders("zstd", 4, 32 * MIB, VISITOR);
}

#[test]
fn addresses_take_turns_in_the_queue_of_an_application() {
    const QUEUED: usize = 200;
    let served = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&served);
    // Responds with the number of earlier requests.
    let origin = Origin::http(move |_| {
        thread::sleep(Duration::from_millis(30));
        Some(ok(&count.fetch_add(1, Ordering::SeqCst).to_string()))
    });
    let cluster = Cluster::new();
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", "hold = \"1m\"\nworkers = 1"));
    let _backend = cluster.backend("one", &[&format!("web:{},listen={},connections=1", origin.port(), listen.port())]);
    lb.wait_ready_backends("web", 1);
    let ask = |source| {
        let mut wire = Wire::new(connect_from(source, listen).unwrap());
        wire.send("GET / HTTP/1.1\r\nhost: a.example\r\n\r\n");
        wire
    };
    let _attack: Vec<Wire> = (0..QUEUED).map(|_| ask(ATTACKER)).collect();
    eventually("all requests have arrived", || lb.metric("scrimp_http_requests_total") >= Some(QUEUED as f64));
    let mut visitor = ask(VISITOR);
    let before = served.load(Ordering::SeqCst);
    let ahead = visitor.response().text().parse::<usize>().unwrap().saturating_sub(before);
    assert!(ahead < QUEUED / 2, "the visitor has waited for {ahead} requests of another address");
}
