//! The JSON of the admin API, written by the server and read by the client. Some reports of [`scrimp_report`] are part
//! of it.
//!
//! States are plain strings, so that an older client can show the response of a newer node.

mod releases;
mod settings;

use scrimp_model::app::Clients;
use scrimp_model::certificate::ManagedSummary;
use scrimp_pools::pool::Snapshot;
use scrimp_report::events::EventsView;
use scrimp_report::failed_requests::FailedRequest;
use scrimp_report::failover::FailoverReport;
use scrimp_report::problem::ProblemView;
use scrimp_report::{
    CertificateReport, ConfigReport, GenerateReport, JoinReport, ListReport, ListenReport, ProgramReport, StoreReport,
};
use scrimp_sys::time::Time;
use serde::{Deserialize, Serialize};

pub use self::releases::{ReleaseView, ReleasesView, ResultView, SiteMachineView, SiteView, UpdateView};
pub use self::settings::SettingsView;

/// The response to `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusView {
    /// This node.
    pub node: NodeView,
    /// The cluster's name.
    pub cluster: String,
    /// The version of scrimp that this node runs.
    pub version: String,
    /// Seconds since the node started.
    pub uptime_seconds: u64,
    /// `starting`, `ready` or `draining`.
    pub state: String,
    /// Whether the node is alone, and the results of its attempts to join.
    pub join: JoinReport,
    /// Numbers of members.
    pub members: MemberCountsView,
    /// This balancer and then the others that have not left. Empty on a backend.
    pub balancers: Vec<BalancerView>,
    /// The floating IP address and the DNS names that the failover moves to ready balancers. Left out of the JSON if
    /// there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failover: Vec<FailoverReport>,
    /// The cluster keys of this node, the preferred one first. Empty if it runs without a key.
    pub keys: Vec<KeyView>,
    /// The seed stores.
    pub seeds: Vec<StoreReport>,
    /// The configuration files.
    pub config: ConfigReport,
    /// The listen ports; `None` unless this node is a proxy.
    pub listeners: Option<Vec<ListenReport>>,
    /// The memory budget for clients; `None` unless this node is a proxy.
    pub memory: Option<MemoryView>,
    /// The certificates for clients; `None` on a backend.
    pub certificates: Option<Vec<CertificateReport>>,
    /// State of the generated configuration; `None` unless this node generates one.
    pub generate: Option<GenerateReport>,
    /// Offers that this balancer does not serve in full.
    pub refused: Vec<RefusedView>,
    /// Number of routes that this balancer serves; `None` on a backend.
    pub routes: Option<usize>,
    /// How many backends this balancer reaches through the tunnel, and how many directly; `None` on a backend.
    pub traffic: Option<PathCountsView>,
    /// Routes without a ready backend.
    pub empty_routes: Vec<RouteView>,
    /// The applications whose backends are all drained until `scrimp undrain`. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenance: Vec<String>,
    /// The machines that a starting balancer remembers, and that have not had time to respond. Left out of the JSON if
    /// there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited_nodes: Vec<String>,
    /// The backends in the state `unhealthy`, such as `shop on web-2`. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unhealthy: Vec<String>,
    /// One line for each site whose machines run different releases, with the machines of each release. Left out of the
    /// JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mixed_releases: Vec<String>,
    /// One line for each running rollout. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rollouts: Vec<String>,
    /// One line for each machine on which a site waits for the next deploy, as after `scrimp delete`. Left out of the
    /// JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped_sites: Vec<String>,
    /// Routes whose backends are all suspected or down. Requests still go to them as a last resort.
    pub last_resort_routes: Vec<RouteView>,
    /// Whether this is a balancer that knows backends, and each of them is gone or fails its health check.
    pub all_backends_fail: bool,
    /// This node's own applications; `None` on a balancer.
    pub local_apps: Option<Vec<LocalAppView>>,
    /// The state of each backend list from service discovery. These backends do not run scrimp.
    pub lists: Vec<ListReport>,
    /// The most important termination notice for this machine, and how the node reacts to it.
    pub notice: Option<String>,
    /// The programs that this backend runs.
    pub programs: Vec<ProgramReport>,
    /// The version of the launcher (the parent process of the programs), if it still runs the version from before an
    /// upgrade. Left out of the JSON otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_launcher: Option<String>,
    /// The problems, at most 10 of each kind.
    pub problems: Vec<ProblemView>,
    /// The number of further problems, which `problems` omits because their kind has more than 10.
    pub omitted_problems: usize,
}

/// Numbers of backends by how a balancer reaches them. A machine counts once for each of its applications, unless it is
/// down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathCountsView {
    /// Backends that this balancer reaches through the tunnel.
    pub tunnel: usize,
    /// Backends to which this balancer connects directly.
    pub direct: usize,
}

/// A balancer in the status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalancerView {
    /// The balancer's name.
    pub name: String,
    /// Whether the balancer is ready for clients.
    #[serde(flatten)]
    pub readiness: ReadinessView,
}

/// Whether a balancer is ready for clients. Fields without a value are left out of the JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadinessView {
    /// Whether the balancer is ready; `None` if this node does not know. Only balancers learn each other's readiness.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// Why the balancer is not ready, such as "it reaches no ready backend".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_ready_reason: Option<String>,
    /// Whether the balancer reports a problem in its own status. Always `false` for the responding node itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_problems: bool,
}

/// The memory budget of a proxy (`lb.limits.memory`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryView {
    /// The memory that clients hold now.
    pub used_bytes: u64,
    /// The maximum memory that clients may hold.
    pub limit_bytes: u64,
}

/// The node that sends the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    /// The node's name.
    pub name: String,
    /// The node's random id, which changes at each start.
    pub id: String,
    /// `balancer` or `backend`.
    pub role: String,
    /// The node's gossip address, as other members reach it; `None` until it is known.
    pub address: Option<String>,
}

/// Numbers of members, including this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCountsView {
    /// Active balancers.
    pub balancers: usize,
    /// Active backends.
    pub backends: usize,
    /// Active members whose role is not known yet.
    pub unknown: usize,
    /// Active members that are suspected, because they did not respond to another member's probe.
    pub suspect: usize,
    /// Members that do not respond to this node's probes. Members that have left do not count.
    pub silent: usize,
    /// Members that went down within the last hour.
    pub down: usize,
    /// Members that left within the last hour.
    pub left: usize,
}

/// The status of one cluster key. Its lists identify the other active members by name, or by id if the name is not
/// known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyView {
    /// The id of the key. It does not reveal the key.
    pub id: String,
    /// Members that depend on this key: they use it to encrypt messages to this node, or share no other key with this
    /// node.
    pub used_by: Vec<String>,
    /// Members that do not have the key.
    pub missing_at: Vec<String>,
    /// Members whose keys are unknown, because they have not sent this node anything yet.
    pub unknown_at: Vec<String>,
    /// How many certificates have a private key that is derived from an old cluster key, and so need that key until
    /// they are renewed. Always 0 for the current cluster key.
    pub certificates: usize,
}

/// An offer that is not served in full.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedView {
    /// The name of the node that makes the offer, or its id if the name is not known.
    pub node: String,
    /// The name of the refused application.
    pub app: String,
    /// Why the offer is not served in full.
    pub reason: String,
    /// A suggested fix.
    pub fix: String,
}

/// Identifies a route in the status, such as one without a healthy backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouteView {
    /// The application that the route belongs to.
    pub app: String,
    /// The listen port.
    pub listen: u16,
}

/// One application of this backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalAppView {
    /// The application's name.
    pub name: String,
    /// The port on which the application listens. It is 1 for a Unix socket.
    pub port: u16,
    /// The path of the application's Unix socket. Left out of the JSON if it listens on a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<String>,
    /// `starting`, `unhealthy`, `ready` or `draining`.
    pub state: String,
    /// Whether the application is drained until `scrimp undrain`. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_drained: bool,
    /// Why the application is not ready.
    pub reason: Option<String>,
}

/// The response to `GET /v1/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersView {
    /// The cluster's name.
    pub cluster: String,
    /// All members, sorted by name, then address.
    pub members: Vec<MemberView>,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    /// The node's random id, which changes at each start.
    pub id: String,
    /// The member's name; `None` until it is known.
    pub name: Option<String>,
    /// `balancer` or `backend`; `None` until it is known.
    pub role: Option<String>,
    /// The member's gossip address.
    pub address: String,
    /// Its version of scrimp. Left out of the JSON until it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// `alive`, `suspect`, `down` or `left`.
    pub state: String,
    /// Result of this node's own probes: `responds`, `silent`, or `unknown` if the member is not probed.
    pub reach: String,
    /// The shortest round-trip time of this node's probes to the member in the last minute, in microseconds. Left out
    /// of the JSON if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Whether it is ready for clients, if it is a balancer.
    #[serde(flatten)]
    pub readiness: ReadinessView,
    /// Time of the last change of `state`.
    pub since: Time,
    /// The id of the cluster key with which the member encrypts messages to this node; `None` if that is not known.
    pub key: Option<String>,
    /// Whether the member has the cluster key, rather than only a backend key. `None` if this node does not know the
    /// member's pass, which holds the terms of its invitation.
    pub has_cluster_key: Option<bool>,
    /// The domains that the member's invitation lets it claim. `None` if it may claim any domain, or if this node does
    /// not know the terms of its invitation.
    pub domains: Option<Vec<String>>,
    /// The internal applications that its invitation lets it offer. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offers: Vec<String>,
    /// The internal applications that its invitation lets it use. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uses: Vec<String>,
    /// The names of its applications, sorted.
    pub apps: Vec<String>,
}

/// The response to `GET /v1/apps`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppsView {
    /// Every distinct offer, sorted.
    pub apps: Vec<AppView>,
    /// The programs without applications, sorted. A backend knows only its own.
    pub workers: Vec<WorkerView>,
}

/// All instances of the worker with one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerView {
    /// The name of the program.
    pub name: String,
    /// The machines that run this worker, or did so within the last hour.
    pub nodes: Vec<WorkerNodeView>,
}

/// A worker on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerNodeView {
    /// The node's name.
    pub node: String,
    /// `running`, `failing`, `down` or `left`.
    pub state: String,
    /// The release from which the worker was last started.
    pub release: Option<String>,
}

/// The requests of one application since the balancer's start, by their [`CacheResult`](scrimp_report::CacheResult).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheView {
    /// Requests served with a fresh cached response.
    pub hit: u64,
    /// Requests served with a stale cached response.
    pub stale: u64,
    /// Anonymous requests that were not served from the cache.
    pub miss: u64,
    /// Requests that bypassed the cache, because they were not anonymous.
    pub bypass: u64,
    /// The most frequent reason of recent bypasses, such as `cookie:sessionid`. Left out of the JSON if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bypass_reason: Option<String>,
}

/// One application, as one or more backends offer it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppView {
    /// The application's name.
    pub name: String,
    /// The protocol that its backends speak.
    pub protocol: String,
    /// The port that balancers open for clients, or 0 if it is internal.
    pub listen: u16,
    /// Whether this is an internal application, which only invited machines can reach. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// The machines that have a `[[use]]` for this application and are allowed to use it, sorted. Only set for an
    /// internal application, on a balancer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_by: Option<Vec<String>>,
    /// Whether balancers serve the application on port 443 in addition to its listen port, because they have a
    /// certificate for it.
    pub https: bool,
    /// Whether this balancer serves the maintenance page for the application. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub maintenance: bool,
    /// The HTTP requests of the last minute that found all backends full. Left out of the JSON if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_requests: Option<u64>,
    /// Cache statistics for the application's paths that have the key `cache`. Left out of the JSON if there were no
    /// such requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheView>,
    /// The hosts that it serves. Empty means any host, unless `domains_hidden` is set.
    pub domains: Vec<String>,
    /// Whether `domains` is empty only because this node does not know them: a backend does not learn the domains of
    /// applications that it does not offer. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub domains_hidden: bool,
    /// The path prefixes that it serves. The field has the name of the setting, which takes a list too.
    pub path: Vec<String>,
    /// The clients that may use the application, whether configured or by default. Left out of the JSON if all may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<Clients>,
    /// The backends that offer it. Empty if all of them are gone.
    pub backends: Vec<BackendView>,
}

/// One backend of an application.
#[derive(Default, Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendView {
    /// The node's name, or its id if the name is not known.
    pub node: String,
    /// The address of the application. With the tunnel, that is the node's IP address and the application's port.
    pub address: String,
    /// How this balancer reaches the backend: `tunnel` or `direct`. `None` on a backend, and if the offer is refused.
    pub via: Option<String>,
    /// `ready`, `starting`, `unhealthy`, `draining`, `suspected` (gets requests only as a last resort) or `ejected`
    /// (fails requests that the others serve, and gets only a few as trials). A backend that gets no requests because its
    /// node has vanished or stopped is `down`, for an hour.
    pub state: String,
    /// Whether outlier detection has ejected it.
    #[serde(skip)]
    pub is_ejected: bool,
    /// The reason for the state, or why not all of the offer is served.
    pub reason: Option<String>,
    /// When the state last changed, as far as this node knows. A backend knows it only of its own applications.
    pub since: Option<Time>,
    /// Its share of requests, relative to the other backends.
    pub weight: u16,
    /// Its priority: backends with a larger number are backups.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub priority: u16,
    /// The release that serves the application. Left out of the JSON if it has no name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// The settings that it offers. Left out of the JSON if nothing is set.
    #[serde(default, skip_serializing_if = "SettingsView::is_empty")]
    pub settings: SettingsView,
    /// Open requests and connections from this node to the backend. Always 0 if this node is a backend.
    pub active: u32,
    /// Requests and connections that this node has started.
    pub requests: u64,
    /// Requests and connections that failed because of the backend.
    pub failures: u64,
    /// Failures of the last minute. `None` if this node counts no requests: on a backend, or if nginx serves them.
    pub recent_failures: Option<u64>,
    /// HTTP requests that ended with a server error: a 5xx from the backend, the equivalent gRPC status, or a 502 or
    /// 504 that the backend caused.
    pub errors: u64,
    /// Server errors of the last minute. `None` if this node counts no requests, and for TCP and UDP.
    pub recent_errors: Option<u64>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u16) -> bool {
    *number == 0
}

/// `GET /v1/routing`: the state from which a balancer renders its configuration file. Its shape may change with each
/// version.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RoutingView {
    /// The routes and their pools.
    pub snapshot: Snapshot,
    /// The certificates that the balancer obtains automatically (ACME).
    pub certificates: ManagedSummary,
    /// A sentence for each refused offer.
    pub left_out: Vec<String>,
}

/// `GET /v1/overview`: what the status page and `scrimp top` show.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OverviewView {
    /// This node.
    pub node: NodeView,
    /// The cluster's name.
    pub cluster: String,
    /// The version of scrimp that this node runs.
    pub version: String,
    /// The time at which this response was created.
    pub now: Time,
    /// Seconds since the node started.
    pub uptime_seconds: u64,
    /// See [`StatusView::problems`].
    pub problems: Vec<ProblemView>,
    /// See [`StatusView::omitted_problems`].
    pub omitted_problems: usize,
    /// The certificates for clients. Empty on a backend.
    pub certificates: Vec<CertificateReport>,
    /// See [`StatusView::failover`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failover: Vec<FailoverReport>,
    /// See [`StatusView::programs`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<ProgramReport>,
    /// See [`StatusView::maintenance`].
    pub maintenance: Vec<String>,
    /// See [`StatusView::awaited_nodes`].
    #[serde(default)]
    pub awaited_nodes: Vec<String>,
    /// See [`ErrorsView::errors`].
    pub errors: Vec<FailedRequest>,
    /// See [`ErrorsView::saved`].
    pub saved: Vec<FailedRequest>,
    /// See [`ErrorsView::slow`].
    pub slow: Vec<FailedRequest>,
    /// See [`ErrorsView::rejected`].
    #[serde(default)]
    pub rejected: Vec<FailedRequest>,
    /// The applications and their backends.
    pub apps: Vec<AppView>,
    /// See [`AppsView::workers`].
    pub workers: Vec<WorkerView>,
    /// See [`ReleasesView::sites`]. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteView>,
    /// The members of the cluster, as in `/v1/members`.
    pub members: Vec<MemberView>,
    /// The number of machines with active members. A balancer and a backend on the same machine count once.
    pub machines: usize,
    /// Requests, errors and response times. In JSON, its fields are fields of the overview.
    #[serde(flatten)]
    pub history: HistoryView,
    /// The events of the last day.
    pub events: EventsView,
}

/// The traffic of the last 5 minutes, hour or day, on one time axis. The lists are empty if this node counts no
/// requests: on a backend, or if nginx serves them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryView {
    /// The time between two data points: 2 s if the history covers 5 minutes, 30 s if it covers an hour, and 300 s for
    /// a day.
    pub step_seconds: u64,
    /// The beginning of each step in seconds since 1970, the oldest first.
    pub times: Vec<u64>,
    /// For each step, the seconds during which the balancer was counting. Divide a count by it to get a rate. It is 0
    /// while the balancer did not run, and less than `step_seconds` for a step that is not over.
    pub seconds: Vec<f64>,
    /// The traffic of at most 100 applications and backends, sorted. An application stays for a day after its last
    /// request.
    pub traffic: Vec<TrafficView>,
}

/// The traffic of an application, or of one of its backends. Each list has an entry for each of [`HistoryView::times`].
///
/// A response time begins when the balancer has the whole request, and ends when the head of the response arrives. It
/// includes the queue, connecting and retries. Quantiles are within 3.2 % of the exact value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficView {
    /// The name of the application that got this traffic.
    pub app: String,
    /// The address of the backend, or `None` for the whole application.
    pub address: Option<String>,
    /// The node of a backend behind the tunnel. It distinguishes machines behind one router, which have the same
    /// address. Left out of the JSON for other backends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Requests per second in the last 10 s.
    pub rate: f64,
    /// The number of requests in the last minute, regardless of the history's range.
    pub recent_requests: u64,
    /// The number of errors in the last minute, regardless of the history's range.
    pub recent_errors: u64,
    /// The median response time of the last minute, in milliseconds. `None` without a response from a backend.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the response times of the last minute, in milliseconds. `None` without a response from a
    /// backend.
    pub p99_ms: Option<f64>,
    /// The number of requests in each time step of the history. For an HTTP application, these are its responses,
    /// including the balancer's own 5xx. For a single backend, or a TCP or UDP application, they are the requests,
    /// connections or flows that were started.
    pub requests: Vec<u32>,
    /// The number of errors in each time step of the history. For an HTTP application, these are the 5xx responses from
    /// its backends or from the balancer. For a single backend, or a TCP or UDP application, they are 5xx responses and
    /// failures, even if a retry has succeeded.
    pub errors: Vec<u32>,
    /// The median response time in each time step of the history, in milliseconds. `None` if no backend responded in
    /// that step.
    pub p50: Vec<Option<f64>>,
    /// The 99th percentile of the response times in each time step of the history, in milliseconds. `None` if no
    /// backend responded in that step.
    pub p99: Vec<Option<f64>>,
}

/// The response to `GET /v1/revision`: the version numbers of the routing table. They restart at 1 in each process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionView {
    /// The revision of the routing table that includes every change which the admin API has shown so far. That table
    /// may not be computed yet.
    pub newest: u64,
    /// The revision of the routing table that new connections use, or 0 if there is none yet.
    pub in_use: u64,
}

/// The response to `GET /v1/errors`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorsView {
    /// The last 100 requests that a client saw fail, the oldest first.
    pub errors: Vec<FailedRequest>,
    /// The last 100 requests that failed at one backend, and then got a good response.
    pub saved: Vec<FailedRequest>,
    /// The last 100 slow requests: they took 1 s or more, and their response was not a server error.
    pub slow: Vec<FailedRequest>,
    /// The last 500 requests that got an error from the balancer itself, such as 404 or 429, and are not in `errors`.
    #[serde(default)]
    pub rejected: Vec<FailedRequest>,
}

/// The response to `GET /v1/explain?url=URL`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainView {
    /// The main sentence, which says what happens to a request for the URL.
    pub summary: String,
    /// The host in the URL.
    pub host: String,
    /// The port to which a request goes.
    pub port: u16,
    /// The application that gets the request, if there is one.
    pub app: Option<String>,
    /// The backends of the application that gets the request.
    pub backends: Vec<BackendView>,
    /// Additional sentences for the user, for example about which backend gets the next request, refused offers, and
    /// the certificate.
    pub notes: Vec<String>,
}

/// The response to a successful `POST`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoneView {
    /// The result, for people to read.
    pub message: String,
}

/// The response to a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorView {
    /// Why the request has failed.
    pub error: String,
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn time_keeps_its_value_in_json() {
        let time = Time::from(UNIX_EPOCH + Duration::from_millis(1_800_000_000_700));
        let json = serde_json::to_string(&time).unwrap();
        assert_eq!(json, "\"2027-01-15T08:00:00Z\"");
        assert_eq!(serde_json::from_str::<Time>(&json).unwrap(), time);

        assert_eq!(Time::from(UNIX_EPOCH - Duration::from_secs(1)).to_string(), "1970-01-01T00:00:00Z");
        let far = UNIX_EPOCH + Duration::from_secs(1 << 40);
        assert_eq!(Time::from(far).to_string(), "9999-12-31T23:59:59Z");
    }
}
