//! Finds the directives of nginx that may refuse requests: all that are not known to be harmless.

use std::collections::BTreeMap;

use scrimp_model::name::DomainPattern;

use super::directives;
use super::location::{Matcher, has_harmless_condition, matcher, same_path_redirect};
use super::parse::Directive;
use super::pattern::{beginnings, is_for_dot_files};
use crate::protection::{Extent, Guard, LineId, is_harmless_answer, is_harmless_header, is_same_site};

/// Directives that show that a location without a backend is meant to serve something.
const CONTENT: [&str; 9] =
    ["root", "alias", "try_files", "index", "autoindex", "expires", "add_header", "gzip_static", "stub_status"];

/// The directives in effect in a block that may refuse requests, by name.
#[derive(Debug, Clone, Default)]
pub(super) struct Restrictions<'d>(BTreeMap<&'d str, &'d Directive>);

impl<'d> Restrictions<'d> {
    /// Returns the restrictions of a nested block, in a server with these hosts.
    pub(super) fn enter(&self, block: &'d [Directive], domains: &[DomainPattern]) -> Self {
        let mut inner = self.0.clone();
        for directive in block {
            // A block with such a directive inherits none of its kind.
            match directive.name.as_str() {
                "allow" => inner.remove("deny"),
                name @ ("proxy_set_header" | "grpc_set_header") => inner.remove(name),
                name if directives::is_switched_off(directive) => inner.remove(name),
                _ => None,
            };
        }
        let own = block.iter().rev().filter(|directive| restricts(directive, domains));
        inner.extend(own.map(|directive| (directive.name.as_str(), directive)));
        Self(inner)
    }

    /// Returns the guards of a server within the `http` block that has these restrictions.
    pub(super) fn guards(&self, block: &'d [Directive], domains: &[DomainPattern]) -> Vec<Guard> {
        let mut server = Server { block, domains, restrictions: self.enter(block, domains), guards: Vec::new() };
        let restrictions = server.restrictions.clone();
        if !locations(block).any(|location| matches!(matcher(location), Matcher::Prefix("/"))) {
            server.protect(restrictions.0.values().copied(), "/", Extent::Prefix);
        }
        locations(block).for_each(|location| server.location(location, &restrictions, "/"));
        server.guards
    }
}

/// Collects the guards of one `server`.
struct Server<'a, 'd> {
    block: &'d [Directive],
    domains: &'a [DomainPattern],
    restrictions: Restrictions<'d>,
    guards: Vec<Guard>,
}

impl<'d> Server<'_, 'd> {
    /// Adds the guards of a location and of those in it. `outer_path` is the prefix of the enclosing location.
    fn location(&mut self, location: &'d Directive, outer: &Restrictions<'d>, outer_path: &str) {
        let (block, matcher) = (location.inner(), matcher(location));
        let Some((paths, extent)) = paths(&matcher, outer_path) else { return };
        let mut restrictions = outer.enter(block, self.domains);
        let is_public = is_public(&matcher, block);
        if is_public && !outer.0.contains_key("return") {
            restrictions.0.remove("return");
        }
        if self.is_error_page(&matcher, block) {
            restrictions.0.remove("internal");
        }
        let mut lines: Vec<&Directive> = restrictions.0.values().copied().collect();
        lines.extend(self.fallbacks(block));
        if lines.is_empty() && !is_public {
            lines.extend(hiding_line(location, &matcher));
        }
        paths.iter().for_each(|path| self.protect(lines.iter().copied(), path, extent));
        let path = if let Matcher::Prefix(path) = matcher { path } else { outer_path };
        locations(block).for_each(|inner| self.location(inner, &restrictions, path));
    }

    /// Whether a location only has the file of an `error_page` of this server, such as `/50x.html`.
    fn is_error_page(&self, matcher: &Matcher<'_>, block: &[Directive]) -> bool {
        let Matcher::Exact(path) = matcher else { return false };
        let names_it = |one: &Directive| one.name == "error_page" && one.args.last().is_some_and(|last| last == path);
        self.block.iter().any(names_it) && block.iter().all(|one| ["internal", "root", "alias"].contains(&&*one.name))
    }

    /// Returns the restrictions of the named locations to which `try_files` falls back. These inherit from the server.
    fn fallbacks(&self, mut block: &'d [Directive]) -> Vec<&'d Directive> {
        /// nginx ends a request after 10 internal redirects.
        const REDIRECTS_MAX: usize = 10;
        let mut lines = Vec::new();
        for _ in 0..REDIRECTS_MAX {
            let Some((files, name)) = find(block, "try_files").and_then(|files| Some((files, fallback(files)?))) else {
                break;
            };
            let Some(named) = locations(self.block).find(|location| location.arg(0) == name) else {
                return vec![files];
            };
            block = named.inner();
            lines.extend(self.restrictions.enter(block, self.domains).0.into_values());
        }
        lines
    }

    fn protect(&mut self, lines: impl Iterator<Item = &'d Directive>, path: &str, extent: Extent) {
        let guard = |line: &Directive| Guard {
            position: line.position.clone(),
            setting: line.text(),
            id: LineId::of(line),
            path: path.to_owned(),
            extent,
        };
        self.guards.extend(lines.map(guard));
    }
}

/// Returns the paths of a location, or their beginnings. `outer` is the prefix of the enclosing location.
pub(super) fn paths(matcher: &Matcher<'_>, outer: &str) -> Option<(Vec<String>, Extent)> {
    match *matcher {
        Matcher::Prefix(path) => Some((vec![path.to_owned()], Extent::Prefix)),
        Matcher::Exact(path) => Some((vec![path.to_owned()], Extent::Exact)),
        Matcher::Pattern(pattern) if is_for_dot_files(pattern) => Some((vec![outer.to_owned()], Extent::DotFiles)),
        Matcher::Pattern(pattern) => Some((beginnings(pattern, outer), Extent::Pattern)),
        Matcher::Named => None,
    }
}

fn locations(block: &[Directive]) -> impl Iterator<Item = &Directive> {
    block.iter().filter(|directive| directive.name == "location")
}

fn find<'d>(block: &'d [Directive], name: &str) -> Option<&'d Directive> {
    block.iter().find(|directive| directive.name == name)
}

/// Returns the named location to which a `try_files` falls back.
fn fallback(files: &Directive) -> Option<&str> {
    files.args.last().map(String::as_str).filter(|last| last.starts_with('@'))
}

/// Whether a directive may refuse requests, in a server with these hosts.
pub(super) fn restricts(directive: &Directive, domains: &[DomainPattern]) -> bool {
    match directive.name.as_str() {
        "if" => {
            let is_preflight = condition(directive) == ["$request_method", "=", "OPTIONS"];
            let is_harmless = |one: &Directive| match one.name.as_str() {
                "return" if is_preflight => one.arg(0).starts_with('2'),
                "return" | "rewrite" => has_harmless_condition(directive) && !restricts(one, domains),
                name => !name.ends_with("_pass") && !matches!(name, "if" | "root") && !restricts(one, domains),
            };
            !directive.inner().iter().all(is_harmless)
        }
        "return" | "rewrite" => !same_path_redirect(directive).is_some_and(|(scheme, host)| match host {
            "$host" | "$http_host" => scheme == "https",
            "$server_name" => true,
            host => is_same_site(host, domains),
        }),
        "proxy_set_header" | "grpc_set_header" => {
            let same = format!("$http_{}", directive.arg(0).replace('-', "_"));
            !is_harmless_header(directive.arg(0)) && !directive.arg(1).eq_ignore_ascii_case(&same)
        }
        // A `map` or an `if` can choose another backend for strangers.
        "proxy_pass" | "grpc_pass" => directive.arg(0).contains('$'),
        "try_files" => {
            let refuses = directive.args.last().is_some_and(|last| last == "=401" || last == "=403");
            refuses || (fallback(directive).is_none() && !directive.text().contains("$uri"))
        }
        "proxy_pass_request_headers" | "proxy_pass_request_body" => directive.arg(0) != "on",
        _ => !directives::is_harmless(directive),
    }
}

/// Returns the words of the condition of an `if`, without the parentheses.
pub(super) fn condition(directive: &Directive) -> Vec<&str> {
    directive.args.iter().map(|word| word.trim_matches(['(', ')'])).filter(|word| !word.is_empty()).collect()
}

/// Whether a location is for a path such as `/favicon.ico`, and refuses no request with `return`.
fn is_public(matcher: &Matcher<'_>, block: &[Directive]) -> bool {
    let path = match *matcher {
        Matcher::Prefix(path) | Matcher::Exact(path) => path,
        // Guides for certbot have this form.
        Matcher::Pattern(pattern) => match pattern.trim_start_matches('^').replace('\\', "").trim_end_matches('/') {
            "/.well-known" | "/.well-known/acme-challenge" => "/.well-known",
            _ => return false,
        },
        Matcher::Named => return false,
    };
    let (status, target) = find(block, "return").map_or(("200", ""), |answer| (answer.arg(0), answer.arg(1)));
    let own_host = ["$scheme://$host", "$scheme://$http_host", "https://$host"];
    let target = own_host.iter().find_map(|start| target.strip_prefix(start)).unwrap_or(target);
    is_harmless_answer(path, matches!(matcher, Matcher::Exact(_)), status, target)
}

/// Returns the line by which a location keeps requests from the application, although each of its directives is
/// harmless elsewhere.
fn hiding_line<'d>(location: &'d Directive, matcher: &Matcher<'_>) -> Option<&'d Directive> {
    let block = location.inner();
    if let Some(redirect) = find(block, "return").or_else(|| find(block, "rewrite")) {
        // A redirect to HTTPS keeps only these paths from the clients of this port.
        return Some(redirect).filter(|_| !matches!(matcher, Matcher::Prefix("/")));
    }
    if find(block, "proxy_pass").or_else(|| find(block, "grpc_pass")).is_some() {
        // The backend gets only requests for which there is a file.
        return find(block, "try_files").filter(|files| fallback(files).is_none());
    }
    let is_content = |one: &Directive| CONTENT.contains(&one.name.as_str()) || one.name.ends_with("_pass");
    Some(location).filter(|_| !block.iter().any(is_content))
}
