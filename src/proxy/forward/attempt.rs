//! One attempt to get a response from a backend. `forward` makes one after another until a backend has answered.
//!
//! The exchange of each HTTP version runs an [`Attempt`]. It reads the request's body from a [`Downstream`] and writes
//! the response to it.

use std::cell::OnceCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use scrimp_model::app::Protocol;
use scrimp_model::backend::{Backend, BackendHealth, Lease, Pace, Way};
use scrimp_model::name::{AppName, Port};
use scrimp_model::path::merge_first_slashes;
use scrimp_model::pool::{Pool, Pools, PortRoutes};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use crate::http::chunked::Output;
use crate::http::head::{Host, Length, RequestHead, ResponseHead};
use crate::http::page::Page;
use crate::http::page_body::PageBody;
use crate::http::request::Request;
use crate::http::write::ClientInfo;
use crate::io::notify::Notified;
use crate::io::stream::Stream;
use crate::limit::admission::BackendSlot;
use crate::limit::temporary_file::TemporaryFile;
use crate::limit::throttle::Throttle;
use crate::settings::OnRemoval;
use crate::tls;
use crate::upstream::connect;
use crate::upstream::http1_pool::Upstream;
use crate::worker::{Settings, Worker, is_full};

/// The client's side of a request: an HTTP/1 connection, or a stream of an HTTP/2 connection.
pub(crate) trait Downstream {
    /// Returns the next part of the request's body, or nothing at its end. The part that was pushed into the request is
    /// not repeated. Bodies are framed as in HTTP/1.1: a body of unknown length consists of chunks and trailers.
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<&[u8], AttemptError>>;

    /// Removes the first `count` bytes that [`Self::poll_body`] has returned, after they were sent.
    fn consume_body(&mut self, count: usize);

    /// Whether the whole body was read and consumed.
    fn is_body_done(&self) -> bool;

    /// Whether the client waits for `100 Continue` before it sends the body.
    fn awaits_continue(&self) -> bool;

    /// Records that a backend has the request's head. Returns whether to keep the head for another attempt.
    fn head_sent(&mut self) -> bool {
        true
    }

    /// Ready when the client is gone. May be called only after the whole body was read.
    fn poll_client_gone(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Like [`Self::poll_client_gone`], for the time in which the body is not read because it cannot be forwarded.
    fn poll_client_reset(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Forwards an interim response (1xx), if the client understands it.
    fn send_interim(&mut self, head: &ResponseHead<'_, '_>);

    /// Begins the response. `length` is that of its body, or [`Length::None`] if the response cannot have one. Returns
    /// the form in which a chunked body must be passed to [`Self::poll_send`].
    fn begin_response(&mut self, head: &ResponseHead<'_, '_>, length: Length) -> Output;

    /// Forwards the response with which the backend switches to the protocol that the client wants.
    fn send_upgrade(&mut self, head: &ResponseHead<'_, '_>);

    /// Returns how much may be read at once while the head of the response is incomplete. The read may include a part
    /// of the body, which is held in memory if the client does not accept it yet.
    fn head_room(&self) -> usize {
        usize::MAX
    }

    /// Ready when the client accepts more of the body. Returns how much of it may be read at once. HTTP/1 connections
    /// are always ready, since [`Self::poll_send`] waits for them.
    fn poll_room(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(usize::MAX))
    }

    /// Accepts bytes of the body and returns their number. They may be written later.
    fn poll_send(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>>;

    /// Whether bytes were written since the last call.
    fn has_written(&mut self) -> bool {
        false
    }

    /// Returns the socket to which the kernel may splice the body, as soon as all accepted bytes were written. Returns
    /// `None` if the body must go through [`Self::poll_send`].
    fn poll_socket(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<Option<&TcpStream>>> {
        Poll::Ready(Ok(None))
    }

    /// Ready when all accepted bytes were written.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Ends the body. `trailers` are lines, and empty if the body was already framed. Ready when everything was
    /// written.
    fn poll_finish(&mut self, cx: &mut Context<'_>, trailers: &[u8]) -> Poll<io::Result<()>>;

    /// Ready at `deadline`, which replaces that of an earlier call.
    fn poll_deadline(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()>;
}

/// Why an attempt failed, or why its response is incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptError {
    /// Nothing was sent, so another backend can get the request.
    NotSent,
    /// Nothing was sent, because the proxy is short of connections and this client has many requests in progress.
    Refused,
    /// The backend closed the connection too early.
    ConnectionLost,
    /// The backend sent an invalid response. The text says what is wrong with it.
    InvalidResponse(&'static str),
    /// The backend is suspected to be down, and another one can answer the request.
    BackendSuspected,
    /// The client stopped sending the request, or reading the response.
    ClientTimeout,
    /// The client has closed its connection or cancelled the request.
    ClientGone,
    /// The client sent a malformed body.
    InvalidRequestBody(&'static str),
    /// The backend did not answer in time.
    BackendTimeout,
    /// The temporary file with the rest of the body cannot be read.
    FileUnreadable,
    /// The backend was removed, and the setting `on-removal` is `kill`.
    BackendRemoved,
}

/// A failed attempt to use a backend. Its text names the backend and the reason.
pub(crate) struct FailedAttempt {
    pub(crate) backend: Arc<Backend>,
    pub(crate) error: AttemptError,
    /// Why no connection could be opened, if that was tried.
    pub(crate) connect_error: Option<io::Error>,
}

impl FailedAttempt {
    /// Whether the backend may be able to take the request soon.
    pub(crate) fn may_pass(&self) -> bool {
        self.connect_error.as_ref().is_none_or(connect::may_pass)
    }
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.backend)?;
        f.write_str(match (self.error, &self.connect_error) {
            (AttemptError::NotSent, Some(error)) => return f.write_str(&connect::explain(error)),
            (AttemptError::NotSent | AttemptError::Refused, _) => "accepted no request",
            (AttemptError::InvalidResponse(reason), _) => return write!(f, "sent an invalid response: {reason}"),
            (AttemptError::BackendSuspected, _) => "does not answer any more",
            (AttemptError::BackendTimeout, _) => "sent nothing for too long (lb.timeouts)",
            (AttemptError::FileUnreadable, _) => {
                "sent or was to get a body that cannot be read from its temporary file"
            }
            (AttemptError::BackendRemoved, _) => "was removed (lb.on-removal)",
            // The errors of clients are not logged.
            (
                AttemptError::ConnectionLost
                | AttemptError::ClientTimeout
                | AttemptError::ClientGone
                | AttemptError::InvalidRequestBody(_),
                _,
            ) => "closed the connection too early",
        })
    }
}

/// A client that speaks HTTP, on one connection.
pub(crate) struct Client {
    pub(crate) worker: Rc<Worker>,
    /// The settings at the time when the client connected.
    pub(crate) config: Rc<Settings>,
    pub(crate) peer: SocketAddr,
    /// The listen port.
    port: Port,
    encryption: tls::ClientEncryption,
    /// The client's address as text.
    address: Box<str>,
    is_trusted: bool,
    /// How fast the client sends and receives, if an application limits that.
    paces: OnceCell<[Arc<Pace>; 2]>,
}

/// Maximum number of requests of one client that wait for a connection to a backend, since each of them takes memory.
/// Further ones are refused.
const WAITING_MAX: usize = 16;
/// How long a request waits for a connection to a backend.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Temporary files make way for connections like the requests of a client with this many others.
const REQUESTS_BESIDE_FILES: usize = 100;

/// The other requests on an HTTP/2 connection.
#[derive(Clone, Copy)]
pub(crate) struct OtherRequests<'a> {
    /// How many were in progress when this one arrived.
    pub(crate) count: usize,
    /// Guards the connection to a backend that each client may always have. One request at a time can use it.
    pub(crate) turn: &'a Semaphore,
}

/// Permission to connect to a backend.
enum ConnectPermit<'a> {
    /// The one connection that each client may always have. Dropping the permit lets the client's next request have it.
    OfClient(Option<SemaphorePermit<'a>>),
    /// An additional connection.
    Additional(BackendSlot),
}

impl Client {
    pub(crate) fn new(worker: Rc<Worker>, stream: &Stream, peer: SocketAddr, port: Port) -> Self {
        let config = worker.config();
        let address = peer.ip().to_canonical();
        Self {
            is_trusted: config.trusts(address),
            address: address.to_string().into_boxed_str(),
            encryption: tls::ClientEncryption::of(stream),
            worker,
            config,
            peer,
            port,
            paces: OnceCell::new(),
        }
    }

    /// Creates the throttles for a request to `backend` and for its response.
    pub(crate) fn throttles(&self, backend: &Backend) -> [Throttle; 2] {
        // A trusted proxy forwards requests of many clients.
        let client = (!self.is_trusted).then(|| self.peer.ip().to_canonical());
        let [up, down] = self.paces.get_or_init(Default::default);
        [(Way::Up, up), (Way::Down, down)].map(|(way, pace)| Throttle::new(backend, way, client, Arc::clone(pace)))
    }

    /// Creates a temporary file if a body of this length fits in.
    pub(crate) fn temporary_file(&self, length: u64) -> Option<TemporaryFile> {
        let shared = &self.worker.shared;
        let slot = BackendSlot::take(&shared.admission, REQUESTS_BESIDE_FILES)?;
        TemporaryFile::new(&self.config.temporary_files, &shared.temporary_files, Some(slot), length)
    }

    fn is_tls(&self) -> bool {
        !matches!(self.encryption, tls::ClientEncryption::Plain)
    }

    /// Returns the value of `Strict-Transport-Security` for responses, if there is one.
    pub(crate) fn hsts(&self) -> Option<&str> {
        self.config.https.hsts.as_deref().filter(|_| self.worker.shared.tls.may_send_hsts(&self.encryption))
    }

    /// Returns the facts that backends get.
    pub(crate) fn info(&self) -> ClientInfo<'_> {
        ClientInfo { address: &self.address, is_trusted: self.is_trusted, is_tls: self.is_tls() }
    }

    /// Writes a request for backends.
    pub(crate) fn write_request(&self, mut head: RequestHead<'_, '_>) -> Request {
        if head.path.starts_with("//") && self.has_path_rules(&head.host) {
            head.path = merge_first_slashes(head.path);
        }
        let mut request = Request::new(&head, &self.info(), &self.worker.shared.body_memory);
        if let Some(config) = &self.worker.shared.config.load().request_log {
            request.begin_log(&head, config, &self.worker.request_lines);
        }
        request
    }

    fn has_path_rules(&self, host: &Host<'_>) -> bool {
        self.worker.with_pools(|pools| match pools.stream(self.port) {
            Some(PortRoutes::Http(routes)) => routes.has_path_rules(&host.name()),
            _ => false,
        })
    }

    /// Writes the body of a page. `request` is `None` if the request was malformed.
    pub(crate) fn page_body(&self, page: Page, request: Option<&Request>) -> PageBody {
        if page == Page::Challenge {
            let answer = request.and_then(Request::path).and_then(|path| self.worker.shared.tls.challenge_answer(path));
            return PageBody { text: answer.unwrap_or_default(), content_type: "text/plain", request_id: None };
        }
        let has_pages = page.is_application_failure() && !self.config.error_pages.is_empty();
        let pool = request.filter(|_| has_pages).and_then(|request| self.current_pool(request));
        PageBody::new(page, request, self.config.error_page(pool.as_ref().map(|pool| &pool.app)))
    }

    /// Counts a response by the first digit of its status.
    pub(crate) fn count_response(&self, status: u16) {
        if let Some(class) = self.worker.shared.counters.responses.get(usize::from(status / 100)) {
            class.inc();
        }
    }

    /// Returns the page for a request that the proxy answers itself, before it looks for a backend.
    pub(crate) fn own_page(&self, request: &Request) -> Option<Page> {
        if self.is_challenge(request) {
            Some(Page::Challenge)
        } else if !self.may_request(request) {
            Some(Page::Misdirected)
        } else if self.must_use_https(request) {
            // Becomes a redirect. See `redirect`.
            Some(Page::NoRoute)
        } else {
            None
        }
    }

    /// Whether the request is an authority's check of a name, which the balancer answers. If the host has an application,
    /// that may have an ACME client of its own, unless a balancer gets the certificate and serves the host with it.
    fn is_challenge(&self, request: &Request) -> bool {
        let (tls, https) = (&self.worker.shared.tls, &self.config.https);
        let is_ours = || {
            request.host().is_none_or(|host| tls.is_managed(&host)) && self.serves_https()
                || request.host().is_some_and(|host| tls.is_challenged(&host))
        };
        request.is_get_or_head()
            && [https.clear_port, https.tls_port].contains(&self.port)
            && request.path().is_some_and(|path| tls.challenge_answer(path).is_some())
            && (is_ours() || self.current_pool(request).is_none())
    }

    /// Whether this balancer serves HTTP on port 443. If another program has the port, that program may be the one that
    /// ends TLS, gets the certificates and forwards requests to port 80.
    fn serves_https(&self) -> bool {
        let port = self.config.https.tls_port;
        self.worker.with_pools(|pools| matches!(pools.stream(port), Some(PortRoutes::Http(_))))
            && self.worker.shared.listening.load().iter().any(|address| address.port() == port.get())
    }

    /// Whether the client must send this request over HTTPS.
    fn must_use_https(&self, request: &Request) -> bool {
        let https = &self.config.https;
        if !https.redirect || self.port != https.clear_port {
            return false;
        }
        let (Some(host), Some(path)) = (request.host(), request.path()) else { return false };
        self.worker.with_pools(|pools| pools.redirects(https.clear_port, https.tls_port, &host, path))
            && !is_from_https(request)
            && self.serves_https()
    }

    /// Whether the certificate of the client's connection is valid for the host of the request.
    fn may_request(&self, request: &Request) -> bool {
        !self.is_tls() || request.host().is_some_and(|host| self.worker.shared.tls.covers(&self.encryption, &host))
    }

    /// Replaces the page for a missing route by a redirect, if the host is served over HTTPS. Returns its target too.
    pub(crate) fn redirect(&self, page: Page, request: &Request) -> (Page, Option<String>) {
        let location = match (page, request.host(), request.path()) {
            (Page::NoRoute, Some(host), Some(path)) if !is_from_https(request) => self
                .worker
                .with_pools(|pools| self.worker.shared.tls.redirect(&self.config, pools, self.port, &host, path)),
            _ => None,
        };
        match location {
            Some(_) if request.is_get_or_head() => (Page::MovedPermanently, location),
            Some(_) => (Page::PermanentRedirect, location),
            None => (page, None),
        }
    }

    /// Finds the pool for a request. If a trusted proxy forwards requests from HTTPS to port 80, the applications on port
    /// 443 are served there too.
    fn route<'p>(&self, request: &Request, pools: &'p Pools) -> Result<&'p Arc<Pool>, Page> {
        let https = &self.config.https;
        match request.route(pools, self.port) {
            Err(Page::NoRoute) if self.port == https.clear_port && is_from_https(request) => {
                request.route(pools, https.tls_port)
            }
            found => found,
        }
    }

    /// Picks a backend that is not in `tried`. Each attempt uses the newest pool, since backends may have changed. The
    /// pool is not kept, since a response can take hours.
    pub(crate) fn pick(&self, request: &Request, tried: &[SocketAddr]) -> Result<Option<Lease>, Page> {
        self.worker.with_pools(|pools| {
            let pool = self.route(request, pools)?;
            if tried.is_empty() && is_full(pool, self.config.limits.app_connections) {
                return Err(Page::Busy);
            }
            Ok(pool.pick(self.peer, tried))
        })
    }

    /// Logs a request that failed because of its application's backends.
    pub(crate) fn log_failure(&self, request: &Request, app: &AppName, reason: impl fmt::Display) {
        let line = || format!("{} for {}: {reason} (request {})", request.summary(), self.address, request.id());
        self.worker.shared.failures.record(app, line);
    }

    /// Logs and counts a request that is answered with `page`, unless that is the client's own fault. `failed` is the last attempt.
    pub(crate) fn log_page(&self, request: &Request, page: Page, failed: Option<&FailedAttempt>) {
        let status = page.status();
        let counts = &self.worker.shared.counters.unanswered;
        if let (Page::BadGateway | Page::GatewayTimeout | Page::NoBackend, Some(failed)) = (page, failed) {
            counts.inc(&failed.backend.app);
            return self.log_failure(request, &failed.backend.app, format_args!("{status}: {failed}"));
        }
        let reason = match page {
            Page::NoBackend => "has no backend that is ready",
            Page::Busy => "has as many open requests as lb.limits.app-connections allows",
            Page::Loop => "has a backend that leads back to a balancer",
            _ => return,
        };
        if let Some(pool) = self.current_pool(request) {
            let is_full = page == Page::NoBackend && pool.are_backends_full();
            let reason = if is_full { "has as many open requests as its limit `connections` allows" } else { reason };
            counts.inc(&pool.app);
            self.log_failure(request, &pool.app, format_args!("{status}: {} {reason}", pool.app));
        }
    }

    /// Returns the newest pool for the request.
    pub(crate) fn current_pool(&self, request: &Request) -> Option<Arc<Pool>> {
        self.worker.with_pools(|pools| self.route(request, pools).ok().cloned())
    }
}

/// Whether a trusted proxy says that the client has used HTTPS. A redirect would lead back to the same proxy.
fn is_from_https(request: &Request) -> bool {
    // The field of other clients was replaced.
    request.field("x-forwarded-proto") == Some("https")
}

/// Result of an attempt that brought a response.
pub(crate) enum AttemptResult {
    /// The client has the whole response.
    Complete,
    /// The response began, but is incomplete.
    Interrupted(AttemptError),
    /// The backend has switched to another protocol on this connection.
    Upgraded(Box<Upstream>),
}

/// An attempt to get a response from one backend.
pub(crate) struct Attempt<'a> {
    pub(crate) client: &'a Client,
    /// The other requests on the same connection. `None` for HTTP/1, which has one request at a time.
    others: Option<OtherRequests<'a>>,
    pub(crate) request: &'a mut Request,
    pub(crate) lease: &'a Lease,
    /// Backends of earlier attempts.
    tried: &'a [SocketAddr],
    /// Wakes the task when backends have changed.
    notified: Option<Notified>,
    /// The number of changes that [`Self::check_backend`] has seen.
    changes_seen: u64,
    /// Held until the attempt ends, if it uses the one connection that each client may always have.
    turn: Option<SemaphorePermit<'a>>,
    /// Why the last connect failed.
    pub(crate) connect_error: Option<io::Error>,
}

impl<'a> Attempt<'a> {
    /// Creates an attempt. `changes_seen` is the number of changes before the backend was picked.
    pub(crate) fn new(
        client: &'a Client,
        others: Option<OtherRequests<'a>>,
        request: &'a mut Request,
        lease: &'a Lease,
        tried: &'a [SocketAddr],
        changes_seen: u64,
    ) -> Self {
        request.log(|entry| entry.attempt(lease.backend()));
        Self { client, others, request, lease, tried, notified: None, changes_seen, turn: None, connect_error: None }
    }

    /// Frees the backend before the attempt ends, because it has sent the whole response.
    pub(crate) fn free_backend(&mut self) {
        self.lease.end();
        self.turn = None;
    }

    /// Waits until the request may connect to a backend. When connections are short, the requests of one client take
    /// turns.
    async fn connect_permit(&self) -> Result<ConnectPermit<'a>, AttemptError> {
        let (Some(others), shared) = (self.others, &self.client.worker.shared) else {
            return Ok(ConnectPermit::OfClient(None));
        };
        if let Ok(turn) = others.turn.try_acquire() {
            return Ok(ConnectPermit::OfClient(Some(turn)));
        }
        if let Some(slot) = BackendSlot::take(&shared.admission, others.count) {
            return Ok(ConnectPermit::Additional(slot));
        }
        if others.count <= WAITING_MAX
            && let Ok(Ok(turn)) = timeout(WAIT_MAX, others.turn.acquire()).await
        {
            return Ok(ConnectPermit::OfClient(Some(turn)));
        }
        shared.counters.requests_refused.inc();
        Err(AttemptError::Refused)
    }

    /// Connects to the backend for this request alone, as soon as the limits permit it.
    pub(crate) async fn connect_alone(&mut self) -> Result<Upstream, AttemptError> {
        let slot = match self.connect_permit().await? {
            ConnectPermit::OfClient(turn) => {
                self.turn = turn;
                None
            }
            ConnectPermit::Additional(slot) => Some(slot),
        };
        let stream = self.connect().await.ok_or(AttemptError::NotSent)?;
        Ok(Upstream::new(stream, slot, self.server_name()))
    }

    /// Opens a connection that many clients share. Returns `None` if that failed or the attempt was given up.
    pub(crate) async fn connect_shared(&mut self) -> Option<Upstream> {
        let worker = &self.client.worker;
        let take = || BackendSlot::take(&worker.shared.admission, 0);
        let slot = take().or_else(|| worker.upstreams.clear().then(take).flatten())?;
        Some(Upstream::new(self.connect().await?, Some(slot), None))
    }

    /// Returns the host of the request as the name for the TLS handshake, if the backend needs one and its application has
    /// domains. The backend may have another certificate for each.
    pub(crate) fn server_name(&self) -> Option<Box<str>> {
        let backend = self.lease.backend();
        let is_fixed = || self.client.config.backend_tls.server_name.is_some();
        if backend.protocol != Protocol::Https || !backend.has_domains || is_fixed() {
            return None;
        }
        self.request.host().map(|host| host.into_owned().into_boxed_str())
    }

    /// Connects to the backend. If file descriptors are short, closes idle connections and tries again. Returns `None`
    /// if that failed or the attempt was given up.
    async fn connect(&mut self) -> Option<Stream> {
        let mut connected = self.dial().await?;
        if connected.as_ref().is_err_and(connect::is_out_of_descriptors) && self.client.worker.upstreams.clear() {
            connected = self.dial().await?;
        }
        connected.map_err(|error| self.connect_error = Some(error)).ok()
    }

    /// Connects to the backend. Returns `None` if the attempt was given up.
    async fn dial(&mut self) -> Option<io::Result<Stream>> {
        let (lease, deadline) = (self.lease, self.client.config.timeouts.connect);
        let server_name = self.server_name();
        let mut connecting =
            pin!(connect::backend(&self.client.worker.shared, lease, server_name.as_deref(), deadline));
        poll_fn(|cx| match self.check_backend(cx, true) {
            Some(_) => Poll::Ready(None),
            // Until the backend has the request, it may go elsewhere as often as necessary.
            None if self.request.has_moved && self.has_better_backend() => Poll::Ready(None),
            None => connecting.as_mut().poll(cx).map(Some),
        })
        .await
    }

    /// Returns an error if the attempt must be given up because its backend was removed or is suspected. Wakes the task
    /// of `cx` when that may have changed. `is_waiting` means that no response has begun.
    pub(crate) fn check_backend(&mut self, cx: &Context<'_>, is_waiting: bool) -> Option<AttemptError> {
        let changes = &self.client.worker.changes;
        self.notified.get_or_insert_with(|| Notified::new(changes)).register(cx);
        let notifications = changes.notifications();
        if std::mem::replace(&mut self.changes_seen, notifications) == notifications {
            return None;
        }
        let load = &self.lease.backend().load;
        let can_retry = is_waiting && self.request.is_repeatable;
        if load.is_removed() && self.client.worker.shared.config.load().on_removal == OnRemoval::Kill {
            // If another backend can answer, the client does not notice the removal.
            let is_harmless = can_retry && load.health() == BackendHealth::Down;
            return Some(if is_harmless { AttemptError::BackendSuspected } else { AttemptError::BackendRemoved });
        }
        // If a second backend seems to be stuck as well, the request itself is slow: it keeps the only process of each
        // application busy. It stays and waits for its response, unless the backend's node is down.
        let may_move = !self.request.has_moved || load.health() == BackendHealth::Down;
        (can_retry && may_move && self.has_better_backend()).then_some(AttemptError::BackendSuspected)
    }

    /// Returns whether the request may be sent again after a backend has received it, and counts that.
    pub(crate) fn may_resend(&self) -> bool {
        self.request.is_repeatable && self.lease.backend().load.app().may_resend(Instant::now().into())
    }

    /// Whether the request should go to another backend: this one is removed, or it is suspected while an untried one is
    /// healthy. Only for requests that may be sent twice. A machine that has lost power or network sends no reset, so
    /// its requests would otherwise wait for the timeout.
    pub(crate) fn has_better_backend(&self) -> bool {
        let load = &self.lease.backend().load;
        match load.health() {
            _ if !self.request.is_repeatable => false,
            BackendHealth::Healthy => false,
            BackendHealth::Down if load.is_removed() => true,
            BackendHealth::Suspected | BackendHealth::Down => {
                self.client.current_pool(self.request).is_some_and(|pool| self.has_untried_backend(&pool))
            }
        }
    }

    /// Whether a pool has a healthy backend that was not tried.
    fn has_untried_backend(&self, pool: &Pool) -> bool {
        let is_tried = |at: &SocketAddr| *at == self.lease.backend().address || self.tried.contains(at);
        !pool.is_last_resort && pool.all_backends().any(|backend| !is_tried(&backend.address))
    }
}
