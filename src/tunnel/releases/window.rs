//! Limits the bytes that a transfer has on their way, so that it fills an idle link but not its queue.
//! This module does no I/O.
//!
//! The kernel's congestion control would fill the queue, in which the packets of visitors then wait. So a transfer
//! measures the time until its bytes are acknowledged, and keeps that a little above the shortest round trip. If others
//! fill the queue, it yields to them. LEDBAT (RFC 6817) has the same idea.

use std::time::{Duration, Instant};

/// The smallest window. With less, a transfer would wait for delayed acknowledgements, and starve on a busy link.
const BYTES_MIN: usize = 32 * 1024;

/// The largest window, which is the largest send buffer that Linux gives by default.
const BYTES_MAX: usize = 4 * 1024 * 1024;

/// The largest write, which is one TLS record.
const WRITE_BYTES_MAX: usize = 16 * 1024;

/// The time for which bytes may wait in a queue. A long path varies more, and may have a quarter of its round trip.
const QUEUE_TIME: Duration = Duration::from_millis(15);

/// The shortest and the longest time between two looks at the socket.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The state of one connection's sending side.
#[derive(Debug)]
pub(super) struct Window {
    size: usize,
    /// The bytes that were unacknowledged at the last look, and those written since.
    queued: usize,
    /// The shortest time that an acknowledgement has taken.
    round_trip: Duration,
    /// The time that the last one has taken.
    delay: Duration,
    written_at: Instant,
    probe: Option<Probe>,
}

/// A write whose acknowledgement is timed.
#[derive(Debug)]
struct Probe {
    sent_at: Instant,
    /// The last look that has found it unacknowledged. So a late look, on a busy machine, does not count as a queue.
    missed_at: Instant,
    /// The bytes from its start on. Once fewer are queued, it has arrived.
    behind: usize,
}

impl Window {
    /// `round_trip` may be too long, but not too short.
    pub(super) fn new(round_trip: Duration, now: Instant) -> Self {
        Self { size: BYTES_MIN, queued: 0, round_trip, delay: round_trip, written_at: now, probe: None }
    }

    /// Whether a write must wait until [`Window::observe`] has found room.
    pub(super) fn is_full(&self) -> bool {
        self.queued >= self.size
    }

    /// Returns the limit for one write. On a slow link, a large one would be a long queue by itself.
    pub(super) fn write_bytes_max(&self) -> usize {
        (self.size / 16).min(WRITE_BYTES_MAX)
    }

    /// Counts a write.
    pub(super) fn record_write(&mut self, bytes: usize, now: Instant) {
        (self.queued, self.written_at) = (self.queued + bytes, now);

        let is_full = self.is_full();
        match &mut self.probe {
            Some(probe) => probe.behind += bytes,
            None if is_full => self.probe = Some(Probe { sent_at: now, missed_at: now, behind: bytes }),
            None => {}
        }
    }

    /// Takes the number of bytes in the socket that the peer has not acknowledged.
    pub(super) fn observe(&mut self, queued: usize, now: Instant) {
        self.queued = queued;
        let Some(probe) = &mut self.probe else { return };
        if queued >= probe.behind {
            probe.missed_at = now;
            return;
        }

        self.round_trip = self.round_trip.min(now - probe.sent_at);
        self.delay = probe.missed_at - probe.sent_at;
        self.probe = None;

        // On a full link, the delay is proportional to the window.
        let goal = self.round_trip + QUEUE_TIME.max(self.round_trip / 4);
        let factor = goal.div_duration_f64(self.delay).clamp(0.5, 2.0);
        self.size = ((self.size as f64 * factor) as usize).clamp(BYTES_MIN, BYTES_MAX);
    }

    /// Takes the number of bytes in a socket that is full. A larger window would limit nothing, and time nothing.
    pub(super) fn record_full_socket(&mut self, queued: usize, now: Instant) {
        self.size = self.size.min(queued).max(BYTES_MIN);
        if let Some(probe) = self.probe.as_mut().filter(|probe| queued >= probe.behind) {
            probe.missed_at = now;
        }
    }

    /// Returns the time until the next look at the socket.
    pub(super) fn pause(&self, now: Instant) -> Duration {
        (self.delay / 16).max((now - self.written_at) / 4).clamp(PAUSE_MIN, PAUSE_MAX)
    }

    /// Empties this transfer's part of the queue. A new transfer would take it for distance, and add its own part.
    pub(super) fn make_room(&mut self) {
        (self.size, self.probe) = (BYTES_MIN, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends for ten seconds over a link with a queue without a limit, to which others add `foreign` ms. Returns the
    /// share of the link that is used, and the longest queue of the last nine seconds in ms.
    fn simulate(megabits: f64, round_trip_ms: u64, foreign: u64) -> (f64, u128) {
        let (start, round_trip) = (Instant::now(), Duration::from_millis(round_trip_ms));
        let mut window = Window::new(round_trip, start);
        let (mut now, mut free_at, mut busy, mut longest) = (start, start, Duration::ZERO, Duration::ZERO);
        let mut acknowledgements = Vec::new();

        while now < start + Duration::from_secs(10) {
            while !window.is_full() {
                let bytes = window.write_bytes_max();
                window.record_write(bytes, now);

                let sending = Duration::from_secs_f64(bytes as f64 * 8.0 / megabits / 1e6);
                (free_at, busy) = (free_at.max(now) + sending, busy + sending);
                acknowledgements.push((free_at + round_trip + Duration::from_millis(foreign), bytes));
            }
            if now > start + Duration::from_secs(1) {
                longest = longest.max(free_at - now);
            }

            now += window.pause(now);
            acknowledgements.retain(|(due, _)| *due > now);
            window.observe(acknowledgements.iter().map(|(_, bytes)| bytes).sum(), now);
        }
        (busy.div_duration_f64(free_at - start), longest.as_millis())
    }

    #[test]
    fn idle_link_is_filled_and_its_queue_stays_short() {
        for (megabits, round_trip_ms) in [(10.0, 0), (10.0, 40), (100.0, 0), (100.0, 40), (1000.0, 1), (500.0, 40)] {
            let (used, queue_ms) = simulate(megabits, round_trip_ms, 0);
            assert!(used > 0.9 && queue_ms < 30, "{megabits} Mbit/s, {round_trip_ms} ms: {used}, {queue_ms} ms");
        }
    }

    #[test]
    fn transfer_yields_to_the_queue_of_others_but_goes_on() {
        let (used, _) = simulate(100.0, 40, 50);
        assert!((0.01..0.05).contains(&used), "{used}");
    }
}
