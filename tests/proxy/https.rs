//! Automatic HTTPS: certificates that the balancer obtains through ACME, the CA's challenges, and redirects. The tests
//! act as the CA.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::time::SystemTime;

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use scrimp_model::certificate::{CertificateName, Managed, ManagedCertificate};
use scrimp_model::name::Port;
use scrimp_pools::pool::SecureHosts;
use scrimp_proxy::Config;
use support::frames::Client;
use support::tls::{Authority, DAY, TestCertificate, Tls, any_client, ask, connect, get, leaf, valid};
use support::{Node, Origin, TestProxy, Wire, http_app, ok, require, until};

const CHALLENGE: &str = "/.well-known/acme-challenge/aB-_9";
const ANSWER: &str = "aB-_9.thumb";

fn managed(name: CertificateName, site: &TestCertificate) -> Arc<ManagedCertificate> {
    let (not_before, not_after) = (SystemTime::now() - DAY, SystemTime::now() + DAY);
    let key = PrivatePkcs8KeyDer::from_pem_file(&site.files.key).unwrap();
    Arc::new(ManagedCertificate { name, chain: vec![site.leaf.clone()], key, not_before, not_after })
}

fn host(name: &str, site: &TestCertificate) -> Arc<ManagedCertificate> {
    managed(CertificateName::Host(name.parse().unwrap()), site)
}

/// A proxy with automatic certificates, and ports for HTTP and HTTPS.
pub(crate) struct HttpsProxy {
    pub(crate) proxy: TestProxy,
    pub(crate) clear: Port,
    pub(crate) sealed: Port,
    managed: Managed,
}

impl HttpsProxy {
    pub(crate) fn new(change: impl FnOnce(&mut Config)) -> Self {
        let other = TestProxy::new();
        let (clear, sealed) = (other.free_port(), other.free_port());
        let proxy = TestProxy::with(|config| {
            (config.https.clear_port, config.https.tls_port) = (clear, sealed);
            change(config);
        });
        let managed = Managed { thumbprint: Some("thumb".into()), ..Managed::default() };
        Self { proxy, clear, sealed, managed }
    }

    /// Notifies the proxy and the pools of new certificates, as a node does, and publishes the backends.
    fn update(&mut self, change: impl FnOnce(&mut Managed), nodes: &[Node]) {
        change(&mut self.managed);
        let hosts = self.managed.certificates.iter().map(|one| one.name.to_string());
        self.proxy.pool_inputs.secure_hosts = SecureHosts {
            clear_port: self.clear,
            tls_port: self.sealed,
            names: hosts.chain(self.managed.pending.iter().map(ToString::to_string)).collect(),
            has_address: self.managed.certificates.iter().any(|one| matches!(one.name, CertificateName::Address(_))),
            everywhere: self.managed.everywhere.iter().map(ToString::to_string).collect(),
            ..SecureHosts::default()
        };
        self.proxy.managed.send_replace(Arc::new(self.managed.clone()));
        self.proxy.publish(nodes);
    }

    fn connect(&self, name: Option<&str>) -> std::io::Result<Tls> {
        connect(self.proxy.address(self.sealed), &any_client(), name)
    }

    fn shown(&self, name: Option<&str>) -> CertificateDer<'static> {
        leaf(&self.connect(name).unwrap())
    }

    /// Requests a path without TLS, and returns the status with the body, or with the location of a redirect.
    fn clear(&self, host: &str, path: &str) -> String {
        let mut wire = Wire::new(self.proxy.connect(self.clear));
        wire.send(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n"));
        let answer = wire.response();
        format!("{} {}", answer.status(), answer.field("location").unwrap_or_else(|| answer.text()))
    }

    fn sealed(&self, host: &str, path: &str) -> String {
        let (head, body) = get(&mut self.connect(Some(host)).unwrap(), host, path).unwrap();
        format!("{} {body}", &head[9..12])
    }
}

#[test]
fn challenges_are_answered_on_both_ports() {
    let mut site = HttpsProxy::new(|_| {});
    let origin = Origin::named("backend");
    // Challenges must get a response even before any application serves the name.
    site.update(|managed| managed.pending = vec!["a.com".parse().unwrap()], &[]);
    site.proxy.until_open(site.clear);
    assert_eq!(site.clear("a.com", CHALLENGE), format!("200 {ANSWER}"));
    assert_eq!(site.clear("unknown.com", CHALLENGE), format!("200 {ANSWER}"));
    assert!(site.clear("a.com", "/.well-known/acme-challenge/a.b").starts_with("404 "));
    assert!(site.clear("a.com", "/").starts_with("404 "));
    let app = |name: &str, domains: &[&str]| http_app(name, site.clear, origin.address, domains, "/");
    let node = Node::new(1, vec![app("mine", &["a.com"]), app("theirs", &["b.com"])]);
    site.update(|_| {}, &[node]);
    site.proxy.until_open(site.sealed);
    until("the application is served", || site.clear("a.com", "/") == "200 backend");
    until("port 443 is in use", || site.clear("A.com.", CHALLENGE) == format!("200 {ANSWER}"));
    assert_eq!(site.sealed("a.com", CHALLENGE), format!("200 {ANSWER}"));
    assert_eq!(site.sealed("unknown.com", CHALLENGE), format!("200 {ANSWER}"));
    assert_eq!(site.clear("203.0.113.7", CHALLENGE), format!("200 {ANSWER}"));
    // This balancer does not need a certificate for b.com yet, but another balancer may already be ordering it.
    assert_eq!(site.clear("b.com", CHALLENGE), format!("200 {ANSWER}"));
    let (head, body) = ask(
        &mut site.proxy.connect(site.clear),
        &format!("HEAD {CHALLENGE} HTTP/1.1\r\nhost: a.com\r\nconnection: close\r\n\r\n"),
    )
    .unwrap();
    assert!(head.contains("content-type: text/plain\r\n") && body.is_empty(), "{head}");
    assert!(head.contains(&format!("content-length: {}\r\n", ANSWER.len())), "{head}");
    // A challenge over HTTP/2, for a host that the proxy does not know.
    let answer = Client::new(site.proxy.connect(site.clear)).ask(1, CHALLENGE);
    assert_eq!((answer.status, answer.text()), (200, ANSWER));
    // Without an account thumbprint, the balancer orders no certificates and responds to no challenges.
    site.managed = Managed::default();
    site.proxy.managed.send_replace(Arc::default());
    until("no challenge is answered", || site.clear("a.com", CHALLENGE) == "200 backend");
}

#[test]
fn certificate_that_arrives_before_its_routes_causes_no_404() {
    let authority = Authority::new();
    let [a, b] = ["a.com", "b.com"].map(|name| authority.site(name, &[name]));
    let (mut site, origin) = (HttpsProxy::new(|_| {}), Origin::named("backend"));
    let node = Node::new(1, vec![http_app("web", site.clear, origin.address, &["a.com", "b.com", "c.com"], "/")]);
    site.update(|managed| managed.certificates = vec![host("a.com", &a)], &[node]);
    site.proxy.until_open(site.sealed);
    site.managed.certificates.push(host("b.com", &b));
    site.proxy.managed.send_replace(Arc::new(site.managed.clone()));
    until("the certificate is used", || site.connect(Some("b.com")).is_ok_and(|tls| leaf(&tls) == b.leaf));
    assert!(site.sealed("b.com", "/").starts_with("503 "));
    assert!(site.sealed("c.com", "/").starts_with("404 "));
}

#[test]
fn taken_port_443_is_reported_and_ends_neither_http_nor_challenges() {
    let mut site = HttpsProxy::new(|_| {});
    let _other = TcpListener::bind(site.proxy.address(site.sealed)).unwrap();
    let origin = Origin::named("backend");
    let node = Node::new(1, vec![http_app("web", site.clear, origin.address, &["a.com"], "/")]);
    let names = || vec!["a.com".parse().unwrap()];
    site.update(|managed| (managed.pending, managed.everywhere) = (names(), names()), &[node]);
    site.proxy.until_open(site.clear);
    let error = || site.proxy.report(site.sealed).and_then(|report| report.error);
    until("the fix names the setting", || error().is_some_and(|error| error.to_string().contains("lb.acme.mode")));
    until("the application is served", || site.clear("a.com", "/") == "200 backend");
    assert_eq!(site.clear("a.com", CHALLENGE), format!("200 {ANSWER}"));
}

#[test]
fn port_80_stays_closed_without_redirects_and_managed_names() {
    let authority = Authority::new();
    let file = authority.site("file", &["a.com", "b.com"]);
    let mut site = HttpsProxy::new(|config| {
        config.certificates = vec![file.files.clone()];
        config.https.redirect = false;
    });
    let origin = Origin::named("backend");
    let node = Node::new(1, vec![http_app("web", site.sealed, origin.address, &["a.com"], "/")]);
    site.update(|_| {}, std::slice::from_ref(&node));
    site.proxy.until_open(site.sealed);
    until("the thumbprint is known", || site.sealed("b.com", CHALLENGE) == format!("200 {ANSWER}"));
    // The proxy opens all ports in one step. So once this new port is open, port 80 would be open too if the proxy
    // wanted it.
    let more = site.proxy.free_port();
    let second = Node::new(2, vec![http_app("more", more, origin.address, &["a.com"], "/")]);
    site.update(|_| {}, &[node, second]);
    site.proxy.until_open(more);
    assert!(TcpStream::connect(site.proxy.address(site.clear)).is_err());
}

#[test]
fn certificates_of_files_win_over_managed_ones() {
    let authority = Authority::new();
    let file = authority.site("file", &["a.com", "*.wild.com"]);
    let [a, x, b] = ["a.com", "x.wild.com", "b.com"].map(|name| authority.site(name, &[name]));
    let old = authority.site("old", &["b.com"]);
    let expired = authority.site_with("expired", &["old.com"], |wanted| {
        valid(wanted, SystemTime::now() - 9 * DAY, SystemTime::now() - 8 * DAY);
    });
    let mut site = HttpsProxy::new(|config| config.certificates = vec![file.files.clone()]);
    let origin = Origin::named("backend");
    let node = Node::new(1, vec![http_app("web", site.sealed, origin.address, &[], "/")]);
    let first = vec![host("a.com", &a), host("x.wild.com", &x), host("b.com", &old), host("old.com", &expired)];
    site.update(
        |managed| {
            managed.certificates = first;
            managed.pending = vec!["soon.com".parse().unwrap(), "y.wild.com".parse().unwrap()];
        },
        std::slice::from_ref(&node),
    );
    site.proxy.until_open(site.sealed);
    until("managed certificates are used", || site.shown(Some("b.com")) == old.leaf);
    for name in [Some("a.com"), Some("x.wild.com"), Some("y.wild.com"), Some("unknown.com"), None] {
        assert_eq!(site.shown(name), file.leaf, "{name:?}");
    }
    assert_eq!(site.shown(Some("old.com")), expired.leaf, "an expired certificate is better than none");
    let pending = site.shown(Some("soon.com"));
    assert!(pending != file.leaf && pending != old.leaf);
    assert_eq!(site.sealed("soon.com", "/"), "200 backend");
    // A new certificate does not affect open connections.
    let mut open = site.connect(Some("b.com")).unwrap();
    site.update(|managed| managed.certificates[2] = host("b.com", &b), &[node]);
    until("the new certificate is used", || site.shown(Some("b.com")) == b.leaf);
    assert!(get(&mut open, "b.com", "/").unwrap().0.starts_with("http/1.1 200 "));
}

#[test]
fn client_without_a_host_name_gets_the_certificate_of_the_address() {
    let authority = Authority::new();
    let [v4, v6, named] = ["203.0.113.7", "2001:db8::7", "a.com"].map(|name| authority.site(name, &[name]));
    let mut site = HttpsProxy::new(|_| {});
    let origin = Origin::named("backend");
    let node = Node::new(1, vec![http_app("web", site.clear, origin.address, &[], "/")]);
    let address =
        |ip: &str, one: &TestCertificate| managed(CertificateName::Address(ip.parse::<IpAddr>().unwrap()), one);
    let all = vec![host("a.com", &named), address("2001:db8::7", &v6), address("203.0.113.7", &v4)];
    site.update(|managed| managed.certificates = all, &[node]);
    site.proxy.until_open(site.sealed);
    // As behind NAT, the proxy's local address is in neither certificate. It is an IPv4 address, so the proxy must
    // choose the IPv4 certificate.
    until("the certificate is used", || site.shown(None) == v4.leaf);
    assert_eq!(site.shown(Some("a.com")), named.leaf);
    let (head, body) = get(&mut site.connect(None).unwrap(), "203.0.113.7", "/").unwrap();
    assert!(head.starts_with("http/1.1 200 ") && body == "backend", "{head}");
    // An unknown server name gets neither certificate, so that scanners do not learn the names of sites.
    assert!(![&v4.leaf, &named.leaf].contains(&&site.shown(Some("unknown.com"))));
}

/// Validates a name at port 443 as a CA does (TLS-ALPN-01, RFC 8737), and returns the certificate. The connection must
/// close without a request. Uses OpenSSL, because rustls rejects such a certificate.
fn validate(address: SocketAddr, name: &str) -> Option<CertificateDer<'static>> {
    let output = require::command("openssl")
        .args(["s_client", "-ign_eof", "-alpn", "acme-tls/1", "-servername", name, "-connect", &address.to_string()])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    said.contains("ALPN protocol: acme-tls/1").then(|| CertificateDer::from_pem_slice(said.as_bytes()).unwrap())
}

#[test]
#[ignore = "needs openssl"]
fn tls_alpn_challenge_is_answered() {
    let mut site = HttpsProxy::new(|_| {});
    let origin = Origin::named("backend");
    let node = Node::new(1, vec![http_app("web", site.clear, origin.address, &["a.com", "b.com"], "/")]);
    let digest = [0x5a; 32];
    site.update(
        |managed| {
            managed.pending = vec!["a.com".parse().unwrap(), "b.com".parse().unwrap()];
            managed.challenges = vec![("a.com".parse().unwrap(), digest)];
        },
        &[node],
    );
    site.proxy.until_open(site.sealed);
    until("the challenge is known", || validate(site.proxy.address(site.sealed), "a.com").is_some());
    let shown = validate(site.proxy.address(site.sealed), "a.com").unwrap();
    // The extension acmeIdentifier (1.3.6.1.5.5.7.1.31), critical, with the digest in an octet string of its own.
    let extension = [&[6, 8, 43, 6, 1, 5, 5, 7, 1, 31, 1, 1, 255, 4, 34, 4, 32][..], &digest].concat();
    let has = |part: &[u8]| shown.windows(part.len()).any(|window| window == part);
    assert!(has(&extension) && has(b"a.com"));
    assert!(validate(site.proxy.address(site.sealed), "b.com").is_none());
    assert_eq!(site.sealed("a.com", "/"), "200 backend");
}

#[test]
fn port_80_redirects_once_every_balancer_has_the_certificate() {
    let authority = Authority::new();
    let [a, own] = ["a.com", "own.com"].map(|name| authority.site(name, &[name]));
    let mut site = HttpsProxy::new(|config| {
        config.trusted_proxies = vec!["127.0.0.2/32".parse().unwrap()];
        config.https.hsts = Some("max-age=100".to_owned());
    });
    let has_hsts = |site: &HttpsProxy| {
        let (head, _) = get(&mut site.connect(Some("a.com")).unwrap(), "a.com", "/").unwrap();
        head.contains("\r\nstrict-transport-security: max-age=100\r\n")
    };
    let origin = Origin::http(|request| Some(ok(request.field("x-forwarded-proto").unwrap())));
    let app = |name: &str, port, domains: &[&str]| http_app(name, port, origin.address, domains, "/");
    let node = Node::new(1, vec![app("web", site.clear, &["a.com", "b.com"]), app("own", site.sealed, &["own.com"])]);
    let all = vec![host("a.com", &a), host("own.com", &own)];
    site.update(|managed| managed.certificates = all, std::slice::from_ref(&node));
    site.proxy.until_open(site.clear);
    site.proxy.until_open(site.sealed);
    until("the application is served over HTTPS too", || site.sealed("a.com", "/") == "200 https");
    assert_eq!((site.clear("a.com", "/").as_str(), has_hsts(&site)), ("200 http", false));
    assert!(site.clear("own.com", "/").starts_with("404 "));
    let names = vec!["a.com".parse().unwrap(), "own.com".parse().unwrap()];
    site.update(|managed| managed.everywhere = names, &[node]);
    let place = |host: &str| format!("301 https://{host}:{}/x?y", site.sealed);
    until("port 80 redirects", || site.clear("a.com", "/x?y") == place("a.com"));
    assert_eq!(site.clear("own.com", "/x?y"), place("own.com"));
    assert_eq!(site.clear("b.com", "/"), "200 http");
    assert_eq!(site.clear("a.com", CHALLENGE), format!("200 {ANSWER}"), "the CA is not redirected");
    assert!(has_hsts(&site));
    // A proxy in front that terminates TLS and forwards plain HTTP must get no redirect, because that would loop
    // forever.
    for host in ["a.com", "own.com"] {
        for (client, expected) in [(2, "http/1.1 200 "), (3, "http/1.1 301 ")] {
            let mut stream: TcpStream = site.proxy.connect_from(client, site.clear);
            let request = format!("GET / HTTP/1.1\r\nhost: {host}\r\nx-forwarded-proto: https\r\n\r\n");
            let (head, _) = ask(&mut stream, &request).unwrap();
            assert!(head.starts_with(expected), "{host} {client} {head}");
        }
    }
}

#[test]
fn change_among_many_certificates_loads_only_new_keys() {
    let authority = Authority::new();
    let site_files = authority.site("one", &["a.com"]);
    let mut site = HttpsProxy::new(|_| {});
    let origin = Origin::named("backend");
    let node = Node::new(1, vec![http_app("web", site.clear, origin.address, &["n0.com"], "/")]);
    let all: Vec<_> = (0..200).map(|number| host(&format!("n{number}.com"), &site_files)).collect();
    site.update(|managed| managed.certificates = all, std::slice::from_ref(&node));
    site.proxy.until_open(site.sealed);
    until("all are used", || site.shown(Some("n199.com")) == site_files.leaf);
    // An invalid key is rejected when it is loaded. The other certificates stay in use.
    let next = authority.site("next", &["a.com"]);
    let broken = ManagedCertificate {
        name: CertificateName::Host("n1.com".parse().unwrap()),
        chain: vec![next.leaf.clone()],
        key: vec![1, 2, 3].into(),
        not_before: SystemTime::now(),
        not_after: SystemTime::now(),
    };
    site.update(
        |managed| {
            managed.certificates[0] = host("n0.com", &next);
            managed.certificates[1] = Arc::new(broken);
        },
        &[node],
    );
    until("the new one is used", || site.shown(Some("n0.com")) == next.leaf);
    assert_eq!(site.shown(Some("n199.com")), site_files.leaf);
    assert!(![&next.leaf, &site_files.leaf].contains(&&site.shown(Some("n1.com"))));
}
