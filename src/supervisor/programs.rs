//! The programs of a backend: starts a supervisor for each, follows reloads, and hands them over in an upgrade.
//!
//! The supervisors run only while [`Programs::next`] or [`Programs::stop`] is awaited. So no program starts or stops
//! during a reload or an upgrade.

mod handover;

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
pub use handover::Handover;
use scrimp_config::{AppConfig, Config, ProgramConfig};
use scrimp_deploy::restart::Purpose;
use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::name::{AppName, ProgramName};
use scrimp_model::version::{HIGHER_LIMITS_SINCE, is_before};
use scrimp_offer::DRAIN_TIMEOUT;
use scrimp_offer::offering::{NO_PROGRAM, Offering};
use scrimp_report::requests::{BackendError, BackendRequest};
use scrimp_report::{ProgramReport, ProgramsReport};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tracing::{error, info, warn};

use crate::process::{CommandError, Launcher, kill_orphans};
use crate::program::cohort::Member;
use crate::program::outcome::{RestartError, RestartResult};
use crate::program::{ProgramSupervisor, Reply, RestartRequest, Shared, StopReason, Target};

/// Maximum number of queued restart requests for one program.
const WAITING_MAX: usize = 8;

/// Maximum number of programs for a launcher of scrimp 0.10, which keeps running after an upgrade.
const OLD_PROGRAMS_MAX: usize = 16;

/// Poll interval while waiting for orphaned programs to exit, after their parent process (the launcher) is gone.
const ORPHAN_INTERVAL: Duration = Duration::from_millis(200);

/// The programs of a backend. Dropping this kills them.
pub struct Programs {
    shared: Shared,
    /// The helper process that starts the programs. `None` until the first program needs it.
    launcher: Option<Arc<Launcher>>,
    handles: Vec<Handle>,
    /// The running supervisors. Each future returns the name and the exit status of its program.
    supervisors: FuturesUnordered<BoxFuture<'static, (ProgramName, u8)>>,
    requests: mpsc::Receiver<BackendRequest>,
    report: watch::Sender<ProgramsReport>,
}

/// The channels to the supervisor task that runs one program.
struct Handle {
    config: watch::Receiver<ProgramConfig>,
    report: watch::Receiver<ProgramReport>,
    /// Used as a flag: the channel has receivers exactly while a restart of the program is in progress. See
    /// [`ProgramSupervisor::busy`].
    busy: watch::Sender<()>,
    requests: mpsc::Sender<RestartRequest>,
    /// Tells the program's supervisor to stop. `None` once that has been requested.
    stop: Option<oneshot::Sender<StopReason>>,
    /// Whether the program had a database when it was removed. Its applications are gone before it has exited.
    was_database: bool,
}

impl Handle {
    fn name(&self) -> ProgramName {
        self.config.get().name
    }

    /// Returns whether the supervisor has not been requested to stop.
    fn is_active(&self) -> bool {
        self.stop.is_some()
    }

    /// Returns why the program cannot be removed by a reload or handed over in an upgrade right now, or `None` if it
    /// can.
    fn obstacle(&self) -> Option<String> {
        let state = if !self.is_active() {
            "is still stopping"
        } else if !self.busy.is_closed() {
            "is being restarted"
        } else {
            return None;
        };
        Some(format!("the program {} {state}: run `scrimp reload` again when that has finished", self.name()))
    }
}

/// An event of the programs that the node must react to.
pub enum ProgramEvent {
    /// A restart has applied the settings of a program.
    Restarted,
    /// The node must exit with this status: its only program has exited and is not restarted, or the launcher is lost.
    Exit(u8),
}

impl Programs {
    /// Creates an empty set of programs. `requests` delivers the requests of `scrimp restart`.
    #[must_use]
    pub fn new(shared: Shared, launcher: Option<Arc<Launcher>>, requests: mpsc::Receiver<BackendRequest>) -> Self {
        Self {
            shared,
            launcher,
            handles: Vec::new(),
            supervisors: FuturesUnordered::new(),
            requests,
            report: watch::Sender::default(),
        }
    }

    /// Subscribes to the states of the programs.
    #[must_use]
    pub fn report(&self) -> watch::Receiver<ProgramsReport> {
        self.report.subscribe()
    }

    /// Returns the settings in use, without those of removed programs.
    #[must_use]
    pub fn configs(&self) -> Vec<ProgramConfig> {
        self.handles.iter().filter(|handle| handle.is_active()).map(|handle| handle.config.get()).collect()
    }

    /// Returns the lock that is held while an old and a new version of an application run at the same time.
    #[must_use]
    pub fn restart_lock(&self) -> Arc<Mutex<()>> {
        Arc::clone(&self.shared.restart_lock)
    }

    /// Returns the launcher, the helper process that starts the programs, if it is running.
    #[must_use]
    pub fn launcher(&self) -> Option<&Launcher> {
        self.launcher.as_deref()
    }

    /// Returns the launcher, the helper process that starts the programs. Starts it first if it is not running yet.
    fn start_launcher(&mut self) -> Result<Arc<Launcher>, CommandError> {
        let launcher = self.launcher.clone().map_or_else(Launcher::start, Ok)?;
        Ok(Arc::clone(self.launcher.insert(launcher)))
    }

    /// Starts the programs of `config` when the node starts. A program that cannot start is retried with backoff.
    ///
    /// # Errors
    /// If the command after `--` cannot start.
    pub fn start(&mut self, config: &Config) -> Result<(), CommandError> {
        let private = scrimp_sys::program::private_variables();
        if !private.is_empty() && !config.programs.is_empty() {
            let names = private.join(OsStr::new(", "));
            info!("the program does not get {}: set its own variables in program.environment-file", names.display());
        }

        for program in &config.programs {
            let mut supervisor = self.supervisor(program.clone())?;
            match supervisor.start() {
                Err(error @ CommandError::Obstacle(_)) => supervisor.fail_to_start(&error),
                Err(error) if program.is_from_command_line => return Err(error),
                Err(error) => supervisor.fail_to_start(&error),
                Ok(()) => {}
            }
            self.add(supervisor);
        }

        Ok(())
    }

    /// Takes over the programs of the previous scrimp process after an upgrade. Then starts the programs that `config`
    /// adds, and stops those that it removes.
    pub fn take_over(&mut self, handover: Handover, config: &Config) {
        let version = self.launcher.as_ref().and_then(|launcher| launcher.version());
        self.report.send_modify(|report| report.old_launcher = version);

        for (program, report) in handover.into_programs() {
            let Ok(mut supervisor) = self.supervisor(program) else { continue };
            supervisor.take_over(report);
            self.add(supervisor);
        }

        self.apply(config, &[], &[]);
    }

    fn supervisor(&mut self, program: ProgramConfig) -> Result<ProgramSupervisor, CommandError> {
        Ok(ProgramSupervisor::new(self.shared.clone(), self.start_launcher()?, program))
    }

    fn add(&mut self, supervisor: ProgramSupervisor) {
        let (requests, requests_rx) = mpsc::channel(WAITING_MAX);
        let (stop, stop_rx) = oneshot::channel();
        let handle = Handle {
            config: supervisor.config.subscribe(),
            report: supervisor.report.subscribe(),
            busy: supervisor.busy.clone(),
            requests,
            stop: Some(stop),
            was_database: false,
        };

        let name = handle.name();
        self.supervisors.push(Box::pin(async move { (name, supervisor.run(requests_rx, stop_rx).await) }));
        self.handles.push(handle);
        self.publish();
    }

    fn publish(&self) {
        self.report
            .send_modify(|report| report.programs = self.handles.iter().map(|handle| handle.report.clone()).collect());
    }

    /// Checks that a reload can add and remove programs as `new` requires. `apps` are the applications of `new`.
    /// Returns the current applications that disappear together with a removed program.
    ///
    /// # Errors
    /// If an added program could not start, or a program to add or remove is busy. Nothing has changed in that case.
    pub fn check(&mut self, new: &Config, apps: &[AppConfig]) -> Result<Vec<AppConfig>, Failure> {
        let is_kept = |name: &ProgramName| new.programs.iter().any(|program| program.name == *name);

        // Find the programs that the reload would stop or start: those that are active but removed, and those that are
        // still stopping but added again. A program that becomes a database must not be busy either, because it may
        // have two processes during a restart.
        let old_apps = self.shared.offering.apps();
        let is_changing = |handle: &&Handle| {
            let name = handle.name();
            let becomes_database = has_database(apps, &name) && !has_database(&old_apps, &name);
            handle.is_active() != is_kept(&name) || becomes_database
        };
        if let Some(obstacle) = self.handles.iter().filter(is_changing).find_map(Handle::obstacle) {
            return Err(obstacle.into());
        }

        self.check_launcher_limit(new.programs.len())?;
        for program in self.added(new) {
            self.check_addition(program, is_kept)?;
            self.check_no_second_database(program, is_kept, &old_apps, apps)?;
            self.check_settings(program).map_err(|error| self.describe_rejection(&program.name, &error))?;
        }

        let stays =
            |old: &AppConfig| apps.iter().any(|app| app.app.name == old.app.name && app.app.port == old.app.port);
        let is_retired = |old: &AppConfig| old.program.as_ref().is_some_and(|name| !is_kept(name)) && !stays(old);
        Ok(old_apps.into_iter().filter(is_retired).collect())
    }

    /// Checks that the launcher can run `count` programs.
    fn check_launcher_limit(&self, count: usize) -> Result<(), Failure> {
        match self.report.get().old_launcher {
            Some(version) if count > OLD_PROGRAMS_MAX && is_before(&version, HIGHER_LIMITS_SINCE) => Err(format!(
                "the launcher is still version {version}, which runs at most {OLD_PROGRAMS_MAX} programs: run \
                 `systemctl restart scrimp-backend` first"
            )
            .into()),
            _ => Ok(()),
        }
    }

    /// Has the launcher (the helper process that starts programs) validate the settings of a new program, and then
    /// forget them.
    fn check_settings(&mut self, program: &ProgramConfig) -> Result<(), CommandError> {
        let launcher = self.start_launcher()?;
        launcher.check_settings(program)?;
        launcher.forget(&program.name);
        Ok(())
    }

    /// Checks that a new program can run alongside the current ones. `is_kept` tells which of these the reload keeps.
    fn check_addition(&self, program: &ProgramConfig, is_kept: impl Fn(&ProgramName) -> bool) -> Result<(), Failure> {
        let new = &program.name;
        for handle in &self.handles {
            let old = handle.name();

            let is_renamed = !is_kept(&old) && handle.config.get().process == program.process;
            if is_renamed {
                return Err(format!(
                    "the program {old} would run a second time as {new}: keep the name {old}, or add {new} when {old} has stopped"
                ).into());
            }
        }
        Ok(())
    }

    /// Checks that the added `program` does not replace a database under another name. It would start before the old
    /// one has exited, and both might use the same files. `is_kept` tells which programs the reload keeps.
    fn check_no_second_database(
        &self,
        program: &ProgramConfig,
        is_kept: impl Fn(&ProgramName) -> bool,
        old_apps: &[AppConfig],
        new_apps: &[AppConfig],
    ) -> Result<(), Failure> {
        let new = &program.name;
        let is_database = has_database(new_apps, new);

        for handle in &self.handles {
            let ProgramConfig { name: old, site, .. } = handle.config.get();
            let was_database = handle.was_database || has_database(old_apps, &old);

            // scrimp cannot see which files a program uses. So an added program counts as the successor of a removed
            // one if both are databases, or if one of them is and both are in the same file.
            let are_related = (was_database && is_database) || ((was_database || is_database) && site == program.site);
            let is_successor = !is_kept(&old) && are_related;

            let is_moved_database = |before: &AppConfig| {
                let after = apps_of(new_apps, new).find(|after| after.app.name == before.app.name);
                after.is_some_and(|after| before.app.is_database() || after.app.is_database())
            };
            if is_successor || apps_of(old_apps, &old).any(is_moved_database) {
                return Err(format!(
                    "the program {new} would start while {old} still runs, but a database has only one process: keep \
                     the name {old}, or remove {old} first, and add {new} when it has stopped"
                )
                .into());
            }
        }
        Ok(())
    }

    /// Returns whether the programs in `new` have exactly the names of the current programs.
    #[must_use]
    pub fn has_names_of(&self, new: &Config) -> bool {
        self.added(new).is_empty() && self.configs().len() == new.programs.len()
    }

    fn added<'a>(&self, new: &'a Config) -> Vec<&'a ProgramConfig> {
        new.programs.iter().filter(|program| self.handles.iter().all(|handle| handle.name() != program.name)).collect()
    }

    /// Starts the programs that `new` adds. Stops those that it removes, once their applications have drained. `old`
    /// are the applications before the reload, and `retired` is the part of them that disappears.
    ///
    /// Returns a message for each program that was started, is stopping, or has changed settings.
    pub fn apply(&mut self, new: &Config, old: &[AppConfig], retired: &[AppConfig]) -> Vec<String> {
        let mut remarks = Vec::new();

        for handle in self.handles.iter_mut().filter(|handle| handle.is_active()) {
            let name = handle.name();
            match new.programs.iter().find(|program| program.name == name) {
                Some(program) if *program == handle.config.get() => {}
                Some(_) => remarks.push(format!("`scrimp restart {name}` applies the changes in that program")),
                None => {
                    let own = old.iter().filter(|app| app.program.as_ref() == Some(&name)).cloned();
                    let (retired, kept) = own.partition(|app| retired.contains(app));
                    handle.was_database = has_database(old, &name);
                    if let Some(stop) = handle.stop.take() {
                        let _ = stop.send(StopReason::Removed { retired, kept });
                    }
                    remarks.push(format!("stopping the program {name}"));
                }
            }
        }

        for program in self.added(new) {
            let started = self.supervisor(program.clone()).and_then(|mut supervisor| {
                let started = supervisor.start().inspect_err(|error| supervisor.fail_to_start(error));
                self.add(supervisor);
                started
            });
            remarks.push(match started {
                Ok(()) => format!("started the program {}", program.name),
                Err(error) => format!("the program {} does not run: {error}", program.name),
            });
        }

        remarks
    }

    /// Returns whether one of the programs that `is_selected` accepts is restarting or stopping.
    pub fn is_busy(&self, is_selected: impl Fn(&ProgramConfig) -> bool) -> bool {
        self.handles.iter().any(|handle| is_selected(&handle.config.get()) && handle.obstacle().is_some())
    }

    /// Returns whether a program already runs with the settings `config` and the ports of its applications in `apps`,
    /// so that a deploy can skip its restart. The program must not be [busy](Self::is_busy).
    ///
    /// # Errors
    /// If it could not start with these settings.
    pub fn is_up_to_date(&self, config: &ProgramConfig, apps: &[AppConfig], purpose: Purpose) -> Result<bool, Failure> {
        let name = &config.name;
        let Some(handle) = self.handles.iter().find(|handle| handle.name() == *name) else { return Ok(false) };
        let Some(launcher) = &self.launcher else { return Ok(false) };

        let listeners = |apps: &[AppConfig]| -> Vec<_> {
            let own = apps.iter().filter(|app| app.program.as_ref() == Some(name));
            own.map(|app| (app.app.name.clone(), (!app.has_auto_port).then_some(app.app.port), app.socket.clone()))
                .collect()
        };
        let report = handle.report.get();
        let is_same = handle.config.get() == *config
            && listeners(apps) == listeners(&self.shared.offering.apps())
            && !report.has_failed_trial;

        // A rollback skips the restart if the failed deploy has not changed the program, even if the program is down.
        if purpose == Purpose::Rollback {
            return Ok(is_same);
        }

        launcher.check_settings(config).map_err(|error| self.describe_rejection(name, &error))?;

        // Count the program as running well even after one restart, because a failed deploy restarts a worker program
        // once with its last good release.
        let runs_well = report.pid.is_some() && report.restarts <= 1;
        Ok(is_same && runs_well && launcher.is_unchanged(name))
    }

    /// Describes why the launcher does not accept a program.
    fn describe_rejection(&self, name: &ProgramName, error: &CommandError) -> Failure {
        let fix = self.report.get().old_launcher.map(|version| {
            format!(". The launcher of scrimp {version} has read the files: if they are correct, restart the backend")
        });
        format!("program {name}: {error}{}", fix.unwrap_or_default()).into()
    }

    /// Requests that the program of `target` is started or replaced, and returns a receiver for the result. Dropping
    /// the receiver aborts the period in which the new program is tested. `limit` is the timeout for the new program to
    /// become ready, and for the old one to drain.
    ///
    /// # Errors
    /// If the launcher cannot start, or too many restarts are waiting.
    pub fn deploy(
        &mut self,
        target: Target,
        member: Member,
        limit: Duration,
        watch: Option<Duration>,
    ) -> Result<oneshot::Receiver<RestartResult>, Failure> {
        let name = target.config.name.clone();
        if self.handles.iter().all(|handle| handle.name() != name) {
            let supervisor = self.supervisor(target.config.clone()).map_err(|error| error.failure())?;
            self.add(supervisor);
        }

        let (reply, result) = oneshot::channel();
        let request =
            RestartRequest { target: Some(target), deadline: limit, watch, member, reply: Reply::Deploy(reply) };
        if let Some(handle) = self.handles.iter().find(|handle| handle.name() == name)
            && handle.requests.try_send(request).is_ok()
        {
            return Ok(result);
        }
        Err(format!("too many restarts of {name} are waiting").into())
    }

    /// Runs the supervisors until there is an event for the node. This is cancellation safe.
    pub async fn next(&mut self) -> ProgramEvent {
        loop {
            let mut config_changes: FuturesUnordered<_> =
                self.handles.iter_mut().map(|handle| handle.config.changed()).collect();

            tokio::select! {
                biased;
                () = wait_until_lost(self.launcher.as_deref()) => {
                    error!("{}", CommandError::LauncherLost);
                    return ProgramEvent::Exit(CommandError::LauncherLost.exit_status());
                }
                Some((name, status)) = self.supervisors.next() => {
                    drop(config_changes);

                    // If the supervisor has returned without being told to stop, its program has exited for good, and
                    // the node must exit with the same status.
                    let mut finished = self.handles.extract_if(.., |handle| handle.name() == name);
                    if finished.any(|handle| handle.is_active()) {
                        return ProgramEvent::Exit(status);
                    }
                    drop(finished);

                    info!("the removed program {name} has stopped");
                    self.publish();
                }
                Some(Ok(())) = config_changes.next() => return ProgramEvent::Restarted,
                Some(request) = self.requests.recv() => {
                    drop(config_changes);
                    self.forward_restart(request);
                }
            }
        }
    }

    /// Forwards a request of `scrimp restart` to the supervisor of its program, or replies with an error.
    fn forward_restart(&self, BackendRequest { program, limit, watch, reply, .. }: BackendRequest) {
        let active: Vec<&Handle> = self.handles.iter().filter(|handle| handle.is_active()).collect();
        let selected = match (&program, &active[..]) {
            (Some(name), _) => active.iter().find(|handle| handle.name() == *name),
            (None, [only]) => Some(only),
            (None, _) => None,
        };

        let Some(handle) = selected else {
            let text = if active.is_empty() {
                NO_PROGRAM.to_owned()
            } else {
                let names: Vec<String> = active.iter().map(|handle| handle.name().to_string()).collect();
                format!("nothing has changed: specify one of this machine's programs: {}", names.join(", "))
            };
            let _ = reply.send(Err(BackendError::Failed(text)));
            return;
        };

        let request = RestartRequest {
            target: None,
            deadline: limit,
            watch,
            member: Member::alone(),
            reply: Reply::Client(reply),
        };
        if let Err(full) = handle.requests.try_send(request) {
            full.into_inner().reply.reject(RestartError::QueueFull);
        }
    }

    /// Returns the longest time that a program may take to exit.
    #[must_use]
    pub fn stop_timeout(&self) -> Duration {
        self.handles.iter().map(|handle| handle.config.get().stop_timeout).max().unwrap_or_default()
    }

    /// Drains all applications, and stops each program as soon as its own applications have drained. Returns the exit
    /// status of the command after `--`, or 0 if there is none.
    pub async fn stop(mut self) -> u8 {
        let offering = &self.shared.offering;
        let apps = offering.apps();
        let has_command = self.handles.iter().any(|handle| handle.config.get().is_from_command_line);

        let mut without_program = offering.names();
        let mut stops = Vec::new();
        for handle in &mut self.handles {
            let name = Some(handle.name());
            let own: Vec<AppName> =
                apps.iter().filter(|app| app.program == name).map(|app| app.app.name.clone()).collect();
            without_program.retain(|app| !own.contains(app));

            let stop = handle.stop.take();
            stops.push(async move {
                drain(offering, &own).await;
                if let Some(stop) = stop {
                    let _ = stop.send(StopReason::Shutdown);
                }
            });
        }

        let without_program = Vec::from_iter(without_program);
        let (_, (), exits) =
            tokio::join!(join_all(stops), drain(offering, &without_program), self.supervisors.collect::<Vec<_>>());
        match exits.first() {
            Some((_, status)) if has_command => *status,
            _ => 0,
        }
    }

    /// Kills the programs after the launcher is lost. This process may lack the permission to kill those of other
    /// users. With `must_wait`, it waits until they have exited too.
    pub async fn kill_orphans(&self, must_wait: bool) {
        let groups = self.launcher.iter().flat_map(|launcher| launcher.programs.lock().clone()).collect::<Vec<_>>();
        let has_survivors = kill_orphans(&groups);

        if has_survivors && must_wait {
            warn!("the ports of [[use]] stay open until these process groups of programs have exited: {groups:?}");
            while kill_orphans(&groups) {
                tokio::time::sleep(ORPHAN_INTERVAL).await;
            }
        }
    }

    /// Returns the current programs and their ports, for the new process in an upgrade.
    #[must_use]
    pub fn state(&self) -> Handover {
        let running = self.handles.iter().filter(|handle| handle.is_active());
        let programs = running.map(|handle| (handle.config.get(), handle.report.get()));
        Handover::new(programs, self.shared.offering.apps(), self.shared.offering.runs())
    }

    /// Returns why an upgrade cannot hand over the programs now, or `None` if it can.
    #[must_use]
    pub fn obstacle_to_upgrade(&self) -> Option<String> {
        let kept = "a replaced program still runs, because a balancer has not loaded its successor";
        let obstacle = self.handles.iter().find_map(Handle::obstacle);
        obstacle.or_else(|| self.shared.offering.has_replaced_apps().then(|| kept.to_owned()))
    }

    /// Leaves the programs running for the new scrimp process after an upgrade, instead of killing them.
    pub fn abandon(self) {
        if let Some(launcher) = &self.launcher {
            launcher.disconnect();
        }
    }
}

/// Returns those of `apps` that belong to `program`.
fn apps_of<'a>(apps: &'a [AppConfig], program: &'a ProgramName) -> impl Iterator<Item = &'a AppConfig> {
    apps.iter().filter(move |app| app.program.as_ref() == Some(program))
}

/// Returns whether one of `apps` is a database that belongs to `program`.
fn has_database(apps: &[AppConfig], program: &ProgramName) -> bool {
    apps_of(apps, program).any(|app| app.app.is_database())
}

/// Drains the applications in `names`, and logs a failure. Does nothing if `names` is empty.
async fn drain(offering: &Offering, names: &[AppName]) {
    if !names.is_empty()
        && let Err(error) = offering.drain(names, AppState::Draining, DRAIN_TIMEOUT).await
    {
        warn!("{error}");
    }
}

async fn wait_until_lost(launcher: Option<&Launcher>) {
    match launcher {
        Some(launcher) => launcher.wait_until_lost().await,
        None => std::future::pending().await,
    }
}
