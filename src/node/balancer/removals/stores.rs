//! Keeps the removals in the state directory and in the seed stores, so that they outlive all balancers.
//!
//! Others may write to a seed store, so its objects carry proofs. The state directory belongs to this node. Its file needs
//! no proof. It also keeps the lists of deleted keys, in case the key file was only wrong for a moment.

use std::sync::Arc;
use std::time::Duration;

use scrimp_model::backoff::Backoff;
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_model::pass::Removals;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_seed::{Collection, SeedError, SeedStore, SeedUrl, StoredRemovals};
use scrimp_sys::state_file::{StateDirectory, StateFile};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Ledger;
use crate::Node;

/// Interval at which a copy is compared with the removals, and written again if it is gone.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum number of names in the list of a deleted key that the state directory keeps. A longer one is the work of a thief.
const FORMER_NAMES_MAX: usize = 4096;
/// The pauses after failures.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));

/// There are removals, and the state directory or a seed store does not take them.
const NOT_STORED: Kind = Kind::new("removals-not-stored", Alerting::Local("removals"));

/// The state of one place that keeps the removals.
#[derive(Debug, Clone, Default)]
pub(super) struct Place {
    /// Its path or URL.
    pub(super) name: String,
    /// Whether a read has succeeded. For the state directory: whether it had a copy at the start.
    pub(super) was_read: bool,
    /// The removals of the last attempt to update it. `None` before the first attempt has ended.
    tried: Option<Arc<Removals>>,
    /// Why that attempt has failed.
    pub(super) error: Option<String>,
}

impl Place {
    /// Whether an attempt to store `removals` has ended, with or without an error.
    pub(super) fn has_tried(&self, removals: &Removals) -> bool {
        self.tried.as_ref().is_some_and(|tried| tried.covers(removals))
    }
}

/// The states of all places: first the state directory, then the seed stores.
pub(super) type Places = watch::Sender<Vec<Place>>;

fn file(state: &StateDirectory) -> StateFile {
    state.file("removals")
}

/// Reads the copy in the state directory. Returns `None` if it is missing or damaged.
pub(crate) fn saved(state: &StateDirectory) -> Option<Removals> {
    StoredRemovals::from_json(file(state).read().as_bytes()).map(StoredRemovals::unproven)
}

/// Starts a task for each place.
pub(super) fn start(node: &mut Node, ledger: &Ledger) -> Places {
    let (state, cluster) = (node.config.state.clone(), node.config.cluster.name.clone());
    let urls = node.config.cluster.seed_urls().filter_map(|url| url.parse().ok());
    let urls: Vec<SeedUrl> = urls.filter(|url| SeedStore::open(url, &cluster).keeps_objects()).collect();
    let name = state.path.display().to_string();
    let local = Place { name, was_read: saved(&state).is_some(), ..Place::default() };
    let remote = urls.iter().map(|url| Place { name: url.to_string(), ..Place::default() });
    let places = Places::new([local].into_iter().chain(remote).collect());
    let keeper = |index| Keeper { index, places: places.clone(), ledger: ledger.clone() };
    node.spawn_until_closed(keeper(0).keep_file(state));
    for (at, url) in urls.into_iter().enumerate() {
        let store = Store { url, cluster: cluster.clone(), me: node.config.node.name.clone() };
        node.spawn_until_closed(keeper(at + 1).keep_store(store));
    }
    places
}

/// A seed store. Each use opens it again, because the client of an S3 store takes memory.
struct Store {
    url: SeedUrl,
    cluster: ClusterName,
    me: NodeName,
}

/// Keeps one place up to date.
struct Keeper {
    /// The position of its place in `places`.
    index: usize,
    places: Places,
    ledger: Ledger,
}

impl Keeper {
    async fn keep_file(self, state: StateDirectory) {
        // A file ends the wait at the next start. So none is created before this wait has ended.
        if saved(&state).is_none() {
            self.ledger.wait_until_known().await;
        }
        let (mut changes, mut failures) = (self.ledger.removals.subscribe(), 0);
        loop {
            let removals = changes.get_and_update();
            let error = save(&state, &self.ledger.cluster, &removals).await.err();
            let pause = self.finish(removals, error, &mut failures);
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep(pause) => {}
            }
        }
    }

    async fn keep_store(self, store: Store) {
        let mut credentials = self.ledger.credentials.clone();
        let (mut changes, mut failures) = (self.ledger.removals.subscribe(), 0);
        loop {
            let removals = changes.get_and_update();
            credentials.mark_unchanged();
            let error = self.synchronize(&store).await.err();
            let pause = self.finish(removals, error.map(|error| error.to_string()), &mut failures);
            tokio::select! {
                Ok(()) = changes.changed() => {}
                Ok(()) = credentials.changed() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Merges the objects of a store. Then writes the result, unless the store has it.
    async fn synchronize(&self, Store { url, cluster, me }: &Store) -> Result<(), SeedError> {
        let store = SeedStore::open(url, cluster);
        let objects = store.read_collection(Collection::Removals).await?;
        objects.iter().filter_map(|object| self.ledger.decode(object)).for_each(|proven| self.ledger.merge(&proven));
        self.places.send_modify(|places| places[self.index].was_read = true);
        let removals = self.ledger.removals.get();
        let json = self.ledger.encode(&removals);
        if removals.is_empty() || objects.contains(&json) {
            return Ok(());
        }
        store.write_to(Collection::Removals, me, json).await
    }

    /// Reports an attempt to store `removals`, and returns the pause until the next one.
    fn finish(&self, removals: Arc<Removals>, error: Option<String>, failures: &mut u32) -> Duration {
        *failures = if error.is_some() { failures.saturating_add(1) } else { 0 };
        self.places
            .send_modify(|places| (places[self.index].tried, places[self.index].error) = (Some(removals), error));
        NOT_STORED.set(self.places.get().iter().filter_map(|Place { name, tried, error, .. }| {
            tried.as_ref().filter(|tried| !tried.is_empty())?;
            Some(Problem::new(name, format!("cannot keep the list of removed backends in {name}: {}", error.as_ref()?)))
        }));
        failures.checked_sub(1).map_or(CHECK_INTERVAL, |retries| RETRY.delay(retries))
    }
}

/// Writes the file, unless it has these removals.
async fn save(state: &StateDirectory, cluster: &ClusterName, removals: &Removals) -> Result<(), String> {
    let former = saved(state).unwrap_or_default();
    let mut all =
        former.only(|key| former.lists().any(|(other, names)| other == key && names.len() <= FORMER_NAMES_MAX));
    all.merge(removals);
    let (file, json) = (file(state), StoredRemovals::new(&all, cluster, &[]).to_json());
    let written = spawn_blocking(move || if file.read() == json { Ok(()) } else { file.write_durably(&json) }).await;
    let written = written.unwrap_or_else(|error| Err(error.into()));
    written.map_err(|error| format!("{error}; let scrimp write there, or set STATE_DIRECTORY"))
}
