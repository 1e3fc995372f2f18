//! The transport below `h2`: a connection that inspects the peer's frames for floods and protocol errors.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::Reason;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::http2::flood_meter::FloodMeter;
use crate::http2::frames::{FrameReader, HEADERS};
use crate::io::buffer::consume;
use crate::io::stream::Stream;
use crate::limit::admission::BackendSlot;
use crate::upstream::http1_pool::Upstream;

/// How many bytes are read before other tasks get their turn.
const TURN_BYTES: usize = 16 * 1024;

/// The budget that `h2` gets for small DATA frames that are buffered but not yet read. Each such frame uses 256 bytes
/// of it. Frames pile up only until the connection's task has read [`TURN_BYTES`] and yields to the tasks that consume
/// them. The budget covers twice that input in the smallest frames, which have 10 bytes with their header.
pub(crate) const SMALL_FRAMES_BUDGET: usize = 2 * 256 * (TURN_BYTES / 10);

/// Maximum number of streams that `h2` remembers after the proxy has reset them, to ignore their late frames. The
/// memory budget does not count them, and the default of `h2` would allow megabytes for a connection to a backend.
pub(crate) const RESET_STREAMS_MAX: usize = 50;

/// A connection that is handed to `h2`. Clones refer to the same connection, so the proxy can still observe its state
/// while `h2` owns it.
#[derive(Clone)]
pub(crate) struct Wire(Rc<State>);

struct State {
    stream: RefCell<Stream>,
    is_client: bool,
    /// This connection's slot in the limit on backend connections, or `None` for a client's connection. Declared after
    /// `stream`, so that the slot is released only after the stream is closed.
    _slot: Option<BackendSlot>,
    /// Bytes that were read before `h2` got the connection.
    ahead: RefCell<Bytes>,
    reader: RefCell<FrameReader>,
    meter: RefCell<FloodMeter>,
    /// The protocol error or flood because of which the connection must be closed. Once it is set, nothing more is
    /// read.
    violation: Cell<Option<Reason>>,
    /// Time of the last read.
    last_read: Cell<Instant>,
    /// When the peer began the current header block, if that is still incomplete.
    header_block_since: Cell<Option<Instant>>,
    /// How many bytes may still be read before the task must yield to others.
    turn: Cell<usize>,
    /// Whether nothing may be read at the moment.
    is_paused: Cell<bool>,
    /// Number of frames that were read since [`Wire::begin_turn`].
    frames: Cell<usize>,
    /// Number of header blocks since the last call of [`Wire::take_header_blocks`].
    header_blocks: Cell<usize>,
    /// When a write or flush first returned `Pending`. A complete flush resets it to `None`.
    blocked_since: Cell<Option<Instant>>,
    /// Whether a call of [`Wire::poll_batch`] is in progress, which collects the frames that `h2` writes and sends them
    /// together.
    is_batching: Cell<bool>,
}

impl Wire {
    /// Wraps the connection to a client. `ahead` contains the bytes that were already read.
    pub(crate) fn to_client(stream: Stream, ahead: Bytes) -> Self {
        Self::new(stream, None, ahead, true)
    }

    /// Wraps the connection to a backend.
    pub(crate) fn to_backend(Upstream { stream, slot, .. }: Upstream) -> Self {
        Self::new(stream, slot, Bytes::new(), false)
    }

    fn new(stream: Stream, slot: Option<BackendSlot>, ahead: Bytes, is_client: bool) -> Self {
        Self(Rc::new(State {
            stream: RefCell::new(stream),
            is_client,
            _slot: slot,
            ahead: RefCell::new(ahead),
            reader: RefCell::new(FrameReader::new(is_client)),
            meter: RefCell::new(FloodMeter::new(is_client, Instant::now().into())),
            violation: Cell::new(None),
            last_read: Cell::new(Instant::now()),
            header_block_since: Cell::new(None),
            turn: Cell::new(TURN_BYTES),
            is_paused: Cell::new(false),
            frames: Cell::new(0),
            header_blocks: Cell::new(0),
            blocked_since: Cell::new(None),
            is_batching: Cell::new(false),
        }))
    }

    /// Resets the read budget, so that the connection's task may read another [`TURN_BYTES`] before it must yield to
    /// other tasks.
    pub(crate) fn begin_turn(&self) {
        self.0.turn.set(TURN_BYTES);
        self.0.frames.set(0);
    }

    /// Returns the number of frames that were read since [`Self::begin_turn`].
    pub(crate) fn frames(&self) -> usize {
        self.0.frames.get()
    }

    /// Returns the number of header blocks that have begun since the last call.
    pub(crate) fn take_header_blocks(&self) -> usize {
        self.0.header_blocks.take()
    }

    /// Returns the size of the read buffers that a client's HPACK table may keep alive: see
    /// [`FrameReader::pinned_bytes`].
    pub(crate) fn pinned_bytes(&self) -> usize {
        self.0.reader.borrow().pinned_bytes()
    }

    /// Returns when the peer stopped accepting bytes, so that frames queue up in `h2` or in the TLS layer. `None` if
    /// writes are not blocked.
    pub(crate) fn blocked_since(&self) -> Option<Instant> {
        self.0.blocked_since.get()
    }

    /// Calls `poll`, which runs `h2`, and sends the frames of that call together. `h2` flushes after each DATA frame,
    /// which would cost a system call and a packet for each.
    ///
    /// # Errors
    /// Fails if the batched frames cannot be written to the connection.
    pub(crate) fn poll_batch<T>(
        &self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<io::Result<T>> {
        let is_tls = self.0.stream.borrow().is_tls();
        self.0.is_batching.set(is_tls && self.blocked_since().is_none());
        let polled = poll(cx);
        self.0.is_batching.set(false);

        if is_tls && polled.is_pending() {
            let _ = self.0.poll_flush(cx)?;
        }

        polled.map(Ok)
    }

    /// Stops or resumes reading. After resuming, `h2` must be polled.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.0.is_paused.set(is_paused);
        if is_paused {
            // Suspend the timeout for an incomplete header block, because the peer cannot finish the block while
            // reading is paused. The timeout restarts with the next read.
            self.0.header_block_since.set(None);
        }
    }

    /// Whether reading is stopped.
    pub(crate) fn is_paused(&self) -> bool {
        self.0.is_paused.get()
    }

    /// Returns the error code with which the connection must be closed, if the peer has sent a forbidden frame or too
    /// many useless ones.
    pub(crate) fn violation(&self) -> Option<Reason> {
        self.0.violation.get()
    }

    /// Whether the peer has sent its SETTINGS frame.
    pub(crate) fn has_settings(&self) -> bool {
        self.0.reader.borrow().has_settings()
    }

    /// Returns the time of the last read.
    pub(crate) fn last_read(&self) -> Instant {
        self.0.last_read.get()
    }

    /// Returns when an incomplete header block began, if there is one.
    pub(crate) fn header_block_since(&self) -> Option<Instant> {
        self.0.header_block_since.get()
    }

    /// Calls `count` with the connection's flood protection state, to record useful work. Such work allows the peer to
    /// send more frames before they are treated as a flood.
    pub(crate) fn with_meter(&self, count: impl FnOnce(&mut FloodMeter)) {
        count(&mut self.0.meter.borrow_mut());
    }

    /// Records for flood protection that the proxy has reset a stream because of what the peer sent on it. Too many
    /// such resets close the connection.
    pub(crate) fn count_cancelled(&self) {
        let counted = self.0.meter.borrow_mut().count_cancelled(Instant::now().into());
        if let Err(reason) = counted {
            self.0.violation.set(self.0.violation.get().or(Some(reason)));
        }
    }

    /// Calls `access` with the underlying stream. It may read or write the stream only after `h2` has finished with it.
    pub(crate) fn with_stream<T>(&self, access: impl FnOnce(&mut Stream) -> T) -> T {
        access(&mut self.0.stream.borrow_mut())
    }
}

impl State {
    /// Calls `write` with the stream. If it returns `Pending`, records when the connection became blocked.
    fn poll_write<T>(&self, write: impl FnOnce(Pin<&mut Stream>) -> Poll<T>) -> Poll<T> {
        let written = write(Pin::new(&mut *self.stream.borrow_mut()));
        if written.is_pending() && self.blocked_since.get().is_none() {
            self.blocked_since.set(Some(Instant::now()));
        }
        written
    }

    /// Flushes the stream, and then clears `blocked_since`. Only a flush proves that the peer accepts bytes again: the
    /// TLS layer buffers a small write, such as the reply to a PING, even if the peer accepts nothing.
    fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(self.poll_write(|stream| stream.poll_flush(cx)));
        self.blocked_since.set(None);
        Poll::Ready(flushed)
    }

    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.violation.get().is_some() || self.is_paused.get() {
            // No waker is needed: the task that drives `h2` checks for a violation or a pause whenever `h2` returns
            // `Pending`.
            return Poll::Pending;
        }

        if self.turn.get() == 0 {
            // This connection has read its share for the turn, so yield to other tasks.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        let mut ahead = self.ahead.borrow_mut();
        if ahead.is_empty() {
            ready!(Pin::new(&mut *self.stream.borrow_mut()).poll_read(cx, buffer))?;
        } else {
            let count = ahead.len().min(buffer.remaining());
            buffer.put_slice(&ahead[..count]);
            consume(&mut ahead, count);
        }

        let bytes = buffer.filled().get(before..).unwrap_or_default();
        self.turn.set(self.turn.get().saturating_sub(bytes.len()));
        let now = Instant::now();
        self.last_read.set(now);

        let mut reader = self.reader.borrow_mut();
        let mut meter = self.meter.borrow_mut();
        let read = reader.read(bytes, |head| {
            self.frames.set(self.frames.get() + 1);
            self.header_blocks.set(self.header_blocks.get() + usize::from(head.kind == HEADERS));
            meter.count_frame(head, now.into())
        });

        // Hide the rejected frame and all later bytes from `h2`.
        if let Err((valid, reason)) = read {
            self.violation.set(Some(reason));
            buffer.set_filled(before + valid);
            // Return `Pending` rather than 0 bytes, which `h2` would take for EOF.
            return if valid == 0 { Poll::Pending } else { Poll::Ready(Ok(())) };
        }

        let header_block_since = reader.is_in_block().then(|| self.header_block_since.get().unwrap_or(now));
        self.header_block_since.set(header_block_since);
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Wire {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.0.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.0.is_batching.get() {
            return self.0.poll_write(|stream| stream.get_mut().poll_write_batched(cx, pieces));
        }
        self.0.poll_write(|stream| stream.poll_write_vectored(cx, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.stream.borrow().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.0.is_batching.get() {
            return Poll::Ready(Ok(()));
        }
        self.0.poll_flush(cx)
    }

    /// Shuts down a connection to a backend. A connection to a client is only flushed, because `server::http2::linger`
    /// shuts it down later.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.0.is_client {
            return self.0.poll_flush(cx);
        }
        Pin::new(&mut *self.0.stream.borrow_mut()).poll_shutdown(cx)
    }
}
