//! Decides who is to blame when requests fail: a new release, one backend, or the whole site.
//!
//! Any client can send requests that fail, so error counts prove nothing. Before acting, scrimp compares the *suspect*
//! with a *reference* at the same time, as in canary analysis. While a deploy is watched, the reference is the old
//! program. Otherwise it is another backend.
//!
//! | part | method | result |
//! |---|---|---|
//! | `check` | sends the same GET to the reference and the suspect | an ejection or a rollback |
//! | [`Split`](scrimp_pools::outlier::Split) | divides the visitors' requests at random | an ejection |
//! | `check`, without a reference | requests a page that must work | a reported problem |
//! | `alarm`, `overload` | count the visitors' requests | a reported problem |
//!
//! Each balancer has a [`Judge`], and ejects backends on its own. While a deploy is watched, the balancer only reports,
//! and the backend decides: see [`deploy`]. A watched deploy has no split, because that would send POSTs to an old
//! program that may lack their routes.
//!
//! This module does no I/O.

mod alarm;
mod check;
pub mod deploy;
mod overload;
mod pages;
mod rules;
#[cfg(test)]
mod simulation;
mod suspect;
pub mod visit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use alarm::Alarms;
use fastrand::Rng;
use overload::Overloads;
pub use rules::DEADLINE;
use scrimp_model::alert::{Alert, Harm, SiteName, Subject};
use scrimp_model::app::{AppState, Transport};
use scrimp_model::deploy::{CheckState, REPORTED_SECTIONS_MAX, TakeoverTraffic};
use scrimp_model::member::NodeId;
use scrimp_model::path::RequestPath;
use scrimp_model::smoke::{Page, PageResult};
use scrimp_pools::backend::{Backend, BackendHealth};
use scrimp_pools::outlier::Findings;
use scrimp_pools::pool::{Endpoint, EndpointKey, Pools, PortRoutes};
use suspect::Suspect;

/// Interval at which [`Judge::update`] must be called.
pub const INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of page check requests in flight.
const QUESTIONS_MAX: usize = 32;

/// Maximum number of page check requests in flight to one node, so that a node whose applications hang does not delay
/// the checks of other nodes.
const QUESTIONS_AT_NODE_MAX: usize = 8;

/// For each node that monitors a fresh deploy: the traffic statistics of its new programs, which this balancer sends to
/// it.
pub type WatchReports = BTreeMap<NodeId, Vec<TakeoverTraffic>>;

/// A request of a page check. Send it, and pass the result to [`Judge::record_result`].
#[derive(Debug)]
pub struct PageRequest {
    /// The backend that is suspected of being broken.
    suspect: EndpointKey,
    /// The backend to send the request to: the suspected one, or the one that it is compared with. It has no other page
    /// check request in flight.
    pub target: EndpointKey,
    /// The page to request.
    pub page: Arc<Page>,
    /// The timeout of the request.
    pub timeout: Duration,
}

/// The result of [`Judge::update`].
#[derive(Debug)]
pub struct Decisions {
    /// The outlier backends, the A/B tests in progress and the symptoms of applications. They are an input for the next
    /// update of the pools.
    pub findings: Findings,
    /// The requests to send now.
    pub requests: Vec<PageRequest>,
    /// The traffic statistics to send to the nodes that monitor a fresh deploy, so that they can decide on a rollback.
    pub reports: WatchReports,
}

/// Judges the HTTP backends of one balancer.
#[derive(Debug)]
pub struct Judge {
    suspects: BTreeMap<EndpointKey, Suspect>,
    /// The page check requests in flight, by the backend to which each was sent.
    in_flight: BTreeMap<EndpointKey, InFlight>,
    alarms: Alarms,
    overloads: Overloads,
    /// The sites with an open alert that says that they are failing or stuck.
    alerted_sites: BTreeSet<SiteName>,
    random: Rng,
    /// The number of calls of `update`. It is the sequence number of the traffic reports that are sent to backends
    /// after a deploy.
    updates: u32,
}

/// A page check request that has not returned yet.
#[derive(Debug)]
struct InFlight {
    /// The node to which the request was sent.
    node: NodeId,
    suspect: EndpointKey,
}

impl Judge {
    /// Creates a judge. `seed` determines how A/B tests between backends divide requests at random, so clients must not
    /// be able to guess it.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            suspects: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            alarms: Alarms::default(),
            overloads: Overloads::default(),
            alerted_sites: BTreeSet::new(),
            random: Rng::with_seed(seed),
            updates: 0,
        }
    }

    /// Records the result of a page check request. Call [`Judge::update`] afterwards.
    pub fn record_result(&mut self, request: &PageRequest, result: PageResult, now: Instant) {
        self.in_flight.remove(&request.target);
        if let Some(suspect) = self.suspects.get_mut(&request.suspect) {
            suspect.advance_check(|check| check.record_result(result, now), now);
        }
    }

    /// Records the cluster's `alerts`. A site that an open alert reports as failing keeps that problem until it passes
    /// its smoke test. Otherwise a restart, which erases the results of page checks, would look like a recovery.
    pub fn set_alerts(&mut self, alerts: &[Alert]) {
        let failing_site = |alert: &Alert| match &alert.subject {
            Subject::Site(site, Harm::Errors) if !alert.is_over() => Some(site.clone()),
            _ => None,
        };
        self.alerted_sites = alerts.iter().filter_map(failing_site).collect();
    }

    /// Takes the incidents (such as failed or late requests) that the backends of `pools` have had since the last call,
    /// and returns the resulting decisions.
    pub fn update(&mut self, pools: &Pools, now: Instant) -> Decisions {
        self.updates = self.updates.saturating_add(1);
        self.sync_suspects(pools);
        self.take_incidents(pools, now);

        let alerted = self.alerted_backends(pools);
        let mut findings = Findings::default();
        let mut symptoms = Vec::new();
        for (key, suspect) in &mut self.suspects {
            let Some(endpoint) = pools.endpoints.get(key).filter(|endpoint| is_judged(pools, endpoint, suspect)) else {
                suspect.suspend();
                continue;
            };

            suspect.follow_alert(alerted.contains(key), endpoint, now);
            suspect.pages.expire(endpoint.smoke_test.as_deref(), now);
            suspect.advance_check(|check| check.tick(now), now);
            suspect.begin_check(key, |page| find_peer(pools, endpoint, page, &mut self.random, now), now);
            suspect.judge_split(&mut self.random, now);

            findings.outliers.extend(suspect.outlier().map(|outlier| (key.clone(), outlier)));
            findings.splits.extend(suspect.split(now).map(|split| (key.clone(), Arc::clone(split))));
            symptoms.extend(suspect.pages.symptoms().map(|symptom| ((key.0.clone(), suspect.node.clone()), symptom)));
        }

        self.alarms.update(&mut symptoms, now);
        symptoms.extend(self.overloads.update(pools, now));

        // Keep only the worst symptom of each application on each machine, which sorts first.
        symptoms.sort();
        for (machine, symptom) in symptoms {
            findings.symptoms.entry(machine).or_insert(symptom);
        }

        Decisions { findings, requests: self.start_due_requests(pools, now), reports: self.reports() }
    }

    /// Returns the backends in use of the sites that an open alert reports as failing.
    fn alerted_backends(&self, pools: &Pools) -> BTreeSet<EndpointKey> {
        // Skip formatting the name of each route in the usual case, because this runs several times a second.
        if self.alerted_sites.is_empty() {
            return BTreeSet::new();
        }

        let routes =
            pools.routes.iter().filter(|route| self.alerted_sites.contains(&SiteName::from(route.site_name())));
        routes.flat_map(|route| &route.pool.backends).map(|backend| backend.key()).collect()
    }

    /// Keeps one [`Suspect`] (the evidence about a backend) for each HTTP endpoint. The evidence is reset when the
    /// endpoint gets a new program, and when the monitoring after a deploy starts or ends.
    fn sync_suspects(&mut self, pools: &Pools) {
        for (key, endpoint) in http_endpoints(pools) {
            let watch = pools.watched.iter().find(|pair| is_same(&pair.new, endpoint));
            let known = self.suspects.get(key);
            if !known.is_some_and(|suspect| suspect.is_about(endpoint, watch)) {
                let earlier =
                    known.or_else(|| self.suspects.values().find(|other| other.is_same_site_and_node(endpoint)));
                let pages = earlier.map_or_default(|earlier| earlier.pages.for_next_program());
                self.suspects.insert(key.clone(), Suspect::new(endpoint, watch, pages));
            }
        }

        self.suspects.retain(|key, _| pools.endpoints.contains_key(key));
    }

    fn take_incidents(&mut self, pools: &Pools, now: Instant) {
        let mut incidents = Vec::new();
        for (key, endpoint) in http_endpoints(pools) {
            incidents.extend(endpoint.load.take_incidents().into_iter().map(|incident| (key, endpoint, incident)));
        }

        // Sort the incidents, because the order of a hash map would make simulations irreproducible.
        incidents.sort_by_key(|(key, ..)| *key);

        for (key, endpoint, incident) in incidents {
            self.alarms.record(&incident, &key.0, endpoint, now);

            let Some(suspect) = self.suspects.get_mut(key) else { continue };
            if suspect.watch.is_some() {
                suspect.count(&incident);
            }
            if is_judged(pools, endpoint, suspect) {
                suspect.investigate(&incident, endpoint, &mut self.random, now);
            }
        }
    }

    /// Starts the page check requests that are due and within the concurrency limits, the most overdue first.
    fn start_due_requests(&mut self, pools: &Pools, now: Instant) -> Vec<PageRequest> {
        let mut due = Vec::new();
        for (key, check) in self.suspects.iter_mut().filter_map(|(key, suspect)| Some((key, suspect.check.as_mut()?))) {
            let mut serving = pools.routes.iter().flat_map(|route| &route.pool.backends);
            let is_in_pool = serving.any(|backend| (&backend.app, backend.address) == (&key.0, key.1));
            let is_diverted = pools.watched.iter().any(|pair| pair.takeover.diverts_gets && pair.new.key() == *key);
            let has_visitors = is_in_pool && !is_diverted;
            due.extend(check.due_since(has_visitors, now).map(|since| (since, key, check)));
        }
        due.sort_by_key(|(since, ..)| *since);

        let mut requests = Vec::new();
        for (_, suspect, check) in due {
            let target = check.target().clone();
            let Some(node) = pools.endpoints.get(&target).map(|endpoint| endpoint.node) else { continue };
            let at_node = self.in_flight.values().filter(|request| request.node == node).count();
            let has_room = self.in_flight.len() < QUESTIONS_MAX && at_node < QUESTIONS_AT_NODE_MAX;

            // An aborted check of the same suspected backend may still have a request in flight. Wait for that request,
            // so that its result is not counted for the current check.
            let is_free = !self.in_flight.contains_key(&target)
                && self.in_flight.values().all(|request| request.suspect != *suspect);

            if is_free && has_room {
                self.in_flight.insert(target.clone(), InFlight { node, suspect: suspect.clone() });
                let timeout = check.send(now);
                requests.push(PageRequest {
                    suspect: suspect.clone(),
                    target,
                    page: Arc::clone(check.page()),
                    timeout,
                });
            }
        }
        requests
    }

    /// Returns, for each backend node that is monitoring a deploy for a rollback, the traffic statistics of its new
    /// programs. They are shortened to fit into a datagram.
    fn reports(&self) -> WatchReports {
        let mut reports = WatchReports::new();
        for (pair, suspect) in self.suspects.values().filter_map(|suspect| Some((suspect.watch.as_ref()?, suspect))) {
            reports.entry(pair.new.node).or_default().extend(suspect.report(self.updates));
        }

        for apps in reports.values_mut() {
            if let Some(broken) = apps.iter().find(|app| matches!(app.check, CheckState::Broken(_))) {
                *apps = vec![broken.clone()];
            }

            let share = REPORTED_SECTIONS_MAX / apps.len().max(1);
            for app in apps {
                app.sections.truncate(share);
            }
        }
        reports
    }
}

fn http_endpoints(pools: &Pools) -> impl Iterator<Item = (&EndpointKey, &Endpoint)> {
    pools.endpoints.iter().filter(|(_, endpoint)| endpoint.protocol.transport() == Transport::Http)
}

fn is_same(backend: &Backend, endpoint: &Endpoint) -> bool {
    Arc::ptr_eq(&backend.load, &endpoint.load)
}

/// Returns whether outlier detection applies to an endpoint. It does not if the health checks have already taken the
/// endpoint out of use.
fn is_judged(pools: &Pools, endpoint: &Endpoint, suspect: &Suspect) -> bool {
    // While a deploy is monitored, judge the new program even if it is drained. The old one is only the baseline for
    // the comparison.
    let is_in_use = endpoint.condition.app_state == AppState::Ready || suspect.watch.is_some();
    let is_reference = || pools.watched.iter().any(|pair| is_same(&pair.old, endpoint));

    // Include busy endpoints: they may be busy because their pages hang.
    is_in_use && endpoint.condition.health() <= BackendHealth::Busy && !is_reference()
}

/// Returns the healthiest other backend whose response to `page` can be compared with that of `suspect`, or `None` if
/// there is none. It must be in the pool that serves the page, so that a visitor's path does not leak to another site.
fn find_peer(pools: &Pools, suspect: &Endpoint, page: &Page, random: &mut Rng, now: Instant) -> Option<EndpointKey> {
    let Some(PortRoutes::Http(routes)) = pools.tcp_port_routes(suspect.listen) else { return None };
    let host = page.host.as_deref().or(suspect.smoke_test.as_ref()?.host.as_deref());
    let pool = routes.route(host.unwrap_or_default(), &RequestPath::read(&page.path)).ok()??;

    let is_peer = |other: &&Arc<Backend>| {
        let allows_page_checks = other.settings.smoke_test.as_ref().is_none_or(|pages| !pages.is_empty());
        allows_page_checks && !is_same(other, suspect) && Arc::ptr_eq(other.load.app(), suspect.load.app())
    };
    let rank = |peer: &&Arc<Backend>| {
        (pools.findings.outliers.contains_key(&peer.key()), peer.load.recent_errors(now), random.u32(..))
    };

    pool.all_backends().chain(&pool.ejection.ejected).filter(is_peer).min_by_key(rank).map(|peer| peer.key())
}
