//! The applications that a node offers to the cluster, and their states. `drain` takes them out of rotation and back.
//!
//! A user and a termination notice can each drain a backend. It serves again when neither wants that. A plain
//! `scrimp drain` lasts until `scrimp undrain`.
//!
//! A balancer can offer applications of its own machine too. If a backend runs on the same machine and offers them, the
//! balancer leaves them to it.

mod database;
mod deploy;
mod drain;
mod overrides;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub use drain::OwnFeedback;
use overrides::Overrides;
use scrimp_config::AppConfig;
use scrimp_gossip::Gossip;
use scrimp_health::Target;
use scrimp_model::app::{App, AppState, Offer, Promotion, Protocol};
use scrimp_model::deploy::Deploys;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::{AppName, NodeName, Port, ProgramName, Release};
use scrimp_model::tunnel::{LocalApps, LocalTarget};
use scrimp_model::worker::{WORKERS_MAX, Worker};
use scrimp_report::requests::{BackendAction, BackendError, BackendRequest};
use scrimp_report::{LocalAppReport, NoticeReport, OfferProblem, Reaction};
use scrimp_sys::state_file::StateFile;
use scrimp_sys::watch::Watched as _;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The answer to `scrimp restart` without a program.
pub const NO_PROGRAM: &str = "this node runs no program that it could restart: use `scrimp drain -- COMMAND` with \
    the command that restarts yours, or let scrimp start it, with [program] in its configuration";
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
    /// The states that replace those of the health checks.
    overrides: watch::Sender<Overrides>,
    /// The part of `overrides` that lasts until `scrimp undrain`.
    lasting: watch::Sender<Overrides>,
    /// Keeps `lasting` for the next start.
    saved_drains: Option<StateFile>,
    /// The termination notices for this machine.
    notices: watch::Receiver<Arc<NoticeReport>>,
    /// The applications with the states that are offered.
    offered: watch::Sender<Arc<Vec<LocalAppReport>>>,
    /// The addresses of the offered applications on this machine.
    local_apps: watch::Sender<Arc<LocalApps>>,
    /// The deploys that the cluster is told about.
    deploys: watch::Sender<Deploys>,
    /// This node's own use of its applications. `None` if it serves no clients.
    own_feedback: Option<watch::Receiver<OwnFeedback>>,
    /// Locked while this node acts on the balancers' choice for a database.
    election_turn: Arc<Mutex<()>>,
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
    /// Whether the old program of a watch gets the visitors, while a balancer checks the new one.
    old_serves: bool,
    /// The applications in `old` whose drain has reached its deadline.
    closing: Vec<AppConfig>,
    /// The applications in containers, with the ports at which these are published.
    containers: Vec<AppConfig>,
    /// Applications that a backend on this machine offers.
    left_to_backend: Vec<(AppName, Port)>,
    /// The run of a program at each port.
    runs: BTreeMap<Port, Run>,
    /// The releases that the file servers still have, while `running` names the next ones.
    served_releases: Option<BTreeMap<AppName, Release>>,
    /// See [`Offering::note_users`].
    has_several_users: bool,
    /// The programs without applications.
    workers: BTreeMap<ProgramName, Worker>,
    /// The applications that a running `scrimp undrain` names.
    promotions: BTreeMap<AppName, Promotion>,
}

/// One run of a program. An upgrade passes it to the next version as JSON.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// The name of its release.
    pub release: Option<Release>,
    /// The id of its user.
    pub user: Option<u32>,
    /// Whether it has ended by itself.
    pub has_exited: bool,
}

impl Apps {
    fn file_releases(&self) -> BTreeMap<AppName, Release> {
        let of_files = |own: &AppConfig| Some((own.app.name.clone(), own.files.as_ref()?.release.clone()?));
        self.running.iter().filter_map(of_files).collect()
    }

    fn all(&self) -> impl Iterator<Item = &AppConfig> {
        self.running.iter().chain(&self.next).chain(&self.old).chain(&self.containers)
    }

    /// Whether this node offers `app`. The health checks may still report applications that are gone.
    fn offers(&self, app: &App) -> bool {
        let offered = [&self.running, &self.old, &self.containers];
        !is_listed(&self.left_to_backend, app) && offered.iter().any(|apps| has(apps, app))
    }
}

fn is_listed(list: &[(AppName, Port)], app: &App) -> bool {
    list.iter().any(|(name, port)| (name, *port) == (&app.name, app.port))
}

/// Fails if the balancers would refuse an offer of these applications.
fn check_size(apps: &Apps) -> Result<(), String> {
    let offer = Offer::new(
        apps.all()
            .map(|app| (app.app.with_all_labels(app.program.is_some() || app.files.is_some()), AppState::Ready))
            .collect(),
    );
    offer.check().map_err(|error| error.to_string())
}

/// Returns whether `apps` has this application at this port.
fn has(apps: &[AppConfig], app: &App) -> bool {
    apps.iter().any(|one| one.app.name == app.name && one.app.port == app.port)
}

/// Runs the health checks until `closed`.
async fn check_health(
    targets: watch::Receiver<Arc<Vec<Target>>>,
    mut roster: watch::Receiver<Arc<Roster>>,
    reports: watch::Sender<Arc<Vec<LocalAppReport>>>,
    closed: CancellationToken,
) {
    // Without this node's address, the first check would find each application local-only.
    let _ = closed.run_until_cancelled(roster.wait_for(|roster| roster.this_node().is_some())).await;
    let advertised = move || roster.get().this_node().map(|me| me.address.ip());
    scrimp_health::run(targets, advertised, reports, closed).await;
}

impl Offering {
    /// Returns the offering of `apps`, and the task that runs their health checks until `closed`. `own_feedback` is a
    /// balancer's own use of them.
    pub fn new(
        gossip: &Arc<Gossip>,
        notices: watch::Receiver<Arc<NoticeReport>>,
        apps: Vec<AppConfig>,
        own_feedback: Option<watch::Receiver<OwnFeedback>>,
        closed: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + use<>) {
        let (reports, reports_rx) = watch::channel(Arc::default());
        let offering = Self {
            gossip: Arc::clone(gossip),
            apps: watch::Sender::default(),
            targets: watch::Sender::default(),
            reports: reports_rx,
            overrides: watch::Sender::default(),
            lasting: watch::Sender::default(),
            saved_drains: None,
            notices,
            offered: watch::Sender::default(),
            local_apps: watch::Sender::default(),
            deploys: watch::Sender::default(),
            own_feedback,
            election_turn: Arc::default(),
        };
        offering.set_apps(apps);
        let checks = check_health(offering.targets.subscribe(), gossip.roster.clone(), reports, closed);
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
        let checked = apps.all().filter(|app| !is_listed(&apps.left_to_backend, &app.app));
        let target = |app: &AppConfig| {
            // A fixed port is guarded only against the other programs.
            let is_its_own = app.program.is_some() && (app.has_auto_port || apps.has_several_users);
            let run = apps.runs.get(&app.app.port).filter(|_| is_its_own);
            let Run { user, has_exited, .. } = run.cloned().unwrap_or_default();
            Target { user, has_exited: has_exited && app.has_auto_port, ..target(app) }
        };
        self.targets.send_replace(Arc::new(checked.map(target).collect()));
    }

    /// Replaces the applications, and offers them as soon as the health checks report them. They do so at once. Those in
    /// `retired` drain until [`Offering::remove_old`].
    pub async fn replace_apps(&self, apps: Vec<AppConfig>, retired: Vec<AppConfig>) {
        self.change_apps(|all| {
            all.running = apps;
            all.old.extend(retired);
        });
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
            // A drained database must stay so while that backend restarts.
            for database in others.iter().filter(|app| app.is_database()) {
                let state = database.settings.stays_drained.then_some(AppState::Draining);
                let names = std::slice::from_ref(&database.name);
                if self.lasting.get().of(&database.name) != state {
                    let _ = self.set_lasting(names, state);
                    self.overrides.send_modify(|overrides| overrides.change(names, |_| state));
                }
            }
            let others: Vec<_> = others.into_iter().map(|app| (app.name, app.port)).collect();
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
        let is_checked = |report: &LocalAppReport| {
            report.state == AppState::Ready && report.location.is_some() || report.reason.is_some()
        };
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
        let reason =
            silent.and_then(|report| report.reason.clone()).unwrap_or_else(|| "its health check has not ended".into());
        Err(format!("{name} does not answer within {limit:?}: {reason}"))
    }

    /// Offers the applications at the ports of `to`, and drains them at their current ports. Returns the drained ones,
    /// for [`Offering::remove_old`] or for a rollback.
    pub async fn switch(&self, to: &[AppConfig]) -> Vec<AppConfig> {
        let mut drained = Vec::new();
        self.change_apps(|all| {
            all.next.clear();
            all.old_serves = false;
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

    /// Like [`Offering::switch`], but `to` replaces all applications of `program` with port `auto`, and their settings.
    pub async fn exchange(&self, program: &ProgramName, to: &[AppConfig]) -> Vec<AppConfig> {
        let is_replaced = |old: &mut AppConfig| {
            old.has_auto_port && old.program.as_ref() == Some(program)
                || to.iter().any(|new| new.app.name == old.app.name)
        };
        let mut drained = Vec::new();
        self.change_apps(|all| {
            all.next.clear();
            all.old_serves = false;
            all.old.retain(|app| !has(to, &app.app));
            drained.extend(all.running.extract_if(.., is_replaced));
            all.running.extend_from_slice(to);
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
        self.change_apps(|all| {
            all.old.retain(|app| !has(apps, &app.app));
            all.closing.retain(|app| !has(apps, &app.app));
        });
        self.publish().await;
    }

    /// Returns the applications with the states that are offered.
    pub fn offered(&self) -> watch::Receiver<Arc<Vec<LocalAppReport>>> {
        self.offered.subscribe()
    }

    /// Returns the addresses of the offered applications on this machine, for the tunnel. An application is in there before
    /// balancers hear of it.
    pub fn local_apps(&self) -> watch::Receiver<Arc<LocalApps>> {
        self.local_apps.subscribe()
    }

    /// Offers the applications in their current states.
    pub async fn publish(&self) {
        let apps = self.apps.get();
        let mut reports = Vec::clone(&self.reports.get());
        reports.retain(|report| apps.offers(&report.app));
        let drained = self.drained_ports(&apps, &reports);
        let reaction = self.notices.get().reaction;
        let drains = (reaction == Some(Reaction::Drain)).then_some(AppState::Draining);
        let overrides = self.overrides.get();
        for report in &mut reports {
            let Some(state) = overrides.of(&report.app.name).or(drains) else { continue };
            // An application that is down must not keep serving. Otherwise health does not matter while it is out of rotation.
            let is_unfit = state == AppState::Finishing && report.state == AppState::Starting;
            (report.state, report.reason) = (if is_unfit { AppState::Draining } else { state }, None);
        }
        if reaction == Some(Reaction::ReduceWeight) {
            reports.iter_mut().for_each(|report| report.app.weight = report.app.weight.reduced());
        }
        for report in reports.iter_mut().filter(|report| is_listed(&drained, &report.app)) {
            let state = if has(&apps.closing, &report.app) { AppState::Closing } else { AppState::Draining };
            (report.state, report.reason) = (state, None);
        }
        let lasting = self.lasting.get();
        let file_releases = apps.served_releases.clone().unwrap_or_else(|| apps.file_releases());
        for LocalAppReport { app, location, has_wrong_status, .. } in &mut reports {
            let needs_check = apps.has_several_users && app.protocol != Protocol::Udp;
            app.settings_mut().is_local_only =
                location.as_ref().is_some_and(|at| at.is_local_only || needs_check && at.user.is_some());
            app.settings_mut().release = apps
                .runs
                .get(&app.port)
                .and_then(|run| run.release.clone())
                .or_else(|| file_releases.get(&app.name).cloned());
            app.settings_mut().stays_drained = lasting.of(&app.name).is_some();
            app.settings_mut().has_wrong_status = *has_wrong_status;
            let promotion = apps.promotions.get(&app.name).filter(|_| app.is_internal());
            app.settings_mut().promotion = promotion.copied().unwrap_or_default();
        }
        self.local_apps.send_replace(Arc::new(local_apps(&reports)));
        note_changes(&mut reports, &self.offered.get(), SystemTime::now());
        let offer = Offer { workers: apps.workers.into_values().take(WORKERS_MAX).collect(), ..offer_of(&reports) };
        self.offered.send_replace(Arc::new(reports));
        self.gossip.offer(offer).await;
    }

    /// Sets the state of the applications with these names, or leaves it to the health checks, and offers them. No names
    /// mean all applications, also future ones.
    pub async fn set(&self, names: &[AppName], state: Option<AppState>) {
        self.overrides.send_modify(|overrides| overrides.change(names, |_| state));
        self.publish().await;
    }

    /// Returns whether this node has applications.
    pub fn has_apps(&self) -> bool {
        !self.apps.get().running.is_empty()
    }

    /// Returns the applications that are drained until `scrimp undrain`, or with `is_drained` false the others. The list is
    /// empty if that holds for all applications, and `None` if it holds for none.
    pub fn select(&self, is_drained: bool) -> Option<Vec<AppName>> {
        self.overrides.get().select(&self.names(), is_drained)
    }

    /// Returns the names of the applications, sorted.
    pub fn names(&self) -> BTreeSet<AppName> {
        self.apps.get().all().map(|app| app.app.name.clone()).collect()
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
        Self { own_feedback: None, ..self }
    }

    /// Waits until this node's own roster has its applications.
    pub async fn wait_until_offered(&self) {
        let count = self.targets.get().len();
        let offered = |roster: &Roster| roster.this_node()?.offer.as_ref().map(|offer| offer.apps.len());
        let is_offered = |roster: &Arc<Roster>| offered(roster).unwrap_or(0) >= count;
        let _ = timeout(PROBE_TIMEOUT, self.gossip.roster.clone().wait_for(is_offered)).await;
    }

    /// Answers requests to drain, until `stopping`. Passes on requests to restart a program, except on a balancer.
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
                        None => drop(request.answer.send(Err(BackendError::Failed(NO_PROGRAM.to_owned())))),
                    }
                    return;
                }
                // The change goes on if the client leaves.
                if let Some(outcome) = stopping.run_until_cancelled(offering.apply(&request)).await {
                    let _ = request.answer.send(outcome);
                }
            });
        }
    }
}

/// Returns the health check of an application.
pub fn target(app: &AppConfig) -> Target {
    Target {
        app: app.app.clone(),
        has_auto_port: app.has_auto_port && app.files.is_none(),
        user: None,
        has_exited: false,
        address: crate::files::address(app).map(|address| address.ip()).or(app.address),
        socket: app.socket.clone(),
        directory: app.files.as_ref().map(|files| files.directory.clone()),
        check: app.health.clone(),
        options: app.health_options.clone(),
        interval: app.health_interval,
    }
}

fn offer_of(reports: &[LocalAppReport]) -> Offer {
    Offer::new(reports.iter().map(|report| (report.app.clone(), report.state)).collect())
}

/// Returns the addresses of the applications that were found.
fn local_apps(reports: &[LocalAppReport]) -> LocalApps {
    let entry = |LocalAppReport { app, location, .. }: &LocalAppReport| {
        let location = location.clone()?;
        Some((
            (app.name.clone(), app.port),
            LocalTarget { protocol: app.protocol, location, is_internal: app.is_internal() },
        ))
    };
    reports.iter().filter_map(entry).collect()
}

/// Sets since when each application has its state. `last` are the applications as they were offered before.
fn note_changes(reports: &mut [LocalAppReport], last: &[LocalAppReport], now: SystemTime) {
    for report in reports {
        // While a program is replaced, two of its runs have the same name.
        let is_same = |last: &&LocalAppReport| {
            (&last.app.name, last.app.port, last.state.shown())
                == (&report.app.name, report.app.port, report.state.shown())
        };
        report.since = last.iter().find(is_same).map_or_else(|| Some(now.into()), |last| last.since);
    }
}

/// Returns the applications that backends on this machine offer.
fn offered_by_backends_here(roster: &Roster) -> Vec<App> {
    let here = roster.this_node().map(|me| me.address.ip());
    let is_beside = |member: &&Member| {
        member.role == Some(Role::Backend) && member.state.is_active() && Some(member.address.ip()) == here
    };
    let offers = roster.members.iter().filter(is_beside).flat_map(|member| &member.offer);
    let mut all: Vec<_> = offers.flat_map(|offer| &offer.apps).map(|(app, _)| app.clone()).collect();
    all.sort();
    all
}
