//! Finds out where a request for a URL ends: at the balancer itself, or on a route.

use std::sync::Arc;

use scrimp_model::certificate::Managed;
use scrimp_model::fate::{self, Arrival, Interception};
use scrimp_model::name::{HTTP_PORT, HTTPS_PORT, Port};
use scrimp_model::path::RequestPath;
use scrimp_pools::pool::{Pool, Pools, PortRoutes};
use scrimp_report::CertificateReport;

use super::Target;

/// The way in which a balancer handles a request.
#[derive(Debug, Clone)]
pub enum Verdict<'t> {
    /// The request belongs to the application of this pool, whose rules decide the rest.
    Pool(Arc<Pool>),
    /// No request may have this method: status 405.
    WrongMethod,
    /// The balancer responds itself, whatever the route.
    Intercepted(Interception<'t>),
    /// The path is ambiguous: another server could read it as a path of another application. The client gets status
    /// 400.
    UnclearPath,
    /// The port is open for HTTP, but nothing is served for this host and path: status 404.
    NoRoute,
    /// The port serves plain TCP, or has no routes.
    NoHttp,
}

/// The state of a balancer, as far as it decides about requests.
#[derive(Debug, Clone, Copy)]
pub struct Balancer<'a> {
    /// The routes.
    pub pools: &'a Pools,
    /// The state of ACME.
    pub managed: &'a Managed,
    /// The certificates, from ACME and from files.
    pub certificates: &'a [CertificateReport],
    /// The HTTP port without TLS. Always 80, except in tests.
    pub clear_port: Port,
    /// Whether the balancer serves HTTP on `clear_port` even without a route there.
    pub opens_clear_port: bool,
    /// Whether the balancer listens on port 443.
    pub serves_tls: bool,
}

impl<'a> Balancer<'a> {
    /// Creates a balancer without certificates, which has opened the ports of its routes.
    #[must_use]
    pub fn new(pools: &'a Pools, managed: &'a Managed) -> Self {
        Self { pools, managed, certificates: &[], clear_port: HTTP_PORT, opens_clear_port: false, serves_tls: true }
    }

    /// Returns what this balancer does with a request for `target`.
    #[must_use]
    pub fn decide<'t>(&self, method: &str, target: &'t Target) -> Verdict<'t> {
        let routes = match self.pools.tcp_port_routes(target.port) {
            Some(PortRoutes::Http(routes)) => Some(routes),
            None if self.opens_clear_port && target.port == self.clear_port => None,
            _ => return Verdict::NoHttp,
        };
        if !fate::is_allowed_method(method) {
            return Verdict::WrongMethod;
        }

        let routed = target.routed_path(self.pools);
        let path = RequestPath::read(routed);
        if let Some(interception) = fate::intercept(&Request { balancer: self, target, path: &path }, method, routed) {
            return Verdict::Intercepted(interception);
        }

        let Some(routes) = routes else { return Verdict::NoHttp };
        match routes.route(&target.host, &path) {
            Ok(Some(pool)) => Verdict::Pool(Arc::clone(pool)),
            Ok(None) => Verdict::NoRoute,
            Err(_) => Verdict::UnclearPath,
        }
    }
}

/// A request that comes straight from a client, on a connection of its own.
struct Request<'a> {
    balancer: &'a Balancer<'a>,
    target: &'a Target,
    path: &'a RequestPath<'a>,
}

impl Arrival for Request<'_> {
    fn is_at_clear_port(&self) -> bool {
        self.target.port == self.balancer.clear_port
    }

    fn is_at_tls_port(&self) -> bool {
        self.target.port == HTTPS_PORT
    }

    fn has_identity(&self) -> bool {
        self.balancer.pools.identity.is_some()
    }

    fn reserves_validation(&self, token: Option<&str>) -> bool {
        self.balancer.managed.reserves(&self.target.host, token)
    }

    fn is_misdirected(&self) -> bool {
        false
    }

    // `not_served` describes the redirect of a request that has no route on port 80.
    fn needs_https(&self) -> bool {
        let Balancer { pools, clear_port, serves_tls, .. } = *self.balancer;
        serves_tls && pools.redirects(clear_port, HTTPS_PORT, &self.target.host, self.path)
    }
}
