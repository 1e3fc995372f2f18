//! Sets and removes the headers in the key `headers`.

use crate::http::headers::Headers;
use crate::rules::AppRules;

/// Adds the headers for a response with this status. They replace those of earlier rules too, such as HSTS.
pub(super) fn apply<'a>(rules: &'a AppRules, status: u16, headers: &mut Headers<'a>) {
    for header in rules.response().headers.as_slice() {
        if status < 400 || !header.is_only_for_success() {
            headers.set(header.name(), header.value());
        }
    }
}
