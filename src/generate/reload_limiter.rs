//! Debounces and rate-limits reloads: a single change is applied after 100 ms, and many in a row with about one reload
//! every 2 s. The caller passes the current time, so that tests need not wait.

use std::time::{Duration, Instant};

/// Debounce time: how long a change waits for further ones, so that they are applied together.
pub const DEBOUNCE: Duration = Duration::from_millis(100);

/// Refill interval of the token bucket: one more reload is allowed after this time. Reloads are limited because each
/// one leaves old worker processes running for a while and makes clients open new connections.
pub const REFILL: Duration = Duration::from_secs(2);

/// Size of the token bucket: the maximum burst of reloads.
const TOKENS_MAX: f64 = 2.0;

/// A token bucket that limits reloads: it holds at most two tokens and gets a new one every 2 s.
///
/// The second token is spent only on a change that is followed by a quiet period. While changes keep coming, the next
/// reload waits until 2 s after the last one. So 500 changes within one second cost two reloads: one at their
/// beginning, and one for the final state. No change waits longer than 2 s.
#[derive(Debug)]
pub struct ReloadLimiter {
    /// The tokens at the time `counted_at`.
    tokens: f64,
    counted_at: Instant,
    /// The time of the first change that is not applied yet.
    first: Option<Instant>,
    /// The time of the latest change.
    last: Instant,
}

impl ReloadLimiter {
    /// Starts with all tokens and no change to apply.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self { tokens: TOKENS_MAX, counted_at: now, first: None, last: now }
    }

    /// Records a change.
    pub fn changed(&mut self, now: Instant) {
        self.first.get_or_insert(now);
        self.last = now;
    }

    /// Returns when to apply the changes, or `None` if all are applied.
    #[must_use]
    pub fn due(&self) -> Option<Instant> {
        let debounced = self.first? + DEBOUNCE;

        // If the changes have stopped, reload as soon as one token is available. If they keep coming, wait until the
        // token bucket is full or has gained a whole token.
        let if_quiet = (self.last + DEBOUNCE).max(self.available_at(1.0));
        let if_busy = self.counted_at + REFILL.mul_f64((TOKENS_MAX - self.tokens).clamp(0.0, 1.0));
        Some(debounced.max(if_quiet.min(if_busy)))
    }

    /// Records that the changes so far are being applied.
    pub fn begin(&mut self) {
        self.first = None;
    }

    /// Takes a token, after a reload or an attempt to reload.
    pub fn take_token(&mut self, now: Instant) {
        self.tokens = (self.tokens_at(now) - 1.0).max(0.0);
        self.counted_at = now;
    }

    fn tokens_at(&self, now: Instant) -> f64 {
        let refill = now.saturating_duration_since(self.counted_at).as_secs_f64() / REFILL.as_secs_f64();
        (self.tokens + refill).min(TOKENS_MAX)
    }

    /// Returns when the bucket has this number of tokens.
    fn available_at(&self, tokens: f64) -> Instant {
        self.counted_at + REFILL.mul_f64((tokens - self.tokens).max(0.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 20 s with changes at the given milliseconds. Returns the time of each reload, and the time of the last
    /// change that it included.
    fn simulate(changes: &[u64]) -> Vec<(u64, u64)> {
        let start = Instant::now();
        let mut limiter = ReloadLimiter::new(start);
        let mut reloads = Vec::new();
        let mut changes = changes.iter().copied().peekable();
        let mut last_change = 0;

        for millisecond in 0..20_000 {
            let now = start + Duration::from_millis(millisecond);
            while let Some(at) = changes.next_if(|at| *at <= millisecond) {
                limiter.changed(now);
                last_change = at;
            }

            if limiter.due().is_some_and(|due| due <= now) {
                limiter.begin();
                limiter.take_token(now);
                reloads.push((millisecond, last_change));
            }
        }
        reloads
    }

    #[test]
    fn single_change_is_applied_after_100_ms() {
        assert_eq!(simulate(&[1000]), [(1100, 1000)]);
        assert_eq!(simulate(&[1000, 1300]), [(1100, 1000), (1400, 1300)]);
    }

    #[test]
    fn kubernetes_ingress_2836_burst_of_500_changes_costs_two_reloads() {
        let changes: Vec<u64> = (0..500).map(|i| 1000 + i * 2).collect();
        let reloads = simulate(&changes);
        assert_eq!(reloads.len(), 2, "{reloads:?}");
        assert_eq!(reloads.last().unwrap().1, 1998);
    }

    #[test]
    fn continuous_changes_cost_one_reload_every_two_seconds() {
        let changes: Vec<u64> = (0..1000).map(|i| 1000 + i * 10).collect();
        let reloads = simulate(&changes);
        assert!(reloads.len() <= 7, "{reloads:?}");
        assert!(reloads.windows(2).all(|pair| pair[1].0 - pair[0].0 <= 2001), "{reloads:?}");
        assert_eq!(reloads.last().unwrap().1, 10_990);
    }

    #[test]
    fn changes_after_spent_tokens_wait_at_most_two_seconds() {
        let changes = (0..1000).map(|i| 1500 + i * 10);
        let reloads = simulate(&[1000, 1200].into_iter().chain(changes).collect::<Vec<_>>());
        assert!(reloads.windows(2).all(|pair| pair[1].0 - pair[0].0 <= 2001), "{reloads:?}");
        assert!(reloads.len() <= 8, "{reloads:?}");
    }

    #[test]
    fn nginx_gateway_fabric_5524_flapping_backends_cost_one_reload_every_two_seconds() {
        // Each backend changes its state once a second. With 50 backends, their changes are spread over the second.
        for flapping in [1, 50] {
            let mut changes: Vec<u64> =
                (0..flapping).flat_map(|at| (0..18).map(move |second| 1000 + second * 1000 + at * 19)).collect();
            changes.sort_unstable();
            let reloads = simulate(&changes);

            assert!(reloads.len() <= 11, "{flapping}: {} reloads: {reloads:?}", reloads.len());
            let in_any_ten_seconds = reloads
                .iter()
                .map(|(from, _)| reloads.iter().filter(|(at, _)| (*from..from + 10_000).contains(at)).count());
            assert!(in_any_ten_seconds.max() <= Some(6), "{flapping}: {reloads:?}");
            assert_eq!(reloads.last().unwrap().1, *changes.last().unwrap());
        }
    }

    #[test]
    fn slow_steady_changes_cost_one_reload_every_two_seconds() {
        let changes: Vec<u64> = (0..50).map(|i| 1000 + i * 150).collect();
        let reloads = simulate(&changes);
        assert!(reloads.len() <= 6, "{reloads:?}");
        assert_eq!(reloads.last().unwrap().1, 1000 + 49 * 150);
    }
}
