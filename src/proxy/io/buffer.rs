//! Buffer pools, one set per worker. A connection takes a buffer when bytes arrive and returns it when it is empty, so
//! that idle connections hold none.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::AsyncWrite;

use crate::io::stream::Stream;

/// Size of a read buffer.
pub(crate) const BUFFER_BYTES: usize = 16 * 1024;

/// Size of a large read buffer. It is used for responses, and while reads keep filling a normal buffer, as in long
/// uploads.
const BULK_BYTES: usize = 64 * 1024;

/// Sizes of the read buffers that [`Input::poll_fill_some`] uses when its limit is below [`BUFFER_BYTES`].
const SMALL_BYTES: [usize; 2] = [4 * 1024, 1024];

/// Initial capacity of a [`Scratch`].
const SCRATCH_BYTES: usize = 4 * 1024;

/// How many unused buffers of each kind a worker keeps.
const KEPT_MAX: usize = 64;

/// How many unused buffers of [`BULK_BYTES`] a worker keeps.
const BULK_KEPT_MAX: usize = 16;

thread_local! {
    static READ_POOL: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static BULK_POOL: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static SCRATCH_POOL: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

type Pool = std::thread::LocalKey<RefCell<Vec<Vec<u8>>>>;

fn take(pool: &'static Pool) -> Option<Vec<u8>> {
    pool.with_borrow_mut(Vec::pop)
}

#[inline(always)]
fn give_back(pool: &'static Pool, max: usize, bytes: Vec<u8>) {
    // Ignore the error: the pool is already destroyed if the thread is exiting.
    let _ = pool.try_with(|kept| {
        let mut kept = kept.borrow_mut();
        if kept.len() < max {
            kept.push(bytes);
        }
    });
}

/// Takes a buffer of [`BUFFER_BYTES`] for one read; return it with [`return_read_buffer`]. Measurements of other
/// proxies show that larger buffers gain little if the bytes are forwarded immediately.
pub(crate) fn take_read_buffer() -> Vec<u8> {
    take(&READ_POOL).unwrap_or_else(|| vec![0; BUFFER_BYTES])
}

/// Returns a buffer from [`take_read_buffer`] to its pool. Buffers of another size are freed.
pub(crate) fn return_read_buffer(bytes: Option<Vec<u8>>) {
    if let Some(bytes) = bytes.filter(|bytes| bytes.len() == BUFFER_BYTES) {
        give_back(&READ_POOL, KEPT_MAX, bytes);
    }
}

/// Frees three quarters of the unused buffers. Called regularly, so that memory shrinks soon after a burst of clients.
pub(crate) fn sweep() {
    for pool in [&READ_POOL, &BULK_POOL, &SCRATCH_POOL] {
        pool.with_borrow_mut(|kept| {
            kept.truncate(kept.len() / 4);
            kept.shrink_to_fit();
        });
    }
}

/// Removes the first `count` bytes. When none are left, frees their memory, which an empty `Bytes` would still hold.
pub(crate) fn consume(bytes: &mut Bytes, count: usize) {
    bytes.advance(count.min(bytes.len()));
    if bytes.is_empty() {
        *bytes = Bytes::new();
    }
}

/// Bytes that were read but not used yet, at `start..end`.
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
}

impl Buffer {
    fn new(size: usize) -> Self {
        let kept = match size {
            BULK_BYTES => take(&BULK_POOL),
            BUFFER_BYTES => take(&READ_POOL),
            _ => None,
        };
        Self { bytes: kept.unwrap_or_else(|| vec![0; size]), start: 0, end: 0 }
    }

    pub(crate) fn filled(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    pub(crate) fn filled_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..self.end]
    }

    /// Whether the buffer has no room for more bytes.
    pub(crate) fn is_full(&self) -> bool {
        self.end - self.start == self.bytes.len()
    }

    /// Removes the first `count` bytes.
    pub(crate) fn consume(&mut self, count: usize) {
        self.start = (self.start + count).min(self.end);
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        }
    }

    /// Enlarges the buffer to a total size of `bytes`, if it is smaller.
    pub(crate) fn grow(&mut self, bytes: usize) {
        if bytes > self.bytes.len() {
            self.bytes.resize(bytes, 0);
        }
    }

    /// Reads once, at most `limit` bytes or 1 KiB, whichever is more. Returns `None` if the socket's readiness was
    /// spurious and nothing was read.
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        limit: usize,
    ) -> Poll<io::Result<Option<usize>>> {
        if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }

        if self.end == self.bytes.len() {
            // Fail instead of reading into an empty slice: that would return 0, which callers take for EOF.
            return Poll::Ready(Err(io::ErrorKind::StorageFull.into()));
        }

        let read_end = self.bytes.len().min(self.end.saturating_add(limit.max(SMALL_BYTES[1])));
        let count = ready!(stream.poll_receive(cx, &mut self.bytes[self.end..read_end]))?;
        self.end += count.unwrap_or(0);
        Poll::Ready(Ok(count))
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // Only the two standard sizes are pooled. A buffer that has grown or shrunk to another size is freed.
        match self.bytes.len() {
            BUFFER_BYTES => give_back(&READ_POOL, KEPT_MAX, std::mem::take(&mut self.bytes)),
            BULK_BYTES => give_back(&BULK_POOL, BULK_KEPT_MAX, std::mem::take(&mut self.bytes)),
            _ => {}
        }
    }
}

/// Bytes that were read ahead from one connection. Holds a buffer only while there are any.
#[derive(Default)]
pub(crate) struct Input {
    buffer: Option<Buffer>,
    /// Whether the last read left at least [`BUFFER_BYTES`] in the buffer, so that the next read should use a large
    /// one.
    is_bulk: bool,
    /// Whether to begin with a large buffer.
    expects_bulk: bool,
}

impl Input {
    /// Creates the input of a backend connection. It starts with a large buffer, so that one read gets the response
    /// head together with a typical body, and one write can forward both.
    pub(crate) fn of_backend() -> Self {
        Self { expects_bulk: true, ..Self::default() }
    }

    pub(crate) fn filled(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], Buffer::filled)
    }

    pub(crate) fn filled_mut(&mut self) -> &mut [u8] {
        self.buffer.as_mut().map_or(&mut [], Buffer::filled_mut)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.filled().is_empty()
    }

    /// Returns the memory of the buffer in bytes. A buffer that has grown is also charged for its previous allocation,
    /// which the allocator keeps for reuse at the smaller size.
    pub(crate) fn memory(&self) -> usize {
        let bytes = self.buffer.as_ref().map_or(0, |buffer| buffer.bytes.len());
        let has_grown = bytes > BUFFER_BYTES && bytes != BULK_BYTES;
        if has_grown { bytes + BUFFER_BYTES } else { bytes }
    }

    /// Whether the last read was large: more of a long body is probably coming.
    pub(crate) fn is_bulk(&self) -> bool {
        self.is_bulk
    }

    /// Whether no more bytes fit in unless the buffer is [enlarged](Self::grow).
    pub(crate) fn is_full(&self) -> bool {
        self.buffer.as_ref().is_some_and(|buffer| buffer.is_full() && buffer.bytes.len() >= BUFFER_BYTES)
    }

    pub(crate) fn grow(&mut self, bytes: usize) {
        if let Some(buffer) = &mut self.buffer {
            buffer.grow(bytes);
        }
    }

    pub(crate) fn consume(&mut self, count: usize) {
        if let Some(buffer) = &mut self.buffer {
            buffer.consume(count);
        }
    }

    /// Reads available bytes, and returns their number, or 0 at EOF. Holds no buffer while there are no bytes.
    pub(crate) fn poll_fill(&mut self, cx: &mut Context<'_>, stream: &mut Stream) -> Poll<io::Result<usize>> {
        self.poll_fill_some(cx, stream, usize::MAX)
    }

    /// Like [`Self::poll_fill`], but reads at most `limit` bytes, or at most 1 KiB if `limit` is lower. Takes a
    /// [small](SMALL_BYTES) buffer for a low limit. A small buffer grows when it is full, so that a long line still
    /// fits.
    pub(crate) fn poll_fill_some(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        limit: usize,
    ) -> Poll<io::Result<usize>> {
        loop {
            // Check for input before taking a buffer, because most of the time nothing has arrived.
            let Poll::Ready(readable) = stream.poll_readable(cx) else {
                self.release();
                return Poll::Pending;
            };
            readable?;

            let size = match limit {
                // Use a large buffer even if the read `limit` would fill only half of it, because that still saves
                // system calls.
                _ if (self.is_bulk || self.expects_bulk) && limit >= BULK_BYTES / 2 => BULK_BYTES,
                BUFFER_BYTES.. => BUFFER_BYTES,
                _ => SMALL_BYTES[usize::from(limit < SMALL_BYTES[0])],
            };

            // Replace an empty buffer that has the wrong size, and grow a small buffer that is full.
            self.buffer.take_if(|buffer| buffer.filled().is_empty() && buffer.bytes.len() != size);
            let buffer = self.buffer.get_or_insert_with(|| Buffer::new(size));
            if buffer.is_full() && buffer.bytes.len() < BUFFER_BYTES {
                buffer.grow(size.max(4 * buffer.bytes.len()));
            }

            let filled = buffer.poll_fill(cx, stream, limit);
            if matches!(filled, Poll::Ready(Ok(Some(_)))) {
                // Keep using large buffers for as long as each read would fill a normal one.
                self.is_bulk = buffer.filled().len() >= BUFFER_BYTES;
            }
            self.release();

            if let Some(count) = ready!(filled)? {
                return Poll::Ready(Ok(count));
            }
        }
    }

    /// Moves the bytes to a buffer of their exact size if they fill less than half of the current one. Call this to
    /// save memory when the bytes cannot be forwarded yet.
    pub(crate) fn shrink(&mut self) {
        if let Some(buffer) = &mut self.buffer
            && 2 * buffer.filled().len() < buffer.bytes.len()
        {
            let bytes = buffer.filled().to_vec();
            *buffer = Buffer { start: 0, end: bytes.len(), bytes };
        }

        self.release();
    }

    /// Returns the buffer to the pool if it is empty.
    pub(crate) fn release(&mut self) {
        self.buffer.take_if(|buffer| buffer.filled().is_empty());
    }
}

/// Pooled memory for a message that is written in one piece.
#[derive(Default)]
pub(crate) struct Scratch(Vec<u8>);

impl Scratch {
    pub(crate) fn new() -> Self {
        Self(take(&SCRATCH_POOL).unwrap_or_else(|| Vec::with_capacity(SCRATCH_BYTES)))
    }

    /// Frees unused capacity, for a message that is kept for some time.
    pub(crate) fn shrink(&mut self) {
        *self = Self(self.0.as_slice().to_vec());
    }
}

impl Deref for Scratch {
    type Target = Vec<u8>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Scratch {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if (SCRATCH_BYTES..=2 * BUFFER_BYTES).contains(&self.0.capacity()) {
            self.0.clear();
            give_back(&SCRATCH_POOL, KEPT_MAX, std::mem::take(&mut self.0));
        }
    }
}

/// Bytes that wait to be written to one connection.
#[derive(Default)]
pub(crate) struct WriteQueue {
    bytes: Option<Scratch>,
    written: usize,
    has_written: bool,
}

impl WriteQueue {
    /// Returns the buffer, to append bytes to it.
    pub(crate) fn bytes(&mut self) -> &mut Vec<u8> {
        self.bytes.get_or_insert_with(Scratch::new)
    }

    /// Returns the number of queued bytes that are not written yet.
    pub(crate) fn len(&self) -> usize {
        self.bytes.as_ref().map_or(0, |bytes| bytes.len() - self.written)
    }

    /// Returns the memory of the buffer in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes.as_ref().map_or(0, |bytes| bytes.capacity())
    }

    /// Whether something was written since the last call.
    pub(crate) fn take_has_written(&mut self) -> bool {
        std::mem::take(&mut self.has_written)
    }

    /// Writes the queued bytes and then `bytes`, with one system call if the connection has room. Returns `Ready` once
    /// the connection has accepted at least one byte of `bytes`, with the number that it accepted.
    pub(crate) fn poll_write_with(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            let waiting = self.bytes.as_deref().and_then(|bytes| bytes.get(self.written..)).unwrap_or_default();
            let pieces = [IoSlice::new(waiting), IoSlice::new(bytes)];
            let count = ready!(Pin::new(&mut *stream).poll_write_vectored(cx, &pieces))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.has_written = true;

            if let Some(count @ 1..) = count.checked_sub(waiting.len()) {
                self.bytes = None;
                self.written = 0;
                return Poll::Ready(Ok(count));
            }
            self.written += count;
        }
    }

    /// Writes all queued bytes. Returns `Ready` once the connection has accepted them.
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, stream: &mut Stream) -> Poll<io::Result<()>> {
        while let Some(waiting) = self.bytes.as_deref().and_then(|bytes| bytes.get(self.written..)) {
            if waiting.is_empty() {
                self.bytes = None;
                self.written = 0;
                break;
            }

            match ready!(Pin::new(&mut *stream).poll_write(cx, waiting))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => {
                    self.written += count;
                    self.has_written = true;
                }
            }
        }

        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn connection_without_bytes_holds_no_buffer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut stream = Stream::from(listener.accept().await.unwrap().0);
        let mut input = Input::default();
        let mut cx = Context::from_waker(Waker::noop());

        assert!(input.poll_fill(&mut cx, &mut stream).is_pending() && input.buffer.is_none());

        peer.write_all(b"hello").await.unwrap();
        let count = std::future::poll_fn(|cx| input.poll_fill(cx, &mut stream)).await.unwrap();
        assert_eq!((count, input.filled()), (5, &b"hello"[..]));

        input.consume(3);
        assert!(input.poll_fill(&mut cx, &mut stream).is_pending());
        assert_eq!(input.filled(), b"lo");
        input.consume(2);
        assert!(input.poll_fill(&mut cx, &mut stream).is_pending() && input.buffer.is_none());
        assert_eq!(READ_POOL.with_borrow(Vec::len), 1, "the buffer is back in the pool");

        // A long body is read in larger pieces.
        let sending = tokio::spawn(async move { peer.write_all(&[7; 300_000]).await.map(|()| peer) });
        let mut read = 0;
        let mut largest = 0;
        while read < 300_000 {
            let count = std::future::poll_fn(|cx| input.poll_fill(cx, &mut stream)).await.unwrap();
            input.consume(count);
            read += count;
            largest = largest.max(count);
        }
        assert!(largest > BUFFER_BYTES && largest <= BULK_BYTES, "{largest}");
        let mut peer = sending.await.unwrap().unwrap();

        // With a low read limit, the input uses a small buffer. That buffer grows if a long line does not fit.
        peer.write_all(&[7; 20_000]).await.unwrap();
        for (limit, bytes) in [(5000, 4096), (4095, 1024), (0, 1024)] {
            let count = std::future::poll_fn(|cx| input.poll_fill_some(cx, &mut stream, limit)).await.unwrap();
            assert_eq!(count, bytes);
            input.consume(count);
        }

        let mut line = 0;
        while line < 10_000 {
            assert!(!input.is_full());
            line += std::future::poll_fn(|cx| input.poll_fill_some(cx, &mut stream, 0)).await.unwrap();
        }

        input.consume(line - 10);
        input.shrink();
        assert_eq!(input.buffer.as_ref().unwrap().bytes.len(), 10);
        peer.write_all(b"more").await.unwrap();
        let count = std::future::poll_fn(|cx| input.poll_fill(cx, &mut stream)).await.unwrap();
        assert!(input.filled().ends_with(b"more") && input.buffer.as_ref().unwrap().bytes.len() == BUFFER_BYTES);
        input.consume(10 + count);

        drop(peer);
        let _ = std::future::poll_fn(|cx| input.poll_fill(cx, &mut stream)).await.unwrap();
        assert!(input.buffer.is_none() && READ_POOL.with_borrow(Vec::len) > 0 && BULK_POOL.with_borrow(Vec::len) > 0);
    }
}
