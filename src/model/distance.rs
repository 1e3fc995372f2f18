//! The distance of a member from this balancer, for the policy `nearest`. This module does no I/O.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How long a measured round-trip time counts towards the minimum.
const WINDOW: Duration = Duration::from_mins(1);

/// The smallest change of a distance that is published. Each published change rebuilds the pools, so jitter is ignored.
const CHANGE_MIN: Duration = Duration::from_millis(1);

/// A backend becomes far when its distance exceeds that of the nearest backend by more than this.
const FAR_GAP: Duration = Duration::from_millis(10);

/// A far backend becomes near again when its round-trip time exceeds that of the nearest backend by less than this. It
/// is smaller than [`FAR_GAP`] to prevent flapping.
const NEAR_GAP: Duration = Duration::from_millis(5);

/// The shortest round-trip time to a member in the last minute. Using the minimum filters out lost packets and busy
/// CPUs.
#[derive(Debug, Default)]
pub struct Distance {
    /// The measurements that may still become the minimum of the sliding window, as (time of measurement, round-trip
    /// time). Both values ascend, so the first entry is the current minimum.
    echoes: VecDeque<(Instant, Duration)>,
    published: Option<Duration>,
}

impl Distance {
    /// Adds the round-trip time of a probe. Returns whether [`Distance::get`] has changed.
    pub fn record(&mut self, round_trip: Duration, now: Instant) -> bool {
        self.echoes.retain(|(at, other)| *other < round_trip && now < *at + WINDOW);
        self.echoes.push_back((now, round_trip));

        let shortest = self.echoes.front().map_or(round_trip, |(_, shortest)| *shortest);
        let has_changed = self.published.is_none_or(|published| published.abs_diff(shortest) >= CHANGE_MIN);
        if has_changed {
            self.published = Some(shortest);
        }
        has_changed
    }

    /// Returns the distance to within 1 ms, or `None` before the first sample.
    #[must_use]
    pub fn get(&self) -> Option<Duration> {
        self.published
    }
}

/// Whether a backend at `distance` is far, given the distance of the `nearest` backend in use. A backend whose distance
/// is unknown is far.
#[must_use]
pub fn is_far(distance: Option<Duration>, nearest: Duration, was_far: bool) -> bool {
    distance.is_none_or(|distance| if was_far { distance >= nearest + NEAR_GAP } else { distance > nearest + FAR_GAP })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns how often a backend changes between near and far in ten minutes, and whether it is far at the end.
    fn changes(mut round_trip: impl FnMut(u32) -> Duration) -> (u32, bool) {
        let began = Instant::now();
        let mut distance = Distance::default();
        let mut changes = 0;
        let mut far = false;

        for at in 0..1200 {
            distance.record(round_trip(at), began + MS * 500 * at);
            let was_far = far;
            far = is_far(distance.get(), MS, was_far);
            changes += u32::from(far != was_far);
        }
        (changes, far)
    }

    #[test]
    fn jitter_loss_and_pauses_move_no_backend() {
        let mut random = fastrand::Rng::with_seed(1);
        // Simulate 51 % packet loss: a lost probe is repeated after 100 ms, so its round trip takes 102 ms.
        assert_eq!(changes(|at| MS * if at > 0 && random.u32(..100) < 51 { 102 } else { 2 }), (0, false));
        assert_eq!(changes(|at| MS * if at % 100 > 95 { 2000 } else { 2 }), (0, false));
        assert_eq!(changes(|at| MS * (4 + at / 130 % 2 * 4)), (0, false));
        assert_eq!(changes(|at| MS * (13 - at / 130 % 2 * 4)), (1, true));
        assert_eq!(changes(|at| MS * if (300..600).contains(&at) { 80 } else { 2 }), (2, false));
    }
}
