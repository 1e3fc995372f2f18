//! Memory budgets that all clients share: for HTTP/2 bodies and headers beyond the small allowance of each connection,
//! and for buffered request bodies.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// Limits for each purpose. They are separate, so that fast uploads do not slow down downloads.
#[derive(Debug)]
pub(crate) struct BodyMemory {
    /// Memory for data that waits to be sent to clients.
    pub(crate) sending: Budget,
    /// Memory for data that clients and backends may send.
    pub(crate) receiving: Budget,
    /// Memory for buffered request bodies. See `forward::upload`.
    pub(crate) uploads: Budget,
    /// Whether a long request body was freed since the last check.
    pub(crate) has_freed_upload: AtomicBool,
}

impl Default for BodyMemory {
    fn default() -> Self {
        // With the fixed memory of their connections, 1,000 slow clients take 64 MB.
        Self {
            sending: Budget::new(6 << 20),
            receiving: Budget::new(32 << 20),
            uploads: Budget::new(64 << 20),
            has_freed_upload: AtomicBool::new(false),
        }
    }
}

/// Counts reserved bytes. Threads may exceed the limit a little when they reserve at the same moment.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    reserved: AtomicUsize,
}

impl Budget {
    fn new(limit: usize) -> Self {
        Self { limit, reserved: AtomicUsize::new(0) }
    }

    /// Returns how many bytes are not reserved.
    pub(crate) fn free(&self) -> usize {
        self.limit.saturating_sub(self.reserved.load(Relaxed))
    }

    /// Whether so little is free that connections should use less.
    pub(crate) fn is_short(&self) -> bool {
        self.free() < self.limit / 4
    }

    /// Replaces a reservation of `before` bytes by one of `after` bytes.
    pub(crate) fn update(&self, before: usize, after: usize) {
        if before != after {
            // Wraps around to a subtraction if `after` is lower.
            self.reserved.fetch_add(after.wrapping_sub(before), Relaxed);
        }
    }
}
