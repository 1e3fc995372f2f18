//! Endpoints: each application at each address, with its health and its load counters.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::app::{App, AppSettings, AppState, AppStatus, Protocol};
use scrimp_model::member::{Member, NodeId};
use scrimp_model::name::{AppName, DomainPattern, NodeName, Port};
use scrimp_model::share::Owner;
use scrimp_model::smoke::SmokeTest;
use scrimp_model::tunnel::TunnelTarget;

use super::offers::OfferedApp;
use super::paths::{Path, Way};
use crate::backend::{AppLoad, BackendHealth, Condition, ConnectFailure, HealthReason, Load};

/// For how long data from a backend proves that it is alive, even if gossip or probes say otherwise.
pub const EVIDENCE: Duration = Duration::from_secs(1);

/// Minimum delay before the pools are recomputed because a backend has sent no data for [`EVIDENCE`]. It batches these
/// timeouts: with many backends, each would otherwise cause a computation of its own.
pub(super) const RECHECK_MIN: Duration = Duration::from_millis(20);

/// An application and the address at which it runs.
pub type EndpointKey = (AppName, SocketAddr);

/// The endpoints to which this balancer cannot connect.
pub type ConnectFailures = HashMap<EndpointKey, ConnectFailure>;

/// One application at one address.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The node that offers the application.
    pub node: NodeId,
    /// The node's name.
    pub node_name: NodeName,
    /// The share that is charged for what the balancer keeps for this endpoint.
    pub owner: Owner,
    /// The tunnel's destination, if the endpoint is reached through the tunnel. Its address is then a loopback alias.
    /// `None` if the balancer connects directly.
    pub tunnel: Option<Arc<TunnelTarget>>,
    /// In generate mode, the alias that the generated file has for this tunnelled endpoint. The old and the new program of
    /// a deploy share it. `None` if the file has the endpoint's own address.
    pub stable_alias: Option<SocketAddr>,
    /// How this balancer reaches the endpoint: directly or through the tunnel, and why.
    pub path: Path,
    /// The protocol that the application speaks.
    pub protocol: Protocol,
    /// The balancer's port at which the application's clients connect.
    pub listen: Port,
    /// The application's settings, as this backend offers them.
    pub settings: Arc<AppSettings>,
    /// The state that the backend reports with the application.
    pub status: AppStatus,
    /// The application's smoke test, if it has one.
    pub smoke_test: Option<Arc<SmokeTest>>,
    /// Whether this balancer sends requests to the endpoint, why, and since when.
    pub condition: Condition,
    /// The load counters of this balancer for the endpoint.
    pub load: Arc<Load>,
    /// Whether the counters in `load` were already replaced since the backend's node went down. Replacing them makes
    /// open requests fail over to another backend, which must happen only once: a tunnelled backend that is down still
    /// gets requests as a last resort, and counts as healthy again for [`EVIDENCE`] each time it sends data.
    is_load_renewed: bool,
    /// The failure count ([`Load::failures`]) at the time when the endpoint entered its current `condition`.
    former_failures: u64,
    /// The domains that the application serves at this endpoint. Endpoints of the same application share its limits,
    /// such as for bandwidth and retries, if they have a domain in common: see [`sites`].
    sites: Vec<Site>,
}

/// A domain that an application serves. `None` stands for a catch-all application without a domain, on a backend that
/// is not restricted to certain domains.
type Site = Option<DomainPattern>;

/// Returns the domains by which an application's endpoints are grouped. Endpoints with the same application name and a
/// common domain share one [`AppLoad`], which tracks limits such as those for bandwidth and retries. Grouping by name
/// alone would let a staging copy or a compromised backend use up the limits of another site.
fn sites(member: &Member, app: &App) -> Vec<Site> {
    if app.domains.is_empty() && !member.is_limited() {
        return vec![None];
    }
    app.domains.iter().cloned().map(Some).collect()
}

impl Endpoint {
    /// Returns a hash of each domain that the endpoint serves. Catch-alls without a domain, on backends that may serve
    /// any domain, have one hash in common.
    pub(super) fn site_hashes(&self) -> impl Iterator<Item = u64> {
        self.sites.iter().map(|site| BuildHasherDefault::<DefaultHasher>::new().hash_one(site))
    }

    /// Returns the address to show to users: `address`, or the node's real address if `address` is the loopback alias
    /// of a tunnel.
    #[must_use]
    pub fn shown_address(&self, address: SocketAddr) -> SocketAddr {
        self.tunnel.as_ref().map_or(address, |target| target.node_address)
    }

    /// Returns the `Host` header for a probe. It is one of the application's domains if possible, because frameworks
    /// log unknown hosts as attacks.
    #[must_use]
    pub fn probe_host(&self) -> String {
        let exact = self.sites.iter().flatten().find(|domain| !matches!(domain, DomainPattern::Wildcard(_)));
        exact.map_or_else(|| "localhost".to_owned(), ToString::to_string)
    }

    /// Whether the endpoint needs the tunnel, and its node is up but has no tunnel to this balancer.
    #[must_use]
    pub fn lacks_tunnel(&self) -> bool {
        matches!(self.condition.reason, HealthReason::CannotConnect { failure: ConnectFailure::NoTunnel, .. })
    }

    /// Returns the number of failed requests and connections since the endpoint's health or application state last
    /// changed.
    #[must_use]
    pub fn failures_in_condition(&self) -> u64 {
        self.load.failures.load(Ordering::Relaxed).saturating_sub(self.former_failures)
    }

    /// Whether the endpoint is down or suspected to be down. An application that is merely slow to respond (`Busy`) is
    /// neither.
    pub(super) fn seems_gone(&self) -> bool {
        matches!(self.condition.health(), BackendHealth::Suspected | BackendHealth::Down)
    }
}

/// An application to which this balancer cannot connect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unreachable {
    /// The name of the unreachable application.
    pub app: AppName,
    /// The address at which the application runs, even if this balancer reaches it through a tunnel's local loopback
    /// address.
    pub address: SocketAddr,
    /// Whether the failed connection attempts go through the tunnel, rather than directly to the application.
    pub is_tunnelled: bool,
    /// The node that offers the application.
    pub node: NodeId,
    /// The node's name.
    pub node_name: NodeName,
    /// The share that is charged for reports about the application.
    pub owner: Owner,
    /// The result of the last attempt.
    pub failure: ConnectFailure,
    /// The address of this balancer.
    pub from: IpAddr,
}

impl Unreachable {
    /// Returns the error, with its likely cause and a suggested fix.
    #[must_use]
    pub fn reason(&self) -> Failure {
        match self.failure {
            ConnectFailure::Refused if self.is_tunnelled => {
                Failure::new("connection refused at the other end of the tunnel", "check that it runs")
            }
            ConnectFailure::NoAnswer if self.is_tunnelled => {
                Failure::new("no response through the tunnel", "check the load of its machine and its network")
            }
            failure => failure.explain(self.from, self.address),
        }
    }
}

impl From<&Unreachable> for Failure {
    fn from(unreachable: &Unreachable) -> Self {
        let Unreachable { app, address, node_name, failure, .. } = unreachable;
        unreachable.reason().context(match failure {
            ConnectFailure::Silent => format!("{app} of {node_name} at {address} does not respond in time"),
            _ => format!("cannot connect to {app} of {node_name} at {address}"),
        })
    }
}

/// Builds the endpoints for a new snapshot of the pools, carrying over their state from the previous snapshot.
pub(super) struct Endpoints<'a> {
    last: &'a HashMap<EndpointKey, Endpoint>,
    connect_failures: &'a ConnectFailures,
    now: Instant,
    next: HashMap<EndpointKey, Endpoint>,
    /// The load counters that are shared between an application's endpoints, by application name and domain.
    app_loads: HashMap<AppName, HashMap<Site, Arc<AppLoad>>>,
    /// The earliest time at which an endpoint's health must be re-evaluated, because it counts as alive only due to
    /// data that its backend sent recently.
    recheck_at: Option<Instant>,
}

impl<'a> Endpoints<'a> {
    pub(super) fn new(
        last: &'a HashMap<EndpointKey, Endpoint>,
        connect_failures: &'a ConnectFailures,
        now: Instant,
    ) -> Self {
        let mut endpoints =
            Self { last, connect_failures, now, next: HashMap::new(), app_loads: HashMap::new(), recheck_at: None };
        for ((app, _), endpoint) in last {
            endpoints.share(app, &endpoint.sites, endpoint.load.app());
        }
        endpoints
    }

    /// Registers `load` as the counters that the endpoints of `app` share, for each domain in `sites` that has no
    /// counters yet.
    fn share(&mut self, app: &AppName, sites: &[Site], load: &Arc<AppLoad>) {
        let loads = self.app_loads.entry(app.clone()).or_default();
        for site in sites {
            if !loads.contains_key(site) {
                loads.insert(site.clone(), Arc::clone(load));
            }
        }
    }

    /// Judges an endpoint of `member` by gossip, probes, and the time since its backend last sent data.
    pub(super) fn judge(&mut self, member: &Member, key: &EndpointKey, lacks_tunnel: bool) -> HealthReason {
        let reason = HealthReason::of(member);
        let failure =
            if lacks_tunnel { Some(ConnectFailure::NoTunnel) } else { self.connect_failures.get(key).copied() };

        match (reason.health(), failure) {
            (BackendHealth::Healthy, None) => reason,
            // The connection probe got no response, but the backend has recently served a request successfully. So keep
            // treating it as healthy.
            (BackendHealth::Healthy, Some(ConnectFailure::Silent)) if self.is_serving(key, Load::since_success) => {
                reason
            }
            (BackendHealth::Healthy, Some(failure @ ConnectFailure::Silent)) => {
                HealthReason::CannotConnect { failure, is_serving: false }
            }
            (BackendHealth::Healthy, Some(failure)) => {
                HealthReason::CannotConnect { failure, is_serving: self.is_serving(key, Load::since_data) }
            }
            _ if self.is_serving(key, Load::since_data) => HealthReason::ServedRecently,
            _ => reason,
        }
    }

    /// Returns whether the endpoint has sent data within the last [`EVIDENCE`], which proves that it is alive. If so,
    /// schedules a recheck of its health for when that period ends. `age` selects the kind of data, and returns the
    /// time since it last arrived.
    fn is_serving(&mut self, key: &EndpointKey, age: fn(&Load, Instant) -> Option<Duration>) -> bool {
        let load = self.last.get(key).map(|last| &last.load).filter(|load| !load.is_removed());
        let remaining = load.and_then(|load| EVIDENCE.checked_sub(age(load, self.now)?));
        let Some(remaining) = remaining.filter(|remaining| !remaining.is_zero()) else {
            return false;
        };

        let recheck_at = self.now + remaining.max(RECHECK_MIN);
        self.recheck_at = Some(self.recheck_at.map_or(recheck_at, |other| other.min(recheck_at)));
        true
    }

    /// Adds an endpoint that a member offers. Returns its load counters, and since when it has had its current state. A
    /// restarted node can appear as two members with the same address: returns `None` if the healthier one was added
    /// before.
    pub(super) fn add(
        &mut self,
        way: &Way,
        offered: OfferedApp<'_>,
        reason: HealthReason,
        app_state: AppState,
    ) -> Option<(Arc<Load>, Instant)> {
        let OfferedApp { member, node_name, app, .. } = offered;
        let key = (app.name.clone(), way.address);
        let last = self.last.get(&key);

        // The endpoint already exists if a restarted node appears as two members, the old and the new, with the same
        // address.
        if let Some(Endpoint { condition, load, .. }) = self.next.get_mut(&key) {
            if condition.health() != reason.health() {
                return None;
            }

            // The restarted node's old and new member look equally healthy, because a killed process is not noticed at
            // once. So it is unclear which one owns the address. Send requests there if either reports the application
            // as ready.
            if app_state == AppState::Ready {
                condition.app_state = app_state;
                condition.since = since(last, condition, self.now);
            }
            return Some((Arc::clone(load), condition.since));
        }

        let is_renewed =
            last.is_some_and(|last| last.is_load_renewed) && HealthReason::of(member).health() == BackendHealth::Down;
        // When the node goes down, replace its load counters, but only once. That makes its open requests, which may
        // never get a response, fail over if they are safe to retry.
        let goes_down = !is_renewed && reason.health() == BackendHealth::Down;

        let sites = sites(member, app);
        let load = match last.filter(|last| !goes_down && !last.load.is_removed()) {
            Some(last) => Arc::clone(&last.load),
            None => {
                let shared = sites.iter().find_map(|site| self.app_loads.get(&app.name)?.get(site));
                Arc::new(Load::for_app(shared.cloned().unwrap_or_default()))
            }
        };
        self.share(&app.name, &sites, load.app());
        load.set_pass(member.pass.clone());

        let mut condition = Condition { app_state, reason, since: self.now };
        condition.since = since(last, &condition, self.now);
        let is_load_renewed = is_renewed || goes_down;
        let former_failures = match last {
            Some(last) if last.condition.since == condition.since && Arc::ptr_eq(&last.load, &load) => {
                last.former_failures
            }
            _ => load.failures.load(Ordering::Relaxed),
        };

        let endpoint = Endpoint {
            node: member.id,
            node_name: node_name.clone(),
            owner: offered.owner(),
            tunnel: way.tunnel.clone(),
            stable_alias: None,
            path: way.path.clone(),
            protocol: app.protocol,
            listen: app.listen,
            settings: Arc::clone(&app.settings),
            status: app.status,
            smoke_test: app.smoke_test().map(Arc::new),
            condition,
            load: Arc::clone(&load),
            is_load_renewed,
            former_failures,
            sites,
        };
        self.next.insert(key, endpoint);
        Some((load, condition.since))
    }

    /// Returns all endpoints, and the time at which their health must be re-evaluated even if no input changes.
    pub(super) fn finish(self) -> (HashMap<EndpointKey, Endpoint>, Option<Instant>) {
        (self.next, self.recheck_at)
    }
}

/// Returns since when an endpoint has had the health and application state in `condition`, or `now` if they have just
/// changed. `last` is the endpoint in the previous snapshot of the pools.
fn since(last: Option<&Endpoint>, condition: &Condition, now: Instant) -> Instant {
    let is_same =
        |last: &Condition| last.app_state.shown() == condition.app_state.shown() && last.health() == condition.health();
    last.map(|last| last.condition).filter(is_same).map_or(now, |last| last.since)
}

#[cfg(any(test, feature = "testing"))]
impl Endpoint {
    /// For tests: creates an endpoint that is ready and healthy.
    #[must_use]
    pub fn healthy(load: Arc<Load>, since: Instant) -> Self {
        let condition = Condition { app_state: AppState::Ready, reason: HealthReason::Alive, since };
        let node_name = "n1".parse().expect("a valid name");
        Self {
            node: NodeId(1),
            node_name,
            owner: Owner::default(),
            tunnel: None,
            stable_alias: None,
            path: Path::Direct { fallback: None },
            protocol: Protocol::Http,
            listen: Port::new(80).expect("a valid port"),
            settings: Arc::default(),
            status: AppStatus::default(),
            smoke_test: None,
            condition,
            load,
            is_load_renewed: false,
            former_failures: 0,
            sites: Vec::new(),
        }
    }
}
