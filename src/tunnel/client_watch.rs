//! Detects that the client of a relay is gone, while the relay does not read from it.
//!
//! A read reports a reset. But a relay stops reading after the client's half close, and while the application accepts no
//! data. A silent application could then hold the connection forever.
//!
//! A client that has only half-closed may wait for any time. It counts as gone when the kernel has closed its
//! connection. A TCP socket needs keepalive for that: a full close looks like a half close until a packet is sent.
//! That can take 3 minutes.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::time::{Instant, Sleep, sleep};

/// Interval of the checks of a tunnel connection. The relay's stream owns the socket, so no task can wait for its errors.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long an application may accept none of the data that a client has left behind, before that data is dropped.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(60);

/// The state of the data that comes from a relay's client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    /// The relay waits for more data, so its next read reports a failure.
    Awaited,
    /// Data waits for a slow receiver. The number changes whenever the receiver accepts some.
    Stalled(u64),
    /// The client has half-closed, and all its data was passed on.
    Ended,
}

/// Checks the client of one relay. It has no timer until the relay first stops reading.
pub(crate) struct ClientWatch {
    interval: Duration,
    stall_max: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    /// The last state of the data that the client has left behind, and when a check first saw that state.
    left_behind: Option<(Input, Instant)>,
}

impl Default for ClientWatch {
    fn default() -> Self {
        Self::new(CHECK_INTERVAL, STALL_MAX)
    }
}

impl ClientWatch {
    /// Creates a watch with other values than [`CHECK_INTERVAL`] and [`STALL_MAX`].
    pub(crate) fn new(interval: Duration, stall_max: Duration) -> Self {
        Self { interval, stall_max, timer: None, left_behind: None }
    }

    /// Ready when `client` is gone. The result is a timeout error if some of its data was not passed on. Call this
    /// whenever the relay is pending.
    #[inline]
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, client: &impl AsFd, input: Input) -> Poll<io::Result<()>> {
        if input == Input::Awaited {
            return Poll::Pending;
        }

        loop {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(self.interval)));
            ready!(timer.as_mut().poll(cx));
            let now = Instant::now();
            timer.as_mut().reset(now + self.interval);

            if !is_closed(client) {
                continue;
            }
            if input == Input::Ended {
                return Poll::Ready(Ok(()));
            }

            // The kernel still has data of the client, so go on for as long as the receiver accepts it.
            match self.left_behind {
                Some((last, since)) if last == input && now - since >= self.stall_max => {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                Some((last, _)) if last == input => {}
                _ => self.left_behind = Some((input, now)),
            }
        }
    }
}

/// Whether the kernel has closed a connection in both directions. A half close does not count.
fn is_closed(socket: &impl AsFd) -> bool {
    // The kernel reports `POLLHUP` and `POLLERR` even if no event is requested.
    poll(&mut [PollFd::new(socket, PollFlags::empty())], Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}
