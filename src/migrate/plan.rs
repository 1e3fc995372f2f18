//! The result of a migration: the applications and settings of a balancer, or of a backend.
//!
//! The translators for nginx, Caddy and scrimplb describe each site with a [`Site`]. This file turns these into
//! applications, and leaves out what scrimp would refuse.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use scrimp_model::app::{App, AppState, Clients, Offer, PolicyName, Protocol, ProxyProtocol, Transport};
use scrimp_model::name::{AppName, DomainPattern, PathPrefix, Port};

use super::backend::Backend;
use super::notes::{Notes, SourceLine};
use super::protection::{Extent, Guard, Protection};

pub(super) const HTTP: Port = const { Port::new(80).unwrap() };
pub(super) const HTTPS: Port = const { Port::new(443).unwrap() };
/// Maximum number of backends that one application gets.
const BACKENDS_MAX: usize = 64;
/// The message for redirects to another host.
pub(super) const OTHER_HOST: &str = "scrimp leads no host to another one: add the hosts that are redirected here to \
                                     `domains` of the application, and let that redirect them";
/// The message for a port that the old server opened at some addresses only.
pub(super) const ONE_ADDRESS: &str = "scrimp opens all ports at the same addresses, so this is left out: it would be open \
                                      to other machines. Add an [[app]] that names its clients in `clients`, or use a \
                                      second balancer with lb.bind";

/// The program whose configuration was read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Origin {
    /// nginx.
    #[default]
    Nginx,
    /// Caddy.
    Caddy,
    /// scrimplb, on a balancer.
    ScrimplbBalancer,
    /// scrimplb, on a backend.
    ScrimplbBackend,
}

/// A value in `scrimp.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Setting {
    Flag(bool),
    Number(u64),
    Text(String),
    Texts(Vec<String>),
    Time(Duration),
}

/// The HTTP health check of an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) path: String,
    pub(super) interval: Option<Duration>,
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
}

/// A path of a site and the upstream that serves it.
#[derive(Debug, Clone)]
pub(super) struct Route {
    pub(super) place: SourceLine,
    /// The setting, for messages.
    pub(super) setting: String,
    pub(super) path: PathPrefix,
    /// Whether the old server passed on only this path, and none below it.
    pub(super) is_exact: bool,
    pub(super) upstream: Upstream,
    pub(super) compress: bool,
    /// Whether the old server was told not to buffer request bodies.
    pub(super) streams_requests: bool,
}

impl Route {
    /// Returns a route for all paths, with the default settings.
    pub(super) fn new(place: SourceLine, setting: String, upstream: Upstream) -> Self {
        let path = PathPrefix::root();
        Self { place, setting, path, is_exact: false, upstream, compress: false, streams_requests: false }
    }

    /// Returns the guard that stands for this route if it is left out.
    fn into_guard(self) -> Guard {
        let extent = if self.is_exact { Extent::Exact } else { Extent::Prefix };
        Guard { place: self.place, setting: self.setting, path: self.path.to_string(), extent }
    }
}

/// The hosts, ports and paths of one server block.
#[derive(Debug, Clone, Default)]
pub(super) struct Site {
    /// The ports, each with whether clients speak TLS there.
    pub(super) ports: Vec<(Port, bool)>,
    /// The hosts; empty for any host.
    pub(super) domains: Vec<DomainPattern>,
    pub(super) routes: Vec<Route>,
    /// The clients that may connect. `None`: the default of scrimp.
    pub(super) clients: Option<Clients>,
    pub(super) guards: Vec<Guard>,
    /// Whether its guards also hold for the hosts of all other sites at its ports.
    pub(super) hides_all_hosts: bool,
}

impl Site {
    pub(super) fn has_port(&self, port: Port) -> bool {
        self.ports.iter().any(|(own, _)| *own == port)
    }

    /// Returns the route with the longest prefix that covers `path`. Exact routes do not count.
    pub(super) fn prefix_route(&self, path: &PathPrefix) -> Option<&Route> {
        let routes = self.routes.iter().filter(|route| !route.is_exact && route.path.covers(path.as_str()));
        routes.max_by_key(|route| route.path.as_str().len())
    }

    /// Keeps the routes that can become applications. The others become guards, unless their backends keep the requests.
    fn choose_routes(&mut self, notes: &mut Notes) {
        let mut kept: Vec<Route> = Vec::new();
        for route in self.routes.clone() {
            let has_same_path = |other: &Route| other.path.segments().eq(route.path.segments());
            let outer = self.prefix_route(&route.path).filter(|_| route.is_exact);
            if outer.is_some_and(|outer| outer.upstream == route.upstream) {
                continue;
            }
            let message = if route.is_exact && outer.is_none_or(has_same_path) {
                "scrimp would pass on the paths below this one too, so this is left out. If the application may get \
                 them, make this a prefix and run this again"
            } else if kept.iter().any(|other| has_same_path(other) && other.upstream != route.upstream) {
                "scrimp has one application for a path with and without the last slash, so this is left out"
            } else {
                if route.is_exact {
                    notes.list(&route.place, &route.setting, "scrimp uses this for the paths below it too");
                }
                kept.push(route);
                continue;
            };
            notes.list(&route.place, &route.setting, message);
            self.guards.push(route.into_guard());
        }
        self.routes = kept;
    }
}

/// A redirect from HTTP to HTTPS.
#[derive(Debug, Clone)]
pub(super) struct Redirect {
    pub(super) place: SourceLine,
    pub(super) setting: String,
    /// The hosts that clients ask for; empty for any host.
    pub(super) from: Vec<DomainPattern>,
    /// The hosts to which clients are redirected: the same ones, or another one for all.
    pub(super) to: Vec<DomainPattern>,
}

/// An application with its backends.
#[derive(Debug, Clone)]
pub(super) struct Service {
    place: SourceLine,
    setting: String,
    pub(super) app: App,
    /// Whether clients speak TLS.
    is_secure: bool,
    pub(super) health: Option<Health>,
    pub(super) backends: Vec<Backend>,
}

/// The translated configuration. `Display` prints it as a `scrimp.toml`.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The program whose configuration was read.
    pub origin: Origin,
    /// The notes for the user.
    pub notes: Notes,
    /// The sites of the old configuration. They become `services` when all are known.
    sites: Vec<Site>,
    pub(super) services: Vec<Service>,
    /// Whether an application is left out because the old server protected it.
    pub(super) has_protected_routes: bool,
    /// Settings by table and key.
    pub(super) settings: BTreeMap<&'static str, BTreeMap<&'static str, Setting>>,
    /// The files of the certificates: chain and key.
    pub(super) certificates: Vec<(String, String)>,
    pub(super) redirects: Vec<Redirect>,
    /// Names for parts of the input that messages would otherwise call by their path, such as
    /// `apps.http.servers.srv0.routes[0]`.
    pub(super) labels: Vec<(String, String)>,
}

impl Plan {
    /// Whether the input had nothing that scrimp could serve.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.origin != Origin::ScrimplbBalancer
    }

    /// Sets a value. On a conflict, the longer of two durations wins, and otherwise the first value; a note says so.
    pub(super) fn set(
        &mut self,
        place: &SourceLine,
        setting: &str,
        table: &'static str,
        key: &'static str,
        value: Setting,
    ) {
        let entry = self.settings.entry(table).or_default();
        let next = match (entry.get(key), value) {
            (None, value) => value,
            (Some(old), value) if *old == value => return,
            (Some(Setting::Time(old)), Setting::Time(new)) => {
                let message = format!("scrimp has one {table}.{key} for all sites: the longest time counts");
                self.notes.list(place, setting, message);
                Setting::Time(new.max(*old))
            }
            (Some(_), _) => {
                let message = format!("scrimp has one {table}.{key} for all sites: the first one counts");
                return self.notes.list(place, setting, message);
            }
        };
        entry.insert(key, next);
    }

    /// Sets a key of `lb.timeouts`, clamped to between 1 ms and 24 h. Reports `None` as an invalid duration.
    pub(super) fn set_time(&mut self, place: &SourceLine, setting: &str, key: &'static str, time: Option<Duration>) {
        const RANGE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(24 * 3600));
        match time {
            Some(time) => self.set(place, setting, "lb.timeouts", key, Setting::Time(time.clamp(RANGE.0, RANGE.1))),
            None => self.notes.list(place, setting, format!("this is not a duration: set lb.timeouts.{key} yourself")),
        }
    }

    /// Adds a site.
    pub(super) fn add_site(&mut self, site: Site) {
        self.sites.push(site);
    }

    /// Adds a redirect of a whole site to HTTPS at the hosts `to`.
    pub(super) fn add_redirect(&mut self, place: &SourceLine, setting: &str, site: &Site, to: Vec<DomainPattern>) {
        if to != site.domains {
            self.notes.list(place, setting, OTHER_HOST);
        }
        if site.ports.iter().any(|(_, is_tls)| !is_tls) {
            let (place, setting, from) = (place.clone(), setting.to_owned(), site.domains.clone());
            self.redirects.push(Redirect { place, setting, from, to });
        }
    }

    /// Adds the files of a certificate.
    pub(super) fn add_certificate(&mut self, place: &SourceLine, chain: &str, key: &str) {
        let is_file = |path: &str| path.starts_with('/') && !path.contains(|c: char| c.is_control() || c == '$');
        if !is_file(chain) || !is_file(key) {
            let message = "add the certificate yourself as [[lb.certificate]], with absolute paths";
            return self.notes.list(place, chain, message);
        }
        if chain.starts_with("/etc/letsencrypt/") {
            let message = "certbot cannot renew this without the old server. Before the certificate expires, remove \
                           [[lb.certificate]] and [lb.https]: then scrimp gets certificates automatically";
            self.notes.list(place, chain, message);
        }
        let pair = (chain.to_owned(), key.to_owned());
        if !self.certificates.contains(&pair) {
            self.certificates.push(pair);
        }
    }

    /// Turns the sites into applications. Leaves out those that would expose what the old server protected.
    fn add_services(&mut self) {
        let mut sites = std::mem::take(&mut self.sites);
        for site in &mut sites {
            site.choose_routes(&mut self.notes);
        }
        let redirects = self.redirects.clone();
        let protection = Protection::new(&sites, &redirects);
        for site in &sites {
            for route in &site.routes {
                for (listen, is_secure) in &site.ports {
                    if protection.allows(site, route, *listen, &mut self.notes) {
                        self.add_route(site, route, *listen, *is_secure);
                    } else {
                        self.has_protected_routes = true;
                    }
                }
            }
        }
    }

    fn add_route(&mut self, site: &Site, route: &Route, listen: Port, is_secure: bool) {
        let Upstream { name, protocol, policy, proxy_protocol, health, backends } = &route.upstream;
        let Some(first) = backends.first() else { return };
        let host = site.domains.first().map_or_else(|| "web".to_owned(), |domain| domain.to_string().replace("*.", ""));
        let name = if name.is_empty() { format!("{host}{}", route.path) } else { name.clone() };
        let mut app = App {
            domains: site.domains.clone(),
            paths: vec![route.path.clone()],
            ..App::new(app_name(&name), *protocol, first.port, listen)
        };
        let settings = app.settings_mut();
        settings.policy = *policy;
        settings.proxy_protocol = *proxy_protocol;
        settings.compress = route.compress;
        settings.buffer_requests = route.streams_requests.then_some(false);
        settings.clients.clone_from(&site.clients);
        app.normalize();
        let (place, setting) = (route.place.clone(), route.setting.clone());
        let mut backends = backends.clone();
        if backends.len() > BACKENDS_MAX {
            let message =
                format!("scrimp takes {BACKENDS_MAX} addresses in `backends`: put all into a file, and name that");
            self.notes.list(&place, &setting, message);
            backends.truncate(BACKENDS_MAX);
        }
        self.services.push(Service { place, setting, app, is_secure, health: health.clone(), backends });
    }

    /// Turns the sites into applications, and resolves conflicts between them.
    pub(super) fn finish(&mut self) {
        if let Some(tls) = self.settings.get_mut("lb.backend-tls")
            && tls.get("verify") == Some(&Setting::Text("off".to_owned()))
        {
            // The other settings have no effect then.
            tls.retain(|key, _| *key == "verify");
        }
        self.add_services();
        self.join_ports();
        self.drop_clear_ports();
        self.drop_taken_routes();
        self.join_domains();
        self.check_redirects();
        self.drop_beyond_limits();
        if self.origin != Origin::ScrimplbBackend {
            // Without a setting, scrimp gets certificates and redirects sites that had no HTTPS before.
            let https = self.settings.entry("lb.https").or_default();
            https.entry("mode").or_insert_with(|| Setting::Text("off".to_owned()));
        }
        for (path, label) in &self.labels {
            self.notes.rename(&format!("{path}."), &format!("{label}: "));
        }
    }

    /// Drops applications on port 443 that duplicate one on port 80: scrimp serves that on both ports if there is a
    /// certificate for its domain.
    fn join_ports(&mut self) {
        let clear: HashSet<String> =
            self.services.iter().filter(|one| one.app.listen == HTTP).map(Service::key).collect();
        self.services.retain(|one| {
            !(one.is_secure && one.app.listen == HTTPS && !one.app.domains.is_empty() && clear.contains(&one.key()))
        });
    }

    /// Drops plain HTTP applications on ports other than 80 if there are certificates: these ports then speak TLS.
    fn drop_clear_ports(&mut self) {
        if self.certificates.is_empty() && !self.settings.contains_key("lb.https") {
            return;
        }
        let message = "with certificates, scrimp speaks HTTP without TLS only on port 80, so this port is left out: use \
                       port 80 with another host name, or a balancer of its own";
        let notes = &mut self.notes;
        self.services.retain(|one| {
            let is_clear = !one.is_secure && one.app.listen != HTTP && one.app.protocol.transport() == Transport::Http;
            if is_clear {
                notes.list(&one.place, &format!("{} (port {})", one.setting, one.app.listen), message);
            }
            !is_clear
        });
    }

    /// Drops duplicate routes: each route belongs to the first application that has it, and each port to one transport.
    fn drop_taken_routes(&mut self) {
        let (mut routes, mut ports) = (HashSet::new(), BTreeMap::new());
        let notes = &mut self.notes;
        self.services.retain_mut(|Service { place, setting, app, .. }| {
            let transport = app.protocol.transport();
            let is_free = transport == Transport::Udp || *ports.entry(app.listen).or_insert(transport) == transport;
            let path = app.paths_text().trim_end_matches('/').to_owned();
            let mut claim = |domain| is_free && routes.insert((app.listen, transport, domain, path.clone()));
            let had_domains = app.domains.len();
            let is_first = if had_domains == 0 {
                claim(None)
            } else {
                app.domains.retain(|domain| claim(Some(domain.clone())));
                !app.domains.is_empty()
            };
            if !is_first || app.domains.len() != had_domains {
                let message = "an earlier line has the same port, host and path, and counts";
                notes.list(place, &format!("{setting} (port {})", app.listen), message);
            }
            is_first
        });
    }

    /// Merges applications that differ only in their domains.
    fn join_domains(&mut self) {
        let mut joined: Vec<Service> = Vec::new();
        for service in std::mem::take(&mut self.services) {
            let is_same = |other: &&mut Service| {
                let domains = &other.app.domains;
                let both_have = !domains.is_empty() && !service.app.domains.is_empty();
                let app = App { domains: domains.clone(), ..service.app.clone() };
                both_have && other.app == app && other.backends == service.backends && other.health == service.health
            };
            match joined.iter_mut().find(is_same) {
                Some(other) => {
                    other.app.domains.extend(service.app.domains);
                    other.app.normalize();
                }
                None => joined.push(service),
            }
        }
        self.services = joined;
    }

    /// Reports redirects to HTTPS that scrimp cannot reproduce, and turns `lb.https-redirect` off if the old server had
    /// none. Port 80 redirects automatically if the host is served only on port 443.
    fn check_redirects(&mut self) {
        let secure: Vec<&App> = self.services.iter().filter(|one| one.is_secure).map(|one| &one.app).collect();
        let is_served = |domain: &DomainPattern| {
            secure.iter().any(|app| {
                app.listen == HTTPS && (app.domains.is_empty() || app.domains.iter().any(|mine| mine.covers(domain)))
            })
        };
        // Caddy's redirects are implicit, so there is no line to report.
        for Redirect { place, setting, to, .. } in self.redirects.iter().filter(|_| self.origin != Origin::Caddy) {
            if secure.is_empty() || !to.iter().all(is_served) {
                let message = "scrimp redirects hosts to HTTPS only if it serves them on port 443, which is not so for all \
                               of these";
                self.notes.list(place, setting, message);
            }
        }
        // scrimplb always redirects.
        let is_scrimplb = matches!(self.origin, Origin::ScrimplbBalancer | Origin::ScrimplbBackend);
        if !is_scrimplb && self.redirects.is_empty() && secure.iter().any(|app| app.listen == HTTPS) {
            self.settings.entry("lb").or_default().insert("https-redirect", Setting::Flag(false));
        }
    }

    fn drop_beyond_limits(&mut self) {
        // Cut to the maximum number of applications first. The loop below then drops more until the offer is valid.
        let rest = self.services.split_off(self.services.len().min(scrimp_model::app::APPS_MAX));
        let mut dropped: Vec<Service> = rest;
        let offer = |services: &[Service]| Offer {
            apps: services.iter().map(|one| (one.app.clone(), AppState::Ready)).collect(),
        };
        self.make_names_unique();
        while offer(&self.services).check().is_err() {
            dropped.extend(self.services.pop());
        }
        // The backend of a dropped application may check a login, so no other one may get its requests.
        let mut at = 0;
        while let Some(lost) = dropped.get(at).map(|lost| lost.app.clone()) {
            dropped.extend(self.services.extract_if(.., |one| one.may_replace(&lost)));
            at += 1;
        }
        for Service { place, setting, .. } in &dropped {
            self.notes.list(
                place,
                setting,
                "this is more than one balancer takes: divide the sites among two clusters",
            );
        }
    }

    fn make_names_unique(&mut self) {
        let mut names = HashSet::new();
        for Service { app, .. } in &mut self.services {
            let base: String = app.name.as_str().chars().take(58).collect();
            let mut number = 2;
            while !names.insert(app.name.clone()) {
                app.name = app_name(&format!("{base}-{number}"));
                number += 1;
            }
        }
    }
}

impl Service {
    /// Whether this application may get requests of `other`, if that is left out.
    fn may_replace(&self, other: &App) -> bool {
        let App { listen, domains, paths, .. } = &self.app;
        let has_port = *listen == other.listen || (*listen, other.listen) == (HTTP, HTTPS);
        let is_mine = |host| domains.iter().any(|own| own.covers(host));
        let covers = |path: &PathPrefix| other.paths.iter().any(|other| path.covers(other.as_str()));
        has_port && paths.iter().any(covers) && (domains.is_empty() || other.domains.iter().any(is_mine))
    }

    /// Returns everything but the listen port and the name, as text.
    fn key(&self) -> String {
        let App { protocol, domains, paths, settings, .. } = &self.app;
        format!("{protocol} {domains:?} {paths:?} {settings:?} {:?} {:?}", self.health, self.backends)
    }
}

/// Converts any text into a valid application name.
fn app_name(text: &str) -> AppName {
    let dashed: String =
        text.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' }).collect();
    let short: String = dashed.trim_matches('-').chars().take(63).collect();
    short.parse().unwrap_or_else(|_| "app".parse().expect("\"app\" is a valid name"))
}
