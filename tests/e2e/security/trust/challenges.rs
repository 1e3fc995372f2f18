//! A backend cannot respond to the challenges of a CA while automatic HTTPS is on.

use support::nginx::wait_for_old_workers;
use support::node::http_get;
use support::pebble::write_hosts;
use support::site::{Mode, Site, app};
use support::{Origin, eventually, free_port};

const TOKEN: &str = "/.well-known/acme-challenge/token";
const FILE: &str = "/.well-known/pki-validation/file.txt";

fn backend_answers_no_ca(mode: Mode) {
    write_hosts(&["shop.test"], &["127.0.0.1"]);
    let origin = Origin::named("backend");
    let acme = format!("[lb.acme]\nmode = 'on'\nauthority = 'https://127.0.0.1:{}/directory'", free_port());
    // Claim the exact paths too, because nginx prefers the location for an exact path to all others.
    let routes = format!("domains = ['shop.test', 'nowhere.test']\npath = ['/', '{TOKEN}', '{FILE}']");
    let _site = Site::start(mode, &acme, &app("web", "http", origin.port(), 80, &routes));
    let get = |host, path| http_get(([127, 0, 0, 1], 80).into(), host, path).unwrap_or_default();
    eventually("the backend is served", || get("shop.test", "/.well-known/security.txt").1.contains("backend"));
    let is_own = |path| get("shop.test", path).1.starts_with("token");
    eventually("the balancer answers the CA", || is_own("/.well-known/acme-challenge/token-2"));
    // During a reload, some requests still reach workers with the old configuration.
    eventually("the backend gets no challenge", || is_own(TOKEN));
    for path in [FILE, "/.well-known/pki-validation/other.txt", "/.well-known/acme-challenge/no.token"] {
        eventually(path, || get("shop.test", path).0 == 404);
    }
    wait_for_old_workers();
    assert!(get("shop.test", "/.well-known/security.txt").1.contains("backend"));
    // The paths are also protected for a domain that gets no automatic certificate.
    eventually("the other domain is protected", || get("nowhere.test", FILE).0 == 404);
    eventually("its challenge is answered", || get("nowhere.test", TOKEN).1.starts_with("token."));
}

#[test]
#[ignore = "needs namespaces"]
fn backend_of_the_proxy_answers_no_ca() {
    backend_answers_no_ca(Mode::Proxy);
}

#[test]
#[ignore = "needs nginx"]
fn backend_of_nginx_answers_no_ca() {
    backend_answers_no_ca(Mode::Nginx);
}

#[test]
#[ignore = "needs haproxy"]
fn backend_of_haproxy_answers_no_ca() {
    backend_answers_no_ca(Mode::Haproxy);
}
