//! Redirects requests from port 80 to HTTPS.

use scrimp_pools::pool::PortRoutes;

use crate::forward::route::Target;
use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::rules::RequestContext;

/// Whether a request on port 80 has no route there, or its application must be reached over HTTPS.
#[inline]
pub(super) fn is_needed(request: &RequestContext<'_>) -> bool {
    // Do not redirect if a trusted proxy has terminated TLS: the redirect would lead back to that proxy, in a loop.
    if !request.client.config.https.redirect || request.target.is_from_https {
        return false;
    }
    matches!(request.pool, Err(Page::NoRoute)) || must_use_https(request)
}

/// Returns the redirect. The status is 301 for GET and HEAD, and otherwise 308, with which the client keeps its method
/// and body. If the request has no URL on port 443, the status is 404.
pub(super) fn response(request: &RequestContext<'_>) -> Box<OwnResponse> {
    let Some(location) = location(request) else { return OwnResponse::page(Page::NoRoute) };
    OwnResponse::redirect(request.head.is_get_or_head(), "this host is served over HTTPS", location)
}

/// Whether the request must be redirected to HTTPS: port 443 serves its host and path, with a certificate that every
/// balancer has.
fn must_use_https(request: &RequestContext<'_>) -> bool {
    let client = request.client;
    let Target { host, path, .. } = request.target;
    let https = &client.config.https;

    client.worker.with_pools(|pools| pools.redirects(https.clear_port, https.tls_port, host, path))
        && client.serves_https()
}

/// Returns the HTTPS URL of the request, or `None` if its host has no certificate or no route on port 443.
fn location(request: &RequestContext<'_>) -> Option<String> {
    let client = request.client;
    let Target { host, path, .. } = request.target;
    let port = client.config.https.tls_port;

    let has_route = client.worker.with_pools(|pools| match pools.tcp_port_routes(port) {
        // Also redirect a request whose path the router rejects as ambiguous. The client then gets that error over
        // HTTPS.
        Some(PortRoutes::Http(routes)) => !matches!(routes.route(host, path), Ok(None)),
        _ => false,
    });

    let path = path.target();
    if !has_route || !path.starts_with('/') || !client.worker.shared.tls.is_secure(host) {
        return None;
    }

    Some(match port.get() {
        443 => format!("https://{host}{path}"),
        other => format!("https://{host}:{other}{path}"),
    })
}
