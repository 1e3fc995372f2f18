//! The fault campaign, in the manner of Jepsen: random faults and planned work overlap, while clients use a real cluster.
//!
//! `tests/run faults 17` runs the history of one seed, and `tests/run faults 1-200` runs many side by side. The logs of a
//! history that fails stay in `target/faults`. A seed fixes the steps and their times, but not the timing of the processes.
//! To study a rare failure, repeat its seed: `SCRIMP_TEST_LOG=debug tests/run faults 17,17,17,17` keeps detailed logs of all runs.
//!
//! | module | has | a new feature adds |
//! |---|---|---|
//! | `history` | the steps of a seed, and shrinking | its faults and commands |
//! | `world` | the machines and the services around them | its settings |
//! | `nemesis` | the effect of each step | |
//! | `program`, `clients` | the applications and their traffic | its requests |
//! | `checks` | the invariants | its promises |

mod checks;
mod clients;
mod history;
mod nemesis;
mod program;
mod services;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{env, thread};

use checks::{Invariant, Violation};
use clients::{App, Clients, Exchange, Protocol};
use history::{Action, Fault, History, Host, Step};
use services::Bucket;
use support::promise;
use world::World;

/// Number of histories that run at once for each core. Three keep a 2 GHz Xeon up to 98 % busy. Nodes can then wait
/// seconds for a CPU, and miss their deadlines.
const HISTORIES_PER_CORE: usize = 2;

/// The result of one history.
#[derive(Default)]
struct Outcome {
    exchanges: Vec<Exchange>,
    violations: Vec<Violation>,
}

impl Outcome {
    fn broken(&self) -> BTreeSet<Invariant> {
        self.violations.iter().map(|violation| violation.invariant).collect()
    }
}

/// Runs a history, and prints its result. `tamper` runs before the first step.
fn run(history: &History, bucket: &Bucket, tamper: impl FnOnce(&World)) -> Outcome {
    let world = World::start(history, bucket);
    let clients = Clients::start(&world);
    let mut violations = checks::wait_healed(&world, &clients, checks::START_TIME);
    let began = Instant::now();
    if violations.is_empty() {
        tamper(&world);
        thread::scope(|scope| {
            let steps = scope.spawn(|| nemesis::run(&world, began));
            if history.has_only_load() {
                violations.extend(checks::watch_records(&world, || steps.is_finished()));
            }
            violations.extend(steps.join().unwrap());
        });
        violations.extend(checks::wait_healed(&world, &clients, checks::HEALING_TIME));
    }
    let exchanges = clients.stop();
    violations.extend(checks::wait_recoveries(&world));
    violations.extend(checks::check_traffic(&world, &exchanges, began));
    violations.extend(checks::check_logs(&world));
    if violations.is_empty() {
        println!("seed {} holds: {} steps, {} requests", history.seed, history.steps.len(), exchanges.len());
        if env::var_os(world::LOG_LEVEL).is_some() {
            world.save_logs(&history.to_string());
        }
    } else {
        let lines: String = violations.iter().map(|violation| format!("  {violation}\n")).collect();
        let report = format!("{history}{lines}");
        println!("FAILED {report}  the logs are in {}", world.save_logs(&report).display());
    }
    Outcome { exchanges, violations }
}

/// Runs histories in parallel, and returns their outcomes in the same order.
fn run_all(histories: &[History], bucket: &Bucket) -> Vec<Outcome> {
    let (open, outcomes) = (Mutex::new(histories.iter().enumerate()), Mutex::new(BTreeMap::new()));
    let next = || open.lock().unwrap().next();
    let work = || {
        while let Some((index, history)) = next() {
            let outcome = thread::scope(|scope| scope.spawn(|| run(history, bucket, |_| {})).join());
            let outcome = outcome.unwrap_or_else(|_| {
                println!("FAILED {history}  the test itself has panicked");
                Outcome { violations: vec![Invariant::NoPanic.broken("the test itself")], ..Outcome::default() }
            });
            outcomes.lock().unwrap().insert(index, outcome);
        }
    };
    thread::scope(|scope| {
        for _ in 0..histories.len().min(HISTORIES_PER_CORE * thread::available_parallelism().unwrap().get()) {
            scope.spawn(work);
            // Stagger the threads, because the start of a cluster takes the most CPU time.
            thread::sleep(Duration::from_secs(2));
        }
    });
    outcomes.into_inner().unwrap().into_values().collect()
}

fn print_totals(histories: &[History], outcomes: &[Outcome]) {
    fn count(names: impl Iterator<Item = String>) -> String {
        let mut counts = BTreeMap::<_, usize>::new();
        names.for_each(|name| *counts.entry(name).or_default() += 1);
        let each: Vec<_> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
        format!("{} ({})", counts.values().sum::<usize>(), each.join(", "))
    }
    let steps = || histories.iter().flat_map(|history| &history.steps);
    let exchanges = || outcomes.iter().flat_map(|outcome| &outcome.exchanges);
    println!("faults: {}", count(steps().filter(|step| step.is_fault()).map(Step::kind)));
    println!("planned steps: {}", count(steps().filter(|step| !step.is_fault()).map(Step::kind)));
    println!("requests: {}", count(exchanges().map(|exchange| format!("{:?}", exchange.protocol))));
    println!("requests that were served: {}", exchanges().filter(|exchange| exchange.is_served()).count());
}

/// Parses seeds such as `17`, `1-200` or `3,10-12`.
fn parse_seeds(text: &str) -> Vec<u64> {
    let number =
        |word: &str| word.parse::<u64>().unwrap_or_else(|_| panic!("{text}: write seeds like 17, 1-200 or 3,10-12"));
    let ranges = text.split(',').map(|part| part.split_once('-').unwrap_or((part, part)));
    ranges.flat_map(|(first, last)| number(first)..=number(last)).collect()
}

#[test]
#[ignore = "helper: `tests/run faults` runs it"]
fn campaign() {
    assert!(
        support::program().ends_with("/scrimp"),
        "name the program `scrimp`: the faults find its processes by name"
    );
    let first = u64::from(fastrand::u32(..));
    let seeds = env::var("SCRIMP_TEST_SEED").ok().filter(|seeds| !seeds.is_empty());
    let seeds = seeds.unwrap_or_else(|| format!("{first}-{}", first + 19));
    println!("seeds: {seeds}");
    let histories: Vec<_> = parse_seeds(&seeds).into_iter().map(History::random).collect();
    assert!(!histories.is_empty(), "{seeds} has no seed: write the lower number first");
    let bucket = Bucket::start();
    let outcomes = run_all(&histories, &bucket);
    print_totals(&histories, &outcomes);
    let failed: Vec<_> =
        histories.iter().zip(&outcomes).filter(|(_, outcome)| !outcome.violations.is_empty()).collect();
    let Some((history, outcome)) = failed.first() else { return };
    let seeds: Vec<_> = failed.iter().map(|(history, _)| history.seed.to_string()).collect();
    println!("these seeds have failed: {}. Shrinking the first one", seeds.join(","));
    let fails_alike = |other: &Outcome| !other.broken().is_disjoint(&outcome.broken());
    let shortest = history.shrink(|candidates| run_all(candidates, &bucket).iter().position(fails_alike));
    panic!("the shortest history that has failed is from {shortest}");
}

#[test]
#[ignore = "interop: needs root, nginx, pebble, Knot and SeaweedFS"]
fn short_histories_keep_the_invariants() {
    let histories = [6, 11, 19, 17].map(History::random);
    let kinds = histories.each_ref().map(|history| (history.has_nginx, history.is_planned()));
    assert_eq!(kinds, [(false, false), (true, false), (false, true), (true, false)]);
    assert!(histories[3].has_only_load());

    // Four clusters need almost two whole cores. They would miss their deadlines whenever a virtual machine gets less.
    let bucket = Bucket::start();
    let outcomes: Vec<_> = histories.chunks(2).flat_map(|pair| run_all(pair, &bucket)).collect();
    print_totals(&histories, &outcomes);
    let violations: Vec<_> = outcomes.iter().flat_map(|outcome| &outcome.violations).map(ToString::to_string).collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
#[ignore = "long: waits for each deadline of the campaign"]
fn sabotage_breaks_each_invariant() {
    let history = History { seed: 0, balancers: 2, has_nginx: false, steps: Vec::new() };
    assert_eq!(run(&history, &Bucket::start(), nemesis::sabotage).broken(), Invariant::ALL.into());
}

/// A GET whose response has begun cannot be retried, and waits for TCP retransmissions. The client gives up on it after
/// 5 s.
#[test]
#[ignore = "benchmark: only its figure differs from the campaign"]
fn no_get_hangs_beside_a_healthy_backend() {
    let history = |host, fault| {
        let step = Step { at: Duration::ZERO, lasts: Duration::from_secs(15), host, action: Action::Fault(fault) };
        History { seed: 0, balancers: 2, has_nginx: false, steps: vec![step] }
    };
    let of_host = |host| [Fault::NewAddress, Fault::Loss { percent: 30 }].map(|fault| history(host, fault));
    let histories = Host::BACKENDS.map(of_host).concat();
    for (history, outcome) in histories.iter().zip(run_all(&histories, &Bucket::start())) {
        assert!(outcome.violations.is_empty());
        let gets = outcome.exchanges.iter().filter(|one| (one.protocol, one.app) == (Protocol::Get, App::Shop));
        let slowest = gets.map(|get| get.ended - get.began).max().unwrap();
        let step = &history.steps[0];
        promise::time(
            &format!("the slowest GET with {} at {}", step.kind(), step.host),
            slowest,
            Duration::from_secs(12),
        );
    }
}
