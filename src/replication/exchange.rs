//! The exchange of documents, such as certificates and routes, between balancers. It runs once for each [`Topic`].
//!
//! Each balancer has an index, which lists its documents, and announces the digest of that index in a datagram. The
//! other balancers fetch the index over TCP if it is new to them, and give it to the [`Reader`] of the topic.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use scrimp_gossip::Gossip;
use scrimp_model::document::{DocumentDigest, Documents, Indexes, Topic, digest_of};
use scrimp_model::member::{NodeId, Roster};
use scrimp_model::version::{VERSION, mismatch};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Delay before fetching a balancer's document index again, if the last fetch did not return the version that it has
/// announced. A new announcement cuts the delay short.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Number of times in a row that another balancer's document index must be rejected before it is reported as
/// unreadable. A single rejection may only mean that a document has just changed.
const REFUSALS_MIN: u32 = 3;

/// Receives the indexes (lists of documents) that other balancers publish about one topic, such as certificates.
pub trait Reader: Clone + Send + Sync + 'static {
    /// The kind of documents that this reader receives from other balancers, such as certificates or routes.
    const TOPIC: Topic;

    /// Returns the balancers whose current document index this reader does not have yet, each with the digest of that
    /// index from `announced`.
    fn outdated(&self, announced: &Indexes) -> Vec<(NodeId, DocumentDigest)>;

    /// Processes the newest index of the balancer `node`, and fetches the documents that this reader needs from that
    /// balancer.
    ///
    /// # Errors
    /// If the index is malformed, or a document cannot be fetched.
    fn accept(&self, gossip: &Gossip, node: NodeId, index: &[u8]) -> impl Future<Output = Result<(), String>> + Send;

    /// Called when the document index of the balancer `node` could not be fetched. The fetch is retried automatically.
    fn note_failure(&self, node: NodeId, error: String) {
        tracing::debug!("cannot fetch the {:?} of {node}: {error}", Self::TOPIC);
    }
}

/// Offers `documents` to the other balancers, and gives their indexes (lists of documents) to `reader`. Returns when
/// the gossip has stopped, or the sender of `documents` is dropped.
pub async fn exchange<R: Reader>(gossip: Arc<Gossip>, mut documents: watch::Receiver<Arc<Documents>>, reader: R) {
    let mut indexes = gossip.indexes.clone();
    documents.mark_changed();

    let mut fetches = JoinSet::new();
    let mut busy = HashSet::new();
    let mut refused = Refusals::new();

    loop {
        let announced = indexes.get_and_update().get(&R::TOPIC).cloned().unwrap_or_default();
        refused.retain(|node, _| announced.contains_key(node));
        report(R::TOPIC, &refused, &gossip.roster.get());

        for (node, digest) in reader.outdated(&announced) {
            // Run at most one fetch for each balancer.
            if busy.insert(node) {
                let fetch = fetch_index(Arc::clone(&gossip), reader.clone(), indexes.clone(), node, digest);
                fetches.spawn(async move { (node, fetch.await) });
            }
        }

        tokio::select! {
            Some(Ok((node, refusal))) = fetches.join_next() => {
                busy.remove(&node);

                let count = refused.remove(&node).map_or(1, |(count, _)| count.saturating_add(1));
                if let Some(reason) = refusal {
                    refused.insert(node, (count, reason));
                }
            }
            changed = documents.changed() => match changed {
                Ok(()) => gossip.publish_documents(R::TOPIC, documents.get_and_update()).await,
                Err(_) => return,
            },
            changed = indexes.changed() => if changed.is_err() { return },
        }
    }
}

/// Fetches the index (list of documents) of the balancer `node`, and gives it to `reader`. Returns the reason if the
/// reader rejects it. `announced` is the digest of the index that `node` has announced.
async fn fetch_index<R: Reader>(
    gossip: Arc<Gossip>,
    reader: R,
    mut indexes: watch::Receiver<Arc<BTreeMap<Topic, Indexes>>>,
    node: NodeId,
    announced: DocumentDigest,
) -> Option<String> {
    // The fetched index may be newer than the announced one: it can change several times a second.
    let index = gossip.fetch(node, R::TOPIC, None).await.map_err(|error| reader.note_failure(node, error));
    let refusal = match &index {
        Ok(index) => reader.accept(&gossip, node, index).await.err(),
        Err(()) => None,
    };

    // If the reader still lacks the announced version of the document index, the caller fetches it again as soon as
    // this function returns. So wait here, to avoid a busy loop.
    if refusal.is_some() || index.map(|index| digest_of(&index)) != Ok(announced) {
        let _ = timeout(RETRY_DELAY, indexes.changed()).await;
    }
    refusal
}

/// For each other balancer: how many times in a row this one has rejected its document index, and the last reason.
type Refusals = BTreeMap<NodeId, (u32, String)>;

/// Reports a status problem for each balancer whose document index this one has rejected at least [`REFUSALS_MIN`]
/// times in a row.
fn report(topic: Topic, refused: &Refusals, roster: &Roster) {
    let (kind, document) = match topic {
        Topic::State => ("state-mismatch", "state"),
        Topic::Certificates => ("certificates-mismatch", "certificates"),
        Topic::Removals => ("removals-mismatch", "removals"),
        Topic::Routes => ("routes-mismatch", "routes"),
    };

    Kind::new(kind, Alerting::Local("gossip")).set(roster.members.iter().filter_map(|member| {
        let (_, reason) = refused.get(&member.id).filter(|(count, _)| *count >= REFUSALS_MIN)?;
        let name = member.name.as_ref()?;
        let text = format!("cannot read the {document} of balancer {name} ({reason})");

        if member.version.as_ref().is_some_and(|version| version.as_str() == VERSION) {
            return Some(
                Problem::new(name, text).with_fix("check the network between the balancers, and run the same build"),
            );
        }
        Some(Problem::new(name, mismatch(name, member.version.as_ref()).context(text)))
    }));
}
