//! Answers the ACME HTTP-01 challenges with which a CA validates a name (RFC 8555, 8.3).

use crate::http::answer::Answer;
use crate::rules::{RequestContext, Verdict};

/// The directory of all challenges.
const DIRECTORY: &str = "/.well-known/acme-challenge/";
/// Maximum length of a token. Let's Encrypt's have 43 characters.
const TOKEN_BYTES_MAX: usize = 128;

/// Returns the token in the path of a challenge, or `None` if the path is another one.
#[inline]
fn token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(DIRECTORY)?;
    let is_token = (1..=TOKEN_BYTES_MAX).contains(&token.len())
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    is_token.then_some(token)
}

/// Answers a challenge on port 80 or 443, if this balancer gets certificates by ACME and the challenge is its own.
#[inline]
pub(super) fn apply(request: &RequestContext<'_>) -> Verdict {
    let Some(token) = token(&request.target.path) else { return Verdict::Continue(()) };
    let (client, https) = (request.client, &request.client.config.https);
    if request.head.is_get_or_head()
        && [https.clear_port, https.tls_port].contains(&client.port)
        && let Some(key_authorization) = client.worker.shared.tls.key_authorization(token)
        && is_for_balancer(request)
    {
        return Verdict::Break(Answer::new(200, "text/plain", key_authorization));
    }
    Verdict::Continue(())
}

/// Whether the challenge is meant for a balancer. An application may have an ACME client of its own, unless a balancer
/// gets the certificate for its host and serves the host with it.
fn is_for_balancer(request: &RequestContext<'_>) -> bool {
    let (client, host) = (request.client, &request.target.host);
    let tls = &client.worker.shared.tls;
    request.pool.is_err() || tls.is_challenged(host) || tls.is_managed(host) && client.serves_https()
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
