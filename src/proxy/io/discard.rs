//! Lingering close: reads and discards what a client still sends after its response.
//!
//! Many clients read the response only after they have sent the whole request. If the proxy closed the connection
//! immediately, the kernel would reply to their next bytes with a reset, and they would lose the response. Some HTTP/2
//! clients also lose the response if their stream is reset.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::limit::scheduler;

/// Timeout between reads from a client that has not sent its whole request.
pub(crate) const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Maximum total time for which the proxy reads and discards what a client still sends after its response.
const TIME_MAX: Duration = Duration::from_secs(30);

/// Maximum number of bytes that the proxy reads and discards from a client after its response.
const BYTES_MAX: usize = 256 << 20;

/// Calls `poll_read`, which drops bytes and returns their number, until it returns 0 or the client exceeds the limit on
/// time or bytes. `read_timeout` is the longest wait for a single read.
pub(crate) async fn discard(read_timeout: Duration, mut poll_read: impl FnMut(&mut Context<'_>) -> Poll<usize>) {
    let deadline = Instant::now() + TIME_MAX;
    let mut discarded = 0;

    while let Ok(count @ 1..) = timeout_at(deadline.min(Instant::now() + read_timeout), poll_fn(&mut poll_read)).await
        && discarded < BYTES_MAX
    {
        discarded += count;
        if scheduler::is_turn_over() {
            tokio::task::yield_now().await;
        }
    }
}
