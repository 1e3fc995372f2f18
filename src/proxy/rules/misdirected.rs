//! Rejects a request for a host that the certificate of its TLS connection does not cover (RFC 9110, 15.5.20).

use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::rules::{RequestContext, Verdict};

/// Responds with status 421 if the connection's certificate does not cover the host. The client then opens a new
/// connection with the host as its SNI name.
#[inline]
pub(super) fn apply(request: &RequestContext<'_>) -> Verdict {
    let client = request.client;
    if client.is_tls() && !client.worker.shared.tls.covers(&client.encryption, &request.target.host) {
        return Verdict::Break(OwnResponse::page(Page::Misdirected));
    }
    Verdict::Continue(())
}
