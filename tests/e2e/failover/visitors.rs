//! A balancer gets clients only if it has what they need: port 443, the floating addresses and the applications.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use support::hosts::Lab;
use support::node::Node;
use support::tls::{self, Authority};
use support::{eventually, until_within};

use super::ready::wait_readiness;
use super::site::{BACKENDS, DEADLINE, FLOATING, FailoverSite, NAME, PAIR, Way, other_than};

#[test]
#[ignore = "slow: needs namespaces, nft, Knot and unbound, and waits 10 s for failed probes"]
fn balancer_without_port_443_is_not_published() {
    let (mut site, authority) = (FailoverSite::new(Way::Rfc2136), Authority::new());
    let certificate = tls::setting(&authority.site("shop", &[NAME]).files);
    site.start_backend("web1", "shop", &format!(",domain={NAME}"));
    site.start_balancer_with("lb1", &certificate);
    site.wait_settled(&["lb1"]);
    site.lab.filter("lb2", &["tcp dport 443 drop".to_owned()]);
    let other_program = site.lab.inside("lb3", || TcpListener::bind("0.0.0.0:443").unwrap());
    ["lb2", "lb3"].iter().for_each(|host| site.start_balancer_with(host, &certificate));
    let fix = format!("open TCP port 443 of {}", site.lab.address("lb2"));
    wait_readiness(site.lab.node("lb2"), &format!("the other balancers cannot reach it. What to do: {fix}"));
    wait_readiness(
        site.lab.node("lb3"),
        "it cannot listen at port 443. What to do: find the program that has it with `ss -ltnp`, and stop it",
    );
    site.lab.node("lb1").wait_problem(&["balancer lb2 does not respond on port 443", &fix]);
    assert_eq!(site.history().len(), 1, "{:?}", site.history());
    site.lab.filter("lb2", &[]);
    drop(other_program);
    site.wait_leads_to(&["lb1", "lb2", "lb3"]);
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn balancer_that_does_not_listen_at_the_floating_address_is_not_ready() {
    let mut site = FailoverSite::new(Way::Hetzner);
    site.start_balancer_with("lb1", &format!("bind = ['{}']", site.lab.address("lb1")));
    site.lab.node("lb1").wait_problem(&[&format!("does not listen at the floating address {FLOATING}")]);
    wait_readiness(site.lab.node("lb1"), "add it to lb.bind, and restart scrimp");
    assert_eq!(site.cloud.holder(), None);
}

#[test]
#[ignore = "needs namespaces, nft, Knot and unbound"]
fn holder_that_is_cut_off_from_one_site_gives_way() {
    let mut site = FailoverSite::start(Way::Hetzner, &PAIR);
    for host in PAIR {
        site.start_backend(host, "small", ",domain=small.example.com");
    }
    PAIR.iter().for_each(|host| site.lab.node(host).wait_ready_backends("small", 2));
    let holder = site.holder();
    site.lab.filter(&holder, &BACKENDS.map(|host| format!("ip saddr {} drop", site.lab.address(host))));
    site.wait_leads_to(&[other_than(&holder)]);
    site.wait_served();
}

const ADDRESSES: [&str; 2] = ["203.0.113.100", "2001:db8::100"];

/// Starts a balancer whose provider is a program. That program keeps the holder of each address in a file, and routes
/// nothing.
fn start_balancer(lab: &mut Lab, host: &str, settings: &str) {
    let (program, directory) = (lab.cluster.path(&format!("{host}.sh")), lab.cluster.directory.path().display());
    let text =
        format!("#!/bin/sh\ncd {directory}\nif [ $1 = take ]; then ln -sf {host} $2; else readlink $2 || :; fi\n");
    fs::write(&program, text).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let floating = format!("[lb.floating-ip]\nprovider = 'exec:{}'\naddress = {ADDRESSES:?}\n", program.display());
    lab.start_with(host, "lb", &format!("[lb]\n{settings}\n{floating}"), &[]);
}

fn wait_holder(lab: &Lab, host: &str) {
    let is_held =
        |address: &&str| fs::read_link(lab.cluster.path(address)).is_ok_and(|holder| holder.as_os_str() == host);
    until_within(&format!("{host} has both addresses"), DEADLINE, || ADDRESSES.iter().all(is_held));
}

/// Starts the holder `a` and the standby `b`, which reaches it at the floating IPv4 address.
fn start_pair(settings: &str) -> Lab {
    let mut lab = Lab::public(&["a", "b", "web"]);
    lab.ip("a", &format!("address add {}/32 dev lo\n", ADDRESSES[0]));
    lab.start_backend("web", &["web"], &[]);
    start_balancer(&mut lab, "a", settings);
    wait_holder(&lab, "a");
    start_balancer(&mut lab, "b", settings);
    lab.node("a").wait_json("/v1/status", "b is ready", |status| status["balancers"][1]["ready"] == true);
    lab
}

#[test]
#[ignore = "slow: needs namespaces and nft, and waits 10 s for failed probes"]
fn both_addresses_leave_a_holder_that_does_not_answer_at_one() {
    let lab = start_pair("");
    lab.filter("a", &[format!("ip daddr {} drop", ADDRESSES[0])]);
    wait_holder(&lab, "b");
    assert!(lab.node("b").log().contains("no balancer responds on port 80 of the floating IP 203.0.113.100"));
}

#[test]
#[ignore = "needs namespaces"]
fn standby_that_never_returns_is_a_problem_until_confirmed() {
    const SETTING: &str = "standby-timeout = '1s'";
    let wait_named = |lb: &Node| lb.wait_problem(&["no standby, because balancer b is gone", "lb.standby-timeout"]);
    let mut lab = start_pair(SETTING);
    assert!(!lab.node("a").log().contains("no standby"));
    lab.nodes.get_mut("b").unwrap().end();
    wait_named(lab.node("a"));
    start_balancer(&mut lab, "a", SETTING);
    let lb = lab.node("a");
    wait_named(lb);
    fs::write(&lb.config, fs::read_to_string(&lb.config).unwrap().replace("'1s'", "'off'")).unwrap();
    lb.expect("reload", 0, &[]);
    eventually("the problem ends", || !lb.problems().contains("no standby"));
}
