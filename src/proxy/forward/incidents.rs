//! Reports the outcomes of requests to outlier detection (the "judge"), which is in the crate `scrimp-judge`.

use std::borrow::Cow;

use scrimp_model::section::Section;
use scrimp_model::smoke::Page;
use scrimp_pools::backend::{Backend, IncidentKind, QUICK};
use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError, AttemptResult};
use crate::http::request::Request;

/// Maximum length of a failed request's path that is stored, so that outlier detection can request it again. The number
/// of stored requests is limited too, so their memory is bounded.
const PATH_BYTES_MAX: usize = 512;

/// Maximum length of a request's head for a page check with the original headers. A longer request is checked without
/// them.
const HEAD_BYTES_MAX: usize = 8 * 1024;

impl Attempt<'_> {
    /// Records the outcome of a request whose response has `status`, for outlier detection and the statistics. Call it
    /// once per attempt.
    #[inline]
    pub(crate) fn record_outcome(&self, status: u16, is_error: bool, now: Instant) {
        self.status.set(status);
        self.has_error_response.set(is_error);

        if is_error {
            return self.record_error(status, now);
        }

        if status < 400
            && let Some((host, line)) = self.request.host_and_line()
        {
            let app = self.lease.backend().load.app();
            let paths = app.good_paths();
            paths.record(paths.hash(host, line), || self.began.is_some_and(|began| now - began < QUICK));
            if app.awaited_sections.is_any() {
                self.record_success_for_alert();
            }

            if let Some(failed) = self.replaces {
                let is_missing = self.follows_not_found();
                let kind = if is_missing { IncidentKind::Missing } else { IncidentKind::Regressed };
                report_page(&failed.backend, kind, self.request, !is_missing && status == 200);
            }
        }
    }

    /// Records a successful request while an alert waits for a section of this application.
    #[cold]
    fn record_success_for_alert(&self) {
        let backend = self.lease.backend();
        let [method, _, path] = self.request.summary();
        backend.load.app().awaited_sections.record(&backend.node_name, &Section::of(&method, &path), true);
    }

    #[cold]
    fn record_error(&self, status: u16, now: Instant) {
        let backend = self.lease.backend();
        self.lease.record_error(now.into());
        report(backend, IncidentKind::Failed, self.request);
        if status >= 500 {
            self.client.list_failure(self.request, backend, status);
        }
    }

    /// Reports to outlier detection that the backend has kept the request waiting for about 2 s.
    #[cold]
    pub(super) fn report_late(&self) {
        report(self.lease.backend(), IncidentKind::Late, self.request);
        if let Some(split) = &self.request.split {
            split.record_late();
        }
    }

    /// If the request is part of a split (an A/B test of a suspected backend), reports to outlier detection whether
    /// this attempt failed.
    #[cold]
    pub(super) fn finish_split(&mut self, result: &Result<AttemptResult, AttemptError>) {
        let Some(split) = self.request.split.take() else { return };
        match result {
            _ if self.has_error_response.get() => split.finish(true),
            Ok(AttemptResult::Interrupted(error)) | Err(error) if error.incident() == Some(IncidentKind::Failed) => {
                split.finish(true);
            }
            Ok(AttemptResult::Complete | AttemptResult::Upgraded(_) | AttemptResult::Drained(_))
            | Err(AttemptError::PageNotFound | AttemptError::FileNotFound) => split.finish(false),
            _ => {}
        }
    }
}

impl AttemptError {
    /// Returns the kind of incident to report to outlier detection. `None` for errors that it does not evaluate, such
    /// as failed connects, which the health checks cover.
    pub(crate) fn incident(self) -> Option<IncidentKind> {
        match self {
            Self::ServerError(_) | Self::ConnectionLost | Self::ConnectionFailed | Self::InvalidResponse(_) => {
                Some(IncidentKind::Failed)
            }
            Self::BackendTimeout => Some(IncidentKind::TimedOut),
            _ => None,
        }
    }
}

/// Reports a request that has gone wrong at `backend` to outlier detection.
#[cold]
pub(crate) fn report(backend: &Backend, kind: IncidentKind, request: &Request) {
    report_page(backend, kind, request, false);
}

/// Reports a failed or slow request to outlier detection, like [`report`]. If `is_exact`, outlier detection may repeat
/// the request with its query and headers, including cookies.
#[cold]
fn report_page(backend: &Backend, kind: IncidentKind, request: &Request, is_exact: bool) {
    let (host, line) = request.host_and_line().unwrap_or_default();
    backend.load.report(kind, backend.load.app().good_paths().hash(host, line), request.client, || {
        let [mut method, host, path] = request.summary();
        method.truncate(method.floor_char_boundary(PATH_BYTES_MAX));

        let timeout = request.rules.as_ref().and_then(|rules| rules.response().timeout).unwrap_or_default();
        let mut page = Page { host: Some(host), path, timeout, ..Page::default() };

        let may_repeat =
            method == "GET" && request.is_safe_to_repeat() && !request.length.has_body() && !request.expects_stream();
        let target = if may_repeat { request.backend_path().unwrap_or_default() } else { Cow::default() };
        if is_exact && request.bytes().len() <= HEAD_BYTES_MAX {
            page.target = target.into_owned();
            page.headers = request.headers().map(|(name, value)| (name.to_vec(), value.to_vec())).collect();
        } else if let Some(path) = target.split('?').next().filter(|path| path.len() <= PATH_BYTES_MAX) {
            path.clone_into(&mut page.target);
        }
        (method, page)
    });
}
