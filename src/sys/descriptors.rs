//! The open files of this process, and their limit.

use std::os::fd::RawFd;
use std::{fs, io};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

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
