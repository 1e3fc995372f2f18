//! Receives the body of an HTTP/2 request or response, with flow control.
//!
//! `h2` counts a fixed overhead for each frame that it buffers, and closes the connection if the sum is too high. So a
//! single stream with small frames and a slow receiver would break all other streams. To avoid that, frames are taken
//! from `h2` as soon as they arrive, and small ones are joined. The peer may send more only after the bytes were
//! forwarded.

use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http::HeaderMap;

use crate::forward::http2::field_bytes;
use crate::http2::frames::PIECE_BYTES;
use crate::http2::receive_window::ReceiveWindow;
use crate::limit::memory::{Account, Charge};

/// Frames below this size are copied and joined, because a frame that is not copied keeps a whole read buffer of `h2`
/// in memory.
const SMALL_BYTES: usize = PIECE_BYTES / 2;

/// Memory of one header in a `HeaderMap`, without its name and value.
pub(crate) const FIELD_BYTES: usize = 160;

/// An HTTP/2 body that is being received. It buffers the bytes that were not forwarded yet, which are limited by the
/// stream's flow control window.
pub(crate) struct IncomingBody {
    stream: RecvStream,
    pieces: VecDeque<Bytes>,
    /// The data of small frames, copied into one buffer. In the body, it comes after all `pieces`.
    small: BytesMut,
    /// How the body ended, if it has.
    end: Option<Result<(), h2::Error>>,
    window: Rc<ReceiveWindow>,
    /// Bytes that were received but not forwarded yet.
    held: usize,
    trailers: Option<Box<HeaderMap>>,
    /// Counts the buffered bytes and the trailers against the proxy's memory budget.
    charge: Charge,
}

impl IncomingBody {
    pub(crate) fn new(stream: RecvStream, window: &Rc<ReceiveWindow>, account: &Rc<Account>) -> Self {
        Self {
            stream,
            pieces: VecDeque::new(),
            small: BytesMut::new(),
            end: None,
            window: Rc::clone(window),
            held: 0,
            trailers: None,
            charge: account.charge(0),
        }
    }

    /// Whether the stream has ended, and both its data and its trailers were taken.
    pub(crate) fn is_end(&self) -> bool {
        self.is_empty() && self.trailers.is_none() && self.stream.is_end_stream()
    }

    /// Whether all data of the body was taken. Trailers may still be waiting.
    pub(crate) fn is_data_done(&self) -> bool {
        self.is_empty() && matches!(self.end, Some(Ok(())))
    }

    /// Takes all frames that have arrived. The task of `cx` is woken when there are more.
    pub(crate) fn fill(&mut self, cx: &mut Context<'_>) {
        while self.end.is_none()
            && let Poll::Ready(frame) = self.stream.poll_data(cx)
        {
            if let Some(Ok(bytes)) = &frame {
                self.held += bytes.len();
                self.window.add_held(bytes.len());
            }

            match frame {
                Some(Ok(bytes)) if bytes.len() < SMALL_BYTES => self.small.extend_from_slice(&bytes),
                Some(Ok(bytes)) => {
                    if !self.small.is_empty() {
                        self.pieces.push_back(std::mem::take(&mut self.small).freeze());
                    }
                    self.pieces.push_back(bytes);
                }
                Some(Err(error)) => self.end = Some(Err(error)),
                // Take the trailers immediately: they can be large, and are not charged to the memory budget while `h2`
                // holds them.
                None => match self.stream.poll_trailers(cx) {
                    Poll::Ready(Ok(trailers)) => {
                        self.trailers = trailers.map(Box::new);
                        self.end = Some(Ok(()));
                    }
                    Poll::Ready(Err(error)) => self.end = Some(Err(error)),
                    Poll::Pending => break,
                },
            }

            self.count_memory();
        }
    }

    fn count_memory(&self) {
        let trailers = self.trailers.as_ref().map_or(0, |fields| field_bytes(fields) + fields.len() * FIELD_BYTES);
        // Count the buffered bytes twice against the memory budget, because their buffers may be only half full.
        self.charge.set(2 * self.held + trailers);
    }

    /// Returns the next piece of the body, which has at least one byte, or `None` at its end.
    pub(crate) fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, h2::Error>> {
        self.fill(cx);

        if let Some(piece) = self.pieces.front_mut() {
            let bytes = piece.split_to(piece.len().min(PIECE_BYTES));
            if piece.is_empty() {
                self.pieces.pop_front();
            }
            return Poll::Ready(Ok(Some(bytes)));
        }

        if !self.small.is_empty() {
            let count = self.small.len().min(PIECE_BYTES);
            let bytes = self.small.split_to(count).freeze();
            if self.small.is_empty() {
                // Replace the empty buffer, which would otherwise keep its allocation.
                self.small = BytesMut::new();
            }
            return Poll::Ready(Ok(Some(bytes)));
        }

        match self.end.take() {
            Some(Ok(())) => {
                self.end = Some(Ok(()));
                Poll::Ready(Ok(None))
            }
            Some(Err(error)) => Poll::Ready(Err(error)),
            None => Poll::Pending,
        }
    }

    /// Takes the trailers, if any, after [`Self::poll_piece`] has returned the end.
    pub(crate) fn take_trailers(&mut self) -> Option<Box<HeaderMap>> {
        self.trailers.take()
    }

    /// Lets the peer send `count` more bytes, after as many were forwarded.
    pub(crate) fn release_window(&mut self, count: usize) {
        self.held -= count;
        self.count_memory();
        self.window.remove_held(count);

        // Ignore an error: it means that the stream has ended, and then its window no longer matters.
        let _ = self.stream.flow_control().release_capacity(count);
    }

    fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.small.is_empty()
    }
}

impl Drop for IncomingBody {
    fn drop(&mut self) {
        self.window.remove_held(self.held);
    }
}
