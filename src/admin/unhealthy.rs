//! Tells an application that is still starting from one that is unhealthy. A backend reports both in the same way: the
//! health check does not pass. This module does no I/O.

use std::time::{Duration, Instant, SystemTime};

use scrimp_model::app::AppState;
use scrimp_pools::pool::Endpoint;
use scrimp_report::LocalAppReport;

/// The state that the admin API shows for an unhealthy application.
pub(crate) const UNHEALTHY: &str = "unhealthy";

/// How long an application may fail its health check and still count as starting. A deploy waits equally long by default.
const START_MAX: Duration = Duration::from_secs(30);

/// Whether a backend fails its health check although it has served requests before, or has had time to start.
pub(crate) fn is_unhealthy(endpoint: &Endpoint, now: Instant) -> bool {
    let has_served = endpoint.load.since_success(now).is_some();
    let is_overdue = now >= endpoint.condition.since + START_MAX;
    endpoint.condition.app_state == AppState::Starting && (has_served || is_overdue)
}

/// Whether an application of this node fails its health check although it has had time to start.
pub(crate) fn is_locally_unhealthy(report: &LocalAppReport, now: SystemTime) -> bool {
    let duration = report.since.and_then(|since| now.duration_since(since.get()).ok());
    report.state == AppState::Starting && duration.is_some_and(|duration| duration >= START_MAX)
}
