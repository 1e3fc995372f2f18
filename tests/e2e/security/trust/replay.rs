//! Replayed gossip has no effect, even on a balancer that has restarted since it was recorded.

use std::net::UdpSocket;
use std::time::Duration;

use serde_json::Value;
use support::node::{Cluster, Node};
use support::{PATIENCE, eventually, eventually_within};

/// Returns the entry of the backend `web` if it is alive.
fn web(lb: &Node) -> Option<Value> {
    let members = lb.json("/v1/members")["members"].as_array()?.clone();
    members.into_iter().find(|member| member["name"] == "web" && member["state"] == "alive")
}

/// Starts a run of the backend whose only seed is the attacker. Passes datagrams on in both directions until the run has
/// joined, and returns those of the backend.
fn record_a_run(cluster: &Cluster, key: &str, lb: &Node) -> Vec<Vec<u8>> {
    let (attacker, to) = (UdpSocket::bind("127.0.0.1:0").unwrap(), lb.gossip_address());
    attacker.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    let seed = attacker.local_addr().unwrap().to_string();
    let backend = cluster.start("backend", "web", "", &["--key", key, "--app", "web:1", "--seed", &seed]);
    let (own, mut recorded, mut buffer) = (backend.gossip_address(), Vec::new(), [0; 2048]);
    eventually("the run has joined", || {
        while let Ok((length, from)) = attacker.recv_from(&mut buffer) {
            attacker.send_to(&buffer[..length], if from == own { to } else { own }).unwrap();
            recorded.extend((from == own).then(|| buffer[..length].to_vec()));
        }
        web(lb).is_some_and(|member| member["address"] == own.to_string())
    });
    recorded
}

#[test]
fn replayed_runs_do_not_evict_the_running_backend() {
    let cluster = Cluster::new();
    let (key, first) = (cluster.invited_key("web", &[]), cluster.balancer("lb", ""));
    let recorded: Vec<Vec<u8>> = (0..5).flat_map(|_| record_a_run(&cluster, &key, &first)).collect();
    drop(first);
    let lb = cluster.balancer("lb", "");
    let (to, attacker) = (lb.gossip_address(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let _backend = cluster.start("backend", "web", "", &["--key", &key, "--app", "web:1", "--seed", &to.to_string()]);
    let before = eventually_within(PATIENCE, "the backend has joined", || lb.log(), || web(&lb));
    // Wait for the next second, so that a recreated entry would show a different `since`.
    let since = humantime::parse_rfc3339(before["since"].as_str().unwrap()).unwrap();
    eventually("the next second", || since.elapsed().is_ok_and(|age| age.as_secs() > 0));
    for datagram in &recorded {
        attacker.send_to(datagram, to).unwrap();
    }
    // The balancer has handled the replay when it knows a backend that has started later.
    let _later = cluster.start("backend", "later", "", &["--app", "web:1", "--seed", &to.to_string()]);
    lb.wait_alive(&["later", "lb", "web"]);
    assert_eq!(web(&lb).map(|member| member["since"].clone()), Some(before["since"].clone()));
}
