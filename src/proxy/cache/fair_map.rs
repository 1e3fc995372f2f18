//! A map of limited size that is shared fairly between keys and sites: see [`scrimp_model::share`].
//!
//! When the map is full, the largest owner loses an entry. Each owner has two queues, so that a crawler cannot evict the
//! popular pages of the site that it crawls (as in S3-FIFO). An entry begins in the queue `new`. If it has been read when
//! it reaches the front, it moves to the queue `reused`. A read only sets a flag, which keeps cache hits cheap.
//! This module does no I/O.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

use scrimp_model::share::{Owner, Shares};

use crate::io::lru::{List, Table};

/// An owner's reused entries are safe from its new ones while the new ones take more than 1/4 of its weight.
const NEW_PART: usize = 4;

#[derive(Debug)]
pub(super) struct FairMap<K, V> {
    /// Uses the standard library's keyed hash against hash flooding, since clients choose the keys.
    index: HashMap<K, u32>,
    table: Table<Entry<K, V>>,
    /// The queues of each owner that has entries.
    queues: HashMap<Owner, Queues>,
    shares: Shares,
    /// The limit of the sum of all weights.
    capacity: usize,
}

#[derive(Debug)]
struct Entry<K, V> {
    key: K,
    value: V,
    owner: Owner,
    weight: usize,
    /// Whether the entry was read since it entered its queue.
    was_read: bool,
    /// Whether the entry is in [`Queues::reused`].
    is_reused: bool,
}

#[derive(Debug, Default)]
struct Queues {
    new: List,
    /// The sum of the weights in `new`.
    new_weight: usize,
    reused: List,
}

impl<K: Clone + Eq + Hash, V> FairMap<K, V> {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            index: HashMap::new(),
            table: Table::default(),
            queues: HashMap::new(),
            shares: Shares::default(),
            capacity,
        }
    }

    pub(super) fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
        self.evict();
    }

    /// Returns a value, and counts that as a use of it.
    pub(super) fn get<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let entry = self.table.get_mut(*self.index.get(key)?)?;
        entry.was_read = true;
        Some(&entry.value)
    }

    /// Like [`FairMap::get`], but does not count as a use.
    pub(super) fn peek<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(&self.table.get(*self.index.get(key)?)?.value)
    }

    /// Adds or replaces a value, and evicts entries if the map is full. That may be the new entry itself.
    pub(super) fn insert(&mut self, key: K, value: V, owner: Owner, weight: usize) {
        // A replacement takes over the popularity of the old value. Otherwise each refresh would expose a popular page
        // to the next crawler.
        let old = self.index.get(&key).copied().and_then(|at| self.take(at));
        let (was_read, is_reused) = old.map_or((false, false), |old| (old.was_read, old.is_reused));

        let at = self.table.insert(Entry { key: key.clone(), value, owner, weight, was_read, is_reused });
        self.index.insert(key, at);
        self.shares.add(owner, weight);
        self.link(at);

        self.evict();
    }

    pub(super) fn remove<Q: Eq + Hash + ?Sized>(&mut self, key: &Q)
    where
        K: Borrow<Q>,
    {
        if let Some(at) = self.index.get(key).copied() {
            self.take(at);
        }
    }

    /// Removes all values for which `is_unwanted` returns true.
    pub(super) fn remove_if(&mut self, is_unwanted: impl Fn(&V) -> bool) {
        let is_unwanted_at = |at: &u32| self.table.get(*at).is_some_and(|entry| is_unwanted(&entry.value));
        let unwanted: Vec<u32> = self.index.values().copied().filter(is_unwanted_at).collect();
        for at in unwanted {
            self.take(at);
        }
    }

    /// Evicts entries of the largest owners until the rest fits.
    fn evict(&mut self) {
        while self.shares.total() > self.capacity {
            let Some(at) = self.shares.largest().and_then(|owner| self.next_candidate(owner)) else { return };
            if self.table.get(at).is_some_and(|entry| entry.was_read) {
                self.give_another_round(at);
            } else {
                self.take(at);
            }
        }
    }

    /// Returns the position of the entry that `owner` loses next, unless that entry was read.
    fn next_candidate(&self, owner: Owner) -> Option<u32> {
        let Queues { new, new_weight, reused } = self.queues.get(&owner)?;

        // Spare the only new entry, however large. Otherwise it could never displace entries that were popular once.
        let has_many_new = new.len() > 1 && *new_weight > self.shares.of(owner) / NEW_PART;
        let queue = if has_many_new || reused.len() == 0 { new } else { reused };
        self.table.iter(queue).next().map(|(at, _)| at)
    }

    /// Moves an entry that was read to the back of its owner's reused entries.
    fn give_another_round(&mut self, at: u32) {
        self.unlink(at);
        if let Some(entry) = self.table.get_mut(at) {
            entry.was_read = false;
            entry.is_reused = true;
        }
        self.link(at);
    }

    /// Removes the entry at position `at`.
    fn take(&mut self, at: u32) -> Option<Entry<K, V>> {
        self.unlink(at);
        let entry = self.table.remove(at)?;
        self.index.remove(&entry.key);
        self.shares.subtract(entry.owner, entry.weight);
        Some(entry)
    }

    fn link(&mut self, at: u32) {
        let Some(&Entry { owner, weight, is_reused, .. }) = self.table.get(at) else { return };
        let queues = self.queues.entry(owner).or_default();

        if is_reused {
            self.table.link(&mut queues.reused, at);
        } else {
            self.table.link(&mut queues.new, at);
            queues.new_weight += weight;
        }
    }

    fn unlink(&mut self, at: u32) {
        let Some(&Entry { owner, weight, is_reused, .. }) = self.table.get(at) else { return };
        let Some(queues) = self.queues.get_mut(&owner) else { return };

        if is_reused {
            self.table.unlink(&mut queues.reused, at);
        } else {
            self.table.unlink(&mut queues.new, at);
            queues.new_weight -= weight;
        }

        if queues.new.len() + queues.reused.len() == 0 {
            self.queues.remove(&owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::share::KeyOwner;

    use super::*;

    fn owner(key: &str, site: u32) -> Owner {
        KeyOwner::named(key).site(&format!("app-{site}").parse().unwrap())
    }

    #[test]
    fn crawler_evicts_no_popular_entry_but_a_large_entry_gets_in() {
        let mut map = FairMap::new(100);
        let site = owner("a", 0);
        for key in 0..70 {
            map.insert(key, (), site, 1);
            map.get(&key);
        }

        for key in 100..10_000 {
            map.insert(key, (), site, 1);
        }
        assert!((0..70).all(|key| map.peek(&key).is_some()));

        map.insert(99, (), site, 50);
        assert!(map.peek(&99).is_some());
    }

    #[test]
    fn random_use_by_others_evicts_nothing_within_a_share() {
        let mut random = fastrand::Rng::with_seed(scrimp_model::testing::test_seed());
        let mut map = FairMap::new(1000);
        // Two keys have 500 each. The first has two sites, so the quiet one has 250.
        for key in 0..25 {
            map.insert(key, key, owner("a", 0), 10);
        }

        for _ in 0..20_000 {
            let key = random.u32(100..400);
            let other = if random.bool() { owner("a", 1) } else { owner("b", random.u32(..50)) };
            match random.u8(..100) {
                0 => map.remove_if(|value| *value > key),
                1..10 => map.remove(&key),
                10..50 => assert!(map.get(&key).is_none_or(|value| *value == key)),
                _ => map.insert(key, key, other, random.usize(1..200)),
            }
            assert!(map.shares.total() <= 1000);
        }
        assert!((0..25).all(|key| map.peek(&key).is_some()));

        map.set_capacity(0);
        assert_eq!((map.index.len(), map.queues.len(), map.table.positions()), (0, 0, 0));
    }
}
