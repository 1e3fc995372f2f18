//! Announces which documents a balancer has. For each topic, each balancer sends the other balancers the digest of its
//! newest index. They fetch the index and the documents in it over TCP.
//!
//! A change is sent at once, three more times within a second, and every 5 s, because datagrams may get lost. A
//! balancer that starts to reply to echo requests also gets the digests, because it may have missed a change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::document::{DocumentDigest, Indexes, Topic};

use super::{Core, Effect, Message, NodeId, Reach, Timer};

/// Delays after which a balancer announces again that its list (index) of shared documents has changed. At 10 % packet
/// loss, all four messages are lost once in 10,000 changes.
const REPEATS: [Duration; 3] = [Duration::from_millis(200), Duration::from_millis(500), Duration::from_millis(900)];

/// The digests of this balancer's and the other balancers' indexes. An index lists the documents that a balancer shares
/// about one topic, such as certificates or routes.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// For each topic, such as certificates, the digest of this node's index: the list of the documents that it shares.
    own: BTreeMap<Topic, DocumentDigest>,
    /// The digests of the other balancers' document indexes, as last published to the rest of this node.
    published: Arc<BTreeMap<Topic, Indexes>>,
}

impl Core {
    /// Sets the digest of this node's index (its list of shared documents) about `topic`. If it has changed, announces
    /// it to the other balancers.
    pub(super) fn set_index(&mut self, now: Instant, topic: Topic, digest: DocumentDigest) {
        if self.index.own.insert(topic, digest) != Some(digest) {
            self.repeat_index();

            self.timers.cancel(|timer| *timer == Timer::RepeatIndex);
            for after in REPEATS {
                self.schedule(now, after, Timer::RepeatIndex);
            }
        }
    }

    /// Sends all other balancers the digests of this node's indexes, which list the documents that it shares.
    pub(super) fn repeat_index(&mut self) {
        let nodes: Vec<NodeId> = self.peers.keys().copied().collect();
        for node in nodes {
            self.send_index(node);
        }
    }

    /// Sends `node` the digests of this node's indexes, which list the documents that it shares. Does nothing unless
    /// `node` is a balancer that is active or replies to echo requests.
    pub(super) fn send_index(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get(&node).filter(|peer| peer.is_balancer()) else { return };
        let replies = peer.echo.as_ref().is_some_and(|echo| echo.reach == Reach::Responds);
        if !peer.state.is_active() && !replies {
            return;
        }

        let addr = peer.addr;
        for (topic, digest) in self.index.own.clone() {
            self.send(addr, node, Message::Index(topic, digest));
        }
    }

    pub(super) fn handle_index(&mut self, now: Instant, node: NodeId, topic: Topic, digest: DocumentDigest) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.indexes.insert(topic, digest) != Some(digest)
        {
            self.schedule_publish(now);
        }
    }

    /// Publishes the digests of the active balancers' indexes (lists of shared documents) to the rest of this node, if
    /// they have changed. Includes a restarted balancer's previous process while the roster lists it as active, because
    /// its documents hold its votes in the election of database primaries. Without these votes, a database that several
    /// machines offer would take no connections.
    pub(super) fn publish_indexes(&mut self) {
        let members = self.published.roster.as_ref().map_or_default(|roster| roster.members.as_slice());
        let is_listed = |node: NodeId| members.iter().any(|member| member.id == node && member.state.is_active());
        let balancers = self.peers.iter().filter(|(_, peer)| peer.is_balancer());

        let mut by_topic: BTreeMap<Topic, Indexes> = BTreeMap::new();
        for (node, peer) in balancers.filter(|(node, peer)| peer.is_active_balancer() || is_listed(**node)) {
            for (topic, digest) in &peer.indexes {
                by_topic.entry(*topic).or_default().insert(*node, *digest);
            }
        }

        if *self.index.published != by_topic {
            self.index.published = Arc::new(by_topic);
            self.effects.push_back(Effect::Indexes(Arc::clone(&self.index.published)));
        }
    }
}
