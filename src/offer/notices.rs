//! Reacts to termination notices: announcements that this machine will stop or pause, as for spot instances.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustix::time::{ClockId, clock_gettime};
use scrimp_model::Failure;
use scrimp_model::member::{Role, Roster};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_report::{NoticeReport, Reaction};
use scrimp_spot::{Notice, Planner, PollResults, Source, can_hand_over};
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Maximum time between two decisions on how to react to termination notices. A reaction can become due as time passes,
/// without any new notice.
const INTERVAL: Duration = Duration::from_secs(1);

/// Time before the machine's termination at which a balancer removes its address from the seed stores.
const SEED_REMOVAL: Duration = Duration::from_secs(20);

/// The problem in the status when this machine is about to stop or pause.
const NOTICE: Kind = Kind::new("stop-notice", Alerting::Never);

/// The problem in the status when the service that provides termination notices does not respond.
const SOURCE_FAILS: Kind = Kind::new("notice-source", Alerting::Local("termination notices"));

/// Watches `source` for termination notices, and publishes this node's reaction in `report`, until `closed`.
pub async fn run(
    source: Source,
    role: Role,
    roster: watch::Receiver<Arc<Roster>>,
    report: watch::Sender<Arc<NoticeReport>>,
    closed: CancellationToken,
) {
    info!("notices that this machine stops come from {source}");

    let (results, results_rx) = watch::channel(PollResults::default());
    tokio::select! {
        _ = scrimp_spot::watch(&source, &results) => {}
        () = react(role, roster, results_rx, report) => {}
        () = closed.cancelled() => {}
    }
}

/// Decides how this node reacts to termination notices, for example by draining. Decides again whenever the notices or
/// the members change, and at least once per second.
async fn react(
    role: Role,
    mut roster: watch::Receiver<Arc<Roster>>,
    mut results: watch::Receiver<PollResults>,
    report: watch::Sender<Arc<NoticeReport>>,
) {
    let mut planner = Planner::default();
    loop {
        let responses = results.get_and_update();
        let notices = responses.notices();
        SOURCE_FAILS.set(responses.error().map(source_problem));

        let now = SystemTime::now();
        let decision = planner.decide(&notices, can_hand_over(&roster.get_and_update()), now, time_suspended());
        let next = match decision {
            Some((notice, reaction)) => describe(notice, reaction, role, now),
            None => NoticeReport::default(),
        };

        NOTICE.set(next.text.as_ref().map(|text| Problem::new("this machine", text).logged_again_with_text()));
        report.send_if_new(Arc::new(next));

        tokio::select! {
            changed = results.changed() => if changed.is_err() { return },
            changed = roster.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

fn source_problem(error: &Failure) -> Problem {
    Problem::new("node.notices", error.context("no notice can arrive before this machine stops"))
        .with_fix("correct that, or set node.notices to off")
}

/// Returns how long this machine has been suspended since it booted.
fn time_suspended() -> Duration {
    let read = |clock| {
        let time = clock_gettime(clock);
        Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or_default())
    };

    // Only the boot time clock advances while the machine is suspended.
    read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic))
}

fn describe(notice: &Notice, reaction: Reaction, role: Role, now: SystemTime) -> NoticeReport {
    let action = match (reaction, role) {
        (Reaction::Drain, Role::Backend) => "draining",
        (Reaction::Drain, Role::Balancer) => "/readyz returns 503, so that clients use another balancer",
        (Reaction::KeepServing, Role::Backend) => "it serves until then, because no other backend could",
        (Reaction::KeepServing, Role::Balancer) => "it serves until then, because no other balancer is there",
        (Reaction::ReduceWeight, Role::Backend) => "its applications get a tenth of their share",
        (Reaction::ReduceWeight, Role::Balancer) => "it serves as before",
        (Reaction::Wait, _) => "it reacts 5 min before",
    };

    // A termination notice without a time, or with a time in the past, means that the machine can stop at any moment.
    let remaining = notice.at.and_then(|at| at.duration_since(now).ok());
    let is_imminent = remaining.is_none_or(|remaining| remaining <= SEED_REMOVAL);

    NoticeReport {
        text: Some(format!("{}: {action}", notice.sentence(now))),
        reaction: Some(reaction),
        stops_soon: reaction == Reaction::Drain && is_imminent,
    }
}
