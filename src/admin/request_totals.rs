//! Sums up the requests of each application for the metrics.
//!
//! The proxy counts requests per backend address, and drops a counter when its backend is removed. A plain sum over the
//! current backends would then decrease, which Prometheus interprets as a restart of the node. So the counts of removed
//! backends are kept and added.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use scrimp_model::name::AppName;
use scrimp_model::share::AppTable;
use scrimp_pools::backend::{Load, ResponseCounts};
use scrimp_pools::pool::Pools;

/// Maximum number of applications that get their own label in the Prometheus metrics. Further applications share the
/// label [`OTHER`].
const LABELS_MAX: usize = 1000;

/// The label that all applications without a label of their own share.
const OTHER: &str = "other";

/// The request counters of one application, summed over its backends.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Total {
    pub(super) requests: u64,
    pub(super) failures: u64,
    pub(super) active: u64,
    pub(super) responses: ResponseCounts,
}

impl Total {
    fn add(&mut self, load: &Load) {
        self.requests += load.requests.load(Ordering::Relaxed);
        self.failures += load.failures.load(Ordering::Relaxed);
        self.active += u64::from(load.active.load(Ordering::Relaxed));
        self.responses += load.responses.get();
    }
}

/// Counts requests by label. A label is the name of an application, or [`OTHER`].
#[derive(Debug, Default)]
pub(super) struct RequestTotals {
    /// The counters of the current backends.
    live: HashMap<(AppName, SocketAddr), Arc<Load>>,
    /// The counters of removed backends that still have open requests or connections.
    leaving: Vec<(AppName, Arc<Load>)>,
    /// The applications that have a label of their own, each with the sum over its removed backends without open
    /// requests.
    labelled: AppTable<Total, LABELS_MAX>,
    /// The sum over the removed backends of the label [`OTHER`]. `None` until there is such a backend.
    other: Option<Total>,
}

impl RequestTotals {
    /// Replaces the current backends by those of `pools`, and keeps the counts of the backends that are gone.
    pub(super) fn update(&mut self, pools: &Pools) {
        let live = pools.endpoints.iter().map(|(key, endpoint)| (key.clone(), Arc::clone(&endpoint.load))).collect();
        let previous = std::mem::replace(&mut self.live, live);
        for (key, load) in previous {
            let is_still_live = self.live.get(&key).is_some_and(|current| Arc::ptr_eq(current, &load));
            if !is_still_live {
                self.leaving.push((key.0, load));
            }
        }

        // Assign labels to new applications. Sorting makes the choice deterministic.
        let mut apps: Vec<_> = pools.endpoints.iter().map(|((app, _), endpoint)| (app, endpoint.owner)).collect();
        apps.sort_unstable();
        for (app, owner) in apps {
            self.labelled.admit(owner, app);
        }

        self.sum_up_idle();
    }

    /// Returns the current totals by label.
    pub(super) fn totals(&mut self) -> BTreeMap<String, Total> {
        self.sum_up_idle();

        let mut totals: BTreeMap<_, _> = self.labelled.iter().map(|(app, total)| (app.to_string(), *total)).collect();
        totals.extend(self.other.map(|total| (OTHER.to_owned(), total)));

        let live = self.live.iter().map(|((app, _), load)| (app, load));
        for (app, load) in live.chain(self.leaving.iter().map(|(app, load)| (app, load))) {
            totals.entry(self.label(app).to_owned()).or_default().add(load);
        }
        totals
    }

    /// Moves the counters of removed backends without open requests from `leaving` to the sums of their labels.
    fn sum_up_idle(&mut self) {
        let (busy, idle) = std::mem::take(&mut self.leaving)
            .into_iter()
            .partition(|(_, load)| load.active.load(Ordering::Relaxed) > 0);
        self.leaving = busy;

        for (app, load) in idle {
            match self.labelled.get_mut(&app) {
                Some(total) if app.as_str() != OTHER => total.add(&load),
                _ => self.other.get_or_insert_default().add(&load),
            }
        }
    }

    /// Returns the label for an application.
    pub(super) fn label<'a>(&self, app: &'a AppName) -> &'a str {
        // An application that is really named `other` shares its label with the applications beyond [`LABELS_MAX`].
        if self.labelled.contains(app) { app.as_str() } else { OTHER }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use scrimp_model::share::KeyOwner;
    use scrimp_pools::pool::Endpoint;

    use super::*;

    fn pools(loads: &[(&str, u16, &Arc<Load>)]) -> Pools {
        let key = |name: &str, port: u16| (name.parse().unwrap(), SocketAddr::from(([127, 0, 0, 1], port)));
        let endpoint = |load: &Arc<Load>| Endpoint::healthy(Arc::clone(load), Instant::now());
        let endpoints = loads.iter().map(|(name, port, load)| (key(name, *port), endpoint(load))).collect();
        Pools::with_endpoints(endpoints)
    }

    fn load(requests: u64, failures: u64, active: u32) -> Arc<Load> {
        let load = Load::default();
        load.requests.store(requests, Ordering::Relaxed);
        load.failures.store(failures, Ordering::Relaxed);
        load.active.store(active, Ordering::Relaxed);
        Arc::new(load)
    }

    #[test]
    fn total_does_not_decrease_when_a_backend_goes() {
        let one = load(100, 1, 0);
        let two = load(50, 2, 0);
        let mut totals = RequestTotals::default();

        totals.update(&pools(&[("web", 1, &one), ("web", 2, &two)]));
        assert_eq!(totals.totals()["web"], Total { requests: 150, failures: 3, active: 0, ..Total::default() });

        totals.update(&pools(&[("web", 1, &one)]));
        assert_eq!(totals.totals()["web"].requests, 150);

        // The removed backend rejoins at the same address, with a new request counter.
        totals.update(&pools(&[("web", 1, &one), ("web", 2, &load(7, 0, 0))]));
        assert_eq!(totals.totals()["web"].requests, 157);

        totals.update(&pools(&[]));
        assert_eq!(totals.totals()["web"], Total { requests: 157, failures: 3, active: 0, ..Total::default() });
    }

    #[test]
    fn open_requests_of_removed_backends_still_count() {
        let old = load(10, 0, 1);
        let mut totals = RequestTotals::default();

        totals.update(&pools(&[("web", 1, &old)]));
        totals.update(&pools(&[]));
        assert_eq!(totals.totals()["web"], Total { requests: 10, failures: 0, active: 1, ..Total::default() });

        old.failures.store(1, Ordering::Relaxed);
        old.active.store(0, Ordering::Relaxed);
        assert_eq!(totals.totals()["web"], Total { requests: 10, failures: 1, active: 0, ..Total::default() });
        assert!(totals.leaving.is_empty());
    }

    #[test]
    fn labels_are_limited_and_shared_between_keys() {
        let names: Vec<String> = (0..LABELS_MAX + 50).map(|i| format!("app-{i:05}")).collect();
        let one = load(1, 0, 0);
        let all: Vec<_> = names.iter().map(|name| (name.as_str(), 1, &one)).collect();
        let mut totals = RequestTotals::default();

        totals.update(&pools(&all));
        let by_label = totals.totals();
        assert_eq!(by_label.len(), LABELS_MAX + 1);
        assert_eq!(by_label[OTHER].requests, 50);

        totals.update(&pools(&all[40..]));
        assert_eq!(totals.totals(), by_label);

        // The application of another key still gets a label.
        let mut with_shop = pools(&[("shop", 1, &one)]);
        with_shop.endpoints.values_mut().for_each(|endpoint| endpoint.owner = KeyOwner::named("shop").into());
        totals.update(&with_shop);
        let by_label = totals.totals();
        assert_eq!((by_label.len(), by_label["shop"].requests), (LABELS_MAX + 1, 1));
    }
}
