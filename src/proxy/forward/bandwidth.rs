//! Throttles the requests and responses of applications with a bandwidth limit.

use std::io;
use std::task::{Context, Poll, ready};

use crate::forward::attempt::AttemptError;
use crate::forward::downstream::Downstream;
use crate::forward::filter::BodyFilter;
use crate::limit::throttle::Throttle;

/// The body filter that lets a client send and receive no faster than its application allows.
pub(crate) struct Bandwidth {
    up: Throttle,
    down: Throttle,
    /// Whether the response waits for the throttle, not for the client.
    waits_for_throttle: bool,
}

impl Bandwidth {
    /// Creates the filter with the throttles for a request and for its response.
    pub(crate) fn new([up, down]: [Throttle; 2]) -> Self {
        Self { up, down, waits_for_throttle: false }
    }
}

impl BodyFilter for Bandwidth {
    fn poll_request_body(&mut self, cx: &mut Context<'_>, available: usize) -> Poll<Result<usize, AttemptError>> {
        self.up.poll_permit(cx, available).map(Ok)
    }

    fn request_body_passed(&mut self, count: usize) {
        self.up.record(count);
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, next: &mut dyn Downstream, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Poll::Ready(permitted) = self.down.poll_permit(cx, bytes.len()) else {
            self.waits_for_throttle = true;
            // Flush while the throttle delays the body: the response's head may still be buffered.
            let _ = next.poll_flush(cx)?;
            return Poll::Pending;
        };

        let count = ready!(next.poll_send(cx, bytes.get(..permitted).unwrap_or(bytes)))?;
        self.down.record(count);
        Poll::Ready(Ok(count))
    }

    fn has_delayed(&mut self) -> bool {
        std::mem::take(&mut self.waits_for_throttle)
    }
}
