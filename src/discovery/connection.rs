//! Connections to directories and container engines.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONNECTION, USER_AGENT};
use http::{Response, StatusCode, request};
use http_body_util::Full;
use rustls_pki_types::ServerName;
use scrimp_sys::http_client;
use scrimp_sys::http_client::Body;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::TOO_LONG;
use super::source::BYTES_MAX;

/// Maximum size of an answer. It has more than the list itself: some directories describe each backend with 2 KiB.
pub(super) const ANSWER_BYTES_MAX: usize = 4 * BYTES_MAX;
/// Maximum size of the body of an error.
const ERROR_BYTES_MAX: usize = 16 * 1024;
/// Maximum length of a server's error in a message.
const ERROR_CHARS_MAX: usize = 200;

/// A connection to a directory.
pub(super) type Connection = Box<dyn Stream>;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Connects to a server, with TLS if there is a connector. An IPv6 address may be in brackets.
pub(super) async fn connect(host: &str, port: u16, tls: Option<&TlsConnector>) -> Result<Connection, String> {
    let host = host.trim_matches(['[', ']']);
    let tcp = TcpStream::connect((host, port)).await.map_err(|error| format!("cannot connect: {error}"))?;
    let Some(tls) = tls else { return Ok(Box::new(tcp)) };
    let failed = |error: &dyn fmt::Display| format!("cannot connect with TLS: {error}");
    let name = ServerName::try_from(host.to_owned()).map_err(|error| failed(&error))?;
    Ok(Box::new(tls.connect(name, tcp).await.map_err(|error| failed(&error))?))
}

/// Returns a connector that trusts these authorities.
pub(super) fn tls_connector(authorities: RootCertStore) -> Result<TlsConnector, String> {
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(authorities)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Sends an HTTP request, which needs a `Host` header. See [`Directory::exchange`](crate::registry::Directory::exchange).
pub(super) async fn send(
    connection: Connection,
    request: request::Builder,
    body: Bytes,
) -> Result<Response<Body>, String> {
    let request = request.header(USER_AGENT, "scrimp").header(CONNECTION, "close").body(Full::new(body));
    let request = request.map_err(|error| format!("the request is not valid: {error}"))?;
    let response = http_client::send(connection, request).await.map_err(|error| error.to_string())?;
    let status = response.status();
    if status == StatusCode::OK {
        return Ok(response);
    }
    let reason = response.into_body().read(ERROR_BYTES_MAX).await.unwrap_or_default();
    // etcd and Kubernetes answer with JSON.
    let message = parse_json(&reason).ok().and_then(|error| Some(error["message"].as_str()?.to_owned()));
    let message = message.unwrap_or_else(|| String::from_utf8_lossy(&reason).into_owned());
    Err(format!("the answer has status {status}: {}", printable(&message)))
}

/// Returns the first line of a server's error without characters that could disturb a terminal.
pub(super) fn printable(error: &str) -> String {
    let line = error.trim().lines().next().unwrap_or_default();
    line.chars().filter(|char| !char.is_control()).take(ERROR_CHARS_MAX).collect()
}

/// Reads a whole body as JSON.
pub(super) async fn read_json(response: Response<Body>) -> Result<Value, String> {
    let body = response.into_body().read(ANSWER_BYTES_MAX).await.map_err(|error| error.to_string())?;
    parse_json(&body)
}

pub(super) fn parse_json(body: &[u8]) -> Result<Value, String> {
    serde_json::from_slice(body).map_err(|error| format!("the answer is not JSON: {error}"))
}

/// A connection with messages. The bytes of an incomplete message stay here if receiving is cancelled.
pub(super) struct Wire {
    connection: Connection,
    received: Vec<u8>,
}

impl Wire {
    pub(super) fn new(connection: Connection) -> Self {
        Self { connection, received: Vec::new() }
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.connection.write_all(bytes).await.map_err(|error| error.to_string())
    }

    /// Returns the next message. `parse` returns the message at the start of the bytes with its length, or `None` if it is
    /// not complete.
    pub(super) async fn receive<T>(&mut self, parse: Parser<T>) -> Result<T, String> {
        /// Least free space for the next bytes.
        const ROOM: usize = 4096;
        loop {
            if let Some((message, length)) = parse(&self.received)? {
                self.received.drain(..length);
                if self.received.is_empty() {
                    self.received = Vec::new();
                }
                return Ok(message);
            }
            if self.received.len() > ANSWER_BYTES_MAX {
                return Err(TOO_LONG.to_owned());
            }
            self.received.reserve(ROOM.max(self.received.len()));
            let length = self.connection.read_buf(&mut self.received).await.map_err(|error| error.to_string())?;
            if length == 0 {
                return Err("the server has closed the connection".to_owned());
            }
        }
    }
}

/// Returns the message at the start of the bytes with its length, or `None` if it is not complete.
pub(super) type Parser<T> = fn(&[u8]) -> Result<Option<(T, usize)>, String>;
