//! Relays one connection from an alias through the tunnel.
//!
//! At a stable alias, a deploy replaces the program without a reload of nginx or HAProxy. So the drain of the old
//! program cannot wait for their old workers. It waits for the connections that are counted here. An HTTP connection
//! leaves the old program as soon as it is between two requests.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use scrimp_model::app::Protocol;
use scrimp_model::tunnel::TunnelTarget;
use scrimp_pools::backend::Load;
use scrimp_pools::pool::Endpoint;
use scrimp_sys::watch::Watched as _;
use socket2::SockRef;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::RETRY_DELAY;
use super::kept::KeptClient;
use super::slots::Slot;
use crate::Tunnels;
use crate::relay::{self, reset_on_close};
use crate::socket::Connection;

/// Timeout for the backend to connect to the application at the far end of the tunnel. The client's own connect timeout
/// does not cover this, because its connection to the loopback alias has already succeeded.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval of the checks whether the client of a relay is gone.
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Timeout for a replaced program to close its end of an idle connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The program that gets the connections to an alias.
#[derive(Clone)]
pub(crate) struct Destination {
    pub(crate) target: Arc<TunnelTarget>,
    /// The program's counters, if the alias is a stable one.
    load: Option<Arc<Load>>,
    /// Whether a connection can move to another program between two requests.
    is_movable: bool,
}

impl Destination {
    pub(super) fn new(endpoint: &Endpoint, target: &Arc<TunnelTarget>) -> Self {
        let is_stable = endpoint.stable_alias.is_some();
        Self {
            target: Arc::clone(target),
            load: is_stable.then(|| Arc::clone(&endpoint.load)),
            is_movable: is_stable && endpoint.protocol == Protocol::Http,
        }
    }
}

impl PartialEq for Destination {
    fn eq(&self, other: &Self) -> bool {
        let has_same_load = self.load.as_ref().map(Arc::as_ptr) == other.load.as_ref().map(Arc::as_ptr);
        self.target == other.target && self.is_movable == other.is_movable && has_same_load
    }
}

/// A guard that counts one connection in [`Load::active`].
struct Counted(Arc<Load>);

impl Counted {
    fn new(load: Arc<Load>) -> Self {
        load.active.fetch_add(1, Ordering::SeqCst);
        Self(load)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Why the relay between a client and one program has ended.
#[derive(PartialEq, Eq)]
enum End {
    Closed,
    /// The program is replaced. The client's connection is still open, and has no open request.
    Replaced,
}

/// Relays one connection. A failure reaches the client as a reset.
pub(super) async fn serve(
    tunnels: &Tunnels,
    mut destination: watch::Receiver<Destination>,
    mut client: TcpStream,
    slot: &Slot,
) -> io::Result<()> {
    while slot.hold(relay_to_program(tunnels, &mut destination, &mut client)).await? == End::Replaced {
        // Connect to the next program only for a request, because the client closes an idle connection soon.
        let has_request = slot.hold(client.peek(&mut [0])).await? > 0;
        if !has_request {
            break;
        }
    }

    // The relay has completed, so close normally instead of with a reset.
    SockRef::from(&client).set_linger(None)
}

/// Relays `client` to the program that is the `destination` now.
async fn relay_to_program(
    tunnels: &Tunnels,
    destination: &mut watch::Receiver<Destination>,
    client: &mut TcpStream,
) -> io::Result<End> {
    let Destination { target, load, is_movable } = destination.get();
    let counted = load.map(Counted::new);

    let mut tls = match open(tunnels, &target, destination).await {
        Ok(tls) => tls,
        Err(error) if error.kind() == io::ErrorKind::NotConnected => {
            // The new process chooses the program, and counts the connection.
            drop(counted);
            return relay_to_successor(client).await;
        }
        Err(error) => return Err(error),
    };

    let copied = if is_movable {
        let replaced = pin!(wait_until_replaced(tunnels, &target, destination));
        let mut client = KeptClient::new(client, replaced);
        let copied = relay::copy_for_client(&mut tls, &mut client, CLIENT_CHECK_INTERVAL).await;
        if client.must_move {
            tokio::spawn(timeout(CLOSE_TIMEOUT, close(tls)));
            return Ok(End::Replaced);
        }
        copied
    } else {
        relay::copy_for_client(&mut tls, client, CLIENT_CHECK_INTERVAL).await
    };

    copied.inspect_err(|_| reset_on_close(&tls.get_ref().0.tcp))?;
    Ok(End::Closed)
}

/// Opens a tunnel connection to `target`. If its node gets a new key meanwhile, and so a new tunnel, uses that tunnel.
async fn open(
    tunnels: &Tunnels,
    target: &TunnelTarget,
    destination: &mut watch::Receiver<Destination>,
) -> io::Result<Connection> {
    let renewed = async {
        let newest = destination.wait_for(|newest| newest.target.node != target.node).await;
        newest.ok().map(|newest| Arc::clone(&newest.target))
    };

    tokio::select! {
        opened = tunnels.open_within(target, OPEN_TIMEOUT) => opened,
        Some(newest) = renewed => tunnels.open_within(&newest, OPEN_TIMEOUT).await,
    }
}

/// Relays `client` to the process that has taken over the tunnels in an upgrade. It listens at the same alias.
async fn relay_to_successor(client: &mut TcpStream) -> io::Result<End> {
    let mut successor = TcpStream::connect(client.local_addr()?).await?;
    successor.set_nodelay(true)?;

    let copied = tokio::io::copy_bidirectional(client, &mut successor).await;
    copied.inspect_err(|_| reset_on_close(&successor))?;
    Ok(End::Closed)
}

/// Waits until the alias leads to another program than `target`, or until a new process has taken over in an upgrade.
/// Only that process learns of later deploys.
async fn wait_until_replaced(tunnels: &Tunnels, target: &TunnelTarget, destination: &mut watch::Receiver<Destination>) {
    let has_listener = destination.wait_for(|newest| newest.target.port != target.port).await.is_ok();
    while !has_listener && !tunnels.is_closed() {
        sleep(RETRY_DELAY).await;
    }
}

/// Closes an idle tunnel connection, and waits for the application's end. Dropping it would reset the application.
async fn close(mut tls: Connection) -> io::Result<()> {
    tls.shutdown().await?;
    tls.fill_buf().await.map(|_| ())
}
