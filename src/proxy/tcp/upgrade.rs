//! Relays bytes after an HTTP upgrade, such as WebSocket, without inspecting them.

use std::net::IpAddr;
use std::rc::Rc;

use bytes::Bytes;
use scrimp_model::backend::Lease;

use crate::io::stream::Stream;
use crate::limit::memory::Account;
use crate::shared::Shared;
use crate::tcp::relay;
use crate::tcp::relay::Endpoint;
use crate::upstream::http1_pool::Upstream;

/// An upgraded connection to a backend.
pub(crate) struct Tunnel {
    pub(crate) backend: Upstream,
    pub(crate) lease: Lease,
}

impl Tunnel {
    /// Relays bytes until both sides are done. `peer` is the address of the client, and `ahead` holds the bytes that the
    /// client sent right behind its request.
    pub(crate) async fn run(
        self,
        shared: &Shared,
        account: &Rc<Account>,
        peer: IpAddr,
        client: &mut Stream,
        ahead: Bytes,
    ) {
        let Self { backend: Upstream { stream: mut backend, input, slot: _slot, .. }, lease } = self;
        let behind = Bytes::copy_from_slice(input.filled());
        drop(input);
        let idle = shared.config.load().timeouts.tcp_idle;
        let client_end = Endpoint { stream: client, ahead, sent: None };
        let backend_end = Endpoint { stream: &mut backend, ahead: behind, sent: None };
        relay::run(shared, account, &lease, peer, client_end, backend_end, idle).await;
    }
}
