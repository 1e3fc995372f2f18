//! Conditions of rules, fixed responses, request headers and dot files, from the configuration to the client.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixListener;
use std::process::Stdio;

use support::node::{Cluster, Node, run};
use support::{Message, Origin, PATIENCE, Running, Wire, eventually, free_port, repository, require, short_or_full};

/// A balancer and a backend with one application for `a.example`.
struct Site {
    at: SocketAddr,
    lb: Node,
    _backend: Node,
    _cluster: Cluster,
}

impl Site {
    fn start(port: u16, keys: &str) -> Self {
        let cluster = Cluster::new();
        let (at, lb) = (cluster.listen(), cluster.balancer("lb", ""));
        let app =
            format!("[[app]]\nname = 'web'\nport = {port}\nlisten = {}\ndomains = ['a.example']\n{keys}", at.port());
        let backend = cluster.start("backend", "web", &app, &[]);
        lb.wait_ready_backends("web", 1);
        Self { at, lb, _backend: backend, _cluster: cluster }
    }

    /// Sends a request such as `GET /`. Each line of `fields` ends with CR LF.
    fn ask(&self, line: impl AsRef<[u8]>, fields: &str) -> Message {
        let stream = TcpStream::connect(self.at).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut wire = Wire::new(stream);
        wire.send(
            [line.as_ref(), format!(" HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n{fields}\r\n").as_bytes()]
                .concat(),
        );
        let mut response = wire.head().unwrap();
        response.body = wire.rest().unwrap();
        response
    }
}

fn values<'m>(message: &'m Message, name: &str) -> Vec<&'m str> {
    message
        .fields
        .iter()
        .filter(|(other, _)| other.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.as_str())
        .collect()
}

/// Starts an application that sends these headers, and the head of the request as its body.
fn mirror(fields: &'static str) -> Origin {
    Origin::http(move |request| {
        let head: String = request.fields.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
        let body = format!("{}\n{head}", request.line);
        let location = request.field("wanted-location").map_or_default(|to| format!("location: {to}\r\n"));
        Some(format!("HTTP/1.1 200 OK\r\n{fields}{location}content-length: {}\r\n\r\n{body}", body.len()).into_bytes())
    })
}

#[test]
fn most_specific_rule_answers() {
    let origin = mirror("");
    let site = Site::start(
        origin.port(),
        r#"dotfiles = "deny"
        rule = [
            { path = "/shop", exact = true, redirect = "/shop/" },
            { path = "/cart", redirect = "/cart/" },
            { path = "/robots.txt", exact = true, respond = { status = 200, body = "User-agent: *\n" } },
            { path = "/", extensions = ["php", "sql"], respond = 410 },
            { path = "/", methods = ["DELETE"], respond = 405 },
            { path = "/old/", respond = 404 },
            { path = "/old/kept", respond = "off" },
            { path = "/gone/", respond = 404 },
            { path = "/gone/", extensions = ["css"], respond = "off" },
            { path = "/api", clients = "none", respond = 418 },
            { path = "/api", methods = ["OPTIONS"], clients = "any", respond = 204 },
            { path = "/metrics", exact = true, clients = "none" },
            { path = "/lan/", clients = "none" },
            { path = "/lan/hook", exact = true, clients = "any" },
            { path = "/lan/open/", clients = "any" },
            { path = "/login", exact = true, rate = "100/s" },
            { path = "/dl", extensions = ["iso"], rate = "100/s" },
        ]"#,
    );
    let table = [
        (301, "GET /shop|GET /shop?a|GET /cart"),
        (200, "GET /shop/|GET /shop/x|GET /cart/|GET /robots.txt|GET /a.php/x|GET /a.phpx|GET /old|GET /old/kept/x"),
        (200, "GET /metrics/x|GET /lan/hook|GET /lan/open/|GET /.well-known/a|GET /a.b/c|GET /a.css;v=1"),
        (410, "GET /a.php|POST /b/A.PHP?c|GET /a%2ephp|GET /a.php/|GET /a.php;b|GET /a.php%0a|DELETE /a.php"),
        (405, "DELETE /|delete /a"),
        (404, "GET /old/|GET /OLD/x|GET /.env|GET /a/%2egit/x|GET /a/.well-known/b|GET /.well-known/.a"),
        (200, "GET /gone/a.css|GET /gone/a%20b.CSS"),
        (404, "GET /gone/a.css;x|GET /gone/a.css%3bx|GET /gone/a.css%0a|GET /gone/a.css/|GET /gone/a;.css"),
        (204, "OPTIONS /api/x"),
        (403, "GET /api/x|options /api/x|OPTIONS /api/x?_method=GET|GET /metrics|GET /METRICS/"),
        (403, "GET /lan|GET /lan/hook/|GET /lan/HOOK|GET /lan/hook/x|GET /lan/open"),
        (400, "GET /a%3b.php;b|GET /metrics;%2fx|GET /old/.|GET /metrics/."),
        // A regular expression can stop at a line feed, and can match a long s (U+017F) as `s`.
        (400, "GET /a.sql%0a/x|GET /a.sql%0ax;b|GET /a.%C5%BFql|GET /a%0a.%C5%BFql/|GET /a%3b.%C5%BFql;b"),
        (400, "GET /metrics%0ax|GET /metrics/%0a|GET /metric%C5%BF"),
        (400, "GET /login/%0a|GET /dl/a.i%C5%BFo|GET /dl/a.iso%0ax"),
        (200, "GET /a.php/%C4%B1rmak|GET /a.sql/b%0ac|GET /dl/a.iso;v=1|GET /dl/%C4%B1rmak.iso"),
    ];
    let answers = table.iter().flat_map(|(status, lines)| lines.split('|').map(move |line| (line, *status)));
    let wrong = answers
        .map(|(line, status)| (line, status, site.ask(line, "").status()))
        .filter(|(_, one, other)| one != other);
    assert_eq!(wrong.collect::<Vec<_>>(), []);
    assert_eq!(site.ask("OPTIONS /api/x", "X_HTTP_Method_Override: GET\r\n").status(), 403);
    assert_eq!(site.ask("GET /shop?a", "").field("location"), Some("/shop/?a"));
    let (robots, head, empty) =
        (site.ask("GET /robots.txt", ""), site.ask("HEAD /robots.txt", ""), site.ask("OPTIONS /api", ""));
    assert_eq!((robots.text(), robots.field("content-type")), ("User-agent: *\n", Some("text/plain; charset=utf-8")));
    assert_eq!((head.text(), head.field("content-length"), empty.field("content-length")), ("", Some("14"), None));
    assert!(site.ask(b"GET /\xe4.html", "").text().starts_with("GET /%E4.html "));

    let url = format!("a.example:{}/api/x", site.at.port());
    site.lb.expect(&format!("explain {url}"), 0, &["`clients` admits: none"]);
    site.lb.expect(
        &format!("explain --method OPTIONS {url}"),
        0,
        &["/api (spelled /api; methods OPTIONS) applies", "responds with 204"],
    );
}

#[test]
fn headers_are_added_and_those_of_requests_replaced() {
    let origin = mirror("cache-control: no-store\r\ncontent-security-policy: strict\r\n");
    let site = Site::start(
        origin.port(),
        r#"headers = { "+Content-Security-Policy" = "weak" }
        request-headers = { X-Script-Name = "/app", X-Debug = "" }
        [[app.rule]]
        path = "/assets"
        extensions = ["css", "js"]
        headers = { Cache-Control = "max-age=9", "+Content-Security-Policy" = "" }
        request-headers = { X-Debug = "1" }"#,
    );
    let forged = "X-Script-Name: /a\r\nx_script_name: /b\r\nX.Debug: 2\r\nConnection: X-Script-Name\r\n";
    let (page, style) = (site.ask("GET /assets/a", forged), site.ask("GET /assets/a.CSS", forged));
    let sent = |response: &Message| -> Vec<String> {
        let lines = response.text().lines().map(str::to_ascii_lowercase);
        lines.filter(|line| line.contains("script") || line.contains("debug")).collect()
    };
    assert_eq!(sent(&page), ["x-script-name: /app"]);
    assert_eq!(sent(&style), ["x-debug: 1", "x-script-name: /app"]);
    let names = ["cache-control", "content-security-policy"];
    assert_eq!(names.map(|name| values(&page, name)), [vec!["no-store"], vec!["strict", "weak"]]);
    assert_eq!(names.map(|name| values(&style, name)), [["max-age=9"], ["strict"]]);
}

#[test]
fn location_at_the_own_host_gets_the_prefix_unless_that_is_off() {
    let origin = mirror("");
    let [on, off] = ["", "rewrite-location = false"]
        .map(|more| Site::start(origin.port(), &format!("path = '/app'\nstrip-path = true\n{more}")));
    for (sent, expected) in [
        ("/docs/", "/app/docs/"),
        ("http://a.example/docs/?a", "http://a.example/app/docs/?a"),
        ("https://A.example:443", "https://A.example:443/app/"),
        ("http://a.example/app/docs/", "http://a.example/app/docs/"),
        ("http://a.example.org/docs/", "http://a.example.org/docs/"),
        ("//b.example/docs/", "//b.example/docs/"),
    ] {
        let [on, off] = [&on, &off].map(|site| site.ask("GET /app/docs", &format!("Wanted-Location: {sent}\r\n")));
        assert_eq!((on.field("location"), off.field("location")), (Some(expected), Some(sent)));
    }
}

#[test]
#[ignore = "interop: needs Express and Django"]
fn no_spelling_passes_a_protection_of_express_or_django() {
    const PARTS: [&str; 30] = [
        "/",
        "/",
        "/admin",
        "/admin",
        "/ADMIN",
        "/pub",
        "/metrics",
        "/metrics",
        "/api",
        "/api/",
        "/x",
        "/d.sql",
        "/d",
        ".sql",
        ".SQL",
        "%2esql",
        ".css",
        "/.",
        "/..",
        "%2e",
        "%2f",
        "%5c",
        ";",
        ";x",
        "%3b",
        "%0a",
        "%20",
        "%00",
        "?_method=GET",
        "?",
    ];
    let rules = r#"rule = [
        { path = "/admin/", clients = "none" }, { path = "/admin/pub", exact = true, clients = "any" },
        { path = "/metrics", exact = true, clients = "none" }, { path = "/", extensions = ["sql"], clients = "none" },
        { path = "/api", clients = "none" }, { path = "/api", methods = ["OPTIONS"], clients = "any" },
        { path = "/admin", extensions = ["css"], headers = { A = "b" } }]"#;
    let ports = [free_port(), free_port()];
    let mut express = require::command("node");
    express.arg("guarded_express.cjs").arg(ports[0].to_string()).env("TOOLS", require::tool("express"));
    let mut django = require::command("python3");
    django.args(["-m", "gunicorn", "--bind", &format!("127.0.0.1:{}", ports[1]), "guarded_django"]);
    django.env("PYTHONPATH", require::tool("django")).env("PYTHONDONTWRITEBYTECODE", "1");
    let seed = support::test_seed();
    for (mut command, port) in [express, django].into_iter().zip(ports) {
        let _server = Running(command.current_dir(repository("tests/tools")).stderr(Stdio::null()).spawn().unwrap());
        let (site, mut random, mut passed) = (Site::start(port, rules), fastrand::Rng::with_seed(seed), 0);
        assert!(support::node::http_get(([127, 0, 0, 1], port).into(), "a", "/metrics").unwrap().1.contains("secret"));
        assert!(site.ask("GET /x/metrics", "SCRIPT_NAME: /x\r\n").text().contains("public"));
        let count = short_or_full(1500, 50_000);
        for _ in 0..count {
            let path: String = (0..random.usize(1..4)).map(|_| PARTS[random.usize(..PARTS.len())]).collect();
            let method = ["GET", "GET", "OPTIONS", "options", "HEAD"][random.usize(..5)];
            let line = format!("{method} /{}", path.strip_prefix('/').unwrap_or(&path));
            let response = site.ask(&line, ["", "X-HTTP-Method-Override: GET\r\n"][random.usize(..2)]);
            assert!(!response.text().contains("secret"), "{line}");
            passed += usize::from(response.status() == 200);
        }
        assert!(passed > count / 5, "only {passed} requests have reached the application");
    }
}

#[test]
fn max_body_above_the_temporary_files_is_named() {
    let cluster = Cluster::new();
    let app = "[[app]]\nname = 'web'\nport = 8080\nlisten = 8081\nmax-body = '50GB'\nbackends = ['127.0.0.1']\n";
    let check = |more: &str| {
        fs::write(cluster.path("check.toml"), format!("{app}{more}")).unwrap();
        run(&["check", "--bind", "127.0.0.1:0", "--config", cluster.path("check.toml").to_str().unwrap()]).1
    };
    assert!(check("").contains("raise lb.temporary-files.max-size"), "{}", check(""));
    for more in ["buffer-requests = false", "[lb.temporary-files]\nmax-size = '50GB'"] {
        assert!(!check(more).contains("max-size"), "{}", check(more));
    }
    cluster.balancer("lb", app).wait_problem(&["application web: max-body allows", "lb.temporary-files.max-size"]);
}

#[test]
fn socket_that_speaks_no_http_is_a_problem() {
    let cluster = Cluster::new();
    let (at, socket) = (cluster.listen(), cluster.path("fpm.sock"));
    // PHP-FPM closes a connection that does not begin with a record of FastCGI.
    let listener = UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let lb = cluster.balancer("lb", "");
    let backend = cluster.backend("web", &[&format!("wiki,socket={},listen={}", socket.display(), at.port())]);
    eventually("the backend names the protocol", || backend.problems().contains("FastCGI"));
    assert_eq!(support::node::ready(&lb.json("/v1/apps"), "wiki"), 0);
}
