//! One backend of an application ([`Backend`]), its load counters ([`Load`]), and a request's use of it ([`Lease`]).

mod app_load;
mod awaited_sections;
mod bandwidth;
mod client_bucket;
mod condition;
pub mod drain;
mod incidents;
mod last_minute;
mod refusals;
mod responses;

use std::cell::Cell;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

pub use app_load::{AppLoad, Queued, Rank};
pub use awaited_sections::AwaitedSections;
pub use bandwidth::{Direction, Pace, Transfer, piece_bytes};
pub use client_bucket::ClientBucket;
pub use condition::{BackendHealth, CONNECT_PROBE_TIMEOUT, Condition, ConnectFailure, Drain, HealthReason};
pub use incidents::{GoodPaths, Incident, IncidentKind, LATE, PathHash};
use last_minute::LastMinute;
use parking_lot::Mutex;
pub use refusals::Refusals;
pub use responses::{BOUNDS_MICROS, ResponseCounts, ResponseTimes, Responses};
use scrimp_model::app::{AppLimits, AppSettings, AppState, AppStatus, Protocol};
use scrimp_model::member::NodeId;
use scrimp_model::name::{AppName, Hostname, NodeName, Weight};
use scrimp_model::pass::{Pass, PassDigest};
use scrimp_model::share::Owner;
use scrimp_model::tunnel::TunnelTarget;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::balance::Cookie;
use crate::pool::EndpointKey;

/// Interval between the connection attempts of queued requests while a backend refuses connections.
const CONNECT_RETRY_MS: u64 = 100;

/// The load counters of one backend (an application at one address), and the part of its [`Condition`] that requests in
/// progress watch, such as its health.
///
/// A `Load` is kept while a member offers the application at that address, even while the backend is suspected. When
/// its node goes down, the address gets a new `Load`.
#[derive(Debug, Default)]
pub struct Load {
    /// Open requests and connections.
    pub active: AtomicU32,
    /// The number of open event streams and WebSockets. They are included in `active`, but do not count toward the
    /// connection limit: see [`Lease::begin_stream`].
    streams: AtomicU32,
    /// Requests and connections since the start.
    pub requests: AtomicU64,
    /// Requests and connections that failed because of the backend.
    pub failures: AtomicU64,
    recent_failures: LastMinute,
    /// HTTP requests that ended with an error: see [`Lease::record_error`].
    pub errors: AtomicU64,
    recent_errors: LastMinute,
    /// The failed or slow requests that the `judge` crate has not collected yet.
    incidents: Mutex<Vec<Incident>>,
    /// See [`Load::other_program`].
    other_program: Mutex<Option<Arc<Backend>>>,
    /// Cancelled by [`Load::mark_removed`]: no member offers the application at this address any more, or its node went
    /// down.
    pub removed: CancellationToken,
    /// Whether the token `removed` is cancelled. Frequent checks use this flag, because checking the token takes a lock
    /// that all threads share.
    is_removed: AtomicBool,
    /// Cancelled by [`Load::revoke`]: the node is no longer trusted, so its connections must be cut instead of drained.
    pub revoked: CancellationToken,
    /// The credential (pass) of the last node that has offered the application.
    pass: Mutex<Option<Arc<Pass>>>,
    /// Whether a connect probe of this balancer has reached the application at least once.
    pub is_probed: AtomicBool,
    /// Whether the application is starting or draining.
    is_unready: AtomicBool,
    /// The drain in progress.
    drain: Mutex<Option<Drain>>,
    /// Wakes all its waiters when a drain begins or ends, and when the backend is removed.
    pub changed: Notify,
    /// See [`Load::remote_member`].
    remote_member: Mutex<Option<(NodeName, Instant)>>,
    /// Whether `drain` is `Some`. Requests check this first, so that they take the lock only during a drain.
    is_draining: AtomicBool,
    /// The number of long-running requests and connections that a drain has to wait for. Counted only while a draining
    /// backend still gets requests because its route has no other backend.
    pub lasting: AtomicU32,
    /// The load counters of the whole application, summed over all its backends, which share this value.
    app: Arc<AppLoad>,
    /// A [`BackendHealth`] as a number.
    health: AtomicU8,
    /// Time of the last response or data from the backend, in milliseconds as counted by [`clock_ms`]; 0 means never.
    succeeded_ms: AtomicU64,
    /// Time of the last data on an upgraded connection, counted like `succeeded_ms`.
    upgraded_ms: AtomicU64,
    /// Tracks whether a UDP backend refuses datagrams, so that new flows skip it for a while.
    pub refusals: Refusals,
    /// Time of the last failed connect, as counted by [`clock_ms`]; 0 if the backend has accepted a connection since.
    refused_ms: AtomicU64,
    /// Time of the last response that began within [`QUICK`], counted like `succeeded_ms`.
    quick_ms: AtomicU64,
    /// The number of responses that took [`QUICK`] or longer to begin.
    pub slow_responses: AtomicU64,
    /// HTTP responses by status class and latency.
    pub responses: Responses,
    /// The 404 responses that were discarded to retry the request on [`Load::other_program`]. They are missing from
    /// `responses`, because no client got them.
    pub discarded_not_found: AtomicU64,
}

/// Latency below which a response counts as quick. A backend that responds this fast would also respond to a probe in
/// time.
pub const QUICK: Duration = Duration::from_secs(1);

/// The value of `Load::health` for a backend that is no longer trusted. It reads as down and is never overwritten,
/// because another thread may still apply older pools in which the backend is healthy.
const EXPELLED: u8 = u8::MAX;

impl Load {
    /// Creates the load counters of one backend. They also add to `app`, the counters of the whole application.
    #[must_use]
    pub fn for_app(app: Arc<AppLoad>) -> Self {
        Self { app, ..Self::default() }
    }

    /// Returns the load counters of the whole application. They include backends that get no new requests.
    #[must_use]
    pub fn app(&self) -> &Arc<AppLoad> {
        &self.app
    }

    /// Stores the backend's new health and readiness, where the requests in progress can see them.
    pub fn set_condition(&self, condition: &Condition) {
        let new = condition.health_for_open_requests() as u8;
        let _ = self.health.try_update(Ordering::SeqCst, Ordering::SeqCst, |old| (old != EXPELLED).then_some(new));
        self.is_unready.store(condition.app_state != AppState::Ready, Ordering::Relaxed);
    }

    /// Marks the backend as suspected, so that open requests fail over if they can. A backend that is down stays down.
    pub(crate) fn suspect(&self) {
        self.health.fetch_max(BackendHealth::Suspected as u8, Ordering::SeqCst);
    }

    /// Returns the backend's health, by which requests in progress decide whether to fail over.
    #[must_use]
    pub fn health(&self) -> BackendHealth {
        match self.health.load(Ordering::SeqCst) {
            0 => BackendHealth::Healthy,
            1 => BackendHealth::Busy,
            2 => BackendHealth::Suspected,
            _ => BackendHealth::Down,
        }
    }

    /// Whether the application is starting or draining, as the backend reports itself.
    #[must_use]
    pub fn is_unready(&self) -> bool {
        self.is_unready.load(Ordering::Relaxed)
    }

    /// Publishes a step of the backend's drain to its open requests. `None` ends the drain.
    pub fn set_drain(&self, drain: Option<Drain>) {
        *self.drain.lock() = drain;

        let was_draining = self.is_draining.swap(drain.is_some(), Ordering::AcqRel);
        if was_draining != drain.is_some() {
            self.changed.notify_waiters();
        }
    }

    /// Whether a drain is in progress.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }

    /// Returns the drain in progress, if there is one.
    #[must_use]
    pub fn drain(&self) -> Option<Drain> {
        if self.is_draining() { *self.drain.lock() } else { None }
    }

    /// Whether the backend was removed: see [`Load::removed`].
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }

    /// Marks the backend as removed and wakes all tasks that wait for [`Load::removed`].
    pub fn mark_removed(&self) {
        self.is_removed.store(true, Ordering::Release);

        // Break the reference cycle: during `scrimp restart --watch`, the backends of the old and the new program hold
        // an `Arc` to each other.
        self.set_other_program(None);

        self.removed.cancel();
        self.changed.notify_waiters();
    }

    pub(crate) fn record_remote_member(&self, name: &NodeName, now: Instant) {
        *self.remote_member.lock() = Some((name.clone(), now));
    }

    /// Returns the last member that has connected to this backend over plain TCP from outside the trusted networks
    /// (`lb.direct`), and when it did.
    #[must_use]
    pub fn remote_member(&self) -> Option<(NodeName, Instant)> {
        self.remote_member.lock().clone()
    }

    /// Records the credential (pass) of the node that offers the application.
    pub(crate) fn set_pass(&self, pass: Option<Arc<Pass>>) {
        *self.pass.lock() = pass;
    }

    /// Returns the credential (pass) of the last node that has offered the application. `None` for a backend that comes
    /// from service discovery or a static list.
    #[must_use]
    pub fn pass(&self) -> Option<Arc<Pass>> {
        self.pass.lock().clone()
    }

    /// Removes the backend and cuts its connections, whatever `lb.on-removal` says. Requests that can be retried go to
    /// another backend.
    pub fn revoke(&self) {
        self.health.store(EXPELLED, Ordering::SeqCst);
        self.revoked.cancel();
        self.mark_removed();
    }

    /// Records that the backend is alive at `now`: a response began, or bytes arrived from it.
    pub fn record_success(&self, now: Instant) {
        self.succeeded_ms.store(clock_ms(now), Ordering::Relaxed);
    }

    /// Records data on an upgraded connection, such as a WebSocket. It shows that the backend is alive, but not that it
    /// responds to requests.
    pub fn record_upgraded_data(&self, now: Instant) {
        self.upgraded_ms.store(clock_ms(now), Ordering::Relaxed);
    }

    /// Records whether the backend has accepted a connection.
    pub fn record_connect(&self, is_accepted: bool, now: Instant) {
        self.refused_ms.store(if is_accepted { 0 } else { clock_ms(now) }, Ordering::Relaxed);
    }

    /// Whether a queued request may connect. While the backend refuses connections, this is true for one caller every
    /// 100 ms.
    #[must_use]
    pub fn may_connect(&self, now: Instant) -> bool {
        let refused_ms = self.refused_ms.load(Ordering::Relaxed);
        let now_ms = clock_ms(now);
        if refused_ms == 0 {
            return true;
        }

        // If several callers race, only the one whose compare-and-swap updates the timestamp may connect.
        let is_due = now_ms >= refused_ms + CONNECT_RETRY_MS;
        is_due && self.refused_ms.compare_exchange(refused_ms, now_ms, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    /// Records an HTTP response that began at `now`, `wait` after the request was sent.
    pub fn record_response(&self, status: u16, now: Instant, wait: Duration) {
        self.responses.record(status);

        let now = clock_ms(now);
        self.succeeded_ms.store(now, Ordering::Relaxed);
        if wait < QUICK {
            self.quick_ms.store(now, Ordering::Relaxed);
        } else {
            self.slow_responses.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of this backend's responses with a 4xx status, whether or not a client got them.
    #[must_use]
    pub fn client_errors(&self) -> u64 {
        let [_, _, _, relayed, _] = self.responses.by_class();
        relayed + self.discarded_not_found.load(Ordering::Relaxed)
    }

    /// Returns this backend's counterpart while `scrimp restart --watch` runs the old and the new program side by side:
    /// the old one for the new one, and vice versa.
    #[must_use]
    pub fn other_program(&self) -> Option<Arc<Backend>> {
        self.other_program.lock().clone()
    }

    pub(crate) fn set_other_program(&self, other: Option<Arc<Backend>>) {
        *self.other_program.lock() = other;
    }

    /// Returns the time since the last response that began within [`QUICK`], or `None` if there was none.
    #[must_use]
    pub fn since_quick(&self, now: Instant) -> Option<Duration> {
        since(&self.quick_ms, now)
    }

    /// Counts a failure.
    pub fn record_failure(&self, now: Instant) {
        self.failures.fetch_add(1, Ordering::Relaxed);
        self.recent_failures.add(now);
    }

    /// Returns the number of failures in the last minute: in this period of 10 s and the 5 before it.
    #[must_use]
    pub fn recent_failures(&self, now: Instant) -> u64 {
        self.recent_failures.get(now)
    }

    /// Returns the number of [`Load::errors`] in the last minute.
    #[must_use]
    pub fn recent_errors(&self, now: Instant) -> u64 {
        self.recent_errors.get(now)
    }

    /// Returns the time since the last [`Load::record_success`], or `None` if there was none.
    #[must_use]
    pub fn since_success(&self, now: Instant) -> Option<Duration> {
        since(&self.succeeded_ms, now)
    }

    /// Returns the time since the backend last sent anything. Unlike [`Load::since_success`], this includes data on
    /// upgraded connections ([`Load::record_upgraded_data`]).
    #[must_use]
    pub fn since_data(&self, now: Instant) -> Option<Duration> {
        self.since_success(now).into_iter().chain(since(&self.upgraded_ms, now)).min()
    }
}

/// Returns the time since `last`, a time as counted by [`clock_ms`], or `None` if that is 0.
fn since(last: &AtomicU64, now: Instant) -> Option<Duration> {
    let last = last.load(Ordering::Relaxed);
    (last > 0).then(|| Duration::from_millis(clock_ms(now).saturating_sub(last)))
}

/// Returns the milliseconds since the first call, plus 1 so that 0 can mean "never".
fn clock_ms(now: Instant) -> u64 {
    static BASE: OnceLock<Instant> = OnceLock::new();
    let since = now.saturating_duration_since(*BASE.get_or_init(|| now));
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX).saturating_add(1)
}

/// A target to which a balancer can send requests: one application at one address. A pool consists of these.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Backend {
    /// The name of the application that this backend serves.
    pub app: AppName,
    /// The node that runs this backend's application.
    #[serde(skip)]
    pub node: NodeId,
    /// The node's name.
    pub node_name: NodeName,
    /// The credential with which the node has offered the application. `None` for a backend from service discovery.
    #[serde(skip)]
    pub pass: Option<Arc<Pass>>,
    /// The share that is charged for what the balancer keeps or spends for this backend.
    #[serde(skip)]
    pub owner: Owner,
    /// The address to which the balancer connects.
    pub address: SocketAddr,
    /// The application behind the tunnel, if `address` is only a loopback alias that leads into the tunnel. `None` if
    /// the balancer connects directly.
    #[serde(skip)]
    pub tunnel: Option<Arc<TunnelTarget>>,
    /// The protocol that the application speaks.
    pub protocol: Protocol,
    /// For protocols with TLS, the application's first exact domain: the backend's certificate may be issued for it.
    pub domain: Option<Hostname>,
    /// Whether the application has domains, so that clients reach it only with one of them.
    pub has_domains: bool,
    /// The settings that this backend offers, unchanged. They apply to each request or connection that goes to it.
    #[serde(default, skip_serializing_if = "AppSettings::is_default")]
    pub settings: Arc<AppSettings>,
    /// The state that this backend reports with the application.
    #[serde(skip)]
    pub status: AppStatus,
    /// This balancer's share of the cluster-wide limits in `settings`: see [`AppLimits::share`].
    #[serde(default, skip_serializing_if = "AppLimits::is_empty")]
    pub limits: AppLimits,
    /// The backend's full share of requests, relative to the other backends of the pool.
    pub weight: Weight,
    /// The failover priority. Backends with a larger number get requests only while none with a smaller one takes them.
    pub priority: u16,
    /// Whether the policy `nearest` sends only a few requests to this backend, because others have a lower latency.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_far: bool,
    /// The fraction of its weight that currently applies to the backend, in tenths. Less than [`FULL_SHARE`] during
    /// slow start.
    #[serde(skip, default = "full_share")]
    pub tenths: u8,
    /// The value of the sticky session cookie for this backend, in a pool with the policy `cookie`. Backups have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cookie: Option<Cookie>,
    /// This balancer's counters for the backend.
    #[serde(skip)]
    pub load: Arc<Load>,
}

/// The value of [`Backend::tenths`] after slow start.
pub const FULL_SHARE: u8 = 10;

fn full_share() -> u8 {
    FULL_SHARE
}

impl Backend {
    /// Returns the key of the backend's endpoint: its application and address.
    #[must_use]
    pub fn key(&self) -> EndpointKey {
        (self.app.clone(), self.address)
    }

    /// Returns the address to show to users. For a backend behind the tunnel, this is its node's address instead of the
    /// loopback alias to which the balancer connects.
    #[must_use]
    pub fn shown_address(&self) -> SocketAddr {
        self.tunnel.as_ref().map_or(self.address, |target| target.node_address)
    }

    /// Returns the digest of the credential whose tunnel leads to the backend, or `None` on the direct path.
    ///
    /// A pooled connection may be reused only for the same credential. A backend keeps its address when a renewal adds
    /// a domain, but an attacker with its old key must get no request for that domain.
    #[inline]
    #[must_use]
    pub fn tunnel_pass(&self) -> Option<PassDigest> {
        self.tunnel.as_ref().map(|target| target.node)
    }

    /// Returns the effective weight: the weight multiplied by [`Backend::tenths`].
    #[must_use]
    pub fn share(&self) -> u16 {
        self.weight.get().saturating_mul(self.tenths.into())
    }

    /// Whether the backend has fewer requests and connections open than [`AppLimits::connections`] allows.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.has_room_at(self.load.active.load(Ordering::Relaxed))
    }

    fn has_room_at(&self, active: u32) -> bool {
        let without_streams = || active.saturating_sub(self.load.streams.load(Ordering::Relaxed));
        self.limits.connections.is_none_or(|limit| without_streams() < limit.get())
    }
}

/// Shows the application, the node and the address.
impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} at {}", self.app, self.node_name, self.shown_address())
    }
}

impl PartialEq for Backend {
    fn eq(&self, other: &Self) -> bool {
        (self.node, self.address, self.protocol, &self.domain, &self.settings, self.weight)
            == (other.node, other.address, other.protocol, &other.domain, &other.settings, other.weight)
            && (&self.app, self.has_domains, self.limits, self.tenths, self.priority)
                == (&other.app, other.has_domains, other.limits, other.tenths, other.priority)
            && (&self.tunnel, self.cookie, self.is_far) == (&other.tunnel, other.cookie, other.is_far)
            && (&self.pass, self.owner, self.status) == (&other.pass, other.owner, other.status)
            && Arc::ptr_eq(&self.load, &other.load)
    }
}

/// A guard that counts one request or connection as open at a backend, until it is dropped.
#[derive(Debug)]
pub struct Lease {
    backend: Arc<Backend>,
    is_ended: Cell<bool>,
    is_stream: Cell<bool>,
}

impl Lease {
    /// Counts a new request or connection as open at `backend`, until the lease is dropped.
    #[must_use]
    pub fn new(backend: Arc<Backend>) -> Self {
        backend.load.active.fetch_add(1, Ordering::Relaxed);
        Self::begin(backend)
    }

    /// Like [`Lease::new`], but returns `None` if the backend has reached its connection limit.
    #[must_use]
    pub fn within_limit(backend: &Arc<Backend>) -> Option<Self> {
        let add = |active| backend.has_room_at(active).then(|| active + 1);
        backend.load.active.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Self::begin(Arc::clone(backend)))
    }

    fn begin(backend: Arc<Backend>) -> Self {
        backend.load.app.begin();
        backend.load.requests.fetch_add(1, Ordering::Relaxed);
        Self { backend, is_ended: Cell::new(false), is_stream: Cell::new(false) }
    }

    /// Counts an HTTP request that has ended with an error: a status of 500 or more from the backend, its equivalent in
    /// gRPC, or a 502 or 504 that the backend has caused.
    pub fn record_error(&self, now: Instant) {
        self.backend.load.errors.fetch_add(1, Ordering::Relaxed);
        self.backend.load.recent_errors.add(now);
    }

    /// Stops counting this lease against the connection limit, because it has become an event stream or a WebSocket.
    /// Otherwise a few open browser tabs could use up the limit and block the site.
    #[cold]
    pub fn begin_stream(&self) {
        if !self.is_ended.get() && !self.is_stream.replace(true) {
            self.backend.load.streams.fetch_add(1, Ordering::Relaxed);
            self.offer_room();
        }
    }

    /// Wakes one request that is queued because of the connection limit, now that this lease no longer counts against
    /// it. Does nothing if the backend has no limit.
    fn offer_room(&self) {
        if self.backend.limits.connections.is_some() {
            self.backend.load.app.offer_room();
        }
    }

    /// Stops counting this lease as open before it is dropped. Call it when the backend has finished its work. Further
    /// calls do nothing.
    pub fn end(&self) {
        if self.is_ended.replace(true) {
            return;
        }

        if self.is_stream.get() {
            self.backend.load.streams.fetch_sub(1, Ordering::Relaxed);
        }
        self.backend.load.active.fetch_sub(1, Ordering::Relaxed);
        self.backend.load.app.end();
        self.offer_room();
    }

    /// Returns the backend in use.
    #[must_use]
    pub fn backend(&self) -> &Arc<Backend> {
        &self.backend
    }

    /// Counts a failure that the backend caused.
    pub fn record_failure(&self, now: Instant) {
        self.backend.load.record_failure(now);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusing_backend_is_tried_once_each_100_ms() {
        let load = Load::default();
        let start = Instant::now();
        let after = |ms| start + Duration::from_millis(ms);
        assert!(load.may_connect(start) && load.may_connect(start));

        load.record_connect(false, start);
        assert_eq!(
            [50, 99, 100, 101, 199, 200].map(|ms| load.may_connect(after(ms))),
            [false, false, true, false, false, true]
        );

        load.record_connect(true, after(201));
        assert!(load.may_connect(after(201)) && load.may_connect(after(201)));
    }

    #[test]
    fn recent_failures_are_those_of_the_last_minute() {
        let load = Load::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(load.recent_failures(start), 0);

        [0, 0, 30, 45].into_iter().for_each(|second| load.record_failure(after(second)));
        let counts = [45, 49, 75, 94, 106, 1000].map(|second| load.recent_failures(after(second)));
        assert_eq!(counts, [4, 4, 2, 1, 0, 0]);

        load.record_failure(after(1000));
        assert_eq!((load.recent_failures(after(1000)), load.failures.load(Ordering::Relaxed)), (1, 5));
    }
}
