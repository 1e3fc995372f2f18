//! Decides at which address another node is reached: behind NAT, behind a stateful firewall, or in the other IP family.
//!
//! - A node replies to the source of the newest authentic datagram. If that is not the advertised address, it probes
//!   the advertised one with a nonce, and uses it as long as replies come. Otherwise the sender counts as behind NAT.
//! - A backend sends first. It sends a keepalive to each balancer that it has not heard for a while. That opens its NAT
//!   or firewall, and shows the balancer a new source address.
//! - A backend that does not hear a balancer requests its addresses from another balancer. The silent one may have a
//!   new address, or one in the other IP family. Its datagrams from there pass no NAT or firewall until the backend has
//!   sent first.
//!
//! `forward` handles the route between two backends. This module does no I/O.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use scrimp_sys::address::is_private;

use super::forward::Link;
use super::{Core, Identity, MemberState, Message, NodeId, Peer, Role, Stamp, Tag, message};
use crate::codec::shorten;
use crate::identity::MemberKey;
use crate::keyring::Sender;

/// After this many unanswered probes of a verified address, datagrams also go to the peer's source address. One
/// unanswered probe is normal, because its reply may be on its way.
const PROBES_IN_DOUBT: u32 = 2;

/// A peer that has never replied at its advertised address counts as behind NAT after this many probes, which take 1 s.
const PROBES_FIRST: u32 = 3;

/// Number of unanswered probes (8 s) after which a peer is considered behind NAT, although it has replied at its
/// advertised address before. At 30 % packet loss, all of them fail by chance once in 50,000 times.
const PROBES_MAX: u32 = 16;

/// Probes beyond [`PROBES_MAX`], and keepalives to a balancer that is down, are sent only once in this many 500 ms
/// ticks: every 5 s.
const SLOW_ROUNDS: u32 = 10;

/// A backend with applications sends a keepalive to a balancer that it has not heard for this long. That is longer than
/// the interval of the balancer's pings (0.5 or 1 s), and shorter than the 1.7 s or more after which the balancer
/// considers the backend unreachable.
const KEEPALIVE_AFTER: Duration = Duration::from_millis(1100);

/// A backend without applications, which gets no echo requests, sends a balancer a keepalive after this much silence.
/// Some NAT routers forget a flow after 20 s.
const IDLE_KEEPALIVE_AFTER: Duration = Duration::from_secs(8);

/// If a balancer stays silent for this long after the first keepalive was due, the backend sends it a join request and
/// asks another balancer for its current addresses.
const SEARCH_AFTER: Duration = Duration::from_millis(500);

/// The state of routing and forwarding that does not belong to one peer.
#[derive(Debug, Default)]
pub(super) struct Routing {
    /// The balancer that this node has heard last. It is the default choice for forwarding to another backend.
    pub(super) forwarder: Option<NodeId>,
    /// The sequence number of the last unanswered gossip probe that this node has resent through a balancer.
    pub(super) repeated_probe: Option<u8>,
    /// Counts the calls of [`Core::maintain_routes`].
    rounds: u32,
}

/// How this node reaches a peer.
#[derive(Debug, Default)]
pub(super) struct Route {
    /// The key of the peer's entry in the member list of foca (the gossip library), once it has one.
    pub(super) member_key: Option<MemberKey>,
    /// The source of the peer's newest datagram. Forwarded datagrams do not count.
    pub(super) source: Option<Source>,
    /// Whether the peer has echoed a nonce that was sent only to its advertised address.
    pub(super) is_verified: bool,
    /// Whether the peer has echoed a nonce at any address.
    pub(super) has_replied: bool,
    probes: Probes,
    pub(super) link: Link,
}

/// Where a datagram came from, and when it arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source {
    addr: SocketAddr,
    pub(super) heard: Instant,
}

/// The echo requests that test whether a peer is reachable at its advertised address.
#[derive(Debug, Clone, Copy, Default)]
struct Probes {
    /// The number of probes since the last reply.
    unanswered: u32,
    /// The nonce that all unanswered probes share.
    nonce: u32,
}

/// The sender and network path of the message that is being handled. Replies take the same path, even if the sender is
/// not a known peer yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    /// The id of the sender, as the header claims it.
    pub(super) node: NodeId,
    pub(super) path: Path,
    /// What the message's encryption key proves about its sender. `None` until the message is authorized, and for a
    /// forwarded message.
    pub(super) sender: Option<Sender>,
}

/// How a message has arrived.
#[derive(Debug, Clone, Copy)]
pub(super) enum Path {
    /// The message came straight from its sender, with this source address.
    Direct(SocketAddr),
    /// The balancer with this id has forwarded the message.
    Through(NodeId),
}

impl Route {
    /// Forgets what is known about the advertised address, because that has changed.
    pub(super) fn forget_address(&mut self) {
        self.is_verified = false;
        self.probes = Probes::default();
    }
}

impl Peer {
    /// Returns whether the node is known to be a backend.
    pub(super) fn is_backend(&self) -> bool {
        !self.is_balancer() && (matches!(self.route.member_key, Some(MemberKey::Pass(_))) || self.record.is_some())
    }

    /// Returns the source of the peer's datagrams, if that is not its advertised address.
    fn other_source(&self) -> Option<SocketAddr> {
        self.route.source.map(|source| source.addr).filter(|source| *source != self.addr)
    }

    /// Returns the source of the peer's datagrams, if the peer is reached there instead of at its advertised address
    /// (NAT).
    pub(super) fn translated(&self) -> Option<SocketAddr> {
        self.other_source().filter(|source| {
            !self.route.is_verified && (self.route.probes.unanswered >= PROBES_FIRST || is_hidden(self.addr, *source))
        })
    }

    /// Returns the address at which the peer is reached.
    pub(super) fn address(&self) -> SocketAddr {
        self.translated().unwrap_or(self.addr)
    }

    /// Returns whether the peer may be behind NAT: its datagrams come from another address than its advertised one,
    /// which is not verified. A dual-stack balancer that sends from its address in the other IP family is not behind
    /// NAT.
    pub(super) fn is_behind_nat(&self) -> bool {
        let own_address = match &self.record {
            Some(record) if self.is_balancer() => record.other_address,
            _ => None,
        };
        !self.route.is_verified && self.other_source().is_some_and(|source| Some(source) != own_address)
    }

    /// Returns whether datagrams go only to the peer's advertised address, so that a reply proves that address.
    pub(super) fn is_at_advertised_address(&self) -> bool {
        self.other_source().is_none()
    }
}

/// Returns whether a node advertises an address of a private network, but sends from the internet. Nothing is sent to
/// such an advertised address, because hosting providers take that for a port scan.
pub(super) fn is_hidden(advertised: SocketAddr, source: SocketAddr) -> bool {
    is_private(advertised.ip()) && !is_private(source.ip()) && !source.ip().is_loopback()
}

impl Core {
    /// Sends a message to the node that advertises `addr`.
    pub(super) fn send(&mut self, addr: SocketAddr, node: NodeId, message: Message<'_>) {
        let bytes = self.encode(node, message);
        self.forward_if_needed(node, message, &bytes);
        self.emit_directly(addr, node, &bytes);
    }

    /// Sends a message to exactly this address.
    pub(super) fn send_at(&mut self, addr: SocketAddr, node: NodeId, message: Message<'_>) {
        let bytes = self.encode(node, message);
        self.emit(addr, node, &bytes);
    }

    /// Encodes a message to `node` together with its header. A packet of the gossip library foca is shortened, if
    /// possible, by omitting what the receiver already knows.
    pub(super) fn encode(&self, node: NodeId, message: Message<'_>) -> Vec<u8> {
        let me = self.foca.identity();
        let stamp = Stamp { node: me.node, to: Tag::of(node), addr: me.addr, version: self.record.version };

        let short = if let Message::Swim(packet) = message { shorten(packet) } else { None };
        message::encode(&stamp, short.as_deref().map_or(message, Message::ShortSwim))
    }

    /// Sends an encoded message to the addresses at which the node that advertises `addr` may be reached.
    pub(super) fn emit_directly(&mut self, addr: SocketAddr, node: NodeId, bytes: &[u8]) {
        for to in self.addresses(addr, node).into_iter().flatten() {
            self.emit(to, node, bytes);
        }
    }

    /// Returns where to send datagrams for `node`: its advertised address `addr`, and the source address of its own
    /// datagrams. Each is `None` if it should not be used.
    fn addresses(&self, addr: SocketAddr, node: NodeId) -> [Option<SocketAddr>; 2] {
        let peer = self.peers.get(&node);
        let unknown = Route::default();
        let route = peer.map_or(&unknown, |peer| &peer.route);
        let source = match self.arrival {
            Some(Arrival { node: origin, path: Path::Direct(from), .. }) if origin == node => Some(from),
            _ => route.source.map(|source| source.addr),
        };

        match source {
            Some(source) if source == addr => [Some(addr), None],
            Some(source) if route.is_verified => {
                [Some(addr), (route.probes.unanswered >= PROBES_IN_DOUBT).then_some(source)]
            }
            Some(source) => {
                let may_work = route.probes.unanswered < PROBES_FIRST && self.is_probed_at(addr, source, peer);
                [may_work.then_some(addr), Some(source)]
            }
            None if peer.is_some_and(Peer::is_backend) => [self.may_reach(addr).then_some(addr), None],
            None => [(addr != self.foca.identity().addr).then_some(addr), None],
        }
    }

    /// Returns whether an address can lead from here to another machine. This node's own address cannot, even if a peer
    /// advertises it: machines in two home networks may both have 192.168.1.10. A private address can only if this
    /// machine is in a private network.
    pub(super) fn may_reach(&self, addr: SocketAddr) -> bool {
        let me = self.foca.identity().addr;
        let is_inside = || is_private(me.ip()) || me.ip().is_loopback() || self.observed.has_private_address();
        addr != me && (!is_private(addr.ip()) || is_inside())
    }

    /// Returns whether to test if a peer is reachable at its advertised address `addr`, when its datagrams come from
    /// another address, `source`. A backend never tests another backend in this way.
    fn is_probed_at(&self, addr: SocketAddr, source: SocketAddr, peer: Option<&Peer>) -> bool {
        !is_hidden(addr, source)
            && addr != self.foca.identity().addr
            && !peer.is_some_and(|peer| self.is_between_backends(peer))
    }

    pub(super) fn is_between_backends(&self, peer: &Peer) -> bool {
        self.settings.role == Role::Backend && peer.is_backend()
    }

    /// Records how the message that was just accepted has arrived: from which source address, or through a balancer.
    pub(super) fn note_arrival(&mut self, now: Instant) {
        let Some(Arrival { node, path, .. }) = self.arrival else { return };
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.route.link.note(path);

        let Path::Direct(from) = path else { return };
        let last_source =
            peer.route.source.replace(Source { addr: from, heard: now }).map_or(peer.addr, |last| last.addr);
        if peer.is_balancer() {
            self.routing.forwarder = Some(node);
        }

        if last_source != from {
            if peer.route.probes.unanswered == 0 {
                self.probe_address(now, node);
            }
            self.schedule_publish(now);
        }
    }

    /// Sends the probes and keepalives that are due. Runs with each of foca's probes: every 500 ms.
    pub(super) fn maintain_routes(&mut self, now: Instant) {
        self.routing.rounds = self.routing.rounds.wrapping_add(1);

        let needs_care = |peer: &Peer| peer.other_source().is_some() || !peer.is_backend();
        let mut nodes: Vec<NodeId> =
            self.peers.iter().filter(|(_, peer)| needs_care(peer)).map(|(id, _)| *id).collect();
        nodes.sort();

        for node in nodes {
            self.probe_address(now, node);
            self.keep_alive(now, node);
        }
    }

    /// Sends a nonce to the advertised address of a node whose datagrams come from another one.
    fn probe_address(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get(&node).filter(|peer| peer.state.is_active()) else { return };
        let Some(source) = peer.other_source() else { return };
        if self.is_between_backends(peer) {
            return;
        }

        let addr = peer.addr;
        let translated_before = peer.translated();
        let Probes { unanswered, nonce } = peer.route.probes;
        let may_reply = peer.route.is_verified || self.is_probed_at(addr, source, Some(peer));
        let is_due = unanswered < PROBES_MAX || self.is_slow_round();

        let nonce = if unanswered == 0 { self.rng.random_range(1..=u32::MAX) } else { nonce };
        if may_reply && is_due {
            self.send_at(addr, node, Message::EchoRequest(nonce));
        }

        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.route.probes = Probes { unanswered: unanswered.saturating_add(1), nonce };
        peer.route.is_verified &= unanswered < PROBES_MAX;
        if peer.translated() != translated_before {
            self.schedule_publish(now);
        }
    }

    /// Returns whether the low-frequency probes and keepalives are due, which is the case once in [`SLOW_ROUNDS`]
    /// ticks.
    fn is_slow_round(&self) -> bool {
        self.routing.rounds.is_multiple_of(SLOW_ROUNDS)
    }

    /// Marks a peer's advertised address as verified, if an echo reply has the nonce of the probes that were sent
    /// there.
    pub(super) fn handle_probe_reply(&mut self, now: Instant, node: NodeId, nonce: u32) {
        let Some(route) = self.peers.get_mut(&node).map(|peer| &mut peer.route) else { return };

        if route.probes.unanswered > 0 && route.probes.nonce == nonce {
            route.probes = Probes::default();
            if !std::mem::replace(&mut route.is_verified, true) {
                self.schedule_publish(now);
            }
        }
    }

    /// Sends a keepalive from a backend to a balancer that it has not heard for a while.
    fn keep_alive(&mut self, now: Instant, node: NodeId) {
        if self.settings.role != Role::Backend || self.is_leaving() {
            return;
        }
        let Some(peer) = self.peers.get(&node).filter(|peer| !peer.is_backend()) else { return };

        let is_due = match peer.state {
            MemberState::Alive | MemberState::Suspect => peer.route.member_key.is_some(),
            MemberState::Down => peer.is_balancer() && self.is_slow_round(),
            MemberState::Left => false,
        };
        let limit = if self.record.states.is_empty() { IDLE_KEEPALIVE_AFTER } else { KEEPALIVE_AFTER };
        let silence = peer.route.source.map_or(Duration::MAX, |source| now - source.heard);
        if !is_due || silence < limit {
            return;
        }

        let reached_at = peer.address();
        self.send(peer.addr, node, Message::EchoRequest(0));
        if silence - limit >= SEARCH_AFTER {
            self.search_balancer(node, reached_at);
        }
    }

    /// Looks for a balancer that no longer replies at `addr`.
    fn search_balancer(&mut self, node: NodeId, addr: SocketAddr) {
        // The balancer may have restarted with a new id. Only a join request reaches it then.
        self.announce(Identity::unknown_at(addr));

        // The balancer may also have a new address, or be reachable only in the other IP family. So ask another
        // balancer for its addresses.
        if let Some(helper) = self.routing.forwarder
            && helper != node
            && let Some(peer) = self.peers.get(&helper)
        {
            self.send(peer.addr, helper, Message::AddressRequest(node));
        }
    }

    /// Sends a backend the addresses of the balancer `about`: the one at which this node reaches it, and its address in
    /// the other IP family.
    pub(super) fn handle_address_request(&mut self, stamp: &Stamp, about: NodeId) {
        let Some(peer) = self.peers.get(&about).filter(|peer| peer.is_balancer()) else { return };
        let current = peer.state.is_active().then(|| peer.address());
        let other = peer.record.as_ref().and_then(|record| record.other_address);

        for addr in current.into_iter().chain(other.filter(|other| Some(*other) != current)) {
            self.send(stamp.addr, stamp.node, Message::OtherAddress(about, addr));
        }
    }

    /// Tries an address that the balancer `sender` has reported for the balancer `about`. The route changes only if
    /// `about` itself replies from there.
    pub(super) fn handle_other_address(&mut self, sender: NodeId, about: NodeId, addr: SocketAddr) {
        if !self.peers.get(&sender).is_some_and(Peer::is_balancer) {
            return;
        }
        let Some(peer) = self.peers.get(&about).filter(|peer| !peer.is_backend()) else { return };

        // Skip the known address, because the keepalives already go there.
        let known = peer.address();
        if addr == known || !self.may_reach(addr) {
            return;
        }

        self.send_at(addr, about, Message::EchoRequest(0));
        // Another address in the same IP family means that the balancer has moved. The gossip library adds the new
        // address to its member list only on a packet from the balancer itself, so send it a join request to get one.
        if addr.is_ipv4() == known.is_ipv4() {
            self.announce(Identity::unknown_at(addr));
        }
    }
}
