//! The key `strip-path`: the backend gets `/a.css` for `/static/a.css`.

use crate::name::PathPrefix;
use crate::path::{RequestPath, UnclearPath};

/// What becomes of a request whose backend has `strip-path`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stripped {
    /// The backend gets this path, followed by the client's query.
    Path(String),
    /// The client is redirected to this path and query.
    Redirect(String),
    /// The client gets status 400: see [`without_prefix`].
    Unclear,
}

/// Removes the `prefix` of a route from a request's path.
///
/// A request for the prefix itself gets a redirect that adds a slash, since relative links would otherwise lead out of
/// the application. Set `may_redirect` for GET and HEAD, except for WebSocket clients, which follow no redirects.
#[must_use]
pub fn strip_path(path: &RequestPath<'_>, prefix: &PathPrefix, may_redirect: bool) -> Stripped {
    if may_redirect && path.rest(prefix) == Some("") {
        let query = path.query().map_or_default(|query| format!("?{query}"));
        return Stripped::Redirect(format!("{prefix}/{query}"));
    }
    without_prefix(path, prefix).map_or(Stripped::Unclear, Stripped::Path)
}

/// Returns the path of `target` without `prefix` and without the query. Percent-escapes are kept, and the result begins
/// with exactly one slash.
///
/// # Errors
/// Fails if the path is not below `prefix`, or climbs out of it with `..`. For `/app/../app/x`, the backend would serve
/// what clients know as `/app/app/x`.
pub fn without_prefix(target: &RequestPath<'_>, prefix: &PathPrefix) -> Result<String, UnclearPath> {
    let rest = target.rest(prefix).ok_or(UnclearPath)?;
    let path = format!("/{}", rest.trim_start_matches('/'));
    if RequestPath::read(&path).resolved().is_empty() { Err(UnclearPath) } else { Ok(path) }
}
