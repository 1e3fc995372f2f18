//! Automatic HTTPS: a route on port 80 is also served on port 443 as soon as there is a certificate for its host.

use std::collections::{BTreeSet, HashSet};

use serde::{Deserialize, Serialize};

use super::claims::RouteKey;
use super::{LocalPorts, Route};
use crate::app::{IpProtocol, Transport};
use crate::name::{DomainPattern, Port};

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
    /// The names whose certificate every balancer has. Port 80 redirects their clients to HTTPS.
    pub everywhere: BTreeSet<String>,
}

impl Default for SecureHosts {
    fn default() -> Self {
        let [clear_port, tls_port] = const { [Port::new(80).unwrap(), Port::new(443).unwrap()] };
        let (names, everywhere) = (BTreeSet::new(), BTreeSet::new());
        Self { clear_port, tls_port, names, has_address: false, everywhere }
    }
}

/// How a route takes part in HTTPS that needs no setting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AutoHttps {
    /// The route is neither a copy nor redirected.
    #[default]
    None,
    /// A copy on port 443 of a route of port 80.
    Copy,
    /// A route of port 80 that redirects clients to its copy on port 443.
    Redirect,
}

impl SecureHosts {
    /// Copies the routes of port 80 for these hosts to port 443. Routes that applications claim there themselves stay, and
    /// so does a port 443 that is not for HTTP. With `may_redirect`, routes whose certificate every balancer has redirect to
    /// their copies.
    pub(super) fn add_copies(&self, routes: &mut Vec<Route>, local_ports: &LocalPorts, may_redirect: bool) {
        let is_tcp = |route: &Route| route.listen == self.tls_port && route.transport == Transport::Tcp;
        if (self.names.is_empty() && !self.has_address)
            || local_ports.contains_key(&(self.tls_port, IpProtocol::Tcp))
            || routes.iter().any(is_tcp)
        {
            return;
        }
        let claimed: HashSet<RouteKey> =
            routes.iter().filter(|route| route.listen == self.tls_port).map(Route::key).collect();
        let mut copies = Vec::new();
        for route in routes.iter_mut() {
            if route.listen != self.clear_port || route.transport != Transport::Http || !self.has(&route.domain) {
                continue;
            }
            let copy = Route { listen: self.tls_port, https: AutoHttps::Copy, ..route.clone() };
            if !claimed.contains(&copy.key()) {
                if may_redirect && self.is_everywhere(&route.domain) {
                    route.https = AutoHttps::Redirect;
                }
                copies.push(copy);
            }
        }
        if !copies.is_empty() {
            routes.append(&mut copies);
            routes.sort_by_cached_key(Route::key);
        }
    }

    fn has(&self, domain: &Option<DomainPattern>) -> bool {
        let Some(domain) = domain else { return self.has_address };
        let domain = domain.to_string();
        let wildcard = || domain.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        self.names.contains(&domain) || wildcard().is_some_and(|wildcard| self.names.contains(&wildcard))
    }

    fn is_everywhere(&self, domain: &Option<DomainPattern>) -> bool {
        domain.as_ref().is_some_and(|domain| self.everywhere.contains(&domain.to_string()))
    }
}
