//! The paths of the admin API, and the checks that a request must pass.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{DefaultBodyLimit, Query, RawQuery, Request, State};
use axum::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use parking_lot::Mutex;
use scrimp_model::Failure;
use scrimp_model::member::Role;
use scrimp_model::name::{DomainPattern, Hostname, NodeName};
use scrimp_model::version::VERSION;
use scrimp_pools::pool::Refused;
use scrimp_report::Reaction;
use scrimp_report::requests::{BackendAction, BackendError, BackendRequest, DeployRequest, DeployStep, Scope};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::history::Range;
use super::metrics::{self, Format};
use super::request_totals::RequestTotals;
use super::view::{DoneView, ErrorView, ErrorsView, RevisionView, RoutingView};
use super::{Lifecycle, Sources, alerts, explain, invitations, open, page, releases, removals, show};

/// Maximum size of a request body. Only `/v1/publish` needs a body, and the depot limits that one.
const BODY_BYTES_MAX: usize = 4 * 1024;

/// Timeout for a reload. It can include a check of a large nginx configuration.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(50);

/// How long a drain, restart or deploy may take if the request has no parameter `deadline`.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(30);

/// Maximum value of the query parameters `deadline` and `watch` of a drain, restart or deploy.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

/// The list of all paths, for the error about an unknown path or method.
const PATHS: &str = "GET /, /healthz, /readyz, /metrics, /v1/status, /v1/members, /v1/apps, /v1/overview, /v1/events, \
                     /v1/errors, /v1/explain, /v1/routing, /v1/revision, /v1/invitations, /v1/releases; POST /v1/reload, \
                     /v1/drain, /v1/undrain, /v1/restart, /v1/deploy, /v1/publish, /v1/rollback, /v1/invite, \
                     /v1/invitations/revoke, /v1/revoke, /v1/admit, /v1/open, /v1/alerts/forget";

/// The query parameters of all `POST` paths. A request with any other parameter is rejected: it may come from a newer
/// client, and ignoring the parameter would run the command without one of its options.
const PARAMETERS: [&str; 19] = [
    "apps", "deadline", "domain", "except", "for", "force", "id", "lb", "name", "number", "offer", "only", "program",
    "renew", "reusable", "site", "step", "use", "watch",
];

/// The response header with the node's version of scrimp.
pub const VERSION_HEADER: &str = "scrimp-version";

/// The kind of address at which a request arrived. It decides whether the request may change something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Via {
    /// The unix socket. File permissions already restrict its users.
    Unix,
    /// The read-only unix socket. It may be forwarded over SSH, so the client can be any process on another machine.
    ReadOnlyUnix,
    /// TCP on a loopback address. The client is any user of this machine, or a web page in a browser on it.
    Loopback,
    /// TCP on any other address. Any client can connect.
    Network,
}

impl Via {
    /// Returns the kind of a TCP listener's bound address. The unspecified address (`0.0.0.0`) counts as
    /// [`Via::Network`].
    pub(super) fn of(bound: IpAddr) -> Self {
        if bound.is_loopback() { Self::Loopback } else { Self::Network }
    }
}

/// The state that all connections of one listener share.
#[derive(Debug, Clone)]
pub(super) struct Shared {
    pub(super) sources: Sources,
    pub(super) totals: Arc<Mutex<RequestTotals>>,
    pub(super) token: Option<Arc<str>>,
    pub(super) allowed_hosts: AllowedHosts,
    pub(super) via: Via,
}

/// The host names by which clients may call this node over TCP.
///
/// A web page can point its own host name at this machine (DNS rebinding), and then read the responses. Such requests
/// are recognized by their `Host` header, which carries the page's host name.
#[derive(Debug, Clone)]
pub(super) struct AllowedHosts {
    /// The names of this machine and of the node.
    own: [String; 2],
    configured: Vec<DomainPattern>,
}

impl AllowedHosts {
    pub(super) fn new(node: &NodeName, configured: Vec<DomainPattern>) -> Self {
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Self { own: [machine, node.to_string()], configured }
    }

    /// Returns whether a `Host` header refers to this node. Every IP address is allowed, because DNS rebinding needs a
    /// host name.
    fn allows(&self, host: &str) -> bool {
        let name = without_port(host);
        let is_configured = |host: DomainPattern| self.configured.iter().any(|known| known.covers(&host));

        is_ip_or_localhost(host)
            || self.own.iter().any(|own| !own.is_empty() && name.eq_ignore_ascii_case(own))
            || name.parse::<Hostname>().is_ok_and(|host| is_configured(DomainPattern::Exact(host)))
    }
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => host,
    }
}

/// Returns whether a `Host` header has an IP address or `localhost`.
pub fn is_ip_or_localhost(host: &str) -> bool {
    let host = without_port(host);
    let bare = host.strip_circumfix('[', ']').unwrap_or(host);
    bare.parse::<IpAddr>().is_ok() || host.eq_ignore_ascii_case("localhost")
}

pub(super) fn router(shared: Shared) -> Router {
    let shared = Arc::new(shared);

    // The unused `Bytes` argument makes axum read the request body, and so enforce its size limit.
    let change = |action| post(move |node: Node, query: RawQuery, _: Bytes| change_backend(node, action, query));

    let reading = page::router()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/v1/status", get(status))
        .route("/v1/members", get(members))
        .route("/v1/apps", get(apps))
        .route("/v1/overview", get(overview))
        .route("/v1/events", get(events))
        .route("/v1/errors", get(errors))
        .route("/v1/explain", get(explain))
        .route("/v1/routing", get(routing))
        .route("/v1/revision", get(revision))
        .route("/v1/releases", get(releases::list))
        .route("/v1/invitations", get(invitations::list));

    let commands = Router::new()
        .route("/v1/reload", post(reload))
        .route("/v1/drain", change(BackendAction::Drain))
        .route("/v1/undrain", change(BackendAction::Undrain))
        .route("/v1/restart", change(BackendAction::Restart))
        .route("/v1/deploy", post(deploy))
        .route("/v1/publish", post(releases::publish))
        .route("/v1/rollback", post(releases::rollback))
        .route(scrimp_release::relay::PATH, post(super::relay::open))
        .route("/v1/invite", post(invitations::create))
        .route("/v1/invitations/revoke", post(invitations::revoke))
        .route("/v1/revoke", post(removals::remove))
        .route("/v1/admit", post(removals::admit))
        .route("/v1/open", post(open::open))
        .route("/v1/alerts/forget", post(alerts::forget));

    reading
        .merge(commands)
        .fallback(async || failure(StatusCode::NOT_FOUND, format!("this path does not exist; use one of: {PATHS}")))
        .method_not_allowed_fallback(async || {
            failure(
                StatusCode::METHOD_NOT_ALLOWED,
                format!("this path does not support this method; use one of: {PATHS}"),
            )
        })
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(Arc::clone(&shared), guard))
        .with_state(shared)
}

pub(super) type Node = State<Arc<Shared>>;

pub(super) fn failure(status: StatusCode, error: impl Into<String>) -> Response {
    (status, Json(ErrorView { error: error.into() })).into_response()
}

/// Returns the response for a request that the node can no longer handle, because it is shutting down.
pub(super) fn shutting_down() -> Response {
    failure(StatusCode::SERVICE_UNAVAILABLE, "the node is shutting down")
}

/// Sends a command to the task behind `requests`, and returns its reply as the response: 200 with the message, 422 with
/// the error, or 503 during a shutdown. `request` builds the command around the channel for the reply.
pub(super) async fn run_command<R, T: ToString, E: ToString>(
    requests: &mpsc::Sender<R>,
    request: impl FnOnce(oneshot::Sender<Result<T, E>>) -> R,
) -> Response {
    // A failed send drops `reply`, which is handled below as a shutdown.
    let (reply, replied) = oneshot::channel();
    let _ = requests.send(request(reply)).await;

    match replied.await {
        Ok(Ok(done)) => Json(DoneView { message: done.to_string() }).into_response(),
        Ok(Err(error)) => failure(StatusCode::UNPROCESSABLE_ENTITY, error.to_string()),
        Err(_) => shutting_down(),
    }
}

/// The middleware for all paths. Rejects unauthorized requests and unknown parameters, and adds [`VERSION_HEADER`].
async fn guard(State(shared): Node, request: Request, next: Next) -> Response {
    tracing::trace!("started: admin request {}", request.uri().path());

    let authorized =
        authorize(shared.via, shared.token.as_deref(), &shared.allowed_hosts, request.method(), request.headers());
    let mut response = match authorized {
        Ok(()) if request.method() == Method::POST && has_unknown_parameter(request.uri().query()) => failure(
            StatusCode::BAD_REQUEST,
            format!("this node runs scrimp {VERSION}, which does not know a parameter of the request"),
        ),
        Ok(()) => next.run(request).await,
        Err((status, reason)) => failure(status, reason),
    };

    response.headers_mut().insert(VERSION_HEADER, HeaderValue::from_static(VERSION));
    response
}

fn has_unknown_parameter(query: Option<&str>) -> bool {
    let mut names = query.unwrap_or_default().split('&').filter_map(|part| part.split('=').next());
    names.any(|name| !name.is_empty() && !PARAMETERS.contains(&name))
}

/// Returns the status and the reason if the request must be rejected. Two headers reveal requests from foreign web
/// pages: browsers add `Origin` to cross-origin requests, and after DNS rebinding `Host` has the foreign site's name.
fn authorize(
    via: Via,
    token: Option<&str>,
    allowed_hosts: &AllowedHosts,
    method: &Method,
    headers: &HeaderMap,
) -> Result<(), (StatusCode, &'static str)> {
    if headers.contains_key(ORIGIN) {
        return Err((StatusCode::FORBIDDEN, "requests from web pages are not allowed"));
    }

    let is_reading = matches!(*method, Method::GET | Method::HEAD);
    let is_host_allowed = match headers.get(HOST) {
        Some(host) => host.to_str().is_ok_and(|host| allowed_hosts.allows(host)),
        // Allow reads without `Host`: monitors that use HTTP/1.0 may omit it, while browsers always send it.
        None => is_reading,
    };
    let has_dotted_host = headers.get(HOST).is_some_and(|host| host.as_bytes().contains(&b'.'));

    match via {
        Via::ReadOnlyUnix if !is_reading => {
            Err((StatusCode::FORBIDDEN, "this socket only reads: for changes, use the one without .readonly"))
        }
        // Tools such as curl need a host even for a unix socket, and users choose any word for it. Only check hosts
        // with a dot: a browser can reach the socket through an SSH tunnel, and a foreign site's name always has one.
        Via::Unix | Via::ReadOnlyUnix if !has_dotted_host => Ok(()),
        Via::Network if !is_reading => check_token(token, headers),
        Via::Loopback if !is_reading && token.is_some() => check_token(token, headers),
        _ if is_host_allowed => Ok(()),
        _ => Err((
            StatusCode::FORBIDDEN,
            "the Host header does not name this node: use an IP address, localhost, or the name of the node or its \
             machine, or add the name to admin.hosts",
        )),
    }
}

fn check_token(token: Option<&str>, headers: &HeaderMap) -> Result<(), (StatusCode, &'static str)> {
    let Some(token) = token else {
        return Err((
            StatusCode::FORBIDDEN,
            "changes over the network need a token, and admin.token is not configured: set it, or use the unix socket",
        ));
    };

    let given = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let given = given.and_then(|value| value.strip_prefix(b"Bearer ")).unwrap_or_default();
    if !given.is_empty() && aws_lc_rs::constant_time::verify_slices_are_equal(given, token.as_bytes()).is_ok() {
        Ok(())
    } else {
        Err((
            StatusCode::UNAUTHORIZED,
            "this request needs the header \"Authorization: Bearer TOKEN\" with the token from the file in admin.token",
        ))
    }
}

async fn readyz(State(shared): Node) -> Response {
    let lifecycle = shared.sources.lifecycle.get();
    let notice = shared.sources.notices.get();

    match lifecycle {
        // Clients are sent to the balancers that pass this check, so a balancer must fail it once its cloud has
        // announced that the machine will stop. A backend need not, because it notifies the balancers directly that it
        // drains.
        Lifecycle::Ready if shared.sources.node.role == Role::Balancer && notice.reaction == Some(Reaction::Drain) => {
            (StatusCode::SERVICE_UNAVAILABLE, notice.text.clone().unwrap_or_default() + "\n").into_response()
        }
        Lifecycle::Ready if shared.sources.balancers.as_ref().is_some_and(|states| states.own().get().is_leaving) => {
            (StatusCode::SERVICE_UNAVAILABLE, "leaving\n").into_response()
        }
        Lifecycle::Ready if shared.sources.proxy_counters.as_ref().is_some_and(|counters| counters.is_full.get()) => {
            (StatusCode::SERVICE_UNAVAILABLE, "no room for new clients\n").into_response()
        }
        Lifecycle::Ready => "ready\n".into_response(),
        Lifecycle::Starting => (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response(),
        Lifecycle::Draining => (StatusCode::SERVICE_UNAVAILABLE, "draining\n").into_response(),
    }
}

async fn metrics(State(shared): Node, headers: HeaderMap) -> Response {
    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let format = Format::accepted(accept);

    let mut totals = shared.totals.lock();
    match metrics::encode(&shared.sources, &mut totals, format) {
        Ok(text) => ([(CONTENT_TYPE, format.content_type())], text).into_response(),
        Err(error) => failure(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot format the metrics: {error}")),
    }
}

async fn status(State(shared): Node) -> Response {
    Json(show::status(&shared.sources, SystemTime::now())).into_response()
}

async fn members(State(shared): Node) -> Response {
    Json(show::members(&shared.sources)).into_response()
}

async fn apps(State(shared): Node) -> Response {
    Json(show::apps(&shared.sources)).into_response()
}

/// Returns the state from which `scrimp render` renders a file, or `null` on a backend.
async fn routing(State(shared): Node) -> Json<Option<RoutingView>> {
    let Some(pools) = &shared.sources.pools else { return Json(None) };
    let pools = pools.get();

    let sentence = |refused: &Refused| {
        Failure::new(format!("application {} is left out: {}", refused.app, refused.reason), refused.fix).to_string()
    };
    let left_out = pools.refused.iter().map(sentence).collect();

    Json(Some(RoutingView {
        snapshot: pools.snapshot(),
        certificates: shared.sources.managed.get().summary(),
        left_out,
    }))
}

/// Returns the newest revision of the routing table and the revision that requests use, or `null` on a backend.
async fn revision(State(shared): Node) -> Json<Option<RevisionView>> {
    let sources = &shared.sources;
    let Some(pools) = &sources.pools else { return Json(None) };
    let pools = pools.get();

    // If the pools were computed from an outdated roster, report the revision after next as the newest. The computation
    // in progress may also use an outdated roster, so only the one after it is sure to be up to date.
    let is_behind = pools.roster.as_ptr() != Arc::as_ptr(&sources.roster.get());
    let newest = if is_behind { pools.revision + 2 } else { pools.revision };

    let of_proxy = sources.proxy_counters.as_ref().map(|counters| counters.revision.get());
    let of_file = sources.generate_counters.as_ref().map(|counters| counters.revision.get());
    Json(Some(RevisionView { newest, in_use: of_proxy.or(of_file).unwrap_or(0) }))
}

/// Returns the state of the cluster. Its traffic history covers the last 5 minutes, unless the query has `history=hour`
/// or `history=day`.
async fn overview(State(shared): Node, RawQuery(query): RawQuery) -> Response {
    let range = match parameter(query.as_deref(), "history").map_or(Ok(Range::Recent), str::parse) {
        Ok(range) => range,
        Err(error) => return failure(StatusCode::BAD_REQUEST, error),
    };

    let history = shared.sources.history.lock().view(range);
    Json(show::overview(&shared.sources, history, SystemTime::now())).into_response()
}

/// Returns the events of the last day, or with `after=N` only those with a higher number than N.
async fn events(State(shared): Node, RawQuery(query): RawQuery) -> Response {
    let Ok(after) = parameter(query.as_deref(), "after").map_or(Ok(0), str::parse) else {
        return failure(StatusCode::BAD_REQUEST, "after is not the number of an event");
    };

    let events = shared.sources.problems.events();
    Json(events.view(after, shared.sources.node.started, SystemTime::now())).into_response()
}

async fn errors(State(shared): Node) -> Response {
    let Some(counters) = &shared.sources.proxy_counters else {
        let reason = match shared.sources.node.role {
            Role::Backend => "this node is a backend: ask a balancer for its failed requests",
            Role::Balancer => "nginx or HAProxy serves the requests: read its log",
        };
        return failure(StatusCode::UNPROCESSABLE_ENTITY, reason);
    };

    let view = ErrorsView {
        errors: counters.failed_requests.list(),
        saved: counters.saved_requests.list(),
        slow: counters.slow_requests.list(),
        rejected: counters.rejected_requests.list(),
    };
    Json(view).into_response()
}

/// The query of `/v1/explain`.
#[derive(serde::Deserialize)]
struct ExplainQuery {
    url: String,
    method: Option<scrimp_model::app::Method>,
}

/// Explains how this balancer would handle a request for the URL in the query.
async fn explain(State(shared): Node, query: Result<Query<ExplainQuery>, QueryRejection>) -> Response {
    let ExplainQuery { url, method } = match query {
        Ok(Query(query)) => query,
        Err(error) => return failure(StatusCode::BAD_REQUEST, error.body_text()),
    };
    let method = method.map_or_else(|| "GET".to_owned(), String::from);
    let target = match url.parse::<explain::Target>() {
        Ok(target) => target,
        Err(error) => return failure(StatusCode::BAD_REQUEST, error),
    };

    match explain::explain(&shared.sources, &method, &target) {
        Some(view) => Json(view).into_response(),
        None => failure(StatusCode::UNPROCESSABLE_ENTITY, "this node is a backend: ask a balancer what it serves"),
    }
}

/// Returns the value of a parameter in a query, such as `30s` for `deadline` in `deadline=30s`.
pub(super) fn parameter<'q>(query: Option<&'q str>, name: &str) -> Option<&'q str> {
    query?.split('&').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
}

/// Reloads the configuration. The request body is read only to enforce its size limit.
/// With the query `only=key`, a backend applies only its key file, for `scrimp join --renew`.
async fn reload(State(shared): Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    let requests = match (parameter(query.as_deref(), "only"), &shared.sources.key_reload) {
        (None, _) => &shared.sources.reload,
        (Some("key"), Some(requests)) => requests,
        (Some(_), _) => return failure(StatusCode::BAD_REQUEST, "only must be key, and this node a backend"),
    };

    let (reply, replied) = oneshot::channel();
    match requests.try_send(reply) {
        Ok(()) => {}
        Err(mpsc::error::TrySendError::Full(_)) => {
            return failure(StatusCode::SERVICE_UNAVAILABLE, "another reload is in progress; try again in a moment");
        }
        Err(mpsc::error::TrySendError::Closed(_)) => return shutting_down(),
    }

    match timeout(RELOAD_TIMEOUT, replied).await {
        Ok(Ok(Ok(message))) => Json(DoneView { message }).into_response(),
        Ok(Ok(Err(error))) => failure(StatusCode::UNPROCESSABLE_ENTITY, error.to_string()),
        Ok(Err(_)) => shutting_down(),
        Err(_) => failure(
            StatusCode::GATEWAY_TIMEOUT,
            "the reload takes longer than 50 s; `scrimp status` will show the result",
        ),
    }
}

/// The durations in the query of a drain, restart or deploy.
struct Timing {
    /// How long the operation may take.
    deadline: Duration,
    /// How long the responses of a new program are watched, so that it can be rolled back.
    watch: Option<Duration>,
}

impl Timing {
    /// Parses the parameters `deadline` and `watch`. The error is a message for the client.
    fn parse(query: Option<&str>) -> Result<Self, &'static str> {
        let deadline = parameter(query, "deadline").map_or(Ok(DEADLINE_DEFAULT), humantime::parse_duration);
        let deadline = deadline.map_err(|_| "deadline is not a duration such as 30s or 5m")?.min(DURATION_MAX);

        let watch = match parameter(query, "watch").map(humantime::parse_duration) {
            None => None,
            Some(Ok(watch)) if !watch.is_zero() && watch <= DURATION_MAX => Some(watch),
            Some(_) => return Err("watch is not a duration above 0 and up to 24h, such as 30s"),
        };
        Ok(Self { deadline, watch })
    }
}

/// Runs one step of `scrimp deploy`. The query is like `site=shop&step=apply`, and may have the parameters of
/// [`Timing`]. The request body is read only to enforce its size limit.
async fn deploy(State(shared): Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    let Some(requests) = &shared.sources.deploys else {
        return failure(StatusCode::UNPROCESSABLE_ENTITY, "this node takes no deploys");
    };

    let query = query.as_deref();
    let Timing { deadline, watch } = match Timing::parse(query) {
        Ok(timing) => timing,
        Err(error) => return failure(StatusCode::BAD_REQUEST, error),
    };
    let Some(Ok(site)) = parameter(query, "site").map(str::parse) else {
        return failure(StatusCode::BAD_REQUEST, "site is not the name of a site");
    };
    let Some(step) = DeployStep::ALL.into_iter().find(|step| parameter(query, "step") == Some(step.as_str())) else {
        return failure(StatusCode::BAD_REQUEST, "step is not prepare, dry-run, apply, finish or rollback");
    };

    run_command(requests, |reply| DeployRequest { site, step, limit: deadline, watch, reply }).await
}

/// Drains, undrains or restarts this node's applications, and responds when that is done. The query may have:
///
/// - `deadline=30s`: the maximum wait. On a balancer, the time that its clients need to move is added.
/// - `apps=web,api`: drains or undrains only these applications.
/// - `program=shop`: the program to restart.
/// - `watch=30s`: how long a restart watches the responses of the new program.
/// - `for=restart` or `for=failover`: the purpose of a drain, which selects its [`Scope`].
async fn change_backend(State(shared): Node, action: BackendAction, RawQuery(query): RawQuery) -> Response {
    let Some(requests) = &shared.sources.backend else {
        return failure(StatusCode::UNPROCESSABLE_ENTITY, "this node has no applications");
    };

    let Timing { deadline, watch } = match Timing::parse(query.as_deref()) {
        Ok(timing) => timing,
        Err(error) => return failure(StatusCode::BAD_REQUEST, error),
    };
    let names = query.iter().flat_map(|query| query.split('&')).filter_map(|part| part.strip_prefix("apps="));
    let Ok(apps) = names.flat_map(|names| names.split(',')).map(str::parse).collect::<Result<Vec<_>, _>>() else {
        return failure(StatusCode::BAD_REQUEST, "apps is not a list of application names such as web,api");
    };
    let Ok(program) = parameter(query.as_deref(), "program").map(str::parse).transpose() else {
        return failure(StatusCode::BAD_REQUEST, "program is not the name of a program, such as shop");
    };

    let purpose = parameter(query.as_deref(), "for");
    let scope = match purpose {
        Some(other) if other != "restart" && other != "failover" => {
            return failure(StatusCode::BAD_REQUEST, "for is not restart or failover");
        }
        _ if !apps.is_empty() => Scope::Apps,
        Some("restart") => Scope::Apps,
        Some("failover") if shared.sources.node.role == Role::Backend => {
            return failure(StatusCode::UNPROCESSABLE_ENTITY, "for=failover is for balancers, and this is a backend");
        }
        Some("failover") => Scope::Failover,
        _ => Scope::All,
    };
    let action = match (action, purpose) {
        (BackendAction::Drain, Some("restart")) => BackendAction::Pause,
        (BackendAction::Undrain, Some("restart")) => BackendAction::Resume,
        _ => action,
    };
    let is_forced = parameter(query.as_deref(), "force") == Some("true");

    // Ignore a failed send, which means that the node is shutting down. It drops `reply`, so `replied` fails below and
    // the client gets an error.
    let (reply, replied) = oneshot::channel();
    let request = BackendRequest { action, scope, apps, program, limit: deadline, watch, is_forced, reply };
    let _ = requests.send(request).await;
    match replied.await {
        Ok(Ok(message)) => Json(DoneView { message }).into_response(),
        Ok(Err(BackendError::Failed(error))) => failure(StatusCode::UNPROCESSABLE_ENTITY, error),
        Ok(Err(BackendError::Deadline(error))) => failure(StatusCode::GATEWAY_TIMEOUT, error),
        Err(_) => shutting_down(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_for(via: Via, token: Option<&str>, method: &Method, header: &[(&str, &str)]) -> u16 {
        let mut headers = HeaderMap::new();
        for (name, value) in header {
            headers.insert(name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap());
        }

        let configured = ["lb.example.com", "*.internal"].map(|name| name.parse().unwrap());
        let hosts = AllowedHosts { own: ["machine".into(), "web_1".into()], configured: configured.into() };
        authorize(via, token, &hosts, method, &headers).map_or_else(|(status, _)| status.as_u16(), |()| 200)
    }

    #[test]
    fn only_loopback_addresses_are_loopback() {
        for local in ["127.0.0.1", "127.1.2.3", "::1"] {
            assert_eq!(Via::of(local.parse().unwrap()), Via::Loopback, "{local}");
        }
        for other in ["0.0.0.0", "::", "10.0.0.1", "::ffff:127.0.0.1", "fe80::1"] {
            assert_eq!(Via::of(other.parse().unwrap()), Via::Network, "{other}");
        }
    }

    #[test]
    fn network_change_needs_the_token() {
        let with = |value: &str| {
            status_for(Via::Network, Some("s3cret"), &Method::POST, &[("host", "node-1"), ("authorization", value)])
        };

        assert_eq!(with("Bearer s3cret"), 200);
        for wrong in ["", "Bearer ", "Bearer wrong!", "Bearer s3cre", "Bearer s3cret1", "s3cret", "Basic s3cret"] {
            assert_eq!(with(wrong), 401, "{wrong:?}");
        }

        assert_eq!(status_for(Via::Network, Some("s3cret"), &Method::POST, &[]), 401);
        assert_eq!(status_for(Via::Network, Some("s3cret"), &Method::GET, &[]), 200, "reading needs no token");

        let with_origin = [("origin", "http://node-1"), ("authorization", "Bearer s3cret")];
        assert_eq!(status_for(Via::Network, Some("s3cret"), &Method::POST, &with_origin), 403);
    }

    #[test]
    fn network_change_is_refused_without_a_token() {
        for value in ["", "Bearer ", "Bearer x"] {
            let header = [("host", "127.0.0.1"), ("authorization", value)];
            assert_eq!(status_for(Via::Network, None, &Method::POST, &header), 403, "{value:?}");
        }
    }

    #[test]
    fn host_header_must_name_this_node_over_tcp() {
        let known = [
            "localhost",
            "LOCALHOST:9377",
            "127.0.0.1",
            "10.0.0.7:9377",
            "[::1]",
            "[2001:db8::1]:9377",
            "Machine:9377",
            "web_1",
            "lb.example.com:9377",
            "a.b.internal",
        ];
        let others = [
            "",
            ":9377",
            "evil.example",
            "evil.example:80",
            "localhost.evil.example",
            "127.0.0.1.evil.example:1",
            "machine.evil.example",
            "internal",
            "x.lb.example.com",
        ];

        for via in [Via::Loopback, Via::Network] {
            for host in known {
                assert_eq!(status_for(via, None, &Method::GET, &[("host", host)]), 200, "{host}");
            }
            for host in others {
                assert_eq!(status_for(via, None, &Method::GET, &[("host", host)]), 403, "{host:?}");
            }
            assert_eq!(status_for(via, None, &Method::GET, &[]), 200, "HTTP/1.0 has no such header");
        }

        assert_eq!(status_for(Via::Loopback, None, &Method::POST, &[("host", "localhost")]), 200);
        assert_eq!(status_for(Via::Loopback, None, &Method::POST, &[("host", "evil.example")]), 403);
        assert_eq!(status_for(Via::Loopback, None, &Method::POST, &[]), 403);

        for (host, status) in [("evil.example", 403), ("127.0.0.1:9377", 200), ("localhost:9377", 200), ("x", 200)] {
            assert_eq!(status_for(Via::Unix, None, &Method::GET, &[("host", host)]), status, "{host}");
            assert_eq!(status_for(Via::Unix, None, &Method::POST, &[("host", host)]), status, "{host}");
        }
        assert_eq!(status_for(Via::Unix, None, &Method::POST, &[]), 200);
    }
}
