//! Sends clients to the address in the key `redirect` of a rule.

use scrimp_model::app::RuleRedirect;
use scrimp_report::RuleStep;

use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::http::request::Request;
use crate::rules::Verdict;

/// Responds with status 301 or 308.
pub(super) fn apply(request: &Request, redirect: &RuleRedirect) -> Verdict {
    let Some(path) = request.read_path() else { return Verdict::Break(OwnResponse::page(Page::BadGateway)) };

    let response = OwnResponse::redirect(request.is_get_or_head(), "this page has moved", redirect.location(&path));
    Verdict::Break(response.by_step(RuleStep::Redirect))
}
