//! Which application gets a request, and the proxy's own responses if no application can serve it.

use std::io::{Read, Write};
use std::thread;
use std::time::{Duration, Instant};

use scrimp_model::app::AppState;
use scrimp_proxy::Config;
use support::frames::{END_HEADERS, END_STREAM, HEADERS, request};
use support::http_proxy::HttpProxy;
use support::{Node, Origin, TestProxy, closed_address, http_app, promise, tcp_app, until};

use super::GET;

#[test]
fn requests_are_routed_by_host_and_path() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let origins = ["exact", "wildcard", "any", "api", "deep"].map(Origin::named);
    let [exact, wildcard, any, api, deep] = &origins;
    let apps = vec![
        http_app("exact", port, exact.address, &["www.example.com"], "/"),
        http_app("wildcard", port, wildcard.address, &["*.example.com"], "/"),
        http_app("any", port, any.address, &[], "/"),
        http_app("api", port, api.address, &["www.example.com"], "/api"),
        http_app("deep", port, deep.address, &["www.example.com"], "/api/v2"),
    ];
    proxy.publish_and_open(&[Node::new(1, apps)], port);
    let proxy = HttpProxy { proxy, port };
    for (host, path, name) in [
        ("www.example.com", "/", "exact"),
        ("WWW.Example.COM.:8080", "/x?y", "exact"),
        ("www.example.com", "/api", "api"),
        ("www.example.com", "/api/v1?x", "api"),
        ("www.example.com", "/apix", "exact"),
        ("www.example.com", "/api/v2/x", "deep"),
        ("a.b.example.com", "/api", "wildcard"),
        ("example.com", "/", "any"),
        ("[::1]:80", "/", "any"),
        ("127.0.0.1", "/", "any"),
    ] {
        let response = proxy.get_from(host, path);
        assert_eq!((response.status(), response.text()), (200, name), "{host}{path}");
    }
    let absolute = proxy.ask("GET http://www.example.com/api HTTP/1.1\r\nHost: other.example\r\n\r\n");
    assert_eq!(absolute.text(), "api", "the host in the target counts, not the Host header");
}

#[test]
fn client_without_host_gets_the_application_without_domains() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let (site, any) = (Origin::named("site"), Origin::named("any"));
    let site = http_app("site", port, site.address, &["www.example.com"], "/");
    proxy.publish_and_open(&[Node::new(1, vec![site.clone()])], port);
    let proxy = HttpProxy { proxy, port };
    assert_eq!(proxy.ask("GET / HTTP/1.0\r\n\r\n").status(), 404);
    proxy.publish(&[Node::new(1, vec![site, http_app("any", port, any.address, &[], "/")])]);
    until("the new application answers", || proxy.ask("GET / HTTP/1.0\r\n\r\n").text() == "any");
    let named = proxy.ask("GET http://www.example.com/ HTTP/1.0\r\n\r\n");
    assert_eq!(named.text(), "site", "the target may name the host");
}

#[test]
fn nine_hundred_domains_are_routed_within_2_s() {
    let origins = ["a", "b", "c", "d"].map(Origin::named);
    let domains: Vec<String> = (0..900).map(|i| format!("site-{i}.example")).collect();
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let node = |n: usize| {
        let apps = (n..200).step_by(4).map(|i| {
            let names: Vec<&str> = domains.iter().skip(i).step_by(200).map(String::as_str).collect();
            http_app(&format!("app-{i}"), port, origins[n].address, &names, "/")
        });
        Node::new(n as u64 + 1, apps.collect())
    };
    let nodes = [0, 1, 2, 3].map(node);
    let proxy = HttpProxy { proxy, port };
    let start = Instant::now();
    proxy.publish_and_open(&nodes, port);
    let mut wire = proxy.wire();
    for (i, domain) in domains.iter().enumerate() {
        wire.send(format!("GET / HTTP/1.1\r\nHost: {domain}\r\n\r\n"));
        assert_eq!(wire.response().text(), ["a", "b", "c", "d"][i % 4], "{domain}");
    }
    let took = start.elapsed();
    assert_eq!(proxy.get_from("site-900.example", "/").status(), 404);
    promise::time("publishing and requesting 900 domains", took, Duration::from_secs(2));
}

#[test]
fn port_can_change_from_tcp_to_http() {
    let origin = Origin::named("http");
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    let echo = Origin::greeting("t");
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, echo.address)])], port);
    let proxy = HttpProxy { proxy, port };
    proxy.publish(&proxy.nodes(&[origin.address]));
    until("the port serves HTTP", || {
        let mut wire = proxy.wire();
        let _ = wire.stream.write_all(GET.as_bytes());
        wire.head().is_some_and(|head| head.line == "HTTP/1.1 200 OK")
    });
}

#[test]
fn concurrent_clients_get_their_own_responses() {
    let mirror = Origin::mirror();
    let second = Origin::mirror();
    let proxy = HttpProxy::on(TestProxy::new(), &[mirror.address, second.address]);
    thread::scope(|scope| {
        for client in 0..16 {
            let proxy = &proxy;
            scope.spawn(move || {
                let mut wire = proxy.wire();
                for i in 0..100 {
                    let path = format!("/{client}/{i}");
                    let body = "x".repeat(client * i * 3);
                    wire.send(format!(
                        "POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}",
                        body.len()
                    ));
                    let response = wire.response();
                    assert!(response.text().starts_with(&format!("POST {path} ")), "{}", response.text());
                    assert!(response.text().ends_with(&format!("\n\n{body}")));
                }
            });
        }
    });
    assert_eq!(proxy.counters.requests.get(), 1600);
    assert_eq!(proxy.counters.responses[2].get(), 1600);
}

#[test]
fn error_responses_give_the_reason_but_no_address() {
    let proxy = TestProxy::with(|config| config.timeouts.response = Duration::from_millis(200));
    let port = proxy.free_port();
    let silent = Origin::start(|mut stream| while stream.read(&mut [0; 1000]).is_ok_and(|count| count > 0) {});
    let gone = closed_address();
    let apps = |name: &str, at| http_app(name, port, at, &[&format!("{name}.example")], "/");
    let nodes = [
        Node::new(1, vec![apps("empty", closed_address())]).with_state(AppState::Starting),
        Node::new(2, vec![apps("refused", gone), apps("silent", silent.address)]),
    ];
    proxy.publish_and_open(&nodes, port);
    let proxy = HttpProxy { proxy, port };
    let counters = &proxy.counters;
    for (host, status, count) in [
        ("unknown.example", 404, &counters.no_route),
        ("empty.example", 503, &counters.no_backend),
        ("refused.example", 502, &counters.bad_gateway),
        ("silent.example", 504, &counters.gateway_timeout),
    ] {
        let response = proxy.get_from(host, "/");
        assert_eq!(response.status(), status, "{host}");
        assert_eq!(response.field("content-type"), Some("text/plain; charset=utf-8"));
        assert!(response.field("date").is_some());
        assert_eq!(response.field("retry-after"), (status == 503).then_some("1"));
        let text = response.text();
        assert!(text.ends_with('\n') && text.lines().count() == 1 && text.starts_with(&status.to_string()), "{text:?}");
        assert!(!text.contains("127.0.0.1") && !text.contains(&gone.port().to_string()), "{text:?}");
        assert_eq!(count.get(), 1, "{host}");
    }
    assert_eq!((counters.responses[4].get(), counters.responses[5].get()), (1, 3));
}

#[test]
fn browser_gets_a_page_for_people_if_an_application_fails() {
    let accept = |more: &str| format!("GET / HTTP/1.1\r\nHost: a\r\nAccept: text/html,*/*\r\n{more}\r\n");
    let trusts_clients = |config: &mut Config| config.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    let proxy = HttpProxy::with(&[closed_address()], trusts_clients);
    let page = proxy.ask(accept("X-Request-Id: abc-1.2\r\n"));
    assert_eq!((page.status(), page.field("content-type")), (502, Some("text/html; charset=utf-8")));
    let text = page.text();
    assert!(text.contains("<p>The application behind this site could not respond.\n"), "{text}");
    assert!(text.contains("Error 502, request abc-1.2<"), "{text}");
    // A malformed request id could inject text into the error page or the log, so the proxy replaces it.
    let text = proxy.ask("GET / HTTP/1.1\r\nHost: a\r\nX-Request-Id: <b>\r\n\r\n");
    let id = text.text().strip_prefix("502: The application behind this site could not respond. (request ").unwrap();
    assert!(id.len() == 18 && id[..16].bytes().all(|byte| byte.is_ascii_hexdigit()), "{id}");
    // The operator's custom error page, over both versions of HTTP.
    let own = HttpProxy::with(&[closed_address()], |config| {
        let page = |app: Option<&str>, text: &str| (app.map(|app| app.parse().unwrap()), text.into());
        let own = "<p>{status}: {message} Call us and say {request-id}.";
        trusts_clients(config);
        config.error_pages = vec![page(None, "all others"), page(Some("web"), own), page(Some("other"), "other")];
    });
    let expected = "<p>502: The application behind this site could not respond. Call us and say abc.";
    assert_eq!(own.ask(accept("X-Request-Id: abc\r\n")).text(), expected);
    let mut http2 = own.http2_client();
    http2.send(
        HEADERS,
        END_HEADERS | END_STREAM,
        1,
        request("GET", "/", &[("accept", "text/html"), ("x-request-id", "abc")]),
    );
    assert_eq!(http2.response(1).text(), expected);
}

#[test]
fn error_responses_keep_the_connection_open() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    proxy.publish_and_open(&[Node::new(1, vec![http_app("web", port, closed_address(), &["a.example"], "/")])], port);
    let proxy = HttpProxy { proxy, port };
    let mut wire = proxy.wire();
    for _ in 0..3 {
        wire.send("HEAD / HTTP/1.1\r\nHost: b.example\r\n\r\n");
        assert_eq!(wire.head().unwrap().status(), 404);
        wire.send(GET.replace("a.example", "c.example"));
        assert_eq!(wire.response().status(), 404);
    }
}

#[test]
fn error_response_before_the_end_of_a_body_closes_the_connection() {
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    proxy.publish_and_open(&[Node::new(1, vec![http_app("web", port, closed_address(), &["a.example"], "/")])], port);
    let proxy = HttpProxy { proxy, port };
    let mut wire = proxy.wire();
    for body in ["Content-Length: 5\r\n\r\nhello", "Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"] {
        wire.send(format!("POST / HTTP/1.1\r\nHost: b\r\n{body}"));
        let response = wire.response();
        assert_eq!((response.status(), response.field("connection")), (404, None), "{body:?}");
    }
    wire.send("POST / HTTP/1.1\r\nHost: b\r\nContent-Length: 43\r\n\r\nGET / HTTP/1.1\r\nHost: a.example\r\n\r\n");
    let response = wire.response();
    assert_eq!((response.status(), response.field("connection")), (404, Some("close")));
    assert_eq!(wire.rest().unwrap(), b"");
}
