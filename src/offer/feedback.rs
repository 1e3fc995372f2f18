//! Feedback from balancers to backends: problems with their offers, the number of open requests while they drain, and the
//! traffic of a deploy that they watch.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use scrimp_gossip::Gossip;
use scrimp_judge::WatchReports;
use scrimp_model::app::{App, AppState, Offer, Protocol, Switch};
use scrimp_model::backend::{Drain, Load};
use scrimp_model::deploy::TrafficReport;
use scrimp_model::member::{Member, NodeId, Roster};
use scrimp_model::pool::{AutoHttps, Endpoint, EndpointKey, Pools, Route};
use scrimp_report::problem::{Board, Impact};
use scrimp_report::{CountOldWorkers, IdleApps, OfferFeedback, OfferProblem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

/// Timeout for the balancers to accept or refuse a changed offer.
const FEEDBACK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of refusals in the answer to a reload.
const REFUSALS_MAX: usize = 10;
/// Time between two counts of the open requests of draining backends.
pub const COUNT_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which no thread of the proxy chooses a backend from pools that have been replaced.
const SETTLE: Duration = Duration::from_millis(100);

/// The number of requests and connections that older processes of this balancer still have open, by backend address.
/// `None` as long as one of them may still send new requests.
pub type OpenInOldProcesses = Option<HashMap<SocketAddr, u32>>;

/// The feedback of this balancer for the backends.
pub struct Feedback {
    /// `None` in proxy mode.
    old_workers: Option<CountOldWorkers>,
    /// The offers of the backends that drain, and since when this balancer acts on them.
    in_effect_since: HashMap<NodeId, (Arc<Offer>, Instant)>,
    elsewhere: watch::Receiver<OpenInOldProcesses>,
    impacts: watch::Receiver<Arc<Vec<Impact>>>,
    reports: watch::Receiver<WatchReports>,
}

impl Feedback {
    /// Creates the feedback of a balancer about the problems on `board`. `old_workers` is `None` in proxy mode.
    pub fn new(
        old_workers: Option<CountOldWorkers>,
        elsewhere: watch::Receiver<OpenInOldProcesses>,
        reports: watch::Receiver<WatchReports>,
        board: &Board,
    ) -> Self {
        Self { old_workers, in_effect_since: HashMap::new(), elsewhere, impacts: board.impacts(), reports }
    }

    /// Waits until a problem that affects backends appears or ends, or until the judge has a new report.
    pub async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.impacts.changed() => {}
            Ok(()) = self.reports.changed() => {}
            else => std::future::pending().await,
        }
    }

    /// Returns the feedback for each backend. Also returns whether it must be computed again soon, because a backend that
    /// drains still has open requests. The board must already have the problems of `pools`.
    pub fn compute(&mut self, roster: &Roster, pools: &Pools, now: Instant) -> (HashMap<NodeId, OfferFeedback>, bool) {
        let mut all: HashMap<NodeId, OfferFeedback> = HashMap::new();
        // These come first, because a backend acts on them and a datagram has little room.
        for (app, database) in &pools.databases {
            for offer in &database.waiting {
                all.entry(offer.node)
                    .or_default()
                    .problems
                    .push(OfferProblem::Waits(app.clone(), offer.behind.clone()));
            }
        }
        for (node, problem) in offer_problems(&self.impacts.get_and_update(), pools) {
            all.entry(node).or_default().problems.push(problem);
        }
        let last = std::mem::take(&mut self.in_effect_since);
        let mut reports = self.reports.get_and_update();
        let mut is_waiting = false;
        for member in roster.members.iter().filter(|member| member.state.is_active()) {
            for problem in missing_login_servers(member, pools) {
                all.entry(member.id).or_default().problems.push(problem);
            }
            if !member.deploys.watched.is_empty() {
                all.entry(member.id).or_default().traffic = match self.old_workers {
                    None => TrafficReport::Counted(reports.remove(&member.id).unwrap_or_default()),
                    Some(_) => TrafficReport::Unseen,
                };
            }
            let apps = member.offer.iter().flat_map(|offer| &offer.apps);
            let draining: Vec<&App> = apps.filter(|(_, state)| state.is_draining()).map(|(app, _)| app).collect();
            let Some(offer) = member.offer.as_ref().filter(|_| !draining.is_empty()) else { continue };
            let endpoints = endpoints(member, &draining, pools);
            let (mut open, mut idle) = (None, IdleApps::default());
            if endpoints.iter().all(|endpoint| is_in_effect(endpoint, pools)) {
                let since = last.get(&member.id).filter(|(last, _)| last == offer).map_or(now, |(_, since)| *since);
                self.in_effect_since.insert(member.id, (Arc::clone(offer), since));
                open = self.count_elsewhere(member, &draining, pools).filter(|_| now - since >= SETTLE);
                open = open.map(|elsewhere| elsewhere + self.count_open(member, &draining, pools, now));
                if open.is_some_and(|open| open > 0) && self.old_workers.is_none() {
                    let is_busy = |app: &&&App| {
                        self.count_elsewhere(member, &[app], pools) != Some(0)
                            || self.count_open(member, &[app], pools, now) > 0
                    };
                    idle = IdleApps::all_but(draining.iter().filter(is_busy).map(|app| &app.name));
                }
            }
            // A backend that still serves can get long requests at any time.
            is_waiting |= open != Some(0) || offer.apps.iter().any(|(_, state)| *state == AppState::Finishing);
            let feedback = all.entry(member.id).or_default();
            (feedback.open, feedback.idle) = (open, idle);
        }
        (all, is_waiting)
    }

    fn count_elsewhere(&self, member: &Member, apps: &[&App], pools: &Pools) -> Option<u32> {
        let elsewhere = self.elsewhere.get();
        let open = elsewhere.as_ref()?;
        Some(apps.iter().filter_map(|app| open.get(&pools.address_of(member, app))).sum())
    }

    fn count_open(&self, member: &Member, apps: &[&App], pools: &Pools, now: Instant) -> u32 {
        // In generate mode, this process has only the connections of internal applications.
        let (own, of_workers): (Vec<&App>, Vec<&App>) =
            apps.iter().partition(|app| app.is_internal() || self.old_workers.is_none());
        let old_workers = self.old_workers.as_ref().filter(|_| !of_workers.is_empty()).map_or(0, |count| count());
        let count = |((name, at), load): (&EndpointKey, &Arc<Load>)| {
            let app = own.iter().find(|app| app.name == *name && pools.address_of(member, app) == *at)?;
            // UDP flows are not told apart: all get the grace period.
            let has_flows =
                |drain: &Drain| app.protocol == Protocol::Udp && now < drain.since + app.settings.drain_grace();
            let is_serving = load.drain().is_some_and(|drain| drain.is_last && !has_flows(&drain));
            Some(if is_serving { &load.lasting } else { &load.active }.load(Ordering::SeqCst))
        };
        old_workers + pools.all_loads().filter_map(count).sum::<u32>()
    }
}

/// Returns a problem for each login server that an application of `member` names, and that no application offers.
fn missing_login_servers(member: &Member, pools: &Pools) -> BTreeSet<OfferProblem> {
    let mut problems = BTreeSet::new();
    for (app, _) in member.offer.iter().flat_map(|offer| &offer.apps) {
        for rule in app.settings.rules.iter().chain([&app.settings.root]) {
            if let Some(Switch::On(domain)) = &rule.auth
                && pools.login_server(domain).is_none()
            {
                problems.insert(OfferProblem::NoLoginServer(app.name.clone(), domain.clone()));
            }
        }
    }
    problems
}

/// Returns the endpoints of applications of a member, without those that this balancer refuses.
fn endpoints<'a>(member: &Member, apps: &[&App], pools: &'a Pools) -> Vec<&'a Endpoint> {
    apps.iter().filter_map(|app| pools.endpoints.get(&(app.name.clone(), pools.address_of(member, app)))).collect()
}

/// Whether the proxy or the generated file does what this step of a drain demands. Only in the first steps may the last
/// backend of a route still get requests.
fn is_in_effect(endpoint: &Endpoint, pools: &Pools) -> bool {
    let is_last = |drain: Option<Drain>| drain.is_some_and(|drain| drain.is_last);
    let is_serving = is_last(pools.drain_of(endpoint));
    let may_serve = matches!(endpoint.condition.app_state, AppState::Finishing | AppState::Pausing);
    endpoint.load.is_unready() && is_last(endpoint.load.drain()) == is_serving && (may_serve || !is_serving)
}

/// Counts what this process and older ones have open, for the process that has replaced it.
pub fn count_all(pools: &Pools, elsewhere: &OpenInOldProcesses) -> OpenInOldProcesses {
    let mut open = elsewhere.clone()?;
    for ((_, address), count) in pools.open() {
        *open.entry(*address).or_default() += count;
    }
    open.retain(|_, count| *count > 0);
    Some(open)
}

/// Returns the problems that each backend is told about.
fn offer_problems(impacts: &[Impact], pools: &Pools) -> BTreeSet<(NodeId, OfferProblem)> {
    let mut all = BTreeSet::new();
    for impact in impacts {
        match impact {
            Impact::Offer(node, problem) => all.extend([(*node, problem.clone())]),
            Impact::ClosedPort { port, transport } => {
                // The reason may change every few seconds, if the program that has the port restarts.
                let reason = format!("its port {port} is not open there: see `scrimp status` on that machine");
                let is_for_port = |route: &&Route| {
                    route.listen == *port && route.transport == *transport && route.https != AutoHttps::Copy
                };
                for pool in pools.routes.iter().filter(is_for_port).map(|route| &route.pool) {
                    let problem = OfferProblem::Refused(pool.app.clone(), reason.clone().into());
                    all.extend(pool.all_backends().map(|backend| (backend.node, problem.clone())));
                }
            }
        }
    }
    all
}

/// Waits until the balancers have accepted or refused the newest offer of this backend, at most 2 s. Returns a text
/// that names the applications that they refuse, to be added to the answer of a reload. It is empty if they refuse
/// none.
pub async fn refusals(gossip: &Gossip) -> String {
    let Some(report) = gossip.wait_for_feedback(FEEDBACK_TIMEOUT).await else {
        return "; not all balancers have confirmed it yet: `scrimp status` will show what they refuse".to_owned();
    };
    let refused = report.offer_problems().filter(|(_, problem)| {
        matches!(
            problem,
            OfferProblem::Refused(..)
                | OfferProblem::Waits(_, Some(_))
                | OfferProblem::More(_)
                | OfferProblem::NoLoginServer(..)
        )
    });
    refused.take(REFUSALS_MAX).map(|(balancer, problem)| format!("; balancer {balancer} {problem}")).collect()
}
