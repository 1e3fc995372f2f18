//! A small reverse proxy for `scrimp ui`: serves the status page of a node on a loopback port of the user's machine.
//!
//! Every user of that machine can connect to the port. So the first URL contains a secret, in exchange for which the
//! browser gets a cookie that all further requests need.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, COOKIE, HOST, LOCATION, SET_COOKIE};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use scrimp_admin::is_ip_or_localhost;
use tokio::net::TcpListener;

use crate::client::Client;

/// A local proxy through which the browser reads a node's status page. Its port is bound, but not served yet.
pub(crate) struct Forwarder {
    listener: TcpListener,
    address: SocketAddr,
    secret: String,
}

#[derive(Debug)]
struct Shared {
    node: Client,
    /// The cookie that authorizes requests, as `NAME=SECRET`. Cookies are not scoped by port, so the name contains the
    /// port.
    cookie: String,
    /// The path and query of the first URL, which contains the secret and sets the cookie.
    entry: String,
}

impl Forwarder {
    /// Binds the port.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub(crate) async fn bind(address: SocketAddr) -> std::io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let secret = format!("{:032x}", rand::random::<u128>());
        Ok(Self { listener, address, secret })
    }

    /// Returns the URL for the browser.
    #[must_use]
    pub(crate) fn url(&self) -> String {
        format!("http://{}/?{}", self.address, self.secret)
    }

    /// Forwards `GET` requests to `node`, until an error.
    ///
    /// # Errors
    /// If the port cannot be served any more.
    pub(crate) async fn serve(self, node: Client) -> std::io::Result<()> {
        let cookie = format!("scrimp-{}={}", self.address.port(), self.secret);
        let shared = Shared { node, cookie, entry: format!("/?{}", self.secret) };
        axum::serve(self.listener, Router::new().fallback(forward).with_state(Arc::new(shared))).await
    }
}

async fn forward(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    if request.method() != Method::GET || !host.is_some_and(is_ip_or_localhost) {
        return (StatusCode::FORBIDDEN, "this request is not allowed\n").into_response();
    }

    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    if is_equal(path, &shared.entry) {
        // With `SameSite=Strict`, the browser would not send the cookie after the redirect from a local file. `Lax` is
        // just as safe for a read-only page.
        let cookie = format!("{}; HttpOnly; SameSite=Lax; Path=/", shared.cookie);
        return (StatusCode::SEE_OTHER, [(LOCATION, "/".to_owned()), (SET_COOKIE, cookie)]).into_response();
    }

    if !has_cookie(request.headers(), &shared.cookie) {
        return (StatusCode::FORBIDDEN, "open the URL that scrimp ui has printed\n").into_response();
    }

    match shared.node.fetch(path).await {
        Ok(response) => {
            let (mut head, body) = response.into_parts();
            let kept = [CONTENT_TYPE, CONTENT_SECURITY_POLICY];
            let kept = kept.map(|name| head.headers.remove(&name).map(|value| (name, value)));
            (head.status, kept.into_iter().flatten().collect::<HeaderMap>(), body).into_response()
        }
        Err(error) => (StatusCode::BAD_GATEWAY, format!("{error}\n")).into_response(),
    }
}

fn has_cookie(headers: &HeaderMap, wanted: &str) -> bool {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
    cookies.flat_map(|cookies| cookies.split("; ")).any(|cookie| is_equal(cookie, wanted))
}

/// Compares secrets in constant time.
fn is_equal(given: &str, wanted: &str) -> bool {
    aws_lc_rs::constant_time::verify_slices_are_equal(given.as_bytes(), wanted.as_bytes()).is_ok()
}
