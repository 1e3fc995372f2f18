//! Translates the matchers of a Caddy route.

use scrimp_model::name::{DomainPattern, PathPrefix};

use crate::json::Json;

/// A path that a route matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PathRule {
    pub(super) prefix: PathPrefix,
    /// Whether it has no `*` at its end.
    pub(super) is_exact: bool,
}

impl PathRule {
    /// Returns the rule for all paths.
    pub(super) fn root() -> Self {
        Self { prefix: PathPrefix::root(), is_exact: false }
    }
}

/// The matchers of a route, translated.
#[derive(Default)]
pub(super) struct Matched<'j> {
    /// The paths. They include all requests that the route matches, so the list is never empty.
    pub(super) paths: Vec<PathRule>,
    /// Whether the route may match only some requests for these paths.
    pub(super) is_partial: bool,
    /// Whether it has a host or path that scrimp cannot name.
    pub(super) is_vague: bool,
    /// A matcher that may tell clients apart, such as `remote_ip`.
    pub(super) condition: Option<&'j Json>,
    /// A path rule that ends with `*` within a segment.
    pub(super) inexact: Option<&'j Json>,
}

/// Returns the paths below `outer` that a route matches. `hosts` are the `host` matchers of the site. Returns `None` if
/// the route matches only other hosts. After a rewrite, its paths are not those of the client.
pub(super) fn matched<'j>(
    route: &'j Json,
    hosts: &[&Json],
    outer: &PathRule,
    is_rewritten: bool,
) -> Option<Matched<'j>> {
    let all = route.get("match").map(Json::elements).unwrap_or_default();
    let mut matched = Matched::default();
    if all.is_empty() {
        matched.paths.push(outer.clone());
    }
    for matcher in all {
        match matcher.get("host").filter(|names| !hosts.contains(names)) {
            Some(names) if names.texts().any(|name| may_match(name, hosts.is_empty())) => matched.is_vague = true,
            Some(_) => continue,
            None => {}
        }
        matched.is_partial |= matcher.entries().iter().any(|(key, _)| !matches!(key.as_str(), "host" | "path"));
        matched.condition = matched.condition.or_else(|| condition(matcher));
        match matcher.get("path") {
            Some(_) if is_rewritten => {
                matched.is_vague = true;
                matched.paths.push(outer.clone());
            }
            Some(paths) => paths.elements().iter().for_each(|path| matched.add(path, outer)),
            None => matched.paths.push(outer.clone()),
        }
    }
    matched.is_partial |= matched.is_vague;
    matched.paths.sort_unstable();
    matched.paths.dedup();
    Some(matched).filter(|matched| !matched.paths.is_empty())
}

impl<'j> Matched<'j> {
    fn add(&mut self, path: &'j Json, outer: &PathRule) {
        let text = path.text();
        let (prefix, is_exact) = text.strip_suffix('*').map_or((text, true), |prefix| (prefix, false));
        let rule = match prefix.parse::<PathPrefix>() {
            Ok(prefix) if !outer.is_exact && outer.prefix.covers(prefix.as_str()) => {
                if !is_exact && !text.ends_with("/*") {
                    self.inexact = Some(path);
                }
                PathRule { prefix, is_exact }
            }
            Ok(prefix) if prefix == outer.prefix || (!is_exact && prefix.covers(outer.prefix.as_str())) => {
                outer.clone()
            }
            // A path rule that scrimp does not know could be for any path.
            _ => {
                self.is_vague = true;
                outer.clone()
            }
        };
        self.paths.push(rule);
    }
}

/// Whether a name that scrimp does not know may stand for a host of a site. A pattern such as `admin.*.com` can be any.
fn may_match(name: &str, is_for_any_host: bool) -> bool {
    name.parse::<DomainPattern>().is_err() && (is_for_any_host || name.contains(['*', '{']))
}

/// Returns the first matcher of a set that tests more than the URL, the files on the disk and a request for WebSocket.
fn condition(set: &Json) -> Option<&Json> {
    let is_upgrade = |name: &str| ["connection", "upgrade"].iter().any(|known| known.eq_ignore_ascii_case(name));
    set.entries().iter().find_map(|(name, matcher)| match name.as_str() {
        "host" | "path" | "path_regexp" | "file" => None,
        "header" if matcher.entries().iter().all(|(name, _)| is_upgrade(name)) => None,
        "not" => matcher.elements().iter().find_map(condition),
        _ => Some(matcher),
    })
}
