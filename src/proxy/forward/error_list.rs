//! Fills the lists of `scrimp errors`. A request has at most one entry, which says what its client got in the end.

use std::time::SystemTime;

use scrimp_model::backend::Backend;
use scrimp_model::name::AppName;
use scrimp_report::failed_requests::{FailedRequest, RequestOutcome};

use crate::forward::attempt::{Attempt, AttemptError, AttemptResult, FailedAttempt};
use crate::forward::client::Client;
use crate::http::request::Request;

fn entry(request: &Request, app: &AppName, backend: Option<&Backend>, status: u16) -> FailedRequest {
    let [method, host, path] = request.summary();
    FailedRequest {
        at: SystemTime::now().into(),
        app: app.clone(),
        method,
        host,
        path,
        status,
        backend: backend.map(|backend| backend.node_name.clone()),
        duration_ms: u64::try_from(request.waited().as_millis()).unwrap_or(u64::MAX),
        outcome: RequestOutcome::Failed,
        id: request.id().to_owned(),
    }
}

impl Client {
    /// Lists a request that its client sees fail.
    #[cold]
    pub(super) fn list_failure(&self, request: &Request, app: &AppName, backend: Option<&Backend>, status: u16) {
        self.worker.shared.counters.failed_requests.add(request.client, entry(request, app, backend, status));
    }
}

impl FailedAttempt {
    /// Returns the entry to list if a later attempt saves the request. `None` if the backend has done nothing wrong.
    #[cold]
    pub(super) fn entry(&self, request: &Request) -> Option<Box<FailedRequest>> {
        Some(Box::new(entry(request, &self.backend.app, Some(&self.backend), self.status()?)))
    }
}

impl Attempt<'_> {
    /// Lists a request whose response has ended: as failed if that is incomplete, or as saved after an `earlier` failure.
    #[cold]
    pub(super) fn list_end(&self, result: &AttemptResult, earlier: Option<Box<FailedRequest>>) {
        // An error has saved nothing, and a 5xx was listed when it began.
        if self.has_error_response.get() {
            return;
        }
        let counters = &self.client.worker.shared.counters;
        if matches!(result, AttemptResult::Interrupted(error) if !is_caused_by_client(*error)) {
            let backend = self.lease.backend();
            let mut failed = entry(self.request, &backend.app, Some(backend), self.status.get());
            failed.outcome = RequestOutcome::Incomplete;
            counters.failed_requests.add(self.request.client, failed);
        } else if let Some(mut saved) = earlier {
            saved.outcome = match self.replaces {
                Some(_) => RequestOutcome::SavedByOldProgram,
                None => RequestOutcome::SavedByRetry,
            };
            counters.saved_requests.add(self.request.client, *saved);
        }
    }
}

fn is_caused_by_client(error: AttemptError) -> bool {
    use AttemptError::{ClientForbidden, ClientGone, ClientTimeout, InvalidRequestBody, OverMaxBody};
    matches!(error, ClientGone | ClientTimeout | ClientForbidden | OverMaxBody | InvalidRequestBody(_))
}
