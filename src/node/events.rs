//! Logs changes: members that join, leave, stop answering or come back, applications that start or stop answering, and
//! what this balancer serves.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_admin::{seed_stores, why_alone};
use scrimp_model::app::{AppState, Transport};
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::{AppName, DomainPattern, PathPrefix, Port};
use scrimp_model::pool::{AutoHttps, EndpointKey, Pool, Pools, Route};
use scrimp_report::changes::{ChangeLog, Line};
use scrimp_report::events::EventLog;
use scrimp_report::{JoinReport, ListenReport, LocalAppReport, SeedReport, changes};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Logs changes of other members, and when this node becomes alone, until `closed`.
pub(super) async fn log_changes(
    mut roster: watch::Receiver<Arc<Roster>>,
    mut join: watch::Receiver<Arc<JoinReport>>,
    events: Arc<EventLog>,
    closed: CancellationToken,
) {
    let mut members = MemberLog::default();
    let mut was_alone = true;
    loop {
        let now = roster.get_and_update();
        let (lines, due) = update_members(&mut members, &now, Instant::now());
        changes::log(lines, &events);
        let is_alone = join.get_and_update().alone;
        if is_alone && !was_alone {
            let text =
                "this node is alone: all other members are down or have left; looking for members through the seeds";
            changes::log(vec![Line::bad(text.to_owned())], &events);
        }
        was_alone = is_alone;
        tokio::select! {
            changed = roster.changed() => if changed.is_err() { return },
            changed = join.changed() => if changed.is_err() { return },
            () = sleep_until(due) => {}
            () = closed.cancelled() => return,
        }
    }
}

/// Time that a new node has to find others before the log tells that it is alone.
const JOIN_TIME: Duration = Duration::from_secs(60);

/// Logs once that the seeds name no other node. The gossip logs why it cannot join through a seed that they name. A
/// balancer without seeds waits for others, which is fine.
pub(super) async fn log_failed_join(
    role: Role,
    roster: watch::Receiver<Arc<Roster>>,
    mut join: watch::Receiver<Arc<JoinReport>>,
    seeds: watch::Receiver<Arc<SeedReport>>,
    events: Arc<EventLog>,
) {
    let is_late = tokio::time::timeout(JOIN_TIME, join.wait_for(|join| !join.alone)).await.is_err();
    let (join, seeds) = (join.get(), seeds.get());
    if is_late && join.contacts.is_empty() && (role == Role::Backend || !seeds.stores.is_empty()) {
        let text = why_alone(role, &join, &seed_stores(&seeds, &join, &roster.get()));
        // It can also be the first node of a new cluster.
        let line = if role == Role::Backend { Line::bad(text) } else { Line::good(text) };
        changes::log(vec![line], &events);
    }
}

/// The state of a member, from the gossip and from this node's own probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Alive,
    /// The gossip suspects the member, because it did not answer another member.
    Suspect,
    /// The member does not answer this node's probes.
    Silent,
    /// The member is down according to the gossip, but answers this node's probes.
    DownButAnswers,
    Down,
    Left,
}

impl Status {
    fn of(member: &Member) -> Self {
        match (member.state, member.reach) {
            (MemberState::Left, _) => Self::Left,
            (MemberState::Down, Reach::Answers) => Self::DownButAnswers,
            (MemberState::Down, _) => Self::Down,
            (_, Reach::Silent) => Self::Silent,
            (MemberState::Suspect, _) => Self::Suspect,
            (MemberState::Alive, _) => Self::Alive,
        }
    }
}

type MemberLog = ChangeLog<NodeId, Status>;

/// Returns the lines about other members to log now, and when to call this again at the latest.
fn update_members(log: &mut MemberLog, roster: &Roster, now: Instant) -> (Vec<Line>, Option<Instant>) {
    // A member has no name until its record has arrived. Its first line is logged then.
    let others = || roster.members.iter().filter(|member| member.id != roster.me && member.name.is_some());
    log.update(others().map(|member| (member.id, Status::of(member))).collect(), now, |id, change| {
        let member = others().find(|member| member.id == *id)?;
        Some(member_line(member, change.last, change.now?))
    })
}

/// Builds the line for a member. `last` is the status in the line before, or `None` if this is the first one.
fn member_line(member: &Member, last: Option<Status>, now: Status) -> Line {
    let change = match (last, now) {
        (None, Status::Alive) => "joined",
        (Some(Status::Silent), Status::Alive) => "answers this node again",
        (Some(_), Status::Alive) => "is alive again",
        (None, Status::Suspect) => "joined, but does not answer another member",
        (Some(Status::Silent), Status::Suspect) => "answers this node again, but not another member",
        (Some(_), Status::Suspect) => "does not answer another member",
        (_, Status::Silent) => "does not answer this node's probes: new requests go to other backends if there are any",
        (_, Status::DownButAnswers) => {
            "is down according to the gossip, but answers this node's probes: it stays in use"
        }
        (_, Status::Down) => "is down",
        (_, Status::Left) => "left",
    };
    let role = member.role.map_or("member", Role::as_str);
    let name = member.name.as_ref().map_or("?", |name| name.as_str());
    let is_bad = matches!(now, Status::Silent | Status::DownButAnswers | Status::Down);
    Line { is_bad, text: format!("{role} {name} ({}) {change}", member.address), node: Some(name.to_owned()) }
}

/// Time between a change of applications, ports or routes and its line. Shorter changes are not logged.
const SETTLE: Duration = Duration::from_millis(500);

/// Time for a program that starts together with this node to answer. It is not logged as failing before.
const START_LIMIT: Duration = Duration::from_secs(5);

/// Logs when applications of this node start and stop answering their health checks, until `stop`. `starts_program` says
/// whether their program starts together with this node.
pub(super) async fn log_apps(
    mut apps: watch::Receiver<Arc<Vec<LocalAppReport>>>,
    starts_program: bool,
    events: Arc<EventLog>,
    stop: CancellationToken,
) {
    let mut log = AppLog::default();
    if starts_program {
        let is_ready = |report: &LocalAppReport| report.state == AppState::Ready;
        let all_ready = apps.wait_for(|apps| !apps.is_empty() && apps.iter().all(is_ready));
        let _ = stop.run_until_cancelled(tokio::time::timeout(START_LIMIT, all_ready)).await;
    }
    loop {
        let (lines, due) = update_apps(&mut log, &apps.get_and_update(), Instant::now());
        changes::log(lines, &events);
        tokio::select! {
            changed = apps.changed() => if changed.is_err() { return },
            () = sleep_until(due) => {}
            () = stop.cancelled() => return,
        }
        // An application that starts together with this node needs a moment.
        if stop.run_until_cancelled(tokio::time::sleep(SETTLE)).await.is_none() {
            return;
        }
    }
}

/// Time for which a new reason must last before it is logged, so that reasons that alternate do not fill the log.
const REASON_SETTLE: Duration = Duration::from_secs(10);

type AppKey = (AppName, Port);

/// The applications of this node as the log describes them.
#[derive(Default)]
struct AppLog {
    /// Whether they are ready.
    states: ChangeLog<AppKey, bool>,
    /// Why they are not ready.
    reasons: HashMap<AppKey, Reason>,
}

struct Reason {
    logged: String,
    newest: String,
    /// When `newest` was first seen.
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

/// Returns a line for each application that is still not ready, but for another reason than the log says.
fn update_reasons(
    known: &mut HashMap<AppKey, Reason>,
    apps: &[LocalAppReport],
    now: Instant,
) -> (Vec<Line>, Option<Instant>) {
    let (mut lines, mut due) = (Vec::new(), None);
    let mut last = std::mem::take(known);
    for report in apps.iter().filter(|report| report.state != AppState::Ready) {
        let Some(reason) = &report.reason else { continue };
        let first = || Reason { logged: reason.clone(), newest: reason.clone(), since: now };
        let mut entry = last.remove(&app_key(report)).unwrap_or_else(first);
        if entry.newest != *reason {
            (entry.newest, entry.since) = (reason.clone(), now);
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
    // Without a reason, the first check has not ended yet.
    let checked = || apps.iter().filter(|report| is_ready(report) || report.reason.is_some());
    log.update(checked().map(|report| (app_key(report), is_ready(report))).collect(), now, |at, change| {
        let report = checked().find(|report| app_key(report) == *at)?;
        let reason = report.reason.as_deref().unwrap_or_default();
        let (name, port) = at;
        let note = report.app.tls_note().map_or_else(String::new, |note| format!("; {note}"));
        Some(match (change.last, change.now?) {
            (None, true) => Line::good(format!("{name} on port {port} is ready{note}")),
            (Some(_), true) => Line::good(format!("{name} answers on port {port} after {} s", change.after.as_secs())),
            (None, false) => Line::bad(format!("{name} is not ready: {reason}")),
            (Some(_), false) => Line::bad(format!("{name} is not ready any more: {reason}")),
        })
    })
}

/// Logs when listen ports cannot be opened, when routes get their first backend or lose their last one, and when
/// applications of backends drain or stop answering, until `stop`. `listeners` is `None` if nginx has the ports.
pub(super) async fn log_service(
    mut pools: watch::Receiver<Arc<Pools>>,
    mut listeners: Option<watch::Receiver<Arc<Vec<ListenReport>>>>,
    events: Arc<EventLog>,
    stop: CancellationToken,
) {
    let (mut port_log, mut route_log, mut offer_log) = Default::default();
    loop {
        let due = {
            let now = Instant::now();
            let pools = pools.get_and_update();
            let listeners = listeners.as_mut().map(Watched::get_and_update);
            let listeners = listeners.as_ref().map(|listeners| listeners.as_slice());
            let (lines, ports_due) = update_ports(&mut port_log, listeners.unwrap_or_default(), now);
            changes::log(lines, &events);
            let (lines, routes_due) = update_routes(&mut route_log, &pools.routes, listeners, now);
            changes::log(lines, &events);
            let (lines, offers_due) = update_offers(&mut offer_log, &pools, now);
            changes::log(lines, &events);
            [ports_due, routes_due, offers_due].into_iter().flatten().min()
        };
        let listeners_changed = async {
            match &mut listeners {
                Some(listeners) => listeners.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = pools.changed() => if changed.is_err() { return },
            changed = listeners_changed => if changed.is_err() { return },
            () = sleep_until(due) => {}
            () = stop.cancelled() => return,
        }
        // A port may fail for a moment because its last user is just closing it.
        if stop.run_until_cancelled(tokio::time::sleep(SETTLE)).await.is_none() {
            return;
        }
    }
}

/// Listen ports, each with whether it is for UDP, and whether they are open.
type PortLog = ChangeLog<(Port, bool), bool>;

fn port_key(report: &ListenReport) -> (Port, bool) {
    (report.port, report.transport == "udp")
}

/// Returns the lines about listen ports to log now, and when to call this again at the latest.
fn update_ports(log: &mut PortLog, ports: &[ListenReport], now: Instant) -> (Vec<Line>, Option<Instant>) {
    log.update(
        ports.iter().map(|report| (port_key(report), report.error.is_none() || report.optional)).collect(),
        now,
        |at, change| match (change.last, change.now?) {
            (None, true) => None,
            (Some(_), true) => {
                Some(Line::good(format!("port {} is open now, after {} s", at.0, change.after.as_secs())))
            }
            (_, false) => Some(Line::bad(ports.iter().find(|report| port_key(report) == *at)?.error.clone()?)),
        },
    )
}

/// Whether a route is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    Served,
    /// All of its backends are suspected or down, and get requests nevertheless.
    LastResort,
    NoBackend,
    /// Its listen port is not open at all addresses, which has its own line.
    Closed,
}

type RouteLog = ChangeLog<(Port, Transport, Option<DomainPattern>, PathPrefix), Service>;

/// Returns the lines about routes to log now, and when to call this again at the latest.
fn update_routes(
    log: &mut RouteLog,
    routes: &[Route],
    listeners: Option<&[ListenReport]>,
    now: Instant,
) -> (Vec<Line>, Option<Instant>) {
    let key = |route: &Route| (route.listen, route.transport, route.domain.clone(), route.path.clone());
    let is_open = |route: &Route| {
        let key = (route.listen, route.transport == Transport::Udp);
        listeners.is_none_or(|all| all.iter().any(|one| port_key(one) == key && one.error.is_none()))
    };
    let state = |route: &Route| match &*route.pool {
        _ if !is_open(route) => Service::Closed,
        pool if pool.backends.is_empty() => Service::NoBackend,
        pool if pool.is_last_resort => Service::LastResort,
        _ => Service::Served,
    };
    // A copy on port 443 says nothing new about its backends.
    let routes: Vec<&Route> = routes.iter().filter(|route| route.https != AutoHttps::Copy).collect();
    log.update(routes.iter().map(|route| (key(route), state(route))).collect(), now, |at, change| {
        let backends = || routes.iter().find(|route| key(route) == *at).map(|route| node_names(&route.pool));
        let (port, transport, domain, path) = at;
        let path = path.as_str().trim_end_matches('/');
        let port = if *transport == Transport::Udp { format!("UDP port {port}") } else { format!("port {port}") };
        // With and without a verb in the middle.
        let (name, on_port) = match domain {
            Some(domain) => (format!("{domain}{path}"), format!(" on {port}")),
            None => (format!("{port}{path}"), String::new()),
        };
        match (change.last, change.now) {
            (_, Some(Service::Served)) => Some(Line::good(format!("{name} is served{on_port} by {}", backends()?))),
            (_, Some(Service::LastResort)) => Some(Line::bad(format!(
                "{name}{on_port} has no healthy backend: requests still go to {}, which may not answer",
                backends()?
            ))),
            (Some(Service::Served | Service::LastResort), Some(Service::NoBackend) | None) => {
                Some(Line::bad(format!("{name}{on_port} has no backend any more")))
            }
            _ => None,
        }
    })
}

type OfferLog = ChangeLog<EndpointKey, AppState>;

/// Returns the lines about applications of backends to log now, and when to call this again at the latest.
fn update_offers(log: &mut OfferLog, pools: &Pools, now: Instant) -> (Vec<Line>, Option<Instant>) {
    let states = pools.endpoints.iter().map(|(key, endpoint)| (key.clone(), endpoint.condition.app_state));
    log.update(states.collect(), now, |key, change| {
        let (app, node) = (&key.0, &pools.endpoints.get(key)?.node_name);
        let line = match (change.last, change.now?) {
            (_, AppState::Draining) => Line::good(format!("{node} drains {app}: it gets no new requests")),
            (Some(AppState::Draining), AppState::Ready) => Line::good(format!("{node} offers {app} again")),
            (Some(_), AppState::Ready) => Line::good(format!("{app} of {node} is ready")),
            (Some(AppState::Ready), AppState::Starting) => {
                Line::bad(format!("{app} of {node} fails its health check: `scrimp status` on {node} says why"))
            }
            // The line about the member or the route says enough.
            _ => return None,
        };
        Some(line.about(node))
    })
}

/// Returns the names of a pool's nodes, at most three.
fn node_names(pool: &Pool) -> String {
    let names: Vec<&str> = pool.backends.iter().take(3).map(|backend| backend.node_name.as_str()).collect();
    match pool.backends.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::SystemTime;

    use scrimp_model::app::{App, Offer, Protocol};
    use scrimp_model::pool::Rules;
    use scrimp_report::changes::{LINES_MAX, WINDOW};

    use super::*;

    fn app(name: &str) -> App {
        App::new(name.parse().unwrap(), Protocol::Http, Port::new(8080).unwrap(), Port::new(80).unwrap())
    }

    fn roster(members: &[(u64, MemberState, Reach)]) -> Roster {
        let member = |(id, state, reach): &(u64, MemberState, Reach)| Member {
            id: NodeId(*id),
            name: Some(format!("n{id}").parse().unwrap()),
            role: Some(Role::Backend),
            address: SocketAddr::from(([10, 0, 0, 1], 7377)),
            state: *state,
            since: SystemTime::UNIX_EPOCH,
            reach: *reach,
            offer: None,
        };
        Roster { cluster: "c".parse().unwrap(), me: NodeId(0), members: members.iter().map(member).collect() }
    }

    fn texts(lines: &[Line]) -> Vec<String> {
        lines.iter().map(|line| line.text.replace("backend n1 (10.0.0.1:7377) ", "")).collect()
    }

    #[test]
    fn each_change_is_logged_once() {
        use MemberState::{Alive, Down, Left, Suspect};
        use Reach::{Answers, Silent, Unknown};
        let (mut known, start) = (MemberLog::default(), Instant::now());
        let mut logged = Vec::new();
        let steps = [
            (Alive, Unknown),
            (Alive, Answers),
            (Suspect, Answers),
            (Suspect, Silent),
            (Alive, Answers),
            (Down, Answers),
            (Down, Answers),
            (Down, Silent),
            (Down, Unknown),
            (Alive, Unknown),
            (Alive, Silent),
            (Suspect, Answers),
            (Left, Silent),
        ];
        for (minute, (state, reach)) in (0..).zip(steps) {
            let (lines, due) = update_members(&mut known, &roster(&[(1, state, reach)]), start + WINDOW * minute);
            logged.extend(texts(&lines));
            assert_eq!(due, None);
        }
        let silent = "does not answer this node's probes: new requests go to other backends if there are any";
        assert_eq!(
            logged,
            [
                "joined",
                "does not answer another member",
                silent,
                "answers this node again",
                "is down according to the gossip, but answers this node's probes: it stays in use",
                "is down",
                "is alive again",
                silent,
                "answers this node again, but not another member",
                "left",
            ]
        );
    }

    #[test]
    fn flapping_member_gets_few_lines_and_a_true_last_one() {
        let (mut known, start) = (MemberLog::default(), Instant::now());
        let mut logged = Vec::new();
        let (mut due, mut last) = (None, Reach::Answers);
        // Member n1 changes every second for ten minutes. Member n2 joins after five.
        for second in 0..600_u32 {
            last = if second % 2 == 0 { Reach::Answers } else { Reach::Silent };
            let other = (2, MemberState::Alive, Reach::Answers);
            let members = [(1, MemberState::Alive, last), other];
            let members = if second < 300 { &members[..1] } else { &members };
            let (lines, next) =
                update_members(&mut known, &roster(members), start + Duration::from_secs(second.into()));
            due = next;
            logged.extend(texts(&lines));
        }
        assert!(logged.iter().any(|text| text.contains("n2")), "the join of n2 was not logged: {logged:?}");
        assert!(logged.len() <= 10 * usize::from(LINES_MAX) + 2, "{} lines: {logged:?}", logged.len());
        assert!(logged.iter().any(|text| text.contains(" changes since the last message about it)")), "{logged:?}");
        // The last state of n1 is logged when the window is over.
        let members = roster(&[(1, MemberState::Alive, last), (2, MemberState::Alive, Reach::Answers)]);
        if let Some(due) = due {
            logged.extend(texts(&update_members(&mut known, &members, due).0));
        }
        let last_about_n1 = logged.iter().rfind(|text| !text.contains("n2")).unwrap();
        assert!(last_about_n1.starts_with("does not answer this node"), "{last_about_n1}");
    }

    /// Returns the lines after each update with a reason for which the application is not ready, or `None` if it is.
    fn app_lines(steps: impl IntoIterator<Item = (u64, Option<&'static str>)>) -> Vec<String> {
        let (mut log, start) = (AppLog::default(), Instant::now());
        let step = |(second, reason): (u64, Option<&str>)| {
            let report = LocalAppReport {
                app: app("web"),
                address: None,
                state: if reason.is_some() { AppState::Starting } else { AppState::Ready },
                reason: reason.map(str::to_owned),
                since: None,
            };
            texts(&update_apps(&mut log, &[report], start + Duration::from_secs(second)).0)
        };
        steps.into_iter().flat_map(step).collect()
    }

    #[test]
    fn changed_reason_of_an_application_is_logged() {
        let (refused, missing) = (Some("connection refused"), Some("GET /up answered 404"));
        let steps = [(0, None), (60, refused), (70, missing), (75, missing), (80, missing), (90, missing), (120, None)];
        assert_eq!(
            app_lines(steps),
            [
                "web on port 8080 is ready",
                "web is not ready any more: connection refused",
                "web is still not ready: GET /up answered 404",
                "web answers on port 8080 after 60 s"
            ]
        );
        let alternating = (0..600).map(|second| (second, if second % 6 < 3 { refused } else { missing }));
        assert_eq!(app_lines(alternating), ["web is not ready: connection refused"]);
    }

    #[test]
    fn route_is_served_only_if_its_port_is_open_everywhere() {
        let backend = Member {
            offer: Some(Arc::new(Offer { apps: vec![(app("web"), AppState::Ready)] })),
            ..roster(&[(2, MemberState::Alive, Reach::Answers)]).members.remove(0)
        };
        let roster = Roster { members: vec![backend], ..roster(&[]) };
        let pools = Pools::default().next(&roster, &Rules::default(), Instant::now());
        let mut log = RouteLog::default();
        let mut update = |error: Option<&str>| {
            let addresses = vec!["[::]:80".parse().unwrap()];
            let (port, error) = (Port::new(80).unwrap(), error.map(str::to_owned));
            let report = ListenReport { port, transport: "http".into(), addresses, error, optional: false };
            texts(&update_routes(&mut log, &pools.routes, Some(&[report]), Instant::now()).0)
        };
        assert_eq!(update(Some("port 80 is taken at 0.0.0.0")), [""; 0]);
        assert_eq!(update(None), ["port 80 is served by n2"]);
    }

    #[test]
    fn members_without_a_name_are_not_logged() {
        let (mut known, now) = (MemberLog::default(), Instant::now());
        let mut nameless = roster(&[(1, MemberState::Alive, Reach::Unknown)]);
        nameless.members[0].name = None;
        assert_eq!(update_members(&mut known, &nameless, now).0, []);
        let named = roster(&[(1, MemberState::Down, Reach::Unknown)]);
        assert_eq!(update_members(&mut known, &named, now).0.len(), 1);
    }
}
