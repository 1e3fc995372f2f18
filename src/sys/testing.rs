//! Helpers for the unit tests of all crates.

use std::time::{Duration, Instant};

use crate::procfs::Process;

/// Blocks until `condition` holds. Fails after 20 s.
///
/// A test needs this, for example, to see that a dropped socket is closed. If another test is starting a program, the
/// child process holds duplicates of all sockets until it calls `exec`.
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(20), "not true within 20 s: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns whether a process has exited. A zombie counts as exited: it only waits to be reaped by its new parent.
pub fn has_ended(process: i32) -> bool {
    Process::with_id(process.cast_unsigned()).and_then(|process| process.stat()).is_none()
}
