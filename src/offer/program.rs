//! Supervises the program of a backend (`scrimp backend -- COMMAND`): gives it free ports, restarts it with backoff,
//! and replaces it without downtime.
//!
//! `scrimp restart` starts a new program beside the old one if they can have different ports. When the new one passes
//! its health checks, the balancers get its ports. The old program ends when its last request has ended. If the new one
//! fails soon, the restart is rolled back to the old one.

use std::ffi::OsString;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use scrimp_admin::{BackendAnswer, BackendError, BackendRequest};
use scrimp_config::AppConfig;
use scrimp_model::app::AppState;
use scrimp_model::backoff::Backoff;
use scrimp_model::name::{NodeName, Port};
use scrimp_report::ProgramReport;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::DRAIN_TIMEOUT;
use crate::offering::Offering;
use crate::process;
use crate::process::{CommandError, Program};

/// Backoff before a program that has failed is started again.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Time after which a program runs well. Its next failure is then followed by the shortest pause again.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Trial period in which a failure of a new program causes a rollback. A balancer needs up to 3 s to find that it
/// cannot connect to it.
const TRIAL: Duration = Duration::from_secs(4);
/// Timeout for an unused new program to exit after SIGTERM.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(5);

/// Supervises the program of a backend.
pub struct ProgramSupervisor {
    /// The program and its arguments. Empty if there is none.
    words: Vec<OsString>,
    /// Whether the program is started again after a failure.
    restarts: bool,
    offering: Offering,
    /// `None` while the program does not run.
    program: Option<Program>,
    /// When the program is started again. If it runs: when it counts as stable.
    due: Option<Instant>,
    report: watch::Sender<ProgramReport>,
    /// The old program while the new one is on trial.
    previous: Option<Program>,
    /// The old programs, which end when no balancer uses them any more.
    old: JoinSet<()>,
    /// Cancelled when the old programs must end at once.
    end_old: CancellationToken,
}

impl ProgramSupervisor {
    /// Starts the program, if `words` name one.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub fn start(words: &[OsString], restarts: bool, offering: Offering) -> Result<Self, CommandError> {
        let name = words.first().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let mut keeper = Self {
            words: words.to_vec(),
            restarts,
            offering,
            program: None,
            due: None,
            report: watch::Sender::new(ProgramReport { name, ..ProgramReport::default() }),
            previous: None,
            old: JoinSet::new(),
            end_old: CancellationToken::new(),
        };
        if !words.is_empty() {
            keeper.start_program()?;
        }
        Ok(keeper)
    }

    /// Returns the state of the program, or `None` without one.
    pub fn report(&self) -> Option<watch::Receiver<ProgramReport>> {
        (!self.words.is_empty()).then(|| self.report.subscribe())
    }

    /// Runs the program until it ends for good, and returns its exit status. Replaces it when `requests` ask for that.
    /// After `stopping`, it is not started again. After `end`, it is told to stop. Without a program, this returns 0 after
    /// `stopping`.
    pub async fn run(
        mut self,
        mut requests: mpsc::Receiver<BackendRequest>,
        stopping: CancellationToken,
        end: CancellationToken,
    ) -> u8 {
        let mut last_status = 0;
        let status = loop {
            tokio::select! {
                status = exit_status(&mut self.program) => {
                    if let Some(program) = self.program.take_if(|_| status != 0 && self.restarts && !stopping.is_cancelled()) {
                        program.kill_rest();
                        last_status = status;
                        self.fail(format!("{} exited with {}", self.name(), describe(status)));
                    } else {
                        break status;
                    }
                }
                () = sleep_until(self.due) => self.handle_due(),
                Some(request) = requests.recv(), if !stopping.is_cancelled() => {
                    let _ = stopping.run_until_cancelled(self.restart(request)).await;
                }
                () = stopping.cancelled(), if self.program.is_none() => break last_status,
                () = end.cancelled() => break match &mut self.program {
                    Some(program) => program.stop(DRAIN_TIMEOUT).await,
                    None => last_status,
                },
            }
        };
        // While the node drains, the old programs finish their requests.
        if stopping.is_cancelled() {
            end.cancelled().await;
        }
        self.end_old.cancel();
        if let Some(previous) = self.previous.take() {
            self.retire(previous, Vec::new(), Duration::ZERO, |_| ());
        }
        while self.old.join_next().await.is_some() {}
        status
    }

    fn name(&self) -> String {
        self.report.get().name
    }

    fn start_program(&mut self) -> Result<(), CommandError> {
        self.set_program(Program::start(&self.words, &variables(&self.offering.apps()))?);
        Ok(())
    }

    /// Replaces the program by a new one. Returns the old one.
    fn set_program(&mut self, program: Program) -> Option<Program> {
        self.report.send_modify(|report| (report.pid, report.next_start) = (program.id(), None));
        self.program.replace(program)
    }

    /// Logs a failure, and schedules the restart.
    fn fail(&mut self, failure: String) {
        let now = SystemTime::now();
        self.report.send_modify(|report| {
            let pause = RESTART_BACKOFF.delay(report.restarts);
            self.due = Some(Instant::now() + pause);
            // A `Time` has no fractions of a second. Round up.
            let next_start = now + pause + Duration::from_millis(999);
            (report.pid, report.failure, report.next_start) = (None, Some(failure), Some(next_start.into()));
        });
        warn!("{}", self.report.get().problem(now).unwrap_or_default());
    }

    /// Restarts the program. If it already runs, it now counts as stable.
    fn handle_due(&mut self) {
        if self.program.is_some() {
            self.forget_failures();
            return;
        }
        self.report.send_modify(|report| report.restarts = report.restarts.saturating_add(1));
        self.replace_taken_ports();
        match self.start_program() {
            Ok(()) => {
                info!("started {} again", self.name());
                self.due = Some(Instant::now() + STABLE_AFTER);
            }
            Err(error) => self.fail(error.to_string()),
        }
    }

    fn forget_failures(&mut self) {
        self.due = None;
        self.report.send_modify(|report| (report.failure, report.restarts) = (None, 0));
    }

    /// Chooses another port for each application whose port now belongs to another program.
    fn replace_taken_ports(&self) {
        let old = self.offering.apps();
        let keep = |app: &AppConfig| Some(app.app.port).filter(|port| process::is_free(*port));
        let Ok(new) = choose_ports(old.clone(), keep) else { return };
        for (old, new) in old.iter().zip(&new).filter(|(old, new)| old.app.port != new.app.port) {
            let (name, taken, port) = (&old.app.name, old.app.port, new.app.port);
            warn!("another program has port {taken} of application {name}, which gets port {port} now");
        }
        if old != new {
            self.offering.set_apps(new);
        }
    }

    /// Replaces the program by a new one, and answers the request when the old one has ended.
    async fn restart(&mut self, request: BackendRequest) {
        let BackendRequest { limit, answer, .. } = request;
        if self.can_run_twice() {
            self.replace(limit, answer).await;
        } else {
            report_restart(self.restart_in_place(limit).await, answer);
        }
    }

    /// Returns whether a new program can run beside the old one: there is a port `auto`, and the program has none of the
    /// fixed ports. Those may belong to other programs.
    fn can_run_twice(&self) -> bool {
        let (auto, fixed): (Vec<_>, Vec<_>) = self.offering.apps().into_iter().partition(|app| app.has_auto_port);
        let has_port = |app: &AppConfig| self.program.as_ref().is_some_and(|program| program.has_port(app.app.port));
        !auto.is_empty() && !fixed.iter().any(has_port)
    }

    /// Lets a new program at other ports take over. If it fails within [`TRIAL`], rolls back to the old one.
    async fn replace(&mut self, limit: Duration, mut answer: BackendAnswer) {
        let started = self.start_next(limit, answer.closed()).await;
        let (new, new_apps) = match started {
            Ok(started) => started,
            Err(reason) => {
                let _ = self.offering.check_next(Vec::new());
                return report_restart(Err(format!("nothing has changed: {reason}")), answer);
            }
        };
        let new_pid = new.id().unwrap_or_default();
        let old_pid = self.report.get().pid;
        let cut_off = self.offering.cut_off();
        let old_apps = self.offering.switch(&new_apps).await;
        self.previous = self.set_program(new);
        self.forget_failures();
        let text = format!("restarted: process {new_pid} serves now");
        let Some(old_pid) = old_pid else {
            self.offering.remove_old(&old_apps).await;
            return report_restart(Ok(text), answer);
        };
        info!("restart: process {new_pid} takes over from process {old_pid}");
        let failure = self.try_program(&new_apps, &cut_off).await;
        let Some(old) = self.previous.take() else { return };
        if let Some(reason) = failure {
            let new_apps = self.offering.switch(&old_apps).await;
            if let Some(new) = self.set_program(old) {
                self.retire(new, new_apps, limit, |_| ());
            }
            return report_restart(Err(format!("process {old_pid} serves again: {reason}")), answer);
        }
        self.retire(old, old_apps, limit, move |users| {
            let late = |users| format!("; process {old_pid} was told to end after {limit:?}, although {users}");
            report_restart(Ok(text + &users.map_or_else(String::new, late)), answer);
        });
    }

    /// Watches a new program for the time [`TRIAL`]. Returns why it cannot stay. `apps` are its applications, and the
    /// balancers in `cut_off` could not connect to the old ones either.
    async fn try_program(&mut self, apps: &[AppConfig], cut_off: &[NodeName]) -> Option<String> {
        tokio::select! {
            status = exit_status(&mut self.program) => Some(self.exit_text(status)),
            report = self.offering.wait_for_unreachable(apps, cut_off) => {
                let (first, last) = (process::FREE_PORTS.start(), process::FREE_PORTS.end());
                Some(format!("{report} (port auto needs all ports from {first} to {last})"))
            }
            () = sleep(TRIAL) => None,
        }
    }

    /// Ends a program when no balancer uses it any more, or after `limit`. `apps` are its drained applications. Then calls
    /// `done`, with the names of the balancers that still used it.
    fn retire(
        &mut self,
        mut program: Program,
        apps: Vec<AppConfig>,
        limit: Duration,
        done: impl FnOnce(Option<String>) + Send + 'static,
    ) {
        let (offering, end) = (self.offering.clone(), self.end_old.clone());
        self.old.spawn(async move {
            let unused = end.run_until_cancelled(offering.drain_old(&apps, limit)).await;
            program.stop(DRAIN_TIMEOUT).await;
            program.kill_rest();
            offering.remove_old(&apps).await;
            done(unused.and_then(Result::err));
        });
    }

    fn exit_text(&self, status: u8) -> String {
        format!("the new {} exited with {}; its output is in the log of this node", self.name(), describe(status))
    }

    /// Starts a new program beside the running one, and waits until it is healthy. Returns it with its applications.
    /// Stops it if `cancelled` is done before.
    async fn start_next(
        &self,
        limit: Duration,
        cancelled: impl Future<Output = ()>,
    ) -> Result<(Program, Vec<AppConfig>), String> {
        let apps = choose_ports(self.offering.apps(), |_| None).map_err(|error| error.to_string())?;
        let variables = variables(&apps);
        let apps: Vec<AppConfig> = apps.into_iter().filter(|app| app.has_auto_port).collect();
        self.offering.check_next(apps.clone())?;
        let mut next = Program::start(&self.words, &variables).map_err(|error| error.to_string())?;
        info!("restart: a new {} is starting as process {}", self.name(), next.id().unwrap_or_default());
        let reason = tokio::select! {
            answers = self.offering.wait_for_next(limit) => match answers {
                Ok(()) => return Ok((next, apps)),
                Err(reason) => reason,
            },
            status = next.wait() => self.exit_text(status),
            () = cancelled => "the client has ended the restart".to_owned(),
        };
        next.stop(UNUSED_TIMEOUT).await;
        next.kill_rest();
        Err(reason)
    }

    /// Ends the program and starts it again at the same ports. Its applications are drained in the meantime.
    async fn restart_in_place(&mut self, limit: Duration) -> Result<String, String> {
        let in_use = self.offering.select(false);
        if let Some(names) = &in_use {
            tokio::select! {
                drained = self.offering.drain(names, AppState::Pausing, limit) => if let Err(error) = drained { warn!("{error}") },
                _ = exit_status(&mut self.program) => {}
            }
        }
        if let Some(program) = &mut self.program {
            program.stop(DRAIN_TIMEOUT).await;
        }
        if let Some(program) = self.program.take() {
            program.kill_rest();
        }
        if let Err(error) = self.start_program() {
            self.fail(error.to_string());
            if let Some(names) = &in_use {
                self.offering.set(names, None).await;
            }
            return Err(error.to_string());
        }
        self.forget_failures();
        let pid = self.report.get().pid.unwrap_or_default();
        let Some(names) = in_use else {
            return Ok(format!("restarted: process {pid} runs now; it is drained until `scrimp undrain`"));
        };
        tokio::select! {
            offered = self.offering.undrain(&names, limit) => offered.map(|text| format!("restarted as process {pid}: {text}")),
            status = exit_status(&mut self.program) => {
                self.offering.set(&names, None).await;
                let reason = format!("the new {} exited with {}", self.name(), describe(status));
                Err(format!("{reason}. The old one had ended before, because its port is fixed: with port auto, both run \
                             at the same time, and a failure changes nothing"))
            }
        }
    }
}

/// Logs the result of a restart, and sends it to the client.
fn report_restart(outcome: Result<String, String>, answer: BackendAnswer) {
    match &outcome {
        Ok(text) => info!("{text}"),
        Err(text) => warn!("restart: {text}"),
    }
    let _ = answer.send(outcome.map_err(BackendError::Failed));
}

/// Waits until the program exits. Without a program, this never returns.
async fn exit_status(program: &mut Option<Program>) -> u8 {
    match program {
        Some(program) => program.wait().await,
        None => std::future::pending().await,
    }
}

fn describe(status: u8) -> String {
    match status {
        // As in a shell.
        129..=159 => format!("status {status} (signal {})", status - 128),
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
) -> anyhow::Result<Vec<AppConfig>> {
    let mut reserved: Vec<Port> = apps.iter().map(|app| app.app.port).collect();
    for app in apps.iter_mut().filter(|app| app.has_auto_port) {
        let port = keep(app).or_else(|| process::free_port(&reserved));
        app.app.port = port.with_context(|| format!("no port is free for application {}", app.app.name))?;
        reserved.push(app.app.port);
    }
    Ok(apps)
}

/// Returns the environment variables that tell the program its ports: `PORT` for the first application with port `auto`,
/// and `PORT_` with the name of the application for each.
fn variables(apps: &[AppConfig]) -> Vec<(String, String)> {
    let auto = apps.iter().filter(|app| app.has_auto_port);
    let named = auto.clone().map(|app| {
        let name = app.app.name.as_str().to_ascii_uppercase().replace('-', "_");
        (format!("PORT_{name}"), app.app.port.to_string())
    });
    let first = auto.clone().next().map(|app| ("PORT".to_owned(), app.app.port.to_string()));
    first.into_iter().chain(named).collect()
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
