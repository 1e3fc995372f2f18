//! Code shared by the clients of the cloud providers' floating IP APIs: bearer tokens, pagination, and polling of
//! asynchronous actions.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{Method, Request, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::MachineId;
use crate::api::{Api, WAIT_MAX, numeric_header, quote, retry_after};
use crate::{ErrorKind, ProviderError, TokenFile};

/// The hint that the user gets when the API for a floating address rejects a request.
pub(super) const REJECTION_HINT: &str =
    "check [lb.floating-ip], and that the address and this machine are in the same project and region";

/// Maximum number of pages to read from a paginated API response. That is enough for at least 2,000 machines.
pub(super) const PAGES_MAX: u32 = 40;

/// Interval at which the status of an action, such as moving the address, is polled.
const ACTION_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for the action that moves the address. It equals the timeout of an `exec:` program.
const ACTION_TIMEOUT: Duration = Duration::from_secs(30);

/// A JSON API that authenticates requests by a bearer token.
#[derive(Debug)]
pub(super) struct JsonApi {
    pub(super) api: Api,
    token: TokenFile,
    /// Maximum time to wait after a 429 response, if that time comes from the `RateLimit-Reset` header.
    reset_wait_max: Duration,
}

/// A response of a [`JsonApi`], with any status.
pub(super) struct Reply<'a> {
    from: &'a JsonApi,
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
    pub(super) fn new(api: Api, token: TokenFile, reset_wait_max: Option<Duration>) -> Self {
        Self { api, token, reset_wait_max: reset_wait_max.unwrap_or(WAIT_MAX) }
    }

    /// Sends a request to a path below the endpoint. A response with an error status is returned as `Ok` too.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Reply<'_>, ProviderError> {
        let token = self.token.read().await?;
        let is_read = method == Method::GET;

        let request = Request::builder().method(method).uri(format!("{}{path}", self.api.endpoint.0));
        let request = request.header(AUTHORIZATION, format!("Bearer {token}")).header(ACCEPT, "application/json");
        let request = match body {
            Some(body) => request.header(CONTENT_TYPE, "application/json").body(Bytes::from(body.to_string())),
            None => request.body(Bytes::new()),
        };
        let request = request.map_err(|_| self.api.error(ErrorKind::Refused, "has an invalid URL"))?;

        let response = self.api.send(&request, is_read).await?;
        Ok(Reply { from: self, response, token })
    }

    pub(super) async fn get(&self, path: &str) -> Result<Reply<'_>, ProviderError> {
        self.call(Method::GET, path, None).await
    }

    /// Reads all pages of a list. `split` returns the items of a page, and whether another page follows. Links to the
    /// next page are not followed, so that the token goes to no other server.
    pub(super) async fn list<P: DeserializeOwned, T>(
        &self,
        path: &str,
        page_size: u32,
        split: impl Fn(P) -> (Vec<T>, bool),
    ) -> Result<Vec<T>, ProviderError> {
        let mut items = Vec::new();
        for page in 1..=PAGES_MAX {
            let reply = self.get(&format!("{path}?page={page}&per_page={page_size}")).await?;
            let (page_items, has_more) = split(reply.parse()?);
            items.extend(page_items);
            if !has_more {
                return Ok(items);
            }
        }

        Err(too_many_pages(&self.api))
    }

    /// Waits until the provider's asynchronous action in `reply` succeeds, by polling `path` followed by the action's
    /// id. Returns `false` if the API does not find the action there, and an error if the action fails or times out.
    pub(super) async fn await_action<'a>(&'a self, mut reply: Reply<'a>, path: &str) -> Result<bool, ProviderError> {
        let deadline = Deadline::new();
        loop {
            let Action { id, status } = reply.parse::<ActionBody>()?.action;
            match status.as_str() {
                "success" | "completed" => return Ok(true),
                "error" | "errored" => {
                    let fault = format!("has failed to move the address. {}", reply.message());
                    return Err(self.api.error(ErrorKind::Unavailable, fault.trim_end_matches(['.', ' '])));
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

/// The time by which the provider must have moved the floating address.
pub(super) struct Deadline(Instant);

impl Deadline {
    pub(super) fn new() -> Self {
        Self(Instant::now() + ACTION_TIMEOUT)
    }

    /// Sleeps for the polling interval, or fails if the deadline has passed.
    pub(super) async fn wait_for_next_poll(&self, api: &Api) -> Result<(), ProviderError> {
        if Instant::now() >= self.0 {
            let fault = format!("has not moved the address within {} s", ACTION_TIMEOUT.as_secs());
            return Err(api.error(ErrorKind::Unavailable, &fault));
        }

        sleep(ACTION_INTERVAL).await;
        Ok(())
    }
}

impl Reply<'_> {
    pub(super) fn status(&self) -> StatusCode {
        self.response.status()
    }

    /// Parses the JSON body of a successful response. Converts an error status to an error.
    pub(super) fn parse<T: DeserializeOwned>(&self) -> Result<T, ProviderError> {
        self.check()?;
        serde_json::from_slice(self.response.body()).map_err(|_| self.from.api.malformed())
    }

    /// Converts an error status to an error. Returns `Ok` for status 2xx.
    pub(super) fn check(&self) -> Result<(), ProviderError> {
        let JsonApi { api, token, reset_wait_max } = self.from;
        match self.status().as_u16() {
            200..=299 => Ok(()),
            401 | 403 if self.text(&["/error/code"]) == "token_readonly" => {
                Err(token.refusal(&format!("is read-only for {api}")))
            }
            401 => Err(token.refusal(&format!("is wrong or has expired: {api} refuses it"))),
            403 => Err(token.refusal(&format!("is read-only or lacks a permission: {api} refuses it"))),
            429 => {
                let reset =
                    || numeric_header(&self.response, "ratelimit-reset").map(|at| until(at).min(*reset_wait_max));
                Err(api.rate_limited(retry_after(&self.response).or_else(reset)))
            }
            _ => Err(api.failure(&self.response, &self.message())),
        }
    }

    /// Returns the provider's error message, shortened and with the token redacted. It may be empty.
    pub(super) fn message(&self) -> String {
        quote(&self.text(&["/error/message", "/action/error/message", "/message"]), &[&self.token])
    }

    /// Returns the first string that the body has at one of these JSON pointers, or an empty string.
    fn text(&self, pointers: &[&str]) -> String {
        let body: Value = serde_json::from_slice(self.response.body()).unwrap_or_default();
        pointers.iter().find_map(|pointer| body.pointer(pointer)?.as_str()).unwrap_or_default().to_owned()
    }
}

pub(super) fn too_many_pages(api: &Api) -> ProviderError {
    api.error(ErrorKind::Refused, &format!("has a list of more than {PAGES_MAX} pages"))
        .with_remedy("move the balancers into a project of their own")
}

/// Returns the id of a machine at a provider whose ids are numbers.
pub(super) fn numeric_id(machine: &MachineId) -> Result<u64, ProviderError> {
    let error = |_| ProviderError::new(ErrorKind::Refused, format!("{} is not the id of a server", machine.0));
    machine.0.parse().map_err(error)
}

/// Returns the time from now until the Unix timestamp `seconds`, or zero if that is in the past.
fn until(seconds: u64) -> Duration {
    Duration::from_secs(seconds).saturating_sub(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}
