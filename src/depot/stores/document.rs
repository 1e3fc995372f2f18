//! Keeps a balancer's lists of deployers and its records in a store, and reads those of all balancers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::key::{ClusterKey, KeyId};
use scrimp_model::name::ClusterName;
use scrimp_model::pass::Credentials;
use scrimp_release::wire::Holdings;
use scrimp_replication::store::{Document, Update};
use scrimp_report::problem::{Alerting, Kind};
use scrimp_seed::{Collection, SeedStore};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use super::cipher::{self, Opened};
use super::{Published, Stores};

/// The newest objects of the balancers in one store.
#[derive(Debug, Default)]
pub struct Contents {
    /// The readable ones.
    pub copies: Vec<Holdings>,
    /// The cluster keys of those that the reader has no key for.
    pub foreign_keys: BTreeSet<KeyId>,
    /// Whether one is damaged, or from a later version.
    pub has_unreadable: bool,
}

/// Reads the lists of deployers and the records in a store.
///
/// # Errors
/// If the store cannot be read.
pub async fn read(store: &SeedStore, keys: &[ClusterKey], cluster: &ClusterName) -> Result<Contents, Failure> {
    let mut contents = Contents::default();
    for (_, object) in store.read_collection(Collection::Releases, None).await.map_err(|error| error.failure)? {
        match cipher::open(&object, keys, cluster) {
            Ok(Opened::Holdings(holdings)) => contents.copies.push(holdings),
            Ok(Opened::Foreign(ids)) => contents.foreign_keys.extend(ids),
            Err(_) => contents.has_unreadable = true,
        }
    }
    Ok(contents)
}

/// This balancer's holdings, as the document of one store.
pub(super) struct StoredCopy {
    stores: Stores,
    own: watch::Receiver<Published>,
    credentials: watch::Receiver<Arc<Credentials>>,
    /// The copies of the running read.
    unmerged: Vec<Holdings>,
}

impl StoredCopy {
    pub(super) fn new(stores: Stores) -> Self {
        Self { own: stores.0.own.subscribe(), credentials: stores.0.credentials.clone(), stores, unmerged: Vec::new() }
    }
}

impl Document for StoredCopy {
    const NAME: &'static str = "the records of the releases";
    const NOT_STORED: Kind =
        Kind::new("releases-not-stored", Alerting::Local("stored releases")).shown_after(Duration::from_secs(60));
    const UNREADABLE: Kind = Kind::new("releases-unreadable", Alerting::Local("stored releases"));
    const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
    const RETRY_WRITE: Update = Update::WriteOnly;

    type Version = u64;

    fn version(&self) -> u64 {
        self.own.get().revision
    }

    fn merge(&mut self, object: &[u8]) -> Result<(), String> {
        if let Opened::Holdings(holdings) = cipher::open(object, &self.stores.keys(), self.stores.cluster())? {
            self.unmerged.push(holdings);
        }
        Ok(())
    }

    async fn finish_merge(&mut self) -> Result<(), Failure> {
        self.stores.merge(std::mem::take(&mut self.unmerged)).await
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let Published { revision, holdings } = self.own.get();
        (revision > 0).then(|| cipher::seal(&holdings, &self.stores.keys(), self.stores.cluster()))?
    }

    async fn changed(&mut self) -> Update {
        tokio::select! {
            _ = self.own.changed() => Update::WriteOnly,
            // A new key may open objects that the others could not.
            Ok(()) = self.credentials.changed() => Update::ReadFirst,
        }
    }
}
