//! All balancers know the same routes, even after a restart, an upgrade, and the replacement of all balancers.

use std::fs;
use std::net::TcpStream;

use rustix::process::Signal;
use support::node::{Cluster, Node, Successor, http_get};
use support::{Origin, PATIENCE, Site, eventually, free_port, read_all, until_ok};

/// Starts a balancer without state. Returns it with the status of its first response.
fn join_late(site: &Site, name: &str, seed: &str) -> (Node, u16) {
    let ip = Cluster::new().ip;
    let lb = site.cluster.balancer_at(ip, name, "hold = '1s'", &["--seed", seed]);
    let address = (ip, site.listen.port()).into();
    (lb, until_ok("the port is open", || http_get(address, "shop.example", "/")).0)
}

/// Returns a site with the backend `web-1` for a shop, and a backend for all other hosts.
fn shop() -> (Site, Node) {
    let mut site = Site::new("hold = '1s'");
    site.origins.extend(["other", "one", "two"].map(Origin::named));
    let port = site.origins[0].port();
    let site = site.with_backend("other", port);
    let shop = shop_on(&site, 1);
    site.lb.wait_ready_backends("shop", 1);
    (site, shop)
}

fn shop_on(site: &Site, number: usize) -> Node {
    let app = format!("shop:{},listen={},domain=shop.example", site.origins[number].port(), site.listen.port());
    site.cluster.backend(&format!("web-{number}"), &[&app])
}

#[test]
fn late_balancer_learns_a_dead_site_and_one_command_ends_it() {
    let (site, mut shop) = shop();
    shop.kill();
    site.lb.wait_alive(&["lb", "other"]);
    let (late, status) = join_late(&site, "late", &site.lb.gossip_address().to_string());
    assert_eq!(status, 503);
    late.wait_problem(&["shop.example", "has no ready backend", "scrimp revoke --force web-1"]);
    late.expect("apps", 0, &["shop.example", "web-1"]);
    late.expect("revoke --force web-1", 0, &[]);
    late.wait_json("/v1/apps", "the route has ended", |apps| !apps.to_string().contains("shop.example"));
}

#[test]
fn no_revocation_is_suggested_for_a_stopped_machine_with_the_cluster_key() {
    let (site, mut shop) = shop();
    shop.end();
    site.lb.wait_problem(&["shop.example", "start it on web-1, or wait an hour"]);
    site.lb.expect("revoke --force web-1", 1, &["has the cluster key"]);
}

#[test]
fn routes_outlive_all_balancers_unless_the_store_has_changed_them() {
    let (mut site, mut shop) = shop();
    let objects = || {
        let entries = fs::read_dir(site.cluster.path("seeds/clusters/default/routes")).into_iter().flatten().flatten();
        let paths = entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|one| one == "json"));
        paths.filter_map(|path| Some((fs::read_to_string(&path).ok()?, path)))
    };
    eventually("the route is stored", || objects().any(|(text, _)| text.contains("shop.example")));
    site.lb.kill();
    shop.kill();
    let (mut second, status) = join_late(&site, "second", &site.cluster.seed);
    assert_eq!(status, 503);
    second.wait_problem(&["shop.example", "has no ready backend"]);
    second.kill();

    for (text, path) in objects() {
        fs::write(path, text.replace("web-1", "forged")).unwrap();
    }
    assert_eq!(join_late(&site, "third", &site.cluster.seed).1, 200);
}

#[test]
fn late_balancer_takes_no_outage_for_a_maintenance() {
    let (site, drained) = shop();
    let mut last = shop_on(&site, 2);
    site.lb.wait_ready_backends("shop", 2);
    drained.expect("drain", 0, &[]);
    last.end();
    site.lb.wait_problem(&["shop.example", "has no ready backend"]);
    let (late, _) = join_late(&site, "late", &site.cluster.seed);
    late.wait_json("/v1/apps", "it knows the drain", |apps| apps.to_string().contains("\"draining\""));
    late.wait_problem(&["shop.example", "has no ready backend"]);
}

#[test]
fn returning_balancer_takes_no_maintenance_for_an_outage() {
    let (site, last) = shop();
    let mut retired = shop_on(&site, 2);
    let (mut stale, _) = join_late(&site, "stale", &site.cluster.seed);
    stale.wait_ready_backends("shop", 2);
    stale.end();

    // Saved routes have whole seconds, and times that differ by a second count as equal.
    std::thread::sleep(std::time::Duration::from_secs(3));
    retired.end();
    site.lb.wait_alive(&["lb", "other", "web-1"]);
    last.expect("drain", 0, &[]);

    let (stale, _) = join_late(&site, "stale", &site.cluster.seed);
    for lb in [&stale, &site.lb] {
        lb.wait_json("/v1/status", "it is a maintenance", |status| status["maintenance"][0] == "shop");
        lb.wait_no_problem();
    }
}

#[test]
fn upgrade_keeps_the_port_of_a_silent_tcp_application_and_the_failed_requests() {
    let cluster = Cluster::new();
    let (http, tcp) = (cluster.listen(), cluster.listen());
    let mut lb =
        cluster.balancer_at(cluster.ip, "lb", "hold = '30s'", &["--bind", &format!("127.0.0.1:{}", free_port())]);
    let mail = Origin::line("hello");
    let broken = Origin::http(|_| Some(b"HTTP/1.1 500 X\r\ncontent-length: 0\r\n\r\n".to_vec()));
    let _web = cluster.backend("web", &[&format!("web:{},listen={}", broken.port(), http.port())]);
    let backend = cluster.backend("mail", &[&format!("mail:{}/tcp,listen={}", mail.port(), tcp.port())]);
    lb.wait_ready_backends("web", 1);
    lb.wait_ready_backends("mail", 1);
    assert_eq!(http_get(http, "shop.example", "/cart").unwrap().0, 500);

    backend.signal(Signal::STOP);
    let _successor = Successor::without_backend(&mut lb, "mail");
    lb.expect("errors", 0, &["shop.example/cart"]);
    let client = TcpStream::connect(tcp).unwrap();
    client.set_read_timeout(Some(2 * PATIENCE)).unwrap();
    backend.signal(Signal::CONT);
    assert_eq!(read_all(&client).unwrap(), b"hello\n");
}

#[test]
fn old_routes_of_another_balancer_close_no_working_path() {
    let (origin, site) = (Origin::named("page"), Site::new("hold = '1s'"));
    let site = site.with_backend("web", format!("{},domain=shop.example", origin.port()));
    eventually("it has its routes", || http_get(site.listen, "other", "/").is_ok_and(|(status, _)| status == 404));
    join_late(&site, "stale", &site.cluster.seed).0.kill();
    let mut files = fs::read_dir(site.cluster.path("")).unwrap().flatten().map(|entry| entry.path());
    let file = files
        .find(|path| path.to_str().is_some_and(|path| path.contains("stale") && path.ends_with(".routes")))
        .unwrap();
    let line = |place| format!("{} http {place} news unlimited - retired served 0\n", site.listen.port());
    fs::write(file, line("shop.example /news") + &line("news.example /") + "end\n").unwrap();
    let _stale = join_late(&site, "stale", &site.cluster.seed);
    site.lb.wait_problem(&["news.example"]);
    assert_eq!(http_get(site.listen, "shop.example", "/news").unwrap().0, 200);
}
