//! Reads the regular expressions of locations, as far as they are plain text.

/// Returns the beginnings of the paths that a regular expression matches: `/a` and `/b` for `^/(a|b)$`. If the pattern
/// does not tell, that is `outer`.
pub(super) fn beginnings(pattern: &str, outer: &str) -> Vec<String> {
    let (starts, after) = split(pattern);
    // Another alternative may begin with anything.
    let known = |start: String| if start.len() > 1 && !after.contains('|') { start } else { outer.to_owned() };
    starts.into_iter().map(known).collect()
}

/// Returns the prefixes of a pattern that matches all paths with one of them, and no others: `^/(a|b)/`.
pub(super) fn prefixes(pattern: &str) -> Option<Vec<String>> {
    let (starts, after) = split(pattern);
    let is_whole = pattern.starts_with('^') && ["", ".*", ".*$", "(.*)", "(.*)$"].contains(&after);
    (is_whole && starts.iter().all(|start| start.len() > 1)).then_some(starts)
}

/// Whether a pattern matches only names that begin with a dot, and not `.well-known`: `/\.ht`.
pub(super) fn is_for_dot_files(pattern: &str) -> bool {
    let rest = pattern.strip_prefix("/\\.").filter(|rest| !rest.contains('|'));
    rest.is_some_and(|rest| {
        let is_name = rest.bytes().all(|byte| byte.is_ascii_lowercase()) && !rest.starts_with('w');
        is_name || rest.starts_with("(?!well-known")
    })
}

/// Splits a pattern into the texts with which a path must begin, and the rest.
fn split(pattern: &str) -> (Vec<String>, &str) {
    let (path, rest) = plain(pattern.strip_prefix('^').unwrap_or_default());
    let group = rest.strip_prefix('(').and_then(|rest| rest.strip_prefix("?:").unwrap_or(rest).split_once(')'));
    match group.filter(|(words, after)| words.split('|').all(|word| plain(word).1.is_empty()) && !is_optional(after)) {
        Some((words, after)) => {
            let (end, after) = plain(after);
            (words.split('|').map(|word| format!("{path}{word}{end}")).collect(), after)
        }
        None => (vec![path.to_owned()], rest),
    }
}

/// Splits off the characters at the beginning that stand for themselves, and are not optional.
fn plain(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !"/-_".contains(c)).unwrap_or(text.len());
    text.split_at(if is_optional(&text[end..]) { end.saturating_sub(1) } else { end })
}

/// Whether the rest of a pattern makes the part before it optional.
fn is_optional(rest: &str) -> bool {
    rest.starts_with(['?', '*', '{'])
}
