//! The keys `dotfiles` and `respond`: fixed responses, which apply only after the access checks have passed.

use scrimp_report::RuleStep;

use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::http::request::Request;
use crate::rules::{RouteContext, Verdict};

/// Responds with status 404 if the path has a hidden dotfile, or with the fixed response of the key `respond`.
pub(super) fn apply(route: &RouteContext<'_>, request: &Request) -> Verdict {
    if route.table.denies_dotfiles && request.read_path().is_some_and(|path| route.table.hides(&path)) {
        return Verdict::Break(OwnResponse::page(Page::FileNotFound).by_step(RuleStep::Dotfiles));
    }

    let Some(fixed) = route.found.respond() else { return Verdict::Continue(()) };
    let response = OwnResponse::new(fixed.status(), "text/plain; charset=utf-8", fixed.body().to_owned());
    Verdict::Break(response.by_step(RuleStep::Respond))
}
