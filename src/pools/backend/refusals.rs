//! Passive health check of a UDP backend: the network reports (by ICMP) that its port is closed or unreachable.
//!
//! After such a report, new flows skip the backend for 1 s. Then one flow tries it again. If that flow is refused too,
//! the backoff doubles, up to 32 s.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;

use super::clock_ms;

/// How long new flows skip a backend that refuses datagrams.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(32));

/// How long a single flow tries the backend after a backoff, before all flows may use it again. This is enough because
/// a refusal arrives after one round trip.
const TRIAL: Duration = Duration::from_secs(1);

/// The refusals of a UDP backend since it last worked.
#[derive(Debug, Default)]
pub struct Refusals {
    /// Number of backoffs so far; 0 while the backend works.
    backoffs: AtomicU32,
    /// When the current backoff ends, or the trial period after it in which a single flow tests the backend. Measured
    /// by [`clock_ms`].
    until_ms: AtomicU64,
    /// Whether a single flow is currently trying the backend after a backoff.
    is_trial: AtomicBool,
}

impl Refusals {
    /// Records a refusal at `now`, and starts a backoff. Refusals during a backoff are ignored, because they are for
    /// datagrams that were sent before it.
    pub fn record(&self, now: Instant) {
        let was_trial = self.is_trial.swap(false, Ordering::Relaxed);
        if self.is_backing_off(now) && !was_trial {
            return;
        }

        let backoffs = self.backoffs.fetch_add(1, Ordering::Relaxed);
        self.wait(now, BACKOFF.delay(backoffs));
    }

    fn wait(&self, now: Instant, time: Duration) {
        let time = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.until_ms.store(clock_ms(now).saturating_add(time), Ordering::Relaxed);
    }

    /// Forgets all refusals, because the backend has responded.
    pub fn clear(&self) {
        if self.backoffs.load(Ordering::Relaxed) > 0 {
            self.backoffs.store(0, Ordering::Relaxed);
            self.is_trial.store(false, Ordering::Relaxed);
        }
    }

    /// Returns whether new flows skip the backend at `now`.
    #[must_use]
    pub fn is_backing_off(&self, now: Instant) -> bool {
        self.backoffs.load(Ordering::Relaxed) > 0 && clock_ms(now) < self.until_ms.load(Ordering::Relaxed)
    }

    /// Returns whether a new flow may use the backend at `now`. After a backoff, only one trial flow may. If that flow
    /// is not refused within 1 s, all may: many UDP applications never reply, so silence counts as success.
    pub fn allow(&self, now: Instant) -> bool {
        if self.backoffs.load(Ordering::Relaxed) == 0 {
            return true;
        }
        if self.is_backing_off(now) {
            return false;
        }

        // The one flow that tested the backend after the backoff was not refused, so all flows may use it again.
        if self.is_trial.load(Ordering::Relaxed) {
            self.clear();
            return true;
        }

        self.wait(now, TRIAL);
        // Only one flow may test the backend after a backoff. If two threads get here at once, the swap lets only one
        // of them through.
        !self.is_trial.swap(true, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_flow_tries_a_refusing_backend_after_each_pause() {
        let refusals = Refusals::default();
        let start = Instant::now();
        let at = |seconds: f64| start + Duration::from_secs_f64(seconds);
        assert!(refusals.allow(start) && refusals.allow(start));

        refusals.record(start);
        refusals.record(at(0.5));
        assert!(!refusals.allow(at(0.9)), "the first pause takes 1 s");
        assert!(refusals.allow(at(1.1)) && !refusals.allow(at(1.1)), "one flow tries it");

        refusals.record(at(1.2));
        assert!(!refusals.allow(at(3.1)), "the second pause takes 2 s");
        assert!(refusals.allow(at(3.3)) && !refusals.allow(at(3.3)));
        assert!(refusals.allow(at(4.4)) && refusals.allow(at(4.4)), "the trial was not refused");

        refusals.record(at(5.0));
        refusals.clear();
        assert!(refusals.allow(at(5.1)) && refusals.allow(at(5.1)), "the backend has answered");
    }

    #[test]
    fn sozu_237_longest_pause_is_half_a_minute() {
        let refusals = Refusals::default();
        let start = Instant::now();
        let mut now = start;
        let mut trials = Vec::new();

        while now - start < Duration::from_secs(200) {
            if refusals.allow(now) {
                trials.push((now - start).as_secs());
                refusals.record(now);
            }
            now += Duration::from_millis(100);
        }
        assert_eq!(trials, [0, 1, 3, 7, 15, 31, 63, 95, 127, 159, 191]);
    }
}
