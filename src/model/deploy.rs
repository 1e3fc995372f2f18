//! Deploys: what a backend tells the cluster about `scrimp restart`, and what the balancers answer.

use serde::{Deserialize, Serialize};

use crate::name::{AppName, Port};

/// Maximum number of applications that a deploy watches or names. With more, a record might not fit into a datagram.
pub const DEPLOY_APPS_MAX: usize = 8;

/// The deploys of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploys {
    /// The applications whose traffic the balancers must report. Empty except during `scrimp restart --watch`.
    pub watched: Vec<Takeover>,
    /// The last deploy that has ended.
    pub last: Option<Deploy>,
}

impl Deploys {
    /// Whether no list is longer than [`DEPLOY_APPS_MAX`].
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        self.watched.len() <= DEPLOY_APPS_MAX && self.last.iter().all(|last| last.apps.len() <= DEPLOY_APPS_MAX)
    }
}

/// The two ports of an application that a new program takes over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The port of the old program.
    pub old: Port,
    /// The port of the new program.
    pub new: Port,
}

/// A deploy that has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    /// Counts the deploys of this run of the node.
    pub number: u32,
    /// The applications of the program.
    pub apps: Vec<AppName>,
    /// How it has ended.
    pub outcome: DeployOutcome,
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

/// The traffic that one balancer has sent to the two programs of a [`Takeover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverTraffic {
    /// The port of the new program.
    pub port: Port,
    /// The last requests of the old program.
    pub old: RequestCounts,
    /// All requests of the new program.
    pub new: RequestCounts,
    /// Whether the new program is an outlier among the backends of its application, and the old one was not.
    pub is_outlier: bool,
}

/// Numbers of requests. For TCP and UDP, connections and flows count as requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// The requests that have begun.
    pub requests: u64,
    /// The HTTP responses, with any status.
    pub responses: u64,
    /// The responses with a status of 500 or more, and the connections that failed.
    pub errors: u64,
}

impl std::iter::Sum for RequestCounts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, more| Self {
            requests: sum.requests.saturating_add(more.requests),
            responses: sum.responses.saturating_add(more.responses),
            errors: sum.errors.saturating_add(more.errors),
        })
    }
}
