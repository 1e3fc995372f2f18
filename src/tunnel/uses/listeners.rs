//! The sockets at which programs connect to internal applications.
//!
//! If the backend or its launcher is killed, the ports stay bound while a program runs, so that no other user can
//! collect its password. Under systemd, they also stay bound until the restart.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::tunnel::{LocalAddress, Use};
use scrimp_report::problem::Problem;
use scrimp_sys::inherited::{self, PassedSocket};
use socket2::{SockAddr, Socket, Type};
use tokio::net::{TcpListener, UnixListener};
use tokio::time::sleep;

use crate::aliases::BACKLOG;

/// Interval of the attempts to reopen a socket that has failed, or whose file was deleted.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// One listening socket.
#[derive(Debug)]
pub(super) enum Listener {
    Tcp(TcpListener),
    /// A Unix socket, with the identity that its file had when the socket was opened.
    Unix(UnixListener, Option<FileId>),
}

/// Identifies a file, even if another one replaces it at the same path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileId {
    device: u64,
    inode: u64,
}

type Sockets = Result<Vec<Arc<Listener>>, Failure>;

/// The listeners for all `[[use]]` entries of a node. Clones share the sockets, and a socket closes when the last clone
/// that has it is dropped.
#[derive(Debug, Clone, Default)]
pub struct UseListeners(pub(super) Vec<(Use, Sockets)>);

/// Whether the sockets of a `[[use]]` entry are open and reachable. A Unix socket is unreachable if its file was
/// deleted or replaced.
fn works((Use { address, .. }, sockets): &(Use, Sockets)) -> bool {
    let is_reachable = |listener: &Arc<Listener>| match (&**listener, address) {
        (Listener::Unix(_, file), LocalAddress::Unix(path)) => file.is_some() && *file == file_at(path),
        _ => true,
    };
    sockets.as_ref().is_ok_and(|sockets| sockets.iter().all(is_reachable))
}

fn file_at(path: &Path) -> Option<FileId> {
    path.symlink_metadata().ok().map(|file| FileId { device: file.dev(), inode: file.ino() })
}

impl UseListeners {
    /// Returns the listeners for `uses`. It reuses the existing sockets that still work, and opens the missing ones.
    #[must_use]
    pub fn next(&self, uses: &[Use]) -> Self {
        let sockets = |entry: &Use| match self.0.iter().find(|old| old.0.address == entry.address && works(old)) {
            Some((_, kept)) => kept.clone(),
            None => open(&entry.address).map_err(|error| explain(entry, &error)),
        };
        Self(uses.iter().map(|entry| (entry.clone(), sockets(entry))).collect())
    }

    /// Retries broken sockets every second, and returns the new listeners when one has opened or fails with a different
    /// error. Also returns them if the file of a Unix socket has disappeared.
    pub(super) async fn wait_for_repair(&self) -> Self {
        let can_change =
            self.0.iter().any(|(entry, sockets)| sockets.is_err() || matches!(entry.address, LocalAddress::Unix(_)));
        if !can_change {
            return std::future::pending().await;
        }

        loop {
            sleep(REPAIR_INTERVAL).await;

            let has_lost_file = self.0.iter().any(|entry| entry.1.is_ok() && !works(entry));
            let next = self.next(&self.uses());
            if has_lost_file || next.failures().ne(self.failures()) {
                return next;
            }
        }
    }

    /// Returns the `[[use]]` of each listener.
    #[must_use]
    pub fn uses(&self) -> Vec<Use> {
        self.0.iter().map(|(entry, _)| entry.clone()).collect()
    }

    fn failures(&self) -> impl Iterator<Item = (&Use, &Failure)> {
        self.0.iter().filter_map(|(entry, sockets)| Some((entry, sockets.as_ref().err()?)))
    }

    /// Returns why the first `[[use]]` entry without a socket has failed, with a suggested fix for the user. Entries in `known`
    /// are skipped.
    #[must_use]
    pub fn error(&self, known: &[Use]) -> Option<Failure> {
        self.failures().find(|(entry, _)| !known.contains(entry)).map(|(_, failure)| failure.clone())
    }

    /// Returns the TCP sockets, which the caller keeps open so that no other user can bind their ports. Unix sockets do
    /// not have that risk, and are left out.
    #[must_use]
    pub fn ports(&self) -> Vec<BorrowedFd<'_>> {
        self.listeners()
            .filter_map(|listener| match listener {
                Listener::Tcp(socket) => Some(socket.as_fd()),
                Listener::Unix(..) => None,
            })
            .collect()
    }

    fn listeners(&self) -> impl Iterator<Item = &Listener> {
        self.0.iter().flat_map(|(_, sockets)| sockets.iter().flatten()).map(Arc::as_ref)
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.failures().map(|(entry, failure)| Problem::new(&entry.address, failure.clone()))
    }

    /// Returns copies of the sockets, for the process that replaces this one.
    ///
    /// # Errors
    /// If all file descriptors are in use.
    pub fn sockets(&self) -> io::Result<Vec<PassedSocket>> {
        let copy = |listener: &Listener| match listener {
            Listener::Tcp(socket) => PassedSocket::copy(socket, false),
            Listener::Unix(socket, _) => PassedSocket::copy(socket, false),
        };
        self.listeners().map(copy).collect()
    }
}

fn open(address: &LocalAddress) -> io::Result<Vec<Arc<Listener>>> {
    let listeners = match address {
        LocalAddress::Unix(path) => {
            let socket = inherit(&SockAddr::unix(path)?, || scrimp_sys::paths::listen(path))?;
            vec![Listener::Unix(UnixListener::from_std(socket.into())?, file_at(path))]
        }
        LocalAddress::Ip(address) => {
            let bind = |address: SocketAddr| {
                let socket = inherit(&address.into(), || std::net::TcpListener::bind(address))?;
                TcpListener::from_std(socket.into()).map(Listener::Tcp)
            };

            // Listen at ::1 too. `localhost` may resolve to it first, and another user who listened there could collect
            // the program's password.
            match (bind(*address)?, bind((Ipv6Addr::LOCALHOST, address.port()).into())) {
                (_, Err(taken)) if taken.kind() == io::ErrorKind::AddrInUse => return Err(taken),
                (ipv4, ipv6) => [ipv4].into_iter().chain(ipv6).collect(),
            }
        }
    };
    Ok(listeners.into_iter().map(Arc::new).collect())
}

/// Listens at `address`. Uses the socket inherited from the previous process if there is one, and calls `bind`
/// otherwise.
fn inherit<T: Into<Socket>>(address: &SockAddr, bind: impl FnOnce() -> io::Result<T>) -> io::Result<Socket> {
    let socket = match inherited::take(Type::STREAM, address) {
        Some(passed) => passed.socket,
        None => bind()?.into(),
    };

    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn explain(Use { app, address }: &Use, error: &io::Error) -> Failure {
    const STOP: &str = "find that program with `ss -lnp` and stop it, or change this [[use]]";
    let is_taken = error.kind() == io::ErrorKind::AddrInUse;

    let failure = match address {
        LocalAddress::Ip(_) if is_taken => Failure::new("another program has taken that port, there or at ::1", STOP),
        LocalAddress::Ip(_) => Failure::of(error).or_fix("choose a port from 1024 on"),
        LocalAddress::Unix(_) if is_taken => {
            Failure::new("another file or program has taken that path", "remove the file")
        }
        LocalAddress::Unix(_) => Failure::of(error)
            .or_fix("let scrimp's user write to its directory; in /run, tmpfiles.d must create that at each boot"),
    };
    failure.context(format!("cannot listen at {address} for {app}"))
}
