//! The address that a node advertises: on machines without IPv4, in containers, without a network at first, and after a
//! change of addresses. The machines are network namespaces.

use std::time::{Duration, Instant};
use std::{fs, thread};

use support::hosts::{GOSSIP_PORT, Lab, MemberView};
use support::{PATIENCE, eventually, eventually_within, promise, short_or_full};

/// Time in which all nodes must know each other, after the last one can reach the others.
const JOIN_MAX: Duration = Duration::from_secs(20);

/// Starts a balancer that finds out its own address.
fn start(lab: &mut Lab, host: &str) {
    lab.start(host, "lb", &["--bind", &format!("[::]:{GOSSIP_PORT}")]);
}

/// Waits until the nodes on all `expected` hosts see each other alive, at the expected addresses. `A|B` allows both.
fn wait_joined(lab: &Lab, expected: &[(&str, &str)]) {
    let sees_all = |host: &str| {
        let members = lab.members(host);
        let is_there = |(name, addresses): &(&str, &str)| {
            let is_expected = |seen: &str| addresses.split('|').any(|ip| seen == format!("{ip}:{GOSSIP_PORT}"));
            members.iter().any(|seen| seen.name == *name && seen.state == "alive" && is_expected(&seen.address))
        };
        members.iter().filter(|seen| seen.is_active()).count() == expected.len() && expected.iter().all(is_there)
    };
    let context = || {
        let views = expected.iter().map(|(host, _)| {
            format!(
                "{host} sees {:?}\n{}\n{}",
                lab.members(host),
                lab.node(host).json("/v1/status")["problems"],
                lab.node(host).log()
            )
        });
        views.collect::<Vec<_>>().join("\n")
    };
    let (what, began) = (format!("one cluster of {expected:?}"), Instant::now());
    eventually_within(JOIN_MAX + PATIENCE, &what, context, || {
        expected.iter().all(|(host, _)| sees_all(host)).then_some(())
    });
    promise::time(&what, began.elapsed(), JOIN_MAX);
}

/// Restarts one node after the other. After each restart the cluster must be whole again.
fn restart_each(lab: &mut Lab, expected: &[(&str, &str)]) {
    for (host, _) in expected {
        lab.nodes.remove(*host);
        start(lab, host);
        wait_joined(lab, expected);
    }
}

/// Three machines: one has only IPv6, one node runs in a container, and one machine gets its addresses late.
#[test]
#[ignore = "needs namespaces and nft"]
fn machines_with_different_networks_form_one_cluster() {
    let mut lab = Lab::new(&["six", "docker", "late"], false);
    lab.add_container("docker", "box");
    lab.ip("six", "address flush dev eth0\naddress add fd77::1/64 dev eth0 nodad\n");
    lab.ip("docker", "address add fd77::2/64 dev eth0 nodad\n");
    lab.ip("late", "address flush dev eth0\n");
    for host in ["six", "box", "late"] {
        start(&mut lab, host);
    }
    wait_joined(&lab, &[("six", "[fd77::1]"), ("box", "[fd77::2]")]);
    let status = lab.node("late").wait_json("/v1/status", "a problem with its address", |status| {
        status["problems"].to_string().contains("no network address yet")
    });
    assert_eq!(status["join"]["alone"], true);
    let seeds = || -> Vec<String> {
        let files = fs::read_dir(lab.cluster.path("seeds/clusters/default/seeds")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        // Skip files with another extension: they are still being written.
        names.filter(|name| name.ends_with(".json")).collect()
    };
    // Wait for both seeds: two nodes can join as soon as one of them is written.
    eventually("both nodes have written their seeds", || seeds().len() >= 2);
    let delay = Duration::from_secs(short_or_full(5, 20));
    thread::sleep(delay.saturating_sub(lab.node("late").started.elapsed()));
    assert_eq!(seeds().len(), 2, "a node without an address leaves no seed: {:?}", seeds());
    lab.ip("late", "address add 10.77.0.3/24 dev eth0\naddress add fd77::3/64 dev eth0 nodad\n");
    // A balancer with both IP families may keep its IPv4 address for the members that reach it there.
    let expected = [("six", "[fd77::1]"), ("box", "[fd77::2]"), ("late", "[fd77::3]|10.77.0.3")];
    wait_joined(&lab, &expected);
    restart_each(&mut lab, &expected);
}

/// The seed store has wrong entries, for example of a node that advertised a loopback address.
#[test]
#[ignore = "needs namespaces"]
fn wrong_seeds_change_no_address() {
    let mut lab = Lab::new(&["lb1", "lb2"], false);
    let directory = lab.cluster.path("seeds/clusters/default/seeds");
    fs::create_dir_all(&directory).unwrap();
    for (number, address) in ["127.0.0.1:7377", "172.17.0.2:7377", "[::1]:7377"].iter().enumerate() {
        let object = format!(
            r#"{{"version":1,"node":"wrong{number}","addresses":["{address}"],"epoch":1,"written_at":"2038-01-01T00:00:00Z"}}"#
        );
        fs::write(directory.join(format!("wrong{number}.json")), object).unwrap();
    }
    let expected = [("lb1", "10.77.0.1"), ("lb2", "10.77.0.2")];
    for (host, _) in expected {
        start(&mut lab, host);
    }
    wait_joined(&lab, &expected);
    restart_each(&mut lab, &expected);
}

/// The only balancer gets another address while it runs.
#[test]
#[ignore = "needs namespaces"]
fn backend_finds_the_new_address_of_the_only_balancer() {
    let mut lab = Lab::new(&["lb", "web"], false);
    start(&mut lab, "lb");
    lab.start_backend("web", &["web"], &["--bind", &format!("[::]:{GOSSIP_PORT}")]);
    wait_joined(&lab, &[("lb", "10.77.0.1"), ("web", "10.77.0.2")]);
    lab.ip("lb", "address flush dev eth0\naddress add 10.77.0.99/24 dev eth0\n");
    wait_joined(&lab, &[("lb", "10.77.0.99"), ("web", "10.77.0.2")]);
}

/// A balancer responds over both networks. The backend must choose the private one, whichever response comes first.
#[test]
#[ignore = "needs namespaces"]
fn private_network_is_used_at_each_start() {
    let mut lab = Lab::new(&["lb", "web"], false);
    for (host, last) in [("lb", 1), ("web", 2)] {
        lab.ip(host, &format!("address add 203.0.113.{last}/24 dev eth0\nroute replace default via 203.0.113.254\n"));
    }
    let [lb, web] = ["lb", "web"].map(|host| lab.address(host).to_string());
    lab.start("lb", "lb", &["--advertise", &lb]);
    for start in 0..8 {
        lab.start("web", "backend", &["--name", &format!("web-{start}"), "--app", "web:8000"]);
        let is_private =
            |one: &MemberView| one.name == format!("web-{start}") && one.address == format!("{web}:{GOSSIP_PORT}");
        let context = || format!("{:?}\n{}", lab.members("lb"), lab.node("web").log());
        eventually_within(PATIENCE, "the backend has its private address", context, || {
            lab.members("lb").into_iter().find(is_private)
        });
        lab.nodes.get_mut("web").unwrap().end();
    }
}
