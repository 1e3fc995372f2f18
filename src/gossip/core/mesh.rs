//! Distributes the mesh key, with which backends encrypt their messages to each other. Each balancer sends the backends
//! an announcement with that key and the list of the other balancers.
//!
//! A balancer repeats its announcement until each backend has acknowledged it. A cluster in which no backend joined by
//! invitation needs no mesh key, and gets none. Removing a backend from the cluster rotates the key, so a backend uses
//! the key of the balancers that know of the most removals, and accepts its previous keys for 3 s more. A backend also
//! sends its credential (pass) to each balancer that it has not met. This module does no I/O.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::network::plain;
use scrimp_model::wire;
use serde::{Deserialize, Serialize};

use super::{Core, Dropped, Identity, Message, NodeId, Peer, Role, Stamp, Timer};
use crate::codec::can_be_node;
use crate::keyring::{KEYS_MAX, Keyring, MeshKey, Sender};

/// Backoff for a balancer that resends the mesh key to a backend, and for a backend that resends its credential to a
/// balancer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// How long a backend still accepts a mesh key after its replacement. In that time a balancer makes six attempts to
/// send each backend the new key.
const PREVIOUS_ACCEPTED: Duration = Duration::from_secs(3);

/// Maximum number of balancers that a balancer lists in its announcement to the backends. With IPv6 addresses, this
/// many still fit into a datagram.
const BALANCERS_MAX: usize = 32;

/// Maximum number of balancers whose announcements a backend stores.
const ANNOUNCEMENTS_MAX: usize = 4 * BALANCERS_MAX;

/// How long a backend keeps the announcement of a balancer that is not a member.
const KEPT_WITHOUT_MEMBER: Duration = Duration::from_secs(60);

/// A balancer's message to the backends: the mesh key and the other balancers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Announcement {
    /// The version of the announcement. It grows by 1 whenever the content changes.
    version: u32,
    key: MeshKey,
    /// How many removals of backends from the cluster the balancer knows of. Each removal rotates the mesh key, so
    /// backends use the key that is announced with the highest number.
    removals: u64,
    /// The other active balancers.
    balancers: Vec<(NodeId, SocketAddr)>,
}

/// The announcements and mesh keys that this node has.
#[derive(Debug, Default)]
pub(super) struct Mesh {
    /// On a balancer: the announcement that it sends to backends. `None` until it has admitted a backend that joined by
    /// invitation.
    own: Option<Announcement>,
    /// On a backend: the last announcement of each balancer, and when it arrived.
    received: BTreeMap<NodeId, (Instant, Announcement)>,
    /// On a backend: the keys for messages between backends that the balancers currently distribute. The one in use
    /// comes first.
    current: Vec<MeshKey>,
    /// On a backend: the replaced keys, and until when they are accepted.
    previous: Vec<(MeshKey, Instant)>,
}

impl Core {
    /// Returns whether the cluster needs a mesh key (for messages between backends), because some members lack the
    /// cluster key.
    pub(super) fn has_mesh(&self) -> bool {
        self.keyring.is_invited() || self.mesh.own.is_some() || !self.mesh.current.is_empty()
    }

    // === on a balancer: distributing the key for messages between backends ===

    /// Sends a backend this balancer's announcement (the mesh key and the list of balancers), even if it has
    /// acknowledged it before, because it may have lost it. Creates the announcement when the first backend joins by
    /// invitation.
    pub(super) fn offer_mesh(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.needs_mesh()) else { return };
        peer.mesh_version = 0;

        if self.mesh.own.is_some() {
            self.schedule_mesh(now, node);
        } else if peer.trust.invited().is_some() {
            self.change_announcement(now, self.announcement(1));
        }
    }

    /// Updates the mesh keys, which encrypt messages between backends. A balancer that distributes one sends its
    /// announcement to all backends if that has changed. Other nodes choose their keys again from the announcements
    /// that they have received.
    pub(super) fn update_mesh(&mut self, now: Instant) {
        let Some(last) = &self.mesh.own else { return self.choose_mesh_keys(now) };

        let announcement = self.announcement(last.version);
        if announcement != *last {
            self.change_announcement(now, Announcement { version: announcement.version + 1, ..announcement });
        }
    }

    fn announcement(&self, version: u32) -> Announcement {
        let balancers = self.peers.iter().filter(|(_, peer)| peer.is_active_balancer() && peer.was_in_roster);
        let balancers: BTreeMap<NodeId, SocketAddr> = balancers.map(|(node, peer)| (*node, peer.addr)).collect();
        Announcement {
            version,
            key: MeshKey::of(&self.keyring.credentials.cluster_keys, &self.removals),
            removals: self.removals.count(),
            balancers: balancers.into_iter().take(BALANCERS_MAX).collect(),
        }
    }

    fn change_announcement(&mut self, now: Instant, announcement: Announcement) {
        self.mesh.own = Some(announcement);
        self.timers.cancel(|timer| matches!(timer, Timer::SendMesh(..)));

        let mut nodes: Vec<NodeId> = self.peers.keys().copied().collect();
        nodes.sort();
        for node in nodes {
            self.schedule(now, Duration::ZERO, Timer::SendMesh(node, 0));
        }
    }

    fn schedule_mesh(&mut self, now: Instant, node: NodeId) {
        self.timers.cancel(|timer| matches!(*timer, Timer::SendMesh(other, _) if other == node));
        self.schedule(now, Duration::ZERO, Timer::SendMesh(node, 0));
    }

    /// Sends the announcement to a backend that has not acknowledged it, and schedules a retry.
    pub(super) fn send_mesh(&mut self, now: Instant, node: NodeId, attempts: u32) {
        let (Some(announcement), Some(peer)) = (&self.mesh.own, self.peers.get(&node)) else { return };

        let is_alive = peer.state.is_active() || peer.is_recently_verified(now);
        if peer.needs_mesh() && is_alive && peer.mesh_version < announcement.version {
            self.send(peer.addr, node, Message::Mesh(&wire::encode(announcement)));
            self.schedule(now, BACKOFF.delay(attempts), Timer::SendMesh(node, attempts.saturating_add(1)));
        }
    }

    pub(super) fn handle_mesh_ack(&mut self, node: NodeId, version: u32) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.mesh_version = peer.mesh_version.max(version);
        }
    }

    // === on a backend: receiving the balancers' announcements and choosing a key ===

    /// Acknowledges and stores the announcement of a balancer.
    pub(super) fn handle_mesh(
        &mut self,
        now: Instant,
        from: SocketAddr,
        stamp: &Stamp,
        bytes: &[u8],
    ) -> Result<(), Dropped> {
        let announcement: Announcement = wire::decode(bytes).ok_or(Dropped::Invalid)?;
        let is_valid = announcement.balancers.len() <= BALANCERS_MAX
            && announcement.balancers.iter().all(|(_, at)| can_be_node(*at));
        if !is_valid || self.settings.role == Role::Balancer {
            return Err(Dropped::Invalid);
        }

        self.send(stamp.addr, stamp.node, Message::MeshAck(announcement.version));
        self.note_acceptance(now, stamp.addr);

        // If the balancer has admitted this backend but is not in the member list of foca (the gossip library), request
        // to join again. The first join request may have been lost, or may have arrived before this backend's
        // credential (pass).
        if self.foca.iter_membership_state().all(|member| member.id().node != stamp.node) {
            if self.joining.has_joined {
                self.announce(Identity::new(stamp.addr, 0, stamp.node));
            } else {
                self.greet(plain(from));
            }
        }

        let received = &mut self.mesh.received;
        let is_new = match received.get(&stamp.node) {
            Some((_, last)) => last.version < announcement.version,
            None => received.len() < ANNOUNCEMENTS_MAX,
        };
        if is_new {
            received.insert(stamp.node, (now, announcement));
            self.choose_mesh_keys(now);
            self.timers.cancel(|timer| matches!(timer, Timer::GreetBalancers(_)));
            self.greet_balancers(now, 0);
        }
        Ok(())
    }

    /// Returns the announcements of the balancers that are not known to be down.
    fn valid_announcements(&self) -> impl Iterator<Item = &Announcement> {
        let is_alive = |node: &NodeId| self.peers.get(node).is_none_or(|peer| peer.state.is_active());
        self.mesh.received.iter().filter(move |(node, _)| is_alive(node)).map(|(_, (_, announcement))| announcement)
    }

    /// Returns whether `node` is known to be a balancer: it has sent this backend a mesh key announcement, or is listed
    /// as a balancer in one.
    pub(super) fn is_known_balancer(&self, node: NodeId) -> bool {
        self.mesh.received.iter().any(|(sender, (_, announcement))| {
            *sender == node || announcement.balancers.iter().any(|(other, _)| *other == node)
        })
    }

    /// Returns whether `node` may be a balancer. Until this node has received a list of the balancers, any node may be
    /// one. After that, only the listed ones are.
    pub(super) fn may_be_balancer(&self, node: NodeId) -> bool {
        self.valid_announcements().next().is_none() || self.is_known_balancer(node)
    }

    /// Sends this backend's credential (pass) to each balancer that has not admitted it or is not in its member list
    /// yet, and schedules a retry.
    pub(super) fn greet_balancers(&mut self, now: Instant, attempts: u32) {
        let has_met = |node: &NodeId| {
            self.mesh.received.contains_key(node) && self.foca.iter_membership_state().any(|one| one.id().node == *node)
        };
        let listed = self.valid_announcements().flat_map(|announcement| announcement.balancers.iter().copied());
        let unmet: BTreeMap<NodeId, SocketAddr> = listed.filter(|(node, _)| !has_met(node)).collect();

        if self.keyring.is_invited() && !unmet.is_empty() {
            for addr in unmet.into_values() {
                self.greet(addr);
            }
            self.schedule(now, BACKOFF.delay(attempts + 1), Timer::GreetBalancers(attempts.saturating_add(1).min(16)));
        }
    }

    /// Chooses the mesh keys, which encrypt messages between backends, from those that the balancers have announced.
    /// Keeps the current keys if no balancer is left.
    pub(super) fn choose_mesh_keys(&mut self, now: Instant) {
        let peers = &self.peers;
        self.mesh.received.retain(|node, (at, _)| match peers.get(node) {
            Some(peer) => !peer.trust.is_expelled,
            None => now - *at < KEPT_WITHOUT_MEMBER,
        });

        let keys = self.newest_mesh_keys();
        if !keys.is_empty() && keys != self.mesh.current {
            let replaced = std::mem::replace(&mut self.mesh.current, keys);
            self.mesh.previous.splice(..0, replaced.into_iter().map(|key| (key, now + PREVIOUS_ACCEPTED)));
            self.mesh.previous.truncate(KEYS_MAX);
            self.schedule(now, PREVIOUS_ACCEPTED, Timer::ExpireMeshKeys);
        }

        self.mesh.previous.retain(|(_, until)| now < *until);
        let previous = self.mesh.previous.iter().map(|(key, _)| key);
        let accepted: Vec<MeshKey> = self.mesh.current.iter().chain(previous).copied().collect();

        if accepted != self.keyring.mesh {
            let mut keyring = Keyring::clone(&self.keyring);
            keyring.mesh = accepted;
            self.set_keyring(keyring);
        }
    }

    /// Returns the mesh keys of the balancers that know of the most removed backends. Each removal rotates the key, so
    /// a balancer that has missed one may still announce a key that the removed backend has.
    fn newest_mesh_keys(&self) -> Vec<MeshKey> {
        let most_removals = self.valid_announcements().map(|announcement| announcement.removals).max();
        let mut keys: Vec<MeshKey> = self
            .valid_announcements()
            .filter(|announcement| Some(announcement.removals) == most_removals)
            .map(|announcement| announcement.key)
            .collect();

        keys.sort();
        keys.dedup();
        keys.truncate(KEYS_MAX);
        keys
    }
}

impl Peer {
    /// Returns whether the peer is a backend that may get the mesh key, which encrypts messages between backends.
    fn needs_mesh(&self) -> bool {
        match self.trust.sender {
            Some(Sender::Invited(..)) => true,
            Some(Sender::Holder(_)) => self.record.as_ref().is_some_and(|record| record.role == Role::Backend),
            _ => false,
        }
    }
}
