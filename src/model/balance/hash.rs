//! The `hash` policy, for sticky sessions: each client address gets the same backend, as long as that backend is
//! available.
//!
//! This is multi-probe consistent hashing (Appleton and O'Reilly 2015). Each backend has about [`POINTS`] points on a
//! ring. A client has [`PROBES`] positions on the ring and gets the backend whose point follows one of them most
//! closely. The position of a point depends only on the backend's address: balancers that see the same members choose
//! alike, and a backend that joins or leaves moves only its own clients. Backends that were already tried are skipped
//! as if they had left, so that a client's retry and its later requests go to the same backend.
//!
//! The number of points is proportional to the weight and may be a fraction. A backend with 40.25 points has 40 that
//! count for all clients and one that counts for a quarter of them, selected by hash. Only the ratio of the weights
//! matters, and a growing pool never reaches a size at which all clients move. When weights differ, a backend that
//! joins or leaves changes the average weight, and with it the others' number of points a little.
//!
//! With equal weights, the shares have a standard deviation of 5 % (26 % for a single point with 8 probes, divided by
//! the square root of 32). The ring takes 300 bytes a backend.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::tried::TriedAddresses;
use crate::backend::{Backend, FULL_SHARE};

/// Average number of points of a backend.
const POINTS: u64 = 32;
/// Number of positions of a client.
const PROBES: u64 = 8;
/// How many points are examined after a probe. More are only needed when most backends were already tried.
const WALK_MAX: usize = 64;
/// A point is divided into this many parts, for backends with a fractional number of points.
const PARTS: u64 = 1 << PART_BITS;

const INDEX_BITS: u32 = 24;
const PART_BITS: u32 = 8;
const POSITION_SHIFT: u32 = INDEX_BITS + PART_BITS;
/// 2^64 divided by the golden ratio: the step of SplitMix64 (Steele, Lea, Flood 2014).
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug)]
pub(super) struct Ring {
    /// Sorted. Position (32 bits), number of parts that count (8 bits, 0 means all), index of the backend (24 bits).
    points: Vec<u64>,
    /// The ring is divided into equal segments. For each, the index of the first point in or after it.
    starts: Vec<u32>,
    /// Number of low bits of a position that are the offset in its segment.
    segment_bits: u32,
}

impl Ring {
    pub(super) fn new(backends: &[Arc<Backend>]) -> Self {
        let total: u64 = backends.iter().map(|backend| u64::from(backend.weight.get())).sum::<u64>().max(1);
        let all = backends.len() as u64 * POINTS * PARTS;
        let mut points = Vec::with_capacity(backends.len() * (POINTS as usize + 1));
        for (at, backend) in (0..1_u64 << INDEX_BITS).zip(backends) {
            let parts = u64::from(backend.weight.get()) * all / total;
            // A new backend has only some of its points, and the others keep theirs: each client moves at most once.
            let parts = (parts * u64::from(backend.tenths) / u64::from(FULL_SHARE)).max(1);
            let seed = hash_address(backend.address);
            let point =
                |number: u64, parts: u64| (position(seed, number) << POSITION_SHIFT) | (parts << INDEX_BITS) | at;
            let whole = parts / PARTS;
            points.extend((0..whole).map(|number| point(number, 0)));
            if !parts.is_multiple_of(PARTS) {
                points.push(point(whole, parts % PARTS));
            }
        }
        points.sort_unstable();
        let segments_log2 = (points.len() / 4).max(1).next_power_of_two().ilog2().min(INDEX_BITS);
        let segment_bits = 32 - segments_log2;
        let mut starts = Vec::with_capacity(1 << segments_log2);
        let mut at = 0;
        for segment in 0..1_u64 << segments_log2 {
            while points.get(at).is_some_and(|point| point >> POSITION_SHIFT < segment << segment_bits) {
                at += 1;
            }
            starts.push(u32::try_from(at).unwrap_or(u32::MAX));
        }
        Self { points, starts, segment_bits }
    }

    /// Returns the index of the client's backend. `None` if the ring is empty, or if most backends were already tried
    /// and none of the others was found within [`WALK_MAX`] points.
    pub(super) fn find(&self, backends: &[Arc<Backend>], client: IpAddr, tried: &TriedAddresses<'_>) -> Option<usize> {
        let seed = hash_ip(client);
        let mut soonest: Option<(u64, usize)> = None;
        for number in 0..PROBES {
            let probe = position(seed, number);
            let max = soonest.map_or(u64::MAX, |(distance, _)| distance);
            if let Some(found) = self.first_after(probe, max, |point| {
                let backend = backends.get(index(point))?;
                (counts_for(point, seed) && !tried.contains(&backend.address)).then(|| index(point))
            }) {
                soonest = Some(found);
            }
        }
        soonest.map(|(_, at)| at)
    }

    /// Returns the first point at or after `probe` for which `take` returns a backend, as distance and backend. `None`
    /// if there is none at a distance below `max`.
    fn first_after(&self, probe: u64, max: u64, take: impl Fn(u64) -> Option<usize>) -> Option<(u64, usize)> {
        let mut at = *self.starts.get((probe >> self.segment_bits) as usize)? as usize;
        while self.points.get(at).is_some_and(|point| point >> POSITION_SHIFT < probe) {
            at += 1;
        }
        for _ in 0..WALK_MAX.min(self.points.len()) {
            let point = *self.points.get(at).or_else(|| self.points.first())?;
            at = if at < self.points.len() { at + 1 } else { 1 };
            let distance = (point >> POSITION_SHIFT).wrapping_sub(probe) & u64::from(u32::MAX);
            if distance >= max {
                return None;
            }
            if let Some(taken) = take(point) {
                return Some((distance, taken));
            }
        }
        None
    }
}

fn index(point: u64) -> usize {
    (point & ((1 << INDEX_BITS) - 1)) as usize
}

/// Whether a point counts for the client with this seed. Matters only for points that count in part.
fn counts_for(point: u64, seed: u64) -> bool {
    let parts = (point >> INDEX_BITS) % PARTS;
    parts == 0 || mix(seed ^ (point >> POSITION_SHIFT)) % PARTS < parts
}

/// Returns position `number` of a client or backend with this seed: 32 random bits.
fn position(seed: u64, number: u64) -> u64 {
    mix(seed.wrapping_add(number.wrapping_mul(STEP))) >> 32
}

/// Hashes an address. The standard library's `Hash` may differ between versions and machines, but all balancers must
/// agree.
fn hash_ip(ip: IpAddr) -> u64 {
    let bits = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    mix(mix((bits >> 64) as u64 ^ STEP).wrapping_add(bits as u64))
}

fn hash_address(address: SocketAddr) -> u64 {
    mix(hash_ip(address.ip()).wrapping_add(u64::from(address.port()) + 1))
}

/// The last step of SplitMix64: spreads changes of any bit over all bits.
fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::balance::tests::{backend, many};

    fn ip(host: u32) -> IpAddr {
        IpAddr::from(host.to_be_bytes())
    }

    fn served(ring: &Ring, backends: &[Arc<Backend>], host: u32, tried: &[SocketAddr]) -> SocketAddr {
        backends[ring.find(backends, ip(host), &TriedAddresses::new(tried)).unwrap()].address
    }

    /// Counts the clients that get another backend after the change.
    fn moved(before: &[Arc<Backend>], after: &[Arc<Backend>], clients: u32) -> u32 {
        let (old, new) = (Ring::new(before), Ring::new(after));
        (0..clients).filter(|host| served(&old, before, *host, &[]) != served(&new, after, *host, &[])).count() as u32
    }

    #[test]
    fn traefik_7886_leaving_backend_moves_only_its_own_clients() {
        for (count, leaves) in [(2, 1), (4, 2), (65, 0), (1000, 321)] {
            let all = many(count, |_| 100);
            let mut fewer = all.clone();
            let gone = fewer.remove(leaves).address;
            let (old, new) = (Ring::new(&all), Ring::new(&fewer));
            let mut moved = 0;
            for host in 0..20_000 {
                let before = served(&old, &all, host, &[]);
                moved += u32::from(before == gone);
                let after = served(&new, &fewer, host, &[]);
                assert!(before == gone || before == after, "{count}");
                assert_eq!(served(&old, &all, host, &[gone]), after, "{count}");
            }
            let share = f64::from(moved) / 20_000.0 * count as f64;
            // Of 1,000 backends, each has 20 of these clients, with a standard deviation of 4.5.
            assert!((0.3..1.9).contains(&share), "{share} times one of {count}");
        }
    }

    #[test]
    fn new_backend_takes_over_its_clients_step_by_step() {
        let all = many(4, |_| 100);
        let with = |tenths| {
            let mut all = all.clone();
            all[2] = Arc::new(Backend { tenths, ..Backend::clone(&all[2]) });
            Ring::new(&all)
        };
        let mut last = with(1);
        for tenths in 2..=FULL_SHARE {
            let next = with(tenths);
            for host in 0..5000 {
                let (before, after) = (served(&last, &all, host, &[]), served(&next, &all, host, &[]));
                assert!(before == after || after == all[2].address, "{tenths}: {before} to {after}");
            }
            last = next;
        }
    }

    #[test]
    fn weight_change_moves_few_other_clients() {
        let all = many(200, |at| if at % 2 == 0 { 50 } else { 150 });
        let total = 200.0 * 100.0;
        for (leaves, own) in [(10, 50.0), (11, 150.0)] {
            let mut fewer = all.clone();
            fewer.remove(leaves);
            let share = f64::from(moved(&all, &fewer, 100_000)) / 100_000.0 / (own / total);
            println!("weight {own} leaves: {share:.2} times its own share moves");
            assert!((0.5..2.5).contains(&share), "{share} times the share of weight {own}");
        }
        // One backend gets twice its weight.
        let mut heavier = all.clone();
        heavier[10] = Arc::new(Backend { weight: 100.try_into().unwrap(), ..Backend::clone(&all[10]) });
        let share = f64::from(moved(&all, &heavier, 100_000)) / 100_000.0 / (50.0 / total);
        println!("50 becomes 100: {share:.2} times the difference moves");
        assert!((0.3..2.5).contains(&share), "{share}");
    }

    #[test]
    fn shares_depend_only_on_weight_ratios() {
        for (unit, count) in [(1, 3), (1, 60), (100, 3), (100, 60), (333, 60)] {
            let all = many(count, |at| unit * (1 + at as u16 % 3));
            let ring = Ring::new(&all);
            let mut counts = vec![0_u32; count];
            for host in 0..60_000 {
                counts[ring.find(&all, ip(host), &TriedAddresses::new(&[])).unwrap()] += 1;
            }
            for weight in 1..=3 {
                let to_weight: u32 = counts.iter().skip(weight - 1).step_by(3).sum();
                let ratio = f64::from(to_weight) / 60_000.0 / (weight as f64 / 6.0);
                assert!((0.85..1.15).contains(&ratio), "weight {weight} of {count}, unit {unit}: {ratio}");
            }
        }
    }

    #[test]
    fn equal_backends_get_nearly_equal_shares() {
        for count in [10, 300] {
            let all = many(count, |_| 100);
            let ring = Ring::new(&all);
            let mut counts = vec![0_f64; count];
            let each = 1000.0;
            for host in 0..count as u32 * 1000 {
                counts[ring.find(&all, ip(host), &TriedAddresses::new(&[])).unwrap()] += 1.0;
            }
            let variance = counts.iter().map(|n| (n / each - 1.0).powi(2)).sum::<f64>() / count as f64;
            let most = counts.iter().copied().fold(0.0, f64::max) / each;
            println!("of {count}: deviation {:.3}, most {most:.3}", variance.sqrt());
            assert!(variance.sqrt() < 0.08 && most < 1.3, "of {count}: {:.3}, {most:.3}", variance.sqrt());
        }
    }

    #[test]
    fn choices_are_the_same_in_all_versions() {
        // Balancers of different versions must agree. Change these values only in a release that announces it.
        let all = [backend(1, 100), backend(2, 100), backend(3, 300)];
        let ring = Ring::new(&all);
        let of = |client: &str| ring.find(&all, client.parse().unwrap(), &TriedAddresses::new(&[])).unwrap();
        let found: Vec<usize> =
            ["10.0.0.1", "10.0.0.2", "10.0.0.3", "192.0.2.7", "2001:db8::1", "2001:db8::2"].map(of).into();
        assert_eq!(found, [2, 1, 2, 2, 0, 2]);
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
    }

    proptest! {
        #[test]
        fn balancers_agree_on_an_untried_backend(
            weights in proptest::collection::vec(1_u16..=1000, 1..80),
            host: u32,
            tried in proptest::collection::vec(0_usize..80, 0..6),
        ) {
            let all = many(weights.len(), |at| weights[at]);
            let tried: Vec<SocketAddr> = tried.iter().filter_map(|at| Some(all.get(*at)?.address)).collect();
            let found = Ring::new(&all).find(&all, ip(host), &TriedAddresses::new(&tried));
            // Another balancer with the backends in another order.
            let mut other = all.clone();
            other.reverse();
            let found_there = Ring::new(&other).find(&other, ip(host), &TriedAddresses::new(&tried));
            prop_assert_eq!(found.map(|at| all[at].address), found_there.map(|at| other[at].address));
            prop_assert!(found.is_none_or(|at| !tried.contains(&all[at].address)));
        }
    }
}
