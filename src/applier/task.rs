//! What the service asks of its child process `scrimp applier-task`, as JSON on standard input.
//!
//! Both run the same binary, even after an upgrade of the file. So this format may change freely.

use std::path::PathBuf;
use std::time::Duration;

use scrimp_model::name::SiteName;
use serde::{Deserialize, Serialize};

/// The exit status of a [`Change::Check`] that has passed, if a program of the release has a fixed port.
pub const EXIT_FIXED_PORT: u8 = 10;

/// A change of one site. It has no `Debug`, because it has the values of variables.
#[derive(Serialize, Deserialize)]
pub struct Task {
    /// The site.
    pub site: SiteName,
    /// What to do.
    pub change: Change,
}

/// The kinds of a [`Task`].
#[derive(Serialize, Deserialize)]
pub enum Change {
    /// Runs the checks of a deploy that need no node, and changes nothing.
    Check(Unpacked),
    /// Deploys a release. First saves a site that was deployed by hand as [`ByHand`](crate::ByHand).
    Activate {
        /// The release.
        release: Unpacked,
        /// The value of `--watch`.
        watch: Option<Duration>,
    },
    /// Drains and deletes the site.
    Remove,
    /// Makes the site's applications the last backups. Its programs keep running.
    Withdraw,
    /// Deploys the saved [`ByHand`](crate::ByHand) again.
    Restore,
}

/// A release that is verified, unpacked and prepared.
#[derive(Serialize, Deserialize)]
pub struct Unpacked {
    /// The id of the release.
    pub id: u64,
    /// Its directory.
    pub directory: PathBuf,
    /// The path of its site file in that directory.
    pub site_file: String,
    /// The file `SITE.env`. It is empty if the release has no variables.
    pub variables: Vec<u8>,
    /// The migration, for `sh -ec`.
    pub migrate: Option<String>,
    /// The value of `--deadline`.
    pub deadline: Option<Duration>,
}
