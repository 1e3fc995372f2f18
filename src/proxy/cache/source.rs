//! Tracks whether the cached responses of each backend are still valid.

use std::sync::Arc;

use parking_lot::Mutex;
use scrimp_model::app::AppSettings;
use scrimp_model::pass::{Credentials, Removals};
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::{Origin, Validity};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

/// The channels that tell whose cached responses must be purged, even if that machine has long left the cluster.
///
/// The cache reads them directly instead of waiting for new pools. So a removal has taken effect when this balancer
/// confirms it, and it also reaches the old process of an upgrade, which gets no new pools.
#[derive(Debug, Clone)]
pub struct Revocations {
    /// The list of removed backends.
    pub removals: watch::Receiver<Arc<Removals>>,
    /// The credentials of this balancer, with its cluster keys.
    pub credentials: watch::Receiver<Arc<Credentials>>,
}

impl Revocations {
    /// For tests: returns channels that never revoke anything.
    #[doc(hidden)]
    #[must_use]
    pub fn none() -> Self {
        let name = "lb".parse().expect("a valid name");
        let credentials = Credentials::self_issued(&[], &name, ([127, 0, 0, 1], 0).into());
        Self { removals: watch::channel(Arc::default()).1, credentials: watch::channel(Arc::new(credentials)).1 }
    }

    /// Whether the key of `backend` is no longer trusted.
    pub(super) fn covers(&self, backend: &Backend) -> bool {
        let is_removed = backend.pass.as_ref().is_some_and(|pass| self.removals.get().revokes(pass));
        is_removed || backend.load.revoked.is_cancelled()
    }

    /// Whether a channel may have changed since the last call.
    fn take_change(&mut self) -> bool {
        // A closed channel does not tell whether its last value was seen, so it counts as changed.
        let has_changed = self.removals.has_changed().unwrap_or(true) || self.credentials.has_changed().unwrap_or(true);
        if has_changed {
            self.removals.mark_unchanged();
            self.credentials.mark_unchanged();
        }
        has_changed
    }
}

/// A backend from which cached responses came. All its responses point to this one value, so a single update marks them
/// all as stale or purged.
#[derive(Debug)]
pub(crate) struct Source {
    pub(super) origin: Origin,
    /// The credentials that this balancer had at the time of the first response.
    credentials: Arc<Credentials>,
    state: Mutex<(Validity, Revocations)>,
    /// Keeps [`Origin::settings`] alive while the responses are current, to compare them with each new offer.
    current_settings: Mutex<Option<Arc<AppSettings>>>,
}

impl Source {
    pub(super) fn new(origin: Origin, validity: Validity, mut revocations: Revocations) -> Self {
        let credentials = revocations.credentials.get();
        revocations.removals.mark_changed();
        let current_settings = if validity == Validity::Current { origin.settings() } else { None };
        Self {
            origin,
            credentials,
            state: Mutex::new((validity, revocations)),
            current_settings: current_settings.into(),
        }
    }

    /// Returns whether the backend's cached responses are current, stale or purged. That only ever gets worse.
    pub(super) fn validity(&self) -> Validity {
        let (validity, revocations) = &mut *self.state.lock();
        if revocations.take_change() && self.is_revoked(revocations) {
            *validity = Validity::Purged;
        }
        *validity
    }

    /// Lowers the validity to `new`, unless it is worse already.
    pub(super) fn degrade(&self, new: Validity) {
        let (validity, _) = &mut *self.state.lock();
        *validity = new.max(*validity);

        if *validity != Validity::Current {
            *self.current_settings.lock() = None;
        }
    }

    fn is_revoked(&self, revocations: &Revocations) -> bool {
        // A cluster key is deleted to lock out a thief. That thief may have made this response under any name.
        let current = revocations.credentials.get();
        let has_lost_key = self.credentials.cluster_keys.iter().any(|key| !current.cluster_keys.contains(key));
        has_lost_key || revocations.covers(&self.origin.backend)
    }
}
