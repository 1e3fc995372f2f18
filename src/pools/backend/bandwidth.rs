//! Bandwidth limits: paces the bytes of an application, and shares the rate fairly among its clients.
//!
//! A transfer reserves time for its next piece, and sends the piece when that time has come. The transfers of an
//! application reserve one after another, so they take turns. A client with several transfers gets smaller pieces for
//! each of them, and so no larger share than others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::AppLoad;

/// How far a rate-limited transfer may fall behind its schedule and still catch up by sending faster. A busy machine
/// wakes tasks late, which would otherwise lower the rate.
const LATE_MAX: Duration = Duration::from_millis(100);

/// Transfers are sent in pieces that each take about 1/100 s at the full rate. Larger pieces would make other transfers
/// wait long for their turn.
const PIECES_PER_SECOND: u64 = 100;

/// Minimum size in bytes of the pieces in which a rate-limited transfer is sent. Smaller pieces would add more overhead
/// than fairness.
const PIECE_MIN: u64 = 1024;

/// Maximum size in bytes of the pieces in which a rate-limited transfer is sent. It matches the reads from connections,
/// which have this size or a multiple of it.
const PIECE_MAX: u64 = 16 * 1024;

/// The direction of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the backend.
    Up,
    /// From the backend to the client.
    Down,
}

/// A rate limiter for bytes. Holds the time up to which the bandwidth is reserved, in nanoseconds since the first use.
#[derive(Debug, Default)]
pub struct Pace(AtomicU64);

impl Pace {
    /// Reserves the time that `bytes` take at `rate` bytes per second. Returns when they may be sent.
    pub fn reserve(&self, bytes: usize, rate: NonZeroU64, now: Instant) -> Instant {
        static BASE: OnceLock<Instant> = OnceLock::new();
        let nanos = |span: Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);

        let base = *BASE.get_or_init(|| now.checked_sub(LATE_MAX).unwrap_or(now));
        let earliest = nanos(now.saturating_duration_since(base)).saturating_sub(nanos(LATE_MAX));
        let duration = nanos(Duration::from_secs_f64(bytes as f64 / rate.get() as f64));

        let mut begins = earliest;
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |reserved| {
            begins = reserved.max(earliest);
            Some(begins.saturating_add(duration))
        });
        base + Duration::from_nanos(begins)
    }
}

/// Returns the maximum size of the pieces in which a transfer is sent when it is limited to `rate` bytes per second. It
/// is a power of two, so that each 16 KiB read divides into full pieces.
#[must_use]
pub fn piece_bytes(rate: NonZeroU64) -> usize {
    1 << (rate.get() / PIECES_PER_SECOND).clamp(PIECE_MIN, PIECE_MAX).ilog2()
}

/// The rate limiter for one direction of an application, which its clients share.
#[derive(Debug, Default)]
pub(super) struct SharedPace {
    pace: Pace,
    /// For each client, the number of its transfers that wait to send a piece.
    clients: Mutex<HashMap<IpAddr, Arc<AtomicU32>>>,
}

/// A transfer between a client and an application with a bandwidth limit.
#[derive(Debug)]
pub struct Transfer {
    app: Arc<AppLoad>,
    direction: Direction,
    client: Option<IpAddr>,
    /// The number of this client's transfers that are waiting for their turn to send. All transfers of the client share
    /// this counter.
    waiting: Arc<AtomicU32>,
    /// Whether this transfer waits to send a piece, and so counts in `waiting`.
    is_waiting: bool,
}

impl Transfer {
    /// Begins a transfer. Without a `client`, it is treated as the only transfer of a separate client.
    #[must_use]
    pub fn new(app: &Arc<AppLoad>, direction: Direction, client: Option<IpAddr>) -> Self {
        let waiting =
            client.map_or_default(|client| Arc::clone(app.pace(direction).clients.lock().entry(client).or_default()));
        Self { app: Arc::clone(app), direction, client, waiting, is_waiting: false }
    }

    /// Reserves time for the next piece, at `rate` bytes per second for the whole application. Returns when it may be
    /// sent, and its size, which is at most `wanted`.
    pub fn reserve(&mut self, wanted: usize, rate: NonZeroU64, now: Instant) -> (Instant, usize) {
        if !std::mem::replace(&mut self.is_waiting, true) {
            self.waiting.fetch_add(1, Ordering::Relaxed);
        }

        // Divide the piece size by the number of the client's waiting transfers, so that a client gains no bandwidth by
        // opening more connections.
        let waiting = self.waiting.load(Ordering::Relaxed).max(1) as usize;
        let bytes = (piece_bytes(rate) / waiting).max(PIECE_MIN as usize).min(wanted);
        (self.app.pace(self.direction).pace.reserve(bytes, rate, now), bytes)
    }

    /// Records that the bytes for which `reserve` was called have been sent, so this transfer no longer waits.
    pub fn finish_piece(&mut self) {
        if std::mem::take(&mut self.is_waiting) {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.finish_piece();

        if let Some(client) = self.client {
            let mut clients = self.app.pace(self.direction).clients.lock();
            // Remove the client's entry with its last transfer. Only the map and this transfer then hold a reference.
            if Arc::strong_count(&self.waiting) <= 2 {
                clients.remove(&client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: NonZeroU64 = NonZeroU64::new(1_000_000).unwrap();

    /// Simulates clients that transfer as much as possible for `time`. `clients` has the number of parallel transfers
    /// of each client. Returns the bytes that each client has transferred.
    fn transferred(clients: &[u8], time: Duration) -> Vec<usize> {
        let app = Arc::<AppLoad>::default();
        let start = Instant::now();
        let transfer = |client: u8| Transfer::new(&app, Direction::Down, Some(IpAddr::from([127, 0, 0, client])));
        let mut all: Vec<(usize, Transfer, Instant, usize)> = Vec::new();
        for (at, count) in clients.iter().enumerate() {
            all.extend((0..*count).map(|_| (at, transfer(at as u8), start, 0)));
        }

        let mut bytes = vec![0; clients.len()];
        while let Some((client, transfer, due, piece)) = all.iter_mut().min_by_key(|(_, _, due, _)| *due)
            && *due < start + time
        {
            bytes[*client] += *piece;
            transfer.finish_piece();
            (*due, *piece) = transfer.reserve(usize::MAX, RATE, (*due).max(start));
        }

        drop(all);
        assert!(app.pace(Direction::Down).clients.lock().is_empty(), "ended transfers leave nothing");
        bytes
    }

    #[test]
    fn transfers_keep_the_rate() {
        let bytes = transferred(&[1], Duration::from_secs(20))[0];
        assert!((19_900_000..20_200_000).contains(&bytes), "{bytes}");

        let bytes: usize = transferred(&[1; 10], Duration::from_secs(20)).iter().sum();
        assert!((19_700_000..20_300_000).contains(&bytes), "{bytes}");
    }

    #[test]
    fn clients_get_equal_shares_whatever_their_transfers() {
        let bytes = transferred(&[1, 1, 5], Duration::from_secs(20));
        let least = *bytes.iter().min().unwrap();
        let most = *bytes.iter().max().unwrap();
        assert!(most * 10 <= least * 11, "{bytes:?}");
    }

    #[test]
    fn late_transfer_catches_up_for_a_moment_only() {
        let pace = Pace::default();
        let start = Instant::now();
        let first = pace.reserve(1_000_000, RATE, start);
        assert!(first <= start);

        let late = start + Duration::from_secs(5);
        assert_eq!(pace.reserve(1_000, RATE, late) + LATE_MAX, late);
        assert_eq!(pace.reserve(1_000, RATE, late) + LATE_MAX, late + Duration::from_millis(1));
    }
}
