//! One attempt to get a response from a backend. The module `retry` makes one attempt after another until a backend
//! responds.
//!
//! The module for the backend's HTTP version (`http1` or `http2`) carries out an [`Attempt`]. It reads the request's
//! body from a [`Downstream`] and writes the response to it.

use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use scrimp_model::app::Protocol;
use scrimp_pools::backend::{Backend, BackendHealth, Lease};
use scrimp_pools::pool::Pool;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use crate::forward::bandwidth::Bandwidth;
use crate::forward::cached;
use crate::forward::challenge;
use crate::forward::client::Client;
use crate::forward::compress::{Compression, accepted_coding};
use crate::forward::downstream::Downstream;
use crate::forward::filter::Filtered;
use crate::forward::http1::Exchange;
use crate::forward::http2;
use crate::forward::retry;
use crate::forward::route::{self, Route};
use crate::forward::sticky;
use crate::forward::stream;
use crate::forward::upload;
use crate::http::chunked::Output;
use crate::http::head::{Field, Length, ResponseHead};
use crate::http::page::Page;
use crate::http::request::Request;
use crate::http::request_id::REQUEST_ID;
use crate::io::boundary::Boundaries;
use crate::io::notify::Notified;
use crate::io::stream::Stream;
use crate::limit::admission::BackendSlot;
use crate::rules::max_body::BodyLimit;
use crate::rules::{self, ResponseContext};
use crate::tls::BackendHello;
use crate::upstream::connect;
use crate::upstream::drain::DrainWatch;
use crate::upstream::http1_pool::Upstream;
use crate::upstream::removal::must_abort;

/// Why an attempt failed, or why its response is incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptError {
    /// Nothing was sent, so another backend can get the request.
    NotSent,
    /// The tunnel's backend has reported that the application got no byte of the request. [`Attempt::run`] treats that
    /// as a refused connection, and returns [`Self::NotSent`].
    NotDelivered,
    /// Nothing was sent, because the proxy is short of connections and this client has many requests in progress.
    Refused,
    /// The backend closed the connection too early.
    ConnectionLost,
    /// The connection or the stream failed, but the backend has not closed the connection. It may still run the
    /// request.
    ConnectionFailed,
    /// The backend sent an invalid response. The message says what is wrong with it.
    InvalidResponse(&'static str),
    /// The backend is suspected to be down, and another backend can take the request.
    BackendSuspected,
    /// The client stopped sending the request, or reading the response.
    ClientTimeout,
    /// The client has closed its connection or cancelled the request.
    ClientGone,
    /// The setting `clients` has changed, and no longer admits the client.
    ClientForbidden,
    /// The client sent a malformed body.
    InvalidRequestBody(&'static str),
    /// The request's body has exceeded the limit `max-body`.
    OverMaxBody,
    /// The backend did not respond in time.
    BackendTimeout,
    /// The temporary file with the rest of the body cannot be read.
    FileUnreadable,
    /// The backend was removed, and the setting `on-removal` is `kill`.
    BackendRemoved,
    /// A backend that serves `files` has responded with 404, and another backend may have the file.
    FileNotFound,
    /// While a deploy runs the old and the new program side by side, one has responded with 404, so the request is
    /// retried on the other: see `fallback`.
    PageNotFound,
    /// While a deploy runs the old and the new program side by side, one has responded with this 5xx status, so the
    /// request is retried on the other.
    ServerError(u16),
}

impl AttemptError {
    /// Converts an I/O error that occurred on a backend connection before the response began.
    pub(crate) fn of_connection(error: &io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match error.kind() {
            BrokenPipe | ConnectionReset | UnexpectedEof => Self::ConnectionLost,
            // The backend has not closed the connection. For example, TCP keepalive has timed out.
            _ => Self::ConnectionFailed,
        }
    }
}

/// A failed attempt to use a backend. It displays as the backend and the reason.
pub(crate) struct FailedAttempt {
    pub(crate) backend: Arc<Backend>,
    pub(crate) error: AttemptError,
    /// Why no connection could be opened, if that was tried.
    pub(crate) connect_error: Option<io::Error>,
}

impl FailedAttempt {
    /// Returns the HTTP status that represents this failure. `None` if the backend is not to blame.
    pub(super) fn status(&self) -> Option<u16> {
        match self.error {
            AttemptError::ServerError(status) => Some(status),
            AttemptError::BackendTimeout => Some(Page::GatewayTimeout.status()),
            AttemptError::NotSent if self.connect_error.is_some() => Some(Page::BadGateway.status()),
            AttemptError::ConnectionLost
            | AttemptError::ConnectionFailed
            | AttemptError::InvalidResponse(_)
            | AttemptError::BackendSuspected => Some(Page::BadGateway.status()),
            _ => None,
        }
    }

    /// Whether the backend may be able to take the request soon.
    pub(crate) fn is_transient(&self) -> bool {
        self.connect_error.as_ref().is_none_or(connect::is_transient)
    }
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.backend)?;
        f.write_str(match (self.error, &self.connect_error) {
            (AttemptError::NotSent, Some(error)) => return f.write_str(&connect::explain(error)),
            (AttemptError::NotSent | AttemptError::NotDelivered | AttemptError::Refused, _) => "accepted no request",
            (AttemptError::InvalidResponse(reason), _) => return write!(f, "sent an invalid response: {reason}"),
            (AttemptError::ServerError(status), _) => return write!(f, "responded with status {status}"),
            (AttemptError::ConnectionFailed, _) => "did not respond: its connection failed, or it reset the request",
            (AttemptError::BackendSuspected, _) => "no longer responds",
            (AttemptError::BackendTimeout, _) => "sent nothing for too long (response-timeout, lb.timeouts)",
            (AttemptError::FileUnreadable, _) => "was given up: cannot read the buffered body from its temporary file",
            (AttemptError::BackendRemoved, _) => "was removed (lb.on-removal)",
            (AttemptError::FileNotFound | AttemptError::PageNotFound, _) => "does not have the file",
            // Errors that the client has caused are never logged, so they need no message of their own.
            (
                AttemptError::ConnectionLost
                | AttemptError::ClientTimeout
                | AttemptError::ClientGone
                | AttemptError::ClientForbidden
                | AttemptError::OverMaxBody
                | AttemptError::InvalidRequestBody(_),
                _,
            ) => "closed the connection too early",
        })
    }
}

/// Maximum number of requests of one client that wait for a connection to a backend, since each of them takes memory.
/// Further ones are refused.
const WAITING_MAX: usize = 16;

/// How long a request waits for a connection to a backend.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum number of other backends that are tried after a 404 for a file. So a file is found among up to ten machines.
const NOT_FOUND_RETRIES_MAX: usize = 9;

/// The other requests on an HTTP/2 connection.
#[derive(Clone, Copy)]
pub(crate) struct OtherRequests<'a> {
    /// How many requests were in progress on the connection when the current request arrived.
    pub(crate) count: usize,
    /// Guards the one backend connection that each client is guaranteed. One request at a time can use it.
    pub(crate) connect_permit: &'a Semaphore,
}

/// Permission to connect to a backend.
enum ConnectPermit<'a> {
    /// The one connection that each client is guaranteed. Dropping the permit passes it to the client's next request.
    OfClient(Option<SemaphorePermit<'a>>),
    /// A connection beyond the client's guaranteed one, which counts against the proxy's limit.
    Additional(BackendSlot),
}

/// Result of an attempt that brought a response.
pub(crate) enum AttemptResult {
    /// The client has the whole response.
    Complete,
    /// The response began, but is incomplete.
    Interrupted(AttemptError),
    /// The backend has switched to another protocol on this connection.
    Upgraded(Box<Upstream>),
    /// A drain has cut off a streaming response. The caller must still finish the response with this message.
    Drained(Box<stream::FinalMessage>),
}

/// An attempt to get a response from one backend.
pub(crate) struct Attempt<'a> {
    pub(crate) client: &'a Client,
    /// The other requests on the same connection. `None` for HTTP/1, which has one request at a time.
    others: Option<OtherRequests<'a>>,
    pub(crate) request: &'a mut Request,
    pub(crate) lease: &'a Lease,
    /// The backend's pool. It is dropped when the response begins, so that a response that takes hours does not keep it
    /// alive.
    pool: Option<Arc<Pool>>,
    /// Backends of earlier attempts.
    tried: &'a [SocketAddr],
    /// Wakes this attempt's task when the pools or their backends change, so that it can check whether to abandon its
    /// backend.
    notified: Option<Notified>,
    /// The value of the pools' change counter at the last call of [`Self::check_backend`], which checks the backend
    /// again only if the counter has moved.
    changes_seen: u64,
    /// The permit for the client's one guaranteed backend connection, if this attempt uses it.
    client_permit: Option<SemaphorePermit<'a>>,
    /// Tracks the message boundaries of a streaming response, so that a drain can stop between two messages.
    pub(super) stream: Option<Box<Boundaries>>,
    pub(super) drain: DrainWatch,
    connect_timeout: Duration,
    /// When the attempt began to wait for its backend.
    pub(super) began: Option<Instant>,
    /// Why the last connect failed.
    pub(crate) connect_error: Option<io::Error>,
    /// Whether this attempt got a 404 from a backend that serves static files (the setting `files`).
    pub(super) lacks_file: bool,
    /// While a deploy runs the old and the new program side by side: the program on which to retry the request, after
    /// this attempt has dropped the other one's error response.
    pub(super) fallback: Option<Arc<Backend>>,
    /// While a deploy runs the old and the new program side by side: the failed attempt on one of them, if this attempt
    /// is the retry on the other.
    pub(super) replaces: Option<&'a FailedAttempt>,
    /// The status of the response. A gRPC stream has 200 until its trailers arrive.
    pub(super) status: Cell<u16>,
    /// Whether the response has a 5xx status, or an equivalent gRPC status.
    pub(super) has_error_response: Cell<bool>,
}

impl<'a> Attempt<'a> {
    /// Creates an attempt with a backend that was picked from the pool of `route`.
    pub(crate) fn new(
        client: &'a Client,
        others: Option<OtherRequests<'a>>,
        request: &'a mut Request,
        lease: &'a Lease,
        tried: &'a [SocketAddr],
        Route { pool, changes_seen }: Route,
        connect_timeout: Duration,
    ) -> Self {
        request.log(|entry| entry.attempt(lease.backend()));

        Self {
            client,
            others,
            request,
            lease,
            pool: Some(pool),
            tried,
            notified: None,
            changes_seen,
            client_permit: None,
            stream: None,
            drain: DrainWatch::default(),
            connect_timeout,
            began: None,
            connect_error: None,
            lacks_file: false,
            fallback: None,
            replaces: None,
            status: Cell::new(200),
            has_error_response: Cell::new(false),
        }
    }

    /// Sends the request over an idle connection, or over a new one if there is none.
    pub(crate) async fn run<F: Downstream + ?Sized>(
        &mut self,
        downstream: &mut F,
    ) -> Result<AttemptResult, AttemptError> {
        // Skip a backend that is already unhealthy. `check_backend` only notices changes from now on.
        if self.lease.backend().load.health() != BackendHealth::Healthy && self.has_better_backend() {
            return Err(AttemptError::NotSent);
        }
        if self.request.is_streamed && !upload::takes_stream(self.lease.backend(), self.request) {
            // This backend needs a buffered body. It joined the pool after the proxy had decided to stream.
            return Err(AttemptError::NotSent);
        }

        let now = Instant::now();
        self.began = Some(now);
        self.request.waits_since.get_or_insert(now);

        if self.uses_http2() {
            return Box::pin(http2::run(self, downstream)).await;
        }

        let server_name = self.server_name();
        while let Some(upstream) = self.take_idle(server_name.as_deref(), now) {
            match self.send(upstream, downstream, now).await {
                // The tunnel's backend could not connect to the application again. Each further idle connection would cost a
                // round trip, so open a new one, which has the timeouts and records a failure.
                Err(AttemptError::NotDelivered) => break,
                // The connection was closed while it was idle, and nothing was sent. Try the next idle one.
                Err(AttemptError::NotSent) => {}
                // The connection was closed just as the request was sent. Try a new one if the request may be sent
                // twice.
                Err(error @ AttemptError::ConnectionLost) if retry::take_retry(error, self.lease, self.request) => {
                    break;
                }
                other => return other,
            }
        }

        let upstream = {
            let mut connecting = Box::pin(self.connect_alone());
            // Stop connecting if the client disconnects.
            poll_fn(|cx| match connecting.as_mut().poll(cx) {
                Poll::Ready(connected) => Poll::Ready(connected),
                Poll::Pending if downstream.is_body_done() => {
                    downstream.poll_client_gone(cx).map(|()| Err(AttemptError::ClientGone))
                }
                Poll::Pending => downstream.poll_client_reset(cx).map(|()| Err(AttemptError::ClientGone)),
            })
            .await?
        };

        match self.send(Box::new(upstream), downstream, Instant::now()).await {
            // The tunnel's backend has connected to the application, but could not write to it.
            Err(AttemptError::NotDelivered) => {
                self.lease.record_failure(Instant::now().into());
                self.connect_error = Some(io::ErrorKind::ConnectionRefused.into());
                Err(AttemptError::NotSent)
            }
            other => other,
        }
    }

    /// Whether the request is sent to the backend in HTTP/2. An upgrade request never is, because only HTTP/1.1 has
    /// upgrades.
    #[inline]
    fn uses_http2(&self) -> bool {
        self.lease.backend().protocol.is_http2() && !self.request.is_upgrade()
    }

    /// Whether the backend gets its requests in frames, except for upgrades: see [`scrimp_tunnel::Framing`].
    #[inline]
    fn has_framed_tunnel(&self) -> bool {
        BackendHello::ordinary(self.lease.backend()).is_framed
    }

    /// Whether the request needs a tunnel connection without frames, unlike the backend's other requests. An upgrade
    /// does, because the new protocol may half-close its connection.
    #[inline]
    fn avoids_frames(&self) -> bool {
        self.request.is_upgrade() && self.has_framed_tunnel()
    }

    /// Takes an idle connection to the backend: one of the client's private connections, or else one from the worker's
    /// pool.
    #[inline]
    fn take_idle(&self, server_name: Option<&str>, now: Instant) -> Option<Box<Upstream>> {
        let private = &self.client.private_connections;
        let backend = self.lease.backend();
        let fits = |upstream: &Upstream| !self.avoids_frames() || upstream.stream.framing().is_none();

        if !private.is_empty()
            && cached::fetch_of(self.request).is_none()
            && let Some(upstream) = private.take(self.request.client, backend, server_name)
            && fits(&upstream)
        {
            return Some(upstream);
        }

        // The worker's pool has only framed connections to such a backend.
        if self.avoids_frames() {
            return None;
        }
        self.client.worker.upstreams.take(backend, server_name, self.request.is_retryable, now)
    }

    /// Keeps a connection to the backend for reuse. `since` is when it became idle.
    #[inline]
    pub(crate) fn keep_idle(&self, mut upstream: Box<Upstream>, since: Instant) {
        let worker = &self.client.worker;
        let backend = self.lease.backend();

        upstream.is_private |= self.request.authenticates_connection();
        if upstream.is_private {
            let Client { private_connections, account, .. } = self.client;
            private_connections.keep(&worker.shared.admission, account, self.request.client, backend, upstream);
        } else if !self.avoids_frames() {
            worker.upstreams.keep(&worker.shared.admission, backend, upstream, since);
        }
    }

    /// Like [`Self::run`], with body filters: compression, a bandwidth limit, or `max-body` for a streamed body.
    pub(crate) async fn run_with_filters<F: Downstream>(
        &mut self,
        downstream: &mut F,
    ) -> Result<AttemptResult, AttemptError> {
        let backend = self.lease.backend();
        let (mut bounded, mut limited, mut compressed);
        let mut downstream: &mut dyn Downstream = downstream;

        if self.request.is_streamed
            && let Some(limit) = BodyLimit::of(self.request)
        {
            bounded = Filtered::new(downstream, limit);
            downstream = &mut bounded;
        }

        // The bandwidth limit sits between the compression and the client, so that it counts compressed bytes.
        if backend.limits.has_bandwidth() {
            limited = Filtered::new(downstream, Bandwidth::new(self.client.throttles(self.request.client, backend)));
            downstream = &mut limited;
        }

        if backend.settings.compress {
            let coding = accepted_coding(self.request.header_values("accept-encoding"));
            compressed = Filtered::new(downstream, Compression::new(coding, &self.client.account));
            downstream = &mut compressed;
        }

        self.run(downstream).await
    }

    /// Sends the request over an HTTP/1.1 connection and relays the response.
    async fn send<F: Downstream + ?Sized>(
        &mut self,
        mut upstream: Box<Upstream>,
        downstream: &mut F,
        now: Instant,
    ) -> Result<AttemptResult, AttemptError> {
        if let Some(tunnel) = upstream.stream.tunnel() {
            tunnel.set_retryable(self.request.is_safe_to_repeat() && !self.request.is_upgrade());
        }
        if let Stream::Tunnel(tunnel) = &mut upstream.stream {
            tunnel.begin_request(self.request.is_streamed);
        }

        let mut exchange = Exchange::new(self, upstream, downstream, now);
        poll_fn(|cx| exchange.poll(cx)).await
    }

    /// Applies the response rules to the backend's final head, and passes it to [`Downstream::begin_response`].
    pub(crate) fn begin_response<F: Downstream + ?Sized>(
        &mut self,
        downstream: &mut F,
        head: &ResponseHead<'_, '_>,
        mut length: Length,
    ) -> Output {
        self.pool = None;
        if let Some(rules) = &self.request.rules
            && let Some(forwarding) = &rules.forwarding
        {
            forwarding.on_response(self.client, rules, self.lease.backend(), head);
        }

        let mut head = *head;
        if matches!(length, Length::Chunked | Length::UntilClose) {
            self.stream = stream::recognize(&head);
            if let Some(stream) = &self.stream {
                if !stream.may_be_unary() {
                    self.lease.begin_stream();
                }

                // Do not pass the backend's chunk framing through, so that a drain can stop the stream inside a chunk.
                head.length = Length::UntilClose;
                length = Length::UntilClose;
            }
        }

        self.with_rules(&head, |head| {
            if self.request.needs_cookie || self.request.visitor_cookie.is_some() {
                return self.with_cookies(head, |head| downstream.begin_response(head, length));
            }
            downstream.begin_response(head, length)
        })
    }

    /// Calls `send` with `head` plus the proxy's sticky-session and visitor cookies. The backend's cookies are kept.
    #[cold]
    fn with_cookies<T>(&self, head: &ResponseHead<'_, '_>, send: impl FnOnce(&ResponseHead<'_, '_>) -> T) -> T {
        let is_https = self.client.is_tls() || self.request.is_from_https;
        let is_sticky = self.request.needs_cookie && !challenge::is_for_all(head);
        let sticky = if is_sticky { sticky::set_cookie(self.lease.backend(), is_https) } else { None };

        // A shared cache must not pass the visitor's cookie to other clients. So an HTML page is made private, and
        // other public responses get no cookie.
        let mut visitor = self.request.visitor_cookie.as_deref();
        let private = if visitor.is_some() { challenge::private_cache_control(self.request, head) } else { None };
        if visitor.is_some() && private.is_none() && challenge::is_public(head) {
            visitor = None;
        }

        let private = private.as_deref().map(|value| Field { name: "cache-control", value });
        let is_kept = |field: &Field<'_>| private.is_none() || !challenge::controls_caches(field.name);
        let cookies = sticky.as_deref().into_iter().chain(visitor);
        let cookies = cookies.map(|cookie| Field { name: "set-cookie", value: cookie.as_bytes() });
        let fields: Vec<Field<'_>> =
            head.fields.iter().copied().filter(is_kept).chain(private).chain(cookies).collect();
        send(&ResponseHead { fields: &fields, ..*head })
    }

    /// Applies the response rules to a backend's head, and calls `send` with the result.
    #[inline]
    pub(crate) fn with_rules<T>(
        &self,
        head: &ResponseHead<'_, '_>,
        send: impl FnOnce(&ResponseHead<'_, '_>) -> T,
    ) -> T {
        let client = self.client;
        let rules = self.request.rules.as_deref();
        let added = rules::on_response(&ResponseContext { client, rules, status: head.status, fields: head.fields });

        let fields;
        let mut head = ResponseHead { request_id: Some(self.request.id_bytes()), added: added.as_slice(), ..*head };
        if rules.is_some() {
            // Merge the headers that the response rules have added into `fields`. Body filters such as compression look
            // only there when they read or extend headers like `Cache-Control` and `Vary`.
            fields = added.replace_in(head.fields);
            head.fields = &fields;
            head.added = &[];
            if added.has(REQUEST_ID) {
                head.request_id = None;
            }
        }

        send(&head)
    }

    /// Returns whether to drop the backend's 404 and try another backend. During a deploy, only some backends of an
    /// application with `files` have a new file. The whole search counts as one retry in the retry budget.
    #[cold]
    pub(super) fn retries_not_found(&mut self) -> bool {
        let backend = self.lease.backend();
        self.lacks_file = backend.settings.serves_files;

        let still_responds = |other: &Arc<Backend>| other.load.health() <= BackendHealth::Busy;
        let may_seek = self.lacks_file
            && self.request.is_safe_to_repeat()
            && self.tried.len() < NOT_FOUND_RETRIES_MAX
            && self.pool.as_ref().is_some_and(|pool| self.untried_backends(pool).any(still_responds));
        if !may_seek {
            return false;
        }

        let was_seeking = std::mem::replace(&mut self.request.seeks_file, true);
        if was_seeking {
            backend.load.app().cancel_earning();
            return true;
        }
        backend.load.app().take_retry(Instant::now().into())
    }

    /// Releases the backend before the attempt is over. Call it when the backend has sent the whole response.
    pub(crate) fn free_backend(&mut self) {
        self.lease.end();
        self.drain = DrainWatch::default();
        self.client_permit = None;
    }

    /// Waits until the request may connect to a backend. When backend connections are scarce, the requests of one
    /// HTTP/2 client take turns. Returns `Refused` if too many of them wait, or the wait times out.
    async fn connect_permit(&self) -> Result<ConnectPermit<'a>, AttemptError> {
        let Some(others) = self.others else { return Ok(ConnectPermit::OfClient(None)) };
        let shared = &self.client.worker.shared;

        if let Ok(permit) = others.connect_permit.try_acquire() {
            return Ok(ConnectPermit::OfClient(Some(permit)));
        }

        if let Some(slot) = BackendSlot::take(&shared.admission, others.count) {
            return Ok(ConnectPermit::Additional(slot));
        }

        if others.count <= WAITING_MAX
            && let Ok(Ok(permit)) = timeout(WAIT_MAX, others.connect_permit.acquire()).await
        {
            return Ok(ConnectPermit::OfClient(Some(permit)));
        }

        shared.counters.requests_refused.inc();
        Err(AttemptError::Refused)
    }

    /// Opens a backend connection that no concurrent request shares, as soon as the connection limits permit it.
    pub(crate) async fn connect_alone(&mut self) -> Result<Upstream, AttemptError> {
        let slot = match self.connect_permit().await? {
            ConnectPermit::OfClient(permit) => {
                self.client_permit = permit;
                None
            }
            ConnectPermit::Additional(slot) => Some(slot),
        };

        let stream = self.connect().await.ok_or(AttemptError::NotSent)?;
        Ok(Upstream::new(stream, slot, self.server_name()))
    }

    /// Opens a connection that many clients share. Returns `None` if that failed or the attempt was abandoned.
    pub(crate) async fn connect_shared(&mut self) -> Option<Upstream> {
        let worker = &self.client.worker;

        // If no slot is free, close the idle connections and try once more.
        let mut slot = BackendSlot::take(&worker.shared.admission, 0);
        if slot.is_none() && worker.upstreams.clear() {
            slot = BackendSlot::take(&worker.shared.admission, 0);
        }
        let slot = slot?;

        Some(Upstream::new(self.connect().await?, Some(slot), None))
    }

    /// Returns the request's host as the SNI name for an HTTPS backend, which may have a certificate for each domain.
    /// `None` if the backend is not HTTPS, its application has no domains, or a fixed name is configured.
    pub(crate) fn server_name(&self) -> Option<Box<str>> {
        let backend = self.lease.backend();
        let is_fixed = || self.client.config.backend_tls.server_name.is_some();
        if backend.protocol != Protocol::Https || !backend.has_domains || is_fixed() {
            return None;
        }

        self.request.host().map(|host| host.into_owned().into_boxed_str())
    }

    /// Connects to the backend. If the process is out of file descriptors, closes idle connections and tries again.
    /// Returns `None` if the attempt was abandoned, or if the connect failed, which sets `connect_error`.
    async fn connect(&mut self) -> Option<Stream> {
        let mut connected = self.dial().await?;
        if connected.as_ref().is_err_and(scrimp_sys::descriptors::is_shortage) && self.client.worker.upstreams.clear() {
            connected = self.dial().await?;
        }

        match connected {
            Ok(stream) => Some(stream),
            Err(error) => {
                self.connect_error = Some(error);
                None
            }
        }
    }

    /// Connects to the backend once. Returns `None` if the attempt was abandoned, for example because the backend was
    /// removed.
    async fn dial(&mut self) -> Option<io::Result<Stream>> {
        let lease = self.lease;
        let deadline = self.connect_timeout;
        let is_retry = !self.tried.is_empty();
        let server_name = self.server_name();
        let is_framed = self.has_framed_tunnel() && !self.avoids_frames();
        let hello = BackendHello { host: server_name.as_deref(), is_http2: self.uses_http2(), is_framed };
        let mut connecting = pin!(connect::backend(&self.client.worker, lease, hello, deadline, is_retry));

        poll_fn(|cx| match self.watch_backend(cx, true) {
            Some(_) => Poll::Ready(None),
            // A request normally fails over from a suspected backend only once. While connecting it may do so again,
            // because nothing was sent yet.
            None if self.request.has_failed_over && self.has_better_backend() => Poll::Ready(None),
            None => connecting.as_mut().poll(cx).map(Some),
        })
        .await
    }

    /// Returns an error if the attempt must be abandoned: its backend was removed or is suspected, or its client has
    /// lost access. Registers the task to be woken when that may change. `is_waiting` means that no response has begun.
    pub(crate) fn check_backend(&mut self, cx: &Context<'_>, is_waiting: bool) -> Option<AttemptError> {
        let error = self.watch_backend(cx, is_waiting && self.request.is_safe_to_repeat())?;
        if error == AttemptError::BackendSuspected && self.stays_with_busy_backend() {
            return None;
        }
        Some(error)
    }

    /// Whether the request keeps waiting for its slow but live backend instead of failing over. It does if only backup
    /// backends are left, because a slow request would tie up a backup as well.
    #[cold]
    fn stays_with_busy_backend(&self) -> bool {
        let own = self.lease.backend();
        let is_peer = |other: &Arc<Backend>| {
            let is_untried = other.address != own.address && !self.tried.contains(&other.address);
            is_untried && other.priority <= own.priority
        };

        !own.load.is_removed()
            && self.client.worker.with_pools(|pools| pools.is_busy(own))
            && route::current_pool(self.client, self.request).is_some_and(|pool| !pool.all_backends().any(is_peer))
    }

    /// Returns an error if the attempt must be abandoned, like [`Self::check_backend`], but without that function's
    /// special case for backends that are slow but alive. `can_retry` means that the request can safely be sent to
    /// another backend.
    fn watch_backend(&mut self, cx: &Context<'_>, can_retry: bool) -> Option<AttemptError> {
        let changes = &self.client.worker.changes;
        self.notified.get_or_insert_with(|| Notified::new(changes)).register(cx);

        let notifications = changes.notifications();
        let seen = std::mem::replace(&mut self.changes_seen, notifications);
        if seen == notifications { None } else { self.check_after_change(seen, can_retry) }
    }

    /// Returns an error if a change of the pools means that the attempt must be abandoned. `seen` is the number of
    /// changes at the previous check.
    #[cold]
    fn check_after_change(&self, seen: u64, can_retry: bool) -> Option<AttemptError> {
        if self.client.worker.is_revoked(
            self.lease.backend(),
            self.request.client,
            self.request.path().as_deref(),
            seen,
        ) {
            return Some(AttemptError::ClientForbidden);
        }

        let load = &self.lease.backend().load;
        if must_abort(&self.client.worker.shared, load) {
            // The backend was removed. If it is also down and the request can be retried, fail over to another backend,
            // so that the client sees no error.
            let is_harmless = can_retry && load.health() == BackendHealth::Down;
            return Some(if is_harmless { AttemptError::BackendSuspected } else { AttemptError::BackendRemoved });
        }

        // A request fails over only once. If a second backend seems stuck too, the request itself is probably slow, and
        // would block each backend that it reaches. So it keeps waiting, unless the backend's node is down.
        let may_move = !self.request.has_failed_over || load.health() == BackendHealth::Down;
        if can_retry && may_move && self.has_better_backend() { Some(AttemptError::BackendSuspected) } else { None }
    }

    /// Whether the request should go to another backend: its current one was removed, or is suspected while an untried
    /// one is healthy. A machine that has lost power or network sends no reset, so its requests would otherwise wait
    /// for the timeout.
    fn has_better_backend(&self) -> bool {
        let load = &self.lease.backend().load;
        match load.health() {
            BackendHealth::Healthy | BackendHealth::Busy => false,
            BackendHealth::Down if load.is_removed() => true,
            BackendHealth::Suspected | BackendHealth::Down => route::current_pool(self.client, self.request)
                .is_some_and(|pool| self.has_healthy_untried_backend(&pool)),
        }
    }

    /// Whether a pool has a healthy backend that was not tried.
    fn has_healthy_untried_backend(&self, pool: &Pool) -> bool {
        !pool.is_last_resort && self.untried_backends(pool).next().is_some()
    }

    /// Returns the backends of a pool that neither this attempt nor an earlier one has used.
    fn untried_backends<'p>(&self, pool: &'p Pool) -> impl Iterator<Item = &'p Arc<Backend>> {
        let is_tried = |address: SocketAddr| address == self.lease.backend().address || self.tried.contains(&address);
        pool.all_backends().filter(move |backend| !is_tried(backend.address))
    }
}
