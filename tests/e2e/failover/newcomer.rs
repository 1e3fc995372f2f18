//! Backends find a new balancer in the seed store when all old ones are gone.

use std::time::Duration;

use support::node::{Cluster, Node, http_get};
use support::{Origin, PATIENCE, eventually, promise, until_within};

/// Kills both balancers of a cluster, and starts a new one when `wait` has returned. One of the backends is invited.
fn replace_all_balancers(what: &str, wait: impl FnOnce(&[Node])) {
    let (mut cluster, origin) = (Cluster::new(), Origin::named("web"));
    let listen = cluster.listen();
    let app = format!("web:{},listen={}", origin.port(), listen.port());
    let other = Origin::named("web");
    let other_app = format!("web:{},listen={}", other.port(), listen.port());
    let second = format!("[lb]\nbind = [\"{}\"]\n", Cluster::new().ip);
    let old = [cluster.balancer("lb1", ""), cluster.start("lb", "lb2", &second, &[])];
    let backends = [cluster.backend("web1", &[&app]), cluster.invited_backend("web2", &[], &[&other_app])];
    old.iter().for_each(|balancer| balancer.wait_ready_backends("web", 2));
    backends.iter().for_each(|backend| backend.wait_alive(&["lb1", "lb2", "web1", "web2"]));
    drop(old);
    wait(&backends);

    // A new machine knows no members.
    cluster.env.push(("STATE_DIRECTORY".to_owned(), cluster.path("new").display().to_string()));
    let new = cluster.balancer("lb3", "");
    until_within("both backends are back", 2 * PATIENCE, || support::node::ready(&new.json("/v1/apps"), "web") == 2);
    eventually("a client is served", || http_get(listen, "x", "/").is_ok_and(|(status, _)| status == 200));
    promise::time(what, new.started.elapsed(), Duration::from_secs(5));
}

#[test]
fn balancer_that_starts_at_once_gets_the_backends() {
    replace_all_balancers("from the start of a balancer just after the loss of all others until it serves", |_| {});
}

#[test]
#[ignore = "slow: waits until the backends have backed off"]
fn balancer_that_starts_later_gets_the_backends() {
    replace_all_balancers(
        "from the start of a balancer long after the loss of all others until it serves",
        |backends| {
            let reads = |backend: &Node| backend.metric("scrimp_seed_reads_total").unwrap();
            let before: Vec<f64> = backends.iter().map(reads).collect();
            let have_backed_off =
                || backends.iter().zip(&before).all(|(backend, before)| reads(backend) >= before + 8.0);
            until_within("the backoff is at its limit", 4 * PATIENCE, have_backed_off);
        },
    );
}
