//! During `scrimp restart --watch`, each of the two programs answers the requests that the other one fails.
//!
//! So visitors see no error of a bad release, and a page finds the assets of its own release. Only GET and HEAD without a
//! body are repeated, and only once.

use std::sync::Arc;

use scrimp_model::backend::{Backend, Lease};
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, FailedAttempt};
use crate::forward::incidents;
use crate::http::request::Request;

impl Attempt<'_> {
    /// Decides whether a response with `status` is dropped, because the other program gets the request. Keeps that program
    /// for [`begin`]: the watch may end in between, and the client would then get neither response.
    ///
    /// # Errors
    /// If the response is dropped.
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

    /// Whether the other program has answered with 404. That answer stands if this one fails or is late.
    pub(super) fn follows_not_found(&self) -> bool {
        self.replaces.is_some_and(|failed| failed.error == AttemptError::PageNotFound)
    }
}

#[cold]
fn other_program(lease: &Lease, request: &Request) -> Option<Arc<Backend>> {
    let may_repeat = !request.has_fallen_back
        && request.is_get_or_head()
        && request.is_safe_to_repeat()
        && !request.length.has_body();
    if may_repeat { lease.backend().load.other_program() } else { None }
}

/// Returns the other program if it gets a request that the backend of `lease` has failed. Then counts the failure.
/// `chosen` is the program that [`Attempt::check_fallback`] has kept.
#[cold]
pub(super) fn begin(
    request: &mut Request,
    lease: &Lease,
    failed: &FailedAttempt,
    chosen: Option<Arc<Backend>>,
) -> Option<Arc<Backend>> {
    let now = Instant::now().into();
    if chosen.is_some() {
        // The program speaks its protocol, although no client gets this response.
        lease.backend().load.record_success(now);
    }
    // A suspicion concerns the machine, which has both programs.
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
