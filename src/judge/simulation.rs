//! Runs each scenario with one and with two balancers, and prints a table of the results.
//!
//! `cargo test` uses 1 seed, `tests/run` 5, and `tests/run long` 100. The model has no health checks, redirects or
//! headers: `tests/e2e/monitoring/verdicts.rs` tests those with real programs.

mod world;

use std::num::NonZeroU32;
use std::ops::Range;

use scrimp_model::app::{AppSettings, PolicyName};
use scrimp_model::testing::{quick_or_usual, short_or_full};
use scrimp_pools::outlier::Symptom;
use world::{Record, World};

use crate::deploy::WatchState;

/// The seconds of good traffic before the deploy or the fault, which is at time 0.
const WARM_UP: f64 = 20.0;
const ALWAYS: Range<f64> = -WARM_UP..f64::MAX;

/// The number of pages that a program with four threads serves per second.
const CAPACITY: f64 = 20.0;

/// A simulated HTTP request, as the backend program that handles it sees it.
#[derive(Debug, Clone, Default)]
struct Visit {
    /// The method and the target, such as `GET /cart`.
    line: String,
    has_cookies: bool,
    is_first_try: bool,
    /// The index of the program that handles the request. Program 0 is the one under test: the new release, or the
    /// faulty backend.
    program: usize,
    time: f64,
}

impl Visit {
    fn is(&self, start: &str) -> bool {
        self.line.starts_with(start)
    }

    fn at_suspect(&self, start: &str) -> bool {
        self.program == 0 && self.is(start)
    }

    /// Returns `true` for a random `share` of the requests to the program under test, but never for `GET /`, which is
    /// the smoke test.
    fn is_unlucky(&self, share: f64) -> bool {
        self.program == 0 && self.line != "GET /" && fastrand::f64() < share
    }
}

#[derive(Debug, Clone, Copy)]
struct Reply {
    status: u16,
    seconds: f64,
    takes_thread: bool,
}

const ERROR: Reply = status(500);
const HANG: Reply = slow(1e6);

const fn status(status: u16) -> Reply {
    Reply { status, seconds: 0.01, takes_thread: true }
}

const fn slow(seconds: f64) -> Reply {
    Reply { seconds, ..status(200) }
}

/// Simulated traffic: the same request, repeated at random intervals (a Poisson process) during `time`. The first one
/// is sent at the start of `time`.
struct Stream {
    /// The method and the target of the simulated request, such as `GET /product/N`. `N` is replaced by a random
    /// number.
    line: &'static str,
    rate: f64,
    time: Range<f64>,
    clients: u16,
    assets: usize,
    /// Whether all requests go to the first balancer. Otherwise each goes to a random one.
    has_one_balancer: bool,
}

/// Injects a fault from simulated time 0 on: returns a program's reply to a request, or `None` for the normal reply.
type Fault = fn(&Visit) -> Option<Reply>;

struct Scenario {
    name: &'static str,
    fault: Fault,
    is_deploy: bool,
    /// In a deploy scenario, how long the new release is monitored and can be rolled back. Otherwise the duration of
    /// the whole simulation.
    seconds: f64,
    deadline: u16,
    programs: usize,
    threads: usize,
    /// A program responds with 500 while this many requests wait for a thread.
    backlog: usize,
    shares_processor: bool,
    settings: fn(&mut AppSettings, usize),
    streams: Vec<Stream>,
}

fn deploy(name: &'static str, fault: Fault) -> Scenario {
    Scenario {
        name,
        fault,
        is_deploy: true,
        seconds: 30.0,
        deadline: 30,
        programs: 2,
        threads: 4,
        backlog: usize::MAX,
        shares_processor: false,
        settings: |_, _| {},
        streams: Vec::new(),
    }
}

fn site(name: &'static str, programs: usize, fault: Fault) -> Scenario {
    Scenario { is_deploy: false, seconds: 600.0, programs, ..deploy(name, fault) }
}

impl Scenario {
    fn reply(&self, visit: &Visit) -> Reply {
        let usual = match () {
            () if visit.is("GET /static") => slow(0.002),
            () if visit.is("GET /export") => slow(1.2),
            () if visit.is("GET /report") => slow(8.0),
            () if visit.line.contains(" /never") => ERROR,
            () => slow(4.0 / CAPACITY),
        };

        match (self.fault)(visit) {
            Some(faulty) if visit.time >= 0.0 => faulty,
            _ => usual,
        }
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn during(self, time: Range<f64>, line: &'static str, rate: f64) -> Self {
        self.with(|own| own.streams.push(Stream { line, rate, time, clients: 200, assets: 0, has_one_balancer: false }))
    }

    fn steady(self, line: &'static str, rate: f64) -> Self {
        self.during(ALWAYS, line, rate)
    }

    fn clients(self, clients: u16) -> Self {
        self.with(|own| own.streams.last_mut().unwrap().clients = clients)
    }

    fn at_one_balancer(self) -> Self {
        self.with(|own| own.streams.last_mut().unwrap().has_one_balancer = true)
    }

    fn browsers(self) -> Self {
        self.with(|own| {
            for stream in &mut own.streams {
                stream.assets = 3;
            }
        })
    }

    /// Sends the request `line`, such as `GET /cart`, once a second before the simulated fault begins. Each balancer
    /// has then seen that path succeed.
    fn has_worked(self, line: &'static str) -> Self {
        self.during(-WARM_UP..-5.0, line, 1.0)
    }

    fn one_visitor(self, line: &'static str) -> Self {
        self.during(3.0..3.001, line, 1e-3).browsers()
    }

    /// Adds the traffic of a busy site: 5 page views a second, of which one in 10 is for `/cart`.
    fn busy(self) -> Self {
        self.steady("GET /", 2.0).steady("GET /product/N", 2.5).steady("GET /cart", 0.5).browsers()
    }

    fn flood(self, start: f64, factor: f64) -> Self {
        self.during(start..f64::MAX, "GET /search/N", factor * CAPACITY)
    }

    /// Sets the application's limit `connections` to 8. `guides/flood.md` recommends such a limit against floods.
    fn limited(self) -> Self {
        Self { settings: |settings, _| settings.limits.connections = NonZeroU32::new(8), ..self }
    }

    fn threads(self, threads: usize) -> Self {
        Self { threads, ..self }
    }

    fn lasting(self, seconds: f64) -> Self {
        Self { seconds, ..self }
    }
}

/// Runs each scenario with several random seeds, and asserts that at least `percent` of the runs have the expected
/// outcome. `verdict` gets the results of a run and the number of balancers. It returns when the expected outcome
/// occurred, or `None` if it did not.
fn expect(percent: usize, verdict: impl Fn(&Record, usize) -> Option<f64>, scenarios: &[Scenario]) {
    let seeds = short_or_full(quick_or_usual(1, 5), 100);
    let mut wrong = Vec::new();

    for (scenario, balancers) in scenarios.iter().flat_map(|scenario| [(scenario, 1), (scenario, 2)]) {
        let mut times = Vec::new();
        let mut failed = Vec::new();
        let mut example = String::new();
        for seed in 0..seeds {
            let mut record = World::run(scenario, balancers, seed as u64);
            failed.push(record.failed);
            if let Some(time) = verdict(&record, balancers) {
                times.push(time.round() as u32);
            } else {
                record.used.clear();
                example = format!("{} with {balancers} balancers, seed {seed}: {record:?}", scenario.name);
            }
        }

        let right = times.len();
        let [time, failed] = [times, failed].map(|mut values| {
            values.sort_unstable();
            values.get(values.len() / 2).copied().unwrap_or_default()
        });

        println!(
            "{right:3} of {seeds} right, medians {time:3} s and {failed:4} failed, {balancers} lb: {}",
            scenario.name
        );

        if right < (seeds * percent / 100).max(1) {
            wrong.push(example);
        }
    }

    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

const GOOD: Fault = |_| None;
const CART_FAILS: Fault = |visit| visit.at_suspect("GET /cart").then_some(ERROR);
const CART_HANGS: Fault = |visit| visit.at_suspect("GET /cart").then_some(HANG);
const POSTS_FAIL: Fault = |visit| visit.at_suspect("POST").then_some(ERROR);
const ALL_FAILS: Fault = |visit| visit.at_suspect("").then_some(ERROR);
const HALF_FAILS: Fault = |visit| visit.is_unlucky(0.5).then_some(ERROR);
const TENTH_FAILS: Fault = |visit| visit.is_unlucky(0.1).then_some(ERROR);
const LOGIN_FAILS: Fault = |visit| (visit.at_suspect("GET /cart") && visit.has_cookies).then_some(ERROR);
const HALF_FAILS_IN_BOTH: Fault = |visit| (visit.line != "GET /" && fastrand::bool()).then_some(ERROR);

#[test]
fn release_that_fails_its_smoke_test_is_refused() {
    let scenarios = [
        deploy("/ gives 500", ALL_FAILS),
        deploy("all pages give 400", |visit| visit.at_suspect("").then_some(status(400))),
        deploy("/ gives 503 for good", |visit| visit.at_suspect("").then_some(status(503))),
        deploy("/ hangs", |visit| visit.at_suspect("").then_some(HANG)),
        deploy("an API gives 500 in place of 404", |visit| Some(if visit.program == 0 { ERROR } else { status(404) })),
    ];
    expect(100, |record, _| record.is_refused.then_some(0.0), &scenarios);
}

#[test]
fn bad_release_is_undone() {
    let node_hangs: Fault = |visit| visit.at_suspect("GET /cart").then_some(Reply { takes_thread: false, ..HANG });
    let with_slow_pages = |name, fault| deploy(name, fault).busy().threads(32).steady("GET /reportN", 1.0);

    let scenarios = [
        deploy("500 on one page, one visitor", CART_FAILS).one_visitor("GET /cart"),
        deploy("500 on one page, busy", CART_FAILS).busy(),
        deploy("500 only if logged in", LOGIN_FAILS).one_visitor("GET /cart"),
        deploy("500 on /product/N", |visit| visit.at_suspect("GET /product").then_some(ERROR)).busy(),
        deploy("500 on one page in a flood", CART_FAILS).steady("GET /cart", 2.0).flood(-5.0, 3.0).limited(),
        deploy("a page ends its process", |visit| visit.at_suspect("GET /cart").then_some(status(502))).busy(),
        with_slow_pages("500, and an attacker asks for slow pages", CART_FAILS),
        with_slow_pages("a hang, and an attacker asks for slow pages", CART_HANGS),
        deploy("a page hangs, one visitor", CART_HANGS).one_visitor("GET /cart"),
        deploy("a page hangs, four threads", CART_HANGS).busy(),
        deploy("a page hangs, one thread", CART_HANGS).threads(1).steady("GET /", 1.0).steady("GET /cart", 0.5),
        deploy("a page hangs, Node", node_hangs).busy(),
        deploy("a page hangs, and the old one had slow pages", CART_HANGS).busy().steady("GET /export", 0.4),
        deploy("a page hangs in a flood", CART_HANGS).steady("GET /cart", 2.0).flood(-5.0, 3.0).limited(),
        deploy("a POST takes all threads", |visit| visit.at_suspect("POST").then_some(HANG)).steady("POST /cart", 0.5),
        deploy("20 times slower", |visit| visit.at_suspect("").then_some(slow(4.0)))
            .busy()
            .with(|one| one.deadline = 8),
    ];

    expect(
        90,
        |record, _| matches!(record.watch, Some(WatchState::MustRollBack(_))).then_some(record.ended),
        &scenarios,
    );
}

#[test]
fn release_without_enough_evidence_is_not_judged() {
    let scenarios = [
        deploy("no visitor", CART_FAILS),
        deploy("a random half fails at 0.3/s", HALF_FAILS).during(2.0..99.0, "GET /product/N", 0.3),
        deploy("a tenth fails at 20/s", TENTH_FAILS).threads(16).steady("GET /product/N", 20.0),
        deploy("all POSTs fail at 1/s", POSTS_FAIL).steady("POST /cart", 1.0),
        deploy("all POSTs get 403", |visit| visit.at_suspect("POST").then_some(status(403))).steady("POST /cart", 1.0),
        deploy("a page is removed", |visit| visit.at_suspect("GET /cart").then_some(status(404))).busy(),
        // The flood of requests stalls both the old and the new release, so there is no working baseline to compare the
        // new one with.
        deploy("500 on one page in a flood without `connections`", CART_FAILS).busy().flood(-5.0, 3.0),
        deploy("a page hangs in a flood without `connections`", CART_HANGS).busy().flood(-5.0, 3.0),
    ];

    let is_not_judged =
        |record: &Record| matches!(&record.watch, Some(WatchState::Kept(text)) if text.contains("not judged"));
    expect(90, |record, _| is_not_judged(record).then_some(record.ended), &scenarios);
}

#[test]
fn good_release_stays() {
    let old_fails_slower: Fault = |visit| {
        (visit.program == 1 && visit.is("POST")).then_some(Reply { seconds: 1.5, takes_thread: false, ..ERROR })
    };
    let short_error: Fault = |visit| (visit.at_suspect("GET /cart") && visit.time < 3.0).then_some(ERROR);
    let attacked = |name, end| deploy(name, GOOD).busy().during(3.0..end, "GET /report", 0.6);

    let scenarios = [
        deploy("quiet", GOOD).one_visitor("GET /cart"),
        deploy("6 % fail in both", |visit| (visit.time > 1.0 && fastrand::f64() < 0.06).then_some(ERROR)).busy(),
        deploy("half fails in both", HALF_FAILS_IN_BOTH).busy(),
        deploy("the database stops", |visit| (visit.time > 10.0).then_some(ERROR)).busy().steady("POST /cart", 2.0),
        deploy("the database stalls", |visit| (visit.time > 10.0).then_some(HANG)).busy(),
        deploy("one-time tokens fail at first", |visit| visit.is_first_try.then_some(ERROR)).steady("GET /key/N", 2.0),
        deploy("spam from three addresses", GOOD).steady("POST /never", 0.5).clients(3),
        deploy("an attacker's POSTs from many addresses", GOOD).busy().steady("POST /never", 20.0),
        deploy("a burst, and the old one fails slower", old_fails_slower).during(5.0..6.5, "POST /never", 200.0),
        deploy("one thread and a report", GOOD).threads(1).steady("GET /", 1.0).one_visitor("GET /report"),
        deploy("a cold cache for 20 s", |visit| (visit.at_suspect("GET /p") && visit.time < 20.0).then_some(slow(3.0)))
            .busy(),
        deploy("each page takes 1.5 s", |visit| Some(slow(if visit.program == 0 { 1.5 } else { 0.005 })))
            .threads(16)
            .steady("GET /product/N", 1.0),
        deploy("a page gives 500 for 3 s", short_error).busy(),
        deploy("503 for 4 s", |visit| (visit.program == 0 && visit.time < 4.0).then_some(status(503))).busy(),
        deploy("/ gives 404 in both", |_| Some(status(404))),
        deploy("a flood before the deploy", GOOD).flood(-5.0, 3.0),
        deploy("a flood in the watch", GOOD).busy().flood(5.0, 3.0),
        deploy("a flood, and customers who order", GOOD).busy().flood(5.0, 3.0).steady("POST /cart", 2.0),
        deploy("a flood at one balancer", GOOD).busy().flood(5.0, 3.0).at_one_balancer(),
        deploy("a small flood at one balancer", GOOD).busy().flood(5.0, 1.0).at_one_balancer(),
        deploy("a flood at one balancer, whose excess gets 500", GOOD)
            .busy()
            .flood(5.0, 1.5)
            .at_one_balancer()
            .with(|one| one.backlog = 8),
        deploy("a flood in a watch of 2 min", GOOD).flood(5.0, 3.0).lasting(120.0),
        deploy("a flood that ends", GOOD).busy().during(5.0..15.0, "GET /search/N", 3.0 * CAPACITY),
        deploy("a flood with `connections`", GOOD).flood(-5.0, 3.0).limited(),
        deploy("a flood and one processor", GOOD).flood(5.0, 3.0).with(|one| one.shares_processor = true),
        deploy("a flood's excess gets 500", GOOD).flood(5.0, 3.0).with(|one| one.backlog = 8),
        deploy("the same in countless sections", GOOD).steady("GET /N", 3.0 * CAPACITY).with(|one| one.backlog = 8),
        deploy("the load rises to 1.5", GOOD).flood(-5.0, 0.8).flood(5.0, 0.7),
        deploy("the same with one processor", GOOD)
            .flood(-5.0, 0.8)
            .flood(5.0, 0.7)
            .with(|one| one.shares_processor = true),
        deploy("both take 3 s", |_| Some(slow(3.0))).steady("GET /", 1.0),
        deploy("the old one is broken", |visit| (visit.program == 1).then_some(ERROR)).busy().steady("GET /never", 1.0),
        attacked("an attacker takes all threads for 20 s", 23.0),
    ];

    expect(100, |record, _| matches!(record.watch, Some(WatchState::Kept(_))).then_some(record.ended), &scenarios);
}

/// A good release is rolled back if an attacker stalls it, because scrimp cannot distinguish it from one that hangs.
/// The deploy guide documents this limitation.
#[test]
fn good_release_that_answers_nothing_for_the_deadline_is_undone() {
    let stalls = deploy("an attacker takes all threads for 60 s", |visit| visit.is("POST").then_some(slow(60.0)));
    let scenarios = [stalls.busy().during(3.0..3.5, "POST /export", 40.0)];

    expect(
        90,
        |record, _| matches!(record.watch, Some(WatchState::MustRollBack(_))).then_some(record.ended),
        &scenarios,
    );
}

/// Returns when the last balancer found program 0 broken. Returns `None` unless all balancers have blamed that program,
/// and only that one.
fn ejection(record: &Record, balancers: usize) -> Option<f64> {
    let is_right = record.broken.keys().copied().eq((0..balancers).map(|balancer| (0, balancer)));
    if !is_right || record.ejected_max != 1 {
        return None;
    }
    record.broken.values().copied().reduce(f64::max)
}

#[test]
fn broken_backend_is_ejected() {
    let two = |name, fault| site(name, 2, fault).steady("GET /cart", 2.0);
    let scenarios = [
        two("fails all pages", ALL_FAILS),
        two("fails one page", CART_FAILS),
        two("hangs", CART_HANGS),
        two("fails only if logged in", LOGIN_FAILS),
        two("fails a random half", HALF_FAILS),
        two("has a backup", ALL_FAILS).with(|one| one.settings = |app, at| app.priority = at as u16),
        two("has sticky clients", LOGIN_FAILS)
            .clients(30)
            .with(|one| one.settings = |app, _| app.policy = Some(PolicyName::Cookie)),
        two("has no smoke test", ALL_FAILS).with(|one| one.settings = |app, _| app.smoke_test = Some(Vec::new())),
        site("fails one page of a quiet site", 2, CART_FAILS).has_worked("GET /cart").steady("GET /cart", 0.05),
        site("fails all gRPC calls", 2, POSTS_FAIL).steady("POST /shop.Cart/Get", 2.0).clients(1),
        site("fails only POSTs", 2, POSTS_FAIL).steady("GET /", 1.5).steady("POST /cart", 0.5),
        site("is one of ten", 10, POSTS_FAIL).steady("POST /cart", 20.0).lasting(90.0),
    ];

    expect(
        90,
        |record, balancers| if record.failed <= 50 * balancers as u32 { ejection(record, balancers) } else { None },
        &scenarios,
    );

    // An attacker who causes errors on both backends can keep their comparison from showing which is broken. If no
    // backend is ejected, the status must at least report the failing path.
    expect(
        100,
        |record, balancers| ejection(record, balancers).or_else(|| Some(record.first_symptom.as_ref()?.0)),
        &[two("fails alongside an attacker's errors", POSTS_FAIL)
            .steady("POST /cart", 2.0)
            .steady("POST /never", 5.0)
            .lasting(120.0)],
    );
}

#[test]
fn mended_backend_returns() {
    let scenarios = [
        site("after a page check", 2, |visit| if visit.time < 30.0 { ALL_FAILS(visit) } else { None })
            .steady("GET /", 2.0)
            .lasting(45.0),
        site("after a split", 2, |visit| if visit.time < 30.0 { POSTS_FAIL(visit) } else { None })
            .steady("POST /", 10.0)
            .lasting(100.0),
    ];

    expect(90, |record, balancers| if record.has_problem { None } else { ejection(record, balancers) }, &scenarios);
}

#[test]
fn at_most_half_of_the_backends_are_ejected() {
    let scenarios = [site("three of four fail", 4, |visit| (visit.program < 3).then_some(ERROR))
        .steady("GET /", 5.0)
        .lasting(60.0)];

    let is_right = |record: &Record, balancers| record.broken.len() == 3 * balancers && record.ejected_max == 2;
    expect(100, |record, balancers| is_right(record, balancers).then_some(0.0), &scenarios);
}

#[test]
fn good_backend_stays() {
    let aimed = |name| site(name, 2, GOOD).steady("GET /", 2.0).clients(8).steady("POST /never", 2.0).clients(1);
    let scenarios = [
        site("both fail half", 2, HALF_FAILS_IN_BOTH).steady("GET /cart", 2.0),
        site("a flood", 2, GOOD).flood(0.0, 6.0).lasting(60.0),
        site("a flood with `connections`", 2, GOOD).flood(0.0, 6.0).limited().lasting(60.0),
        site("a flood's excess gets 500", 2, GOOD).flood(0.0, 6.0).with(|one| one.backlog = 8).lasting(60.0),
        site("a flood beside a backup", 2, GOOD)
            .flood(0.0, 3.0)
            .with(|one| one.settings = |app, at| app.priority = at as u16)
            .lasting(120.0),
        site("a weak machine", 2, |visit| visit.at_suspect("").then_some(slow(0.6))).flood(0.0, 1.0).lasting(120.0),
        site("long reports", 2, GOOD).threads(1).steady("GET /", 2.0).steady("GET /report", 0.02),
    ];

    expect(100, |record, _| record.broken.is_empty().then_some(0.0), &scenarios);

    let sticky = [
        aimed("an attacker aims errors by address")
            .with(|one| one.settings = |app, _| app.policy = Some(PolicyName::Hash)),
        aimed("an attacker aims errors by cookie")
            .with(|one| one.settings = |app, _| app.policy = Some(PolicyName::Cookie)),
    ];

    let moves_only_attacker = |record: &Record| record.used.values().filter(|used| used.len() > 1).count() == 1;
    expect(100, |record, _| (record.broken.is_empty() && moves_only_attacker(record)).then_some(0.0), &sticky);
}

#[test]
fn outage_is_named_until_it_ends() {
    fn fails(visit: &Visit, start: &str, reply: Reply) -> Option<Reply> {
        (visit.is(start) && visit.time < 90.0).then_some(reply)
    }

    let quiet = |name, fault| site(name, 1, fault).has_worked("GET /cart").one_visitor("GET /cart").lasting(130.0);
    let scenarios = [
        quiet("the database is down", |visit| fails(visit, "", ERROR)),
        quiet("one visitor's page fails", |visit| fails(visit, "GET /cart", ERROR)),
        quiet("one visitor's page hangs", |visit| fails(visit, "GET /cart", Reply { takes_thread: false, ..HANG })),
        site("a page of a busy site fails", 2, |visit| fails(visit, "GET /cart", ERROR)).busy().lasting(100.0),
        site("a POST fails", 1, |visit| fails(visit, "POST", ERROR)).steady("POST /cart", 1.0).lasting(160.0),
    ];

    let reported = |record: &Record, _| record.first_symptom.as_ref().map(|(time, _)| *time);
    expect(90, |record, _| reported(record, 0).filter(|time| *time < 45.0 && !record.has_problem), &scenarios);
    expect(
        90,
        reported,
        &[site("one POST a minute fails", 1, POSTS_FAIL).has_worked("POST /").steady("POST /", 1.0 / 60.0)],
    );
}

#[test]
fn flood_is_named_as_an_overload() {
    let flood = |name| site(name, 1, GOOD).flood(0.0, 3.0).lasting(80.0);
    let is_overload =
        |record: &Record| matches!(record.last_symptom, Some(Symptom::Full { .. } | Symptom::PilingUp { .. }));

    let reported = |record: &Record, _| if is_overload(record) { Some(record.first_symptom.as_ref()?.0) } else { None };
    expect(100, reported, &[flood("requests pile up"), flood("requests find no room").limited()]);
}

#[test]
fn harmless_errors_are_no_problem_and_cause_few_checks() {
    let needs_query: Fault =
        |visit| visit.is("GET /find").then(|| if visit.is("GET /find?") { slow(3.0) } else { ERROR });

    let scenarios = [
        site("a crawler at pages that never worked", 1, GOOD).steady("GET /", 0.1).steady("GET /neverN", 10.0),
        site("a slow page that needs its query", 1, needs_query).steady("GET /find?N", 0.5),
    ];

    let is_calm =
        |record: &Record, balancers| record.first_symptom.is_none() && record.requests as usize <= 125 * balancers;
    expect(100, |record, balancers| is_calm(record, balancers).then_some(0.0), &scenarios);
    expect(100, |record, _| (record.requests == 0).then_some(0.0), &[site("no errors", 2, GOOD).steady("GET /", 1.0)]);
}
