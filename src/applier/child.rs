//! Runs a child process of a job, and passes its output on without the values of variables.

use std::collections::VecDeque;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::secrets::Secrets;

/// Time between SIGTERM and SIGKILL, in which a deploy rolls back. The backend finishes that if it takes longer.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for the remaining output after the exit. A daemon that `prepare` has started can keep the pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum length of a line that is read. A longer one is left out, because a cut could divide a secret.
const LINE_BYTES_MAX: u64 = 16 * 1024;

/// Maximum length of a line that is shown.
const SHOWN_BYTES_MAX: usize = 1000;

/// Maximum size of the last lines, which explain a failure. They must fit into a message to the balancers.
const TAIL_BYTES_MAX: usize = 3000;

/// Maximum number of those lines.
const TAIL_LINES_MAX: usize = 20;

/// How a child process has ended.
pub(crate) struct Exit {
    pub(crate) status: ExitStatus,
    /// Its last lines.
    pub(crate) tail: String,
}

/// Runs `command` with `input`, and passes each line of its output to `print`. Stops its process group once `cancelled`.
pub(crate) async fn run(
    mut command: Command,
    input: &[u8],
    secrets: &Secrets,
    cancelled: &CancellationToken,
    mut print: impl FnMut(&str),
) -> io::Result<Exit> {
    (!cancelled.is_cancelled()).ok_or(io::ErrorKind::Interrupted)?;
    let (reader, writer) = io::pipe()?;
    let reader = pipe::Receiver::from_owned_fd(reader.into())?;
    let mut child =
        command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer).process_group(0).spawn()?;
    drop(command);

    let mut tail = VecDeque::new();
    let stdin = child.stdin.take();
    let status = {
        let write = async {
            if let Some(mut stdin) = stdin {
                let _ = stdin.write_all(input).await;
            }
        };
        let read = read_lines(reader, |line| {
            let mut line = secrets.hide(line);
            line.truncate(line.floor_char_boundary(SHOWN_BYTES_MAX));
            print(&line);
            keep(&mut tail, line);
        });

        let mut exchange = std::pin::pin!(async { tokio::join!(write, read) });
        let mut exit = std::pin::pin!(wait(&mut child, cancelled));
        tokio::select! {
            status = &mut exit => {
                let _ = timeout(OUTPUT_TIMEOUT, exchange).await;
                status
            }
            _ = &mut exchange => exit.await,
        }
    };
    Ok(Exit { status: status?, tail: Vec::from(tail).join("\n") })
}

async fn wait(child: &mut Child, cancelled: &CancellationToken) -> io::Result<ExitStatus> {
    if let Some(status) = cancelled.run_until_cancelled(child.wait()).await {
        return status;
    }

    signal(child, Signal::TERM);
    if let Ok(status) = timeout(STOP_TIMEOUT, child.wait()).await {
        return status;
    }
    signal(child, Signal::KILL);
    child.wait().await
}

fn signal(child: &Child, signal: Signal) {
    if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        let _ = kill_process_group(group, signal);
    }
}

/// Calls `take` for each line that is not empty.
async fn read_lines(reader: impl AsyncRead + Unpin, mut take: impl FnMut(&str)) {
    let mut reader = BufReader::new(reader);
    let mut line = Vec::new();
    let mut is_rest = false;

    while let Ok(length @ 1..) = (&mut reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await {
        let is_cut = length as u64 == LINE_BYTES_MAX && !line.ends_with(b"\n");
        match (is_rest, is_cut) {
            (false, true) => take("(a very long line is left out)"),
            (false, false) if !line.trim_ascii().is_empty() => take(String::from_utf8_lossy(&line).trim_end()),
            _ => {}
        }
        is_rest = is_cut;
        line.clear();
    }
}

fn keep(tail: &mut VecDeque<String>, line: String) {
    tail.push_back(line);
    while tail.len() > TAIL_LINES_MAX || tail.iter().map(String::len).sum::<usize>() > TAIL_BYTES_MAX {
        tail.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[tokio::test]
    async fn output_is_passed_on_without_secrets_and_long_lines() {
        let secrets = Secrets::new(&["hunter2".to_owned()], &"shop".parse().unwrap());
        let input = format!("key hunter2\n{}hunter2\n", "x".repeat(16 * 1024 - 3));
        let mut lines = Vec::new();
        let print = |line: &str| lines.push(line.to_owned());

        let script = shell("cat; echo failed >&2; exit 3");
        let exit = run(script, input.as_bytes(), &secrets, &CancellationToken::new(), print).await.unwrap();
        assert_eq!(lines, ["key ***", "(a very long line is left out)", "failed"]);
        assert_eq!((exit.status.code(), exit.tail), (Some(3), lines.join("\n")));
    }

    #[tokio::test]
    async fn cancelled_child_gets_time_to_clean_up() {
        let cancelled = CancellationToken::new();
        let script = shell("trap 'echo rolled back; exit 1' TERM; echo ready; while :; do sleep 0.1; done");

        let exit = run(script, b"", &Secrets::default(), &cancelled, |_| cancelled.cancel()).await.unwrap();
        assert!(exit.tail.ends_with("rolled back"), "{}", exit.tail);
    }
}
