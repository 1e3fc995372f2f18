//! Deploys: what a backend tells the cluster about `scrimp restart`, and what the balancers answer.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::alert::Line;
use crate::backend::Section;
use crate::name::{APP_NAME_BYTES_MAX, AppName, Port, Release};

/// Maximum number of applications that a deploy watches or names. With more, a record might not fit into a datagram.
pub const DEPLOY_APPS_MAX: usize = 8;
/// Maximum number of sections in a [`TrafficReport`], for the same reason.
pub const REPORTED_SECTIONS_MAX: usize = 8;
/// Length of a new program's trial without `--watch`. A balancer needs up to 3 s to find that it cannot connect to it.
pub const TRIAL: Duration = Duration::from_secs(4);
/// Maximum length of the reason for a failed deploy.
const REASON_BYTES_MAX: usize = 240;

/// The deploys of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploys {
    /// The applications whose traffic the balancers must report. Empty except during `scrimp restart --watch`.
    pub watched: Vec<Takeover>,
    /// The last deploy that has ended.
    #[serde(with = "crate::wire::part")]
    pub last: Option<Deploy>,
    /// Whether a floating address does not answer this node, although its holder does.
    pub misses_floating: bool,
}

impl Deploys {
    /// Whether at most [`DEPLOY_APPS_MAX`] applications are watched, and at most as many names are listed.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let names = self.last.as_ref().map_or(0, |last| last.apps.len());
        self.watched.len() <= DEPLOY_APPS_MAX && names <= DEPLOY_APPS_MAX
    }

    /// Leaves out the details that do not fit into a datagram.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        let Some(last) = &mut self.last else { return self };

        // A release is shorter than the longest name, so reserving the space of one name is enough for it.
        let budget = (DEPLOY_APPS_MAX - 1) * APP_NAME_BYTES_MAX;
        let name_bytes: usize = last.apps.iter().map(|app| app.as_str().len()).sum();
        if name_bytes > budget {
            last.release = None;
        }
        if name_bytes + REASON_BYTES_MAX > budget {
            last.reason = None;
        }

        self
    }
}

/// The two ports of an application that a new program takes over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The port of the old program.
    pub old: Port,
    /// The port of the new program.
    pub new: Port,
    /// `--deadline`: the new program is broken if a page is worse for this many seconds.
    pub deadline_seconds: u16,
}

/// A deploy that has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    /// Counts the deploys of this run of the node.
    pub number: u32,
    /// The applications of the program. A worker has its own name here.
    pub apps: Vec<AppName>,
    /// How it has ended.
    pub outcome: DeployOutcome,
    /// The release of the new program.
    pub release: Option<Release>,
    /// The only evidence for a watched deploy that has succeeded without a judged request.
    pub only_check: Option<OnlyCheck>,
    /// Why it has not succeeded. Only balancers learn this.
    pub reason: Option<Line<REASON_BYTES_MAX>>,
}

/// The best check of a new program that got no request. Gossip encodes the position in this list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnlyCheck {
    /// The program has passed a smoke test.
    SmokeTest,
    /// The program has no smoke test, or fails it like the old one.
    HealthCheck,
}

impl OnlyCheck {
    /// Returns the remark for messages and events.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SmokeTest => "checked only by the smoke test",
            Self::HealthCheck => "checked only by the health check",
        }
    }
}

/// How a deploy has ended.
// Gossip encodes the position in this list.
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

/// The answer of one balancer to [`Deploys::watched`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrafficReport {
    /// The balancer knows of no watch.
    #[default]
    None,
    /// The balancer is in generate mode, so it sees no requests.
    Unseen,
    /// The traffic of each watched application.
    Counted(Vec<TakeoverTraffic>),
}

/// One balancer's report about the two programs of a [`Takeover`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverTraffic {
    /// The port of the new program.
    pub port: Port,
    /// Grows with each report. Datagrams may arrive out of order.
    pub sequence: u32,
    /// The number of requests that the new program got.
    pub requests: u32,
    /// The new program's score in all sections of its split.
    pub score: i16,
    /// The state of the page checks.
    pub check: CheckState,
    /// The sections with incidents, the worst first.
    pub sections: Vec<(Section, SectionCounts)>,
}

/// The state of the page checks of a new program, the best first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckState {
    /// No check can undo the deploy.
    Normal,
    /// A check runs, or is about to.
    Checked,
    /// A check has found it worse. It goes on when the old program gets the visitors.
    Avoided,
    /// A check has proved it broken. The text is like `GET /cart answers 500`.
    Broken(Line<200>),
}

/// The incidents of one section during a watch. The counts stop at 65,535.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SectionCounts {
    /// The new program's score in the split.
    pub score: i16,
    /// The requests that the new program has failed.
    pub failed: u16,
    /// The requests that it has answered late or never.
    pub late: u16,
    /// The requests that it has answered with 404, and that the old program has served.
    pub missing: u16,
    /// The requests that the old program has failed.
    pub old_failed: u16,
    /// The requests that it has answered late or never.
    pub old_late: u16,
}
