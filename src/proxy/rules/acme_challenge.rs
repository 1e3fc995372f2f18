//! Responds to the ACME HTTP-01 challenges with which a CA validates a name (RFC 8555, 8.3).
//!
//! No backend gets a request for a CA's file, except for the domains of `lb.acme.pass-challenges`. Otherwise a backend
//! could obtain a certificate of its own. The response needs no state, so it is correct even for a name that this
//! balancer has not learned yet.

use crate::forward::client::Client;
use crate::http::own_response::OwnResponse;

/// Returns the response to the challenge with this token.
#[cold]
pub(super) fn response(client: &Client, token: &str) -> Box<OwnResponse> {
    match client.worker.shared.tls.thumbprint() {
        Some(thumbprint) => OwnResponse::new(200, "text/plain", format!("{token}.{thumbprint}")),
        None => reserved(),
    }
}

/// Returns the response to any other request for a CA's file.
#[cold]
pub(super) fn reserved() -> Box<OwnResponse> {
    OwnResponse::message(404, "this path is reserved for certificate authorities")
}
