//! Reads the offers of a roster: which endpoints exist, and which routes their applications claim.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use scrimp_model::app::{App, AppSettings, AppState, AppStatus, Transport, claimed_routes};
use scrimp_model::deploy::Takeover;
use scrimp_model::member::{Member, MemberState, NodeId, Role, Roster};
use scrimp_model::name::{AppName, DomainPattern, NodeName, PathPrefix, Port};
use scrimp_model::network::unwrap_ipv4;
use scrimp_model::pool_settings::Allow;
use scrimp_model::share::{KeyOwner, Owner};

use super::budget::Prices;
use super::claims::{Claim, Claims, ReadyBackend, RouteKey};
use super::destination::{ClusterMap, Refusal};
use super::endpoint::Endpoints;
use super::limited::LimitedOffers;
use super::paths::{Addresses, Paths, Way};
use super::primary::Candidate;
use super::stable_alias::StableAliases;
use super::verdicts::{Verdict, Verdicts, unusable};
use super::{Aliases, Endpoint, EndpointKey, ListedApp, ListedBackend, PoolInputs, Pools, Refused};
use crate::backend::{Backend, BackendHealth, ConnectFailure, FULL_SHARE, HealthReason, Load};

/// The old and the new program of an application, while both run during `scrimp restart --watch`.
#[derive(Debug, Clone)]
pub struct ProgramPair {
    /// The backend's announcement of the deploy: the ports of the old and the new program, and the deadline.
    pub takeover: Takeover,
    /// The program that the deploy replaces.
    pub old: Arc<Backend>,
    /// The program that the deploy has started.
    pub new: Arc<Backend>,
}

/// The result of reading the offers of all members and the lists from service discovery: the addresses of the
/// applications (endpoints), and the routes that they claim.
pub(super) struct Offers {
    pub(super) endpoints: HashMap<EndpointKey, Endpoint>,
    pub(super) addresses: Addresses,
    pub(super) aliases: Arc<Aliases>,
    /// The applications that claim each route.
    pub(super) claims: BTreeMap<RouteKey, Claims>,
    /// The applications that claim each internal name. Internal applications are reached by name instead of by route.
    pub(super) internal: Claims,
    /// The machines that offer each internal application. If the application is a database, its primary is elected from
    /// them.
    pub(super) candidates: BTreeMap<AppName, Vec<Candidate>>,
    pub(super) refused: Vec<Refused>,
    pub(super) watched: Vec<ProgramPair>,
    pub(super) verdicts: Verdicts,
    /// The time at which the health of the endpoints must be judged again, even if nothing changes.
    pub(super) recheck_at: Option<Instant>,
}

impl Offers {
    /// Reads the offers in `roster`, and the applications from service discovery in `inputs`. Endpoints that already
    /// exist in the `last` pools keep their state.
    pub(super) fn read(last: &Pools, roster: &Roster, map: &ClusterMap<'_>, inputs: &PoolInputs, now: Instant) -> Self {
        let members = members(roster);
        let verdicts = last.cache.verdicts.next(&members, Prices::of(&inputs.settings));

        let mut reader = OfferReader {
            allow: &inputs.settings.allow,
            limited: LimitedOffers::new(inputs, &members),
            can_hold: inputs.settings.can_hold,
            balancers: roster.active(Role::Balancer),
            map,
            paths: Paths::new(last, inputs, roster),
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
        let (mut endpoints, recheck_at) = endpoints.finish();
        let mut aliases = paths.finish(&endpoints);

        let mut stable_aliases = StableAliases { last, inputs, addresses: &addresses, aliases: &mut aliases };
        for member in &members {
            stable_aliases.assign(member, &mut endpoints);
        }

        Self { endpoints, addresses, aliases, claims, internal, candidates, refused, watched, verdicts, recheck_at }
    }
}

/// How this balancer has learned of a backend.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The backend runs scrimp, and sends its own offer. Its credential and `lb.allow` restrict which routes it may
    /// claim.
    Gossip,
    /// This balancer's service discovery lists the backend, with a failover priority. The application comes from the
    /// balancer's own configuration, so the backend may be at any port, even on this machine.
    Listed { priority: u16 },
}

impl Source {
    fn is_listed(self) -> bool {
        matches!(self, Self::Listed { .. })
    }

    /// Returns the failover priority that service discovery gives the backend, or 0 for a backend from the gossip. It
    /// is added to the application's setting `priority`.
    fn priority(self) -> u16 {
        match self {
            Self::Gossip => 0,
            Self::Listed { priority } => priority,
        }
    }
}

/// One application of one member.
#[derive(Clone, Copy)]
pub(super) struct OfferedApp<'a> {
    pub(super) member: &'a Member,
    pub(super) node_name: &'a NodeName,
    pub(super) app: &'a App,
    /// The state that the member reports for the application.
    state: AppState,
    source: Source,
}

impl OfferedApp<'_> {
    pub(super) fn owner(self) -> Owner {
        // Whoever writes to a list of backends chooses their names, so these must not give shares of their own.
        let key = if self.source.is_listed() { KeyOwner::BALANCER } else { KeyOwner::of(self.member) };
        key.site(&self.app.name)
    }
}

/// This balancer's judgement of an offered application.
#[derive(Clone, Copy)]
struct Health {
    /// The application's reported state, except that a busy application counts as ready.
    state: AppState,
    reason: HealthReason,
    /// Whether the application's node is down, and is reached directly instead of through the tunnel, which would
    /// authenticate it. Its address may belong to someone else by now, so it gets no requests even if no other backend
    /// is left.
    is_unproved: bool,
}

/// Builds the [`Offers`], one application at a time.
struct OfferReader<'a> {
    allow: &'a Allow,
    limited: LimitedOffers<'a>,
    /// Whether the proxy can hold requests until a backend is ready. nginx and HAProxy cannot: see
    /// [`PoolSettings::can_hold`](scrimp_model::pool_settings::PoolSettings::can_hold).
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
    /// Adds the applications that `members` offer, except those that `verdicts`, the results of validating the offers,
    /// exclude.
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

                let offered = OfferedApp { member, node_name: name, app, state: *state, source: Source::Gossip };
                if let Some(backend) = self.add_app(offered, refusal) {
                    backends.push((app.port, *state, backend));
                }
            }

            self.watched.extend(pair_programs(&member.deploys.watched, &backends));
        }
    }

    /// Adds the applications from service discovery. `me` is this balancer.
    fn add_listed(&mut self, listed: &[ListedApp], me: NodeId) {
        for ListedApp { app, backends } in listed {
            // Claim the routes even if service discovery has found no backend, so that clients get 503 and not 404.
            let offered = offered_settings(app, true);
            for (host, path) in claimed_routes(app) {
                let claim = self.claim(app, host, path);
                claim.has_unlimited = true;
                claim.offered.push(Arc::clone(&offered));
                claim.drains.add(app.status);
                claim.nodes.push(me);
            }

            for ListedBackend { member, priority } in backends {
                let (Some(name), Some(offer)) = (&member.name, &member.offer) else { continue };
                let source = Source::Listed { priority: *priority };
                for (app, state) in &offer.apps {
                    self.add_app(OfferedApp { member, node_name: name, app, state: *state, source }, unusable(app));
                }
            }
        }
    }

    /// Registers the address (endpoint) of one application and its claims on routes, or refuses the application.
    /// `unusable` is the reason why this balancer cannot apply the application's settings, if there is one.
    ///
    /// Returns the application's backend if this balancer may connect to it, whatever its state.
    fn add_app(&mut self, offered: OfferedApp<'_>, unusable: Option<Refusal>) -> Option<Arc<Backend>> {
        if offered.app.is_internal() {
            self.add_candidate(offered);
        }

        let app = &*offered.app.as_balanced();
        let offered = OfferedApp { app, ..offered };
        let member = offered.member;

        let way = match self.way(offered) {
            Ok(way) => way?,
            Err(refusal) => {
                self.refuse(member, app, HealthReason::of(member), refusal);
                return None;
            }
        };
        let health = self.judge_health(offered, &way);

        if let Err(refusal) = self.check_port(offered) {
            self.refuse(member, app, health.reason, refusal);
            return None;
        }

        // An unusable application gets no endpoint, but still claims its routes. Otherwise a broader route would get
        // the requests that the application's settings may protect.
        let settings = offered_settings(app, unusable.is_none());
        let status = if unusable.is_none() { app.status } else { AppStatus::default() };
        let backend = match unusable {
            Some(refusal) => {
                self.refuse(member, app, health.reason, refusal);
                None
            }
            None => self.add_endpoint(offered, &way, health),
        };
        self.add_claims(offered, health, &settings, status, backend.as_ref());

        backend.map(|ready| ready.backend)
    }

    /// Adds the node that offers an internal application to the candidates for that application's primary, if the
    /// node's credential allows the application.
    fn add_candidate(&mut self, offered: OfferedApp<'_>) {
        let OfferedApp { member, node_name, app, state, .. } = offered;
        if self.limited.check(self.map, member, &app.as_balanced()).is_err() {
            return;
        }

        self.candidates.entry(app.name.clone()).or_default().push(Candidate {
            node: member.id,
            name: node_name.clone(),
            ip: member.address.ip(),
            app: app.clone(),
            state,
            health: HealthReason::of(member).health(),
        });
    }

    /// Validates an application's address and domains, and chooses how to reach it: directly or through the tunnel.
    /// Returns `None` if there is no way to reach it yet.
    fn way(&mut self, offered: OfferedApp<'_>) -> Result<Option<Way>, Refusal> {
        let OfferedApp { member, app, source, .. } = offered;
        match source {
            Source::Gossip => {
                self.limited.check(self.map, member, app)?;
                let destination = self.map.destination(member, app)?;
                self.paths.choose(self.map, member, app, destination)
            }
            Source::Listed { .. } => {
                let destination = self.map.listed_destination(member, app)?;
                Ok(Some(self.paths.listed(self.map, app, destination)))
            }
        }
    }

    /// Determines an application's health from what its node reports, and from what this balancer observes when it
    /// connects over `way`.
    fn judge_health(&mut self, offered: OfferedApp<'_>, way: &Way) -> Health {
        let OfferedApp { member, app, state, source, .. } = offered;
        let reported = HealthReason::of(member);

        // Only the tunnel authenticates the backend. The address of a node that is down, such as a spot instance, may
        // soon belong to someone else, so data from that address proves nothing.
        let is_unproved = source == Source::Gossip && way.tunnel.is_none() && reported == HealthReason::NodeDown;
        // A backend from service discovery that fails its health check stays unhealthy even while it responds to
        // requests, because its responses may be errors.
        let fails_listed_check = source.is_listed() && reported.health() != BackendHealth::Healthy;

        let reason = if is_unproved || fails_listed_check {
            reported
        } else {
            let lacks_tunnel = way.tunnel.as_ref().is_some_and(|target| !self.paths.has_tunnel(target));
            self.endpoints.judge(member, &(app.name.clone(), way.address), lacks_tunnel)
        };
        if state != AppState::Busy {
            return Health { state, reason, is_unproved };
        }

        // An application whose health check times out counts as ready, but with a worse health.
        let reason = match (source, reason) {
            // The health check on the application's own machine times out too. So this balancer's connect has timed out
            // because of a full listen queue, and not because of a firewall.
            (Source::Gossip, HealthReason::CannotConnect { failure: ConnectFailure::NoAnswer, is_serving }) => {
                HealthReason::CannotConnect { failure: ConnectFailure::Silent, is_serving }
            }
            _ => reason.with_check_timeout(),
        };
        Health { state: AppState::Ready, reason, is_unproved }
    }

    /// Checks that `lb.allow` lets an application claim its listen port. Internal applications and those from service
    /// discovery are exempt.
    fn check_port(&self, offered: OfferedApp<'_>) -> Result<(), Refusal> {
        let OfferedApp { member, app, source, .. } = offered;
        let ip = unwrap_ipv4(member.address.ip());
        if source.is_listed() || app.is_internal() || self.allow.allows_port(ip, app.listen) {
            return Ok(());
        }

        Err(allow_refusal(self.allow, ip, &format!("port {}", app.listen)))
    }

    /// Checks that `lb.allow` lets an application claim `host`, or any host for `None`. Applications from service
    /// discovery are exempt.
    fn check_host(&self, offered: OfferedApp<'_>, host: Option<&DomainPattern>) -> Result<(), Refusal> {
        let OfferedApp { member, app, source, .. } = offered;
        let ip = unwrap_ipv4(member.address.ip());
        if source.is_listed() || self.allow.allows(ip, app.listen, host) {
            return Ok(());
        }

        let host = host.map_or_else(|| "any host".to_owned(), ToString::to_string);
        Err(allow_refusal(self.allow, ip, &format!("{host} on port {}", app.listen)))
    }

    /// Adds the endpoint of an application, and returns its backend. Returns `None` if the backend must get no
    /// requests: a healthier process of the same node has the same address (as after a restart), or the address may
    /// belong to someone else by now.
    fn add_endpoint(&mut self, offered: OfferedApp<'_>, way: &Way, health: Health) -> Option<ReadyBackend> {
        let OfferedApp { member, app, source, .. } = offered;

        self.addresses.insert((member.id, app.name.clone(), app.port), way.address);
        let (load, since) = self.endpoints.add(way, offered, health.reason, health.state)?;
        if health.is_unproved {
            return None;
        }

        let limits = app.settings.limits.share(self.balancers);
        let priority = source.priority().saturating_add(app.settings.priority);
        Some(ReadyBackend {
            health: health.reason.health(),
            since,
            distance: member.distance,
            is_listed: source.is_listed(),
            backend: Arc::new(Backend { priority, limits, ..backend(offered, way, load) }),
        })
    }

    /// Registers the application's claim on each of its routes that `lb.allow` permits, or on its name if it is
    /// internal. Adds `backend` to these claims if its state lets it serve requests.
    fn add_claims(
        &mut self,
        offered: OfferedApp<'_>,
        health: Health,
        settings: &Arc<AppSettings>,
        status: AppStatus,
        backend: Option<&ReadyBackend>,
    ) {
        let OfferedApp { member, node_name, app, .. } = offered;
        let first_domain = if member.is_limited() { app.domains.iter().min() } else { None };
        let key = offered.owner().key;
        let may_serve = match health.state {
            AppState::Ready | AppState::Busy | AppState::Finishing => true,
            AppState::Pausing | AppState::Closing => !self.can_hold && !app.is_internal(),
            AppState::Starting | AppState::Draining => false,
        };

        let join = |claim: &mut Claim| {
            claim.has_unlimited |= !member.is_limited();
            claim.first_domain = claim.first_domain.iter().chain(first_domain).min().cloned();
            claim.key = Some(claim.key.map_or(key, |other| other.min(key)));

            // Keep the placeholder settings of a skipped site out of the merge. They would change who may reach the
            // application on the other machines, and how its pages are cached.
            if app.status.is_held {
                claim.held = Some(Arc::clone(settings));
            } else {
                claim.offered.push(Arc::clone(settings));
                claim.drains.add(status);
            }

            if health.reason.health() != BackendHealth::Down {
                claim.nodes.push(member.id);
                claim.names.insert(node_name.clone());
                claim.is_in_service |= !status.stays_drained;
            }

            if may_serve && let Some(backend) = backend {
                let backends = if health.state.is_draining() { &mut claim.draining } else { &mut claim.ready };
                backends.push(backend.clone());
            }
        };

        if app.is_internal() {
            join(self.internal.entry(app.name.clone()).or_default());
        }

        // A deleted application claims no route while it finishes its last requests. The route would have no backend,
        // so new requests would wait for one, and the status would report an outage.
        let is_deleted = member.offer.as_ref().is_some_and(|offer| offer.deleted.contains(&app.name));
        if is_deleted && !may_serve {
            return;
        }

        // Likewise, a replaced version gives up the routes that its successor lacks, once it is no longer in reserve.
        let mut routes = claimed_routes(app);
        let is_retiring = health.state.is_draining() && health.state != AppState::Finishing;
        if is_retiring && let Some(successor) = serving_version(member, &app.name) {
            let kept: BTreeSet<_> = claimed_routes(successor).into_iter().collect();
            let port_of = |app: &App| (app.listen, app.protocol.transport());
            routes.retain(|route| port_of(successor) == port_of(app) && kept.contains(route));
        }

        for (host, path) in routes.into_iter().chain(inherited_routes(member, app)) {
            match self.check_host(offered, host.as_ref()) {
                Ok(()) => join(self.claim(app, host, path)),
                Err(refusal) => self.refuse(member, app, health.reason, refusal),
            }
        }
    }

    /// Returns the claim of `app` for one route, and creates it if it is new.
    fn claim(&mut self, app: &App, host: Option<DomainPattern>, path: PathPrefix) -> &mut Claim {
        let key = (app.listen, app.protocol.transport(), host, path);
        self.claims.entry(key).or_default().entry(app.name.clone()).or_default()
    }

    /// Records that this balancer refuses `app` of `member`, so that the refusal is reported. Does nothing if `reason`
    /// says that the member is down.
    fn refuse(&mut self, member: &Member, app: &App, reason: HealthReason, refusal: Refusal) {
        if reason.health() != BackendHealth::Down {
            self.refused.push(refusal.of(member.id, &app.name));
        }
    }
}

/// Returns the applications of `member` with this name. A deploy has two: the old and the new version.
fn versions<'a>(member: &'a Member, name: &AppName) -> impl Iterator<Item = &'a (App, AppState)> {
    member.offer.iter().flat_map(|offer| &offer.apps).filter(move |(app, _)| app.name == *name)
}

/// Returns the first version of an application of `member` that does not drain.
fn serving_version<'a>(member: &'a Member, name: &AppName) -> Option<&'a App> {
    versions(member, name).find(|(_, state)| !state.is_draining()).map(|(app, _)| app)
}

/// Returns the routes of a replaced version of `app` that only a broader route of `app` covers, as after a deploy that
/// changes a domain to a wildcard. The replaced version claims them while it is in reserve, so the trial of `app` would
/// not see their requests.
fn inherited_routes(member: &Member, app: &App) -> Vec<(Option<DomainPattern>, PathPrefix)> {
    // Take only one version of each kind, so that an offer with many cannot multiply its routes.
    let is_successor = serving_version(member, &app.name).is_some_and(|new| new.port == app.port);
    let Some((old, _)) = versions(member, &app.name).find(|(_, state)| state.is_draining()) else { return Vec::new() };

    let is_http = |app: &App| app.protocol.transport() == Transport::Http && !app.is_internal();
    if !is_successor || !is_http(app) || !is_http(old) || old.listen != app.listen {
        return Vec::new();
    }

    let covers_host = |host: &Option<DomainPattern>| {
        app.domains.is_empty() || host.as_ref().is_some_and(|host| app.domains.iter().any(|own| own.covers(host)))
    };
    // `strip-path` removes the prefix of the route, so it works only at the application's own paths.
    let covers_path = |path: &PathPrefix| {
        app.paths.iter().any(|own| own == path || (!app.settings.strip_path && own.covers(path.as_str())))
    };

    let own: BTreeSet<_> = claimed_routes(app).into_iter().collect();
    let mut routes = Vec::from_iter(claimed_routes(old));
    routes.retain(|route| !own.contains(route) && covers_host(&route.0) && covers_path(&route.1));
    routes
}

/// Pairs the old and the new program of each restart with `--watch`, so that a request which fails at one can be
/// retried at the other. `backends` are those of one member, with their offered ports and states.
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

        // When the period of `scrimp restart --watch` is over, the draining program of the deploy stays paired with the
        // one that keeps serving, so that its open requests can still be retried there.
        if other.is_some() || !state.is_draining() {
            backend.load.set_other_program(other);
        }
    }

    pairs
}

/// Returns the settings that an application contributes to the routes that it claims. If this balancer cannot use the
/// application, returns only the settings that restrict access.
fn offered_settings(app: &App, is_usable: bool) -> Arc<AppSettings> {
    let mut settings = if is_usable { Arc::clone(&app.settings) } else { Arc::new(app.settings.protections()) };
    let clients = app.clients();
    // If the setting `clients` is unset and its default restricts access, as for plain TCP ports, store that default in
    // the settings. It then protects the route like an explicit allowlist.
    if !clients.is_any() && settings.root.clients.is_none() {
        Arc::make_mut(&mut settings).root.clients = Some(clients);
    }

    settings
}

/// Returns the members whose offers the balancer uses, the healthiest first. If the old and the new process of a
/// restarted node have the same address, the healthier one thus defines the endpoint.
///
/// A node that is down is included, so that its routes stay and clients are told to try again. It is dropped when a
/// node with the same name is up, perhaps with another offer, or has left the cluster since.
fn members(roster: &Roster) -> Vec<&Member> {
    let health = |member: &Member| HealthReason::of(member).health();
    let (left, mut members): (Vec<&Member>, Vec<&Member>) =
        roster.members.iter().partition(|member| member.state == MemberState::Left);

    let up_names: HashSet<&NodeName> = members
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
        up_names.contains(name) || left_at.get(name).is_some_and(|left| *left >= member.since)
    };
    members.retain(|member| {
        health(member) != BackendHealth::Down || member.name.as_ref().is_some_and(|name| !is_replaced(name, member))
    });

    members.sort_by_key(|member| health(member));
    members
}

/// Creates the `Backend` for an application, with neutral values for the caller to adjust: limits that are not divided
/// among the balancers, priority 0, and a full share of the traffic.
fn backend(offered: OfferedApp<'_>, way: &Way, load: Arc<Load>) -> Backend {
    let OfferedApp { member, node_name, app, .. } = offered;
    let exact = |domain: &DomainPattern| match domain {
        DomainPattern::Exact(name) => Some(name.clone()),
        DomainPattern::Wildcard(_) => None,
    };

    let domain = if app.protocol.is_tls() { app.domains.iter().find_map(exact) } else { None };

    Backend {
        app: app.name.clone(),
        node: member.id,
        node_name: node_name.clone(),
        pass: member.pass.clone(),
        owner: offered.owner(),
        address: way.address,
        protocol: app.protocol,
        domain,
        tunnel: way.tunnel.clone(),
        has_domains: !app.domains.is_empty(),
        settings: Arc::clone(&app.settings),
        status: app.status,
        limits: app.settings.limits,
        weight: app.weight,
        priority: 0,
        is_far: false,
        tenths: FULL_SHARE,
        cookie: None,
        load,
    }
}

/// Describes why `lb.allow` refuses a claim by the backend at `ip`. Mentions the address only if a rule depends on
/// networks.
fn allow_refusal(allow: &Allow, ip: IpAddr, claim: &str) -> Refusal {
    let has_networks = allow.rules.iter().any(|rule| !rule.networks.is_empty());
    let backends = if has_networks { format!("a backend at {ip}") } else { "backends".to_owned() };
    Refusal {
        reason: format!("lb.allow does not let {backends} claim {claim}"),
        fix: "allow it in lb.allow of the balancer, or have the application ask for something else",
    }
}
