//! Balancers know which of them are ready, and report one that fell silent.

use std::fs;
use std::net::TcpListener;

use rustix::process::Signal;
use serde_json::Value;
use support::hosts::{GOSSIP_PORT, Lab};
use support::nginx::Script;
use support::node::{self, Cluster, Node, Successor};
use support::tls::{self, Authority};
use support::{Origin, eventually};

/// A cluster whose balancers all have the same listed backend, and listen at addresses of their own.
struct ListCluster {
    origin: Origin,
    listen: u16,
    cluster: Cluster,
}

impl ListCluster {
    fn new() -> Self {
        let cluster = Cluster::new();
        Self { origin: Origin::named("web"), listen: cluster.listen().port(), cluster }
    }

    /// Starts a balancer. `lb` is TOML that follows `[lb]`.
    fn balancer(&self, name: &str, lb: &str) -> Node {
        let (port, listen, ip) = (self.origin.port(), self.listen, Cluster::new().ip);
        let app = format!("[[app]]\nname = \"web\"\nport = {port}\nlisten = {listen}\nbackends = [\"127.0.0.1\"]\n");
        self.cluster.balancer_at(ip, name, &format!("{lb}\n{app}"), &[])
    }

    /// Starts a balancer in generate mode.
    fn generator(&self, name: &str) -> Node {
        let target = self.cluster.path(&format!("{name}.conf"));
        let commands = "check = [\"true\"]\nreload = [\"true\"]";
        self.balancer(name, &format!("mode = \"generate\"\n[lb.generate]\ntarget = {target:?}\n{commands}"))
    }
}

/// Waits until the status of `node` says that balancer `name` is ready, or else has this reason.
fn wait_readiness(node: &Node, name: &str, reason: Option<&str>) {
    let is_it = |one: &Value| {
        one["name"] == name && one["ready"] == reason.is_none() && one["not_ready_reason"].as_str() == reason
    };
    node.wait_json("/v1/status", &format!("{name} with the obstacle {reason:?}"), |status| {
        status["balancers"].as_array().is_some_and(|all| all.iter().any(is_it))
    });
}

fn ask(node: &Node, command: &str) -> String {
    node::run(&[command, "--admin", &format!("unix:{}", node.socket.display())]).1
}

fn wait_log(node: &Node, text: &str) {
    eventually(text, || node.log().contains(text));
}

#[test]
fn readiness_of_each_balancer_follows_the_backends() {
    let site = ListCluster::new();
    let (a, b) = (site.cluster.balancer("a", "[lb.acme]\nmode = \"off\""), site.balancer("b", ""));
    let reason = "it reaches no ready backend";
    for node in [&a, &b] {
        wait_readiness(node, "a", Some(reason));
        wait_readiness(node, "b", None);
    }
    let (status, members) = (ask(&b, "status"), ask(&b, "members"));
    assert!(status.contains("b is ready") && status.contains(&format!("a is not ready: {reason}")), "{status}");
    assert!(members.contains(", not ready") && members.contains(", ready"), "{members}");
    assert!(members.contains(&format!("a is not ready: {reason}")), "{members}");
    b.wait_json("/v1/members", "the readiness of both", |view| {
        view["members"][0]["not_ready_reason"] == reason && view["members"][1]["ready"] == true
    });

    let app = format!("api:{},listen={}", site.origin.port(), site.cluster.listen().port());
    let mut backend = site.cluster.backend("web-1", &[&app]);
    wait_readiness(&b, "a", None);
    backend.kill();
    wait_readiness(&b, "a", Some(reason));
}

#[test]
fn balancer_is_not_ready_without_an_open_port() {
    let site = ListCluster::new();
    let taken = TcpListener::bind((site.cluster.ip, site.listen)).unwrap();
    let app = format!("web:{},listen={}", site.origin.port(), site.listen);
    let (lb, _backend) =
        (site.cluster.balancer("a", "[lb.acme]\nmode = \"off\""), site.cluster.backend("web-1", &[&app]));
    wait_readiness(&lb, "a", Some("it has no open port"));
    drop(taken);
    let app = format!("api:{},listen={}", site.origin.port(), site.cluster.listen().port());
    let _other = site.cluster.backend("api-1", &[&app]);
    wait_readiness(&lb, "a", None);
}

#[test]
fn balancer_is_not_ready_while_nginx_is_not_running() {
    let site = ListCluster::new();
    let (target, reload) = (site.cluster.path("a.conf"), Script::new(site.cluster.directory.path(), "reload"));
    reload.set_outcome(1, "nginx: [error] invalid PID number \"\" in \"/run/nginx.pid\"");
    let commands = format!("check = [\"true\"]\nreload = {:?}", reload.command().unwrap());
    let lb = site.balancer("a", &format!("mode = \"generate\"\n[lb.generate]\ntarget = {target:?}\n{commands}"));
    wait_readiness(&lb, "a", Some("it has no open port"));
    reload.set_outcome(0, "");
    lb.signal(Signal::HUP);
    wait_readiness(&lb, "a", None);
}

#[test]
fn balancer_is_not_ready_without_the_certificates_of_the_others() {
    let (site, authority) = (ListCluster::new(), Authority::new());
    let certificate = tls::setting(&authority.site("shop", &["shop.example.com"]).files);
    let (a, b) = (site.balancer("a", &certificate), site.balancer("b", ""));
    wait_readiness(&a, "a", None);
    wait_readiness(&a, "b", Some("it has no certificate for shop.example.com, but a has one"));
    fs::write(&b.config, fs::read_to_string(&b.config).unwrap() + &certificate).unwrap();
    b.signal(Signal::HUP);
    wait_readiness(&a, "b", None);
}

#[test]
fn killed_balancer_is_a_problem_until_it_is_ready_again() {
    let site = ListCluster::new();
    let (mut a, mut b) = (site.balancer("a", ""), site.balancer("b", ""));
    wait_readiness(&a, "b", None);
    b.kill();
    a.wait_problem(&["balancer b at ", "is silent and has not left", "DNS"]);
    wait_readiness(&a, "b", Some("it is silent"));

    let _successor = Successor::of(&mut a);
    assert!(a.problems().contains("is silent and has not left"), "an upgrade keeps the problem: {}", a.problems());
    assert_eq!(a.json("/v1/status")["balancers"][0]["ready"], true, "an upgrade keeps the readiness");

    let _b = site.balancer("b", "");
    wait_log(&a, "balancer b is ready again");
    assert!(!a.problems().contains("silent"), "{}", a.problems());
}

/// The gossip needs 20 s to declare two of four members down. A silent balancer must be reported sooner.
#[test]
fn silence_is_found_before_the_gossip_and_ends_with_a_new_balancer() {
    let site = ListCluster::new();
    let (a, mut b) = (site.generator("a"), site.generator("b"));
    let app = format!("api:{},listen={}", site.origin.port(), site.cluster.listen().port());
    let [mut beside, _other] = ["web-1", "web-2"].map(|name| site.cluster.backend(name, &[&app]));
    a.wait_alive(&["a", "b", "web-1", "web-2"]);
    wait_readiness(&a, "b", None);
    b.kill();
    beside.kill();
    a.wait_problem(&["balancer b at ", "is silent and has not left"]);
    println!("the gossip says {}", a.json("/v1/members")["members"][1]["state"]);

    let _c = site.generator("c");
    wait_log(&a, "the new balancer c is ready in place of b");
    assert!(!a.problems().contains("has not left"), "{}", a.problems());
}

#[test]
fn stop_restart_and_upgrade_raise_no_silence() {
    let site = ListCluster::new();
    let [a, mut stopped, mut restarted, mut upgraded, mut killed] =
        ["a", "stopped", "restarted", "upgraded", "killed"].map(|name| site.balancer(name, ""));
    ["stopped", "restarted", "upgraded", "killed"].iter().for_each(|name| wait_readiness(&a, name, None));
    stopped.end();
    restarted.end();
    let _restarted = site.balancer("restarted", "");
    let _successor = Successor::of(&mut upgraded);
    // Cause a real silence as a marker: a false one from the earlier steps would be reported before it.
    killed.kill();
    wait_log(&a, "is silent and has not left");
    let log = a.log();
    let mut silent =
        log.lines().filter(|line| line.contains("is silent and has not left") || line.contains("was silent"));
    assert!(silent.all(|line| line.contains("balancer killed")), "{log}");
    ["restarted", "upgraded"].iter().for_each(|name| wait_readiness(&a, name, None));
}

#[test]
#[ignore = "needs namespaces and nft"]
fn closed_tcp_port_between_balancers_is_reported() {
    let mut lab = Lab::new(&["lb", "lb2"], true);
    lab.filter("lb2", &[format!("tcp dport {GOSSIP_PORT} reject with tcp reset")]);
    lab.start("lb", "lb", &[]);
    lab.start("lb2", "lb", &[]);
    let lb = lab.node("lb");
    lb.wait_problem(&["cannot fetch the state of balancer lb2 at", "allow TCP port 7377 between the balancers"]);
    assert!(ask(lb, "status").contains("lb2 has not said yet whether it is ready"));
    lab.filter("lb2", &[]);
    wait_readiness(lb, "lb2", Some("it reaches no ready backend"));
    lb.wait_no_problem();
}
