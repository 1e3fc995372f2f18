//! Fair sharing of slots among client IP addresses: counts the slots of each, and decides which may be evicted. Does no
//! I/O. This module does no I/O.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;

/// An address is busy if it has at least 1/16 of all slots.
const BUSY_PART: usize = 16;
/// Mask of an IPv6 /64 network. Its addresses count as one, since a host can use any number of them.
const NETWORK_MASK_V6: u128 = !0 << 64;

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

    /// Whether an address with `count` of `all` slots must give one to an address with `newcomer` slots: it is busy,
    /// and has no fewer slots than the newcomer afterwards.
    pub(crate) fn is_evictable(count: usize, all: usize, newcomer: usize) -> bool {
        count.saturating_mul(BUSY_PART) >= all && count >= newcomer + 2
    }

    /// Returns the number of addresses.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

/// Returns the address that stands for `client` in all limits: itself, or its /64 network for IPv6.
pub(crate) fn network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(ip) => IpAddr::from((u128::from(ip) & NETWORK_MASK_V6).to_be_bytes()),
        v4 @ IpAddr::V4(_) => v4,
    }
}
