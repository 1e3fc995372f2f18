//! Translates `location` blocks.

use scrimp_model::app::Protocol;
use scrimp_model::name::{DomainPattern, PathPrefix};

use super::parse::Directive;
use super::scope::Scope;
use super::upstream::{Upstreams, upstream};
use super::{directives, guards};
use crate::notes::SourceLine;
use crate::plan::{Plan, Route, Setting, Site};
use crate::protection::Guard;

/// Directives of a `location` that this file translates, so that `Scope` skips them.
const OWN: [&str; 9] = ["location", "proxy_pass", "grpc_pass", "try_files", "return", "rewrite", "if", "set", "root"];

/// The locations of one server.
pub(super) struct Locations<'a, 'd> {
    pub(super) upstreams: &'a Upstreams<'d>,
    /// The locations with a name (`@app`), for `try_files`.
    pub(super) named: Vec<&'d Directive>,
    /// Paths without a slash at the end. nginx also uses them for longer names: `/api` for `/apix`.
    pub(super) open_ends: Vec<(SourceLine, String, PathPrefix)>,
    pub(super) plan: &'a mut Plan,
}

/// The kind and pattern of a `location`.
pub(super) enum Matcher<'d> {
    Prefix(&'d str),
    Exact(&'d str),
    Pattern(&'d str),
    Named,
}

/// A location's `proxy_pass` or `grpc_pass`, and the block that contains it.
struct Target<'d> {
    pass: &'d Directive,
    block: &'d [Directive],
}

pub(super) fn matcher(location: &Directive) -> Matcher<'_> {
    match (location.arg(0), location.arg(1)) {
        ("=", path) => Matcher::Exact(path),
        ("~" | "~*", pattern) => Matcher::Pattern(pattern),
        ("^~", path) => Matcher::Prefix(path),
        (name, _) if name.starts_with('@') => Matcher::Named,
        // nginx needs no space after these modifiers.
        (path, _) if path.starts_with('=') => Matcher::Exact(&path[1..]),
        (pattern, _) if pattern.starts_with('~') => Matcher::Pattern(pattern.trim_start_matches(['~', '*'])),
        (path, _) => Matcher::Prefix(path.strip_prefix("^~").unwrap_or(path)),
    }
}

impl<'d> Locations<'_, 'd> {
    /// Adds the route of a location, and those of the locations in it.
    pub(super) fn add(&mut self, location: &'d Directive, outer: &Scope, site: &mut Site) {
        let block = location.inner();
        let inner: Vec<&Directive> = block.iter().filter(|directive| directive.name == "location").collect();
        let matcher = matcher(location);
        if let Matcher::Named = matcher {
            return;
        }
        match self.target(block) {
            Some(target) => {
                let mut scope = self.enter(block, outer, site);
                if !std::ptr::eq(target.block, block) {
                    // `try_files` falls back to a named location, whose directives count too.
                    scope = self.enter(target.block, &scope, site);
                    for files in block.iter().filter(|directive| directive.name == "try_files") {
                        let message = "scrimp serves no files: the application gets the requests for these too, so let it \
                                       serve them";
                        self.plan.notes.list(&files.place, &files.text(), message);
                    }
                }
                let routes = site.routes.len();
                self.route(location, &matcher, &target, &scope, site);
                if site.routes.len() == routes {
                    leave_out(location, &matcher, site);
                }
                inner.into_iter().for_each(|inner| self.add(inner, &scope, site));
            }
            None => {
                self.without_backend(location, &matcher, site);
                if self.has_other_backend(block) {
                    leave_out(location, &matcher, site);
                }
                if !inner.is_empty() {
                    let scope = self.enter(block, outer, site);
                    inner.into_iter().for_each(|inner| self.add(inner, &scope, site));
                }
            }
        }
    }

    /// Returns the scope of a location's block.
    fn enter(&mut self, block: &[Directive], outer: &Scope, site: &Site) -> Scope {
        let scope = outer.enter(block, self.plan, |name| OWN.contains(&name));
        for condition in block.iter().filter(|directive| directive.name == "if") {
            match https_redirect(condition, &site.domains) {
                Some(hosts) => self.plan.add_redirect(&condition.place, &condition.text(), site, hosts),
                None => directives::known(condition, self.plan),
            }
        }
        scope
    }

    /// Returns the `proxy_pass` of a block, or that of the named location to which `try_files` falls back.
    fn target(&self, block: &'d [Directive]) -> Option<Target<'d>> {
        let pass = |block: &'d [Directive]| {
            let pass = block.iter().find(|one| matches!(&*one.name, "proxy_pass" | "grpc_pass"))?;
            Some(Target { pass, block })
        };
        let by_name = || {
            let name = block.iter().find(|directive| directive.name == "try_files")?.args.last()?;
            self.named.iter().find(|location| location.arg(0) == name).and_then(|location| pass(location.inner()))
        };
        pass(block).or_else(by_name)
    }

    fn route(
        &mut self,
        location: &Directive,
        matcher: &Matcher<'_>,
        target: &Target<'_>,
        scope: &Scope,
        site: &mut Site,
    ) {
        let (place, text, pass) = (&location.place, location.text(), target.pass);
        let path = match matcher {
            Matcher::Exact(path) if *path != "/" => *path,
            Matcher::Prefix(path) => *path,
            _ => {
                let message =
                    "scrimp chooses applications by host and by the beginning of the path, so this is left out";
                return self.plan.notes.list(place, &text, message);
            }
        };
        let Ok(prefix) = path.parse::<PathPrefix>() else {
            let message = "scrimp has no such path rules, so this is left out: use plain letters, digits, - . _ and ~";
            return self.plan.notes.list(place, &text, message);
        };
        let changes_path = |directive: &&Directive| directive.name == "rewrite";
        let mut directives = location.inner().iter().chain(target.block);
        let Some((protocol, host, uri)) = split(pass, self.plan) else { return };
        let rewrite = directives.find(changes_path).or_else(|| (!uri.is_empty() && uri != path).then_some(pass));
        if let Some(rewrite) = rewrite {
            let message = "scrimp does not change paths, so this location is left out: let the application serve the path \
                           that clients see, and add an [[app]] with `path`";
            return self.plan.notes.list(&rewrite.place, &rewrite.text(), message);
        }
        let Some(upstream) = upstream(self.upstreams, pass, host, protocol, self.plan) else { return };
        if !scope.passes_host() {
            let message = "nginx sent the upstream's name as Host, and scrimp sends the client's: let the application \
                           accept that";
            self.plan.notes.list(&pass.place, &pass.text(), message);
        }
        if protocol.is_tls() {
            let verify = Setting::Text(if scope.verifies { "on" } else { "off" }.to_owned());
            self.plan.set(&pass.place, &pass.text(), "lb.backend-tls", "verify", verify);
        }
        if !path.ends_with('/') && matches!(matcher, Matcher::Prefix(_)) {
            self.open_ends.push((place.clone(), text.clone(), prefix.clone()));
        }
        let (place, compress, is_exact) = (place.clone(), scope.compress, matches!(matcher, Matcher::Exact(_)));
        let streams_requests = scope.streams_requests;
        site.routes.push(Route { place, setting: text, path: prefix, is_exact, upstream, compress, streams_requests });
    }

    /// Whether a block without a [`Target`] may still lead to a backend: by a directive such as `fastcgi_pass`, or through
    /// a named location.
    fn has_other_backend(&self, block: &[Directive]) -> bool {
        let is_pass = |one: &Directive| one.name.ends_with("_pass");
        let is_jump = |one: &Directive| one.args.last().is_some_and(|last| last.starts_with('@'));
        let is_used =
            |named: &&&Directive| block.iter().any(|one| is_jump(one) && one.args.last() == named.args.first());
        let mut next = self.named.iter().filter(is_used).flat_map(|named| named.inner());
        block.iter().any(is_pass) || next.any(|one| is_pass(one) || is_jump(one))
    }

    /// Translates a location without `proxy_pass` or `grpc_pass`: it answers itself, serves files or denies access.
    fn without_backend(&mut self, location: &Directive, matcher: &Matcher<'_>, site: &Site) {
        let (place, text, block) = (&location.place, location.text(), location.inner());
        let is_whole = matches!(matcher, Matcher::Prefix("/"));
        let answers = block.iter().filter(|one| one.name != "if");
        let mut redirects = answers.filter_map(|one| Some((one, https_redirect(one, &site.domains)?)));
        if let Some((redirect, hosts)) = redirects.find(|(_, hosts)| is_whole || *hosts == site.domains) {
            return self.plan.add_redirect(&redirect.place, &redirect.text(), site, hosts);
        }
        let has_answer = block.iter().any(|one| ["root", "alias", "try_files", "stub_status"].contains(&&*one.name));
        let is_error = |one: &Directive| one.name == "deny" || (one.name == "return" && one.arg(0).starts_with('4'));
        let message = if text.contains("well-known/acme-challenge") {
            "certbot cannot answer here any more: before the certificate expires, remove [[lb.certificate]] and [lb.https]"
        } else if block.iter().any(|one| one.name.ends_with("_pass")) {
            "scrimp passes on only HTTP: let nginx or the application itself speak that on its machine, and add this \
             machine to `backends`"
        } else if !has_answer
            && (block.iter().any(is_error) || (!block.is_empty() && block.iter().all(|one| one.name == "location")))
        {
            return;
        } else {
            "scrimp serves no files and gives no answers of its own: these requests go to the application that has the path \
             above, or get 404"
        };
        self.plan.notes.list(place, &text, message);
    }
}

/// Records a location with a backend that became no route. It is protection: the backend may check a login.
fn leave_out(location: &Directive, matcher: &Matcher<'_>, site: &mut Site) {
    let Some((paths, extent)) = guards::paths(matcher, "/") else { return };
    let guard = |path| Guard { place: location.place.clone(), setting: location.text(), path, extent };
    site.guards.extend(paths.into_iter().map(guard));
}

/// Splits the argument of `proxy_pass` into protocol, host and path.
fn split<'d>(pass: &'d Directive, plan: &mut Plan) -> Option<(Protocol, &'d str, &'d str)> {
    let url = pass.arg(0);
    let (scheme, rest) = url.split_once("://").unwrap_or(("grpc", url));
    let protocol = match (pass.name.as_str(), scheme) {
        ("grpc_pass", "grpc") => Protocol::H2c,
        ("proxy_pass", "http") => Protocol::Http,
        ("proxy_pass", "https") => Protocol::Https,
        _ => {
            let message = "scrimp speaks http and https to applications, and gRPC without TLS: add an [[app]] yourself";
            plan.notes.list(&pass.place, &pass.text(), message);
            return None;
        }
    };
    if rest.starts_with("unix:") {
        return Some((protocol, rest, ""));
    }
    let end = rest.find('/').unwrap_or(rest.len());
    Some((protocol, &rest[..end], &rest[end..]))
}

/// Returns the hosts to which a directive redirects the clients of `domains`, if it redirects all of them to the same
/// path over HTTPS. An empty list means any host.
pub(super) fn https_redirect(directive: &Directive, domains: &[DomainPattern]) -> Option<Vec<DomainPattern>> {
    if directive.name == "if" {
        let all = directive.inner().iter().map(|one| https_redirect(one, domains));
        // A condition on the host is not for all clients.
        let is_for_all = |hosts: &Vec<DomainPattern>| hosts == domains || !directive.text().contains("host");
        return all.collect::<Option<Vec<_>>>()?.pop().filter(is_for_all).filter(|_| has_harmless_condition(directive));
    }
    match same_path_redirect(directive)? {
        ("https", "$host" | "$http_host") => Some(domains.to_vec()),
        ("https", "$server_name") => Some(domains.iter().take(1).cloned().collect()),
        ("https", host) => Some(vec![host.parse().ok()?]),
        _ => None,
    }
}

/// Whether an `if` tests only the scheme or the host of the request, and nothing about its client or path.
pub(super) fn has_harmless_condition(directive: &Directive) -> bool {
    const VARIABLES: [&str; 7] =
        ["$scheme", "$https", "$ssl_protocol", "$server_port", "$http_x_forwarded_proto", "$host", "$http_host"];
    guards::condition(directive).first().is_some_and(|variable| VARIABLES.contains(variable))
}

/// Returns the scheme and the host, as written, to which a `return` or `rewrite` redirects all requests with their path.
pub(super) fn same_path_redirect(directive: &Directive) -> Option<(&str, &str)> {
    const ALL_PATHS: [&str; 7] = ["^", ".*", "^.*$", "^(.*)", "^(.*)$", "^/(.*)", "^/(.*)$"];
    const SAME_PATH: [&str; 6] = ["$request_uri", "$request_uri?", "$1", "/$1", "$uri", "$uri$is_args$args"];
    let target = match (directive.name.as_str(), directive.args.as_slice()) {
        ("return", [target]) => target,
        ("return", [status, target]) if status.starts_with('3') => target,
        ("rewrite", [pattern, target, ..]) if ALL_PATHS.contains(&pattern.as_str()) => target,
        _ => return None,
    };
    let (scheme, target) = target.split_once("://")?;
    let path = SAME_PATH.iter().filter(|path| target.ends_with(**path)).max_by_key(|path| path.len())?;
    Some((scheme, target.strip_suffix(path)?))
}
