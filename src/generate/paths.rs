//! The path rules of `scrimp_model::path` as regular expressions for nginx and HAProxy.
//!
//! nginx chooses a location by `$uri`, the decoded and resolved path. The template for HAProxy computes the same path.
//! The expressions find out which path rule the request names in the form that the client sent. Requests that name
//! another rule are refused. Change this file and `scrimp_model::path` together: `tests/parts/paths.rs` compares them.
//!
//! This module does no I/O.

use serde::Serialize;

/// A map from `"$request_uri\n$uri"` to the path rule that a request names, or to `/` if none of `rules` matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PathMap {
    /// The number of the map, which is part of its variable's name.
    pub number: usize,
    /// The rules, in the order in which they are tried.
    pub rules: Vec<PathRule>,
}

/// One line of a [`PathMap`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct PathRule {
    /// The regular expression.
    pub pattern: String,
    /// The path of the location. Empty if all locations must refuse the request.
    pub path: String,
}

/// Matches a slash, semicolon or backslash that was escaped once or several times.
const ESCAPED_END: &str = "%(?:25)*(?:2f|3b|5c)";

/// Returns the rules for the paths of a host's locations, or none if the host has only the path `/`. The location
/// depends on the first `depth` segments of a path.
pub fn rules<'p>(paths: impl Iterator<Item = &'p str>, depth: usize) -> Vec<PathRule> {
    let mut paths: Vec<&str> = paths.filter(|path| *path != "/").collect();
    if paths.is_empty() {
        return Vec::new();
    }
    // Longer paths are tried first.
    paths.sort_by(|a, b| (b.len(), a).cmp(&(a.len(), b)));
    let unclear = PathRule { pattern: unclear(depth), path: String::new() };
    let named = paths.iter().map(|path| PathRule { pattern: named(path), path: (*path).to_owned() });
    std::iter::once(unclear).chain(named).collect()
}

/// Returns a pattern for the paths for which `RequestPath::is_unclear` is true.
fn unclear(depth: usize) -> String {
    // Lets most paths fail early. The first slashes are merged.
    let is_odd = r"(?=/++[^?\n]*(?:[%;\x5c]|//))";
    let has_backslash = r"[^?\n]*\x5c";
    let climbs = r"[^?\n]*(?:/|%2f)(?:\.|%2e){2}(?:/|%2f|[?\n])";
    let escaped_word =
        format!(r"[^\n]*\n(?:/[^/]*){{1,{depth}}}%(?:25)*(?:2[de]|3[0-9]|[46][1-9a-f]|5[0-9af]|7[0-9ae])");
    let hidden_dot_dot =
        format!(r"[^\n]*\n(?s:.*)(?:[/\x5c]|%(?:25)*(?:2f|5c))(?:\.|%(?:25)*2e){{2}}(?:[/;\x5c]|{ESCAPED_END}|\z)");
    format!("(?i)^{is_odd}(?:{has_backslash}|{climbs}|{escaped_word}|{hidden_dot_dot})")
}

/// Returns a pattern for the paths for which `RequestPath::names` is true.
fn named(path: &str) -> String {
    let segments = path.trim_start_matches('/').replace('.', r"\.").replace('/', r"(?:;[^/?\n]*)?/+");
    format!(r"^/+{segments}(?i:[/;?\n]|{ESCAPED_END})")
}
