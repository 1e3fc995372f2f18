//! Starts, signals and stops the child process of a backend: `scrimp backend -- COMMAND ARG...`.
//!
//! The program runs in its own process group, for two reasons. Ctrl-C on a terminal then reaches only scrimp, which
//! drains before it stops the program. And signals to the group also reach the program's child processes.
//!
//! The program inherits scrimp's output, or writes to it through an [`Output`]. It also inherits its input, unless that
//! is a terminal: the kernel would suspend a program outside the terminal's foreground group at its first read.
//!
//! The program gets none of scrimp's own variables, and cannot read them or scrimp's memory in `/proc`. It has scrimp's
//! user, so it can still read the key file and use the admin socket.
//!
//! If scrimp is killed with SIGKILL, the program keeps running. Under systemd, the service's control group ends it.

mod output;
mod port;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

pub use output::Output;
pub use port::{free_port, is_free};
use rustix::process::{DumpableBehavior, Pid, Signal, kill_process_group, set_dumpable_behavior};
use scrimp_model::name::Port;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// How long to wait for a program to end after SIGKILL. It ends at once unless it hangs in the kernel.
const KILLED_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a program could not be started.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The command line has no program.
    #[error("the command after -- is missing; add it, or remove the --")]
    Empty,
    /// The program does not exist.
    #[error("cannot start {0}: there is no such program; check the spelling and PATH, or use the full path")]
    NotFound(String),
    /// The program is a script whose interpreter does not exist.
    #[error("cannot start {0}: the interpreter in its first line (#!) does not exist; correct that line or install it")]
    NoInterpreter(String),
    /// The user that scrimp runs as may not execute the program.
    #[error("cannot start {0}: permission denied; make it executable (chmod +x) for the user that scrimp runs as")]
    NotAllowed(String),
    /// Any other error.
    #[error("cannot start {0}: {1}")]
    Other(String, io::Error),
}

impl CommandError {
    /// Returns scrimp's exit status for this error. As in a shell, it is 127 if the program does not exist and 126 if
    /// it cannot be started. A command line without a program is wrong usage: 2.
    #[must_use]
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Empty => 2,
            Self::NotFound(_) => 127,
            Self::NoInterpreter(_) | Self::NotAllowed(_) | Self::Other(..) => 126,
        }
    }
}

/// Runs a program in the foreground, with the terminal, until it ends. Returns the same status as [`Program::wait`].
///
/// # Errors
/// If `words` is empty, or the program cannot be started.
pub async fn run(words: &[OsString]) -> Result<u8, CommandError> {
    let (name, arguments) = words.split_first().ok_or(CommandError::Empty)?;
    let status = Command::new(name).args(arguments).status().await;
    status.map(exit_status).map_err(|error| explain(Path::new(name), error))
}

/// A running program. Dropping it kills its whole process group.
#[derive(Debug)]
pub struct Program {
    child: Child,
    /// Its process group.
    group: Option<Pid>,
    output: Output,
}

impl Program {
    /// Spawns a program without a shell. `words` are its name and its arguments, and `variables` are added to its
    /// environment. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// If `words` is empty, or the program cannot be started.
    pub fn start(words: &[OsString], variables: &[(String, String)]) -> Result<Self, CommandError> {
        Self::spawn(words, variables, false)
    }

    /// Like [`Program::start`], but keeps the end of the program's output: see [`Program::output`].
    ///
    /// # Errors
    /// If `words` is empty, or the program cannot be started.
    pub fn start_captured(words: &[OsString], variables: &[(String, String)]) -> Result<Self, CommandError> {
        Self::spawn(words, variables, true)
    }

    fn spawn(words: &[OsString], variables: &[(String, String)], is_captured: bool) -> Result<Self, CommandError> {
        let (name, arguments) = words.split_first().ok_or(CommandError::Empty)?;
        let input = if io::stdin().is_terminal() { Stdio::null() } else { Stdio::inherit() };
        // Otherwise each process of the same user can read this one's environment and memory. This also ends core dumps.
        set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(|error| explain(Path::new(name), error.into()))?;
        let mut command = Command::new(name);
        for private in scrimp_sys::program::private_variables() {
            command.env_remove(private);
        }
        let variables = variables.iter().map(|(name, value)| (name, value));
        command.args(arguments).envs(variables).stdin(input).process_group(0).kill_on_drop(true);
        let output = Output::default();
        if is_captured {
            output.capture(&mut command).map_err(|error| explain(Path::new(name), error))?;
        }
        let child = command.spawn().map_err(|error| explain(Path::new(name), error))?;
        let group = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        Ok(Self { child, group, output })
    }

    /// Returns the end of the program's output. It is empty unless it is captured.
    #[must_use]
    pub fn output(&self) -> &Output {
        &self.output
    }

    /// Returns whether the program has ended. Like [`Program::wait`], this frees its process id.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns the process id, or `None` if the program has ended.
    #[must_use]
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Returns whether the program, or a process that it has started, has a socket at the port.
    #[must_use]
    pub fn has_port(&self, port: Port) -> bool {
        self.group.is_some_and(|group| port::has_socket(group, port))
    }

    /// Waits until the program ends. Returns its exit status, or 128 plus the number of the signal that ended it. Can
    /// be cancelled and called again.
    pub async fn wait(&mut self) -> u8 {
        // The wait fails only for a process that is not a child of this one.
        self.child.wait().await.map_or(1, exit_status)
    }

    /// Stops the program's process group with SIGTERM, and with SIGKILL if the program still runs after `limit`.
    /// Returns the same status as [`Program::wait`].
    pub async fn stop(&mut self, limit: Duration) -> u8 {
        self.signal(Signal::TERM);
        // A suspended program handles SIGTERM only after it is resumed.
        self.signal(Signal::CONT);
        if let Ok(status) = timeout(limit, self.wait()).await {
            return status;
        }
        self.signal(Signal::KILL);
        timeout(KILLED_TIMEOUT, self.wait()).await.unwrap_or(128 + 9)
    }

    /// Kills the processes that the program has left behind, which may still have its port. Call this only at once after
    /// [`Program::wait`]: later, the id of the group may belong to another process.
    pub fn kill_rest(self) {
        if let Some(group) = self.group {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    /// Sends a signal to the process group. Does nothing after the program has ended, because its id may then belong to
    /// another process.
    fn signal(&self, signal: Signal) {
        if let Some(group) = self.group.filter(|_| self.child.id().is_some()) {
            // This fails only if the group has ended, which is fine.
            let _ = kill_process_group(group, signal);
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

fn exit_status(status: ExitStatus) -> u8 {
    let number = status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    u8::try_from(number).unwrap_or(1)
}

fn explain(name: &Path, error: io::Error) -> CommandError {
    let shown = name.display().to_string();
    match error.kind() {
        io::ErrorKind::NotFound if name.components().count() > 1 && name.exists() => CommandError::NoInterpreter(shown),
        io::ErrorKind::NotFound => CommandError::NotFound(shown),
        io::ErrorKind::PermissionDenied => CommandError::NotAllowed(shown),
        _ => CommandError::Other(shown, error),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Instant;

    use tokio::time::sleep;

    use super::*;

    fn shell(script: &str) -> Program {
        Program::start(&["sh".into(), "-c".into(), script.into()], &[]).unwrap()
    }

    /// Waits until `condition` holds, for at most 20 s.
    async fn until(what: &str, condition: impl Fn() -> bool) {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < Duration::from_secs(20), "not true within 20 s: {what}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn exit_status_is_returned() {
        assert_eq!(shell("exit 0").wait().await, 0);
        assert_eq!(shell("exit 42").wait().await, 42);
        assert_eq!(shell("kill -9 $$").wait().await, 137);
    }

    #[tokio::test]
    async fn program_can_handle_sigterm() {
        let directory = tempfile::tempdir().unwrap();
        let ready = directory.path().join("ready");
        let mut program = shell(&format!("trap 'exit 7' TERM; : > {}; while :; do sleep 0.01; done", ready.display()));
        until("the program runs", || ready.exists()).await;
        assert_eq!(program.stop(Duration::from_secs(20)).await, 7);
        assert_eq!(program.stop(Duration::from_secs(20)).await, 7, "a second stop returns the same status");
    }

    #[tokio::test]
    async fn program_that_ignores_sigterm_is_killed() {
        let directory = tempfile::tempdir().unwrap();
        let ready = directory.path().join("ready");
        let mut program = shell(&format!("trap '' TERM; : > {}; while :; do sleep 0.01; done", ready.display()));
        until("the program runs", || ready.exists()).await;
        assert_eq!(program.stop(Duration::from_millis(50)).await, 137);
    }

    #[tokio::test]
    async fn child_processes_end_with_the_program() {
        for is_stopped in [true, false] {
            let directory = tempfile::tempdir().unwrap();
            let note = directory.path().join("pid");
            let mut program = shell(&format!("sleep 1000 & echo $! > {}; wait", note.display()));
            until("the program runs", || fs::read_to_string(&note).is_ok_and(|text| text.ends_with('\n'))).await;
            let id: i32 = fs::read_to_string(&note).unwrap().trim().parse().unwrap();
            if is_stopped {
                program.stop(Duration::from_secs(20)).await;
            }
            drop(program);
            until("the program's child process has ended", || scrimp_sys::testing::has_ended(id)).await;
        }
    }

    #[tokio::test]
    async fn program_runs_in_its_own_process_group() {
        let mut program = shell("exec sleep 1000");
        let id = i32::try_from(program.id().unwrap()).unwrap();
        let group = rustix::process::getpgid(Pid::from_raw(id)).unwrap();
        assert_eq!(Some(group), Pid::from_raw(id));
        assert_eq!(program.stop(Duration::from_secs(20)).await, 128 + 15);
    }

    #[tokio::test]
    async fn start_errors_have_status_and_remedy() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, mode| {
            let path = directory.path().join(name);
            // If this process wrote the file, a child that another test has just forked could keep it open (ETXTBSY).
            let write = "echo '#!/no/such/interpreter' > \"$0\"";
            assert!(std::process::Command::new("sh").args(["-c", write]).arg(&path).status().unwrap().success());
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path.into_os_string()
        };
        let error = |word: OsString| {
            let error = Program::start(&[word], &[]).unwrap_err();
            (error.exit_status(), error.to_string())
        };
        let (status, text) = error("no-such-program-here".into());
        assert!(status == 127 && text.contains("no-such-program-here") && text.contains("PATH"), "{status} {text}");
        let (status, text) = error(file("script", 0o755));
        assert!(status == 126 && text.contains("#!"), "{status} {text}");
        let (status, text) = error(file("plain", 0o644));
        assert!(status == 126 && text.contains("chmod"), "{status} {text}");
        assert_eq!(Program::start(&[], &[]).unwrap_err().exit_status(), 2);
    }
}
