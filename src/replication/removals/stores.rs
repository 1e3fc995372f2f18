//! Keeps the list of removed backends in the state directory and in the seed stores, so that it survives the loss of
//! all balancers.
//!
//! An attacker may be able to write to a seed store, so the copies there are authenticated with HMACs. The state
//! directory belongs to this node, so its file needs none. Each cluster key has its own list, and that file also keeps
//! the lists of deleted keys, in case a key was only missing from the key file by mistake.

use std::sync::Arc;
use std::time::Duration;

use scrimp_model::backoff::Backoff;
use scrimp_model::pass::{Credentials, Removals};
use scrimp_report::problem::{Alerting, Kind};
use scrimp_seed::{Collection, StoredRemovals};
use scrimp_sys::state_file::{StateDirectory, StateFile, Stored};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::Ledger;
use crate::store::{Document, Locations, Store, StoreState, StoreStates, Update, keep};

/// Each cluster key has its own list of removed backends, which the state directory keeps even after the key is
/// deleted. This is the maximum length of such a leftover list. A longer one is dropped, because only a stolen key
/// would produce it.
const FORMER_NAMES_MAX: usize = 4096;

/// The state of each place that stores the list of removed backends: first the state directory, then the seed stores.
pub(super) type Stores = StoreStates<Arc<Removals>>;

impl StoreState<Arc<Removals>> {
    /// Whether an attempt to write this list of removed backends to the store has finished, with or without an error.
    pub(super) fn has_tried(&self, removals: &Removals) -> bool {
        self.tried.as_ref().is_some_and(|tried| tried.covers(removals))
    }
}

pub(super) fn file(state: &StateDirectory) -> StateFile {
    state.file("removals")
}

pub(super) fn parse(text: &str) -> Result<Removals, String> {
    StoredRemovals::from_json(text.as_bytes()).map(StoredRemovals::unproven)
}

/// Reads the list of removed backends from the state directory.
pub(super) fn saved(state: &StateDirectory) -> Stored<Removals> {
    file(state).load(parse)
}

/// Starts the tasks that keep the list of removed backends in the state directory and in each seed store.
pub(super) fn start(tasks: &mut JoinSet<()>, locations: &Locations, ledger: &Ledger) -> Stores {
    let stores = Stores::default();
    let document = |form| List {
        ledger: ledger.clone(),
        changes: ledger.removals.subscribe(),
        credentials: ledger.credentials.clone(),
        form,
    };

    let local = document(Form::Local { former: Removals::default() });
    let keep_file = keep(local, Store::File(file(&locations.state)), &stores);
    let has_copy = saved(&locations.state).content().is_some();
    let waiting = ledger.clone();
    tasks.spawn(async move {
        // Create the file only after the list of removed backends has been loaded. Otherwise the next start would take
        // the incomplete file for the real list, and might send requests to removed backends.
        if !has_copy {
            waiting.wait_until_known().await;
        }
        keep_file.await;
    });

    for store in locations.in_seed_stores(Collection::Removals) {
        tasks.spawn(keep(document(Form::Proven), store, &stores));
    }
    stores
}

/// The list of removed backends, as a document in one store (the state directory or a seed store).
struct List {
    ledger: Ledger,
    changes: watch::Receiver<Arc<Removals>>,
    credentials: watch::Receiver<Arc<Credentials>>,
    form: Form,
}

/// The format in which a store keeps the list of removed backends.
enum Form {
    /// For a seed store: one list of removed backends for each current cluster key, authenticated with an HMAC.
    Proven,
    /// For the state directory: the lists of removed backends without HMACs. `former` is the file's earlier content,
    /// which each write preserves.
    Local { former: Removals },
}

impl Document for List {
    const NAME: &'static str = "the list of removed backends";
    const NOT_STORED: Kind = Kind::new("removals-not-stored", Alerting::Local("removals"));
    const UNREADABLE: Kind = Kind::new("removals-unreadable", Alerting::Local("stored removals"));
    const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
    const RETRY_WRITE: Update = Update::ReadFirst;
    type Version = Arc<Removals>;

    fn version(&self) -> Arc<Removals> {
        self.ledger.removals.get()
    }

    fn merge(&mut self, object: &[u8]) -> Result<(), String> {
        match &mut self.form {
            Form::Proven => self.ledger.merge(&self.ledger.decode(object)?),
            Form::Local { former } => {
                let saved = StoredRemovals::from_json(object)?.unproven();
                let is_short =
                    |key| saved.lists().any(|(other, names)| other == key && names.len() <= FORMER_NAMES_MAX);
                *former = saved.only(is_short);
            }
        }
        Ok(())
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let removals = self.version();
        match &self.form {
            Form::Proven => (!removals.is_empty()).then(|| self.ledger.encode(&removals)),
            // Write the state file even if no backend was removed. At the next start, its existence shows that this
            // balancer has loaded the list of removed backends before.
            Form::Local { former } => {
                let mut merged = former.clone();
                merged.merge(&removals);
                Some(StoredRemovals::new(&merged, &self.ledger.cluster, &[]).to_json().into_bytes())
            }
        }
    }

    /// Waits until the list of removed backends or the credentials change. Always requests that the store be read
    /// before it is written: a new balancer reads only the newest objects in the store, so each object must include the
    /// removed backends of the older ones.
    async fn changed(&mut self) -> Update {
        tokio::select! {
            _ = self.changes.changed() => {}
            Ok(()) = self.credentials.changed() => {}
        }
        Update::ReadFirst
    }
}
