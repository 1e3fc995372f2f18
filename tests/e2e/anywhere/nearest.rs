//! The policy `nearest` with 80 ms between two halves of a cluster, and backups.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use support::hosts::Lab;
use support::nginx::{Nginx, wait_for_old_workers};
use support::node::{Successor, http_get};
use support::{Origin, Site, eventually, ok};

/// Sends `count` GETs, and returns how many each backend has served. Panics if one fails.
fn shares(balancer: SocketAddr, count: usize) -> BTreeMap<String, usize> {
    let mut shares = BTreeMap::new();
    for _ in 0..count {
        let (status, name) = http_get(balancer, "a.example", "/").unwrap();
        assert_eq!(status, 200, "{name}");
        *shares.entry(name).or_default() += 1;
    }
    shares
}

fn requests_stay_near(has_nginx: bool) {
    let halves = [["a-lb", "a-1", "a-2"], ["b-lb", "b-1", "b-2"]];
    let mut lab = Lab::new(halves.as_flattened(), false);
    let (_link, mut servers, mut origins) = (lab.move_far(&halves[1], 80), Vec::new(), Vec::new());
    for [lb, backends @ ..] in halves {
        let nginx = has_nginx.then(|| lab.inside(lb, Nginx::start));
        // Use the tunnel: on the direct path, nginx does not learn that a machine is gone. See nginx.md.
        let config =
            nginx.as_ref().map(|nginx| format!("[lb]\nmode = 'generate'\ndirect = []\n{}", nginx.section("nginx")));
        lab.start_with(lb, "lb", &config.unwrap_or_default(), &[]);
        servers.push(nginx);
        for host in backends {
            origins.push(lab.inside(host, || Origin::http_at("0.0.0.0:8080", move |_| Some(ok(host)))));
            lab.start(host, "backend", &["--app", "web:8080,policy=nearest"]);
        }
    }
    let ask = |lb, count| lab.inside(lb, || shares(lab.at(lb, 80), count));
    for [lb, near @ ..] in halves {
        lab.node(lb).wait_ready_backends("web", 4);
        let is_served = || http_get(lab.at(lb, 80), "a.example", "/").is_ok_and(|(status, _)| status == 200);
        eventually("the port is open", || lab.inside(lb, is_served));
        wait_for_old_workers();
        eventually("all four serve", || ask(lb, 100).len() == 4);
        wait_for_old_workers();
        lab.node(lb).expect("apps", 0, &["far: while nearer backends have room"]);
        lab.node(lb).expect("members", 0, &["RTT"]);
        let mut shares = ask(lb, 200);
        shares.retain(|host, _| !near.contains(&host.as_str()));
        let far = shares.values().sum::<usize>();
        println!("{lb}: {far} of 200 requests went to the other half");
        assert!(far <= 10, "{shares:?}");
    }
    ["a-1", "a-2"].iter().for_each(|host| lab.plug(host, "down"));
    assert_eq!(Vec::from_iter(ask("a-lb", 10).into_keys()), ["b-1", "b-2"]);
}

#[test]
#[ignore = "needs root"]
fn requests_stay_near_until_the_near_backends_die() {
    requests_stay_near(false);
}

#[test]
#[ignore = "needs root and nginx"]
fn requests_stay_near_with_nginx() {
    requests_stay_near(true);
}

/// The balancer accepts the offer of the backend's new process only after a round trip. It must list exactly one active
/// run of the backend throughout the upgrade.
#[test]
#[ignore = "needs root"]
fn upgrade_of_a_far_backend_keeps_its_open_post() {
    for config in ["", "[lb]\ndirect = []"] {
        let mut lab = Lab::new(&["lb", "far"], false);
        let _link = lab.move_far(&["far"], 80);
        let [is_open, is_upgraded] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let flags = (Arc::clone(&is_open), Arc::clone(&is_upgraded));
        let _origin = lab.inside("far", || {
            Origin::http_at("0.0.0.0:8080", move |_| {
                flags.0.store(true, Ordering::Relaxed);
                eventually("the upgrade ends", || flags.1.load(Ordering::Relaxed));
                Some(ok("far"))
            })
        });
        lab.start_with("lb", "lb", config, &[]);
        lab.start("far", "backend", &["--app", "web:8080"]);
        lab.node("lb").wait_ready_backends("web", 1);
        let connect = || lab.inside("lb", || TcpStream::connect(lab.at("lb", 80)));
        eventually("the port is open", || connect().is_ok());
        let mut client = connect().unwrap();
        client.write_all(b"POST / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n").unwrap();
        eventually("the request is open", || is_open.load(Ordering::Relaxed));
        let listed_run = || {
            let mut runs = lab.members("lb");
            runs.retain(|run| run.name == "far" && run.is_active());
            assert_eq!(runs.len(), 1, "{runs:?}");
            runs.remove(0).id
        };
        let old = listed_run();
        let _successor = Successor::alongside(lab.node("far"));
        eventually("the new run replaces the old one", || listed_run() != old);
        is_upgraded.store(true, Ordering::Relaxed);
        let mut response = String::new();
        client.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}

#[test]
fn backup_gets_nothing_until_the_last_other_backend_drains() {
    let [main, backup] = ["main", "backup"].map(Origin::named);
    let site =
        Site::new("").with_backend("main", main.port()).with_backend("backup", format!("{},priority=1", backup.port()));
    site.lb.expect("apps", 0, &["a backup"]);
    assert_eq!(Vec::from_iter(shares(site.listen, 100).into_keys()), ["main"]);
    site.backends[0].expect("drain", 0, &[]);
    assert_eq!(Vec::from_iter(shares(site.listen, 10).into_keys()), ["backup"]);
}
