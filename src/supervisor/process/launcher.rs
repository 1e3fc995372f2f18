//! Starts the programs in another process, `scrimp launcher`. That separates privileges as in sshd, and lets the programs
//! outlive an upgrade of the node.
//!
//! The node talks to the network, so it must not be able to change users. It starts the launcher with its own arguments,
//! and then drops its capabilities. It can only send a [`Request`], as JSON in one packet of a socket pair. Before the
//! launcher acts for another user, it finds the same settings in the configuration files itself.
//!
//! After an upgrade, a newer node speaks to this launcher. So requests may be added, but not changed. This
//! launcher ignores a new setting of a program. A version that adds one must ask for the launcher's version first.
//!
//! A [helper](super::helper) does all work for another user. If the launcher hangs all the same, the node ends after 20 s.
//! The launcher waits for the end of the node on a thread that gives no answers.

mod server;

use std::collections::BTreeSet;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use rustix::process::{DumpableBehavior, geteuid, set_dumpable_behavior};
use scrimp_config::{ProcessConfig, ProgramConfig};
use scrimp_model::name::{Port, ProgramName, Release};
use scrimp_model::tunnel::USES_MAX;
use scrimp_sys::inherited::{self, PassedSocket};
use scrimp_sys::users;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
pub use server::{ReadProcesses, serve};
use tokio::process::Command;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{CommandError, Outcome, watched};

/// Maximum size of a packet. A command of 16 KiB fits, and so do the variables of 256 applications.
const PACKET_BYTES: usize = 96 * 1024;
/// Room for the sockets in one packet. Each `[[use]]` has at most two.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(2 * USES_MAX));

/// Timeout for the launcher's response, during which the node blocks. A response takes milliseconds, unless a file
/// system hangs.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for a program's output pipe to close. It is needed because a program that still runs keeps the pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(300);
const OUTPUT_INTERVAL: Duration = Duration::from_millis(10);

/// A request of the node. A `u32` is the process id of a program that the launcher has started.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Answers with the launcher's version.
    Version,
    /// Checks the settings of a program, and reads its variables. Answers whether it has a user of its own.
    Read(ProgramName, ProcessConfig),
    /// Makes the settings of the last `Read` the ones in use.
    Keep(ProgramName),
    /// Forgets the settings of a program.
    Forget(ProgramName),
    /// Starts a program, and answers with its process id. With `is_next`, it has the settings of the last `Read`, and
    /// the end of its output is kept.
    Start { name: ProgramName, is_next: bool, ports: Vec<(String, Port)> },
    /// Answers with the last part of the directory that `Start` uses, or `None`.
    DirectoryName { name: ProgramName, is_next: bool },
    /// Answers with the output that is kept: whether more can come, and its last lines.
    Output(ProgramName),
    /// Answers with the exit status, or `None`.
    Status(u32),
    /// Answers whether a process of the program has a socket at the port.
    HasPort(u32, Port),
    /// Sends SIGTERM to the process groups of the program that have not got it, and answers with a [`Remaining`]. With
    /// `spares_jobs`, a group whose parent still runs is left to that parent.
    Terminate { id: u32, spares_jobs: bool },
    /// Sends SIGKILL to all processes of the program, and answers whether there was one.
    Kill(u32),
    /// Kills the program, and forgets it.
    Release(u32),
    /// Keeps the sockets that come with the packet open, in place of the earlier ones.
    Hold,
    /// Answers whether the last `Read` has found the settings, the release and the variables that are in use.
    IsUnchanged(ProgramName),
}

/// The processes that are left of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Remaining {
    None,
    /// All of them have got SIGTERM.
    Terminated,
    /// Some have not got it.
    Spared,
}

/// A response of the launcher: the id of the request, and its result.
type Response = (u64, Outcome);

/// The node's connection to its launcher. When it closes, the launcher kills its programs and ends.
#[derive(Debug)]
pub struct Launcher {
    /// `None` after another node has taken over.
    socket: Mutex<Option<OwnedFd>>,
    /// Cancelled when the launcher has ended or does not answer.
    lost: CancellationToken,
    /// The task that notices its end. It has a copy of the socket.
    watcher: AbortHandle,
    /// The process ids of the programs that it has not released.
    pub(crate) programs: Mutex<BTreeSet<u32>>,
}

impl Launcher {
    /// Starts the launcher if this process has the right to change users and is not root. Then drops that right. Must be
    /// called in a tokio runtime, and before a thread starts: each thread has its own capabilities.
    ///
    /// # Errors
    /// If the launcher cannot start, or the capabilities stay.
    pub fn separate_privileges() -> Result<Option<Arc<Self>>, CommandError> {
        let needs_launcher_now = users::can_change_user() && !geteuid().is_root();
        let launcher = if needs_launcher_now { Some(Self::start()?) } else { None };

        users::drop_capabilities().map_err(|error| CommandError::Other("the backend".to_owned(), error))?;
        Ok(launcher)
    }

    /// Starts a launcher with the rights of this process, which must be `scrimp backend`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start() -> Result<Arc<Self>, CommandError> {
        let start = || {
            let (socket, other) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
            // The kernel marks the path of a binary that an upgrade has replaced.
            let path = std::env::current_exe()?;
            let replaced = path.to_str().and_then(|path| path.strip_suffix(" (deleted)"));
            let mut command = replaced.map_or_else(|| Command::new(&path), Command::new);
            command.arg("launcher").args(std::env::args_os().skip(2)).stdin(other).stdout(Stdio::inherit()).spawn()?;
            Self::connect(socket)
        };
        start().map_err(|error| CommandError::Other("the launcher".to_owned(), error))
    }

    /// Returns the launcher of the process that this one replaces, if that has one.
    ///
    /// # Errors
    /// If its socket cannot be used.
    pub fn inherit() -> io::Result<Option<Arc<Self>>> {
        inherited::take_packet_socket().map(Self::connect).transpose()
    }

    fn connect(socket: OwnedFd) -> io::Result<Arc<Self>> {
        // Otherwise each process of the same user can read this one's environment and memory. This also ends core dumps.
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;

        let lost = CancellationToken::new();
        let watcher = {
            let socket = watched(socket.try_clone()?)?;
            let lost = lost.clone();
            tokio::spawn(async move {
                while let Ok(mut event) = socket.readable().await
                    && !event.ready().is_read_closed()
                {
                    event.clear_ready();
                }
                lost.cancel();
            })
        };

        Ok(Arc::new(Self {
            socket: Mutex::new(Some(socket)),
            lost,
            watcher: watcher.abort_handle(),
            programs: Mutex::default(),
        }))
    }

    /// Returns a copy of the connection, for the process that replaces this one.
    ///
    /// # Errors
    /// If all file descriptors are in use.
    pub fn socket(&self) -> io::Result<Option<PassedSocket>> {
        self.socket.lock().as_ref().map(|socket| PassedSocket::copy(socket, false)).transpose()
    }

    /// Leaves the launcher and all programs to the process that has replaced this one.
    pub(crate) fn disconnect(&self) {
        self.watcher.abort();
        self.socket.lock().take();
    }

    /// Waits until no program can be started or stopped any more.
    pub(crate) async fn wait_until_lost(&self) {
        self.lost.cancelled().await;
    }

    pub(crate) fn version(&self) -> Option<String> {
        self.request(&Request::Version).ok()
    }

    /// Checks that a program could start, and reads its variables. Its earlier settings stay in use until
    /// `keep`. Returns whether it has another user than this process.
    ///
    /// # Errors
    /// The first obstacle, with its remedy.
    pub fn read(&self, program: &ProgramConfig) -> Result<bool, CommandError> {
        self.request(&Request::Read(program.name.clone(), program.process.clone()))
    }

    /// Whether the last [`Launcher::read`] has found the settings that are in use.
    pub(crate) fn is_unchanged(&self, name: &ProgramName) -> bool {
        self.request(&Request::IsUnchanged(name.clone())).unwrap_or(false)
    }

    /// Uses the settings from [`Launcher::read`] for all further starts.
    pub(crate) fn keep(&self, name: &ProgramName) {
        let _ = self.request::<()>(&Request::Keep(name.clone()));
    }

    /// Returns the release that a start runs. With `is_next`, it is that of the last [`Launcher::read`].
    pub(crate) fn release(&self, program: &ProgramConfig, is_next: bool) -> Option<Release> {
        let request = Request::DirectoryName { name: program.name.clone(), is_next };
        program.release.clone().or_else(|| self.request::<Option<String>>(&request).ok()??.parse().ok())
    }

    pub(crate) fn forget(&self, name: &ProgramName) {
        let _ = self.request::<()>(&Request::Forget(name.clone()));
    }

    /// Returns the last lines of the program that the last restart has started. Waits for at most 300 ms until all its
    /// output is passed on.
    pub(crate) async fn last_lines(&self, name: &ProgramName) -> Vec<String> {
        let deadline = Instant::now() + OUTPUT_TIMEOUT;
        loop {
            let (is_open, lines): (bool, _) = self.request(&Request::Output(name.clone())).unwrap_or_default();
            if !is_open || Instant::now() >= deadline {
                return lines;
            }
            sleep(OUTPUT_INTERVAL).await;
        }
    }

    /// Makes the launcher keep the ports of `[[use]]` until it has killed the programs, in case this process dies.
    pub fn hold(&self, sockets: &[BorrowedFd<'_>]) {
        let _ = self.request_with::<()>(&Request::Hold, sockets);
    }

    pub(super) fn request<T: DeserializeOwned>(&self, request: &Request) -> Result<T, CommandError> {
        self.request_with(request, &[])
    }

    /// Sends `request` with `sockets` attached, and blocks until the response arrives. Without a valid response, the
    /// launcher counts as lost from then on.
    fn request_with<T: DeserializeOwned>(
        &self,
        request: &Request,
        sockets: &[BorrowedFd<'_>],
    ) -> Result<T, CommandError> {
        let id = fastrand::u64(..);
        let packet = serde_json::to_vec(&(id, request)).ok().filter(|packet| packet.len() <= PACKET_BYTES);
        let packet = packet.ok_or_else(|| CommandError::Config("the command is too long: use a script".to_owned()))?;
        let socket = self.socket.lock();
        if let Some(socket) = socket.as_ref()
            && !self.lost.is_cancelled()
            && send(socket, &packet, sockets).is_ok()
            && let Some(result) = receive_result(socket, id)
        {
            return result;
        }

        self.lost.cancel();
        Err(CommandError::LauncherLost)
    }
}

/// Receives the result of the request `id`. Returns `None` after a timeout, a closed connection or an invalid response.
fn receive_result<T: DeserializeOwned>(socket: &OwnedFd, id: u64) -> Option<Result<T, CommandError>> {
    loop {
        let (packet, _) = receive(socket)?;
        let (response_id, outcome): Response = serde_json::from_slice(&packet).ok()?;

        // Skip responses to other requests. A new process may have left one behind in an upgrade that failed.
        if response_id != id {
            continue;
        }

        return match outcome {
            Ok(value) => serde_json::from_value(value).ok().map(Ok),
            Err(error) => Some(Err(error.into())),
        };
    }
}

fn send(socket: &OwnedFd, packet: &[u8], sockets: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(sockets));
    Ok(retry_on_intr(|| sendmsg(socket, &[IoSlice::new(packet)], &mut control, SendFlags::NOSIGNAL))?)
}

/// Receives a packet with its sockets. Returns `None` at the end of the connection, and after any error.
fn receive(socket: &OwnedFd) -> Option<(Vec<u8>, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut packet = vec![0; PACKET_BYTES];
    let read = || recvmsg(socket, &mut [IoSliceMut::new(&mut packet)], &mut control, RecvFlags::CMSG_CLOEXEC);
    let length = retry_on_intr(read).ok()?.bytes;
    packet.truncate(length);
    let sockets = match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(sockets)) => sockets.collect(),
        _ => Vec::new(),
    };
    (length > 0).then_some((packet, sockets))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_the_launcher() {
        use scrimp_model::testing::{add_fixture, check_json};

        let name = || "shop".parse::<ProgramName>().unwrap();
        let port = Port::new(8080).unwrap();
        let process = ProcessConfig {
            command: vec!["serve".into()],
            directory: Some("/srv".into()),
            environment_file: Some("/a.env".into()),
            site_variables: vec!["/b.env".into()],
            user: Some("shop".into()),
        };
        let requests = [
            Request::Version,
            Request::Read(name(), process),
            Request::Keep(name()),
            Request::Forget(name()),
            Request::Start { name: name(), is_next: true, ports: vec![("PORT".into(), port)] },
            Request::DirectoryName { name: name(), is_next: true },
            Request::Output(name()),
            Request::Status(7),
            Request::HasPort(7, port),
            Request::Terminate { id: 7, spares_jobs: true },
            Request::Kill(7),
            Request::Release(7),
            Request::Hold,
            Request::IsUnchanged(name()),
        ];
        let errors = [
            CommandError::Config("no".into()),
            CommandError::Directory("no".into()),
            CommandError::NotFound("serve".into()),
        ];
        let responses: [Response; 3] = errors.map(|error| (1, Err(error.into())));
        let remaining = [Remaining::None, Remaining::Terminated, Remaining::Spared];

        add_fixture("launcher.json", &serde_json::to_vec(&(requests, responses, remaining)).unwrap());
        check_json::<(Vec<Request>, Vec<Response>, Vec<Remaining>)>("launcher.json");
    }
}
