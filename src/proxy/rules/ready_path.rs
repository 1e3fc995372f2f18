//! Serves the balancer's readiness check URL (the "ready path") on port 80, for any host and any client.

use scrimp_model::ready_path;
use scrimp_sys::watch::Watched as _;

use crate::http::own_response::OwnResponse;
use crate::rules::{RequestContext, Verdict};

/// Responds to a request for the ready path with this balancer's readiness. The request is neither logged nor counted.
#[inline]
pub(super) fn apply(request: &RequestContext<'_>) -> Verdict {
    if !ready_path::matches(request.target.path.target()) {
        return Verdict::Continue(());
    }
    ready_response(request).map_or(Verdict::Continue(()), Verdict::Break)
}

#[cold]
fn ready_response(RequestContext { client, head, .. }: &RequestContext<'_>) -> Option<Box<OwnResponse>> {
    if client.port != client.config.https.clear_port || !head.is_get_or_head() {
        return None;
    }

    let is_ready = client.worker.shared.state.get().readiness.is_ready();
    let (status, body) = client.worker.with_pools(|pools| Some(pools.identity.as_ref()?.response(is_ready)))?;

    let mut response = OwnResponse::new(status, "text/plain", body);
    response.headers.set("cache-control", "no-store");
    response.is_unrecorded = true;
    Some(response)
}
