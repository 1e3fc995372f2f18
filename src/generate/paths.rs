//! The path rules of `scrimp_model::path` as regular expressions for nginx and HAProxy.
//!
//! nginx chooses a location by `$uri`, the decoded and resolved path. The template for HAProxy computes the same path.
//! The expressions determine which path rule a request matches in the raw form that the client sent. If that is another
//! rule than the chosen location's, the request is rejected. Change this file and `scrimp_model::path` together:
//! `tests/parts/paths.rs` compares them.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use scrimp_model::app::{Case, Place};
use scrimp_model::path::FOLDED_LETTERS;
use serde::Serialize;

/// A lookup table (`map`) in the generated configuration. It maps a request's raw and decoded path,
/// `"$request_uri\n$uri"`, to the path of the only nginx `location` that may serve it. The result is `/` if none of
/// `rules` matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PathMap {
    /// The number of the map, which is part of its variable's name.
    pub number: usize,
    /// The rules, in the order in which they are tried.
    pub rules: Vec<PathRule>,
}

/// One line of a [`PathMap`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PathRule {
    /// The regular expression.
    pub pattern: String,
    /// The path of the nginx `location` that may serve a request which matches `pattern`. Empty if all locations must
    /// reject the request.
    pub path: String,
}

/// Matches a slash, semicolon or backslash that was escaped once or several times.
const ESCAPED_END: &str = "%(?:25)*(?:2f|3b|5c)";

/// Matches a letter, a digit or one of `-._~` that was escaped once or several times.
const ESCAPED_WORD: &str = "%(?:25)*(?:2[de]|3[0-9]|[46][1-9a-f]|5[0-9af]|7[0-9ae])";

/// The paths of the rules that the applications of one host have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct InnerPaths {
    /// All paths, in lower case.
    pub folded: BTreeSet<String>,
    /// The paths whose letter case matters, as their rules spell them.
    pub spelled: BTreeSet<String>,
}

/// Returns the lines of a host's [`PathMap`]. `paths` are the paths of its locations, without `/`, and `inner` those of
/// the applications' own rules. `depth` is the number of leading path segments that can affect the choice of a location
/// or rule, and is at least 1.
pub fn rules(mut paths: Vec<String>, inner: &InnerPaths, depth: usize) -> Vec<PathRule> {
    let mut refused = vec![unclear(depth)];
    refused.extend(inner.folded.iter().flat_map(|path| evasions(path)));
    refused.extend(inner.spelled.iter().map(|path| respelled(path)));
    if !inner.folded.is_empty() {
        // Path parameters (`;x`) and escaped slashes make servers count segments differently, so a rule's path may
        // extend beyond the first `depth` segments. In such a request, reject percent-encoded letters at any depth.
        refused.push(format!(r"(?is)^[^\n]*\n(?=(?:/[^/]*){{1,{depth}}}[;%\x5c]).*{ESCAPED_WORD}"));
    }
    let refused = refused.into_iter().map(|pattern| PathRule { pattern, path: String::new() });

    // Try longer paths first, so that the most specific location wins.
    paths.sort_by(|a, b| (b.len(), a).cmp(&(a.len(), b)));
    let named = paths.into_iter().map(|path| PathRule { pattern: named(&path), path });

    refused.chain(named).collect()
}

/// Returns a pattern for request paths that are malformed, or that a backend may split into other segments than the
/// balancer does. It mirrors `RequestPath::is_unclear`.
fn unclear(depth: usize) -> String {
    // A fast path: this lookahead fails early for ordinary paths without special characters. Repeated slashes at the
    // start do not count as special.
    let is_odd = r"(?=/++[^?\n]*(?:[%;\x5c\x23]|//))";

    // Reject a `#` in the path, as scrimp's built-in proxy does. nginx would route by the part before it, but pass the
    // whole path to the backend.
    let has_bad_byte = r"[^?\n]*[\x5c\x23]";
    let climbs = r"[^?\n]*(?:/|%2f)(?:\.|%2e){2}(?:/|%2f|[?\n])";
    let escaped_word = format!(r"[^\n]*\n(?:/[^/]*){{1,{depth}}}{ESCAPED_WORD}");
    let hidden_dot_dot =
        format!(r"[^\n]*\n(?s:.*)(?:[/\x5c]|%(?:25)*(?:2f|5c))(?:\.|%(?:25)*2e){{2}}(?:[/;\x5c]|{ESCAPED_END}|\z)");

    format!("(?i)^{is_odd}(?:{has_bad_byte}|{climbs}|{escaped_word}|{hidden_dot_dot})")
}

/// Returns a pattern for the requests that a backend could match against the prefix `path`, such as `/a;x/b` for
/// `/a/b`. It mirrors `RequestPath::may_match`.
fn named(path: &str) -> String {
    format!(r"^(?:{}(?i:[/;?\n]|{ESCAPED_END})|[^\n]*+\n{}\n)", written(path), literal(path))
}

/// Returns a pattern that matches `path` at the start of a raw request path, allowing repeated slashes and path
/// parameters (`;x`) between its segments.
pub(crate) fn written(path: &str) -> String {
    format!("/+{}", literal(path.trim_start_matches('/')).replace('/', r"(?:;[^/?\n]*)?/+"))
}

/// Returns a pattern for the decoded request paths that an application's rule for `path` covers, within the route
/// `prefix`. `case` selects the path itself, the path with a final slash or its whole subtree, and may require a letter
/// case. `prefix` and `path` must not end with a slash.
pub(crate) fn rule(prefix: &str, path: &str, case: &Case) -> String {
    let end = match case.place {
        Place::Any => r"(?:/|\z)",
        Place::Slash => r"/\z",
        Place::Bare | Place::Written(_) => r"\z",
    };

    let is_below = |prefix: &str| format!(r"(?={}(?:/|\z))", literal(prefix));
    let route = if prefix.is_empty() { String::new() } else { is_below(prefix) };
    let spelling = case.spelling.as_ref().map_or_default(|spelling| is_below(spelling.as_str()));
    format!("^{route}{spelling}(?i){}{end}", literal(path))
}

/// Returns patterns for ambiguous requests, which could evade an application's rule for `path`: some backend servers
/// would read them as below `path`, and others would not. The patterns mirror `RuleTable::is_unclear`.
fn evasions(path: &str) -> [String; 4] {
    let resolved = format!(r"{}(?:/|\z)", literal(path));
    let slash = r"[/\x5c]|%(?:25)*+(?:2f|5c)";
    let semicolon = "(?:;|%(?:25)*+3b)";

    // Match everything that can separate two path segments: slashes, `.` segments and parameters (`;x`). The regex
    // group has a name, because numbered groups are not available in the HAProxy configuration.
    let gap = format!(r"(?<scrimp_gap>(?:(?:{slash})(?:\.(?={slash}|{semicolon}))?|{semicolon}(?:(?!{slash}).)*+)++)");
    let loosest = folded(path.trim_start_matches('/')).replace('/', "(?&scrimp_gap)");

    // Detect an escaped slash inside a parameter, as in `/;%2fx/admin`. A server that strips parameters before it
    // decodes drops that slash too, and sees `/admin`.
    let hides_slash = format!(r"(?=(?>/[^/?\n]*)*?/(?>[^/?\n]*?{semicolon})[^/?\n]*?%(?:25)*+(?:2f|5c))");
    let last = folded(path.rsplit('/').next().unwrap_or_default());

    // Let a line feed end the path too, because `$` in an application's regular expression also matches before one.
    let end = format!(r"(?:{slash}|{semicolon}|\n|%(?:25)*+0a|\z){}", letter_groups(path));

    [
        format!(r"(?i)^(?!/*{}[/?\n])[^\n]*\n{resolved}", literal(path)),
        format!(r"(?i)^(?(?={})(?![^\n]*\n{resolved})|[^\n]*\n{resolved})", named(path)),
        format!(r"(?is)^[^\n]*\n(?!{resolved}){gap}{loosest}{end}"),
        format!(r"(?is)^{hides_slash}[^\n]*+\n(?!{resolved}).*?(?:{slash}){last}{end}"),
    ]
}

/// Returns a pattern for the requests that have the letter case of `path` only after they are resolved, as
/// `/Public/../public` does for `/public`. It mirrors `RuleTable::is_unclear`.
fn respelled(path: &str) -> String {
    format!(r"^(?!/*{0}[/?\n])[^\n]*\n{0}(?:/|\z)", literal(path))
}

/// Like [`literal`], but also matches the [`FOLDED_LETTERS`]. The pattern needs the [`letter_groups`] of `path`.
///
/// Calling named groups keeps the pattern short, which matters because nginx rejects tokens of more than 4096 bytes.
fn folded(path: &str) -> String {
    let piece = |letter: char| match FOLDED_LETTERS.iter().find(|(_, ascii)| ascii.eq_ignore_ascii_case(&letter)) {
        Some((_, ascii)) => format!("(?&scrimp_{ascii})"),
        None => letter.to_string(),
    };
    literal(path).chars().map(piece).collect()
}

/// Returns regex definitions of a named group for each ASCII letter of `path` that a non-ASCII letter case-folds to, as
/// the Kelvin sign does to `k`. The group matches both letters, even with nested percent-encoding. The quantifier `{0}`
/// defines a group without matching it at that position.
fn letter_groups(path: &str) -> String {
    let mut spellings = BTreeMap::<char, String>::new();
    for (other, ascii) in FOLDED_LETTERS.iter().filter(|(_, ascii)| path.to_ascii_lowercase().contains(*ascii)) {
        let spelling = spellings.entry(*ascii).or_insert_with(|| ascii.to_string());
        spelling.push('|');
        spelling.extend(other.to_string().bytes().map(|byte| format!(r"(?:\x{byte:x}|%(?:25)*+{byte:x})")));
    }

    spellings.iter().flat_map(|(ascii, spelling)| [format!("(?<scrimp_{ascii}>{spelling})"), "{0}".into()]).collect()
}

fn literal(path: &str) -> String {
    path.replace('.', r"\.")
}
