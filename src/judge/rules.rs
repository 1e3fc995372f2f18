//! The numbers of the rules. `deploy/docs/judging.md` has the rules as a table, and `simulation` tests them.

use std::time::Duration;

use scrimp_model::backoff::Backoff;

/// The time in which a reference must serve a page.
pub(crate) const REFERENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// A slow suspect takes more than this time, and [`SLOW_FACTOR`] times as long as the reference.
pub(crate) const SLOW_MIN: Duration = Duration::from_millis(500);
pub(crate) const SLOW_FACTOR: u32 = 10;
/// A suspect is broken if it is worse in this many rounds in a row. Random errors do that in at most 1 of 65,536 checks.
pub(crate) const ROUNDS: u32 = 8;
/// The time between two rounds, so that a few seconds of errors prove nothing.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// The time after which a page that is worse, or that gets no answer, is broken. A watch uses `--deadline`.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// The time between two page checks of a section.
pub(crate) const REST: Duration = Duration::from_secs(5);
/// Without a reference, a page is a problem after this many failures.
pub(crate) const FAILURES_ALONE: u32 = 2;

/// The score of a split at which the suspect is broken. Equal programs reach it once in 17,000 splits.
pub(crate) const BROKEN_SCORE: i32 = 16;
/// The length of a split outside of a watch.
pub(crate) const SPLIT_TIME: Duration = Duration::from_mins(10);
/// How long a split ejects a backend. It then returns with a score that one more failure makes broken.
pub(crate) const EJECTION: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(5));
/// After this time without a failure, a split pauses, and the problem of a path that works ends.
pub(crate) const CALM: Duration = Duration::from_mins(1);

/// A path is a problem if all requests of this many addresses fail, or [`ALARM_FAILURES`] that are a third of all.
pub(crate) const ALARM_CLIENTS: usize = 3;
pub(crate) const ALARM_FAILURES: u32 = 8;
/// The problem of a path ends after this time in which no visitor has seen it fail.
pub(crate) const ALARM_TIME_MAX: Duration = Duration::from_hours(1);

/// A watch lasts up to this much longer while a page check runs, or a score is at least [`OVERTIME_SCORE`].
pub(crate) const OVERTIME: Duration = Duration::from_mins(1);
pub(crate) const OVERTIME_SCORE: i32 = 4;
/// How long a reported page check or score keeps a watch open. The balancer may have died.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
