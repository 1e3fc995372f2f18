//! Wildcard certificates by `dns-01`, with pebble as the CA and Knot as the name server. The machine's resolver knows
//! nothing of the zones.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use scrimp_generate::TemplateSource;
use support::hosts::Lab;
use support::knot::{Key, Knot};
use support::nginx::Nginx;
use support::node::{Cluster, Node, run};
use support::pebble::{Pebble, use_dns_server, write_hosts};
use support::{Origin, eventually_within, poll_slowly, require};

const CHALLENGES: &str = "_acme-challenge.example.com";
/// A challenge value of another ACME client. It looks like one from scrimp, but must be left alone.
const FOREIGN: &str = "LoqXcYV8q5ONbJQxbmR7SCTNo3tiAXDfowyjxAjEuX0";
/// Limit for an order on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// A CA, a name server with a foreign value, and a cluster that trusts the CA.
struct World {
    cluster: Cluster,
    knot: Knot,
    pebble: Pebble,
    origin: Origin,
}

impl World {
    fn start() -> Self {
        let mut cluster = Cluster::new();
        let knot = Knot::start();
        knot.add(CHALLENGES, "TXT", FOREIGN);
        let pebble = Pebble::start_asking(cluster.ip, knot.address());
        cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
        Self { cluster, knot, pebble, origin: Origin::http_line("origin") }
    }

    fn offer(&self) -> Node {
        self.cluster.backend("one", &[&format!("web:{},domain=*.example.com", self.origin.port())])
    }

    /// Returns the settings of a balancer whose provider is Knot.
    fn settings(&self, key: Key) -> String {
        https(&self.pebble) + &dns(&self.knot.settings(key))
    }

    fn orders(&self) -> usize {
        self.pebble.log().matches("Added order").count()
    }

    fn values(&self) -> BTreeSet<String> {
        self.knot.records(CHALLENGES, "TXT")
    }

    /// Waits until a balancer has written the value of a challenge that is not among `old`, and returns it.
    fn wait_value(&self, lb: &Node, old: &[&str]) -> String {
        let is_new = |value: &String| value.len() == FOREIGN.len() && !value.contains(':') && !old.contains(&&**value);
        poll_slowly(LIMIT, "a new TXT value", || lb.log(), || self.values().into_iter().find(is_new))
    }
}

fn https(pebble: &Pebble) -> String {
    format!("[lb.acme]\nmode = \"on\"\nauthority = {:?}\n", pebble.directory())
}

fn dns(provider: &str) -> String {
    format!("[lb.dns]\nnames = []\n{provider}")
}

/// Waits until curl accepts the certificate for `a.example.com` at `ip`, and gets a response of the application.
fn wait_verified(pebble: &Pebble, lb: &Node, ip: Ipv4Addr) {
    let mut curl = require::command("curl");
    curl.args(["--silent", "--fail", "--noproxy", "*", "--max-time", "10", "--cacert"]).arg(pebble.root());
    curl.args(["--resolve", &format!("a.example.com:443:{ip}"), "https://a.example.com/"]);
    let context = || format!("{}\n{}", lb.json("/v1/status")["certificates"], lb.log());
    poll_slowly(LIMIT, "curl accepts the certificate", context, || {
        curl.output().unwrap().status.success().then_some(())
    });
}

/// Waits until the reason why the wildcard has no certificate contains `fragment`.
fn wait_reason(lb: &Node, fragment: &str) {
    let reason = || lb.json("/v1/status")["certificates"][0]["missing_reason"].to_string();
    poll_slowly(LIMIT, fragment, reason, || reason().contains(fragment).then_some(()));
}

/// Waits until only the foreign value is left.
fn wait_clean(knot: &Knot, lb: &Node) {
    let values = || knot.records(CHALLENGES, "TXT");
    let context = || format!("{:?}\n{}", values(), lb.log());
    poll_slowly(LIMIT, "only the foreign value is left", context, || {
        (values() == [FOREIGN.into()].into()).then_some(())
    });
}

#[test]
#[ignore = "needs pebble and knot"]
fn two_balancers_get_one_wildcard_and_remove_only_their_value() {
    let world = World::start();
    let addresses = [1, 2].map(|host| Ipv4Addr::new(127, 0, 1, host));
    let balancers = addresses.map(|ip| {
        let config = format!("[lb]\nbind = [\"{ip}\"]\n{}", world.settings(Key::Writer));
        world.cluster.start("lb", &format!("lb-{}", ip.octets()[3]), &config, &[])
    });
    balancers.iter().for_each(|lb| lb.wait_alive(&["lb-1", "lb-2"]));
    let _backend = world.offer();
    for (lb, ip) in balancers.iter().zip(addresses) {
        wait_verified(&world.pebble, lb, ip);
    }
    wait_clean(&world.knot, &balancers[0]);
    assert_eq!(world.orders(), 1);
    balancers.iter().for_each(Node::wait_no_problem);
}

#[test]
#[ignore = "needs pebble and knot"]
fn name_that_port_80_cannot_validate_uses_dns_01() {
    let world = World::start();
    // Resolve the name to an address at which no server listens, so that validation over port 80 fails.
    write_hosts(&["a.example.com"], &["127.0.1.9"]);
    let config = format!("[lb]\nbind = [\"127.0.1.1\"]\n{}", world.settings(Key::Writer));
    let lb = world.cluster.start("lb", "lb", &config, &[]);
    let _backend = world.cluster.backend("one", &[&format!("web:{},domain=a.example.com", world.origin.port())]);
    wait_verified(&world.pebble, &lb, Ipv4Addr::new(127, 0, 1, 1));
    let is_clean = || world.knot.records("_acme-challenge.a.example.com", "TXT").is_empty().then_some(());
    poll_slowly(LIMIT, "the value is removed", || lb.log(), is_clean);
    assert_eq!(world.orders(), 1);
}

#[test]
#[ignore = "needs pebble and knot"]
fn wildcards_that_a_backend_may_not_offer_are_not_ordered() {
    let world = World::start();
    let allow = "[[lb.allow]]\ndomains = [\"*.shop.example.com\", \"*.bank.example.com\"]\n";
    let lb = world.cluster.balancer("lb", &(world.settings(Key::Writer) + allow));
    let app = |name: &str| format!("{name}:{},domain=*.{name}.example.com", world.origin.port());
    let _invited = world.cluster.invited_backend("one", &["*.shop.example.com"], &[&app("bank")]);
    let _other = world.cluster.backend("two", &[&app("mail")]);
    lb.wait_problem(&["invited only for", "*.bank.example.com"]);
    lb.wait_problem(&["lb.allow", "*.mail.example.com"]);
    let _allowed = world.cluster.invited_backend("three", &["*.shop.example.com"], &[&app("shop")]);
    let held = || Some(lb.json("/v1/status")).filter(|status| status["certificates"][0]["expires"].is_string());
    let status = poll_slowly(LIMIT, "a certificate", || lb.log(), held);
    assert_eq!(status["certificates"].as_array().unwrap().len(), 1, "{status}");
    assert_eq!((status["certificates"][0]["names"][0].as_str(), world.orders()), (Some("*.shop.example.com"), 1));
}

#[test]
#[ignore = "needs pebble and knot"]
fn read_only_key_is_named_and_costs_no_order() {
    let world = World::start();
    let lb = world.cluster.balancer("lb", &world.settings(Key::Reader));
    let _backend = world.offer();
    let file = world.knot.token(Key::Reader);
    lb.wait_problem(&["*.example.com has no certificate", &file.display().to_string()]);
    assert!(!world.pebble.log().contains("POST"), "{}", world.pebble.log());
    assert!(!(lb.log() + &lb.json("/v1/status").to_string()).contains(Key::Reader.secret()));
    fs::write(file, Key::Writer.token()).unwrap();
    wait_verified(&world.pebble, &lb, world.cluster.ip);
    wait_clean(&world.knot, &lb);
    lb.wait_no_problem();
}

#[test]
#[ignore = "needs pebble and knot"]
fn reload_with_a_program_brings_the_wildcard_without_known_name_servers() {
    let world = World::start();
    use_dns_server(world.cluster.ip);
    let lb = world.cluster.balancer("lb", &https(&world.pebble));
    let _backend = world.offer();
    wait_reason(&lb, "set [lb.dns]");
    let provider = dns(&format!("provider = \"exec:{}\"\n", world.knot.program().display()));
    fs::write(&lb.config, fs::read_to_string(&lb.config).unwrap() + &provider).unwrap();
    let (status, said) = run(&["reload", "--admin", &format!("unix:{}", lb.socket.display())]);
    assert!(status.success(), "{said}");
    wait_verified(&world.pebble, &lb, world.cluster.ip);
    wait_clean(&world.knot, &lb);
}

#[test]
#[ignore = "needs pebble and knot"]
fn order_waits_for_a_lagging_name_server_and_leaves_no_value_after_stop_or_kill() {
    let world = World::start();
    // The secondary name server lags: it gets only the values that this test copies to it.
    let secondary = Knot::start_at(([127, 0, 0, 1], 53).into());
    let start = || world.cluster.balancer("lb", &world.settings(Key::Writer));
    let mut lb = start();
    let mut backend = world.offer();
    world.wait_value(&lb, &[FOREIGN]);
    assert!(lb.end().success());
    assert_eq!(world.values(), [FOREIGN.into()].into(), "{}", lb.log());

    lb = start();
    let left = world.wait_value(&lb, &[FOREIGN]);
    lb.kill();
    backend.kill();
    assert!(world.values().contains(&left));
    // The new process must remove the leftover value, although no backend offers the wildcard now.
    lb = start();
    wait_clean(&world.knot, &lb);

    let _backend = world.offer();
    let value = world.wait_value(&lb, &[FOREIGN]);
    // Wait longer than the 3 s after which the balancer would give up on a name server that does not answer.
    std::thread::sleep(Duration::from_secs(4));
    assert!(!world.pebble.log().contains("Pulled a task"), "the CA was asked too early: {}", world.pebble.log());
    secondary.add(CHALLENGES, "TXT", &value);
    wait_verified(&world.pebble, &lb, world.cluster.ip);
    wait_clean(&world.knot, &lb);
}

#[test]
#[ignore = "needs pebble and knot"]
fn wildcard_is_issued_while_a_distant_name_server_lags_by_8_s() {
    // The CA asks only the name server of `world`. The balancer writes to the near one, and sees no other.
    let world = World::start();
    let near = Knot::start_at(([127, 0, 0, 1], 53).into());
    use_dns_server(Ipv4Addr::LOCALHOST);
    let provider = dns(&format!("provider = \"exec:{}\"\n", near.program().display()));
    let lb = world.cluster.balancer("lb", &(https(&world.pebble) + &provider));
    let _backend = world.offer();

    let added = format!("add {CHALLENGES} TXT ");
    let find_value = || {
        let calls = near.program_calls();
        let mut values = calls.iter().filter_map(|call| call.strip_prefix(&added)?.split(' ').next());
        values.find(|value| !value.contains(':')).map(str::to_owned)
    };
    let value = eventually_within(LIMIT, "the value is written", || lb.log(), find_value);
    std::thread::sleep(Duration::from_secs(8));
    assert!(!world.pebble.log().contains("Pulled a task"), "the CA was asked too early: {}", world.pebble.log());

    // Hold the balancer's request back, so that a slow update on a busy machine does not make the lag longer.
    world.pebble.pause();
    world.knot.add(CHALLENGES, "TXT", &value);
    world.pebble.go_on();

    wait_verified(&world.pebble, &lb, world.cluster.ip);
    assert_eq!(world.orders(), 1);
}

#[test]
#[ignore = "needs pebble and knot"]
fn value_is_removed_after_the_authority_has_refused_it() {
    let mut world = World::start();
    // This CA queries its own DNS server, which never has the value.
    world.pebble = Pebble::start(Ipv4Addr::new(127, 0, 1, 1), &[]);
    world.cluster.env = vec![("SSL_CERT_FILE".to_owned(), world.pebble.trusted().display().to_string())];
    let lb = world.cluster.balancer("lb", &world.settings(Key::Writer));
    let _backend = world.offer();
    wait_reason(&lb, "the CA says");
    lb.wait_problem(&["*.example.com has no certificate: the CA says", "TXT", "delegated to your DNS provider"]);
    wait_clean(&world.knot, &lb);
}

#[test]
#[ignore = "needs pebble, knot and nginx"]
fn nginx_serves_the_wildcard() {
    let mut lab = Lab::new(&["lb", "web"], false);
    let IpAddr::V4(ip) = lab.address("lb") else { panic!("IPv4 is expected") };
    let knot = lab.inside("lb", Knot::start);
    knot.add(CHALLENGES, "TXT", FOREIGN);
    let pebble = lab.inside("lb", || Pebble::start_asking(ip, knot.address()));
    lab.cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
    let nginx = lab.inside("lb", Nginx::start);
    let commands = nginx.config(TemplateSource::Nginx);
    let config = format!(
        "[lb]\nmode = \"generate\"\n[lb.generate]\ntemplate = \"nginx\"\ntarget = {:?}\ncheck = {:?}\nreload = {:?}\n\
         [lb.acme]\nauthority = {:?}\n{}",
        commands.target,
        commands.check.unwrap(),
        commands.reload.unwrap(),
        pebble.directory(),
        dns(&knot.settings(Key::Writer))
    );
    lab.start_with("lb", "lb", &config, &[]);
    lab.start_backend("web", &["web,domain=*.example.com"], &[]);
    let lb = lab.node("lb");
    lab.inside("lb", || wait_verified(&pebble, lb, ip));
    wait_clean(&knot, lb);
}
