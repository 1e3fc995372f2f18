//! Shares a number of connections fairly between nodes.
//!
//! One node may have all slots while no other node needs them. When all are taken, a new client evicts the newest
//! connection of the node that has the most. It waits instead if that would not make the shares more even.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use scrimp_model::fair_table::{FairTable, Key};
use scrimp_model::pass::PassDigest;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// A limited number of connection slots, shared fairly between nodes.
#[derive(Debug)]
pub(crate) struct Slots {
    limit: usize,
    taken: Mutex<Taken>,
    freed: Notify,
}

/// The slots in use, by node. The token of a slot is cancelled when its connection is evicted.
type Taken = FairTable<PassDigest, CancellationToken>;

impl Slots {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, taken: Mutex::default(), freed: Notify::new() }
    }

    /// Waits for a slot for a connection to `node`.
    pub(super) async fn take(self: &Arc<Self>, node: PassDigest) -> Slot {
        loop {
            let freed = self.freed.notified();
            if let Some(slot) = self.try_take(node) {
                return slot;
            }
            freed.await;
        }
    }

    /// Returns how many slots `node` has.
    pub(crate) fn count_of(&self, node: PassDigest) -> usize {
        self.taken.lock().count_of(node)
    }

    /// Takes a slot for `node`. If all are taken, it evicts a connection of the node that has the most, or returns
    /// `None` if `node` already has its fair share.
    pub(crate) fn try_take(self: &Arc<Self>, node: PassDigest) -> Option<Slot> {
        let mut taken = self.taken.lock();
        if taken.count() >= self.limit {
            let largest = taken.largest().filter(|largest| largest.count > taken.count_of(node) + 1)?;
            taken.remove(largest.newest)?.cancel();
        }

        let evicted = CancellationToken::new();
        let key = taken.insert_with(node, |_| evicted.clone());
        Some(Slot { slots: Arc::clone(self), key, evicted })
    }
}

/// The slot of one connection. Dropping it frees the slot.
pub(crate) struct Slot {
    slots: Arc<Slots>,
    key: Key<PassDigest>,
    evicted: CancellationToken,
}

impl Slot {
    /// Runs `work`. Aborts it with an error if the slot is evicted in favor of another node.
    pub(crate) async fn hold<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let outcome = self.evicted.run_until_cancelled(work).await;
        outcome.unwrap_or_else(|| Err(io::Error::other("all slots are taken, and this node has the most")))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if self.slots.taken.lock().remove(self.key).is_some() {
            self.slots.freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_become_even_and_then_stay() {
        let slots = Arc::new(Slots::new(7));
        let fill = |node| -> Vec<Slot> { std::iter::from_fn(|| slots.try_take(PassDigest([node; 16]))).collect() };

        let first = fill(1);
        let second = fill(2);
        assert_eq!([first.len(), second.len(), fill(1).len()], [7, 3, 0]);

        assert!(first.iter().enumerate().all(|(at, slot)| slot.evicted.is_cancelled() == (at >= 4)));

        drop((first, second));
        assert_eq!(slots.taken.lock().count(), 0);
    }
}
