//! The progress of an exchange with a backend, and the timeout that applies to it. Both HTTP versions use this.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use scrimp_pools::backend::LATE;
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError};
use crate::forward::downstream::Downstream;
use crate::http::body_timeout::BodyTimeout;

/// How long a backend may take to respond to `Expect: 100-continue`. After that, the proxy sends `100 Continue` itself,
/// because many applications ignore the header. curl waits 1 s before it sends the body anyway.
const CONTINUE_WAIT: Duration = Duration::from_millis(400);

/// The stage of a request's exchange with a backend, which decides the timeout that applies.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Stage {
    /// No response has begun. If `is_stream`, as in a gRPC call, the client may stay silent as long as a streaming
    /// response may.
    Head { is_stream: bool },
    /// The response has begun. If `is_upload_open`, the client still has to send a body of known length.
    Body { is_upload_open: bool },
}

/// When an exchange last made progress, and for which side it waits.
pub(crate) struct Progress {
    /// Time of the last progress. The timeouts count from here.
    pub(crate) since: Instant,
    /// Whether the exchange has made progress since `since` was set. Setting a flag is cheaper than reading the clock
    /// at each read or write.
    pub(crate) has_moved: bool,
    /// Whether the client has accepted all of the response's body that the backend has sent.
    pub(crate) waits_for_backend: bool,
    /// Until the response begins: whether the proxy waits for the client to send more, not for the backend.
    waits_for_client: bool,
    /// Whether the client expects a streaming response. The backend may then take as long to send the response head as
    /// it may stay silent within a stream.
    expects_stream: bool,
    body_timeout: BodyTimeout,
    /// Whether the response was already reported to outlier detection as late.
    is_late: bool,
}

impl Progress {
    /// Starts tracking the progress of an attempt's exchange at `now`.
    pub(crate) fn new(attempt: &Attempt<'_>, now: Instant) -> Self {
        let body_timeout = BodyTimeout::new(attempt.request.is_upload(), attempt.client.config.timeouts.body_progress);
        let expects_stream = attempt.request.expects_stream();
        Self {
            since: now,
            has_moved: false,
            waits_for_backend: false,
            waits_for_client: false,
            expects_stream,
            body_timeout,
            is_late: false,
        }
    }

    /// Records whether the proxy waits for more of the request's body. A change counts as progress.
    pub(crate) fn set_waits_for_client(&mut self, waits_for_client: bool) {
        self.has_moved |= waits_for_client != self.waits_for_client;
        self.waits_for_client = waits_for_client;
    }

    /// Restarts the timeout because the backend was active. Does nothing while the proxy waits for the client, so that
    /// the backend's activity cannot extend a slow client's timeout.
    pub(crate) fn record_backend_activity(&mut self) {
        self.has_moved |= !self.waits_for_client;
    }

    /// Counts bytes of the request's body that the client has sent.
    pub(crate) fn add_request_bytes(&mut self, count: usize) {
        self.body_timeout.add_bytes(count);
    }

    /// Records that the response has begun: restarts the timeout, and updates the backend's statistics and the request
    /// log.
    #[inline]
    pub(crate) fn response_began(&mut self, attempt: &mut Attempt<'_>, status: u16) {
        let now = Instant::now();

        // The backend is not to blame for the time that a client takes to stream its body. So the response time of such
        // a request counts from the last progress.
        let began = match attempt.request.waits_since {
            Some(since) if !attempt.request.is_streamed => since,
            _ => self.since,
        };
        let waited = now - began;
        attempt.lease.backend().load.responses.record_time(waited);
        if waited >= scrimp_pools::backend::QUICK && status < 500 {
            attempt.list_slow(status);
        }

        attempt.lease.backend().load.record_response(status, now.into(), now - self.since);
        attempt.request.log(|entry| entry.begin_response(status, now));

        self.since = now;
        self.has_moved = false;
    }

    /// Ready when the client or the backend has made no progress for too long. The error tells which of them.
    #[inline]
    pub(crate) fn poll_deadline<F: Downstream + ?Sized>(
        &mut self,
        cx: &mut Context<'_>,
        downstream: &mut F,
        attempt: &Attempt<'_>,
        stage: Stage,
    ) -> Poll<AttemptError> {
        // Bytes written to the client count as progress and restart the timeout, because flushing the end of a response
        // may take a while. Interim (1xx) responses do not restart it.
        let has_written = downstream.take_has_written() && matches!(stage, Stage::Body { .. });
        if std::mem::take(&mut self.has_moved) || has_written {
            let now = Instant::now();
            self.body_timeout.begin_wait(now - self.since, self.waits_for_client);
            self.since = now;
        }

        if downstream.awaits_continue() && matches!(stage, Stage::Head { .. }) {
            ready!(downstream.poll_deadline(cx, self.since + CONTINUE_WAIT));
            downstream.send_continue();
            // Ignore a failure to flush `100 Continue`: the error occurs again when the request body is read.
            let _ = downstream.poll_flush(cx);

            // Have this task polled again, so that it notices that it now waits for the client's request body.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let timeouts = &attempt.client.config.timeouts;
        let (wait, error) = match stage {
            Stage::Head { .. } if !self.waits_for_client => {
                let app_timeout = attempt.request.rules.as_ref().and_then(|rules| rules.response().timeout);
                let wait = match self.expects_stream {
                    true => timeouts.response_pause.max(app_timeout.unwrap_or_default()),
                    false => app_timeout.unwrap_or(timeouts.response),
                };

                if !self.is_late && !self.expects_stream && wait > LATE {
                    ready!(downstream.poll_deadline(cx, self.since + LATE));
                    self.is_late = true;
                    attempt.report_late();
                    if attempt.follows_not_found() {
                        return Poll::Ready(AttemptError::PageNotFound);
                    }
                }
                (wait, AttemptError::BackendTimeout)
            }
            Stage::Head { is_stream: true } => (timeouts.response_pause, AttemptError::ClientTimeout),
            Stage::Head { is_stream: false } => (self.body_timeout.remaining(), AttemptError::ClientTimeout),
            // The backend may be streaming rare events, so use the timeout for silence within a response. TCP keepalive
            // detects a dead peer meanwhile.
            Stage::Body { is_upload_open: false } if self.waits_for_backend => {
                (timeouts.response_pause, AttemptError::BackendTimeout)
            }
            Stage::Body { .. } => (timeouts.body_progress, AttemptError::ClientTimeout),
        };

        downstream.poll_deadline(cx, self.since + wait).map(|()| error)
    }
}
