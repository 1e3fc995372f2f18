//! The waits between two attempts to get a certificate. A reload ends scrimp's own backoff. It ends neither a
//! `Retry-After`, nor the wait for the CA's limit on failed orders.
//!
//! This module does no I/O.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use humantime::format_rfc3339_seconds;

use super::minutes;
use crate::clock::Now;

/// Maximum number of failed orders for one name within [`FAILURE_PERIOD`], as at Let's Encrypt.
const FAILURES_MAX: usize = 5;

/// The sliding window of the CA's limit on failed orders.
const FAILURE_PERIOD: Duration = minutes(60);

/// A failed order that is dated further in the future than this is ignored. A wrong clock could otherwise block the
/// orders for years.
const CLOCK_SKEW_MAX: Duration = minutes(5);

/// The wait after one failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct Retry {
    pub(super) failed_at: Now,
    backoff: Duration,
    /// The `Retry-After` of the CA or the DNS provider. Zero if the response had none.
    retry_after: Duration,
}

impl Retry {
    pub(super) fn new(backoff: Duration, retry_after: Option<Duration>, now: Now) -> Self {
        Self { failed_at: now, backoff, retry_after: retry_after.unwrap_or_default() }
    }

    /// Returns when the next attempt is due.
    pub(super) fn at(&self) -> Instant {
        self.failed_at.instant + self.delay()
    }

    /// Returns when the `Retry-After` ends.
    pub(super) fn earliest(&self) -> Instant {
        self.failed_at.instant + self.retry_after
    }

    /// Ends the backoff, so that only the `Retry-After` remains.
    pub(super) fn end_backoff(&mut self) {
        self.backoff = Duration::ZERO;
    }

    fn delay(&self) -> Duration {
        self.backoff.max(self.retry_after)
    }
}

/// The orders for one name that have failed within [`FAILURE_PERIOD`], at any balancer. The CA counts them together,
/// because the balancers share one account. Each balancer publishes all that it knows, so one that has restarted gets
/// its own failures back from the others.
#[derive(Debug, Default)]
pub(super) struct FailedOrders {
    /// The times of the latest [`FAILURES_MAX`] failures, in Unix milliseconds by the CA's clock.
    times: BTreeSet<u64>,
}

impl FailedOrders {
    /// Counts an order that has just failed at this balancer.
    pub(super) fn add(&mut self, now: Now) {
        // The time identifies a failure among the balancers, so two failures must not have the same one.
        let after_last = self.times.last().map_or(0, |last| last + 1);
        self.merge(&[milliseconds(now.clock).max(after_last)], now);
    }

    /// Adds the failures that another balancer has published.
    pub(super) fn merge(&mut self, times: &[u64], now: Now) {
        self.times.extend(times);
        self.expire(now);

        while self.times.len() > FAILURES_MAX {
            self.times.pop_first();
        }
    }

    /// Forgets the failures that the CA no longer counts.
    pub(super) fn expire(&mut self, now: Now) {
        let oldest = milliseconds(now.clock - FAILURE_PERIOD);
        let newest = milliseconds(now.clock + CLOCK_SKEW_MAX);
        self.times.retain(|time| oldest < *time && *time <= newest);
    }

    /// Returns the times of the failures, for [`FailedOrders::merge`] at the other balancers.
    pub(super) fn times(&self) -> Vec<u64> {
        self.times.iter().copied().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// Returns until when the CA's limit forbids another order, or `None` if it allows one now.
    pub(super) fn blocked_until(&self, now: Now) -> Option<SystemTime> {
        let oldest = UNIX_EPOCH + Duration::from_millis(*self.times.first()?);
        let end = oldest + FAILURE_PERIOD;
        let is_blocked = self.times.len() >= FAILURES_MAX && now.clock < end;
        is_blocked.then_some(end)
    }
}

/// Converts a time to Unix milliseconds.
fn milliseconds(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Tells the user when the next attempt is due, and whether a reload brings it forward. Returns `None` if all `retries`
/// are due and `blocked_until` is `None`. `server` is the one whose limit applies, such as "the CA".
///
/// The times derive from the clock at the failure, so the text does not change while the name waits.
pub(super) fn advice(retries: &[Retry], blocked_until: Option<SystemTime>, server: &str, now: Now) -> Option<String> {
    let waiting = retries.iter().filter(|retry| now.instant < retry.at());
    let next = waiting.map(|retry| retry.failed_at.clock + retry.delay()).chain(blocked_until).max()?;

    let limited = retries.iter().filter(|retry| now.instant < retry.earliest());
    let earliest = limited.map(|retry| retry.failed_at.clock + retry.retry_after).chain(blocked_until).max();

    let time = format_time(next);
    Some(match earliest {
        None => format!("run `scrimp reload`, or wait for the next attempt at {time}"),
        Some(earliest) if earliest < next => format!(
            "run `scrimp reload` for an attempt at {}, when {server}'s limit ends, or wait until {time}",
            format_time(earliest)
        ),
        Some(_) => format!("wait for the next attempt at {time}: {server}'s limit forbids an earlier one"),
    })
}

/// Formats a time as in RFC 3339. Clamps it to the years that `humantime` can print, because it comes from the CA.
fn format_time(time: SystemTime) -> String {
    /// The last second of the year 9999.
    const LATEST: Duration = Duration::from_secs(253_402_300_799);

    format_rfc3339_seconds(time.clamp(UNIX_EPOCH, UNIX_EPOCH + LATEST)).to_string()
}
