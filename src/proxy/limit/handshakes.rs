//! Limits the TLS handshakes in progress. At the limit, the oldest handshake of the address with the most is evicted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// A client's network, or the number of a trusted proxy's handshake: each of those counts like an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Network(IpAddr),
    Alone(u64),
}

/// The handshakes of all workers.
#[derive(Debug, Default)]
pub(crate) struct Handshakes(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// The handshakes of each owner by their numbers. Dropping the sender evicts one.
    owners: BTreeMap<Owner, BTreeMap<u64, oneshot::Sender<()>>>,
    /// For each owner, the count of its handshakes and the number of its oldest. The last is evicted next.
    ranking: BTreeSet<(usize, Reverse<u64>, Owner)>,
    count: usize,
    last_number: u64,
}

/// A handshake in progress. It counts until it is dropped or evicted.
pub(crate) struct Handshake<'a> {
    all: &'a Handshakes,
    owner: Owner,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl Handshakes {
    /// Begins a handshake of a client in `network`, which is `None` for a trusted proxy. Evicts another one if `limit`
    /// are in progress.
    pub(crate) fn begin(&self, network: Option<IpAddr>, limit: usize) -> Handshake<'_> {
        let mut table = self.lock();
        while table.count >= limit
            && let Some(&(_, Reverse(oldest), owner)) = table.ranking.last()
        {
            table.change(owner, |handshakes| drop(handshakes.remove(&oldest)));
        }
        table.last_number += 1;
        let (number, (sender, evicted)) = (table.last_number, oneshot::channel());
        let owner = network.map_or(Owner::Alone(number), Owner::Network);
        table.change(owner, |handshakes| drop(handshakes.insert(number, sender)));
        Handshake { all: self, owner, number, evicted }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// Changes the handshakes of one owner, and updates the ranking and the count.
    fn change(&mut self, owner: Owner, change: impl FnOnce(&mut BTreeMap<u64, oneshot::Sender<()>>)) {
        let rank = |all: &BTreeMap<u64, _>| all.keys().next().map(|oldest| (all.len(), Reverse(*oldest), owner));
        let mut handshakes = self.owners.remove(&owner).unwrap_or_default();
        if let Some(old) = rank(&handshakes) {
            self.ranking.remove(&old);
        }
        self.count -= handshakes.len();
        change(&mut handshakes);
        self.count += handshakes.len();
        if let Some(new) = rank(&handshakes) {
            self.ranking.insert(new);
            self.owners.insert(owner, handshakes);
        }
    }
}

impl Handshake<'_> {
    /// Waits until the handshake must make room for another one.
    pub(crate) async fn evicted(mut self) {
        let _ = (&mut self.evicted).await;
    }
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        self.all.lock().change(self.owner, |handshakes| drop(handshakes.remove(&self.number)));
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn oldest_handshake_of_the_busiest_address_is_evicted() {
        let handshakes = Handshakes::default();
        let mut all = Vec::new();
        // Returns the positions of all evicted handshakes. An empty address is a trusted proxy.
        let mut begin = |address: &str| {
            all.push(handshakes.begin(address.parse().ok(), 5));
            (0..all.len()).filter(|at| all[*at].evicted.try_recv() == Err(TryRecvError::Closed)).collect::<Vec<_>>()
        };
        for address in ["", "", "192.0.2.1", "192.0.2.2", "192.0.2.2"] {
            assert!(begin(address).is_empty());
        }
        assert_eq!(begin("192.0.2.3"), [3]);
        assert_eq!(begin("192.0.2.4"), [0, 3], "the oldest of all goes if each address has one");
        drop(all);
        let table = handshakes.lock();
        assert_eq!((table.count, table.owners.len(), table.ranking.len()), (0, 0, 0));
    }
}
