//! The result of a restart, and its message for the user. This module does no I/O.

use std::fmt;
use std::time::Duration;

use scrimp_deploy::restart::WatchError;
use scrimp_model::Failure;
use scrimp_model::deploy::{Deploy, DeployOutcome, OnlyCheck};
use scrimp_model::name::{ProgramName, Release};
use scrimp_offer::offering::{RoomError, SLOW_START_FIX, StillInUse};

use super::describe_status;
use crate::process::CommandError;

const FILES_ARE_NEW: &str = "The files are still the new ones: put the old ones back, or a later start may run them.";

/// The result of a restart.
pub type RestartResult = Result<Restarted, Box<RestartFailure>>;

/// A restart, as the event of its deploy needs it.
#[derive(Debug, Clone)]
pub struct Record {
    /// The outcome for the program's applications.
    pub deploy: Deploy,
    /// The message, without the program's output.
    pub summary: String,
    /// See [`RestartFailure::is_caused_by_other`].
    pub is_caused_by_other: bool,
}

/// A restart that has succeeded.
#[derive(Debug)]
pub struct Restarted {
    /// Whether the program had a process before.
    pub(super) was_running: bool,
    /// The id of the new process.
    pub(super) pid: u32,
    pub(super) service: Service,
    /// Findings that have not stopped the restart, such as a page that the old program fails too.
    pub(super) notes: Vec<String>,
    /// The description of the gap in the service, if there was one.
    pub(super) gap: Option<String>,
    pub(super) late_drain: Option<LateDrain>,
}

/// How a new program serves.
#[derive(Debug, Default)]
pub(super) enum Service {
    /// The program had no applications to drain.
    #[default]
    Running,
    /// The program has taken over at other ports. If it got no request during `--watch`, this has its only check.
    TookOver(Option<OnlyCheck>),
    /// Its applications were paused, and their undrain has ended with this message.
    Undrained(String),
    /// The user keeps its applications drained.
    Drained,
    /// The program is the worker with this name.
    Worker(ProgramName),
}

impl fmt::Display for Restarted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { was_running, pid, service, notes, gap, late_drain } = self;
        let verb = if *was_running { "restarted" } else { "started" };

        match service {
            Service::Running => write!(f, "process {pid} runs now")?,
            Service::TookOver(None) => write!(f, "{verb}: process {pid} serves now")?,
            Service::TookOver(Some(check)) => write!(f, "{verb}: process {pid} serves now, {}", check.as_str())?,
            Service::Undrained(offered) => write!(f, "{verb} as process {pid}: {offered}")?,
            Service::Drained => write!(f, "{verb}: process {pid} runs now; it is drained until `scrimp undrain`")?,
            Service::Worker(name) => write!(f, "{verb}: the worker {name} runs as process {pid}")?,
        }

        for note in notes {
            write!(f, "; {note}")?;
        }
        if let Some(gap) = gap {
            write!(f, ". {gap}")?;
        }
        if let Some(late_drain) = late_drain {
            write!(f, "; {late_drain}")?;
        }
        Ok(())
    }
}

/// What has become of a replaced program that did not drain in time.
#[derive(Debug, thiserror::Error)]
pub(super) enum LateDrain {
    #[error("process {pid} keeps running, because {balancers}")]
    KeptRunning { pid: u32, balancers: StillInUse },
    #[error("process {pid} was stopped after {limit:?}, although {balancers}")]
    Stopped { pid: u32, limit: Duration, balancers: StillInUse },
}

/// Why a restart has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestartError {
    #[error(transparent)]
    CannotWatch(#[from] WatchError),
    #[error("nothing has changed: too many restarts of this program are waiting")]
    QueueFull,
    #[error(
        "nothing has changed: another restart is watching its new program. `scrimp status` shows its progress: try \
         again when it has finished"
    )]
    WatchInProgress,
    #[error(
        "nothing has changed: another program of this machine is being restarted. `scrimp status` shows its \
         progress: try again when it has finished"
    )]
    OtherInProgress,
    #[error(transparent)]
    NoRoom(#[from] RoomError),
    #[error("the new program {name} exited with {}", describe_status(*.status))]
    Exited { name: ProgramName, status: u8 },
    #[error("{0}. {SLOW_START_FIX}")]
    NotReady(Failure),
    #[error("in the new program, {0}")]
    Unhealthy(Failure),
    /// The new program has failed requests that the old one would have served. This has the summary of `--watch`.
    #[error("the old program has died, so there is no rollback; {0}")]
    OldDied(String),
    #[error("another program of the site has failed")]
    OtherFailed,
    #[error("the client has cancelled the restart")]
    Cancelled,
    #[error("the deploy was interrupted")]
    Interrupted,
    #[error("this node began to shut down before the restart had finished")]
    Stopping,
    /// The program cannot start, or has failed another check.
    #[error(transparent)]
    Other(#[from] Failure),
}

impl From<CommandError> for RestartError {
    fn from(error: CommandError) -> Self {
        Self::Other(error.failure())
    }
}

/// Why the old program cannot take over again.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoRollback {
    #[error("the old program does not run")]
    NotRunning,
    #[error("in the old program, {0}")]
    Unhealthy(Failure),
}

/// The state in which a failed restart has left the program.
#[derive(Debug, Default)]
pub(super) enum Aftermath {
    /// The error says all that is known.
    #[default]
    Unspecified,
    /// The old program has served throughout.
    Untouched,
    /// The old program, which runs this release, has taken over again.
    RolledBack(Option<Release>),
    /// The new program has taken over at other ports, and stays.
    NoRollback(NoRollback),
    /// The new program has failed its smoke test in place, and stays.
    ServesAnyway,
    /// Neither the old nor the new worker runs.
    WorkerStopped,
}

/// A restart that has failed.
#[derive(Debug)]
pub struct RestartFailure {
    pub(super) error: RestartError,
    pub(super) aftermath: Aftermath,
    pub(super) is_of_deploy: bool,
    /// The description of the gap in the service, if there is one.
    pub(super) gap: Option<String>,
    /// An excerpt of the new program's output. `None` if it was not started.
    pub(super) output: Option<Vec<String>>,
}

impl RestartFailure {
    pub(super) fn new(error: RestartError, aftermath: Aftermath, is_of_deploy: bool) -> Box<Self> {
        Box::new(Self { error, aftermath, is_of_deploy, gap: None, output: None })
    }

    /// Returns whether this restart has only failed because another one of its cohort has.
    #[must_use]
    pub fn is_caused_by_other(&self) -> bool {
        matches!(self.error, RestartError::OtherFailed)
    }

    pub(super) fn outcome(&self) -> DeployOutcome {
        match self.aftermath {
            Aftermath::RolledBack(_) => DeployOutcome::RolledBack,
            _ => DeployOutcome::Failed,
        }
    }

    /// Returns the message without the program's output, which must not leave this machine.
    pub(super) fn summary(&self) -> String {
        let error = &self.error;
        let text = match &self.aftermath {
            Aftermath::Unspecified => error.to_string(),
            Aftermath::RolledBack(Some(release)) => format!("release {release} serves again: {error}"),
            Aftermath::RolledBack(None) => format!("the old program serves again: {error}"),
            // A deploy may have restarted other programs already, and it restores all of them by itself.
            _ if self.is_of_deploy => error.to_string(),
            Aftermath::Untouched => format!("nothing has changed: {error}"),
            Aftermath::NoRollback(obstacle) => format!("{error}. There is no rollback: {obstacle}"),
            Aftermath::ServesAnyway => {
                format!("{error}. The new program serves anyway, because the old one has stopped")
            }
            Aftermath::WorkerStopped => {
                format!("{error}. The old worker had already stopped, so the last good release starts again")
            }
        };

        match &self.gap {
            Some(gap) => format!("{text}. {gap}"),
            None => text,
        }
    }
}

impl fmt::Display for RestartFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        if self.outcome() == DeployOutcome::RolledBack && !self.is_of_deploy {
            write!(f, "\n{FILES_ARE_NEW}")?;
        }

        match self.output.as_deref() {
            None => Ok(()),
            Some([]) => f.write_str("\nThe new program has printed nothing."),
            Some(lines) => write!(f, "\nThe output of the new program:\n  | {}", lines.join("\n  | ")),
        }
    }
}
