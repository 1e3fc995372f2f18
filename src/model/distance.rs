//! The distance of a member from this balancer, for the policy `nearest`. This module does no I/O.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time for which an echo counts.
const WINDOW: Duration = Duration::from_mins(1);
/// A smaller change is not published, because each one computes the pools again.
const CHANGE_MIN: Duration = Duration::from_millis(1);
/// A backend becomes far at more than this above the nearest one, and near again at less than [`NEAR_GAP`].
const FAR_GAP: Duration = Duration::from_millis(10);
const NEAR_GAP: Duration = Duration::from_millis(5);

/// The shortest round trip of the last minute. The minimum ignores lost packets and busy processors.
#[derive(Debug, Default)]
pub struct Distance {
    /// The echoes that may still become the minimum, with their times. Later ones are longer.
    echoes: VecDeque<(Instant, Duration)>,
    published: Option<Duration>,
}

impl Distance {
    /// Adds the round trip of an echo. Returns whether [`Distance::get`] has changed.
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

    /// Returns the distance to within 1 ms, or `None` before the first echo.
    #[must_use]
    pub fn get(&self) -> Option<Duration> {
        self.published
    }
}

/// Whether a backend is far, if the nearest backend in use has the distance `nearest`.
pub(crate) fn is_far(distance: Option<Duration>, nearest: Duration, was_far: bool) -> bool {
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
        // A lost request is repeated after 100 ms.
        assert_eq!(changes(|at| MS * if at > 0 && random.u32(..100) < 51 { 102 } else { 2 }), (0, false));
        assert_eq!(changes(|at| MS * if at % 100 > 95 { 2000 } else { 2 }), (0, false));
        assert_eq!(changes(|at| MS * (4 + at / 130 % 2 * 4)), (0, false));
        assert_eq!(changes(|at| MS * (13 - at / 130 % 2 * 4)), (1, true));
        assert_eq!(changes(|at| MS * if (300..600).contains(&at) { 80 } else { 2 }), (2, false));
    }
}
