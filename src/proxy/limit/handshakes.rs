//! Limits the TLS handshakes in progress. At the limit, the oldest handshake of the address with the most is evicted.

use std::net::IpAddr;

use parking_lot::Mutex;
use scrimp_model::fair_table::{FairTable, Key};
use tokio::sync::oneshot;

/// Whom a TLS handshake is attributed to when the limit on handshakes is shared fairly: the client's network, or a
/// unique number for a trusted proxy. A proxy forwards many clients, so each of its handshakes is treated as a separate
/// client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Network(IpAddr),
    Alone(u64),
}

/// The TLS handshakes in progress on all worker threads.
#[derive(Debug, Default)]
pub(crate) struct Handshakes(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// The TLS handshakes in progress, each with a channel sender. Dropping the sender signals to the handshake that it
    /// is evicted.
    handshakes: FairTable<Owner, oneshot::Sender<()>>,
    /// Number of handshakes begun so far. It provides a unique ID for each [`Owner::Alone`].
    begun: u64,
}

/// A TLS handshake in progress. It counts against the limit on concurrent handshakes until it is dropped or evicted.
pub(crate) struct Handshake<'a> {
    handshakes: &'a Handshakes,
    key: Key<Owner>,
    evicted: oneshot::Receiver<()>,
}

impl Handshakes {
    /// Registers a handshake of a client in `network`, which is `None` for a trusted proxy. Evicts another handshake if
    /// `limit` are already in progress.
    pub(crate) fn begin(&self, network: Option<IpAddr>, limit: usize) -> Handshake<'_> {
        let mut table = self.0.lock();
        while table.handshakes.evict_above(limit.saturating_sub(1)).is_some() {}

        table.begun += 1;
        let owner = network.map_or(Owner::Alone(table.begun), Owner::Network);
        let (sender, evicted) = oneshot::channel();
        let key = table.handshakes.insert_with(owner, |_| sender);
        Handshake { handshakes: self, key, evicted }
    }
}

impl Handshake<'_> {
    /// Waits until this handshake is evicted to make room for another one.
    pub(crate) async fn evicted(mut self) {
        let _ = (&mut self.evicted).await;
    }
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        self.handshakes.0.lock().handshakes.remove(self.key);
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
        // This closure begins a handshake from `address`, and returns the indexes in `all` of the handshakes evicted so
        // far. An empty address stands for a trusted proxy.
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
        assert_eq!(handshakes.0.lock().handshakes.count(), 0);
    }
}
