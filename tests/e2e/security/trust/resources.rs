//! The shared resources that `deploy/docs/security.md` lists, and a benchmark that attacks each of them in turn.
//!
//! A new limit or queue that sites share needs a row on that page, and two attacks in [`ROWS`].

mod attacks;
mod gossip;
mod offers;
mod stage;

use std::time::{Duration, Instant};
use std::{fmt, thread};

use stage::{Attack, BUDGET, CACHED_PAGES, Role, Stage};
use support::{promise, repository};

use super::promises::{PAGE, tests_in};

/// Runs an attack, and describes its effect. Panics if it had none, or if the shop was refused the resource.
type Run = fn(&Attack<'_>) -> String;

/// The first cell of each row of the page, with the attack of a backend and that of a visitor. An attacker that has no
/// way to use the resource makes the nearest attempt, and must gain nothing.
const ROWS: &[(&str, Run, Run)] = &[
    ("compression", attacks::compression, attacks::compression),
    ("TLS handshakes", attacks::handshakes, attacks::handshakes),
    ("encryption, relays", attacks::relays, attacks::relays),
    ("cache hits", attacks::cache_hits, attacks::cache_hits),
    ("HTTP/2 streams", attacks::streams, attacks::streams),
    ("password checks", attacks::passwords, attacks::passwords),
    ("login server", attacks::login_server, attacks::login_server),
    ("cached responses", attacks::cache, attacks::cache),
    ("counters of clients", attacks::counters, attacks::counters),
    ("connections", attacks::connections, attacks::connections),
    ("memory", attacks::memory, attacks::memory),
    ("temporary files", attacks::temporary_files, attacks::temporary_files),
    ("reports", attacks::reports, attacks::reports),
    ("UDP flows", offers::udp_apps, attacks::udp_flows),
    ("connections to port 7377", gossip::connections_of_a_member, gossip::connections_of_a_stranger),
    ("idle backend connections", attacks::idle_connections_of_many_apps, attacks::idle_connections_of_one_app),
    ("listen ports", offers::listen_ports, offers::unknown_ports),
    ("routes", offers::routes, offers::unknown_routes),
    ("certificate orders", offers::certificates, offers::unknown_server_names),
    ("internal connections", gossip::internal_connections, gossip::internal_connections_without_a_key),
    ("invitations", gossip::stolen_invitation, gossip::forged_invitation),
    ("members", gossip::invented_members, gossip::members_without_a_key),
];

/// The first row whose memory `lb.limits.memory` does not count. This one and each later one have limits of their own,
/// which add up: 512 internal connections alone take over 10 MB. So each gets a new balancer, which must stay within the
/// budget too. The earlier rows share one balancer, because the budget is for all of them together.
const FIRST_ROW_OUTSIDE_BUDGET: &str = "connections to port 7377";

/// The time between two visits to the shop.
const VISIT_INTERVAL: Duration = Duration::from_millis(15);
const VISITS_MAX: u32 = 8000;

/// Returns the cells of each row of the page's table of shared resources.
fn table() -> Vec<Vec<&'static str>> {
    let (_, section) = PAGE.split_once("## Shared resources").unwrap();
    let lines = section.lines().skip_while(|line| !line.starts_with("|---")).skip(1);
    let cells = |line: &'static str| line.trim_matches('|').split('|').map(str::trim).collect();
    lines.take_while(|line| line.starts_with('|')).map(cells).collect()
}

#[test]
fn each_shared_resource_has_a_limit_a_share_a_test_and_an_attack() {
    let tests = [tests_in(&repository("src")), tests_in(&repository("tests"))].concat();

    for row in table() {
        let [resource, limit, share, test] = row[..] else { panic!("{row:?} does not have four cells") };
        assert!(!limit.is_empty() && !share.is_empty(), "{resource} lacks a limit or a share");
        assert!(tests.iter().any(|name| name == test.trim_matches('`')), "`tests/run` has no test {test}");
    }
    assert_each_row_is_attacked();
}

fn assert_each_row_is_attacked() {
    let listed: Vec<&str> = table().iter().map(|row| row[0]).collect();
    let attacked: Vec<&str> = ROWS.iter().map(|(resource, ..)| *resource).collect();
    assert_eq!(listed, attacked, "each row of the page needs the attacks of a backend and of a visitor in ROWS");
}

/// The consequences of one attack for the shop and the balancer.
struct Outcome {
    name: String,
    /// The 99th percentile of the duration of the shop's visits.
    p99: Duration,
    failed_visits: usize,
    cached_pages: usize,
    /// The growth of the balancer's resident memory at its peak, in bytes.
    memory: u64,
    /// The balancer's CPU time during the attack, in percent of one core.
    cpu_percent: f64,
    /// `None` if the attack has panicked.
    effect: Option<String>,
}

impl Outcome {
    fn measure(stage: &Stage, resource: &str, role: Role, run: Run) -> Self {
        stage.prepare();
        let cpu_before = stage.lb.cpu_time();
        let began = Instant::now();

        let (mut visits, effect) = thread::scope(|scope| {
            let attack = scope.spawn(|| stage::in_background(|| run(&Attack::new(stage, role))));

            // Each visit begins on time and counts from then, even if earlier ones still wait.
            let mut visits = Vec::new();
            for number in (0..VISITS_MAX).take_while(|_| !attack.is_finished()) {
                let due = began + VISIT_INTERVAL * number;
                thread::sleep(due.saturating_duration_since(Instant::now()));
                visits.push(scope.spawn(move || (stage.visit(), due.elapsed())));
            }

            let visits: Vec<(bool, Duration)> = visits.into_iter().map(|visit| visit.join().unwrap()).collect();
            (visits, attack.join().ok())
        });
        visits.sort_by_key(|(_, took)| *took);

        let cpu = stage.lb.cpu_time().saturating_sub(cpu_before);
        Self {
            name: format!("{resource}, as a {role}"),
            p99: visits.get(visits.len() * 99 / 100).map_or(Duration::ZERO, |(_, took)| *took),
            failed_visits: visits.iter().filter(|(has_succeeded, _)| !has_succeeded).count(),
            cpu_percent: 100.0 * cpu.div_duration_f64(began.elapsed()),
            memory: stage.memory_growth(),
            cached_pages: stage.cached_pages(),
            effect,
        }
    }

    /// Whether the attack had its effect, and the shop has lost neither a request nor a cached page.
    fn is_harmless(&self) -> bool {
        self.effect.is_some() && self.failed_visits == 0 && self.cached_pages == CACHED_PAGES
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, failed_visits, cached_pages, cpu_percent, .. } = self;
        let p99 = self.p99.as_secs_f64() * 1000.0;
        let memory = self.memory >> 20;
        let effect = self.effect.as_deref().unwrap_or("FAILED");
        write!(out, "{name:42} {p99:8.1} {failed_visits:6} {cached_pages:6} {memory:5} {cpu_percent:5.0}  {effect}")
    }
}

/// Set `SCRIMP_TEST_RESOURCE` to attack only the resources whose names contain it. A `|` separates alternatives.
#[test]
#[ignore = "benchmark: attacks each shared resource for 4 s"]
fn attack_on_any_shared_resource_spares_another_site() {
    support::require::sandbox();
    assert_each_row_is_attacked();
    let wanted = std::env::var("SCRIMP_TEST_RESOURCE").unwrap_or_default();
    let is_wanted = |resource: &str| wanted.split('|').any(|part| resource.contains(part));

    let first_outside = ROWS.iter().position(|(resource, ..)| *resource == FIRST_ROW_OUTSIDE_BUDGET).unwrap();
    let (inside, outside) = ROWS.split_at(first_outside);

    let mut outcomes = Vec::new();
    for rows in [inside].into_iter().chain(outside.chunks(1)) {
        let mut stage = None;
        for (resource, as_backend, as_visitor) in rows.iter().filter(|(resource, ..)| is_wanted(resource)) {
            let stage = stage.get_or_insert_with(Stage::start);
            outcomes.push(Outcome::measure(stage, resource, Role::Backend, *as_backend));
            outcomes.push(Outcome::measure(stage, resource, Role::Visitor, *as_visitor));
        }
    }
    assert!(!outcomes.is_empty(), "no resource has {wanted:?} in its name");

    // The allocator has an overhead, and the worker keeps some buffers. The tests of the budget allow the same margin.
    let memory_max = BUDGET / 4 * 5 + (10 << 20);
    for Outcome { name, p99, memory, .. } in &outcomes {
        promise::at_most(&format!("p99 of another site: {name}"), p99.as_secs_f64() * 1000.0, 50.0, "ms");
        promise::at_most(&format!("growth of memory: {name}"), *memory as f64 / 1e6, memory_max as f64 / 1e6, "MB");
    }

    println!("\n{:42} {:>8} {:>6} {:>6} {:>5} {:>5}  effect", "attack", "p99 ms", "failed", "cached", "MiB", "CPU %");
    for outcome in &outcomes {
        println!("{outcome}");
    }

    let harmful: Vec<&str> = outcomes.iter().filter(|outcome| !outcome.is_harmless()).map(|bad| &*bad.name).collect();
    assert!(harmful.is_empty(), "these attacks have harmed the shop, or had no effect: {harmful:?}");
}
