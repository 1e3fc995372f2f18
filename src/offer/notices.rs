//! Reacts to notices that this machine stops or pauses.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rustix::time::{ClockId, clock_gettime};
use scrimp_model::member::{Role, Roster};
use scrimp_notice::{Heard, Notice, Planner, Source, has_stand_in};
use scrimp_report::changes::{ChangeLog, Line};
use scrimp_report::events::EventLog;
use scrimp_report::{NoticeReport, Reaction, changes};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Maximum time between two decisions. They also depend on the time.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time before the end of the machine at which a balancer removes its address from the seed stores.
const SEED_REMOVAL: Duration = Duration::from_secs(20);

/// Watches a source and reports what to do about its notices, until `closed`.
pub async fn run(
    source: Source,
    role: Role,
    roster: watch::Receiver<Arc<Roster>>,
    report: watch::Sender<Arc<NoticeReport>>,
    events: Arc<EventLog>,
    closed: CancellationToken,
) {
    info!("notices that this machine stops come from {source}");
    let (heard, heard_rx) = watch::channel(Heard::default());
    tokio::select! {
        _ = scrimp_notice::watch(&source, &heard) => {}
        () = react(role, roster, heard_rx, report, events) => {}
        () = closed.cancelled() => {}
    }
}

async fn react(
    role: Role,
    mut roster: watch::Receiver<Arc<Roster>>,
    mut heard: watch::Receiver<Heard>,
    report: watch::Sender<Arc<NoticeReport>>,
    events: Arc<EventLog>,
) {
    let (mut planner, mut log) = (Planner::default(), NoticeLog::default());
    loop {
        let answers = heard.get_and_update();
        let (notices, error) = (answers.notices(), answers.error().map(explain));
        let now = SystemTime::now();
        let decision = planner.decide(&notices, has_stand_in(&roster.get_and_update()), now, slept());
        let next = match decision {
            Some((notice, reaction)) => NoticeReport { error, ..describe(notice, reaction, role, now) },
            None => NoticeReport { error, ..NoticeReport::default() },
        };
        changes::log(update(&mut log, &next, Instant::now()), &events);
        report.send_if_modified(|last| {
            let is_new = **last != next;
            if is_new {
                *last = Arc::new(next);
            }
            is_new
        });
        tokio::select! {
            changed = heard.changed() => if changed.is_err() { return },
            changed = roster.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

fn explain(error: &str) -> String {
    format!("no notice can arrive before this machine stops: {error}; correct that, or set node.notices to off")
}

/// Returns how long this machine has been suspended since it was started.
fn slept() -> Duration {
    let [with_sleep, without] = [ClockId::Boottime, ClockId::Monotonic].map(|clock| {
        let time = clock_gettime(clock);
        Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or_default())
    });
    with_sleep.saturating_sub(without)
}

fn describe(notice: &Notice, reaction: Reaction, role: Role, now: SystemTime) -> NoticeReport {
    let does = match (reaction, role) {
        (Reaction::Drain, Role::Backend) => "draining",
        (Reaction::Drain, Role::Balancer) => "/readyz says 503, so that clients use another balancer",
        (Reaction::ServeOn, Role::Backend) => "it serves until then, because no other backend could",
        (Reaction::ServeOn, Role::Balancer) => "it serves until then, because no other balancer is there",
        (Reaction::ReduceWeight, Role::Backend) => "its applications get a tenth of their share",
        (Reaction::ReduceWeight, Role::Balancer) => "it serves as before",
        (Reaction::Wait, _) => "it reacts 5 min before",
    };
    let is_close = notice.at.is_none_or(|at| at.duration_since(now).map_or(true, |left| left <= SEED_REMOVAL));
    NoticeReport {
        text: Some(format!("{}: {does}", notice.sentence(now))),
        reaction: Some(reaction),
        stops_soon: reaction == Reaction::Drain && is_close,
        error: None,
    }
}

/// A subject of log lines.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Subject {
    Notice(String),
    Failure,
}

type NoticeLog = ChangeLog<Subject, ()>;

/// Returns the lines to log now.
fn update(log: &mut NoticeLog, report: &NoticeReport, now: Instant) -> Vec<Line> {
    let notice = report.text.clone().map(Subject::Notice);
    let subjects = notice.into_iter().chain(report.error.as_ref().map(|_| Subject::Failure));
    let (lines, _) = log.update(subjects.map(|subject| (subject, ())).collect(), now, |subject, change| {
        match (subject, change.now) {
            (Subject::Notice(text), Some(())) => Some(Line::bad(text.clone())),
            // The next sentence about a notice replaces the last one.
            (Subject::Notice(text), None) => report.text.is_none().then(|| Line::good(format!("no longer: {text}"))),
            (Subject::Failure, Some(())) => report.error.clone().map(Line::bad),
            (Subject::Failure, None) => Some(Line::good("the source of notices answers again".to_owned())),
        }
    });
    lines
}
