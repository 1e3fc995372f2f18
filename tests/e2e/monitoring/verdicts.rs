//! The verdicts of deploys, with real programs and a real browser. The simulation of `scrimp-judge` measures how often
//! they are right.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{ChildStdout, Stdio};
use std::sync::Mutex;
use std::thread::{self, sleep};
use std::time::Duration;

use support::tls::Authority;
use support::{Origin, Running, Site, repository, require};

use super::shop::{Framework, HOST, Machine, ask, assert_serves, shop};

const WHOLE_PAGE: &str = "200 with 3 of 3 images";

/// Chromium, with `tests/tools/visitor.mjs`.
struct Visitor {
    browser: Running,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Visitor {
    fn start(sites: &[Site]) -> Self {
        let mut command = require::command("node");
        let rules = sites.iter().map(|site| format!("MAP {HOST}:{} {}", site.listen.port(), site.listen));
        command.arg(repository("tests/tools/visitor.mjs")).args(rules);
        command.env("CHROMIUM", require::program("chromium")).env("TOOLS", require::tool("browser"));
        let mut browser = Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(browser.0.stdout.take().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "ready");
        Self { browser, lines }
    }

    /// Opens a page, and gives up after `seconds`.
    fn open(&mut self, scheme: &str, site: &Site, path: &str, seconds: u32) -> String {
        writeln!(self.browser.0.stdin.as_ref().unwrap(), "{scheme}://{HOST}:{}{path} {seconds}", site.listen.port())
            .unwrap();
        self.lines.next().unwrap().unwrap()
    }
}

/// One page view of `/cart` rolls back a bad release. Neither a slow start nor a flood rolls back a good one.
fn deploy_with_a_visitor(framework: Framework) {
    // The quiet site and the busy one share the browser, and their watches run in parallel.
    let sites = [(); 2].map(|()| Site::new(""));
    let machines = sites.each_ref().map(|site| shop(site, [framework], ""));
    let visitor = Mutex::new(Visitor::start(&sites));
    let deploy_bad_releases = |at: usize, other_requests: usize| {
        let (site, [machine]) = (&sites[at], &machines[at]);
        for (fault, seconds, seen, proof) in
            [("cart", 60, WHOLE_PAGE, "returns 500"), ("cart-hang", 8, "no answer", "gets no response")]
        {
            machine.install(fault, fault);
            let mut rounds = 0..;
            let (status, text) = machine.watch(site, "1m", || {
                if rounds.next() == Some(20) {
                    assert_eq!(visitor.lock().unwrap().open("http", site, "/cart", seconds), seen);
                }
                (0..other_requests).for_each(|_| assert_eq!(ask(site, 2, "GET", "/product").status(), 200));
                sleep(Duration::from_millis(100));
            });
            assert!(status == 1 && text.contains(&format!("GET /cart {proof}")), "{text}");
            assert_serves(site, "r1");
            machine.install(fault, "");
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| deploy_bad_releases(0, 0));
        deploy_bad_releases(1, 2);
    });

    let (site, [machine]) = (&sites[0], &machines[0]);
    machine.install("good", "starting");
    // Send three times the application's capacity for 5 s.
    let mut crawlers = Vec::new();
    let (status, text) = machine.watch(site, "8s", || {
        sleep(Duration::from_millis(16));
        if crawlers.len() < 300 {
            crawlers.push(site.send_from([127, 0, 0, 3], format!("GET /slow HTTP/1.1\r\nhost: {HOST}\r\n\r\n")));
        }
    });
    assert!(status == 0 && text.contains("GET /slow: 0 failed"), "{text}");
    assert_eq!(visitor.lock().unwrap().open("http", site, "/cart", 60), WHOLE_PAGE);
    assert_serves(site, "good");
}

#[test]
#[ignore = "interop: needs Django and Chromium"]
fn visitor_in_chromium_undoes_only_bad_releases_of_django() {
    deploy_with_a_visitor(Framework::Django);
}

#[test]
#[ignore = "interop: needs Node.js and Chromium"]
fn visitor_in_chromium_undoes_only_bad_releases_of_express() {
    deploy_with_a_visitor(Framework::Express);
}

#[test]
#[ignore = "interop: needs Django"]
fn release_that_serves_no_visitor_is_refused() {
    let site = Site::new("");
    let [machine] = shop(&site, [Framework::Django], "");
    assert_serves(&site, "r1");
    for (fault, proof) in [("hosts", "GET / returns 400"), ("redirect", "GET / returns 500")] {
        machine.install(fault, fault);
        machine.node.expect("restart --watch 1s", 1, &["nothing has changed", proof]);
    }
}

#[test]
#[ignore = "interop: needs gunicorn and Flask"]
fn check_repeats_the_cookie_and_the_query_of_a_regression() {
    let site = Site::new("direct = []");
    let [machine] = shop(&site, [Framework::Flask], "");
    machine.install("r2", "login");
    let mut request = Some(format!("GET /cart?key=secret HTTP/1.1\r\nhost: {HOST}\r\ncookie: a=b\r\n\r\n"));
    let (status, text) = machine.watch(&site, "30s", || {
        let Some(request) = request.take() else { return sleep(Duration::from_millis(50)) };
        assert_eq!(site.send_from([127, 0, 0, 1], request).response().text(), "r1");
    });
    assert!(status == 1 && text.contains("GET /cart returns 500") && !text.contains("secret"), "{text}");
    let runs = machine.requests().iter().filter(|line| line.contains("GET /cart?key=secret")).count();
    assert_eq!(runs, 1 + 17, "the deploy guide has this number");
}

#[test]
#[ignore = "interop: needs Node.js"]
fn one_visitor_reveals_a_broken_page_and_a_crawler_raises_no_alarm() {
    let site = Site::new("");
    let [machine] = shop(&site, [Framework::Express], "");
    (0..5).for_each(|_| drop(ask(&site, 1, "GET", "/cart")));
    (1..50).for_each(|client| drop(ask(&site, client, "GET", "/broken")));
    machine.install("r1", "cart");
    ask(&site, 1, "GET", "/cart");
    site.lb.wait_problem(&[HOST, "is failing: GET /cart returns 500"]);
    machine.install("r1", "");
    site.lb.wait_no_problem();
}

#[test]
#[ignore = "interop: needs gunicorn, Flask and Chromium"]
fn slow_images_load_in_chromium_without_the_waiting_page() {
    let authority = Authority::new();
    let files = authority.site("shop", &[HOST]).files;
    // Use TLS, so that the browser speaks HTTP/2 and requests all images at once.
    let site = Site::new(&format!("[[lb.certificate]]\nchain = {:?}\nkey = {:?}", files.chain, files.key));
    let _machines = shop(&site, [Framework::Flask], ",connections=8,challenge=true");
    assert_eq!(
        Visitor::start(std::slice::from_ref(&site)).open("https", &site, "/gallery", 60),
        "200 with 40 of 40 images"
    );
}

#[test]
fn maintenance_of_one_path_leaves_the_other_alone() {
    let (site, origins) = (Site::new(""), ["shop", "api"].map(Origin::named));
    let _shop = site.backend("web-1", format!("{},domain={HOST}", origins[0].port()));
    let api = site.backend("web-2", format!("{},domain={HOST},path=/api", origins[1].port()));
    site.lb.wait_json("/v1/apps", "both serve", |apps| apps.to_string().matches("\"ready\"").count() == 2);
    api.expect("drain", 0, &[]);
    let apps = site.lb.wait_json("/v1/apps", "/api is in maintenance", |apps| apps["apps"][1]["maintenance"] == true);
    assert_ne!(apps["apps"][0]["maintenance"], true, "{apps}");
}

#[test]
#[ignore = "interop: needs gunicorn and Flask"]
fn old_program_serves_a_removed_page_unless_it_is_broken() {
    let site = Site::new("");
    let [machine] = shop(&site, [Framework::Flask], "");
    machine.install("r2", "removed");
    let mut cases = [("", 200), ("cart", 404), ("cart-hang", 404)].into_iter();
    let (status, text) = machine.watch(&site, "15s", || {
        let Some((old_fault, status)) = cases.next() else { return sleep(Duration::from_millis(50)) };
        machine.install("r1", old_fault);
        assert_eq!(ask(&site, 1, "GET", "/cart").status(), status, "{old_fault}");
        machine.install("r1", "");
    });
    let summary = "0 failed, 0 were late and 3 got 4xx. Only the old program served 1: such requests fail from now on";
    let section = "GET /cart: 0 failed, 0 late, 1 served only by the old program";
    assert!(status == 0 && text.contains(summary) && text.contains(section), "{text}");
    wait_event(&site, &format!("{summary}; {section}"));
}

/// Waits until an event of the balancer contains `text`.
fn wait_event(site: &Site, text: &str) {
    site.lb.wait_json("/v1/events", text, |events| events.to_string().contains(text));
}

/// Watches the deploy of `r2` for 4 s, and calls `visit` once when it serves. Returns the status and the output.
fn watch_one_visit(site: &Site, machine: &Machine, visit: impl FnOnce()) -> (i32, String) {
    let mut visit = Some(visit);
    machine.watch(site, "4s", || {
        let Some(visit) = visit.take() else { return sleep(Duration::from_millis(50)) };
        assert_serves(site, "r2");
        visit();
    })
}

/// Sends a customer's POST to the form that the old release `r1` lacks.
#[track_caller]
fn subscribe(site: &Site) {
    let response = ask(site, 1, "POST", "/subscribe?name=ann");
    assert_eq!((response.status(), response.text()), (200, "r2"));
}

#[test]
#[ignore = "interop: needs Node.js"]
fn robot_at_a_new_form_loses_no_post_and_undoes_no_release() {
    let site = Site::new("");
    let [machine] = shop(&site, [Framework::Express], "");
    machine.install("r2", "");
    let (status, text) = watch_one_visit(&site, &machine, || {
        // Spread the requests over a second, so that the balancer has time to react to the first failures.
        for _ in 0..40 {
            ask(&site, 2, "POST", "/subscribe");
            subscribe(&site);
            sleep(Duration::from_millis(25));
        }
    });
    assert!(status == 0 && text.contains("web was not judged") && text.contains("POST /subscribe: "), "{text}");
    assert!(!machine.requests().iter().any(|line| line.starts_with("r1 POST ")));
    assert_serves(&site, "r2");
}

#[test]
#[ignore = "interop: needs Node.js"]
fn page_check_moves_gets_to_the_old_program_but_no_post() {
    let site = Site::new("");
    let [machine] = shop(&site, [Framework::Express], "");
    machine.install("r2", "cart");
    let (status, text) = watch_one_visit(&site, &machine, || {
        assert_eq!(ask(&site, 1, "GET", "/cart").text(), "r1");
        assert_serves(&site, "r1");

        subscribe(&site);
        for method in ["PUT", "PATCH", "DELETE"] {
            assert_eq!(ask(&site, 1, method, "/product").text(), "r2", "{method}");
        }
        assert_eq!(ask(&site, 1, "GET", "/subscribe?step=1").text(), "r2", "only the new program has this page");
        assert_eq!(ask(&site, 1, "GET", "/product").text(), "r1", "the check is still running");
        machine.install("r2", "");
    });
    assert!(status == 0 && text.contains("GET /cart: 1 failed, 0 late, 1 served only by the old program"), "{text}");
    assert_serves(&site, "r2");
}

#[test]
#[ignore = "interop: needs Node.js"]
fn release_that_refuses_orders_is_not_called_faultless() {
    let site = Site::new("");
    let [machine] = shop(&site, [Framework::Express], "");
    machine.install("r2", "csrf");
    let order = || (0..7).for_each(|_| assert_eq!(ask(&site, 1, "POST", "/cart").status(), 403));
    let (status, text) = watch_one_visit(&site, &machine, order);
    let summary = "0 failed, 0 were late and 7 got 4xx";
    assert!(status == 0 && text.contains("web was not judged") && text.contains(summary), "{text}");
    wait_event(&site, summary);
}
