//! Counts and reports the connections from local programs to internal applications that were dropped before they
//! reached the application.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use scrimp_model::name::AppName;
use scrimp_report::log::Limiter;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::queue::Program;

/// Minimum interval between two reports, so that a burst of dropped connections causes only one.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the status keeps showing lost data after the last dropped connection.
const SHOWN: Duration = Duration::from_secs(600);

/// The problem in the status when data that programs wrote to an internal application was lost, without the programs
/// seeing an error.
const LOST: Kind = Kind::new("use-data-lost", Alerting::Never);

/// The dropped connections to one application.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    total: u64,
    /// How many of the dropped connections lost data: the local program had already closed them, believing that its
    /// data was delivered.
    with_data: u64,
}

/// The counts of dropped connections, by application. They are reset after 10 minutes without a drop.
#[derive(Debug, Clone, Default)]
pub(super) struct Drops(watch::Sender<BTreeMap<AppName, Counts>>);

impl Drops {
    pub(super) fn record(&self, app: &AppName, program: Program) {
        self.0.send_modify(|apps| {
            let counts = apps.entry(app.clone()).or_default();
            counts.total += 1;
            counts.with_data += u64::from(program == Program::LeftData);
        });
    }

    /// Returns the task that reports lost data as a problem in the status, and logs a warning at most once a minute.
    /// The task never returns.
    pub(super) fn report(&self) -> impl Future<Output = ()> + use<> {
        let counts = self.0.clone();
        async move {
            let mut changes = counts.subscribe();
            let mut warnings = Limiter::default();

            loop {
                if timeout(SHOWN, changes.changed()).await.is_err() {
                    counts.send_replace(BTreeMap::new());
                }

                let apps = changes.get_and_update();
                let with_lost_data = apps.iter().filter(|(_, counts)| counts.with_data > 0);
                LOST.set(with_lost_data.map(|(app, counts)| data_lost(app, counts.with_data)));

                if !apps.is_empty() && warnings.pass("reset", Instant::now()).is_some() {
                    for (app, Counts { total, .. }) in apps {
                        warn!("connections to {app} were reset because no balancer carried them: {total} so far");
                    }
                }

                sleep(REPORT_INTERVAL).await;
            }
        }
    }
}

fn data_lost(app: &AppName, connections: u64) -> Problem {
    let text =
        format!("the data of {connections} connections to {app} was dropped after their programs had closed them");
    let fix = "check the balancers and that application, and let the programs wait for a response";
    Problem::new(app, text).with_fix(fix).logged_again_with_text()
}
