//! Slows down the requests and responses of applications with a limit of bandwidth.

use std::io;
use std::task::{Context, Poll, ready};

use tokio::time::Instant;

use crate::forward::attempt::AttemptError;
use crate::forward::downstream::Downstream;
use crate::http::chunked::Output;
use crate::http::head::{Length, ResponseHead};
use crate::limit::throttle::Throttle;

/// A client that sends and receives no faster than its application allows.
pub(crate) struct Limited<'a> {
    downstream: &'a mut dyn Downstream,
    up: Throttle,
    down: Throttle,
    /// Whether the response waits for the throttle, not for the client.
    waits_for_throttle: bool,
}

impl<'a> Limited<'a> {
    /// Wraps a client. The throttles are for its request and its response.
    pub(crate) fn new(downstream: &'a mut dyn Downstream, [up, down]: [Throttle; 2]) -> Self {
        Self { downstream, up, down, waits_for_throttle: false }
    }
}

impl Downstream for Limited<'_> {
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<&[u8], AttemptError>> {
        let bytes = ready!(self.downstream.poll_body(cx))?;
        if bytes.is_empty() {
            return Poll::Ready(Ok(bytes));
        }
        let permitted = ready!(self.up.poll_permit(cx, bytes.len()));
        Poll::Ready(Ok(bytes.get(..permitted).unwrap_or(bytes)))
    }

    fn consume_body(&mut self, count: usize) {
        self.up.record(count);
        self.downstream.consume_body(count);
    }

    fn is_body_done(&self) -> bool {
        self.downstream.is_body_done()
    }

    fn awaits_continue(&self) -> bool {
        self.downstream.awaits_continue()
    }

    fn head_sent(&mut self) -> bool {
        self.downstream.head_sent()
    }

    fn poll_client_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.downstream.poll_client_gone(cx)
    }

    fn poll_client_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.downstream.poll_client_reset(cx)
    }

    fn send_interim(&mut self, head: &ResponseHead<'_, '_>) {
        self.downstream.send_interim(head);
    }

    fn begin_response(&mut self, head: &ResponseHead<'_, '_>, length: Length) -> Output {
        self.downstream.begin_response(head, length)
    }

    fn send_upgrade(&mut self, head: &ResponseHead<'_, '_>) {
        self.downstream.send_upgrade(head);
    }

    fn head_room(&self) -> usize {
        self.downstream.head_room()
    }

    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.downstream.poll_room(cx)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Poll::Ready(permitted) = self.down.poll_permit(cx, bytes.len()) else {
            self.waits_for_throttle = true;
            // The head may still wait to be written.
            let _ = self.downstream.poll_flush(cx)?;
            return Poll::Pending;
        };
        let count = ready!(self.downstream.poll_send(cx, bytes.get(..permitted).unwrap_or(bytes)))?;
        self.down.record(count);
        Poll::Ready(Ok(count))
    }

    /// The time that a response waits for the throttle is not the client's fault.
    fn has_written(&mut self) -> bool {
        let has_written = self.downstream.has_written();
        std::mem::take(&mut self.waits_for_throttle) || has_written
    }

    /// The kernel would splice faster than allowed.
    fn poll_socket(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<Option<&tokio::net::TcpStream>>> {
        Poll::Ready(Ok(None))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.downstream.poll_flush(cx)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>, trailers: &[u8]) -> Poll<io::Result<()>> {
        self.downstream.poll_finish(cx, trailers)
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        self.downstream.poll_deadline(cx, deadline)
    }
}
