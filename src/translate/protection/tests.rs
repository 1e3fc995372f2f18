//! Tests that no translation exposes what the old server protected, and that ordinary sites still become applications.

use crate::tests::{APP, caddy_text, plan, reached, site, site_text, subroute, to_app, translated};

/// The backend of the application at `/`.
const MAIN: &str = "10.0.0.5";

/// Asserts that `request` does not reach the application at `/` once the configuration `text` is translated.
#[track_caller]
fn assert_kept_away(text: &str, request: &str) {
    assert_ne!(reached(text, request).as_deref(), Some(MAIN), "{request}\n{text}\n{:#?}", translated(text));
}

#[test]
fn request_that_nginx_may_refuse_reaches_no_application() {
    assert_eq!(reached(&site_text(""), "/admin").as_deref(), Some(MAIN));

    for (protection, request) in [
        ("auth_basic x;", "/"),
        ("ssl_verify_client on;", "/"),
        ("ssl_verify_client optional_no_ca;", "/"),
        ("location /admin { auth_request /x; PASS }", "/admin.json"),
        ("location /admin { allow 10.0.0.0/8; deny all; PASS }", "/admin.json"),
        ("location ~ ^/admin { return 403; }", "/admins"),
        ("location ~ ^/(admin|setup\\.php) { deny all; }", "/setup.php5"),
        ("location ~ ^/admin?$ { deny all; }", "/admi"),
        ("location ~ /admin/ { deny all; }", "/a/admin/b"),
        ("location ~ ^/a/|^/admin { deny all; }", "/admins"),
        ("location '/my files/' { deny all; }", "/my%20files/a"),
        ("location /admin { auth_basic x; location /admin/a { PASS } }", "/admin/ab"),
        ("if ($remote_addr != 10.0.0.1) { return 403; }", "/"),
        ("deny 192.0.2.1; allow all;", "/"),
        ("if ($cookie_a = '') { return 302 https://$host$request_uri; }", "/"),
        ("if ($http_user_agent != a) { return 403; }", "/"),
        ("if ($request_method = POST) { return 405; }", "POST /"),
        ("if ($host != c.d) { return 444; }", "/"),
        ("include acl;", "/"),
        ("access_by_lua_file a;", "/"),
        ("modsecurity on;", "/"),
        ("proxy_method GET;", "POST /"),
        ("rewrite ^/admin /login redirect;", "/admins"),
        ("location ~ /\\.git { deny all; }", "/a/.git/config"),
        ("location ~\\.sql$ { return 404; }", "/a/b.sql"),
        ("location /a { return 200 no; }", "/ab"),
        ("location /a { return 301 https://$host$request_uri; }", "/ab"),
        ("location /a { }", "/ab"),
        ("location /a { internal; root /srv; }", "/ab"),
        ("location /a { root /srv; location /a/b { limit_except GET { deny all; } root /srv; } }", "POST /a/bc"),
        ("location /a { try_files $uri @b; } location @b { return 403; }", "/ab"),
        ("location /a { try_files /none =404; }", "/ab"),
        ("location /a { try_files $uri =404; PASS }", "/ab"),
        ("location /a { proxy_pass http://$by_address; }", "/ab"),
        ("location /a { root /srv; try_files $uri =403; }", "/ab"),
        ("location /a { proxy_pass http://10.0.0.5/denied; }", "/ab"),
        ("location /a { proxy_pass http://unix:/run/a.sock; }", "/a/b"),
        ("location /a { proxy_pass http://gate; } } upstream gate { server 10.0.0.6 down;", "/ab"),
        ("location = / { proxy_pass http://gate; }", "/"),
        ("location = / { deny all; }", "/"),
        ("location ~* ^/a { proxy_pass http://gate:9000; }", "/A/b"),
        ("location ~ \\.php$ { fastcgi_pass unix:/php; }", "/a.php"),
        ("allow 10.0.0.0/8; deny all; set_real_ip_from 10.0.0.1;", "/"),
        ("location /a { try_files $uri @b; } location @b { uwsgi_pass gate:9000; }", "/ab"),
        ("location /a { root /srv; error_page 404 = @b; } location @b { proxy_pass http://gate; }", "/a/b"),
        (
            "location /a { try_files $uri @b; } location @b { try_files $uri @c; } location @c { proxy_pass http://gate; }",
            "/ab",
        ),
    ] {
        assert_kept_away(&site_text(&protection.replace("PASS", "proxy_pass http://10.0.0.5;")), request);
    }

    // The access restrictions of an nginx `server` block must survive the translation even if it has no `location /`.
    for protection in ["if ($remote_addr != 10.0.0.1) { return 403; }", "deny all;", "auth_basic x;"] {
        assert_kept_away(&format!("server {{ {protection} location /a/ {{ proxy_pass http://10.0.0.5; }} }}"), "/a/b");
    }
}

#[test]
fn protected_path_is_closed_and_the_rest_stays() {
    for (protection, path) in [
        ("location /a/ { deny all; }", "/a/b"),
        ("location ~ ^/(?:b|a)/ { return 403; }", "/a/b"),
        ("location ~ ^/a/[0-9]+/ { proxy_pass http://gate; }", "/a/1/b"),
        ("location /a/ { auth_basic x; root /srv; }", "/a/b"),
        ("location /a/ { try_files $uri @app; } location @app { auth_basic x; PASS }", "/a/b"),
        ("location /a/ { if ($remote_addr != 10.0.0.1) { return 403; } PASS }", "/a/b"),
        ("location /a/ { root /srv; include acl; }", "/a/b"),
        ("location /a/ { proxy_pass http://gate:9000/x; }", "/a/b"),
        ("location /a/ { proxy_pass http://unix:/run/a.sock; }", "/a/b"),
        ("location /a/ { deny 10.0.0.1; allow 10.0.0.0/8; deny all; PASS }", "/a/b"),
        ("location /a/ { allow 10.0.0.0/8; deny all; proxy_pass http://gate; }", "/a/b"),
        ("location /a/ { return 302 /login; }", "/a/b"),
        ("location = /health { return 403; }", "/health"),
        ("location = /a { internal; root /srv; }", "/a"),
        ("location ~ /\\. { deny all; }", "/a/.env"),
        ("location ~* \\.(sql|bak)$ { deny all; }", "/a/b.SQL"),
    ] {
        let text = site_text(&protection.replace("PASS", "proxy_pass http://10.0.0.5;"));
        assert_kept_away(&text, path);
        assert_eq!(reached(&text, "/other").as_deref(), Some(MAIN), "{protection}\n{:#?}", translated(&text));
    }
}

#[test]
fn note_for_a_path_without_a_last_slash_has_a_fix() {
    let notes = site("location /a { allow 10.0.0.0/8; deny all; proxy_pass http://10.0.0.5; }").1;
    assert!(notes.contains("Or write its path as /a/"), "{notes}");
}

#[test]
fn open_path_of_a_protected_site_stays_and_is_not_widened() {
    for (locations, open, closed) in [
        ("allow 10.0.0.0/8; deny all; location / { PASS } location /a/ { allow all; PASS }", "/a/b", "/A/b"),
        ("allow 10.0.0.0/8; deny all; location / { PASS } location = /a { allow all; PASS }", "/a", "/a/"),
        ("location / { return 403; } location /a/ { PASS }", "/a/b", "/a"),
        ("location / { root /srv; } location = /a { PASS }", "/a", "/a/b"),
        ("location = /b { deny all; } location /b/a/ { PASS }", "/b/a/c", "/b"),
        ("location / { deny all; } location = /a { PASS }", "/a", "/a/b"),
        ("if ($a) { return 403; } location /a/ { allow all; PASS }", "", "/a/b"),
        ("deny all; location /a/ { allow all; try_files $uri @b; } location @b { PASS }", "", "/a/b"),
    ] {
        let text =
            format!("server {{ server_name a.b; {} }}", locations.replace("PASS", "proxy_pass http://10.0.0.5;"));

        assert!(open.is_empty() || reached(&text, open).is_some(), "{locations}\n{:#?}", translated(&text));
        assert_kept_away(&text, closed);
    }
}

#[test]
fn files_that_nginx_hides_are_not_served() {
    for (more, expected) in [
        ("location ~ /\\.ht { deny all; }", "# dotfiles = \"deny\""),
        ("location ~ \\.sql$ { deny all; }", "# extensions = \"sql\"\n# clients = \"none\""),
        ("location = /secret.html { deny all; }", "# exact = true\n# clients = \"none\""),
    ] {
        let config = translated(&format!("server {{ root /srv; {more} }}")).0;
        assert!(config.contains(expected), "{more}\n{config}");
    }

    for more in ["auth_basic x;", "types { } default_type application/octet-stream;", "index home.html;"] {
        let text = format!("server {{ root /srv; {more} }}");
        assert!(!translated(&text).0.contains("files = ") && !plan(&text).is_exact(), "{more}");
    }
}

#[test]
fn application_with_too_many_rules_is_left_out() {
    let more: String = (0..40).map(|number| format!("location /p{number}/ {{ deny all; }}")).collect();
    let (config, notes) = site(&more);
    assert!(!config.contains(APP) && notes.lines().count() == 2, "{config}{notes}");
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
fn port_at_one_address_is_bound_there_or_left_out() {
    let inner = server("in.b", "listen 10.8.0.1:80;");
    let public = server("a.b", "listen 80;");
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
fn request_that_caddy_may_refuse_reaches_no_application() {
    let admin = r#""path": ["/admin*"]"#;
    let outsider = r#""not": [{"remote_ip": {"ranges": ["10.0.0.0/8"]}}]"#;
    let proxy = r#""reverse_proxy", "upstreams": [{"dial": "10.0.0.6:80"}]"#;
    let text = |matcher: &str, handler: &str| {
        let route = format!(r#"{{"match": [{{{matcher}}}], "handle": [{{"handler": {handler}}}]}}"#);
        caddy_text(&[&subroute(r#""a.b""#, &[&route, &to_app("", "10.0.0.5:80")])])
    };

    for (matcher, handler, request) in [
        ("", r#""plugin""#, "/"),
        (admin, r#""static_response", "status_code": 302"#, "/admins"),
        (admin, r#""static_response", "body": "no""#, "/admins"),
        (admin, r#""rewrite", "uri": "/""#, "/admins"),
        (admin, r#""invoke", "name": "x""#, "/admins"),
        (r#""path": ["/robots.txt", "*.sql"]"#, r#""static_response""#, "/a/b.sql"),
        (r#""host": ["admin.*.b"]"#, r#""authentication""#, "/"),
        (outsider, r#""file_server""#, "/"),
        (outsider, proxy, "/"),
        (admin, &format!(r#"{proxy}, "handle_response": []"#), "/admins"),
        (r#""header": {"Upgrade": ["websocket"]}"#, proxy, "/"),
        (r#""path": ["/admin/*"]"#, proxy, "/ADMIN/a"),
    ] {
        assert_kept_away(&text(matcher, handler), request);
    }

    for (matcher, handler) in [
        (outsider, r#""headers", "response": {"delete": ["Server"]}"#),
        ("", r#""headers", "request": {"delete": ["Remote-User"]}"#),
        (r#""path": ["*.css"]"#, r#""file_server""#),
        (r#""path": ["/robots.txt"]"#, r#""static_response""#),
        (admin, proxy),
    ] {
        assert_eq!(reached(&text(matcher, handler), "/other").as_deref(), Some(MAIN), "{matcher} {handler}");
    }

    let guard = format!(r#"{{"match": [{{{admin}}}], "handle": [{{"handler": "error"}}]}}"#);
    assert_kept_away(&caddy_text(&[&guard, &to_app(r#""path": ["/Administrator/*"]"#, MAIN)]), "/Administrator/a");

    let rest = r#"{"handle": [{"handler": "error"}]}"#;
    for (open, closed) in [("/a", "/a/b"), ("/a/*", "/a")] {
        let text = caddy_text(&[&to_app(&format!(r#""path": ["{open}"]"#), "10.0.0.5:80"), rest]);
        assert!(reached(&text, &open.replace('*', "b")).is_some(), "{open}");
        assert_kept_away(&text, closed);
    }
}

#[test]
fn regular_expression_protects_the_applications_that_it_can_match() {
    const NAMES: [&str; 4] = ["admin", "administrator", "static", "version"];
    let apps = NAMES.map(|name| format!("location /{name}/ {{ proxy_pass http://{name}; }}")).concat();
    let open = |pattern: &str, end: &str| -> Vec<String> {
        let text = format!("server {{ {apps} location ~ {pattern} {{ deny all; }} }}");
        NAMES.iter().filter_map(|name| reached(&text, &format!("/{name}/{end}"))).collect()
    };

    assert_eq!(open("^/(admin|internal)", "x"), ["static", "version"]);
    assert_eq!(open("^/v[a-z]+/x", "x"), ["admin", "administrator", "static"]);
    for anywhere in ["^/[a-z]+/x", "\\.sql$", "^/admin|/secret", "^/(a|b)/x|y", "^/(?!static)"] {
        assert!(open(anywhere, "x/secret/y.sql").is_empty(), "{anywhere}");
    }
}

#[test]
fn no_application_gets_the_requests_of_a_left_out_location() {
    let api = "location /a/ { proxy_pass http://10.0.0.6; }";
    let lost = "{ proxy_pass http://gate:9000/x; }";
    let elsewhere = "server { listen 80 default_server; location /a/ { proxy_pass http://10.0.0.5; } }";

    for (servers, closed, open) in [
        (server("a.b", &format!("{api} location /b {lost}")), "/bc", "/a/b"),
        (server("a.b", &format!("{api} location /a/b {lost}")), "/a/bc", ""),
        (server("a.b", &format!("{api} location ~ x$ {lost}")), "/a/x", ""),
        (server("*.c", "") + &format!("server {{ server_name x.c; location / {lost} }}"), "x.c/", ""),
        (server("*.c", "") + "server { server_name x.c; location = /b { proxy_pass http://gate; } }", "x.c/", ""),
        (server("a.b", "") + &server("x.c", &format!("location /b {lost}")), "x.c/bc", "/bc"),
        (format!("server {{ location / {lost} {api} }}"), "/b", "/a/b"),
        (format!("server {{ server_name a.b; }} {elsewhere}"), "/a/b", ""),
    ] {
        assert_eq!(reached(&servers, closed), None, "{servers}");
        assert!(open.is_empty() || reached(&servers, open).is_some(), "{servers}");
    }
}

#[test]
fn application_beyond_the_limit_leaves_its_requests_to_no_other() {
    let location = |number| format!("location /p{number}/ {{ proxy_pass http://gate{number}; }}");
    let more: String = (0..scrimp_model::app::APPS_MAX).map(location).collect();
    let text = site_text(&more);

    assert_eq!(reached(&text, "/p0/a").as_deref(), Some("gate0"));
    assert_kept_away(&text, "/p99/a");
}

/// Returns an nginx server with a name, an application at `/`, and the directives `more`.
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
        let notes = translated(&servers.concat()).1;
        assert_kept_away(&servers.concat(), &format!("{protected}x/y"));
        assert!(notes.contains("f:1: location /"), "{servers:?}\n{notes}");
        assert!(notes.contains(&format!("scrimp cannot protect {protected}")), "{servers:?}\n{notes}");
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
