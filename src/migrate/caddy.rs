//! Translates Caddy's JSON configuration, as `caddy adapt` prints it.

mod guards;
mod keys;
mod label;
mod matcher;
mod proxy;
mod serve;
mod tls;

use std::collections::HashSet;

use keys::{Change, Effect};
use matcher::{Matched, PathRule, matched};
use scrimp_model::name::{DomainPattern, HTTP_PORT, HTTPS_PORT, Port};

use super::Disk;
use super::json::Json;
use super::notes::UNKNOWN;
use super::plan::{ONE_ADDRESS, Origin, Plan, Redirect, Setting};
use super::protection::LineId;
use super::site::Site;

const BY_ITSELF: &str = "scrimp does this by itself";
const NO_ANSWERS: &str = "`files` serves one directory at a plain path, and scrimp gives no answers of its own, so this is \
                          left out: its requests go to the application of a shorter path, unless a note says otherwise";
const NO_CHANGES: &str = "scrimp changes only fixed headers of responses: let the application do this";
const NO_CONDITIONS: &str = "scrimp's rules depend only on the beginning of the path, so this is left out";
const ONLY_STRIPS: &str = "scrimp only strips the path of an application, so the applications behind this are left out: let \
                           them serve the path that clients see, and add an [[app]] with `path`";
/// The defaults that differ, with those of Caddy in parentheses. The manual of Caddy has their values.
const DEFAULTS: &str = "unless set, scrimp waits 2 s for a connection to a backend (Caddy: 3 s), 75 s between two requests \
    (5 min), 10 s for a request's header, 30 s for a client that pauses, and 1 h for a response, and it buffers 1GiB of \
    uploads (Caddy is more patient, and has no such limit): see [lb.timeouts] and [lb.temporary-files] in settings.md";

pub(super) fn read(root: &mut Json, disk: &dyn Disk, plan: &mut Plan) {
    (plan.origin, plan.notes.defaults) = (Origin::Caddy, Some(DEFAULTS));
    label::routes(root, "", "");
    for (key, value) in root.entries() {
        match key.as_str() {
            "apps" => {}
            "admin" | "storage" => plan.notes.skip(key, "scrimp has its own admin address, see monitoring.md"),
            "logging" => {
                let message = "scrimp logs requests only if you ask for it: add [lb.request-log], see monitoring.md";
                list(plan, value, message);
            }
            _ => list(plan, value, UNKNOWN),
        }
    }
    let apps = root.get("apps").map(Json::entries).unwrap_or_default();
    let tls = apps.iter().find_map(|(name, app)| (name == "tls").then_some(app));
    for (name, app) in apps {
        match name.as_str() {
            "http" => http(app, tls, disk, plan),
            "tls" => tls::files(app, plan),
            _ => list(plan, app, "scrimp has no such part: leave it to Caddy or to another program"),
        }
    }
}

/// Reports a value that was not translated exactly, with its path in the JSON.
pub(super) fn list(plan: &mut Plan, json: &Json, message: impl Into<String>) {
    plan.notes.list(&json.position, &json.setting(), message);
}

fn port_of(app: &Json, key: &str, default: Port) -> Port {
    app.text_of(key).and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn http<'j>(app: &'j Json, tls: Option<&Json>, disk: &dyn Disk, plan: &mut Plan) {
    let clear = port_of(app, "http_port", HTTP_PORT);
    for (key, value) in app.entries() {
        match key.as_str() {
            "servers" => {
                // scrimp trusts the same proxies at all ports, and then takes the client from their header.
                let proxies = |server: &'j Json| {
                    server.get("trusted_proxies").map(|all| (all.text_of("source"), texts_of(all, "ranges")))
                };
                let all: Vec<_> = value.entries().iter().map(|(_, server)| proxies(server)).collect();
                let matchers: &[&str] = match all.iter().flatten().next() {
                    None => &["remote_ip", "client_ip"],
                    Some((Some("static"), _)) if all.iter().all(|one| *one == all[0]) => &["client_ip"],
                    Some(_) => &[],
                };
                for (_, server) in value.entries() {
                    self::server(server, clear, tls, (disk, matchers), plan);
                }
            }
            "http_port" | "https_port" => {}
            "grace_period" | "shutdown_delay" | "metrics" => plan.notes.skip(key, BY_ITSELF),
            _ => list(plan, value, UNKNOWN),
        }
    }
}

/// Returns the texts in the array of a key.
fn texts_of<'j>(table: &'j Json, key: &str) -> Vec<&'j str> {
    table.get(key).into_iter().flat_map(Json::texts).collect()
}

fn server(
    server: &Json,
    clear: Port,
    tls: Option<&Json>,
    (disk, address_matchers): (&dyn Disk, &[&str]),
    plan: &mut Plan,
) {
    for (key, value) in server.entries() {
        let time = value.duration();
        match key.as_str() {
            "listen" | "routes" | "automatic_https" | "tls_connection_policies" => {}
            "idle_timeout" => plan.set_time(&value.position, &value.path, "idle", time, false),
            "read_header_timeout" => plan.set_time(&value.position, &value.path, "header", time, false),
            "read_timeout" | "write_timeout" => {
                list(
                    plan,
                    value,
                    "this limits a whole body, and became lb.timeouts.body-progress, which limits its pauses",
                );
                plan.set_time(&value.position, &value.path, "body-progress", time, false);
            }
            "max_header_bytes" => list(plan, value, "this is not copied: set lb.limits.header-bytes, 32KiB by default"),
            "trusted_proxies" if value.text_of("source") == Some("static") => {
                let ranges = value.get("ranges").map(|ranges| ranges.texts().map(str::to_owned).collect());
                let ranges = Setting::Texts(ranges.unwrap_or_default());
                plan.set(&value.position, &value.path, "lb", "trusted-proxies", ranges);
            }
            "logs" => {
                let message = "scrimp logs requests only if you ask for it: add [lb.request-log], see monitoring.md";
                list(plan, value, message);
            }
            "protocols"
            | "keepalive_interval"
            | "keepalive_idle"
            | "keepalive_count"
            | "strict_sni_host"
            | "metrics"
            | "enable_full_duplex"
            | "trusted_proxies_strict" => plan.notes.skip(key, BY_ITSELF),
            "errors" => {
                list(plan, value, "scrimp shows a page of your own if an application cannot answer: set lb.error-page");
            }
            _ => list(plan, value, UNKNOWN),
        }
    }
    if let Some(options) = server.get("automatic_https") {
        options.note_unknown_keys(&["disable", "disable_redirects", "skip"], &mut plan.notes);
    }
    tls::policies(server, plan);
    let mut ports = Vec::new();
    for address in server.get("listen").map(Json::elements).unwrap_or_default() {
        match address.text().strip_prefix(':').and_then(|port| port.parse::<Port>().ok()) {
            Some(port) => ports.push(port),
            None => {
                list(plan, address, ONE_ADDRESS);
            }
        }
    }
    let routes = server.get("routes").map(Json::elements).unwrap_or_default();
    let start = Context {
        server,
        ports,
        clear,
        tls,
        hosts: Vec::new(),
        compress: false,
        rewrites: Vec::new(),
        fallback: None,
        changes: Vec::new(),
        disk,
        address_matchers,
        is_partial: false,
        condition: None,
        inexact: None,
    };
    start.sites(routes, plan);
}

/// The state that enclosing routes and earlier handlers pass on to a route.
#[derive(Clone)]
struct Context<'j> {
    server: &'j Json,
    ports: Vec<Port>,
    /// The port for HTTP without TLS.
    clear: Port,
    tls: Option<&'j Json>,
    /// The `host` matchers that match the hosts of this site.
    hosts: Vec<&'j Json>,
    compress: bool,
    /// The handlers that have rewritten the path.
    rewrites: Vec<&'j Json>,
    /// The route of a `try_files`, and its last file.
    fallback: Option<(&'j Json, &'j str)>,
    changes: Vec<Change>,
    disk: &'j dyn Disk,
    /// The matchers that see the same address of a client as scrimp.
    address_matchers: &'j [&'j str],
    /// Whether an enclosing route has matchers that scrimp does not support.
    is_partial: bool,
    /// The matcher of an enclosing route that may tell clients apart.
    condition: Option<&'j Json>,
    /// The last path rule that ends with `*` within a segment.
    inexact: Option<&'j Json>,
}

impl<'j> Context<'j> {
    /// Adds a site for each group of hosts that have the same routes, and one for all other hosts.
    fn sites(&self, routes: &'j [Json], plan: &mut Plan) {
        let mut matchers = Vec::new();
        host_matchers(routes, &mut matchers, plan);
        let mut groups: Vec<(Vec<&Json>, Vec<DomainPattern>)> = Vec::new();
        let mut seen = HashSet::new();
        for domain in matchers.iter().flat_map(|(_, domains)| domains).filter(|domain| seen.insert(*domain)) {
            let has_domain = |domains: &[DomainPattern]| domains.iter().any(|other| other.covers(domain));
            let hosts = matchers.iter().filter(|(_, domains)| has_domain(domains)).map(|(hosts, _)| *hosts).collect();
            match groups.iter_mut().find(|(others, _)| *others == hosts) {
                Some((_, domains)) => domains.push(domain.clone()),
                None => groups.push((hosts, vec![domain.clone()])),
            }
        }
        groups.push((Vec::new(), Vec::new()));
        for (hosts, domains) in groups {
            let mut site = self.site(domains);
            let mut context = Self { hosts, ..self.clone() };
            context.routes(routes, &PathRule::root(), &mut site, plan);
            context.add(site, plan);
        }
    }

    fn site(&self, domains: Vec<DomainPattern>) -> Site {
        let ports = self.ports.iter().map(|port| (*port, tls::is_secure(self.server, *port, self.clear, &domains)));
        let ports = ports.collect();
        let guards = guards::of_server(self.server, &domains);
        Site { ports, domains, guards, ..Site::default() }
    }

    fn add(&self, site: Site, plan: &mut Plan) {
        if let Some(hosts) = self.hosts.first().filter(|_| !site.routes.is_empty()) {
            let is_secure = site.ports.iter().any(|(_, is_tls)| *is_tls);
            if is_secure {
                tls::certificates(self.server, self.tls, &hosts.position, &site.domains, plan);
            }
            let options = self.server.get("automatic_https");
            let redirects = options.is_none_or(|options| options.text_of("disable_redirects") != Some("true"));
            if redirects && site.ports.contains(&(HTTPS_PORT, true)) {
                let (position, setting, domains) = (hosts.position.clone(), hosts.path.clone(), site.domains.clone());
                plan.redirects.push(Redirect { position, setting, from: domains.clone(), to: domains });
            }
        }
        plan.add_site(site);
    }

    /// Adds the routes for requests below `outer`. Returns whether an earlier route takes all requests.
    fn routes(&mut self, routes: &'j [Json], outer: &PathRule, site: &mut Site, plan: &mut Plan) -> bool {
        for (at, route) in routes.iter().enumerate() {
            let Some(matched) = matched(route, &self.hosts, outer, !self.rewrites.is_empty()) else { continue };
            route.note_unknown_keys(&["match", "handle", "group", "terminal"], &mut plan.notes);
            if let Some(file) = keys::fallback(route).filter(|_| !self.is_partial && self.fallback.is_none()) {
                self.fallback = Some((route, file));
                continue;
            }
            let clients = keys::allowed_clients(route, self.address_matchers);
            if let Some(clients) = clients.filter(|_| !self.is_partial && !matched.is_vague) {
                guards::protect(route, &matched.paths, site);
                self.change(route, &matched, &Effect::Clients(clients));
                continue;
            }
            let is_whole = matched.paths.contains(outer) && !matched.is_partial;
            // Handlers of a route with conditions change nothing for the later routes.
            let mut inner = Self {
                is_partial: self.is_partial || matched.is_partial,
                condition: matched.condition.or(self.condition),
                inexact: matched.inexact.or(self.inexact),
                ..self.clone()
            };
            let handlers = route.get("handle").map(Json::elements).unwrap_or_default();
            let is_last = handlers.iter().any(|handler| inner.handler(handler, &matched, site, plan));
            let is_terminal = route.text_of("terminal") == Some("true");
            // Only one route of a group runs. A route that does not answer keeps its requests from the others.
            let group = route.text_of("group");
            let has_rival = || group.is_some() && routes[at + 1..].iter().any(|later| later.text_of("group") == group);
            let only_sets_root =
                handlers.iter().all(|one| one.text_of("handler") == Some("vars")) && !handlers.is_empty();
            // Later routes would get other paths than their matchers and backends expect.
            let changes_some_paths = !is_whole
                && (inner.rewrites.len(), inner.fallback.is_some()) != (self.rewrites.len(), self.fallback.is_some());
            if !is_last && ((is_terminal && !is_whole) || (has_rival() && !only_sets_root) || changes_some_paths) {
                guards::protect(route, &matched.paths, site);
            }
            if !is_last {
                self.changes = inner.changes;
            }
            if is_whole {
                if is_last || is_terminal {
                    return true;
                }
                (self.compress, self.rewrites, self.fallback) = (inner.compress, inner.rewrites, inner.fallback);
            }
        }
        false
    }

    /// Translates a handler. Returns whether it answers all requests that it gets.
    fn handler(&mut self, handler: &'j Json, matched: &Matched, site: &mut Site, plan: &mut Plan) -> bool {
        let name = handler.text_of("handler").unwrap_or_default();
        // Strangers may get this answer in place of the application's.
        let condition = self.condition.filter(|_| ["reverse_proxy", "static_response", "file_server"].contains(&name));
        let is_harmless = guards::is_harmless(handler, &matched.paths, self.is_partial, &site.domains);
        if let Some(line) = if is_harmless { condition } else { Some(handler) } {
            guards::protect(line, &matched.paths, site);
        }
        match name {
            "subroute" => {
                handler.note_unknown_keys(&["handler", "routes"], &mut plan.notes);
                let inner = handler.get("routes").map(Json::elements).unwrap_or_default();
                let (mut is_done, start) = (true, self.clone());
                for path in &matched.paths {
                    let mut context = start.clone();
                    if !context.routes(inner, path, site, plan) {
                        // The requests go on to the next handler, as this one has changed them.
                        is_done = false;
                        self.changes.extend(context.changes.into_iter().skip(start.changes.len()));
                        self.rewrites.extend(context.rewrites.into_iter().skip(start.rewrites.len()));
                        self.fallback = self.fallback.or(context.fallback);
                    }
                }
                return is_done;
            }
            "reverse_proxy" if handler.get("handle_response").is_some() => {
                let message = "scrimp has no forward_auth and no handle_response, so this is left out: let the application \
                               check the login";
                list(plan, handler, message);
                plan.has_lost_backends = true;
            }
            "reverse_proxy" => {
                self.reverse_proxy(handler, matched, site, plan);
                return true;
            }
            "encode" => {
                handler
                    .note_unknown_keys(&["handler", "encodings", "prefer", "minimum_length", "match"], &mut plan.notes);
                self.compress = true;
            }
            "vars" if handler.get("root").is_some() => {
                let root = handler.text_of("root").filter(|_| !self.is_partial).unwrap_or_default();
                self.change(handler, matched, &Effect::Root(root.to_owned()));
            }
            "vars" | "tracing" | "map" => plan.notes.skip(name, BY_ITSELF),
            "headers" | "request_body" | "authentication" if self.is_partial => list(plan, handler, NO_CONDITIONS),
            "headers" | "request_body" | "authentication" => {
                self.effects(handler, matched, site, plan)
                    .iter()
                    .for_each(|effect| self.change(handler, matched, effect));
            }
            "rewrite" => self.rewrites.push(handler),
            "error" => return true,
            "static_response" if guards::status(handler).starts_with('4') => return true,
            "static_response" | "file_server" => {
                let is_files = name == "file_server";
                let is_taken = !self.is_partial
                    && if is_files {
                        self.files(handler, matched, site, plan)
                    } else {
                        self.redirect(handler, matched, site, plan)
                    };
                if !is_taken {
                    list(plan, handler, NO_ANSWERS);
                }
                return true;
            }
            _ => list(plan, handler, UNKNOWN),
        }
        false
    }

    fn change(&mut self, line: &Json, matched: &Matched, effect: &Effect) {
        let change = |path: &PathRule| Change { path: path.clone(), line: LineId::of(line), effect: effect.clone() };
        self.changes.extend(matched.paths.iter().map(change));
    }
}

/// Collects the `host` matchers of these routes and their subroutes, each with its valid hosts.
fn host_matchers<'j>(routes: &'j [Json], all: &mut Vec<(&'j Json, Vec<DomainPattern>)>, plan: &mut Plan) {
    for route in routes {
        let matchers = route.get("match").map(Json::elements).unwrap_or_default();
        for hosts in matchers.iter().filter_map(|matcher| matcher.get("host")) {
            let domain = |host: &Json| {
                let domain = host.text().parse::<DomainPattern>();
                domain.map_err(|_| list(plan, host, "scrimp knows hosts like www.example.com and *.example.com")).ok()
            };
            all.push((hosts, hosts.elements().iter().filter_map(domain).collect()));
        }
        for handler in route.get("handle").map(Json::elements).unwrap_or_default() {
            host_matchers(handler.get("routes").map(Json::elements).unwrap_or_default(), all, plan);
        }
    }
}
