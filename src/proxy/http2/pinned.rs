//! Estimates the read buffers that the HPACK table of `h2` keeps in memory. This module does no I/O.
//!
//! `h2` does not copy the value of a pseudo-header. So an entry of 40 bytes in the dynamic table can keep a whole read
//! buffer alive, and a table of 4 KiB can hold megabytes. The buffers contain only bytes that the client has sent.

use std::collections::VecDeque;

/// Maximum number of pseudo-headers in an HPACK table of 4,096 bytes. Each takes at least 38 bytes (RFC 7541, 4.1).
const ENTRIES_MAX: usize = 107;

/// Size of the largest read buffer: two frames.
const BUFFER_BYTES: usize = 32 * 1024;

/// An estimate of the read buffers that the HPACK table of one connection keeps alive.
#[derive(Debug, Default)]
pub(crate) struct PinnedBuffers {
    /// The read buffer memory attributed to each recent HPACK table entry, oldest first. An entry accounts only for the
    /// bytes that arrived since the previous entry, because entries that are close together share a buffer.
    gaps: VecDeque<usize>,
    /// The sum of `gaps`.
    bytes: usize,
    /// The read buffer memory for the bytes that have arrived since the last HPACK table entry was added.
    gap: usize,
}

impl PinnedBuffers {
    /// Records that `count` bytes have arrived.
    pub(crate) fn add_bytes(&mut self, count: usize) {
        // Double the byte count to estimate the memory: a read buffer may be only half full, because an HTTP/2 frame
        // that does not fit starts a new buffer.
        self.gap = (self.gap + 2 * count).min(BUFFER_BYTES);
    }

    /// Records a frame that may add a pseudo-header to the HPACK table.
    pub(crate) fn add_entry(&mut self) {
        if self.gaps.len() == ENTRIES_MAX {
            self.bytes -= self.gaps.pop_front().unwrap_or(0);
        }

        self.bytes += self.gap;
        self.gaps.push_back(std::mem::take(&mut self.gap));
    }

    /// Returns the memory of the buffers in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_entries_count() {
        let mut pinned = PinnedBuffers::default();
        let mut after_gaps_of = |bytes| {
            for _ in 0..200 {
                pinned.add_bytes(bytes);
                pinned.add_entry();
            }
            pinned.memory() / ENTRIES_MAX
        };

        assert_eq!([after_gaps_of(1 << 20), after_gaps_of(100)], [BUFFER_BYTES, 200]);
    }
}
