//! A client for the admin API of a running node.

use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONNECTION, HOST};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use scrimp_admin::view::{AppsView, DoneView, ErrorView, MembersView, RoutingView, StatusView};
use scrimp_admin::{AdminAddr, VERSION_HEADER};
use scrimp_model::name::Release;
use scrimp_model::version::VERSION;
use scrimp_sys::channel_body::ChannelBody;
use scrimp_sys::http_client;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_util::either::Either;

/// Timeout for connecting, and for a `GET` request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a `POST` request. It is longer than the server's timeout for a reload.
const POST_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a response body in bytes. The response for 100 nodes with 256 applications each has about 10 MB.
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of characters of a response body that are quoted in an error message.
const REASON_CHARS_MAX: usize = 200;

/// A client for the admin API of one node. Each request opens a new connection.
#[derive(Debug, Clone)]
pub struct Client {
    address: AdminAddr,
    token: Option<String>,
}

/// A response with one JSON document in each line, which may still be arriving.
#[derive(Debug)]
pub(crate) struct Lines<'a> {
    client: &'a Client,
    body: http_client::Body,
    unread: Vec<u8>,
}

impl Lines<'_> {
    /// Returns the next line. The end of the response is an error, because the caller knows its last line.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, ClientError> {
        let address = &self.client.address;
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let parsed = serde_json::from_slice(self.unread.drain(..=end).as_slice());
                return parsed.map_err(|error| ClientError::InvalidResponse(address.clone(), error.to_string()));
            }
            if self.unread.len() > BODY_BYTES_MAX {
                return Err(ClientError::InvalidResponse(address.clone(), "a line is too long".to_owned()));
            }

            let chunk = self.client.within(POST_TIMEOUT, self.body.chunk()).await?;
            let chunk = chunk.map_err(|error| self.client.failed(error))?;
            self.unread.extend(chunk.ok_or_else(|| self.client.failed("the response ends early"))?);
        }
    }
}

/// Why a request to the admin API failed. The message is for the user of the command.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No process listens at the address.
    #[error("nothing responds at {0}: is scrimp running here? If it has another admin address, use --admin")]
    NotRunning(AdminAddr),
    /// This user has no permission to use the socket.
    #[error("no permission to connect to {0}: run this as root, or as a member of the group scrimp")]
    NotAllowed(AdminAddr),
    /// The node did not respond in time.
    #[error("{0} did not respond within {n} s", n = .1.as_secs())]
    Timeout(AdminAddr, Duration),
    /// The connection failed.
    #[error("the connection to {0} failed: {1}")]
    Connection(AdminAddr, String),
    /// The node responded with an error.
    #[error("{message}")]
    Refused {
        /// The status of the response.
        status: StatusCode,
        /// The error message.
        message: String,
    },
    /// The response comes from a node whose version is incompatible with this command.
    #[error(
        "the node at {0} runs version {1} of scrimp, and this command is version {VERSION} ({2}): upgrade the older one. \
             `scrimp reload` upgrades a node to the installed program, and \"Upgrading\" in the changelog says when it needs a restart"
    )]
    OtherVersion(AdminAddr, Release, String),
    /// The response does not come from a scrimp node.
    #[error("{0} responds, but not like scrimp ({1}): use --admin with scrimp's admin address")]
    InvalidResponse(AdminAddr, String),
}

/// The content of a response that must be an error.
#[derive(serde::Deserialize)]
enum Never {}

impl Client {
    /// Returns a client for `address`. `POST` requests carry `token` as a bearer token.
    #[must_use]
    pub fn new(address: AdminAddr, token: Option<String>) -> Self {
        Self { address, token }
    }

    /// Returns the address of the node.
    #[must_use]
    pub fn address(&self) -> &AdminAddr {
        &self.address
    }

    /// Returns whether a node listens at the address. This is also true if this user has no permission to connect.
    pub async fn is_running(&self) -> bool {
        !matches!(self.connect().await, Err(ClientError::NotRunning(_)))
    }

    /// Requests `/v1/status`.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn status(&self) -> Result<StatusView, ClientError> {
        self.get("/v1/status").await
    }

    /// Requests `/v1/members`.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn members(&self) -> Result<MembersView, ClientError> {
        self.get("/v1/members").await
    }

    /// Requests `/v1/apps`.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn apps(&self) -> Result<AppsView, ClientError> {
        self.get("/v1/apps").await
    }

    /// Requests `/v1/routing`. Returns `None` if the node is a backend.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn routing(&self) -> Result<Option<RoutingView>, ClientError> {
        self.get("/v1/routing").await
    }

    /// Sends a `GET` request and parses the JSON response.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let response = self.fetch(path).await?;
        self.read(&response)
    }

    /// Sends a `GET` request and returns the response, whatever its status.
    ///
    /// # Errors
    /// If the node does not respond.
    pub async fn fetch(&self, path: &str) -> Result<Response<Bytes>, ClientError> {
        self.send(Method::GET, path, REQUEST_TIMEOUT).await
    }

    /// Checks that the node is ready.
    ///
    /// # Errors
    /// If it is not ready, or if the request fails.
    pub async fn ready(&self) -> Result<(), ClientError> {
        let response = self.fetch("/readyz").await?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }

        let reason = String::from_utf8_lossy(response.body()).trim().chars().take(REASON_CHARS_MAX).collect::<String>();
        Err(ClientError::Refused { status, message: format!("the node is not ready: {reason}") })
    }

    /// Sends a `POST` request and returns the node's message about the result.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn post(&self, path: &str) -> Result<String, ClientError> {
        self.post_within(path, POST_TIMEOUT).await
    }

    /// Like [`Client::post`], with another timeout.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn post_within(&self, path: &str, limit: Duration) -> Result<String, ClientError> {
        let response = self.send(Method::POST, path, limit).await?;
        self.read(&response).map(|done: DoneView| done.message)
    }

    /// Sends a `POST` request whose body and response both stream. The node must send a line each minute.
    pub(crate) async fn post_for_lines(&self, path: &str, body: ChannelBody) -> Result<Lines<'_>, ClientError> {
        let stream = self.connect().await?;
        let request = self.request(Method::POST, path).map_err(|error| self.failed(error))?.map(|_| body);
        let response = self.within(POST_TIMEOUT, http_client::send_with_body(stream, request)).await?;

        let (head, body) = response.map_err(|error| self.failed(error))?.into_parts();
        if head.status.is_success() {
            return Ok(Lines { client: self, body, unread: Vec::new() });
        }

        let body =
            self.within(REQUEST_TIMEOUT, body.read(BODY_BYTES_MAX)).await?.map_err(|error| self.failed(error))?;
        self.read::<Never>(&Response::from_parts(head, body)).map(|never| match never {})
    }

    /// Parses a JSON response, and turns an error status into a [`ClientError`].
    fn read<T: DeserializeOwned>(&self, response: &Response<Bytes>) -> Result<T, ClientError> {
        let status = response.status();
        let body = response.body();

        // Only scrimp sends the version header. If it is there, an unexpected response means a version mismatch.
        let version =
            response.headers().get(VERSION_HEADER).and_then(|value| value.to_str().ok()?.parse::<Release>().ok());
        let invalid = |reason: String| match version.clone() {
            Some(version) => ClientError::OtherVersion(self.address.clone(), version, reason),
            None => ClientError::InvalidResponse(self.address.clone(), reason),
        };

        if status.is_success() {
            return serde_json::from_slice(body).map_err(|error| invalid(error.to_string()));
        }

        let is_other_version = version.as_ref().is_some_and(|version| version.as_str() != VERSION);
        Err(match serde_json::from_slice(body) {
            Ok(ErrorView { .. }) if is_other_version && status == StatusCode::NOT_FOUND => {
                invalid("it lacks this command".into())
            }
            Ok(ErrorView { error }) => ClientError::Refused { status, message: error },
            Err(_) => invalid(format!("status {status}")),
        })
    }

    async fn send(&self, method: Method, path: &str, limit: Duration) -> Result<Response<Bytes>, ClientError> {
        self.within(limit, self.exchange(method, path)).await?
    }

    async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Result<T, ClientError> {
        timeout(limit, work).await.map_err(|_| ClientError::Timeout(self.address.clone(), limit))
    }

    fn failed(&self, error: impl fmt::Display) -> ClientError {
        ClientError::Connection(self.address.clone(), error.to_string())
    }

    async fn exchange(&self, method: Method, path: &str) -> Result<Response<Bytes>, ClientError> {
        let stream = self.connect().await?;
        let request = self.request(method, path).map_err(|error| self.failed(error))?;
        let response = http_client::send(stream, request).await.map_err(|error| self.failed(error))?;

        let (head, body) = response.into_parts();
        Ok(Response::from_parts(head, body.read(BODY_BYTES_MAX).await.map_err(|error| self.failed(error))?))
    }

    fn request(&self, method: Method, path: &str) -> http::Result<Request<Full<Bytes>>> {
        let host = match &self.address {
            AdminAddr::Unix(_) => "localhost".to_owned(),
            AdminAddr::Tcp(address) => address.to_string(),
        };

        let mut request = Request::builder().uri(path).header(HOST, host).header(CONNECTION, "close");
        if method == Method::POST
            && let Some(token) = &self.token
        {
            // Pass bytes, because a `HeaderValue` from a string must be ASCII, and a token need not be.
            request = request.header(AUTHORIZATION, format!("Bearer {token}").into_bytes());
        }

        request.method(method).body(Full::default())
    }

    async fn connect(&self) -> Result<Either<UnixStream, TcpStream>, ClientError> {
        let connect = async {
            match &self.address {
                AdminAddr::Unix(socket) => UnixStream::connect(socket).await.map(Either::Left),
                AdminAddr::Tcp(address) => TcpStream::connect(address).await.map(Either::Right),
            }
        };

        let connected = timeout(REQUEST_TIMEOUT, connect).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        connected.map_err(|error| self.connect_error(&error))
    }

    fn connect_error(&self, error: &io::Error) -> ClientError {
        let address = self.address.clone();
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ClientError::NotRunning(address),
            io::ErrorKind::PermissionDenied => ClientError::NotAllowed(address),
            io::ErrorKind::TimedOut => ClientError::Timeout(address, REQUEST_TIMEOUT),
            _ => ClientError::Connection(address, error.to_string()),
        }
    }
}
