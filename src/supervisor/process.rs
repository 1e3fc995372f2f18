//! Starts and stops the processes of a backend's programs, through the launcher.
//!
//! A program runs in its own process group, outside the node's session. So Ctrl-C on a terminal reaches only scrimp,
//! which drains before it stops the program. Stopping a program stops all its descendants: the module `family` finds them,
//! and `recipients` decides when each gets SIGTERM.
//!
//! A program gets none of scrimp's own variables, and cannot read them or scrimp's memory in `/proc`. If it has a user
//! of its own, it can neither read the key file nor use the admin socket. Its standard input is empty.

mod account;
mod environment;
mod family;
mod helper;
mod launcher;
mod output;
mod port;
mod recipients;
mod script;
mod spec;

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use family::kill_orphans;
pub use helper::serve as serve_helper;
pub use launcher::{Launcher, ReadProcesses, serve as serve_launcher};
use launcher::{Remaining, Request};
pub use port::{free_port, is_free};
use recipients::Scope;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};
use scrimp_config::args::EXIT_CONFIG;
pub use scrimp_config::environment_file::{
    BYTES_MAX as VARIABLES_BYTES_MAX, format as format_variables, parse as parse_variables,
};
use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::name::{Port, ProgramName};
use scrimp_model::worker::ProgramKind;
use scrimp_sys::procfs::Process;
use serde::{Deserialize, Serialize};
pub use spec::{become_program, check, find_program};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How error messages refer to the user of this process.
const OWN_USER: &str = "the user that scrimp runs as";

/// Timeout for a program to exit after SIGKILL. It exits at once unless it hangs in the kernel.
const KILLED_TIMEOUT: Duration = Duration::from_secs(5);

/// Time from SIGTERM to SIGKILL for a program's child processes, if the program has not exited within `stop-timeout`.
const JOB_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between searches for the processes of a stopping program, while its main process still runs.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Backoff between searches for the remaining processes of a program, after its main process has exited or was killed.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// Poll interval for the exit of a program on kernels before Linux 5.3, which have no `pidfd_open`.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// A process that a signal has killed gets this exit status plus the number of the signal, as in a shell.
const SIGNAL_STATUS_BASE: u8 = 128;

/// The exit status of a process that SIGKILL (9) has killed.
const KILLED_STATUS: u8 = SIGNAL_STATUS_BASE + 9;

/// Why a program could not be started.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.failure())]
pub enum CommandError {
    /// The command line has no program.
    Empty,
    /// The program does not exist.
    NotFound(String),
    /// The program is a script or a binary whose interpreter cannot be started. The fields are the program and the
    /// cause.
    NoInterpreter(String, Failure),
    /// The program's user may not execute it. The fields are the program and a description of that user.
    NotAllowed(String, String),
    /// The configuration has errors.
    Config(String),
    /// The program may not start yet. Either scrimp does not listen at the local ports of all internal applications
    /// that programs use (see [`Shared::obstacle`](crate::program::Shared::obstacle)), or the program is a database
    /// whose old process has not exited.
    Obstacle(Failure),
    /// The configuration file was edited after the node read it and before the launcher process read it.
    Edited,
    /// The user in `program.user` does not exist, is not allowed, or this process cannot change to it.
    User(String),
    /// The program's user cannot enter its directory.
    Directory(String),
    /// The environment file cannot be read, or is malformed.
    Variables(String),
    /// An error that the launcher or a helper has reported, with its exit status and description.
    FromLauncher(u8, Failure),
    /// The launcher has exited, or does not respond.
    LauncherLost,
    /// Starting the program failed with an I/O error that no other variant covers.
    Other(String, io::Error),
}

/// The result of a request to the launcher or a helper, in the form that is sent as JSON.
type Outcome = Result<serde_json::Value, WireError>;

/// A [`CommandError`] in the form that is sent as JSON.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum WireError {
    /// Any error without a variant of its own: the exit status, the description and an optional suggested fix.
    Parts(u8, (String, Option<String>)),
    /// The program's user cannot enter its directory. Kept distinct, because `scrimp init` adds its own advice.
    Directory { directory: String },
    /// The program does not exist. Kept distinct, because `scrimp init` adds its own advice.
    NotFound { program: String },
}

impl From<WireError> for CommandError {
    fn from(error: WireError) -> Self {
        match error {
            WireError::Parts(status, parts) => Self::FromLauncher(status, parts.into()),
            WireError::Directory { directory } => Self::Directory(directory),
            WireError::NotFound { program } => Self::NotFound(program),
        }
    }
}

impl From<CommandError> for WireError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Directory(directory) => Self::Directory { directory },
            CommandError::NotFound(program) => Self::NotFound { program },
            _ => Self::Parts(error.exit_status(), error.failure().into_parts()),
        }
    }
}

impl CommandError {
    /// Returns the description of the error, with a suggested fix.
    #[must_use]
    pub fn failure(&self) -> Failure {
        match self {
            Self::Empty => Failure::new("the command after -- is missing", "add it, or remove the --"),
            Self::NotFound(name) => Failure::new(
                format!("cannot start {name}: there is no such program"),
                "check the spelling and PATH, or use the full path",
            ),
            Self::NoInterpreter(name, cause) => cause.context(format!("cannot start {name}")),
            Self::NotAllowed(name, user) => Failure::new(
                format!("cannot start {name}: permission denied"),
                format!("make it executable (chmod +x) for {user}, in a directory that this user can enter"),
            ),
            Self::Edited => Failure::new(
                "the program's settings have changed in their file",
                "run `scrimp restart` when the file is complete",
            ),
            Self::LauncherLost => Failure::new(
                "the process `scrimp launcher`, which starts the programs, has exited or hangs",
                "start the backend again",
            ),
            Self::Obstacle(failure) | Self::FromLauncher(_, failure) => failure.clone(),
            Self::Config(text) => text.into(),
            Self::User(text) => Failure::from(text).context("program.user"),
            Self::Directory(text) => Failure::from(text).context("program.directory"),
            Self::Variables(text) => Failure::from(text).context("program.environment-file"),
            Self::Other(name, error) => Failure::of(error).context(format!("cannot start {name}")),
        }
    }

    /// Returns scrimp's exit status for this error. As in a shell, it is 127 if the program does not exist, and 126 if
    /// it cannot be started. A usage error is 2, and an invalid setting is 78.
    #[must_use]
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Empty => 2,
            Self::NotFound(_) => 127,
            Self::NoInterpreter(..) | Self::NotAllowed(..) | Self::Other(..) => 126,
            // Do not use exit status 78 (invalid configuration), which would stop a service manager from retrying. A
            // deploy or a mount may still create the directory or the environment file.
            Self::Directory(_) | Self::Variables(_) => 126,
            Self::Config(_) | Self::User(_) => EXIT_CONFIG,
            Self::FromLauncher(status, _) => *status,
            Self::Edited | Self::Obstacle(_) | Self::LauncherLost => 1,
        }
    }

    fn cannot_become(user: &str) -> Self {
        Self::User(format!(
            "this process cannot start a program as the user {user}: restart the backend, as root or with \
             `systemctl restart scrimp-backend`"
        ))
    }
}

/// Runs a program in the foreground, attached to the terminal, until it exits. Returns its exit status, or 128 plus the
/// number of the signal that killed it.
///
/// # Errors
/// If `words` is empty, or the program cannot be started.
pub async fn run(words: &[OsString]) -> Result<u8, CommandError> {
    let (name, arguments) = words.split_first().ok_or(CommandError::Empty)?;
    let status = async { with_huge_pages(|| Command::new(name).args(arguments).spawn())?.wait().await }.await;
    status.map(exit_status).map_err(|error| {
        let name = Path::new(name);
        let is_existing_path = name.components().count() > 1 && name.exists();
        explain(name, is_existing_path.then_some(name), OWN_USER, error)
    })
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

/// A running program. Dropping it kills all its processes.
#[derive(Debug)]
pub(crate) struct Program {
    launcher: Arc<Launcher>,
    /// The id of the main process. The launcher reaps it only when this value is dropped, so the id cannot be reused.
    id: u32,
    /// Becomes readable when the main process exits. `None` if the kernel has no `pidfd_open`.
    pidfd: Option<AsyncFd<OwnedFd>>,
    /// The exit status of the main process, once it is known.
    status: Option<u8>,
    /// Whether an upgrade has left one of its processes on the previous binary of scrimp.
    pub(crate) runs_old_scrimp: bool,
}

impl Program {
    /// Has the launcher process start the program `name`. `ports` are environment variables that tell the program its
    /// ports. With `is_next`, the program gets the new settings from the last [`Launcher::check_settings`] instead of
    /// those in use, and the launcher keeps an excerpt of its output.
    pub(crate) fn start(
        launcher: &Arc<Launcher>,
        name: &ProgramName,
        ports: Vec<(String, Port)>,
        is_next: bool,
    ) -> Result<Self, CommandError> {
        launcher.request(&Request::Start { name: name.clone(), is_next, ports }).map(|id| Self::adopt(launcher, id))
    }

    /// Takes over the process `id` from the previous scrimp process, after an upgrade.
    pub(crate) fn take_over(launcher: &Arc<Launcher>, id: u32) -> Self {
        let mut program = Self::adopt(launcher, id);

        // Ask the launcher, because only the program's user may see which binaries its processes run.
        if let Some(current) = Process::current().and_then(|process| process.binary()) {
            program.runs_old_scrimp = launcher.request(&Request::RunsOtherScrimp(id, current)).unwrap_or(false);
        }
        program
    }

    /// Takes ownership of the process `id`, which `launcher` has already started.
    fn adopt(launcher: &Arc<Launcher>, id: u32) -> Self {
        launcher.programs.lock().insert(id);

        let pidfd = Pid::from_raw(id.cast_signed()).and_then(|id| pidfd_open(id, PidfdFlags::empty()).ok());
        let pidfd = pidfd.and_then(|pidfd| watched(pidfd).ok());
        Self { launcher: Arc::clone(launcher), id, pidfd, status: None, runs_old_scrimp: false }
    }

    /// Returns whether the main process has exited. If the launcher is lost, it counts as exited with status 1.
    pub(crate) fn has_ended(&mut self) -> bool {
        self.status = self.status.or_else(|| self.launcher.request(&Request::Status(self.id)).unwrap_or(Some(1)));
        self.status.is_some()
    }

    /// Returns the process id, or `None` if the program is known to have exited.
    pub(crate) fn id(&self) -> Option<u32> {
        self.status.is_none().then_some(self.id)
    }

    /// Returns whether a process of the program has a socket at the port.
    pub(crate) fn has_port(&self, port: Port) -> bool {
        self.launcher.request(&Request::HasPort(self.id, port)).unwrap_or(false)
    }

    /// Waits until the main process exits. Returns its exit status, or 128 plus the number of the signal that killed
    /// it. This is cancellation safe.
    pub(crate) async fn wait(&mut self) -> u8 {
        if self.status.is_none()
            && let Some(pidfd) = &self.pidfd
        {
            tokio::select! {
                _ = pidfd.readable() => {}
                () = self.launcher.wait_until_lost() => {}
            }
        }

        while !self.has_ended() {
            sleep(STATUS_INTERVAL).await;
        }
        self.status.unwrap_or(1)
    }

    /// Sends SIGTERM to the program, and SIGKILL to the processes that still run after `limit`. A child that has had no
    /// SIGTERM by then gets it first, and 5 s more. Returns the same status as [`Program::wait`]. If this is cancelled
    /// and called again, no process gets SIGTERM twice.
    pub(crate) async fn stop(&mut self, limit: Duration, kind: ProgramKind) -> u8 {
        let scope = match kind {
            ProgramKind::Server => Scope::Server,
            ProgramKind::Worker => Scope::Worker,
        };
        if self.terminate(limit, scope).await == Remaining::Spared {
            self.terminate(JOB_TIMEOUT, Scope::All).await;
        }
        self.kill().await
    }

    /// Sends SIGTERM to the processes in `scope`, and waits up to `limit` for the program to exit. Returns which
    /// processes still run.
    async fn terminate(&mut self, limit: Duration, scope: Scope) -> Remaining {
        let deadline = Instant::now() + limit;
        let mut round = 0;

        loop {
            // From the second iteration on, signal only the processes that have lost their parent. A new child may be
            // a cleanup command that its parent started in response to SIGTERM.
            let scope = if scope == Scope::All && round > 0 { Scope::Server } else { scope };
            let spares_jobs = scope == Scope::Worker || round > 0;
            let request = Request::Terminate { id: self.id, spares_jobs, scope: Some(scope) };
            let remaining = self.launcher.request(&request).unwrap_or(Remaining::None);
            if remaining == Remaining::None || Instant::now() >= deadline {
                return remaining;
            }

            if self.status.is_none() {
                let next_search = deadline.min(Instant::now() + SEARCH_INTERVAL);
                let _ = timeout_at(next_search, self.wait()).await;
            } else {
                sleep(SEARCH_BACKOFF.delay(round)).await;
            }
            round += 1;
        }
    }

    /// Kills all processes, and waits up to 5 s for them to exit. Returns the same status as [`Program::wait`].
    pub(crate) async fn kill(&mut self) -> u8 {
        let killed = async {
            let mut round = 0;
            while self.launcher.request(&Request::Kill(self.id)).unwrap_or(false) {
                sleep(SEARCH_BACKOFF.delay(round)).await;
                round += 1;
            }
            self.wait().await
        };

        timeout(KILLED_TIMEOUT, killed).await.unwrap_or(KILLED_STATUS)
    }

    /// Sends SIGKILL again after [`Program::kill`], and returns whether a process was still there.
    pub(crate) fn survives_kill(&self) -> bool {
        let has_processes = self.launcher.request(&Request::Kill(self.id)).unwrap_or(false);

        // The search for processes skips a main process whose first thread has exited, although others may still run.
        let status: Option<u8> = self.launcher.request(&Request::Status(self.id)).unwrap_or(Some(1));
        has_processes || status.is_none()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if self.launcher.request::<()>(&Request::Release(self.id)).is_ok() {
            self.launcher.programs.lock().remove(&self.id);
        }
    }
}

/// Registers a file descriptor with tokio, to wait until it is readable.
#[expect(deprecated, reason = "its successor is unsafe, for types that do not own their descriptor; this one does")]
fn watched(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(descriptor, Interest::READABLE)
}

/// Returns the exit status of a process, or 128 plus the number of the signal that killed it.
#[must_use]
pub fn exit_status(status: ExitStatus) -> u8 {
    status_number(status.code(), status.signal())
}

fn status_number(code: Option<i32>, signal: Option<i32>) -> u8 {
    let number = code.or_else(|| signal.map(|signal| i32::from(SIGNAL_STATUS_BASE) + signal));
    number.and_then(|number| u8::try_from(number).ok()).unwrap_or(1)
}

/// Describes why `user` could not start the program `name`. `file` is its path, if it was found.
fn explain(name: &Path, file: Option<&Path>, user: &str, error: io::Error) -> CommandError {
    let shown = name.display().to_string();

    // The kernel also reports "not found" for an existing script whose interpreter is missing.
    match error.kind() {
        io::ErrorKind::NotFound if let Some(file) = file => {
            CommandError::NoInterpreter(shown, script::missing_interpreter(file))
        }
        io::ErrorKind::NotFound => CommandError::NotFound(shown),
        io::ErrorKind::PermissionDenied => CommandError::NotAllowed(shown, user.to_owned()),
        _ => CommandError::Other(shown, error),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use parking_lot::{Mutex, MutexGuard};

    use super::*;

    /// Returns a lock that each test must hold while it starts a process. Tests are threads of one process, and
    /// `Family::begin` temporarily changes a resource limit of the whole process.
    pub(super) fn lock_spawning() -> MutexGuard<'static, ()> {
        static SPAWNING: Mutex<()> = Mutex::new(());
        SPAWNING.lock()
    }

    #[tokio::test]
    async fn start_errors_have_status_and_fix() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, mode| {
            let path = directory.path().join(name);
            let _lock = lock_spawning();

            // Let a shell write the file. If this process had it open for writing, a child that another test has just
            // forked could keep it open, and executing it would fail with ETXTBSY.
            let write = "echo '#!/no/such/interpreter' > \"$0\"";
            assert!(std::process::Command::new("sh").args(["-c", write]).arg(&path).status().unwrap().success());
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path.into_os_string()
        };
        let error = |word: OsString| {
            let config = scrimp_config::ProcessConfig { command: vec![word], ..Default::default() };
            let error = spec::ProcessSpec::new(config, None, Vec::new())
                .map_or_else(|error| error, |spec| spec.explain(io::ErrorKind::NotFound.into()));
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
