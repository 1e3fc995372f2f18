//! The `round-robin` policy: backends take turns, in proportion to their weights and evenly spread.
//!
//! The order of the turns is computed once for a list of backends. A choice is one atomic increment of a position that
//! all workers share, however many backends there are.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum number of turns in a schedule. Weights that need more are rounded. For example, 40 backends with the default
/// weight of 100 and one with 77 still fit exactly.
const SCHEDULE_MAX: usize = 4096;

/// In pools that are too large for [`SCHEDULE_MAX`], the round-robin schedule has at most this many slots per backend
/// on average. The error from rounding the weights then stays below a sixteenth of the average weight.
const TURNS_MAX: usize = 8;

/// Pools of up to this many backends use [`smooth_schedule`]. Larger ones do not, because its time is quadratic in the
/// number of backends.
const SMOOTH_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct RoundRobin {
    /// Indices of the backends in the order of their turns.
    schedule: Vec<u32>,
    at: AtomicUsize,
}

impl RoundRobin {
    pub(super) fn new(weights: &[u16]) -> Self {
        Self { schedule: schedule(weights), at: AtomicUsize::new(0) }
    }

    /// Returns the backend whose turn it is, and moves on to the next turn.
    pub(super) fn take(&self) -> Option<usize> {
        let length = self.schedule.len();
        if length == 0 {
            return None;
        }

        // The counter wraps after 2^64 choices. That is harmless: it only makes one round uneven.
        let at = self.at.fetch_add(1, Ordering::Relaxed) % length;
        Some(self.schedule[at] as usize)
    }

    /// Returns the indices of the backends for one full cycle of the schedule, starting at the next turn. Does not
    /// advance the position.
    pub(super) fn upcoming(&self) -> impl Iterator<Item = usize> {
        let length = self.schedule.len();
        let at = self.at.load(Ordering::Relaxed);
        (0..length).map(move |i| self.schedule[(at.wrapping_add(i)) % length] as usize)
    }

    /// Moves the position to the first turn of the backend with the index `backend`. Does nothing for `None`.
    pub(super) fn resume(&self, backend: Option<usize>) {
        if let Some(at) = backend.and_then(|b| self.schedule.iter().position(|turn| *turn as usize == b)) {
            self.at.store(at, Ordering::Relaxed);
        }
    }
}

/// Estimates the memory of a schedule for these weights. Slow start can make it ten times as long, which is included.
pub(crate) fn schedule_bytes(weights: &[u16]) -> usize {
    let turns: usize = reduce(weights).into_iter().map(|turns| turns as usize).sum();
    (10 * turns).min(SCHEDULE_MAX).max(turns) * size_of::<u32>()
}

fn schedule(weights: &[u16]) -> Vec<u32> {
    let weights = reduce(weights);
    if weights.iter().all(|weight| *weight == 1) {
        (0..weights.len()).map(index).collect()
    } else if weights.len() <= SMOOTH_MAX {
        smooth_schedule(&weights)
    } else {
        sorted_schedule(&weights)
    }
}

/// Smooth weighted round robin (nginx's algorithm, 2012). In each turn, every backend gains its weight as credit; the
/// one with the most credit gets the turn and pays the sum of all weights.
fn smooth_schedule(weights: &[u32]) -> Vec<u32> {
    let total: i64 = weights.iter().map(|weight| i64::from(*weight)).sum();
    let mut credits = vec![0_i64; weights.len()];

    (0..total)
        .map(|_| {
            let mut best = 0;
            for at in 0..credits.len() {
                credits[at] += i64::from(weights[at]);
                if credits[at] > credits[best] {
                    best = at;
                }
            }
            credits[best] -= total;
            index(best)
        })
        .collect()
}

/// Builds a schedule that is as evenly spread as [`smooth_schedule`], but in O(n log n). Each backend's turns are
/// equally spaced, and the first turns of all backends are spread over the round by multiples of the golden ratio.
fn sorted_schedule(weights: &[u32]) -> Vec<u32> {
    const ROUND: u64 = 1 << 32;
    /// 2^32 (`ROUND`) divided by the golden ratio. Its multiples spread the first turns of the backends evenly over the
    /// schedule.
    const GOLDEN_STEP: u64 = 0x9e37_79b9;

    let mut turns: Vec<(u64, u32)> = Vec::new();
    for (at, weight) in weights.iter().enumerate() {
        let first = (at as u64).wrapping_mul(GOLDEN_STEP) % ROUND;
        let position = |turn: u32| (u64::from(turn) * ROUND + first) / u64::from((*weight).max(1));
        turns.extend((0..*weight).map(|turn| (position(turn), index(at))));
    }

    turns.sort_unstable();
    turns.into_iter().map(|(_, at)| at).collect()
}

fn index(at: usize) -> u32 {
    u32::try_from(at).unwrap_or(u32::MAX)
}

/// Returns the number of turns for each backend: its weight divided by the greatest common divisor. If the sum still
/// exceeds the maximum length of a schedule, scales the numbers down, but to at least 1.
fn reduce(weights: &[u16]) -> Vec<u32> {
    let common = weights.iter().fold(0, |a, b| gcd(a, *b)).max(1);
    let weights: Vec<u32> = weights.iter().map(|weight| u32::from(weight / common)).collect();

    let total: u64 = weights.iter().map(|weight| u64::from(*weight)).sum();
    let max = SCHEDULE_MAX.max(TURNS_MAX * weights.len()) as u64;
    if total <= max {
        return weights;
    }

    let coarser = |weight: u32| u32::try_from((u64::from(weight) * max + total / 2) / total).unwrap_or(u32::MAX);
    weights.into_iter().map(|weight| coarser(weight).max(1)).collect()
}

/// Returns the greatest common divisor.
#[must_use]
pub fn gcd(a: u16, b: u16) -> u16 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::PolicyName;

    use super::*;
    use crate::balance::Balancer;
    use crate::balance::tests::backend;

    fn take(turns: &RoundRobin, count: usize) -> Vec<usize> {
        (0..count).map(|_| turns.take().unwrap()).collect()
    }

    #[test]
    fn equal_weights_take_turns() {
        assert_eq!(take(&RoundRobin::new(&[100, 100, 100]), 7), [0, 1, 2, 0, 1, 2, 0]);
    }

    #[test]
    fn turns_of_a_heavy_backend_are_spread() {
        assert_eq!(take(&RoundRobin::new(&[500, 100, 100]), 7), [0, 0, 1, 0, 2, 0, 0]);
    }

    #[test]
    fn whole_rounds_are_fair_from_any_start() {
        let turns = RoundRobin::new(&[30, 20, 40]);
        for start in 0..20 {
            let mut counts = [0; 3];
            for at in take(&turns, 27) {
                counts[at] += 1;
            }
            assert_eq!(counts, [9, 6, 12], "start {start}");
            turns.take();
        }
    }

    #[test]
    fn schedule_length_is_bounded() {
        let weights: Vec<u16> = (0..1000).map(|i| 997 - (i % 5)).collect();
        let turns = RoundRobin::new(&weights);
        assert!(turns.schedule.len() <= 9 * 1000);
        assert!((0..1000).all(|at| turns.schedule.contains(&at)));

        let few = RoundRobin::new(&[997, 991, 983, 977, 971]);
        assert!(few.schedule.len() <= SCHEDULE_MAX + 5);
    }

    #[test]
    fn turns_of_ten_thousand_backends_are_spread() {
        let weights: Vec<u16> = (0..10_000).map(|at| if at % 10 == 3 { 399 } else { 100 + at % 2 }).collect();
        let turns = RoundRobin::new(&weights);
        let round = turns.schedule.len();
        assert!(round <= 9 * 10_000, "{round}");

        let mut at = vec![Vec::new(); weights.len()];
        for (turn, backend) in turns.schedule.iter().enumerate() {
            at[*backend as usize].push(turn);
        }

        let mean = 130.0 / 8.0;
        for (turns, weight) in at.iter().zip(&weights) {
            assert!((turns.len() as f64 - f64::from(*weight) / mean).abs() <= 1.0, "{} of {weight}", turns.len());
            let even = round / turns.len();
            let gaps = turns.iter().zip(turns.iter().cycle().skip(1)).map(|(one, next)| (next + round - one) % round);
            assert!(gaps.clone().all(|gap| gap * 10 > even * 9 && gap * 10 < even * 11), "{gaps:?} for {even}");
        }
    }

    #[test]
    fn turn_continues_when_the_list_changes() {
        let pick = |balancer: &Balancer, set: &[_]| balancer.pick(set, [1, 1, 1, 1].into(), &[]).unwrap();
        let [a, b, c, d] = [1, 2, 3, 4].map(|number| backend(number, 1));
        let abd = [a.clone(), b.clone(), d.clone()];
        let first = Balancer::new(PolicyName::RoundRobin, &abd);
        assert_eq!(pick(&first, &abd), 0);

        // The next turn is b's, even after a leaves and c joins.
        let bcd = [b.clone(), c.clone(), d.clone()];
        let second = first.next(PolicyName::RoundRobin, &abd, &bcd);
        assert_eq!([pick(&second, &bcd), pick(&second, &bcd)], [0, 1]);

        // The next turn is d's, but d leaves. The turn passes to b, which followed d in the old list.
        let abc = [a, b, c];
        let third = second.next(PolicyName::RoundRobin, &bcd, &abc);
        assert_eq!(pick(&third, &abc), 1, "b follows d");
    }
}
