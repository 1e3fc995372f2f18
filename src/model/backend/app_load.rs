//! The load of one application across all its backends, and its retry budget.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::GoodPaths;
use super::bandwidth::{SharedPace, Way};
use super::last_minute::LastMinute;

/// Failed retries may be this share of an application's requests.
const RETRY_SHARE: f64 = 0.2;
/// Failed retries that are allowed per second, if that is more than `RETRY_SHARE` allows.
const RETRIES_PER_SECOND: f64 = 10.0;
/// Maximum retry budget. When a backend is killed, all its open requests are retried at the same moment.
const RETRY_BUDGET_MAX: f64 = 1000.0;

/// The retry budget starts with what it would earn in this time. That is enough for the open requests of a small site
/// whose only backend is killed.
const INITIAL_CREDIT: Duration = Duration::from_secs(30);

/// Minimum interval between refills of the retry budget.
const REFILL_INTERVAL: Duration = Duration::from_millis(100);

/// Load of one application at all its addresses.
#[derive(Debug, Default)]
pub struct AppLoad {
    /// Open requests and connections in the lower 32 bits, and the number of all that have begun in the upper ones. One
    /// number, so that a request changes it once.
    counts: AtomicU64,
    /// For each [`Rank`]: wakes the task that has waited longest for room.
    room: [Notify; 2],
    /// The number of tasks of the first rank that wait for room.
    first_waiting: AtomicU32,
    queue: Mutex<Queue>,
    /// The HTTP requests that were rejected because all backends were at their connection limit, since the start.
    turned_away: AtomicU64,
    /// Like `turned_away`, for the last minute.
    recently_turned_away: LastMinute,
    uploads: SharedPace,
    downloads: SharedPace,
    retry_budget: Mutex<RetryBudget>,
    good_paths: OnceLock<GoodPaths>,
}

/// The HTTP requests that wait for room.
#[derive(Debug, Default)]
struct Queue {
    length: usize,
    /// Whether a request has timed out since the queue was last empty.
    has_timed_out: bool,
}

/// Counts an HTTP request as waiting for room, until it is dropped.
#[derive(Debug)]
pub struct Queued<'a>(&'a Mutex<Queue>);

impl Queued<'_> {
    /// Records that the request has waited for all of its time.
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

/// The place of a request in the queue of an application whose backends are full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rank {
    /// All requests, unless `challenge` says otherwise.
    First,
    /// A request that gets room only while none of the first rank waits.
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
    /// Returns the paths that have worked. The first call allocates 16 KiB.
    #[inline]
    pub fn good_paths(&self) -> &GoodPaths {
        self.good_paths.get_or_init(GoodPaths::new)
    }

    /// Returns the number of open requests and connections.
    #[must_use]
    pub fn open(&self) -> u32 {
        (self.counts.load(Ordering::Relaxed) & u64::from(u32::MAX)) as u32
    }

    /// Returns a place in the queue, which counts until it is dropped, and its turn. That comes when a request or connection to
    /// a backend with a connection limit has ended.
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

    /// Counts an HTTP request as waiting, also while it waits for a place from [`Self::join_queue`].
    #[must_use]
    pub fn count_queued(&self) -> Queued<'_> {
        self.queue.lock().length += 1;
        Queued(&self.queue)
    }

    /// Returns the rank that gets the next room.
    #[must_use]
    pub fn next_rank(&self) -> Rank {
        if self.first_waiting.load(Ordering::Relaxed) > 0 { Rank::First } else { Rank::Second }
    }

    pub(super) fn offer_room(&self) {
        self.room[self.next_rank() as usize].notify_one();
    }

    /// Counts an HTTP request that has ended without a backend, because all were full.
    pub fn record_turned_away(&self, now: Instant) {
        self.turned_away.fetch_add(1, Ordering::Relaxed);
        self.recently_turned_away.add(now);
    }

    /// Returns the number of requests that were turned away since the start.
    #[must_use]
    pub fn turned_away(&self) -> u64 {
        self.turned_away.load(Ordering::Relaxed)
    }

    /// Returns the number of requests that were turned away in the last minute.
    #[must_use]
    pub fn recently_turned_away(&self, now: Instant) -> u64 {
        self.recently_turned_away.get(now)
    }

    /// Returns the rate limiter that all transfers in one direction share.
    pub(super) fn pace(&self, way: Way) -> &SharedPace {
        match way {
            Way::Up => &self.uploads,
            Way::Down => &self.downloads,
        }
    }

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

    /// Takes back the share of the budget that a further attempt earns, if that attempt has taken no retry itself.
    pub fn cancel_earning(&self) {
        let mut budget = self.retry_budget.lock();
        budget.tokens = (budget.tokens - RETRY_SHARE).max(-RETRY_BUDGET_MAX);
    }

    /// Refunds `count` retries to the retry budget, because the request was answered. So one broken backend among
    /// healthy ones fails no request that can be retried.
    pub fn refund_retries(&self, count: usize) {
        let mut budget = self.retry_budget.lock();
        budget.tokens = (budget.tokens + count as f64).min(RETRY_BUDGET_MAX);
    }
}

impl RetryBudget {
    fn take(&mut self, requests: u32, now: Instant) -> bool {
        let elapsed = self.refilled_at.map_or(INITIAL_CREDIT, |at| now.saturating_duration_since(at));
        if elapsed >= REFILL_INTERVAL {
            let new_requests = f64::from(requests.wrapping_sub(self.requests));
            let earned = (new_requests * RETRY_SHARE).max(elapsed.as_secs_f64() * RETRIES_PER_SECOND);
            *self = Self { tokens: (self.tokens + earned).min(RETRY_BUDGET_MAX), requests, refilled_at: Some(now) };
        }
        // A retry is itself counted as a request, and earns its share.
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
