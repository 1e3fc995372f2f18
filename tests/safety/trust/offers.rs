//! A backend with `--domain` offers applications that are small on the wire, and huge when a balancer expands them.
//! `tests/offer_cost.rs` tries random ones.

use support::nginx::Nginx;
use support::node::{Cluster, Node, http_get};
use support::{Origin, eventually};

/// Returns 32 applications. Each has 32 paths that differ only in case, 63 headers, and 32 rules with one more.
fn expanding_apps(port: u16, listen: u16) -> String {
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
    assert_eq!(http_get(at, "a.test", "/admin0").unwrap().0, 404);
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
