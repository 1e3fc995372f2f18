//! Decides where the copies of releases go, where missing ones come from, and when they are deleted.
//!
//! The places that keep copies are the other balancers and the seed stores.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all, try_join_all};
use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::name::SiteName;
use scrimp_release::digest::Digest;
use scrimp_release::rollout::{Machine, Record, Sealed};
use scrimp_release::signed::Chain;
use scrimp_sys::watch::Watched as _;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::disk::Saved;
use crate::parcels::ParcelError;
use crate::state::Trouble;
use crate::stores::Found;
use crate::{Depot, blocking, peers};

/// Longest time that a command waits for the start of the balancer.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest time that a command waits for the records of the others.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The delays between the attempts to recover parcels.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(300));

/// Number of failed attempts after which a missing parcel of a current release is a problem. They take two minutes.
const QUIET_ATTEMPTS: u32 = 8;

/// Time between two searches for files that are no longer needed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1800);

/// The pause after the check of a parcel, as a multiple of its time. So no machine can keep the disk busy with checks.
const CHECK_PAUSE_FACTOR: u32 = 5;

/// Time after which a check that has not ended may begin again.
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);

/// Asks for the newest records and lists, before a command. A place that does not respond only delays it.
pub(crate) async fn catch_up(depot: &Depot) {
    // The list of removed backends is known once the balancer has looked for the other balancers and the stores.
    let is_started = join(depot.gossip.tunnels.wait_until_removals_known(), depot.stores.wait_until_tried());
    let _ = timeout(START_TIMEOUT, is_started).await;

    let (peers, saved) = (peers::of(&depot.gossip.roster.get()), depot.saved.get());
    let exchanges = peers.keys().map(|peer| peers::exchange(depot, peer, saved.holdings()));
    let _ = timeout(CATCH_UP_TIMEOUT, join_all(exchanges)).await;
}

/// Brings these parcels, the saved records and the lists to each place. The error names the place and the fix.
pub(crate) async fn share(depot: &Depot, parcels: &[Digest]) -> Result<(), Failure> {
    let peers = peers::of(&depot.gossip.roster.get());
    let to_peers = try_join_all(peers.keys().map(|peer| peers::share(depot, peer, parcels)));

    // A failure of one kind of place must not keep a committed record from the other.
    let (of_peers, of_stores) = join(to_peers, depot.stores.share(parcels)).await;
    of_peers.and(of_stores)
}

/// Merges what is found in the seed stores.
pub(crate) async fn follow_stores(depot: &Depot, mut found: mpsc::Receiver<Found>) {
    while let Some(Found { copies, merged }) = found.recv().await {
        if depot.save(|state| copies.iter().for_each(|holdings| state.merge(holdings))).await.is_ok() {
            let _ = merged.send(());
        }
    }
}

/// Replaces the parcels that an upload to a store finds damaged.
pub(crate) async fn follow_damage(depot: &Depot) {
    let mut damaged = depot.stores.damaged();
    loop {
        if let Some(parcel) = damaged.get_and_update() {
            depot.check_parcel(parcel).await;
        }
        let _ = damaged.changed().await;
    }
}

/// Gets a parcel from the first place that has it. The last resort is one of the `holders`, whose copy arrives later.
async fn recover_one(depot: &Depot, parcel: Digest, site: &SiteName, holders: &[Machine]) {
    for peer in peers::of(&depot.gossip.roster.get()).keys() {
        match peers::fetch(depot, peer, parcel, site).await {
            Ok(()) => return,
            Err(error) => debug!("cannot get a release of {site} from {peer}: {error}"),
        }
    }

    if let Some(chain) = depot.saved.get().chain.as_deref() {
        match depot.stores.recover(parcel, chain).await {
            Ok(Some(verified)) => return drop(depot.admit(parcel, Some(verified)).await),
            Ok(None) => {}
            Err(failure) => warn!("{failure}"),
        }
    }

    if !holders.is_empty() {
        let holder = &holders[rand::random_range(..holders.len())];
        let _ = depot.state.lock().sessions.get(holder).map(|session| session.wanted.try_send(parcel));
    }
}

/// Recovers the parcels that the records name and this balancer lacks, those of current releases first.
pub(crate) async fn recover(depot: &Depot) {
    let mut changes = depot.missing.subscribe();
    let mut attempts = 0;

    loop {
        let (missing, saved) = (changes.get_and_update(), depot.saved.get());
        let mut wanted: Vec<_> = missing.keys().filter_map(|parcel| Some((*parcel, owner(&saved, *parcel)?))).collect();
        wanted.sort_by_key(|(parcel, record)| !is_current(record, *parcel));

        let lost = wanted.first().filter(|(parcel, record)| attempts >= QUIET_ATTEMPTS && is_current(record, *parcel));
        let lost = lost.map(|(_, Record { site, .. })| {
            let text = format!("this balancer lacks the current release of {site}, and cannot get it");
            Failure::new(text, format!("check this balancer's free disk space, or deploy {site} again"))
        });
        depot.update(|state| state.set_trouble(Trouble::Missing, lost));

        for (parcel, record) in wanted {
            if !depot.state.lock().contents.contains_key(&parcel) {
                recover_one(depot, parcel, &record.site, &missing[&parcel]).await;
            }
        }

        attempts = tokio::select! {
            Ok(()) = changes.changed() => 0,
            () = sleep(BACKOFF.delay(attempts)), if !missing.is_empty() => attempts.saturating_add(1),
        };
    }
}

fn owner(saved: &Saved, parcel: Digest) -> Option<&Record> {
    saved.records.values().map(Sealed::record).find(|record| record.parcels().any(|own| own == parcel))
}

fn is_current(record: &Record, parcel: Digest) -> bool {
    record.current().is_some_and(|release| release.parcels().any(|own| own == parcel))
}

/// Deletes the parcels that nothing has needed for a while: after each new record, and now and then.
pub(crate) async fn prune(depot: &Arc<Depot>) {
    let mut saved = depot.saved.subscribe();
    loop {
        let _ = timeout(PRUNE_INTERVAL, saved.changed()).await;

        let depot = Arc::clone(depot);
        blocking(move || {
            depot.parcels.remove_leftovers();
            for parcel in depot.parcels.list() {
                depot.discard(parcel, depot.parcels.age(parcel));
            }
        })
        .await;
    }
}

impl Depot {
    /// Verifies a parcel on the disk, unless that was done lately. A damaged one stops counting, and so is recovered.
    pub(crate) async fn check_parcel(&self, parcel: Digest) {
        let began = Instant::now();
        let Some(chain) = self.begin_check(parcel, began) else { return };
        let parcels = self.parcels.clone();
        let damage = blocking(move || {
            let damage = parcels.verify(parcel, &chain).err().filter(ParcelError::is_damage);
            // A file that is only unreadable stays until a copy replaces it, because it may be the last one.
            if matches!(damage, Some(ParcelError::Refused(_))) {
                parcels.remove(parcel);
            }
            damage
        });

        let is_damaged = damage.await.is_some();
        self.state.lock().next_checks.insert(parcel, Instant::now() + began.elapsed() * CHECK_PAUSE_FACTOR);
        if is_damaged {
            let path = self.parcels.directory().join(parcel.to_string());
            warn!("{} is damaged, so this balancer gets another copy. What to do: check that disk", path.display());
            self.update(|state| state.contents.remove(&parcel));
        }
    }

    /// Returns the lists for the check of a parcel, if one is due.
    fn begin_check(&self, parcel: Digest, now: Instant) -> Option<Arc<Chain>> {
        let mut state = self.state.lock();
        state.next_checks.retain(|_, next| *next > now);
        let is_due = state.contents.contains_key(&parcel) && !state.next_checks.contains_key(&parcel);

        let chain = state.chain.clone().filter(|_| is_due)?;
        state.next_checks.insert(parcel, now + CHECK_TIMEOUT);
        Some(chain)
    }

    /// Deletes a parcel that was stored `age` ago, unless it is needed. This blocks.
    pub(crate) fn discard(&self, parcel: Digest, age: Duration) {
        let is_saved = owner(&self.saved.get(), parcel).is_some();

        // An open file keeps its blocks, so the slow part of the deletion comes after the lock.
        let file = self.parcels.open(parcel);
        let mut state = self.state.lock();
        if !is_saved && state.balancer.may_prune(parcel, age) {
            state.contents.remove(&parcel);
            self.parcels.remove(parcel);
        }
        drop(state);
        drop(file);
    }
}
