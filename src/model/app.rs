//! Applications as backends advertise them ("offers"), and their settings.

mod cache;
mod claims;
mod clients;
mod encoding;
mod keys;
mod limits;
mod opened;
mod rules;
mod settings;
mod status;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

pub use cache::{CACHE_TIME_MAX, IgnoredName, without_ignored_parameters};
pub use claims::claimed_routes;
pub use clients::{ClientRange, Clients, PRIVATE_NETWORKS};
use encoding::EncodedApp;
pub use encoding::RawField;
pub use keys::AppKey;
pub use limits::AppLimits;
pub use opened::opened_paths;
pub(crate) use rules::RuleInput;
pub use rules::{
    BackendValues, Case, Extension, FixedHeader, FixedHeaders, FixedResponse, Found, LoginServer, Method, PATHS_MAX,
    PasswordHash, PathValues, Period, Place, RULES_MAX, Rate, RateLimit, Redirect, Rule, RuleError, RuleRedirect,
    RuleTable, Switch, User, UserName, Users, count_cases, is_identity_header, is_same_header,
};
use serde::{Deserialize, Serialize};
pub use settings::AppSettings;
pub use status::AppStatus;

use crate::name::{AppName, DomainPattern, PathPrefix, Port, SiteName, Weight};
use crate::rollout::Query;
use crate::tunnel::INTERNAL_LISTEN;
use crate::worker::Worker;

/// Maximum number of applications that one node may offer.
pub const APPS_MAX: usize = 256;

/// Maximum number of domains that one node may claim, over all its applications. A domain counts once for each path.
pub const DOMAINS_MAX: usize = 1024;

/// The header with which the static file server (`files`) marks a response as an HTML file, so that balancers apply the
/// rules for the extension `html`. It is not passed on to clients.
pub const HTML_FILE_HEADER: &str = "x-scrimp-html-file";

/// Maximum size of an encoded offer, in bytes.
pub const OFFER_BYTES_MAX: usize = 64 * 1024;

/// The number of versions of its applications that a node may offer at once: the old and the new one during a deploy.
/// See [`Offer::check_versions`].
pub const VERSIONS_MAX: usize = 2;

/// The protocol that balancers speak to a backend.
// Gossip encodes a variant by its index, so never reorder them. Older balancers reject an application with a new
// variant: see `encoding.rs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// HTTP/1.1 in clear text.
    Http,
    /// HTTP/1.1 over TLS.
    Https,
    /// HTTP/2 in clear text, with prior knowledge.
    H2c,
    /// TCP connections.
    Tcp,
    /// UDP datagrams.
    Udp,
    /// TCP connections inside TLS.
    Tls,
    /// HTTP/2 over TLS.
    H2,
}

/// The kind of listen port that a balancer opens. HTTP and TCP applications cannot share a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// HTTP requests, routed by host and path.
    Http,
    /// TCP connections, routed by port and by the server name in the client's TLS handshake (SNI).
    Tcp,
    /// UDP flows, routed by port alone.
    Udp,
}

/// TCP or UDP. Each has port numbers of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IpProtocol {
    /// TCP, which also carries HTTP.
    Tcp,
    /// UDP.
    Udp,
}

impl Transport {
    /// Returns the IP protocol of this transport's sockets.
    #[must_use]
    pub fn ip_protocol(self) -> IpProtocol {
        match self {
            Self::Http | Self::Tcp => IpProtocol::Tcp,
            Self::Udp => IpProtocol::Udp,
        }
    }

    /// Returns the name used in tables and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

impl Protocol {
    /// All protocols, in the order in which messages and tables list them.
    pub const ALL: [Self; 7] = [Self::Http, Self::Https, Self::H2c, Self::H2, Self::Tcp, Self::Tls, Self::Udp];

    /// Returns the name used in configurations.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::H2c => "h2c",
            Self::H2 => "h2",
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Udp => "udp",
        }
    }

    /// Whether the balancer connects to the backend with TLS.
    #[must_use]
    pub fn is_tls(self) -> bool {
        matches!(self, Self::Https | Self::H2 | Self::Tls)
    }

    /// Whether the balancer speaks HTTP/2 to the backend.
    #[must_use]
    pub fn is_http2(self) -> bool {
        matches!(self, Self::H2c | Self::H2)
    }

    /// Whether the proxy sends this protocol's requests through the tunnel in frames, except for upgrades.
    #[must_use]
    pub fn is_framed_in_tunnel(self) -> bool {
        self == Self::Http
    }

    /// Returns the kind of listen port that the balancer opens for this protocol.
    #[must_use]
    pub fn transport(self) -> Transport {
        match self {
            Self::Http | Self::Https | Self::H2c | Self::H2 => Transport::Http,
            Self::Tcp | Self::Tls => Transport::Tcp,
            Self::Udp => Transport::Udp,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Protocol {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|protocol| protocol.as_str() == text)
            .ok_or_else(|| format!("protocol {text:?} is not known: use http, https, h2c, h2, tcp, tls or udp"))
    }
}

/// How a balancer chooses among the backends of a pool.
// Gossip encodes a variant by its index, so add new ones at the end. `balance.rs` explains how to add a policy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PolicyName {
    /// Each backend in turn, in proportion to its weight.
    #[default]
    RoundRobin,
    /// A random backend, in proportion to its weight.
    Random,
    /// The backend with the fewest open requests or connections in relation to its weight. In pools of more than 64
    /// backends, the best of 16 random ones.
    LeastConnections,
    /// The less loaded of two random backends.
    TwoChoices,
    /// Sticky sessions: always the same machine for a client address, as long as that machine is available.
    Hash,
    /// Sticky sessions: always the machine that the client's cookie identifies, as long as that machine is available.
    Cookie,
    /// Like `RoundRobin`, but the backends that are far from the balancer together get only 2 % of the requests: see
    /// [`distance`](crate::distance).
    Nearest,
}

impl PolicyName {
    /// Whether the policy keeps each client on one machine.
    #[must_use]
    pub fn is_sticky(self) -> bool {
        matches!(self, Self::Hash | Self::Cookie)
    }

    /// Returns the name used in configurations.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::Random => "random",
            Self::LeastConnections => "least-connections",
            Self::TwoChoices => "two-choices",
            Self::Hash => "hash",
            Self::Cookie => "cookie",
            Self::Nearest => "nearest",
        }
    }
}

/// Version of the PROXY protocol header, with which a balancer passes the client's address to a backend. The header
/// comes before the client's first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProxyProtocol {
    /// Version 1, a line of text.
    V1,
    /// Version 2, binary.
    V2,
}

impl ProxyProtocol {
    /// Returns the name in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::V1 => "v1",
            Self::V2 => "v2",
        }
    }
}

/// One application as its backend advertises it.
///
/// `Ord` and `Eq` compare all fields: applications with the same name but different settings are not equal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "EncodedApp", into = "EncodedApp")]
pub struct App {
    /// The name. While an old program drains, its node offers two applications of this name, at different ports.
    pub name: AppName,
    /// The protocol that balancers speak to the backend.
    pub protocol: Protocol,
    /// The backend's port, at the node's advertised address.
    pub port: Port,
    /// The port that balancers open for clients, or [`INTERNAL_LISTEN`].
    pub listen: Port,
    /// The hosts that the application serves, sorted and without duplicates; empty means any host. For `tcp`, they are
    /// compared with the server name in the client's TLS handshake. Always empty for `tls` and `udp`.
    pub domains: Vec<DomainPattern>,
    /// The path prefixes that the application serves: at least one, sorted and without duplicates. Always only `/` for
    /// `tcp`, `tls` and `udp`.
    pub paths: Vec<PathPrefix>,
    /// The backend's share of requests, relative to the other backends of the pool.
    pub weight: Weight,
    /// How balancers treat the application's traffic. Clones of the application and its backends in pools share this
    /// value.
    pub settings: Arc<AppSettings>,
    /// The state that the node adds at runtime.
    pub status: AppStatus,
}

/// Whether a backend can take requests for an application.
///
/// A drain begins with `Finishing` and goes on to `Pausing` or `Draining`, or to `Closing` at its deadline. Users see
/// all four as `draining`.
// Gossip encodes a variant by its index, so never reorder them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AppState {
    /// The application does not respond yet. It gets no requests.
    Starting,
    /// The application responds and gets requests.
    Ready,
    /// Open requests and connections may finish. New ones go to other backends.
    Draining,
    /// The health check times out, and has not failed in another way. The application gets new requests only as a last
    /// resort.
    Busy,
    /// Like `Draining`, but the last backend of a route still gets new requests.
    #[serde(rename(serialize = "draining"))]
    Finishing,
    /// Like `Draining`, while the application restarts. The built-in proxy can queue requests meanwhile. nginx and
    /// HAProxy cannot, so they keep sending them to the last backend of a route.
    #[serde(rename(serialize = "draining"))]
    Pausing,
    /// The deadline of the drain has passed. Like `Pausing`, but balancers also close the TCP connections that are
    /// still in use.
    #[serde(rename(serialize = "draining"))]
    Closing,
}

impl AppState {
    /// Returns the state that users see: `Draining` for each step of a drain.
    #[must_use]
    pub fn shown(self) -> Self {
        match self {
            Self::Starting | Self::Ready | Self::Busy => self,
            Self::Draining | Self::Finishing | Self::Pausing | Self::Closing => Self::Draining,
        }
    }

    /// Whether this is a step of a drain.
    #[must_use]
    pub fn is_draining(self) -> bool {
        self.shown() == Self::Draining
    }

    /// Returns the name used in tables and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Draining | Self::Finishing | Self::Pausing | Self::Closing => "draining",
            Self::Busy => "busy",
        }
    }
}

/// Whether `scrimp undrain NAME` is asking the balancers to make this machine the primary of a database, and which
/// primary it may replace.
// Gossip encodes a variant by its index, so never reorder them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Promotion {
    /// No `scrimp undrain` is in progress.
    #[default]
    None,
    /// `scrimp undrain` is running without `--force`: this machine may take over as the database's primary only if the
    /// current primary has given it up, as by `scrimp drain`.
    Asked,
    /// `scrimp undrain --force` is running: this machine may also take over from a primary that is down, or that
    /// no longer offers the database.
    Forced,
}

/// Maximum length of [`Offer::deleted`].
pub const DELETED_MAX: usize = 64;

/// Maximum encoded size of the entries of [`Offer::sites`], in bytes.
pub const SITES_BYTES_MAX: usize = 4096;

/// All applications and workers that one node offers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The applications and their states, sorted by application.
    pub apps: Vec<(App, AppState)>,
    /// The background programs that serve no application, sorted by name. Only balancers receive those of other nodes.
    pub workers: Vec<Worker>,
    /// The question of a deploy that waits for the balancers. Only balancers receive that of another node.
    pub query: Option<Query>,
    /// The applications that a command such as `scrimp delete` has removed from this node, the oldest first. Balancers
    /// drop their routes at once, and report no outage. One that still drains is in `apps` too.
    pub deleted: Vec<AppName>,
    /// The site of each offered or proposed application, as far as [`SITES_BYTES_MAX`] allows. An application of the
    /// main file, of a flag or of a container has none.
    pub sites: BTreeMap<AppName, SiteName>,
}

/// The limit that an offer exceeds, or the rule that it breaks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OfferError {
    /// More than [`APPS_MAX`] applications.
    #[error("a node offers at most {APPS_MAX} applications, these are {0}: split them over two nodes")]
    Apps(usize),
    /// More than [`DOMAINS_MAX`] domains.
    #[error("a node offers at most {DOMAINS_MAX} domains, these are {0}: use a wildcard or split them over two nodes")]
    Domains(usize),
    /// More than [`OFFER_BYTES_MAX`] bytes.
    #[error(
        "a node's offer takes at most {OFFER_BYTES_MAX} bytes, this one takes {bytes}: use fewer or shorter {cause}"
    )]
    Bytes {
        /// The size of the offer.
        bytes: usize,
        /// The settings that take more than half of it.
        cause: &'static str,
    },
    /// Two applications with the same name and port.
    #[error("two applications are named {0}: give each application of a node its own name")]
    SameName(AppName),
}

impl Offer {
    /// Creates an offer without workers.
    #[must_use]
    pub fn new(apps: Vec<(App, AppState)>) -> Self {
        Self { apps, ..Self::default() }
    }

    /// Checks the limits for the configured applications of one node.
    ///
    /// # Errors
    /// Returns the first limit or rule that the offer breaks.
    pub fn check(&self) -> Result<(), OfferError> {
        self.check_versions(1)
    }

    /// Like [`Offer::check`], with room for the domains and bytes of several `versions`. Call it before advertising an
    /// offer, and for every offer that arrives. [`APPS_MAX`] holds for all versions together, because a member record
    /// has the state of each application, and must fit into a datagram.
    ///
    /// # Errors
    /// Returns the first limit or rule that the offer breaks.
    pub fn check_versions(&self, versions: usize) -> Result<(), OfferError> {
        // The applications of a dry run count too, because a balancer must hold and validate them like offered ones.
        let proposed = self.query.as_ref().map_or(&[][..], |query| query.question.proposed_apps());
        let all_apps = || self.apps.iter().map(|(app, _)| app).chain(proposed);

        let count = all_apps().count();
        if count > APPS_MAX {
            return Err(OfferError::Apps(count));
        }

        let domains = all_apps().map(|app| app.domains.len() * app.paths.len()).sum();
        if domains > versions * DOMAINS_MAX {
            return Err(OfferError::Domains(domains));
        }

        let proposed_bytes: usize = proposed.iter().map(|app| crate::wire::encode(app).len()).sum();
        let bytes = self.encode().len() + proposed_bytes;
        if bytes > versions * OFFER_BYTES_MAX {
            let domain_bytes: usize = all_apps().map(|app| crate::wire::encode(&app.domains).len()).sum();
            let cause =
                if 2 * domain_bytes > bytes { "domains" } else { "headers, rules and lists of users or clients" };
            return Err(OfferError::Bytes { bytes, cause });
        }

        let mut names: Vec<(&AppName, Port)> = self.apps.iter().map(|(app, _)| (&app.name, app.port)).collect();
        names.sort_unstable();
        match names.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(OfferError::SameName(pair[0].0.clone())),
            None => Ok(()),
        }
    }

    /// Encodes the applications as gossip does, to measure their size.
    fn encode(&self) -> Vec<u8> {
        // An offer holds only vectors, strings and numbers, which postcard always encodes without an error.
        postcard::to_vec(&self.apps).unwrap_or_default()
    }
}

impl App {
    /// Returns the application as balancers treat it. An internal application becomes plain TCP without domains,
    /// because balancers never parse its requests.
    #[must_use]
    pub fn as_balanced(&self) -> Cow<'_, Self> {
        match self.is_internal() {
            true => Cow::Owned(Self { protocol: Protocol::Tcp, domains: Vec::new(), ..self.clone() }),
            false => Cow::Borrowed(self),
        }
    }

    /// Returns a copy in which all fields that a node may add at run time are set, so that callers can check the
    /// offer's largest possible size. A release name is included only if `has_program`.
    #[must_use]
    pub fn with_largest_settings(&self, has_program: bool) -> Self {
        let mut app = self.clone();
        app.status.is_local_only = true;
        app.status.stays_drained = true;
        app.status.has_wrong_status = true;
        app.status.promotion = if self.is_internal() { Promotion::Forced } else { Promotion::None };
        // An offer has either this term or `primary_term`, which takes the same space.
        app.status.standby_term = self.is_database().then_some(u64::MAX);

        let longest_release = || "x".repeat(crate::name::RELEASE_BYTES_MAX).parse().ok();
        app.settings_mut().release = if has_program { longest_release() } else { None };
        app
    }

    /// Sorts the domains and paths, removes duplicates, and clears the fields that have no meaning for the protocol.
    pub fn normalize(&mut self) {
        if self.has_domains() {
            self.domains.sort_unstable();
            self.domains.dedup();
        } else {
            self.domains.clear();
        }

        if self.protocol.transport() != Transport::Http || self.paths.is_empty() {
            self.paths = vec![PathPrefix::root()];
        }
        self.paths.sort_by_cached_key(|path| (path.trimmed(), path.clone()));
        self.paths.dedup_by_key(|path| path.trimmed());

        let settings = AppSettings::clone(&self.settings).for_protocol(self.protocol);
        if settings != *self.settings {
            self.settings = Arc::new(settings);
        }
        self.status = self.status.for_protocol(self.protocol);
    }

    /// Whether the application is internal: only nodes with permission to use it reach it, and no balancer opens a port
    /// for it.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        self.listen == INTERNAL_LISTEN
    }

    /// Whether the application is a database, whose connections all go to one machine. That is an internal `tcp`
    /// application without a `policy`.
    #[must_use]
    pub fn is_database(&self) -> bool {
        self.is_internal() && self.protocol == Protocol::Tcp && self.settings.policy.is_none()
    }

    /// Whether balancers put both applications into one pool, so that they share clients.
    #[must_use]
    pub fn shares_pool(&self, other: &Self) -> bool {
        if self.name != other.name || self.listen != other.listen {
            return false;
        }

        let are_catch_alls = self.domains.is_empty() && other.domains.is_empty();
        let shares_host = are_catch_alls || self.domains.iter().any(|own| other.domains.binary_search(own).is_ok());
        let shares_path = self.paths.iter().any(|own| other.paths.iter().any(|path| path.trimmed() == own.trimmed()));
        self.is_internal() || (self.protocol.transport() == other.protocol.transport() && shares_host && shares_path)
    }

    /// Returns the paths with commas: `/media, /static`.
    #[must_use]
    pub fn paths_text(&self) -> String {
        self.paths.iter().map(PathPrefix::as_str).collect::<Vec<_>>().join(", ")
    }

    /// Returns the settings for modification. They are copied on write, so clones of the application keep the old ones.
    pub fn settings_mut(&mut self) -> &mut AppSettings {
        Arc::make_mut(&mut self.settings)
    }

    /// Whether the application can be limited to certain domains: its clients can send a host name.
    #[must_use]
    pub fn has_domains(&self) -> bool {
        self.protocol == Protocol::Tcp || self.protocol.transport() == Transport::Http
    }

    /// Returns the clients that may use the application: its setting `clients`, or else the default. By default, HTTP
    /// applications and those with a domain are public. Other TCP and UDP ports, such as those of databases, admit only
    /// private networks and members.
    #[must_use]
    pub fn clients(&self) -> Clients {
        let is_public =
            self.protocol.transport() == Transport::Http || (self.has_domains() && !self.domains.is_empty());
        self.settings.root.clients.clone().unwrap_or_else(if is_public { Clients::any } else { Clients::internal })
    }

    /// Creates an application for all hosts and paths, with the default settings.
    #[must_use]
    pub fn new(name: AppName, protocol: Protocol, port: Port, listen: Port) -> Self {
        Self {
            name,
            protocol,
            port,
            listen,
            domains: Vec::new(),
            paths: vec![PathPrefix::root()],
            weight: Weight::default(),
            settings: Arc::default(),
            status: AppStatus::default(),
        }
    }

    /// Returns a warning for a `tcp` application with domains. It is routed by SNI, so clients without TLS are
    /// disconnected.
    #[must_use]
    pub fn tls_note(&self) -> Option<String> {
        let is_only_for_tls = self.protocol == Protocol::Tcp && !self.domains.is_empty();
        is_only_for_tls.then(|| {
            "it has a domain, so it gets only clients that begin with TLS and ask for that name: remove the domain to serve \
             all clients"
                .to_owned()
        })
    }
}

/// The file extensions that current or older versions of Debian's Apache pass to PHP. The static file server (`files`)
/// never serves them, because that would expose source code.
pub const PHP_EXTENSIONS: [&str; 6] = ["php", "phtml", "phar", "php3", "php5", "php7"];

#[cfg(test)]
mod tests {
    use super::*;

    fn app(name: &str) -> App {
        App {
            domains: vec!["example.com".parse().unwrap()],
            ..App::new(name.parse().unwrap(), Protocol::Http, Port::new(8080).unwrap(), Port::new(80).unwrap())
        }
    }

    #[test]
    fn normalize_clears_fields_without_meaning() {
        let normal = |protocol| {
            let mut app = App { protocol, paths: vec!["/x".parse().unwrap()], ..app("a") };
            app.settings_mut().compress = true;
            app.normalize();
            assert_eq!(app.settings.compress, protocol == Protocol::Https);
            (app.domains.len(), app.paths_text())
        };

        assert_eq!(normal(Protocol::Https), (1, "/x".to_owned()));
        assert_eq!(normal(Protocol::Tcp), (1, "/".to_owned()));
        assert_eq!(normal(Protocol::Tls), (0, "/".to_owned()));
        assert_eq!(normal(Protocol::Udp), (0, "/".to_owned()));
    }

    #[test]
    fn application_is_offered_twice_only_at_two_ports() {
        let offer = |port| {
            let other = App { port: Port::new(port).unwrap(), ..app("web") };
            Offer::new(vec![(app("web"), AppState::Draining), (other, AppState::Ready)]).check()
        };
        assert_eq!([offer(8081), offer(8080)], [Ok(()), Err(OfferError::SameName("web".parse().unwrap()))]);
    }

    #[test]
    fn offers_beyond_the_limits_are_refused() {
        let many = |count: usize| Offer::new((0..count).map(|i| (app(&format!("a{i}")), AppState::Ready)).collect());
        assert_eq!(many(APPS_MAX).check(), Ok(()));
        assert_eq!(many(APPS_MAX + 1).check(), Err(OfferError::Apps(APPS_MAX + 1)));

        let mut wide = app("wide");
        wide.domains = (0..=DOMAINS_MAX).map(|i| format!("d{i}.example.com").parse().unwrap()).collect();
        let offer = Offer::new(vec![(wide, AppState::Ready)]);
        assert_eq!(offer.check(), Err(OfferError::Domains(DOMAINS_MAX + 1)));

        let mut long = app("long");
        long.domains = (0..DOMAINS_MAX).map(|i| format!("{i:060}.example.com").parse().unwrap()).collect();
        let error = Offer::new(vec![(long, AppState::Ready)]).check().unwrap_err();
        assert!(error.to_string().ends_with("shorter domains"), "{error}");
    }
}
