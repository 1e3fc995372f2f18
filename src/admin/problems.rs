//! Derives problems from the reports of the node's parts, and puts them on the board, the node's list of current
//! problems.
//!
//! A part that detects a problem directly sets it on the board itself, in its own module. See
//! [`scrimp_report::problem`].

mod databases;
pub(crate) mod depot;
mod descriptors;
mod paths;
pub(crate) mod releases;
pub(crate) mod rules;
mod settings;
pub(crate) mod sites;
mod vanished;
mod workers;

use std::collections::BTreeMap;
use std::future::pending;
use std::time::{Duration, Instant, SystemTime};

use scrimp_judge::DEADLINE;
use scrimp_model::Failure;
use scrimp_model::alert::{Awaited, Harm};
use scrimp_model::app::{AppState, Transport};
use scrimp_model::certificate::covers;
use scrimp_model::member::{NodeId, Role, Roster};
use scrimp_model::name::{DomainPattern, HTTP_PORT, NodeName, Port};
use scrimp_pools::backend::{BackendHealth, ConnectFailure};
use scrimp_pools::outlier::Severity;
use scrimp_pools::pool::{AutoHttps, Endpoint, EndpointKey, Pools, Refused, Route, Unreachable};
use scrimp_report::problem::{Alerting, Board, Impact, Kind, Problem, Summary};
use scrimp_report::{
    CertificateReport, CertificateState, GenerateReport, JoinReport, ListReport, ListenReport, LocalAppReport,
    OfferProblem, StoreReport, log,
};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched;
use tokio::sync::watch;
use tokio::time::sleep;

use super::absent::AwaitedNodes;
use super::seeds::{alone, seed_stores};
use super::{Lifecycle, Sources, config_files, outliers, show};

/// Time that a new node has to find other members. Until then, being alone is not a problem.
const JOIN_TIME: Duration = Duration::from_secs(5);

/// Number of failures in a minute without a success after which an application counts as failing.
const FAILURES_MIN: u64 = 3;

/// Minimum interval between two updates by [`follow`]. It limits their CPU time while the cluster changes quickly.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Maximum interval between two updates. Some problems depend on the time or on counters, which trigger no update.
const UPDATE_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// How long a problem that is normal while nodes start or restart must last before it is logged.
const START_DELAY: Duration = Duration::from_secs(10);

/// Maximum number of addresses that the problem of a duplicate node name lists.
const DUPLICATES_SHOWN_MAX: usize = 5;

/// Keeps the node's list of current problems up to date, and logs the problems whose logging delay has passed. Never
/// returns.
pub async fn follow(mut sources: Sources) {
    loop {
        update(&sources, SystemTime::now());
        if let Some(balancers) = &sources.balancers {
            let has_problems = !sources.problems.summary().problems.is_empty();
            balancers.publish(|state| state.has_problems = has_problems);
        }

        let due = sources.problems.log_due(Instant::now());
        tokio::select! {
            () = changed(Some(&mut sources.roster)) => {}
            () = changed(Some(&mut sources.join)) => {}
            () = changed(Some(&mut sources.seeds)) => {}
            () = changed(sources.pools.as_mut()) => {}
            () = changed(sources.listeners.as_mut()) => {}
            () = changed(sources.generate.as_mut()) => {}
            () = changed(sources.lists.as_mut()) => {}
            () = changed(sources.local_apps.as_mut()) => {}
            () = changed(sources.depot.as_mut().map(|depot| &mut depot.report)) => {}
            () = sleep_until(due) => {}
            () = sleep(UPDATE_INTERVAL_MAX) => {}
        }
        sleep(UPDATE_INTERVAL_MIN).await;
    }
}

/// Returns a suffix for a message, with the scrimp versions of the backend `node` and of this balancer. It is empty if
/// the backend's version is not known.
fn versions_suffix(roster: &Roster, node: NodeId) -> String {
    let version = roster.members.iter().find(|member| member.id == node).and_then(|member| member.version.as_ref());
    version.map_or_default(|version| {
        format!(": the backend runs {version}, and the balancer {}", scrimp_model::version::VERSION)
    })
}

/// Waits for the next report of a part of the node. Never returns if the node does not have the part, or if the part
/// has stopped.
async fn changed<T>(report: Option<&mut watch::Receiver<T>>) {
    if let Some(report) = report
        && report.changed().await.is_ok()
    {
        return;
    }
    pending::<()>().await;
}

/// Returns the node's current problems, for the status. Recomputes them first, so that they reflect the latest reports
/// of the node's parts.
pub(super) fn summary(sources: &Sources, now: SystemTime) -> Summary {
    /// The problem that the configuration files on disk are not in use. It is not logged: a rejected reload logs its
    /// own line, and it is normal for files to change before a reload.
    const CONFIG_FILES: Kind = Kind::new("config-files", Alerting::Never).not_logged();

    update(sources, now);

    // Check the configuration files only on request, and not in each `update`, because that reads them from disk.
    sources.problems.set(CONFIG_FILES, config_files::file_problem(&sources.files.get()));
    sources.problems.summary()
}

/// Sets all problems that follow from the current reports.
fn update(sources: &Sources, now: SystemTime) {
    const IGNORED_APP: Kind = Kind::new("ignored-app", Alerting::Never).logged_after(START_DELAY);
    const DUPLICATE_NAME: Kind = Kind::new("duplicate-name", Alerting::Never).logged_after(START_DELAY);

    let board = &*sources.problems;
    let roster = sources.roster.get();
    let join = sources.join.get();
    let stores = seed_stores(&sources.seeds.get(), &join, &roster);
    let lists = sources.lists.as_ref().map_or_default(|lists| lists.get().to_vec());
    let apps = sources.local_apps.as_ref().map_or_default(|apps| apps.get().to_vec());
    let uptime = now.duration_since(sources.node.started).unwrap_or_default();
    let pools = sources.pools.as_ref().map(Watched::get);
    let awaited =
        pools.as_ref().map_or_default(|pools| AwaitedNodes::new(&sources.node, &roster, pools, now, Instant::now()));

    set_process(board, sources, now);
    descriptors::set(board, sources.node.role);

    // A balancer needs no other node if it has no seeds, and gets its backends from service discovery or from its own
    // machine. So do not report that it is alone.
    let has_own_backends =
        lists.iter().any(|list| list.app.is_some()) || (sources.node.role == Role::Balancer && !apps.is_empty());
    let needs_members = !has_own_backends || !stores.is_empty();
    if needs_members && awaited.is_empty() {
        set_alone(board, sources.node.role, uptime, &roster, &join, &stores);
    } else {
        board.set(ALONE, None);
        board.set(NO_BALANCER, None);
    }

    set_stores(board, &stores);
    set_lists(board, &lists);
    if let Some(listeners) = &sources.listeners {
        set_ports(board, &listeners.get());
    }
    if let Some(generate) = &sources.generate {
        set_generate(board, &generate.get());
    }

    let mut reported_nodes = match &pools {
        Some(pools) => set_routing(sources, &roster, pools, &awaited),
        None => Vec::new(),
    };

    // A drain counts as manual unless a termination notice or the shutdown of this node has caused it.
    let is_drain_manual = sources.notices.get().text.is_none() && sources.lifecycle.get() == Lifecycle::Ready;
    set_local_apps(board, &apps, is_drain_manual);
    if uptime >= JOIN_TIME {
        board.set(IGNORED_APP, config_files::ignored_apps(&sources.files.get(), &roster));
    }
    set_feedback(board, &join);

    if let Some(balancers) = &sources.balancers {
        settings::set(board, &sources.node.name, balancers);
    }
    if let Some(pools) = &pools {
        reported_nodes.extend(workers::set(board, &roster, &pools.workers, &awaited, Instant::now()));
    }
    if let Some(handle) = &sources.depot {
        depot::set(board, &handle.report.get());
    }
    vanished::set(board, sources.node.role, &roster, &reported_nodes);
    board.set(DUPLICATE_NAME, duplicate_names(&roster));
}

/// Updates the status problems about a balancer's routes and backends. Returns the machines whose disappearance these
/// problems already give as their cause.
fn set_routing<'a>(sources: &Sources, roster: &'a Roster, pools: &Pools, awaited: &AwaitedNodes) -> Vec<&'a NodeName> {
    const NO_CERTIFICATE: Kind = Kind::new("no-certificate", Alerting::Shared("certificate")).logged_after(START_DELAY);
    const UNUSED_CERTIFICATE: Kind = Kind::new("unused-certificate", Alerting::Never).logged_after(START_DELAY);
    const FAILING_APP: Kind = Kind::new("failing-app", Alerting::Site(Harm::Errors));

    let board = &*sources.problems;
    set_offers(board, roster, pools);
    paths::set(board, roster, pools, Instant::now());
    rules::set(board, roster, pools, awaited);
    releases::set(board, roster, pools);
    databases::set(board, pools);

    let sites = sites::all(pools);
    let reported_nodes = sites::set(board, &sites, roster, pools, awaited, Instant::now());
    sites::set_stopped(board, roster, pools, awaited, Instant::now());
    board.set(FAILING_APP, failing(pools, &sites, Instant::now()));
    outliers::set_problems(board, pools, &sites);

    let certificates = show::certificates(sources);
    board.set(NO_CERTIFICATE, certificates.iter().flat_map(|reports| without_certificate(pools, reports)));
    board.set(UNUSED_CERTIFICATE, certificates.iter().flat_map(|reports| unused_certificates(pools, reports)));

    reported_nodes
}

/// Sets the problems of this process, its programs and its log. None of them is logged: each shutdown and each failure
/// of a program already has its own log line.
fn set_process(board: &Board, sources: &Sources, now: SystemTime) {
    const STOPPING: Kind = Kind::new("stopping", Alerting::Never).not_logged();
    const PROGRAM: Kind = Kind::new("program", Alerting::Never).not_logged();
    const LOG: Kind = Kind::new("log", Alerting::Local("log")).not_logged();

    let text = "this node is stopping: it finishes open requests, and gets no new ones";
    let is_stopping = sources.lifecycle.get() == Lifecycle::Draining;
    board.set(STOPPING, is_stopping.then(|| Problem::new(&sources.node.name, text)));

    let programs = show::programs(sources);
    board.set(PROGRAM, programs.iter().filter_map(|program| Some(Problem::new(&program.name, program.problem(now)?))));

    let lost = |error| {
        let text = format!("the log cannot be written: {error} ({} lines lost so far)", log::lost_lines());
        Problem::new("standard error", text).with_fix("check the file or pipe that gets standard error")
    };
    board.set(LOG, log::last_error().map(lost));
}

/// The problem that this node knows no other member. It is not logged: the gossip already logs why a seed rejects this
/// node, and it is normal for the first balancer of a cluster to be alone.
const ALONE: Kind = Kind::new("alone", Alerting::Never).not_logged();

/// The problem that a backend finds no balancer. It is logged only a minute after the backend's start: 55 s after
/// [`JOIN_TIME`].
const NO_BALANCER: Kind = Kind::new("no-balancer", Alerting::Never).logged_after(Duration::from_secs(55));

fn set_alone(board: &Board, role: Role, uptime: Duration, roster: &Roster, join: &JoinReport, stores: &[StoreReport]) {
    if uptime < JOIN_TIME {
        return;
    }

    let may_have_balancer =
        roster.members.iter().any(|member| member.state.is_active() && member.role != Some(Role::Backend));
    let mut no_member = None;
    let mut no_balancer = None;
    match (role, join.alone) {
        (Role::Backend, true) if join.contacts.is_empty() => no_balancer = Some(alone(role, join, stores)),
        (_, true) => no_member = Some(alone(role, join, stores)),
        (Role::Backend, false) if !may_have_balancer => {
            let problem = Problem::new("cluster", "no balancer is in the cluster: this backend gets no requests");
            no_balancer = Some(problem.with_fix("start a balancer, or look at its log"));
        }
        (_, false) => {}
    }

    board.set(ALONE, no_member);
    board.set(NO_BALANCER, no_balancer);
}

fn set_stores(board: &Board, stores: &[StoreReport]) {
    const SEED_STORE: Kind = Kind::new("seed-store", Alerting::Shared("seed store"));

    let problem = |store: &StoreReport| {
        let error = store.error.as_ref()?;
        let last =
            store.last_ok.map_or_else(|| "it has never responded".to_owned(), |at| format!("last response {at}"));
        let text = error.context(format!("seed store {} fails ({last})", store.url));
        Some(Problem::new(&store.url, text).logged_again_with(store.error_code))
    };
    let ending = |ended: &Problem| Some(format!("seed store {} works again", ended.subject()));

    board.set_with_endings(SEED_STORE, stores.iter().filter_map(problem), ending);
}

fn set_lists(board: &Board, lists: &[ListReport]) {
    const LIST: Kind = Kind::new("list", Alerting::Shared("list of"));

    let subject = |list: &ListReport| format!("{}: {}", list.subject(), list.source);
    let problem = |list: &ListReport| {
        let problem = list.problem.as_ref()?;
        Some(Problem::new(subject(list), problem.context(subject(list))).with_fix("check that source of backends"))
    };
    let ending = |ended: &Problem| {
        lists.iter().map(subject).find(|list| list == ended.subject()).map(|list| format!("{list} is valid again"))
    };

    board.set_with_endings(LIST, lists.iter().filter_map(problem), ending);
}

fn set_ports(board: &Board, listeners: &[ListenReport]) {
    /// The problem that a listen port cannot be opened. Logging is delayed, because a port may be busy for a moment
    /// until its previous user has closed it.
    const LISTEN_PORT: Kind =
        Kind::new("listen-port", Alerting::Local("ports")).logged_after(Duration::from_millis(500));

    let subject = |listener: &ListenReport| format!("{}/{}", listener.port, listener.transport.as_str());
    let problem = |listener: &ListenReport| {
        let error = listener.error.as_ref()?;
        let impact = Impact::ClosedPort { port: listener.port, transport: listener.transport };
        // The error needs no further context: it already contains the port and the address.
        Some(Problem::new(subject(listener), error.clone()).with_impact(impact))
    };
    let ending = |ended: &Problem| {
        let open =
            listeners.iter().find(|listener| listener.error.is_none() && subject(listener) == ended.subject())?;
        Some(format!("port {} is open now", open.port))
    };

    board.set_with_endings(LISTEN_PORT, listeners.iter().filter_map(problem), ending);
}

fn set_generate(board: &Board, report: &GenerateReport) {
    const FAILED: Kind = Kind::new("generate", Alerting::Local("generated configuration"));
    const PENDING: Kind = Kind::new("generate-pending", Alerting::Never).not_logged();
    const WARNING: Kind = Kind::new("generate-warning", Alerting::Local("template"));

    let target = &report.target;
    let problem = |reason: &Failure| {
        Problem::new(target, reason.context(format!("the new configuration is not in use in {target}")))
    };
    let failed = match &report.error {
        Some(error) if !report.ok => Some(problem(error).logged_again_with_text()),
        _ => None,
    };
    let is_pending = !report.ok && failed.is_none();

    board.set(PENDING, is_pending.then(|| problem(&"it is not written yet".into())));
    board.set_with_endings(FAILED, failed, |_| {
        report.ok.then(|| format!("the new configuration is in use in {target}"))
    });
    board.set(WARNING, report.warnings.iter().map(|warning| Problem::new(warning.description(), warning.clone())));
}

/// Updates the node's problem list (`board`) with the offers that this balancer has refused or cannot reach. Call this
/// before telling a backend whether its offer is served, because that message is built from the list.
pub fn set_offers(board: &Board, roster: &Roster, pools: &Pools) {
    set_refused(board, roster, pools);
    set_unreachable(board, roster, pools);
}

/// Reports a problem in the status for each backend's offer that this balancer has refused, in whole or in part.
fn set_refused(board: &Board, roster: &Roster, pools: &Pools) {
    /// The kind of problem for an offer that this balancer has refused. Logging is delayed, because two backends may
    /// claim the same route for a moment while an application moves to another machine.
    const REFUSED: Kind =
        Kind::new("refused-offer", Alerting::Shared("offer of application")).logged_after(Duration::from_secs(2));

    let name = show::node_names(roster, pools);
    let key = show::key_owners(roster);
    let problem = |Refused { node, app, reason, fix }: &Refused| {
        let subject = format!("{app} of {}", name(*node));
        let needs_upgrade = *fix == scrimp_pools::pool::UPGRADE_FIX;
        let reason = if needs_upgrade { format!("{reason}{}", versions_suffix(roster, *node)) } else { reason.clone() };

        let machine = roster.members.iter().find(|member| member.id == *node).and_then(|member| member.name.clone());
        let feedback = OfferProblem::Refused(app.clone(), Failure::new(&reason, *fix).into());
        Problem::new(&subject, format!("application {subject} is not served in full: {reason}"))
            .with_fix(*fix)
            .alerts_as(app)
            .awaits(machine.map(Awaited::Backend))
            .owned_by(key(*node).site(app))
            .with_impact(Impact::Offer(*node, feedback))
    };

    board.set(REFUSED, pools.refused.iter().map(problem));
}

/// Sets a problem for each backend that this balancer cannot connect to, or that has stopped responding.
fn set_unreachable(board: &Board, roster: &Roster, pools: &Pools) {
    const UNREACHABLE: Kind = Kind::new("unreachable-app", Alerting::Never);

    let mut backends = pools.unreachable();
    backends.retain(|backend| backend.failure != ConnectFailure::Silent || is_stuck(pools, backend));
    let sites = if backends.is_empty() { Vec::new() } else { sites::all(pools) };

    let problem = |backend: &Unreachable| {
        let Unreachable { node, node_name, app, address, failure, .. } = backend;
        let is_quoted_by = |site: &sites::Site<'_>| match failure {
            ConnectFailure::Silent => site.route.pool.is_last_resort && site.has(app, node_name),
            _ => site.cause(pools, &backends) == Some(backend),
        };
        let feedback = match failure {
            ConnectFailure::Silent => OfferProblem::Silent(app.clone(), *address),
            _ => OfferProblem::Unreachable(app.clone(), *address, backend.reason().into()),
        };

        // The problem of a site can quote the cause, but only this one has the versions.
        let is_incompatible = *failure == ConnectFailure::Incompatible;
        let versions = if is_incompatible { versions_suffix(roster, *node) } else { String::new() };
        let text = Failure::from(backend).reword(|text| text + &versions);

        Problem::new(format_args!("{app} of {node_name} at {address}"), text)
            .logged_again_with(backend.reason())
            .owned_by(backend.owner)
            .quoted(!is_incompatible && sites.iter().any(is_quoted_by))
            .with_impact(Impact::Offer(*node, feedback))
    };

    // The problem also ends when its backend is removed. Log a recovery only if the backend is healthy again.
    let ending = |ended: &Problem| {
        let Some(Impact::Offer(node, OfferProblem::Unreachable(app, address, _) | OfferProblem::Silent(app, address))) =
            ended.impact()
        else {
            return None;
        };

        let key = pools.addresses.get(&(*node, app.clone(), Port::new(address.port())?)).unwrap_or(address);
        let endpoint = pools.endpoints.get(&(app.clone(), *key))?;
        is_healthy_and_ready(endpoint).then(|| format!("can connect to {app} at {address} again"))
    };

    board.set_with_endings(UNREACHABLE, backends.iter().map(problem), ending);
}

fn is_healthy_and_ready(endpoint: &Endpoint) -> bool {
    endpoint.condition.health() == BackendHealth::Healthy && endpoint.condition.app_state == AppState::Ready
}

/// Whether an unresponsive backend needs its own problem in the status: it has not responded for [`DEADLINE`], and
/// outlier detection (`scrimp_judge`) does not report it already.
fn is_stuck(pools: &Pools, Unreachable { node, node_name, app, address, .. }: &Unreachable) -> bool {
    let alias = Port::new(address.port()).and_then(|port| pools.addresses.get(&(*node, app.clone(), port)));
    let key = (app.clone(), *alias.unwrap_or(address));

    pools.endpoints.get(&key).is_some_and(|endpoint| endpoint.condition.since.elapsed() >= DEADLINE)
        && !is_reported_by_judge(pools, &key, node_name)
}

fn is_reported_by_judge(pools: &Pools, key: &EndpointKey, node: &NodeName) -> bool {
    pools.findings.outliers.get(key).is_some_and(|outlier| outlier.severity != Severity::Unproven)
        || pools.findings.symptoms.contains_key(&(key.0.clone(), node.clone()))
}

/// Sets the problems of this node's applications. They are not logged, because [`scrimp_report::changes::apps`] already
/// logs the results of their health checks, and a drain logs its own steps.
fn set_local_apps(board: &Board, apps: &[LocalAppReport], is_drain_manual: bool) {
    const NOT_READY: Kind = Kind::new("app-not-ready", Alerting::Never).not_logged();
    const DRAINED: Kind = Kind::new("app-drained", Alerting::Never).not_logged();
    const BUSY: Kind = Kind::new("app-busy", Alerting::Never).shown_after(DEADLINE).not_logged();

    let kinds = [(NOT_READY, AppState::Starting, "is not ready"), (BUSY, AppState::Busy, "does not respond in time")];
    for (kind, state, text) in kinds {
        let problem = |LocalAppReport { app, reason, .. }: &LocalAppReport| {
            // `reason` is `None` until the application's first health check has finished. Report no problem until then.
            let problem = Problem::new(&app.name, reason.as_ref()?.context(format!("application {} {text}", app.name)));
            Some(problem.with_fix("read the application's log, and check its port and `health`"))
        };
        board.set(kind, apps.iter().filter(|report| report.state == state).filter_map(problem));
    }

    // A plain `scrimp drain` is deliberate maintenance, and so not a problem. The balancers report a maintenance that
    // lasts too long.
    let is_paused = |report: &&LocalAppReport| report.state.is_draining() && !report.app.status.stays_drained;
    // During a deploy the old program drains while the new one serves the same application, which is not a problem.
    let is_served = |name| apps.iter().any(|other| other.app.name == name && !other.state.is_draining());

    let drained = apps.iter().filter(is_paused).filter(|report| is_drain_manual && !is_served(report.app.name.clone()));
    let drained = drained.map(|LocalAppReport { app, .. }| {
        let text = format!("application {} is drained", app.name);
        Problem::new(&app.name, text).with_fix("run `scrimp undrain` to offer it again")
    });
    board.set(DRAINED, drained);
}

/// Sets the problems that balancers have with the applications of this node.
fn set_feedback(board: &Board, join: &JoinReport) {
    const FEEDBACK: Kind = Kind::new(crate::FEEDBACK_NAME, Alerting::Never);
    /// The problem that an application is open to the internet. The balancers log it, and send the alert.
    const OPEN_PORT: Kind = Kind::new("open-port", Alerting::Never).not_logged();

    board.set(OPEN_PORT, join.open_ports().into_iter().map(|(app, failure)| Problem::new(app, failure)));

    let problems = join.offer_problems().map(|(balancer, problem)| {
        let subject = problem.app().map_or_else(|| balancer.to_string(), |app| format!("{app} at {balancer}"));
        Problem::new(subject, problem.failure().reword(|problem| format!("balancer {balancer} {problem}")))
            .reported_by(balancer)
            .logged_again_with_text()
    });

    // Log a problem as resolved only if the balancer that reported it still sends this node feedback on its offer. If
    // that balancer is gone, nothing was fixed.
    let ending = |ended: &Problem| join.feedback.contains_key(ended.reporter()?).then(|| ended.no_longer());
    board.set_with_endings(FEEDBACK, problems, ending);
}

/// Returns a problem for each application that accepts connections but has failed all requests of the last minute. A
/// typical cause is that it speaks another protocol than its backend has configured.
fn failing(pools: &Pools, sites: &[sites::Site<'_>], now: Instant) -> Vec<Problem> {
    // Ignore failures from before the backend last became healthy. The exception is failed requests that reached the
    // application, because it may be crashing on each request and recovering in between.
    let failures = |endpoint: &Endpoint| {
        let attributable = endpoint.failures_in_condition().max(endpoint.load.recent_errors(now));
        endpoint.load.recent_failures(now).min(attributable)
    };
    let has_failed = |endpoint: &Endpoint| {
        is_healthy_and_ready(endpoint)
            && failures(endpoint) >= FAILURES_MIN
            && endpoint.load.since_success(now).is_none_or(|since| since > Duration::from_mins(1))
    };

    let failed: BTreeMap<_, _> = pools.endpoints.iter().filter(|(_, endpoint)| has_failed(endpoint)).collect();
    let problems = failed.into_iter().map(|(key @ (app, address), endpoint)| {
        let site = sites.iter().find(|site| site.has(app, &endpoint.node_name));
        let site = site.map_or_else(|| format!("application {app}"), |site| site.route.site_name());
        let subject = format!("{app} of {} at {}", endpoint.node_name, endpoint.shown_address(*address));

        // This problem also ends when clients stop trying, so only a response shows a recovery.
        Problem::new(&subject, format!("{subject} has failed all requests of the last minute"))
            .alerts_as(&site)
            .awaits(Awaited::Response(site.into()))
            .owned_by(endpoint.owner)
            .quoted(is_reported_by_judge(pools, key, &endpoint.node_name))
            .with_fix("check that the application speaks the protocol of its [[app]], and read this balancer's log")
    });
    problems.collect()
}

/// Returns a problem for each application that clients cannot reach over HTTPS, because it has no certificate.
fn without_certificate(pools: &Pools, certificates: &[CertificateReport]) -> Vec<Problem> {
    let certificates: Vec<_> =
        certificates.iter().filter(|report| !matches!(report.state, CertificateState::LeftOut { .. })).collect();

    // If any certificate file is configured, the balancer uses TLS on every HTTP port except 80.
    let has_files = certificates.iter().any(|report| report.state == CertificateState::File);
    let uses_tls = |port: u16| port == 443 || (port != 80 && has_files);
    let is_claimed = |route: &&Route| route.transport == Transport::Http && route.https != AutoHttps::Copy;
    let routes = pools.routes.iter().filter(is_claimed).filter(|route| uses_tls(route.listen.get()));

    let problem = |route: &Route| {
        let app = &route.pool.app;
        let listen = route.listen;
        match &route.domain {
            Some(domain) if is_being_ordered(&certificates, domain) => None,
            _ if certificates.is_empty() => {
                let text = format!(
                    "application {app} cannot be reached on port {listen}, which is for HTTPS, because this balancer has \
                     no certificate"
                );
                let fix =
                    "add [[lb.certificate]] with chain and key, then run `scrimp reload`, or offer it with listen=80";
                Some(Problem::new(app, text).with_fix(fix).owned_by(route.pool.owner))
            }
            Some(domain) if !is_covered(&certificates, domain) => {
                let text = format!(
                    "no certificate covers {domain} (application {app} on port {listen}), so browsers refuse it"
                );
                let fix = match domain {
                    DomainPattern::Exact(_) => "add [[lb.certificate]] for it, then run `scrimp reload`",
                    DomainPattern::Wildcard(_) => {
                        "add [[lb.certificate]] for it, or use automatic HTTPS with [lb.dns], then run `scrimp reload`"
                    }
                };
                Some(Problem::new(domain, text).with_fix(fix).owned_by(route.pool.owner))
            }
            _ => None,
        }
    };

    routes.filter_map(|route| Some(problem(route)?.awaits(Awaited::site(route.site_name())))).collect()
}

/// Returns a problem for each certificate file that serves no site, while an application without `domains` gets the
/// requests for its hosts on port 80. Only routes with a domain are served on port 443 too.
fn unused_certificates(pools: &Pools, certificates: &[CertificateReport]) -> Vec<Problem> {
    let routes = || pools.routes.iter().filter(|route| route.transport == Transport::Http);
    let Some(any_host) = routes().find(|route| route.listen == HTTP_PORT && route.domain.is_none()) else {
        return Vec::new();
    };
    let app = &any_host.pool.app;

    let is_used = |report: &CertificateReport| {
        routes().any(|route| match &route.domain {
            Some(domain) => is_covered(&[report], domain),
            None => route.listen != HTTP_PORT,
        })
    };
    let problem = |report: &CertificateReport| {
        let file = &report.file;
        let text = format!(
            "the certificate {file} is unused: application {app} has no `domains`, so it is not served over HTTPS"
        );
        Problem::new(file, text).with_fix(format!("list the certificate's hosts in `domains` of {app}"))
    };

    let files = certificates.iter().filter(|report| report.state == CertificateState::File);
    files.filter(|report| !is_used(report)).map(problem).collect()
}

/// Whether one of the certificates covers `domain`, or may cover it.
fn is_covered(certificates: &[&CertificateReport], domain: &DomainPattern) -> bool {
    let domain = domain.to_string();
    certificates.iter().any(|report| {
        // nginx may use a certificate file that this process cannot read. Its domains are then unknown, so assume that
        // it covers this one.
        let is_unreadable = report.expires.is_none() && report.state == CertificateState::File;
        is_unreadable || (report.state.why_missing().is_none() && report.names.iter().any(|name| covers(name, &domain)))
    })
}

/// Whether automatic HTTPS has a pending or failed order for `domain`. The order reports its own problem, so the
/// missing certificate needs no second one.
fn is_being_ordered(certificates: &[&CertificateReport], domain: &DomainPattern) -> bool {
    let is_wildcard = matches!(domain, DomainPattern::Wildcard(_));
    let is_ordered = |report: &CertificateReport| match report.state {
        CertificateState::Failed { .. } => true,
        // A pending order for a wildcard certificate may be waiting for a manual step, which is only a problem if an
        // HTTPS route needs the certificate. So return `false`, and the caller reports the missing certificate for that
        // route.
        CertificateState::Waiting { .. } => !is_wildcard,
        _ => false,
    };

    let domain = domain.to_string();
    certificates.iter().any(|report| is_ordered(report) && report.names.contains(&domain))
}

/// Returns a problem for each name that several nodes share, as cloned hosts often do. Names must be unique, because
/// seed stores and users identify nodes by name. A balancer and a backend may share the name of their machine, because
/// seed stores keep the two roles apart.
fn duplicate_names(roster: &Roster) -> Vec<Problem> {
    let mut nodes: BTreeMap<(&NodeName, Option<Role>), Vec<String>> = BTreeMap::new();
    for member in roster.members.iter().filter(|member| member.state.is_active()) {
        if let Some(name) = &member.name {
            nodes.entry((name, member.role)).or_default().push(member.address.to_string());
        }
    }

    let duplicates = nodes.into_iter().filter(|(_, addresses)| addresses.len() > 1);
    let problem = |((name, _), addresses): ((&NodeName, Option<Role>), Vec<String>)| {
        let count = addresses.len();
        let shown: Vec<String> = addresses.into_iter().take(DUPLICATES_SHOWN_MAX).collect();
        Problem::new(name, format!("{count} nodes are named {name} ({})", shown.join(", ")))
            .with_fix("give each a name of its own (node.name or --name)")
    };
    duplicates.map(problem).collect()
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::{App, Protocol};
    use scrimp_model::member::Reach;
    use scrimp_pools::pool::PoolInputs;
    use scrimp_report::ContactReport;

    use super::*;

    fn port() -> Port {
        Port::new(80).unwrap()
    }

    /// Returns a cluster of one balancer and one backend.
    fn roster() -> Roster {
        Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Http, port(), Reach::Responds)
    }

    fn store() -> StoreReport {
        StoreReport { url: "file:///s".into(), ok: true, seeds: 1, ..StoreReport::default() }
    }

    fn problems(set: impl FnOnce(&Board)) -> Vec<String> {
        let board = Board::default();
        set(&board);
        board.summary().problems.iter().map(ToString::to_string).collect()
    }

    fn only_problem(set: impl FnOnce(&Board)) -> String {
        let all = problems(set);
        assert_eq!(all.len(), 1, "{all:?}");
        all.concat()
    }

    #[test]
    fn healthy_node_has_no_problems() {
        let roster = roster();
        for role in [Role::Backend, Role::Balancer] {
            let all = problems(|board| {
                set_alone(board, role, JOIN_TIME, &roster, &JoinReport::default(), &[store()]);
                set_stores(board, &[store()]);
                set_offers(board, &roster, &Pools::default().next(&roster, &PoolInputs::default(), Instant::now()));
            });
            assert_eq!(all, [""; 0]);
        }
    }

    #[test]
    fn status_explains_why_a_node_is_alone() {
        let mut roster = roster();
        roster.members.retain(|member| member.role == Some(Role::Backend));
        let why = |join: &JoinReport, stores: &[StoreReport]| {
            only_problem(|board| set_alone(board, Role::Backend, JOIN_TIME, &roster, join, stores))
        };

        let mut join = JoinReport::default();
        assert!(why(&join, &[store()]).contains("no balancer"));

        join.alone = true;
        let early =
            problems(|board| set_alone(board, Role::Backend, Duration::from_secs(1), &roster, &join, &[store()]));
        assert_eq!(early, [""; 0], "it has just begun to look for others");
        assert!(why(&join, &[store()]).contains("name no other node"));
        assert!(why(&join, &[StoreReport { ok: false, ..store() }]).contains("no seed store works"));
        assert!(why(&join, &[]).contains("--seed"));

        let outcome = "answers with another cluster key".to_owned();
        join.contacts = vec![ContactReport { address: "10.0.0.1:7377".parse().unwrap(), outcome: outcome.into() }];
        assert!(why(&join, &[]).contains("10.0.0.1:7377: answers with another cluster key"));
    }

    #[test]
    fn failures_before_a_recovery_are_no_problem() {
        let start = Instant::now();
        let inputs = PoolInputs::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        let fail = |pools: &Pools, now| {
            for _ in 0..FAILURES_MIN {
                pools.loads().for_each(|load| load.record_failure(now));
            }
        };

        let silent = Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Http, port(), Reach::Silent);
        let away = Pools::default().next(&silent, &inputs, at(0));
        fail(&away, at(0));

        let back = away.next(&roster(), &inputs, at(1));
        assert_eq!(failing(&back, &[], at(1)).len(), 0);

        fail(&back, at(2));
        assert_eq!(failing(&back.next(&roster(), &inputs, at(3)), &[], at(3)).len(), 1);
    }

    #[test]
    fn each_failure_has_its_own_sentence() {
        let store = StoreReport { error: Some("503".into()), ..store() };
        assert!(
            only_problem(|board| set_stores(board, &[store]))
                .contains("seed store file:///s fails (it has never responded): 503")
        );

        let transport = Transport::Http;
        let error = Some("taken by nginx".to_owned());
        let taken =
            ListenReport { port: port(), transport, addresses: Vec::new(), error: error.clone().map(Into::into) };
        assert!(only_problem(|board| set_ports(board, &[taken])).contains("taken by nginx"));

        let generate =
            GenerateReport { target: "/etc/x".into(), error: error.map(Into::into), ..GenerateReport::default() };
        assert!(only_problem(|board| set_generate(board, &generate)).contains("not in use in /etc/x"));

        let app = App::new("a".parse().unwrap(), Protocol::Http, port(), port());
        let reason = Some("connection refused".into());
        let report = LocalAppReport {
            has_wrong_status: false,
            app,
            address: None,
            location: None,
            state: AppState::Starting,
            reason,
            since: None,
        };
        let not_ready = only_problem(|board| set_local_apps(board, &[report], true));
        assert!(not_ready.contains("application a is not ready: connection refused"));
    }
}
