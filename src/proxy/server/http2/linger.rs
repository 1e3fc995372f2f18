//! Lingering close of an HTTP/2 connection.
//!
//! An HTTP/2 client sends frames while it reads a response, such as WINDOW_UPDATE. If the socket is closed by then, the
//! kernel responds with a reset, and drops all that it has not delivered. So the proxy keeps reading after its last
//! write.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;

use scrimp_sys::sock_diag;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout};

use crate::http2::wire::Wire;
use crate::server::http2::session::WINDOW_BYTES;

/// How long the proxy reads and discards input on a closing HTTP/2 connection, before it closes the socket or checks
/// again whether the client is still receiving data.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of bytes that the proxy discards from a connection that it has aborted.
const ABORTED_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of bytes that the proxy discards after a graceful shutdown. It is large because a client may begin an
/// upload before it has read the `GOAWAY`.
const FINISHED_BYTES_MAX: usize = 2 * WINDOW_BYTES as usize;

/// Upper bound for the bytes that close a connection: two `GOAWAY` frames and a `PING`, each in a TLS record. The proxy
/// does not wait for this much unacknowledged data, so that a client that has vanished cannot delay a drain.
const CLOSING_BYTES_MAX: usize = 256;

/// Shuts down the write side, and reads for a moment, so that the client can get the `GOAWAY`.
pub(super) async fn briefly(wire: &Wire) {
    shut_down(wire).await;
    let mut allowed = ABORTED_BYTES_MAX;
    read_for_interval(wire, &mut allowed).await;
}

/// Discards input until the client has received all responses: it closes the connection, or has acknowledged everything
/// and is silent. Gives up when the client acknowledges nothing for `progress_timeout`.
///
/// The write side stays open until then, because Node.js drops the unread part of a response when it receives the TLS
/// `close_notify`.
pub(super) async fn until_delivered(wire: &Wire, progress_timeout: Duration) {
    let mut allowed = FINISHED_BYTES_MAX;
    let mut unacknowledged = usize::MAX;
    let mut last_progress = Instant::now();

    while let Some(has_sent) = read_for_interval(wire, &mut allowed).await {
        let queued =
            wire.with_stream(|stream| sock_diag::send_queue(stream.tcp().local_addr()?, stream.tcp().peer_addr()?));
        // If the kernel does not report the send queue, treat it as empty. Then only incoming frames show that the
        // client still reads.
        let queued = queued.unwrap_or(0);
        if queued < unacknowledged {
            unacknowledged = queued;
            last_progress = Instant::now();
        }

        let is_reading = has_sent || queued > CLOSING_BYTES_MAX;
        if !is_reading || last_progress.elapsed() >= progress_timeout {
            break;
        }
    }

    shut_down(wire).await;
}

/// Sends the TLS `close_notify` and the FIN. Gives up after [`INTERVAL`] if the socket's send buffer stays full.
async fn shut_down(wire: &Wire) {
    let _ = timeout(INTERVAL, poll_fn(|cx| wire.with_stream(|stream| Pin::new(stream).poll_shutdown(cx)))).await;
}

/// Discards input for [`INTERVAL`], subtracts it from the `allowed` bytes, and returns whether there was any. Returns
/// `None` as soon as the connection closes or the allowance is used up.
async fn read_for_interval(wire: &Wire, allowed: &mut usize) -> Option<bool> {
    let before = *allowed;
    let reading = poll_fn(|cx| {
        let mut room = [0; 4096];
        loop {
            let mut room = ReadBuf::new(&mut room);
            let read = wire.with_stream(|stream| Pin::new(stream).poll_read(cx, &mut room));
            let count = room.filled().len();
            match ready!(read) {
                Ok(()) if count > 0 && count < *allowed => *allowed -= count,
                _ => return Poll::Ready(()),
            }
        }
    });

    let is_open = timeout(INTERVAL, reading).await.is_err();
    is_open.then_some(*allowed < before)
}
