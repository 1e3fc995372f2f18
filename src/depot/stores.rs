//! Keeps the releases in the seed stores, so that they outlast all machines.
//!
//! | in `clusters/CLUSTER/` | content | module |
//! |---|---|---|
//! | `releases/NODE.json` | a balancer's [`Holdings`]: the lists of deployers and all records | `document` |
//! | `parcels/FILE-INDEX` | a chunk of a parcel, once for each cluster key | `transfer` |
//!
//! `cipher` encrypts both. `sweep` uploads what a store lacks, and removes what no record needs. Earlier versions of
//! scrimp list neither directory. A later format of chunks needs another directory, or `sweep` would remove it.

mod cipher;
mod document;
mod sweep;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::key::ClusterKey;
use scrimp_model::name::ClusterName;
use scrimp_model::pass::Credentials;
use scrimp_release::digest::Digest;
use scrimp_release::signed::{Chain, StoredChain};
use scrimp_release::wire::Holdings;
use scrimp_replication::store::{FirstRead, Locations, StoreState, StoreStates, keep};
use scrimp_seed::{Collection, SeedStore, SeedUrl};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;

pub use self::document::{Contents, read};
use self::transfer::Transfer;
use crate::parcels::{Parcel, Parcels};

/// Maximum number of chunks that are in memory at a time.
const CHUNKS_MAX: usize = 2;

/// The delays between the searches for a parcel that no store has.
const MISS_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_hours(6));

/// What a store has, for the depot to merge.
#[derive(Debug)]
pub struct Found {
    /// The copies of the balancers.
    pub copies: Vec<Holdings>,
    /// Takes the confirmation that the copies are merged, and that [`Stores::publish`] has the result.
    pub merged: oneshot::Sender<()>,
}

/// A handle to all seed stores of a balancer.
#[derive(Debug, Clone)]
pub struct Stores(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    locations: Locations,
    /// The seeds that can hold objects.
    urls: Vec<SeedUrl>,
    credentials: watch::Receiver<Arc<Credentials>>,
    parcels: Parcels,
    found: mpsc::Sender<Found>,
    own: watch::Sender<Published>,
    states: StoreStates<u64>,
    /// Has a permit for each chunk in memory.
    memory: Semaphore,
    /// The recorded parcels that no store has had.
    misses: Mutex<BTreeMap<Digest, Miss>>,
    /// The last parcel that an upload has found damaged on this balancer's disk.
    damaged: watch::Sender<Option<Digest>>,
}

/// The last search for a parcel that no store has had.
#[derive(Debug, Clone)]
struct Miss {
    /// The cluster keys at that time. Another one may find the parcel.
    keys: Vec<ClusterKey>,
    /// The number of earlier searches.
    count: u32,
    retry_at: Instant,
}

/// This balancer's holdings.
#[derive(Debug, Clone, Default)]
struct Published {
    /// The number of changes so far. It is 0 while there is nothing to store.
    revision: u64,
    holdings: Arc<Holdings>,
}

impl Stores {
    /// Creates the handle. The depot must serve `found`. Nothing is read before [`Stores::run`].
    #[must_use]
    pub fn new(
        locations: Locations,
        credentials: watch::Receiver<Arc<Credentials>>,
        parcels: Parcels,
        found: mpsc::Sender<Found>,
    ) -> Self {
        let urls = locations.seeds.iter().filter_map(|url| url.parse().ok());
        let urls = urls.filter(|url| SeedStore::open(url, &locations.cluster).keeps_objects()).collect();
        let (own, states, misses, damaged) = Default::default();
        let memory = Semaphore::new(CHUNKS_MAX);
        Self(Arc::new(Shared { locations, urls, credentials, parcels, found, own, states, memory, misses, damaged }))
    }

    /// Returns the task that reads the stores, and keeps them up to date. It panics if one of its subtasks does.
    pub fn run(&self) -> impl Future<Output = ()> + use<> {
        let mut tasks = JoinSet::new();
        for store in self.0.locations.in_seed_stores(Collection::Releases) {
            tasks.spawn(keep(document::StoredCopy::new(self.clone()), store, &self.0.states));
        }

        let problems = watch::Sender::default();
        for url in &self.0.urls {
            tasks.spawn(sweep::run(self.clone(), url.clone(), problems.clone()));
        }

        async {
            tasks.join_all().await;
        }
    }

    /// Replaces what the stores keep. `holdings` must be on this balancer's disk already.
    pub fn publish(&self, holdings: Holdings) {
        self.0.own.send_if_modified(|own| {
            let is_changed = *own.holdings != holdings;
            if is_changed {
                *own = Published { revision: own.revision + 1, holdings: Arc::new(holdings) };
            }
            is_changed
        });
    }

    /// Waits until the first attempt to read each store has ended. The depot has then merged what was read.
    pub async fn wait_until_tried(&self) {
        let has_tried = |state: &StoreState<u64>| state.first_read != FirstRead::Pending;
        let _ = self.0.states.subscribe().wait_for(|states| states.iter().all(has_tried)).await;
    }

    /// Waits until each store has what was last published.
    ///
    /// # Errors
    /// If a store has failed. The write is retried in the background.
    pub async fn flush(&self) -> Result<(), Failure> {
        let revision = Some(self.0.own.get().revision);
        let _ = self.0.states.subscribe().wait_for(|states| states.iter().all(|state| state.tried >= revision)).await;
        self.0.states.get().into_iter().find_map(|state| state.failure).map_or(Ok(()), Err)
    }

    /// Reads each store again, and has the depot merge it. Returns its lists of deployers, each with the store's URL.
    ///
    /// # Errors
    /// If a store cannot be read.
    pub async fn chains(&self) -> Result<Vec<(String, StoredChain)>, Failure> {
        let mut chains = Vec::new();
        for url in &self.0.urls {
            let contents = read(&self.open(url), &self.keys(), self.cluster()).await;
            let copies = contents.map_err(|failure| failure.context(format!("cannot read {url}")))?.copies;
            chains.extend(copies.iter().filter_map(|copy| Some((url.to_string(), copy.chain.clone()?))));
            self.merge(copies).await?;
        }
        Ok(chains)
    }

    /// Brings these parcels and what was last published to each store.
    ///
    /// # Errors
    /// If a store has failed, or this balancer cannot read a parcel.
    pub async fn share(&self, parcels: &[Digest]) -> Result<(), Failure> {
        self.flush().await?;

        let recorded = self.recorded();
        for url in &self.0.urls {
            let store = self.open(url);
            let failed = |failure: Failure| failure.context(format!("cannot keep the release in {url}"));
            for parcel in parcels {
                for key in self.keys() {
                    let transfer = Transfer::new(self, &store, &key, *parcel);
                    let mut present = transfer.list().await.map_err(failed)?;
                    // Another balancer may be about to prune an old chunk that no record needs, so write it again.
                    present.retain(|chunk| recorded.contains(parcel) || sweep::is_fresh(chunk));
                    transfer.upload(&present).await.map_err(failed)?;
                }
            }
        }
        Ok(())
    }

    /// Gets a parcel from the first store that has it, and verifies it. After an interruption, the next call resumes.
    ///
    /// Returns `None` if no store has it. Stores charge for each request, so they are then not asked again for a while.
    ///
    /// # Errors
    /// If no store has delivered the parcel, and one of them has failed.
    pub async fn recover(&self, parcel: Digest, chain: &Chain) -> Result<Option<Parcel>, Failure> {
        let keys = self.keys();
        let miss = self.0.misses.lock().remove(&parcel).filter(|miss| miss.keys == keys);
        let now = Instant::now();
        if let Some(miss) = miss.as_ref().filter(|miss| now < miss.retry_at) {
            self.0.misses.lock().insert(parcel, miss.clone());
            return Ok(None);
        }

        let mut failed = None;
        for url in &self.0.urls {
            let store = self.open(url);
            for key in &keys {
                match Transfer::new(self, &store, key, parcel).download(chain).await {
                    Ok(Some(verified)) => return Ok(Some(verified)),
                    Ok(None) => {}
                    Err(failure) => failed = Some(failure.context(format!("cannot get a release from {url}"))),
                }
            }
        }
        failed.map_or(Ok(()), Err)?;

        let count = miss.map_or(0, |miss| miss.count.saturating_add(1));
        let recorded = self.recorded();
        let mut misses = self.0.misses.lock();
        misses.insert(parcel, Miss { keys, count, retry_at: now + MISS_BACKOFF.delay(count) });
        misses.retain(|parcel, _| recorded.contains(parcel));
        Ok(None)
    }

    /// Returns a channel with each parcel that an upload finds damaged on this balancer's disk.
    #[must_use]
    pub fn damaged(&self) -> watch::Receiver<Option<Digest>> {
        self.0.damaged.subscribe()
    }

    /// Has the depot merge the copies from a store.
    async fn merge(&self, copies: Vec<Holdings>) -> Result<(), Failure> {
        if copies.is_empty() {
            return Ok(());
        }

        let (merged, confirmed) = oneshot::channel();
        let _ = self.0.found.send(Found { copies, merged }).await;
        confirmed.await.map_err(|_| Failure::new("this balancer cannot save the stored records", "see its log"))
    }

    /// Returns the parcels to which this balancer's records refer.
    fn recorded(&self) -> BTreeSet<Digest> {
        self.0.own.get().holdings.records.iter().flat_map(|sealed| sealed.record().parcels()).collect()
    }

    /// Returns the cluster keys, the one in use first.
    fn keys(&self) -> Vec<ClusterKey> {
        self.0.credentials.get().cluster_keys.clone()
    }

    fn cluster(&self) -> &ClusterName {
        &self.0.locations.cluster
    }

    /// Opens a store for one job. An S3 client that stayed open would take memory.
    fn open(&self, url: &SeedUrl) -> SeedStore {
        SeedStore::open(url, self.cluster())
    }
}
