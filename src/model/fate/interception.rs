//! The requests to which a balancer responds itself, whatever the rules of their application.

use crate::ready_path;

/// The URL path under which a CA requests ACME HTTP-01 challenges.
const DIRECTORY: &str = "/.well-known/acme-challenge/";

/// The URL path under which a CA requests a file to validate a domain without ACME (CA/Browser Forum Baseline
/// Requirements, 3.2.2.4.18).
const OTHER_DIRECTORY: &str = "/.well-known/pki-validation/";

/// Maximum length of a token. Let's Encrypt's have 43 characters.
const TOKEN_BYTES_MAX: usize = 128;

/// A response of the balancer itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interception<'p> {
    /// The balancer's readiness: see [`ready_path`].
    Readiness,
    /// The response to the ACME HTTP-01 challenge with this token (RFC 8555, 8.3).
    Challenge(&'p str),
    /// Status 404 for any other request in the directories of certificate authorities. A backend that got it could
    /// obtain a certificate of its own.
    Reserved,
    /// Status 421. The client then opens a new connection with the host as its SNI name (RFC 9110, 15.5.20).
    Misdirected,
    /// A redirect to the same URL with `https`.
    Https,
}

/// The circumstances in which one request arrives at a balancer. [`intercept`] asks only for those that it needs.
pub trait Arrival {
    /// Whether the request arrives at port 80.
    fn is_at_clear_port(&self) -> bool;

    /// Whether the request arrives at port 443.
    fn is_at_tls_port(&self) -> bool;

    /// Whether the balancer knows its own name, which is part of its readiness.
    fn has_identity(&self) -> bool;

    /// Whether the balancer keeps a CA's request from the host's application: see
    /// [`Managed::reserves`](crate::certificate::Managed::reserves).
    fn reserves_validation(&self, token: Option<&str>) -> bool;

    /// Whether the request uses a TLS connection whose certificate does not cover its host.
    fn is_misdirected(&self) -> bool;

    /// Whether a request at port 80 belongs to port 443.
    fn needs_https(&self) -> bool;
}

/// Returns the balancer's own response to a request, or `None` if the request goes to its route. `target` is the path
/// with its query.
#[inline]
#[must_use]
pub fn intercept<'p>(arrival: &impl Arrival, method: &str, target: &'p str) -> Option<Interception<'p>> {
    let is_get_or_head = || matches!(method, "GET" | "HEAD");

    if ready_path::matches(target) && arrival.is_at_clear_port() && is_get_or_head() && arrival.has_identity() {
        return Some(Interception::Readiness);
    }

    let is_validation = target.starts_with(DIRECTORY) || target.starts_with(OTHER_DIRECTORY);
    if is_validation && (arrival.is_at_clear_port() || arrival.is_at_tls_port()) {
        let token = token(target);
        if arrival.reserves_validation(token) {
            return Some(token.filter(|_| is_get_or_head()).map_or(Interception::Reserved, Interception::Challenge));
        }
    }

    if arrival.is_misdirected() {
        return Some(Interception::Misdirected);
    }
    (arrival.is_at_clear_port() && arrival.needs_https()).then_some(Interception::Https)
}

/// Returns the token in the path of an ACME challenge, or `None` for any other path.
fn token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(DIRECTORY)?;
    let is_token = (1..=TOKEN_BYTES_MAX).contains(&token.len())
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    is_token.then_some(token)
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
