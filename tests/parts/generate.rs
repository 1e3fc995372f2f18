//! Generate mode inside the test process, with a real nginx: generated files, reloads, and requests during changes.

mod keys;
mod kill;
mod oracle;

use std::collections::BTreeMap;
use std::io::{BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::num::{NonZeroU32, NonZeroU64};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use proptest::prelude::*;
use rcgen::DnType;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use scrimp_generate::certificate::CertificateNames;
use scrimp_generate::nginx::{Block, check_alone};
use scrimp_generate::variables::Environment;
use scrimp_generate::{BackendTls, Certificate, Config, Generator, Model, Template, TemplateSource};
use scrimp_model::app::{App, AppLimits, AppSettings, AppState, Offer, PolicyName, Protocol};
use scrimp_model::certificate::{CertificateName, Managed, ManagedCertificate};
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Roster};
use scrimp_model::name::Weight;
use scrimp_pools::pool::{ListedApp, ListedBackend, PoolInputs, Pools, SecureHosts};
use scrimp_report::GenerateReport;
use support::nginx::*;
use support::{Origin, PATIENCE, eventually, free_port, require, short_or_full, tls, until_ok};

fn render(source: &TemplateSource, pools: &Pools) -> String {
    let environment = Environment { ipv6: true, ..environment() };
    Template::load(source).unwrap().render(&Model::new(pools, &environment).unwrap()).unwrap()
}

/// Describes a machine with certificate authorities, but without IPv6 and own certificates.
fn environment() -> Environment {
    let backend_tls = BackendTls { ca: Some("/etc/ssl/certs/ca-certificates.crt".into()), ..BackendTls::default() };
    Environment { backend_tls, ..Environment::default() }
}

// ---- requests through nginx -----------------------------------------------------------------------------------------

#[test]
#[ignore = "needs nginx"]
fn requests_reach_exactly_the_present_backends() {
    let nginx = Nginx::start();
    let (a, b, c) = (
        Origin::raw_mirror("a", "127.0.0.1:0"),
        Origin::raw_mirror("b", "127.0.0.2:0"),
        Origin::raw_mirror("c", "127.0.0.3:0"),
    );
    let listen = free_port();
    let offer = |number, origin: &Origin, domains: &[&str]| {
        member(number, &origin.ip(), vec![web("web", origin.port(), listen, domains)])
    };
    let site = ["example.com", "*.example.com"];
    let running =
        Running::start(nginx.config(TemplateSource::Nginx), pools(vec![offer(1, &a, &site), offer(2, &b, &site)]));
    await_origins(listen, "example.com", "/", &["a", "b"]);
    await_origins(listen, "deep.www.example.com", "/", &["a", "b"]);
    assert_eq!(get(listen, "example.org", "/").unwrap().status, 404);

    // One backend joins, then another leaves.
    running.publish(pools(vec![offer(1, &a, &site), offer(2, &b, &site), offer(3, &c, &site)]));
    await_origins(listen, "example.com", "/", &["a", "b", "c"]);
    running.publish(pools(vec![offer(2, &b, &site), offer(3, &c, &site)]));
    await_origins(listen, "example.com", "/", &["b", "c"]);

    // During a rolling change of domains, each backend serves the hosts that it offers.
    running.publish(pools(vec![offer(2, &b, &site), offer(3, &c, &["example.net"])]));
    await_origins(listen, "example.net", "/", &["c"]);
    await_origins(listen, "example.com", "/", &["b"]);

    // The last backend of a host is suspected. It still gets requests as a last resort.
    running.await_reloads(4);
    let before = running.counters.reloads.get();
    for (state, reach) in [(MemberState::Alive, Reach::Silent), (MemberState::Suspect, Reach::Silent)] {
        let renders = running.counters.renders.get();
        let doubted = Member { state, reach, ..offer(2, &b, &site) };
        running.publish(pools(vec![doubted, offer(3, &c, &["example.net"])]));
        until_ok("it is rendered", || match running.counters.renders.get() {
            count if count > renders => Ok(()),
            count => Err(count),
        });
        await_origins(listen, "example.com", "/", &["b"]);
    }
    assert_eq!(running.counters.reloads.get(), before, "the file did not change");

    // The suspected backend drains, so clients get a 503 that asks them to retry.
    running.publish(pools(vec![draining(offer(2, &b, &site)), offer(3, &c, &["example.net"])]));
    let response = await_status(listen, "example.com", "/", 503);
    assert_eq!(response.headers.get("retry-after").map(String::as_str), Some("5"));
    await_origins(listen, "example.net", "/", &["c"]);
    assert_eq!(running.report().error, None);
}

#[test]
#[ignore = "needs nginx"]
fn paths_match_whole_segments_and_fall_back_to_wildcards() {
    let nginx = Nginx::start();
    let origins: Vec<Origin> =
        ["root", "api", "wild", "any"].iter().map(|name| Origin::raw_mirror(name, "127.0.0.1:0")).collect();
    let listen = free_port();
    let on = |at: usize, name: &str, path: &str, domains: &[&str]| {
        member(at as u64, "127.0.0.1", vec![at_path(web(name, origins[at].port(), listen, domains), path)])
    };
    let all = pools(vec![
        on(0, "root", "/site", &["www.example.com"]),
        on(1, "api", "/site/api/", &["www.example.com"]),
        on(2, "wild", "/wild", &["*.example.com"]),
        on(3, "any", "/", &[]),
    ]);
    let _running = Running::start(nginx.config(TemplateSource::Nginx), all);
    await_origins(listen, "www.example.com", "/site", &["root"]);
    for (host, path, expected) in [
        ("www.example.com", "/site/", "root"),
        ("www.example.com", "/site/x?y=/site/api", "root"),
        ("www.example.com", "/site/api", "api"),
        ("www.example.com", "/site/api/", "api"),
        ("www.example.com", "/site/api/x/y", "api"),
        ("www.example.com", "/site/apix", "root"),
        ("www.example.com", "/sitex", "any"),
        ("www.example.com", "/wild/x", "wild"),
        ("other.example.com", "/wild", "wild"),
        ("other.example.com", "/site", "any"),
        ("example.org", "/anything", "any"),
    ] {
        let response = get(listen, host, path).unwrap();
        assert_eq!((response.status, response.origin()), (200, expected), "{host}{path}");
        assert!(response.body.contains(&format!("GET {path} HTTP/1.1")), "{path} arrives as {}", response.body);
    }
}

#[test]
#[ignore = "needs nginx"]
fn clients_cannot_forge_forwarded_headers() {
    let nginx = Nginx::start();
    let origin = Origin::raw_mirror("a", "127.0.0.1:0");
    let listen = free_port();
    let all = pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &["example.com"])])]);
    let _running = Running::start(nginx.config(TemplateSource::Nginx), all);
    await_origins(listen, "example.com", "/", &["a"]);
    let heads = |request: &str| Client::connect(listen).unwrap().send(request).unwrap().body.to_ascii_lowercase();

    let forged = format!(
        "GET / HTTP/1.1\r\nHost: Example.com:{listen}\r\nX-Forwarded-For: 1.2.3.4\r\nX-Forwarded-Proto: https\r\n\
         X-Forwarded-Host: evil.example\r\nForwarded: for=1.2.3.4\r\nProxy: evil:1\r\n\r\n"
    );
    let seen = heads(&forged);
    assert!(seen.contains(&format!("host: example.com:{listen}\r\n")), "{seen}");
    assert!(seen.contains("x-forwarded-for: 127.0.0.1\r\n") && seen.contains("x-forwarded-proto: http\r\n"), "{seen}");
    assert!(!seen.contains("1.2.3.4") && !seen.contains("evil"), "{seen}");

    // The backend sees the host by which the request was routed.
    let seen = heads("GET http://example.com/ HTTP/1.1\r\nHost: evil.example\r\n\r\n");
    assert!(seen.contains("host: example.com\r\n") && !seen.contains("evil"), "{seen}");

    let seen = heads("GET / HTTP/1.1\r\nHost: example.com\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
    assert!(seen.contains("upgrade: websocket\r\n") && seen.contains("connection: upgrade\r\n"), "{seen}");
    let seen = heads("GET / HTTP/1.1\r\nHost: example.com\r\n\r\n");
    assert!(!seen.contains("connection:") && !seen.contains("upgrade"), "{seen}");
}

#[test]
#[ignore = "needs nginx"]
fn upgrades_to_other_protocols_are_forwarded() {
    let nginx = Nginx::start();
    let origin = Origin::raw_mirror("a", "127.0.0.1:0");
    let listen = free_port();
    let all = pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &["example.com"])])]);
    let _running = Running::start(nginx.config(TemplateSource::Nginx), all);
    await_origins(listen, "example.com", "/", &["a"]);
    let seen = |fields: &str| {
        let request = format!("GET / HTTP/1.1\r\nHost: example.com\r\n{fields}\r\n\r\n");
        let seen = Client::connect(listen).unwrap().send(&request).unwrap().body.to_ascii_lowercase();
        (seen.contains("upgrade: websocket\r\n"), seen.contains("connection: upgrade\r\n"), seen.contains("h2c"))
    };
    for fields in ["Connection: keep-alive, Upgrade\r\nUpgrade: WebSocket", "Connection: upgrade\r\nUpgrade: websocket"]
    {
        assert_eq!(seen(fields), (true, true, false), "{fields}");
    }
    for protocols in ["h2c", "H2C", "websocket, h2c", "h2c, websocket", "websocket,h2c", "h3", "TLS/1.2", "HTTP/2.0"] {
        let fields = format!("Connection: Upgrade, HTTP2-Settings\r\nUpgrade: {protocols}");
        assert_eq!(seen(&fields), (false, false, false), "{protocols}");
    }
    assert_eq!(seen("Upgrade: websocket"), (false, false, false));
    let seen = |more: &str| {
        let request =
            format!("GET / HTTP/1.1\r\nHost: example.com\r\nConnection: upgrade\r\nUpgrade: SPDY/3.1\r\n{more}");
        Client::connect(listen).unwrap().send(&request).unwrap().body.to_ascii_lowercase()
    };
    let text = seen("\r\n");
    assert!(text.contains("upgrade: spdy/3.1\r\n") && text.contains("connection: upgrade\r\n"), "{text}");
    // An upgrade request with a body must close the backend connection: the backend could read the body as the next
    // request.
    let text = seen("Content-Length: 1\r\n\r\nx");
    assert!(text.contains("connection: close\r\n"), "{text}");
}

/// Starts an HTTPS server that responds to every request, and returns its port.
fn https_origin(site: &tls::TestCertificate) -> u16 {
    let (listener, config) = (TcpListener::bind("127.0.0.1:0").unwrap(), site.server());
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let mut stream = tls::accept(stream, &config);
            std::thread::spawn(move || {
                while tls::read_head(&mut stream).is_ok() {
                    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
                }
            });
        }
    });
    port
}

#[test]
#[ignore = "needs nginx"]
fn certificates_of_https_backends_are_verified() {
    let (ours, other) = (tls::Authority::new(), tls::Authority::new());
    let listed = ours.self_signed("listed", &["listed.example"]);
    // The domain of each application is `NAME.example`. `node` has only a wildcard domain, so nginx verifies the node's
    // name instead.
    let apps = [
        ("right", ours.site("right", &["right.example"])),
        ("wrong", ours.site("wrong", &["all.example"])),
        ("address", ours.site("address", &["127.0.0.1"])),
        ("foreign", other.site("foreign", &["foreign.example"])),
        ("unlisted", ours.self_signed("unlisted", &["unlisted.example"])),
        ("listed", listed.clone()),
        ("node", ours.site("node", &["node-1"])),
    ];
    let ports = apps.each_ref().map(|(_, site)| https_origin(site));
    let accepted = |apps: &[(&'static str, _)], backend_tls: BackendTls| {
        let (nginx, listen) = (Nginx::start(), free_port());
        let offered = apps.iter().zip(ports).map(|((name, _), port)| {
            let domain = if *name == "node" { "*.node.example".to_owned() } else { format!("{name}.example") };
            App { protocol: Protocol::Https, ..web(name, port, listen, &[&domain]) }
        });
        let config = Config { backend_tls, ..nginx.config(TemplateSource::Nginx) };
        let running = Running::start(config, pools(vec![member(1, "127.0.0.1", offered.collect())]));
        running.await_reloads(1);
        let status =
            |name: &str| get(listen, &format!("{name}.example").replace("node.", "a.node."), "/").unwrap().status;
        let results = apps.iter().map(|(name, _)| (*name, status(name)));
        assert!(results.clone().all(|(_, status)| [200, 502].contains(&status)), "{:?}", results.collect::<Vec<_>>());
        results.filter(|(_, status)| *status == 200).map(|(name, _)| name).collect::<Vec<_>>()
    };
    let pem = |path: &Path| std::fs::read_to_string(path).unwrap();
    let ca = Some(ours.write("ca.pem", &(pem(&ours.file()) + &pem(&listed.files.chain))));
    let default = BackendTls::default;
    assert_eq!(accepted(&apps, BackendTls { ca: ca.clone(), ..default() }), ["right", "listed", "node"]);
    // Test the default CAs with only one application: nginx parses all CAs of the machine again for each location,
    // which is slow.
    assert_eq!(accepted(&apps[..1], default()), [""; 0], "no CA of this machine signed it");
    let server_name = Some("all.example".parse().unwrap());
    assert_eq!(accepted(&apps, BackendTls { ca, server_name, ..default() }), ["wrong"]);
    assert_eq!(accepted(&apps, BackendTls { verify: false, ..default() }), apps.each_ref().map(|(name, _)| *name));
}

#[test]
#[ignore = "needs nginx"]
fn tls_backends_need_the_name_of_their_node() {
    let authority = tls::Authority::new();
    let names = ["node-1", "node-2", "node-9"];
    let serve = |name: &'static str| {
        let (listener, config) = (TcpListener::bind("127.0.0.1:0").unwrap(), authority.site(name, &[name]).server());
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let mut stream = tls::accept(stream, &config);
                let _ = stream.write_all(name.as_bytes()).and_then(|()| stream.flush());
            }
        });
        port
    };
    let (nginx, listen) = (Nginx::start(), free_port());
    let offer = |(number, name)| member(number, "127.0.0.1", vec![app("db", Protocol::Tls, serve(name), listen)]);
    let backend_tls = BackendTls { ca: Some(authority.file()), ..BackendTls::default() };
    let config = Config { backend_tls, ..nginx.config(TemplateSource::NginxStream) };
    let running = Running::start(config, pools((1..).zip(names).map(offer).collect()));
    running.await_reloads(1);
    let ask = |_| {
        let mut text = String::new();
        TcpStream::connect(("127.0.0.1", listen)).unwrap().read_to_string(&mut text).unwrap();
        text
    };
    let seen: std::collections::BTreeSet<String> = (0..12).map(ask).collect();
    assert_eq!(
        seen.into_iter().collect::<Vec<_>>(),
        ["node-1", "node-2"],
        "node-3 has the certificate of another node"
    );
}

#[test]
#[ignore = "needs nginx"]
fn settings_that_a_template_ignores_are_refused() {
    let (nginx, authority) = (Nginx::prepare(), tls::Authority::new());
    let refusal = |template: TemplateSource, backend_tls: BackendTls| {
        let config = Config { backend_tls, ..nginx.config(template) };
        Generator::new(config, Arc::default()).unwrap_err().to_string()
    };
    let with_ca = |ca: &Path| BackendTls { ca: Some(ca.to_owned()), ..BackendTls::default() };
    let leaf = authority.site("leaf", &["a.example"]).files;
    for template in [TemplateSource::Nginx, TemplateSource::NginxStream] {
        let reason = refusal(template.clone(), with_ca(&leaf.chain));
        assert!(reason.contains("lb.backend-tls.ca") && reason.contains("add that CA's certificate"), "{reason}");
        let reason = refusal(template, with_ca(&leaf.key));
        assert!(reason.contains("holds no certificates") && reason.contains("lb.backend-tls.ca"), "{reason}");
    }
    let path = nginx.directory.path().join("mine.tera");
    std::fs::write(&path, "{% for pool in pools %}# {{ pool.name }}\n{% endfor %}").unwrap();
    let mine = || TemplateSource::File(path.clone());
    for (key, backend_tls) in [
        ("ca", with_ca(&authority.file())),
        ("server-name", BackendTls { server_name: Some("a.example".parse().unwrap()), ..BackendTls::default() }),
        ("verify", BackendTls { verify: false, ..BackendTls::default() }),
    ] {
        let reason = refusal(mine(), backend_tls);
        assert!(reason.contains("mine.tera") && reason.contains(&format!("lb.backend-tls.{key}")), "{reason}");
    }
    Generator::new(nginx.config(mine()), Arc::default()).unwrap();
}

#[test]
#[ignore = "needs nginx"]
fn pages_are_not_compressed_over_tls() {
    let (nginx, authority) = (Nginx::start(), tls::Authority::new());
    let site = authority.site("site", &["a.example"]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            let _ = tls::read_head(&mut stream);
            let page = "secret".repeat(1000);
            let head = format!("HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {}\r\n\r\n", page.len());
            let _ = stream.write_all((head + &page).as_bytes());
        }
    });
    let listen = free_port();
    let config =
        Config { certificates: vec![site.files], ..nginx.config(nginx.template_with_ports(free_port(), free_port())) };
    let offered = pools(vec![member(1, "127.0.0.1", vec![web("web", port, listen, &["a.example"])])]);
    let _running = Running::start(config, offered);
    let connect = || tls::connect(([127, 0, 0, 1], listen).into(), &tls::any_client(), Some("a.example"));
    until_ok("it serves", || connect().map(drop).map_err(|error| error.kind()));
    let mut stream = connect().unwrap();
    let request = "GET / HTTP/1.1\r\nhost: a.example\r\naccept-encoding: gzip\r\n\r\n";
    let (head, page) = tls::ask(&mut stream, request).unwrap();
    assert!(head.starts_with("http/1.1 200") && !head.contains("content-encoding"), "{head}");
    assert_eq!(page.len(), 6000);
}

#[test]
fn limits_of_an_application_are_written() {
    let limits = AppLimits {
        connections: NonZeroU32::new(7),
        connection_bandwidth: NonZeroU64::new(1_000_000),
        ..AppLimits::default()
    };
    let mut app = web("web", 8080, 80, &["a.example"]);
    app.settings_mut().limits = limits;
    let pools = pools(vec![member(1, "10.0.0.1", vec![app])]);
    let text = render(&TemplateSource::Nginx, &pools);
    assert!(text.contains(" max_conns=7 ") && text.contains("limit_rate 1000000;"), "{text}");
    let text = render(&TemplateSource::Haproxy, &pools);
    assert!(text.contains(" maxconn 7\n"), "{text}");
}

#[test]
#[ignore = "needs nginx"]
fn no_request_fails_while_backends_change() {
    let nginx = Nginx::start();
    let origins: Vec<Origin> = (0..4).map(|i| Origin::raw_mirror("ok", &format!("127.0.0.{}:0", i + 1))).collect();
    let listen = free_port();
    let with = |gone: usize| {
        let stay = origins.iter().enumerate().filter(|(at, _)| *at != gone);
        pools(
            stay.map(|(at, o)| member(at as u64, &o.ip(), vec![web("web", o.port(), listen, &["a.example"])]))
                .collect(),
        )
    };
    let running = Running::start(nginx.config(TemplateSource::Nginx), with(0));
    await_origins(listen, "a.example", "/", &["ok"]);
    running.await_reloads(1);

    let pause = || std::thread::sleep(Duration::from_millis(short_or_full(5, 0)));
    let (stop, fresh, kept) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let fresh_load = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let response = get(listen, "a.example", "/").unwrap();
                assert_eq!((response.status, response.origin()), (200, "ok"));
                fresh.fetch_add(1, Ordering::Relaxed);
                pause();
            }
        });
        let kept_load = scope.spawn(|| {
            let mut client = Client::connect(listen).unwrap();
            while !stop.load(Ordering::Relaxed) {
                let response = client.get("a.example", "/").or_else(|error| {
                    // nginx closes idle connections when it reloads. Clients then open a new one.
                    let ended = [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset, ErrorKind::BrokenPipe];
                    assert!(ended.contains(&error.kind()), "{error}");
                    client = Client::connect(listen)?;
                    client.get("a.example", "/")
                });
                let response = response.unwrap();
                assert_eq!((response.status, response.origin()), (200, "ok"));
                kept.fetch_add(1, Ordering::Relaxed);
                pause();
            }
        });
        let first = running.counters.reloads.get();
        for change in 1..=10 {
            running.publish(with(change % origins.len()));
            running.await_reloads(first + change as u64);
        }
        eventually("each client has sent over 100 requests", || {
            fresh.load(Ordering::Relaxed) > 100 && kept.load(Ordering::Relaxed) > 100
        });
        stop.store(true, Ordering::Relaxed);
        fresh_load.join().unwrap();
        kept_load.join().unwrap();
    });
    assert_eq!((running.counters.failures.get(), running.report().error), (0, None));
}

#[test]
#[ignore = "needs nginx"]
fn ipv6_backends_are_in_brackets_and_reachable() {
    let listen = free_port();
    let text = render(
        &TemplateSource::Nginx,
        &pools(vec![
            member(1, "2001:db8::7", vec![web("web", 8080, listen, &["a.example"])]),
            member(2, "::ffff:192.0.2.1", vec![web("web", 8080, listen, &["a.example"])]),
        ]),
    );
    assert!(text.contains("server [2001:db8::7]:8080 ") && text.contains("server 192.0.2.1:8080 "), "{text}");

    let nginx = Nginx::start();
    let origin = Origin::raw_mirror("six", "[::1]:0");
    let all = pools(vec![member(1, "::1", vec![web("web", origin.port(), listen, &["a.example"])])]);
    let _running = Running::start(nginx.config(TemplateSource::Nginx), all);
    await_origins(listen, "a.example", "/", &["six"]);
    let mut six = TcpStream::connect(("::1", listen)).unwrap();
    six.write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n").unwrap();
    assert_eq!(read_response(&mut BufReader::new(six)).unwrap().origin(), "six");
}

#[test]
#[ignore = "needs nginx"]
fn same_application_name_can_have_different_routes() {
    let nginx = Nginx::start();
    let (a, b) = (Origin::raw_mirror("a", "127.0.0.1:0"), Origin::raw_mirror("b", "127.0.0.2:0"));
    let (one, two) = (free_port(), free_port());
    let all = pools(vec![
        member(1, &a.ip(), vec![web("web", a.port(), one, &["a.example"])]),
        member(2, &b.ip(), vec![at_path(web("web", b.port(), one, &["a.example", "b.example"]), "/b")]),
        member(3, &b.ip(), vec![web("web", b.port(), two, &["a.example"])]),
    ]);
    let _running = Running::start(nginx.config(TemplateSource::Nginx), all);
    await_origins(one, "a.example", "/", &["a"]);
    await_origins(one, "a.example", "/b", &["b"]);
    await_origins(one, "b.example", "/b/c", &["b"]);
    await_origins(two, "a.example", "/", &["b"]);
    assert_eq!(get(one, "b.example", "/").unwrap().status, 404);
}

#[test]
#[ignore = "needs nginx and openssl"]
fn with_certificates_http_redirects_to_https() {
    let mut nginx = Nginx::prepare();
    let make = |name: &str, names: &str| {
        let file = |kind: &str| nginx.directory.path().join(format!("{name}.{kind}"));
        let certificate = Certificate { chain: file("pem"), key: file("key") };
        let status = require::command("openssl")
            .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"])
            .args(["-days", "2", "-subj", &format!("/CN={name}"), "-addext", &format!("subjectAltName={names}")])
            .arg("-keyout")
            .arg(&certificate.key)
            .arg("-out")
            .arg(&certificate.chain)
            .stderr(Stdio::null())
            .status();
        assert!(status.unwrap().success(), "openssl makes a certificate");
        certificate
    };
    let certificates = vec![make("first", "DNS:first.example"), make("second", "DNS:*.second.example")];
    let (http, https) = (free_port(), free_port());
    let config = Config { certificates, ..nginx.config(nginx.template_with_ports(http, https)) };
    nginx.launch();
    let running = Running::start(config, Pools::default());
    // Without applications, port 80 redirects and port 443 responds with 503.
    let moved = await_status(http, "www.second.example", "/x?y", 301);
    assert_eq!(moved.headers["location"], "https://www.second.example/x?y");
    assert_eq!(tls_get(https, "www.second.example").0.status, 503);

    let origin = Origin::raw_mirror("a", "127.0.0.1:0");
    running.publish(pools(vec![member(
        1,
        "127.0.0.1",
        vec![
            web("web", origin.port(), 443, &["first.example", "www.second.example", "third.example"]),
            web("plain", origin.port(), 80, &["plain.example"]),
        ],
    )]));
    until_ok("https is served", || match tls_get(https, "first.example").0 {
        response if response.status == 200 && response.origin() == "a" => Ok(()),
        other => Err(other),
    });
    // Wait until the reload is counted. Before that, old workers of nginx may still respond.
    running.await_reloads(2);
    for (host, subject) in [("first.example", "first"), ("www.second.example", "second"), ("third.example", "first")] {
        let (response, peer) = tls_get(https, host);
        assert_eq!((response.status, peer.as_str()), (200, subject), "{host}");
        assert!(response.body.to_ascii_lowercase().contains("x-forwarded-proto: https"), "{}", response.body);
    }
    assert_eq!(tls_get(https, "unknown.example").0.status, 404);
    assert_eq!(get(http, "first.example", "/").unwrap().status, 301);
    assert_eq!(get(http, "plain.example", "/").unwrap().origin(), "a");
    assert_eq!(running.report().error, None);
}

#[test]
#[ignore = "needs nginx"]
fn port_443_without_certificate_serves_no_clear_text() {
    let mut nginx = Nginx::prepare();
    let (http, https) = (free_port(), free_port());
    nginx.launch();
    let running = Running::start(nginx.config(nginx.template_with_ports(http, https)), Pools::default());
    let origin = Origin::raw_mirror("a", "127.0.0.1:0");
    running.publish(pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), 443, &["first.example"])])]));
    let response = await_status(https, "first.example", "/", 400);
    assert!(response.body.contains("the balancer has no certificate"), "{}", response.body);
}

/// Creates a certificate as if the balancer had obtained it through ACME. `subject` is its common name.
fn managed(authority: &tls::Authority, host: &str, subject: &str) -> Arc<ManagedCertificate> {
    let site =
        authority.site_with(subject, &[host], |wanted| wanted.distinguished_name.push(DnType::CommonName, subject));
    let key = PrivatePkcs8KeyDer::from_pem_file(&site.files.key).unwrap();
    let name = CertificateName::Host(host.parse().unwrap());
    let (not_before, not_after) = (SystemTime::now(), SystemTime::now() + tls::DAY);
    Arc::new(ManagedCertificate { name, chain: vec![site.leaf], key, not_before, not_after })
}

#[test]
#[ignore = "needs nginx and openssl"]
fn nginx_answers_challenges_and_uses_managed_certificates() {
    const CHALLENGE: &str = "/.well-known/acme-challenge/aB-_9";
    let mut nginx = Nginx::prepare();
    let (http, https) = (free_port(), free_port());
    let config = nginx.config(nginx.template_with_ports(http, https));
    let files = config.target.with_file_name(".scrimp.conf.certificates");
    nginx.launch();
    let (authority, origin) = (tls::Authority::new(), Origin::raw_mirror("backend", "127.0.0.1:0"));
    let state = |subject: &str| Managed {
        certificates: vec![managed(&authority, "held.example", subject)],
        pending: vec!["soon.example".parse().unwrap()],
        everywhere: vec!["held.example".parse().unwrap()],
        thumbprint: Some("thumb".into()),
        ..Managed::default()
    };
    let secure_hosts = SecureHosts {
        names: ["held.example", "soon.example"].map(str::to_owned).into(),
        everywhere: ["held.example".to_owned()].into(),
        ..SecureHosts::default()
    };
    let apps = vec![web("web", origin.port(), 80, &["held.example", "soon.example", "own.example"])];
    let inputs = PoolInputs { secure_hosts, ..PoolInputs::default() };
    let (served, first) = (pools_by(vec![member(1, "127.0.0.1", apps)], &inputs), state("first"));
    let preview = scrimp_generate::preview(&config, &served.snapshot().restore().unwrap(), &first.summary()).unwrap();
    let target = config.target.clone();
    let running = Running::start(config, served);
    running.managed.send_replace(Arc::new(first));

    let moved = await_status(http, "held.example", "/x?y", 301);
    assert_eq!(moved.headers["location"], "https://held.example/x?y");
    // Retry, because old workers of nginx still respond for some milliseconds after a reload.
    let await_answer = |host: &str| {
        eventually(host, || get(http, host, CHALLENGE).is_ok_and(|response| response.body == "aB-_9.thumb"));
    };
    ["held.example", "soon.example", "unknown.example"].iter().for_each(|host| await_answer(host));
    eventually("the last reload has ended", || running.counters.reloads.get() == running.counters.writes.get());
    wait_for_old_workers();
    // Challenges for this host get a response too, because another balancer may already be ordering a certificate for
    // it.
    await_answer("own.example");
    assert_eq!(get(http, "soon.example", "/").unwrap().origin(), "backend");
    let send = |request: &str| Client::connect(http).unwrap().send(&format!("{request}\r\n\r\n")).unwrap();
    assert_eq!(send("POST / HTTP/1.1\r\nHost: held.example\r\nContent-Length: 0").status, 308);
    // A request is not redirected if a proxy in front has already terminated TLS.
    let forwarded = send("GET / HTTP/1.1\r\nHost: held.example\r\nX-Forwarded-Proto: https");
    assert_eq!(forwarded.origin(), "backend");

    let (response, subject) = tls_get(https, "held.example");
    assert_eq!((response.origin(), subject.as_str()), ("backend", "first"));
    assert_eq!(tls_get(https, "soon.example").1, "this site has no certificate yet");
    let modes = || std::fs::read_dir(&files).unwrap().map(|file| file.unwrap().metadata().unwrap().mode() & 0o777);
    assert_eq!(modes().collect::<Vec<_>>(), [0o600, 0o600]);
    assert_eq!(std::fs::read_to_string(&target).unwrap(), preview, "`scrimp render` prints this file");

    running.managed.send_replace(Arc::new(state("second")));
    eventually("nginx has the renewed certificate", || tls_get(https, "held.example").1 == "second");
    eventually("the file of the old one is removed", || modes().count() == 2);
}

/// Sends one request over TLS. Returns the response and the common name of the server's certificate.
fn tls_get(port: u16, host: &str) -> (Response, String) {
    let address = format!("127.0.0.1:{port}");
    let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    let ask = |arguments: &[&str], input: &str| {
        let mut child = require::command("openssl")
            .args(["s_client", "-connect", &address, "-servername", host])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        child.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
        let mut out = Vec::new();
        child.stdout.take().unwrap().read_to_end(&mut out).unwrap();
        child.wait().unwrap();
        out
    };
    let response = read_response(&mut BufReader::new(&ask(&["-quiet"], &request)[..]));
    let session = String::from_utf8_lossy(&ask(&[], "Q\n")).into_owned();
    let subject = session.lines().find_map(|line| line.strip_prefix("subject=")).unwrap_or("").replace("CN = ", "");
    (
        response.unwrap_or_else(|_| Response { status: 0, headers: BTreeMap::new(), body: session }),
        subject.replace("CN=", ""),
    )
}

#[test]
#[ignore = "needs nginx"]
fn tcp_and_udp_pass_through_nginx() {
    let nginx = Nginx::start();
    let tcp = Origin::start(|mut stream| {
        let mut bytes = [0; 64];
        while let Ok(length @ 1..) = stream.read(&mut bytes) {
            let _ = stream.write_all(&[b"t:", &bytes[..length]].concat());
        }
    });
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let udp_port = udp.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let mut bytes = [0; 64];
        while let Ok((length, from)) = udp.recv_from(&mut bytes) {
            let _ = udp.send_to(&[b"u:", &bytes[..length]].concat(), from);
        }
    });
    let (tcp_listen, udp_listen) = (free_port(), free_port());
    let offer = || {
        let apps =
            vec![app("db", Protocol::Tcp, tcp.port(), tcp_listen), app("dns", Protocol::Udp, udp_port, udp_listen)];
        member(1, "127.0.0.1", apps)
    };
    let running = Running::start(nginx.config(TemplateSource::NginxStream), pools(vec![offer()]));
    let ask_tcp = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", tcp_listen))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"hello")?;
        let mut bytes = [0; 64];
        let length = stream.read(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
    };
    let expect_tcp = |expected: &str| {
        until_ok("TCP", || match ask_tcp().map_err(|error| error.kind()) {
            Ok(answer) if answer == expected => Ok(()),
            // nginx closes the connection without reading the client's data, which may cause a reset.
            Err(ErrorKind::ConnectionReset) if expected.is_empty() => Ok(()),
            other => Err(other),
        });
    };
    expect_tcp("t:hello");
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    until_ok("UDP", || {
        client.send_to(b"hello", ("127.0.0.1", udp_listen)).unwrap();
        let mut bytes = [0; 64];
        match client.recv(&mut bytes).map(|length| bytes[..length].to_vec()) {
            Ok(answer) if answer == b"u:hello" => Ok(()),
            other => Err(other),
        }
    });
    // Without a backend, connections are closed immediately.
    running.publish(pools(vec![draining(offer())]));
    expect_tcp("");
    assert_eq!(running.report().error, None);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_routes_tls_clients_by_server_name() {
    let nginx = Nginx::start();
    let authority = tls::Authority::new();
    let sites = ["one", "two"].map(|name| authority.site(name, &["x.example"]));
    let listen = free_port();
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
    let named = |name: &str, at: usize, domains: &[&str]| {
        let domains = domains.iter().map(|domain| domain.parse().unwrap()).collect();
        App { domains, ..app(name, Protocol::Tcp, served(at), listen) }
    };
    let long = format!("{}.example", "a".repeat(63));
    // `include` and `default` are keywords in maps of nginx.
    let apps = vec![named("one", 0, &["include", "default", "news.example", &long]), named("two", 1, &["*.example"])];
    let running = Running::start(nginx.config(TemplateSource::NginxStream), pools(vec![member(1, "127.0.0.1", apps)]));
    let address = ([127, 0, 0, 1], listen).into();
    let leaf = |name: &str| tls::connect(address, &tls::any_client(), Some(name)).map(|stream| tls::leaf(&stream));
    until_ok("it serves", || leaf("news.example").map(drop).map_err(|error| error.kind()));
    assert_eq!(running.report().error, None);
    for (name, site) in [("include", 0), ("default", 0), ("news.example", 0), (long.as_str(), 0), ("x.y.example", 1)] {
        assert_eq!(leaf(name).unwrap(), sites[site].leaf, "{name}");
    }
    assert!(leaf("unknown.test").is_err());
}

#[test]
#[ignore = "needs nginx"]
fn nginx_limits_bandwidth_by_server_name() {
    const BYTES: usize = 200_000;
    let nginx = Nginx::start();
    let authority = tls::Authority::new();
    let site = authority.site("site", &["x.example"]).server();
    let (listener, listen) = (TcpListener::bind("127.0.0.1:0").unwrap(), free_port());
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let mut stream = tls::accept(stream, &site);
            std::thread::spawn(move || while stream.write_all(&[7; BYTES]).is_ok() {});
        }
    });
    let named = |name: &str, bandwidth| App {
        domains: vec![format!("{name}.example").parse().unwrap()],
        settings: Arc::new(AppSettings {
            limits: AppLimits { connection_bandwidth: NonZeroU64::new(bandwidth), ..AppLimits::default() },
            ..AppSettings::default()
        }),
        ..app(name, Protocol::Tcp, port, listen)
    };
    let apps = vec![named("slow", BYTES as u64 / 2), named("fast", 0)];
    let running = Running::start(nginx.config(TemplateSource::NginxStream), pools(vec![member(1, "127.0.0.1", apps)]));
    let load = |name: &str, bytes: usize| {
        let start = Instant::now();
        let mut stream = tls::connect(([127, 0, 0, 1], listen).into(), &tls::any_client(), Some(name))?;
        stream.read_exact(&mut vec![0; bytes])?;
        Ok(start.elapsed())
    };
    until_ok("it serves", || load("fast.example", 1).map(drop).map_err(|error: std::io::Error| error.kind()));
    assert_eq!(running.report().error, None);
    // nginx sends the first second's worth of bytes at once, and throttles only the rest.
    let slow = load("slow.example", BYTES).unwrap();
    assert!(slow >= Duration::from_millis(900), "{slow:?}");
    // If the limit of the slow application applied here too, this download would take a minute.
    let fast = load("fast.example", 30 * BYTES).unwrap();
    assert!(fast < PATIENCE, "{fast:?}");
}

#[test]
#[ignore = "needs nginx"]
fn balancer_without_backends_answers_503_immediately() {
    let nginx = Nginx::start();
    let listen = free_port();
    let config = nginx.config(nginx.template_with_ports(listen, free_port()));
    let generator = Generator::new(config.clone(), Arc::default()).unwrap();
    block_on(generator.check()).unwrap();
    assert!(!config.target.exists(), "check must not write the file");
    let _running = Running::start(config, Pools::default());
    let response = await_status(listen, "any.example", "/", 503);
    assert!(response.headers.contains_key("retry-after") && response.body.contains("Nothing is served"));
}

// ---- writes and reloads ---------------------------------------------------------------------------------------------

/// A directory for the generated file, with scripts instead of nginx.
struct Scripted {
    directory: tempfile::TempDir,
    check: Script,
    reload: Script,
}

impl Scripted {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (check, reload) = (Script::new(directory.path(), "check"), Script::new(directory.path(), "reload"));
        Self { directory, check, reload }
    }

    fn config(&self) -> Config {
        Config {
            template: TemplateSource::Nginx,
            target: self.target(),
            check: self.check.command(),
            reload: self.reload.command(),
            certificates: Vec::new(),
            backend_tls: BackendTls::default(),
            lb: scrimp_generate::LbSettings::default(),
        }
    }

    fn target(&self) -> std::path::PathBuf {
        self.directory.path().join("scrimp.conf")
    }

    fn text(&self) -> Option<String> {
        std::fs::read_to_string(self.target()).ok()
    }

    /// Waits until the directory has no temporary files.
    fn await_tidy(&self) {
        until_ok("no temporary files are left", || {
            let names = std::fs::read_dir(self.directory.path()).unwrap();
            let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let hidden: Vec<String> = names.filter(|name| name.starts_with('.')).collect();
            if hidden.is_empty() { Ok(()) } else { Err(hidden) }
        });
    }
}

fn some_pools(backends: u64) -> Pools {
    let members = (1..=backends).map(|n| member(n, &format!("10.0.{}.{}", n / 250, n % 250 + 1), site(8080)));
    pools(members.collect())
}

fn site(port: u16) -> Vec<App> {
    vec![web("web", port, 8000, &["a.example"])]
}

/// Creates backends 1 to `all`. The first `silent` ones do not respond to this balancer's probes.
fn some_members(all: u64, silent: u64) -> Vec<Member> {
    let reach = |n| if n <= silent { Reach::Silent } else { Reach::Responds };
    (1..=all).map(|n| Member { reach: reach(n), ..member(n, &format!("10.0.0.{n}"), site(8080)) }).collect()
}

#[test]
fn suspected_backends_stay_only_as_last_resort() {
    let listed = |members: Vec<Member>| {
        let text = render(&TemplateSource::Nginx, &pools(members));
        (1..=3).filter(|n| text.contains(&format!("10.0.0.{n}:8080"))).collect::<Vec<_>>()
    };
    assert_eq!(listed(some_members(3, 0)), [1, 2, 3]);
    assert_eq!(listed(some_members(3, 1)), [2, 3]);
    assert_eq!(listed(some_members(3, 2)), [3]);
    assert_eq!(listed(some_members(3, 3)), [1, 2, 3]);
    let down = |mut members: Vec<Member>, count| {
        members[..count].iter_mut().for_each(|member| member.state = MemberState::Down);
        members
    };
    assert_eq!(listed(down(some_members(3, 2), 2)), [3]);
    assert_eq!(listed(down(some_members(3, 3), 2)), [3], "suspected backends are preferred to those that are down");
    assert_eq!(listed(down(some_members(3, 3), 3)), [0; 0], "their addresses may be those of strangers");
    assert_eq!(listed(down(some_members(3, 1), 3)), [2, 3], "a node that answers probes is not down");
}

#[test]
fn generated_file_does_not_depend_on_history() {
    let render = |pools: &Pools| render(&TemplateSource::Nginx, pools);
    let roster = |members| Roster { cluster: "test".parse().unwrap(), me: NodeId(0), members };
    for silent in 0..=3 {
        let expected = render(&pools(some_members(3, silent)));
        for before in 0..=3 {
            let mut history = some_members(3, before);
            history[0].state = MemberState::Down;
            let seen = pools(history).next(&roster(some_members(3, silent)), &PoolInputs::default(), Instant::now());
            assert_eq!(render(&seen), expected, "{silent} are silent, and {before} were");
        }
    }
}

#[test]
fn flapping_backends_cause_a_reload_in_two_seconds() {
    let place = Scripted::new();
    let running = Running::start(place.config(), pools(some_members(20, 0)));
    running.await_reloads(1);
    let begun = Instant::now();
    // Faster than real backends change, so that the test needs only a few seconds.
    for round in 0..60 {
        running.publish(pools(some_members(20, 1 + round % 10)));
        std::thread::sleep(Duration::from_millis(50));
    }
    running.publish(pools(some_members(20, 19)));
    let last = render_here(&place, &pools(some_members(20, 19)));
    eventually("the last state is written", || place.text() == Some(last.clone()));
    let allowed = 2 + begun.elapsed().as_secs() as usize / 2;
    assert!(place.reload.calls() - 1 <= allowed, "{} reloads in {:?}", place.reload.calls() - 1, begun.elapsed());
}

#[test]
fn unchanged_state_causes_no_write_and_no_reload() {
    let place = Scripted::new();
    let running = Running::start(place.config(), some_pools(3));
    running.await_reloads(1);
    let before = std::fs::metadata(place.target()).unwrap();
    let renders = running.counters.renders.get();
    let roster = |numbers: [u64; 3]| {
        pools(numbers.map(|n| member(n, &format!("10.0.0.{}", n + 1), site(8080))).into_iter().collect())
    };
    for (round, numbers) in [[3, 1, 2], [2, 3, 1], [1, 2, 3]].into_iter().enumerate() {
        running.publish(roster(numbers));
        until_ok("it is rendered", || match running.counters.renders.get() {
            count if count > renders + round as u64 => Ok(()),
            count => Err(count),
        });
    }
    // A real change proves that the states above were processed.
    let text = place.text().unwrap();
    let after = std::fs::metadata(place.target()).unwrap();
    assert_eq!((before.ino(), before.mtime_nsec()), (after.ino(), after.mtime_nsec()));
    assert_eq!((running.counters.writes.get(), running.counters.reloads.get(), place.reload.calls()), (1, 1, 1));
    running.publish(some_pools(4));
    running.await_reloads(2);
    assert_ne!(place.text().unwrap(), text);
    place.await_tidy();
}

#[test]
fn restart_with_the_same_state_changes_nothing() {
    let place = Scripted::new();
    let running = Running::start(place.config(), some_pools(2));
    running.await_reloads(1);
    drop(running);
    let before = std::fs::metadata(place.target()).unwrap();
    let again = Running::start(place.config(), some_pools(2));
    until_ok("the file is reported as in use", || match again.report().last_ok {
        Some(_) => Ok(()),
        None => Err(Box::new(again.report())),
    });
    assert_eq!(std::fs::metadata(place.target()).unwrap().ino(), before.ino());
    // The second check looks for servers that nginx ignores.
    assert_eq!((place.check.calls(), place.reload.calls()), (2, 1));
}

#[test]
fn restart_keeps_the_file_until_backends_are_known() {
    let place = Scripted::new();
    drop({
        let running = Running::start(place.config(), some_pools(2));
        running.await_reloads(1);
        running
    });
    let text = place.text().unwrap();
    let again = Running::start(place.config(), Pools::default());
    // Statically listed applications are known at once. They must not count as a sign that the members' applications
    // are known too.
    let listed = web("listed", 8080, 80, &["listed.com"]);
    let backend = ListedBackend { member: member(9, "127.0.0.9", vec![listed.clone()]), priority: 0 };
    let listed = Arc::new(vec![ListedApp { app: listed, backends: vec![backend] }]);
    let mut early = pools_by(Vec::new(), &PoolInputs { listed, ..PoolInputs::default() });
    // Routes restored from the previous run must not count as a sign that the members' applications are known.
    let start = (Instant::now(), SystemTime::now());
    early.routes.extend(Pools::with_known_routes(&some_pools(2).known_routes(start), start).routes);
    again.publish(early);
    // Watch the file for 1.4 s: a change is applied within 0.1 s, or 1 s after the last change if the cluster may still
    // grow.
    let watched = Instant::now();
    while watched.elapsed() < Duration::from_millis(1400) {
        assert_eq!(place.text().as_ref(), Some(&text));
        std::thread::sleep(Duration::from_millis(20));
    }
    again.publish(some_pools(2));
    until_ok("the cluster is known", || again.report().last_ok.map(drop).ok_or_else(|| Box::new(again.report())));
    assert_eq!((place.text().unwrap(), place.reload.calls()), (text, 1));
}

#[test]
fn many_changes_in_a_second_cause_two_reloads() {
    let place = Scripted::new();
    let running = Running::start(place.config(), some_pools(1));
    running.await_reloads(1);
    // Wait until the first reload no longer counts towards the rate limit of reloads.
    std::thread::sleep(Duration::from_millis(1100));
    let begun = Instant::now();
    for change in 0..500 {
        running.publish(some_pools(2 + change % 20));
        let next = begun + Duration::from_millis(2) * (change as u32 + 1);
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    running.publish(some_pools(40));
    let took = begun.elapsed();
    let last = render_here(&place, &some_pools(40));
    eventually("the last state", || place.text().as_ref() == Some(&last));
    until_ok("its reload", || match (place.reload.calls() as u64, running.counters.reloads.get()) {
        (called, counted) if called == counted => Ok(()),
        other => Err(other),
    });
    // The limit is two reloads for one second of changes. On a slow machine the changes take longer.
    let allowed = 2 + took.saturating_sub(Duration::from_millis(1050)).as_secs_f64().ceil() as usize;
    assert!(place.reload.calls() - 1 <= allowed, "{} reloads in {took:?}", place.reload.calls() - 1);
}

fn render_here(place: &Scripted, pools: &Pools) -> String {
    Generator::new(place.config(), Arc::default()).unwrap().render(pools).unwrap()
}

// ---- faults ---------------------------------------------------------------------------------------------------------

#[test]
fn template_with_a_syntax_error_is_refused() {
    let place = Scripted::new();
    let path = place.directory.path().join("mine.tera");
    for (text, part) in
        [("ok\n{% for x in %}", "line 2"), ("\n\n{{ nonsense.x }}", "line 3"), ("{{ pools", "mine.tera")]
    {
        std::fs::write(&path, text).unwrap();
        let config = Config { template: TemplateSource::File(path.clone()), ..place.config() };
        let error = Generator::new(config, Arc::default()).unwrap_err().to_string();
        assert!(error.contains("mine.tera") && error.contains(part), "{error}");
    }
    let config = Config { template: TemplateSource::File("/nonexistent.tera".into()), ..place.config() };
    let error = Generator::new(config, Arc::default()).unwrap_err().to_string();
    assert!(error.contains("/nonexistent.tera") && error.contains("lb.generate.template"), "{error}");
}

#[test]
fn missing_nginx_is_reported_with_a_fix() {
    let place = Scripted::new();
    std::fs::write(place.target(), "old").unwrap();
    let config = Config { check: words(&["/nonexistent/nginx", "-t"]), ..place.config() };
    let generator = Generator::new(config.clone(), Arc::default()).unwrap();
    let error = block_on(generator.check()).unwrap_err().to_string();
    assert!(error.contains("/nonexistent/nginx") && error.contains("apt-get install nginx"), "{error}");
    let running = Running::start(config, some_pools(1));
    running.await_error("apt-get install nginx");
    // Stop the generator, because each retry puts the new file in place for a moment.
    drop(running);
    assert_eq!((place.text().as_deref(), place.reload.calls()), (Some("old"), 0));
}

#[test]
#[ignore = "needs nginx"]
fn configuration_that_nginx_refuses_never_replaces_the_file() {
    let nginx = Nginx::start();
    let template = nginx.directory.path().join("mine.tera");
    std::fs::write(&template, "# new\n{% for p in http %}no_such_directive on;\n{% endfor %}").unwrap();
    let config = nginx.config(TemplateSource::File(template));
    std::fs::write(&config.target, "# old, byte for byte\n").unwrap();
    let before = std::fs::metadata(&config.target).unwrap();
    let target = config.target.clone();
    let running = Running::start(config, some_pools(1));
    let reason = running.await_error("no_such_directive");
    assert!(reason.contains(&format!("{}:2", target.display())), "{reason}");
    assert_eq!(running.counters.reloads.get(), 0);
    // Stop the generator, because each retry puts the new file in place for a moment.
    drop(running);
    let after = std::fs::metadata(&target).unwrap();
    assert_eq!(std::fs::read_to_string(&target).unwrap(), "# old, byte for byte\n");
    assert_eq!((before.ino(), before.mtime_nsec()), (after.ino(), after.mtime_nsec()));
    let rejected = std::fs::read_to_string(target.with_file_name(".scrimp.conf.rejected")).unwrap();
    assert!(rejected.starts_with("# new\nno_such_directive"), "{rejected}");
}

#[test]
#[ignore = "needs nginx"]
fn duplicate_default_server_is_reported_with_a_fix() {
    let nginx = Nginx::start();
    let listen = free_port();
    let site = format!("server {{ listen {listen} default_server; return 204; }}");
    std::fs::write(nginx.directory.path().join("conf.d/default.conf"), site).unwrap();
    let origin = Origin::raw_mirror("a", "127.0.0.1:0");
    let all = pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &["a.example"])])]);
    let config = nginx.config(TemplateSource::Nginx);
    let target = config.target.clone();
    let running = Running::start(config, all);
    let reason = running.await_error("a duplicate default server");
    assert!(reason.contains("remove /etc/nginx/sites-enabled/default"), "{reason}");
    // Poll, because each retry puts the new file in place for a moment.
    eventually("the new file is removed", || !target.exists());
    // When the other file is removed, the balancer recovers without a reload command.
    std::fs::remove_file(nginx.directory.path().join("conf.d/default.conf")).unwrap();
    await_origins(listen, "a.example", "/", &["a"]);
    until_ok("the report is clean", || running.report().error.map_or(Ok(()), Err));
}

#[test]
#[ignore = "needs nginx"]
fn clients_get_a_page_if_the_application_does_not_answer() {
    let (nginx, listen, closed) = (Nginx::start(), free_port(), free_port());
    let own = Origin::http(|_| Some(b"HTTP/1.1 502 Mine\r\ncontent-length: 4\r\n\r\nmine".to_vec()));
    let apps = vec![web("gone", closed, listen, &["gone.example"]), web("own", own.port(), listen, &["own.example"])];
    let _running = Running::start(nginx.config(TemplateSource::Nginx), pools(vec![member(1, "127.0.0.1", apps)]));
    let page = await_status(listen, "gone.example", "/", 502);
    assert!(page.body.contains("<title>Error 502</title>"), "{}", page.body);
    assert_eq!(page.headers["cache-control"], "no-store");
    assert_eq!(await_status(listen, "own.example", "/", 502).body, "mine");
}

#[test]
fn failed_reload_restores_the_file_and_is_retried() {
    let place = Scripted::new();
    let running = Running::start(place.config(), some_pools(1));
    running.await_reloads(1);
    let old = place.text().unwrap();
    place.reload.set_outcome(1, "no way\n");
    running.publish(some_pools(2));
    running.await_error("no way");
    // Poll, because the new file is in place while an attempt runs.
    eventually("the old file is back", || place.text().as_ref() == Some(&old));
    let calls = place.reload.calls();
    eventually("the reload is retried", || place.reload.calls() > calls);
    eventually("the old file is back again", || place.text().as_ref() == Some(&old));
    place.reload.set_outcome(0, "");
    running.await_reloads(2);
    assert_eq!(place.text().unwrap(), render_here(&place, &some_pools(2)));
    eventually("the old error is gone", || running.report().error.is_none());
    // After a failed reload it is unknown which configuration nginx runs. So even an unchanged file is loaded again.
    place.reload.set_outcome(1, "no way\n");
    running.publish(some_pools(1));
    running.await_error("no way");
    place.reload.set_outcome(0, "");
    running.publish(some_pools(2));
    running.await_reloads(3);
    place.await_tidy();
}

#[test]
#[ignore = "needs nginx"]
fn nginx_loads_the_newest_file_when_it_starts() {
    let mut nginx = Nginx::prepare();
    let origin = Origin::raw_mirror("a", "127.0.0.1:0");
    let listen = free_port();
    let all = pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &["a.example"])])]);
    let running = Running::start(nginx.config(TemplateSource::Nginx), all);
    running.await_error("systemctl start nginx");
    nginx.launch();
    await_origins(listen, "a.example", "/", &["a"]);
    // The next attempt succeeds.
    until_ok("the report is clean", || running.report().error.map_or(Ok(()), Err));
}

#[test]
#[ignore = "needs nginx"]
fn changes_by_others_are_found_without_a_change_of_the_cluster() {
    let nginx = Nginx::start();
    let (origin, listen) = (Origin::raw_mirror("a", "127.0.0.1:0"), free_port());
    let all = pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &["a.example"])])]);
    let config = nginx.config(TemplateSource::Nginx);
    let (target, reload) = (config.target.clone(), config.reload.clone().unwrap());
    let running = Running::start(config, all);
    await_origins(listen, "a.example", "/", &["a"]);
    running.await_reloads(1);

    std::fs::remove_file(&target).unwrap();
    let signal =
        |name| assert!(require::command("nginx").args(["-s", name]).args(&reload[3..]).status().unwrap().success());
    signal("reload");
    running.await_reloads(2);
    await_origins(listen, "a.example", "/", &["a"]);

    signal("stop");
    running.await_error("systemctl start nginx");
}

#[test]
#[ignore = "needs nginx"]
fn error_stays_reported_when_the_old_state_returns() {
    let nginx = Nginx::start();
    let (origin, listen) = (Origin::raw_mirror("a", "127.0.0.1:0"), free_port());
    let offer = |names: &[&str]| pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, names)])]);
    let running = Running::start(nginx.config(TemplateSource::Nginx), offer(&["a.example"]));
    running.await_reloads(1);
    let own = nginx.directory.path().join("conf.d/own.conf");
    std::fs::write(&own, "no_such_directive;").unwrap();
    running.publish(offer(&["a.example", "b.example"]));
    running.await_error("no_such_directive");
    running.publish(offer(&["a.example"]));
    until_ok("it is a warning", || match running.report() {
        GenerateReport { error: None, warnings, .. }
            if warnings.iter().any(|text| text.to_string().contains("own.conf")) =>
        {
            Ok(())
        }
        other => Err(Box::new(other)),
    });
    std::fs::remove_file(own).unwrap();
    until_ok("the warning ends", || match running.report() {
        GenerateReport { error: None, warnings, .. } if warnings.is_empty() => Ok(()),
        other => Err(Box::new(other)),
    });
}

/// During an upgrade of the balancer, the old and the new process write the file for a moment.
#[test]
fn two_processes_write_the_same_file_one_after_the_other() {
    let place = Scripted::new();
    let both = [(); 2].map(|()| Running::start(place.config(), some_pools(1)));
    eventually("both have the first state", || both.iter().all(|running| running.report().ok));
    for backends in 2..6 {
        for running in &both {
            running.publish(some_pools(backends));
        }
        let expected = render_here(&place, &some_pools(backends));
        until_ok("both have the new state", || {
            let renders = both.each_ref().map(|running| running.counters.renders.get());
            let is_done = renders.iter().all(|count| *count >= backends) && place.text().as_ref() == Some(&expected);
            if is_done { Ok(()) } else { Err(renders) }
        });
    }
    assert_eq!(both.each_ref().map(|running| running.counters.failures.get()), [0, 0]);
}

#[test]
#[ignore = "needs nginx"]
fn reload_that_nginx_ignores_is_an_error() {
    let nginx = Nginx::start();
    let origin = Origin::raw_mirror("a", "127.0.0.1:0");
    let (good, taken) = (free_port(), TcpListener::bind("0.0.0.0:0").unwrap());
    let offer = |listen| pools(vec![member(1, "127.0.0.1", vec![web("web", origin.port(), listen, &["a.example"])])]);
    let config = nginx.config(TemplateSource::Nginx);
    let target = config.target.clone();
    let running = Running::start(config, offer(good));
    await_origins(good, "a.example", "/", &["a"]);
    running.await_reloads(1);
    let old = std::fs::read(&target).unwrap();
    // `nginx -t` accepts a port that is in use, and `nginx -s reload` only sends a signal.
    running.publish(offer(taken.local_addr().unwrap().port()));
    running.await_error("kept its old configuration");
    // Stop the generator, because each retry puts the new file in place for some seconds.
    drop(running);
    assert_eq!(std::fs::read(&target).unwrap(), old);
    assert_eq!(get(good, "a.example", "/").unwrap().origin(), "a");
}

#[test]
fn invalid_targets_are_refused_with_a_reason() {
    let place = Scripted::new();
    let reason = |target: &Path| {
        let config = Config { target: target.to_owned(), ..place.config() };
        Generator::new(config, Arc::default()).unwrap_err().to_string()
    };
    assert!(reason(&place.directory.path().join("missing/scrimp.conf")).contains("mkdir -p"));
    std::os::unix::fs::symlink("/etc/hostname", place.target()).unwrap();
    assert!(reason(&place.target()).contains("symbolic link"));
    // Not even root can create a file in this directory.
    let config = Config { target: "/proc/scrimp.conf".into(), ..place.config() };
    let running = Running::start(config, some_pools(1));
    running.await_error("/proc");
    assert_eq!((place.check.calls(), place.reload.calls()), (0, 0));
}

#[test]
fn target_that_becomes_a_symlink_is_not_followed() {
    let place = Scripted::new();
    let running = Running::start(place.config(), some_pools(1));
    running.await_reloads(1);
    let elsewhere = place.directory.path().join("elsewhere");
    std::fs::rename(place.target(), &elsewhere).unwrap();
    std::os::unix::fs::symlink(&elsewhere, place.target()).unwrap();
    let before = std::fs::read(&elsewhere).unwrap();
    running.publish(some_pools(2));
    running.await_error("symbolic link");
    assert_eq!(std::fs::read(&elsewhere).unwrap(), before);
}

#[test]
fn check_with_candidate_runs_before_the_file_is_replaced() {
    let place = Scripted::new();
    let config = Config {
        template: TemplateSource::NginxStream,
        check: words(&["/bin/sh", "-c", "grep -q 'listen 9999;' \"$0\" && test ! -e \"$1\"", "{candidate}"]).map(
            |mut words| {
                words.push(place.target().display().to_string());
                words
            },
        ),
        ..place.config()
    };
    let offer = |listen| pools(vec![member(1, "10.0.0.1", vec![app("db", Protocol::Tcp, 5432, listen)])]);
    let running = Running::start(config, offer(8888));
    running.await_error("grep");
    assert_eq!((place.text(), place.reload.calls()), (None, 0));
}

// ---- properties -----------------------------------------------------------------------------------------------------

/// Generates strings as they may arrive from the network. Most are valid, some hostile. Parsers drop the invalid ones.
fn word(pattern: &'static str) -> impl Strategy<Value = String> {
    prop_oneof![
        8 => proptest::string::string_regex(pattern).unwrap(),
        1 => proptest::string::string_regex("[ -~\\n\\r\\t\\\\]{0,12}").unwrap(),
        1 => prop::sample::select(vec![
            "a;}", "default_server", "$host", "x{", "\"", "'", "include /etc/shadow", "~^.*$", "*", "_", "#", "", "%3b",
            "${x}", "\u{2028}", "a.example; return 200", "..", "/../",
        ]).prop_map(str::to_owned),
    ]
}

fn any_app(ports: Vec<u16>) -> impl Strategy<Value = Option<App>> {
    let names =
        (word("[a-z0-9-]{1,6}"), prop::collection::vec(word("(\\*\\.)?[abc](\\.[abc]){0,2}(\\.[a-z]{60})?"), 0..4));
    let policy = prop::option::of(prop::sample::select(vec![
        PolicyName::RoundRobin,
        PolicyName::Random,
        PolicyName::LeastConnections,
        PolicyName::TwoChoices,
        PolicyName::Hash,
    ]));
    let rest = (word("/([ab](/[ab~.-]{1,2}x){0,2}/?)?"), prop::sample::select(Protocol::ALL.to_vec()), policy);
    (names, rest, prop::sample::select(ports), 1..u16::MAX, 1..1000_u16).prop_map(
        |((name, domains), (path, protocol, policy), listen, port, weight)| {
            let mut app = App {
                name: name.parse().ok()?,
                domains: domains.iter().filter_map(|domain| domain.parse().ok()).collect(),
                paths: vec![path.parse().ok()?],
                weight: Weight::try_from(weight).ok()?,
                settings: Arc::new(AppSettings { policy, ..AppSettings::default() }),
                ..app("x", protocol, port, listen)
            };
            app.normalize();
            Some(app)
        },
    )
}

fn any_roster(ports: Vec<u16>) -> impl Strategy<Value = Vec<Member>> {
    let states = prop::sample::select(vec![AppState::Ready, AppState::Ready, AppState::Starting, AppState::Draining]);
    let ip = prop_oneof![
        any::<[u8; 4]>().prop_map(|ip| std::net::IpAddr::from(ip).to_string()),
        any::<[u16; 8]>().prop_map(|ip| std::net::IpAddr::from(ip).to_string()),
    ];
    let apps = prop::collection::vec((any_app(ports), states), 0..6);
    prop::collection::vec((ip, apps, word("[a-z0-9.-]{1,8}")), 0..6).prop_map(|members| {
        let make = |(number, (ip, apps, name)): (usize, (String, Vec<_>, String))| {
            let mut apps: Vec<(App, AppState)> =
                apps.into_iter().filter_map(|(app, state): (Option<App>, AppState)| Some((app?, state))).collect();
            apps.sort();
            apps.dedup_by(|(a, _), (b, _)| a.name == b.name);
            let mut member = member(number as u64, &ip, Vec::new());
            member.name = name.parse().ok().or(member.name);
            member.offer = Some(Arc::new(Offer::new(apps)));
            member
        };
        members.into_iter().enumerate().map(make).collect()
    })
}

fn environments() -> impl Strategy<Value = Environment> {
    let certificates = prop::sample::select(vec![vec![], vec!["a"], vec!["a.b", "*.c"]]);
    (any::<bool>(), any::<bool>(), certificates).prop_map(|(ipv6, is_managed, names)| {
        let certificate = |name: &&str| CertificateNames {
            files: Certificate { chain: "/c.pem".into(), key: "/k.pem".into() },
            names: vec![(*name).to_owned()],
            is_managed,
        };
        let thumbprint = if is_managed { "thumb".to_owned() } else { String::new() };
        Environment { ipv6, thumbprint, certificates: names.iter().map(certificate).collect(), ..environment() }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: support::quick_or_usual(30, 300), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_offers_give_only_known_directives(
        roster in any_roster(vec![80, 443, 1024, 8000]),
        environment in environments(),
    ) {
        let all = pools(roster);
        for (source, stream) in [(TemplateSource::Nginx, false), (TemplateSource::NginxStream, true)] {
            let text = Template::load(&source).unwrap().render(&Model::new(&all, &environment).unwrap()).unwrap();
            let checked = oracle::parse(&text).and_then(|directives| oracle::check(&directives, stream));
            prop_assert!(checked.is_ok(), "{}\n{text}", checked.unwrap_err());
        }
    }

    #[test]
    fn order_of_members_does_not_matter(
        (roster, shuffled) in any_roster(vec![80, 8000]).prop_flat_map(|roster| {
            let shuffled = Just(roster.clone()).prop_shuffle();
            (Just(roster), shuffled)
        }),
        environment in environments(),
    ) {
        // If two nodes have the same address, the order of the roster decides. Skip these cases.
        let mut addresses: Vec<_> = roster.iter().map(|member| member.address.ip().to_canonical()).collect();
        addresses.sort();
        addresses.dedup();
        prop_assume!(addresses.len() == roster.len());
        for source in [TemplateSource::Nginx, TemplateSource::NginxStream] {
            let template = Template::load(&source).unwrap();
            let text = |roster| template.render(&Model::new(&pools(roster), &environment).unwrap()).unwrap();
            prop_assert_eq!(text(roster.clone()), text(shuffled.clone()));
        }
    }
}

#[test]
#[ignore = "needs nginx"]
fn nginx_accepts_all_rendered_files() {
    require::program("nginx");
    let ports: Vec<u16> = (0..4).map(|_| free_port()).collect();
    let config = ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() };
    proptest!(config, |(roster in any_roster(ports))| {
        // Add an application on a free port. Without any, the file would listen on port 80, which `nginx -t` opens for
        // a moment.
        let mut roster = roster;
        let listen = free_port();
        roster.push(member(99, "192.0.2.99", vec![web("always", 80, listen, &["always.example"])]));
        let all = pools(roster);
        for (source, block) in [
            (TemplateSource::Nginx, Block::Http),
            (TemplateSource::NginxStream, Block::Stream),
        ] {
            let text = render(&source, &all);
            let checked = block_on(check_alone("nginx", block, &text, Path::new("x.conf")));
            prop_assert!(checked.is_ok(), "{}\n{text}", checked.unwrap_err());
        }
    });
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn error_names_the_line_of_the_checked_text() {
    require::program("nginx");
    let text = "# one\nserver {\n  listen 127.0.0.1:1;\n  nonsense;\n}";
    let error = check_alone("nginx", Block::Http, text, Path::new("/etc/x.conf")).await.unwrap_err().to_string();
    assert!(error.contains("unknown directive \"nonsense\" in /etc/x.conf:4"), "{error}");
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn stream_file_is_checked_in_a_stream_block() {
    require::program("nginx");
    let text = "server { listen 127.0.0.1:0; return \"\"; }";
    check_alone("nginx", Block::Stream, "", Path::new("/x")).await.unwrap();
    let error = check_alone("nginx", Block::Http, text, Path::new("/x")).await.unwrap_err().to_string();
    assert!(error.contains("/x:1"), "{error}");
}

#[test]
fn backends_with_a_minority_protocol_are_left_out() {
    let over = |protocol| vec![App { protocol, ..web("web", 8080, 8000, &["a.example"]) }];
    let text = render(
        &TemplateSource::Nginx,
        &pools(vec![
            member(1, "10.0.0.1", over(Protocol::Https)),
            member(2, "10.0.0.2", over(Protocol::Http)),
            member(3, "10.0.0.3", over(Protocol::Https)),
        ]),
    );
    assert!(text.contains("proxy_pass https://") && !text.contains("proxy_pass http://"), "{text}");
    assert!(text.contains("# Left out: 10.0.0.2:8080 (node-2) speaks http"), "{text}");
    let directives = oracle::parse(&text).unwrap();
    let upstream = directives.iter().find(|directive| directive.name() == "upstream").unwrap();
    assert_eq!(upstream.children("server").count(), 2);
}

#[test]
fn number_of_routes_is_limited() {
    let many = |count: usize| {
        let paths = (0..count).map(|at| at_path(web(&format!("p{at}"), 1, 8000, &[]), &format!("/p{at}")));
        let hosts = (0..count).map(|at| at_path(web(&format!("h{at}"), 1, 8000, &[&format!("h{at}.example")]), "/h"));
        // Each member stays within its budget.
        let apps: Vec<App> = paths.chain(hosts).collect();
        pools(apps.chunks(100).zip(1..).map(|(apps, id)| member(id, &format!("10.0.0.{id}"), apps.to_vec())).collect())
    };
    let environment = Environment::default();
    assert!(Model::new(&many(100), &environment).is_some());
    assert!(Model::new(&many(1500), &environment).is_none());
}

// ---- snapshots ------------------------------------------------------------------------------------------------------

#[test]
fn golden_no_applications() {
    insta::assert_snapshot!(render(&TemplateSource::Nginx, &Pools::default()));
}

#[test]
fn port_of_a_local_application_is_not_opened() {
    let text = |ip: &str| {
        let program = app("db", Protocol::Tcp, 80, 5432);
        render(&TemplateSource::Nginx, &pools(vec![member(1, ip, vec![program])]))
    };
    assert!(text("10.0.0.1").contains("listen 80"));
    assert!(!text("127.255.255.254").contains("listen 80"));
}

#[test]
fn golden_small_cluster() {
    let mut heavy = web("web", 8080, 80, &["example.com", "www.example.com"]);
    heavy.weight = Weight::try_from(300).unwrap();
    let mut hashed = web("chat", 9000, 8000, &["chat.example.com"]);
    hashed.settings_mut().policy = Some(PolicyName::Hash);
    let all = pools(vec![
        member(1, "10.0.0.1", vec![web("web", 8080, 80, &["example.com", "www.example.com"]), hashed]),
        member(
            2,
            "2001:db8::2",
            vec![heavy, at_path(web("api", 3000, 80, &["example.com", "www.example.com"]), "/api")],
        ),
        draining(member(3, "10.0.0.3", vec![web("blog", 4000, 80, &["*.blog.example"])])),
        member(4, "10.0.0.4", vec![app("rpc", Protocol::H2c, 50051, 8000), app("db", Protocol::Tcp, 5432, 5432)]),
    ]);
    insta::assert_snapshot!(render(&TemplateSource::Nginx, &all));
}

#[test]
fn golden_tls() {
    let all = pools(vec![
        member(1, "10.0.0.1", vec![App { protocol: Protocol::Https, ..web("web", 8443, 443, &["example.com"]) }]),
        member(2, "10.0.0.2", vec![web("shop", 8080, 443, &["shop.example.net"])]),
    ]);
    let certificate = |name: &str| CertificateNames {
        files: Certificate {
            chain: format!("/etc/scrimp/tls/{name}.pem").into(),
            key: format!("/etc/scrimp/tls/{name}.key").into(),
        },
        names: vec![name.to_owned(), format!("*.{name}")],
        is_managed: false,
    };
    let environment = Environment {
        ipv6: true,
        certificates: vec![certificate("example.com"), certificate("example.net")],
        ..environment()
    };
    let template = Template::load(&TemplateSource::Nginx).unwrap();
    insta::assert_snapshot!(template.render(&Model::new(&all, &environment).unwrap()).unwrap());
}

#[test]
fn challenges_are_passed_only_for_listed_domains_with_a_file() {
    let mut environment = Environment { thumbprint: "thumb".to_owned(), ..environment() };
    environment.certificates.push(CertificateNames {
        files: Certificate { chain: "/c.pem".into(), key: "/k.pem".into() },
        names: vec!["*.file.de".to_owned()],
        is_managed: false,
    });
    environment.lb.pass_challenges = ["a.file.de", "any.file.de", "acme.de"].map(|name| name.parse().unwrap()).into();
    let apps = vec![web("web", 8080, 80, &["a.file.de", "b.file.de", "acme.de"]), web("any", 8081, 80, &[])];
    let model = Model::new(&pools(vec![member(1, "10.0.0.1", apps)]), &environment).unwrap();
    let servers = &model.http.iter().find(|port| port.listen == 80).unwrap().servers;
    let parts = servers.iter().map(|one| (one.names.join(","), &one.locations[0].app, one.challenges));
    let shown: Vec<_> = parts.map(|(names, app, answers)| format!("{names} {app} {answers}")).collect();
    assert_eq!(shown, ["a.file.de web false", "acme.de,b.file.de web true", "any.file.de any false", " any true"]);
}

#[test]
fn golden_stream() {
    let mut apps = vec![
        app("db", Protocol::Tcp, 5432, 5432),
        app("dns", Protocol::Udp, 5353, 5300),
        app("mail", Protocol::Tls, 465, 4650),
        App { domains: vec!["*.example.com".parse().unwrap()], ..app("vault", Protocol::Tcp, 8200, 8443) },
        App { domains: vec!["example.com".parse().unwrap()], ..app("web", Protocol::Tcp, 8443, 8443) },
        app("rest", Protocol::Tcp, 8444, 8443),
    ];
    apps.sort();
    apps[0].settings_mut().policy = Some(PolicyName::LeastConnections);
    let all = pools(vec![
        member(1, "10.0.0.1", apps.clone()),
        member(2, "fd00::2", apps),
        draining(member(3, "10.0.0.3", vec![app("mq", Protocol::Tcp, 1883, 1883)])),
    ]);
    insta::assert_snapshot!(render(&TemplateSource::NginxStream, &all));
}
