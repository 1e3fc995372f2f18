//! Requests the heartbeat URL while this balancer is ready. A service outside the cluster notices when that stops.

use std::future::pending;
use std::time::Duration;

use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::settings::{SecretUrl, Settings};
use crate::webhook::{check_status, client};

/// The last request has failed. The service behind the URL sends the alert for that.
const HEARTBEAT: Kind = Kind::new("heartbeat", Alerting::Never);
/// How often a balancer that is not ready looks whether it is.
const READY_CHECK: Duration = Duration::from_secs(1);

/// Sends heartbeats while `is_ready` returns `true`. Ends with the sender of the settings.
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

/// Requests one URL. Never returns.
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
                .with_remedy("check lb.alerts.heartbeat")
        }));
        sleep_until(next).await;
    }
}
