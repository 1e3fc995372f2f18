//! Serves the balancer's readiness check URL (the "ready path") on port 80, for any host and any client.

use scrimp_sys::watch::Watched as _;

use crate::forward::client::Client;
use crate::http::own_response::OwnResponse;

/// Returns this balancer's readiness, or `None` if it does not know its name. The request is neither logged nor counted.
#[cold]
pub(super) fn response(client: &Client) -> Option<Box<OwnResponse>> {
    let is_ready = client.worker.shared.state.get().readiness.is_ready();
    let (status, body) = client.worker.with_pools(|pools| Some(pools.identity.as_ref()?.response(is_ready)))?;

    let mut response = OwnResponse::new(status, "text/plain", body);
    response.headers.set("cache-control", "no-store");
    response.is_unrecorded = true;
    Some(response)
}
