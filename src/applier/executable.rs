//! Replaces the service's process when its binary was upgraded.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_sys::program;
use tracing::{info, warn};

use crate::deployers::Stamp;

/// Timeout for a new binary to print its help.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The binary of this process.
pub(crate) struct Executable {
    path: PathBuf,
    /// The last file at that path that could not replace this process.
    refused: Option<Stamp>,
}

impl Executable {
    pub(crate) fn current() -> Self {
        Self { path: std::env::current_exe().unwrap_or_default(), refused: None }
    }

    /// Returns whether the path leads to another binary than the running one, which was not tried yet.
    pub(crate) fn is_replaced(&self) -> bool {
        let found = Stamp::of(&self.path);
        found.is_some() && found != self.refused && found != Stamp::of(Path::new("/proc/self/exe"))
    }

    /// Becomes the new binary, if there is one. Returns if that is incomplete, or too old to be an applier.
    pub(crate) async fn upgrade_if_replaced(&mut self) {
        if !self.is_replaced() {
            return;
        }
        self.refused = Stamp::of(&self.path);

        let path = self.path.display();
        let mut check = tokio::process::Command::new(&self.path);
        let help = program::capture(check.args(["applier", "--help"]), CHECK_TIMEOUT, 0).await;
        if matches!(help, Ok(Some(output)) if output.status.success()) {
            info!("starting {path} in place of this process");
            let error = std::process::Command::new(&self.path).arg("applier").exec();
            warn!("cannot start {path}, so the old version keeps running: {error}");
        } else {
            warn!("`{path} applier` does not work, so the old version keeps running");
        }
    }
}
