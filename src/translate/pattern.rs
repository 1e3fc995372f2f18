//! Patterns for paths: regular expressions and Caddy's wildcards, as far as scrimp's rules can follow them.

/// Maximum number of alternatives of one regular expression.
const ALTERNATIVES_MAX: usize = 128;

/// Maximum nesting of the groups of one regular expression.
const GROUP_DEPTH_MAX: usize = 8;

/// Stands for `.*` in an expanded regular expression.
const ANY: char = '\u{1}';

/// Stands for `$` in an expanded regular expression.
const END: char = '\u{2}';

/// Stands for any unsupported syntax in an expanded regular expression.
const UNKNOWN: char = '\u{3}';

/// A set of paths, described by a literal prefix and by what may follow it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Glob {
    pub(super) start: String,
    pub(super) end: End,
}

/// The condition for the part of a path after the prefix of a [`Glob`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum End {
    /// Nothing follows: the prefix is the whole path.
    Here,
    /// Anything may follow.
    Any,
    /// The path ends with a dot and this file extension.
    Extension(String),
    /// Some segment begins with a dot and `name`. With `spares_well_known`, `.well-known` does not count.
    DotName { name: String, spares_well_known: bool },
    /// The rest of the pattern is not understood, so any path with the prefix may or may not match.
    Unknown,
}

/// A list of globs. A path matches if any of them does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pattern {
    pub(super) globs: Vec<Glob>,
    pub(super) ignores_case: bool,
}

impl Pattern {
    /// Returns the pattern for exactly `path`, or, without `is_exact`, for all paths that begin with it.
    pub(super) fn plain(path: &str, is_exact: bool) -> Self {
        let end = if is_exact { End::Here } else { End::Any };
        Self { globs: vec![Glob { start: path.to_owned(), end }], ignores_case: false }
    }

    /// Reads the paths of Caddy's matcher `path`.
    pub(super) fn wildcards<'t>(paths: impl Iterator<Item = &'t str>) -> Self {
        let glob = |path: &str| {
            let (start, rest) = path.split_at(path.find(['*', '?', '[', '\\', '{', '%']).unwrap_or(path.len()));
            let end = match (rest, rest.strip_prefix("*.").filter(|name| start.is_empty() && is_extension(name))) {
                ("", _) => End::Here,
                ("*", _) => End::Any,
                (_, extension) => extension.map_or(End::Unknown, |name| End::Extension(name.to_owned())),
            };
            Glob { start: start.to_owned(), end }
        };

        Self { globs: paths.map(glob).collect(), ignores_case: true }
    }

    /// Reads a regular expression of PCRE or RE2.
    pub(super) fn regex(text: &str, ignores_case: bool) -> Self {
        let (text, ignores_case) = text.strip_prefix("(?i)").map_or((text, ignores_case), |rest| (rest, true));
        if ["/\\.(?!well-known)", "/\\.(?!well-known).*"].contains(&text) {
            let end = End::DotName { name: String::new(), spares_well_known: true };
            return Self { globs: vec![Glob { start: String::new(), end }], ignores_case };
        }

        let mut rest = text;
        let expanded = match alternatives(&mut rest, 0) {
            Some(expanded) if rest.is_empty() => expanded,
            _ => vec![UNKNOWN.to_string()],
        };
        Self { globs: expanded.iter().map(|alternative| Glob::of_expanded(alternative)).collect(), ignores_case }
    }

    /// Whether the pattern matches a path. `None` if that depends on a part of the pattern that is not understood.
    pub(super) fn matches(&self, path: &str) -> Option<bool> {
        let results: Vec<Option<bool>> = self.globs.iter().map(|glob| glob.matches(path, self.ignores_case)).collect();
        if results.contains(&Some(true)) {
            Some(true)
        } else if results.contains(&None) {
            None
        } else {
            Some(false)
        }
    }
}

fn is_extension(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

impl Glob {
    /// Converts one alternative of an expanded regular expression, as [`alternatives`] returns it.
    fn of_expanded(text: &str) -> Self {
        // Without `^`, anything may come before the text. Without `$`, anything may follow it.
        let text = text.strip_prefix('^').map_or_else(|| format!("{ANY}{text}"), str::to_owned);
        let text = text.strip_suffix(END).map_or_else(|| format!("{text}{ANY}"), str::to_owned);

        let (start, rest) = text.split_at(text.find([ANY, END, UNKNOWN, '^']).unwrap_or(text.len()));
        let inner = rest.trim_start_matches(ANY);
        let is_directory = start.is_empty() || start.ends_with('/');
        let extension = inner.strip_prefix('.').filter(|name| is_directory && is_extension(name));
        let dot_name = inner.strip_prefix("/.").filter(|rest| start.is_empty() && rest.ends_with(ANY));

        let end = match (extension, dot_name.map(|name| name.trim_end_matches(ANY))) {
            _ if rest.is_empty() => End::Here,
            _ if inner.is_empty() => End::Any,
            (Some(name), _) => End::Extension(name.to_owned()),
            (_, Some(name)) if name.is_empty() || is_extension(name) => {
                End::DotName { name: name.to_owned(), spares_well_known: false }
            }
            _ => End::Unknown,
        };
        Self { start: start.to_owned(), end }
    }

    fn matches(&self, path: &str, ignores_case: bool) -> Option<bool> {
        let fold = |text: &str| if ignores_case { text.to_ascii_lowercase() } else { text.to_owned() };
        let path = fold(path);

        let Some(rest) = path.strip_prefix(&fold(&self.start)) else { return Some(false) };
        match &self.end {
            End::Here => Some(rest.is_empty()),
            End::Any => Some(true),
            End::Extension(name) => Some(rest.ends_with(&format!(".{}", fold(name)))),
            End::DotName { name, spares_well_known } => Some(rest.split("/.").skip(1).any(|after| {
                after.starts_with(&fold(name)) && !(*spares_well_known && after.starts_with("well-known"))
            })),
            End::Unknown => None,
        }
    }
}

/// Expands a regular expression into its alternatives: `a(b|c)` gives `ab` and `ac`. Reads up to a `)` or the end, and
/// advances `rest` to there. Returns `None` if the expression is malformed or too complex.
fn alternatives(rest: &mut &str, depth: usize) -> Option<Vec<String>> {
    let mut finished = Vec::new();
    // The expansions of the branch since the last `|`.
    let mut current = vec![String::new()];

    while let Some(next) = rest.chars().next().filter(|next| *next != ')') {
        *rest = &rest[next.len_utf8()..];
        if next == '|' {
            finished.append(&mut current);
            current.push(String::new());
            continue;
        }

        let mut atom = atom(next, rest, depth)?;

        if let Some(quantifier) = rest.chars().next().filter(|next| "?*+{".contains(*next)) {
            let length = if quantifier == '{' { rest.find('}')? + 1 } else { 1 };
            *rest = &rest[length..];
            atom = match (next, quantifier) {
                (_, '?') => [atom, vec![String::new()]].concat(),
                ('.', '*') => vec![ANY.to_string()],
                // Treat `.+\.` like `.*\.`: they differ only for a file with an extension but no name.
                ('.', '+') if rest.starts_with("\\.") => vec![ANY.to_string()],
                _ => vec![UNKNOWN.to_string()],
            };
        }

        current = current.iter().flat_map(|head| atom.iter().map(move |tail| format!("{head}{tail}"))).collect();
        if finished.len() + current.len() > ALTERNATIVES_MAX {
            return None;
        }
    }

    finished.append(&mut current);
    Some(finished)
}

/// Expands the atom (character, escape, class or group) that begins with `first`, and advances `rest` past it. Returns
/// `None` if it is malformed or too complex.
fn atom(first: char, rest: &mut &str, depth: usize) -> Option<Vec<String>> {
    let symbol = match first {
        '(' if depth < GROUP_DEPTH_MAX => {
            // A lookaround only narrows the match, so it can count as an unknown part. Give up on other special groups,
            // because a flag such as `(?i)` changes the meaning of all that follows.
            let lookaround = ["?!", "?=", "?<!", "?<="].iter().find_map(|start| rest.strip_prefix(start));
            if let Some(content) = lookaround.or_else(|| rest.strip_prefix("?:")) {
                *rest = content;
            } else if rest.starts_with(['?', '*']) {
                return None;
            }

            let inner = alternatives(rest, depth + 1)?;
            *rest = rest.strip_prefix(')')?;
            return Some(if lookaround.is_some() { vec![UNKNOWN.to_string()] } else { inner });
        }
        '(' => return None,
        '[' => {
            let (class, after) =
                rest.split_once(']').filter(|(class, _)| !class.contains('[') && !class.ends_with('\\'))?;
            if ["", "^"].contains(&class) {
                return None;
            }
            *rest = after;
            UNKNOWN
        }
        '\\' => {
            let escaped = rest.chars().next().filter(|escaped| *escaped != 'Q')?;
            *rest = &rest[escaped.len_utf8()..];
            if escaped.is_ascii_punctuation() && escaped != '^' { escaped } else { UNKNOWN }
        }
        '$' => END,
        '.' | '?' | '*' | '+' | '{' => UNKNOWN,
        other if other.is_control() => UNKNOWN,
        other => other,
    };

    Some(vec![symbol.to_string()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_expression_matches_or_says_that_it_cannot_tell() {
        for (regex, path, expected) in [
            ("^/(a|b\\.txt)(/|$)", "/b.txt", Some(true)),
            ("^/(a|b\\.txt)(/|$)", "/ab", Some(false)),
            ("\\.(jpe?g|png)$", "/a/b.jpg", Some(true)),
            ("^/a/.+\\.css$", "/b/c.css", Some(false)),
            ("/\\.ht", "/a/.htaccess", Some(true)),
            ("/\\.(?!well-known).*", "/.well-known/a", Some(false)),
            ("^/a/[0-9]+$", "/a/b", None),
            ("^/a/[0-9]+$", "/b", Some(false)),
            ("^/admin?$", "/admi", Some(true)),
            ("^/a/|/secret", "/b", None),
            ("^/a(?i)b|c", "/z", None),
            ("^/ab*", "/a", None),
            ("^/(?!static)", "/a", None),
        ] {
            assert_eq!(Pattern::regex(regex, false).matches(path), expected, "{regex} {path}");
        }
    }
}
