//! Counters and reports of all parts of the program.
//!
//! This crate does not depend on the parts that it describes, so `admin` can show their reports without depending on
//! them either. Reports that can be serialized are part of the JSON of the admin API.
//! This module does no I/O.

pub mod balancers;
pub mod bypasses;
pub mod changes;
pub mod events;
pub mod failed_requests;
pub mod failover;
mod internal;
pub mod log;
pub mod problem;
pub mod releases;
pub mod requests;
pub mod warning;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

pub use internal::{Availability, UseReport};
use parking_lot::Mutex;
use scrimp_model::Failure;
use scrimp_model::app::Transport;
use scrimp_model::app::{App, AppState};
use scrimp_model::deploy::TrafficReport;
use scrimp_model::document::digest_of;
use scrimp_model::key::KeyId;
use scrimp_model::member::NodeId;
use scrimp_model::name::{AppName, NodeName, Port, Release};
use scrimp_model::pass::Pass;
use scrimp_model::rollout::Surroundings;
use scrimp_model::share::{AppTable, Owner};
use scrimp_model::standby::PrimaryChoice;
use scrimp_model::tunnel::Location;
use scrimp_model::wire;
use scrimp_sys::time::Time;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::problem::Problem;

/// Counts the workers of nginx or HAProxy that still finish requests with an earlier configuration. A call reads
/// `/proc`.
pub type CountOldWorkers = Arc<dyn Fn() -> u32 + Send + Sync>;

/// A counter that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    pub fn inc(&self) {
        self.add(1);
    }

    /// Adds `more`.
    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// Returns the count.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A number that grows and shrinks.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    /// Replaces the number.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Returns the number.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Maximum number of applications in [`AppCounters`] and in [`bypasses::BypassReasons`].
const APPS_MAX: usize = 1000;

/// Counts rare events by application. At most 1000 applications are counted, which bounds the memory.
#[derive(Debug, Default)]
pub struct AppCounters(Mutex<AppTable<u64, APPS_MAX>>);

impl AppCounters {
    /// Adds one for this application.
    pub fn inc(&self, owner: Owner, app: &AppName) {
        if let Some(count) = self.0.lock().admit(owner, app) {
            *count += 1;
        }
    }

    /// Returns all counts.
    #[must_use]
    pub fn get(&self) -> BTreeMap<AppName, u64> {
        self.0.lock().iter().map(|(app, count)| (app.clone(), *count)).collect()
    }
}

/// Counters of the gossip.
#[derive(Debug, Default)]
pub struct GossipCounters {
    /// Datagrams received, valid or not.
    pub datagrams_received: Counter,
    /// Datagrams sent.
    pub datagrams_sent: Counter,
    /// Bytes of datagrams sent, without IP and UDP headers.
    pub bytes_sent: Counter,
    /// Datagrams dropped: too short, too long, or in an unknown version of the encryption format.
    pub dropped_malformed: Counter,
    /// Datagrams dropped: this node does not have their key.
    pub dropped_unknown_key: Counter,
    /// Datagrams dropped: damaged, forged, or encrypted for another cluster.
    pub dropped_unauthenticated: Counter,
    /// Datagrams dropped: received before, or older than the replay window.
    pub dropped_replayed: Counter,
    /// Datagrams dropped: decrypted, but not a valid message.
    pub dropped_invalid: Counter,
    /// Datagrams dropped: addressed to an earlier process of this node, or captured before this process started and
    /// replayed.
    pub dropped_misaddressed: Counter,
    /// Datagrams dropped: they would add more new members than this node accepts, or their sender exceeded its rate
    /// limit for messages that this node forwards.
    pub dropped_excess: Counter,
    /// How often this node has started a new incarnation in the gossip. It does so when other members declare it down
    /// or mistake it for another node, and when it rejoins after a partition.
    pub renewals: Counter,
    /// Offers received over TCP because they do not fit a datagram.
    pub offers_pulled: Counter,
    /// Failed attempts to send this node's offer over TCP to a balancer that has requested it. The balancer requests it
    /// again.
    pub offer_pulls_failed: Counter,
    /// TCP connections closed without a response, because they sent no valid request in time.
    pub connections_refused: Counter,
}

/// Counters of the seed stores.
#[derive(Debug, Default)]
pub struct SeedCounters {
    /// Successful reads of a store's list of seeds.
    pub reads: Counter,
    /// Reads that failed.
    pub read_failures: Counter,
    /// Objects written.
    pub writes: Counter,
    /// Writes that failed.
    pub write_failures: Counter,
    /// Invalid objects, which were skipped.
    pub invalid_objects: Counter,
}

/// Counters of the proxy.
#[derive(Debug, Default)]
pub struct ProxyCounters {
    /// The revision number of the pools that new requests use. It grows by one each time the pools are rebuilt.
    pub revision: Gauge,
    /// Client connections accepted.
    pub connections: Counter,
    /// Client connections closed.
    pub connections_closed: Counter,
    /// Failed accepts, for example without free file descriptors.
    pub accept_failures: Counter,
    /// Client connections closed at once, because the connection limit was reached and the queue of waiting clients was
    /// full.
    pub connections_refused: Counter,
    /// Whether the proxy has long been at its connection limit, and admits no new client.
    pub is_full: watch::Sender<bool>,
    /// Client connections and TLS handshakes that were evicted to make room for another client.
    pub connections_ended: Counter,
    /// Client connections that were evicted because the memory budget was exceeded.
    pub memory_evictions: Counter,
    /// The memory budget for clients, in bytes.
    pub memory_limit: Gauge,
    /// The part of the memory budget that is in use, in bytes.
    pub memory_used: Gauge,
    /// HTTP/2 requests that were refused in a way that lets the client retry, because backend connections were scarce
    /// and the client had many requests open.
    pub requests_refused: Counter,
    /// Successful TLS handshakes with clients.
    pub tls_handshakes: Counter,
    /// Successful TLS handshakes that resumed an earlier session.
    pub tls_resumed: Counter,
    /// Failed TLS handshakes with clients: not TLS, no common version or cipher suite, too slow, or too many at once.
    pub tls_failures: Counter,
    /// Connections of trusted proxies closed because they sent no valid PROXY protocol header in time.
    pub proxy_header_failures: Counter,
    /// Client connections closed because the pool was empty (TCP).
    pub empty_pool: Counter,
    /// Requests, connections and datagrams that were rejected or closed because their application's setting `clients`
    /// does not allow the client.
    pub forbidden: Counter,
    /// HTTP requests that the proxy rejected or redirected because of a setting of their application. The index is the
    /// [`RuleStep`].
    pub rule_responses: [Counter; RuleStep::ALL.len()],
    /// HTTP requests received.
    pub requests: Counter,
    /// HTTP responses by class: index 1 to 5 for 1xx to 5xx, from backends and from the proxy.
    pub responses: [Counter; 6],
    /// Responses 404 of the proxy: no route for the host and path.
    pub no_route: Counter,
    /// Responses 503 of the proxy: a route without an available backend.
    pub no_backend: Counter,
    /// Responses 502 of the proxy: no backend could be reached, or the response was invalid.
    pub bad_gateway: Counter,
    /// Responses 504 of the proxy: a backend took too long.
    pub gateway_timeout: Counter,
    /// Responses 508 of the proxy: the request has passed too many balancers.
    pub loops: Counter,
    /// Responses 5xx of the proxy by application, sent because no backend could respond.
    pub unanswered: AppCounters,
    /// Requests for paths that have the setting `cache`. The index is the [`CacheResult`].
    pub cache: [AppCounters; CacheResult::ALL.len()],
    /// Why requests have bypassed the cache.
    pub bypass_reasons: bypasses::BypassReasons,
    /// The last requests that a client saw fail.
    pub failed_requests: failed_requests::FailedRequests,
    /// The last requests that failed at first, but succeeded on a retry. They have their own list, so that they do not
    /// evict the requests that a client saw fail.
    pub saved_requests: failed_requests::FailedRequests,
    /// The last slow requests. They have their own list, so that they do not evict the requests that a client saw fail.
    pub slow_requests: failed_requests::FailedRequests,
    /// The last requests that the balancer itself has rejected. Scanners cause many of these, so they have their own
    /// list too, and a longer one.
    pub rejected_requests: failed_requests::FailedRequests<500>,
    /// Attempts that were retried on another backend.
    pub retries: Counter,
    /// Failed connects to backends.
    pub connect_failures: Counter,
    /// Connections that were closed because their backend was removed.
    pub killed: Counter,
    /// Connections and responses that the backend aborted.
    pub broken: Counter,
    /// Tasks that panicked. Each panic is a bug, and has aborted one HTTP/1.1 or TCP connection, or one HTTP/2 request.
    pub panics: Counter,
    /// Lines of the request log that could not be written.
    pub request_log_lost: Counter,
    /// Bytes from clients to backends, TCP applications.
    pub bytes_in: Counter,
    /// Bytes from backends to clients, TCP applications.
    pub bytes_out: Counter,
    /// UDP flows started.
    pub udp_flows: Counter,
    /// UDP flows closed.
    pub udp_flows_closed: Counter,
    /// Datagrams forwarded to backends.
    pub udp_in: Counter,
    /// Datagrams forwarded to clients.
    pub udp_out: Counter,
    /// Datagrams dropped: no room for the flow of a new client.
    pub udp_full: Counter,
    /// Datagrams dropped: no backend could be reached.
    pub udp_no_backend: Counter,
    /// Datagrams dropped: the network did not accept them, since they were too long or too many.
    pub udp_unsent: Counter,
    /// Datagrams dropped: their source address must not get a reply, for example because it is the proxy's own and
    /// would cause a loop.
    pub udp_unanswerable: Counter,
}

/// How the cache handled a request for a path that has the setting `cache`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheResult {
    /// The client got a fresh cached response.
    Hit,
    /// The client got a stale cached response, because no backend could respond in time.
    Stale,
    /// The request was anonymous and so could use the cache, but no cached response was available.
    Miss,
    /// The request bypassed the cache, because it has a header or cookie that may make the response personal.
    Bypass,
}

impl CacheResult {
    /// All results.
    pub const ALL: [Self; 4] = [Self::Hit, Self::Stale, Self::Miss, Self::Bypass];

    /// Returns the name used in the request log and in metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        ["hit", "stale", "miss", "bypass"][self as usize]
    }
}

/// A setting of an application that can make the proxy respond to an HTTP request itself, without a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuleStep {
    /// A redirect to the canonical domain.
    Canonical,
    /// Status 403 for a client address that is not allowed.
    Clients,
    /// Status 429 for a client that exceeds the rate limit.
    Rate,
    /// Password protection: status 401, or 429 after too many wrong passwords.
    Users,
    /// Forward authentication: the redirect or refusal of the external login server that checks each request, or status
    /// 503 if that server does not respond.
    Auth,
    /// Status 404 for a path with a dotfile.
    Dotfiles,
    /// The fixed response of a rule.
    Respond,
    /// The redirect of a rule.
    Redirect,
    /// Status 413 for a request body that is too large.
    MaxBody,
    /// Stripping of a path prefix: the redirect from `/prefix` to `/prefix/`, or status 400 if the prefix cannot be
    /// stripped safely.
    StripPath,
    /// The page with status 503 that makes a browser retry later, sent while all backends are full.
    Challenge,
}

impl RuleStep {
    /// All steps, in the order in which they are applied to a request.
    pub const ALL: [Self; 11] = [
        Self::Canonical,
        Self::Clients,
        Self::Rate,
        Self::Users,
        Self::Auth,
        Self::Dotfiles,
        Self::Respond,
        Self::Redirect,
        Self::MaxBody,
        Self::StripPath,
        Self::Challenge,
    ];

    /// Returns the name of the key in the configuration.
    #[must_use]
    pub fn key(self) -> &'static str {
        match self {
            Self::Canonical => "canonical",
            Self::Clients => "clients",
            Self::Rate => "rate",
            Self::Users => "users",
            Self::Auth => "auth",
            Self::Dotfiles => "dotfiles",
            Self::Respond => "respond",
            Self::Redirect => "redirect",
            Self::MaxBody => "max-body",
            Self::StripPath => "strip-path",
            Self::Challenge => "challenge",
        }
    }
}

/// Counters of the configuration generator.
#[derive(Debug, Default)]
pub struct GenerateCounters {
    /// The revision of the pools that nginx or HAProxy has loaded.
    pub revision: Gauge,
    /// Rendered configurations.
    pub renders: Counter,
    /// Files written. A configuration that has not changed is not written.
    pub writes: Counter,
    /// Successful reloads.
    pub reloads: Counter,
    /// Failed renders, checks, writes and reloads.
    pub failures: Counter,
}

/// The state of one seed store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreReport {
    /// The store, as configured, without secrets.
    pub url: String,
    /// Whether the last access succeeded.
    pub ok: bool,
    /// When the store was last accessed successfully.
    pub last_ok: Option<Time>,
    /// The error of the last access, if it failed.
    pub error: Option<Failure>,
    /// A code for the kind of `error`. A repeated failure is logged again only if this code changes.
    #[serde(skip)]
    pub error_code: Option<u8>,
    /// The number of seeds in the store's last response.
    pub seeds: usize,
    /// The resolved addresses, if the seed is a fixed host. Empty for all other stores.
    #[serde(skip)]
    pub addresses: Vec<SocketAddr>,
    /// Whether a node has responded at the seed's address, if the seed is a fixed host. `None` for all other stores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contact: Option<Contact>,
}

/// The result of contacting the fixed address of a seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Contact {
    /// The address leads to this node.
    Itself,
    /// Another node has responded at the address.
    Responded,
    /// No node has responded at the address, or the node there is down or has left.
    Silent,
}

impl Contact {
    /// Returns the phrase that describes this result to the user.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Itself => "this node itself",
            Self::Responded => "has responded",
            Self::Silent => "no response from there",
        }
    }
}

/// The state of the search for other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeedReport {
    /// All configured stores.
    pub stores: Vec<StoreReport>,
}

/// The result of contacting one seed address while this node was alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContactReport {
    /// The seed's address.
    pub address: SocketAddr,
    /// The result, as a message for users.
    pub outcome: Failure,
}

/// This node's relation to the cluster: whether it has joined other members, and what the balancers report about its
/// applications.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReport {
    /// Whether no other member is known to be up.
    pub alone: bool,
    /// Whether this is a backend that has lost contact with all its balancers. That can be true before the gossip marks
    /// them as down.
    #[serde(skip)]
    pub misses_balancers: bool,
    /// The result of contacting each seed address while this node had not found another member.
    pub contacts: Vec<ContactReport>,
    /// Maps each address at which a member has responded to a join request to the address that this member advertises.
    #[serde(skip)]
    pub reply_sources: BTreeMap<SocketAddr, SocketAddr>,
    /// Problems between this node and others.
    #[serde(skip)]
    pub problems: Vec<Problem>,
    /// The feedback of each active balancer about the applications of this node.
    #[serde(skip)]
    pub feedback: BTreeMap<NodeName, OfferFeedback>,
    /// The active balancers that have acknowledged receiving this node's offer (its list of applications), in any
    /// version. If this node has no applications, all active balancers.
    #[serde(skip)]
    pub has_offer: BTreeSet<NodeName>,
    /// The name of each active balancer, and its traffic report during a deploy ([`OfferFeedback::traffic`]). Unlike
    /// `feedback`, it is keyed by node id and not by name, because a balancer's new process counts from zero after an
    /// upgrade.
    #[serde(skip)]
    pub traffic: BTreeMap<NodeId, (NodeName, TrafficReport)>,
    /// The number of the query in this node's offer, to which each [`OfferFeedback::verdict`] in `feedback` replies.
    #[serde(skip)]
    pub query: Option<u32>,
    /// The warnings of each active balancer about the applications of this node, sorted by the balancer's name.
    #[serde(skip)]
    pub warnings: Vec<warning::BalancerWarnings>,
}

impl JoinReport {
    /// Returns the problems that balancers have reported about this node's applications, each with the balancer's name.
    pub fn offer_problems(&self) -> impl Iterator<Item = (&NodeName, &OfferProblem)> {
        self.feedback
            .iter()
            .flat_map(|(balancer, feedback)| feedback.problems.iter().map(move |problem| (balancer, problem)))
    }
}

/// A balancer's report to a backend about that backend's offer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferFeedback {
    /// The problems that the balancer has found with the offered applications.
    #[serde(serialize_with = "wire::parts::serialize", deserialize_with = "count_unknown")]
    pub problems: Vec<OfferProblem>,
    /// For each offered database that has a primary, whether that is this machine.
    #[serde(with = "wire::parts")]
    pub choices: Vec<(AppName, PrimaryChoice)>,
    /// How many requests, connections and UDP flows are still open at a draining backend. `None` while the balancer may
    /// send it new requests. With a generated nginx configuration, this is the number of nginx workers that may still
    /// have some open. If the backend keeps getting requests because its route has no other backend, only the
    /// long-lived ones are counted.
    pub open: Option<u32>,
    /// The applications that have none of the open requests or connections counted in `open`.
    pub idle: IdleApps,
    /// The balancer's statistics of the requests to the applications that the backend is monitoring during a deploy.
    #[serde(with = "wire::part")]
    pub traffic: TrafficReport,
    /// Up to two floating IP addresses that the backend should probe. Each is paired with the balancer's own address,
    /// so that the backend can tell a broken floating IP from having no route to the balancer.
    pub floating: Vec<(IpAddr, IpAddr)>,
    /// The open ports and the ignored settings of the offered applications. A backend finds them in
    /// [`JoinReport::warnings`].
    #[serde(with = "wire::parts")]
    pub warnings: Vec<warning::OfferWarning>,
    /// The reply to the query in the backend's offer. `None` if the offer has no query. In a [`JoinReport`], it is also
    /// `None` until the balancer has seen the query.
    #[serde(with = "wire::added")]
    pub verdict: Option<Verdict>,
    /// What other machines serve around the applications of a dry run that has passed. `None` for any other query.
    #[serde(with = "wire::added")]
    pub surroundings: Option<Surroundings>,
    /// The balancer's generated file, if that has the backend's own address. `None` for the proxy and the tunnel.
    #[serde(with = "wire::added")]
    pub direct_file: Option<DirectFile>,
}

/// A generated file with which nginx or HAProxy reaches a backend even while the balancer's scrimp is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectFile {
    /// Whether the file serves the [ready path](scrimp_model::ready_path).
    pub has_ready_path: bool,
}

/// A balancer's reply to the [query](scrimp_model::rollout::Query) of a deploy, ordered from best to worst. Each
/// failure is a sentence without a subject, so prefix it with the balancer's name.
// Gossip encodes a variant by its index, so never reorder them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Verdict {
    /// The balancer serves the applications, or would do so. Also the reply of a balancer that cannot serve their kind.
    Passed,
    /// The balancer is still connecting to the applications, or loading its configuration.
    Pending,
    /// The balancer does not serve an application, or not in full.
    Refuses(RemoteFailure),
    /// The balancer cannot connect to an application.
    CannotConnect(RemoteFailure),
    /// nginx or HAProxy runs, but does not load a new configuration. It keeps using the applications' old ports.
    CannotLoad(RemoteFailure),
}

impl Verdict {
    /// Returns what is wrong, as a sentence that begins with `balancer`. Returns `None` if nothing is wrong so far.
    #[must_use]
    pub fn failure(&self, balancer: &NodeName) -> Option<Failure> {
        match self {
            Self::Passed | Self::Pending => None,
            Self::Refuses(cause) | Self::CannotConnect(cause) | Self::CannotLoad(cause) => {
                Some(cause.failure().reword(|text| format!("balancer {balancer} {text}")))
            }
        }
    }
}

/// Deserializes a list of problems. A problem that only a newer version knows becomes `More(1)`, so that it is still
/// counted.
fn count_unknown<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Vec<OfferProblem>, D::Error> {
    Ok(Vec::deserialize(input)?.into_iter().map(|wire::Part(known)| known.unwrap_or(OfferProblem::More(1))).collect())
}

impl OfferFeedback {
    /// Returns the number of open requests and connections ([`OfferFeedback::open`]), or 0 if none of them belongs to
    /// an application in `names`. An empty `names` means all applications.
    #[must_use]
    pub fn open_at(&self, names: &[AppName]) -> Option<u32> {
        let are_idle = !names.is_empty() && names.iter().all(|name| self.idle.0 & IdleApps::bit(name) != 0);
        self.open.map(|open| if are_idle { 0 } else { open })
    }
}

/// The set of applications that have no open requests, as a 64-bit mask indexed by a hash of the name. If a busy
/// application shares its bit with an idle one, both count as busy. By default, all are busy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleApps(u64);

impl IdleApps {
    /// Returns the set in which all applications are idle except the `busy` ones.
    pub fn all_but<'a>(busy: impl IntoIterator<Item = &'a AppName>) -> Self {
        Self(busy.into_iter().fold(u64::MAX, |bits, name| bits & !Self::bit(name)))
    }

    /// Returns the applications that are in both sets.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    fn bit(name: &AppName) -> u64 {
        1 << (digest_of(name.as_str().as_bytes())[0] % 64)
    }
}

/// A problem that a balancer has found with a backend's offered applications, and reports to that backend. Its
/// `Display` text is a sentence without a subject, so prefix it with the balancer's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
#[error("{}", self.failure())]
pub enum OfferProblem {
    /// The balancer does not serve an application, or not in full.
    Refused(AppName, RemoteFailure),
    /// The balancer cannot connect to an application at this address.
    Unreachable(AppName, SocketAddr, RemoteFailure),
    /// The balancer cannot fetch this backend's offer (its list of applications).
    NotFetched(RemoteFailure),
    /// Stands for this many further problems, which did not fit into the balancer's message to the backend.
    More(u32),
    /// The application at this address does not respond. It may only be busy, so this problem does not cause a deploy
    /// to be rolled back.
    Silent(AppName, SocketAddr),
    /// This backend's instance of a database is on standby: the balancers send all connections to the instance on the
    /// given node. `None` means that they have not chosen a primary.
    Waits(AppName, Option<NodeName>),
    /// The balancer responds with 503 for this application, because it requires authentication by a login server at
    /// this host name, and no application serves that name.
    NoLoginServer(AppName, scrimp_model::name::Hostname),
}

/// A [`Failure`] in the form in which it is sent to another machine: its description and its suggested fix.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RemoteFailure(Remark, Option<Remark>);

impl<T: Into<Failure>> From<T> for RemoteFailure {
    fn from(failure: T) -> Self {
        let (text, fix) = failure.into().into_parts();
        Self(text.into(), fix.map(Into::into))
    }
}

impl RemoteFailure {
    fn failure(&self) -> Failure {
        Failure::from((self.0.to_string(), self.1.clone().map(Into::into)))
    }

    fn context(&self, text: impl Into<String>) -> Failure {
        self.failure().context(text)
    }
}

impl OfferProblem {
    /// Returns the message, with a suggested fix if there is one.
    #[must_use]
    pub fn failure(&self) -> Failure {
        match self {
            Self::Refused(app, cause) => cause.context(format!("refuses application {app}")),
            Self::Unreachable(app, address, cause) => {
                cause.context(format!("cannot connect to application {app} at {address}"))
            }
            Self::Waits(app, Some(primary)) => Failure::new(
                format!("uses {primary} for the database {app}, so it gets no connections here"),
                format!(
                    "delete it here, or move it: `scrimp drain {app}` there, copy the data, `scrimp undrain {app}` here"
                ),
            ),
            Self::Waits(app, None) => {
                Failure::new(format!("has chosen no machine for the database {app}"), "run `scrimp status` there")
            }
            Self::NoLoginServer(app, domain) => Failure::new(
                format!("knows no login server {domain} for application {app}"),
                "correct `auth`, or first deploy an application with exactly this domain and `auth-path`",
            ),
            Self::NotFetched(cause) => cause.context("cannot fetch the applications of this node"),
            Self::More(count) => format!("has {count} more problems with the applications of this node").into(),
            Self::Silent(app, address) => Failure::new(
                format!("gets no response from application {app} at {address}"),
                "check whether it is busy, stopped or stuck",
            ),
        }
    }

    /// Returns whether the balancer cannot connect to `app` at its port. The port is compared because during a restart,
    /// an old and a new program serve the same application at different ports.
    #[must_use]
    pub fn is_unreachable(&self, app: &App) -> bool {
        matches!(self, Self::Unreachable(name, address, _) if *name == app.name && address.port() == app.port.get())
    }

    /// Returns the application, or `None` if the problem concerns all of them.
    #[must_use]
    pub fn app(&self) -> Option<&AppName> {
        match self {
            Self::Refused(app, _)
            | Self::Unreachable(app, ..)
            | Self::Silent(app, _)
            | Self::Waits(app, _)
            | Self::NoLoginServer(app, _) => Some(app),
            Self::NotFetched(_) | Self::More(_) => None,
        }
    }
}

/// Maximum number of names that [`list_names`] shows.
pub const NAMES_MAX: usize = 3;

/// Lists the first names and counts the others: `a, b, c and 2 more`.
pub fn list_names(mut names: impl Iterator<Item = impl fmt::Display>) -> String {
    let shown: Vec<String> = names.by_ref().take(NAMES_MAX).map(|name| name.to_string()).collect();
    match names.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Joins the descriptions of failures into one failure, with the first suggested fix. Returns `None` if `errors` is empty.
#[must_use]
pub fn list_errors(errors: &[Failure]) -> Option<Failure> {
    if errors.is_empty() {
        return None;
    }

    let text = Vec::from_iter(errors.iter().map(Failure::description)).join("; ");
    let fix = errors.iter().find_map(Failure::fix).map(str::to_owned);
    Some((text, fix).into())
}

/// A message for users that may come from another machine. Control characters are replaced by spaces, and it is
/// truncated to 400 bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Remark(String);

/// Maximum length of a [`Remark`]. Two of them fit into a datagram.
const REMARK_BYTES_MAX: usize = 400;

impl From<String> for Remark {
    fn from(mut text: String) -> Self {
        text.truncate(text.floor_char_boundary(REMARK_BYTES_MAX));
        Self(text.replace(char::is_control, " "))
    }
}

impl From<Remark> for String {
    fn from(remark: Remark) -> Self {
        remark.0
    }
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The cluster keys of this node and of the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyReport {
    /// The keys of this node, the preferred one first. Empty if it runs without a key.
    pub own: Vec<KeyId>,
    /// The keys of other members, as reported in their last datagrams.
    pub members: BTreeMap<NodeId, MemberKeys>,
    /// The nodes that were expelled from the cluster because this node no longer accepts their encryption key or
    /// credential.
    pub expelled: BTreeSet<NodeId>,
}

/// The cluster keys of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberKeys {
    /// The key with which the other node encrypts its datagrams to this node.
    pub sealed_with: KeyId,
    /// The cluster keys with which the other node can decrypt messages, the preferred one first.
    pub opens: Vec<KeyId>,
}

/// One listen port of the proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenReport {
    /// The number of the listen port.
    pub port: Port,
    /// `http`, `tcp` or `udp`.
    pub transport: Transport,
    /// The addresses at which the port is open.
    pub addresses: Vec<SocketAddr>,
    /// Why the port is not open, or not at all addresses.
    pub error: Option<Failure>,
}

impl ListenReport {
    /// Returns the IP addresses at which the port is open, separated by commas.
    #[must_use]
    pub fn hosts(&self) -> String {
        let host = |address: &SocketAddr| match address.ip() {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) => format!("[{ip}]"),
        };
        self.addresses.iter().map(host).collect::<Vec<_>>().join(", ")
    }
}

/// The configuration files on disk, compared with the configuration in use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigReport {
    /// When the last reload was refused, if it was.
    pub refused_at: Option<Time>,
    /// Why the last reload was refused.
    pub error: Option<String>,
    /// Whether the configuration files that the last reload refused would also make a restart fail.
    pub blocks_start: bool,
    /// The changed settings that only a restart applies.
    pub needs_restart: Vec<String>,
    /// The configuration files, each with the content that was last applied.
    #[serde(skip)]
    pub files: Vec<(PathBuf, Vec<u8>)>,
    /// Whether changes of `[[program]]` are ignored, because this node is a balancer.
    #[serde(skip)]
    pub ignores_program: bool,
    /// The applications in a balancer's configuration. They are ignored, because only a backend can offer applications.
    #[serde(skip)]
    pub ignored_apps: Vec<AppName>,
    /// Whether a balancer's configuration has a `[[use]]` table, which would open a local port to an internal
    /// application. It is ignored, because only backends support it.
    #[serde(skip)]
    pub ignores_uses: bool,
}

/// An invitation that was not used yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationReport {
    /// 8 hex digits that identify the invitation in the log and in commands. They are not secret.
    pub id: String,
    /// When it expires.
    pub expires: Time,
}

/// Counts the orders of certificates.
#[derive(Debug, Default)]
pub struct HttpsCounters {
    /// ACME orders that have led to a certificate.
    pub issued: Counter,
    /// ACME orders of certificates that have failed.
    pub failed: Counter,
}

/// A TLS certificate that a balancer serves to clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport {
    /// The file with the certificate chain. Empty if this balancer gets the certificate through ACME.
    pub file: String,
    /// The certificate's DNS names.
    pub names: Vec<String>,
    /// When the certificate expires. `None` if only nginx, and not this process, may read the file.
    pub expires: Option<Time>,
    /// The state. In JSON it is flattened: `state` has the name of the variant, and the variant's fields are added to
    /// this object.
    #[serde(flatten)]
    pub state: CertificateState,
    /// Why port 80 does not redirect to HTTPS although there is a certificate. Set only for certificates from ACME.
    pub no_redirect: Option<String>,
    /// Whether the certificate's private key is derived from an old cluster key. That cluster key must then stay in the
    /// key file until the certificate is renewed.
    pub needs_old_key: bool,
    /// Why clients reject the certificate now or soon, or why a restart would fail. Set it with
    /// [`CertificateReport::set_problem`].
    pub problem: Option<String>,
    /// A suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

impl CertificateReport {
    /// Sets the certificate's problem and a suggested fix. Also changes the state `Waiting` to `Failed`, and
    /// `Issued` to `Overdue`.
    pub fn set_problem(&mut self, text: String, fix: Option<String>) {
        self.problem = Some(text);
        self.fix = fix;

        self.state = match std::mem::take(&mut self.state) {
            CertificateState::Waiting { reason } => CertificateState::Failed { reason },
            CertificateState::Issued { renews } => CertificateState::Overdue { renews },
            other => other,
        };
    }

    /// Returns the certificate's problem as it is shown in the status, or `None` if there is none. The problem is
    /// listed under the certificate's file, or else under its DNS names.
    #[must_use]
    pub fn to_problem(&self) -> Option<Problem> {
        let subject = if self.state == CertificateState::File { self.file.clone() } else { self.names.join(", ") };
        let problem = Problem::new(subject, self.problem.as_ref()?);
        Some(match &self.fix {
            Some(fix) => problem.with_fix(fix),
            None => problem,
        })
    }
}

/// The state of a TLS certificate for clients. All states except `File` belong to automatic HTTPS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum CertificateState {
    /// The user provides the certificate in a file.
    #[default]
    File,
    /// No certificate is ordered, because the CA would refuse the names.
    LeftOut {
        /// Why the CA would refuse the names.
        #[serde(rename = "missing_reason")]
        reason: String,
    },
    /// The domain has no certificate yet, and nothing has gone wrong so far.
    Waiting {
        /// Why the certificate has not been issued yet.
        #[serde(rename = "missing_reason")]
        reason: String,
    },
    /// The domain has no certificate, and a problem is reported for it.
    Failed {
        /// Why the name has no certificate.
        #[serde(rename = "missing_reason")]
        reason: String,
    },
    /// The domain has a certificate from ACME, and no problem is reported for it.
    Issued {
        /// When it is renewed.
        renews: Time,
    },
    /// The domain has a certificate, but a problem is reported for it, usually a late renewal.
    Overdue {
        /// When it is or was due for renewal.
        renews: Time,
    },
    /// The domain has a certificate, but this balancer will not renew it.
    NotRenewed {
        /// Why it is not renewed.
        #[serde(rename = "not_renewed_reason")]
        reason: String,
    },
}

impl CertificateState {
    /// Returns why there is no certificate, or `None` if there is one.
    #[must_use]
    pub fn why_missing(&self) -> Option<&str> {
        match self {
            Self::LeftOut { reason } | Self::Waiting { reason } | Self::Failed { reason } => Some(reason),
            Self::File | Self::Issued { .. } | Self::Overdue { .. } | Self::NotRenewed { .. } => None,
        }
    }

    /// Returns when this balancer renews the certificate, or `None` if it does not.
    #[must_use]
    pub fn renews(&self) -> Option<Time> {
        match self {
            Self::Issued { renews } | Self::Overdue { renews } => Some(*renews),
            _ => None,
        }
    }
}

/// The state of the configuration generator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerateReport {
    /// The generated file.
    pub target: String,
    /// Whether the newest configuration is in use.
    pub ok: bool,
    /// When the file was last confirmed to be current and in use.
    pub last_ok: Option<Time>,
    /// Why the newest configuration is not in use, if so. The last good file stays in place.
    pub error: Option<Failure>,
    /// Whether there is an error, and nginx or HAProxy is not running.
    #[serde(skip)]
    pub is_down: bool,
    /// Whether the generated nginx or HAProxy configuration leaves out port 443, because another program listens there.
    #[serde(skip)]
    pub lacks_https: bool,
    /// Applications and sites that are not served although the newest configuration is in use.
    pub warnings: Vec<Failure>,
    /// The backends to which nginx or HAProxy may connect directly, without scrimp's tunnel.
    #[serde(skip)]
    pub direct: Arc<DirectBackends>,
    /// The revision of the pools for which `ok`, `error` and `unserved` hold.
    #[serde(skip)]
    pub revision: u64,
    /// The transports that the template serves.
    #[serde(skip)]
    pub transports: Vec<Transport>,
    /// The routes that the newest configuration leaves out or closes, although the template serves their transport.
    #[serde(skip)]
    pub unserved: Arc<Vec<UnservedRoute>>,
}

/// A route at which nginx or HAProxy does not serve its application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnservedRoute {
    /// The application of the route.
    pub app: AppName,
    /// The nodes that offer the route.
    pub nodes: Arc<BTreeSet<NodeName>>,
    /// Why the route is not served, with a suggested fix.
    pub cause: Failure,
}

/// The credentials of the invited backends to which nginx or HAProxy connects directly, without the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DirectBackends {
    /// The passes (credentials) of the backends in the current generated configuration file and in the next one. `None`
    /// while the file is still from an earlier scrimp process, so that its backends are unknown.
    pub in_file: Option<Vec<Arc<Pass>>>,
    /// The passes (credentials) of the backends that are only in earlier generated files. Old nginx or HAProxy workers
    /// may still connect to them.
    pub in_old_workers: Vec<Arc<Pass>>,
}

/// The reaction of a node to a notice that its machine stops or pauses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reaction {
    /// The node takes no new requests.
    Drain,
    /// The node keeps serving although its machine is about to stop or pause, because no other node could take over.
    KeepServing,
    /// The node lowers its load balancing weight to a tenth.
    ReduceWeight,
    /// The node serves as before, because its machine's stop or pause is more than five minutes away.
    Wait,
}

/// The cloud's termination notices for this machine, which announce that it will stop or pause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NoticeReport {
    /// A sentence that describes the most important termination notice, and the node's reaction to it.
    pub text: Option<String>,
    /// The node's reaction to the most important termination notice. `None` if there is no notice.
    pub reaction: Option<Reaction>,
    /// Whether the machine stops within seconds.
    pub stops_soon: bool,
}

/// The programs of a backend.
#[derive(Debug, Clone, Default)]
pub struct ProgramsReport {
    /// The state of each program, in the order in which they were started.
    pub programs: Vec<watch::Receiver<ProgramReport>>,
    /// The version of the launcher (the parent process of the programs), if it still runs the binary from before an
    /// upgrade.
    pub old_launcher: Option<String>,
}

/// The state of a program.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProgramState {
    /// The program has no process, and waits for its next start.
    #[default]
    Waiting,
    /// The program has a process.
    Running,
    /// The program was removed, or the node shuts down. It is not started again.
    Stopping,
}

impl ProgramState {
    /// Returns the name of this state in the output of `scrimp status`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Stopping => "stopping",
        }
    }
}

/// A program that a backend runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramReport {
    /// The name of the program in the configuration.
    pub name: String,
    /// The first word of the command. The arguments are left out, because they may contain secrets.
    #[serde(default)]
    pub command: String,
    /// Whether the program runs, or why it does not.
    #[serde(default, with = "wire::part")]
    pub state: ProgramState,
    /// The status with which the program last exited on its own.
    pub last_exit_status: Option<u8>,
    /// Its process id; `None` while it does not run.
    pub pid: Option<u32>,
    /// How the program last failed, as a sentence. `None` once it has run well for a while.
    pub failure: Option<Failure>,
    /// How often the program has been restarted since it last ran well.
    pub restarts: u32,
    /// How often the program has been restarted after a failure since the service started.
    #[serde(default)]
    pub total_restarts: u32,
    /// When the program will be restarted, if it is waiting for that.
    pub next_start: Option<Time>,
    /// The step of `scrimp restart`, as a sentence. `None` if no restart is in progress.
    pub progress: Option<String>,
    /// The name of the release (deployed version) with which the program was last started. `None` if it has no name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
    /// Whether the running process comes from a restart that failed and was not rolled back. Left out of the JSON if
    /// false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed_trial: bool,
    /// Whether the program has a process such as `scrimp php` that still runs scrimp's binary from before an upgrade.
    /// Left out of the JSON if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_old_scrimp: bool,
}

impl ProgramReport {
    /// Returns the likely cause of an exit with `status`, as a clause to append to it. Empty if none is known.
    #[must_use]
    pub fn likely_cause(status: u8) -> &'static str {
        // The kernel's OOM killer sends SIGKILL (9), and tells only its own log why.
        if status == 128 + 9 { ", probably killed for lack of memory" } else { "" }
    }

    /// Describes the last failure and the restarts that follow from it. Returns `None` if there is no recent failure.
    #[must_use]
    pub fn problem(&self, now: SystemTime) -> Option<Failure> {
        let restarts = match self.restarts {
            0 => String::new(),
            1 => ", started again once".to_owned(),
            count => format!(", started again {count} times"),
        };
        let seconds = self.next_start.map(|next| next.get().duration_since(now).unwrap_or_default().as_secs());
        let next = seconds.map_or_else(String::new, |seconds| format!(", next start in {seconds} s"));

        let fix = "read its log, and correct the program or its command";
        Some(self.failure.as_ref()?.reword(|text| format!("{text}{restarts}{next}")).or_fix(fix))
    }
}

/// An application of this node and its health.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAppReport {
    /// The application with its settings, as this node offers it.
    pub app: App,
    /// The IP address at which the application's health is checked, if the configuration sets one.
    pub address: Option<IpAddr>,
    /// The address at which the application was last found to listen. `None` if it was never found.
    pub location: Option<Location>,
    /// Its state, as announced to others.
    pub state: AppState,
    /// Why it is not ready, if so.
    pub reason: Option<Failure>,
    /// Whether the application is down because it responds to its health check with an unexpected status.
    pub has_wrong_status: bool,
    /// When the announced state last changed. `None` before it is announced.
    pub since: Option<Time>,
}

/// The state of one service discovery source: an external list of backends that do not run scrimp, or the container
/// engine on a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListReport {
    /// The application. `None` for containers, whose labels specify their applications.
    pub app: Option<AppName>,
    /// The service discovery source from which the list of backends is read.
    pub source: String,
    /// Number of backends in the last good list.
    pub backends: usize,
    /// When a valid list of backends was last read. `None` before the first one.
    pub read_at: Option<Time>,
    /// Why the service discovery source cannot be read, or what is wrong with its newest list of backends.
    pub problem: Option<Failure>,
}

impl ListReport {
    /// Returns the name of the application, or "containers".
    #[must_use]
    pub fn subject(&self) -> &str {
        self.app.as_ref().map_or("containers", AppName::as_str)
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::Protocol;

    use super::*;

    #[test]
    fn unreachable_port_is_not_taken_from_the_text() {
        let port = |number| Port::new(number).unwrap();
        let app = |name: &str, number| App::new(name.parse().unwrap(), Protocol::Http, port(number), port(80));
        let reason = "see 10.0.0.1:9000: it works".to_owned().into();
        let problem = OfferProblem::Unreachable("web".parse().unwrap(), ([10, 0, 0, 1], 8080).into(), reason);

        assert!(problem.is_unreachable(&app("web", 8080)));
        assert!(!problem.is_unreachable(&app("web", 9000)) && !problem.is_unreachable(&app("api", 8080)));
    }
}
