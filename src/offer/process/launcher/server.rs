//! The launcher's process. It can change users, and does not trust the node.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::net::{SendFlags, Shutdown, shutdown};
use rustix::process::{
    DumpableBehavior, Pid, Signal, WaitId, WaitIdOptions, geteuid, kill_process_group, set_dumpable_behavior,
    set_parent_process_death_signal, setsid, waitid,
};
use scrimp_model::name::Port;
use scrimp_sys::permissions::{Untrusted, changeable_part};
use scrimp_sys::program::inherited_variables;
use tokio::signal::unix::{SignalKind, signal};

use super::{hash, receive, send};
use crate::process::account::Account;
use crate::process::spec::{ProcessSpec, Versions};
use crate::process::starter::{ReadConfig, read_program};
use crate::process::{CommandError, port, status_number, with_huge_pages};

/// Maximum number of programs. Each restart adds one, until the old program has finished its requests.
const PROGRAMS_MAX: usize = 64;
/// How long to wait for the last answer after the node has ended. A start takes milliseconds, unless it hangs.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const NEEDS_OTHER_USER: &str = "the program would get scrimp's own user: name its user under [program]";

/// Answers the requests on standard input until the node ends, and then kills the remaining programs. Must be called in
/// a tokio runtime, and blocks it.
///
/// # Errors
/// If this process was not started by a backend.
pub fn serve(read: ReadConfig) -> io::Result<()> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::net::sockopt::socket_type(&socket)?;
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // Without a controlling terminal, the program cannot type into that of root.
    setsid()?;
    // A program may have suspended this process.
    set_parent_process_death_signal(Some(Signal::CONT))?;
    // `pkill scrimp` must leave it to the node to stop the program.
    let kinds = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()];
    let kinds = kinds.into_iter().chain([SignalKind::user_defined1(), SignalKind::user_defined2()]);
    let _ignored = kinds.map(signal).collect::<io::Result<Vec<_>>>()?;
    let (programs, requests) = (Programs::default(), socket.try_clone()?);
    let server = Server { read, specs: Versions::new(), programs: programs.clone() };
    // An answer can hang, so another thread gives them. This one only waits until the connection closes.
    let (done, answered) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        server.run(&requests);
        let _ = done.send(());
    })?;
    let _ = retry_on_intr(|| poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], None));
    let _ = answered.recv_timeout(LAST_ANSWER_TIMEOUT);
    programs.lock().values().for_each(|program| program.signal(Signal::KILL));
    Ok(())
}

struct Server {
    read: ReadConfig,
    specs: Versions<ProcessSpec>,
    programs: Programs,
}

/// The programs by process id.
#[derive(Clone, Default)]
struct Programs(Arc<Mutex<BTreeMap<u32, Started>>>);

impl Programs {
    /// Locks the table. Do nothing that can hang while it is locked.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u32, Started>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A program that was not released yet. It is not reaped before, so no other process can get the id of its group.
struct Started {
    group: Pid,
    account: Account,
    /// Dropping this lets the program be reaped.
    _reserved: mpsc::Sender<()>,
}

impl Started {
    fn signal(&self, signal: Signal) {
        let _ = self.account.run(|| kill_process_group(self.group, signal));
    }
}

impl Server {
    fn run(mut self, socket: &OwnedFd) {
        while let Some((request, descriptors)) = receive(socket) {
            let answer = match self.answer(&request, descriptors) {
                Some(Ok(text)) => format!("0 {text}"),
                Some(Err(error)) => format!("{} {error}", error.exit_status()),
                None => "1 the launcher has refused a request".to_owned(),
            };
            if send(socket, &answer, &[]).is_err() {
                break;
            }
        }
        let _ = shutdown(socket, Shutdown::Both);
    }

    /// Returns `None` for a request that is not allowed.
    fn answer(&mut self, request: &str, descriptors: Vec<OwnedFd>) -> Option<Result<String, CommandError>> {
        let words: Vec<&str> = request.split(' ').collect();
        match words.as_slice() {
            ["read", expected] => return Some(self.read_again(expected).map(|()| String::new())),
            ["keep"] => self.specs.keep(),
            ["start", version, ports @ ..] if self.programs.lock().len() < PROGRAMS_MAX => {
                let ports: Vec<_> = ports.iter().copied().map(port_variable).collect::<Option<_>>()?;
                return Some(self.start(*version == "next", &ports, descriptors.try_into().ok()?));
            }
            ["signal", id, number] => {
                let allowed = [Signal::TERM, Signal::CONT, Signal::KILL];
                let signal = allowed.into_iter().find(|signal| number.parse::<i32>() == Ok(signal.as_raw()))?;
                self.programs.lock().get(&id.parse::<u32>().ok()?)?.signal(signal);
            }
            ["port", id, number] => {
                let (id, number) = (id.parse::<u32>().ok()?, Port::new(number.parse().ok()?)?);
                let (group, account) =
                    self.programs.lock().get(&id).map(|program| (program.group, program.account.clone()))?;
                return Some(Ok(account.run(|| port::has_socket(group, number)).ok()?.to_string()));
            }
            // If the program went on, the node could start any number of them.
            ["release", id] => self.programs.lock().remove(&id.parse::<u32>().ok()?)?.signal(Signal::KILL),
            _ => return None,
        }
        Some(Ok(String::new()))
    }

    fn read_again(&mut self, expected: &str) -> Result<(), CommandError> {
        let (program, file) = read_program(&self.read)?;
        file.as_deref().map_or(Ok(()), check_protected)?;
        if hash(&program) != expected {
            return Err(CommandError::Edited);
        }
        let spec = ProcessSpec::new(program, inherited_variables())?;
        account(&spec)?;
        self.specs.propose(spec);
        Ok(())
    }

    fn start(
        &mut self,
        is_next: bool,
        ports: &[(String, String)],
        [output, errors, exit]: [OwnedFd; 3],
    ) -> Result<String, CommandError> {
        let spec = self.specs.get(is_next)?;
        let account = account(spec)?.clone();
        let spawn = || -> Result<Child, CommandError> {
            let mut command = spec.command(ports, [output, errors])?;
            with_huge_pages(|| command.stdin(Stdio::null()).spawn()).map_err(|error| spec.explain(error))
        };
        let child = account.run(spawn).map_err(|error| spec.explain(error))??;
        let (id, (reserved, released)) = (child.id(), mpsc::channel());
        let started = Started { group: Pid::from_child(&child), account, _reserved: reserved };
        if let Err(error) = thread::Builder::new().spawn(move || watch(child, &exit, &released)) {
            started.signal(Signal::KILL);
            return Err(spec.explain(error));
        }
        self.programs.lock().insert(id, started);
        Ok(id.to_string())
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

/// Returns the user of a program. A program with the launcher's own user would get its capabilities.
fn account(spec: &ProcessSpec) -> Result<&Account, CommandError> {
    spec.account.as_ref().ok_or_else(|| CommandError::User(NEEDS_OTHER_USER.to_owned()))
}

/// Writes the exit status of a program to `exit`, and reaps it when it is released.
fn watch(mut child: Child, exit: &OwnedFd, released: &mpsc::Receiver<()>) {
    let id = Pid::from_child(&child);
    let ended = retry_on_intr(|| waitid(WaitId::Pid(id), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT));
    let status = ended.ok().flatten().map_or(1, |ended| status_number(ended.exit_status(), ended.terminating_signal()));
    // The descriptor comes from the node, which could have filled it.
    let _ = rustix::net::send(exit, &[status], SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    let _ = released.recv();
    let _ = child.wait();
}

/// Parses `PORT=8080` or `PORT_WEB=8080`. The node can set no other variable, such as `LD_PRELOAD`.
fn port_variable(word: &str) -> Option<(String, String)> {
    let (name, port) = word.split_once('=')?;
    let port: u16 = port.parse().ok()?;
    (name == "PORT" || name.starts_with("PORT_")).then(|| (name.to_owned(), port.to_string()))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn node_can_ask_only_about_ports_and_its_own_programs() {
        let read: ReadConfig = Box::new(|| unreachable!());
        let mut server = Server { read, specs: Versions::new(), programs: Programs::default() };
        let mut is_allowed = |request: &str| {
            let null = || OwnedFd::from(File::open("/dev/null").unwrap());
            server.answer(request, vec![null(), null(), null()]).is_some()
        };
        assert!(is_allowed("start next PORT=1 PORT_WEB=1"));
        for request in ["start next LD_PRELOAD=1", "start next PORT=x", "signal 1 9", "port 1 80", "run sh", ""] {
            assert!(!is_allowed(request), "{request}");
        }
    }

    #[test]
    fn program_is_reaped_although_its_exit_socket_is_full() {
        let (mut exit, _unread) = UnixStream::pair().unwrap();
        exit.set_nonblocking(true).unwrap();
        while exit.write(&[0]).is_ok() {}
        exit.set_nonblocking(false).unwrap();
        let (child, (_, released)) = (std::process::Command::new("true").spawn().unwrap(), mpsc::channel());
        let watcher = thread::spawn(move || watch(child, &exit.into(), &released));
        scrimp_sys::testing::until("the program is reaped", || watcher.is_finished());
    }
}
