//! Logs when the applications of this node start and stop passing their health checks.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::name::{AppName, Port};
use scrimp_model::tunnel::SOCKET_PORT;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::LocalAppReport;
use crate::changes::{self, ChangeLog, Line, SETTLE};
use crate::events::EventLog;

/// Time that a program that starts together with this node has to become ready, before it is logged as failing.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Logs when applications of this node start and stop passing their health checks, until `stop`. `starts_program` says
/// whether their program starts together with this node.
pub async fn run(
    mut apps: watch::Receiver<Arc<Vec<LocalAppReport>>>,
    starts_program: bool,
    events: Arc<EventLog>,
    stop: CancellationToken,
) {
    let mut log = AppLog::default();
    if starts_program {
        let is_ready = |report: &LocalAppReport| report.state == AppState::Ready;
        let all_ready = apps.wait_for(|apps| !apps.is_empty() && apps.iter().all(is_ready));
        let _ = stop.run_until_cancelled(tokio::time::timeout(START_TIMEOUT, all_ready)).await;
    }

    loop {
        let (lines, due) = update_apps(&mut log, &apps.get_and_update(), Instant::now());
        changes::log(lines, &events);

        tokio::select! {
            changed = apps.changed() => if changed.is_err() { return },
            () = sleep_until(due) => {}
            () = stop.cancelled() => return,
        }

        // Wait before logging, so that an application that is just starting is not logged as failing.
        if stop.run_until_cancelled(tokio::time::sleep(SETTLE)).await.is_none() {
            return;
        }
    }
}

/// Time for which a new reason must last before it is logged, so that reasons that alternate do not fill the log.
const REASON_SETTLE: Duration = Duration::from_secs(10);

type AppKey = (AppName, Port);

/// The last logged state of each application of this node, so that only changes are logged.
#[derive(Default)]
struct AppLog {
    /// Whether each application is ready.
    states: ChangeLog<AppKey, bool>,
    /// Why each unready application is not ready.
    reasons: HashMap<AppKey, Reason>,
}

struct Reason {
    logged: Failure,
    newest: Failure,
    /// When the application first failed for the reason in `newest`.
    since: Instant,
}

fn app_key(report: &LocalAppReport) -> AppKey {
    (report.app.name.clone(), report.app.port)
}

/// Returns the lines about applications of this node to log now, and when to call this again at the latest.
fn update_apps(log: &mut AppLog, apps: &[LocalAppReport], now: Instant) -> (Vec<Line>, Option<Instant>) {
    let (mut lines, states_due) = update_app_states(&mut log.states, apps, now);
    let (reason_lines, reasons_due) = update_reasons(&mut log.reasons, apps, now);
    lines.extend(reason_lines);
    (lines, states_due.into_iter().chain(reasons_due).min())
}

/// Returns a line for each application that is still not ready, but for a different reason than the one logged last.
fn update_reasons(
    known: &mut HashMap<AppKey, Reason>,
    apps: &[LocalAppReport],
    now: Instant,
) -> (Vec<Line>, Option<Instant>) {
    let mut lines = Vec::new();
    let mut due = None;
    let mut last = std::mem::take(known);

    for report in apps.iter().filter(|report| report.state != AppState::Ready) {
        let Some(reason) = &report.reason else { continue };
        let first = || Reason { logged: reason.clone(), newest: reason.clone(), since: now };
        let mut entry = last.remove(&app_key(report)).unwrap_or_else(first);

        if entry.newest != *reason {
            entry.newest = reason.clone();
            entry.since = now;
        }

        if entry.newest != entry.logged {
            let settled_at = entry.since + REASON_SETTLE;
            if now >= settled_at {
                lines.push(Line::bad(format!("{} is still not ready: {reason}", report.app.name)));
                entry.logged.clone_from(reason);
            } else {
                due = due.into_iter().chain([settled_at]).min();
            }
        }

        known.insert(app_key(report), entry);
    }
    (lines, due)
}

/// Returns a line for each application that has become ready, or is not ready any more.
fn update_app_states(
    log: &mut ChangeLog<AppKey, bool>,
    apps: &[LocalAppReport],
    now: Instant,
) -> (Vec<Line>, Option<Instant>) {
    let is_ready = |report: &LocalAppReport| report.state == AppState::Ready;
    // Skip applications that are not ready and have no reason: their first health check has not finished yet.
    let checked = || apps.iter().filter(|report| is_ready(report) || report.reason.is_some());

    log.update(checked().map(|report| (app_key(report), is_ready(report))).collect(), now, |at, change| {
        let report = checked().find(|report| app_key(report) == *at)?;
        let reason = report.reason.clone().unwrap_or_default();
        let (name, port) = at;
        let note = report.app.tls_note().map_or_else(String::new, |note| format!("; {note}"));
        let place = if *port == SOCKET_PORT { "its socket".to_owned() } else { format!("port {port}") };

        Some(match (change.last, change.now?) {
            (None, true) => Line::good(format!("{name} on {place} is ready{note}")),
            (Some(_), true) => Line::good(format!("{name} responds on {place} after {} s", change.after.as_secs())),
            (None, false) => Line::bad(format!("{name} is not ready: {reason}")),
            (Some(_), false) => Line::bad(format!("{name} is not ready any more: {reason}")),
        })
    })
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::{App, Protocol};

    use super::*;

    fn app(name: &str) -> App {
        App::new(name.parse().unwrap(), Protocol::Http, Port::new(8080).unwrap(), Port::new(80).unwrap())
    }

    fn texts(lines: &[Line]) -> Vec<String> {
        lines.iter().map(|line| line.text.clone()).collect()
    }

    #[test]
    fn application_at_a_socket_logs_no_port() {
        let mut app = app("web");
        app.port = SOCKET_PORT;
        let reports = [LocalAppReport {
            has_wrong_status: false,
            app,
            address: None,
            location: None,
            state: AppState::Ready,
            reason: None,
            since: None,
        }];

        let mut log = AppLog::default();
        let start = Instant::now();
        let lines = [start, start + START_TIMEOUT].map(|now| texts(&update_apps(&mut log, &reports, now).0));
        assert_eq!(lines.concat(), ["web on its socket is ready"]);
    }

    /// Runs one update for each step, and returns all logged lines. A step is a time in seconds and the reason why the
    /// application is not ready, or `None` if it is.
    fn app_lines(steps: impl IntoIterator<Item = (u64, Option<&'static str>)>) -> Vec<String> {
        let mut log = AppLog::default();
        let start = Instant::now();
        let step = |(second, reason): (u64, Option<&str>)| {
            let report = LocalAppReport {
                has_wrong_status: false,
                app: app("web"),
                address: None,
                location: None,
                state: if reason.is_some() { AppState::Starting } else { AppState::Ready },
                reason: reason.map(str::to_owned).map(Into::into),
                since: None,
            };
            texts(&update_apps(&mut log, &[report], start + Duration::from_secs(second)).0)
        };
        steps.into_iter().flat_map(step).collect()
    }

    #[test]
    fn changed_reason_of_an_application_is_logged() {
        let refused = Some("connection refused");
        let missing = Some("GET /up returns 404");
        let steps = [(0, None), (60, refused), (70, missing), (75, missing), (80, missing), (90, missing), (120, None)];

        assert_eq!(
            app_lines(steps),
            [
                "web on port 8080 is ready",
                "web is not ready any more: connection refused",
                "web is still not ready: GET /up returns 404",
                "web responds on port 8080 after 60 s"
            ]
        );

        let alternating = (0..600).map(|second| (second, if second % 6 < 3 { refused } else { missing }));
        assert_eq!(app_lines(alternating), ["web is not ready: connection refused"]);
    }
}
