//! A fixed-size table of per-client allowances: how much of a rate limit, or of its login attempts, each client has
//! used.
//!
//! A keyed hash assigns each key to a set of [`WAYS`] entries, so an attacker cannot target another client's entry. A
//! new key replaces the least used entry of its set, and the client of that entry starts over with a full allowance. A
//! flood of addresses therefore locks no client out, and clients that are near their limit are forgotten last.
//! This module does no I/O.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// Number of entries in each bucket (`Set`) of the hash table.
const WAYS: usize = 8;

/// How much of a limit, such as a rate limit, one client has used. The default value means that nothing is used.
pub(crate) trait Allowance: Default {
    /// Number of entries in the table.
    const ENTRIES: usize;

    /// Returns the fraction of the allowance that is used at `now`, from 0 to 1. `now` is the time since the table was
    /// created.
    fn used(&self, now: Duration) -> f64;
}

/// One bucket of the hash table. Each entry is the hash of a client's key, and how much of its limit that client has
/// used.
type Set<A> = [(u64, A); WAYS];

/// A hash table with how much of its limit each client has used, shared by all workers. Each bucket (`Set`) has its own
/// lock.
#[derive(Debug)]
pub(crate) struct Allowances<A> {
    hasher: RandomState,
    created: Instant,
    /// Allocated on first use, so that an unused table takes no memory.
    sets: OnceLock<Box<[Mutex<Set<A>>]>>,
}

impl<A: Allowance> Allowances<A> {
    pub(crate) fn new(now: Instant) -> Self {
        Self { hasher: RandomState::new(), created: now, sets: OnceLock::new() }
    }

    /// Calls `change` with the allowance of `key` and the time since the table was created. An unknown key gets a full
    /// allowance.
    pub(crate) fn update<T>(&self, key: impl Hash, now: Instant, change: impl FnOnce(&mut A, Duration) -> T) -> T {
        let hash = self.hasher.hash_one(key);
        let now = now.saturating_duration_since(self.created);

        let mut set = self.lock(hash);
        let at = set.iter().position(|(other, _)| *other == hash).unwrap_or_else(|| {
            let least_used = (0..WAYS).min_by(|a, b| set[*a].1.used(now).total_cmp(&set[*b].1.used(now))).unwrap_or(0);
            set[least_used] = (hash, A::default());
            least_used
        });

        change(&mut set[at].1, now)
    }

    /// Like [`Self::update`], but adds nothing. Returns `None` if the table does not have `key`.
    pub(crate) fn update_known<T>(
        &self,
        key: impl Hash,
        now: Instant,
        change: impl FnOnce(&mut A, Duration) -> T,
    ) -> Option<T> {
        let hash = self.hasher.hash_one(key);
        let now = now.saturating_duration_since(self.created);

        let mut set = self.lock(hash);
        let (_, allowance) = set.iter_mut().find(|(other, _)| *other == hash)?;
        Some(change(allowance, now))
    }

    /// Locks the bucket of the hash table that `hash` selects.
    fn lock(&self, hash: u64) -> MutexGuard<'_, Set<A>> {
        let sets = self.sets.get_or_init(|| (0..A::ENTRIES.div_ceil(WAYS)).map(|_| Mutex::default()).collect());
        let at = usize::try_from(hash % sets.len() as u64).unwrap_or(0);
        sets[at].lock()
    }

    /// Returns the memory of the table in bytes.
    #[cfg(test)]
    pub(crate) fn memory(&self) -> usize {
        self.sets.get().map_or(0, |sets| size_of_val(&**sets))
    }
}
