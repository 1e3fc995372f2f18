//! The findings about backends that pass their health checks, but fail requests. The crate `scrimp-judge` produces
//! them, and the pools apply them.

mod split;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::alert::PageName;
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::section::Section;
pub use split::{Split, SplitRequest};

use crate::pool::EndpointKey;

/// The result of outlier detection. It is an input of the pools.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// The backends that should get no visitors.
    pub outliers: BTreeMap<EndpointKey, Outlier>,
    /// The A/B tests in progress, each of which compares a backend suspected of failing with a reference backend. Keyed
    /// by the suspected backend.
    pub splits: BTreeMap<EndpointKey, Arc<Split>>,
    /// For each application on each machine, the worst problem that ejecting a backend cannot fix, such as an overload.
    pub symptoms: BTreeMap<(AppName, NodeName), Symptom>,
}

/// A backend that does worse than another one of its pool. Outliers sort in the order in which they are ejected.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outlier {
    /// How broken the backend is.
    pub severity: Severity,
    /// When the backend was found to be an outlier.
    pub since: Instant,
    /// The evidence as a clause, such as `GET /cart returns 500`.
    pub reason: String,
    /// The section in which the backend fails. `None` if it is not known.
    pub section: Option<Section>,
}

/// How broken an [`Outlier`] is, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The backend fails its smoke test.
    SmokeTest,
    /// The backend fails other requests.
    Requests,
    /// The backend is slow, and is avoided until scrimp's test requests have compared it with another backend. `scrimp
    /// status` does not list this as a problem.
    Unproven,
}

/// A problem for visitors that ejecting a backend cannot fix. The variants are ordered from cause to effect: an earlier
/// one can explain the later ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// A page of the smoke test fails. The string is a clause that describes the page and its failure.
    SmokeTestFails(String),
    /// The backends are at their limit of `connections`.
    Full {
        /// The percentage of requests in the last 5 s that found all backends at their limit.
        percent: u64,
        /// Whether a backend has enabled the setting `challenge`, which gives clients without scrimp's visitor cookie a
        /// lower priority in the queue.
        has_challenge: bool,
    },
    /// The machine responds to fewer than half of its requests.
    PilingUp {
        /// The percentage of requests in the last 5 s that got a response.
        percent: u64,
    },
    /// A page of the smoke test gets no response.
    SmokeTestHangs(String),
    /// A path that used to work fails, or gets no response. Holds the description, and the page if it has a name.
    PageFails(String, Option<PageName>),
}
