//! The JSON of the admin API, written by the server and read by the client. Some reports of [`scrimp_report`] are part
//! of it.
//!
//! States are plain strings, so that an older client can show the answer of a newer node.

use std::sync::Arc;

use scrimp_model::app::{AppSettings, Clients};
use scrimp_model::certificate::ManagedSummary;
use scrimp_model::pool::Snapshot;
use scrimp_report::events::EventsView;
use scrimp_report::failed_requests::FailedRequest;
use scrimp_report::failover::FailoverReport;
use scrimp_report::problem::ProblemView;
use scrimp_report::{
    CertificateReport, ConfigReport, GenerateReport, JoinReport, ListReport, ListenReport, ProgramReport, StoreReport,
};
use scrimp_sys::time::Time;
use serde::{Deserialize, Serialize};

/// `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusView {
    /// This node.
    pub node: NodeView,
    /// The cluster's name.
    pub cluster: String,
    /// The version of scrimp that answers.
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
    #[serde(default)]
    pub balancers: Vec<BalancerView>,
    /// The floating address and the DNS names that follow the ready balancers. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failover: Vec<FailoverReport>,
    /// The cluster keys of this node, the preferred one first. Empty if it runs without a key.
    #[serde(default)]
    pub keys: Vec<KeyView>,
    /// The seed stores.
    pub seeds: Vec<StoreReport>,
    /// The configuration files.
    #[serde(default)]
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
    #[serde(default)]
    pub refused: Vec<RefusedView>,
    /// Number of routes that this balancer serves; `None` on a backend.
    pub routes: Option<usize>,
    /// The paths to the backends; `None` on a backend.
    pub traffic: Option<PathCountsView>,
    /// Routes without a ready backend.
    #[serde(default)]
    pub empty_routes: Vec<EmptyRouteView>,
    /// The applications whose backends are all drained until `scrimp undrain`. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenance: Vec<String>,
    /// Routes whose backends are all suspected or down. Requests still go to them as a last resort.
    #[serde(default)]
    pub last_resort_routes: Vec<EmptyRouteView>,
    /// Whether this is a balancer that knows backends, and each of them is gone or fails its health check.
    #[serde(default)]
    pub all_backends_fail: bool,
    /// This node's own applications; `None` on a balancer.
    pub local_apps: Option<Vec<LocalAppView>>,
    /// The lists of backends that run no scrimp.
    #[serde(default)]
    pub lists: Vec<ListReport>,
    /// The most important notice that this machine stops or pauses, and what the node does about it.
    pub notice: Option<String>,
    /// The programs that this backend runs.
    #[serde(default)]
    pub programs: Vec<ProgramReport>,
    /// The only one of `programs`; `None` if there is none, or several.
    pub program: Option<ProgramReport>,
    /// The version of the launcher, if an upgrade has left it running. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_launcher: Option<String>,
    /// All problems, each as a sentence with a remedy where one is known.
    pub problems: Vec<String>,
    /// The number of problems. Beyond 10 of a kind, one sentence stands for all further ones.
    #[serde(default)]
    pub problem_count: usize,
    /// The problems as objects, at most 10 of each kind.
    #[serde(default)]
    pub problem_details: Vec<ProblemView>,
}

/// Numbers of backends by their path. A machine counts once for each of its applications, unless it is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathCountsView {
    /// Backends that this balancer reaches through the tunnel.
    pub tunnel: usize,
    /// Backends to which it connects itself.
    pub direct: usize,
}

/// A balancer in the status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalancerView {
    /// Its name.
    pub name: String,
    /// Whether it is ready for clients.
    #[serde(flatten)]
    pub readiness: ReadinessView,
}

/// Whether a balancer is ready for clients. Fields without a value are left out of the JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadinessView {
    /// `None` if this node does not know it. Only balancers know it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// Why it is not ready, such as "it reaches no ready backend".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_ready_reason: Option<String>,
    /// Whether it is another balancer, and its own status has a problem.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_problems: bool,
}

/// The memory budget of a proxy (`lb.limits.memory`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryView {
    /// The memory that clients hold now.
    pub used_bytes: u64,
    /// The budget.
    pub limit_bytes: u64,
}

/// The node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    /// Its name.
    pub name: String,
    /// The id of this run.
    pub id: String,
    /// `balancer` or `backend`.
    pub role: String,
    /// The address at which others reach its gossip; `None` until it is known.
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
    #[serde(default)]
    pub unknown: usize,
    /// Active members that are suspected, because another member got no answer.
    pub suspect: usize,
    /// Members that do not answer this node's probes. Members that have left do not count.
    #[serde(default)]
    pub silent: usize,
    /// Members that went down within the last hour.
    pub down: usize,
    /// Members that left within the last hour.
    pub left: usize,
}

/// One cluster key. The lists hold other active members by name, or by id if the name is not known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyView {
    /// The id of the key. It does not reveal the key.
    pub id: String,
    /// Members that need the key: they encrypt with it for this node, or have no other key of this node.
    pub used_by: Vec<String>,
    /// Members that do not have the key.
    pub missing_at: Vec<String>,
    /// Members that have not sent anything yet, so that their keys are not known.
    pub unheard: Vec<String>,
    /// The number of certificates whose private keys come from an old cluster key.
    #[serde(default)]
    pub certificates: usize,
}

/// An offer that is not served in full.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedView {
    /// The name of the node that makes the offer, or its id if the name is not known.
    pub node: String,
    /// The application.
    pub app: String,
    /// The reason.
    pub reason: String,
    /// The remedy.
    #[serde(default)]
    pub remedy: String,
}

/// A route without a healthy backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EmptyRouteView {
    /// The application that the route belongs to.
    pub app: String,
    /// The listen port.
    pub listen: u16,
}

/// One application of this backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalAppView {
    /// Its name.
    pub name: String,
    /// The port at which it runs. It is 1 for a Unix socket.
    pub port: u16,
    /// The path of its Unix socket. Left out for an application at a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<String>,
    /// `starting`, `ready` or `draining`.
    pub state: String,
    /// Whether it is drained until `scrimp undrain`. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_drained: bool,
    /// The reason why it is not ready.
    pub reason: Option<String>,
}

/// `GET /v1/members`.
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
    /// The id of this run of the node.
    pub id: String,
    /// Its name; `None` until it is known.
    pub name: Option<String>,
    /// `balancer` or `backend`; `None` until it is known.
    pub role: Option<String>,
    /// Its address for gossip.
    pub address: String,
    /// Its version of scrimp. Left out of the JSON until it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// `alive`, `suspect`, `down` or `left`.
    pub state: String,
    /// Result of this node's own probes: `answers`, `silent`, or `unknown` if the member is not probed.
    #[serde(default)]
    pub reach: String,
    /// The shortest round trip of these probes in the last minute, in microseconds. Left out of the JSON if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Whether it is ready for clients, if it is a balancer.
    #[serde(flatten)]
    pub readiness: ReadinessView,
    /// Time of the last change of `state`.
    pub since: Time,
    /// The cluster key with which it encrypts for this node; `None` if that is not known.
    pub key: Option<String>,
    /// Whether it has the cluster key, and not only a key of its own. `None` if this node does not know its pass.
    pub has_cluster_key: Option<bool>,
    /// The domains for which it was invited. `None` if it may claim any domain, or if this node does not know its pass.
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

/// `GET /v1/apps`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppsView {
    /// Every distinct offer, sorted.
    pub apps: Vec<AppView>,
    /// The programs without applications, sorted. A backend knows only its own.
    #[serde(default)]
    pub workers: Vec<WorkerView>,
}

/// The workers with one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerView {
    /// The name of the program.
    pub name: String,
    /// The machines that run it, or did so within the last hour.
    pub nodes: Vec<WorkerNodeView>,
}

/// A worker on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerNodeView {
    /// The node's name.
    pub node: String,
    /// `running`, `failing`, `down` or `left`.
    pub state: String,
    /// The release of its last start.
    pub release: Option<String>,
}

/// The requests of one application since the balancer's start, by their [`CacheResult`](scrimp_report::CacheResult).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheView {
    /// Requests that a fresh copy has answered.
    pub hit: u64,
    /// Requests that a stale copy has answered.
    pub stale: u64,
    /// Other anonymous requests.
    pub miss: u64,
    /// Requests that were not anonymous.
    pub bypass: u64,
}

/// One application, as one or more backends offer it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppView {
    /// Its name.
    pub name: String,
    /// The protocol that its backends speak.
    pub protocol: String,
    /// The port that balancers open for clients, or 0 if it is internal.
    pub listen: u16,
    /// Whether only invited machines reach it. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// The machines that have a `[[use]]` for it and may use it, sorted. Only for an internal application, on a balancer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_by: Option<Vec<String>>,
    /// Whether balancers serve it on port 443 too, because they have a certificate for it.
    #[serde(default)]
    pub https: bool,
    /// Whether this balancer answers for it with the maintenance page. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub maintenance: bool,
    /// The HTTP requests of the last minute that found all backends full. Left out of the JSON if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turned_away: Option<u64>,
    /// The requests for its paths with the key `cache`. Left out of the JSON if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheView>,
    /// The hosts that it serves. Empty means any host, unless `domains_hidden` is set.
    pub domains: Vec<String>,
    /// Whether this node is a backend that does not offer it, and so does not learn its hosts. Left out of the JSON if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub domains_hidden: bool,
    /// The first path prefix that it serves.
    pub path: String,
    /// Its further path prefixes. Left out of the JSON if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_paths: Vec<String>,
    /// The clients that may use it, also by default. Left out of the JSON if all may.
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
    /// The path from this balancer: `tunnel` or `direct`. `None` on a backend, and if the offer is refused.
    pub via: Option<String>,
    /// `ready`, `starting`, `draining`, `suspected` (gets requests only as a last resort) or `ejected` (fails requests that the
    /// others serve, and gets only a few as trials).
    /// A backend that gets no requests because its node has vanished is `down`, for an hour.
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
    /// The balancing policy that it asks for. With `None`, the balancer's default applies.
    pub policy: Option<String>,
    /// All settings that it offers. Left out of the JSON if nothing is set.
    #[serde(default, skip_serializing_if = "AppSettings::is_default")]
    pub settings: Arc<AppSettings>,
    /// Open requests and connections from this node to the backend. Always 0 if this node is a backend.
    pub active: u32,
    /// Requests and connections that this node has started.
    pub requests: u64,
    /// Requests and connections that failed because of the backend.
    pub failures: u64,
    /// Failures of the last minute. `None` if this node counts no requests: on a backend, or if nginx serves them.
    pub recent_failures: Option<u64>,
    /// HTTP requests that ended with 5xx: the backend's own, the same in gRPC, and each 502 or 504 that it caused.
    #[serde(default)]
    pub errors: u64,
    /// Errors of the last minute. `None` if `recent_failures` is, and for TCP and UDP.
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
    /// The certificates that the balancer gets by itself (ACME).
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
    /// The version of scrimp that answers.
    pub version: String,
    /// The time of this answer.
    pub now: Time,
    /// Seconds since the node started.
    pub uptime_seconds: u64,
    /// All problems, each as a sentence.
    pub problems: Vec<String>,
    /// See [`StatusView::problem_count`].
    #[serde(default)]
    pub problem_count: usize,
    /// See [`StatusView::problem_details`].
    #[serde(default)]
    pub problem_details: Vec<ProblemView>,
    /// The certificates for clients. Empty on a backend.
    #[serde(default)]
    pub certificates: Vec<CertificateReport>,
    /// See [`StatusView::failover`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failover: Vec<FailoverReport>,
    /// See [`StatusView::programs`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<ProgramReport>,
    /// See [`StatusView::maintenance`].
    #[serde(default)]
    pub maintenance: Vec<String>,
    /// See [`ErrorsView::errors`].
    #[serde(default)]
    pub errors: Vec<FailedRequest>,
    /// See [`ErrorsView::saved`].
    #[serde(default)]
    pub saved: Vec<FailedRequest>,
    /// See [`ErrorsView::slow`].
    #[serde(default)]
    pub slow: Vec<FailedRequest>,
    /// The applications and their backends.
    pub apps: Vec<AppView>,
    /// See [`AppsView::workers`].
    #[serde(default)]
    pub workers: Vec<WorkerView>,
    /// The members.
    pub members: Vec<MemberView>,
    /// The number of machines with active members. A balancer and a backend can run on one.
    #[serde(default)]
    pub machines: usize,
    /// Requests, errors and response times. In JSON, its fields are fields of the overview.
    #[serde(flatten)]
    pub history: HistoryView,
    /// The events of the last day.
    pub events: EventsView,
}

/// The traffic of the last 5 minutes, hour or day, on one time axis. The lists are empty if this node counts no requests:
/// on a backend, or if nginx serves them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryView {
    /// The length of a step: 2 s for 5 minutes, 30 s for an hour, and 300 s for a day.
    pub step_seconds: u64,
    /// The beginning of each step in seconds since 1970, the oldest first.
    pub times: Vec<u64>,
    /// The seconds for which the balancer has counted in each step. Divide a count by it to get a rate. It is 0 while the
    /// balancer did not run, and less than `step_seconds` for a step that is not over.
    pub seconds: Vec<f64>,
    /// At most 100 applications and backends, sorted. An application stays for a day after its last request.
    pub traffic: Vec<TrafficView>,
}

/// The traffic of an application, or of one of its backends. Each list has an entry for each of [`HistoryView::times`].
///
/// A response time begins when the balancer has the whole request, and ends when the head of the response arrives. It
/// includes the queue, connecting and retries. Quantiles are within 3.2 % of the exact value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficView {
    /// The application.
    pub app: String,
    /// The address of the backend, or `None` for the whole application.
    pub address: Option<String>,
    /// The node of a tunnelled backend, because machines behind one router have the same address. Left out otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Requests a second in the last 10 s.
    pub rate: f64,
    /// The sum of `requests` over the last minute, in any range.
    pub recent_requests: u64,
    /// The sum of `errors` over the last minute, in any range.
    pub recent_errors: u64,
    /// The median response time of the last minute, in milliseconds. `None` without a response from a backend.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the same times.
    pub p99_ms: Option<f64>,
    /// The responses of an HTTP application, including the 5xx of the balancer. For a backend, and for TCP and UDP: the
    /// requests, connections or flows that were begun.
    pub requests: Vec<u32>,
    /// The responses 5xx of an HTTP application, from its backends or from the balancer. For a backend, and for TCP and UDP:
    /// the responses 5xx and the failures, even if a retry has succeeded.
    pub errors: Vec<u32>,
    /// The median response time in milliseconds. `None` without a response from a backend.
    pub p50: Vec<Option<f64>>,
    /// The 99th percentile of the same times.
    pub p99: Vec<Option<f64>>,
}

/// `GET /v1/revision`. Each process counts the revisions of its routing table from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionView {
    /// The revision that has each change which the admin API has shown so far.
    pub newest: u64,
    /// The revision that new connections use, or 0 if there is none yet.
    pub in_use: u64,
}

/// `GET /v1/errors`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorsView {
    /// The last 100 requests that a client saw fail since this process started, the oldest first.
    pub errors: Vec<FailedRequest>,
    /// The last 100 requests that failed at one backend, and then got a good response.
    #[serde(default)]
    pub saved: Vec<FailedRequest>,
    /// The last 100 requests that waited 1 s or more for a response without a server error.
    #[serde(default)]
    pub slow: Vec<FailedRequest>,
}

/// `GET /v1/explain?url=URL`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainView {
    /// A sentence that says what a request gets.
    pub answer: String,
    /// The host in the URL.
    pub host: String,
    /// The port to which a request goes.
    pub port: u16,
    /// The application that gets the request, if there is one.
    pub app: Option<String>,
    /// Its backends.
    pub backends: Vec<BackendView>,
    /// Further sentences: the next backend, refused offers, the certificate.
    pub notes: Vec<String>,
}

/// The answer to a successful `POST`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoneView {
    /// The result, for people to read.
    pub message: String,
}

/// The answer to a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorView {
    /// The reason.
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
