//! Translates Caddy's JSON configuration, as `caddy adapt` prints it.

mod guards;
mod handlers;
mod headers;
mod label;
mod proxy;
mod routes;
mod tls;

use std::collections::{HashMap, HashSet};

use routes::Context;
use scrimp_model::name::{DomainPattern, HTTP_PORT, HTTPS_PORT, Port};

use super::FileSource;
use super::handling::Handling;
use super::json::Json;
use super::notes::{ERROR_PAGES, UNKNOWN};
use super::plan::{ONE_ADDRESS, Origin, Plan, Redirect, Setting};
use super::site::Site;

const BY_ITSELF: &str = "scrimp does this by itself";
const NO_LOG: &str = "scrimp logs requests only if you ask for it: add [lb.request-log], see monitoring.md";

/// The message about the defaults that differ, with Caddy's in parentheses. Caddy's values are from its manual.
const DEFAULTS: &str = "unless set, scrimp waits 2 s for a connection to a backend (Caddy: 3 s), 75 s between two requests \
    (5 min), 10 s for a request's header, 30 s for a client that pauses, and 1 h for a response, and it buffers 1GiB of \
    uploads (Caddy is more patient, and has no such limit): see [lb.timeouts] and [lb.temporary-files] in settings.md";

/// Adds the sites and settings of Caddy's configuration to `plan`. It also relabels the routes in `root` for messages.
pub(super) fn read(root: &mut Json, file_source: &dyn FileSource, plan: &mut Plan) {
    plan.origin = Origin::Caddy;
    plan.notes.defaults = Some(DEFAULTS);
    label::routes(root, "", "");

    for (key, value) in root.entries() {
        match key.as_str() {
            "apps" => {}
            "admin" | "storage" => plan.notes.skip(key, "scrimp has its own admin address, see monitoring.md"),
            "logging" => advise(plan, value, NO_LOG),
            _ => list(plan, value, UNKNOWN),
        }
    }

    let apps = root.get("apps").map_or_default(Json::entries);
    let tls = apps.iter().find_map(|(name, app)| (name == "tls").then_some(app));
    for (name, app) in apps {
        match name.as_str() {
            "http" => http(app, tls, file_source, plan),
            "tls" => tls::files(app, plan),
            _ => list(plan, app, "scrimp has no such part: leave it to Caddy or to another program"),
        }
    }
}

/// Reports a value that was not translated exactly, with its path in the JSON.
pub(super) fn list(plan: &mut Plan, json: &Json, message: impl Into<String>) {
    plan.notes.list(&json.position, &json.setting(), message);
}

/// Adds a note to the plan about a Caddy setting that needs the user's attention, although clients will get
/// the same responses from scrimp. The note includes the setting's JSON path.
pub(super) fn advise(plan: &mut Plan, json: &Json, message: impl Into<String>) {
    plan.notes.advise(&json.position, &json.setting(), message);
}

fn port_of(app: &Json, key: &str, default: Port) -> Port {
    app.text_of(key).and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// The inputs that all servers of Caddy's `http` app share.
struct Shared<'j> {
    /// The port at which Caddy speaks HTTP without TLS.
    http_port: Port,
    /// Caddy's `tls` app.
    tls: Option<&'j Json>,
    file_source: &'j dyn FileSource,
    /// The names of Caddy's IP matchers (`remote_ip`, `client_ip`) that can be translated, because they see the same
    /// client address as scrimp will.
    address_matchers: &'j [&'j str],
}

fn http(app: &Json, tls: Option<&Json>, file_source: &dyn FileSource, plan: &mut Plan) {
    let http_port = port_of(app, "http_port", HTTP_PORT);
    for (key, value) in app.entries() {
        match key.as_str() {
            "servers" => {
                let shared = Shared { http_port, tls, file_source, address_matchers: address_matchers(value) };
                for (_, server) in value.entries() {
                    self::server(server, &shared, plan);
                }
            }
            "http_port" | "https_port" => {}
            "grace_period" | "shutdown_delay" | "metrics" => plan.notes.skip(key, BY_ITSELF),
            _ => list(plan, value, UNKNOWN),
        }
    }
}

/// Returns the names of Caddy's IP matchers (`remote_ip`, `client_ip`) that see the same client address in all
/// `servers` as scrimp will. Only these can be translated to scrimp's IP allowlist, the setting `clients`.
fn address_matchers<'j>(servers: &'j Json) -> &'static [&'static str] {
    // scrimp has one list of trusted proxies for all ports, and takes the client's address from the header that such a
    // proxy sends. So Caddy's matcher `client_ip` agrees with scrimp only if all of Caddy's servers trust the same
    // static list of proxies.
    let proxies_of = |server: &'j Json| {
        server.get("trusted_proxies").map(|proxies| (proxies.text_of("source"), texts_of(proxies, "ranges")))
    };
    let proxies: Vec<_> = servers.entries().iter().map(|(_, server)| proxies_of(server)).collect();
    let are_same = proxies.iter().all(|of_server| *of_server == proxies[0]);

    // Without `trusted_proxies_strict`, Caddy takes the first address in the header, which a client can forge. scrimp
    // does not.
    let are_strict = servers.entries().iter().all(|(_, server)| {
        server.text_of("trusted_proxies_strict").is_some_and(|on| on != "0")
            && server.get("client_ip_headers").is_none()
    });

    match proxies.iter().flatten().next() {
        None => &["remote_ip", "client_ip"],
        Some((Some("static"), _)) if are_same && are_strict => &["client_ip"],
        Some(_) => &[],
    }
}

/// Returns the strings in the array at `key`. The list is empty if there is no such array.
fn texts_of<'j>(table: &'j Json, key: &str) -> Vec<&'j str> {
    table.get(key).into_iter().flat_map(Json::texts).collect()
}

/// Translates a server into one site for each of its ports and groups of hosts.
fn server(server: &Json, shared: &Shared<'_>, plan: &mut Plan) {
    server_settings(server, plan);
    let ports = listen_ports(server, plan);
    let routes = server.get("routes").map_or_default(Json::elements);

    for HostGroup { matchers, domains } in host_groups(routes, plan) {
        let guard = guards::of_server(server, &domains);
        let context = Context {
            routes,
            hosts: &matchers,
            file_source: shared.file_source,
            address_matchers: shared.address_matchers,
        };

        for &port in &ports {
            let site = Site::new(port, tls::is_secure(server, port, shared.http_port, &domains), domains.clone());
            let mut upstreams = HashMap::new();
            let site = site.sampled(&server.line(), &context.mentions(), |site, probe| {
                let handling = context.handle(site, probe, server, &mut upstreams, plan);
                match guard {
                    Some(setting) if handling.refusal().is_none() => {
                        Handling::unknown(setting.line(), "scrimp cannot follow this setting of the server")
                    }
                    _ => handling,
                }
            });

            if site.is_tls
                && (site.has_targets() || site.redirects_all().is_some())
                && let Some(matcher) = matchers.first()
            {
                tls::certificates(server, shared.tls, &matcher.position, &domains, plan);
                if port == HTTPS_PORT && redirects_to_https(server) {
                    plan.redirects.push(Redirect {
                        position: matcher.position.clone(),
                        setting: matcher.path.clone(),
                        from: domains.clone(),
                        to: domains.clone(),
                    });
                }
            }

            plan.add_site(site);
            plan.notes.weaker.clear();
        }
    }
}

/// Whether Caddy's automatic redirects from HTTP to HTTPS are enabled for a server.
fn redirects_to_https(server: &Json) -> bool {
    server.get("automatic_https").is_none_or(|options| options.text_of("disable_redirects") != Some("true"))
}

/// Translates the settings of a server that apply to all of its sites, and reports those that scrimp does not have.
fn server_settings(server: &Json, plan: &mut Plan) {
    for (key, value) in server.entries() {
        let time = value.duration();
        match key.as_str() {
            "listen" | "routes" | "automatic_https" | "tls_connection_policies" => {}
            "idle_timeout" => plan.set_time(&value.position, &value.path, "idle", time, false),
            "read_header_timeout" => plan.set_time(&value.position, &value.path, "header", time, false),
            "read_timeout" | "write_timeout" => {
                let message = "this limits a whole body, and became lb.timeouts.body-progress, which limits its pauses";
                advise(plan, value, message);
                plan.set_time(&value.position, &value.path, "body-progress", time, false);
            }
            "max_header_bytes" => {
                advise(plan, value, "this is not copied: set lb.limits.header-bytes, 32KiB by default");
            }
            "trusted_proxies" if value.text_of("source") == Some("static") => {
                let ranges = Setting::Texts(texts_of(value, "ranges").into_iter().map(str::to_owned).collect());
                plan.set(&value.position, &value.path, "lb", "trusted-proxies", ranges);
            }
            "logs" => advise(plan, value, NO_LOG),
            "protocols"
            | "keepalive_interval"
            | "keepalive_idle"
            | "keepalive_count"
            | "strict_sni_host"
            | "metrics"
            | "enable_full_duplex"
            | "trusted_proxies_strict" => plan.notes.skip(key, BY_ITSELF),
            "errors" => list(plan, value, ERROR_PAGES),
            _ => list(plan, value, UNKNOWN),
        }
    }

    if let Some(options) = server.get("automatic_https") {
        options.note_unknown_keys(&["disable", "disable_redirects", "skip"], &mut plan.notes);
    }
    tls::policies(server, plan);
}

/// Returns the ports at which a server listens on all addresses, and reports its other `listen` entries.
fn listen_ports(server: &Json, plan: &mut Plan) -> Vec<Port> {
    let mut ports = Vec::new();
    for address in server.get("listen").map_or_default(Json::elements) {
        match address.text().strip_prefix(':').and_then(|port| port.parse::<Port>().ok()) {
            Some(port) => ports.push(port),
            None => list(plan, address, ONE_ADDRESS),
        }
    }
    ports
}

/// Hosts that the same `host` matchers match, and that therefore have the same routes.
#[derive(Default)]
struct HostGroup<'j> {
    matchers: Vec<&'j Json>,
    domains: Vec<DomainPattern>,
}

/// Groups the hosts that `routes` mention. The last group is empty, and stands for all other hosts.
fn host_groups<'j>(routes: &'j [Json], plan: &mut Plan) -> Vec<HostGroup<'j>> {
    let mut matchers = Vec::new();
    host_matchers(routes, &mut matchers, plan);

    let mut groups: Vec<HostGroup<'_>> = Vec::new();
    let mut seen = HashSet::new();
    for domain in matchers.iter().flat_map(|(_, domains)| domains).filter(|domain| seen.insert(*domain)) {
        let has_domain = |domains: &[DomainPattern]| domains.iter().any(|other| other.covers(domain));
        let matching =
            matchers.iter().filter(|(_, domains)| has_domain(domains)).map(|(matcher, _)| *matcher).collect();
        match groups.iter_mut().find(|group| group.matchers == matching) {
            Some(group) => group.domains.push(domain.clone()),
            None => groups.push(HostGroup { matchers: matching, domains: vec![domain.clone()] }),
        }
    }

    let is_wildcard = |domain: &DomainPattern| matches!(domain, DomainPattern::Wildcard(_));
    let has_any_host = routes.iter().any(|route| route.get("match").is_none());
    for (matcher, _) in matchers.iter().filter(|(_, domains)| has_any_host && domains.iter().any(is_wildcard)) {
        list(
            plan,
            matcher,
            "in scrimp, * stands for several labels too. Caddy gave such hosts to its site for any host",
        );
    }

    groups.push(HostGroup::default());
    groups
}

/// Collects the `host` matchers of these routes and their subroutes, each with its valid hosts.
fn host_matchers<'j>(routes: &'j [Json], all: &mut Vec<(&'j Json, Vec<DomainPattern>)>, plan: &mut Plan) {
    for route in routes {
        let matchers = route.get("match").map_or_default(Json::elements);
        for hosts in matchers.iter().filter_map(|matcher| matcher.get("host")) {
            let domain = |host: &Json| {
                let domain = host.text().parse::<DomainPattern>();
                domain.map_err(|_| list(plan, host, "scrimp knows hosts like www.example.com and *.example.com")).ok()
            };
            all.push((hosts, hosts.elements().iter().filter_map(domain).collect()));
        }

        for handler in route.get("handle").map_or_default(Json::elements) {
            host_matchers(handler.get("routes").map_or_default(Json::elements), all, plan);
        }
    }
}
