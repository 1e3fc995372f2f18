//! Reads a request's body from a temporary file or from the client, to send it to a backend after the head. A body that
//! is buffered in memory is part of the [`Request`] itself.

use std::task::{Context, Poll, ready};

use crate::forward::attempt::AttemptError;
use crate::forward::downstream::Downstream;
use crate::forward::progress::Progress;
use crate::http::chunked::{put_chunk, put_end};
use crate::http::request::Request;
use crate::io::buffer::BUFFER_BYTES;
use crate::limit::temporary_file::Reader;

/// Reads a request's body, without framing, for one attempt to send it to a backend. If the body is stored in a
/// temporary file, each attempt reads that from its start.
#[derive(Default)]
pub(crate) struct RequestBody {
    reader: Reader,
}

impl RequestBody {
    /// Returns the next bytes of the body, or an empty slice at its end. Reads at most `limit` bytes from a file.
    #[inline]
    pub(crate) fn poll_read<'a, F: Downstream + ?Sized>(
        &'a mut self,
        cx: &mut Context<'_>,
        request: &Request,
        downstream: &'a mut F,
        limit: usize,
    ) -> Poll<Result<&'a [u8], AttemptError>> {
        match &request.file {
            Some(file) => self.reader.poll_read(cx, file, limit).map_err(|_| AttemptError::FileUnreadable),
            None if request.is_streamed => downstream.poll_body(cx),
            None => Poll::Ready(Ok(&[])),
        }
    }

    /// Removes the first `count` bytes that [`Self::poll_read`] has returned.
    pub(crate) fn consume<F: Downstream + ?Sized>(
        &mut self,
        count: usize,
        request: &Request,
        downstream: &mut F,
        progress: &mut Progress,
    ) {
        if request.is_streamed {
            downstream.consume_body(count);
            progress.add_request_bytes(count);
        } else {
            self.reader.consume(count);
        }
    }

    /// Returns the bytes of memory that the current piece uses.
    pub(crate) fn memory(&self) -> usize {
        self.reader.memory()
    }

    /// Frees the buffer for reading the body, to save memory. Call it while the backend is not accepting more bytes.
    pub(crate) fn shrink(&mut self) {
        self.reader.shrink();
    }
}

/// Frames a streamed body of unknown length for HTTP/1.1.
#[derive(Default)]
pub(crate) struct Chunks {
    /// The chunk that is being sent. Its first `sent` bytes were sent.
    chunk: Vec<u8>,
    sent: usize,
    is_last: bool,
}

impl Chunks {
    /// Returns the next bytes of the framed body, or an empty slice after the last chunk and the trailers.
    pub(crate) fn poll_read<F: Downstream + ?Sized>(
        &mut self,
        cx: &mut Context<'_>,
        downstream: &mut F,
        progress: &mut Progress,
    ) -> Poll<Result<&[u8], AttemptError>> {
        if self.chunk.is_empty() && !self.is_last {
            let bytes = ready!(downstream.poll_body(cx))?;
            let bytes = bytes.get(..BUFFER_BYTES).unwrap_or(bytes);
            let count = bytes.len();
            put_chunk(&mut self.chunk, bytes);
            downstream.consume_body(count);
            progress.add_request_bytes(count);

            if count == 0 {
                put_end(&mut self.chunk, downstream.trailers());
                self.is_last = true;
            }
        }

        Poll::Ready(Ok(self.chunk.get(self.sent..).unwrap_or_default()))
    }

    /// Returns the bytes of memory that the current chunk uses.
    pub(crate) fn memory(&self) -> usize {
        self.chunk.capacity()
    }

    /// Removes the first `count` bytes that [`Self::poll_read`] has returned.
    pub(crate) fn consume(&mut self, count: usize) {
        self.sent += count;
        if self.sent >= self.chunk.len() {
            self.chunk = Vec::new();
            self.sent = 0;
        }
    }
}
