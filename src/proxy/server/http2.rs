//! Serves a client's HTTP/2 connection. Each request is a task of its own (`stream`).
//!
//! `validate` checks requests. `session` and `send_budget` hold the state that all streams of the connection share.
//! `footprint` counts the memory of `h2`. `linger` closes the connection.

pub(crate) mod footprint;
mod linger;
pub(crate) mod send_budget;
pub(crate) mod session;
pub(crate) mod stream;
pub(crate) mod validate;

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Reason, RecvStream};
use http::Request;
use tokio::time::{Instant, Sleep};

use crate::forward::client::Client;
use crate::forward::http2::field_bytes;
use crate::http2::frames::FRAME_BYTES_MAX;
use crate::http2::receive_window::STREAM_BYTES_MIN;
use crate::http2::wire::{RESET_STREAMS_MAX, SMALL_FRAMES_BUDGET, Wire};
use crate::io::alarm::Alarm;
use crate::io::notify::Notified;
use crate::io::stream::{Stream, reset_on_close};
use crate::limit::idle::IdleClient;
use crate::limit::scheduler;
use crate::server::http2::footprint::Turn;
use crate::server::http2::send_budget::Piece;
use crate::server::http2::session::{OpenRequest, Session, WINDOW_BYTES};
use crate::server::http2::stream::Exchange;
use crate::server::http2::validate::Refusal;
use crate::settings::Config;

/// Maximum number of concurrent streams on one connection.
const STREAMS_MAX: u32 = 100;

/// Maximum number of bytes that wait to be sent on one stream. A limit of 64 KiB made large bodies slower.
/// `send_budget` has a higher limit for all streams together, so one download leaves room for other responses.
const SEND_BUFFER_BYTES: usize = 128 * 1024;

/// Maximum number of streams that the client has reset before the proxy has accepted them. The limit is generous
/// because a browser cancels all requests of a page at once when its user navigates away. `FloodMeter` counts these
/// resets too.
const EARLY_RESETS_MAX: usize = 200;

/// How often the proxy checks whether an idle client's large receive window holds memory that other connections need.
const WINDOW_CHECK: Duration = Duration::from_secs(1);

/// Maximum number of streams that `h2` resets for protocol errors of the client before it closes the connection.
const LOCAL_RESETS_MAX: usize = 200;

/// How long the proxy tries to send `GOAWAY` when it aborts a connection.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a client's connection until it closes. `ahead` contains the bytes that were already read, beginning with the
/// preface.
pub(crate) async fn serve(client: Rc<Client>, stream: Stream, ahead: Bytes) {
    let wire = Wire::to_client(stream, ahead);
    let session = Rc::new(Session::new(client, wire.clone()));
    let timeouts = &session.client.config.timeouts;
    let header_timeout = timeouts.header;
    let progress_timeout = timeouts.body_progress;

    let handshake = builder(&session.client.config).handshake::<_, Piece>(wire.clone());
    let end = match tokio::time::timeout(header_timeout, handshake).await {
        Ok(Ok(connection)) => Box::pin(drive(connection, &session)).await,
        Ok(Err(_)) => ConnectionEnd::Aborted,
        Err(_) => return,
    };

    // Free the memory of the receive window before the lingering close, which can take a while.
    drop(session);
    match end {
        ConnectionEnd::Finished => Box::pin(linger::until_delivered(&wire, progress_timeout)).await,
        ConnectionEnd::Aborted => linger::briefly(&wire).await,
        ConnectionEnd::ClientGone => {}
        ConnectionEnd::TimedOut => wire.with_stream(|stream| reset_on_close(stream.tcp())),
    }
}

fn builder(config: &Config) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_BYTES_MIN)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .data_frame_budget(SMALL_FRAMES_BUDGET)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(u32::try_from(config.limits.header_bytes).unwrap_or(u32::MAX))
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .max_pending_accept_reset_streams(EARLY_RESETS_MAX)
        .max_local_error_reset_streams(Some(LOCAL_RESETS_MAX));
    builder
}

/// How a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionEnd {
    /// The connection was shut down gracefully. The client may still be reading responses.
    Finished,
    /// The connection was shut down because of an error, or because another client needs its slot.
    Aborted,
    /// The client has closed or reset the connection.
    ClientGone,
    /// The connection did not close in time after the proxy had sent `GOAWAY`.
    TimedOut,
}

/// Runs a connection: accepts requests, enforces timeouts, and notifies the client when the proxy is draining.
async fn drive(connection: Connection<Wire, Piece>, session: &Rc<Session>) -> ConnectionEnd {
    let mut driver = Driver {
        connection,
        session: Rc::clone(session),
        draining: Notified::new(&session.client.worker.drain_started),
        idle_client: IdleClient::new(&session.client.worker.idle_clients, session.client.peer.ip()),
        draining_since: None,
        has_accepted: false,
        since: Instant::now(),
        shut_down_at: None,
        is_aborted: false,
        alarm: Alarm::boxed(Instant::now() + session.client.config.timeouts.header),
    };

    poll_fn(|cx| {
        let polled = driver.poll(cx);
        driver.count_memory();
        polled
    })
    .await
}

struct Driver {
    connection: Connection<Wire, Piece>,
    session: Rc<Session>,
    draining: Notified,
    idle_client: IdleClient,
    /// When the drain was announced to the client with a graceful `GOAWAY`. `None` before that.
    draining_since: Option<Instant>,
    /// Whether the client has sent a request.
    has_accepted: bool,
    /// When the HTTP/2 handshake finished.
    since: Instant,
    /// When the proxy sent the final `GOAWAY` to close the connection.
    shut_down_at: Option<Instant>,
    /// Whether the proxy closes the connection without waiting for a slow client.
    is_aborted: bool,
    alarm: Alarm<Box<Sleep>>,
}

impl Driver {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionEnd> {
        self.draining.register(cx);
        self.session.wire.begin_turn();

        let announce = |size| self.connection.set_initial_window_size(size).is_ok();
        if let Some(size) = self.session.window.announce(0, announce) {
            self.connection.set_target_window_size(size);
        }

        loop {
            if let Poll::Ready(end) = self.session.wire.clone().poll_batch(cx, |cx| self.poll_connection(cx)) {
                return Poll::Ready(end.unwrap_or(ConnectionEnd::ClientGone));
            }

            // Each of the following checks may shut the connection down. It then restarts the loop, because `h2` sends
            // the `GOAWAY` only when it is polled again.
            if self.must_announce_drain() {
                self.draining_since = Some(Instant::now());
                self.connection.graceful_shutdown();
                continue;
            }
            if let Some(reason) = self.session.wire.violation()
                && self.shut_down_at.is_none()
            {
                self.abort(reason);
                continue;
            }
            if self.is_evicted(cx) {
                self.abort(Reason::NO_ERROR);
                continue;
            }
            if self.must_free_memory() {
                self.shut_down(Reason::NO_ERROR);
                continue;
            }

            // Sleep until the deadline, or until the next check of an idle window if that comes first.
            let deadline = self.deadline();
            let check_at = Instant::now() + WINDOW_CHECK;
            let has_check = self.holds_idle_memory() && check_at < deadline;
            ready!(self.alarm.poll(cx, if has_check { check_at } else { deadline }));
            if has_check {
                continue;
            }

            // The connection's deadline has passed. Shut it down, or give up if it is already shutting down.
            if self.shut_down_at.is_some() {
                return Poll::Ready(ConnectionEnd::TimedOut);
            }
            match self.session.open.get() {
                0 if self.session.is_idle() && self.has_accepted => self.shut_down(Reason::NO_ERROR),
                0 => self.abort(Reason::NO_ERROR),
                _ => self.abort(Reason::ENHANCE_YOUR_CALM),
            }
        }
    }

    fn count_memory(&self) {
        let Session { wire, footprint, open, .. } = &*self.session;
        footprint.update(&Turn {
            frames: wire.frames(),
            header_blocks: wire.take_header_blocks(),
            open: open.get(),
            pinned_bytes: wire.pinned_bytes(),
            is_paused: wire.is_paused(),
            is_in_block: wire.header_block_since().is_some(),
            is_blocked: wire.blocked_since().is_some(),
        });
    }

    /// Whether memory is reserved for uploads although the client has no request in progress.
    fn holds_idle_memory(&self) -> bool {
        let session = &self.session;
        self.shut_down_at.is_none() && session.window.is_large() && session.is_idle()
    }

    /// Whether to close an idle connection because memory is short and its large receive window reserves some. A
    /// connection's window cannot be taken back, whereas an idle client can simply reconnect.
    fn must_free_memory(&self) -> bool {
        self.holds_idle_memory()
            && self.session.idle_since.get().elapsed() >= WINDOW_CHECK
            && self.session.client.account.is_short()
    }

    /// Whether to announce the drain to the client now. A client that has connected during the drain first gets to send
    /// one request, because it would otherwise reconnect again and again.
    fn must_announce_drain(&self) -> bool {
        let began = self.session.client.worker.draining_since.get();
        self.draining_since.is_none() && began.is_some_and(|began| self.has_accepted || self.since < began)
    }

    /// Whether the connection was evicted to make room for another client. Also records whether it is idle, since only
    /// idle connections can be evicted this way.
    fn is_evicted(&mut self, cx: &Context<'_>) -> bool {
        if self.shut_down_at.is_some() || !self.session.is_idle() {
            self.idle_client.set_busy();
            return false;
        }

        let must_close = self.idle_client.must_close();
        if !must_close {
            self.idle_client.set_idle(cx, self.session.idle_since.get());
        }
        must_close
    }

    fn shut_down(&mut self, reason: Reason) {
        self.shut_down_at = Some(Instant::now());
        self.connection.abrupt_shutdown(reason);
    }

    fn abort(&mut self, reason: Reason) {
        self.is_aborted = true;
        self.shut_down(reason);
    }

    /// Lets `h2` read and write, and accepts requests. Ready when the connection has closed.
    fn poll_connection(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionEnd> {
        let is_aborted = self.is_aborted;
        let end = |result: Result<(), h2::Error>| match result {
            Err(error) if error.is_io() => ConnectionEnd::ClientGone,
            Ok(()) if !is_aborted => ConnectionEnd::Finished,
            Ok(()) | Err(_) => ConnectionEnd::Aborted,
        };

        if self.shut_down_at.is_some() {
            return self.connection.poll_closed(cx).map(end);
        }

        loop {
            let has_room = self.session.poll_room(cx).is_ready();
            self.session.wire.set_paused(!has_room);
            if !has_room {
                // Keep the connection's I/O going without accepting. Requests that have already arrived wait in `h2`.
                return self.connection.poll_closed(cx).map(end);
            }

            match ready!(self.connection.poll_accept(cx)) {
                Some(Ok((request, respond))) => {
                    self.has_accepted = true;
                    accept(&self.session, request, respond);
                }
                Some(Err(error)) => return Poll::Ready(end(Err(error))),
                None => return Poll::Ready(end(Ok(()))),
            }
        }
    }

    /// Returns when to shut the connection down, or, after the final `GOAWAY` was sent, when to reset it.
    fn deadline(&self) -> Instant {
        let timeouts = &self.session.client.config.timeouts;
        if let Some(shut_down_at) = self.shut_down_at {
            return shut_down_at + if self.is_aborted { ABORT_TIMEOUT } else { timeouts.body_progress };
        }

        let written = self.session.budget.last_progress().max(self.session.wire.blocked_since()).unwrap_or(self.since);
        let idle_since = self.session.idle_since.get().max(written);
        let mut deadline = match self.session.open.get() {
            // Response data is waiting to be written, so time out if the client stops reading.
            _ if self.session.is_sending() => written + timeouts.body_progress,
            0 => idle_since + timeouts.idle,
            // Requests are in progress and have their own timeouts. The connection needs none, so just compute its
            // deadline again later.
            _ => Instant::now() + timeouts.idle,
        };

        let worker = &self.session.client.worker;
        if let Some(end) = worker.drain_deadline(idle_since)
            && self.session.is_idle()
            && (self.has_accepted || !worker.is_late_client(self.since))
        {
            deadline = deadline.min(end);
        }

        // The client's first SETTINGS frame and each header block must arrive within the header timeout.
        if !self.session.wire.has_settings() {
            deadline = deadline.min(self.since + timeouts.header);
        }
        if let Some(since) = self.session.wire.header_block_since() {
            deadline = deadline.min(since + timeouts.header);
        }
        deadline
    }
}

/// Starts the task for a request.
fn accept(session: &Rc<Session>, request: Request<RecvStream>, respond: SendResponse<Piece>) {
    session.footprint.request_accepted();
    let (parts, body) = request.into_parts();
    let host_bytes = parts.uri.authority().map_or(0, |host| host.as_str().len());
    let target_bytes = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let bytes = field_bytes(&parts.headers) + host_bytes + target_bytes;

    match Exchange::new(OpenRequest::new(session, bytes), &parts, body, respond) {
        Ok((exchange, phases)) => {
            session.wire.with_meter(|meter| meter.count_accepted(bytes));
            stream::spawn(stream::run(exchange, phases, scheduler::payer()));
        }
        Err(Refusal::Malformed) => session.wire.count_cancelled(),
        // Flood detection treats a request that gets the proxy's error page as completed normally, like one that a
        // backend rejects.
        Err(Refusal::Page(_)) => session.wire.with_meter(|meter| meter.count_response(bytes)),
    }
}
