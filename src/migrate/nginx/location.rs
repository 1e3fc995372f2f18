//! Translates `location` blocks.

use scrimp_model::app::Protocol;
use scrimp_model::name::{DomainPattern, PathPrefix};

use super::parse::Directive;
use super::scope::Scope;
use super::simplify::FILES_FIRST;
use super::upstream::{Upstreams, upstream};
use super::{answer, directives, guards, pattern};
use crate::notes::SourceLine;
use crate::plan::{Plan, Setting};
use crate::protection::{Guard, LineId};
use crate::site::{Route, Site, Upstream, same_values};

/// Directives of a `location` that this file translates, so that `Scope` skips them.
const OWN: [&str; 6] = ["location", "try_files", "return", "rewrite", "if", "set"];

const NO_PATTERNS: &str = "scrimp chooses applications by host and by the beginning of the path, so this is left out";
const NO_FILES: &str = "`files` serves one directory at a plain path, and scrimp gives no answers of its own, so this is \
                        left out: its requests go to the application of a shorter path, unless a note says otherwise";

/// The locations of one server.
pub(super) struct Locations<'a, 'd> {
    upstreams: &'a Upstreams<'d>,
    /// The locations with a name (`@app`), for `try_files`.
    named: Vec<&'d Directive>,
    server: &'a Scope<'a>,
    open_ends: Vec<OpenEnd>,
    /// The paths of the locations with `^~`, which win over regular expressions.
    finals: Vec<&'d str>,
    /// The locations with a regular expression, each with the prefix of the location around it and its route.
    patterns: Vec<(&'d Directive, &'d str, Route)>,
    plan: &'a mut Plan,
}

/// A location whose path has no slash at the end. nginx also uses it for longer names: `/api` for `/apix`.
type OpenEnd = (SourceLine, String, PathPrefix);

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

impl<'a, 'd> Locations<'a, 'd> {
    pub(super) fn new(
        upstreams: &'a Upstreams<'d>,
        named: Vec<&'d Directive>,
        server: &'a Scope<'a>,
        plan: &'a mut Plan,
    ) -> Self {
        Self { upstreams, named, server, open_ends: Vec::new(), finals: Vec::new(), patterns: Vec::new(), plan }
    }

    /// Adds the route of a location, and those of the locations in it. `around` is the prefix of the enclosing location.
    pub(super) fn add(&mut self, location: &'d Directive, outer: &Scope<'a>, around: &'d str, site: &mut Site) {
        let (block, matcher) = (location.inner(), matcher(location));
        match matcher {
            Matcher::Named => return,
            Matcher::Prefix(path) if location.arg(0).starts_with("^~") => self.finals.push(path),
            _ => {}
        }
        let scope = self.enter(block, outer, site);
        let target = self.target(block);
        let has_backend = target.is_some() || self.has_other_backend(block);
        let route = match &target {
            Some(target) => self.proxied(location, &matcher, target, &scope, site),
            None => self.without_backend(location, &matcher, &scope, site),
        };
        let is_added = route.is_some_and(|route| self.add_location(location, &matcher, around, route, site));
        if has_backend && !is_added {
            self.leave_out(location, around, site);
        }
        let around = if let Matcher::Prefix(path) = matcher { path } else { around };
        for inner in block.iter().filter(|directive| directive.name == "location") {
            self.add(inner, &scope, around, site);
        }
    }

    /// Adds the routes of the regular expressions, which depend on all others. Returns the paths without a last slash.
    pub(super) fn finish(mut self, site: &mut Site) -> Vec<OpenEnd> {
        for (location, around, route) in std::mem::take(&mut self.patterns) {
            if !self.add_pattern(location, around, &route, site) {
                if route.serves_files() {
                    self.plan.notes.list(&route.position, &route.setting, NO_FILES);
                } else {
                    self.plan.notes.list(&route.position, &route.setting, NO_PATTERNS);
                    self.leave_out(location, around, site);
                }
            }
        }
        self.open_ends
    }

    /// Gives a route the path of its location, and adds it. Returns whether scrimp has such a path.
    fn add_location(
        &mut self,
        location: &'d Directive,
        matcher: &Matcher<'_>,
        around: &'d str,
        route: Route,
        site: &mut Site,
    ) -> bool {
        let (Matcher::Prefix(path) | Matcher::Exact(path)) = matcher else {
            self.patterns.push((location, around, route));
            return true;
        };
        let Ok(path) = path.parse::<PathPrefix>() else {
            let message = "scrimp has no such path rules, so this is left out: use plain letters, digits, - . _ and ~";
            self.plan.notes.list(&route.position, &route.setting, message);
            return false;
        };
        self.push(Route { path, is_exact: matches!(matcher, Matcher::Exact(_)), ..route }, site);
        true
    }

    fn push(&mut self, route: Route, site: &mut Site) {
        if !route.path.as_str().ends_with('/') && !route.is_exact && !route.serves_files() {
            self.open_ends.push((route.position.clone(), route.setting.clone(), route.path.clone()));
        }
        site.routes.push(route);
    }

    /// Adds the routes of a regular expression that only lists prefixes. One whose requests reach the same backends
    /// anyway needs none. Returns whether it is one of these.
    fn add_pattern(&mut self, location: &Directive, around: &str, route: &Route, site: &mut Site) -> bool {
        let Matcher::Pattern(text) = matcher(location) else { return false };
        // In nginx, a pattern wins over longer prefixes, and loses to `^~` and to earlier patterns.
        let is_rival = |start: &str, other: &Route| {
            let (path, is_other) = (other.path.as_str(), !other.has_target_of(route));
            let is_below = path.to_ascii_lowercase().starts_with(&start.to_ascii_lowercase());
            is_other && is_below && !other.is_exact && !self.finals.contains(&path)
        };
        let is_free = |start: &String| !site.routes.iter().any(|other| is_rival(start, other));
        let is_reached = |start: &String| {
            let is_earlier =
                |other: &Route| other.setting.starts_with("location ~") && start.starts_with(other.path.as_str());
            start.starts_with(around)
                && !self.finals.iter().any(|path| start.starts_with(path))
                && !site.routes.iter().any(is_earlier)
        };
        // Routes have one case, so other spellings would reach another application.
        let has_one_case = !location.arg(0).starts_with("~*") || route.serves_files();
        let prefixes =
            pattern::prefixes(text).filter(|all| has_one_case && all.iter().all(|one| is_free(one) && is_reached(one)));
        let paths: Option<Vec<PathPrefix>> = prefixes.and_then(|all| all.iter().map(|one| one.parse().ok()).collect());
        if let Some(paths) = paths {
            paths.into_iter().for_each(|path| self.push(Route { path, ..route.clone() }, site));
            return true;
        }
        let twin = |start: &String| {
            let above = site.routes.iter().filter(|other| !other.is_exact && start.starts_with(other.path.as_str()));
            above
                .max_by_key(|other| other.path.as_str().len())
                .filter(|other| other.has_target_of(route) && is_free(start))
        };
        let Some(twins) = pattern::beginnings(text, around).iter().map(twin).collect::<Option<Vec<&Route>>>() else {
            return false;
        };
        for twin in twins.iter().filter(|twin| twin.keys != route.keys) {
            self.plan.notes.list(&route.position, &route.setting, same_values(&twin.setting));
        }
        true
    }

    /// Records a location with a backend that became no route. It is protection: the backend may check a login.
    fn leave_out(&mut self, location: &Directive, around: &str, site: &mut Site) {
        let Some((paths, extent)) = guards::paths(&matcher(location), around) else { return };
        let (position, id) = (&location.position, LineId::LEFT_OUT);
        site.guards.extend(paths.into_iter().map(|path| Guard {
            position: position.clone(),
            setting: location.text(),
            id,
            path,
            extent,
        }));
        self.plan.has_lost_backends = true;
    }

    /// Returns the scope of a location's block.
    fn enter(&mut self, block: &[Directive], outer: &Scope<'a>, site: &Site) -> Scope<'a> {
        let scope = outer.enter(block, self.plan, |name| OWN.contains(&name) || name.ends_with("_pass"));
        for condition in block.iter().filter(|directive| directive.name == "if") {
            match https_redirect(condition, &site.domains) {
                Some(hosts) => self.plan.add_redirect(
                    &condition.position,
                    &condition.text(),
                    site,
                    hosts,
                    answer::is_permanent(condition),
                ),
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

    /// Returns the route of a location with a backend, without its path. Returns `None`, and adds a note, if it has none.
    fn proxied(
        &mut self,
        location: &Directive,
        matcher: &Matcher<'_>,
        target: &Target<'_>,
        own: &Scope<'a>,
        site: &Site,
    ) -> Option<Route> {
        let (pass, mut scope) = (target.pass, own.clone());
        if !std::ptr::eq(target.block, location.inner()) {
            // `try_files` falls back to a named location, which inherits from the server.
            scope = self.enter(target.block, self.server, site);
            scope.values.follow(&own.values);
            for files in location.inner().iter().filter(|one| one.name == "try_files" && one.text().contains('$')) {
                self.plan.notes.list(&files.position, &files.text(), FILES_FIRST);
            }
        }
        let (protocol, host, uri) = split(pass, self.plan)?;
        let path = if let Matcher::Prefix(path) | Matcher::Exact(path) = *matcher { path } else { "" };
        let is_stripped = uri == "/" && matches!(matcher, Matcher::Prefix(path) if *path != "/");
        let rewrite = location.inner().iter().chain(target.block).find(|directive| directive.name == "rewrite");
        if let Some(rewrite) = rewrite.or_else(|| (!uri.is_empty() && uri != path && !is_stripped).then_some(pass)) {
            let message = "scrimp only strips the path of an application, so this location is left out: let the application \
                           serve the path that clients see, and add an [[app]] with `path`";
            self.plan.notes.list(&rewrite.position, &rewrite.text(), message);
            return None;
        }
        let upstream = upstream(self.upstreams, pass, host, protocol, self.plan)?;
        if !scope.passes_host() {
            let message = "nginx sent the upstream's name as Host, and scrimp sends the client's: let the application \
                           accept that";
            self.plan.notes.list(&pass.position, &pass.text(), message);
        }
        if protocol.is_tls() {
            let verify = Setting::Text(if scope.verifies { "on" } else { "off" }.to_owned());
            self.plan.set(&pass.position, &pass.text(), "lb.backend-tls", "verify", verify);
        }
        if !scope.streams_requests {
            scope.values.check_buffering(self.plan);
        }
        Some(self.route(location, upstream, is_stripped.then_some(path), &scope))
    }

    /// Returns a route with the values of a scope. `stripped` is the prefix that the upstream does not get.
    fn route(&mut self, location: &Directive, upstream: Upstream, stripped: Option<&str>, scope: &Scope<'_>) -> Route {
        let (mut keys, enforced) = scope.values.keys(scope.definitions, self.plan);
        keys.fit_headers(&location.position, &mut self.plan.notes);
        Route {
            stripped: stripped.and_then(|path| path.parse().ok()),
            compress: scope.compress,
            streams_requests: scope.streams_requests,
            keys,
            enforced,
            ..Route::new(location.position.clone(), location.text(), upstream)
        }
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

    /// Translates a location without `proxy_pass` or `grpc_pass`. Returns its route, without a path, if it serves files.
    fn without_backend(
        &mut self,
        location: &Directive,
        matcher: &Matcher<'_>,
        scope: &Scope<'a>,
        site: &mut Site,
    ) -> Option<Route> {
        let (position, text, block) = (&location.position, location.text(), location.inner());
        let is_whole = matches!(matcher, Matcher::Prefix("/"));
        let answers = block.iter().filter(|one| one.name != "if");
        let mut redirects = answers.filter_map(|one| Some((one, https_redirect(one, &site.domains)?)));
        if let Some((redirect, hosts)) = redirects.find(|(_, hosts)| is_whole || *hosts == site.domains) {
            self.plan.add_redirect(&redirect.position, &redirect.text(), site, hosts, answer::is_permanent(redirect));
            return None;
        }
        if answer::redirect(block, matcher).is_some_and(|one| site.add_move(one)) {
            return None;
        }
        let has_answer = block.iter().any(|one| ["root", "alias", "try_files", "stub_status"].contains(&&*one.name));
        let is_error = |one: &Directive| one.name == "deny" || (one.name == "return" && one.arg(0).starts_with('4'));
        let is_for_certbot = text.contains("well-known") && (text.contains("acme-challenge") || !has_answer);
        let message = if is_for_certbot && !block.iter().any(|one| one.name == "return") {
            "certbot cannot answer here any more: before the certificate expires, remove [[lb.certificate]] and [lb.https]"
        } else if self.has_other_backend(block) {
            "scrimp passes on only HTTP: let nginx or the application itself speak that on its machine, and add this \
             machine to `backends`"
        } else if !has_answer
            && (block.iter().any(is_error) || (!block.is_empty() && block.iter().all(|one| one.name == "location")))
        {
            return None;
        } else if let Some((upstream, is_stripped)) = answer::files(block, matcher, &scope.root) {
            let mut scope = scope.clone();
            (scope.values, scope.streams_requests) = (scope.values.for_files(), false);
            let path = if let Matcher::Prefix(path) = *matcher { Some(path) } else { None };
            return Some(self.route(location, upstream, path.filter(|_| is_stripped), &scope));
        } else {
            NO_FILES
        };
        self.plan.notes.list(position, &text, message);
        None
    }
}

/// Splits the argument of `proxy_pass` into protocol, host and path.
fn split<'d>(pass: &'d Directive, plan: &mut Plan) -> Option<(Protocol, &'d str, &'d str)> {
    let url = pass.arg(0);
    let (scheme, rest) = url.split_once("://").unwrap_or(("grpc", url));
    let protocol = match (pass.name.as_str(), scheme) {
        ("grpc_pass", "grpc") => Protocol::H2c,
        ("grpc_pass", "grpcs") => Protocol::H2,
        ("proxy_pass", "http") => Protocol::Http,
        ("proxy_pass", "https") => Protocol::Https,
        _ => {
            let message = "scrimp speaks http, https and gRPC to applications: add an [[app]] yourself";
            plan.notes.list(&pass.position, &pass.text(), message);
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
