//! Tracks the framing of an HTTP/1 message body as it passes through a connection's read buffer.
//!
//! This module does no I/O.

use crate::http::chunked::{Decoder, Output};
use crate::http::head::Length;
use crate::io::buffer::Input;

/// Tracks how much of a body remains to be read, and how many bytes at the start of the buffer can be forwarded.
#[derive(Debug)]
pub(crate) struct Body {
    rest: Rest,
    /// Number of bytes at the start of the buffer that can be forwarded.
    ready: usize,
    /// Number of bytes of discarded chunk framing that follow the ready bytes. They are removed from the buffer once
    /// the ready bytes are sent.
    gap: usize,
}

/// The part of a body that remains to be read.
#[derive(Debug)]
enum Rest {
    Done,
    Known(u64),
    Chunked(Box<Decoder>),
    UntilClose,
}

impl Body {
    /// Creates the body of a request. If it is chunked, `output` is the form in which it is forwarded.
    pub(crate) fn new(length: Length, output: Output) -> Self {
        Self::with(length, || Decoder::new(output))
    }

    /// Like [`Self::new`], for the body of a response.
    pub(crate) fn of_response(length: Length, output: Output) -> Self {
        Self::with(length, || Decoder::for_response(output))
    }

    fn with(length: Length, decoder: impl FnOnce() -> Decoder) -> Self {
        let rest = match length {
            Length::None | Length::Known(0) => Rest::Done,
            Length::Known(length) => Rest::Known(length),
            Length::Chunked => Rest::Chunked(Box::new(decoder())),
            Length::UntilClose => Rest::UntilClose,
        };
        Self { rest, ready: 0, gap: 0 }
    }

    /// Returns how many bytes at the start of the buffer can be forwarded. If none are ready, first decodes newly read
    /// bytes. Fails if the chunk framing is malformed.
    pub(crate) fn ready(&mut self, input: &mut Input) -> Result<usize, &'static str> {
        if self.ready == 0 && !input.is_empty() {
            let buffered = input.filled().len();
            match &mut self.rest {
                Rest::Done => {}
                Rest::UntilClose => self.ready = buffered,
                Rest::Known(remaining) => {
                    self.ready = usize::try_from(*remaining).unwrap_or(usize::MAX).min(buffered);
                    *remaining -= self.ready as u64;
                }
                Rest::Chunked(decoder) => {
                    let step = decoder.step(input.filled_mut())?;
                    self.ready = step.produced;
                    self.gap = step.consumed - step.produced;
                }
            }

            // If the input had only framing, remove it now: the caller has nothing to send, and so will not consume it.
            self.consume(input, 0);
        }

        Ok(self.ready)
    }

    /// Removes the first `count` ready bytes, after they were sent.
    pub(crate) fn consume(&mut self, input: &mut Input, count: usize) {
        input.consume(count);
        self.ready -= count.min(self.ready);
        if self.ready == 0 {
            input.consume(std::mem::take(&mut self.gap));
        }
    }

    /// Returns how many bytes of the body remain to be read, if they can bypass the buffer. `None` if the length is
    /// unknown, or if buffered bytes must be sent first.
    pub(crate) fn spliceable_bytes(&self) -> Option<u64> {
        match self.rest {
            Rest::Known(remaining) if self.ready == 0 => Some(remaining),
            _ => None,
        }
    }

    /// Returns how many more bytes the backend will send, if that is known.
    pub(crate) fn unread(&self) -> Option<u64> {
        match self.rest {
            Rest::Done => Some(0),
            Rest::Known(remaining) => Some(remaining),
            Rest::Chunked(_) | Rest::UntilClose => None,
        }
    }

    /// Records that `count` bytes of the body were forwarded without passing through the buffer.
    pub(crate) fn skip(&mut self, count: usize) {
        if let Rest::Known(remaining) = &mut self.rest {
            *remaining = remaining.saturating_sub(count as u64);
        }
    }

    /// Whether the whole body was read. Some of it may still wait to be sent.
    pub(crate) fn is_read(&self) -> bool {
        match &self.rest {
            Rest::Done | Rest::Known(0) => true,
            Rest::Known(_) | Rest::UntilClose => false,
            Rest::Chunked(decoder) => decoder.is_done(),
        }
    }

    /// Whether the whole body was read and sent.
    pub(crate) fn is_done(&self) -> bool {
        self.ready == 0 && self.is_read()
    }

    /// Records that the connection has reached EOF. Returns whether the body is complete.
    pub(crate) fn finish(&mut self) -> bool {
        if matches!(self.rest, Rest::UntilClose) {
            self.rest = Rest::Done;
        }
        self.is_read()
    }

    /// Returns the trailers as lines, if a chunked body is forwarded as plain bytes.
    pub(crate) fn trailers(&self) -> &[u8] {
        match &self.rest {
            Rest::Chunked(decoder) => decoder.trailers(),
            Rest::Done | Rest::Known(_) | Rest::UntilClose => &[],
        }
    }
}
