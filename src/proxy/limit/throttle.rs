//! Throttles one direction of a connection or request to the bandwidth limits of its application.

use std::net::IpAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use scrimp_pools::backend::{Backend, Direction, Pace, Transfer, piece_bytes};
use tokio::time::{Instant, Sleep};

use crate::io::alarm::Alarm;

/// Limits the bandwidth of one direction of a transfer, by permitting its bytes in small pieces.
pub(crate) struct Throttle {
    /// The bandwidth limit of the client's connection in bytes per second, and its rate limiter.
    connection: Option<(NonZeroU64, Arc<Pace>)>,
    /// The bandwidth limit of the whole application in bytes per second, and this transfer's part in it.
    app: Option<(NonZeroU64, Transfer)>,
    /// When the next piece may be sent, and its size in bytes.
    reserved: Option<(Instant, usize)>,
    /// How many bytes may be sent now.
    permitted: usize,
    alarm: Alarm<Box<Sleep>>,
}

impl Throttle {
    /// Creates the throttle for a transfer with `backend`. `connection` is the rate limiter of the client's connection.
    /// Transfers with the same `client` share one part of the application's bandwidth.
    pub(crate) fn new(backend: &Backend, direction: Direction, client: Option<IpAddr>, connection: Arc<Pace>) -> Self {
        let limits = &backend.limits;
        Self {
            connection: limits.connection_bandwidth.map(|rate| (rate, connection)),
            app: limits.bandwidth.map(|rate| (rate, Transfer::new(backend.load.app(), direction, client))),
            reserved: None,
            permitted: 0,
            alarm: Alarm::boxed(Instant::now()),
        }
    }

    /// Ready when bytes may be sent. Returns how many, at most `wanted`. Call [`Self::record`] after sending them.
    pub(crate) fn poll_permit(&mut self, cx: &mut Context<'_>, wanted: usize) -> Poll<usize> {
        if self.permitted == 0 {
            let (due, bytes) = self.reserved.unwrap_or_else(|| self.reserve(wanted));
            self.reserved = Some((due, bytes));
            if due > Instant::now() {
                ready!(self.alarm.poll(cx, due));
            }

            self.reserved = None;
            self.permitted = bytes;
        }

        Poll::Ready(self.permitted.min(wanted))
    }

    /// Records that `count` bytes were sent.
    pub(crate) fn record(&mut self, count: usize) {
        self.permitted = self.permitted.saturating_sub(count);
        if self.permitted == 0
            && let Some((_, transfer)) = &mut self.app
        {
            transfer.finish_piece();
        }
    }

    /// Reserves a piece of at most `wanted` bytes under both limits. Returns when it may be sent, and its size.
    fn reserve(&mut self, wanted: usize) -> (Instant, usize) {
        let now = Instant::now();
        let mut due = now;
        let mut bytes = wanted;
        if let Some((rate, _)) = &self.connection {
            bytes = bytes.min(piece_bytes(*rate));
        }

        if let Some((rate, transfer)) = &mut self.app {
            let (begins, piece) = transfer.reserve(bytes, *rate, now.into());
            due = due.max(begins.into());
            bytes = piece;
        }

        if let Some((rate, pace)) = &self.connection {
            due = due.max(pace.reserve(bytes, *rate, now.into()).into());
        }

        (due, bytes)
    }
}
