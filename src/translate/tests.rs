//! Tests of whole translations.

mod keys;

use scrimp_model::app::RuleTable;
use scrimp_model::name::DomainPattern;

use super::*;
use crate::site::Local;

/// The start of an `[[app]]` that is not commented out.
pub(super) const APP: &str = "\n[[app]]\n";

pub(super) fn plan(text: &str) -> Plan {
    translate(&[(Arc::from("f"), text.to_owned())], &BTreeMap::new()).unwrap()
}

/// Translates the web server configuration `text`. Returns the resulting scrimp configuration, and the notes for the
/// user.
pub(super) fn translated(text: &str) -> (String, String) {
    let plan = plan(text);
    let notes: Vec<String> = plan.notes.findings.iter().chain(&plan.notes.advice).map(ToString::to_string).collect();
    (plan.to_string(), notes.join("\n"))
}

/// Returns an nginx server with an application at `/`, and with the directives `more`.
pub(super) fn site_text(more: &str) -> String {
    let host = "proxy_set_header Host $host;";
    format!("server {{ listen 80 default_server; {host}\nlocation / {{ proxy_pass http://10.0.0.5; }}\n{more} }}")
}

pub(super) fn site(more: &str) -> (String, String) {
    translated(&site_text(more))
}

/// Translates the web server configuration `text`, and returns the backend that `request` then reaches if its client
/// has no password and is on no IP allowlist. `request` is like `POST a.b/x` or `/x`.
pub(super) fn reached(text: &str, request: &str) -> Option<String> {
    let (method, target) = request.split_once(' ').unwrap_or(("GET", request));
    let (host, path) = target.split_at(target.find('/').unwrap());
    let host: DomainPattern = if host.is_empty() { "a.b" } else { host }.parse().unwrap();
    let plan = plan(text);

    // Choose the route as a balancer does: the most specific domain first, and then the longest path.
    let served = plan.services.iter().filter(|service| !matches!(service.local, Some(Local::Files { .. })));
    let routes = served.flat_map(|service| service.app.paths.iter().map(move |prefix| (service, prefix)));
    let (service, prefix) = routes
        .filter(|(service, _)| {
            service.app.domains.is_empty() || service.app.domains.iter().any(|own| own.covers(&host))
        })
        .filter(|(_, prefix)| prefix.covers(path))
        .max_by_key(|(service, prefix)| {
            (service.app.domains.contains(&host), !service.app.domains.is_empty(), prefix.as_str().len())
        })?;

    let settings = [Arc::clone(&service.app.settings)];
    let is_open = RuleTable::merge(prefix, &settings, &settings).is_none_or(|table| {
        let path = &scrimp_model::path::RequestPath::read(path);
        let found = table.find(method, path, false);
        let rule_responds = found.respond().is_some() || found.values.redirect.is_some() || table.hides(path);
        found.guard.clients.is_none() && found.guard.users.is_none() && !rule_responds
    });

    let backend = if let Some(Local::Socket(path)) = &service.local {
        path.clone()
    } else {
        service.backends[0].address(service.backends[0].port)
    };
    is_open.then_some(backend)
}

#[test]
fn what_scrimp_cannot_do_is_left_out_and_listed() {
    for (line, message) in [
        ("location /old { proxy_pass http://10.0.0.6/new; }", "only strips the path"),
        ("location ~ x { proxy_pass http://10.0.0.6; }", "cannot tell which paths"),
        ("location /a { proxy_pass http://10.0.0.300; }", "not the address of a backend"),
        ("location /a { fastcgi_pass 10.0.0.6:80; }", "passes on only HTTP"),
    ] {
        let (config, notes) = site(line);
        assert!(!config.contains(APP), "{config}");
        assert!(notes.contains("f:3: ") && notes.contains(message), "{notes}");
    }

    let (config, notes) = site("location /a/ { root /a; }");
    assert!(config.matches(APP).count() == 1 && notes.contains("a backend serves files"), "{config}{notes}");

    let (config, notes) = site("} server { listen 127.0.0.1:81; location / { proxy_pass http://10.0.0.6; }");
    assert!(!config.contains("10.0.0.6") && notes.contains("open to other machines"), "{config}{notes}");
}

#[test]
fn redirect_to_https_keeps_port_80() {
    let secure = "server { listen 443 ssl; server_name a.b; location / { proxy_pass http://10.0.0.5; } }";
    for (redirect, leads_others) in [
        ("server_name a.b; location / { return 301 https://$host$request_uri; }", false),
        ("server_name a.b; return 301 https://a.b$request_uri;", false),
        ("server_name a.b www.a.b; return 301 https://a.b$request_uri;", true),
        ("server_name a.b www.a.b; return 301 https://$server_name$request_uri;", true),
        ("server_name a.b www.a.b; location / { return 301 https://a.b$request_uri; }", true),
        ("server_name _; return 301 https://a.b$request_uri;", true),
        ("server_name www.a.b; return 301 https://a.b$request_uri;", true),
        ("server_name a.b www.a.b; if ($scheme = http) { return 301 https://a.b$request_uri; }", true),
    ] {
        let (config, notes) = translated(&format!("{secure}\nserver {{ listen 80; {redirect} }}"));
        assert!(config.contains(APP) && !config.contains("https-redirect"), "{redirect}\n{config}");

        let findings: Vec<&str> = notes.lines().filter(|line| line.starts_with("f:2: ")).collect();
        assert_eq!(findings.len(), usize::from(leads_others), "{redirect}\n{notes}");

        let is_named = leads_others && !redirect.contains("server_name _");
        assert_eq!(config.contains("canonical = \"a.b\""), is_named, "{redirect}\n{config}");
    }

    let other = "server { server_name a.b www.a.b; if ($host = www.a.b) { return 301 https://a.b$request_uri; } \
                 location / { proxy_pass http://10.0.0.5; } }";
    let (config, notes) = translated(other);
    assert!(config.contains("listen = 80") && config.contains("canonical = \"a.b\""), "{config}{notes}");
}

#[test]
fn files_beside_an_application_are_listed() {
    let app = "location @app { proxy_pass http://10.0.0.5; }";
    for (files, position) in [
        ("try_files $uri @app;", "f:2: try_files $uri @app"),
        ("location / { try_files $uri $uri/ @app; }", "f:2: try_files $uri $uri/ @app"),
        ("location /x/ { proxy_pass http://10.0.0.5; }\nroot /srv;", "f:1: server"),
    ] {
        let text = format!("server {{ server_name a.b; {app}\n{files} }}");
        let (config, notes) = translated(&text);
        assert!(config.contains(APP) && notes.contains(position), "{files}\n{config}\n{notes}");
        assert!(notes.contains(" files"), "{files}\n{notes}");

        let summary = plan(&text).notes.summary();
        assert!(summary.contains("a.b, port 80: works"), "{files}\n{summary}");
    }
}

#[test]
fn other_formats_are_refused_with_what_to_do() {
    let error = |text: &str| translate(&[(Arc::from("f"), text.to_owned())], &BTreeMap::new()).unwrap_err().to_string();
    for caddy in [
        "a.b {\n\treverse_proxy 10.0.0.5\n}",
        "{\n\temail a@b\n}\na.b {\n\treverse_proxy /x/* 10.0.0.5\n}",
        "a.b\nreverse_proxy 10.0.0.5",
        "a.b {\n\troot * /srv\n\tfile_server\n}",
    ] {
        assert!(error(caddy).contains("caddy adapt --config"), "{caddy}: {}", error(caddy));
    }

    let haproxy = "global\n  maxconn 9\nfrontend a\n  bind :80\n  default_backend b\nbackend b\n  server c 10.0.0.5:80";
    assert!(error(haproxy).contains("HAProxy's configuration is not supported"), "{}", error(haproxy));

    for broken in ["server {\n  listen 80\n}", "{\"apps\": 1", "x"] {
        assert!(error(broken).starts_with("f:"), "{broken}: {}", error(broken));
    }
}

#[test]
fn upstream_keeps_weights_and_policy() {
    let upstream = "upstream u { ip_hash; server 10.0.0.5:81 weight=3; server 10.0.0.6:82; server 10.0.0.7 down; }";
    let server = "server { server_name a.b; location / { proxy_pass http://u; } }";
    let (config, _) = translated(&format!("{upstream} {server}"));

    assert!(config.contains("backends = [\"10.0.0.5,weight=300\", \"10.0.0.6:82\"]"), "{config}");
    assert!(config.contains("policy = \"hash\"") && config.contains("port = 81"), "{config}");
    let command = "# On 10.0.0.6:\n#   scrimp join - --app u:82/http,domain=a.b,policy=hash,max-body=1MiB\n";
    assert!(config.contains(command), "{config}");
}

#[test]
fn host_names_of_backends_are_kept() {
    let upstream = "upstream u { server Web_1:81 weight=2; server unix-box; server localhost:81; server [::1]:82; }";
    let (config, notes) = translated(&format!("{upstream} server {{ location / {{ proxy_pass http://u; }} }}"));
    assert!(config.contains(r#"["web_1,weight=200", "unix-box:80", "127.0.0.1", "[::1]:82"]"#), "{config}");
    assert!(notes.contains("f:1: unix-box\n    the balancer must be able to resolve"), "{notes}");

    let stream = translated("stream { server { listen 5432; proxy_pass db.lan:5433; } }").0;
    assert!(stream.contains("port = 5433") && stream.contains(r#"backends = ["db.lan"]"#), "{stream}");

    for (dial, host) in [("gate:9000", "gate"), (":9000", "127.0.0.1")] {
        let config = caddy(&[&to_app("", dial)]).0;
        assert!(config.contains("port = 9000") && config.contains(&format!("backends = [\"{host}\"]")), "{config}");
    }

    for dial in ["", "a:0", "a:80-89", "a,weight=5", "exec:sh", "srv:a.b", "file:///a", "-", "unix/a"] {
        assert!(!caddy(&[&to_app("", dial)]).0.contains(APP), "{dial}");
    }
}

#[test]
fn no_directive_of_nginx_is_passed_over_in_silence() {
    let text = "events { } http { upstream u { server 10.0.0.5; } server { location / { proxy_pass http://u; } \
                location /a { location /a/b { proxy_pass http://u; } } } } \
                stream { server { listen 81; proxy_pass 10.0.0.5:81; } }";
    assert!(!translated(text).1.contains("strange"));

    for (at, _) in text.match_indices('}') {
        let (before, after) = text.split_at(at);
        let notes = translated(&format!("{before}strange on;{after}")).1;
        assert!(notes.contains("strange on"), "{before}<strange>: {notes}");
    }
}

/// Translates these routes of a Caddy server on port 80.
pub(super) fn caddy(routes: &[&str]) -> (String, String) {
    translated(&caddy_text(routes))
}

pub(super) fn caddy_text(routes: &[&str]) -> String {
    format!(
        r#"{{"apps": {{"http": {{"servers": {{"s": {{"listen": [":80"], "routes": [{}]}}}}}}}}}}"#,
        routes.join(", ")
    )
}

/// Returns a Caddy route with these matchers that leads to an application.
pub(super) fn to_app(matchers: &str, address: &str) -> String {
    format!(
        r#"{{"match": [{{{matchers}}}], "handle": [{{"handler": "reverse_proxy", "upstreams": [{{"dial": "{address}"}}]}}]}}"#
    )
}

/// Returns a Caddy route for these hosts with inner routes.
pub(super) fn subroute(hosts: &str, routes: &[&str]) -> String {
    let routes = routes.join(", ");
    format!(
        r#"{{"match": [{{"host": [{hosts}]}}], "handle": [{{"handler": "subroute", "routes": [{routes}]}}], "terminal": true}}"#
    )
}

#[test]
fn password_of_a_whole_caddy_site_protects_its_paths() {
    let api = to_app(r#""path": ["/api/*"]"#, "10.0.0.5:80");
    assert!(caddy(&[&api]).0.contains("path = \"/api/\""), "{}", caddy(&[&api]).0);

    let (config, notes) = caddy(&[r#"{"handle": [{"handler": "authentication"}]}"#, &api]);
    assert!(!config.contains(APP) && notes.contains("f:1: authentication"), "{config}{notes}");
}

#[test]
fn hosts_within_a_caddy_site_become_sites() {
    let app = to_app(r#""host": ["app.a.b"]"#, "10.0.0.5:80");
    let wiki = to_app("", "10.0.0.6:80");
    let wiki = subroute(r#""wiki.a.b""#, &[r#"{"handle": [{"handler": "authentication"}]}"#, &wiki]);
    let rest = r#"{"handle": [{"handler": "static_response", "abort": true}]}"#;
    let (config, notes) = caddy(&[&subroute(r#""*.a.b""#, &[&app, &wiki, rest])]);

    assert!(config.matches(APP).count() == 1 && config.contains("domains = [\"app.a.b\"]"), "{config}");
    assert!(notes.contains("f:1: wiki.a.b: authentication"), "{notes}");
}

#[test]
fn wildcard_beside_a_site_for_any_host_is_listed() {
    let site = subroute(r#""*.a.b""#, &[&to_app("", "10.0.0.5:80")]);
    assert!(plan(&caddy_text(&[&site])).is_exact());
    assert!(caddy(&[&site, r#"{"handle": [{"handler": "error"}]}"#]).1.contains("* stands for several labels"));
}

#[test]
fn redirected_host_within_a_caddy_site_is_listed() {
    let redirect =
        r#"{"match": [{"host": ["www.a.b"]}], "handle": [{"handler": "static_response", "status_code": 302}]}"#;
    let site = subroute(r#""a.b", "www.a.b""#, &[redirect, &to_app("", "10.0.0.5:80")]);
    let (config, notes) = caddy(&[&site]);

    assert!(config.contains("domains = [\"a.b\"]"), "{config}");
    assert!(notes.contains("got status 302, and gets status 404 now"), "{notes}");
}

#[test]
fn no_key_of_caddy_is_passed_over_in_silence() {
    let text = r#"{"apps": {"http": {"servers": {"s": {"listen": [":443"], "automatic_https": {}, "routes": [{"match":
        [{"host": ["a.b"]}], "handle": [{"handler": "subroute", "routes": [{"handle": [{"handler": "encode"}]},
        {"match": [{"path": ["/a/*"]}], "handle": [{"handler": "reverse_proxy", "transport": {"protocol": "http", "tls": {}},
        "health_checks": {"active": {"uri": "/up"}, "passive": {}}, "load_balancing": {"selection_policy": {"policy":
        "ip_hash"}}, "headers": {"request": {}}, "upstreams": [{"dial": "10.0.0.5:80"}]}]}]}]}],
        "tls_connection_policies": [{"match": {"sni": []}, "certificate_selection": {}}]}}},
        "tls": {"certificates": {"load_files": [{"certificate": "/c", "key": "/k"}]},
        "automation": {"policies": [{"issuers": [{"module": "acme"}]}]}}}}"#;
    let usual = translated(text);
    assert!(usual.0.contains("mode = \"on\"") && usual.0.contains("health = \"/up\""), "{}", usual.0);

    for (at, _) in text.match_indices('{') {
        let (before, after) = text.split_at(at + 1);
        let comma = if after.starts_with('}') { "" } else { "," };

        // Insert an unknown key into each JSON object except `servers`, where Caddy accepts any key as the name of a
        // server.
        if !before.ends_with("\"servers\": {") {
            let notes = translated(&format!("{before}\"strange\": [1]{comma}{after}")).1;
            assert_ne!(notes, usual.1, "{before}<strange>");
        }
    }
}

#[test]
fn public_file_keeps_the_application() {
    for location in [
        "location /a.ico { alias /srv/b.ico; }",
        "location = /a.ico { alias /srv/b.ico; }",
        "location ^~ /a.ico { alias /srv/b.ico; default_type image/x-icon; }",
        "index index.php; location /a.ico { root /srv; }",
        "location /a.ico { root /srv; try_files $uri /b.ico =404; }",
    ] {
        for path in ["/", "/a.ico", "/a.icon"] {
            assert!(reached(&site_text(location), path).is_some(), "{location} {path}");
        }

        let (config, notes) = site(location);
        assert!(!config.contains("files =") && notes.contains("may be missing"), "{config}{notes}");
    }

    let (config, notes) = translated("server { root /www; location /a.ico { alias /srv/a.ico; } }");
    assert!(config.contains("files = \"/www\""), "{notes}");
}

#[test]
fn public_file_without_a_root_keeps_the_application() {
    for path in ["/favicon.ico", "/robots.txt"] {
        let location = |inner: &str| site_text(&format!("location {path} {{ {inner} }}"));
        assert!(reached(&location("access_log off; log_not_found off;"), "/").is_some(), "{path}");

        for protection in ["deny all;", "return 404;", "try_files /none =403;"] {
            assert_eq!(reached(&location(protection), &format!("{path}2")), None, "{path} {protection}");
        }
    }
}

#[test]
fn each_site_with_fastcgi_gets_the_hint_for_php() {
    let front = "root /srv; index index.php; location / { try_files $uri $uri/ /index.php?$args; }";
    for php in [
        "location ~ \\.php$ { try_files $fastcgi_script_name =404; fastcgi_pass unix:/php; }",
        "location ~ [^/]\\.php(/|$) { fastcgi_pass unix:/php; }",
        "location ~ \\.php$ { if (-f $request_filename) { fastcgi_pass unix:/php; } }",
        "if ($http_a) { return 403; } location ~ \\.php$ { fastcgi_pass unix:/php; }",
    ] {
        let notes = translated(&format!("server {{ {front} {php} }}")).1;
        assert!(notes.contains("fastcgi_pass") && notes.contains("`scrimp php DIRECTORY`"), "{php}\n{notes}");
    }
}

#[test]
fn source_of_caddy_templates_is_not_served() {
    let templates = r#"{"handle": [{"handler": "templates"}]}"#;
    for source in [r#"{"handle": [{"handler": "file_server", "root": "/srv"}]}"#, &to_app("", "10.0.0.5:80")] {
        let (config, notes) = caddy(&[templates, source]);
        assert!(!config.contains("[[app]]\n") && notes.contains("would send their source"), "{config}{notes}");
    }
}

#[test]
fn download_stays_a_download() {
    let download = "add_header Content-Disposition attachment;";
    let config =
        |location: &str| translated(&format!("server {{ root /srv; location {location} {{ {download} }} }}")).0;

    for location in ["~ \\.(html|svg)$", "~* \\.(html|svg)$", "~ ^/up/.*\\.svg$", "/up/"] {
        let config = config(location);
        assert!(config.contains(r#"Content-Disposition" = "attachment""#), "{location}\n{config}");
    }

    // No rule can match all paths of these locations, so only an application with the header may remain.
    for location in ["~ /up/[0-9]+", "/up"] {
        let config = config(location);
        assert_eq!(config.matches("files = ").count(), config.matches("attachment").count(), "{location}\n{config}");
    }
}

#[test]
fn page_for_404_gets_the_advice_for_files() {
    let errors = r#""errors": {"routes": [{"match": [{"expression": "{http.error.status_code} in [404]"}]}]}"#;
    let caddy = caddy_text(&[&to_app("", "10.0.0.5:80")]).replace(r#""listen""#, &format!(r#"{errors}, "listen""#));

    for text in [caddy, site_text("error_page 404 /missing.html;")] {
        let notes = translated(&text).1;
        assert!(notes.contains("404.html in the directory of `files`"), "{notes}");
    }
}

#[test]
fn protected_file_stays_closed() {
    for inner in [
        "alias /srv/a.txt; deny all;",
        "alias /srv/a.txt; allow 10.0.0.1; deny all;",
        "alias /srv/a.txt; auth_basic x;",
        "alias /srv/a.txt; internal;",
        "alias /srv/a.txt; strange on;",
        "alias /srv/a.txt; limit_except POST { deny all; }",
        "alias /srv/a.txt; error_page 404 = @gate;",
        "alias /srv/$remote_user/a.txt;",
        "alias /srv/refused.html;",
        "root /srv; try_files $uri =403;",
        "root /srv; try_files /none =404;",
    ] {
        for (modifier, path) in [("=", "/a.txt"), ("", "/a.txt"), ("", "/a.txt2")] {
            let text = site_text(&format!("location {modifier} /a.txt {{ {inner} }}"));
            assert_eq!(reached(&text, path), None, "{text}");
        }
    }
}

#[test]
fn hidden_file_counts_only_below_the_root() {
    let is_served = |file: &str| {
        let route = format!(r#"{{"handle": [{{"handler": "file_server", "root": "/srv/a", "hide": ["{file}"]}}]}}"#);
        caddy(&[&route]).0.contains("files = ")
    };

    for file in ["/etc/caddy/sites/a.caddy", "/srv/a.caddy", "/etc/caddy/Caddyfile", "./Caddyfile"] {
        assert!(is_served(file), "{file}");
    }

    for file in "/srv/a/Caddyfile /srv//a/b /srv /srv/*/b /etc/../srv/a/b /{env.A}/b .git ./b Caddyfile".split(' ') {
        assert!(!is_served(file), "{file}");
    }
}

#[test]
fn body_has_the_escapes_of_nginx() {
    let config = site(r#"location = /a { return 200 "a\nb\tc\r\\n\"\ \d"; }"#).0;
    assert!(config.contains(r#"body = "a\nb\tc\r\\n\"\\ \\d""#), "{config}");

    let config = site("location = /a { return 200 a\u{a0}b\\n; }").0;
    assert!(config.contains("body = \"a\u{a0}b\\n\""), "{config}");
}

#[test]
fn summary_says_whether_a_site_works() {
    for (more, verdict) in [
        ("", "works"),
        ("location /a/ { deny all; }", "works"),
        ("location /a/ { alias /srv/; }", "works once a backend serves its files"),
        ("location /a/ { auth_request /b; root /srv; }", "works in part: check /a/…"),
        ("location /a.ico { alias /srv/a.ico; }", "works in part: check /a.ico"),
        ("strange on;", "does not work: it is left out"),
    ] {
        assert_eq!(plan(&site_text(more)).notes.summary(), format!("any host, port 80: {verdict}\n\n"), "{more}");
    }

    let summary =
        plan(&site_text("listen 81; listen 443 ssl; server_name a.b; ssl_certificate /c; ssl_certificate_key /k;"))
            .notes
            .summary();
    assert!(summary.contains("port 81: does not work") && summary.contains("port 443: works\n"), "{summary}");
}

#[test]
fn summary_names_the_weaker_lines_of_each_site() {
    let server =
        |name, more| format!("server {{ server_name {name}; {more} location / {{ proxy_pass http://10.0.0.5; }} }}");
    let text = format!("limit_conn c 1;\n{}\n{}", server("a.b", "add_header X-A $a;"), server("c.d", ""));
    let shared = "port 80: works\n  weaker: f:1: limit_conn c 1\n";
    assert_eq!(plan(&text).notes.summary(), format!("a.b, {shared}  weaker: f:2: add_header X-A $a\nc.d, {shared}\n"));

    let header = r#"{"handle": [{"handler": "headers", "response": {"set": {"X-A": ["{a}"]}}}]}"#;
    let app = to_app("", "10.0.0.5:80");
    let text = caddy_text(&[&subroute(r#""a.b""#, &[header, &app]), &subroute(r#""c.d""#, &[&app])]);
    let summary = plan(&text).notes.summary();
    assert!(
        summary.starts_with("a.b, port 80: works\n  weaker: ") && summary.ends_with("c.d, port 80: works\n\n"),
        "{summary}"
    );
}
