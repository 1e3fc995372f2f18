//! Fills the lists of `scrimp errors`. A request is listed as failed if its client got a server error, and as saved if
//! a retry succeeded. One that gets any other error from the proxy itself is listed as rejected.

use std::time::SystemTime;

use scrimp_model::name::AppName;
use scrimp_model::share::Owner;
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::Pool;
use scrimp_report::failed_requests::{FailedRequest, RequestOutcome};

use crate::forward::attempt::{Attempt, FailedAttempt};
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

/// Returns the owner and the entry of a request that got no backend of `pool`. One without a route is listed under the
/// application `unknown`.
fn unserved(request: &Request, pool: Option<&Pool>, status: u16) -> Option<(Owner, FailedRequest)> {
    Some(match pool {
        Some(pool) => (pool.owner, entry(request, &pool.app, None, status)),
        None => (Owner::default(), entry(request, &"unknown".parse().ok()?, None, status)),
    })
}

impl Client {
    fn add_failed(&self, request: &Request, owner: Owner, failed: FailedRequest) {
        request.is_listed.set(true);
        self.worker.shared.counters.failed_requests.add(owner, request.client, failed);
    }

    /// Adds a request whose client got an error because of `backend` to the list of failed requests.
    #[cold]
    pub(super) fn list_failure(&self, request: &Request, backend: &Backend, status: u16) {
        self.add_failed(request, backend.owner, entry(request, &backend.app, Some(backend), status));
    }

    /// Like [`Client::list_failure`], for a request that got no backend of `pool`.
    #[cold]
    pub(crate) fn list_unserved(&self, request: &Request, pool: &Pool, status: u16) {
        self.add_failed(request, pool.owner, entry(request, &pool.app, None, status));
    }

    /// Like [`Client::list_failure`], for a request without a route, as while a new balancer waits for its routes.
    #[cold]
    pub(super) fn list_unrouted(&self, request: &Request, status: u16) {
        if let Some((owner, failed)) = unserved(request, None, status) {
            self.add_failed(request, owner, failed);
        }
    }

    /// Adds a request that gets an error from the proxy itself to the list of rejected requests, so that its id can be
    /// found. Does nothing if it is listed as failed. `pool` is that of its route.
    #[cold]
    pub(super) fn list_rejected(&self, request: &Request, pool: Option<&Pool>, status: u16) {
        if !request.is_listed.get()
            && let Some((owner, mut rejected)) = unserved(request, pool, status)
        {
            rejected.outcome = RequestOutcome::Rejected;
            self.worker.shared.counters.rejected_requests.add(owner, request.client, rejected);
        }
    }

    /// Records a request for `scrimp errors` whose response began with `status`, and then broke off.
    pub(super) fn list_incomplete(&self, request: &Request, backend: &Backend, status: u16) {
        // Skip a 5xx response: it was already listed when its head arrived.
        if status < 500 {
            let mut failed = entry(request, &backend.app, Some(backend), status);
            failed.outcome = RequestOutcome::Incomplete;
            self.add_failed(request, backend.owner, failed);
        }
    }
}

impl FailedAttempt {
    /// Describes this failed attempt as an entry for `scrimp errors`, which the caller records if a retry succeeds.
    /// Returns `None` if the backend is not to blame for the failure.
    #[cold]
    pub(super) fn entry(&self, request: &Request) -> Option<Box<FailedRequest>> {
        Some(Box::new(entry(request, &self.backend.app, Some(&self.backend), self.status()?)))
    }
}

impl Attempt<'_> {
    /// Adds this request to the list of slow requests, because its response, with `status`, began late.
    #[cold]
    pub(super) fn list_slow(&self, status: u16) {
        let backend = self.lease.backend();
        let mut slow = entry(self.request, &backend.app, Some(backend), status);
        slow.outcome = RequestOutcome::Slow;
        self.client.worker.shared.counters.slow_requests.add(backend.owner, self.request.client, slow);
    }

    /// Records for `scrimp errors` that a retry has saved the request, after the attempt in `earlier` failed. Does
    /// nothing if the retry's response is an error too.
    #[cold]
    pub(super) fn list_saved(&self, mut earlier: FailedRequest) {
        if self.has_error_response.get() {
            return;
        }

        earlier.outcome = match self.replaces {
            Some(_) => RequestOutcome::SavedByOldProgram,
            None => RequestOutcome::SavedByRetry,
        };
        let owner = self.lease.backend().owner;
        self.client.worker.shared.counters.saved_requests.add(owner, self.request.client, earlier);
    }
}
