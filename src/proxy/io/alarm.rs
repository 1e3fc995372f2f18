//! A timer for deadlines that move often.

use std::ops::DerefMut;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, Sleep};

use crate::io::stream::is_registered;

/// Wakes its task at a deadline. Moving the deadline is cheap: the runtime's timer is reset only when it fires, or when
/// the new deadline is earlier. Use it from a single task, because only the task that polled last is woken.
pub(crate) struct Alarm<P> {
    timer: Pin<P>,
    /// Whether the task is registered with the runtime's timer, and so will be woken when the timer fires.
    is_set: bool,
}

impl Alarm<Box<Sleep>> {
    /// Creates an alarm on the heap, so that its owner can be moved.
    pub(crate) fn boxed(deadline: Instant) -> Self {
        Self::new(Box::pin(tokio::time::sleep_until(deadline)))
    }
}

impl<P: DerefMut<Target = Sleep>> Alarm<P> {
    pub(crate) fn new(timer: Pin<P>) -> Self {
        Self { timer, is_set: false }
    }

    /// Whether the timer is set and has not fired.
    fn is_armed(&self) -> bool {
        self.is_set && !self.timer.is_elapsed()
    }

    /// Returns `Ready` once `deadline` has passed. Each call replaces the deadline of the previous call.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        if deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        } else if self.is_armed() {
            return Poll::Pending;
        }

        // The timer may fire for an older, earlier deadline. In that case, reset it to the current one.
        while self.timer.as_mut().poll(cx).is_ready() {
            if Instant::now() >= deadline {
                self.is_set = false;
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(deadline);
        }

        self.is_set = is_registered();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::time::Duration;

    use tokio::task::coop::{consume_budget, has_budget_remaining};

    use super::*;

    /// Waits for the alarm and returns how late it was.
    async fn wait<P: DerefMut<Target = Sleep>>(alarm: &mut Alarm<P>, deadline: Instant) -> Duration {
        poll_fn(|cx| alarm.poll(cx, deadline)).await;
        let now = Instant::now();
        assert!(now >= deadline, "the alarm was {:?} too early", deadline - now);
        now - deadline
    }

    #[tokio::test(start_paused = true)]
    async fn latest_deadline_counts() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let mut alarm = Alarm::boxed(start + ms(1));
        for deadline in [1, 3, 30, 30, 60] {
            wait(&mut alarm, start + ms(deadline)).await;
        }

        // A deadline in an hour is replaced by an earlier one.
        assert!(poll_fn(|cx| Poll::Ready(alarm.poll(cx, start + ms(3_600_000)))).await.is_pending());
        assert!(alarm.is_armed());
        assert!(wait(&mut alarm, start + ms(90)).await <= ms(1));
    }

    #[tokio::test(start_paused = true)]
    async fn poll_without_task_budget_sets_no_timer() {
        let deadline = Instant::now() + Duration::from_millis(50);
        let mut alarm = Alarm::boxed(deadline);

        poll_fn(|cx| {
            while has_budget_remaining() {
                let _ = pin!(consume_budget()).poll(cx);
            }
            assert!(alarm.poll(cx, deadline).is_pending() && !alarm.is_armed());
            Poll::Ready(())
        })
        .await;

        wait(&mut alarm, deadline).await;
    }
}
