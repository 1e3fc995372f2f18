//! The launcher's process. It may be able to change users, and does not trust the node.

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

use super::{Answer, Remaining, Request, receive, send};
use crate::process::account::Account;
use crate::process::family::{Family, OomScore};
use crate::process::helper::{self, Task};
use crate::process::output::Output;
use crate::process::spec::ProcessSpec;
use crate::process::{CommandError, status_number};

/// Maximum number of runs of one program. Each restart adds one, until the old one has finished its requests.
const RUNS_MAX: usize = 16;
/// Maximum number of names. Removed programs count until they have ended.
const NAMES_MAX: usize = 2 * PROGRAMS_MAX;
/// How long to wait for the last answer after the node has ended. A start takes milliseconds, unless it hangs.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of searches for the processes of a program at the end. They may fork meanwhile.
const KILLS_MAX: usize = 20;

/// Reads the programs in the configuration: see [`scrimp_config::processes`].
pub type ReadProcesses = Box<dyn Fn() -> Result<Vec<WrittenProcess>, ConfigErrors> + Send>;

/// Answers the requests on standard input until the node ends, and then kills the remaining programs. Must be called in
/// a tokio runtime, and blocks it.
///
/// # Errors
/// If this process was not started by a backend.
pub fn serve(read: ReadProcesses) -> io::Result<()> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::net::sockopt::socket_type(&socket)?;
    // The next step makes root the owner of this process's files in `/proc`.
    let oom_score = OomScore::open();
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // Without a controlling terminal, the program cannot type into that of root.
    setsid()?;
    // A program with the same user may have suspended this process.
    set_parent_process_death_signal(Some(Signal::CONT))?;
    // `pkill scrimp` must leave it to the node to stop the programs.
    let kinds = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()];
    let kinds = kinds.into_iter().chain([SignalKind::user_defined1(), SignalKind::user_defined2()]);
    let _ignored = kinds.map(signal).collect::<io::Result<Vec<_>>>()?;
    let (server, requests) = (Server::new(read, oom_score), socket.try_clone()?);
    let runs = server.runs.clone();
    let _ports = Arc::clone(&server.ports);
    // An answer can hang, so another thread gives them. This one only waits until the connection closes.
    let (done, answered) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        server.run(&requests);
        let _ = done.send(());
    })?;
    let _ = retry_on_intr(|| poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], None));
    let _ = answered.recv_timeout(LAST_ANSWER_TIMEOUT);
    let mut left: Vec<Run> = runs.lock().values().cloned().collect();
    for _ in 0..KILLS_MAX {
        left.retain(Run::kill);
    }
    Ok(())
}

struct Server {
    read: ReadProcesses,
    oom_score: OomScore,
    programs: BTreeMap<ProgramName, Known>,
    runs: Runs,
    /// The released programs that may still have a process.
    dying: Vec<Run>,
    /// The sockets of the last [`Request::Hold`]. They close after the programs were killed.
    ports: Arc<Mutex<Vec<OwnedFd>>>,
}

/// The settings of a program.
#[derive(Default)]
struct Known {
    current: Option<ProcessSpec>,
    /// The settings that a restart is trying.
    next: Option<ProcessSpec>,
    /// The output of its last restart.
    output: Output,
}

/// The runs by process id. Do nothing that can hang while the table is locked.
type Runs = Arc<Mutex<BTreeMap<u32, Run>>>;

/// A program that was not released yet. It is not reaped before, so no other process can get the id of its group.
#[derive(Clone)]
struct Run {
    name: ProgramName,
    family: Family,
    account: Option<Account>,
    /// The process groups that have got SIGTERM.
    terminated: BTreeSet<u32>,
}

impl Run {
    /// Returns the exit status of the first process. With `NOWAIT`, its id stays reserved.
    fn status(&self, options: WaitIdOptions) -> Option<u8> {
        let first = Pid::from_raw(self.family.first.cast_signed())?;
        let options = options | WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        let ended = retry_on_intr(|| waitid(WaitId::Pid(first), options)).ok()??;
        Some(status_number(ended.exit_status(), ended.terminating_signal()))
    }

    fn terminate(&mut self, spares_jobs: bool) -> Remaining {
        let task = Task::Terminate { family: self.family, terminated: self.terminated.clone(), spares_jobs };
        let Ok((terminated, remaining)) = task.run(self.account.as_ref()) else { return Remaining::Spared };
        self.terminated = terminated;
        remaining
    }

    /// Returns whether there was a process.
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

    /// Returns a copy, so that the lock is not held while the run is used.
    fn find(&self, id: u32) -> Option<Run> {
        self.runs.lock().get(&id).cloned()
    }

    fn run(mut self, socket: &OwnedFd) {
        while let Some((packet, sockets)) = receive(socket)
            && let Ok((number, request)) = serde_json::from_slice(&packet)
        {
            // A kill fails while no process can start. So it is repeated before anything else.
            self.reap();
            let request = serde_json::from_value(request).ok();
            if matches!(request, Some(Request::Hold)) {
                *self.ports.lock() = sockets;
            }
            let answer: Answer = match request.and_then(|request| self.answer(request)) {
                Some(result) => (number, result.map_err(Into::into)),
                None => {
                    (number, Err(CommandError::FromLauncher(1, "the launcher has refused a request".into()).into()))
                }
            };
            if send(socket, &serde_json::to_vec(&answer).unwrap_or_default(), &[]).is_err() {
                break;
            }
        }
        let _ = shutdown(socket, Shutdown::Both);
    }

    /// Kills what is left of the released programs, and forgets those that have ended.
    fn reap(&mut self) {
        self.dying.retain(|run| run.kill() || run.status(WaitIdOptions::empty()).is_none());
    }

    /// Returns `None` for a request that is not allowed.
    fn answer(&mut self, request: Request) -> Option<Result<Value, CommandError>> {
        Some(Ok(match request {
            Request::Hold => Value::Null,
            Request::Version => json!(env!("CARGO_PKG_VERSION")),
            Request::Read(name, config) => {
                let has_room = self.programs.contains_key(&name) || self.programs.len() < NAMES_MAX;
                return has_room.then(|| self.read(name, config).map(Value::from));
            }
            Request::Keep(name) => {
                let program = self.programs.get_mut(&name)?;
                program.current = Some(program.next.take()?);
                Value::Null
            }
            Request::IsUnchanged(name) => self.programs.get(&name).map(|known| json!(known.current == known.next))?,
            Request::Forget(name) => self.programs.remove(&name).map(|_| Value::Null)?,
            Request::Start { name, is_next, ports } => {
                // The node can set no other variable, such as `LD_PRELOAD`.
                let is_port =
                    |(name, _): &(String, Port)| name == "PORT" || name.starts_with("PORT_") && !name.contains('=');
                let (own, all) = {
                    let runs = self.runs.lock();
                    (runs.values().filter(|run| run.name == name).count(), runs.len())
                };
                let is_allowed = ports.iter().all(is_port) && own < RUNS_MAX && all < RUNS_MAX * NAMES_MAX;
                return is_allowed.then(|| self.start(name, is_next, &ports).map(Value::from));
            }
            Request::DirectoryName { name, is_next } => {
                let program = self.programs.get(&name)?;
                let spec = if is_next { &program.next } else { &program.current }.as_ref()?;
                let directory: Option<OsString> = Task::Directory(spec.clone()).run(spec.account.as_ref()).ok()?;
                json!(directory.as_ref().and_then(|directory| Path::new(directory).file_name()?.to_str()))
            }
            Request::Output(name) => {
                self.programs.get(&name).map(|known| json!((known.output.is_open(), known.output.last_lines())))?
            }
            Request::Status(id) => json!(self.find(id)?.status(WaitIdOptions::NOWAIT)),
            Request::HasPort(id, port) => {
                let run = self.find(id)?;
                Task::HasSocket(run.family, port).run(run.account.as_ref()).ok()?
            }
            Request::Terminate { id, spares_jobs } => {
                let mut run = self.find(id)?;
                let remaining = run.terminate(spares_jobs);
                self.runs.lock().insert(id, run);
                json!(remaining)
            }
            Request::Kill(id) => json!(self.find(id)?.kill()),
            // If the program went on, the node could start any number of them.
            Request::Release(id) => {
                let run = self.find(id)?;
                self.dying.push(run);
                self.reap();
                self.runs.lock().remove(&id);
                Value::Null
            }
        }))
    }

    /// Returns whether the program has another user.
    fn read(&mut self, name: ProgramName, config: ProcessConfig) -> Result<bool, CommandError> {
        let account = Account::choose(config.user.as_deref()).map_err(CommandError::User)?;
        let has_account = account.is_some();
        // With its own user, the node could start anything itself.
        if has_account {
            let all = (self.read)().map_err(|config_errors| CommandError::Config(config_errors.to_string()))?;
            let is_it = |written: &&WrittenProcess| {
                written.process == config && written.name.iter().all(|written| *written == name)
            };
            all.iter().find(is_it).ok_or(CommandError::Edited)?.file.as_deref().map_or(Ok(()), check_protected)?;
        }
        let spec = ProcessSpec::new(config, account, inherited_variables())?;
        self.programs.entry(name).or_default().next = Some(spec);
        Ok(has_account)
    }

    fn start(&mut self, name: ProgramName, is_next: bool, ports: &[(String, Port)]) -> Result<u32, CommandError> {
        let program = self.programs.get_mut(&name).ok_or(CommandError::Empty)?;
        let spec = if is_next { &program.next } else { &program.current }.as_ref().ok_or(CommandError::Empty)?;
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

/// Fails if the node, which has the user and the groups of this process, can change the configuration file. A node that
/// runs as root has nothing to gain.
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
        assert!(server.answer(start("PORT_WEB")).is_some());
        let others = [Request::Kill(1), Request::Terminate { id: 1, spares_jobs: false }, Request::HasPort(1, port)];
        for request in [start("LD_PRELOAD"), start("PORT_A=b")].into_iter().chain(others) {
            let shown = format!("{request:?}");
            assert!(server.answer(request).is_none(), "{shown}");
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
            server.answer(Request::Start { name, is_next: false, ports: Vec::new() }).is_some_and(|id| id.is_ok())
        };
        assert_eq!((0..=RUNS_MAX).filter(|_| start("a")).count(), RUNS_MAX);
        assert!(start("b"));
    }
}
