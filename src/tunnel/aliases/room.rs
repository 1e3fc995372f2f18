//! Shares the connections of all aliases fairly between nodes.
//!
//! One node may have all places while no other needs them. When all are taken, a client takes the place of the newest
//! connection of the node that has the most. It waits instead if that would not make the shares more even.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use scrimp_model::pass::PassDigest;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The places for connections.
#[derive(Debug)]
pub(crate) struct Room {
    limit: usize,
    taken: Mutex<Taken>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct Taken {
    /// The places of each node by their numbers, which grow. No node is here without a place.
    nodes: HashMap<PassDigest, BTreeMap<u64, CancellationToken>>,
    count: usize,
    last_number: u64,
}

impl Taken {
    fn remove(&mut self, node: PassDigest, number: u64) -> Option<CancellationToken> {
        let places = self.nodes.get_mut(&node)?;
        let evicted = places.remove(&number)?;
        if places.is_empty() {
            self.nodes.remove(&node);
        }
        self.count -= 1;
        Some(evicted)
    }
}

impl Room {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, taken: Mutex::default(), freed: Notify::new() }
    }

    /// Waits for a place for a connection to `node`.
    pub(super) async fn enter(self: &Arc<Self>, node: PassDigest) -> Place {
        loop {
            let freed = self.freed.notified();
            if let Some(place) = self.try_enter(node) {
                return place;
            }
            freed.await;
        }
    }

    fn try_enter(self: &Arc<Self>, node: PassDigest) -> Option<Place> {
        let mut taken = self.lock();
        if taken.count >= self.limit {
            let own = taken.nodes.get(&node).map_or(0, BTreeMap::len);
            let largest = taken.nodes.iter().max_by_key(|(_, places)| places.len());
            let (other, places) = largest.filter(|(_, places)| places.len() > own + 1)?;
            let (other, newest) = (*other, *places.last_key_value()?.0);
            taken.remove(other, newest)?.cancel();
        }
        taken.count += 1;
        taken.last_number += 1;
        let (number, evicted) = (taken.last_number, CancellationToken::new());
        taken.nodes.entry(node).or_default().insert(number, evicted.clone());
        Some(Place { room: Arc::clone(self), node, number, evicted })
    }

    fn lock(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The place of one connection. Dropping it frees the place.
pub(super) struct Place {
    room: Arc<Room>,
    node: PassDigest,
    number: u64,
    evicted: CancellationToken,
}

impl Place {
    /// Runs `work`. Fails as soon as another node has got this place.
    pub(super) async fn hold<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let outcome = self.evicted.run_until_cancelled(work).await;
        outcome
            .unwrap_or_else(|| Err(io::Error::other("the limit of connections is reached, and this node has the most")))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.room.lock().remove(self.node, self.number).is_some() {
            self.room.freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_become_even_and_then_stay() {
        let room = Arc::new(Room::new(7));
        let fill = |node| -> Vec<Place> { std::iter::from_fn(|| room.try_enter(PassDigest([node; 16]))).collect() };
        let (first, second) = (fill(1), fill(2));
        assert_eq!([first.len(), second.len(), fill(1).len()], [7, 3, 0]);
        assert!(first.iter().enumerate().all(|(at, place)| place.evicted.is_cancelled() == (at >= 4)));
        drop((first, second));
        let taken = room.lock();
        assert_eq!((taken.count, taken.nodes.len()), (0, 0));
    }
}
