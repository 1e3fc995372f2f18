//! A seeded simulation of outlier detection, with real pools and policies and a simulated clock.

use std::collections::VecDeque;

use super::*;
use crate::balance::Cookie;
use crate::outlier::{Detector, INTERVAL};
use crate::smoke::SmokeFailure;

const POLICIES: [PolicyName; 5] = [
    PolicyName::RoundRobin,
    PolicyName::Random,
    PolicyName::LeastConnections,
    PolicyName::TwoChoices,
    PolicyName::Hash,
];
/// The client that asks for the broken page. The other clients have the numbers from 1.
const STRANGER: u32 = 0;

/// The client of a request, and whether it asks for a page that fails on every backend.
type Visit = (u32, bool);

/// A balancer with its backends and clients. Backends are numbered from 0.
struct Site {
    nodes: Vec<Node>,
    inputs: PoolInputs,
    pools: Pools,
    detector: Detector,
    now: Instant,
    /// Requests a second.
    rate: u32,
    /// Returns the visit with a number.
    visit: Box<dyn Fn(u32) -> Visit>,
    sent: u32,
    /// The share of other requests that each backend fails.
    failing: Vec<f64>,
    /// How long an error takes, and the requests that wait for one.
    error_delay: Duration,
    waiting: VecDeque<(Instant, Lease, IpAddr)>,
    /// The cookie of each client, with the policy `cookie`.
    cookies: HashMap<u32, Cookie>,
    seen: Seen,
}

/// The results of a run.
#[derive(Debug, Default)]
struct Seen {
    /// The requests of each backend.
    requests: Vec<u32>,
    /// The errors for pages that are not broken.
    errors: u32,
    /// The backends that each client but the stranger has used.
    used: BTreeMap<u32, BTreeSet<usize>>,
    ejected_max: usize,
    had_outlier: bool,
    had_alarm: bool,
}

impl Seen {
    fn error_share(&self) -> f64 {
        f64::from(self.errors) / f64::from(self.requests.iter().sum::<u32>())
    }
}

fn address_of(client: u32) -> IpAddr {
    IpAddr::from((0x0909_0000 + client).to_be_bytes())
}

fn index_of(backend: &Backend) -> usize {
    backend.node.0 as usize - 1
}

impl Site {
    /// Creates a site with 12 clients that ask for good pages.
    fn new(backends: u8, policy: PolicyName, rate: u32, seed: u64) -> Self {
        println!("{backends} backends, {policy:?}, {rate} requests a second, seed {seed}");
        fastrand::seed(seed);
        let mut site = Self {
            nodes: (1..=backends).map(|id| node(id, &[app("a", &[], "/")])).collect(),
            inputs: PoolInputs {
                settings: PoolSettings { policy, ..PoolSettings::default() },
                ..PoolInputs::default()
            },
            pools: Pools::default(),
            detector: Detector::new(fastrand::u64(..)),
            now: Instant::now(),
            rate,
            visit: Box::new(|_| (fastrand::u32(1..=12), false)),
            sent: 0,
            failing: vec![0.0; backends.into()],
            error_delay: Duration::ZERO,
            waiting: VecDeque::new(),
            cookies: HashMap::new(),
            seen: Seen { requests: vec![0; backends.into()], ..Seen::default() },
        };
        site.compute_pools();
        site
    }

    fn compute_pools(&mut self) {
        self.pools = next_at(&self.pools, &self.nodes, &self.inputs, self.now);
    }

    fn pool(&self) -> &Pool {
        &self.pools.routes[0].pool
    }

    fn ejected(&self) -> Vec<usize> {
        self.pool().ejection.ejected.iter().map(|backend| index_of(backend)).collect()
    }

    fn is_named(&self) -> bool {
        !self.pools.findings.failing_apps.is_empty()
    }

    /// Returns the backend of a client with the policy `hash`.
    fn sticky_backend(&self, client: u32) -> usize {
        index_of(self.pool().pick(address_of(client), &[]).unwrap().backend())
    }

    fn request(&mut self) {
        let (client, is_page_broken) = (self.visit)(self.sent);
        self.sent += 1;
        let cookie = self.cookies.get(&client).copied();
        let (lease, is_new) = match self.pool().balancer.has_cookies() {
            true => self.pool().pick_with_cookie(address_of(client), cookie, &[]).unwrap(),
            false => (self.pool().pick(address_of(client), &[]).unwrap(), false),
        };
        self.cookies.extend(lease.backend().cookie.filter(|_| is_new).map(|cookie| (client, cookie)));
        let at = index_of(lease.backend());
        let fails = !is_page_broken && fastrand::f64() < self.failing[at];
        self.seen.requests[at] += 1;
        self.seen.errors += u32::from(fails);
        if client != STRANGER && self.rate < 1000 {
            self.seen.used.entry(client).or_default().insert(at);
        }
        if fails && !self.error_delay.is_zero() {
            self.waiting.push_back((self.now + self.error_delay, lease, address_of(client)));
        } else {
            lease.record_outcome(address_of(client), fails || is_page_broken, self.now);
        }
    }

    /// Simulates one interval of the detector.
    fn step(&mut self) {
        (0..self.rate / 2).for_each(|_| self.request());
        self.now += INTERVAL;
        while self.waiting.front().is_some_and(|(due, ..)| *due <= self.now) {
            let (_, lease, client) = self.waiting.pop_front().unwrap();
            lease.record_outcome(client, true, self.now);
        }
        let findings = Arc::new(self.detector.update(&self.pools, self.now));
        if findings != self.inputs.findings || self.pools.recheck_at.is_some_and(|at| at <= self.now) {
            self.inputs.findings = findings;
            self.compute_pools();
        }
        self.seen.ejected_max = self.seen.ejected_max.max(self.ejected().len());
        self.seen.had_outlier |= !self.pools.findings.outliers.is_empty();
        self.seen.had_alarm |= self.is_named();
    }

    fn run(&mut self, seconds: u32) -> &Seen {
        self.seen = Seen { requests: vec![0; self.nodes.len()], ..Seen::default() };
        (0..seconds * 2).for_each(|_| self.step());
        &self.seen
    }

    /// Runs until `condition` holds, which must happen within `seconds`.
    #[track_caller]
    fn until(&mut self, seconds: u32, condition: impl Fn(&Self) -> bool) {
        let start = self.now;
        while !condition(self) {
            assert!(self.now - start < Duration::from_secs(seconds.into()), "too late: {:?}", self.pools.findings);
            self.step();
        }
        println!("  after {:?}", self.now - start);
    }
}

/// Returns a site for each number of backends and each seed.
fn sites(policy: PolicyName, rate: u32, seeds: u64) -> impl Iterator<Item = Site> {
    [2, 3, 10]
        .into_iter()
        .flat_map(move |count| crate::testing::seeds(seeds).map(move |seed| Site::new(count, policy, rate, seed)))
}

#[test]
fn broken_backend_is_ejected_tried_and_readmitted() {
    for (policy, rate) in POLICIES.into_iter().flat_map(|policy| [(policy, 10), (policy, 100)]) {
        for mut site in sites(policy, rate, 3) {
            site.run(10);
            let broken = if policy == PolicyName::Hash { site.sticky_backend(1) } else { 1 };
            site.failing[broken] = 1.0;
            // With `hash`, only the backend's own clients take part: at least one in 12.
            let seconds = if policy == PolicyName::Hash && rate == 10 { 60 } else { 10 };
            site.until(seconds, |site| site.ejected() == [broken]);
            assert!(!site.seen.had_alarm, "the application works elsewhere");
            for _ in 0..6 {
                assert!(site.run(10).error_share() <= 0.02 && site.ejected() == [broken], "{:?}", site.seen);
            }
            site.failing[broken] = 0.0;
            site.until(45, |site| site.ejected().is_empty());
            assert!(!site.run(20).had_outlier);
        }
    }
}

#[test]
fn rule_holds_at_ten_thousand_requests_a_second() {
    for backends in [2, 10] {
        let mut site = Site::new(backends, PolicyName::RoundRobin, 10_000, 1);
        site.run(2);
        site.failing[1] = 1.0;
        site.until(3, |site| site.ejected() == [1]);
        assert_eq!(site.run(6).errors, 1, "a trial costs one request");
        site.failing[1] = 0.0;
        site.until(15, |site| site.ejected().is_empty());
        let count = u32::from(backends);
        site.visit = Box::new(move |number| (1, number.is_multiple_of(count)));
        assert!(!site.run(8).had_outlier);
    }
}

#[test]
fn one_client_or_countless_clients_suffice() {
    let visits: [fn(u32) -> Visit; 2] = [|_| (1, false), |_| (fastrand::u32(1..1 << 20), false)];
    for visit in visits {
        for (mut site, seconds) in sites(PolicyName::RoundRobin, 10, 5)
            .map(|site| (site, 10))
            .chain(sites(PolicyName::Hash, 100, 3).map(|site| (site, 15)))
        {
            site.visit = Box::new(visit);
            site.run(10);
            let broken = site.sticky_backend(1);
            site.failing[broken] = 1.0;
            site.until(seconds, |site| site.ejected() == [broken]);
        }
    }
}

#[test]
fn backend_that_fails_a_part_is_ejected() {
    for (share, seconds) in [(0.3, 40), (0.5, 20)] {
        for mut site in sites(PolicyName::RoundRobin, 100, 3) {
            site.failing[0] = share;
            site.until(seconds, |site| site.ejected() == [0]);
            assert!(site.run(120).error_share() <= 0.01, "{:?}", site.seen);
        }
    }
}

#[test]
fn backend_whose_errors_are_slow_is_ejected() {
    for mut site in sites(PolicyName::RoundRobin, 20, 3) {
        (site.failing[0], site.error_delay) = (1.0, Duration::from_secs(30));
        site.until(100, |site| site.ejected() == [0]);
        assert!(site.run(120).error_share() <= 0.01, "{:?}", site.seen);
    }
}

#[test]
fn rare_errors_are_no_finding() {
    for mut site in POLICIES.into_iter().flat_map(|policy| sites(policy, 20, 1)) {
        site.failing.fill(0.03);
        let seen = site.run(300);
        assert!(!seen.had_outlier && !seen.had_alarm);
    }
}

#[test]
fn page_that_fails_everywhere_leaves_the_shares_equal() {
    let visits: [fn(u32) -> Visit; 3] = [
        |_| (1, fastrand::u8(..5) > 0),
        |number| (1, !number.is_multiple_of(5)),
        |_| if fastrand::u8(..5) > 0 { (STRANGER, true) } else { (fastrand::u32(1..=12), false) },
    ];
    for (visit, rate) in visits.into_iter().flat_map(|visit| [(visit, 10), (visit, 100)]) {
        for mut site in sites(PolicyName::RoundRobin, rate, 2) {
            site.visit = Box::new(visit);
            let even = f64::from(rate * 120) / site.nodes.len() as f64;
            let seen = site.run(120);
            let is_even = |count: &u32| (f64::from(*count) - even).abs() <= even * 0.1;
            assert!(!seen.had_outlier && seen.requests.iter().all(is_even), "{:?}", seen.requests);
        }
    }
}

#[test]
fn pattern_that_resonates_with_round_robin_ejects_nothing() {
    for rate in [10, 100] {
        for mut site in sites(PolicyName::RoundRobin, rate, 5) {
            // The client is alone, so that it has all votes and knows each turn.
            let count = site.nodes.len() as u32;
            site.visit = Box::new(move |number| (STRANGER, number.is_multiple_of(count)));
            assert!(!site.run(200).had_outlier);
        }
    }
}

#[test]
fn clients_with_cookies_leave_a_broken_backend_for_good() {
    for mut site in sites(PolicyName::Cookie, 100, 3) {
        // The address of no client leads to the machine of its cookie.
        let (broken, other) = (site.sticky_backend(1), usize::from(site.sticky_backend(1) == 0));
        let [broken_cookie, other_cookie] = [broken, other].map(|at| site.pool().backends[at].cookie.unwrap());
        for client in 1..=12 {
            site.cookies
                .insert(client, if site.sticky_backend(client) == broken { other_cookie } else { broken_cookie });
        }
        site.run(10);
        site.failing[broken] = 1.0;
        site.until(10, |site| site.ejected() == [broken]);
        assert_eq!(site.run(5).errors, 0);
        site.failing[broken] = 0.0;
        site.visit = Box::new(|number| (100 + number / 5, false));
        site.until(45, |site| site.ejected().is_empty());
        assert!((1..=12).all(|client| site.cookies[&client] != broken_cookie));
    }
}

#[test]
fn stranger_moves_no_sticky_session() {
    for (rate, strangers_in_10) in [(10, 5), (10, 9), (200, 9), (200, 10)] {
        for mut site in sites(PolicyName::Hash, rate, 2).chain(sites(PolicyName::Cookie, rate, 1)) {
            site.visit = Box::new(move |_| match fastrand::u8(..10) < strangers_in_10 {
                true => (STRANGER, true),
                false => (fastrand::u32(1..=12), false),
            });
            let seen = site.run(60);
            assert!(!seen.had_outlier && seen.used.values().all(|used| used.len() == 1), "{seen:?}");
        }
    }
}

#[test]
fn stranger_neither_hides_a_broken_backend_nor_keeps_it_out() {
    for mut site in sites(PolicyName::RoundRobin, 100, 3) {
        site.visit = Box::new(|_| if fastrand::bool() { (STRANGER, true) } else { (fastrand::u32(1..=12), false) });
        site.failing[0] = 1.0;
        site.until(30, |site| site.ejected() == [0]);
        assert!(site.run(60).error_share() <= 0.01 && site.ejected() == [0], "{:?}", site.seen);
        site.failing[0] = 0.0;
        site.until(30, |site| site.ejected().is_empty());
    }
}

#[test]
fn stranger_raises_no_alarm_on_a_site_with_visitors() {
    for backends in [1, 3] {
        let mut site = Site::new(backends, PolicyName::RoundRobin, 10, 1);
        site.run(1);
        // One visitor comes every 20 minutes.
        site.visit = Box::new(|number| if number.is_multiple_of(12_000) { (1, false) } else { (STRANGER, true) });
        let seen = site.run(2 * 3600);
        assert!(!seen.had_alarm && !seen.had_outlier);
    }
}

#[test]
fn application_is_named_if_all_backends_fail() {
    for (policy, clients) in [(PolicyName::RoundRobin, 3), (PolicyName::RoundRobin, 50), (PolicyName::Hash, 3)] {
        for mut site in [1, 2, 3, 10].map(|backends| Site::new(backends, policy, 10, 1)) {
            site.visit = Box::new(move |_| (fastrand::u32(1..=clients), false));
            site.run(10);
            site.failing.fill(1.0);
            site.until(8, Site::is_named);
            for _ in 0..30 {
                assert!(!site.run(2).had_outlier && site.is_named());
            }
            site.failing.fill(0.0);
            site.until(20, |site| !site.is_named());
        }
    }
}

#[test]
fn other_site_with_the_same_name_hides_no_failure() {
    let mut site = Site::new(1, PolicyName::RoundRobin, 10, 1);
    site.nodes.push(Node { domains: Some(&["evil.com"]), ..node(2, &[app("a", &["evil.com"], "/")]) });
    site.compute_pools();
    site.failing.fill(1.0);
    for _ in 0..20 {
        for client in 100..200 {
            let lease = found(&site.pools, "evil.com", "/").unwrap().pick(address_of(client), &[]).unwrap();
            lease.record_outcome(address_of(client), false, site.now);
        }
        site.step();
    }
    assert!(site.is_named());
}

#[test]
fn application_is_named_if_most_backends_fail() {
    for rate in [10, 100] {
        let mut site = Site::new(10, PolicyName::RoundRobin, rate, 1);
        site.run(10);
        site.failing[1..].fill(1.0);
        site.until(8, Site::is_named);
    }
}

/// Simulates `seconds` with smoke tests, which fail at the backends in `broken`. Returns the number of tests at each one.
fn run_smoke_tests(site: &mut Site, seconds: u32, broken: &[usize]) -> Vec<u32> {
    let mut counts = vec![0; site.nodes.len()];
    for _ in 0..seconds * 2 {
        for key in site.detector.smoke_tests.start_due(&site.pools, site.now) {
            let at = site.pools.endpoints[&key].node.0 as usize - 1;
            let failure = SmokeFailure {
                path: "/".to_owned(),
                reason: "answers 500".to_owned(),
                was_sent: true,
                is_timeout: false,
            };
            let failures = Vec::from_iter(broken.contains(&at).then_some(failure));
            site.detector.smoke_tests.record(&key, failures, site.now + INTERVAL / 2);
            counts[at] += 1;
        }
        site.step();
    }
    counts
}

#[test]
fn one_error_starts_smoke_tests_which_decide() {
    let mut site = Site::new(3, PolicyName::RoundRobin, 0, 1);
    assert_eq!(run_smoke_tests(&mut site, 600, &[0]), [0, 0, 0]);
    site.failing[0] = 1.0;
    (0..3).for_each(|_| site.request());
    assert_eq!(run_smoke_tests(&mut site, 5, &[0]), [1, 1, 1]);
    assert_eq!(site.ejected(), [0; 0]);
    assert_eq!(run_smoke_tests(&mut site, 10, &[0]), [2, 0, 0]);
    assert!(site.ejected() == [0] && !site.is_named());

    (site.rate, site.failing[1]) = (2, 1.0);
    run_smoke_tests(&mut site, 15, &[0, 1]);
    assert!(site.ejected() == [0] && site.pools.findings.outliers.len() == 2, "at most half are ejected");
    site.failing[2] = 1.0;
    run_smoke_tests(&mut site, 15, &[0, 1, 2]);
    assert!(site.ejected().is_empty() && site.is_named());

    (site.rate, site.nodes[0].apps[0].0.port) = (0, port(8081));
    site.compute_pools();
    assert_eq!(run_smoke_tests(&mut site, 10, &[0, 1, 2])[0], 2, "a deploy ends no failure");

    site.failing.fill(0.0);
    run_smoke_tests(&mut site, 30, &[]);
    assert!(site.pools.findings.outliers.is_empty() && !site.is_named());
    assert_eq!(run_smoke_tests(&mut site, 600, &[]), [0, 0, 0]);
}

#[test]
fn flood_of_errors_starts_one_smoke_test_in_5_s() {
    let mut site = Site::new(2, PolicyName::RoundRobin, 200, 1);
    site.visit = Box::new(|number| (number % 100, true));
    assert_eq!(run_smoke_tests(&mut site, 60, &[]), [12, 12]);
    assert!(!site.seen.had_outlier);
}

#[test]
fn route_in_maintenance_outlasts_its_node_until_that_is_removed() {
    let mut site = Site::new(1, PolicyName::RoundRobin, 0, 1);
    let (app, state) = &mut site.nodes[0].apps[0];
    (app.settings_mut().stays_drained, *state) = (true, AppState::Draining);
    site.compute_pools();
    let name = site.pools.routes[0].nodes.first().unwrap().clone();
    site.nodes.clear();
    for hours in [0, 24] {
        site.now += Duration::from_hours(hours);
        site.compute_pools();
        assert!(site.pool().is_in_maintenance());
    }
    site.inputs.removed.insert(name);
    site.compute_pools();
    site.now += Duration::from_mins(1);
    site.compute_pools();
    assert!(site.pools.routes.is_empty());
}

#[test]
fn at_most_half_of_the_backends_are_ejected() {
    for mut site in sites(PolicyName::RoundRobin, 100, 2) {
        let count = site.nodes.len();
        let broken = count * 2 / 3;
        site.failing[..broken].fill(1.0);
        site.until(60, |site| site.pools.findings.outliers.len() == broken);
        assert_eq!(site.run(30).ejected_max, count / 2);
        site.failing.fill(1.0);
        site.until(10, |site| site.is_named() && site.pools.findings.outliers.is_empty());
    }
}

#[test]
fn ejected_backend_serves_when_it_is_the_last() {
    let mut site = Site::new(2, PolicyName::RoundRobin, 100, 1);
    site.failing[0] = 1.0;
    site.until(10, |site| site.ejected() == [0]);
    site.nodes[1].reach = Reach::Silent;
    site.compute_pools();
    assert_eq!(shown(site.pool()), "a 1");
}

#[test]
fn new_deployment_gets_a_fresh_start() {
    let deployments: [fn(&mut Site); 3] = [
        |site| site.nodes[0].apps[0].0.port = port(8081),
        |site| site.nodes[0].id = 77,
        |site| {
            site.nodes[0].apps[0].1 = AppState::Starting;
            site.compute_pools();
            site.nodes[0].apps[0].1 = AppState::Ready;
        },
    ];
    for deploy in deployments {
        let mut site = Site::new(3, PolicyName::RoundRobin, 100, 1);
        site.failing[0] = 1.0;
        site.until(10, |site| site.ejected() == [0]);
        deploy(&mut site);
        site.compute_pools();
        site.rate = 0;
        site.until(1, |site| site.pool().backends.len() == 3 && site.pools.findings.outliers.is_empty());
    }
}

#[test]
fn only_near_backend_is_ejected_if_it_fails() {
    let mut site = Site::new(3, PolicyName::Nearest, 100, 1);
    site.nodes.iter_mut().zip([1, 80, 83]).for_each(|(node, ms)| node.distance = Some(Duration::from_millis(ms)));
    site.compute_pools();
    site.run(10);
    assert_eq!(site.seen.requests, [980, 10, 10]);
    site.failing[0] = 1.0;
    site.until(20, |site| site.ejected() == [0]);
    assert!(site.pool().backends.iter().all(|backend| !backend.is_far));
}

#[test]
fn last_backend_that_fails_its_smoke_test_gives_way_to_a_backup() {
    let mut site = Site::new(2, PolicyName::RoundRobin, 10, 1);
    site.nodes[1].apps[0].0.settings_mut().priority = 1;
    site.compute_pools();
    site.failing[0] = 1.0;
    run_smoke_tests(&mut site, 15, &[0]);
    assert_eq!((site.ejected(), shown(site.pool())), (vec![0], "a 2".to_owned()));
}

/// Simulates a step of 5 s. The first backend gets `came` requests, and answers some quickly and some slowly. The second one has
/// no trouble. Returns whether the first one counts as flooded, and whether the application is named.
fn step(site: &mut Site, [came, quick, slow, turned_away]: [u32; 4]) -> (bool, bool) {
    let backends = site.pool().backends.clone();
    for (backend, [came, quick, slow]) in backends.iter().zip([[came, quick, slow], [20, 20, 0]]) {
        (0..came).for_each(|_| drop(Lease::new(Arc::clone(backend))));
        let wait = |number| if number < quick { Duration::ZERO } else { Duration::from_secs(3) };
        (0..quick + slow).for_each(|number| backend.load.record_response(200, site.now, wait(number)));
    }
    (0..turned_away).for_each(|_| backends[0].load.app().record_turned_away(site.now));
    site.now += Duration::from_secs(5);
    let is_named = !site.detector.update(&site.pools, site.now).overloaded.is_empty();
    assert!(!backends[1].load.is_flooded());
    (backends[0].load.is_flooded(), is_named)
}

#[test]
fn flood_is_told_from_a_hang_and_a_slow_release() {
    for (what, steps, expected) in [
        (
            "clients give up before the later responses",
            &[[100, 5, 25, 0], [100, 0, 0, 0], [100, 0, 0, 0], [100, 0, 0, 0]][..],
            (true, true),
        ),
        ("a short flood", &[[100, 5, 25, 0]; 3], (true, false)),
        ("the flood is over", &[[100, 5, 25, 0], [20, 0, 0, 0]], (false, false)),
        ("a hang", &[[100, 0, 0, 0]; 6], (false, false)),
        ("pages hang or are long polls, and files are served", &[[100, 30, 0, 0]; 6], (false, false)),
        ("a slow release", &[[20, 0, 5, 0]; 6], (false, true)),
        ("a limit that keeps it quick", &[[30, 30, 0, 30]; 6], (false, true)),
        ("a short time at the limit", &[[30, 30, 0, 30]; 5], (false, false)),
        ("few are turned away", &[[100, 100, 0, 12]; 6], (false, false)),
        ("a limit that is too high", &[[30, 0, 30, 100]; 6], (true, true)),
        ("streams have all connections", &[[0, 0, 0, 100]; 6], (false, true)),
    ] {
        let mut site = Site::new(2, PolicyName::RoundRobin, 0, 1);
        step(&mut site, [20, 20, 0, 0]);
        assert_eq!(steps.iter().map(|counts| step(&mut site, *counts)).last(), Some(expected), "{what}");
    }
}

#[test]
fn long_queue_that_does_not_grow_is_a_flood() {
    for (what, open, counts, expected) in [
        ("a crawler with 130 connections", 130, [50, 2, 48, 0], true),
        ("slow pages and a short queue", 20, [50, 0, 50, 0], false),
        ("long polls beside quick pages", 130, [50, 5, 45, 0], false),
        ("as many long polls as usual", 130, [20, 0, 20, 0], false),
    ] {
        let mut site = Site::new(2, PolicyName::RoundRobin, 0, 1);
        step(&mut site, [20, 20, 0, 0]);
        let _open: Vec<_> = (0..open).map(|_| Lease::new(Arc::clone(&site.pool().backends[0]))).collect();
        assert_eq!((0..6).map(|_| step(&mut site, counts)).last(), Some((expected, expected)), "{what}");
    }
}

/// Simulates a backend that needs `work` for each request, in order of arrival. `rates` are the requests a second before and
/// after `change`. Clients give up after 1.9 s. Returns how many of them did so while the machine did not count as flooded,
/// and whether the application is named in the end.
fn blamed_timeouts(work: [Duration; 2], rates: [u32; 2], change: Duration) -> (u32, bool) {
    const PATIENCE: Duration = Duration::from_millis(1900);
    let mut site = Site::new(1, PolicyName::RoundRobin, 0, 1);
    let (backend, mut open) = (Arc::clone(&site.pool().backends[0]), VecDeque::new());
    let [mut next_request, mut next_update, mut busy_until] = [Duration::ZERO; 3];
    let (mut blamed, mut is_named) = (0, false);
    for time in (0..45_000).map(Duration::from_millis) {
        let phase = usize::from(time >= change);
        if time >= next_request {
            next_request += Duration::from_secs(1) / rates[phase];
            busy_until = busy_until.max(time) + work[phase];
            open.push_back((time, busy_until, Lease::new(Arc::clone(&backend))));
        }
        match open.front() {
            Some((came, done, _)) if time >= *done => {
                backend.load.record_response(200, site.now + time, time.saturating_sub(*came));
                open.pop_front();
            }
            Some((came, ..)) if time >= *came + PATIENCE => {
                blamed += u32::from(!backend.load.is_flooded());
                open.pop_front();
            }
            _ => {}
        }
        if time >= next_update {
            next_update += INTERVAL;
            is_named = !site.detector.update(&site.pools, site.now + time).overloaded.is_empty();
        }
    }
    (blamed, is_named)
}

#[test]
fn flood_is_known_before_its_first_client_gives_up() {
    let [quick, slow, hang] = [50, 300, 300_000].map(Duration::from_millis);
    for change in (10_000..15_000).step_by(300).map(Duration::from_millis) {
        for rates in [[1, 60], [10, 60], [1, 200], [15, 200]] {
            assert_eq!(blamed_timeouts([quick; 2], rates, change), (0, true), "{rates:?} after {change:?}");
        }
        assert!(blamed_timeouts([quick, slow], [10, 10], change).0 > 250, "a slow release after {change:?}");
        assert!(blamed_timeouts([quick, slow * 2], [1, 5], change).0 > 0, "a few more visitors after {change:?}");
        assert!(blamed_timeouts([quick, hang], [1, 60], change).0 > 1600, "a hang in a flood after {change:?}");
    }
}

#[test]
fn flood_excuses_no_new_program_that_was_never_quick() {
    for (quick, regressions) in [(0, 3), (1, 0)] {
        let mut site = Site::new(2, PolicyName::RoundRobin, 0, 1);
        assert!(step(&mut site, [100, quick, 30, 0]).0);
        let [new, old] = [0, 1].map(|at| Arc::clone(&site.pool().backends[at]));
        new.load.comparison.set_old(Some(old));
        (1..=3).for_each(|client| Lease::new(Arc::clone(&new)).record_abandoned(address_of(client)));
        assert_eq!(new.load.comparison.uncompared().regressions(), regressions);
    }
}

#[test]
fn requests_that_were_served_quickly_after_a_lull_are_no_flood() {
    let mut site = Site::new(2, PolicyName::RoundRobin, 0, 1);
    let steps = [[1, 1, 0, 0], [10, 10, 0, 0], [10, 0, 3, 0]];
    assert_eq!(steps.map(|counts| step(&mut site, counts)), [(false, false); 3]);
}

#[test]
fn timeouts_eject_nothing_in_a_flood() {
    for (counts, outliers) in [([100, 30, 0, 0], 1), ([100, 0, 30, 0], 0)] {
        let mut site = Site::new(2, PolicyName::RoundRobin, 0, 1);
        for _ in 0..4 {
            step(&mut site, counts);
            Lease::new(Arc::clone(&site.pool().backends[0])).record_abandoned(address_of(1));
            for key in site.detector.smoke_tests.start_due(&site.pools, site.now) {
                let failure =
                    SmokeFailure { path: "/".to_owned(), reason: String::new(), was_sent: true, is_timeout: true };
                let failures = Vec::from_iter((site.pools.endpoints[&key].node.0 == 1).then_some(failure));
                site.detector.smoke_tests.record(&key, failures, site.now + INTERVAL);
            }
        }
        assert_eq!(site.detector.update(&site.pools, site.now).outliers.len(), outliers);
    }
}
