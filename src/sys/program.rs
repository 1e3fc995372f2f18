//! Runs other programs, with a timeout and a limit on their output.

use std::ffi::OsString;
use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};

/// How long to keep reading after a program has exited, in case one of its child processes still has the pipes open.
const OUTPUT_GRACE: Duration = Duration::from_millis(500);

/// The variables that systemd sets for the service of scrimp itself: see systemd.exec(5).
const SYSTEMD_VARIABLES: [&str; 16] = [
    "CACHE_DIRECTORY",
    "CONFIGURATION_DIRECTORY",
    "CREDENTIALS_DIRECTORY",
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "LISTEN_FDNAMES",
    "LISTEN_FDS",
    "LISTEN_PID",
    "LOGS_DIRECTORY",
    "MEMORY_PRESSURE_WATCH",
    "NOTIFY_SOCKET",
    "RUNTIME_DIRECTORY",
    "STATE_DIRECTORY",
    "SYSTEMD_EXEC_PID",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
];

/// Returns the names of scrimp's own variables in the environment: its settings (`SCRIMP_…`), and its credentials for a
/// seed store (`AWS_…`). The user's programs must not get them.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "it filters the environment of other programs")]
pub fn private_variables() -> Vec<OsString> {
    let names = std::env::vars_os().map(|(name, _)| name);
    names.filter(|name| ["SCRIMP_", "AWS_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix))).collect()
}

/// Returns the environment for a backend's program: that of this process, without the [`private_variables`] and those
/// that systemd has set for scrimp. See systemd.exec(5).
#[must_use]
#[expect(clippy::disallowed_methods, reason = "it filters the environment of other programs")]
pub fn inherited_variables() -> Vec<(OsString, OsString)> {
    let private = private_variables();
    let is_for_scrimp = |name: &OsString| private.contains(name) || SYSTEMD_VARIABLES.iter().any(|known| name == known);
    std::env::vars_os().filter(|(name, _)| !is_for_scrimp(name)).collect()
}

/// Runs a command without input, and keeps the first `kept_bytes` of its standard output and of its standard error.
/// Returns `None` if it has not exited within `limit`. After that timeout, or if the future is dropped, the command is
/// killed with its child processes.
///
/// # Errors
/// If the program cannot be started.
pub async fn capture(command: &mut Command, limit: Duration, kept_bytes: usize) -> io::Result<Option<Output>> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut leader = GroupLeader(command.process_group(0).kill_on_drop(true).spawn()?);

    if let Ok(output) = tokio::time::timeout(limit, finish(&mut leader.0, kept_bytes)).await {
        return output.map(Some);
    }

    leader.kill_group();
    let _ = leader.0.wait().await;
    Ok(None)
}

/// A process with a process group of its own. Dropping it before it has exited kills the whole group.
struct GroupLeader(Child);

impl GroupLeader {
    fn kill_group(&self) {
        // Do nothing if the process has already been reaped: it then has no id, and its old one may have been reused.
        if let Some(group) = self.0.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for GroupLeader {
    fn drop(&mut self) {
        self.kill_group();
    }
}

/// Waits for the program to exit, and collects its output.
async fn finish(child: &mut Child, kept_bytes: usize) -> io::Result<Output> {
    let stdout_pipe = child.stdout.take();
    let stderr_pipe = child.stderr.take();
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();

    let status = {
        let mut read = std::pin::pin!(async {
            tokio::join!(
                read_some(stderr_pipe, &mut stderr, kept_bytes),
                read_some(stdout_pipe, &mut stdout, kept_bytes)
            );
        });

        tokio::select! {
            status = child.wait() => {
                let _ = tokio::time::timeout(OUTPUT_GRACE, read).await;
                status?
            }
            () = &mut read => child.wait().await?,
        }
    };

    Ok(Output { status, stdout, stderr })
}

/// Reads a pipe to its end, but keeps only the first `bytes_max` bytes.
async fn read_some(pipe: Option<impl AsyncRead + Unpin>, kept: &mut Vec<u8>, bytes_max: usize) {
    let Some(mut pipe) = pipe else { return };

    let mut chunk = [0; 4096];
    while let Ok(length @ 1..) = pipe.read(&mut chunk).await {
        let free = bytes_max.saturating_sub(kept.len());
        kept.extend(chunk.iter().take(length.min(free)));
    }
}

/// Turns a program's output into one line: joins its lines with `; `, and replaces control characters with spaces.
#[must_use]
pub fn one_line(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines.join("; ").replace(char::is_control, " ")
}
