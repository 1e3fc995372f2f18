//! A counter of the events of the last minute.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::clock_ms;

/// The minute is divided into `PERIODS` periods of `PERIOD_MS` each.
const PERIODS: u64 = 6;
const PERIOD_MS: u64 = 10_000;

/// A ring of counters, one for each period of 10 s. Each has its period's number in the upper 32 bits, and the count in
/// the lower ones.
#[derive(Debug, Default)]
pub(super) struct LastMinute([AtomicU64; PERIODS as usize]);

impl LastMinute {
    /// Counts one event.
    pub(super) fn add(&self, now: Instant) {
        let period = clock_ms(now) / PERIOD_MS;
        let slot = &self.0[(period % PERIODS) as usize];

        // A slot that still holds an older period restarts at 1.
        let add = |old| Some(if old >> 32 == period { old + 1 } else { period << 32 | 1 });
        let _ = slot.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    /// Returns the number of events in the current period of 10 s and the 5 before it.
    pub(super) fn get(&self, now: Instant) -> u64 {
        let period = clock_ms(now) / PERIOD_MS;
        let slots = self.0.iter().map(|slot| slot.load(Ordering::Relaxed));
        slots.filter(|slot| (slot >> 32) + PERIODS > period).map(|slot| slot & u64::from(u32::MAX)).sum()
    }
}
