//! The policy `cookie`, in the proxy and in the files for HAProxy and nginx.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use scrimp_generate::TemplateSource;
use scrimp_model::app::{App, PolicyName};
use support::haproxy::Haproxy;
use support::nginx::{Nginx, Running, await_status, member, pools, web};
use support::tls::{self, Authority};
use support::{Node, Origin, TestProxy, Wire, connect_from, frames, free_port, http_app, until_ok, with_policy};

/// Starts a server that responds with `name`, and sets a cookie of its own.
fn origin(name: &'static str) -> Origin {
    let response = format!("HTTP/1.1 200 OK\r\nSet-Cookie: own=1\r\nContent-Length: 1\r\n\r\n{name}");
    Origin::http(move |_| Some(response.clone().into_bytes()))
}

/// Sends a request from 127.0.0.`client`. Returns the machine, and the balancer's `Set-Cookie` if there is one.
fn visit(balancer: SocketAddr, client: u8, headers: &str) -> (String, Option<String>) {
    let mut wire = Wire::new(connect_from([127, 0, 0, client], balancer).unwrap());
    wire.send(format!("GET / HTTP/1.1\r\nHost: a.example\r\n{headers}\r\n"));
    let response = wire.response();
    let cookies = response.fields.iter().filter(|(name, _)| name.eq_ignore_ascii_case("set-cookie"));
    let (own, added): (Vec<_>, Vec<_>) = cookies.map(|(_, value)| value.clone()).partition(|value| value == "own=1");
    assert!(own.len() == 1 && added.len() <= 1, "{response:?}");
    (response.text().to_owned(), added.into_iter().next())
}

/// Returns the header with which a browser sends a cookie back.
fn sent_back(set_cookie: &str) -> String {
    format!("Cookie: own=1; {}\r\n", set_cookie.split(';').next().unwrap())
}

/// Returns the attributes of a cookie in lower case.
fn attributes(set_cookie: &str) -> BTreeSet<String> {
    set_cookie.split("; ").skip(1).map(str::to_ascii_lowercase).collect()
}

/// Checks a balancer of the machines a, b and c that trusts the proxy 127.0.0.200. Returns the header for each machine.
fn check_cookies(balancer: SocketAddr) -> Vec<(String, String)> {
    let first_visits: BTreeSet<_> = (1..=40).map(|client| visit(balancer, client, "")).collect();
    assert_eq!(first_visits.len(), 3, "{first_visits:?}");
    let mut headers = Vec::new();
    for (machine, cookie) in first_visits {
        let cookie = cookie.unwrap();
        assert_eq!(attributes(&cookie), ["httponly", "path=/", "samesite=lax"].map(str::to_owned).into());
        for client in 41..50 {
            assert_eq!(visit(balancer, client, &sent_back(&cookie)), (machine.clone(), None));
        }
        headers.push((machine, sent_back(&cookie)));
    }
    for wrong in ["scrimp-web=0123456789abcdef", "scrimp-web=", "scrimp-web=n1", "scrimp-other=0123456789abcdef"] {
        assert_eq!(visit(balancer, 7, &format!("Cookie: {wrong}\r\n")), visit(balancer, 7, ""), "{wrong}");
    }
    let is_secure = |client| visit(balancer, client, "X-Forwarded-Proto: https\r\n").1.unwrap().ends_with("; Secure");
    assert_eq!([is_secure(200), is_secure(7)], [true, false]);
    headers
}

/// Checks that the clients of the first machine, which has stopped, get a new cookie, and that the others stay.
fn check_failover(balancer: SocketAddr, headers: &[(String, String)]) {
    let (machine, cookie) = visit(balancer, 7, &headers[0].1);
    assert_ne!(machine, headers[0].0);
    assert_eq!(visit(balancer, 8, &sent_back(&cookie.unwrap())), (machine, None));
    for (machine, header) in &headers[1..] {
        assert_eq!(visit(balancer, 7, header), (machine.clone(), None));
    }
}

#[test]
fn cookie_names_the_machine_at_each_balancer() {
    let [a, b, c, d, moved] = ["a", "b", "c", "d", "b"].map(origin);
    let proxies =
        [(); 2].map(|()| TestProxy::with(|config| config.trusted_proxies = vec!["127.0.0.200/32".parse().unwrap()]));
    let ports = proxies.each_ref().map(TestProxy::free_port);
    let publish = |at: usize, origins: &[&Origin]| {
        let app =
            |origin: &Origin| with_policy(http_app("web", ports[at], origin.address, &[], "/"), PolicyName::Cookie);
        let nodes: Vec<Node> = (1..).zip(origins).map(|(id, origin)| Node::new(id, vec![app(origin)])).collect();
        proxies[at].publish_and_open(&nodes, ports[at]);
        proxies[at].address(ports[at])
    };
    let headers = check_cookies(publish(0, &[&a, &b, &c]));
    // The other balancer sees a fourth machine and a new port. The first machine refuses connections.
    a.stop_listening();
    let other = publish(1, &[&a, &moved, &c, &d]);
    check_failover(other, &headers);

    // A client of HTTP/2 may send each cookie in a header of its own.
    let mut client = frames::Client::new(proxies[1].connect(ports[1]));
    for (stream, (machine, header)) in [1, 3].into_iter().zip(&headers[1..]) {
        let cookies = [("cookie", "own=1"), ("cookie", header.trim_end().rsplit(' ').next().unwrap())];
        let flags = frames::END_HEADERS | frames::END_STREAM;
        client.send(frames::HEADERS, flags, stream, frames::request("GET", "/", &cookies));
        assert_eq!(client.response(stream).text(), machine.as_str());
    }
}

#[test]
fn cookie_is_secure_over_tls() {
    let (authority, origin) = (Authority::new(), origin("a"));
    let proxy = TestProxy::with(|config| config.certificates = vec![authority.site("a", &["a.example"]).files]);
    let port = proxy.free_port();
    let app = with_policy(http_app("web", port, origin.address, &[], "/"), PolicyName::Cookie);
    proxy.publish_and_open(&[Node::new(1, vec![app])], port);
    let mut client = tls::connect(proxy.address(port), &tls::any_client(), Some("a.example")).unwrap();
    let (head, _) = tls::get(&mut client, "a.example", "/").unwrap();
    assert!(head.contains("; path=/; httponly; samesite=lax; secure\r\n"), "{head}");
}

fn sticky_app(origin: &Origin, listen: u16) -> App {
    with_policy(web("web", origin.port(), listen, &[]), PolicyName::Cookie)
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_sets_and_follows_the_cookie() {
    let (haproxy, listen) = (Haproxy::start(), free_port());
    let origins = ["a", "b", "c"].map(origin);
    let members = (1..).zip(&origins).map(|(id, origin)| member(id, "127.0.0.1", vec![sticky_app(origin, listen)]));
    let offer = pools(members.collect());
    let of_proxy: BTreeSet<String> =
        offer.routes[0].pool.backends.iter().map(|backend| backend.cookie.unwrap().to_string()).collect();
    let mut config = haproxy.config();
    config.lb.trusted_proxies = vec!["127.0.0.200/32".parse().unwrap()];
    let running = Running::start(config, offer);
    await_status(listen, "a.example", "/", 200);
    let balancer = SocketAddr::from(([127, 0, 0, 1], listen));
    let headers = check_cookies(balancer);
    let values = headers.iter().map(|(_, header)| header.trim_end().rsplit('=').next().unwrap().to_owned());
    assert_eq!(values.collect::<BTreeSet<_>>(), of_proxy);
    assert!(!format!("{:?}", running.report()).contains("cookie"), "{:?}", running.report());
}

#[test]
#[ignore = "needs nginx"]
fn nginx_hashes_the_address_and_says_so() {
    let (nginx, listen) = (Nginx::start(), free_port());
    let origins = ["a", "b", "c"].map(origin);
    let members = (1..).zip(&origins).map(|(id, origin)| member(id, "127.0.0.1", vec![sticky_app(origin, listen)]));
    let running = Running::start(nginx.config(TemplateSource::Nginx), pools(members.collect()));
    await_status(listen, "a.example", "/", 200);
    let visits: BTreeSet<_> = (0..6).map(|_| visit(([127, 0, 0, 1], listen).into(), 7, "")).collect();
    assert!(visits.len() == 1 && visits.iter().all(|(_, cookie)| cookie.is_none()), "{visits:?}");
    until_ok("the report names the difference", || match format!("{:?}", running.report()) {
        report if report.contains("application web gets no cookie") => Ok(()),
        report => Err(report),
    });
}
