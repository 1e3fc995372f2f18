//! `scrimp restart` and `scrimp deploy`: replaces a program of a backend without downtime.
//!
//! [`scrimp_deploy::restart`] decides the order. This file admits a request, drives its plan, and reports the result.
//! The actions are in [`overlap`] and [`in_place`].

mod in_place;
mod overlap;
mod responses;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::{AppConfig, ProgramConfig};
use scrimp_deploy::restart::{Action, Facts, Machine, Outcome, Plan, Purpose, Strategy, Version};
use scrimp_model::Failure;
use scrimp_model::deploy::{Deploy, DeployOutcome, OnlyCheck};
use scrimp_model::name::{AppName, Release};
use scrimp_offer::offering::Offering;
use scrimp_offer::smoke::{Replacement, SmokeRun};
use scrimp_report::ProgramReport;
use scrimp_report::changes::deploys::on_one_line;
use scrimp_report::requests::{BackendError, BackendReply};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{OwnedMutexGuard, TryLockError, mpsc, oneshot, watch};
use tokio::time::Instant;
use tracing::info;

use super::cohort::Member;
use super::outcome::{Aftermath, LateDrain, Record, RestartError, RestartFailure, RestartResult, Restarted, Service};
use super::{ProgramSupervisor, RestartRequest, Target, choose_ports, port_variables};
use crate::process::{self, CommandError, Program};

const SMOKE_TEST: &str = "waiting for the smoke test of the new program";

type Event = scrimp_deploy::restart::Event<RestartError>;

/// Resolves once a replaced program has stopped, or must keep running.
type Retirement = oneshot::Receiver<Option<LateDrain>>;

/// The receiver of a restart's result.
pub(crate) enum Reply {
    /// The client of `scrimp restart`.
    Client(BackendReply),
    Deploy(oneshot::Sender<RestartResult>),
}

impl Reply {
    /// Refuses a request whose restart has not begun.
    pub(crate) fn reject(self, error: RestartError) {
        self.fail(error, Aftermath::Unspecified);
    }

    fn fail(self, error: RestartError, aftermath: Aftermath) {
        let is_of_deploy = matches!(self, Self::Deploy(_));
        self.send(Err(RestartFailure::new(error, aftermath, is_of_deploy)));
    }

    fn send(self, result: RestartResult) {
        match self {
            Self::Client(reply) => {
                let result = result.map_err(|failure| BackendError::Failed(failure.to_string()));
                let _ = reply.send(result.map(|restarted| restarted.to_string()));
            }
            Self::Deploy(reply) => {
                let _ = reply.send(result);
            }
        }
    }

    /// Waits until nobody waits for the result any more.
    async fn closed(&mut self) {
        match self {
            Self::Client(reply) => reply.closed().await,
            Self::Deploy(reply) => reply.closed().await,
        }
    }
}

/// One restart in progress.
struct Restart {
    plan: Plan,
    /// How long to wait for the new program to become healthy, and then for the old one to drain.
    deadline: Duration,
    /// The place of this restart among those that take over together.
    member: Member,
    reply: Reply,
    /// The settings of the new program.
    config: ProgramConfig,
    /// The program that a deploy wants. `None` for `scrimp restart`.
    target: Option<Target>,
    /// The process that ran when this restart began.
    old_pid: Option<u32>,
    /// The new process, once it was started.
    new_pid: Option<u32>,
    /// The release of the new program.
    release: Option<Release>,
    /// The smoke test that the new program must pass. `None` in a rollback.
    smoke: Option<Arc<SmokeRun>>,
    /// The only check (health check or smoke test) that the new program has passed, if it got no requests during
    /// `--watch`. See [`Deploy::only_check`].
    only_check: Option<OnlyCheck>,
    /// The summary of the requests during `--watch`, once the new program has passed. It is a single line.
    watch_summary: Option<String>,
    /// The end of the old program, if the reply must wait for it.
    retirement: Option<Retirement>,
}

/// What the actions of a restart leave for the later ones. A shutdown drops it, with a new program that has not taken
/// over.
#[derive(Default)]
struct Progress {
    /// The new program, while it runs alongside the old one without requests.
    next: Option<Program>,
    /// The applications of the new program, with their ports.
    new_apps: Vec<AppConfig>,
    /// The applications that the new program has taken over from the old one.
    old_apps: Vec<AppConfig>,
    /// The applications that are drained for a restart in place. `None` if there are none.
    paused: Option<Vec<AppName>>,
    service: Service,
    notes: Vec<String>,
    aftermath: Aftermath,
}

impl Restart {
    /// Returns a future that runs the smoke test for the new program, which serves `apps`. It returns the messages about
    /// pages that fail, but do not stop the restart.
    fn smoke_test(
        &self,
        offering: &Offering,
        apps: &[AppConfig],
    ) -> impl Future<Output = Result<Vec<String>, Failure>> + use<> {
        let replacement = match (self.plan.strategy, self.plan.purpose) {
            (Strategy::Overlap, Purpose::Restart) => Replacement::RestartAlongside,
            (Strategy::Overlap, _) => Replacement::Alongside,
            _ => Replacement::InPlace,
        };

        // `scrimp restart` replaces nothing else, so a page may lead to the running version of any other application.
        let mut started = apps.to_vec();
        if self.plan.purpose == Purpose::Restart {
            let is_other = |other: &AppConfig| apps.iter().all(|app| app.app.name != other.app.name);
            started.extend(offering.apps().into_iter().filter(|app| app.site == self.config.site && is_other(app)));
        }

        let smoke = self.smoke.clone();
        let limit = self.deadline;
        async move {
            match smoke {
                Some(smoke) => smoke.check(&started, replacement, limit).await,
                None => Ok(Vec::new()),
            }
        }
    }

    fn exited(&self, status: u8) -> RestartError {
        RestartError::Exited { name: self.config.name.clone(), status }
    }
}

impl ProgramSupervisor {
    /// Replaces the program with a new one, and replies to `request` once the old one has stopped.
    ///
    /// Further `requests` normally wait in their queue. While `--watch` monitors the new program, they are rejected:
    /// after a rollback, they would deploy the same broken files again.
    pub(super) async fn restart(&mut self, request: RestartRequest, requests: &mut mpsc::Receiver<RestartRequest>) {
        let RestartRequest { target, deadline, watch, member, reply } = request;
        let purpose = target.as_ref().map_or(Purpose::Restart, |target| target.purpose);
        let new_apps = target.as_ref().map_or_else(|| self.apps(), |target| target.apps.clone());
        let plan = match Plan::new(purpose, &self.facts(&new_apps), watch) {
            Ok(plan) => plan,
            Err(error) => return reply.reject(error.into()),
        };
        let replaced = self.replaced_names(plan.strategy, new_apps);

        // Holding this receiver marks the supervisor as busy, so that deploys and upgrades wait for the restart.
        let _busy = self.busy.subscribe();

        let Ok(_turn) = self.take_turn(plan, &member).await else {
            return reply.reject(RestartError::OtherInProgress);
        };

        let config = match self.read_again(target.as_ref()) {
            Ok(config) => config,
            Err(error) => return reply.fail(error.into(), Aftermath::Untouched),
        };
        let mut restart = Restart {
            plan,
            deadline,
            member,
            reply,
            config,
            smoke: target.as_ref().and_then(|target| target.smoke.clone()),
            target,
            old_pid: self.report.get().pid,
            new_pid: None,
            release: None,
            only_check: None,
            watch_summary: None,
            retirement: None,
        };

        let stopping = self.shared.stopping.clone();
        let mut result = tokio::select! {
            result = self.run_plan(&mut restart) => result,
            never = reject_all(requests), if plan.watches_traffic() => match never {},
            () = stopping.cancelled() => {
                Err(RestartFailure::new(RestartError::Stopping, Aftermath::Unspecified, plan.is_of_deploy()))
            }
        };

        let gap = self.end_gap(plan, result.is_ok());
        match &mut result {
            Ok(restarted) => restarted.gap = gap,
            Err(failure) => failure.gap = gap,
        }
        self.record_result(&restart, &result, replaced).await;
        self.reply(restart, result).await;
    }

    /// Describes the running program, and the one with `new_apps` that is to replace it.
    fn facts(&self, new_apps: &[AppConfig]) -> Facts {
        let old_apps = self.apps();

        // A fixed port prevents the overlap only if the old program itself listens on it, not another process. A Unix
        // socket always prevents it, because a second instance of the program would remove the socket file.
        let mut fixed_apps = old_apps.iter().filter(|app| !app.has_auto_port);
        let holds_fixed_address = fixed_apps.any(|app| app.socket.is_some() || self.holds_port_of(app));

        Facts {
            old: self.version_with(&old_apps),
            new: self.version_with(new_apps),
            is_running: self.program.is_some(),
            holds_fixed_address,
        }
    }

    fn version_with(&self, apps: &[AppConfig]) -> Version {
        Version {
            kind: self.config.get().kind(apps),
            auto_ports: apps.iter().filter(|app| app.has_auto_port).count(),
            is_database: apps.iter().any(|app| self.is_own_database(app)),
        }
    }

    /// Returns whether `app` is a database that this program serves. The command after `--` has all applications,
    /// even a Postgres that systemd runs. So a database does not count if another process listens at its fixed port.
    fn is_own_database(&self, app: &AppConfig) -> bool {
        let has_fixed_port = !app.has_auto_port && app.socket.is_none();
        let is_served_by_other = || has_fixed_port && !process::is_free(app.app.port) && !self.holds_port_of(app);
        app.app.is_database() && !is_served_by_other()
    }

    /// Returns whether a process of the running program has a socket at the port of `app`.
    fn holds_port_of(&self, app: &AppConfig) -> bool {
        self.program.as_ref().is_some_and(|program| program.has_port(app.app.port))
    }

    /// Returns the names of the applications that a restart replaces. For a worker, returns its own name.
    fn replaced_names(&self, strategy: Strategy, new_apps: Vec<AppConfig>) -> Vec<AppName> {
        match strategy {
            Strategy::Overlap => new_apps.into_iter().filter(|app| app.has_auto_port).map(|app| app.app.name).collect(),
            Strategy::InPlace(_) => new_apps.into_iter().map(|app| app.app.name).collect(),
            Strategy::Worker => vec![self.name().into()],
        }
    }

    /// Takes the lock that lets only one program restart at a time. A deploy waits for it, while `scrimp restart` fails
    /// at once. Returns `None` if this restart need not hold the lock.
    async fn take_turn(&self, plan: Plan, member: &Member) -> Result<Option<OwnedMutexGuard<()>>, TryLockError> {
        // The deploy holds the lock for a whole cohort.
        if !member.is_alone() {
            return Ok(None);
        }

        let lock = Arc::clone(&self.shared.restart_lock);
        let guard = if plan.is_of_deploy() { lock.lock_owned().await } else { lock.try_lock_owned()? };

        // The lock limits the memory that overlapping old and new processes need. A worker never overlaps and may take
        // long to exit, so its restart releases the lock at once.
        Ok((plan.strategy != Strategy::Worker).then_some(guard))
    }

    /// Reads and checks the new settings of the program, from `target` or else from its configuration file, and its
    /// environment file. The old settings stay in use.
    fn read_again(&self, target: Option<&Target>) -> Result<ProgramConfig, CommandError> {
        self.check_obstacle()?;
        if let Some(Target { config, .. }) = target {
            return self.launcher.check_settings(config).map(|_| config.clone());
        }

        let running = self.config.get();
        let mut node_config =
            (self.shared.read)(&running).map_err(|config_errors| CommandError::Config(config_errors.to_string()))?;
        node_config.keep_program_name(&[running]);

        let name = self.name();
        let Some(config) = node_config.programs.into_iter().find(|program| program.name == name) else {
            let message = format!("the configuration has no program {name} any more: `scrimp reload` stops it");
            return Err(CommandError::Config(message));
        };
        self.launcher.check_settings(&config).map(|_| config)
    }

    async fn run_plan(&mut self, restart: &mut Restart) -> RestartResult {
        // The gap of the last deploy matters only to its rollback.
        if restart.plan.purpose != Purpose::Rollback {
            self.gap = None;
        }

        let mut progress = Progress::default();
        let mut machine = Machine::new(restart.plan);
        while let Some(action) = machine.next_action() {
            let event = self.execute(action, restart, &mut progress).await;
            machine.handle(event);
        }

        let Progress { service, notes, aftermath, .. } = progress;
        let (error, aftermath) = match machine.outcome() {
            Outcome::Succeeded => {
                let was_running = restart.old_pid.is_some();
                let pid = restart.new_pid.unwrap_or_default();
                return Ok(Restarted { was_running, pid, service, notes, gap: None, late_drain: None });
            }
            Outcome::Discarded(error) => (error, Aftermath::Untouched),
            Outcome::RolledBack(error) => (error, Aftermath::RolledBack(self.report.get().release)),
            Outcome::Failed(error) => (error, aftermath),
        };
        Err(RestartFailure::new(error, aftermath, restart.plan.is_of_deploy()))
    }

    async fn execute(&mut self, action: Action, restart: &mut Restart, progress: &mut Progress) -> Event {
        match action {
            Action::RecordPages => self.record_pages(restart).await,
            Action::StartAlongside => return event_of(self.start_alongside(restart, progress).await),
            Action::CompareResponses => self.compare_responses(restart, progress).await,
            Action::Switch => self.switch_to_next(restart, progress).await,
            Action::TrialAlongside => return self.try_alongside(restart, progress).await,
            Action::RetireOld => self.retire_old(restart, progress).await,
            Action::Discard => self.discard(restart),
            Action::SwitchBack => self.switch_back(restart, progress).await,
            Action::Pause => self.pause(restart, progress).await,
            Action::ChoosePorts => return event_of(self.choose_own_ports(restart, progress)),
            Action::StopOld => self.stop_old(restart).await,
            Action::StartInPlace => return event_of(self.start_in_place(restart, progress).await),
            Action::Undrain => return self.undrain(restart, progress).await,
            Action::CheckInPlace => return self.check_in_place(restart, progress).await,
            Action::TrialInPlace => return self.try_in_place(restart, progress).await,
            Action::TrialOfWorker => return event_of(self.try_worker(restart, progress).await),
            Action::Resume => self.resume(progress).await,
        }
        Event::Done
    }

    async fn record_pages(&self, restart: &mut Restart) {
        let offering = &self.shared.offering;
        let name = Some(self.name());
        let overlaps = restart.plan.strategy == Strategy::Overlap;
        let is_replaced = |app: &AppConfig| app.program == name && (app.has_auto_port || !overlaps);

        let site = restart.config.site.as_ref();
        let smoke = SmokeRun::begin(offering, site, &offering.apps(), is_replaced, restart.deadline, None).await;
        restart.smoke = Some(Arc::new(smoke));
    }

    /// Returns all applications of this node as they will be after the restart. This program gets new `auto` ports,
    /// except that a restart in place keeps those that it has.
    fn apps_after(&self, restart: &Restart) -> Result<Vec<AppConfig>, Failure> {
        let name = Some(self.name());
        let mut apps = self.shared.offering.apps();
        if let Some(target) = &restart.target {
            apps.retain(|app| app.program != name);
            apps.extend_from_slice(&target.apps);
        }

        // Include the new programs of the same cohort, which may not listen at their ports yet.
        apps.extend(self.shared.offering.next_apps().into_iter().filter(|app| app.program != name));

        let reusable = if restart.plan.strategy == Strategy::Overlap { Vec::new() } else { self.apps() };
        let keep = |app: &AppConfig| {
            if app.program != name {
                return Some(app.app.port);
            }
            reusable.iter().find(|old| old.has_auto_port && old.app.name == app.app.name).map(|old| old.app.port)
        };
        choose_ports(apps, keep)
    }

    /// Starts a process with the new settings at the ports of `apps`, and records it in `restart` and in the offer. The
    /// launcher keeps an excerpt of its output for error messages.
    fn start_new(&self, apps: &[AppConfig], restart: &mut Restart) -> Result<Program, CommandError> {
        self.check_no_survivor()?;

        // In a restart with overlap, `apps` lacks the applications with fixed ports, which get variables too.
        let configured = restart.target.as_ref().map_or_else(|| self.apps(), |target| target.apps.clone());
        let auto_apps = apps.iter().filter(|app| app.has_auto_port).cloned();
        let fixed_apps = configured.into_iter().filter(|app| !app.has_auto_port);
        let ports = port_variables(&Vec::from_iter(auto_apps.chain(fixed_apps)));
        let program = Program::start(&self.launcher, &restart.config.name, ports, true)?;

        let name = self.name();
        let pid = program.id().unwrap_or_default();
        let deadline = restart.deadline;
        info!("restart: a new {name} is starting as process {pid}");
        show_progress(
            &self.report,
            &format!("waiting up to {deadline:?} for the new {name} (process {pid}) to respond"),
        );

        restart.new_pid = Some(pid);
        restart.release = self.launcher.release(&restart.config, true);
        self.record_run(apps, restart.release.clone(), &program);
        Ok(program)
    }

    /// Describes the gap in the service of the applications, if the restart has caused one.
    fn end_gap(&mut self, plan: Plan, has_succeeded: bool) -> Option<String> {
        let mut gap = self.gap.take()?;
        let now = Instant::now().into_std();

        // The gap lasts until the rollback after a failed deploy, and until the next start after an exit.
        if has_succeeded {
            gap.end(now);
        } else if plan.is_of_deploy() || self.program.as_mut().is_none_or(Program::has_ended) {
            gap.reopen();
        }
        let description = gap.describe(now);

        let may_be_rolled_back = plan.purpose == Purpose::Deploy;
        self.gap = may_be_rolled_back.then_some(gap);
        Some(description)
    }

    /// Keeps the new settings after a success, updates the program's report, and announces the result for `apps` to the
    /// cluster, or passes it to the deploy.
    async fn record_result(&mut self, restart: &Restart, result: &RestartResult, apps: Vec<AppName>) {
        let has_failed = result.is_err();
        if !has_failed {
            self.keep_settings(restart.config.clone());
        }

        // Update the program's status report only if the process has changed. After a rollback or an early failure, the
        // old process still runs, so its release must stay in the report.
        if self.report.get().pid != restart.old_pid {
            self.report.send_modify(|report| {
                report.release.clone_from(&restart.release);
                report.has_failed_trial = has_failed;
            });
        }

        let (outcome, summary) = match result {
            Ok(restarted) => (DeployOutcome::Succeeded, restarted.to_string()),
            Err(failure) => (failure.outcome(), failure.summary()),
        };
        let details = if has_failed { Some(on_one_line(&summary)) } else { restart.watch_summary.clone() };
        let deploy = Deploy {
            number: 0,
            apps,
            outcome,
            release: restart.release.clone(),
            only_check: restart.only_check,
            details: details.map(Into::into),
        };

        let offering = &self.shared.offering;
        let was_watched = restart.plan.watches_traffic();
        let Some(target) = &restart.target else {
            return offering.end_deploy(deploy, was_watched, &summary, &self.shared.events).await;
        };

        let is_caused_by_other = result.as_ref().is_err_and(|failure| failure.is_caused_by_other());
        target.records.send_modify(|records| records.push(Record { deploy, summary, is_caused_by_other }));
        if was_watched {
            offering.end_watch().await;
        }
    }

    /// Adopts `config`, which a successful restart has used, for all later starts of the program.
    fn keep_settings(&mut self, config: ProgramConfig) {
        self.launcher.keep(&config.name);
        self.is_checked = true;
        self.report.send_modify(|report| report.command = config.process.executable().display().to_string());
        self.config.send_replace(config);
    }

    /// Replies at once after a failure, and otherwise once the old program has stopped.
    async fn reply(&mut self, restart: Restart, result: RestartResult) {
        self.report.send_modify(|report| report.progress = None);

        let mut restarted = match result {
            Ok(restarted) => restarted,
            Err(mut failure) => {
                if restart.new_pid.is_some() {
                    failure.output = Some(self.launcher.output_excerpt(&restart.config.name).await);
                }
                return restart.reply.send(Err(failure));
            }
        };
        let Some(retirement) = restart.retirement else { return restart.reply.send(Ok(restarted)) };

        // Wait in a task, so that the supervisor can look after the new program in the meantime.
        let progress = "waiting until the old program has finished its requests";
        show_progress(&self.report, progress);
        let report = self.report.clone();
        self.retiring.spawn(async move {
            restarted.late_drain = retirement.await.unwrap_or_default();

            // Clear only this progress message: the next restart may already show its own.
            report.send_modify(|report| {
                if report.progress.as_deref() == Some(progress) {
                    report.progress = None;
                }
            });
            restart.reply.send(Ok(restarted));
        });
    }
}

fn event_of(result: Result<(), RestartError>) -> Event {
    result.map_or_else(Event::Failed, |()| Event::Done)
}

/// Shows what the restart is waiting for, in `scrimp status` and to the client that has requested it.
fn show_progress(report: &watch::Sender<ProgramReport>, progress: &str) {
    report.send_modify(|report| report.progress = Some(progress.to_owned()));
}

/// Rejects every restart request, because `--watch` is still monitoring an earlier restart. Never returns.
async fn reject_all(requests: &mut mpsc::Receiver<RestartRequest>) -> Infallible {
    while let Some(request) = requests.recv().await {
        request.reply.reject(RestartError::WatchInProgress);
    }
    std::future::pending().await
}
