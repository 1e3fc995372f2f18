//! Settings in generate mode: each one works, or `scrimp check` reports that it has no effect.

use std::assert_matches;
use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use support::nginx::wait_for_old_workers;
use support::node::{self, Cluster};
use support::site::{Mode, NEIGHBOUR, OUTSIDER, PROXY, Site, app, connect, get, wait_status};
use support::{Origin, Wire, eventually, ok, tls};

const TRUSTED: &str = "trusted-proxies = [\"10.0.0.0/8\"]";

/// Starts an application that responds with the headers `X-Real-IP`, `X-Forwarded-Proto` and `X-Forwarded-For`.
fn forwarded_headers() -> Origin {
    Origin::http(|request| {
        let value = |name| request.field(name).unwrap_or_default();
        Some(ok(&["x-real-ip", "x-forwarded-proto", "x-forwarded-for"].map(value).join(" | ")))
    })
}

fn headers_of_trusted_proxies_count(mode: Mode) {
    let (origin, authority) = (forwarded_headers(), tls::Authority::new());
    let files = &authority.site("site", &["site.example"]).files;
    let lb = format!("{TRUSTED}\n[[lb.certificate]]\nchain = {:?}\nkey = {:?}", files.chain, files.key);
    std::os::unix::fs::symlink(&files.key, format!("{}.key", files.chain.display())).unwrap();
    let _site = Site::start(mode, &lb, &app("web", "http", origin.port(), 443, "domains = [\"site.example\"]"));
    let https = "X-Forwarded-Proto: https\r\n";
    wait_status(PROXY, 80, "/", 301);
    eventually("a proxy that has ended TLS is served", || get(PROXY, 80, "/", https).status() == 200);
    wait_for_old_workers();
    for (headers, expected) in [
        (https, "10.0.0.6 | https | 10.0.0.6"),
        ("X-Forwarded-For: 203.0.113.7\r\nX-Forwarded-Proto: https\r\n", "203.0.113.7 | https | 203.0.113.7, 10.0.0.6"),
        (
            "X-Forwarded-For: 198.51.100.1, 203.0.113.7, 10.0.0.5\r\nX-Forwarded-Proto: wss\r\n",
            "203.0.113.7 | https | 198.51.100.1, 203.0.113.7, 10.0.0.5, 10.0.0.6",
        ),
        ("X-Forwarded-Proto: HTTPS, http\r\n", "10.0.0.6 | https | 10.0.0.6"),
        ("Forwarded: for=192.0.2.1;proto=https\r\n", "10.0.0.6 | https | 10.0.0.6"),
        ("X-Forwarded-Ssl: on\r\n", "10.0.0.6 | https | 10.0.0.6"),
    ] {
        assert_eq!(get(PROXY, 80, "/", headers).text(), expected, "{headers}");
    }
    assert_eq!(get(OUTSIDER, 80, "/", https).status(), 301);
}

fn hash_and_timeouts_work_behind_a_proxy(mode: Mode) {
    let origins = ["a", "b", "c"].map(Origin::named);
    let (mirror, deletes) = (forwarded_headers(), Arc::new(AtomicUsize::new(0)));
    // These backends never respond to a DELETE.
    let silent = ["d", "e"].map(|name| {
        let deletes = Arc::clone(&deletes);
        Origin::http(move |request| {
            let is_delete = request.line.starts_with("DELETE");
            deletes.fetch_add(usize::from(is_delete), Ordering::SeqCst);
            Some(if is_delete { Vec::new() } else { ok(name) })
        })
    });
    let silent_at = silent.each_ref().map(|origin| origin.address.to_string());
    let silent_app = app("silent", "http", 1, 8003, &format!("backends = {silent_at:?}"));
    let backends = origins.each_ref().map(|origin| origin.address.to_string());
    let sticky = app("sticky", "http", 1, 8001, &format!("policy = \"hash\"\nbackends = {backends:?}"));
    let lb = format!("{TRUSTED}\n[lb.timeouts]\nresponse = \"2s\"\nresponse-pause = \"2s\"\n{sticky}{silent_app}");
    let apps = app("mirror", "http", mirror.port(), 8002, "");
    let _site = Site::start(mode, &lb, &apps);
    wait_status(PROXY, 8002, "/", 200);
    let forged = "X-Forwarded-For: 203.0.113.7\r\nX-Real-IP: 203.0.113.7\r\nX-Forwarded-Proto: https\r\n";
    assert_eq!(get(NEIGHBOUR, 8002, "/", forged).text(), "192.168.0.9 | http | 192.168.0.9");
    wait_status(PROXY, 8001, "/", 200);
    let reached = |list: &dyn Fn(u8) -> String| {
        let backend = |number| get(PROXY, 8001, "/", &format!("X-Forwarded-For: {}\r\n", list(number))).body;
        (1..=60).map(backend).collect::<BTreeSet<_>>().len()
    };
    eventually("60 clients reach all backends", || reached(&|client| format!("203.0.113.{client}")) == 3);
    wait_for_old_workers();
    assert_eq!(reached(&|proxy| format!("203.0.113.7, 10.0.1.{proxy}")), 1);
    wait_status(PROXY, 8003, "/", 200);
    eventually("both backends serve", || get(PROXY, 8003, "/", "").body != get(PROXY, 8003, "/", "").body);
    wait_for_old_workers();
    let mut wire = Wire::new(connect(PROXY, 8003).unwrap());
    wire.send("DELETE / HTTP/1.1\r\nHost: site.example\r\n\r\n");
    assert_eq!((wire.response().status(), deletes.load(Ordering::SeqCst)), (504, 1));
}

#[test]
#[ignore = "needs nginx"]
fn nginx_keeps_headers_of_trusted_proxies() {
    headers_of_trusted_proxies_count(Mode::Nginx);
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_keeps_headers_of_trusted_proxies() {
    headers_of_trusted_proxies_count(Mode::Haproxy);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_hashes_the_client_and_times_out() {
    hash_and_timeouts_work_behind_a_proxy(Mode::Nginx);
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_hashes_the_client_and_times_out() {
    hash_and_timeouts_work_behind_a_proxy(Mode::Haproxy);
}

/// Returns the beginning of a configuration for a template whose file no program loads.
fn generate(cluster: &Cluster, template: &str) -> String {
    let (target, commands) = (cluster.path("out.conf"), "check = [\"true\"], reload = [\"true\"]");
    format!("[lb]\nmode = \"generate\"\ngenerate = {{ template = {template:?}, target = {target:?}, {commands} }}\n")
}

/// Runs `scrimp check`, and returns its output.
fn check(cluster: &Cluster, config: &str) -> String {
    let file = cluster.path("check.toml");
    fs::write(&file, config).unwrap();
    let (status, text) =
        node::run(&["check", "--key", cluster.key.to_str().unwrap(), "--config", file.to_str().unwrap()]);
    assert!(status.success(), "{text}");
    text
}

/// Runs `scrimp check`, and returns its notes.
fn notes(cluster: &Cluster, config: &str) -> Vec<String> {
    check(cluster, config).lines().filter_map(|line| Some(line.strip_prefix("note: ")?.to_owned())).collect()
}

#[test]
fn check_tells_what_a_template_can_lose_without_any_setting() {
    let cluster = Cluster::new();
    for (template, expected) in [("haproxy", "chunked upload"), ("nginx", "fixed port"), ("nginx-stream", "fixed port")]
    {
        let text = check(&cluster, &generate(&cluster, template));
        assert!(text.lines().any(|line| line.starts_with("caveat: ") && line.contains(expected)), "{text}");
        assert!(text.contains("a backend that responds with 5xx is neither ejected nor reported"), "{text}");
    }
}

#[test]
fn check_names_exactly_the_balancer_settings_without_effect() {
    let cluster = Cluster::new();
    let own = cluster.path("own.tera");
    fs::write(&own, "{# applies: lb.timeouts.idle #}{{ timeouts.idle }}").unwrap();
    // Each key with a value, and the templates that use it: nginx, stream, HAProxy, own.
    let keys = [
        ("allow", "[{}]", "nsho"),
        ("acme.mode", "\"off\"", "nsho"),
        ("acme.authority", "\"https://127.0.0.1:1/dir\"", "nh"),
        ("policy", "\"hash\"", "nsh"),
        ("trusted-proxies", "[\"private\"]", "nsh"),
        ("proxy-protocol", "[8000]", "nsh"),
        ("https-redirect", "false", "nh"),
        ("timeouts.connect", "\"1s\"", "nsh"),
        ("timeouts.first-byte", "\"1s\"", "sh"),
        ("timeouts.header", "\"1s\"", "nh"),
        ("timeouts.body-progress", "\"1s\"", "nh"),
        ("timeouts.idle", "\"1s\"", "nho"),
        ("timeouts.response", "\"1s\"", ""),
        ("timeouts.response-pause", "\"2s\"", "nh"),
        ("timeouts.tcp-idle", "\"1s\"", "sh"),
        ("timeouts.udp-idle", "\"1s\"", "s"),
        ("bind", "[\"10.0.0.1\"]", ""),
        ("workers", "1", ""),
        ("hold", "\"1s\"", ""),
        ("on-removal", "\"kill\"", ""),
        ("hsts", "\"1y\"", ""),
        ("acme.pass-challenges", "[\"mail.example\"]", "nh"),
        ("error-page", "[]", ""),
        ("request-log.file", "\"journal\"", ""),
        ("temporary-files.max-size", "\"1GB\"", ""),
        ("limits.memory", "\"100MB\"", ""),
        ("limits.connections", "100", ""),
        ("limits.header-bytes", "\"16KiB\"", ""),
    ];
    let lines: String = keys.iter().map(|(key, value, _)| format!("{key} = {value}\n")).collect();
    for (letter, template) in [('n', "nginx"), ('s', "nginx-stream"), ('h', "haproxy"), ('o', own.to_str().unwrap())] {
        let notes = notes(&cluster, &(generate(&cluster, template) + &lines));
        for (key, _, users) in keys {
            let is_named = notes.iter().any(|note| note.contains(&format!(" lb.{key}: this setting has no effect")));
            assert_eq!(is_named, !users.contains(letter), "{template}: {key}: {notes:#?}");
        }
    }
    let in_proxy_mode = notes(&cluster, &format!("[lb]\ngenerate.template = \"haproxy\"\n{lines}"));
    assert_matches!(&in_proxy_mode[..], [note] if note.contains("lb.generate.template"), "{in_proxy_mode:#?}");
}

#[test]
fn check_names_passed_challenges_without_a_certificate_file() {
    let cluster = Cluster::new();
    let lines = "acme.mode = \"on\"\nacme.pass-challenges = [\"mail.example\"]\n";
    let notes = notes(&cluster, &(generate(&cluster, "nginx") + lines));
    assert!(notes.iter().any(|note| note.contains("no certificate in a file covers")), "{notes:#?}");
}

#[test]
fn check_names_application_settings_without_effect() {
    let cluster = Cluster::new();
    let own = cluster.path("own.tera");
    fs::write(&own, "{% for pool in pools %}{{ pool.backends[0].address }}{% endfor %}").unwrap();
    let own = own.to_str().unwrap();
    for (template, protocol, setting, expected) in [
        ("nginx", "http", "weight = 5\npolicy = \"hash\"\ncompress = true\nconnections = 5\nclients = \"none\"", ""),
        ("nginx", "http", "bandwidth = \"1MB\"", "`bandwidth`"),
        ("nginx", "h2c", "connection-bandwidth = \"1MB\"", "`connection-bandwidth`"),
        ("nginx", "h2c", "health = \"/up\"", "`health`"),
        ("nginx", "tcp", "", "does not serve tcp"),
        ("nginx-stream", "tcp", "proxy-protocol = \"v1\"\nconnection-bandwidth = \"1MB\"", ""),
        ("nginx-stream", "tcp", "proxy-protocol = \"v2\"", "version 2"),
        ("haproxy", "tcp", "connection-bandwidth = \"1MB\"", "`connection-bandwidth`"),
        ("haproxy", "udp", "", "cannot forward UDP"),
        (own, "http", "", ""),
        (own, "http", "compress = true", "`compress`"),
        ("nginx", "http", "buffer-requests = false", ""),
        ("haproxy", "http", "buffer-requests = false", ""),
        (own, "http", "buffer-requests = false", "`buffer-requests`"),
        ("nginx-stream", "tcp", "drain-grace = \"1s\"", "drain-grace"),
        (own, "http", "weight = 5", "`weight`"),
        (own, "tcp", "", "`clients`"),
    ] {
        let notes = notes(&cluster, &(generate(&cluster, template) + &app("a", protocol, 8080, 8000, setting)));
        let is_right = notes.len() == usize::from(!expected.is_empty()) && notes.concat().contains(expected);
        assert!(is_right, "{template}: {protocol} with {setting}: {notes:#?}");
    }
}

#[test]
fn status_names_settings_of_backends_that_the_template_ignores() {
    let (cluster, origin) = (Cluster::new(), Origin::named("web"));
    let own = cluster.path("own.tera");
    fs::write(&own, "{% for pool in pools %}{{ pool.backends[0].address }}{% endfor %}").unwrap();
    let lb = cluster.start("lb", "lb", &generate(&cluster, own.to_str().unwrap()), &[]);
    let _backend = cluster.backend("web", &[&format!("web:{},listen=8000,policy=hash", origin.port())]);
    lb.wait_problem(&["the setting `policy` of application web has no effect"]);
}
