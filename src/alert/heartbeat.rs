//! Requests the heartbeat URL regularly while this balancer is ready. The monitoring service behind the URL raises the
//! alarm when the requests stop.

use std::future::pending;
use std::time::Duration;

use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::settings::{SecretUrl, Settings};
use crate::webhook::{check_status, client};

/// The problem that the last heartbeat request has failed. It causes no alert, because the monitoring service behind
/// the URL reports a missing heartbeat itself.
const HEARTBEAT: Kind = Kind::new("heartbeat", Alerting::Never);

/// How often a balancer that is not ready checks whether it has become ready.
const READY_CHECK: Duration = Duration::from_secs(1);

/// Sends heartbeats while `is_ready` returns `true`. Returns when the sender of `settings` is dropped.
pub async fn run(mut settings: watch::Receiver<Settings>, is_ready: impl Fn() -> bool + Sync) {
    loop {
        let Settings { heartbeat, heartbeat_every, .. } = settings.get_and_update();
        let beat = async {
            match &heartbeat {
                Some(url) => beat(url, heartbeat_every, &is_ready).await,
                None => pending().await,
            }
        };

        tokio::select! {
            () = beat => {}
            changed = settings.changed() => if changed.is_err() { return },
        }
        HEARTBEAT.clear();
    }
}

/// Sends a request to the monitoring `url` once per `interval` while `is_ready` returns `true`. A failed request is
/// shown as a problem in the status. Never returns.
async fn beat(url: &SecretUrl, interval: Duration, is_ready: &(impl Fn() -> bool + Sync)) {
    let client = client(url).await;
    loop {
        while !is_ready() {
            sleep(READY_CHECK).await;
        }

        let next = Instant::now() + interval;
        let response = client.get(url.expose(), "*/*").await.map_err(|error| error.to_string());
        let outcome = response.and_then(|(response, _)| check_status(response.status()));

        HEARTBEAT.set(outcome.err().map(|error| {
            Problem::new("lb.alerts.heartbeat", format!("cannot send the heartbeat to {url}: {error}"))
                .with_fix("check lb.alerts.heartbeat")
        }));

        sleep_until(next).await;
    }
}
