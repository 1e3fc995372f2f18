//! Resolves conflicting claims: assigns each route to one application, and builds the pool of its backends.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::app::{AppSettings, AppStatus, PolicyName, RuleTable, Transport};
use scrimp_model::distance;
use scrimp_model::member::{Member, MemberState, NodeId, Roster};
use scrimp_model::name::{AppName, DomainPattern, NodeName, PathPrefix, Port};
use scrimp_model::share::{KeyOwner, keep_fairly};

use super::budget::Prices;
use super::deleted::Deletions;
use super::destination::{CHOOSE_PORT, Refusal};
use super::local_ports::LocalPorts;
use super::protected::{Observation, Protections};
use super::{
    AutoHttps, Database, Ejection, Pool, PoolInputs, Pools, PortRoutes, ProgramPair, Refused, Route, known, ready_port,
    slow_start,
};
use crate::backend::{Backend, BackendHealth};
use crate::balance::Balancer;

/// How long an HTTP route stays once no member is expected back with it.
const ROUTE_KEPT: Duration = Duration::from_secs(60);

/// How long a route in maintenance stays without any member that offers it. Its machines may be switched off.
pub(super) const MAINTENANCE_KEPT: Duration = Duration::from_hours(7 * 24);

/// Maximum length of [`Pools::expired`]. The owner with the most routes loses its oldest.
const EXPIRED_MAX: usize = 1024;

/// For how long an application can reclaim a route that another application took over while all of its members were
/// gone.
const RETURN_MAX: Duration = Duration::from_secs(600);

/// The suggested fix for two applications that claim the same route.
const SHARE: &str = "give one of the two applications another listen port, domain or path";

/// Listen port, transport, host and path prefix of a route.
pub(super) type RouteKey = (Port, Transport, Option<DomainPattern>, PathPrefix);

/// The applications that compete for one route, each with its claim: the backends that offer to serve the route.
pub(super) type Claims = BTreeMap<AppName, Claim>;

/// One application's claim on one route: the backends that offer to serve the route for that application, and their
/// state.
#[derive(Default)]
pub(super) struct Claim {
    /// The settings of all backends that claim the route for this application, whatever their state.
    pub(super) offered: Vec<Arc<AppSettings>>,
    /// Which of those backends the user has drained.
    pub(super) drains: Drains,
    /// The placeholder settings of a node that only holds the route, if there is one: see [`AppStatus::is_held`].
    /// They are not among `offered`.
    pub(super) held: Option<Arc<AppSettings>>,
    /// The backends whose application is ready.
    pub(super) ready: Vec<ReadyBackend>,
    /// The backends that drain, but may still serve if no healthy or busy one is ready.
    pub(super) draining: Vec<ReadyBackend>,
    /// The nodes that claim the route for this application and are not down.
    pub(super) nodes: Vec<NodeId>,
    /// The names of the nodes that claim the route for this application and are not down.
    pub(super) names: BTreeSet<NodeName>,
    /// Whether at least one node that claims the route is neither down nor drained by the user.
    pub(super) is_in_service: bool,
    /// Whether this claim on a route comes from service discovery, or from any node whose pass (credential) is not
    /// limited to certain domains, even a node that is down.
    pub(super) has_unlimited: bool,
    /// The alphabetically first domain of the application, among the nodes whose credentials are limited to certain
    /// domains. It tells apart applications of different sites that have the same name.
    pub(super) first_domain: Option<DomainPattern>,
    /// The smallest of the keys that claim the route: see [`Pool::owner`]. `None` if service discovery has found no
    /// backend.
    pub(super) key: Option<KeyOwner>,
    /// Since when all backends of the route have been drained by the user: see [`Pool::drained_since`].
    drained_since: Option<Instant>,
}

/// Sums up the status of a claim's backends, to decide whether its route is in maintenance.
#[derive(Clone, Copy, Default)]
pub(super) struct Drains {
    /// Whether the user has drained a backend.
    has_drained: bool,
    /// Whether a standby of a database is not drained.
    has_standby: bool,
    /// Whether a backend is neither drained nor a standby.
    has_other: bool,
}

impl Drains {
    pub(super) fn add(&mut self, status: AppStatus) {
        if status.stays_drained {
            self.has_drained = true;
        } else if status.standby_term.is_some() {
            self.has_standby = true;
        } else {
            self.has_other = true;
        }
    }
}

/// The priority of an application when HTTP and TCP applications compete for a port, the highest first. It does not
/// depend on which came first. Otherwise a backend that was invited only for certain domains could take over a port
/// while the other backends restart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Unlimited,
    /// An HTTP application whose backends were invited only for certain domains, or an HTTP route that is kept after
    /// its backends have left.
    LimitedHttp,
    LimitedTcp,
}

/// The bid of one application for the transport of a port. The smallest bid wins, so the order of the fields matters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TransportBid<'a> {
    rank: Rank,
    /// Whether all nodes that offer the application on this port are down or gone.
    is_inactive: bool,
    /// Whether the port would switch between HTTP and TCP if this application won it.
    is_change: bool,
    app: &'a AppName,
    transport: Transport,
}

impl Claim {
    /// Whether a healthy backend is ready.
    fn is_ready(&self) -> bool {
        self.ready.iter().any(|ready| ready.health == BackendHealth::Healthy)
    }

    /// Whether at least one node that claims the route is not down. Such a claim takes precedence over claims whose
    /// nodes are all down.
    pub(super) fn is_active(&self) -> bool {
        !self.nodes.is_empty()
    }

    /// Whether the user has drained every backend that claims the route for this application. The standbys of a
    /// database need no drain, unless there is nothing else.
    fn is_drained(&self) -> bool {
        // A skipped site is an outage, even if all other machines are drained.
        if self.held.is_some() {
            return false;
        }

        let Drains { has_drained, has_standby, has_other } = self.drains;
        !has_other && (has_drained || !has_standby)
    }
}

/// A backend whose application is ready.
#[derive(Clone)]
pub(super) struct ReadyBackend {
    pub(super) health: BackendHealth,
    /// The time since which the backend has been ready, with its current health.
    pub(super) since: Instant,
    /// The network latency to the backend's node: see [`Member::distance`].
    pub(super) distance: Option<Duration>,
    /// Whether the backend comes from service discovery.
    pub(super) is_listed: bool,
    pub(super) backend: Arc<Backend>,
}

/// The backends that a pool uses.
struct Selection {
    /// The backends that get new requests, sorted by address.
    serving: Vec<ReadyBackend>,
    /// The backends with larger priority numbers, the smallest number first.
    backups: Vec<Arc<Backend>>,
    /// Whether the selected backends are not healthy, and used only because no healthy one is left.
    is_last_resort: bool,
}

/// The settings from which [`RuleTable::merge`] builds a route's table of per-path rules.
#[derive(Debug, PartialEq)]
struct RuleSources {
    path: PathPrefix,
    offered: Vec<Arc<AppSettings>>,
    ready: Vec<Arc<AppSettings>>,
}

/// The per-path rules of a route's backends, merged into one table. The settings that were merged are kept too, so that
/// the table can be reused while they stay the same.
#[derive(Debug)]
pub(super) struct MergedRules {
    sources: RuleSources,
    /// The merged per-path settings. `None` if none of the backends has rules.
    table: Option<Arc<RuleTable>>,
}

/// For each application, the tables of per-path rules that were merged from its backends' settings. Its routes for
/// different domains mostly share one table.
pub(super) type Tables = HashMap<AppName, Vec<MergedRules>>;

/// The result of a [`RouteBuilder`]: the routes with their pools, and the offers that were refused.
pub(super) struct Assigned {
    /// All routes, sorted by port, host and path.
    pub(super) routes: Vec<Route>,
    /// See [`Pools::expired`].
    pub(super) expired: Vec<Route>,
    pub(super) protections: Protections,
    /// All refused offers, sorted.
    pub(super) refused: Vec<Refused>,
    pub(super) tables: Tables,
    /// The next time at which the pools must be recomputed: a route without backends expires, or slow start raises the
    /// share of a new backend.
    pub(super) recheck_at: Option<Instant>,
}

/// Decides which application gets each route, when several claim the same port, host and path, and builds the pools of
/// the routes.
pub(super) struct RouteBuilder<'a> {
    last: &'a Pools,
    /// The routes of the previous computation of the pools, and those that this balancer has learned about since.
    known: BTreeMap<RouteKey, &'a Route>,
    /// The old and new programs of the deploys that are being watched.
    watched: &'a [ProgramPair],
    deletions: &'a Deletions<'a>,
    inputs: &'a PoolInputs,
    now: Instant,
    /// The distinct pools that each application had in the previous computation of the pools.
    last_pools: HashMap<&'a AppName, Vec<&'a Arc<Pool>>>,
    /// The distinct pools that each application has received so far in this computation of the routes.
    pools: HashMap<AppName, Vec<Arc<Pool>>>,
    tables: Tables,
    /// All pairs of an application and a node that claims a route for it, even if the application is not ready on that
    /// node.
    claimants: HashSet<(AppName, NodeName)>,
    /// The results of [`Self::fits_budget`], by node.
    budget_checks: HashMap<Option<&'a NodeName>, bool>,
    /// The ports that the balancer needs for HTTP, even if no application uses them. A TCP route on such a port is
    /// dropped as soon as no member offers it.
    pub(super) http_ports: Vec<Port>,
    protections: Protections,
    routes: Vec<Route>,
    pub(super) refused: Vec<Refused>,
    /// The next time at which slow start raises the share of a new backend.
    recheck_at: Option<Instant>,
}

impl<'a> RouteBuilder<'a> {
    pub(super) fn new(
        last: &'a Pools,
        known: BTreeMap<RouteKey, &'a Route>,
        deletions: &'a Deletions<'a>,
        claims: &BTreeMap<RouteKey, Claims>,
        watched: &'a [ProgramPair],
        inputs: &'a PoolInputs,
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
            watched,
            deletions,
            inputs,
            now,
            last_pools,
            pools: HashMap::new(),
            tables: HashMap::new(),
            claimants,
            budget_checks: HashMap::new(),
            http_ports: Vec::new(),
            protections: Protections::default(),
            routes: Vec::new(),
            refused: Vec::new(),
            recheck_at: None,
        }
    }

    /// Brings the protections of the last pools up to date. Refuses the applications that would open a protected route,
    /// and removes them from `claims`.
    pub(super) fn load_protections(&mut self, claims: &mut BTreeMap<RouteKey, Claims>, roster: &Roster) {
        self.protections = self.last.protections.next(claims, roster, self.deletions, self.inputs);
        self.refused.extend(self.protections.refuse_rivals(claims));
    }

    /// Finds the protected routes whose requests a claimed route would get. Call it before any other route is added.
    pub(super) fn find_closed_routes(&mut self) {
        let hosts = &self.inputs.secure_hosts;
        self.protections.close(&self.routes, [hosts.clear_port, hosts.tls_port]);
    }

    /// Adds the closed routes that would have ended by now, without backends.
    pub(super) fn add_closed_routes(&mut self, local_ports: &LocalPorts) {
        let closed: Vec<_> = self.protections.closed().map(|(key, entry)| (key.clone(), entry.clone())).collect();
        if closed.is_empty() {
            return;
        }

        let mut routes = Vec::new();
        for (key, entry) in closed {
            let known = self.known.get(&key).copied();
            let is_limited = entry.site.is_some();
            let claim = Claim { first_domain: entry.site, key: Some(entry.owner.key), ..Claim::default() };

            // The route counts as expired, so that nothing but its protection keeps it.
            let ended_at = known.and_then(|known| known.ends_at).map_or(self.now, |end| end.min(self.now));
            let (listen, transport, domain, path) = key;
            routes.push(Route {
                listen,
                transport,
                domain,
                path,
                pool: self.pool(entry.app, claim, None, None),
                nodes: entry.nodes,
                is_limited,
                ends_at: Some(ended_at),
                confirmed_at: known.and_then(|known| known.confirmed_at),
                was_down: known.is_some_and(|known| known.was_down),
                former: None,
                https: AutoHttps::None,
            });
        }

        let mut missing: Vec<&Route> = routes.iter().collect();
        missing.retain(|route| !local_ports.contains_key(&(route.listen, route.transport.ip_protocol())));
        self.drop_conflicting(&mut missing);
        self.routes.extend(missing.into_iter().cloned());
        self.routes.sort_by_cached_key(Route::key);
    }

    /// Refuses the applications that would occupy port 80 or 443 although the balancer needs it for its readiness URL
    /// or for automatic HTTPS. Removes them from `claims` and `local_ports`.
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
        let expired = self.expired_routes();
        let Self { routes, protections, mut refused, tables, recheck_at, now, .. } = self;
        refused.sort();
        refused.dedup();

        let future_ends = routes.iter().filter_map(|route| route.ends_at).filter(|end| *end > now);
        let recheck_at = future_ends.chain(recheck_at).min();
        Assigned { routes, expired, protections, refused, tables, recheck_at }
    }

    /// Returns the known routes that have not stayed, and still miss a machine that the user has neither removed nor
    /// drained. A route that all its machines have given up, as in a deploy with other domains, misses none.
    fn expired_routes(&self) -> Vec<Route> {
        let stayed: HashSet<RouteKey> = self.routes.iter().map(Route::key).collect();
        let ended = self.known.iter().filter(|(key, _)| !stayed.contains(*key)).map(|(_, route)| *route);
        let is_outage = |route: &&Route| {
            let is_intended = self.deletions.covers(route) || self.protections.is_opened(route);
            route.https != AutoHttps::Copy && route.pool.drained_since.is_none() && !is_intended
        };

        let remember = |route: &Route| {
            let nodes = &self.deletions.remaining_nodes(route) - &self.inputs.removed;
            let is_missed = nodes.iter().any(|node| !self.deletions.has_moved(route, node));
            is_missed.then(|| known::expired(route, nodes, self.now))
        };
        let mut expired: Vec<Route> = ended.filter(is_outage).filter_map(remember).collect();

        expired.sort_by_key(|route| Reverse(route.confirmed_at));
        keep_fairly(&mut expired, EXPIRED_MAX, |route| route.pool.owner);
        expired
    }

    /// Adds each claimed route that this balancer can serve. Refuses the claims on routes whose port is taken by a
    /// local application or by another protocol.
    pub(super) fn add_routes(&mut self, claims: BTreeMap<RouteKey, Claims>, local_ports: &LocalPorts) {
        let transports = self.transports(&claims);

        for (key, claims) in claims {
            let (listen, transport, ..) = key;
            if let Some(local) = local_ports.get(&(listen, transport.ip_protocol())) {
                let reason =
                    format!("port {listen} is not opened on the balancer's machine: application {} has it", local.name);
                self.refuse(&claims, &Refusal { reason, fix: CHOOSE_PORT });
            } else if transport != Transport::Udp && transports.get(&listen) != Some(&transport) {
                let reason = format!("port {listen} is already served with another protocol");
                self.refuse(&claims, &Refusal { reason, fix: SHARE });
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
        let last_pools = &self.last.internal;
        let mut pools = BTreeMap::new();

        for (app, mut claim) in claims {
            let last = last_pools.get(&app);
            let since = last.and_then(|last| last.drained_since).unwrap_or(self.now);
            claim.drained_since = claim.is_drained().then_some(since);

            if let Some(database) = databases.get(&app) {
                claim.ready.retain(|ready| database.uses(&ready.backend.node_name));
                claim.draining.retain(|ready| database.uses(&ready.backend.node_name));

                // If the primary of a database is missing, treat that as an outage and not as planned maintenance, even
                // if the user has drained all remaining machines.
                let is_primary_missing = database.primary.as_ref().is_some_and(|node| !claim.names.contains(node));
                if is_primary_missing {
                    claim.drained_since = None;
                }
            }

            pools.insert(app.clone(), self.pool(app, claim, None, last));
        }
        pools
    }

    /// Records `refusal` for each node that takes part in one of these `claims` on a route and is not down.
    pub(super) fn refuse(&mut self, claims: &Claims, refusal: &Refusal) {
        for (app, claim) in claims {
            self.refused.extend(claim.nodes.iter().map(|node| refusal.clone().of(*node, app)));
        }
    }

    /// Chooses HTTP or TCP for each claimed port: the smallest [`TransportBid`] wins.
    fn transports(&self, claims: &BTreeMap<RouteKey, Claims>) -> BTreeMap<Port, Transport> {
        // An HTTP route stays for a while after its backends have gone. Let such routes compete for their ports too.
        let mut best_bids: BTreeMap<Port, TransportBid<'_>> = BTreeMap::new();
        for route in self.orphans().into_iter().filter(|route| route.transport == Transport::Http) {
            let bid = TransportBid {
                rank: Rank::LimitedHttp,
                is_inactive: true,
                is_change: false,
                app: &route.pool.app,
                transport: Transport::Http,
            };
            best_bids.insert(route.listen, bid);
        }

        for (&(listen, transport, ..), claims) in claims {
            // UDP has port numbers of its own, so it competes with neither HTTP nor TCP.
            if transport == Transport::Udp {
                continue;
            }

            let is_change = match self.last.tcp_port_routes(listen) {
                Some(PortRoutes::Http(_)) => transport != Transport::Http,
                Some(PortRoutes::Tcp(_)) => transport != Transport::Tcp,
                _ => true,
            };
            for (app, claim) in claims {
                let rank = match transport {
                    _ if claim.has_unlimited => Rank::Unlimited,
                    Transport::Http => Rank::LimitedHttp,
                    _ => Rank::LimitedTcp,
                };
                let bid = TransportBid { rank, is_inactive: !claim.is_active(), is_change, app, transport };
                let best = best_bids.entry(listen).or_insert(bid);
                *best = bid.min(*best);
            }
        }

        best_bids.into_iter().map(|(listen, bid)| (listen, bid.transport)).collect()
    }

    /// Gives a route to one of the applications that claim it, and refuses the other claims.
    fn add_route(&mut self, key: RouteKey, mut claims: Claims) {
        let now = self.now;
        let remembered = self.known.get(&key).copied();
        let last = remembered.filter(|last| !last.has_expired(now));
        let last_owner = last.map(|last| &last.pool.app);
        let former = last.and_then(|last| last.former.clone()).filter(|(_, until)| *until > now);

        let Some(owner) = choose_owner(&claims, last_owner, former.as_ref().map(|(app, _)| app)) else { return };
        let Some(mut claim) = claims.remove(&owner) else { return };
        self.refuse(&claims, &belongs_to(&key, &owner));

        // An application that loses the route only because all of its members are gone may reclaim it for a while.
        let former = match last_owner.filter(|last_owner| **last_owner != owner) {
            Some(loser) if claims.get(loser).is_some_and(Claim::is_active) => None,
            Some(loser) => Some((loser.clone(), now + RETURN_MAX)),
            None => former,
        };

        // Use the previous state of the route only if it still belongs to the same application.
        let history = remembered.filter(|last| last.pool.app == owner);
        claim.drained_since = self.drained_since(&claim, history);

        // Only a change that this balancer observes gets the current time. A conclusion from remembered state is as old as
        // that state, and must not override a balancer with newer knowledge.
        let is_news = match history.filter(|last| last.ends_at.is_none()) {
            Some(last) if last.pool.drained_since.is_some() != claim.drained_since.is_some() => true,
            Some(last) => claim.is_in_service && *last.nodes != claim.names,
            None => claim.is_in_service,
        };
        let confirmed_at = if is_news { Some(now) } else { history.and_then(|last| last.confirmed_at) };

        // If the route's machines are lost, keep their names. A balancer that learns the route but never met them needs
        // the names to distinguish an outage from planned maintenance.
        let has_lost_nodes = !claim.is_in_service && claim.drained_since.is_none();
        let nodes = match history {
            Some(last) if claim.names.is_empty() || has_lost_nodes => Arc::clone(&last.nodes),
            _ => Arc::new(claim.names.clone()),
        };

        let (listen, transport, domain, path) = key;
        let is_limited = !claim.has_unlimited;
        let observation = Observation::of(&claim);
        let rules = if claim.offered.is_empty() {
            self.restore_settings(&mut claim, history)
        } else if transport == Transport::Http {
            self.rules(&owner, &path, &claim)
        } else {
            None
        };
        let pool = self.pool(owner, claim, rules, last.map(|last| &last.pool));
        let route = Route {
            listen,
            transport,
            domain,
            path,
            pool,
            nodes,
            is_limited,
            ends_at: None,
            confirmed_at,
            was_down: false,
            former,
            https: AutoHttps::None,
        };

        self.protections.observe(&route, observation, &self.last.protections, self.inputs.votes.unix_time);
        self.routes.push(route);
    }

    /// Gives a `claim` whose nodes only hold the route the settings that this route had `last`, and returns its last
    /// rules. So its allowlist and its cache stay, as they do while its machines are down.
    fn restore_settings(&mut self, claim: &mut Claim, last: Option<&'a Route>) -> Option<Arc<RuleTable>> {
        let Some(last) = last.filter(|last| self.fits_budget(last.nodes.first())) else {
            claim.offered.extend(claim.held.clone());
            return None;
        };

        claim.offered.push(Arc::clone(&last.pool.settings));
        last.pool.rules.clone()
    }

    /// Whether the known routes of `node` fit into its memory budget. Without this limit, a node could use ever more
    /// memory by offering one route with large rules after the other, and holding the earlier ones.
    fn fits_budget(&mut self, node: Option<&'a NodeName>) -> bool {
        *self.budget_checks.entry(node).or_insert_with(|| {
            let routes: Vec<&Route> =
                self.known.values().copied().filter(|route| route.nodes.first() == node).collect();
            Prices::of(&self.inputs.settings).allows(&routes)
        })
    }

    /// Returns since when a route has been in maintenance, which means that the user has drained all backends in
    /// `claim`. Returns `None` if it is not. `last` is the route from the previous computation of the pools.
    fn drained_since(&self, claim: &Claim, last: Option<&Route>) -> Option<Instant> {
        if !claim.is_drained() {
            return None;
        }
        if let Some(since) = last.and_then(|last| last.pool.drained_since) {
            return Some(since);
        }

        // All remaining backends are drained. If that is because the last serving backend has disappeared, it is an
        // outage and not planned maintenance, unless the user has removed the missing machines from the cluster, or has
        // deleted the application there.
        let expected = last.map_or_default(|last| self.deletions.remaining_nodes(last));
        let is_outage = expected.difference(&claim.names).any(|gone| !self.inputs.removed.contains(gone));
        if is_outage { None } else { Some(self.now) }
    }

    /// Returns the known routes that may stay although no member claims them: their members may have left, or not be
    /// known yet.
    ///
    /// A route cannot stay if it has expired or was deleted or opened, if one of its nodes still offers the application, or if
    /// the offer of one of its backends is refused. A TCP or UDP route stays only if it had no backend or is in
    /// maintenance. A deleted route does stay if a broader one would get its requests.
    pub(super) fn orphans(&self) -> Vec<&'a Route> {
        let now = self.now;
        let refused: HashSet<_> = self.refused.iter().map(|refused| (&refused.app, refused.node)).collect();

        let is_withdrawn = |route: &Route| {
            let app = &route.pool.app;
            let is_refused = |node| refused.contains(&(app, node));
            route.nodes.iter().any(|node| self.claimants.contains(&(app.clone(), node.clone())))
                || route.pool.all_backends().any(|backend| is_refused(backend.node))
                || (self.deletions.covers(route) && !self.has_broader_route(route, route.listen))
                || self.protections.is_opened(route)
        };

        let may_stay = |route: &Route| {
            let Route { transport, pool, .. } = route;
            let is_worth_keeping =
                *transport == Transport::Http || pool.backends.is_empty() || pool.drained_since.is_some();
            let has_expired = route.has_expired(now) && !self.deletions.is_in_progress(route);
            is_worth_keeping && route.https != AutoHttps::Copy && !has_expired
        };

        self.known.values().copied().filter(|route| !is_withdrawn(route) && may_stay(route)).collect()
    }

    /// Whether one of the claimed routes at the port `listen` covers the host and the path of the HTTP `route`.
    fn has_broader_route(&self, route: &Route, listen: Port) -> bool {
        let covers = |other: &Route| {
            let covers_host = match (&other.domain, &route.domain) {
                (Some(broad), Some(narrow)) => broad.covers(narrow),
                (broad, _) => broad.is_none(),
            };
            other.listen == listen && covers_host && other.path.covers(route.path.as_str())
        };
        route.transport == Transport::Http && self.routes.iter().filter(|other| other.ends_at.is_none()).any(covers)
    }

    /// Whether one of the claimed routes would get the requests of `route` without it, also through automatic HTTPS.
    fn has_successor(&self, route: &Route) -> bool {
        let hosts = &self.inputs.secure_hosts;
        let web_ports = [hosts.clear_port, hosts.tls_port];
        let ports = if web_ports.contains(&route.listen) { &web_ports[..] } else { &[route.listen] };
        ports.iter().any(|port| self.has_broader_route(route, *port))
    }

    /// Keeps the routes that no member claims any more ([`Self::orphans`]) for a while, without backends. Skips those
    /// whose port is needed for something else.
    pub(super) fn keep_routes(&mut self, roster: &Roster, local_ports: &LocalPorts) {
        let mut orphans = self.orphans();
        orphans.retain(|route| !local_ports.contains_key(&(route.listen, route.transport.ip_protocol())));
        orphans.retain(|route| route.transport != Transport::Tcp || !self.http_ports.contains(&route.listen));
        if orphans.is_empty() {
            return;
        }

        self.drop_conflicting(&mut orphans);
        self.drop_over_budget(&mut orphans);

        let names = |is_selected: fn(&Member) -> bool| -> HashSet<&NodeName> {
            let selected = roster.members.iter().filter(|member| is_selected(member));
            selected.filter_map(|member| member.name.as_ref()).collect()
        };
        let heard = names(|member| member.offer.is_some() || member.state == MemberState::Left);
        let active = names(|member| member.offer.is_some() && member.state.is_active());

        for route in orphans {
            if self.deletions.covers(route) {
                self.close_deleted_route(route);
            } else {
                self.keep_route(route, &heard, &active);
            }
        }
        self.routes.sort_by_cached_key(Route::key);
    }

    /// Filters `orphans`, the routes that no member claims any more. Drops those that a claimed route replaces, and
    /// those whose port now has another transport.
    fn drop_conflicting(&self, orphans: &mut Vec<&Route>) {
        let claimed: HashSet<RouteKey> = self.routes.iter().map(Route::key).collect();
        let mut transports: HashMap<_, _> =
            self.routes.iter().map(|route| ((route.listen, route.transport.ip_protocol()), route.transport)).collect();

        orphans.retain(|route| {
            let of_port = transports.entry((route.listen, route.transport.ip_protocol())).or_insert(route.transport);
            *of_port == route.transport && !claimed.contains(&route.key())
        });
    }

    /// Drops all `orphans` (routes that no member claims any more) of a node if they and the node's current routes
    /// together exceed its memory budget. A route with several nodes is charged to the first. Without this limit, a
    /// node could use ever more memory by changing its offer again and again.
    fn drop_over_budget(&self, orphans: &mut Vec<&Route>) {
        let nodes: BTreeSet<_> = orphans.iter().map(|route| route.nodes.first()).collect();
        for node in nodes {
            let is_of_node = |route: &Route| route.nodes.first() == node;
            let routes: Vec<&Route> =
                self.routes.iter().chain(orphans.iter().copied()).filter(|route| is_of_node(route)).collect();
            if !Prices::of(&self.inputs.settings).allows(&routes) {
                orphans.retain(|route| !is_of_node(route));
            }
        }
    }

    /// Keeps a deleted route in maintenance until [`ROUTE_KEPT`] after its application is gone. Its rules may have
    /// protected a path that the program of a broader route still serves, or serves again after a rollback.
    fn close_deleted_route(&mut self, route: &'a Route) {
        let claim = Claim {
            offered: vec![Arc::clone(&route.pool.settings)],
            first_domain: route.pool.site.clone(),
            key: Some(route.pool.owner.key),
            drained_since: route.pool.drained_since.or(Some(self.now)),
            ..Claim::default()
        };
        let pool = self.pool(route.pool.app.clone(), claim, route.pool.rules.clone(), Some(&route.pool));

        let latest_end = self.now + ROUTE_KEPT;
        let earlier_end = if self.deletions.is_in_progress(route) { None } else { route.ends_at };
        let ends_at = Some(earlier_end.map_or(latest_end, |end| end.min(latest_end)));
        self.routes.push(Route { pool, ends_at, https: AutoHttps::None, ..route.clone() });
    }

    /// Adds a route that no member claims, with an empty pool and the time at which it expires. Adds nothing if the
    /// route is no longer needed.
    ///
    /// `heard` are the nodes that have sent an offer or have left. `active` are the running nodes that have sent an
    /// offer.
    fn keep_route(&mut self, route: &'a Route, heard: &HashSet<&NodeName>, active: &HashSet<&NodeName>) {
        let now = self.now;
        let is_http = route.transport == Transport::Http;
        let drained_since = route.pool.drained_since;

        let claim = Claim {
            offered: vec![Arc::clone(&route.pool.settings)],
            first_domain: route.pool.site.clone(),
            key: Some(route.pool.owner.key),
            drained_since,
            ..Claim::default()
        };
        let pool = self.pool(route.pool.app.clone(), claim, route.pool.rules.clone(), Some(&route.pool));

        // Keep the route for up to `lifetime` in case its nodes return, because a broader route would otherwise get its
        // requests. Stop waiting once each of them is in `accounted_for`, which means that it is known not to offer the
        // route any more.
        let (accounted_for, lifetime) = match drained_since {
            // During maintenance, keep the route even if its nodes have left the cluster, because they are expected
            // back.
            Some(_) => (active, MAINTENANCE_KEPT),
            // Keep a route with a cache even if its nodes have left gracefully, as a reclaimed spot instance does. The
            // cache can then serve its responses until a replacement is there.
            None if route.pool.has_cache() => (active, known::KEPT),
            None if route.nodes.iter().any(|node| heard.contains(node)) => (heard, known::KEPT),
            // Drop a TCP or UDP route now. Its nodes are no longer in the roster, which has already kept them for an
            // hour after they went down.
            None if route.ends_at.is_none() && !is_http => return,
            None => (heard, ROUTE_KEPT),
        };
        let end = route.ends_at.unwrap_or(now + lifetime);

        // Drop the route at once if it was already waiting for its nodes, and the user has now removed all of them from
        // the cluster.
        let remaining = &self.deletions.remaining_nodes(route) - &self.inputs.removed;
        let nodes = if remaining == *route.nodes { Arc::clone(&route.nodes) } else { Arc::new(remaining) };
        let are_all_removed = nodes.is_empty() && !route.nodes.is_empty();
        if are_all_removed && route.ends_at.is_some() {
            return;
        }

        // A stopped site is an outage, and a 404 would tell search engines that it no longer exists. Only if another
        // application would get its requests may its machines have been replaced, so that one need not wait as long.
        let is_stopped_site = is_http && self.deletions.is_stopped(route, &nodes) && !self.has_successor(route);

        // Once no node is expected to return, only an HTTP route stays for a grace period, in which clients get status
        // 503. Drop a TCP or UDP route at once: a closed port tells its clients the same.
        let ends_soon = !is_stopped_site && nodes.iter().all(|node| accounted_for.contains(node));
        if ends_soon && !is_http {
            return;
        }

        let ends_at = Some(if ends_soon { end.min(now + ROUTE_KEPT) } else { end });
        self.routes.push(Route { pool, nodes, ends_at, https: AutoHttps::None, ..route.clone() });
    }

    /// Merges the per-path rules of the backends that claim a route into one table, or reuses an equal table. Returns
    /// `None` if they have no rules. Where backends disagree, those that are down or not ready get a vote only if no
    /// other backend is ready.
    fn rules(&mut self, app: &AppName, path: &PathPrefix, claim: &Claim) -> Option<Arc<RuleTable>> {
        if !claim.offered.iter().any(|settings| settings.needs_rule_table()) {
            return None;
        }

        let ready = claim.ready.iter().filter(|ready| ready.health != BackendHealth::Down);
        let ready = ready.map(|ready| Arc::clone(&ready.backend.settings)).collect();
        let sources = RuleSources { path: path.clone(), offered: claim.offered.clone(), ready };

        let tables = self.tables.entry(app.clone()).or_default();
        if let Some(merged) = tables.iter().find(|merged| merged.sources == sources) {
            return merged.table.clone();
        }

        let table = match self.last.cache.tables.get(app).into_iter().flatten().find(|merged| merged.sources == sources)
        {
            Some(unchanged) => unchanged.table.clone(),
            None => RuleTable::merge(path, &sources.offered, &sources.ready).map(Arc::new),
        };
        tables.push(MergedRules { sources, table: table.clone() });
        table
    }

    /// Returns the pool of backends for an application's claim on a route. Routes of one application with the same
    /// backends and rules share one pool, and so one load-balancing state. An unchanged pool is reused. A changed one
    /// carries over the load-balancing state of `last`, the route's previous pool.
    fn pool(
        &mut self,
        app: AppName,
        claim: Claim,
        rules: Option<Arc<RuleTable>>,
        last: Option<&'a Arc<Pool>>,
    ) -> Arc<Pool> {
        let Selection { mut serving, backups, is_last_resort } = self.select(&app, claim.ready, claim.draining);

        let default_policy = self.inputs.settings.policy;
        let serving_settings: Vec<&AppSettings> = serving.iter().map(|ready| &*ready.backend.settings).collect();
        let settings = AppSettings::of_pool(&claim.offered, &serving_settings, default_policy);
        let policy = settings.policy.unwrap_or(default_policy);

        let ejection = self.distribute(&app, &mut serving, policy, is_last_resort);
        let backends: Vec<Arc<Backend>> = serving.into_iter().map(|ready| ready.backend).collect();
        let site = if claim.has_unlimited { None } else { claim.first_domain };
        let owner = claim.key.unwrap_or(KeyOwner::BALANCER).site(&app);

        let is_same = |pool: &Pool| {
            *pool.settings == settings
                && pool.site == site
                && pool.owner == owner
                && pool.rules == rules
                && pool.is_last_resort == is_last_resort
                && pool.drained_since == claim.drained_since
                && pool.backends == backends
                && pool.backups == backups
                && pool.ejection == ejection
        };
        let pools = self.pools.entry(app.clone()).or_default();
        if let Some(same) = pools.iter().find(|pool| is_same(pool)) {
            return Arc::clone(same);
        }

        let last_pools = self.last_pools.get(&app).map_or_default(Vec::as_slice);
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
                    owner,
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

    /// Selects the backends of a pool: those with the best health, divided by priority into serving ones and backups.
    /// The `draining` backends take part only if no `ready` one is healthy or busy.
    fn select(&self, app: &AppName, mut ready: Vec<ReadyBackend>, draining: Vec<ReadyBackend>) -> Selection {
        if ready.iter().all(|ready| ready.health > BackendHealth::Busy) {
            ready.extend(draining);
        }

        // Choose the priority that serves from the backends that are not outliers, if there are any. So if all backends
        // with the best priority are outliers, those with the next priority serve too, and the outliers can be ejected.
        let outliers = &self.inputs.findings.outliers;
        let is_outlier = |backend: &Backend| outliers.contains_key(&(app.clone(), backend.address));
        let class = |ready: &ReadyBackend| (ready.health, is_outlier(&ready.backend), ready.backend.priority);
        let (health, _, priority) = ready.iter().map(class).min().unwrap_or_default();

        ready.retain(|ready| ready.health == health);
        ready.sort_by_key(|ready| (ready.backend.address, ready.backend.priority));
        ready.dedup_by_key(|ready| ready.backend.address);

        let (serving, backups): (Vec<_>, Vec<_>) =
            ready.into_iter().partition(|ready| ready.backend.priority <= priority);
        let mut backups: Vec<Arc<Backend>> = backups.into_iter().map(|ready| ready.backend).collect();
        backups.sort_by_key(|backup| backup.priority);
        Selection { serving, backups, is_last_resort: health != BackendHealth::Healthy }
    }

    /// Prepares the `serving` backends for `policy`: assigns cookies, ejects outliers, marks far backends and applies
    /// slow start. Returns the result of the ejection.
    fn distribute(
        &mut self,
        app: &AppName,
        serving: &mut Vec<ReadyBackend>,
        policy: PolicyName,
        is_last_resort: bool,
    ) -> Ejection {
        let PoolInputs { cookie_key, findings, .. } = self.inputs;
        if policy == PolicyName::Cookie {
            cookie_key.assign(serving.iter_mut().map(|ready| &mut ready.backend));
        }

        let mut ejection =
            if is_last_resort { Ejection::default() } else { Ejection::apply(findings, policy, serving) };

        // Divert GETs even from a last resort: a new program whose requests hang often misses its health checks too.
        ejection.divert(self.watched, serving);

        if policy == PolicyName::Nearest {
            self.mark_far(app, serving);
        }

        // Skip slow start with sticky sessions: it would move the clients of a restarted program to other machines and
        // back.
        if !is_last_resort && !policy.is_sticky() {
            self.slow_start(serving.iter_mut().filter(|ready| !ready.backend.is_far).collect());
        }

        ejection
    }

    /// Marks the backends that are much further away than the nearest one. Backends from service discovery have no
    /// measured distance, and count as near.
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

    /// Reduces the shares of backends that are new in their pool, but not so far that the largest old backend is
    /// overloaded. If more than half of the pool is new, nothing is reduced: the few old backends could not do all the
    /// work, for example at the end of a deploy.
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

/// Returns the application that gets a route, or `None` if there are no `claims`.
///
/// A claim with a node that is not down beats all others. Next comes `former_owner`, which lost the route while its
/// members were gone, if it is ready again. Then comes `last_owner`, and then the smallest name.
fn choose_owner(claims: &Claims, last_owner: Option<&AppName>, former_owner: Option<&AppName>) -> Option<AppName> {
    // The criteria are negated because `false` sorts first. In a tie the smallest name wins: `claims` is sorted by
    // name, and `min_by_key` returns the first of equal elements.
    let (owner, _) = claims.iter().min_by_key(|&(app, claim)| {
        let is_back = former_owner == Some(app) && claim.is_ready();
        (!claim.is_active(), !is_back, last_owner != Some(app))
    })?;
    Some(owner.clone())
}

/// Returns the reason for refusing any other application that claims the route `key`: it already belongs to `owner`.
pub(super) fn belongs_to(key: &RouteKey, owner: &AppName) -> Refusal {
    Refusal { reason: format!("{} belongs to application {owner}", describe(key)), fix: SHARE }
}

pub(super) fn describe((listen, transport, domain, path): &RouteKey) -> String {
    match (transport, domain) {
        (Transport::Tcp, None) => format!("TCP port {listen}"),
        (Transport::Tcp, Some(domain)) => format!("{domain} on TCP port {listen}"),
        (Transport::Udp, _) => format!("UDP port {listen}"),
        (Transport::Http, Some(domain)) => format!("{domain}:{listen}{path}"),
        (Transport::Http, None) => format!("any host on port {listen}{path}"),
    }
}
