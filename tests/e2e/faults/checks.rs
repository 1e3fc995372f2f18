//! The invariants that the fault campaign checks.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

use serde_json::Value;
use support::resolver::look_up;

use super::clients::{Answer, App, Clients, Exchange, Protocol, SHOP, USER};
use super::history::{Action, Fault, Host, Step};
use super::world::{Machine, World};

/// Time in which a new cluster must serve, with its certificates.
pub(super) const START_TIME: Duration = Duration::from_secs(40);
/// Time after the last step within which the cluster must have recovered.
pub(super) const HEALING_TIME: Duration = Duration::from_secs(20);
/// Extra time for the recovery messages of alerts. According to alerts.md, one takes the time `after`, and a restart
/// adds `after` plus 11 s.
const RECOVERY_TIME: Duration = Duration::from_secs(20);
/// Maximum number of requests that a report lists for one invariant.
const EXAMPLES_MAX: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invariant {
    /// No POST runs twice.
    PostRunsOnce,
    /// A line that a client writes just before it closes arrives, unless a fault cuts off a machine or a link.
    WritesArrive,
    /// No response comes from another application.
    RightApplication,
    /// A site that any balancer has known gets no 404.
    KnownSiteIsFound,
    /// A response for an unknown host is 404.
    UnknownHostIsNotFound,
    /// Without a fault, planned work fails no request and no command. After the faults, its commands succeed.
    PlannedWork,
    /// After the last step, each backend serves through each balancer, and so does HTTPS.
    AllBackendsServe,
    /// After the last step, the DNS has exactly the ready balancers.
    DnsIsRight,
    /// After the last step, each node sees all members and no problem, and each balancer is ready.
    StatusIsTrue,
    /// Each alert is followed by its recovery message.
    AlertsRecover,
    /// Without a fault, slow requests leave each balancer ready and in the DNS.
    LoadMovesNoAddress,
    NoPanic,
}

impl Invariant {
    pub(super) const ALL: [Self; 12] = [
        Self::PostRunsOnce,
        Self::WritesArrive,
        Self::RightApplication,
        Self::KnownSiteIsFound,
        Self::UnknownHostIsNotFound,
        Self::PlannedWork,
        Self::AllBackendsServe,
        Self::DnsIsRight,
        Self::StatusIsTrue,
        Self::AlertsRecover,
        Self::LoadMovesNoAddress,
        Self::NoPanic,
    ];

    pub(super) fn broken(self, evidence: impl Into<String>) -> Violation {
        Violation { invariant: self, evidence: evidence.into() }
    }
}

pub(super) struct Violation {
    pub(super) invariant: Invariant,
    evidence: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.evidence)
    }
}

/// Tries twice a second until `attempt` succeeds or `limit` has passed. Returns the last result.
pub(super) fn retry<T, E>(limit: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + limit;
    loop {
        let result = attempt();
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
        thread::sleep(Duration::from_millis(500));
    }
}

/// Waits until `check` finds nothing. Returns what it still finds after `limit`.
fn wait(limit: Duration, check: impl Fn() -> Vec<Violation>) -> Vec<Violation> {
    retry(limit, || Some(check()).filter(|found| !found.is_empty()).map_or(Ok(()), Err)).err().unwrap_or_default()
}

/// Waits until the cluster has recovered. Returns what is still wrong after `limit`.
pub(super) fn wait_healed(world: &World, clients: &Clients, limit: Duration) -> Vec<Violation> {
    let since = Instant::now();
    // Check first that all backends serve, because the running traffic shows that at no extra cost.
    let mut violations = wait(limit, || check_served(world, &clients.exchanges.lock().unwrap(), since));
    violations.extend(wait(limit.saturating_sub(since.elapsed()), || {
        let statuses: Vec<_> =
            world.machines.iter().map(|machine| (machine, machine.node().json("/v1/status"))).collect();
        let untrue = statuses.iter().flat_map(|(machine, status)| check_status(world, machine, status));
        untrue.chain(check_dns(world, &statuses)).collect()
    }));
    world.note(format_args!("{} violations after a wait of {:.1?}", violations.len(), since.elapsed()));
    violations
}

fn check_served(world: &World, exchanges: &[Exchange], since: Instant) -> Vec<Violation> {
    let mut violations = Vec::new();
    for balancer in world.history.balancer_hosts().iter().chain([&USER]) {
        let is_new = |one: &&Exchange| one.balancer == *balancer && one.began >= since && one.is_served();
        let served: Vec<_> = exchanges.iter().filter(is_new).collect();
        let mut missing = Vec::new();
        let offers = Host::BACKENDS.into_iter().flat_map(|host| world.apps(host).map(move |app| (host, app)));
        for (host, app) in offers.filter(|(_, app)| app.use_port().is_none() == balancer.is_balancer()) {
            let answer = Answer::From { app: app.name().to_owned(), host: host.to_string() };
            missing.extend(served.iter().all(|one| one.answer != answer).then(|| format!("{} on {host}", app.name())));
        }
        for protocol in [Protocol::Http2Get, Protocol::Http2Post, Protocol::WebSocket]
            .into_iter()
            .filter(|_| balancer.is_balancer())
        {
            missing.extend(served.iter().all(|one| one.protocol != protocol).then(|| format!("{protocol:?}")));
        }
        if !missing.is_empty() {
            violations
                .push(Invariant::AllBackendsServe.broken(format!("{balancer} has not served {}", missing.join(", "))));
        }
    }
    violations
}

fn check_status(world: &World, machine: &Machine, status: &Value) -> Vec<Violation> {
    let problems = support::node::problems_in(status);
    let problems = problems.iter().map(String::as_str);
    // Ignore reports of dropped writes: a program may have written during an outage, and the status rightly reports
    // that for some minutes.
    let problems =
        problems.filter(|problem| world.history.is_planned() || !problem.contains("after their programs had closed"));
    let problems = problems.filter(|problem| !is_about_cut_state(world, problem));
    // Backends do not learn of a removal, so they rightly report that the removed node is gone.
    let is_about_removed = |problem: &&str| {
        let name = problem.strip_prefix("backend ").and_then(|rest| rest.split(' ').next());
        !machine.host.is_balancer() && name.is_some_and(|name| world.machines.iter().all(|one| one.name() != name))
    };
    let mut untrue: Vec<String> = problems.filter(|problem| !is_about_removed(problem)).map(str::to_owned).collect();
    let (alive, mut running) = (machine.node().alive(), Vec::from_iter(world.machines.iter().map(Machine::name)));
    running.sort();
    if alive != running {
        untrue.push(format!("the living members are {alive:?}"));
    }
    for balancer in status["balancers"].as_array().into_iter().flatten() {
        let reason = balancer["not_ready_reason"].as_str().unwrap_or_default();
        // Tolerate a long wait for readiness: a balancer waits 20 s or longer after it has lost its record twice. See
        // how-failover-works.md.
        let wait = reason.strip_prefix("it has been able to serve for less than ");
        if balancer["ready"] != true && wait.is_none_or(|wait| ["3 s", "10 s"].contains(&wait)) {
            untrue.push(format!("{} is not ready: {reason}", balancer["name"]));
        }
    }
    untrue.iter().map(|text| Invariant::StatusIsTrue.broken(format!("{} says: {text}", machine.host))).collect()
}

/// Whether `text` is about a state file that a fault has truncated. That rightly stays a problem until a person deletes
/// the saved copy. Several patterns are needed, because a long alert is cut off before the name of that copy.
fn is_about_cut_state(world: &World, text: &str) -> bool {
    let marks = [".unreadable", "/unreadable-", " was unreadable: ", "/state is unreadable: "];
    world.history.has(Action::Fault(Fault::RebootWithCutState)) && marks.iter().any(|mark| text.contains(mark))
}

fn check_dns(world: &World, statuses: &[(&Machine, Value)]) -> Option<Violation> {
    let ready = statuses.iter().filter(|(_, status)| status["balancers"][0]["ready"] == true);
    let right: BTreeSet<IpAddr> = ready.map(|(machine, _)| *machine.address.lock().unwrap()).collect();
    let found = world.lab.inside("client", || look_up(world.services.knot.address(), SHOP)).unwrap();
    let records: BTreeSet<IpAddr> = found.all.into_iter().map(IpAddr::V4).collect();
    let evidence = || format!("the records are {records:?}, and the ready balancers {right:?}");
    (records != right || records.is_empty()).then(|| Invariant::DnsIsRight.broken(evidence()))
}

/// Checks until `is_over` that all balancers keep their records. It checks their readiness too, because the last record
/// stays even if no balancer is ready.
pub(super) fn watch_records(world: &World, is_over: impl Fn() -> bool) -> Option<Violation> {
    loop {
        let statuses: Vec<_> = world.balancers().map(|one| (one, one.node().json("/v1/status"))).collect();
        let unready = statuses.iter().map(|(_, status)| &status["balancers"][0]).find(|own| own["ready"] != true);
        let evidence = unready.map(Value::to_string).or_else(|| Some(check_dns(world, &statuses)?.evidence));
        if evidence.is_some() || is_over() {
            return evidence.map(|evidence| Invariant::LoadMovesNoAddress.broken(evidence));
        }
        thread::sleep(Duration::from_millis(250));
    }
}

/// Waits until each alert has its recovery message. Returns a violation for alerts that get none.
pub(super) fn wait_recoveries(world: &World) -> Vec<Violation> {
    wait(RECOVERY_TIME, || {
        let (messages, mut open) = (world.services.messages.lock().unwrap(), BTreeSet::new());
        // At the hourly limit, further messages are held back. Count the messages here, because none announces the
        // limit if two sides of a partition have reached it together.
        if messages.len() >= scrimp_model::alert::MESSAGES_PER_HOUR {
            println!(
                "seed {}: recoveries are not checked, because the limit of messages is reached",
                world.history.seed
            );
            return Vec::new();
        }
        for line in messages.iter().flat_map(|message| message["text"].as_str().unwrap().lines()) {
            if let Some(subject) = line.strip_suffix(": no problem any more") {
                open.retain(|alert: &&str| !alert.starts_with(subject));
            } else if !is_about_cut_state(world, line) {
                open.insert(line);
            }
        }
        open.into_iter().map(|alert| Invariant::AlertsRecover.broken(alert)).collect()
    })
}

/// Checks all responses, and the POSTs that the programs have run. `began` is the earliest time of the first step.
pub(super) fn check_traffic(world: &World, exchanges: &[Exchange], began: Instant) -> Vec<Violation> {
    let mut examples = BTreeMap::<_, Vec<String>>::new();
    let is_harmless = |step: &Step| match step.action {
        Action::Fault(fault) => {
            matches!(fault, Fault::Delay { .. } | Fault::FullDisk | Fault::StoreDown | Fault::SlowRequests)
        }
        Action::Planned(_) => true,
    };
    let must_arrive = world.history.steps.iter().all(is_harmless) && world.machine(USER).name() == USER.name();
    // The last writes may still be on their way.
    let deadline = Instant::now() + HEALING_TIME;
    let has_arrived = |line: &str| {
        let find = || fs::read_to_string(world.posts()).unwrap().lines().find(|one| *one == line).map(drop).ok_or(());
        retry(deadline.saturating_duration_since(Instant::now()), find).is_ok()
    };
    for exchange @ Exchange { balancer, protocol, app, answer, .. } in exchanges.iter().filter(|one| !one.is_served()) {
        let is_known = || was_known(world, exchange, exchanges);
        let invariant = match answer {
            Answer::Written(line) if must_arrive && exchange.began >= began && !has_arrived(line) => {
                Invariant::WritesArrive
            }
            Answer::Written(_) => continue,
            // A balancer that knows no site yet responds to all clients with 503.
            Answer::Status(503) if *app == App::Unknown && !is_known() => continue,
            Answer::From { .. } | Answer::Status(_) if *app == App::Unknown => Invariant::UnknownHostIsNotFound,
            // The shop may serve the API's path as long as the balancer has never known the API.
            Answer::From { app: other, .. } if (*app, &**other) != (App::Api, "shop") || is_known() => {
                Invariant::RightApplication
            }
            Answer::Status(404) if is_known() => Invariant::KnownSiteIsFound,
            // A removed machine has no programs any more.
            _ if *balancer == USER && world.machine(USER).name() != USER.name() => continue,
            _ if world.history.is_planned() && exchange.began >= began => Invariant::PlannedWork,
            _ => continue,
        };
        let (at, took) = (exchange.began.saturating_duration_since(began), exchange.ended - exchange.began);
        let text = format!("at {at:.2?}, {protocol:?} of {app:?} through {balancer} got {answer:?} after {took:.1?}");
        examples.entry(invariant).or_default().push(text);
    }
    let (posts, mut seen) = (fs::read_to_string(world.posts()).unwrap_or_default(), HashSet::new());
    for target in posts.lines().filter(|target| !seen.insert(*target)) {
        examples.entry(Invariant::PostRunsOnce).or_default().push(format!("POST {target} has run again"));
    }
    let describe = |all: &[String]| format!("{} times: {}", all.len(), all[..all.len().min(EXAMPLES_MAX)].join("; "));
    examples.iter().map(|(invariant, all)| invariant.broken(describe(all))).collect()
}

/// Whether the balancer had served the application before this exchange. Lost state is no excuse, because the store and
/// the other balancers know the route. Only `scrimp revoke` deletes a route, and an unknown host has none.
fn was_known(world: &World, exchange: &Exchange, all: &[Exchange]) -> bool {
    let amnesias = world.machine(exchange.balancer).amnesias.lock().unwrap();
    let amnesia = amnesias.iter().copied().filter(|at| *at <= exchange.ended).max();
    let may_be_gone = exchange.app.hosts(false).iter().all(|host| world.machine(*host).name() != host.name());
    let amnesia = amnesia.filter(|_| may_be_gone);
    let mut alike = all.iter().filter(|one| (one.balancer, one.app) == (exchange.balancer, exchange.app));
    alike.any(|one| one.is_served() && Some(one.began) > amnesia && one.ended < exchange.began)
}

pub(super) fn check_logs(world: &World) -> Vec<Violation> {
    let panic = |machine: &Machine| {
        let log = machine.log();
        Some(Invariant::NoPanic.broken(format!(
            "{}: {}",
            machine.host,
            log.lines().find(|line| line.contains("panicked"))?
        )))
    };
    world.machines.iter().filter_map(panic).collect()
}
