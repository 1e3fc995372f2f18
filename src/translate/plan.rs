//! The result of a translation: the applications and settings of a balancer, or of a backend.
//!
//! The translators for nginx, Caddy and scrimplb describe each site with a [`Site`]. This file turns these into
//! applications, and leaves out what scrimp would refuse.

mod canonical;
mod verdict;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use canonical::Alias;
use scrimp_model::app::{App, AppState, Offer, PATHS_MAX, RULES_MAX, Transport, Users};
use scrimp_model::name::{APP_NAME_BYTES_MAX, AppName, DomainPattern, HTTP_PORT, HTTPS_PORT, PathPrefix};

use super::backend::Backend;
use super::layout::{Draft, arrange};
use super::notes::{Notes, SourceLine};
use super::protection::leave_out_exposing_apps;
use super::site::{Health, Local, Sample, Site, SiteRedirect, Upstream};

/// Maximum number of backends that one application gets.
const BACKENDS_MAX: usize = 64;

/// The default of `lb.temporary-files.max-size`.
const TEMPORARY_BYTES_DEFAULT: u64 = 1 << 30;

/// The largest value of `lb.temporary-files.max-size`.
const TEMPORARY_BYTES_MAX: u64 = 1 << 40;

/// The longest `connect` timeout that is copied. A longer one would delay the failover to another backend too much.
const CONNECT_MAX: Duration = Duration::from_secs(10);

/// The note for the user when a translation leaves out a port because nginx or Caddy listened on it only at some of the
/// machine's addresses.
pub(super) const ONE_ADDRESS: &str = "scrimp opens all ports at the same addresses, so this is left out: it would be open \
                                      to other machines. Add an [[app]] that lists its clients in `clients`, or use a \
                                      second balancer with lb.bind";

/// The program whose configuration was read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Origin {
    /// nginx.
    #[default]
    Nginx,
    /// Caddy.
    Caddy,
    /// A balancer's configuration for scrimplb, another load balancer.
    ScrimplbBalancer,
    /// A backend's configuration for scrimplb, another load balancer.
    ScrimplbBackend,
}

/// A value in `config.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Setting {
    Flag(bool),
    Number(u64),
    Text(String),
    Texts(Vec<String>),
    Time(Duration),
}

/// A redirect from HTTP to HTTPS.
#[derive(Debug, Clone)]
pub(super) struct Redirect {
    pub(super) position: SourceLine,
    pub(super) setting: String,
    /// The hosts that clients request; empty for any host.
    pub(super) from: Vec<DomainPattern>,
    /// The hosts to which clients are redirected: either the same as `from`, or one other host.
    pub(super) to: Vec<DomainPattern>,
}

/// An application that was translated from the old server's configuration, with its backends.
#[derive(Debug, Clone)]
pub(super) struct Service {
    position: SourceLine,
    setting: String,
    pub(super) app: App,
    /// Whether clients speak TLS.
    is_secure: bool,
    pub(super) health: Option<Health>,
    pub(super) backends: Vec<Backend>,
    pub(super) local: Option<Local>,
}

/// The translated configuration. `Display` prints it as a `config.toml`.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The program whose configuration was read.
    pub origin: Origin,
    /// The notes for the user.
    pub notes: Notes,
    /// The sites of the old configuration. `finish` turns them into `services`.
    sites: Vec<Site>,
    pub(super) services: Vec<Service>,
    /// Settings by table and key.
    pub(super) settings: BTreeMap<&'static str, BTreeMap<&'static str, Setting>>,
    /// The paths of each certificate's chain file and key file.
    pub(super) certificates: Vec<(String, String)>,
    pub(super) redirects: Vec<Redirect>,
    aliases: Vec<Alias>,
    /// The password file that each list of basic authentication users was read from.
    pub(super) user_files: BTreeMap<Users, String>,
}

impl Plan {
    /// Whether the input had nothing that scrimp could serve.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.origin != Origin::ScrimplbBalancer
    }

    /// Whether scrimp gives the same responses as nginx or Caddy did, except for [`Notes::defaults`]. Always true for
    /// scrimplb.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        self.notes.findings.is_empty() || self.is_from_scrimplb()
    }

    fn is_from_scrimplb(&self) -> bool {
        matches!(self.origin, Origin::ScrimplbBalancer | Origin::ScrimplbBackend)
    }

    /// Whether the balancer will have certificates, from files or from automatic HTTPS.
    fn has_certificates(&self) -> bool {
        !self.certificates.is_empty() || self.settings.contains_key("lb.acme")
    }

    /// Sets `key` in `table` of the `config.toml`. If the key already has a different value, the longer of two
    /// durations wins, and otherwise the first value. The conflict gets a note for `setting` at `position`.
    pub(super) fn set(
        &mut self,
        position: &SourceLine,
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
                self.notes.advise(position, setting, message);
                Setting::Time(new.max(*old))
            }
            (Some(_), value) => {
                let message = format!("scrimp has one {table}.{key} for all sites: the first one counts");
                let loses_verification = key == "verify" && value == Setting::Text("on".to_owned());
                if loses_verification {
                    return self.notes.weaken(position, setting, message);
                }
                return self.notes.list(position, setting, message);
            }
        };

        entry.insert(key, next);
    }

    /// Returns `time` clamped to between 1 ms and 24 h, as the value for scrimp's setting `key`. Returns `None` if
    /// `time` is missing or zero. Adds a note for the user if it clamps or returns `None`.
    pub(super) fn time(
        &mut self,
        position: &SourceLine,
        setting: &str,
        key: &str,
        time: Option<Duration>,
    ) -> Option<Duration> {
        const MIN: Duration = Duration::from_millis(1);
        const MAX: Duration = Duration::from_hours(24);

        let Some(time) = time.filter(|time| !time.is_zero()) else {
            let message = format!("scrimp needs a duration above 0, so {key} keeps its default");
            self.notes.advise(position, setting, message);
            return None;
        };

        let clamped = time.clamp(MIN, MAX);
        if clamped != time {
            let message = format!("{key} is between 1 ms and 24 h: scrimp uses the nearest value");
            self.notes.advise(position, setting, message);
        }
        Some(clamped)
    }

    /// Sets the timeout `key` in `lb.timeouts`. `is_local` says whether the old server applied this timeout to only
    /// some requests.
    pub(super) fn set_time(
        &mut self,
        position: &SourceLine,
        setting: &str,
        key: &'static str,
        time: Option<Duration>,
        is_local: bool,
    ) {
        let Some(time) = self.time(position, setting, &format!("lb.timeouts.{key}"), time) else { return };
        if key == "connect" && time > CONNECT_MAX {
            let message = "this is not copied: scrimp tries another backend after lb.timeouts.connect, 2 s by default";
            return self.notes.advise(position, setting, message);
        }

        if is_local {
            let message = format!("this became lb.timeouts.{key}, which holds for all applications");
            self.notes.advise(position, setting, message);
        }

        self.set(position, setting, "lb.timeouts", key, Setting::Time(time));
    }

    /// Records the password file that `users` came from, so that the generated `users` setting can refer to that path.
    pub(super) fn add_users(&mut self, position: &SourceLine, setting: &str, users: &Users, file: &str) {
        let message = "this became `users`: the user scrimp must be able to read its file, and the application gets \
                       X-Forwarded-User in place of Authorization";
        self.notes.advise(position, setting, message);
        self.user_files.entry(users.clone()).or_insert_with(|| file.to_owned());
    }

    /// Adds a site of the old configuration. A site that only redirects is recorded as a redirect to HTTPS, or as
    /// another name of the host that it redirects to.
    pub(super) fn add_site(&mut self, mut site: Site) {
        site.weaker.clone_from(&self.notes.weaker);
        if site.is_unserved {
            return self.sites.push(site);
        }
        let Some(SiteRedirect { line, status, scheme, host }) = site.redirects_all() else {
            return self.sites.push(site);
        };

        let is_same_host = host == "$host" || site.domains.iter().map(ToString::to_string).eq([host]);
        let is_upgrade = scheme == "https" && !site.is_tls && site.port == HTTP_PORT;
        let is_alias = !is_same_host && scheme == site.scheme();
        if !is_upgrade && !is_alias {
            return self.sites.push(site);
        }

        let position = line.position.clone();
        let setting = line.setting.clone();
        if status != 301 {
            self.notes.list(&position, &setting, "scrimp redirects this with status 301, which browsers remember");
        }
        if !is_same_host {
            self.add_alias(&position, &setting, &site, host);
        }
        if is_upgrade {
            let to = if is_same_host { site.domains.clone() } else { host.parse().into_iter().collect() };
            self.redirects.push(Redirect { position, setting, from: site.domains, to });
        }
    }

    /// Adds the files of a certificate.
    pub(super) fn add_certificate(&mut self, position: &SourceLine, chain: &str, key: &str) {
        let is_file = |path: &str| path.starts_with('/') && !path.contains(|c: char| c.is_control() || c == '$');
        if !is_file(chain) || !is_file(key) {
            let message = "add the certificate yourself as [[lb.certificate]], with absolute paths";
            return self.notes.list(position, chain, message);
        }

        if chain.starts_with("/etc/letsencrypt/") {
            let message = "certbot cannot renew this without the old server. Before the certificate expires, remove \
                           [[lb.certificate]] and [lb.acme]: then scrimp gets certificates automatically";
            self.notes.advise(position, chain, message);
        }

        let pair = (chain.to_owned(), key.to_owned());
        if !self.certificates.contains(&pair) {
            self.certificates.push(pair);
        }
    }

    /// Turns the sites into applications. Leaves out applications that would let through requests which the old server
    /// blocked.
    fn add_services(&mut self) {
        let mut sites = std::mem::take(&mut self.sites);
        for site in sites.iter_mut().filter(|site| !site.is_unserved && !site.samples.is_empty()) {
            // A catch-all site that only refuses unknown hosts needs no application: scrimp responds to these with 404
            // anyway.
            let only_refuses_unknown_hosts = site.domains.is_empty() && site.samples.iter().all(Sample::serves_nothing);
            if !only_refuses_unknown_hosts {
                site.drafts = arrange(site, &mut self.notes);
            }
        }

        leave_out_exposing_apps(&mut sites, &self.redirects, &mut self.notes);

        for site in &sites {
            for draft in &site.drafts {
                self.add_draft(site, draft);
            }
        }
        self.sites = sites;
    }

    fn add_draft(&mut self, site: &Site, draft: &Draft) {
        let Upstream { protocol, policy, proxy_protocol, health, mut backends, local, .. } =
            Upstream::clone(&draft.target.upstream);
        let Some(first) = backends.first() else { return };

        let mut app = App {
            domains: site.domains.clone(),
            paths: vec![draft.path.clone()],
            settings: Arc::clone(&draft.settings),
            ..App::new(app_name(&site.name_of(draft)), protocol, first.port, site.port)
        };
        let settings = app.settings_mut();
        settings.policy = policy;
        settings.proxy_protocol = proxy_protocol;
        app.normalize();

        let position = draft.line.position.clone();
        let setting = draft.line.setting.clone();
        if backends.len() > BACKENDS_MAX {
            let message =
                format!("scrimp takes {BACKENDS_MAX} addresses in `backends`: put all into a file, and specify that");
            self.notes.list(&position, &setting, message);
            backends.truncate(BACKENDS_MAX);
        }

        if draft.serves_files() {
            let message = "a backend serves files, not the balancer: its [[app]] is a comment at the end of the \
                           configuration. Until that runs, these requests go to the application of a shorter path, or get 404";
            self.notes.list(&position, &setting, message);
        }

        self.services.push(Service { position, setting, app, is_secure: site.is_tls, health, backends, local });
    }

    /// Turns the sites into applications, and resolves conflicts between them.
    pub(super) fn finish(&mut self) {
        if let Some(tls) = self.settings.get_mut("lb.backend-tls")
            && tls.get("verify") == Some(&Setting::Text("off".to_owned()))
        {
            // Without verification, the other settings of `lb.backend-tls` have no effect, so drop them.
            tls.retain(|key, _| *key == "verify");
        }

        self.add_services();
        self.apply_aliases();
        self.join_ports();
        self.drop_plaintext_ports();
        self.drop_taken_routes();
        self.join_domains();
        self.check_redirects();
        self.join_paths();
        self.drop_beyond_limits();
        self.make_room_for_uploads();

        if matches!(self.origin, Origin::Nginx | Origin::Caddy) {
            self.notes.verdicts = self.sites.iter().filter_map(|site| self.verdict(site)).collect();
        }

        if self.origin != Origin::ScrimplbBackend {
            // Turn automatic HTTPS off unless the old server used it. By default, scrimp would get certificates, and
            // redirect sites that had no HTTPS before.
            let acme = self.settings.entry("lb.acme").or_default();
            acme.entry("mode").or_insert_with(|| Setting::Text("off".to_owned()));
        }
    }

    /// Raises the disk space for temporary files (`lb.temporary-files.max-size`) if the largest request body that an
    /// application allows (`max-body`) would not fit.
    fn make_room_for_uploads(&mut self) {
        for Service { position, setting, app, .. } in &self.services {
            if app.settings.body_conflict(TEMPORARY_BYTES_DEFAULT).is_none() {
                continue;
            }
            let limits = app.settings.all_rules().filter_map(|rule| rule.max_body?.on().copied());
            let Some(bytes) = limits.max() else { continue };

            let size =
                self.settings.entry("lb.temporary-files").or_default().entry("max-size").or_insert(Setting::Number(0));
            if let Setting::Number(size) = size {
                *size = bytes.get().clamp(*size, TEMPORARY_BYTES_MAX);
            }

            if let Some(message) = app.settings.body_conflict(TEMPORARY_BYTES_MAX) {
                self.notes.list(position, setting, message);
            }
        }
    }

    /// Drops applications on port 443 that duplicate one on port 80. scrimp serves an application of port 80 on both
    /// ports if there is a certificate for its domain.
    fn join_ports(&mut self) {
        let plaintext: Vec<Service> =
            self.services.iter().filter(|service| service.app.listen == HTTP_PORT).cloned().collect();

        self.services.retain(|service| {
            let is_duplicate = |other: &Service| {
                service.has_backends_of(other)
                    && other.app == App { name: other.app.name.clone(), listen: HTTP_PORT, ..service.app.clone() }
            };
            let is_https = service.is_secure && service.app.listen == HTTPS_PORT;
            !(is_https && !service.app.domains.is_empty() && plaintext.iter().any(is_duplicate))
        });
    }

    /// Drops plain HTTP applications on ports other than 80 if there are certificates: these ports then speak TLS.
    fn drop_plaintext_ports(&mut self) {
        if !self.has_certificates() {
            return;
        }

        let message = "with certificates, scrimp speaks HTTP without TLS only on port 80, so this port is left out: use \
                       port 80 with another host name, or a balancer of its own";
        let notes = &mut self.notes;
        self.services.retain(|Service { position, setting, app, is_secure, .. }| {
            let is_plaintext = !is_secure && app.listen != HTTP_PORT && app.protocol.transport() == Transport::Http;
            if is_plaintext {
                notes.list(position, &format!("{setting} (port {})", app.listen), message);
            }
            !is_plaintext
        });
    }

    /// Drops duplicate routes: each route belongs to the first application that has it, and each port to one transport.
    fn drop_taken_routes(&mut self) {
        let mut routes = HashSet::new();
        let mut ports = BTreeMap::new();
        let notes = &mut self.notes;

        self.services.retain_mut(|Service { position, setting, app, .. }| {
            let transport = app.protocol.transport();
            let is_free = transport == Transport::Udp || *ports.entry(app.listen).or_insert(transport) == transport;
            let path = app.paths_text().trim_end_matches('/').to_owned();
            let mut claim = |domain| is_free && routes.insert((app.listen, transport, domain, path.clone()));

            let domain_count = app.domains.len();
            let keeps_a_route = if domain_count == 0 {
                claim(None)
            } else {
                app.domains.retain(|domain| claim(Some(domain.clone())));
                !app.domains.is_empty()
            };

            if !keeps_a_route || app.domains.len() != domain_count {
                let message = "an earlier line has the same port, host and path, and takes precedence";
                notes.list(position, &format!("{setting} (port {})", app.listen), message);
            }
            keeps_a_route
        });
    }

    /// Merges applications that differ only in their domains.
    fn join_domains(&mut self) {
        let mut joined: Vec<Service> = Vec::new();
        for service in std::mem::take(&mut self.services) {
            match joined.iter_mut().find(|other| other.can_add_domains_of(&service)) {
                Some(other) => {
                    other.app.domains.extend(service.app.domains);
                    other.app.normalize();
                }
                None => joined.push(service),
            }
        }
        self.services = joined;
    }

    /// Merges applications that differ only in their paths and rules.
    fn join_paths(&mut self) {
        let mut joined: Vec<Service> = Vec::new();
        for service in std::mem::take(&mut self.services) {
            match joined.iter_mut().find(|other| other.can_add_paths_of(&service)) {
                Some(other) => {
                    other.app.paths.extend(service.app.paths);
                    other.app.settings_mut().rules.extend(service.app.settings.rules.iter().cloned());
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
        let secure: Vec<&App> =
            self.services.iter().filter(|service| service.is_secure).map(|service| &service.app).collect();
        let is_served = |domain: &DomainPattern| {
            secure.iter().any(|app| {
                app.listen == HTTPS_PORT && (app.domains.is_empty() || app.domains.iter().any(|own| own.covers(domain)))
            })
        };

        // Report redirects to HTTPS for hosts that scrimp does not serve on port 443. Skip Caddy: its redirects are
        // implicit, so there is no line of configuration to point to.
        if self.origin != Origin::Caddy {
            for Redirect { position, setting, to, .. } in &self.redirects {
                if secure.is_empty() || !to.iter().all(is_served) {
                    let message = "scrimp redirects hosts to HTTPS only if it serves them on port 443, which is not so for all \
                                   of these";
                    self.notes.list(position, setting, message);
                }
            }
        }

        // Report hosts that the old server kept on HTTP while it redirected others.
        let has_redirects = !self.redirects.is_empty();
        let will_redirect = has_redirects && self.has_certificates();
        for Service { position, setting, app, .. } in
            self.services.iter().filter(|service| service.app.listen == HTTP_PORT)
        {
            let is_redirected =
                |host| self.redirects.iter().flat_map(|redirect| &redirect.from).any(|from| from.covers(host));
            if will_redirect && (app.domains.is_empty() || !app.domains.iter().all(is_redirected)) {
                let message =
                    "scrimp redirects all hosts that have a certificate to HTTPS, or none: see lb.https-redirect";
                self.notes.list(position, setting, message);
            }
        }

        // Turn the redirect to HTTPS off if the old server had none. Keep it on when translating scrimplb, which
        // always redirects although its configuration does not say so.
        let serves_https = !self.certificates.is_empty() || secure.iter().any(|app| app.listen == HTTPS_PORT);
        if serves_https && !has_redirects && !self.is_from_scrimplb() {
            self.settings.entry("lb").or_default().insert("https-redirect", Setting::Flag(false));
        }
    }

    /// Drops the applications that scrimp would refuse, because they are invalid or do not fit into one offer.
    fn drop_beyond_limits(&mut self) {
        let mut dropped: Vec<Service> =
            self.services.extract_if(.., |service| !service.app.check().is_empty()).collect();
        for Service { position, setting, app, .. } in &dropped {
            let reason = app.check().first().map_or_default(ToString::to_string);
            let message = format!("scrimp would refuse this, so it is left out ({})", super::notes::shown(&reason));
            self.notes.list(position, setting, message);
        }
        let invalid_count = dropped.len();

        // All applications must fit into one offer. First drop those beyond the maximum number, and then drop more
        // until the offer is valid.
        dropped.extend(self.services.split_off(self.services.len().min(scrimp_model::app::APPS_MAX)));
        self.make_names_unique();
        let offer = |services: &[Service]| {
            Offer::new(services.iter().map(|service| (service.app.clone(), AppState::Ready)).collect())
        };
        while offer(&self.services).check().is_err() {
            dropped.extend(self.services.pop());
        }

        // Also drop each application that would inherit the requests of a dropped one. The dropped one's backend may
        // have required a login, which those requests would now bypass. `dropped` grows during this loop.
        let mut at = 0;
        while let Some(lost) = dropped.get(at).map(|lost| lost.app.clone()) {
            dropped.extend(self.services.extract_if(.., |service| service.may_replace(&lost)));
            at += 1;
        }

        for Service { position, setting, .. } in dropped.iter().skip(invalid_count) {
            let message = "this is more than one balancer takes, or would get the requests of an application that is left out: \
                           divide the sites among two clusters";
            self.notes.list(position, setting, message);
        }
    }

    /// Appends `-2`, `-3` and so on to names that an earlier application has.
    fn make_names_unique(&mut self) {
        /// The bytes that are reserved in an application's name for a suffix such as `-2`.
        const SUFFIX_BYTES: usize = 5;

        let mut names = HashSet::new();
        for Service { app, .. } in &mut self.services {
            let base: String = app.name.as_str().chars().take(APP_NAME_BYTES_MAX - SUFFIX_BYTES).collect();
            let mut number = 2;
            while !names.insert(app.name.clone()) {
                app.name = app_name(&format!("{base}-{number}"));
                number += 1;
            }
        }
    }
}

impl Service {
    /// Whether requests for `other` could be routed to this application if `other` is left out.
    fn may_replace(&self, other: &App) -> bool {
        let App { listen, domains, paths, .. } = &self.app;
        let has_port = *listen == other.listen || (*listen, other.listen) == (HTTP_PORT, HTTPS_PORT);
        let is_mine = |host| domains.iter().any(|own| own.covers(host));
        let covers = |path: &PathPrefix| other.paths.iter().any(|other| path.covers(other.as_str()));
        has_port && paths.iter().any(covers) && (domains.is_empty() || other.domains.iter().any(is_mine))
    }

    /// Whether both applications have domains, and differ in nothing else.
    fn can_add_domains_of(&self, other: &Self) -> bool {
        let both_have_domains = !self.app.domains.is_empty() && !other.app.domains.is_empty();
        both_have_domains
            && self.has_backends_of(other)
            && self.app == App { domains: self.app.domains.clone(), ..other.app.clone() }
    }

    /// Whether the applications differ only in name, paths and rules, and one application can hold those of both.
    fn can_add_paths_of(&self, other: &Self) -> bool {
        let App { paths, settings, .. } = &self.app;
        let rules = || settings.rules.iter().chain(&other.app.settings.rules);
        let has_room = rules().count() <= RULES_MAX / 2 && paths.len() < PATHS_MAX;

        // With `strip-path`, `/a/x` and `/b/x` both reach `/x` on the backend. A rule that protects one would have to
        // be repeated for the other, so do not merge applications with such rules.
        let can_share_rules = rules().all(|rule| {
            rule.extensions.is_empty() && rule.methods.is_empty() && !(settings.strip_path && rule.protects())
        });

        let overlap =
            |own: &PathPrefix, new: &PathPrefix| new.covers_any_case(own.as_str()) || own.covers_any_case(new.as_str());
        let has_overlap = paths.iter().any(|own| other.app.paths.iter().any(|new| overlap(own, new)));

        let remaining_values = |app: &App| {
            let mut app = App { name: app_name(""), paths: Vec::new(), ..app.clone() };
            app.settings_mut().rules.clear();
            app
        };

        has_room
            && can_share_rules
            && !has_overlap
            && self.has_backends_of(other)
            && remaining_values(&self.app) == remaining_values(&other.app)
    }

    fn has_backends_of(&self, other: &Self) -> bool {
        self.backends == other.backends && self.health == other.health && self.local == other.local
    }

    pub(super) fn serves_files(&self) -> bool {
        matches!(self.local, Some(Local::Files { .. }))
    }
}

/// Converts any text into a valid application name.
pub(super) fn app_name(text: &str) -> AppName {
    let dashed: String =
        text.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' }).collect();
    let short: String = dashed.trim_matches('-').chars().take(APP_NAME_BYTES_MAX).collect();
    short.parse().unwrap_or_else(|_| "app".parse().expect("\"app\" is a valid name"))
}
