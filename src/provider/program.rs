//! The provider `exec:PROGRAM`, which runs a program of the user instead of calling an API.
//!
//! No error quotes the program's output, because it may contain a token. scrimp does not know that token, so it could
//! not redact it before the error reaches the status, the other balancers and the alerts. Only the local log gets the
//! standard error of a failed run, without the parts in which tokens usually appear.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use scrimp_model::redact;
use scrimp_sys::program::{capture, private_variables};
use tokio::process::Command;
use tracing::warn;

use crate::api::quote;
use crate::{ErrorKind, ProviderError};

/// Time after which the program of an `exec:` provider is killed, with its child processes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a program's standard output. It matches the maximum size of a DNS message.
const OUTPUT_BYTES_MAX: usize = 64 * 1024;

/// Number of characters at the end of a failed program's standard error that are logged. A stack trace has its cause at
/// the end.
const LOGGED_LENGTH_MAX: usize = 1200;

/// Minimum interval between log lines with a program's standard error. A failed call is retried every few seconds.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The time of the last log line with a program's standard error.
static LOGGED_AT: Mutex<Option<Instant>> = Mutex::new(None);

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
                .with_fix("check its path and its first line, and that scrimp's user may execute it")
        })?;

        let failure = |fault: String| self.failure(arguments, &fault);
        let output = output.ok_or_else(|| failure(format!("did not exit within {TIMEOUT:?} and was killed")))?;
        if !output.status.success() {
            let error = failure(format!("failed ({})", output.status));
            log_stderr(&error, &output.stderr);
            return Err(error);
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
            .with_fix("run this command by hand, as scrimp's user, to see its output")
    }
}

/// Logs the standard error of the run that has failed with `error`, at most once in [`LOG_INTERVAL`].
fn log_stderr(error: &ProviderError, stderr: &[u8]) {
    let text = loggable(&String::from_utf8_lossy(stderr));
    let mut logged_at = LOGGED_AT.lock();
    let is_due = logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
    if text.is_empty() || !is_due {
        return;
    }

    *logged_at = Some(Instant::now());
    warn!("{error}, and printed {}", quote(text.as_bytes(), &[]));
}

/// Returns the end of a program's standard error. It omits the parts in which tokens usually appear: the lines of
/// `set -x` (`+`) and `curl -v` (`>` and `*`), and the passwords and queries of URLs.
fn loggable(stderr: &str) -> String {
    let lines: Vec<&str> = stderr.lines().filter(|line| !line.starts_with(['+', '>', '*'])).collect();
    let text = redact::urls_in(lines.join("\n").trim());

    let excess = text.chars().count().saturating_sub(LOGGED_LENGTH_MAX);
    text.chars().skip(excess).collect()
}

/// Quotes a word if a shell would split or expand it.
fn shell_word(word: &str) -> String {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logged_output_has_no_trace_and_no_query() {
        let text = loggable("+ TOKEN=hunter2\n> X-Key: hunter2\n401 for https://api.example/zones?key=hunter2\n");
        assert!(text.starts_with("401 for https://api.example/zones") && !text.contains("hunter2"), "{text}");
    }

    #[test]
    fn long_output_keeps_its_end() {
        let text = loggable(&format!("{}the cause", "frame\n".repeat(1000)));
        assert!(text.len() == LOGGED_LENGTH_MAX && text.ends_with("the cause"), "{text}");
    }
}
