//! The requests that the admin API passes to other parts of the node. Each has a channel for its reply.

use std::fmt;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::alert::AlertId;
use scrimp_model::closed_id::ClosedId;
use scrimp_model::name::{AppName, NodeName, ProgramName, SiteName};
use tokio::sync::oneshot;

/// A request from the admin API to drain, undrain or restart what this node serves.
#[derive(Debug)]
pub struct BackendRequest {
    /// The requested change.
    pub action: BackendAction,
    /// For a drain or undrain of a balancer: which of its parts are affected.
    pub scope: Scope,
    /// The applications to drain or to offer again. Empty means all.
    pub apps: Vec<AppName>,
    /// For a restart: the program to restart. `None` means the node's only program.
    pub program: Option<ProgramName>,
    /// How long to wait for the change to take effect: for the balancers to confirm it, or for the applications to
    /// become ready.
    pub limit: Duration,
    /// For a restart: how long to monitor the responses of the new program, and roll it back if it is broken.
    pub watch: Option<Duration>,
    /// For an undrain: whether the database on this node may become the primary even though the current primary's
    /// machine is down (`--force`).
    pub is_forced: bool,
    /// Receives a sentence about the result.
    pub reply: BackendReply,
}

/// The parts of a balancer that a drain applies to. A backend has only applications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Drains everything: first moves the floating IP or DNS records away from the balancer, and then drains its own
    /// applications.
    All,
    /// `apps=web` or `for=restart`: only the balancer's applications.
    Apps,
    /// `for=failover`: only the balancer's floating address or DNS records.
    Failover,
}

/// Receives the result of a [`BackendRequest`].
pub type BackendReply = oneshot::Sender<Result<String, BackendError>>;

/// Why a [`BackendRequest`] did not succeed. The messages are for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// The change is not possible, or was rolled back.
    #[error("{0}")]
    Failed(String),
    /// The change was made, but had not taken effect by the deadline: for example, the applications were not drained or
    /// not ready yet.
    #[error("{0}")]
    Deadline(String),
}

/// The operation that a `BackendRequest` asks for. It is complete only when the balancers have confirmed the backend's
/// new state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendAction {
    /// `POST /v1/drain`: take the applications out of use until [`BackendAction::Undrain`].
    Drain,
    /// `POST /v1/drain?for=restart`: take the applications out of use for the duration of a restart.
    Pause,
    /// `POST /v1/undrain`: offer the applications again.
    Undrain,
    /// `POST /v1/undrain?for=restart`: end a [`BackendAction::Pause`], but not a [`BackendAction::Drain`].
    Resume,
    /// `POST /v1/restart`: replace a program of the backend by a new one.
    Restart,
}

/// A command that changes the list of removed backends.
#[derive(Debug)]
pub enum RemovalAction {
    /// `POST /v1/revoke`: revoke the credentials of all backends that have the given name, or revoke the reusable
    /// invitation with that name.
    Remove {
        /// The node name of the backends to remove, or the name of the reusable invitation to revoke.
        name: NodeName,
        /// Whether to add `name` to the list of removed backends even if the balancer has never seen a backend or
        /// invitation with that name.
        is_forced: bool,
    },
    /// `POST /v1/admit`: recover when the list of removed backends could not be loaded. Removes the backends with these
    /// names, and uses all other invited backends.
    Admit(Vec<NodeName>),
}

/// A request from the admin API to change the list of removed backends. Only a balancer can fulfil it.
#[derive(Debug)]
pub struct RemovalRequest {
    /// The requested change.
    pub action: RemovalAction,
    /// Receives the message for the user. It is an error if the removal was refused or is incomplete.
    pub reply: oneshot::Sender<Result<String, String>>,
}

/// A request of `scrimp open` to end protected routes whose application is gone. Only a balancer can fulfil it.
#[derive(Debug)]
pub struct OpenRequest {
    /// The routes to open.
    pub id: ClosedId,
    /// Receives the message for the user. It is an error if no such route is closed.
    pub reply: oneshot::Sender<Result<String, Failure>>,
}

/// A request of `scrimp alert --forget` to end an alert without a recovery. Only a balancer can fulfil it.
#[derive(Debug)]
pub struct ForgetRequest {
    /// The alert to end.
    pub id: AlertId,
    /// Receives the message for the user. It is an error if no such alert waits for its recovery.
    pub reply: oneshot::Sender<Result<String, String>>,
}

/// A request to take one step of a deploy. A balancer takes only [`DeployStep::Finish`].
#[derive(Debug)]
pub struct DeployRequest {
    /// The site to deploy.
    pub site: SiteName,
    /// The step of the deploy to take.
    pub step: DeployStep,
    /// See [`BackendRequest::limit`].
    pub limit: Duration,
    /// How long to monitor the new version, and roll it back if it is broken: see [`BackendRequest::watch`].
    pub watch: Option<Duration>,
    /// Receives the result.
    pub reply: oneshot::Sender<Result<StepReply, Failure>>,
}

/// The result of a step of a deploy. `Display` and `From` convert it to and from the field `message` of the admin API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepReply {
    /// [`DeployStep::Prepare`] has found that the backend already runs the site as it is to be deployed.
    Unchanged,
    /// The lines to print. May be empty.
    Output(String),
}

impl StepReply {
    /// The encoding of [`Self::Unchanged`]. Version 0.10.0 sends and expects this word, so it must never change.
    const UNCHANGED: &str = "unchanged";
}

impl fmt::Display for StepReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unchanged => Self::UNCHANGED,
            Self::Output(lines) => lines,
        })
    }
}

impl From<String> for StepReply {
    fn from(field: String) -> Self {
        if field == Self::UNCHANGED { Self::Unchanged } else { Self::Output(field) }
    }
}

/// A step of `POST /v1/deploy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeployStep {
    /// Checks the new version of the site, and opens the local ports through which it reaches internal applications
    /// (`[[use]]`).
    Prepare,
    /// Asks the balancers whether they would serve the new version, and records which pages of the old one work.
    DryRun,
    /// Runs the candidate (the new version of the site).
    Apply,
    /// Completes a deploy whose new version was saved: runs the version of the site that is on disk.
    Finish,
    /// Ends a deploy that has failed: runs the version of the site that ran before it.
    RollBack,
}

impl DeployStep {
    /// All steps, in their order.
    pub const ALL: [Self; 5] = [Self::Prepare, Self::DryRun, Self::Apply, Self::Finish, Self::RollBack];

    /// Returns this step's name, as used in the query parameter `step` of `POST /v1/deploy`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Prepare => "prepare",
            Self::DryRun => "dry-run",
            Self::Apply => "apply",
            Self::Finish => "finish",
            Self::RollBack => "rollback",
        }
    }
}
