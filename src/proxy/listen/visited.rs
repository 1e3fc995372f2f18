//! Records the local addresses and ports at which external clients have connected, which proves that they are
//! reachable. A balancer cannot test that itself: its own packets to such an address never pass the firewall.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use scrimp_sys::local_address::is_public;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

/// Maximum number of recorded addresses. Machines have fewer, but IPv6 allows whole networks.
const ADDRESSES_MAX: usize = 64;

/// The addresses of this machine at which external clients have used HTTP or HTTPS.
#[derive(Debug, Default)]
pub struct Visited(watch::Sender<Arc<BTreeSet<SocketAddr>>>);

impl Visited {
    /// Records a client at `peer` that has connected to `local`.
    pub fn note(&self, peer: SocketAddr, local: SocketAddr) {
        let local = SocketAddr::new(local.ip().to_canonical(), local.port());
        let is_news = |known: &BTreeSet<SocketAddr>| known.len() < ADDRESSES_MAX && !known.contains(&local);
        if is_news(&self.0.get()) && is_external_client(peer.ip().to_canonical(), local.ip()) {
            self.0.send_if_modified(|known| is_news(known) && Arc::make_mut(known).insert(local));
        }
    }

    /// Returns a watch channel with the addresses.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<BTreeSet<SocketAddr>>> {
        self.0.subscribe()
    }
}

/// Whether a connection has passed the network in front of this machine. Clients in a private network do not show that a
/// public address can be reached: they may have come past its firewall.
fn is_external_client(peer: IpAddr, local: IpAddr) -> bool {
    peer != local && !peer.is_loopback() && (is_public(peer) || !is_public(local))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clients_from_elsewhere_count() {
        for (peer, local, expected) in [
            ("198.51.99.7", "203.0.114.7", true),
            ("::ffff:198.51.99.7", "::ffff:203.0.114.8", true),
            ("10.0.0.9", "10.0.0.1", true),
            ("203.0.114.7", "203.0.114.7", false),
            ("172.17.0.2", "203.0.114.7", false),
            ("127.0.0.1", "127.0.0.2", false),
        ] {
            let visited = Visited::default();
            let at = |ip: &str| SocketAddr::new(ip.parse().unwrap(), 443);
            visited.note(at(peer), at(local));
            visited.note(at(peer), at(local));
            assert_eq!(visited.watch().get().len(), usize::from(expected), "{peer} to {local}");
        }
    }
}
