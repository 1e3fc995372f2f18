//! Reads the applications and their health checks from `[[app]]` and `--app SPEC`.

mod files;
mod health;
mod help;
mod rules;
mod spec;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use files::FilesConfig;
pub(super) use help::keys_help;
use rules::RuleReader;
use scrimp_external_discovery::Engine;
use scrimp_health::{Check, CheckOptions};
use scrimp_model::app::{
    App, AppLimits, AppSettings, AppState, AppStatus, Offer, OfferError, PolicyName, Protocol, ProxyProtocol, Transport,
};
use scrimp_model::name::{
    AppName, DomainPattern, HTTP_PORT, PathPrefix, Port, ProgramName, SiteName, SmokePath, Weight,
};
use scrimp_model::tunnel::{INTERNAL_LISTEN, SOCKET_PORT};
pub(super) use spec::spec_table;

use super::error::{ErrorCollector, SourcePosition};
use super::section::Section;
use super::texts::TextReader;
use super::tree::{Node, Value, quote};
use super::value;

/// An application and its health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppConfig {
    /// The application as the backend advertises it, normalized.
    pub app: App,
    /// Whether the port is chosen when the program is started. Until then, `app.port` has no meaning.
    pub has_auto_port: bool,
    /// The program that serves the application, if scrimp runs it.
    pub program: Option<ProgramName>,
    /// The site whose file has the application. `None` for the main file, a flag or a container's label.
    pub site: Option<SiteName>,
    /// The address that health checks and the tunnel connect to, at the application's port. With `None`, the node
    /// tries the loopback addresses and its own address.
    pub address: Option<IpAddr>,
    /// The Unix socket at which the application listens, in place of a port. If it is set, `app.port` is
    /// [`SOCKET_PORT`].
    pub socket: Option<PathBuf>,
    /// The kind of health check.
    pub health: Check,
    /// The optional settings of the health check: a separate port to probe, and the HTTP statuses that count as
    /// healthy.
    pub health_options: CheckOptions,
    /// The time between two health checks while the application is healthy.
    pub health_interval: Duration,
    /// The service discovery sources that list the application's backends, for backends that do not run scrimp. Only
    /// balancers use them.
    pub backends: Vec<scrimp_external_discovery::Source>,
    /// The directory that this node serves at `app.port`. Such an application needs no program, even with port `auto`.
    pub files: Option<FilesConfig>,
    /// The files that the key `users` refers to, in the application and in its rules. Their content is in `app`.
    pub users_files: Vec<PathBuf>,
}

impl AppConfig {
    /// Returns whether only a backend can offer the application, because it has port `auto` or `files`.
    #[must_use]
    pub fn needs_backend(&self) -> bool {
        self.backends.is_empty() && (self.has_auto_port || self.files.is_some())
    }

    /// Returns whether the application has the name of `old`, and each of its routes.
    #[must_use]
    pub fn fully_replaces(&self, old: &Self) -> bool {
        let own: BTreeSet<_> = route_keys(&self.app).into_iter().collect();
        self.app.name == old.app.name && route_keys(&old.app).iter().all(|route| own.contains(route))
    }

    /// Returns a message for each configuration key that is set but has no effect on this kind of application.
    #[must_use]
    pub fn ignored_keys(&self) -> Vec<String> {
        let mut messages = Vec::new();

        let protocol = self.app.protocol;
        let checks_only_port =
            !matches!(protocol, Protocol::Http | Protocol::Https) && self.health_options.port.is_none();
        if checks_only_port && matches!(self.health, Check::Http { .. }) {
            messages.push(format!(
                "the path in `health` has no effect: of {protocol} applications, only the port is tested"
            ));
        }

        if self.address.is_some() && !self.backends.is_empty() {
            messages.push("`address` has no effect: each of the `backends` is checked at its own address".to_owned());
        }
        messages
    }
}

/// An application and the source position in the configuration that defines it.
pub(super) type PositionedApp = (SourcePosition, AppConfig);

/// Reads the table of one application. Returns `None` if it has errors, which are recorded.
pub(super) fn read<'n>(mut section: Section<'n>, reader: &'n TextReader) -> Option<PositionedApp> {
    // Read all keys before the first early return, so that the user gets the errors of all of them at once. `require`
    // and `take_or` record an error and return `None`.
    let name = section.require("name", "for example name = \"web\"", value::parse::<AppName>);
    let has_socket = section.has("socket");
    let socket = section.take_or("socket", None, |node| socket_path(node).map(Some));
    // `Some(None)` means that the application has no fixed port, because it has a socket or the port `auto`.
    let port = if has_socket {
        section.take("port", port_or_auto);
        Some(None)
    } else {
        section.require("port", "the port where the application runs on this machine", port_or_auto)
    };
    let has_no_fixed_port = port == Some(None);
    let has_auto_port = has_no_fixed_port && !has_socket;

    let protocol = section.take_or("protocol", Protocol::Http, value::parse);
    if let Some(Some(port)) = port
        && !section.was_given("protocol")
    {
        check_port_is_for_http(&section, port);
    }

    let address = section.take_or("address", None, |node| health_address(node).map(Some));
    let is_internal = section.take_or("internal", false, value::boolean) != Some(false);
    let listen = section.take_or("listen", None, |node| value::port(node).map(Some));
    let domains = section.take_list("domains", value::parse::<DomainPattern>).unwrap_or_default();
    let paths =
        section.take_non_empty_list("path", value::parse::<PathPrefix>).unwrap_or_else(|| vec![PathPrefix::root()]);
    let backends = section.take_list("backends", value::parse::<scrimp_external_discovery::Source>).unwrap_or_default();
    let program = section.take_or("program", None, |node| value::parse(node).map(Some));
    let weight = section.take_or("weight", Weight::default(), weight);
    let files = files::read(&mut section);
    let mut rule_reader = RuleReader::new(reader);
    let settings = read_settings(&mut section, &mut rule_reader, protocol);

    let is_http = protocol.is_none_or(|protocol| protocol.transport() == Transport::Http);
    if has_no_fixed_port && !is_http && !is_internal && !section.was_given("listen") {
        let cause = if has_socket { "a socket" } else { "port auto" };
        let message =
            format!("listen is missing: with {cause}, specify the port at which balancers serve the application");
        section.add_error(section.own_position().clone(), message);
    }

    let health = health::read(&mut section, protocol);
    if has_auto_port && health.as_ref().is_some_and(|health| health.options.port.is_some()) {
        let message = "with port auto, a new program runs alongside the old one, and both cannot have the port of the \
                       health check: remove that port, or write the application's port";
        section.add_error(section.position("health"), message);
    }

    reject_unsupported_keys(&section, protocol, is_internal);
    section.finish_keys();

    if section.is_invalid("domains") || section.is_invalid("path") {
        return None;
    }

    let port = port?;
    let listen = match listen? {
        _ if is_internal => INTERNAL_LISTEN,
        Some(listen) => listen,
        None if is_http => HTTP_PORT,
        None => port.unwrap_or(HTTP_PORT),
    };
    if listen == INTERNAL_LISTEN && !is_internal {
        let message = format!("port {listen} is reserved for the tunnel: set listen to another");
        section.add_error(section.position("listen"), message);
    }

    let mut app = App {
        name: name?,
        protocol: protocol?,
        port: port.unwrap_or(if has_socket { SOCKET_PORT } else { listen }),
        listen,
        domains,
        paths,
        weight: weight?,
        settings: Arc::new(AppSettings { serves_files: files.is_some(), ..settings? }),
        status: AppStatus::default(),
    };

    normalize(&mut app);
    let users_files = rule_reader.finish(&app, &section);
    let health = health?;
    app.settings_mut().has_health_port = app.is_database() && health.options.port.is_some();

    let config = AppConfig {
        app,
        has_auto_port,
        program: program?,
        site: None,
        address: address?,
        socket: socket?,
        health: health.check,
        health_options: health.options,
        health_interval: health.interval,
        backends,
        files,
        users_files,
    };
    Some((section.own_position().clone(), config))
}

/// Normalizes an application, which can reorder its domains and paths. Health checks and smoke tests must keep using
/// the domain and the path that the user wrote first, so these are saved in the application's settings if they have
/// moved.
fn normalize(app: &mut App) {
    let host = app.probe_host();
    let path = app.paths.first().cloned();

    app.normalize();
    if app.protocol.transport() != Transport::Http {
        return;
    }

    if app.probe_host() != host {
        app.settings_mut().first_domain = host.and_then(|host| host.parse().ok());
    }
    if app.settings.smoke_test.is_none() && app.paths.first() != path.as_ref() {
        app.settings_mut().smoke_test = path.and_then(|path| path.as_str().parse().ok()).map(|path| vec![path]);
    }
}

/// Reads `smoke-test`: a list of paths, or `"off"`, which gives an empty list. Returns `None` if the key is missing.
fn smoke_test(section: &mut Section<'_>) -> Option<Vec<SmokePath>> {
    let path = |node: &Node| if rules::is_off(node) { Ok(None) } else { value::parse(node).map(Some) };
    let given = section.take_list("smoke-test", |node| path(node).map(|path| (node.position.clone(), path)))?;

    if given.len() > 1
        && let Some((position, _)) = given.iter().find(|(_, path)| path.is_none())
    {
        section.add_error(position.clone(), "\"off\" cannot be combined with paths: remove it, or the paths");
    }
    Some(given.into_iter().filter_map(|(_, path)| path).collect())
}

/// Records an error for each key that cannot be combined with the protocol, `internal`, `socket`, `files` or
/// `backends`. Call this after all keys were taken.
fn reject_unsupported_keys(section: &Section<'_>, protocol: Option<Protocol>, is_internal: bool) {
    let mut unsupported = protocol.map_or_default(unsupported_keys);

    if is_internal {
        let http_keys = AppSettings::http_keys().into_iter().filter(|key| *key != "smoke-test");
        let reason = "an internal application has no visitors, and balancers only pass on its connections";
        unsupported.extend(NOT_INTERNAL.into_iter().chain(http_keys).map(|key| (key, reason)));

        if protocol.is_some_and(|protocol| !matches!(protocol, Protocol::Tcp | Protocol::Http)) {
            section.add_error(
                section.position("protocol"),
                "an internal application has the protocol tcp or http: write tcp, which carries TLS too",
            );
        }
    }

    if protocol.is_some_and(|protocol| protocol.transport() != Transport::Http) {
        unsupported.extend(AppSettings::http_keys().into_iter().map(|key| (key, "only HTTP applications can have it")));
    } else if section.was_given("files") {
        unsupported.extend(NOT_WITH_FILES);
        if protocol.is_some_and(|protocol| protocol != Protocol::Http) {
            unsupported.push(("protocol", "scrimp serves files with protocol http"));
        }
    }

    if section.was_given("backends") {
        unsupported.push(("program", "scrimp does not start the programs of listed backends"));
    }
    if section.was_given("socket") {
        unsupported.extend(NOT_WITH_SOCKET);
    }

    // A key can be unsupported for several reasons. Report only the first.
    let mut reported = BTreeSet::new();
    for (key, reason) in unsupported {
        if section.was_given(key) && reported.insert(key) {
            section.add_error(section.position(key), format!("{reason}: remove {key}"));
        }
    }
}

/// An application, or a container engine whose containers declare their applications in labels.
pub(super) enum AppOrEngine {
    App(Box<PositionedApp>),
    Engine(SourcePosition, Engine),
}

/// Reads one `[[app]]`. Returns `None` if it has errors, which are recorded.
pub(super) fn read_app_or_engine(mut section: Section<'_>, reader: &TextReader) -> Option<AppOrEngine> {
    let is_engine = !section.has("name") && section.starts_with("backends", "docker:");
    if !is_engine {
        return read(section, reader).map(|app| AppOrEngine::App(Box::new(app)));
    }

    let engine = section.take("backends", value::parse::<Engine>);
    let position = section.own_position().clone();
    section.finish();
    Some(AppOrEngine::Engine(position, engine?))
}

/// Reads an application from the label of a container. The label's port is the port inside the container.
///
/// # Errors
/// If the label has errors. The message describes the first one.
pub fn container_app(spec: &str) -> Result<AppConfig, String> {
    let config_errors = ErrorCollector::default();
    let position = SourcePosition::flag(format!("scrimp.app={}", quote(spec)));
    let table = spec_table(&position, spec, &config_errors);
    let app = table.and_then(|table| read(Section::new(table, &config_errors), &TextReader::default()));

    match config_errors.into_result(app) {
        Ok(Some((_, app))) if app.files.is_some() => {
            Err(format!("{position}: files: a label cannot publish a directory of this machine: move it to an [[app]]"))
        }
        Ok(Some((_, app))) if app.program.is_some() => {
            Err(format!("{position}: program: scrimp does not start a container: remove program"))
        }
        Ok(Some((_, app))) if !app.has_auto_port && app.backends.is_empty() && app.socket.is_none() => Ok(app),
        Ok(_) => Err(format!("{position}: write the port of the container, and no backend or socket")),
        Err(config_errors) => Err(config_errors.0.first().map_or_else(String::new, ToString::to_string)),
    }
}

/// Reads the settings of an application, and records their errors. Returns `None` if an invalid value leaves no usable
/// settings. `protocol` is `None` if it is invalid itself.
fn read_settings<'n>(
    section: &mut Section<'n>,
    rule_reader: &mut RuleReader<'n>,
    protocol: Option<Protocol>,
) -> Option<AppSettings> {
    let policy = section.take_or("policy", None, |node| policy(node).map(Some));
    let priority = section.take("priority", |node| value::integer(node, 0..=u16::MAX.into()));
    let proxy_protocol = section.take_or("proxy-protocol", None, |node| {
        let versions = [ProxyProtocol::V1, ProxyProtocol::V2].map(|version| (version.as_str(), version));
        value::choice(node, &versions).map(Some)
    });

    let booleans = read_booleans(section);
    let buffer_requests = section.take_or("buffer-requests", None, |node| value::boolean(node).map(Some));
    let limits = read_limits(section);
    let grace = section.take("drain-grace", |node| value::duration(node, Duration::ZERO..=Duration::from_hours(24)));
    let drain_grace_ms = grace.and_then(|grace| u32::try_from(grace.as_millis()).ok());

    let canonical = section.take("canonical", value::parse);
    let rewrites_location = section.take_or("rewrite-location", true, value::boolean);
    let denies_dotfiles =
        section.take_or("dotfiles", false, |node| value::choice(node, &[("allow", false), ("deny", true)]));
    let auth_path = section.take("auth-path", value::parse);
    let cache_ignore = section.take_list("cache-ignore", value::parse).into_iter().flatten().collect();
    let smoke_test = smoke_test(section);

    let root = rule_reader.values(section);
    let rules = rule_reader.rules(section);

    // Reject the keys that are valid only in an `[[app.rule]]` explicitly, so that the user gets a better error than
    // the generic one for an unknown key.
    for key in ["redirect", "respond", "exact", "extensions", "methods"] {
        section.take::<()>(key, |_| {
            Err("only a rule can have it: move it to an [[app.rule]] with a path, or in --app behind rule=PATH"
                .to_owned())
        });
    }

    if protocol.is_some_and(|protocol| protocol != Protocol::Tcp) && section.was_given("proxy-protocol") {
        section
            .add_error(section.position("proxy-protocol"), "only tcp applications can have it: remove proxy-protocol");
    }

    Some(AppSettings {
        policy: policy?,
        priority: priority.and_then(|number| number.try_into().ok()).unwrap_or_default(),
        proxy_protocol: proxy_protocol?,
        limits,
        buffer_requests: buffer_requests?,
        root,
        drain_grace_ms,
        canonical,
        keeps_location: !rewrites_location?,
        denies_dotfiles: denies_dotfiles?,
        auth_path,
        cache_ignore,
        rules,
        smoke_test,
        ..booleans?
    })
}

/// Reads the settings that are `false` unless their key is `true`. Returns `None` if one of them is invalid.
fn read_booleans(section: &mut Section<'_>) -> Option<AppSettings> {
    let mut settings = AppSettings::default();
    let mut are_valid = true;

    for (key, setting) in settings.booleans_mut() {
        match section.take_or(key.name, false, value::boolean) {
            Some(given) => *setting = given,
            None => are_valid = false,
        }
    }
    are_valid.then_some(settings)
}

fn read_limits(section: &mut Section<'_>) -> AppLimits {
    let connections = |node: &Node| {
        value::integer(node, 1..=AppLimits::CONNECTIONS_MAX.into()).map(|n| u32::try_from(n).unwrap_or(1))
    };
    AppLimits {
        connections: section.take("connections", connections).and_then(NonZeroU32::new),
        connection_bandwidth: section.take("connection-bandwidth", value::bandwidth),
        bandwidth: section.take("bandwidth", value::bandwidth),
    }
}

/// Reads a port. Returns `None` for `auto`.
fn port_or_auto(node: &Node) -> Result<Option<Port>, String> {
    match &node.value {
        Value::Text(text) | Value::Word(text) if text == "auto" => Ok(None),
        _ => value::port(node).map(Some),
    }
}

/// Reads the path of a Unix socket.
pub(super) fn socket_path(node: &Node) -> Result<PathBuf, String> {
    /// The size of `sun_path` without its terminating zero: see unix(7).
    const BYTES_MAX: usize = 107;
    let path = value::path(node)?;

    match path.as_os_str().len() {
        ..=BYTES_MAX => Ok(path),
        bytes => {
            Err(format!("the path of a socket has at most {BYTES_MAX} bytes, this one has {bytes}: use a shorter one"))
        }
    }
}

/// Records an error for each application that has the port `auto`, but no program that could be given that port.
/// `may_start` says whether this node may start a program. It never starts one for an application with `backends`.
pub(super) fn check_auto_ports(apps: &[PositionedApp], may_start: bool, config_errors: &ErrorCollector) {
    let lacks_program =
        |app: &AppConfig| app.has_auto_port && app.files.is_none() && (!may_start || !app.backends.is_empty());

    for (position, _) in apps.iter().filter(|(_, app)| lacks_program(app)) {
        let message = "scrimp starts no program here, so it cannot choose the port: write the port, or specify \
                       the program under [[program]] or after --, as in `-- ./server`";
        config_errors.add(position.key("port"), message);
    }
}

/// Records an error if `port` is the well-known port of a service that does not speak HTTP. This is for applications
/// without `protocol`, which would get HTTP by default.
fn check_port_is_for_http(section: &Section<'_>, port: Port) {
    /// Well-known services that do not speak HTTP, each as its port, its name and the `protocol` setting that it needs.
    const SERVICES: [(u16, &str, &str); 14] = [
        (22, "SSH", "tcp"),
        (25, "SMTP", "tcp"),
        (53, "DNS", "udp"),
        (143, "IMAP", "tcp"),
        (587, "SMTP", "tcp"),
        (993, "IMAP", "tcp"),
        (1883, "MQTT", "tcp"),
        (3306, "MySQL", "tcp"),
        (5432, "PostgreSQL", "tcp"),
        (5672, "AMQP", "tcp"),
        (6379, "Redis", "tcp"),
        (9092, "Kafka", "tcp"),
        (11211, "memcached", "tcp"),
        (27017, "MongoDB", "tcp"),
    ];

    if let Some((_, service, protocol)) = SERVICES.into_iter().find(|(number, ..)| *number == port.get()) {
        let message = format!(
            "port {port} is usually {service}, and an application without a protocol gets HTTP: write {port}/{protocol} \
             with --app, or protocol = \"{protocol}\" in a file (\"http\" if it does speak HTTP)"
        );
        section.add_error(section.position("port"), message);
    }
}

/// The keys that an internal application cannot have, in addition to those that are only for HTTP.
const NOT_INTERNAL: [&str; 8] =
    ["listen", "domains", "path", "clients", "backends", "proxy-protocol", "connection-bandwidth", "bandwidth"];

/// The keys that an application with `files` cannot have, each with the reason.
const NOT_WITH_FILES: [(&str, &str); 3] = [
    ("program", "scrimp serves files without a program"),
    ("socket", "scrimp serves files at a port"),
    ("backends", "scrimp serves files from this machine"),
];

/// The keys that an application at a Unix socket cannot have, each with the reason.
const NOT_WITH_SOCKET: [(&str, &str); 3] = [
    ("port", "an application at a socket has no port"),
    ("address", "an application at a socket has no address"),
    ("backends", "an application at a socket runs on this machine"),
];

/// Returns the keys that an application of this protocol cannot have, each with the reason.
fn unsupported_keys(protocol: Protocol) -> Vec<(&'static str, &'static str)> {
    const BY_PORT: &str = "a udp application is selected only by its listen port";
    const NO_CONNECTIONS: &str = "a udp application has no connections that could be limited";

    match protocol {
        Protocol::Http | Protocol::Https | Protocol::H2c | Protocol::H2 => vec![],
        Protocol::Tcp => vec![("path", "a tcp application has no paths")],
        Protocol::Tls => vec![
            ("domains", "clients of a tls application do not use TLS, so they send no host name"),
            ("path", "a tls application has no paths"),
        ],
        Protocol::Udp => vec![
            ("domains", BY_PORT),
            ("path", BY_PORT),
            ("socket", "a udp application needs a port"),
            ("connections", NO_CONNECTIONS),
            ("connection-bandwidth", NO_CONNECTIONS),
            ("bandwidth", NO_CONNECTIONS),
        ],
    }
}

/// Reads the name of a load balancing policy.
pub(super) fn policy(node: &Node) -> Result<PolicyName, String> {
    let choices = [
        PolicyName::RoundRobin,
        PolicyName::Random,
        PolicyName::LeastConnections,
        PolicyName::TwoChoices,
        PolicyName::Hash,
        PolicyName::Cookie,
        PolicyName::Nearest,
    ];
    value::choice(node, &choices.map(|policy| (policy.as_str(), policy)))
}

fn weight(node: &Node) -> Result<Weight, String> {
    let number = value::integer(node, 1..=1000)?;
    u16::try_from(number).ok().and_then(|number| Weight::try_from(number).ok()).ok_or_else(String::new)
}

fn health_address(node: &Node) -> Result<IpAddr, String> {
    let address = value::ip(node)?;
    if address.is_unspecified() {
        return Err(format!(
            "health checks cannot connect to {address}: use 127.0.0.1 or the address at which the application listens"
        ));
    }
    Ok(address)
}

/// Records conflicts between applications that are valid by themselves: exceeded limits, and names, ports or routes
/// that two of them use.
pub(super) fn check_conflicts(apps: &[PositionedApp], config_errors: &ErrorCollector) {
    check_offer_limits(apps, config_errors);

    let mut names: HashMap<&AppName, &SourcePosition> = HashMap::new();
    let mut ports: HashMap<Port, (&App, &SourcePosition)> = HashMap::new();
    let mut routes: HashMap<RouteKey<'_>, (&App, &SourcePosition)> = HashMap::new();

    for (position, AppConfig { app, .. }) in apps {
        if let Some(other) = names.insert(&app.name, position) {
            config_errors
                .add(position.clone(), format!("the name {} is taken by another application ({other})", app.name));
        }

        if app.is_internal() {
            continue;
        }

        if let Some(message) = port_clash(&mut ports, app, position) {
            config_errors.add(position.clone(), message);
            continue;
        }

        for key in route_keys(app) {
            if let Some((other, other_position)) = routes.insert(key, (app, position)) {
                config_errors.add(position.clone(), route_clash(key, app, other, other_position));
                break;
            }
        }
    }
}

/// Records an error if the offer of these applications exceeds a limit.
fn check_offer_limits(apps: &[PositionedApp], config_errors: &ErrorCollector) {
    let Some((first_position, _)) = apps.first() else { return };

    let offered = |app: &AppConfig| {
        let is_run_by_scrimp = app.program.is_some() || app.has_auto_port || app.files.is_some();
        (app.app.with_largest_settings(is_run_by_scrimp), AppState::Ready)
    };
    let offer = Offer::new(apps.iter().map(|(_, app)| offered(app)).collect());

    match offer.check() {
        // `check_conflicts` reports duplicate names, together with their source positions.
        Ok(()) | Err(OfferError::SameName(..)) => {}
        Err(limit) => config_errors.add(first_position.without_key(), limit.to_string()),
    }
}

/// Identifies a route: listen port, transport, domain (`None`: any host), path without a final `/`.
type RouteKey<'a> = (Port, Transport, Option<&'a DomainPattern>, &'a str);

fn route_keys(app: &App) -> Vec<RouteKey<'_>> {
    let domains = if app.domains.is_empty() { vec![None] } else { app.domains.iter().map(Some).collect() };

    let mut keys = Vec::new();
    for domain in domains {
        for path in &app.paths {
            keys.push((app.listen, app.protocol.transport(), domain, path.as_str().trim_end_matches('/')));
        }
    }
    keys
}

/// Whether two applications claim a common route.
pub(super) fn share_route(one: &App, other: &App) -> bool {
    let others = route_keys(other);
    !one.is_internal() && route_keys(one).iter().any(|key| others.contains(key))
}

/// Registers the listen port of `app` in `ports`. Returns an error message if another application uses that port for
/// another transport: HTTP and TCP cannot share a port. UDP has its own port numbers and never conflicts.
fn port_clash<'a>(
    ports: &mut HashMap<Port, (&'a App, &'a SourcePosition)>,
    app: &'a App,
    position: &'a SourcePosition,
) -> Option<String> {
    if app.protocol.transport() == Transport::Udp {
        return None;
    }

    let (other, other_position) = *ports.entry(app.listen).or_insert((app, position));
    (other.protocol.transport() != app.protocol.transport()).then(|| {
        format!(
            "{} wants listen port {} for {}, but {} ({other_position}) has it for {}: give one of them another listen port",
            app.name, app.listen, app.protocol, other.name, other.protocol
        )
    })
}

/// Returns the error message for a route that `app` shares with `other`, which is defined at `position`.
fn route_clash(
    (listen, transport, domain, path): RouteKey<'_>,
    app: &App,
    other: &App,
    position: &SourcePosition,
) -> String {
    let host = domain.map_or_else(|| "any host".to_owned(), ToString::to_string);
    let (route, keys) = match transport {
        Transport::Http => (format!("{host}, port {listen}, path {path}/"), "domains, path or listen"),
        Transport::Tcp if domain.is_some() => (format!("{host}, TCP port {listen}"), "domains or listen"),
        Transport::Tcp => (format!("TCP port {listen}"), "listen"),
        Transport::Udp => (format!("UDP port {listen}"), "listen"),
    };

    let protocols = if app.protocol == other.protocol {
        String::new()
    } else {
        format!(" with different protocols ({} and {})", app.protocol, other.protocol)
    };

    format!(
        "{} is on one route{protocols} with {} ({position}): {route}: change {keys} of one of them",
        app.name, other.name
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use scrimp_model::site_keys::Scope;

    use super::*;
    use crate::tree;

    /// Whether the reader asks to remove `key` from an application of this protocol, whatever its value.
    fn is_refused(key: &str, protocol: Protocol) -> bool {
        let text = format!("name = 'web'\nport = 8080\nprotocol = '{protocol}'\n{key} = -1");
        let errors = ErrorCollector::default();
        let table = tree::parse(&Path::new("app.toml").into(), &text, &errors).root_or_empty();
        read(Section::new(table, &errors), &TextReader::default());

        errors.into_sorted().iter().any(|error| error.message.ends_with(&format!(": remove {key}")))
    }

    #[test]
    fn each_key_is_accepted_for_the_protocols_of_the_table() {
        for key in Scope::App.keys().filter(|key| key.help.is_some()) {
            for protocol in Protocol::ALL {
                let is_declared = key.protocols.contains(&protocol);
                assert_eq!(is_refused(key.name, protocol), !is_declared, "{} with {protocol}", key.name);
            }
        }
    }
}
