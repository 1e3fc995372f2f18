//! Limits how many bytes of responses are buffered for one client connection, all streams together.
//!
//! Otherwise, a client could request a hundred long bodies over one connection, read none of them, and cost as much
//! memory as many connections.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use tokio::time::Instant;

use super::STREAMS_MAX;
use crate::limit::memory::{Account, Charge};

/// Maximum number of bytes that `h2` holds for writing: enough to keep a fast client busy.
const SEND_BYTES_MAX: usize = 192 * 1024;

/// Limit for the bytes that were read from backends for streams that cannot send. Reads get smaller as this limit
/// approaches.
const HELD_BYTES_MAX: usize = 256 * 1024;

/// Lower bound of a connection's send limit, however short memory is.
const BYTES_MIN: usize = 8 * 1024;

/// A connection's send buffer is limited to the memory that its client's IP address may still use, divided by this
/// number. With an unused memory budget of 128 MiB, the result is capped at [`SEND_BYTES_MAX`].
const MEMORY_PART: usize = 512;

/// Memory overhead of a [`Piece`]: its frame in `h2`, and the stream and finished task that it keeps alive.
const PIECE_STATE_BYTES: usize = 1024;

/// Counts the bytes that `h2` holds for writing, and the bytes that were read for streams which cannot send now.
pub(crate) struct SendBudget {
    /// Counts the data that `h2` holds against the memory budget. Bytes that were read but not yet handed to `h2` are
    /// counted by their request instead.
    charge: Charge,
    /// Bytes that `h2` holds for writing.
    bytes: Cell<usize>,
    /// Bytes that were read for streams that cannot send.
    held: Cell<usize>,
    /// When bytes were last handed to `h2` or written.
    moved: Cell<Option<Instant>>,
    waiting: RefCell<Vec<Waker>>,
}

impl SendBudget {
    pub(crate) fn new(account: &Rc<Account>) -> Self {
        Self {
            charge: account.charge(0),
            bytes: Cell::new(0),
            held: Cell::new(0),
            moved: Cell::new(None),
            waiting: RefCell::default(),
        }
    }

    /// Returns the current limit for the bytes that `h2` holds. It shrinks when memory is short.
    fn limit(&self) -> usize {
        (self.charge.account().spare() / MEMORY_PART).clamp(BYTES_MIN, SEND_BYTES_MAX)
    }

    /// Ready when more bytes may be handed to `h2`.
    pub(crate) fn poll_room(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.bytes.get() < self.limit() {
            return Poll::Ready(());
        }

        let mut waiting = self.waiting.borrow_mut();
        // Streams that the client has reset leave stale wakers behind. Bound the list by waking all: live streams
        // register again.
        if waiting.len() >= 2 * STREAMS_MAX as usize {
            waiting.drain(..).for_each(Waker::wake);
        }
        if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
            waiting.push(cx.waker().clone());
        }

        Poll::Pending
    }

    /// Returns how many bytes of a response body one stream may read from its backend, after [`Self::poll_room`] was
    /// ready. It gets a quarter of what is left of [`HELD_BYTES_MAX`], so that other streams can still make full-size
    /// reads while a dozen are blocked.
    pub(crate) fn room(&self) -> usize {
        (HELD_BYTES_MAX.saturating_sub(self.held.get()) / 4).min(self.limit())
    }

    /// Returns how many bytes of a body may be read together with the response's head. Unlike [`Self::room`], this
    /// drops to 0 when the budget is used up, because a head is read without waiting for the budget.
    pub(crate) fn head_room(&self) -> usize {
        self.limit().saturating_sub(self.bytes.get() + self.held.get()) / 2
    }

    /// Whether all response bytes that were handed to `h2` have been written.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.get() == 0
    }

    /// Returns when bytes were last handed to `h2` or written, if ever.
    pub(crate) fn last_progress(&self) -> Option<Instant> {
        self.moved.get()
    }

    /// Returns `bytes` to the send budget, after `h2` has written or dropped a chunk of that size. Wakes the waiting
    /// streams once less than half of the limit is in use.
    fn give_back(&self, bytes: usize) {
        let remaining = self.bytes.get().saturating_sub(bytes);
        self.bytes.set(remaining);
        self.charge.set(self.charge.bytes() - bytes - PIECE_STATE_BYTES);

        if !self.waiting.borrow().is_empty() && remaining < self.limit() / 2 {
            self.waiting.take().into_iter().for_each(Waker::wake);
        }
    }
}

/// Counts the response bytes that one stream has read from its backend but cannot send to the client yet. They reduce
/// how much the connection's other streams may read, but not how much they may send.
pub(crate) struct BlockedBytes {
    bytes: usize,
    budget: Rc<SendBudget>,
}

impl BlockedBytes {
    pub(crate) fn new(budget: &Rc<SendBudget>) -> Self {
        Self { bytes: 0, budget: Rc::clone(budget) }
    }

    /// Sets how many bytes this stream has read but cannot send, and updates the connection's total.
    pub(crate) fn set(&mut self, bytes: usize) {
        let others = self.budget.held.get() - std::mem::replace(&mut self.bytes, bytes);
        self.budget.held.set(others + bytes);
    }
}

impl Drop for BlockedBytes {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// A piece of a response body that was handed to `h2`. It counts against the [`SendBudget`] until it is written or
/// dropped.
pub(crate) struct Piece {
    bytes: Bytes,
    counted: usize,
    budget: Rc<SendBudget>,
}

impl Piece {
    pub(crate) fn new(bytes: Vec<u8>, budget: &Rc<SendBudget>) -> Self {
        let counted = bytes.capacity();
        budget.bytes.set(budget.bytes.get() + counted);
        budget.charge.set(budget.charge.bytes() + counted + PIECE_STATE_BYTES);
        budget.moved.set(Some(Instant::now()));
        Self { bytes: bytes.into(), counted, budget: Rc::clone(budget) }
    }
}

impl Buf for Piece {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.budget.moved.set(Some(Instant::now()));
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.budget.give_back(self.counted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_bytes_make_room() {
        let memory = Account::standalone(256 << 20);
        let budget = Rc::new(SendBudget::new(&memory));
        let mut cx = Context::from_waker(Waker::noop());

        let pieces: Vec<Piece> = (0..)
            .map_while(|_| budget.poll_room(&mut cx).is_ready().then(|| Piece::new(vec![0; 16384], &budget)))
            .collect();
        assert_eq!(pieces.len(), 12);
        assert_eq!((budget.room(), budget.head_room()), (HELD_BYTES_MAX / 4, 0));

        drop(pieces);
        // Each stream that cannot send may read a quarter of what is left of `HELD_BYTES_MAX`. Those bytes do not keep
        // other streams from sending.
        assert_eq!(budget.head_room(), SEND_BYTES_MAX / 2);
        let mut held: Vec<BlockedBytes> = (0..3).map(|_| BlockedBytes::new(&budget)).collect();
        let rooms = held.iter_mut().map(|held| {
            let room = budget.room();
            held.set(room);
            room
        });
        assert_eq!(rooms.collect::<Vec<_>>(), [65_536, 49_152, 36_864]);
        assert!(budget.poll_room(&mut cx).is_ready());

        held[1].set(10);
        drop(held);
        assert_eq!(budget.room(), HELD_BYTES_MAX / 4);
        assert!(budget.poll_room(&mut cx).is_ready() && budget.bytes.get() == 0 && budget.waiting.borrow().is_empty());
    }

    #[test]
    fn connections_hold_less_while_memory_is_short() {
        let memory = Account::standalone(256 << 20);
        let mut cx = Context::from_waker(Waker::noop());
        let all_memory = memory.spare();

        let fill = |budget: Rc<SendBudget>| {
            let piece = || Piece::new(vec![0; budget.room().min(16384)], &budget);
            (0..).map_while(|_| budget.poll_room(&mut cx).is_ready().then(piece)).collect::<Vec<Piece>>()
        };

        let pieces: Vec<Vec<Piece>> = (0..3000).map(|_| Rc::new(SendBudget::new(&memory))).map(fill).collect();
        assert_eq!((pieces[0].len(), pieces[2999].len()), (12, 1));
        let bytes: usize = pieces.iter().flatten().map(Piece::remaining).sum();
        assert!(bytes <= all_memory / 2 + 3000 * BYTES_MIN, "{bytes}");

        drop(pieces);
        assert_eq!(memory.spare(), all_memory);
    }
}
