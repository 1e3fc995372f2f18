//! Bad tokens and providers, foreign records and machines, reloads and upgrades: what the user sees of them.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use scrimp_gossip::{Applicant, Bound, Invitation, InvitationKind};
use scrimp_model::member::Role;
use scrimp_replication::exchange_states;
use scrimp_report::balancers::Balancers;
use scrimp_sys::watch::Watched as _;
use support::cloud::{Fault, READ_ONLY_TOKEN, TOKEN};
use support::hosts::GOSSIP_PORT;
use support::knot::{Key, Knot};
use support::node::{Cluster, Node, run};
use support::traffic::{Load, Traffic};
use support::{Origin, PATIENCE, eventually, eventually_within, ok, promise};

use super::site::{DEADLINE, FLOATING, FailoverSite, NAME, PAIR, Way};

/// The time within which the status reports a bad token or provider.
const NAMED_WITHIN: Duration = Duration::from_secs(10);
const WRONG_TOKEN: &str = "s3cr3tT0kenThatHasExpired";

/// Returns `[lb.dns]` with these lines about the provider.
fn dns(names: &[&str], provider: &str) -> String {
    format!("[lb.dns]\nnames = {names:?}\nttl = \"2s\"\n{provider}")
}

/// Runs a command for a node, and returns its output. Only `status` may fail: it does so while there is a problem.
#[track_caller]
fn command(node: &Node, words: &str) -> String {
    let admin = format!("unix:{}", node.socket.display());
    let (status, text) = run(&words.split(' ').chain(["--admin", &admin]).collect::<Vec<_>>());
    assert!(status.success() || words == "status", "{words}: {text}");
    text
}

/// Replaces `[lb.dns]`, which is the last table of a balancer's file, and reloads.
fn reload_with(lb: &Node, table: &str) {
    let old = fs::read_to_string(&lb.config).unwrap();
    fs::write(&lb.config, format!("{}{table}", old.split("[lb.dns]").next().unwrap())).unwrap();
    command(lb, "reload");
}

/// Makes a `change`, and waits for a problem with these fragments.
#[track_caller]
fn expect_problem(lb: &Node, what: &str, fragments: &[&str], change: impl FnOnce()) {
    let began = Instant::now();
    change();
    lb.wait_problem(fragments);
    promise::time(&format!("the status names {what}"), began.elapsed(), NAMED_WITHIN);
}

#[track_caller]
fn wait_provider_works(lb: &Node) {
    eventually_within(PATIENCE, "the provider works", || lb.log(), || (!lb.problems().contains("[lb.")).then_some(()));
}

#[track_caller]
fn wait_output(lb: &Node, words: &str, fragment: &str) {
    let has_it = || command(lb, words).contains(fragment).then_some(());
    support::poll_slowly(DEADLINE, fragment, || command(lb, words), has_it);
}

/// Starts clients of `lb1` that do not depend on the provider.
fn start_traffic(site: &FailoverSite) -> Traffic {
    site.lab.node("lb1").wait_ready_backends("web", 2);
    let load = Load { http1: 3, http2: 1, slow_every: 0, ..Load::light() };
    site.lab.inside("client", || Traffic::start(&[site.lab.at("lb1", 80)], load))
}

/// Fails if `lb1` shows a secret to its user, to a machine with an invitation, or to another balancer.
fn assert_hidden(site: &FailoverSite, secrets: &[&str]) {
    let lb = site.lab.node("lb1");
    let line = command(lb, "invite --lb");
    let invitation: Invitation = line.split_whitespace().find_map(|word| word.parse().ok()).unwrap();
    let InvitationKind::Once { addresses, .. } = invitation.kind() else { panic!("{invitation:?}") };
    let config = scrimp_gossip::Config {
        cluster: lb.json("/v1/status")["cluster"].as_str().unwrap().parse().unwrap(),
        keys: vec![site.lab.cluster.cluster_key()],
        invited: None,
        name: "lb4".parse().unwrap(),
        role: Role::Balancer,
        bind: site.lab.at("lb4", GOSSIP_PORT),
        is_auto: false,
    };
    let (applicant, seed) = (Applicant::Balancer(config.name.clone()), site.lab.at("lb1", GOSSIP_PORT));
    let (welcome, state) = site.lab.inside("lb4", || {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let balancers = Balancers::default();
        let (_, welcome) = runtime.block_on(async {
            let (address, bound) = (config.bind, Bound::bind(config).unwrap());
            let gossip = Arc::new(bound.start(address, Arc::default()).unwrap());
            gossip.set_seeds(vec![seed]).await;
            tokio::spawn(exchange_states(gossip, balancers.clone()));
            scrimp_gossip::redeem(&invitation, &applicant, addresses).await.unwrap()
        });
        let state = || balancers.others().get().iter().find_map(|other| other.state.clone());
        (format!("{welcome:?}"), eventually_within(PATIENCE, "the shared state arrives", String::new, state).to_json())
    });
    assert!([&welcome, &state].iter().all(|text| text.contains(".token")), "{welcome}\n{state}");
    let answers = ["/v1/status", "/v1/overview", "/v1/events", "/metrics"].map(|path| lb.get(path).unwrap().1);
    for text in answers.into_iter().chain([lb.log(), command(lb, "status"), line, welcome, state]) {
        assert!(!secrets.iter().any(|secret| text.contains(secret)), "{text}");
    }
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn bad_dns_provider_is_named_and_changes_nothing() {
    let mut site = FailoverSite::new(Way::None);
    let began = Instant::now();
    site.start_balancer_with("lb1", &dns(&[NAME], &site.knot.settings(Key::Reader)));
    let (lb, knot) = (site.lab.node("lb1"), &site.knot);
    let file = |key| knot.token(key).display().to_string();
    lb.wait_problem(&[&file(Key::Reader), "no write access"]);
    promise::time("the status names a read-only key after the start", began.elapsed(), NAMED_WITHIN);
    lb.wait_problem(&[&file(Key::Reader), "`scrimp reload`", "the next attempt is at 2"]);
    assert_eq!(lb.metric(&format!("scrimp_failover_provider_up{{target=\"{NAME}\"}}")), Some(0.0));
    let traffic = start_traffic(&site);
    assert_eq!(knot.serial(), 1);

    let good = dns(&[NAME], &knot.settings(Key::Writer));
    let heal = || {
        reload_with(lb, &good);
        wait_provider_works(lb);
    };
    heal();
    wait_output(lb, "events", &format!("added {} to {NAME}, because lb1 is ready", site.lab.address("lb1")));
    let serial = knot.serial();
    for key in [Key::Reader, Key::Wrong, Key::Unknown] {
        let table = dns(&[NAME], &knot.settings(key));
        expect_problem(lb, &format!("the key {key:?}"), &[&file(key)], || reload_with(lb, &table));
        heal();
    }
    let table = dns(&[NAME, "www.example.org"], &knot.settings(Key::Writer));
    expect_problem(lb, "an unknown zone", &["no zone for www.example.org"], || reload_with(lb, &table));
    heal();
    knot.pause();
    let endpoint = knot.address().to_string();
    expect_problem(lb, "a silent name server", &[&endpoint, "does not respond"], || reload_with(lb, &good));
    knot.go_on();
    wait_provider_works(lb);

    // The balancer reads the file for each call, and needs no reload.
    fs::write(knot.token(Key::Writer), Key::Wrong.token()).unwrap();
    wait_output(lb, "status", &file(Key::Writer));
    site.stop_traffic(traffic).check_all_succeeded();
    assert_eq!(knot.serial(), serial);
    assert_hidden(&site, &[Key::Writer, Key::Reader, Key::Wrong].map(Key::secret));
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn bad_cloud_provider_is_named_and_moves_nothing() {
    let mut site = FailoverSite::new(Way::Hetzner);
    site.cloud.write_token(WRONG_TOKEN);
    let began = Instant::now();
    site.start_balancer("lb1");
    let (lb, cloud) = (site.lab.node("lb1"), &site.cloud);
    let (file, endpoint) = (cloud.token_file.display().to_string(), cloud.endpoint());
    lb.wait_problem(&[&file, "wrong or has expired"]);
    promise::time("the status names a wrong token after the start", began.elapsed(), NAMED_WITHIN);
    let traffic = start_traffic(&site);
    let set = |token, fault| {
        cloud.write_token(token);
        cloud.set_fault(fault);
        command(lb, "reload");
    };
    set(TOKEN, None);
    wait_output(lb, "status", &format!("floating IP {FLOATING} is held by lb1, read from hetzner"));
    wait_output(lb, "events", &format!("moved the floating IP {FLOATING} to lb1, because no machine had it"));
    assert_eq!(lb.metric("scrimp_failover_changes_total{change=\"move\"}"), Some(1.0));
    assert_eq!(lb.metric(&format!("scrimp_failover_active{{target=\"{FLOATING}\"}}")), Some(1.0));

    for (what, token, fault, fragments) in [
        ("a read-only token", READ_ONLY_TOKEN, None, [file.as_str(), "read-only"]),
        ("an expired token", WRONG_TOKEN, None, [file.as_str(), "expired"]),
        ("a silent API", TOKEN, Some(Fault::Silent), ["the provider hetzner", "does not respond"]),
        ("a failing API", TOKEN, Some(Fault::Down), [endpoint.as_str(), "503"]),
        ("a rate limit", TOKEN, Some(Fault::RetryAfter(2)), [endpoint.as_str(), "rate limit"]),
    ] {
        set(TOKEN, None);
        wait_provider_works(lb);
        expect_problem(lb, what, &fragments, || set(token, fault));
    }
    site.stop_traffic(traffic).check_all_succeeded();
    assert_eq!(cloud.calls().iter().filter(|call| call.assigns.is_some()).count(), 1);
    assert_hidden(&site, &[TOKEN, READ_ONLY_TOKEN, WRONG_TOKEN]);
}

#[test]
#[ignore = "needs Knot"]
fn token_without_names_is_checked() {
    let (cluster, knot, origin) = (Cluster::new(), Knot::start(), Origin::named("web"));
    let table = |key| dns(&[], &knot.settings(key));
    let file = |key| knot.token(key).display().to_string();
    let lb = cluster.balancer("lb", &table(Key::Wrong));
    expect_problem(&lb, "a wrong key", &["wildcard certificates", &file(Key::Wrong)], || ());
    lb.wait_problem(&["wildcard certificates", "`scrimp reload`", "the next attempt is at 2"]);
    let app = format!("web:{},listen={},domain=*.shop.example.com", origin.port(), cluster.listen().port());
    let _backend = cluster.backend("web", &[&app]);
    lb.wait_ready_backends("web", 1);
    expect_problem(&lb, "a read-only key", &[&file(Key::Reader)], || reload_with(&lb, &table(Key::Reader)));
    fs::write(knot.token(Key::Reader), Key::Writer.token()).unwrap();
    wait_provider_works(&lb);
    assert_eq!(knot.serial(), 1);
    assert!(lb.json("/v1/status")["failover"].is_null());
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn domain_of_a_backend_gets_no_record() {
    let (mut site, name) = (FailoverSite::new(Way::Rfc2136), "mail.example.com");
    site.start_backend("web1", "mail", &format!(",domain={name}"));
    site.start_balancer("lb1");
    site.wait_settled(&["lb1"]);
    site.lab.node("lb1").wait_ready_backends("mail", 1);
    // Start a second balancer to force an update of the records after the offer has arrived.
    site.start_balancer("lb2");
    site.wait_settled(&PAIR);
    assert!(site.lab.inside("provider", || site.knot.records(name, "A")).is_empty());
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn foreign_record_and_stranger_are_named_and_stay() {
    let mut site = FailoverSite::new(Way::Hetzner);
    let [own, stranger, dead] = ["lb1", "lb3", "lb4"].map(|host| site.lab.address(host));
    let _server = site.lab.inside("lb3", || Origin::http_at("0.0.0.0:80", |_| Some(ok("another site"))));
    site.lab.inside("provider", || site.cloud.assign("lb3"));
    let name = "shop.example.com";
    for address in [stranger, dead] {
        site.knot.add(name, "A", &address.to_string());
    }
    site.start_balancer_with("lb1", &dns(&[name], &site.knot.settings(Key::Writer)));
    let lb = site.lab.node("lb1").wait_ready();
    wait_output(lb, "status", &format!("{name} has {own} (lb1), {stranger} (not managed), {dead} (not managed)"));
    lb.wait_problem(&[&FLOATING.to_string(), &stranger.to_string(), "not a balancer of this cluster"]);
    wait_output(lb, "status", &format!("{name} has a record for {dead}, where no web server responds"));
    assert_eq!((site.knot.records(name, "A").len(), site.cloud.moves().len()), (3, 0));
    let set_ttl = |ttl: u32| {
        let records = [own, stranger].map(|address| format!("add {name}. {ttl} A {address}"));
        site.knot.update(name, &format!("delete {name}. A\n{}", records.join("\n")));
    };
    set_ttl(3600);
    command(lb, "reload");
    lb.wait_problem(&[&format!("A records of {name} have a TTL of 3600 s")]);
    set_ttl(2);
    site.lab.inside("provider", || site.cloud.assign("lb1"));
    command(lb, "reload");
    lb.wait_no_problem();
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn hanging_name_blocks_no_other_and_one_process_calls() {
    const SLOW: &str = "slow.example.com";
    let mut site = FailoverSite::new(Way::None);
    let (program, parents) = (site.lab.cluster.path("program"), site.lab.cluster.path("parents"));
    let real = site.knot.program();
    let script = format!(
        "#!/bin/sh\ncase $2 in *{SLOW}) exec sleep 100;; esac\necho $PPID >>{parents:?}\nexec {real:?} \"$@\"\n"
    );
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    let provider = format!("provider = \"exec:{}\"\n", program.display());
    site.start_balancer_with("lb1", &dns(&[SLOW, NAME], &provider));
    let (lb, own) = (site.lab.node("lb1").wait_ready(), site.lab.address("lb1"));
    expect_problem(lb, "a hanging program", &[program.to_str().unwrap(), "does not respond"], || ());
    wait_output(lb, "status", &format!("{NAME} has {own} (lb1)"));
    reload_with(lb, &dns(&[NAME], &provider));
    wait_provider_works(lb);
    let serial = site.knot.serial();

    lb.signal(Signal::USR2);
    let callers = || {
        let mut all: Vec<String> = fs::read_to_string(&parents).unwrap().lines().map(str::to_owned).collect();
        all.dedup();
        all
    };
    eventually("the new process calls the provider", || callers().len() > 1);
    wait_output(lb, "status", &format!("{NAME} has {own} (lb1)"));
    reload_with(lb, "");
    lb.wait_json("/v1/status", "the failover is off", |status| status.is_object() && status["failover"].is_null());
    assert_eq!((callers().len(), site.knot.serial()), (2, serial), "{:?}", callers());
}

fn reload_and_upgrade_move_nothing(way: Way) {
    let site = FailoverSite::start(way, &PAIR);
    let nodes = PAIR.map(|host| site.lab.node(host));
    let (began, logged) = (Instant::now(), nodes.map(|lb| lb.log().len()));
    for lb in nodes {
        command(lb, "reload");
        let id = || lb.json("/v1/status")["node"]["id"].as_str().map(str::to_owned);
        let old = id();
        lb.signal(Signal::USR2);
        eventually("the new process answers", || id().is_some_and(|new| Some(new) != old));
        site.wait_settled(&PAIR);
    }
    // A balancer would remove an assignment that it does not recognize after 10 s. So wait for one more call to the
    // provider after that time, which comes within 5 s.
    let calls = |lb: &Node| lb.metric("scrimp_failover_provider_calls_total{result=\"succeeded\"}");
    let (upgraded, mut before) = (Instant::now(), None);
    let has_read_late = || {
        let now = (upgraded.elapsed() > Duration::from_secs(10)).then(|| nodes.map(calls))?;
        before.get_or_insert(now).iter().zip(now).all(|(before, now)| now > *before).then_some(())
    };
    support::poll_slowly(DEADLINE, "both balancers read again", String::new, has_read_late);
    site.promise_changes("balancers are reloaded and upgraded", began, 0);
    for (lb, logged) in nodes.iter().zip(logged) {
        let log = lb.log().split_off(logged);
        let is_wrong =
            |line: &&str| line.contains("because") && (line.contains("leaving") || line.contains("no balancer"));
        assert_eq!(log.lines().find(is_wrong), None);
    }
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn reload_and_upgrade_keep_the_floating_address() {
    reload_and_upgrade_move_nothing(Way::Hetzner);
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn reload_and_upgrade_keep_the_records() {
    reload_and_upgrade_move_nothing(Way::Rfc2136);
}

#[test]
fn check_shows_the_settings_and_calls_no_provider() {
    let (cluster, listener) = (Cluster::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    let (endpoint, token) = (listener.local_addr().unwrap(), cluster.path("token"));
    fs::write(&token, Key::Writer.token()).unwrap();
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
    let check = |public: &str, names: &str| {
        let config = format!(
            "[lb]\npublic-addresses = [{public}]\n\
             [lb.floating-ip]\nprovider = 'hetzner'\naddress = '203.0.113.100'\ntoken = 'token'\nendpoint = 'http://{endpoint}'\n\
             [lb.dns]\nprovider = 'rfc2136'\ntoken = 'token'\nendpoint = '{endpoint}'\n{names}\n"
        );
        let file = cluster.path("check.toml");
        fs::write(&file, config).unwrap();
        let (status, text) =
            run(&["check", "--config", file.to_str().unwrap(), "--key", cluster.key.to_str().unwrap()]);
        assert!(!text.contains(Key::Writer.secret()), "{text}");
        (status.success(), text)
    };
    let names = "names = ['B.example', 'a.example', 'b.example']";
    let many = format!("names = {:?}", (0..17).map(|at| format!("{at}.example")).collect::<Vec<_>>());
    for (public, names, is_valid, fragment) in [
        ("'203.0.113.5'", names, true, "public addresses: 203.0.113.5\nfloating IP 203.0.113.100 moves"),
        ("'203.0.113.5'", names, true, "DNS records of a.example, b.example follow the ready balancers, by rfc2136 at"),
        ("'203.0.113.5'", "names = []", true, "serves only for wildcard certificates"),
        ("'203.0.113.5'", "", false, "names is missing"),
        ("'203.0.113.5'", "names = ['*.example.com']", false, "lb.dns.names"),
        ("'203.0.113.5'", many.as_str(), false, "more than 16 names"),
        ("'203.0.113.100'", names, false, "203.0.113.100 is the floating address"),
        ("'0.0.0.0'", names, false, "clients cannot connect to 0.0.0.0"),
        ("", names, false, "the list is empty"),
    ] {
        let (is_accepted, text) = check(public, names);
        assert!(is_accepted == is_valid && text.contains(fragment), "{fragment}: {text}");
    }
    for node in ["advertise = '203.0.113.100'", "advertise = '203.0.113.100:7000'", "bind = '203.0.113.100:7377'"] {
        let (is_accepted, text) = check("'203.0.113.5'", &format!("{names}\n[node]\n{node}"));
        assert!(!is_accepted && text.contains("is the floating address, which moves"), "{node}: {text}");
    }
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err());
}
