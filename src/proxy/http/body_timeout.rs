//! The timeout and minimum rate for request bodies, against slow POST attacks.

use std::time::Duration;

/// An upload must average this many bytes per second. Every real connection is far faster, while a slow POST attack
/// sends only an occasional byte. (Apache's `mod_reqtimeout` requires 500, Kestrel 240.)
const UPLOAD_BYTES_PER_SECOND: u64 = 128;

/// How long the proxy waits for the next piece of a request body.
///
/// A body without a `Content-Length` may be a stream with long pauses: each piece restarts the full timeout. A body
/// with a `Content-Length` is an upload. Its timeout is a budget: time spent waiting for the client is subtracted, and
/// every 128 bytes add a second, up to the full timeout. Otherwise, a client that sends a byte now and then could hold
/// a connection to a backend for hours.
#[derive(Debug)]
pub(crate) struct BodyTimeout {
    is_upload: bool,
    full: Duration,
    remaining: Duration,
    /// Bytes that arrived during the current wait.
    received: u64,
    /// Whether the proxy waits for the client, not for the backend.
    waits_for_client: bool,
}

impl BodyTimeout {
    pub(crate) fn new(is_upload: bool, full: Duration) -> Self {
        Self { is_upload, full, remaining: full, received: 0, waits_for_client: false }
    }

    /// Counts bytes of the body that were forwarded.
    pub(crate) fn add_bytes(&mut self, bytes: usize) {
        self.received += bytes as u64;
    }

    /// Ends the current wait, which has lasted `took`, and begins the next. `waits_for_client` says whether the next
    /// wait is for the client or for the backend.
    pub(crate) fn begin_wait(&mut self, took: Duration, waits_for_client: bool) {
        if self.is_upload {
            let spent = if self.waits_for_client { took } else { Duration::ZERO };
            let earned = Duration::from_millis(self.received.saturating_mul(1000) / UPLOAD_BYTES_PER_SECOND);
            self.remaining = self.remaining.saturating_sub(spent).saturating_add(earned).min(self.full);
        }

        self.received = 0;
        self.waits_for_client = waits_for_client;
    }

    /// Returns how long the current wait for the client may take.
    pub(crate) fn remaining(&self) -> Duration {
        self.remaining
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: Duration = Duration::from_secs(30);

    /// Returns the timeout that is left after pieces of `bytes` with `gap` between them, or `None` if it ran out.
    fn after(is_upload: bool, pieces: u32, bytes: usize, gap: Duration) -> Option<Duration> {
        let mut timeout = BodyTimeout::new(is_upload, FULL);
        timeout.begin_wait(Duration::ZERO, true);

        for _ in 0..pieces {
            if gap >= timeout.remaining() {
                return None;
            }
            timeout.add_bytes(bytes);
            timeout.begin_wait(gap, true);
        }

        Some(timeout.remaining())
    }

    #[test]
    fn upload_must_keep_a_minimum_rate() {
        assert_eq!(after(true, 4, 1, Duration::from_secs(10)), None);
        assert_eq!(after(true, 1000, 1, Duration::from_secs(1)), None, "a byte a second");
        assert_eq!(after(true, 100_000, 128, Duration::from_secs(1)), Some(FULL));
        assert_eq!(after(true, 1000, 1280, Duration::from_secs(10)), Some(FULL));
        assert_eq!(after(true, 2, 1, Duration::from_secs(10)), Some(FULL - Duration::from_millis(19_986)));
        assert_eq!(after(true, 1, 1 << 40, Duration::from_secs(1)), Some(FULL), "the budget has a maximum");
    }

    #[test]
    fn each_piece_of_a_stream_restarts_the_timeout() {
        assert_eq!(after(false, 1000, 1, Duration::from_secs(29)), Some(FULL));
        assert_eq!(after(false, 1, 1, FULL), None);
    }

    #[test]
    fn waiting_for_the_backend_costs_the_client_nothing() {
        let mut timeout = BodyTimeout::new(true, FULL);
        for _ in 0..100 {
            timeout.begin_wait(Duration::from_secs(20), false);
        }
        timeout.begin_wait(Duration::from_secs(20), true);
        assert_eq!(timeout.remaining(), FULL);

        timeout.begin_wait(Duration::from_secs(20), false);
        assert_eq!(timeout.remaining(), FULL - Duration::from_secs(20));
    }
}
