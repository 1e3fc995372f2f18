//! Fetches the ACME certificates of the other balancers. Each balancer publishes an index that lists the certificates
//! it has.

use std::sync::Arc;

use scrimp_gossip::Gossip;
use scrimp_model::document::{DocumentDigest, Indexes, Topic, digest_of};
use scrimp_model::member::NodeId;
use scrimp_replication::Reader;
use scrimp_sys::watch::Watched as _;
use tracing::warn;

use crate::Inbox;

/// Combines the digest of another balancer's certificate index with the fingerprint of the cluster keys. When the keys
/// change, the result changes, so the index looks outdated and is fetched again.
fn read_with(index: DocumentDigest, key_tags: &str) -> DocumentDigest {
    digest_of(&[&index, key_tags.as_bytes()].concat())
}

impl Reader for Inbox {
    const TOPIC: Topic = Topic::Certificates;

    /// Returns the balancers whose certificate index must be fetched, because its digest in `announced` is not that of
    /// the stored copy. Also forgets the balancers that are not in `announced`.
    fn outdated(&self, announced: &Indexes) -> Vec<(NodeId, DocumentDigest)> {
        self.others.send_if_modified(|others| {
            let has_departed = others.keys().any(|node| !announced.contains_key(node));
            if has_departed {
                Arc::make_mut(others).retain(|node, _| announced.contains_key(node));
            }
            has_departed
        });

        let others = self.others.get();
        let keys = self.key_tags();
        let known_digest = |node: &NodeId| others.get(node).map(|(digest, _)| *digest);
        let announced = announced.iter().map(|(node, digest)| (*node, *digest));
        announced.filter(|(node, new)| known_digest(node) != Some(read_with(*new, &keys))).collect()
    }

    /// Handles `bytes`, the certificate index of the balancer `node`: fetches the listed certificates that this
    /// balancer lacks, and then stores the index.
    async fn accept(&self, gossip: &Gossip, node: NodeId, bytes: &[u8]) -> Result<(), String> {
        // Combine the index's digest with the fingerprint of the cluster keys before fetching its certificates. If the
        // keys change during the fetch, the stored digest then looks outdated, and the index is read again.
        let digest = read_with(digest_of(bytes), &self.key_tags());
        let (index, wanted) = self.read(bytes)?;

        for wanted in wanted {
            let document = gossip.fetch(node, Self::TOPIC, Some(wanted)).await?;
            if let Err(error) = self.add(&document) {
                warn!("cannot use a certificate of another balancer: {error}");
            }
        }

        self.record_index(node, digest, index);
        Ok(())
    }
}
