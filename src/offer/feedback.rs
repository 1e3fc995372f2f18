//! Feedback between balancers and backends: a balancer's problems with offers, how much is open at backends that drain,
//! and what the backend does with the problems.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_generate::workers::Program;
use scrimp_gossip::Gossip;
use scrimp_model::app::{App, AppState};
use scrimp_model::backend::Load;
use scrimp_model::member::{Member, NodeId, Roster};
use scrimp_model::name::NodeName;
use scrimp_model::pool::{AutoHttps, EndpointKey, Pools, Refused, Route};
use scrimp_report::{JoinReport, ListenReport, OfferFeedback, OfferProblem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Timeout for the balancers to judge a changed offer.
const FEEDBACK_LIMIT: Duration = Duration::from_secs(2);
/// Pause between two looks at the problems. Together with [`LINES_MAX`] it limits the log if problems come and go.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of lines that are logged at once.
const LINES_MAX: usize = 10;
/// Time between two counts of the open requests of draining backends.
pub const COUNT_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which no thread of the proxy chooses a backend from pools that have been replaced.
const SETTLE: Duration = Duration::from_millis(100);

/// How much older processes of this balancer still have open, by the address of the backend. `None` as long as one of them
/// may still send new requests.
pub type OpenElsewhere = Option<HashMap<SocketAddr, u32>>;

/// The feedback of this balancer for the backends.
#[derive(Debug)]
pub struct Feedback {
    /// The program that serves clients, in generate mode.
    program: Option<Program>,
    /// The backends that drain and get no new requests, and since when.
    unused_since: HashMap<NodeId, Instant>,
    elsewhere: watch::Receiver<OpenElsewhere>,
    listeners: watch::Receiver<Arc<Vec<ListenReport>>>,
}

impl Feedback {
    /// Creates the feedback of a balancer. `program` is the one that serves clients, or `None` in proxy mode. `listeners`
    /// holds nothing in generate mode.
    pub fn new(
        program: Option<Program>,
        elsewhere: watch::Receiver<OpenElsewhere>,
        listeners: watch::Receiver<Arc<Vec<ListenReport>>>,
    ) -> Self {
        Self { program, unused_since: HashMap::new(), elsewhere, listeners }
    }

    /// Waits until the state of a listen port changes.
    pub async fn listeners_changed(&mut self) {
        if self.listeners.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the feedback for each backend. Also returns whether it must be computed again soon, because a backend that
    /// drains still has open requests.
    pub fn compute(&mut self, roster: &Roster, pools: &Pools, now: Instant) -> (HashMap<NodeId, OfferFeedback>, bool) {
        let mut problems = offer_problems(pools);
        for (node, problem) in port_problems(pools, &self.listeners.get_and_update()) {
            problems.entry(node).or_default().push(problem);
        }
        let problems = problems.into_iter();
        let mut all: HashMap<NodeId, OfferFeedback> =
            problems.map(|(node, problems)| (node, OfferFeedback { problems, open: None })).collect();
        let last = std::mem::take(&mut self.unused_since);
        let mut is_waiting = false;
        for member in roster.members.iter().filter(|member| member.state.is_active()) {
            let apps = member.offer.iter().flat_map(|offer| &offer.apps);
            let draining: Vec<&App> =
                apps.filter(|(_, state)| *state == AppState::Draining).map(|(app, _)| app).collect();
            if draining.is_empty() {
                continue;
            }
            let loads = loads(member, &draining, pools);
            let mut open = None;
            if loads.iter().all(|load| load.is_unready()) {
                let since = last.get(&member.id).copied().unwrap_or(now);
                self.unused_since.insert(member.id, since);
                open = self.count_elsewhere(member, &draining).filter(|_| now - since >= SETTLE);
                open = open.map(|elsewhere| elsewhere + self.count_open(member, &draining, pools));
            }
            is_waiting |= open != Some(0);
            all.entry(member.id).or_default().open = open;
        }
        (all, is_waiting)
    }

    fn count_elsewhere(&self, member: &Member, apps: &[&App]) -> Option<u32> {
        let elsewhere = self.elsewhere.get();
        let open = elsewhere.as_ref()?;
        Some(apps.iter().filter_map(|app| open.get(&address(member, app))).sum())
    }

    fn count_open(&self, member: &Member, apps: &[&App], pools: &Pools) -> u32 {
        let is_wanted =
            |(name, at): &EndpointKey| apps.iter().any(|app| app.name == *name && address(member, app) == *at);
        match &self.program {
            Some(program) => program.count_old_workers(),
            None => pools.open().filter(|(key, _)| is_wanted(key)).map(|(_, open)| open).sum(),
        }
    }
}

/// Returns the loads of applications of a member, without those that this balancer refuses.
fn loads<'a>(member: &Member, apps: &[&App], pools: &'a Pools) -> Vec<&'a Arc<Load>> {
    let endpoint = |app: &App| pools.endpoints.get(&(app.name.clone(), address(member, app)));
    apps.iter().filter_map(|app| Some(&endpoint(app)?.load)).collect()
}

/// Returns the address at which a member serves an application.
fn address(member: &Member, app: &App) -> SocketAddr {
    SocketAddr::new(member.address.ip(), app.port.get())
}

/// Counts what this process and older ones have open, for the process that has replaced it.
pub fn count_all(pools: &Pools, elsewhere: &OpenElsewhere) -> OpenElsewhere {
    let mut open = elsewhere.clone()?;
    for ((_, address), count) in pools.open() {
        *open.entry(*address).or_default() += count;
    }
    open.retain(|_, count| *count > 0);
    Some(open)
}

/// Returns the problems of this balancer with the offers of each node.
fn offer_problems(pools: &Pools) -> HashMap<NodeId, Vec<OfferProblem>> {
    let mut all: HashMap<NodeId, Vec<OfferProblem>> = HashMap::new();
    for Refused { node, app, reason, remedy } in &pools.refused {
        let reason = format!("{reason}: {remedy}").into();
        all.entry(*node).or_default().push(OfferProblem::Refused(app.clone(), reason));
    }
    for unreachable in pools.unreachable() {
        let reason = format!("at {}: {}", unreachable.address, unreachable.reason()).into();
        all.entry(unreachable.node).or_default().push(OfferProblem::Unreachable(unreachable.app, reason));
    }
    all
}

/// Returns a problem for each application whose listen port is not open at all addresses, with the nodes that offer it.
fn port_problems(pools: &Pools, listeners: &[ListenReport]) -> BTreeSet<(NodeId, OfferProblem)> {
    let mut all = BTreeSet::new();
    for listener in listeners.iter().filter(|listener| listener.error.is_some() && !listener.optional) {
        // The reason may change every few seconds, if the program that has the port restarts.
        let reason = format!("its port {} is not open there: see `scrimp status` on that machine", listener.port);
        let is_for_port = |route: &&Route| {
            (route.listen, route.transport.as_str()) == (listener.port, listener.transport.as_str())
                && route.https != AutoHttps::Copy
        };
        for pool in pools.routes.iter().filter(is_for_port).map(|route| &route.pool) {
            let problem = OfferProblem::Refused(pool.app.clone(), reason.clone().into());
            all.extend(pool.all_backends().map(|backend| (backend.node, problem.clone())));
        }
    }
    all
}

/// Waits until the balancers have judged the newest offer of this backend, at most 2 s. Returns a text that names the
/// applications that they refuse, to be added to the answer of a reload. It is empty if they refuse none.
pub async fn refusals(gossip: &Gossip) -> String {
    let Some(report) = gossip.wait_for_feedback(FEEDBACK_LIMIT).await else {
        return "; not all balancers have confirmed it yet: `scrimp status` will show what they refuse".to_owned();
    };
    let refused = report
        .offer_problems()
        .filter(|(_, problem)| matches!(problem, OfferProblem::Refused(..) | OfferProblem::More(_)));
    refused.take(LINES_MAX).map(|(balancer, problem)| format!("; balancer {balancer} {problem}")).collect()
}

/// Logs the problems of balancers with the applications of this backend when they begin and when they end.
pub async fn log_problems(mut join: watch::Receiver<Arc<JoinReport>>, closed: CancellationToken) {
    let mut logged = BTreeSet::new();
    loop {
        let report = join.get_and_update();
        let present: BTreeSet<(NodeName, OfferProblem)> =
            report.offer_problems().map(|(balancer, problem)| (balancer.clone(), problem.clone())).collect();
        for (balancer, problem) in present.difference(&logged).take(LINES_MAX) {
            warn!("balancer {balancer} {problem}");
        }
        // A balancer that is gone has solved nothing.
        let ended = logged.difference(&present).filter(|(balancer, _)| report.feedback.contains_key(balancer));
        for (balancer, problem) in ended.take(LINES_MAX) {
            info!("no longer: balancer {balancer} {problem}");
        }
        let pause = if present == logged { Duration::ZERO } else { LOG_INTERVAL };
        logged = present;
        let next = async {
            tokio::time::sleep(pause).await;
            join.changed().await
        };
        if !matches!(closed.run_until_cancelled(next).await, Some(Ok(()))) {
            return;
        }
    }
}
