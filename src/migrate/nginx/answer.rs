//! Translates the locations in which nginx answers by itself: with files, or with a redirect.

use scrimp_model::name::PathPrefix;

use super::location::Matcher;
use super::parse::Directive;
use crate::protection::LineId;
use crate::site::{Move, Upstream};

/// Returns the directory of a location with files, and whether its path is stripped. `root` is the inherited `root`.
/// Returns `None` if the location does more than `files` and `fallback` can.
pub(super) fn files(block: &[Directive], matcher: &Matcher<'_>, root: &str) -> Option<(Upstream, bool)> {
    const SAME_FILE: [&str; 4] = ["$uri", "$uri/", "$uri.html", "$uri/index.html"];
    let find = |name: &str| block.iter().find(|directive| directive.name == name);
    let has_answer = |one: &Directive| ["return", "rewrite", "stub_status", "internal"].contains(&one.name.as_str());
    let (path, alias) = match (matcher, find("alias")) {
        _ if block.iter().any(has_answer) => return None,
        (Matcher::Prefix(path), alias) => (path.trim_end_matches('/'), alias),
        // Nothing is below a file, so an application at its path opens no more.
        (Matcher::Exact(path), None) if path.rsplit('/').next()?.contains('.') => (*path, None),
        (Matcher::Pattern(_), None) => ("", None),
        _ => return None,
    };
    let fallback = match find("try_files").and_then(|files| files.args.split_last()) {
        Some((_, tries)) if !tries.iter().all(|file| SAME_FILE.contains(&file.as_str())) => return None,
        Some((last, _)) if last != "=404" => {
            let below = last.strip_prefix(path).filter(|below| below.starts_with('/'))?;
            Some(if alias.is_some() { below } else { last.as_str() })
        }
        _ => None,
    };
    let upstream = Upstream::files(alias.map_or(root, |alias| alias.arg(0)), fallback)?;
    Some((upstream, alias.is_some() && !path.is_empty()))
}

/// Whether the status of a `return` or `rewrite`, or of the one in an `if`, is 301 or 308.
pub(super) fn is_permanent(directive: &Directive) -> bool {
    let directive = directive.inner().last().unwrap_or(directive);
    ["301", "308"].contains(&directive.arg(0)) || directive.arg(2) == "permanent"
}

/// Returns the redirect of a location that has one, to a fixed address or with the rest of the path.
pub(super) fn redirect(block: &[Directive], matcher: &Matcher<'_>) -> Option<Move> {
    const OWN_HOST: [&str; 4] = ["$scheme://$host", "$scheme://$http_host", "https://$host", "https://$http_host"];
    let (Matcher::Prefix(path) | Matcher::Exact(path)) = *matcher else { return None };
    let (is_exact, base) = (matches!(matcher, Matcher::Exact(_)), path.trim_end_matches('/'));
    let mut steps = block.iter().filter(|one| matches!(&*one.name, "return" | "rewrite" | "if"));
    let line = steps.next().filter(|_| steps.next().is_none())?;
    let to = match (line.name.as_str(), line.arg(0), line.arg(1), line.arg(2)) {
        ("return", "301" | "302" | "307" | "308", to, _) => match to.strip_suffix("$request_uri") {
            Some(host) if is_exact => format!("{host}{path}"),
            Some(host) => format!("{host}{base}/*"),
            None => to.trim_end_matches("$is_args$args").to_owned(),
        },
        ("rewrite", pattern, to, "permanent" | "redirect") if !is_exact => {
            let rest = pattern.strip_prefix('^')?.trim_end_matches('$').strip_prefix(base)?;
            let start = match rest {
                "/(.*)" => to.strip_suffix("/$1")?,
                "(.*)" | "(/.*)" => to.strip_suffix("$1")?,
                _ => return None,
            };
            format!("{start}/*")
        }
        _ => return None,
    };
    let to = OWN_HOST.iter().find_map(|host| to.strip_prefix(host)).unwrap_or(&to);
    let is_whole = is_exact || (path.ends_with('/') && to.ends_with('*'));
    Some(Move {
        position: line.position.clone(),
        setting: line.text(),
        replaced: is_whole.then(|| LineId::of(line)),
        path: path.parse::<PathPrefix>().ok()?,
        to: to.parse().ok()?,
        is_permanent: is_permanent(line),
    })
}
