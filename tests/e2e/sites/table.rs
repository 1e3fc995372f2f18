//! One table of requests and expected responses for all keys of a site. It runs against the proxy, nginx and HAProxy.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use support::nginx::wait_for_old_workers;
use support::node::{self, Cluster};
use support::site::{Mode, NEIGHBOUR, OFFICE, OUTSIDER, PROXY, Site, app, connect};
use support::{Message, Origin, Wire, eventually, free_port, until_ok};

/// The user `ann` with the password `secret`, and with `newer`.
const USERS: &str = "ann:$2b$04$X6AGMGslU8.PBZsrm9ARQOsjnhUsCUwNBOgeI1/sIKy8PyuV3W4wC\n";
const NEWER_USERS: &str = "ann:$2b$04$lq0gJVYqlL/1EebQzLHG.u6iuoQuu2yjiOeLOdL/45CzfiK2UvRke\n";
const LOGIN: &str = "Authorization: Basic YW5uOnNlY3JldA==";
const NEWER_LOGIN: &str = "Authorization: Basic YW5uOm5ld2Vy";
const WRONG_LOGIN: &str = "Authorization: Basic YW5uOndyb25n";

const SHOP: &str = r#"
domains = ["shop.example", "www.shop.example"]
canonical = "shop.example"
max-body = "1000B"
headers = { X-Frame-Options = "DENY", X-Powered-By = "", Cache-Control = "max-age=60", X-Odd = "a \"b\" 'c' \\n %[src] #;{}" }
rule = [
    { path = "/admin", clients = ["198.51.100.0/24"], users = "USERS", headers = { X-Frame-Options = "SAMEORIGIN" } },
    { path = "/admin/open", clients = "any", users = "off" },
    { path = "/admin/old", redirect = "/admin/new" },
    { path = "/admin/guests", clients = ["203.0.113.0/24"], users = "off" },
    { path = "/team", users = "USERS" },
    { path = "/team/guests", users = "GUESTS" },
    { path = "/.git", clients = "none" },
    { path = "/api/v1/keys", clients = "none" },
    { path = "/blog", redirect = "https://blog.example/a%20b/*" },
    { path = "/about", redirect = "/company?from=about#top" },
    { path = "/legacy", redirect = "/*" },
    { path = "/sale", redirect = "/offers", headers = { Location = "/offers" } },
    { path = "/shop", headers = { Location = "/elsewhere" } },
    { path = "/outlet", redirect = "/offers", headers = { Location = "/elsewhere" } },
    { path = "/bare", headers = { Location = "" } },
    { path = "/upload", max-body = "off" },
    { path = "/slow", response-timeout = "1s" },
    { path = "/login", rate = "1/m", burst = 2 },
    { path = "/login/help", rate = "off" },
    { path = "/search", rate = "1/m", users = "USERS" },
    { path = "/feed", rate = "2/s", burst = 1 },
]
"#;
const ASSETS: &str = r#"
domains = ["shop.example"]
path = ["/static", "/media/img"]
strip-path = true
rule = [{ path = "/static/private", clients = "none" }, { path = "/media/img/private", clients = "none" }]
"#;
/// An application without a ready backend.
const DOWN: &str = "domains = [\"down.example\"]\nrule = [{ path = \"/admin\", clients = \"none\" }]";
const PLAIN: &str = "domains = [\"shop.example\"]\npath = \"/admin/plain\"";

/// The client, the request, and the expected response.
///
/// A request is `METHOD TARGET` with headers. The expectation is a status, headers of the response, and lines that the
/// backend has received, which are prefixed with `>`. The prefix `!` means that no line may begin with that text.
type Case = (&'static str, &'static [&'static str], u16, &'static [&'static str]);

const WWW: &str = "Host: www.shop.example";
const FORGED: &str = "X-Forwarded-User: root";
const PREFIX: &str = "X-Forwarded-Prefix: /x";

#[rustfmt::skip]
const CASES: &[Case] = &[
    // headers
    (OUTSIDER, &["GET /"], 200, &["x-frame-options: DENY", "!x-frame-options: ALLOW", "!x-powered-by", "cache-control: max-age=60", "!cache-control: private"]),
    (OUTSIDER, &["GET /"], 200, &["x-odd: a \"b\" 'c' \\n %[src] #;{}", "> host: shop.example", "> x-real-ip: 203.0.113.7"]),
    (OUTSIDER, &["GET /missing"], 404, &["x-frame-options: DENY", "cache-control: private", "!cache-control: max-age"]),
    (OUTSIDER, &["GET /.git/config"], 403, &["x-frame-options: DENY", "!cache-control: max-age"]),
    (OUTSIDER, &["GET /admin/open"], 200, &["x-frame-options: SAMEORIGIN", "!x-frame-options: DENY", "!x-powered-by"]),
    // Another application below a rule has its own values.
    (OUTSIDER, &["GET /admin/plain/x"], 200, &["x-frame-options: ALLOW"]),
    (OUTSIDER, &["GET /admin/PLAIN/x"], 403, &[]),
    // canonical
    (OUTSIDER, &["GET /a%2Fb?c=%20", WWW], 301, &["location: http://shop.example/a%2Fb?c=%20"]),
    (OUTSIDER, &["POST /admin", "Host: WWW.shop.example:8000"], 308, &["location: http://shop.example:8000/admin"]),
    (PROXY, &["GET /", WWW, "X-Forwarded-Proto: https"], 301, &["location: https://shop.example/"]),
    (OUTSIDER, &["GET /", "Host: Shop.Example.:8000"], 200, &[]),
    // A rule's Location is for the application's responses, and changes no redirect of the balancer.
    (OUTSIDER, &["GET /shop"], 200, &["location: /elsewhere"]),
    (OUTSIDER, &["GET /shop", WWW], 301, &["location: http://shop.example/shop", "!location: /elsewhere"]),
    (OUTSIDER, &["GET /bare", WWW], 301, &["location: http://shop.example/bare"]),
    (OUTSIDER, &["GET /outlet"], 301, &["location: /offers", "!location: /elsewhere"]),
    // clients
    (OUTSIDER, &["GET /admin", LOGIN], 403, &[]),
    (OUTSIDER, &["GET /admin", LOGIN, "X-Forwarded-For: 198.51.100.1"], 403, &[]),
    (PROXY, &["GET /admin", LOGIN, "X-Forwarded-For: 198.51.100.1, 203.0.113.7"], 403, &[]),
    (PROXY, &["GET /admin", LOGIN, "X-Forwarded-For: 198.51.100.1, 10.0.0.5"], 200, &[]),
    (OUTSIDER, &["GET /admin/Open/x"], 403, &[]),
    (OFFICE, &["GET /ADMIN/open"], 401, &[]),
    (OUTSIDER, &["GET /admin/open/X"], 200, &[]),
    (OUTSIDER, &["GET /admin/guests/X"], 200, &[]),
    (OUTSIDER, &["GET /admin/Guests/x", LOGIN], 403, &[]),
    (OUTSIDER, &["GET /team/guests/X", NEWER_LOGIN], 200, &[]),
    (OUTSIDER, &["GET /team/Guests/x", NEWER_LOGIN], 403, &[]),
    (OUTSIDER, &["GET /admin.json"], 200, &[]),
    (OUTSIDER, &["GET /admin/open/a/../b"], 200, &[]),
    (OUTSIDER, &["GET /TEAM/../team", LOGIN], 200, &[]),
    (OUTSIDER, &["GET /administrator"], 200, &[]),
    (OUTSIDER, &["GET /xgit"], 200, &[]),
    (OUTSIDER, &["GET /admin", "Host: down.example"], 403, &[]),
    // users
    (OFFICE, &["GET /admin/x"], 401, &["x-frame-options: SAMEORIGIN"]),
    (OFFICE, &["GET /admin/x", WRONG_LOGIN], 401, &[]),
    (OFFICE, &["GET /admin/x", LOGIN, FORGED], 200, &["> x-forwarded-user: ann", "!> x-forwarded-user: root", "!> authorization", "> x-real-ip: 198.51.100.1"]),
    (OFFICE, &["GET /admin/x", LOGIN], 200, &["> x-forwarded-user: ann"]),
    (OFFICE, &["GET /admin/x", NEWER_LOGIN], 401, &[]),
    (OUTSIDER, &["GET /", FORGED, "X_Forwarded_User: root", "Authorization: Bearer a"], 200, &["!> x-forwarded-user", "!> x_forwarded_user", "> authorization: Bearer a"]),
    // Only a trusted proxy can send the headers of a proxy, and not those that the balancer sets for the application.
    (OUTSIDER, &["GET /admin/plain", FORGED, PREFIX, "X-Forwarded-Ssl: on"], 200, &["!> x-forwarded-user", "!> x-forwarded-prefix", "!> x-forwarded-ssl"]),
    (OUTSIDER, &["GET /", PREFIX], 200, &["!> x-forwarded-prefix"]),
    (OUTSIDER, &["GET /static/a", FORGED], 200, &["!> x-forwarded-user"]),
    (PROXY, &["GET /admin/plain", FORGED, PREFIX], 200, &["> x-forwarded-user: root", "> x-forwarded-prefix: /x"]),
    (PROXY, &["GET /", FORGED, PREFIX], 200, &["!> x-forwarded-user", "> x-forwarded-prefix: /x"]),
    (PROXY, &["GET /static/a", FORGED, PREFIX], 200, &["> x-forwarded-user: root", "> x-forwarded-prefix: /static", "!> x-forwarded-prefix: /x"]),
    // redirect
    (OUTSIDER, &["GET /blog"], 301, &["location: https://blog.example/a%20b/", "x-frame-options: DENY"]),
    (OUTSIDER, &["GET /Blog/x%2Fy/Z?q=%26"], 301, &["location: https://blog.example/a%20b/x%2Fy/Z?q=%26"]),
    (OUTSIDER, &["POST /blog/x"], 308, &["location: https://blog.example/a%20b/x"]),
    (OUTSIDER, &["GET /about/"], 301, &["location: /company?from=about#top"]),
    (OUTSIDER, &["GET /about?a=1"], 301, &["location: /company?from=about&a=1#top"]),
    (OUTSIDER, &["GET /about/us"], 200, &[]),
    (OUTSIDER, &["GET /legacy//evil.example"], 301, &["location: /evil.example"]),
    (OUTSIDER, &["GET /legacy/a%0d%0aX:1"], 301, &["location: /a%0d%0aX:1"]),
    (OFFICE, &["GET /admin/old"], 401, &["!location"]),
    (OFFICE, &["GET /admin/old", LOGIN], 301, &["location: /admin/new"]),
    // max-body
    (OUTSIDER, &["POST /", "Content-Length: 1000"], 200, &["> 1000 bytes"]),
    (OUTSIDER, &["POST /", "Content-Length: 1001"], 413, &["x-frame-options: DENY"]),
    (OUTSIDER, &["POST /", "Transfer-Encoding: chunked"], 413, &[]),
    (OUTSIDER, &["POST /upload", "Content-Length: 5000"], 200, &["> 5000 bytes"]),
    // response-timeout
    (OUTSIDER, &["GET /slow"], 504, &["x-frame-options: DENY"]),
    // rate
    (OUTSIDER, &["GET /login"], 200, &["!retry-after"]),
    (OUTSIDER, &["GET /LOGIN/x"], 200, &[]),
    (OUTSIDER, &["GET /login"], 429, &["x-frame-options: DENY"]),
    (PROXY, &["GET /login", "X-Forwarded-For: 203.0.113.7"], 429, &[]),
    (OUTSIDER, &["GET /login/help"], 200, &[]),
    (OFFICE, &["GET /login"], 200, &[]),
    (OUTSIDER, &["GET /search"], 401, &[]),
    (OUTSIDER, &["GET /search", LOGIN], 429, &[]),
    (PROXY, &["GET /search", "X-Forwarded-For: 2001:db8:0:1::1"], 401, &[]),
    (PROXY, &["GET /search", "X-Forwarded-For: 2001:db8:0:1:a::2"], 429, &[]),
    (PROXY, &["GET /search", "X-Forwarded-For: 2001:db8:0:2::1"], 401, &[]),
    // strip-path, with several paths
    (OUTSIDER, &["GET /static/a%2Fb%20.css?v=/1", "X-Forwarded-Prefix: /x"], 200, &["> GET /a%2Fb%20.css?v=/1 HTTP/1.1", "> x-forwarded-prefix: /static", "!> x-forwarded-prefix: /x", "> host: shop.example"]),
    (OUTSIDER, &["GET /media//img///a//b"], 200, &["> GET /a//b HTTP/1.1", "> x-forwarded-prefix: /media/img"]),
    (OUTSIDER, &["GET /static/"], 200, &["> GET / HTTP/1.1"]),
    (OUTSIDER, &["GET /static?a=1"], 301, &["location: /static/?a=1"]),
    (OUTSIDER, &["POST /static?a=1"], 200, &["> POST /?a=1 HTTP/1.1"]),
    (OUTSIDER, &["GET /static/x", "X-Location: /next?a"], 302, &["location: /static/next?a", "!location: /next"]),
    (OUTSIDER, &["GET /static/x", "X-Location: /static/next"], 302, &["location: /static/next"]),
    (OUTSIDER, &["GET /static/x", "X-Location: /statics"], 302, &["location: /static/statics"]),
    (OUTSIDER, &["GET /static/x", "X-Location: //other.example/"], 302, &["location: //other.example/"]),
    (OUTSIDER, &["GET /static/PRIVATE/x"], 403, &[]),
    (OUTSIDER, &["GET /static/../static/x"], 400, &[]),
];

/// Paths that some server reads as a protected one, with the status that an unauthorized client gets.
const EVASIONS: [(u16, &str); 2] = [
    (403, "/ADMIN /Admin/ //admin /admin//x /admin/./x /admin?/open /admin/openx /admin/x%0a /api/V1/keys//"),
    (
        400,
        "/%61dmin /%41DMIN /%2561dmin /./admin /x/../admin /x/%2e%2e/ADMIN /x/..%2fadmin /x/..;/admin /admin/.. /admin;x \
         /ADMIN%3bx /admin\\x /admin%5cx /admin%252fx /;x/admin /;/;/;/%2561dmin /%5cadmin /%252fadmin /.;/admin /%2fadmin \
         /admin/open/../x /admin/%6fpen /%2egit /api;x/v1/keys /api%2fv1/keys /api/./v1/keys /api/;/v1/keys /api/v1%5ckeys \
         /admin%00 /static/x/../private /static/%70rivate /static/;/private /;%2fx/admin /%3b%252fx/%61dmin \
         /;x%252fy%5c%61dmin;y /api/;%5cx/v1/keys /admin%2fx /api//V1///keys /admin//open /admin/open%2fx \
         /admin/Open/../open/x /admin/Open/%2e%2e/open /admin/Open/..;/open /ADMIN/open/../../admin/open \
         /admin/x/../open /team/Guests/../guests",
    ),
];

/// Starts an application that responds with the request. It never responds to `/slow`.
fn mirror(name: &'static str) -> Origin {
    Origin::http(move |request| {
        let fields: String = request.fields.iter().map(|(name, value)| format!("> {name}: {value}\n")).collect();
        let text = format!("{name}\n> {}\n{fields}> {} bytes\n", request.line, request.body.len());
        let status = match (request.line.split(' ').nth(1), request.field("x-location")) {
            (Some("/slow"), _) => return Some(Vec::new()),
            (Some("/missing"), _) => "404 Not Found".to_owned(),
            (_, Some(location)) => format!("302 Found\r\nLocation: {location}"),
            _ => "200 OK".to_owned(),
        };
        let own = "X-Frame-Options: ALLOW\r\nX-Powered-By: PHP\r\nCache-Control: private";
        Some(format!("HTTP/1.1 {status}\r\n{own}\r\nContent-Length: {}\r\n\r\n{text}", text.len()).into_bytes())
    })
}

/// Sends the request of a [`Case`] on a new connection. Returns `None` if that fails.
fn ask(client: &str, request: &[&str]) -> Option<Message> {
    let (line, headers) = request.split_first()?;
    let value = |name: &str| headers.iter().find_map(|header| header.strip_prefix(name));
    let host = if value("Host: ").is_none() { "Host: shop.example\r\n" } else { "" };
    let body = match (value("Content-Length: "), value("Transfer-Encoding: ")) {
        (Some(length), _) => "x".repeat(length.parse().unwrap()),
        (_, Some(_)) => format!("3e9\r\n{}\r\n0\r\n\r\n", "x".repeat(1001)),
        _ => String::new(),
    };
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let mut wire = Wire::new(connect(client, 8000).ok()?);
    std::io::Write::write_all(&mut wire.stream, format!("{line} HTTP/1.1\r\n{host}{headers}\r\n{body}").as_bytes())
        .ok()?;
    let mut response = wire.head()?;
    wire.body(&mut response);
    Some(response)
}

fn status(client: &str, request: &[&str]) -> u16 {
    ask(client, request).map_or(0, |response| response.status())
}

/// Returns what is wrong with the response to a request, or `None` if it is as expected.
fn mistake(client: &str, request: &[&str], status: u16, expected: &[&str]) -> Option<String> {
    let Some(response) = ask(client, request) else { return Some(format!("{request:?}: no answer")) };
    let headers = response.fields.iter().map(|(name, value)| format!("{name}: {value}"));
    let lines: Vec<String> = headers.chain(response.text().lines().map(str::to_owned)).collect();
    let holds = |expected: &&str| match expected.strip_prefix('!') {
        Some(start) => !lines.iter().any(|line| line.starts_with(start)),
        None => lines.iter().any(|line| line == expected),
    };
    let has_its_header = match status {
        401 => response.field("www-authenticate").is_some_and(|value| value.starts_with("Basic realm=")),
        429 => response.field("retry-after").is_some_and(|value| matches!(value.parse::<u32>(), Ok(1..=60))),
        _ => true,
    };
    let is_right = response.status() == status && has_its_header && expected.iter().all(holds);
    (!is_right)
        .then(|| format!("{client} {request:?}: expected {status} {expected:?}, got {} {lines:?}", response.line))
}

/// Checks that no backend gets a request from which it could read another host or path than the balancer has.
fn check_ambiguous_requests() {
    let long = format!("GET /{}/..;/admin", "a".repeat(17_000));
    let requests: [&[&str]; 6] = [
        &["GET ws:///x/admin"],
        &["GET x://u?page=secret&@shop.example/"],
        &["GET ws://down.example?@shop.example/"],
        &["GET ws://down.example?@shop.example"],
        &["GET /", "Host: down.example:,shop.example"],
        &[&long],
    ];

    for request in requests {
        let received = ask(OUTSIDER, request).map_or_default(|response| response.text().to_owned());
        let has_plain_target = received.contains("> GET /") && !received.contains("..;");
        let is_clear = has_plain_target && received.contains("> host: shop.example\n");
        assert!(is_clear || !received.contains("> GET"), "{received:.300}");
    }
}

fn shop(port: u16, users: &Path) -> String {
    let guests = users.with_file_name("newer");
    let settings = SHOP.replace("USERS", users.to_str().unwrap()).replace("GUESTS", guests.to_str().unwrap());
    app("shop", "http", port, 8000, &settings)
}

fn answers_follow_the_table(mode: Mode) {
    let (origin, directory) = (mirror("first"), tempfile::tempdir().unwrap());
    let [users, newer_users] = [("users", USERS), ("newer", NEWER_USERS)].map(|(name, text)| {
        fs::write(directory.path().join(name), text).unwrap();
        directory.path().join(name)
    });
    let others = app("assets", "http", origin.port(), 8000, ASSETS) + &app("plain", "http", origin.port(), 8000, PLAIN);
    let others = others + &app("down", "http", free_port(), 8000, DOWN);
    let site = Site::start(mode, "trusted-proxies = [\"10.0.0.0/8\"]", &(shop(origin.port(), &users) + &others));
    until_ok("all applications are served", || {
        let wrong = mistake(OUTSIDER, &["GET /"], 200, &["x-frame-options: DENY"])
            .or_else(|| mistake(OUTSIDER, &["GET /static/a"], 200, &["> GET /a HTTP/1.1"]))
            .or_else(|| mistake(OUTSIDER, &["GET /admin/plain"], 200, &[]));
        wrong.map_or(Ok(()), |wrong| Err((wrong, site.lb.log())))
    });
    wait_for_old_workers();

    let mut wrong: Vec<String> = CASES.iter().filter_map(|case| mistake(case.0, case.1, case.2, case.3)).collect();
    // Long paths could exhaust the stack of a regular expression, which then would not match.
    let long = format!("{}/admin {}/admin", "/;".repeat(3000), "/%252f".repeat(1000));
    for (status, paths) in EVASIONS.into_iter().chain([(400, long.as_str())]) {
        wrong.extend(paths.split(' ').filter_map(|path| mistake(OUTSIDER, &[&format!("GET {path}")], status, &[])));
    }
    assert!(wrong.is_empty(), "{} wrong answers:\n{}", wrong.len(), wrong.join("\n"));
    check_ambiguous_requests();

    // A rule's header must not add a second Location to its redirect. `field` would fail then.
    assert_eq!(ask(OUTSIDER, &["GET /sale"]).unwrap().field("location"), Some("/offers"));

    eventually("a fast client is refused", || status(OFFICE, &["GET /feed"]) == 429);
    eventually("its allowance returns", || status(OFFICE, &["GET /feed"]) == 200);
    // Skip nginx, which has no limit for wrong passwords. `scrimp check` reports that.
    if mode != Mode::Nginx {
        eventually("wrong passwords are limited", || status(NEIGHBOUR, &["GET /team", WRONG_LOGIN]) == 429);
    }
    if mode == Mode::Haproxy {
        site.lb.wait_problem(&["max-body of application shop does not hold for chunked uploads"]);
    }
    if let Some(target) = &site.target {
        assert_eq!(fs::metadata(target).unwrap().permissions().mode() & 0o777, 0o600);
    }

    // A second machine has a new password, and no `strip-path`.
    let second = mirror("second");
    let assets = app("assets", "http", second.port(), 8000, &ASSETS.replace("strip-path = true", ""));
    let _node = site.cluster.start("backend", "second", &(shop(second.port(), &newer_users) + &assets), &[]);
    // Each attempt is from another client, because the new password counts as wrong until it arrives.
    let mut clients = (1..=u16::MAX).map(|number| format!("X-Forwarded-For: 2001:db8:2:{number:x}::1"));
    for login in [NEWER_LOGIN, LOGIN] {
        until_ok("both passwords work", || {
            let client = clients.next().unwrap();
            let request = ["POST /team", login, "Content-Length: 7", client.as_str()];
            mistake(PROXY, &request, 200, &["> x-forwarded-user: ann", "> 7 bytes"]).map_or(Ok(()), Err)
        });
    }
    assert_eq!(status(OFFICE, &["GET /team", WRONG_LOGIN]), 401);
    site.lb.wait_ready_backends("assets", 2);
    if let Some(target) = &site.target {
        eventually("one backend is left out", || fs::read_to_string(target).unwrap().contains("another strip-path"));
    }
    // Skip failed requests: a reload can close a new connection.
    for response in (0..20).filter_map(|_| ask(OFFICE, &["GET /static/a"])) {
        let is_right = |start: &&str| response.text().starts_with(start);
        assert!(["first\n> GET /a ", "second\n> GET /static/a "].iter().any(is_right), "{}", response.text());
    }
}

#[test]
#[ignore = "needs namespaces"]
fn proxy_follows_the_table() {
    answers_follow_the_table(Mode::Proxy);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_follows_the_table() {
    answers_follow_the_table(Mode::Nginx);
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_follows_the_table() {
    answers_follow_the_table(Mode::Haproxy);
}

/// A template that checks `clients`, but knows no rules.
const OLDER_TEMPLATE: &str = "{% for pool in [...pools, ...restricted_pools] %}\
    {{ pool.name }} {{ pool.backends[0].address }} {{ pool.clients | join(sep=' ') }}\n{% endfor %}\
    {% for port in http %}{% for server in port.servers %}{% for location in server.locations %}\
    {{ location.path }} to [{{ location.pool }}] [{{ location.access.pool }}]\n{% endfor %}{% endfor %}{% endfor %}";

/// Returns the beginning of a configuration for a template whose file no program loads.
fn generate(cluster: &Cluster, template: &str) -> String {
    let (target, commands) = (cluster.path("out.conf"), "check = [\"true\"], reload = [\"true\"]");
    format!("[lb]\nmode = \"generate\"\ngenerate = {{ template = {template:?}, target = {target:?}, {commands} }}\n")
}

#[test]
fn older_template_serves_no_protected_application() {
    let (cluster, origin) = (Cluster::new(), Origin::named("web"));
    let (template, users) = (cluster.path("older.tera"), cluster.path("users"));
    fs::write(&template, OLDER_TEMPLATE).unwrap();
    fs::write(&users, USERS).unwrap();
    let keys = [
        ("a", format!("users = {users:?}")),
        ("b", "strip-path = true".to_owned()),
        ("c", "rule = [{ path = \"/c/admin\", clients = \"private\" }]".to_owned()),
        ("d", "max-body = \"1MB\"".to_owned()),
    ];
    let one =
        |(name, keys): &(&str, String)| app(name, "http", origin.port(), 8000, &format!("path = \"/{name}\"\n{keys}"));
    let lb = cluster.start("lb", "lb", &generate(&cluster, template.to_str().unwrap()), &[]);
    let _backend = cluster.start("backend", "web", &keys.iter().map(one).collect::<String>(), &[]);
    for name in ["a", "b", "c"] {
        lb.wait_ready_backends(name, 1);
        lb.wait_problem(&[&format!("application {name} is not served")]);
    }
    lb.wait_problem(&["`max-body` of application d has no effect"]);
    let text = fs::read_to_string(cluster.path("out.conf")).unwrap();
    assert!(["a", "b", "c"].iter().all(|name| text.contains(&format!("/{name} to [] []"))), "{text}");
    assert!(text.contains("/d to [scrimp-8000-d-") && text.matches("127.0.0.1").count() == 1, "{text}");
}

#[test]
fn check_names_each_difference_of_a_template() {
    let cluster = Cluster::new();
    let (older, file) = (cluster.path("older.tera"), cluster.path("check.toml"));
    fs::write(&older, OLDER_TEMPLATE).unwrap();
    let all = "canonical = \"a.example\"\nrate = \"5/m\"\nresponse-timeout = \"2s\"\nheaders = { A = \"b\" }\n\
               rule = [{ path = \"/old\", redirect = \"/new\" }]";
    for (template, keys, expected) in [
        ("nginx", all, &[][..]),
        ("haproxy", all, &[]),
        (older.to_str().unwrap(), all, &["`canonical`", "`headers`", "`rate`", "`redirect`", "`response-timeout`"]),
        ("nginx", "rate = \"100/h\"\nheaders = { Server = \"\" }", &["header Server", "rounded up to 2r/m"]),
        ("haproxy", "max-body = \"1MB\"", &["chunked uploads"]),
    ] {
        let app = app("a", "http", 8080, 8000, &format!("domains = [\"a.example\"]\n{keys}"));
        fs::write(&file, generate(&cluster, template) + &app).unwrap();
        let (status, text) =
            node::run(&["check", "--key", cluster.key.to_str().unwrap(), "--config", file.to_str().unwrap()]);
        let notes: Vec<&str> = text.lines().filter(|line| line.starts_with("note: ")).collect();
        let is_named = |part: &&str| notes.iter().any(|note| note.contains(part));
        assert!(
            status.success() && notes.len() == expected.len() && expected.iter().all(is_named),
            "{template}: {text}"
        );
    }
}
