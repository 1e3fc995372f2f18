//! Normalizes the path of a request for routing, and detects ambiguous paths that could bypass a path rule.
//!
//! Servers do not agree on where a path leads: `/public/..%2fadmin` is `/admin` for one that decodes first, and a file
//! below `/public` for another. If the path selects among the applications of a host, a request is routed by the path
//! as most servers read it: percent-decoded, `//` as one slash, dot segments resolved. The request is rejected if
//! another server could find another application's path in it ([`RequestPath::is_unclear`],
//! [`RequestPath::may_match`]).
//!
//! Some servers ignore case, and read the letters `İ`, `ı`, `ſ` and the Kelvin sign as `i`, `s` or `k`. So a request
//! that writes the path of a rule with these is rejected too.
//!
//! A *reading* is one server's interpretation of a path. A *parameter* is the part of a segment after a `;`.
//!
//! `generate/paths.rs` implements the same rules in nginx's configuration. Change both together: `tests/parts/paths.rs`
//! compares them.

use std::borrow::Cow;
use std::cell::OnceCell;

use crate::name::{PATH_BYTES_MAX, PathPrefix};

/// The letters that Go, Java or Python turn into ASCII when they ignore case, each with its ASCII letter.
pub const FOLDED_LETTERS: [(char, char); 4] = [('\u{130}', 'i'), ('\u{131}', 'i'), ('\u{17f}', 's'), ('\u{212a}', 'k')];

/// Merges the leading slashes of a request target into one. Some servers take the first segment after `//` for a host
/// name, so they would read `//x/admin` as `/admin`.
#[must_use]
pub fn merge_first_slashes(target: &str) -> &str {
    let rest = target.trim_start_matches('/');
    &target[(target.len() - rest.len()).saturating_sub(1)..]
}

/// The path of a request target, with the ways in which different servers interpret it. Create it once for each
/// request: routes and rules accept only this type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestPath<'t> {
    /// The path and the query, as the client wrote them.
    target: Cow<'t, str>,
    /// The position of the `?`, or else the length of `target`.
    end: usize,
    /// The decoded and normalized path that the request is routed by. `None` if the path is plain, and so needs no
    /// normalization. Empty if the path is malformed: it has an invalid escape or a zero byte, or `..` leads above the
    /// root.
    resolved: Option<Box<str>>,
    /// Whether a `..` segment was resolved.
    climbs: bool,
    /// The ways in which other servers may interpret the path. Computed lazily, because most requests with a plain path
    /// never need them.
    readings: OnceCell<Box<Readings>>,
}

/// The ways in which other servers may interpret a path. They are computed once for each request and not for each rule,
/// so that the work does not grow with the path's length times the number of rules.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Readings {
    /// See [`RequestPath::fully_decoded`].
    decoded: String,
    /// See [`RequestPath::loose_reading`].
    loose: String,
    /// The byte offsets at which the second, third and later segments of the undecoded path begin: `[3, 6]` for
    /// `/a/b//c`. Empty segments are skipped. The list has no more segments than the longest [`PathPrefix`] can have.
    segment_starts: Vec<usize>,
    /// See [`RequestPath::has_slash_in_parameter`].
    has_slash_in_parameter: bool,
}

/// The error for a request path that is malformed, or that another server could read as the path of another
/// application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", Self::REASON)]
pub struct UnclearPath;

impl UnclearPath {
    /// The error message.
    pub const REASON: &str = "the path is malformed, or could mean another application to another server: write it \
                              without .. and //, and with no more escapes than it needs";
}

impl<'t> RequestPath<'t> {
    /// Reads the path of a request's target. A target without one (`*`, `?query`) has the path `/`.
    #[inline]
    #[must_use]
    pub fn read(target: impl Into<Cow<'t, str>>) -> Self {
        let target = target.into();
        // For short paths, a simple loop is faster than `split`.
        let end = target.bytes().position(|byte| byte == b'?').unwrap_or(target.len());

        let mut path = Self { target, end, resolved: None, climbs: false, readings: OnceCell::new() };
        if !is_plain(path.written()) {
            let (resolved, climbs) = resolve(path.written()).unwrap_or_default();
            path.resolved = Some(resolved.into());
            path.climbs = climbs;
        }

        path
    }

    /// Returns a path that owns its target. The readings that were already computed are kept.
    #[must_use]
    pub fn into_owned(self) -> RequestPath<'static> {
        let Self { target, end, resolved, climbs, readings } = self;
        RequestPath { target: target.into_owned().into(), end, resolved, climbs, readings }
    }

    /// Estimates the memory in bytes: the target, plus the resolved, decoded and loose forms of its path.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.target.len() + 3 * self.end
    }

    /// Returns the path with its query, as the client wrote it.
    #[must_use]
    pub fn target(&self) -> &str {
        &self.target
    }

    /// Returns the query without its `?`.
    #[must_use]
    pub fn query(&self) -> Option<&str> {
        self.target.get(self.end + 1..)
    }

    fn readings(&self) -> &Readings {
        self.readings.get_or_init(|| {
            let decoded = decode_fully(self.resolved().as_bytes());
            let decoded = String::from_utf8_lossy(&decoded);
            let segments = decoded.split(['/', '\\']).map(without_parameters);
            let loose = segments.filter(|name| !matches!(*name, "" | ".")).flat_map(|name| ["/", name]).collect();

            // Record at most `PATH_BYTES_MAX / 2` segment starts. No path prefix has more segments, because each takes
            // at least two bytes.
            let written = self.written().as_bytes();
            let segment_starts = (2..written.len())
                .filter(|at| written[at - 1] == b'/' && written[*at] != b'/')
                .take(PATH_BYTES_MAX / 2)
                .collect();

            Box::new(Readings {
                decoded: fully_decoded(self.written()),
                loose,
                segment_starts,
                has_slash_in_parameter: self.written().split('/').any(has_slash_in_parameter),
            })
        })
    }

    /// Returns the path that the request is routed by.
    #[must_use]
    pub fn resolved(&self) -> &str {
        self.resolved.as_deref().unwrap_or_else(|| self.written())
    }

    /// Returns the path as the client wrote it, without the query.
    pub(crate) fn written(&self) -> &str {
        self.target.get(..self.end).filter(|path| path.starts_with('/')).unwrap_or("/")
    }

    /// Whether every server reads the path as it is written.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.resolved.is_none()
    }

    /// Whether the decoded path has a `..` segment.
    pub(crate) fn climbs(&self) -> bool {
        self.climbs
    }

    /// Whether the path ends with a slash after parameters are cut off and dot segments are resolved. This is true for
    /// `/a/.`, which resolves to `/a/`.
    pub(crate) fn has_last_slash(&self) -> bool {
        if self.is_plain() {
            return self.written().ends_with('/');
        }

        let last = self.fully_decoded().rsplit(['/', '\\']).next().map(without_parameters);
        matches!(last, Some("" | "." | ".."))
    }

    /// Returns the client's path with all percent escapes decoded, including nested ones. Dot segments are not
    /// resolved.
    pub(crate) fn fully_decoded(&self) -> &str {
        if self.is_plain() { self.written() } else { &self.readings().decoded }
    }

    /// Whether the path is malformed, or other servers may split it into other segments than the router does. `depth`
    /// is the number of leading segments that select the application.
    ///
    /// The query does not matter. Text that cannot change those segments is harmless too, such as `a..b`, `%20` or
    /// `@scope%2fname`.
    #[must_use]
    pub fn is_unclear(&self, depth: usize) -> bool {
        let has_unclear_separator = self.written().contains("//") || self.written().contains(['%', ';']);

        self.resolved().is_empty()
            // Some servers take `x` in `//x/admin` for a host name.
            || self.written().starts_with("//")
            // A backslash is not valid in a URL, and some servers treat it as a slash.
            || self.written().contains('\\')
            // Servers disagree on which segment `..` removes: `/a%2fb/..` and `/a//..` can each be `/a` or `/`.
            || (self.climbs && has_unclear_separator)
            // `%252e%252e`, `..;x` and `..%5c` become `..` on a server that decodes twice or cuts off parameters.
            || has_hidden_dot_dot(self.resolved().as_bytes())
            // `%2561dmin` becomes `admin` on a server that decodes twice.
            || self.resolved().split('/').skip(1).take(depth).any(has_escaped_word_byte)
    }

    /// Whether a server could match `prefix` against this path, in one of two ways:
    ///
    /// - The undecoded path begins with `prefix` once parameters are cut off, as `/a;x/b` does for `/a/b`.
    /// - The decoded path is `prefix` followed by a line feed, as in `/a%0a`. The regular expression `^/a$` can match
    ///   that.
    #[must_use]
    pub fn may_match(&self, prefix: &PathPrefix) -> bool {
        let rest = self.resolved().strip_prefix(prefix.as_str().trim_end_matches('/'));
        rest.is_some_and(|rest| rest.starts_with('\n')) || self.strip_prefix(prefix, str::eq).is_some()
    }

    /// Returns what follows `prefix` in the undecoded path, without the query, or `None` if `prefix` does not match.
    /// The match ignores case and `;` parameters. The result is empty or begins with `/`, `;` or an escape.
    #[must_use]
    pub fn rest(&self, prefix: &PathPrefix) -> Option<&str> {
        self.strip_prefix(prefix, str::eq_ignore_ascii_case)
    }

    /// Like [`Self::rest`], but compares the segments with `is_same`.
    fn strip_prefix<'s>(&'s self, prefix: &PathPrefix, is_same: fn(&str, &str) -> bool) -> Option<&'s str> {
        let strip = |text: &'s str, segment: &str| {
            text.split_at_checked(segment.len()).filter(|(head, _)| is_same(head, segment)).map(|(_, rest)| rest)
        };

        let mut segments = prefix.segments();
        let Some(first) = segments.next() else { return Some(self.written()) };
        let mut rest = strip(self.written().get(1..)?, first)?;
        for (index, segment) in segments.enumerate() {
            // The previous segment must end here, at a slash or a parameter. Jump over the parameter to the next
            // segment.
            rest.strip_prefix(['/', ';'])?;
            let start = *self.readings().segment_starts.get(index)?;
            rest = strip(&self.written()[start..], segment)?;
        }

        let is_at_segment_end = matches!(rest.as_bytes(), [] | [b'/' | b';', ..])
            || matches!(escape(rest.as_bytes()), Some((b'/' | b';' | b'\\', _)));
        is_at_segment_end.then_some(rest)
    }

    /// Returns the path as the most lenient servers read it: they decode it repeatedly, treat `\` as a slash, and then
    /// cut off `;` parameters. For `/;x/%61dmin;y`, this is `/admin`.
    pub(crate) fn loose_reading(&self) -> &str {
        &self.readings().loose
    }

    /// Whether a `;` parameter contains an escaped slash or a backslash. Servers then disagree on where the parameter
    /// ends: `/;%2fx/admin` is `/admin` or `/x/admin`.
    pub(crate) fn has_slash_in_parameter(&self) -> bool {
        self.readings().has_slash_in_parameter
    }
}

/// Returns a path segment up to its first `;`.
fn without_parameters(segment: &str) -> &str {
    segment.split_once(';').map_or(segment, |(name, _)| name)
}

fn has_slash_in_parameter(segment: &str) -> bool {
    if !segment.contains(['%', '\\']) {
        return false;
    }

    let decoded = decode_fully(decode(segment.as_bytes()).as_deref().unwrap_or_default());
    decoded.iter().skip_while(|byte| **byte != b';').any(|byte| matches!(byte, b'/' | b'\\'))
}

/// Decodes a path and resolves its dot segments. Also returns whether there was a `..`. Returns `None` if the path is
/// malformed.
fn resolve(path: &str) -> Option<(String, bool)> {
    let decoded = decode(path.as_bytes())?;

    let mut segments: Vec<&[u8]> = Vec::new();
    let mut climbs = false;
    for segment in decoded.split(|byte| *byte == b'/') {
        match segment {
            b"" | b"." => {}
            b".." => {
                climbs = true;
                segments.pop()?;
            }
            _ => segments.push(segment),
        }
    }

    let resolved = [&b"/"[..], &segments.join(&b'/')].concat();
    Some((String::from_utf8_lossy(&resolved).into_owned(), climbs))
}

/// Whether nothing in a path can be read in two ways: no escape, parameter, backslash, doubled slash or dot segment,
/// and only ASCII.
fn is_plain(path: &str) -> bool {
    let mut previous = 0;
    let mut has_leading_dot = false;
    let has_special_byte = path.bytes().any(|byte| {
        let follows_slash = std::mem::replace(&mut previous, byte) == b'/';
        has_leading_dot |= follows_slash && byte == b'.';
        matches!(byte, b'%' | b';' | b'\\' | 0x80..) || (follows_slash && byte == b'/')
    });

    // Most paths have no segment that begins with a dot, and so need no second pass.
    let has_dot_segment = || path.split('/').any(|segment| matches!(segment, "." | ".."));
    !(has_special_byte || (has_leading_dot && has_dot_segment()))
}

/// Undoes percent-encoding once. Returns `None` if a `%` is not followed by two hex digits, or if the result has a zero
/// byte.
fn decode(text: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, after @ ..] = rest {
        let (byte, after) = match (first, after) {
            (b'%', [high, low, after @ ..]) => (hex_byte(*high, *low)?, after),
            (b'%', _) => return None,
            (byte, after) => (*byte, after),
        };
        if byte == 0 {
            return None;
        }

        decoded.push(byte);
        rest = after;
    }

    Some(decoded)
}

/// Returns the byte that two hex digits encode, or `None` if one of them is not a hex digit.
fn hex_byte(high: u8, low: u8) -> Option<u8> {
    let value = |digit: u8| char::from(digit).to_digit(16);
    u8::try_from((value(high)? << 4) | value(low)?).ok()
}

/// Reads an escape at the beginning of `text`, even if its `%` is escaped itself, any number of times (`%2e`, `%252e`).
/// Returns the byte and the length of the escape.
fn escape(text: &[u8]) -> Option<(u8, usize)> {
    let [b'%', rest @ ..] = text else { return None };
    let value = |at: usize| match rest.get(at..at + 2)? {
        [high, low] => hex_byte(*high, *low),
        _ => None,
    };

    // Skip each `25` that is followed by further hex digits: it only encodes the `%` again.
    let mut at = 0;
    while value(at) == Some(b'%') && value(at + 2).is_some() {
        at += 2;
    }
    value(at).map(|byte| (byte, at + 3))
}

/// Whether a path that was decoded and resolved has a segment that reads `..` for a server that decodes it once more,
/// cuts off parameters or takes `\` for a slash.
fn has_hidden_dot_dot(path: &[u8]) -> bool {
    let plain = decode_fully(path);
    plain.split(|byte| matches!(byte, b'/' | b'\\')).any(|segment| segment == b".." || segment.starts_with(b"..;"))
}

/// Decodes all percent escapes of `text`, including those that only appear after a first pass, such as `%25%32%65` for
/// `.`.
pub(crate) fn fully_decoded(text: &str) -> String {
    String::from_utf8_lossy(&decode_fully(&decode_fully(text.as_bytes()))).into_owned()
}

/// Decodes all percent escapes in one pass, including those whose `%` is encoded itself (`%252e`). Invalid escapes stay
/// as they are.
fn decode_fully(path: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(path.len());
    let mut rest = path;
    while let [first, ..] = rest {
        let (byte, length) = escape(rest).unwrap_or((*first, 1));
        plain.push(byte);
        rest = rest.get(length..).unwrap_or_default();
    }
    plain
}

/// Whether a segment that was decoded once still has an escape of a letter, a digit or one of `-._~`. Path prefixes
/// consist of these, so a server that decodes twice could match another prefix.
fn has_escaped_word_byte(segment: &str) -> bool {
    let is_word_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~');
    segment
        .match_indices('%')
        .any(|(at, _)| escape(&segment.as_bytes()[at..]).is_some_and(|(byte, _)| is_word_byte(byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_decoded_and_resolved() {
        for (target, resolved) in [
            ("/a/b?c=/../d", "/a/b"),
            ("/.well-known/..a/b..", "/.well-known/..a/b.."),
            ("/a%2Fb/%2e%2E/./c//d%20e/", "/a/c/d e"),
            ("/a/..", "/"),
            ("/%25%32%65", "/%2e"),
            ("*", "/"),
            ("?x", "/"),
            // Malformed paths.
            ("/a/../..", ""),
            ("/%", ""),
            ("/%4", ""),
            ("/%+4", ""),
            ("/%00", ""),
        ] {
            assert_eq!(RequestPath::read(target).resolved(), resolved, "{target}");
        }
    }

    #[test]
    fn only_first_slashes_are_merged() {
        for (target, merged) in
            [("//a//b", "/a//b"), ("///", "/"), ("/a//b?c=//d", "/a//b?c=//d"), ("*", "*"), ("", "")]
        {
            assert_eq!(merge_first_slashes(target), merged, "{target}");
        }
    }

    #[test]
    fn ordinary_paths_are_not_copied() {
        for target in ["/", "/a/b.c/...?%20", "/.well-known/x", "/@a:b,c=d&e"] {
            let path = RequestPath::read(target);
            assert!(path.is_plain() && matches!(path.target, Cow::Borrowed(_)), "{target}");
        }

        for target in ["/a%20b", "/a;b", "/a\\b", "/a//b", "//", "/.", "/a/../b", "/a/.."] {
            assert!(!RequestPath::read(target).is_plain(), "{target}");
        }
    }

    #[test]
    fn nested_escapes_are_read() {
        for (text, expected) in [
            ("%2e", Some((b'.', 3))),
            ("%252e", Some((b'.', 5))),
            ("%25252Ex", Some((b'.', 7))),
            ("%2525", Some((b'%', 5))),
            ("%25x", Some((b'%', 3))),
            ("%x", None),
            ("%2", None),
            ("2e", None),
        ] {
            assert_eq!(escape(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn deepest_prefix_is_found_in_a_longer_path() {
        let prefix: PathPrefix = "/a".repeat(PATH_BYTES_MAX / 2).parse().unwrap();
        let path = RequestPath::read(format!("{prefix}/b/%20?q")).into_owned();
        assert_eq!((path.rest(&prefix), path.query()), (Some("/b/%20"), Some("q")));
    }
}
