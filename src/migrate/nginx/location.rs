//! Works out what the locations of one server do with a request, as `ngx_http_core_find_location` chooses among them.

use std::path::Path;
use std::rc::Rc;

use scrimp_model::app::Protocol;

use super::parse::Directive;
use super::scope::Scope;
use super::simplify::FILES_FIRST;
use super::steps::{self, Visit};
use super::upstream::{Upstreams, upstream};
use crate::handling::{Action, Handling, Target};
use crate::keys::Keys;
use crate::notes::Line;
use crate::pattern::Pattern;
use crate::plan::{Plan, Setting};
use crate::probe::Mentions;
use crate::site::{Local, Site, Upstream};

/// Directives of a `server` or `location` that `Scope` skips, since other code translates them.
const OWN: &str = "break if limit_except listen location return rewrite server_name ssl ssl_certificate \
    ssl_certificate_key try_files";

const NO_PATTERN: &str = "scrimp cannot tell which paths this regular expression matches";
const UNKNOWN_LINE: &str = "scrimp cannot follow this line, and it may refuse requests";
const NO_BACKEND: &str = "scrimp cannot use this backend";
const NO_FILES: &str = "`files` serves one directory at a plain path, with the usual media types and index.html";
pub(super) const ONLY_STRIPS: &str =
    "scrimp only strips the path of an application: let it serve the path that clients see";
const INTERNAL: &str = "scrimp follows no X-Accel-Redirect, so downloads through this location stop: let the application send \
    the files";

/// A line that scrimp cannot follow, and the reason.
type Unknown = (Line, &'static str);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Exact,
    Prefix,
    /// A prefix with `^~`, which wins over regular expressions.
    Final,
    Regex,
    Named,
}

/// The source of a location's responses.
enum Content<'d> {
    /// The backends of this `proxy_pass` or `grpc_pass`, and the path in its address.
    Backend(&'d Directive, Rc<Upstream>, &'d str),
    Files(Target),
    /// The named location to which `try_files` falls back.
    Named(&'d str),
    /// Status 404.
    Nothing,
}

/// A `location`, or the `server` itself.
struct Location<'d> {
    directive: &'d Directive,
    kind: Kind,
    /// Its path, regular expression or name.
    text: &'d str,
    pattern: Pattern,
    scope: Scope<'d>,
    content: Result<(Content<'d>, Keys), Unknown>,
    /// The methods of its `limit_except`, and the values for all others.
    limited: Option<(Vec<&'d str>, Result<Keys, Unknown>)>,
    inner: Vec<Self>,
}

/// The locations of one server.
pub(super) struct Locations<'d> {
    server: Location<'d>,
    mentions: Mentions,
}

impl<'d> Locations<'d> {
    pub(super) fn new(server: &'d Directive, outer: &Scope<'d>, upstreams: &Upstreams<'_>, plan: &mut Plan) -> Self {
        let mut mentions = Mentions::default();
        Self { server: Location::new(server, outer, upstreams, &mut mentions, plan), mentions }
    }

    /// Returns the site with its samples.
    pub(super) fn sample(&self, site: Site, plan: &mut Plan) -> Site {
        let server = self.server.directive;
        site.sampled(&server.line(), &self.mentions, |site, probe| {
            self.handle(&Visit { site, probe, server, path: probe.path.clone() }, plan)
        })
    }

    fn handle(&self, visit: &Visit<'_>, plan: &mut Plan) -> Handling {
        let (server, mut maybe) = (&self.server, Vec::new());
        if let Some(answer) = visit.clone().run(server.directive, &server.scope, plan) {
            return server.guarded(answer);
        }
        let (location, _) = server.find(&visit.path, &mut maybe);
        let mut handling = self.enter(location, visit.clone(), plan);
        for other in maybe {
            let differs = handling.allow_for(&self.enter(other, visit.clone(), plan), visit.probe, NO_PATTERN);
            if differs && !matches!(handling.action, Action::Unknown(_)) {
                plan.notes.list(
                    &other.directive.position,
                    &other.directive.text(),
                    format!("{NO_PATTERN}, so it is left out"),
                );
            }
        }
        handling
    }

    fn enter(&self, location: &Location<'_>, mut visit: Visit<'_>, plan: &mut Plan) -> Handling {
        let line = location.directive.line();
        if location.scope.is_internal {
            return Handling::respond(line, 404, "", Keys::default());
        }
        if location.adds_slash(&visit.path) {
            let keys = location.scope.values.open_keys(plan).for_own_response();
            return Handling { line, action: Action::Redirect(301, location.text.to_owned()), keys };
        }
        let is_server = std::ptr::eq(location, &raw const self.server);
        // The methods that `limit_except` limits run no steps.
        let is_limited = location.limited.as_ref().is_some_and(|(methods, _)| !methods.contains(&&*visit.probe.method));
        let answer = if is_server || is_limited { None } else { visit.run(location.directive, &location.scope, plan) };
        let unknown = |(line, reason)| Handling::unknown(line, reason);
        location.guarded(answer.unwrap_or_else(|| self.serve(location, visit, plan).unwrap_or_else(unknown)))
    }

    /// Returns what the content of a location does with a request.
    fn serve(&self, location: &Location<'_>, visit: Visit<'_>, plan: &mut Plan) -> Result<Handling, Unknown> {
        let ((content, keys), line) = (location.content.as_ref().map_err(Clone::clone)?, location.directive.line());
        let mut keys = keys.clone();
        if let Some((_, limited)) =
            location.limited.as_ref().filter(|(methods, _)| !methods.contains(&&*visit.probe.method))
        {
            let limited = limited.clone()?;
            (keys.clients, keys.users) = (limited.clients, limited.users);
        }
        let target = match content {
            Content::Nothing => return Ok(Handling::respond(line, 404, "", keys)),
            Content::Files(_) if visit.path != visit.probe.path => return Err((line, ONLY_STRIPS)),
            Content::Files(target) => {
                (keys.max_body, keys.response_timeout, keys.streams_requests) = (None, None, false);
                target.clone()
            }
            Content::Named(name) => {
                // Named locations are only in the server, and none leads to a further one here.
                let named = self.server.inner.iter().find(|one| one.text == *name && location.kind != Kind::Named);
                let mut next = self.enter(named.ok_or_else(|| (line.clone(), NO_FILES))?, visit, plan);
                // nginx has checked the request in both locations.
                (next.keys.max_body, next.keys.rate) = (keys.max_body, keys.rate.or(next.keys.rate));
                let next = next.with_guards_of(&Handling { keys: keys.clone(), ..next.clone() });
                return if next.keys.guards_like(&keys) { Ok(next) } else { Err((line, UNKNOWN_LINE)) };
            }
            Content::Backend(pass, upstream, uri) => {
                location.scope.set_request_headers(pass, visit.site, &mut keys, plan);
                let is_replaced = !uri.is_empty() && visit.path == visit.probe.path;
                let sent = match visit.path.strip_prefix(location.text).filter(|_| is_replaced) {
                    Some(rest) => format!("{uri}{rest}"),
                    None => visit.path.clone(),
                };
                if sent.starts_with("//") {
                    let message = "nginx sent two slashes at the beginning of the path, and scrimp sends one";
                    plan.notes.list(&pass.position, &pass.text(), message);
                }
                let (path, sent) = (&visit.probe.path, format!("/{}", sent.trim_start_matches('/')));
                let stripped = path
                    .strip_suffix(&sent)
                    .or_else(|| (sent == "/").then_some(path))
                    .ok_or_else(|| (line.clone(), ONLY_STRIPS))?;
                Target { upstream: Rc::clone(upstream), stripped: stripped.to_owned() }
            }
        };
        Ok(Handling { line, action: Action::Pass(target), keys })
    }
}

impl<'d> Location<'d> {
    fn new(
        directive: &'d Directive,
        outer: &Scope<'d>,
        upstreams: &Upstreams<'_>,
        mentions: &mut Mentions,
        plan: &mut Plan,
    ) -> Self {
        // nginx needs no space after a modifier.
        let modifier =
            ["=", "~*", "~", "^~"].into_iter().find(|one| directive.arg(0).starts_with(one)).unwrap_or_default();
        let text = if directive.args.len() > 1 { directive.arg(1) } else { &directive.arg(0)[modifier.len()..] };
        let (kind, pattern) = match modifier {
            "=" => (Kind::Exact, Pattern::plain(text, true)),
            "^~" => (Kind::Final, Pattern::plain(text, false)),
            "" => (if text.starts_with('@') { Kind::Named } else { Kind::Prefix }, Pattern::plain(text, false)),
            _ => (Kind::Regex, Pattern::regex(text, modifier == "~*")),
        };
        mentions.add("", &pattern);
        steps::mention(directive, mentions);
        let is_own = |name: &str| OWN.split_whitespace().any(|own| own == name) || name.ends_with("_pass");
        let scope = outer.enter(directive.inner(), if kind == Kind::Regex { "$" } else { text }, plan, is_own);
        let limited = directive.find("limit_except").map(|limit| {
            let mut methods: Vec<&str> = limit.args.iter().map(String::as_str).collect();
            methods.extend(methods.contains(&"GET").then_some("HEAD"));
            mentions.add_methods(methods.iter().copied());
            let inner = scope.enter(limit.inner(), text, plan, |_| false);
            // Other methods run no `rewrite` and no `try_files`.
            let is_plain = directive.find("rewrite").or_else(|| directive.find("try_files")).is_none()
                && inner.unknown.len() <= scope.unknown.len();
            (
                methods,
                if is_plain { inner.values.keys(scope.definitions, plan) } else { Err((limit.line(), UNKNOWN_LINE)) },
            )
        });
        let is_error_page = kind == Kind::Exact && Path::new(text).extension().is_some_and(|one| one == "html");
        if directive.find("internal").is_some() && !is_error_page {
            plan.notes.list(&directive.position, &directive.text(), INTERNAL);
        }
        let content = content(directive, &scope, upstreams, plan)
            .or_else(|unknown| {
                let has_files = unknown.1 == NO_FILES && !matches!(kind, Kind::Regex | Kind::Named);
                single_file(directive, text, &scope).filter(|_| has_files).map(Content::Files).ok_or(unknown)
            })
            .and_then(|one| Ok((one, scope.values.keys(scope.definitions, plan)?)));
        let inner = directive.inner().iter().filter(|one| one.name == "location");
        let inner = inner.map(|one| Self::new(one, &scope, upstreams, mentions, plan)).collect();
        Self { directive, kind, text, pattern, scope, content, limited, inner }
    }

    /// Whether nginx redirects a path to this location, because it has a backend and the path only lacks its last slash.
    fn adds_slash(&self, path: &str) -> bool {
        self.kind != Kind::Regex
            && self.text.strip_suffix('/') == Some(path)
            && self.directive.inner().iter().any(|one| one.name.ends_with("_pass"))
    }

    /// Returns the location for a path: this one, or one inside it. Also returns whether the search ends there. `maybe` gets
    /// the locations that win if their regular expressions match.
    fn find<'l>(&'l self, path: &str, maybe: &mut Vec<&'l Self>) -> (&'l Self, bool) {
        let of_kind = |kinds: &'static [Kind]| self.inner.iter().filter(move |one| kinds.contains(&one.kind));
        let prefixes = of_kind(&[Kind::Prefix, Kind::Final]).filter(|one| path.starts_with(one.text));
        let prefix = prefixes.max_by_key(|one| one.text.len());
        let redirecting =
            || self.inner.iter().find(|one| one.adds_slash(path)).filter(|_| prefix.is_none_or(|one| one.text != path));
        if let Some(location) = of_kind(&[Kind::Exact]).find(|one| one.text == path).or_else(redirecting) {
            return (location, true);
        }
        let (best, is_done) = prefix.map_or((self, false), |one| one.find(path, maybe));
        if is_done || prefix.is_some_and(|one| one.kind == Kind::Final) {
            return (best, is_done);
        }
        for regex in of_kind(&[Kind::Regex]) {
            match regex.pattern.matches(path) {
                Some(true) => return (regex.find(path, maybe).0, true),
                Some(false) => {}
                None => {
                    let (inner, _) = regex.find(path, maybe);
                    maybe.push(inner);
                }
            }
        }
        (best, false)
    }

    /// Returns `handling`, unless a directive of this location may refuse the request before.
    fn guarded(&self, handling: Handling) -> Handling {
        let reveals_nothing =
            handling.refusal().is_some() || matches!(handling.action, Action::Redirect(..) | Action::Unknown(_));
        let unknown = self.scope.unknown.last().filter(|_| !reveals_nothing);
        unknown.map_or(handling, |directive| Handling::unknown(directive.line(), UNKNOWN_LINE))
    }
}

/// Returns the source of a location's responses.
fn content<'d>(
    location: &'d Directive,
    scope: &Scope<'d>,
    upstreams: &Upstreams<'_>,
    plan: &mut Plan,
) -> Result<Content<'d>, Unknown> {
    let (pass, tries) = (location.inner().iter().find(|one| one.name.ends_with("_pass")), location.find("try_files"));
    let fallback = tries.and_then(|tries| tries.args.last());
    match (pass, tries) {
        (Some(_), Some(tries)) => {
            Err((tries.line(), "scrimp cannot let a file decide whether a backend gets a request"))
        }
        // nginx takes no password here, and a message must not show a part of one.
        (Some(pass), None) if pass.arg(0).contains('@') && !pass.arg(0).contains("unix:") => {
            Err((pass.line(), NO_BACKEND))
        }
        (Some(pass), None) => {
            let (protocol, host, uri) = split(pass).ok_or_else(|| (pass.line(), crate::notes::ONLY_HTTP))?;
            let upstream = upstream(upstreams, pass, host, protocol, plan).ok_or_else(|| (pass.line(), NO_BACKEND))?;
            if protocol.is_tls() {
                let verify = Setting::Text(if scope.verifies { "on" } else { "off" }.to_owned());
                plan.set(&pass.position, &pass.text(), "lb.backend-tls", "verify", verify);
            }
            if uri.contains(['$', '?']) {
                Err((pass.line(), ONLY_STRIPS))
            } else {
                Ok(Content::Backend(pass, Rc::new(upstream), uri))
            }
        }
        (None, Some(tries)) if fallback.is_some_and(|last| last.starts_with('@')) => {
            if tries.text().contains('$') {
                plan.notes.list(&tries.position, &tries.text(), FILES_FIRST);
            }
            Ok(Content::Named(fallback.map_or("", String::as_str)))
        }
        (None, _) => {
            let Some((root, path)) = scope.root else { return Ok(Content::Nothing) };
            let has_own_type = |line: &&Directive| !["application/octet-stream", "text/plain"].contains(&line.arg(0));
            let has_own_index = |line: &&Directive| line.arg(0) != "index.html";
            match scope
                .types
                .or(scope.named_error_page)
                .or_else(|| scope.default_type.filter(has_own_type))
                .or_else(|| scope.index.filter(has_own_index))
            {
                Some(line) => Err((line.line(), NO_FILES)),
                None => files(root, path, tries).map(Content::Files).ok_or_else(|| (location.line(), NO_FILES)),
            }
        }
    }
}

/// Returns the files of a `root`, or of an `alias` in a location with this path. Returns `None` if that does more than
/// `files` and `fallback` can.
fn files(root: &Directive, path: &str, tries: Option<&Directive>) -> Option<Target> {
    const SAME_FILE: [&str; 4] = ["$uri", "$uri/", "$uri.html", "$uri/index.html"];
    let stripped = path.trim_end_matches('/');
    let is_directory = root.name == "root"
        || path.starts_with('/') && (root.arg(0).ends_with('/') || stripped == path && !path.contains('.'));
    let fallback = match tries.and_then(|tries| tries.args.split_last()) {
        Some((_, tries)) if !tries.iter().all(|file| SAME_FILE.contains(&file.as_str())) => return None,
        Some((last, _)) if last != "=404" => Some(last.strip_prefix(stripped)?),
        _ => None,
    };
    let upstream = Upstream::files(root.arg(0), fallback).filter(|_| is_directory)?;
    Some(Target { upstream: Rc::new(upstream), stripped: stripped.to_owned() })
}

/// Returns the file of a location such as `/favicon.ico`. Returns `None` if the location may do more than serve it. A file
/// with another extension, such as `denied.html` for `/admin.php`, may be there to hide the application.
fn single_file(location: &Directive, path: &str, scope: &Scope<'_>) -> Option<Target> {
    let extension = Path::new(path).extension().filter(|_| !path.ends_with('/'))?;
    let is_alike = |file: &str| !file.contains('$') && Path::new(file).extension() == Some(extension);
    let (root, _) = scope.root.filter(|_| scope.named_error_page.is_none())?;
    let is_fixed = if root.name == "alias" { is_alike(root.arg(0)) } else { !root.arg(0).contains('$') };
    let tries = location.find("try_files").and_then(|tries| tries.args.split_last());
    let is_plain =
        tries.is_none_or(|(last, files)| last == "=404" && files.iter().all(|file| file == "$uri" || is_alike(file)));
    let upstream = Upstream::new(Protocol::Http).with_local(Local::File(root.arg(0).to_owned()));
    (is_fixed && is_plain).then(|| Target { upstream: Rc::new(upstream), stripped: String::new() })
}

/// Splits the argument of `proxy_pass` or `grpc_pass` into protocol, host and path. Returns `None` for other protocols.
fn split(pass: &Directive) -> Option<(Protocol, &str, &str)> {
    let (scheme, rest) = pass.arg(0).split_once("://").unwrap_or_else(|| ("grpc", pass.arg(0)));
    let protocol = match (pass.name.as_str(), scheme) {
        ("grpc_pass", "grpc") => Protocol::H2c,
        ("grpc_pass", "grpcs") => Protocol::H2,
        ("proxy_pass", "http") => Protocol::Http,
        ("proxy_pass", "https") => Protocol::Https,
        _ => return None,
    };
    // A colon ends the path of a socket.
    let (host, uri) = match rest.strip_prefix("unix:") {
        Some(path) => path.split_once(':').map_or((rest, ""), |(file, uri)| (&rest[.."unix:".len() + file.len()], uri)),
        None => rest.split_at(rest.find('/').unwrap_or(rest.len())),
    };
    Some((protocol, host, uri))
}
