//! Zones whose public delegation does not lead to the provider, and name servers that only make it seem so.
//!
//! | host | runs |
//! |---|---|
//! | `provider` | the Knot that the balancers update |
//! | `lb3` | the registry's Knot, with the zone `com` |
//! | `lb4` | the Knot of a former provider, with a copy of the zone |

use std::net::IpAddr;
use std::time::{Duration, Instant};

use support::knot::{Key, Knot, ZONE};
use support::node::Node;
use support::pebble::use_dns_server;
use support::{poll_slowly, promise};

use super::site::{DEADLINE, FailoverSite, NAME, PAIR, Way};

const REGISTRY: &str = "lb3";
const FORMER: &str = "lb4";

/// Starts a Knot on `host` that serves `zones`.
fn start_knot(site: &FailoverSite, host: &str, zones: &[&str]) -> Knot {
    site.lab.inside(host, || Knot::start_with(site.lab.at(host, 53), zones))
}

/// Makes the Knot on `host` the resolver of all balancers.
fn use_resolver(site: &FailoverSite, host: &str) {
    let IpAddr::V4(address) = site.lab.address(host) else { panic!("the lab has IPv4 addresses") };
    use_dns_server(address);
}

/// Replaces the name servers of `zone` at the registry with those on `hosts`.
fn delegate(site: &FailoverSite, registry: &Knot, zone: &str, hosts: &[&str]) {
    let records = |host: &&str| {
        let server = format!("{host}.{zone}.");
        format!("add {zone}. 1 NS {server}\nadd {server} 1 A {}", site.lab.address(host))
    };
    let additions: Vec<_> = hosts.iter().map(records).collect();
    registry.update(zone, &format!("del {zone}. NS\n{}", additions.join("\n")));
}

/// Returns the texts of the problems of the kind `dns-delegation`, one per line.
fn delegation_problems(lb: &Node) -> String {
    let problems = lb.problems();
    problems.lines().filter(|line| line.starts_with("clients do not see")).collect::<Vec<_>>().join("\n")
}

/// Waits until the problems of the kind `dns-delegation` satisfy `condition`.
#[track_caller]
fn wait_problems(lb: &Node, what: &str, condition: impl Fn(&str) -> bool) {
    poll_slowly(DEADLINE, what, || lb.log(), || condition(&delegation_problems(lb)).then_some(()));
}

/// Starts both balancers with a zone that is delegated to a former provider, where `NAME` leads to both too. Returns
/// the site, the registry and the former provider.
fn start_undelegated(way: Way) -> (FailoverSite, Knot, Knot) {
    let mut site = FailoverSite::new(way);
    let registry = start_knot(&site, REGISTRY, &["com"]);
    let former = start_knot(&site, FORMER, &[ZONE]);
    delegate(&site, &registry, ZONE, &[FORMER]);
    use_resolver(&site, REGISTRY);

    for host in PAIR {
        former.add(NAME, "A", &site.lab.address(host).to_string());
        site.start_balancer(host);
    }
    site.wait_settled(&PAIR);
    (site, registry, former)
}

#[test]
#[ignore = "slow: needs namespaces, Knot and unbound, and waits 20 s for name servers that may lag"]
fn undelegated_zone_is_a_problem_and_fails_a_drain() {
    let began = Instant::now();
    let (site, registry, _former) = start_undelegated(Way::Rfc2136);
    let lb = site.lab.node("lb1");

    lb.expect("drain", 1, &["not drained", "clients may still come"]);
    wait_problems(lb, "the delegation is reported", |text| text.contains("delegated to lb4.example.com"));
    promise::time("the status names a zone that is not delegated", began.elapsed(), Duration::from_secs(60));
    lb.wait_problem(&[NAME, "rfc2136", "at the registrar", "scrimp reload"]);

    // The next regular check is 30 s away, so only the reload can end the problem sooner.
    delegate(&site, &registry, ZONE, &["provider"]);
    let repaired = Instant::now();
    lb.expect("reload", 0, &[]);
    wait_problems(lb, "the problem ends", str::is_empty);
    promise::time("a reload ends the problem of a delegation", repaired.elapsed(), Duration::from_secs(5));
    lb.expect("drain", 0, &["no new clients come"]);
}

#[test]
#[ignore = "long: needs namespaces, Knot and unbound, and waits for three regular checks"]
fn problem_follows_the_delegation_without_a_reload() {
    let (site, registry, _former) = start_undelegated(Way::DnsProgram);
    let lb = site.lab.node("lb1");
    wait_problems(lb, "the delegation is reported", |text| text.contains("delegated to lb4.example.com"));

    registry.update(ZONE, &format!("del {ZONE}. NS"));
    wait_problems(lb, "the missing domain is reported", |text| text.contains("not registered"));

    delegate(&site, &registry, ZONE, &["provider"]);
    wait_problems(lb, "the problem ends", str::is_empty);
}

#[test]
#[ignore = "slow: needs namespaces, Knot and unbound, and waits for the TTL"]
fn stale_name_server_with_the_marks_fails_a_drain() {
    let (site, _registry, former) = start_undelegated(Way::Rfc2136);
    let marks = format!("_scrimp.{NAME}");
    for mark in site.knot.records(&marks, "TXT") {
        former.add(&marks, "TXT", &mark);
    }

    let lb = site.lab.node("lb1");
    lb.expect("drain", 1, &["not drained"]);

    former.remove(NAME, "A", &site.lab.address("lb1").to_string());
    lb.wait_problem(&["no new clients come"]);
}

#[test]
#[ignore = "slow: needs namespaces, Knot and unbound, and waits 20 s for name servers that may lag"]
fn name_server_that_keeps_another_balancer_is_a_problem() {
    let (site, _registry, former) = start_undelegated(Way::Rfc2136);
    let marks = format!("_scrimp.{NAME}");
    for mark in site.knot.records(&marks, "TXT") {
        former.add(&marks, "TXT", &mark);
    }

    site.lab.node("lb2").expect("drain", 1, &["not drained"]);
    let stale = format!("still has {}", site.lab.address("lb2"));
    wait_problems(site.lab.node("lb1"), "the old address is reported", |text| text.contains(&stale));
}

/// The names in the last two zones are controls: their problems show that the others have had the time to become one.
#[test]
#[ignore = "slow: needs namespaces, Knot and unbound, and waits 20 s for name servers that may lag"]
fn split_horizon_lagging_and_silent_servers_are_no_problem() {
    let zones = ["split.com", "lagging.com", "silent.com", "lame.com", "unregistered.com"];
    let mut site = FailoverSite::new(Way::None);
    let provider = start_knot(&site, "web1", &zones);
    let registry = start_knot(&site, REGISTRY, &["com"]);
    let _secondary = start_knot(&site, FORMER, &["lagging.com"]);
    delegate(&site, &registry, "split.com", &["web1"]);
    delegate(&site, &registry, "lagging.com", &[FORMER, "web1"]);
    delegate(&site, &registry, "silent.com", &["lb2"]);
    delegate(&site, &registry, "lame.com", &[FORMER]);

    // The resolver knows the registry's server, and has an internal copy of one zone, without scrimp's records.
    let resolver = start_knot(&site, "web2", &["com", "split.com"]);
    resolver.update("com", &format!("del ns.com. A\nadd ns.com. 1 A {}", site.lab.address(REGISTRY)));
    use_resolver(&site, "web2");

    site.start_balancer_with("lb1", &format!("[lb.dns]\nnames = {zones:?}\n{}", provider.settings(Key::Writer)));
    let lb = site.lab.node("lb1");
    wait_problems(lb, "the control is reported", |text| text.contains("unregistered.com"));
    wait_problems(lb, "a server that refuses its zone is reported", |text| text.contains("lame.com"));

    // Wait for one more check, because the names may have got their records a moment apart.
    delegate(&site, &registry, "unregistered.com", &["web1"]);
    delegate(&site, &registry, "lame.com", &["web1"]);
    lb.expect("reload", 0, &[]);
    wait_problems(lb, "the problem ends", str::is_empty);

    let is_of_control = |line: &str| line.contains("unregistered.com") || line.contains("lame.com");
    assert_eq!(lb.log().lines().find(|line| line.contains("do not see") && !is_of_control(line)), None);
}
