//! The attempt phase: tries one backend after another until one has answered.
//!
//! While nothing was sent, every request can go to another backend: the connect may have failed, or an idle connection
//! turned out to be closed. After bytes were sent, [`take`] decides. Failed retries count against the application's
//! retry budget (`AppLoad::take_retry`). If no backend is left, the request is queued until one can take it (see `queue`).

use std::net::SocketAddr;
use std::sync::Arc;

use scrimp_model::backend::{Backend, Lease};
use scrimp_report::failed_requests::{ABANDONED, FailedRequest};
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, AttemptResult, FailedAttempt, OtherRequests};
use crate::forward::client::Client;
use crate::forward::downstream::Downstream;
use crate::forward::progress::GIVE_UP;
use crate::forward::queue::{self, Hold, HoldEnd};
use crate::forward::route::{self, Route};
use crate::forward::{Outcome, Upgrade, challenge, fallback, sticky, stream};
use crate::http::page::Page;
use crate::http::request::Request;
use crate::log::requests::Entry;
use crate::rules::max_body::BodyLimit;
use crate::rules::{self, Verdict};
use crate::upstream::retries::Attempts;
use crate::worker::is_full;

/// Gets a response to `request` from a backend and sends it to `downstream`. The first attempt uses `first_route` if
/// there is one. Each other attempt routes the request again, since backends may have changed.
///
/// # Errors
/// The page that the client must get instead. Nothing was sent to it yet.
pub(super) async fn until_answered<F: Downstream>(
    client: &Client,
    others: Option<OtherRequests<'_>>,
    downstream: &mut F,
    request: &mut Request,
    mut first_route: Option<Route>,
) -> Result<Outcome, Page> {
    let mut failed: Option<FailedAttempt> = None;
    // The old program, if the next attempt asks it in place of the backend in `failed`.
    let mut old: Option<Arc<Backend>> = None;
    // The last failure of a backend, for the list of saved requests.
    let mut unlisted: Option<Box<FailedRequest>> = None;
    let mut attempts = Attempts::default();
    let mut hold = None;
    // A backend's 404 was dropped. If no other backend answers, the client gets a 404 of the proxy.
    let mut lacks_file = false;
    let page = loop {
        let picked = if attempts.allows_another() || old.is_some() {
            let route = first_route.take().map_or_else(|| route::find_again(client, request), Ok);
            if let Ok(Route { pool, changes_seen }) = &route
                && rules::are_needed(request, pool)
            {
                if let Verdict::Break(answer) = Box::pin(rules::on_route(client, others, request, pool)).await {
                    return Ok(Outcome::Answer(answer));
                }
                // The pools may have changed while a password was verified, or a login server was asked.
                if *changes_seen != client.worker.changes.notifications() {
                    continue;
                }
            }
            route.and_then(|route| match &old {
                Some(old) if old.app == route.pool.app => Ok(Some((Lease::new(Arc::clone(old)), route))),
                Some(_) => Err(Page::BadGateway),
                None => pick(client, request, route, attempts.addresses()),
            })
        } else {
            Ok(None)
        };
        let (lease, route) = match picked {
            Ok(Some(picked)) => picked,
            Ok(None) if lacks_file => return Err(Page::FileNotFound),
            Ok(None) if !attempts.may_wait() || !failed.as_ref().is_none_or(FailedAttempt::is_transient) => {
                break Page::BadGateway;
            }
            // No backend is left.
            Ok(None) => {
                hold = hold.or_else(|| Hold::begin(client, request, attempts.deadline()));
                let Some(hold) = &mut hold else {
                    queue::record_if_full(client, request);
                    break if attempts.is_empty() { Page::NoBackend } else { Page::BadGateway };
                };
                // In a box, since this is rare.
                let end = Box::pin(hold.wait(client, request, downstream)).await;
                if !matches!(end, HoldEnd::TryAgain) {
                    queue::record_if_full(client, request);
                }
                match end {
                    HoldEnd::TryAgain => attempts.begin_again(),
                    HoldEnd::Challenged => return Ok(Outcome::Answer(challenge::waiting_page(request))),
                    HoldEnd::TimedOut => break Page::NoBackend,
                    HoldEnd::ClientGone => {
                        record_client_gone(client, request, None);
                        return Ok(Outcome::ClientGone);
                    }
                }
                continue;
            }
            Err(page) if attempts.is_empty() || page == Page::Maintenance => break page,
            // The route was removed in the meantime.
            Err(_) => break Page::BadGateway,
        };
        let mut has_filters = lease.backend().settings.compress || lease.backend().limits.has_bandwidth();
        if request.rules.is_some() {
            if let Verdict::Break(answer) = rules::on_backend(request, lease.backend()) {
                return Ok(Outcome::Answer(answer));
            }
            has_filters |= request.is_streamed && BodyLimit::of(request).is_some();
        }
        if !attempts.is_empty() {
            client.worker.shared.counters.retries.inc();
        }
        let timeout = attempts.connect_timeout(&client.worker, &client.config, &route.pool, lease.backend());
        let mut attempt = Attempt::new(client, others, request, &lease, attempts.addresses(), route, timeout);
        if old.take().is_some() {
            attempt.replaces = failed.as_ref().map(|failed| &*failed.backend);
        }
        let result = match has_filters {
            // In a box, so that other requests need no memory for it.
            true => Box::pin(attempt.run_with_filters(downstream)).await,
            false => attempt.run(downstream).await,
        };
        // Requests for a file that no backend has must use up the budget.
        if result.is_ok() && (attempts.received() > 0 || lacks_file) && !attempt.lacks_file {
            lease.backend().load.app().refund_retries(attempts.received() + usize::from(lacks_file));
        }
        if result.as_ref().is_ok_and(|end| !matches!(end, AttemptResult::Interrupted(_)))
            && let Some(earlier) = unlisted.take()
        {
            attempt.list_saved(*earlier);
        }
        match result {
            Ok(AttemptResult::Complete) => return Ok(Outcome::Complete),
            Ok(AttemptResult::Interrupted(error)) => {
                let status = attempt.status.get();
                drop(attempt);
                record_interrupted(client, request, &lease, status, error);
                return Ok(Outcome::Interrupted(error));
            }
            Ok(AttemptResult::Upgraded(upstream)) => {
                drop(attempt);
                lease.begin_stream();
                return Ok(Outcome::Upgraded(Box::new(Upgrade {
                    backend: *upstream,
                    lease,
                    is_websocket: request.asked_for_protocols(b"websocket"),
                    client: request.client,
                    path: request.path().and_then(|target| target.split('?').next().map(Box::from)),
                    log_entry: None,
                })));
            }
            Ok(AttemptResult::Drained(farewell)) => {
                drop(attempt);
                lease.end();
                return Ok(Box::pin(stream::finish(client, downstream, &farewell)).await);
            }
            Err(AttemptError::ClientGone) => {
                let was_slow = attempt.began.is_some_and(|began| began.elapsed() >= GIVE_UP);
                drop(attempt);
                record_client_gone(client, request, was_slow.then_some(&lease));
                return Ok(Outcome::ClientGone);
            }
            Err(AttemptError::Refused) => return Ok(Outcome::Refused),
            Err(error) => {
                let (connect_error, chosen) = (attempt.connect_error.take(), attempt.fallback.take());
                if let Some(new) = attempt.replaces.filter(|_| error == AttemptError::NotSent) {
                    new.load.comparison.record_uncompared(attempt.request.client);
                }
                drop(attempt);
                let this = failed.insert(FailedAttempt { backend: Arc::clone(lease.backend()), error, connect_error });
                unlisted = this.entry(request).or(unlisted);
                old = fallback::begin(request, &lease, this, chosen);
                // The old program's attempt takes nothing from the retry budget. A 404 does no harm to a backend.
                let was_given = old.is_none() && !matches!(error, AttemptError::NotSent | AttemptError::FileNotFound);
                lacks_file |= error == AttemptError::FileNotFound;
                request.has_moved |= error == AttemptError::BackendSuspected;
                if old.is_none()
                    && let Err(page) = retry_or_fail(client, error, &lease, request)
                {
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

/// Picks a backend that is not in `tried`. Returns `None` if no such backend can take the request.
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
    let lease = match route.pool.balancer.has_cookies() {
        true => sticky::pick(&route.pool, request, tried),
        false => route.pool.pick(request.client, tried),
    };
    match lease {
        Some(lease) => Ok(Some((lease, route))),
        None if route.pool.is_in_maintenance() => Err(Page::Maintenance),
        None => Ok(None),
    }
}

/// Counts a request whose client has left before the response, if it has waited long. A stream may be silent for long.
/// `lease` is the backend at which it has waited for [`GIVE_UP`], if there is one.
#[cold]
fn record_client_gone(client: &Client, request: &Request, lease: Option<&Lease>) {
    if request.waited() < GIVE_UP || request.is_streamed || request.awaits_stream() {
        return;
    }
    if let Some(lease) = lease {
        lease.record_abandoned(request.client);
        client.list_failure(request, &lease.backend().app, Some(lease.backend()), ABANDONED);
    } else if let Some(pool) = route::current_pool(client, request) {
        client.list_failure(request, &pool.app, None, ABANDONED);
    }
}

/// Returns whether a request that a backend has received is sent again after `error`, and counts that.
///
/// A request that changes nothing may run twice at the same time. PUT and DELETE are idempotent (RFC 9110, 9.2.2), but
/// they are sent again only if the backend itself has closed the connection. A suspicion or a timeout is not enough: the
/// application may only be busy.
pub(super) fn take(error: AttemptError, lease: &Lease, request: &Request) -> bool {
    let is_allowed = match error {
        AttemptError::ConnectionLost => request.is_repeatable,
        AttemptError::ConnectionFailed | AttemptError::BackendSuspected => request.is_safe_to_repeat(),
        _ => false,
    };
    is_allowed && lease.backend().load.app().take_retry(Instant::now().into())
}

/// Whether a failure says nothing about the backend. An `h2c` or `h2` backend need not speak HTTP/1.1. Otherwise any client
/// could get it suspected with upgrades.
pub(super) fn is_upgrade_to_http2_backend(lease: &Lease, request: &Request) -> bool {
    request.is_upgrade() && lease.backend().protocol.is_http2()
}

/// Handles a failed attempt. Returns the page for the client if no other backend may be tried.
fn retry_or_fail(client: &Client, error: AttemptError, lease: &Lease, request: &Request) -> Result<(), Page> {
    let is_failure = !is_upgrade_to_http2_backend(lease, request)
        && matches!(
            error,
            AttemptError::ConnectionLost
                | AttemptError::ConnectionFailed
                | AttemptError::InvalidResponse(_)
                | AttemptError::BackendSuspected
                | AttemptError::BackendTimeout
        );
    if is_failure {
        lease.record_failure(Instant::now().into());
    }
    let result = match error {
        AttemptError::NotSent | AttemptError::FileNotFound => Ok(()),
        _ if take(error, lease, request) => Ok(()),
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
        lease.record_outcome(request.client, true, Instant::now().into());
        let is_excused = error == AttemptError::BackendTimeout && lease.backend().load.is_flooded();
        if !request.has_fallen_back && !is_excused {
            lease.backend().load.comparison.record_uncompared(request.client);
        }
    }
    result
}

/// Counts and logs an incomplete response, unless that is the client's own fault.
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
    client.log_failure(request, &failed.backend.app, format_args!("the response is incomplete: {failed}"));
    if matches!(error, AttemptError::ConnectionLost | AttemptError::InvalidResponse(_)) {
        lease.record_failure(Instant::now().into());
    }
}
