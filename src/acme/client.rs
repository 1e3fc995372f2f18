//! Sends ACME requests to the CA.

use std::fmt;
use std::pin::Pin;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use http::header::{DATE, HeaderMap, RETRY_AFTER};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use httpdate::parse_http_date;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use scrimp_sys::http_client::{self, Route};
use scrimp_sys::tls_client::Trust;

use super::clock::{CaDate, LastCaDate};

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a response. Certificate chains have a few KiB.
const BODY_BYTES_MAX: usize = 256 * 1024;

/// Upper bound for the CA's `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The ACME error type for a rejected nonce (RFC 8555, 6.5). A retry with a new nonce may succeed.
const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";

/// An HTTP client for one CA.
#[derive(Debug, Clone)]
pub(super) struct Client {
    http: http_client::Client,
    ca_date: LastCaDate,
}

impl Client {
    /// Creates a client that trusts this machine's root certificates. It publishes the `Date` header of each response
    /// in `ca_date`.
    pub(super) fn new(ca_date: LastCaDate) -> Self {
        Self { http: http_client::Client::new(&Route::Environment, &Trust::system(), Some(REQUEST_TIMEOUT)), ca_date }
    }

    /// Fetches a JSON document with an unsigned GET request. Returns `None` if the request fails or the body is not
    /// JSON.
    pub(super) async fn get(&self, url: &str) -> Option<serde_json::Value> {
        let request = Request::get(url).body(BodyWrapper::default()).ok()?;
        let response = self.exchange(request).await.ok()?;
        if !response.status().is_success() {
            return None;
        }

        serde_json::from_slice(response.body()).ok()
    }

    async fn exchange(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<Response<Bytes>, Box<dyn std::error::Error + Send + Sync>> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();

        let response = self.http.send(&Request::from_parts(parts, body)).await?;
        self.ca_date.send_replace(Some(ca_date(response.headers())));

        let (parts, body) = response.into_parts();
        Ok(Response::from_parts(parts, body.read(BODY_BYTES_MAX).await?))
    }
}

/// Returns the `Date` header of a response, or the local time if it has none.
fn ca_date(headers: &HeaderMap) -> CaDate {
    let instant = Instant::now();
    let clock = SystemTime::now();
    let date = headers.get(DATE).and_then(|date| parse_http_date(date.to_str().ok()?).ok());
    CaDate { date: date.unwrap_or(clock), instant, clock }
}

/// A request got no complete response from the CA.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct RequestFailed(Box<dyn std::error::Error + Send + Sync>);

/// A response with an error status.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) struct Refused {
    pub(super) status: StatusCode,
    /// The type of the error (RFC 8555, 6.7), without the common prefix.
    pub(super) kind: String,
    /// The human-readable explanation.
    pub(super) detail: String,
    pub(super) retry_after: Option<Duration>,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.detail.is_empty() { write!(f, "status {}", self.status.as_u16()) } else { f.write_str(&self.detail) }
    }
}

/// Returns the CA's error response behind `error`, or `None` if the error has another cause.
pub(super) fn refused(error: &Error) -> Option<&Refused> {
    match error {
        Error::Other(cause) => cause.downcast_ref::<Refused>(),
        _ => None,
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.clone();
        Box::pin(async move {
            let response =
                client.exchange(request).await.map_err(|error| Error::Other(Box::new(RequestFailed(error))))?;
            check(response)
        })
    }
}

/// Turns error responses into a [`Refused`], which keeps `Retry-After`. `badNonce` is left to the ACME library, which
/// retries the request.
fn check(response: Response<Bytes>) -> Result<BytesResponse, Error> {
    let status = response.status();
    if status.is_client_error() || status.is_server_error() {
        let problem = serde_json::from_slice::<Problem>(response.body()).ok();
        let kind = problem.as_ref().and_then(|problem| problem.r#type.clone()).unwrap_or_default();
        if kind != BAD_NONCE {
            return Err(Error::Other(Box::new(Refused {
                status,
                kind: kind.rsplit(':').next().unwrap_or_default().to_owned(),
                detail: problem.map_or_default(|problem| describe(&problem)),
                retry_after: retry_after(response.headers()),
            })));
        }
    }

    Ok(response.map(Full::new).into())
}

/// Joins the details of an ACME problem document and its subproblems.
pub(super) fn describe(problem: &Problem) -> String {
    let more = problem.subproblems.iter().filter_map(|problem| problem.detail.clone());
    problem.detail.clone().into_iter().chain(more).collect::<Vec<_>>().join("; ")
}

/// Parses `Retry-After`, in seconds or as a date, and caps it at [`RETRY_AFTER_MAX`].
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let wait = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => parse_http_date(text).ok()?.duration_since(ca_date(headers).date).unwrap_or_default(),
    };
    Some(wait.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_bounded() {
        let date = "Mon, 19 Sep 2016 18:29:47 GMT";
        for (text, expected) in [
            ("90", Some(90)),
            ("18446744073709551615", Some(7 * 86_400)),
            ("-1", None),
            ("Mon, 19 Sep 2016 18:31:47 GMT", Some(120)),
        ] {
            let headers = HeaderMap::from_iter(
                [(RETRY_AFTER, text), (DATE, date)].map(|(name, text)| (name, text.parse().unwrap())),
            );
            assert_eq!(retry_after(&headers), expected.map(Duration::from_secs), "{text}");
        }
    }
}
