//! Deploys: what a backend tells the cluster about `scrimp restart`, and what the balancers answer.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::backend::ClientSet;
use crate::name::{APP_NAME_BYTES_MAX, AppName, Port, ProgramName, Release};

/// Maximum number of applications that a deploy watches or names. With more, a record might not fit into a datagram.
pub const DEPLOY_APPS_MAX: usize = 8;
/// Length of a new program's trial without `--watch`. A balancer needs up to 3 s to find that it cannot connect to it.
pub const TRIAL: Duration = Duration::from_secs(4);
/// Maximum number of workers that a node names as failing.
const WORKERS_MAX: usize = 4;

/// The deploys of one node, and its workers that do not stay up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploys {
    /// The applications whose traffic the balancers must report. Empty except during `scrimp restart --watch`.
    pub watched: Vec<Takeover>,
    /// The last deploy that has ended.
    pub last: Option<Deploy>,
    /// The workers that keep exiting. They have no application through which a balancer could notice that.
    pub failing_workers: Vec<ProgramName>,
}

impl Deploys {
    /// Whether at most [`DEPLOY_APPS_MAX`] applications are watched, and at most as many names are listed.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let names = self.failing_workers.len() + self.last.as_ref().map_or(0, |last| last.apps.len());
        self.watched.len() <= DEPLOY_APPS_MAX && names <= DEPLOY_APPS_MAX
    }

    /// Leaves out the names that do not fit into a datagram.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        self.failing_workers.truncate(WORKERS_MAX);
        if let Some(last) = &mut self.last {
            last.apps.truncate(DEPLOY_APPS_MAX - self.failing_workers.len());
            let names =
                last.apps.iter().map(AppName::as_str).chain(self.failing_workers.iter().map(ProgramName::as_str));
            // A release takes less room than the longest name.
            let has_room = names.map(str::len).sum::<usize>() <= (DEPLOY_APPS_MAX - 1) * APP_NAME_BYTES_MAX;
            last.release.take_if(|_| !has_room);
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

/// The traffic that one balancer has sent to the two programs of a [`Takeover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverTraffic {
    /// The port of the new program.
    pub port: Port,
    /// The last requests of the old program.
    pub old: RequestCounts,
    /// The number of requests that the new program got.
    pub begun: u64,
    /// The requests that the new program has served, and as errors those that only the old one has served.
    pub new: RequestCounts,
    /// The failures of the new program that the old one did not get.
    pub uncompared: Uncompared,
    /// The number of further regressions if the clients that have waited for 2 s gave up now.
    pub waiting: u8,
    /// Whether the new program is an outlier among the backends of its application, and the old one was not.
    pub is_outlier: bool,
}

/// The clients with failed requests that have no comparison: such a request was not repeated, or its client gave up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uncompared {
    once: ClientSet,
    twice: ClientSet,
}

impl Uncompared {
    /// The number of clients from which their failures count, so that no stranger undoes a deploy.
    const CLIENTS_MIN: u32 = 3;

    /// Counts a failure of `client`.
    pub fn add(&mut self, client: IpAddr) {
        *self = self.and(Self::of(ClientSet::of(client)));
    }

    /// Returns one failure for each of `clients`.
    pub(crate) fn of(clients: ClientSet) -> Self {
        Self { once: clients, twice: ClientSet::default() }
    }

    /// Adds the failures at another balancer.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let both = ClientSet(self.once.0 & other.once.0);
        Self { once: self.once | other.once, twice: self.twice | other.twice | both }
    }

    /// Returns how many failures count as regressions: at most two for each client.
    #[must_use]
    pub fn regressions(self) -> u64 {
        if self.once.count() < Self::CLIENTS_MIN { 0 } else { (self.once.count() + self.twice.count()).into() }
    }
}

/// Numbers of requests. For TCP and UDP, connections and flows count as requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// The requests, with those that have failed.
    pub requests: u64,
    /// The responses with a status of 500 or more, and the connections that failed.
    pub errors: u64,
}

impl std::iter::Sum for RequestCounts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, more| Self {
            requests: sum.requests.saturating_add(more.requests),
            errors: sum.errors.saturating_add(more.errors),
        })
    }
}
