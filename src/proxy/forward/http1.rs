//! Sends one request over an HTTP/1.1 connection to a backend and relays the response, both at the same time.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use scrimp_tunnel::Framing;
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, AttemptResult};
use crate::forward::backlog::{Backlog, is_slow};
use crate::forward::downstream::Downstream;
use crate::forward::interim::Interims;
use crate::forward::progress::{Progress, Stage};
use crate::forward::request_body::{Chunks, RequestBody};
use crate::http::body::Body;
use crate::http::head::{Length, ResponseHead, Scan};
use crate::io::splice::Pipe;
use crate::limit::memory::Charge;
use crate::limit::scheduler;
use crate::limit::temporary_file::Purpose;
use crate::upstream::drain::Usage;
use crate::upstream::http1_pool::Upstream;

/// Maximum length of a response head.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of pieces of a request body that are sent before checking for a response again.
const PIECES_MAX: usize = 4;

/// Minimum remaining length of a response body for splicing it through a pipe instead of copying it.
const LONG_BYTES: u64 = 128 * 1024;

/// The interval at which the speed of a client is measured while the response waits for it. If the client is slow, the
/// rest of the response is buffered, which frees the backend.
const SLOW_AFTER: Duration = Duration::from_millis(200);

/// One request to a backend and its response.
pub(crate) struct Exchange<'x, 'a, F: ?Sized> {
    attempt: &'x mut Attempt<'a>,
    downstream: &'x mut F,
    /// The connection to the backend. `None` after it was returned to the pool, closed or upgraded.
    upstream: Option<Box<Upstream>>,
    /// How many bytes of `attempt.request` were sent: the head, and a body that is buffered in memory.
    sent: usize,
    up: Up,
    down: Down,
    scan: Scan,
    interims: Interims,
    /// Whether the ends of both messages are unambiguous, so that no byte of them can be taken for the next message.
    is_delimited: bool,
    /// Whether the application accepts another request on its connection.
    keeps_alive: bool,
    progress: Progress,
    /// Whether the last write of the request to the backend would have blocked.
    is_blocked: bool,
    /// The pipe through which a long body is spliced.
    pipe: Option<Pipe>,
    /// Whether splicing is ruled out, for example because no pipe is available or a socket uses TLS.
    has_no_pipe: bool,
    /// How many bytes of the response's body the client has accepted.
    accepted: u64,
    /// The start of the current measurement of the client's speed, while the response waits for the client.
    blocked: Option<SpeedSample>,
    /// The rest of the response, if the client is slow. If `upstream` is `None`, the backend has sent all of it.
    backlog: Option<Box<Backlog>>,
    /// The error that ended the backend's part of the response. The client first gets the bytes that had arrived.
    interrupted: Option<AttemptError>,
    /// Counts this exchange's buffers against the proxy's memory budget while it waits for I/O.
    buffers: Charge,
    body: RequestBody,
    /// Frames a streamed body of unknown length.
    chunks: Option<Box<Chunks>>,
}

/// The starting point for measuring how fast a client reads.
#[derive(Clone, Copy)]
struct SpeedSample {
    since: Instant,
    /// How many bytes of the body the client had accepted at `since`.
    accepted: u64,
}

/// Progress of the request, towards the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Up {
    Sending,
    Done,
    /// Writing to the backend has failed. It may still have sent a response.
    Broken,
}

/// Result of [`Exchange::poll_up`].
enum Sent {
    All,
    /// Some pieces of the body were sent, and more may follow.
    Pieces,
}

/// Progress of the response, towards the client.
enum Down {
    Head,
    Body(Body),
    Switched,
}

impl<'x, 'a, F: Downstream + ?Sized> Exchange<'x, 'a, F> {
    pub(crate) fn new(
        attempt: &'x mut Attempt<'a>,
        upstream: Box<Upstream>,
        downstream: &'x mut F,
        now: Instant,
    ) -> Self {
        Self {
            progress: Progress::new(attempt, now),
            buffers: attempt.client.account.charge(0),
            chunks: (attempt.request.framing().length == Length::Chunked).then(Box::default),
            attempt,
            downstream,
            upstream: Some(upstream),
            sent: 0,
            up: Up::Sending,
            down: Down::Head,
            scan: Scan::default(),
            interims: Interims::default(),
            is_delimited: false,
            keeps_alive: false,
            is_blocked: false,
            pipe: None,
            has_no_pipe: false,
            accepted: 0,
            blocked: None,
            backlog: None,
            interrupted: None,
            body: RequestBody::default(),
        }
    }

    /// Relays as much as possible. Returns an error only if no response has begun. Later errors are returned as
    /// `AttemptResult::Interrupted`.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<AttemptResult, AttemptError>> {
        let is_waiting = matches!(self.down, Down::Head);
        let mut polled = match self.attempt.check_backend(cx, is_waiting) {
            Some(error) if self.upstream.is_some() => Poll::Ready(Err(error)),
            _ => self.poll_both(cx),
        };

        if polled.is_pending()
            && let Poll::Ready(slow) = self.poll_slow(cx)
        {
            polled = match slow {
                Ok(()) => self.poll_both(cx),
                Err(error) => Poll::Ready(Err(error)),
            };
        }

        if polled.is_pending() {
            self.count_buffers();
            polled = self.poll_deadline(cx).map(Err);
        }

        if polled.is_pending() && self.attempt.is_drain_near() && self.upstream.is_some() {
            let is_read = matches!(&self.down, Down::Body(body) if body.is_read());
            let usage = if is_read { Usage::Request } else { self.attempt.usage(false, None) };
            if let Some(drained) = self.attempt.poll_drain(cx, usage) {
                return Poll::Ready(Ok(drained));
            }
        }

        match polled {
            Poll::Ready(Err(error)) if !matches!(self.down, Down::Head) => {
                // Before reporting the error, flush what has arrived, as far as that is possible without waiting.
                let _ = self.downstream.poll_flush(cx);
                Poll::Ready(Ok(AttemptResult::Interrupted(error)))
            }
            polled => polled,
        }
    }

    fn count_buffers(&self) {
        let upstream =
            self.upstream.as_ref().map_or(0, |upstream| upstream.input.memory() + upstream.stream.encryption_bytes());
        let request = self.body.memory() + self.chunks.as_ref().map_or(0, |chunks| chunks.memory());
        let backlog = self.backlog.as_ref().map_or(0, |backlog| backlog.memory());
        self.buffers.set(upstream + backlog + request);
    }

    /// Relays the request and the response, through the backlog if there is one, and watches for the client to
    /// disconnect.
    fn poll_both(&mut self, cx: &mut Context<'_>) -> Poll<Result<AttemptResult, AttemptError>> {
        if self.backlog.is_some() {
            match self.poll_backlog(cx) {
                Poll::Ready(Ok(())) if self.upstream.is_none() => return Poll::Ready(Ok(AttemptResult::Complete)),
                // The client has caught up with the backend.
                Poll::Ready(Ok(())) => self.backlog = None,
                // Report the backend's error if there was one, even if the client has disconnected since.
                Poll::Ready(Err(error)) => return Poll::Ready(Err(self.interrupted.unwrap_or(error))),
                Poll::Pending => {
                    let gone = self.interrupted.unwrap_or(AttemptError::ClientGone);
                    return self.downstream.poll_client_gone(cx).map(|()| Err(gone));
                }
            }
        }

        let Some(mut upstream) = self.upstream.take() else {
            return Poll::Ready(Err(AttemptError::ConnectionLost));
        };
        let mut polled = self.poll_directions(cx, &mut upstream);

        if polled.is_pending() {
            let gone = match self.up {
                Up::Done => self.downstream.poll_client_gone(cx),
                // Do not check for a client disconnect yet: a buffered request body is sent to the backend in full,
                // even if the client is gone.
                Up::Sending if !self.attempt.request.is_streamed => Poll::Pending,
                // The request body is still being read from the client, and that read detects a disconnect.
                Up::Sending if !self.is_blocked => Poll::Pending,
                Up::Sending | Up::Broken => self.downstream.poll_client_reset(cx),
            };
            polled = gone.map(|()| Err(AttemptError::ClientGone));
        }

        match polled {
            Poll::Pending => {
                self.upstream = Some(upstream);
                Poll::Pending
            }
            Poll::Ready(Err(_)) if upstream.stream.framing().is_some_and(Framing::is_undelivered) => {
                Poll::Ready(Err(AttemptError::NotDelivered))
            }
            Poll::Ready(Err(error)) => {
                if error == AttemptError::FileNotFound {
                    self.keep(upstream, Instant::now());
                }
                Poll::Ready(Err(error))
            }
            Poll::Ready(Ok(())) if matches!(self.down, Down::Switched) => {
                Poll::Ready(Ok(AttemptResult::Upgraded(upstream)))
            }
            Poll::Ready(Ok(())) => {
                self.keep(upstream, self.progress.since);
                Poll::Ready(Ok(AttemptResult::Complete))
            }
        }
    }

    /// Keeps the connection to the backend for another request, if possible.
    fn keep(&self, mut upstream: Box<Upstream>, now: Instant) {
        // Reuse only a clean connection. Leftover input would be read as the next response, and after a partly sent
        // request, the backend would read the next request as its remainder.
        let is_clean = self.is_delimited && self.up == Up::Done && upstream.input.is_empty();
        if is_clean && upstream.finish_request(self.keeps_alive) {
            self.attempt.keep_idle(upstream, now);
        }
    }

    /// Measures the speed of a client for which the response waits. Ready when the client turns out to be slow, and a
    /// backlog was created for the rest of the response.
    fn poll_slow(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        let Down::Body(body) = &self.down else { return Poll::Pending };
        if self.up != Up::Done || self.progress.waits_for_backend || self.backlog.is_some() {
            self.blocked = None;
            return Poll::Pending;
        }

        loop {
            let sample =
                *self.blocked.get_or_insert_with(|| SpeedSample { since: Instant::now(), accepted: self.accepted });
            ready!(self.downstream.poll_deadline(cx, sample.since + SLOW_AFTER));
            self.blocked = None;
            if !is_slow(self.accepted - sample.accepted, sample.since.elapsed()) {
                continue;
            }

            let file = self.attempt.client.temporary_file(self.attempt.request, Purpose::Response);
            if let Some(file) = file.ok().filter(|file| file.has_room(body.unread().unwrap_or(1))) {
                let held = self.pipe.take().map_or_else(|| Ok(Vec::new()), Pipe::into_bytes);
                let held = held.map_err(|_| AttemptError::FileUnreadable)?;

                // Do not splice the rest of the response, even after the client has caught up and the backlog is gone.
                self.has_no_pipe = true;
                self.backlog = Some(Box::new(Backlog::new(file, held)));
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Relays the rest of the response through a temporary file. Ready when the client has read everything that was
    /// received.
    fn poll_backlog(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        let (Some(backlog), Down::Body(body)) = (&mut self.backlog, &mut self.down) else {
            return Poll::Ready(Ok(()));
        };

        if let Some(upstream) = &mut self.upstream
            && let Poll::Ready(received) = backlog.poll_receive(cx, upstream, body)
            && let Some(upstream) = self.upstream.take()
        {
            self.attempt.free_backend();
            match received {
                Ok(()) => self.keep(upstream, Instant::now()),
                Err(error) => self.interrupted = Some(error),
            }
        }

        let (Some(backlog), Down::Body(body)) = (&mut self.backlog, &self.down) else {
            return Poll::Ready(Ok(()));
        };
        while let count @ 1.. = ready!(backlog.poll_send(cx, self.downstream))? {
            self.attempt.request.log(|entry| entry.add_bytes(count));
            self.progress.has_moved = true;
            ready!(scheduler::poll_continue(cx));
        }

        if let Some(error) = self.interrupted {
            return Poll::Ready(Err(error));
        }

        if self.upstream.is_none() {
            ready!(self.downstream.poll_finish(cx, body.trailers())).map_err(|_| AttemptError::ClientGone)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Relays both directions. The response goes first, so that an early response is seen before more of the request is
    /// sent. Nothing is read before the first byte is sent, since such input could not belong to this request.
    fn poll_directions(&mut self, cx: &mut Context<'_>, upstream: &mut Upstream) -> Poll<Result<(), AttemptError>> {
        loop {
            let was_sent = self.sent > 0;
            if was_sent && let Poll::Ready(done) = self.poll_down(cx, upstream) {
                return Poll::Ready(done);
            }

            match self.poll_up(cx, upstream)? {
                Poll::Ready(Sent::Pieces) => ready!(scheduler::poll_continue(cx)),
                Poll::Ready(Sent::All) if matches!(self.down, Down::Switched) => return self.poll_down(cx, upstream),
                Poll::Ready(Sent::All) | Poll::Pending if was_sent || self.sent == 0 => return Poll::Pending,
                Poll::Ready(Sent::All) | Poll::Pending => return self.poll_down(cx, upstream),
            }
        }
    }

    /// Ready when the client or the backend has made no progress for too long.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<AttemptError> {
        let stage = match self.down {
            Down::Head => Stage::Head { is_stream: false },
            Down::Body(_) | Down::Switched => {
                let request = &self.attempt.request;
                Stage::Body { is_upload_open: self.up == Up::Sending && request.is_streamed && request.is_upload() }
            }
        };
        self.progress.poll_deadline(cx, self.downstream, self.attempt, stage)
    }

    /// Sends the request. Ready when all of it was sent, or after [`PIECES_MAX`] pieces.
    fn poll_up(&mut self, cx: &mut Context<'_>, upstream: &mut Upstream) -> Poll<Result<Sent, AttemptError>> {
        // In a framed tunnel connection, the backend may still report that the application got nothing. Until then, the whole
        // request must remain available for another attempt.
        let may_be_undelivered = upstream.stream.framing().is_some_and(Framing::is_receipt_pending);

        let mut pieces = 0;
        self.is_blocked = false;
        while self.up == Up::Sending {
            if pieces == PIECES_MAX {
                return Poll::Ready(Ok(Sent::Pieces));
            }
            pieces += 1;

            // Take the next piece of the request to send. The head comes first, together with the body if that is in
            // memory. Any other body follows from its temporary file, or is streamed from the client.
            let request = &*self.attempt.request;
            let head = request.bytes().get(self.sent..).unwrap_or_default();
            let is_head = !head.is_empty();
            let piece = match &mut self.chunks {
                _ if is_head => Poll::Ready(Ok(head)),
                // A streamed body can be read only once, so it waits for the receipt. The read of the response wakes this task.
                _ if may_be_undelivered && request.is_streamed => {
                    self.is_blocked = true;
                    let _ = Pin::new(&mut upstream.stream).poll_flush(cx);
                    return Poll::Pending;
                }
                Some(chunks) => chunks.poll_read(cx, self.downstream, &mut self.progress),
                None => self.body.poll_read(cx, request, self.downstream, usize::MAX),
            };
            let Poll::Ready(bytes) = piece? else {
                self.progress.set_waits_for_client(request.is_streamed && !self.downstream.awaits_continue());
                let _ = Pin::new(&mut upstream.stream).poll_flush(cx);
                return Poll::Pending;
            };

            if bytes.is_empty() {
                self.up = Up::Done;
                self.progress.set_waits_for_client(false);
                if !request.is_retryable && !may_be_undelivered {
                    self.attempt.request.file = None;
                }
                break;
            }

            self.progress.set_waits_for_client(false);
            let Poll::Ready(written) = Pin::new(&mut upstream.stream).poll_write(cx, bytes) else {
                self.is_blocked = true;
                self.body.shrink();
                return Poll::Pending;
            };

            match written {
                Ok(count @ 1..) if is_head => self.record_head_written(count, may_be_undelivered),
                Ok(count @ 1..) => {
                    match &mut self.chunks {
                        Some(chunks) => chunks.consume(count),
                        None => self.body.consume(count, request, self.downstream, &mut self.progress),
                    }
                    self.progress.has_moved = true;
                }
                Ok(_) | Err(_) if self.sent == 0 => return Poll::Ready(Err(AttemptError::NotSent)),
                // Return the error now, because a socket reports it only once. The next read would look like a normal
                // close by the backend.
                Err(error) if AttemptError::of_connection(&error) == AttemptError::ConnectionFailed => {
                    return Poll::Ready(Err(AttemptError::ConnectionFailed));
                }
                Ok(_) | Err(_) => self.up = Up::Broken,
            }
        }

        if self.up == Up::Done && ready!(Pin::new(&mut upstream.stream).poll_flush(cx)).is_err() {
            self.up = Up::Broken;
        }
        Poll::Ready(Ok(Sent::All))
    }

    /// Records that `count` more bytes of the head, or of a body in memory, were written. After the last one, frees the
    /// parts of the request that no retry can use.
    ///
    /// A request that `may_be_undelivered` stays whole even if memory is scarce, because freeing it could lose it. Its
    /// bytes still count against the memory budget, so the client that holds the most is evicted.
    #[inline]
    fn record_head_written(&mut self, count: usize, may_be_undelivered: bool) {
        self.sent += count;
        let request = &mut *self.attempt.request;
        let length = request.bytes().len();
        // A large body takes several writes. Each counts as progress, which restarts the timeout.
        self.progress.has_moved |= count < length;

        if self.sent != length {
            return;
        }

        let has_memory = self.downstream.record_head_sent();
        if may_be_undelivered {
            return;
        }

        if !has_memory {
            request.release();
        } else if !request.is_retryable {
            request.release_upload();
        }
    }

    /// Relays the response. Ready when all of it was sent, or when the backend has switched protocols.
    fn poll_down(&mut self, cx: &mut Context<'_>, upstream: &mut Upstream) -> Poll<Result<(), AttemptError>> {
        self.progress.waits_for_backend = false;

        loop {
            ready!(self.poll_splice(cx, upstream))?;
            match &mut self.down {
                Down::Head => ready!(self.poll_head(cx, upstream))?,
                // The rest of the request's body must be sent before the new protocol begins.
                Down::Switched if self.up == Up::Sending => return Poll::Pending,
                Down::Switched if self.up == Up::Broken => return Poll::Ready(Err(AttemptError::ConnectionLost)),
                Down::Switched => return self.downstream.poll_finish(cx, &[]).map_err(|_| AttemptError::ClientGone),
                Down::Body(body) => {
                    // Send the bytes that have arrived.
                    let ready = body.ready(&mut upstream.input).map_err(AttemptError::InvalidResponse)?;

                    if ready > 0 {
                        let bytes = upstream.input.filled().get(..ready).unwrap_or_default();
                        let bytes = if body.is_read() { bytes } else { self.attempt.sendable(bytes) };
                        if bytes.is_empty() {
                            return Poll::Pending;
                        }

                        let Poll::Ready(count) = self.downstream.poll_send(cx, bytes) else {
                            upstream.input.shrink();
                            return Poll::Pending;
                        };
                        let count = count.map_err(|_| AttemptError::ClientGone)?;

                        self.attempt.record_sent(bytes, count);
                        self.accepted += count as u64;
                        body.consume(&mut upstream.input, count);
                        self.progress.has_moved = true;

                        if !body.is_done() && scheduler::poll_continue(cx).is_pending() {
                            // Record the yield as waiting for the backend, so that the delay is not blamed on a slow
                            // client.
                            self.progress.waits_for_backend = true;
                            return Poll::Pending;
                        }
                        continue;
                    }

                    if body.is_done() {
                        let finished = ready!(self.downstream.poll_finish(cx, body.trailers()));
                        return Poll::Ready(finished.map_err(|_| AttemptError::ClientGone));
                    }

                    // While the client cannot take more data, stop reading from the backend and release the read
                    // buffer.
                    let Poll::Ready(room) = self.downstream.poll_room(cx) else {
                        upstream.input.release();
                        return Poll::Pending;
                    };
                    let room = room.map_err(|_| AttemptError::ClientGone)?;

                    match upstream.input.poll_fill_some(cx, &mut upstream.stream, room) {
                        Poll::Pending => {
                            // Nothing more has arrived from the backend, so flush the buffered bytes to the client now.
                            ready!(self.downstream.poll_flush(cx)).map_err(|_| AttemptError::ClientGone)?;
                            self.progress.waits_for_backend = true;
                            return Poll::Pending;
                        }
                        Poll::Ready(Ok(1..)) => self.progress.has_moved = true,
                        Poll::Ready(Ok(0)) if body.finish() => {}
                        Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(Err(AttemptError::ConnectionLost)),
                    }
                }
            }
        }
    }

    /// Splices the rest of a long body: the kernel moves it from socket to socket. Ready when nothing is left, or when
    /// the rest has to be copied.
    fn poll_splice(&mut self, cx: &mut Context<'_>, upstream: &Upstream) -> Poll<Result<(), AttemptError>> {
        let Self { attempt, downstream, down: Down::Body(body), pipe, has_no_pipe, accepted, progress, .. } = self
        else {
            return Poll::Ready(Ok(()));
        };

        let is_long = |body: &Body| body.spliceable_bytes().is_some_and(|remaining| remaining >= LONG_BYTES);
        // Splice only when the input buffer is empty, because its bytes must be sent first.
        let can_splice = upstream.input.is_bulk() && upstream.input.is_empty() && !*has_no_pipe;
        if pipe.is_none() && !(can_splice && is_long(body)) {
            return Poll::Ready(Ok(()));
        }

        let socket = ready!(downstream.poll_socket(cx)).map_err(|_| AttemptError::ClientGone)?;
        let (Some(from), Some(to)) = (upstream.stream.plain(), socket) else {
            *has_no_pipe = true;
            return Poll::Ready(Ok(()));
        };

        let mut has_spliced = false;
        while let Some(remaining @ 1..) =
            body.spliceable_bytes().map(|unread| unread + pipe.as_ref().map_or(0, Pipe::held) as u64)
        {
            if pipe.is_none() {
                *pipe = Pipe::take();
            }
            let Some(current) = pipe.as_mut() else {
                *has_no_pipe = true;
                return Poll::Ready(Ok(()));
            };

            if current.held() > 0 {
                let count = ready!(current.poll_empty(cx, to)).map_err(|_| AttemptError::ClientGone)?;
                attempt.request.log(|entry| entry.add_bytes(count));
                *accepted += count as u64;
                progress.has_moved = true;
                continue;
            }

            if has_spliced && scheduler::poll_continue(cx).is_pending() {
                // This only yields to other connections. Record it as waiting for the backend, so that the delay is not
                // blamed on a slow client.
                progress.waits_for_backend = true;
                return Poll::Pending;
            }

            let filled = current.poll_fill(cx, from, usize::try_from(remaining).unwrap_or(usize::MAX));
            match filled {
                Poll::Ready(Ok(count @ 1..)) => {
                    body.skip(count);
                    has_spliced = true;
                    progress.has_moved = true;
                }
                // Release the pipe, so that other connections can use it while nothing arrives.
                Poll::Pending => {
                    *pipe = None;
                    progress.waits_for_backend = true;
                    return Poll::Pending;
                }
                // This may be EOF, TCP urgent data, or a socket that cannot be spliced. Fall back to normal reads,
                // which can tell these apart.
                Poll::Ready(Ok(0) | Err(_)) => {
                    *pipe = None;
                    *has_no_pipe = true;
                    return Poll::Ready(Ok(()));
                }
            }
        }

        *pipe = None;
        Poll::Ready(Ok(()))
    }

    /// Reads one response head from the backend, interim or final, and forwards it to the client.
    fn poll_head(&mut self, cx: &mut Context<'_>, upstream: &mut Upstream) -> Poll<Result<(), AttemptError>> {
        loop {
            if !self.interims.is_empty() {
                // Flush each interim response before reading the next, so that they cannot pile up for a client that
                // does not read.
                ready!(self.downstream.poll_flush(cx)).map_err(|_| AttemptError::ClientGone)?;
            }

            if let Some(end) =
                self.scan.find_response(upstream.input.filled()).map_err(AttemptError::InvalidResponse)?
            {
                let bytes = upstream.input.filled().get(..end).unwrap_or_default();
                let taken = std::mem::take(&mut self.scan).read_response(bytes, |head| {
                    upstream.is_private |= head.challenges_connection();
                    self.take_head(head).map(|down| (head.status, down))
                });
                upstream.input.consume(end);
                upstream.input.release();
                let (status, down) = taken.map_err(AttemptError::InvalidResponse)??;

                if let Some(down) = down {
                    if self.up == Up::Done {
                        self.attempt.request.release_upload();
                        self.attempt.request.file = None;
                    }
                    self.down = down;
                    self.progress.response_began(self.attempt, status);
                    self.attempt.record_outcome(status, status >= 500, self.progress.since);
                }
                return Poll::Ready(Ok(()));
            }

            if upstream.input.is_full() {
                if upstream.input.filled().len() >= HEAD_BYTES_MAX {
                    return Poll::Ready(Err(AttemptError::InvalidResponse("its header has more than 64 KiB")));
                }
                upstream.input.grow(HEAD_BYTES_MAX);
            }

            match upstream.input.poll_fill_some(cx, &mut upstream.stream, self.downstream.head_room()) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(1..)) => {}
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(AttemptError::ConnectionLost)),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(AttemptError::of_connection(&error))),
            }
        }
    }

    /// Forwards a response head to the client, unless the response is dropped for a retry. Returns the next state, or
    /// `None` after an interim response.
    fn take_head(&mut self, head: &ResponseHead<'_, '_>) -> Result<Option<Down>, AttemptError> {
        if head.status == 404 && self.attempt.retries_not_found() {
            self.is_delimited = head.length == Length::Known(0);
            self.keeps_alive = head.keeps_alive;
            return Err(AttemptError::FileNotFound);
        }

        self.attempt.check_fallback(head.status)?;

        let request = &*self.attempt.request;
        match head.status {
            101 if head.upgrade.is_some_and(|to| request.asked_for_protocols(to)) => {
                self.attempt.with_rules(head, |head| self.downstream.send_upgrade(head));
                Ok(Some(Down::Switched))
            }
            101 => Err(AttemptError::InvalidResponse("it switches to a protocol that the client did not ask for")),
            100..200 => {
                self.interims.forward(head, self.attempt, &mut self.progress, self.downstream)?;
                Ok(None)
            }
            status => {
                let has_no_body = request.is_head || status == 204 || status == 304;
                let length = if has_no_body { Length::None } else { head.length };
                let declares_body = status == 204 && !matches!(head.length, Length::Known(0) | Length::UntilClose);

                // Do not reuse the connection after an early response: the backend may never read the rest of the
                // request.
                let is_early = self.up != Up::Done;
                self.is_delimited = !(declares_body || is_early || request.framing().ends_connection);
                self.keeps_alive = head.keeps_alive && length != Length::UntilClose;

                let output = self.attempt.begin_response(self.downstream, head, length);
                Ok(Some(Down::Body(Body::of_response(length, output))))
            }
        }
    }
}
