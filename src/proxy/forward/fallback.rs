//! During `scrimp restart --watch`, the old and the new program both run. A request that one of them fails is retried
//! on the other.
//!
//! So visitors see no error of a bad release, and a page finds the assets of its own release. Only GET and HEAD without
//! a body are repeated, and only once.
//!
//! No other request ever goes to the old program. That program may lack the route of a new form, and a POST that it has
//! refused cannot be sent again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use scrimp_pools::backend::{Backend, Lease};
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, FailedAttempt};
use crate::forward::incidents;
use crate::http::request::Request;

impl Attempt<'_> {
    /// Decides whether to drop a response with `status` and retry the request on the other program, while a deploy runs
    /// the old and the new program side by side. Remembers that program for [`begin`]: if the deploy ended before a
    /// second lookup, the client would get neither response.
    ///
    /// # Errors
    /// Returns an error if the response is dropped.
    #[inline]
    pub(super) fn check_fallback(&mut self, status: u16) -> Result<(), AttemptError> {
        if status == 404 || status >= 500 { self.choose_fallback(status) } else { Ok(()) }
    }

    #[cold]
    fn choose_fallback(&mut self, status: u16) -> Result<(), AttemptError> {
        self.fallback = other_program(self.lease, self.request).filter(|other| status >= 500 || other.has_room());
        match (status, &self.fallback) {
            (404, Some(_)) => Err(AttemptError::PageNotFound),
            (_, Some(_)) => Err(AttemptError::ServerError(status)),
            (500.., None) if self.follows_not_found() => Err(AttemptError::PageNotFound),
            _ => Ok(()),
        }
    }

    /// Whether this attempt retries a request on the other program of a deploy (old or new), after the first one
    /// responded with 404. If the retry fails or is late, the client gets a 404.
    pub(super) fn follows_not_found(&self) -> bool {
        self.replaces.is_some_and(|failed| failed.error == AttemptError::PageNotFound)
    }
}

/// While a deploy runs an old and a new program side by side, returns the one of them that `lease` does not refer to.
/// Returns `None` if there is no such deploy, or if the request may not be retried.
#[cold]
fn other_program(lease: &Lease, request: &Request) -> Option<Arc<Backend>> {
    if may_fall_back(request) { lease.backend().load.other_program() } else { None }
}

fn may_fall_back(request: &Request) -> bool {
    !request.has_fallen_back && request.is_get_or_head() && request.is_safe_to_repeat() && !request.length.has_body()
}

/// Returns whether a request may go to the old program first, while a page check suspects the new one. The request must
/// be able to fall back to the new program, in case the old one lacks its page. An event stream is excluded, because
/// the drain of the old program would close it.
pub(super) fn may_divert(request: &Request) -> bool {
    may_fall_back(request) && !request.expects_stream()
}

/// Prepares to retry a failed request on the other program, while a deploy runs an old and a new program side by side.
/// Counts the failure of the backend of `lease`, and returns the other program, or `None` if the request is not retried
/// there. `chosen` is the other program if [`Attempt::check_fallback`] has already selected it.
#[cold]
pub(super) fn begin(
    request: &mut Request,
    lease: &Lease,
    failed: &FailedAttempt,
    chosen: Option<Arc<Backend>>,
) -> Option<Arc<Backend>> {
    let now = Instant::now().into();
    if chosen.is_some() {
        // `chosen` is set only if the first program has sent a valid response, which was dropped for the retry. So
        // record that this program is alive.
        let load = &lease.backend().load;
        load.record_success(now);
        if failed.error == AttemptError::PageNotFound {
            load.discarded_not_found.fetch_add(1, Ordering::Relaxed);
        }
    }

    // Do not retry on the deploy's other program if the backend is suspected to be down. That suspicion concerns the
    // whole machine, on which both the old and the new program run.
    let has_failed = failed.status().is_some() && failed.error != AttemptError::BackendSuspected;
    let other = match chosen {
        Some(other) => other,
        None if has_failed => other_program(lease, request)?,
        None => return None,
    };
    request.has_fallen_back = true;

    if has_failed {
        lease.record_failure(now);
        lease.record_error(now);
    }
    if let Some(kind) = failed.error.incident() {
        incidents::report(lease.backend(), kind, request);
    }
    Some(other)
}
