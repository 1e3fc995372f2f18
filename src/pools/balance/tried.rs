//! Set of the addresses at which a request or connection was already tried.

use std::net::SocketAddr;

/// Up to this many addresses are searched linearly. A longer list is sorted for a binary search.
const UNSORTED_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct TriedAddresses<'a> {
    given: &'a [SocketAddr],
    /// A sorted copy of `given` for binary search. Empty if `given` is short enough for a linear search.
    sorted: Vec<SocketAddr>,
}

impl<'a> TriedAddresses<'a> {
    pub(super) fn new(given: &'a [SocketAddr]) -> Self {
        let mut sorted = Vec::new();
        if given.len() > UNSORTED_MAX {
            sorted.extend_from_slice(given);
            sorted.sort_unstable();
        }
        Self { given, sorted }
    }

    pub(super) fn contains(&self, address: &SocketAddr) -> bool {
        if self.sorted.is_empty() { self.given.contains(address) } else { self.sorted.binary_search(address).is_ok() }
    }
}
