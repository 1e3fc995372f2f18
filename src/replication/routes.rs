//! Shares the known routes with the other balancers, and saves them in the seed stores, so that they survive while no
//! balancer runs.
//!
//! This module carries each balancer's route list as opaque text. [`scrimp_pools::pool::read_known_routes`] parses the
//! lists, and the pools merge them. Every new list from another balancer is used. From a seed store, only the list that
//! is newest at startup is used, because the others may be years old.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::hmac;
use scrimp_gossip::Gossip;
use scrimp_model::backoff::Backoff;
use scrimp_model::document::{DOCUMENT_BYTES_MAX, DocumentDigest, Documents, Indexes, Topic, digest_of};
use scrimp_model::key::derive;
use scrimp_model::member::{Member, NodeId, Role, Roster};
use scrimp_model::name::ClusterName;
use scrimp_model::pass::Credentials;
use scrimp_model::wire::PARTLY_UNREADABLE;
use scrimp_pools::pool::{Elections, Votes, is_known_routes_line};
use scrimp_report::problem::{Alerting, Kind};
use scrimp_seed::Collection;
use scrimp_sys::watch::Watched as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::store::{Document, FirstRead, Locations, StoreStates, Update, keep};
use crate::{Reader, exchange};

/// Maximum number of pages of one balancer's route list.
const PAGES_MAX: usize = 64;

/// Minimum average time between two writes to a store, because stores charge for each write.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);

/// Number of writes that may exceed the rate of [`WRITE_INTERVAL`] in a burst.
const WRITE_BURST: u32 = 30;

/// Poll interval of [`KnownRoutes::wait_until_synced`] and [`KnownRoutes::wait_for_stores`].
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The origin of a route list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Balancer(NodeId),
    Store(usize),
}

/// A handle to the route lists that this balancer exchanges with other balancers and keeps in the stores.
#[derive(Debug, Clone, Default)]
pub struct KnownRoutes {
    /// This balancer's route list. `None` until its pools have published one.
    own: watch::Sender<Option<Arc<str>>>,
    documents: watch::Sender<Arc<Documents>>,
    /// The newest route list from each other balancer and each store, until the task that computes the pools takes it.
    unread: watch::Sender<BTreeMap<Source, String>>,
    /// The digest of the route list that was last fetched from each other balancer. A list is fetched in pages, so this
    /// is the digest of its index of pages.
    fetched: watch::Sender<Indexes>,
    /// Which machine each other balancer has chosen for each database, from its last route list.
    elections: watch::Sender<BTreeMap<NodeId, Elections>>,
    stores: StoreStates<Option<Arc<str>>>,
}

impl KnownRoutes {
    /// Returns the task that exchanges route lists with the other balancers and saves them in the seed stores. It
    /// panics if one of its subtasks does.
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

    /// Shares this balancer's route list. `text` must already include the routes that [`KnownRoutes::take`] has
    /// returned.
    pub fn publish(&self, text: &str) {
        if self.own.get().as_deref() != Some(text) {
            self.offer(text);
            self.own.send_replace(Some(text.into()));
        }
    }

    /// Splits a route list into pages, and publishes them for the other balancers.
    fn offer(&self, text: &str) {
        let pages = || text.as_bytes().chunks(DOCUMENT_BYTES_MAX).take(PAGES_MAX);
        let mut documents = Documents::default();
        documents.all.extend(pages().map(|page| (digest_of(page), page.into())));
        documents.set_index(serde_json::to_vec(&Index { pages: pages().map(digest_of).collect() }).unwrap_or_default());
        self.documents.send_replace(Arc::new(documents));
    }

    /// Returns the route lists that have arrived from other balancers and from stores since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        self.unread.send_replace(BTreeMap::new()).into_values().collect()
    }

    /// Returns which machine each other running balancer in `roster` has chosen as the primary of each database. Call
    /// it before [`KnownRoutes::take`].
    #[must_use]
    pub fn votes(&self, roster: &Roster) -> Votes {
        let is_peer = |member: &&Member| {
            member.id != roster.me && member.state.is_active() && member.role == Some(Role::Balancer)
        };
        let heard = self.elections.get();
        let peers: Vec<_> = roster.members.iter().filter(is_peer).map(|peer| heard.get(&peer.id).cloned()).collect();

        let has_unheard_peer = peers.contains(&None);
        let is_incomplete = has_unheard_peer || !self.has_tried_stores();
        Votes { peers: peers.into_iter().flatten().collect(), has_unheard_peer, is_incomplete, ..Votes::default() }
    }

    /// Whether the first attempt to read the route list from each seed store has finished, with or without an error.
    #[must_use]
    pub fn has_tried_stores(&self) -> bool {
        self.stores.get().iter().all(|store| store.first_read != FirstRead::Pending)
    }

    /// Waits until the first read of each store has finished, with or without an error.
    pub async fn wait_for_stores(&self) {
        while !self.has_tried_stores() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether [`KnownRoutes::take`] would return a route list.
    #[must_use]
    pub fn has_unread(&self) -> bool {
        !self.unread.get().is_empty()
    }

    /// Waits until [`KnownRoutes::take`] would return a route list.
    pub async fn wait_for_unread(&self) {
        let _ = self.unread.subscribe().wait_for(|texts| !texts.is_empty()).await;
    }

    /// Waits until the route lists of all other active balancers and all stores have been read. A store that fails is
    /// skipped only if another balancer has supplied its list.
    pub async fn wait_until_synced(&self, gossip: &Gossip) {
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

/// The digests of the pages of a route list, in their order.
#[derive(Serialize, Deserialize)]
struct Index {
    pages: Vec<DocumentDigest>,
}

impl Reader for KnownRoutes {
    const TOPIC: Topic = Topic::Routes;

    /// Returns the balancers that announce another route list than the one last fetched from them, each with the digest
    /// to fetch. Also forgets the balancers that are not in `announced`.
    fn outdated(&self, announced: &Indexes) -> Vec<(NodeId, DocumentDigest)> {
        self.fetched.send_modify(|fetched| fetched.retain(|node, _| announced.contains_key(node)));
        self.elections.send_modify(|heard| heard.retain(|node, _| announced.contains_key(node)));

        let fetched = self.fetched.get();
        announced.clone().into_iter().filter(|(node, digest)| fetched.get(node) != Some(digest)).collect()
    }

    async fn accept(&self, gossip: &Gossip, node: NodeId, bytes: &[u8]) -> Result<(), String> {
        let index: Index = serde_json::from_slice(bytes).map_err(|error| format!("the index is malformed: {error}"))?;

        // If the other balancer's route list equals ours, skip fetching its pages. The only thing left to learn is
        // which primary it has chosen for each database, and that can be read from our identical list.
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
            elections.insert(node, Elections::read_at(&text, SystemTime::now()));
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

/// A route list in a seed store. It is authenticated with HMACs (`proofs`), because otherwise an attacker who can write
/// to the bucket could open ports and block paths.
#[derive(Serialize, Deserialize)]
struct Object {
    version: u64,
    routes: String,
    /// An HMAC-SHA256 of `routes` for each cluster key.
    proofs: Vec<[u8; 32]>,
}

/// Keeps a copy of this balancer's route list in one store.
struct StoredCopy {
    routes: KnownRoutes,
    /// The position of this store in [`KnownRoutes::stores`].
    index: usize,
    changes: watch::Receiver<Option<Arc<str>>>,
    credentials: watch::Receiver<Arc<Credentials>>,
    cluster: ClusterName,
    /// When the token bucket for writes is full again.
    full_at: Instant,
    /// Whether a changed route list is waiting for the rate limit on writes to the seed store. If that wait is
    /// cancelled, this flag makes sure that the list is still written.
    is_due: bool,
}

impl StoredCopy {
    /// Derives, from each cluster key, an HMAC key that authenticates the stored route list.
    fn keys(&self) -> Vec<hmac::Key> {
        let derived =
            |key| hmac::Key::new(hmac::HMAC_SHA256, &derive(key, "routes", &[self.cluster.as_str().as_bytes()]));
        let credentials = self.credentials.get();
        credentials.cluster_keys.iter().map(|key| key.0.as_slice()).map(derived).collect()
    }

    /// Whether the route list that was read from this seed store still waits to be merged into this balancer's routing
    /// table.
    fn is_unread(&self) -> bool {
        self.routes.unread.get().contains_key(&Source::Store(self.index))
    }
}

impl Document for StoredCopy {
    const NAME: &'static str = "the known routes";
    /// The problem that the route list cannot be written to a seed store. It causes no alert, because a store that
    /// fails entirely already causes its own.
    const NOT_STORED: Kind = Kind::new("routes-not-stored", Alerting::Never).shown_after(Duration::from_secs(60));
    const UNREADABLE: Kind = Kind::new("routes-unreadable", Alerting::Local("stored routes"));
    const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
    const RETRY_WRITE: Update = Update::WriteOnly;

    type Version = Option<Arc<str>>;

    fn version(&self) -> Self::Version {
        self.routes.own.get().filter(|text| !text.is_empty())
    }

    /// Queues a route list from the seed store for merging into this balancer's routes, if its HMAC is valid. Only the
    /// first valid list that is read at startup is used, which is the newest one in the store. Later ones are ignored.
    fn merge(&mut self, object: &[u8]) -> Result<(), String> {
        let Object { routes, proofs, .. } = scrimp_model::wire::decode_stored(object, 1)?;
        let proves = |key| {
            proofs.iter().take(scrimp_gossip::KEYS_MAX).any(|proof| hmac::verify(key, routes.as_bytes(), proof).is_ok())
        };
        if !self.keys().iter().any(proves) {
            return Ok(());
        }

        let start = (std::time::Instant::now(), SystemTime::now());
        let is_whole = routes.lines().all(|line| is_known_routes_line(line, start));

        let is_first = !self.is_unread() && self.routes.stores.get()[self.index].first_read != FirstRead::Done;
        if is_first {
            self.routes.unread.send_modify(|texts| {
                texts.insert(Source::Store(self.index), routes);
            });
        }

        // The readable lines are used anyway. The error makes the store keep the object's bytes, and report it.
        if is_whole { Ok(()) } else { Err(PARTLY_UNREADABLE.to_owned()) }
    }

    /// Encodes this balancer's route list with its HMACs. Returns `None` while the list that was read from this store
    /// still waits to be merged, so that its routes are not overwritten.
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
            // The task that computes the pools has just taken the stored route list. Give it a moment to merge those
            // routes, so that the next write includes them.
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

    fn stored_copy(routes: KnownRoutes) -> StoredCopy {
        let credentials = Credentials::self_issued(
            &[scrimp_model::testing::CLUSTER_KEY],
            &"lb".parse().unwrap(),
            ([10, 0, 0, 1], 7377).into(),
        );
        let changes = routes.own.subscribe();
        let credentials = watch::channel(Arc::new(credentials)).1;
        StoredCopy {
            routes,
            index: 0,
            changes,
            credentials,
            cluster: "shop".parse().unwrap(),
            full_at: Instant::now(),
            is_due: false,
        }
    }

    #[test]
    fn format_of_the_routes() {
        use scrimp_model::testing::{Growth, check_format};
        let routes = KnownRoutes::default();
        routes.publish("primary db 1 db-1 - db-1 false \n");

        let index = Arc::clone(routes.documents.get().get(&[]).unwrap());
        check_format("routes-index.json", Growth::Json, index, |json| {
            Some(serde_json::from_slice::<Index>(json).ok()?.pages)
        });

        let copy = stored_copy(routes);
        check_format("routes.json", Growth::Json, copy.encode().unwrap(), |json| {
            scrimp_model::wire::decode_stored(json, 1).ok().map(|Object { routes, proofs, .. }| (routes, proofs))
        });
    }

    /// Lets a starting balancer read `object` from its store. Returns the result, and the elections that it has learned.
    fn read_from_store(object: &[u8]) -> (Result<(), String>, String) {
        let routes = KnownRoutes::default();
        routes.stores.send_replace(vec![crate::store::StoreState::new(String::new())]);

        let result = stored_copy(routes.clone()).merge(object);
        (result, Elections::read(&routes.take().concat()).to_string())
    }

    #[test]
    fn stored_database_of_format_1_keeps_its_primary() {
        let learned = "primary db 1 db-1 db-1 shared\n".to_owned();
        assert_eq!(read_from_store(&scrimp_model::testing::fixture("routes.json")), (Ok(()), learned));
    }

    #[test]
    fn stored_object_with_an_unknown_line_is_used_and_reported() {
        let routes = KnownRoutes::default();
        routes.publish("later line\nprimary db 1 db-1 db-1 \n");

        let object = stored_copy(routes).encode().unwrap();
        assert_eq!(read_from_store(&object), (Err(PARTLY_UNREADABLE.into()), "primary db 1 db-1 db-1 \n".into()));
    }
}
