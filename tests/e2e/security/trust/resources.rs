//! The shared resources that `deploy/docs/security.md` lists, and a benchmark that attacks each of them in turn.
//!
//! A new limit or queue that sites share needs a row on that page, and an attack in [`ROWS`].

mod attacks;
mod stage;

use std::time::{Duration, Instant};
use std::{fmt, thread};

use stage::{Attack, BUDGET, CACHED_PAGES, Role, Stage};
use support::{promise, repository};

use super::promises::{PAGE, tests_in};

const BOTH: &[Role] = &[Role::Backend, Role::Visitor];
/// For a resource that only a member of the cluster can use.
const BACKEND: &[Role] = &[Role::Backend];
/// For a resource that a backend with `--domain` reaches only as any visitor does.
const VISITOR: &[Role] = &[Role::Visitor];

/// Runs an attack, and describes its effect. Panics if it had none, or if the shop was refused the resource.
type Run = fn(&Attack<'_>) -> String;

/// The first cell of each row of the page, with the positions from which the resource can be attacked, and the attack.
const ROWS: &[(&str, &[Role], Run)] = &[
    ("compression", BOTH, attacks::compression),
    ("TLS handshakes", BOTH, attacks::handshakes),
    ("encryption, relays", BOTH, attacks::relays),
    ("cache hits", BOTH, attacks::cache_hits),
    ("HTTP/2 streams", BOTH, attacks::streams),
    ("password checks", BOTH, attacks::passwords),
    ("login server", BOTH, attacks::login_server),
    ("cached responses", BOTH, attacks::cache),
    ("counters of clients", BOTH, attacks::counters),
    ("connections", BOTH, attacks::connections),
    ("idle backend connections", BACKEND, attacks::idle_connections),
    ("memory", BOTH, attacks::memory),
    ("temporary files", BOTH, attacks::temporary_files),
    ("reports", BOTH, attacks::reports),
    ("UDP flows", VISITOR, attacks::udp_flows),
    ("connections to port 7377", VISITOR, attacks::gossip_port),
    ("listen ports", BACKEND, attacks::listen_ports),
    ("routes", BACKEND, attacks::routes),
    ("certificate orders", BACKEND, attacks::certificates),
    ("internal connections", BACKEND, attacks::internal_connections),
    ("invitations", BACKEND, attacks::invitations),
    ("members", BACKEND, attacks::members),
];

/// The time between two visits to the shop.
const VISIT_INTERVAL: Duration = Duration::from_millis(15);
const VISITS_MAX: u32 = 2000;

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
    let mut listed = Vec::new();

    for row in table() {
        let [resource, limit, share, test] = row[..] else { panic!("{row:?} does not have four cells") };
        assert!(!limit.is_empty() && !share.is_empty(), "{resource} lacks a limit or a share");
        assert!(tests.iter().any(|name| name == test.trim_matches('`')), "`tests/run` has no test {test}");
        listed.push(resource);
    }

    let attacked: Vec<&str> = ROWS.iter().map(|(resource, ..)| *resource).collect();
    assert_eq!(listed, attacked, "each row of the page needs an attack in ROWS");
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
        write!(out, "{name:40} {p99:8.1} {failed_visits:6} {cached_pages:6} {memory:5} {cpu_percent:5.0}  {effect}")
    }
}

/// Set `SCRIMP_TEST_RESOURCE` to attack only the resources whose names contain it.
#[test]
#[ignore = "benchmark: attacks each shared resource for 4 s"]
fn attack_on_any_shared_resource_spares_another_site() {
    support::require::sandbox();
    let stage = Stage::start();
    let wanted = std::env::var("SCRIMP_TEST_RESOURCE").unwrap_or_default();

    let mut outcomes = Vec::new();
    for (resource, roles, run) in ROWS.iter().filter(|(resource, ..)| resource.contains(&wanted)) {
        outcomes.extend(roles.iter().map(|role| Outcome::measure(&stage, resource, *role, *run)));
    }
    assert!(!outcomes.is_empty(), "no resource has {wanted:?} in its name");

    // The allocator has an overhead, and the worker keeps some buffers. The tests of the budget allow the same margin.
    let memory_max = BUDGET / 4 * 5 + (10 << 20);
    for Outcome { name, p99, memory, .. } in &outcomes {
        promise::at_most(&format!("p99 of another site: {name}"), p99.as_secs_f64() * 1000.0, 50.0, "ms");
        promise::at_most(&format!("growth of memory: {name}"), *memory as f64 / 1e6, memory_max as f64 / 1e6, "MB");
    }

    println!("\n{:40} {:>8} {:>6} {:>6} {:>5} {:>5}  effect", "attack", "p99 ms", "failed", "cached", "MiB", "CPU %");
    for outcome in &outcomes {
        println!("{outcome}");
    }

    let harmful: Vec<&str> = outcomes.iter().filter(|outcome| !outcome.is_harmless()).map(|bad| &*bad.name).collect();
    assert!(harmful.is_empty(), "these attacks have harmed the shop, or had no effect: {harmful:?}");
}
