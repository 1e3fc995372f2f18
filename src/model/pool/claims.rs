//! Resolves conflicting claims: assigns each route to one application, and builds the pool of its backends.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::destination::{CHOOSE_PORT, Refusal};
use super::local_ports::LocalPorts;
use super::{
    AutoHttps, Database, Ejection, Pool, PoolInputs, Pools, PortRoutes, Refused, Route, known, ready_port, slow_start,
};
use crate::app::{AppSettings, PolicyName, RuleTable, Transport};
use crate::backend::{Backend, BackendHealth};
use crate::balance::Balancer;
use crate::distance;
use crate::member::{Member, MemberState, NodeId, Roster};
use crate::name::{AppName, DomainPattern, NodeName, PathPrefix, Port};

/// How long an HTTP route stays without any member that offers it.
const ROUTE_KEPT: Duration = Duration::from_secs(60);
/// Like [`ROUTE_KEPT`], for a route in maintenance. Its machines may be off.
pub(super) const MAINTENANCE_KEPT: Duration = Duration::from_hours(7 * 24);
/// How long an application gets back a route that another one has taken while all of its members were gone.
const RETURN_MAX: Duration = Duration::from_secs(600);

/// Remedy for two applications that claim the same route.
const SHARE: &str = "give one of the two applications another listen port, domain or path";

/// Listen port, transport, host and path prefix of a route.
pub(super) type RouteKey = (Port, Transport, Option<DomainPattern>, PathPrefix);

/// The claims for one route by application.
pub(super) type Claims = BTreeMap<AppName, Claim>;

/// The claim of one application for one route.
#[derive(Default)]
pub(super) struct Claim {
    /// The settings of all backends that make the claim, whatever their state.
    pub(super) offered: Vec<Arc<AppSettings>>,
    /// The backends whose application is ready.
    pub(super) ready: Vec<ReadyBackend>,
    /// The backends that drain, but may still serve if no healthy or busy one is ready.
    pub(super) draining: Vec<ReadyBackend>,
    /// The nodes that make the claim and are not down.
    pub(super) nodes: Vec<NodeId>,
    /// The names of these nodes.
    pub(super) names: BTreeSet<NodeName>,
    /// Whether the user has not drained one of these nodes.
    pub(super) is_in_service: bool,
    /// Whether service discovery makes the claim, or a node that is not limited, even if it is down.
    pub(super) has_unlimited: bool,
    /// The first of all domains that the limited nodes offer the application for.
    pub(super) first_domain: Option<DomainPattern>,
    /// See [`Pool::drained_since`].
    drained_since: Option<Instant>,
}

/// The right of a claim to decide the transport of its port, the strongest first. It does not depend on the order of
/// arrival, so a limited backend gains nothing while others restart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Unlimited,
    /// Also an HTTP route that is kept after its members have left.
    LimitedHttp,
    LimitedTcp,
}

impl Claim {
    /// Whether a healthy backend is ready.
    fn is_ready(&self) -> bool {
        self.ready.iter().any(|ready| ready.health == BackendHealth::Healthy)
    }

    /// Whether a node that is not down makes the claim. Such a claim beats those of down nodes.
    fn is_active(&self) -> bool {
        !self.nodes.is_empty()
    }
}

/// A backend whose application is ready.
#[derive(Clone)]
pub(super) struct ReadyBackend {
    pub(super) health: BackendHealth,
    /// The time since which it is ready with this health.
    pub(super) since: Instant,
    /// See [`Member::distance`](crate::member::Member::distance).
    pub(super) distance: Option<Duration>,
    /// Whether it comes from service discovery.
    pub(super) is_listed: bool,
    pub(super) backend: Arc<Backend>,
}

/// The arguments of [`RuleTable::merge`].
type RuleSources = (PathPrefix, Vec<Arc<AppSettings>>, Vec<Arc<AppSettings>>);
/// A table with its sources. `None` if they have no rules.
type MergedRules = (RuleSources, Option<Arc<RuleTable>>);

/// The tables that were merged, by application. The domains of an application mostly share one.
pub(super) type Tables = HashMap<AppName, Vec<MergedRules>>;

/// The result of an [`Assignment`].
pub(super) struct Assigned {
    /// All routes, sorted by port, host and path.
    pub(super) routes: Vec<Route>,
    /// All refused offers, sorted.
    pub(super) refused: Vec<Refused>,
    pub(super) tables: Tables,
    /// The next time at which a kept route expires, or the share of a new backend grows.
    pub(super) recheck_at: Option<Instant>,
}

/// Turns claims into routes.
pub(super) struct Assignment<'a> {
    last: &'a Pools,
    /// The routes of the last pools, and those that this balancer has learned since.
    known: BTreeMap<RouteKey, &'a Route>,
    inputs: &'a PoolInputs,
    now: Instant,
    /// The distinct pools of each application in the last pools.
    last_pools: HashMap<&'a AppName, Vec<&'a Arc<Pool>>>,
    /// The distinct pools of each application that this assignment has handed out so far.
    pools: HashMap<AppName, Vec<Arc<Pool>>>,
    tables: Tables,
    /// Each application with each node that claims a route for it, even if the application is not ready there.
    claimants: HashSet<(AppName, NodeName)>,
    /// The ports that the balancer needs for HTTP, even without a claim. No TCP route is kept there.
    pub(super) http_ports: Vec<Port>,
    routes: Vec<Route>,
    pub(super) refused: Vec<Refused>,
    /// The next time at which slow start raises the share of a new backend.
    recheck_at: Option<Instant>,
}

impl<'a> Assignment<'a> {
    pub(super) fn new(
        last: &'a Pools,
        known: BTreeMap<RouteKey, &'a Route>,
        claims: &BTreeMap<RouteKey, Claims>,
        inputs: &'a PoolInputs,
        refused: Vec<Refused>,
        now: Instant,
    ) -> Self {
        let mut last_pools: HashMap<&AppName, Vec<&Arc<Pool>>> = HashMap::new();
        for last in last.all_pools() {
            let pools = last_pools.entry(&last.app).or_default();
            if !pools.iter().any(|pool| Arc::ptr_eq(pool, last)) {
                pools.push(last);
            }
        }

        let mut claimants = HashSet::new();
        for (app, claim) in claims.values().flatten() {
            claimants.extend(claim.names.iter().map(|node| (app.clone(), node.clone())));
        }

        Self {
            last,
            known,
            inputs,
            now,
            last_pools,
            pools: HashMap::new(),
            tables: HashMap::new(),
            claimants,
            http_ports: Vec::new(),
            routes: Vec::new(),
            refused,
            recheck_at: None,
        }
    }

    /// Removes and refuses the claims and local applications that would take port 80 or 443 from the ready path or from
    /// automatic HTTPS.
    pub(super) fn reserve_web_ports(&mut self, claims: &mut BTreeMap<RouteKey, Claims>, local_ports: &mut LocalPorts) {
        let PoolInputs { settings, secure_hosts, .. } = self.inputs;
        if settings.keeps_port_80 {
            ready_port::refuse_rivals(self, claims, local_ports);
        }
        secure_hosts.refuse_rivals(self.last, self, claims, local_ports, settings.https_redirect);
    }

    /// Copies the routes of hosts with a certificate from port 80 to port 443, and marks those that redirect to HTTPS.
    pub(super) fn add_https(&mut self, local_ports: &LocalPorts) {
        let PoolInputs { settings, secure_hosts, .. } = self.inputs;
        secure_hosts.add_copies(&mut self.routes, local_ports);
        if settings.https_redirect {
            self.refused.extend(secure_hosts.add_redirects(&mut self.routes));
        }
    }

    pub(super) fn finish(self) -> Assigned {
        let Self { routes, mut refused, tables, recheck_at, .. } = self;
        refused.sort();
        refused.dedup();

        let recheck_at = routes.iter().filter_map(|route| route.ends_at).chain(recheck_at).min();
        Assigned { routes, refused, tables, recheck_at }
    }

    /// Adds a route for each claim that this balancer can serve, and refuses the others.
    pub(super) fn add_routes(&mut self, claims: BTreeMap<RouteKey, Claims>, local_ports: &LocalPorts) {
        let transports = self.transports(&claims);
        for (key, claims) in claims {
            let (listen, transport) = (key.0, key.1);
            if let Some(local) = local_ports.get(&(listen, transport.ip_protocol())) {
                let reason =
                    format!("port {listen} is not opened on the balancer's machine: application {} has it", local.name);
                self.refuse(&claims, &Refusal { reason, remedy: CHOOSE_PORT });
            } else if transport != Transport::Udp && transports.get(&listen) != Some(&transport) {
                let reason = format!("port {listen} is already served with another protocol");
                self.refuse(&claims, &Refusal { reason, remedy: SHARE });
            } else {
                self.add_route(key, claims);
            }
        }
    }

    /// Returns a pool for each internal application.
    pub(super) fn internal_pools(
        &mut self,
        claims: Claims,
        databases: &BTreeMap<AppName, Database>,
    ) -> BTreeMap<AppName, Arc<Pool>> {
        let last = &self.last.internal;
        let pool = |(app, mut claim): (AppName, Claim)| {
            let since = last.get(&app).and_then(|last| last.drained_since).unwrap_or(self.now);
            claim.drained_since = claim.offered.iter().all(|settings| settings.stays_drained).then_some(since);
            if let Some(database) = databases.get(&app) {
                claim.ready.retain(|ready| database.uses(&ready.backend.node_name));
                claim.draining.retain(|ready| database.uses(&ready.backend.node_name));
                // A drained second offer does not make a maintenance of the primary's outage.
                claim
                    .drained_since
                    .take_if(|_| database.primary.as_ref().is_some_and(|node| !claim.names.contains(node)));
            }
            (app.clone(), self.pool(app.clone(), claim, None, last.get(&app)))
        };
        claims.into_iter().map(pool).collect()
    }

    pub(super) fn refuse(&mut self, claims: &Claims, refusal: &Refusal) {
        for (app, claim) in claims {
            self.refused.extend(claim.nodes.iter().map(|node| refusal.clone().of(*node, app)));
        }
    }

    /// Chooses HTTP or TCP for each claimed port. The criteria in this order: the [`Rank`], a node that is not down claims
    /// it, the port has this transport now, the application has the smallest name.
    fn transports(&self, claims: &BTreeMap<RouteKey, Claims>) -> BTreeMap<Port, Transport> {
        let mut wanted: BTreeMap<Port, (Rank, bool, bool, &AppName, Transport)> = BTreeMap::new();
        for route in self.orphans().into_iter().filter(|route| route.transport == Transport::Http) {
            wanted.insert(route.listen, (Rank::LimitedHttp, true, false, &route.pool.app, Transport::Http));
        }
        for ((listen, transport, _, _), claims) in claims {
            let is_present = match self.last.stream(*listen) {
                Some(PortRoutes::Http(_)) => *transport == Transport::Http,
                Some(PortRoutes::Tcp(_)) => *transport == Transport::Tcp,
                _ => false,
            };
            for (app, claim) in claims.iter().filter(|_| *transport != Transport::Udp) {
                let rank = match transport {
                    _ if claim.has_unlimited => Rank::Unlimited,
                    Transport::Http => Rank::LimitedHttp,
                    _ => Rank::LimitedTcp,
                };
                let candidate = (rank, !claim.is_active(), !is_present, app, *transport);
                let best = wanted.entry(*listen).or_insert(candidate);
                *best = candidate.min(*best);
            }
        }
        wanted.into_iter().map(|(listen, (.., transport))| (listen, transport)).collect()
    }

    fn add_route(&mut self, key: RouteKey, mut claims: Claims) {
        let (last, now) = (self.known.get(&key).copied(), self.now);
        let last_pool = last.map(|last| &last.pool);
        let had_it = |app: &AppName| last_pool.is_some_and(|pool| pool.app == *app);
        let former = last.and_then(|last| last.former.clone()).filter(|(_, until)| *until > now);
        let lost_it = |app: &AppName| former.as_ref().is_some_and(|(former, _)| former == app);
        let is_back = |app: &AppName, claim: &Claim| lost_it(app) && claim.is_ready();
        // The applications are sorted by name, and `min_by_key` returns the first of equals.
        let owner = claims.iter().min_by_key(|(app, claim)| (!claim.is_active(), !is_back(app, claim), !had_it(app)));
        let Some((owner, mut claim)) = owner.map(|(app, _)| app.clone()).and_then(|app| claims.remove_entry(&app))
        else {
            return;
        };
        let former = match last_pool.map(|pool| &pool.app).filter(|last| **last != owner) {
            Some(last) if claims.get(last).is_some_and(Claim::is_active) => None,
            Some(last) => Some((last.clone(), now + RETURN_MAX)),
            None => former,
        };
        self.refuse(&claims, &belongs_to(&key, &owner));
        let own = last.filter(|last| last.pool.app == owner);
        let was_drained = own.and_then(|own| own.pool.drained_since);
        let is_drained = claim.offered.iter().all(|settings| settings.stays_drained);
        // The stop of the last backend that serves begins no maintenance, although only drained ones are left.
        let is_outage = is_drained
            && was_drained.is_none()
            && own
                .is_some_and(|own| own.nodes.difference(&claim.names).any(|gone| !self.inputs.removed.contains(gone)));
        claim.drained_since = (is_drained && !is_outage).then(|| was_drained.unwrap_or(now));
        // A balancer that never met the lost machines needs their names to tell an outage from a maintenance.
        let has_lost_nodes = !claim.is_in_service && claim.drained_since.is_none();
        let nodes = match own.filter(|_| claim.names.is_empty() || has_lost_nodes) {
            Some(last) => Arc::clone(&last.nodes),
            None => Arc::new(claim.names.clone()),
        };
        let is_unchanged = |own: &&Route| own.ends_at.is_none() && was_drained == claim.drained_since;
        let confirmed_at = own.filter(is_unchanged).map_or(Some(now), |own| own.confirmed_at);
        let is_limited = !claim.has_unlimited;
        let (listen, transport, domain, path) = key;
        let rules = if transport == Transport::Http { self.rules(&owner, &path, &claim) } else { None };
        let pool = self.pool(owner, claim, rules, last_pool);
        self.routes.push(Route {
            listen,
            transport,
            domain,
            path,
            pool,
            nodes,
            is_limited,
            ends_at: None,
            confirmed_at,
            former,
            https: AutoHttps::None,
        });
    }

    /// Returns the last routes that have not ended yet, although their members may have left or not be known yet.
    /// A route ends at once if one of its members is still there without it. Those of TCP and UDP count only if they had
    /// no backend or are in maintenance.
    pub(super) fn orphans(&self) -> Vec<&'a Route> {
        let now = self.now;
        let refused: HashSet<_> = self.refused.iter().map(|refused| (&refused.app, refused.node)).collect();
        let is_withdrawn = |route: &Route| {
            let app = &route.pool.app;
            let is_refused = |node| refused.contains(&(app, node));
            route.nodes.iter().any(|node| self.claimants.contains(&(app.clone(), node.clone())))
                || route.pool.all_backends().any(|backend| is_refused(backend.node))
        };
        let mut kept: Vec<&'a Route> = self.known.values().copied().filter(|route| !is_withdrawn(route)).collect();
        kept.retain(|route| {
            (route.transport == Transport::Http || route.pool.backends.is_empty() || route.pool.drained_since.is_some())
                && route.https != AutoHttps::Copy
                && route.ends_at.is_none_or(|ends_at| ends_at > now)
        });
        kept
    }

    /// Keeps the [`Self::orphans`], unless something else needs their port. They count for the budget of their first
    /// node, which could otherwise multiply it by changing its offer.
    pub(super) fn keep_routes(&mut self, roster: &Roster, local_ports: &LocalPorts) {
        let (now, mut kept) = (self.now, self.orphans());
        kept.retain(|route| !local_ports.contains_key(&(route.listen, route.transport.ip_protocol())));
        kept.retain(|route| route.transport != Transport::Tcp || !self.http_ports.contains(&route.listen));
        if kept.is_empty() {
            return;
        }
        let used: HashSet<RouteKey> = self.routes.iter().map(Route::key).collect();
        let mut transports: HashMap<_, _> =
            self.routes.iter().map(|route| ((route.listen, route.transport.ip_protocol()), route.transport)).collect();
        kept.retain(|route| {
            let of_port = transports.entry((route.listen, route.transport.ip_protocol())).or_insert(route.transport);
            *of_port == route.transport && !used.contains(&route.key())
        });
        for node in kept.iter().map(|route| route.nodes.first()).collect::<BTreeSet<_>>() {
            let is_its = |route: &Route| route.nodes.first() == node;
            let all: Vec<&Route> =
                self.routes.iter().chain(kept.iter().copied()).filter(|route| is_its(route)).collect();
            if !self.inputs.settings.prices().allows(&all) {
                kept.retain(|route| !is_its(route));
            }
        }
        let names = |is_meant: fn(&Member) -> bool| -> HashSet<&NodeName> {
            let meant = roster.members.iter().filter(|member| is_meant(member));
            meant.filter_map(|member| member.name.as_ref()).collect()
        };
        let heard = names(|member| member.offer.is_some() || member.state == MemberState::Left);
        let present = names(|member| member.offer.is_some() && member.state.is_active());
        for route in kept {
            let (offered, first_domain) = (vec![Arc::clone(&route.pool.settings)], route.pool.site.clone());
            let drained_since = route.pool.drained_since;
            let claim = Claim { offered, first_domain, drained_since, ..Claim::default() };
            let pool = self.pool(route.pool.app.clone(), claim, route.pool.rules.clone(), Some(&route.pool));
            // A route of an earlier process stays longer while one of its nodes is not heard. A broader route
            // would otherwise get its requests. A maintenance outlasts nodes that have left, too.
            let (over, kept) = match drained_since {
                Some(_) => (&present, MAINTENANCE_KEPT),
                // A spot instance leaves in good order. Its copies must answer until the next one is there.
                None if route.pool.has_cache() => (&present, known::KEPT),
                None if route.nodes.iter().any(|node| heard.contains(node)) => (&heard, known::KEPT),
                // The roster has already kept these nodes for an hour.
                None if route.ends_at.is_none() && route.transport != Transport::Http => continue,
                None => (&heard, ROUTE_KEPT),
            };
            let end = route.ends_at.unwrap_or(now + kept);
            let nodes = match self.inputs.removed.is_empty() {
                true => Arc::clone(&route.nodes),
                false => Arc::new(&*route.nodes - &self.inputs.removed),
            };
            let ends_soon = nodes.iter().all(|node| over.contains(node));
            // A closed port tells a client as much as a 503. A user who removes a machine that is gone needs no grace period.
            let is_ended = route.ends_at.is_some() && nodes.is_empty() && !route.nodes.is_empty();
            if is_ended || ends_soon && route.transport != Transport::Http {
                continue;
            }
            let ends_at = Some(if ends_soon { end.min(now + ROUTE_KEPT) } else { end });
            self.routes.push(Route { pool, nodes, ends_at, https: AutoHttps::None, ..route.clone() });
        }
        self.routes.sort_by_cached_key(Route::key);
    }

    /// Merges the rules of the backends that claim a route. Those of down nodes count as ready only if no others are.
    fn rules(&mut self, app: &AppName, path: &PathPrefix, claim: &Claim) -> Option<Arc<RuleTable>> {
        if !claim.offered.iter().any(|settings| settings.needs_rule_table()) {
            return None;
        }
        let ready = claim.ready.iter().filter(|ready| ready.health != BackendHealth::Down);
        let ready = ready.map(|ready| Arc::clone(&ready.backend.settings)).collect();
        let sources: RuleSources = (path.clone(), claim.offered.clone(), ready);
        let tables = self.tables.entry(app.clone()).or_default();
        if let Some((_, table)) = tables.iter().find(|(known, _)| *known == sources) {
            return table.clone();
        }
        let table = match self.last.tables.get(app).into_iter().flatten().find(|(known, _)| *known == sources) {
            Some((_, unchanged)) => unchanged.clone(),
            None => RuleTable::merge(path, &sources.1, &sources.2).map(Arc::new),
        };
        tables.push((sources, table.clone()));
        table
    }

    /// Returns the pool for a claim. Routes of one application with the same backends and rules share one pool, and so one
    /// balancer. An unchanged pool is reused. A changed one continues the balancer of `last`, the former pool of the
    /// route.
    fn pool(
        &mut self,
        app: AppName,
        mut claim: Claim,
        rules: Option<Arc<RuleTable>>,
        last: Option<&'a Arc<Pool>>,
    ) -> Arc<Pool> {
        if claim.ready.iter().all(|ready| ready.health > BackendHealth::Busy) {
            claim.ready.append(&mut claim.draining);
        }
        // If all backends with a priority are outliers, the next priority serves too, and the outliers are ejected.
        let is_outlier =
            |backend: &Backend| self.inputs.findings.outliers.contains_key(&(app.clone(), backend.address));
        let class = |ready: &ReadyBackend| (ready.health, is_outlier(&ready.backend), ready.backend.priority);
        let (health, _, priority) = claim.ready.iter().map(class).min().unwrap_or_default();
        let is_last_resort = health != BackendHealth::Healthy;
        let mut ready = claim.ready;
        ready.retain(|ready| ready.health == health);
        ready.sort_by_key(|ready| (ready.backend.address, ready.backend.priority));
        ready.dedup_by_key(|ready| ready.backend.address);
        let (mut ready, backups): (Vec<_>, Vec<_>) =
            ready.into_iter().partition(|ready| ready.backend.priority <= priority);
        let mut backups: Vec<Arc<Backend>> = backups.into_iter().map(|ready| ready.backend).collect();
        backups.sort_by_key(|backup| backup.priority);
        let serving: Vec<&AppSettings> = ready.iter().map(|ready| &*ready.backend.settings).collect();
        let settings = AppSettings::of_pool(&claim.offered, &serving, self.inputs.settings.policy);
        let policy = settings.policy.unwrap_or(self.inputs.settings.policy);
        if policy == PolicyName::Cookie {
            self.inputs.cookie_key.assign(ready.iter_mut().map(|ready| &mut ready.backend));
        }
        let ejection = if is_last_resort {
            Ejection::default()
        } else {
            Ejection::apply(&self.inputs.findings, policy, &mut ready)
        };
        if policy == PolicyName::Nearest {
            self.mark_far(&app, &mut ready);
        }
        // With sticky sessions, slow start would move the clients of a restarted program to other machines and back.
        if !is_last_resort && !policy.is_sticky() {
            self.slow_start(ready.iter_mut().filter(|ready| !ready.backend.is_far).collect());
        }
        let backends: Vec<Arc<Backend>> = ready.into_iter().map(|ready| ready.backend).collect();
        let site = claim.first_domain.filter(|_| !claim.has_unlimited);
        let is_same = |pool: &Pool| {
            *pool.settings == settings
                && pool.site == site
                && pool.rules == rules
                && (pool.is_last_resort, pool.drained_since) == (is_last_resort, claim.drained_since)
                && (&pool.backends, &pool.backups, &pool.ejection) == (&backends, &backups, &ejection)
        };
        let pools = self.pools.entry(app.clone()).or_default();
        if let Some(same) = pools.iter().find(|pool| is_same(pool)) {
            return Arc::clone(same);
        }
        let last_pools = self.last_pools.get(&app).map(Vec::as_slice).unwrap_or_default();
        let pool = match last_pools.iter().find(|pool| is_same(pool)) {
            Some(same) => Arc::clone(same),
            None => {
                let last = last.filter(|last| last.app == app).or_else(|| last_pools.first().copied());
                let balancer = match last {
                    Some(last) => last.balancer.next(policy, &last.backends, &backends),
                    None => Balancer::new(policy, &backends),
                };
                Arc::new(Pool {
                    app,
                    site,
                    settings: Arc::new(settings),
                    rules,
                    backends,
                    backups,
                    is_last_resort,
                    drained_since: claim.drained_since,
                    ejection,
                    balancer,
                })
            }
        };
        pools.push(Arc::clone(&pool));
        pool
    }

    /// Marks the backends that are far. Listed backends have no echoes, and count as near.
    fn mark_far(&self, app: &AppName, ready: &mut [ReadyBackend]) {
        let Some(nearest) = ready.iter().filter_map(|ready| ready.distance).min() else { return };
        let last = self.last_pools.get(app).into_iter().flatten().flat_map(|pool| &pool.backends);
        let were_far: HashSet<&NodeName> = last.filter(|last| last.is_far).map(|last| &last.node_name).collect();
        for ReadyBackend { distance, backend, .. } in ready.iter_mut().filter(|ready| !ready.is_listed) {
            if distance::is_far(*distance, nearest, were_far.contains(&backend.node_name)) {
                *backend = Arc::new(Backend { is_far: true, ..Backend::clone(backend) });
            }
        }
    }

    /// Reduces the shares of backends that are new in their pool. If they are more than half of it, they get their full
    /// shares: the few old ones could not do the work of all, for example at the end of a deployment. For the
    /// same reason, the shares stay large enough to relieve the largest old backend.
    fn slow_start(&mut self, ready: Vec<&mut ReadyBackend>) {
        let Some(oldest) = ready.iter().map(|ready| ready.since).min() else { return };
        let now = self.now;
        let is_new = |ready: &ReadyBackend| slow_start::share(ready.since, oldest, now).1.is_some();
        if ready.iter().filter(|ready| is_new(ready)).count() * 2 > ready.len() {
            return;
        }
        let least = slow_start::least_share(ready.iter().map(|ready| (ready.backend.weight, is_new(ready))));
        for ReadyBackend { since, backend, .. } in ready {
            let (tenths, grows_at) = slow_start::share(*since, oldest, now);
            if let Some(grows_at) = grows_at {
                let tenths = tenths.max(least);
                *backend = Arc::new(Backend { tenths, ..Backend::clone(backend) });
                self.recheck_at = Some(self.recheck_at.map_or(grows_at, |other| other.min(grows_at)));
            }
        }
    }
}

/// Returns the refusal for the other applications that claim a route of `owner`.
pub(super) fn belongs_to(key: &RouteKey, owner: &AppName) -> Refusal {
    Refusal { reason: format!("{} belongs to application {owner}", describe(key)), remedy: SHARE }
}

fn describe((listen, transport, domain, path): &RouteKey) -> String {
    match (transport, domain) {
        (Transport::Tcp, None) => format!("TCP port {listen}"),
        (Transport::Tcp, Some(domain)) => format!("{domain} on TCP port {listen}"),
        (Transport::Udp, _) => format!("UDP port {listen}"),
        (Transport::Http, Some(domain)) => format!("{domain}:{listen}{path}"),
        (Transport::Http, None) => format!("any host on port {listen}{path}"),
    }
}
