//! The rest of a response that a slow client has not read yet.
//!
//! The proxy receives it into a temporary file, as fast as the backend sends. So the application can serve other
//! requests while the client still reads.

use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::forward::attempt::AttemptError;
use crate::forward::downstream::Downstream;
use crate::http::body::Body;
use crate::io::buffer::BUFFER_BYTES;
use crate::limit::temporary_file::{Reader, TemporaryFile};
use crate::upstream::http1_pool::Upstream;

/// Minimum number of bytes that are offered to the client at once, even if it reports less room.
const PIECE_BYTES_MIN: usize = 1024;

/// Responses are not buffered in a temporary file for a client that reads more than this many bytes per second, because
/// the disk may be slower than the client.
const FAST_BYTES_PER_SECOND: u128 = 8 << 20;

/// Whether a client that has read `bytes` within `time` is so slow that the rest of its response should be buffered in
/// a temporary file.
pub(crate) fn is_slow(bytes: u64, time: Duration) -> bool {
    u128::from(bytes) * 1000 < FAST_BYTES_PER_SECOND * time.as_millis()
}

/// The part of a response that the backend has sent and a slow client has not read yet.
pub(crate) struct Backlog {
    file: TemporaryFile,
    reader: Reader,
    /// Response bytes that are buffered in memory. They are sent to the client after the contents of `file`, and before
    /// anything that is still to be read from the backend.
    held: Vec<u8>,
    /// Whether a write to the temporary file has failed. The proxy then stops reading from the backend until the client
    /// has read the whole file.
    has_failed: bool,
}

impl Backlog {
    /// Creates a backlog that begins with the bytes in `held`.
    pub(crate) fn new(file: TemporaryFile, held: Vec<u8>) -> Self {
        Self { file, reader: Reader::freeing(), held, has_failed: false }
    }

    /// Returns the bytes of memory that the backlog uses, including the buffers for writing and reading its file.
    pub(crate) fn memory(&self) -> usize {
        size_of::<Self>() + self.held.capacity() + self.file.memory() + self.reader.memory()
    }

    /// Receives the response body from the backend into the temporary file. Returns `Ready` once the body is complete,
    /// and `Pending` while it waits for the backend or the file has no room.
    pub(crate) fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        upstream: &mut Upstream,
        body: &mut Body,
    ) -> Poll<Result<(), AttemptError>> {
        while !self.has_failed {
            if !self.held.is_empty() {
                if !self.file.has_room(self.held.len() as u64) {
                    break;
                }
                match ready!(self.file.poll_append(cx, &self.held)) {
                    Ok(count) if count == self.held.len() => self.held = Vec::new(),
                    Ok(count) => {
                        self.held.drain(..count);
                    }
                    Err(_) => self.has_failed = true,
                }
                continue;
            }

            let ready = body.ready(&mut upstream.input).map_err(AttemptError::InvalidResponse)?;
            if ready > 0 {
                let bytes = upstream.input.filled().get(..ready).unwrap_or_default();
                if body.is_read() && ready <= BUFFER_BYTES && !self.file.is_writing() {
                    // Keep the last bytes of the body in memory, which saves a write to the temporary file.
                    self.held = bytes.to_vec();
                    body.consume(&mut upstream.input, ready);
                    return Poll::Ready(Ok(()));
                }

                if !self.file.has_room(ready as u64) {
                    break;
                }
                match ready!(self.file.poll_append(cx, bytes)) {
                    Ok(count) => body.consume(&mut upstream.input, count),
                    Err(_) => self.has_failed = true,
                }
                continue;
            }

            if body.is_done() {
                return Poll::Ready(Ok(()));
            }

            if !self.file.has_room(body.unread().unwrap_or(u64::MAX)) {
                break;
            }
            match ready!(upstream.input.poll_fill(cx, &mut upstream.stream)) {
                Ok(1..) => {}
                Ok(0) if body.finish() => {}
                Ok(0) | Err(_) => return Poll::Ready(Err(AttemptError::ConnectionLost)),
            }
        }

        upstream.input.shrink();
        Poll::Pending
    }

    /// Sends some bytes to the client and returns their number. Returns 0 when the client has read everything.
    pub(crate) fn poll_send<F: Downstream + ?Sized>(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut F,
    ) -> Poll<Result<usize, AttemptError>> {
        let gone = |_: io::Error| AttemptError::ClientGone;

        if self.file.poll_evicted(cx).is_ready() {
            // The temporary file was evicted to make room for others, and its contents are lost. Treat that as a
            // timeout of the client, which has read too slowly.
            return Poll::Ready(Err(AttemptError::ClientTimeout));
        }

        let is_stored = !self.reader.is_at_end(&self.file);
        if !is_stored && (self.held.is_empty() || self.file.is_writing()) {
            ready!(client.poll_flush(cx)).map_err(gone)?;
            // While a write to the temporary file is in progress, the client has not caught up yet: those bytes must
            // still be sent to it.
            return if self.file.is_writing() { Poll::Pending } else { Poll::Ready(Ok(0)) };
        }

        let Poll::Ready(room) = client.poll_room(cx) else {
            self.reader.shrink();
            return Poll::Pending;
        };
        let room = room.map_err(gone)?.max(PIECE_BYTES_MIN);

        let bytes = match is_stored {
            true => ready!(self.reader.poll_read(cx, &self.file, room)).map_err(|_| AttemptError::FileUnreadable)?,
            false => self.held.get(..room).unwrap_or(&self.held),
        };

        let Poll::Ready(count) = client.poll_send(cx, bytes) else {
            self.reader.shrink();
            return Poll::Pending;
        };
        let count = count.map_err(gone)?;

        if is_stored {
            self.reader.consume(count);
        } else {
            self.held.drain(..count);
        }
        Poll::Ready(Ok(count))
    }
}
