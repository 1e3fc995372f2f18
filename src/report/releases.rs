//! What the admin API asks of a balancer's depot, and what the depot reports. This module does no I/O.
//!
//! The depot decides, and returns types. The admin API makes the sentences and the JSON from them.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;
use std::sync::Arc;

use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::rollout::{Outcome, Progress, Record, SiteStatus};
use tokio::sync::{mpsc, oneshot, watch};

/// The admin API's ends of the channels of a depot.
#[derive(Debug, Clone)]
pub struct DepotHandle {
    /// Receives the commands. The depot must serve several at once: an upload can take minutes.
    pub requests: mpsc::Sender<ReleaseRequest>,
    /// The releases of all sites.
    pub report: watch::Receiver<Arc<ReleasesReport>>,
}

/// A command for the depot. Once its input is read, it runs to its end, even if both receivers are gone.
#[derive(Debug)]
pub struct ReleaseRequest {
    /// What to do.
    pub action: ReleaseAction,
    /// Receives each step of a rollout. Use `try_send`, and ignore its error, so that a slow user delays nothing.
    pub progress: mpsc::Sender<Progress>,
    /// Receives the result. A `Failure` means that nothing has changed, as after an invalid signature or a full disk.
    /// It never has the value of a variable. The admin API adds the name of this balancer.
    pub reply: oneshot::Sender<Result<ReleaseReply, Failure>>,
}

/// The commands that concern releases.
#[derive(Debug)]
pub enum ReleaseAction {
    /// `POST /v1/publish`: executes a request of the deploy script.
    Publish(Upload),
    /// `POST /v1/rollback`: returns to a kept release.
    Rollback {
        /// The site.
        site: SiteName,
        /// The number of the release. `None` means the one that the current release has replaced.
        number: Option<u64>,
    },
}

/// The standard input of `scrimp publish`, for [`scrimp_release::signed::read_request`]. Nothing in it is verified.
///
/// A read blocks, so it needs a thread outside of the runtime's workers, as from `spawn_blocking`. It fails if the
/// sender is gone, or has been silent for too long.
pub struct Upload(pub Box<dyn Read + Send>);

impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Upload(..)")
    }
}

/// The result of a command that the depot has understood.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReleaseReply {
    /// The text of [`scrimp_release::signed::reply`], for the first call of the deploy script.
    Asked(String),
    /// The command has failed at a point where it may have changed something.
    Unfinished(Failure),
    /// A deploy, a deletion or a rollback has ended. A first call that is refused also ends so.
    Ended {
        /// The site.
        site: SiteName,
        /// How the command has ended.
        outcome: Outcome,
        /// The names in which the deployer's `SITE.env` differs from the cluster's variables, if those have stayed.
        differing_variables: Vec<String>,
    },
    /// A new list of deployers is in force on this balancer.
    Deployers {
        /// The number of the list.
        number: usize,
        /// Its deployers, for display.
        deployers: Vec<String>,
        /// Why a running balancer or a seed store does not have the list yet.
        unshared: Option<Failure>,
    },
}

/// The releases that a balancer knows. The read-only socket shows all of it, so it has no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReleasesReport {
    /// Each site that has a record or a running rollout.
    pub sites: BTreeMap<SiteName, SiteReleases>,
    /// The depot's own problems, such as a parcel that it cannot recover. Those of machines follow from `sites`.
    pub failures: Vec<Failure>,
}

/// The releases of one site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteReleases {
    /// The kept releases, and which is current. `None` during the site's first deploy.
    pub record: Option<Record>,
    /// What each machine runs, and the rollout. It comes from [`scrimp_release::rollout::Balancer::status`].
    pub status: SiteStatus,
}
