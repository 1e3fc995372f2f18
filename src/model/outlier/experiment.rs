//! Experiments: a few requests of real clients that show whether a backend works. No request is sent twice.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::backend::{ClientSet, Counts, Tally};

/// Where a request of an experiment goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// To the backend that is tested.
    Tested,
    /// To any other backend of the pool.
    Control,
}

/// The requests that an experiment takes until the detector looks at it again.
#[derive(Debug, Clone, Copy)]
pub(super) struct Quota {
    /// The number of requests. At most 63 are taken.
    pub(super) requests: u64,
    /// One bit for each request, the lowest first. 1 stands for [`Side::Tested`].
    pub(super) coins: u64,
    /// The clients that take part.
    pub(super) clients: ClientSet,
    /// The clients that take part if they have sticky sessions.
    pub(super) sticky_clients: ClientSet,
}

/// A comparison or a trial of one backend. The pools assign requests to it, and the detector reads the results.
#[derive(Debug, Default)]
pub struct Experiment {
    /// The coins that are left, below one bit that marks their number.
    coins: AtomicU64,
    clients: AtomicU64,
    sticky_clients: AtomicU64,
    /// The responses of each side. A request holds a reference until its response is counted.
    tested: Arc<Tally>,
    control: Arc<Tally>,
}

/// An experiment is equal only to itself.
impl PartialEq for Experiment {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Experiment {}

impl Experiment {
    /// Replaces the rest of the last quota.
    pub(super) fn set_quota(&self, quota: Quota) {
        self.clients.store(quota.clients.0, Ordering::Relaxed);
        self.sticky_clients.store(quota.sticky_clients.0, Ordering::Relaxed);
        let mark = 1 << quota.requests.min(63);
        self.coins.store(mark | (quota.coins & (mark - 1)), Ordering::Relaxed);
    }

    /// Whether the quota has room for a request of `client`.
    pub(crate) fn wants(&self, client: IpAddr, is_sticky: bool) -> bool {
        let clients = if is_sticky { &self.sticky_clients } else { &self.clients };
        self.coins.load(Ordering::Relaxed) > 1 && ClientSet(clients.load(Ordering::Relaxed)).contains(client)
    }

    /// Takes the next coin. Returns the side of the request and the tally for its response, or `None` if no coin is left.
    pub(crate) fn toss(&self) -> Option<(Side, Arc<Tally>)> {
        let take = |coins: u64| (coins > 1).then_some(coins >> 1);
        Some(match self.coins.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).ok()? & 1 {
            1 => (Side::Tested, Arc::clone(&self.tested)),
            _ => (Side::Control, Arc::clone(&self.control)),
        })
    }

    /// Returns the responses of the tested backend, and those of the others.
    pub(super) fn results(&self) -> (Counts, Counts) {
        (self.tested.counts(), self.control.counts())
    }

    /// Returns the number of requests that wait for their response.
    pub(super) fn open(&self) -> u64 {
        (Arc::strong_count(&self.tested) + Arc::strong_count(&self.control) - 2) as u64
    }
}

/// Returns how strongly the counts show that `one` has a larger share of errors than `other`, and 0 if it has not.
///
/// This is Pearson's chi-squared statistic. If one side always fails and the other never, it is the number of responses.
/// By chance alone, it reaches 9 about once in 700 times, and 30 once in 50 million times.
pub(super) fn evidence(one: Counts, other: Counts) -> f64 {
    let [errors, good, other_errors, other_good] = [one.errors, one.good, other.errors, other.good].map(|n| n as f64);
    let difference = errors * other_good - good * other_errors;
    if difference <= 0.0 {
        return 0.0;
    }
    let sums = (errors + good) * (other_errors + other_good) * (errors + other_errors) * (good + other_good);
    (errors + good + other_errors + other_good) * difference * difference / sums
}
