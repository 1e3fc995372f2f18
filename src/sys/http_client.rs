//! The HTTP client for all requests of scrimp itself. Proxied requests do not pass through it.
//!
//! - [`Client`] sends requests to a URL. It pools connections, verifies certificates and supports forward proxies.
//! - [`send`] probes one given address, on a connection that the caller has opened.
//!
//! Both return a [`Body`], which is read with a size limit. No error contains a URL, because URLs may contain secrets.

pub mod aws;

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, LOCATION};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use reqwest::redirect::Policy;
use scrimp_model::network::forbidden;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::lookup_host;
use tokio_util::task::AbortOnDropHandle;
use tower::BoxError;
use tower::util::MapResultLayer;
use url::{Host, Url};

use crate::local_address::OwnAddresses;
use crate::tls_client::Trust;

/// Maximum size of a response head that `send` accepts. It equals the proxy's limit, because smoke tests request real
/// pages.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of headers that `send` accepts in a response.
const HEADERS_MAX: usize = 1000;

/// Maximum number of redirects in a row, as in Go's `net/http`.
const REDIRECTS_MAX: usize = 10;

/// Maximum number of idle connections to one server: one for normal requests, and one for a long-running watch request.
const IDLE_CONNECTIONS_MAX: usize = 2;

/// How a [`Client`] reaches its servers.
#[derive(Debug, Clone)]
pub enum Route {
    /// Through the forward proxy in `HTTPS_PROXY`, `HTTP_PROXY` or `ALL_PROXY`, if one is set. Hosts in `NO_PROXY`,
    /// `localhost` and the addresses of this machine are reached directly.
    Environment,
    /// Never through a proxy.
    Direct,
    /// Through this Unix socket. The host of a URL only fills the `Host` header.
    Socket(PathBuf),
}

/// An HTTP/1.1 client. Its clones share one connection pool.
#[derive(Debug, Clone)]
pub struct Client {
    /// The connection pool for the client's route, or the reason why it could not be built.
    routed: Result<reqwest::Client, ExchangeError>,
    /// The connection pool for servers on this machine. It bypasses forward proxies, because a proxy would resolve a
    /// loopback address to its own machine.
    loopback: Result<reqwest::Client, ExchangeError>,
    timeout: Option<Duration>,
}

/// The body of a response, which may still be arriving. Dropping it before it is complete closes the connection.
#[derive(Debug)]
pub struct Body {
    frames: BoxBody<Bytes, ExchangeError>,
    /// The task that drives the connection, if the request was made with the free function `send`. Dropping it aborts
    /// the task.
    _connection: Option<AbortOnDropHandle<()>>,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExchangeError {
    /// The request or the client's settings are not valid. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// The name lookup, the connection, the proxy or the TLS handshake failed. Nothing was sent.
    #[error("cannot connect: {0}")]
    Connect(String),
    /// The connection was closed early, or the response is not HTTP.
    #[error("{0}")]
    Connection(String),
    /// The response was not complete within the client's timeout.
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    /// A redirect was not followed.
    #[error("the server redirects {0}: use the final URL")]
    Redirect(&'static str),
    /// The body is longer than allowed.
    #[error("the response has more than {0} bytes")]
    TooLong(usize),
}

impl From<hyper::Error> for ExchangeError {
    fn from(error: hyper::Error) -> Self {
        Self::Connection(root_cause(&error))
    }
}

impl ExchangeError {
    fn new(error: reqwest::Error, timeout: Option<Duration>) -> Self {
        let error = error.without_url();
        match timeout {
            Some(timeout) if error.is_timeout() => Self::Timeout(timeout),
            _ if error.is_builder() => Self::Invalid(root_cause(&error)),
            _ if error.is_connect() => Self::Connect(root_cause(&error)),
            _ => Self::Connection(root_cause(&error)),
        }
    }
}

impl Client {
    /// Creates a client. `timeout` covers one request, from connecting to the end of the body. With `None`, a response
    /// may stream forever. If `trust` is not valid, each request fails with [`ExchangeError::Invalid`].
    #[must_use]
    pub fn new(route: &Route, trust: &Trust, timeout: Option<Duration>) -> Self {
        let tls = trust.config().map_err(ExchangeError::Invalid);
        let pool = |route: &Route| {
            let builder = reqwest::Client::builder()
                .tls_backend_preconfigured(tls.clone()?)
                .user_agent("scrimp")
                // Turn HTTP/2 and decompression off explicitly, in case a dependency enables them in reqwest.
                .http1_only()
                .no_decompression()
                .redirect(Policy::none())
                .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX);

            let builder = match route {
                Route::Environment => builder,
                Route::Direct => builder.no_proxy(),
                Route::Socket(path) => builder.no_proxy().unix_socket(path.clone()),
            };
            builder.build().map_err(|error| ExchangeError::new(error, None))
        };

        let routed = pool(route);
        let loopback = if matches!(route, Route::Environment) { pool(&Route::Direct) } else { routed.clone() };
        Self { routed, loopback, timeout }
    }

    /// Sends a request with an absolute URL once, and returns the response as soon as its head has arrived. A redirect
    /// is returned like any other response.
    ///
    /// # Errors
    /// If no response head arrives. An error status counts as a response.
    pub async fn send(&self, request: &Request<Bytes>) -> Result<Response<Body>, ExchangeError> {
        self.exchange(request.method(), &url_of(request)?, request.headers(), request.body()).await
    }

    /// Like [`Client::send`], for an idempotent request. Retries once if the connection closes without a response: a
    /// server may close an idle connection just when it is reused (RFC 9112, 9.3.1).
    ///
    /// # Errors
    /// If no response head arrives. An error status is no error.
    pub async fn send_idempotent(&self, request: &Request<Bytes>) -> Result<Response<Body>, ExchangeError> {
        self.exchange_with_retry(request.method(), &url_of(request)?, request.headers(), request.body()).await
    }

    /// Sends `GET` like [`Client::send_idempotent`], and follows up to 10 redirects. `USER:PASSWORD@` in the URL is
    /// sent as basic authentication, and only to the URL's own server. Returns the response and the final URL.
    ///
    /// # Errors
    /// If no response head arrives, or after more than 10 redirects. Also after a redirect from HTTPS to HTTP, to a
    /// metadata service, or from another machine to this one.
    pub async fn get(&self, url: &Url, accept: &'static str) -> Result<(Response<Body>, Url), ExchangeError> {
        let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
        let mut url = url.clone();

        for _ in 0..=REDIRECTS_MAX {
            let response = self.exchange_with_retry(&Method::GET, &url, &headers, &Bytes::new()).await?;
            let is_redirect = matches!(response.status().as_u16(), 301..=303 | 307 | 308);
            let next = match response.headers().get(LOCATION) {
                Some(location) if is_redirect => redirect_target(&url, &String::from_utf8_lossy(location.as_bytes()))?,
                _ => return Ok((response, url)),
            };

            check_redirect(&url, &next).await?;
            url = next;
        }
        Err(ExchangeError::Redirect("more than 10 times"))
    }

    async fn exchange_with_retry(
        &self,
        method: &Method,
        url: &Url,
        headers: &HeaderMap,
        body: &Bytes,
    ) -> Result<Response<Body>, ExchangeError> {
        match self.exchange(method, url, headers, body).await {
            Err(ExchangeError::Connection(_)) => self.exchange(method, url, headers, body).await,
            outcome => outcome,
        }
    }

    async fn exchange(
        &self,
        method: &Method,
        url: &Url,
        headers: &HeaderMap,
        body: &Bytes,
    ) -> Result<Response<Body>, ExchangeError> {
        let pool = if is_on_this_machine(url) { &self.loopback } else { &self.routed };
        let mut request =
            pool.clone()?.request(method.clone(), url.clone()).headers(headers.clone()).body(body.clone());
        let timeout = self.timeout;
        if let Some(timeout) = timeout {
            request = request.timeout(timeout);
        }

        let failed = move |error| ExchangeError::new(error, timeout);
        let response = Response::<reqwest::Body>::from(request.send().await.map_err(failed)?);
        Ok(response.map(|body| Body { frames: body.map_err(failed).boxed(), _connection: None }))
    }
}

fn url_of(request: &Request<Bytes>) -> Result<Url, ExchangeError> {
    let url = Url::parse(&request.uri().to_string());
    url.map_err(|error| ExchangeError::Invalid(format!("the URL is not valid: {error}")))
}

/// Returns whether the host of a URL is `localhost` or an address of this machine.
#[must_use]
pub fn is_on_this_machine(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(ip)) => OwnAddresses::read().contains(ip.into()),
        Some(Host::Ipv6(ip)) => OwnAddresses::read().contains(ip.into()),
        None => false,
    }
}

/// Connects to the server of a URL like a [`Client`] with [`Route::Environment`], and closes the connection without
/// sending a request.
///
/// # Errors
/// If the name lookup, the connection, the proxy or the TLS handshake fails.
pub async fn check_connection(url: &Url, trust: &Trust, timeout: Duration) -> Result<(), ExchangeError> {
    /// The error that replaces a successful connection. reqwest cannot connect without sending a request, so the
    /// connector aborts with this error as soon as it has connected.
    #[derive(Debug, thiserror::Error)]
    #[error("connected")]
    struct Connected;

    fn close<C>(connection: Result<C, BoxError>) -> Result<C, BoxError> {
        connection.and_then(|_| Err(Connected.into()))
    }

    let builder = reqwest::Client::builder()
        .tls_backend_preconfigured(trust.config().map_err(ExchangeError::Invalid)?)
        .timeout(timeout)
        .connector_layer(MapResultLayer::new(close));
    let builder = if is_on_this_machine(url) { builder.no_proxy() } else { builder };

    let failed = |error| ExchangeError::new(error, Some(timeout));
    match builder.build().map_err(failed)?.head(url.clone()).send().await {
        Err(error) if innermost(&error).is::<Connected>() => Ok(()),
        outcome => outcome.map(drop).map_err(failed),
    }
}

/// Rejects a redirect to a cloud's metadata service, or from another machine to this one, to prevent SSRF.
async fn check_redirect(from: &Url, to: &Url) -> Result<(), ExchangeError> {
    if to.host() == from.host() {
        return Ok(());
    }
    let Some(host) = to.host_str() else { return Ok(()) };

    // Allow a name that does not resolve here: a forward proxy may still be able to resolve it.
    let Ok(addresses) = lookup_host(format!("{host}:0")).await else { return Ok(()) };

    let own = OwnAddresses::read();
    for ip in addresses.map(|address| address.ip()) {
        if forbidden(ip).is_some() {
            return Err(ExchangeError::Redirect("to a link-local or reserved address"));
        }
        if own.contains(ip) && !is_on_this_machine(from) {
            return Err(ExchangeError::Redirect("to this machine"));
        }
    }
    Ok(())
}

/// Returns the URL that a `Location` header leads to. It keeps the credentials of `from` only for the same origin, or
/// for an upgrade of the same host from HTTP to HTTPS at the default ports.
fn redirect_target(from: &Url, location: &str) -> Result<Url, ExchangeError> {
    let to = from.join(location).ok().filter(|to| matches!(to.scheme(), "http" | "https"));
    let mut to = to.ok_or(ExchangeError::Redirect("to an invalid URL"))?;
    if from.scheme() == "https" && to.scheme() == "http" {
        return Err(ExchangeError::Redirect("from HTTPS to HTTP"));
    }

    let is_upgrade = to.host() == from.host() && to.scheme() == "https" && (from.port(), to.port()) == (None, None);
    let is_same_server = to.origin() == from.origin() || is_upgrade;

    // Replace any credentials in `location`. Ignore errors: they occur only for a URL without a host.
    let _ = to.set_username(if is_same_server { from.username() } else { "" });
    let _ = to.set_password(if is_same_server { from.password() } else { None });
    Ok(to)
}

/// Sends a request over `stream` and returns the response as soon as its head has arrived. The request needs a `Host`
/// header. There is no timeout.
///
/// # Errors
/// If the connection closes before the head has arrived, or if the response is not HTTP.
pub async fn send<S>(stream: S, request: Request<Full<Bytes>>) -> Result<Response<Body>, ExchangeError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    send_with_body(stream, request).await
}

/// Like [`send`], for a body that may stream. The response can arrive before its end.
///
/// # Errors
/// As for [`send`].
pub async fn send_with_body<S, B>(stream: S, request: Request<B>) -> Result<Response<Body>, ExchangeError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    B: hyper::body::Body<Data = Bytes, Error = Infallible> + Send + 'static,
{
    let (mut sender, connection) = http1::Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .handshake(TokioIo::new(stream))
        .await?;

    let connection = AbortOnDropHandle::new(tokio::spawn(async {
        // Ignore a connection error here: the caller gets it from the request or from reading the body.
        let _ = connection.await;
    }));

    let response = sender.send_request(request).await?;
    Ok(response
        .map(|incoming| Body { frames: incoming.map_err(ExchangeError::from).boxed(), _connection: Some(connection) }))
}

impl Body {
    /// Returns the next chunk of the body, or `None` at its end. Use this for streams that never end.
    ///
    /// # Errors
    /// If the connection closes before the body is complete.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, ExchangeError> {
        while let Some(frame) = self.frames.frame().await.transpose()? {
            // Skip trailers, which are the only frames without data.
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// If the connection closes before the body is complete, or if the body is longer than `bytes_max`.
    pub async fn read(mut self, bytes_max: usize) -> Result<Bytes, ExchangeError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            if bytes.len() + chunk.len() > bytes_max {
                return Err(ExchangeError::TooLong(bytes_max));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }
}

/// Returns the message of the innermost error, which is the most specific one: "connection reset by peer" instead of
/// "error reading a body from connection".
pub fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |source| innermost(source).to_string())
}

/// Returns the last error in a chain of sources.
fn innermost<'a>(mut error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn redirect_keeps_credentials_only_for_the_same_server() {
        let target = |from: &str, location| redirect_target(&from.parse().unwrap(), location).map(String::from);
        for (from, location, expected) in [
            ("http://u:p@a.test/x?token=t", "/y", "http://u:p@a.test/y"),
            ("http://u:p%40@a.test/x", "http://a.test/y", "http://u:p%40@a.test/y"),
            ("http://u:p@a.test/x", "https://a.test/x", "https://u:p@a.test/x"),
            ("http://u:p@a.test/x", "http://a.test:81/x", "http://a.test:81/x"),
            ("http://u:p@a.test/x", "https://b.test/x", "https://b.test/x"),
            ("https://u:p@a.test/x", "//b.test/x", "https://b.test/x"),
        ] {
            assert_eq!(target(from, location).as_deref(), Ok(expected));
        }
        assert_eq!(target("https://a.test/", "http://a.test/"), Err(ExchangeError::Redirect("from HTTPS to HTTP")));
        assert!(target("http://a.test/", "file:///etc/passwd").is_err());
    }

    /// Starts a server that sends the next of `responses` on each connection, and then closes that connection.
    async fn server(responses: Vec<&'static str>) -> Url {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://u:secret@{}/?token=secret", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        url.parse().unwrap()
    }

    #[tokio::test]
    async fn retries_redirects_bodies_and_time_are_bounded() {
        const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc";
        const MOVED: &str = "HTTP/1.1 301 Moved\r\nlocation: /\r\nconnection: close\r\n\r\n";
        let get = async |responses, bytes_max, timeout| {
            let client = Client::new(&Route::Direct, &Trust::default(), timeout);
            client.get(&server(responses).await, "*/*").await?.0.into_body().read(bytes_max).await
        };

        assert_eq!(get(vec!["", MOVED, OK], 3, None).await.unwrap(), "abc");
        let closed = get(vec!["", "", OK], 3, None).await.unwrap_err();
        assert_matches!(&closed, ExchangeError::Connection(text) if !text.contains("secret"), "{closed}");
        assert_eq!(get(vec![OK], 2, None).await, Err(ExchangeError::TooLong(2)));
        assert_eq!(get(vec![MOVED; 11], 3, None).await, Err(ExchangeError::Redirect("more than 10 times")));

        let timeout = Duration::from_millis(50);
        assert_eq!(get(vec![], 3, Some(timeout)).await, Err(ExchangeError::Timeout(timeout)));
    }
}
