//! The campaign for releases: clusters of real processes go through random histories of commands and faults.
//!
//! `tests/run releases::campaign` runs two fixed histories, and with `SCRIMP_TEST_FULL=1` 100 random ones.
//! `SCRIMP_TEST_SEED` repeats the histories of a run, but neither their timing nor which cluster gets each.
//!
//! | module | has |
//! |---|---|
//! | `plan` | the commands and the faults of a history |
//! | `cluster` | the machines, their faults, and what they really run |
//! | `command` | a running deploy or rollback |
//! | `run` | one history, and the promises that it checks |
//!
//! A power cut kills all processes of a machine without a last packet. It loses no write that the disk has not synced.

mod cluster;
mod command;
mod plan;
mod run;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;

use support::{short_or_full, test_seed};

use self::cluster::Cluster;
use self::plan::History;

/// The number of histories at full size.
const HISTORIES: usize = 100;

/// The number of clusters that run at once for each core, at full size. Each waits most of the time, for trials and
/// leases. On an overloaded machine, a balancer gives up on a good program during its trial.
const CLUSTERS_PER_CORE: usize = 3;

/// The events that a run at full size must reach, so that a change cannot make its histories harmless unnoticed.
const EVENTS: [&str; 17] = [
    "agreement without a dead balancer",
    "broken release: failed",
    "deploy: cut off",
    "deploy: status 0",
    "deploy: status 0 after a fault",
    "release that one machine refuses: failed",
    "rollback: status 0",
    "variables: status 0",
    "two deployers: one has waited",
    "cut off: all end with the change",
    "cut off: all end without the change",
    "fault: join",
    "fault: killed balancer",
    "fault: killed command",
    "fault: partition",
    "fault: power cut of a backend",
    "fault: restored backup",
];

/// How often each event has occurred, in all clusters.
#[derive(Default)]
struct Tally(Mutex<BTreeMap<String, usize>>);

impl Tally {
    fn count(&self, event: &str) {
        *self.0.lock().unwrap().entry(event.to_owned()).or_default() += 1;
    }
}

/// Takes histories until none is left, and returns the numbers of those that have failed. Each of them ends its cluster.
fn work<'a>(next: impl Fn() -> Option<(usize, &'a History)>, tally: &Tally) -> Vec<usize> {
    let (mut intact, mut failed) = (None, Vec::new());
    while let Some((number, history)) = next() {
        let earlier = intact.take();
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let mut cluster = earlier.unwrap_or_else(Cluster::start);
            run::history(&mut cluster, number, history, tally);
            cluster
        }));

        match outcome {
            Ok(cluster) => intact = Some(cluster),
            Err(_) => failed.push(number),
        }
    }
    failed
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn all_machines_end_with_one_release_after_real_faults() {
    let mut random = fastrand::Rng::with_seed(test_seed());
    let histories = short_or_full(plan::short(), (0..HISTORIES).map(|_| History::random(&mut random)).collect());

    let clusters = short_or_full(1, CLUSTERS_PER_CORE * thread::available_parallelism().unwrap().get());
    let (waiting, tally) = (Mutex::new(histories.iter().enumerate()), Tally::default());
    let failed: Vec<usize> = thread::scope(|scope| {
        let start = |_| scope.spawn(|| work(|| waiting.lock().unwrap().next(), &tally));
        let threads: Vec<_> = (0..clusters).map(start).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });

    let counts = tally.0.into_inner().unwrap();
    for (event, count) in &counts {
        println!("{count:>6} {event}");
    }
    assert!(failed.is_empty(), "of {} histories, these have failed: {failed:?}", histories.len());

    let missing: Vec<_> =
        short_or_full(&[][..], &EVENTS).iter().filter(|event| !counts.contains_key(**event)).collect();
    assert!(missing.is_empty(), "no history had {missing:?}");
}
