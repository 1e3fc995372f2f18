//! New applications that claim port 443 or port 80 of a site with HTTPS.

use std::net::{Ipv4Addr, SocketAddr};

use support::nginx::Nginx;
use support::node::{Cluster, Node, http_get};
use support::pebble::{Pebble, write_hosts};
use support::tls::{self, Authority};
use support::{Origin, eventually, require};

use super::setting;
use crate::traffic::retries::generating;

const HOST: &str = "shop.test";

/// Waits until HTTPS clients get the response of the site.
fn wait_for_https(ip: Ipv4Addr) {
    eventually("the site answers over HTTPS", || {
        let client = tls::connect((ip, 443).into(), &tls::any_client(), Some(HOST));
        client.and_then(|mut client| tls::get(&mut client, HOST, "/")).is_ok_and(|(_, body)| body == "site")
    });
}

fn wait_for_redirect(ip: Ipv4Addr) {
    eventually("port 80 redirects", || matches!(http_get(SocketAddr::from((ip, 80)), HOST, "/"), Ok((301, _))));
}

/// The applications of the site and of a newcomer.
struct Apps {
    site: Origin,
    newcomer: Origin,
}

impl Apps {
    fn new() -> Self {
        require::sandbox();
        Self { site: Origin::named("site"), newcomer: Origin::named("newcomer") }
    }

    fn site(&self, cluster: &Cluster, listen: u16) -> Node {
        cluster.backend("one", &[&format!("web:{},domain={HOST},listen={listen}", self.site.port())])
    }

    /// `rest` follows the port in the argument of `--app`.
    fn newcomer(&self, cluster: &Cluster, rest: &str) -> Node {
        cluster.backend("two", &[&format!("mail:{}{rest}", self.newcomer.port())])
    }
}

/// Returns a cluster whose nodes trust a CA that finds the site at the balancer, and the settings of that balancer.
fn acme_cluster() -> (Cluster, Pebble, String) {
    let mut cluster = Cluster::new();
    let pebble = Pebble::start(cluster.ip, &[]);
    write_hosts(&[HOST], &[cluster.ip]);
    cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
    let settings = format!("[lb.acme]\nmode = \"on\"\nauthority = {:?}\n", pebble.directory());
    (cluster, pebble, settings)
}

#[test]
#[ignore = "needs pebble"]
fn tcp_newcomer_does_not_end_https() {
    let (apps, (cluster, _pebble, settings)) = (Apps::new(), acme_cluster());
    let (mut lb, _site) = (cluster.balancer("lb", &settings), apps.site(&cluster, 80));
    let ip = cluster.ip;
    wait_for_redirect(ip);
    let newcomer = apps.newcomer(&cluster, "/tcp,listen=443,domain=mail.test");
    newcomer.wait_problem(&["refuses application mail", "port 443"]);
    let check = |lb: &Node| {
        lb.wait_problem(&["mail", "port 443 is needed for HTTPS of application web"]);
        wait_for_https(ip);
        wait_for_redirect(ip);
    };
    check(&lb);
    lb.end();
    check(&cluster.balancer("lb", &settings));
}

#[test]
#[ignore = "needs pebble"]
fn status_names_a_site_that_comes_after_a_tcp_application() {
    let (apps, (cluster, _pebble, settings)) = (Apps::new(), acme_cluster());
    let (lb, _first) = (cluster.balancer("lb", &settings), apps.newcomer(&cluster, "/tcp,listen=443"));
    lb.wait_ready_backends("mail", 1);
    let _site = apps.site(&cluster, 80);
    lb.wait_problem(&[HOST, "without HTTPS", "TCP application mail"]);
}

#[test]
#[ignore = "needs the sandbox"]
fn newcomers_take_no_port_or_route_of_a_site() {
    let (apps, authority) = (Apps::new(), Authority::new());
    let certificate = setting(&authority.site("site", &[HOST]).files);
    let same_host = format!(",listen=443,domain={HOST}");
    for (listen, newcomer) in [(80, "/tls,listen=443"), (80, &*same_host), (443, "/tcp,listen=80")] {
        let cluster = Cluster::new();
        let (lb, _site) = (cluster.balancer("lb", &certificate), apps.site(&cluster, listen));
        wait_for_https(cluster.ip);
        let _newcomer = apps.newcomer(&cluster, newcomer);
        lb.wait_problem(&["mail", "application web"]);
        wait_for_https(cluster.ip);
        if listen == 443 {
            wait_for_redirect(cluster.ip);
        }
    }
}

#[test]
#[ignore = "needs the sandbox"]
fn application_at_port_443_of_the_balancers_machine_does_not_end_https() {
    let (apps, authority, cluster) = (Apps::new(), Authority::new(), Cluster::new());
    let lb = cluster.balancer("lb", &setting(&authority.site("site", &[HOST]).files));
    let _nodes = [apps.site(&cluster, 80), cluster.backend("two", &["mail:443/tcp,listen=8443"])];
    lb.wait_problem(&["mail", "port 443 is needed for HTTPS"]);
    wait_for_https(cluster.ip);
}

/// Checks that a site that is only on port 443 keeps its redirect when an application for any host appears on port 80.
fn redirect_survives_an_application_for_any_host(cluster: &Cluster, ip: Ipv4Addr) {
    let apps = Apps::new();
    let _nodes = [apps.site(cluster, 443), apps.newcomer(cluster, "")];
    wait_for_https(ip);
    eventually("the newcomer is served", || matches!(http_get((ip, 80).into(), "other.test", "/"), Ok((200, _))));
    wait_for_redirect(ip);
}

#[test]
#[ignore = "needs the sandbox"]
fn application_for_any_host_does_not_end_a_redirect() {
    let (authority, cluster) = (Authority::new(), Cluster::new());
    let _lb = cluster.balancer("lb", &setting(&authority.site("site", &[HOST]).files));
    redirect_survives_an_application_for_any_host(&cluster, cluster.ip);
}

#[test]
#[ignore = "needs nginx"]
fn newcomers_end_neither_https_nor_its_redirect_behind_nginx() {
    let (authority, cluster, mut nginx) = (Authority::new(), Cluster::new(), Nginx::prepare());
    let lb = generating(&cluster, &mut nginx, &setting(&authority.site("site", &[HOST]).files));
    let database = Origin::echo();
    let _first = cluster.backend("three", &[&format!("db:{}/tcp,listen=443", database.port())]);
    lb.wait_ready_backends("db", 1);
    redirect_survives_an_application_for_any_host(&cluster, Ipv4Addr::LOCALHOST);
}
