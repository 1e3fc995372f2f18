//! Routing: finds the pool of a request or connection by listen port, host (or SNI) and path.

use std::collections::{BTreeMap, BTreeSet};
use std::ptr;
use std::sync::Arc;
use std::time::Instant;

use foldhash::{HashMap as FastMap, HashSet as FastSet};
use scrimp_model::app::{IpProtocol, Transport};
use scrimp_model::name::{AppName, DomainPattern, NodeName, PathPrefix, Port};
use scrimp_model::path::{RequestPath, UnclearPath};
use scrimp_model::ready_path;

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
#[derive(Debug, Default)]
pub struct HttpRoutes {
    /// Routes for exact hosts.
    pub exact: FastMap<String, PathRoutes>,
    /// Routes for wildcards, by the name after `*.`. The longest match wins.
    pub wildcard: FastMap<String, PathRoutes>,
    /// Routes for any host.
    pub any: PathRoutes,
    /// Hosts with routes whose clients must use HTTPS.
    pub redirected: FastSet<String>,
    /// Wildcards whose clients must use HTTPS, by the name after `*.`. A wildcard certificate covers only one label, so
    /// only hosts directly below that name are redirected.
    pub redirected_below: FastSet<String>,
}

/// Pools by path prefix, the longest first.
#[derive(Debug, Default, Clone)]
pub struct PathRoutes(pub Vec<(PathPrefix, Arc<Pool>)>);

impl PathRoutes {
    fn find(&self, path: &str) -> Option<&Arc<Pool>> {
        self.0.iter().find(|(prefix, _)| prefix.covers(path)).map(|(_, pool)| pool)
    }
}

impl HttpRoutes {
    /// Finds the pool for a host (lower case, no port, no final dot) and a path. Exact hosts are tried first, then
    /// wildcards, then routes for any host. Within a host, the longest path prefix wins.
    #[must_use]
    pub fn find(&self, host: &str, path: &str) -> Option<&Arc<Pool>> {
        let exact = || self.exact.get(host)?.find(path);
        let wildcard = || {
            if self.wildcard.is_empty() {
                return None;
            }
            parents(host).find_map(|parent| self.wildcard.get(parent)?.find(path))
        };

        exact().or_else(wildcard).or_else(|| self.any.find(path))
    }

    /// Finds the pool for a request by its host, as [`HttpRoutes::find`] does, and its target.
    ///
    /// # Errors
    /// If the path is ambiguous: the host routes by path, and a backend could read the path as one that belongs to
    /// another application or rule.
    pub fn route(&self, host: &str, path: &RequestPath<'_>) -> Result<Option<&Arc<Pool>>, UnclearPath> {
        if path.is_plain() {
            return Ok(self.find(host, path.resolved()));
        }

        let depth = self.depth(host);
        if depth == 0 {
            return Ok(self.find(host, "/"));
        }

        // Backends differ in how they normalize a path. So the resolved path and the path as written must select the
        // same route.
        let best = |selects: &dyn Fn(&PathPrefix) -> bool| {
            self.layers(host).find_map(|routes| routes.0.iter().find(|(prefix, _)| selects(prefix)))
        };
        let route = best(&|prefix| prefix.covers(path.resolved()));
        let as_written = best(&|prefix| path.may_match(prefix));
        if path.is_unclear(depth) || as_written.map(ptr::from_ref) != route.map(ptr::from_ref) {
            return Err(UnclearPath);
        }

        let pool = route.map(|(_, pool)| pool);
        match pool.and_then(|pool| pool.rules.as_ref()) {
            Some(rules) if rules.is_unclear(path) => Err(UnclearPath),
            _ => Ok(pool),
        }
    }

    /// Whether clients of a host must use HTTPS.
    #[must_use]
    pub fn redirects(&self, host: &str) -> bool {
        let is_below = || host.split_once('.').is_some_and(|(_, parent)| self.redirected_below.contains(parent));
        self.redirected.contains(host) || (!self.exact.contains_key(host) && is_below())
    }

    /// Whether a host has routes or rules by path, so that the path selects the application or its rule.
    #[must_use]
    pub fn has_path_rules(&self, host: &str) -> bool {
        self.depth(host) > 0
    }

    /// Returns all routes that apply to a host, in the order in which they are tried.
    pub(super) fn layers(&self, host: &str) -> impl Iterator<Item = &PathRoutes> {
        let wildcards = parents(host).filter_map(|parent| self.wildcard.get(parent));
        self.exact.get(host).into_iter().chain(wildcards).chain([&self.any])
    }

    /// Returns how many segments of a path can select the application or a rule for a host; 0 if there are no path
    /// rules.
    fn depth(&self, host: &str) -> usize {
        let mut depth = 0;
        for (prefix, pool) in self.layers(host).flat_map(|routes| &routes.0) {
            depth = depth.max(pool.rules.as_ref().map_or(0, |rules| rules.depth));
            match prefix.segments().count() {
                // A route for `/` matches every path, so no later route is ever tried.
                0 => break,
                segments => depth = depth.max(segments),
            }
        }
        depth
    }

    /// Adds a route. Call [`HttpRoutes::sort`] after the last one.
    fn add(&mut self, route: &Route) {
        let is_redirected = route.https == AutoHttps::Redirect;
        let paths = match &route.domain {
            None => &mut self.any,
            Some(DomainPattern::Exact(host)) => {
                if is_redirected {
                    self.redirected.insert(host.as_str().to_owned());
                }
                self.exact.entry(host.as_str().to_owned()).or_default()
            }
            Some(DomainPattern::Wildcard(parent)) => {
                if is_redirected {
                    self.redirected_below.insert(parent.as_str().to_owned());
                }
                self.wildcard.entry(parent.as_str().to_owned()).or_default()
            }
        };

        paths.0.push((route.path.clone(), Arc::clone(&route.pool)));
    }

    /// Sorts the routes of each host so that the longest path prefix comes first.
    fn sort(&mut self) {
        for paths in self.exact.values_mut().chain(self.wildcard.values_mut()).chain([&mut self.any]) {
            paths.0.sort_by_key(|(prefix, _)| std::cmp::Reverse(prefix.as_str().trim_end_matches('/').len()));
        }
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

/// Returns the parent domains of a name, the nearest first: `b.c` and `c` for `a.b.c`.
fn parents(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(name.split_once('.'), |(_, parent)| parent.split_once('.')).map(|(_, parent)| parent)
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
            Transport::Http => http.entry(route.listen).or_default().add(route),
            Transport::Tcp => tcp.entry(route.listen).or_default().add(route),
            Transport::Udp => {
                ports.insert((route.listen, IpProtocol::Udp), PortRoutes::Udp(Arc::clone(&route.pool)));
            }
        }
    }

    for (listen, table) in tcp {
        ports.insert((listen, IpProtocol::Tcp), PortRoutes::Tcp(Arc::new(table)));
    }
    for (listen, mut table) in http {
        table.sort();
        ports.insert((listen, IpProtocol::Tcp), PortRoutes::Http(Arc::new(table)));
    }
    ports
}
