//! A backend with `--domain` cannot use up a visitor's limits at another site by choosing the name of its application.

use std::fs;

use support::nginx::wait_for_old_workers;
use support::site::{Mode, NEIGHBOUR, OUTSIDER, Site, app, connect};
use support::{Origin, Wire, eventually};

/// The user `ann` with the password `secret`.
const USERS: &str = "ann:$2b$04$X6AGMGslU8.PBZsrm9ARQOsjnhUsCUwNBOgeI1/sIKy8PyuV3W4wC\n";
const RIGHT: &str = "Authorization: Basic YW5uOnNlY3JldA==\r\n";
const WRONG: &str = "Authorization: Basic YW5uOndyb25n\r\n";

fn status(source: &str, host: &str, path: &str, headers: &str) -> u16 {
    let Ok(stream) = connect(source, 80) else { return 0 };
    let mut wire = Wire::new(stream);
    wire.send(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"));
    wire.head().map_or(0, |head| head.status())
}

fn sites_share_no_limit(mode: Mode) {
    let (origins, users) = (["own", "shop", "bad"].map(Origin::named), tempfile::NamedTempFile::new().unwrap());
    fs::write(&users, USERS).unwrap();
    let web = |origin: &Origin, domains: &[&str]| {
        let rules = format!("{{ path = '/admin', users = {:?} }}, {{ path = '/api', rate = '1/m' }}", users.path());
        app("web", "http", origin.port(), 80, &format!("domains = {domains:?}\nrule = [{rules}]"))
    };
    let site = Site::start(mode, "[lb.acme]\nmode = 'off'", &web(&origins[0], &["own.example"]));
    let invite = |name: &str, origin, domains| {
        let key = site.cluster.invited_key(name, domains);
        site.cluster.start("backend", name, &web(origin, domains), &["--key", &key])
    };
    let _backends = [
        invite("shop", &origins[1], &["shop.example"]),
        invite("bad", &origins[2], &["bad.example", "www.bad.example"]),
    ];
    for host in ["own.example", "shop.example", "bad.example"] {
        eventually(host, || (0..20).all(|_| status(NEIGHBOUR, host, "/", "") == 200));
    }
    wait_for_old_workers();

    eventually("the rate is used up", || status(OUTSIDER, "bad.example", "/api", "") == 429);
    assert_eq!(status(OUTSIDER, "www.bad.example", "/api", ""), 429, "the domains of one site share it");
    // nginx does not limit wrong passwords.
    if mode != Mode::Nginx {
        eventually("the passwords are used up", || status(OUTSIDER, "bad.example", "/admin", WRONG) == 429);
        assert_eq!(status(OUTSIDER, "www.bad.example", "/admin", RIGHT), 429);
        assert_eq!(status(NEIGHBOUR, "bad.example", "/admin", RIGHT), 200);
    }
    let visit = |host| [status(OUTSIDER, host, "/api", ""), status(OUTSIDER, host, "/admin", RIGHT)];
    assert_eq!(["shop.example", "own.example"].map(visit), [[200; 2]; 2]);
}

#[test]
#[ignore = "needs namespaces"]
fn sites_of_the_proxy_share_no_limit() {
    sites_share_no_limit(Mode::Proxy);
}

#[test]
#[ignore = "needs nginx"]
fn sites_of_nginx_share_no_limit() {
    sites_share_no_limit(Mode::Nginx);
}

#[test]
#[ignore = "needs haproxy"]
fn sites_of_haproxy_share_no_limit() {
    sites_share_no_limit(Mode::Haproxy);
}
