//! Lets a slow provider finish, while a lost request costs only a few seconds.
//!
//! A read is sent again beside its first attempt. A write is given up, so that its caller reads and decides again. Each
//! slow answer and each write that was given up gives the next writes more time.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

/// Maximum time for one request. An API is slowest during an outage, when a failover needs it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a request may be lost.
const LOST_AFTER: Duration = Duration::from_secs(4);
/// Time for which a slow request extends the timeout of writes.
const SLOWNESS_KEPT: Duration = Duration::from_mins(5);
/// Time in which a client earns one repeated request. That makes 180 an hour.
const RESEND_COST: Duration = Duration::from_secs(20);
/// Number of repeated requests that it can save up.
const RESEND_BURST: u32 = 32;

/// The measured speed of one provider.
#[derive(Debug, Default)]
pub(crate) struct Pace(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// A longer timeout for writes, and when it was set.
    extended: Option<(Duration, Instant)>,
    /// When all repeated requests so far have been earned.
    paid_at: Option<Instant>,
}

impl Pace {
    /// Runs a read, and notes how long its answer took.
    pub(crate) async fn read<T, E>(&self, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let began = Instant::now();
        read.await.inspect(|_| self.record_duration(began.elapsed()))
    }

    /// Runs a write, which gets the time of `requests` requests. The error is that time, if it has passed.
    pub(crate) async fn write<F: Future>(&self, requests: u32, write: F) -> Result<F::Output, Duration> {
        let began = Instant::now();
        let limit = self.write_timeout() * requests;
        let outcome = timeout(limit, write).await;

        let time_per_request = began.elapsed().min(limit) / requests.max(1);
        self.record_duration(time_per_request);
        outcome.map_err(|_| limit)
    }

    /// Returns whether a request may be sent again, and counts it if so.
    pub(crate) fn may_resend(&self) -> bool {
        let mut state = self.0.lock();
        let now = Instant::now();

        let paid_at = state.paid_at.map_or(now, |at| at.max(now)) + RESEND_COST;
        let is_allowed = paid_at <= now + RESEND_COST * RESEND_BURST;
        if is_allowed {
            state.paid_at = Some(paid_at);
        }
        is_allowed
    }

    /// Returns twice the time of the slowest recent request, from 4 s to 30 s.
    fn write_timeout(&self) -> Duration {
        let extended = self.0.lock().extended;
        match extended {
            Some((limit, since)) if since.elapsed() < SLOWNESS_KEPT => limit,
            _ => LOST_AFTER,
        }
    }

    /// Raises the write timeout to twice the `time` that a request took, unless it is already longer.
    fn record_duration(&self, time: Duration) {
        let limit = time.saturating_mul(2).min(TIMEOUT);
        if limit >= self.write_timeout() {
            self.0.lock().extended = Some((limit, Instant::now()));
        }
    }
}

/// Makes an attempt. Every 4 s, if `may_resend` agrees, another one runs beside it for 4 s. The first outcome counts.
pub(crate) async fn hedged<F: Future>(may_resend: impl Fn() -> bool, attempt: impl Fn() -> F) -> F::Output {
    let first = Box::pin(attempt());
    let resends = async move {
        sleep(LOST_AFTER).await;
        loop {
            if !may_resend() {
                sleep(LOST_AFTER).await;
                continue;
            }
            if let Ok(outcome) = timeout(LOST_AFTER, Box::pin(attempt())).await {
                return outcome;
            }
        }
    };
    tokio::select! {
            outcome = first => outcome,
    outcome = resends => outcome,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_requests_are_limited() {
        let pace = Pace::default();
        assert_eq!((0..100).filter(|_| pace.may_resend()).count(), 32);
    }
}
