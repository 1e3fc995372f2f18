//! Compares a new program with the one that it replaces, during `scrimp restart --watch`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::{Backend, ClientSet, Load};
use crate::deploy::Uncompared;

/// The failures of a new program, by what the old one says about them. Other requests take no lock here.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The old program, while it answers the requests that the new one fails.
    old: Mutex<Option<Arc<Backend>>>,
    /// Whether `old` is set.
    is_watched: AtomicBool,
    /// The requests that the new program has failed and the old one has served.
    pub regressions: AtomicU64,
    /// The responses with a status below 500 that are errors in gRPC.
    pub grpc_errors: AtomicU64,
    uncompared: Mutex<Uncompared>,
    /// The number of [`Overdue`] requests of each client.
    overdue: Mutex<BTreeMap<ClientSet, u32>>,
}

/// A request to a watched program that has waited for 2 s. It counts until this is dropped.
#[derive(Debug)]
pub struct Overdue(Arc<Load>, ClientSet);

impl Overdue {
    /// Begins to count a request of `client`.
    #[must_use]
    pub fn new(load: Arc<Load>, client: IpAddr) -> Self {
        *load.comparison.overdue.lock().entry(ClientSet::of(client)).or_default() += 1;
        Self(load, ClientSet::of(client))
    }
}

impl Drop for Overdue {
    fn drop(&mut self) {
        self.0.comparison.overdue.lock().entry(self.1).and_modify(|count| *count -= 1);
    }
}

impl Comparison {
    /// Returns the old program, or `None` if no watch is in progress.
    #[must_use]
    pub fn old(&self) -> Option<Arc<Backend>> {
        self.old.lock().clone()
    }

    /// Whether a watch is in progress.
    #[must_use]
    #[inline]
    pub fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    pub(crate) fn set_old(&self, old: Option<Arc<Backend>>) {
        self.is_watched.store(old.is_some(), Ordering::Relaxed);
        *self.old.lock() = old;
    }

    /// Counts a failed request of `client` that the old program did not get.
    pub fn record_uncompared(&self, client: IpAddr) {
        self.uncompared.lock().add(client);
    }

    /// Counts a request that `client` has given up, unless clients had to wait for the old program too.
    pub(super) fn record_abandoned(&self, client: IpAddr) {
        if self.was_quick() {
            self.record_uncompared(client);
        }
    }

    /// Whether 99 % of the old program's responses were quick. The time in the balancer's queue does not count.
    fn was_quick(&self) -> bool {
        self.old().is_some_and(|old| {
            old.load.slow_responses.load(Ordering::Relaxed) <= old.load.responses.by_class().iter().sum::<u64>() / 100
        })
    }

    /// Returns the number of further regressions if the clients of all [`Overdue`] requests gave up now.
    pub(super) fn waiting(&self) -> u8 {
        let (known, overdue) = (self.uncompared(), self.overdue.lock().clone());
        let clients = overdue.into_iter().flat_map(|(client, count)| (0..count.min(2)).map(move |_| client));
        let all = clients.filter(|_| self.was_quick()).map(Uncompared::of).fold(known, Uncompared::and);
        u8::try_from(all.regressions() - known.regressions()).unwrap_or(u8::MAX)
    }

    /// Returns the failed requests that the old program did not get.
    #[must_use]
    pub fn uncompared(&self) -> Uncompared {
        *self.uncompared.lock()
    }

    /// Counts a request that the new program has failed and the old one has served.
    pub fn record_regression(&self) {
        self.regressions.fetch_add(1, Ordering::Relaxed);
    }
}
