//! Routes a request: finds the pool of its application by listen port, host and path.
//!
//! The routing tables and their order of matching are in `scrimp_model::routing`.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use scrimp_model::name::Port;
use scrimp_model::path::{RequestPath, UnclearPath};
use scrimp_pools::pool::{Pool, Pools, PortRoutes};

use crate::forward::client::Client;
use crate::http::head::RequestHead;
use crate::http::page::Page;
use crate::http::request::Request;

/// The parts of a request that select its route, and the address of its client.
pub(crate) struct Target<'b> {
    /// The host in lower case, without port and final dot.
    pub(crate) host: Cow<'b, str>,
    /// The path with its query, as a backend gets it. Begins with `/`, or is `*`.
    pub(crate) path: RequestPath<'b>,
    /// The address of the original client, also behind trusted proxies: see [`Client::original_address`].
    pub(crate) client: IpAddr,
    /// Whether a trusted proxy says that its client has used HTTPS.
    pub(crate) is_from_https: bool,
}

impl<'b> Target<'b> {
    /// Reads the target from a request's head. If routing merges the leading slashes of the path, `head` changes too.
    #[inline]
    pub(super) fn read(client: &Client, head: &mut RequestHead<'_, 'b>) -> Self {
        let host = head.host.name();
        if head.path.starts_with("//") {
            head.path = routed_target(client, &host, head.path);
        }

        let path: Cow<'_, str> =
            if head.path.starts_with('?') { format!("/{}", head.path).into() } else { head.path.into() };
        Self {
            host,
            path: RequestPath::read(path),
            client: client.original_address(head.fields),
            is_from_https: client.reports_https(head.fields),
        }
    }
}

/// The result of routing a request.
pub(crate) struct Route {
    /// The backends of the request's application, at the time of routing.
    pub(crate) pool: Arc<Pool>,
    /// How often the pools had changed at the time of routing. A higher count later means that `pool` may be outdated.
    pub(crate) changes_seen: u64,
}

/// Finds the route of a request in the newest pools. If a trusted proxy forwards requests from HTTPS to port 80, the
/// applications on port 443 are served there too.
///
/// # Errors
/// Returns the error page for the client if there is no route, or the path is ambiguous.
pub(super) fn find(client: &Client, host: &str, path: &RequestPath<'_>, is_from_https: bool) -> Result<Route, Page> {
    let https = &client.config.https;
    let changes_seen = client.worker.changes.notifications();

    client.worker.with_pools(|pools| {
        let pool = match find_on_port(pools, client.port, host, path) {
            Err(Page::NoRoute) if client.port == https.clear_port && is_from_https => {
                find_on_port(pools, https.tls_port, host, path)
            }
            Err(Page::NoRoute) if client.port == https.tls_port && awaits_https_routes(client, pools, host) => {
                Err(Page::NoBackend)
            }
            found => found,
        };

        let pool = pool.map_err(|page| match page {
            Page::NoRoute if pools.may_lack_routes => Page::NoBackend,
            other => other,
        })?;
        Ok(Route { pool: Arc::clone(pool), changes_seen })
    })
}

/// Like [`find`], but takes the host and path from a request whose head is already serialized for the backend. Finds no
/// route if that head has been freed.
///
/// The new route may belong to another application, so apply `rules::on_route` before the request uses it.
pub(super) fn find_again(client: &Client, request: &Request) -> Result<Route, Page> {
    let (Some(host), Some(path)) = (request.host(), request.read_path()) else { return Err(Page::NoRoute) };
    find(client, &host, &path, request.is_from_https)
}

/// Returns the newest pool for a request, or `None` if it has no route.
pub(super) fn current_pool(client: &Client, request: &Request) -> Option<Arc<Pool>> {
    find_again(client, request).ok().map(|route| route.pool)
}

fn find_on_port<'p>(pools: &'p Pools, port: Port, host: &str, path: &RequestPath<'_>) -> Result<&'p Arc<Pool>, Page> {
    let Some(PortRoutes::Http(routes)) = pools.tcp_port_routes(port) else {
        return Err(if pools.is_provisional { Page::NoBackend } else { Page::NoRoute });
    };

    let pool = routes.route(host, path).map_err(|_| Page::BadRequest(UnclearPath::REASON))?;
    pool.ok_or(Page::NoRoute)
}

/// Whether `host` has routes on port 80 that port 443 is about to get too. That happens when a certificate arrives from
/// another balancer: it reaches the proxy a moment before the pools with the HTTPS routes.
#[cold]
fn awaits_https_routes(client: &Client, pools: &Pools, host: &str) -> bool {
    let https = &client.config.https;
    let has_host =
        |port| matches!(pools.tcp_port_routes(port), Some(PortRoutes::Http(routes)) if routes.exact.contains_key(host));
    has_host(https.clear_port) && !has_host(https.tls_port) && client.worker.shared.tls.has_certificate_for(host)
}

#[cold]
fn routed_target<'t>(client: &Client, host: &str, target: &'t str) -> &'t str {
    client.worker.with_pools(|pools| match pools.tcp_port_routes(client.port) {
        Some(PortRoutes::Http(routes)) => routes.routed_target(host, target),
        _ => target,
    })
}
