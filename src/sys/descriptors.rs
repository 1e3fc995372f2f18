//! The limit of open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the file descriptor limit as far as the system allows, and returns it. Programs that start later inherit it.
pub fn raise_limit() -> u64 {
    let now = getrlimit(Resource::Nofile);
    let most = Rlimit { current: now.maximum, maximum: now.maximum };
    let limit = if now.current != now.maximum && setrlimit(Resource::Nofile, most).is_ok() { most } else { now };
    limit.current.unwrap_or(u64::MAX)
}
