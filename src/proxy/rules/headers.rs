//! Sets, adds and removes the headers in the keys `headers` and `request-headers`.

use scrimp_model::app::FixedHeader;

use crate::http::headers::Headers;
use crate::http::request::{HeadEdit, Request};
use crate::rules::{AppRules, ResponseContext};

/// Sets the response headers from the application's setting `headers`. A header without the prefix `+` also replaces a
/// value that another setting has added, such as HSTS.
pub(super) fn apply<'a>(rules: &'a AppRules, response: &ResponseContext<'a>, headers: &mut Headers<'a>) {
    let mut values = rules.response();
    if let Some(of_html) = rules.response_of_html()
        && response.fields.iter().any(|field| field.name.eq_ignore_ascii_case(scrimp_model::app::HTML_FILE_HEADER))
    {
        values = of_html;
        headers.set(scrimp_model::app::HTML_FILE_HEADER, "");
    }

    let applies = |header: &&FixedHeader| response.status < 400 || !header.is_only_for_success();
    for header in values.headers.as_slice().iter().filter(applies) {
        match header.is_added() {
            true => headers.add(header.name(), header.value()),
            false => headers.set(header.name(), header.value()),
        }
    }
}

/// Applies the chosen backend's setting `request-headers` to the request. These headers replace the client's headers of
/// the same names.
pub(super) fn apply_to_request(request: &mut Request) {
    let has_headers = |rules: &&AppRules| !rules.response().request_headers.is_empty();
    let Some(rules) = request.rules.as_deref().filter(has_headers).cloned() else { return };

    let headers = rules.response().request_headers.as_slice();
    let removed: Vec<&str> = headers.iter().map(FixedHeader::name).collect();
    let set = headers.iter().filter(|header| !header.value().is_empty());
    let added: Vec<(&str, &[u8])> = set.map(|header| (header.name(), header.value().as_bytes())).collect();
    request.edit_head(&HeadEdit { removed: &removed, added: &added, ..HeadEdit::default() });
}
