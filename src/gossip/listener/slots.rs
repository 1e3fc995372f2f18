//! Shares a limited number of connections fairly between client addresses. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;

/// The open connections, by the network of their client. One network may use all slots while no other needs them.
#[derive(Debug)]
pub(super) struct Slots<T> {
    /// The connections of each network with their numbers, the oldest first. No list is empty.
    networks: HashMap<IpAddr, VecDeque<(u64, T)>>,
    len: usize,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self { networks: HashMap::new(), len: 0 }
    }
}

impl<T> Slots<T> {
    /// Adds a connection. `number` must grow with each call. If there are more than `limit` now, evicts and returns the
    /// oldest connection of the network that has the most.
    pub(super) fn add(&mut self, network: IpAddr, number: u64, connection: T, limit: usize) -> Option<T> {
        self.networks.entry(network).or_default().push_back((number, connection));
        self.len += 1;
        if self.len <= limit {
            return None;
        }
        let oldest =
            self.networks.iter().filter_map(|(network, all)| Some((all.len(), Reverse(all.front()?.0), *network)));
        let (_, Reverse(number), network) = oldest.max()?;
        self.remove(network, number)
    }

    /// Removes a connection. Returns `None` if it was evicted before.
    pub(super) fn remove(&mut self, network: IpAddr, number: u64) -> Option<T> {
        let all = self.networks.get_mut(&network)?;
        let (_, connection) = all.remove(all.binary_search_by_key(&number, |(number, _)| *number).ok()?)?;
        if all.is_empty() {
            self.networks.remove(&network);
        }
        self.len -= 1;
        Some(connection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(last: u8) -> IpAddr {
        [192, 0, 2, last].into()
    }

    #[test]
    fn flood_from_one_network_evicts_only_its_own_connections() {
        let mut slots = Slots::default();
        assert_eq!(slots.add(ip(1), 0, 0, 8), None);
        for number in 1..100 {
            assert_eq!(slots.add(ip(2), number, number, 8), (number >= 8).then(|| number - 7));
        }
        assert_eq!(slots.add(ip(3), 100, 100, 8), Some(93), "a new network takes a slot of the flood");
        assert_eq!(slots.remove(ip(1), 0), Some(0));
        assert_eq!(slots.remove(ip(2), 93), None);
    }

    #[test]
    fn flood_from_many_networks_evicts_the_oldest_and_stays_bounded() {
        let mut slots = Slots::default();
        for number in 0..200 {
            assert_eq!(slots.add(ip(number), number.into(), number, 8), number.checked_sub(8));
        }
        assert_eq!((slots.len, slots.networks.len()), (8, 8));
    }
}
