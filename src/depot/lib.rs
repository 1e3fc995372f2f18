//! A balancer's depot: keeps the releases of all sites, and brings them to the machines.
//!
//! [`scrimp_release::rollout::Balancer`] decides. Each task here changes its `state` under one lock, and wakes the
//! `driver`, which takes the next step. Only the driver saves, and others see only what it has saved.
//!
//! | module | job |
//! |---|---|
//! | `commands` | `scrimp publish` and `scrimp rollback` |
//! | `deployers` | a change of the list of deployers |
//! | `clients`, `slots` | the connections of appliers and other balancers, and their limits |
//! | `copies`, `peers`, [`stores`] | bring records and parcels to the other balancers and the seed stores, and recover what this one lacks |
//! | `transfer` | messages and parcels on a connection |
//! | `facts`, `contents`, [`archive`] | what the site file and the variables of a release mean for a rollout |
//! | `disk`, [`parcels`] | the files |
//!
//! The depot ends when its future is dropped, as in an upgrade. For the machines that is a crash: they connect to the
//! new process, and leave an unfinished rollout. The new process reads the files only when the old one has let go.

pub mod archive;
mod clients;
mod commands;
mod contents;
mod copies;
mod deployers;
mod disk;
mod driver;
mod facts;
pub mod parcels;
mod peers;
mod slots;
mod state;
pub mod stores;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use scrimp_gossip::Gossip;
use scrimp_model::Failure;
use scrimp_release::digest::Digest;
use scrimp_release::rollout::Machine;
use scrimp_release::wire::Holdings;
use scrimp_replication::store::Locations;
use scrimp_report::UseReport;
use scrimp_report::releases::DepotHandle;
use scrimp_sys::watch::Watched as _;
pub use scrimp_trust::FILE as DEPLOYERS_FILE;
use scrimp_trust::Trust;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use self::contents::Contents;
use self::disk::{Disk, Saved};
use self::parcels::{Parcel, Parcels};
pub use self::state::is_too_old;
use self::state::{State, Trouble};
use self::stores::{Found, Stores};

/// Capacity of the channel for commands.
const REQUESTS_MAX: usize = 16;

/// What a depot needs from its node.
#[derive(Debug)]
pub struct Inputs {
    /// The members, the keys and the connections.
    pub gossip: Arc<Gossip>,
    /// The state directory and the seed stores. The depot creates its own directory there at the first write.
    pub locations: Locations,
    /// The path [`DEPLOYERS_FILE`], except in tests.
    pub deployers_file: PathBuf,
    /// The internal applications that nodes use.
    pub uses: watch::Receiver<Arc<Vec<UseReport>>>,
}

/// What the tasks of a depot share.
struct Depot {
    gossip: Arc<Gossip>,
    deployers_file: PathBuf,
    uses: watch::Receiver<Arc<Vec<UseReport>>>,
    parcels: Parcels,
    stores: Stores,
    state: Mutex<State>,
    /// Wakes the driver.
    changed: Notify,
    /// The records and the lists of deployers that are durable.
    saved: watch::Sender<Arc<Saved>>,
    /// The parcels that this balancer lacks, each with the machines that offer it.
    missing: watch::Sender<BTreeMap<Digest, Vec<Machine>>>,
}

/// Returns the channels of a depot, and the future that runs it. That needs a thread which serves no visitors.
pub fn start(inputs: Inputs) -> (DepotHandle, impl Future<Output = ()> + Send + use<>) {
    let (requests, requests_rx) = mpsc::channel(REQUESTS_MAX);
    let (report_tx, report) = watch::channel(Arc::default());

    let run = async move {
        let (disk, saved) = Disk::open(directory_of(&inputs.locations)).await;
        let (found, found_rx) = mpsc::channel(1);
        let depot = Arc::new(Depot::new(inputs, saved, found));
        depot.read_deployers().await;
        // An invitation must not lack the deployers while the parcels are read.
        depot.announce_anchor();
        depot.load_parcels().await;
        depot.publish();

        tokio::join!(
            driver::run(&depot, disk, report_tx),
            clients::serve(&depot),
            commands::serve(&depot, requests_rx),
            peers::follow(&depot),
            depot.stores.run(),
            copies::follow_stores(&depot, found_rx),
            copies::follow_damage(&depot),
            copies::recover(&depot),
            copies::prune(&depot),
        );
    };
    (DepotHandle { requests, report }, run)
}

fn directory_of(locations: &Locations) -> PathBuf {
    locations.state.file("releases").path().to_owned()
}

impl Depot {
    fn new(
        Inputs { gossip, locations, deployers_file, uses }: Inputs,
        saved: Saved,
        found: mpsc::Sender<Found>,
    ) -> Self {
        let parcels = Parcels::new(directory_of(&locations).join("parcels"));
        Self {
            state: Mutex::new(State::new(&gossip.credentials.get(), &saved)),
            stores: Stores::new(locations, gossip.credentials.subscribe(), parcels.clone(), found),
            parcels,
            changed: Notify::new(),
            saved: watch::Sender::new(Arc::new(saved)),
            missing: watch::Sender::default(),
            gossip,
            deployers_file,
            uses,
        }
    }

    /// Changes the state, and makes the driver take a step.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_one();
        result
    }

    /// Like [`Depot::update`], but waits until the change is durable.
    async fn save<T>(&self, change: impl FnOnce(&mut State) -> T) -> Result<T, Failure> {
        let (done, saved) = oneshot::channel();
        let result = self.update(|state| {
            state.waiters.push(done);
            change(state)
        });
        saved.await.unwrap_or_else(|_| Err("the balancer is stopping".into())).map(|()| result)
    }

    /// Takes the newer records and lists from a source that has the cluster key, and waits until they are durable.
    async fn merge(&self, holdings: &Holdings) -> Result<(), Failure> {
        self.save(|state| state.merge(holdings)).await
    }

    /// Offers all that is saved to the seed stores, and the newest list of deployers to new machines.
    fn publish(&self) {
        self.stores.publish(self.saved.get().holdings());
        self.announce_anchor();
    }

    fn announce_anchor(&self) {
        let anchor = self.state.lock().chain.as_ref().map(|chain| chain.anchor().0);
        self.gossip.inviter.set_anchor(anchor);
    }

    /// Reads the machine's file of deployers, which `scrimp init` or `scrimp join` can write at any time.
    async fn read_deployers(&self) {
        let path = self.deployers_file.clone();
        let trust = blocking(move || Trust::read(&path)).await;

        self.update(|state| {
            state.set_trouble(Trouble::DeployersFile, trust.as_ref().err().cloned());
            if let Ok(Some(trust)) = trust {
                state.trust(trust);
            }
        });
    }

    /// Makes the parcels on the disk count.
    async fn load_parcels(&self) {
        let parcels = self.parcels.clone();
        for digest in blocking(move || parcels.list()).await {
            if self.admit(digest, None).await.is_err() {
                self.check_parcel(digest).await;
            }
        }
    }

    /// Makes a parcel in the directory count. Without `verified`, it may have to be verified again.
    ///
    /// # Errors
    /// If its content is not valid. It counts anyway, because a balancer of a later version may understand it.
    async fn admit(&self, digest: Digest, verified: Option<Parcel>) -> Result<(), Failure> {
        let (parcels, chain) = (self.parcels.clone(), self.state.lock().chain.clone());
        let contents = blocking(move || Contents::read(&parcels, digest, verified, chain.as_deref())).await;

        let result = contents.as_ref().map(drop).map_err(Failure::clone);
        self.update(|state| state.contents.insert(digest, contents.unwrap_or(Contents::Opaque)));
        result
    }
}

/// Runs `work` on a thread that may wait for the disk.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops this future too.
        Err(Err(_)) => std::future::pending().await,
    }
}
