//! Notifies this process's connections to internal applications when their balancer is dead.
//!
//! A balancer counts as lost if the gossip reports it as down and a dial to it fails too, because the gossip alone may
//! be wrong. After an upgrade, the new process passes these losses on to the old one.

use std::net::SocketAddr;
use std::sync::LazyLock;

use tokio::net::TcpStream;
use tokio::sync::broadcast;

use crate::socket::wait_until_dead;

/// Broadcasts the addresses of balancers that are declared dead, so that the connections through them close. A
/// connection that misses a broadcast still closes when its balancer has been silent for 55 s.
static LOSSES: LazyLock<broadcast::Sender<SocketAddr>> = LazyLock::new(|| broadcast::Sender::new(64));

/// Declares the balancer at this address as lost, which closes the connections to internal applications through it.
pub fn declare(balancer: SocketAddr) {
    let _ = LOSSES.send(balancer);
}

/// Subscribes to the addresses of the balancers that are declared as lost from now on.
#[must_use]
pub fn subscribe() -> broadcast::Receiver<SocketAddr> {
    LOSSES.subscribe()
}

/// Waits until the balancer at the other end of `tcp` is declared dead, or stops responding on this connection.
pub(crate) fn wait_for(tcp: &TcpStream) -> impl Future<Output = ()> + use<> {
    let balancer = tcp.peer_addr().ok();
    let silence = wait_until_dead(tcp);
    let mut losses = subscribe();

    async move {
        let lost = async { while !losses.recv().await.is_ok_and(|lost| Some(lost) == balancer) {} };
        tokio::select! {
            () = lost => {}
            _ = silence => {}
        }
    }
}
