//! Redirects the other domains of an application to the one in its key `canonical`.

use scrimp_model::name::Hostname;
use scrimp_report::RuleStep;

use crate::http::own_response::OwnResponse;
use crate::http::request::Request;
use crate::rules::{RouteContext, Verdict};

/// Redirects a request for a non-canonical domain with status 301 or 308. Scheme, port, path and query stay as the
/// client has written them.
pub(super) fn apply(route: &RouteContext<'_>, request: &Request, canonical: &Hostname) -> Verdict {
    let scheme = if route.client.is_tls() || request.is_from_https { "https" } else { "http" };
    let port = request.port_suffix();
    let target = request.path().unwrap_or_default();

    let location = format!("{scheme}://{}{port}{target}", canonical.as_str());
    let response = OwnResponse::redirect(request.is_get_or_head(), "this site has another name", location);
    Verdict::Break(response.by_step(RuleStep::Canonical))
}
