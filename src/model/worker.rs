//! Workers: the programs of a backend that have no application. Their node lists them in its offer, so that balancers
//! notice when one is missing.

use serde::{Deserialize, Serialize};

use crate::member::{Member, MemberState, Reach, Roster};
use crate::name::{NodeName, ProgramName, Release, SiteName};
use crate::share::KeyOwner;

/// Maximum number of workers in a node's offer. A node has at most 64 programs, and during a deploy the old and the new
/// ones may all exist.
pub const WORKERS_MAX: usize = 128;

/// Maximum number of a node's workers that a balancer of scrimp 0.10 reads.
pub const OLD_WORKERS_MAX: usize = 32;

/// What a program is for. That decides how it is stopped, replaced and monitored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgramKind {
    /// A server has applications, which drain before it stops.
    Server,
    /// A worker runs jobs in the background, and may finish the current one before it stops.
    Worker,
}

/// A background program that serves no application, such as a queue consumer, as its node lists it in its offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// The name of the program.
    pub name: ProgramName,
    /// The site that the worker belongs to. `None` if it is in the main configuration file.
    pub site: Option<SiteName>,
    /// The release with which the worker was last started.
    pub release: Option<Release>,
    /// Whether the worker keeps exiting, or cannot start.
    pub is_failing: bool,
}

/// The state of a worker on one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerState {
    /// The worker runs, or is about to start again.
    Running,
    /// See [`Worker::is_failing`].
    Failing,
    /// The worker's node is down without having left the cluster.
    Down,
    /// The worker's node has left the cluster by a regular shutdown.
    Left,
}

impl WorkerState {
    /// Returns the name used in tables and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Failing => "failing",
            Self::Down => "down",
            Self::Left => "left",
        }
    }
}

/// A worker on one machine.
#[derive(Debug, Clone, Copy)]
pub struct WorkerInstance<'a> {
    /// The worker as its machine has offered it.
    pub worker: &'a Worker,
    /// The name of the worker's node.
    pub node: &'a NodeName,
    /// The worker's state on that node.
    pub state: WorkerState,
    /// The worker's node, as the roster has it.
    pub member: &'a Member,
}

impl WorkerInstance<'_> {
    /// Returns the share of the worker's node.
    #[must_use]
    pub fn key(&self) -> KeyOwner {
        KeyOwner::of(self.member)
    }

    /// Whether the worker's node is running.
    #[must_use]
    pub fn is_present(&self) -> bool {
        matches!(self.state, WorkerState::Running | WorkerState::Failing)
    }
}

impl Roster {
    /// Returns the workers (background programs) of all nodes, sorted by name. If a node has restarted, only its
    /// current or latest process is considered.
    #[must_use]
    pub fn workers(&self) -> Vec<WorkerInstance<'_>> {
        let mut workers = Vec::new();
        for member in self.last_runs() {
            let (Some(node), Some(offer)) = (&member.name, &member.offer) else { continue };
            for worker in &offer.workers {
                let state = match member.state {
                    MemberState::Left => WorkerState::Left,
                    MemberState::Down if member.reach != Reach::Responds => WorkerState::Down,
                    _ if worker.is_failing => WorkerState::Failing,
                    _ => WorkerState::Running,
                };
                workers.push(WorkerInstance { worker, node, state, member });
            }
        }

        workers.sort_by_key(|instance| (&instance.worker.name, instance.node));
        workers
    }
}
