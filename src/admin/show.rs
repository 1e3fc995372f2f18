//! Creates the answers of the admin API from the published state of all parts of the node ([`Sources`]).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Instant, SystemTime};

use scrimp_model::app::{App, AppState, Clients, Protocol, Transport};
use scrimp_model::backend::{BackendHealth, HealthReason, Load};
use scrimp_model::invitation::Rights;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::{AppName, DomainPattern, NodeName, PathPrefix};
use scrimp_model::outlier::Severity;
use scrimp_model::pass::Origin;
use scrimp_model::pool::{AutoHttps, Path, Pool, Pools, Refused, Route, Unreachable};
use scrimp_model::tunnel::{INTERNAL_LISTEN, LocalAddress};
use scrimp_report::{
    AppCounters, Availability, CertificateReport, ConfigReport, GenerateReport, JoinReport, KeyReport, LocalAppReport,
    UseReport,
};
use scrimp_sys::time::Time;
use scrimp_sys::watch::Watched;

use super::seeds::seed_stores;
use super::service::{Service, ready, served};
use super::view::{
    AppView, AppsView, BackendView, CacheView, EmptyRouteView, HistoryView, KeyView, LocalAppView, MemberCountsView,
    MemberView, MembersView, MemoryView, NodeView, OverviewView, PathCountsView, ReadinessView, RefusedView,
    StatusView, WorkerNodeView, WorkerView,
};
use super::{Lifecycle, Sources, outliers, problems, readiness};

/// Why an application of another machine is not ready.
const FAILS_CHECK: &str = "its application fails its health check: `scrimp status` on its machine says why";
/// Why an application on a private network uses the tunnel.
const BLOCKED: &str = "this balancer cannot connect to its port, so requests use the tunnel";
/// Why an offer of a database is not used.
const ONE_MACHINE: &str = "a database has one machine, and the balancers have not chosen this one";
/// Maximum number of refused offers in a status.
const REFUSED_MAX: usize = 1000;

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
    let (problems, programs) = (problems::summary(sources, now), programs(sources));
    let drained = pools.iter().flat_map(|pools| routes(pools, Pool::is_in_maintenance));
    StatusView {
        node: node(sources, &roster),
        cluster: roster.cluster.to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_seconds: now.duration_since(sources.node.started).unwrap_or_default().as_secs(),
        state: sources.lifecycle.get().as_str().to_owned(),
        join: JoinReport::clone(&join),
        members: member_counts(&roster),
        balancers: readiness::balancers(sources),
        failover: sources.failover.as_ref().map_or_else(Vec::new, |reports| reports.get().to_vec()),
        keys: keys(sources),
        seeds: seed_stores(&sources.seeds.get(), &join, &roster),
        lists: sources.lists.as_ref().map_or_else(Vec::new, |lists| lists.get().to_vec()),
        config: ConfigReport::clone(&sources.files.get()),
        listeners: sources.listeners.as_ref().map(|ports| ports.get().to_vec()),
        memory: sources.proxy_counters.as_ref().map(|counters| MemoryView {
            used_bytes: counters.memory_used.get(),
            limit_bytes: counters.memory_limit.get(),
        }),
        certificates: certificates(sources),
        generate: sources.generate.as_ref().map(|report| GenerateReport::clone(&report.get())),
        refused: pools.as_ref().map_or_else(Vec::new, |pools| refused(&roster, pools)),
        routes: pools.as_ref().map(|pools| pools.routes.len()),
        traffic: pools.as_deref().map(path_counts),
        empty_routes: pools.as_deref().map_or_else(Vec::new, empty_routes),
        maintenance: Vec::from_iter(drained.map(|route| route.app).collect::<BTreeSet<_>>()),
        last_resort_routes: pools.as_ref().map_or_else(Vec::new, |pools| routes(pools, |pool| pool.is_last_resort)),
        all_backends_fail: pools.as_ref().is_some_and(|pools| pools.all_backends_fail()),
        local_apps: sources.local_apps.as_ref().map(|apps| apps.get().iter().map(local_app).collect()),
        notice: notices.text.clone(),
        program: programs.first().filter(|_| programs.len() == 1).cloned(),
        programs,
        old_launcher: sources.programs.as_ref().and_then(|all| all.get().old_launcher),
        problems: problems.sentences,
        problem_count: problems.counts.values().sum(),
        problem_details: problems.details,
    }
}

pub(super) fn programs(sources: &Sources) -> Vec<scrimp_report::ProgramReport> {
    sources.programs.iter().flat_map(|all| all.get().programs).map(|program| program.get()).collect()
}

/// Creates the answer to `GET /v1/overview`.
pub(super) fn overview(sources: &Sources, history: HistoryView, now: SystemTime) -> OverviewView {
    let StatusView {
        node,
        cluster,
        version,
        uptime_seconds,
        problems,
        problem_count,
        problem_details,
        certificates,
        failover,
        programs,
        maintenance,
        ..
    } = status(sources, now);
    let roster = sources.roster.get();
    let active = roster.members.iter().filter(|member| member.state.is_active());
    OverviewView {
        node,
        cluster,
        version,
        now: now.into(),
        uptime_seconds,
        problems,
        problem_count,
        problem_details,
        certificates: certificates.unwrap_or_default(),
        failover,
        programs,
        maintenance,
        errors: sources.proxy_counters.as_ref().map(|counters| counters.failed_requests.list()).unwrap_or_default(),
        saved: sources.proxy_counters.as_ref().map(|counters| counters.saved_requests.list()).unwrap_or_default(),
        slow: sources.proxy_counters.as_ref().map(|counters| counters.slow_requests.list()).unwrap_or_default(),
        apps: apps(sources).apps,
        workers: workers(&roster),
        members: members(sources).members,
        machines: active
            .map(|one| (one.address.ip(), one.is_behind_nat.then_some(&one.name)))
            .collect::<BTreeSet<_>>()
            .len(),
        history,
        events: sources.problems.events().view(0, sources.node.started, now),
    }
}

/// Creates the answer to `GET /v1/members`.
pub(super) fn members(sources: &Sources) -> MembersView {
    let (roster, keys) = (sources.roster.get(), sources.keys.get());
    let members = roster.members.iter().map(|one| MemberView {
        key: key_of(one, &roster, &keys),
        readiness: readiness::of_member(sources, one.id),
        ..member(one)
    });
    MembersView { cluster: roster.cluster.to_string(), members: members.collect() }
}

/// Creates the answer to `GET /v1/apps`: one entry for each distinct (name, protocol, listen port, domains, path).
pub(super) fn apps(sources: &Sources) -> AppsView {
    let roster = sources.roster.get();
    let pools = sources.pools.as_ref().map(Watched::get);
    let local = sources.local_apps.as_ref().map(Watched::get);
    let refused = pools.iter().flat_map(|pools| &pools.refused);
    let databases = pools.iter().flat_map(|pools| &pools.databases);
    let waiting =
        databases.flat_map(|(app, one)| one.waiting.iter().map(move |offer| ((offer.node, app), ONE_MACHINE)));
    let served = pools.as_ref().map(|pools| served(pools)).unwrap_or_default();
    let join = sources.join.get();
    let context = Context {
        roster: &roster,
        pools: pools.as_deref(),
        local: local.as_deref(),
        join: &join,
        refused: refused.map(|one| ((one.node, &one.app), one.reason.as_str())).chain(waiting).collect(),
        unreachable: pools.as_ref().map(|pools| pools.unreachable()).unwrap_or_default(),
        served,
        vanished: roster.vanished().iter().map(|member| member.id).collect(),
        is_counting: sources.proxy_counters.is_some(),
    };
    // The known routes whose machines are not in the roster.
    let is_unheard = |node: &NodeName| {
        roster.members.iter().all(|member| {
            member.name.as_ref() != Some(node) || member.offer.is_none() && member.state != MemberState::Left
        })
    };
    let orphans = pools.iter().flat_map(|pools| &pools.routes).filter(|route| route.ends_at.is_some());
    let orphans = orphans.filter(|route| route.https != AutoHttps::Copy && route.nodes.iter().any(is_unheard));
    let orphans =
        Vec::from_iter(orphans.map(|route| (route, Vec::from_iter(route.domain.clone()), vec![route.path.clone()])));
    let mut entries: BTreeMap<_, (Vec<BackendView>, Vec<Clients>)> = BTreeMap::new();
    let listed = pools.iter().flat_map(|pools| pools.listed.iter()).flat_map(|app| &app.backends);
    let listed = listed.map(|backend| (&backend.member, backend.priority));
    let members = roster.members.iter().filter(|member| member.state != MemberState::Left).map(|member| (member, 0));
    let backend = roster.this_node().filter(|me| me.role == Some(Role::Backend));
    let own_apps = backend.into_iter().flat_map(|me| &me.offer).flat_map(|offer| &offer.apps).map(|(app, _)| app);
    for (member, priority) in members.chain(listed) {
        for (app, state) in member.offer.iter().flat_map(|offer| &offer.apps) {
            // A backend knows the domains and settings only of its own applications.
            let is_same = |own: &&App| (&own.name, own.listen, own.protocol) == (&app.name, app.listen, app.protocol);
            let known = own_apps.clone().filter(|_| member.id != roster.me).find(is_same).unwrap_or(app);
            let key = (&app.name, app.listen, app.protocol, &known.domains, &known.paths);
            let priority = app.settings.priority.saturating_add(priority);
            let view = context.backend(member, app, *state).map(|view| BackendView { priority, ..view });
            let (backends, lists) = entries.entry(key).or_default();
            backends.extend(view);
            lists.extend((!app.is_internal()).then(|| known.clients()));
        }
    }
    for (route, domains, paths) in &orphans {
        let protocol = match route.transport {
            Transport::Http => Protocol::Http,
            Transport::Tcp => Protocol::Tcp,
            Transport::Udp => Protocol::Udp,
        };
        let machine = |node: &NodeName| BackendView {
            node: node.to_string(),
            state: "down".to_owned(),
            reason: Some(format!("this balancer has not heard from it: `scrimp remove --force {node}` ends the route")),
            ..BackendView::default()
        };
        let (backends, _) = entries.entry((&route.pool.app, route.listen, protocol, domains, paths)).or_default();
        backends.extend(route.nodes.iter().map(machine));
    }
    let cached = sources.proxy_counters.as_ref().map(|counters| counters.cache.each_ref().map(AppCounters::get));
    let cache = |app: &AppName| {
        let [hit, stale, miss, bypass] =
            cached.as_ref()?.each_ref().map(|counts| counts.get(app).copied().unwrap_or(0));
        Some(CacheView { hit, stale, miss, bypass }).filter(|view| *view != CacheView::default())
    };
    let apps = entries.into_iter().map(|((name, listen, protocol, domains, paths), (backends, lists))| AppView {
        name: name.to_string(),
        protocol: protocol.to_string(),
        listen: if listen == INTERNAL_LISTEN { 0 } else { listen.get() },
        internal: listen == INTERNAL_LISTEN,
        used_by: sources.uses.as_ref().filter(|_| listen == INTERNAL_LISTEN).map(|uses| users_of(name, &uses.get())),
        https: listen.get() == 80
            && routes_of(pools.as_deref(), name, domains, paths).any(|route| route.https == AutoHttps::Copy),
        maintenance: listen != INTERNAL_LISTEN
            && routes_of(pools.as_deref(), name, domains, paths).any(|route| route.pool.is_in_maintenance()),
        cache: cache(name),
        turned_away: routes_of(pools.as_deref(), name, domains, paths)
            .find_map(|route| Some(route.pool.limited_app(&[])?.recently_turned_away(Instant::now())))
            .filter(|count| *count > 0),
        domains: domains.iter().map(ToString::to_string).collect(),
        domains_hidden: backend.is_some()
            && listen != INTERNAL_LISTEN
            && domains.is_empty()
            && !own_apps.clone().any(|own| (&own.name, own.listen, own.protocol) == (name, listen, protocol)),
        path: paths.first().map_or_else(String::new, ToString::to_string),
        more_paths: paths.iter().skip(1).map(ToString::to_string).collect(),
        clients: Clients::merge(lists.iter()),
        backends,
    });
    AppsView { apps: apps.collect(), workers: workers(&roster) }
}

fn workers(roster: &Roster) -> Vec<WorkerView> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for one in roster.workers() {
        all.entry(one.worker.name.to_string()).or_default().push(WorkerNodeView {
            node: one.node.to_string(),
            state: one.state.as_str().to_owned(),
            release: one.worker.release.as_ref().map(ToString::to_string),
        });
    }
    all.into_iter().map(|(name, nodes)| WorkerView { name, nodes }).collect()
}

/// Returns the names of the nodes that use an internal application.
fn users_of(app: &AppName, uses: &[UseReport]) -> Vec<String> {
    let allowed = uses.iter().filter(|one| one.app == *app && one.state != Availability::NotAllowed);
    allowed.map(|one| one.node.to_string()).collect()
}

/// Returns the routes of the application with these domains and paths.
fn routes_of<'a>(
    pools: Option<&'a Pools>,
    app: &'a AppName,
    domains: &'a [DomainPattern],
    paths: &'a [PathPrefix],
) -> impl Iterator<Item = &'a Route> {
    let is_for = |route: &Route| route.domain.as_ref().map_or(domains.is_empty(), |domain| domains.contains(domain));
    let has_path = |route: &&Route| paths.iter().any(|path| path.trimmed() == route.path);
    let routes = pools.into_iter().flat_map(|pools| &pools.routes).filter(has_path);
    routes.filter(move |route| route.pool.app == *app && is_for(route))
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
    /// The members that are down and have not returned.
    vanished: HashSet<NodeId>,
    /// Whether this node forwards requests, and so counts them.
    is_counting: bool,
}

impl Context<'_> {
    /// Describes one backend. Returns `None` if it gets no requests and another run of its node has replaced it.
    fn backend(&self, member: &Member, app: &App, state: AppState) -> Option<BackendView> {
        let offered = SocketAddr::new(member.address.ip(), app.port.get());
        let address = self.pools.map_or(offered, |pools| pools.address_of(member, app));
        let service = self.served.get(&(member.id, &app.name, address)).copied();
        let is_down = HealthReason::of(member).health() == BackendHealth::Down && service.is_none();
        if is_down && !self.vanished.contains(&member.id) {
            return None;
        }
        let endpoint = self.pools.and_then(|pools| pools.endpoints.get(&(app.name.clone(), address)));
        // A newer run of the node can have the same address. The condition is then that of the newer run.
        let condition = endpoint.filter(|endpoint| endpoint.node == member.id).map(|endpoint| endpoint.condition);
        let own = self.local.filter(|_| member.id == self.roster.me);
        let is_own = |report: &&LocalAppReport| (&report.app.name, report.app.port) == (&app.name, app.port);
        let own = own.and_then(|reports| reports.iter().find(is_own));
        let own_reason = own.and_then(|report| Some(Cow::Owned(report.reason.as_ref()?.to_string())));
        let load = |read: fn(&Load) -> u64| endpoint.map_or(0, |endpoint| read(&endpoint.load));
        let outlier = self.pools.and_then(|pools| pools.findings.outliers.get(&(app.name.clone(), address)));
        let is_ejected = service.is_some_and(|service| service.is_ejected);
        let (state, reason) = match (self.refused.get(&(member.id, &app.name)), state) {
            _ if is_down => ("down", HealthReason::NodeDown.explanation().map(Into::into)),
            (Some(reason), AppState::Ready | AppState::Busy) if service.is_none() => {
                ("refused", Some(format!("it is not served here: {reason}").into()))
            }
            (Some(reason), _) => (state.as_str(), Some(format!("not all of it is served here: {reason}").into())),
            (None, AppState::Ready) if member.id == self.roster.me && self.pools.is_none() => {
                ("ready", self.balancer_reason(app))
            }
            (None, AppState::Busy) if condition.is_none() => {
                ("busy", own_reason.or_else(|| HealthReason::CheckTimesOut.explanation().map(Into::into)))
            }
            (None, AppState::Ready | AppState::Busy) => {
                let is_it = |one: &&Unreachable| one.node == member.id && one.app == app.name;
                let reason = condition.map_or_else(|| HealthReason::of(member), |condition| condition.reason);
                // nginx gives a new backend its full share at once.
                let service = service.map(|one| Service { is_new: one.is_new && self.is_counting, ..one });
                ready(reason, self.unreachable.iter().find(is_it), service)
            }
            (None, AppState::Starting) if member.id == self.roster.me => ("starting", own_reason),
            (None, AppState::Starting) => ("starting", Some(FAILS_CHECK.into())),
            (None, AppState::Finishing) => {
                ("draining", Some("it finishes open requests, and gets new ones only if no other can".into()))
            }
            (None, AppState::Draining) if app.settings.stays_drained => {
                ("draining", Some("it gets no new requests until `scrimp undrain`".into()))
            }
            (None, AppState::Draining | AppState::Pausing | AppState::Closing) => {
                ("draining", Some("it gets no new requests, and finishes those that are open".into()))
            }
        };
        let outlier = outlier.filter(|_| state == "ready");
        let (state, reason) = match outlier {
            Some(outlier) => outliers::state(outlier, is_ejected),
            None => (state, reason.map(Cow::into_owned)),
        };
        let is_blocked = endpoint.is_some_and(|endpoint| endpoint.path == Path::Blocked);
        let since = outlier.filter(|_| is_ejected).map(|outlier| outlier.since).or_else(|| Some(condition?.since));
        let has_responses = self.is_counting && app.protocol.transport() == Transport::Http && !app.is_internal();
        let is_counting = self.is_counting || self.pools.is_some() && app.is_internal();
        Some(BackendView {
            node: member_name(member),
            address: endpoint.map_or(offered, |endpoint| endpoint.shown_address(address)).to_string(),
            via: endpoint.map(|endpoint| if endpoint.tunnel.is_some() { "tunnel" } else { "direct" }.to_owned()),
            state: state.to_owned(),
            is_ejected: is_ejected && outlier.is_some_and(|outlier| outlier.severity != Severity::Unproven),
            reason: reason.or_else(|| is_blocked.then(|| BLOCKED.to_owned())),
            since: since.map_or_else(|| own?.since, time_of),
            weight: app.weight.get(),
            priority: 0,
            policy: app.settings.policy.map(|policy| policy.as_str().to_owned()),
            settings: app.settings.clone(),
            active: u32::try_from(load(|load| load.active.load(Ordering::Relaxed).into())).unwrap_or(u32::MAX),
            requests: load(|load| load.requests.load(Ordering::Relaxed)),
            failures: load(|load| load.failures.load(Ordering::Relaxed)),
            recent_failures: is_counting.then(|| load(|load| load.recent_failures(Instant::now()))),
            errors: load(|load| load.errors.load(Ordering::Relaxed)),
            recent_errors: has_responses.then(|| load(|load| load.recent_errors(Instant::now()))),
        })
    }

    /// Returns the first problem of a balancer with an application of this node.
    fn balancer_reason(&self, app: &App) -> Option<Cow<'_, str>> {
        let (balancer, problem) =
            self.join.offer_problems().find(|(_, problem)| problem.app().is_none_or(|name| *name == app.name))?;
        Some(format!("balancer {balancer} {problem}").into())
    }
}

fn path_counts(pools: &Pools) -> PathCountsView {
    let present = || pools.endpoints.values().filter(|endpoint| endpoint.condition.health() != BackendHealth::Down);
    let tunnel = present().filter(|endpoint| endpoint.tunnel.is_some()).count();
    PathCountsView { tunnel, direct: present().count() - tunnel }
}

fn time_of(instant: Instant) -> Option<Time> {
    Some(SystemTime::now().checked_sub(instant.elapsed())?.into())
}

/// Returns the certificates in files, then those that this balancer gets by itself.
pub(super) fn certificates(sources: &Sources) -> Option<Vec<CertificateReport>> {
    let mut all = sources.certificates.as_ref()?.get().to_vec();
    all.extend(sources.https.iter().flat_map(|https| https.get().to_vec()));
    Some(all)
}

fn node(sources: &Sources, roster: &Roster) -> NodeView {
    NodeView {
        name: sources.node.name.to_string(),
        id: roster.me.to_string(),
        role: sources.node.role.as_str().to_owned(),
        address: roster.this_node().map(|me| me.address.to_string()),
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

/// Returns a function that names a member or a listed backend, by its id if the name is not known.
pub(super) fn node_names<'a>(roster: &'a Roster, pools: &'a Pools) -> impl Fn(NodeId) -> String {
    let listed = pools.listed.iter().flat_map(|app| &app.backends).map(|backend| &backend.member);
    let all = roster.members.iter().chain(listed);
    let names: HashMap<NodeId, &Member> = all.map(|member| (member.id, member)).collect();
    move |id| names.get(&id).map_or_else(|| id.to_string(), |member| member_name(member))
}

fn refused(roster: &Roster, pools: &Pools) -> Vec<RefusedView> {
    let name = node_names(roster, pools);
    let view = |refused: &Refused| RefusedView {
        node: name(refused.node),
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

/// Returns the routes that lack a ready backend against the user's will.
fn empty_routes(pools: &Pools) -> Vec<EmptyRouteView> {
    routes(pools, |pool| pool.backends.is_empty() && !pool.is_in_maintenance())
}

fn local_app(report: &LocalAppReport) -> LocalAppView {
    LocalAppView {
        name: report.app.name.to_string(),
        port: report.app.port.get(),
        socket: match report.location.as_ref().map(|location| &location.address) {
            Some(LocalAddress::Unix(path)) => Some(path.display().to_string()),
            _ => None,
        },
        state: report.state.as_str().to_owned(),
        stays_drained: report.app.settings.stays_drained,
        reason: report.reason.as_ref().map(ToString::to_string),
    }
}

fn member(member: &Member) -> MemberView {
    let Rights { domains, offers, uses } = member.pass.as_ref().map(|pass| pass.rights.clone()).unwrap_or_default();
    MemberView {
        id: member.id.to_string(),
        name: member.name.as_ref().map(ToString::to_string),
        role: member.role.map(|role| role.as_str().to_owned()),
        address: member.address.to_string(),
        version: member.version.as_ref().map(ToString::to_string),
        state: member.state.as_str().to_owned(),
        reach: member.reach.as_str().to_owned(),
        rtt_us: member
            .distance
            .filter(|distance| !distance.is_zero())
            .and_then(|distance| distance.as_micros().try_into().ok()),
        since: member.since.into(),
        readiness: ReadinessView::default(),
        key: None,
        has_cluster_key: member.pass.as_ref().map(|pass| pass.origin == Origin::ClusterKey),
        domains: domains.map(|domains| domains.iter().map(ToString::to_string).collect()),
        offers: offers.iter().map(ToString::to_string).collect(),
        uses: uses.iter().map(ToString::to_string).collect(),
        apps: member.offer.iter().flat_map(|offer| &offer.apps).map(|(app, _)| app.name.to_string()).collect(),
    }
}

fn member_name(member: &Member) -> String {
    member.name.as_ref().map_or_else(|| member.id.to_string(), ToString::to_string)
}
