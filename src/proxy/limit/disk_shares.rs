//! Fair sharing of temporary files among client addresses: counts the bytes and files of each address, and decides
//! which file is evicted when space or file descriptors run out. This module does no I/O.

use std::collections::HashMap;
use std::net::IpAddr;

use crate::limit::hosts::network;

/// Identifies a temporary file. IDs are never reused.
pub(super) type FileId = u64;

/// The open temporary files. `T` is what the caller needs to evict one.
#[derive(Debug)]
pub(super) struct DiskShares<T> {
    files: HashMap<FileId, Share<T>>,
    addresses: HashMap<IpAddr, Held>,
    /// Total size of all files.
    bytes: u64,
}

#[derive(Debug)]
struct Share<T> {
    address: IpAddr,
    bytes: u64,
    is_pinned: bool,
    owner: T,
}

/// The number and total size of the files of one client address.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Held {
    pub(super) bytes: u64,
    pub(super) files: usize,
}

impl<T> Default for DiskShares<T> {
    fn default() -> Self {
        Self { files: HashMap::new(), addresses: HashMap::new(), bytes: 0 }
    }
}

impl<T> DiskShares<T> {
    /// Adds an empty file of the client at `address`.
    pub(super) fn add(&mut self, id: FileId, address: IpAddr, owner: T) {
        let address = network(address);
        self.addresses.entry(address).or_default().files += 1;
        self.files.insert(id, Share { address, bytes: 0, is_pinned: false, owner });
    }

    /// Removes a file. Returns `None` if it was evicted before.
    pub(super) fn remove(&mut self, id: FileId) -> Option<T> {
        self.resize(id, |_| 0);
        let Share { address, owner, .. } = self.files.remove(&id)?;

        let held = self.addresses.get_mut(&address)?;
        held.files -= 1;
        if held.files == 0 {
            self.addresses.remove(&address);
        }

        if self.files.is_empty() {
            // Release the capacity that a peak of files has left behind in the maps.
            *self = Self::default();
        }

        Some(owner)
    }

    /// Changes the size of a file, unless it was evicted.
    pub(super) fn resize(&mut self, id: FileId, change: impl FnOnce(u64) -> u64) {
        let Some(share) = self.files.get_mut(&id) else { return };
        let before = share.bytes;
        let after = change(before);

        share.bytes = after;
        self.bytes = self.bytes - before + after;
        self.addresses.entry(share.address).and_modify(|held| held.bytes = held.bytes - before + after);
    }

    /// Protects a file from eviction. Returns `false` if it was evicted before.
    pub(super) fn pin(&mut self, id: FileId) -> bool {
        let Some(share) = self.files.get_mut(&id) else { return false };
        share.is_pinned = true;
        true
    }

    /// Returns the owner of a file, or `None` if it was evicted.
    pub(super) fn owner(&mut self, id: FileId) -> Option<&mut T> {
        self.files.get_mut(&id).map(|share| &mut share.owner)
    }

    /// Returns the total size of all files, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number and total size of the files of `address`.
    pub(super) fn held_by(&self, address: IpAddr) -> Held {
        self.addresses.get(&network(address)).copied().unwrap_or_default()
    }

    /// Whether the client at `address` may use `more` bytes of disk space. For fairness, its files must afterwards take
    /// no more than the part of `limit` that is still free.
    pub(super) fn is_within_share(&self, address: IpAddr, more: u64, limit: u64) -> bool {
        self.bytes + self.held_by(address).bytes + 2 * more <= limit
    }

    /// Evicts the largest file of the address with the most bytes, to make room for `more` bytes of `address`. Returns
    /// the file's owner, or `None` if no other address holds more than `address` would.
    pub(super) fn evict_for_bytes(&mut self, address: IpAddr, more: u64) -> Option<T> {
        self.evict(self.held_by(address).bytes + more, |held| held.bytes, |share| share.bytes)
    }

    /// Evicts the smallest file of the address with the most files, to make room for another file of `address`. Returns
    /// the file's owner, or `None` if no other address has more files than `address` would.
    pub(super) fn evict_for_file(&mut self, address: IpAddr) -> Option<T> {
        self.evict(self.held_by(address).files as u64 + 1, |held| held.files as u64, |share| u64::MAX - share.bytes)
    }

    /// Evicts a temporary file of the client address with the highest usage, which `amount` measures in bytes or files.
    /// Picks the unpinned file with the highest `rank`. Evicts nothing unless that usage is above `wanted`.
    fn evict(&mut self, wanted: u64, amount: fn(Held) -> u64, rank: fn(&Share<T>) -> u64) -> Option<T> {
        let candidates = self.files.iter().filter(|(_, share)| !share.is_pinned);
        let (most, _, id) =
            candidates.map(|(id, share)| (amount(self.held_by(share.address)), rank(share), *id)).max()?;

        if most > wanted { self.remove(id) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Creates a `DiskShares` with one file for each pair of client address and size. A file's index in `files` is both
    /// its id and the value that its eviction returns.
    fn shares(files: &[(&str, u64)]) -> DiskShares<FileId> {
        let mut shares = DiskShares::default();
        for (id, (address, bytes)) in (0..).zip(files) {
            shares.add(id, ip(address), id);
            shares.resize(id, |_| *bytes);
        }
        shares
    }

    #[test]
    fn address_with_most_bytes_loses_its_largest_file() {
        // The addresses of one IPv6 network count together.
        let mut shares = shares(&[("192.0.2.1", 50), ("2001:db8::1", 30), ("2001:db8::2", 40), ("192.0.2.2", 10)]);

        assert_eq!(shares.evict_for_bytes(ip("2001:db8::3"), 1), None, "it holds most itself");
        assert_eq!(shares.evict_for_bytes(ip("192.0.2.2"), 60), None, "it would hold as much");
        assert_eq!(shares.evict_for_bytes(ip("192.0.2.2"), 1), Some(2));

        assert!(shares.owner(2).is_none() && !shares.pin(2) && shares.pin(0));
        assert_eq!(shares.evict_for_bytes(ip("192.0.2.2"), 1), Some(1), "a pinned file stays");

        shares.resize(1, |_| 99);
        assert_eq!((shares.bytes(), shares.remove(1)), (60, None), "an evicted file counts no more");
    }

    #[test]
    fn address_with_most_files_loses_its_smallest_one() {
        let mut shares = shares(&[("192.0.2.1", 900), ("192.0.2.2", 2), ("192.0.2.2", 1)]);
        assert_eq!(shares.evict_for_file(ip("192.0.2.1")), None);
        assert_eq!(shares.evict_for_file(ip("192.0.2.3")), Some(2));
        assert_eq!(shares.evict_for_file(ip("192.0.2.3")), None, "each address has one");
    }

    #[test]
    fn share_of_an_address_is_at_most_what_stays_free() {
        let shares = shares(&[("192.0.2.1", 400)]);
        for (address, most) in [("192.0.2.1", 100), ("192.0.2.2", 300)] {
            assert!(
                shares.is_within_share(ip(address), most, 1000) && !shares.is_within_share(ip(address), most + 1, 1000)
            );
        }
    }
}
