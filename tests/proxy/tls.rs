//! TLS towards clients and backends: real sockets on loopback, and certificates that the tests create.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use rustls::HandshakeKind;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use scrimp_model::app::{App, Protocol};
use scrimp_model::certificate::Certificate;
use scrimp_model::name::Port;
use scrimp_proxy::Config;
use support::tls::{
    Authority, DAY, TestCertificate, accept, any_client, ask, client, connect, get, handshake, leaf, read_head,
    replace, valid,
};
use support::{
    Node, Origin, SAFE_TIMEOUT, SOON, TestProxy, Wire, app, eventually, frames, http_app, is_ended, ok, oracle,
    promise, read_all, require, tcp_app, until,
};
use tokio_rustls::rustls;

/// A timeout far above the deadlines of tests.
const HOUR: Duration = Duration::from_secs(3600);

fn files(sites: &[&TestCertificate]) -> Vec<Certificate> {
    sites.iter().map(|site| site.files.clone()).collect()
}

fn with_tls(sites: &[&TestCertificate], change: impl FnOnce(&mut Config)) -> TestProxy {
    let certificates = files(sites);
    TestProxy::with(|config| {
        config.certificates = certificates;
        change(config);
    })
}

/// Starts a proxy with one application for all hosts, at a port with TLS.
fn serving(sites: &[&TestCertificate]) -> (TestProxy, Port, Origin) {
    let proxy = with_tls(sites, |_| {});
    let (port, origin) = (proxy.free_port(), Origin::named("a"));
    proxy.publish_and_open(&[Node::new(1, vec![http_app("a", port, origin.address, &[], "/")])], port);
    proxy.settle();
    (proxy, port, origin)
}

fn status(head: &str) -> &str {
    &head[9..12]
}

fn field<'h>(head: &'h str, name: &str) -> Option<&'h str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[test]
fn certificate_matches_the_requested_name() {
    let authority = Authority::new();
    let first = authority.site("first", &["first.example", "*.wild.example"]);
    let exact = authority.site("exact", &["one.wild.example"]);
    let (proxy, port, _origin) = serving(&[&first, &exact]);
    let shown = |name| leaf(&connect(proxy.address(port), &any_client(), name).unwrap());
    assert_eq!(shown(Some("first.example")), first.leaf);
    assert_eq!(shown(Some("FIRST.example")), first.leaf);
    assert_eq!(shown(Some("two.wild.example")), first.leaf);
    assert_eq!(shown(Some("one.wild.example")), exact.leaf);
    assert_eq!(shown(Some("nobody.example")), first.leaf);
    assert_eq!(shown(None), first.leaf);
}

#[test]
fn protocol_of_the_handshake_is_binding() {
    let authority = Authority::new();
    let (bed, port, _origin) = serving(&[&authority.site("a", &["a.example"])]);
    let answer = |protocol: &[u8], request: &[u8]| {
        let mut config = client(rustls::ALL_VERSIONS);
        config.alpn_protocols = vec![protocol.to_vec()];
        let mut stream = connect(bed.address(port), &Arc::new(config), Some("a.example")).unwrap();
        stream.write_all(request).unwrap();
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        String::from_utf8_lossy(&answer).into_owned()
    };
    let request = b"GET / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n";
    assert!(answer(b"http/1.1", request).starts_with("HTTP/1.1 200 "));
    assert_eq!(answer(b"h2", request), "");
    let preface = [frames::PREFACE, &frames::Frame::new(frames::SETTINGS, 0, 0, []).bytes()].concat();
    assert!(answer(b"http/1.1", &preface).starts_with("HTTP/1.1 505 "));
}

#[test]
#[ignore = "needs openssl"]
fn renegotiation_is_refused_with_an_alert() {
    let authority = Authority::new();
    let (proxy, port, _origin) = serving(&[&authority.site("a", &["a.example"])]);
    let mut child = require::command("openssl")
        .args(["s_client", "-msg", "-tls1_2", "-connect", &proxy.address(port).to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(output.any(|line| line.contains("Extended master secret")), "no handshake");
    // OpenSSL's client begins a renegotiation after a line with "R".
    child.stdin.as_mut().unwrap().write_all(b"R\n").unwrap();
    let alert = output.find(|line| line.contains("Alert") || line.contains("HTTP/1.1"));
    assert!(alert.as_ref().is_some_and(|line| line.contains("no_renegotiation")), "{alert:?}");
    let _ = child.kill().and_then(|()| child.wait());
}

/// Sends a request for `host` with OpenSSL's client, which sends `name` unchanged as the server name. Returns the
/// server's certificate and the response status.
fn request_by_openssl(address: SocketAddr, name: &str, host: &str, more: &[&str]) -> (CertificateDer<'static>, String) {
    let mut child = require::command("openssl")
        .args(["s_client", "-ign_eof", "-connect", &address.to_string(), "-servername", name])
        .args(more)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    child.stdin.as_mut().unwrap().write_all(request.as_bytes()).unwrap();
    let said = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
    let status = said.lines().find_map(|line| line.strip_prefix("HTTP/1.1 ")).unwrap_or_default().to_owned();
    (CertificateDer::from_pem_slice(said.as_bytes()).unwrap(), status)
}

#[test]
#[ignore = "needs openssl"]
fn final_dot_in_a_host_name_is_ignored() {
    let authority = Authority::new();
    let (a, b) = (authority.site("a", &["a.example"]), authority.site("b", &["b.example"]));
    let (proxy, port, _origin) = serving(&[&a, &b]);
    for (name, host) in [("b.example", "b.example."), ("b.example.", "b.example"), ("B.example.", "b.example.")] {
        let (shown, status) = request_by_openssl(proxy.address(port), name, host, &[]);
        assert_eq!((shown == b.leaf, &*status), (true, "200 OK"), "{name} {host}");
    }
}

/// Clients that support only RSA get the wildcard certificate if the one with the exact name has another type of key.
#[test]
#[ignore = "needs openssl"]
fn client_gets_certificate_with_supported_key() {
    let authority = Authority::new();
    let rsa = authority.rsa("rsa", &["*.a.example"]);
    let exact = authority.site("exact", &["www.a.example"]);
    let (proxy, port, _origin) = serving(&[&authority.site("first", &["first.example"]), &rsa, &exact]);
    let old = ["-sigalgs", "rsa_pss_rsae_sha256:RSA+SHA256"];
    for (more, site) in [(&old[..], &rsa), (&[], &exact)] {
        let (shown, status) = request_by_openssl(proxy.address(port), "www.a.example", "www.a.example", more);
        assert_eq!((shown == site.leaf, &*status), (true, "200 OK"), "{more:?}");
    }
}

/// OpenSSL sends a key share only for its first curve. In TLS 1.3, another choice would cost a second round trip.
#[test]
#[ignore = "needs openssl"]
fn key_exchange_uses_the_first_curve_of_the_client() {
    let authority = Authority::new();
    let (proxy, port, _origin) = serving(&[&authority.site("a", &["a.example"])]);

    for (version, groups, expected) in [
        ("-tls1_3", "X25519:P-256:P-384", "X25519"),
        ("-tls1_3", "P-256:P-384:X25519", "prime256v1"),
        ("-tls1_3", "P-384:X25519", "secp384r1"),
        ("-tls1_3", "P-521:P-384", "secp384r1"),
        ("-tls1_2", "X25519:P-256:P-384", "X25519"),
        ("-tls1_2", "P-384:P-256", "secp384r1"),
    ] {
        let mut openssl = require::command("openssl");
        openssl.args(["s_client", version, "-groups", groups, "-connect", &proxy.address(port).to_string()]);
        let output = String::from_utf8(openssl.stdin(Stdio::null()).output().unwrap().stdout).unwrap();

        let key = output.lines().find(|line| line.contains("Temp Key"));
        assert!(key.is_some_and(|key| key.contains(expected)), "{version} with {groups}: {key:?}");
    }
}

#[test]
fn backend_with_only_x25519_needs_no_second_round_trip() {
    let authority = Authority::new();
    let site = authority.site("a", &["a.example"]);
    let provider = CryptoProvider { kx_groups: vec![aws_lc_rs::kx_group::X25519], ..aws_lc_rs::default_provider() };
    let builder = rustls::ServerConfig::builder_with_provider(Arc::new(provider));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(builder.with_cert_resolver(Arc::clone(&site.server().cert_resolver)));
    let origin = Origin::start(move |stream| drop(accept(stream, &config).read(&mut [0])));

    let kind = support::nginx::block_on(async {
        let tcp = tokio::net::TcpStream::connect(origin.address).await.unwrap();
        scrimp_sys::tls_client::connect(tcp, "a.example").await.unwrap().get_ref().1.handshake_kind()
    });
    assert_eq!(kind, Some(HandshakeKind::Full));
}

#[test]
fn tls_1_2_and_1_3_resume_sessions() {
    let authority = Authority::new();
    let (proxy, port, _origin) = serving(&[&authority.site("a", &["a.example"])]);
    for (version, number) in [(&rustls::version::TLS12, 1), (&rustls::version::TLS13, 2)] {
        let config = Arc::new(client(&[version]));
        let mut first = connect(proxy.address(port), &config, Some("a.example")).unwrap();
        assert_eq!(first.conn.protocol_version(), Some(version.version));
        assert_eq!(first.conn.alpn_protocol(), None);
        let (head, body) = get(&mut first, "a.example", "/").unwrap();
        assert_eq!((status(&head), body.as_str()), ("200", "a"));
        let second = connect(proxy.address(port), &config, Some("a.example")).unwrap();
        assert_eq!(second.conn.handshake_kind(), Some(HandshakeKind::Resumed), "{version:?}");
        until("the resumption is counted", || proxy.counters.tls_resumed.get() == number);
        until("both handshakes are counted", || proxy.counters.tls_handshakes.get() == number * 2);
    }
}

#[test]
fn alpn_selects_the_protocol() {
    let authority = Authority::new();
    let (proxy, port, _origin) = serving(&[&authority.site("a", &["a.example"])]);
    let offering = |protocols: &[&str]| {
        let mut config = client(rustls::ALL_VERSIONS);
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        connect(proxy.address(port), &Arc::new(config), Some("a.example"))
    };
    assert_eq!(offering(&["nonsense", "http/1.1"]).unwrap().conn.alpn_protocol(), Some(&b"http/1.1"[..]));
    // HTTP/2 is preferred, and works.
    let mut tls = offering(&["http/1.1", "h2"]).unwrap();
    assert_eq!(tls.conn.alpn_protocol(), Some(&b"h2"[..]));
    let asked = frames::Frame::new(
        frames::HEADERS,
        frames::END_HEADERS | frames::END_STREAM,
        1,
        frames::request("GET", "/", &[]),
    );
    let settings = frames::Frame::new(frames::SETTINGS, 0, 0, []);
    tls.write_all(&[frames::PREFACE, &settings.bytes(), &asked.bytes()].concat()).unwrap();
    let (mut said, mut buffer) = (Vec::new(), [0; 4096]);
    let answer = loop {
        match frames::next(&said) {
            Some(frame) if frame.kind == frames::HEADERS => break frame,
            Some(frame) => drop(said.drain(..9 + frame.payload.len())),
            None => {
                let count = tls.read(&mut buffer).unwrap();
                assert!(count > 0, "the connection ends without a response");
                said.extend_from_slice(&buffer[..count]);
            }
        }
    };
    // Entry 8 of the HPACK static table: `:status: 200`.
    assert_eq!((answer.stream, answer.payload[0]), (1, 0x88));
    let refused = offering(&["nonsense"]).unwrap_err().to_string();
    assert!(refused.contains("NoApplicationProtocol"), "{refused}");
    until("the failure is counted", || proxy.counters.tls_failures.get() == 1);
}

#[test]
fn invalid_first_message_gets_alert() {
    const ALERT: u8 = 21;
    let authority = Authority::new();
    let (proxy, port, _origin) = serving(&[&authority.site("a", &["a.example"])]);
    let long = [&[22, 3, 1, 0x40, 0][..], &[1, 0, 0xff, 0xff], &[0; 60_000]].concat();
    // A record that is one byte longer than 16 KiB.
    let large = [&[22, 3, 1, 0x40, 1][..], &[1, 0, 0x3f, 0xfd], &[0; 0x3ffd]].concat();
    for garbage in
        [&b"\x16\x03\x01\x00\x05hello"[..], b"\0\0\0\0\0\0\0\0", b"\x80\x2e\x01\0\x02\0\x15\0\0\0\x10", &long, &large]
    {
        let mut stream = proxy.connect(port);
        // Ignore a failed write: the proxy may reject an oversized message before all of it is sent.
        let _ = stream.write_all(garbage);
        let said = read_all(&stream).unwrap();
        assert_eq!((said.first(), said.len()), (Some(&ALERT), 7), "{:?}", &garbage[..8]);
    }
    until("all failures are counted", || proxy.counters.tls_failures.get() == 5);
    assert_eq!(proxy.counters.tls_handshakes.get(), 0);
}

/// Sends invalid records after the handshake.
#[test]
fn invalid_record_ends_only_its_connection() {
    let authority = Authority::new();
    let (proxy, port, _origin) = serving(&[&authority.site("a", &["a.example"])]);
    let mut other = connect(proxy.address(port), &any_client(), Some("a.example")).unwrap();
    for (what, garbage) in [
        ("a record that was not encrypted", [&[23, 3, 3, 0, 40][..], &[7; 40]].concat()),
        ("an encrypted record one byte longer than 16 KiB", [&[23, 3, 3, 0x41, 1][..], &[7; 0x4101]].concat()),
        ("a record longer than the maximum", [&[23, 3, 3, 0x48, 1][..], &[7; 0x4801]].concat()),
        ("a record of an unknown type", [&[99, 3, 3, 0, 40][..], &[7; 40]].concat()),
        ("a request without TLS", b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n".to_vec()),
    ] {
        let mut stream = connect(proxy.address(port), &any_client(), Some("a.example")).unwrap();
        assert_eq!(status(&get(&mut stream, "a.example", "/").unwrap().0), "200");
        let _ = stream.sock.write_all(&garbage);
        assert!(get(&mut stream, "a.example", "/").is_err(), "{what}");
        // Read the proxy's last bytes, if they have arrived.
        let _ = read_all(&stream.sock);
        until(what, || is_ended(&stream.sock));
    }
    assert_eq!(status(&get(&mut other, "a.example", "/").unwrap().0), "200");
}

#[test]
fn plain_http_request_gets_400_with_https_address() {
    let authority = Authority::new();
    let (proxy, port, origin) = serving(&[&authority.site("a", &["a.example"])]);
    let before = origin.accepted();
    let mut stream = proxy.connect(port);
    stream.write_all(b"GET /x HTTP/1.1\r\nHost: a.example\r\n\r\n").unwrap();
    let said = String::from_utf8(read_all(&stream).unwrap()).unwrap();
    assert!(said.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{said}");
    assert!(said.ends_with(&format!("use https://a.example:{port}/\n")), "{said}");
    assert_eq!(origin.accepted(), before);
}

#[test]
fn stalled_handshake_is_closed_at_its_deadline() {
    let authority = Authority::new();
    let (site, origin) = (authority.site("a", &["a.example"]), Origin::named("a"));
    // Each client sends its bytes in pieces of the given size, one piece in 100 ms. No client is closed before `least`.
    let expect_closed = |first_byte: Duration, header: Duration, least: Duration, clients: &[(&[u8], usize)]| {
        let proxy = with_tls(&[&site], |config| {
            (config.timeouts.first_byte, config.timeouts.header) = (first_byte, header);
        });
        let port = proxy.free_port();
        proxy.publish(&[Node::new(1, vec![http_app("a", port, origin.address, &[], "/")])]);
        proxy.until_bound(port);
        let stall = |bytes: &[u8], piece_bytes: usize| {
            let began = Instant::now();
            let (mut stream, mut pieces) = (proxy.connect(port), bytes.chunks(piece_bytes));
            stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
            eventually("the connection is closed", || {
                let _ = stream.write_all(pieces.next().unwrap_or_default());
                let read = stream.read(&mut [0; 4096]);
                read.map_or_else(|error| error.kind() == ErrorKind::ConnectionReset, |count| count == 0)
            });
            assert!(began.elapsed() >= least, "{:?} for {} bytes", began.elapsed(), bytes.len());
            promise::time("the close of a stalled handshake", began.elapsed(), least + Duration::from_secs(2));
        };
        thread::scope(|scope| {
            for (bytes, piece_bytes) in clients {
                scope.spawn(|| stall(bytes, *piece_bytes));
            }
        });
        until("all failures are counted", || proxy.counters.tls_failures.get() == clients.len() as u64);
    };
    let short = Duration::from_millis(300);
    expect_closed(short, HOUR, short, &[(b"", 1)]);
    // A record of 512 bytes: only a part of it arrives, or all of it would take 50 s.
    let record = [&[22, 3, 1, 2, 0, 1, 0, 1, 0xfc][..], &[0; 500]].concat();
    // The third client stops in the middle of the handshake.
    let name = rustls_pki_types::ServerName::try_from("a.example").unwrap();
    let mut hello = Vec::new();
    rustls::ClientConnection::new(any_client(), name).unwrap().write_tls(&mut hello).unwrap();
    let header = SAFE_TIMEOUT + Duration::from_secs(1);
    expect_closed(SAFE_TIMEOUT, header, header, &[(&record[..100], 100), (&record, 1), (&hello, hello.len())]);
}

#[test]
fn proxy_header_and_handshake_share_one_deadline() {
    const DEADLINE: Duration = Duration::from_millis(2000);
    let authority = Authority::new();
    let port = TestProxy::new().free_port();
    let proxy = with_tls(&[&authority.site("a", &["a.example"])], |config| {
        config.workers = 1;
        config.proxy_protocol = vec![port];
        config.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
        (config.timeouts.first_byte, config.timeouts.header) = (DEADLINE, DEADLINE);
    });
    let origin = Origin::named("a");
    proxy.publish(&[Node::new(1, vec![http_app("a", port, origin.address, &[], "/")])]);
    proxy.until_bound(port);
    let began = Instant::now();
    // The second client sends nothing, and serves as a clock. The first client's PROXY header and handshake share one
    // deadline, so it must be closed before the second. If the deadline restarted after the header, the order would be
    // reversed.
    let [mut stream, second] = [1, 2].map(|count| {
        let stream = proxy.connect(port);
        until("the client is accepted", || proxy.counters.connections.get() == count);
        thread::sleep(DEADLINE * 3 / 8);
        stream
    });
    stream.write_all(b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n\x16\x03\x01\x02\x00\x01").unwrap();
    until("a connection is closed", || is_ended(&stream) || is_ended(&second));
    assert!(is_ended(&stream), "the deadline has restarted after the PROXY header");
    assert!(began.elapsed() >= DEADLINE, "{:?}", began.elapsed());
}

#[test]
fn stalled_handshakes_leave_room_for_others() {
    let authority = Authority::new();
    let site = authority.site("a", &["a.example"]);
    let clear = TestProxy::new().free_port();
    let proxy = with_tls(&[&site], |config| {
        // One worker begins the handshakes in the order of the clients.
        config.workers = 1;
        config.timeouts.first_byte = HOUR;
        config.limits.connections = Some(12);
        config.https.clear_port = clear;
    });
    let (port, origin) = (proxy.free_port(), Origin::named("a"));
    let apps = [port, clear].map(|port| http_app(&format!("a{port}"), port, origin.address, &[], "/")).to_vec();
    proxy.publish(&[Node::new(1, apps)]);
    proxy.until_bound(port);
    proxy.until_bound(clear);
    let stalled: Vec<TcpStream> = (0..6).map(|_| proxy.connect(port)).collect();
    until("all are accepted", || proxy.counters.connections.get() - proxy.counters.connections_closed.get() == 6);
    connect(proxy.address(port), &any_client(), Some("a.example")).unwrap();
    until("the oldest handshake is closed", || is_ended(&stalled[0]));
    assert!(!stalled[1..].iter().any(is_ended));
    let mut wire = Wire::new(proxy.connect(clear));
    wire.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n");
    assert_eq!(wire.response().status(), 200);
}

#[test]
fn reload_replaces_certificates_and_keeps_connections() {
    let authority = Authority::new();
    let place = authority.site("place", &["a.example"]);
    let next = authority.site("next", &["a.example", "b.example"]);
    let (proxy, port, _origin) = serving(&[&place]);
    let config = Config { certificates: files(&[&place]), ..Config::default() };
    let reload = || proxy.reload_certificates(&config);
    let mut open = connect(proxy.address(port), &any_client(), Some("a.example")).unwrap();
    let mut half = proxy.connect(port);
    half.write_all(&[22, 3]).unwrap();
    get(&mut open, "a.example", "/").unwrap();
    let shown = |name| leaf(&connect(proxy.address(port), &any_client(), Some(name)).unwrap());
    assert_eq!(shown("a.example"), place.leaf);
    replace(&place.files, &next.files);
    assert_eq!(shown("a.example"), place.leaf, "new files have no effect before a reload");
    reload().unwrap();
    assert_eq!(shown("a.example"), next.leaf);
    assert_eq!(status(&get(&mut open, "a.example", "/").unwrap().0), "200", "open connections stay open");
    assert!(!is_ended(&half));
    // An invalid certificate changes nothing, and the error reports the problem.
    let other = authority.site("other", &["a.example"]);
    std::fs::copy(&other.files.key, &place.files.key).unwrap();
    let error = reload().unwrap_err().to_string();
    assert!(error.contains("place.key is not the key of the certificate in") && error.contains("place.pem"), "{error}");
    assert_eq!(shown("a.example"), next.leaf);
    replace(&place.files, &other.files);
    reload().unwrap();
    assert_eq!(shown("a.example"), other.leaf);
}

#[test]
fn certificate_errors_name_file_and_fix() {
    let authority = Authority::new();
    let site = authority.site("site", &["a.example"]);
    let other = authority.site("other", &["a.example"]);
    let pem = |path| std::fs::read_to_string(path).unwrap();
    let swapped = pem(&other.files.chain) + &pem(&site.files.chain);
    let swapped = authority.write("swapped.pem", &swapped);
    let locked = authority
        .write("locked.key", "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n");
    let empty = authority.write("empty.pem", "");
    let missing = authority.directory.path().join("missing.pem");
    let (now, ago) = (SystemTime::now(), |days: u32| SystemTime::now() - days * DAY);
    let expired = authority.site_with("expired", &["a.example"], |params| valid(params, ago(90), ago(2)));
    let early = authority.site_with("early", &["a.example"], |params| valid(params, now + 2 * DAY, now + 90 * DAY));
    let judge = |chain: &std::path::Path, key: &std::path::Path| {
        let certificates = vec![Certificate { chain: chain.into(), key: key.into() }];
        scrimp_proxy::tls::check(&Config { certificates, ..Config::default() })
    };
    assert_eq!(judge(&site.files.chain, &site.files.key), Ok(()));
    for (chain, key, expected) in [
        (&missing, &site.files.key, "cannot read the certificate"),
        (&site.files.chain, &missing, "put the file there"),
        (&empty, &site.files.key, "empty.pem holds no certificates in PEM form"),
        (&site.files.key, &site.files.key, "site.key holds no certificates in PEM form"),
        (&site.files.chain, &site.files.chain, "site.pem holds no private key in PEM form"),
        (&site.files.chain, &locked, "locked.key is locked with a password: openssl pkey"),
        (&site.files.chain, &other.files.key, "other.key is not the key of the certificate in"),
        (&swapped, &site.files.key, "put the site's own certificate first"),
        (&expired.files.chain, &expired.files.key, "expired.pem expired on 20"),
        (&early.files.chain, &early.files.key, "early.pem is not valid before 20"),
    ] {
        let error = judge(chain, key).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
    // At the start, an expired certificate is accepted: warnings in browsers are better than no service. A reload
    // refuses it.
    let (proxy, port, _origin) = serving(&[&expired]);
    assert_eq!(leaf(&connect(proxy.address(port), &any_client(), None).unwrap()), expired.leaf);
    let reload = |sites: &[&TestCertificate]| {
        let config = Config { certificates: files(sites), ..Config::default() };
        proxy.reload_certificates(&config).map_err(|error| error.to_string())
    };
    assert_eq!(reload(&[&expired]), Ok(()));
    assert_eq!(reload(&[&site]), Ok(()));
    assert!(reload(&[&expired]).unwrap_err().contains("renew it"));
    assert_eq!(leaf(&connect(proxy.address(port), &any_client(), None).unwrap()), site.leaf);
}

#[test]
fn request_for_host_of_other_certificate_gets_421() {
    let authority = Authority::new();
    let (a, b) = (authority.site("a", &["a.example", "www.a.example"]), authority.site("b", &["b.example"]));
    let (proxy, port, origin) = serving(&[&a, &b]);
    let mut stream = connect(proxy.address(port), &any_client(), Some("a.example")).unwrap();
    assert_eq!(status(&get(&mut stream, "a.example", "/").unwrap().0), "200");
    assert_eq!(status(&get(&mut stream, &format!("WWW.a.example:{port}"), "/").unwrap().0), "200");
    let before = origin.accepted();
    let mut other = connect(proxy.address(port), &any_client(), Some("a.example")).unwrap();
    for host in ["b.example", "nobody.example"] {
        assert_eq!(status(&get(&mut other, host, "/").unwrap().0), "421", "{host}");
    }
    assert_eq!(origin.accepted(), before);
    // The connection still works for its own host.
    assert_eq!(status(&get(&mut other, "a.example", "/").unwrap().0), "200");
}

/// HTTP/2 clients reuse one connection for several hosts, so a request's host may not match the connection's
/// certificate.
#[test]
#[ignore = "needs curl"]
fn http2_request_for_host_of_other_certificate_gets_421() {
    let authority = Authority::new();
    let (a, b) = (authority.site("a", &["a.example", "www.a.example"]), authority.site("b", &["b.example"]));
    let (proxy, port, _origin) = serving(&[&a, &b]);
    for (host, wanted) in [("www.a.example", "2 200"), ("b.example", "2 421"), ("nobody.example", "2 421")] {
        let output = require::command("curl")
            .args(["-sk", "--http2", "-m", "20", "-o", "/dev/null", "-w", "%{http_version} %{http_code}"])
            .args(["--connect-to", &format!("::{}", proxy.address(port)), "-H", &format!("Host: {host}")])
            .arg("https://a.example/")
            .output();
        assert_eq!(String::from_utf8_lossy(&output.unwrap().stdout), wanted, "{host}");
    }
}

#[test]
fn http_redirects_to_https_if_host_has_route() {
    let authority = Authority::new();
    let site = authority.site("a", &["a.example", "b.example", "*.c.example"]);
    let other = TestProxy::new();
    let (clear, sealed) = (other.free_port(), other.free_port());
    let proxy = with_tls(&[&site], |config| {
        (config.https.clear_port, config.https.tls_port) = (clear, sealed);
        config.https.hsts = Some("max-age=100".to_owned());
    });
    let origin = Origin::http(|request| Some(ok(request.field("x-forwarded-proto").unwrap())));
    let http = |name: &str, port, domains: &[&str], path| http_app(name, port, origin.address, domains, path);
    let domains = ["a.example", "x.c.example", "plain.example"];
    let apps = vec![http("sealed", sealed, &domains, "/"), http("clear", clear, &["b.example"], "/only")];
    proxy.publish_and_open(&[Node::new(1, apps[..1].to_vec())], sealed);
    // No application uses this port. It is open for redirects.
    proxy.until_open(clear);
    let asked = |request: &str, host: &str| {
        let request = format!("{request} HTTP/1.1\r\nhost: {host}\r\ncontent-length: 0\r\n\r\n");
        ask(&mut proxy.connect(clear), &request).unwrap().0
    };
    let place = |path: &str| format!("https://a.example:{sealed}{path}");
    let moved = asked("GET /x/Y?z=%20", &format!("A.example:{clear}"));
    assert_eq!((status(&moved), field(&moved, "location")), ("301", Some(place("/x/y?z=%20").as_str())), "{moved}");
    assert_eq!(field(&moved, "strict-transport-security"), None);
    assert_eq!(status(&asked("HEAD /", "a.example")), "301");
    let moved = asked("POST /", "a.example");
    assert_eq!((status(&moved), field(&moved, "location")), ("308", Some(place("/").as_str())));
    assert_eq!(status(&asked("GET /", "x.c.example")), "301");
    // This request has no path to which it could be redirected.
    assert_eq!(status(&asked("OPTIONS *", "a.example")), "404");
    // These hosts lack a certificate, a route at the TLS port, or both.
    for host in ["plain.example", "b.example", "nobody.example"] {
        assert_eq!(status(&asked("GET /", host)), "404", "{host}");
    }
    // A route without TLS is served without a redirect.
    proxy.publish(&[Node::new(1, apps)]);
    until("the new route works", || status(&asked("GET /only", "b.example")) == "200");
    assert_eq!(status(&asked("GET /", "a.example")), "301");
    let mut stream = connect(proxy.address(sealed), &any_client(), Some("a.example")).unwrap();
    let (head, proto) = get(&mut stream, "a.example", "/").unwrap();
    assert_eq!((proto.as_str(), field(&head, "strict-transport-security")), ("https", Some("max-age=100")));
    let (head, proto) = get(&mut proxy.connect(clear), "b.example", "/only").unwrap();
    assert_eq!((proto.as_str(), field(&head, "strict-transport-security")), ("http", None));
}

#[test]
fn redirect_port_closes_when_not_needed() {
    let authority = Authority::new();
    let site = authority.site("a", &["a.example"]);
    let other = TestProxy::new();
    let (clear, sealed, origin) = (other.free_port(), other.free_port(), Origin::named("a"));
    let mut config = Config { certificates: files(&[&site]), ..Config::default() };
    (config.https.clear_port, config.https.tls_port) = (clear, sealed);
    let proxy = TestProxy::with(|mine| *mine = Config { bind: mine.bind.clone(), ..config.clone() });
    let node = Node::new(1, vec![http_app("a", sealed, origin.address, &[], "/")]);
    proxy.publish_and_open(&[node], sealed);
    proxy.until_open(clear);
    config.https.redirect = false;
    proxy.reconfigure(config.clone());
    until("the redirect port closes", || {
        proxy.report(clear).is_none() && TcpStream::connect(proxy.address(clear)).is_err()
    });
    config.https.redirect = true;
    proxy.reconfigure(config.clone());
    proxy.until_open(clear);
    config.certificates.clear();
    proxy.reload_certificates(&config).unwrap();
    until("the redirect port closes", || proxy.report(clear).is_none());
    // The HTTPS port must not serve plain HTTP, even without certificates.
    let mut wire = Wire::new(proxy.connect(sealed));
    wire.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n");
    assert_eq!(wire.response().status(), 400);
}

#[test]
fn upgraded_connection_relays_bytes_both_ways() {
    let authority = Authority::new();
    let site = authority.site("a", &["a.example"]);
    let proxy = with_tls(&[&site], |_| {});
    let origin = Origin::start(|stream| {
        stream.set_nodelay(true).unwrap();
        let mut wire = Wire::new(stream);
        wire.request().unwrap();
        wire.send("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n");
        let mut buffer = vec![0; 10_000];
        while let Ok(count) = wire.read_some(&mut buffer)
            && count > 0
        {
            wire.send(&buffer[..count]);
        }
        let _ = wire.stream.shutdown(Shutdown::Write);
    });
    let port = proxy.free_port();
    proxy.publish_and_open(&[Node::new(1, vec![http_app("a", port, origin.address, &[], "/")])], port);
    let mut stream = connect(proxy.address(port), &any_client(), Some("a.example")).unwrap();
    stream.sock.set_nodelay(true).unwrap();
    let (head, _) =
        ask(&mut stream, "GET / HTTP/1.1\r\nhost: a.example\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
            .unwrap();
    assert_eq!(status(&head), "101");
    for round in 0_u32..200 {
        let sent: Vec<u8> =
            (0..round * 101 % 20_000 + 1).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        stream.write_all(&sent).unwrap();
        stream.flush().unwrap();
        let mut back = vec![0; sent.len()];
        stream.read_exact(&mut back).unwrap();
        assert!(back == sent, "round {round}");
    }
    stream.conn.send_close_notify();
    stream.flush().unwrap();
    let mut rest = Vec::new();
    assert_eq!(stream.read_to_end(&mut rest).unwrap(), 0, "the end is forwarded over TLS");
}

/// Starts a server with TLS that sends `name` to each client, and then echoes.
fn tls_origin(site: &TestCertificate, name: &'static str) -> Origin {
    let config = site.server();
    Origin::start(move |stream| {
        let mut stream = accept(stream, &config);
        let mut buffer = vec![0; 16_000];
        let _ = stream.write_all(name.as_bytes()).and_then(|()| stream.flush());
        while let Ok(count) = stream.read(&mut buffer)
            && count > 0
            && stream.write_all(&buffer[..count]).and_then(|()| stream.flush()).is_ok()
        {}
        stream.conn.send_close_notify();
        let _ = stream.flush();
        let _ = stream.sock.shutdown(Shutdown::Write);
    })
}

/// Starts a proxy for backends with TLS. The connect timeout includes their handshake, so it is generous.
fn for_tls_backends(change: impl FnOnce(&mut Config)) -> TestProxy {
    TestProxy::with(|config| {
        config.timeouts.connect = SOON;
        change(config);
    })
}

fn tls_app(port: Port, origin: &Origin) -> App {
    app("a", Protocol::Tls, port, origin.address)
}

#[test]
fn tls_backend_needs_a_valid_certificate() {
    let authority = Authority::new();
    let ours = authority.file();
    let stranger = Authority::new();
    let by_address = authority.site("by-address", &["127.0.0.1"]);
    let by_node = authority.site("by-node", &["n1"]);
    let by_name = authority.site("by-name", &["backends.internal"]);
    let elsewhere = authority.site("elsewhere", &["10.9.8.7", "n2"]);
    let foreign = stranger.site("foreign", &["127.0.0.1", "n1"]);
    let own = stranger.self_signed("own", &["whatever"]);
    let late = authority.site_with("late", &["n1"], |params| {
        valid(params, SystemTime::now() - 9 * DAY, SystemTime::now() - 2 * DAY);
    });
    let is_accepted = |site: &TestCertificate, change: &dyn Fn(&mut Config)| {
        let origin = tls_origin(site, "a");
        let proxy = for_tls_backends(change);
        let port = proxy.free_port();
        proxy.publish(&[Node::new(1, vec![tls_app(port, &origin)])]);
        proxy.until_bound(port);
        let mut client = proxy.connect(port);
        let mut first = [0; 1];
        let is_served = client.read_exact(&mut first).is_ok();
        if is_served {
            let sent: Vec<u8> = (0..300_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
            let (mut writer, bytes) = (client.try_clone().unwrap(), sent.clone());
            let writing = thread::spawn(move || {
                writer.write_all(&bytes).unwrap();
                writer.shutdown(Shutdown::Write).unwrap();
            });
            assert!(read_all(&client).unwrap() == sent, "the echo differs from the sent bytes");
            writing.join().unwrap();
            until("all bytes are counted", || {
                (proxy.counters.bytes_in.get(), proxy.counters.bytes_out.get()) == (300_000, 300_001)
            });
        } else {
            assert_eq!(proxy.counters.connect_failures.get(), 1);
        }
        is_served
    };
    let ca = |config: &mut Config| config.backend_tls.ca = Some(ours.clone());
    assert!(is_accepted(&by_address, &ca) && is_accepted(&by_node, &ca));
    for (what, site) in [("elsewhere", &elsewhere), ("foreign", &foreign), ("late", &late), ("by name", &by_name)] {
        assert!(!is_accepted(site, &ca), "{what}");
    }
    let named = |config: &mut Config| {
        ca(config);
        config.backend_tls.server_name = Some("backends.internal".parse().unwrap());
    };
    assert!(is_accepted(&by_name, &named) && !is_accepted(&by_node, &named));
    // A self-signed certificate in `lb.backend-tls.ca` is trusted whatever its names are.
    let pinned = |config: &mut Config| config.backend_tls.ca = Some(own.files.chain.clone());
    assert!(is_accepted(&own, &pinned) && !is_accepted(&foreign, &pinned) && !is_accepted(&by_node, &pinned));
    assert!(!is_accepted(&own, &|_: &mut Config| {}), "this machine does not trust the authorities");
    assert!(is_accepted(&own, &|config: &mut Config| config.backend_tls.verify = false));
}

/// Publishes an application whose backend uses TLS, and returns its listen port.
fn publish_https(proxy: &TestProxy, origin: &Origin, domains: &[&str]) -> Port {
    let port = proxy.free_port();
    let mut app = http_app("a", port, origin.address, domains, "/");
    app.protocol = Protocol::Https;
    proxy.publish_and_open(&[Node::new(1, vec![app])], port);
    port
}

#[test]
fn https_backend_needs_certificate_for_its_domain() {
    let authority = Authority::new();
    let (right, wrong) = (authority.site("right", &["a.example"]), authority.site("wrong", &["b.example"]));
    let ca = authority.file();
    for (site, expected) in [(&right, "200"), (&wrong, "502")] {
        let config = site.server();
        let origin = Origin::start(move |stream| {
            let mut stream = accept(stream, &config);
            while let Ok(head) = read_head(&mut stream) {
                oracle::check(&head);
                let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
                assert!(head.contains("x-forwarded-proto: http\r\n"), "{head}");
                stream.write_all(&ok("sealed")).unwrap();
                stream.flush().unwrap();
            }
        });
        let proxy = for_tls_backends(|config| config.backend_tls.ca = Some(ca.clone()));
        let port = publish_https(&proxy, &origin, &["*.a.example", "a.example"]);
        let mut client = proxy.connect(port);
        for _ in 0..3 {
            let (head, body) = get(&mut client, "a.example", "/").unwrap();
            assert_eq!(status(&head), expected);
            assert_eq!(body == "sealed", expected == "200", "{body}");
        }
        assert!(origin.accepted() == 1 || expected != "200", "its connection is kept");
    }
}

#[test]
fn https_backend_learns_the_requested_name() {
    let authority = Authority::new();
    let (site, ca) = (authority.site("both", &["a.example", "b.example"]), authority.file());
    let config = site.server();
    let origin = Origin::start(move |stream| {
        let mut stream = accept(stream, &config);
        while read_head(&mut stream).is_ok() {
            let name = stream.conn.server_name().unwrap_or_default().to_owned();
            stream.write_all(&ok(&name)).unwrap();
            stream.flush().unwrap();
        }
    });
    let proxy = for_tls_backends(|config| {
        config.backend_tls.ca = Some(ca);
        config.workers = 1;
    });
    let port = publish_https(&proxy, &origin, &["a.example", "b.example"]);
    let mut client = proxy.connect(port);
    for _ in 0..3 {
        for name in ["a.example", "b.example"] {
            assert_eq!(get(&mut client, name, "/").unwrap().1, name);
        }
    }
    assert_eq!(origin.accepted(), 2, "one connection for each name");
}

#[test]
fn tls_backend_may_close_without_a_message() {
    let authority = Authority::new();
    let (site, ca) = (authority.site("a", &["a.example"]), authority.file());
    let config = site.server();
    let origin = Origin::start(move |stream| {
        let mut stream = accept(stream, &config);
        read_head(&mut stream).unwrap();
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nwhole").unwrap();
        stream.flush().unwrap();
    });
    let proxy = for_tls_backends(|config| config.backend_tls.ca = Some(ca));
    let port = publish_https(&proxy, &origin, &["a.example"]);
    let mut wire = Wire::new(proxy.connect(port));
    wire.send("GET / HTTP/1.1\r\nHost: a.example\r\n\r\n");
    let response = wire.response();
    assert_eq!((response.text(), response.is_cut), ("whole", false));
}

fn named_app(name: &str, port: Port, origin: &Origin, domains: &[&str]) -> App {
    let domains = domains.iter().map(|domain| domain.parse().unwrap()).collect();
    App { name: name.parse().unwrap(), domains, ..tcp_app(port, origin.address) }
}

#[test]
fn tcp_port_routes_by_server_name() {
    let authority = Authority::new();
    let sites: Vec<TestCertificate> = ["one", "two", "any"].map(|name| authority.site(name, &["x.example"])).to_vec();
    let origins = [tls_origin(&sites[0], "1"), tls_origin(&sites[1], "2"), tls_origin(&sites[2], "3")];
    // The proxy does not decrypt these connections, although it has a certificate.
    let proxy = with_tls(&[&sites[0]], |config| {
        (config.timeouts.first_byte, config.timeouts.header) = (SAFE_TIMEOUT, HOUR);
    });
    let port = proxy.free_port();
    let named = vec![
        named_app("one", port, &origins[0], &["one.example"]),
        named_app("two", port, &origins[1], &["*.example", "two.test"]),
    ];
    proxy.publish_and_open(&[Node::new(1, named.clone())], port);
    let connect_to = |name: Option<&str>, at: usize| {
        let mut stream = connect(proxy.address(port), &any_client(), name)?;
        assert_eq!(leaf(&stream), sites[at].leaf, "{name:?}");
        let mut greeting = [0];
        stream.read_exact(&mut greeting)?;
        stream.write_all(&[7; 50_000])?;
        let mut back = vec![0; 50_000];
        stream.read_exact(&mut back)?;
        assert_eq!(back, [7; 50_000]);
        Ok::<u8, std::io::Error>(greeting[0])
    };
    assert_eq!(connect_to(Some("one.example"), 0).unwrap(), b'1');
    assert_eq!(connect_to(Some("ONE.example"), 0).unwrap(), b'1');
    assert_eq!(connect_to(Some("x.one.example"), 1).unwrap(), b'2');
    assert_eq!(connect_to(Some("two.test"), 1).unwrap(), b'2');
    assert!(connect_to(Some("three.test"), 1).is_err() && connect_to(None, 1).is_err());
    // A client that sends nothing cannot be routed, and is closed at its deadline.
    let began = Instant::now();
    let silent = proxy.connect(port);
    until("the connection is closed", || is_ended(&silent));
    let took = began.elapsed();
    assert!(took >= SAFE_TIMEOUT, "{took:?}");
    promise::time("the close of a silent client", took, SAFE_TIMEOUT + Duration::from_secs(2));
    // An application without domains gets all other clients, also those without TLS.
    let mut all = named;
    let plain = Origin::echo();
    all.push(named_app("z-any", port, &plain, &[]));
    proxy.publish(&[Node::new(1, all)]);
    until("plain clients are served", || {
        let mut client = proxy.connect(port);
        client.write_all(b"hello").unwrap();
        let mut back = [0; 5];
        client.read_exact(&mut back).is_ok() && back == *b"hello"
    });
    assert_eq!(connect_to(Some("one.example"), 0).unwrap(), b'1');
    // The application without domains also gets clients that wait for the server's first message.
    let greeting = Origin::greeting("ready");
    proxy.publish(&[Node::new(
        1,
        vec![named_app("one", port, &origins[0], &["one.example"]), named_app("db", port, &greeting, &[])],
    )]);
    until("silent clients are served", || {
        let mut first = [0; 5];
        proxy.connect(port).read_exact(&mut first).is_ok() && first == *b"ready"
    });
}

#[test]
fn first_message_in_pieces_is_routed() {
    let authority = Authority::new();
    let site = authority.site("one", &["one.example"]);
    let origin = tls_origin(&site, "1");
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    proxy.publish_and_open(&[Node::new(1, vec![named_app("one", port, &origin, &["one.example"])])], port);
    let name = rustls_pki_types::ServerName::try_from("one.example").unwrap();
    let mut connection = rustls::ClientConnection::new(any_client(), name).unwrap();
    let mut hello = Vec::new();
    connection.write_tls(&mut hello).unwrap();
    let mut stream = proxy.connect(port);
    for piece in hello.chunks(97) {
        stream.write_all(piece).unwrap();
        thread::sleep(Duration::from_millis(1));
    }
    while connection.is_handshaking() {
        connection.complete_io(&mut stream).unwrap();
    }
    let shown: &CertificateDer<'_> = &connection.peer_certificates().unwrap()[0];
    assert_eq!(*shown, site.leaf);
}

#[test]
fn hundred_certificate_changes_fail_no_request() {
    let authority = Authority::new();
    let place = authority.site("place", &["a.example"]);
    let sites = ["x", "y"].map(|file| authority.site(file, &["a.example"]));
    let (proxy, port, _origin) = serving(&[&place]);
    let config = Config { certificates: files(&[&place]), ..Config::default() };
    let is_over = Arc::new(AtomicBool::new(false));
    let counts: [Arc<AtomicUsize>; 3] = Default::default();
    let clients = counts.clone().map(|count| {
        let (is_over, address) = (Arc::clone(&is_over), proxy.address(port));
        thread::spawn(move || {
            while !is_over.load(Ordering::SeqCst) {
                let stream = TcpStream::connect(address).unwrap();
                let mut stream = handshake(stream, &any_client(), Some("a.example")).unwrap();
                assert_eq!(status(&get(&mut stream, "a.example", "/").unwrap().0), "200");
                count.fetch_add(1, Ordering::SeqCst);
            }
        })
    });
    until("all clients send requests", || counts.iter().all(|count| count.load(Ordering::SeqCst) > 0));
    let total = || counts.iter().map(|count| count.load(Ordering::SeqCst)).sum::<usize>();
    for round in 0..100 {
        let before = total();
        replace(&place.files, &sites[round % 2].files);
        proxy.reload_certificates(&config).unwrap();
        until("a further request is answered", || total() > before);
    }
    is_over.store(true, Ordering::SeqCst);
    for client in clients {
        client.join().unwrap();
    }
    assert_eq!(proxy.counters.tls_failures.get(), 0);
}
