//! Limits how many connections from local programs to an internal application are opened through the tunnel at once.
//!
//! A program's connection pool may open hundreds of connections. In parallel, their handshakes would saturate a slow
//! link or CPU. Each would then be late, and be repeated at the next balancer. The visitors' connections through the
//! tunnel would time out behind them.
//!
//! A connection that its program has closed with unread data stays in the queue until no connection has opened for
//! 30 s. Beyond 256 waiting connections, further ones stay in the kernel's listen queue. Their timeouts start when
//! they leave it.

use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use super::POLL_INTERVAL;
use crate::shared_time::SharedTime;

/// Maximum number of connections of one `[[use]]` that are opened at once. At 256 kbit/s, their handshakes take about 1
/// s.
const OPENING_MAX: usize = 16;

/// How long a connection keeps starting new attempts to reach a balancer. This lets a program start before its node has
/// joined the cluster.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(5);

/// If no connection in the queue has been opened for this long, a waiting connection skips the queue, because the ones
/// ahead of it may hang at a frozen balancer.
const STALL_MAX: Duration = Duration::from_secs(3);

/// The longest time that a connection waits in the queue. Most programs have given up by then.
const QUEUED_MAX: Duration = Duration::from_secs(30);

/// The longest time in the queue for a connection that the local program has closed without sending data. It is not
/// zero, because a half close, as by `nc -N`, looks like a full close, and such a connection must still survive a short
/// wait.
const CLOSED_MAX: Duration = Duration::from_secs(1);

/// The state of a local program's end of its connection to an internal application, while that connection is queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    /// The program still has its connection to the local port open. It would notice the reset if the node gave up on
    /// reaching the internal application.
    Waits,
    /// The program has closed the connection, and has left no unread data.
    LeftNothing,
    /// The local program has sent data and closed the connection. The data is not forwarded yet, but the program
    /// believes that it was delivered.
    LeftData,
}

/// A FIFO queue of the connections from local programs to one internal application (`[[use]]`) that wait to be opened
/// through the tunnel.
#[derive(Debug)]
pub(super) struct Queue {
    turns: Semaphore,
    last_success: SharedTime,
}

impl Queue {
    pub(super) fn new() -> Self {
        Self { turns: Semaphore::new(OPENING_MAX), last_success: SharedTime::default() }
    }

    /// Waits for a local program's connection to get its turn in the queue, and calls `open` with the deadline for new
    /// attempts to reach a balancer. Returns `None` if `open` fails, or after [`QUEUED_MAX`] without a turn, or after
    /// [`CLOSED_MAX`] if the program has closed the connection without data.
    ///
    /// The deadline is [`WAIT_MAX`] after the connection's arrival or the queue's last success, whichever is later. If
    /// the program has closed the connection with unread data, giving up would lose that data. The connection then
    /// stays in the queue, and `open` gets a second try with [`QUEUED_MAX`] in place of [`WAIT_MAX`].
    pub(super) async fn run<T, F: Future<Output = Option<T>>>(
        &self,
        state: impl Fn() -> Program,
        open: impl Fn(Instant) -> F,
    ) -> Option<T> {
        let arrived = Instant::now();
        let last_progress = || self.last_success.get().map_or(arrived, |last| arrived.max(last.into()));

        let stall = async {
            while last_progress().elapsed() < STALL_MAX {
                sleep_until(last_progress() + STALL_MAX).await;
            }
        };
        let abandoned = async {
            sleep(CLOSED_MAX).await;

            let keeps_waiting = || match state() {
                Program::Waits => arrived.elapsed() < QUEUED_MAX,
                Program::LeftNothing => false,
                Program::LeftData => true,
            };
            while keeps_waiting() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _turn = tokio::select! {
            biased;
            () = abandoned => return None,
            turn = self.turns.acquire() => turn.ok(),
            () = stall => None,
        };

        let opened = match open(last_progress() + WAIT_MAX).await {
            None if state() == Program::LeftData => open(last_progress() + QUEUED_MAX).await?,
            opened => opened?,
        };

        self.last_success.set(Instant::now().into());
        Some(opened)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Queues one connection for each entry of `seconds`, which is the time that it takes to open. Returns the second
    /// at which each connection got its turn, or `None` for one that gave up.
    async fn begins(seconds: &[u64], state: Program) -> Vec<Option<u64>> {
        let queue = Arc::new(Queue::new());
        let start = Instant::now();
        let spawn = |&seconds: &u64| {
            let queue = Arc::clone(&queue);
            let open = move |deadline: Instant| async move {
                let began = Instant::now();
                assert!(deadline > began + Duration::from_secs(1), "no time is left for an attempt");
                sleep(Duration::from_secs(seconds)).await;
                Some((began - start).as_secs())
            };
            tokio::spawn(async move { queue.run(|| state, open).await })
        };

        let mut began = Vec::new();
        for task in Vec::from_iter(seconds.iter().map(spawn)) {
            began.push(task.await.unwrap());
        }
        began
    }

    #[tokio::test(start_paused = true)]
    async fn moving_queue_opens_sixteen_at_once_for_thirty_seconds() {
        let began = begins(&[2; 300], Program::Waits).await;
        assert_eq!([15, 16, 32, 239, 299].map(|at| began[at]), [Some(0), Some(2), Some(4), Some(28), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_attempts_delay_others_for_three_seconds() {
        assert_eq!(begins(&[10; 40], Program::Waits).await[16..], [Some(3); 24]);
    }

    #[tokio::test(start_paused = true)]
    async fn closed_connections_pass_only_a_short_queue() {
        assert_eq!(begins(&[0; 40], Program::LeftNothing).await, [Some(0); 40]);
        assert_eq!(begins(&[2; 40], Program::LeftNothing).await[15..17], [Some(0), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn closed_connections_with_data_keep_their_places() {
        assert!(begins(&[2; 300], Program::LeftData).await.iter().all(Option::is_some));
    }
}
