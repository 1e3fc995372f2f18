//! Automatic HTTPS in generate mode: redirects from port 80, and the servers that respond to ACME challenges.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use scrimp_model::name::DomainPattern;
use scrimp_pools::pool::{AutoHttps, Route};

use super::{Environment, HttpServer, HttpTable, Location, PathMaps};

/// The hosts and routes of port 443, from which the redirects on port 80 are derived.
pub(super) struct Secure<'a> {
    /// The routes of port 443.
    table: Option<&'a HttpTable<'a>>,
    /// The hosts whose clients must use HTTPS.
    redirected: HashSet<&'a DomainPattern>,
}

/// The key for grouping HTTPS-only hosts: those with equal keys share one generated `server` block on port 80.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HttpsOnlyKey {
    /// The response for paths that match no location, such as `redirect`: see [`HttpServer::otherwise`].
    otherwise: &'static str,
    /// The number of the generated nginx `map` that checks which of `locations` may serve a request's undecoded path,
    /// or 0 if no map is needed.
    path_map: usize,
    /// The host's `location` blocks on port 443, if port 80 must also serve them to a trusted proxy that has terminated
    /// TLS.
    locations: Vec<Location>,
}

impl<'a> Secure<'a> {
    pub(super) fn new(table: Option<&'a HttpTable<'a>>, routes: &[&'a Route]) -> Self {
        let redirected = routes.iter().filter(|route| route.https == AutoHttps::Redirect);

        // Redirect only exact hosts. nginx's wildcards also match hosts several labels deep, which a wildcard
        // certificate does not cover.
        let is_exact = |domain: &&DomainPattern| matches!(domain, DomainPattern::Exact(_));
        Self { table, redirected: redirected.filter_map(|route| route.domain.as_ref()).filter(is_exact).collect() }
    }

    /// Whether port 80 must redirect the clients of `domain` to HTTPS. A route of the host must have
    /// `AutoHttps::Redirect`, and port 443 must serve all `locations` that the host has on port 80.
    pub(super) fn redirects(&self, domain: &DomainPattern, locations: &[Location]) -> bool {
        let serves_all = |table: &HttpTable<'_>| {
            let routes: Vec<_> = table.layers(domain).into_iter().flatten().collect();
            locations.iter().all(|location| routes.iter().any(|(prefix, _)| prefix.covers(&location.path)))
        };
        self.redirected.contains(domain) && self.table.is_some_and(serves_all)
    }

    /// Returns the servers of port 80 for hosts that have routes only on port 443. `port_80` has the routes of port 80.
    pub(super) fn https_only_servers(
        &self,
        port_80: &HttpTable<'_>,
        environment: &Environment,
        maps: &mut PathMaps,
    ) -> Vec<HttpServer> {
        let Some(table) = self.table else { return Vec::new() };

        let mut groups: BTreeMap<HttpsOnlyKey, Vec<String>> = BTreeMap::new();
        for domain in table.hosts.keys().filter(|domain| !port_80.hosts.contains_key(*domain)) {
            let Some(otherwise) = self.response_on_port_80(domain, port_80, environment) else { continue };

            let key = if otherwise == "redirect" && environment.lb.trusts_headers_at_80() {
                let layers = table.layers(domain);
                let locations = super::locations(&layers);
                HttpsOnlyKey { otherwise, path_map: maps.number(&layers, &locations), locations }
            } else {
                HttpsOnlyKey { otherwise, path_map: 0, locations: Vec::new() }
            };
            groups.entry(key).or_default().push(domain.to_string());
        }

        let challenges = !environment.thumbprint.is_empty();
        let server = |(HttpsOnlyKey { otherwise, path_map, locations }, names)| {
            let server =
                HttpServer { challenges, otherwise, ..super::server(names, Vec::new(), 0, false, environment) };
            behind_proxy(server, locations, path_map, environment)
        };
        groups.into_iter().map(server).collect()
    }

    /// Returns how port 80 responds to a host that has routes only on port 443: `redirect` or `not-found`. Returns
    /// `None` if the host needs no server of its own, so that a wildcard or the default server handles it.
    fn response_on_port_80(
        &self,
        domain: &DomainPattern,
        port_80: &HttpTable<'_>,
        environment: &Environment,
    ) -> Option<&'static str> {
        let is_redirected = self.redirected.contains(domain);

        if environment.is_managed(domain) {
            // If port 80 has a catch-all application, let it keep serving this host until automatic HTTPS turns on the
            // host's redirect.
            if !is_redirected && !port_80.any.is_empty() {
                return None;
            }

            let redirects = environment.lb.https_redirect && environment.everywhere.contains(&domain.to_string());
            return Some(if redirects { "redirect" } else { "not-found" });
        }

        // If no route of port 80 matches the host, the default server already redirects it to HTTPS. The host then
        // needs its own server only to serve, instead of redirect, the requests of a trusted proxy that has terminated
        // TLS.
        let is_unrouted = port_80.layers(domain).iter().all(|layer| layer.is_empty());
        let needs_server =
            if is_unrouted { environment.lb.trusts_headers_at_80() && environment.has_files() } else { is_redirected };
        (environment.lb.https_redirect && needs_server).then_some("redirect")
    }

    /// If port 80's default `server` only redirects to HTTPS, makes it serve port 443's catch-all applications to a
    /// trusted proxy that has terminated TLS: see [`behind_proxy`]. Returns any other server unchanged.
    pub(super) fn default_server(
        &self,
        server: HttpServer,
        environment: &Environment,
        maps: &mut PathMaps,
    ) -> HttpServer {
        let is_needed = server.otherwise == "redirect" && environment.lb.trusts_headers_at_80();
        if !is_needed {
            return server;
        }
        let Some(table) = self.table else { return server };

        let locations = super::locations(&[&table.any]);
        let path_map = maps.number(&[&table.any], &locations);
        behind_proxy(server, locations, path_map, environment)
    }
}

/// Lets a `server` of port 80 serve the `locations` of port 443 to a trusted proxy that has terminated TLS. A redirect
/// to HTTPS would only lead back to that proxy, in a loop. Other clients are still redirected.
fn behind_proxy(
    server: HttpServer,
    locations: Vec<Location>,
    path_map: usize,
    environment: &Environment,
) -> HttpServer {
    if locations.is_empty() {
        return server;
    }

    let served = super::server(server.names, locations, 0, false, environment);
    HttpServer { challenges: server.challenges, redirects: true, path_map, ..served }
}

/// Makes the hosts in `lb.acme.pass-challenges` forward ACME challenges to their application, by moving them to copies
/// of their `server` blocks. The generated configuration cannot tell scrimp's challenge tokens from the application's.
/// So this applies only to hosts with a configured certificate file, for which scrimp orders no certificate.
pub(super) fn pass_challenges(servers: &mut Vec<HttpServer>, environment: &Environment) {
    let listed: Vec<_> = environment.lb.pass_challenges.iter().filter(|one| environment.is_in_file(one)).collect();
    if listed.is_empty() {
        return;
    }

    let is_passed = |host: &DomainPattern| listed.iter().any(|one| one.covers(host)) && environment.is_in_file(host);

    // Pair each host with the index of its server.
    let mut named: Vec<(DomainPattern, usize)> = Vec::new();
    for (at, server) in servers.iter().enumerate() {
        named.extend(server.names.iter().filter_map(|name| name.parse().ok()).map(|host| (host, at)));
    }

    let default = servers.iter().position(|server| server.default);
    // A domain in `pass-challenges` may have no `server` block of its own. It then gets a copy of the block of the best
    // matching wildcard, or of the default server.
    let of_listed = listed.iter().copied().filter_map(|domain| {
        let matching = named.iter().filter(|(host, _)| host.covers(domain));
        let first = matching.min_by_key(|(host, _)| super::host_order(&host.to_string()));
        Some((domain, first.map(|(_, at)| *at).or(default)?))
    });
    let of_servers = named.iter().filter(|(host, _)| is_passed(host)).map(|(host, at)| (host, *at));

    let mut moved: BTreeMap<usize, BTreeSet<String>> = BTreeMap::new();
    for (host, at) in of_listed.chain(of_servers) {
        moved.entry(at).or_default().insert(host.to_string());
    }

    for (at, names) in moved {
        let Some(server) = servers.get_mut(at) else { continue };
        server.names.retain(|name| !names.contains(name));
        let copy = HttpServer { default: false, names: Vec::from_iter(names), challenges: false, ..server.clone() };
        servers.push(copy);
    }

    servers.retain(|server| server.default || !server.names.is_empty());
}

impl Environment {
    /// Whether a configured certificate file, as opposed to a certificate from ACME, covers this host.
    pub(crate) fn is_in_file(&self, domain: &DomainPattern) -> bool {
        self.certificates.iter().any(|one| !one.is_managed && one.covers(domain))
    }

    /// Whether any certificate file is configured. Certificates from ACME do not count.
    pub(super) fn has_files(&self) -> bool {
        self.certificates.iter().any(|one| !one.is_managed)
    }

    /// Whether the cluster gets the certificate for this host through ACME.
    pub(super) fn is_managed(&self, domain: &DomainPattern) -> bool {
        self.certificates.iter().find(|one| one.covers(domain)).is_some_and(|one| one.is_managed)
    }
}
