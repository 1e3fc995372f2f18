//! Protection against HTTP/2 floods, such as PING floods (CVE-2019-9512) and Rapid Reset (CVE-2023-44487): closes
//! connections whose peer causes useless work.
//!
//! Every frame costs credit, and more if it needs a reply. Useful work earns credit: requests that get a response, and
//! bytes sent or received. `h2` has limits of its own, but they ignore streams that it has already handed to the proxy.
//! Such a stream has caused work at a backend even if it is reset immediately. This module does no I/O.

use std::time::{Duration, Instant};

use h2::Reason;

use crate::http2::frames::{
    CONTINUATION, DATA, FrameHead, HEADERS, PING, PRIORITY, RST_STREAM, SETTINGS, WINDOW_UPDATE,
};

/// Maximum credit, which is also the initial one: enough for 500 PINGs or 2,000 useless window updates in a row.
const CREDIT_MAX: u32 = 2000;

/// The flood protection credit that an HTTP/2 peer earns each second. It pays for two keep-alive PINGs a second.
const CREDIT_A_SECOND: u32 = 10;

/// Number of bytes, sent or received, that earn an HTTP/2 peer one unit of flood protection credit. A download in full
/// frames earns 60 times as much as its `WINDOW_UPDATE` frames cost, while a download in single bytes earns almost
/// nothing.
const BYTES_A_CREDIT: u32 = 128;

/// Maximum credit that is refunded for long header blocks once they turn out to be valid requests. It covers the cost
/// of the blocks that can arrive before the proxy reads their requests.
const HEADER_COST_MAX: u32 = 256;

/// How many requests a peer may cancel in a row; other servers allow similar bursts. Each request that gets a response
/// allows one more.
const RESETS_MAX: u32 = 200;

/// How many more cancellations are allowed each second, so that a client whose requests keep timing out for minutes is
/// not disconnected.
const RESETS_A_SECOND: u32 = 20;

/// The flood protection state of one HTTP/2 peer: a balance of credit, which its frames spend and useful work earns.
#[derive(Debug)]
pub(crate) struct FloodMeter {
    credit: u32,
    /// How many more requests may be cancelled.
    resets: u32,
    /// Whether the peer is a client. A reset from a client counts as a cancelled request, while a reset from a backend
    /// only rejects one.
    is_client: bool,
    /// The remainder of the transferred bytes that is too small to earn the peer a unit of flood protection credit. It
    /// carries over to the next frame.
    leftover_bytes: u32,
    /// How much of the peer's flood protection credit was recently spent on long header blocks. It is refunded if they
    /// turn out to be valid requests.
    header_cost: u32,
    /// Whether the next PING costs nothing. Each frame that the proxy sends allows one, because peers that measure the
    /// bandwidth, as gRPC does, send a PING in every round trip in which data arrived.
    has_free_ping: bool,
    /// Whether the peer may send its next connection-level `WINDOW_UPDATE` without spending flood protection credit.
    /// Each frame that the proxy sends sets this, because peers that measure the bandwidth send such an update in every
    /// round trip in which data arrived.
    has_free_window: bool,
    /// How many more stream-level `WINDOW_UPDATE` frames the peer may send without spending credit. Some clients send
    /// one for each DATA frame.
    free_updates: u32,
    refilled: Instant,
}

impl FloodMeter {
    pub(crate) fn new(is_client: bool, now: Instant) -> Self {
        Self {
            credit: CREDIT_MAX,
            resets: RESETS_MAX,
            is_client,
            leftover_bytes: 0,
            header_cost: 0,
            has_free_ping: false,
            has_free_window: false,
            free_updates: 0,
            refilled: now,
        }
    }

    /// Counts a frame that has arrived.
    ///
    /// # Errors
    /// Fails with ENHANCE_YOUR_CALM if the peer does not have enough credit for the frame.
    pub(crate) fn count_frame(&mut self, head: &FrameHead, now: Instant) -> Result<(), Reason> {
        let cost = match head.kind {
            DATA if head.length > 0 => {
                self.earn_bytes(head.length);
                return Ok(());
            }
            DATA if head.is_end() => return Ok(()),
            DATA | PRIORITY => 2,
            // Even a small header block costs credit, because HPACK can expand it to large headers.
            HEADERS | CONTINUATION => {
                let cost = head.length / 256;
                self.header_cost = (self.header_cost + cost).min(HEADER_COST_MAX);
                1 + cost
            }
            RST_STREAM if self.is_client => return self.count_cancelled(now),
            SETTINGS => 8,
            PING if std::mem::take(&mut self.has_free_ping) => 0,
            PING => 4,
            WINDOW_UPDATE if head.is_of_connection() && std::mem::take(&mut self.has_free_window) => 0,
            WINDOW_UPDATE if !head.is_of_connection() && self.free_updates > 0 => {
                self.free_updates -= 1;
                0
            }
            WINDOW_UPDATE | RST_STREAM => 1,
            _ => 2 + head.length / 256,
        };

        self.refill(now);
        self.credit = self.credit.checked_sub(cost).ok_or(Reason::ENHANCE_YOUR_CALM)?;
        Ok(())
    }

    /// Counts a cancelled stream: cancelled by the peer, or by the proxy because of what the peer has sent.
    ///
    /// # Errors
    /// Fails with ENHANCE_YOUR_CALM if the peer has cancelled too many streams.
    pub(crate) fn count_cancelled(&mut self, now: Instant) -> Result<(), Reason> {
        self.refill(now);
        self.resets = self.resets.checked_sub(1).ok_or(Reason::ENHANCE_YOUR_CALM)?;
        Ok(())
    }

    /// Counts a valid request, and refunds the credit that the length of its header block has cost. `header_bytes` is
    /// the uncompressed length of its headers.
    pub(crate) fn count_accepted(&mut self, header_bytes: usize) {
        let earned = self.header_cost.min(u32::try_from(header_bytes / 256).unwrap_or(HEADER_COST_MAX));
        self.header_cost -= earned;
        self.earn(earned);
    }

    /// Rewards the peer for a request that got its response: adds credit, and allows one more cancellation.
    /// `header_bytes` is the length of the headers that the peer has sent for it.
    pub(crate) fn count_response(&mut self, header_bytes: usize) {
        self.resets = (self.resets + 1).min(RESETS_MAX);
        self.earn(8 + u32::try_from(header_bytes / 128).unwrap_or(CREDIT_MAX));
    }

    /// Credits the peer for a valid interim (1xx) response, so that its HEADERS frame does not count towards a flood.
    pub(crate) fn count_interim(&mut self, header_bytes: usize) {
        self.earn(1);
        self.count_accepted(header_bytes);
    }

    /// Counts a frame that the proxy has sent. `bytes` is the number of body bytes in it.
    pub(crate) fn count_sent(&mut self, bytes: usize) {
        self.has_free_ping = true;
        self.has_free_window = true;
        self.earn_bytes(u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    /// Lets the peer send one more stream-level `WINDOW_UPDATE` without spending flood protection credit. Call it only
    /// after sending a DATA frame that the peer's window did not truncate. Otherwise an attacker could get unlimited
    /// free updates with a window of one byte.
    pub(crate) fn allow_window_update(&mut self) {
        self.free_updates = (self.free_updates + 1).min(CREDIT_MAX);
    }

    fn earn_bytes(&mut self, bytes: u32) {
        let bytes = self.leftover_bytes.saturating_add(bytes);
        self.leftover_bytes = bytes % BYTES_A_CREDIT;
        self.earn(bytes / BYTES_A_CREDIT);
    }

    fn earn(&mut self, credit: u32) {
        self.credit = self.credit.saturating_add(credit).min(CREDIT_MAX);
    }

    fn refill(&mut self, now: Instant) {
        let seconds = u32::try_from(now.saturating_duration_since(self.refilled).as_secs()).unwrap_or(u32::MAX);
        if seconds > 0 {
            self.refilled += Duration::from_secs(u64::from(seconds));
            self.earn(seconds.saturating_mul(CREDIT_A_SECOND));
            self.resets = self.resets.saturating_add(seconds.saturating_mul(RESETS_A_SECOND)).min(RESETS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http2::frames::FrameReader;

    fn head(length: usize, kind: u8, flags: u8) -> FrameHead {
        head_on(1, length, kind, flags)
    }

    fn head_on(stream: u8, length: usize, kind: u8, flags: u8) -> FrameHead {
        let mut bytes = vec![0, 0, 0, SETTINGS, 0, 0, 0, 0, 0];
        bytes.extend_from_slice(&(length as u32).to_be_bytes()[1..]);
        bytes.extend_from_slice(&[kind, flags, 0, 0, 0, stream]);

        let mut last = None;
        let _ = FrameReader::new(false).read(&bytes, |head| {
            last = Some(*head);
            Ok(())
        });
        last.unwrap()
    }

    /// Returns how many frames of this shape a peer can send before its credit runs out, or `usize::MAX` if it never
    /// does. `useful` runs before each frame.
    fn flood(length: usize, kind: u8, flags: u8, useful: impl Fn(&mut FloodMeter)) -> usize {
        let now = Instant::now();
        let mut meter = FloodMeter::new(true, now);
        let head = head(length, kind, flags);

        (0..20_000)
            .find(|_| {
                useful(&mut meter);
                meter.count_frame(&head, now).is_err()
            })
            .unwrap_or(usize::MAX)
    }

    #[test]
    fn useless_frames_use_up_the_credit() {
        for (length, kind, frames_max) in [
            (8, PING, 500),
            (0, SETTINGS, 250),
            (0, DATA, 1000),
            (5, PRIORITY, 1000),
            (4, WINDOW_UPDATE, 2000),
            (4, RST_STREAM, 200),
            (16384, HEADERS, 31),
            (16384, 0xee, 31),
            (0, 0xee, 1000),
        ] {
            let count = flood(length, kind, 0, |_| {});
            assert!(count <= frames_max, "{kind}: {count}");
            assert!(count * (length + 9) <= 1 << 20, "{kind}: {count}");
        }

        // A flood of `WINDOW_UPDATE` frames is also stopped if the proxy sends one byte for each, because single bytes
        // earn the peer almost no credit.
        assert!(flood(4, WINDOW_UPDATE, 0, |meter| meter.count_sent(1)) < 2100);
    }

    #[test]
    fn useful_frames_are_unlimited() {
        assert_eq!(flood(1, DATA, 0, |_| {}), usize::MAX);
        assert_eq!(flood(0, DATA, 1, |_| {}), usize::MAX);
        assert_eq!(flood(4, WINDOW_UPDATE, 0, |meter| meter.count_sent(128)), usize::MAX);
        assert_eq!(flood(8000, HEADERS, 4, |meter| meter.count_response(8000)), usize::MAX);
        assert!(flood(16_000, HEADERS, 4, |meter| meter.count_accepted(16_000)) > 1000, "unanswered requests");
        assert_eq!(flood(4, RST_STREAM, 0, |meter| meter.count_response(0)), usize::MAX);
    }

    #[test]
    fn bandwidth_probes_are_free() {
        let now = Instant::now();
        for is_client in [true, false] {
            let mut meter = FloodMeter::new(is_client, now);
            let ping = head_on(0, 8, PING, 0);
            let window = head_on(0, 4, WINDOW_UPDATE, 0);
            for _ in 0..20_000 {
                meter.count_sent(5);
                meter.count_frame(&window, now).unwrap();
                meter.count_frame(&ping, now).unwrap();
            }

            // Each frame that the proxy sends exempts only one PING from flood protection. So a peer that sends two
            // PINGs per frame soon runs out of credit.
            let count = (0..20_000).take_while(|_| {
                meter.count_sent(5);
                meter.count_frame(&ping, now).is_ok() && meter.count_frame(&ping, now).is_ok()
            });
            assert!(count.count() <= 550);
        }
    }

    #[test]
    fn each_small_message_allows_a_window_update() {
        assert_eq!(flood(4, WINDOW_UPDATE, 0, FloodMeter::allow_window_update), usize::MAX);
    }

    #[test]
    fn credit_returns_with_time() {
        let mut now = Instant::now();
        let mut meter = FloodMeter::new(true, now);
        for _ in 0..10_000 {
            now += Duration::from_millis(500);
            meter.count_frame(&head(8, PING, 0), now).unwrap();
        }

        while meter.count_cancelled(now).is_ok() {}
        now += Duration::from_secs(1);
        let more = (0..1000).take_while(|_| meter.count_cancelled(now).is_ok()).count();
        assert_eq!(more, RESETS_A_SECOND as usize);
    }
}
