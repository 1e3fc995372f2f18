//! The provider `exec:PROGRAM`.

use std::path::PathBuf;
use std::time::Duration;

use scrimp_model::alert::shorten;
use scrimp_model::redact;
use scrimp_sys::program::{capture, one_line, private_variables};
use tokio::process::Command;

use crate::{ErrorKind, ProviderError};

/// Time after which a program is killed, with its child processes.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the standard output. A DNS message has at most 64 KiB too.
const OUTPUT_BYTES_MAX: usize = 64 * 1024;
/// Maximum length of the standard error in a message.
const SHOWN_BYTES_MAX: usize = 200;

/// A program of the user that stands in for a provider's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program(pub PathBuf);

impl Program {
    /// Runs the program with these arguments, and returns its standard output. It gets no variable `SCRIMP_…` or `AWS_…`.
    ///
    /// # Errors
    /// If it cannot start, takes over 30 s, prints too much or does not exit with 0.
    pub(crate) async fn run(&self, arguments: &[&str]) -> Result<String, ProviderError> {
        let path = self.0.display();
        let mut command = Command::new(&self.0);
        for name in private_variables() {
            command.env_remove(name);
        }
        let output = capture(command.args(arguments), TIMEOUT, OUTPUT_BYTES_MAX + 1).await.map_err(|error| {
            ProviderError::new(ErrorKind::Refused, format!("the program {path} cannot be started: {error}"))
                .with_remedy("check its path and its first line, and that scrimp's user may execute it")
        })?;
        let failure = |fault: String| {
            ProviderError::new(ErrorKind::Unavailable, format!("`{path} {}` {fault}", arguments.join(" ")))
                .with_remedy("run this command by hand, as scrimp's user")
        };
        let output = output.ok_or_else(|| failure(format!("did not end within {TIMEOUT:?} and was killed")))?;
        if !output.status.success() {
            let said = shorten(redact::urls_in(&one_line(&output.stderr)), SHOWN_BYTES_MAX);
            let colon = if said.is_empty() { "" } else { ": " };
            return Err(failure(format!("failed ({}){colon}{said}", output.status)));
        }
        if output.stdout.len() > OUTPUT_BYTES_MAX {
            return Err(failure(format!("printed more than {OUTPUT_BYTES_MAX} bytes")));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
