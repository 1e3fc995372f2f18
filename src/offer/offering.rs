//! Builds this node's offer, and passes it to the gossip. This is the start of the path from a backend to a request:
//!
//! 1. The configuration, container discovery and the supervisor of programs set the list of applications, for example
//!    with [`Offering::set_apps`].
//! 2. Each application becomes a target of the health checks, which report its state and where it listens.
//! 3. [`Offering::publish`] takes these reports, and overrides the states of applications that drain. It runs after
//!    each change, mostly from [`Offering::follow`].
//! 4. The result goes to the tunnel and the status of this node, and as an [`Offer`] to the gossip.
//! 5. The balancers build their pools from the offer, and send [feedback](crate::feedback). Drains and deploys wait for
//!    that feedback.
//!
//! Both the user and a termination notice can drain a backend. It serves again once neither of them wants it drained. A
//! plain `scrimp drain` is *persistent*: it survives restarts, and lasts until `scrimp undrain`.
//!
//! A balancer can offer applications of its own machine too, except those that a backend on that machine offers.

mod database;
mod deleted;
mod deploy;
mod drain;
mod overrides;
mod rollout;
mod room;
mod stopped;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub use drain::{OwnFeedback, StillInUse};
use overrides::Overrides;
pub use room::RoomError;
use scrimp_config::AppConfig;
use scrimp_gossip::Gossip;
use scrimp_health::Target;
use scrimp_model::Failure;
use scrimp_model::app::{App, AppState, Offer, Promotion, Protocol};
use scrimp_model::deploy::Deploys;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::{AppName, Port, ProgramName, Release, SiteName};
use scrimp_model::rollout::Query;
use scrimp_model::tunnel::{LocalApps, LocalTarget};
use scrimp_model::worker::{WORKERS_MAX, Worker};
use scrimp_report::requests::{BackendAction, BackendError, BackendRequest};
use scrimp_report::{LocalAppReport, NoticeReport, Reaction};
use scrimp_sys::state_file::StateFile;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Timeout of one health probe. Also limits the waits for a first health report.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The error message for `scrimp restart` on a node that runs no program.
pub const NO_PROGRAM: &str = "this node runs no program that it could restart: use `scrimp drain -- COMMAND` with \
    the command that restarts yours, or let scrimp start it, with [[program]] in its configuration";

/// The advice for a new program that still runs at the deadline, but has not passed its health check.
pub const SLOW_START_FIX: &str =
    "The program was still running: if it starts slowly, give `scrimp deploy` or `scrimp restart` a longer --deadline";

/// Capacity of the channel for drain and restart requests.
pub const REQUESTS_MAX: usize = 1;

/// A handle to this node's offer: its applications, with their health and drain states. Clones share the offer.
#[derive(Debug, Clone)]
pub struct Offering {
    gossip: Arc<Gossip>,
    apps: watch::Sender<Apps>,
    health: HealthChecks,
    drains: Drains,
    /// The state file that keeps the list of deleted applications across restarts.
    deleted_file: Option<StateFile>,
    /// The termination notices for this machine.
    notices: watch::Receiver<Arc<NoticeReport>>,
    published: Published,
    /// The state of this node's deploys, as announced to the cluster.
    deploys: watch::Sender<Deploys>,
    /// If this node is a balancer that serves clients: its feedback on the applications that it offers itself, which
    /// drains wait for. Otherwise `None`.
    own_feedback: Option<watch::Receiver<OwnFeedback>>,
    /// The state file that keeps the terms of the databases across restarts.
    terms_file: Option<StateFile>,
    /// Held while a `scrimp undrain` asks the balancers for a database, so that two of them do not interleave.
    promotion_lock: Arc<Mutex<()>>,
    /// Held while the offer has the query of a deploy.
    query_lock: Arc<Mutex<()>>,
    /// The running and the stopped balancers whose nginx or HAProxy connects to this node directly.
    direct_balancers: watch::Sender<Vec<stopped::DirectBalancer>>,
}

/// The channels to and from the task that runs the health checks.
#[derive(Debug, Clone)]
pub(crate) struct HealthChecks {
    /// The applications to check.
    pub(crate) targets: watch::Sender<Arc<Vec<Target>>>,
    /// The latest result for each target.
    pub(crate) reports: watch::Receiver<Arc<Vec<LocalAppReport>>>,
}

/// The drains of this node's applications. A drain overrides the state that the health check reports.
#[derive(Debug, Clone, Default)]
struct Drains {
    /// All drains that are in effect, each with its current step.
    current: watch::Sender<Overrides>,
    /// The drains that last until `scrimp undrain`.
    persistent: watch::Sender<Overrides>,
    /// The state file that keeps the persistent drains across restarts.
    file: Option<StateFile>,
}

/// The last published offer, in the forms that other parts of this node read.
#[derive(Debug, Clone, Default)]
struct Published {
    /// The offered applications, with the states that the balancers see.
    reports: watch::Sender<Arc<Vec<LocalAppReport>>>,
    /// The local addresses of the offered applications, for the tunnel.
    local_apps: watch::Sender<Arc<LocalApps>>,
}

/// Identifies an application by name and port. The name is not enough: during a deploy, two programs serve it.
type AppKey = (AppName, Port);

/// The applications of this node. While a program is replaced, the old and the new process serve the same applications
/// at different ports.
#[derive(Debug, Clone, Default)]
struct Apps {
    /// The applications of the configuration, with the ports of the running program.
    running: Vec<AppConfig>,
    /// The applications at the ports of a new program. They are checked, but not offered yet.
    next: Vec<AppConfig>,
    /// The applications at the ports of old programs, which drain.
    old: Vec<AppConfig>,
    /// The applications of replaced programs (a subset of `old`) whose drain has reached its deadline, so that
    /// balancers close their remaining connections.
    closing: Vec<AppConfig>,
    /// The applications of a replaced program that still serve where a balancer cannot use the new one: see
    /// [`Offering::keep_in_reserve`].
    reserve: Vec<AppConfig>,
    /// The question of a deploy that waits for the balancers.
    query: Option<Query>,
    /// The site that is being deployed, with the names of its new applications.
    candidate: Option<(SiteName, Vec<AppName>)>,
    /// The number of the last query.
    queries: u32,
    /// The applications in containers, with the ports at which these are published.
    containers: Vec<AppConfig>,
    /// Applications that this balancer does not offer, because a backend on the same machine does.
    left_to_backend: Vec<AppKey>,
    /// For each port, the release, the OS user and the exit state of the program that serves it.
    runs: BTreeMap<Port, Run>,
    /// During a reload, the releases (versions) of static files that the file servers still serve. The offer keeps
    /// announcing these until the new releases in `running` are served.
    served_releases: Option<BTreeMap<AppName, Release>>,
    /// Whether this node's programs run as different OS users. If so, balancers must reach them through the tunnel: see
    /// [`Offering::note_users`].
    has_several_users: bool,
    /// The programs without applications.
    workers: BTreeMap<ProgramName, Worker>,
    /// The applications that commands have deleted: see [`Offer::deleted`].
    deleted: Vec<AppName>,
    /// The applications of the sites that were skipped at the start: see [`Offering::set_skipped`].
    skipped: Vec<App>,
    /// The databases for which a `scrimp undrain` in progress asks that this node becomes the primary.
    promotions: BTreeMap<AppName, Promotion>,
    /// For each database, whether this machine is its primary or a standby.
    terms: BTreeMap<AppName, database::Terms>,
}

/// Information about one execution of a program.
#[derive(Debug, Clone, Default)]
pub struct Run {
    /// The name of the release that the program runs.
    pub release: Option<Release>,
    /// The id of the user that the program runs as.
    pub user: Option<u32>,
    /// Whether the process has exited on its own.
    pub has_exited: bool,
}

impl Apps {
    /// Returns the configured release of each application that serves static files.
    fn file_releases(&self) -> BTreeMap<AppName, Release> {
        let of_files = |own: &AppConfig| Some((own.app.name.clone(), own.files.as_ref()?.release.clone()?));
        self.running.iter().filter_map(of_files).collect()
    }

    fn all(&self) -> impl Iterator<Item = &AppConfig> {
        self.running.iter().chain(&self.next).chain(&self.old).chain(&self.containers)
    }

    /// Returns the skipped applications that are offered to hold their routes. A deploy may already offer one again.
    fn held(&self) -> impl Iterator<Item = &App> {
        let is_replaced = |app: &App| self.running.iter().chain(&self.containers).any(|new| new.app.name == app.name);
        self.skipped.iter().filter(move |app| !app.is_internal() && !is_replaced(app))
    }

    /// Whether this node offers `app`. The health checks may still report applications that are gone.
    fn offers(&self, app: &App) -> bool {
        let offered = [&self.running, &self.old, &self.containers];
        !contains_key(&self.left_to_backend, app) && offered.iter().any(|apps| contains_app(apps, app))
    }

    /// Prepares for moving the traffic to the applications in `to`. They belong either to a new program or, in a
    /// rollback, to an old one, in which case they stop draining.
    fn prepare_switch(&mut self, to: &[AppConfig]) {
        self.next.retain(|next| !contains_app(to, &next.app));
        self.old.retain(|old| !contains_app(to, &old.app));
    }

    /// Builds the health check target for the application `config`. Where needed, it includes the OS user that must own
    /// the port, and whether the program has exited.
    fn health_target(&self, config: &AppConfig) -> Target {
        let mut target = target(config);

        // Any local user could bind an `auto` (dynamically chosen) port, so the health check verifies that the
        // program's user owns the listening socket. For a fixed port, it verifies this only if this node's programs run
        // as different users, so that one cannot take another's port.
        let verifies_user = config.program.is_some() && (config.has_auto_port || self.has_several_users);
        if verifies_user && let Some(run) = self.runs.get(&config.app.port) {
            target.user = run.user;
            target.has_exited = run.has_exited && config.has_auto_port;
        }
        target
    }
}

/// Returns whether `keys` has the name and port of `app`.
fn contains_key(keys: &[AppKey], app: &App) -> bool {
    keys.iter().any(|(name, port)| *name == app.name && *port == app.port)
}

/// Returns whether `configs` has an application with the name and port of `app`.
fn contains_app(configs: &[AppConfig], app: &App) -> bool {
    configs.iter().any(|config| config.app.name == app.name && config.app.port == app.port)
}

/// Runs the health checks until `closed`.
async fn check_health(
    targets: watch::Receiver<Arc<Vec<Target>>>,
    mut roster: watch::Receiver<Arc<Roster>>,
    reports: watch::Sender<Arc<Vec<LocalAppReport>>>,
    closed: CancellationToken,
) {
    // Wait for this node's advertised address. Without it, the first check would conclude that every application
    // listens only on loopback.
    let _ = closed.run_until_cancelled(roster.wait_for(|roster| roster.this_node().is_some())).await;

    let advertised = move || roster.get().this_node().map(|me| me.address.ip());
    scrimp_health::run(targets, advertised, reports, closed).await;
}

impl Offering {
    /// Returns the offering of `apps`, and the task that runs their health checks until `closed`. A balancer passes
    /// `own_feedback`, so that drains also wait for its own requests to these applications.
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
            health: HealthChecks { targets: watch::Sender::default(), reports: reports_rx },
            drains: Drains::default(),
            deleted_file: None,
            notices,
            published: Published::default(),
            deploys: watch::Sender::default(),
            own_feedback,
            terms_file: None,
            promotion_lock: Arc::default(),
            query_lock: Arc::default(),
            direct_balancers: watch::Sender::default(),
        };
        offering.set_apps(apps);

        let checks = check_health(offering.health.targets.subscribe(), gossip.roster.clone(), reports, closed);
        (offering, checks)
    }

    /// Returns the applications of the configuration, with the ports of the running program.
    pub fn apps(&self) -> Vec<AppConfig> {
        self.apps.get().running
    }

    /// Replaces the applications. They are offered once their first health check has finished.
    pub fn set_apps(&self, apps: Vec<AppConfig>) {
        self.change_apps(|own| own.running = apps);
    }

    /// Sets the applications of the sites that were skipped at the start. The next offer has them as starting, so
    /// balancers report an outage, and send their requests to no other site.
    pub fn set_skipped(&self, apps: Vec<App>) {
        self.apps.send_modify(|own| own.skipped = apps);
    }

    /// Returns the running and the skipped applications.
    fn known_apps(&self) -> Vec<App> {
        let Apps { running, skipped, .. } = self.apps.get();
        running.into_iter().map(|config| config.app).chain(skipped).collect()
    }

    /// Applies `change` to the applications, and updates the targets of the health checks.
    fn change_apps(&self, change: impl FnOnce(&mut Apps)) {
        self.apps.send_modify(change);

        let apps = self.apps.get();
        let checked = apps.all().filter(|config| !contains_key(&apps.left_to_backend, &config.app));
        let targets = checked.map(|config| apps.health_target(config)).collect();
        self.health.targets.send_replace(Arc::new(targets));
    }

    /// Replaces the applications and publishes the new offer. The applications in `retired` drain until
    /// [`Offering::remove_old`].
    pub async fn replace_apps(&self, apps: Vec<AppConfig>, retired: Vec<AppConfig>) {
        self.change_apps(|own| {
            own.running = apps;
            own.old.extend(retired);
        });

        // The offer is built from the health reports, so wait until they list the new applications. That is quick: a
        // new target is reported before its first probe.
        let apps = self.apps.get();
        let expected: Vec<&AppConfig> = apps.running.iter().filter(|app| apps.offers(&app.app)).collect();
        let are_reported = |reports: &Arc<Vec<LocalAppReport>>| {
            expected.iter().all(|app| reports.iter().any(|report| app.app == report.app))
        };
        let _ = timeout(PROBE_TIMEOUT, self.health.reports.clone().wait_for(are_reported)).await;

        self.publish().await;
    }

    /// Stops offering applications that a backend on this machine offers too. Runs until `closed`.
    pub async fn defer_to_local_backend(self, closed: CancellationToken) {
        let mut roster = self.gossip.roster.clone();
        loop {
            let backend_apps = offered_by_backends_here(&roster.get_and_update());

            // Copy the persistent drains and the standbys of databases from the backend on this machine. While that
            // backend restarts, this balancer offers the databases in its place, and they must not get connections then.
            for database in backend_apps.iter().filter(|app| app.is_database()) {
                let terms =
                    database::Terms { standby: database.status.standby_term, primary: database.status.primary_term };
                self.set_terms(&database.name, terms);

                let state = database.status.stays_drained.then_some(AppState::Draining);
                let names = std::slice::from_ref(&database.name);
                if self.drains.persistent.get().of(&database.name) != state {
                    let _ = self.set_persistent_drain(names, state);
                    self.drains.current.send_modify(|overrides| overrides.change(names, |_| state));
                }
            }

            let keys: Vec<AppKey> = backend_apps.into_iter().map(|app| (app.name, app.port)).collect();
            if self.apps.get().left_to_backend != keys {
                self.change_apps(|own| own.left_to_backend = keys);
                self.publish().await;
            }

            if !matches!(closed.run_until_cancelled(roster.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Waits until the first health check of each application has finished, for at most 2 s.
    pub async fn wait_until_checked(&self) {
        let is_checked = |report: &LocalAppReport| {
            let has_passed = report.state == AppState::Ready && report.location.is_some();
            let has_failed = report.reason.is_some();
            has_passed || has_failed
        };

        let count = self.health.targets.get().len();
        let are_checked = |reports: &Arc<Vec<_>>| reports.iter().filter(|report| is_checked(report)).count() >= count;
        let _ = timeout(PROBE_TIMEOUT, self.health.reports.clone().wait_for(are_checked)).await;
    }

    /// Replaces the applications in containers. They are offered once their first health check has finished.
    ///
    /// # Errors
    /// If the offer would be too large for the balancers. Nothing changes in that case.
    pub fn set_containers(&self, containers: Vec<AppConfig>) -> Result<(), RoomError> {
        let last = self.apps.get();
        if last.containers != containers {
            room::check_configured(last.running.iter().chain(&containers))?;
            self.check_room(&Apps { containers: containers.clone(), ..last })?;
            self.update_deleted(&[], &containers);
            self.change_apps(|own| own.containers = containers);
        }
        Ok(())
    }

    /// Starts health checks for the applications of a new program, without offering them.
    ///
    /// # Errors
    /// If an offer with both the old and the new program would be too large for the balancers.
    pub fn start_checking_next(&self, apps: Vec<AppConfig>) -> Result<(), RoomError> {
        let mut next = self.next_apps();
        next.extend(apps);

        self.check_room(&Apps { next: next.clone(), ..self.apps.get() })?;
        self.change_apps(|own| own.next = next);
        Ok(())
    }

    /// Returns the applications of the new programs that are checked, but not offered yet.
    pub fn next_apps(&self) -> Vec<AppConfig> {
        self.apps.get().next
    }

    /// Stops the health checks of all new programs, because they will not take over.
    pub fn stop_checking_next(&self) {
        self.change_apps(|own| own.next.clear());
    }

    /// Returns whether the offer still has applications of a replaced program.
    pub fn has_replaced_apps(&self) -> bool {
        !self.apps.get().old.is_empty()
    }

    /// Waits until `next`, the applications of a new program, pass their health checks.
    ///
    /// # Errors
    /// If that takes longer than `limit`. The message reports one application that is not ready, and the reason.
    pub async fn wait_for_next(&self, next: &[AppConfig], limit: Duration) -> Result<(), Failure> {
        let mut reports = self.health.reports.clone();

        let is_ready = |report: &LocalAppReport| report.state == AppState::Ready && contains_app(next, &report.app);
        let all_ready = |reports: &Arc<Vec<_>>| reports.iter().filter(|report| is_ready(report)).count() == next.len();
        if matches!(timeout(limit, reports.wait_for(all_ready)).await, Ok(Ok(_))) {
            return Ok(());
        }

        let reports = reports.get();
        let unready = reports.iter().find(|report| contains_app(next, &report.app) && !is_ready(report));
        let name = unready.map_or_else(String::new, |report| report.app.name.to_string());
        let reason = unready.and_then(|report| report.reason.clone());
        let reason = reason.unwrap_or_else(|| "its health check has not finished".into());
        Err(format!("{name} does not respond within {limit:?}: {reason}. {SLOW_START_FIX}").into())
    }

    /// Moves the applications to the ports that they have in `to`, and drains them at their current ports. Returns the
    /// applications with their previous ports, for [`Offering::remove_old`] or for a rollback.
    pub async fn switch(&self, to: &[AppConfig]) -> Vec<AppConfig> {
        let mut drained = Vec::new();
        self.change_apps(|own| {
            own.prepare_switch(to);

            // Take only the ports from `to`: a reload may have changed the other settings in the meantime.
            for new in to {
                if let Some(app) = own.running.iter_mut().find(|app| app.app.name == new.app.name) {
                    drained.push(app.clone());
                    app.app.port = new.app.port;
                }
            }
            own.old.extend_from_slice(&drained);
        });

        self.publish().await;
        drained
    }

    /// Replaces running applications with those in `to` during a deploy, and returns the replaced ones, which begin to
    /// drain. It replaces those with a name that is in `to`, and all applications of `program` with port `auto`. Unlike
    /// [`Offering::switch`], which only changes ports, this can change settings, and add or remove applications.
    pub async fn exchange(&self, program: Option<&ProgramName>, to: &[AppConfig]) -> Vec<AppConfig> {
        let is_replaced = |old: &mut AppConfig| {
            let has_auto_port_of_program = old.has_auto_port && program.is_some() && old.program.as_ref() == program;
            has_auto_port_of_program || to.iter().any(|new| new.app.name == old.app.name)
        };

        let mut drained = Vec::new();
        self.change_apps(|own| {
            own.prepare_switch(to);
            drained.extend(own.running.extract_if(.., is_replaced));
            own.running.extend_from_slice(to);
            own.old.extend_from_slice(&drained);
        });

        self.publish().await;
        drained
    }

    /// Removes the drained applications of an old program from the offer. The balancers close open connections to them.
    pub async fn remove_old(&self, apps: &[AppConfig]) {
        self.change_apps(|own| {
            own.old.retain(|app| !contains_app(apps, &app.app));
            own.closing.retain(|app| !contains_app(apps, &app.app));
        });
        self.publish().await;
    }

    /// Subscribes to the offered applications, with the states that the balancers see.
    pub fn offered(&self) -> watch::Receiver<Arc<Vec<LocalAppReport>>> {
        self.published.reports.subscribe()
    }

    /// Subscribes to the local addresses of the offered applications, for the tunnel. An application appears here
    /// before the balancers learn of it, so the tunnel is ready for their first connection.
    pub fn local_apps(&self) -> watch::Receiver<Arc<LocalApps>> {
        self.published.local_apps.subscribe()
    }

    /// Lets the tunnel dial the balancers before the first offer.
    pub fn open_tunnel(&self) {
        self.published.local_apps.send_replace(Arc::new(local_apps(&self.health.reports.get())));
    }

    /// Builds the offer from the latest health reports and drains, and sends it to the gossip.
    pub async fn publish(&self) {
        let apps = self.apps.get();
        let mut reports = Vec::clone(&self.health.reports.get());
        reports.retain(|report| apps.offers(&report.app));

        self.apply_drains_and_notice(&mut reports);
        drain_replaced(&mut reports, &apps);
        self.fill_status(&mut reports, &apps);

        // Tell this node's end of the tunnel about the applications before gossiping the offer. The tunnel then already
        // knows every application that a balancer may ask it to connect to.
        self.published.local_apps.send_replace(Arc::new(local_apps(&reports)));

        set_state_times(&mut reports, &self.published.reports.get(), SystemTime::now());
        let mut offer = offer_of(&reports);
        offer.apps.extend(apps.held().map(|app| (app.clone(), AppState::Starting)));
        offer.apps.sort_by(|(one, _), (other, _)| one.cmp(other));

        let sites = apps.sites();
        let workers = apps.workers.into_values().take(WORKERS_MAX).collect();
        let offer = Offer { workers, query: apps.query, deleted: apps.deleted, sites, ..offer };
        self.published.reports.send_replace(Arc::new(reports));
        self.gossip.set_offer(offer).await;
    }

    /// Overrides the health states in `reports` for applications that drain, whether on request or because of the
    /// cloud's termination notice.
    fn apply_drains_and_notice(&self, reports: &mut [LocalAppReport]) {
        let reaction = self.notices.get().reaction;
        let state_from_notice = (reaction == Some(Reaction::Drain)).then_some(AppState::Draining);
        let overrides = self.drains.current.get();

        for report in reports {
            if let Some(state) = overrides.of(&report.app.name).or(state_from_notice) {
                // In the drain state `Finishing`, an application may still get requests. One that fails its health
                // check must get none, so give it the state `Draining` instead.
                let must_not_serve = state == AppState::Finishing && report.state == AppState::Starting;
                report.state = if must_not_serve { AppState::Draining } else { state };
                report.reason = None;
            }

            if reaction == Some(Reaction::ReduceWeight) {
                report.app.weight = report.app.weight.reduced();
            }
        }
    }

    /// Fills in the status and the release of each application, which come from the state of this node.
    fn fill_status(&self, reports: &mut [LocalAppReport], apps: &Apps) {
        let persistent = self.drains.persistent.get();
        let file_releases = apps.served_releases.clone().unwrap_or_else(|| apps.file_releases());

        for LocalAppReport { app, location, has_wrong_status, .. } in reports {
            // If this node's programs run as different users, each connection must be checked for which user listens at
            // the port. Only this node can check that, so balancers must use the tunnel instead of connecting directly.
            let verifies_user = apps.has_several_users && app.protocol != Protocol::Udp;
            let is_local_only =
                location.as_ref().is_some_and(|at| at.is_local_only || (verifies_user && at.user.is_some()));

            let program_release = apps.runs.get(&app.port).and_then(|run| run.release.clone());
            // A replaced file server keeps serving its own release, although its application has a new one.
            let replaced = apps.old.iter().find(|old| old.app.name == app.name && old.app.port == app.port);
            let file_release = match replaced {
                Some(old) => old.files.as_ref().and_then(|files| files.release.clone()),
                None => file_releases.get(&app.name).cloned(),
            };
            let release = program_release.or(file_release);
            let stays_drained = persistent.of(&app.name).is_some();
            let promotion = if app.is_internal() { apps.promotions.get(&app.name).copied() } else { None };
            let terms =
                if database::can_be_standby(app) { apps.terms_of(&app.name) } else { database::Terms::default() };

            app.settings_mut().release = release;
            app.status.is_local_only = is_local_only;
            app.status.stays_drained = stays_drained;
            app.status.has_wrong_status = *has_wrong_status;
            app.status.promotion = promotion.unwrap_or_default();
            app.status.standby_term = terms.standby;
            app.status.primary_term = terms.primary;
        }
    }

    /// Overrides the state of the applications in `names`, and publishes the offer. `None` leaves the state to the
    /// health checks. An empty `names` means all applications, including future ones.
    pub async fn override_state(&self, names: &[AppName], state: Option<AppState>) {
        self.drains.current.send_modify(|overrides| overrides.change(names, |_| state));
        self.publish().await;
    }

    /// Returns whether this node has applications.
    pub fn has_apps(&self) -> bool {
        !self.apps.get().running.is_empty()
    }

    /// Returns the applications that are drained, or those that are not if `is_drained` is false. An empty list means
    /// all applications, and `None` means that no application matches.
    pub fn apps_by_drain_state(&self, is_drained: bool) -> Option<Vec<AppName>> {
        self.drains.current.get().apps_by_drain_state(&self.names(), is_drained)
    }

    /// Returns the names of the applications, sorted.
    pub fn names(&self) -> BTreeSet<AppName> {
        self.apps.get().all().map(|app| app.app.name.clone()).collect()
    }

    /// Publishes the offer, and again whenever a health report or a termination notice changes. Runs until `stopping`.
    pub async fn follow(mut self, stopping: CancellationToken) {
        loop {
            self.health.reports.mark_unchanged();
            self.notices.mark_unchanged();
            self.publish().await;

            tokio::select! {
                changed = self.health.reports.changed() => if changed.is_err() { return },
                changed = self.notices.changed() => if changed.is_err() { return },
                () = stopping.cancelled() => return,
            }
        }
    }

    /// Returns a handle whose drains wait only for requests from other balancers. A balancer that is shutting down uses
    /// it once its own proxy has stopped, because nothing reports its own number of open requests after that.
    pub fn used_by_others(self) -> Self {
        Self { own_feedback: None, ..self }
    }

    /// Waits until this node's own roster lists its applications, for at most 2 s.
    pub async fn wait_until_offered(&self) {
        let count = self.health.targets.get().len();
        let offered = |roster: &Roster| roster.this_node()?.offer.as_ref().map(|offer| offer.apps.len());
        let is_offered = |roster: &Arc<Roster>| offered(roster).unwrap_or(0) >= count;
        let _ = timeout(PROBE_TIMEOUT, self.gossip.roster.clone().wait_for(is_offered)).await;
    }

    /// Handles the admin API's drain requests until `stopping`, and forwards restart requests to `restarts`. A balancer
    /// runs no programs and passes `None`, which rejects them.
    pub async fn serve(
        self,
        mut requests: mpsc::Receiver<BackendRequest>,
        restarts: Option<mpsc::Sender<BackendRequest>>,
        stopping: CancellationToken,
    ) {
        while let Some(request) = stopping.run_until_cancelled(requests.recv()).await {
            // The channel is closed if the node has no admin address. That is no failure, so do not return early.
            let Some(request) = request else { return stopping.cancelled().await };

            tokio::spawn(self.clone().handle_request(request, restarts.clone(), stopping.clone()));
        }
    }

    async fn handle_request(
        self,
        request: BackendRequest,
        restarts: Option<mpsc::Sender<BackendRequest>>,
        stopping: CancellationToken,
    ) {
        if request.action == BackendAction::Restart {
            if let Some(restarts) = restarts {
                let _ = restarts.send(request).await;
            } else {
                let _ = request.reply.send(Err(BackendError::Failed(NO_PROGRAM.to_owned())));
            }
            return;
        }

        // Finish the drain or undrain even if the client disconnects. Only a shutdown cancels it.
        if let Some(outcome) = stopping.run_until_cancelled(self.apply(&request)).await {
            let _ = request.reply.send(outcome);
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

/// Drains the applications of old programs, whose traffic goes to another process during a deploy.
fn drain_replaced(reports: &mut [LocalAppReport], apps: &Apps) {
    for report in reports.iter_mut().filter(|report| contains_app(&apps.old, &report.app)) {
        // An application that is unhealthy, or that the user has drained, must not serve as a reserve.
        let may_serve = matches!(report.state, AppState::Ready | AppState::Busy | AppState::Finishing);

        report.reason = None;
        report.state = if contains_app(&apps.closing, &report.app) {
            AppState::Closing
        } else if may_serve && contains_app(&apps.reserve, &report.app) {
            AppState::Finishing
        } else {
            AppState::Draining
        };
    }
}

fn offer_of(reports: &[LocalAppReport]) -> Offer {
    Offer::new(reports.iter().map(|report| (report.app.clone(), report.state)).collect())
}

/// Returns the local address of each application. Skips those whose health check has not found where they listen.
fn local_apps(reports: &[LocalAppReport]) -> LocalApps {
    let entry = |LocalAppReport { app, location, .. }: &LocalAppReport| {
        let location = location.clone()?;
        let target = LocalTarget { protocol: app.protocol, location, is_internal: app.is_internal() };
        Some(((app.name.clone(), app.port), target))
    };
    reports.iter().filter_map(entry).collect()
}

/// Sets `since`, the time of the last state change, in each report. It is `now` if the application's state differs from
/// that in the previous reports `last`, and is carried over otherwise.
fn set_state_times(reports: &mut [LocalAppReport], last: &[LocalAppReport], now: SystemTime) {
    for report in reports {
        // Compare the port too: during a deploy, the old and the new process serve applications with the same name.
        let is_unchanged = |last: &&LocalAppReport| {
            last.app.name == report.app.name
                && last.app.port == report.app.port
                && last.state.shown() == report.state.shown()
        };
        report.since = last.iter().find(is_unchanged).map_or_else(|| Some(now.into()), |last| last.since);
    }
}

/// Returns the applications that backends on this machine offer.
fn offered_by_backends_here(roster: &Roster) -> Vec<App> {
    let own_ip = roster.this_node().map(|me| me.address.ip());
    let is_local_backend = |member: &&Member| {
        member.role == Some(Role::Backend) && member.state.is_active() && Some(member.address.ip()) == own_ip
    };

    let offers = roster.members.iter().filter(is_local_backend).flat_map(|member| &member.offer);
    let mut apps: Vec<_> = offers.flat_map(|offer| &offer.apps).map(|(app, _)| app.clone()).collect();
    apps.sort();
    apps
}
