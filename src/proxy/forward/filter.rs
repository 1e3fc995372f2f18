//! Body filters: they change or delay the bodies of a request and its response on their way. `compress`, `bandwidth`
//! and `max-body` are such filters. Applications without them use the server's [`Downstream`] directly.

use std::io;
use std::task::{Context, Poll, ready};

use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::forward::attempt::AttemptError;
use crate::forward::downstream::Downstream;
use crate::http::chunked::Output;
use crate::http::head::{Length, ResponseHead};

/// A filter between an exchange and the client. `next` is the client, or the next filter towards it.
pub(crate) trait BodyFilter {
    /// Ready when a part of the request's body may pass. Returns its length: at least 1 and at most `available`. An
    /// error fails the request.
    fn poll_request_body(&mut self, _cx: &mut Context<'_>, available: usize) -> Poll<Result<usize, AttemptError>> {
        Poll::Ready(Ok(available))
    }

    /// Tells the filter that `count` more bytes of the request's body were forwarded.
    fn request_body_passed(&mut self, _count: usize) {}

    /// Passes the head of the response to `next`, as [`Downstream::begin_response`] describes.
    fn begin_response(&mut self, next: &mut dyn Downstream, head: &ResponseHead<'_, '_>, length: Length) -> Output {
        next.begin_response(head, length)
    }

    /// Accepts bytes of the response's body and returns their number.
    fn poll_send(&mut self, cx: &mut Context<'_>, next: &mut dyn Downstream, bytes: &[u8]) -> Poll<io::Result<usize>>;

    /// Ready when `next` has accepted the bytes that the filter has buffered.
    fn poll_drain(&mut self, _cx: &mut Context<'_>, _next: &mut dyn Downstream, _how: Drain) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Whether the filter has delayed the response since the last call. The client's timeout does not count that time.
    fn has_delayed(&mut self) -> bool {
        false
    }

    /// Whether the kernel may splice the response's body past the filter.
    fn may_be_bypassed(&self) -> bool {
        false
    }
}

/// How much of its buffered bytes a filter must pass on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Drain {
    /// Pass on only the output that the filter has already produced, without flushing, because more of the body
    /// follows.
    Ready,
    /// Pass on the output for all input so far, because the backend has nothing more to send for now.
    Flush,
    /// Pass on all remaining output, because the body has ended.
    End,
}

/// A [`Downstream`] that passes the bodies of a request and its response through a filter.
pub(crate) struct Filtered<'a, B> {
    next: &'a mut dyn Downstream,
    filter: B,
}

impl<'a, B: BodyFilter> Filtered<'a, B> {
    pub(crate) fn new(next: &'a mut dyn Downstream, filter: B) -> Self {
        Self { next, filter }
    }
}

impl<B: BodyFilter> Downstream for Filtered<'_, B> {
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<&[u8], AttemptError>> {
        let bytes = ready!(self.next.poll_body(cx))?;
        if bytes.is_empty() {
            return Poll::Ready(Ok(bytes));
        }

        let permitted = ready!(self.filter.poll_request_body(cx, bytes.len()))?;
        Poll::Ready(Ok(bytes.get(..permitted).unwrap_or(bytes)))
    }

    fn consume_body(&mut self, count: usize) {
        self.filter.request_body_passed(count);
        self.next.consume_body(count);
    }

    fn is_body_done(&self) -> bool {
        self.next.is_body_done()
    }

    fn trailers(&self) -> &[u8] {
        self.next.trailers()
    }

    fn awaits_continue(&self) -> bool {
        self.next.awaits_continue()
    }

    fn record_head_sent(&mut self) -> bool {
        self.next.record_head_sent()
    }

    fn poll_client_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.next.poll_client_gone(cx)
    }

    fn poll_client_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.next.poll_client_reset(cx)
    }

    fn send_interim(&mut self, head: &ResponseHead<'_, '_>) {
        self.next.send_interim(head);
    }

    fn begin_response(&mut self, head: &ResponseHead<'_, '_>, length: Length) -> Output {
        self.filter.begin_response(self.next, head, length)
    }

    fn send_upgrade(&mut self, head: &ResponseHead<'_, '_>) {
        self.next.send_upgrade(head);
    }

    fn head_room(&self) -> usize {
        self.next.head_room()
    }

    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        ready!(self.filter.poll_drain(cx, self.next, Drain::Ready))?;
        self.next.poll_room(cx)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.filter.poll_send(cx, self.next, bytes)
    }

    fn take_has_written(&mut self) -> bool {
        let has_written = self.next.take_has_written();
        self.filter.has_delayed() || has_written
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<&TcpStream>>> {
        if self.filter.may_be_bypassed() { self.next.poll_socket(cx) } else { Poll::Ready(Ok(None)) }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.filter.poll_drain(cx, self.next, Drain::Flush))?;
        self.next.poll_flush(cx)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>, trailers: &[u8]) -> Poll<io::Result<()>> {
        ready!(self.filter.poll_drain(cx, self.next, Drain::End))?;
        self.next.poll_finish(cx, trailers)
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        self.next.poll_deadline(cx, deadline)
    }
}
