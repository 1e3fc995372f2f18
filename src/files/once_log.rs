//! A log for hints that visitors can trigger.

use std::collections::HashSet;

use parking_lot::Mutex;
use scrimp_report::log;

/// Maximum number of different lines. A large application has a few dozen scripts or protected directories.
const LINES_MAX: usize = 200;

/// Logs each line once, and at most 200 different ones.
#[derive(Debug)]
pub struct OnceLog {
    write: fn(&str),
    written: Mutex<HashSet<String>>,
}

/// Writes warnings to the node's log.
impl Default for OnceLog {
    fn default() -> Self {
        Self::new(|line| tracing::warn!("{line}"))
    }
}

impl OnceLog {
    /// Creates a log that passes its lines to `write`.
    #[must_use]
    pub fn new(write: fn(&str)) -> Self {
        Self { write, written: Mutex::default() }
    }

    /// Writes `line`, unless it was written before or the limit is reached. Escapes its control characters.
    pub fn write(&self, line: String) {
        let mut written = self.written.lock();
        if written.len() >= LINES_MAX || written.contains(&line) {
            return;
        }

        (self.write)(&log::escape(&line));
        written.insert(line);
        if written.len() == LINES_MAX {
            (self.write)(&format!("after {LINES_MAX} lines like the last one, no more are logged until a restart"));
        }
    }
}
