//! Finds balancers that have stopped responding without leaving the cluster. The DNS may still send clients to them.
//!
//! Silence is detected with echo requests, because the gossip can need 20 s to declare a member down. A balancer is not
//! reported if it has announced its stop, or runs again under the same name. The problem is resolved when the silent
//! balancer or a new one is ready, when its cluster key is deleted, or after an hour. This module does no I/O.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::member::{MemberState, NodeId, Reach};
use scrimp_model::name::NodeName;
use scrimp_report::balancers::{OtherBalancer, SILENCE_KEPT, Silence, Silences};
use scrimp_report::problem::Problem;

/// Longest time from the death of a balancer until it is detected as silent. A balancer that joined up to this long
/// before that detection may have started after the death, so it still counts as a replacement.
const DETECTION: Duration = Duration::from_millis(1700);

/// Time for which a balancer must stay silent before it is reported. This gives the new process of a slow upgrade time
/// to join.
const CONFIRMATION: Duration = Duration::from_secs(1);

/// Maximum number of names in each list of [`Silences`]. Both lists then take less than 16 KiB of JSON.
const NAMES_MAX: usize = 32;

/// The reason why a silence is no longer a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// The balancer is ready again.
    Returned,
    /// A new balancer with this name is ready, and counts as the replacement of the silent one.
    Replaced(NodeName),
    /// The user has deleted the cluster key that the silent balancer had, so it cannot return.
    KeyDeleted,
    /// An hour has passed. Nothing has recovered.
    Expired,
}

/// Monitors the other balancers, and remembers those that have stopped responding.
#[derive(Debug)]
pub struct SilenceCheck {
    silences: Silences,
    /// The balancer processes that are currently silent, each with the time at which its silence is confirmed. The time
    /// becomes `None` once it has passed, so that each silence is reported only once.
    runs: HashMap<NodeId, Option<Instant>>,
}

impl SilenceCheck {
    /// Starts the check. `silences` are those of the process that this one has replaced, or the default.
    #[must_use]
    pub fn new(silences: Silences) -> Self {
        Self { silences, runs: HashMap::new() }
    }

    /// Takes the current view of the other balancers, and returns the silences that have ended. Call it after each
    /// change, and at [`SilenceCheck::due`]. `expelled` are the balancer processes whose keys are no longer accepted.
    /// `wall` is the wall-clock time at `now`.
    pub fn update(
        &mut self,
        others: &[OtherBalancer],
        expelled: &BTreeSet<NodeId>,
        now: Instant,
        wall: SystemTime,
    ) -> Vec<(NodeName, Ending)> {
        self.note_names(others, wall);
        self.raise(others, now, wall);

        let ending = |(name, silence): (&NodeName, &Silence)| {
            let if_key_deleted = expelled.contains(&silence.id).then_some(Ending::KeyDeleted);
            Some((name.clone(), self.ending(name, silence, others, wall).or(if_key_deleted)?))
        };
        let ended: Vec<_> = self.silences.silent.iter().filter_map(ending).collect();

        for (name, _) in &ended {
            self.silences.silent.remove(name);
        }
        ended
    }

    /// Returns when to call [`SilenceCheck::update`] although nothing has changed, or `None` if there is no need.
    #[must_use]
    pub fn due(&self, now: Instant, wall: SystemTime) -> Option<Instant> {
        let expiries = self.silences.silent.values().map(|silence| now + time_left(silence, wall));
        self.runs.values().flatten().copied().chain(expiries).min()
    }

    /// Returns the state that must survive an upgrade, to be passed to [`SilenceCheck::new`] in the next process.
    #[must_use]
    pub fn silences(&self) -> &Silences {
        &self.silences
    }

    /// Returns a status problem for each balancer that has stopped responding, with its name as the subject.
    /// `has_failover` means that a floating address or the DNS records move to the ready balancers, which changes the
    /// suggested fix.
    pub fn problems(&self, others: &[OtherBalancer], has_failover: bool) -> impl Iterator<Item = Problem> {
        self.silences.silent.iter().map(move |(name, Silence { address, .. })| {
            let Some(back) = others.iter().find(|other| other.name == *name && other.is_present()) else {
                let text = format!("balancer {name} at {address} is silent and has not left");
                let fix = if has_failover {
                    "start it again or start a new balancer, while a ready balancer takes over its clients"
                } else {
                    "start it again, or start a new balancer and remove its address from the DNS"
                };
                return Problem::new(name, text).with_fix(fix);
            };

            let readiness = back.readiness().unwrap_or_default();
            let reason = readiness.reason().map_or_default(ToString::to_string);
            Problem::new(name, format!("balancer {name} was silent, and is not ready yet: {reason}"))
        })
    }

    /// Records when each balancer name was first seen. Names are not forgotten during a silence, because a balancer
    /// that merely restarts would then look like a replacement.
    fn note_names(&mut self, others: &[OtherBalancer], wall: SystemTime) {
        let Silences { silent, joined } = &mut self.silences;
        let present = || others.iter().filter(|other| other.is_present());
        if silent.is_empty() && !others.iter().any(|other| has_vanished(other, others)) {
            joined.retain(|name, _| present().any(|other| other.name == *name));
        }

        for other in present() {
            if joined.len() < NAMES_MAX {
                joined.entry(other.name.clone()).or_insert(wall);
            }
        }
    }

    /// Adds each balancer that has not responded for [`CONFIRMATION`] to the silent ones, unless it has announced its
    /// stop or was restarted.
    fn raise(&mut self, others: &[OtherBalancer], now: Instant, wall: SystemTime) {
        self.runs.retain(|id, _| others.iter().any(|other| other.id == *id && other.reach == Reach::Silent));

        for other in others.iter().filter(|other| other.reach == Reach::Silent) {
            let confirmed_at = self.runs.entry(other.id).or_insert(Some(now + CONFIRMATION));
            let is_confirmed = confirmed_at.take_if(|at| now >= *at).is_some();
            if is_confirmed && has_vanished(other, others) && self.silences.silent.len() < NAMES_MAX {
                let since = wall.checked_sub(CONFIRMATION).unwrap_or(wall);
                self.silences
                    .silent
                    .insert(other.name.clone(), Silence { id: other.id, address: other.address, since });
            }
        }
    }

    /// Returns why the silence of the balancer `name` is over, or `None` if it continues.
    fn ending(&self, name: &NodeName, silence: &Silence, others: &[OtherBalancer], wall: SystemTime) -> Option<Ending> {
        let ready = || others.iter().filter(|other| other.is_ready()).map(|other| &other.name);
        if ready().any(|other| other == name) {
            return Some(Ending::Returned);
        }

        let is_new =
            |other: &&NodeName| self.silences.joined.get(*other).is_some_and(|at| *at + DETECTION >= silence.since);
        let replaced = ready().find(is_new).cloned().map(Ending::Replaced);
        replaced.or_else(|| time_left(silence, wall).is_zero().then_some(Ending::Expired))
    }
}

/// Returns whether a balancer process is silent without having announced its stop, and no live process has its name.
fn has_vanished(run: &OtherBalancer, others: &[OtherBalancer]) -> bool {
    let is_planned = run.is_stopping || run.membership == MemberState::Left;
    run.reach == Reach::Silent
        && !is_planned
        && !others.iter().any(|other| other.name == run.name && other.is_present())
}

fn time_left(silence: &Silence, wall: SystemTime) -> Duration {
    SILENCE_KEPT.saturating_sub(wall.duration_since(silence.since).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::readiness::tests::other;

    struct Bench {
        check: SilenceCheck,
        now: Instant,
        wall: SystemTime,
        endings: Vec<Ending>,
    }

    impl Bench {
        /// Returns a balancer that has seen `a` and `b` for a minute.
        fn new() -> Self {
            let check = SilenceCheck::new(Silences::default());
            let mut bench = Self { check, now: Instant::now(), wall: SystemTime::now(), endings: Vec::new() };
            assert_eq!(bench.see(&[other(1, "a"), other(2, "b")], 60), "");
            bench
        }

        /// Advances the simulated time by `seconds`, during which the other balancers are in the states `others`. Calls
        /// `SilenceCheck::update` whenever it is due. Returns the text of the problems that it reports at the end.
        fn see(&mut self, others: &[OtherBalancer], seconds: u64) -> String {
            let end = self.now + Duration::from_secs(seconds);
            loop {
                let ended = self.check.update(others, &BTreeSet::new(), self.now, self.wall);
                self.endings.extend(ended.into_iter().map(|(_, ending)| ending));
                let due = self.check.due(self.now, self.wall).filter(|due| *due <= end);
                self.wall += due.unwrap_or(end) - self.now;
                self.now = due.unwrap_or(end);
                if due.is_none() {
                    return self.check.problems(others, false).map(|problem| problem.to_string()).collect();
                }
            }
        }
    }

    fn silent() -> OtherBalancer {
        OtherBalancer { reach: Reach::Silent, ..other(1, "a") }
    }

    fn starting(id: u64, name: &str) -> OtherBalancer {
        OtherBalancer { state: Some(Arc::default()), ..other(id, name) }
    }

    const SILENT: &str = "balancer a at 10.0.0.2:7377 is silent and has not left";

    #[test]
    fn silence_is_a_problem_before_the_gossip_says_down() {
        let mut bench = Bench::new();
        assert_eq!(bench.see(&[silent(), other(2, "b")], 0), "");
        assert!(bench.see(&[silent(), other(2, "b")], 1).starts_with(SILENT));
    }

    #[test]
    fn fix_names_the_dns_only_without_failover() {
        let mut bench = Bench::new();
        assert!(bench.see(&[silent()], 10).ends_with("remove its address from the DNS"));
        assert!(!bench.check.problems(&[silent()], true).next().unwrap().to_string().contains("DNS"));
    }

    #[test]
    fn silence_ends_when_the_balancer_is_ready_again() {
        for id in [1, 3] {
            let mut bench = Bench::new();
            bench.see(&[silent()], 10);
            assert_eq!(
                bench.see(&[starting(id, "a")], 10),
                "balancer a was silent, and is not ready yet: it is starting"
            );

            assert_eq!(
                (bench.see(&[other(id, "a")], 10), &bench.endings[..]),
                (String::new(), &[Ending::Returned][..])
            );
        }
    }

    #[test]
    fn silence_ends_for_good_when_a_new_balancer_is_ready() {
        for is_quick in [false, true] {
            let mut bench = Bench::new();
            if is_quick {
                bench.see(&[other(1, "a"), starting(3, "c")], 1);
            } else {
                bench.see(&[silent()], 10);
            }

            assert!(bench.see(&[silent(), starting(3, "c")], 2).starts_with(SILENT));
            assert_eq!(bench.see(&[silent(), other(3, "c")], 10) + &bench.see(&[silent()], 10), "");
            assert_eq!(bench.endings, [Ending::Replaced("c".parse().unwrap())]);
        }
    }

    #[test]
    fn restart_of_a_third_balancer_ends_no_silence() {
        let mut bench = Bench::new();
        bench.see(&[silent(), other(2, "b")], 10);
        bench.see(&[silent()], 10);
        assert!(bench.see(&[silent(), other(3, "b")], 10).starts_with(SILENT));
    }

    #[test]
    fn silence_expires_after_an_hour_also_across_an_upgrade() {
        let mut bench = Bench::new();

        bench.see(&[silent(), other(2, "b")], 1800);
        bench.check = SilenceCheck::new(bench.check.silences().clone());
        bench.see(&[], 0);
        assert!(bench.see(&[other(2, "b")], 1799).starts_with(SILENT));
        assert_eq!((bench.see(&[other(2, "b")], 1), &bench.endings[..]), (String::new(), &[Ending::Expired][..]));
    }

    #[test]
    fn planned_stops_and_restarts_raise_nothing() {
        let stopping = vec![OtherBalancer { is_stopping: true, ..silent() }];
        let left = vec![OtherBalancer { membership: MemberState::Left, ..silent() }];
        for others in [stopping, left, vec![silent(), starting(3, "a")], vec![starting(3, "a")]] {
            let mut bench = Bench::new();

            assert_eq!(bench.see(&others, 10), "", "{others:?}");
            assert_eq!(bench.endings, []);
        }
    }

    #[test]
    fn old_run_raises_nothing_when_its_successor_leaves() {
        let mut bench = Bench::new();
        bench.see(&[silent(), other(3, "a")], 10);
        assert_eq!(bench.see(&[silent(), OtherBalancer { membership: MemberState::Left, ..other(3, "a") }], 10), "");
    }
}
