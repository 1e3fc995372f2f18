//! Clusters on several hosts, which are network namespaces connected by a switch.

mod unreachable;

use std::collections::{BTreeSet, VecDeque};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use support::hosts::{APP_PORT, GOSSIP_PORT, Lab, MemberView};
use support::node::{http_get, run};
use support::{eventually, eventually_within, node, promise, short_or_full};

/// Time within which the status of a node reports a mistake, and within which it clears one that was fixed.
const NAMED_WITHIN: Duration = Duration::from_secs(10);
/// Delay between the requests of a client that sends continuously.
const ASK_PAUSE: Duration = Duration::from_millis(10);

/// Waits until the node on `host` has a problem with all `fragments`, and promises [`NAMED_WITHIN`] for that.
#[track_caller]
fn wait_named(lab: &Lab, host: &str, fragments: &[&str]) {
    let began = Instant::now();
    lab.node(host).wait_problem(fragments);
    promise::time(&format!("{host} names \"{}\"", fragments[0]), began.elapsed(), NAMED_WITHIN);
}

/// Waits until the node on `host` has no problem, and promises [`NAMED_WITHIN`] for that.
#[track_caller]
fn wait_well(lab: &Lab, host: &str) {
    let began = Instant::now();
    lab.node(host).wait_no_problem();
    promise::time(&format!("{host} has no problem left"), began.elapsed(), NAMED_WITHIN);
}

fn wait_members(lab: &Lab, host: &str, what: &str, condition: impl Fn(&[MemberView]) -> bool) {
    let context = || format!("{host} sees {:?}", lab.members(host));
    eventually_within(Duration::from_secs(30), what, context, || condition(&lab.members(host)).then_some(()));
}

/// Sends a request from the client's host. Returns the name of the host that served it, or `None` without a response.
fn ask(lab: &Lab) -> Option<String> {
    let lb = lab.at("lb", 80);
    let (status, text) = lab.inside("client", || http_get(lb, "localhost", "/")).ok()?;
    (status == 200).then(|| text.rsplit(' ').next().unwrap_or_default().trim().to_owned())
}

/// Sends `count` requests. Checks that `host` serves each, and that the balancer tries no other backend first.
#[track_caller]
fn assert_only_tried(lab: &Lab, host: &str, count: usize) {
    let retries = || lab.node("lb").metric("scrimp_retries_total").unwrap();
    let before = retries();
    for _ in 0..count {
        assert_eq!(ask(lab).as_deref(), Some(host));
    }
    assert_eq!(retries() as u64, before as u64, "requests still wait for another backend than {host}");
}

fn wait_answers(lab: &Lab, hosts: &[&str]) {
    let mut seen = BTreeSet::new();
    eventually(&format!("answers from {hosts:?}"), || {
        seen.extend(ask(lab));
        hosts.iter().all(|host| seen.contains(*host))
    });
}

fn unplugged_host_fails_no_request(is_ipv6: bool) {
    let mut lab = Lab::new(&["lb", "web1", "web2", "client"], is_ipv6);
    // The seed shows each node which of its addresses reaches the others.
    lab.cluster.seed = lab.at("lb", GOSSIP_PORT).to_string();
    lab.start("lb", "lb", &[]);
    lab.start_backend("web1", &["web"], &[]);
    lab.start_backend("web2", &["web"], &[]);
    for host in ["lb", "web1", "web2"] {
        wait_members(&lab, host, "all three nodes, at addresses that the others can reach", |members| {
            let is_there = |name: &str| {
                let address = lab.at(name, GOSSIP_PORT).to_string();
                members.iter().any(|seen| seen.name == name && seen.address == address && seen.state == "alive")
            };
            ["lb", "web1", "web2"].into_iter().all(is_there)
        });
    }
    wait_answers(&lab, &["web1", "web2"]);
    // Unplug one host. Connection attempts to it get no reply, but no request fails.
    lab.plug("web1", "down");
    let pulled = Instant::now();
    while pulled.elapsed() < Duration::from_secs(4) {
        assert_eq!(ask(&lab).as_deref(), Some("web2"));
        std::thread::sleep(ASK_PAUSE);
    }
    wait_members(&lab, "lb", "web1 is down", |members| {
        members.iter().any(|seen| seen.name == "web1" && seen.state == "down")
    });
    assert_only_tried(&lab, "web2", 10);
    // Plug it in again. It returns without help.
    lab.plug("web1", "up");
    wait_answers(&lab, &["web1", "web2"]);
}

#[test]
#[ignore = "needs namespaces"]
fn unplugged_ipv4_host_fails_no_request() {
    unplugged_host_fails_no_request(false);
}

#[test]
#[ignore = "needs namespaces"]
fn unplugged_ipv6_host_fails_no_request() {
    unplugged_host_fails_no_request(true);
}

/// Returns the spec of an application with so many domains that its offer does not fit a datagram. The backend sends
/// it over TCP.
fn large_offer() -> String {
    let domains: String = (0..100).map(|number| format!(",domain=site-{number}.example.com")).collect();
    format!("web,domain=localhost{domains}")
}

#[test]
#[ignore = "needs namespaces and nft"]
fn closed_gossip_port_for_tcp_is_reported() {
    let mut lab = Lab::new(&["lb", "web"], false);
    lab.filter("lb", &[format!("tcp dport {GOSSIP_PORT} drop")]);
    lab.start("lb", "lb", &[]);
    lab.start_backend("web", &[&large_offer()], &[]);
    let fix = "allow TCP port 7377 from the backends to the balancers";
    wait_named(&lab, "lb", &["cannot fetch the offer of web at", &lab.at("web", GOSSIP_PORT).to_string(), fix]);
    wait_named(&lab, "web", &["balancer lb cannot fetch the applications of this node", fix]);
    lab.filter("lb", &[]);
    wait_well(&lab, "lb");
    wait_well(&lab, "web");
}

#[test]
#[ignore = "needs namespaces"]
fn silent_connections_do_not_hide_a_large_offer() {
    let mut lab = Lab::new(&["lb", "web", "client"], false);
    lab.start("lb", "lb", &[]);
    let (target, stop, opened) =
        (lab.at("lb", GOSSIP_PORT), Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let crowd = lab.spawn("client", {
        let (stop, opened) = (Arc::clone(&stop), Arc::clone(&opened));
        move || {
            let mut silent = VecDeque::new();
            while !stop.load(Ordering::Relaxed) {
                silent.extend(TcpStream::connect_timeout(&target, Duration::from_millis(200)));
                opened.store(silent.len(), Ordering::Relaxed);
                if silent.len() > 300 {
                    silent.pop_front();
                }
                std::thread::sleep(Duration::from_millis(short_or_full(5, 1)));
            }
        }
    });
    eventually("a crowd of silent connections", || opened.load(Ordering::Relaxed) >= 200);
    lab.start_backend("web", &[&large_offer()], &[]);
    wait_answers(&lab, &["web"]);
    stop.store(true, Ordering::Relaxed);
    crowd.join().unwrap();
}

/// Sends `POST /v1/reload` to the node on `host` and returns the response.
fn reload(lab: &Lab, host: &str) -> String {
    let admin = format!("unix:{}", lab.node(host).socket.display());
    let (status, answer) = run(&["reload", "--admin", &admin]);
    assert!(status.success(), "{answer}");
    answer
}

#[test]
#[ignore = "needs namespaces"]
fn refused_offer_is_named_at_the_backend() {
    let mut lab = Lab::new(&["lb", "web"], false);
    let config = |domain: &str| format!("[[app]]\nname = \"shop\"\nport = {APP_PORT}\ndomains = [\"{domain}\"]\n");
    let (program, listen) = (lab.cluster.program.display().to_string(), lab.any(APP_PORT).to_string());
    let application = ["--", &program, "demo-app", "--listen", &listen, "--name", "web"];
    lab.start_with("lb", "lb", "[lb]\nallow = [{ domains = [\"*.example.com\"] }]\n", &[]);
    lab.start_with("web", "backend", &config("www.example.com"), &application);
    lab.node("lb").wait_ready_backends("shop", 1);
    wait_well(&lab, "web");
    assert!(!reload(&lab, "web").contains("refuse"));
    // The owner of the backend claims a domain that the balancer does not allow.
    std::fs::write(&lab.node("web").config, config("example.org")).unwrap();
    let refusal = "balancer lb refuses application shop: lb.allow does not let backends claim example.org on port 80. \
                   What to do: allow it in lb.allow of the balancer";
    let answer = reload(&lab, "web");
    assert!(answer.contains(refusal), "{answer}");
    wait_named(&lab, "web", &[refusal]);
    let apps = lab.node("web").json("/v1/apps").to_string();
    assert!(apps.contains(refusal), "{apps}");
    assert!(lab.node("web").log().contains(refusal));
    // Allow it on the balancer.
    std::fs::write(&lab.node("lb").config, "[lb]\n").unwrap();
    reload(&lab, "lb");
    wait_well(&lab, "web");
    eventually("the log says that the problem has ended", || lab.node("web").log().contains("resolved: balancer lb"));
}

/// Part of the hint that both sides show when a node cannot be reached over UDP.
const ALLOW_UDP: &str = "allow UDP port 7377 in both directions between the";

#[test]
#[ignore = "needs namespaces and nft"]
fn closed_gossip_port_for_udp_is_named_on_both_sides() {
    let mut lab = Lab::new(&["lb", "web"], false);
    lab.start("lb", "lb", &[]);
    lab.node("lb").wait_ready();
    // The firewall is on the machine of the newcomer, then on that of the balancer.
    for host in ["web", "lb"] {
        lab.filter(host, &[format!("udp dport {GOSSIP_PORT} drop")]);
        lab.start_backend("web", &["web"], &[]);
        wait_named(&lab, "web", &[&lab.at("lb", GOSSIP_PORT).to_string(), "over TCP but not over UDP", ALLOW_UDP]);
        wait_named(&lab, "lb", &[&lab.address("web").to_string(), "over TCP but not over UDP", ALLOW_UDP]);
        lab.filter(host, &[]);
        wait_well(&lab, "web");
        wait_well(&lab, "lb");
        lab.nodes.get_mut("web").unwrap().end();
    }
}

#[test]
#[ignore = "needs namespaces and nft"]
fn firewall_between_two_of_three_members_is_named() {
    let mut lab = Lab::new(&["lb", "lb2", "web"], false);
    lab.start("lb", "lb", &[]);
    lab.node("lb").wait_ready();
    lab.filter("lb2", &[format!("ip saddr {} udp dport {GOSSIP_PORT} drop", lab.address("web"))]);
    lab.start("lb2", "lb", &[]);
    lab.start_backend("web", &["web"], &[]);
    wait_members(&lab, "lb2", "all three nodes", |members| members.iter().filter(|seen| seen.is_active()).count() == 3);
    wait_named(&lab, "lb2", &[&lab.at("web", GOSSIP_PORT).to_string(), "does not respond to this node", ALLOW_UDP]);
    wait_named(&lab, "web", &[&lab.at("lb2", GOSSIP_PORT).to_string(), "does not respond to this node", ALLOW_UDP]);
    lab.filter("lb2", &[]);
    wait_well(&lab, "lb2");
    wait_well(&lab, "web");
}

#[test]
#[ignore = "needs namespaces"]
fn key_of_another_cluster_is_named() {
    let mut lab = Lab::new(&["lb", "web"], false);
    lab.start("lb", "lb", &[]);
    lab.node("lb").wait_ready();
    let other = node::write_key(lab.cluster.directory.path(), "other.key").display().to_string();
    lab.start_backend("web", &["web"], &["--key", &other]);
    wait_named(&lab, "web", &["another cluster key or cluster name", "give both nodes the same cluster.key file"]);
}

#[test]
#[ignore = "needs namespaces and faketime"]
fn clock_that_is_off_by_an_hour_is_named() {
    support::use_debug_build();
    let mut lab = Lab::new(&["lb", "lb2", "web"], false);
    let clock = node::clock_one_hour_back();
    lab.start("lb", "lb", &[]);
    lab.start("lb2", "lb", &[]);
    lab.cluster.env = clock;
    lab.start_backend("web", &["web"], &[]);
    wait_named(&lab, "web", &["the clock of this machine is 60 min behind that of lb", "timedatectl set-ntp true"]);
    // The node works despite its wrong clock.
    lab.node("lb").wait_ready_backends("web", 1);
    lab.node("lb2").wait_ready_backends("web", 1);
}

#[test]
#[ignore = "needs namespaces"]
fn two_nodes_with_one_name_are_named_on_all_nodes() {
    let mut lab = Lab::new(&["lb", "web1", "web2"], false);
    lab.start("lb", "lb", &[]);
    lab.start_backend("web1", &["web"], &["--name", "web"]);
    lab.start_backend("web2", &["web"], &["--name", "web"]);
    for host in ["lb", "web1", "web2"] {
        wait_named(&lab, host, &["2 nodes are named web", "give each a name of its own (node.name or --name)"]);
    }
}
