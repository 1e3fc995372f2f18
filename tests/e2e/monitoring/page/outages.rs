//! The status page hides no outage and invents none, and the commands agree with it.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use support::browser::Browser;
use support::node::http_get;
use support::{Origin, Site, eventually, free_port, ok, require};

use super::{FAILURE, GREEN, RED, shop};

/// Stops the balancer of [`Site::with_page`], runs `meanwhile`, and starts it again at the same gossip address.
fn restart(site: &mut Site, meanwhile: impl FnOnce()) {
    let config = fs::read_to_string(&site.lb.config).unwrap();
    let address = site.lb.gossip_address().to_string();
    site.lb.end();
    meanwhile();
    site.lb = site.cluster.start_with_page("lb", "lb", &config, &["--bind", &address]);
}

/// Returns the number of requests in the history of the first application.
fn counted_requests(overview: &Value) -> u64 {
    overview["traffic"][0]["requests"].as_array().into_iter().flatten().filter_map(Value::as_u64).sum()
}

#[test]
#[ignore = "interop: needs Chromium and Node.js"]
fn stopped_application_gets_a_red_row_at_the_top() {
    let (site, origin) = (Site::with_page("hold = '0s'"), Origin::named("web"));
    let blog = format!("blog:{},listen={},domain=blog.example", origin.port(), site.listen.port());
    let _blog = site.cluster.backend("web-2", &[&blog]);
    let mut backend = site.backend("web-1", shop(origin.port()) + ",domain=www.shop.example");
    site.lb.wait_ready_backends("blog", 1);
    site.lb.wait_ready_backends("web", 1);
    site.ask(3, "/", 200);
    let page = Browser::open(&site.lb.page_url());
    page.press(Some("#app-web summary"), "Enter");
    page.press(Some("#app-web .chart"), "End");

    backend.end();
    site.lb.wait_problem(&["shop.example", "has no ready backend"]);
    site.ask(1, "/cart", 503);
    let row = page.wait_text(".app:first-child summary", "GET shop.example/cart · status 503");
    assert!(row.contains("shop.example, www.shop.example on web-1 No backend is ready"), "{row}");
    page.wait_text(RED, "web has no ready backend");
    site.lb.expect("apps", 0, &["shop.example, www.shop.example", "web-1: scrimp was stopped there"]);
    assert!(page.text("#app-web .chart:focus").contains("Requests"), "the row has moved, and lost the focus");

    page.reload();
    page.wait_text("#app-web[open]", "scrimp was stopped there");
    assert_eq!(page.text("#app-blog[open]"), "");
    page.audit("stopped", &[320]);
}

/// The route of a stopped TCP application expires at once.
#[test]
fn stopped_application_is_shown_after_its_route_has_expired() {
    let (mut site, origin) = (Site::with_page(""), Origin::line("hello"));
    let app = format!("{}/tcp", origin.port());
    let mut backend = site.backend("web-1", &app);
    site.lb.wait_ready_backends("web", 1);

    backend.end();
    site.lb.wait_problem(&["application web on port", "has no ready backend: scrimp was stopped on web-1"]);
    site.lb.expect("apps", 0, &["web: tcp", "web-1: scrimp was stopped there"]);

    restart(&mut site, || ());
    site.lb.wait_problem(&["application web on port", "has no ready backend: scrimp was stopped on web-1"]);

    let _replacement = site.backend("web-2", &app);
    site.lb.wait_no_problem();
}

#[test]
fn restart_hides_no_earlier_outage() {
    for (signal, protocol) in
        [(Signal::TERM, "http"), (Signal::KILL, "http"), (Signal::TERM, "tcp"), (Signal::KILL, "tcp")]
    {
        let (mut site, origin) = (Site::with_page(""), Origin::named("web"));
        let backend = site.backend("web-1", format!("{}/{protocol}", origin.port()));
        site.lb.wait_ready_backends("web", 1);
        backend.signal(signal);
        site.lb.wait_problem(&["web-1", "application web"]);

        restart(&mut site, || ());
        site.lb.wait_json("/v1/apps", "the saved route", |apps| apps["apps"][0].is_object());
        let (status, text) = site.lb.command("status");
        assert!(
            status == 3 && text.contains("no ready backend") && !text.contains("waiting for"),
            "{protocol}: {text}"
        );
    }
}

/// Waits until the balancer has chosen `db-1` for the database. A database that has never had a machine gets no row.
fn wait_for_primary(site: &Site) {
    let stored = site.cluster.path("default.balancer.lb.routes");
    let is_chosen = |line: &str| line.starts_with("primary db ") && line.split(' ').nth(3) == Some("db-1");
    eventually("the balancer has chosen db-1", || {
        fs::read_to_string(&stored).is_ok_and(|text| text.lines().any(is_chosen))
    });
}

#[test]
fn unused_database_keeps_its_row_in_a_restart() {
    let (mut site, origin) = (Site::with_page(""), Origin::line("db"));
    let offer = format!("[[app]]\nname = 'db'\nprotocol = 'tcp'\nport = {}\ninternal = true\n", origin.port());
    let key = site.cluster.key_with("db-1", "--offer db");
    let mut database = site.cluster.start("backend", "db-1", &offer, &["--key", &key]);
    site.lb.wait_ready_backends("db", 1);
    wait_for_primary(&site);

    database.end();
    restart(&mut site, || ());
    site.lb.wait_json("/v1/apps", "the database is listed", |apps| apps["apps"][0]["name"] == "db");
    site.lb.expect("apps", 0, &["db: internal", "db-1: this balancer has not heard from it"]);
}

#[test]
#[ignore = "needs root"]
fn stopped_worker_keeps_its_row_in_a_restart() {
    require::root();
    let mut site = Site::with_page("");
    let worker = "[[program]]\nname = 'mail'\nuser = 'nobody'\ndirectory = '/'\ncommand = ['sleep', '300']\n";
    let mut backend = site.cluster.start("backend", "web-1", worker, &[]);
    site.lb.wait_json("/v1/apps", "the worker runs", |apps| apps["workers"][0].is_object());
    backend.end();
    site.lb.wait_problem(&["no machine runs the worker mail"]);

    restart(&mut site, || ());
    site.lb.wait_json("/v1/apps", "the worker is listed", |apps| apps["workers"][0]["nodes"][0]["state"] == "down");
}

#[test]
fn dropped_domain_is_no_outage_after_a_stop_and_a_restart() {
    let (mut site, origin) = (Site::with_page("hold = '0s'"), Origin::named("web"));
    let app = format!("[[app]]\nname = 'web'\nport = {}\nlisten = {}\n", origin.port(), site.listen.port());
    let mut backend = site.cluster.start("backend", "web-1", &format!("{app}domains = ['old.example']"), &[]);
    site.lb.wait_ready_backends("web", 1);

    fs::write(&backend.config, format!("{app}domains = ['shop.example']")).unwrap();
    backend.expect("reload", 0, &[]);
    site.lb.wait_json("/v1/apps", "the domain is dropped", |apps| !apps.to_string().contains("old.example"));
    site.lb.wait_ready_backends("web", 1);
    backend.end();
    restart(&mut site, || ());

    site.lb.wait_problem(&["shop.example", "has no ready backend"]);
    let shown = site.lb.problems() + &site.lb.command("apps").1;
    assert!(!shown.contains("old.example"), "{shown}");
    site.ask(1, "/", 503);
    assert_eq!(http_get(site.listen, "old.example", "/").unwrap().0, 404);
}

#[test]
#[ignore = "interop: needs Chromium and Node.js"]
fn stopped_database_keeps_its_row() {
    let (mut site, origin) = (Site::with_page(""), Origin::line("db"));
    let offer = format!("[[app]]\nname = 'db'\nprotocol = 'tcp'\nport = {}\ninternal = true\n", origin.port());
    let key = site.cluster.key_with("db-1", "--offer db");
    let mut database = site.cluster.start("backend", "db-1", &offer, &["--key", &key]);
    site.lb.wait_ready_backends("db", 1);
    let page = Browser::open(&site.lb.page_url());
    page.wait_text("#app-db summary", "Healthy");
    wait_for_primary(&site);

    database.end();
    page.wait_text("#app-db", "scrimp was stopped there");
    page.wait_text("#app-db summary", "db internal on db-1 Stopped");
    site.lb.expect("apps", 0, &["db: internal", "db-1: scrimp was stopped there"]);

    // It is an outage once a machine needs the database.
    let uses = format!("[[use]]\napp = 'db'\nport = {}\n", free_port());
    let _user = site.cluster.start("backend", "web-1", &uses, &["--key", &site.cluster.key_with("web-1", "--use db")]);
    page.wait_text("#app-db summary", "db internal on db-1 No backend is ready");
    page.wait_text(RED, "db has no ready backend");

    // A restarted balancer does not know the stopped machine, but it knows who needs the database.
    restart(&mut site, || ());
    site.lb.wait_problem(&["no machine offers db"]);
    let page = Browser::open(&site.lb.page_url());
    page.wait_text("#app-db", "Internal, used by web-1");
    page.wait_text("#app-db summary", "No backend is ready");
    page.audit("database", &[1280, 320]);

    let _database = site.cluster.start("backend", "db-1", &offer, &["--key", &key]);
    page.wait_text("#app-db summary", "db internal on db-1 Healthy");
}

#[test]
#[ignore = "interop: needs root and the first release"]
fn balancer_of_the_first_release_misses_no_worker_that_it_cannot_see() {
    require::root();
    let mut site = Site::new("");
    let keys = "user = 'nobody'\ndirectory = '/'\ncommand = ['sleep', '300']\n";
    let worker = |name: &str| format!("[[program]]\nname = '{name}'\n{keys}");
    let jobs: String = (0..34).map(|number| worker(&format!("job-{number:02}"))).collect();
    let _jobs = site.cluster.start("backend", "web-1", &jobs, &[]);
    let mut mail = site.cluster.start("backend", "web-2", &worker("mail"), &[]);
    site.lb.wait_json("/v1/apps", "all workers run", |apps| apps["workers"][34].is_object());
    mail.end();
    site.lb.wait_problem(&["no machine runs the worker mail"]);

    // The old balancer can learn of the lost worker only from the list that has the others too.
    site.cluster.program = require::tool("first-release/scrimp");
    let old = site.cluster.balancer("old", "");
    old.wait_problem(&["no machine runs the worker mail"]);
    old.wait_json("/v1/status", "no job is missed", |status| !status["problems"].to_string().contains("job-"));
}

#[test]
#[ignore = "interop: needs Chromium and Node.js"]
fn id_of_each_own_error_is_found_after_a_flood() {
    let mut site = Site::with_page("");
    let origin =
        Origin::http(|request| Some(if request.line.contains("/cart") { FAILURE.to_vec() } else { ok("web") }));
    let rules = ",max-body=1KB,rule=/staff,clients=192.0.2.1,rule=/login,rate=1/h,rule=/closed,respond=503";
    let _backend = site.backend("web-1", shop(origin.port()) + rules);
    site.lb.wait_ready_backends("web", 1);
    site.ask(1, "/login", 200);

    let upload = format!("content-length: 2000\r\n\r\n{}", "x".repeat(2000));
    let requests = [
        (500, "GET", "shop.example", "/cart", "\r\n"),
        (404, "GET", "typo.example", "/", "\r\n"),
        (400, "GET", "shop.example", "/staff/../a", "\r\n"),
        (403, "GET", "shop.example", "/staff", "\r\n"),
        (413, "POST", "shop.example", "/upload", &upload),
        (429, "GET", "shop.example", "/login", "\r\n"),
        (503, "GET", "shop.example", "/closed", "\r\n"),
    ];
    let seen = requests.map(|(status, method, host, path, rest)| {
        let response = site.send(format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\n{rest}")).response();
        assert_eq!(response.status(), status, "{path}");
        (response.field("x-request-id").unwrap().to_owned(), format!("{method} {host}{path} · status {status}"))
    });

    let mut scanner = site.connect([127, 0, 0, 2]);
    for number in 0..1000 {
        scanner.send(format!("GET /{number}.php HTTP/1.1\r\nhost: scan.example\r\n\r\n"));
        assert_eq!(scanner.response().status(), 404);
    }
    drop(scanner);
    restart(&mut site, || ());

    let page = Browser::open(&site.lb.page_url());
    for (id, request) in &seen {
        page.fill("#search", id);
        let found = page.wait_text("#found", request);
        assert!(found.starts_with("1 matching request") && found.ends_with(id), "{found}");
        site.lb.expect(&format!("errors {id}"), 0, &[id]);
    }

    let lists = site.lb.json("/v1/errors");
    assert_eq!(["errors", "rejected"].map(|list| lists[list].as_array().unwrap().len()), [1, 500]);
    assert!(!site.lb.command("errors").1.contains("scan.example"));
}

#[test]
#[ignore = "interop: needs Chromium and Node.js"]
fn restarted_balancer_waits_for_its_backends() {
    let (mut site, origin) = (Site::with_page(""), Origin::named("web"));
    let backend = site.backend("web-1", shop(origin.port()));
    site.lb.wait_ready_backends("web", 1);
    let page = Browser::open(&site.lb.page_url());

    // The backend is slow to respond to the new process.
    restart(&mut site, || backend.signal(Signal::STOP));
    let status = site.lb.wait_json("/v1/status", "the saved route", |status| status["routes"] == 1);
    let (_, text) = site.lb.command("status");
    let (_, apps) = site.lb.command("apps");
    assert!(text.contains("waiting for web-1") && !status.to_string().contains("revoke"), "{text}");
    assert!(apps.contains(" starting ") && !apps.contains("revoke"), "{apps}");
    page.go_to(&site.lb.page_url());
    page.wait_text(".verdict.neutral", "Starting This balancer waits for web-1.");
    page.wait_text("#app-web summary", "Starting");

    // A backend that stays silent is an outage.
    page.wait_text(RED, "web has no ready backend");
    backend.signal(Signal::CONT);
    page.wait_text(GREEN, "All applications are served");
}

#[test]
#[ignore = "interop: needs Chromium and Node.js"]
fn unhealthy_backend_turns_the_page_amber() {
    let site = Site::with_page("");
    // Fail only a visitor's request, and not the page check that follows it.
    let good = Origin::http(|request| {
        let fails = request.line.contains("/old") && request.field("user-agent").is_none();
        Some(if fails { FAILURE.to_vec() } else { ok("one") })
    });
    let _first = site.backend("web-1", shop(good.port()) + ",health=/up");
    site.lb.wait_ready_backends("web", 1);
    site.ask(20, "/", 200);
    site.ask(1, "/old", 500);

    let is_broken = Arc::new(AtomicBool::new(false));
    let state = Arc::clone(&is_broken);
    let bad = Origin::http(move |_| Some(if state.load(Ordering::Relaxed) { FAILURE.to_vec() } else { ok("two") }));
    let _second = site.backend("web-2", shop(bad.port()) + ",health=/up");
    eventually("web-2 serves", || http_get(site.listen, "shop.example", "/").is_ok_and(|(_, text)| text == "two"));
    let page = Browser::open(&site.lb.page_url());

    is_broken.store(true, Ordering::Relaxed);
    page.wait_text(".verdict.warn", "web has an unhealthy backend");
    page.wait_text("#app-web tbody:has(.state.warn)", "Unhealthy");
    assert!(page.tab().0.starts_with("! "));
    let row = page.wait_text("#app-web summary", "Degraded");
    assert!(!row.contains("/old"), "{row}");
    site.lb.expect("apps", 0, &[" unhealthy "]);
    site.lb.expect("status", 0, &["unhealthy    web on web-2"]);
}

#[test]
#[ignore = "interop: needs Chromium and Node.js"]
fn request_in_a_maintenance_is_counted_and_found() {
    let (site, origin) = (Site::with_page(""), Origin::named("web"));
    let backend = site.backend("web-1", origin.port());
    site.lb.wait_ready_backends("web", 1);
    backend.expect("drain", 0, &[]);
    site.lb.wait_json("/v1/status", "a maintenance", |status| status["maintenance"][0] == "web");
    let page = Browser::open(&site.lb.page_url());

    let (title, text, is_dark) = page.visit_in_the_dark(&format!("http://{}/cart", site.listen));
    let id = text.split_whitespace().last().unwrap();
    site.ask(30, "/", 503);
    site.lb.expect(&format!("errors {id}"), 0, &["/cart", " 503 "]);
    assert_eq!(site.lb.json("/v1/errors")["rejected"], json!([]));
    site.lb.wait_json("/v1/overview", "the requests are counted", |overview| counted_requests(overview) >= 31);
    assert_eq!((title.as_str(), is_dark), ("Error 503: This site is down for maintenance.", true));

    page.wait_text("#app-web .figures", "Errors 100 %");
    page.wait_text(".verdict.neutral", "In maintenance: web");
    page.fill("#search", &format!(" {id} "));
    let found = page.wait_text("#found", "/cart · status 503");
    assert!(found.starts_with("1 matching request web · GET") && found.ends_with(id), "{found}");
    page.audit("search", &[1280, 320]);
    page.fill("#search", "no-such-id");
    page.wait_text("#found", "No match");
}

#[test]
#[ignore = "interop: needs Chromium and Node.js"]
fn restart_draws_no_spike() {
    let (mut site, origin) = (Site::with_page(""), Origin::named("web"));
    let _backend = site.backend("web-1", shop(origin.port()));
    site.lb.wait_ready_backends("web", 1);
    site.ask(1, "/", 200);
    site.lb.wait_json("/v1/overview", "the request is counted", |overview| counted_requests(overview) == 1);

    // Pretend that the balancer ran for only 45 ms of the step with the request, as it may at a start.
    let file = site.cluster.path("default.balancer.lb.history");
    let mut step = 0;
    restart(&mut site, || {
        let mut saved: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        step = saved["history"]["series"][0]["tracks"][0]["points"][0][0].as_u64().unwrap();
        saved["history"]["counted"][0] = json!([[step, 45]]);
        fs::write(&file, saved.to_string()).unwrap();
    });

    let page = Browser::open(&site.lb.page_url());
    page.press(Some(".chart"), "End");
    let steps_since = site.lb.json("/v1/overview")["times"][149].as_u64().unwrap() / 2 - step;
    for _ in 0..steps_since + 5 {
        let values = page.wait_text(".tooltip", "Requests");
        assert!(!values.contains("Requests 22/s"), "{values}");
        page.press(None, "ArrowLeft");
    }
}

#[test]
fn restart_keeps_all_request_lists_and_adds_one_event() {
    let mut site = Site::with_page("");
    let good = Origin::http(|request| {
        std::thread::sleep(Duration::from_millis(if request.line.contains("/export") { 1100 } else { 0 }));
        Some(ok("web"))
    });
    let flaky = Origin::http(|request| (!request.line.contains("/cart")).then(|| ok("web")));
    let _first = site.backend("web-1", shop(good.port()));
    site.lb.wait_ready_backends("web", 1);
    site.ask(1, "/export", 200);
    let _second = site.backend("web-2", shop(flaky.port()));
    eventually("a request is saved", || {
        site.ask(1, "/cart", 200);
        site.lb.json("/v1/errors")["saved"][0].is_object()
    });

    let requests = site.lb.json("/v1/errors");
    restart(&mut site, || ());
    assert_eq!(site.lb.json("/v1/errors"), requests);

    eventually("the route is logged again", || site.lb.log().matches("is served").count() >= 2);
    let (_, events) = site.lb.command("events");
    let (_, since_start) = events.split_once("lb has started again").unwrap();
    assert!(!since_start.contains("joined") && !since_start.contains("is served"), "{events}");
}
