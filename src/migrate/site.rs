//! The description of one site of the old server, which all translators produce.

use std::time::Duration;

use scrimp_model::app::{App, Clients, PolicyName, Protocol, ProxyProtocol, Redirect, Rule};
use scrimp_model::name::{DomainPattern, HTTP_PORT, PathPrefix, Port};

use crate::backend::{Backend, Host};
use crate::keys::Keys;
use crate::notes::{Notes, SourceLine};
use crate::plan::app_name;
use crate::protection::{Extent, Guard, LineId};

/// The message for a redirect that was not permanent.
pub(super) const PERMANENT: &str = "scrimp's redirects are permanent (301), and browsers remember them: if this one will \
                                    change, remove it and let the application redirect";

/// The HTTP health check of an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) path: String,
    pub(super) interval: Option<Duration>,
    /// The port, if it is not the application's.
    pub(super) port: Option<Port>,
    /// The expected status, as `health.status` takes it: `204` or `200-299`.
    pub(super) status: Option<String>,
}

/// A destination of requests that a balancer cannot list in `backends`. Its application is printed as a comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Local {
    /// A directory, for `scrimp backend`.
    Files { directory: String, fallback: Option<String> },
    /// The address of a Unix socket. The user has to choose a port.
    Socket(String),
}

/// A group of equivalent backends, and their protocol and settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Upstream {
    /// A name for the application. It need not be valid or unique. Without one, host and path name it.
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) policy: Option<PolicyName>,
    pub(super) proxy_protocol: Option<ProxyProtocol>,
    pub(super) health: Option<Health>,
    pub(super) backends: Vec<Backend>,
    pub(super) local: Option<Local>,
}

impl Upstream {
    /// Returns an upstream without backends.
    pub(super) fn new(protocol: Protocol) -> Self {
        let (name, backends) = (String::new(), Vec::new());
        Self { name, protocol, policy: None, proxy_protocol: None, health: None, backends, local: None }
    }

    /// Returns this upstream with a local destination. Its one backend is a placeholder.
    pub(super) fn with_local(self, local: Local) -> Self {
        Self {
            backends: vec![Backend { host: Host::LOOPBACK, port: HTTP_PORT, weight: 1 }],
            local: Some(local),
            ..self
        }
    }

    /// Returns the upstream for a directory. Returns `None` unless that is a fixed, absolute path, and the fallback is an
    /// HTML file that `fallback` can name.
    pub(super) fn files(directory: &str, fallback: Option<&str>) -> Option<Self> {
        let is_fixed = directory.starts_with('/') && !directory.contains(|c: char| "${".contains(c) || c.is_control());
        let is_page = |file: &str| {
            let is_html = file.rsplit_once('.').is_some_and(|(_, extension)| extension == "html");
            is_html && !file.contains("/.") && file.parse::<PathPrefix>().is_ok()
        };
        let directory = format!("/{}", directory.trim_matches('/'));
        let local = Local::Files { directory, fallback: fallback.map(str::to_owned) };
        (is_fixed && fallback.is_none_or(is_page)).then(|| Self::new(Protocol::Http).with_local(local))
    }
}

/// A path of a site and the upstream that serves it.
#[derive(Debug, Clone)]
pub(super) struct Route {
    pub(super) position: SourceLine,
    /// The setting, for messages.
    pub(super) setting: String,
    pub(super) path: PathPrefix,
    /// Whether the old server passed on only this path, and none below it.
    pub(super) is_exact: bool,
    pub(super) upstream: Upstream,
    /// The prefix that the old server removed from the path.
    pub(super) stripped: Option<PathPrefix>,
    pub(super) compress: bool,
    /// Whether the old server was told not to buffer request bodies.
    pub(super) streams_requests: bool,
    pub(super) keys: Keys,
    /// The lines of access control that `keys` stand for.
    pub(super) enforced: Vec<LineId>,
}

impl Route {
    /// Returns a route for all paths, with the default settings.
    pub(super) fn new(position: SourceLine, setting: String, upstream: Upstream) -> Self {
        Self {
            position,
            setting,
            path: PathPrefix::root(),
            is_exact: false,
            upstream,
            stripped: None,
            compress: false,
            streams_requests: false,
            keys: Keys::default(),
            enforced: Vec::new(),
        }
    }

    pub(super) fn serves_files(&self) -> bool {
        matches!(self.upstream.local, Some(Local::Files { .. }))
    }

    /// Whether the backends of both routes are the same, and get the same path for a request.
    pub(super) fn has_target_of(&self, other: &Self) -> bool {
        self.upstream == other.upstream && self.stripped == other.stripped
    }

    /// Returns the guard that stands for this route if it is left out.
    pub(super) fn guard(&self) -> Guard {
        let extent = if self.is_exact { Extent::Exact } else { Extent::Prefix };
        let (position, setting) = (self.position.clone(), self.setting.clone());
        Guard { position, setting, id: LineId::LEFT_OUT, path: self.path.to_string(), extent }
    }
}

/// A path that the old server redirected.
#[derive(Debug, Clone)]
pub(super) struct Move {
    pub(super) position: SourceLine,
    pub(super) setting: String,
    /// The line that this replaces. `None` if the line answered more requests than a rule can.
    pub(super) replaced: Option<LineId>,
    pub(super) path: PathPrefix,
    pub(super) to: Redirect,
    pub(super) is_permanent: bool,
}

/// The hosts, ports and paths of one server block.
#[derive(Debug, Clone, Default)]
pub(super) struct Site {
    /// The ports, each with whether clients speak TLS there.
    pub(super) ports: Vec<(Port, bool)>,
    /// The hosts; empty for any host.
    pub(super) domains: Vec<DomainPattern>,
    pub(super) routes: Vec<Route>,
    pub(super) moves: Vec<Move>,
    /// The clients of a TCP or UDP port. `None`: the default of scrimp.
    pub(super) clients: Option<Clients>,
    pub(super) guards: Vec<Guard>,
    /// Whether its guards also hold for the hosts of all other sites at its ports.
    pub(super) hides_all_hosts: bool,
}

impl Site {
    pub(super) fn has_port(&self, port: Port) -> bool {
        self.ports.iter().any(|(own, _)| *own == port)
    }

    /// Whether it has a route that does not lead to files.
    pub(super) fn has_backends(&self) -> bool {
        !self.routes.iter().all(Route::serves_files)
    }

    /// Returns the route with the longest prefix that covers `path`. Exact routes do not count.
    pub(super) fn prefix_route(&self, path: &PathPrefix) -> Option<&Route> {
        let routes = self.routes.iter().filter(|route| !route.is_exact && route.path.covers(path.as_str()));
        routes.max_by_key(|route| route.path.as_str().len())
    }

    /// Returns a name for the application of a route. It need not be valid or unique.
    pub(super) fn name_of(&self, route: &Route) -> String {
        let host = self.domains.first().map_or_else(|| "web".to_owned(), |domain| domain.to_string().replace("*.", ""));
        if route.upstream.name.is_empty() { format!("{host}{}", route.path) } else { route.upstream.name.clone() }
    }

    /// Adds a redirect of a path, unless scrimp would refuse it, for example as a loop. Returns whether it did.
    pub(super) fn add_move(&mut self, one: Move) -> bool {
        let mut app =
            App { domains: self.domains.clone(), ..App::new(app_name(""), Protocol::Http, HTTP_PORT, HTTP_PORT) };
        app.settings_mut().rules.push(Rule { redirect: Some(one.to.clone()), ..Rule::new(one.path.clone()) });
        let is_valid = app.check().is_empty() && !(one.path.is_root() && one.to.keeps_rest());
        self.moves.extend(is_valid.then_some(one));
        is_valid
    }

    /// Keeps the routes that can become applications or rules. The others become guards, unless their backends keep the
    /// requests. Returns whether a route with a backend is left out.
    pub(super) fn choose_routes(&mut self, notes: &mut Notes) -> bool {
        let (mut kept, mut has_lost): (Vec<Route>, bool) = (Vec::new(), false);
        for mut route in self.routes.clone() {
            let has_same_path = |other: &Route| other.path.segments().eq(route.path.segments());
            let outer = self.prefix_route(&route.path).filter(|_| route.is_exact);
            if let Some(outer) = outer.filter(|outer| outer.has_target_of(&route)) {
                if (&outer.keys, &outer.enforced) == (&route.keys, &route.enforced) {
                    continue;
                }
                if has_same_path(outer) {
                    notes.list(&route.position, &route.setting, same_values(&outer.setting));
                    continue;
                }
            }
            let message = if route.is_exact && outer.map_or_else(|| !route.serves_files(), has_same_path) {
                "scrimp would pass on the paths below this one too, so this is left out. If the application may get \
                 them, make this a prefix and run this again"
            } else if kept.iter().any(|other| has_same_path(other) && !other.has_target_of(&route)) {
                "scrimp has one application for a path with and without the last slash, so this is left out"
            } else {
                if route.is_exact && !route.serves_files() {
                    notes.list(&route.position, &route.setting, "scrimp uses this for the paths below it too");
                }
                if let Some(Local::Socket(_)) = route.upstream.local {
                    // No other application may get its requests while it is a comment.
                    self.guards.push(Guard { id: LineId::SOCKET, ..route.guard() });
                    route.enforced.push(LineId::SOCKET);
                    has_lost = true;
                }
                kept.push(route);
                continue;
            };
            notes.list(&route.position, &route.setting, message);
            if !route.serves_files() {
                self.guards.push(route.guard());
                has_lost = true;
            }
        }
        self.routes = kept;
        // A rule for `/a` is one for `/a/` too, which may be the start page of an application.
        let is_start_page = |one: &Move| {
            self.routes.iter().any(|route| route.path != one.path && route.path.segments().eq(one.path.segments()))
        };
        let lost: Vec<Move> = self.moves.extract_if(.., |one| is_start_page(one)).collect();
        for Move { position, setting, .. } in &lost {
            notes.list(
                position,
                setting,
                "scrimp would redirect this path with and without the last slash, so this is left out",
            );
        }
        has_lost
    }
}

/// Returns the message for a route whose requests reach the same backends through the route `other`.
pub(super) fn same_values(other: &str) -> String {
    format!(
        "scrimp cannot tell these requests apart: they reach the same backends, but with the limits and headers of {}",
        crate::notes::shown(other)
    )
}
