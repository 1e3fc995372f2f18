//! Exchanges certificates with the other balancers through the gossip.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use scrimp_gossip::Gossip;
use scrimp_model::document::{DocumentDigest, Documents};
use scrimp_model::member::NodeId;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::Inbox;

/// Pause after a balancer's certificates could not be fetched.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Offers the certificates of this balancer to the others, and fetches theirs, until `closed`.
pub async fn exchange(
    gossip: Arc<Gossip>,
    mut documents: watch::Receiver<Arc<Documents>>,
    inbox: Inbox,
    closed: CancellationToken,
) {
    let mut indexes = gossip.indexes.clone();
    documents.mark_changed();
    let mut fetches = JoinSet::new();
    let mut busy = HashSet::new();
    loop {
        if documents.has_changed().unwrap_or(false) {
            let offered = documents.get_and_update();
            gossip.offer_documents(offered).await;
        }
        for (node, digest) in inbox.outdated(&indexes.get_and_update()) {
            if busy.insert(node) {
                let (gossip, inbox) = (Arc::clone(&gossip), inbox.clone());
                fetches.spawn(async move {
                    if let Err(error) = fetch(&gossip, &inbox, node, digest).await {
                        debug!("cannot fetch the certificates of {node}: {error}");
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    node
                });
            }
        }
        tokio::select! {
            Some(Ok(node)) = fetches.join_next() => {
                busy.remove(&node);
            }
            changed = documents.changed() => if changed.is_err() { return } else { documents.mark_changed() },
            changed = indexes.changed() => if changed.is_err() { return },
            () = closed.cancelled() => return,
        }
    }
}

/// Fetches the index of another balancer, and the certificates that are missing here. The index changes several times a
/// second during orders, so the newest one is fetched, and noted as the one with the digest that the gossip has named.
async fn fetch(gossip: &Gossip, inbox: &Inbox, node: NodeId, digest: DocumentDigest) -> Result<(), String> {
    let (index, wanted) = inbox.read(&gossip.fetch(node, None).await?)?;
    for wanted in wanted {
        if let Err(error) = inbox.add(&gossip.fetch(node, Some(wanted)).await?) {
            warn!("cannot use a certificate of another balancer: {error}");
        }
    }
    inbox.note(node, digest, index);
    Ok(())
}
