//! Creates the responses of the admin API from the published state of all parts of the node ([`Sources`]).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Instant, SystemTime};

use scrimp_model::app::{App, AppState, Clients, Protocol, Transport};
use scrimp_model::invitation::Permissions;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::{AppName, DomainPattern, NodeName, PathPrefix, Port};
use scrimp_model::pass::Origin;
use scrimp_model::share::{KeyOwner, keep_fairly};
use scrimp_model::tunnel::{INTERNAL_LISTEN, LocalAddress};
use scrimp_pools::backend::{BackendHealth, HealthReason, Load};
use scrimp_pools::outlier::Severity;
use scrimp_pools::pool::{AutoHttps, Endpoint, Path, Pool, Pools, Refused, Route, Unreachable};
use scrimp_report::{
    AppCounters, Availability, CertificateReport, ConfigReport, GenerateReport, JoinReport, KeyReport, LocalAppReport,
    UseReport,
};
use scrimp_sys::time::Time;
use scrimp_sys::watch::Watched;

use super::absent::{AwaitedNodes, members_by_name, offers, stopped_routes, unmet_databases};
use super::seeds::seed_stores;
use super::service::{Usage, ready_state, usage_by_backend};
use super::unhealthy::{UNHEALTHY, is_locally_unhealthy, is_unhealthy};
use super::view::{
    AppView, AppsView, BackendView, CacheView, HistoryView, KeyView, LocalAppView, MemberCountsView, MemberView,
    MembersView, MemoryView, NodeView, OverviewView, PathCountsView, ReadinessView, RefusedView, RouteView,
    SettingsView, StatusView, WorkerNodeView, WorkerView,
};
use super::{Lifecycle, Sources, outliers, problems, readiness, releases};

/// The reason shown for an application on another machine that is not ready.
const FAILS_CHECK: &str = "its application fails its health check: `scrimp status` on its machine says why";

/// The reason shown for an application that uses the tunnel although it is on a private network.
const BLOCKED: &str = "this balancer cannot connect to its port, so requests use the tunnel";

/// The reason shown for a backend that offers a database but gets no connections, because another machine was chosen
/// for it.
const ONE_MACHINE: &str = "a database has one machine, and the balancers have not chosen this one";

/// Maximum number of refused offers that the status lists.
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

/// Creates the response to `GET /v1/status`.
pub(super) fn status(sources: &Sources, now: SystemTime) -> StatusView {
    let roster = sources.roster.get();
    let pools = sources.pools.as_ref().map(Watched::get);
    let join = sources.join.get();
    let notices = sources.notices.get();
    let summary = problems::summary(sources, now);
    let drained = pools.iter().flat_map(|pools| routes(pools, Pool::is_in_maintenance));
    let mixtures = pools.iter().flat_map(|pools| problems::releases::mixtures(&roster, pools));
    let depot = sources.depot.as_ref().map_or_default(|depot| depot.report.get());
    let awaited =
        pools.as_ref().map_or_default(|pools| AwaitedNodes::new(&sources.node, &roster, pools, now, Instant::now()));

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
        awaited_nodes: awaited.names(),
        unhealthy: pools.as_deref().map_or_default(unhealthy_backends),
        mixed_releases: mixtures.map(|mixture| mixture.to_string()).collect(),
        rollouts: releases::show::rollouts(&depot),
        stopped_sites: releases::show::stopped_sites(&depot),
        last_resort_routes: pools.as_ref().map_or_else(Vec::new, |pools| routes(pools, |pool| pool.is_last_resort)),
        all_backends_fail: pools.as_ref().is_some_and(|pools| pools.all_backends_fail()),
        local_apps: sources.local_apps.as_ref().map(|apps| apps.get().iter().map(local_app).collect()),
        notice: notices.text.clone(),
        programs: programs(sources),
        old_launcher: sources.programs.as_ref().and_then(|report| report.get().old_launcher),
        problems: summary.problems,
        omitted_problems: summary.omitted,
    }
}

pub(super) fn programs(sources: &Sources) -> Vec<scrimp_report::ProgramReport> {
    sources.programs.iter().flat_map(|report| report.get().programs).map(|program| program.get()).collect()
}

/// Creates the response to `GET /v1/overview`.
pub(super) fn overview(sources: &Sources, history: HistoryView, now: SystemTime) -> OverviewView {
    let StatusView {
        node,
        cluster,
        version,
        uptime_seconds,
        problems,
        omitted_problems,
        certificates,
        failover,
        programs,
        maintenance,
        awaited_nodes,
        ..
    } = status(sources, now);
    let roster = sources.roster.get();
    let AppsView { apps, workers } = apps(sources);

    OverviewView {
        node,
        cluster,
        version,
        now: now.into(),
        uptime_seconds,
        problems,
        omitted_problems,
        certificates: certificates.unwrap_or_default(),
        failover,
        programs,
        maintenance,
        awaited_nodes,
        errors: sources.proxy_counters.as_ref().map_or_default(|counters| counters.failed_requests.list()),
        saved: sources.proxy_counters.as_ref().map_or_default(|counters| counters.saved_requests.list()),
        slow: sources.proxy_counters.as_ref().map_or_default(|counters| counters.slow_requests.list()),
        rejected: sources.proxy_counters.as_ref().map_or_default(|counters| counters.rejected_requests.list()),
        apps,
        workers,
        sites: sources.depot.as_ref().map_or_default(|depot| releases::show::releases(&depot.report.get()).sites),
        members: members(sources).members,
        machines: machine_count(&roster),
        history,
        events: sources.problems.events().view(0, sources.node.started, now),
    }
}

/// Returns the number of machines with active members. Machines are identified by IP address, and behind NAT, where
/// they can share one, also by node name.
fn machine_count(roster: &Roster) -> usize {
    let active = roster.members.iter().filter(|member| member.state.is_active());
    let machines = active.map(|member| (member.address.ip(), member.is_behind_nat.then_some(&member.name)));
    machines.collect::<BTreeSet<_>>().len()
}

/// Creates the response to `GET /v1/members`.
pub(super) fn members(sources: &Sources) -> MembersView {
    let roster = sources.roster.get();
    let keys = sources.keys.get();

    let members = roster.members.iter().map(|member| MemberView {
        key: key_of(member, &roster, &keys),
        readiness: readiness::of_member(sources, member.id),
        ..member_view(member)
    });
    MembersView { cluster: roster.cluster.to_string(), members: members.collect() }
}

/// Creates the response to `GET /v1/apps`: one entry for each distinct (name, protocol, listen port, domains, path).
pub(super) fn apps(sources: &Sources) -> AppsView {
    let roster = sources.roster.get();
    let pools = sources.pools.as_ref().map(Watched::get);
    let local = sources.local_apps.as_ref().map(Watched::get);
    let join = sources.join.get();
    let uses = sources.uses.as_ref().map(Watched::get);
    let now = SystemTime::now();
    let context = Context {
        sources,
        uses: uses.as_deref().map(Vec::as_slice),
        roster: &roster,
        pools: pools.as_deref(),
        local: local.as_deref(),
        join: &join,
        refused: pools.as_deref().map_or_default(refusal_reasons),
        unreachable: pools.as_deref().map_or_default(Pools::unreachable),
        usages: pools.as_deref().map_or_default(usage_by_backend),
        vanished: roster.vanished().iter().map(|member| member.id).collect(),
        awaited: pools
            .as_ref()
            .map_or_default(|pools| AwaitedNodes::new(&sources.node, &roster, pools, now, Instant::now())),
        cache_counts: sources.proxy_counters.as_ref().map(|counters| counters.cache.each_ref().map(AppCounters::get)),
        is_counting: sources.proxy_counters.is_some(),
    };

    let mut entries = context.offered_apps();
    context.add_orphaned_routes(&mut entries);
    context.add_absent_internal_apps(&mut entries);

    let apps = entries.into_iter().map(|(key, entry)| context.app(&key, entry)).collect();
    AppsView { apps, workers: workers(&roster, pools.as_deref(), &context.awaited) }
}

/// Returns the reason for each offer that is not served in full, by node and application.
fn refusal_reasons(pools: &Pools) -> HashMap<(NodeId, &AppName), &str> {
    let mut reasons = HashMap::new();
    for refused in &pools.refused {
        reasons.insert((refused.node, &refused.app), refused.reason.as_str());
    }
    for (app, database) in &pools.databases {
        for offer in &database.waiting {
            reasons.insert((offer.node, app), ONE_MACHINE);
        }
    }
    reasons
}

fn workers(roster: &Roster, pools: Option<&Pools>, awaited: &AwaitedNodes) -> Vec<WorkerView> {
    let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for instance in roster.workers() {
        by_name.entry(instance.worker.name.to_string()).or_default().push(WorkerNodeView {
            node: instance.node.to_string(),
            state: instance.state.as_str().to_owned(),
            release: instance.worker.release.as_ref().map(ToString::to_string),
        });
    }

    // After a restart, only the pools remember the workers of a machine that is down.
    let lost = pools.into_iter().flat_map(|pools| pools.workers.recently_lost(Instant::now()));
    for (name, node) in lost.filter(|(_, node)| !awaited.contains(node)) {
        let nodes = by_name.entry(name.to_string()).or_default();
        if nodes.iter().all(|listed| listed.node != node.as_str()) {
            nodes.push(WorkerNodeView { node: node.to_string(), state: "down".to_owned(), release: None });
        }
    }

    by_name.into_iter().map(|(name, nodes)| WorkerView { name, nodes }).collect()
}

/// Returns the names of the nodes that use an internal application.
fn users_of(app: &AppName, uses: &[UseReport]) -> Vec<String> {
    let allowed = uses.iter().filter(|report| report.app == *app && report.state != Availability::NotAllowed);
    allowed.map(|report| report.node.to_string()).collect()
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

/// Identifies one entry of `/v1/apps`. The entries are sorted by these fields, in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AppKey<'a> {
    name: &'a AppName,
    listen: Port,
    protocol: Protocol,
    domains: Cow<'a, [DomainPattern]>,
    paths: &'a [PathPrefix],
}

/// The data that the offers with the same [`AppKey`] contribute to their entry of `/v1/apps`.
#[derive(Default)]
struct AppEntry {
    backends: Vec<BackendView>,
    /// The IP allowlist (`clients`) of each offer of the application.
    clients: Vec<Clients>,
}

/// The snapshots and lookup tables from which the entries of `/v1/apps` are built.
struct Context<'a> {
    sources: &'a Sources,
    roster: &'a Roster,
    pools: Option<&'a Pools>,
    local: Option<&'a Vec<LocalAppReport>>,
    join: &'a JoinReport,
    /// Which nodes use which internal applications. `None` on a backend.
    uses: Option<&'a [UseReport]>,
    refused: HashMap<(NodeId, &'a AppName), &'a str>,
    unreachable: Vec<Unreachable>,
    /// How this balancer uses each backend of its pools.
    usages: HashMap<(NodeId, &'a AppName, SocketAddr), Usage>,
    /// The members that are down and have not returned.
    vanished: HashSet<NodeId>,
    awaited: AwaitedNodes,
    /// The requests of each application, for each `CacheResult`. `None` unless this node is a proxy.
    cache_counts: Option<[BTreeMap<AppName, u64>; 4]>,
    /// Whether this node runs the built-in proxy, and so has request counters.
    is_counting: bool,
}

impl<'a> Context<'a> {
    /// Groups the offers of all members, and the backends from service discovery, into entries.
    fn offered_apps(&self) -> BTreeMap<AppKey<'a>, AppEntry> {
        let members = self.roster.members.iter().filter(|member| member.state != MemberState::Left);
        let members = members.map(|member| (member, 0));
        let listed = self.pools.into_iter().flat_map(|pools| pools.listed.iter()).flat_map(|app| &app.backends);
        let listed = listed.map(|backend| (&backend.member, backend.priority));

        let mut entries: BTreeMap<_, AppEntry> = BTreeMap::new();
        for (member, list_priority) in members.chain(listed) {
            for (app, state) in member.offer.iter().flat_map(|offer| &offer.apps) {
                let App { name, listen, protocol, .. } = app;

                // A backend does not learn the domains and settings in other backends' offers. If this node offers the
                // same application, assume its domains and paths for the other offer, so that `/v1/apps` lists the
                // application only once.
                let is_me = member.id == self.roster.me;
                let known = if is_me { app } else { self.own_app(name, *listen, *protocol).unwrap_or(app) };
                let domains = Cow::Borrowed(&known.domains[..]);
                let key = AppKey { name, listen: *listen, protocol: *protocol, domains, paths: &known.paths };
                let entry = entries.entry(key).or_default();

                if let Some(view) = self.backend(member, app, *state) {
                    let priority = app.settings.priority.saturating_add(list_priority);
                    entry.backends.push(BackendView { priority, ..view });
                }
                if !app.is_internal() {
                    entry.clients.push(known.clients());
                }
            }
        }
        entries
    }

    /// Adds the routes that no member offers now, with the machines that used to serve them.
    fn add_orphaned_routes(&self, entries: &mut BTreeMap<AppKey<'a>, AppEntry>) {
        let Some(pools) = self.pools else { return };
        let members = members_by_name(self.roster);

        // The pools lag behind the roster, so an offer that is listed already may still have an orphaned route.
        let is_listed = |route: &Route| {
            let mut known = route.nodes.iter().filter_map(|node| members.get(node));
            known.any(|member| member.is_running() && offers(member, &route.pool.app))
        };
        let kept = pools.routes.iter().filter(|route| route.ends_at.is_some() && route.https != AutoHttps::Copy);
        let stopped = stopped_routes(self.roster, pools, &self.awaited, Instant::now());

        // Give all domains of a site one entry, as in an offer.
        let mut sites: BTreeMap<_, Vec<DomainPattern>> = BTreeMap::new();
        for route in kept.chain(stopped).filter(|route| !is_listed(route)) {
            let protocol = match route.transport {
                Transport::Http => Protocol::Http,
                Transport::Tcp => Protocol::Tcp,
                Transport::Udp => Protocol::Udp,
            };
            let site = (&route.pool.app, route.listen, protocol, &route.path, &route.nodes, route.domain.is_some());
            sites.entry(site).or_default().extend(route.domain.clone());
        }

        for ((name, listen, protocol, path, nodes, _), domains) in sites {
            let key = AppKey { name, listen, protocol, domains: domains.into(), paths: std::slice::from_ref(path) };
            let backends = nodes.iter().map(|node| self.absent_backend(node, members.get(node).copied()));
            entries.entry(key).or_default().backends.extend(backends);
        }
    }

    /// Adds the internal applications that no member offers now, if a node uses them, if scrimp was stopped on their
    /// machines without a drain, or if only the election remembers their machine.
    fn add_absent_internal_apps(&self, entries: &mut BTreeMap<AppKey<'a>, AppEntry>) {
        let Some(uses) = self.uses else { return };
        let missed = uses.iter().filter(|report| report.state == Availability::NotOffered);
        let mut absent: BTreeMap<&AppName, Vec<BackendView>> = missed.map(|report| (&report.app, Vec::new())).collect();

        for member in self.roster.last_runs().filter(|member| member.state == MemberState::Left) {
            let (Some(node), Some(offer)) = (&member.name, &member.offer) else { continue };
            let internal = offer.apps.iter().map(|(app, _)| app).filter(|app| app.is_internal());
            let kept = internal.filter(|app| !offer.deleted.contains(&app.name));
            let is_missed = |app: &&App| !app.status.stays_drained || absent.contains_key(&app.name);

            for name in kept.filter(is_missed).map(|app| &app.name).collect::<BTreeSet<_>>() {
                absent.entry(name).or_default().push(self.absent_backend(node, Some(member)));
            }
        }

        for (name, node) in self.pools.map_or_default(|pools| unmet_databases(self.roster, pools, &self.awaited)) {
            let reason = Some("this balancer has not heard from it since its own start".to_owned());
            let backend =
                BackendView { node: node.to_string(), state: "down".to_owned(), reason, ..BackendView::default() };
            absent.entry(name).or_default().push(backend);
        }

        for (key, _) in entries.iter().filter(|(key, _)| key.listen == INTERNAL_LISTEN) {
            absent.remove(key.name);
        }
        for (name, backends) in absent {
            let key =
                AppKey { name, listen: INTERNAL_LISTEN, protocol: Protocol::Tcp, domains: Cow::default(), paths: &[] };
            entries.insert(key, AppEntry { backends, clients: Vec::new() });
        }
    }

    /// Describes the machine `node`, which used to serve a route. `member` is its last run, if the roster has one.
    fn absent_backend(&self, node: &NodeName, member: Option<&Member>) -> BackendView {
        let (state, reason) = match member {
            _ if self.awaited.contains(node) => {
                ("starting", "this balancer has just started, and waits for it".to_owned())
            }
            Some(member) if member.state == MemberState::Left => ("down", "scrimp was stopped there".to_owned()),
            Some(member) if member.is_running() => {
                ("down", "it runs, but this balancer has no offer of this application from it".to_owned())
            }
            _ => (
                "down",
                format!("this balancer has not heard from it: `scrimp revoke --force {node}` removes the route"),
            ),
        };
        BackendView { node: node.to_string(), state: state.to_owned(), reason: Some(reason), ..BackendView::default() }
    }

    /// Returns this node's member if the node is a backend.
    fn this_backend(&self) -> Option<&'a Member> {
        self.roster.this_node().filter(|me| me.role == Some(Role::Backend))
    }

    /// Returns the matching application that this node offers. Always `None` unless this node is a backend.
    fn own_app(&self, name: &AppName, listen: Port, protocol: Protocol) -> Option<&'a App> {
        let mut apps = self.this_backend()?.offer.as_ref()?.apps.iter().map(|(app, _)| app);
        apps.find(|app| app.name == *name && app.listen == listen && app.protocol == protocol)
    }

    /// Describes one application.
    fn app(&self, key: &AppKey<'_>, entry: AppEntry) -> AppView {
        let AppKey { name, listen, protocol, ref domains, paths } = *key;
        let routes = || routes_of(self.pools, name, domains, paths);

        let is_internal = listen == INTERNAL_LISTEN;
        let used_by = self.uses.filter(|_| is_internal).map(|uses| users_of(name, uses));
        let domains_hidden = self.this_backend().is_some()
            && !is_internal
            && domains.is_empty()
            && self.own_app(name, listen, protocol).is_none();

        AppView {
            name: name.to_string(),
            protocol: protocol.to_string(),
            listen: if is_internal { 0 } else { listen.get() },
            internal: is_internal,
            used_by,
            https: listen.get() == 80 && routes().any(|route| route.https == AutoHttps::Copy),
            maintenance: !is_internal && routes().any(|route| route.pool.is_in_maintenance()),
            cache: self.cache(name),
            refused_requests: routes()
                .find_map(|route| Some(route.pool.limited_app(&[])?.recently_turned_away(Instant::now())))
                .filter(|count| *count > 0),
            domains: domains.iter().map(ToString::to_string).collect(),
            domains_hidden,
            path: paths.iter().map(ToString::to_string).collect(),
            clients: Clients::merge(entry.clients.iter()),
            backends: entry.backends,
        }
    }

    /// Returns the cache statistics of an application, or `None` if the cache has counted no request for it.
    fn cache(&self, app: &AppName) -> Option<CacheView> {
        let [hit, stale, miss, bypass] =
            self.cache_counts.as_ref()?.each_ref().map(|counts| counts.get(app).copied().unwrap_or(0));
        let bypass_reason = self.sources.proxy_counters.as_ref()?.bypass_reasons.most_frequent(app);
        let view = CacheView { hit, stale, miss, bypass, bypass_reason };
        (view != CacheView::default()).then_some(view)
    }

    /// Describes one backend. Returns `None` if it is down, gets no requests, and its node has since restarted as a new
    /// member.
    fn backend(&self, member: &Member, app: &App, state: AppState) -> Option<BackendView> {
        let offered = SocketAddr::new(member.address.ip(), app.port.get());
        let address = self.pools.map_or(offered, |pools| pools.address_of(member, app));
        let usage = self.usages.get(&(member.id, &app.name, address)).copied();
        let is_down = HealthReason::of(member).health() == BackendHealth::Down && usage.is_none();
        if is_down && !self.vanished.contains(&member.id) {
            return None;
        }

        // After a restart, the node is a new member that can have the same address. The endpoint at that address then
        // belongs to the new member, so do not show its health for the old one.
        let key = (app.name.clone(), address);
        let endpoint = self.pools.and_then(|pools| pools.endpoints.get(&key));
        let own_endpoint = endpoint.filter(|endpoint| endpoint.node == member.id);
        let (state, reason) = if is_down {
            ("down", HealthReason::NodeDown.explanation().map(Into::into))
        } else {
            self.backend_state(member, app, state, own_endpoint, usage)
        };

        // Outlier detection overrides the state of a backend that is otherwise ready.
        let outlier =
            if state == "ready" { self.pools.and_then(|pools| pools.findings.outliers.get(&key)) } else { None };
        let is_ejected = usage.is_some_and(|usage| usage.is_ejected);
        let (state, reason) = match outlier {
            Some(outlier) => outliers::state(outlier, is_ejected),
            None => (state, reason.map(Cow::into_owned)),
        };
        let since = match (outlier, own_endpoint) {
            (Some(outlier), _) if is_ejected => time_of(outlier.since),
            (_, Some(endpoint)) => time_of(endpoint.condition.since),
            (_, None) => self.local_report(member, app).and_then(|report| report.since),
        };

        let is_blocked = endpoint.is_some_and(|endpoint| endpoint.path == Path::Blocked);
        let has_responses = self.is_counting && app.protocol.transport() == Transport::Http && !app.is_internal();
        let is_counting = self.is_counting || (self.pools.is_some() && app.is_internal());
        let load = |read: fn(&Load) -> u64| endpoint.map_or(0, |endpoint| read(&endpoint.load));

        Some(BackendView {
            node: member_name(member),
            address: endpoint.map_or(offered, |endpoint| endpoint.shown_address(address)).to_string(),
            via: endpoint.map(|endpoint| if endpoint.tunnel.is_some() { "tunnel" } else { "direct" }.to_owned()),
            state: state.to_owned(),
            is_ejected: is_ejected && outlier.is_some_and(|outlier| outlier.severity != Severity::Unproven),
            reason: reason.or_else(|| is_blocked.then(|| BLOCKED.to_owned())),
            since,
            weight: app.weight.get(),
            priority: 0,
            release: app.settings.release.as_ref().map(ToString::to_string),
            settings: SettingsView::new(&app.settings),
            active: u32::try_from(load(|load| load.active.load(Ordering::Relaxed).into())).unwrap_or(u32::MAX),
            requests: load(|load| load.requests.load(Ordering::Relaxed)),
            failures: load(|load| load.failures.load(Ordering::Relaxed)),
            recent_failures: is_counting.then(|| load(|load| load.recent_failures(Instant::now()))),
            errors: load(|load| load.errors.load(Ordering::Relaxed)),
            recent_errors: has_responses.then(|| load(|load| load.recent_errors(Instant::now()))),
        })
    }

    /// Returns the state and the reason to show for a backend that is not down, regardless of outlier detection.
    fn backend_state(
        &self,
        member: &Member,
        app: &App,
        state: AppState,
        endpoint: Option<&Endpoint>,
        usage: Option<Usage>,
    ) -> (&'static str, Option<Cow<'_, str>>) {
        let is_me = member.id == self.roster.me;
        let local_reason = self.local_report(member, app).and_then(|report| report.reason.as_ref());
        let local_reason = local_reason.map(|reason| Cow::Owned(reason.to_string()));

        match (self.refused.get(&(member.id, &app.name)), state) {
            (Some(reason), AppState::Ready | AppState::Busy) if usage.is_none() => {
                ("refused", Some(format!("it is not served here: {reason}").into()))
            }
            (Some(reason), _) => (state.as_str(), Some(format!("not all of it is served here: {reason}").into())),

            (None, AppState::Ready) if is_me && self.pools.is_none() => ("ready", self.balancer_reason(app)),
            (None, AppState::Busy) if endpoint.is_none() => {
                ("busy", local_reason.or_else(|| HealthReason::CheckTimesOut.explanation().map(Into::into)))
            }
            (None, AppState::Ready | AppState::Busy) => {
                let reason = endpoint.map_or_else(|| HealthReason::of(member), |endpoint| endpoint.condition.reason);
                let unreachable =
                    self.unreachable.iter().find(|other| other.node == member.id && other.app == app.name);
                // Only the built-in proxy ramps up a new backend. nginx gives it its full share at once.
                let usage = usage.map(|usage| Usage { is_new: usage.is_new && self.is_counting, ..usage });
                ready_state(reason, unreachable, usage)
            }

            (None, AppState::Starting) => {
                let has_failed = endpoint.is_some_and(|endpoint| is_unhealthy(endpoint, Instant::now()))
                    || self
                        .local_report(member, app)
                        .is_some_and(|report| is_locally_unhealthy(report, SystemTime::now()));
                let reason = if is_me { local_reason } else { Some(FAILS_CHECK.into()) };
                (if has_failed { UNHEALTHY } else { "starting" }, reason)
            }

            (None, AppState::Finishing) => {
                ("draining", Some("it finishes open requests, and gets new ones only if no other can".into()))
            }
            (None, AppState::Draining) if app.status.stays_drained => {
                ("draining", Some("it gets no new requests until `scrimp undrain`".into()))
            }
            (None, AppState::Draining | AppState::Pausing | AppState::Closing) => {
                ("draining", Some("it gets no new requests, and finishes those that are open".into()))
            }
        }
    }

    /// Returns this node's own report about `app`, or `None` if `member` is another node.
    fn local_report(&self, member: &Member, app: &App) -> Option<&'a LocalAppReport> {
        if member.id != self.roster.me {
            return None;
        }
        self.local?.iter().find(|report| report.app.name == app.name && report.app.port == app.port)
    }

    /// Returns the first problem that a balancer has reported about `app`, which is an application of this node.
    fn balancer_reason(&self, app: &App) -> Option<Cow<'_, str>> {
        let (balancer, problem) =
            self.join.offer_problems().find(|(_, problem)| problem.app().is_none_or(|name| *name == app.name))?;
        Some(format!("balancer {balancer} {problem}").into())
    }
}

/// Returns the backends that are unhealthy, such as `shop on web-2`, sorted.
fn unhealthy_backends(pools: &Pools) -> Vec<String> {
    let now = Instant::now();
    let running = pools.endpoints.iter().filter(|(_, endpoint)| endpoint.condition.health() != BackendHealth::Down);
    let unhealthy = running.filter(|(_, endpoint)| is_unhealthy(endpoint, now));
    let names: BTreeSet<_> = unhealthy.map(|((app, _), endpoint)| format!("{app} on {}", endpoint.node_name)).collect();
    names.into_iter().collect()
}

fn path_counts(pools: &Pools) -> PathCountsView {
    let not_down = || pools.endpoints.values().filter(|endpoint| endpoint.condition.health() != BackendHealth::Down);
    let tunnel = not_down().filter(|endpoint| endpoint.tunnel.is_some()).count();
    PathCountsView { tunnel, direct: not_down().count() - tunnel }
}

fn time_of(instant: Instant) -> Option<Time> {
    Some(SystemTime::now().checked_sub(instant.elapsed())?.into())
}

/// Returns the certificates from files, followed by those from automatic HTTPS. `None` on a backend.
pub(super) fn certificates(sources: &Sources) -> Option<Vec<CertificateReport>> {
    let mut reports = sources.certificates.as_ref()?.get().to_vec();
    reports.extend(sources.https.iter().flat_map(|https| https.get().to_vec()));
    Some(reports)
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
    let roster = sources.roster.get();
    let report = sources.keys.get();
    let mut views: Vec<KeyView> =
        report.own.iter().map(|id| KeyView { id: id.to_string(), ..KeyView::default() }).collect();

    for member in roster.members.iter().filter(|member| member.id != roster.me && member.state.is_active()) {
        let keys = report.members.get(&member.id);
        for (view, id) in views.iter_mut().zip(&report.own) {
            let Some(keys) = keys else {
                view.unknown_at.push(member_name(member));
                continue;
            };

            // List a member as a user of a cluster key if it encrypts with that key, or if that is the only key that it
            // shares with this node.
            let has_key = keys.opens.contains(id);
            let has_another_key = || report.own.iter().any(|other| other != id && keys.opens.contains(other));
            if keys.sealed_with == *id || (has_key && !has_another_key()) {
                view.used_by.push(member_name(member));
            }
            if !has_key {
                view.missing_at.push(member_name(member));
            }
        }
    }

    // All cluster keys after the first are old ones. Show for each how many certificates still need an old key.
    let certificates = sources.https.iter().flat_map(|reports| reports.get().to_vec());
    let certificates = certificates.filter(|report| report.needs_old_key).count();
    for view in views.iter_mut().skip(1) {
        view.certificates = certificates;
    }

    views
}

/// Returns the id of the cluster key with which `member` encrypts. `None` if that is not known, or if this node has no
/// key.
fn key_of(member: &Member, roster: &Roster, report: &KeyReport) -> Option<String> {
    let preferred = report.own.first()?;
    let key = if member.id == roster.me { preferred } else { &report.members.get(&member.id)?.sealed_with };
    Some(key.to_string())
}

/// Returns a function that looks up the name of a member, or of a backend from service discovery. It falls back to the
/// id if the name is not known.
pub(super) fn node_names<'a>(roster: &'a Roster, pools: &'a Pools) -> impl Fn(NodeId) -> String {
    let listed = pools.listed.iter().flat_map(|app| &app.backends).map(|backend| &backend.member);
    let members = roster.members.iter().chain(listed);
    let names: HashMap<NodeId, &Member> = members.map(|member| (member.id, member)).collect();
    move |id| names.get(&id).map_or_else(|| id.to_string(), |member| member_name(member))
}

/// Returns a function that gives the key whose share a member uses.
pub(crate) fn key_owners(roster: &Roster) -> impl Fn(NodeId) -> KeyOwner + use<> {
    let keys: HashMap<_, _> = roster.members.iter().map(|member| (member.id, KeyOwner::of(member))).collect();
    move |id| keys.get(&id).copied().unwrap_or_default()
}

fn refused(roster: &Roster, pools: &Pools) -> Vec<RefusedView> {
    let name = node_names(roster, pools);
    let view = |refused: &Refused| RefusedView {
        node: name(refused.node),
        app: refused.app.to_string(),
        reason: refused.reason.clone(),
        fix: refused.fix.to_owned(),
    };

    let key = key_owners(roster);
    let mut shown = Vec::from_iter(&pools.refused);
    keep_fairly(&mut shown, REFUSED_MAX, |refused| key(refused.node).site(&refused.app));
    shown.into_iter().map(view).collect()
}

/// Returns the routes whose pool satisfies `matches`. Each pair of application and port appears once.
fn routes(pools: &Pools, matches: impl Fn(&Pool) -> bool) -> Vec<RouteView> {
    let found = pools.routes.iter().filter(|route| route.https != AutoHttps::Copy && matches(&route.pool));
    let names: BTreeSet<_> =
        found.map(|route| RouteView { app: route.pool.app.to_string(), listen: route.listen.get() }).collect();
    names.into_iter().collect()
}

/// Returns the routes without a ready backend, except those that the user has drained for maintenance.
fn empty_routes(pools: &Pools) -> Vec<RouteView> {
    routes(pools, |pool| pool.backends.is_empty() && !pool.is_in_maintenance())
}

fn local_app(report: &LocalAppReport) -> LocalAppView {
    let state = if is_locally_unhealthy(report, SystemTime::now()) { UNHEALTHY } else { report.state.as_str() };
    LocalAppView {
        name: report.app.name.to_string(),
        port: report.app.port.get(),
        socket: match report.location.as_ref().map(|location| &location.address) {
            Some(LocalAddress::Unix(path)) => Some(path.display().to_string()),
            _ => None,
        },
        state: state.to_owned(),
        stays_drained: report.app.status.stays_drained,
        reason: report.reason.as_ref().map(ToString::to_string),
    }
}

fn member_view(member: &Member) -> MemberView {
    let Permissions { domains, offers, uses } = member.pass.as_ref().map_or_default(|pass| pass.permissions.clone());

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
