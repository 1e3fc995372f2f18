//! Keeps the certificates that the balancer gets by itself: in a folder of this machine, and in the seed stores. So they
//! survive restarts of all balancers, and a balancer on a new machine has them at once. Keys are never stored.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use scrimp_acme::Inbox;
use scrimp_admin::AdminAddr;
use scrimp_config::Config;
use scrimp_model::document::{DocumentDigest, Documents};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_seed::{SeedError, SeedStore, SeedUrl};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

/// Time for the first read. After that, the balancer orders certificates that it does not have.
const LOAD_LIMIT: Duration = Duration::from_secs(5);
/// Time between two reads.
const READ_INTERVAL: Duration = Duration::from_secs(3600);
/// Changes are gathered for this long before they are written.
const WRITE_DELAY: Duration = Duration::from_secs(1);
/// Pause after a failed write.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// A place for the certificates. Each use opens it again, because the client of an S3 store takes memory.
#[derive(Debug, Clone)]
pub(super) struct Place {
    url: SeedUrl,
    cluster: ClusterName,
}

impl Place {
    fn open(&self) -> SeedStore {
        SeedStore::open(&self.url, &self.cluster)
    }
}

/// The places for the certificates of a balancer.
#[derive(Debug)]
pub(super) struct Places {
    all: Vec<Place>,
    /// Whether one of them survives a restart of the machine or container.
    are_lasting: bool,
}

/// Returns the places for the certificates: the folder of the service's state or of the admin socket, and the seed stores.
/// Containers and machines lose the folder of the admin socket when they restart.
pub(super) fn places(config: &Config) -> Places {
    let beside_socket = || {
        let sockets = config.admin.listen.iter().filter_map(|address| match address {
            AdminAddr::Unix(socket) => socket.parent(),
            AdminAddr::Tcp(_) => None,
        });
        sockets.map(PathBuf::from).next()
    };
    let place = |url| Place { url, cluster: config.cluster.name.clone() };
    let state = config.lb.https.as_ref().and_then(|https| https.folder.clone()).map(SeedUrl::File);
    let seeds = config.cluster.seed_urls().filter_map(|url| url.parse().ok());
    let mut all: Vec<Place> = state.into_iter().chain(seeds).map(place).collect();
    all.retain(|place| place.open().keeps_objects());
    let are_lasting = !all.is_empty();
    if config.lb.https.as_ref().is_none_or(|https| https.folder.is_none()) {
        all.extend(beside_socket().map(SeedUrl::File).map(place));
    }
    Places { all, are_lasting }
}

/// Reads the certificates, and keeps the stores up to date until `closed`.
pub(super) async fn run(
    Places { all: places, are_lasting }: Places,
    me: NodeName,
    inbox: Inbox,
    mut documents: watch::Receiver<Arc<Documents>>,
    closed: CancellationToken,
) {
    let mut reads = JoinSet::new();
    for place in &places {
        let (place, inbox) = (place.clone(), inbox.clone());
        reads.spawn(async move { read(&place, &inbox).await });
    }
    // A slow store must not delay the first certificate for long.
    let _ = timeout(LOAD_LIMIT, async { while reads.join_next().await.is_some() {} }).await;
    reads.detach_all();
    inbox.start_orders();
    let mut tasks = JoinSet::new();
    for place in places {
        tasks.spawn(keep(place, me.clone(), inbox.clone(), documents.clone()));
    }
    let first = documents.wait_for(|_| !inbox.is_empty());
    if !are_lasting && closed.run_until_cancelled(first).await.is_some_and(|first| first.is_ok()) {
        warn!(
            "the certificates are lost when this machine or container restarts: set STATE_DIRECTORY to a folder that \
             stays, such as a volume, or use a seed store"
        );
    }
    closed.cancelled().await;
}

async fn read(place: &Place, inbox: &Inbox) {
    match place.open().read_certificates().await {
        Ok(objects) => {
            let count: usize = objects.iter().map(|object| inbox.restore(object)).sum();
            if count > 0 {
                info!("read {count} certificates from a store");
            }
        }
        Err(error) => debug!("cannot read certificates: {error}"),
    }
}

/// Writes the certificates to one store after each change, and reads those of other balancers now and then.
async fn keep(place: Place, me: NodeName, inbox: Inbox, mut documents: watch::Receiver<Arc<Documents>>) {
    // The digest of the last object: all certificates together take memory.
    let mut written = None;
    let mut read_at = Instant::now() + READ_INTERVAL;
    loop {
        documents.get_and_update();
        let retry_at = match write(&place, &me, &inbox, &mut written).await {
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
        if Instant::now() >= read_at {
            read(&place, &inbox).await;
            read_at = Instant::now() + READ_INTERVAL;
        }
    }
}

/// Writes all certificates, unless the place has them. `written` is the digest of its certificates.
async fn write(
    place: &Place,
    me: &NodeName,
    inbox: &Inbox,
    written: &mut Option<DocumentDigest>,
) -> Result<(), SeedError> {
    let digest = Some(inbox.digest());
    if digest != *written && !inbox.is_empty() {
        place.open().write_certificates(me, inbox.object()).await?;
        *written = digest;
    }
    Ok(())
}
