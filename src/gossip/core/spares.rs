//! Carries a balancer's requests for more spare tunnel connections to the backends. There are no retries here, because
//! the tunnel crate repeats lost requests. This module does no I/O.

use scrimp_tunnel::SpareRequest;

use super::{Core, Effect, Message, NodeId, Peer};

impl Core {
    /// Sends each request for more idle tunnel connections to its backend. A request may be for this node itself, if it
    /// is a balancer with applications of its own.
    pub(super) fn request_spares(&mut self, requests: Vec<SpareRequest>) {
        for request in requests {
            if request.node == self.settings.identity.node {
                self.effects.push_back(Effect::DialSpares(request));
            } else if let Some(addr) = self.peers.get(&request.node).map(|peer| peer.addr) {
                self.send(addr, request.node, Message::SpareRequest(request.waiting));
            }
        }
    }

    /// Passes a request for spare connections on to the tunnel, if the sender `node` is a balancer.
    pub(super) fn handle_spare_request(&mut self, node: NodeId, waiting: u16) {
        if self.peers.get(&node).is_some_and(Peer::is_balancer) {
            self.effects.push_back(Effect::DialSpares(SpareRequest { node, waiting }));
        }
    }
}
