//! Rate-limits the rounds of provider calls that repair nothing, so that the provider's quota is left for repairs.
//! Hetzner allows 3,600 calls an hour for a project, and DigitalOcean 250 a minute. This module does no I/O.

use std::time::{Duration, Instant};

/// The sustained rate limit: a balancer earns one provider read every 4 s, which makes 900 an hour.
const READ_COST: Duration = Duration::from_secs(4);

/// How far a balancer may read ahead of its rate limit. This allows a burst of 96 reads.
const DEBT_MAX: Duration = READ_COST.saturating_mul(96);

/// Number of rounds beyond the burst limit that only a change of the membership may use. With them, a balancer that has
/// exhausted its budget still sees the records of a balancer that joins or fails.
const RESERVE: u32 = 4;

/// One target's share of the rate limit for reads at its provider.
#[derive(Debug)]
pub(super) struct Budget {
    /// The time in which the target earns one round of reads.
    cost: Duration,
    /// The time at which the target will have earned all rounds that it has spent so far.
    paid_at: Instant,
}

impl Budget {
    pub(super) fn new(now: Instant) -> Self {
        Self { cost: READ_COST, paid_at: now }
    }

    /// Divides the rate limit among the targets of one provider. `reads` is the total number of reads if each of them
    /// makes one round.
    pub(super) fn share(&mut self, reads: usize) {
        self.cost = READ_COST.saturating_mul(reads.try_into().unwrap_or(u32::MAX));
    }

    /// Returns the shortest interval between rounds while nothing changes. It allows 720 reads an hour, which is below
    /// the rate limit, so that the budget recovers after a burst.
    pub(super) fn idle_interval(&self) -> Duration {
        self.cost * 5 / 4
    }

    /// Charges the budget for a round that has repaired nothing.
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
