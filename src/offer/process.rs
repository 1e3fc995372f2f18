//! Starts, signals and stops the program of a backend: `[program]`, or `scrimp backend -- COMMAND ARG...`.
//!
//! The program runs in its own process group, for two reasons. Ctrl-C on a terminal then reaches only scrimp, which
//! drains before it stops the program. And signals to the group also reach the program's child processes.
//!
//! The program gets none of scrimp's own variables, and cannot read them or scrimp's memory in `/proc`. If it has a user
//! of its own, `launcher` starts it, and it can neither read the key file nor use the admin socket.
//!
//! A program with scrimp's user is a child of the node. It inherits scrimp's input, unless that is a terminal: the kernel
//! would suspend a program outside the terminal's foreground group at its first read. If scrimp is killed with SIGKILL,
//! such a program keeps running. Under systemd, the service's control group ends it.

mod account;
mod environment;
mod launcher;
mod output;
mod port;
mod spec;
mod starter;

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

pub use environment::parse as parse_variables;
use launcher::Launched;
pub use launcher::serve as serve_launcher;
pub use output::Output;
pub use port::{free_port, is_free};
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};
use scrimp_config::args::EXIT_CONFIG;
use scrimp_model::name::Port;
pub use spec::{check, find_program};
pub use starter::{ReadConfig, Starter};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// How errors call the user of this process.
const OWN_USER: &str = "the user that scrimp runs as";
/// How long to wait for a program to end after SIGKILL. It ends at once unless it hangs in the kernel.
const KILLED_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a program could not be started.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The command line has no program.
    #[error("the command after -- is missing. What to do: add it, or remove the --")]
    Empty,
    /// The program does not exist.
    #[error(
        "cannot start {0}: there is no such program. What to do: check the spelling and PATH, or use the full path"
    )]
    NotFound(String),
    /// The program is a script whose interpreter does not exist.
    #[error(
        "cannot start {0}: the interpreter in its first line (#!) does not exist. What to do: correct that line or install it"
    )]
    NoInterpreter(String),
    /// The program's user, which the second field describes, may not execute it.
    #[error(
        "cannot start {0}: permission denied. What to do: make it executable (chmod +x) for {1}, in a directory that this \
         user can enter"
    )]
    NotAllowed(String, String),
    /// The configuration has errors.
    #[error("{0}")]
    Config(String),
    /// The node and the launcher have read different settings.
    #[error("[program] was edited while scrimp read it. What to do: try again when the file is complete")]
    Edited,
    /// The program's user cannot be used.
    #[error("program.user: {0}")]
    User(String),
    /// The program's user cannot enter its directory.
    #[error("program.directory: {0}")]
    Directory(String),
    /// The environment file cannot be read, or is malformed.
    #[error("program.environment-file: {0}")]
    Variables(String),
    /// One of the other errors, as the launcher reports it: exit status and text.
    #[error("{1}")]
    FromLauncher(u8, String),
    /// The launcher has ended, or does not answer.
    #[error("the process `scrimp launcher`, which starts the program, has ended or hangs: start the backend again")]
    LauncherLost,
    /// Any other error.
    #[error("cannot start {0}: {1}")]
    Other(String, io::Error),
}

impl CommandError {
    /// Returns scrimp's exit status for this error. As in a shell, it is 127 if the program does not exist and 126 if
    /// it cannot be started. A command line without a program is wrong usage: 2. A wrong setting is 78.
    #[must_use]
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Empty => 2,
            Self::NotFound(_) => 127,
            Self::NoInterpreter(_) | Self::NotAllowed(..) | Self::Other(..) => 126,
            // A deploy or a mount can bring these files, so a supervisor should try again.
            Self::Directory(_) | Self::Variables(_) => 126,
            Self::Config(_) | Self::User(_) => EXIT_CONFIG,
            Self::FromLauncher(status, _) => *status,
            Self::Edited | Self::LauncherLost => 1,
        }
    }

    fn cannot_become(user: &str) -> Self {
        Self::User(format!(
            "this process cannot start a program as the user {user}: start the backend anew, as root or with \
             `systemctl restart scrimp-backend`"
        ))
    }
}

/// Runs a program in the foreground, with the terminal, until it ends. Returns the same status as [`Program::wait`].
///
/// # Errors
/// If `words` is empty, or the program cannot be started.
pub async fn run(words: &[OsString]) -> Result<u8, CommandError> {
    let (name, arguments) = words.split_first().ok_or(CommandError::Empty)?;
    let status = async { with_huge_pages(|| Command::new(name).args(arguments).spawn())?.wait().await }.await;
    status.map(exit_status).map_err(|error| explain(Path::new(name), Path::new(""), OWN_USER, error))
}

/// Lets the program that `spawn` starts use transparent huge pages. The allocator turns them off for scrimp, to save
/// memory, and a child process inherits that setting.
fn with_huge_pages<T>(spawn: impl FnOnce() -> T) -> T {
    let were_disabled = transparent_huge_pages_are_disabled().unwrap_or(false);
    let _ = disable_transparent_huge_pages(false);
    let child = spawn();
    let _ = disable_transparent_huge_pages(were_disabled);
    child
}

/// A running program. Dropping it kills its whole process group.
#[derive(Debug)]
pub struct Program {
    handle: Handle,
    output: Output,
}

#[derive(Debug)]
enum Handle {
    /// A child of this process, with its process group.
    Child {
        child: Child,
        group: Option<Pid>,
    },
    Launched(Launched),
}

impl Program {
    /// Returns the end of the program's output. It is empty unless it is captured.
    #[must_use]
    pub fn output(&self) -> &Output {
        &self.output
    }

    /// Returns whether the program has ended. Like [`Program::wait`], this frees its process id.
    pub fn has_ended(&mut self) -> bool {
        match &mut self.handle {
            Handle::Child { child, .. } => !matches!(child.try_wait(), Ok(None)),
            Handle::Launched(launched) => launched.has_ended(),
        }
    }

    /// Returns the process id, or `None` if the program has ended.
    #[must_use]
    pub fn id(&self) -> Option<u32> {
        match &self.handle {
            Handle::Child { child, .. } => child.id(),
            Handle::Launched(launched) => launched.id(),
        }
    }

    /// Returns whether the program, or a process that it has started, has a socket at the port.
    #[must_use]
    pub fn has_port(&self, port: Port) -> bool {
        match &self.handle {
            Handle::Child { group, .. } => group.is_some_and(|group| port::has_socket(group, port)),
            Handle::Launched(launched) => launched.has_port(port),
        }
    }

    /// Waits until the program ends. Returns its exit status, or 128 plus the number of the signal that ended it. Can
    /// be cancelled and called again.
    pub async fn wait(&mut self) -> u8 {
        match &mut self.handle {
            // The wait fails only for a process that is not a child of this one.
            Handle::Child { child, .. } => child.wait().await.map_or(1, exit_status),
            Handle::Launched(launched) => launched.wait().await,
        }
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
        self.signal_group(Signal::KILL);
    }

    /// Sends a signal to the process group. Does nothing after the program has ended, because its id may then belong to
    /// another process.
    fn signal(&self, signal: Signal) {
        if self.id().is_some() {
            self.signal_group(signal);
        }
    }

    fn signal_group(&self, signal: Signal) {
        match &self.handle {
            // This fails only if the group has ended, which is fine.
            Handle::Child { group, .. } => {
                let _ = group.map(|group| kill_process_group(group, signal));
            }
            Handle::Launched(launched) => launched.signal(signal),
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

fn exit_status(status: ExitStatus) -> u8 {
    status_number(status.code(), status.signal())
}

fn status_number(code: Option<i32>, signal: Option<i32>) -> u8 {
    code.or_else(|| signal.map(|signal| 128 + signal)).and_then(|number| u8::try_from(number).ok()).unwrap_or(1)
}

/// Describes why `user` could not start the program `name` in `directory`.
fn explain(name: &Path, directory: &Path, user: &str, error: io::Error) -> CommandError {
    let shown = name.display().to_string();
    let exists = || name.components().count() > 1 && directory.join(name).exists();
    match error.kind() {
        io::ErrorKind::NotFound if exists() => CommandError::NoInterpreter(shown),
        io::ErrorKind::NotFound => CommandError::NotFound(shown),
        io::ErrorKind::PermissionDenied => CommandError::NotAllowed(shown, user.to_owned()),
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

    fn start(command: Vec<OsString>) -> Result<Program, CommandError> {
        let spec = spec::ProcessSpec::new(scrimp_config::ProgramConfig { command, ..Default::default() }, Vec::new())?;
        let output = Output::default();
        let handle = starter::spawn(&spec, &[], output.streams(Path::new("test"), false).unwrap())?;
        Ok(Program { handle, output })
    }

    fn shell(script: &str) -> Program {
        start(vec!["sh".into(), "-c".into(), script.into()]).unwrap()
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
            let error = start(vec![word]).unwrap_err();
            (error.exit_status(), error.to_string())
        };
        let (status, text) = error("no-such-program-here".into());
        assert!(status == 127 && text.contains("no-such-program-here") && text.contains("PATH"), "{status} {text}");
        let (status, text) = error(file("script", 0o755));
        assert!(status == 126 && text.contains("#!"), "{status} {text}");
        let (status, text) = error(file("plain", 0o644));
        assert!(status == 126 && text.contains("chmod"), "{status} {text}");
        assert_eq!(run(&[]).await.unwrap_err().exit_status(), 2);
    }
}
