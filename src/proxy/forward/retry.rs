//! Phase 6 of a request: tries one backend after another until one responds.
//!
//! As long as nothing was sent, every request can go to another backend: the connect may have failed, or an idle
//! connection turned out to be closed. After bytes were sent, [`take_retry`] decides. Failed retries count against the
//! application's retry budget (`AppLoad::take_retry`). If no backend is left, the request is queued until one can take
//! it (see `queue`).

use std::net::SocketAddr;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use scrimp_pools::backend::{Backend, IncidentKind, LATE, Lease};
use scrimp_pools::pool::Pool;
use scrimp_report::failed_requests::{ABANDONED, FailedRequest};
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, AttemptResult, FailedAttempt, OtherRequests};
use crate::forward::cached::Fetch;
use crate::forward::client::Client;
use crate::forward::downstream::Downstream;
use crate::forward::queue::{self, Hold, HoldEnd};
use crate::forward::route::{self, Route};
use crate::forward::{Outcome, Upgrade, cached, challenge, fallback, incidents, sticky, stream};
use crate::http::page::Page;
use crate::http::request::Request;
use crate::log::requests::Entry;
use crate::rules;
use crate::rules::max_body::BodyLimit;
use crate::upstream::http1_pool::Upstream;
use crate::upstream::retries::Attempts;
use crate::worker::is_full;

/// The state of a request between its attempts.
#[derive(Default)]
struct Retries {
    attempts: Attempts,
    /// The last attempt that failed.
    failed: Option<FailedAttempt>,
    /// While a deploy runs the old and the new program side by side: the program on which to retry the request after it
    /// has failed on the other.
    fallback: Option<Arc<Backend>>,
    /// The last failure of a backend for this request. If a later attempt succeeds, the failure is reported with a note
    /// that a retry has saved the request.
    unlisted: Option<Box<FailedRequest>>,
    hold: Option<Hold>,
    /// Whether a backend's 404 response was discarded in order to try another backend. If no other backend responds,
    /// the client gets the proxy's own 404.
    lacks_file: bool,
}

/// Gets a response to `request` from a backend and sends it to `downstream`. The first attempt uses `first_route` if
/// there is one. Every later attempt routes the request again, since the backends may have changed.
///
/// # Errors
/// Returns the error page for the client if no backend has responded. Nothing was sent to the client yet.
pub(super) async fn until_response<F: Downstream>(
    client: &Client,
    others: Option<OtherRequests<'_>>,
    downstream: &mut F,
    request: &mut Request,
    mut first_route: Option<Route>,
) -> Result<Outcome, Page> {
    let mut retries = Retries::default();

    loop {
        // Route the request, apply the application's rules, and choose a backend.
        let mut chosen = None;
        if retries.attempts.allows_another() || retries.fallback.is_some() {
            let route = first_route.take().map_or_else(|| route::find_again(client, request), Ok);
            if let Ok(Route { pool, changes_seen }) = &route
                && rules::are_needed(request, pool)
            {
                if let Break(response) = Box::pin(rules::on_route(client, others, request, pool)).await {
                    return Ok(Outcome::OwnResponse(response));
                }

                // Route again if the pools have changed while the rules waited for a password check or a login server.
                if *changes_seen != client.worker.changes.notifications() {
                    continue;
                }
            }

            chosen = retries.choose_backend(client, request, route)?;
        }

        // If no backend can take the request now, queue it.
        let Some((lease, route)) = chosen else {
            // The future is boxed, so that requests that are not queued need no memory for it.
            match Box::pin(retries.wait_for_backend(client, request, downstream)).await? {
                Continue(()) => continue,
                Break(outcome) => return Ok(outcome),
            }
        };

        // Adapt the request to the chosen backend.
        let mut has_filters = lease.backend().settings.compress || lease.backend().limits.has_bandwidth();
        if request.rules.is_some() {
            cached::remove_ignored(request);
            if let Break(response) = rules::on_backend(request, lease.backend()) {
                return Ok(Outcome::OwnResponse(response));
            }
            has_filters |= request.is_streamed && BodyLimit::of(request).is_some();
            if cached::fetch_of(request).is_some() {
                // The cache needs the full, unfiltered response. It evaluates conditional headers and applies the body
                // filters itself, for each client.
                request.remove_headers(&["if-none-match", "if-modified-since"]);
                request.drop_client_values();
                has_filters = false;
            }
        }

        let timeout = retries.attempts.connect_timeout(&client.worker, &client.config, &route.pool, lease.backend());
        let mut attempt = retries.begin_attempt(client, others, request, &lease, route, timeout);
        let result = match has_filters {
            // Box the future, so that requests without body filters (such as compression) need no memory for it.
            true => Box::pin(attempt.run_with_filters(downstream)).await,
            false => attempt.run(downstream).await,
        };
        retries.end_attempt(&mut attempt, &result);

        match result {
            Ok(AttemptResult::Complete) => return Ok(Outcome::Complete),
            Ok(AttemptResult::Interrupted(error)) => {
                record_interrupted(client, attempt.request, &lease, attempt.status.get(), error);
                return Ok(Outcome::Interrupted(error));
            }
            Ok(AttemptResult::Upgraded(upstream)) => {
                drop(attempt);
                return Ok(upgraded(request, lease, *upstream));
            }
            Ok(AttemptResult::Drained(message)) => {
                drop(attempt);
                lease.end();

                return Ok(Box::pin(stream::finish(client, downstream, &message)).await);
            }
            Err(AttemptError::ClientGone) => {
                let was_late = attempt.began.is_some_and(|began| began.elapsed() >= LATE);
                record_client_gone(client, attempt.request, was_late.then_some(&lease));
                return Ok(Outcome::ClientGone);
            }
            Err(AttemptError::Refused) => return Ok(Outcome::Refused),
            Err(error) => {
                let connect_error = attempt.connect_error.take();
                let fallback = attempt.fallback.take();
                drop(attempt);

                let failed = FailedAttempt { backend: Arc::clone(lease.backend()), error, connect_error };
                retries.fallback = fallback::begin(request, &lease, &failed, fallback);
                retries.handle_failure(client, request, &lease, failed)?;
            }
        }
    }
}

impl Retries {
    /// Chooses the backend for the next attempt. Returns `None` if none can take the request now, and an error page if
    /// the request must fail.
    #[inline]
    fn choose_backend(
        &self,
        client: &Client,
        request: &mut Request,
        route: Result<Route, Page>,
    ) -> Result<Option<(Lease, Route)>, Page> {
        let chosen = route.and_then(|route| match &self.fallback {
            Some(other) if other.app == route.pool.app => Ok(Some((Lease::new(Arc::clone(other)), route))),
            Some(_) => Err(Page::BadGateway),
            None => pick(client, request, route, self.attempts.addresses()),
        });

        chosen.map_err(|page| {
            let has_lost_route = !self.attempts.is_empty() && page != Page::Maintenance;
            self.give_up(client, request, if has_lost_route { Page::BadGateway } else { page })
        })
    }

    /// Queues a request for which no backend is left. Continues when a backend may be able to take it. Otherwise
    /// returns the request's outcome, or an error page.
    async fn wait_for_backend<F: Downstream>(
        &mut self,
        client: &Client,
        request: &mut Request,
        downstream: &mut F,
    ) -> Result<ControlFlow<Outcome>, Page> {
        if self.lacks_file && !self.may_find_file_later(client, request) {
            return Err(Page::FileNotFound);
        }
        let is_transient = || self.failed.as_ref().is_none_or(FailedAttempt::is_transient);
        if !self.attempts.may_wait() || !is_transient() {
            return Err(self.give_up(client, request, Page::BadGateway));
        }

        // An earlier attempt to fill the cache has removed the cookies, but the queue ranks by the `challenge` cookie.
        request.restore_head();

        if cached::fetch_of(request).is_none_or(Fetch::may_queue) {
            self.hold = self.hold.take().or_else(|| Hold::begin(client, request, self.attempts.deadline()));
        }
        let Some(hold) = &mut self.hold else {
            queue::record_if_full(client, request);
            let page = if self.attempts.failures() == 0 { Page::NoBackend } else { Page::BadGateway };
            return Err(self.give_up(client, request, page));
        };

        let end = hold.wait(client, request, downstream, self.lacks_file).await;
        if !matches!(end, HoldEnd::TryAgain) {
            queue::record_if_full(client, request);
        }

        match end {
            HoldEnd::TryAgain => {
                // The search for a file continues where it was, because the backends that it has asked lack the file.
                if !self.lacks_file {
                    self.attempts.begin_again();
                }
                Ok(Continue(()))
            }
            HoldEnd::Challenged => Ok(Break(Outcome::OwnResponse(challenge::waiting_page(request)))),
            HoldEnd::TimedOut => Err(self.give_up(client, request, Page::NoBackend)),
            HoldEnd::ClientGone => {
                record_client_gone(client, request, None);
                Ok(Break(Outcome::ClientGone))
            }
        }
    }

    /// Whether the search for a static file has skipped a backend only because that is at its connection limit.
    fn may_find_file_later(&self, client: &Client, request: &Request) -> bool {
        let has_full_backend = |pool: Arc<Pool>| pool.limited_app(self.attempts.addresses()).is_some();
        request.seeks_file
            && self.attempts.allows_another()
            && route::current_pool(client, request).is_some_and(has_full_backend)
    }

    #[inline]
    fn begin_attempt<'a>(
        &'a self,
        client: &'a Client,
        others: Option<OtherRequests<'a>>,
        request: &'a mut Request,
        lease: &'a Lease,
        route: Route,
        timeout: Duration,
    ) -> Attempt<'a> {
        if !self.attempts.is_empty() {
            client.worker.shared.counters.retries.inc();
        }

        let mut attempt = Attempt::new(client, others, request, lease, self.attempts.addresses(), route, timeout);
        attempt.replaces = self.fallback.as_ref().and(self.failed.as_ref());
        attempt
    }

    /// Records the result of an attempt in the A/B test of a suspected backend, if the request is part of one. After a
    /// successful retry, also refunds the retry budget and reports the request as saved by a retry.
    #[inline]
    fn end_attempt(&self, attempt: &mut Attempt<'_>, result: &Result<AttemptResult, AttemptError>) {
        if attempt.request.split.is_some() {
            attempt.finish_split(result);
        }

        // The rest of this function applies only if an earlier attempt failed and this one got a response.
        let (Some(_), Ok(end)) = (&self.failed, result) else { return };

        // Refund a retry that got a response to the retry budget. A 404 for a static file is retried on other backends,
        // and is not refunded if it gets a 404 again: requests for a file that no backend has must use up the budget.
        let retries = self.attempts.received() + usize::from(self.lacks_file);
        if retries > 0 && !attempt.lacks_file {
            attempt.lease.backend().load.app().refund_retries(retries);
        }

        if let Some(earlier) = self.unlisted.as_deref()
            && !matches!(end, AttemptResult::Interrupted(_))
        {
            attempt.list_saved(earlier.clone());
        }
    }

    /// Records a failed attempt, and prepares the next one.
    ///
    /// # Errors
    /// Returns the error page for the client if no other backend may be tried.
    fn handle_failure(
        &mut self,
        client: &Client,
        request: &mut Request,
        lease: &Lease,
        failed: FailedAttempt,
    ) -> Result<(), Page> {
        let error = failed.error;
        self.unlisted = failed.entry(request).or_else(|| self.unlisted.take());
        self.failed = Some(failed);

        self.lacks_file |= matches!(error, AttemptError::FileNotFound | AttemptError::PageNotFound);
        request.has_failed_over |= error == AttemptError::BackendSuspected;

        if self.fallback.is_none() {
            retry_or_fail(client, error, lease, request).map_err(|page| self.give_up(client, request, page))?;
        }

        let address = lease.backend().address;
        if error == AttemptError::FileNotFound {
            self.attempts.record_missing_file(address);
            return Ok(());
        }

        // Only a limited number of backends may receive the same request. An attempt is exempt from that limit if it
        // was never sent, or if it is retried on the other program (old or new) of a running deploy.
        let was_received = self.fallback.is_none() && error != AttemptError::NotSent;
        self.attempts.record_failure(address, was_received, client.config.timeouts.connect, Instant::now());
        Ok(())
    }

    /// Logs that the request fails with `page`, and returns `page`.
    #[cold]
    fn give_up(&self, client: &Client, request: &Request, page: Page) -> Page {
        client.log_page(request, page, self.failed.as_ref());
        page
    }
}

/// Hands a connection that has switched protocols over to the relay.
fn upgraded(request: &Request, lease: Lease, backend: Upstream) -> Outcome {
    lease.begin_stream();
    Outcome::Upgraded(Box::new(Upgrade {
        backend,
        lease,
        is_websocket: request.asked_for_protocols(b"websocket"),
        client: request.client,
        path: request.path().and_then(|target| target.split('?').next().map(Box::from)),
        log_entry: None,
    }))
}

/// Picks a backend that is not in `tried`. Returns `None` if no such backend can take the request, and an error page if
/// the application is at its connection limit or in maintenance.
fn pick(
    client: &Client,
    request: &mut Request,
    route: Route,
    tried: &[SocketAddr],
) -> Result<Option<(Lease, Route)>, Page> {
    if tried.is_empty() && is_full(&route.pool, client.config.limits.app_connections) {
        return Err(Page::Busy);
    }

    if !client.private_connections.is_empty()
        && tried.is_empty()
        && let Some(lease) = client.private_connections.pick(request.client, &route.pool)
    {
        return Ok(Some((lease, route)));
    }

    if tried.is_empty() && challenge::must_wait(client, request, &route.pool) {
        return Ok(None);
    }

    let lease = match route.pool.balancer.has_cookies() || route.pool.ejection.moves_requests() {
        true => sticky::pick(&route.pool, request, tried),
        false => route.pool.pick(request.client, tried),
    };
    match lease {
        Some(lease) => Ok(Some((lease, route))),
        None if route.pool.is_in_maintenance() => Err(Page::Maintenance),
        None => Ok(None),
    }
}

/// Adds a request to the list of failed requests, as abandoned, if its client disconnected after waiting at least
/// [`LATE`] for the response. Streams are exempt, because they may be silent for long. `lease` is the backend that kept
/// the request waiting that long, if any.
#[cold]
fn record_client_gone(client: &Client, request: &Request, lease: Option<&Lease>) {
    if request.waited() < LATE || request.is_streamed || request.expects_stream() {
        return;
    }

    if let Some(lease) = lease {
        client.list_failure(request, lease.backend(), ABANDONED);
    } else if let Some(pool) = route::current_pool(client, request) {
        client.list_unserved(request, &pool, ABANDONED);
    }
}

/// Returns whether a request that a backend has already received may be sent again after `error`. If so, takes a retry
/// from the application's retry budget.
///
/// A request that changes nothing may run twice at the same time. PUT and DELETE are idempotent (RFC 9110, 9.2.2), but
/// they are sent again only if the backend itself has closed the connection. A suspicion or a timeout is not enough:
/// the application may only be busy.
pub(super) fn take_retry(error: AttemptError, lease: &Lease, request: &Request) -> bool {
    let is_allowed = match error {
        AttemptError::ConnectionLost => request.is_retryable,
        AttemptError::ConnectionFailed | AttemptError::BackendSuspected => request.is_safe_to_repeat(),
        _ => false,
    };

    is_allowed && lease.backend().load.app().take_retry(Instant::now().into())
}

/// Counts a failed attempt against its backend if that is to blame. Returns the error page for the client if no other
/// backend may be tried.
fn retry_or_fail(client: &Client, error: AttemptError, lease: &Lease, request: &Request) -> Result<(), Page> {
    // Do not blame an HTTP/2 backend for a failed upgrade, which is sent in HTTP/1.1: the backend need not support
    // that. Otherwise any client could get it suspected by sending upgrade requests.
    let is_excused = request.is_upgrade() && lease.backend().protocol.is_http2();
    let is_failure = !is_excused && (error.incident().is_some() || error == AttemptError::BackendSuspected);

    if is_failure {
        if let Some(kind) = error.incident() {
            incidents::report(lease.backend(), kind, request);
        }
        lease.record_failure(Instant::now().into());
    }

    let result = match error {
        AttemptError::NotSent
        | AttemptError::NotDelivered
        | AttemptError::FileNotFound
        | AttemptError::PageNotFound => Ok(()),
        _ if take_retry(error, lease, request) => Ok(()),
        AttemptError::ConnectionLost
        | AttemptError::ConnectionFailed
        | AttemptError::BackendSuspected
        | AttemptError::InvalidResponse(_)
        | AttemptError::ClientGone
        | AttemptError::FileUnreadable
        | AttemptError::ServerError(_)
        | AttemptError::Refused => Err(Page::BadGateway),
        AttemptError::ClientForbidden => Err(Page::Forbidden),
        AttemptError::OverMaxBody => Err(Page::OverMaxBody),
        AttemptError::ClientTimeout => Err(Page::RequestTimeout),
        AttemptError::InvalidRequestBody(reason) => Err(Page::BadRequest(reason)),
        AttemptError::BackendTimeout => Err(Page::GatewayTimeout),
        AttemptError::BackendRemoved => {
            client.worker.shared.counters.killed.inc();
            Err(Page::BadGateway)
        }
    };

    if is_failure && result.is_err() {
        lease.record_error(Instant::now().into());
    }
    result
}

/// Counts and logs an incomplete response, unless the client is to blame. A client timeout is counted, but not logged.
fn record_interrupted(client: &Client, request: &mut Request, lease: &Lease, status: u16, error: AttemptError) {
    let counters = &client.worker.shared.counters;
    match error {
        AttemptError::BackendRemoved => counters.killed.inc(),
        AttemptError::ClientGone
        | AttemptError::ClientForbidden
        | AttemptError::OverMaxBody
        | AttemptError::InvalidRequestBody(_) => return,
        _ => counters.broken.inc(),
    }

    if error == AttemptError::ClientTimeout {
        return;
    }

    request.log(Entry::set_broken);
    client.list_incomplete(request, lease.backend(), status);
    let failed = FailedAttempt { backend: Arc::clone(lease.backend()), error, connect_error: None };
    let backend = &failed.backend;
    client.log_failure(request, backend.owner, &backend.app, format_args!("the response is incomplete: {failed}"));

    if matches!(error, AttemptError::ConnectionLost | AttemptError::InvalidResponse(_)) {
        lease.record_failure(Instant::now().into());
        incidents::report(lease.backend(), IncidentKind::Failed, request);
    }
}
