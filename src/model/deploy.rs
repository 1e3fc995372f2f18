//! Deploys: what a backend reports to the cluster about `scrimp restart`, and what the balancers reply.

use std::iter::Sum;
use std::ops::Add;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::alert::Line;
use crate::name::{APP_NAME_BYTES_MAX, AppName, Port, Release};
use crate::section::Section;

/// Maximum number of applications that a node lists in gossip for a running deploy, and likewise for its last finished
/// deploy. With more, its member record might not fit into a datagram.
pub const DEPLOY_APPS_MAX: usize = 8;

/// Maximum number of sections (pairs of HTTP method and first path segment) with their own counts in a
/// [`TrafficReport`], so that it fits into a datagram.
pub const REPORTED_SECTIONS_MAX: usize = 8;

/// How long a deploy monitors the new program, and can still roll it back, if `--watch` is not given. It must exceed
/// the 3 s that a balancer may need to find that it cannot connect to the program.
pub const TRIAL: Duration = Duration::from_secs(4);

/// Maximum of [`Takeover::deadline_seconds`], about 4.5 h. It is the largest number that takes two bytes on the wire,
/// which lets the member record fit into a datagram.
pub const TAKEOVER_DEADLINE_MAX: u16 = 16_383;

/// Maximum length in bytes of [`Deploy::details`].
const DETAILS_BYTES_MAX: usize = 240;

/// The deploys of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploys {
    /// The applications being deployed, for which the balancers must compare the responses of the old and the new
    /// program. Empty except during `scrimp restart --watch`.
    pub watched: Vec<Takeover>,
    /// The last deploy that has finished.
    #[serde(with = "crate::wire::part")]
    pub last: Option<Deploy>,
    /// Whether this node cannot reach a floating IP address, although it reaches the balancer that holds it at that
    /// balancer's own address.
    pub misses_floating: bool,
}

impl Deploys {
    /// Whether the running deploy and the last finished deploy each list at most [`DEPLOY_APPS_MAX`] applications.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let names = self.last.as_ref().map_or(0, |last| last.apps.len());
        self.watched.len() <= DEPLOY_APPS_MAX && names <= DEPLOY_APPS_MAX
    }

    /// Drops the release name or the details of the last deploy, if the node's member record might otherwise not fit
    /// into a gossip datagram.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        let Some(last) = &mut self.last else { return self };

        // The member record has room for `DEPLOY_APPS_MAX` application names of maximum length. Set one name's worth
        // aside for the release name, which is always shorter.
        let budget = (DEPLOY_APPS_MAX - 1) * APP_NAME_BYTES_MAX;
        let name_bytes: usize = last.apps.iter().map(|app| app.as_str().len()).sum();
        if name_bytes > budget {
            last.release = None;
        }
        if name_bytes + DETAILS_BYTES_MAX > budget {
            last.details = None;
        }

        self
    }
}

/// An application during a deploy, while its old and its new program run side by side on two ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The port of the old program.
    pub old: Port,
    /// The port of the new program.
    pub new: Port,
    /// The value of `--deadline`. The new program counts as broken if it keeps serving a page worse than the old
    /// program for this many seconds.
    pub deadline_seconds: u16,
    /// Whether GETs go to the old program, because a page check of some balancer suspects the new one. All balancers
    /// must do so together. Otherwise the check would compare an idle old program with a new one that is still loaded.
    pub diverts_gets: bool,
}

/// A deploy that has finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    /// The sequence number of the deploy since the node started.
    pub number: u32,
    /// The applications of the program. For a worker, which has none, this is the worker's own name.
    pub apps: Vec<AppName>,
    /// How the deploy has finished.
    pub outcome: DeployOutcome,
    /// The release of the new program.
    pub release: Option<Release>,
    /// Set if a watched deploy has succeeded without any real request to judge it by. It says which check the program
    /// has passed instead.
    pub only_check: Option<OnlyCheck>,
    /// Why the deploy has not succeeded, or else the summary of its watch. Only balancers receive this.
    pub details: Option<Line<DETAILS_BYTES_MAX>>,
}

/// The strongest check that a new program has passed, if it got no real request.
// Gossip encodes a variant by its index, so never reorder them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnlyCheck {
    /// The program has passed a smoke test.
    SmokeTest,
    /// The program has passed only its health check: it has no smoke test, or fails it just as the old program does.
    HealthCheck,
}

impl OnlyCheck {
    /// Returns a phrase for messages and events that says how the deploy was checked.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SmokeTest => "checked only by the smoke test",
            Self::HealthCheck => "checked only by the health check",
        }
    }
}

/// How a deploy has finished.
// Gossip encodes a variant by its index, so never reorder them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeployOutcome {
    /// The new program serves.
    Succeeded,
    /// The new program got requests, and then the old one took over again.
    RolledBack,
    /// The new program did not start, or it failed and the old one could not take over again.
    Failed,
}

/// One balancer's report to a deploying backend about the requests to the applications in [`Deploys::watched`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrafficReport {
    /// The balancer knows of no deploy whose traffic it should report.
    #[default]
    None,
    /// The balancer is in generate mode, so it sees no requests.
    Unseen,
    /// The request statistics of each application that is being deployed.
    Counted(Vec<TakeoverTraffic>),
}

/// One balancer's statistics about the new program of an application that is being deployed (a [`Takeover`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverTraffic {
    /// The port of the new program.
    pub port: Port,
    /// Increases with each report, so that the receiver can detect datagrams that arrive out of order.
    pub sequence: u32,
    /// The number of requests that the new program got.
    pub requests: u32,
    /// The number of the new program's responses with a 4xx status.
    pub client_errors: u32,
    /// The counts of all sections together, including those for which `sections` has no room.
    pub total: FaultCounts,
    /// The result so far of requesting failed or slow pages from both the old and the new program to compare them.
    pub check: CheckState,
    /// The counts for each section (method and first path segment) that had failed or slow requests, the worst first.
    pub sections: Vec<(Section, FaultCounts)>,
}

/// The result so far of a deploy's page checks, in which a balancer requests a failed or slow page from both the old
/// and the new program. The variants are ordered from best to worst.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckState {
    /// No page check (a comparison of one page on the old and the new program) is in progress that could roll back the
    /// deploy.
    Normal,
    /// A page check is running, or is about to start: the balancer requests a failed or slow page from both programs to
    /// compare them.
    Checked,
    /// The new program has served a checked page worse than the old one. The comparison continues while the old program
    /// gets the visitors' GETs.
    Avoided,
    /// A page check has proved that the new program is broken. The string is like `GET /cart returns 500`.
    Broken(Line<200>),
}

/// Counts the requests that went wrong at a new program while its deploy is watched. The counts saturate at 65,535.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FaultCounts {
    /// The requests that the new program has failed.
    pub failed: u16,
    /// The requests that failed or got 404 at the new program, and that the old program has then served.
    pub served_by_old: u16,
    /// The requests to which the new program has responded late or never.
    pub late: u16,
}

impl Add for FaultCounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            failed: self.failed.saturating_add(other.failed),
            served_by_old: self.served_by_old.saturating_add(other.served_by_old),
            late: self.late.saturating_add(other.late),
        }
    }
}

impl Sum for FaultCounts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), Add::add)
    }
}
