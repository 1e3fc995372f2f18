//! The key `strip-path`: the backend gets `/a.css` for `/static/a.css`, and its redirects get the prefix back.

use scrimp_model::fate::{self, Stripped};
use scrimp_model::name::PathPrefix;
use scrimp_model::path::UnclearPath;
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

/// Removes the route's path prefix from the request's path, or responds as [`fate::strip_path`] decides.
pub(super) fn apply(request: &mut Request) -> Verdict {
    let Some(prefix) = request.rules.as_deref().and_then(prefix).cloned() else { return Verdict::Continue(()) };
    let Some(target) = request.read_path() else { return Verdict::Break(OwnResponse::page(Page::BadGateway)) };

    let may_redirect = request.is_get_or_head() && !request.is_upgrade();
    let path = match fate::strip_path(&target, &prefix, may_redirect) {
        Stripped::Path(path) => path,
        Stripped::Redirect(location) => {
            let response = OwnResponse::redirect(true, "this path ends with a slash", location);
            return Verdict::Break(response.by_step(RuleStep::StripPath));
        }
        Stripped::Unclear => {
            let response = OwnResponse::page(Page::BadRequest(UnclearPath::REASON));
            return Verdict::Break(response.by_step(RuleStep::StripPath));
        }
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
