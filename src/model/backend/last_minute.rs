//! A counter of the events of the last minute.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::clock_ms;

/// Counts by period of 10 s. Each number has the period in its upper 32 bits, and the count in the lower ones.
#[derive(Debug, Default)]
pub(super) struct LastMinute([AtomicU64; 6]);

impl LastMinute {
    /// Counts one event.
    pub(super) fn add(&self, now: Instant) {
        let period = clock_ms(now) / 10_000;
        let add = |old| Some(if old >> 32 == period { old + 1 } else { period << 32 | 1 });
        let count = self.0.get((period % 6) as usize);
        let _ = count.map(|count| count.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add));
    }

    /// Returns the number of events in this period of 10 s and the 5 before it.
    pub(super) fn get(&self, now: Instant) -> u64 {
        let period = clock_ms(now) / 10_000;
        let counts = self.0.iter().map(|count| count.load(Ordering::Relaxed));
        counts.filter(|count| (count >> 32) + 6 > period).map(|count| count & u64::from(u32::MAX)).sum()
    }
}
