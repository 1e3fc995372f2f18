//! The steps that the HTTP APIs of all providers share: requests and errors.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{Request, Response};
use scrimp_sys::http_client::{Client, Route};
use scrimp_sys::tls_client::Trust;
use url::Url;
use url::form_urlencoded::byte_serialize;

use crate::pace::{Pace, TIMEOUT, hedged};
use crate::{ErrorKind, ProviderError};

/// Maximum size of a response. A page of 200 Droplets has about 1 MB.
const BODY_BYTES_MAX: usize = 4 << 20;

/// Maximum delay that a provider can demand before the next call. The providers' rate limits are per hour, so no longer
/// delay is needed.
pub(crate) const WAIT_MAX: Duration = Duration::from_hours(1);

/// Maximum length of a provider's text in an error. A problem has at most 2,000 bytes in the log, so this leaves room
/// for scrimp's own words.
const QUOTE_BYTES_MAX: usize = 1600;

/// The URL of an API. It has no trailing slash. It has no credentials and no query either, so messages may show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint(pub(crate) String);

impl FromStr for Endpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or("expected a URL that begins with https://, like \"https://api.hetzner.cloud/v1\"")?;

        let has_credentials = !url.username().is_empty() || url.password().is_some();
        if has_credentials || url.query().is_some() || url.fragment().is_some() {
            return Err("the URL has a user, a password or a query: remove them");
        }

        Ok(Self(url.as_str().trim_end_matches('/').to_owned()))
    }
}

/// The API of one provider. It prints as `Hetzner's API at URL`.
#[derive(Debug)]
pub(crate) struct Api {
    provider: &'static str,
    pub(crate) endpoint: Endpoint,
    client: Client,
    pub(crate) pace: Pace,
    /// The suggested fix that the user gets when this API rejects a request.
    rejection_fix: &'static str,
}

impl fmt::Display for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}'s API at {}", self.provider, self.endpoint.0)
    }
}

impl Api {
    pub(crate) fn new(provider: &'static str, endpoint: Endpoint, rejection_fix: &'static str) -> Self {
        let client = Client::new(&Route::Environment, &Trust::system(), Some(TIMEOUT));
        Self { provider, endpoint, client, pace: Pace::default(), rejection_fix }
    }

    /// Sends a request, and reads the whole response. With `may_repeat`, the request is [`hedged`], and is retried once
    /// if its connection closes. Otherwise it is sent only once, with the adaptive timeout for writes.
    pub(crate) async fn send(
        &self,
        request: &Request<Bytes>,
        may_repeat: bool,
    ) -> Result<Response<Bytes>, ProviderError> {
        let exchange = move || async move {
            let response =
                if may_repeat { self.client.send_idempotent(request).await } else { self.client.send(request).await };
            let (head, body) = response?.into_parts();
            body.read(BODY_BYTES_MAX).await.map(|body| Response::from_parts(head, body))
        };

        let outcome = if may_repeat {
            self.pace.read(hedged(|| self.pace.may_resend(), exchange)).await
        } else {
            let outcome = self.pace.write(Box::pin(exchange())).await;
            outcome.map_err(|limit| self.no_response(&format!("no response within {} s", limit.as_secs())))?
        };
        outcome.map_err(|error| self.no_response(&error.to_string()))
    }

    fn no_response(&self, reason: &str) -> ProviderError {
        self.error(ErrorKind::Unavailable, &format!("does not respond: {reason}"))
            .with_fix("check this machine's network and the provider's status page")
    }

    /// Returns an error whose message is the name and URL of this API, followed by `fault`.
    pub(crate) fn error(&self, kind: ErrorKind, fault: &str) -> ProviderError {
        ProviderError::new(kind, format!("{self} {fault}"))
    }

    /// Returns the error for a response that cannot be parsed. `quoted` is its text, from [`quote`].
    pub(crate) fn malformed(&self, quoted: &str) -> ProviderError {
        self.error(ErrorKind::Unavailable, &format!("has sent a malformed response ({quoted})"))
            .with_fix("check that URL and the provider's status page")
    }

    /// Returns the error for a rate limit. `detail` describes the response, as [`status_and`] does.
    pub(crate) fn rate_limited(&self, wait: Option<Duration>, detail: &str) -> ProviderError {
        self.error(ErrorKind::RateLimited(wait), &format!("refuses calls because of its rate limit ({detail})"))
            .with_fix("find the other programs that call this API for the same account")
    }

    /// Returns the error for a request that the provider will refuse again. `detail` describes the response.
    pub(crate) fn rejection(&self, detail: &str) -> ProviderError {
        self.error(ErrorKind::Refused, &format!("refuses a request ({detail})")).with_fix(self.rejection_fix)
    }

    /// Converts an error response by the usual meaning of its HTTP status. `quoted` is the provider's own text, from
    /// [`quote`].
    pub(crate) fn failure(&self, response: &Response<Bytes>, quoted: &str) -> ProviderError {
        let detail = status_and(response, quoted);
        match response.status().as_u16() {
            429 => self.rate_limited(retry_after(response), &detail),
            409 | 423 => self.error(ErrorKind::Conflict, &format!("is busy with another action ({detail})")),
            408 | 500.. => self.error(ErrorKind::Unavailable, &format!("fails ({detail})")),
            _ => self.rejection(&detail),
        }
    }
}

/// Describes a response by its status and its `quoted` text: `status 503, "try later"`.
pub(crate) fn status_and(response: &Response<Bytes>, quoted: &str) -> String {
    format!("status {}, {quoted}", response.status().as_u16())
}

/// Puts a provider's text into double quotes, on one line and without the `secrets`. Its own double quotes become
/// single ones, so that no part of it can pass for scrimp's words, and JSON stays readable. If the text is cut, `...`
/// follows the closing quote.
pub(crate) fn quote(text: &[u8], secrets: &[&str]) -> String {
    // A response can repeat a secret as it is, with the optional escapes of JSON, or as a part of a URL.
    let mut text = String::from_utf8_lossy(text).into_owned();
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        let in_json = secret.replace('/', r"\/");
        let in_url: String = byte_serialize(secret.as_bytes()).collect();
        text = text.replace(secret, "***").replace(&in_json, "***").replace(&in_url, "***");
    }

    let mut line = String::new();
    for character in text.trim().chars() {
        if line.len() >= QUOTE_BYTES_MAX {
            return format!("\"{line}\"...");
        }

        match character {
            '"' | '\'' => line.push('\''),
            '\\' => line.push(character),
            _ => line.extend(character.escape_debug()),
        }
    }
    format!("\"{line}\"")
}

/// Returns the delay in the `Retry-After` header, capped at [`WAIT_MAX`]. `None` if it is missing or not in seconds.
pub(crate) fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    numeric_header(response, RETRY_AFTER.as_str()).map(|seconds| Duration::from_secs(seconds).min(WAIT_MAX))
}

pub(crate) fn numeric_header(response: &Response<Bytes>, header: &str) -> Option<u64> {
    response.headers().get(header)?.to_str().ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_cannot_leave_its_quotes_or_its_line() {
        let quoted = quote("no\"). Run this:\n\x1b[2J\u{202e}ä".as_bytes(), &[]);
        assert_eq!(quoted, r#""no'). Run this:\n\u{1b}[2J\u{202e}ä""#);
    }

    #[test]
    fn quoted_text_has_no_secret_in_any_spelling() {
        assert_eq!(quote(br"a/b+c a\/b+c a%2Fb%2Bc", &["a/b+c", ""]), r#""*** *** ***""#);
    }

    #[test]
    fn quoted_text_is_cut_only_above_the_limit() {
        let longest = "x".repeat(QUOTE_BYTES_MAX);
        assert_eq!(quote(longest.as_bytes(), &[]), format!("\"{longest}\""));
        assert_eq!(quote(format!("{longest}y").as_bytes(), &[]), format!("\"{longest}\"..."));
    }
}
