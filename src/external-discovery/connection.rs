//! Connections to the service registries and container engines from which backends are discovered.

use http::{Response, StatusCode};
use scrimp_model::Failure;
use scrimp_model::redact;
use scrimp_sys::http_client::{Body, ExchangeError};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::TOO_LONG;
use super::provider::BYTES_MAX;

/// Maximum size of a service registry's response. It exceeds the general limit for a list of backends, because some
/// registries use 2 KiB to describe each backend.
pub(super) const RESPONSE_BYTES_MAX: usize = 4 * BYTES_MAX;

/// Maximum size of the body of an error response.
const ERROR_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of characters of a server's error that a message quotes.
const ERROR_CHARS_MAX: usize = 200;

/// A connection to a registry.
pub(super) type Connection = Box<dyn Stream>;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Returns `response` if its status is 200. For any other status, it returns an error with the server's explanation.
pub(super) async fn require_ok(response: Result<Response<Body>, ExchangeError>) -> Result<Response<Body>, Failure> {
    let response = response.map_err(|error| error.to_string())?;
    let status = response.status();
    if status == StatusCode::OK {
        return Ok(response);
    }

    let reason = response.into_body().read(ERROR_BYTES_MAX).await.unwrap_or_default();
    // etcd and Kubernetes send their explanation in the JSON field `message`. For other servers, quote the body itself.
    let message = parse_json(&reason).ok().and_then(|error| Some(error["message"].as_str()?.to_owned()));
    let message = message.unwrap_or_else(|| String::from_utf8_lossy(&reason).into_owned());
    Err(format!("the response has status {status}: {}", printable(&message)).into())
}

/// Returns the first line of a server's error without characters that could disturb a terminal.
pub(super) fn printable(error: &str) -> String {
    let line = error.trim().lines().next().unwrap_or_default();
    redact::urls_in(line).chars().filter(|char| !char.is_control()).take(ERROR_CHARS_MAX).collect()
}

/// Reads a whole body as JSON.
pub(super) async fn read_json(response: Response<Body>) -> Result<Value, Failure> {
    let body = response.into_body().read(RESPONSE_BYTES_MAX).await.map_err(|error| error.to_string())?;
    parse_json(&body).map_err(Failure::from)
}

pub(super) fn parse_json(body: &[u8]) -> Result<Value, String> {
    serde_json::from_slice(body).map_err(|error| format!("the response is not JSON: {error}"))
}

/// A connection that is read message by message. Receiving is cancel-safe: the bytes of an incomplete message stay
/// buffered.
pub(super) struct Wire {
    connection: Connection,
    received: Vec<u8>,
}

impl Wire {
    pub(super) fn new(connection: Connection) -> Self {
        Self { connection, received: Vec::new() }
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.connection.write_all(bytes).await.map_err(|error| Failure::of(&error))
    }

    /// Returns the next message. `parse` returns the message at the start of the bytes with its length, or `None` if it
    /// is not complete.
    pub(super) async fn receive<T>(&mut self, parse: Parser<T>) -> Result<T, Failure> {
        /// Minimum free space in the buffer for each read.
        const READ_BYTES: usize = 4096;

        loop {
            if let Some((message, length)) = parse(&self.received)? {
                self.received.drain(..length);
                if self.received.is_empty() {
                    self.received = Vec::new();
                }
                return Ok(message);
            }

            if self.received.len() > RESPONSE_BYTES_MAX {
                return Err(TOO_LONG.into());
            }

            self.received.reserve(READ_BYTES.max(self.received.len()));
            let length = self.connection.read_buf(&mut self.received).await.map_err(|error| error.to_string())?;
            if length == 0 {
                return Err("the server has closed the connection".into());
            }
        }
    }
}

/// A function that parses the message at the start of a buffer. It returns the message and its length in bytes, or
/// `None` if the message is incomplete.
pub(super) type Parser<T> = fn(&[u8]) -> Result<Option<(T, usize)>, String>;
