//! Finds active TCP connections that a NAT router or firewall has forgotten: it drops their packets, while newer
//! connections work.
//!
//! The kernel's own mechanisms do not fit. TCP keepalive does not run while data waits for its acknowledgement.
//! `TCP_USER_TIMEOUT` would also close a connection whose application does not read, and all connections during a short
//! outage of the link.
//!
//! Heavy packet loss looks like a forgotten connection, and even a test on an idle tunnel connection could not tell
//! them apart. Therefore only connections whose request is safe to retry are reset.

use std::time::{Duration, Instant};

use scrimp_sys::sock_diag::Unacknowledged;

use crate::shared_time::SharedTime;

/// Time without an acknowledgement after which a connection can count as forgotten.
const SILENCE_MIN: Duration = Duration::from_secs(5);

/// How long after a connection fell silent the node's other connections must still receive data, to prove that the
/// network link works and only this connection is broken.
const PROOF_AFTER: Duration = Duration::from_millis(500);

/// How long the last retransmission must have gone unacknowledged before a connection can count as forgotten.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum number of retransmissions before a connection can count as forgotten. Time alone is not enough, because on a
/// slow link they are seconds apart.
const RETRANSMISSIONS_MIN: u8 = 2;

/// Tracks how long the writes on one connection have gone without a response, to detect that a router has forgotten it.
#[derive(Debug, Default)]
pub(crate) struct SilenceTracker {
    /// The time since which written data has had no response.
    since: SharedTime,
    /// The first known time at which another connection received data while this one was silent. It proves that the
    /// network link worked.
    proof: SharedTime,
}

impl SilenceTracker {
    pub(crate) fn record_write(&self, now: Instant) {
        if self.since.get().is_none() {
            self.since.set(now);
        }
    }

    pub(crate) fn record_read(&self) {
        self.since.clear();
    }

    /// Returns whether a router has forgotten the connection: it was silent for 5 s, and a retransmission went
    /// unacknowledged although it was sent after another connection had shown that the link works. `last_data` is when
    /// any connection of this node last received data. Call this every second.
    pub(crate) fn is_forgotten(
        &self,
        last_data: Option<Instant>,
        now: Instant,
        ask_kernel: impl FnOnce() -> Option<Unacknowledged>,
    ) -> bool {
        let Some(since) = self.since.get() else { return false };
        let Some(proof) = [self.proof.get(), last_data].into_iter().flatten().find(|at| *at > since + PROOF_AFTER)
        else {
            return false;
        };
        self.proof.set(proof);

        if now < since + SILENCE_MIN {
            return false;
        }

        // Stop tracking the silence unless the kernel reports unacknowledged data. Otherwise the kernel would be
        // queried again and again for a request that merely waits for a slow response, such as a long poll. Clear
        // `since` before the query, so that a concurrent write is not missed.
        self.since.clear();
        let Some(data) = ask_kernel() else { return false };

        // Measure the silence from the first lost write, not from the last acknowledgement. Data on other connections
        // between these two times proves nothing, because the whole link may have failed afterwards.
        let silence = data.since_ack.min(data.since_sent + data.timeout);
        let since = now.checked_sub(silence).map_or(since, |began| began.max(since));
        self.since.set(since);

        let is_silent = now >= since + SILENCE_MIN;
        let has_link_worked = proof > since + PROOF_AFTER;
        let has_retried_in_vain = data.retransmissions >= RETRANSMISSIONS_MIN && data.since_sent >= ACK_TIMEOUT;
        let has_retried_after_proof = proof + data.since_sent < now;
        is_silent && has_link_worked && has_retried_in_vain && has_retried_after_proof
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Simulates a connection that writes at second 0, and returns the second at which it counts as forgotten. The last
    /// acknowledgement arrives at the second `acknowledged`, and the first lost write is sent at `lost`. `last_data`
    /// says in which seconds other connections deliver data.
    fn forgotten_at(acknowledged: u64, lost: u64, last_data: fn(u64) -> bool) -> Option<u64> {
        let tracker = SilenceTracker::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        tracker.record_write(start);

        (1..30_u64).find(|&now| {
            let sent = [0, 1, 3, 7, 15].into_iter().rfind(|sent| lost + *sent <= now).unwrap_or(0);
            let data = Unacknowledged {
                retransmissions: 2,
                timeout: Duration::from_secs(sent + 1),
                since_sent: Duration::from_secs(now.saturating_sub(lost + sent)),
                since_ack: Duration::from_secs(now.saturating_sub(acknowledged)),
            };
            tracker.is_forgotten((0..=now).rfind(|second| last_data(*second)).map(at), at(now), || Some(data))
        })
    }

    #[test]
    fn silent_connection_is_forgotten_only_while_the_line_works() {
        assert_matches!(forgotten_at(0, 0, |second| second == 1), Some(5 | 6));
        assert_matches!(forgotten_at(0, 0, |_| true), Some(5 | 6));
        assert_eq!(forgotten_at(0, 0, |second| second == 0), None, "the whole link is down");
        assert_eq!(forgotten_at(0, 3, |second| second == 1), None, "the link went down between two writes");
        assert_eq!(forgotten_at(0, 0, |second| second >= 10), Some(17), "a retransmission after an outage counts");
        assert_eq!(forgotten_at(30, 0, |_| true), None, "an upload makes progress");
    }
}
