//! The applications that a node offers to the cluster, and their draining: the balancers send no new requests and
//! finish the open ones.
//!
//! A user and a termination notice can each drain a backend. It serves again when neither wants that.
//!
//! A balancer can offer applications of its own machine too. If a backend runs on the same machine and offers them, the
//! balancer leaves them to it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use scrimp_admin::{BackendAction, BackendRequest};
use scrimp_config::AppConfig;
use scrimp_gossip::Gossip;
use scrimp_health::{Check, Target};
use scrimp_model::app::{App, AppState, Offer};
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::{AppName, NodeName, Port};
use scrimp_report::{JoinReport, LocalAppReport, NoticeReport, OfferProblem, Reaction};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Poll interval for the feedback of the balancers, and for probes of an application.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the balancers to confirm that the applications are offered again.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// The answer to `scrimp restart` without a program.
const NO_PROGRAM: &str = "this node runs no program that it could restart: use `scrimp drain -- COMMAND` with \
    the command that restarts yours, or start it with `scrimp backend ... -- ./server`";
/// Capacity of the channel for drain and restart requests.
pub const REQUESTS_MAX: usize = 1;

/// The applications that this node offers, in the states that the health checks report or in one that is set here.
#[derive(Debug, Clone)]
pub struct Offering {
    gossip: Arc<Gossip>,
    apps: watch::Sender<Apps>,
    /// The applications that are checked: all of `apps`.
    targets: watch::Sender<Arc<Vec<Target>>>,
    reports: watch::Receiver<Arc<Vec<LocalAppReport>>>,
    /// The state of all applications. `None`: each has the state that its health check reports.
    state: watch::Sender<Option<AppState>>,
    /// The termination notices for this machine.
    notices: watch::Receiver<Arc<NoticeReport>>,
    /// The applications with the states that are offered.
    offered: watch::Sender<Arc<Vec<LocalAppReport>>>,
    /// The number of requests and connections that this node itself has open to its applications while they drain.
    /// `None` as long as it may send new requests.
    open_here: watch::Receiver<Option<u32>>,
}

/// The applications of this node. While its program is replaced, two programs serve them, at different ports.
#[derive(Debug, Clone, Default)]
struct Apps {
    /// The applications of the configuration, with the ports of the running program.
    running: Vec<AppConfig>,
    /// The applications at the ports of a new program. They are checked, but not offered yet.
    next: Vec<AppConfig>,
    /// The applications at the ports of old programs, which drain.
    old: Vec<AppConfig>,
    /// The applications in containers, with the ports at which these are published.
    containers: Vec<AppConfig>,
    /// Applications that a backend on this machine offers.
    left_to_backend: Vec<(AppName, Port)>,
}

impl Apps {
    fn all(&self) -> impl Iterator<Item = &AppConfig> {
        self.running.iter().chain(&self.next).chain(&self.old).chain(&self.containers)
    }

    /// Whether this node offers `app`. The health checks may still report applications that are gone.
    fn offers(&self, app: &App) -> bool {
        let offered = [&self.running, &self.old, &self.containers];
        !is_left(&self.left_to_backend, app) && offered.iter().any(|apps| has(apps, app))
    }
}

fn is_left(left: &[(AppName, Port)], app: &App) -> bool {
    left.iter().any(|(name, port)| (name, *port) == (&app.name, app.port))
}

/// Fails if the balancers would refuse an offer of these applications.
fn check_size(apps: &Apps) -> Result<(), String> {
    let offer = Offer { apps: apps.all().map(|app| (app.app.clone(), AppState::Ready)).collect() };
    offer.check().map_err(|error| error.to_string())
}

/// Returns whether `apps` has this application at this port.
fn has(apps: &[AppConfig], app: &App) -> bool {
    apps.iter().any(|one| one.app.name == app.name && one.app.port == app.port)
}

impl Offering {
    /// Returns the offering of `apps`, and the task that runs their health checks until `closed`. `open_here` is the
    /// number of requests and connections that the node itself has open to them.
    pub fn new(
        gossip: &Arc<Gossip>,
        notices: watch::Receiver<Arc<NoticeReport>>,
        apps: Vec<AppConfig>,
        open_here: watch::Receiver<Option<u32>>,
        closed: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + use<>) {
        let (reports, reports_rx) = watch::channel(Arc::default());
        let offering = Self {
            gossip: Arc::clone(gossip),
            apps: watch::Sender::default(),
            targets: watch::Sender::default(),
            reports: reports_rx,
            state: watch::Sender::new(None),
            notices,
            offered: watch::Sender::default(),
            open_here,
        };
        offering.set_apps(apps);
        let roster = gossip.roster.clone();
        let advertised = move || roster.get().this_node().map(|me| me.address.ip());
        let checks = scrimp_health::run(offering.targets.subscribe(), advertised, reports, closed);
        (offering, checks)
    }

    /// Returns the applications of the configuration, with the ports of the running program.
    pub fn apps(&self) -> Vec<AppConfig> {
        self.apps.get().running
    }

    /// Replaces the applications. They are offered when their first health check is over.
    pub fn set_apps(&self, apps: Vec<AppConfig>) {
        self.change_apps(|all| all.running = apps);
    }

    fn change_apps(&self, change: impl FnOnce(&mut Apps)) {
        self.apps.send_modify(change);
        let apps = self.apps.get();
        let checked = apps.all().filter(|app| !is_left(&apps.left_to_backend, &app.app));
        self.targets.send_replace(Arc::new(checked.map(target).collect()));
    }

    /// Replaces the applications, and offers them as soon as the health checks report them. They do so at once.
    pub async fn replace_apps(&self, apps: Vec<AppConfig>) {
        self.set_apps(apps);
        let apps = self.apps.get();
        let expected: Vec<&AppConfig> = apps.running.iter().filter(|app| apps.offers(&app.app)).collect();
        let is_new = |reports: &Arc<Vec<LocalAppReport>>| {
            expected.iter().all(|app| reports.iter().any(|report| app.app == report.app))
        };
        let _ = timeout(PROBE_TIMEOUT, self.reports.clone().wait_for(is_new)).await;
        self.publish().await;
    }

    /// Stops offering applications that a backend on this machine offers too. Runs until `closed`.
    pub async fn defer_to_local_backend(self, closed: CancellationToken) {
        let mut roster = self.gossip.roster.clone();
        loop {
            let others = offered_by_backends_here(&roster.get_and_update());
            if self.apps.get().left_to_backend != others {
                self.change_apps(|all| all.left_to_backend = others);
                self.publish().await;
            }
            if !matches!(closed.run_until_cancelled(roster.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Waits until the first health check of each application has ended.
    pub async fn wait_until_checked(&self) {
        let is_checked = |report: &LocalAppReport| report.state == AppState::Ready || report.reason.is_some();
        let count = self.targets.get().len();
        let are_checked = |reports: &Arc<Vec<_>>| reports.iter().filter(|report| is_checked(report)).count() >= count;
        let _ = timeout(PROBE_TIMEOUT, self.reports.clone().wait_for(are_checked)).await;
    }

    /// Replaces the applications in containers. They are offered when their first health check is over.
    ///
    /// # Errors
    /// If the balancers would refuse the offer, because it is too large. Then nothing changes.
    pub fn set_containers(&self, containers: Vec<AppConfig>) -> Result<(), String> {
        let last = self.apps.get();
        if last.containers != containers {
            check_size(&Apps { containers: containers.clone(), ..last })?;
            self.change_apps(|all| all.containers = containers);
        }
        Ok(())
    }

    /// Checks the applications of a new configuration, together with those in containers.
    ///
    /// # Errors
    /// If the balancers would refuse the offer.
    pub fn check_apps(&self, apps: &[AppConfig]) -> Result<(), String> {
        check_size(&Apps { running: apps.to_vec(), ..self.apps.get() })
    }

    /// Checks the applications of a new program without offering them. `apps` replaces those of an earlier call.
    ///
    /// # Errors
    /// If the balancers would refuse the offer while the old program drains, because it is too large.
    pub fn check_next(&self, apps: Vec<AppConfig>) -> Result<(), String> {
        check_size(&Apps { next: apps.clone(), ..self.apps.get() })?;
        self.change_apps(|all| all.next = apps);
        Ok(())
    }

    /// Waits until all applications of the new program pass their health checks.
    ///
    /// # Errors
    /// If that takes longer than `limit`. The text names an application and the reason.
    pub async fn wait_for_next(&self, limit: Duration) -> Result<(), String> {
        let next = self.apps.get().next;
        let mut reports = self.reports.clone();
        let is_ready = |report: &LocalAppReport| report.state == AppState::Ready && has(&next, &report.app);
        let all_ready = |reports: &Arc<Vec<_>>| reports.iter().filter(|report| is_ready(report)).count() == next.len();
        if matches!(timeout(limit, reports.wait_for(all_ready)).await, Ok(Ok(_))) {
            return Ok(());
        }
        let reports = reports.get();
        let silent = reports.iter().find(|report| has(&next, &report.app) && !is_ready(report));
        let name = silent.map_or_else(String::new, |report| report.app.name.to_string());
        let reason = silent.and_then(|report| report.reason.as_deref()).unwrap_or("its health check has not ended");
        Err(format!("{name} does not answer within {limit:?}: {reason}"))
    }

    /// Offers the applications at the ports of `to`, and drains them at their current ports. Returns the drained ones,
    /// for [`Offering::remove_old`] or for a rollback.
    pub async fn switch(&self, to: &[AppConfig]) -> Vec<AppConfig> {
        let mut drained = Vec::new();
        self.change_apps(|all| {
            all.next.clear();
            all.old.retain(|app| !has(to, &app.app));
            // A reload may have changed the applications in the meantime, but not their ports.
            for new in to {
                if let Some(app) = all.running.iter_mut().find(|app| app.app.name == new.app.name) {
                    drained.push(app.clone());
                    app.app.port = new.app.port;
                }
            }
            all.old.extend_from_slice(&drained);
        });
        self.publish().await;
        drained
    }

    /// Returns the balancers that cannot connect to an application of this node.
    pub fn cut_off(&self) -> Vec<NodeName> {
        let report = self.gossip.join.get();
        let unreachable =
            report.offer_problems().filter(|(_, problem)| matches!(problem, OfferProblem::Unreachable(..)));
        unreachable.map(|(balancer, _)| balancer.clone()).collect()
    }

    /// Waits until a balancer cannot connect to one of `apps`, and returns its report. Ignores the balancers in `cut_off`.
    pub async fn wait_for_unreachable(&self, apps: &[AppConfig], cut_off: &[NodeName]) -> String {
        let is_one = |problem: &OfferProblem| apps.iter().any(|app| problem.is_unreachable(&app.app));
        let mut join = self.gossip.join.clone();
        loop {
            let report = join.get_and_update();
            let found = report.offer_problems().find(|(name, problem)| is_one(problem) && !cut_off.contains(name));
            if let Some((balancer, problem)) = found {
                return format!("balancer {balancer} {problem}");
            }
            if join.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Removes the drained applications of an old program from the offer. The balancers close open connections to them.
    pub async fn remove_old(&self, apps: &[AppConfig]) {
        self.change_apps(|all| all.old.retain(|app| !has(apps, &app.app)));
        self.publish().await;
    }

    /// Returns the applications with the states that are offered.
    pub fn offered(&self) -> watch::Receiver<Arc<Vec<LocalAppReport>>> {
        self.offered.subscribe()
    }

    /// Offers the applications in their current states.
    pub async fn publish(&self) {
        let apps = self.apps.get();
        let mut reports = Vec::clone(&self.reports.get());
        reports.retain(|report| apps.offers(&report.app));
        let reaction = self.notices.get().reaction;
        let drains = (reaction == Some(Reaction::Drain)).then_some(AppState::Draining);
        if let Some(state) = self.state.get().or(drains) {
            // The health of an application does not matter while it is out of rotation.
            reports.iter_mut().for_each(|report| (report.state, report.reason) = (state, None));
        }
        if reaction == Some(Reaction::ReduceWeight) {
            reports.iter_mut().for_each(|report| report.app.weight = report.app.weight.reduced());
        }
        for report in reports.iter_mut().filter(|report| has(&apps.old, &report.app)) {
            (report.state, report.reason) = (AppState::Draining, None);
        }
        note_changes(&mut reports, &self.offered.get(), SystemTime::now());
        let offer = Offer { apps: reports.iter().map(|report| (report.app.clone(), report.state)).collect() };
        self.offered.send_replace(Arc::new(reports));
        self.gossip.offer(offer).await;
    }

    /// Sets the state of all applications, or leaves it to the health checks, and offers them.
    pub async fn set(&self, state: Option<AppState>) {
        self.state.send_replace(state);
        self.publish().await;
    }

    fn is_balancer(&self) -> bool {
        self.gossip.roster.get().this_node().is_some_and(|me| me.role == Some(Role::Balancer))
    }

    /// Returns whether this node has applications.
    pub fn has_apps(&self) -> bool {
        !self.apps.get().running.is_empty()
    }

    /// Returns whether the applications are drained until `scrimp undrain`.
    pub fn is_drained(&self) -> bool {
        self.state.get() == Some(AppState::Draining)
    }

    /// Offers the applications whenever a health check reports a new state, or a termination notice changes it, until
    /// `stopping`.
    pub async fn follow(mut self, stopping: CancellationToken) {
        loop {
            self.reports.mark_unchanged();
            self.notices.mark_unchanged();
            self.publish().await;
            tokio::select! {
                changed = self.reports.changed() => if changed.is_err() { return },
                changed = self.notices.changed() => if changed.is_err() { return },
                () = stopping.cancelled() => return,
            }
        }
    }

    /// Returns the offering of a balancer that has served its last client, so that only others use the applications.
    pub fn used_by_others(self) -> Self {
        Self { open_here: watch::channel(Some(0)).1, ..self }
    }

    /// Waits until this node's own roster has its applications.
    pub async fn wait_until_offered(&self) {
        let count = self.targets.get().len();
        let offered = |roster: &Roster| roster.this_node()?.offer.as_ref().map(|offer| offer.apps.len());
        let is_offered = |roster: &Arc<Roster>| offered(roster).unwrap_or(0) >= count;
        let _ = timeout(PROBE_TIMEOUT, self.gossip.roster.clone().wait_for(is_offered)).await;
    }

    /// Returns a channel for requests to drain the applications of a balancer, and the task that answers them.
    pub fn answer_requests(
        &self,
        closed: CancellationToken,
    ) -> (mpsc::Sender<BackendRequest>, impl Future<Output = ()> + use<>) {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        (sender, self.clone().serve(requests, None, closed))
    }

    /// Answers requests to drain, until `stopping`. Passes on requests to restart the program, if there is one.
    pub async fn serve(
        self,
        mut requests: mpsc::Receiver<BackendRequest>,
        restarts: Option<mpsc::Sender<BackendRequest>>,
        stopping: CancellationToken,
    ) {
        while let Some(request) = stopping.run_until_cancelled(requests.recv()).await {
            // Without an admin address, no request comes.
            let Some(request) = request else { return stopping.cancelled().await };
            let (offering, restarts, stopping) = (self.clone(), restarts.clone(), stopping.clone());
            tokio::spawn(async move {
                if request.action == BackendAction::Restart {
                    match restarts {
                        Some(restarts) => drop(restarts.send(request).await),
                        None => drop(request.answer.send(Err(NO_PROGRAM.to_owned()))),
                    }
                    return;
                }
                let BackendRequest { action, limit, mut answer } = request;
                let drains = action == BackendAction::Drain;
                let work = async { if drains { offering.drain(limit).await } else { offering.undrain(limit).await } };
                tokio::select! {
                    outcome = work => drop(answer.send(outcome)),
                    // Without a client, only the wait for the balancers ends. The backend still drains.
                    () = answer.closed(), if drains => {}
                    () = stopping.cancelled() => {}
                }
            });
        }
    }

    /// Tells the balancers to send no new requests, and waits until the open ones have finished. Balancers that are
    /// down are ignored.
    ///
    /// # Errors
    /// If there is no application, or if that takes longer than `limit`. The text names the balancers that still use this
    /// backend. It stays drained.
    pub async fn drain(&self, limit: Duration) -> Result<String, String> {
        if self.is_balancer() && !self.has_apps() {
            return Err("this balancer offers no application of its own machine: there is nothing to drain".to_owned());
        }
        info!("draining: the balancers have {limit:?} to finish open requests");
        self.set(Some(AppState::Draining)).await;
        let mut state = self.state.subscribe();
        tokio::select! {
            drained = self.wait_until_unused(limit) => drained.map_err(|users| format!("not drained within {limit:?}: {users}"))?,
            _ = state.wait_for(|state| *state != Some(AppState::Draining)) => {
                return Err("the applications were offered again in the meantime (`scrimp undrain`)".to_owned());
            }
        }
        info!("drained: no balancer uses this node any more");
        Ok("drained: no balancer uses this node any more".to_owned())
    }

    /// Waits until the balancers have finished all open requests at the drained applications. Balancers that are down are
    /// ignored.
    ///
    /// # Errors
    /// If that takes longer than `limit`. The text names the balancers that still use them.
    pub async fn wait_until_unused(&self, limit: Duration) -> Result<(), String> {
        let deadline = Instant::now() + limit;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let report = self.gossip.wait_for_feedback(left).await;
            let open_here = self.open_here.get();
            let is_unused = |report: &JoinReport| {
                open_here == Some(0) && report.feedback.values().all(|feedback| feedback.open == Some(0))
            };
            if self.offered.get().is_empty() || report.as_ref().is_some_and(is_unused) {
                return Ok(());
            }
            if left.is_zero() {
                let report = report.unwrap_or_else(|| JoinReport::clone(&self.gossip.join.get()));
                return Err(users(&report, open_here));
            }
            sleep(POLL_INTERVAL.min(left)).await;
        }
    }

    /// Waits until all applications are healthy, and offers them again.
    ///
    /// # Errors
    /// If an application is not healthy within `limit`. The other applications are offered all the same.
    pub async fn undrain(&self, limit: Duration) -> Result<String, String> {
        let deadline = Instant::now() + limit;
        let apps = self.apps.get();
        let targets: Vec<Target> = apps.running.iter().chain(&apps.containers).map(target).collect();
        let mut failure = None;
        // The last health check may have been before a restart of the application.
        for target in targets.iter().filter(|target| target.check != Check::None) {
            let advertised = self.gossip.roster.get().this_node().map(|me| me.address.ip());
            while let Err(reason) = scrimp_health::probe(target, advertised, PROBE_TIMEOUT).await {
                if Instant::now() >= deadline {
                    failure = Some(format!("{} does not answer: {reason}", target.app.name));
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        self.set(None).await;
        let notice = NoticeReport::clone(&self.notices.get());
        if notice.reaction == Some(Reaction::Drain) {
            let text = notice.text.unwrap_or_default();
            return Ok(format!("the applications are offered again when the termination notice is withdrawn ({text})"));
        }
        info!("the applications are offered again");
        if let Some(failure) = failure {
            return Err(format!("{failure}; it is offered as soon as it answers"));
        }
        let are_ready = |reports: &Arc<Vec<LocalAppReport>>| reports.iter().all(|app| app.state != AppState::Starting);
        let mut offered = self.offered();
        let _ = tokio::time::timeout_at(deadline, offered.wait_for(are_ready)).await;
        let _ = self.gossip.wait_for_feedback(CONFIRM_TIMEOUT).await;
        Ok("the applications are offered again".to_owned())
    }
}

/// Returns the health check of an application.
pub fn target(app: &AppConfig) -> Target {
    Target { app: app.app.clone(), address: app.address, check: app.health.clone(), interval: app.health_interval }
}

/// Sets since when each application has its state. `last` are the applications as they were offered before.
fn note_changes(reports: &mut [LocalAppReport], last: &[LocalAppReport], now: SystemTime) {
    for report in reports {
        // While a program is replaced, two of its runs have the same name.
        let is_same = |last: &&LocalAppReport| {
            (&last.app.name, last.app.port, last.state) == (&report.app.name, report.app.port, report.state)
        };
        report.since = last.iter().find(is_same).map_or_else(|| Some(now.into()), |last| last.since);
    }
}

/// Lists the balancers that use this node, with their numbers of open requests. `open_here` is the node's own number.
fn users(report: &JoinReport, open_here: Option<u32>) -> String {
    let others = report.feedback.iter().map(|(balancer, feedback)| (format!("balancer {balancer}"), feedback.open));
    let users = others.chain([("this balancer".to_owned(), open_here)]).filter(|(_, open)| *open != Some(0));
    let users = users.map(|(balancer, open)| match open {
        Some(open) => {
            format!("{balancer} still has {open} open (requests, connections or old workers of nginx or HAProxy)")
        }
        None => format!("{balancer} has not confirmed that it sends nothing new"),
    });
    users.collect::<Vec<_>>().join("; ")
}

/// Returns the applications that backends on this machine offer.
fn offered_by_backends_here(roster: &Roster) -> Vec<(AppName, Port)> {
    let here = roster.this_node().map(|me| me.address.ip());
    let is_beside = |member: &&Member| {
        member.role == Some(Role::Backend) && member.state.is_active() && Some(member.address.ip()) == here
    };
    let offers = roster.members.iter().filter(is_beside).flat_map(|member| &member.offer);
    let mut all: Vec<_> = offers.flat_map(|offer| &offer.apps).map(|(app, _)| (app.name.clone(), app.port)).collect();
    all.sort();
    all
}
