//! Connects to the webhook regularly, so that the status names a wrong or dead one before a message is due.
//!
//! The probe sends no request: many webhooks take a request with any method for a message. So it cannot check the path.

use std::future::pending;
use std::time::Duration;

use scrimp_model::backoff::Backoff;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::http_client::check_connection;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::core::POST_TIMEOUT;
use crate::settings::{SecretUrl, Settings};
use crate::webhook::trust;

/// At least two probes in a row have failed.
const UNREACHABLE: Kind = Kind::new("alert-webhook-unreachable", Alerting::Never);
/// Interval of the probes while they succeed.
const INTERVAL: Duration = Duration::from_mins(1);
/// Delays after failed probes.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Probes the webhook at the start, after each reload, and then once a minute. Ends with the sender of the settings.
pub async fn run(mut settings: watch::Receiver<Settings>) {
    let mut last = None;
    loop {
        let url = settings.get_and_update().webhook.map(|webhook| webhook.url);
        if url != last {
            UNREACHABLE.clear();
        }
        tokio::select! {
            () = probe(url.as_ref()) => {}
            changed = settings.changed() => if changed.is_err() { return },
        }
        last = url;
    }
}

/// Probes one URL, if there is one. Never returns.
async fn probe(url: Option<&SecretUrl>) {
    let Some(url) = url else { return pending().await };
    let mut failures = 0_u32;
    loop {
        let outcome = check_connection(url.expose(), &trust(url).await, POST_TIMEOUT).await;
        failures = if outcome.is_ok() { 0 } else { failures.saturating_add(1) };
        match outcome {
            Ok(()) => UNREACHABLE.clear(),
            Err(_) if failures == 1 => {}
            Err(error) => {
                let problem = Problem::new("lb.alerts.webhook", format!("the webhook {url} is unreachable: {error}"));
                UNREACHABLE.set([problem.with_remedy("check lb.alerts.webhook with `scrimp alert --test`")]);
            }
        }
        sleep(failures.checked_sub(1).map_or(INTERVAL, |retries| RETRY.delay(retries))).await;
    }
}
