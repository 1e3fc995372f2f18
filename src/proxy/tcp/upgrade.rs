//! Relays bytes after an HTTP upgrade, such as WebSocket, without changing them.

use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use scrimp_pools::backend::Lease;

use crate::io::stream::Stream;
use crate::limit::memory::Account;
use crate::tcp::relay;
use crate::tcp::relay::{Endpoint, Payload};
use crate::upstream::http1_pool::Upstream;
use crate::worker::Worker;

/// An upgraded connection to a backend.
pub(crate) struct Tunnel {
    pub(crate) backend: Upstream,
    pub(crate) lease: Lease,
    pub(crate) is_websocket: bool,
    /// The path of the upgrade request. It selects the `clients` allowlist that keeps applying to the connection.
    pub(crate) path: Option<Box<str>>,
}

impl Tunnel {
    /// Relays bytes until both sides are done. `peer` is the address of the client, and `ahead` holds the bytes that
    /// the client sent right after its request.
    pub(crate) async fn run(
        self,
        worker: &Worker,
        account: &Rc<Account>,
        peer: IpAddr,
        client: &mut Stream,
        ahead: Bytes,
    ) {
        let Self { backend: Upstream { stream: mut backend, input, slot: _slot, .. }, lease, is_websocket, path } =
            self;

        // Keep the bytes that the backend sent right after its response head, and free the read buffer.
        let behind = Bytes::copy_from_slice(input.filled());
        drop(input);

        let payload = if is_websocket { Payload::WebSocket } else { Payload::Upgraded };
        let client_end = Endpoint { stream: client, ahead, sent: None };
        let backend_end = Endpoint { stream: &mut backend, ahead: behind, sent: None };

        let relay = pin!(relay::run(worker, account, &lease, peer, client_end, backend_end, payload));
        worker.run_while_admitted(lease.backend(), peer, path.as_deref(), worker.changes.notifications(), relay).await;
    }
}
