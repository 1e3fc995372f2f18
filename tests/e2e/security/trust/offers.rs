//! A backend with `--domain` offers applications that are small on the wire, and huge when a balancer expands them.
//! `tests/offer_cost.rs` tries random ones.

use std::net::{Ipv6Addr, SocketAddr, TcpListener};

use scrimp_generate::{Config, TemplateSource};
use support::nginx::{Nginx, wait_for_old_workers};
use support::node::{Cluster, Node, http_get};
use support::pebble::write_hosts;
use support::{Origin, eventually, free_port};

/// Returns 32 applications. Each has 32 paths that differ only in case, 63 headers, and 32 rules with one more.
pub(super) fn expanding_apps(port: u16, listen: u16) -> String {
    let headers: Vec<String> = (0..63).map(|number| format!("h{number} = \"1\"")).collect();
    let app = |number: u8| {
        let spelling =
            |bits: u8| -> String { (0..5).map(|bit| if bits >> bit & 1 == 0 { 'a' } else { 'A' }).collect() };
        let paths: Vec<String> = (0..32).map(|bits| format!("/{}{number}", spelling(bits))).collect();
        let rule = |rule| format!("[[app.rule]]\npath = \"/aaaaa{number}/{rule}\"\nheaders = {{ r = \"1\" }}\n");
        format!(
            "[[app]]\nname = \"a{number}\"\nport = {port}\nlisten = {listen}\ndomains = [\"evil.example\"]\n\
             path = {paths:?}\nheaders = {{ {} }}\n{}",
            headers.join(", "),
            (0..32).map(rule).collect::<String>()
        )
    };
    (0..32).map(app).collect()
}

fn check_other_site_goes_on(start: impl FnOnce(&Cluster, &str) -> Node) {
    let (cluster, shop) = (Cluster::new(), Origin::named("shop"));
    let at = cluster.listen();
    let lb = start(&cluster, &format!("allow = [{{ ports = [{}] }}]\n", at.port()));
    lb.wait_ready();
    let (before, key) = (lb.anonymous_kib(), cluster.invited_key("evil", &["evil.example"]));
    let evil = cluster.start("backend", "evil", &expanding_apps(shop.port(), at.port()), &["--key", &key]);
    lb.wait_problem(&["of evil is not served", "MiB on the balancer", "fewer paths"]);
    evil.wait_problem(&["MiB on the balancer"]);
    let app = format!("shop:{},listen={},domain=shop.example", shop.port(), at.port());
    let _shop = cluster.invited_backend("shop", &["shop.example"], &[&app]);
    eventually("the other site answers", || http_get(at, "shop.example", "/").is_ok_and(|(_, body)| body == "shop"));
    let added = lb.anonymous_kib().saturating_sub(before);
    assert!(added < 16_000, "the balancer has grown by {added} KiB");
}

#[test]
#[ignore = "needs nginx"]
fn copies_of_the_ca_bundle_count_and_a_refusal_opens_no_path() {
    let (cluster, nginx, origin) = (Cluster::new(), Nginx::start(), Origin::named("page"));
    let at = cluster.listen();
    let lb = cluster.start("lb", "lb", &format!("[lb]\nmode = \"generate\"\n{}", nginx.section("nginx")), &[]);
    let app = |name: &str, port: u16, keys: &str| {
        format!("[[app]]\nname = '{name}'\nport = {port}\nlisten = {}\n{keys}\n", at.port())
    };
    let (paths, other): (Vec<_>, _) =
        ((0..32).map(|number| format!("/admin{number}")).collect(), Origin::named("other"));
    let admin = format!("domains = ['a.test']\nprotocol = 'h2'\npath = {paths:?}\nclients = ['192.0.2.1']");
    let apps = [
        app("site", origin.port(), "domains = ['a.test']"),
        app("admin", origin.port(), &admin),
        app("other", other.port(), "domains = ['b.test']"),
    ];
    let _web = cluster.start("backend", "web", &apps.concat(), &[]);
    lb.wait_problem(&["admin of web is not served", "MiB on the balancer"]);
    eventually("the other program answers", || http_get(at, "b.test", "/").is_ok_and(|(_, body)| body == "other"));
    wait_for_old_workers();
    assert_eq!(http_get(at, "a.test", "/admin0").unwrap().0, 404);
}

/// Starts a balancer for nginx, which allows the port of its sites.
fn balancer_for(cluster: &Cluster, nginx: &Nginx, at: SocketAddr) -> Node {
    let allow = format!("allow = [{{ ports = [{}] }}]", at.port());
    cluster.start("lb", "lb", &format!("[lb]\nmode = \"generate\"\n{allow}\n{}", nginx.section("nginx")), &[])
}

/// Starts a backend for the domains below `NAME.test`, with one application.
fn site(cluster: &Cluster, name: &str, origin: &Origin, at: SocketAddr, keys: &str) -> Node {
    let key = cluster.invited_key(name, &[&format!("*.{name}.test")]);
    let app = format!("[[app]]\nname = '{name}'\nport = {}\nlisten = {}\n{keys}", origin.port(), at.port());
    cluster.start("backend", name, &app, &["--key", &key])
}

fn wait_status(at: SocketAddr, host: &str, status: u16) {
    eventually(&format!("{host} answers {status}"), || http_get(at, host, "/").is_ok_and(|got| got.0 == status));
}

#[test]
#[ignore = "needs nginx"]
fn offer_that_nginx_rejects_is_left_out() {
    let (cluster, nginx, origin) = (Cluster::new(), Nginx::start(), Origin::named("page"));
    let at = cluster.listen();
    let lb = balancer_for(&cluster, &nginx, at);
    let start = |name: &str| site(&cluster, name, &origin, at, &format!("domains = ['www.{name}.test']"));
    // `an` and `c0` have the same hash in nginx, so all these names need one bucket. Each offer alone fits into it.
    let label = |bits: u16| (0..10).map(|bit| if bits >> bit & 1 == 0 { "an" } else { "c0" }).collect::<String>();
    let colliding = |name: &str, numbers: std::ops::Range<u16>| {
        let domains: Vec<String> =
            numbers.map(|bits| format!("{}{}.{name}.test", label(bits), "x".repeat(25))).collect();
        (site(&cluster, name, &origin, at, &format!("domains = {domains:?}")), domains[0].clone())
    };
    // The larger offer must be the one that is left out, although it arrives first and its name sorts last.
    let (mut evil, host) = colliding("c0il", 0..800);
    wait_status(at, &host, 200);
    let (_shop, shop) = colliding("anil", 0..300);
    lb.wait_problem(&["the applications of c0il are not served", "server_names_hash"]);
    let _blog = start("blog");
    wait_status(at, "www.blog.test", 200);
    // The routes of the attacking backend stay in the pools while it is down.
    evil.kill();
    lb.wait_problem(&["c0il is down, so "]);
    lb.expect("revoke blog", 0, &[]);
    wait_status(at, &shop, 200);
}

#[test]
#[ignore = "needs nginx"]
fn offer_that_fails_only_with_a_certificate_is_left_out() {
    write_hosts(&["other.test"], &["127.0.0.1"]);
    let (cluster, nginx, origin) = (Cluster::new(), Nginx::start(), Origin::named("page"));
    let (at, Config { target, check, reload, .. }) = (([127, 0, 0, 1], 80).into(), nginx.config(TemplateSource::Nginx));
    // This check imitates a limit of nginx that only the HTTPS servers exceed.
    let fails = format!("grep -q evil.test {0} && grep -q ssl_certificate {0}", target.display());
    let check = ["sh", "-c", &format!("! {{ {fails}; }} && {}", check.unwrap().join(" "))];
    let config = format!(
        "[lb]\nmode = 'generate'\n[lb.acme]\nmode = 'on'\nauthority = 'https://127.0.0.1:{}/directory'\n\
         [lb.generate]\ntemplate = 'nginx'\ntarget = {target:?}\ncheck = {check:?}\nreload = {:?}\n",
        free_port(),
        reload.unwrap()
    );
    let lb = cluster.start("lb", "lb", &config, &[]);
    let _sites =
        ["evil", "shop"].map(|name| site(&cluster, name, &origin, at, &format!("domains = ['www.{name}.test']")));
    ["www.evil.test", "www.shop.test"].iter().for_each(|host| wait_status(at, host, 200));
    write_hosts(&["www.evil.test"], &["127.0.0.1"]);
    lb.wait_problem(&["the applications of evil are not served"]);
    wait_status(at, "www.shop.test", 200);
}

#[test]
#[ignore = "needs nginx"]
fn port_that_another_program_has_is_left_out() {
    check_taken_port_is_left_out(|taken| TcpListener::bind(taken).unwrap());
}

#[test]
#[ignore = "needs nginx"]
fn port_that_another_program_has_on_ipv6_is_left_out() {
    check_taken_port_is_left_out(|taken| TcpListener::bind((Ipv6Addr::LOCALHOST, taken.port())).unwrap());
}

fn check_taken_port_is_left_out(take: impl FnOnce(SocketAddr) -> TcpListener) {
    let (cluster, nginx, origin) = (Cluster::new(), Nginx::start(), Origin::named("page"));
    let (at, taken) = (cluster.listen(), cluster.listen());
    let other_program = take(taken);
    let allow = format!("allow = [{{ ports = [{}, {}] }}]", at.port(), taken.port());
    let lb = cluster.start("lb", "lb", &format!("[lb]\nmode = \"generate\"\n{allow}\n{}", nginx.section("nginx")), &[]);
    // A UDP application with the same port number does not conflict with the taken TCP port.
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let vpn = support::site::app("vpn", "udp", socket.local_addr().unwrap().port(), taken.port(), "");
    let _vpn = cluster.start("backend", "vpn", &vpn, &[]);
    lb.wait_ready_backends("vpn", 1);
    let _evil = site(&cluster, "evil", &origin, taken, "domains = ['www.evil.test']");
    lb.wait_problem(&[&format!("port {} is not served for evil", taken.port()), "another program"]);
    let _shop = site(&cluster, "shop", &origin, at, "domains = ['www.shop.test']");
    wait_status(at, "www.shop.test", 200);
    drop(other_program);
    wait_status(taken, "www.evil.test", 200);
}

#[test]
#[ignore = "needs nginx"]
fn unusual_offers_keep_the_file_valid_and_the_password() {
    let (cluster, nginx, origin) = (Cluster::new(), Nginx::start(), Origin::named("page"));
    let at = cluster.listen();
    let lb = balancer_for(&cluster, &nginx, at);
    let users = |cost: &str| {
        let file = cluster.path(cost);
        std::fs::write(&file, format!("alice:$2b${cost}${}", ".".repeat(53))).unwrap();
        format!("users = {file:?}")
    };
    let redirect = "protocol = 'h2'\n[[app.rule]]\npath = '/'\nredirect = 'https://example.org/*'".to_owned();
    let silent = Origin::start(drop);
    let offers = [
        ("long", format!("headers = {{ {} = '1' }}", "x".repeat(47)), 200),
        ("moved", redirect, 301),
        ("off", users("04"), 401),
        ("slow", users("14"), 404),
    ];
    let start = |(name, keys, _): &(&str, String, u16)| {
        let origin = if keys.contains("h2") { &silent } else { &origin };
        site(&cluster, name, origin, at, &format!("domains = ['www.{name}.test']\n{keys}"))
    };
    let _backends = offers.each_ref().map(start);
    lb.wait_problem(&["slow of slow is not served", "bcrypt cost above 10"]);
    offers.iter().for_each(|(name, _, status)| wait_status(at, &format!("www.{name}.test"), *status));
}

#[test]
fn expanding_offer_is_refused_by_the_proxy() {
    check_other_site_goes_on(|cluster, allow| cluster.balancer("lb", allow));
}

#[test]
#[ignore = "needs nginx"]
fn expanding_offer_does_not_block_the_file_of_nginx() {
    let nginx = Nginx::start();
    let config = |allow: &str| format!("[lb]\nmode = \"generate\"\n{allow}{}", nginx.section("nginx"));
    check_other_site_goes_on(|cluster, allow| cluster.start("lb", "lb", &config(allow), &[]));
}
