//! Waits for conditions. No test waits for a fixed time if there is a condition to wait for.

use std::cell::RefCell;
use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for waiting on a condition within the test's own process.
pub const SOON: Duration = Duration::from_secs(10);

/// Timeout for waiting on a condition that depends on other processes, which take longer to start.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// A value for a timeout setting whose expiry a test waits for. It is long enough that a stall of a busy machine does
/// not trigger the timeout by accident.
pub const SAFE_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until `condition` holds. Fails with its description `what` after [`SOON`].
pub fn until(what: &str, condition: impl FnMut() -> bool) {
    until_within(what, SOON, condition);
}

/// Like [`until`], with [`PATIENCE`] as limit.
pub fn eventually(what: &str, condition: impl FnMut() -> bool) {
    until_within(what, PATIENCE, condition);
}

/// Like [`until`], but fails after the timeout `limit`.
pub fn until_within(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    eventually_within(limit, what, String::new, || condition().then_some(()));
}

/// Waits until `probe` succeeds, and returns its value. Fails with its last error after [`PATIENCE`].
pub fn until_ok<T, E: Debug>(what: &str, mut probe: impl FnMut() -> Result<T, E>) -> T {
    let last_error = RefCell::new(None);
    let context = || format!("the last error: {:?}", last_error.borrow());
    let condition = || match probe() {
        Ok(value) => Some(value),
        Err(error) => {
            last_error.replace(Some(error));
            None
        }
    };

    eventually_within(PATIENCE, what, context, condition)
}

/// Like [`eventually`], but does not block the async runtime, so that the test's other tasks keep running.
pub async fn eventually_async(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    report_close_call(start, PATIENCE, what);
}

/// Prints a warning if a wait took over half of its limit, because it may time out on a slower machine. `tests/run`
/// lists these warnings.
fn report_close_call(start: Instant, limit: Duration, what: &str) {
    if start.elapsed() > limit / 2 {
        eprintln!("close call: {:.1} of {} s: {what}", start.elapsed().as_secs_f64(), limit.as_secs_f64());
    }
}

/// Waits until `condition` returns a value, and returns it. Fails after `limit` with `what` and the text of `context`.
pub fn eventually_within<T>(
    limit: Duration,
    what: &str,
    context: impl Fn() -> String,
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = condition() {
            report_close_call(start, limit, what);
            return value;
        }
        assert!(start.elapsed() < limit, "not within {limit:?}: {what}\n{}", context());

        // Poll less often as the wait gets longer, to save CPU time. That prolongs a wait by at most 10 %, or by 2 %
        // with `SCRIMP_TEST_FULL`, because such runs enforce limits on the measured times.
        let delay = start.elapsed() / crate::short_or_full(10, 50);
        thread::sleep(delay.clamp(Duration::from_millis(2), Duration::from_millis(100)));
    }
}

/// Like [`eventually_within`], with an extra delay of 50 ms between polls. Use it for costly conditions, which start a
/// process or send many requests.
pub fn poll_slowly<T>(
    limit: Duration,
    what: &str,
    context: impl Fn() -> String,
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    eventually_within(limit, what, context, || {
        let value = condition();
        if value.is_none() {
            thread::sleep(Duration::from_millis(50));
        }
        value
    })
}
