//! Translates Caddy's JSON configuration, as `caddy adapt` prints it.

mod guards;
mod matcher;
mod proxy;
mod tls;

use std::collections::HashSet;
use std::time::Duration;

use matcher::{Matched, PathRule, matched};
use scrimp_model::name::{DomainPattern, Port};

use super::json::Json;
use super::notes::{UNKNOWN, shown};
use super::plan::{HTTP, HTTPS, ONE_ADDRESS, Origin, Plan, Redirect, Route, Setting, Site, Upstream};
use super::protection::Guard;

const BY_ITSELF: &str = "scrimp does this by itself";
const NO_ANSWERS: &str = "scrimp serves no files and gives no answers of its own: these requests go to the application that \
                          has the path above, or get 404";
const NO_CHANGES: &str = "scrimp changes no requests and responses: let the application do this";

pub(super) fn read(root: &Json, plan: &mut Plan) {
    plan.origin = Origin::Caddy;
    for (key, value) in root.entries() {
        match key.as_str() {
            "apps" => {}
            "admin" | "storage" => plan.notes.skip(key, "scrimp has its own admin address, see operations.md"),
            "logging" => {
                let message = "scrimp logs requests only if you ask for it: add [lb.request-log], see operations.md";
                list(plan, value, message);
            }
            _ => list(plan, value, UNKNOWN),
        }
    }
    let apps = root.get("apps").map(Json::entries).unwrap_or_default();
    let tls = apps.iter().find_map(|(name, app)| (name == "tls").then_some(app));
    for (name, app) in apps {
        match name.as_str() {
            "http" => http(app, tls, plan),
            "tls" => tls::files(app, plan),
            _ => list(plan, app, "scrimp has no such part: leave it to Caddy or to another program"),
        }
    }
}

/// Reports a value that was not translated exactly, with its path in the JSON.
fn list(plan: &mut Plan, json: &Json, message: impl Into<String>) {
    plan.notes.list(&json.place, &json.setting(), message);
}

fn port_of(app: &Json, key: &str, default: Port) -> Port {
    app.text_of(key).and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn http(app: &Json, tls: Option<&Json>, plan: &mut Plan) {
    let clear = port_of(app, "http_port", HTTP);
    for (key, value) in app.entries() {
        match key.as_str() {
            "servers" => {
                for (_, server) in value.entries() {
                    self::server(server, clear, tls, plan);
                }
            }
            "http_port" | "https_port" => {}
            "grace_period" | "shutdown_delay" | "metrics" => plan.notes.skip(key, BY_ITSELF),
            _ => list(plan, value, UNKNOWN),
        }
    }
}

fn server(server: &Json, clear: Port, tls: Option<&Json>, plan: &mut Plan) {
    for (key, value) in server.entries() {
        let time = Duration::from_nanos(value.text().parse().unwrap_or(0));
        let time = Some(time).filter(|time| !time.is_zero());
        match key.as_str() {
            "listen" | "routes" | "automatic_https" | "tls_connection_policies" => {}
            "idle_timeout" => plan.set_time(&value.place, &value.path, "idle", time),
            "read_header_timeout" => plan.set_time(&value.place, &value.path, "header", time),
            "read_timeout" | "write_timeout" => plan.set_time(&value.place, &value.path, "body-progress", time),
            "trusted_proxies" if value.text_of("source") == Some("static") => {
                let ranges = value.get("ranges").map(|ranges| ranges.texts().map(str::to_owned).collect());
                let ranges = Setting::Texts(ranges.unwrap_or_default());
                plan.set(&value.place, &value.path, "lb", "trusted-proxies", ranges);
            }
            "logs" => {
                let message = "scrimp logs requests only if you ask for it: add [lb.request-log], see operations.md";
                list(plan, value, message);
            }
            "protocols"
            | "keepalive_interval"
            | "keepalive_idle"
            | "keepalive_count"
            | "strict_sni_host"
            | "metrics"
            | "enable_full_duplex"
            | "max_header_bytes"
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
        rewrite: None,
        is_partial: false,
        condition: None,
        inexact: None,
    };
    start.sites(routes, plan);
}

/// The state that enclosing routes and earlier handlers pass on to a route.
#[derive(Debug, Clone)]
struct Context<'j> {
    server: &'j Json,
    ports: Vec<Port>,
    /// The port for HTTP without TLS.
    clear: Port,
    tls: Option<&'j Json>,
    /// The `host` matchers that match the hosts of this site.
    hosts: Vec<&'j Json>,
    compress: bool,
    /// The handler that has rewritten the path.
    rewrite: Option<&'j Json>,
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
        for route in routes {
            let mut hosts = route.get("match").map(Json::elements).unwrap_or_default().iter();
            if let Some(host) = hosts.find_map(|matcher| matcher.get("host")?.elements().first()) {
                plan.labels.push((route.path.clone(), shown(host.text())));
            }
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
                tls::certificates(self.server, self.tls, &hosts.place, &site.domains, plan);
            }
            let options = self.server.get("automatic_https");
            let redirects = options.is_none_or(|options| options.text_of("disable_redirects") != Some("true"));
            if redirects && site.ports.contains(&(HTTPS, true)) {
                let (place, setting, domains) = (hosts.place.clone(), hosts.path.clone(), site.domains.clone());
                plan.redirects.push(Redirect { place, setting, from: domains.clone(), to: domains });
            }
        }
        plan.add_site(site);
    }

    /// Adds the routes for requests below `outer`. Returns whether an earlier route takes all requests.
    fn routes(&mut self, routes: &'j [Json], outer: &PathRule, site: &mut Site, plan: &mut Plan) -> bool {
        for (at, route) in routes.iter().enumerate() {
            let Some(matched) = matched(route, &self.hosts, outer) else { continue };
            route.note_unknown_keys(&["match", "handle", "group", "terminal"], &mut plan.notes);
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
            if !is_last && ((is_terminal && !is_whole) || has_rival()) {
                guards::protect(route, &matched.paths, site);
            }
            if is_whole {
                if is_last || is_terminal {
                    return true;
                }
                (self.compress, self.rewrite) = (inner.compress, inner.rewrite);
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
                let mut is_done = true;
                for path in &matched.paths {
                    is_done &= self.clone().routes(inner, path, site, plan);
                }
                return is_done;
            }
            "reverse_proxy" if handler.get("handle_response").is_some() => {
                let message = "scrimp has no forward_auth and no handle_response, so this is left out: let the application \
                               check the login";
                list(plan, handler, message);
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
            "vars" | "tracing" | "map" => plan.notes.skip(name, BY_ITSELF),
            "headers" => headers(handler, plan),
            "request_body" => {
                list(plan, handler, crate::notes::UPLOAD_LIMIT);
            }
            "rewrite" => self.rewrite = Some(handler),
            "authentication" => {}
            "error" => return true,
            "static_response" if guards::status(handler).starts_with('4') => return true,
            "static_response" | "file_server" => {
                list(plan, handler, NO_ANSWERS);
                return true;
            }
            _ => list(plan, handler, UNKNOWN),
        }
        false
    }

    /// Returns the backends of a `reverse_proxy`. Returns `None`, and adds a note, if it cannot become a route.
    fn upstream(&self, handler: &Json, plan: &mut Plan) -> Option<Upstream> {
        if self.is_partial {
            let message = "scrimp chooses applications by host and by the beginning of the path, so this is left out";
            list(plan, handler, message);
            return None;
        }
        if let Some(rewrite) = self.rewrite {
            let message = "scrimp does not change paths, so the applications behind this are left out: let them serve the path \
                           that clients see, and add an [[app]] with `path`";
            list(plan, rewrite, message);
            return None;
        }
        proxy::upstream(handler, plan)
    }

    fn reverse_proxy(&self, handler: &Json, matched: &Matched, site: &mut Site, plan: &mut Plan) {
        let Some(upstream) = self.upstream(handler, plan) else {
            // Its backend may check a login.
            return guards::protect(handler, &matched.paths, site);
        };
        if let Some(path) = self.inexact {
            list(plan, path, "scrimp uses this for the path itself and for all below it, and for no others");
        }
        for PathRule { prefix, is_exact } in &matched.paths {
            if site.prefix_route(prefix).is_some() {
                list(plan, handler, "an earlier route takes these requests");
                continue;
            }
            // An earlier handler runs first, even if its path is shorter.
            if let Some(guard) = site.guards.iter().find(|guard| guard.is_around(prefix)).cloned() {
                site.guards.push(Guard { path: prefix.to_string(), ..guard });
            }
            let route = Route::new(handler.place.clone(), handler.path.clone(), upstream.clone());
            site.routes.push(Route { path: prefix.clone(), is_exact: *is_exact, compress: self.compress, ..route });
        }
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

fn headers(handler: &Json, plan: &mut Plan) {
    for (key, value) in handler.entries().iter().filter(|(key, _)| key != "handler") {
        let fields = value.get("set").map(Json::entries).unwrap_or_default();
        let hsts = fields.iter().find(|(name, _)| name.eq_ignore_ascii_case("strict-transport-security"));
        match hsts.and_then(|(_, values)| values.elements().first()) {
            Some(hsts) if key == "response" && hsts.text().starts_with("max-age=") && hsts.text().is_ascii() => {
                plan.set(&hsts.place, &hsts.path, "lb", "hsts", Setting::Text(hsts.text().to_owned()));
                fields
                    .iter()
                    .filter(|(name, _)| !name.eq_ignore_ascii_case("strict-transport-security"))
                    .for_each(|(_, field)| list(plan, field, NO_CHANGES));
                let others = value.entries().iter().filter(|(key, _)| !matches!(key.as_str(), "set" | "deferred"));
                others.for_each(|(_, other)| list(plan, other, NO_CHANGES));
            }
            _ => list(plan, value, NO_CHANGES),
        }
    }
}
