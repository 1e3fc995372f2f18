//! Tests of the gossip between balancers and backends that have keys of their own.

use std::fs;
use std::net::SocketAddr;

use support::keygen;
use support::node::{Cluster, Node, http_get, run};
use support::{Origin, PATIENCE, eventually_within};

fn app(origin: &Origin, listen: SocketAddr) -> String {
    format!("web:{},listen={}", origin.port(), listen.port())
}

fn reload(node: &Node) -> String {
    let (status, text) = run(&["reload", "--admin", &format!("unix:{}", node.socket.display())]);
    assert!(status.success(), "{text}");
    text
}

/// Sends a request and returns the body of the response, or an empty string if there is none.
fn answer(listen: SocketAddr) -> String {
    let answer = http_get(listen, "example.com", "/").ok().filter(|(status, _)| *status == 200);
    answer.map_or_default(|(_, body)| body)
}

fn wait_answer(lb: &Node, listen: SocketAddr, name: &str) {
    eventually_within(PATIENCE, &format!("{name} answers"), || lb.log(), || (answer(listen) == name).then_some(()));
}

/// A backend that the gossip declares down still gets requests as long as it serves them. A backend whose key is no
/// longer accepted must get none.
#[test]
fn backends_that_miss_a_key_change_get_no_more_requests() {
    let cluster = Cluster::new();
    let (listen, old, new) = (cluster.listen(), fs::read_to_string(&cluster.key).unwrap(), keygen());
    let [good, invited, holder] = ["good", "invited", "holder"].map(Origin::named);
    let lb = cluster.balancer("lb", "");
    let left_out = cluster.invited_backend("invited", &[], &[&app(&invited, listen)]);
    let _holder = cluster.backend("holder", &[&app(&holder, listen)]);
    lb.wait_ready_backends("web", 2);
    fs::write(&cluster.key, format!("{}\n{old}", new.trim())).unwrap();
    reload(&lb);
    let _good = cluster.invited_backend("good", &[], &[&app(&good, listen)]);
    for name in ["good", "invited", "holder"] {
        wait_answer(&lb, listen, name);
    }
    let keys = &lb.json("/v1/status")["keys"];
    assert_eq!(keys[0]["used_by"], serde_json::json!(["good"]));
    assert_eq!(keys[1]["used_by"], serde_json::json!(["holder", "invited"]));

    fs::write(&cluster.key, &new).unwrap();
    assert!(reload(&lb).contains("holder, invited"));
    // Send requests without a break, so that the backend with the old key is never idle.
    let only_good = || (0..30).all(|_| answer(listen) == "good").then_some(());
    eventually_within(PATIENCE, "only the backend with the new key answers", || lb.log(), only_good);
    assert_eq!(lb.json("/v1/members")["members"].as_array().unwrap().len(), 2);
    left_out.wait_problem(&["no longer accepts the key of this node"]);
}

#[test]
fn backends_learn_no_settings_of_each_other() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::named("web"));
    let lb = cluster.balancer("lb", "");
    let shop = format!("shop:{},listen={},domain=hidden.example.com", origin.port(), listen.port());
    let _shop = cluster.invited_backend("shop", &[], &[&shop]);
    let web = cluster.invited_backend("web", &[], &[&app(&origin, listen)]);
    lb.wait_json("/v1/apps", "the balancer knows the domain", |apps| apps.to_string().contains("hidden.example.com"));
    web.wait_alive(&["lb", "shop", "web"]);
    let apps = web.wait_json("/v1/apps", "the name is known", |apps| apps.to_string().contains("shop"));
    assert!(!apps.to_string().contains("hidden.example"), "{apps:#}");
}

#[test]
fn stolen_key_cannot_take_the_name_or_address_of_a_member() {
    let cluster = Cluster::new();
    let (listen, [origin, evil]) = (cluster.listen(), ["victim", "thief"].map(Origin::named));
    let lb = cluster.balancer("lb", "");
    let victim = cluster.invited_backend("victim", &[], &[&format!("{},domain=example.com", app(&origin, listen))]);
    wait_answer(&lb, listen, "victim");
    let address = victim.gossip_address().to_string();
    let (key, claim) =
        (cluster.invited_key("blog", &["blog.example"]), format!("{},domain=example.com", app(&evil, listen)));
    let arguments = ["--key", &key, "--name", "victim", "--advertise", &address, "--app", &claim];
    let _thief = cluster.start("backend", "thief", "", &arguments);
    lb.wait_alive(&["blog", "lb", "victim"]);
    for _ in 0..50 {
        assert_eq!(answer(listen), "victim");
    }
}

#[test]
#[ignore = "slow: two runs may overlap for 5 s"]
fn copied_key_is_a_problem_on_the_balancer() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    let key = cluster.invited_key("web", &[]);
    let _both = ["web", "copy"].map(|name| cluster.start("backend", name, "", &["--key", &key, "--app", "web:8080"]));
    let is_reported = || lb.problems().contains("two machines use the key of web").then_some(());
    eventually_within(3 * PATIENCE, "the copy is reported", || lb.log(), is_reported);
}
