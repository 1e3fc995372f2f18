//! Rate-limits the DNS provider API calls for certificates. Backends choose the wildcards, and the failover needs the
//! same API token, so a backend with many wildcards must not use up the provider's rate limit.
//!
//! This module does no I/O.

use std::time::{Duration, Instant};

/// Average time between two API calls: 600 an hour. A call can take several HTTP requests, and Hetzner allows 3,600 an
/// hour.
pub(super) const CALL_INTERVAL: Duration = Duration::from_secs(6);

/// Size of the token bucket: the number of API calls that need not wait after an idle time. It is enough to order 10
/// wildcard certificates.
const BURST: u32 = 100;

/// A token bucket.
#[derive(Debug)]
pub(super) struct Pace {
    /// When the bucket is full again.
    full_at: Instant,
}

impl Pace {
    pub(super) fn new(now: Instant) -> Self {
        Self { full_at: now }
    }

    /// Reserves a number of calls, and returns how long they must wait.
    pub(super) fn reserve(&mut self, calls: u32, now: Instant) -> Duration {
        self.full_at = self.full_at.max(now) + CALL_INTERVAL * calls;
        (self.full_at - now).saturating_sub(CALL_INTERVAL * BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_free_and_further_calls_wait() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        let mut now = start;
        assert_eq!(pace.reserve(BURST, now), Duration::ZERO);

        (0..600).for_each(|_| now += pace.reserve(1, now));
        assert_eq!(now - start, Duration::from_secs(3600));

        now += Duration::from_secs(86_400);
        assert_eq!(pace.reserve(BURST + 1, now), CALL_INTERVAL, "a quiet day saves up only one burst");
    }
}
