//! The JSON about the releases of the cluster's sites. It has the names of variables, and never a value.

use scrimp_sys::time::Time;
use serde::{Deserialize, Serialize};

/// The response to `GET /v1/releases`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasesView {
    /// The sites by name. A deleted one is left out once no machine has it.
    pub sites: Vec<SiteView>,
}

/// The releases of one site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteView {
    /// The site's name.
    pub name: String,
    /// The number of the current release. `None` during the first deploy, and after a deletion.
    pub current: Option<u64>,
    /// What a running rollout is doing, as a sentence.
    pub rollout: Option<String>,
    /// The kept releases, the newest first.
    pub releases: Vec<ReleaseView>,
    /// The machines that should run the site, or still do.
    pub machines: Vec<SiteMachineView>,
}

/// A kept release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseView {
    /// The number, for `scrimp rollback`.
    pub number: u64,
    /// The id of the commit.
    pub commit: String,
    /// When it was deployed.
    pub time: Time,
    /// Who has deployed it.
    pub deployer: String,
    /// How it differs from the release that it has replaced, such as `code; variables SECRET_KEY`.
    pub change: String,
    /// The names of the variables that differ from that release, at most 32.
    pub changed_variables: Vec<String>,
    /// The value of `machines` in its `deploy.conf`.
    pub selector: String,
    /// The machines that run it.
    pub machines: Vec<String>,
}

/// The state of a site on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteMachineView {
    /// The machine's name.
    pub name: String,
    /// `current`, `changing`, `down`, `stopped`, `awaits-deploy`, `failing`, `silent` or `unable`.
    pub state: String,
    /// The number of the kept release that it runs, if that is known.
    pub release: Option<u64>,
    /// Why it does not serve the current release. It can quote the machine.
    pub reason: Option<String>,
    /// A suggested fix.
    pub fix: Option<String>,
}

/// One line of the response to `POST /v1/publish` and `POST /v1/rollback`. Those have status 200 once the command has
/// begun, so only the last line tells the result.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateView {
    /// What the command is doing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    /// The result, in the last line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<ResultView>,
}

/// The result of a command that changes releases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultView {
    /// Whether the command has succeeded.
    pub ok: bool,
    /// The lines to print.
    pub message: String,
}
