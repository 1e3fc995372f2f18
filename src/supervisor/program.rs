//! Supervises one program of a backend: gives it free ports, restarts it with backoff, and replaces it without
//! downtime.
//!
//! Two copies of a worker or of a database never run at the same time.

pub mod cohort;
mod failing;
mod gap;
pub mod outcome;
mod restart;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use scrimp_config::{AppConfig, Config, ConfigErrors, ProgramConfig};
use scrimp_deploy::restart::Purpose;
use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::backoff::Backoff;
use scrimp_model::name::{Port, ProgramName, Release};
use scrimp_model::worker::{ProgramKind, Worker};
use scrimp_offer::DRAIN_TIMEOUT;
use scrimp_offer::offering::{Offering, Run};
use scrimp_offer::smoke::SmokeRun;
use scrimp_report::events::EventLog;
use scrimp_report::{ProgramReport, ProgramState};
use scrimp_sys::procfs::Process;
use scrimp_sys::state_file::StateDirectory;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::failing::FailingMark;
use self::gap::Gap;
use self::outcome::Record;
pub(crate) use self::restart::Reply;
use crate::process::{self, CommandError, Launcher, Program};

/// Backoff before a program that has exited is started again.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Uptime after which a restarted program counts as stable, which resets its restart backoff.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Uptime after which a restarted worker counts as stable. It is longer than [`STABLE_AFTER`], because a worker may
/// wait a long time for its queue before it fails.
const WORKER_STABLE_AFTER: Duration = Duration::from_mins(1);

/// Number of consecutive restarts after which a worker is reported to the cluster as failing.
const FAILING_RESTARTS: u32 = 3;

/// Reads the file that defines a program again, and returns the node's configuration with that file replaced.
pub type ReadProgram = Arc<dyn Fn(&ProgramConfig) -> Result<Config, ConfigErrors> + Send + Sync>;

/// The state that the supervisors of all programs of a backend share.
#[derive(Clone)]
pub struct Shared {
    /// This node's offer, which includes the applications of all programs.
    pub offering: Offering,
    /// The log that gets an event for each deploy.
    pub events: Arc<EventLog>,
    /// Reads a program's file again, so that the program is restarted with its current settings.
    pub read: ReadProgram,
    /// Returns why no program may start now, or `None` if programs may start. They must wait until scrimp listens at
    /// the local port of each internal application in `[[use]]`, such as a database. Otherwise another user could
    /// listen there, and capture the program's password.
    pub obstacle: Arc<dyn Fn() -> Option<Failure> + Send + Sync>,
    /// Cancelled when the node shuts down. No program starts after that.
    pub stopping: CancellationToken,
    /// Held by the restart in progress. Running one restart at a time limits the memory that is needed while an old and
    /// a new process overlap.
    pub restart_lock: Arc<Mutex<()>>,
    /// The directory that keeps the marks of failing workers across restarts.
    pub state: StateDirectory,
}

/// Supervises one program.
pub(crate) struct ProgramSupervisor {
    shared: Shared,
    launcher: Arc<Launcher>,
    /// The settings in use. Each successful restart updates them.
    pub(crate) config: watch::Sender<ProgramConfig>,
    /// Whether the launcher, the process that starts the programs, has read and accepted `config`.
    is_checked: bool,
    /// The program's current process. `None` while it does not run.
    program: Option<Program>,
    /// While the program is down, the time of its next start. While it runs, the time at which it counts as stable.
    due: Option<Instant>,
    /// Set from the time at which a worker keeps exiting until it has run for [`WORKER_STABLE_AFTER`].
    failing: FailingMark,
    pub(crate) report: watch::Sender<ProgramReport>,
    /// The old process, kept for a rollback until its replacement has passed the trial period after a restart.
    previous: Option<Program>,
    /// The last process of a database, if it or a child has survived SIGKILL. No new one starts until they are gone.
    survivor: Option<Program>,
    /// The gap in the service of the applications that the current restart or the last deploy has caused.
    gap: Option<Gap>,
    /// The tasks that stop replaced processes once no balancer uses them any more.
    retiring: JoinSet<()>,
    /// Has receivers while the supervisor is busy: each restart in progress and each `retiring` task holds one.
    pub(crate) busy: watch::Sender<()>,
    /// Cancelled to stop the replaced processes at once, without waiting until the balancers no longer use them.
    stop_retiring: CancellationToken,
}

/// The settings and applications with which a deploy is to run one program of a site.
#[derive(Debug, Clone)]
pub struct Target {
    /// The settings of the program.
    pub config: ProgramConfig,
    /// The applications of the program. Their `auto` ports are not chosen yet.
    pub apps: Vec<AppConfig>,
    /// Whether this is the new version of a deploy, or the one that stays at its end.
    pub purpose: Purpose,
    /// The smoke test of the deploy, which the new program must pass. `None` in a rollback.
    pub smoke: Option<Arc<SmokeRun>>,
    /// Collects the result of the restart. Only the deploy knows whether the whole site succeeds, so the supervisor
    /// announces nothing itself.
    pub records: watch::Sender<Vec<Record>>,
}

/// A request to a supervisor to replace its program.
pub(crate) struct RestartRequest {
    /// The settings and applications that a deploy switches to. `None` for `scrimp restart`, which reads the settings
    /// from the configuration files and keeps the applications.
    pub(crate) target: Option<Target>,
    /// How long to wait for the new program to become healthy, and then for the old one to drain.
    pub(crate) deadline: Duration,
    /// The value of `--watch`: the length of the trial period in which a failure of the new program causes a rollback.
    /// If set, balancers also compare the new program's responses with the old one's, which can cause a rollback too.
    pub(crate) watch: Option<Duration>,
    /// The restart's place among those that take over together.
    pub(crate) member: cohort::Member,
    pub(crate) reply: Reply,
}

/// Why a supervisor must stop its program.
pub(crate) enum StopReason {
    /// The node shuts down, and has already drained the program's applications.
    Shutdown,
    /// The program was removed from the configuration, and its applications must drain before it stops. `retired` has
    /// the applications that were removed with it. `kept` has those that remain configured, which are drained only
    /// until the program has exited.
    Removed { retired: Vec<AppConfig>, kept: Vec<AppConfig> },
}

impl ProgramSupervisor {
    /// Creates the supervisor of a program that does not run yet.
    pub(crate) fn new(shared: Shared, launcher: Arc<Launcher>, config: ProgramConfig) -> Self {
        let name = config.name.to_string();
        let command = config.process.executable().display().to_string();
        let failing = FailingMark::load(&shared.state, &config.name);

        Self {
            shared,
            launcher,
            config: watch::Sender::new(config),
            is_checked: false,
            program: None,
            due: None,
            failing,
            report: watch::Sender::new(ProgramReport { name, command, ..ProgramReport::default() }),
            previous: None,
            survivor: None,
            gap: None,
            retiring: JoinSet::new(),
            busy: watch::Sender::default(),
            stop_retiring: CancellationToken::new(),
        }
    }

    /// Continues to supervise the program after an upgrade, from the last `report` of the previous scrimp process.
    pub(crate) fn take_over(&mut self, report: ProgramReport) {
        self.program = report.pid.map(|id| Program::take_over(&self.launcher, id));
        self.is_checked = self.program.is_some();

        let delay = if self.program.is_some() { self.stable_after() } else { Duration::ZERO };
        self.due = Some(Instant::now() + delay);

        let runs_old_scrimp = self.program.as_ref().is_some_and(|program| program.runs_old_scrimp);
        self.report.send_replace(ProgramReport { runs_old_scrimp, ..report });
    }

    /// Starts the program with the settings in use.
    pub(crate) fn start(&mut self) -> Result<(), CommandError> {
        let config = self.config.get();
        if !self.is_checked {
            let has_own_user = self.launcher.check_settings(&config)?;
            if !has_own_user {
                info!("the program {} has scrimp's user, so it can read this node's key: set its user", config.name);
            }

            // Make the launcher (the process that spawns programs) use the settings that it has just validated for all
            // later starts of this program.
            self.launcher.keep(&config.name);
            self.is_checked = true;
        }
        self.check_obstacle()?;
        self.check_no_survivor()?;

        let apps = self.apps();
        let is_next = false;
        let program = Program::start(&self.launcher, &config.name, port_variables(&apps), is_next)?;

        // The symbolic link to the release directory may have changed since the program last started. Warn in that
        // case, because no deploy has checked the new release.
        let release = self.launcher.release(&config, is_next);
        let runs = self.shared.offering.runs();
        if let Some(last) = apps.iter().find_map(|app| runs.get(&app.app.port)?.release.as_ref())
            && let Some(release) = &release
            && last != release
        {
            warn!(
                "{} starts with the release {release} in place of {last}, without the checks of a deploy",
                config.name
            );
        }

        self.report.send_modify(|report| {
            report.release.clone_from(&release);
            report.has_failed_trial = false;
        });
        self.record_run(&apps, release, &program);
        self.set_program(program);
        Ok(())
    }

    /// Supervises the program until `stop` arrives, or it exits and its policy allows no restart. Replaces it for each
    /// of the `requests`. Returns its last exit status.
    pub(crate) async fn run(
        mut self,
        mut requests: mpsc::Receiver<RestartRequest>,
        mut stop: oneshot::Receiver<StopReason>,
    ) -> u8 {
        let stopping = self.shared.stopping.clone();
        let mut last_status = 0;

        // Wake up when the offer changes: a reload can turn the program into a worker by removing its last
        // application, or the other way round.
        let mut offered = self.shared.offering.offered();

        let reason = loop {
            self.track_failing();
            self.offer_worker().await;

            tokio::select! {
                biased;
                reason = &mut stop => break reason.ok(),
                status = exit_status(&mut self.program) => {
                    last_status = status;
                    if self.handle_exit(status).await.is_break() {
                        break None;
                    }
                }
                () = sleep_until(self.due), if !stopping.is_cancelled() => self.handle_due(),
                Some(request) = requests.recv(), if !stopping.is_cancelled() => self.restart(request, &mut requests).await,
                Some(_) = self.retiring.join_next() => {}
                Ok(()) = offered.changed() => {}
            }
        };

        if matches!(reason, Some(StopReason::Removed { .. })) {
            self.failing.clear();
        }

        drop(requests);
        self.finish(reason).await.unwrap_or(last_status)
    }

    /// Cleans up after the program has exited on its own, and schedules its restart. Returns `Break` if the restart
    /// policy allows none, so that the node must exit.
    async fn handle_exit(&mut self, status: u8) -> ControlFlow<()> {
        self.shared.offering.end_run(&self.apps());

        // Kill the remaining child processes: they could keep the port, and block the next start.
        if let Some(mut program) = self.program.take() {
            program.kill().await;
            if self.apps().iter().any(|app| app.app.is_database()) {
                self.note_survivor(program);
            }
        }
        self.report.send_modify(|report| {
            report.pid = None;
            report.runs_old_scrimp = false;
            report.last_exit_status = Some(status);
        });

        // During a shutdown, start nothing and wait for the request to stop.
        if self.shared.stopping.is_cancelled() {
            return ControlFlow::Continue(());
        }

        if self.config.get().restart.restarts_after(status) {
            self.fail(&format!("exited with {}", describe_status(status)).into());
            ControlFlow::Continue(())
        } else {
            let name = self.name();
            info!("the program {name} exited with {}, so this node exits: see --restart", describe_status(status));
            ControlFlow::Break(())
        }
    }

    /// Stops the program and all its replaced processes. Returns the exit status of the program, or `None` if it was
    /// not running.
    async fn finish(mut self, reason: Option<StopReason>) -> Option<u8> {
        let name = self.name();
        let offering = self.shared.offering.clone();
        self.report.send_modify(|report| {
            report.state = ProgramState::Stopping;
            report.failure = None;
            report.progress = None;
        });

        // Remove a worker (background program) from the offer only if it was removed from the configuration. In a
        // shutdown it stays in the offer, so that the balancers can report that nobody runs it any more.
        let (retired, kept) = match reason {
            Some(StopReason::Removed { retired, kept }) => {
                offering.set_worker(&name, None).await;
                (retired, Vec::from_iter(kept.into_iter().map(|app| app.app.name)))
            }
            Some(StopReason::Shutdown) | None => Default::default(),
        };

        // Let the open requests of a removed program finish.
        if !kept.is_empty()
            && let Err(error) = offering.drain(&kept, AppState::Pausing, DRAIN_TIMEOUT).await
        {
            warn!("stopping the removed program {name} anyway: {error}");
        }
        if let Err(busy) = offering.drain_old(&retired, DRAIN_TIMEOUT).await {
            warn!("stopping the removed program {name} after {DRAIN_TIMEOUT:?}, although {busy}");
        }

        // The offer no longer shows the applications of a removed server as its own.
        let has_drained_apps = !retired.is_empty() || !kept.is_empty();
        let kind = if has_drained_apps { ProgramKind::Server } else { self.kind() };
        let status = self.stop_processes(kind).await;

        if !retired.is_empty() {
            offering.remove_old(&retired).await;
        }
        if !kept.is_empty() && !self.shared.stopping.is_cancelled() {
            offering.resume(&kept).await;
        }

        // Discard the returned lines. The call is made only to wait until the launcher, the program's parent process,
        // has forwarded the program's last output.
        self.launcher.output_excerpt(&name).await;
        self.launcher.forget(&name);
        status
    }

    /// Stops the current and all replaced processes without waiting for the balancers. Returns the exit status of the
    /// current process, or `None` if there is none.
    async fn stop_processes(&mut self, kind: ProgramKind) -> Option<u8> {
        self.stop_retiring.cancel();
        if let Some(previous) = self.previous.take() {
            drop(self.retire(previous, Vec::new(), Duration::ZERO));
        }

        let mut status = None;
        if let Some(mut program) = self.program.take() {
            let ProgramConfig { name, stop_timeout, .. } = self.config.get();
            if kind == ProgramKind::Worker {
                info!("waiting up to {stop_timeout:?} for the worker {name} to finish its job");
            }
            status = Some(program.stop(stop_timeout, kind).await);
        }

        while self.retiring.join_next().await.is_some() {}
        status
    }

    /// Marks a worker that keeps exiting, and starts the timer that clears the mark.
    fn track_failing(&mut self) {
        let keeps_exiting = self.report.get().restarts >= FAILING_RESTARTS;
        if keeps_exiting && self.kind() == ProgramKind::Worker {
            self.failing.set();
        }

        // The first start and a deploy set no timer, but a marked worker must still prove that it is stable.
        let is_unproven = self.failing.is_set() && self.program.is_some();
        if is_unproven && self.due.is_none() {
            self.due = Some(Instant::now() + self.stable_after());
        }
    }

    /// Lists the program in this node's offer if it is a worker that has been started, and removes it otherwise.
    async fn offer_worker(&self) {
        let ProgramReport { release, pid, failure, .. } = self.report.get();
        let was_started = pid.is_some() || failure.is_some();
        let is_listed = was_started && self.kind() == ProgramKind::Worker;
        let worker =
            Worker { name: self.name(), site: self.config.get().site, release, is_failing: self.failing.is_set() };

        self.shared.offering.set_worker(&self.name(), is_listed.then_some(worker)).await;
    }

    fn check_obstacle(&self) -> Result<(), CommandError> {
        match (self.shared.obstacle)() {
            Some(obstacle) => Err(CommandError::Obstacle(obstacle)),
            None => Ok(()),
        }
    }

    /// Remembers the killed `program` of a database if one of its processes is left. A process that waits for a slow
    /// disk survives SIGKILL, and may still complete its write.
    fn note_survivor(&mut self, program: Program) {
        if program.survives_kill() {
            self.survivor = Some(program);
        }
    }

    /// Fails while a killed process of this database is left.
    fn check_no_survivor(&self) -> Result<(), CommandError> {
        if self.survivor.as_ref().is_some_and(Program::survives_kill) {
            return Err(CommandError::Obstacle(Failure::new(
                "a process of the old database is left after the signal KILL",
                "check the disk for errors, with `dmesg`. The database starts when that process has exited",
            )));
        }
        Ok(())
    }

    fn name(&self) -> ProgramName {
        self.config.get().name
    }

    /// Returns the applications of the program.
    fn apps(&self) -> Vec<AppConfig> {
        let name = Some(self.name());
        self.shared.offering.apps().into_iter().filter(|app| app.program == name).collect()
    }

    fn kind(&self) -> ProgramKind {
        self.config.get().kind(&self.shared.offering.apps())
    }

    fn stable_after(&self) -> Duration {
        match self.kind() {
            ProgramKind::Server => STABLE_AFTER,
            ProgramKind::Worker => WORKER_STABLE_AFTER,
        }
    }

    /// Records in this node's offer which release and which OS user the newly started `program` runs with, for the
    /// applications in `apps` that it serves.
    fn record_run(&self, apps: &[AppConfig], release: Option<Release>, program: &Program) {
        // If the program has applications with `auto` (dynamically chosen) ports, record only those. Its applications
        // with fixed ports may be served by another process.
        let has_auto_port = apps.iter().any(|app| app.has_auto_port);
        let served: Vec<AppConfig> = apps.iter().filter(|app| app.has_auto_port || !has_auto_port).cloned().collect();

        let user = program.id().and_then(Process::with_id).and_then(|process| process.user());
        self.shared.offering.set_run(&served, &Run { release, user, has_exited: false });
    }

    /// Makes `program` the current process, and returns the previous one.
    fn set_program(&mut self, program: Program) -> Option<Program> {
        self.report.send_modify(|report| {
            report.state = ProgramState::Running;
            report.pid = program.id();
            report.runs_old_scrimp = program.runs_old_scrimp;
            report.next_start = None;
        });
        self.survivor = None;
        self.program.replace(program)
    }

    /// Logs a failure, and schedules the restart with backoff. The message is the program's name and command followed
    /// by `failure`, such as "exited with status 1".
    fn fail(&mut self, failure: &Failure) {
        let now = SystemTime::now();
        self.report.send_modify(|report| {
            let delay = RESTART_BACKOFF.delay(report.restarts);
            self.due = Some(Instant::now() + delay);

            // The report truncates times to whole seconds. Round up, so that it never shows a time before the start.
            let next_start = now + delay + Duration::from_millis(999);
            report.failure =
                Some(failure.reword(|failure| format!("program {}: {} {failure}", report.name, report.command)));
            report.state = ProgramState::Waiting;
            report.pid = None;
            report.runs_old_scrimp = false;
            report.next_start = Some(next_start.into());
        });

        warn!("{}", self.report.get().problem(now).unwrap_or_default());
    }

    /// Logs that the program cannot start, and schedules a retry.
    pub(crate) fn fail_to_start(&mut self, error: &CommandError) {
        self.fail(&error.failure().context("does not run"));
    }

    /// Handles the timer `due`: restarts a program that is down, or resets the backoff of one that has kept running.
    fn handle_due(&mut self) {
        if self.program.is_some() {
            self.forget_failures();
            self.failing.clear();
            return;
        }

        self.report.send_modify(|report| {
            report.restarts = report.restarts.saturating_add(1);
            report.total_restarts = report.total_restarts.saturating_add(1);
        });
        self.replace_taken_ports();

        match self.start() {
            Ok(()) => {
                info!("started {} again", self.name());
                self.due = Some(Instant::now() + self.stable_after());
            }
            Err(error) => self.fail_to_start(&error),
        }
    }

    fn forget_failures(&mut self) {
        self.due = None;
        self.report.send_modify(|report| {
            report.failure = None;
            report.restarts = 0;
        });
    }

    /// Chooses a new `auto` port for each application whose port another process has taken while the program was down.
    fn replace_taken_ports(&self) {
        let old = self.shared.offering.apps();
        let name = Some(self.name());
        let keep = |app: &AppConfig| {
            let is_taken = app.program == name && !process::is_free(app.app.port);
            if is_taken { None } else { Some(app.app.port) }
        };
        let Ok(new) = choose_ports(old.clone(), keep) else { return };

        for (old, new) in old.iter().zip(&new).filter(|(old, new)| old.app.port != new.app.port) {
            let name = &old.app.name;
            let taken = old.app.port;
            let port = new.app.port;
            warn!("another program has port {taken} of application {name}, which gets port {port} now");
        }

        if old != new {
            self.shared.offering.set_apps(new);
        }
    }
}

/// Waits until the program exits. Without a program, this never returns.
async fn exit_status(program: &mut Option<Program>) -> u8 {
    match program {
        Some(program) => program.wait().await,
        None => std::future::pending().await,
    }
}

fn describe_status(status: u8) -> String {
    let cause = ProgramReport::likely_cause(status);
    match status {
        // As in a shell, a status of 128 + N means that signal N has killed the process.
        129..=159 => format!("status {status} (signal {}){cause}", status - 128),
        _ => format!("status {status}"),
    }
}

/// Chooses a port for each application with port `auto`: the one that `keep` returns, or else a free one.
///
/// # Errors
/// If no port is free.
pub fn choose_ports(
    mut apps: Vec<AppConfig>,
    keep: impl Fn(&AppConfig) -> Option<Port>,
) -> Result<Vec<AppConfig>, Failure> {
    let mut reserved: Vec<Port> = apps.iter().map(|app| app.app.port).collect();
    for app in apps.iter_mut().filter(|app| app.has_auto_port) {
        let port = keep(app).or_else(|| process::free_port(&reserved));
        app.app.port = port.ok_or_else(|| format!("no port is free for application {}", app.app.name))?;
        reserved.push(app.app.port);
    }
    Ok(apps)
}

/// Returns the environment variables that pass the ports to the program: `PORT_NAME` for each application, and `PORT`
/// for the first one with port `auto`, or else for the first one. An application at a Unix socket has no port.
fn port_variables(apps: &[AppConfig]) -> Vec<(String, Port)> {
    let with_port = || apps.iter().filter(|app| app.socket.is_none());
    let named = with_port().map(|app| {
        let name = app.app.name.as_str().to_ascii_uppercase().replace('-', "_");
        (format!("PORT_{name}"), app.app.port)
    });

    // Prefer a port `auto`, because the program has no other way to learn it.
    let main_app = with_port().find(|app| app.has_auto_port).or_else(|| with_port().next());
    let main = main_app.map(|app| ("PORT".to_owned(), app.app.port));
    main.into_iter().chain(named).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_30_s() {
        assert_eq!(
            [0, 1, 2, 3, 4, 5, 1000].map(|restarts| RESTART_BACKOFF.delay(restarts).as_secs()),
            [1, 2, 4, 8, 16, 30, 30]
        );
    }
}
