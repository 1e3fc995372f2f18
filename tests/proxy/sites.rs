//! The keys of an application and of its rules: `canonical`, `clients`, `redirect`, `max-body`, `strip-path`, `headers`
//! and `response-timeout`.

use std::assert_matches;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use scrimp_model::app::{App, Clients, FixedHeader, FixedHeaders, Protocol, Rule, Switch};
use scrimp_proxy::{Config, RequestLog, RequestLogFormat};
use scrimp_report::RuleStep;
use support::frames::END_STREAM;
use support::http_proxy::{HttpProxy, without_timeouts};
use support::{Message, Node, Origin, TestProxy, Wire, http_app, short_or_full, until};

/// A proxy with one application for `a.example` and `b.example`.
struct AppProxy {
    proxy: HttpProxy,
    app: App,
}

impl AppProxy {
    fn new(origin: &Origin, path: &str, change: impl FnOnce(&mut App)) -> Self {
        Self::with(origin, path, |_| {}, change)
    }

    fn with(origin: &Origin, path: &str, configure: impl FnOnce(&mut Config), change: impl FnOnce(&mut App)) -> Self {
        let proxy = TestProxy::with(|config| {
            config.workers = 1;
            configure(config);
        });
        let port = proxy.free_port();
        let mut app = http_app("web", port, origin.address, &["a.example", "b.example"], path);
        change(&mut app);
        proxy.publish_and_open(&[Node::new(1, vec![app.clone()])], port);
        Self { proxy: HttpProxy { proxy, port }, app }
    }

    /// Adds a rule, and waits until a request for its path gets `status`.
    fn add_rule(&mut self, rule: Rule, status: u16) {
        let path = rule.path.to_string();
        self.app.settings_mut().rules.push(rule);
        self.proxy.publish(&[Node::new(1, vec![self.app.clone()])]);
        until("the rule applies", || self.proxy.get(&path).status() == status);
    }

    fn post(&self, path: &str, body: &str) -> Message {
        self.proxy
            .ask(format!("POST {path} HTTP/1.1\r\nhost: a.example\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
    }

    fn responses(&self, step: RuleStep) -> u64 {
        self.proxy.counters.rule_responses[step as usize].get()
    }
}

fn rule(path: &str) -> Rule {
    Rule::new(path.parse().unwrap())
}

fn closed(path: &str) -> Rule {
    Rule { clients: Some(Clients::none()), ..rule(path) }
}

fn redirect(path: &str, to: &str) -> Rule {
    Rule { redirect: Some(to.parse().unwrap()), ..rule(path) }
}

fn bytes(limit: u64) -> Option<Switch<NonZeroU64>> {
    NonZeroU64::new(limit).map(Switch::On)
}

fn headers(list: &[&str]) -> FixedHeaders {
    list.iter().map(|header| header.parse().unwrap()).collect::<Vec<FixedHeader>>().try_into().unwrap()
}

fn moved(response: &Message) -> (u16, &str) {
    (response.status(), response.field("location").unwrap_or_default())
}

#[test]
fn steps_answer_in_their_order_and_are_named() {
    let (origin, directory) = (Origin::mirror(), tempfile::tempdir().unwrap());
    let file = directory.path().join("requests.log");
    let log = RequestLog {
        file: Some(file.clone()),
        format: RequestLogFormat::Json,
        sample: 1.0,
        query: false,
        size_max: 1 << 20,
    };
    let site = AppProxy::with(
        &origin,
        "/",
        |config| config.request_log = Some(Arc::new(log)),
        |app| {
            let settings = app.settings_mut();
            (settings.canonical, settings.root.max_body) = (Some("a.example".parse().unwrap()), bytes(3));
            settings.rules =
                vec![redirect("/old", "https://c.example/new/*"), closed("/old/admin"), redirect("/one", "/two")];
        },
    );
    let proxy = &site.proxy;
    assert_eq!(
        moved(&proxy.get_from("B.example.:81", "/old/admin/%41?q")),
        (301, "http://a.example:81/old/admin/%41?q")
    );
    assert_eq!(site.post("/OLD/Admin/x", "large").status(), 403);
    assert_eq!(moved(&site.post("/old/a%2Fb?q", "large")), (308, "https://c.example/new/a%2Fb?q"));
    assert_eq!(moved(&proxy.get("/one?q")), (301, "/two?q"));
    assert_eq!(site.post("/one/more", "large").status(), 413);
    assert_eq!(proxy.http2_client().ask(1, "/old/admin").status, 403);
    for path in ["/old/%61dmin", "/old/admin;x", "/x/../old/admin", "/old/admin%2fx"] {
        assert_eq!(proxy.get(path).status() / 100, 4, "{path}");
    }
    assert_eq!(origin.accepted(), 0);
    assert_eq!(site.post("/older", "fit").status(), 200);
    assert_eq!(
        [RuleStep::Canonical, RuleStep::Redirect, RuleStep::MaxBody].map(|step| site.responses(step)),
        [1, 2, 1]
    );
    for (rule, step) in
        [("/old/admin", "canonical"), ("/old/admin", "clients"), ("/old", "redirect"), ("/one", "max-body")]
    {
        let fields = format!(r#""app":"web","rule":"{rule}","step":"{step}""#);
        until(&fields, || fs::read_to_string(&file).unwrap_or_default().contains(&fields));
    }
}

#[test]
fn max_body_is_exact_for_buffered_and_streamed_bodies() {
    const LIMIT: usize = 70_000;
    for buffer_requests in [None, Some(false)] {
        // The application reads the whole body, and tolerates a truncated body.
        let origin = Origin::start(|stream| {
            let mut wire = Wire::new(stream);
            let Some(head) = wire.head() else { return };
            let is_chunked = head.field("transfer-encoding").is_some();
            let length = head.field("content-length").map_or(0, |length| length.parse().unwrap());
            let (mut body, mut piece) = (Vec::new(), [0; 4096]);
            while body.len() < length || is_chunked && !body.ends_with(b"\r\n0\r\n\r\n") {
                let Ok(count @ 1..) = wire.read_some(&mut piece) else { return };
                body.extend_from_slice(&piece[..count]);
            }
            wire.send("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        });
        let site = AppProxy::new(&origin, "/", |app| {
            let settings = app.settings_mut();
            (settings.root.max_body, settings.buffer_requests) = (bytes(LIMIT as u64), buffer_requests);
            settings.rules = vec![
                Rule { max_body: Some(Switch::Off), ..rule("/any") },
                Rule { max_body: bytes(4), ..rule("/tiny") },
            ];
        });
        // The proxy sends no `100 Continue` for a body that it rejects.
        let head = format!(
            "PUT / HTTP/1.1\r\nhost: a.example\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n",
            LIMIT + 1
        );
        assert_eq!((site.proxy.ask(head).status(), origin.accepted()), (413, 0));
        for (path, length, status) in
            [("/", LIMIT, 200), ("/", LIMIT + 1, 413), ("/any", LIMIT + 1, 200), ("/tiny", 4, 200), ("/tiny", 5, 413)]
        {
            let (body, case) = ("x".repeat(length), format!("{buffer_requests:?} {path} {length}"));
            assert_eq!(site.post(path, &body).status(), status, "{case}");
            let head = format!("POST {path} HTTP/1.1\r\nhost: a.example\r\ntransfer-encoding: chunked\r\n\r\n");
            assert_eq!(site.proxy.ask(format!("{head}{length:x}\r\n{body}\r\n0\r\n\r\n")).status(), status, "{case}");
        }
        for (last, status) in [("cd", 200), ("cde", 413)] {
            let mut client = site.proxy.http2_client();
            client.post(1, "/tiny", &[]);
            client.data(1, 0, "ab");
            client.data(1, END_STREAM, last);
            assert_eq!(client.response(1).status, status, "{buffer_requests:?}");
        }
        assert_eq!(site.responses(RuleStep::MaxBody), 6);
    }
}

#[test]
fn strip_path_removes_the_prefix_for_both_versions() {
    let origin = Origin::mirror();
    // A second proxy is the backend that speaks HTTP/2.
    let inner = HttpProxy::new(&[origin.address]);
    for protocol in [Protocol::Http, Protocol::H2c] {
        let mut site = AppProxy::new(&origin, "/static/", |app| app.settings_mut().strip_path = true);
        if protocol == Protocol::H2c {
            let app = App { protocol, port: inner.port, listen: site.proxy.free_port(), ..site.app.clone() };
            site.proxy.port = app.listen;
            site.proxy.publish_and_open(&[Node { ip: inner.ip, ..Node::new(1, vec![app]) }], site.proxy.port);
        }
        for (target, sent) in
            [("/static/a.css?v=/1", "/a.css?v=/1"), ("/static/", "/"), ("/static///a%2Fb//c", "/a%2Fb//c")]
        {
            let line = format!("GET {sent} HTTP/1.1\n");
            assert!(site.proxy.get(target).text().starts_with(&line), "{protocol:?} {target}");
            assert!(site.proxy.http2_client().ask(1, target).text().starts_with(&line), "{protocol:?} {target}");
        }
        let posted = site.post("/static?q", "hello");
        assert!(posted.text().starts_with("POST /?q ") && posted.text().ends_with("\nhello"), "{posted:?}");
        assert_eq!(moved(&site.proxy.get("/static?q")), (301, "/static/?q"));
        assert_eq!(site.proxy.get("/static/../static/a").status(), 400);
    }
}

#[test]
fn strip_path_names_the_prefix_and_restores_it_in_redirects() {
    let origin = Origin::http(|request| {
        let prefixes = request.fields.iter().filter(|(name, _)| name.eq_ignore_ascii_case("x-forwarded-prefix"));
        let prefixes: String = prefixes.map(|(_, value)| value.as_str()).collect();
        let to = request.field("to").unwrap();
        Some(format!("HTTP/1.1 302 Found\r\nLocation: {to}\r\nprefix: {prefixes}\r\ncontent-length: 0\r\n\r\n").into())
    });
    let trust = |config: &mut Config| config.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    let site = AppProxy::with(&origin, "/app", trust, |app| app.settings_mut().strip_path = true);
    for (to, location) in [
        ("/login?next=/", "/app/login?next=/"),
        ("/apple", "/app/apple"),
        ("/app/login", "/app/login"),
        ("/app?x", "/app?x"),
        ("//c.example/", "//c.example/"),
        ("https://c.example/", "https://c.example/"),
        ("login", "login"),
    ] {
        let response = site
            .proxy
            .ask(format!("GET /app/ HTTP/1.1\r\nhost: a.example\r\nX-Forwarded-Prefix: /x\r\nto: {to}\r\n\r\n"));
        assert_eq!((moved(&response), response.field("prefix")), ((302, location), Some("/app")));
    }
}

#[test]
fn each_attempt_gets_the_path_and_headers_of_its_backend() {
    let (broken, origin) = (Origin::http(|_| None), Origin::mirror());
    for strips in [[true, false], [false, true], [true, true]] {
        let proxy = TestProxy::new();
        let port = proxy.free_port();
        let node = |id: u64, origin: &Origin, strip_path| {
            let mut app = http_app("web", port, origin.address, &[], "/a");
            (app.settings_mut().strip_path, app.settings_mut().root.headers) =
                (strip_path, headers(&[&format!("Node:{id}")]));
            Node::new(id, vec![app])
        };
        proxy.publish_and_open(&[node(1, &broken, strips[0]), node(2, &origin, strips[1])], port);
        let (proxy, before) = (HttpProxy { proxy, port }, broken.accepted());
        until("a request is retried", || {
            let response = proxy.get("/a/a/b");
            let (text, line) = (response.text(), if strips[1] { "GET /a/b " } else { "GET /a/a/b " });
            assert!(text.starts_with(line) && response.field("node") == Some("2"), "{strips:?}: {response:?}");
            assert_eq!(text.matches("x-forwarded-prefix").count(), usize::from(strips[1]), "{text}");
            broken.accepted() > before
        });
    }
}

#[test]
fn headers_replace_those_of_backends_and_of_own_pages() {
    let origin = Origin::http(|request| {
        let status = request.line.split(['/', ' ']).find_map(|part| part.parse::<u16>().ok())?;
        let fields = "X-Powered-By: x\r\nx-frame-options: a\r\nX-Frame-Options: b\r\ncache-control: private";
        let body = "x".repeat(2000);
        Some(
            format!(
                "HTTP/1.1 {status} X\r\n{fields}\r\ncontent-type: text/plain\r\ncontent-length: 2000\r\n\r\n{body}"
            )
            .into(),
        )
    });
    let site = AppProxy::new(&origin, "/", |app| {
        let settings = app.settings_mut();
        settings.compress = true;
        settings.root.headers =
            headers(&["X-Frame-Options:DENY", "X-Powered-By:", "Cache-Control:max-age=9", "Vary:origin"]);
        settings.rules =
            vec![Rule { headers: headers(&["x-frame-options:SAMEORIGIN"]), ..rule("/embed") }, closed("/admin")];
    });
    for (path, status, frame, cache) in [
        ("/200", 200, "DENY", Some("max-age=9")),
        ("/embed/200", 200, "SAMEORIGIN", Some("max-age=9")),
        ("/404", 404, "DENY", Some("private")),
        ("/admin", 403, "DENY", None),
        ("/embed/broken", 502, "SAMEORIGIN", None),
    ] {
        let (one, two) = (site.proxy.get(path), site.proxy.http2_client().ask(1, path));
        let names = ["x-frame-options", "cache-control", "x-powered-by"];
        assert_eq!((one.status(), names.map(|name| one.field(name))), (status, [Some(frame), cache, None]), "{path}");
        assert_eq!((two.status, names.map(|name| two.field(name))), (status, [Some(frame), cache, None]), "{path}");
    }
    let response = site.proxy.get("/200");
    let vary = response.fields.iter().filter(|(name, _)| name.eq_ignore_ascii_case("vary"));
    assert_eq!(vary.map(|(_, value)| value.as_str()).collect::<Vec<_>>(), ["origin", "accept-encoding"]);
}

#[test]
fn response_timeout_replaces_that_of_the_balancer() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        if wire.head().is_some_and(|head| head.line.contains("/report")) {
            thread::sleep(Duration::from_millis(400));
            wire.send("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        }
        let _ = wire.rest();
    });
    let timeout = |path, ms| Rule { response_timeout_ms: NonZeroU32::new(ms), ..rule(path) };
    let short = |config: &mut Config| config.timeouts.response = Duration::from_millis(100);
    let site = AppProxy::with(&origin, "/", short, |app| app.settings_mut().rules = vec![timeout("/report", 600_000)]);
    assert_eq!([site.proxy.get("/report").status(), site.proxy.get("/silent").status()], [200, 504]);

    let site = AppProxy::with(&origin, "/", without_timeouts, |app| {
        app.settings_mut().root.response_timeout_ms = NonZeroU32::new(200);
    });
    let began = Instant::now();
    assert_eq!(site.proxy.get("/silent").status(), 504);
    assert!(began.elapsed() >= Duration::from_millis(200));
}

#[test]
fn new_rule_ends_open_connections_and_uploads_of_its_path_only() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream.try_clone().unwrap());
        if wire.head().is_some_and(|head| head.field("upgrade").is_some()) {
            wire.send("HTTP/1.1 101 Go\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n");
            return drop(std::io::copy(&mut &stream, &mut &stream));
        }
        wire.send("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    });
    let mut site =
        AppProxy::with(&origin, "/", without_timeouts, |app| app.settings_mut().root.headers = headers(&["A:1"]));
    let [mut admin, mut chat] = ["/admin/live?x", "/chat"].map(|path| {
        let mut wire = site.proxy.wire();
        wire.send(format!("GET {path} HTTP/1.1\r\nhost: a.example\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n"));
        let head = wire.head().unwrap();
        assert_eq!((head.status(), head.field("a")), (101, Some("1")));
        wire.send("a");
        assert_eq!(wire.read_exactly(1), b"a");
        wire
    });
    let mut upload = site.proxy.wire();
    upload.send("PUT /admin HTTP/1.1\r\nhost: a.example\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n");
    assert_eq!(upload.head().unwrap().status(), 100);
    site.add_rule(closed("/admin"), 403);
    upload.send("ab");
    assert_eq!(upload.response().status(), 403);
    let end = admin.rest().map_err(|error| error.kind());
    assert_matches!(end, Ok(_) | Err(std::io::ErrorKind::ConnectionReset));
    chat.send("b");
    assert_eq!(chat.read_exactly(1), b"b");
}

#[test]
fn no_random_path_passes_by_a_rule() {
    let seed = support::test_seed();
    let (mut random, count) = (fastrand::Rng::with_seed(seed), short_or_full(1000, 20_000));
    let mut path = || (0..random.u8(1..8)).map(|_| random.u8(128..)).collect::<Vec<u8>>();
    let passed = (0..count).filter(|_| support::fuzz::rules::passes(&path())).count();
    assert!(passed > count / 10 && passed < count * 9 / 10, "{passed} of {count} paths pass");
}
