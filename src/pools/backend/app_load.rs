//! The load of one application across all its backends, and its retry budget.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::bandwidth::{Direction, SharedPace};
use super::last_minute::LastMinute;
use super::{AwaitedSections, GoodPaths};

/// The retry budget grows by this fraction of a retry for each request. Failed retries can thus add at most 20 % to the
/// load.
const RETRY_SHARE: f64 = 0.2;

/// The retry budget grows by at least this many retries per second, even if there are few requests.
const RETRIES_PER_SECOND: f64 = 10.0;

/// Maximum retry budget. It is large because all open requests of a killed backend are retried at the same moment.
const RETRY_BUDGET_MAX: f64 = 1000.0;

/// The retry budget starts with what it would earn in this time. That is enough for the open requests of a small site
/// whose only backend is killed.
const INITIAL_CREDIT: Duration = Duration::from_secs(30);

/// Minimum interval between refills of the retry budget.
const REFILL_INTERVAL: Duration = Duration::from_millis(100);

/// Load of one application at all its addresses.
#[derive(Debug, Default)]
pub struct AppLoad {
    /// Two counters in one atomic, so that starting a request takes one operation. The lower 32 bits count the open
    /// requests and connections, and the upper 32 bits all that have begun.
    counts: AtomicU64,
    /// For each [`Rank`]: wakes the task that has waited longest for a backend to drop below its connection limit.
    room: [Notify; 2],
    /// The number of queued tasks with [`Rank::First`].
    first_waiting: AtomicU32,
    queue: Mutex<Queue>,
    /// The HTTP requests that were rejected because all backends were at their connection limit, since the start.
    turned_away: AtomicU64,
    /// The HTTP requests of the last minute that were rejected because all backends were at their connection limit.
    recently_turned_away: LastMinute,
    uploads: SharedPace,
    downloads: SharedPace,
    retry_budget: Mutex<RetryBudget>,
    good_paths: OnceLock<GoodPaths>,
    /// The sections that the alerts about ejected backends wait for.
    pub awaited_sections: AwaitedSections,
}

/// The HTTP requests that wait because all backends are at their connection limit.
#[derive(Debug, Default)]
struct Queue {
    length: usize,
    /// Whether a request has timed out since the queue was last empty.
    has_timed_out: bool,
}

/// Counts an HTTP request as queued for a backend, until it is dropped.
#[derive(Debug)]
pub struct Queued<'a>(&'a Mutex<Queue>);

impl Queued<'_> {
    /// Records that the request has timed out in the queue.
    pub fn time_out(self) {
        self.0.lock().has_timed_out = true;
    }

    /// Whether a request has timed out since the queue was last empty.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.0.lock().has_timed_out
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        queue.length -= 1;
        queue.has_timed_out &= queue.length > 0;
    }
}

/// The priority of a request in the queue of an application whose backends are at their connection limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rank {
    /// The normal priority. Every request has it, unless the application's setting `challenge` requires a cookie that
    /// the request lacks.
    First,
    /// The low priority: the request gets a backend only while no request of the first rank waits.
    Second,
}

/// The retry budget: a token bucket for requests that a backend has already received.
#[derive(Debug, Default)]
struct RetryBudget {
    /// The retries that are currently available. Can be negative: see [`AppLoad::cancel_earning`].
    tokens: f64,
    /// The number of requests at the last refill.
    requests: u32,
    refilled_at: Option<Instant>,
}

impl AppLoad {
    /// Returns the cache of this application's request paths that have had successful responses. The first call
    /// allocates 16 KiB.
    #[inline]
    pub fn good_paths(&self) -> &GoodPaths {
        self.good_paths.get_or_init(GoodPaths::new)
    }

    /// Returns the number of open requests and connections.
    #[must_use]
    pub fn open(&self) -> u32 {
        (self.counts.load(Ordering::Relaxed) & u64::from(u32::MAX)) as u32
    }

    /// Joins the queue for a backend. Returns a guard that counts the task as waiting until it is dropped, and a future
    /// that completes on the task's turn. A turn comes when a request or connection to a backend with a connection
    /// limit has finished.
    pub fn join_queue(&self, rank: Rank) -> (impl Sized, impl Future<Output = ()>) {
        struct Counted<'a>(&'a AtomicU32);
        impl Drop for Counted<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::Relaxed);
            }
        }

        let counted = (rank == Rank::First).then(|| {
            self.first_waiting.fetch_add(1, Ordering::Relaxed);
            Counted(&self.first_waiting)
        });
        (counted, self.room[rank as usize].notified())
    }

    /// Counts an HTTP request as queued until the guard is dropped. Hold the guard for the whole wait, which may span
    /// several calls of [`Self::join_queue`].
    #[must_use]
    pub fn count_queued(&self) -> Queued<'_> {
        self.queue.lock().length += 1;
        Queued(&self.queue)
    }

    /// Returns the rank whose queue gets the next free connection slot.
    #[must_use]
    pub fn next_rank(&self) -> Rank {
        if self.first_waiting.load(Ordering::Relaxed) > 0 { Rank::First } else { Rank::Second }
    }

    /// Wakes one queued task, because a backend has a free connection slot.
    pub(super) fn offer_room(&self) {
        self.room[self.next_rank() as usize].notify_one();
    }

    /// Counts an HTTP request that was rejected because all backends were at their connection limit.
    pub fn record_turned_away(&self, now: Instant) {
        self.turned_away.fetch_add(1, Ordering::Relaxed);
        self.recently_turned_away.add(now);
    }

    /// Returns how many requests were rejected since the start because all backends were at their connection limit.
    #[must_use]
    pub fn turned_away(&self) -> u64 {
        self.turned_away.load(Ordering::Relaxed)
    }

    /// Returns how many requests were rejected in the last minute because all backends were at their connection limit.
    #[must_use]
    pub fn recently_turned_away(&self, now: Instant) -> u64 {
        self.recently_turned_away.get(now)
    }

    /// Returns the rate limiter that all transfers in one direction share.
    pub(super) fn pace(&self, direction: Direction) -> &SharedPace {
        match direction {
            Direction::Up => &self.uploads,
            Direction::Down => &self.downloads,
        }
    }

    /// Counts a request or connection as both begun and open.
    pub(super) fn begin(&self) {
        self.counts.fetch_add(1 << 32 | 1, Ordering::Relaxed);
    }

    pub(super) fn end(&self) {
        self.counts.fetch_sub(1, Ordering::Relaxed);
    }

    /// Takes one retry from the retry budget, for a request that a backend has already received. Returns `false` if the
    /// budget is used up. Without a budget, retries would multiply the work of an overloaded application. See also
    /// [`Self::refund_retries`].
    #[must_use]
    pub fn take_retry(&self, now: Instant) -> bool {
        let requests = (self.counts.load(Ordering::Relaxed) >> 32) as u32;
        self.retry_budget.lock().take(requests, now)
    }

    /// Undoes the credit that a repeated attempt adds to the retry budget by being counted as a new request. Do not
    /// call it after [`Self::take_retry`], which already does so.
    pub fn cancel_earning(&self) {
        let mut budget = self.retry_budget.lock();
        budget.tokens = (budget.tokens - RETRY_SHARE).max(-RETRY_BUDGET_MAX);
    }

    /// Refunds `count` retries to the retry budget, because the request got a response in the end. Successful retries
    /// are free, so that one broken backend among healthy ones cannot use up the budget.
    pub fn refund_retries(&self, count: usize) {
        let mut budget = self.retry_budget.lock();
        budget.tokens = (budget.tokens + count as f64).min(RETRY_BUDGET_MAX);
    }
}

impl RetryBudget {
    /// Refills the budget, and takes one retry if it has enough. `requests` is the wrapping count of all requests so
    /// far.
    fn take(&mut self, requests: u32, now: Instant) -> bool {
        let elapsed = self.refilled_at.map_or(INITIAL_CREDIT, |at| now.saturating_duration_since(at));
        if elapsed >= REFILL_INTERVAL {
            let new_requests = f64::from(requests.wrapping_sub(self.requests));
            let earned = (new_requests * RETRY_SHARE).max(elapsed.as_secs_f64() * RETRIES_PER_SECOND);
            *self = Self { tokens: (self.tokens + earned).min(RETRY_BUDGET_MAX), requests, refilled_at: Some(now) };
        }

        // The retry will itself be counted as a request, which adds `RETRY_SHARE` to the budget. Subtract that in
        // advance, so that retries do not earn further retries.
        let price = 1.0 + RETRY_SHARE;
        let is_allowed = self.tokens >= price;
        if is_allowed {
            self.tokens -= price;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends `rate` requests a second for 10 s, each of which fails. Returns how many were sent twice.
    fn resends(app: &AppLoad, rate: u32, start: Instant) -> u32 {
        let mut resent = 0;
        for number in 0..rate * 10 {
            app.begin();
            if app.take_retry(start + Duration::from_secs(10) * number / (rate * 10)) {
                app.begin();
                resent += 1;
            }
        }
        resent
    }

    #[test]
    fn overload_lasts_from_a_timeout_until_the_queue_is_empty() {
        let app = AppLoad::default();
        let first = app.count_queued();
        let second = app.count_queued();
        assert!(!second.is_overloaded());

        first.time_out();
        assert!(second.is_overloaded() && app.count_queued().is_overloaded());

        drop(second);
        assert!(!app.count_queued().is_overloaded());
    }

    #[test]
    fn second_sends_are_limited_to_a_fifth() {
        let app = AppLoad::default();
        let start = Instant::now();
        resends(&app, 1000, start);

        let resent = resends(&app, 1000, start + Duration::from_secs(10));
        assert!((1900..=2020).contains(&resent), "{resent} of 10,000");

        let resent = resends(&app, 10, start + Duration::from_secs(20));
        assert!((80..=110).contains(&resent), "{resent} of 100");
    }

    #[test]
    fn all_open_requests_of_a_killed_backend_may_move() {
        let app = AppLoad::default();
        let start = Instant::now();
        (0..200).for_each(|_| app.begin());
        assert!((0..200).all(|_| app.take_retry(start)), "the first requests of a new balancer");

        let app = AppLoad::default();
        (0..10_000).for_each(|_| app.begin());
        assert_eq!((0..2000).filter(|_| app.take_retry(start)).count(), 833);

        app.end();
        assert_eq!(app.open(), 9_999);

        app.refund_retries(12);
        assert_eq!((0..20).filter(|_| app.take_retry(start)).count(), 10, "answered second sends are free");
    }
}
