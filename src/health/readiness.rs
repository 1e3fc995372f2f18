//! Decides whether this balancer is ready for clients. It becomes ready once all these conditions have held for 3 s,
//! and stops being ready as soon as one fails:
//!
//! - It is not leaving.
//! - It reaches a ready backend. A busy one counts: it would be just as busy behind another balancer.
//! - It accepts clients: it has an open port, or nginx or HAProxy runs. It has port 443 if another one serves HTTPS.
//! - It is not full: it has not been at its connection limit for long, without admitting clients.
//! - It serves every certificate that another balancer serves. So the first balancer needs none.
//! - With `[lb.dns]` or `[lb.floating-ip]`, clients can reach it: see `readiness/failover.rs`.
//!
//! A balancer announces a new certificate to the other balancers only after 2 s. By then they have fetched it, so that
//! a new domain does not make them all unready. It announces no certificates while it cannot serve for another reason,
//! so that the others can take over. Losing the floating IP or DNS record because of a missing certificate does not
//! lengthen the wait. Balancers tell each other their readiness over TCP, at the gossip port. Backends do not know it.
//! This module does no I/O.

mod failover;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use failover::FailoverCheck;
pub use failover::FailoverFacts;
use scrimp_model::Failure;
use scrimp_model::app::{AppState, IpProtocol, Transport};
use scrimp_model::backoff::Backoff;
use scrimp_model::certificate::{CertificateName, Managed, covers};
use scrimp_model::document::digest_of;
use scrimp_model::name::{DomainPattern, HTTP_PORT, HTTPS_PORT, NodeName};
use scrimp_pools::backend::{BackendHealth, HealthReason};
use scrimp_pools::pool::{Endpoint, Pool, Pools, Route};
use scrimp_report::balancers::{BalancerState, OtherBalancer, Readiness};
use scrimp_report::{CertificateReport, GenerateReport, ListenReport};

/// Time for which all conditions of readiness must hold before a balancer becomes ready.
const WAIT: Duration = Duration::from_secs(3);

/// How long a balancer must be able to serve before it is ready again after losing its floating IP or DNS record. It
/// replaces [`WAIT`], doubles with each loss within [`LOSS_MEMORY`], and applies only while another balancer may serve
/// instead.
const WAIT_AFTER_LOSS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));

/// Time for which the loss of a floating IP or DNS record lengthens the backoff.
const LOSS_MEMORY: Duration = Duration::from_secs(3600);

/// How many losses of its floating IP or DNS record a balancer remembers. Each lengthens the wait before it is ready
/// again, and the seventh reaches the maximum.
const LOSSES_MAX: usize = 7;

/// Time after an upgrade for which the new process stays ready while it learns the backends and certificates. This
/// covers the up to 3 s that it waits for offers.
const UPGRADE_GRACE: Duration = Duration::from_secs(5);

/// Delay before a new certificate is announced to the other balancers, which then need it to be ready. It is shorter
/// than [`WAIT`], so that a balancer that starts at the same time without the certificate hears of it before becoming
/// ready.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);

/// Maximum length in JSON of the certificate names that a balancer announces to the others. Further names are left out.
const ANNOUNCED_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of reachable applications whose digests a balancer shares with the others for comparison. These
/// digests take 6 kB of JSON.
const APPS_MAX: usize = 512;

/// The facts on which readiness depends.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent fact")]
pub struct Facts<'a> {
    /// Whether this balancer is about to stop, because of a signal or a termination notice.
    pub is_leaving: bool,
    /// Whether this balancer can reach a ready backend: see [`reaches_backend`].
    pub reaches_backend: bool,
    /// Whether this balancer accepts client connections: see [`accepts_clients`].
    pub accepts_clients: bool,
    /// Whether the proxy has long been at its connection limit, and admits no new client.
    pub is_full: bool,
    /// The state of port 443.
    pub https: Https,
    /// The certificates that this balancer serves.
    pub certificates: &'a ServedNames,
    /// The other balancers.
    pub others: &'a [OtherBalancer],
    /// The state of the failover by floating IP or DNS record. `None` if the failover is off.
    pub failover: Option<&'a FailoverFacts>,
}

/// Returns whether a route has a backend that is ready and healthy or busy, or all routes are in maintenance.
#[must_use]
pub fn reaches_backend(pools: &Pools) -> bool {
    // Consider internal applications only if there are no routes at all. Otherwise a healthy database would hide that
    // every site is down.
    let mut relevant: Vec<_> = pools.routes.iter().map(|route| &route.pool).collect();
    if pools.routes.is_empty() {
        relevant.extend(pools.internal.values());
    }

    let mut in_service = relevant.iter().filter(|pool| pool.drained_since.is_none()).peekable();
    let is_all_in_maintenance = in_service.peek().is_none();
    !relevant.is_empty() && (is_all_in_maintenance || in_service.any(|pool| is_reached(pool, pools)))
}

/// Returns a digest for each application that has a ready, reachable backend or is in maintenance. Returns `None` if
/// there are more than 512.
#[must_use]
pub fn reached_apps(pools: &Pools) -> Option<BTreeSet<u32>> {
    let reached = pools.routes.iter().map(|route| &route.pool).filter(|pool| is_reached(pool, pools));
    let apps: BTreeSet<_> = reached.map(|pool| pool.scope()).collect();

    let digests = apps.iter().map(|(app, site)| {
        let [a, b, c, d, ..] = digest_of(format!("{app} {}", site.map_or_default(ToString::to_string)).as_bytes());
        u32::from_be_bytes([a, b, c, d])
    });
    (apps.len() <= APPS_MAX).then(|| digests.collect())
}

/// Returns whether `pool` has a ready, reachable backend, or is in maintenance.
fn is_reached(pool: &Pool, pools: &Pools) -> bool {
    let mut endpoints =
        pool.all_backends().filter_map(|backend| pools.endpoints.get(&(backend.app.clone(), backend.address)));
    pool.drained_since.is_some()
        || endpoints.any(|one| one.condition.app_state == AppState::Ready && is_on_network(one, pools))
}

/// Returns whether this balancer's packets reach an endpoint.
fn is_on_network(endpoint: &Endpoint, pools: &Pools) -> bool {
    let is_listed = || pools.listed.iter().flat_map(|app| &app.backends).any(|one| one.member.id == endpoint.node);
    match endpoint.condition.reason {
        // A timed-out health check usually means that the backend is busy but reachable. For a non-HTTP backend from
        // service discovery, nothing confirms that: it has no gossip node, and gets no regular probes. So its network
        // link may be down.
        HealthReason::CheckTimesOut => endpoint.protocol.transport() == Transport::Http || !is_listed(),
        reason => reason.health() <= BackendHealth::Busy,
    }
}

/// Returns `false` if the proxy could open no port of an application, or if nginx or HAProxy is not running.
#[must_use]
pub fn accepts_clients(pools: &Pools, ports: &[ListenReport], generate: &GenerateReport) -> bool {
    let is_open = |port: &ListenReport| port.error.is_none() || !port.addresses.is_empty();
    let has_route = |port: &&ListenReport| pools.routes.iter().any(|route| route.listen == port.port);

    let mut used = ports.iter().filter(has_route).peekable();
    !generate.is_down && (used.peek().is_none() || used.any(is_open))
}

/// The state of a balancer's port 443.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Https {
    /// No site on port 443 has a certificate. The port is then not needed, even if a backend offers a site for it.
    Unused,
    /// The balancer listens at port 443.
    Open,
    /// The balancer cannot listen at port 443, at one or more of its addresses.
    Closed,
}

impl Https {
    /// Determines the state of port 443 from the reports of the built-in proxy (`ports`), or of nginx or HAProxy
    /// (`generate`).
    #[must_use]
    pub fn new(pools: &Pools, certificates: &ServedNames, ports: &[ListenReport], generate: &GenerateReport) -> Self {
        let has_certificate = |route: &Route| {
            route.domain.as_ref().map_or(!certificates.names.is_empty(), |name| certificates.covers(name))
        };

        // Automatic HTTPS copies a site's routes from port 80 to port 443, so the sites that need HTTPS normally show
        // up at port 443. No copies are made while a local application occupies port 443. In that case, look for the
        // sites with a certificate at port 80.
        let is_reserved = pools.local_ports.contains_key(&(HTTPS_PORT, IpProtocol::Tcp));
        let listen = if is_reserved { HTTP_PORT } else { HTTPS_PORT };
        let mut routes =
            pools.routes.iter().filter(|route| (route.listen, route.transport) == (listen, Transport::Http));

        let is_closed =
            |port: &ListenReport| port.port == HTTPS_PORT && port.transport == Transport::Http && port.error.is_some();
        if !routes.any(has_certificate) {
            Self::Unused
        } else if is_reserved || generate.lacks_https || ports.iter().any(is_closed) {
            Self::Closed
        } else {
            Self::Open
        }
    }
}

/// The names in the certificates that a balancer serves.
#[derive(Debug, Clone, Default)]
pub struct ServedNames {
    names: BTreeSet<DomainPattern>,
    /// Whether there is a certificate file that nginx or HAProxy can read, but scrimp cannot. Its names are unknown, so
    /// it is assumed to cover every name.
    has_unknown: bool,
}

impl ServedNames {
    /// Collects the names in the certificates from ACME and from files. Skips ACME certificates for IP addresses:
    /// clients of an address reach only one balancer, so the other balancers do not need them.
    #[must_use]
    pub fn new(managed: &Managed, files: &[CertificateReport]) -> Self {
        let issued = managed.certificates.iter().filter_map(|certificate| match &certificate.name {
            CertificateName::Host(name) => Some(name.clone()),
            CertificateName::Address(_) => None,
        });
        let in_files = files.iter().flat_map(|file| &file.names).filter_map(|name| name.parse().ok());
        let has_unknown = files.iter().any(|file| file.expires.is_none() && file.problem.is_none());
        Self { names: issued.chain(in_files).collect(), has_unknown }
    }

    fn covers(&self, name: &DomainPattern) -> bool {
        let mut wildcards = self.names.iter().filter(|own| matches!(own, DomainPattern::Wildcard(_)));
        self.has_unknown
            || self.names.contains(name)
            || wildcards.any(|own| covers(&own.to_string(), &name.to_string()))
    }
}

/// The reason why a balancer is not ready.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The balancer is about to stop.
    #[error("it is leaving")]
    Leaving,
    /// The balancer reaches no ready backend.
    #[error("it reaches no ready backend")]
    NoBackend,
    /// The balancer accepts no clients.
    #[error("it has no open port")]
    NoPort,
    /// The balancer has long been at its connection limit.
    #[error("it has no room for new clients")]
    Full,
    /// Another balancer serves HTTPS, and this one cannot listen at port 443.
    #[error("it cannot listen at port 443")]
    NoHttps,
    /// Another balancer serves a certificate for this name, and this one does not.
    #[error("it has no certificate for {0}, but {1} has one")]
    NoCertificate(DomainPattern, NodeName),
    /// The provider needs the floating address on an interface, and none has it.
    #[error("the floating address {0} is on no interface of this machine")]
    NotOnInterface(IpAddr),
    /// An interface has the floating address, but `lb.bind` leaves it out.
    #[error("the balancer does not listen at the floating address {0}")]
    NotBound(IpAddr),
    /// The provider (DigitalOcean) delivers the floating IP's packets to another address of the machine, its anchor
    /// address, and `lb.bind` does not include that.
    #[error("the balancer does not listen at the anchor address of {0}")]
    NotAtAnchor(IpAddr),
    /// The balancer has no public address. A new balancer needs one, because the others must probe it there before it
    /// first becomes ready.
    #[error("it has no public address")]
    NoPublicAddress,
    /// The balancer has not been ready yet, and no probe has reached this address.
    #[error("no other balancer has reached it yet")]
    NotProbed(SocketAddr),
    /// The probes of the other balancers have failed at this address for 10 s.
    #[error("the other balancers cannot reach it")]
    Unreached(SocketAddr),
    /// All conditions hold, but not yet for the required time, which is the value.
    #[error("it has been able to serve for less than {} s", .0.as_secs())]
    Waiting(Duration),
}

impl Obstacle {
    /// Returns this obstacle as an error message, with a suggested fix if there is one.
    #[must_use]
    pub fn failure(&self) -> Failure {
        let fix = match self {
            Self::NotOnInterface(address) => {
                let bits = if address.is_ipv4() { 32 } else { 128 };
                format!("run `ip addr add {address}/{bits} dev lo`, and make that permanent")
            }
            Self::Full => "raise lb.limits.connections or the descriptor limit".to_owned(),
            Self::NoHttps => "find the program that has it with `ss -ltnp`, and stop it".to_owned(),
            Self::NotBound(_) => "add it to lb.bind, and restart scrimp".to_owned(),
            Self::NotAtAnchor(_) => "add the Droplet's anchor address to lb.bind, and restart scrimp".to_owned(),
            Self::NoPublicAddress => "set lb.public-addresses".to_owned(),
            Self::NotProbed(at) | Self::Unreached(at) => format!("open TCP port {} of {}", at.port(), at.ip()),
            Self::Leaving | Self::NoBackend | Self::NoPort | Self::NoCertificate(..) | Self::Waiting(_) => {
                return self.to_string().into();
            }
        };
        Failure::new(self.to_string(), fix)
    }
}

impl Facts<'_> {
    /// Returns the first reason why this balancer cannot be ready, ignoring the conditions about certificates and the
    /// failover.
    fn own_obstacle(&self) -> Option<Obstacle> {
        if self.is_leaving {
            return Some(Obstacle::Leaving);
        }
        if !self.reaches_backend {
            return Some(Obstacle::NoBackend);
        }
        if !self.accepts_clients {
            return Some(Obstacle::NoPort);
        }
        if self.is_full {
            return Some(Obstacle::Full);
        }

        // A closed port 443 makes this balancer unready only if another balancer serves HTTPS. If none does, the
        // failover must still work for the other ports.
        let serves_https = |other: &OtherBalancer| {
            let state = other.state.as_ref().filter(|state| other.is_present() && state.failover.serves_https);
            state.is_some_and(|state| state.readiness.is_ready() || !state.certificates.is_empty())
        };
        (self.https == Https::Closed && self.others.iter().any(serves_https)).then_some(Obstacle::NoHttps)
    }

    /// Returns whether another balancer is ready, or may be ready because it responds to probes although it is silent
    /// in the gossip.
    fn has_substitute(&self) -> bool {
        let responds =
            |name: &NodeName| self.failover.is_some_and(|facts| facts.reached.values().any(|(node, _)| node == name));
        let is_present = |name: &NodeName| self.others.iter().any(|other| other.is_present() && other.name == *name);
        self.others.iter().any(|other| other.is_ready() || (responds(&other.name) && !is_present(&other.name)))
    }

    fn missing_certificate(&self) -> Option<Obstacle> {
        self.others.iter().filter(|other| other.is_present()).find_map(|other| {
            let missing = other.state.as_ref()?.certificates.iter().find(|name| !self.certificates.covers(name))?;
            Some(Obstacle::NoCertificate(missing.clone(), other.name.clone()))
        })
    }
}

/// The readiness of this balancer over time.
#[derive(Debug)]
pub struct ReadinessCheck {
    /// The time since which all conditions of readiness have held, and how long they must hold. `None` while one fails.
    wait: Option<(Instant, Duration)>,
    /// Until when a balancer that was just upgraded stays ready regardless of the conditions: see [`UPGRADE_GRACE`].
    /// `None` after that time, or once all conditions have held.
    grace_ends: Option<Instant>,
    /// The times at which this balancer lost its floating IP or DNS record, the newest first.
    losses: Vec<Instant>,
    /// The names in this balancer's certificates, each with the time from which it is announced to the other balancers.
    names: BTreeMap<DomainPattern, Instant>,
    /// When this balancer becomes ready if all conditions keep holding.
    ready_at: Option<Instant>,
    /// Whether this balancer would be ready, apart from a missing certificate or the delay for which all conditions
    /// must hold.
    can_serve: bool,
    /// Whether this balancer's last obstacle was only a missing certificate, and it has not been ready since.
    lacked_certificate: bool,
    failover: FailoverCheck,
}

impl ReadinessCheck {
    /// Creates the readiness check. After a binary upgrade, `last` is the state of the replaced process, so that a
    /// balancer that was ready stays ready. Otherwise it is the default.
    #[must_use]
    pub fn new(last: &BalancerState, now: Instant) -> Self {
        let grace_ends = last.readiness.is_ready().then(|| now + UPGRADE_GRACE);
        let names = last.certificates.iter().map(|name| (name.clone(), now)).collect();

        Self {
            wait: None,
            ready_at: None,
            can_serve: true,
            lacked_certificate: false,
            grace_ends,
            losses: Vec::new(),
            names,
            failover: FailoverCheck::new(grace_ends.is_none()),
        }
    }

    /// Decides whether this balancer is ready. Call it after each change of the facts, and at [`ReadinessCheck::due`].
    ///
    /// # Errors
    /// If it is not ready.
    pub fn update(&mut self, facts: &Facts<'_>, now: Instant) -> Result<(), Obstacle> {
        let announce_at = |name| self.names.get(name).copied().unwrap_or(now + ANNOUNCE_DELAY);
        self.names = facts.certificates.names.iter().map(|name| (name.clone(), announce_at(name))).collect();

        self.grace_ends = self.grace_ends.filter(|end| now < *end && !facts.is_leaving);
        let is_in_grace = self.grace_ends.is_some();

        let failover_obstacle = self.failover.update(facts.failover, facts.https == Https::Open, facts.others, now);
        let own_obstacle = facts.own_obstacle();
        self.can_serve = (own_obstacle.is_none() && failover_obstacle.is_none()) || is_in_grace;

        if let Some(obstacle) = own_obstacle.or_else(|| facts.missing_certificate()).or(failover_obstacle) {
            self.wait = None;
            self.ready_at = None;
            self.lacked_certificate = self.can_serve && !is_in_grace;
            return if is_in_grace { Ok(()) } else { Err(obstacle) };
        }

        let wait = if self.grace_ends.take().is_some() { Duration::ZERO } else { self.next_wait(now) };
        let (since, wait) = *self.wait.get_or_insert((now, wait));
        let wait = if facts.has_substitute() { wait } else { wait.min(WAIT) };
        self.ready_at = Some(since + wait);

        if now < since + wait {
            return Err(Obstacle::Waiting(wait));
        }

        self.wait = Some((since, Duration::ZERO));
        self.lacked_certificate = false;
        self.failover.is_newcomer = false;
        Ok(())
    }

    /// Records that this balancer's floating IP or DNS record was taken away unexpectedly. The balancer becomes
    /// unready, and waits longer after each such loss before it is ready again, so that the failover does not flap. A
    /// loss caused by a missing certificate does not lengthen the wait, because a new certificate file cannot reach all
    /// balancers at once.
    pub fn lose_assignment(&mut self, now: Instant) {
        if !self.lacked_certificate {
            self.losses.insert(0, now);
            self.losses.truncate(LOSSES_MAX);
        }

        self.wait = None;
        self.grace_ends = None;
    }

    /// Returns the certificate names that this balancer announces. The other balancers must serve them too to be ready.
    #[must_use]
    pub fn announced(&self, now: Instant) -> BTreeSet<DomainPattern> {
        let mut bytes = 0;
        let fits = |name: &&DomainPattern| {
            bytes += name.to_string().len() + r#""","#.len();
            bytes <= ANNOUNCED_BYTES_MAX
        };

        self.names
            .iter()
            .filter(|(_, from)| self.can_serve && now >= **from)
            .map(|(name, _)| name)
            .take_while(fits)
            .cloned()
            .collect()
    }

    /// Returns the next time at which the readiness or the announced names may change without new facts, or `None` if
    /// there is none.
    #[must_use]
    pub fn due(&self, now: Instant) -> Option<Instant> {
        let times = self.names.values().copied().chain(self.ready_at).chain(self.grace_ends).chain(self.failover.due);
        times.filter(|at| *at > now).min()
    }

    /// Returns how long all conditions must hold before this balancer is ready: [`WAIT`], or a longer backoff if it has
    /// recently lost its floating IP or DNS record.
    fn next_wait(&self, now: Instant) -> Duration {
        let recent = self.losses.iter().filter(|loss| now < **loss + LOSS_MEMORY);
        (0..).zip(recent).last().map_or(WAIT, |(earlier, _)| WAIT_AFTER_LOSS.delay(earlier))
    }
}

impl From<Obstacle> for Readiness {
    fn from(obstacle: Obstacle) -> Self {
        Self::not_ready(obstacle.failure().to_string())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::{Arc, LazyLock};

    use scrimp_model::app::Protocol;
    use scrimp_model::member::{MemberState, NodeId, Reach, Roster};
    use scrimp_model::name::Port;
    use scrimp_pools::pool::{ListedApp, ListedBackend, PoolInputs};

    use super::*;

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    static NO_NAMES: ServedNames = ServedNames { names: BTreeSet::new(), has_unknown: false };
    pub(super) static FINE: Facts<'static> = Facts {
        is_leaving: false,
        reaches_backend: true,
        accepts_clients: true,
        is_full: false,
        https: Https::Unused,
        certificates: &NO_NAMES,
        others: &[],
        failover: None,
    };

    pub(super) fn at(seconds: u64) -> Instant {
        *START + Duration::from_secs(seconds)
    }

    fn fresh() -> ReadinessCheck {
        ReadinessCheck::new(&BalancerState::default(), at(0))
    }

    fn served(names: &[&str]) -> ServedNames {
        ServedNames { names: names.iter().map(|name| name.parse().unwrap()).collect(), has_unknown: false }
    }

    /// Returns a balancer that is reachable and ready.
    pub(crate) fn other(id: u64, name: &str) -> OtherBalancer {
        OtherBalancer {
            id: NodeId(id),
            name: name.parse().unwrap(),
            address: ([10, 0, 0, 2], 7377).into(),
            membership: MemberState::Alive,
            reach: Reach::Responds,
            is_stopping: false,
            state: Some(Arc::new(BalancerState { readiness: Readiness::Ready, ..BalancerState::default() })),
        }
    }

    #[test]
    fn balancer_is_ready_after_3_seconds_and_unready_at_once() {
        let broken = [
            (Facts { is_leaving: true, ..FINE }, Obstacle::Leaving),
            (Facts { reaches_backend: false, ..FINE }, Obstacle::NoBackend),
            (Facts { accepts_clients: false, ..FINE }, Obstacle::NoPort),
            (Facts { is_full: true, ..FINE }, Obstacle::Full),
        ];

        for (facts, obstacle) in broken {
            let mut check = fresh();
            assert_eq!((check.update(&FINE, at(0)), check.due(at(0))), (Err(Obstacle::Waiting(WAIT)), Some(at(3))));
            assert!(check.update(&FINE, at(2)).is_err());
            assert_eq!((check.update(&FINE, at(3)), check.due(at(3))), (Ok(()), None));
            assert_eq!(check.update(&facts, at(4)), Err(obstacle));
            assert_eq!([5, 7, 8].map(|second| check.update(&FINE, at(second)).is_ok()), [false, false, true]);
        }
    }

    #[test]
    fn closed_port_443_counts_only_beside_a_balancer_that_has_it() {
        let mut others = [other(2, "lb-2")];
        assert_eq!(Facts { https: Https::Closed, others: &others, ..FINE }.own_obstacle(), None);

        Arc::make_mut(others[0].state.as_mut().unwrap()).failover.serves_https = true;
        assert_eq!(Facts { https: Https::Closed, others: &others, ..FINE }.own_obstacle(), Some(Obstacle::NoHttps));
    }

    #[test]
    fn certificates_of_present_balancers_are_required() {
        let state = BalancerState { certificates: served(&["a.shop.de"]).names, ..BalancerState::default() };
        let present = OtherBalancer { state: Some(Arc::new(state)), ..other(2, "lb-2") };
        let obstacle = |own: ServedNames, other: &OtherBalancer| {
            let facts = Facts { certificates: &own, others: std::slice::from_ref(other), ..FINE };
            facts.missing_certificate().map(|obstacle| obstacle.to_string())
        };

        for own in [&[][..], &["shop.de"], &["*.de"]] {
            assert_eq!(
                obstacle(served(own), &present).unwrap(),
                "it has no certificate for a.shop.de, but lb-2 has one"
            );
        }

        let unreadable = ServedNames::new(&Managed::default(), &[CertificateReport::default()]);
        for own in [served(&["a.shop.de"]), served(&["*.shop.de"]), unreadable] {
            assert_eq!(obstacle(own, &present), None);
        }

        assert_eq!(obstacle(served(&[]), &OtherBalancer { reach: Reach::Silent, ..present.clone() }), None);
        assert_eq!(obstacle(served(&[]), &OtherBalancer { membership: MemberState::Left, ..present }), None);
    }

    #[test]
    fn new_certificate_is_announced_after_2_seconds() {
        let mut check = fresh();
        let certificates = served(&["shop.de"]);

        let _ = check.update(&Facts { certificates: &certificates, ..FINE }, at(0));
        assert_eq!((check.announced(at(1)).len(), check.due(at(0))), (0, Some(at(2))));
        assert_eq!(check.announced(at(2)), certificates.names);

        let _ = check.update(&FINE, at(3));
        assert!(check.announced(at(3)).is_empty());
    }

    #[test]
    fn balancer_that_cannot_serve_announces_no_certificate() {
        let certificates = served(&["shop.de"]);
        let state = BalancerState { certificates: served(&["blog.de"]).names, ..BalancerState::default() };
        let others = [OtherBalancer { state: Some(Arc::new(state)), ..other(2, "lb-2") }];
        let lacking = Facts { certificates: &certificates, others: &others, ..FINE };
        let failover = FailoverFacts {
            obstacle: Some(Obstacle::NotOnInterface([203, 0, 113, 9].into())),
            ..FailoverFacts::default()
        };

        let mut check = fresh();
        let _ = check.update(&lacking, at(0));
        let mut announces =
            |facts: Facts<'_>| check.update(&facts, at(2)).is_err() && !check.announced(at(2)).is_empty();

        assert!(!announces(Facts { reaches_backend: false, ..lacking }));
        assert!(!announces(Facts { accepts_clients: false, ..lacking }));
        assert!(!announces(Facts { is_leaving: true, ..lacking }));
        assert!(!announces(Facts { failover: Some(&failover), ..lacking }));
        assert!(announces(lacking) && announces(Facts { others: &[], ..lacking }));
    }

    #[test]
    fn assignment_lost_for_want_of_a_certificate_does_not_lengthen_the_wait() {
        let state = BalancerState {
            readiness: Readiness::Ready,
            certificates: served(&["shop.de"]).names,
            ..BalancerState::default()
        };
        let others = [OtherBalancer { state: Some(Arc::new(state)), ..other(2, "lb-2") }];
        let certificates = served(&["shop.de"]);
        let reloaded = Facts { certificates: &certificates, others: &others, ..FINE };
        let mut check = fresh();

        let _ = check.update(&Facts { others: &others, ..FINE }, at(0));
        check.lose_assignment(at(3));
        assert_eq!(check.update(&reloaded, at(4)), Err(Obstacle::Waiting(WAIT)));
        assert_eq!(check.update(&reloaded, at(7)), Ok(()));

        check.lose_assignment(at(8));
        assert_eq!(check.update(&reloaded, at(8)), Err(Obstacle::Waiting(WAIT_AFTER_LOSS.initial)));
    }

    #[test]
    fn wait_after_a_loss_is_short_while_no_other_balancer_may_serve() {
        let ready = other(2, "lb-2");
        let silent = OtherBalancer { reach: Reach::Silent, ..ready.clone() };
        let unready = OtherBalancer { state: Some(Arc::default()), ..ready.clone() };
        let reached = [(([203, 0, 113, 2], 80).into(), (ready.name.clone(), at(0)))].into();
        let probed = FailoverFacts { reached, ..FailoverFacts::default() };

        let cases =
            [(&ready, None, 10), (&silent, Some(&probed), 10), (&silent, None, 3), (&unready, Some(&probed), 3)];
        for (other, failover, seconds) in cases {
            let mut check = fresh();
            let facts = Facts { others: std::slice::from_ref(other), failover, ..FINE };
            check.lose_assignment(at(0));
            let _ = check.update(&facts, at(0));

            assert!(check.update(&facts, at(seconds - 1)).is_err());
            assert_eq!((check.due(at(seconds - 1)), check.update(&facts, at(seconds))), (Some(at(seconds)), Ok(())));
            assert_eq!(check.update(&Facts { others: std::slice::from_ref(&ready), ..FINE }, at(seconds)), Ok(()));
        }
    }

    #[test]
    fn announced_names_are_limited() {
        let names = (0..5000).map(|number| format!("shop-{number}.example.com").parse().unwrap()).collect();
        let mut check = fresh();
        let _ = check.update(&Facts { certificates: &ServedNames { names, has_unknown: false }, ..FINE }, at(0));

        let state = BalancerState { certificates: check.announced(at(2)), ..BalancerState::default() };
        assert!((16_000..18_000).contains(&state.to_json().len()));
    }

    #[test]
    fn wait_doubles_with_each_lost_assignment_within_an_hour() {
        let mut check = fresh();
        let others = [other(2, "lb-2")];
        let facts = Facts { others: &others, ..FINE };
        let mut wait_after_loss = |second| {
            check.lose_assignment(at(second));
            let _ = check.update(&facts, at(second));
            (check.due(at(second)).unwrap() - at(second)).as_secs()
        };

        assert_eq!([0, 1, 2, 3, 4, 5, 6, 7].map(&mut wait_after_loss), [10, 20, 40, 80, 160, 320, 600, 600]);
        assert_eq!(wait_after_loss(4000), 10);
        let _ = check.update(&Facts { reaches_backend: false, ..FINE }, at(8000));
        assert_eq!(check.update(&facts, at(8000)), Err(Obstacle::Waiting(WAIT)));
    }

    #[test]
    fn upgrade_keeps_readiness_while_the_new_process_learns_the_backends() {
        let last = BalancerState { readiness: Readiness::Ready, ..BalancerState::default() };
        let upgraded = || ReadinessCheck::new(&last, at(0));
        let unknown = Facts { reaches_backend: false, ..FINE };
        let mut check = upgraded();
        assert_eq!((check.update(&unknown, at(0)), check.update(&FINE, at(1))), (Ok(()), Ok(())));
        assert_eq!((check.update(&FINE, at(2)), check.update(&unknown, at(2))), (Ok(()), Err(Obstacle::NoBackend)));

        assert_eq!(upgraded().due(at(0)), Some(at(5)));
        assert_eq!(upgraded().update(&unknown, at(5)), Err(Obstacle::NoBackend));
        assert_eq!(upgraded().update(&Facts { is_leaving: true, ..FINE }, at(0)), Err(Obstacle::Leaving));
    }

    #[test]
    fn local_application_at_port_443_closes_https() {
        let roster = Roster::of_one(([10, 0, 0, 1], 443).into(), Protocol::Http, HTTP_PORT, Reach::Responds);
        let mut inputs = PoolInputs::default();
        inputs.machine.addresses.push([10, 0, 0, 1].into());
        let pools = Pools::default().next(&roster, &inputs, at(0));

        let state = |certificates| Https::new(&pools, certificates, &[], &GenerateReport::default());
        let shop = ServedNames { names: ["shop.example".parse().unwrap()].into(), has_unknown: false };
        assert_eq!([state(&NO_NAMES), state(&shop)], [Https::Unused, Https::Closed]);
    }

    #[test]
    fn backend_of_last_resort_is_not_reached() {
        let reaches = |reach| {
            let roster = Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Http, Port::new(80).unwrap(), reach);
            reaches_backend(&Pools::default().next(&roster, &PoolInputs::default(), at(0)))
        };
        assert!(reaches(Reach::Responds) && !reaches(Reach::Silent) && !reaches_backend(&Pools::default()));
    }

    #[test]
    fn busy_backend_is_reached_unless_its_line_may_be_cut() {
        for (protocol, is_listed, expected) in
            [(Protocol::Http, true, true), (Protocol::Udp, false, true), (Protocol::Udp, true, false)]
        {
            let roster = Roster::of_one(([10, 0, 0, 1], 8080).into(), protocol, HTTP_PORT, Reach::Responds);
            let mut pools = Pools::default().next(&roster, &PoolInputs::default(), at(0));
            pools.endpoints.values_mut().for_each(|one| one.condition.reason = HealthReason::CheckTimesOut);

            if is_listed {
                let member = roster.members.iter().find(|member| member.offer.is_some()).unwrap().clone();
                let app = member.offer.as_ref().unwrap().apps[0].0.clone();
                pools.listed = vec![ListedApp { app, backends: vec![ListedBackend { member, priority: 0 }] }].into();
            }

            assert_eq!(reaches_backend(&pools), expected, "{protocol:?}, listed: {is_listed}");
        }
    }

    #[test]
    fn maintenance_hides_no_other_application_without_a_backend() {
        let reaches = |routes: &str| {
            reaches_backend(&Pools::with_known_routes(routes, (Instant::now(), std::time::SystemTime::now())))
        };
        let wiki = "80 http * / wiki unlimited - web-1 0 0";
        assert!(reaches(wiki));
        assert!(!reaches(&format!("{wiki}\n81 http * / shop unlimited - web-2 outage 0")));
    }
}
