//! Estimates the memory that `h2` holds for a client's connection, since `h2` does not report it. Requests and bodies
//! account for their own memory. This module does no I/O.

use std::cell::Cell;
use std::rc::Rc;

use super::STREAMS_MAX;
use crate::limit::memory::{Account, Charge};

/// Memory of a connection without streams: buffers for reading and writing, and the HPACK tables.
const CONNECTION_BYTES: usize = 56 * 1024;

/// Memory of a stream's task, without its request.
pub(crate) const TASK_BYTES: usize = 1024;

/// Memory of a stream or a frame in the tables of `h2`. These tables never shrink, so their peak size counts.
const ENTRY_BYTES: usize = 512;

/// A header block can take up to 8 times the size limit for headers in memory: for its frames, and a table entry for
/// each short header. With HPACK, a client can cause that with only a few bytes.
const BLOCK_FACTOR: usize = 8;

/// The events of one turn (one poll) of a connection's task, and the connection's state afterwards.
pub(crate) struct Turn {
    /// Number of frames that were read during this poll of the connection's task.
    pub(crate) frames: usize,
    /// Number of header blocks that began during this poll of the connection's task.
    pub(crate) header_blocks: usize,
    /// Number of requests in progress.
    pub(crate) open: usize,
    /// Memory of the read buffers that cannot be freed, because entries of the HPACK table still refer to them.
    pub(crate) pinned_bytes: usize,
    /// Whether the proxy has paused accepting this connection's requests, so that they wait inside the `h2` crate.
    pub(crate) is_paused: bool,
    /// Whether a header block is incomplete.
    pub(crate) is_in_block: bool,
    /// Whether writing to the client is blocked, so that response heads pile up inside the `h2` crate.
    pub(crate) is_blocked: bool,
}

/// The response heads that were queued in the `h2` crate since writing to the client became blocked.
#[derive(Clone, Copy, Default)]
struct UnsentHeads {
    count: usize,
    /// Memory of the largest unsent response head.
    largest_bytes: usize,
}

/// The memory of one connection in `h2`.
pub(crate) struct Footprint {
    charge: Charge,
    /// The most memory that one header block can take.
    block_bytes: usize,
    /// The peak number of frames plus streams that the `h2` crate has held for this connection at the same time.
    entries: Cell<usize>,
    /// Upper bound for the number of request header blocks that the `h2` crate holds, and that the proxy has not
    /// accepted yet.
    blocks: Cell<usize>,
    /// Number of requests that were accepted during the current poll of the connection's task.
    accepted: Cell<usize>,
    unsent: Cell<UnsentHeads>,
}

impl Footprint {
    /// Starts accounting for a connection. `header_bytes` is the size limit for the headers of a request.
    pub(crate) fn new(account: &Rc<Account>, header_bytes: usize) -> Self {
        Self {
            charge: account.charge(CONNECTION_BYTES),
            block_bytes: BLOCK_FACTOR * header_bytes,
            entries: Cell::new(0),
            blocks: Cell::new(0),
            accepted: Cell::new(0),
            unsent: Cell::default(),
        }
    }

    /// Records that the proxy has taken a request out of `h2`.
    pub(crate) fn request_accepted(&self) {
        self.accepted.set(self.accepted.get() + 1);
    }

    /// Records that a response head with `bytes` of memory was queued in `h2`.
    pub(crate) fn head_queued(&self, bytes: usize) {
        let unsent = self.unsent.get();
        self.unsent.set(UnsentHeads { count: unsent.count + 1, largest_bytes: unsent.largest_bytes.max(bytes) });
    }

    /// Updates the amount that the connection counts against the memory budget, after each poll of its task.
    pub(crate) fn update(&self, turn: &Turn) {
        let streams_max = STREAMS_MAX as usize;

        // Header blocks pile up in `h2` only while the proxy has paused accepting requests. Otherwise `h2` holds at
        // most one: the block that is still arriving.
        let waiting = (self.blocks.get() + turn.header_blocks).saturating_sub(self.accepted.take());
        self.blocks.set(if turn.is_paused { waiting.min(streams_max) } else { usize::from(turn.is_in_block) });

        if !turn.is_blocked {
            self.unsent.take();
        }
        let unsent = self.unsent.get();

        self.entries.set(self.entries.get().max(turn.frames + turn.open));
        self.charge.set(
            CONNECTION_BYTES
                + self.entries.get() * ENTRY_BYTES
                + turn.open * TASK_BYTES
                + turn.pinned_bytes
                + self.blocks.get() * self.block_bytes
                + unsent.count.min(streams_max) * unsent.largest_bytes,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIET: Turn = Turn {
        frames: 0,
        header_blocks: 0,
        open: 0,
        pinned_bytes: 0,
        is_paused: false,
        is_in_block: false,
        is_blocked: false,
    };

    #[test]
    fn heads_count_while_they_wait_in_h2() {
        let account = Account::standalone(1 << 30);
        let footprint = Footprint::new(&account, 1000);
        let after = |turn: Turn| {
            footprint.update(&turn);
            account.bytes() - CONNECTION_BYTES
        };

        footprint.request_accepted();
        assert_eq!(after(Turn { header_blocks: 4, is_paused: true, ..QUIET }), 3 * 8000);
        assert_eq!(after(Turn { is_in_block: true, ..QUIET }), 8000);

        (0..500).for_each(|_| footprint.head_queued(300));
        assert_eq!(after(Turn { is_blocked: true, ..QUIET }), 100 * 300);
        assert_eq!(after(QUIET), 0);
        assert_eq!([after(Turn { frames: 10, ..QUIET }), after(QUIET)], [10 * ENTRY_BYTES; 2]);
    }
}
