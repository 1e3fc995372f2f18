//! Keeps the certificates that the balancer gets by itself: in the state directory, and in the seed stores. So they
//! survive restarts of all balancers, and a balancer on a new machine has them at once. Keys are never stored.

use std::sync::Arc;
use std::time::Duration;

use scrimp_model::document::{DocumentDigest, Documents};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_seed::{Collection, SeedError, SeedStore, SeedUrl};
use scrimp_sys::state_file::StateDirectory;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::Inbox;

/// Time for the first read. After that, the balancer orders certificates that it does not have.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between reads.
const READ_INTERVAL: Duration = Duration::from_secs(3600);
/// Changes are gathered for this long before they are written.
const WRITE_DELAY: Duration = Duration::from_secs(1);
/// Delay before a failed write is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// A store for the certificates. Each use opens it again, because the client of an S3 store takes memory.
#[derive(Debug, Clone)]
struct Store {
    url: SeedUrl,
    cluster: ClusterName,
}

impl Store {
    fn open(&self) -> SeedStore {
        SeedStore::open(&self.url, &self.cluster)
    }
}

/// The stores for the certificates of a balancer.
#[derive(Debug)]
pub struct Stores(Vec<Store>);

impl Stores {
    /// Chooses the state directory, and the seed stores that can hold objects.
    #[must_use]
    pub fn new(state: &StateDirectory, seeds: impl Iterator<Item = SeedUrl>, cluster: &ClusterName) -> Self {
        let store = |url| Store { url, cluster: cluster.clone() };
        let mut all: Vec<Store> = seeds.map(store).filter(|store| store.open().keeps_objects()).collect();
        // If this fails, so does the first write, which is logged.
        let _ = state.create();
        all.push(store(SeedUrl::File(state.path.clone())));
        Self(all)
    }
}

/// Reads the certificates, and keeps the stores up to date until `closed`.
pub async fn run(
    Stores(stores): Stores,
    me: NodeName,
    inbox: Inbox,
    documents: watch::Receiver<Arc<Documents>>,
    closed: CancellationToken,
) {
    let (mut reads, keys) = (JoinSet::new(), inbox.key_tags());
    for store in &stores {
        let (store, inbox) = (store.clone(), inbox.clone());
        reads.spawn(async move { read(&store, &inbox).await });
    }
    // A slow store must not delay the first certificate for long.
    let _ = timeout(LOAD_TIMEOUT, async { while reads.join_next().await.is_some() {} }).await;
    reads.detach_all();
    inbox.start_orders();
    let mut tasks = JoinSet::new();
    for store in stores {
        tasks.spawn(keep(store, me.clone(), inbox.clone(), keys.clone(), documents.clone()));
    }
    closed.cancelled().await;
}

async fn read(store: &Store, inbox: &Inbox) {
    match store.open().read_collection(Collection::Certificates).await {
        Ok(objects) => {
            let count: usize = objects.iter().map(|object| inbox.restore(object)).sum();
            if count > 0 {
                info!("read {count} certificates from a store");
            }
        }
        Err(error) => debug!("cannot read certificates: {error}"),
    }
}

/// Writes the certificates to one store after each change, and reads those of other balancers each hour and after a
/// change of the keys. `keys` are those of the last read.
async fn keep(
    store: Store,
    me: NodeName,
    inbox: Inbox,
    mut keys: String,
    mut documents: watch::Receiver<Arc<Documents>>,
) {
    // The digest of the last object: all certificates together take memory.
    let mut written = None;
    let mut read_at = Instant::now() + READ_INTERVAL;
    loop {
        documents.get_and_update();
        if std::mem::replace(&mut keys, inbox.key_tags()) != keys || Instant::now() >= read_at {
            read(&store, &inbox).await;
            read_at = Instant::now() + READ_INTERVAL;
        }
        let retry_at = match write(&store, &me, &inbox, &mut written).await {
            Ok(()) => read_at,
            Err(error) => {
                warn!("cannot store the certificates: {error}");
                read_at.min(Instant::now() + RETRY_PAUSE)
            }
        };
        tokio::select! {
            changed = documents.changed() => if changed.is_err() { return } else { sleep(WRITE_DELAY).await },
            () = sleep_until(retry_at) => {}
        }
    }
}

/// Writes all certificates, unless the store has them. `written` is the digest of its certificates.
async fn write(
    store: &Store,
    me: &NodeName,
    inbox: &Inbox,
    written: &mut Option<DocumentDigest>,
) -> Result<(), SeedError> {
    let digest = Some(inbox.digest());
    if digest != *written && !inbox.is_empty() {
        store.open().write_to(Collection::Certificates, me, inbox.object()).await?;
        *written = digest;
    }
    Ok(())
}
