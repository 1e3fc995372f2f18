//! Keeps new orders below the CA's rate limit, and shares it fairly: a backend with many names delays only itself.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use scrimp_model::certificate::CertificateName;
use scrimp_pools::backend::Backend;

/// Maximum number of orders within [`PERIOD`], by all balancers. Let's Encrypt allows 300. The rest is a margin for
/// balancers that order at the same time.
pub(super) const ORDERS_MAX: usize = 270;

/// The sliding window of the CA's rate limit on certificate orders.
pub(super) const PERIOD: Duration = Duration::from_secs(3 * 3600);

/// A backend may order a certificate while its own orders are fewer than this multiple of the remaining quota. So a
/// first backend can take 203 of the 270 orders, and a second one 51 of the remaining 67.
const SHARE: usize = 3;

/// The identity under which a backend's certificate orders are counted, to give each backend a fair share of the CA's
/// rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claimant(pub(super) u64);

impl Claimant {
    /// Returns the identity under which a backend's certificate orders are counted. All backends that were invited for
    /// the same domains share one. Otherwise each restart, and each use of a reusable invitation, would give an
    /// attacker a new share of the CA's rate limit.
    pub(super) fn of(backend: &Backend) -> Self {
        let pass = backend.load.pass();
        let domains = pass.as_ref().and_then(|pass| pass.permissions.domains.as_ref());
        Self(domains.map_or(backend.node.0, |domains| BuildHasherDefault::<DefaultHasher>::new().hash_one(domains)))
    }
}

/// The certificate orders within the last [`PERIOD`], tracked to stay below the CA's rate limit.
#[derive(Debug, Default)]
pub(super) struct Quota {
    /// For each certificate order, oldest first: its time, its domain name, and the backend that offers that domain.
    orders: VecDeque<(Instant, CertificateName, Claimant)>,
    counts: BTreeMap<Claimant, usize>,
}

impl Quota {
    /// Counts a certificate order against the quota. Each name is counted only once, because this balancer adds its own
    /// orders twice: when it places them, and when it sees the resulting certificate.
    pub(super) fn add(&mut self, name: &CertificateName, backend: Claimant, now: Instant) {
        if !self.orders.iter().any(|(_, known, _)| known == name) {
            self.orders.push_back((now, name.clone(), backend));
            *self.counts.entry(backend).or_default() += 1;
        }
    }

    /// Forgets the certificate orders that have left the rate limit's sliding window.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((.., backend)) = self.orders.pop_front_if(|(at, ..)| now >= *at + PERIOD) {
            let count = self.counts.entry(backend).or_default();
            *count = count.saturating_sub(1);
        }
        self.counts.retain(|_, count| *count > 0);
    }

    /// Returns the number of a backend's orders within [`PERIOD`].
    pub(super) fn count(&self, backend: Claimant) -> usize {
        self.counts.get(&backend).copied().unwrap_or(0)
    }

    /// Whether a backend's share of the quota allows another order.
    pub(super) fn allows(&self, backend: Claimant) -> bool {
        self.count(backend) < SHARE * ORDERS_MAX.saturating_sub(self.orders.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_that_comes_later_need_not_wait() {
        let mut quota = Quota::default();
        let start = Instant::now();
        let mut fill = |backend: u64| {
            let names = (0..1000).map(|number| format!("a{number}.b{backend}.de").parse().unwrap());
            for name in names {
                if quota.allows(Claimant(backend)) {
                    quota.add(&name, Claimant(backend), start);
                }
            }
            quota.count(Claimant(backend))
        };

        assert_eq!([1, 2, 3, 4].map(&mut fill), [203, 51, 12, 3]);

        quota.expire(start + PERIOD);
        assert_eq!((quota.count(Claimant(1)), quota.orders.len()), (0, 0));
    }
}
