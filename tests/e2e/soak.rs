//! The soak test: 30 minutes of mixed traffic while the cluster changes. No request fails, and no node grows.
//!
//! In each round a backend joins, both balancers reload with a new certificate, one of them is upgraded, and the
//! backend leaves. An upgrade makes a new process and would hide a leak. So the other balancer and two backends keep
//! their processes from start to end. The upgraded balancer shows what one process passes on to the next.
//!
//! Two machines take turns as the backend that joins and leaves.
//!
//! `SCRIMP_TEST_SOAK_MINUTES` sets another length for the full size. `SCRIMP_TEST_SEED` repeats the choice of requests.
//!
//! All nodes share 512 MiB. A node has grown if its memory, descriptors, threads or tasks rise by more than 10 %.

mod cgroup;
mod clients;
mod origin;
mod usage;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use cgroup::Cgroup;
use clients::{Clients, Ports};
use origin::UdpEcho;
use support::node::{Cluster, Node, Successor, Via};
use support::tls::{self, Authority};
use support::{Origin, free_port, short_or_full};
use usage::{Usage, Windows};

/// The limit for all nodes together, in bytes.
const MEMORY_LIMIT: u64 = 512 << 20;
/// How long the nodes are measured after the changes of each round, at full size.
const MEASURING: Duration = Duration::from_secs(8);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The number of simultaneous requests that fills the balancer's pools: 32 connections for each of two workers and two
/// backends, and half as many again because they are not spread evenly.
const BURST: usize = 192;
const DOMAIN: &str = "a.example";

/// A node with applications of its own.
struct Backend {
    node: Node,
    _applications: (Origin, Origin, UdpEcho),
}

/// The ports, the certificate authority and the cluster of all nodes.
struct SoakCluster {
    ports: Ports,
    authority: Authority,
    cluster: Cluster,
}

impl SoakCluster {
    fn new(cgroup: Option<&Cgroup>) -> Self {
        let mut cluster = Cluster::new();
        cluster.under = cgroup.map_or_default(Cgroup::under);
        let [web, chat, tcp, udp] = [(); 4].map(|()| cluster.listen().port());
        Self { ports: Ports { web, chat, tcp, udp }, authority: Authority::new(), cluster }
    }

    /// Returns the configuration of a balancer that listens at `ip`, with a new certificate.
    fn config(&self, ip: Ipv4Addr, round: u32) -> String {
        let certificate = tls::setting(&self.authority.site(&format!("{ip}-{round}"), &[DOMAIN]).files);
        // Use a short `udp-idle`: each idle flow holds a file descriptor, and many of them would hide a leak.
        format!("[lb]\nbind = [\"{ip}\"]\nworkers = 2\n[lb.timeouts]\nudp-idle = \"10s\"\n{certificate}")
    }

    fn balancer(&self, name: &str, ip: Ipv4Addr) -> Node {
        // Use a fixed gossip port. With port 0, each upgrade would create a new member.
        let gossip = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port())).to_string();
        self.cluster.start("lb", name, &self.config(ip, 0), &["--bind", &gossip])
    }

    fn reload(&self, lb: &Node, ip: Ipv4Addr, round: u32) {
        fs::write(&lb.config, self.config(ip, round)).unwrap();
        lb.expect("reload", 0, &[]);
    }

    /// Starts a backend. Only one that `stays` offers `chat`, whose WebSocket a drain would close.
    fn backend(&self, name: &str, gossip_port: u16, via: Via, stays: bool) -> Backend {
        let (site, echo, ping) = (origin::web(), Origin::echo(), UdpEcho::start());
        let Ports { web, chat, tcp, udp } = self.ports;
        // The grace period is longer than each short session, even on a busy machine.
        let mut apps = vec![
            format!("web:{},listen={web},drain-grace=20s", site.port()),
            format!("echo:{}/tcp,listen={tcp},drain-grace=20s", echo.port()),
            format!("ping:{}/udp,listen={udp}", ping.port),
        ];
        apps.extend(stays.then(|| format!("chat:{},listen={chat}", site.port())));
        // The applications listen at 127.0.0.1. A node with another address offers them through the tunnel.
        let bind = SocketAddr::from(([127, 0, 0, if via == Via::Direct { 1 } else { 3 }], gossip_port)).to_string();
        let arguments: Vec<&str> = apps.iter().flat_map(|app| ["--app", app]).chain(["--bind", &bind]).collect();
        Backend { node: self.cluster.start("backend", name, "", &arguments), _applications: (site, echo, ping) }
    }
}

/// Waits until `lb` reaches exactly one backend on each of these paths.
fn wait_backends(lb: &Node, paths: &[Via]) {
    ["web", "echo", "ping"].into_iter().for_each(|app| lb.wait_ready_backends(app, paths.len()));
    lb.wait_ready_backends("chat", 2);
    let tunnels = paths.iter().filter(|via| **via == Via::Tunnel).count();
    lb.wait_json("/v1/apps", &format!("web has the paths {paths:?}"), |apps| {
        let web = apps["apps"].as_array().into_iter().flatten().filter(|app| app["name"] == "web");
        let backends = web.flat_map(|app| app["backends"].as_array().into_iter().flatten());
        backends.filter(|backend| backend["state"] == "ready" && backend["via"] == "tunnel").count() == tunnels
    });
}

fn number_from(variable: &str) -> Option<u64> {
    env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} must be a number")))
}

#[test]
#[ignore = "slow: takes 30 minutes at full size, and then needs root for a cgroup"]
fn mixed_traffic_and_changes_fail_no_request_and_leak_nothing() {
    let seed = support::test_seed();
    let minutes = short_or_full(0, number_from("SCRIMP_TEST_SOAK_MINUTES").unwrap_or(30));
    let (is_full, length) = (minutes > 0, Duration::from_secs(60 * minutes));
    let cgroup = is_full.then(|| Cgroup::new(MEMORY_LIMIT));
    let site = SoakCluster::new(cgroup.as_ref());
    let steady_ip = site.cluster.ip;
    let upgraded_ip = Ipv4Addr::from(steady_ip.to_bits() ^ 0x100);
    let (steady, mut upgraded) = (site.balancer("steady", steady_ip), site.balancer("upgraded", upgraded_ip));
    let paths = [Via::Direct, Via::Tunnel];
    let [direct, tunnel] = paths.map(|via| site.backend(via.name(), free_port(), via, true));
    wait_backends(&upgraded, &paths);
    let mut successor = Successor::of(&mut upgraded);
    let balancers = [(&steady, steady_ip), (&upgraded, upgraded_ip)];
    for (lb, _) in balancers {
        wait_backends(lb, &paths);
        let budget = lb.json("/v1/status")["memory"]["limit_bytes"].as_u64();
        assert!(!is_full || budget == Some(MEMORY_LIMIT / 4), "{} has a budget of {budget:?}", lb.name);
    }

    // A worker keeps up to 32 idle tunnel connections for an hour. Open them all now: the usual traffic would add them
    // one by one, which looks like a leak.
    let mut clients = Clients::new(seed);
    clients.send_burst(steady_ip, site.ports, short_or_full(4, BURST));

    balancers.into_iter().for_each(|(lb, ip)| clients.add_visitors(&lb.name, ip, site.ports));
    // Long-lived clients use only the steady balancer: an upgrade restarts UDP flows, and keeps the old process for as
    // long as a WebSocket is open.
    clients.add_residents(&steady.name, steady_ip, site.ports);
    let names = ["steady balancer", "upgraded balancer", "direct backend", "tunnel backend"];
    let mut windows = names.map(|name| Windows::new(name, length));
    let machines = paths.map(|via| (format!("passing-{}", via.name()), free_port(), via));
    let start = Instant::now();
    // The short size has one round.
    for round in (1..).take_while(|round| *round == 1 || start.elapsed() < length) {
        let (ref name, gossip_port, via) = machines[round as usize % 2];
        let mut passing = site.backend(name, gossip_port, via, false);
        balancers.into_iter().for_each(|(lb, _)| wait_backends(lb, &[Via::Direct, Via::Tunnel, via]));
        balancers.into_iter().for_each(|(lb, ip)| site.reload(lb, ip, round));
        clients.wait_for_each();
        successor.upgrade(&upgraded);
        let (earlier, status) = (passing.node.log().len(), passing.node.end());
        let is_drained = passing.node.log()[earlier..].contains("drained: no balancer uses");
        assert!(status.success() && is_drained, "the drain of {name} has failed: {status}");
        balancers.into_iter().for_each(|(lb, _)| wait_backends(lb, &paths));
        let processes = [
            (&steady, steady.child.id()),
            (&upgraded, successor.id()),
            (&direct.node, direct.node.child.id()),
            (&tunnel.node, tunnel.node.child.id()),
        ];
        let measuring = Instant::now();
        while is_full && measuring.elapsed() < MEASURING {
            clients.check();
            windows.iter_mut().zip(processes).for_each(|(windows, one)| windows.add(start.elapsed(), Usage::of(one)));
            thread::sleep(SAMPLE_INTERVAL);
        }
        let usage = names.iter().zip(processes).map(|(name, one)| format!("{name}: {}", Usage::of(one)));
        println!("round {round}, {} s: {}", start.elapsed().as_secs(), usage.collect::<Vec<_>>().join("; "));
    }
    clients.stop();

    for node in [&steady, &upgraded, &direct.node, &tunnel.node] {
        assert!(!node.log().contains("panicked"), "{} has panicked", node.name);
    }
    if let Some(cgroup) = &cgroup {
        println!("all nodes take {} of {} MiB", cgroup.used_bytes() >> 20, MEMORY_LIMIT >> 20);
        windows.iter().for_each(|windows| print!("{windows}"));
        let leaks: Vec<String> = windows.iter().flat_map(Windows::leaks).collect();
        assert!(leaks.is_empty(), "these have grown by more than {} %: {leaks:#?}", usage::GROWTH_MAX_PERCENT);
    }
}
