//! A table that shares a limit fairly between owners, such as client addresses.
//!
//! One owner may have all entries while no other needs them. When the table is full, the caller evicts an entry of the
//! owner that has the most. Each operation takes logarithmic time, so a flood from many owners does not slow it down.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Values of type `T`, each with an owner of type `O`.
#[derive(Debug)]
pub struct FairTable<O, T> {
    /// The values of each owner, keyed by their sequence number of insertion. Owners without values are removed.
    owners: BTreeMap<O, BTreeMap<u64, T>>,
    /// For each owner, the count of its values and the sequence number of its oldest value. The owner with the most
    /// values sorts last.
    ranking: BTreeSet<(usize, Reverse<u64>, O)>,
    len: usize,
    last_number: u64,
}

/// Identifies one entry of a [`FairTable`]. A table never gives out a key twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key<O> {
    owner: O,
    number: u64,
}

/// The owner with the most entries. Among equals, it is the one with the oldest entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Largest<O> {
    /// The number of the owner's entries.
    pub count: usize,
    /// The key of the oldest entry of the owner that has the most entries.
    pub oldest: Key<O>,
}

impl<O, T> Default for FairTable<O, T> {
    fn default() -> Self {
        Self { owners: BTreeMap::new(), ranking: BTreeSet::new(), len: 0, last_number: 0 }
    }
}

impl<O: Copy + Ord, T> FairTable<O, T> {
    /// Returns the number of all entries.
    pub fn count(&self) -> usize {
        self.len
    }

    /// Returns the number of entries of one owner.
    pub fn count_of(&self, owner: O) -> usize {
        self.owners.get(&owner).map_or(0, BTreeMap::len)
    }

    /// Returns the owner with the most entries, or `None` if the table is empty.
    pub fn largest(&self) -> Option<Largest<O>> {
        let &(count, Reverse(oldest), owner) = self.ranking.last()?;
        Some(Largest { count, oldest: Key { owner, number: oldest } })
    }

    /// Adds the value that `make` returns for the new key.
    pub fn insert_with(&mut self, owner: O, make: impl FnOnce(Key<O>) -> T) -> Key<O> {
        self.last_number += 1;
        let key = Key { owner, number: self.last_number };
        self.change(owner, |values| values.insert(key.number, make(key)));
        key
    }

    /// Removes an entry. Returns `None` if it was removed or evicted before.
    pub fn remove(&mut self, key: Key<O>) -> Option<T> {
        self.change(key.owner, |values| values.remove(&key.number))
    }

    /// If there are more than `limit` entries, removes and returns the oldest entry of the owner that has the most.
    pub fn evict_above(&mut self, limit: usize) -> Option<T> {
        if self.len <= limit {
            return None;
        }
        self.remove(self.largest()?.oldest)
    }

    /// Changes the values of one owner, and updates the ranking and the count.
    fn change(&mut self, owner: O, change: impl FnOnce(&mut BTreeMap<u64, T>) -> Option<T>) -> Option<T> {
        let rank =
            |values: &BTreeMap<u64, T>| values.keys().next().map(|oldest| (values.len(), Reverse(*oldest), owner));

        let mut values = self.owners.remove(&owner).unwrap_or_default();
        if let Some(old) = rank(&values) {
            self.ranking.remove(&old);
        }

        self.len -= values.len();
        let removed = change(&mut values);
        self.len += values.len();

        if let Some(new) = rank(&values) {
            self.ranking.insert(new);
            self.owners.insert(owner, values);
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a value to a table with a limit of 8, and returns the evicted one.
    fn add(table: &mut FairTable<u8, u8>, owner: u8, value: u8) -> Option<u8> {
        table.insert_with(owner, |_| value);
        table.evict_above(8)
    }

    #[test]
    fn flood_of_one_owner_evicts_only_its_own_entries() {
        let mut table = FairTable::default();
        let first = table.insert_with(1, |_| 0);
        for value in 1..100 {
            assert_eq!(add(&mut table, 2, value), (value >= 8).then(|| value - 7));
        }

        assert_eq!(add(&mut table, 3, 100), Some(93), "a new owner takes an entry of the flood");
        assert_eq!([1, 2, 3, 4].map(|owner| table.count_of(owner)), [1, 6, 1, 0]);
        assert_eq!([table.remove(first), table.remove(first)], [Some(0), None]);
    }

    #[test]
    fn flood_of_many_owners_evicts_the_oldest_and_stays_bounded() {
        let mut table = FairTable::default();
        for owner in 0..200 {
            assert_eq!(add(&mut table, owner, owner), owner.checked_sub(8));
        }
        assert_eq!((table.count(), table.owners.len(), table.ranking.len()), (8, 8, 8));

        while table.evict_above(0).is_some() {}
        assert_eq!((table.count(), table.owners.len(), table.ranking.len()), (0, 0, 0));
    }
}
