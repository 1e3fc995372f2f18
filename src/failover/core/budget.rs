//! Limits the rounds that repair nothing, so that a provider's quota is left for those that do. Hetzner allows 3,600
//! calls an hour for a project, and DigitalOcean 250 a minute. This module does no I/O.

use std::time::{Duration, Instant};

/// Time in which a balancer earns one read of a provider. That makes 900 an hour.
const READ_COST: Duration = Duration::from_secs(4);
/// The debt that a balancer may have after a round. That allows 96 reads at once.
const DEBT_MAX: Duration = READ_COST.saturating_mul(96);
/// Number of further rounds for changes of the membership. They find the records that other rounds had to miss.
const RESERVE: u32 = 4;

/// One target's share of the reads of its provider.
#[derive(Debug)]
pub(super) struct Budget {
    /// The time in which the target earns one round.
    cost: Duration,
    /// When all rounds so far have been earned.
    paid_at: Instant,
}

impl Budget {
    pub(super) fn new(now: Instant) -> Self {
        Self { cost: READ_COST, paid_at: now }
    }

    /// Sets the number of reads in one round of each target of the provider together.
    pub(super) fn share(&mut self, reads: usize) {
        self.cost = READ_COST.saturating_mul(reads.try_into().unwrap_or(u32::MAX));
    }

    /// Returns the shortest interval between rounds while nothing changes. It allows 720 reads an hour, which is below
    /// the rate limit, so that the budget recovers after a burst.
    pub(super) fn idle_interval(&self) -> Duration {
        self.cost * 5 / 4
    }

    /// Notes a round that has repaired nothing.
    pub(super) fn spend(&mut self, now: Instant) {
        // Cap the debt. Retries and rounds for expected repairs run even if the budget is exhausted, and would
        // otherwise block the reserve indefinitely.
        let paid_at_max = now + DEBT_MAX + self.cost * RESERVE;
        self.paid_at = (self.paid_at.max(now) + self.cost).min(paid_at_max);
    }

    /// Returns the earliest time, not before `wanted`, for a round that may repair nothing.
    pub(super) fn earliest_round(&self, wanted: Instant, uses_reserve: bool) -> Instant {
        let reserve = if uses_reserve { self.cost * RESERVE } else { Duration::ZERO };
        let credit = DEBT_MAX + reserve;

        wanted + (self.paid_at + self.cost).saturating_duration_since(wanted + credit)
    }
}
