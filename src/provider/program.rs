//! The provider `exec:PROGRAM`, which runs a program of the user instead of calling an API.
//!
//! No error quotes the program's output, because `set -x` or `curl -v` may print a token there. scrimp does not know
//! that token, so it could not redact it before the error reaches the log, the status, the other balancers and the
//! alerts.

use std::path::PathBuf;
use std::time::Duration;

use scrimp_sys::program::{capture, private_variables};
use tokio::process::Command;

use crate::{ErrorKind, ProviderError};

/// Time after which the program of an `exec:` provider is killed, with its child processes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a program's standard output. It matches the maximum size of a DNS message.
const OUTPUT_BYTES_MAX: usize = 64 * 1024;

/// The path of a user-supplied program that scrimp runs instead of calling a provider's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program(pub PathBuf);

impl Program {
    /// Runs the program with these arguments, and returns its standard output. The environment variables `SCRIMP_…` and
    /// `AWS_…` are not passed on to it.
    ///
    /// # Errors
    /// If the program cannot start, takes over 30 s, prints over 64 KiB or does not exit with status 0.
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

        let failure = |fault: String| self.failure(arguments, &fault);
        let output = output.ok_or_else(|| failure(format!("did not exit within {TIMEOUT:?} and was killed")))?;
        if !output.status.success() {
            return Err(failure(format!("failed ({})", output.status)));
        }
        if output.stdout.len() > OUTPUT_BYTES_MAX {
            return Err(failure(format!("printed more than {OUTPUT_BYTES_MAX} bytes")));
        }

        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the error for a failed run. Its message is the command line with these `arguments`, followed by `fault`.
    pub(crate) fn failure(&self, arguments: &[&str], fault: &str) -> ProviderError {
        let path = self.0.to_string_lossy();
        let words: Vec<String> = [&*path].iter().chain(arguments).copied().map(shell_word).collect();
        ProviderError::new(ErrorKind::Unavailable, format!("`{}` {fault}", words.join(" ")))
            .with_remedy("run this command by hand, as scrimp's user, to see its output")
    }
}

/// Quotes a word if a shell would split or expand it.
fn shell_word(word: &str) -> String {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}
