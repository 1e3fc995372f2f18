//! Judges the responses of a new program during `--watch`.

use std::time::Duration;

use scrimp_config::AppConfig;
use scrimp_judge::deploy::{Watch, WatchState};
use scrimp_model::Failure;
use scrimp_model::app::Transport;
use scrimp_model::deploy::{FaultCounts, TAKEOVER_DEADLINE_MAX, Takeover};
use scrimp_offer::feedback::COUNT_INTERVAL;
use scrimp_offer::offering::Offering;
use scrimp_report::ProgramReport;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::show_progress;

/// Number of progress messages while `--watch` monitors a new program. A short period has fewer: at most one per
/// second.
const PROGRESS_STEPS: u32 = 10;

/// The result of monitoring a new program's responses with `--watch`, if the program has passed.
pub(super) struct WatchResult {
    /// A summary of the request statistics.
    pub(super) text: String,
    /// Whether any request arrived during the `--watch` period.
    pub(super) has_requests: bool,
    /// Whether the new program failed a request, or responded late, during the `--watch` period.
    pub(super) has_incidents: bool,
}

/// Monitors the responses of `apps` for the duration `length`, using the request statistics that the balancers report.
/// Returns the statistics if the new program passes, and otherwise the reason for a rollback.
pub(super) async fn watch_responses(
    offering: &Offering,
    report: &watch::Sender<ProgramReport>,
    apps: &[AppConfig],
    length: Duration,
    deadline: Duration,
) -> Result<WatchResult, Failure> {
    let began = Instant::now();
    let mut watch = Watch::new(apps.iter().map(|app| app.app.clone()), began.into_std() + length, deadline);
    let progress_interval = (length / PROGRESS_STEPS).max(Duration::from_secs(1));
    let mut next_progress = progress_interval;

    loop {
        let state = watch.update(&offering.join_report().traffic, Instant::now().into_std());
        let FaultCounts { failed, late, .. } = watch.faults();
        let requests = watch.requests();
        let elapsed = began.elapsed();

        let note = match state {
            WatchState::Kept(text) => {
                return Ok(WatchResult { text, has_requests: requests > 0, has_incidents: failed > 0 || late > 0 });
            }
            WatchState::MustRollBack(reason) => return Err(reason.into()),
            WatchState::OldServesGets => "; a page is checked, and the old program serves the GETs",
            WatchState::Watching if elapsed > length => "; waiting for the verdict on a page",
            WatchState::Watching => "",
        };
        offering.divert_gets(apps, state == WatchState::OldServesGets).await;

        if elapsed >= next_progress {
            let client_errors = watch.client_errors();
            let counts = format!("{failed} of {requests} requests failed, {late} were late, {client_errors} got 4xx");
            show_progress(report, &format!("watched for {} s of {length:?}: {counts}{note}", elapsed.as_secs()));
            next_progress += progress_interval;
        }
        sleep(COUNT_INTERVAL).await;
    }
}

/// Pairs the old and the new port of each public HTTP application, so that balancers can compare the responses of the
/// old and the new program. They cannot do that for other applications.
pub(super) fn takeovers(old_apps: &[AppConfig], new_apps: &[AppConfig], deadline: Duration) -> Vec<Takeover> {
    let deadline_seconds = deadline.as_secs().max(1).try_into().unwrap_or(u16::MAX).min(TAKEOVER_DEADLINE_MAX);
    let takeover = |new: &AppConfig| {
        let old = old_apps.iter().find(|old| old.app.name == new.app.name)?;
        Some(Takeover { old: old.app.port, new: new.app.port, deadline_seconds, diverts_gets: false })
    };

    let is_public_http = |new: &&AppConfig| new.app.protocol.transport() == Transport::Http && !new.app.is_internal();
    new_apps.iter().filter(is_public_http).filter_map(takeover).collect()
}
