//! Serves one HTTP/2 stream of a client: one request and its response.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::header::{CONTENT_LENGTH, DATE};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, request};
use tokio::time::{Instant, Sleep};

use crate::forward::attempt::{AttemptError, OtherRequests};
use crate::forward::downstream::{Downstream, Server};
use crate::forward::http2::{put_lines, read_lines};
use crate::forward::{self, LaterPhases, Outcome};
use crate::http::chunked::Output;
use crate::http::date::put_date;
use crate::http::head::{Field, Length, ResponseHead};
use crate::http::own_response::OwnResponse;
use crate::http::request::Request;
use crate::http::write::put_response_fields;
use crate::http2::frames::PIECE_BYTES;
use crate::http2::incoming_body::{FIELD_BYTES, IncomingBody};
use crate::io::alarm::Alarm;
use crate::io::buffer::consume;
use crate::io::discard::{UPLOAD_PAUSE_MAX, discard};
use crate::limit::fair_queue::Payer;
use crate::limit::scheduler::Turns;
use crate::server::http2::footprint::TASK_BYTES;
use crate::server::http2::send_budget::{BlockedBytes, Piece};
use crate::server::http2::session::{OpenRequest, Session};
use crate::server::http2::validate;
use crate::server::http2::validate::Refusal;

/// Maximum length of trailers, as for HTTP/1.1.
const TRAILER_BYTES_MAX: usize = 8 * 1024;

/// Spawns the task of a stream, with its future in a box.
///
/// A task's allocation lives until its last waker is dropped, and `h2` keeps one until the client has received the
/// response. The box, with the future's memory charges, is freed as soon as the future completes.
pub(super) fn spawn(future: impl Future<Output = ()> + 'static) {
    drop(tokio::task::spawn_local(Box::pin(future)));
}

/// Handles a validated HTTP/2 request, and finishes its stream. `phases` does the asynchronous work, from receiving the
/// body to logging, in the CPU time of `payer`.
pub(crate) async fn run(mut exchange: Exchange, phases: Box<impl LaterPhases<Exchange>>, payer: Payer) {
    let session = Rc::clone(&exchange.open.session);
    // Do nothing if the client has already cancelled the request.
    if poll_fn(|cx| Poll::Ready(exchange.poll_reset(cx).is_ready())).await {
        return;
    }

    let others = Some(OtherRequests { count: exchange.open.others, connect_permit: &session.connect_permit });
    let body = if exchange.is_body_read { None } else { Some(Rc::clone(&exchange.body)) };
    let outcome = {
        let mut forwarding = pin!(phases(&mut exchange, others));
        let mut turns = Turns::new(payer);
        poll_fn(|cx| {
            if session.client.account.is_evicted() {
                return Poll::Ready(Outcome::ClientGone);
            }
            ready!(session.client.worker.poll_memory(cx, None));

            // Keep receiving the body in every phase, even while connecting to a backend or waiting for a turn: see
            // `incoming_body`.
            if let Some(body) = &body {
                body.borrow_mut().fill(cx);
            }
            turns.poll(cx, |cx| forwarding.as_mut().poll(cx))
        })
        .await
    };

    match outcome {
        Outcome::Complete => {}
        Outcome::OwnResponse(own) => send_own_response(&session, &mut exchange.respond, *own),
        Outcome::Interrupted(AttemptError::InvalidRequestBody(_)) => return exchange.reset(Reason::PROTOCOL_ERROR),
        Outcome::Interrupted(AttemptError::ClientGone) | Outcome::ClientGone => return,
        Outcome::Refused => return exchange.reset(Reason::REFUSED_STREAM),
        // `Upgraded` cannot occur here, because HTTP/2 requests never ask for a protocol upgrade.
        Outcome::Interrupted(_) | Outcome::Upgraded(_) => exchange.reset(Reason::INTERNAL_ERROR),
    }

    let bytes = exchange.open.header_bytes;
    session.wire.with_meter(|meter| meter.count_response(bytes));
    exchange.discard_body().await;
}

/// The request and the response of one stream.
pub(crate) struct Exchange {
    open: OpenRequest,
    body: Rc<RefCell<IncomingBody>>,
    is_body_read: bool,
    /// Whether the request declares no body, but the client has not ended the stream yet.
    may_have_body: bool,
    /// How many bytes of the request's body have not arrived yet, if its length is known.
    unread: Option<u64>,
    /// The last piece of a request body with known length. It is held back until the stream ends, so that a backend
    /// never gets a complete request if the client sends more than it has declared.
    held_back: Bytes,
    /// The piece of the request body that is being forwarded to the backend.
    piece: Bytes,
    /// The trailers of the request, serialized as HTTP/1 header lines.
    trailers: Box<[u8]>,
    /// Flow-control window, in bytes, to return to the client once `piece` has been forwarded.
    unreleased: usize,
    awaits_continue: bool,
    respond: SendResponse<Piece>,
    /// The stream on which the response body is sent. `None` until the response has begun.
    send: Option<SendStream<Piece>>,
    held: BlockedBytes,
    /// How much of a response body with known length was not sent yet.
    unsent: Option<u64>,
    /// Whether trailers may follow the body although its length is known.
    may_trail: bool,
    /// Whether the last frame of the response was sent.
    is_ended: bool,
    alarm: Option<Alarm<Box<Sleep>>>,
}

impl Exchange {
    /// Validates an HTTP/2 request. Returns its exchange, and an async closure that handles the rest of the request. An
    /// invalid request gets an error page or a stream reset, and the reason is returned.
    pub(crate) fn new(
        open: OpenRequest,
        parts: &request::Parts,
        body: RecvStream,
        respond: SendResponse<Piece>,
    ) -> Result<(Self, Box<impl LaterPhases<Self> + use<>>), Refusal> {
        let session = &open.session;
        let is_whole = body.is_end_stream();
        let cookies = validate::join_cookies(&parts.headers);
        let fields = validate::fields(&parts.headers, cookies.as_ref());

        let head = match validate::request(parts, &fields, is_whole, &session.client.config.limits) {
            Ok(head) => head,
            Err(refusal) => {
                refuse(session, refusal, parts, body, respond);
                return Err(refusal);
            }
        };

        // Box the closure that handles the rest of the request. As an argument of the stream's `async fn`, it would
        // otherwise be stored twice in the task's future.
        let phases = Box::new(forward::run_phases(&session.client, head));
        let exchange = Self {
            is_body_read: is_whole,
            may_have_body: !is_whole && !head.length.has_body(),
            unread: if let Length::Known(length) = head.length { Some(length) } else { None },
            held_back: Bytes::new(),
            piece: Bytes::new(),
            trailers: Box::default(),
            unreleased: 0,
            awaits_continue: head.expects_continue,
            body: Rc::new(RefCell::new(IncomingBody::new(body, &session.window, &session.client.account))),
            respond,
            send: None,
            held: BlockedBytes::new(&open.session.budget),
            unsent: None,
            may_trail: false,
            is_ended: false,
            alarm: None,
            open,
        };
        Ok((exchange, phases))
    }

    /// Ready when `piece` contains a piece of the body, or when the body has ended.
    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        while self.piece.is_empty() && !self.is_body_read {
            let mut body = self.body.borrow_mut();
            match ready!(body.poll_piece(cx)).map_err(|_| AttemptError::ClientGone)? {
                Some(bytes) => {
                    self.awaits_continue = false;
                    self.unreleased = bytes.len();
                    self.unread = self.unread.map(|unread| unread.saturating_sub(bytes.len() as u64));

                    let is_last = self.unread == Some(0) && !body.is_end();
                    if is_last {
                        self.held_back = bytes;
                    } else {
                        self.piece = bytes;
                    }
                }
                None => {
                    let trailers = body.take_trailers();
                    self.is_body_read = true;
                    if let Some(trailers) = trailers {
                        self.trailers = trailer_lines(&trailers).map_err(AttemptError::InvalidRequestBody)?;
                    }

                    self.piece = std::mem::take(&mut self.held_back);
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Receives and discards the rest of the request's body, after the response has finished.
    async fn discard_body(&mut self) {
        if !self.is_body_read {
            self.open.head_freed();
            self.piece = Bytes::new();
            self.body.borrow_mut().release_window(self.unreleased);
            Box::pin(discard_body(&self.body)).await;
        }
    }

    fn reset(&mut self, reason: Reason) {
        match &mut self.send {
            Some(send) => send.send_reset(reason),
            None => self.respond.send_reset(reason),
        }
    }

    /// Ready when the client has cancelled the request or closed the connection.
    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_ended {
            return Poll::Pending;
        }

        match &mut self.send {
            Some(send) => send.poll_reset(cx).map(drop),
            None => self.respond.poll_reset(cx).map(drop),
        }
    }
}

impl Server for Exchange {
    const IS_MULTIPLEXED: bool = true;

    async fn begin_body(&mut self, request: &mut Request) -> Result<(), AttemptError> {
        if !self.may_have_body {
            return Ok(());
        }

        // The head declared no body, but the stream is still open. Wait for the next frame to find out whether a body
        // follows.
        let deadline = Instant::now() + self.open.session.client.config.timeouts.header;
        let reading = poll_fn(|cx| self.poll_piece(cx));
        match tokio::time::timeout_at(deadline, reading).await {
            Ok(Ok(())) => {
                if !self.is_body_read {
                    request.declare_chunks();
                }
                Ok(())
            }
            Ok(Err(_)) => Err(AttemptError::ClientGone),
            Err(_) => {
                self.reset(Reason::CANCEL);
                Err(AttemptError::ClientGone)
            }
        }
    }
}

impl Downstream for Exchange {
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<&[u8], AttemptError>> {
        ready!(self.poll_piece(cx))?;
        Poll::Ready(Ok(&self.piece))
    }

    fn consume_body(&mut self, count: usize) {
        consume(&mut self.piece, count);
        if self.piece.is_empty() {
            self.body.borrow_mut().release_window(std::mem::take(&mut self.unreleased));
        }
    }

    fn is_body_done(&self) -> bool {
        self.is_body_read && self.piece.is_empty()
    }

    fn trailers(&self) -> &[u8] {
        &self.trailers
    }

    fn awaits_continue(&self) -> bool {
        self.awaits_continue
    }

    fn record_head_sent(&mut self) -> bool {
        self.open.record_head_sent()
    }

    fn poll_client_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_reset(cx)
    }

    fn poll_client_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_reset(cx)
    }

    fn send_interim(&mut self, head: &ResponseHead<'_, '_>) {
        self.awaits_continue &= head.status != 100;
        if let Ok(status) = StatusCode::from_u16(head.status) {
            let mut response = Response::new(());
            *response.status_mut() = status;
            put_fields(head, response.headers_mut());
            self.open.session.footprint.head_queued(head_memory(head));
            let _ = self.respond.send_informational(response);
        }
    }

    fn begin_response(&mut self, head: &ResponseHead<'_, '_>, length: Length) -> Output {
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::from_u16(head.status).unwrap_or(StatusCode::BAD_GATEWAY);
        if !put_fields(head, response.headers_mut()) {
            put_our_date(response.headers_mut());
        }
        if let Length::Known(declared) = head.length
            && head.status != 204
        {
            response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(declared));
        }

        self.open.session.client.count_response(head.status);
        self.open.session.wire.with_meter(|meter| meter.count_sent(0));
        self.open.session.footprint.head_queued(head_memory(head));

        self.may_trail = head.may_trail;
        self.is_ended = length == Length::None || (length == Length::Known(0) && !self.may_trail);
        self.unsent = if let Length::Known(length) = length { Some(length) } else { None };

        // Ignore a failure to send the response head. `self.send` is then `None`, so sending the body fails and reports
        // the error.
        self.send = self.respond.send_response(response, self.is_ended).ok();
        Output::Plain
    }

    fn send_upgrade(&mut self, _head: &ResponseHead<'_, '_>) {}

    fn head_room(&self) -> usize {
        self.open.session.budget.head_room()
    }

    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let budget = &self.open.session.budget;
        ready!(budget.poll_room(cx));
        match &mut self.send {
            // Reserve only one byte of the connection's window, so that a stream with a slow backend does not starve
            // the others.
            Some(send) if !self.is_ended => poll_capacity(send, 1, cx).map_ok(|_| budget.room()),
            _ => Poll::Ready(Ok(budget.room())),
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let send = self.send.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;

        // Record `bytes` as blocked before waiting for flow-control capacity, because they stay in memory until the
        // stream can send them.
        self.held.set(bytes.len());
        let wanted = bytes.len().min(PIECE_BYTES);
        let count = ready!(poll_capacity(send, wanted, cx))?.min(wanted);
        self.held.set(bytes.len() - count);

        let piece = Piece::new(bytes.get(..count).unwrap_or_default().to_vec(), &self.open.session.budget);
        if let Some(unsent) = &mut self.unsent {
            *unsent = unsent.saturating_sub(count as u64);
            self.is_ended = *unsent == 0 && !self.may_trail;
        }
        send.send_data(piece, self.is_ended).map_err(|_| io::ErrorKind::BrokenPipe)?;

        self.open.session.wire.with_meter(|meter| {
            meter.count_sent(count);
            if count == wanted {
                meter.allow_window_update();
            }
        });
        Poll::Ready(Ok(count))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // `h2` writes on its own. Only check whether the client still wants the response.
        match self.poll_reset(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            Poll::Pending => Poll::Ready(Ok(())),
        }
    }

    fn poll_finish(&mut self, _cx: &mut Context<'_>, trailers: &[u8]) -> Poll<io::Result<()>> {
        if std::mem::replace(&mut self.is_ended, true) {
            return Poll::Ready(Ok(()));
        }

        let send = self.send.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        let trailers = read_lines(trailers);
        let sent = if trailers.is_empty() {
            send.send_data(Piece::new(Vec::new(), &self.open.session.budget), true)
        } else {
            send.send_trailers(trailers)
        };
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;

        self.open.session.wire.with_meter(|meter| meter.count_sent(0));
        Poll::Ready(Ok(()))
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        self.alarm.get_or_insert_with(|| Alarm::boxed(deadline)).poll(cx, deadline)
    }
}

/// Rejects an invalid request: resets its stream, or sends an error page and discards the request's body.
fn refuse(
    session: &Session,
    refusal: Refusal,
    parts: &request::Parts,
    body: RecvStream,
    mut respond: SendResponse<Piece>,
) {
    session.client.count_request();

    match refusal {
        Refusal::Malformed => respond.send_reset(Refusal::REASON),
        Refusal::Page(page) => {
            let own = forward::refuse(&session.client, page, parts.method == http::Method::HEAD);
            send_own_response(session, &mut respond, *own);

            let body = RefCell::new(IncomingBody::new(body, &session.window, &session.client.account));
            let task = session.client.account.charge(2 * TASK_BYTES);
            spawn(async move {
                discard_body(&body).await;
                drop(task);
            });
        }
    }
}

/// Receives and discards a request body until it ends. If it exceeds the limits of [`discard`], this returns early, and
/// dropping the body then resets the stream.
async fn discard_body(body: &RefCell<IncomingBody>) {
    discard(UPLOAD_PAUSE_MAX, |cx| {
        let mut body = body.borrow_mut();
        let count = ready!(body.poll_piece(cx)).ok().flatten().map_or(0, |piece| piece.len());
        body.release_window(count);
        Poll::Ready(count)
    })
    .await;
}

/// Ready when at least one byte can be sent. Returns the stream's send capacity in bytes, which may be more or less
/// than `wanted`.
fn poll_capacity(send: &mut SendStream<Piece>, wanted: usize, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
    send.reserve_capacity(wanted);
    match send.capacity() {
        0 => match ready!(send.poll_capacity(cx)) {
            Some(Ok(room)) => Poll::Ready(Ok(room)),
            Some(Err(_)) | None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        },
        room => Poll::Ready(Ok(room)),
    }
}

/// Sends one of the proxy's own responses.
fn send_own_response(session: &Session, respond: &mut SendResponse<Piece>, own: OwnResponse) {
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::from_u16(own.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);

    let fields = response.headers_mut();
    for header in own.headers.as_slice() {
        append_field(fields, &header.as_field());
    }
    if let Some(length) = own.length() {
        fields.append(CONTENT_LENGTH, HeaderValue::from(length));
    }
    put_our_date(fields);

    session.footprint.head_queued(own.memory() - own.body.capacity() + fields.len() * FIELD_BYTES);
    // Ignore send errors: they mean that the client is gone.
    if let Ok(mut send) = respond.send_response(response, own.omits_body)
        && !own.omits_body
    {
        let _ = send.send_data(Piece::new(own.body, &session.budget), true);
    }
}

/// Returns the memory of a backend's head after it was copied for `h2`, in bytes.
fn head_memory(head: &ResponseHead<'_, '_>) -> usize {
    head.fields.iter().map(|field| FIELD_BYTES + field.value.len()).sum()
}

fn put_our_date(fields: &mut HeaderMap) {
    let mut line = Vec::new();
    put_date(&mut line);
    if let Some(date) = line.strip_prefix(b"date: ").and_then(|line| line.strip_suffix(b"\r\n"))
        && let Ok(date) = HeaderValue::from_bytes(date)
    {
        fields.insert(DATE, date);
    }
}

/// Copies the forwardable headers of a backend's response into `fields`. Returns whether the response has a `Date`
/// header.
fn put_fields(head: &ResponseHead<'_, '_>, fields: &mut HeaderMap) -> bool {
    put_response_fields(head, |field| append_field(fields, field))
}

fn append_field(fields: &mut HeaderMap, field: &Field<'_>) {
    if let Ok(name) = HeaderName::from_bytes(field.name.as_bytes())
        && let Ok(value) = HeaderValue::from_bytes(field.value)
    {
        // Ignore the error for a full map: it has room for more names than a head of 64 KiB can contain.
        let _ = fields.try_append(name, value);
    }
}

/// Validates a request's trailers, and returns those that may be forwarded as HTTP/1 header lines.
fn trailer_lines(trailers: &HeaderMap) -> Result<Box<[u8]>, &'static str> {
    if !trailers.values().all(validate::is_value) {
        return Err("a trailer has white space around it");
    }

    let mut lines = Vec::new();
    put_lines(trailers, &mut lines);
    if lines.len() > TRAILER_BYTES_MAX { Err("trailers are too long") } else { Ok(lines.into()) }
}
