//! The keys of sites on their way from files and flags to a balancer, their errors, and health checks with options.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use scrimp_config::container_app;
use scrimp_model::app::Switch;
use support::node::{Cluster, Node, http_get, ready, run, scrimp};
use support::{Origin, Wire, eventually};

/// A well-formed hash for which no password is known.
const HASH: &str = "$2y$05$abcdefghijklmnopqrstuuabcdefghijklmnopqrstuvwxyz01232";

/// Runs `scrimp check` for a file with one application that has these keys. Returns the exit status and the output.
fn check(cluster: &Cluster, keys: &str) -> (i32, String) {
    let file = cluster.path("check.toml");
    fs::write(&file, format!("[[app]]\nname = \"web\"\nport = 8080\n{keys}\n")).unwrap();
    let (status, text) = run(&["check", "--bind", "127.0.0.1:0", "--config", file.to_str().unwrap()]);
    (status.code().unwrap(), text)
}

/// Runs `scrimp password` with this input. Returns the exit status and the standard output.
fn password(name: &str, input: &str) -> (i32, String) {
    let mut child = scrimp().args(["password", name]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // Ignore a failed write: with an invalid name, the command exits without reading.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn check_names_key_place_and_fix_of_bad_input() {
    let cluster = Cluster::new();
    let many: String = (0..65).map(|n| format!("user{n}:{HASH}\n")).collect();
    let costly = format!("anna:{}", HASH.replace("$05$", "$15$"));
    for (name, text) in [("empty", "# none\n"), ("many", &many), ("plain", "anna:hunter2"), ("costly", &costly)] {
        fs::write(cluster.path(name), text).unwrap();
    }
    fs::write(cluster.path("one"), format!("anna:{HASH}")).unwrap();
    cluster.pipe("pipe");
    let rules: String = (0..33).map(|n| format!("[[app.rule]]\npath = '/{n}'\n")).collect();
    let paths = format!("path = {:?}", (0..33).map(|n| format!("/{n}")).collect::<Vec<_>>());
    let long = format!("headers = {{ A = '{0}', B = '{0}' }}", "x".repeat(2100));
    for (keys, key, fix) in [
        ("max-body = '0B'", "max-body", "write \"off\""),
        ("max-body = 0", "max-body", "write \"off\""),
        ("response-timeout = 5", "response-timeout", "with its unit"),
        ("rate = 20", "rate", "\"20/s\""),
        ("rate = '20'\nburst = 5", "rate", "\"20/s\""),
        ("burst = 5", "burst", "add rate"),
        ("rate = '1/s'\n[[app.rule]]\npath = '/a'\nburst = 5", "rule[1].burst", "add rate"),
        ("clients = []", "clients", "\"none\""),
        ("[[app.rule]]\npath = '/a'\nclients = ['10.0.0.0/33']", "rule[1].clients[1]", "a network like"),
        ("users = 'missing'", "users", "check the path"),
        ("users = 'empty'", "users", "scrimp password"),
        ("users = 'many'", "users", "more than 64"),
        ("users = 'plain'", "users", "line 1: the hash is not bcrypt"),
        ("users = 'costly'", "users", "cost is 15"),
        ("users = 'pipe'", "users", "not a regular file"),
        ("headers = { A = \"a\\r\\nB: b\" }", "headers.A", "control character"),
        ("headers = { A = '$host' }", "headers.A", "no variables"),
        ("headers = { content-LENGTH = '1' }", "headers.content-LENGTH", "remove it"),
        ("headers = { A = '1', a = '2' }", "headers", "twice"),
        (&long, "headers", "4 KiB"),
        ("domains = ['*.a.example']\ncanonical = 'www.a.example'", "canonical", "exact entry"),
        ("redirect = '/a'", "redirect", "[[app.rule]]"),
        ("[[app.rule]]\npath = '/a'\nredirect = '/a/b/*'", "rule[1].redirect", "own rule"),
        ("strip-path = true", "strip-path", "set path"),
        ("path = []", "path", "empty"),
        (&paths, "path", "more than 32"),
        ("path = '/a'\n[[app.rule]]\npath = '/b'", "rule[1].path", "outside"),
        ("rule = [{ path = '/a', rate = '1/s' }, { path = '/A', rate = '2/s' }]", "rule[2].path", "two rules"),
        ("rule = [{ path = '/a', extensions = ['.css'] }]", "rule[1].extensions[1]", "after the last dot"),
        ("rule = [{ path = '/a', methods = [] }]", "rule[1].methods", "empty"),
        ("rule = [{ path = '/a', methods = ['get'] }]", "rule[1].methods[1]", "upper case"),
        ("rule = [{ path = '/a', methods = ['PUT'], clients = 'none' }]", "rule[1].methods", "protect all methods"),
        (
            "clients = 'none'\nrule = [{ path = '/a', extensions = ['a'], clients = 'any' }]",
            "rule[1].extensions",
            "cannot lift",
        ),
        ("rule = [{ path = '/a', respond = 100 }]", "rule[1].respond", "200"),
        ("rule = [{ path = '/a', respond = { status = 204, body = 'a' } }]", "rule[1].respond.body", "remove body"),
        ("respond = 404", "respond", "[[app.rule]]"),
        ("request-headers = { Host = 'a' }", "request-headers", "scrimp writes this header"),
        ("dotfiles = true", "dotfiles", "deny"),
        ("rewrite-location = false", "rewrite-location", "strip-path"),
        ("auth = 'https://auth.example/'", "auth", "the domain of a login server"),
        ("auth = '*.example'", "auth", "the domain of a login server"),
        ("auth = 'auth.example'\nusers = 'one'", "auth", "both auth and users"),
        ("auth-path = '/'\ndomains = ['*.example']", "auth-path", "exactly one"),
        ("auth-path = 'check'\ndomains = ['a.example']", "auth-path", "a path like"),
        ("auth-path = '/'\ndomains = ['a.example']\nauth = 'b.example'", "auth-path", "cannot have auth"),
        ("auth-path = '/'\ndomains = ['a.example']\nprotocol = 'h2c'", "auth-path", "protocol http"),
        ("protocol = 'tcp'\nauth = 'a.example'", "auth", "only HTTP"),
        ("[[app.rule]]\nrate = '1/s'", "rule[1]", "path is missing"),
        ("[[app.rule]]\npath = '/a'\nuser = 'x'", "rule[1].user", "did you mean users?"),
        ("[app.rule]\npath = '/a'", "rule", "write [[app.rule]]"),
        (&rules, "rule", "more than 32"),
        ("protocol = 'tcp'\nmax-body = '1MB'", "max-body", "only HTTP"),
        ("protocol = 'udp'\n[[app.rule]]\npath = '/a'", "rule", "only HTTP"),
        ("files = 'public'", "files", "absolute"),
        ("files = '/srv'\nprotocol = 'h2c'", "protocol", "remove protocol"),
        ("fallback = '/index.html'", "fallback", "set files"),
        ("files = '/srv'\nfallback = '/../secret'", "fallback", "inside"),
        ("health = { status = 401 }", "health.status", "a path"),
        ("health = { path = '/', status = '299-200' }", "health.status", "a range"),
    ] {
        let (status, text) = check(&cluster, keys);
        let is_named = text.contains("check.toml:") && text.contains(&format!(" app[1].{key}: "));
        assert!(status == 78 && is_named && text.contains(fix), "{keys}\n{text}");
        assert!(text.contains("1 error in") && !text.contains("hunter2"), "{keys}\n{text}");
    }
    let (status, text) = check(&cluster, "files = '/srv'\n[lb]");
    assert!(status == 78 && text.contains("web: a balancer serves no files: start `scrimp backend`"), "{text}");
    let (status, text) = check(&cluster, "files = '/no/such'\n[[app.rule]]\npath = '/a'\nmax-body = 'off'");
    assert!(status == 0 && text.contains("rules of web: /a") && text.contains("/no/such is not a directory"), "{text}");
}

#[test]
fn label_gives_each_key_to_the_last_rule() {
    let label =
        "web:80,path=/a,path=/b,max-body=1MB,header=A:x:y,rule=/a/in,rate=5/m,client=private,rule=/b,max-body=off";
    let app = container_app(label).unwrap().app;
    let (own, rules) = (&app.settings.root, &app.settings.rules);
    assert_eq!((app.paths_text().as_str(), own.headers.as_slice()[0].value()), ("/a, /b", "x:y"));
    let max_bodies = [own.max_body, rules[0].max_body, rules[1].max_body];
    assert_eq!(max_bodies, [Some(Switch::On(1_000_000.try_into().unwrap())), None, Some(Switch::Off)]);
    assert_eq!([own.rate, rules[0].rate, rules[1].rate], [None, "5/m".parse().ok(), None]);
    assert_eq!([&own.clients, &rules[0].clients, &rules[1].clients].map(Option::is_some), [false, true, false]);
    for (label, expected) in [
        ("web:80,files=/etc", "a label cannot publish"),
        ("web:80,rule=/a,path=/b", "before the first rule="),
        ("web:80,rule=/a,rate=1/s,rate=2/s", "rate is given twice"),
        ("web:80,rule=/a,rule=/b,burst=2", "rule[2].burst: "),
        ("web:80,header=A", "NAME:VALUE"),
        ("web:80,header=A:1,header=A:2", "twice"),
        ("web:80,header=Vary:a,b", "needs a file"),
        ("web:auto,health-port=81", "both cannot have the port"),
    ] {
        let error = container_app(label).unwrap_err();
        assert!(error.contains(expected), "{label}: {error}");
    }
}

#[test]
fn password_refuses_what_cannot_log_in() {
    for (name, input, status) in
        [("anna", "", 1), ("anna", "\n", 1), ("anna", &"x".repeat(73), 1), ("anna", "a\0b", 1), ("a:b", "secret", 2)]
    {
        assert_eq!(password(name, input), (status, String::new()), "{name} {input:?}");
    }
}

/// Returns the status for a request with these credentials in Base64.
fn log_in(listen: SocketAddr, credentials: &str) -> u16 {
    let mut wire = Wire::new(TcpStream::connect(listen).unwrap());
    wire.send(format!("GET /admin HTTP/1.1\r\nhost: a\r\nauthorization: Basic {credentials}\r\n\r\n"));
    wire.response().status()
}

fn reload(node: &Node) -> (bool, String) {
    let (status, text) = run(&["reload", "--admin", &format!("unix:{}", node.socket.display())]);
    (status.success(), text)
}

#[test]
fn reload_reads_users_again_and_keeps_them_after_an_error() {
    // "anna:one" and "ben:two".
    let (anna, ben) = ("YW5uYTpvbmU=", "YmVuOnR3bw==");
    let cluster = Cluster::new();
    let (origin, listen, file) = (Origin::named("web"), cluster.listen(), cluster.path("shop.users"));
    // Windows programs begin a file with a byte order mark.
    let line = password("anna", "\u{feff}one\r\n").1;
    fs::write(&file, format!("\u{feff}{}\r\n", line.trim_end())).unwrap();
    let lb = cluster.balancer("lb", "");
    let app = format!("web:{},listen={},rule=/admin,users={}", origin.port(), listen.port(), file.display());
    let backend = cluster.backend("a", &[&app]);
    lb.wait_ready_backends("web", 1);
    assert_eq!([log_in(listen, anna), log_in(listen, ben)], [200, 401]);
    assert!(!backend.command("status").1.contains("has changed"));

    fs::write(&file, "").unwrap();
    let (is_applied, text) = reload(&backend);
    assert!(!is_applied && text.contains("rule[1].users"), "{text}");
    assert_eq!([log_in(listen, anna), http_get(listen, "a", "/admin").unwrap().0], [200, 401]);

    fs::write(&file, password("ben", "two").1).unwrap();
    assert!(reload(&backend).0);
    eventually("the old user is refused", || log_in(listen, anna) == 401);
    assert_eq!(log_in(listen, ben), 200);
    fs::write(&file, "").unwrap();
    backend.wait_problem(&["shop.users has changed"]);
}

#[test]
fn health_check_uses_its_port_and_status() {
    let cluster = Cluster::new();
    let (origin, status) = (Origin::named("web"), Arc::new(AtomicU16::new(401)));
    let answer = Arc::clone(&status);
    let management = Origin::http(move |_| {
        Some(format!("HTTP/1.1 {} X\r\ncontent-length: 0\r\n\r\n", answer.load(Ordering::SeqCst)).into_bytes())
    });
    let (port, other) = (origin.port(), management.port());
    let listed = format!(
        "[[app]]\nname = 'listed'\nport = {port}\nlisten = {}\nbackends = ['127.0.0.1']\n\
         health = {{ path = '/up', port = {other}, status = [401, '202-204'] }}",
        cluster.listen().port()
    );
    let lb = cluster.balancer("lb", &listed);
    let health = format!("health=/up,health-port={other},health-status=401,health-status=202-204");
    let apps = ["web:PORT", "db:PORT/tcp"]
        .map(|app| format!("{},listen={},{health}", app.replace("PORT", &port.to_string()), cluster.listen().port()));
    let backend = cluster.backend("a", &[&apps[0], &apps[1]]);
    let wait_ready = |count: usize| {
        let are_ready = |apps: &_| ["listed", "web", "db"].iter().all(|app| ready(apps, app) == count);
        lb.wait_json("/v1/apps", &format!("each application has {count} ready backends"), are_ready);
    };
    wait_ready(1);
    status.store(200, Ordering::SeqCst);
    wait_ready(0);
    backend.wait_problem(&[&format!(":{other} returns 200, expected 401 or 202-204")]);
    status.store(203, Ordering::SeqCst);
    wait_ready(1);
    origin.stop_listening();
    wait_ready(0);
}
