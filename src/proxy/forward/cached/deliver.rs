//! Sends a cached response, or a response that is being fetched, to one client.

use std::cell::RefCell;
use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use scrimp_pools::backend::Backend;
use scrimp_pools::pool::Pool;
use scrimp_report::CacheResult;
use tokio::time::Instant;

use crate::cache::Cached;
use crate::cache::policy::{self, RequestHeader};
use crate::forward::attempt::AttemptError;
use crate::forward::bandwidth::Bandwidth;
use crate::forward::client::Client;
use crate::forward::compress::{Compression, accepted_coding};
use crate::forward::downstream::Downstream;
use crate::forward::filter::Filtered;
use crate::forward::{Outcome, challenge};
use crate::http::head::{Field, Length, ResponseHead};
use crate::http::request::Request;
use crate::http::request_id::REQUEST_ID;
use crate::limit::memory::Charge;
use crate::limit::scheduler;
use crate::rules::{self, AppRules, ResponseContext};

/// Minimum number of bytes that are offered to a client at once, even if it reports less room.
const PIECE_BYTES_MIN: usize = 1024;

/// Maximum number of bytes that are offered to a client at once, because the server may copy them.
const PIECE_BYTES_MAX: usize = 64 * 1024;

/// The body of a response on its way to a client.
pub(super) struct Outbox {
    /// The bytes that have arrived from a backend. Unused once `cached` is set.
    pub(super) buffer: Vec<u8>,
    pub(super) cached: Option<Arc<Cached>>,
    /// How many bytes of `buffer` or `cached` the client has accepted.
    pub(super) sent: usize,
    /// The trailers, or why the body is incomplete. `None` while more can arrive.
    pub(super) end: Option<Result<Vec<u8>, AttemptError>>,
    pub(super) charge: Charge,
}

impl Outbox {
    pub(super) fn new(client: &Client, cached: Option<Arc<Cached>>) -> RefCell<Self> {
        let end = if cached.is_some() { Some(Ok(Vec::new())) } else { None };
        RefCell::new(Self { buffer: Vec::new(), cached, sent: 0, end, charge: client.account.charge(0) })
    }

    pub(super) fn unsent(&self) -> &[u8] {
        self.cached.as_ref().map_or(&self.buffer[..], |cached| &cached.body).get(self.sent..).unwrap_or_default()
    }

    /// Updates how much of the memory budget this body uses. The size of a cached response is divided among the clients
    /// that read it, because they keep it in memory even after its eviction.
    pub(super) fn count_memory(&self) {
        let share = self.cached.as_ref().map_or(0, |cached| cached.body.len() / Arc::strong_count(cached));
        self.charge.set(self.buffer.capacity() + share);
    }

    /// Ready when the client has all bytes so far. Returns whether the body has ended.
    fn poll_send(&mut self, cx: &mut Context<'_>, client: &mut dyn Downstream) -> Poll<Result<bool, AttemptError>> {
        let gone = |_| AttemptError::ClientGone;
        let sent_before = self.sent;

        while let bytes @ [_, ..] = self.unsent() {
            if self.sent > sent_before {
                ready!(scheduler::poll_continue(cx));
            }

            let room = ready!(client.poll_room(cx)).map_err(gone)?.clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
            self.sent += ready!(client.poll_send(cx, bytes.get(..room).unwrap_or(bytes))).map_err(gone)?;
        }

        match &self.end {
            Some(Ok(trailers)) => client.poll_finish(cx, trailers).map_ok(|()| true).map_err(gone),
            Some(Err(error)) => client.poll_flush(cx).map(|_| Err(*error)),
            None => client.poll_flush(cx).map_ok(|()| false).map_err(gone),
        }
    }
}

/// The result of sending a response to a client, for the counters and the request log.
pub(super) struct Sent {
    pub(super) result: CacheResult,
    pub(super) end: Result<(), AttemptError>,
    status: u16,
    bytes: usize,
}

impl Sent {
    /// Counts and logs the response.
    pub(super) fn record(self, client: &Client, request: &mut Request, pool: &Pool) -> Outcome {
        super::count(client, request, pool, self.result);
        request.log(|entry| entry.set_response(self.status, self.bytes));
        self.end.map_or_else(Outcome::Interrupted, |()| Outcome::Complete)
    }
}

/// The data of a request that is needed to send its response. It is copied, because a fetch borrows the request
/// meanwhile.
pub(super) struct Recipient<'a> {
    pub(super) client: &'a Client,
    /// The maximum time for which a response is fresh: the value of the key `cache`.
    pub(super) limit: Duration,
    rules: AppRules,
    address: IpAddr,
    id: Box<[u8]>,
    is_head: bool,
}

impl<'a> Recipient<'a> {
    /// Copies what is needed to send the response to `request`. Returns `None` if caching is off for the request's
    /// path.
    pub(super) fn new(client: &'a Client, request: &Request) -> Option<Self> {
        let rules = request.rules.as_deref()?;
        let limit = rules.values().cache?;
        let rules = rules.clone().with_authority(request);

        Some(Self {
            client,
            limit,
            rules,
            address: request.client,
            id: request.id_bytes().into(),
            is_head: request.is_head,
        })
    }

    /// Applies the response rules to a cached response, and sends it. `headers` are those of the request.
    pub(super) async fn send_cached(
        &self,
        server: &mut dyn Downstream,
        headers: &[RequestHeader<'_>],
        cached: Arc<Cached>,
        result: CacheResult,
    ) -> Sent {
        let response = &cached.response;
        let elapsed = cached.stored_at.elapsed();
        let stored = response.head.fields();
        let rules = self.rules.clone().with_settings(cached.settings());
        let context =
            ResponseContext { client: self.client, rules: Some(&rules), status: response.head.status, fields: &stored };
        let added = rules::on_response(&context);
        let mut fields = added.replace_in(&stored);

        // Browsers and CDNs must not reuse a stale response without revalidating it.
        let stale_status;
        let mut status = "scrimp; hit";
        if result == CacheResult::Stale {
            fields.retain(|field| !challenge::controls_caches(field.name));
            fields.push(Field { name: "cache-control", value: b"no-cache" });
            let overdue = elapsed.saturating_sub(response.terms.fresh_for(self.limit));
            stale_status = format!("{status}; ttl=-{}", overdue.as_secs().max(1));
            status = &stale_status;
        }

        let mut digits = core::fmt::NumBuffer::new();
        let own =
            [("age", (response.terms.age + elapsed).as_secs().format_into(&mut digits)), ("cache-status", status)];
        fields.extend(
            own.into_iter()
                .filter(|(name, _)| !added.has(name))
                .map(|(name, value)| Field { name, value: value.as_bytes() }),
        );

        let mut head = response.head.with(&fields, Length::Known(cached.body.len() as u64));
        head.request_id = if added.has(REQUEST_ID) { None } else { Some(&self.id) };

        let outbox = Outbox::new(self.client, Some(Arc::clone(&cached)));
        Sent { result, ..self.send(server, headers, Some(cached.backend()), head, &outbox).await }
    }

    /// Sends a response through the body filters of `backend`, or 304 if the client has it already.
    pub(super) async fn send(
        &self,
        server: &mut dyn Downstream,
        headers: &[RequestHeader<'_>],
        backend: Option<&Backend>,
        mut head: ResponseHead<'_, '_>,
        outbox: &RefCell<Outbox>,
    ) -> Sent {
        let (mut limited, mut compressed);
        let mut client: &mut dyn Downstream = server;

        if let Some(backend) = backend.filter(|backend| backend.limits.has_bandwidth()) {
            limited = Box::new(Filtered::new(client, Bandwidth::new(self.client.throttles(self.address, backend))));
            client = &mut *limited;
        }
        if backend.is_some_and(|backend| backend.settings.compress) {
            let accepted = headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case(b"accept-encoding"));
            let coding = accepted_coding(accepted.map(|(_, value)| *value));
            compressed = Box::new(Filtered::new(client, Compression::new(coding, &self.client.account)));
            client = &mut *compressed;
        }

        if policy::is_not_modified(headers, &head) {
            head.status = 304;
            head.reason = b"Not Modified";
            head.length = Length::None;
        }

        let has_body = !self.is_head && !matches!(head.status, 204 | 304);
        client.begin_response(&head, if has_body { head.length } else { Length::None });

        let empty = Outbox::new(self.client, None);
        empty.borrow_mut().end = Some(Ok(Vec::new()));
        let (end, bytes) = self.send_body(client, if has_body { outbox } else { &empty }).await;
        Sent { result: CacheResult::Miss, end, status: head.status, bytes }
    }

    /// Sends the body in `outbox` as it arrives. Returns whether that succeeded, and how many bytes the client has
    /// accepted.
    async fn send_body(
        &self,
        client: &mut dyn Downstream,
        outbox: &RefCell<Outbox>,
    ) -> (Result<(), AttemptError>, usize) {
        let mut bytes = 0;
        let mut blocked_since = None;

        let end = poll_fn(|cx| {
            let mut outbox = outbox.borrow_mut();
            let before = outbox.sent;
            let polled = outbox.poll_send(cx, client);
            bytes += outbox.sent - before;
            if polled? == Poll::Ready(true) {
                return Poll::Ready(Ok(()));
            }

            outbox.count_memory();
            if outbox.sent > before && outbox.end.is_none() {
                // Wake this task again: the fetch from the backend runs in it too, and may be waiting for the buffer
                // space that was just freed.
                cx.waker().wake_by_ref();
            }

            if client.take_has_written() || outbox.sent > before || polled.is_ready() {
                blocked_since = None;
            }

            if polled.is_ready() {
                return client.poll_client_gone(cx).map(|()| Err(AttemptError::ClientGone));
            }

            let deadline = *blocked_since.get_or_insert_with(Instant::now) + self.client.config.timeouts.body_progress;
            client.poll_deadline(cx, deadline).map(|()| Err(AttemptError::ClientTimeout))
        });

        (end.await, bytes)
    }
}
