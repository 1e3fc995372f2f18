//! No translation opens what the old server protected, and ordinary sites still become applications.

use crate::tests::{APP, caddy, site, subroute, to_app, translated};

#[test]
fn protected_site_is_left_out() {
    assert!(site("").0.contains("backends = [\"10.0.0.5\"]"));
    for protection in [
        "auth_basic x;",
        "ssl_verify_client on;",
        "location /admin { auth_request /x; proxy_pass http://10.0.0.5; }",
        "location ~ ^/admin { return 403; }",
        "location ~ ^/(admin|internal) { deny all; }",
        "location ~ ^/(admin|setup\\.php) { deny all; }",
        "location ~ ^/admin?$ { deny all; }",
        "location ~ /admin/ { deny all; }",
        "location ~ ^/a/|^/admin { deny all; }",
        "location '/my files/' { deny all; }",
        "location /admin { auth_basic x; location /admin/a { proxy_pass http://10.0.0.5; } }",
        "if ($remote_addr != 10.0.0.1) { return 403; }",
        "deny 192.0.2.1; allow all;",
        "location ~ ^/admin { auth_basic x; proxy_pass http://10.0.0.5; }",
        "if ($cookie_a = '') { return 302 https://$host$request_uri; }",
        "if ($http_user_agent != a) { return 403; }",
        "if ($request_method = POST) { return 405; }",
        "if ($host != a.b) { return 444; }",
        "include acl;",
        "access_by_lua_file a;",
        "modsecurity on;",
        "ssl_verify_client optional_no_ca;",
        "proxy_set_header Remote-User '';",
        "proxy_method GET;",
        "rewrite ^/admin /login redirect;",
        "location ~ /\\.git { deny all; }",
        "location ~\\.sql$ { return 404; }",
        "location /a { return 200 no; }",
        "location /a { return 301 https://$host$request_uri; }",
        "location /a { }",
        "location /a { internal; root /srv; }",
        "location /a { root /srv; location /a/b { limit_except GET { deny all; } root /srv; } }",
        "location /a { try_files $uri @b; } location @b { return 403; }",
        "location /a { try_files /none =404; }",
        "location /a { try_files $uri =404; proxy_pass http://10.0.0.5; }",
        "location /a { proxy_pass http://$by_address; }",
        "location /a { root /srv; try_files $uri =403; }",
        "location /a { proxy_pass http://10.0.0.5/denied; }",
        "location /a { proxy_pass http://unix:/run/a.sock; }",
        "location /a { proxy_pass http://gate; } } upstream gate { server 10.0.0.6 down;",
        "location = / { proxy_pass http://gate; }",
        "location ~* ^/a { proxy_pass http://gate:9000; }",
        "location /a/ { root /srv; } location ~ \\.php$ { proxy_pass http://10.0.0.5; }",
        "location = / { deny all; }",
        "allow 10.0.0.0/8; deny all; set_real_ip_from 10.0.0.1;",
        "location ~ \\.php$ { fastcgi_pass unix:/php; }",
        "location /a { try_files $uri @b; } location @b { uwsgi_pass gate:9000; }",
        "location /a { root /srv; error_page 404 = @b; } location @b { proxy_pass http://gate; }",
        "location /a { try_files $uri @b; } location @b { try_files $uri @c; } location @c { proxy_pass http://gate; }",
    ] {
        let (config, notes) = site(protection);
        assert!(!config.contains(APP) && notes.contains("scrimp cannot protect /"), "{protection}\n{config}");
    }
    // There is no location `/`.
    for protection in ["if ($remote_addr != 10.0.0.1) { return 403; }", "deny all;", "auth_basic x;"] {
        let server = format!("server {{ {protection} location /a/ {{ proxy_pass http://10.0.0.5; }} }}");
        let (config, notes) = translated(&server);
        assert!(!config.contains(APP) && notes.contains("scrimp cannot protect /a/"), "{server}\n{config}");
    }
}

#[test]
fn protected_path_is_closed_by_a_rule() {
    for (protection, path) in [
        ("location /a/ { deny all; }", "/a/"),
        ("location ~ ^/(?:b|a)/ { return 403; }", "/a/"),
        ("location ~ ^/a/[0-9]+/ { proxy_pass http://gate; }", "/a/"),
        ("location /a/ { auth_basic x; root /srv; }", "/a/"),
        ("location /a/ { try_files $uri @app; } location @app { auth_basic x; proxy_pass http://10.0.0.5; }", "/a/"),
        ("location /a/ { if ($remote_addr != 10.0.0.1) { return 403; } proxy_pass http://10.0.0.5; }", "/a/"),
        ("location /a/ { root /srv; include acl; }", "/a/"),
        ("location /a/ { proxy_pass http://gate:9000/x; }", "/a/"),
        ("location /a/ { proxy_pass http://unix:/run/a.sock; }", "/a/"),
        ("location /a/ { deny 10.0.0.1; allow 10.0.0.0/8; deny all; proxy_pass http://10.0.0.5; }", "/a/"),
        ("location /a/ { allow 10.0.0.0/8; deny all; proxy_pass http://gate; }", "/a/"),
        ("location /a/ { return 302 /login; }", "/a/"),
        ("location = /health { return 403; }", "/health"),
        ("location = /a { internal; root /srv; }", "/a"),
        // Both lines have the same text and number.
        ("allow 10.0.0.0/8; deny all; location /a/ { deny all; }", "/a/"),
    ] {
        let config = site(protection).0;
        let rule = format!("\n[[app.rule]]\npath = \"{path}\"\nclients = \"none\"\n");
        assert!(config.contains("10.0.0.5") && config.contains(&rule), "{protection}\n{config}");
    }
}

#[test]
fn path_without_a_last_slash_is_no_rule() {
    // nginx protects /a.json too.
    let (config, notes) = site("location /a { allow 10.0.0.0/8; deny all; proxy_pass http://10.0.0.5; }");
    assert!(config.matches(APP).count() == 1 && config.contains("path = \"/a\"\n"), "{config}");
    assert!(notes.contains("Or write its path as /a/"), "{notes}");
}

#[test]
fn open_path_of_a_protected_application_is_no_rule() {
    let config = site("allow 10.0.0.0/8; deny all; location /a/ { allow all; proxy_pass http://10.0.0.5; }").0;
    assert!(config.matches(APP).count() == 2 && !config.contains("[[app.rule]]"), "{config}");
    let config = site("allow 10.0.0.0/8; deny all; location = /a { allow all; proxy_pass http://10.0.0.5; }").0;
    assert!(config.matches(APP).count() == 1 && !config.contains("\"any\""), "{config}");
}

#[test]
fn files_that_nginx_hides_are_not_served() {
    for (more, is_served) in [
        ("location ~ /\\.ht { deny all; }", true),
        ("location ~ \\.php$ { fastcgi_pass unix:/php; }", false),
        ("location ~ \\.sql$ { deny all; }", false),
        ("location = /secret.html { deny all; }", false),
        ("auth_basic x;", false),
    ] {
        let config = translated(&format!("server {{ root /srv; {more} }}")).0;
        assert_eq!(config.contains("files = "), is_served, "{more}\n{config}");
    }
}

#[test]
fn application_with_too_many_rules_is_left_out() {
    let more: String = (0..40).map(|number| format!("location /p{number}/ {{ deny all; }}")).collect();
    let (config, notes) = site(&more);
    assert!(!config.contains(APP) && notes.contains("scrimp would refuse this"), "{config}{notes}");
}

#[test]
fn harmless_directives_leave_the_site() {
    for harmless in [
        "auth_basic off; allow all; satisfy any; modsecurity off; ssl_client_certificate /ca;",
        "include mime.types; include /etc/letsencrypt/options-ssl-nginx.conf; include none/*.conf;",
        "gzip on; brotli_types a; add_header X-Frame-Options DENY; client_max_body_size 9m; limit_req zone=a;",
        "proxy_set_header X-Forwarded-Port 443; proxy_set_header Authorization $http_authorization;",
        "location /static/ { alias /srv/; } location ~* \\.(css|js)$ { expires 1y; }",
        "error_page 500 /50x.html; location = /50x.html { root /srv; }",
        "error_page 500 /50x.html; location = /50x.html { internal; root /srv; } proxy_pass_request_headers on;",
        "location /a/ { proxy_pass http://oauth2-proxy:4180; } location = /b { proxy_pass http://10.0.0.5; }",
        "location = /favicon.ico { access_log off; } location = /robots.txt { return 200 x; }",
        "location ^~ /.well-known/acme-challenge/ { allow all; root /srv; }",
        "location /.well-known/carddav { return 301 /dav; } location = /app { return 301 /app/; }",
        "location /a/ { try_files $uri @app; } location @app { proxy_pass http://10.0.0.5; }",
        "if ($request_method = OPTIONS) { add_header A b; return 204; } if ($arg_a) { set $b c; }",
        "server_name a.b www.a.b; if ($host = www.a.b) { return 301 $scheme://a.b$request_uri; }",
        "} server { server_name www.a.b; return 301 https://a.b$request_uri;",
        "} server { listen 127.0.0.1:80; location /status { stub_status; deny all; }",
    ] {
        let (config, notes) = site(harmless);
        assert!(config.contains(APP) && !notes.contains("cannot protect"), "{harmless}\n{notes}");
    }
}

#[test]
fn directives_outside_of_a_server_protect_it() {
    for line in ["deny all;", "auth_request /x;", "include acl;", "access_by_lua_block { a() }", "strange on;"] {
        let app = server("a.b", "");
        for text in [format!("{line} {app}"), format!("http {{ {app} {line} }}")] {
            assert!(!translated(&text).0.contains(APP), "{text}");
        }
    }
}

#[test]
fn open_path_of_a_protected_site_stays_and_is_not_widened() {
    let pass = "proxy_pass http://10.0.0.5;";
    for (locations, stays) in [
        (format!("location / {{ return 403; }} location /a/ {{ {pass} }}"), true),
        (format!("deny all; location /a/ {{ allow all; {pass} }}"), true),
        (format!("location = /b {{ deny all; }} location /b/a/ {{ {pass} }}"), true),
        (format!("location / {{ deny all; }} location = /a {{ {pass} }}"), false),
        (format!("location = /a {{ {pass} }}"), false),
        (format!("if ($a) {{ return 403; }} location /a/ {{ allow all; {pass} }}"), false),
        (format!("deny all; location /a/ {{ allow all; try_files $uri @b; }} location @b {{ {pass} }}"), false),
    ] {
        let (config, notes) = translated(&format!("server {{ server_name a.b; {locations} }}"));
        assert_eq!(config.contains(APP), stays, "{locations}\n{notes}");
    }
}

#[test]
fn port_at_one_address_is_bound_there_or_left_out() {
    let (inner, public) = (server("in.b", "listen 10.8.0.1:80;"), server("a.b", "listen 80;"));
    let status = server("s.b", "listen 127.0.0.1:81;");
    let config = translated(&format!("{inner}{status}")).0;
    assert!(config.contains("bind = [\"10.8.0.1\"]") && config.contains("in.b") && !config.contains("s.b"), "{config}");
    for others in [public.clone(), server("a.b", "")] {
        let config = translated(&format!("{inner}{others}")).0;
        assert!(config.contains("\"a.b\"") && !config.contains("in.b") && !config.contains("bind"), "{config}");
    }
    let two_ports = server("in.b", "listen 10.8.0.1:80; listen 192.0.2.1:81;");
    let hidden = format!("{public} server {{ listen 192.0.2.1:80; return 444; }}");
    for text in [two_ports, hidden] {
        assert!(!translated(&text).0.contains(APP), "{text}");
    }
}

#[test]
fn only_the_default_server_gets_unknown_hosts() {
    let refusing = "server { listen 80 default_server; return 444; }";
    for text in [
        format!("{}{refusing}", server("_", "")),
        format!("{}{refusing}", server("~^[a-z]+\\.b$", "")),
        format!("server {{ server_name a.b; root /srv; }} {}", server("app.*", "")),
        format!("{}{}", server("_", ""), server("~^admin", "auth_basic x;")),
        format!("{}{}", server("_", ""), server("a.b admin.*", "location /x { deny all; }")),
    ] {
        assert!(!translated(&text).0.contains(APP), "{text}");
    }
    assert!(translated(&format!("{}{refusing}", server("a.b", ""))).0.contains(APP));
}

#[test]
fn stream_server_gets_the_clients_of_nginx() {
    for (outer, inner, expected) in [
        ("", "", Some("\"any\"")),
        ("", "allow 192.0.2.1;", Some("\"any\"")),
        ("deny all;", "allow all;", Some("\"any\"")),
        ("allow 192.0.2.1; deny all;", "", Some("\"192.0.2.1/32\"")),
        ("", "allow 10.0.0.0/8; allow ::1; deny all; allow all;", Some("[\"10.0.0.0/8\", \"::1/128\"]")),
        ("", "deny all;", None),
        ("", "deny 10.0.0.1; allow 10.0.0.0/8; deny all;", None),
        ("set_real_ip_from 10.0.0.1;", "allow 10.0.0.0/8; deny all;", None),
        ("js_access a.b;", "", None),
        ("", "include acl;", None),
    ] {
        let text = format!("stream {{ {outer} server {{ listen 5432; {inner} proxy_pass 10.0.0.5:5432; }} }}");
        let config = translated(&text).0;
        assert_eq!(config.lines().find_map(|line| line.strip_prefix("clients = ")), expected, "{text}");
        assert_eq!((config.contains(APP), config.contains(",client=")), (expected.is_some(), expected.is_some()));
    }
}

#[test]
fn caddy_route_is_protection_unless_it_is_known_to_be_harmless() {
    let (admin, stranger) = (r#""path": ["/admin*"]"#, r#""not": [{"remote_ip": {"ranges": ["10.0.0.0/8"]}}]"#);
    let proxy = r#""reverse_proxy", "upstreams": [{"dial": "10.0.0.6:80"}]"#;
    for (matcher, handler, stays) in [
        ("", r#""plugin""#, false),
        (admin, r#""static_response", "status_code": 302"#, false),
        (admin, r#""static_response", "body": "no""#, false),
        (admin, r#""rewrite", "uri": "/""#, false),
        (admin, r#""invoke", "name": "x""#, false),
        (r#""path": ["/robots.txt", "*.sql"]"#, r#""static_response""#, false),
        (r#""host": ["admin.*.b"]"#, r#""authentication""#, false),
        (stranger, r#""file_server""#, false),
        (stranger, proxy, false),
        (admin, &format!(r#"{proxy}, "handle_response": []"#), false),
        (admin, &format!(r#"{proxy}, "headers": {{"request": {{"set": {{"X-Role": ["a"]}}}}}}"#), false),
        ("", r#""headers", "request": {"delete": ["Remote-User"]}"#, false),
        (stranger, r#""headers", "response": {"delete": ["Server"]}"#, true),
        (r#""path": ["*.css"]"#, r#""file_server""#, true),
        (r#""path": ["/robots.txt"]"#, r#""static_response""#, true),
        (r#""header": {"Upgrade": ["websocket"]}"#, proxy, false),
        (admin, r#""reverse_proxy", "upstreams": [{"dial": "unix//a"}]"#, false),
        (admin, r#""reverse_proxy", "upstreams": [{"dial": "gate:9000"}]"#, true),
    ] {
        let route = format!(r#"{{"match": [{{{matcher}}}], "handle": [{{"handler": {handler}}}]}}"#);
        let (config, notes) = caddy(&[&subroute(r#""a.b""#, &[&route, &to_app("", "10.0.0.5:80")])]);
        assert_eq!(config.contains(APP), stays, "{route}\n{config}\n{notes}");
    }
    let guard = format!(r#"{{"match": [{{{admin}}}], "handle": [{{"handler": "error"}}]}}"#);
    assert!(!caddy(&[&guard, &to_app(r#""path": ["/Administrator/*"]"#, "10.0.0.5:80")]).0.contains(APP));
    let rest = r#"{"handle": [{"handler": "error"}]}"#;
    assert!(caddy(&[&to_app(r#""path": ["/a", "/a/*"]"#, "10.0.0.5:80"), rest]).0.contains(APP));
    assert!(!caddy(&[&to_app(r#""path": ["/a"]"#, "10.0.0.5:80"), rest]).0.contains(APP));
}

#[test]
fn regular_expression_protects_the_applications_that_it_can_match() {
    let app = |path: &str| format!("location {path} {{ proxy_pass http://{}; }}", path.trim_matches('/'));
    let apps = ["/admin/", "/administrator/", "/static/", "/version/"].map(app).concat();
    let paths = |pattern: &str| -> Vec<String> {
        let config = translated(&format!("server {{ {apps} location ~ {pattern} {{ deny all; }} }}")).0;
        config.lines().filter_map(|line| Some(line.strip_prefix("path = ")?.to_owned())).collect()
    };
    assert_eq!(paths("^/(admin|internal)"), ["\"/static/\"", "\"/version/\""]);
    assert_eq!(paths("^/v[a-z]+/x"), ["\"/admin/\"", "\"/administrator/\"", "\"/static/\""]);
    assert!(paths("^/[a-z]+/x").is_empty());
    for anywhere in ["\\.sql$", "^/admin|/secret", "^/(a|b)/x|y", "^/(?!static)"] {
        assert!(paths(anywhere).is_empty(), "{anywhere}");
    }
}

#[test]
fn no_application_gets_the_requests_of_a_left_out_location() {
    let (api, lost) = ("location /a/ { proxy_pass http://10.0.0.6; }", "{ proxy_pass http://gate:9000/x; }");
    for (servers, expected) in [
        (server("a.b", &format!("{api} location /b {lost}")), vec!["a-b-a"]),
        (server("a.b", &format!("{api} location /a/b {lost}")), vec![]),
        (server("a.b", &format!("{api} location ~ x$ {lost}")), vec![]),
        (server("*.c", "") + &format!("server {{ server_name x.c; location / {lost} }}"), vec![]),
        (server("*.c", "") + "server { server_name x.c; location = /b { proxy_pass http://gate; } }", vec![]),
        (server("a.b", "") + &server("x.c", &format!("location /b {lost}")), vec!["a-b"]),
        (format!("server {{ location / {lost} {api} }}"), vec!["web-a"]),
    ] {
        let (config, notes) = translated(&servers);
        let names = config.lines().filter_map(|line| Some(line.strip_prefix("name = ")?.trim_matches('"')));
        assert_eq!(names.collect::<Vec<_>>(), expected, "{servers}\n{notes}");
    }
}

#[test]
fn application_beyond_the_limit_leaves_its_requests_to_no_other() {
    let location = |number| format!("location /p{number}/ {{ proxy_pass http://gate{number}; }}");
    let more: String = (0..scrimp_model::app::APPS_MAX).map(location).collect();
    let config = site(&more).0;
    assert!(config.contains("path = \"/p0/\"") && !config.contains("10.0.0.5"), "{config}");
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
        ([&wildcard, &secure, ""], "admin.a.b/"),
        ([&wildcard, "server { server_name admin.a.b; return 302 https://login.a.b/; }", ""], "admin.a.b/"),
        ([&wildcard, refused, ""], "admin.a.b/"),
        ([&wildcard, files, ""], "admin.a.b/"),
    ] {
        let (config, notes) = translated(&servers.concat());
        assert!(!config.contains(APP), "{servers:?}\n{config}");
        assert!(notes.contains("f:1: location /"), "{servers:?}\n{notes}");
        assert!(notes.contains(&format!("scrimp cannot protect {protected} as")), "{servers:?}\n{notes}");
        assert!(notes.contains("Keep that line"), "{servers:?}\n{notes}");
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
        ([server("_", ""), server("admin.a.b", "listen 443 ssl; auth_basic x;")], 1),
        ([path.to_owned(), server("admin.a.b", &format!("auth_basic x; {public}"))], 2),
    ] {
        let (config, notes) = translated(&servers.concat());
        assert!(config.matches(APP).count() == apps, "{servers:?}\n{config}\n{notes}");
    }
}
