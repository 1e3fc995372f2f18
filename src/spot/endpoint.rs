//! The HTTP client for cloud metadata services.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONNECTION;
use http::uri::Authority;
use http::{Method, Request, Response};
use scrimp_model::redact;
use scrimp_sys::http_client::{Client, ExchangeError, Route};
use scrimp_sys::tls_client::Trust;

/// The link-local address of the metadata service in AWS, Google Cloud and Azure.
const DEFAULT_ADDRESS: &str = "169.254.169.254";

/// Maximum size of a response body. It is this large because Azure lists the events of a whole group of machines.
const BODY_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of characters that an error message quotes from a metadata service's response or from an invalid
/// address.
pub(super) const QUOTE_CHARS_MAX: usize = 80;

/// The address of a metadata service. It speaks HTTP without TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint(Authority);

impl Default for Endpoint {
    fn default() -> Self {
        Self(Authority::from_static(DEFAULT_ADDRESS))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}", self.0)
    }
}

impl FromStr for Endpoint {
    type Err = String;

    /// Parses `http://HOST:PORT`. The scheme and the port are optional.
    fn from_str(text: &str) -> Result<Self, String> {
        let bare = text.trim_prefix("http://").trim_end_matches('/');
        if let Ok(authority) = bare.parse::<Authority>()
            && !authority.as_str().contains('@')
            && !authority.host().is_empty()
        {
            return Ok(Self(authority));
        }

        let shown: String = redact::url(text).chars().take(QUOTE_CHARS_MAX).collect();
        Err(format!("expected the address of a metadata service, like http://169.254.169.254, found {shown:?}"))
    }
}

impl Endpoint {
    /// Sends a request on a new connection. It uses no proxy and follows no redirect, because the response must be
    /// about this machine and the request may carry a token.
    ///
    /// # Errors
    /// If the connection fails, or no complete response arrives within `timeout`. The message is for the user.
    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        timeout: Duration,
    ) -> Result<Response<String>, String> {
        self.request_with_body(method, path, headers, Bytes::new(), timeout).await
    }

    /// Like [`Self::request`], with a body.
    pub(super) async fn request_with_body(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
        timeout: Duration,
    ) -> Result<Response<String>, String> {
        let mut request = Request::builder().method(method).uri(format!("{self}{path}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.header(CONNECTION, "close").body(body);
        let request = request.map_err(|error| format!("the request for {path} is not valid: {error}"))?;

        let failed = |error| match error {
            ExchangeError::Connect(cause) => format!("cannot connect to {self}: {cause}"),
            ExchangeError::Timeout(_) => format!("{self} did not respond within {} s", timeout.as_secs()),
            error => format!("the connection to {self} failed: {error}"),
        };

        let client = Client::new(&Route::Direct, &Trust::default(), Some(timeout));
        let (head, body) = client.send(&request).await.map_err(failed)?.into_parts();
        let body = body.read(BODY_BYTES_MAX).await.map_err(failed)?;
        Ok(Response::from_parts(head, String::from_utf8_lossy(&body).into_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_a_host_with_or_without_scheme_and_port() {
        let shown = |text: &str| text.parse::<Endpoint>().map(|endpoint| endpoint.to_string());
        for (given, expected) in [
            ("http://169.254.169.254", "http://169.254.169.254"),
            ("http://[fd00:ec2::254]/", "http://[fd00:ec2::254]"),
            ("metadata.google.internal", "http://metadata.google.internal"),
            ("127.0.0.1:1338", "http://127.0.0.1:1338"),
        ] {
            assert_eq!(shown(given).unwrap(), expected);
        }

        for invalid in ["", "https://a", "http://a/b", "http://u@a", "a b"] {
            assert!(shown(invalid).is_err(), "{invalid}");
        }
    }
}
