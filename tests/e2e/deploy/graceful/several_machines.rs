//! Several machines that leave at about the same time.

use rustix::process::Signal;

use super::*;

#[test]
#[ignore = "slow: waits 10 s, until the backends are no longer new"]
fn rolling_deploy_overloads_no_machine() {
    let cluster = Cluster::new();
    let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
    let apps = ["a", "b", "c"].map(|name| (name, StreamingApp::new(name)));
    let [a, mut b, _c] = apps.each_ref().map(|(name, app)| cluster.backend(name, &[&app.spec(listen)]));
    lb.wait_ready_backends("web", 3);
    // Wait 10 s, because slow start applies only to backends that are this much younger than the oldest one.
    thread::sleep(Duration::from_secs(10));
    let assert_even = |what: &str| {
        lb.wait_ready_backends("web", 2);
        let to_last = (0..90).filter(|_| http_get(listen, "x", "/").unwrap().1 == "c").count();
        assert!(to_last <= 60, "{what}: the last machine got {to_last} of 90 requests");
    };
    succeed(&a, &["drain", "--", "true"]);
    succeed(&b, &["drain"]);
    assert_even("while the second one is drained");
    b.end();
    succeed(&a, &["drain", "--", "true"]);
    assert_even("while the second one is gone");
}

/// Starts two balancers that get a termination notice from the file with their name.
fn two_balancers(cluster: &Cluster) -> [Node; 2] {
    let start = |name: &str, ip: &str| {
        let config = format!("[node]\nnotices = \"file:{}\"\n[lb]\nbind = [\"{ip}\"]\n", cluster.path(name).display());
        cluster.start("lb", name, &config, &[])
    };
    let both = [start("lb1", &cluster.ip.to_string()), start("lb2", "127.0.0.90")];
    both.iter().for_each(|lb| lb.wait_ready().wait_alive(&["lb1", "lb2"]));
    both
}

fn cluster_with_notices() -> Cluster {
    Cluster { env: vec![("SCRIMP_NOTICES".to_owned(), String::new())], ..Cluster::new() }
}

const SERVES_ON: &str = "it serves until then, because no other balancer is there";

#[test]
fn one_of_two_balancers_with_a_notice_stays_ready() {
    let cluster = cluster_with_notices();
    let both = two_balancers(&cluster);
    both.iter().for_each(|lb| fs::write(cluster.path(&lb.name), "").unwrap());
    let serves_on = |lb: &Node| lb.problems().contains(SERVES_ON) && lb.get("/readyz").unwrap().0 == 200;
    eventually("a balancer serves on", || both.iter().any(serves_on));
}

#[test]
fn balancer_with_a_notice_stays_ready_while_the_other_one_shuts_down() {
    let (cluster, app) = (cluster_with_notices(), StreamingApp::new("a"));
    let ([stopping, last], listen) = (two_balancers(&cluster), cluster.listen());
    let _a = cluster.backend("a", &[&app.spec(listen)]);
    stopping.wait_ready_backends("web", 1);
    let mut slow = app.begin(listen, "/slow");
    stopping.signal(Signal::TERM);
    fs::write(cluster.path("lb2"), "").unwrap();
    last.wait_problem(&[SERVES_ON]);
    last.wait_ready();
    app.release();
    assert_eq!(slow.response().status(), 200);
}
