//! Sends the requests of smoke tests and page checks ([`scrimp_model::smoke`]).

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use http::header::{CONNECTION, CONTENT_LENGTH, HOST, LOCATION, SET_COOKIE, TRANSFER_ENCODING};
use http::{Request, Response, StatusCode, request};
use http_body_util::Full;
use scrimp_judge::visit;
use scrimp_model::app::Protocol;
use scrimp_model::smoke::{Page, PageResult, Scheme, SmokeTest};
use scrimp_model::tunnel::{LocalAddress, Location};
use scrimp_pools::pool::Endpoint;
use scrimp_sys::{http_client, peer, tls_client};
use scrimp_tunnel::Tunnels;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use url::{Position, Url};

/// Maximum size of a response head in HTTP/2, as in the proxy.
const HEAD_BYTES_MAX: u32 = 64 * 1024;

/// Maximum number of redirects that a page check follows for a page of the smoke test. A further redirect counts as the
/// page's result and not as an error, because the site may redirect until it gets a cookie.
const REDIRECTS_MAX: usize = 5;

/// Maximum time for reading a response body to find out whether it is truncated.
const BODY_TIME: Duration = Duration::from_millis(200);

/// Number of bytes after which reading a response body stops.
const BODY_BYTES_MAX: usize = 256 * 1024;

/// Default request headers, like those that a browser and a proxy send. The client address is reserved for
/// documentation (RFC 5737), so that no application trusts it.
const HEADERS: [(&str, &str); 6] = [
    ("user-agent", "scrimp-smoke-test"),
    ("accept", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"),
    ("accept-language", "en"),
    ("x-forwarded-for", "192.0.2.1"),
    ("x-real-ip", "192.0.2.1"),
    ("x-request-id", "scrimp-smoke-test"),
];

trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

/// The application to which a request is sent, and how to reach it.
#[derive(Clone, Copy)]
pub enum Destination<'a> {
    /// An application of this machine.
    Local(&'a Location),
    /// A backend to which this balancer sends requests: its address, its endpoint, and the tunnels in case it is
    /// reached through one.
    Backend(SocketAddr, &'a Endpoint, &'a Tunnels),
}

impl Destination<'_> {
    async fn connect(self) -> io::Result<Box<dyn Connection>> {
        Ok(match self {
            Self::Backend(_, Endpoint { tunnel: Some(target), .. }, tunnels) => Box::new(tunnels.open(target).await?),
            Self::Backend(address, ..) => Box::new(TcpStream::connect(address).await?),
            Self::Local(location) => Box::new(peer::connect(location, None).await?),
        })
    }

    /// Returns the `Host` header and the TLS server name (SNI), for an application without domains.
    fn host(self) -> (String, String) {
        let address = match self {
            Self::Backend(address, endpoint, _) => endpoint.shown_address(address),
            Self::Local(Location { address: LocalAddress::Ip(address), .. }) => *address,
            Self::Local(Location { address: socket, .. }) => return (socket.host(), socket.host()),
        };
        (address.to_string(), address.ip().to_string())
    }
}

/// One GET request, as it is sent to an application.
struct Get<'a> {
    protocol: Protocol,
    /// The `Host` header. With `None`, the address of the application is used.
    host: Option<&'a String>,
    target: &'a str,
    /// The names and values of all headers, except `Host` and `Connection`.
    headers: &'a [(Vec<u8>, Vec<u8>)],
}

impl Get<'_> {
    /// Sends the request over a new connection. Returns the response head, with the time that the application took for
    /// it in place of the body.
    async fn send(&self, destination: Destination<'_>) -> Result<Response<Duration>, PageResult> {
        let (host, server_name) = self.host.map_or_else(|| destination.host(), |host| (host.clone(), host.clone()));

        let began = Instant::now();
        let mut stream = destination.connect().await.map_err(|error| PageResult::NotSent(error.to_string()))?;
        let round_trip = began.elapsed();
        if self.protocol.is_tls() {
            let handshake =
                tls_client::connect_with_alpn(stream, &server_name, self.protocol.is_http2().then_some("h2"));
            stream = Box::new(handshake.await.map_err(PageResult::Broken)?);
        }

        let sent = Instant::now();
        let response = get(stream, self, &host).await.map_err(PageResult::Broken)?;

        // Measure only the application's time: subtract the network round trip, estimated from the connect.
        Ok(response.map(|arrived| (arrived - sent).saturating_sub(round_trip)))
    }
}

/// Returns the headers that a browser and a proxy send for `scheme` and `host`, after `changes` have replaced or removed
/// some.
fn browser_headers(scheme: Scheme, host: &str, changes: &[(String, String)]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let is_unchanged = |(name, _): &(&str, &str)| changes.iter().all(|(changed, _)| changed != name);
    let forwarded = [("x-forwarded-proto", scheme.as_str()), ("x-forwarded-host", host)];
    let unchanged = HEADERS.into_iter().chain(forwarded).filter(is_unchanged);

    let changed = changes.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let headers = unchanged.chain(changed).filter(|(_, value)| !value.is_empty());
    headers.map(|(name, value)| (name.into(), value.into())).collect()
}

/// Sends one request of a deploy's smoke test to an application of this machine.
///
/// # Errors
/// If there is no complete response in time. The error is the result of the page.
pub async fn send_request(request: &visit::Request, location: &Location) -> Result<visit::Response, PageResult> {
    let destination = Destination::Local(location);
    let host = request.host.clone().unwrap_or_else(|| destination.host().0);
    let headers = browser_headers(request.scheme, &host, &request.headers);

    let get =
        Get { protocol: request.protocol, host: request.host.as_ref(), target: &request.target, headers: &headers };
    let response = timeout(request.timeout, get.send(destination)).await;
    let response = response.unwrap_or(Err(PageResult::TimedOut(request.timeout)))?;

    let values =
        |name| response.headers().get_all(name).iter().filter_map(|value| value.to_str().ok()).map(str::to_owned);
    Ok(visit::Response {
        status: response.status().as_u16(),
        host,
        location: values(LOCATION).next(),
        cookies: values(SET_COOKIE).collect(),
    })
}

/// Requests a page for a balancer's page check, with the timeout `limit`. For a page of the smoke test, it follows
/// redirects within the application. `scheme` is the one that the page's visitors use.
pub async fn request_page(
    test: &SmokeTest,
    page: &Page,
    scheme: Scheme,
    destination: Destination<'_>,
    limit: Duration,
) -> PageResult {
    let configured_host = page.host.as_ref().filter(|host| !host.is_empty()).or(test.host.as_ref());
    let host = configured_host.cloned().unwrap_or_else(|| destination.host().0);
    let headers = if page.headers.is_empty() { browser_headers(scheme, &host, &[]) } else { page.headers.clone() };

    let work = async {
        let mut target = page.target.clone();
        let mut took = Duration::ZERO;
        let mut redirects = 0;

        loop {
            let get = Get { protocol: test.protocol, host: configured_host, target: &target, headers: &headers };
            let response = get.send(destination).await?;
            took += *response.body();

            let next = redirect(&response, &format!("{}://{host}{target}", scheme.as_str()));
            let leads_to_https = next.as_ref().is_some_and(|url| url.scheme() == "https");
            if leads_to_https && scheme == Scheme::Http && page.is_smoke_test() {
                return Ok(PageResult::MissingHttps);
            }

            let next = next.and_then(|url| test.target(&url[Position::BeforePath..Position::AfterQuery]));
            let may_follow = page.is_smoke_test() && redirects < REDIRECTS_MAX;
            match next {
                Some(next) if may_follow => target = next,
                _ => return Ok(PageResult::Status(response.status().as_u16(), took)),
            }
            redirects += 1;
        }
    };

    let (Ok(result) | Err(result)) = timeout(limit, work).await.unwrap_or(Err(PageResult::TimedOut(limit)));
    result
}

/// Returns the URL to which the response for the URL `requested` redirects, if it is on the same host.
fn redirect<T>(response: &Response<T>, requested: &str) -> Option<Url> {
    if !response.status().is_redirection() {
        return None;
    }

    let location = response.headers().get(LOCATION)?;
    let requested = Url::parse(requested).ok()?;
    let next = requested.join(location.to_str().ok()?).ok()?;

    let is_same_host = (next.host(), next.port()) == (requested.host(), requested.port());
    is_same_host.then_some(next)
}

/// Sends a request with the header `host` over `stream`. Returns the response head, with its arrival time in place of the
/// body.
async fn get(stream: Box<dyn Connection>, get: &Get<'_>, host: &str) -> Result<Response<Instant>, String> {
    let Get { protocol, target, headers, .. } = *get;
    let mut request = Request::builder();
    for (name, value) in headers {
        request = request.header(name.as_slice(), value.as_slice());
    }

    if protocol.is_http2() {
        let scheme = if protocol.is_tls() { "https" } else { "http" };
        return get_in_http2(stream, request.uri(format!("{scheme}://{host}{target}"))).await;
    }

    let request = request.uri(target).header(HOST, host).header(CONNECTION, "close").body(Full::default());
    let response = http_client::send(stream, request.map_err(|error| error.to_string())?).await;
    let (head, mut body) = response.map_err(|error| error.to_string())?.into_parts();
    let arrived = Instant::now();

    let read_body = async {
        let mut length = 0;
        while let Some(chunk) = body.chunk().await?
            && length < BODY_BYTES_MAX
        {
            length += chunk.len();
        }
        Ok::<(), http_client::ExchangeError>(())
    };

    // A truncated body is an error, but a slow one is not. Truncation is only detectable if the body has framing.
    let has_framing = [CONTENT_LENGTH, TRANSFER_ENCODING].iter().any(|name| head.headers.contains_key(name));
    if head.status.is_success() && has_framing {
        timeout(BODY_TIME, read_body).await.unwrap_or(Ok(())).map_err(|error| error.to_string())?;
    }

    Ok(Response::from_parts(head, arrived))
}

async fn get_in_http2(stream: Box<dyn Connection>, request: request::Builder) -> Result<Response<Instant>, String> {
    let request = request.body(()).map_err(|error| error.to_string())?;
    let exchange = async {
        let mut builder = h2::client::Builder::new();
        builder.max_header_list_size(HEAD_BYTES_MAX).enable_push(false);
        let (sender, connection) = builder.handshake::<_, &[u8]>(stream).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

        let mut sender = sender.ready().await?;
        sender.send_request(request, true)?.0.await
    };

    match exchange.await {
        Ok(response) => Ok(response.map(|_| Instant::now())),
        // Some gRPC servers reject a GET by resetting the stream. Treat that as status 405, not as a broken response.
        Err(error) if error.is_reset() && error.is_remote() => Response::builder()
            .status(StatusCode::METHOD_NOT_ALLOWED)
            .body(Instant::now())
            .map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}
