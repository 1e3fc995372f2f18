//! Computes the variables for the nginx and HAProxy templates from the pools.
//!
//! All values are numbers, come from the balancer's own configuration, or were parsed into the types of
//! `scrimp_model::name` and `scrimp_model::app`. So no value has white space, quotes, braces, semicolons or dollar
//! signs, except for those of `rules.rs`. The same pools always give the same model, independent of the order of the
//! members.
//!
//! The comment at the top of `templates/nginx.conf.tera` documents all fields. This module does no I/O.

mod secure;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use scrimp_model::app::{IpProtocol, Transport};
use scrimp_model::certificate::BackendTls;
use scrimp_model::name::{DomainPattern, PathPrefix};
use scrimp_model::ready_path;
use scrimp_pools::pool::{Pools, Route};
use secure::Secure;
use serde::Serialize;

use super::certificate::CertificateNames;
use super::paths::{self, InnerPaths, PathMap};
use super::pools::{PoolModel, PoolTable, SettingsModel, Target, route_key};
use super::ready_path::{Address, ReadyModel};
use super::rules::Shared;
use super::settings::{LbModel, LbSettings};

/// Facts about this machine that templates need.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Environment {
    /// Whether sockets can be opened on `[::]`.
    pub ipv6: bool,
    /// Whether nginx knows the directive `keepalive_min_timeout`.
    pub has_keepalive_min_timeout: bool,
    /// The file that announces a reload to nginx.
    pub reload_marker: PathBuf,
    /// Whether the lines that only protect kept connections in a reload are left out.
    pub omits_reload_guards: bool,
    /// The configured certificates with their names, in order of preference, followed by the certificates from ACME.
    pub certificates: Vec<CertificateNames>,
    /// The thumbprint of the ACME account key, for HTTP-01 challenges. Empty if automatic HTTPS is off.
    pub thumbprint: String,
    /// Whether port 443 is left out of the generated configuration, because another program uses it.
    pub is_https_port_taken: bool,
    /// The names whose ACME certificate every balancer has.
    pub everywhere: BTreeSet<String>,
    /// Settings for the verification of backends' certificates. If no `ca` is configured, it is the system's CA bundle.
    pub backend_tls: BackendTls,
    /// The remaining settings of `[lb]` that templates get, such as timeouts and trusted proxies.
    pub lb: LbSettings,
    /// The loopback address at which scrimp serves its readiness check.
    pub ready_address: Address,
    /// The directory for nginx's password files.
    pub passwords: PathBuf,
}

/// All top-level variables of a template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Model {
    /// Whether sockets can be opened on `[::]`.
    pub ipv6: bool,
    /// Whether nginx knows the directive `keepalive_min_timeout`.
    pub has_keepalive_min_timeout: bool,
    /// The file that exists from a second before a reload until its end.
    pub reload_marker: String,
    /// Whether to write the lines that only protect kept connections in a reload.
    pub guards_reloads: bool,
    /// Trusted proxies and timeouts.
    #[serde(flatten)]
    pub lb: LbModel,
    /// The pools that all clients may use. Each has at least one backend.
    pub pools: Vec<PoolModel>,
    /// The pools that only certain client networks may use: see [`Access`](super::pools::Access).
    pub restricted_pools: Vec<PoolModel>,
    /// The pools that are safe to use only if the template applies their `rules`, such as passwords. Such a pool may
    /// have no backends.
    pub guarded_pools: Vec<PoolModel>,
    /// The client lists, rate limits and user lists that rules refer to.
    #[serde(flatten)]
    pub shared: Shared,
    /// The protocols of all pools, sorted.
    pub protocols: BTreeSet<&'static str>,
    /// Verification of the certificates of `https` and `tls` backends.
    pub backend_tls: BackendTlsModel,
    /// The thumbprint of the ACME account key. The response to an HTTP-01 challenge is `TOKEN.THUMBPRINT` (RFC 8555,
    /// 8.1). Empty if automatic HTTPS is off.
    pub thumbprint: String,
    /// The URL path of the readiness check, and the address at which scrimp serves it.
    pub ready: ReadyModel,
    /// The lookup tables (`map`) with which nginx or HAProxy rejects ambiguous request paths on hosts that have routes
    /// or rules for several paths.
    pub path_maps: Vec<PathMap>,
    /// HTTP listen ports, in order.
    pub http: Vec<HttpPort>,
    /// TCP listen ports, in order.
    pub tcp: Vec<StreamPort>,
    /// UDP listen ports, in order.
    pub udp: Vec<StreamPort>,
    /// The `server_names_hash_bucket_size` in bytes that nginx needs for the longest server name, or 0 if its default
    /// is enough.
    pub names_bucket_bytes: u32,
    /// nginx's `map_hash_bucket_size` in bytes for the longest SNI name of the TCP ports, or 0 if its default is
    /// enough.
    pub stream_names_bucket_bytes: u32,
}

/// Verification of the certificates of backends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct BackendTlsModel {
    /// Whether certificates are verified.
    pub verify: bool,
    /// The path of the CA bundle (PEM). Empty if there is none.
    pub ca: String,
}

/// One HTTP listen port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HttpPort {
    /// The port at which nginx or HAProxy accepts clients.
    pub listen: u16,
    /// Whether clients use TLS. True for port 443 if there is any certificate, and for all ports except 80 if there is
    /// a configured certificate file. Without any certificate, port 443 rejects all requests.
    pub tls: bool,
    /// The paths of all certificate chains, the default one first. Empty without TLS.
    pub certificates: Vec<String>,
    /// The servers. Hosts with the same locations share one. The last one is the default server for all other hosts.
    pub servers: Vec<HttpServer>,
    /// The hosts of all servers, in order of precedence: the first one that matches a request selects its server.
    pub hosts: Vec<HostRule>,
}

/// A host or a wildcard, and its server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostRule {
    /// The arguments of HAProxy's `-m`: `str example.com`, or `end .example.com` for a wildcard.
    pub pattern: String,
    /// The position of the host's server in [`HttpPort::servers`], counted from 1.
    pub server: usize,
}

/// A virtual server: the hosts of one port that have the same locations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HttpServer {
    /// Whether this is the default server, which serves all hosts that no other server lists.
    pub default: bool,
    /// The hosts, with wildcards as `*.example.com`. Empty for the default server.
    pub names: Vec<String>,
    /// The path of the certificate chain. Empty without TLS.
    pub chain: String,
    /// The path of the private key. Empty without TLS.
    pub key: String,
    /// Whether some location has a pool that speaks `http` or `https`.
    pub proxies: bool,
    /// Whether some location has a pool that speaks `https`.
    pub https: bool,
    /// Whether some location has a pool that speaks `h2c` or `h2`.
    pub grpc: bool,
    /// Whether some location has rules.
    pub has_rules: bool,
    /// The number of the server's [`PathMap`], or 0 if it needs none. The map gives the only location that may serve a
    /// request, judging by its undecoded path. Any other location rejects the request as ambiguous.
    pub path_map: usize,
    /// Whether the server responds to ACME HTTP-01 challenges.
    pub challenges: bool,
    /// Whether the server redirects clients to HTTPS, unless a proxy in front says that they already use it.
    pub redirects: bool,
    /// The locations, sorted by path.
    pub locations: Vec<Location>,
    /// The response for paths without a location: `not-found`, `redirect` (to HTTPS), `unavailable` or
    /// `no-certificate`. It is `pool` if a location covers every path.
    pub otherwise: &'static str,
}

/// The pool for one path prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Location {
    /// The prefix without a final slash, or `/`.
    pub path: String,
    /// The arguments for nginx's `location`. Together they match this prefix, only at whole segments.
    pub matches: Vec<String>,
    /// The name of the application that serves this path.
    pub app: String,
    /// The name of its pool. Empty if no backend is ready, or if the pool is restricted to certain clients.
    pub pool: String,
    /// The protocol of the pool: `http`, `https`, `h2c` or `h2`. Empty without a pool.
    pub protocol: &'static str,
    /// The settings of its pool.
    #[serde(flatten)]
    pub settings: SettingsModel,
}

/// One TCP or UDP listen port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct StreamPort {
    /// The port at which nginx or HAProxy accepts clients.
    pub listen: u16,
    /// The name of the application that serves this port.
    pub app: String,
    /// The name of its pool. Empty if no backend is ready, or if the pool is restricted to certain clients.
    pub pool: String,
    /// The protocol of the pool: `tcp`, `tls` or `udp`. Empty without a pool.
    pub protocol: &'static str,
    /// The version of the PROXY protocol header that its backends expect: `v1`, `v2`, or empty for none.
    pub proxy_protocol: &'static str,
    /// The settings of its pool.
    #[serde(flatten)]
    pub settings: SettingsModel,
    /// The pools that are selected by SNI, in order of precedence. Clients that match none get `pool`. Always empty for
    /// UDP.
    pub names: Vec<StreamName>,
}

/// The pool for the clients of a TCP port that send one host name as SNI.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StreamName {
    /// The host, or a wildcard such as `*.example.com`.
    pub name: String,
    /// The arguments of HAProxy's `-m`, as in [`HostRule`].
    pub pattern: String,
    /// The name of the application that serves this host name.
    pub app: String,
    /// The name of its pool. Empty if no backend is ready, or if the pool is restricted to certain clients.
    pub pool: String,
    /// The settings of its pool.
    #[serde(flatten)]
    pub settings: SettingsModel,
}

/// Maximum number of (host, route) pairs for which template variables are computed. This many are quick to process, yet
/// far more than a generated file of 16 MiB can hold.
const STEPS_MAX: usize = 2_000_000;

impl Model {
    /// Computes the template variables for `pools`, assuming that the template supports all application settings.
    /// Returns `None` if there are too many combinations of hosts and paths for a generated file.
    #[must_use]
    pub fn new(pools: &Pools, environment: &Environment) -> Option<Self> {
        Self::with_routes(pools, pools.routes.iter().collect(), environment, |_| false)
    }

    /// Like [`Model::new`], with only the given `routes`. A route that `is_closed` gets no pool. It stays in the model,
    /// so that no other route receives its requests.
    pub(crate) fn with_routes(
        pools: &Pools,
        mut routes: Vec<&Route>,
        environment: &Environment,
        is_closed: impl Fn(&Route) -> bool,
    ) -> Option<Self> {
        routes.sort_by_cached_key(|route| route_key(route));

        let mut table = PoolTable::new(pools, environment.backend_tls.server_name.as_ref(), &environment.passwords);
        let targets: Vec<Target> = routes.iter().map(|route| table.target(route, is_closed(route))).collect();

        let mut path_maps = PathMaps::default();
        let http = http_ports(pools, &routes, &targets, environment, &mut path_maps)?;
        let stream = |transport| stream_ports(&routes, &targets, transport);
        let tcp = stream(Transport::Tcp);

        let protocols = table.pools.iter().map(|pool| pool.protocol).collect();
        let ready = ReadyModel::new(environment.ready_address, pools.identity.as_ref());
        let (unguarded, guarded_pools): (Vec<_>, _) =
            table.pools.into_iter().partition(|pool| pool.settings.access.guarded_pool.is_empty());
        let (pools, restricted_pools) = unguarded.into_iter().partition(|pool| pool.settings.access.list == 0);

        Some(Self {
            ipv6: environment.ipv6,
            has_keepalive_min_timeout: environment.has_keepalive_min_timeout,
            reload_marker: environment.reload_marker.display().to_string(),
            guards_reloads: !environment.omits_reload_guards,
            lb: LbModel::new(&environment.lb),
            names_bucket_bytes: names_bucket_bytes(&http),
            stream_names_bucket_bytes: bucket_bytes(
                tcp.iter().flat_map(|port| &port.names).map(|name| name.name.len()),
            ),
            http,
            tcp,
            udp: stream(Transport::Udp),
            protocols,
            pools,
            restricted_pools,
            guarded_pools,
            shared: table.shared,
            backend_tls: BackendTlsModel {
                verify: environment.backend_tls.verify,
                ca: environment.backend_tls.ca.as_deref().map_or_default(path_text),
            },
            thumbprint: environment.thumbprint.clone(),
            ready,
            path_maps: path_maps.maps,
        })
    }

    /// Returns all pools: those open to all clients, those restricted to certain clients, and those guarded by rules
    /// such as passwords.
    pub fn all_pools(&self) -> impl Iterator<Item = &PoolModel> {
        self.pools.iter().chain(&self.restricted_pools).chain(&self.guarded_pools)
    }
}

/// Returns the ports of one `transport`, TCP or UDP. `targets` has one entry for each of `routes`.
fn stream_ports(routes: &[&Route], targets: &[Target], transport: Transport) -> Vec<StreamPort> {
    let mut ports: BTreeMap<u16, StreamPort> = BTreeMap::new();
    for (route, target) in routes.iter().zip(targets).filter(|(route, _)| route.transport == transport) {
        let listen = route.listen.get();

        let port = ports.entry(listen).or_insert_with(|| StreamPort {
            listen,
            app: target.app.clone(),
            ..StreamPort::default()
        });

        let Target { app, pool, protocol, proxy_protocol, settings, rule_depth: _ } = target.clone();
        match &route.domain {
            None => {
                let names = std::mem::take(&mut port.names);
                *port = StreamPort { app, pool, protocol, proxy_protocol, settings, names, listen };
            }
            Some(domain) => {
                let name = domain.to_string();
                let pattern = host_pattern(&name);
                port.names.push(StreamName { pattern, name, app, pool, settings });
            }
        }
    }

    for port in ports.values_mut() {
        port.names.sort_by_cached_key(|name| host_order(&name.name));
    }
    ports.into_values().collect()
}

/// Returns the sort key for the precedence of hosts: exact hosts first, then wildcards from the longest (most specific)
/// to the shortest.
fn host_order(name: &str) -> (bool, Reverse<usize>, String) {
    let is_wildcard = name.starts_with('*');
    (is_wildcard, Reverse(if is_wildcard { name.len() } else { 0 }), name.to_owned())
}

fn host_pattern(name: &str) -> String {
    match name.strip_prefix('*') {
        Some(parent) => format!("end {parent}"),
        None => format!("str {name}"),
    }
}

/// The routes of one host, sorted by path.
type Layer<'a> = Vec<(&'a PathPrefix, &'a Target)>;

/// The routes of one HTTP port.
#[derive(Default)]
struct HttpTable<'a> {
    hosts: BTreeMap<&'a DomainPattern, Layer<'a>>,
    wildcards: HashMap<&'a str, Layer<'a>>,
    any: Layer<'a>,
}

/// Returns the HTTP ports, or `None` if their hosts and routes exceed [`STEPS_MAX`]. `targets` has one entry for each
/// of `routes`.
fn http_ports(
    pools: &Pools,
    routes: &[&Route],
    targets: &[Target],
    environment: &Environment,
    path_maps: &mut PathMaps,
) -> Option<Vec<HttpPort>> {
    let mut tables: BTreeMap<u16, HttpTable<'_>> = BTreeMap::new();
    for (route, target) in routes.iter().zip(targets).filter(|(route, _)| route.transport == Transport::Http) {
        let table = tables.entry(route.listen.get()).or_default();
        match &route.domain {
            None => table.any.push((&route.path, target)),
            Some(domain) => {
                table.hosts.entry(domain).or_default().push((&route.path, target));
                if let DomainPattern::Wildcard(parent) = domain {
                    table.wildcards.entry(parent.as_str()).or_default().push((&route.path, target));
                }
            }
        }
    }

    let is_tcp = |listen| routes.iter().any(|route| route.listen.get() == listen && route.transport == Transport::Tcp);
    let is_local =
        |listen| pools.local_ports.keys().any(|(port, protocol)| port.get() == listen && *protocol == IpProtocol::Tcp);
    for listen in standing_ports(tables.is_empty() || pools.settings.keeps_port_80, environment) {
        if !is_tcp(listen) && !is_local(listen) {
            tables.entry(listen).or_default();
        }
    }

    if tables.values().map(HttpTable::steps).sum::<usize>() > STEPS_MAX {
        return None;
    }

    let secure = Secure::new(tables.get(&443), routes);
    let port = |(listen, table): (&u16, &HttpTable<'_>)| http_port(*listen, table, &secure, environment, path_maps);
    Some(tables.iter().map(port).collect())
}

/// Returns the listen ports that stay open even if no application uses them.
fn standing_ports(needs_port_80: bool, environment: &Environment) -> Vec<u16> {
    let has_certificates = !environment.certificates.is_empty();
    if has_certificates && !environment.is_https_port_taken {
        vec![80, 443]
    } else if has_certificates || needs_port_80 {
        vec![80]
    } else {
        vec![]
    }
}

/// All maps that tell which path rule a raw, undecoded request matches. Servers with the same path rules share one map.
#[derive(Default)]
struct PathMaps {
    maps: Vec<PathMap>,
    /// The number of each path map, keyed by the arguments of [`paths::rules`], which builds the map. This is a cache,
    /// because that function is too slow to call for each host.
    numbers: HashMap<(Vec<String>, InnerPaths, usize), usize>,
}

impl PathMaps {
    /// Returns the number of the path map for a host, and adds the map if it is new. Returns 0 if the host needs none.
    /// `layers` are the host's routes from [`HttpTable::layers`], and `locations` are those layers merged.
    fn number(&mut self, layers: &[&Layer<'_>], locations: &[Location]) -> usize {
        let depth = depth(layers);
        if depth == 0 {
            return 0;
        }

        let outer = locations.iter().map(|location| location.path.clone()).filter(|path| path != "/").collect();
        let rules = || locations.iter().flat_map(|location| location.settings.rules.iter());
        let inner = InnerPaths {
            folded: rules().map(|rule| rule.path.clone()).filter(|path| !path.is_empty()).collect(),
            spelled: rules().filter_map(|rule| rule.spelling.clone()).collect(),
        };

        *self.numbers.entry((outer, inner, depth)).or_insert_with_key(|(outer, inner, _)| {
            let number = self.maps.len() + 1;
            self.maps.push(PathMap { number, rules: paths::rules(outer.clone(), inner, depth) });
            number
        })
    }
}

/// Returns how many leading segments of a request's path can affect the choice of the application or its rule. This
/// mirrors the built-in proxy's `RouteTable::depth`.
fn depth(layers: &[&Layer<'_>]) -> usize {
    let is_root = |(path, _): &(&PathPrefix, &Target)| path.segments().next().is_none();
    let last = layers.iter().position(|layer| layer.iter().any(is_root)).map_or(layers.len(), |at| at + 1);
    let routes = layers.iter().take(last).copied().flatten();
    routes.map(|(path, target)| path.segments().count().max(target.rule_depth)).max().unwrap_or(0)
}

/// The properties in which hosts must agree to share one virtual server in the generated file.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ServerKey {
    /// The index of the certificate in [`Environment::certificates`]. 0 without TLS.
    certificate: usize,
    path_map: usize,
    redirects: bool,
    locations: Vec<Location>,
}

/// Builds the servers of one HTTP port from its routes in `table`.
fn http_port(
    listen: u16,
    table: &HttpTable<'_>,
    secure: &Secure<'_>,
    environment: &Environment,
    path_maps: &mut PathMaps,
) -> HttpPort {
    let certificates = &environment.certificates;
    if listen == 443 && certificates.is_empty() {
        let refusal = server(Vec::new(), Vec::new(), 0, false, environment);
        let servers = vec![HttpServer { otherwise: "no-certificate", ..refusal }];
        return HttpPort { listen, tls: false, certificates: Vec::new(), servers, hosts: Vec::new() };
    }

    let tls = listen == 443 || (listen != 80 && environment.has_files());
    let serves_challenges = [80, 443].contains(&listen) && !environment.thumbprint.is_empty();

    let mut merged: BTreeMap<ServerKey, Vec<String>> = BTreeMap::new();
    for domain in table.hosts.keys() {
        let covering = certificates.iter().position(|certificate| certificate.covers(domain)).unwrap_or(0);
        let layers = table.layers(domain);
        let locations = locations(&layers);
        let key = ServerKey {
            certificate: if tls { covering } else { 0 },
            path_map: path_maps.number(&layers, &locations),
            redirects: listen == 80 && serves_challenges && secure.redirects(domain, &locations),
            locations,
        };
        merged.entry(key).or_default().push(domain.to_string());
    }

    let mut servers: Vec<HttpServer> = merged
        .into_iter()
        .map(|(ServerKey { certificate, path_map, redirects, locations }, names)| HttpServer {
            path_map,
            challenges: serves_challenges,
            redirects,
            ..server(names, locations, certificate, tls, environment)
        })
        .collect();
    if listen == 80 {
        servers.extend(secure.https_only_servers(table, environment, path_maps));
    }

    let mut default = default_server(listen, table, tls, environment);
    default.path_map = path_maps.number(&[&table.any], &default.locations);
    default.challenges = serves_challenges;
    servers.push(secure.default_server(default, environment, path_maps));

    if serves_challenges {
        secure::pass_challenges(&mut servers, environment);
    }
    servers.sort_by(|a, b| (a.default, &a.names).cmp(&(b.default, &b.names)));
    if listen == ready_path::PORT.get() {
        reserve_ready_path(&mut servers);
    }

    let chains = if tls {
        certificates.iter().map(|certificate| path_text(&certificate.files.chain)).collect()
    } else {
        Vec::new()
    };
    HttpPort { listen, tls, certificates: chains, hosts: host_rules(&servers), servers }
}

/// Removes the applications' exact-match locations for the URL path of scrimp's readiness check. The template has its
/// own location for that path, and nginx would reject a duplicate.
fn reserve_ready_path(servers: &mut [HttpServer]) {
    let reserved = format!("= {}", ready_path::PATH);
    for location in servers.iter_mut().flat_map(|server| &mut server.locations) {
        location.matches.retain(|argument| *argument != reserved);
    }
}

fn host_rules(servers: &[HttpServer]) -> Vec<HostRule> {
    let mut hosts: Vec<(&str, usize)> = Vec::new();
    for (number, server) in (1..).zip(servers) {
        hosts.extend(server.names.iter().map(|name| (name.as_str(), number)));
    }

    hosts.sort_by_cached_key(|(name, _)| host_order(name));
    hosts.into_iter().map(|(name, server)| HostRule { pattern: host_pattern(name), server }).collect()
}

/// Creates a server without path map, challenges or redirect. `certificate` is an index into the certificates of
/// `environment`. Empty `names` make it the default server.
fn server(
    names: Vec<String>,
    locations: Vec<Location>,
    certificate: usize,
    tls: bool,
    environment: &Environment,
) -> HttpServer {
    let files = if tls { environment.certificates.get(certificate) } else { None };

    let speaks = |words: &[&str]| locations.iter().any(|location| words.contains(&location.protocol));
    HttpServer {
        default: names.is_empty(),
        names,
        proxies: speaks(&["http", "https"]),
        https: speaks(&["https"]),
        grpc: speaks(&["h2c", "h2"]),
        has_rules: locations.iter().any(|location| !location.settings.rules.is_empty()),
        path_map: 0,
        challenges: false,
        redirects: false,
        chain: files.map_or_default(|files| path_text(&files.files.chain)),
        key: files.map_or_default(|files| path_text(&files.files.key)),
        otherwise: if locations.iter().any(|location| location.path == "/") { "pool" } else { "not-found" },
        locations,
    }
}

fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn default_server(listen: u16, table: &HttpTable<'_>, tls: bool, environment: &Environment) -> HttpServer {
    let mut server = server(Vec::new(), locations(&[&table.any]), 0, tls, environment);
    if table.any.is_empty() {
        server.otherwise = match (listen, table.hosts.is_empty()) {
            (80, _) if environment.has_files() && environment.lb.https_redirect => "redirect",
            (_, true) => "unavailable",
            (_, false) => "not-found",
        };
    }
    server
}

impl<'a> HttpTable<'a> {
    /// Returns the number of combinations of a host and a route that applies to it: see [`STEPS_MAX`].
    fn steps(&self) -> usize {
        self.hosts.keys().flat_map(|domain| self.layers(domain)).map(Vec::len).sum()
    }

    /// Returns the routes that apply to a host in order of precedence: its own, those of wildcards, those for any host.
    fn layers(&self, domain: &DomainPattern) -> Vec<&Layer<'a>> {
        let name = match domain {
            DomainPattern::Exact(name) | DomainPattern::Wildcard(name) => name.as_str(),
        };

        let parents = std::iter::successors(name.split_once('.'), |(_, rest)| rest.split_once('.'));
        let above = parents.filter_map(|(_, parent)| self.wildcards.get(parent));
        self.hosts.get(domain).into_iter().chain(above).chain([&self.any]).collect()
    }
}

/// Merges the routes that apply to a host into one list of locations. `layers` groups them by precedence: the host's
/// own routes, those of wildcards, and those for any host. A path is left out if an earlier layer has a prefix of it.
fn locations(layers: &[&Layer<'_>]) -> Vec<Location> {
    let mut covered: HashSet<&str> = HashSet::new();
    let mut locations = Vec::new();
    for layer in layers {
        let mut in_layer = HashSet::new();
        for (path, target) in *layer {
            let is_covered = prefixes(trimmed(path)).any(|prefix| covered.contains(prefix));
            // `/a` and `/a/` are the same path, so keep only the first of them.
            if !is_covered && in_layer.insert(trimmed(path)) {
                locations.push(location(path, target));
            }
        }
        covered.extend(in_layer);
    }

    locations.sort();
    locations
}

/// Returns a path and all its prefixes, the longest first: `/a/b`, `/a` and an empty one.
fn prefixes(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| path.rsplit_once('/').map(|(above, _)| above))
}

/// Creates a location. nginx needs two entries for `/api`: one for exactly `/api`, one for all below `/api/`.
fn location(path: &PathPrefix, target: &Target) -> Location {
    let stem = trimmed(path);
    let (path, matches) = match stem {
        "" => ("/".to_owned(), vec!["/".to_owned()]),
        stem => (stem.to_owned(), vec![format!("= {stem}"), format!("{stem}/")]),
    };

    let Target { app, pool, protocol, settings, proxy_protocol: _, rule_depth: _ } = target.clone();
    Location { path, matches, app, pool, protocol, settings }
}

fn trimmed(path: &PathPrefix) -> &str {
    path.as_str().trim_end_matches('/')
}

/// Returns the hash bucket size in bytes that nginx needs for the longest server name, or 0 if its default is enough.
fn names_bucket_bytes(ports: &[HttpPort]) -> u32 {
    bucket_bytes(ports.iter().flat_map(|port| &port.servers).flat_map(|server| &server.names).map(String::len))
}

fn bucket_bytes(lengths: impl Iterator<Item = usize>) -> u32 {
    const POINTER_BYTES: usize = 8;
    const LENGTH_BYTES: usize = 2;

    // A bucket must hold a pointer, the name with its length (padded to the size of a pointer), and a final pointer.
    let longest = lengths.max().unwrap_or(0);
    let needed = (longest + LENGTH_BYTES).next_multiple_of(POINTER_BYTES) + 2 * POINTER_BYTES;
    match needed {
        0..=64 => 0,
        65..=128 => 128,
        129..=256 => 256,
        _ => 512,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_start_with_the_longest() {
        assert_eq!(prefixes("/a/b").collect::<Vec<_>>(), ["/a/b", "/a", ""]);
        assert_eq!(prefixes("").collect::<Vec<_>>(), [""]);
    }

    #[test]
    fn longer_name_needs_a_larger_bucket() {
        let bucket = |length: usize| {
            let server = server(vec!["x".repeat(length)], vec![], 0, false, &Environment::default());
            names_bucket_bytes(&[HttpPort {
                listen: 80,
                tls: false,
                certificates: vec![],
                servers: vec![server],
                hosts: vec![],
            }])
        };
        assert_eq!([46, 47, 110, 111, 238, 239, 253].map(bucket), [0, 128, 128, 256, 256, 512, 512]);
    }
}
