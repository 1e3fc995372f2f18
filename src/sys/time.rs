//! Time helpers: RFC 3339 timestamps for reports, CPU time and throttling, and sleeping until an optional deadline.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Waits until `deadline`. Without a deadline, this never returns.
pub async fn sleep_until(deadline: Option<impl Into<Instant>>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

/// A timestamp with a precision of one second. In JSON it has the format of RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Time(SystemTime);

impl Time {
    /// Returns the time.
    #[must_use]
    pub fn get(self) -> SystemTime {
        self.0
    }
}

impl From<SystemTime> for Time {
    fn from(time: SystemTime) -> Self {
        // Clamp to the end of the year 9999, the last time that RFC 3339 can express, so that a wrong clock causes no
        // error.
        const LAST: Duration = Duration::from_secs(253_402_300_799);
        let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().min(LAST).as_secs();
        Self(UNIX_EPOCH + Duration::from_secs(seconds))
    }
}

impl TryFrom<String> for Time {
    type Error = humantime::TimestampError;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        humantime::parse_rfc3339_weak(&text).map(Self::from)
    }
}

impl From<Time> for String {
    fn from(time: Time) -> Self {
        time.to_string()
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_seconds(self.0).fmt(f)
    }
}

/// Returns the CPU time that the calling thread has used.
#[must_use]
pub fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Throttles a loop to 20 % of a core. Its last iteration used the CPU time `cost` and finished at `ended`, so this
/// sleeps until four times `cost` after that, but at most `limit`. An iteration of up to 5 ms causes no delay.
pub async fn throttle(cost: Duration, ended: std::time::Instant, limit: Duration) {
    if cost > Duration::from_millis(5) {
        sleep_until(Some(ended + limit.min(cost * 4))).await;
    }
}
