//! Compiles Apache's patterns: regular expressions in the syntax of PCRE, and wildcards. This module does no I/O.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use fancy_regex::Regex;
use parking_lot::Mutex;

use super::truth::Truth;

/// Maximum number of compiled patterns that are kept. A full cache is emptied. A list of unwanted crawlers can have
/// several hundred.
const CACHED_PATTERNS_MAX: usize = 1024;

/// The text of a match, followed by that of each group.
pub(super) type Groups = Vec<String>;

/// Returns whether `text` matches a regular expression, and the groups of the match. The result is [`Truth::Maybe`] if
/// the pattern is invalid, or backtracks too much.
pub(super) fn find(pattern: &str, ignores_case: bool, text: &str) -> (Truth, Option<Groups>) {
    let flags = if ignores_case { "(?i)" } else { "" };
    let Some(regex) = compile(&format!("{flags}{pattern}")) else { return (Truth::Maybe, None) };

    match regex.captures(text) {
        Ok(Some(groups)) => {
            (Truth::Yes, Some(groups.iter().map(|group| group.map_or("", |group| group.as_str()).to_owned()).collect()))
        }
        Ok(None) => (Truth::No, Some(Groups::new())),
        Err(_) => (Truth::Maybe, None),
    }
}

/// Like [`find`], without the groups.
pub(super) fn matches(pattern: &str, ignores_case: bool, text: &str) -> Truth {
    find(pattern, ignores_case, text).0
}

/// Returns the regular expression for a wildcard such as `*.sql`.
pub(super) fn from_wildcard(wildcard: &str) -> String {
    let escaped = fancy_regex::escape(wildcard);
    let replacements = [(r"\*", ".*"), (r"\?", "."), (r"\[!", "[^"), (r"\[\^", "[^"), (r"\[", "["), (r"\]", "]")];
    let pattern = replacements.iter().fold(escaped.into_owned(), |pattern, (from, to)| pattern.replace(from, to));
    format!("^{pattern}$")
}

/// Compiles a pattern, or returns `None` if it is invalid. The result is cached, because each request parses the file.
pub(super) fn compile(pattern: &str) -> Option<Arc<Regex>> {
    static CACHE: LazyLock<Mutex<HashMap<String, Option<Arc<Regex>>>>> = LazyLock::new(Mutex::default);

    let mut cache = CACHE.lock();
    if let Some(known) = cache.get(pattern) {
        return known.clone();
    }

    if cache.len() >= CACHED_PATTERNS_MAX {
        cache.clear();
    }
    cache.entry(pattern.to_owned()).or_insert_with(|| Regex::new(&from_pcre(pattern)).ok().map(Arc::new)).clone()
}

/// Escapes the characters that are plain in PCRE, but operators in `fancy_regex`: `\<` and `\>`, and in a class `[`,
/// `&&`, `~~`, `--` and the `-` of `[\w-.]`. As in Apache, a dot also matches a line feed, and `\w` only ASCII.
/// Also translates `\0` and `\Q...\E`, which `fancy_regex` lacks.
fn from_pcre(pattern: &str) -> String {
    let mut translated = String::from("(?s)");
    let mut rest = pattern;
    let mut is_in_class = false;

    while let Some(first) = rest.chars().next() {
        let (text, length) = match rest.as_bytes() {
            [b'\\', b'<', ..] => ("<", 2),
            [b'\\', b'>', ..] => (">", 2),
            [b'\\', b'0', ..] if !rest[2..].starts_with(|next: char| next.is_ascii_digit()) => (r"\x00", 2),
            [b'\\', b'Q', ..] => {
                let (quoted, after) = rest[2..].split_once(r"\E").unwrap_or_else(|| (&rest[2..], ""));
                translated.push_str(&fancy_regex::escape(quoted));
                rest = after;
                continue;
            }
            [b'\\', b'w', b'-', ..] if is_in_class => (r"[:word:]\-", 3),
            [b'\\', b'w', ..] => (if is_in_class { "[:word:]" } else { "[[:word:]]" }, 2),
            [b'\\', b'd', b'-', ..] if is_in_class => (r"\d\-", 3),
            [b'\\', b's', b'-', ..] if is_in_class => (r"\s\-", 3),
            [b'\\', escaped, ..] if escaped.is_ascii() => (&rest[..2], 2),

            [b'[', b':', ..] if is_in_class && let Some(end) = rest.find(":]") => (&rest[..end + 2], end + 2),
            [b'[', ..] if is_in_class => (r"\[", 1),
            [b'&', ..] if is_in_class => (r"\x26", 1),
            [b'~', ..] if is_in_class => (r"\x7e", 1),
            [b'-', b'-', ..] if is_in_class => (r"-\-", 2),

            [b'[', b']', ..] => (r"[\]", 2),
            [b'[', b'^', b']', ..] => (r"[^\]", 3),
            _ => (&rest[..first.len_utf8()], first.len_utf8()),
        };

        translated.push_str(text);
        rest = &rest[length..];
        is_in_class = first == '[' || (is_in_class && first != ']');
    }
    translated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_means_what_it_means_in_pcre() {
        for (pattern, matching, other) in [
            (r"(\<|%3C).*script.*(\>|%3E)", "<script>", "a script b"),
            (r"GLOBALS(=|\[|\%[0-9A-Z]{0,2})", "GLOBALS[", "GLOBALS"),
            (r"^[\w-.]+$", "a-b.c", "a/b"),
            (r"^[a-z0-9-_]+$", "a-b_c", "a:b"),
            (r"^[[&&~~]$", "~", "a"),
            (r"^[][]$", "]", "a"),
            (r"^[[:digit:]é]$", "é", "d"),
            (r"\.[^\\/:*?\x22<>|%]+(#|\?|$)", "a.html", "a.b/"),
            (r"^Go\ Zilla\/\{a}$", "Go Zilla/{a}", "Go"),
            (r"^a.b$", "a\nb", "ab"),
            (r"\w{255,}|^\w$", "_", "é"),
            (r"a\0", "a\0", "a0"),
            (r"^\Q.[\E+$", ".[[", "a["),
        ] {
            let results = [matching, other].map(|text| matches(pattern, false, text));
            assert_eq!(results, [Truth::Yes, Truth::No], "{pattern}");
        }
        assert_eq!(["(", "[", "\\", "[[:"].map(|pattern| matches(pattern, false, "a")), [Truth::Maybe; 4]);
    }
}
