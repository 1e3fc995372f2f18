//! Balancers that fail without notice lose the floating address or their DNS record.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Stdio;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, io};

use support::hosts::Lab;
use support::{Running, eventually_within, promise, require};

use super::site::{BACKENDS, DEADLINE, FailoverSite, NAME, PAIR, Way, other_than};

/// The address that keepalived moves.
const VIRTUAL: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 200);
/// The hosts of keepalived. The first has the higher priority.
const KEEPALIVED_HOSTS: [&str; 2] = ["lb3", "lb4"];

/// Starts keepalived with its default interval of 1 s.
fn start_keepalived(lab: &Lab, host: &str, priority: u8) -> Running {
    let [config, pid, vrrp_pid] = ["conf", "pid", "vrrp.pid"].map(|end| lab.cluster.path(&format!("{host}.{end}")));
    let text = format!(
        "vrrp_instance site {{\ninterface eth0\nvirtual_router_id 1\npriority {priority}\n\
         virtual_ipaddress {{\n{VIRTUAL}/24\n}}\n}}\n"
    );
    fs::write(&config, text).unwrap();
    let mut command = require::command("keepalived");
    command.args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp"]).stdin(Stdio::null());
    command.arg("--use-file").arg(config).arg("--pid").arg(pid).arg("--vrrp_pid").arg(vrrp_pid);
    Running(lab.inside(host, || command.spawn().unwrap()))
}

/// Waits until a host has keepalived's address, or does not have it. The thread returns that time.
fn watch_virtual(lab: &Lab, host: &str, is_wanted: bool) -> JoinHandle<Instant> {
    lab.spawn(host, move || {
        let has_it = || match UdpSocket::bind((VIRTUAL, 0)) {
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => false,
            result => result.map(|_| true).unwrap(),
        };
        let what = format!("the host has {VIRTUAL}: {is_wanted}");
        eventually_within(DEADLINE, &what, String::new, || (has_it() == is_wanted).then(Instant::now))
    })
}

/// Cuts off the holder of the floating address, and returns the time until the move was requested from the provider.
fn lose_holder(site: &mut FailoverSite, what: &str, holder: &str) -> Duration {
    let cut = site.vanish(holder);
    let took = site.wait_leads_to(&[other_than(holder)]) - cut;
    promise::time(&format!("from the death of {what} to the request for a move"), took, Duration::from_millis(2500));
    site.wait_served();
    took
}

#[test]
#[ignore = "interop: needs namespaces, Knot, unbound and keepalived"]
fn address_leaves_a_dead_holder_and_never_moves_back() {
    let mut site = FailoverSite::new(Way::Hetzner);
    let [master, backup] = KEEPALIVED_HOSTS;
    let _keepalived =
        [(master, 150), (backup, 100)].map(|(host, priority)| start_keepalived(&site.lab, host, priority));
    PAIR.iter().for_each(|host| site.start_balancer(host));
    site.wait_settled(&PAIR);
    site.wait_served();

    watch_virtual(&site.lab, master, true).join().unwrap();
    watch_virtual(&site.lab, backup, false).join().unwrap();
    let (takeover, cut) = (watch_virtual(&site.lab, backup, true), Instant::now());
    site.lab.plug(master, "down");
    let first = site.holder();
    let took = lose_holder(&mut site, "the holder", &first);
    promise::time("the same, against the takeover of keepalived", took, takeover.join().unwrap() - cut);

    let (second, before) = (site.holder(), Instant::now());
    site.start_backend(&second, "web", "");
    site.start_balancer(&first);
    site.wait_settled(&PAIR);
    PAIR.iter().for_each(|host| site.lab.node(host).wait_ready_backends("web", 3));
    // Leave time for an unwanted move: a balancer waits at most 2 s for one with a lower name.
    thread::sleep(Duration::from_secs(3));
    site.promise_changes("a balancer returns", before, 0);

    lose_holder(&mut site, "the holder and a backend beside it", &second);
}

#[test]
#[ignore = "needs namespaces, nft, Knot and unbound"]
fn record_of_a_useless_balancer_is_removed() {
    let mut site = FailoverSite::start(Way::Rfc2136, &["lb1", "lb2", "lb3", "lb4"]);
    let began = Instant::now();
    let check = |site: &FailoverSite, what: &str, since: Instant, rest: &[&str], seconds: u64| {
        let took = site.wait_leads_to(rest) - since;
        promise::time(&format!("from {what} to the removal of the record"), took, Duration::from_secs(seconds));
    };

    let cut = site.vanish("lb1");
    check(&site, "the death of a balancer", cut, &["lb2", "lb3", "lb4"], 5);

    let cut = Instant::now();
    site.lab.filter("lb2", &BACKENDS.map(|host| format!("ip saddr {} drop", site.lab.address(host))));
    check(&site, "the loss of its backends", cut, &["lb3", "lb4"], 8);

    let cut = Instant::now();
    site.lab.filter("lb3", &["tcp dport 80 drop".to_owned()]);
    check(&site, "the closing of its port 80", cut, &["lb4"], 15);

    site.wait_served();
    site.promise_changes("three balancers fail", began, 3);
    site.assert_never_empty();
    wait_only_mark(&site, "lb4");
}

/// Waits until the only ownership mark (a TXT record at `_scrimp`) is that of `host`.
fn wait_only_mark(site: &FailoverSite, host: &str) {
    let (marks, end) =
        (|| site.knot.records(&format!("_scrimp.{NAME}"), "TXT"), format!(" {}", site.lab.address(host)));
    let is_alone = || Some(marks()).filter(|all| all.len() == 1 && all.iter().all(|mark| mark.ends_with(&end)));
    support::poll_slowly(DEADLINE, "the marks of removed records are gone", || format!("{:?}", marks()), is_alone);
}

/// Lets both balancers vanish at once, and starts a new one that has never known them. It must wait 10 s for their
/// addresses to respond.
fn replace_all(way: Way, limit: Duration) -> FailoverSite {
    let mut site = FailoverSite::start(way, &PAIR);
    for host in PAIR {
        site.vanish(host);
    }
    let began = Instant::now();
    site.start_balancer("lb3");
    let took = site.wait_leads_to(&["lb3"]) - began;
    // A busy machine is slow to start the process, so this limit is only a promise. The test itself fails only at the
    // deadline of the wait.
    let what = "from the start of the new balancer until the site leads only to it";
    promise::at_most(what, took.as_secs_f64(), limit.as_secs_f64(), "s");
    site.wait_served();
    site
}

#[test]
#[ignore = "needs namespaces, curl, Knot and unbound"]
fn new_balancer_takes_the_address_after_all_have_died() {
    replace_all(Way::FloatingProgram, Duration::from_secs(15));
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn new_balancer_replaces_the_records_after_all_have_died() {
    // Without conditional writes, the balancer with the higher address waits 5 s longer.
    let site = replace_all(Way::DnsProgram, Duration::from_secs(20));
    site.assert_never_empty();
    wait_only_mark(&site, "lb3");
}

#[test]
#[ignore = "benchmark: only its figure differs from the test with a program"]
fn new_balancer_replaces_the_records_sooner_with_conditional_writes() {
    replace_all(Way::Rfc2136, Duration::from_secs(15)).assert_never_empty();
}
