//! Opens the admin server's sockets.

use std::fs::{self, File, Permissions};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::{inherited, users};
use socket2::{Domain, SockAddr, Socket, Type};

use super::AdminAddr;

/// Length of the kernel's queue of connections that were not accepted yet.
const BACKLOG: i32 = 64;

/// Number of attempts to lock the directory of a unix socket.
const LOCK_ATTEMPTS: u32 = 100;

/// Delay between two attempts to lock the directory of a unix socket.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// An admin address cannot be bound. The message says why, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// Another process listens at the unix socket.
    #[error("another scrimp node uses {0}; stop that node, or choose another socket with --admin")]
    SocketInUse(PathBuf),
    /// The path of the unix socket is taken by a file that is not a socket.
    #[error("{0} exists and is not a socket; move it away, or choose another path with --admin")]
    NotASocket(PathBuf),
    /// The unix socket cannot be created.
    #[error("cannot open the admin socket {path}: {source}; {fix}")]
    Socket {
        /// The path of the socket.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
        /// A suggested fix.
        fix: &'static str,
    },
    /// Another program uses the TCP port.
    #[error("admin address {0} is in use; stop what listens there (ss -ltnp shows it), or choose another with --admin")]
    PortInUse(SocketAddr),
    /// The TCP port cannot be opened.
    #[error("cannot listen on admin address {address}: {source}; choose another with --admin")]
    Port {
        /// The TCP address that could not be bound.
        address: SocketAddr,
        /// The error of the system.
        source: io::Error,
    },
}

/// A listening socket of the admin server.
#[derive(Debug)]
pub(super) enum Listener {
    Unix { listener: UnixListener, address: AdminAddr, file: SocketFile },
    Tcp { listener: TcpListener, address: AdminAddr },
}

impl Listener {
    pub(super) fn bind(address: &AdminAddr) -> Result<Self, AdminError> {
        match address {
            AdminAddr::Unix(path) => bind_unix(path),
            AdminAddr::Tcp(address) => bind_tcp(*address),
        }
    }

    pub(super) fn address(&self) -> &AdminAddr {
        match self {
            Self::Unix { address, .. } | Self::Tcp { address, .. } => address,
        }
    }

    /// Duplicates the socket, so that an upgrade can pass it to the new process.
    pub(super) fn duplicate(&self) -> io::Result<PassedSocket> {
        match self {
            Self::Unix { listener, file, .. } => PassedSocket::copy(listener, file.is_kept),
            Self::Tcp { listener, .. } => PassedSocket::copy(listener, false),
        }
    }
}

/// The file of a unix socket. It is removed on drop, unless another file has replaced it.
#[derive(Debug)]
pub(super) struct SocketFile {
    path: PathBuf,
    inode: (u64, u64),
    /// Whether systemd keeps the socket open after this process exits, so that its file must not be deleted on drop.
    is_kept: bool,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if self.is_kept || inherited::are_shared() {
            return;
        }

        let is_same_file = fs::symlink_metadata(&self.path).is_ok_and(|file| (file.dev(), file.ino()) == self.inode);
        if is_same_file {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn bind_tcp(address: SocketAddr) -> Result<Listener, AdminError> {
    let bind = || {
        let listener = match inherited::take(Type::STREAM, &address.into()) {
            Some(passed) => passed.socket.into(),
            None => TcpListener::bind(address)?,
        };
        listener.set_nonblocking(true)?;

        let bound = listener.local_addr()?;
        Ok(Listener::Tcp { listener, address: AdminAddr::Tcp(bound) })
    };

    bind().map_err(|source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => AdminError::PortInUse(address),
        _ => AdminError::Port { address, source },
    })
}

fn bind_unix(path: &Path) -> Result<Listener, AdminError> {
    let fail = |source| socket_error(path, source);
    let name = SockAddr::unix(path).map_err(fail)?;

    if let Some(PassedSocket { socket, is_kept }) = inherited::take(Type::STREAM, &name) {
        // Call `listen` again on the inherited socket, so that clients see this process in its peer credentials.
        // Otherwise a node could mistake the admin socket for the socket of an application.
        socket.listen(BACKLOG).map_err(fail)?;
        return unix_listener(socket, path, is_kept).map_err(fail);
    }

    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    fs::create_dir_all(parent).map_err(fail)?;
    let lock = lock_directory(parent);
    remove_stale_socket(path, &name, lock.is_some())?;

    let bind = || {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&name)?;

        // Restrict the permissions before `listen`, because clients can connect after it.
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        users::share_with_group(path, 0o660);

        socket.listen(BACKLOG)?;
        unix_listener(socket, path, false)
    };

    bind().map_err(fail)
}

fn unix_listener(socket: Socket, path: &Path, is_kept: bool) -> io::Result<Listener> {
    socket.set_nonblocking(true)?;

    let metadata = fs::symlink_metadata(path)?;
    let file = SocketFile { path: path.to_owned(), inode: (metadata.dev(), metadata.ino()), is_kept };
    let address = AdminAddr::Unix(path.to_owned());
    Ok(Listener::Unix { listener: UnixListener::from(std::os::fd::OwnedFd::from(socket)), address, file })
}

/// Locks the directory of a socket. Without the lock, two nodes that start at the same time could each mistake the
/// other's new socket for a stale one. Gives up and returns `None` after 1 s, because an unrelated program may hold a
/// lock on the directory.
fn lock_directory(directory: &Path) -> Option<File> {
    let file = File::open(directory).ok()?;

    for _ in 0..LOCK_ATTEMPTS {
        if file.try_lock().is_ok() {
            return Some(file);
        }
        thread::sleep(LOCK_RETRY_DELAY);
    }
    None
}

/// Removes a socket file that an exited process has left behind. Without the lock on the directory (`has_lock`), any
/// existing socket counts as in use, because another node may be between `bind` and `listen`.
fn remove_stale_socket(path: &Path, name: &SockAddr, has_lock: bool) -> Result<(), AdminError> {
    let fail = |source| socket_error(path, source);

    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(fail(error)),
        Ok(found) if !found.file_type().is_socket() => return Err(AdminError::NotASocket(path.to_owned())),
        Ok(_) => {}
    }

    if !has_lock || has_listener(name).map_err(fail)? {
        return Err(AdminError::SocketInUse(path.to_owned()));
    }
    fs::remove_file(path).map_err(fail)
}

fn has_listener(name: &SockAddr) -> io::Result<bool> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // Use a non-blocking socket, because connecting to a listener with a full queue would block.
    socket.set_nonblocking(true)?;

    match socket.connect(name) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Wraps an error with the unix socket at `path`, and adds a suggested fix.
fn socket_error(path: &Path, source: io::Error) -> AdminError {
    let fix = match source.kind() {
        io::ErrorKind::PermissionDenied => "run scrimp as a user that may write there, or choose a path with --admin",
        io::ErrorKind::ReadOnlyFilesystem => "choose a path that can be written with --admin",
        io::ErrorKind::InvalidInput => "a socket's path has at most 107 bytes: choose a shorter one with --admin",
        _ => "choose another path with --admin",
    };
    AdminError::Socket { path: path.to_owned(), source, fix }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn unix(path: &Path) -> Result<Listener, AdminError> {
        Listener::bind(&AdminAddr::Unix(path.to_owned()))
    }

    #[test]
    fn socket_is_closed_to_others_and_removed_with_its_listener() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/folder/s.sock");

        let listener = unix(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o007, 0);

        drop(listener);
        assert!(!path.exists());
    }

    #[test]
    fn stale_socket_is_replaced_but_a_live_one_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s.sock");
        let other = UnixListener::bind(&path).unwrap();

        let error = unix(&path).unwrap_err();
        assert_matches!(error, AdminError::SocketInUse(_), "{error}");
        assert!(error.to_string().contains("--admin"), "{error}");

        drop(other);
        assert!(path.exists(), "the stale socket file is missing");
        scrimp_sys::testing::until("the socket is closed", || std::os::unix::net::UnixStream::connect(&path).is_err());
        unix(&path).unwrap();
    }

    #[test]
    fn socket_in_the_making_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s.sock");
        let _lock = lock_directory(directory.path()).unwrap();
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        socket.bind(&SockAddr::unix(&path).unwrap()).unwrap();

        assert_matches!(unix(&path), Err(AdminError::SocketInUse(_)));

        socket.listen(1).unwrap();
        std::os::unix::net::UnixStream::connect(&path).unwrap();
    }

    #[test]
    fn file_of_another_kind_is_not_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("precious");
        fs::write(&path, "data").unwrap();

        assert_matches!(unix(&path), Err(AdminError::NotASocket(_)));
        assert_eq!(fs::read_to_string(&path).unwrap(), "data");
    }

    #[test]
    fn socket_of_another_node_is_not_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s.sock");
        let ours = unix(&path).unwrap();

        fs::rename(&path, directory.path().join("away")).unwrap();
        let _theirs = UnixListener::bind(&path).unwrap();

        drop(ours);
        assert!(path.exists());
    }

    #[test]
    fn bind_errors_have_a_fix() {
        let long = PathBuf::from(format!("/tmp/{}", "x".repeat(200)));
        assert!(unix(&long).unwrap_err().to_string().contains("107 bytes"));

        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let error = Listener::bind(&AdminAddr::Tcp(taken.local_addr().unwrap())).unwrap_err().to_string();
        assert!(error.contains("is in use") && error.contains("--admin"), "{error}");
    }
}
