//! Counts good responses and errors, and which clients got them. Outlier detection reads these counts.

use std::net::IpAddr;
use std::ops::{Add, BitOr, Sub};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

/// A set of clients in 64 bits, to which their addresses are hashed. Two clients share a bit with a chance of 1 in 64.
///
/// An IPv6 /48 network counts as one client, because one customer of a provider often has all of it.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientSet(pub(crate) u64);

impl ClientSet {
    /// The set that contains every client.
    pub(crate) const ALL: Self = Self(u64::MAX);

    /// Returns the set of one client.
    #[must_use]
    pub fn of(client: IpAddr) -> Self {
        let network = match client.to_canonical() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() >> 80) as u64,
        };
        // Fibonacci hashing: neighbouring addresses get different bits.
        Self(1 << (network.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58))
    }

    /// Returns the number of clients. It is too small if they share bits, and at most 64.
    pub(crate) fn count(self) -> u32 {
        self.0.count_ones()
    }

    pub(crate) fn contains(self, client: IpAddr) -> bool {
        self.0 & Self::of(client).0 != 0
    }
}

impl BitOr for ClientSet {
    type Output = Self;
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl Sub for ClientSet {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// Numbers of responses.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) good: u64,
    pub(crate) errors: u64,
}

impl Counts {
    pub(crate) fn all(self) -> u64 {
        self.good + self.errors
    }

    /// Returns the share of errors from 0 to 1. It is 0 without responses.
    pub(crate) fn error_share(self) -> f64 {
        self.errors as f64 / self.all().max(1) as f64
    }

    /// Returns the share of errors in percent.
    pub(crate) fn error_percent(self) -> u8 {
        (self.error_share() * 100.0).round() as u8
    }
}

impl Sub for Counts {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self { good: self.good.saturating_sub(other.good), errors: self.errors.saturating_sub(other.errors) }
    }
}

/// The responses of some period, and their clients.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Outcomes {
    pub(crate) counts: Counts,
    /// The clients that got a good response.
    pub(crate) served: ClientSet,
    /// The clients that got an error.
    pub(crate) failed: ClientSet,
}

impl Add for Outcomes {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        let (one, two) = (self.counts, other.counts);
        Self {
            counts: Counts { good: one.good + two.good, errors: one.errors + two.errors },
            served: self.served | other.served,
            failed: self.failed | other.failed,
        }
    }
}

/// [`Outcomes`] that all worker threads count.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    good: AtomicU64,
    errors: AtomicU64,
    served: AtomicU64,
    failed: AtomicU64,
}

impl Tally {
    /// Counts one response to `client`.
    #[inline]
    pub(crate) fn record(&self, client: IpAddr, is_error: bool) {
        let (count, clients) = if is_error { (&self.errors, &self.failed) } else { (&self.good, &self.served) };
        let bit = ClientSet::of(client).0;
        if clients.load(Ordering::Relaxed) & bit == 0 {
            clients.fetch_or(bit, Ordering::Relaxed);
        }
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the present counts.
    pub(crate) fn counts(&self) -> Counts {
        Counts { good: self.good.load(Ordering::Relaxed), errors: self.errors.load(Ordering::Relaxed) }
    }

    /// Returns all that was counted, and begins again at zero.
    pub(crate) fn take(&self) -> Outcomes {
        let take = |number: &AtomicU64| number.swap(0, Ordering::Relaxed);
        Outcomes {
            counts: Counts { good: take(&self.good), errors: take(&self.errors) },
            served: ClientSet(take(&self.served)),
            failed: ClientSet(take(&self.failed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_network_is_one_client() {
        let of = |text: &str| ClientSet::of(text.parse().unwrap());
        assert_eq!(of("2001:db8:1:1::1"), of("2001:db8:1:ffff::2"));
        assert_ne!(of("2001:db8:1::1"), of("2001:db8:2::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        let neighbours = (1..=20).map(|host| of(&format!("10.0.0.{host}")));
        assert_eq!(neighbours.fold(ClientSet::default(), BitOr::bitor).count(), 20);
    }
}
