//! The ready path in all modes, the public addresses, and the probes with which balancers test each other.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;

use rustix::process::Signal;
use scrimp_generate::TemplateSource;
use support::haproxy::Haproxy;
use support::hosts::{APP_PORT, Lab};
use support::metadata::Metadata;
use support::nginx::Nginx;
use support::node::{Cluster, Node, Successor};
use support::tls::Authority;
use support::{Origin, PATIENCE, SAFE_TIMEOUT, eventually, eventually_within, require};

const PATH: &str = "/.well-known/scrimp-ready";
const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 80);

/// Sends a request to port 80 on a new connection. Returns the response in lower case, or an empty string on failure.
fn request(method: &str, host: &str, path: &str) -> String {
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&LOOPBACK, PATIENCE)?;
        // Use a timeout: a TCP application that still has the port leaves the connection open.
        stream.set_read_timeout(Some(SAFE_TIMEOUT))?;
        stream
            .write_all(format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response.to_ascii_lowercase())
    };
    exchange().unwrap_or_default()
}

fn is_response(response: &str, status: u16, body: &str) -> bool {
    response.starts_with(&format!("http/1.1 {status} ")) && response.ends_with(&format!("\r\n\r\n{body}"))
}

/// Waits for this response at the ready path. Then checks it for several hosts, with a query, and with HEAD.
#[track_caller]
fn wait_answer(lb: &Node, status: u16, body: &str) {
    let context = || format!("{}\n{}", request("GET", "any", PATH), lb.log());
    eventually_within(PATIENCE, body, context, || {
        is_response(&request("GET", "any", PATH), status, body).then_some(())
    });
    for host in ["any", "closed.test", "secure.test", "thief.test"] {
        for (method, path, body) in
            [("GET", PATH, body), ("GET", format!("{PATH}?a").as_str(), body), ("HEAD", PATH, "")]
        {
            let is_right =
                |response: String| is_response(&response, status, body) && response.contains("cache-control: no-store");
            let context = || request(method, host, path);
            // Retry, because a reload of nginx or HAProxy may close a new connection.
            eventually_within(PATIENCE, &format!("{method} {host}{path}"), context, || {
                is_right(context()).then_some(())
            });
        }
    }
}

/// Returns `[lb.floating-ip]` with a program that always reports `a` as the holder, so that nothing moves.
fn floating(cluster: &Cluster) -> String {
    let program = cluster.path("floating");
    if !program.exists() {
        fs::write(&program, "#!/bin/sh\n[ \"$1\" = take ] || echo a\n").unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    format!("[lb.floating-ip]\nprovider = \"exec:{}\"\naddress = \"203.0.113.100\"\n", program.display())
}

/// Returns the settings that follow `[lb]` for generate mode.
fn generate(template: &str, config: scrimp_generate::Config) -> String {
    let reload = config.reload.map_or_default(|reload| format!("reload = {reload:?}\n"));
    let (target, check) = (config.target, config.check.unwrap());
    format!(
        "mode = \"generate\"\n[lb.generate]\ntemplate = {template:?}\ntarget = {target:?}\ncheck = {check:?}\n{reload}"
    )
}

/// Lets a balancer become ready and unready. Its applications refuse clients, redirect to HTTPS, and claim the ready
/// path. `settings` follow `[lb]`. Returns the balancer, which is ready, and its backend.
fn follows_readiness(cluster: &Cluster, origin: &Origin, settings: &str) -> (Node, Node) {
    require::sandbox();
    let authority = Authority::new();
    let files = authority.site("secure", &["secure.test"]).files;
    let [chain, key] = ["chain.pem", "chain.pem.key"].map(|name| cluster.path(name));
    fs::copy(files.chain, &chain).unwrap();
    fs::copy(files.key, &key).unwrap();
    let config = format!("[lb]\n{settings}\n[[lb.certificate]]\nchain = {chain:?}\nkey = {key:?}\n");
    let lb = cluster.start("lb", "lb", &config, &[]);
    let app = |name: &str, more: &str| {
        format!("[[app]]\nname = \"{name}\"\nport = {}\ndomains = [\"{name}.test\"]\n{more}\n", origin.port())
    };
    let apps = app("closed", "listen = 80\nclients = [\"192.0.2.1\"]")
        + &app("secure", "listen = 443")
        + &app("thief", &format!("listen = 80\npath = \"{PATH}\""));
    let backend = cluster.start("backend", "web", &apps, &[]);
    wait_answer(&lb, 200, "ready default lb");
    for (host, status) in [("closed.test", "403"), ("secure.test", "301")] {
        let context = || request("GET", host, "/");
        eventually_within(PATIENCE, status, context, || (context().get(9..12) == Some(status)).then_some(()));
    }
    wait_answer(&lb, 200, "ready default lb");
    backend.signal(Signal::STOP);
    wait_answer(&lb, 503, "not-ready default lb");
    backend.signal(Signal::CONT);
    wait_answer(&lb, 200, "ready default lb");
    (lb, backend)
}

#[test]
#[ignore = "needs namespaces"]
fn proxy_answers_the_ready_path_and_records_nothing() {
    let (cluster, origin) = (Cluster::new(), Origin::named("web"));
    let log = cluster.path("requests.log");
    let (lb, _backend) = follows_readiness(&cluster, &origin, &format!("[lb.request-log]\nfile = {log:?}"));
    let counted = || {
        let text = lb.get("/metrics").unwrap().1;
        let is_count = |line: &&str| line.starts_with("scrimp_http_re");
        text.lines().filter(is_count).map(str::to_owned).collect::<Vec<_>>()
    };
    let before = counted();
    wait_answer(&lb, 200, "ready default lb");
    assert_eq!(counted(), before);
    request("GET", "closed.test", "/last");
    assert_ne!(counted(), before);
    eventually("the last request is logged", || fs::read_to_string(&log).unwrap_or_default().contains("/last"));
    assert!(!fs::read_to_string(&log).unwrap().contains(PATH));
}

/// Checks that the ready path keeps its response through an upgrade, and stops reporting ready after a crash of scrimp.
fn survives_upgrade_but_not_crash(mut lb: Node) {
    let successor = Successor::of(&mut lb);
    wait_answer(&lb, 200, "ready default lb");
    assert!(!lb.log().contains("cannot listen"), "{}", lb.log());
    drop(successor);
    wait_answer(&lb, 503, "not-ready default lb");
}

#[test]
#[ignore = "needs nginx"]
fn nginx_answers_the_ready_path_also_after_a_crash_of_scrimp() {
    let (cluster, origin, mut nginx) = (Cluster::new(), Origin::named("web"), Nginx::prepare());
    let (main, log) = (nginx.directory.path().join("nginx.conf"), cluster.path("access.log"));
    let with_log =
        fs::read_to_string(&main).unwrap().replace("access_log off", &format!("access_log {}", log.display()));
    fs::write(&main, with_log).unwrap();
    nginx.launch();
    let (lb, _backend) = follows_readiness(&cluster, &origin, &generate("nginx", nginx.config(TemplateSource::Nginx)));
    survives_upgrade_but_not_crash(lb);
    let logs = fs::read_to_string(&log).unwrap() + &nginx.error_log();
    assert!(logs.contains("\"GET / ") && !logs.contains(PATH), "{logs}");
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_answers_the_ready_path_also_after_a_crash_of_scrimp() {
    let (cluster, origin, mut haproxy) = (Cluster::new(), Origin::named("web"), Haproxy::prepare());
    let main = haproxy.path("haproxy.cfg");
    fs::write(&main, fs::read_to_string(&main).unwrap() + "    log stderr format raw local0\n").unwrap();
    haproxy.launch();
    let (lb, _backend) = follows_readiness(&cluster, &origin, &generate("haproxy", haproxy.config()));
    survives_upgrade_but_not_crash(lb);
    let log = haproxy.log();
    assert!(log.contains("\"GET / ") && !log.contains(PATH), "{log}");
}

#[test]
#[ignore = "needs namespaces"]
fn reload_with_failover_takes_port_80_for_the_ready_path() {
    require::sandbox();
    let (cluster, origin) = (Cluster::new(), Origin::named("web"));
    let plain = "[lb]\n[[lb.allow]]\nports = [80]\n";
    let lb = cluster.start("lb", "a", plain, &[]);
    let _backend = cluster.backend("db", &[&format!("db:{}/tcp,listen=80", origin.port())]);
    lb.wait_ready_backends("db", 1);
    fs::write(&lb.config, plain.to_owned() + &floating(&cluster)).unwrap();
    lb.signal(Signal::HUP);
    lb.wait_problem(&["db", "port 80 is needed for the readiness checks", "another listen port"]);
    wait_answer(&lb, 503, "not-ready default a");
    lb.wait_problem(&["finds no public address", "set lb.public-addresses"]);
}

#[test]
fn failover_refuses_a_template_without_the_ready_path() {
    let cluster = Cluster::new();
    let (template, target) = (cluster.path("mine.tera"), cluster.path("out.conf"));
    fs::write(&template, "# nothing\n").unwrap();
    let settings = format!("mode = \"generate\"\n[lb.generate]\ntemplate = {template:?}\ntarget = {target:?}\n");
    let mut lb = cluster.balancer("a", &(settings + &floating(&cluster)));
    assert!(!lb.wait_end().success());
    assert!(lb.log().contains("mine.tera: it does not serve /.well-known/scrimp-ready"), "{}", lb.log());
}

/// Makes the hosts `a`, `b` and `web` with public addresses, and starts the backend. Its application has another port, so
/// that only the failover opens port 80.
fn lab() -> Lab {
    let mut lab = Lab::public(&["a", "b", "web"]);
    let listen = format!("web,listen={}", APP_PORT + 1);
    lab.start_backend("web", &[&listen], &[]);
    lab
}

/// Starts a balancer with a floating address. `settings` follow `[lb]`.
fn start(lab: &mut Lab, host: &str, settings: &str) {
    let allow = format!("[[lb.allow]]\nports = [{}]\n", APP_PORT + 1);
    let config = format!("[lb]\n{settings}\n{allow}{}", floating(&lab.cluster));
    lab.start_with(host, "lb", &config, &[]);
}

/// Returns why a balancer is not ready, or `ready`. The string is empty if the balancer does not respond.
fn readiness(lb: &Node) -> String {
    let own = &lb.json("/v1/status")["balancers"][0];
    if own["ready"] == true { "ready" } else { own["not_ready_reason"].as_str().unwrap_or_default() }.to_owned()
}

#[track_caller]
pub(super) fn wait_readiness(lb: &Node, ending: &str) {
    let context = || format!("{}\n{}", readiness(lb), lb.log());
    eventually_within(2 * PATIENCE, ending, context, || readiness(lb).ends_with(ending).then_some(()));
}

fn close_port_80(lab: &Lab, host: &str) {
    lab.filter(host, &["tcp dport 80 drop".to_owned()]);
}

#[test]
#[ignore = "slow: needs namespaces and nft, and waits 10 s for failed probes"]
fn balancer_with_closed_port_80_is_not_ready() {
    let mut lab = lab();
    start(&mut lab, "a", "");
    wait_readiness(lab.node("a"), "ready");
    close_port_80(&lab, "b");
    // Even on an interface of the balancer, the floating address must not be mistaken for its own.
    lab.ip("b", "address add 203.0.113.100/32 dev lo\n");
    start(&mut lab, "b", "");
    let (a, b) = (lab.node("a"), lab.node("b"));
    wait_readiness(b, "open TCP port 80 of 203.0.113.2");
    lab.filter("b", &[]);
    wait_readiness(b, "ready");

    close_port_80(&lab, "b");
    wait_readiness(b, "the other balancers cannot reach it. What to do: open TCP port 80 of 203.0.113.2");
    b.wait_problem(&["open TCP port 80 of 203.0.113.2"]);
    a.wait_problem(&["balancer b does not respond", "open TCP port 80 of 203.0.113.2"]);
    assert_eq!(readiness(a), "ready");
    lab.filter("b", &[]);
    wait_readiness(b, "ready");
}

#[test]
#[ignore = "slow: needs namespaces and nft, and waits 10 s for failed probes"]
fn balancers_that_do_not_reach_each_other_stay_ready() {
    let mut lab = lab();
    for host in ["a", "b"] {
        start(&mut lab, host, "");
    }
    ["a", "b"].iter().for_each(|host| wait_readiness(lab.node(host), "ready"));
    ["a", "b"].iter().for_each(|host| close_port_80(&lab, host));
    let reports = |host| lab.node(host).problems().contains("does not respond to /.well-known/scrimp-ready");
    eventually_within(2 * PATIENCE, "both report the other", String::new, || {
        (reports("a") && reports("b")).then_some(())
    });
    // Reopen the port of `b`. By the time `a` notices that only its own port is closed, each balancer has had the
    // other's probe result for a while.
    lab.filter("b", &[]);
    wait_readiness(lab.node("a"), "the other balancers cannot reach it. What to do: open TCP port 80 of 203.0.113.1");
    assert_eq!(readiness(lab.node("b")), "ready");
    assert!(!lab.node("b").log().contains("cannot reach it"), "{}", lab.node("b").log());
}

#[test]
#[ignore = "needs namespaces, nginx and haproxy"]
fn probes_reach_a_port_80_that_expects_the_proxy_protocol() {
    let mut lab = Lab::public(&["a", "b", "c", "d", "web"]);
    lab.start_backend("web", &[&format!("web,listen={}", APP_PORT + 1)], &[]);
    let header = "trusted-proxies = [\"203.0.113.0/24\"]\nproxy-protocol = [80]\n";
    start(&mut lab, "a", header);
    let (nginx, haproxy) = (lab.inside("c", Nginx::start), lab.inside("d", Haproxy::start));
    wait_readiness(lab.node("a"), "ready");
    start(&mut lab, "b", header);
    start(&mut lab, "c", &(header.to_owned() + &generate("nginx", nginx.config(TemplateSource::Nginx))));
    start(&mut lab, "d", &(header.to_owned() + &generate("haproxy", haproxy.config())));
    // Newcomers become ready only after a probe has reached them.
    ["b", "c", "d"].iter().for_each(|host| wait_readiness(lab.node(host), "ready"));
}

#[test]
#[ignore = "needs namespaces"]
fn public_address_comes_from_the_interfaces_or_the_cloud() {
    const AWS: &str = "/latest/meta-data/public-ipv4";
    let mut lab = Lab::new(&["a", "b", "web"], false);
    lab.start_backend("web", &[&format!("web,listen={}", APP_PORT + 1)], &[]);
    start(&mut lab, "a", "public-addresses = [\"10.77.0.1\", \"fd77::1\"]");
    wait_readiness(lab.node("a"), "ready");
    let cloud = lab.inside("b", || Metadata::start("127.0.0.1:0", true));
    cloud.set(AWS, Some("203.0.113.100"));
    let variables = [
        ("SCRIMP_NOTICES", "aws".to_owned()),
        ("AWS_EC2_METADATA_DISABLED", "false".to_owned()),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", format!("http://{}", cloud.address)),
    ];
    lab.cluster.env = variables.map(|(name, value)| (name.to_owned(), value)).into();
    start(&mut lab, "b", "");
    // None of the addresses below reaches `b`, so its readiness shows which one it has chosen: it reports the first
    // address at which the probes of `a` fail.
    let b = lab.node("b");
    b.wait_problem(&["finds no public address"]);
    wait_readiness(b, "it has no public address. What to do: set lb.public-addresses");
    lab.ip(
        "b",
        "address add 2001:db8::2/64 dev eth0 nodad\naddress add 2001:db8::1/64 dev eth0 nodad preferred_lft 0\n",
    );
    wait_readiness(b, "port 80 of 2001:db8::2");
    cloud.set(AWS, Some("198.51.100.7"));
    wait_readiness(b, "port 80 of 198.51.100.7");
    lab.ip("b", "address add 198.51.100.8/32 dev eth0\n");
    wait_readiness(b, "port 80 of 198.51.100.8");
}
