//! The main loop of `scrimp launcher`. This process may be privileged to change users, so it does not trust the node.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::net::{Shutdown, shutdown};
use rustix::process::{
    DumpableBehavior, Pid, Signal, WaitId, WaitIdOptions, geteuid, set_dumpable_behavior,
    set_parent_process_death_signal, setsid, waitid,
};
use scrimp_config::{ConfigErrors, PROGRAMS_MAX, ProcessConfig, WrittenProcess};
use scrimp_model::name::{Port, ProgramName};
use scrimp_sys::permissions::{Untrusted, changeable_part};
use scrimp_sys::program::inherited_variables;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use super::{Remaining, Request, Response, receive, send};
use crate::process::account::Account;
use crate::process::family::{Family, OomScore};
use crate::process::helper::{self, Task};
use crate::process::output::Output;
use crate::process::recipients::Scope;
use crate::process::spec::ProcessSpec;
use crate::process::{CommandError, status_number};

/// Maximum number of simultaneous instances of one program. After each restart, the old instance stays until it has
/// finished its requests.
const RUNS_MAX: usize = 16;

/// Maximum number of programs whose settings the launcher keeps. Removed programs count until they have exited.
const NAMES_MAX: usize = 2 * PROGRAMS_MAX;

/// How long the launcher waits for the request in progress after the node has exited. That request may be starting a
/// program, which must be killed along with the others.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of attempts to kill the programs when the launcher exits. One may not be enough, because a process
/// can fork between being found and being killed.
const KILLS_MAX: usize = 20;

/// Reads the programs in the configuration: see [`scrimp_config::processes`].
pub type ReadProcesses = Box<dyn Fn() -> Result<Vec<WrittenProcess>, ConfigErrors> + Send>;

/// Handles the node's requests on standard input until the node exits, and then kills the remaining programs. Must be
/// called in a tokio runtime, and blocks it.
///
/// # Errors
/// If this process was not started by a backend.
pub fn serve(read: ReadProcesses) -> io::Result<()> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::net::sockopt::socket_type(&socket)?;

    // Open this process's OOM score file first: once the process is not dumpable, its files in `/proc` belong to root.
    let oom_score = OomScore::open();
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;

    // Give up the controlling terminal, so that a program cannot inject input into a terminal of root.
    setsid()?;

    // A program that runs as the same user can suspend this process. Have the kernel send SIGCONT when the node dies,
    // so that this process can still kill the programs.
    set_parent_process_death_signal(Some(Signal::CONT))?;

    // Ignore these signals, so that `pkill scrimp` reaches only the node, which stops the programs gracefully.
    let kinds = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()];
    let kinds = kinds.into_iter().chain([SignalKind::user_defined1(), SignalKind::user_defined2()]);
    let _ignored = kinds.map(signal).collect::<io::Result<Vec<_>>>()?;

    // Keep a reference to the listening sockets that the node hands over (`ports`), so that they close only after the
    // programs have been killed.
    let server = Server::new(read, oom_score);
    let runs = server.runs.clone();
    let _ports = Arc::clone(&server.ports);

    // Handle the node's requests on a second thread, because they can block. This thread only waits for the node's
    // connection to close.
    let requests = socket.try_clone()?;
    let (done, finished) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        server.run(&requests);
        let _ = done.send(());
    })?;
    let _ = retry_on_intr(|| poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], None));
    let _ = finished.recv_timeout(LAST_REQUEST_TIMEOUT);

    let mut alive: Vec<Run> = runs.lock().values().cloned().collect();
    for _ in 0..KILLS_MAX {
        alive.retain(Run::kill);
    }
    Ok(())
}

struct Server {
    read: ReadProcesses,
    oom_score: OomScore,
    programs: BTreeMap<ProgramName, ProgramEntry>,
    runs: Runs,
    /// The program instances that the node no longer tracks, but that may still have a process to kill or to reap.
    dying: Vec<Run>,
    /// The listening sockets from the node's last [`Request::Hold`]. They stay open until the programs have been
    /// killed, so that no other user can take ports that the programs connect to.
    ports: Arc<Mutex<Vec<OwnedFd>>>,
}

/// The settings and the output that the launcher keeps for one program.
#[derive(Default)]
struct ProgramEntry {
    /// The program's settings in use.
    current: Option<ProcessSpec>,
    /// The settings that the program is being restarted with. They replace `current` if the node decides to keep them.
    next: Option<ProcessSpec>,
    /// The output of the process that the latest restart has started.
    output: Output,
}

impl ProgramEntry {
    /// Returns the program's new settings, which a restart is trying out, if `is_next`, and otherwise its settings in
    /// use.
    fn spec(&self, is_next: bool) -> Option<&ProcessSpec> {
        if is_next { self.next.as_ref() } else { self.current.as_ref() }
    }
}

/// The started program instances by process id. Never block while holding the lock: the main thread needs it to kill
/// the programs.
type Runs = Arc<Mutex<BTreeMap<u32, Run>>>;

/// A started instance of a program. Its main process is not reaped until the node tells the launcher to forget the
/// instance, so that the id of its process group cannot be reused.
#[derive(Clone)]
struct Run {
    name: ProgramName,
    family: Family,
    account: Option<Account>,
    /// The processes that have already received SIGTERM.
    terminated: BTreeSet<u32>,
}

impl Run {
    /// Returns the exit status of the main process, or `None` while it runs. Reaps it, unless `options` has `NOWAIT`.
    fn status(&self, options: WaitIdOptions) -> Option<u8> {
        let first = Pid::from_raw(self.family.first.cast_signed())?;
        let options = options | WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        let exit = retry_on_intr(|| waitid(WaitId::Pid(first), options)).ok()??;
        Some(status_number(exit.exit_status(), exit.terminating_signal()))
    }

    fn terminate(&mut self, scope: Scope) -> Remaining {
        let task = Task::Terminate { family: self.family, terminated: self.terminated.clone(), scope };
        let Ok((terminated, remaining)) = task.run(self.account.as_ref()) else { return Remaining::Spared };
        self.terminated = terminated;
        remaining
    }

    /// Sends SIGKILL to all processes of this program instance. Returns `true` if there were any, or if the attempt has
    /// failed.
    fn kill(&self) -> bool {
        Task::Kill(self.family).run(self.account.as_ref()).unwrap_or(true)
    }
}

impl Server {
    fn new(read: ReadProcesses, oom_score: OomScore) -> Self {
        Self {
            read,
            oom_score,
            programs: BTreeMap::new(),
            runs: Runs::default(),
            dying: Vec::new(),
            ports: Arc::default(),
        }
    }

    /// Returns a clone of the program instance with the process id `id`, so that the caller can use it without holding
    /// the lock.
    fn find(&self, id: u32) -> Option<Run> {
        self.runs.lock().get(&id).cloned()
    }

    /// Handles requests until the connection closes or a packet is malformed.
    fn run(mut self, socket: &OwnedFd) {
        while let Some((packet, sockets)) = receive(socket)
            && let Ok((id, request)) = serde_json::from_slice(&packet)
        {
            // Before each request, retry killing the programs that the node no longer tracks. An earlier attempt may
            // have failed because it could not start the helper process or thread that it needs.
            self.reap();

            let request = serde_json::from_value(request).ok();
            if matches!(request, Some(Request::Hold)) {
                *self.ports.lock() = sockets;
            }

            let refused = || Err(CommandError::FromLauncher(1, "the launcher has refused a request".into()));
            let result = request.and_then(|request| self.handle(request)).unwrap_or_else(refused);
            let response: Response = (id, result.map_err(Into::into));
            if send(socket, &serde_json::to_vec(&response).unwrap_or_default(), &[]).is_err() {
                break;
            }
        }

        let _ = shutdown(socket, Shutdown::Both);
    }

    /// Kills the remaining processes of the programs that the node no longer tracks, and forgets those that have fully
    /// exited.
    fn reap(&mut self) {
        self.dying.retain(|run| run.kill() || run.status(WaitIdOptions::empty()).is_none());
    }

    /// Executes one request. Returns `None` if it is not allowed, or refers to an unknown program.
    fn handle(&mut self, request: Request) -> Option<Result<Value, CommandError>> {
        let value = match request {
            Request::Hold => Value::Null,
            Request::Version => json!(env!("CARGO_PKG_VERSION")),

            Request::Read(name, config) => {
                let has_room = self.programs.contains_key(&name) || self.programs.len() < NAMES_MAX;
                if !has_room {
                    return None;
                }
                return Some(self.read(name, config).map(Value::from));
            }
            Request::Keep(name) => {
                let program = self.programs.get_mut(&name)?;
                program.current = Some(program.next.take()?);
                Value::Null
            }
            Request::IsUnchanged(name) => {
                let program = self.programs.get(&name)?;
                json!(program.current == program.next)
            }
            Request::Forget(name) => {
                self.programs.remove(&name)?;
                Value::Null
            }

            Request::Start { name, is_next, ports } => {
                if !self.may_start(&name, &ports) {
                    return None;
                }
                return Some(self.start(name, is_next, &ports).map(Value::from));
            }
            Request::DirectoryName { name, is_next } => {
                let spec = self.programs.get(&name)?.spec(is_next)?;
                let directory: Option<OsString> = Task::Directory(spec.clone()).run(spec.account.as_ref()).ok()?;
                json!(directory.as_ref().and_then(|directory| Path::new(directory).file_name()?.to_str()))
            }
            Request::Output(name) => {
                let output = &self.programs.get(&name)?.output;
                json!((output.is_open(), output.excerpt(name.as_str())))
            }

            Request::Status(id) => json!(self.find(id)?.status(WaitIdOptions::NOWAIT)),
            Request::HasPort(id, port) => {
                let run = self.find(id)?;
                Task::HasSocket(run.family, port).run(run.account.as_ref()).ok()?
            }
            Request::RunsOtherScrimp(id, current) => {
                let run = self.find(id)?;
                Task::RunsOtherScrimp(run.family, current).run(run.account.as_ref()).ok()?
            }
            Request::Terminate { id, spares_jobs, scope } => {
                let scope = scope.unwrap_or(if spares_jobs { Scope::Worker } else { Scope::All });
                let mut run = self.find(id)?;
                let remaining = run.terminate(scope);
                self.runs.lock().insert(id, run);
                json!(remaining)
            }
            Request::Kill(id) => json!(self.find(id)?.kill()),
            // Kill the program before forgetting it. Otherwise a compromised node could bypass the limit on the number
            // of running instances.
            Request::Release(id) => {
                let run = self.find(id)?;
                self.dying.push(run);
                self.reap();
                self.runs.lock().remove(&id);
                Value::Null
            }
        };
        Some(Ok(value))
    }

    /// Returns whether the node may start another instance of the program `name`, with the environment variables in
    /// `ports`.
    fn may_start(&self, name: &ProgramName, ports: &[(String, Port)]) -> bool {
        // Allow only `PORT` and `PORT_*`. With other environment variables, such as `LD_PRELOAD`, a compromised node
        // could run its own code as the program's user.
        let is_port_variable =
            |(name, _): &(String, Port)| name == "PORT" || (name.starts_with("PORT_") && !name.contains('='));

        let runs = self.runs.lock();
        let runs_of_program = runs.values().filter(|run| run.name == *name).count();
        let has_room = runs_of_program < RUNS_MAX && runs.len() < RUNS_MAX * NAMES_MAX;

        has_room && ports.iter().all(is_port_variable)
    }

    /// Checks `config`, and stores it as the next settings of the program `name`. Returns whether the program runs as
    /// another user.
    fn read(&mut self, name: ProgramName, config: ProcessConfig) -> Result<bool, CommandError> {
        let account = Account::choose(config.user.as_deref())?;

        // Run a command as another user only if a protected configuration file has it. A command for the node's own
        // user needs no check, because the node could start it without the launcher.
        let has_account = account.is_some();
        if has_account {
            let processes = (self.read)().map_err(|config_errors| CommandError::Config(config_errors.to_string()))?;
            let is_requested = |written: &&WrittenProcess| {
                written.process == config && written.name.as_ref().is_none_or(|written| *written == name)
            };
            let written = processes.iter().find(is_requested).ok_or(CommandError::Edited)?;
            if let Some(file) = &written.file {
                check_protected(file)?;
            }
        }

        let spec = ProcessSpec::new(config, account, inherited_variables())?;
        self.programs.entry(name).or_default().next = Some(spec);
        Ok(has_account)
    }

    fn start(&mut self, name: ProgramName, is_next: bool, ports: &[(String, Port)]) -> Result<u32, CommandError> {
        let program = self.programs.get_mut(&name).ok_or(CommandError::Empty)?;
        let spec = program.spec(is_next).ok_or(CommandError::Empty)?;

        let output = Output::default();
        let streams = output.streams(name.as_str(), is_next).map_err(|error| spec.explain(error))?;
        let family = self.oom_score.raised(|| Family::begin(|| helper::start(spec, ports, streams)))?;

        let id = family.first;
        self.runs.lock().insert(id, Run { name, family, account: spec.account.clone(), terminated: BTreeSet::new() });
        if is_next {
            program.output = output;
        }
        Ok(id)
    }
}

/// Fails if the unprivileged node, which has the same user and groups as this process, could change the configuration
/// `file` and so run commands as other users. Skips the check for root, which has nothing to gain.
fn check_protected(file: &Path) -> Result<(), CommandError> {
    if geteuid().is_root() {
        return Ok(());
    }

    let fail = |error| CommandError::Config(format!("cannot check the permissions of {}: {error}", file.display()));
    let Some(part) = changeable_part(file, Untrusted::ThisUser).map_err(fail)? else { return Ok(()) };

    let shown = part.display();
    Err(CommandError::Config(format!(
        "scrimp's own user can change {shown}, and so could run any command as another user: run `chown -h root {shown}` \
         and `chmod go-w {shown}`"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::tests::lock_spawning;

    #[test]
    fn node_can_ask_only_about_ports_and_its_own_programs() {
        let mut server = Server::new(Box::new(|| unreachable!()), OomScore::open());
        let port = Port::new(80).unwrap();
        let start = |variable: &str| Request::Start {
            name: "a".parse().unwrap(),
            is_next: true,
            ports: vec![(variable.to_owned(), port)],
        };

        assert!(server.handle(start("PORT_WEB")).is_some());
        let others = [
            Request::Kill(1),
            Request::Terminate { id: 1, spares_jobs: false, scope: None },
            Request::HasPort(1, port),
        ];
        for request in [start("LD_PRELOAD"), start("PORT_A=b")].into_iter().chain(others) {
            let shown = format!("{request:?}");
            assert!(server.handle(request).is_none(), "{shown}");
        }
    }

    #[test]
    fn one_program_cannot_use_up_the_runs_of_another() {
        let _lock = lock_spawning();
        let mut server = Server::new(Box::new(|| unreachable!()), OomScore::open());
        let mut start = |name: &str| {
            let name: ProgramName = name.parse().unwrap();
            let config = ProcessConfig { command: vec!["true".into()], ..ProcessConfig::default() };
            server.programs.entry(name.clone()).or_default().current = ProcessSpec::new(config, None, Vec::new()).ok();
            server.handle(Request::Start { name, is_next: false, ports: Vec::new() }).is_some_and(|id| id.is_ok())
        };

        assert_eq!((0..=RUNS_MAX).filter(|_| start("a")).count(), RUNS_MAX);
        assert!(start("b"));
    }
}
