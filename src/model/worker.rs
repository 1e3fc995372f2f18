//! Workers: the programs of a backend that have no application. Their node offers them, so that balancers miss them.

use serde::{Deserialize, Serialize};

use crate::member::{Member, MemberState, Reach, Roster};
use crate::name::{NodeName, ProgramName, Release, SiteName};
use crate::pass::Origin;

/// Maximum number of workers of a node. It has at most 16 programs, and a deploy may replace all of them.
pub const WORKERS_MAX: usize = 32;

/// A worker, as its node offers it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// The name of the program.
    pub name: ProgramName,
    /// Its site. `None` in the main file.
    pub site: Option<SiteName>,
    /// The release of its last start.
    pub release: Option<Release>,
    /// Whether it keeps exiting, or cannot start.
    pub is_failing: bool,
}

/// The state of a worker on one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerState {
    /// The worker runs, or is about to start again.
    Running,
    /// See [`Worker::is_failing`].
    Failing,
    /// Its node has vanished.
    Down,
    /// Its node has stopped.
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
    /// The worker.
    pub worker: &'a Worker,
    /// The name of its node.
    pub node: &'a NodeName,
    /// Its state.
    pub state: WorkerState,
    member: &'a Member,
}

impl WorkerInstance<'_> {
    /// Whether its node runs.
    #[must_use]
    pub fn is_present(&self) -> bool {
        matches!(self.state, WorkerState::Running | WorkerState::Failing)
    }

    /// Whether it can do the work of `other`. The name is not enough: a backend of another site could hide an outage.
    #[must_use]
    pub fn can_replace(&self, other: &Self) -> bool {
        let [own, theirs] =
            [self, other].map(|one| one.member.pass.as_ref().filter(|pass| pass.origin != Origin::ClusterKey));
        self.is_present()
            && self.worker.name == other.worker.name
            && self.worker.site.as_ref().zip(other.worker.site.as_ref()).is_none_or(|(own, theirs)| own == theirs)
            && own.zip(theirs).is_none_or(|(own, theirs)| own.rights.overlaps(&theirs.rights))
    }
}

impl Roster {
    /// Returns the workers of the last run of each node, sorted by their names.
    #[must_use]
    pub fn workers(&self) -> Vec<WorkerInstance<'_>> {
        let mut workers = Vec::new();
        for member in self.last_runs() {
            let (Some(node), Some(offer)) = (&member.name, &member.offer) else { continue };
            for worker in &offer.workers {
                let state = match member.state {
                    MemberState::Left => WorkerState::Left,
                    MemberState::Down if member.reach != Reach::Answers => WorkerState::Down,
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
