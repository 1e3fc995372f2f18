//! Shares the known routes with the other balancers, and keeps them in the seed stores for the time when none runs.
//!
//! This module only carries texts. [`scrimp_model::pool::read_known_routes`] reads them, and the pools merge them. Each new text
//! of another balancer counts. Of a store, only the newest object at the start does: the others may be years old.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use scrimp_gossip::Gossip;
use scrimp_model::backoff::Backoff;
use scrimp_model::document::{DOCUMENT_BYTES_MAX, DocumentDigest, Documents, Indexes, Topic, digest_of};
use scrimp_model::key::derive;
use scrimp_model::member::{Member, NodeId, Role, Roster};
use scrimp_model::name::ClusterName;
use scrimp_model::pass::Credentials;
use scrimp_model::pool::{Elections, Votes};
use scrimp_report::problem::{Alerting, Kind};
use scrimp_seed::Collection;
use scrimp_sys::watch::Watched as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::store::{Document, FirstRead, Locations, StoreStates, Update, keep};
use crate::{Reader, exchange};

/// Maximum number of pages of one balancer's text.
const PAGES_MAX: usize = 64;
/// Stores charge for each write. So there is at most one in this time, after a burst.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);
const WRITE_BURST: u32 = 30;

/// Poll interval of [`KnownRoutes::wait_until_heard`] and [`KnownRoutes::wait_for_stores`].
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The origin of a route list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Balancer(NodeId),
    Store(usize),
}

/// A handle to the shared routes of this balancer.
#[derive(Debug, Clone, Default)]
pub struct KnownRoutes {
    /// This balancer's text. `None` before its first pools.
    own: watch::Sender<Option<Arc<str>>>,
    documents: watch::Sender<Arc<Documents>>,
    /// The newest text of each source, until the pools take it.
    unread: watch::Sender<BTreeMap<Source, String>>,
    /// The last index of each other balancer.
    fetched: watch::Sender<Indexes>,
    /// The databases in the last text of each other balancer.
    elections: watch::Sender<BTreeMap<NodeId, Elections>>,
    stores: StoreStates<Option<Arc<str>>>,
}

impl KnownRoutes {
    /// Returns the task that exchanges and stores the routes. It panics if a part of it does.
    pub fn run(&self, gossip: &Arc<Gossip>, locations: &Locations) -> impl Future<Output = ()> + use<> {
        self.offer("");
        let mut tasks = JoinSet::new();
        tasks.spawn(exchange(Arc::clone(gossip), self.documents.subscribe(), self.clone()));
        for (index, store) in locations.in_seed_stores(Collection::Routes).enumerate() {
            let copy = StoredCopy {
                routes: self.clone(),
                index,
                changes: self.own.subscribe(),
                credentials: gossip.credentials.subscribe(),
                cluster: locations.cluster.clone(),
                full_at: Instant::now(),
                is_due: false,
            };
            tasks.spawn(keep(copy, store, &self.stores));
        }

        async {
            tasks.join_all().await;
        }
    }

    /// Shares the text of this balancer. It must include all that [`KnownRoutes::take`] has returned.
    pub fn publish(&self, text: &str) {
        if self.own.get().as_deref() != Some(text) {
            self.offer(text);
            self.own.send_replace(Some(text.into()));
        }
    }

    fn offer(&self, text: &str) {
        let pages = || text.as_bytes().chunks(DOCUMENT_BYTES_MAX).take(PAGES_MAX);
        let mut documents = Documents::default();
        documents.all.extend(pages().map(|page| (digest_of(page), page.into())));
        documents.set_index(serde_json::to_vec(&Index { pages: pages().map(digest_of).collect() }).unwrap_or_default());
        self.documents.send_replace(Arc::new(documents));
    }

    /// Returns the texts that have arrived since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        self.unread.send_replace(BTreeMap::new()).into_values().collect()
    }

    /// Returns what the other running balancers of `roster` say about the databases. Call it before [`KnownRoutes::take`].
    #[must_use]
    pub fn votes(&self, roster: &Roster) -> Votes {
        let is_peer = |member: &&Member| {
            member.id != roster.me && member.state.is_active() && member.role == Some(Role::Balancer)
        };
        let heard = self.elections.get();
        let peers: Vec<_> = roster.members.iter().filter(is_peer).map(|peer| heard.get(&peer.id).cloned()).collect();
        let is_incomplete = peers.contains(&None) || !self.has_tried_stores();
        Votes { learned: Vec::new(), peers: peers.into_iter().flatten().collect(), is_incomplete }
    }

    /// Whether the first read of each store has ended.
    #[must_use]
    pub fn has_tried_stores(&self) -> bool {
        self.stores.get().iter().all(|store| store.first_read != FirstRead::Pending)
    }

    /// Waits for [`KnownRoutes::has_tried_stores`].
    pub async fn wait_for_stores(&self) {
        while !self.has_tried_stores() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether [`KnownRoutes::take`] has a text.
    #[must_use]
    pub fn has_text(&self) -> bool {
        !self.unread.get().is_empty()
    }

    /// Waits until [`KnownRoutes::take`] has a text.
    pub async fn wait_for_text(&self) {
        let _ = self.unread.subscribe().wait_for(|texts| !texts.is_empty()).await;
    }

    /// Waits until each store was tried, and each active balancer was read. Without one, the stores must be read.
    pub async fn wait_until_heard(&self, gossip: &Gossip) {
        loop {
            let roster = gossip.roster.get();
            let is_peer = |member: &&Member| {
                member.id != roster.me && member.state.is_active() && member.role != Some(Role::Backend)
            };
            let has_read_peers =
                roster.members.iter().filter(is_peer).all(|peer| self.fetched.get().contains_key(&peer.id));

            let is_enough =
                |read| read == FirstRead::Done || (read == FirstRead::Failed && !self.fetched.get().is_empty());
            if has_read_peers && self.stores.get().iter().all(|store| is_enough(store.first_read)) {
                return;
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Lists the pages of a text in their order.
#[derive(Serialize, Deserialize)]
struct Index {
    pages: Vec<DocumentDigest>,
}

impl Reader for KnownRoutes {
    const TOPIC: Topic = Topic::Routes;

    /// Also forgets the balancers that are not in `announced`.
    fn outdated(&self, announced: &Indexes) -> Vec<(NodeId, DocumentDigest)> {
        self.fetched.send_modify(|fetched| fetched.retain(|node, _| announced.contains_key(node)));
        self.elections.send_modify(|heard| heard.retain(|node, _| announced.contains_key(node)));
        let fetched = self.fetched.get();
        announced.clone().into_iter().filter(|(node, digest)| fetched.get(node) != Some(digest)).collect()
    }

    async fn accept(&self, gossip: &Gossip, node: NodeId, bytes: &[u8]) -> Result<(), String> {
        let index: Index = serde_json::from_slice(bytes).map_err(|error| format!("the index is malformed: {error}"))?;
        // Balancers may have the same text. Only its votes are news then.
        let text = if digest_of(bytes) == self.documents.get().index {
            Elections::read(&self.own.get().unwrap_or_default()).to_string()
        } else {
            let mut text = Vec::new();
            for page in index.pages.into_iter().take(PAGES_MAX) {
                text.extend(gossip.fetch(node, Self::TOPIC, Some(page)).await?);
            }
            String::from_utf8_lossy(&text).into_owned()
        };
        self.elections.send_modify(|elections| {
            elections.insert(node, Elections::read(&text));
        });
        self.unread.send_modify(|texts| {
            texts.insert(Source::Balancer(node), text);
        });
        self.fetched.send_modify(|fetched| {
            fetched.insert(node, digest_of(bytes));
        });
        Ok(())
    }
}

/// An object in a store. Without the proofs, a writer to the bucket could open ports and close paths.
#[derive(Serialize, Deserialize)]
struct Object {
    version: u64,
    routes: String,
    /// An HMAC-SHA256 of `routes` for each cluster key.
    proofs: Vec<[u8; 32]>,
}

/// The routes, as a document in one store.
struct StoredCopy {
    routes: KnownRoutes,
    index: usize,
    changes: watch::Receiver<Option<Arc<str>>>,
    credentials: watch::Receiver<Arc<Credentials>>,
    cluster: ClusterName,
    /// When the token bucket for writes is full again.
    full_at: Instant,
    /// Whether a change waits for that bucket.
    is_due: bool,
}

impl StoredCopy {
    fn keys(&self) -> Vec<hmac::Key> {
        let derived =
            |key| hmac::Key::new(hmac::HMAC_SHA256, &derive(key, "routes", &[self.cluster.as_str().as_bytes()]));
        let credentials = self.credentials.get();
        credentials.cluster_keys.iter().map(|key| key.0.as_slice()).map(derived).collect()
    }

    fn is_unread(&self) -> bool {
        self.routes.unread.get().contains_key(&Source::Store(self.index))
    }
}

impl Document for StoredCopy {
    const NAME: &'static str = "the known routes";
    /// A store that fails for all objects has a problem and an alert of its own.
    const NOT_STORED: Kind = Kind::new("routes-not-stored", Alerting::Never).shown_after(Duration::from_secs(60));
    const UNREADABLE: Kind = Kind::new("routes-unreadable", Alerting::Local("stored routes"));
    const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
    const RETRY_WRITE: Update = Update::WriteOnly;

    type Version = Option<Arc<str>>;

    fn version(&self) -> Self::Version {
        self.routes.own.get().filter(|text| !text.is_empty())
    }

    /// The newest object comes first.
    fn merge(&mut self, object: &[u8]) -> Result<(), String> {
        let Object { routes, proofs, .. } = scrimp_model::wire::decode_stored(object, 1)?;
        if self.is_unread() || self.routes.stores.get()[self.index].first_read == FirstRead::Done {
            return Ok(());
        }
        let proves = |key| {
            proofs.iter().take(scrimp_gossip::KEYS_MAX).any(|proof| hmac::verify(key, routes.as_bytes(), proof).is_ok())
        };
        if self.keys().iter().any(proves) {
            self.routes.unread.send_modify(|texts| {
                texts.insert(Source::Store(self.index), routes);
            });
        }
        Ok(())
    }

    /// Writes nothing before the pools have taken the store's own text.
    fn encode(&self) -> Option<Vec<u8>> {
        let routes = self.routes.own.get()?;
        if self.is_unread() {
            return None;
        }

        let routes = routes.to_string();
        let proofs =
            self.keys().iter().filter_map(|key| hmac::sign(key, routes.as_bytes()).as_ref().try_into().ok()).collect();
        serde_json::to_vec(&Object { version: 1, routes, proofs }).ok()
    }

    async fn changed(&mut self) -> Update {
        if self.is_unread() {
            let source = Source::Store(self.index);
            let _ = self.routes.unread.subscribe().wait_for(|texts| !texts.contains_key(&source)).await;
            // The pools need a moment to include it.
            sleep(Self::RETRY.initial).await;
        } else if !self.is_due {
            tokio::select! {
                _ = self.changes.changed() => {}
                Ok(()) = self.credentials.changed() => {}
            }
        }
        self.is_due = true;
        sleep_until(self.full_at - WRITE_INTERVAL * WRITE_BURST).await;
        self.is_due = false;
        self.full_at = self.full_at.max(Instant::now()) + WRITE_INTERVAL;
        Update::WriteOnly
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_the_routes() {
        use scrimp_model::testing::{Growth, check_format};
        let routes = KnownRoutes::default();
        routes.publish("primary db 1 db-1 - db-1 false \n");
        let index = Arc::clone(routes.documents.get().get(&[]).unwrap());
        check_format("routes-index.json", Growth::Json, index, |json| {
            Some(serde_json::from_slice::<Index>(json).ok()?.pages)
        });
        let credentials = Credentials::self_issued(
            &[scrimp_model::testing::CLUSTER_KEY],
            &"lb".parse().unwrap(),
            ([10, 0, 0, 1], 7377).into(),
        );
        let changes = routes.own.subscribe();
        let credentials = watch::channel(Arc::new(credentials)).1;
        let copy = StoredCopy {
            routes,
            index: 0,
            changes,
            credentials,
            cluster: "shop".parse().unwrap(),
            full_at: Instant::now(),
            is_due: false,
        };
        check_format("routes.json", Growth::Json, copy.encode().unwrap(), |json| {
            scrimp_model::wire::decode_stored(json, 1).ok().map(|Object { routes, proofs, .. }| (routes, proofs))
        });
    }
}
