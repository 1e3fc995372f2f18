//! Receives the body of an HTTP/2 request or response, with flow control.
//!
//! `h2` adds a fixed overhead for each frame that waits to be taken, and ends the connection if the sum is too high. So
//! a single stream with small frames and a slow receiver would break all others. To avoid that, frames are taken as
//! soon as they arrive, and small ones are joined. The peer may send more only after the bytes were forwarded.

use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http::HeaderMap;

use crate::http2::frames::PIECE_BYTES;
use crate::http2::receive_window::ReceiveWindow;

/// Smaller frames are joined. For larger ones, `h2` counts only their bytes.
const SMALL_BYTES: usize = 256;

/// A body, and the part of it that was received but not forwarded yet: at most the stream's window.
pub(crate) struct IncomingBody {
    stream: RecvStream,
    pieces: VecDeque<Bytes>,
    /// Joined small frames that follow all `pieces`.
    small: BytesMut,
    /// How the body ended, if it has.
    end: Option<Result<(), h2::Error>>,
    window: Rc<ReceiveWindow>,
    /// Bytes that were received but not forwarded yet.
    held: usize,
}

impl IncomingBody {
    pub(crate) fn new(stream: RecvStream, window: &Rc<ReceiveWindow>) -> Self {
        let window = Rc::clone(window);
        Self { stream, pieces: VecDeque::new(), small: BytesMut::new(), end: None, window, held: 0 }
    }

    /// Whether the stream has ended and everything was taken.
    pub(crate) fn is_end(&self) -> bool {
        self.is_empty() && self.stream.is_end_stream()
    }

    /// Whether everything was taken, and only trailers can follow.
    pub(crate) fn is_over(&self) -> bool {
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
                        self.pieces.push_back(self.small.split().freeze());
                    }
                    self.pieces.push_back(bytes);
                }
                Some(Err(error)) => self.end = Some(Err(error)),
                None => self.end = Some(Ok(())),
            }
        }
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
            return Poll::Ready(Ok(Some(self.small.split_to(count).freeze())));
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

    /// Returns the trailers that follow the body, if any.
    pub(crate) fn poll_trailers(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<HeaderMap>, h2::Error>> {
        self.stream.poll_trailers(cx)
    }

    /// Lets the peer send `count` more bytes, after as many were forwarded.
    pub(crate) fn release_window(&mut self, count: usize) {
        self.held -= count;
        self.window.remove_held(count);
        // Fails if the stream has ended, when it no longer matters.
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
