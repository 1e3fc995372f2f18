//! The keys `dotfiles` and `respond`: fixed responses, which apply only after the access checks have passed.

use scrimp_model::app::FixedResponse;
use scrimp_report::RuleStep;

use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::rules::Verdict;

/// Responds with status 404 to a request for a hidden dotfile.
pub(super) fn hide() -> Verdict {
    Verdict::Break(OwnResponse::page(Page::FileNotFound).by_step(RuleStep::Dotfiles))
}

/// Sends the fixed response of the key `respond`.
pub(super) fn apply(fixed: &FixedResponse) -> Verdict {
    let response = OwnResponse::new(fixed.status(), "text/plain; charset=utf-8", fixed.body().to_owned());
    Verdict::Break(response.by_step(RuleStep::Respond))
}
