//! Replaces the service's process when its binary was upgraded.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_sys::permissions::{Untrusted, changeable_part};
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

    /// Becomes the new binary, if there is one. Returns if that is incomplete, too old to be an applier, or not root's.
    pub(crate) async fn upgrade_if_replaced(&mut self) {
        if !self.is_replaced() {
            return;
        }
        self.refused = Stamp::of(&self.path);

        let path = self.path.display();
        if !matches!(changeable_part(&self.path, Untrusted::Others), Ok(None)) {
            warn!("another user than root can change {path}, so the old version keeps running");
            return;
        }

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

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[tokio::test]
    async fn binary_that_others_can_change_is_not_run() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("scrimp");
        fs::write(&path, "#!/bin/sh\ntouch \"$0.ran\"\nexit 1\n").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o777)).unwrap();

        let mut executable = Executable { path: path.clone(), refused: None };
        assert!(executable.is_replaced());
        executable.upgrade_if_replaced().await;
        assert!(!executable.is_replaced() && !path.with_extension("ran").exists());
    }
}
