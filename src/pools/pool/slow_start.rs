//! Slow start: a backend that joins others gets its full share of requests only after [`WARM_UP`].
//!
//! In that time it fills its caches and compiles its code. Its share grows by a tenth each second. Backends that became
//! ready within [`WARM_UP`] after the oldest one of their pool get their full share at once, because then either the
//! whole cluster or this balancer has just started. While more than half of a pool is new, all get their full share.
//!
//! Slow start never pushes a backend above 60 % of the requests. So the last old backend of a rolling deployment is not
//! overloaded, whether the others drain, restart or are gone.

use std::time::{Duration, Instant};

use scrimp_model::name::Weight;

use crate::backend::FULL_SHARE;

/// Time until a new backend gets its full share.
const WARM_UP: Duration = Duration::from_secs(10);

/// Slow start diverts requests from new backends to old ones only until an old backend gets this percentage of all
/// requests.
const PERCENT_MAX: u64 = 60;

/// Returns the smallest share for new backends, in tenths, at which no old backend gets more than [`PERCENT_MAX`] of
/// the requests. `pool` lists the weight of each backend, and whether it is new.
pub(super) fn least_share(pool: impl Iterator<Item = (Weight, bool)>) -> u8 {
    let mut new = 0;
    let mut old = 0;
    let mut largest_old = 0;
    for (weight, is_new) in pool {
        let weight = u64::from(weight.get());
        if is_new {
            new += weight;
        } else {
            old += weight;
            largest_old = weight.max(largest_old);
        }
    }

    let full = u64::from(FULL_SHARE);
    let is_enough = |tenths: &u8| {
        let total = old * full + new * u64::from(*tenths);
        largest_old * full * 100 <= total * PERCENT_MAX
    };
    (1..FULL_SHARE).find(is_enough).unwrap_or(FULL_SHARE)
}

/// Returns the share of a backend that has been ready since `since`, in tenths, and the time at which it grows next.
/// The time is `None` once slow start is over. `oldest` is the time since which the oldest backend of the pool has been
/// ready.
pub(super) fn share(since: Instant, oldest: Instant, now: Instant) -> (u8, Option<Instant>) {
    let age = now.saturating_duration_since(since);
    if age >= WARM_UP || since.saturating_duration_since(oldest) < WARM_UP {
        return (FULL_SHARE, None);
    }

    let tenths = u8::try_from(age.as_secs()).unwrap_or(FULL_SHARE).max(1);
    (tenths, Some(since + Duration::from_secs(u64::from(tenths) + 1)))
}
