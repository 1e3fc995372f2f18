//! Reads the applications and their health checks from `[[app]]`, `apps.d/` and `--app SPEC`.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use scrimp_discovery::Engine;
use scrimp_health::Check;
use scrimp_model::app::{
    App, AppLimits, AppSettings, AppState, ClientRange, Clients, Offer, OfferError, PolicyName, Protocol,
    ProxyProtocol, Transport,
};
use scrimp_model::name::{AppName, DomainPattern, PathPrefix, Port, Weight};
use scrimp_model::redact;
use scrimp_model::tunnel::SOCKET_PORT;

use super::error::{ErrorCollector, SourcePosition};
use super::section::{Section, unknown};
use super::tree::{Entry, Node, Value, quote};
use super::value;

/// Default time between two health checks.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);

/// An application and its health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppConfig {
    /// The application as the backend advertises it, normalized.
    pub app: App,
    /// Whether the port is chosen when the program is started. Until then, `app.port` has no meaning.
    pub has_auto_port: bool,
    /// The address that health checks and the tunnel connect to, at the application's port. With `None`, the node
    /// tries the loopback addresses and its own address.
    pub address: Option<IpAddr>,
    /// The Unix socket at which the application listens, in place of a port. Then `app.port` is [`SOCKET_PORT`].
    pub socket: Option<PathBuf>,
    /// The kind of health check.
    pub health: Check,
    /// The time between two health checks while the application is healthy.
    pub health_interval: Duration,
    /// The lists of its backends, if they run no scrimp. Only balancers use them.
    pub backends: Vec<scrimp_discovery::Source>,
}

impl AppConfig {
    /// Returns a sentence for each key that is set and has no effect on this kind of application.
    #[must_use]
    pub fn ignored_keys(&self) -> Vec<String> {
        let protocol = self.app.protocol;
        let has_no_path = !matches!(protocol, Protocol::Http | Protocol::Https);
        let path = (has_no_path && matches!(self.health, Check::Http { .. })).then(|| {
            format!("the path in `health` has no effect: of {protocol} applications, only the port is tested")
        });
        let address = (self.address.is_some() && !self.backends.is_empty())
            .then(|| "`address` has no effect: each of the `backends` is checked at its own address".to_owned());
        path.into_iter().chain(address).collect()
    }
}

/// An application and the source position in the configuration that defines it.
pub(super) type Placed = (SourcePosition, AppConfig);

/// Reads the table of one application. Returns `None` if it has errors, which are recorded.
pub(super) fn read(mut section: Section<'_>) -> Option<Placed> {
    let name = section.require("name", "for example name = \"web\"", value::word::<AppName>);
    let has_socket = section.has("socket");
    let socket = section.take_or("socket", None, |node| socket_path(node).map(Some));
    let port = if has_socket {
        section.take("port", port_or_auto);
        Some(None)
    } else {
        section.require("port", "the port where the application runs on this machine", port_or_auto)
    };
    let protocol = section.take_or("protocol", Protocol::Http, value::word);
    let number = port.flatten();
    if let Some((port, (_, service, word))) = number.filter(|_| !section.was_given("protocol")).and_then(not_http) {
        let message = format!(
            "port {port} is usually {service}, and an application without a protocol gets HTTP: write {port}/{word} with \
             --app, or protocol = \"{word}\" in a file (\"http\" if it does speak HTTP)"
        );
        section.note(section.place("port"), message);
    }
    let address = section.take_or("address", None, |node| health_address(node).map(Some));
    let listen = section.take_or("listen", None, |node| value::port(node).map(Some));
    let domains = section.take_list("domains", value::word::<DomainPattern>).unwrap_or_default();
    let path = section.take_or("path", PathPrefix::root(), value::word);
    let backends = section.take_list("backends", value::word::<scrimp_discovery::Source>).unwrap_or_default();
    let weight = section.take_or("weight", Weight::default(), weight);
    let settings = read_settings(&mut section, protocol);
    let is_http = protocol.is_none_or(|protocol| protocol.transport() == Transport::Http);
    if port == Some(None) && !is_http && !section.was_given("listen") {
        let cause = if has_socket { "a socket" } else { "port auto" };
        let message =
            format!("listen is missing: with {cause}, name the port at which balancers serve the application");
        section.note(section.own_place().clone(), message);
    }
    let health = health(&mut section, protocol);
    for (key, message) in
        protocol.into_iter().flat_map(unsupported_keys).chain(NOT_WITH_SOCKET.into_iter().filter(|_| has_socket))
    {
        if section.was_given(key) {
            section.note(section.place(key), format!("{message}: remove {key}"));
        }
    }
    let place = section.own_place().clone();
    let has_all_domains = !section.is_wrong("domains");
    section.finish();

    let port = port.filter(|_| has_all_domains)?;
    let listen = listen?.or_else(|| port.filter(|_| !is_http)).unwrap_or(const { Port::new(80).unwrap() });
    let mut app = App {
        name: name?,
        protocol: protocol?,
        port: port.unwrap_or(if has_socket { SOCKET_PORT } else { listen }),
        listen,
        domains: domains.into_iter().map(|(_, domain)| domain).collect(),
        paths: vec![path?],
        weight: weight?,
        settings: Arc::new(settings?),
    };
    app.normalize();
    let backends = backends.into_iter().map(|(_, place)| place).collect();
    let has_auto_port = port.is_none() && !has_socket;
    let (health, health_interval) = health?;
    Some((
        place,
        AppConfig { app, has_auto_port, address: address?, socket: socket?, health, health_interval, backends },
    ))
}

/// An application, or a container engine whose containers declare their applications in labels.
pub(super) enum Given {
    App(Placed),
    Engine(SourcePosition, Engine),
}

/// Reads one `[[app]]`. Returns `None` if it has errors, which are recorded.
pub(super) fn read_given(mut section: Section<'_>) -> Option<Given> {
    if section.has("name") || !section.begins_with("backends", "docker:") {
        return read(section).map(Given::App);
    }
    let engine = section.take("backends", value::word::<Engine>);
    let place = section.own_place().clone();
    section.finish();
    Some(Given::Engine(place, engine?))
}

/// Reads an application from the label of a container. Its port is the one in the container.
///
/// # Errors
/// If the label has errors. The text names the first one.
pub fn container_app(spec: &str) -> Result<AppConfig, String> {
    let config_errors = ErrorCollector::default();
    let place = SourcePosition::flag(format!("scrimp.app={}", quote(spec)));
    let app = spec_table(&place, spec, &config_errors).and_then(|table| read(Section::new(table, &config_errors)));
    match config_errors.into_result(app) {
        Ok(Some((_, app))) if !app.has_auto_port && app.backends.is_empty() && app.socket.is_none() => Ok(app),
        Ok(_) => Err(format!("{place}: write the port of the container, and no backend or socket")),
        Err(config_errors) => Err(config_errors.0.first().map_or_else(String::new, ToString::to_string)),
    }
}

/// Reads the settings of an application. Returns `None` if one has a mistake, which is noted. `protocol` is `None` if that
/// has a mistake itself.
fn read_settings(section: &mut Section<'_>, protocol: Option<Protocol>) -> Option<AppSettings> {
    let policy = section.take_or("policy", None, |node| policy(node).map(Some));
    let proxy_protocol = section.take_or("proxy-protocol", None, |node| {
        let versions = [ProxyProtocol::V1, ProxyProtocol::V2].map(|version| (version.as_str(), version));
        value::choice(node, &versions).map(Some)
    });
    let compress = section.take_or("compress", false, value::boolean);
    let buffer_requests = section.take_or("buffer-requests", None, |node| value::boolean(node).map(Some));
    let limits = read_limits(section);
    let grace = section.take("drain-grace", |node| value::duration(node, Duration::ZERO..=Duration::from_hours(24)));
    let drain_grace_ms = grace.and_then(|grace| u32::try_from(grace.as_millis()).ok());
    let clients = read_clients(section);
    for key in ["compress", "buffer-requests"] {
        if protocol.is_some_and(|protocol| protocol.transport() != Transport::Http) && section.was_given(key) {
            section.note(section.place(key), format!("only HTTP applications can have it: remove {key}"));
        }
    }
    if protocol.is_some_and(|protocol| protocol != Protocol::Tcp) && section.was_given("proxy-protocol") {
        section.note(section.place("proxy-protocol"), "only tcp applications can have it: remove proxy-protocol");
    }
    Some(AppSettings {
        policy: policy?,
        proxy_protocol: proxy_protocol?,
        compress: compress?,
        limits,
        buffer_requests: buffer_requests?,
        clients: clients.ok()?,
        drain_grace_ms,
        ..AppSettings::default()
    })
}

/// Reads `clients`: one entry, or a list. A mistake is noted.
fn read_clients(section: &mut Section<'_>) -> Result<Option<Clients>, ()> {
    let Some(ranges) = section.take_list("clients", value::word::<ClientRange>) else { return Ok(None) };
    if section.is_wrong("clients") {
        return Err(());
    }
    let ranges: Vec<ClientRange> = ranges.into_iter().map(|(_, range)| range).collect();
    Clients::try_from(ranges).map(Some).map_err(|message| section.note(section.place("clients"), message))
}

fn read_limits(section: &mut Section<'_>) -> AppLimits {
    const CONNECTIONS_MAX: i64 = 1_000_000;
    let connections = |node: &Node| value::integer(node, 1..=CONNECTIONS_MAX).map(|n| u32::try_from(n).unwrap_or(1));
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
fn socket_path(node: &Node) -> Result<PathBuf, String> {
    /// The size of `sun_path` without its final zero: see unix(7).
    const BYTES_MAX: usize = 107;
    let path = value::path(node)?;
    match path.as_os_str().len() {
        ..=BYTES_MAX => Ok(path),
        bytes => {
            Err(format!("the path of a socket has at most {BYTES_MAX} bytes, this one has {bytes}: use a shorter one"))
        }
    }
}

/// Records an error for applications whose port can only be chosen for a program that scrimp starts. `may_start` says
/// whether this node may start one. It never starts the backends in lists.
pub(super) fn check_auto_ports(apps: &[Placed], may_start: bool, config_errors: &ErrorCollector) {
    let is_wrong = |app: &AppConfig| app.has_auto_port && (!may_start || !app.backends.is_empty());
    for (place, _) in apps.iter().filter(|(_, app)| is_wrong(app)) {
        let message = "scrimp starts no program here, so it cannot choose the port: write the port, or name the program \
                       after --, as in `scrimp backend ... -- ./server`";
        config_errors.add(place.key("port"), message);
    }
}

/// Returns the port with the service that usually runs there, if that service does not speak HTTP.
fn not_http(port: Port) -> Option<(Port, (u16, &'static str, &'static str))> {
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
    SERVICES.into_iter().find(|(number, ..)| *number == port.get()).map(|service| (port, service))
}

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
        Protocol::Http | Protocol::Https | Protocol::H2c => vec![],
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

/// Reads `health`: `"tcp"`, `"dns"`, `"none"`, `"/path"`, or a table with `path` and `interval`.
fn health(section: &mut Section<'_>, protocol: Option<Protocol>) -> Option<(Check, Duration)> {
    let is_udp = protocol == Some(Protocol::Udp);
    let default = if is_udp { Check::Udp } else { Check::Tcp };
    let health = if section.has_table("health") {
        let mut table = section.section("health");
        let range = Duration::from_millis(100)..=Duration::from_secs(3600);
        let check = table.take_or("path", default, check);
        let interval = table.take_or("interval", HEALTH_INTERVAL, |node| value::duration(node, range));
        table.finish();
        check.zip(interval)
    } else {
        section.take_or("health", default, check).map(|check| (check, HEALTH_INTERVAL))
    };
    let (check, interval) = health?;
    let wrong = match (&check, is_udp) {
        (Check::Tcp | Check::Http { .. }, true) => "a udp application can only have \"dns\" or \"none\"",
        (Check::Udp | Check::Dns | Check::None, false) => "only udp applications can have it",
        _ => return Some((check, interval)),
    };
    section.note(section.place("health"), format!("{wrong}: remove health"));
    None
}

fn check(node: &Node) -> Result<Check, String> {
    const EXPECTED: &str = "a path like \"/up\", or \"tcp\"";
    const BYTES_MAX: usize = 256;
    let given = value::text(node, EXPECTED)?;
    let is_target = given.len() <= BYTES_MAX && given.bytes().all(|b| b.is_ascii_graphic() && b != b'#');
    match given {
        "tcp" => Ok(Check::Tcp),
        "dns" => Ok(Check::Dns),
        "none" => Ok(Check::None),
        path if path.starts_with('/') && is_target => Ok(Check::Http { path: path.to_owned() }),
        _ => Err(format!("expected {EXPECTED} (at most {BYTES_MAX} visible ASCII characters), found {}", quote(given))),
    }
}

/// Converts `NAME:PORT[/PROTOCOL][,key=value]...` to the table that `[[app]]` would have. Records an error for each
/// part that does not have this form. With the key `socket`, `:PORT` is left out. Returns `None` if there is
/// not even a `NAME:PORT`.
pub(super) fn spec_table(place: &SourcePosition, spec: &str, config_errors: &ErrorCollector) -> Option<Node> {
    const FORM: &str = "write NAME:PORT[/PROTOCOL][,key=value]..., for example web:8080,domain=example.com";
    let has_secret = redact::url(spec) != spec;
    let mut parts = spec.split(',');
    let head = parts.next().unwrap_or_default();
    let has_socket = parts.clone().any(|part| part.starts_with("socket="));
    // A URL in place of NAME:PORT would be quoted in pieces, which cannot be redacted.
    if !head.contains(':') && !has_socket || head.contains(['@', '?']) || head.contains("://") {
        config_errors.add(place.clone(), format!("expected NAME:PORT, found {}: {FORM}", quote(head)));
        return None;
    }
    let (name, port, protocol) = match head.split_once(':') {
        Some((name, rest)) => {
            let (port, protocol) = split_protocol(rest);
            (name, Some(port), protocol)
        }
        None => {
            let (name, protocol) = split_protocol(head);
            (name, None, protocol)
        }
    };
    let mut spec = Spec {
        place,
        entries: Vec::new(),
        domains: Vec::new(),
        backends: Vec::new(),
        clients: Vec::new(),
        config_errors,
    };
    spec.put("name", name);
    if let Some(port) = port {
        spec.put("port", port);
    }
    if let Some(protocol) = protocol {
        spec.put("protocol", protocol);
    }
    for part in parts {
        match part.split_once('=') {
            // A comma in a password or a query cuts off a part of it.
            None if has_secret => {
                spec.refuse(format!("expected key=value after each comma (in a URL, write %2C): {FORM}"));
            }
            Some((key, value)) => spec.pair(key, value),
            None => spec.refuse(format!("expected key=value, found {}: {FORM}", quote(part))),
        }
    }
    Some(spec.table())
}

/// Splits `8080/tcp` at its slash.
fn split_protocol(text: &str) -> (&str, Option<&str>) {
    text.split_once('/').map_or((text, None), |(before, protocol)| (before, Some(protocol)))
}

/// Builds the table for an application that is given as SPEC.
struct Spec<'a> {
    place: &'a SourcePosition,
    entries: Vec<Entry>,
    domains: Vec<Node>,
    backends: Vec<Node>,
    clients: Vec<Node>,
    config_errors: &'a ErrorCollector,
}

impl Spec<'_> {
    fn pair(&mut self, key: &str, value: &str) {
        const KEYS: [&str; 17] = [
            "listen",
            "domain",
            "backend",
            "client",
            "path",
            "weight",
            "policy",
            "health",
            "address",
            "socket",
            "drain-grace",
            "proxy-protocol",
            "compress",
            "buffer-requests",
            "connections",
            "connection-bandwidth",
            "bandwidth",
        ];
        // The log and the file say `clients`.
        let key = if key == "clients" { "client" } else { key };
        match KEYS.into_iter().find(|known| *known == key) {
            Some("domain") => self.domains.push(Node::word(self.place.key("domain"), value)),
            Some("backend") => self.backends.push(Node::word(self.place.key("backend"), value)),
            Some("client") => self.clients.push(Node::word(self.place.key("client"), value)),
            Some(known) if self.entries.iter().any(|entry| entry.key == known) => {
                self.refuse(format!("{known} is given twice"));
            }
            Some(known) => self.put(known, value),
            None => self.refuse(unknown(key, &KEYS)),
        }
    }

    fn put(&mut self, key: &str, value: &str) {
        let place = self.place.key(key);
        self.entries.push(Entry { key: key.to_owned(), place: place.clone(), node: Node::word(place, value) });
    }

    fn refuse(&mut self, message: String) {
        self.config_errors.add(self.place.clone(), message);
    }

    /// Returns the table. It is also read if a part of the SPEC was refused, so that all errors are reported at once.
    fn table(mut self) -> Node {
        let lists = [
            ("domain", "domains", self.domains),
            ("backend", "backends", self.backends),
            ("client", "clients", self.clients),
        ];
        for (word, key, nodes) in lists {
            if !nodes.is_empty() {
                let place = self.place.key(word);
                let node = Node { place: place.clone(), value: Value::List(nodes) };
                self.entries.push(Entry { key: key.to_owned(), place, node });
            }
        }
        Node { place: self.place.clone(), value: Value::Table(self.entries) }
    }
}

/// Records conflicts between applications that are valid by themselves: exceeded limits, and names, ports or routes
/// that two of them use.
pub(super) fn check_conflicts(apps: &[Placed], config_errors: &ErrorCollector) {
    let offer = Offer { apps: apps.iter().map(|(_, app)| (app.app.clone(), AppState::Ready)).collect() };
    match (offer.check(), apps.first()) {
        // Duplicate names are recorded below, together with their source positions.
        (Ok(()) | Err(OfferError::SameName(..)), _) | (_, None) => {}
        (Err(limit), Some((place, _))) => config_errors.add(place.without_key(), limit.to_string()),
    }
    let mut names: HashMap<&AppName, &SourcePosition> = HashMap::new();
    let mut ports: HashMap<Port, (&App, &SourcePosition)> = HashMap::new();
    let mut routes: HashMap<RouteKey<'_>, (&App, &SourcePosition)> = HashMap::new();
    for (place, AppConfig { app, .. }) in apps {
        if let Some(other) = names.insert(&app.name, place) {
            config_errors
                .add(place.clone(), format!("the name {} is taken by another application ({other})", app.name));
        }
        if let Some(message) = port_clash(&mut ports, app, place) {
            config_errors.add(place.clone(), message);
            continue;
        }
        for key in route_keys(app) {
            if let Some((other, other_place)) = routes.insert(key, (app, place)) {
                config_errors.add(place.clone(), route_clash(key, app, other, other_place));
                break;
            }
        }
    }
}

/// Identifies a route: listen port, transport, domain (`None`: any host), path without a final `/`.
type RouteKey<'a> = (Port, Transport, Option<&'a DomainPattern>, &'a str);

fn route_keys(app: &App) -> Vec<RouteKey<'_>> {
    let keys = |domain| {
        let paths = app.paths.iter().map(|path| path.as_str().trim_end_matches('/'));
        paths.map(move |path| (app.listen, app.protocol.transport(), domain, path))
    };
    match app.domains.as_slice() {
        [] => keys(None).collect(),
        some => some.iter().flat_map(|domain| keys(Some(domain))).collect(),
    }
}

/// Returns a message if another application uses the listen port for another transport. HTTP and TCP cannot share a
/// port. UDP has its own port numbers and never conflicts.
fn port_clash<'a>(
    ports: &mut HashMap<Port, (&'a App, &'a SourcePosition)>,
    app: &'a App,
    place: &'a SourcePosition,
) -> Option<String> {
    if app.protocol.transport() == Transport::Udp {
        return None;
    }
    let (other, other_place) = *ports.entry(app.listen).or_insert((app, place));
    (other.protocol.transport() != app.protocol.transport()).then(|| {
        format!(
            "{} wants listen port {} for {}, but {} ({other_place}) has it for {}: give one of them another listen port",
            app.name, app.listen, app.protocol, other.name, other.protocol
        )
    })
}

fn route_clash(
    (listen, transport, domain, path): RouteKey<'_>,
    app: &App,
    other: &App,
    place: &SourcePosition,
) -> String {
    let host = domain.map_or_else(|| "any host".to_owned(), ToString::to_string);
    let (route, remedy) = match transport {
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
    let (name, other) = (&app.name, &other.name);
    format!("{name} is on one route{protocols} with {other} ({place}): {route}: change {remedy} of one of them")
}
