//! Sends one request over an HTTP/2 connection to a backend and relays the response, both at the same time.
//!
//! The stream to the backend is reset when the client cancels a gRPC call, or when the call's deadline has passed.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::client::ResponseFuture;
use h2::{Reason, RecvStream, SendStream};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, EXPECT};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, AttemptResult};
use crate::forward::downstream::Downstream;
use crate::forward::interim::Interims;
use crate::forward::progress::{Progress, Stage};
use crate::forward::request_body::RequestBody;
use crate::forward::retry;
use crate::forward::stream;
use crate::http::head::{Field, Length, ResponseHead};
use crate::http::names::may_trail;
use crate::http::request::Request;
use crate::http::write::put_field;
use crate::http2::frames::PIECE_BYTES;
use crate::http2::incoming_body::IncomingBody;
use crate::io::buffer::consume;
use crate::limit::memory::Charge;
use crate::limit::scheduler;
use crate::upstream::drain::Usage;
use crate::upstream::http2_pool::StreamPermit;

/// Maximum number of connections on which a request is tried before its backend counts as unreachable. Several may have
/// been closed while they were idle.
const CONNECTIONS_MAX: usize = 5;

/// Memory of an exchange and of its stream in `h2`, without heads and bodies.
const STATE_BYTES: usize = 3 * 1024;

/// Sends the request of `attempt` to its backend and relays the response.
pub(crate) async fn run<F: Downstream + ?Sized>(
    attempt: &mut Attempt<'_>,
    downstream: &mut F,
) -> Result<AttemptResult, AttemptError> {
    for _ in 0..CONNECTIONS_MAX {
        let worker = &attempt.client.worker;
        let account = &attempt.client.account;
        let lease = attempt.lease;
        let mut permit = worker
            .http2_connections
            .take(lease.backend(), account, attempt.request.is_retryable, Box::pin(attempt.connect_shared()))
            .await
            .ok_or(AttemptError::NotSent)?;
        if poll_fn(|cx| permit.sender.poll_ready(cx)).await.is_err() {
            permit.connection.retire();
            continue;
        }

        let scheme = if lease.backend().protocol.is_tls() { "https" } else { "http" };
        let (request, up) = Up::of(attempt.request, scheme).ok_or(AttemptError::NotSent)?;
        let is_grpc = request.headers().get(CONTENT_TYPE).is_some_and(|value| stream::is_grpc(value.as_bytes()));
        let Ok((response, send)) = permit.sender.send_request(request, up.is_done) else {
            permit.connection.retire();
            continue;
        };
        permit.connection.wire.with_meter(|meter| meter.count_sent(0));

        // Count the copies of the request against the proxy's memory limit: `h2` holds a copy of the head, and `up` a
        // copy of the buffered body. If more of the body follows, each of the two can also hold one chunk of it.
        let pieces = if up.is_done { 0 } else { 2 * PIECE_BYTES };
        let copies = attempt.client.account.charge(STATE_BYTES + attempt.request.bytes().len() + pieces);
        if !downstream.record_head_sent() {
            attempt.request.release();
        }

        let now = Instant::now();
        let mut exchange = Exchange {
            progress: Progress::new(attempt, now),
            attempt,
            downstream,
            permit,
            _copies: copies,
            up,
            send,
            down: Down::Head(response),
            interims: Interims::default(),
            response_bytes: 0,
            began: now,
            is_grpc,
            awaits_status: false,
            connection_ended: false,
        };

        match poll_fn(|cx| exchange.poll(cx)).await {
            Err(error) if exchange.can_retry_on_new_connection(error) => exchange.permit.connection.retire(),
            ended => return ended,
        }
    }

    Err(AttemptError::NotSent)
}

/// One request to a backend and its response, on a stream of an HTTP/2 connection.
struct Exchange<'x, 'a, F: ?Sized> {
    attempt: &'x mut Attempt<'a>,
    downstream: &'x mut F,
    permit: StreamPermit,
    _copies: Charge,
    up: Up,
    send: SendStream<Bytes>,
    down: Down,
    interims: Interims,
    /// Length in bytes of the response's head and trailers, uncompressed.
    response_bytes: usize,
    progress: Progress,
    began: Instant,
    is_grpc: bool,
    /// Whether a gRPC response has begun, and its `grpc-status` is still to come in the trailers.
    awaits_status: bool,
    /// Whether the whole connection, not only this stream, failed or closed before a response began.
    connection_ended: bool,
}

/// The state of sending a request's body to the backend.
struct Up {
    body: RequestBody,
    /// Bytes of the body that wait to be sent.
    ready: Bytes,
    /// Whether a part of a streamed body was consumed from the client. If so, the request cannot be retried.
    has_taken: bool,
    is_done: bool,
}

/// The state of relaying the backend's response to the client.
enum Down {
    Head(ResponseFuture),
    Body { body: IncomingBody, piece: Bytes, trailers: Vec<u8>, is_read: bool },
}

impl Up {
    /// Converts a request into a head for `h2`, and the state for sending its body. Returns `None` if HTTP/2 cannot
    /// express the head, or if the head was freed.
    fn of(from: &Request, scheme: &str) -> Option<(http::Request<()>, Self)> {
        let mut request = http::Request::new(());
        *request.method_mut() = Method::from_bytes(from.method()?).ok()?;
        let uri =
            Uri::builder().scheme(scheme).authority(from.authority()?).path_and_query(target(&from.backend_path()?)?);
        *request.uri_mut() = uri.build().ok()?;
        *request.version_mut() = http::Version::HTTP_2;

        let headers = request.headers_mut();
        let framing = from.framing();
        for (name, value) in from.headers() {
            // HTTP/2 forbids whitespace around a value (RFC 9113, 8.2.1).
            let value = HeaderValue::from_bytes(value.trim_ascii()).ok()?;
            headers.try_append(HeaderName::from_bytes(name).ok()?, value).ok()?;
        }

        if let Length::Known(length) = framing.length {
            headers.try_insert(CONTENT_LENGTH, length.into()).ok()?;
        }
        if framing.expects_continue {
            headers.try_insert(EXPECT, HeaderValue::from_static("100-continue")).ok()?;
        }

        let body = RequestBody::default();
        let ready = Bytes::copy_from_slice(from.body());
        Some((request, Self { body, ready, has_taken: false, is_done: !framing.length.has_body() }))
    }
}

impl<F: Downstream + ?Sized> Exchange<'_, '_, F> {
    /// Relays as much as possible. Returns an error only if no response has begun. Later errors are returned as
    /// `AttemptResult::Interrupted`.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<AttemptResult, AttemptError>> {
        let is_waiting = matches!(self.down, Down::Head(_));
        let mut polled = match self.attempt.check_backend(cx, is_waiting) {
            Some(error) => Poll::Ready(Err(error)),
            None => self.poll_both(cx),
        };

        if polled.is_pending() {
            polled = self.poll_deadline(cx).map(Err);
        }

        match polled {
            Poll::Ready(Ok(())) => {
                let bytes = self.attempt.request.bytes().len() + self.response_bytes;
                self.permit.connection.wire.with_meter(|meter| meter.count_response(bytes));
                Poll::Ready(Ok(AttemptResult::Complete))
            }
            Poll::Ready(Err(error)) if matches!(self.down, Down::Head(_)) => {
                // If nothing at all has arrived since the request was sent, the connection is probably dead. New
                // requests must not use it.
                let may_be_dead = matches!(error, AttemptError::BackendTimeout | AttemptError::BackendSuspected);
                if may_be_dead && self.permit.connection.wire.last_read() < self.began {
                    self.permit.connection.retire();
                }
                Poll::Ready(Err(error))
            }
            Poll::Ready(Err(error)) => {
                let _ = self.downstream.poll_flush(cx);
                Poll::Ready(Ok(AttemptResult::Interrupted(error)))
            }
            Poll::Pending if self.attempt.is_drain_near() => self.poll_drain(cx).map(Ok),
            Poll::Pending => Poll::Pending,
        }
    }

    /// Ready when the response must be cut off because its backend drains. If it is a gRPC call without a response yet,
    /// first sends a response head to the client, so that the gRPC status can follow in trailers.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<AttemptResult> {
        let is_waiting = matches!(self.down, Down::Head(_));
        let usage = match self.down {
            Down::Body { is_read: true, .. } => Usage::Request,
            _ => {
                let quiet_since = if self.up.is_done { None } else { Some(self.progress.since) };
                self.attempt.usage(self.is_grpc && is_waiting, quiet_since)
            }
        };

        let Some(drained) = self.attempt.poll_drain(cx, usage) else { return Poll::Pending };

        if is_waiting {
            let mut response = Response::new(());
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            let length = Length::UntilClose;
            with_head(&response, length, |head| self.attempt.begin_response(self.downstream, head, length));
            self.attempt.request.log(|entry| entry.begin_response(200, Instant::now()));
        }
        Poll::Ready(drained)
    }

    fn poll_both(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        if let Poll::Ready(Err(error)) = self.poll_up(cx) {
            return Poll::Ready(Err(error));
        }

        let polled = self.poll_down(cx);
        if polled.is_pending() && self.up.is_done && self.downstream.poll_client_gone(cx).is_ready() {
            return Poll::Ready(Err(AttemptError::ClientGone));
        }
        polled
    }

    /// Ready when the client or the backend has made no progress for too long.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<AttemptError> {
        let is_upload = self.attempt.request.is_upload();
        let stage = match self.down {
            Down::Head(_) => Stage::Head { is_stream: !is_upload },
            Down::Body { .. } => {
                Stage::Body { is_upload_open: is_upload && self.attempt.request.is_streamed && !self.up.is_done }
            }
        };
        self.progress.poll_deadline(cx, self.downstream, self.attempt, stage)
    }

    /// Sends the request. Ready when all of it was sent.
    fn poll_up(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        while !self.up.is_done {
            // Send the bytes that were read, as far as flow control allows.
            if !self.up.ready.is_empty() {
                let wanted = self.up.ready.len().min(PIECE_BYTES);
                let mut room = self.send.capacity();
                if room == 0 {
                    self.send.reserve_capacity(wanted);
                    room = match ready!(self.send.poll_capacity(cx)) {
                        Some(Ok(room)) => room,
                        // Stop sending without an error: the backend accepts no more of the body, but may have
                        // responded.
                        Some(Err(_)) | None => {
                            self.up.is_done = true;
                            break;
                        }
                    };
                }

                let piece = self.up.ready.split_to(room.min(wanted));
                self.permit.connection.wire.with_meter(|meter| meter.count_sent(piece.len()));
                self.up.is_done = self.send.send_data(piece, false).is_err();
                self.progress.has_moved = true;
                ready!(scheduler::poll_continue(cx));
                continue;
            }

            let request = &*self.attempt.request;
            let Poll::Ready(bytes) = self.up.body.poll_read(cx, request, self.downstream, PIECE_BYTES)? else {
                self.progress.set_waits_for_client(request.is_streamed && !self.downstream.awaits_continue());
                return Poll::Pending;
            };

            self.up.ready = Bytes::copy_from_slice(bytes.get(..PIECE_BYTES).unwrap_or(bytes));
            self.progress.set_waits_for_client(false);
            if self.up.ready.is_empty() {
                self.end_request();
            } else {
                self.up.has_taken = request.is_streamed;
                self.up.body.consume(self.up.ready.len(), request, self.downstream, &mut self.progress);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Sends the end of the request's stream, with trailers if the body is streamed and has any.
    fn end_request(&mut self) {
        self.permit.connection.wire.with_meter(|meter| meter.count_sent(0));

        // Ignore a failed send: the backend may still have responded.
        let _ = match self.downstream.trailers() {
            lines @ [_, ..] if self.attempt.request.is_streamed => self.send.send_trailers(read_lines(lines)),
            _ => self.send.send_data(Bytes::new(), true),
        };
        self.up.is_done = true;
    }

    /// Relays the response. Ready when all of it was sent.
    fn poll_down(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        self.progress.waits_for_backend = false;
        loop {
            match &mut self.down {
                Down::Head(_) => ready!(self.poll_head(cx))?,
                Down::Body { body, piece, trailers, is_read } => {
                    // Take the arrived frames out of `h2` even if the client is slow. `h2` closes the whole connection
                    // if too many pile up: see `incoming_body`.
                    body.fill(cx);

                    if !piece.is_empty() {
                        let bytes @ [_, ..] = self.attempt.sendable(piece) else { return Poll::Pending };
                        let count =
                            ready!(self.downstream.poll_send(cx, bytes)).map_err(|_| AttemptError::ClientGone)?;
                        self.attempt.record_sent(bytes, count);
                        consume(piece, count);
                        body.release_window(count);
                        self.progress.has_moved = true;

                        if scheduler::poll_continue(cx).is_pending() {
                            // Record the yield as waiting for the backend, so that the delay is not blamed on a slow
                            // client.
                            self.progress.waits_for_backend = true;
                            return Poll::Pending;
                        }
                        continue;
                    }

                    if *is_read {
                        return self.downstream.poll_finish(cx, trailers).map_err(|_| AttemptError::ClientGone);
                    }

                    // Wait until the client has room for more, unless only the end of the body is left.
                    if !body.is_data_done() {
                        ready!(self.downstream.poll_room(cx)).map_err(|_| AttemptError::ClientGone)?;
                    }

                    match body.poll_piece(cx) {
                        Poll::Ready(Ok(Some(bytes))) => {
                            *piece = bytes;
                            self.progress.has_moved = true;
                        }
                        Poll::Ready(Err(_)) => return Poll::Ready(Err(AttemptError::ConnectionLost)),
                        Poll::Ready(Ok(None)) => {
                            if let Some(fields) = body.take_trailers() {
                                if self.awaits_status {
                                    let is_error = has_grpc_server_error(&fields);
                                    self.attempt.record_outcome(200, is_error, self.progress.since);
                                }
                                self.response_bytes += field_bytes(&fields);
                                put_lines(&fields, trailers);
                            }
                            *is_read = true;
                        }
                        Poll::Pending => {
                            ready!(self.downstream.poll_flush(cx)).map_err(|_| AttemptError::ClientGone)?;
                            self.progress.waits_for_backend = true;
                            return Poll::Pending;
                        }
                    }
                }
            }
        }
    }

    /// Forwards interim responses, and then the final head. Ready when the response has begun.
    #[inline]
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        let Down::Head(response) = &mut self.down else { return Poll::Ready(Ok(())) };

        while let Poll::Ready(Some(Ok(interim))) = response.poll_informational(cx) {
            // A 101 is invalid here, because the proxy never requests an upgrade over HTTP/2.
            if interim.status() == StatusCode::SWITCHING_PROTOCOLS {
                return Poll::Ready(Err(AttemptError::InvalidResponse("it switches to another protocol")));
            }

            self.permit.connection.wire.with_meter(|meter| meter.count_interim(field_bytes(interim.headers())));
            with_head(&interim, Length::None, |head| {
                self.interims.forward(head, self.attempt, &mut self.progress, self.downstream)
            })?;
        }

        match Pin::new(response).poll(cx) {
            Poll::Ready(Ok(response)) => Poll::Ready(self.begin(response)),
            Poll::Ready(Err(error)) => Poll::Ready(Err(self.attempt_error(&error))),
            Poll::Pending => match self.downstream.poll_flush(cx) {
                Poll::Ready(Err(_)) => Poll::Ready(Err(AttemptError::ClientGone)),
                Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
            },
        }
    }

    /// Forwards the final head to the client, and prepares to relay the body. Fails if the response is invalid, or is
    /// dropped for a retry.
    fn begin(&mut self, response: Response<RecvStream>) -> Result<(), AttemptError> {
        let status = response.status().as_u16();
        if status < 200 {
            return Err(AttemptError::InvalidResponse("its status is below 200"));
        }
        self.attempt.check_fallback(status)?;

        self.response_bytes += field_bytes(response.headers());
        let (parts, body) = response.into_parts();
        let response = Response::from_parts(parts, ());

        let has_no_body = self.attempt.request.is_head || status == 204 || status == 304;
        let declared = response.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        // In a response to HEAD, `Content-Length` describes the body that a GET would have had. For other responses,
        // `h2` checks it against the body.
        let declared = declared.map_or(Length::UntilClose, Length::Known);
        let length = match declared {
            _ if has_no_body => Length::None,
            Length::UntilClose if body.is_end_stream() => Length::Known(0),
            declared => declared,
        };

        if self.up.is_done {
            self.attempt.request.release_upload();
            self.attempt.request.file = None;
        }

        let may_trail = !body.is_end_stream();
        with_head(&response, declared, |head| {
            self.attempt.begin_response(self.downstream, &ResponseHead { may_trail, ..*head }, length)
        });

        // If the response must not have a body, never read one: an HTTP/1 client would take it for the next response.
        // Dropping the stream resets it.
        let body = IncomingBody::new(body, &self.permit.connection.window, &self.attempt.client.account);
        self.down = Down::Body { body, piece: Bytes::new(), trailers: Vec::new(), is_read: has_no_body };
        self.progress.response_began(self.attempt, status);

        let is_error = status >= 500 || (self.is_grpc && has_grpc_server_error(response.headers()));
        self.awaits_status = self.is_grpc && may_trail && !is_error;
        if !self.awaits_status {
            self.attempt.record_outcome(status, is_error, self.progress.since);
        }
        Ok(())
    }

    /// Converts an error that `h2` has returned instead of a response, and records whether it affects the whole
    /// connection.
    fn attempt_error(&mut self, error: &h2::Error) -> AttemptError {
        // REFUSED_STREAM and a graceful GOAWAY both mean that the backend has not processed the request (RFC 9113,
        // 8.7).
        let is_refused = error.reason() == Some(Reason::REFUSED_STREAM) && error.is_reset();
        let is_after_go_away = error.is_go_away() && error.is_remote() && error.reason() == Some(Reason::NO_ERROR);
        self.connection_ended = !error.is_reset();

        if is_refused || is_after_go_away {
            return if self.up.has_taken {
                AttemptError::ConnectionLost
            } else if self.attempt.request.bytes().is_empty() {
                // The proxy has already freed its copy of the request's head, so it cannot retry. Only the client can.
                AttemptError::Refused
            } else {
                AttemptError::NotSent
            };
        }

        // After a protocol violation, the proxy itself has closed the connection. The I/O error then does not mean that
        // the backend has closed it.
        match error.get_io() {
            Some(error) if self.permit.connection.wire.violation().is_none() => AttemptError::of_connection(error),
            _ => AttemptError::ConnectionFailed,
        }
    }

    /// Whether the request can be sent to the same backend over another connection. It can if the backend has announced
    /// the shutdown of the current connection, or closed it just as the request was sent.
    fn can_retry_on_new_connection(&self, error: AttemptError) -> bool {
        match error {
            _ if !self.connection_ended => false,
            AttemptError::NotSent => true,
            _ => !self.permit.is_fresh() && retry::take_retry(error, self.attempt.lease, self.attempt.request),
        }
    }
}

/// Whether `fields` have a gRPC status that stands for a 5xx in `google.rpc.Code`: UNKNOWN, DEADLINE_EXCEEDED,
/// UNIMPLEMENTED, INTERNAL, UNAVAILABLE or DATA_LOSS.
fn has_grpc_server_error(fields: &HeaderMap) -> bool {
    let status = fields.get("grpc-status").map(HeaderValue::as_bytes);
    matches!(status, Some(b"2" | b"4" | b"12" | b"13" | b"14" | b"15"))
}

/// Converts a request target. Clients of HTTP/1.1 send some characters that `http` does not accept; they are escaped.
fn target(text: &str) -> Option<PathAndQuery> {
    const ESCAPES: [(char, &str); 4] = [('`', "%60"), ('"', "%22"), ('<', "%3C"), ('>', "%3E")];
    let escape = || ESCAPES.iter().fold(text.to_owned(), |text, (from, to)| text.replace(*from, to));
    text.parse().or_else(|_| escape().parse()).ok()
}

/// Returns the length of all names and values, uncompressed.
pub(crate) fn field_bytes(fields: &HeaderMap) -> usize {
    fields.iter().map(|(name, value)| name.as_str().len() + value.len()).sum()
}

/// Converts a response head of `h2` into the form that both HTTP versions share, and calls `use_head` with it.
fn with_head<T>(response: &Response<()>, length: Length, use_head: impl FnOnce(&ResponseHead<'_, '_>) -> T) -> T {
    let fields: Vec<Field<'_>> = response
        .headers()
        .iter()
        .map(|(name, value)| Field { name: name.as_str(), value: value.as_bytes().trim_ascii() })
        .collect();

    use_head(&ResponseHead {
        status: response.status().as_u16(),
        reason: response.status().canonical_reason().unwrap_or_default().as_bytes(),
        text: &[],
        fields: &fields,
        has_connection_options: true,
        length,
        may_trail: false,
        keeps_alive: true,
        upgrade: None,
        request_id: None,
        added: &[],
    })
}

/// Appends the trailers that may be forwarded to `lines`, as HTTP/1 header lines.
pub(crate) fn put_lines(fields: &HeaderMap, lines: &mut Vec<u8>) {
    for (name, value) in fields.iter().filter(|(name, _)| may_trail(name.as_str())) {
        put_field(lines, name.as_str().as_bytes(), value.as_bytes());
    }
}

/// Parses trailers from HTTP/1 header lines that were already validated. Skips invalid lines.
pub(crate) fn read_lines(lines: &[u8]) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    for line in lines.split(|byte| *byte == b'\n') {
        let Some(colon) = memchr::memchr(b':', line) else { continue };
        let (name, value) = line.split_at(colon);
        let value = value.get(1..).unwrap_or_default().trim_ascii();

        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) {
            trailers.append(name, value);
        }
    }
    trailers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_http1_target_can_be_converted() {
        for byte in (b'!'..=b'~').filter(|byte| *byte != b'#') {
            for text in [format!("/a{}b", char::from(byte)), format!("/?a{}b", char::from(byte))] {
                let converted = target(&text).unwrap();
                let escaped = text.replace(char::from(byte), &format!("%{byte:02X}"));
                assert!(converted.as_str() == text || converted.as_str() == escaped, "{text}: {converted}");
            }
        }

        assert_eq!(target("/\u{fc}?\u{fc}").unwrap(), "/\u{fc}?\u{fc}");
        assert_eq!(target("*").unwrap(), "*");
    }
}
