//! Feedback from balancers to backends: problems with their offers, the number of open requests while they drain, and
//! traffic statistics during a watched deploy.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use scrimp_gossip::Gossip;
use scrimp_judge::WatchReports;
use scrimp_model::app::{App, AppState, Offer, Protocol, Switch};
use scrimp_model::deploy::{Takeover, TrafficReport};
use scrimp_model::member::{Member, NodeId, Roster};
use scrimp_model::name::AppName;
use scrimp_model::ready_path;
use scrimp_pools::backend::{Drain, Load};
use scrimp_pools::pool::{AutoHttps, Endpoint, EndpointKey, Pools, PortRoutes, Route};
use scrimp_report::problem::{Board, Impact};
use scrimp_report::{CountOldWorkers, DirectFile, IdleApps, OfferFeedback, OfferProblem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

/// Timeout for the balancers to accept or refuse a changed offer.
const FEEDBACK_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of refused applications that the response to a reload lists.
const REFUSALS_MAX: usize = 10;

/// Time between two counts of the open requests of draining backends.
pub const COUNT_INTERVAL: Duration = Duration::from_millis(100);

/// Time after a change of the pools by which every proxy thread has stopped choosing backends from the old pools.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The number of requests and connections that older processes of this balancer still have open after an upgrade, by
/// backend address. `None` as long as an older process may still send new requests.
pub type OpenInOldProcesses = Option<HashMap<SocketAddr, u32>>;

/// Computes what this balancer reports back to each backend: problems with its offer, its open requests while it
/// drains, and traffic statistics during a deploy.
pub struct Feedback {
    /// Counts the nginx or HAProxy workers that still finish requests with an earlier configuration. `None` if the
    /// balancer uses its built-in proxy.
    old_workers: Option<CountOldWorkers>,
    /// For each draining backend: the state (offer and deploys) by which this balancer routes requests to it, and since
    /// when that state is in effect.
    in_effect_since: HashMap<NodeId, (Routing, Instant)>,
    open_in_old_processes: watch::Receiver<OpenInOldProcesses>,
    /// This balancer's current problems that affect backends, and must be reported to them.
    impacts: watch::Receiver<Arc<Vec<Impact>>>,
    /// The traffic statistics of recent deploys that can still be rolled back.
    watch_reports: watch::Receiver<WatchReports>,
}

/// The part of a backend's state that decides which of its programs can get new requests.
#[derive(PartialEq)]
struct Routing {
    offer: Arc<Offer>,
    /// The deploys that can still be rolled back automatically. Both the old and the new program of each can get
    /// requests.
    watched: Vec<Takeover>,
}

impl Feedback {
    /// Creates the state from which a balancer computes its reports to backends. `board` lists the balancer's current
    /// problems. `old_workers` counts the outdated workers of nginx or HAProxy, and is `None` with the built-in proxy.
    pub fn new(
        old_workers: Option<CountOldWorkers>,
        open_in_old_processes: watch::Receiver<OpenInOldProcesses>,
        watch_reports: watch::Receiver<WatchReports>,
        board: &Board,
    ) -> Self {
        Self {
            old_workers,
            in_effect_since: HashMap::new(),
            open_in_old_processes,
            impacts: board.impacts(),
            watch_reports,
        }
    }

    /// Waits until a problem that affects backends appears or is resolved, or there are new traffic statistics for a
    /// recent deploy.
    pub async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.impacts.changed() => {}
            Ok(()) = self.watch_reports.changed() => {}
            else => std::future::pending().await,
        }
    }

    /// Returns this balancer's feedback for each backend, and whether it must be computed again soon because a drain is
    /// in progress. Call it after the problems of `pools` have been added to the balancer's list of problems (`Board`).
    pub fn compute(&mut self, roster: &Roster, pools: &Pools, now: Instant) -> (HashMap<NodeId, OfferFeedback>, bool) {
        let mut by_node = self.problems_by_node(pools);
        let previous = std::mem::take(&mut self.in_effect_since);
        let mut watch_reports = self.watch_reports.get_and_update();
        let mut needs_recount = false;

        for member in roster.members.iter().filter(|member| member.state.is_active()) {
            for problem in missing_login_servers(member, pools) {
                by_node.entry(member.id).or_default().problems.push(problem);
            }

            if !member.deploys.watched.is_empty() {
                by_node.entry(member.id).or_default().traffic = match self.old_workers {
                    None => TrafficReport::Counted(watch_reports.remove(&member.id).unwrap_or_default()),
                    Some(_) => TrafficReport::Unseen,
                };
            }

            let Some(offer) = &member.offer else { continue };
            let draining: Vec<&App> =
                offer.apps.iter().filter(|(_, state)| state.is_draining()).map(|(app, _)| app).collect();
            if draining.is_empty() {
                continue;
            }

            // Report the number of open requests to a draining backend only once the drain is in effect on this
            // balancer. Until then, the balancer could still send it new requests.
            let feedback = by_node.entry(member.id).or_default();
            if endpoints(member, &draining, pools).iter().all(|endpoint| is_in_effect(endpoint, pools)) {
                let routing = Routing { offer: Arc::clone(offer), watched: member.deploys.watched.clone() };
                let since = match previous.get(&member.id) {
                    Some((previous_routing, since)) if *previous_routing == routing => *since,
                    _ => now,
                };
                self.in_effect_since.insert(member.id, (routing, since));

                if now - since >= SETTLE_TIME {
                    self.report_open(feedback, member, &draining, pools, now);
                }
            }

            // Count the open requests again soon, unless they have reached zero for good. In the state `Finishing`, a
            // draining application may still get new requests, so the number can rise again.
            let is_finishing = offer.apps.iter().any(|(_, state)| *state == AppState::Finishing);
            needs_recount |= feedback.open != Some(0) || is_finishing;
        }

        (by_node, needs_recount)
    }

    /// Returns feedback for each backend with the problems that affect it, taken from `pools` and from this balancer's
    /// list of problems. It also has the choice of each database's primary.
    fn problems_by_node(&mut self, pools: &Pools) -> HashMap<NodeId, OfferFeedback> {
        let mut by_node: HashMap<NodeId, OfferFeedback> = HashMap::new();

        // First report to each backend the databases for which it gets no connections because it is not their primary.
        // These come first because the backend must react to them, and later problems may not fit into the datagram.
        for (app, database) in &pools.databases {
            for offer in &database.waiting {
                let problem = OfferProblem::Waits(app.clone(), offer.behind.clone());
                by_node.entry(offer.node).or_default().problems.push(problem);
            }
            for (node, choice) in &database.choices {
                by_node.entry(*node).or_default().choices.push((app.clone(), *choice));
            }
        }

        for (node, problem) in offer_problems(&self.impacts.get_and_update(), pools) {
            by_node.entry(node).or_default().problems.push(problem);
        }
        by_node
    }

    /// Sets in `feedback` how many requests are open at the `draining` applications of `member`, and which of them are
    /// already idle. Sets nothing while an older process of this balancer may still send new requests.
    fn report_open(
        &self,
        feedback: &mut OfferFeedback,
        member: &Member,
        draining: &[&App],
        pools: &Pools,
        now: Instant,
    ) {
        let Some(in_old_processes) = self.count_in_old_processes(member, draining, pools) else { return };
        let open = in_old_processes + self.count_open(member, draining, pools, now);
        feedback.open = Some(open);

        // Also report which of the draining applications are already idle. Only the built-in proxy can tell: with nginx
        // or HAProxy, open requests are not known per application.
        let is_proxy_mode = self.old_workers.is_none();
        if open > 0 && is_proxy_mode {
            let is_busy = |app: &App| {
                self.count_in_old_processes(member, &[app], pools) != Some(0)
                    || self.count_open(member, &[app], pools, now) > 0
            };
            feedback.idle = IdleApps::all_but(draining.iter().filter(|app| is_busy(app)).map(|app| &app.name));
        }
    }

    /// Counts what older processes of this balancer have open at `apps` of `member`. Returns `None` while one of these
    /// processes may still send new requests.
    fn count_in_old_processes(&self, member: &Member, apps: &[&App], pools: &Pools) -> Option<u32> {
        let open = self.open_in_old_processes.get()?;
        Some(apps.iter().filter_map(|app| open.get(&pools.address_of(member, app))).sum())
    }

    /// Counts the requests and connections at `apps` of `member` that their drain must wait for.
    fn count_open(&self, member: &Member, apps: &[&App], pools: &Pools, now: Instant) -> u32 {
        // In generate mode, this process counts only the connections to internal applications and to stable aliases. It
        // cannot see the others, so count each old worker process of nginx or HAProxy as one open request too.
        let old_workers = match &self.old_workers {
            Some(count) if apps.iter().any(|app| !app.is_internal()) => count(),
            _ => 0,
        };

        let count = |((name, address), load): (&EndpointKey, &Arc<Load>)| {
            let app = apps.iter().find(|app| app.name == *name && pools.address_of(member, app) == *address)?;

            // The last backend of a route keeps getting requests while it drains, so count only its long-lived ones.
            // UDP flows cannot be classified that way, so count all of them until the drain's grace period is over.
            let is_in_udp_grace =
                |drain: &Drain| app.protocol == Protocol::Udp && now < drain.since + app.settings.drain_grace();
            let counts_only_lasting = load.drain().is_some_and(|drain| drain.is_last && !is_in_udp_grace(&drain));
            let counter = if counts_only_lasting { &load.lasting } else { &load.active };
            Some(counter.load(Ordering::SeqCst))
        };
        old_workers + pools.all_loads().filter_map(count).sum::<u32>()
    }
}

/// Tells each backend whose own address is in the generated file about that file, so that its deploys miss this balancer
/// while scrimp is stopped. `template_has_ready_path` is whether the template declares the ready path.
pub fn add_direct_file(by_node: &mut HashMap<NodeId, OfferFeedback>, pools: &Pools, template_has_ready_path: bool) {
    let has_port_80 = matches!(pools.tcp_port_routes(ready_path::PORT), Some(PortRoutes::Http(_)));
    let file = DirectFile { has_ready_path: template_has_ready_path && has_port_80 };

    for endpoint in pools.endpoints.values().filter(|endpoint| endpoint.tunnel.is_none()) {
        by_node.entry(endpoint.node).or_default().direct_file = Some(file);
    }
}

/// Returns a problem for each login server that an application of `member` requires, but no backend offers.
#[must_use]
pub fn missing_login_servers(member: &Member, pools: &Pools) -> BTreeSet<OfferProblem> {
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

/// Returns the endpoints for `apps` of `member`. Applications that this balancer refuses have none.
fn endpoints<'a>(member: &Member, apps: &[&App], pools: &'a Pools) -> Vec<&'a Endpoint> {
    apps.iter().filter_map(|app| pools.endpoints.get(&(app.name.clone(), pools.address_of(member, app)))).collect()
}

/// Returns whether the proxy, or the generated nginx or HAProxy configuration, already reflects the current drain state
/// of `endpoint`. It must get no new requests, unless it is the last backend of a route and its state is `Finishing` or
/// `Pausing`.
fn is_in_effect(endpoint: &Endpoint, pools: &Pools) -> bool {
    let is_last = |drain: Option<Drain>| drain.is_some_and(|drain| drain.is_last);
    let is_serving = is_last(pools.drain_of(endpoint));
    let may_serve = matches!(endpoint.condition.app_state, AppState::Finishing | AppState::Pausing);
    let load_matches_pools = endpoint.load.is_unready() && is_last(endpoint.load.drain()) == is_serving;

    load_matches_pools && (may_serve || !is_serving)
}

/// Returns the number of open requests for each backend address, summed over this process and the balancer's older
/// processes. After a binary upgrade, this process sends the result to its successor.
pub fn count_all(pools: &Pools, in_old_processes: &OpenInOldProcesses) -> OpenInOldProcesses {
    let mut open = in_old_processes.clone()?;
    for ((_, address), count) in pools.open_counts() {
        *open.entry(*address).or_default() += count;
    }

    open.retain(|_, count| *count > 0);
    Some(open)
}

/// Returns the problems to report to backends, each with the backend that it affects.
fn offer_problems(impacts: &[Impact], pools: &Pools) -> BTreeSet<(NodeId, OfferProblem)> {
    let mut problems = BTreeSet::new();
    for impact in impacts {
        match impact {
            Impact::Offer(node, problem) => {
                problems.insert((*node, problem.clone()));
            }
            Impact::ClosedPort { port, transport } => {
                // Leave out why the port is closed. That can change every few seconds if the program that occupies
                // the port keeps restarting, and the feedback would change each time.
                let reason = format!("its port {port} is not open there: see `scrimp status` on that machine");
                let is_for_port = |route: &&Route| {
                    route.listen == *port && route.transport == *transport && route.https != AutoHttps::Copy
                };

                for pool in pools.routes.iter().filter(is_for_port).map(|route| &route.pool) {
                    let problem = OfferProblem::Refused(pool.app.clone(), reason.clone().into());
                    problems.extend(pool.all_backends().map(|backend| (backend.node, problem.clone())));
                }
            }
        }
    }
    problems
}

/// Waits up to 2 s until the balancers have accepted or refused this backend's newest offer. Returns a suffix for the
/// response to a reload, which lists the refused applications. It is empty if the balancers accept all. It leaves out
/// the applications in `omitted`.
pub async fn refusals(gossip: &Gossip, omitted: &[AppName]) -> String {
    let Some(report) = gossip.wait_for_feedback(FEEDBACK_TIMEOUT).await else {
        return "; not all balancers have confirmed it yet: `scrimp status` will show what they refuse".to_owned();
    };

    let is_listed = |problem: &OfferProblem| problem.app().is_none_or(|app| !omitted.contains(app));
    let refused = report.offer_problems().filter(|(_, problem)| is_listed(problem)).filter(|(_, problem)| {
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

#[cfg(test)]
mod tests {
    use scrimp_model::member::Reach;
    use scrimp_model::name::Port;
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    /// A balancer with one backend, whose application `web` has an old and a new program.
    struct Balancer {
        roster: Roster,
        feedback: Feedback,
        now: Instant,
    }

    impl Balancer {
        /// Creates a balancer that compares the draining old program with the new one, as for `restart --watch`.
        fn watching() -> Self {
            let port = |number| Port::new(number).unwrap();
            let app = |number| App::new("web".parse().unwrap(), Protocol::Http, port(number), port(80));

            let mut roster = Roster::of_one(([10, 0, 0, 2], 8080).into(), Protocol::Http, port(80), Reach::Responds);
            let backend = &mut roster.members[1];
            backend.offer =
                Some(Arc::new(Offer::new(vec![(app(8080), AppState::Draining), (app(8081), AppState::Ready)])));
            backend.deploys.watched =
                vec![Takeover { old: port(8080), new: port(8081), deadline_seconds: 30, diverts_gets: false }];

            let no_old_process = watch::channel(Some(HashMap::new())).1;
            let feedback = Feedback::new(None, no_old_process, watch::Sender::default().subscribe(), &Board::default());
            Self { roster, feedback, now: Instant::now() }
        }

        /// Returns the number of open requests that the balancer reports after `delay`.
        fn open_after(&mut self, delay: Duration) -> Option<u32> {
            self.now += delay;
            let pools = Pools::default().next_with(&[], &self.roster, &PoolInputs::default(), self.now);
            Pools::default().update_loads(&pools);

            let (by_node, _) = self.feedback.compute(&self.roster, &pools, self.now);
            by_node[&self.roster.members[1].id].open
        }
    }

    #[test]
    fn end_of_a_watch_restarts_the_settle_time() {
        let mut balancer = Balancer::watching();
        assert_eq!(balancer.open_after(Duration::ZERO), None);
        assert_eq!(balancer.open_after(SETTLE_TIME), Some(0));

        balancer.roster.members[1].deploys.watched.clear();
        assert_eq!(balancer.open_after(SETTLE_TIME), None, "a proxy thread may still choose the old program");
        assert_eq!(balancer.open_after(SETTLE_TIME), Some(0));
    }
}
