//! Closes a relay gracefully when a drain requires it: with a FIN, and for WebSocket with a close frame before that.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use scrimp_pools::backend::Lease;
use tokio::time::timeout;

use super::{Direction, LINGER_MAX, Outcome, Relay};
use crate::io::boundary::Boundaries;
use crate::io::discard::discard;
use crate::io::notify::Notified;
use crate::io::stream::StreamRef;
use crate::upstream::drain::{Demand, DrainWatch, Usage};
use crate::worker::Worker;

/// How long the client's last bytes, such as its reply to a close frame, may take to reach the backend.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to read and discard late input before closing, since unread input would cause a reset. The wait is short
/// because an idle client may not react to the FIN for hours.
const LINGER: Duration = Duration::from_secs(1);

/// The protocol that a relay carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Payload {
    /// The connection of a `tcp` or `tls` application.
    Tcp,
    WebSocket,
    /// Another protocol after an HTTP upgrade.
    Upgraded,
}

/// Ends a relayed connection between a client and a backend when a drain requires it.
pub(super) struct Ending {
    payload: Payload,
    watch: DrainWatch,
    changes: Notified,
    is_registered: bool,
    /// Whether the FIN was already sent to the backend, which may still respond to the client's last request.
    is_half_closed: bool,
}

impl Ending {
    /// Prepares to watch a relayed connection for a drain. `down` copies the bytes from the backend to the client, and
    /// must not have copied any yet.
    pub(super) fn new(worker: &Worker, payload: Payload, down: &mut Direction<'_>) -> Self {
        if payload == Payload::WebSocket {
            // Frame boundaries must be tracked, which is impossible for bytes that are spliced through a pipe.
            down.bulk.disable();
            down.boundaries = Some(Box::new(Boundaries::websocket()));
            down.follow_messages();
        }

        Self {
            payload,
            watch: DrainWatch::default(),
            changes: Notified::new(&worker.changes),
            is_registered: false,
            is_half_closed: false,
        }
    }

    /// Passes on `polled`, the result of polling the relay, unless a drain ends the relay. Then it returns
    /// [`Outcome::Drained`], and the caller must run [`close`].
    #[inline]
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        lease: &Lease,
        relay: &mut Relay<'_>,
        polled: Poll<Outcome>,
    ) -> Poll<Outcome> {
        if !std::mem::replace(&mut self.is_registered, true) {
            self.changes.register(cx);
        }

        match polled {
            Poll::Pending if self.watch.is_needed(worker, relay.load) => self.poll_drain(cx, worker, lease, relay),
            Poll::Ready(Outcome::Finished) if self.is_half_closed => Poll::Ready(Outcome::Drained),
            polled => polled,
        }
    }

    #[cold]
    fn poll_drain(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        lease: &Lease,
        relay: &mut Relay<'_>,
    ) -> Poll<Outcome> {
        let usage = self.usage(relay);
        let Some(demand) = self.watch.poll(cx, worker, lease.backend(), usage) else { return Poll::Pending };

        if self.payload == Payload::Tcp && relay.is_response_due && !self.is_half_closed {
            // The connection may only look idle while the backend works on a slow request, such as a database query. So
            // only half-close it for now: the backend sends its response before it reads the FIN, and then closes.
            self.is_half_closed = true;
            self.watch = DrainWatch::default();
            relay.up.end_with(&[]);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let is_at_boundary = relay.down.boundaries.as_mut().is_none_or(|boundaries| boundaries.end());
        if is_at_boundary || demand == Demand::EndNow { Poll::Ready(Outcome::Drained) } else { Poll::Pending }
    }

    fn usage(&self, relay: &Relay<'_>) -> Usage {
        if self.payload != Payload::Tcp {
            return Usage::Stream;
        }

        // A direction that holds bytes for a slow receiver has a transfer in progress, so it is not idle.
        let is_empty = |direction: &Direction<'_>| direction.is_waiting || direction.is_done;
        let awaits_last_response = self.is_half_closed && relay.is_response_due;
        let is_idle = is_empty(&relay.up) && is_empty(&relay.down) && !awaits_last_response;
        let idle_since = is_idle.then_some(relay.moved_at.into_std());

        // With TLS passthrough, the last bytes prove nothing: a server sends its session tickets after the request.
        let may_await_response = relay.is_response_due || relay.up.is_tls == Some(true);
        let is_open = !self.is_half_closed && !relay.down.is_done;
        if may_await_response && is_open { Usage::Pending { idle_since } } else { Usage::Unknown { idle_since } }
    }
}

impl Direction<'_> {
    /// Makes this direction of the relay stop reading. It still sends its buffered bytes, followed by `last`, and then
    /// closes.
    fn end_with(&mut self, last: &[u8]) {
        if !last.is_empty() && !self.is_eof {
            let bytes = [self.waiting(), last].concat();
            self.release();
            self.start = 0;
            self.end = bytes.len();
            self.buffer = Some(bytes);
        }

        self.is_eof = true;
        self.is_waiting = false;
    }
}

/// Closes both connections gracefully. The backend is released after [`REPLY_TIMEOUT`] at most, even if the client is
/// slow.
pub(super) async fn close(relay: &mut Relay<'_>, lease: &Lease) {
    let Relay { up, down, client, backend, is_finished, .. } = relay;
    match down.boundaries.take() {
        // Send a close frame to the client only. It replies with its own close frame, which is relayed to the backend.
        Some(boundaries) => down.end_with(boundaries.closing_frame()),
        None => {
            up.end_with(&[]);
            down.end_with(&[]);
        }
    }

    // Wait for the client's last bytes to reach the backend, and then release the backend.
    let both = poll_fn(|cx| {
        let _ = down.poll(cx, backend, client, false);
        up.poll(cx, client, backend, false)
    });
    let _ = timeout(REPLY_TIMEOUT, both).await;
    let _ = poll_fn(|cx| Poll::Ready(backend.poll_close_write(cx))).await;
    lease.end();

    // Deliver the remaining bytes to the client.
    let rest = timeout(LINGER_MAX, poll_fn(|cx| down.poll(cx, backend, client, false))).await;
    *is_finished = matches!(rest, Ok(Ok(())));
    if *is_finished {
        // Send the FIN to the client now. The relay direction that finishes last sends none itself, and the socket is
        // closed only after the wait for late input below.
        let _ = poll_fn(|cx| Poll::Ready(client.poll_close_write(cx))).await;
        let _ = timeout(LINGER, async { tokio::join!(discard_input(client), discard_input(backend)) }).await;
    }
}

/// Reads and discards input until EOF, for at most [`LINGER`]. Holds no buffer while it waits, because a drain closes
/// thousands of connections at once.
async fn discard_input(side: &mut StreamRef<'_>) {
    discard(LINGER, |cx| side.poll_read(cx, &mut [0; 2048]).map(Result::unwrap_or_default)).await;
}
