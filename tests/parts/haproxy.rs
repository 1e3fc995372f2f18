//! Generate mode with a real HAProxy: requests, connections, errors, and what the generated file may hold.
//! The end-to-end tests of generate mode change backends under load, and `paths.rs` tests paths.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use scrimp_generate::{BackendTls, Certificate, Config, Generator, TemplateSource};
use scrimp_model::app::{App, Protocol, ProxyProtocol};
use scrimp_pools::pool::Pools;
use support::haproxy::Haproxy;
use support::nginx::*;
use support::{Origin, eventually, free_port, repository, tls, until_ok};

/// Sends a request with these headers. Returns the response in lower case.
fn seen(listen: u16, target: &str, fields: &str) -> String {
    let request = format!("GET {target} HTTP/1.1\r\n{fields}\r\n\r\n");
    Client::connect(listen).unwrap().send(&request).unwrap().body.to_ascii_lowercase()
}

/// Starts a HAProxy with the generated file for `offer`. The template is the built-in one, with `old` replaced by
/// `new`.
fn with_template((old, new): (&str, &str), config: Config, offer: &Pools) -> Haproxy {
    let mut haproxy = Haproxy::prepare();
    let built_in = std::fs::read_to_string(repository("templates/haproxy.cfg.tera")).unwrap();
    assert!(built_in.contains(old));
    let template = haproxy.path("mine.tera");
    std::fs::write(&template, built_in.replace(old, new)).unwrap();
    let config = Config { template: TemplateSource::File(template), target: haproxy.path("scrimp.cfg"), ..config };
    let text = Generator::new(config, Arc::default()).unwrap().render(offer).unwrap();
    std::fs::write(haproxy.path("scrimp.cfg"), text).unwrap();
    haproxy.launch();
    haproxy
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_serves_the_present_backends_of_each_host() {
    let haproxy = Haproxy::start();
    let [a, b, c] = ["a", "b", "c"].map(|name| Origin::raw_mirror(name, "127.0.0.1:0"));
    let listen = free_port();
    let offer = |number, origin: &Origin, domains: &[&str]| {
        member(number, "127.0.0.1", vec![web("web", origin.port(), listen, domains)])
    };
    let site = ["example.com", "*.example.com"];
    let deep = offer(3, &c, &["*.deep.example.com"]);
    let running = Running::start(haproxy.config(), pools(vec![offer(1, &a, &site), offer(2, &b, &site), deep.clone()]));
    await_origins(listen, "example.com", "/", &["a", "b"]);
    await_origins(listen, "www.Example.com.", "/", &["a", "b"]);
    await_origins(listen, &format!("x.deep.example.com:{listen}"), "/", &["c"]);
    assert_eq!(get(listen, "example.org", "/").unwrap().status, 404);

    // A draining backend gets no requests. If there is no other backend, clients get a 503 that asks them to retry.
    running.publish(pools(vec![draining(offer(1, &a, &site)), offer(2, &b, &site), deep.clone()]));
    await_origins(listen, "example.com", "/", &["b"]);
    running.publish(pools(vec![draining(offer(2, &b, &site)), deep]));
    let response = await_status(listen, "example.com", "/", 503);
    assert_eq!(response.headers.get("retry-after").map(String::as_str), Some("5"));
    await_origins(listen, "x.deep.example.com", "/", &["c"]);
    assert_eq!(running.report().error, None, "{}", haproxy.log());
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_replaces_forwarded_fields_and_refuses_upgrades_to_http2() {
    let (haproxy, origin, listen) = (Haproxy::start(), Origin::raw_mirror("a", "127.0.0.1:0"), free_port());
    let offer = pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &[])])]);
    let _running = Running::start(haproxy.config(), offer);
    await_origins(listen, "example.com", "/", &["a"]);
    let forged = "Host: example.com\r\nX-Forwarded-For: 1.2.3.4\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Port: 1\r\n\
                  X-Forwarded-Host: evil.example\r\nForwarded: for=1.2.3.4\r\nProxy: evil:1";
    let text = seen(listen, "http://example.com/x?y", forged);
    for expected in ["get /x?y http/1.1\r\n", "x-forwarded-for: 127.0.0.1\r\n", "x-forwarded-proto: http\r\n"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!["1.2.3.4", "evil", "forwarded-port"].iter().any(|part| text.contains(part)), "{text}");

    let answer = get(listen, "example.com", "/").unwrap();
    let id = answer.headers.get("x-request-id").unwrap();
    assert!(answer.body.to_ascii_lowercase().contains(&format!("x-request-id: {id}\r\n")), "{id}: {answer:?}");

    let text = seen(listen, "/", "Host: a.example\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c");
    assert!(!text.contains("h2c") && !text.contains("upgrade: "), "{text}");
    let key = "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    let text = seen(
        listen,
        "/",
        &format!("Host: a.example\r\nConnection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n{key}"),
    );
    assert!(text.contains("upgrade: websocket\r\n") && text.contains("connection: upgrade\r\n"), "{text}");
    let text = seen(listen, "/", "Host: a.example\r\nConnection: upgrade\r\nUpgrade: SPDY/3.1");
    assert!(text.contains("upgrade: spdy/3.1\r\n"), "{text}");
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_forwards_tcp_by_server_name_and_sends_the_proxy_protocol() {
    let (haproxy, authority) = (Haproxy::start(), tls::Authority::new());
    let sites = ["one", "two"].map(|name| authority.site(name, &["x.example"]));
    let [by_name, listen, empty] = [(); 3].map(|()| free_port());
    let served = |at: usize| {
        let (listener, config) = (TcpListener::bind("127.0.0.1:0").unwrap(), sites[at].server());
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let mut stream = tls::accept(stream, &config);
                let _ = stream.write_all(b"hello").and_then(|()| stream.flush());
            }
        });
        port
    };
    // Sends back all bytes up to the client's greeting. A close before the greeting would cause a reset.
    let mirror = Origin::start(|mut stream| {
        let (mut bytes, mut byte) = (Vec::new(), [0]);
        while !bytes.ends_with(b"hello") && stream.read_exact(&mut byte).is_ok() {
            bytes.extend(byte);
        }
        let _ = stream.write_all(&bytes);
    });
    let named = |name: &str, at: usize, domain: &str| App {
        domains: vec![domain.parse().unwrap()],
        ..app(name, Protocol::Tcp, served(at), by_name)
    };
    let mut plain = app("db", Protocol::Tcp, mirror.port(), listen);
    plain.settings_mut().proxy_protocol = Some(ProxyProtocol::V1);
    let dns = app("dns", Protocol::Udp, 5353, 5300);
    let apps = vec![named("one", 0, "news.example"), named("two", 1, "*.example"), plain, dns];
    let members =
        vec![member(1, "127.0.0.1", apps), draining(member(2, "127.0.0.2", vec![app("mq", Protocol::Tcp, 1, empty)]))];
    let running = Running::start(haproxy.config(), pools(members));
    running.await_reloads(1);
    let leaf = |name: &str| {
        let address = ([127, 0, 0, 1], by_name).into();
        tls::connect(address, &tls::any_client(), Some(name)).map(|stream| tls::leaf(&stream))
    };
    assert_eq!(leaf("news.example").unwrap(), sites[0].leaf);
    assert_eq!(leaf("x.y.example").unwrap(), sites[1].leaf);
    assert!(leaf("unknown.test").is_err());

    let exchange = |port: u16| {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let source = stream.local_addr().unwrap().port();
        let mut text = String::new();
        let _ = stream.write_all(b"hello").and_then(|()| stream.read_to_string(&mut text));
        (source, text)
    };
    let (source, text) = exchange(listen);
    assert!(text.starts_with(&format!("PROXY TCP4 127.0.0.1 127.0.0.1 {source} {listen}\r\n")), "{text}");
    assert_eq!(exchange(empty).1, "", "no backend is ready");
    // Poll, because the generator publishes its report only after the reload.
    until_ok("a warning", || match &running.report().warnings[..] {
        [warning] if warning.to_string().contains("UDP port 5300 of application dns is not served") => Ok(()),
        other => Err(other.to_vec()),
    });
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_uses_the_configured_certificates() {
    let (haproxy, authority) = (Haproxy::start(), tls::Authority::new());
    let [first, second] = ["first", "second"].map(|name| authority.site(name, &[&format!("{name}.example")]));
    let beside = |files: &Certificate| Path::new(&format!("{}.key", files.chain.display())).to_owned();
    let certificates = vec![first.files.clone(), second.files.clone()];
    let config = Config { certificates, ..haproxy.config() };
    let reason = Generator::new(config.clone(), Arc::default()).unwrap_err().to_string();
    let link = format!("ln -s {} {}", first.files.key.display(), beside(&first.files).display());
    assert!(reason.contains(&link), "{reason}");
    for files in [&first.files, &second.files] {
        std::os::unix::fs::symlink(&files.key, beside(files)).unwrap();
    }

    // The backend speaks TLS too. HAProxy accepts only a certificate for the backend's name.
    let backend = |site: &tls::TestCertificate| {
        let (listener, config) = (TcpListener::bind("127.0.0.1:0").unwrap(), site.server());
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let mut stream = tls::accept(stream, &config);
                while tls::read_head(&mut stream).is_ok() {
                    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
                }
            }
        });
        port
    };
    let listen = free_port();
    let https = |name: &str, site| App {
        protocol: Protocol::Https,
        ..web(name, backend(site), listen, &[&format!("{name}.example")])
    };
    let offer = pools(vec![member(1, "127.0.0.1", vec![https("first", &first), https("second", &first)])]);
    let (http, tls_port) = (free_port(), free_port());
    let listen_text = ":{{ port.listen }}";
    let other = format!(
        ":{{% if port.listen == 80 %}}{http}{{% elif port.listen == 443 %}}{tls_port}{{% else %}}{{{{ port.listen }}}}{{% endif %}}"
    );
    let backend_tls = BackendTls { ca: Some(authority.file()), ..BackendTls::default() };
    let haproxy = with_template((listen_text, &other), Config { backend_tls, ..config }, &offer);
    let connect = |name: &str| tls::connect(([127, 0, 0, 1], listen).into(), &tls::any_client(), Some(name));
    until_ok("it serves", || connect("first.example").map(drop).map_err(|error| (error.kind(), haproxy.log())));
    let answer = |name: &str| {
        let mut stream = connect(name).unwrap();
        let head = tls::ask(&mut stream, &format!("GET / HTTP/1.1\r\nhost: {name}\r\n\r\n")).unwrap().0;
        (tls::leaf(&stream), head.split(' ').nth(1).unwrap().to_owned())
    };
    assert_eq!(answer("first.example"), (first.leaf.clone(), "200".to_owned()));
    assert_eq!(answer("second.example"), (second.leaf.clone(), "503".to_owned()));
    let moved = await_status(http, "first.example", "/x?y", 301);
    assert_eq!(moved.headers["location"], "https://first.example/x?y");
}

#[test]
#[ignore = "needs haproxy"]
fn refused_configuration_leaves_the_last_one_in_use() {
    let (haproxy, origin) = (Haproxy::start(), Origin::raw_mirror("a", "127.0.0.1:0"));
    let (good, taken) = (free_port(), TcpListener::bind("0.0.0.0:0").unwrap());
    let offer = |listen| pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &["a.example"])])]);
    let running = Running::start(haproxy.config(), offer(good));
    await_origins(good, "a.example", "/", &["a"]);
    running.await_reloads(1);
    let target = haproxy.path("scrimp.cfg");
    let old = std::fs::read(&target).unwrap();
    let assert_unchanged = || {
        assert_eq!(get(good, "a.example", "/").unwrap().origin(), "a");
        // Poll, because each retry can put the new file in place for some seconds.
        eventually("the old file is in place", || std::fs::read(&target).unwrap() == old);
    };

    // HAProxy's configuration check accepts a port that another program uses, so only the reload fails.
    running.publish(offer(taken.local_addr().unwrap().port()));
    running.await_error("HAProxy received the reload signal but kept its old configuration");
    assert_unchanged();

    // HAProxy would accept two frontends with the same port, so the generator must detect the conflict itself.
    let main = haproxy.path("haproxy.cfg");
    let right = std::fs::read_to_string(&main).unwrap();
    let next = free_port();
    std::fs::write(&main, format!("{right}frontend mine\n    mode http\n    timeout client 1s\n    bind :{next}\n"))
        .unwrap();
    running.publish(offer(next));
    running.await_error(&format!("haproxy.cfg:8 opens port {next}"));
    std::fs::write(&main, format!("{right}nonsense\n")).unwrap();
    running.publish(offer(next));
    let error = running.await_error("nonsense");
    assert!(error.contains("haproxy.cfg:5]") && !error.contains("[NOTICE]"), "{error}");
    assert_unchanged();

    std::fs::write(&main, right).unwrap();
    await_origins(next, "a.example", "/", &["a"]);
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_that_does_not_load_the_file_is_reported() {
    let (mut haproxy, listen) = (Haproxy::prepare(), free_port());
    let origin = Origin::raw_mirror("a", "127.0.0.1:0");
    let offer = pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &["a.example"])])]);
    let running = Running::start(haproxy.config(), offer);
    running.await_error(&haproxy.path("scrimp.cfg").display().to_string());
    haproxy.launch();
    await_origins(listen, "a.example", "/", &["a"]);
    until_ok("the report is clean", || running.report().error.map_or(Ok(()), Err));
}

#[test]
#[ignore = "needs haproxy"]
fn pauses_of_a_response_are_not_cut() {
    // Responds in two parts. The delay before each part is longer than the client timeout.
    let origin = Origin::start(|mut stream| {
        let mut bytes = [0; 1000];
        while let Ok(1..) = stream.read(&mut bytes) {
            for part in ["HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na", "b"] {
                std::thread::sleep(Duration::from_millis(700));
                let _ = stream.write_all(part.as_bytes());
            }
        }
    });
    let listen = free_port();
    let offer = pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &[])])]);
    let config = Haproxy::prepare().config();
    let _haproxy =
        with_template(("timeout client {{ timeouts.body_progress }}ms", "timeout client 200ms"), config, &offer);
    assert_eq!(await_status(listen, "a.example", "/", 200).body, "ab");
}
