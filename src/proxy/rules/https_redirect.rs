//! Redirects requests from port 80 to HTTPS.

use scrimp_pools::pool::PortRoutes;

use crate::forward::route::Target;
use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::rules::{RequestContext, Verdict};

/// Redirects a request on port 80 that has no route there, or whose application must be reached over HTTPS. The status
/// is 301 for GET and HEAD, and otherwise 308, with which the client keeps its method and body. If the request has no
/// URL on port 443 either, the status is 404.
#[inline]
pub(super) fn apply(request: &RequestContext<'_>) -> Verdict {
    let https = &request.client.config.https;
    // Do not redirect if a trusted proxy has terminated TLS: the redirect would lead back to that proxy, in a loop.
    if request.client.port != https.clear_port || !https.redirect || request.target.is_from_https {
        return Verdict::Continue(());
    }

    if !matches!(request.pool, Err(Page::NoRoute)) && !must_use_https(request) {
        return Verdict::Continue(());
    }

    let Some(location) = location(request) else { return Verdict::Break(OwnResponse::page(Page::NoRoute)) };
    Verdict::Break(OwnResponse::redirect(request.head.is_get_or_head(), "this host is served over HTTPS", location))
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
