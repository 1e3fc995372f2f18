//! The findings about backends that pass their health checks, but fail requests. The crate `scrimp-judge` makes them, and
//! the pools apply them.

mod split;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

pub use split::{SECTIONS_MAX, Split, SplitRequest};

use crate::name::{AppName, NodeName};
use crate::pool::EndpointKey;

/// The result of outlier detection. It is an input of the pools.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// The backends that should get no visitors.
    pub outliers: BTreeMap<EndpointKey, Outlier>,
    /// The splits in progress, by their suspects.
    pub splits: BTreeMap<EndpointKey, Arc<Split>>,
    /// The worst symptom of each application on each machine.
    pub symptoms: BTreeMap<(AppName, NodeName), Symptom>,
}

/// A backend that is worse than another one. The order is that of ejection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outlier {
    /// How broken it is.
    pub severity: Severity,
    /// When it was found.
    pub since: Instant,
    /// The evidence as a clause, such as `GET /cart answers 500`.
    pub reason: String,
}

/// How broken an [`Outlier`] is, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The backend fails its smoke test.
    SmokeTest,
    /// The backend fails other requests.
    Requests,
    /// The backend is slow, and is avoided until a page check has ended. The status does not list that.
    Unproven,
}

/// A harm to visitors that no ejection can end. An earlier variant explains the later ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// A page of the smoke test fails. The text is a clause that names it.
    SmokeTestFails(String),
    /// The backends are at their limit of `connections`.
    Full {
        /// The share of requests that found no room in the last 5 s.
        percent: u64,
        /// Whether a backend has `challenge`.
        has_challenge: bool,
    },
    /// The machine answers fewer than half of its requests.
    PilingUp {
        /// The share of requests that were answered in the last 5 s.
        percent: u64,
    },
    /// A page of the smoke test gets no answer.
    SmokeTestHangs(String),
    /// A path that has worked fails, or gets no answer.
    PageFails(String),
}
