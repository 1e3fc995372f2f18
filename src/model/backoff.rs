//! Exponential backoff: the delay before a retry doubles with each failure, up to a maximum.

use std::time::Duration;

/// The delays of one kind of retry. With 1 s and 5 s, they are 1, 2, 4, 5, 5, … s.
///
/// The caller keeps the state: the number of failures for [`delay`](Self::delay), or the last delay for
/// [`after`](Self::after). A caller that needs jitter multiplies the delay by a random factor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The delay before the first retry.
    pub initial: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// Returns the backoff that starts at `initial` and grows up to `max`.
    #[must_use]
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max }
    }

    /// Returns the delay after `retries` earlier retries: `initial * 2^retries`, but at most `max`. Never overflows.
    #[must_use]
    pub fn delay(self, retries: u32) -> Duration {
        self.initial.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }

    /// Returns the delay that follows `last`: twice as long, but at most `max`.
    #[must_use]
    pub fn after(self, last: Duration) -> Duration {
        last.saturating_mul(2).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([0, 1, 2, 3, 32, u32::MAX].map(|retries| backoff.delay(retries).as_secs()), [1, 2, 4, 5, 5, 5]);
        for retries in 0..5 {
            assert_eq!(backoff.after(backoff.delay(retries)), backoff.delay(retries + 1));
        }
        assert_eq!(backoff.after(Duration::MAX), backoff.max);
    }
}
