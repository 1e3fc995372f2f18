//! Tells the internal connections of this process that their balancer is dead.
//!
//! A balancer is lost if the gossip says that it is down, and a dial fails too. The gossip alone may be wrong. After an
//! upgrade, the new process tells the old one.

use std::net::SocketAddr;
use std::sync::LazyLock;

use tokio::net::TcpStream;
use tokio::sync::broadcast;

use crate::socket::wait_until_dead;

/// A connection that misses a loss still ends when its peer has been silent for 55 s.
static LOSSES: LazyLock<broadcast::Sender<SocketAddr>> = LazyLock::new(|| broadcast::Sender::new(64));

/// Ends the internal connections to the balancer at this address.
pub fn declare(balancer: SocketAddr) {
    let _ = LOSSES.send(balancer);
}

/// Returns the balancers that are declared as lost from now on.
#[must_use]
pub fn subscribe() -> broadcast::Receiver<SocketAddr> {
    LOSSES.subscribe()
}

/// Waits until the balancer at the other end of `tcp` is lost or silent.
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
