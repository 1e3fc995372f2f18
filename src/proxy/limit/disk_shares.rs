//! Fair sharing of temporary files: decides which file is evicted when space or file descriptors run out. The largest
//! site of the largest key loses first, and among its clients the address that holds the most. This module does no I/O.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;

use scrimp_model::share::{Owner, Shares};

use crate::limit::hosts::network;

/// Identifies a temporary file. IDs are never reused.
pub(super) type FileId = u64;

/// The site and the client whose shares a file counts against.
#[derive(Debug, Clone, Copy)]
pub(crate) struct User {
    pub(crate) site: Owner,
    pub(crate) address: IpAddr,
}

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
    user: User,
    bytes: u64,
    is_pinned: bool,
    handle: T,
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
    /// Adds an empty file of `user`.
    pub(super) fn add(&mut self, id: FileId, user: User, handle: T) {
        let user = User { address: network(user.address), ..user };
        self.addresses.entry(user.address).or_default().files += 1;
        self.files.insert(id, Share { user, bytes: 0, is_pinned: false, handle });
    }

    /// Removes a file. Returns `None` if it was evicted before.
    pub(super) fn remove(&mut self, id: FileId) -> Option<T> {
        self.resize(id, |_| 0);
        let Share { user: User { address, .. }, handle, .. } = self.files.remove(&id)?;

        let held = self.addresses.get_mut(&address)?;
        held.files -= 1;
        if held.files == 0 {
            self.addresses.remove(&address);
        }

        if self.files.is_empty() {
            // Release the capacity that a peak of files has left behind in the maps.
            *self = Self::default();
        }

        Some(handle)
    }

    /// Changes the size of a file, unless it was evicted.
    pub(super) fn resize(&mut self, id: FileId, change: impl FnOnce(u64) -> u64) {
        let Some(share) = self.files.get_mut(&id) else { return };
        let before = share.bytes;
        let after = change(before);

        share.bytes = after;
        self.bytes = self.bytes - before + after;
        self.addresses.entry(share.user.address).and_modify(|held| held.bytes = held.bytes - before + after);
    }

    /// Protects a file from eviction, except by another site. Returns `false` if it was evicted before.
    pub(super) fn pin(&mut self, id: FileId) -> bool {
        let Some(share) = self.files.get_mut(&id) else { return false };
        share.is_pinned = true;
        true
    }

    /// Returns the handle of a file, or `None` if it was evicted.
    pub(super) fn handle(&mut self, id: FileId) -> Option<&mut T> {
        self.files.get_mut(&id).map(|share| &mut share.handle)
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

    /// Evicts a large file to make room for `more` bytes of `user`. Returns the file's handle, or `None` if `user` would
    /// hold as much as any other.
    ///
    /// Another site can lose even a pinned file. Otherwise a backend that never responds would keep all the space.
    pub(super) fn evict_for_bytes(&mut self, user: User, more: u64) -> Option<T> {
        let held = |share: &Share<T>| self.held_by(share.user.address).bytes;
        let rank = |share: &Share<T>| (!share.is_pinned, held(share), share.bytes);

        let victim = match self.larger_site(user.site, more, |share| share.bytes) {
            Some(site) => self.highest(|share| share.user.site == site && share.bytes > 0, rank),
            None => {
                let wanted = self.held_by(user.address).bytes + more;
                self.highest(|share| share.user.site == user.site && !share.is_pinned && held(share) > wanted, rank)
            }
        };
        self.remove(victim?)
    }

    /// Evicts a small file to make room for another file of `user`. Returns the file's handle, or `None` if `user` would
    /// have as many as any other. A pinned file stays, because its eviction would not close its file descriptor.
    pub(super) fn evict_for_file(&mut self, user: User) -> Option<T> {
        let held = |share: &Share<T>| self.held_by(share.user.address).files;
        let rank = |share: &Share<T>| (held(share), Reverse(share.bytes));

        let (site, wanted) = match self.larger_site(user.site, 1, |_| 1) {
            Some(site) => (site, 0),
            None => (user.site, self.held_by(user.address).files + 1),
        };
        let victim = self.highest(|share| share.user.site == site && !share.is_pinned && held(share) > wanted, rank);
        self.remove(victim?)
    }

    /// Returns another site that must make room for `more` units of `site`, or `None` if `site` has its share. `amount`
    /// measures a file in these units.
    fn larger_site(&self, site: Owner, more: u64, amount: fn(&Share<T>) -> u64) -> Option<Owner> {
        let uses = self.files.values().map(|share| (share.user.site, amount(share))).chain([(site, more)]);
        let shares: Shares = uses.map(|(site, amount)| (site, amount as usize)).collect();
        shares.donor_for(site)
    }

    /// Returns the file with the highest `rank` among those that are `eligible`.
    fn highest<R: Ord>(&self, eligible: impl Fn(&Share<T>) -> bool, rank: impl Fn(&Share<T>) -> R) -> Option<FileId> {
        let files = self.files.iter().filter(|(_, share)| eligible(share));
        files.max_by_key(|(id, share)| (rank(share), **id)).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::share::KeyOwner;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn user(address: &str) -> User {
        User { site: Owner::default(), address: ip(address) }
    }

    /// Creates a `DiskShares` with one file for each pair of client address and size. A file's index in `files` is both
    /// its id and the value that its eviction returns.
    fn shares(files: &[(&str, u64)]) -> DiskShares<FileId> {
        let mut shares = DiskShares::default();
        for (id, (address, bytes)) in (0..).zip(files) {
            shares.add(id, user(address), id);
            shares.resize(id, |_| *bytes);
        }
        shares
    }

    #[test]
    fn address_with_most_bytes_loses_its_largest_file() {
        // The addresses of one IPv6 network count together.
        let mut shares = shares(&[("192.0.2.1", 50), ("2001:db8::1", 30), ("2001:db8::2", 40), ("192.0.2.2", 10)]);

        assert_eq!(shares.evict_for_bytes(user("2001:db8::3"), 1), None, "it holds most itself");
        assert_eq!(shares.evict_for_bytes(user("192.0.2.2"), 60), None, "it would hold as much");
        assert_eq!(shares.evict_for_bytes(user("192.0.2.2"), 1), Some(2));

        assert!(shares.handle(2).is_none() && !shares.pin(2) && shares.pin(0));
        assert_eq!(shares.evict_for_bytes(user("192.0.2.2"), 1), Some(1), "a pinned file stays");

        shares.resize(1, |_| 99);
        assert_eq!((shares.bytes(), shares.remove(1)), (60, None), "an evicted file counts no more");
    }

    #[test]
    fn site_within_its_share_takes_files_from_a_crowd_at_another() {
        let mut shares = shares(&[("192.0.2.1", 20), ("192.0.2.2", 20), ("192.0.2.3", 20), ("192.0.2.4", 20)]);
        let shop = User { site: KeyOwner::named("shop").into(), ..user("192.0.2.9") };
        shares.add(9, shop, 9);
        shares.resize(9, |_| 30);
        assert!([0, 2, 3].iter().all(|id| shares.pin(*id)));

        assert_eq!(shares.evict_for_bytes(user("192.0.2.5"), 25), None, "the shop has the largest address");
        assert_eq!(shares.evict_for_bytes(shop, 10), Some(1));
        assert_eq!(shares.evict_for_bytes(shop, 10), Some(3), "pinned files go last");
        assert_eq!(shares.evict_for_bytes(shop, 10), None, "the shop would have as much as the other site");
    }

    #[test]
    fn address_with_most_files_loses_its_smallest_one() {
        let mut shares = shares(&[("192.0.2.1", 900), ("192.0.2.2", 2), ("192.0.2.2", 1)]);
        assert_eq!(shares.evict_for_file(user("192.0.2.1")), None);
        assert_eq!(shares.evict_for_file(user("192.0.2.3")), Some(2));
        assert_eq!(shares.evict_for_file(user("192.0.2.3")), None, "each address has one");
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
