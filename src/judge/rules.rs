//! The thresholds for judging. `deploy/docs/judging.md` has the rules as a table, and `simulation` tests them.

use std::time::Duration;

use scrimp_model::backoff::Backoff;

/// Timeout within which the reference backend must serve a page for the comparison to count.
pub(crate) const REFERENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A suspect counts as slow only if it takes longer than this, and also [`SLOW_FACTOR`] times as long as the reference.
pub(crate) const SLOW_MIN: Duration = Duration::from_millis(500);

/// A suspect counts as slow only if it takes this many times as long as the reference.
pub(crate) const SLOW_FACTOR: u32 = 10;

/// A suspect is broken if it does worse than the reference in this many consecutive rounds of a page check. Random
/// errors cause that in at most 1 of 65,536 checks.
pub(crate) const ROUNDS: u32 = 8;

/// Minimum delay between two rounds of a page check, so that a few seconds of errors do not count as proof.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Time after which a backend counts as broken if a page keeps doing worse than at the reference, or gets no response.
/// A watched deploy uses `--deadline` instead.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// Minimum delay between two page checks of the same section.
pub(crate) const REST: Duration = Duration::from_secs(5);

/// If no reference serves a page, the page is reported as a problem after this many failed checks.
pub(crate) const FAILURES_ALONE: u32 = 2;

/// The score at which a split (an A/B test) declares the suspect broken. Two equal programs reach it by chance once in
/// 17,000 splits.
pub(crate) const BROKEN_SCORE: i32 = 16;

/// Duration of a split, unless it is part of a watched deploy.
pub(crate) const SPLIT_TIME: Duration = Duration::from_mins(10);

/// How long a backend is ejected after it has lost a split. It then returns with a score so high that one more failure
/// ejects it again.
pub(crate) const EJECTION: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(5));

/// After this time without a failed request, a split pauses, and the problem of a path that works again is resolved.
pub(crate) const CALM: Duration = Duration::from_mins(1);

/// A path is reported as a problem if all requests for it fail, and come from at least this many client addresses.
pub(crate) const ALARM_CLIENTS: usize = 3;

/// A path is reported as a problem after this many failures, if they are at least a third of its requests.
pub(crate) const ALARM_FAILURES: u32 = 8;

/// The problem of a failing path expires after this time in which no visitor has seen it fail.
pub(crate) const ALARM_TIME_MAX: Duration = Duration::from_hours(1);

/// Maximum extension of a watch while a page check is running, or a split's score is at least [`OVERTIME_SCORE`].
pub(crate) const OVERTIME: Duration = Duration::from_mins(1);

/// The score of a split from which a watch is extended to collect more evidence.
pub(crate) const OVERTIME_SCORE: i32 = 4;

/// How long a reported page check or score extends a watch. This is limited because the reporting balancer may have
/// died.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
