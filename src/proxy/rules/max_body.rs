//! Rejects a request whose body is larger than the key `max-body`: immediately if its length is known, and otherwise
//! when it exceeds the limit.

use std::io;
use std::num::NonZeroU64;
use std::task::{Context, Poll};

use crate::forward::attempt::AttemptError;
use crate::forward::downstream::Downstream;
use crate::forward::filter::BodyFilter;
use crate::http::head::Length;
use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::http::request::Request;
use crate::rules::Verdict;

/// Responds with status 413 if the body's declared length, or the part that is already buffered, exceeds `max-body`.
pub(super) fn apply(request: &Request, limit: NonZeroU64) -> Verdict {
    let bytes = if let Length::Known(length) = request.length { length } else { request.buffered_bytes() };
    if bytes > limit.get() { Verdict::Break(OwnResponse::page(Page::OverMaxBody)) } else { Verdict::Continue(()) }
}

/// The body filter that fails when a body of unknown length exceeds `max-body`. No byte above the limit gets through.
pub(crate) struct BodyLimit {
    /// How many more bytes may pass.
    remaining: u64,
}

impl BodyLimit {
    /// Creates the filter for the part of the body that is not buffered yet. Returns `None` if the request needs none.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        if request.length != Length::Chunked {
            return None;
        }

        let limit = request.rules.as_ref()?.values().max_body?;
        Some(Self { remaining: limit.get().saturating_sub(request.buffered_bytes()) })
    }
}

impl BodyFilter for BodyLimit {
    fn poll_request_body(&mut self, _cx: &mut Context<'_>, available: usize) -> Poll<Result<usize, AttemptError>> {
        Poll::Ready(if available as u64 <= self.remaining { Ok(available) } else { Err(AttemptError::OverMaxBody) })
    }

    fn request_body_passed(&mut self, count: usize) {
        self.remaining = self.remaining.saturating_sub(count as u64);
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, next: &mut dyn Downstream, bytes: &[u8]) -> Poll<io::Result<usize>> {
        next.poll_send(cx, bytes)
    }

    fn may_be_bypassed(&self) -> bool {
        true
    }
}
