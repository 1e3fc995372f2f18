//! Receives the certificates of the other balancers through the gossip's exchange of documents.

use std::sync::Arc;

use scrimp_gossip::{Gossip, Reader};
use scrimp_model::document::{DocumentDigest, Indexes, Topic, digest_of};
use scrimp_model::member::NodeId;
use scrimp_sys::watch::Watched as _;
use tracing::{debug, warn};

use crate::Inbox;

impl Reader for Inbox {
    const TOPIC: Topic = Topic::Certificates;

    /// Also forgets the balancers that are not in `announced`.
    fn outdated(&self, announced: &Indexes) -> Vec<(NodeId, DocumentDigest)> {
        self.others.send_if_modified(|others| {
            let is_gone = others.keys().any(|node| !announced.contains_key(node));
            if is_gone {
                Arc::make_mut(others).retain(|node, _| announced.contains_key(node));
            }
            is_gone
        });
        let others = self.others.get();
        let held = |node: &NodeId| others.get(node).map(|(digest, _)| *digest);
        announced.iter().map(|(node, digest)| (*node, *digest)).filter(|(node, new)| held(node) != Some(*new)).collect()
    }

    /// Fetches the certificates that are missing here, and then records the index.
    async fn accept(&self, gossip: &Gossip, node: NodeId, bytes: &[u8]) -> Result<(), String> {
        let (index, wanted) = self.read(bytes)?;
        for wanted in wanted {
            if let Err(error) = self.add(&gossip.fetch(node, Self::TOPIC, Some(wanted)).await?) {
                warn!("cannot use a certificate of another balancer: {error}");
            }
        }
        self.note(node, digest_of(bytes), index);
        Ok(())
    }

    fn note_failure(&self, node: NodeId, error: String) {
        debug!("cannot fetch the certificates of {node}: {error}");
    }
}
