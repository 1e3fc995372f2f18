//! Sends clients to the address in the key `redirect` of a rule.

use scrimp_report::RuleStep;

use crate::http::own_response::OwnResponse;
use crate::http::request::Request;
use crate::rules::{RouteContext, Verdict};

/// Responds with status 301 or 308 if a `redirect` applies to the request's path.
pub(super) fn apply(route: &RouteContext<'_>, request: &Request) -> Verdict {
    let path = request.read_path().filter(|path| path.target().starts_with('/'));
    let Some(location) = path.and_then(|path| route.found.values.redirect(&path)) else {
        return Verdict::Continue(());
    };

    let response = OwnResponse::redirect(request.is_get_or_head(), "this page has moved", location);
    Verdict::Break(response.by_step(RuleStep::Redirect))
}
