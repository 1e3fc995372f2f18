//! The thresholds that decide whether a backend or a new release is broken. `deploy/docs/judging.md` has the rules as a
//! table, and `simulation` tests them.

use std::time::Duration;

use scrimp_model::backoff::Backoff;

/// A suspected backend is compared with a reference backend only if the reference serves the same page within this
/// time.
pub(crate) const REFERENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A suspected backend counts as slow only if its response takes longer than this, and also [`SLOW_FACTOR`] times as
/// long as that of the backend it is compared with.
pub(crate) const SLOW_MIN: Duration = Duration::from_millis(500);

/// A suspected backend counts as slow only if its response takes this many times as long as that of the backend it is
/// compared with.
pub(crate) const SLOW_FACTOR: u32 = 10;

/// A page check repeatedly requests one page from a suspected backend and from a reference backend. The suspected one
/// is broken if it does worse this many times in a row. Random errors cause that in at most 1 of 65,536 checks.
pub(crate) const ROUNDS: u32 = 8;

/// Minimum delay before a page is requested again to compare two backends, so that a few seconds of errors do not prove
/// a backend broken.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// A backend counts as broken if, for this long, it serves a page worse than the backend it is compared with, or does
/// not respond to it. `scrimp deploy --watch` uses `--deadline` instead.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// Minimum delay between two checks of failing pages that have the same method and first path segment, such as `GET
/// /product`.
pub(crate) const REST: Duration = Duration::from_secs(5);

/// If a page fails at a backend and no other backend serves it for comparison, the status reports the page as a problem
/// after this many failed checks.
pub(crate) const FAILURES_ALONE: u32 = 2;

/// The score at which an A/B test declares a suspected backend broken. A failed request scores +1 there, and -3 at the
/// backend it is compared with. Two equal programs reach this score by chance once in 17,000 tests.
pub(crate) const BROKEN_SCORE: i32 = 16;

/// Duration of an A/B test that splits requests between a suspected backend and another one.
pub(crate) const SPLIT_TIME: Duration = Duration::from_mins(10);

/// How long a backend is ejected after an A/B test against another backend has found it broken. It then returns on
/// probation: one more failure ejects it again.
pub(crate) const EJECTION: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(5));

/// After this time without a failed request, the A/B test of a suspected backend pauses, and a path that works again is
/// no longer reported as failing.
pub(crate) const CALM: Duration = Duration::from_mins(1);

/// A path is reported as a problem if all requests for it fail, and come from at least this many client addresses.
pub(crate) const ALARM_CLIENTS: usize = 3;

/// A path is reported as a problem after this many failures, if they are at least a third of its requests.
pub(crate) const ALARM_FAILURES: u32 = 8;

/// A path is no longer reported as a problem in the status once no visitor's request for it has failed for this long.
pub(crate) const ALARM_TIME_MAX: Duration = Duration::from_hours(1);

/// Maximum extra time for which a deploy is watched for a rollback while a failed page is still being checked.
pub(crate) const OVERTIME: Duration = Duration::from_mins(1);

/// A deploy is watched for longer while a balancer reports that it still suspects the new version. Such a report
/// expires after this time, because that balancer may have died.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
