//! The `least-connections` policy: the fewest open requests or connections in relation to the weight. Backends with
//! equal load take turns.
//!
//! Up to [`EXACT_MAX`] backends, all loads are compared. For 10,000 backends, that would cost more than the request
//! itself. So in larger pools, only [`SAMPLE`] backends are compared: the one whose turn it is and random others. Two
//! random ones already give a nearly even load (Mitzenmacher 1996); if a fifth of the pool is idle, a sample of 16
//! misses it once in 36 picks.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::round_robin::RoundRobin;
use super::tried::TriedAddresses;
use crate::backend::Backend;

/// In pools of up to this many backends, the loads of all backends are compared.
const EXACT_MAX: usize = 64;

/// How many backends are compared in pools of more than [`EXACT_MAX`].
const SAMPLE: usize = 16;

pub(super) fn pick(backends: &[Arc<Backend>], turns: &RoundRobin, tried: &TriedAddresses<'_>) -> Option<usize> {
    let count = backends.len();
    let turn = turns.take().filter(|at| *at < count)?;

    if count <= EXACT_MAX {
        least((turn..count).chain(0..turn), backends, tried)
    } else {
        let mut random = fastrand::Rng::new();
        let others = (1..SAMPLE).map(|_| random.usize(0..count));
        least(std::iter::once(turn).chain(others), backends, tried)
    }
}

/// A backend with its load at the time of the comparison.
#[derive(Clone, Copy)]
struct Candidate {
    at: usize,
    open: u64,
    weight: u64,
}

/// Returns the least loaded untried candidate; the first one if several are equal.
fn least(
    candidates: impl Iterator<Item = usize>,
    backends: &[Arc<Backend>],
    tried: &TriedAddresses<'_>,
) -> Option<usize> {
    let mut best: Option<Candidate> = None;
    for at in candidates {
        let backend = &backends[at];
        let open = u64::from(backend.load.active.load(Ordering::Relaxed));
        let weight = u64::from(backend.share());

        // Compare `open / weight` by cross-multiplying, which avoids a division.
        let is_better = best.is_none_or(|best| open * best.weight < best.open * weight);
        if is_better && !tried.contains(&backend.address) {
            best = Some(Candidate { at, open, weight });
        }
    }
    best.map(|best| best.at)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use scrimp_model::app::PolicyName;

    use crate::backend::Lease;
    use crate::balance::Balancer;
    use crate::balance::tests::{backend, many};

    #[test]
    fn load_is_relative_to_weight() {
        let client = IpAddr::from([1, 1, 1, 1]);
        let backends = [backend(1, 100), backend(2, 200)];
        let balancer = Balancer::new(PolicyName::LeastConnections, &backends);

        let mut held = Vec::new();
        for _ in 0..30 {
            let at = balancer.pick(&backends, client, &[]).unwrap();
            held.push(Lease::new(Arc::clone(&backends[at])));
        }
        let to_second = held.iter().filter(|lease| Arc::ptr_eq(lease.backend(), &backends[1])).count();
        assert_eq!(to_second, 20);

        held.retain(|lease| Arc::ptr_eq(lease.backend(), &backends[1]));
        for _ in 0..5 {
            assert_eq!(balancer.pick(&backends, client, &[]), Some(0));
        }
    }

    #[test]
    fn turn_continues_when_the_list_changes() {
        let client = IpAddr::from([1, 1, 1, 1]);
        let [a, b, c] = [1, 2, 3].map(|number| backend(number, 100));
        let all = [a.clone(), b.clone(), c.clone()];
        let first = Balancer::new(PolicyName::LeastConnections, &all);
        assert_eq!(first.pick(&all, client, &[]), Some(0));

        // The backend whose turn is next (b) leaves the pool for a while, so the turn passes to c.
        let fewer = [a, c];
        let second = first.next(PolicyName::LeastConnections, &all, &fewer);
        assert_eq!(second.pick(&fewer, client, &[]), Some(1));

        let third = second.next(PolicyName::LeastConnections, &fewer, &all);
        assert_eq!([third.pick(&all, client, &[]), third.pick(&all, client, &[])], [Some(0), Some(1)]);
    }

    #[test]
    fn busy_half_of_a_thousand_is_avoided() {
        let seed = scrimp_model::testing::test_seed();
        fastrand::seed(seed);
        let client = IpAddr::from([1, 1, 1, 1]);
        let backends = many(1000, |_| 100);
        let balancer = Balancer::new(PolicyName::LeastConnections, &backends);

        // Idle backends take turns.
        for turn in 0..1000 {
            assert_eq!(balancer.pick(&backends, client, &[]), Some(turn));
        }

        let busy: Vec<Lease> = backends
            .iter()
            .step_by(2)
            .flat_map(|backend| std::iter::repeat_with(|| Lease::new(Arc::clone(backend))).take(20))
            .collect();
        let held: Vec<Lease> = (0..4000)
            .map(|_| Lease::new(Arc::clone(&backends[balancer.pick(&backends, client, &[]).unwrap()])))
            .collect();

        let open: Vec<u32> = backends.iter().map(|one| one.load.active.load(Ordering::Relaxed)).collect();
        // An exact comparison of all backends would leave 20 open requests on each busy one and 8 on each idle one.
        // Allow a few picks of busy ones: about once in 30,000 picks, the randomly sampled backends include no idle
        // one.
        let missed: u32 = open.iter().step_by(2).map(|open| open - 20).sum();
        assert!(missed <= 4, "{missed} of 4,000");
        assert!(open.iter().skip(1).step_by(2).all(|open| (5..=10).contains(open)), "{open:?}");
        drop((busy, held));
    }

    #[test]
    fn heavy_half_of_a_thousand_gets_its_share() {
        let client = IpAddr::from([1, 1, 1, 1]);
        let backends = many(1000, |at| if at % 2 == 0 { 100 } else { 300 });
        let balancer = Balancer::new(PolicyName::LeastConnections, &backends);

        let held: Vec<Lease> = (0..20_000)
            .map(|_| Lease::new(Arc::clone(&backends[balancer.pick(&backends, client, &[]).unwrap()])))
            .collect();
        let to_heavy = held.iter().filter(|lease| lease.backend().weight.get() == 300).count();
        assert!((14_700..15_300).contains(&to_heavy), "{to_heavy} of 20,000 at three to one");
    }
}
