//! The `hash` policy, for sticky sessions: each client address gets the same machine, as long as that machine is
//! available.
//!
//! This is multi-probe consistent hashing (Appleton and O'Reilly 2015). Each machine has [`POINTS`] points on a ring,
//! and a client has [`PROBES`] positions. The client gets the machine whose point follows one of them most closely,
//! with each distance divided by the machine's weight. The points depend only on the node's name. So balancers that see
//! the same members choose alike, a new port moves no client, and a machine that joins, leaves or changes its weight
//! moves only clients from or to itself. Slow start does not apply.
//!
//! A machine with several backends, such as containers, counts once with the largest of their weights: starting a new
//! container alongside the old one moves no client to another machine. Rendezvous hashing then chooses among its
//! backends. Backends that were already tried are skipped as if they had left, so that a client's retry and its later
//! requests go to the same backend.
//!
//! With equal weights, the shares have a standard deviation of 5 % (26 % for a single point with 8 probes, divided by
//! the square root of 32). The ring takes 350 bytes a machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use scrimp_model::name::NodeName;

use super::tried::TriedAddresses;
use crate::backend::Backend;

/// Number of points (virtual nodes) that each machine has on the consistent hash ring.
const POINTS: u64 = 32;

/// Number of positions on the consistent hash ring to which each client is hashed. The client gets the machine that is
/// nearest to any of them.
const PROBES: u64 = 8;

/// 2^64 divided by the golden ratio: the step of SplitMix64 (Steele, Lea, Flood 2014).
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug)]
pub(super) struct Ring {
    /// Sorted by name.
    machines: Vec<Machine>,
    /// The largest weight of a machine.
    weight_max: u64,
    /// The points of all machines, sorted: each is a position on the ring and an index into `machines`.
    points: Vec<(u32, u32)>,
    /// A lookup table that replaces a binary search. The ring is divided into equal segments, and this has the index of
    /// the first point in or after each segment.
    starts: Vec<u32>,
    /// Number of low bits of a position that are the offset in its segment.
    segment_bits: u32,
}

/// The backends of one node.
#[derive(Debug, Default)]
struct Machine {
    weight: u64,
    /// Indexes into the pool's backends.
    backends: Vec<usize>,
}

impl Ring {
    pub(super) fn new(backends: &[Arc<Backend>]) -> Self {
        let mut machines: BTreeMap<&NodeName, Machine> = BTreeMap::new();
        for (at, backend) in backends.iter().enumerate() {
            let machine = machines.entry(&backend.node_name).or_default();
            machine.weight = machine.weight.max(backend.weight.get().into());
            machine.backends.push(at);
        }

        let mut points = Vec::with_capacity(machines.len() * POINTS as usize);
        for (at, name) in (0..).zip(machines.keys()) {
            let seed = hash_name(name);
            points.extend((0..POINTS).map(|number| (position(seed, number), at)));
        }
        points.sort_unstable();

        // Use at most about four points for each segment, so that a lookup scans only a few.
        let segments_log2 = (points.len() / 4).max(2).next_power_of_two().ilog2();
        let segment_bits = 32 - segments_log2;
        let start = |segment: u32| points.partition_point(|(position, _)| position >> segment_bits < segment);
        let starts = (0..1 << segments_log2).map(|segment| u32::try_from(start(segment)).unwrap_or(u32::MAX)).collect();

        let machines: Vec<Machine> = machines.into_values().collect();
        let weight_max = machines.iter().map(|machine| machine.weight).max().unwrap_or(1);
        Self { machines, weight_max, points, starts, segment_bits }
    }

    /// Returns the index of the client's backend, or `None` if all backends were already tried.
    pub(super) fn find(&self, backends: &[Arc<Backend>], client: IpAddr, tried: &TriedAddresses<'_>) -> Option<usize> {
        let seed = hash_ip(client);
        let is_untried = |at: &usize| backends.get(*at).is_some_and(|backend| !tried.contains(&backend.address));

        let mut nearest: Option<(u64, &Machine)> = None;
        for number in 0..PROBES {
            for (distance, machine) in self.following(position(seed, number)) {
                // Compare `distance / weight` by cross-multiplying, which avoids a division.
                let is_nearer = |weight| nearest.is_none_or(|(least, other)| distance * other.weight < least * weight);

                // The remaining points of the ring are even farther away. Stop once not even a machine with the largest
                // weight could beat `nearest`.
                if !is_nearer(self.weight_max) {
                    break;
                }
                if is_nearer(machine.weight) && machine.backends.iter().any(is_untried) {
                    nearest = Some((distance, machine));
                }
            }

            // If no machine was found, this iteration has scanned the whole ring, so every backend is in `tried`.
            // Return `None` without scanning from the client's other positions.
            nearest?;
        }

        // Choose among the machine's backends by rendezvous hashing. This is cheap in the common case of a single
        // backend, for which `min_by` never calls `score`.
        let (_, machine) = nearest?;
        let untried = machine.backends.iter().copied().filter(is_untried);
        untried.min_by(|one, other| score(&backends[*one], seed).total_cmp(&score(&backends[*other], seed)))
    }

    /// Walks once around the ring from `probe`, and returns each point's distance from `probe` and its machine.
    fn following(&self, probe: u32) -> impl Iterator<Item = (u64, &Machine)> {
        let mut at = self.starts[(probe >> self.segment_bits) as usize] as usize;
        while self.points.get(at).is_some_and(|(position, _)| *position < probe) {
            at += 1;
        }

        let (before, after) = self.points.split_at(at);
        let points = after.iter().chain(before);
        points.map(move |(position, machine)| (position.wrapping_sub(probe).into(), &self.machines[*machine as usize]))
    }
}

/// Returns the score of a backend in weighted rendezvous hashing, for the client with this seed. The lowest one wins.
fn score(backend: &Backend, seed: u64) -> f64 {
    let draw = (f64::from(position(seed ^ hash_address(backend.address), 0)) + 1.0) / (f64::from(u32::MAX) + 1.0);
    -draw.ln() / f64::from(backend.weight.get())
}

/// Returns the pseudo-random position on the hash ring with index `number`, for the client or machine whose hash is
/// `seed`.
fn position(seed: u64, number: u64) -> u32 {
    (mix(seed.wrapping_add(number.wrapping_mul(STEP))) >> 32) as u32
}

/// Hashes an IP address with a fixed algorithm. All balancers must agree on the result, and the standard library's
/// `Hash` may differ between versions and machines.
fn hash_ip(ip: IpAddr) -> u64 {
    let bits = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    mix(mix((bits >> 64) as u64 ^ STEP).wrapping_add(bits as u64))
}

fn hash_name(name: &NodeName) -> u64 {
    name.as_str().bytes().fold(STEP, |hash, byte| mix(hash ^ u64::from(byte)))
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

    #[test]
    fn traefik_7886_leaving_backend_moves_only_its_own_clients() {
        for (count, leaves) in [(2, 1), (4, 2), (65, 0), (1000, 321)] {
            let all = many(count, |_| 100);
            let mut fewer = all.clone();
            let gone = fewer.remove(leaves).address;
            let old = Ring::new(&all);
            let new = Ring::new(&fewer);

            let mut moved = 0;
            for host in 0..20_000 {
                let before = served(&old, &all, host, &[]);
                moved += u32::from(before == gone);
                let after = served(&new, &fewer, host, &[]);
                assert!(before == gone || before == after, "{count}");
                assert_eq!(served(&old, &all, host, &[gone]), after, "{count}");
            }

            let share = f64::from(moved) / 20_000.0 * count as f64;
            // Allow a wide tolerance for the share of clients that have moved. With 1,000 backends, each has only about
            // 20 clients, with a standard deviation of 4.5.
            assert!((0.3..1.9).contains(&share), "{share} times one of {count}");
        }
    }

    #[test]
    fn programs_on_a_machine_move_no_client_to_another() {
        let all = many(4, |at| 100 + 50 * at as u16);
        let address = SocketAddr::new(all[2].address.ip(), 81);
        let new = Arc::new(Backend { address, tenths: 1, ..Backend::clone(&all[2]) });
        let both = [&all[..], &[new]].concat();
        let mut replaced = both.clone();
        replaced.remove(2);
        let rings = [&all, &both, &replaced].map(|backends| (Ring::new(backends), backends));

        let mut on_new = 0;
        for host in 0..5000 {
            let [before, during, after] = rings.each_ref().map(|(ring, backends)| served(ring, backends, host, &[]));
            assert!(before.ip() == during.ip() && before.ip() == after.ip(), "{before}, {during}, {after}");
            on_new += u32::from(during == address);
        }
        // Expect about 714 of the 5,000 clients on the new backend: its machine has 200 of the total weight of 700, and
        // splits that share between two backends.
        assert!((550..900).contains(&on_new), "{on_new}");
    }

    #[test]
    fn weights_move_no_clients_between_other_machines() {
        let all = many(5, |at| [1, 50, 100, 300, 1000][at]);
        let mut heavier = all.clone();
        heavier[1] = Arc::new(Backend { weight: 500.try_into().unwrap(), ..Backend::clone(&all[1]) });
        let old = Ring::new(&all);
        let new = Ring::new(&heavier);
        let fewer = Ring::new(&all[..4]);

        for host in 0..5000 {
            let before = served(&old, &all, host, &[]);
            assert!([before, all[1].address].contains(&served(&new, &heavier, host, &[])));
            assert!(before == all[4].address || before == served(&fewer, &all[..4], host, &[]));
        }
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
        // Balancers of different scrimp versions must choose the same backend for a client. Change the expected choices
        // below only in a release that announces the change.
        let all = [backend(1, 100), backend(2, 100), backend(3, 300)];
        let ring = Ring::new(&all);
        let of = |client: &str| ring.find(&all, client.parse().unwrap(), &TriedAddresses::new(&[])).unwrap();
        let found: Vec<usize> =
            ["10.0.0.1", "10.0.0.2", "10.0.0.3", "192.0.2.7", "2001:db8::1", "2001:db8::2"].map(of).into();
        assert_eq!(found, [2, 0, 0, 0, 2, 1]);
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

            // A second balancer, which lists the backends in reverse order, must choose the same backend.
            let mut other = all.clone();
            other.reverse();
            let found_there = Ring::new(&other).find(&other, ip(host), &TriedAddresses::new(&tried));
            prop_assert_eq!(found.map(|at| all[at].address), found_there.map(|at| other[at].address));
            prop_assert!(found.is_none_or(|at| !tried.contains(&all[at].address)));
        }
    }
}
