//! Slow start: a backend that joins others gets its full share of requests only after [`WARM_UP`].
//!
//! In that time it fills its caches and compiles its code. Its share grows by a tenth each second. Backends that became
//! ready within [`WARM_UP`] after the oldest one of their pool get their full share at once: then the whole cluster is
//! new, or this balancer is. While more than half of a pool is new, all get their full share.

use std::time::{Duration, Instant};

use crate::backend::FULL_SHARE;

/// Time until a new backend gets its full share.
const WARM_UP: Duration = Duration::from_secs(10);

/// Returns the tenths of its full share for a backend that has been ready since `since`, and when they change next.
/// `oldest` is the time since which the oldest backend of the pool has been ready.
pub(super) fn share(since: Instant, oldest: Instant, now: Instant) -> (u8, Option<Instant>) {
    let age = now.saturating_duration_since(since);
    if age >= WARM_UP || since.saturating_duration_since(oldest) < WARM_UP {
        return (FULL_SHARE, None);
    }
    let tenths = u8::try_from(age.as_secs()).unwrap_or(FULL_SHARE).max(1);
    (tenths, Some(since + Duration::from_secs(u64::from(tenths) + 1)))
}
