//! `scrimp restart` and `scrimp deploy`: replaces a program of a backend without downtime.
//!
//! A new program starts beside the old one if they can have different ports. When it passes its health checks and
//! smoke tests, the balancers get its ports, and its trial begins. If it fails in that time, the old program takes
//! over again. Otherwise the old one ends when its last request has ended. With `--watch`, the trial also judges the
//! responses.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::{AppConfig, ProgramConfig};
use scrimp_judge::deploy::{Watch, WatchState};
use scrimp_model::app::{AppState, Transport};
use scrimp_model::deploy::{DEPLOY_APPS_MAX, Deploy, DeployOutcome, OnlyCheck, TRIAL, Takeover};
use scrimp_model::name::{AppName, NodeName, Release};
use scrimp_report::ProgramReport;
use scrimp_report::requests::{BackendAnswer, BackendError};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{ProgramSupervisor, RestartRequest, Target, choose_ports, describe, exit_status, smoke, variables};
use crate::process::{CommandError, Program};
use scrimp_offer::feedback::COUNT_INTERVAL;
use scrimp_offer::offering::Offering;

/// Timeout for an unused new program to exit after SIGTERM.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of times that a watch shows its figures, at most once a second.
const PROGRESS_STEPS: u32 = 10;

const WATCH_NEEDS_AUTO: &str = "nothing has changed: --watch needs port auto for all ports of the program. With a \
    fixed port, the old program cannot keep running beside the new one. Use port auto, or restart without --watch";
const WATCH_IN_PROGRESS: &str = "nothing has changed: another restart is watching its new program. `scrimp status` \
    shows its progress: try again when it has ended";
const OTHER_IN_PROGRESS: &str = "nothing has changed: another program of this machine is being restarted. `scrimp \
    status` shows its progress: try again when it has ended";
const SMOKE_TEST: &str = "waiting for the smoke test of the new program";
const STOPPING: &str = "this node began to shut down before the restart had ended";
const FILES_ARE_NEW: &str = "The files are still the new ones: put the old ones back, or a later start may run them.";

/// One restart in progress.
struct Restart {
    /// How long to wait for the new program, and then for the balancers.
    limit: Duration,
    /// The length of the trial, if it judges the responses.
    watch: Option<Duration>,
    answer: BackendAnswer,
    /// The settings of the new program.
    config: ProgramConfig,
    /// See [`RestartRequest::target`].
    target: Option<Target>,
    /// Whether a new program was started.
    is_started: bool,
    /// The release of the new program.
    release: Option<Release>,
    /// The smoke tests that the new program fails, although the deploy goes on.
    remarks: Vec<String>,
    /// See [`Deploy::only_check`].
    only_check: Option<OnlyCheck>,
}

impl Restart {
    fn is_rollback(&self) -> bool {
        self.target.as_ref().is_some_and(|target| target.is_rollback)
    }

    /// Returns the length of the trial.
    fn trial(&self) -> Duration {
        if self.is_rollback() { Duration::ZERO } else { self.watch.unwrap_or(TRIAL) }
    }

    fn exit_text(&self, status: u8) -> String {
        format!("the new {} exited with {}", self.config.process.executable().display(), describe(status))
    }

    /// Returns the message about a new program that stays, and notes how well it was checked.
    fn success(&mut self, pid: u32, watched: Option<WatchResult>, apps: &[AppConfig]) -> String {
        let has_passed = self.remarks.is_empty() && apps.iter().any(|app| app.app.smoke_test().is_some());
        let check = if has_passed { OnlyCheck::SmokeTest } else { OnlyCheck::HealthCheck };
        self.only_check = watched.as_ref().is_some_and(|watched| !watched.has_evidence).then_some(check);
        let check = self.only_check.map(|check| format!(", {}", check.as_str())).unwrap_or_default();
        let notes = self.remarks.drain(..).chain(watched.map(|watched| watched.text));
        notes.fold(format!("restarted: process {pid} serves now{check}"), |text, note| format!("{text}; {note}"))
    }
}

/// The result of a watch that the new program has passed.
struct WatchResult {
    /// The figures.
    text: String,
    has_evidence: bool,
    /// Whether a request has failed or was late.
    has_incidents: bool,
}

/// The end of a restart.
struct Ending {
    outcome: DeployOutcome,
    text: String,
    /// Receives the rest of the text when the old program has ended.
    retired: Option<oneshot::Receiver<String>>,
}

impl Ending {
    fn new(outcome: DeployOutcome, text: String) -> Self {
        Self { outcome, text, retired: None }
    }

    fn of(result: Result<String, String>) -> Self {
        match result {
            Ok(text) => Self::new(DeployOutcome::Succeeded, text),
            Err(text) => Self::new(DeployOutcome::Failed, text),
        }
    }
}

impl ProgramSupervisor {
    /// Replaces the program by a new one, and answers the request when the old one has ended. Further `requests` wait
    /// for that, but a watch refuses them: after its rollback, they would deploy the same files again.
    pub(super) async fn restart(&mut self, request: RestartRequest, requests: &mut mpsc::Receiver<RestartRequest>) {
        let RestartRequest { target, limit, watch, answer } = request;
        let new_apps = target.as_ref().map_or_else(|| self.apps(), |target| target.apps.clone());
        let (is_worker, is_beside) = (self.is_worker() && new_apps.is_empty(), self.can_run_beside(&new_apps));
        // A deploy watches those programs of its site that can be compared.
        let watch = watch.filter(|_| target.is_none() || is_worker || is_beside && self.program.is_some());
        let apps = new_apps.into_iter().filter(|app| app.has_auto_port || !is_beside).map(|app| app.app.name);
        let apps: Vec<AppName> = apps.chain(is_worker.then(|| self.name().into())).collect();
        match watch {
            Some(_) if !is_beside && !is_worker => return refuse(answer, WATCH_NEEDS_AUTO),
            Some(_) if apps.len() > DEPLOY_APPS_MAX => {
                let limit = format!("--watch works for at most {DEPLOY_APPS_MAX} applications with port auto");
                return refuse(answer, &format!("nothing has changed: {limit}. Restart without --watch"));
            }
            _ => {}
        }
        let (_busy, turn) = (self.busy.subscribe(), Arc::clone(&self.shared.turn));
        let turn = if target.is_some() { Ok(turn.lock_owned().await) } else { turn.try_lock_owned() };
        let Ok(turn) = turn else { return refuse(answer, OTHER_IN_PROGRESS) };
        // A worker may take long to exit, and never needs memory for two copies.
        let _turn = (!is_worker).then_some(turn);
        let config = match self.read_again(target.as_ref()) {
            Ok(config) => config,
            Err(error) => return refuse(answer, &unchanged(target.as_ref(), &error.to_string())),
        };
        let old_pid = self.report.get().pid;
        let mut restart = Restart {
            limit,
            watch,
            answer,
            config,
            target,
            is_started: false,
            release: None,
            remarks: Vec::new(),
            only_check: None,
        };
        let (stopping, is_watched) = (self.shared.stopping.clone(), watch.is_some() && is_beside);
        let work = async {
            if is_worker {
                Ending::of(self.restart_worker(&mut restart).await)
            } else if is_beside {
                self.replace(&mut restart).await
            } else {
                Ending::of(self.restart_in_place(&mut restart).await)
            }
        };
        let ending = tokio::select! {
            ending = work => ending,
            never = refuse_all(requests), if is_watched => match never {},
            () = stopping.cancelled() => Ending::new(DeployOutcome::Failed, STOPPING.to_owned()),
        };
        if ending.outcome == DeployOutcome::Succeeded {
            self.keep_settings(restart.config.clone());
        }
        let (release, only_check) = (restart.release.clone(), restart.only_check);
        let has_failed = ending.outcome != DeployOutcome::Succeeded;
        if self.report.get().pid != old_pid {
            self.report.send_modify(|report| (report.release, report.has_failed_trial) = (release.clone(), has_failed));
        }
        let reason = has_failed.then(|| ending.text.clone().into());
        let deploy = Deploy { number: 0, apps, outcome: ending.outcome, release, only_check, reason };
        self.shared.offering.end_deploy(deploy, is_watched, &ending.text, &self.shared.events).await;
        self.answer(restart, ending).await;
    }

    /// Reads and checks the settings of the program and its environment file. The old ones stay in use.
    fn read_again(&self, target: Option<&Target>) -> Result<ProgramConfig, CommandError> {
        self.check_obstacle()?;
        if let Some(Target { config, .. }) = target {
            return self.launcher.read(config).map(|_| config.clone());
        }
        let mut all = (self.shared.read)().map_err(|config_errors| CommandError::Config(config_errors.to_string()))?;
        all.keep_program_name(&[self.config.get()]);
        let name = self.name();
        let missing = || {
            CommandError::Config(format!("the configuration has no program {name} any more: `scrimp reload` stops it"))
        };
        let config = all.programs.into_iter().find(|program| program.name == name).ok_or_else(missing)?;
        self.launcher.read(&config).map(|_| config)
    }

    /// Uses the settings that the restart has read for all further starts.
    fn keep_settings(&mut self, config: ProgramConfig) {
        self.launcher.keep(&config.name);
        self.is_checked = true;
        self.report.send_modify(|report| report.command = config.process.executable().display().to_string());
        self.config.send_replace(config);
    }

    /// Answers the client: at once after a failure, and otherwise when the old program has ended.
    async fn answer(&mut self, restart: Restart, Ending { outcome, mut text, retired }: Ending) {
        self.report.send_modify(|report| report.progress = None);
        if outcome != DeployOutcome::Succeeded {
            if outcome == DeployOutcome::RolledBack && restart.target.is_none() {
                text += &format!("\n{FILES_ARE_NEW}");
            }
            if restart.is_started {
                text += &quote(&self.launcher.last_lines(&restart.config.name).await);
            }
            return refuse(restart.answer, &text);
        }
        let Some(retired) = retired else { return drop(restart.answer.send(Ok(text))) };
        let progress = "waiting until the old program has finished its requests";
        show(&self.report, progress);
        let report = self.report.clone();
        self.old.spawn(async move {
            text += &retired.await.unwrap_or_default();
            // The next restart may have begun.
            report.send_modify(|report| drop(report.progress.take_if(|shown| shown == progress)));
            let _ = restart.answer.send(Ok(text));
        });
    }

    /// Returns whether a new program can run beside the old one: there is a port `auto`, and the program has none of the
    /// fixed ports. Those may belong to other programs. A Unix socket counts as the program's: a second run would remove it.
    fn can_run_beside(&self, new_apps: &[AppConfig]) -> bool {
        let mut fixed = self.apps().into_iter().filter(|app| !app.has_auto_port);
        let runs_as_worker = self.is_worker() && self.program.is_some();
        let has_port = |app: &AppConfig| self.program.as_ref().is_some_and(|program| program.has_port(app.app.port));
        new_apps.iter().any(|app| app.has_auto_port)
            && !runs_as_worker
            && !fixed.any(|app| app.socket.is_some() || has_port(&app))
    }

    /// Lets a new program at other ports take over. If it fails its trial, rolls back to the old one.
    async fn replace(&mut self, restart: &mut Restart) -> Ending {
        let (new, new_apps) = match self.start_next(restart).await {
            Ok(started) => started,
            Err(reason) => {
                let _ = self.shared.offering.check_next(Vec::new());
                return Ending::of(Err(unchanged(restart.target.as_ref(), &reason)));
            }
        };
        let new_pid = new.id().unwrap_or_default();
        let cut_off = self.shared.offering.cut_off();
        // The balancers must know the old program before the new one gets its first request.
        if restart.watch.is_some() {
            self.shared.offering.watch_traffic(takeovers(&self.apps(), &new_apps, restart.limit)).await;
        }
        let old_apps = self.switch(&new_apps, restart).await;
        self.previous = self.set_program(new);
        self.forget_failures();
        if let Some(old_pid) = self.previous.as_ref().and_then(Program::id) {
            info!("restart: process {new_pid} takes over from process {old_pid}");
        }
        let verdict = match restart.watch {
            None if restart.is_rollback() || self.previous.is_none() && restart.target.is_none() => Ok(None),
            _ => self.try_program(restart, &new_apps, &cut_off).await,
        };
        let has_lost_old = self.previous.take_if(Program::has_ended).is_some();
        let mut ending = match (verdict, self.obstacle_to_rollback(&old_apps)) {
            (Ok(Some(WatchResult { text, has_incidents: true, .. })), _) if has_lost_old => {
                Ending::of(Err(format!("the old program has died, so there is no rollback; {text}")))
            }
            (Ok(watched), _) => Ending::of(Ok(restart.success(new_pid, watched, &new_apps))),
            (Err(reason), None) => return self.roll_back(&old_apps, restart, &reason).await,
            // A deploy has a rollback of its own.
            (Err(reason), _) if restart.target.is_some() => Ending::of(Err(reason)),
            (Err(reason), Some(obstacle)) => Ending::of(Err(format!("{reason}. There is no rollback: {obstacle}"))),
        };
        self.shared.offering.let_old_serve(false).await;
        self.shared.offering.watch_traffic(Vec::new()).await;
        match self.previous.take() {
            Some(old) => ending.retired = Some(self.retire(old, old_apps, restart.limit)),
            None => self.shared.offering.remove_old(&old_apps).await,
        }
        ending
    }

    /// Offers `apps` in place of the program's present ones, and returns those.
    async fn switch(&self, apps: &[AppConfig], restart: &Restart) -> Vec<AppConfig> {
        match restart.target {
            Some(_) => self.shared.offering.exchange(&self.name(), apps).await,
            None => self.shared.offering.switch(apps).await,
        }
    }

    /// Returns the applications of this node, with those of the new program at free ports.
    fn apps_after(&self, restart: &Restart) -> Result<Vec<AppConfig>, String> {
        let (mut all, name) = (self.shared.offering.apps(), Some(self.name()));
        if let Some(target) = &restart.target {
            all.retain(|app| app.program != name);
            all.extend_from_slice(&target.apps);
        }
        choose_ports(all, |app| (app.program != name).then_some(app.app.port)).map_err(|error| error.to_string())
    }

    /// Returns why the old program, which has `old_apps`, would serve no better than a new one that failed its trial.
    fn obstacle_to_rollback(&mut self, old_apps: &[AppConfig]) -> Option<String> {
        if self.previous.is_none() {
            return Some("the old program does not run".to_owned());
        }
        if self.program.as_mut().is_none_or(Program::has_ended) {
            return None;
        }
        self.shared.offering.health_failure(old_apps).map(|failure| format!("in the old program, {failure}"))
    }

    /// Lets the old program take over again, and ends the new one when it has finished its requests.
    async fn roll_back(&mut self, old_apps: &[AppConfig], restart: &Restart, reason: &str) -> Ending {
        let new_apps = self.switch(old_apps, restart).await;
        let old = self.previous.take();
        let old_pid = old.as_ref().and_then(Program::id).unwrap_or_default();
        if let Some(new) = old.and_then(|old| self.set_program(old)) {
            drop(self.retire(new, new_apps, restart.limit));
        }
        self.shared.offering.wait_until_confirmed().await;
        Ending::new(DeployOutcome::RolledBack, format!("process {old_pid} serves again: {reason}"))
    }

    /// Runs the trial of a new program, which has `new_apps`. The balancers in `cut_off` could not connect to the old one
    /// either. Returns what a `watch` has seen, or as an error why the program cannot stay.
    async fn try_program(
        &mut self,
        restart: &mut Restart,
        new_apps: &[AppConfig],
        cut_off: &[NodeName],
    ) -> Result<Option<WatchResult>, String> {
        let length = restart.trial();
        let goes_on = if restart.target.is_none() { ". The trial goes on if this command is interrupted" } else { "" };
        show(&self.report, &format!("the new program gets the requests, and is on trial for {length:?}{goes_on}"));
        let passed = async {
            if restart.watch.is_none() {
                sleep(TRIAL).await;
                return Ok(None);
            }
            watch_responses(&self.shared.offering, &self.report, new_apps, length, restart.limit).await.map(Some)
        };
        tokio::select! {
            biased;
            status = exit_status(&mut self.program) => Err(restart.exit_text(status)),
            report = self.shared.offering.wait_for_unreachable(new_apps, cut_off) => Err(report),
            failure = self.shared.offering.wait_for_health_failure(new_apps) => Err(format!("in the new program, {failure}")),
            verdict = passed => verdict,
            () = restart.answer.closed(), if restart.target.is_some() => Err("the deploy was interrupted".to_owned()),
        }
    }

    /// Ends a program when no balancer uses it any more, or after `limit`. `apps` are its drained applications. The
    /// receiver then gets a remark about the balancers that still used it, or an empty text.
    pub(super) fn retire(
        &mut self,
        mut program: Program,
        apps: Vec<AppConfig>,
        limit: Duration,
    ) -> oneshot::Receiver<String> {
        let (offering, end) = (self.shared.offering.clone(), self.end_old.clone());
        let (done, retired) = oneshot::channel();
        let (stop_timeout, busy) = (self.config.get().stop_timeout, self.busy.subscribe());
        self.old.spawn(async move {
            let pid = program.id().unwrap_or_default();
            let users = end.run_until_cancelled(offering.drain_old(&apps, limit)).await.and_then(Result::err);
            let late = users.map(|users| format!("process {pid} was told to end after {limit:?}, although {users}"));
            late.iter().for_each(|late| warn!("restart: {late}"));
            program.stop(stop_timeout, false).await;
            drop(program);
            offering.remove_old(&apps).await;
            drop(busy);
            let _ = done.send(late.map_or_else(String::new, |late| format!("; {late}")));
        });
        retired
    }

    /// Starts a program with these applications, and keeps the end of its output in `restart`.
    fn start_new(&self, apps: &[AppConfig], restart: &mut Restart) -> Result<Program, CommandError> {
        let program = Program::start(&self.launcher, &restart.config.name, variables(apps), true)?;
        let (name, pid) = (self.name(), program.id().unwrap_or_default());
        info!("restart: a new {name} is starting as process {pid}");
        show(&self.report, &format!("waiting up to {:?} for the new {name} (process {pid}) to answer", restart.limit));
        (restart.is_started, restart.release) = (true, self.launcher.release(&restart.config, true));
        self.offer_release(apps, restart.release.clone(), &program);
        Ok(program)
    }

    /// Starts a new program beside the running one, and waits until it passes its checks. Returns it with its
    /// applications. Stops it if the client leaves before.
    async fn start_next(&self, restart: &mut Restart) -> Result<(Program, Vec<AppConfig>), String> {
        let name = Some(self.name());
        let mut apps = self.apps_after(restart)?;
        apps.retain(|app| app.has_auto_port && app.program == name);
        self.shared.offering.check_next(apps.clone())?;
        let mut next = self.start_new(&apps, restart).map_err(|error| error.to_string())?;
        let (limit, old_apps) = (restart.limit, if self.program.is_some() { self.apps() } else { Vec::new() });
        let tested = if restart.is_rollback() { &[][..] } else { &apps };
        // Without an old program, a server error has no excuse.
        let must_pass = restart.target.is_some() && old_apps.is_empty();
        let checked = async {
            self.shared.offering.wait_for_next(limit).await?;
            show(&self.report, SMOKE_TEST);
            let remarks = smoke::compare(&self.shared.offering, tested, &old_apps, limit).await?;
            match remarks.iter().find(|remark| must_pass && !remark.is_client_error) {
                Some(remark) => Err(remark.text.clone()),
                None => Ok(remarks),
            }
        };
        let reason = tokio::select! {
            checked = checked => match checked {
                Ok(remarks) => {
                    restart.remarks = remarks.into_iter().map(|remark| remark.text).collect();
                    return Ok((next, apps));
                }
                Err(reason) => reason,
            },
            status = next.wait() => restart.exit_text(status),
            () = restart.answer.closed() => "the client has ended the restart".to_owned(),
        };
        next.stop(UNUSED_TIMEOUT, false).await;
        Err(reason)
    }

    /// Ends the program, and then starts the new one. Returns its process id.
    async fn stop_and_start(&mut self, restart: &mut Restart) -> Result<u32, String> {
        let (is_worker, apps) =
            (self.is_worker(), restart.target.as_ref().map(|_| self.apps_after(restart)).transpose()?);
        if let Some(program) = &mut self.program {
            program.stop(restart.config.stop_timeout, is_worker).await;
        }
        self.program = None;
        if let Some(mut apps) = apps {
            // Other programs may have got new ports in the meantime.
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

    /// Replaces a worker. Only an early exit can show that the new one is broken.
    async fn restart_worker(&mut self, restart: &mut Restart) -> Result<String, String> {
        let ProgramConfig { name, stop_timeout, .. } = restart.config.clone();
        show(&self.report, &format!("waiting up to {stop_timeout:?} for the worker {name} to finish its job and exit"));
        let pid = self.stop_and_start(restart).await?;
        let trial = restart.trial();
        show(&self.report, &format!("the new worker {name} (process {pid}) is on trial for {trial:?}"));
        match timeout(trial, exit_status(&mut self.program)).await {
            Ok(status) if restart.target.is_some() => Err(restart.exit_text(status)),
            Ok(status) => Err(format!(
                "{}. The old worker had ended before, so the last good release starts again",
                restart.exit_text(status)
            )),
            Err(_) => Ok(format!("restarted: the worker {name} runs as process {pid}")),
        }
    }

    /// Ends the program and starts it again at the same ports. Its applications are drained in the meantime.
    async fn restart_in_place(&mut self, restart: &mut Restart) -> Result<String, String> {
        let (apps, drained) = (self.apps(), self.shared.offering.select(true));
        let is_in_use =
            |name: &AppName| drained.as_ref().is_none_or(|names| !names.is_empty() && !names.contains(name));
        let in_use: Vec<AppName> = apps.iter().map(|app| app.app.name.clone()).filter(is_in_use).collect();
        let (in_use, limit) = (Some(in_use).filter(|names| !names.is_empty()), restart.limit);
        show(&self.report, "waiting until the old program has finished its requests and has ended");
        if let Some(names) = &in_use {
            tokio::select! {
                drained = self.shared.offering.drain(names, AppState::Pausing, limit) => if let Err(error) = drained { warn!("{error}") },
                _ = exit_status(&mut self.program) => {}
            }
        }
        let pid = match self.stop_and_start(restart).await {
            Ok(pid) => pid,
            Err(error) => {
                if let Some(names) = &in_use {
                    self.shared.offering.resume(names).await;
                }
                return Err(error);
            }
        };
        let (is_new, apps) = (apps.is_empty(), self.apps());
        let tested = if restart.is_rollback() { &[][..] } else { &apps };
        let checked = async {
            let text = match &in_use {
                Some(names) => {
                    format!("restarted as process {pid}: {}", self.shared.offering.undrain(names, limit).await?)
                }
                None if is_new => format!("process {pid} runs now"),
                None => format!("restarted: process {pid} runs now; it is drained until `scrimp undrain`"),
            };
            // That includes the applications in maintenance.
            self.shared
                .offering
                .wait_until_healthy(|name| apps.iter().any(|app| app.app.name == *name), Instant::now() + limit)
                .await?;
            show(&self.report, SMOKE_TEST);
            let remarks = smoke::compare(&self.shared.offering, tested, &[], limit).await?;
            if let Some(smoke::Remark { text, .. }) = remarks.iter().find(|remark| !remark.is_client_error) {
                let stays = restart
                    .target
                    .is_none()
                    .then_some(". The new program serves all the same, because its port is fixed");
                return Err(format!("{text}{}", stays.unwrap_or_default()));
            }
            Ok(remarks.iter().fold(text, |text, remark| format!("{text}; {}", remark.text)))
        };
        tokio::select! {
            checked = checked => checked,
            status = exit_status(&mut self.program) => {
                if let Some(names) = &in_use {
                    self.shared.offering.resume(names).await;
                }
                if is_new {
                    return Err(restart.exit_text(status));
                }
                Err(format!("{}. The old one had ended before, because its port is fixed: with port auto, both run \
                             at the same time, and a failure changes nothing", restart.exit_text(status)))
            }
        }
    }
}

/// Judges the responses of `apps` for the time `length`. Returns the figures, or as an error why their program
/// cannot stay.
async fn watch_responses(
    offering: &Offering,
    report: &watch::Sender<ProgramReport>,
    apps: &[AppConfig],
    length: Duration,
    deadline: Duration,
) -> Result<WatchResult, String> {
    let (began, step) = (Instant::now(), (length / PROGRESS_STEPS).max(Duration::from_secs(1)));
    let mut watch = Watch::new(apps.iter().map(|app| app.app.clone()), began.into_std() + length, deadline);
    let mut next_progress = step;
    loop {
        let state = watch.update(&offering.join_report().traffic, Instant::now().into_std());
        let (failed, late) = (watch.sum(|counts| counts.failed), watch.sum(|counts| counts.late));
        let (requests, elapsed) = (watch.requests(), began.elapsed());
        let note = match state {
            WatchState::Kept(text) => {
                return Ok(WatchResult { text, has_evidence: requests > 0, has_incidents: failed + late > 0 });
            }
            WatchState::Undone(reason) => return Err(reason),
            WatchState::OldServes => "; a page is checked, and the old program serves if it can",
            WatchState::Watching if elapsed > length => "; waiting for the verdict on a page",
            WatchState::Watching => "",
        };
        offering.let_old_serve(state == WatchState::OldServes).await;
        if elapsed >= next_progress {
            let counts = format!("{failed} of {requests} requests failed, {late} were late");
            show(report, &format!("watched for {} s of {length:?}: {counts}{note}", elapsed.as_secs()));
            next_progress += step;
        }
        sleep(COUNT_INTERVAL).await;
    }
}

/// Pairs the ports of the HTTP applications with the same name.
fn takeovers(old_apps: &[AppConfig], new_apps: &[AppConfig], deadline: Duration) -> Vec<Takeover> {
    let deadline_seconds = deadline.as_secs().max(1).try_into().unwrap_or(u16::MAX);
    let takeover = |new: &AppConfig| {
        let old = old_apps.iter().find(|old| old.app.name == new.app.name)?;
        Some(Takeover { old: old.app.port, new: new.app.port, deadline_seconds })
    };
    let is_seen = |new: &&AppConfig| new.app.protocol.transport() == Transport::Http && !new.app.is_internal();
    new_apps.iter().filter(is_seen).filter_map(takeover).collect()
}

/// Shows what the restart waits for, in the status and to its client.
fn show(report: &watch::Sender<ProgramReport>, progress: &str) {
    report.send_modify(|report| report.progress = Some(progress.to_owned()));
}

/// Describes a failure before the new program got a request. A deploy may have restarted other programs before.
fn unchanged(target: Option<&Target>, reason: &str) -> String {
    if target.is_some() { reason.to_owned() } else { format!("nothing has changed: {reason}") }
}

fn refuse(answer: BackendAnswer, text: &str) {
    let _ = answer.send(Err(BackendError::Failed(text.to_owned())));
}

async fn refuse_all(requests: &mut mpsc::Receiver<RestartRequest>) -> Infallible {
    while let Some(request) = requests.recv().await {
        refuse(request.answer, WATCH_IN_PROGRESS);
    }
    std::future::pending().await
}

/// Formats the last output of a new program for the end of a message.
fn quote(lines: &[String]) -> String {
    if lines.is_empty() {
        return "\nThe new program has printed nothing.".to_owned();
    }
    lines.iter().fold("\nThe last output of the new program:".to_owned(), |text, line| text + "\n  | " + line)
}
