//! Translates the configuration of scrimplb, nginx and Caddy into one for scrimp (`scrimp migrate`).
//!
//! ```text
//! scrimplb's JSON ──► scrimplb ─┐
//! nginx -T ─────────► nginx ────┼──► plan ──► print ──► scrimp.toml, with what to run on which machine
//! caddy adapt ──────► caddy ────┘       └───► notes ──► the lines that could not be translated
//! ```
//!
//! This crate does no I/O. Each setting of the input is translated, or known to be unneeded, or listed in
//! [`Plan::notes`]. Access control fails closed: if scrimp cannot protect a path as the old configuration did, it does
//! not serve that path.

mod caddy;
mod json;
mod nginx;
mod notes;
mod plan;
mod print;
mod scrimplb;

use std::sync::Arc;

use json::Json;
pub use notes::{Finding, Notes, SourceLine};
pub use plan::{Origin, Plan};

/// Why an input cannot be read at all.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MigrateError {
    /// The input is malformed.
    #[error("{place}: {message}")]
    Syntax {
        /// The file and line of the error.
        place: SourceLine,
        /// The error.
        message: String,
    },
    /// The input's format is not supported. The text says what to do.
    #[error("{0}")]
    Unknown(&'static str),
}

/// An input file: its name, for messages, and its content.
pub type Input = (Arc<str>, String);

/// Translates a configuration, which may be in several files. The format is detected from the content. The plan's
/// `Display` prints the `scrimp.toml`.
///
/// # Errors
/// If the files are malformed, or their format is not supported.
pub fn migrate(files: &[Input]) -> Result<Plan, MigrateError> {
    let mut plan = Plan::default();
    let is_json = files.iter().all(|(_, text)| text.trim_start().starts_with('{'));
    let result = if is_json { json(files, &mut plan) } else { nginx::read(files, &mut plan) };
    result.map_err(|error| other_format(files).map_or(error, MigrateError::Unknown))?;
    plan.finish();
    Ok(plan)
}

fn json(files: &[Input], plan: &mut Plan) -> Result<(), MigrateError> {
    let documents: Vec<Json> = files.iter().map(|(name, text)| Json::parse(name, text)).collect::<Result<_, _>>()?;
    match documents.as_slice() {
        [caddy] if caddy.get("apps").is_some() => caddy::read(caddy, plan),
        all if all.iter().all(scrimplb::is_known) => scrimplb::read(all, plan)?,
        _ => return Err(MigrateError::Unknown("this JSON is neither scrimplb's configuration nor from `caddy adapt`")),
    }
    Ok(())
}

/// Returns advice if the files are a Caddyfile or an HAProxy configuration, which cannot be translated directly.
fn other_format(files: &[Input]) -> Option<&'static str> {
    let lines = || files.iter().flat_map(|(_, text)| text.lines()).filter(|line| !line.trim_end().ends_with(';'));
    let has =
        |names: &[&str]| lines().any(|line| line.split_whitespace().next().is_some_and(|name| names.contains(&name)));
    if has(&["reverse_proxy", "php_fastcgi", "file_server", "respond", "redir"]) {
        Some(
            "this is a Caddyfile, which Caddy must translate first: run `caddy adapt --config /etc/caddy/Caddyfile | scrimp \
             migrate - > scrimp.toml`, with the path of your file",
        )
    } else if has(&["global", "defaults", "frontend", "backend"]) {
        Some(
            "HAProxy's configuration is not supported: write an [[app]] for each `backend`, with its servers in `backends` and \
             the hosts and path that lead to it in `domains` and `path`, see settings.md",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(text: &str) -> (String, String) {
        let plan = migrate(&[(Arc::from("f"), text.to_owned())]).unwrap();
        let notes: Vec<String> = plan.notes.findings.iter().map(ToString::to_string).collect();
        (plan.to_string(), notes.join("\n"))
    }

    /// Translates a server of nginx with an application at `/`.
    fn site(more: &str) -> (String, String) {
        let host = "proxy_set_header Host $host;";
        translated(&format!(
            "server {{ listen 80 default_server; {host}\nlocation / {{ proxy_pass http://10.0.0.5; }}\n{more} }}"
        ))
    }

    #[test]
    fn protected_site_is_left_out() {
        assert!(site("").0.contains("backends = [\"10.0.0.5\"]"));
        for protection in [
            "auth_basic x;",
            "allow 10.0.0.0/8; deny all;",
            "ssl_verify_client on;",
            "location /admin { auth_request /x; proxy_pass http://10.0.0.5; }",
            "location /admin/ { deny all; }",
            "location ~ ^/admin { return 403; }",
            "location ~ ^/(admin|internal) { deny all; }",
            "location ~ ^/(?:admin|internal)/ { return 403; }",
            "location ~ ^/(admin|setup\\.php) { deny all; }",
            "location ~ ^/admin?$ { deny all; }",
            "location ~ /admin/ { deny all; }",
            "location ~ ^/a/|^/admin { deny all; }",
            "location /admin/ { auth_basic x; root /srv; }",
            "location '/my files/' { deny all; }",
            "location /admin { auth_basic x; location /admin/a { proxy_pass http://10.0.0.5; } }",
            "if ($remote_addr != 10.0.0.1) { return 403; }",
            "deny 192.0.2.1; allow all;",
            "location ~ ^/admin { auth_basic x; proxy_pass http://10.0.0.5; }",
            "location /a/ { try_files $uri @app; } location @app { auth_basic x; proxy_pass http://10.0.0.5; }",
            "location /a/ { if ($remote_addr != 10.0.0.1) { return 403; } proxy_pass http://10.0.0.5; }",
        ] {
            let (config, notes) = site(protection);
            assert!(!config.contains("[[app]]") && notes.contains("scrimp cannot protect /"), "{protection}\n{config}");
        }
        // There is no location `/`.
        for protection in ["if ($remote_addr != 10.0.0.1) { return 403; }", "deny all;", "auth_basic x;"] {
            let server = format!("server {{ {protection} location /a/ {{ proxy_pass http://10.0.0.5; }} }}");
            let (config, notes) = translated(&server);
            assert!(!config.contains("[[app]]") && notes.contains("scrimp cannot protect /a/"), "{server}\n{config}");
        }
        for harmless in ["auth_basic off;", "location ~ /\\.git { deny all; }", "allow all;"] {
            assert!(site(harmless).0.contains("[[app]]"), "{harmless}");
        }
    }

    #[test]
    fn regular_expression_protects_the_applications_that_it_can_match() {
        let app = |path: &str| format!("location {path} {{ proxy_pass http://10.0.0.5; }}");
        let apps = ["/admin/", "/administrator/", "/static/", "/version/"].map(app).concat();
        let paths = |pattern: &str| -> Vec<String> {
            let config = translated(&format!("server {{ {apps} location ~ {pattern} {{ deny all; }} }}")).0;
            config.lines().filter_map(|line| Some(line.strip_prefix("path = ")?.to_owned())).collect()
        };
        assert_eq!(paths("^/(admin|internal)"), ["\"/static/\"", "\"/version/\""]);
        assert_eq!(paths("^/v[a-z]+/x"), ["\"/admin/\"", "\"/administrator/\"", "\"/static/\""]);
        assert!(paths("^/[a-z]+/x").is_empty());
        assert_eq!(paths("\\.sql$").len(), 4);
    }

    #[test]
    fn names_of_files_that_nginx_refused_are_listed_as_open() {
        for pattern in ["/\\.git", "^/\\.git", "\\.sql$", "^/.*\\.(sql|bak)$"] {
            let (config, notes) = site(&format!("location ~ {pattern} {{ deny all; }}"));
            let line = format!("f:3: location ~ {pattern}\n    nginx protected these paths");
            assert!(config.contains("[[app]]") && notes.contains(&line), "{notes}");
        }
    }

    /// Returns a server of nginx with a name and an application at `/`.
    fn server(name: &str, more: &str) -> String {
        format!("server {{ server_name {name}; {more} location / {{ proxy_pass http://10.0.0.5; }} }}\n")
    }

    #[test]
    fn application_that_would_open_a_protected_host_is_left_out() {
        let wildcard = server("*.a.b", "");
        let any = server("_", "listen 80 default_server;");
        let admin = server("admin.a.b", "auth_basic x;");
        let metrics = server("admin.a.b", "location /metrics { deny all; }");
        let path = "server { server_name *.a.b; location /x/ { proxy_pass http://10.0.0.5; } }";
        let secure = server("admin.a.b", "listen 443 ssl; auth_basic x;");
        let both = server("*.a.b", "listen 80; listen 443 ssl;");
        let redirect = "server { server_name admin.a.b; return 301 https://$host$request_uri; }";
        let refused = "server { server_name admin.a.b; return 403; }";
        let files = "server { server_name admin.a.b; auth_basic x; root /srv; }";
        for (servers, protected) in [
            ([&*wildcard, &admin, ""], "admin.a.b/"),
            ([&any, &admin, ""], "admin.a.b/"),
            ([&any, &metrics, ""], "admin.a.b/metrics"),
            ([path, &admin, ""], "admin.a.b/"),
            ([&wildcard, &secure, redirect], "admin.a.b/"),
            ([&both, &secure, ""], "admin.a.b/"),
            ([&wildcard, refused, ""], "admin.a.b/"),
            ([&wildcard, files, ""], "admin.a.b/"),
        ] {
            let (config, notes) = translated(&servers.concat());
            assert!(!config.contains("[[app]]"), "{servers:?}\n{config}");
            assert!(notes.contains("f:1: location /"), "{servers:?}\n{notes}");
            assert!(notes.contains(&format!("scrimp cannot protect {protected} as")), "{servers:?}\n{notes}");
        }
    }

    #[test]
    fn application_beside_a_protected_host_stays() {
        let public = "location /x/ { auth_basic off; proxy_pass http://10.0.0.5; }";
        let path = "server { server_name *.a.b; location /x/ { proxy_pass http://10.0.0.5; } }";
        for (servers, apps) in [
            ([server("app.a.b", ""), server("*.a.b", "auth_basic x;")], 1),
            ([server("a.b", ""), server("a.b", "listen 8080; auth_basic x;")], 1),
            ([server("*.a.b", ""), server("a.b", "auth_basic x;")], 1),
            ([server("*.a.b", ""), server("admin.a.b", "listen 443 ssl; auth_basic x;")], 1),
            ([path.to_owned(), server("admin.a.b", &format!("auth_basic x; {public}"))], 2),
        ] {
            let (config, notes) = translated(&servers.concat());
            assert!(config.matches("\n[[app]]\n").count() == apps, "{servers:?}\n{config}\n{notes}");
        }
    }

    #[test]
    fn what_scrimp_cannot_do_is_left_out_and_listed() {
        for (line, message) in [
            ("location /old/ { proxy_pass http://10.0.0.6/; }", "does not change paths"),
            ("location ~ x { proxy_pass http://10.0.0.6; }", "by host and by the beginning of the path"),
            ("location /a/ { proxy_pass http://$x; }", "not by variables"),
            ("location /a/ { proxy_pass http://app:80; }", "needs the IP address"),
            ("location /a/ { fastcgi_pass 10.0.0.6:80; }", "passes on only HTTP"),
            ("location /a/ { root /a; }", "serves no files"),
        ] {
            let (config, notes) = site(line);
            assert!(config.matches("\n[[app]]\n").count() == 1 && !config.contains("10.0.0.6"), "{config}");
            assert!(notes.contains("f:3: ") && notes.contains(message), "{notes}");
        }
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
            assert!(config.contains("[[app]]") && !config.contains("https-redirect"), "{redirect}\n{config}");
            let findings: Vec<&str> = notes.lines().filter(|line| line.starts_with("f:2: ")).collect();
            assert_eq!(findings.len(), usize::from(leads_others), "{redirect}\n{notes}");
            assert_eq!(notes.contains("leads no host to another"), leads_others, "{redirect}\n{notes}");
        }
        let moved = site("rewrite ^/blog/(.*)$ https://blog.a.b/$1 permanent;");
        assert!(moved.0.contains("[[app]]") && moved.1.contains("f:3: rewrite"), "{}{}", moved.0, moved.1);
        let other = "server { server_name a.b www.a.b; if ($host = www.a.b) { return 301 https://a.b$request_uri; } \
                     location / { proxy_pass http://10.0.0.5; } }";
        let (config, notes) = translated(other);
        assert!(config.contains("listen = 80") && notes.contains("has no conditions"), "{config}{notes}");
    }

    #[test]
    fn files_beside_an_application_are_listed() {
        let app = "location @app { proxy_pass http://10.0.0.5; }";
        for (files, place) in [
            ("try_files $uri @app;", "f:2: try_files $uri @app"),
            ("location / { try_files $uri $uri/ @app; }", "f:2: try_files $uri $uri/ @app"),
            ("location /x/ { proxy_pass http://10.0.0.5; }\nroot /srv;", "f:3: location /"),
        ] {
            let (config, notes) = translated(&format!("server {{ server_name a.b; {app}\n{files} }}"));
            assert!(config.contains("[[app]]") && notes.contains(place), "{files}\n{config}\n{notes}");
            assert!(notes.contains("scrimp serves no files") && !notes.contains("no location"), "{files}\n{notes}");
        }
    }

    #[test]
    fn other_formats_are_refused_with_what_to_do() {
        let error = |text: &str| migrate(&[(Arc::from("f"), text.to_owned())]).unwrap_err().to_string();
        for caddy in [
            "a.b {\n\treverse_proxy 10.0.0.5\n}",
            "{\n\temail a@b\n}\na.b {\n\treverse_proxy /x/* 10.0.0.5\n}",
            "a.b\nreverse_proxy 10.0.0.5",
            "a.b {\n\troot * /srv\n\tfile_server\n}",
        ] {
            assert!(error(caddy).contains("caddy adapt --config"), "{caddy}: {}", error(caddy));
        }
        let haproxy =
            "global\n  maxconn 9\nfrontend a\n  bind :80\n  default_backend b\nbackend b\n  server c 10.0.0.5:80";
        assert!(error(haproxy).contains("HAProxy's configuration is not supported"), "{}", error(haproxy));
        for broken in ["server {\n  listen 80\n}", "{\"apps\": 1", "x"] {
            assert!(error(broken).starts_with("f:"), "{broken}: {}", error(broken));
        }
    }

    #[test]
    fn upstream_keeps_weights_and_policy() {
        let upstream = "upstream u { ip_hash; server 10.0.0.5:81 weight=3; server 10.0.0.6:82; server 10.0.0.7 down; }";
        let server = "server { server_name a.b; location /x/ { proxy_pass http://u; } }";
        let (config, _) = translated(&format!("{upstream} {server}"));
        assert!(config.contains("backends = [\"10.0.0.5,weight=300\", \"10.0.0.6:82\"]"), "{config}");
        assert!(config.contains("policy = \"hash\"") && config.contains("path = \"/x/\""), "{config}");
        let command =
            "# On 10.0.0.6:\n#   scrimp backend --seed BALANCER:7377 --app u:82/http,domain=a.b,path=/x/,policy=hash\n";
        assert!(config.contains(command), "{config}");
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
    fn caddy(routes: &[&str]) -> (String, String) {
        let routes = routes.join(", ");
        translated(&format!(
            r#"{{"apps": {{"http": {{"servers": {{"s": {{"listen": [":80"], "routes": [{routes}]}}}}}}}}}}"#
        ))
    }

    /// Returns a Caddy route with these matchers that leads to an application.
    fn to_app(matchers: &str, address: &str) -> String {
        format!(
            r#"{{"match": [{{{matchers}}}], "handle": [{{"handler": "reverse_proxy", "upstreams": [{{"dial": "{address}"}}]}}]}}"#
        )
    }

    /// Returns a Caddy route for these hosts with inner routes.
    fn subroute(hosts: &str, routes: &[&str]) -> String {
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
        assert!(!config.contains("[[app]]") && notes.contains("scrimp cannot protect /api/"), "{config}{notes}");
    }

    #[test]
    fn hosts_within_a_caddy_site_become_sites() {
        let app = to_app(r#""host": ["app.a.b"]"#, "10.0.0.5:80");
        let wiki = to_app("", "10.0.0.6:80");
        let wiki = subroute(r#""wiki.a.b""#, &[r#"{"handle": [{"handler": "authentication"}]}"#, &wiki]);
        let rest = r#"{"handle": [{"handler": "static_response", "abort": true}]}"#;
        let (config, notes) = caddy(&[&subroute(r#""*.a.b""#, &[&app, &wiki, rest])]);
        assert!(config.matches("\n[[app]]\n").count() == 1 && config.contains("domains = [\"app.a.b\"]"), "{config}");
        assert!(notes.contains("scrimp cannot protect wiki.a.b/ as"), "{notes}");
    }

    #[test]
    fn redirected_host_within_a_caddy_site_is_listed() {
        let redirect =
            r#"{"match": [{"host": ["www.a.b"]}], "handle": [{"handler": "static_response", "status_code": 302}]}"#;
        let site = subroute(r#""a.b", "www.a.b""#, &[redirect, &to_app("", "10.0.0.5:80")]);
        let (config, notes) = caddy(&[&site]);
        assert!(config.contains("domains = [\"a.b\"]"), "{config}");
        assert!(notes.contains("gives no answers of its own"), "{notes}");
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
            // In `servers`, each key is a server.
            if !before.ends_with("\"servers\": {") {
                let notes = translated(&format!("{before}\"strange\": [1]{comma}{after}")).1;
                assert_ne!(notes, usual.1, "{before}<strange>");
            }
        }
    }
}
