//! Response metrics of a backend: counts by status class, and a histogram of the time to the first byte.

use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the latency histogram's buckets, in milliseconds. One more bucket holds longer times.
pub const BOUNDS_MS: [u64; 10] = [1, 3, 10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000];
/// Number of buckets: one for each bound, and one for longer times.
const TIMES: usize = BOUNDS_MS.len() + 1;
/// The classes of status codes from 1xx to 5xx. Higher codes, which have no meaning, count as 5xx.
const CLASSES: usize = 5;

/// The responses of one backend.
#[derive(Debug, Default)]
pub struct Responses {
    counts: [[AtomicU64; TIMES]; CLASSES],
    /// The sum of all times in microseconds.
    micros: AtomicU64,
}

impl Responses {
    /// Counts a response with this status that began after `wait`.
    pub(super) fn record(&self, status: u16, wait: Duration) {
        let micros = u64::try_from(wait.as_micros()).unwrap_or(u64::MAX);
        let time = BOUNDS_MS.iter().take_while(|bound| micros > **bound * 1000).count();
        let class = usize::from(status / 100).saturating_sub(1).min(CLASSES - 1);
        if let Some(count) = self.counts.get(class).and_then(|times| times.get(time)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the current counts.
    #[must_use]
    pub fn get(&self) -> ResponseCounts {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        ResponseCounts {
            counts: self.counts.each_ref().map(|times| times.each_ref().map(load)),
            micros: load(&self.micros),
        }
    }
}

/// A snapshot of the response metrics of one backend, or the sum for several.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ResponseCounts {
    counts: [[u64; TIMES]; CLASSES],
    micros: u64,
}

impl ResponseCounts {
    /// Returns the number of responses of each class, from 1xx to 5xx.
    #[must_use]
    pub fn by_class(&self) -> [u64; CLASSES] {
        self.counts.map(|times| times.iter().sum())
    }

    /// Returns the number of responses in each bucket of [`BOUNDS_MS`] (not cumulative). The last number counts those
    /// that took longer than the last bound.
    #[must_use]
    pub fn by_time(&self) -> [u64; TIMES] {
        std::array::from_fn(|time| self.counts.iter().filter_map(|times| times.get(time)).sum())
    }

    /// Returns the sum of the times until the responses began.
    #[must_use]
    pub fn total_time(&self) -> Duration {
        Duration::from_micros(self.micros)
    }
}

impl AddAssign for ResponseCounts {
    fn add_assign(&mut self, other: Self) {
        for (count, more) in self.counts.iter_mut().flatten().zip(other.counts.iter().flatten()) {
            *count += more;
        }
        self.micros += other.micros;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_counted_by_class_and_time() {
        let responses = Responses::default();
        for (status, micros) in [(101, 0), (204, 1000), (301, 1001), (404, 30_000_000), (500, 30_000_001), (999, 5000)]
        {
            responses.record(status, Duration::from_micros(micros));
        }
        let mut counts = responses.get();
        assert_eq!(counts.by_class(), [1, 1, 1, 1, 2]);
        assert_eq!(counts.by_time(), [2, 1, 1, 0, 0, 0, 0, 0, 0, 1, 1]);
        assert_eq!(counts.total_time(), Duration::from_micros(60_007_002));
        counts += responses.get();
        assert_eq!((counts.by_class(), counts.by_time()[10]), ([2, 2, 2, 2, 4], 2));
    }
}
