//! `scrimp status` and related commands report what is wrong: vanished machines, balancers that disagree, exit statuses
//! and colours.

use std::fs;
use std::io::Read as _;
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use support::hosts::Lab;
use support::node::{Cluster, Node, Successor, http_get, run};
use support::pebble::{Pebble, write_hosts};
use support::{Origin, PATIENCE, Site, eventually, eventually_within, poll_slowly, promise, require};

/// Runs a command against a running node. Returns its exit status and its output.
fn ask(node: &Node, command: &str) -> (i32, String) {
    let admin = format!("unix:{}", node.socket.display());
    let (status, text) = run(&command.split(' ').chain(["--admin", &admin]).collect::<Vec<_>>());
    (status.code().unwrap_or(-1), text)
}

/// Waits until the output of a command contains `fragment`, and returns the output.
#[track_caller]
fn wait_output(node: &Node, command: &str, fragment: &str) -> String {
    let output = || ask(node, command).1;
    eventually_within(PATIENCE, fragment, output, || Some(output()).filter(|text| text.contains(fragment)))
}

/// Returns the subjects of the problems of one kind in a status.
fn subjects<'a>(status: &'a Value, kind: &str) -> Vec<&'a str> {
    let problems = status["problems"].as_array().into_iter().flatten();
    problems.filter(|problem| problem["kind"] == kind).filter_map(|problem| problem["subject"].as_str()).collect()
}

/// Returns the rows of the first application, as in `a ready`.
fn rows(lb: &Node) -> Vec<String> {
    let apps = lb.json("/v1/apps");
    let backends = apps["apps"][0]["backends"].as_array().into_iter().flatten();
    backends.map(|one| format!("{} {}", one["node"], one["state"]).replace('"', "")).collect()
}

const BACKENDS: [&str; 3] = ["a", "b", "c"];

/// Starts a balancer, and an application for each of [`BACKENDS`].
fn start_site() -> Site {
    let mut site = Site::new("");
    site.origins.extend(BACKENDS.map(Origin::http_line));
    site
}

/// Starts one of [`BACKENDS`], and waits until it is ready.
fn start_backend(site: &Site, name: &str) -> Node {
    let origin = &site.origins[BACKENDS.iter().position(|known| *known == name).unwrap()];
    let backend = site.backend(name, origin.port());
    eventually(&format!("{name} is ready"), || rows(&site.lb).contains(&format!("{name} ready")));
    backend
}

#[test]
fn vanished_backend_is_named_until_it_returns() {
    let site = start_site();
    let [stays, mut leaves, mut dies] = ["a", "b", "c"].map(|name| start_backend(&site, name));
    stays.wait_alive(&["a", "b", "c", "lb"]);
    assert!(leaves.end().success());
    site.lb.wait_no_problem();
    assert_eq!(ask(&site.lb, "status").0, 0);

    dies.kill();
    for node in [&site.lb, &stays] {
        node.wait_problem(&["backend c (127.0.0.1) has vanished"]);
        assert_eq!(subjects(&node.json("/v1/status"), "vanished"), ["c"]);
        assert_eq!(ask(node, "status").0, 3);
    }
    let (status, text) = ask(&site.lb, "status --json");
    let problems = support::node::problems_in(&serde_json::from_str(&text).unwrap());
    assert_eq!((status, problems.len()), (3, 1), "{text}");
    assert_eq!(rows(&site.lb), ["a ready", "c down"]);
    assert_eq!([ask(&site.lb, "apps").0, ask(&site.lb, "healthcheck").0], [0, 0]);

    // The backend returns with another id, at another address.
    let mut returned = start_backend(&site, "c");
    site.lb.wait_no_problem();
    stays.wait_no_problem();
    assert_eq!(rows(&site.lb), ["a ready", "c ready"]);
    assert!(returned.end().success());
    eventually("c has left", || rows(&site.lb) == ["a ready"]);
    assert_eq!(ask(&site.lb, "status --json").0, 0);
}

#[test]
fn vanished_backend_is_still_named_after_an_upgrade() {
    let mut site = start_site();
    let [_stays, paused] = ["a", "b"].map(|name| start_backend(&site, name));
    paused.signal(Signal::STOP);
    let before = site.lb.wait_problem(&["backend b", "has vanished"]);
    let _successor = Successor::of(&mut site.lb);
    assert_eq!(site.lb.wait_problem(&["has vanished"]), before);
    // The paused process continues, so the backend returns with the same id.
    paused.signal(Signal::CONT);
    eventually("b is ready", || rows(&site.lb) == ["a ready", "b ready"]);
    site.lb.wait_no_problem();
}

#[test]
fn dead_balancer_is_named_by_backends_and_by_explain() {
    let cluster = Cluster::new();
    let lb = cluster.start("lb", "lb", "", &["--bind", &format!("{}:0", cluster.ip)]);
    let mut second = cluster.start("lb", "lb-2", "", &[]);
    let backend = cluster.backend("a", &[&format!("web:1,listen={}", cluster.listen().port())]);
    backend.wait_alive(&["a", "lb", "lb-2"]);
    wait_output(&lb, "explain localhost", "127.0.0.1 (lb-2)");
    second.kill();
    wait_output(&lb, "explain localhost", "(lb-2, which is down: start it again, or remove this address from the DNS)");
    backend.wait_problem(&["balancer lb-2 (127.0.0.1) has vanished"]);
    let _returned = cluster.start("lb", "lb-2", "", &[]);
    wait_output(&lb, "explain localhost", "127.0.0.1 (lb-2)");
}

#[test]
#[ignore = "needs namespaces and nft"]
fn dead_backends_fail_the_healthcheck_and_hold_a_request_only_once() {
    const HOLD: Duration = Duration::from_secs(3);
    let backends = ["a", "b", "c"];
    let mut lab = Lab::new(&["lb", "a", "b", "c"], false);
    lab.start_with("lb", "lb", "[lb]\nhold = \"3s\"\n", &[]);
    assert_eq!(ask(lab.node("lb").wait_ready(), "healthcheck").0, 0, "a new balancer has no backends yet");
    for host in backends {
        lab.start_backend(host, &["web"], &["--app", "db:8000/tcp,listen=5000"]);
    }
    let lb = lab.node("lb");
    lb.wait_ready_backends("web", 3);
    lb.wait_ready_backends("db", 3);
    for host in backends {
        lab.filter(host, &["meta l4proto { tcp, udp } drop".to_owned()]);
    }
    wait_output(lb, "healthcheck", "no backend of this balancer works");
    assert_eq!([ask(lb, "healthcheck").0, ask(lb, "status").0], [1, 3]);
    // A balancer that gets no gossip waits for 20 s before it marks the last backends as down.
    let have_vanished = || lb.problems().contains("a, b, c are down, so application ").then_some(());
    eventually_within(4 * PATIENCE, "all have vanished", || lb.log(), have_vanished);

    let (web, db, began) = (lab.at("lb", 80), lab.at("lb", 5000), Instant::now());
    let tcp = lab.spawn("lb", move || {
        let mut stream = TcpStream::connect(db).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        assert!(!matches!(stream.read(&mut [0]), Ok(1..)));
        began.elapsed()
    });
    assert_eq!(lab.inside("lb", || http_get(web, "localhost", "/")).unwrap().0, 503);
    let limit = HOLD + Duration::from_millis(500);
    promise::time("until the 503", began.elapsed(), limit);
    promise::time("until the TCP connection ends", tcp.join().unwrap(), limit);
    // The connection attempts take 2 s and 1 s. A slow machine can only make fewer of them.
    let connects = lb.metric("scrimp_connect_failures_total").unwrap();
    assert!(connects <= 4.0, "{connects} connects for two clients");

    lab.filter("a", &[]);
    eventually("the healthcheck passes", || ask(lb, "healthcheck").0 == 0);
}

#[test]
fn balancers_name_the_settings_in_which_they_differ() {
    const SECRET: &str = "not-for-others";
    let cluster = Cluster::new();
    let start = |name, settings: &str| cluster.start("lb", name, &format!("[lb]\n{settings}"), &[]);
    let acme = format!("[lb.acme]\nauthority = 'https://127.0.0.1:1/?{SECRET}'\n");
    let secrets = format!("{acme}[lb.alerts]\nwebhook = 'http://127.0.0.1:1/{SECRET}'\n");
    let first = start("lb-1", &format!("hsts = '1m'\nallow = [{{ ports = [80, 443] }}]\nworkers = 1\n{secrets}"));
    let second = start("lb-2", "");
    let wait_keys = |node: &Node, keys: &[&str]| {
        node.wait_json("/v1/status", &format!("{keys:?}"), |status| {
            status.is_object() && subjects(status, "settings-differ") == keys
        });
    };
    for lb in [&first, &second] {
        wait_keys(lb, &["lb.allow", "lb.hsts", "lb.acme.authority", "lb.alerts.webhook"]);
        lb.wait_problem(&["lb.hsts (not set on lb-2; \"max-age=60\" on lb-1)", "`scrimp reload`"]);
        let (status, text) = ask(lb, "status");
        assert!(status == 3 && !text.contains(SECRET) && !lb.log().contains(SECRET), "{text}");
    }

    // Spelling and order make no difference. A change of `[lb.acme]` takes effect only after a restart.
    let same = format!("hsts = 'max-age=60'\nallow = [{{ ports = [443, 80] }}]\nhold = '1s'\n{secrets}");
    fs::write(&second.config, format!("[lb]\n{same}")).unwrap();
    assert_eq!(ask(&second, "reload").0, 0);
    wait_keys(&first, &["lb.acme.authority"]);
    drop(second);
    let second = start("lb-2", &same);
    wait_keys(&first, &[]);
    second.wait_alive(&["lb-1", "lb-2"]);
    wait_keys(&second, &[]);
}

#[test]
#[ignore = "needs script"]
fn only_a_terminal_gets_colour() {
    const GREEN: &str = "\x1b[32m";
    const RED: &str = "\x1b[31m";
    let site = start_site();
    let backend = start_backend(&site, "a");
    let on_terminal = |variables: &str, command: &str| {
        let line = format!("{variables} {} {command} --admin unix:{}", support::program(), site.lb.socket.display());
        let mut script = require::command("script");
        script.args(["--quiet", "--command", &line, "/dev/null"]).stdin(Stdio::null()).env("TERM", "xterm");
        for name in ["NO_COLOR", "CLICOLOR", "CLICOLOR_FORCE", "CI"] {
            script.env_remove(name);
        }
        String::from_utf8(script.output().unwrap().stdout).unwrap()
    };
    site.lb.wait_no_problem();
    for (command, word) in [("status", "no problems"), ("apps", "ready"), ("members", "alive")] {
        let text = on_terminal("", command);
        assert!(text.contains(&format!("{GREEN}{word}")), "{text:?}");
        for plain in [
            on_terminal("NO_COLOR=1", command),
            on_terminal("TERM=dumb", command),
            on_terminal("", &format!("{command} --json")),
            ask(&site.lb, command).1,
        ] {
            assert!(plain.contains("lb") || plain.contains("web"), "{plain:?}");
            assert!(!plain.contains('\x1b'), "{plain:?}");
        }
    }
    backend.signal(Signal::TERM);
    site.lb.wait_problem(&["has no ready backend"]);
    let text = on_terminal("", "status");
    assert!(text.contains(&format!("{RED}  - application web")) && !text.contains(GREEN), "{text:?}");
}

#[test]
fn check_prints_port_auto() {
    let (status, text) = run(&["check", "--bind", "127.0.0.1:0", "--role", "backend", "--app", "web:auto"]);
    assert!(status.success() && text.contains("web: http on port auto, served on port 80"), "{text}");
}

#[test]
fn help_of_backend_has_each_key_of_an_application() {
    let error = run(&["check", "--bind", "127.0.0.1:0", "--app", "web:80,qqqq=1"]).1;
    let keys = error.split_once("is not known here: use ").unwrap().1.lines().next().unwrap();
    let help = run(&["backend", "--help"]).1;
    let described: Vec<&str> = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
    for key in keys.split([',', ' ']).filter(|word| !["", "or"].contains(word)) {
        assert!(described.contains(&key), "{key} is not in:\n{help}");
    }
    assert!(help.split_once("SPEC is ").unwrap().1.lines().all(|line| line.len() <= 80), "{help}");
}

#[test]
#[ignore = "needs pebble"]
fn balancer_with_another_authority_says_why_it_does_not_renew() {
    let mut cluster = Cluster::new();
    let pebble = Pebble::start(cluster.ip, &[]);
    write_hosts(&["shop.test"], &[cluster.ip]);
    cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
    let lb = cluster.balancer("lb", &format!("[lb.acme]\nmode = \"on\"\nauthority = {:?}\n", pebble.directory()));
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("a", &[&format!("web:{},domain=shop.test", origin.port())]);
    let is_issued = || ask(&lb, "status").1.contains(", renews ").then_some(());
    poll_slowly(Duration::from_secs(60), "a certificate", || lb.log(), is_issued);
    let [a, b, c, _] = cluster.ip.octets();
    let second = cluster.start("lb", "lb-2", &format!("[lb]\nbind = \"{a}.{b}.{c}.255\"\nacme.mode = \"on\"\n"), &[]);
    wait_output(&second, "status", "not renewed: this balancer's CA (lb.acme.authority) issues no certificates");
}
