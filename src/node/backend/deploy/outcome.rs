//! The results and errors of a deploy's steps on the backend. This module does no I/O.

use std::fmt;

use scrimp_model::Failure;
use scrimp_model::name::ProgramName;
use scrimp_offer::offering::RoomError;
use scrimp_report::requests::StepReply;
use scrimp_supervisor::program::outcome::{RestartFailure, Restarted};

use crate::reload::Refusal;

/// Why a step of a deploy has failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::backend) enum DeployError {
    #[error("a deploy is in progress: try again when it has finished")]
    InProgress,
    #[error("the backend has started again in the meantime")]
    NotPrepared,
    #[error("the dry run is missing: use the command of this backend's version")]
    NoDryRun,
    #[error("the backend is shutting down")]
    Stopping,
    #[error("the command has exited")]
    Abandoned,
    #[error("program {0}: {1}")]
    Restart(ProgramName, Box<RestartFailure>),
    #[error(transparent)]
    NoRoom(#[from] RoomError),
    /// The errors of the last step, which goes on after a part has failed.
    #[error("{}", lines(.0))]
    Several(Vec<Self>),
    /// The site has failed a check of this backend or of a balancer.
    #[error(transparent)]
    Other(#[from] Failure),
}

impl DeployError {
    /// Returns the first line of the message. The others may be a program's output, which must not leave this machine.
    pub(super) fn first_line(&self) -> String {
        self.to_string().lines().next().unwrap_or_default().to_owned()
    }
}

impl From<Refusal> for DeployError {
    fn from(refusal: Refusal) -> Self {
        Self::Other(refusal.into_reason())
    }
}

impl From<DeployError> for Failure {
    fn from(error: DeployError) -> Self {
        error.to_string().into()
    }
}

/// One line of a step's output.
#[derive(Debug)]
pub(super) enum Note {
    Restarted(ProgramName, Restarted),
    /// A program that a rollback has restarted.
    Restored(ProgramName, Restarted),
    /// A balancer does not serve the old version again.
    Unconfirmed(Failure),
    /// A line from the smoke test, from applying the settings, or from the warnings of the balancers.
    Remark(String),
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Restarted(name, restarted) => write!(f, "program {name}: {restarted}"),
            Self::Restored(name, restarted) => write!(f, "rollback of program {name}: {restarted}"),
            Self::Unconfirmed(failure) => write!(f, "warning: after the rollback, {failure}"),
            Self::Remark(remark) => f.write_str(remark),
        }
    }
}

/// Returns the reply of a step whose output is `notes`.
pub(super) fn output(notes: &[Note]) -> StepReply {
    StepReply::Output(lines(notes))
}

/// Puts each of `items` on a line of its own.
pub(super) fn lines(items: &[impl ToString]) -> String {
    Vec::from_iter(items.iter().map(ToString::to_string)).join("\n")
}
