//! Reads the offers of a roster: which endpoints exist, and which routes their applications claim.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use super::claims::{Claim, Claims, ReadyBackend, RouteKey};
use super::destination::{self, ClusterMap, Refusal};
use super::endpoint::Endpoints;
use super::limited::LimitedOffers;
use super::paths::{Addresses, Paths, Way};
use super::primary::Candidate;
use super::verdicts::{Verdict, Verdicts, unusable};
use super::{Aliases, Allow, Endpoint, EndpointKey, ListedApp, ListedBackend, PoolInputs, Pools, Refused};
use crate::app::{App, AppSettings, AppState, PATHS_MAX};
use crate::backend::{Backend, BackendHealth, ConnectFailure, FULL_SHARE, HealthReason, Load};
use crate::deploy::Takeover;
use crate::member::{Member, MemberState, NodeId, Role, Roster};
use crate::name::{AppName, DomainPattern, NodeName, PathPrefix, Port};

/// The two programs of an application during `scrimp restart --watch`.
#[derive(Debug, Clone)]
pub struct ProgramPair {
    /// The announcement of their node.
    pub takeover: Takeover,
    /// The old program.
    pub old: Arc<Backend>,
    /// The new program.
    pub new: Arc<Backend>,
}

/// The endpoints and claims that result from the offers of all members, and from service discovery.
pub(super) struct Offers {
    pub(super) endpoints: HashMap<EndpointKey, Endpoint>,
    pub(super) addresses: Addresses,
    pub(super) aliases: Arc<Aliases>,
    /// The applications that claim each route.
    pub(super) claims: BTreeMap<RouteKey, Claims>,
    /// The claims for the names of internal applications.
    pub(super) internal: Claims,
    /// The machines that offer each internal application. A database elects its primary from them.
    pub(super) candidates: BTreeMap<AppName, Vec<Candidate>>,
    pub(super) refused: Vec<Refused>,
    pub(super) watched: Vec<ProgramPair>,
    pub(super) verdicts: Verdicts,
    /// The time at which the health of the endpoints must be judged again, even if nothing changes.
    pub(super) recheck_at: Option<Instant>,
}

impl Offers {
    /// Reads the offers in `roster`, and the listed applications in `inputs`. Endpoints that `last` has keep their state.
    pub(super) fn read(last: &Pools, roster: &Roster, map: &ClusterMap<'_>, inputs: &PoolInputs, now: Instant) -> Self {
        let members = members(roster);
        let verdicts = last.verdicts.next(&members, inputs.settings.prices());

        let mut reader = OfferReader {
            allow: &inputs.settings.allow,
            limited: LimitedOffers::new(inputs, &members),
            can_hold: inputs.settings.can_hold,
            balancers: roster.active(Role::Balancer),
            map,
            paths: Paths::new(last, inputs, roster.this_node()),
            endpoints: Endpoints::new(&last.endpoints, &inputs.connect_failures, now),
            addresses: Addresses::new(),
            claims: BTreeMap::new(),
            internal: BTreeMap::new(),
            candidates: BTreeMap::new(),
            refused: Vec::new(),
            watched: Vec::new(),
        };
        reader.add_members(&members, &verdicts);
        reader.add_listed(&inputs.listed, roster.me);

        let OfferReader { paths, endpoints, addresses, claims, internal, candidates, refused, watched, .. } = reader;
        let (endpoints, recheck_at) = endpoints.finish();
        let aliases = paths.finish(&endpoints);
        Self { endpoints, addresses, aliases, claims, internal, candidates, refused, watched, verdicts, recheck_at }
    }
}

/// Builds the [`Offers`], one application at a time.
struct OfferReader<'a> {
    allow: &'a Allow,
    limited: LimitedOffers<'a>,
    /// Whether requests can wait for a backend: see [`PoolSettings::can_hold`](super::PoolSettings::can_hold).
    can_hold: bool,
    /// The number of active balancers. Each enforces its share of an application's limits.
    balancers: usize,
    map: &'a ClusterMap<'a>,
    paths: Paths<'a>,
    endpoints: Endpoints<'a>,
    addresses: Addresses,
    claims: BTreeMap<RouteKey, Claims>,
    internal: Claims,
    candidates: BTreeMap<AppName, Vec<Candidate>>,
    refused: Vec<Refused>,
    watched: Vec<ProgramPair>,
}

impl OfferReader<'_> {
    /// Adds the applications that `members` offer, except those that a verdict excludes.
    fn add_members(&mut self, members: &[&Member], verdicts: &Verdicts) {
        for member in members {
            let (Some(name), Some(offer)) = (&member.name, &member.offer) else { continue };
            let verdict_of = verdicts.of(member);
            let mut backends = Vec::new();
            for (app, state) in &offer.apps {
                let refusal = match verdict_of(app) {
                    Some(Verdict::Excluded(refusal)) => {
                        self.refuse(member, app, HealthReason::of(member), refusal);
                        continue;
                    }
                    Some(Verdict::Unusable(refusal)) => Some(refusal),
                    None => None,
                };
                let backend = self.add_app(member, name, app, *state, refusal, None);
                backends.extend(backend.map(|backend| (app.port, *state, backend)));
            }
            self.watched.extend(pair_programs(&member.deploys.watched, &backends));
        }
    }

    /// Adds the applications from service discovery. `me` is this balancer.
    fn add_listed(&mut self, listed: &[ListedApp], me: NodeId) {
        for ListedApp { app, backends } in listed {
            // The routes also exist without a backend, so that clients get 503 and not 404.
            let offered = offered_settings(app, true);
            for (host, path) in claimed_routes(app) {
                let claim = self.claim(app, host, path);
                claim.has_unlimited = true;
                claim.offered.push(Arc::clone(&offered));
                claim.nodes.push(me);
            }
            for ListedBackend { member, priority } in backends {
                if let (Some(name), Some(offer)) = (&member.name, &member.offer) {
                    for (app, state) in &offer.apps {
                        self.add_app(member, name, app, *state, unusable(app), Some(*priority));
                    }
                }
            }
        }
    }

    /// Adds an application of a member. It has a `listed_priority` if it comes from this balancer's service discovery, which may
    /// use any port and this machine too. Returns its backend if this balancer may connect to it, whatever its state.
    fn add_app(
        &mut self,
        member: &Member,
        node_name: &NodeName,
        app: &App,
        state: AppState,
        refusal: Option<Refusal>,
        listed_priority: Option<u16>,
    ) -> Option<Arc<Backend>> {
        let allow = listed_priority.is_none().then_some(self.allow);
        if app.is_internal() && self.limited.check(self.map, member, &app.as_balanced()).is_ok() {
            self.candidates.entry(app.name.clone()).or_default().push(Candidate {
                node: member.id,
                name: node_name.clone(),
                ip: member.address.ip(),
                app: app.clone(),
                state,
                health: HealthReason::of(member).health(),
            });
        }
        let app = &*app.as_balanced();
        let way = match self.way(member, app, allow.is_none()) {
            Ok(way) => way?,
            Err(refusal) => {
                self.refuse(member, app, HealthReason::of(member), refusal);
                return None;
            }
        };
        let lacks_tunnel = way.tunnel.as_ref().is_some_and(|target| !self.paths.has_tunnel(target));
        let ip = destination::plain(member.address.ip());
        let key = (app.name.clone(), way.address);
        // Only the tunnel proves who answers. A spot instance's address soon belongs to a stranger.
        let is_unproved = allow.is_some() && way.tunnel.is_none() && HealthReason::of(member) == HealthReason::NodeDown;
        let reason = match HealthReason::of(member) {
            reason if is_unproved => reason,
            // The health check of a listed backend counts more than its responses, which may be errors.
            reason if allow.is_none() && reason.health() != BackendHealth::Healthy => reason,
            _ => self.endpoints.judge(member, &key, lacks_tunnel),
        };
        let (state, reason) = match (state, reason) {
            // The application's own machine cannot connect either. So the cause is a full listen queue, not a firewall.
            (AppState::Busy, HealthReason::CannotConnect { failure: ConnectFailure::NoAnswer, is_serving })
                if allow.is_some() =>
            {
                (AppState::Ready, HealthReason::CannotConnect { failure: ConnectFailure::Silent, is_serving })
            }
            (AppState::Busy, reason) => (AppState::Ready, reason.with_check_timeout()),
            other => other,
        };
        if let Some(allow) = allow.filter(|allow| !app.is_internal() && !allow.allows_port(ip, app.listen)) {
            self.refuse(member, app, reason, allow.refusal(ip, &format!("port {}", app.listen)));
            return None;
        }
        let offered = offered_settings(app, refusal.is_none());
        let added = match refusal {
            // The routes stay, without this backend. Otherwise a broader route would get the requests that the setting
            // may protect.
            Some(refusal) => {
                self.refuse(member, app, reason, refusal);
                None
            }
            None => {
                self.addresses.insert((member.id, app.name.clone(), app.port), way.address);
                self.endpoints.add(&way, member, node_name, app, reason, state)
            }
        };
        let may_serve = match state {
            AppState::Ready | AppState::Busy | AppState::Finishing => true,
            AppState::Pausing | AppState::Closing => !self.can_hold && !app.is_internal(),
            AppState::Starting | AppState::Draining => false,
        };
        let usable = added.filter(|_| !is_unproved).map(|(load, since)| {
            let limits = app.settings.limits.share(self.balancers);
            let priority = listed_priority.unwrap_or(0).saturating_add(app.settings.priority);
            let backend = Backend { priority, limits, ..backend(member, node_name, app, &way, load) };
            let backend = Arc::new(backend);
            ReadyBackend {
                health: reason.health(),
                since,
                distance: member.distance,
                is_listed: allow.is_none(),
                backend,
            }
        });
        let first_domain = app.domains.iter().min().filter(|_| member.is_limited());
        let join = |claim: &mut Claim| {
            claim.has_unlimited |= !member.is_limited();
            claim.offered.push(Arc::clone(&offered));
            claim.first_domain = claim.first_domain.iter().chain(first_domain).min().cloned();
            if reason.health() != BackendHealth::Down {
                claim.nodes.push(member.id);
                claim.names.insert(node_name.clone());
                claim.is_in_service |= !offered.stays_drained;
            }
            let backends = if state.is_draining() { &mut claim.draining } else { &mut claim.ready };
            backends.extend(usable.clone().filter(|_| may_serve));
        };
        if app.is_internal() {
            join(self.internal.entry(app.name.clone()).or_default());
        }
        for (host, path) in claimed_routes(app) {
            if let Some(allow) = allow.filter(|allow| !allow.allows(ip, app.listen, host.as_ref())) {
                let host = host.map_or_else(|| "any host".to_owned(), |host| host.to_string());
                self.refuse(member, app, reason, allow.refusal(ip, &format!("{host} on port {}", app.listen)));
                continue;
            }
            join(self.claim(app, host, path));
        }
        usable.map(|usable| usable.backend)
    }

    /// Validates an application's address and domains, and chooses its path. Returns `None` if it has no path yet.
    fn way(&mut self, member: &Member, app: &App, is_listed: bool) -> Result<Option<Way>, Refusal> {
        if is_listed {
            return Ok(Some(self.paths.listed(self.map, app, self.map.listed_destination(member, app)?)));
        }
        self.limited.check(self.map, member, app)?;
        self.paths.choose(self.map, member, app, self.map.destination(member, app)?)
    }

    fn claim(&mut self, app: &App, host: Option<DomainPattern>, path: PathPrefix) -> &mut Claim {
        let key = (app.listen, app.protocol.transport(), host, path);
        self.claims.entry(key).or_default().entry(app.name.clone()).or_default()
    }

    /// Reports a refused claim, unless the member is down.
    fn refuse(&mut self, member: &Member, app: &App, reason: HealthReason, refusal: Refusal) {
        if reason.health() != BackendHealth::Down {
            self.refused.push(refusal.of(member.id, &app.name));
        }
    }
}

/// Lets each watched program answer what the other one fails. `backends` are those of one member, with their offered ports.
/// After the watch, that holds on for the open requests of the program that drains.
fn pair_programs(watched: &[Takeover], backends: &[(Port, AppState, Arc<Backend>)]) -> Vec<ProgramPair> {
    let at = |wanted: Port| backends.iter().filter(move |(port, ..)| *port == wanted).map(|(.., backend)| backend);
    let pair = |takeover: &Takeover| {
        let new = at(takeover.new).next()?;
        let old = at(takeover.old).find(|old| old.app == new.app && old.address != new.address)?;
        Some(ProgramPair { takeover: *takeover, old: Arc::clone(old), new: Arc::clone(new) })
    };
    let pairs: Vec<ProgramPair> = watched.iter().filter_map(pair).collect();
    for (_, state, backend) in backends {
        let mut both_ways = pairs.iter().flat_map(|ProgramPair { old, new, .. }| [(old, new), (new, old)]);
        let other = both_ways.find(|(one, _)| Arc::ptr_eq(one, backend)).map(|(_, other)| Arc::clone(other));
        if other.is_some() || !state.is_draining() {
            backend.load.set_other_program(other);
        }
    }
    pairs
}

/// Returns the settings with which an application claims its routes. Of an unusable one, only the protections count.
fn offered_settings(app: &App, is_usable: bool) -> Arc<AppSettings> {
    let mut settings = if is_usable { Arc::clone(&app.settings) } else { Arc::new(app.settings.protections()) };
    let clients = app.clients();
    // The default protects a route like a list that is written out.
    if !clients.is_any() && settings.root.clients.is_none() {
        Arc::make_mut(&mut settings).root.clients = Some(clients);
    }
    settings
}

/// Returns the members whose offers count, the healthiest first: of two runs at one address, that one decides.
///
/// The routes of a node that went down stay, so that clients are told to try again. They end when a
/// node with the same name is there, perhaps with another offer, or has left since.
fn members(roster: &Roster) -> Vec<&Member> {
    let health = |member: &Member| HealthReason::of(member).health();
    let (left, mut members): (Vec<&Member>, Vec<&Member>) =
        roster.members.iter().partition(|member| member.state == MemberState::Left);
    let present: HashSet<&NodeName> = members
        .iter()
        .filter(|member| health(member) != BackendHealth::Down)
        .filter_map(|member| member.name.as_ref())
        .collect();
    let mut left_at: HashMap<&NodeName, SystemTime> = HashMap::new();
    for (name, since) in left.iter().filter_map(|member| Some((member.name.as_ref()?, member.since))) {
        let latest = left_at.entry(name).or_insert(since);
        *latest = since.max(*latest);
    }
    let is_replaced = |name: &NodeName, member: &Member| {
        present.contains(name) || left_at.get(name).is_some_and(|left| *left >= member.since)
    };
    members.retain(|member| {
        health(member) != BackendHealth::Down || member.name.as_ref().is_some_and(|name| !is_replaced(name, member))
    });
    members.sort_by_key(|member| health(member));
    members
}

fn backend(member: &Member, node_name: &NodeName, app: &App, way: &Way, load: Arc<Load>) -> Backend {
    let exact = |domain: &DomainPattern| match domain {
        DomainPattern::Exact(name) => Some(name.clone()),
        DomainPattern::Wildcard(_) => None,
    };
    Backend {
        app: app.name.clone(),
        node: member.id,
        node_name: node_name.clone(),
        address: way.address,
        protocol: app.protocol,
        domain: app.domains.iter().find_map(exact).filter(|_| app.protocol.is_tls()),
        tunnel: way.tunnel.clone(),
        has_domains: !app.domains.is_empty(),
        settings: Arc::clone(&app.settings),
        limits: app.settings.limits,
        weight: app.weight,
        priority: 0,
        is_far: false,
        tenths: FULL_SHARE,
        cookie: None,
        load,
    }
}

/// Returns each host and path that an application claims. `/api` and `/api/` are the same route.
pub(super) fn claimed_routes(app: &App) -> Vec<(Option<DomainPattern>, PathPrefix)> {
    if app.is_internal() {
        return Vec::new();
    }
    if !app.has_domains() {
        return vec![(None, PathPrefix::root())];
    }
    let paths = || app.paths.iter().take(PATHS_MAX).map(PathPrefix::trimmed);
    match app.domains.as_slice() {
        [] => paths().map(|path| (None, path)).collect(),
        some => some.iter().flat_map(|domain| paths().map(move |path| (Some(domain.clone()), path))).collect(),
    }
}
