//! Connects to the webhook regularly, so that the status reports a wrong or unreachable webhook before a message is
//! due.
//!
//! The probe sends no request, because many webhooks treat a request with any method as a message. So it cannot check
//! the URL's path.

use std::future::pending;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_sys::http_client::check_connection;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::core::POST_TIMEOUT;
use crate::settings::{SecretUrl, Settings};
use crate::webhook::trust;

/// Interval of the probes while they succeed.
const INTERVAL: Duration = Duration::from_mins(1);

/// Backoff after failed test connections (probes) to the alert webhook.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// The probes of one webhook.
#[derive(Default)]
pub(crate) struct Probe {
    url: Option<SecretUrl>,
    /// The task that makes the next test connection to the webhook. Empty if no webhook URL is configured.
    next: JoinSet<Result<(), String>>,
    /// Number of probes that have failed in a row.
    failures: u32,
    /// The last error, if at least two probes in a row have failed.
    pub(crate) error: Option<String>,
    /// When a probe last succeeded.
    pub(crate) reached: Option<Instant>,
}

impl Probe {
    /// Applies the settings at the start or after a reload, and probes at once.
    pub(crate) fn configure(&mut self, settings: Settings) {
        let url = settings.webhook.map(|webhook| webhook.url);
        if url != self.url {
            *self = Self { url, ..Self::default() };
        }
        self.schedule(Duration::ZERO);
    }

    /// Replaces the next probe by one that begins after `delay`.
    pub(crate) fn schedule(&mut self, delay: Duration) {
        self.next = JoinSet::new();
        let Some(url) = self.url.clone() else { return };

        self.next.spawn(async move {
            sleep(delay).await;
            let outcome = check_connection(url.expose(), &trust(&url).await, POST_TIMEOUT).await;
            outcome.map_err(|error| format!("the webhook {url} is unreachable: {error}"))
        });
    }

    /// Waits for the outcome of a test connection to the webhook, and schedules the next one. If no webhook URL is
    /// configured, it waits forever. It is cancel safe.
    pub(crate) async fn finish(&mut self) {
        let Some(outcome) = self.next.join_next().await else { return pending().await };
        let outcome = outcome.unwrap_or_else(|error| Err(format!("cannot probe the webhook: {error}")));

        match outcome {
            Ok(()) => {
                self.failures = 0;
                self.reached = Some(Instant::now());
                self.error = None;
                self.schedule(INTERVAL);
            }
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                self.error = (self.failures > 1).then_some(error);
                self.schedule(RETRY.delay(self.failures - 1));
            }
        }
    }
}
