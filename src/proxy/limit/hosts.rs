//! Shares a limited number of slots (for connections or UDP flows) fairly among client IP addresses: counts the slots
//! of each address, and decides whether it must give one up. This module does no I/O.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;

pub(crate) use scrimp_model::network::network;

/// A client address can lose a connection or UDP flow to another client only if it has at least 1/16 of them all. Such
/// an address is called busy.
pub(super) const BUSY_PART: usize = 16;

/// The number of slots that each address has.
#[derive(Debug, Default)]
pub(crate) struct Hosts(HashMap<IpAddr, u32>);

impl Hosts {
    /// Counts one more slot of `client`.
    pub(crate) fn add(&mut self, client: IpAddr) {
        *self.0.entry(network(client)).or_default() += 1;
    }

    /// Counts one slot fewer for `client`.
    pub(crate) fn remove(&mut self, client: IpAddr) {
        if let Entry::Occupied(mut count) = self.0.entry(network(client)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }

        if self.0.is_empty() {
            self.0.shrink_to_fit();
        }
    }

    /// Returns the number of slots that `client` has.
    pub(crate) fn count(&self, client: IpAddr) -> usize {
        self.0.get(&network(client)).map_or(0, |count| *count as usize)
    }

    /// Whether an address that has `count` of `total` slots must give one up for an address that has `newcomer` slots.
    /// It must if it is busy (see [`BUSY_PART`]), and would still have at least as many as the newcomer afterwards.
    pub(crate) fn is_evictable(count: usize, total: usize, newcomer: usize) -> bool {
        count.saturating_mul(BUSY_PART) >= total && count >= newcomer + 2
    }

    /// Returns the number of addresses.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}
