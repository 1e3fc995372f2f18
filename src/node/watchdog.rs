//! Feeds the systemd watchdog. If the messages stop, systemd restarts the process (`WatchdogSec=` in the unit).

use std::env;
use std::time::Duration;

use scrimp_sys::heartbeat::hanging_thread;
use sd_notify::NotifyState;
use tokio::time::sleep;
use tracing::{error, info};

use super::notify_systemd;

/// A thread counts as hanging after this time without a heartbeat. It is generous, so that heavy swapping causes no
/// restart.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum interval between two notifications to systemd.
const INTERVAL_MAX: Duration = Duration::from_secs(15);

/// Notifies systemd's watchdog regularly, but not while a thread hangs.
pub(super) async fn run() {
    let interval = limit().map_or(INTERVAL_MAX, |limit| INTERVAL_MAX.min(limit / 4));
    let mut was_hanging = false;

    loop {
        sleep(interval).await;

        let hanging = hanging_thread(HANG_TIMEOUT);
        match &hanging {
            Some(thread) if !was_hanging => error!(
                "thread {thread} has not responded for {} s: restart scrimp if systemd does not, and please report this",
                HANG_TIMEOUT.as_secs()
            ),
            None if was_hanging => info!("all threads respond again"),
            _ => {}
        }

        was_hanging = hanging.is_some();
        if !was_hanging {
            notify_systemd(&[NotifyState::Watchdog]);
        }
    }
}

/// Returns the time after which systemd restarts a service that sends no notification. `WATCHDOG_PID` is ignored,
/// because after an upgrade it still has the ID of the old process.
#[expect(clippy::disallowed_methods, reason = "systemd sets this variable")]
fn limit() -> Option<Duration> {
    let microseconds = env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    Some(Duration::from_micros(microseconds)).filter(|limit| !limit.is_zero())
}
