//! Routing: finds the pool of a request or connection by listen port, host (or SNI) and path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use foldhash::HashMap as FastMap;
use scrimp_model::app::{IpProtocol, RuleTable, Transport};
use scrimp_model::name::{AppName, DomainPattern, NodeName, PathPrefix, Port};
use scrimp_model::ready_path;
use scrimp_model::routing::{Destination, RouteTable, parents};

use super::claims::RouteKey;
use super::{AutoHttps, Pool};

/// One route, for the status and for generated configurations.
#[derive(Debug, Clone)]
pub struct Route {
    /// The port at which clients connect.
    pub listen: Port,
    /// The transport of the listen port: HTTP, TCP or UDP.
    pub transport: Transport,
    /// The host that the route serves. `None` stands for any host. Always `None` for UDP.
    pub domain: Option<DomainPattern>,
    /// The path prefix.
    pub path: PathPrefix,
    /// The backends that serve the route.
    pub pool: Arc<Pool>,
    /// The names of the nodes that offer the route, or did when the last one left. Unlike ids, they stay after a
    /// restart.
    pub nodes: Arc<BTreeSet<NodeName>>,
    /// Whether all nodes that offer the route are [limited](scrimp_model::member::Member::is_limited), that is, were
    /// invited only for certain domains.
    pub is_limited: bool,
    /// The time at which the route expires. `None` while a member offers it.
    pub ends_at: Option<Instant>,
    /// The age of this knowledge: when a balancer last saw which machines serve the route, or saw its maintenance begin
    /// or end. A conclusion from old knowledge keeps the old time. `None` if no balancer has seen any of that.
    pub confirmed_at: Option<Instant>,
    /// Whether no member has offered the route to this process, and the process that saved it could reach no backend.
    pub was_down: bool,
    /// The application that had this route until another one took it over while all its backends were gone, and until
    /// when it can reclaim the route.
    pub former: Option<(AppName, Instant)>,
    /// The route's role in automatic HTTPS: it may be a copy on port 443 of a route of port 80, or its clients may be
    /// redirected to port 443.
    pub https: AutoHttps,
}

impl Route {
    /// Returns what visitors type, such as `example.com/blog`. Without a domain, it is like `application db on port
    /// 5432`.
    #[must_use]
    pub fn site_name(&self) -> String {
        let path = if self.path.is_root() { "" } else { self.path.as_str() };
        match (&self.domain, self.listen.get()) {
            (Some(domain), 80 | 443) => format!("{domain}{path}"),
            (Some(domain), port) => format!("{domain}:{port}{path}"),
            (None, port) => format!("application {} on port {port}{path}", self.pool.app),
        }
    }

    /// Whether the route has ended, and is only remembered: see [`Pools::expired`](super::Pools::expired).
    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.ends_at.is_some_and(|ends_at| ends_at <= now)
    }

    /// Whether a route of [`Pools::expired`](super::Pools::expired) has ended less than an hour before `now`.
    #[must_use]
    pub fn has_ended_recently(&self, now: Instant) -> bool {
        self.ends_at.is_some_and(|ends_at| now < ends_at + super::known::KEPT)
    }

    pub(super) fn key(&self) -> RouteKey {
        (self.listen, self.transport, self.domain.clone(), self.path.clone())
    }
}

/// The routes of one listen port.
#[derive(Debug, Clone)]
pub enum PortRoutes {
    /// HTTP requests, routed by host and path.
    Http(Arc<HttpRoutes>),
    /// TCP connections, routed by the server name (SNI) in the TLS `ClientHello`.
    Tcp(Arc<TcpRoutes>),
    /// UDP flows. All go to one pool.
    Udp(Arc<Pool>),
}

/// The routes of one HTTP listen port.
pub type HttpRoutes = RouteTable<Pool>;

impl Destination for Pool {
    fn rules(&self) -> Option<&RuleTable> {
        self.rules.as_deref()
    }
}

/// The routes of one TCP listen port.
#[derive(Debug, Default)]
pub struct TcpRoutes {
    /// Pools by exact server name (SNI).
    pub exact: FastMap<String, Arc<Pool>>,
    /// Pools for wildcards, by the name after `*.`. The longest match wins.
    pub wildcard: FastMap<String, Arc<Pool>>,
    /// The pool for clients whose SNI matches no name, or that send none.
    pub any: Option<Arc<Pool>>,
}

impl TcpRoutes {
    /// Whether the balancer must read the SNI from the client's TLS handshake to choose the pool.
    #[must_use]
    pub fn is_by_name(&self) -> bool {
        !self.exact.is_empty() || !self.wildcard.is_empty()
    }

    /// Finds the pool for the SNI `name` (lower case, no final dot), or for a client without SNI. Exact names are tried
    /// first, then wildcards, then the pool for all others.
    #[must_use]
    pub fn find(&self, name: Option<&str>) -> Option<&Arc<Pool>> {
        let exact = || self.exact.get(name?);
        let wildcard = || parents(name?).find_map(|parent| self.wildcard.get(parent));
        exact().or_else(wildcard).or(self.any.as_ref())
    }

    fn add(&mut self, route: &Route) {
        let pool = Arc::clone(&route.pool);
        match &route.domain {
            None => self.any = Some(pool),
            Some(DomainPattern::Exact(name)) => {
                self.exact.insert(name.as_str().to_owned(), pool);
            }
            Some(DomainPattern::Wildcard(parent)) => {
                self.wildcard.insert(parent.as_str().to_owned(), pool);
            }
        }
    }
}

/// Groups routes by listen port. With `keeps_port_80`, port 80 is listed even if it has no route.
pub(super) fn by_port(routes: &[Route], keeps_port_80: bool) -> BTreeMap<(Port, IpProtocol), PortRoutes> {
    let mut http: BTreeMap<Port, HttpRoutes> = BTreeMap::new();
    let mut tcp: BTreeMap<Port, TcpRoutes> = BTreeMap::new();
    let mut ports = BTreeMap::new();
    if keeps_port_80 {
        http.entry(ready_path::PORT).or_default();
    }

    for route in routes {
        match route.transport {
            Transport::Http => {
                let table = http.entry(route.listen).or_default();
                table.insert(route.domain.as_ref(), route.path.clone(), Arc::clone(&route.pool));
                if let (Some(domain), AutoHttps::Redirect) = (&route.domain, route.https) {
                    table.require_https(domain);
                }
            }
            Transport::Tcp => tcp.entry(route.listen).or_default().add(route),
            Transport::Udp => {
                ports.insert((route.listen, IpProtocol::Udp), PortRoutes::Udp(Arc::clone(&route.pool)));
            }
        }
    }

    for (listen, table) in tcp {
        ports.insert((listen, IpProtocol::Tcp), PortRoutes::Tcp(Arc::new(table)));
    }
    for (listen, table) in http {
        ports.insert((listen, IpProtocol::Tcp), PortRoutes::Http(Arc::new(table)));
    }
    ports
}
