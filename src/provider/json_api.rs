//! A client for the JSON APIs that take a token, for both DNS records and floating IP addresses. It converts error
//! responses, and polls asynchronous actions.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::api::{Api, WAIT_MAX, numeric_header, quote, retry_after, status_and};
use crate::{ErrorKind, ProviderError, TokenFile};

/// Interval at which the status of an action, such as moving an address, is polled.
const ACTION_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for an asynchronous action. It equals the timeout of an `exec:` program.
const ACTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The ways in which the authentication and the errors of the providers' APIs differ.
#[derive(Debug)]
pub(crate) struct Dialect {
    /// The name of the header that carries the token, and the prefix of its value.
    pub(crate) authorization: (&'static str, &'static str),
    /// Maximum time to wait after a 429 response, if that time comes from the reset time of the rate limit.
    pub(crate) reset_wait_max: Duration,
    /// Converts an error response whose status does not have its usual meaning. Returns `None` for all others.
    pub(crate) special_error: fn(&Reply<'_>) -> Option<ProviderError>,
}

impl Dialect {
    /// The dialect of an API that takes a bearer token, and whose statuses have their usual meanings.
    pub(crate) const USUAL: Self =
        Self { authorization: ("authorization", "Bearer "), reset_wait_max: WAIT_MAX, special_error: |_| None };
}

/// A JSON API that authenticates requests by a token.
#[derive(Debug)]
pub(crate) struct JsonApi {
    pub(crate) api: Api,
    token: TokenFile,
    dialect: &'static Dialect,
}

/// A response of a [`JsonApi`], with any status.
pub(crate) struct Reply<'a> {
    from: &'a JsonApi,
    /// Whether the request was a `GET`.
    is_read: bool,
    response: Response<Bytes>,
    /// The token that the request carried, kept to redact it from the provider's messages.
    token: String,
}

/// The body of an API response that describes an asynchronous action, such as moving a floating IP.
#[derive(Deserialize)]
struct ActionBody {
    action: Action,
}

#[derive(Deserialize)]
struct Action {
    id: u64,
    status: String,
}

impl JsonApi {
    pub(crate) fn new(api: Api, token: TokenFile, dialect: &'static Dialect) -> Self {
        Self { api, token, dialect }
    }

    /// Sends a request to a path below the endpoint. A response with an error status is returned as `Ok` too.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Reply<'_>, ProviderError> {
        let token = self.token.read().await?;
        let (header, scheme) = self.dialect.authorization;

        // `DELETE` is safe to repeat: it addresses a record by its id, so a second one changes nothing. A second `POST`
        // could create a second record.
        let is_read = method == Method::GET;
        let may_repeat = is_read || method == Method::DELETE;

        let request = Request::builder().method(method).uri(format!("{}{path}", self.api.endpoint.0));
        let request = request.header(header, format!("{scheme}{token}")).header(ACCEPT, "application/json");
        let request = match body {
            Some(body) => request.header(CONTENT_TYPE, "application/json").body(Bytes::from(body.to_string())),
            None => request.body(Bytes::new()),
        };
        let request = request.map_err(|_| self.api.error(ErrorKind::Refused, "has an invalid URL"))?;

        let response = self.api.send(&request, may_repeat).await?;
        Ok(Reply { from: self, is_read, response, token })
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Reply<'_>, ProviderError> {
        self.call(Method::GET, path, None).await
    }

    /// Waits until the provider's asynchronous action in `reply` succeeds, by polling `path` followed by the action's
    /// id. Returns `false` if the API does not find the action there, and an error if the action fails or times out.
    /// `effect` is for these errors, and follows "has not", as in "has not moved the address".
    pub(crate) async fn await_action<'a>(
        &'a self,
        mut reply: Reply<'a>,
        path: &str,
        effect: &'static str,
    ) -> Result<bool, ProviderError> {
        let deadline = Deadline::new(effect);
        loop {
            let Action { id, status } = reply.parse::<ActionBody>()?.action;
            match status.as_str() {
                "success" | "completed" => return Ok(true),
                "error" | "errored" => {
                    let fault = format!("has not {effect}, because its action has failed");
                    return Err(reply.error(ErrorKind::Unavailable, &fault));
                }
                _ => deadline.wait_for_next_poll(&self.api).await?,
            }

            reply = self.get(&format!("{path}/{id}")).await?;
            if reply.status() == StatusCode::NOT_FOUND {
                return Ok(false);
            }
        }
    }
}

/// The time by which the provider must have finished an asynchronous action.
pub(crate) struct Deadline {
    at: Instant,
    /// The effect of the action, such as "moved the address".
    effect: &'static str,
}

impl Deadline {
    pub(crate) fn new(effect: &'static str) -> Self {
        Self { at: Instant::now() + ACTION_TIMEOUT, effect }
    }

    /// Sleeps for the polling interval, or fails if the deadline has passed.
    pub(crate) async fn wait_for_next_poll(&self, api: &Api) -> Result<(), ProviderError> {
        if Instant::now() >= self.at {
            let fault = format!("has not {} within {} s", self.effect, ACTION_TIMEOUT.as_secs());
            return Err(api.error(ErrorKind::Unavailable, &fault));
        }

        sleep(ACTION_INTERVAL).await;
        Ok(())
    }
}

impl Reply<'_> {
    pub(crate) fn status(&self) -> StatusCode {
        self.response.status()
    }

    pub(crate) fn has_body(&self) -> bool {
        !self.response.body().is_empty()
    }

    /// Returns the value at a JSON pointer in the body. It is `null` if there is none, or if the body is not JSON.
    pub(crate) fn field(&self, pointer: &str) -> Value {
        let body: Value = serde_json::from_slice(self.response.body()).unwrap_or_default();
        body.pointer(pointer).cloned().unwrap_or_default()
    }

    /// Parses the JSON body of a successful response. Converts an error status to an error.
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, ProviderError> {
        self.check()?;
        serde_json::from_slice(self.response.body()).map_err(|_| self.malformed())
    }

    /// Converts an error status to an error. Returns `Ok` for status 2xx.
    pub(crate) fn check(&self) -> Result<(), ProviderError> {
        if self.status().is_success() {
            return Ok(());
        }

        let JsonApi { api, dialect, .. } = self.from;
        if let Some(error) = (dialect.special_error)(self) {
            return Err(error);
        }

        Err(match self.status().as_u16() {
            401 => self.bad_token("is wrong or has expired, or lacks a permission"),
            403 if self.is_read => self.bad_token("is wrong or lacks a permission"),
            403 => self.bad_token("is read-only or lacks a permission"),
            429 => api.rate_limited(self.requested_wait(), &self.detail()),
            _ => api.failure(&self.response, &self.quoted_body()),
        })
    }

    /// Returns an error whose message is the name of the API, `fault`, and this response.
    pub(crate) fn error(&self, kind: ErrorKind, fault: &str) -> ProviderError {
        self.from.api.error(kind, &format!("{fault} ({})", self.detail()))
    }

    /// Returns the error for a request that the provider will refuse again.
    pub(crate) fn rejection(&self) -> ProviderError {
        self.from.api.rejection(&self.detail())
    }

    /// Returns the error for a token that the provider refuses. `fault` says what may be wrong with the token.
    pub(crate) fn bad_token(&self, fault: &str) -> ProviderError {
        let JsonApi { api, token, .. } = self.from;
        token.refusal(&format!("{fault}: {api} refuses it ({})", self.detail()))
    }

    /// Returns the error for a body that does not have the expected form.
    pub(crate) fn malformed(&self) -> ProviderError {
        self.from.api.malformed(&self.quoted_body())
    }

    /// Like [`Reply::malformed`], but quotes only one item of a list. A quote of a long list could end before that item.
    pub(crate) fn malformed_item(&self, item: &Value) -> ProviderError {
        self.from.api.malformed(&quote(item.to_string().as_bytes(), &[&self.token]))
    }

    /// Returns how long a 429 response asks to wait, or `None` if it does not say. Hetzner, Netlify and the hourly limit
    /// of DigitalOcean document no `Retry-After`, but only the Unix time at which the limit is reset.
    fn requested_wait(&self) -> Option<Duration> {
        let headers = ["ratelimit-reset", "x-ratelimit-reset"];
        let reset_at = headers.into_iter().find_map(|header| numeric_header(&self.response, header));
        let until_reset = reset_at.map(|at| until(at).min(self.from.dialect.reset_wait_max));

        retry_after(&self.response).or(until_reset)
    }

    fn detail(&self) -> String {
        status_and(&self.response, &self.quoted_body())
    }

    fn quoted_body(&self) -> String {
        quote(self.response.body(), &[&self.token])
    }
}

/// Returns the time from now until the Unix timestamp `seconds`, or zero if that is in the past.
fn until(seconds: u64) -> Duration {
    Duration::from_secs(seconds).saturating_sub(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}
