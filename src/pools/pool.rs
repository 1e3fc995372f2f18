//! The routing table: computes the routes and their backend pools from the roster.
//!
//! A route is a listen port, a host and a path prefix. Its [`Pool`] holds the backends that offer it. Backends of one
//! application may offer different routes; each serves its own.
//!
//! # From the roster to the pools
//!
//! [`Pools::next_with`] takes the last pools, the roster of the gossip and the [`PoolInputs`], and runs these steps:
//!
//! 1. **Read the offers** (`offers.rs`). Applications from service discovery ([`ListedApp`]) are read like offered ones.
//!    - `verdicts.rs` validates the settings, and `budget.rs` limits the memory that they take.
//!    - `limited.rs` checks the node's pass, and `destination.rs` the address. `lb.allow` must permit each route.
//!    - `paths.rs` chooses the direct [`Path`] or the tunnel. `alias.rs` gives a tunnelled application its address.
//!    - `endpoint.rs` creates the [`Endpoint`], with its health and its load counters.
//!    - In generate mode, `stable_alias.rs` lets the new program of a deploy take over the address of the old one.
//!    - The application then *claims* each of its routes.
//! 2. **Elect one machine for each database** (`primary.rs`).
//! 3. **Reserve ports.** The balancer leaves ports to the applications on its own machine (`local_ports.rs`),
//!    and reserves ports 80 and 443 for the ready path (`ready_port.rs`) and for automatic HTTPS (`https.rs`).
//! 4. **Assign each route to one application, and build its pool** (`claims.rs`). Among rival claims, the application
//!    that had the route first wins, or else the one with the smallest name. `ejection.rs` takes [outliers](Ejection) out
//!    of the pool, and `slow_start.rs` gives a new backend its full share of requests only after 10 s.
//! 5. **Keep the routes that have lost their backends** (`claims.rs`), so that clients get 503 and not 404. An HTTP route
//!    stays for a minute, or for a week [in maintenance](Pool::is_in_maintenance). Balancers share and save their routes
//!    (`known.rs`). The routes of a deleted site do not stay (`deleted.rs`). A protected route stays until the user opens
//!    it (`protected.rs`).
//! 6. **Add automatic HTTPS** (`https.rs`): copy the routes of port 80 to port 443 for the [`SecureHosts`], and redirect
//!    their clients.
//! 7. **Build the pools of internal applications** (`claims.rs`), which have no routes ([`Pools::internal`]).
//! 8. **Index the routes** by port, host and path (`routes.rs`).
//!
//! [`Pools::refused`] lists the offers that a step has refused, with the reasons.
//!
//! The result is immutable. Values that connections change (counters, the position of round robin) are atomics behind
//! `Arc`s, which the next pools take over.
//!
//! A request then finds its pool in [`Pools::ports`], must pass the setting `clients` (`access.rs`) and the
//! [rules](Pool::rules) of its path, and gets a backend from [`Pool::pick`].
//!
//! Four files are not part of these steps: `pace.rs` limits how often changed offers reach them, `origin.rs` decides
//! whether a cached response is still valid, `snapshot.rs` serializes the routes, and `workers.rs` remembers the workers.
//!
//! # Which backends get requests
//!
//! The [`Condition`](crate::backend::Condition) of an endpoint decides whether it gets requests:
//!
//! - A state that the backend reports itself (starting, draining, leaving) takes effect immediately.
//! - A backend is suspected while it does not respond to this balancer's probes. It is down if gossip also reports its
//!   node as down. Data that it sent within the last second ([`EVIDENCE`]) outweighs both.
//! - A backend is also suspected while this balancer cannot connect to the application, or while it lacks a tunnel that
//!   it needs.
//! - A backend is busy while its health check times out, or while the application responds to nothing.
//! - If a route has no healthy backend left, the busy ones serve it as a last resort, or else the suspected ones, or else
//!   the tunnelled backends that are down. A node that is down is never tried directly, because its address may belong
//!   to someone else by now.
//!
//! A backend that begins to drain still serves the routes that have no other working backend, while its open requests
//! finish ([`AppState::Finishing`]).
//!
//! Among the usable backends, those with the smallest priority number serve. The others are backups: a request fails
//! over to a backup if it cannot be sent to any serving backend.

mod access;
mod alias;
mod budget;
mod claims;
mod deleted;
mod destination;
mod ejection;
mod endpoint;
mod https;
mod known;
mod limited;
mod local_ports;
mod offers;
mod origin;
mod pace;
mod paths;
mod primary;
mod protected;
mod ready_port;
mod routes;
mod slow_start;
mod snapshot;
mod stable_alias;
mod verdicts;
mod workers;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Instant;

use access::RemoteMember;
pub use alias::Aliases;
pub use budget::check_overlap;
use claims::{RouteBuilder, Tables};
use deleted::Deletions;
use destination::ClusterMap;
pub use destination::Machine;
pub use ejection::{Choice, Ejection};
pub use endpoint::{ConnectFailures, EVIDENCE, Endpoint, EndpointKey, Unreachable};
pub use https::{AutoHttps, SecureHosts};
pub use known::{is_known_routes_line, read_known_routes};
pub use local_ports::{LocalApp, LocalPorts, PORT_RESERVATION};
use offers::Offers;
pub use offers::ProgramPair;
pub use origin::{Origin, Validity};
pub use pace::OfferPace;
pub use paths::{Addresses, Path};
pub use primary::{Database, Elections, Votes, WaitingOffer};
pub use protected::Protections;
pub use routes::{HttpRoutes, PortRoutes, Route, TcpRoutes};
use scrimp_model::alert::Awaited;
use scrimp_model::app::{App, AppKey, AppSettings, AppState, IpProtocol, RuleTable, Transport};
use scrimp_model::closed_id::ClosedId;
use scrimp_model::member::{Member, NodeId, Roster};
use scrimp_model::name::{AppName, DomainPattern, NodeName, Port};
use scrimp_model::pass::{Pass, PassDigest};
use scrimp_model::path::RequestPath;
use scrimp_model::pool_settings::PoolSettings;
use scrimp_model::ready_path::Identity;
use scrimp_model::share::Owner;
use scrimp_model::tunnel::{INTERNAL_LISTEN, LocalApps, is_internal};
pub use snapshot::{MissingPool, Snapshot};
pub use verdicts::UPGRADE_FIX;
use verdicts::Verdicts;
pub use workers::{KnownWorkers, WorkerFate};

use crate::backend::{AppLoad, Backend, BackendHealth, ConnectFailure, Drain, HealthReason, Lease, Load};
use crate::balance::{Balancer, CookieKey};
use crate::outlier::Findings;

/// All that [`Pools::next`] needs besides the roster: the balancer's settings, and its observations.
///
/// Each field has one source. The node collects their newest values for each computation.
#[derive(Debug, Clone, Default)]
pub struct PoolInputs {
    /// The gossip's roster, before the offers of removed backends were taken out: see [`Pools::roster`].
    pub source: Weak<Roster>,
    /// Whether this balancer still waits for the routes that other balancers know: see [`Pools::may_lack_routes`].
    pub may_lack_routes: bool,
    /// The balancer's settings from `[lb]`.
    pub settings: PoolSettings,
    /// The machine on which this balancer runs.
    pub machine: Machine,
    /// The secret key for the cookies of sticky sessions (the policy `cookie`) and of the setting `challenge`.
    pub cookie_key: CookieKey,
    /// The endpoints to which this balancer cannot connect. They get requests only as a last resort.
    pub connect_failures: Arc<ConnectFailures>,
    /// The nodes that have a tunnel to this balancer.
    pub tunnels: Arc<HashSet<PassDigest>>,
    /// The endpoints that this balancer reaches through the tunnel, but whose port also accepts direct connections at
    /// their node's address.
    pub open_ports: Arc<HashSet<EndpointKey>>,
    /// The loopback addresses that cannot be assigned to tunnelled endpoints as aliases, because another process
    /// listens there.
    pub taken_aliases: Arc<HashSet<SocketAddr>>,
    /// The addresses of this balancer's own applications.
    pub local_apps: Arc<LocalApps>,
    /// The result of outlier detection.
    pub findings: Arc<Findings>,
    /// The hosts that get automatic HTTPS on port 443.
    pub secure_hosts: SecureHosts,
    /// The applications from service discovery, whose backends run no scrimp.
    pub listed: Arc<Vec<ListedApp>>,
    /// The nodes that `scrimp revoke` has removed since the pools were last computed.
    pub removed: BTreeSet<NodeName>,
    /// What other balancers and the seed stores know about the election of each database's primary machine.
    pub votes: Votes,
    /// The workers that other balancers, the seed stores and the previous process have reported since the last pools.
    pub learned_workers: Vec<KnownWorkers>,
    /// The protected routes that other balancers, the seed stores and the previous process have reported since the last
    /// pools.
    pub learned_protections: Vec<Protections>,
    /// The closed routes that a running `scrimp open` opens.
    pub opened: Option<ClosedId>,
}

/// An application whose backends run no scrimp. This balancer gets their addresses from a list (service discovery).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedApp {
    /// The application. Its port and weight are the defaults for backends for which service discovery reports none.
    pub app: App,
    /// The backends that service discovery currently lists.
    pub backends: Vec<ListedBackend>,
}

/// A backend that runs no scrimp, and that the balancer knows from service discovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedBackend {
    /// The backend represented as if it were a cluster member that offers just this one application.
    pub member: Member,
    /// The failover priority: see [`Backend::priority`].
    pub priority: u16,
}

/// The backends of one route, and how to choose among them.
#[derive(Debug)]
pub struct Pool {
    /// The application that the route belongs to.
    pub app: AppName,
    /// The application's first domain in alphabetical order, if all backends of the route are restricted to certain
    /// domains. It distinguishes applications that have the same name but belong to different sites: see
    /// [`Pool::scope`].
    pub site: Option<DomainPattern>,
    /// The share that is charged for a request before it has a backend. If several keys offer the route, one of them
    /// stands for all, and stays the same while they do.
    pub owner: Owner,
    /// The settings that hold for the whole pool, before a backend is chosen: see [`AppSettings::of_pool`].
    pub settings: Arc<AppSettings>,
    /// The merged table of the settings that can differ by path, plus the settings `canonical` and `strip-path`. `None`
    /// if no backend has such a setting. For HTTP, the `clients` allowlists in this table replace that of
    /// [`Pool::settings`].
    pub rules: Option<Arc<RuleTable>>,
    /// The backends that get new requests, sorted by address. May be empty.
    pub backends: Vec<Arc<Backend>>,
    /// The backup backends: those with larger priority numbers, the smallest first. They get the requests that none of
    /// `backends` takes.
    pub backups: Vec<Arc<Backend>>,
    /// Whether `backends` are busy, suspected or down, and used only because the route has no healthy one.
    pub is_last_resort: bool,
    /// The time since which the user has drained all backends of the pool, which lasts until `scrimp undrain`. `None`
    /// if the pool is not drained. The last backend may still serve for a moment after this time.
    pub drained_since: Option<Instant>,
    /// The effect of outlier detection: the backends ejected from `backends`, and the running tests that send some of a
    /// suspicious backend's requests to another one to compare their errors.
    pub ejection: Ejection,
    /// The load balancing policy and its state.
    pub balancer: Balancer,
}

/// The key of an application in a table of limits: its name and its site.
pub type Scope<'a> = (&'a AppName, Option<&'a DomainPattern>);

impl Pool {
    /// Returns the key under which the limits count the application's clients: its name and its site's domain. With the
    /// name alone, a backend that was invited only for certain domains could use up another site's limits by copying
    /// its application's name. It cannot copy that site's domain.
    #[must_use]
    pub fn scope(&self) -> Scope<'_> {
        (&self.app, self.site.as_ref())
    }

    /// Whether the setting `cache` applies to at least one path of the route.
    #[inline]
    #[must_use]
    pub fn has_cache(&self) -> bool {
        self.rules.as_ref().is_some_and(|table| table.has_cache)
    }

    /// Whether the user has taken the application out of service, so that no request waits for a backend.
    #[must_use]
    pub fn is_in_maintenance(&self) -> bool {
        self.drained_since.is_some() && self.backends.is_empty()
    }

    /// Returns how many requests and connections of the application are open, at all its addresses.
    #[must_use]
    pub fn open_requests(&self) -> u32 {
        self.backends.first().map_or(0, |backend| backend.load.app().open())
    }

    /// Chooses a backend that is not in `tried`. Returns `None` if no such backend is left, or if all have as many
    /// connections as their limits allow. The policies `hash` and `cookie` hash `client`.
    pub fn pick(&self, client: IpAddr, tried: &[SocketAddr]) -> Option<Lease> {
        let backend = self.choose(client, tried)?;
        match backend.limits.connections {
            None => Some(Lease::new(Arc::clone(backend))),
            Some(_) => Lease::within_limit(backend).or_else(|| self.pick_with_room(client, tried, backend.address)),
        }
    }

    fn choose(&self, client: IpAddr, tried: &[SocketAddr]) -> Option<&Arc<Backend>> {
        match self.balancer.pick(&self.backends, client, tried) {
            Some(at) => self.backends.get(at),
            None => self.choose_backup(tried),
        }
    }

    fn choose_backup(&self, tried: &[SocketAddr]) -> Option<&Arc<Backend>> {
        let untried = self.backups.iter().filter(|backup| !tried.contains(&backup.address));
        untried.min_by_key(|backup| (backup.priority, backup.load.active.load(Ordering::Relaxed)))
    }

    /// Chooses another backend because `full` has reached its connection limit.
    #[cold]
    fn pick_with_room(&self, client: IpAddr, tried: &[SocketAddr], full: SocketAddr) -> Option<Lease> {
        let mut tried = [tried, &[full]].concat();
        while let Some(backend) = self.choose(client, &tried) {
            if let Some(lease) = Lease::within_limit(backend) {
                return Some(lease);
            }
            tried.push(backend.address);
        }
        None
    }

    /// Returns the backends that [`Pool::pick`] can choose, with the backups.
    pub fn all_backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.backends.iter().chain(&self.backups)
    }

    /// Returns the names of the settings in use for this pool. These are all settings that its backends have, plus the
    /// required ones (without which the application must not be served) that come from a default or from a backend that
    /// is not ready.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<AppKey> {
        let variants: BTreeSet<&AppSettings> = self.all_backends().map(|backend| &*backend.settings).collect();
        let mut keys: BTreeSet<AppKey> = variants.into_iter().flat_map(AppSettings::keys).collect();

        keys.extend(self.settings.keys().into_iter().filter(|key| key.is_required));
        if let Some(table) = &self.rules {
            keys.extend(AppKey::all().into_iter().filter(|key| table.required_keys.contains(key.name)));
        }

        keys
    }

    /// Returns the application's load counters, where a request can queue for a free backend, if a backend that is not
    /// in `tried` has a connection limit. Call this when [`Pool::pick`] has found no backend, which means that the
    /// limit is reached. See [`AppLoad::join_queue`].
    #[must_use]
    pub fn limited_app(&self, tried: &[SocketAddr]) -> Option<&Arc<AppLoad>> {
        let is_limited =
            |backend: &&Arc<Backend>| backend.limits.connections.is_some() && !tried.contains(&backend.address);
        self.all_backends().find(is_limited).map(|backend| backend.load.app())
    }

    /// Whether all backends have as many connections as their limits allow.
    #[must_use]
    pub fn are_backends_full(&self) -> bool {
        self.all_backends().next().is_some() && !self.all_backends().any(|backend| backend.has_room())
    }
}

/// An offer that this balancer does not serve, or not in full.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Refused {
    /// The node that makes the offer.
    pub node: NodeId,
    /// The name of the refused application.
    pub app: AppName,
    /// The reason, as text for the user.
    pub reason: String,
    /// The suggested fix.
    pub fix: &'static str,
}

/// All routes that this balancer can serve now, and all endpoints.
#[derive(Debug, Default)]
pub struct Pools {
    /// Grows by one with each call of [`Pools::next`].
    pub revision: u64,
    /// The gossip roster from which these pools were computed. The admin API may show a newer one.
    pub roster: Weak<Roster>,
    /// The routes of each listen port.
    pub ports: BTreeMap<(Port, IpProtocol), PortRoutes>,
    /// All routes, sorted by port, host and path.
    pub routes: Vec<Route>,
    /// The routes that have ended although the user has neither deleted nor changed them. They get no requests. They only
    /// tell that a site is stopped, or still has an outage if just its drained machines return.
    pub expired: Vec<Route>,
    /// The routes that have `clients`, `users` or `auth`, even if no member offers them. Balancers share and save them.
    pub protections: Protections,
    /// All refused offers, sorted.
    pub refused: Vec<Refused>,
    /// The sites that the user has recently deleted, and the machines that the user has recently removed, each with the
    /// time. Their alerts end.
    pub retired: BTreeMap<Awaited, Instant>,
    /// The workers that machines run or have run. Balancers share and save them.
    pub workers: KnownWorkers,
    /// Ports of this machine that this balancer does not open, because a local application uses them, or has used them
    /// within the last [`PORT_RESERVATION`].
    pub local_ports: LocalPorts,
    /// The address that this balancer advertises.
    pub own_address: Option<IpAddr>,
    /// The names of the cluster and of this node, which this balancer includes in its responses to the readiness check.
    pub identity: Option<Identity>,
    /// The canonical IP addresses of the cluster's members. The keyword `members` in an IP allowlist (the setting
    /// `clients`) stands for them.
    pub members: BTreeSet<IpAddr>,
    /// The address of each member in the roster, including members whose offers these pools do not use.
    pub node_addresses: HashMap<NodeId, IpAddr>,
    /// The pool of each internal application. Internal and public applications with the same name are unrelated.
    pub internal: BTreeMap<AppName, Arc<Pool>>,
    /// The databases that are offered: internal applications of which only one machine gets connections.
    pub databases: BTreeMap<AppName, Database>,
    /// The state of the election of each database's primary. Balancers share and save it.
    pub elections: Elections,
    /// Grows whenever the setting `clients` of a route changes. Open connections must then be checked again.
    pub clients_revision: u64,
    /// All endpoints that members offer, including those that drain and those of nodes that are down.
    pub endpoints: HashMap<EndpointKey, Endpoint>,
    /// The address that identifies each endpoint, by node, application and offered port. For a tunnelled endpoint it is
    /// a loopback alias: see [`Pools::address_of`].
    pub addresses: Addresses,
    /// The loopback addresses (aliases) assigned to current and former tunnelled endpoints. The next `Pools` shares
    /// this table unless it adds an alias.
    pub aliases: Arc<Aliases>,
    /// The tunnelled endpoints that anyone on the internet can also reach at their node's address, sorted.
    pub exposed: Vec<EndpointKey>,
    /// The applications from service discovery, whose backends run no scrimp.
    pub listed: Arc<Vec<ListedApp>>,
    /// The result of outlier detection with which these pools were computed.
    pub findings: Arc<Findings>,
    /// The pairs of an old and a new program that run side by side during `scrimp restart --watch`, to be compared.
    pub watched: Vec<ProgramPair>,
    /// The secret key for the cookies of sticky sessions and of the setting `challenge`.
    pub cookie_key: CookieKey,
    /// The settings with which these pools were computed.
    pub settings: PoolSettings,
    /// The hosts with certificates, as these pools were computed.
    pub secure_hosts: SecureHosts,
    /// Whether these pools are a placeholder. A starting balancer computes its first real pools only when it has the
    /// offers of all members.
    pub is_provisional: bool,
    /// Whether this balancer is new, and still waits for the routes that other balancers know. A request without a
    /// route then gets 503, not 404.
    pub may_lack_routes: bool,
    /// The time at which the pools must be computed again, even if the roster does not change. At that time an
    /// endpoint's last data becomes too old to prove it alive ([`EVIDENCE`]), a reserved local port becomes free, a
    /// route without backends expires, or slow start raises a new backend's share of requests.
    pub recheck_at: Option<Instant>,
    /// The members whose connections to this balancer cross a network in which `lb.direct` does not allow clear text,
    /// by their address.
    remote_members: HashMap<IpAddr, RemoteMember>,
    /// Load counters that no endpoint uses any more, but that still have open connections. An endpoint gets new
    /// counters after its node was gone or down, or when its network path (direct or tunnel) changes.
    former_loads: HashMap<EndpointKey, Vec<Arc<Load>>>,
    cache: Cache,
}

/// Results that the next computation of the pools reuses for the offers that have not changed.
#[derive(Debug, Default)]
struct Cache {
    /// The results of validating the offers.
    verdicts: Verdicts,
    /// The path rules of each application, merged from all its backends.
    tables: Tables,
}

impl Pools {
    /// Returns the pools of a starting balancer, which have no routes: see [`Pools::is_provisional`]. `aliases` are
    /// those that its previous process has saved.
    #[must_use]
    pub fn provisional(identity: Identity, aliases: Arc<Aliases>, may_lack_routes: bool) -> Self {
        Self { identity: Some(identity), aliases, is_provisional: true, may_lack_routes, ..Self::default() }
    }

    /// Whether a request at the HTTP port `clear` must be redirected to HTTPS. It must if port `tls` serves its host
    /// and path, with a certificate that every balancer has.
    #[must_use]
    pub fn redirects(&self, clear: Port, tls: Port, host: &str, path: &RequestPath<'_>) -> bool {
        let (Some(PortRoutes::Http(from)), Some(PortRoutes::Http(to))) =
            (self.tcp_port_routes(clear), self.tcp_port_routes(tls))
        else {
            return false;
        };

        (from.redirects(host) || to.redirects(host)) && matches!(to.route(host, path), Ok(Some(_)))
    }

    /// Returns the address that identifies the endpoint at which `member` offers `app`. For a tunnelled endpoint, that
    /// is its loopback alias.
    #[must_use]
    pub fn address_of(&self, member: &Member, app: &App) -> SocketAddr {
        let known = self.addresses.get(&(member.id, app.name.clone(), app.port));
        known.copied().unwrap_or_else(|| SocketAddr::new(member.address.ip(), app.port.get()))
    }

    /// Whether a backend's health is [`BackendHealth::Busy`].
    #[must_use]
    pub fn is_busy(&self, backend: &Backend) -> bool {
        let endpoint = self.endpoints.get(&backend.key());
        endpoint.is_some_and(|endpoint| endpoint.condition.health() == BackendHealth::Busy)
    }

    /// Whether a backend is suspected or down.
    #[must_use]
    pub fn seems_gone(&self, backend: &Backend) -> bool {
        self.endpoints.get(&backend.key()).is_some_and(Endpoint::seems_gone)
    }

    /// Whether there are public backends, and each of them is suspected, is down or fails its health check.
    #[must_use]
    pub fn all_backends_fail(&self) -> bool {
        let fails = |endpoint: &Endpoint| endpoint.seems_gone() || endpoint.condition.app_state == AppState::Starting;
        let mut public = self.public_endpoints().map(|(_, endpoint)| endpoint).peekable();
        public.peek().is_some() && public.all(fails)
    }

    /// Whether another backend of the same application is healthy and gets requests.
    #[must_use]
    pub fn has_healthy_besides(&self, backend: &Backend) -> bool {
        let healthy = self.all_pools().filter(|pool| pool.app == backend.app && !pool.is_last_resort);
        let mut others = healthy.flat_map(|pool| pool.all_backends()).filter(|other| other.address != backend.address);
        others.any(|other| Arc::ptr_eq(other.load.app(), backend.load.app()))
    }

    /// Returns the pool of each route, and those of the internal applications. Routes may share a pool.
    pub fn all_pools(&self) -> impl Iterator<Item = &Arc<Pool>> {
        self.routes.iter().map(|route| &route.pool).chain(self.internal.values())
    }

    /// Returns the endpoints without those of internal applications.
    pub fn public_endpoints(&self) -> impl Iterator<Item = (&EndpointKey, &Endpoint)> {
        self.endpoints.iter().filter(|((_, address), _)| !is_internal(*address))
    }

    /// Returns the routes of a listen port for HTTP or TCP.
    #[must_use]
    pub fn tcp_port_routes(&self, port: Port) -> Option<&PortRoutes> {
        self.ports.get(&(port, IpProtocol::Tcp))
    }

    /// Computes the pools for a new roster. Endpoints and routes that still exist keep their state. Call
    /// [`Pools::update_loads`] after publishing the result.
    #[must_use]
    pub fn next(&self, roster: &Roster, inputs: &PoolInputs, now: Instant) -> Self {
        self.next_with(&[], roster, inputs, now)
    }

    /// Like [`Pools::next`], but also takes the routes `learned` from other balancers or saved by this balancer's
    /// previous process: see [`read_known_routes`].
    ///
    /// The [module documentation](self) explains the numbered steps.
    #[must_use]
    pub fn next_with(&self, learned: &[Route], roster: &Roster, inputs: &PoolInputs, now: Instant) -> Self {
        // 1. Read the offers.
        let map = ClusterMap::new(roster, &inputs.machine);
        let mut offers = Offers::read(self, roster, &map, inputs, now);

        // 2. Elect one machine for each database.
        let (elections, databases) = self.elections.next(&offers.candidates, &inputs.votes, &inputs.removed);

        // 3. Reserve ports.
        let mut local_ports = local_ports::find(&self.local_ports, roster, &map, now);
        let known = known::merge(self, learned, now);
        let deletions = Deletions::new(roster, self);
        let mut builder = RouteBuilder::new(self, known, &deletions, &offers.claims, &offers.watched, inputs, now);
        builder.refused = offers.refused;
        builder.load_protections(&mut offers.claims, roster);
        builder.reserve_web_ports(&mut offers.claims, &mut local_ports);

        // 4. Assign each route to one application, and build its pool.
        builder.add_routes(offers.claims, &local_ports);

        // 5. Keep the routes that have lost their backends.
        builder.find_closed_routes();
        builder.keep_routes(roster, &local_ports);
        builder.add_closed_routes(&local_ports);

        // 6. Add automatic HTTPS.
        builder.add_https(&local_ports);

        // 7. Build the pools of internal applications.
        let internal = builder.internal_pools(offers.internal, &databases);

        // 8. Index the routes.
        let assigned = builder.finish();
        let ports = routes::by_port(&assigned.routes, inputs.settings.keeps_port_80);

        let ports_free_at = local_ports.values().filter_map(LocalApp::free_at);
        let recheck_at = ports_free_at.chain(offers.recheck_at).chain(assigned.recheck_at).min();
        let clients_changed = access::lists_differ(&self.routes, &assigned.routes);

        Self {
            revision: self.revision + 1,
            clients_revision: self.clients_revision + u64::from(clients_changed),
            recheck_at,
            is_provisional: false,
            cache: Cache { verdicts: offers.verdicts, tables: assigned.tables },

            // The routes, their pools and the related tables.
            ports,
            routes: assigned.routes,
            expired: assigned.expired,
            refused: assigned.refused,
            retired: deletions.retired(self, &assigned.protections, &inputs.removed, now),
            protections: assigned.protections,
            workers: self.workers.next(&inputs.learned_workers, roster, &inputs.removed, now),
            local_ports,
            internal,
            databases,
            elections,

            // The endpoints that members offer, and the data derived from them.
            former_loads: self.former_loads(&offers.endpoints, &offers.addresses),
            exposed: exposed_endpoints(&offers.endpoints, &inputs.open_ports),
            endpoints: offers.endpoints,
            addresses: offers.addresses,
            aliases: offers.aliases,
            watched: offers.watched,

            // The addresses and names of the members, from the roster.
            own_address: roster.this_node().map(|me| me.address.ip()),
            identity: own_identity(roster),
            members: access::member_addresses(roster),
            remote_members: access::remote_members(roster, &map, &inputs.settings.direct),
            node_addresses: roster.members.iter().map(|member| (member.id, member.address.ip())).collect(),

            // These fields are copies from `inputs`, because the code that reads the pools needs them too.
            settings: inputs.settings.clone(),
            secure_hosts: inputs.secure_hosts.clone(),
            cookie_key: inputs.cookie_key.clone(),
            listed: Arc::clone(&inputs.listed),
            findings: Arc::clone(&inputs.findings),
            roster: Weak::clone(&inputs.source),
            may_lack_routes: inputs.may_lack_routes,
        }
    }

    /// Returns the load counters that still have open connections, although no endpoint in `next` uses them. If an
    /// endpoint's key has changed with its network path (direct or tunnel), they are listed under the new key, so that
    /// a drain of the endpoint finds them.
    fn former_loads(
        &self,
        next: &HashMap<EndpointKey, Endpoint>,
        addresses: &Addresses,
    ) -> HashMap<EndpointKey, Vec<Arc<Load>>> {
        let mut former = self.former_loads.clone();
        for (key, Endpoint { load, .. }) in &self.endpoints {
            let is_still_used = next.get(key).is_some_and(|next| Arc::ptr_eq(&next.load, load));
            if !is_still_used {
                former.entry(key.clone()).or_default().push(Arc::clone(load));
            }
        }

        for (old, new) in self.moves(addresses) {
            if let Some(loads) = former.remove(&old) {
                former.entry(new).or_default().extend(loads);
            }
        }

        former.retain(|_, loads| {
            loads.retain(|load| load.active.load(Ordering::SeqCst) > 0);
            !loads.is_empty()
        });
        former
    }

    /// Returns the old and the new key of each endpoint that has another address in `next`.
    fn moves<'a>(&'a self, next: &'a Addresses) -> impl Iterator<Item = (EndpointKey, EndpointKey)> + 'a {
        self.addresses.iter().filter_map(|(offer @ (_, app, _), old)| {
            let new = next.get(offer).filter(|new| *new != old)?;
            Some(((app.clone(), *old), (app.clone(), *new)))
        })
    }

    /// Returns the number of open requests and connections at each endpoint. An endpoint can appear several times: its
    /// counters may have been replaced while connections that use the old ones are still open.
    pub fn open_counts(&self) -> impl Iterator<Item = (&EndpointKey, u32)> {
        self.all_loads().map(|(key, load)| (key, load.active.load(Ordering::SeqCst)))
    }

    /// Returns the current and the former load counters of each endpoint.
    pub fn all_loads(&self) -> impl Iterator<Item = (&EndpointKey, &Arc<Load>)> {
        let current = self.endpoints.iter().map(|(key, endpoint)| (key, &endpoint.load));
        let former = self.former_loads.iter().flat_map(|(key, loads)| loads.iter().map(move |load| (key, load)));
        current.chain(former)
    }

    /// Cuts the connections to all nodes whose credential `is_revoked`, including nodes that have left: see
    /// [`Load::revoke`].
    pub fn revoke(&self, is_revoked: impl Fn(&Pass) -> bool) {
        for (_, load) in self.all_loads() {
            if load.pass().is_some_and(|pass| is_revoked(&pass)) {
                load.revoke();
            }
        }
    }

    /// Returns how the open connections of `endpoint` must be drained, or `None` if it does not drain.
    #[must_use]
    pub fn drain_of(&self, endpoint: &Endpoint) -> Option<Drain> {
        let Endpoint { condition, load, protocol, status, .. } = endpoint;
        if self.is_deposed(endpoint) {
            return Some(closing_drain(endpoint));
        }

        // A database that is no longer the primary fails its health check with a wrong status. Close its connections,
        // which clients would keep in their connection pools, but only if another backend can take them.
        let is_demoted = status.has_wrong_status
            && condition.app_state == AppState::Starting
            && protocol.transport() == Transport::Tcp;
        if is_demoted {
            return self.is_replaced(endpoint).then(|| closing_drain(endpoint));
        }

        if !condition.app_state.is_draining() {
            return None;
        }

        // A draining backend is still in a pool only if that pool has no other working backend.
        let mut serving = self.all_pools().flat_map(|pool| pool.all_backends());
        let is_last = serving.any(|backend| Arc::ptr_eq(&backend.load, load));
        Some(Drain { state: condition.app_state, since: condition.since, is_last })
    }

    fn database_of(&self, endpoint: &Endpoint) -> Option<&Database> {
        self.databases.get(internal_name(endpoint)?)
    }

    /// Whether `endpoint` is a database that must close its connections, because it is not the primary. While there is
    /// no primary at all, an endpoint that already drains may finish its drain normally.
    fn is_deposed(&self, endpoint: &Endpoint) -> bool {
        self.database_of(endpoint).is_some_and(|database| match &database.primary {
            Some(primary) => *primary != endpoint.node_name,
            None => !endpoint.condition.app_state.is_draining(),
        })
    }

    /// Whether another, healthy backend is available to take the new connections in place of `endpoint`.
    fn is_replaced(&self, endpoint: &Endpoint) -> bool {
        let is_served = |pool: &Arc<Pool>| !pool.is_last_resort && !pool.backends.is_empty();
        if let Some(app) = internal_name(endpoint) {
            return self.internal.get(app).is_some_and(is_served);
        }

        let routes = self.routes.iter().filter(|route| route.listen == endpoint.listen && is_served(&route.pool));
        routes.flat_map(|route| &route.pool.backends).any(|other| Arc::ptr_eq(other.load.app(), endpoint.load.app()))
    }

    /// Returns the applications to which this balancer cannot connect, sorted. A missing tunnel does not count.
    #[must_use]
    pub fn unreachable(&self) -> Vec<Unreachable> {
        let Some(from) = self.own_address else { return Vec::new() };

        let unreachable = |((app, address), endpoint): (&EndpointKey, &Endpoint)| match endpoint.condition.reason {
            HealthReason::CannotConnect { failure: ConnectFailure::NoTunnel, .. } => None,
            HealthReason::CannotConnect { failure, .. } if endpoint.condition.app_state == AppState::Ready => {
                Some(Unreachable {
                    app: app.clone(),
                    address: endpoint.shown_address(*address),
                    is_tunnelled: endpoint.tunnel.is_some(),
                    node: endpoint.node,
                    node_name: endpoint.node_name.clone(),
                    owner: endpoint.owner,
                    failure,
                    from,
                })
            }
            _ => None,
        };

        let mut all: Vec<Unreachable> = self.endpoints.iter().filter_map(unreachable).collect();
        all.sort();
        all
    }

    /// Passes the state and health of each backend in `next` on to its open requests. Also signals [`Load::removed`] to
    /// the requests of each backend whose load counters `next` no longer uses, because its endpoint is gone or its node
    /// went down.
    pub fn update_loads(&self, next: &Self) {
        self.update_some_loads(next, |(_, address)| !is_internal(*address));
    }

    /// Like [`Pools::update_loads`], for internal applications. They are updated separately, because their changes need
    /// not wait until the proxy or nginx uses the new pools.
    pub fn update_internal_loads(&self, next: &Self) {
        self.update_some_loads(next, |(_, address)| is_internal(*address));
    }

    /// Passes the changes in `next` on to the open requests of the endpoints for which `is_selected` returns true.
    fn update_some_loads(&self, next: &Self, is_selected: fn(&EndpointKey) -> bool) {
        // If an endpoint has moved to the tunnel because a firewall now blocks its direct path, its open connections
        // may be cut too. Mark the old endpoint as suspected to be down, so that its requests fail over if they can.
        for (old, new) in self.moves(&next.addresses).filter(|(old, _)| is_selected(old)) {
            let is_blocked = next.endpoints.get(&new).is_some_and(|new| new.path == Path::Blocked);
            if is_blocked && let Some(endpoint) = self.endpoints.get(&old) {
                endpoint.load.suspect();
            }
        }

        for (key, endpoint) in self.endpoints.iter().filter(|(key, _)| is_selected(key)) {
            self.close_withdrawn_database(next, key, endpoint);
            self.remove_unused_load(next, key, endpoint);
        }

        for (key, endpoint) in next.endpoints.iter().filter(|(key, _)| is_selected(key)) {
            let drain = next.drain_of(endpoint);
            endpoint.load.set_drain(drain);
            endpoint.load.set_condition(&endpoint.condition);

            for former in next.former_loads.get(key).into_iter().flatten() {
                former.set_drain(drain.map(|drain| Drain { is_last: false, ..drain }));
            }
        }
    }

    /// Closes the connections to `endpoint` if it is a database that its machine no longer offers in `next`. A busy
    /// connection would otherwise keep writing to it after another machine has taken over.
    fn close_withdrawn_database(&self, next: &Self, key: &EndpointKey, endpoint: &Endpoint) {
        if next.endpoints.contains_key(key) || self.database_of(endpoint).is_none() {
            return;
        }

        let is_same_database =
            |other: &Endpoint| other.node_name == endpoint.node_name && internal_name(other) == internal_name(endpoint);
        if next.endpoints.values().any(is_same_database) {
            return;
        }

        let former_loads = self.former_loads.get(key).into_iter().flatten();
        for load in former_loads.chain([&endpoint.load]) {
            load.set_drain(Some(closing_drain(endpoint)));
        }
    }

    /// Tells the open requests of `endpoint` that their backend is removed, unless the endpoint continues in `next`
    /// with the same load counters.
    fn remove_unused_load(&self, next: &Self, key: &EndpointKey, endpoint: &Endpoint) {
        let Endpoint { load, node, .. } = endpoint;
        let successor = next.endpoints.get(key);
        if successor.is_some_and(|successor| Arc::ptr_eq(&successor.load, load)) {
            return;
        }

        // Update the health first: the requests that `mark_removed` interrupts read it to decide whether to retry.
        let node_has_moved =
            next.node_addresses.get(node).is_some_and(|new| self.node_addresses.get(node) != Some(new));
        if let Some(successor) = successor
            && successor.condition.health() == BackendHealth::Down
        {
            load.set_condition(&successor.condition);
        } else if node_has_moved {
            // The node's IP address has changed, so no response will come from the former one. Let the open requests
            // fail over.
            load.suspect();
        }
        load.mark_removed();
    }
}

/// Returns a drain state that makes the open connections to `endpoint` close.
fn closing_drain(endpoint: &Endpoint) -> Drain {
    Drain { state: AppState::Closing, since: endpoint.condition.since, is_last: false }
}

/// Returns the names of this balancer and its cluster, or `None` if the roster has no name for this node.
fn own_identity(roster: &Roster) -> Option<Identity> {
    let node = roster.this_node()?.name.clone()?;
    Some(Identity { cluster: roster.cluster.clone(), node })
}

/// Returns the tunnelled endpoints whose port is also open at a public address, sorted.
fn exposed_endpoints(
    endpoints: &HashMap<EndpointKey, Endpoint>,
    open_ports: &HashSet<EndpointKey>,
) -> Vec<EndpointKey> {
    let is_public = |key: &&EndpointKey| {
        endpoints.get(*key).is_some_and(|endpoint| endpoint.path == Path::Tunnel { is_public: true })
    };

    let mut exposed: Vec<EndpointKey> = open_ports.iter().filter(is_public).cloned().collect();
    exposed.sort();
    exposed
}

/// Returns the name of an endpoint's application, or `None` if the application is not internal.
fn internal_name(endpoint: &Endpoint) -> Option<&AppName> {
    let target = endpoint.tunnel.as_ref()?;
    (endpoint.listen == INTERNAL_LISTEN).then_some(&target.app)
}

#[cfg(any(test, feature = "testing"))]
impl Pools {
    /// For tests: returns pools with the routes of [`Pools::known_routes`], and nothing else.
    #[must_use]
    pub fn with_known_routes(text: &str, start: (Instant, std::time::SystemTime)) -> Self {
        Self {
            routes: text.lines().filter_map(|line| known::read_line(line, start, start.0)).collect(),
            ..Self::default()
        }
    }

    /// For tests: returns pools with these endpoints, and nothing else.
    #[must_use]
    pub fn with_endpoints(endpoints: HashMap<EndpointKey, Endpoint>) -> Self {
        Self { endpoints, ..Self::default() }
    }

    /// For tests: returns the load counters of each endpoint.
    pub fn loads(&self) -> impl Iterator<Item = &Arc<Load>> {
        self.endpoints.values().map(|endpoint| &endpoint.load)
    }

    /// For tests: returns how many endpoints are busy, suspected or down.
    #[must_use]
    pub fn unhealthy(&self) -> usize {
        self.endpoints.values().filter(|endpoint| endpoint.condition.health() != BackendHealth::Healthy).count()
    }
}

#[cfg(test)]
mod tests;
