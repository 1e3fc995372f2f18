//! Stores the automatic certificates in the state directory and in the seed stores. So they survive a restart of all
//! balancers, and a balancer on a new machine has them at once. Private keys are never stored.
//!
//! If the cluster returns to an earlier CA, the stored certificates of that CA are used again unless they have expired.

use std::sync::Arc;
use std::time::Duration;

use scrimp_model::backoff::Backoff;
use scrimp_model::document::DocumentDigest;
use scrimp_replication::store::{Document, FirstRead, Locations, StoreStates, Update, keep};
use scrimp_report::problem::{Alerting, Kind};
use scrimp_seed::Collection;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::Inbox;
use crate::chains::Chains;

/// Timeout for the first read of the stores. After it, the balancer orders the certificates that it does not have.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before changed certificates are written to a store, so that a burst of changes causes only one write.
const WRITE_DELAY: Duration = Duration::from_secs(1);

/// Loads the stored certificates, and then lets the ACME client start ordering. From then on, writes each change to the
/// state directory and the seed stores. Never returns.
pub async fn run(locations: Locations, inbox: Inbox) {
    let states = StoreStates::default();
    let mut tasks = JoinSet::new();
    let local = locations.in_state_directory(Collection::Certificates);
    for store in locations.in_seed_stores(Collection::Certificates).chain([local]) {
        let document = Certificates { inbox: inbox.clone(), chains: inbox.chains.subscribe(), keys: inbox.key_tags() };
        tasks.spawn(keep(document, store, &states));
    }

    let mut states = states.subscribe();
    let all_read = states.wait_for(|states| states.iter().all(|state| state.first_read != FirstRead::Pending));
    // Let the ACME client order certificates after a timeout even if a store has not been read yet: a slow store must
    // not delay the first certificate for long.
    let _ = timeout(LOAD_TIMEOUT, all_read).await;
    inbox.start_orders();

    tasks.join_all().await;
}

/// The ACME certificates, as a `Document` that is kept in sync with one store: the state directory or a seed store.
struct Certificates {
    inbox: Inbox,
    chains: watch::Receiver<Arc<Chains>>,
    /// The fingerprint of the cluster keys at the last change, to detect new keys.
    keys: String,
}

impl Document for Certificates {
    const NAME: &'static str = "the certificates";
    const NOT_STORED: Kind = Kind::new("certificates-not-stored", Alerting::Never);
    const UNREADABLE: Kind = Kind::new("certificates-unreadable", Alerting::Local("stored certificates"));
    const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
    const RETRY_WRITE: Update = Update::WriteOnly;
    type Version = Option<DocumentDigest>;

    fn version(&self) -> Self::Version {
        (!self.inbox.is_empty()).then(|| self.chains.get().digest())
    }

    fn merge(&mut self, object: &[u8]) -> Result<(), String> {
        let count = self.inbox.restore(object)?;
        if count > 0 {
            info!("read {count} certificates from a store");
        }
        Ok(())
    }

    fn encode(&self) -> Option<Vec<u8>> {
        (!self.inbox.is_empty()).then(|| self.inbox.to_json())
    }

    /// Waits for a change. The store is read again only if the cluster keys have changed, because new keys may verify
    /// more certificates. Other changes skip the read, which verifies each certificate and so is costly.
    async fn changed(&mut self) -> Update {
        let _ = self.chains.changed().await;
        sleep(WRITE_DELAY).await;
        self.chains.mark_unchanged();

        let former = std::mem::replace(&mut self.keys, self.inbox.key_tags());
        if former == self.keys { Update::WriteOnly } else { Update::ReadFirst }
    }
}
