//! `scrimp restart` and `scrimp deploy`: replaces a program of a backend without downtime.
//!
//! If the old and the new program can use different ports, they overlap:
//!
//! 1. The new program starts alongside the old one, and must pass its health checks and smoke tests.
//! 2. The balancers switch to its ports, and its *trial* begins. The trial lasts at least until each running balancer
//!    confirms that it serves the new program. With `--watch`, it also judges the responses.
//! 3. If it fails during the trial, the old program takes over again. Otherwise the old one is stopped after its last
//!    request.
//!
//! A worker, a database or a program with a fixed port cannot overlap, so it is stopped before the new one starts. See
//! [`Strategy`]. The reply then reports the [`Gap`] in the service of its applications.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::{AppConfig, ProgramConfig};
use scrimp_judge::deploy::{Watch, WatchState};
use scrimp_model::app::{AppState, Transport};
use scrimp_model::deploy::{
    DEPLOY_APPS_MAX, Deploy, DeployOutcome, FaultCounts, OnlyCheck, TAKEOVER_DEADLINE_MAX, TRIAL, Takeover,
};
use scrimp_model::name::{AppName, Release};
use scrimp_offer::feedback::COUNT_INTERVAL;
use scrimp_offer::offering::{Offering, SLOW_START_HINT};
use scrimp_offer::smoke::{Replacement, SmokeRun};
use scrimp_report::changes::deploys::on_one_line;
use scrimp_report::requests::{BackendError, BackendReply};
use scrimp_report::{LocalAppReport, ProgramReport};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{OwnedMutexGuard, TryLockError, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::cohort::{Member, Milestone};
use super::gap::{Cause, Gap};
use super::{ProgramSupervisor, RestartRequest, Target, choose_ports, describe_status, exit_status, port_variables};
use crate::process::{self, CommandError, Program};

/// Time from SIGTERM to SIGKILL for a new program that has failed its checks, and so has served no client.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of progress messages while `--watch` monitors a new program. A short period has fewer: at most one per
/// second.
const PROGRESS_STEPS: u32 = 10;

const WATCH_NEEDS_AUTO: &str = "nothing has changed: --watch needs port auto for all ports of the program. With a \
    fixed port, the old program cannot keep running alongside the new one. Use port auto, or restart without --watch";
const WATCH_OF_DATABASE: &str = "nothing has changed: --watch needs the old program alongside the new one, but a \
    database has only one process. Restart without --watch";
const WATCH_IN_PROGRESS: &str = "nothing has changed: another restart is watching its new program. `scrimp status` \
    shows its progress: try again when it has finished";
const OTHER_IN_PROGRESS: &str = "nothing has changed: another program of this machine is being restarted. `scrimp \
    status` shows its progress: try again when it has finished";
const OLD_LAUNCHER: &str = "the launcher is still version 0.10.0, whose TERM can abort a running job. Run `systemctl \
    restart scrimp-backend` while no job runs";
const SMOKE_TEST: &str = "waiting for the smoke test of the new program";
const STOPPING: &str = "this node began to shut down before the restart had finished";
const FILES_ARE_NEW: &str = "The files are still the new ones: put the old ones back, or a later start may run them.";

/// How a program is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Strategy {
    /// The new program starts at other ports while the old one still serves.
    Overlap,
    /// The applications are drained while the old program stops and the new one starts at the same ports.
    InPlace(Cause),
    /// The program has no applications. The old one finishes its job and exits, and then the new one starts.
    Worker,
}

/// One restart in progress.
struct Restart {
    strategy: Strategy,
    /// How long to wait for the new program to become healthy, and then for the old one to drain.
    deadline: Duration,
    /// With `--watch`, how long the new program is monitored after it takes over. Bad responses in that time cause a
    /// rollback.
    watch: Option<Duration>,
    /// The place of this restart among those that take over together.
    member: Member,
    reply: BackendReply,
    /// The settings of the new program.
    config: ProgramConfig,
    /// The program that a deploy wants. `None` for `scrimp restart`.
    target: Option<Target>,
    /// Whether the program had a process when this restart began.
    was_running: bool,
    /// Whether a new program was started.
    is_started: bool,
    /// The release of the new program.
    release: Option<Release>,
    /// The smoke test that the new program must pass. `None` in a rollback.
    smoke: Option<Arc<SmokeRun>>,
    /// Messages about smoke tests that the new program fails, but that do not stop the deploy.
    remarks: Vec<String>,
    /// The only check (health check or smoke test) that the new program has passed, if it got no requests during
    /// `--watch`. See [`Deploy::only_check`].
    only_check: Option<OnlyCheck>,
    /// The summary of the requests during `--watch`, once the new program has passed. It is a single line.
    watch_summary: Option<String>,
}

impl Restart {
    /// Returns whether `scrimp deploy` has requested this restart, as opposed to `scrimp restart`.
    fn is_deploy(&self) -> bool {
        self.target.is_some()
    }

    /// Returns whether the balancers compare the responses of the old and the new program.
    fn watches_traffic(&self) -> bool {
        self.watch.is_some() && self.strategy == Strategy::Overlap
    }

    /// Returns the first word of the message for a success.
    fn verb(&self) -> &'static str {
        if self.was_running { "restarted" } else { "started" }
    }

    fn is_rollback(&self) -> bool {
        self.target.as_ref().is_some_and(|target| target.is_rollback)
    }

    /// Returns those of `old_apps` for which a stopped balancer can make this restart fail: the ones that get another
    /// port. Returns none in a rollback, which has no better version to keep.
    fn refusable(&self, old_apps: &[AppConfig]) -> Vec<AppConfig> {
        old_apps.iter().filter(|app| app.has_auto_port && !self.is_rollback()).cloned().collect()
    }

    /// Returns the length of the trial period, in which a failure of the new program causes a rollback.
    fn trial(&self) -> Duration {
        if self.is_rollback() { Duration::ZERO } else { self.watch.unwrap_or(TRIAL) }
    }

    /// Returns a future that runs the smoke test for the new program, which serves `apps`. It returns the messages about
    /// pages that fail, but do not stop the restart.
    fn smoke_test(
        &self,
        offering: &Offering,
        apps: &[AppConfig],
    ) -> impl Future<Output = Result<Vec<String>, String>> + use<> {
        let replacement = match self.strategy {
            Strategy::Overlap if self.is_deploy() => Replacement::Alongside,
            Strategy::Overlap => Replacement::RestartAlongside,
            _ => Replacement::InPlace,
        };

        // `scrimp restart` replaces nothing else, so a page may lead to the running version of any other application.
        let mut started = apps.to_vec();
        if !self.is_deploy() {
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

    fn exit_text(&self, status: u8) -> String {
        format!("the new program {} exited with {}", self.config.name, describe_status(status))
    }

    /// Returns the message for a successful restart, and records the result of `--watch` for the balancers' events. If
    /// the new program got no requests, that includes which check it has passed instead.
    fn success(&mut self, pid: u32, watched: Option<WatchResult>, apps: &[AppConfig]) -> String {
        let has_passed_smoke_test = self.remarks.is_empty() && apps.iter().any(|app| app.app.smoke_test().is_some());
        let check = if has_passed_smoke_test { OnlyCheck::SmokeTest } else { OnlyCheck::HealthCheck };
        let saw_no_requests = watched.as_ref().is_some_and(|watched| !watched.has_requests);
        self.only_check = saw_no_requests.then_some(check);
        self.watch_summary = watched.as_ref().map(|watched| on_one_line(&watched.text));

        let check = self.only_check.map_or_default(|check| format!(", {}", check.as_str()));
        let summary = format!("{}: process {pid} serves now{check}", self.verb());
        let notes = self.remarks.drain(..).chain(watched.map(|watched| watched.text));
        notes.fold(summary, |text, note| format!("{text}; {note}"))
    }
}

/// The result of monitoring a new program's responses with `--watch`, if the program has passed.
struct WatchResult {
    /// A summary of the request statistics.
    text: String,
    /// Whether any request arrived during the `--watch` period.
    has_requests: bool,
    /// Whether the new program failed a request, or responded late, during the `--watch` period.
    has_incidents: bool,
}

/// The result of a restart.
struct RestartResult {
    outcome: DeployOutcome,
    /// The message for the client.
    text: String,
    /// Resolves once the old program has stopped, with a note to append to the message `text`. `None` if no old program
    /// is left to wait for.
    retired: Option<oneshot::Receiver<String>>,
}

impl RestartResult {
    fn new(outcome: DeployOutcome, text: String) -> Self {
        Self { outcome, text, retired: None }
    }

    fn succeeded(text: String) -> Self {
        Self::new(DeployOutcome::Succeeded, text)
    }

    fn failed(text: String) -> Self {
        Self::new(DeployOutcome::Failed, text)
    }
}

impl From<Result<String, String>> for RestartResult {
    fn from(result: Result<String, String>) -> Self {
        result.map_or_else(Self::failed, Self::succeeded)
    }
}

impl ProgramSupervisor {
    /// Replaces the program with a new one, and replies to `request` once the old one has stopped.
    ///
    /// Further `requests` normally wait in their queue. While `--watch` monitors the new program, they are rejected:
    /// after a rollback, they would deploy the same broken files again.
    pub(super) async fn restart(&mut self, request: RestartRequest, requests: &mut mpsc::Receiver<RestartRequest>) {
        let RestartRequest { target, deadline, watch, member, reply } = request;
        let is_deploy = target.is_some();
        let new_apps = target.as_ref().map_or_else(|| self.apps(), |target| target.apps.clone());
        let strategy = self.choose_strategy(&new_apps);
        let replaced = self.replaced_names(strategy, new_apps);

        // A deploy passes `--watch` to every program of its site, so ignore the flag for a program that does not
        // support it. `scrimp restart --watch` targets this one program, so there a fixed port is an error instead.
        let can_watch = match strategy {
            Strategy::Overlap => self.program.is_some(),
            Strategy::InPlace(_) => false,
            Strategy::Worker => true,
        };
        let watch = if is_deploy && !can_watch { None } else { watch };
        if watch.is_some()
            && let Err(message) = check_watch(strategy, &replaced)
        {
            return reject(reply, &message);
        }

        // Holding this receiver marks the supervisor as busy, so that deploys and upgrades wait for the restart.
        let _busy = self.busy.subscribe();

        let Ok(_turn) = self.take_turn(strategy, is_deploy, &member).await else {
            return reject(reply, OTHER_IN_PROGRESS);
        };

        let config = match self.read_again(target.as_ref()) {
            Ok(config) => config,
            Err(error) => return reject(reply, &early_failure(target.as_ref(), &error.to_string())),
        };
        let mut restart = Restart {
            strategy,
            deadline,
            watch,
            member,
            reply,
            config,
            smoke: target.as_ref().and_then(|target| target.smoke.clone()),
            target,
            was_running: self.report.get().pid.is_some(),
            is_started: false,
            release: None,
            remarks: Vec::new(),
            only_check: None,
            watch_summary: None,
        };

        let old_pid = self.report.get().pid;
        let stopping = self.shared.stopping.clone();
        let watches_traffic = restart.watches_traffic();
        let mut result = tokio::select! {
            result = self.run_strategy(&mut restart) => result,
            never = reject_all(requests), if watches_traffic => match never {},
            () = stopping.cancelled() => RestartResult::failed(STOPPING.to_owned()),
        };

        self.report_gap(&restart, &mut result);
        self.record_result(&restart, &result, replaced, old_pid).await;
        self.reply(restart, result).await;
    }

    /// Takes the lock that lets only one program restart at a time. A deploy waits for it, while `scrimp restart` fails
    /// at once. Returns `None` if this restart need not hold the lock.
    async fn take_turn(
        &self,
        strategy: Strategy,
        is_deploy: bool,
        member: &Member,
    ) -> Result<Option<OwnedMutexGuard<()>>, TryLockError> {
        // The deploy holds the lock for a whole cohort.
        if !member.is_alone() {
            return Ok(None);
        }

        let lock = Arc::clone(&self.shared.restart_lock);
        let guard = if is_deploy { lock.lock_owned().await } else { lock.try_lock_owned()? };

        // The lock limits the memory that overlapping old and new processes need. A worker (a program without
        // applications) never overlaps and may take long to exit, so its restart releases the lock at once.
        Ok((strategy != Strategy::Worker).then_some(guard))
    }

    fn choose_strategy(&self, new_apps: &[AppConfig]) -> Strategy {
        // Look at the old applications too: a release can turn a database into another kind of program, which may still
        // use the same data files.
        let is_database = self.apps().iter().chain(new_apps).any(|app| self.is_own_database(app));

        if self.is_worker() && new_apps.is_empty() {
            Strategy::Worker
        } else if is_database {
            Strategy::InPlace(Cause::Database)
        } else if self.can_overlap(new_apps) {
            Strategy::Overlap
        } else {
            Strategy::InPlace(Cause::FixedPort)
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

    /// Returns the names of the applications that a restart replaces. For a worker, which is a program without
    /// applications, returns the program's own name.
    fn replaced_names(&self, strategy: Strategy, new_apps: Vec<AppConfig>) -> Vec<AppName> {
        match strategy {
            Strategy::Overlap => new_apps.into_iter().filter(|app| app.has_auto_port).map(|app| app.app.name).collect(),
            Strategy::InPlace(_) => new_apps.into_iter().map(|app| app.app.name).collect(),
            Strategy::Worker => vec![self.name().into()],
        }
    }

    async fn run_strategy(&mut self, restart: &mut Restart) -> RestartResult {
        // The gap of the last deploy matters only to its rollback.
        if !restart.is_rollback() {
            self.gap = None;
        }

        // A deploy has requested the old pages already, before its migration.
        if !restart.is_deploy() {
            let offering = &self.shared.offering;
            let is_replaced = |app: &AppConfig| {
                app.program == Some(self.name()) && (app.has_auto_port || restart.strategy != Strategy::Overlap)
            };
            let site = restart.config.site.as_ref();
            let smoke = SmokeRun::begin(offering, site, &offering.apps(), is_replaced, restart.deadline, None).await;
            restart.smoke = Some(Arc::new(smoke));
        }

        match restart.strategy {
            Strategy::Overlap => self.restart_with_overlap(restart).await,
            Strategy::InPlace(cause) => self.restart_in_place(restart, cause).await.into(),
            Strategy::Worker => self.restart_worker(restart).await.into(),
        }
    }

    /// Adds the gap in the service of the applications to the message of `result`, if the restart has caused one.
    fn report_gap(&mut self, restart: &Restart, result: &mut RestartResult) {
        let Some(mut gap) = self.gap.take() else { return };
        let now = Instant::now().into_std();

        // The gap lasts until the rollback after a failed deploy, and until the next start after an exit.
        if result.outcome == DeployOutcome::Succeeded {
            gap.end(now);
        } else if restart.is_deploy() || self.program.as_mut().is_none_or(Program::has_ended) {
            gap.reopen();
        }
        result.text += &format!(". {}", gap.describe(now));

        let may_be_rolled_back = restart.is_deploy() && !restart.is_rollback();
        self.gap = may_be_rolled_back.then_some(gap);
    }

    /// Keeps the new settings after a success, updates the program's report, and announces the result for `apps` to the
    /// cluster, or passes it to the deploy. `old_pid` is the process that ran before the restart.
    async fn record_result(
        &mut self,
        restart: &Restart,
        result: &RestartResult,
        apps: Vec<AppName>,
        old_pid: Option<u32>,
    ) {
        let has_failed = result.outcome != DeployOutcome::Succeeded;
        if !has_failed {
            self.keep_settings(restart.config.clone());
        }

        // Update the program's status report only if the process has changed. After a rollback or an early failure, the
        // old process still runs, so its release must stay in the report.
        if self.report.get().pid != old_pid {
            self.report.send_modify(|report| {
                report.release.clone_from(&restart.release);
                report.has_failed_trial = has_failed;
            });
        }

        let details = if has_failed { Some(on_one_line(&result.text)) } else { restart.watch_summary.clone() };
        let deploy = Deploy {
            number: 0,
            apps,
            outcome: result.outcome,
            release: restart.release.clone(),
            only_check: restart.only_check,
            details: details.map(Into::into),
        };

        let offering = &self.shared.offering;
        let Some(target) = &restart.target else {
            return offering.end_deploy(deploy, restart.watches_traffic(), &result.text, &self.shared.events).await;
        };
        target.results.send_modify(|results| results.push((deploy, result.text.clone())));
        if restart.watches_traffic() {
            offering.end_watch().await;
        }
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

    /// Adopts `config`, which a successful restart has used, for all later starts of the program.
    fn keep_settings(&mut self, config: ProgramConfig) {
        self.launcher.keep(&config.name);
        self.is_checked = true;
        self.report.send_modify(|report| report.command = config.process.executable().display().to_string());
        self.config.send_replace(config);
    }

    /// Replies to the client: at once after a failure, and otherwise once the old program has stopped.
    async fn reply(&mut self, restart: Restart, RestartResult { outcome, mut text, retired }: RestartResult) {
        self.report.send_modify(|report| report.progress = None);

        if outcome != DeployOutcome::Succeeded {
            if outcome == DeployOutcome::RolledBack && !restart.is_deploy() {
                text += &format!("\n{FILES_ARE_NEW}");
            }
            if restart.is_started {
                text += &quote_output(&self.launcher.output_excerpt(&restart.config.name).await);
            }
            return reject(restart.reply, &text);
        }

        let Some(retired) = retired else {
            let _ = restart.reply.send(Ok(text));
            return;
        };

        // Wait in a task, so that the supervisor can look after the new program in the meantime.
        let progress = "waiting until the old program has finished its requests";
        show_progress(&self.report, progress);
        let report = self.report.clone();
        self.retiring.spawn(async move {
            text += &retired.await.unwrap_or_default();

            // Clear only this progress message: the next restart may already show its own.
            report.send_modify(|report| {
                if report.progress.as_deref() == Some(progress) {
                    report.progress = None;
                }
            });
            let _ = restart.reply.send(Ok(text));
        });
    }

    /// Returns whether the ports allow a new program with `new_apps` to run alongside the old one. That requires an
    /// application with the port `auto` in both. Also, the old program must not listen at a fixed address.
    fn can_overlap(&self, new_apps: &[AppConfig]) -> bool {
        let old_apps = self.apps();
        let has_auto_port = |apps: &[AppConfig]| apps.iter().any(|app| app.has_auto_port);
        let runs_without_auto_port = self.program.is_some() && !has_auto_port(&old_apps);

        // Next to a port `auto`, a fixed port prevents the overlap only if the old program itself listens on it, not
        // another process. A Unix socket always prevents it, because a second instance of the program would remove the
        // socket file.
        let mut fixed_apps = old_apps.iter().filter(|app| !app.has_auto_port);
        let holds_fixed_address = fixed_apps.any(|app| app.socket.is_some() || self.holds_port_of(app));

        has_auto_port(new_apps) && !runs_without_auto_port && !holds_fixed_address
    }

    /// Starts a new program at other ports, and switches the traffic to it. Rolls back to the old program if the new
    /// one fails its trial.
    async fn restart_with_overlap(&mut self, restart: &mut Restart) -> RestartResult {
        // A deploy has had the balancers record their baseline already, for all applications of its site.
        let old_names: Vec<AppName> = self.apps().into_iter().map(|app| app.app.name).collect();
        let baseline = self.shared.offering.baseline(if restart.is_deploy() { &[] } else { &old_names });
        let (started, ()) = tokio::join!(self.start_next(restart), baseline);

        let (new, new_apps) = match started {
            Ok(started) => started,
            Err(reason) => {
                restart.member.fail();
                self.shared.offering.stop_checking_next();
                return RestartResult::failed(early_failure(restart.target.as_ref(), &reason));
            }
        };
        let new_pid = new.id().unwrap_or_default();

        // Tell the balancers about `--watch` before traffic is switched: they must know which old program to compare
        // the new one with before it gets its first request.
        if restart.watch.is_some() {
            self.shared.offering.watch_traffic(takeovers(&self.apps(), &new_apps, restart.deadline)).await;
        }

        self.shared.offering.keep_in_reserve(&self.apps()).await;
        let old_apps = self.switch(&new_apps, restart).await;
        self.previous = self.set_program(new);
        self.forget_failures();
        if let Some(old_pid) = self.previous.as_ref().and_then(Program::id) {
            info!("restart: process {new_pid} takes over from process {old_pid}");
        }

        let verdict = self.run_trial(restart, &old_apps, &new_apps).await;
        if verdict.is_err() {
            restart.member.fail();
        }

        let has_lost_old = self.previous.take_if(Program::has_ended).is_some();
        let mut result = match (verdict, self.obstacle_to_rollback(&old_apps)) {
            (Ok(Some(WatchResult { text, has_incidents: true, .. })), _) if has_lost_old => {
                RestartResult::failed(format!("the old program has died, so there is no rollback; {text}"))
            }
            (Ok(watched), _) => RestartResult::succeeded(restart.success(new_pid, watched, &new_apps)),
            (Err(reason), None) => return self.roll_back(&old_apps, restart, &reason).await,
            // Do not report that a rollback is impossible: a failed deploy restores the previous programs by itself.
            (Err(reason), Some(_)) if restart.is_deploy() => RestartResult::failed(reason),
            (Err(reason), Some(obstacle)) => {
                RestartResult::failed(format!("{reason}. There is no rollback: {obstacle}"))
            }
        };

        // There was no rollback, so the new program stays even if it has failed. Stop comparing the responses, and
        // drain and stop the old program.
        self.shared.offering.end_reserve(&old_apps).await;
        self.shared.offering.end_watch().await;
        match self.previous.take() {
            Some(old) => result.retired = Some(self.retire(old, old_apps, restart.deadline)),
            None => self.shared.offering.remove_old(&old_apps).await,
        }
        result
    }

    /// Offers `apps` in place of the program's current applications. Returns the replaced ones, which now drain.
    async fn switch(&self, apps: &[AppConfig], restart: &Restart) -> Vec<AppConfig> {
        if restart.is_deploy() {
            self.shared.offering.exchange(Some(&self.name()), apps).await
        } else {
            self.shared.offering.switch(apps).await
        }
    }

    /// Returns all applications of this node as they will be after the restart. This program gets new `auto` ports,
    /// except that a restart in place keeps those that it has.
    fn apps_after(&self, restart: &Restart) -> Result<Vec<AppConfig>, String> {
        let name = Some(self.name());
        let mut apps = self.shared.offering.apps();
        if let Some(target) = &restart.target {
            apps.retain(|app| app.program != name);
            apps.extend_from_slice(&target.apps);
        }

        // Include the new programs of the same cohort, which may not listen at their ports yet.
        apps.extend(self.shared.offering.next_apps().into_iter().filter(|app| app.program != name));

        let reusable = if restart.strategy == Strategy::Overlap { Vec::new() } else { self.apps() };
        let keep = |app: &AppConfig| {
            if app.program != name {
                return Some(app.app.port);
            }
            reusable.iter().find(|old| old.has_auto_port && old.app.name == app.app.name).map(|old| old.app.port)
        };
        choose_ports(apps, keep).map_err(|error| error.to_string())
    }

    /// Returns why a rollback to the old program, which serves `old_apps`, would not help. `None` allows the rollback.
    fn obstacle_to_rollback(&mut self, old_apps: &[AppConfig]) -> Option<String> {
        if self.previous.is_none() {
            return Some("the old program does not run".to_owned());
        }

        // If the new program has exited, even an unhealthy old program is better than none.
        if self.program.as_mut().is_none_or(Program::has_ended) {
            return None;
        }

        self.shared.offering.health_failure(old_apps).map(|failure| format!("in the old program, {failure}"))
    }

    /// Switches the traffic back to the old program, and stops the new one once it has finished its requests.
    async fn roll_back(&mut self, old_apps: &[AppConfig], restart: &Restart, reason: &str) -> RestartResult {
        let new_apps = self.switch(old_apps, restart).await;
        self.shared.offering.end_reserve(old_apps).await;

        if let Some(old) = self.previous.take()
            && let Some(new) = self.set_program(old)
        {
            drop(self.retire(new, new_apps, restart.deadline));
        }

        self.shared.offering.wait_until_confirmed().await;

        // Keep the words "serves again": `scrimp demo` recognizes a rollback by them.
        let release = self.report.get().release;
        let old = release.map_or_else(|| "the old program".to_owned(), |release| format!("release {release}"));
        RestartResult::new(DeployOutcome::RolledBack, format!("{old} serves again: {reason}"))
    }

    /// Monitors the new program, whose `new_apps` replace `old_apps`, until the balancers have confirmed it and its trial period is
    /// over. Returns the request statistics with `--watch`, and otherwise `None`. An error says why the program has
    /// failed.
    async fn run_trial(
        &mut self,
        restart: &mut Restart,
        old_apps: &[AppConfig],
        new_apps: &[AppConfig],
    ) -> Result<Option<WatchResult>, String> {
        // A trial period is useless without a rollback. `scrimp restart` can only roll back to an old process that
        // still runs, while a deploy can restore the previous programs itself.
        let is_deploy = restart.is_deploy();
        let has_trial_period = self.previous.is_some() || is_deploy || restart.watch.is_some();
        let length = if has_trial_period { restart.trial() } else { Duration::ZERO };
        if !length.is_zero() {
            let note = if is_deploy { "" } else { ". The trial continues if this command is interrupted" };
            let progress = format!("the new program gets the requests, and is on trial for {length:?}{note}");
            show_progress(&self.report, &progress);
        }

        let offering = &self.shared.offering;
        let member = &restart.member;
        let refusable = restart.refusable(old_apps);
        let confirmed = async {
            let names: Vec<AppName> = new_apps.iter().map(|app| app.app.name.clone()).collect();
            offering.confirm(&names, restart.deadline).await?;
            offering.check_stopped_balancers(&refusable).await?;

            // An old application with a route that the new program lacks serves it until no rollback can come.
            let is_replaced = |old: &&AppConfig| new_apps.iter().any(|new| new.fully_replaces(old));
            let replaced: Vec<AppConfig> = old_apps.iter().filter(is_replaced).cloned().collect();
            offering.end_reserve(&replaced).await;
            Ok::<_, String>(())
        };
        let observed = async {
            if restart.watch.is_none() {
                sleep(length).await;
                return Ok(None);
            }
            watch_responses(offering, &self.report, new_apps, length, restart.deadline).await.map(Some)
        };
        let passed = async {
            let ((), watched) = tokio::try_join!(confirmed, observed)?;
            member.reach(Milestone::Confirmed).await;
            Ok(watched)
        };

        tokio::select! {
            biased;
            status = exit_status(&mut self.program) => Err(restart.exit_text(status)),
            failure = self.shared.offering.wait_for_health_failure(new_apps) => Err(format!("in the new program, {failure}")),
            failure = member.failure() => Err(failure),
            verdict = passed => verdict,
            () = restart.reply.closed(), if is_deploy => Err("the deploy was interrupted".to_owned()),
        }
    }

    /// Stops `program` in the background, once no balancer uses its draining `apps` any more, or after `limit`. The
    /// returned channel then gets a suffix for the reply: a note about the balancers that still used it, or an empty
    /// string.
    pub(super) fn retire(
        &mut self,
        mut program: Program,
        apps: Vec<AppConfig>,
        limit: Duration,
    ) -> oneshot::Receiver<String> {
        let offering = self.shared.offering.clone();
        let stop_now = self.stop_retiring.clone();
        let stop_timeout = self.config.get().stop_timeout;
        let busy = self.busy.subscribe();
        let (done, retired) = oneshot::channel();

        self.retiring.spawn(async move {
            let pid = program.id().unwrap_or_default();
            let drained = stop_now.run_until_cancelled(offering.drain_old(&apps, limit)).await;
            let balancers = drained.and_then(Result::err);

            // Clear the busy state before replying, so that the client's next command is not rejected.
            let mut reply = Some(move |suffix: String| {
                drop(busy);
                let _ = done.send(suffix);
            });

            // A balancer that has not confirmed the drain may know no other port. Stopping the program would then take
            // the site down there, so let the command end, and keep the program until that balancer has recovered.
            if let Some(balancers) = &balancers
                && offering.is_still_needed(&apps)
                && let Some(reply) = reply.take()
            {
                warn!("restart: process {pid} keeps running, because {balancers}");
                reply(format!("; process {pid} keeps running, because {balancers}"));
                stop_now.run_until_cancelled(offering.wait_until_unneeded(&apps)).await;
            }

            program.stop(stop_timeout, false).await;
            drop(program);
            offering.remove_old(&apps).await;

            let Some(reply) = reply else { return };
            let note =
                balancers.map(|balancers| format!("process {pid} was stopped after {limit:?}, although {balancers}"));
            if let Some(note) = &note {
                warn!("restart: {note}");
            }
            reply(note.map_or_default(|note| format!("; {note}")));
        });
        retired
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

        restart.is_started = true;
        restart.release = self.launcher.release(&restart.config, true);
        self.record_run(apps, restart.release.clone(), &program);
        Ok(program)
    }

    /// Starts a new program alongside the running one, and waits until it passes its checks. Returns it with its
    /// applications. Stops it again if it fails them, or if the client disconnects first.
    async fn start_next(&self, restart: &mut Restart) -> Result<(Program, Vec<AppConfig>), String> {
        let name = Some(self.name());
        let mut apps = self.apps_after(restart)?;
        apps.retain(|app| app.has_auto_port && app.program == name);
        self.shared.offering.start_checking_next(apps.clone())?;
        let mut next = self.start_new(&apps, restart).map_err(|error| error.to_string())?;

        let deadline = restart.deadline;
        let offering = &self.shared.offering;
        let smoke_test = restart.smoke_test(offering, &apps);
        let old_apps = restart.refusable(&self.apps());
        let member = &restart.member;
        let checked = async {
            offering.wait_for_next(&apps, deadline).await?;

            show_progress(&self.report, SMOKE_TEST);
            let remarks = smoke_test.await?;
            offering.check_stopped_balancers(&old_apps).await?;
            member.reach(Milestone::Tested).await;
            Ok(remarks)
        };

        let outcome = tokio::select! {
            checked = checked => checked,
            failure = member.failure() => Err(failure),
            status = next.wait() => Err(restart.exit_text(status)),
            () = restart.reply.closed() => Err("the client has cancelled the restart".to_owned()),
        };
        match outcome {
            Ok(remarks) => {
                restart.remarks = remarks;
                Ok((next, apps))
            }
            Err(reason) => {
                restart.member.fail();
                next.stop(UNUSED_TIMEOUT, false).await;
                Err(reason)
            }
        }
    }

    /// Stops the old program, and then starts the new one. Returns the new process id.
    async fn stop_and_start(&mut self, restart: &mut Restart) -> Result<u32, String> {
        let is_worker = self.is_worker();
        let deployed_apps = if restart.is_deploy() { Some(self.apps_after(restart)?) } else { None };

        if let Some(program) = &mut self.program {
            program.stop(restart.config.stop_timeout, is_worker).await;
        }
        if let Some(stopped) = self.program.take()
            && restart.strategy == Strategy::InPlace(Cause::Database)
        {
            self.note_survivor(stopped);
        }

        if let Some(mut apps) = deployed_apps {
            // Read the applications of the other programs again: their ports may have changed while this one stopped.
            let name = Some(self.name());
            apps.retain(|app| app.program == name);
            apps.extend(self.shared.offering.apps().into_iter().filter(|app| app.program != name));
            self.shared.offering.replace_apps(apps, Vec::new()).await;
        }

        let program = self
            .start_new(&self.apps(), restart)
            .inspect_err(|error| self.fail_to_start(error))
            .map_err(|error| error.to_string())?;
        let pid = program.id().unwrap_or_default();
        self.set_program(program);
        self.forget_failures();
        Ok(pid)
    }

    /// Replaces a worker (a program without applications). It has no health check, so the new one fails only if it
    /// exits during the trial period after its start.
    async fn restart_worker(&mut self, restart: &mut Restart) -> Result<String, String> {
        let ProgramConfig { name, stop_timeout, .. } = restart.config.clone();
        let progress = format!("waiting up to {stop_timeout:?} for the worker {name} to finish its job and exit");
        show_progress(&self.report, &progress);
        let pid = self.stop_and_start(restart).await?;

        let verb = restart.verb();
        let trial = restart.trial();
        show_progress(&self.report, &format!("the new worker {name} (process {pid}) is on trial for {trial:?}"));
        match timeout(trial, exit_status(&mut self.program)).await {
            Ok(status) if restart.is_deploy() => Err(restart.exit_text(status)),
            Ok(status) => Err(format!(
                "{}. The old worker had already stopped, so the last good release starts again",
                restart.exit_text(status)
            )),
            Err(_) if self.launcher.signals_jobs() => {
                Ok(format!("{verb}: the worker {name} runs as process {pid}; {OLD_LAUNCHER}"))
            }
            Err(_) => Ok(format!("{verb}: the worker {name} runs as process {pid}")),
        }
    }

    /// Stops the program and starts it again at the same ports. Its applications are drained in the meantime.
    async fn restart_in_place(&mut self, restart: &mut Restart, cause: Cause) -> Result<String, String> {
        let deadline = restart.deadline;
        let had_apps = !self.is_worker();
        let paused = self.undrained_names();

        show_progress(&self.report, "waiting until the old program has finished its requests and has exited");
        if let Some(names) = &paused {
            let unserved_since = self.pause(names, deadline).await;
            self.gap = Some(Gap::begin(names.clone(), cause, unserved_since.into_std(), self.gap.take()));
        }

        let pid = match self.stop_and_start(restart).await {
            Ok(pid) => pid,
            Err(error) => {
                if let Some(names) = &paused {
                    self.shared.offering.resume(names).await;
                }
                return Err(error);
            }
        };

        let apps = self.apps();
        let verb = restart.verb();
        let checked = async {
            let text = match &paused {
                Some(names) => {
                    let offered = self.shared.offering.undrain(names, deadline).await.map_err(with_slow_start_hint)?;
                    format!("{verb} as process {pid}: {offered}")
                }
                None if had_apps => format!("{verb}: process {pid} runs now; it is drained until `scrimp undrain`"),
                None => format!("process {pid} runs now"),
            };
            if let Some(gap) = &mut self.gap {
                gap.end(Instant::now().into_std());
            }

            let remarks = check_in_place(&self.shared.offering, &self.report, &apps, restart).await?;
            run_trial_in_place(&self.shared.offering, &self.report, &apps, restart).await?;
            Ok(remarks.iter().fold(text, |text, remark| format!("{text}; {remark}")))
        };
        let status = tokio::select! {
            checked = checked => return checked,
            status = exit_status(&mut self.program) => status,
        };

        // The new program has exited before it passed its checks.
        if let Some(names) = &paused {
            self.shared.offering.resume(names).await;
        }
        Err(restart.exit_text(status))
    }

    /// Drains the applications in `names` for at most `limit`, or until the program exits. Returns the time since which
    /// they get no new requests. That is not the start of the drain: the last backend of a route keeps serving while a
    /// long request is open.
    async fn pause(&mut self, names: &[AppName], limit: Duration) -> Instant {
        let mut offered = self.shared.offering.offered();
        let is_serving = |report: &LocalAppReport| {
            let takes_requests = matches!(report.state, AppState::Ready | AppState::Busy | AppState::Finishing);
            takes_requests && names.contains(&report.app.name)
        };

        let mut unserved_since = None;
        let follow_offer = async {
            while offered.changed().await.is_ok() {
                if offered.get_and_update().iter().any(is_serving) {
                    unserved_since = None;
                } else {
                    unserved_since.get_or_insert_with(Instant::now);
                }
            }
        };

        tokio::select! {
            drained = self.shared.offering.drain(names, AppState::Pausing, limit) => {
                if let Err(error) = drained {
                    warn!("{error}");
                }
            }
            _ = exit_status(&mut self.program) => {}
            () = follow_offer => {}
        }
        unserved_since.unwrap_or_else(Instant::now)
    }

    /// Returns the names of the program's applications that are not drained. Returns `None` if there are none, because
    /// an empty list would mean all applications of the node to the [`Offering`].
    fn undrained_names(&self) -> Option<Vec<AppName>> {
        let drained = self.shared.offering.apps_by_drain_state(true);
        let is_drained =
            |name: &AppName| drained.as_ref().is_some_and(|names| names.is_empty() || names.contains(name));

        let names: Vec<AppName> =
            self.apps().into_iter().map(|app| app.app.name).filter(|name| !is_drained(name)).collect();
        if names.is_empty() { None } else { Some(names) }
    }
}

/// Checks that `--watch` is possible for a restart of `apps` with `strategy`. The error is the message for the client.
fn check_watch(strategy: Strategy, apps: &[AppName]) -> Result<(), String> {
    match strategy {
        Strategy::InPlace(Cause::Database) => return Err(WATCH_OF_DATABASE.to_owned()),
        Strategy::InPlace(Cause::FixedPort) => return Err(WATCH_NEEDS_AUTO.to_owned()),
        Strategy::Overlap | Strategy::Worker => {}
    }
    if apps.len() > DEPLOY_APPS_MAX {
        let limit = format!("--watch works for at most {DEPLOY_APPS_MAX} applications with port auto");
        return Err(format!("nothing has changed: {limit}. Restart without --watch"));
    }
    Ok(())
}

/// Runs the health checks and smoke tests of `apps` after a restart in place. Returns the messages about pages that
/// fail, but do not stop the restart.
async fn check_in_place(
    offering: &Offering,
    report: &watch::Sender<ProgramReport>,
    apps: &[AppConfig],
    restart: &Restart,
) -> Result<Vec<String>, String> {
    // Check all of the program's applications, even those that the user keeps drained.
    let is_own = |name: &AppName| apps.iter().any(|app| app.app.name == *name);
    offering.wait_until_healthy(is_own, Instant::now() + restart.deadline).await.map_err(with_slow_start_hint)?;

    show_progress(report, SMOKE_TEST);
    let note =
        if restart.is_deploy() { "" } else { ". The new program serves anyway, because the old one has stopped" };
    restart.smoke_test(offering, apps).await.map_err(|failure| failure + note)
}

/// Waits for the trial period of a deploy in place, and fails if one of `apps` is unhealthy at its end. A database
/// often opens its port before it reads its files, and only then finds that it cannot run. `scrimp restart` has no such
/// trial, because it cannot roll back.
async fn run_trial_in_place(
    offering: &Offering,
    report: &watch::Sender<ProgramReport>,
    apps: &[AppConfig],
    restart: &Restart,
) -> Result<(), String> {
    if !restart.is_deploy() || restart.is_rollback() {
        return Ok(());
    }

    show_progress(report, &format!("the new program gets the requests, and is on trial for {TRIAL:?}"));
    sleep(TRIAL).await;
    offering.health_failure(apps).map_or(Ok(()), |failure| Err(format!("in the new program, {failure}")))
}

/// Adds the advice for a program that starts slowly to the message about a `failure` of its health check.
fn with_slow_start_hint(failure: String) -> String {
    failure + ". " + SLOW_START_HINT
}

/// Monitors the responses of `apps` for the duration `length`, using the request statistics that the balancers report.
/// Returns the statistics if the new program passes, and otherwise the reason for a rollback.
async fn watch_responses(
    offering: &Offering,
    report: &watch::Sender<ProgramReport>,
    apps: &[AppConfig],
    length: Duration,
    deadline: Duration,
) -> Result<WatchResult, String> {
    let began = Instant::now();
    let mut watch = Watch::new(apps.iter().map(|app| app.app.clone()), began.into_std() + length, deadline);
    let progress_interval = (length / PROGRESS_STEPS).max(Duration::from_secs(1));
    let mut next_progress = progress_interval;

    loop {
        let state = watch.update(&offering.join_report().traffic, Instant::now().into_std());
        let FaultCounts { failed, late, .. } = watch.faults();
        let requests = watch.requests();
        let elapsed = began.elapsed();

        let note = match state {
            WatchState::Kept(text) => {
                return Ok(WatchResult { text, has_requests: requests > 0, has_incidents: failed > 0 || late > 0 });
            }
            WatchState::MustRollBack(reason) => return Err(reason),
            WatchState::OldServesGets => "; a page is checked, and the old program serves the GETs",
            WatchState::Watching if elapsed > length => "; waiting for the verdict on a page",
            WatchState::Watching => "",
        };
        offering.divert_gets(apps, state == WatchState::OldServesGets).await;

        if elapsed >= next_progress {
            let client_errors = watch.client_errors();
            let counts = format!("{failed} of {requests} requests failed, {late} were late, {client_errors} got 4xx");
            show_progress(report, &format!("watched for {} s of {length:?}: {counts}{note}", elapsed.as_secs()));
            next_progress += progress_interval;
        }
        sleep(COUNT_INTERVAL).await;
    }
}

/// Pairs the old and the new port of each public HTTP application, so that balancers can compare the responses of the
/// old and the new program. They cannot do that for other applications.
fn takeovers(old_apps: &[AppConfig], new_apps: &[AppConfig], deadline: Duration) -> Vec<Takeover> {
    let deadline_seconds = deadline.as_secs().max(1).try_into().unwrap_or(u16::MAX).min(TAKEOVER_DEADLINE_MAX);
    let takeover = |new: &AppConfig| {
        let old = old_apps.iter().find(|old| old.app.name == new.app.name)?;
        Some(Takeover { old: old.app.port, new: new.app.port, deadline_seconds, diverts_gets: false })
    };

    let is_public_http = |new: &&AppConfig| new.app.protocol.transport() == Transport::Http && !new.app.is_internal();
    new_apps.iter().filter(is_public_http).filter_map(takeover).collect()
}

/// Shows what the restart is waiting for, in `scrimp status` and to the client that has requested it.
fn show_progress(report: &watch::Sender<ProgramReport>, progress: &str) {
    report.send_modify(|report| report.progress = Some(progress.to_owned()));
}

/// Returns the error message for a restart that failed before the new program got a request. It says "nothing has
/// changed" only for `scrimp restart`, because a deploy (`target` is set) may already have restarted other programs.
fn early_failure(target: Option<&Target>, reason: &str) -> String {
    if target.is_some() { reason.to_owned() } else { format!("nothing has changed: {reason}") }
}

fn reject(reply: BackendReply, text: &str) {
    let _ = reply.send(Err(BackendError::Failed(text.to_owned())));
}

/// Rejects every restart request, because `--watch` is still monitoring an earlier restart. Never returns.
async fn reject_all(requests: &mut mpsc::Receiver<RestartRequest>) -> Infallible {
    while let Some(request) = requests.recv().await {
        reject(request.reply, WATCH_IN_PROGRESS);
    }
    std::future::pending().await
}

/// Formats the output of a new program, to append it to an error message.
fn quote_output(lines: &[String]) -> String {
    if lines.is_empty() {
        return "\nThe new program has printed nothing.".to_owned();
    }
    lines.iter().fold("\nThe output of the new program:".to_owned(), |text, line| text + "\n  | " + line)
}
