//! During `scrimp restart --watch`, the old program answers the requests that the new one fails.
//!
//! So visitors see no error of a bad release, and each failure has a comparison: see
//! [`Comparison`](scrimp_model::backend::Comparison). Only GET and HEAD without a body are repeated, and only once.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use scrimp_model::backend::{Backend, Lease};
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, FailedAttempt};
use crate::forward::retry::is_upgrade_to_http2_backend;
use crate::http::request::Request;

impl Attempt<'_> {
    /// Whether the backend's 5xx is dropped, because an old program gets the request. Keeps that program for [`begin`]:
    /// the watch may end in between, and the client would then get neither response.
    #[cold]
    pub(super) fn falls_back(&mut self) -> bool {
        self.fallback = old_program(self.lease, self.request);
        self.fallback.is_some()
    }

    /// Records a response that is an error, or that an old program has sent in place of a new one.
    #[cold]
    pub(super) fn record_comparison(&self, status: u16, is_error: bool) {
        let backend = self.lease.backend();
        if status >= 500 {
            self.client.list_failure(self.request, &backend.app, Some(backend), status);
        } else if is_error {
            backend.load.comparison.grpc_errors.fetch_add(1, Ordering::Relaxed);
        }
        match self.replaces {
            Some(new) if !is_error => new.load.comparison.record_regression(),
            // A request counts once, also if the new program gets it again.
            _ if self.request.has_fallen_back => {}
            _ => backend.load.comparison.record_uncompared(self.request.client),
        }
    }
}

fn old_program(lease: &Lease, request: &Request) -> Option<Arc<Backend>> {
    let may_repeat = !request.has_fallen_back
        && request.is_get_or_head()
        && request.is_safe_to_repeat()
        && !request.length.has_body();
    lease.backend().load.comparison.old().filter(|_| may_repeat)
}

/// Returns the old program if it gets a request that the backend of `lease` has failed. Then counts the failure.
/// `chosen` is the program that [`Attempt::falls_back`] has kept.
#[cold]
pub(super) fn begin(
    request: &mut Request,
    lease: &Lease,
    failed: &FailedAttempt,
    chosen: Option<Arc<Backend>>,
) -> Option<Arc<Backend>> {
    let is_blamed = match failed.error {
        AttemptError::ServerError(_) => true,
        _ if is_upgrade_to_http2_backend(lease, request) => false,
        AttemptError::BackendTimeout => !lease.backend().load.is_flooded(),
        // The old program is on the same machine.
        AttemptError::BackendSuspected => false,
        _ => failed.status().is_some(),
    };
    if !is_blamed {
        return None;
    }
    let (old, now) = (chosen.or_else(|| old_program(lease, request))?, Instant::now().into());
    request.has_fallen_back = true;
    lease.record_failure(now);
    if matches!(failed.error, AttemptError::ServerError(_)) {
        // The program speaks its protocol, although no client gets this response.
        lease.backend().load.record_success(now);
    }
    lease.record_outcome(request.client, true, now);
    Some(old)
}
