//! Deploys: what a backend tells the cluster about `scrimp restart`.

use serde::{Deserialize, Serialize};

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
