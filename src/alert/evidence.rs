//! Finds the things that alerts wait for in a balancer's view of the cluster. This module does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::alert::{Alert, AlertState, Awaited, PageName, Subject};
use scrimp_model::member::Roster;
use scrimp_model::name::{AppName, NodeName};
use scrimp_pools::backend::{AwaitedSections, Backend, GoodPaths, PathHash};
use scrimp_pools::pool::{Endpoint, Pools, Route, WorkerFate};
use scrimp_report::{CertificateReport, CertificateState};

/// Maximum age of a response that counts for [`Awaited::Response`]. The problem that such an alert is about needs a minute
/// without a response, so a newer one came after that problem.
const RESPONSE_AGE_MAX: Duration = Duration::from_mins(1);

/// A balancer's knowledge about the thing that an alert waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The thing is there, so the absence of a problem means that it has recovered.
    Seen,
    /// The thing is not there, so the absence of a problem means nothing.
    Missing,
    /// The user has deleted, removed or replaced the thing.
    Retired,
}

/// Returns the evidence about each site, backend, worker and automatic certificate that this balancer knows, and about
/// the pages that `alerts` wait for.
pub(crate) fn collect(
    alerts: &[Alert],
    baselines: &Baselines,
    roster: &Roster,
    pools: &Pools,
    certificates: &[CertificateReport],
    now: Instant,
) -> BTreeMap<Awaited, Evidence> {
    // Begin with the retired things, so that newer evidence overwrites the entry of a thing that has returned.
    let mut all: BTreeMap<_, _> = pools.retired.keys().map(|thing| (thing.clone(), Evidence::Retired)).collect();

    let sites = pools.routes.iter().map(|route| (route.site_name(), &route.pool));
    let internal = pools.internal.iter().map(|(app, pool)| (format!("application {app}"), pool));

    // A backend that drains may still serve, but its pages are no longer checked. So its silence proves no recovery.
    let is_checked = |backend: &Arc<Backend>| {
        pools.endpoints.get(&backend.key()).is_some_and(|endpoint| !endpoint.condition.app_state.is_draining())
    };
    for (name, pool) in sites.chain(internal).filter(|(_, pool)| pool.backends.iter().any(is_checked)) {
        let mut responses = pool.all_backends().filter_map(|backend| backend.load.since_success(now));
        if responses.any(|age| age <= RESPONSE_AGE_MAX) {
            all.insert(Awaited::Response(name.clone().into()), Evidence::Seen);
        }
        all.insert(Awaited::Site(name.into()), Evidence::Seen);
    }

    for alert in alerts {
        if let Some(Awaited::Page(page)) = alert.awaited()
            && entries(&alert.subject, &page, pools).iter().any(|(paths, hash)| paths.contains(*hash))
        {
            all.insert(Awaited::Page(page), Evidence::Seen);
        }
    }

    let running = roster.members.iter().filter(|member| member.is_running() && member.offer.is_some());
    all.extend(running.filter_map(|member| Some((Awaited::Backend(member.name.clone()?), Evidence::Seen))));

    for (awaited, earlier) in &baselines.0 {
        let (app, node, has_section) = match awaited {
            Awaited::Served(app, node) => (app, node, false),
            Awaited::Section(app, node, _) => (app, node, true),
            _ => continue,
        };
        if has_section && !sections_of(app, node, pools).all(|sections| sections.works(node)) {
            continue;
        }

        // A lower count means that the backend has restarted, and has served all of those requests since.
        let has_served = count_served(app, node, pools).is_none_or(|count| count > 0 && count != *earlier);
        if has_served && let Some(&machine) = all.get(&Awaited::Backend(node.clone())) {
            all.insert(awaited.clone(), machine);
        }
    }

    for (name, node, fate) in pools.workers.fates() {
        let evidence = match fate {
            WorkerFate::Running | WorkerFate::Replaced => Evidence::Seen,
            WorkerFate::Lost(_) => Evidence::Missing,
            WorkerFate::Deleted => Evidence::Retired,
        };
        all.insert(Awaited::Worker(name.clone(), node.clone()), evidence);
    }

    for report in certificates {
        let is_held = matches!(report.state, CertificateState::Issued { .. } | CertificateState::NotRenewed { .. });
        let evidence = if is_held { Evidence::Seen } else { Evidence::Missing };
        all.insert(Awaited::Certificate(report.names.join(", ").into()), evidence);
    }

    all
}

/// Returns how many responses below 400 this process has got from `app` on `node`. `None` if that does not offer it.
fn count_served(app: &AppName, node: &NodeName, pools: &Pools) -> Option<u64> {
    let count = |endpoint: &Endpoint| {
        // A broken application still returns 404 for an unknown path, so a client error proves no recovery.
        let [successes @ .., _client_errors, _server_errors] = endpoint.load.responses.by_class();
        successes.iter().sum::<u64>()
    };

    endpoints_of(app, node, pools).map(count).reduce(u64::saturating_add)
}

fn endpoints_of<'a>(app: &'a AppName, node: &'a NodeName, pools: &'a Pools) -> impl Iterator<Item = &'a Endpoint> {
    let offered =
        pools.endpoints.iter().filter(move |((name, _), endpoint)| name == app && endpoint.node_name == *node);
    offered.map(|(_, endpoint)| endpoint)
}

/// Returns where the proxy records the successes of `app` on `node`. There is nothing if that does not offer it.
fn sections_of<'a>(
    app: &'a AppName,
    node: &'a NodeName,
    pools: &'a Pools,
) -> impl Iterator<Item = &'a AwaitedSections> {
    endpoints_of(app, node, pools).map(|endpoint| &endpoint.load.app().awaited_sections)
}

/// The things that open alerts wait for, each with its number of successes when this process learned of the alert. Those
/// successes prove no recovery, because this balancer may have last used the thing before it broke.
#[derive(Debug, Default)]
pub(crate) struct Baselines(BTreeMap<Awaited, u64>);

impl Baselines {
    /// Adds the things of new alerts, and drops those of ended alerts. Call it before [`collect`].
    pub(crate) fn update(&mut self, state: &AlertState, pools: &Pools) {
        let known = std::mem::take(&mut self.0);
        for alert in state.ledger.alerts().iter().filter(|alert| !alert.is_over()) {
            let Some(awaited) = alert.awaited() else { continue };

            let baseline = known.get(&awaited).copied().unwrap_or_else(|| take_baseline(alert, state, pools));
            self.0.insert(awaited, baseline);
        }

        // The machine of an ended alert may be gone, so look for its section at all endpoints of the application.
        for ended in known.keys().filter(|awaited| !self.0.contains_key(*awaited)) {
            if let Awaited::Section(app, node, _) = ended {
                for (_, endpoint) in pools.endpoints.iter().filter(|((name, _), _)| name == app) {
                    endpoint.load.app().awaited_sections.forget(node);
                }
            }
        }
        for awaited in self.0.keys() {
            if let Awaited::Section(app, node, section) = awaited {
                sections_of(app, node, pools).for_each(|sections| sections.track(node, section));
            }
        }
    }
}

/// Returns the number of successes so far that must not count for the new `alert`. The successes of a page have no
/// counter, so this erases them instead if another balancer has reported the page.
fn take_baseline(alert: &Alert, state: &AlertState, pools: &Pools) -> u64 {
    match alert.awaited() {
        Some(Awaited::Served(app, node) | Awaited::Section(app, node, _)) => {
            count_served(&app, &node, pools).unwrap_or(0)
        }
        Some(Awaited::Page(page)) if !state.present.contains(&alert.subject) => {
            for (paths, hash) in entries(&alert.subject, &page, pools) {
                paths.forget(hash);
            }
            0
        }
        _ => 0,
    }
}

/// Returns the entries that a success of `page` can have among the paths of the site `subject` that have worked.
fn entries<'a>(subject: &Subject, page: &PageName, pools: &'a Pools) -> Vec<(&'a GoodPaths, PathHash)> {
    let Subject::Site(site, _) = subject else { return Vec::new() };
    let site = site.to_string();

    let routes = pools.routes.iter().filter(|route| route.site_name() == site);
    routes.flat_map(|route| entries_of_route(route, page)).collect()
}

fn entries_of_route<'a>(route: &'a Route, page: &PageName) -> Vec<(&'a GoodPaths, PathHash)> {
    let (Some(backend), Some((method, host, path))) = (route.pool.backends.first(), page.parts()) else {
        return Vec::new();
    };
    let paths = backend.load.app().good_paths();

    // The cache has the path as the application gets it, so perhaps after `strip-path`, and with a `?` for any query.
    let stripped = path.strip_prefix(route.path.as_str().trim_end_matches('/')).unwrap_or(path);
    let stripped = if stripped.is_empty() { "/" } else { stripped };
    let lines = [path, stripped].into_iter().flat_map(|path| ["", "?"].map(|query| format!("{method} {path}{query}")));
    lines.map(|line| (paths, paths.hash(host.as_bytes(), line.as_bytes()))).collect()
}
