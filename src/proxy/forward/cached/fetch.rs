//! Fetches a response from a backend for the cache and for one client, each at its own speed.
//!
//! The future that tries the backends writes the response into a [`Fetch`] instead of to the client. The future that
//! sends it to the client runs in the same task and is polled second, so it needs no wake-up.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use scrimp_model::name::AppName;
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::Pool;
use scrimp_report::CacheResult;
use tokio::time::{Instant, Sleep};

use super::deliver::{Outbox, Recipient, Sent};
use crate::cache::policy::{self, BODY_BYTES_MAX, RequestHeader, Terms};
use crate::cache::{Cache, Cached, Fill, Storable};
use crate::forward::attempt::{AttemptError, OtherRequests};
use crate::forward::downstream::{Downstream, Server};
use crate::forward::{Outcome, retry};
use crate::http::chunked::Output;
use crate::http::date;
use crate::http::head::{Length, OwnedHead, ResponseHead};
use crate::http::page::Page;
use crate::http::request::Request;
use crate::http::request_id::REQUEST_ID;
use crate::io::alarm::Alarm;
use crate::io::buffer::BUFFER_BYTES;
use crate::limit::memory::Charge;
use crate::rules::AppRules;

/// Bytes of memory that a fetch uses, in addition to its headers and body.
const STATE_BYTES: usize = 4 * 1024;

/// How often a fetch whose client has disconnected checks whether other requests still wait for it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the client whose request has started a fetch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientState {
    Reading,
    /// The client has a complete response that needed no new body: a stale response, or 304. The fetch continues for
    /// the cache.
    Served,
    Gone,
}

/// The head of a backend's response, kept until it is sent to the client.
struct FetchedHead {
    head: OwnedHead,
    length: Length,
    /// Whether trailers may follow the body.
    may_trail: bool,
}

/// The response that the client of a fetch gets.
enum Delivery {
    Stale(Arc<Cached>),
    Fetched(FetchedHead),
}

/// The state of a cache miss, shared between the attempts to get the response from a backend and the code that sends it
/// to the client.
pub(crate) struct Fetch {
    app: AppName,
    limit: Duration,
    /// The query of the cache key, with its `?`. Each attempt sends it, even if `cache-ignore` changes meanwhile.
    query: Box<[u8]>,
    /// The headers of the request before any rule has changed them, except those in [`policy::WITHHELD`].
    headers: Vec<(Vec<u8>, Vec<u8>)>,
    stale: Option<Arc<Cached>>,
    /// Whether this request refreshes the cache while all backends are at capacity. It may then wait in the queue for a
    /// backend, even if a stale response could be served.
    renews_in_overload: bool,
    /// The claim to store the response in the cache. `None` once the response is stored, or will not be.
    fill: RefCell<Option<Fill>>,
    storable: RefCell<Option<Storable>>,
    /// Why the response is not stored, as a `detail` of `Cache-Status`.
    refusal: Cell<Option<&'static str>>,
    /// The backend that has responded. Its body filters are applied when the response is sent to the client. Stays
    /// `None` if a retry was routed to an application without rules: the filters then run while the response is read
    /// from the backend.
    backend: Cell<Option<Arc<Backend>>>,
    /// The head of the backend's response, from its arrival until it is taken to be sent to the client.
    head: Cell<Option<FetchedHead>>,
    outbox: RefCell<Outbox>,
    client: Cell<ClientState>,
    charge: Charge,
}

impl Fetch {
    /// Creates a fetch for a request with these `headers`. `target` is the path and the query in its cache key. Without
    /// `fill`, the response is not stored.
    pub(super) fn new(
        recipient: &Recipient<'_>,
        pool: &Pool,
        target: &[u8],
        headers: &[RequestHeader<'_>],
        fill: Option<Fill>,
        stale: Option<Arc<Cached>>,
    ) -> Rc<Self> {
        let query = &target[memchr::memchr(b'?', target).unwrap_or(target.len())..];
        let header_bytes: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();

        Rc::new(Self {
            app: pool.app.clone(),
            limit: recipient.limit,
            query: query.into(),
            headers: headers.iter().map(|(name, value)| (name.to_vec(), value.to_vec())).collect(),
            stale,
            renews_in_overload: fill.is_some() && !recipient.limit.is_zero() && pool.are_backends_full(),
            refusal: Cell::new(Some(if fill.is_some() { "no-response" } else { "method" })),
            fill: RefCell::new(fill),
            storable: RefCell::default(),
            backend: Cell::default(),
            head: Cell::default(),
            outbox: Outbox::new(recipient.client, None),
            client: Cell::new(ClientState::Reading),
            charge: recipient.client.account.charge(STATE_BYTES + query.len() + header_bytes),
        })
    }

    /// Returns the query that backends get, with its `?`. It is empty if they get none.
    pub(super) fn query(&self) -> &[u8] {
        &self.query
    }

    /// Whether the request may wait in the queue for a backend. If not, its client gets the stale response instead.
    pub(crate) fn may_queue(&self) -> bool {
        self.renews_in_overload || self.stale().is_none()
    }

    /// Returns the stale response that may be served if no backend can respond.
    fn stale(&self) -> Option<Arc<Cached>> {
        self.stale.clone().filter(|cached| cached.allows_stale(self.limit))
    }

    /// Returns the value of `Cache-Status`.
    pub(super) fn status(&self) -> String {
        let (reason, cause) = if self.stale.is_some() { ("stale", "expired") } else { ("miss", "no-copy") };
        format!("scrimp; fwd={reason}; detail={}", self.refusal.get().unwrap_or(cause))
    }

    fn headers(&self) -> Vec<RequestHeader<'_>> {
        self.headers.iter().map(|(name, value)| (&name[..], &value[..])).collect()
    }

    /// Decides whether a backend's response is stored.
    pub(super) fn on_response(
        &self,
        cache: &Cache,
        rules: &AppRules,
        backend: &Arc<Backend>,
        head: &ResponseHead<'_, '_>,
    ) {
        self.backend.set(Some(Arc::clone(backend)));
        let Some(fill) = self.fill.take() else { return };

        // Check the settings again: a retry may have routed the request to another application or rule.
        let has_cache = backend.app == self.app && rules.values().cache.is_some() && !rules.needs_login();
        // Do not store an HTTP/1 body that ends with the connection: a crash of the backend would look like its end.
        let has_end = head.length != Length::UntilClose || head.status == 204 || backend.protocol.is_http2();
        let terms = match Terms::of(head, backend.settings.serves_files, SystemTime::now()) {
            Ok(_) if !has_end => Err("no-length"),
            terms => terms,
        };

        let source = if has_cache { cache.source(backend) } else { None };
        self.refusal.set(match &terms {
            Err(reason) => Some(*reason),
            Ok(_) if source.is_none() => Some("deploy"),
            Ok(_) => None,
        });

        match terms {
            Ok(terms) if has_cache => {
                self.storable.replace(Some(Storable::new(stored_head(head), terms, backend, source)));
                self.fill.replace(Some(fill));
            }
            _ if policy::is_outage(head.status) => fill.fail(),
            _ => fill.pass(),
        }
    }

    /// Requests the response from the backends, with retries, and sends it to the client. If no response has begun by
    /// `stale_at`, the client gets a stale cached one if possible.
    pub(super) async fn run<S: Server>(
        &self,
        recipient: &Recipient<'_>,
        others: Option<OtherRequests<'_>>,
        server: &mut S,
        request: &mut Request,
        pool: &Pool,
        stale_at: Instant,
    ) -> Result<Outcome, Page> {
        let client = recipient.client;
        let attempts = async {
            let mut sink = Sink { fetch: self, timer: Alarm::boxed(stale_at) };
            let outcome = retry::until_response(client, others, &mut sink, request, None).await;

            if let Some(fill) = self.fill.take()
                && self.client.get() != ClientState::Gone
                && matches!(outcome, Err(_) | Ok(Outcome::Interrupted(_)))
            {
                fill.fail();
            }

            // Unless the body is complete, mark it as failed, so that the future that sends it to the client stops
            // waiting for more.
            let error =
                if let Ok(Outcome::Interrupted(error)) = outcome { error } else { AttemptError::ConnectionLost };
            self.outbox.borrow_mut().end.get_or_insert(Err(error));
            outcome
        };

        let delivery = async {
            let sent = self.deliver(recipient, server, stale_at).await;
            let is_served = sent.as_ref().is_some_and(|sent| sent.end.is_ok());
            self.client.set(if is_served { ClientState::Served } else { ClientState::Gone });
            if self.outbox.borrow().end.is_none() {
                // Yield, so that the future that reads from the backend is polled again, and sees that the client is
                // served or gone.
                tokio::task::yield_now().await;
            }
            sent
        };

        let (outcome, mut sent) = tokio::join!(biased; attempts, delivery);

        // If no backend could respond, fall back to a stale response.
        let is_outage = matches!(outcome, Err(Page::NoBackend | Page::Busy | Page::BadGateway | Page::GatewayTimeout));
        if sent.is_none()
            && is_outage
            && let Some(cached) = self.stale()
        {
            sent = Some(recipient.send_cached(server, &self.headers(), cached, CacheResult::Stale).await);
        }
        if let Some(sent) = sent {
            return Ok(sent.record(client, request, pool));
        }

        super::count(client, request, pool, CacheResult::Miss);
        // If a response head has arrived from the backend but was never sent, the client must have disconnected just
        // before.
        if self.head.take().is_some() { Ok(Outcome::ClientGone) } else { outcome }
    }

    /// Sends the fetched response or a stale cached one to the client. Returns `None` if nothing was sent, because no
    /// backend has responded or the client has disconnected.
    async fn deliver<S: Server>(&self, recipient: &Recipient<'_>, server: &mut S, stale_at: Instant) -> Option<Sent> {
        let delivery = poll_fn(|cx| self.poll_delivery(cx, server, stale_at)).await?;
        let headers = self.headers();

        Some(match delivery {
            Delivery::Stale(cached) => {
                self.client.set(ClientState::Served);
                recipient.send_cached(server, &headers, cached, CacheResult::Stale).await
            }
            Delivery::Fetched(FetchedHead { head, length, may_trail }) => {
                let fields = head.fields();
                let backend = self.backend.take();
                let head = ResponseHead { may_trail, ..head.with(&fields, length) };

                // The client gets a 304, but the body is still fetched for the cache. Close the client's connection
                // after the response, so that its next request does not wait for that.
                if self.fill.borrow().is_some() && policy::is_not_modified(&headers, &head) {
                    server.end_keep_alive();
                }
                recipient.send(server, &headers, backend.as_deref(), head, &self.outbox).await
            }
        })
    }

    /// Ready when it is clear which response the client gets. `None` if there is none, or the client has disconnected.
    fn poll_delivery<S: Server>(
        &self,
        cx: &mut Context<'_>,
        server: &mut S,
        stale_at: Instant,
    ) -> Poll<Option<Delivery>> {
        // If a stale response is available, hold the new one back until it is complete, because it may still break off.
        let holds_back = self.fill.borrow().is_some() && self.stale().is_some();
        if !holds_back && let Some(fetched) = self.head.take() {
            let has_failed = policy::is_outage(fetched.head.status)
                || (self.refusal.get().is_none() && matches!(self.outbox.borrow().end, Some(Err(_))));
            if has_failed && let Some(cached) = self.stale() {
                return Poll::Ready(Some(Delivery::Stale(cached)));
            }
            return Poll::Ready(Some(Delivery::Fetched(fetched)));
        }

        if self.outbox.borrow().end.is_some() || server.poll_client_gone(cx).is_ready() {
            return Poll::Ready(None);
        }

        if let Some(cached) = self.stale()
            && server.poll_deadline(cx, stale_at).is_ready()
        {
            // The client gets the stale response, but the fetch continues, so that even a slow page is refreshed. Close
            // the client's connection after the response, so that its next request does not wait for the fetch.
            server.end_keep_alive();
            return Poll::Ready(Some(Delivery::Stale(cached)));
        }
        Poll::Pending
    }

    /// Accepts bytes of the body from the backend. A body that will be stored is buffered whole, without waiting for
    /// the client. For any other body, this is pending until the client has accepted the previous bytes.
    fn accept(&self, bytes: &[u8]) -> Poll<usize> {
        let mut outbox = self.outbox.borrow_mut();
        let length = outbox.buffer.len() + bytes.len();

        // Give up on storing a body that is too long for the cache, or for the client's share of the memory.
        if let Some(fill) = self.fill.take() {
            let needs_memory = length > outbox.buffer.capacity().max(BUFFER_BYTES);
            if length > BODY_BYTES_MAX || (needs_memory && length > self.charge.account().spare()) {
                fill.pass();
            } else {
                self.fill.replace(Some(fill));
            }
        }

        if self.fill.borrow().is_none() {
            if !outbox.unsent().is_empty() {
                return Poll::Pending;
            }
            outbox.buffer = Vec::new();
            outbox.sent = 0;
        }

        outbox.buffer.extend_from_slice(bytes);
        outbox.count_memory();
        Poll::Ready(bytes.len())
    }

    /// Marks the body as complete, and stores the response if it is cacheable and has no trailers.
    fn finish(&self, trailers: &[u8]) {
        let mut outbox = self.outbox.borrow_mut();
        outbox.end = Some(Ok(trailers.to_vec()));

        match self.fill.take().zip(self.storable.take()) {
            Some((fill, response)) if trailers.is_empty() => {
                // Copy the body into an allocation of its exact size. Shrinking the buffer would not free its unused
                // capacity.
                let body = std::mem::take(&mut outbox.buffer)[..].into();
                outbox.cached = Some(fill.store(&self.headers(), response, body));
            }
            Some((fill, _)) => fill.pass(),
            None => {}
        }
    }
}

/// Returns a copy of `head` for the cache. Removes `Age` and the request id, which differ between cache hits, and adds
/// `Date` if it is missing (RFC 9110, 6.6.1).
fn stored_head(head: &ResponseHead<'_, '_>) -> OwnedHead {
    let mut head = OwnedHead::new(head);
    head.fields.retain(|(name, _)| !name.eq_ignore_ascii_case("age") && !name.eq_ignore_ascii_case(REQUEST_ID));
    if !head.fields.iter().any(|(name, _)| name.eq_ignore_ascii_case("date")) {
        head.fields.push(("date".into(), date::now().as_bytes().into()));
    }
    head
}

/// Receives the backend's response in place of the client, and passes it to the `Fetch`. It supplies no request body,
/// and drops interim (1xx) responses.
struct Sink<'a> {
    fetch: &'a Fetch,
    timer: Alarm<Box<Sleep>>,
}

impl Downstream for Sink<'_> {
    fn poll_body(&mut self, _cx: &mut Context<'_>) -> Poll<Result<&[u8], AttemptError>> {
        Poll::Ready(Ok(&[]))
    }

    fn consume_body(&mut self, _count: usize) {}

    fn is_body_done(&self) -> bool {
        true
    }

    fn trailers(&self) -> &[u8] {
        &[]
    }

    fn awaits_continue(&self) -> bool {
        false
    }

    fn poll_client_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self.fetch.client.get() {
            ClientState::Reading => Poll::Pending,
            ClientState::Served if self.fetch.fill.borrow().is_some() => Poll::Pending,
            // Keep fetching while other requests wait. Otherwise a page that is slower than its clients' patience would
            // never be cached.
            ClientState::Gone if self.fetch.fill.borrow().as_ref().is_some_and(Fill::is_awaited) => {
                self.timer.poll(cx, Instant::now() + CHECK_INTERVAL)
            }
            ClientState::Served | ClientState::Gone => Poll::Ready(()),
        }
    }

    fn poll_client_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_client_gone(cx)
    }

    fn send_interim(&mut self, _head: &ResponseHead<'_, '_>) {}

    fn begin_response(&mut self, head: &ResponseHead<'_, '_>, _length: Length) -> Output {
        let charge = &self.fetch.charge;
        let owned = OwnedHead::new(head);
        if self.fetch.storable.borrow().is_none() {
            self.fetch.fill.take();
        }

        // Count the head twice against the memory budget, because the cached response has a second copy of it.
        charge.set(charge.bytes() + 2 * owned.memory());
        let length = if head.length == Length::Chunked { Length::UntilClose } else { head.length };
        self.fetch.head.set(Some(FetchedHead { head: owned, length, may_trail: head.may_trail }));
        Output::Plain
    }

    fn send_upgrade(&mut self, _head: &ResponseHead<'_, '_>) {}

    fn poll_send(&mut self, _cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.fetch.accept(bytes).map(Ok)
    }

    /// Returns `true` while buffered bytes wait for the client. That counts as progress, so the request to the backend
    /// does not time out because of a slow client. The code that sends these bytes has its own timeout.
    fn take_has_written(&mut self) -> bool {
        self.fetch.fill.borrow().is_none() && !self.fetch.outbox.borrow().unsent().is_empty()
    }

    fn poll_flush(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_finish(&mut self, _cx: &mut Context<'_>, trailers: &[u8]) -> Poll<io::Result<()>> {
        self.fetch.finish(trailers);
        Poll::Ready(Ok(()))
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        self.timer.poll(cx, deadline)
    }
}
