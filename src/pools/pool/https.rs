//! Automatic HTTPS: a route on port 80 is also served on port 443 as soon as there is a certificate for its host.
//!
//! No application claims these copies, the redirects on port 80 or the ACME challenges. So this module defends them
//! against the claims of other applications, which could otherwise make a site fall back to clear text.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use scrimp_model::app::{IpProtocol, Transport};
use scrimp_model::certificate::CertificateName;
use scrimp_model::name::{AppName, DomainPattern, HTTP_PORT, HTTPS_PORT, PathPrefix, Port};
use scrimp_model::smoke::Scheme;
use serde::{Deserialize, Serialize};

use super::claims::{Claims, RouteBuilder, RouteKey, belongs_to};
use super::destination::Refusal;
use super::{LocalPorts, Pools, PortRoutes, Refused, Route};

/// An HTTP route on port 80 or 443, and its application. The route is either offered now, or remembered from an earlier
/// offer.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Site {
    key: RouteKey,
    app: AppName,
    /// Whether all backends that offer the route are restricted to certain domains, and so are less trusted.
    is_limited: bool,
}

impl Site {
    /// Returns the host of the route, or `None` for any host.
    fn domain(&self) -> &Option<DomainPattern> {
        &self.key.2
    }
}

/// The hosts that are served over HTTPS although their applications claim port 80.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecureHosts {
    /// The HTTP port without TLS. Always 80, except in tests.
    pub clear_port: Port,
    /// The port for HTTPS. Always 443, except in tests.
    pub tls_port: Port,
    /// The names of certificates that this balancer has or will have. Wildcards are written as `*.example.com`.
    pub names: BTreeSet<String>,
    /// Whether there is a certificate for the balancer's own address, so that clients can do without a host name.
    pub has_address: bool,
    /// The names that already have a certificate from ACME.
    pub issued: BTreeSet<CertificateName>,
    /// The names in certificates from files. [`SecureHosts::names`] includes them too.
    pub in_files: BTreeSet<String>,
    /// The names whose certificate every balancer has. Port 80 redirects their clients to HTTPS.
    pub everywhere: BTreeSet<String>,
}

impl Default for SecureHosts {
    fn default() -> Self {
        Self {
            clear_port: HTTP_PORT,
            tls_port: HTTPS_PORT,
            names: BTreeSet::new(),
            has_address: false,
            issued: BTreeSet::new(),
            in_files: BTreeSet::new(),
            everywhere: BTreeSet::new(),
        }
    }
}

/// The role of a route in automatic HTTPS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AutoHttps {
    /// Automatic HTTPS has neither created this route nor redirects its clients.
    #[default]
    None,
    /// A copy on port 443 of a route of port 80.
    Copy,
    /// Port 80 redirects the clients of the route's host to port 443. This value is set on the host's routes on port
    /// 80, or on its route on port 443 if it has none on port 80.
    Redirect,
}

impl Pools {
    /// Returns the scheme with which visitors reach `host` at the HTTP port `listen` now. `None` stands for the
    /// balancer's own address.
    #[must_use]
    pub fn scheme(&self, listen: Port, host: Option<&DomainPattern>) -> Scheme {
        let hosts = &self.secure_hosts;
        let has_tls = if listen == hosts.clear_port {
            let wildcard = host.and_then(|host| format!("*.{}", host.to_string().split_once('.')?.1).parse().ok());
            hosts.is_issued(&host.cloned()) || (wildcard.is_some() && hosts.is_issued(&wildcard))
        } else {
            listen == hosts.tls_port || !hosts.in_files.is_empty()
        };

        if has_tls || self.settings.has_trusted_proxies { Scheme::Https } else { Scheme::Http }
    }
}

impl SecureHosts {
    /// Refuses the applications, offered or on the balancer's own machine, that would take a port or route that a site
    /// needs for HTTPS. Removes them from `claims` and `local_ports`. `last` is the previous snapshot of the pools.
    pub(super) fn refuse_rivals(
        &self,
        last: &Pools,
        builder: &mut RouteBuilder<'_>,
        claims: &mut BTreeMap<RouteKey, Claims>,
        local_ports: &mut LocalPorts,
        may_redirect: bool,
    ) {
        let orphans = builder.orphans();
        let sites = self.sites(claims, &orphans);

        for port in [self.clear_port, self.tls_port] {
            let is_rival = |key: &RouteKey| (key.0, key.1) == (port, Transport::Tcp);
            let mut users = sites.iter().filter(|site| self.uses_port(&site.key, port, may_redirect));

            // Decide between sites that need this port for HTTP and rivals that want it for plain TCP. If all rivals
            // are less trusted backends (restricted to certain domains), any site wins.
            let mut rivals = claims.iter().filter(|(key, _)| is_rival(key)).flat_map(|(_, claims)| claims.values());
            let rivals_are_limited = rivals.all(|claim| !claim.has_unlimited);
            let wins = |site: &&Site| rivals_are_limited || self.beats_unlimited(site, port, last);
            if let Some(site) = users.clone().find(wins) {
                let refusal = needed_for_https(port, &site.app, "give the other application another listen port");
                for (_, rivals) in claims.extract_if(.., |key, _| is_rival(key)) {
                    builder.refuse(&rivals, &refusal);
                }
            }

            // A TCP route that is only remembered from an earlier offer may be stale. So it loses this port to any site
            // with a certificate, even a less trusted one whose backends are restricted to certain domains.
            let orphans_are_limited = orphans.iter().all(|route| route.is_limited || !is_rival(&route.key()));
            if users.any(|site| orphans_are_limited || self.is_issued(site.domain())) {
                builder.http_ports.push(port);
            }
        }

        self.refuse_local_rival(&sites, builder, local_ports);
        self.defend_copies(&sites, last, builder, claims);
    }

    /// Returns the HTTP routes on ports 80 and 443 whose hosts have a certificate, or will get one. Includes `orphans`:
    /// remembered routes that no member offers now.
    fn sites(&self, claims: &BTreeMap<RouteKey, Claims>, orphans: &[&Route]) -> BTreeSet<Site> {
        let claimed = claims.iter().flat_map(|(key, claims)| {
            claims.iter().map(move |(app, claim)| Site {
                key: key.clone(),
                app: app.clone(),
                is_limited: !claim.has_unlimited,
            })
        });
        let orphaned = orphans.iter().map(|route| Site {
            key: route.key(),
            app: route.pool.app.clone(),
            is_limited: route.is_limited,
        });

        let is_site = |Site { key: (listen, transport, domain, _), .. }: &Site| {
            let is_web = *transport == Transport::Http && [self.clear_port, self.tls_port].contains(listen);
            is_web && (self.has(domain) || self.is_issued(domain))
        };
        claimed.chain(orphaned).filter(is_site).collect()
    }

    /// Refuses an application that uses port 443 on the balancer's own machine, if a site on port 80 has a certificate
    /// and so needs that port. Ignores sites whose backends are all restricted to certain domains.
    fn refuse_local_rival(&self, sites: &BTreeSet<Site>, builder: &mut RouteBuilder<'_>, local_ports: &mut LocalPorts) {
        let has_copy = |site: &&Site| site.key.0 == self.clear_port && self.is_issued(site.domain());
        if let Some(Site { app, .. }) = sites.iter().filter(has_copy).find(|site| !site.is_limited)
            && let Some(local) = local_ports.remove(&(self.tls_port, IpProtocol::Tcp))
        {
            let refusal = needed_for_https(self.tls_port, app, "run the other application at another port");
            builder.refused.extend(local.node.map(|node| refusal.of(node, &local.name)));
        }
    }

    /// Keeps other applications from taking over the routes that automatic HTTPS has copied from port 80 to port 443 in
    /// the previous pools (`last`). Refuses their claims on such a copy as long as its original route is among `sites`.
    fn defend_copies(
        &self,
        sites: &BTreeSet<Site>,
        last: &Pools,
        builder: &mut RouteBuilder<'_>,
        claims: &mut BTreeMap<RouteKey, Claims>,
    ) {
        for copy in last.routes.iter().filter(|route| route.https == AutoHttps::Copy) {
            let key = copy.key();
            let app = &copy.pool.app;
            let site = |is_limited| Site { key: with_port(copy, self.clear_port), app: app.clone(), is_limited };

            if let Some(claims) = claims.get_mut(&key)
                && (sites.contains(&site(false)) || sites.contains(&site(true)))
            {
                let rivals = claims.extract_if(.., |other, _| other != app).collect();
                builder.refuse(&rivals, &belongs_to(&key, app));
            }
        }
    }

    /// Whether the site with this route key needs `port`, which is 80 or 443, for HTTP or HTTPS.
    fn uses_port(&self, (listen, _, domain, _): &RouteKey, port: Port, may_redirect: bool) -> bool {
        // Every site needs port 443 and its own port. Port 80 is also needed for redirects, and for ACME challenges
        // unless the certificate comes from a file.
        port == self.tls_port || port == *listen || may_redirect || !self.is_in_file(domain)
    }

    /// Whether `site` gets `port` for HTTP although a fully trusted backend (one without domain restrictions) wants it
    /// for plain TCP. A site whose backends are restricted never wins. Any other site wins if it has a certificate,
    /// regardless of who claimed the port first, because a restarted balancer does not know that order. Without a
    /// certificate yet, it wins only if the port does not already serve TCP.
    fn beats_unlimited(&self, site: &Site, port: Port, last: &Pools) -> bool {
        let serves_tcp = matches!(last.tcp_port_routes(port), Some(PortRoutes::Tcp(_)));
        !site.is_limited && (self.is_issued(site.domain()) || !serves_tcp)
    }

    /// Copies the routes of hosts with automatic HTTPS from port 80 to port 443. Never replaces a route that an
    /// application claims on port 443. Copies nothing if that port belongs to a TCP application, or to an application
    /// on the balancer's own machine.
    pub(super) fn add_copies(&self, routes: &mut Vec<Route>, local_ports: &LocalPorts) {
        let is_tcp = |route: &Route| route.listen == self.tls_port && route.transport == Transport::Tcp;
        if local_ports.contains_key(&(self.tls_port, IpProtocol::Tcp)) || routes.iter().any(is_tcp) {
            return;
        }

        // If an application has moved from port 443 to port 80, its old route may linger in maintenance mode. Drop that
        // route, or it would block the HTTPS copy of the new one until it expires.
        let offered: HashMap<RouteKey, AppName> = http_routes(routes, self.clear_port)
            .filter(|route| route.ends_at.is_none() && self.has(&route.domain))
            .map(|route| (with_port(route, self.tls_port), route.pool.app.clone()))
            .collect();
        let is_retired = |route: &Route| route.ends_at.is_some() && route.pool.is_in_maintenance();
        routes.retain(|route| !is_retired(route) || offered.get(&route.key()) != Some(&route.pool.app));

        let claimed: HashSet<RouteKey> = http_routes(routes, self.tls_port).map(Route::key).collect();
        let mut copies: Vec<Route> = http_routes(routes, self.clear_port)
            .filter(|route| self.has(&route.domain) && !claimed.contains(&with_port(route, self.tls_port)))
            .map(|route| Route { listen: self.tls_port, https: AutoHttps::Copy, ..route.clone() })
            .collect();

        if !copies.is_empty() {
            routes.append(&mut copies);
            routes.sort_by_cached_key(Route::key);
        }
    }

    /// Marks the routes whose hosts are redirected to HTTPS. Returns the offers on port 80 that the redirect leaves
    /// without requests, because another application serves the same host and path on port 443.
    pub(super) fn add_redirects(&self, routes: &mut [Route]) -> Vec<Refused> {
        let owners: HashMap<RouteKey, AppName> =
            http_routes(routes, self.tls_port).map(|route| (route.key(), route.pool.app.clone())).collect();
        let clear_hosts: HashSet<Option<DomainPattern>> =
            http_routes(routes, self.clear_port).map(|route| route.domain.clone()).collect();
        let mut refused = Vec::new();

        for route in routes {
            let key = with_port(route, self.tls_port);
            let Some(owner) = owners.get(&key) else { continue };

            if route.listen == self.clear_port && self.is_everywhere(&route.domain) {
                route.https = AutoHttps::Redirect;
                let hidden = route.pool.all_backends().filter(|backend| backend.app != *owner);
                refused.extend(hidden.map(|backend| belongs_to(&key, owner).of(backend.node, &backend.app)));
            } else if route.listen == self.tls_port
                && !clear_hosts.contains(&route.domain)
                && self.is_whole_secure_host(route)
            {
                // The host has a route only on port 443. Redirect its port 80 clients to HTTPS anyway, even if a
                // wildcard or catch-all application could serve them on port 80.
                route.https = AutoHttps::Redirect;
            }
        }

        refused
    }

    /// Whether a route covers all paths of one exact host, and every balancer has a certificate for that host.
    fn is_whole_secure_host(&self, Route { domain, path, .. }: &Route) -> bool {
        matches!(domain, Some(DomainPattern::Exact(_)))
            && *path == PathPrefix::root()
            && (self.is_in_file(domain) || covers(&self.everywhere, domain))
    }

    /// Whether the balancer has a certificate for a host, or will have one.
    fn has(&self, domain: &Option<DomainPattern>) -> bool {
        if domain.is_some() { covers(&self.names, domain) } else { self.has_address }
    }

    /// Whether the balancer already has a certificate for a host. `None` stands for the balancer's own address.
    fn is_issued(&self, domain: &Option<DomainPattern>) -> bool {
        match domain {
            Some(host) => self.is_in_file(domain) || self.issued.contains(&CertificateName::Host(host.clone())),
            None => self.issued.iter().any(|name| name.address().is_some()),
        }
    }

    fn is_in_file(&self, domain: &Option<DomainPattern>) -> bool {
        covers(&self.in_files, domain)
    }

    fn is_everywhere(&self, domain: &Option<DomainPattern>) -> bool {
        domain.as_ref().is_some_and(|domain| self.everywhere.contains(&domain.to_string()))
    }
}

/// Whether one of the `names` of certificates covers a host.
fn covers(names: &BTreeSet<String>, domain: &Option<DomainPattern>) -> bool {
    let Some(domain) = domain.as_ref().map(ToString::to_string) else { return false };
    names.contains(&domain) || domain.split_once('.').is_some_and(|(_, parent)| names.contains(&format!("*.{parent}")))
}

fn http_routes(routes: &[Route], port: Port) -> impl Iterator<Item = &Route> {
    routes.iter().filter(move |route| route.listen == port && route.transport == Transport::Http)
}

/// Returns the key that a route would have on another port.
fn with_port(route: &Route, port: Port) -> RouteKey {
    (port, route.transport, route.domain.clone(), route.path.clone())
}

fn needed_for_https(port: Port, app: &AppName, fix: &'static str) -> Refusal {
    Refusal { reason: format!("port {port} is needed for HTTPS of application {app}"), fix }
}
