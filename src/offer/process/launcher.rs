//! Runs the program as another user, through privilege separation as in sshd.
//!
//! The node talks to the network, so it must not be able to change users. It starts `scrimp launcher` with its own
//! arguments, and then drops its capabilities. The launcher reads the configuration itself. The node can only send
//! these requests, one in each packet of a socket pair:
//!
//! | request | effect | answer |
//! |---|---|---|
//! | `read HASH` | reads and checks `[program]`, which must have the same hash as the node's copy | |
//! | `keep` | makes those settings the ones in use | |
//! | `start current\|next PORT=…` | starts the program, with 3 descriptors: output, errors, and a socket for its exit status | its process id |
//! | `signal PID NUMBER` | sends TERM, CONT or KILL to a program's process group | |
//! | `port PID PORT` | | whether that group has the port |
//! | `release PID` | kills a program's process group, and forgets it | |
//!
//! Each answer begins with 0, or with the exit status for an error.
//!
//! A hostile program can stall an answer. It has the user of the launcher's thread that acts for it, and of the next
//! program before `exec`, so it can send SIGSTOP to both. Its files can be on a file system that hangs. The node then ends
//! after 20 s, which resumes the launcher. The launcher waits for the end of the node on a thread that gives no answers.

mod server;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use rustix::process::Signal;
use scrimp_config::ProgramConfig;
use scrimp_model::name::Port;
pub use server::serve;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::CommandError;

/// Maximum size of a packet. The variables of 256 applications fit.
const PACKET_BYTES: usize = 32 * 1024;
/// Timeout for an answer. It takes milliseconds, unless a file system hangs. The node waits meanwhile.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The node's connection to its launcher. When it closes, the launcher kills its programs and ends.
#[derive(Debug)]
pub(super) struct Launcher {
    socket: Mutex<OwnedFd>,
    /// Cancelled when the launcher has ended or does not answer.
    pub(super) lost: CancellationToken,
}

impl Launcher {
    /// Starts the launcher. This process must be `scrimp backend`.
    pub(super) fn start() -> io::Result<Arc<Self>> {
        let (socket, other) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_TIMEOUT))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("launcher").args(std::env::args_os().skip(2)).stdin(other).stdout(Stdio::null());
        let (mut child, lost) = (command.spawn()?, CancellationToken::new());
        let ended = lost.clone();
        tokio::spawn(async move {
            let _ = child.wait().await;
            ended.cancel();
        });
        Ok(Arc::new(Self { socket: Mutex::new(socket), lost }))
    }

    /// Lets the launcher read `[program]`. Fails unless it finds the `expected` settings.
    pub(super) fn read_again(&self, expected: &ProgramConfig) -> Result<(), CommandError> {
        self.ask(&format!("read {}", hash(expected)), &[]).map(drop)
    }

    pub(super) fn keep(&self) {
        let _ = self.ask("keep", &[]);
    }

    pub(super) fn launch(
        self: &Arc<Self>,
        ports: &[(String, String)],
        [output, errors]: [OwnedFd; 2],
        is_next: bool,
    ) -> Result<Launched, CommandError> {
        let fail = |error| CommandError::Other("the program".to_owned(), error);
        let (exit, writer) = UnixStream::pair().map_err(fail)?;
        let version = if is_next { "next" } else { "current" };
        let request =
            ports.iter().fold(format!("start {version}"), |text, (name, port)| format!("{text} {name}={port}"));
        let id = self.ask(&request, &[output.as_fd(), errors.as_fd(), writer.as_fd()])?;
        let id = id.parse().map_err(|_| CommandError::LauncherLost)?;
        Ok(Launched { launcher: Arc::clone(self), id, exit, status: None })
    }

    fn ask(&self, request: &str, descriptors: &[BorrowedFd<'_>]) -> Result<String, CommandError> {
        let socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        let exchange = || {
            send(&socket, request, descriptors).ok()?;
            let (answer, _) = receive(&socket)?;
            let (status, text) = answer.split_once(' ')?;
            Some((status.parse::<u8>().ok()?, text.to_owned()))
        };
        // After a timeout, an answer could belong to an earlier request.
        match (!self.lost.is_cancelled()).then(exchange).flatten() {
            Some((0, text)) => Ok(text),
            Some((status, text)) => Err(CommandError::FromLauncher(status, text)),
            None => {
                self.lost.cancel();
                Err(CommandError::LauncherLost)
            }
        }
    }
}

/// Returns a hash that shows an edit between two reads. No permission depends on it.
fn hash(config: &ProgramConfig) -> String {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(config).to_string()
}

/// A program that the launcher has started. Its process id stays reserved until this is dropped.
#[derive(Debug)]
pub(super) struct Launched {
    launcher: Arc<Launcher>,
    id: u32,
    /// Has one byte, the exit status, when the program has ended.
    exit: UnixStream,
    status: Option<u8>,
}

impl Launched {
    /// Returns the process id, or `None` if the program is known to have ended.
    pub(super) fn id(&self) -> Option<u32> {
        self.status.is_none().then_some(self.id)
    }

    pub(super) fn has_ended(&mut self) -> bool {
        let mut byte = [1_u8];
        // The socket does not block. Without the launcher it is closed, which counts as status 1.
        if self.status.is_none() && rustix::io::read(&self.exit, &mut byte[..]).is_ok() {
            self.status = Some(byte[0]);
        }
        self.status.is_some()
    }

    pub(super) async fn wait(&mut self) -> u8 {
        if self.status.is_none() {
            self.status = Some(self.exit.read_u8().await.unwrap_or(1));
        }
        self.status.unwrap_or(1)
    }

    pub(super) fn signal(&self, signal: Signal) {
        let _ = self.launcher.ask(&format!("signal {} {}", self.id, signal.as_raw()), &[]);
    }

    pub(super) fn has_port(&self, port: Port) -> bool {
        self.launcher.ask(&format!("port {} {port}", self.id), &[]).is_ok_and(|answer| answer == "true")
    }
}

impl Drop for Launched {
    fn drop(&mut self) {
        let _ = self.launcher.ask(&format!("release {}", self.id), &[]);
    }
}

fn send(socket: &OwnedFd, text: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    let bytes = &text.as_bytes()[..text.len().min(PACKET_BYTES)];
    retry_on_intr(|| sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// Receives a packet with its descriptors. Returns `None` at the end of the connection, and after any error.
fn receive(socket: &OwnedFd) -> Option<(String, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let (mut control, mut bytes) = (RecvAncillaryBuffer::new(&mut space), vec![0; PACKET_BYTES]);
    let read = || recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC);
    let length = retry_on_intr(read).ok()?.bytes;
    let descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    let descriptors: Vec<OwnedFd> = descriptors.flatten().collect();
    (length > 0).then(|| (String::from_utf8_lossy(&bytes[..length]).into_owned(), descriptors))
}
