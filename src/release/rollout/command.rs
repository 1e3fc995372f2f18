//! What a user asks of a balancer, and the results. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use scrimp_model::name::{NodeName, SiteName};
use serde::{Deserialize, Serialize};

use super::message::{Fault, Installed, Text};
use super::record::{Code, Release};
use crate::digest::Digest;
use crate::selector::Identity;

/// A change of a site's current release.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "most commands are deploys")]
pub enum Command {
    /// Makes a new release, unless the current one has the same code and variables.
    Deploy(Deploy),
    /// Returns to the kept release with this number, or to the one that the current release has replaced.
    Rollback(Option<u64>),
    /// Removes the site from all machines, on the authority of this parcel.
    Delete(Digest),
}

/// The parts of a new release. It takes the others from the release that is current when its turn comes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deploy {
    /// The new code. Without one, no migration runs.
    pub code: Option<Code>,
    /// The variables.
    pub variables: Variables,
    /// How long the first machine watches the release, if not as long as by default.
    pub watch: Option<Duration>,
    /// The time in seconds since 1970, for display.
    pub time: u64,
    /// The deployer, for display.
    pub deployer: String,
    /// The fingerprint of the signer of each parcel above.
    pub signers: BTreeMap<Digest, String>,
}

/// Which variables a deploy uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variables {
    /// Those of the current release.
    Keep,
    /// This parcel if the site has no release yet, and otherwise those of the current release.
    Initial(Digest),
    /// This parcel.
    Replace(Digest),
}

impl Command {
    /// Returns the parcels that came with the command.
    pub(super) fn parcels(&self) -> [Option<Digest>; 2] {
        match self {
            Self::Deploy(Deploy { code, variables, .. }) => {
                let variables = match *variables {
                    Variables::Keep => None,
                    Variables::Initial(digest) | Variables::Replace(digest) => Some(digest),
                };
                [code.as_ref().map(|code| code.digest), variables]
            }
            Self::Rollback(_) => [None, None],
            Self::Delete(deletion) => [Some(*deletion), None],
        }
    }
}

/// A machine, as its pass proves it. One that chooses the name of another is still a different machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The name of its node.
    pub name: NodeName,
    /// The name by which `machines` knows it.
    pub identity: Identity,
}

impl Machine {
    fn sort_key(&self) -> (&NodeName, bool, &NodeName) {
        let (Identity::Named(known_as) | Identity::Invited(known_as)) = &self.identity;
        (&self.name, matches!(self.identity, Identity::Invited(_)), known_as)
    }
}

/// All versions must have this order, because rollouts take their leases in it.
impl Ord for Machine {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for Machine {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// What a rollout is doing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Progress {
    /// Another rollout of the site is running.
    Queued,
    /// It waits for the machines to respond, or for a parcel that this balancer lacks.
    Starting,
    /// The balancers and the seed stores get a copy.
    Copying,
    /// The machines fetch, verify, unpack, prepare and check the release.
    Staging,
    /// The first machine activates the release.
    Trying {
        /// That machine.
        machine: Machine,
        /// Whether it runs the migration.
        migrate: bool,
    },
    /// The other machines activate it.
    Spreading {
        /// The number of machines that serve it.
        done: usize,
        /// The number of machines that take part.
        total: usize,
    },
    /// The change is current, and the machines confirm that.
    Confirming,
    /// The rollout has failed, and the machines return.
    Returning,
    /// A machine's job has printed something. This is no step, so a status never has it.
    Output {
        /// The machine.
        machine: Machine,
        /// The new lines.
        lines: Vec<Text>,
    },
}

/// The end of a command. Only [`Done`](Self::Done) is status 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The change is current. Each running machine has followed it or has a reason not to, and at least one serves the
    /// release, if there is one. No machine that has failed has another release in rotation.
    Done(Summary),
    /// The change was committed, but a running machine has not confirmed it in time, none serves it, or another has
    /// replaced it. It is not undone.
    Unconfirmed(Summary),
    /// Nothing has changed on any machine.
    Refused(Refusal),
    /// The change will never be current, and the machines return to the release that is.
    Failed {
        /// The first reason.
        cause: Cause,
        /// The machines that were told to activate the release, and are not known to be back.
        not_back: Vec<MachineStatus>,
    },
}

/// A committed change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The release, or `None` after a deletion.
    pub release: Option<Box<Release>>,
    /// The names of all variables that the command has changed.
    pub changed_variables: Vec<String>,
    /// The machines that should run the site, or still do.
    pub machines: Vec<MachineStatus>,
    /// Whether the running balancers and the seed stores have the new record.
    pub is_shared: bool,
    /// Whether the record of another rollout has replaced it already.
    pub is_superseded: bool,
    /// Whether the command is a deploy of what was current already.
    pub is_unchanged: bool,
}

/// Why a command has not begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Refusal {
    /// The command needs a current release, and the site has none.
    NoRelease,
    /// The release with this number is not kept. Without a number, the current release is the first.
    NotKept(Option<u64>),
    /// No running machine matches `machines` and can take the release.
    NoMachine,
    /// The version of scrimp on this machine takes no releases.
    TooOld(Machine),
    /// This machine has no deployers.
    NoDeployers(Machine),
    /// This machine is a balancer's, and root has not let it run releases.
    NoBackend(Machine),
    /// The key of this machine does not permit the site's domains or internal applications.
    Forbidden(Machine),
    /// This machine is running, but its applier does not respond.
    Silent(Machine),
    /// The change would harm another site.
    Conflict(Conflict),
    /// This parcel of a kept release could not be recovered.
    ParcelMissing(Digest),
    /// The command needs a part of the release with this number, whose signer is no longer a deployer.
    Revoked(u64),
    /// Too many commands are waiting, or this one has waited for too long.
    Busy,
    /// The cluster has too many sites.
    TooManySites,
    /// The site's generation cannot grow. Only a stolen cluster key can cause that, and replacing the key ends it.
    GenerationExhausted,
}

/// How a change would harm another site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Conflict {
    /// Another site has one of the routes.
    Route {
        /// The route, for display.
        route: String,
        /// That site.
        site: SiteName,
    },
    /// The site would leave the machine of a database that is in use.
    Database {
        /// The name of its application.
        application: String,
        /// That machine.
        machine: Machine,
    },
}

/// Why a rollout has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// A balancer or a store could not keep a copy. Without a text, it took too long.
    Copy(Option<Text>),
    /// This machine cannot run the release.
    Fault(Machine, Fault),
    /// This machine went down, restarted, or lost contact.
    Interrupted(Machine),
    /// This machine took too long.
    Timeout(Machine),
    /// Another rollout has changed the site, which a partition had hidden.
    Superseded,
    /// A signer of the release has been removed from the deployers meanwhile.
    Revoked,
}

/// The state of a site on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineStatus {
    /// The machine.
    pub machine: Machine,
    /// What it runs, if it has a session.
    pub installed: Option<Installed>,
    /// How that relates to the current release.
    pub standing: Standing,
}

/// Whether a machine follows the record of a site, or why not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Standing {
    /// It serves the current release.
    Serves,
    /// It is on its way, or takes part in a rollout.
    Changing,
    /// It is running, but its applier has no session.
    Silent,
    /// It is down, and follows later.
    Down,
    /// It cannot follow, and retries. That is a problem with an alert.
    Failed(Fault),
    /// It should no longer run the site, but cannot remove it, and retries. That is a problem with an alert.
    NotRemoved(Fault),
    /// A user has run `scrimp delete` there. The next deploy ends that.
    Stopped,
    /// It is named exactly, and gets its first release from the next deploy.
    AwaitsDeploy,
    /// Its key does not permit the site.
    Forbidden,
    /// Its version of scrimp takes no releases.
    TooOld,
    /// It has no deployers.
    NoDeployers,
    /// It is a balancer's, and root has not let it run releases.
    NoBackend,
}
