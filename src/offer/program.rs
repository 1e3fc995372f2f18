//! Supervises the program of a backend (`[program]`): gives it free ports, restarts it with backoff,
//! and replaces it without downtime.

mod restart;
mod smoke;
mod verdict;

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use scrimp_config::{AppConfig, ProgramConfig, RestartPolicy};
use scrimp_model::backoff::Backoff;
use scrimp_model::name::{Port, Release};
use scrimp_report::ProgramReport;
use scrimp_report::events::EventLog;
use scrimp_report::requests::BackendRequest;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::DRAIN_TIMEOUT;
use crate::offering::Offering;
use crate::process;
use crate::process::{CommandError, Program, Starter};

/// Backoff before a program that has exited is started again.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Time after which a program runs well. Its next failure is then followed by the shortest pause again.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Supervises the program of a backend.
pub struct ProgramSupervisor {
    /// `None` if there is no program.
    starter: Option<Starter>,
    /// The settings in use. Each successful restart sends them.
    config: watch::Sender<Option<ProgramConfig>>,
    /// When the program is started again after it has exited.
    policy: RestartPolicy,
    offering: Offering,
    /// `None` while the program does not run.
    program: Option<Program>,
    /// When the program is started again. If it runs: when it counts as stable.
    due: Option<Instant>,
    report: watch::Sender<ProgramReport>,
    /// Gets an event for each deploy.
    events: Arc<EventLog>,
    /// The old program while the new one is on trial.
    previous: Option<Program>,
    /// The old programs, which end when no balancer uses them any more.
    old: JoinSet<()>,
    /// Cancelled when the old programs must end at once.
    end_old: CancellationToken,
}

impl ProgramSupervisor {
    /// Starts the program, if there is one.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub fn start(
        starter: Option<Starter>,
        policy: RestartPolicy,
        offering: Offering,
        events: Arc<EventLog>,
    ) -> Result<Self, CommandError> {
        let config = starter.as_ref().and_then(|starter| starter.config(false)).cloned();
        let name = config.as_ref().map(|config| config.name().display().to_string()).unwrap_or_default();
        let mut keeper = Self {
            starter,
            config: watch::Sender::new(config),
            policy,
            offering,
            program: None,
            due: None,
            report: watch::Sender::new(ProgramReport { name, ..ProgramReport::default() }),
            events,
            previous: None,
            old: JoinSet::new(),
            end_old: CancellationToken::new(),
        };
        if keeper.starter.is_some() {
            let private = scrimp_sys::program::private_variables();
            if !private.is_empty() {
                let names = private.join(OsStr::new(", "));
                info!(
                    "the program does not get {}: set its own variables in program.environment-file",
                    names.display()
                );
            }
            keeper.start_program()?;
        }
        Ok(keeper)
    }

    /// Returns the state of the program, or `None` without one.
    pub fn report(&self) -> Option<watch::Receiver<ProgramReport>> {
        self.starter.is_some().then(|| self.report.subscribe())
    }

    /// Returns the settings of the program. They change after each successful restart, which has read them again.
    pub fn config(&self) -> watch::Receiver<Option<ProgramConfig>> {
        self.config.subscribe()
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
                    let restarts = self.policy.restarts_after(status) && !stopping.is_cancelled();
                    if let Some(program) = self.program.take_if(|_| restarts) {
                        program.kill_rest();
                        last_status = status;
                        self.fail(format!("{} exited with {}", self.name(), describe(status)));
                    } else {
                        break status;
                    }
                }
                () = wait_until_broken(self.starter.as_ref()) => {
                    error!("{}", CommandError::LauncherLost);
                    break CommandError::LauncherLost.exit_status();
                }
                () = sleep_until(self.due) => self.handle_due(),
                Some(request) = requests.recv(), if !stopping.is_cancelled() => {
                    self.restart(request, &mut requests, &stopping).await;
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
            drop(self.retire(previous, Vec::new(), Duration::ZERO));
        }
        while self.old.join_next().await.is_some() {}
        if let Some(program) = &self.program {
            program.output().flush().await;
        }
        status
    }

    fn name(&self) -> String {
        self.report.get().name
    }

    /// Returns the applications that the program may serve: all but those with `files`, which this node serves itself.
    fn apps(&self) -> Vec<AppConfig> {
        self.offering.apps().into_iter().filter(|app| app.files.is_none()).collect()
    }

    fn start_program(&mut self) -> Result<(), CommandError> {
        self.set_program(self.starter()?.start(&variables(&self.apps()), false)?);
        self.offer_release(&self.apps(), false);
        Ok(())
    }

    /// Offers the release of a program that was just started with `apps`, and returns it. `is_next` is as for
    /// [`Starter::start`]. Beside ports `auto`, a fixed port may belong to another program.
    fn offer_release(&self, apps: &[AppConfig], is_next: bool) -> Option<Release> {
        let directory = self.starter.as_ref().and_then(|starter| starter.config(is_next)?.directory.as_ref());
        let release = directory.and_then(|path| path.canonicalize().ok()?.file_name()?.to_str()?.parse().ok());
        let has_auto = apps.iter().any(|app| app.has_auto_port && app.files.is_none());
        let own = apps.iter().filter(|app| app.files.is_none() && (app.has_auto_port || !has_auto));
        self.offering.set_release(&own.cloned().collect::<Vec<_>>(), release.as_ref());
        release
    }

    fn starter(&self) -> Result<&Starter, CommandError> {
        self.starter.as_ref().ok_or(CommandError::Empty)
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
        let keep = |app: &AppConfig| Some(app.app.port).filter(|port| app.files.is_some() || process::is_free(*port));
        let Ok(new) = choose_ports(old.clone(), keep) else { return };
        for (old, new) in old.iter().zip(&new).filter(|(old, new)| old.app.port != new.app.port) {
            let (name, taken, port) = (&old.app.name, old.app.port, new.app.port);
            warn!("another program has port {taken} of application {name}, which gets port {port} now");
        }
        if old != new {
            self.offering.set_apps(new);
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

async fn wait_until_broken(starter: Option<&Starter>) {
    match starter {
        Some(starter) => starter.wait_until_broken().await,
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
