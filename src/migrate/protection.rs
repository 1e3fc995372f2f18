//! Decides which applications are left out, because they would get requests that the old server refused.
//!
//! The translators do not look for access control. They know the settings that are harmless, and make a [`Guard`] of
//! each other one. A location with a backend that is left out is a guard too: that backend may check a login.
//!
//! An application is left out if it would get a request below a guard: at its own path, at a longer one, or at a host
//! that falls to its wildcard. There are two exceptions, both for guards of its own site: a key stands for the guard, such
//! as `clients`, or a rule can refuse all clients at the guard's path (see `layout.rs`).

#[cfg(test)]
mod tests;

use scrimp_model::app::Transport;
use scrimp_model::name::{DomainPattern, HTTP_PORT, HTTPS_PORT, PathPrefix, Port};

use crate::notes::{Notes, SourceLine, shown};
use crate::plan::Redirect;
use crate::site::{Route, Site};

/// Maximum number of guards that the notes name for one application.
const NAMED_GUARDS_MAX: usize = 8;

/// Request headers that describe the connection or the proxy. An application grants no access because of them.
const HARMLESS_HEADERS: &str = "accept-encoding cache-control connection early-data forwarded front-end-https host \
    http2-settings if-modified-since if-none-match if-range keep-alive origin proxy proxy-connection range \
    sec-websocket-extensions sec-websocket-key sec-websocket-protocol sec-websocket-version scheme te upgrade via \
    x-correlation-id x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-prefix x-forwarded-proto \
    x-forwarded-protocol x-forwarded-scheme x-forwarded-server x-forwarded-ssl x-frame-options x-host x-nginx-proxy \
    x-queue-start x-real-ip x-real-port x-request-id x-request-start x-scheme x-script-name x-url-scheme";

/// The identity of a directive or handler while its input is in memory. Two may have the same line and text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LineId(usize);

impl LineId {
    /// Stands for each route that is left out. No key enforces it.
    pub(super) const LEFT_OUT: Self = Self(0);
    /// Stands for each route to a Unix socket.
    pub(super) const SOCKET: Self = Self(1);

    pub(super) fn of<T>(line: &T) -> Self {
        Self(std::ptr::from_ref(line).addr())
    }
}

/// A setting of the old server that may refuse requests, such as a password.
#[derive(Debug, Clone)]
pub(super) struct Guard {
    pub(super) position: SourceLine,
    /// The setting, for messages.
    pub(super) setting: String,
    pub(super) id: LineId,
    /// A path, or its first characters. It is compared in any case, as Caddy and `location ~*` do.
    pub(super) path: String,
    pub(super) extent: Extent,
}

/// The requests that a guard applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// Requests for its path only.
    Exact,
    /// Paths that begin with its path, unless the site has a route with a longer one. `/admin` also protects
    /// `/administrator`.
    Prefix,
    /// All paths that begin with its path. A regular expression of nginx also wins over longer prefixes.
    Pattern,
    /// Like `Pattern`, but only names that begin with a dot. `files` serves none of these.
    DotFiles,
}

impl Guard {
    /// Whether a redirect of the site answers all of its requests.
    pub(super) fn is_replaced(&self, site: &Site) -> bool {
        site.moves.iter().any(|one| one.replaced == Some(self.id) && one.path.as_str() == self.path)
    }

    /// Returns its path, if that is a valid path below that of a route.
    fn path_below(&self, route: &Route) -> Option<PathPrefix> {
        let path: PathPrefix = self.path.parse().ok().filter(|_| self.is_within(&route.path))?;
        (path.segments().count() > route.path.segments().count()).then_some(path)
    }

    /// Whether a rule in the application of a route can cover all of its requests. Rules match whole segments.
    pub(super) fn can_close(&self, route: &Route) -> bool {
        // `files` also serves `/a.html` as `/a`, and `/a/index.html` as `/a/`.
        let has_other_name = route.serves_files() && self.path.to_ascii_lowercase().contains(".html");
        let is_whole = self.path.ends_with('/') || (self.extent == Extent::Exact && !has_other_name);
        is_whole && self.path_below(route).is_some()
    }

    /// Whether the application of a route in its own site would open it.
    fn blocks(&self, route: &Route, site: &Site) -> bool {
        let is_kept = route.enforced.contains(&self.id) || self.is_replaced(site) || self.can_close(route);
        self.affects(&route.path, site) && !is_kept && !(self.extent == Extent::DotFiles && route.serves_files())
    }

    /// Whether the guard's path is `path` or below it.
    fn is_within(&self, path: &PathPrefix) -> bool {
        let rest = strip_prefix(&self.path, path.as_str().trim_end_matches('/'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Whether the guard applies to `path` and to the paths below it, if no route makes an exception.
    pub(super) fn is_around(&self, path: &PathPrefix) -> bool {
        self.extent != Extent::Exact && strip_prefix(path.as_str(), &self.path).is_some()
    }

    /// Whether an application at `path` would get requests that this guard of `site` applies to.
    fn affects(&self, path: &PathPrefix, site: &Site) -> bool {
        let is_longer = |route: &Route| route.path.as_str().len() > self.path.len();
        let is_exception = || self.extent == Extent::Prefix && site.prefix_route(path).is_some_and(is_longer);
        self.is_within(path) || (self.is_around(path) && !is_exception())
    }
}

/// Removes a prefix, which may be in another case.
fn strip_prefix<'t>(text: &'t str, prefix: &str) -> Option<&'t str> {
    text.split_at_checked(prefix.len()).filter(|(start, _)| start.eq_ignore_ascii_case(prefix)).map(|(_, rest)| rest)
}

/// The protection of all sites of the old server.
pub(super) struct Protection<'p> {
    /// The sites that have guards.
    sites: Vec<&'p Site>,
    redirects: &'p [Redirect],
}

impl<'p> Protection<'p> {
    pub(super) fn new(sites: &'p [Site], redirects: &'p [Redirect]) -> Self {
        let sites = sites.iter().filter(|site| !site.guards.is_empty()).collect();
        Self { sites, redirects }
    }

    /// Returns the routes of a site that expose no protected path at this port. Also returns a guard for each dropped route
    /// that has a backend.
    pub(super) fn open_routes<'s>(
        &self,
        site: &'s Site,
        listen: Port,
        notes: &mut Notes,
    ) -> (Vec<&'s Route>, Vec<Guard>) {
        let (mut routes, mut lost): (Vec<&Route>, Vec<Guard>) = (site.routes.iter().collect(), Vec::new());
        // A route that is left out concerns those with shorter paths.
        routes.sort_by_key(|route| std::cmp::Reverse(route.path.segments().count()));
        routes.retain(|route| {
            let is_open = self.allows(site, route, listen, &lost, notes);
            lost.extend((!is_open && !route.serves_files()).then(|| route.guard()));
            is_open
        });
        (routes, lost)
    }

    /// Whether a route of `site` opens nothing at this port. If it does, the notes get the reason and the remedy.
    ///
    /// The guards of `site` and `lost` count, and those of sites with more specific hosts: requests for a host without an
    /// application go to a wildcard, or to the application for any host.
    fn allows(&self, site: &Site, route: &Route, listen: Port, lost: &[Guard], notes: &mut Notes) -> bool {
        let own_host = site.domains.first().map(ToString::to_string).unwrap_or_default();
        let others = self.overlapping(site, route, listen).filter(|(other, _)| !std::ptr::eq(site, *other));
        for (other, host) in std::iter::once((site, own_host)).chain(others) {
            let is_own = std::ptr::eq(site, other);
            let is_opened =
                |guard: &&Guard| if is_own { guard.blocks(route, site) } else { guard.affects(&route.path, other) };
            let mut guards = other.guards.iter().filter(is_opened);
            let first = guards.next().or_else(|| lost.iter().filter(|_| is_own).find(is_opened));
            let Some(first) = first else { continue };
            notes.list(&route.position, &route.setting, reason(first, route, &host, is_own));
            for guard in guards.take(NAMED_GUARDS_MAX).filter(|guard| is_own && guard.position != first.position) {
                let message = "this may refuse requests too: the application stays left out until it is removed";
                notes.list(&guard.position, &guard.setting, message);
            }
            return false;
        }
        true
    }

    /// Returns the sites whose requests a route of `site` can get at this port, each with one of its hosts.
    fn overlapping(&self, site: &Site, route: &Route, listen: Port) -> impl Iterator<Item = (&'p Site, String)> {
        let is_http = route.upstream.protocol.transport() == Transport::Http;
        let sites = self.sites.iter().filter(move |other| is_http && self.shares_port(site, listen, other));
        sites.filter_map(move |other| Some((*other, shared_host(site, other)?)))
    }

    /// Whether an application of `site` at this port can get requests that the old server passed to `other`.
    fn shares_port(&self, site: &Site, listen: Port, other: &Site) -> bool {
        let from = || self.redirects.iter().flat_map(|redirect| &redirect.from);
        let is_redirected = |host: &DomainPattern| from().any(|redirected| redirected.covers(host));
        // scrimp serves the domains of port 80 on port 443 too, and redirects only hosts without an application on 80.
        let is_reached =
            || !site.domains.is_empty() || site.has_port(HTTPS_PORT) || other.domains.iter().any(is_redirected);
        other.has_port(listen) || (listen == HTTP_PORT && other.has_port(HTTPS_PORT) && is_reached())
    }
}

/// Returns a host of `other` that `site` has too, perhaps by a wildcard. An empty text stands for any host.
fn shared_host(site: &Site, other: &Site) -> Option<String> {
    let is_mine = |host: &&DomainPattern| site.domains.is_empty() || site.domains.iter().any(|own| own.covers(host));
    let is_any = other.hides_all_hosts || (site.domains.is_empty() && other.domains.is_empty());
    other.domains.iter().find(is_mine).map(ToString::to_string).or_else(|| is_any.then(String::new))
}

/// Returns the message for an application that is left out. `is_own` says whether the guard is in its own site.
fn reason(guard: &Guard, route: &Route, host: &str, is_own: bool) -> String {
    const REMOVE: &str =
        "If that line refuses requests, let the application refuse them. Then remove the line and run this again";
    let remedy = match guard.path_below(route) {
        _ if !is_own => "Keep that line: it belongs to another site, whose requests this one could get. If you need \
                         this site, name its hosts one by one"
            .to_owned(),
        Some(path) if guard.extent == Extent::Prefix => format!(
            "{REMOVE}. Or write its path as {path}/, if {path}.json and {path}x need no protection: a rule can cover that"
        ),
        _ => REMOVE.to_owned(),
    };
    format!(
        "scrimp cannot protect {host}{} as {} line {} does ({}), so this is left out: it would be open to all. {remedy}",
        shown(&guard.path),
        shown(&guard.position.file),
        guard.position.line,
        shown(&guard.setting)
    )
}

/// Whether it is harmless that a client chooses this request header, which the old server set or removed. It is not for
/// `X-User`: the application may trust that.
pub(super) fn is_harmless_header(name: &str) -> bool {
    HARMLESS_HEADERS.split_whitespace().any(|known| known.eq_ignore_ascii_case(name))
}

/// Whether a fixed response for a path hides nothing of the application. `location` is the target of a redirect.
pub(super) fn is_harmless_answer(path: &str, is_exact: bool, status: &str, location: &str) -> bool {
    const PUBLIC: [&str; 5] = ["/favicon.ico", "/robots.txt", "/health", "/healthz", "/ping"];
    let is_public = PUBLIC.contains(&path) || path == "/.well-known" || path.starts_with("/.well-known/");
    let adds_slash = is_exact && location.strip_suffix('/') == Some(path);
    path.starts_with("/.well-known/acme-challenge") || (status.starts_with(['2', '3']) && (is_public || adds_slash))
}

/// Whether `target` names the same site as `domains`: it is one of them, or differs from each only by `www.`.
pub(super) fn is_same_site(target: &str, domains: &[DomainPattern]) -> bool {
    let hosts = || domains.iter().map(ToString::to_string);
    let is_alias = |host: String| host.trim_start_matches("www.") == target.trim_start_matches("www.");
    hosts().any(|host| host == target) || (!domains.is_empty() && hosts().all(is_alias))
}
