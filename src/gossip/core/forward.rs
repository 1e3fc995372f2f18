//! Forwards gossip between two backends that cannot reach each other, so that foca sees a full mesh.
//!
//! A backend sends directly as long as the other one replies directly. Otherwise it also sends a copy through a
//! balancer. Datagrams between a backend and a balancer are never forwarded, so a balancer's echo requests measure its
//! own path.
//!
//! This module does no I/O.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use foca::Codec as _;
use scrimp_sys::address::is_private;

use super::route::{Arrival, Path};
use super::trust::allow_from_backend;
use super::{Codec, Core, Dropped, Extension, Identity, Message, NodeId, Peer, Role, Tag, message};
use crate::keyring::Sender;
use crate::message::Hop;

/// Time without a reply after which the direct route to another backend counts as blocked. It is shorter than the 200
/// ms after which the gossip library foca asks other members to probe, and than the 150 ms after which an
/// unacknowledged member record is sent for the third time.
const REPLY_TIMEOUT: Duration = Duration::from_millis(140);

/// Outside a private network, a direct route counts as open for this long after the last datagram. Some NAT routers and
/// stateful firewalls forget a flow after 20 s.
const OPEN_FOR: Duration = Duration::from_secs(15);

/// Gossip to a backend is relayed by the balancer that relayed the backend's last message, provided that this node has
/// heard from that balancer within this time.
const FORWARDER_HEARD: Duration = Duration::from_millis(700);

/// A balancer forwards about this many datagrams per second at most. All members get an equal share.
const FORWARDS_MAX: usize = 32_768;

/// Minimum number of datagrams per second that a balancer forwards for one backend. A backend sends 4 per second, and
/// up to 20 while it spreads updates.
const SHARE_MIN: usize = 32;

/// Maximum number of datagrams per second that a balancer forwards for one backend. It allows for the burst after a
/// backend's offer has changed, when the backend notifies each member.
const SHARE_MAX: usize = 512;

/// The state for relaying one backend's gossip through a balancer.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// Since when this node has waited for a direct reply from the other backend: the time of the first gossip request
    /// after its last direct datagram.
    requested_at: Option<Instant>,
    /// The balancer that has forwarded the backend's last indirect message.
    through: Option<NodeId>,
    /// The start of the current one-second rate limit window, and how many datagrams the backend has sent in it for
    /// forwarding. Only balancers use this.
    forwarded: Option<(Instant, usize)>,
}

impl Link {
    /// Records the path on which a message from the backend has arrived.
    pub(super) fn note(&mut self, path: Path) {
        match path {
            Path::Direct(_) => self.requested_at = None,
            Path::Through(balancer) => self.through = Some(balancer),
        }
    }

    /// Counts a datagram to forward. Returns `false` if it exceeds `share`, the limit per second.
    fn admit(&mut self, now: Instant, share: usize) -> bool {
        let current = self.forwarded.filter(|(began, _)| now - *began < Duration::from_secs(1));
        let (began, count) = current.unwrap_or((now, 0));
        self.forwarded = Some((began, count + 1));
        count < share
    }
}

impl Peer {
    /// Returns whether all gossip from this backend has been relayed by a balancer, and none has arrived directly.
    pub(super) fn is_forwarded(&self) -> bool {
        self.route.link.through.is_some() && self.route.source.is_none()
    }

    /// Returns whether a datagram from another backend probably reaches this backend directly. In a private network
    /// that is assumed until a request gets no reply.
    fn is_open(&self, now: Instant) -> bool {
        let ip = self.addr.ip();
        let is_private = self.is_at_advertised_address() && (is_private(ip) || ip.is_loopback());
        let is_blocked = self.route.link.requested_at.is_some_and(|requested| now - requested >= REPLY_TIMEOUT);
        let was_heard_directly = self.route.source.is_some_and(|source| now - source.heard < OPEN_FOR);

        !is_blocked && (is_private || was_heard_directly)
    }
}

/// Returns whether the receiver of a message always replies to it.
fn is_request(message: Message<'_>) -> bool {
    match message {
        Message::Swim(packet) => {
            Codec.decode_header(packet).is_ok_and(|header| matches!(header.message, foca::Message::Ping(_)))
        }
        Message::Record(_) | Message::RecordRequest | Message::EchoRequest(_) => true,
        _ => false,
    }
}

impl Core {
    /// Sends a copy of a gossip message to another backend through a balancer, unless the two backends can reach each
    /// other directly.
    pub(super) fn forward_if_needed(&mut self, node: NodeId, message: Message<'_>, bytes: &[u8]) {
        if self.settings.role == Role::Balancer || !self.has(Extension::Forwarding) {
            return;
        }

        let now = self.last_event;
        let mut is_needed = false;
        let mut through = None;
        if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.is_backend()) {
            is_needed = !peer.is_open(now);
            through = peer.route.link.through;
            if peer.route.link.requested_at.is_none() && is_request(message) {
                peer.route.link.requested_at = Some(now);
            }
        }

        let last_heard = |id: &NodeId| self.peers.get(id)?.last_heard;
        let is_heard = |id: &NodeId| last_heard(id).is_some_and(|heard| now - heard < FORWARDER_HEARD);
        let balancer = match self.arrival {
            // A reply to a forwarded message goes back through the same balancer.
            Some(Arrival { node: origin, path: Path::Through(balancer), .. }) if origin == node => Some(balancer),
            _ if is_needed => through.filter(is_heard).or(self.routing.forwarder),
            _ => None,
        };

        if let Some(balancer) = balancer
            && let Some(peer) = self.peers.get(&balancer)
        {
            self.emit_directly(peer.addr, balancer, &message::wrap(Hop::To(node), bytes));
        }
    }

    /// Sends an unanswered ping to another backend again, so that a copy goes through a balancer. Acts only if `header`
    /// is a `PingReq`, with which the gossip library foca asks a third member to ping the target. That alone is not
    /// enough, because the third member may not reach the target either.
    pub(super) fn repeat_probe(&mut self, header: &foca::Header<Identity>) {
        let foca::Message::PingReq { target, probe_number } = header.message else { return };

        let is_new = self.routing.repeated_probe.replace(probe_number) != Some(probe_number);
        let is_backend = self.peers.get(&target.node).is_some_and(|peer| self.is_between_backends(peer));

        let ping = foca::Header { dst: target, message: foca::Message::Ping(probe_number), ..*header };
        let mut packet = BytesMut::new();
        if is_new && is_backend && Codec.encode_header(&ping, &mut packet).is_ok() {
            self.send(target.addr, target.node, Message::Swim(&packet));
        }
    }

    /// Forwards a message from one backend to another. This balancer does not process the message itself.
    pub(super) fn forward(&mut self, now: Instant, from: Sender, to: NodeId, bytes: &[u8]) -> Result<(), Dropped> {
        let (stamp, ..) = message::decode_stamp(bytes).ok_or(Dropped::Invalid)?;
        if self.settings.role != Role::Balancer || stamp.to != Tag::of(to) || stamp.node == to {
            return Err(Dropped::Invalid);
        }

        // A backend without the cluster key is not fully trusted, so forward its message only if the sender id in it is
        // the backend's own.
        let is_authentic = |peer: &Peer| peer.trust.sender == Some(from) && from != Sender::Mesh;
        if !from.is_trusted() && !self.peers.get(&stamp.node).is_some_and(is_authentic) {
            return Err(Dropped::Misaddressed);
        }

        // An unknown target is no error: a backend may learn of a new member before this balancer has heard from it.
        let target = self.peers.get(&to).filter(|peer| peer.is_backend() && peer.route.source.is_some());
        let Some(addr) = target.map(|peer| peer.addr) else { return Ok(()) };

        let share = (FORWARDS_MAX / self.foca.num_members().max(1)).clamp(SHARE_MIN, SHARE_MAX);
        let Some(sender) = self.peers.get_mut(&stamp.node).filter(|peer| peer.is_backend()) else { return Ok(()) };
        if !sender.route.link.admit(now, share) {
            return Err(Dropped::Excess);
        }

        self.emit_directly(addr, to, &message::wrap(Hop::Through(self.settings.identity.node), bytes));
        Ok(())
    }

    /// Handles a message of another backend that a balancer has forwarded from the address `from`.
    pub(super) fn receive_forwarded(
        &mut self,
        now: Instant,
        from: SocketAddr,
        balancer: NodeId,
        bytes: &[u8],
    ) -> Result<(), Dropped> {
        let (stamp, message) = message::decode(bytes).ok_or(Dropped::Invalid)?;

        let is_from_balancer = self.peers.get(&stamp.node).is_some_and(Peer::is_balancer);
        if self.settings.role != Role::Backend || is_from_balancer || stamp.node == self.settings.identity.node {
            return Err(Dropped::Invalid);
        }
        if stamp.to != Tag::of(self.settings.identity.node) {
            return Err(Dropped::Misaddressed);
        }
        allow_from_backend(message)?;

        self.arrival = Some(Arrival { node: stamp.node, path: Path::Through(balancer), sender: None });
        self.handle_message(now, from, stamp, message)
    }
}
