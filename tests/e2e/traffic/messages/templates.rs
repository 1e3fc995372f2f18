//! Request ids, protected headers and NTLM in generate mode, with the built-in templates.

use std::net::SocketAddr;
use std::sync::Arc;

use scrimp_generate::{Config, TemplateSource};
use support::haproxy::Haproxy;
use support::nginx::{Nginx, wait_for_old_workers};
use support::node::{Cluster, http_get};
use support::site::generate_mode;
use support::{Origin, eventually, free_port, require};

use super::headers::RESPELLED;
use super::{Site, VISITOR, mirrored, ntlm};

/// Starts a balancer that configures another program for `origin`.
fn generating(template: &str, config: &Config, origin: &Origin) -> Site {
    require::sandbox();
    let (cluster, listen) = (Cluster::new(), SocketAddr::from(([127, 0, 0, 1], free_port())));
    let lb = cluster.start("lb", "lb", &format!("[lb]\n{}", generate_mode(template, config, "")), &[]);
    let site = Site::around(lb, listen, cluster).with_backend("web-0", origin.port());
    eventually("the application is served", || matches!(http_get(listen, "a", "/"), Ok((200, _))));
    wait_for_old_workers();
    site
}

fn check_headers(template: &str, config: &Config) {
    let origin = Origin::http(|request| {
        let own = request.field("x-own").map_or_default(|id| format!("x-request-id: {id}\r\n"));
        let text: String = request.fields.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
        Some(format!("HTTP/1.1 200 OK\r\n{own}content-length: {}\r\n\r\n{text}", text.len()).into_bytes())
    });
    let site = generating(template, config, &origin);
    let response = site.get(VISITOR, "X-Request-Id: a-1\r\n");
    assert_eq!((mirrored(response.text(), "x-request-id"), response.field("x-request-id")), (vec!["a-1"], Some("a-1")));
    let response = site.get(VISITOR, "X-Request-Id: <a>, b\r\nX-Own: own\r\n");
    assert_eq!(
        (mirrored(response.text(), "x-request-id"), response.field("x-request-id")),
        (vec!["<a>, b"], Some("own"))
    );
    let response = site.get(VISITOR, &RESPELLED.map(|name| format!("{name}: forged\r\n")).concat());
    assert_eq!(mirrored(response.text(), "x-request-id"), [response.field("x-request-id").unwrap()]);
    assert!(!response.text().contains("forged"), "{}", response.text());
}

#[test]
#[ignore = "needs nginx"]
fn nginx_keeps_request_ids_and_drops_other_spellings() {
    let mut nginx = Nginx::prepare();
    nginx.launch();
    check_headers("nginx", &nginx.config(TemplateSource::Nginx));
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_keeps_request_ids_and_drops_other_spellings() {
    let haproxy = Haproxy::start();
    check_headers("haproxy", &haproxy.config());
}

fn check_credentials(template: &str, config: &Config) {
    let origin = ntlm::remembering(&Arc::default());
    let site = generating(template, config, &origin);
    for _ in 0..5 {
        let mut alice = site.connect(VISITOR);
        assert_eq!(super::get(&mut alice, "/", "Authorization: Negotiate YIalice\r\n").text(), "Negotiate YIalice");
        let mut other = site.connect(VISITOR);
        // Send several requests: HAProxy reuses a shared backend connection only after a client's first request.
        for _ in 0..3 {
            assert_eq!(super::get(&mut other, "/", "").text(), "anonymous");
        }
    }
}

#[test]
#[ignore = "needs nginx"]
fn nginx_shares_no_connection_with_credentials() {
    let mut nginx = Nginx::prepare();
    nginx.launch();
    check_credentials("nginx", &nginx.config(TemplateSource::Nginx));
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_shares_no_connection_with_credentials() {
    let haproxy = Haproxy::start();
    check_credentials("haproxy", &haproxy.config());
}
