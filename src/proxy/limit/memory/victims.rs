//! Chooses the connections to evict when the memory budget is exceeded. This module does no I/O.
//!
//! The largest site of the largest key loses first. Among its clients, the address that holds the most memory loses its
//! largest connection. That repeats until enough memory is free. On a tie, the oldest connection goes first.
//!
//! An address with 1/16 of the budget loses before any site. Otherwise it could spread its connections over the small
//! sites, and make a popular one lose.
//!
//! An attacker with many addresses can hold less on each than a visitor needs for one request, so the visitor would be
//! evicted first. To prevent that, the newest connections of addresses within their fair share are spared. Spared
//! connections may fill only a part of the budget: otherwise a flood of new connections would evict all older ones.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::net::IpAddr;

use scrimp_model::share::{Owner, Shares};

use crate::limit::hosts::BUSY_PART;

/// The fair share of an address is 1/64 of the budget.
const SHARE_PART: usize = 64;

/// The connections that are exempt from eviction may hold at most a quarter of the memory budget.
const SPARED_PART: usize = 4;

/// A connection that can be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// The connection's position in the table of clients.
    pub(crate) at: usize,
    /// Later connections have higher numbers.
    pub(crate) number: u64,
    /// The client's IPv4 address or IPv6 /64 network. `None` for a trusted proxy, each of whose connections counts as a
    /// separate client.
    pub(crate) network: Option<IpAddr>,
    /// The site of the connection's latest request.
    pub(crate) owner: Owner,
    pub(crate) bytes: usize,
}

/// The connections of one client address, and the memory that they hold.
#[derive(Default)]
struct Holder {
    bytes: usize,
    /// The connections that may be evicted. The last one goes first.
    connections: Vec<Candidate>,
}

impl Holder {
    /// Returns a sort key: the address with the highest one loses a connection next. `None` if it has no connection
    /// left to evict.
    fn rank(&self) -> Option<(usize, Reverse<u64>)> {
        self.connections.last().map(|next| (self.bytes, Reverse(next.number)))
    }
}

/// Returns the connections to evict in order to free `wanted` bytes of a budget of `limit` bytes, the first victim first.
pub(crate) fn choose(candidates: Vec<Candidate>, wanted: usize, limit: usize) -> Vec<Candidate> {
    let mut shares: Shares = candidates.iter().map(|connection| (connection.owner, connection.bytes)).collect();

    let mut of_busy_addresses = VecDeque::new();
    let mut of_sites: HashMap<Owner, VecDeque<Candidate>> = HashMap::new();
    for (connection, held_by_address) in order_by_address(candidates, limit) {
        let is_busy = held_by_address >= limit / BUSY_PART;
        let queue = if is_busy { &mut of_busy_addresses } else { of_sites.entry(connection.owner).or_default() };
        queue.push_back(connection);
    }

    let mut victims = Vec::new();
    let mut freed = 0;
    while freed < wanted
        && let Some(victim) = of_busy_addresses.pop_front().or_else(|| take_of_largest(&mut shares, &mut of_sites))
    {
        shares.subtract(victim.owner, victim.bytes);
        freed += victim.bytes;
        victims.push(victim);
    }

    victims
}

/// Takes the next connection of the largest site that has one left. Removes the other sites from `shares`.
fn take_of_largest(shares: &mut Shares, queues: &mut HashMap<Owner, VecDeque<Candidate>>) -> Option<Candidate> {
    loop {
        let owner = shares.largest()?;
        match queues.get_mut(&owner).and_then(VecDeque::pop_front) {
            Some(connection) => return Some(connection),
            None => shares.subtract(owner, usize::MAX),
        }
    }
}

/// Returns the connections that are not spared, in the order in which their addresses would lose them. Each comes with
/// the bytes that its address holds at that point.
fn order_by_address(candidates: Vec<Candidate>, limit: usize) -> Vec<(Candidate, usize)> {
    let mut holders = holders(candidates, limit);
    let mut ranking: BinaryHeap<_> =
        holders.iter().enumerate().filter_map(|(index, holder)| Some((holder.rank()?, index))).collect();

    let mut ordered = Vec::new();
    while let Some(((held, _), index)) = ranking.pop()
        && let Some(connection) = holders[index].connections.pop()
    {
        holders[index].bytes -= connection.bytes;
        if let Some(rank) = holders[index].rank() {
            ranking.push((rank, index));
        }
        ordered.push((connection, held));
    }

    ordered
}

/// Groups the connections by client address. Those that are exempt from eviction only add to their address's memory
/// total.
fn holders(mut candidates: Vec<Candidate>, limit: usize) -> Vec<Holder> {
    // A trusted proxy forwards many clients, so each of its connections (`network` is `None`) forms a group of its own.
    let key = |connection: &Candidate| connection.network.ok_or(connection.number);
    let mut holders: HashMap<_, Holder> = HashMap::new();
    for connection in &candidates {
        holders.entry(key(connection)).or_default().bytes += connection.bytes;
    }

    // Exempt the newest connections from eviction if their address is within its fair share of memory, until they add
    // up to a quarter of the budget.
    candidates.sort_unstable_by_key(|connection| Reverse(connection.number));
    let mut newer_bytes = 0;
    for connection in candidates {
        let holder = holders.entry(key(&connection)).or_default();
        let is_within_share = holder.bytes <= limit / SHARE_PART;
        if is_within_share {
            newer_bytes += connection.bytes;
        }

        let is_spared = is_within_share && newer_bytes <= limit / SPARED_PART;
        if !is_spared {
            holder.connections.push(connection);
        }
    }

    let mut holders: Vec<Holder> = holders.into_values().collect();
    for holder in &mut holders {
        holder.connections.sort_unstable_by_key(|connection| (connection.bytes, Reverse(connection.number)));
    }
    holders
}

#[cfg(test)]
mod tests {
    use scrimp_model::share::KeyOwner;

    use super::*;

    /// Returns the indices of the connections that are evicted to free `wanted` bytes of a 6,400-byte budget. `all` has
    /// the client address and the memory of each connection, the oldest first. Address 0 is a trusted proxy.
    fn victims(all: impl IntoIterator<Item = (u32, usize)>, wanted: usize) -> Vec<usize> {
        let candidate = |(at, (address, bytes)): (usize, (u32, usize))| {
            let network = (address > 0).then(|| IpAddr::from(address.to_be_bytes()));
            Candidate { at, number: at as u64, network, owner: Owner::default(), bytes }
        };
        choose(all.into_iter().enumerate().map(candidate).collect(), wanted, 6400).iter().map(|one| one.at).collect()
    }

    #[test]
    fn address_that_holds_most_loses_its_largest_connections() {
        let all = [(1, 2000), (2, 1000), (2, 1500), (2, 1000), (2, 1000)];
        assert_eq!(victims(all, 1), [2]);
        assert_eq!(victims(all, 3000), [2, 1, 0], "the oldest goes first if two addresses hold the same");
    }

    #[test]
    fn site_within_its_share_loses_nothing_to_a_crowd_at_another() {
        let candidate = |at: usize, key: &str, bytes| {
            let network = Some(IpAddr::from((at as u32).to_be_bytes()));
            Candidate { at, number: at as u64, network, owner: KeyOwner::named(key).into(), bytes }
        };
        let mut all = vec![candidate(0, "shop", 300), candidate(1, "blog", 400)];
        all.extend((2..600).map(|at| candidate(at, "evil", 10)));

        let victims: Vec<usize> = choose(all, 420, 6400).iter().map(|victim| victim.at).collect();
        assert_eq!(victims, [1, 2, 3], "only an address with 1/16 of the budget loses before the largest site");
    }

    #[test]
    fn connections_of_a_trusted_proxy_count_alone() {
        assert_eq!(victims([(0, 1500), (0, 1500), (0, 1700), (1, 900), (1, 900)], 1000), [3, 2]);
    }

    #[test]
    fn new_visitor_survives_a_crowd_of_smaller_ones() {
        let crowd = |addresses: std::ops::Range<u32>| addresses.map(|address| (address, 10));
        let all = crowd(1..600).chain([(600, 90)]).chain(crowd(601..640));
        assert_eq!(victims(all, 30), [0, 1, 2]);
    }

    #[test]
    fn flood_of_new_connections_leaves_small_old_ones() {
        let all = (1..100).map(|address| (address, 5)).chain((100..200).map(|address| (address, 60)));
        assert_eq!(victims(all, 100), [99, 100]);
    }
}
