//! Only one machine gets the connections of a database, whichever nodes start or die.

use support::node::{Cluster, Node};
use support::recorder::Recorder;
use support::{Origin, eventually, free_port, until_ok};

use super::{echoes, greet, offer, start, under_load, use_at};

/// A cluster with the databases `one` and `two`, whose nodes do not run yet.
struct Rivals {
    cluster: Cluster,
    origins: [Origin; 2],
    hook: Recorder,
    port: u16,
}

impl Rivals {
    fn new() -> Self {
        let origins = [Origin::greeting("one"), Origin::greeting("two")];
        Self { cluster: Cluster::new(), origins, hook: Recorder::named("hook"), port: free_port() }
    }

    fn balancers(&self, count: u8) -> Vec<Node> {
        let alerts = format!("[lb.alerts]\nwebhook = 'http://{}/'\nafter = '1s'", self.hook.address);
        (1..=count).map(|at| self.cluster.balancer(&format!("lb-{at}"), &alerts)).collect()
    }

    fn database(&self, name: &str) -> Node {
        start(&self.cluster, name, "--offer db", &offer("db", &self.origins[usize::from(name == "two")]))
    }

    fn client(&self) -> Node {
        start(&self.cluster, "web", "--use db", &use_at("db", self.port))
    }

    fn answer(&self) -> String {
        until_ok("a connection", || greet(self.port)).0
    }

    fn wait_alert(&self, text: &str) {
        eventually(text, || self.hook.requests().iter().any(|alert| alert.message.text().contains(text)));
    }
}

fn check_second_offer(count: u8) {
    let rivals = Rivals::new();
    let (balancers, mut one, _web) = (rivals.balancers(count), rivals.database("one"), rivals.client());
    balancers.iter().for_each(|lb| lb.wait_ready_backends("db", 1));
    assert_eq!(rivals.answer(), "one");
    let two = under_load(
        || assert_eq!(greet(rivals.port).unwrap().0, "one"),
        || {
            let two = rivals.database("two");
            rivals.wait_alert("one has the database db");
            two.expect("undrain db", 1, &["one has the database db"]);
            two
        },
    );
    one.kill();
    balancers[0].wait_problem(&["db is not ready"]);
    two.expect("undrain db", 1, &["--force"]);
    assert!(greet(rivals.port).is_err());

    let one = rivals.database("one");
    let (name, open) = until_ok("a connection", || greet(rivals.port));
    assert_eq!(name, "one");
    one.expect("drain db", 0, &[]);
    assert!(!echoes(&open) && greet(rivals.port).is_err());
    two.expect("undrain db", 0, &[]);
    assert_eq!(rivals.answer(), "two");
    one.expect("undrain db", 1, &["two has the database db"]);
    balancers.iter().for_each(Node::wait_no_problem);
}

#[test]
fn second_offer_waits_for_the_move_with_one_balancer() {
    check_second_offer(1);
}

#[test]
fn second_offer_waits_for_the_move_with_two_balancers() {
    check_second_offer(2);
}

#[test]
fn offers_at_the_same_time_never_both_get_a_connection() {
    for count in [1, 2] {
        let rivals = Rivals::new();
        let _nodes = (rivals.database("one"), rivals.database("two"), rivals.client(), rivals.balancers(count));
        let first = std::sync::OnceLock::new();
        let ask = || {
            if let Ok((name, _)) = greet(rivals.port) {
                assert_eq!(*first.get_or_init(|| name.clone()), name);
            }
        };
        under_load(ask, || rivals.wait_alert("the database db"));
    }
}

#[test]
fn choice_outlasts_all_nodes_until_it_is_forced() {
    let rivals = Rivals::new();
    let (mut balancers, mut one, _web) = (rivals.balancers(1), rivals.database("one"), rivals.client());
    assert_eq!(rivals.answer(), "one");
    one.kill();
    balancers[0].kill();

    let (balancers, two) = (rivals.balancers(1), rivals.database("two"));
    balancers[0].wait_problem(&["one has the database db"]);
    assert!(greet(rivals.port).is_err());
    two.expect("undrain db --force", 0, &[]);
    assert_eq!(rivals.answer(), "two");
    let one = rivals.database("one");
    eventually("the old machine stands back", || one.log().contains("two has the database db"));
    assert_eq!(rivals.answer(), "two");
}

#[test]
fn busy_connection_ends_with_the_offer() {
    let rivals = Rivals::new();
    let (_balancers, one, _web) = (rivals.balancers(1), rivals.database("one"), rivals.client());
    let (_, open) = until_ok("a connection", || greet(rivals.port));
    std::fs::write(&one.config, "[[program]]\nname = 'jobs'\ncommand = ['sleep', '1000']").unwrap();
    one.expect("reload", 0, &[]);
    eventually("the connection has ended", || !echoes(&open));
}
