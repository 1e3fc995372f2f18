//! Runs a subprocess without a shell, with a timeout and a limit on its output.

use std::io::ErrorKind;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use scrimp_model::redact;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};

/// Timeout for a program. It is killed after that.
pub const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a program's output in an error message.
pub const SHOWN_BYTES_MAX: usize = 4 * 1024;
/// Maximum length of the output that is kept from each of stdout and stderr. The rest is read and dropped.
const KEPT_BYTES_MAX: usize = 16 * 1024;
/// How long to keep reading after a program has exited, in case one of its child processes still has the pipes open.
const OUTPUT_GRACE: Duration = Duration::from_millis(500);

/// Why running a program failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProgramError {
    /// The program does not exist.
    #[error("the program {0} does not exist")]
    Missing(String),
    /// The program could not be started. Holds its name and the reason.
    #[error("{0} could not be started: {1}")]
    Start(String, String),
    /// The program timed out. Holds the command line and the timeout.
    #[error("`{0}` did not end within {1:?} and was killed")]
    Time(String, Duration),
    /// The program exited with an error status.
    #[error("`{command}` failed ({status}): {output}")]
    Failed {
        /// The command line.
        command: String,
        /// The exit status.
        status: ExitStatus,
        /// The program's output, in one line.
        output: String,
    },
}

/// Runs a command line, whose first word is the program. Returns its output (stderr, then stdout) in one line.
///
/// # Errors
/// If the program cannot be started, runs longer than [`PROGRAM_TIMEOUT`], or exits with a status other than zero.
pub async fn run(words: &[String]) -> Result<String, ProgramError> {
    run_within(words, PROGRAM_TIMEOUT, KEPT_BYTES_MAX).await.map(|output| output.one_line())
}

/// Like [`run`], but returns only the standard output, unchanged and up to `bytes_max`.
///
/// # Errors
/// If the program cannot be started, runs longer than [`PROGRAM_TIMEOUT`], or exits with a status other than zero.
pub async fn output(words: &[String], bytes_max: usize) -> Result<String, ProgramError> {
    let output = run_within(words, PROGRAM_TIMEOUT, bytes_max).await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The output of a program.
#[derive(Debug, Default)]
struct Output {
    stderr: Vec<u8>,
    stdout: Vec<u8>,
}

impl Output {
    fn one_line(&self) -> String {
        one_line(&[&self.stderr[..], &self.stdout[..]].concat())
    }
}

async fn run_within(words: &[String], limit: Duration, kept_bytes: usize) -> Result<Output, ProgramError> {
    let Some((program, arguments)) = words.split_first() else {
        return Ok(Output::default());
    };
    let mut child = spawn(program, arguments)?;
    let group = child.id().and_then(|id| i32::try_from(id).ok()).and_then(rustix::process::Pid::from_raw);
    let outcome = tokio::time::timeout(limit, finish(&mut child, kept_bytes)).await;
    if let (Some(group), Err(_)) = (group, &outcome) {
        // Kill the process group, which has the program and its child processes.
        let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        let _ = child.wait().await;
    }
    let command = one_line(redact::urls_in(&words.join(" ")).as_bytes());
    match outcome {
        Err(_) => Err(ProgramError::Time(command, limit)),
        Ok(Err(error)) => Err(ProgramError::Start(program.clone(), error.to_string())),
        Ok(Ok((status, output))) if status.success() => Ok(output),
        Ok(Ok((status, output))) => Err(ProgramError::Failed { command, status, output: output.one_line() }),
    }
}

fn spawn(program: &str, arguments: &[String]) -> Result<Child, ProgramError> {
    Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| match error.kind() {
            ErrorKind::NotFound => ProgramError::Missing(program.to_owned()),
            _ => ProgramError::Start(program.to_owned(), error.to_string()),
        })
}

/// Reads the output until the program ends. Returns both.
async fn finish(child: &mut Child, kept_bytes: usize) -> std::io::Result<(ExitStatus, Output)> {
    let mut output = Output::default();
    let (stderr, stdout) = (child.stderr.take(), child.stdout.take());
    let status = {
        let mut read = std::pin::pin!(async {
            tokio::join!(
                read_some(stderr, &mut output.stderr, kept_bytes),
                read_some(stdout, &mut output.stdout, kept_bytes)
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
    Ok((status, output))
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

/// Joins the lines of a text with `; ` and replaces control characters by spaces.
fn one_line(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines.join("; ").replace(char::is_control, " ")
}

/// Cuts a text to the length that is shown in an error message.
#[must_use]
pub fn shorten(text: &str) -> &str {
    text.get(..text.floor_char_boundary(SHOWN_BYTES_MAX)).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use scrimp_sys::testing::{has_ended, until};

    use super::*;

    fn shell(script: &str) -> Vec<String> {
        ["/bin/sh", "-c", script].map(str::to_owned).to_vec()
    }

    #[tokio::test]
    async fn output_of_failed_program_is_one_line() {
        let error = run(&shell("echo one >&2; printf 'two\\033[1m\\n' >&2; exit 3")).await.unwrap_err();
        assert!(matches!(&error, ProgramError::Failed { output, .. } if output == "one; two [1m"), "{error}");
    }

    #[tokio::test]
    async fn missing_program_has_its_own_error() {
        let words = ["/nonexistent/nginx".to_owned(), "-t".to_owned()];
        assert_eq!(run(&words).await, Err(ProgramError::Missing("/nonexistent/nginx".to_owned())));
    }

    #[tokio::test]
    async fn timed_out_program_is_killed_with_its_children() {
        const LIMIT: Duration = Duration::from_secs(300);
        let note = tempfile::NamedTempFile::new().unwrap();
        let words = shell(&format!("sleep 600 & echo $! > {}; sleep 600", note.path().display()));
        let running = tokio::spawn(async move { run_within(&words, LIMIT, 0).await });
        tokio::task::yield_now().await;
        let noted = || std::fs::read_to_string(&note).unwrap();
        until("the program has a child", || noted().ends_with('\n'));
        tokio::time::pause();
        tokio::time::advance(LIMIT).await;
        tokio::time::resume();
        let ended = tokio::time::timeout(Duration::from_secs(20), running).await.expect("the program is killed");
        let error = ended.unwrap().unwrap_err();
        assert!(matches!(error, ProgramError::Time(..)), "{error}");
        until("the child has ended", || has_ended(noted().trim().parse().unwrap()));
    }

    #[tokio::test]
    async fn child_with_open_output_does_not_delay_result() {
        // To wait for the child would end in a timeout.
        let child = run(&shell("sleep 600 & echo $!")).await.unwrap();
        run(&shell(&format!("kill {child}"))).await.expect("the child still runs");
    }

    #[tokio::test]
    async fn long_output_is_truncated() {
        let output = run(&shell("head -c 1000000 /dev/zero | tr '\\0' x")).await.unwrap();
        assert_eq!((output.len(), shorten(&output).len()), (KEPT_BYTES_MAX, SHOWN_BYTES_MAX));
    }
}
