//! Machines at home: behind NAT, without an open port, and with the application on 127.0.0.1.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;
use support::hosts::Lab;
use support::{PATIENCE, eventually, poll_slowly, promise, short_or_full};

use super::Machines;

const BALANCERS: [&str; 2] = ["lb", "lb-2"];
const HOMES: [&str; 2] = ["home-1", "home-2"];

/// Makes two balancers' machines and two homes. Both homes have the same private address. Starts the first balancer.
fn machines() -> Machines {
    let mut lab = Lab::public(&["lb", "lb-2", "router-1", "router-2"]);
    for (router, home) in ["router-1", "router-2"].into_iter().zip(HOMES) {
        lab.add_home(router, home, 20);
        lab.filter(home, &["ct state new drop".to_owned()]);
    }
    let mut machines = Machines::in_lab(lab, &[BALANCERS, HOMES].concat());
    machines.run("lb", "scrimp keygen /etc/scrimp/cluster.key").unwrap();
    machines.start("lb", "scrimp lb");
    eventually("the balancer has started", || machines.run("lb", "scrimp members").is_some());
    machines
}

/// Starts an application on a home's loopback address, and joins the cluster with a pasted invitation.
fn join(machines: &mut Machines, home: &str) {
    machines.start(home, &format!("scrimp demo-app --listen 127.0.0.1:8080 --name {home}"));
    let line = machines.run("lb", "scrimp invite --domain example.com").unwrap();
    machines.start(home, &format!("{} --app web:8080,domain=example.com,health=/up", line.trim()));
}

fn logs(machines: &Machines) -> String {
    let log = |machine| format!("== {machine}\n{}", fs::read_to_string(machines.log(machine)).unwrap_or_default());
    [BALANCERS, HOMES].concat().into_iter().map(log).collect()
}

/// Waits until each of `homes` has served a request to `balancer`.
fn wait_answers(machines: &Machines, balancer: &str, homes: &[&str], options: &str) {
    let mut missing: BTreeSet<&str> = homes.iter().copied().collect();
    let request = format!("curl -sf -m 2 -H 'Host: example.com' {options} http://127.0.0.1/");
    let context = || logs(machines);
    poll_slowly(PATIENCE, &format!("{homes:?} answer through {balancer}"), context, || {
        let answer = machines.run(balancer, &request)?;
        missing.retain(|home| !answer.contains(home));
        missing.is_empty().then_some(())
    });
}

/// Returns the names of the members that a machine knows, or `None` unless it considers all of them alive.
fn alive(machines: &Machines, machine: &str) -> Option<Vec<String>> {
    let view: Value = serde_json::from_str(&machines.run(machine, "scrimp members --json")?).unwrap();
    let name = |member: &Value| {
        let is_alive = member["state"] == "alive" && member["reach"] != "silent";
        member["name"].as_str().filter(|_| is_alive).map(str::to_owned)
    };
    view["members"].as_array()?.iter().map(name).collect()
}

#[test]
#[ignore = "needs namespaces, curl and nft"]
fn machine_at_home_serves_within_15_s_and_sends_no_clear_text() {
    let mut machines = machines();
    let began = Instant::now();
    join(&mut machines, "home-1");
    wait_answers(&machines, "lb", &["home-1"], "");
    promise::time("from `scrimp join` to the first request", began.elapsed(), Duration::from_secs(15));

    let mut capture = machines.lab.capture("lb");
    wait_answers(&machines, "lb", &["home-1"], "-H 'Cookie: session=top-secret'");
    // This request shows that the capture sees clear text.
    machines.output("lb-2", &format!("curl -s -H 'Host: in-the-clear' http://{}/", machines.lab.address("lb")));
    let packets = String::from_utf8_lossy(&capture.take()).into_owned();
    assert!(packets.contains("in-the-clear"));
    for text in ["top-secret", "example.com", "home-1"] {
        assert!(!packets.contains(text), "the capture has {text}");
    }
    assert!(machines.run("lb", "scrimp apps").unwrap().contains("tunnel"));
    assert!(machines.run("home-1", "ss -Htln").unwrap().lines().all(|line| line.contains(" 127.")));
}

#[test]
#[ignore = "needs namespaces, curl and nft"]
fn homes_with_the_same_address_are_never_suspected() {
    let mut machines = machines();
    let line = machines.run("lb", "scrimp invite --lb").unwrap();
    let line = line.trim().trim_end_matches(" --lb");
    machines.start("lb-2", &format!("{line} --lb"));
    for home in HOMES {
        join(&mut machines, home);
    }
    for balancer in BALANCERS {
        wait_answers(&machines, balancer, &HOMES, "");
    }
    let all = [HOMES, BALANCERS].concat();
    let sees_all = |machine: &&str| alive(&machines, machine).is_some_and(|names| names == all);
    poll_slowly(PATIENCE, "each node knows all others", || logs(&machines), || all.iter().all(sees_all).then_some(()));

    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(short_or_full(5, 600)) {
        assert!(all.iter().all(sees_all), "a member is suspected after {:?}\n{}", began.elapsed(), logs(&machines));
        std::thread::sleep(Duration::from_millis(100));
    }
    for balancer in BALANCERS {
        wait_answers(&machines, balancer, &HOMES, "");
    }
}
