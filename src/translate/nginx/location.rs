//! Works out what the locations of one server do with a request. It chooses among them as nginx's
//! `ngx_http_core_find_location` does.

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
use crate::notes::{Line, ONLY_HTTP};
use crate::pattern::Pattern;
use crate::plan::{Plan, Setting};
use crate::probe::Mentions;
use crate::site::{Local, Site, Upstream};

/// The nginx directives in a `server` or `location` block that `Scope` (the inherited settings) ignores, because they
/// are translated separately.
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

/// A line that scrimp cannot translate, and the reason.
type Unknown = (Line, &'static str);

/// The way in which a location matches paths, which its modifier decides.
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
    /// The backends of a `proxy_pass` or `grpc_pass`: the directive, its upstream, and the path in its URL.
    Backend(&'d Directive, Rc<Upstream>, &'d str),
    Files(Target),
    /// The named location to which `try_files` falls back.
    Named(&'d str),
    /// No backend and no files, so that each request gets status 404.
    Nothing,
}

/// The `limit_except` of a location.
struct LimitExcept<'d> {
    /// The methods that it does not limit.
    exempt: Vec<&'d str>,
    /// The scrimp settings for the methods that `limit_except` restricts, or the line that cannot be translated.
    keys: Result<Keys, Unknown>,
}

/// A `location`, or the `server` itself.
struct Location<'d> {
    directive: &'d Directive,
    kind: Kind,
    /// The location's path, regular expression or name.
    text: &'d str,
    pattern: Pattern,
    scope: Scope<'d>,
    content: Result<(Content<'d>, Keys), Unknown>,
    limit_except: Option<LimitExcept<'d>>,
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

    /// Returns `site` with a sample request for each kind of request that these locations distinguish, together with
    /// how nginx handles it.
    pub(super) fn sample(&self, site: Site, plan: &mut Plan) -> Site {
        let server = self.server.directive;
        site.sampled(&server.line(), &self.mentions, |site, probe| {
            self.handle(&Visit { site, probe, server, path: probe.path.clone() }, plan)
        })
    }

    /// Returns nginx's handling of a request.
    fn handle(&self, visit: &Visit<'_>, plan: &mut Plan) -> Handling {
        let server = &self.server;
        if let Some(response) = visit.clone().run(server.directive, &server.scope, plan) {
            return server.guarded(response);
        }

        let mut maybe = Vec::new();
        let (location, _) = server.find(&visit.path, &mut maybe);
        let mut handling = self.enter(location, visit.clone(), plan);

        // nginx might choose a location whose regular expression scrimp cannot evaluate. If that location would block
        // the request, mark the result as unknown, so that the translation does not expose it.
        for other in maybe {
            let differs = handling.account_for(&self.enter(other, visit.clone(), plan), visit.probe, NO_PATTERN);
            if differs && !matches!(handling.action, Action::Unknown(_)) {
                let message = format!("{NO_PATTERN}, so it is left out");
                plan.notes.list(&other.directive.position, &other.directive.text(), message);
            }
        }
        handling
    }

    /// Returns the handling of a request for which nginx has chosen `location`.
    fn enter(&self, location: &Location<'_>, mut visit: Visit<'_>, plan: &mut Plan) -> Handling {
        let line = location.directive.line();
        if location.scope.is_internal {
            return Handling::respond(line, 404, "", Keys::default());
        }
        if location.adds_slash(&visit.path) {
            let keys = location.scope.values.open_keys(plan).for_own_response();
            return Handling { line, action: Action::Redirect(301, location.text.to_owned()), keys };
        }

        // Run the location's `return`, `rewrite` and `if` directives. Skip them if the location is the server itself,
        // whose directives have run already, or if `limit_except` restricts the request's method, as nginx does.
        let is_server = std::ptr::eq(location, &raw const self.server);
        let is_limited = location.limit_for(&visit.probe.method).is_some();
        if !is_server
            && !is_limited
            && let Some(response) = visit.run(location.directive, &location.scope, plan)
        {
            return location.guarded(response);
        }

        let unknown = |(line, reason)| Handling::unknown(line, reason);
        location.guarded(self.serve(location, visit, plan).unwrap_or_else(unknown))
    }

    /// Returns how the backends or files of a location handle a request. The error is a line that scrimp cannot
    /// translate.
    fn serve(&self, location: &Location<'_>, visit: Visit<'_>, plan: &mut Plan) -> Result<Handling, Unknown> {
        let (content, keys) = location.content.as_ref().map_err(Clone::clone)?;
        let line = location.directive.line();

        let mut keys = keys.clone();
        if let Some(limit) = location.limit_for(&visit.probe.method) {
            let limited = limit.keys.clone()?;
            keys.clients = limited.clients;
            keys.users = limited.users;
        }

        let target = match content {
            Content::Nothing => return Ok(Handling::respond(line, 404, "", keys)),
            Content::Files(_) if visit.path != visit.probe.path => return Err((line, ONLY_STRIPS)),
            Content::Files(target) => {
                keys.max_body = None;
                keys.response_timeout = None;
                keys.streams_requests = false;
                target.clone()
            }
            Content::Named(name) => return self.fall_back(location, name, &keys, visit, plan),
            Content::Backend(pass, upstream, uri) => {
                location.scope.set_request_headers(pass, visit.site, &mut keys, plan);
                let stripped =
                    location.stripped_prefix(pass, uri, &visit, plan).ok_or_else(|| (line.clone(), ONLY_STRIPS))?;
                Target { upstream: Rc::clone(upstream), stripped }
            }
        };
        Ok(Handling { line, action: Action::Pass(target), keys })
    }

    /// Returns the handling of a request that the `try_files` of `location` passes to the named location `name`. `keys`
    /// are the scrimp settings, such as limits, that apply to the request in `location`.
    fn fall_back(
        &self,
        location: &Location<'_>,
        name: &str,
        keys: &Keys,
        visit: Visit<'_>,
        plan: &mut Plan,
    ) -> Result<Handling, Unknown> {
        let line = location.directive.line();

        // Do not follow one named location to another, which could loop.
        if location.kind == Kind::Named {
            return Err((line, NO_FILES));
        }
        let Some(named) = self.server.inner.iter().find(|inner| inner.text == name) else {
            return Err((line, NO_FILES));
        };
        let mut next = self.enter(named, visit, plan);

        // The request has passed nginx's checks in both `location` and the named location, so the limits and access
        // restrictions of `location` apply too.
        next.keys.max_body = keys.max_body;
        next.keys.rate = keys.rate.or(next.keys.rate);
        let next = next.with_guards_of(&Handling { keys: keys.clone(), ..next.clone() });
        if next.keys.guards_like(keys) { Ok(next) } else { Err((line, UNKNOWN_LINE)) }
    }
}

impl<'d> LimitExcept<'d> {
    /// Translates the `limit_except` of `location`, whose path is `path`. Returns `None` if the location has none.
    fn of(location: &'d Directive, path: &'d str, scope: &Scope<'d>, plan: &mut Plan) -> Option<Self> {
        let limit = location.find("limit_except")?;
        let mut exempt: Vec<&str> = limit.args.iter().map(String::as_str).collect();
        if exempt.contains(&"GET") {
            exempt.push("HEAD");
        }

        // For the methods that `limit_except` restricts, nginx skips `rewrite` and `try_files`. If the location has
        // either directive, treat requests with these methods as untranslatable.
        let inner = scope.enter(limit.inner(), path, plan, |_| false);
        let is_plain = location.find("rewrite").is_none()
            && location.find("try_files").is_none()
            && inner.unknown.len() <= scope.unknown.len();
        let keys =
            if is_plain { inner.values.keys(scope.definitions, plan) } else { Err((limit.line(), UNKNOWN_LINE)) };
        Some(Self { exempt, keys })
    }
}

impl<'d> Location<'d> {
    /// Translates an nginx `location` or `server` block with all locations in it. Collects the paths and methods that
    /// they refer to in `mentions`, from which sample requests are built.
    fn new(
        directive: &'d Directive,
        outer: &Scope<'d>,
        upstreams: &Upstreams<'_>,
        mentions: &mut Mentions,
        plan: &mut Plan,
    ) -> Self {
        // Match the modifier as a prefix of the first argument, because nginx needs no space after it: `location =/a`.
        let modifier = ["=", "~*", "~", "^~"]
            .into_iter()
            .find(|modifier| directive.arg(0).starts_with(modifier))
            .unwrap_or_default();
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
        let limit_except = LimitExcept::of(directive, text, &scope, plan);
        if let Some(limit) = &limit_except {
            mentions.add_methods(limit.exempt.iter().copied());
        }

        let is_error_page =
            kind == Kind::Exact && Path::new(text).extension().is_some_and(|extension| extension == "html");
        if directive.find("internal").is_some() && !is_error_page {
            plan.notes.list(&directive.position, &directive.text(), INTERNAL);
        }

        report_other_protocols(directive, plan);

        // Even if scrimp's setting `files` cannot express the location as a directory, the location may be translatable
        // as one that serves a single file.
        let mut content = content(directive, &scope, upstreams, plan);
        if matches!(content, Err((_, NO_FILES)))
            && !matches!(kind, Kind::Regex | Kind::Named)
            && let Some(file) = single_file(directive, text, &scope)
        {
            content = Ok(Content::Files(file));
        }
        if matches!((&content, kind), (Ok(Content::Nothing), Kind::Prefix | Kind::Final))
            && let Some(file) = public_file_in_default_root(directive, text, &scope)
        {
            content = Ok(Content::Files(file));
        }
        let content = content.and_then(|content| Ok((content, scope.values.keys(scope.definitions, plan)?)));

        let nested = directive.inner().iter().filter(|inner| inner.name == "location");
        let inner = nested.map(|location| Self::new(location, &scope, upstreams, mentions, plan)).collect();
        Self { directive, kind, text, pattern, scope, content, limit_except, inner }
    }

    /// Returns the `limit_except` of this location, if it limits `method`.
    fn limit_for(&self, method: &str) -> Option<&LimitExcept<'d>> {
        self.limit_except.as_ref().filter(|limit| !limit.exempt.contains(&method))
    }

    /// Returns the prefix that nginx removes from a request's path before `pass` sends it to a backend. `uri` is the
    /// path in the URL of `pass`. Returns `None` if nginx changes the path in any other way.
    fn stripped_prefix(&self, pass: &Directive, uri: &str, visit: &Visit<'_>, plan: &mut Plan) -> Option<String> {
        let path = &visit.probe.path;

        // `uri` replaces the location's prefix, unless a `rewrite` has already changed the path.
        let is_replaced = !uri.is_empty() && visit.path == *path;
        let sent = match visit.path.strip_prefix(self.text) {
            Some(rest) if is_replaced => format!("{uri}{rest}"),
            _ => visit.path.clone(),
        };
        if sent.starts_with("//") {
            let message = "nginx sent two slashes at the beginning of the path, and scrimp sends one";
            plan.notes.list(&pass.position, &pass.text(), message);
        }

        let sent = format!("/{}", sent.trim_start_matches('/'));
        match path.strip_suffix(&sent) {
            Some(prefix) => Some(prefix.to_owned()),
            None if sent == "/" => Some(path.clone()),
            None => None,
        }
    }

    /// Whether nginx redirects `path` to this location's path. It does if the location has a backend, and `path` lacks
    /// only the trailing slash.
    fn adds_slash(&self, path: &str) -> bool {
        self.kind != Kind::Regex
            && self.text.strip_suffix('/') == Some(path)
            && self.directive.inner().iter().any(|directive| directive.name.ends_with("_pass"))
    }

    /// Returns the location that nginx chooses for `path`: this one, or one nested in it. Also returns whether that
    /// match is final, so that outer regular expressions are not tried. Adds to `maybe` each location that might win
    /// instead, but whose regular expression scrimp cannot evaluate.
    fn find<'l>(&'l self, path: &str, maybe: &mut Vec<&'l Self>) -> (&'l Self, bool) {
        let of_kind = |kinds: &'static [Kind]| self.inner.iter().filter(move |inner| kinds.contains(&inner.kind));
        if let Some(exact) = of_kind(&[Kind::Exact]).find(|inner| inner.text == path) {
            return (exact, true);
        }

        let prefixes = of_kind(&[Kind::Prefix, Kind::Final]).filter(|inner| path.starts_with(inner.text));
        let prefix = prefixes.max_by_key(|inner| inner.text.len());
        if prefix.is_none_or(|prefix| prefix.text != path)
            && let Some(redirecting) = self.inner.iter().find(|inner| inner.adds_slash(path))
        {
            return (redirecting, true);
        }

        let (best, is_done) = prefix.map_or((self, false), |prefix| prefix.find(path, maybe));
        if is_done || prefix.is_some_and(|prefix| prefix.kind == Kind::Final) {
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

    /// Returns `handling`, but marks it as unknown if this location has an untranslated directive, which might make
    /// nginx refuse the request. Refusals and redirects stay as they are, because they expose no protected content.
    fn guarded(&self, handling: Handling) -> Handling {
        let reveals_nothing =
            handling.refusal().is_some() || matches!(handling.action, Action::Redirect(..) | Action::Unknown(_));
        match self.scope.unknown.last() {
            Some(directive) if !reveals_nothing => Handling::unknown(directive.line(), UNKNOWN_LINE),
            _ => handling,
        }
    }
}

/// Whether a directive passes requests on with FastCGI, uwsgi or another protocol that scrimp does not speak.
fn has_other_protocol(directive: &Directive) -> bool {
    directive.name.ends_with("_pass") && !["proxy_pass", "grpc_pass"].contains(&directive.name.as_str())
}

/// Reports each directive like `fastcgi_pass` in a location and its `if` blocks. The sample requests cannot do that,
/// because they report only the first line that scrimp cannot translate.
fn report_other_protocols(location: &Directive, plan: &mut Plan) {
    let conditional = location.inner().iter().filter(|inner| inner.name == "if").flat_map(Directive::inner);
    for pass in location.inner().iter().chain(conditional).filter(|directive| has_other_protocol(directive)) {
        plan.notes.list(&pass.position, &pass.text(), ONLY_HTTP);
    }
}

/// Returns the source of a location's responses. The error is a line that scrimp cannot translate.
fn content<'d>(
    location: &'d Directive,
    scope: &Scope<'d>,
    upstreams: &Upstreams<'_>,
    plan: &mut Plan,
) -> Result<Content<'d>, Unknown> {
    let pass = location.inner().iter().find(|directive| directive.name.ends_with("_pass"));
    let tries = location.find("try_files");
    let fallback = tries.and_then(|tries| tries.args.last());

    match (pass, tries) {
        (Some(pass), _) if has_other_protocol(pass) => Err((pass.line(), NO_BACKEND)),
        (Some(_), Some(tries)) => {
            Err((tries.line(), "scrimp cannot let a file decide whether a backend gets a request"))
        }
        // Reject a URL with credentials before it is split, so that no message shows a part of the password. nginx does
        // not accept such a URL either.
        (Some(pass), None) if pass.arg(0).contains('@') && !pass.arg(0).contains("unix:") => {
            Err((pass.line(), NO_BACKEND))
        }
        (Some(pass), None) => {
            let (protocol, host, uri) = split(pass).ok_or_else(|| (pass.line(), ONLY_HTTP))?;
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

            // scrimp's setting `files` has fixed media types, a fixed index file and no fallback to a backend. So it
            // cannot replace a location whose nginx directives change one of these.
            let has_own_type = |line: &&Directive| !["application/octet-stream", "text/plain"].contains(&line.arg(0));
            let has_own_index = |line: &&Directive| line.arg(0) != "index.html";
            let unsupported = scope
                .types
                .or(scope.named_error_page)
                .or_else(|| scope.default_type.filter(has_own_type))
                .or_else(|| scope.index.filter(has_own_index));

            match unsupported {
                Some(line) => Err((line.line(), NO_FILES)),
                None => files(root, path, tries).map(Content::Files).ok_or_else(|| (location.line(), NO_FILES)),
            }
        }
    }
}

/// Translates nginx's `root` or `alias` directive into a target that serves static files. `path` is the location's path
/// for an `alias`, and empty for a `root`. Returns `None` if nginx does more here than scrimp's settings `files` and
/// `fallback` can.
fn files(root: &Directive, path: &str, tries: Option<&Directive>) -> Option<Target> {
    const SAME_FILE: [&str; 4] = ["$uri", "$uri/", "$uri.html", "$uri/index.html"];

    let stripped = path.trim_end_matches('/');
    let looks_like_directory = root.arg(0).ends_with('/') || (stripped == path && !path.contains('.'));
    let is_directory = root.name == "root" || (path.starts_with('/') && looks_like_directory);
    if !is_directory {
        return None;
    }

    let fallback = match tries.and_then(|tries| tries.args.split_last()) {
        Some((_, tries)) if !tries.iter().all(|file| SAME_FILE.contains(&file.as_str())) => return None,
        Some((last, _)) if last != "=404" => Some(last.strip_prefix(stripped)?),
        _ => None,
    };
    let upstream = Upstream::files(root.arg(0), fallback)?;
    Some(Target { upstream: Rc::new(upstream), stripped: stripped.to_owned() })
}

/// Returns the scrimp target for an nginx location that serves exactly one file, such as `/favicon.ico`, or `None` if
/// it may do more. Also returns `None` if the file's extension differs from the path's: serving `denied.html` for
/// `/admin.php` may be meant to block access to the application.
fn single_file(location: &Directive, path: &str, scope: &Scope<'_>) -> Option<Target> {
    if path.ends_with('/') || scope.named_error_page.is_some() {
        return None;
    }
    let extension = Path::new(path).extension()?;
    let (root, _) = scope.root?;

    let is_alike = |file: &str| !file.contains('$') && Path::new(file).extension() == Some(extension);
    let is_fixed = if root.name == "alias" { is_alike(root.arg(0)) } else { !root.arg(0).contains('$') };
    let tries = location.find("try_files").and_then(|tries| tries.args.split_last());
    let is_plain =
        tries.is_none_or(|(last, files)| last == "=404" && files.iter().all(|file| file == "$uri" || is_alike(file)));

    let upstream = Upstream::new(Protocol::Http).with_local(Local::File(root.arg(0).to_owned()));
    (is_fixed && is_plain).then(|| Target { upstream: Rc::new(upstream), stripped: String::new() })
}

/// Returns the target for a location like `/favicon.ico` without a `root`, which nginx serves from its default root.
/// Sites write such a location to quiet the log. Returns `None` for any other path, whose 404 may be a protection.
fn public_file_in_default_root(location: &Directive, path: &str, scope: &Scope<'_>) -> Option<Target> {
    let is_public = ["/favicon.ico", "/robots.txt"].contains(&path);
    let is_plain = location.find("try_files").is_none() && scope.named_error_page.is_none();

    let upstream = Upstream::new(Protocol::Http).with_local(Local::File("html".to_owned()));
    (is_public && is_plain).then(|| Target { upstream: Rc::new(upstream), stripped: String::new() })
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

    // In `unix:/run/a.sock:/path`, the second colon separates the socket from the path of the URL.
    let (host, uri) = match rest.strip_prefix("unix:") {
        Some(path) => path.split_once(':').map_or((rest, ""), |(file, uri)| (&rest[.."unix:".len() + file.len()], uri)),
        None => rest.split_at(rest.find('/').unwrap_or(rest.len())),
    };
    Some((protocol, host, uri))
}
