//! Rate-limits how often the failover polls the API of a DNS or cloud provider, so that the API quota is left for
//! repairing DNS records and floating IPs. A *round* is one poll with the repairs that follow it, and is charged only
//! if it repairs nothing. Hetzner allows 3,600 calls an hour for a project, and DigitalOcean 250 a minute.
//! This module does no I/O.

use std::time::{Duration, Instant};

/// The sustained rate limit for reads from the API of a DNS or cloud provider: one every 4 s for each balancer, which
/// makes 900 an hour.
const READ_COST: Duration = Duration::from_secs(4);

/// The burst size of the rate limit for a provider's API: 96 reads, expressed as the time that they take at the
/// sustained rate.
const DEBT_MAX: Duration = READ_COST.saturating_mul(96);

/// Number of extra polls of the provider, beyond the burst limit, that are reserved for changes of the cluster's
/// membership and for reloads. With them, a balancer that has exhausted its rate limit still sees the DNS records of a
/// balancer that joins or fails.
const RESERVE: u32 = 4;

/// Number of reloads in a row that poll the provider at once, even if failed retries have exhausted the rate limit.
const RELOAD_BURST: u32 = 3;

/// The time in which one more reload may poll the provider at once.
const RELOAD_COST: Duration = Duration::from_secs(300);

/// A token bucket that limits how often one floating IP or DNS name is polled at its provider's API.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The time in which this token bucket refills by one poll of the provider.
    cost: Duration,
    /// The time at which this token bucket is full again.
    paid_at: Instant,
    /// The time at which the separate token bucket for reloads is full again.
    reloads_paid_at: Instant,
}

impl Budget {
    pub(crate) fn new(now: Instant) -> Self {
        Self { cost: READ_COST, paid_at: now, reloads_paid_at: now }
    }

    /// Takes a token for a reload. Returns whether there was one, so that the reload may poll the provider at once.
    pub(crate) fn take_reload(&mut self, now: Instant) -> bool {
        let paid_at = self.reloads_paid_at.max(now) + RELOAD_COST;
        let has_token = paid_at <= now + RELOAD_COST * RELOAD_BURST;
        if has_token {
            self.reloads_paid_at = paid_at;
        }
        has_token
    }

    /// Slows down this token bucket so that all DNS names at one provider together stay within its rate limit. `reads`
    /// is the number of API reads that it takes to poll every name once.
    pub(crate) fn share(&mut self, reads: usize) {
        self.cost = READ_COST.saturating_mul(reads.try_into().unwrap_or(u32::MAX));
    }

    /// Returns the shortest interval between polls of the provider while nothing changes. It allows 720 reads an hour,
    /// which is below the rate limit, so that the token bucket refills after a burst.
    pub(crate) fn idle_interval(&self) -> Duration {
        self.cost * 5 / 4
    }

    /// Takes one token from the bucket, for a poll of the provider that has led to no repair.
    pub(crate) fn spend(&mut self, now: Instant) {
        // Cap how far the token bucket can be overdrawn. Retries and pending repairs call the provider even if the
        // bucket is empty. Without a cap, they could indefinitely block the `RESERVE` polls that are kept for
        // membership changes.
        let paid_at_max = now + DEBT_MAX + self.cost * RESERVE;
        self.paid_at = (self.paid_at.max(now) + self.cost).min(paid_at_max);
    }

    /// Returns the earliest time, not before `wanted`, at which the rate limit allows another routine poll of the
    /// provider. `uses_reserve` also allows the extra polls that are reserved for membership changes and
    /// reloads.
    pub(crate) fn earliest_round(&self, wanted: Instant, uses_reserve: bool) -> Instant {
        let reserve = if uses_reserve { self.cost * RESERVE } else { Duration::ZERO };
        let credit = DEBT_MAX + reserve;

        wanted + (self.paid_at + self.cost).saturating_duration_since(wanted + credit)
    }
}
