//! HTTP Strict Transport Security: tells browsers to use only HTTPS for a host (RFC 6797).

use crate::http::headers::Headers;
use crate::rules::ResponseContext;

/// Sets `Strict-Transport-Security` on a response over TLS, if the host's certificate comes from a configured file or
/// every balancer has it. Replaces the backend's header, since browsers use only the first one (RFC 6797, 8.1).
#[inline]
pub(super) fn apply<'a>(response: &ResponseContext<'a>, headers: &mut Headers<'a>) {
    let client = response.client;
    if let Some(value) = &client.config.https.hsts
        && client.worker.shared.tls.may_send_hsts(&client.encryption)
    {
        headers.set("strict-transport-security", value);
    }
}
