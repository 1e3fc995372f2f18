//! Announces which documents (certificates) a balancer has. Each balancer tells the others the digest of its newest
//! index. They fetch the index and the documents in it over TCP.
//!
//! A change is sent at once, and repeated after 0.2 s and every 5 s, because datagrams may get lost. Nodes of an earlier
//! version ignore the message.

use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::document::{DocumentDigest, Indexes};

use super::{Core, Effect, Message, NodeId, Timer};

/// Time from a change until it is sent again.
const FIRST_REPEAT: Duration = Duration::from_millis(200);

/// The indexes of this node and of the others.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// The digest of this node's index. `None` if it has no documents.
    own: Option<DocumentDigest>,
    published: Arc<Indexes>,
}

impl Core {
    /// Changes the index of this node and tells the other balancers.
    pub(super) fn set_index(&mut self, now: Instant, digest: DocumentDigest) {
        if self.index.own.replace(digest) != Some(digest) {
            self.repeat_index();
            self.schedule(now, FIRST_REPEAT, Timer::RepeatIndex);
        }
    }

    /// Tells all other balancers the index of this node.
    pub(super) fn repeat_index(&mut self) {
        let nodes: Vec<NodeId> = self.peers.keys().copied().collect();
        nodes.into_iter().for_each(|node| self.send_index(node));
    }

    /// Tells one node the index of this node, if that node is an active balancer.
    pub(super) fn send_index(&mut self, node: NodeId) {
        let addr = self.peers.get(&node).filter(|peer| peer.is_active_balancer()).map(|peer| peer.addr);
        if let (Some(addr), Some(digest)) = (addr, self.index.own) {
            self.send(addr, node, Message::Index(digest));
        }
    }

    pub(super) fn handle_index(&mut self, now: Instant, node: NodeId, digest: DocumentDigest) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.index.replace(digest) != Some(digest)
        {
            self.schedule_publish(now);
        }
    }

    /// Publishes the indexes of the active balancers if they have changed.
    pub(super) fn publish_indexes(&mut self) {
        let balancers = self.peers.iter().filter(|(_, peer)| peer.is_active_balancer());
        let indexes: Indexes = balancers.filter_map(|(node, peer)| Some((*node, peer.index?))).collect();
        if *self.index.published != indexes {
            self.index.published = Arc::new(indexes);
            self.effects.push_back(Effect::Indexes(Arc::clone(&self.index.published)));
        }
    }
}
