//! Finds a backend that answers a request.
//!
//! Backends are tried one after another until one has answered. While nothing was sent, every request can go to another
//! backend: the connect may have failed, or an idle connection turned out to be closed. After bytes were sent, only a
//! request that may be sent twice is tried again: its method is idempotent, and the proxy has received the whole body. That
//! includes requests whose backend is suspected to be down before it has begun to answer, if another one is healthy. Second
//! sends that are not answered either are limited to a share of the application's requests (`AppLoad::may_resend`). If no
//! backend is left, the request is held until one can take it (see `hold`).
//!
//! The server side of each HTTP version converts a head to a [`Request`] and passes it to [`answer`], together with a
//! [`Downstream`] that supplies the rest of the body and receives the response.

pub(crate) mod attempt;
pub(crate) mod backlog;
pub(crate) mod bandwidth;
pub(crate) mod compress;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod queue;
pub(crate) mod upload;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use scrimp_model::app::Protocol;
use scrimp_model::backend::{BackendHealth, Lease};
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, AttemptResult, Client, Downstream, FailedAttempt, OtherRequests};
use crate::forward::bandwidth::Limited;
use crate::forward::compress::{Compressing, accepted_coding};
use crate::forward::http1::Exchange;
use crate::forward::queue::{Hold, HoldEnd};
use crate::http::page::Page;
use crate::http::request::Request;
use crate::log::requests::Entry;
use crate::upstream::http1_pool::Upstream;
use crate::upstream::retries::Attempts;

/// How a request ended, unless the client must get a page.
pub(super) enum Outcome {
    /// The client has the whole response.
    Complete,
    /// The response began, but is incomplete. The client must be able to notice that.
    Interrupted(AttemptError),
    /// The client was gone before a response began.
    ClientGone,
    /// Nothing was sent, because this client has too many requests in progress. It may send the request again.
    Refused,
    /// The backend has switched to another protocol on this connection. The client has the response to that.
    Upgraded(Box<(Upstream, Lease)>),
}

/// Maximum number of times that other scrimps may have forwarded a request. A cluster in front of another one causes
/// one; a loop soon causes many.
const PASSES_MAX: usize = 7;

/// A request for this path panics, so that a test can check the consequences.
#[cfg(test)]
pub(super) const PANIC_PATH: &str = "/a-defect";

/// Gets a response to `request` from a backend and sends it to `downstream`. `others` are the other requests on the
/// same connection, if it is one of HTTP/2.
///
/// # Errors
/// The page that the client must get instead. Nothing was sent to it yet.
pub(super) async fn answer<F: Downstream>(
    client: &Client,
    others: Option<OtherRequests<'_>>,
    downstream: &mut F,
    request: &mut Request,
) -> Result<Outcome, Page> {
    let panic_log = PanicLog { client, request };
    let request = &mut *panic_log.request;
    #[cfg(test)]
    assert!(request.path() != Some(PANIC_PATH), "a test wants this panic");
    let worker = &client.worker;
    if let Some(page) = client.own_page(request) {
        return Err(page);
    }
    if request.passes() > PASSES_MAX {
        client.log_page(request, Page::Loop, None);
        return Err(Page::Loop);
    }
    if !downstream.is_body_done() {
        // In a box, so that requests without a body need no memory for it.
        match Box::pin(upload::receive(client, request, downstream)).await {
            Ok(()) => {}
            Err(AttemptError::InvalidRequestBody(reason)) => return Err(Page::BadRequest(reason)),
            Err(AttemptError::ClientTimeout) => return Err(Page::RequestTimeout),
            Err(_) => return Ok(Outcome::ClientGone),
        }
    }
    let mut failed = None;
    let mut attempts = Attempts::default();
    let mut hold = None;
    let page = loop {
        let changes_seen = worker.changes.notifications();
        let picked = if attempts.allows_another() { client.pick(request, attempts.addresses()) } else { Ok(None) };
        let lease = match picked {
            Ok(Some(lease)) => lease,
            Ok(None) if !attempts.may_wait() || !failed.as_ref().is_none_or(FailedAttempt::may_pass) => {
                break Page::BadGateway;
            }
            // No backend is left.
            Ok(None) => {
                hold = hold.or_else(|| Hold::begin(client, request));
                let Some(hold) = &hold else {
                    break if attempts.is_empty() { Page::NoBackend } else { Page::BadGateway };
                };
                // In a box, since this is rare.
                match Box::pin(hold.wait(client, request, downstream)).await {
                    HoldEnd::TryAgain => attempts.begin_again(),
                    HoldEnd::TimedOut => break Page::NoBackend,
                    HoldEnd::ClientGone => return Ok(Outcome::ClientGone),
                }
                continue;
            }
            Err(page) if attempts.is_empty() => break page,
            // The route was removed in the meantime.
            Err(_) => break Page::BadGateway,
        };
        if !attempts.is_empty() {
            worker.shared.counters.retries.inc();
        }
        let is_changed = lease.backend().settings.compress || lease.backend().limits.has_bandwidth();
        let mut attempt = Attempt::new(client, others, request, &lease, attempts.addresses(), changes_seen);
        let result = match is_changed {
            // In a box, so that other requests need no memory for it.
            true => Box::pin(attempt.run_changed(downstream)).await,
            false => attempt.run(downstream).await,
        };
        if result.is_ok() && attempts.received() > 0 {
            lease.backend().load.app().resend_answered(attempts.received());
        }
        match result {
            Ok(AttemptResult::Complete) => {
                drop(attempt);
                request.log(Entry::complete);
                return Ok(Outcome::Complete);
            }
            Ok(AttemptResult::Interrupted(error)) => {
                drop(attempt);
                record_interrupted(client, request, &lease, error);
                return Ok(Outcome::Interrupted(error));
            }
            Ok(AttemptResult::Upgraded(upstream)) => {
                drop(attempt);
                return Ok(Outcome::Upgraded(Box::new((*upstream, lease))));
            }
            Err(AttemptError::ClientGone) => return Ok(Outcome::ClientGone),
            Err(AttemptError::Refused) => return Ok(Outcome::Refused),
            Err(error) => {
                let connect_error = attempt.connect_error.take();
                drop(attempt);
                failed = Some(FailedAttempt { backend: Arc::clone(lease.backend()), error, connect_error });
                let was_given = !matches!(error, AttemptError::NotSent);
                request.has_moved |= error == AttemptError::BackendSuspected;
                if let Err(page) = retry_or_fail(client, error, &lease, request) {
                    break page;
                }
                attempts.record_failure(
                    lease.backend().address,
                    was_given,
                    client.config.timeouts.connect,
                    Instant::now(),
                );
            }
        }
    };
    client.log_page(request, page, failed.as_ref());
    Err(page)
}

/// Logs a request whose task panics. The panic itself is logged with its place, but without the request.
struct PanicLog<'a> {
    client: &'a Client,
    request: &'a mut Request,
}

impl Drop for PanicLog<'_> {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(pool) = self.client.current_pool(self.request)
        {
            self.client.log_failure(self.request, &pool.app, "the proxy panicked: this is a defect of scrimp");
        }
    }
}

/// Handles a failed attempt. Returns the page for the client if no other backend may be tried.
fn retry_or_fail(client: &Client, error: AttemptError, lease: &Lease, request: &Request) -> Result<(), Page> {
    if matches!(
        error,
        AttemptError::ConnectionLost
            | AttemptError::InvalidResponse(_)
            | AttemptError::BackendSuspected
            | AttemptError::BackendTimeout
    ) {
        lease.record_failure(Instant::now().into());
    }
    match error {
        AttemptError::NotSent => Ok(()),
        AttemptError::ConnectionLost | AttemptError::BackendSuspected
            if request.is_repeatable && lease.backend().load.app().may_resend(Instant::now().into()) =>
        {
            Ok(())
        }
        AttemptError::ConnectionLost
        | AttemptError::BackendSuspected
        | AttemptError::InvalidResponse(_)
        | AttemptError::ClientGone
        | AttemptError::FileUnreadable
        | AttemptError::Refused => Err(Page::BadGateway),
        AttemptError::ClientTimeout => Err(Page::RequestTimeout),
        AttemptError::InvalidRequestBody(reason) => Err(Page::BadRequest(reason)),
        AttemptError::BackendTimeout => Err(Page::GatewayTimeout),
        AttemptError::BackendRemoved => {
            client.worker.shared.counters.killed.inc();
            Err(Page::BadGateway)
        }
    }
}

/// Counts and logs an incomplete response, unless that is the client's own fault.
fn record_interrupted(client: &Client, request: &mut Request, lease: &Lease, error: AttemptError) {
    let counters = &client.worker.shared.counters;
    match error {
        AttemptError::BackendRemoved => counters.killed.inc(),
        AttemptError::ClientGone | AttemptError::InvalidRequestBody(_) => return,
        _ => counters.broken.inc(),
    }
    if error == AttemptError::ClientTimeout {
        return;
    }
    request.log(Entry::set_broken);
    let failed = FailedAttempt { backend: Arc::clone(lease.backend()), error, connect_error: None };
    client.log_failure(request, &failed.backend.app, format_args!("the response is incomplete: {failed}"));
    if matches!(error, AttemptError::ConnectionLost | AttemptError::InvalidResponse(_)) {
        lease.record_failure(Instant::now().into());
    }
}

impl Attempt<'_> {
    /// Like [`Self::run`], for an application whose responses are compressed or whose bandwidth is limited.
    async fn run_changed<F: Downstream>(&mut self, downstream: &mut F) -> Result<AttemptResult, AttemptError> {
        let backend = Arc::clone(self.lease.backend());
        let coding = if backend.settings.compress { accepted_coding(self.request.bytes()) } else { None };
        let mut limited;
        let downstream: &mut dyn Downstream = if backend.limits.has_bandwidth() {
            limited = Limited::new(downstream, self.client.throttles(&backend));
            &mut limited
        } else {
            downstream
        };
        self.run(&mut Compressing::new(downstream, backend.settings.compress, coding)).await
    }

    /// Sends the request over an idle connection, or over a new one if there is none.
    async fn run<F: Downstream>(&mut self, downstream: &mut F) -> Result<AttemptResult, AttemptError> {
        // `check_backend` notices later changes only.
        if self.lease.backend().load.health() != BackendHealth::Healthy && self.has_better_backend() {
            return Err(AttemptError::NotSent);
        }
        if self.lease.backend().protocol == Protocol::H2c {
            if self.request.file.is_some() {
                // The application has changed its protocol while the client was sending.
                return Err(AttemptError::NotSent);
            }
            return Box::pin(http2::run(self, downstream)).await;
        }
        let upstreams = &self.client.worker.upstreams;
        let now = Instant::now();
        let (backend, server_name) = (self.lease.backend(), self.server_name());
        while let Some(upstream) = upstreams.take(backend, server_name.as_deref(), self.request.is_repeatable, now) {
            match self.send(upstream, downstream, now).await {
                // The connection was closed while it was idle, and nothing was sent.
                Err(AttemptError::NotSent) => {}
                // The connection was closed just as the request was sent. Try a new one if the request may be sent
                // twice.
                Err(AttemptError::ConnectionLost) if self.may_resend() => break,
                other => return other,
            }
        }
        let upstream = {
            let mut connecting = Box::pin(self.connect_alone());
            // Stop connecting if the client is gone.
            poll_fn(|cx| match connecting.as_mut().poll(cx) {
                Poll::Ready(connected) => Poll::Ready(connected),
                Poll::Pending if downstream.is_body_done() => {
                    downstream.poll_client_gone(cx).map(|()| Err(AttemptError::ClientGone))
                }
                Poll::Pending => downstream.poll_client_reset(cx).map(|()| Err(AttemptError::ClientGone)),
            })
            .await?
        };
        self.send(Box::new(upstream), downstream, Instant::now()).await
    }

    async fn send<F: Downstream>(
        &mut self,
        upstream: Box<Upstream>,
        downstream: &mut F,
        now: Instant,
    ) -> Result<AttemptResult, AttemptError> {
        let mut exchange = Exchange::new(self, upstream, downstream, now);
        poll_fn(|cx| exchange.poll(cx)).await
    }
}
