//! The exchange of documents between balancers. It runs once for each [`Topic`].
//!
//! Each balancer announces the digest of its index in a datagram. The others fetch the index over TCP if it is new to
//! them, and give it to the [`Reader`] of the topic.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use scrimp_gossip::Gossip;
use scrimp_model::document::{DocumentDigest, Documents, Indexes, Topic, digest_of};
use scrimp_model::member::NodeId;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Longest pause after a fetch that did not bring the announced index. A new announcement ends it.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Receives the indexes that other balancers publish about one topic.
pub trait Reader: Clone + Send + Sync + 'static {
    /// The topic.
    const TOPIC: Topic;

    /// Returns the balancers in `announced` whose index this reader does not have, each with the announced digest.
    fn outdated(&self, announced: &Indexes) -> Vec<(NodeId, DocumentDigest)>;

    /// Takes the newest index of a balancer, and fetches the documents that it needs from there.
    ///
    /// # Errors
    /// If the index is malformed, or a document cannot be fetched.
    fn accept(&self, gossip: &Gossip, node: NodeId, index: &[u8]) -> impl Future<Output = Result<(), String>> + Send;

    /// Notes that an index could not be fetched or accepted. The exchange tries again.
    fn note_failure(&self, node: NodeId, error: String);
}

/// Offers `documents` to the other balancers, and gives their indexes to `reader`. Returns when the gossip has stopped,
/// or `documents` has lost its sender.
pub async fn exchange<R: Reader>(gossip: Arc<Gossip>, mut documents: watch::Receiver<Arc<Documents>>, reader: R) {
    let mut indexes = gossip.indexes.clone();
    documents.mark_changed();
    let mut fetches = JoinSet::new();
    let mut busy = HashSet::new();
    loop {
        let announced = indexes.get_and_update().get(&R::TOPIC).cloned().unwrap_or_default();
        for (node, digest) in reader.outdated(&announced).into_iter().filter(|(node, _)| busy.insert(*node)) {
            let (gossip, reader, mut indexes) = (Arc::clone(&gossip), reader.clone(), indexes.clone());
            fetches.spawn(async move {
                let fetched = fetch(&gossip, &reader, node).await.map_err(|error| reader.note_failure(node, error));
                if fetched != Ok(digest) {
                    let _ = timeout(RETRY_PAUSE, indexes.changed()).await;
                }
                node
            });
        }
        tokio::select! {
            Some(Ok(node)) = fetches.join_next() => {
                busy.remove(&node);
            }
            changed = documents.changed() => match changed {
                Ok(()) => gossip.offer_documents(R::TOPIC, documents.get_and_update()).await,
                Err(_) => return,
            },
            changed = indexes.changed() => if changed.is_err() { return },
        }
    }
}

/// Fetches the newest index of a balancer, and returns its digest. That may be newer than the announced one: an index
/// can change several times a second.
async fn fetch<R: Reader>(gossip: &Gossip, reader: &R, node: NodeId) -> Result<DocumentDigest, String> {
    let index = gossip.fetch(node, R::TOPIC, None).await?;
    reader.accept(gossip, node, &index).await?;
    Ok(digest_of(&index))
}
