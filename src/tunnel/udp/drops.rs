//! Counts the datagrams that the tunnel drops in this process, and warns about them.

use std::fmt::Display;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use scrimp_report::log::Limiter;
use tracing::warn;

/// The number of dropped datagrams. All connections share this counter and the rate limit of the warnings, so that
/// opening new connections cannot flood the log.
pub(super) static DROPPED: AtomicUsize = AtomicUsize::new(0);
static WARNINGS: LazyLock<Mutex<Limiter>> = LazyLock::new(Mutex::default);

/// Counts dropped datagrams to or from `app`. Warns at most once a minute.
pub(super) fn record(count: usize, app: &str, reason: impl Display) {
    let total = DROPPED.fetch_add(count, Ordering::Relaxed) + count;
    if count > 0 && WARNINGS.lock().pass("dropped", Instant::now()).is_some() {
        warn!("the tunnel dropped datagrams for {app}: {reason}. It has dropped at least {total} so far");
    }
}
