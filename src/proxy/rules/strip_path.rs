//! The key `strip-path`: the backend gets `/a.css` for `/static/a.css`, and its redirects get the prefix back.

use scrimp_model::name::PathPrefix;
use scrimp_model::path::{RequestPath, UnclearPath};
use scrimp_report::RuleStep;

use crate::http::head::{Field, raw_bytes};
use crate::http::headers::Headers;
use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::http::request::{HeadEdit, Request};
use crate::rules::{AppRules, Verdict};

/// The header that tells the backend which prefix was removed.
const PREFIX_HEADER: &str = "x-forwarded-prefix";

/// Returns the path prefix that `strip-path` removes from the request, or `None` if nothing is removed for the chosen
/// backend.
fn prefix(rules: &AppRules) -> Option<&PathPrefix> {
    let is_stripped = rules.backend.as_ref().is_some_and(|backend| backend.strip_path);
    let prefix = &rules.table.prefix;
    if is_stripped && !prefix.is_root() { Some(prefix) } else { None }
}

/// Removes the route's path prefix from the request's path. A GET or HEAD of the prefix itself gets a redirect that
/// adds a slash, since relative links would otherwise lead out of the application. WebSocket requests are not
/// redirected, because their clients do not follow redirects.
pub(super) fn apply(request: &mut Request) -> Verdict {
    let Some(prefix) = request.rules.as_deref().and_then(prefix).cloned() else { return Verdict::Continue(()) };
    let Some(target) = request.read_path() else { return Verdict::Break(OwnResponse::page(Page::BadGateway)) };

    if request.is_get_or_head() && !request.is_upgrade() && target.rest(&prefix) == Some("") {
        let query = target.query().map_or_default(|query| format!("?{query}"));
        let response = OwnResponse::redirect(true, "this path ends with a slash", format!("{prefix}/{query}"));
        return Verdict::Break(response.by_step(RuleStep::StripPath));
    }

    let Ok(path) = strip(&target, &prefix) else {
        return Verdict::Break(OwnResponse::page(Page::BadRequest(UnclearPath::REASON)).by_step(RuleStep::StripPath));
    };
    drop(target);

    let authority = request.authority().map(|authority| String::from_utf8_lossy(authority).into());
    if let Some(rules) = &mut request.rules {
        rules.authority = authority;
    }

    let added = [(PREFIX_HEADER, prefix.as_str().as_bytes())];
    request.edit_head(&HeadEdit { path: Some(&path), removed: &[PREFIX_HEADER], added: &added, ..HeadEdit::default() });
    Verdict::Continue(())
}

/// Returns the path of `target` without `prefix` and without the query. Percent-escapes are kept, and the result begins
/// with exactly one slash.
///
/// # Errors
/// Fails if the path is not below `prefix`, or climbs out of it with `..`. For `/app/../app/x`, the backend would serve
/// what clients know as `/app/app/x`.
#[allow(unreachable_pub, reason = "the feature `testing` exports it for the fuzzer")]
pub fn strip(target: &RequestPath<'_>, prefix: &PathPrefix) -> Result<String, UnclearPath> {
    let rest = target.rest(prefix).ok_or(UnclearPath)?;
    let path = format!("/{}", rest.trim_start_matches('/'));
    if RequestPath::read(&path).resolved().is_empty() { Err(UnclearPath) } else { Ok(path) }
}

/// Adds the path prefix that `strip-path` removed from the request to the response's `Location` header. This applies
/// only if the header points at the request's own host, and does not have the prefix already.
pub(super) fn restore_location(rules: &AppRules, fields: &[Field<'_>], headers: &mut Headers<'_>) {
    if rules.backend.as_ref().is_none_or(|backend| backend.keeps_location) {
        return;
    }
    let Some(prefix) = prefix(rules) else { return };

    let Some(field) = fields.iter().find(|field| field.name.eq_ignore_ascii_case("location")) else { return };
    let location = raw_bytes::escape(field.value);
    let Some(at) = own_path_at(&location, rules.authority.as_deref().unwrap_or_default()) else { return };

    let (origin, target) = location.split_at(at);
    let path = target.split(['?', '#']).next().unwrap_or_default();
    if !prefix.covers(path) {
        let slash = if path.is_empty() { "/" } else { "" };
        headers.set("location", format!("{origin}{prefix}{slash}{target}"));
    }
}

/// Returns the offset of the path in a URL that points to the host `own`. Returns `None` for other hosts and for
/// relative paths.
fn own_path_at(address: &str, own: &str) -> Option<usize> {
    let Some(rest) = ["https://", "http://", "//"].iter().find_map(|scheme| address.strip_prefix(scheme)) else {
        return address.starts_with('/').then_some(0);
    };

    let authority = rest.split(['/', '?', '#']).next()?;
    let is_own = without_default_port(authority).eq_ignore_ascii_case(without_default_port(own));
    is_own.then_some(address.len() - rest.len() + authority.len())
}

fn without_default_port(authority: &str) -> &str {
    authority.trim_end_matches(":443").trim_end_matches(":80")
}
