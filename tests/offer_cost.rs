//! The memory and CPU time that the offers of one backend key cost a balancer. The test measures the heap of its whole
//! process, so it is a separate test binary.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::alloc::System;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use cap::Cap;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rustix::time::{ClockId, clock_gettime};
use scrimp_generate::{BackendTls, Config, Generator, LbSettings, TemplateSource};
use scrimp_model::app::{
    APPS_MAX, App, AppState, ClientRange, DOMAINS_MAX, FixedHeader, Offer, PATHS_MAX, RULES_MAX, Rule, Switch,
};
use scrimp_model::member::{Member, NodeId, Roster};
use scrimp_model::name::{PathPrefix, Port};
use scrimp_model::pass::{Credentials, Origin, Pass};
use scrimp_pools::pool::{PoolInputs, Pools};
use support::nginx::{at_path, balancer, member, web};
use support::{promise, short_or_full};

#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);

/// The most memory that the offers of one backend key may add to a balancer.
const BYTES_MAX: usize = 16_000_000;
/// The most CPU time for computing the next pools and rendering the next file, in a debug build. The slowest test takes
/// 7 s at 2 GHz.
const TIME_MAX: Duration = Duration::from_secs(10);
/// The number of runs of one key that a balancer remembers.
const RUNS_MAX: u64 = 4;

/// Returns the result of `work`, and its peak memory use in bytes.
fn peak<T>(work: impl FnOnce() -> T) -> (T, usize) {
    // The allocator's peak cannot be reset, so allocate ballast up to that peak. The pages of the ballast are never
    // touched.
    let ballast = std::hint::black_box(Vec::<u8>::with_capacity(HEAP.max_allocated() - HEAP.allocated()));
    let before = HEAP.max_allocated();
    let result = work();
    drop(ballast);
    (result, HEAP.max_allocated() - before)
}

/// Keeps the other tests of this process from allocating.
fn alone() -> impl Drop {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Parameters from which a test generates applications.
#[derive(Debug, Clone, Default)]
struct Shape {
    apps: usize,
    domains: usize,
    hosts: Hosts,
    paths: usize,
    /// Whether the paths differ only in case, so that each rule is in the table of each path.
    are_paths_alike: bool,
    rules: usize,
    /// Whether each rule is inside the one before it.
    are_rules_nested: bool,
    has_one_name: bool,
    /// The values of the application, and of each rule.
    values: [Values; 2],
    /// The length of the padding in hosts and paths.
    padding: usize,
}

#[derive(Debug, Clone, Copy, Default)]
enum Hosts {
    #[default]
    Own,
    Shared,
    /// Each application has a random half of the hosts.
    Overlapping,
    /// One wildcard above the hosts of all shapes.
    Wildcard,
}

#[derive(Debug, Clone, Copy, Default)]
struct Values {
    headers: usize,
    header_bytes: usize,
    users: usize,
    clients: usize,
    has_rate: bool,
    redirect_bytes: usize,
}

/// Numbers up to `most`. The smallest and the largest are frequent, because the limits are there.
fn up_to(least: usize, most: usize) -> impl Strategy<Value = usize> {
    prop_oneof![3 => Just(least), 2 => Just(most), 2 => least..=most.isqrt().max(least), 1 => least..=most]
}

fn values() -> impl Strategy<Value = Values> {
    let some = (up_to(0, 63), up_to(1, 4000), up_to(0, 64), up_to(0, 256), any::<bool>(), up_to(0, 1000));
    (some, any::<[bool; 4]>()).prop_map(|((headers, bytes, users, clients, has_rate, redirect), is_set)| {
        let [users, clients, redirect_bytes] =
            [(users, 0), (clients, 1), (redirect, 2)].map(|(count, at)| if is_set[at] { count } else { 0 });
        let header_bytes = if is_set[3] { bytes / headers.max(1) / 2 } else { 1 };
        Values { headers, header_bytes, users, clients, has_rate, redirect_bytes }
    })
}

fn shape() -> impl Strategy<Value = Shape> {
    let hosts = prop::sample::select(&[Hosts::Own, Hosts::Shared, Hosts::Overlapping, Hosts::Wildcard][..]);
    let counts = (up_to(1, APPS_MAX), up_to(1, DOMAINS_MAX), up_to(1, PATHS_MAX), up_to(0, RULES_MAX), up_to(0, 200));
    (counts, hosts, any::<[bool; 3]>(), [values(), values()]).prop_map(|(counts, hosts, flags, values)| {
        let ((apps, domains, paths, rules, padding), [are_paths_alike, are_rules_nested, has_one_name]) =
            (counts, flags);
        let domains = domains.min(DOMAINS_MAX / paths / apps).max(1);
        Shape { apps, domains, hosts, paths, are_paths_alike, rules, are_rules_nested, has_one_name, values, padding }
    })
}

impl Values {
    /// Returns a rule with these numbers and sizes of values. Rules with different `number`s get different values.
    fn rule(self, path: PathPrefix, number: usize) -> Rule {
        const HASH: &str = "$2b$04$abcdefghijklmnopqrstuuabcdefghijklmnopqrstuvwxyz01234";
        let header = |at| FixedHeader::new(&format!("h{at}"), &format!("{number}{}", "v".repeat(self.header_bytes)));
        let users: String = (0..self.users).map(|at| format!("u{number}-{at}:{HASH}\n")).collect();
        let client = |at| format!("10.{at}.{}.{}", number / 256 % 256, number % 256).parse::<ClientRange>().unwrap();
        Rule {
            headers: (0..self.headers).map(|at| header(at).unwrap()).collect::<Vec<_>>().try_into().unwrap(),
            users: (self.users > 0).then(|| Switch::On(users.parse().unwrap())),
            clients: (self.clients > 0).then(|| (0..self.clients).map(client).collect::<Vec<_>>().try_into().unwrap()),
            rate: self.has_rate.then(|| format!("{}/s", number + 1).parse().unwrap()),
            redirect: (self.redirect_bytes > 0)
                .then(|| format!("https://other.example/{}", "r".repeat(self.redirect_bytes)).parse().unwrap()),
            ..Rule::new(path)
        }
    }
}

impl Shape {
    /// Returns one application with one host of its own, one path, and no rules or values.
    fn plain() -> Self {
        Self { apps: 1, domains: 1, paths: 1, ..Self::default() }
    }

    /// Returns the application with this number. `mark` is in its name and in its hosts.
    fn app(&self, mark: &str, number: usize) -> App {
        let pad = vec!["p".repeat(49); self.padding / 50].iter().map(|label| format!("{label}.")).collect::<String>();
        let hosts = (0..self.domains).map(|at| match self.hosts {
            Hosts::Own => format!("{mark}-{number}-{at}.{pad}evil.test"),
            Hosts::Shared => format!("{mark}-{at}.{pad}evil.test"),
            Hosts::Overlapping => format!("{mark}-{at}-{}.{pad}evil.test", (at * 7 + 3) >> (number % 8) & 1),
            Hosts::Wildcard => "*.evil.test".to_owned(),
        });
        let stem = format!("{mark}{}{}", if self.has_one_name { 0 } else { number }, "p".repeat(self.padding / 2));
        let path = |at: usize| -> PathPrefix {
            let alike: String = (0..5).map(|bit| if at >> bit & 1 == 0 { 'a' } else { 'A' }).collect();
            format!("/{}{stem}", if self.are_paths_alike { alike } else { at.to_string() }).parse().unwrap()
        };
        let name = format!("{mark}-{}", if self.has_one_name { 0 } else { number });
        let mut app = web(&name, 2000 + u16::try_from(number).unwrap(), 80, &[]);
        app.domains = hosts.map(|host| host.parse().unwrap()).collect();
        app.paths = (0..self.paths).map(path).collect();
        let Rule { headers, users, clients, rate, .. } = self.values[0].rule(PathPrefix::root(), number);
        let settings = app.settings_mut();
        (settings.root.headers, settings.root.users, settings.root.clients, settings.root.rate) =
            (headers, users, clients, rate);
        for at in 0..self.rules {
            let inner = if self.are_rules_nested { "/r".repeat(at + 1) } else { format!("/{number}-{at}") };
            settings.rules.push(self.values[1].rule(format!("{}{inner}", path(0)).parse().unwrap(), number + at));
        }
        // A list that a balancer has decoded has no spare capacity.
        settings.rules.shrink_to_fit();
        app.normalize();
        app
    }
}

/// Returns the largest valid offer that takes applications of the shapes in turn.
fn offer(shapes: &[Shape], mark: &str) -> Offer {
    let numbers = (0..APPS_MAX).flat_map(|number| shapes.iter().enumerate().map(move |shape| (number, shape)));
    let apps = numbers.filter(|(number, (_, shape))| *number < shape.apps);
    let (mut offer, mut left) = (Offer::default(), Vec::new());
    for (number, (at, shape)) in apps {
        // Doubling keeps the number of checks small.
        left.push((shape.app(&format!("{mark}{at}"), number), AppState::Ready));
        if left.len() > offer.apps.len() / 8 {
            let next = Offer::new([offer.apps.clone(), std::mem::take(&mut left)].concat());
            if next.check().is_err() {
                return offer;
            }
            offer = next;
        }
    }
    let whole = Offer::new([offer.apps.clone(), left].concat());
    if whole.check().is_ok() { whole } else { offer }
}

/// Returns a run of the backend `evil`, whose key is for `*.evil.test`.
fn run_of_evil(number: u64, offer: Offer) -> Member {
    let name = "evil".parse().unwrap();
    let own = Credentials::self_issued(&[], &name, ([10, 0, 0, 1], 7377).into()).pass;
    let pass = Pass {
        origin: Origin::Invitation,
        permissions: scrimp_model::invitation::Permissions::for_domains(vec!["*.evil.test".parse().unwrap()]),
        ..Pass::clone(&own)
    };
    let member = member(number + 10, &format!("10.0.1.{}", number + 1), Vec::new());
    Member { name: Some(name), pass: Some(Arc::new(pass)), offer: Some(Arc::new(offer)), ..member }
}

/// A balancer with the site `shop.test`.
struct Balancer {
    pools: Pools,
    inputs: PoolInputs,
    /// `None` in proxy mode.
    generator: Option<Generator>,
    now: Instant,
}

impl Balancer {
    fn new(template: Option<TemplateSource>) -> Self {
        let mut inputs = PoolInputs::default();
        inputs.settings.can_hold = template.is_none();
        let config = |template| Config {
            template,
            target: std::env::temp_dir().join("never-written.conf"),
            check: Some(Vec::new()),
            reload: Some(Vec::new()),
            certificates: Vec::new(),
            backend_tls: BackendTls { verify: false, ..BackendTls::default() },
            lb: LbSettings::default(),
        };
        let generator = template.map(|template| Generator::new(config(template), Arc::default()).unwrap());
        Self { pools: Pools::default(), inputs, generator, now: Instant::now() }
    }

    /// Computes the next pools a second later, and renders them. Checks that the shop is served.
    fn follow(&mut self, others: &[Member]) -> Option<String> {
        let shop = member(1, "10.0.0.7", vec![web("shop", 8080, 80, &["shop.test"])]);
        let members = [balancer(), shop].into_iter().chain(others.iter().cloned()).collect();
        self.now += Duration::from_secs(1);
        let roster = Roster { cluster: "test".parse().unwrap(), me: NodeId(0), members };
        let next = self.pools.next(&roster, &self.inputs, self.now);
        assert!(next.refused.iter().all(|refused| refused.node != NodeId(1)));
        // Render before the previous pools are dropped, because a real balancer still uses them meanwhile.
        let text = self.generator.as_ref().map(|generator| generator.render(&next).unwrap());
        assert!(text.as_ref().is_none_or(|text| text.contains("shop.test") && text.contains("10.0.0.7:8080")));
        self.pools = next;
        text
    }
}

/// Returns the most memory that offers of these shapes may add: twice [`BYTES_MAX`] if they look like a deploy, which
/// has an old and a new version of an application.
fn bytes_max(shapes: &[Shape]) -> usize {
    let apps = offer(shapes, "c0r0s").apps;
    let versions = |app: &App| apps.iter().filter(|(other, _)| other.name == app.name).count();
    let is_deploy = apps.iter().map(|(app, _)| versions(app)).max() == Some(2);
    if is_deploy { 2 * BYTES_MAX } else { BYTES_MAX }
}

/// Offers applications of these shapes from `runs` simultaneous runs of one key, and changes each offer `changes`
/// times. Returns the peak memory that this adds, in bytes.
fn cost(shapes: &[Shape], template: Option<TemplateSource>, runs: u64, changes: u64) -> usize {
    let mut balancer = Balancer::new(template);
    balancer.follow(&[]);
    let zones_max = bytes_max(shapes) / (256 * 1024);
    let (_, bytes) = peak(|| {
        for change in 0..=changes {
            let run = |run| run_of_evil(run, offer(shapes, &format!("c{change}r{run}s")));
            let text = balancer.follow(&(0..runs).map(run).collect::<Vec<_>>());
            let zones = text.map_or(0, |text| text.matches("limit_req_zone").count());
            assert!(zones <= zones_max, "{zones} zones");
        }
    });
    bytes
}

fn templates() -> impl Strategy<Value = Option<TemplateSource>> {
    prop::sample::select(vec![None, Some(TemplateSource::Nginx), Some(TemplateSource::Haproxy)])
}

#[test]
fn random_offers_of_one_key_take_at_most_16_mb() {
    let _alone = alone();
    let cases = ProptestConfig { failure_persistence: None, max_shrink_iters: 40, ..ProptestConfig::default() };
    // Only `tests/run long` uses new seeds to look for new failures.
    let seed = support::test_seed();
    let cases = ProptestConfig {
        cases: short_or_full(support::quick_or_usual(2, 24), 600),
        rng_seed: RngSeed::Fixed(seed),
        ..cases
    };
    let shapes = prop::collection::vec(shape(), 1..=2);
    proptest!(cases, |(shapes in shapes, template in templates(), runs in 1..=RUNS_MAX, changes in 0..3_u64)| {
        println!("{runs} runs and {changes} changes with {template:?}: {shapes:?}");
        let start = Instant::now();
        let bytes = cost(&shapes, template, runs, changes);
        println!("{bytes} bytes in {} ms", start.elapsed().as_millis());
        prop_assert!(bytes <= bytes_max(&shapes), "{bytes} bytes");
    });
}

/// The most expensive shape that the random test has found: each run has the most routes, and changes them all.
#[test]
fn changing_routes_take_at_most_16_mb() {
    let _alone = alone();
    for (domains, padding) in [(32, 200), (32, 0), (24, 0)] {
        let shape = Shape { domains, paths: 32, padding, ..Shape::plain() };
        let bytes = cost(&[shape], None, RUNS_MAX, 2);
        println!("{bytes} bytes for {domains} domains with a padding of {padding}");
        assert!(bytes <= BYTES_MAX, "{bytes} bytes");
    }
}

/// Each route has its own copy of the list of clients, which multiplies the cost of a long list.
#[test]
fn long_lists_of_clients_take_at_most_16_mb() {
    let _alone = alone();
    let values = [Values { clients: 256, ..Values::default() }, Values::default()];
    for paths in [11, 20, 28] {
        let bytes = cost(&[Shape { apps: APPS_MAX, paths, values, ..Shape::plain() }], None, RUNS_MAX, 1);
        println!("{bytes} bytes for {paths} paths");
        assert!(bytes <= BYTES_MAX, "{bytes} bytes");
    }
}

/// One header or one network is enough to give each route a rule table, which has a fixed cost.
#[test]
#[ignore = "slow: 6 s of CPU time"]
fn small_rule_tables_take_at_most_16_mb() {
    let _alone = alone();
    for (clients, headers) in [(0, 1), (1, 0), (26, 0), (64, 0), (128, 0)] {
        let values = [Values { clients, headers, ..Values::default() }, Values::default()];
        let bytes = cost(&[Shape { apps: 32, paths: 32, values, ..Shape::plain() }], None, 2, 2);
        println!("{bytes} bytes for {clients} networks and {headers} headers");
        assert!(bytes <= BYTES_MAX, "{bytes} bytes");
    }
}

/// A rule takes about 20 bytes in gossip, and 300 when it is decoded.
#[test]
#[ignore = "slow: 6 s of CPU time"]
fn many_short_rules_take_at_most_16_mb() {
    let _alone = alone();
    for rules in [9, RULES_MAX] {
        let shapes = [Shape { apps: APPS_MAX, paths: 3, rules, ..Shape::plain() }];
        let bytes = cost(&shapes, None, RUNS_MAX, 1);
        println!("{bytes} bytes for {rules} rules");
        assert!(bytes <= BYTES_MAX, "{bytes} bytes");
        let mut balancer = Balancer::new(None);
        balancer.follow(&Vec::from_iter((0..RUNS_MAX).map(|run| run_of_evil(run, offer(&shapes, "a")))));
        assert!(balancer.pools.routes.len() > 1, "only the shop is served");
    }
}

fn ready(apps: impl IntoIterator<Item = App>) -> Offer {
    let offer = Offer::new(apps.into_iter().map(|app| (app, AppState::Ready)).collect());
    offer.check().unwrap();
    offer
}

/// Publishes each offer from its own run of one key. Checks the memory and the CPU time that this takes. Returns
/// whether the budget has rejected an application.
fn exceeds_budget(template: Option<TemplateSource>, offers: impl IntoIterator<Item = Offer>) -> bool {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let runs: Vec<_> = (0..).zip(offers).map(|(run, offer)| run_of_evil(run, offer)).collect();
    let (mut balancer, start) = (Balancer::new(template), cpu_time());
    let (_, bytes) = peak(|| balancer.follow(&runs));
    println!("{bytes} bytes, {} refusals", balancer.pools.refused.len());
    promise::time("CPU time for the offers", cpu_time().saturating_sub(start), TIME_MAX);
    assert!(bytes <= BYTES_MAX, "{bytes} bytes");
    balancer.pools.refused.iter().any(|refused| refused.reason.contains("MiB on the balancer"))
}

/// The rules of all applications on one route are merged into one table, once for each spelling of the path.
#[test]
#[ignore = "slow: 4 s of CPU time"]
fn many_rules_for_one_route_are_cheap() {
    let _alone = alone();
    let shared = Shape { hosts: Hosts::Shared, has_one_name: true, are_paths_alike: true, ..Shape::plain() };
    let shapes = [Shape { apps: APPS_MAX, paths: 10, rules: RULES_MAX, ..shared }];
    assert!(exceeds_budget(None, (0..RUNS_MAX).map(|run| offer(&shapes, &format!("r{run}")))));
}

/// The budget is computed before the validation that rejects such a long list, so the computation must be cheap too.
#[test]
fn long_lists_of_extensions_are_cheap() {
    let _alone = alone();
    let shape = Shape { paths: 32, are_paths_alike: true, rules: RULES_MAX, are_rules_nested: true, ..Shape::plain() };
    let run = |run| {
        let mut app = shape.app(&format!("r{run}"), 0);
        app.settings_mut().rules[0].extensions = (0..10_000).map(|at| format!("{at:x}").parse().unwrap()).collect();
        ready([app])
    };
    assert!(exceeds_budget(None, (0..RUNS_MAX).map(run)));
}

/// Each entry of a route's rule table stores the timeout of each backend, so the cost grows with rules times backends.
#[test]
fn many_timeouts_for_one_route_are_cheap() {
    let _alone = alone();
    let app = |number: u16| {
        let mut app = web("web", 2000 + number, 80, &["a.evil.test"]);
        let settings = app.settings_mut();
        settings.root.response_timeout_ms = std::num::NonZeroU32::new(1000 + u32::from(number));
        settings.rules.extend((number < 250).then(|| Rule::new(format!("/{number}").parse().unwrap())));
        app
    };
    assert!(exceeds_budget(None, (0..4).map(|run| ready((0..256).map(|at| app(run * 256 + at))))));
}

/// Each pool with large, unequal weights needs a long round-robin schedule.
#[test]
fn unequal_weights_are_cheap() {
    let _alone = alone();
    let values = [Values { headers: 1, ..Values::default() }, Values::default()];
    let app = |run: u16, number| App {
        weight: (1000 - run).try_into().unwrap(),
        ..Shape { paths: 32, values, ..Shape::plain() }.app("a", number)
    };
    assert!(exceeds_budget(None, (0..4).map(|run| ready((0..32).map(|number| app(run, number))))));
}

/// Returns applications for `*.evil.test` whose rules need long regular expressions.
fn wildcards_with_long_rules() -> impl Iterator<Item = App> {
    (0..3).map(|at| {
        let mut app = at_path(web(&format!("w{at}"), 2000 + at, 80, &["*.evil.test"]), &format!("/w{at}"));
        let rule = |rule| Rule::new(format!("/w{at}/{rule}{}", "s".repeat(240)).parse().unwrap());
        app.settings_mut().rules = (0..RULES_MAX).map(rule).collect();
        app
    })
}

#[test]
fn many_hosts_below_a_wildcard_are_cheap() {
    let _alone = alone();
    let hosts = Shape { domains: 1000, ..Shape::plain() }.app("h", 9);
    assert!(!exceeds_budget(Some(TemplateSource::Nginx), [ready(wildcards_with_long_rules().chain([hosts]))]));
}

/// An application for `/` would hide the wildcard's routes from its hosts. The one in this test is rejected for its
/// foreign domain, so it hides nothing.
#[test]
fn hosts_of_a_refused_application_are_cheap() {
    let _alone = alone();
    let sites: Vec<App> = (10..110).map(|number| Shape::plain().app("h", number)).collect();
    let mut refused = web("refused", 1999, 80, &["foreign.test"]);
    refused.domains.extend(sites.iter().flat_map(|site| site.domains.clone()));
    assert!(exceeds_budget(
        Some(TemplateSource::Nginx),
        [ready(wildcards_with_long_rules().chain(sites).chain([refused]))]
    ));
}

/// Returns an application with headers, a protected path, a rate and a redirect.
fn ordinary(name: &str, domains: &[String]) -> App {
    let mut app = web(name, 8080, 80, &domains.iter().map(String::as_str).collect::<Vec<_>>());
    let rule = |path: &str, values: Values| values.rule(path.parse().unwrap(), 0);
    let none = Values::default();
    app.settings_mut().root.headers = rule("/", Values { headers: 5, header_bytes: 60, ..none }).headers;
    app.settings_mut().rules = vec![
        rule("/admin", Values { users: 3, clients: 4, ..none }),
        rule("/login", Values { has_rate: true, ..none }),
        rule("/blog", Values { redirect_bytes: 20, ..none }),
    ];
    app
}

#[test]
fn ordinary_offers_are_accepted() {
    let _alone = alone();
    let domains = |count: usize| (0..count).map(|at| format!("customer-{at}.evil.test")).collect::<Vec<_>>();
    let each = |count, app: fn(&str, &[String]) -> App| -> Vec<App> {
        domains(count)
            .iter()
            .enumerate()
            .map(|(at, domain)| app(&format!("a{at}"), std::slice::from_ref(domain)))
            .collect()
    };
    let plain = |name: &str, domains: &[String]| web(name, 8080, 80, &[&domains[0]]);
    let with_wildcard = [each(200, plain), vec![ordinary("web", &["*.evil.test".to_owned()])]].concat();
    for apps in [vec![ordinary("web", &domains(900))], each(15, ordinary), each(APPS_MAX, plain), with_wildcard] {
        for template in [None, Some(TemplateSource::Nginx), Some(TemplateSource::Haproxy)] {
            let offer = ready(apps.clone());
            // After a backend restarts, the balancer still remembers its previous run, so both runs must fit into the
            // budget.
            let (runs, mut balancer) = ([0, 1].map(|run| run_of_evil(run, offer.clone())), Balancer::new(template));
            balancer.follow(&runs);
            assert_eq!(balancer.pools.refused, [], "{} applications", apps.len());
            let routes = balancer.pools.routes.len();
            balancer.follow(&[]);
            assert_eq!(balancer.pools.routes.len(), routes, "its routes stay while it restarts");
        }
    }
}

#[test]
fn number_that_nginx_cannot_read_is_refused() {
    let _alone = alone();
    let mut app = web("web", 8080, 80, &["a.evil.test"]);
    app.settings_mut().limits.connection_bandwidth = Some(std::num::NonZeroU64::MAX);
    let mut balancer = Balancer::new(Some(TemplateSource::Nginx));
    let file = balancer.follow(&[run_of_evil(0, ready([app]))]).unwrap();
    assert!(!file.contains(&u64::MAX.to_string()) && balancer.pools.refused.len() == 1);
}

/// Each of the 70 keys stays within its own budget, but their sum is large.
#[test]
#[ignore = "slow: 22 s of CPU time"]
fn file_is_written_although_many_keys_add_up() {
    let _alone = alone();
    let values = [Values { headers: 20, header_bytes: 190, ..Values::default() }, Values::default()];
    let shape = Shape { rules: RULES_MAX, values, ..Shape::plain() };
    let key = |number: u64| {
        let app = App { port: Port::new(8081).unwrap(), ..shape.app(&format!("k{number}"), 0) };
        member(number + 10, &format!("10.0.1.{}", number + 1), vec![app])
    };
    let (keys, mut balancer) = ((0..70).map(key).collect::<Vec<_>>(), Balancer::new(Some(TemplateSource::Nginx)));
    let served = balancer.follow(&keys).unwrap().matches(".evil.test").count();
    assert!(balancer.pools.refused.is_empty() && (10..70).contains(&served), "{served}");
}
