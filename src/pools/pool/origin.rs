//! Decides whether the cached responses of a backend are still valid. It needs only the pools for that, so a deploy
//! does not have to send a purge message.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use scrimp_model::app::{AppSettings, AppState};
use scrimp_model::name::Release;

use super::{Endpoint, Pools};
use crate::backend::{Backend, BackendHealth};

/// The validity of a backend's cached responses, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Validity {
    /// The backend is still ready, and its settings and status have not changed.
    Current,
    /// The cached responses may be served only as a fallback, while no backend can respond.
    Stale,
    /// The cached responses must be dropped: a deploy has replaced the release that made them, or their backend's
    /// machine was removed from the cluster.
    Purged,
}

/// A snapshot of a backend at the time of a response, to decide later whether the cached response is still valid.
///
/// The cache keeps it for up to a day after the backend's offer ends, outside of any memory budget. So it keeps nothing large, such as rules or
/// domains.
#[derive(Debug)]
pub struct Origin {
    /// The backend that made the response. Its settings have only `compress` and the release.
    pub backend: Arc<Backend>,
    /// See [`Origin::settings`].
    settings: Weak<AppSettings>,
    /// The hashes of the backend's domains.
    sites: Vec<u64>,
    /// The releases that the application's ready backends had when the response was made. There can be several, because
    /// machines may have different names for one release.
    releases: BTreeSet<Option<Release>>,
}

impl Origin {
    /// Records the current state of `backend`, to check later whether its cached responses are still valid. Returns
    /// `None` if the backend is gone, or while a deploy of its application can still be rolled back (`--watch`).
    #[must_use]
    pub fn new(backend: &Arc<Backend>, pools: &Pools) -> Option<Self> {
        let sites = pools.endpoints.get(&backend.key())?.site_hashes().collect();
        let AppSettings { compress, release, .. } = &*backend.settings;
        let reduced = AppSettings { compress: *compress, release: release.clone(), ..AppSettings::default() };

        let mut origin = Self {
            backend: Arc::new(Backend { settings: Arc::new(reduced), ..Backend::clone(backend) }),
            settings: Arc::downgrade(&backend.settings),
            sites,
            releases: BTreeSet::new(),
        };
        origin.releases = origin.ready_peers(pools).map(|peer| peer.settings.release.clone()).collect();

        (!origin.is_watched(pools)).then_some(origin)
    }

    /// Returns all settings of the backend, or `None` if nothing holds them any more. The caller must hold them for as
    /// long as the responses should count as [`Validity::Current`].
    #[must_use]
    pub fn settings(&self) -> Option<Arc<AppSettings>> {
        self.settings.upgrade()
    }

    fn has_settings(&self, settings: &Arc<AppSettings>) -> bool {
        self.settings().is_some_and(|own| own == *settings)
    }

    /// Whether this is the origin of `backend`, with its current key, limits, status and settings.
    #[must_use]
    pub fn is_of(&self, backend: &Backend) -> bool {
        let Backend { load, pass, limits, status, .. } = &*self.backend;
        Arc::ptr_eq(load, &backend.load)
            && *pass == backend.pass
            && *limits == backend.limits
            && *status == backend.status
            && self.has_settings(&backend.settings)
    }

    /// Returns whether the backend's cached responses are still valid, given its current state in `pools`. The caller
    /// keeps the worst result that it has seen.
    #[must_use]
    pub fn validity(&self, pools: &Pools) -> Validity {
        let Backend { node, node_name, settings, status, load, .. } = &*self.backend;
        if load.revoked.is_cancelled() {
            return Validity::Purged;
        }

        if self.is_watched(pools) {
            return Validity::Stale;
        }

        let is_unchanged = |current: &Endpoint| {
            Arc::ptr_eq(&current.load, load)
                && current.node == *node
                && current.status == *status
                && self.has_settings(&current.settings)
        };
        if pools.endpoints.get(&self.backend.key()).is_some_and(|current| is_ready(current) && is_unchanged(current)) {
            return Validity::Current;
        }

        // Decide whether the backend's release was replaced, preferably from the ready backends on its own machine.
        // Other machines may just use another name for the same release, so they count as proof only if one has a
        // release that was unknown when the response was made.
        let (own, others): (Vec<_>, Vec<_>) = self.ready_peers(pools).partition(|peer| peer.node_name == *node_name);
        let differs = |peer: &&Endpoint| peer.settings.release != settings.release;
        let is_replaced = if own.is_empty() {
            others.iter().all(differs) && others.iter().any(|peer| !self.releases.contains(&peer.settings.release))
        } else {
            own.iter().all(differs)
        };
        if is_replaced { Validity::Purged } else { Validity::Stale }
    }

    fn is_watched(&self, pools: &Pools) -> bool {
        pools.watched.iter().any(|pair| Arc::ptr_eq(pair.new.load.app(), self.backend.load.app()))
    }

    /// Returns the ready backends of the same application and site.
    fn ready_peers<'p>(&self, pools: &'p Pools) -> impl Iterator<Item = &'p Endpoint> {
        let named = pools.endpoints.iter().filter(|((app, _), _)| *app == self.backend.app).map(|(_, peer)| peer);
        let shares_site = |peer: &Endpoint| peer.site_hashes().any(|site| self.sites.contains(&site));
        named.filter(move |peer| is_ready(peer) && peer.condition.health() != BackendHealth::Down && shares_site(peer))
    }
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.condition.app_state == AppState::Ready
}
