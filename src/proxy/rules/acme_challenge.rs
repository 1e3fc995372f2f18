//! Responds to the ACME HTTP-01 challenges with which a CA validates a name (RFC 8555, 8.3).
//!
//! No backend gets a request for a CA's file, except for the domains of `lb.acme.pass-challenges`. Otherwise a backend
//! could obtain a certificate of its own. The response needs no state, so it is correct even for a name that this
//! balancer has not learned yet.

use crate::http::own_response::OwnResponse;
use crate::rules::{RequestContext, Verdict};

/// The URL path under which a CA requests ACME HTTP-01 challenges.
const DIRECTORY: &str = "/.well-known/acme-challenge/";

/// The URL path under which a CA requests a file to validate a domain without ACME (CA/Browser Forum Baseline
/// Requirements, 3.2.2.4.18).
const OTHER_DIRECTORY: &str = "/.well-known/pki-validation/";

/// Maximum length of a token. Let's Encrypt's have 43 characters.
const TOKEN_BYTES_MAX: usize = 128;

/// Returns the token in the path of an ACME challenge, or `None` for any other path.
fn token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(DIRECTORY)?;
    let is_token = (1..=TOKEN_BYTES_MAX).contains(&token.len())
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    is_token.then_some(token)
}

/// Responds to a certificate authority's request for a domain validation file on port 80 or 443, if this balancer gets
/// certificates by ACME.
#[inline]
pub(super) fn apply(request: &RequestContext<'_>) -> Verdict {
    let path = request.target.path.target();
    if !path.starts_with(DIRECTORY) && !path.starts_with(OTHER_DIRECTORY) {
        return Verdict::Continue(());
    }

    let client = request.client;
    let https = &client.config.https;
    if [https.clear_port, https.tls_port].contains(&client.port)
        && let Some(thumbprint) = client.worker.shared.tls.thumbprint()
        && !client.worker.shared.tls.passes_challenge(&request.target.host, token(path))
    {
        return Verdict::Break(match token(path) {
            Some(token) if request.head.is_get_or_head() => {
                OwnResponse::new(200, "text/plain", format!("{token}.{thumbprint}"))
            }
            _ => OwnResponse::message(404, "this path is reserved for certificate authorities"),
        });
    }

    Verdict::Continue(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_tokens_are_challenges() {
        let path = |token: &str| format!("{DIRECTORY}{token}");
        let longest = "x".repeat(TOKEN_BYTES_MAX);

        for good in ["a", "aB-_9", &longest] {
            assert_eq!(token(&path(good)), Some(good));
        }

        for bad in ["", "a.b", "a/b", "a?b", "..", "%41", "<script>", &format!("{longest}x")] {
            assert_eq!(token(&path(bad)), None, "{bad}");
        }
        assert_eq!(token("/acme-challenge/a"), None);
    }
}
