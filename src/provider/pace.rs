//! Adaptive timeouts, which let a slow provider finish, while a lost request costs only a few seconds.
//!
//! A slow read is hedged: it is sent again while its first attempt keeps running. A slow write times out, so that its
//! caller reads and decides again. Each slow response and each timed-out write extends the timeout of later writes.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

/// Maximum time for one request. An API is slowest during an outage, when a failover needs it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Time after which a request is presumed lost: a read is then sent again. It is also the initial timeout of a write.
const LOST_AFTER: Duration = Duration::from_secs(4);

/// Time for which a slow request extends the timeout of writes.
const SLOWNESS_KEPT: Duration = Duration::from_mins(5);

/// Minimum average interval at which slow requests to a provider's API are resent. It allows 180 resends an hour.
const RESEND_COST: Duration = Duration::from_secs(20);

/// Maximum number of resent requests in one burst, after a period without any.
const RESEND_BURST: u32 = 32;

/// Timing state for the requests to one provider: a write timeout that adapts to the provider's measured speed, and a
/// rate limiter for resent requests.
#[derive(Debug, Default)]
pub(crate) struct Pace(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The write timeout after a slow request has raised it, and the time at which it was raised.
    extended: Option<(Duration, Instant)>,
    /// The time at which the token bucket for resent requests is full again. Each resend moves it forward by
    /// [`RESEND_COST`].
    paid_at: Option<Instant>,
}

impl Pace {
    /// Runs a read. If it succeeds, records its duration, so that writes to a slow provider get a longer timeout.
    pub(crate) async fn read<T, E>(&self, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let began = Instant::now();
        read.await.inspect(|_| self.record_duration(began.elapsed()))
    }

    /// Runs a write with the current write timeout. If the write times out, the error is that timeout.
    pub(crate) async fn write<F: Future>(&self, write: F) -> Result<F::Output, Duration> {
        let began = Instant::now();
        let limit = self.write_timeout();
        let outcome = timeout(limit, write).await;

        self.record_duration(began.elapsed().min(limit));
        outcome.map_err(|_| limit)
    }

    /// Returns whether the rate limit allows resending another slow request. If so, counts that resend against the
    /// limit.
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

    /// Returns the timeout for one write request: twice the duration of the slowest recent request, clamped to between
    /// 4 s and 30 s.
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

/// Runs `attempt` as a hedged request, and returns the first outcome. While the first attempt is pending, another one
/// starts every 4 s if `may_resend` allows it. Each of these extra attempts is cancelled after 4 s.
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
