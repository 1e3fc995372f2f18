//! The open files of this process, and their limit.
//!
//! A node keeps a reserve of file descriptors for its admin API, its health checks and its programs. The kernel always
//! assigns the lowest free number. So the highest numbers stay free if no connection of a client may have one of them,
//! and nothing has to be counted.

use std::os::fd::{AsFd, AsRawFd as _, RawFd};
use std::time::Instant;
use std::{fs, io};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// One in 8 file descriptors is in the reserve: at least 64, at most 512.
const RESERVE_PART: u64 = 8;
const RESERVE_MIN: u64 = 64;
const RESERVE_MAX: u64 = 512;

/// The suggested fix for a process that has too few file descriptors.
pub const RAISE_LIMIT: &str = "raise the limit (LimitNOFILE= in a systemd unit)";

/// When a connection last had to wait or was refused for lack of file descriptors.
static LAST_SHORTAGE: Mutex<Option<Instant>> = Mutex::new(None);

/// The use of a file descriptor, which decides how much of the reserve it must leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A connection or UDP flow of an application's client. It leaves the whole reserve.
    Client,
    /// A connection between nodes. It leaves half of the reserve, so that a full node still has its tunnel, and its
    /// programs still reach their database.
    Tunnel,
}

/// Returns how many of `limit` file descriptors clients must leave to the node itself.
#[must_use]
pub fn reserve(limit: u64) -> u64 {
    (limit / RESERVE_PART).clamp(RESERVE_MIN, RESERVE_MAX)
}

/// Checks that a new file descriptor is not part of the reserve. Raises the limit if that helps.
///
/// # Errors
/// If the caller must close it. The shortage is recorded for [`last_shortage`].
pub fn check(descriptor: &impl AsFd, purpose: Purpose) -> io::Result<()> {
    let number = u64::from(descriptor.as_fd().as_raw_fd().cast_unsigned());
    let fits = |limit| match purpose {
        Purpose::Client => number + reserve(limit) < limit,
        Purpose::Tunnel => number + reserve(limit) / 2 < limit,
    };

    // The first condition saves a quiet node the system call.
    if number < RESERVE_MIN || fits(limit()) || fits(raise_limit()) {
        return Ok(());
    }

    record_shortage();
    Err(Errno::MFILE.into())
}

/// Like [`check`], for the file descriptor that this process would open next.
///
/// # Errors
/// If the caller must not open it.
pub fn check_next(purpose: Purpose) -> io::Result<()> {
    match rustix::io::fcntl_dupfd_cloexec(io::stderr(), 0) {
        Ok(next) => check(&next, purpose),
        Err(Errno::MFILE) => {
            record_shortage();
            Err(Errno::MFILE.into())
        }
        Err(_) => Ok(()),
    }
}

/// Whether `error` says that this process or this machine has no free file descriptor.
#[must_use]
pub fn is_shortage(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Records that a connection has to wait or is refused because of the file descriptor limit.
pub fn record_shortage() {
    *LAST_SHORTAGE.lock() = Some(Instant::now());
}

/// Returns when file descriptors were last short, or `None` if they never were.
#[must_use]
pub fn last_shortage() -> Option<Instant> {
    *LAST_SHORTAGE.lock()
}

/// Returns the current file descriptor limit.
#[must_use]
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the file descriptor limit as far as the system allows, and returns it. Programs that start later inherit it.
pub fn raise_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };

    let is_raised = limit.current != limit.maximum && setrlimit(Resource::Nofile, raised).is_ok();
    let soft_limit = if is_raised { raised.current } else { limit.current };
    soft_limit.unwrap_or(u64::MAX)
}

/// Closes all file descriptors except standard input, output and error. Call this before this process opens a file.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn close_inherited() -> io::Result<()> {
    let entries = fs::read_dir("/proc/self/fd")?;
    let numbers: Vec<RawFd> = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect();

    for number in numbers.into_iter().filter(|number| *number > 2) {
        // Ignore errors: the list includes the file descriptor that was used to read it, which is already closed.
        let _ = nix::unistd::close(number);
    }
    Ok(())
}
