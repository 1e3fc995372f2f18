//! Makes the chunks in a store match the records: uploads what it lacks, and removes what nobody needs.
//!
//! Balancers do not coordinate that. So a parcel is removed only if all of this holds:
//!
//! - No record needs it under a current cluster key, after those in the store are merged. A balancer that is cut off,
//!   or restored from a backup, therefore removes nothing that the others need.
//! - None of its chunks was written for a day. Until then, it may belong to a rollout at another balancer.
//! - If it is under another cluster key: all parcels are stored under the current keys, and no object in `releases/`
//!   needs that key. The other key may be the newer one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::key::{ClusterKey, KeyId};
use scrimp_release::digest::Digest;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_seed::{Chunk, SeedStore, SeedUrl};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::sleep;

use super::cipher::{FileId, file_id, key_of};
use super::transfer::Transfer;
use super::{Stores, document};

/// The interval between two sweeps while nothing changes.
const INTERVAL: Duration = Duration::from_hours(12);

/// The time for which a parcel without a record stays after its last write.
const PRUNE_DELAY: Duration = Duration::from_hours(24);

/// The backoff after a failed sweep.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_mins(30));

/// The interval at which the disk is checked for a parcel that a sweep has missed there.
const ARRIVAL_INTERVAL: Duration = Duration::from_secs(5);

/// The problem that a store may lack a parcel.
const NOT_STORED: Kind =
    Kind::new("release-files-not-stored", Alerting::Local("stored releases")).shown_after(Duration::from_secs(10));

/// The problem of each store, by its URL.
type Problems = watch::Sender<BTreeMap<String, Problem>>;

/// The chunks of each file in a store.
type Files = BTreeMap<FileId, Vec<Chunk>>;

/// What a sweep has left to do.
#[derive(Debug, Default)]
pub(super) struct Remainder {
    /// The recorded parcels that this balancer lacks, and so could not check.
    absent: Vec<Digest>,
    /// Whether the store has one of them only under a cluster key that is not the one in use.
    pub(super) needs_old_key: bool,
}

/// Whether a chunk is young enough to outlast a rollout that begins now.
pub(super) fn is_fresh(chunk: &Chunk) -> bool {
    age(chunk) < PRUNE_DELAY / 4
}

fn age(chunk: &Chunk) -> Duration {
    chunk.stored_at.elapsed().unwrap_or_default()
}

/// Sweeps a store after each change of the records or the cluster keys, and at an interval. Never completes.
pub(super) async fn run(stores: Stores, url: SeedUrl, problems: Problems) {
    let mut own = stores.0.own.subscribe();
    let mut credentials = stores.0.credentials.clone();
    // A balancer that starts with several keys is in the middle of a rotation.
    let mut swept_keys = Some(stores.keys()).filter(|keys| keys.len() == 1).unwrap_or_default();
    let mut failures = 0_u32;

    loop {
        let keys = stores.keys();
        if keys.iter().any(|key| !swept_keys.contains(key)) {
            report(&problems, &url, Some(old_key_is_needed(&url)));
        }

        let has_records = !own.get_and_update().holdings.records.is_empty();
        let result = if has_records { sweep(&stores, &url, &keys).await } else { Ok(Remainder::default()) };

        let (pause, absent) = match result {
            Ok(Remainder { absent, needs_old_key }) => {
                (swept_keys, failures) = (keys, 0);
                report(&problems, &url, needs_old_key.then(|| old_key_is_needed(&url)));
                (INTERVAL, absent)
            }
            Err(failure) => {
                report(&problems, &url, Some(failure.context(format!("cannot update the releases in {url}"))));
                failures = failures.saturating_add(1);
                (RETRY.delay(failures - 1), Vec::new())
            }
        };

        tokio::select! {
            _ = own.changed() => {}
            Ok(()) = credentials.changed() => {}
            () = wait_for_arrival(&stores, &absent), if !absent.is_empty() => {}
            () = sleep(pause) => {}
        }
    }
}

fn old_key_is_needed(url: &SeedUrl) -> Failure {
    let text = format!("{url} does not have all releases under the new cluster key yet");
    Failure::new(text, "keep the old key until this problem ends")
}

fn report(problems: &Problems, url: &SeedUrl, failure: Option<Failure>) {
    let url = url.to_string();
    problems.send_modify(|problems| {
        problems.remove(&url);
        problems.extend(failure.map(|failure| (url.clone(), Problem::new(&url, failure))));
        NOT_STORED.set(problems.values().cloned());
    });
}

async fn wait_for_arrival(stores: &Stores, absent: &[Digest]) {
    loop {
        sleep(ARRIVAL_INTERVAL).await;
        if absent.iter().any(|parcel| stores.0.parcels.has(*parcel)) {
            return;
        }
    }
}

/// Sweeps a store once.
pub(super) async fn sweep(stores: &Stores, url: &SeedUrl, keys: &[ClusterKey]) -> Result<Remainder, Failure> {
    let store = stores.open(url);
    let mut files = Files::new();
    for chunk in store.list_chunks(&[]).await.map_err(|error| error.failure)? {
        files.entry(chunk.name.file).or_default().push(chunk);
    }

    let (here, absent): (Vec<_>, Vec<_>) =
        stores.recorded().into_iter().partition(|parcel| stores.0.parcels.has(*parcel));
    for parcel in &here {
        for key in keys {
            let transfer = Transfer::new(stores, &store, key, *parcel);
            transfer.upload(files.get(&transfer.file).map_or(&[], Vec::as_slice)).await?;
        }
    }

    let needs_old_key = absent.iter().any(|parcel| {
        let chunks_under = |key| files.get(&file_id(key, stores.cluster(), *parcel));
        keys.iter().position(|key| chunks_under(key).is_some_and(|chunks| has_head(chunks))) > Some(0)
    });

    let needed = needed(stores, keys);
    files.retain(|file, chunks| !needed.contains(file) && is_old(chunks));
    if !files.is_empty() {
        prune(stores, &store, keys, files.into_keys().collect(), &here.into_iter().collect()).await?;
    }
    Ok(Remainder { absent, needs_old_key })
}

/// Removes those of the `candidates` that meet the conditions at the top of this file. The parcels in `stored` are in
/// the store under all `keys`.
async fn prune(
    stores: &Stores,
    store: &SeedStore,
    keys: &[ClusterKey],
    candidates: Vec<FileId>,
    stored: &BTreeSet<Digest>,
) -> Result<(), Failure> {
    let contents = document::read(store, keys, stores.cluster()).await?;
    // Without a readable record in the store, nothing shows that this balancer's records are the newest.
    if contents.has_unreadable || contents.copies.is_empty() {
        return Ok(());
    }
    stores.merge(contents.copies).await?;

    let own_keys: Vec<KeyId> = keys.iter().map(ClusterKey::id).collect();
    let is_all_stored = stores.recorded().is_subset(stored);
    let is_retired = |key: &KeyId| is_all_stored && !contents.foreign_keys.contains(key);

    for file in candidates.into_iter().filter(|file| own_keys.contains(&key_of(*file)) || is_retired(&key_of(*file))) {
        // The first listing can be hours old, and a rollout may have written the parcel again since.
        let mut chunks = store.list_chunks(&file).await.map_err(|error| error.failure)?;
        if stores.keys() != keys || needed(stores, keys).contains(&file) || !is_old(&chunks) {
            continue;
        }

        // Remove the head first, so that no download begins.
        chunks.sort_by_key(|chunk| chunk.name);
        for chunk in chunks {
            store.remove_chunk(chunk.name).await.map_err(|error| error.failure)?;
        }
    }
    Ok(())
}

/// Returns the files that the records need under these keys.
fn needed(stores: &Stores, keys: &[ClusterKey]) -> BTreeSet<FileId> {
    let files = |parcel| keys.iter().map(move |key| file_id(key, stores.cluster(), parcel));
    stores.recorded().into_iter().flat_map(files).collect()
}

fn has_head(chunks: &[Chunk]) -> bool {
    chunks.iter().any(|chunk| chunk.name.index == 0)
}

fn is_old(chunks: &[Chunk]) -> bool {
    chunks.iter().all(|chunk| age(chunk) >= PRUNE_DELAY)
}
