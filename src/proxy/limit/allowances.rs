//! A fixed-size table of per-client allowances: how much of a rate limit, or of its login attempts, each client has
//! used.
//!
//! A keyed hash assigns each key to a set of [`WAYS`] entries, so an attacker cannot target another client's entry. A
//! new key replaces an entry of its set, and the client of that entry starts over with a full allowance. A flood of
//! addresses therefore locks no client out.
//!
//! Each set is shared fairly: see [`scrimp_model::share`]. If no entry is unused, the owner with the most entries in the
//! set loses its least used one. So a flood at one site does not reset the limits of another, and clients that are near
//! their limit are forgotten last.
//! This module does no I/O.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use scrimp_model::share::Owner;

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

#[derive(Debug, Default)]
struct Entry<A> {
    /// The hash of the client's key.
    hash: u64,
    owner: Owner,
    allowance: A,
}

/// One bucket of the hash table.
type Set<A> = [Entry<A>; WAYS];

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
    /// allowance, which counts against the share of `owner`.
    pub(crate) fn update<T>(
        &self,
        owner: Owner,
        key: impl Hash,
        now: Instant,
        change: impl FnOnce(&mut A, Duration) -> T,
    ) -> T {
        let hash = self.hasher.hash_one(key);
        let now = now.saturating_duration_since(self.created);

        let mut set = self.lock(hash);
        let at = set.iter().position(|entry| entry.hash == hash).unwrap_or_else(|| {
            let at = replaceable(&set, owner, now);
            set[at] = Entry { hash, owner, allowance: A::default() };
            at
        });

        change(&mut set[at].allowance, now)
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
        let entry = set.iter_mut().find(|entry| entry.hash == hash)?;
        Some(change(&mut entry.allowance, now))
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

/// Returns the position of the entry that a new entry of `newcomer` replaces.
fn replaceable<A: Allowance>(set: &Set<A>, newcomer: Owner, now: Duration) -> usize {
    let used = set.each_ref().map(|entry| entry.allowance.used(now));
    if let Some(unused) = used.iter().position(|used| *used <= 0.0) {
        return unused;
    }

    let owners = || set.iter().map(|entry| entry.owner).chain([newcomer]);
    let sizes = set.each_ref().map(|entry| entry.owner.use_among(owners()));
    let loses_first = |a: &usize, b: &usize| sizes[*b].cmp(&sizes[*a]).then(used[*a].total_cmp(&used[*b]));
    (0..WAYS).min_by(loses_first).unwrap_or(0)
}
