//! Lingering close: reads and discards what a client still sends after its response.
//!
//! Many clients look at a response only after they have sent the whole request. If the proxy closed the connection at
//! once, the kernel would answer their next bytes with a reset, and they would lose the response. Some HTTP/2 clients
//! lose it if their stream is reset.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// Timeout between reads from a client that has not sent its whole request.
pub(crate) const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Maximum total time for discarding.
const TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum number of bytes to discard.
const BYTES_MAX: usize = 256 << 20;

/// Calls `poll_read`, which drops bytes and returns their number, until it returns 0 or the client exceeds a limit.
/// `pause_max` is the limit for the client's pauses.
pub(crate) async fn discard(pause_max: Duration, mut poll_read: impl FnMut(&mut Context<'_>) -> Poll<usize>) {
    let (end, mut read) = (Instant::now() + TIME_MAX, 0);
    while let Ok(count @ 1..) = timeout_at(end.min(Instant::now() + pause_max), poll_fn(&mut poll_read)).await
        && read < BYTES_MAX
    {
        read += count;
    }
}
