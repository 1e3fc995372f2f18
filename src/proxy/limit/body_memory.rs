//! The memory that all clients may take together: for bodies and headers of HTTP/2, beyond the little that each connection
//! may always use, and for request bodies that the proxy receives before a backend gets them.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// Limits for each purpose. They are apart, so that fast uploads do not slow down downloads.
#[derive(Debug)]
pub(crate) struct BodyMemory {
    /// Memory for data that clients must accept.
    pub(crate) sending: Budget,
    /// Memory for data that clients and backends may send.
    pub(crate) receiving: Budget,
    /// Memory for whole request bodies. See `upload`.
    pub(crate) uploads: Budget,
    /// Whether a long request body was freed since the last look.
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
