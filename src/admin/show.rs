//! Creates the answers of the admin API from the published state of all parts of the node ([`Sources`]).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::app::{App, AppState, Transport};
use scrimp_model::backend::{BackendHealth, HealthReason, Load};
use scrimp_model::certificate::covers;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::{AppName, DomainPattern, NodeName, Port};
use scrimp_model::pool::{AutoHttps, Endpoint, Pool, Pools, Refused, Route, Unreachable};
use scrimp_report::{
    CertificateReport, ConfigReport, GenerateReport, JoinReport, KeyReport, ListReport, ListenReport, LocalAppReport,
    StoreReport, log,
};
use scrimp_sys::time::Time;
use scrimp_sys::watch::Watched;

use super::seeds::{seed_stores, why_alone};
use super::service::{Service, ready, served};
use super::view::{
    AppView, AppsView, BackendView, EmptyRouteView, KeyView, LocalAppView, MemberCountsView, MemberView, MembersView,
    NodeView, OverviewView, RefusedView, StatusView, TrafficView,
};
use super::{Lifecycle, Sources, config_files};

/// Why an application of another machine is not ready.
const FAILS_CHECK: &str = "its application fails its health check: `scrimp status` on its machine says why";
/// Number of failures in a minute without a success after which an application counts as failing.
const FAILURES_MIN: u64 = 3;
/// Maximum number of refused offers in a status.
const REFUSED_MAX: usize = 1000;
/// Maximum number of problems of one kind in a status.
const PROBLEMS_OF_A_KIND_MAX: usize = 10;
/// Seconds that a new node has to find others. Until then, missing members are not reported.
const JOIN_SECONDS: u64 = 5;

impl Lifecycle {
    /// Returns the name used in JSON.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Draining => "draining",
        }
    }
}

/// Creates the answer to `GET /v1/status`.
pub(super) fn status(sources: &Sources, now: SystemTime) -> StatusView {
    let roster = sources.roster.get();
    let pools = sources.pools.as_ref().map(Watched::get);
    let (join, notices) = (sources.join.get(), sources.notices.get());
    let mut view = StatusView {
        node: node(sources, &roster),
        cluster: roster.cluster.to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_seconds: now.duration_since(sources.node.started).unwrap_or_default().as_secs(),
        state: sources.lifecycle.get().as_str().to_owned(),
        alone: JoinReport::clone(&join),
        members: member_counts(&roster),
        keys: keys(sources),
        seeds: seed_stores(&sources.seeds.get(), &join, &roster),
        lists: sources.lists.as_ref().map_or_else(Vec::new, |lists| lists.get().to_vec()),
        config: ConfigReport::clone(&sources.files.get()),
        listeners: sources.listeners.as_ref().map(|ports| ports.get().to_vec()),
        certificates: certificates(sources),
        generate: sources.generate.as_ref().map(|report| GenerateReport::clone(&report.get())),
        refused: pools.as_ref().map_or_else(Vec::new, |pools| refused(&roster, pools)),
        routes: pools.as_ref().map(|pools| pools.routes.len()),
        empty_routes: pools.as_ref().map_or_else(Vec::new, |pools| routes(pools, |pool| pool.backends.is_empty())),
        last_resort_routes: pools.as_ref().map_or_else(Vec::new, |pools| routes(pools, |pool| pool.is_last_resort)),
        local_apps: sources.local_apps.as_ref().map(|apps| apps.get().iter().map(local_app).collect()),
        notice: notices.text.clone(),
        program: sources.program.as_ref().map(Watched::get),
        problems: Vec::new(),
    };
    view.problems = problems(&view);
    view.problems.extend(notices.error.clone());
    view.problems.extend(view.program.as_ref().and_then(|program| program.problem(now)));
    let unreachable = pools.iter().flat_map(|pools| pools.unreachable());
    let unreachable = unreachable.map(|one| one.to_string());
    add(&mut view.problems, "applications that cannot be reached", unreachable);
    let failing = pools.iter().flat_map(|pools| failing(pools, Instant::now()));
    add(&mut view.problems, "applications that fail all requests", failing);
    if view.uptime_seconds >= JOIN_SECONDS {
        add(&mut view.problems, "applications", config_files::ignored_apps(&view.config, &roster).into_iter());
    }
    if let (Some(pools), Some(certificates)) = (&pools, &view.certificates) {
        add(&mut view.problems, "domains", without_certificate(pools, certificates).into_iter());
    }
    add(&mut view.problems, "members", view.alone.problems.iter().cloned());
    let offer_problems = view.alone.offer_problems();
    let offer_problems = offer_problems.map(|(balancer, problem)| format!("balancer {balancer} {problem}"));
    add(&mut view.problems, "applications", offer_problems);
    add(&mut view.problems, "names", duplicate_names(&roster).into_iter());
    view.problems.extend(log::last_error().map(|error| log_problem(&error, log::lost_lines())));
    view
}

/// Returns a sentence for each application that accepts connections but has failed all requests of the last minute. It
/// may speak another protocol than its backend says.
fn failing(pools: &Pools, now: Instant) -> Vec<String> {
    let has_failed = |endpoint: &Endpoint| {
        endpoint.condition.health() == BackendHealth::Healthy
            && endpoint.load.recent_failures(now) >= FAILURES_MIN
            && endpoint.load.since_success(now).is_none_or(|since| since > Duration::from_mins(1))
    };
    let mut all: Vec<String> = pools
        .endpoints
        .iter()
        .filter(|(_, endpoint)| has_failed(endpoint))
        .map(|((app, address), endpoint)| {
            format!(
                "{app} of {} at {address} has failed all requests of the last minute: does the application speak the \
                 protocol of its [[app]]? The log has the reason of each request that no other backend could answer",
                endpoint.node_name
            )
        })
        .collect();
    all.sort();
    all
}

fn log_problem(error: &str, lost: u64) -> String {
    format!("the log cannot be written: {error} ({lost} lines lost so far); look at where standard error goes")
}

/// Creates the answer to `GET /v1/overview`.
pub(super) fn overview(
    sources: &Sources,
    traffic: Vec<TrafficView>,
    step_seconds: u64,
    now: SystemTime,
) -> OverviewView {
    let StatusView { node, cluster, version, uptime_seconds, problems, .. } = status(sources, now);
    let roster = sources.roster.get();
    let active = roster.members.iter().filter(|member| member.state.is_active());
    OverviewView {
        node,
        cluster,
        version,
        now: now.into(),
        uptime_seconds,
        problems,
        apps: apps(sources).apps,
        members: members(&roster, &sources.keys.get()).members,
        machines: active.map(|member| member.address.ip()).collect::<BTreeSet<_>>().len(),
        step_seconds,
        traffic,
        events: sources.events.view(0, sources.node.started, now),
    }
}

/// Creates the answer to `GET /v1/members`.
pub(super) fn members(roster: &Roster, keys: &KeyReport) -> MembersView {
    let members = roster.members.iter().map(|one| MemberView { key: key_of(one, roster, keys), ..member(one) });
    MembersView { cluster: roster.cluster.to_string(), members: members.collect() }
}

/// Creates the answer to `GET /v1/apps`: one entry for each distinct (name, protocol, listen port, domains, path).
pub(super) fn apps(sources: &Sources) -> AppsView {
    let roster = sources.roster.get();
    let pools = sources.pools.as_ref().map(Watched::get);
    let local = sources.local_apps.as_ref().map(Watched::get);
    let refused = pools.as_ref().map(|pools| reasons(&pools.refused)).unwrap_or_default();
    let served = pools.as_ref().map(|pools| served(&pools.routes)).unwrap_or_default();
    let join = sources.join.get();
    let context = Context {
        roster: &roster,
        pools: pools.as_deref(),
        local: local.as_deref(),
        join: &join,
        refused,
        unreachable: pools.as_ref().map(|pools| pools.unreachable()).unwrap_or_default(),
        served,
        is_counting: sources.proxy_counters.is_some(),
    };
    let mut entries: BTreeMap<_, Vec<BackendView>> = BTreeMap::new();
    let listed = pools.iter().flat_map(|pools| pools.listed.iter()).flat_map(|app| &app.backends);
    let listed = listed.map(|backend| (&backend.member, backend.priority));
    let members = roster.members.iter().filter(|member| member.state != MemberState::Left).map(|member| (member, 0));
    for (member, priority) in members.chain(listed) {
        for (app, state) in member.offer.iter().flat_map(|offer| &offer.apps) {
            let key = (&app.name, app.listen, app.protocol, &app.domains, &app.path);
            let view = context.backend(member, app, *state).map(|view| BackendView { priority, ..view });
            entries.entry(key).or_default().extend(view);
        }
    }
    let apps = entries.into_iter().map(|((name, listen, protocol, domains, path), backends)| AppView {
        name: name.to_string(),
        protocol: protocol.to_string(),
        listen: listen.get(),
        https: pools.as_ref().is_some_and(|pools| is_copied(pools, name, listen, domains)),
        domains: domains.iter().map(ToString::to_string).collect(),
        path: path.to_string(),
        backends,
    });
    AppsView { apps: apps.collect() }
}

/// Whether port 443 serves an application that claims port 80.
fn is_copied(pools: &Pools, app: &AppName, listen: Port, domains: &[DomainPattern]) -> bool {
    let is_for = |route: &Route| route.domain.as_ref().map_or(domains.is_empty(), |domain| domains.contains(domain));
    let mut copies = pools.routes.iter().filter(|route| route.https == AutoHttps::Copy);
    listen.get() == 80 && copies.any(|route| route.pool.app == *app && is_for(route))
}

/// The sources of the entries of `/v1/apps`.
struct Context<'a> {
    roster: &'a Roster,
    pools: Option<&'a Pools>,
    local: Option<&'a Vec<LocalAppReport>>,
    join: &'a JoinReport,
    refused: HashMap<(NodeId, &'a AppName), &'a str>,
    unreachable: Vec<Unreachable>,
    /// The backends of all pools.
    served: HashMap<(NodeId, &'a AppName, SocketAddr), Service>,
    /// Whether this node forwards requests, and so counts them.
    is_counting: bool,
}

impl Context<'_> {
    /// Describes one backend. Returns `None` if its node is down and it gets no requests: its routes stay, but the
    /// backend is not shown.
    fn backend(&self, member: &Member, app: &App, state: AppState) -> Option<BackendView> {
        let address = SocketAddr::new(member.address.ip(), app.port.get());
        let service = self.served.get(&(member.id, &app.name, address)).copied();
        if HealthReason::of(member).health() == BackendHealth::Down && service.is_none() {
            return None;
        }
        let endpoint = self.pools.and_then(|pools| pools.endpoints.get(&(app.name.clone(), address)));
        // A newer run of the node can have the same address. The condition is then that of the newer run.
        let condition = endpoint.filter(|endpoint| endpoint.node == member.id).map(|endpoint| endpoint.condition);
        let own = self.local.filter(|_| member.id == self.roster.me);
        let is_own = |report: &&LocalAppReport| (&report.app.name, report.app.port) == (&app.name, app.port);
        let own = own.and_then(|reports| reports.iter().find(is_own));
        let load = |read: fn(&Load) -> u64| endpoint.map_or(0, |endpoint| read(&endpoint.load));
        let (state, reason) = match (self.refused.get(&(member.id, &app.name)), state) {
            (Some(reason), _) => (state.as_str(), Some(format!("not all of it is served here: {reason}").into())),
            (None, AppState::Ready) if member.id == self.roster.me && self.pools.is_none() => {
                ("ready", self.balancer_reason(app))
            }
            (None, AppState::Ready) => {
                let is_it = |one: &&Unreachable| one.node == member.id && one.app == app.name;
                let reason = condition.map_or_else(|| HealthReason::of(member), |condition| condition.reason);
                // nginx gives a new backend its full share at once.
                let service = service.map(|one| Service { is_new: one.is_new && self.is_counting, ..one });
                ready(reason, self.unreachable.iter().find(is_it), service)
            }
            (None, AppState::Starting) if member.id == self.roster.me => {
                ("starting", own.and_then(|report| report.reason.as_deref()).map(Into::into))
            }
            (None, AppState::Starting) => ("starting", Some(FAILS_CHECK.into())),
            (None, AppState::Draining) => {
                ("draining", Some("it gets no new requests, and finishes those that are open".into()))
            }
        };
        Some(BackendView {
            node: member_name(member),
            address: address.to_string(),
            state: state.to_owned(),
            reason: reason.map(Cow::into_owned),
            since: condition.map_or_else(|| own?.since, |condition| time_of(condition.since)),
            weight: app.weight.get(),
            priority: 0,
            policy: app.policy.map(|policy| policy.as_str().to_owned()),
            active: u32::try_from(load(|load| load.active.load(Ordering::Relaxed).into())).unwrap_or(u32::MAX),
            requests: load(|load| load.requests.load(Ordering::Relaxed)),
            failures: load(|load| load.failures.load(Ordering::Relaxed)),
            recent_failures: self.is_counting.then(|| load(|load| load.recent_failures(Instant::now()))),
        })
    }

    /// Returns the first problem of a balancer with an application of this node.
    fn balancer_reason(&self, app: &App) -> Option<Cow<'_, str>> {
        let (balancer, problem) =
            self.join.offer_problems().find(|(_, problem)| problem.app().is_none_or(|name| *name == app.name))?;
        Some(format!("balancer {balancer} {problem}").into())
    }
}

fn time_of(instant: Instant) -> Option<Time> {
    Some(SystemTime::now().checked_sub(instant.elapsed())?.into())
}

fn reasons(refused: &[Refused]) -> HashMap<(NodeId, &AppName), &str> {
    refused.iter().map(|refused| ((refused.node, &refused.app), refused.reason.as_str())).collect()
}

/// Returns the certificates in files, then those that this balancer gets by itself.
pub(super) fn certificates(sources: &Sources) -> Option<Vec<CertificateReport>> {
    let mut all = sources.certificates.as_ref()?.get().to_vec();
    all.extend(sources.https.iter().flat_map(|https| https.get().to_vec()));
    Some(all)
}

fn node(sources: &Sources, roster: &Roster) -> NodeView {
    let me = roster.members.iter().find(|member| member.id == roster.me);
    NodeView {
        name: sources.node.name.to_string(),
        id: roster.me.to_string(),
        role: sources.node.role.as_str().to_owned(),
        address: me.map(|me| me.address.to_string()),
    }
}

fn member_counts(roster: &Roster) -> MemberCountsView {
    let mut counts = MemberCountsView::default();
    for member in &roster.members {
        match member.state {
            MemberState::Down => counts.down += 1,
            MemberState::Left => counts.left += 1,
            MemberState::Alive | MemberState::Suspect => match member.role {
                Some(Role::Balancer) => counts.balancers += 1,
                Some(Role::Backend) => counts.backends += 1,
                None => counts.unknown += 1,
            },
        }
        counts.suspect += usize::from(member.state == MemberState::Suspect);
        counts.silent += usize::from(member.state != MemberState::Left && member.reach == Reach::Silent);
    }
    counts
}

/// Describes this node's cluster keys, and which active members use each of them.
pub(super) fn keys(sources: &Sources) -> Vec<KeyView> {
    let (roster, report) = (sources.roster.get(), sources.keys.get());
    let mut views: Vec<KeyView> =
        report.own.iter().map(|id| KeyView { id: id.to_string(), ..KeyView::default() }).collect();
    for member in roster.members.iter().filter(|member| member.id != roster.me && member.state.is_active()) {
        let keys = report.members.get(&member.id);
        for (view, id) in views.iter_mut().zip(&report.own) {
            let Some(keys) = keys else {
                view.unheard.push(member_name(member));
                continue;
            };
            let opens_another = || report.own.iter().any(|other| other != id && keys.opens.contains(other));
            let opens = keys.opens.contains(id);
            if keys.sealed_with == *id || opens && !opens_another() {
                view.used_by.push(member_name(member));
            }
            if !opens {
                view.missing_at.push(member_name(member));
            }
        }
    }
    let certificates = sources.https.iter().flat_map(|reports| reports.get().to_vec());
    let certificates = certificates.filter(|report| report.needs_old_key).count();
    views.iter_mut().skip(1).for_each(|view| view.certificates = certificates);
    views
}

fn key_of(member: &Member, roster: &Roster, report: &KeyReport) -> Option<String> {
    let own = report.own.first().filter(|_| member.id == roster.me);
    let keys = report.members.get(&member.id).filter(|_| !report.own.is_empty());
    own.or_else(|| keys.map(|keys| &keys.sealed_with)).map(ToString::to_string)
}

fn refused(roster: &Roster, pools: &Pools) -> Vec<RefusedView> {
    let listed = pools.listed.iter().flat_map(|app| &app.backends).map(|backend| &backend.member);
    let all = roster.members.iter().chain(listed);
    let names: HashMap<NodeId, &Member> = all.map(|member| (member.id, member)).collect();
    let view = |refused: &Refused| RefusedView {
        node: names.get(&refused.node).map_or_else(|| refused.node.to_string(), |member| member_name(member)),
        app: refused.app.to_string(),
        reason: refused.reason.clone(),
        remedy: refused.remedy.to_owned(),
    };
    pools.refused.iter().take(REFUSED_MAX).map(view).collect()
}

/// Returns the routes whose pool matches, each application and port once.
fn routes(pools: &Pools, matches: impl Fn(&Pool) -> bool) -> Vec<EmptyRouteView> {
    let found = pools.routes.iter().filter(|route| route.https != AutoHttps::Copy && matches(&route.pool));
    let names: BTreeSet<_> =
        found.map(|route| EmptyRouteView { app: route.pool.app.to_string(), listen: route.listen.get() }).collect();
    names.into_iter().collect()
}

fn local_app(report: &LocalAppReport) -> LocalAppView {
    LocalAppView {
        name: report.app.name.to_string(),
        port: report.app.port.get(),
        state: report.state.as_str().to_owned(),
        reason: report.reason.clone(),
    }
}

fn member(member: &Member) -> MemberView {
    MemberView {
        id: member.id.to_string(),
        name: member.name.as_ref().map(ToString::to_string),
        role: member.role.map(|role| role.as_str().to_owned()),
        address: member.address.to_string(),
        state: member.state.as_str().to_owned(),
        reach: member.reach.as_str().to_owned(),
        since: member.since.into(),
        key: None,
        apps: member.offer.iter().flat_map(|offer| &offer.apps).map(|(app, _)| app.name.to_string()).collect(),
    }
}

fn member_name(member: &Member) -> String {
    member.name.as_ref().map_or_else(|| member.id.to_string(), ToString::to_string)
}

/// Returns a sentence for each problem in a status.
fn problems(status: &StatusView) -> Vec<String> {
    let mut all = Vec::new();
    if status.state == Lifecycle::Draining.as_str() {
        all.push("this node is stopping: it finishes open requests, and gets no new ones".to_owned());
    }
    all.extend(status.notice.clone());
    all.extend(config_files::file_problem(&status.config));
    all.extend(status.config.upgrade_error.clone());
    // A balancer that only has lists or applications of its own machine needs no other node.
    let has_lists = status.lists.iter().any(|list| list.app.is_some());
    let has_apps = status.node.role == Role::Balancer.as_str() && status.local_apps.iter().flatten().next().is_some();
    if status.uptime_seconds >= JOIN_SECONDS && (!(has_lists || has_apps) || !status.seeds.is_empty()) {
        all.extend(problem_of_being_alone(status));
    }
    add(&mut all, "seed stores", status.seeds.iter().filter_map(store_problem));
    add(&mut all, "lists", status.lists.iter().filter_map(list_problem));
    add(&mut all, "ports", status.listeners.iter().flatten().filter_map(listener_problem));
    all.extend(status.generate.iter().filter_map(generate_problem));
    all.extend(status.generate.iter().flat_map(|generate| generate.warnings.iter().cloned()));
    // Several certificates may have the same problem.
    let certificates: BTreeSet<_> =
        status.certificates.iter().flatten().filter_map(|certificate| certificate.problem.clone()).collect();
    add(&mut all, "certificates", certificates.into_iter());
    let refused = status.refused.iter().map(|refused| {
        let RefusedView { node, app, reason, remedy } = refused;
        format!("application {app} of {node} is not served in full: {reason}: {remedy}")
    });
    add(&mut all, "refused offers", refused);
    let empty = status.empty_routes.iter();
    let empty = empty.map(|route| format!("application {} on port {} has no ready backend", route.app, route.listen));
    add(&mut all, "applications without a backend", empty);
    let last = status.last_resort_routes.iter().map(|route| {
        format!(
            "application {} on port {} has no backend that answers this balancer: those that are left are asked as a \
             last resort",
            route.app, route.listen
        )
    });
    add(&mut all, "applications on their last resort", last);
    add(&mut all, "applications", status.local_apps.iter().flatten().filter_map(local_app_problem));
    // Otherwise, the notice or the end of this node is the reason.
    let is_by_hand = status.notice.is_none() && status.state == Lifecycle::Ready.as_str();
    let is_drained = |app: &LocalAppView| app.state == "draining" && is_by_hand;
    let drained = status.local_apps.iter().flatten().filter(|app| is_drained(app));
    let drained = drained.map(|app| format!("application {} is drained: `scrimp undrain` offers it again", app.name));
    add(&mut all, "drained applications", drained);
    all
}

fn list_problem(list: &ListReport) -> Option<String> {
    list.problem.as_ref().map(|problem| format!("{}: {}: {problem}", list.subject(), list.place))
}

/// Returns a problem for each application that clients cannot reach over HTTPS for want of a certificate.
fn without_certificate(pools: &Pools, certificates: &[CertificateReport]) -> BTreeSet<String> {
    let has_files = certificates.iter().any(|one| !one.file.is_empty());
    let uses_tls = |port: u16| port == 443 || port != 80 && has_files;
    let is_covered = |domain: &DomainPattern| {
        let domain = domain.to_string();
        // nginx may read a file that this process cannot read, so its names are unknown.
        let is_unknown = |one: &CertificateReport| one.expires.is_none() && !one.file.is_empty();
        let covers =
            |one: &CertificateReport| one.waits.is_none() && one.names.iter().any(|name| covers(name, &domain));
        certificates.iter().any(|one| is_unknown(one) || covers(one))
    };
    // The report of such a name has its own problem. A wildcard waits for a step by hand, which only HTTPS needs.
    let waits = |domain: &DomainPattern| {
        let (is_wildcard, domain) = (matches!(domain, DomainPattern::Wildcard(_)), domain.to_string());
        let is_known = |one: &CertificateReport| !is_wildcard || one.problem.is_some();
        certificates.iter().any(|one| one.waits.is_some() && is_known(one) && one.names.contains(&domain))
    };
    let is_claimed = |route: &&Route| route.transport == Transport::Http && route.https != AutoHttps::Copy;
    let routes = pools.routes.iter().filter(is_claimed).filter(|route| uses_tls(route.listen.get()));
    let problem = |route: &Route| {
        let (app, listen) = (&route.pool.app, route.listen);
        match &route.domain {
            Some(domain) if waits(domain) => None,
            _ if certificates.is_empty() => Some(format!(
                "application {app} cannot be reached on port {listen}, which is for HTTPS, because this balancer has no \
                 certificate: add [[lb.certificate]] with chain and key, then scrimp reload, or offer it with listen=80"
            )),
            Some(domain) if !is_covered(domain) => Some(format!(
                "no certificate covers {domain} (application {app} on port {listen}), so browsers refuse it: add \
                 [[lb.certificate]] for it, then scrimp reload"
            )),
            _ => None,
        }
    };
    routes.filter_map(problem).collect()
}

/// Returns a problem for each name that several nodes have, as cloned hosts often do. Seed stores and people tell nodes
/// apart by name. A balancer and a backend may share the name of their machine: seed stores keep them apart.
fn duplicate_names(roster: &Roster) -> Vec<String> {
    let mut nodes: BTreeMap<(&NodeName, Option<Role>), Vec<String>> = BTreeMap::new();
    for member in roster.members.iter().filter(|member| member.state.is_active()) {
        if let Some(name) = &member.name {
            nodes.entry((name, member.role)).or_default().push(member.address.to_string());
        }
    }
    let duplicates = nodes.into_iter().filter(|(_, addresses)| addresses.len() > 1);
    let sentence = |((name, _), addresses): ((&NodeName, Option<Role>), Vec<String>)| {
        let count = addresses.len();
        let shown: Vec<String> = addresses.into_iter().take(5).collect();
        format!(
            "{count} nodes are named {name} ({}): give each a name of its own (node.name or --name), or they take \
             each other's place in a seed store",
            shown.join(", ")
        )
    };
    duplicates.map(sentence).collect()
}

/// Adds at most [`PROBLEMS_OF_A_KIND_MAX`] problems of one kind, and the number of further ones.
fn add(all: &mut Vec<String>, kind: &str, sentences: impl Iterator<Item = String>) {
    let mut sentences = sentences;
    all.extend(sentences.by_ref().take(PROBLEMS_OF_A_KIND_MAX));
    let more = sentences.count();
    if more > 0 {
        all.push(format!("and {more} more {kind} like these"));
    }
}

fn problem_of_being_alone(status: &StatusView) -> Option<String> {
    let is_backend = status.node.role == Role::Backend.as_str();
    if !status.alone.alone {
        let lacks_balancer = is_backend && status.members.balancers == 0 && status.members.unknown == 0;
        return lacks_balancer.then(|| "no balancer is in the cluster: this backend gets no requests".to_owned());
    }
    let role = if is_backend { Role::Backend } else { Role::Balancer };
    Some(why_alone(role, &status.alone, &status.seeds))
}

fn store_problem(store: &StoreReport) -> Option<String> {
    let error = store.error.as_ref()?;
    let last = store.last_ok.map_or_else(|| "it has never answered".to_owned(), |last| format!("last answer {last}"));
    Some(format!("seed store {} fails: {error} ({last})", store.url))
}

fn listener_problem(listener: &ListenReport) -> Option<String> {
    // The certificates say that another program has an optional port.
    let error = listener.error.as_ref().filter(|_| !listener.optional)?;
    Some(format!("port {} ({}) is not open everywhere: {error}", listener.port, listener.transport))
}

fn generate_problem(generate: &GenerateReport) -> Option<String> {
    let error = generate.error.as_deref().unwrap_or("it is not written yet");
    (!generate.ok).then(|| format!("the newest state is not in use in {}: {error}", generate.target))
}

fn local_app_problem(app: &LocalAppView) -> Option<String> {
    // Without a reason, its health was not checked yet.
    let reason = app.reason.as_deref().filter(|_| app.state == "starting")?;
    Some(format!("application {} is not ready: {reason}", app.name))
}

#[cfg(test)]
mod tests {
    use scrimp_report::ContactReport;

    use super::*;

    fn healthy(role: &str) -> StatusView {
        StatusView {
            node: NodeView { name: "n".into(), id: "0".into(), role: role.into(), address: None },
            cluster: "default".into(),
            version: "0".into(),
            uptime_seconds: JOIN_SECONDS,
            state: "ready".into(),
            alone: JoinReport::default(),
            members: MemberCountsView { balancers: 1, backends: 1, ..MemberCountsView::default() },
            keys: Vec::new(),
            seeds: vec![StoreReport { url: "file:///s".into(), ok: true, seeds: 1, ..StoreReport::default() }],
            config: ConfigReport::default(),
            lists: Vec::new(),
            listeners: None,
            certificates: None,
            generate: None,
            refused: Vec::new(),
            routes: None,
            empty_routes: Vec::new(),
            last_resort_routes: Vec::new(),
            local_apps: None,
            notice: None,
            program: None,
            problems: Vec::new(),
        }
    }

    fn only_problem(status: &StatusView) -> String {
        let all = problems(status);
        assert_eq!(all.len(), 1, "{all:?}");
        all.concat()
    }

    #[test]
    fn healthy_node_has_no_problems() {
        assert_eq!(problems(&healthy("backend")), Vec::<String>::new());
        assert_eq!(problems(&healthy("balancer")), Vec::<String>::new());
    }

    #[test]
    fn status_explains_why_a_node_is_alone() {
        let mut status = healthy("backend");
        status.members.balancers = 0;
        assert!(only_problem(&status).contains("no balancer"));
        status.alone.alone = true;
        status.uptime_seconds = 1;
        assert_eq!(problems(&status), Vec::<String>::new(), "it has just begun to look for others");
        status.uptime_seconds = JOIN_SECONDS;
        assert!(only_problem(&status).contains("name no other node"));
        status.seeds[0].ok = false;
        assert!(only_problem(&status).contains("no seed store works"));
        status.seeds.clear();
        assert!(only_problem(&status).contains("--seed"));
        let outcome = "answers with another cluster key".to_owned();
        status.alone.contacts = vec![ContactReport { address: "10.0.0.1:7377".parse().unwrap(), outcome }];
        assert!(only_problem(&status).contains("10.0.0.1:7377: answers with another cluster key"));
    }

    #[test]
    fn each_failure_has_its_own_sentence() {
        let mut status = healthy("balancer");
        status.seeds[0].error = Some("503".into());
        assert!(only_problem(&status).contains("seed store file:///s fails: 503"));

        let mut status = healthy("balancer");
        let error = Some("taken by nginx".into());
        status.listeners = Some(vec![ListenReport {
            port: 80.try_into().unwrap(),
            transport: "http".into(),
            addresses: Vec::new(),
            error: error.clone(),
            optional: false,
        }]);
        assert!(only_problem(&status).contains("port 80 (http)"));

        let mut status = healthy("balancer");
        status.generate =
            Some(GenerateReport { target: "/etc/x".into(), ok: false, last_ok: None, error, warnings: Vec::new() });
        assert!(only_problem(&status).contains("not in use in /etc/x"));

        let mut status = healthy("balancer");
        status.empty_routes = vec![EmptyRouteView { app: "web".into(), listen: 80 }];
        assert!(only_problem(&status).contains("application web on port 80 has no ready backend"));

        let mut status = healthy("balancer");
        status.last_resort_routes = vec![EmptyRouteView { app: "web".into(), listen: 80 }];
        assert!(only_problem(&status).contains("application web on port 80 has no backend that answers"));

        let mut status = healthy("backend");
        let reason = Some("connection refused".into());
        status.local_apps = Some(vec![LocalAppView { name: "a".into(), port: 1, state: "starting".into(), reason }]);
        assert!(only_problem(&status).contains("application a is not ready: connection refused"));
    }

    #[test]
    fn list_of_similar_problems_is_limited() {
        let mut status = healthy("balancer");
        let refused =
            |i| RefusedView { node: "n".into(), app: format!("a{i}"), reason: "no".into(), remedy: "ask".into() };
        status.refused = (0..500).map(refused).collect();
        let all = problems(&status);
        assert_eq!(all.len(), PROBLEMS_OF_A_KIND_MAX + 1);
        assert!(all.last().unwrap().contains("490 more"), "{all:?}");
    }
}
