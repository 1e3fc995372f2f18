//! Gossip through NAT routers, forwarded ports and between the two IP families. The machines are network namespaces.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use support::hosts::{GOSSIP_PORT, Lab};
use support::node::http_get;
use support::{PATIENCE, eventually, eventually_within, promise};

const BOTH_FAMILIES: [&str; 2] = ["--bind", "[::]:7377"];

/// Waits until each node knows the names of all nodes, sees them alive and has no problem with the gossip.
#[track_caller]
fn wait_all_known(lab: &Lab) {
    let problems = |host: &str| lab.node(host).problems();
    let knows_all = |host: &String| {
        let members = lab.members(host);
        lab.nodes.keys().all(|name| members.iter().any(|seen| seen.name == *name && seen.state == "alive"))
            && !problems(host).contains("UDP")
    };
    let view = |host: &String| format!("{host} sees {:?}\n{}\n", lab.members(host), problems(host));
    let context = || lab.nodes.keys().map(view).collect();
    eventually_within(PATIENCE, "all nodes know each other", context, || lab.nodes.keys().all(knows_all).then_some(()));
}

/// Returns the address at which the node on `host` reaches the node `name`.
fn address_of(lab: &Lab, host: &str, name: &str) -> SocketAddr {
    let member = lab.members(host).into_iter().find(|seen| seen.name == name && seen.is_active());
    member.unwrap_or_else(|| panic!("{host} does not see {name}")).address.parse().unwrap()
}

/// Returns whether a client on the host `client` gets a response from an application.
fn is_served(lab: &Lab, client: &str, at: SocketAddr) -> bool {
    lab.inside(client, || http_get(at, "localhost", "/")).is_ok_and(|(status, _)| status == 200)
}

#[track_caller]
fn wait_served(lab: &Lab, client: &str, at: SocketAddr) {
    let context = || lab.nodes.values().map(support::node::Node::log).collect();
    eventually_within(PATIENCE, "a response", context, || is_served(lab, client, at).then_some(()));
}

#[test]
#[ignore = "needs namespaces and nft"]
fn homes_with_one_address_see_each_other() {
    let mut lab = Lab::public(&["lb", "router1", "router2"]);
    lab.start("lb", "lb", &[]);
    for (router, home) in [("router1", "home1"), ("router2", "home2")] {
        lab.add_home(router, home, 20);
        lab.start_backend(home, &["web"], &[]);
    }
    wait_all_known(&lab);
    assert_eq!(address_of(&lab, "lb", "home1").ip(), lab.address("router1"));
    assert_eq!(address_of(&lab, "lb", "home2").ip(), lab.address("router2"));
    // Restart the balancer. Its new process cannot reach the homes behind NAT until they send to it.
    lab.start("lb", "lb", &[]);
    wait_all_known(&lab);
}

#[test]
#[ignore = "needs namespaces and nft"]
fn address_of_a_router_is_no_member_for_clients() {
    let mut lab = Lab::public(&["lb", "web", "router"]);
    lab.add_home("router", "home", 20);
    lab.start("lb", "lb", &[]);
    lab.start_backend("web", &["inner,listen=8081,clients=members"], &[]);
    lab.start_backend("home", &["site,listen=8082"], &[]);
    let (inner, site) = (lab.at("lb", 8081), lab.at("lb", 8082));
    wait_served(&lab, "web", inner);
    wait_served(&lab, "home", site);
    assert_eq!(address_of(&lab, "lb", "home").ip(), lab.address("router"));
    assert!(!is_served(&lab, "home", inner), "each client behind the router is admitted");
}

#[test]
#[ignore = "needs namespaces and nft"]
fn home_serves_again_after_its_router_got_a_new_address() {
    let mut lab = Lab::public(&["lb", "router", "client"]);
    lab.add_home("router", "home", 20);
    lab.start("lb", "lb", &[]);
    lab.start_backend("home", &["web"], &[]);
    wait_served(&lab, "client", lab.at("lb", 80));
    let id = |lab: &Lab| lab.members("lb").into_iter().find(|seen| seen.name == "home").unwrap().id;
    let before = id(&lab);
    lab.ip("router", "address flush dev eth0\naddress add 203.0.113.99/24 dev eth0\n");
    let began = Instant::now();
    eventually("the balancer has the new address", || {
        address_of(&lab, "lb", "home").ip().to_string() == "203.0.113.99"
    });
    wait_served(&lab, "client", lab.at("lb", 80));
    promise::time("a response through the new address", began.elapsed(), Duration::from_secs(4));
    assert_eq!(id(&lab), before);
}

/// Only the first balancer is a seed, and each balancer advertises only one of its two addresses.
#[test]
#[ignore = "needs namespaces"]
fn ipv4_and_ipv6_machines_meet_through_balancers_with_both() {
    let mut lab = Lab::public(&["lb1", "lb2", "four", "six"]);
    lab.ip("six", "address flush dev eth0\n");
    for (host, number) in [("lb1", 1), ("lb2", 2), ("six", 6)] {
        lab.ip(host, &format!("address add 2001:db8::{number}/64 dev eth0 nodad\n"));
    }
    lab.cluster.seed = lab.at("lb1", GOSSIP_PORT).to_string();
    lab.start("lb1", "lb", &BOTH_FAMILIES);
    lab.start("lb2", "lb", &BOTH_FAMILIES);
    lab.start_backend("four", &["four,listen=8081"], &BOTH_FAMILIES);
    wait_all_known(&lab);
    lab.cluster.seed = format!("[2001:db8::1]:{GOSSIP_PORT}");
    lab.start_backend("six", &["six,listen=8082"], &BOTH_FAMILIES);
    wait_all_known(&lab);
    for (balancer, port) in [("lb1", 8081), ("lb1", 8082), ("lb2", 8081), ("lb2", 8082)] {
        wait_served(&lab, "four", lab.at(balancer, port));
    }
}

/// The balancer has only a private address. It first runs without knowing its public address, and is then configured
/// with it.
#[test]
#[ignore = "needs namespaces and nft"]
fn balancer_behind_a_forwarded_port_has_backends() {
    let mut lab = Lab::public(&["gate", "web", "router"]);
    lab.add_container("gate", "lb");
    lab.add_home("router", "home", 20);
    let public = lab.at("gate", GOSSIP_PORT).to_string();
    lab.cluster.seed.clone_from(&public);
    lab.start_backend("web", &["web,listen=8081"], &[]);
    lab.start_backend("home", &["home,listen=8082"], &[]);
    for settings in [&[][..], &["--advertise", &public]] {
        lab.start("lb", "lb", settings);
        wait_all_known(&lab);
        for (backend, port) in [("web", 8081), ("home", 8082)] {
            wait_served(&lab, "gate", ([172, 17, 0, 2], port).into());
            assert_eq!(address_of(&lab, backend, "lb").to_string(), public);
        }
    }
}

/// The backend runs in a container. It first runs without knowing the address of its host, and is then configured with
/// it.
#[test]
#[ignore = "needs namespaces and nft"]
fn backend_in_a_container_with_a_forwarded_port_serves() {
    let mut lab = Lab::new(&["lb", "docker"], false);
    lab.add_container("docker", "box");
    lab.start("lb", "lb", &[]);
    let host = lab.at("docker", GOSSIP_PORT);
    for (app, port, settings) in [("one", 8081, &[][..]), ("two", 8082, &["--advertise", &host.to_string()])] {
        lab.start_backend("box", &[&format!("{app},listen={port}")], settings);
        wait_served(&lab, "docker", lab.at("lb", port));
        assert_eq!(address_of(&lab, "lb", "box"), host);
    }
}
