//! Tests which scrimp settings `scrimp translate` writes, and that it understands indirect forms of configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{APP, caddy, site, subroute, to_app, translated};
use crate::{Plan, translate};

const HASH: &str = "$2b$04$abcdefghijklmnopqrstuuabcdefghijklmnopqrstuvwxyz01234";
const PASS: &str = "proxy_pass http://10.0.0.5;";

fn plan(text: &str, file_source: &[(&str, &str)]) -> Plan {
    translate(&[(Arc::from("f"), text.to_owned())], &file_source.iter().copied().collect::<BTreeMap<&str, &str>>())
        .unwrap()
}

/// Fails unless the configuration has these consecutive lines. In `lines`, ` | ` stands for a line break.
#[track_caller]
fn assert_has(config: &str, lines: &str) {
    assert!(config.contains(&lines.replace(" | ", "\n")), "{lines}\n{config}");
}

#[test]
fn lines_of_nginx_become_keys() {
    for (more, lines) in [
        ("", r#"max-body = "1MiB""#),
        ("client_max_body_size 2G; proxy_read_timeout 2s;", r#"max-body = "2GiB" | response-timeout = "2s""#),
        ("add_header X-A 'b c' always; proxy_hide_header X-B;", r#"headers."+X-A" = "b c" | headers.X-B = """#),
        ("expires 1h; add_header Cache-Control public;", r#"headers.Cache-Control = "max-age=3600, public""#),
        ("allow 10.0.0.0/8; deny all;", r#"clients = "10.0.0.0/8""#),
        ("location /a/ { client_max_body_size 2m; PASS }", r#"path = "/a" | max-body = "2MiB""#),
        (
            "location ~* \\.(css|js)$ { expires 1h; PASS }",
            r#"extensions = ["css", "js"] | headers.Cache-Control = "max-age=3600""#,
        ),
        ("location = /robots.txt { return 200 a; }", r#"exact = true | respond = { status = 200, body = "a" }"#),
        ("location /a/ { limit_except GET { deny all; } PASS }", r#"methods = "GET" | clients = "any""#),
        ("proxy_set_header X-Scheme $scheme;", r#"request-headers.X-Scheme = "http""#),
        ("location ~ /\\. { deny all; }", r#"dotfiles = "deny""#),
        ("location /a/ { allow ::1; deny all; PASS }", r#"[[app.rule]] | path = "/a/" | clients = "::1/128""#),
        (
            "location = /a { limit_req zone=z burst=2; PASS } } limit_req_zone $remote_addr zone=z:1m rate=5r/m; server {",
            r#"path = "/a" | exact = true | rate = "5/m" | burst = 3"#,
        ),
        (
            "location = / { return 301 /web/; }",
            r#"path = "/" | exact = true | respond = 301 | headers.Location = "/web/""#,
        ),
        ("location /a/ { return 301 https://c.d$request_uri; }", r#"path = "/a/" | redirect = "https://c.d/a/*""#),
        ("location /a/ { rewrite ^/a/(.*)$ /b/$1 permanent; }", r#"path = "/a/" | redirect = "/b/*""#),
        ("location /a/ { proxy_pass http://b/; }", r#"path = "/a" | strip-path = true | rewrite-location = false"#),
        (
            "location /a/ { rewrite ^/a/(.*) /$1 break; proxy_pass http://b; }",
            r#"path = "/a" | strip-path = true | rewrite-location = false"#,
        ),
        ("location ~ ^(/a|/b/c)(/|$) { proxy_pass http://b; }", r#"path = ["/a", "/b/c"]"#),
        ("location /a/ { grpc_pass grpcs://b; }", r#"protocol = "h2""#),
        ("location /a/ { proxy_pass http://u; } } upstream u { sticky cookie a; server b;", r#"policy = "cookie""#),
        ("location /a/ { alias /srv/b/; }", r#"# path = "/a" | # strip-path = true | # files = "/srv/b""#),
        (
            "location /a/ { root /srv; try_files $uri /a/index.html; }",
            r#"# files = "/srv" | # fallback = "/a/index.html""#,
        ),
    ] {
        let config = site(&more.replace("PASS", PASS)).0;
        assert_has(&config, lines);
        assert!(config.contains("10.0.0.5") && !config.contains("[lb.timeouts]"), "{config}");
    }
}

#[test]
fn headers_of_one_location_stay_there() {
    let config =
        site(&format!("add_header Strict-Transport-Security max-age=9; location /a/ {{ add_header A b; {PASS} }}")).0;
    let apps: Vec<&str> = config.split(APP).skip(1).collect();
    assert!(apps[0].contains("max-age=9") && !apps[1].contains("max-age=9") && !config.contains("hsts"), "{config}");

    for line in ["add_header Content-Length 1", "add_header A $host"] {
        let (config, notes) = site(&format!("{line};"));
        assert!(!config.contains("headers.") && notes.contains(line), "{config}{notes}");
    }
}

#[test]
fn timeout_that_changes_gets_a_note() {
    for (line, message, is_copied) in [
        ("proxy_send_timeout 5s", "not copied", false),
        ("proxy_connect_timeout 5m", "not copied", false),
        ("keepalive_timeout 0", "keeps its default", false),
        ("proxy_connect_timeout 5s", "holds for all applications", true),
        ("send_timeout 2d", "the nearest value", true),
        ("proxy_read_timeout 7d", "the nearest value", false),
    ] {
        let (config, notes) = site(&format!("{line};"));
        assert!(notes.contains(line) && notes.contains(message), "{line}\n{notes}");
        assert_eq!(config.contains("[lb.timeouts]"), is_copied, "{line}\n{config}");
    }
}

#[test]
fn password_becomes_users_only_with_a_usable_file() {
    let nginx = format!("server {{ auth_basic a; auth_basic_user_file /u; location / {{ {PASS} }} }}");
    let account = format!(r#"{{"http_basic": {{"accounts": [{{"username": "a", "password": "{HASH}"}}]}}}}"#);
    let routes =
        format!(r#"{{"handle": [{{"handler": "authentication", "providers": {account}}}]}}, {}"#, to_app("", "b"));
    let caddy =
        format!(r#"{{"apps": {{"http": {{"servers": {{"s": {{"listen": [":80"], "routes": [{routes}]}}}}}}}}}}"#);

    for (text, file) in [(&nginx, "/u"), (&caddy, "/etc/scrimp/web.users")] {
        let config = plan(text, &[(file, &format!("a:{HASH}\n"))]).to_string();
        assert!(config.contains(&format!("users = \"{file}\"")) && !config.contains(HASH), "{config}");

        for file_source in [vec![], vec![(file, "a:$apr1$b$c")]] {
            let plan = plan(text, &file_source);
            assert!(plan.is_empty() && !plan.is_exact(), "{plan}");
        }
    }

    assert!(plan(&caddy, &[("/etc/scrimp/web.users", &format!("other:{HASH}"))]).is_empty());
}

#[test]
fn roundabout_forms_of_nginx_are_read() {
    let by_file = "if (-f $request_filename) { break; } if (-f $request_filename.html) { rewrite (.*) $1.html break; }";
    for (server, is_read) in [
        ("set $a 10.0.0.5; location / { proxy_pass http://$a:81; }", true),
        ("location / { set $a http://10.0.0.5; proxy_pass $a$request_uri; }", true),
        ("location / { set $q ''; if ($uri = /a) { set $q ?$query_string; } proxy_pass http://10.0.0.5$q; }", true),
        (&format!("location / {{ {by_file} if (!-f $request_filename) {{ {PASS} break; }} }}"), true),
        (&format!("if (-f $document_root/maintenance.html) {{ return 503; }} location / {{ {PASS} }}"), true),
        (&format!("location ~ /v[0-9]+/socket$ {{ {PASS} }} location / {{ {PASS} }}"), true),
        (&format!("location ~ /.well-known {{ allow all; }} location / {{ {PASS} }}"), true),
        ("set $a 10.0.0.5; if ($cookie_a) { set $a gate; } location / { proxy_pass http://$a; }", false),
        ("if ($cookie_a) { set $a 10.0.0.5; } location / { proxy_pass http://$a; }", false),
        ("set $a 10.0.0.5; location / { proxy_pass http://$a/; }", false),
        ("location / { set $a 10.0.0.5; break; proxy_pass http://$a; }", true),
        ("location / { break; set $a 10.0.0.5; proxy_pass http://$a; }", false),
        ("location / { if ($request_method = POST) { break; } set $a 10.0.0.5; proxy_pass http://$a; }", false),
        ("rewrite ^/a/(.*) /$1 last; set $a 10.0.0.5; location / { proxy_pass http://$a; }", false),
        ("break; set $a 10.0.0.5; location / { proxy_pass http://$a; }", false),
        ("location /a/ { rewrite ^/a/(.*) /$1 break; set $a 10.0.0.5; proxy_pass http://$a; }", false),
        (&format!("location / {{ if ($cookie_a) {{ {PASS} }} }}"), false),
        (&format!("location ^~ /a/ {{ root /srv; }} location ~ ^/a/b/ {{ {PASS} }}"), false),
    ] {
        let plan = plan(&format!("server {{ {server} }}"), &[]);
        assert_eq!(plan.to_string().contains(r#"backends = ["10.0.0.5"]"#), is_read, "{server}\n{plan}");
        assert!(is_read || !plan.is_exact(), "{server}\n{plan}");
    }
}

#[test]
fn left_out_location_names_the_application_above() {
    let text = "upstream web { server a; } server { location / { proxy_pass http://web; } \
                location ~ ^/api/[1-9]/ { proxy_pass http://relay; } }";
    assert!(!plan(text, &[]).is_exact());
    assert!(translated(text).1.contains("The application web would get these"), "{}", translated(text).1);
}

#[test]
fn unix_socket_becomes_socket() {
    let server = "server { proxy_set_header Host $host; location / { proxy_pass http://u; } }";
    let plan = plan(&format!("upstream u {{ server unix:/a.sock; }} {server}"), &[]);
    assert_has(&plan.to_string(), r#"name = "u" | protocol = "http" | socket = "/a.sock""#);
    assert!(plan.is_exact(), "{:?}", plan.notes);
}

#[test]
fn balancer_gets_room_for_the_largest_upload() {
    assert_has(&site("client_max_body_size 5g;").0, "[lb.temporary-files] | max-size = ");
}

#[test]
fn command_of_a_backend_has_its_rules() {
    let config = site(&format!("add_header A b; location ~ ^/a/ {{ allow ::1; deny all; {PASS} }}")).0;
    assert_has(&config, "--app 'web:80,max-body=1MiB,header=+A:b,rule=/a/,client=::1/128'");

    let config = site("add_header A 'b, c';").0;
    assert!(config.contains("copy the [[app]] web") && !config.contains("scrimp join"), "{config}");
}

/// Returns a Caddy route with these matchers and one handler.
fn route(matchers: &str, handler: &str) -> String {
    format!(r#"{{"match": [{{{matchers}}}], "handle": [{{"handler": {handler}}}]}}"#)
}

#[test]
fn handlers_of_caddy_become_keys() {
    let below = r#""path": ["/a/*"]"#;
    let strip = route("", r#""rewrite", "strip_path_prefix": "/a""#);
    let inner = |routes: &[&str]| route(below, &format!(r#""subroute", "routes": [{}]"#, routes.join(", ")));
    let root = route("", r#""vars", "root": "/srv""#);
    let files = route("", r#""file_server""#);
    let tries = route(
        r#""file": {"try_files": ["{http.request.uri.path}", "/index.html"]}"#,
        r#""rewrite", "uri": "{http.matchers.file.relative}""#,
    );
    let redirect = |to: &str| format!(r#""static_response", "status_code": 301, "headers": {{"Location": ["{to}"]}}"#);
    let outsiders = format!(r#"{below}, "not": [{{"remote_ip": {{"ranges": ["10.0.0.0/8"]}}}}]"#);
    let proxy = |more: &str| route(below, &format!(r#""reverse_proxy", "upstreams": [{{"dial": "b"}}], {more}"#));

    for (first, lines) in [
        (route("", r#""request_body", "max_size": 10000000"#), r#"max-body = "10MB" | response-timeout = "1h""#),
        (
            route(below, r#""headers", "response": {"deferred": true, "delete": ["Server"]}"#),
            r#"path = "/a/" | headers.Server = """#,
        ),
        (route(&outsiders, r#""error""#), r#"[[app.rule]] | path = "/a/" | clients = "10.0.0.0/8""#),
        (route(r#""path": ["/a"]"#, &redirect("/b")), r#"path = "/a" | respond = 301 | headers.Location = "/b""#),
        (route(r#""host": ["www.a.b"]"#, &redirect("https://a.b{http.request.uri}")), r#"canonical = "a.b""#),
        (inner(&[&strip, &to_app("", "b")]), r#"path = "/a" | strip-path = true | rewrite-location = false"#),
        (
            inner(&[&strip, &root, &tries, &files]),
            r#"# strip-path = true | # files = "/srv" | # fallback = "/index.html""#,
        ),
        (proxy(r#""transport": {"protocol": "http", "read_timeout": 1800000000000}"#), r#"response-timeout = "30m""#),
        (proxy(r#""load_balancing": {"selection_policy": {"policy": "cookie"}}"#), r#"policy = "cookie""#),
        (
            proxy(r#""health_checks": {"active": {"uri": "/up", "port": 81, "expect_status": 2}}"#),
            r#"health = { path = "/up", port = 81, status = "200-299" }"#,
        ),
        // The path matcher `/a/x/*` runs after the prefix `/a` is stripped, so the `authentication` handler protects
        // the path that clients request as `/a/a/x/`.
        (
            inner(&[&strip, &route(r#""path": ["/a/x/*"]"#, r#""authentication""#), &to_app("", "b")]),
            r#"path = "/a/" | clients = "none""#,
        ),
    ] {
        let (config, notes) = caddy(&[&subroute(r#""a.b", "www.a.b""#, &[&first, &to_app("", "10.0.0.5:80")])]);
        assert_has(&config, lines);
        assert!(config.contains("10.0.0.5") && !notes.contains("handle["), "{config}{notes}");
    }
}

#[test]
fn notes_name_the_directives_of_caddy() {
    let response = route(r#""path": ["/robots.txt"]"#, r#""static_response", "body": "{http.request.host}""#);
    let notes = caddy(&[&subroute(r#""a.b""#, &[&response, &to_app("", "10.0.0.5:80")])]).1;
    assert!(notes.contains("f:1: a.b: respond /robots.txt\n"), "{notes}");
}
