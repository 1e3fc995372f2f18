//! Path rules: the proxy, over HTTP/1.1 and HTTP/2, and a real nginx and HAProxy with the configurations that scrimp
//! renders find the same application for the same path. They also treat some unusual requests alike.

use std::net::SocketAddr;

use scrimp_generate::TemplateSource;
use scrimp_model::app::{App, Clients, Rule};
use scrimp_model::name::Port;
use support::frames::{self, END_HEADERS, END_STREAM, HEADERS};
use support::haproxy::Haproxy;
use support::nginx::{Client, Nginx, Running, member, pools};
use support::{Node, Origin, TestProxy, free_port, http_app, require, short_or_full};

/// The host with several applications by path, and a root application for all other paths.
const RULES: &str = "rules.example";
/// The host with one application below `/public`, and nothing else.
const ONLY: &str = "only.example";
/// The host with one application for all paths.
const ROOT: &str = "root.example";

/// The host with one application whose rules reject all clients at `/admin`, `/public/private`, `/stock` and one very
/// long path.
const GUARDED: &str = "guarded.example";

/// Each application with its host and its path.
const APPS: [(&str, &str, &str); 8] = [
    ("root", RULES, "/"),
    ("public", RULES, "/public"),
    ("private", RULES, "/public/private"),
    ("admin", RULES, "/admin"),
    ("dotted", RULES, "/my-app.v1"),
    ("only", ONLY, "/public"),
    ("site", ROOT, "/"),
    ("guarded", GUARDED, "/"),
];

/// Host, target, and the application that responds or the status with which the request is rejected.
const CASES: &[(&str, &str, &str)] = &[
    // Ordinary paths.
    (RULES, "/", "root"),
    (RULES, "/public", "public"),
    (RULES, "/public/", "public"),
    (RULES, "/public/x", "public"),
    (RULES, "/publicx", "root"),
    (RULES, "/public/private", "private"),
    (RULES, "/public/privatex", "public"),
    (RULES, "/admin?x", "admin"),
    (RULES, "/my-app.v1/x", "dotted"),
    (RULES, "/my-appxv1/x", "root"),
    (ONLY, "/public/x", "only"),
    (ONLY, "/admin", "404"),
    // Unusual paths of honest clients.
    (RULES, "/public/api/projects/group%2Fproject", "public"),
    (RULES, "/@scope%2fname", "root"),
    (RULES, "/public/a..b/..c/d../.../.e", "public"),
    (RULES, "/.well-known/acme-challenge/x", "root"),
    (RULES, "/public/a%20b/caf%C3%A9", "public"),
    (RULES, "/caf%C3%A9", "root"),
    (RULES, "/public//x//", "public"),
    (RULES, "/public//private", "private"),
    (RULES, "//x", "root"),
    (RULES, "/public/./x/.", "public"),
    (RULES, "/public/a/../b", "public"),
    (RULES, "/a/../b", "root"),
    (RULES, "/public/x?next=/../admin&y=%2e%2e%2f", "public"),
    (RULES, "/?next=//admin", "root"),
    (RULES, "/public/login;jsessionid=1", "public"),
    (RULES, "/login;jsessionid=1?x=;", "root"),
    (RULES, "/public/100%25", "public"),
    (RULES, "/public/100%25%20sure", "public"),
    (RULES, "/search/for/50%2550", "root"),
    (RULES, "/public/proxy/https%253A%252F%252Fa.example%252F", "public"),
    (RULES, "/users/CORP%5Cjohn", "root"),
    (RULES, "/public/(a)!$&'*+,=:@~[]{}|^\"", "public"),
    (ONLY, "/public/a/../b", "only"),
    // `..` that leads to another application, in all encodings.
    (RULES, "/public/../admin", "400"),
    (RULES, "/public/%2e%2e/admin", "400"),
    (RULES, "/public/%2E./admin", "400"),
    (RULES, "/public/..%2fadmin", "400"),
    (RULES, "/public/%2e%2e%2Fadmin", "400"),
    (RULES, "/public/..;/admin", "400"),
    (RULES, "/public/..;x=1/admin", "400"),
    (RULES, "/public/..%3b/admin", "400"),
    (RULES, "/public/..\\admin", "400"),
    (RULES, "/public/..%5cadmin", "400"),
    (RULES, "/public/%252e%252e/admin", "400"),
    (RULES, "/public/..%252fadmin", "400"),
    (RULES, "/public/%25%32%65%25%32%65/admin", "400"),
    (RULES, "/public/%25252e%25252e/admin", "400"),
    (RULES, "/public/private/../x", "400"),
    (RULES, "/public/x/../private", "400"),
    (RULES, "/admin/..", "400"),
    (RULES, "/x/../admin", "400"),
    (ONLY, "/public/../admin", "400"),
    (ONLY, "/public/%2e%2e/admin", "400"),
    (ONLY, "/x/../public", "400"),
    // Servers do not agree on how many segments `..` removes here.
    (RULES, "/public//../admin", "400"),
    (RULES, "/public/a//../../admin", "400"),
    (RULES, "/public/../admin//../public/x", "400"),
    (RULES, "/public/x%2fy/../../admin", "400"),
    (RULES, "/public/x;/../../admin", "400"),
    // Backends get one slash instead of several at the beginning. Otherwise, some of them would take the first name for
    // a host, and read `/admin` in `//x/admin`.
    (RULES, "//x/admin", "root"),
    (RULES, "///x//admin", "root"),
    (RULES, "//public/admin", "public"),
    (ONLY, "//public/admin", "only"),
    (RULES, "//admin", "admin"),
    (RULES, "//admin/x?y=//z", "admin"),
    (RULES, "//public/../admin", "400"),
    (RULES, "//x/../admin", "400"),
    (RULES, "//public/a/../b", "public"),
    // Segments that some servers cut short or decode differently.
    (RULES, "/admin;x/y", "400"),
    (RULES, "/admin;", "400"),
    (RULES, "/admin%3bx", "400"),
    (RULES, "/admin\\x", "400"),
    (RULES, "/admin%5cx", "400"),
    (RULES, "/admin%252fx", "400"),
    (RULES, "/%2561dmin", "400"),
    (RULES, "/%61dmin", "400"),
    (RULES, "/./admin", "400"),
    (RULES, "/public/%2570rivate", "400"),
    (RULES, "/public;x/private", "400"),
    (RULES, "/admin%0a", "400"),
    (RULES, "/%61dmin%0A/x", "400"),
    (RULES, "/./public%2fprivate%0a", "400"),
    (RULES, "/adminx%0a", "root"),
    (RULES, "/admin/%0a", "admin"),
    // Malformed paths.
    (RULES, "/100%", "400"),
    (RULES, "/public/%zz", "400"),
    (RULES, "/public/%0", "400"),
    (RULES, "/public/%00", "400"),
    (RULES, "/public/../..", "400"),
    (RULES, "/..", "400"),
    (ONLY, "/%", "400"),
    // A host with one application for all paths cannot confuse applications.
    (ROOT, "/a/../b/%2e%2e/c", "site"),
    (ROOT, "//x/..;/%252e%252e/\\y", "site"),
    (ROOT, "/%61;x=1", "site"),
    // A line feed behind a protected path.
    (GUARDED, "/admin%0a;x", "400"),
    (GUARDED, "/admin%0a/", "400"),
    (GUARDED, "/admin%0a/x", "400"),
    (GUARDED, "/admin%250a", "400"),
    (GUARDED, "/;%2fx/admin%0a;x", "400"),
    (GUARDED, "/admin%0a", "400"),
    (GUARDED, "/ADMIN%0a", "400"),
    // Letters that become ASCII for an application that ignores case.
    (GUARDED, "/adm%C4%B0n/x", "400"),
    (GUARDED, "/ADM%c4%b1N", "400"),
    (GUARDED, "/adm\u{131}n", "400"),
    (GUARDED, "/adm%25C4%25B0n", "400"),
    (GUARDED, "/public/pr%C4%B1vate", "400"),
    (GUARDED, "/;%2fx/adm%C4%B0n", "400"),
    (GUARDED, "/%C5%BFtoc%E2%84%AA", "400"),
    (GUARDED, "/%C4%B1rmak/adm%C4%B0n", "guarded"),
    (GUARDED, "/adm%C4%B2n", "guarded"),
];

/// The proxy, an nginx and a HAProxy in front of the same applications.
struct Balancers {
    proxy: TestProxy,
    port: Port,
    nginx: SocketAddr,
    haproxy: SocketAddr,
    _running: [Running; 2],
    _nginx: Nginx,
    _haproxy: Haproxy,
    _origins: Vec<Origin>,
}

impl Balancers {
    fn new() -> Self {
        Self::with(&APPS, Nginx::start())
    }

    /// Starts balancers for these applications. An application with an empty host serves all hosts.
    fn with(apps: &[(&str, &str, &str)], nginx: Nginx) -> Self {
        let origins: Vec<Origin> = apps.iter().map(|(name, ..)| Origin::raw_mirror(name, "127.0.0.1:0")).collect();
        let apps = |listen: Port| -> Vec<App> {
            let apps = apps.iter().zip(&origins);
            let app = |((name, host, path), origin): (&(&str, &str, &str), &Origin)| {
                let hosts = if host.is_empty() { &[][..] } else { &[*host] };
                let mut app = http_app(name, listen, origin.address, hosts, path);
                if *host == GUARDED {
                    let rule = |path: &str| Rule { clients: Some(Clients::none()), ..Rule::new(path.parse().unwrap()) };
                    // This path gives the longest possible regular expression, which must stay within nginx's limit.
                    let longest = "/s/k".to_owned() + &"/i".repeat(126);
                    app.settings_mut().rules = ["/admin", "/public/private", "/stock", &longest].map(rule).into();
                }
                app
            };
            apps.map(app).collect()
        };
        let proxy = TestProxy::new();
        let port = proxy.free_port();
        proxy.publish_and_open(&[Node::new(1, apps(port))], port);
        let haproxy = Haproxy::start();
        let [one, two] = [nginx.config(TemplateSource::Nginx), haproxy.config()].map(|config| {
            let listen = free_port();
            let offered = pools(vec![member(1, "127.0.0.1", apps(Port::new(listen).unwrap()))]);
            let running = Running::start(config, offered);
            running.await_reloads(1);
            assert_eq!(running.report().error, None);
            (running, SocketAddr::from(([127, 0, 0, 1], listen)))
        });
        Self {
            proxy,
            port,
            nginx: one.1,
            haproxy: two.1,
            _running: [one.0, two.0],
            _nginx: nginx,
            _haproxy: haproxy,
            _origins: origins,
        }
    }

    /// Sends a request over HTTP/1.1 to the proxy, to nginx and to HAProxy. Returns for each the application that
    /// responds, or the status with which the request is rejected.
    fn ask(&self, host: &str, target: &str) -> [String; 3] {
        [self.proxy.address(self.port), self.nginx, self.haproxy].map(|address| {
            let response = Client::at(address).and_then(|mut client| client.get(host, target)).unwrap();
            // Several slashes at the beginning are merged if the path decides about the application.
            let rest = target.trim_start_matches('/');
            let expected = if host == ROOT { target.to_owned() } else { format!("/{rest}") };
            let is_whole = response.status != 200 || response.body.contains(&format!("\nGET {expected} HTTP/1.1\r\n"));
            assert!(is_whole, "{address}: the backend gets {expected}: {}", response.body);
            if response.status == 200 { response.origin().to_owned() } else { response.status.to_string() }
        })
    }

    /// Like [`Balancers::ask`], over HTTP/2 and only to the proxy.
    fn ask_http2(&self, host: &str, target: &str) -> String {
        let mut client = frames::Client::new(self.proxy.connect(self.port));
        let fields = [(":method", "GET"), (":scheme", "http"), (":authority", host), (":path", target)];
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, frames::block(&fields));
        let answer = client.response(1);
        if answer.status == 200 { answer.text().lines().next().unwrap().to_owned() } else { answer.status.to_string() }
    }
}

#[test]
#[ignore = "needs nginx and haproxy"]
fn proxy_nginx_and_haproxy_find_the_same_application() {
    let balancers = Balancers::new();
    let mut wrong = Vec::new();
    for (host, target, expected) in CASES {
        let [proxy, nginx, haproxy] = balancers.ask(host, target);
        let seen = [proxy, balancers.ask_http2(host, target), nginx, haproxy];
        if seen.iter().any(|answer| answer != expected) {
            wrong
                .push(format!("{host}{target}: expected {expected}; HTTP/1.1, HTTP/2, nginx and HAProxy say {seen:?}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {} cases:\n{}", wrong.len(), CASES.len(), wrong.join("\n"));
    // nginx ends the path at a `#`, but a backend may not. Over HTTP/2, the proxy passes on only the part before it.
    assert_eq!(balancers.ask(GUARDED, "/x#/../admin"), ["400"; 3]);
    // HAProxy accepts only ASCII in a target.
    assert_eq!(balancers.ask(GUARDED, "/\u{131}rmak"), ["guarded", "guarded", "400"]);
}

/// A regular expression that runs out of stack does not match, and that must not let a request pass.
#[test]
#[ignore = "needs nginx and haproxy"]
fn no_long_path_reaches_another_rule_or_application() {
    for nginx in [Nginx::start(), Nginx::start_with_jit()] {
        check_long_paths(&Balancers::with(&APPS, nginx));
    }
}

fn check_long_paths(balancers: &Balancers) {
    for host in [GUARDED, RULES] {
        let (deep, nested) = ("/a".repeat(1000), "25".repeat(3500));
        let mut targets = vec![
            format!("{deep}{}/admin", "/..".repeat(1000)),
            format!("/a{}/../admin", "/b/..".repeat(1000)),
            format!("/x{}/../admin", "/.".repeat(3500)),
            format!("/%{nested}61dmin"),
            format!("/admin%{nested}2fx"),
            format!("/x/%{nested}2e%252e/admin"),
        ];
        if host == GUARDED {
            targets.extend(["/a", "/;"].map(|piece| format!("{}/;%2fx/admin", piece.repeat(3500))));
        }
        for (number, target) in targets.iter().enumerate() {
            assert_eq!(balancers.ask(host, target), ["400"; 3], "{host}, target {number}");
        }
    }
    let honest = format!("/{}?{}", "long%20name/".repeat(300), "a=%2f&".repeat(500));
    assert_eq!(balancers.ask(GUARDED, &honest), ["guarded"; 3]);
}

#[test]
#[ignore = "needs nginx and haproxy"]
fn proxy_nginx_and_haproxy_agree_on_any_path() {
    const PIECES: [&str; 43] = [
        "/ADMIN",
        "admin",
        "/",
        "/",
        "/",
        "/",
        "//",
        "/public",
        "/public",
        "/private",
        "/private",
        "/admin",
        "/my-app.v1",
        "x",
        "/..",
        "..",
        ".",
        "%2e",
        "%2E%2e",
        "%252e",
        "%25",
        "%32",
        "%65",
        "2e",
        "%2f",
        "%252F",
        "%5c",
        "\\",
        ";",
        "%3b",
        "%61",
        "/%2561dmin",
        "/%2570ublic",
        "a..b",
        "%20",
        "%C3%A9",
        "%0a",
        "?",
        "?/../",
        "~",
        "%2550",
        "public",
        "/adm%C4%B1n",
    ];
    let balancers = Balancers::new();
    let mut random = fastrand::Rng::with_seed(7);
    let mut counts = std::collections::BTreeMap::<String, usize>::new();
    let paths = short_or_full(1500, 6000);
    for _ in 0..paths {
        let host = [RULES, RULES, ONLY, ROOT, GUARDED, GUARDED][random.usize(..6)];
        let pieces = (0..random.usize(1..9)).map(|_| PIECES[random.usize(..PIECES.len())]);
        let pieces: String = pieces.collect();
        let target = if pieces.starts_with('/') { pieces } else { format!("/{pieces}") };
        let [proxy, nginx, haproxy] = balancers.ask(host, &target);
        // On a host with rules, nginx and HAProxy reject a few more paths than the proxy: some with nested escapes or a
        // line feed.
        let is_odd = target.contains("%25") || target.contains("%0a");
        if host == GUARDED && is_odd && [&nginx, &haproxy] == ["400"; 2] {
            continue;
        }
        // nginx rejects malformed paths even on a host where the path does not select the application.
        let is_refused_by_nginx = host == ROOT && proxy == "site" && nginx == "400";
        assert!(proxy == nginx || is_refused_by_nginx, "{host}{target}: the proxy says {proxy}, nginx {nginx}");
        assert!(proxy == haproxy, "{host}{target}: the proxy says {proxy}, HAProxy {haproxy}");
        *counts.entry(nginx).or_default() += 1;
    }
    assert!(APPS.iter().all(|(name, ..)| counts.contains_key(*name)) && counts["400"] > paths / 8, "{counts:?}");
    assert!(counts.contains_key("403"), "{counts:?}");
}

#[test]
#[ignore = "needs nginx, haproxy and curl"]
fn unusual_requests_of_curl_pass() {
    let balancers = Balancers::with(&[("site", "site.example", "/"), ("any", "", "/")], Nginx::start());
    for (arguments, origin, field) in [
        // A request without a host, like HAProxy's default health check.
        (&["--http1.0", "--header", "Host:"][..], "any", "host: 127.0.0.1\r\n"),
        // A GET with a body, as Elasticsearch's search API uses.
        (&["--request", "GET", "--data", "hello", "--header", "Host: site.example"], "site", "content-length: 5\r\n"),
    ] {
        // Skip HAProxy for HTTP/1.0: it forwards that version unchanged, and the origins of these tests reject it.
        let haproxy = (!arguments.contains(&"--http1.0")).then_some(balancers.haproxy);
        for address in [balancers.proxy.address(balancers.port), balancers.nginx].into_iter().chain(haproxy) {
            let mut curl = require::command("curl");
            curl.args(["--silent", "--max-time", "10"]).args(arguments);
            let output = curl.arg(format!("http://{address}/")).output().unwrap();
            let answer = String::from_utf8(output.stdout).unwrap();
            let is_right = answer.starts_with(&format!("{origin}\nGET / ")) && answer.to_lowercase().contains(field);
            assert!(is_right, "{address}, curl {arguments:?}: {answer}");
        }
    }
}
