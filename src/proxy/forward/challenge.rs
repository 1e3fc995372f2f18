//! The key `challenge`: while all backends are full, clients with a visitor's cookie go first.
//!
//! As long as no request is queued, the proxy neither reads nor sets that cookie.
//!
//! An HTML page that had to wait sets the cookie too, and becomes private. Another response sets it unless a shared
//! cache may store it. If the queued requests fill the memory budget, the waiting page is sent immediately.

mod visitor;

use std::sync::Arc;
use std::time::SystemTime;

use scrimp_pools::backend::{Backend, Rank};
use scrimp_pools::pool::Pool;
use scrimp_report::RuleStep;
use visitor::Visitor;

use crate::forward::client::Client;
use crate::forward::stream::is_type;
use crate::http::head::ResponseHead;
use crate::http::headers::Header;
use crate::http::own_response::OwnResponse;
use crate::http::request::Request;

/// The page that asks a browser to wait while a site is overloaded. It contains no script, and no data from the
/// request.
///
/// The `Refresh` header must make the browser reload it. It is a frameset because, if the URL has a fragment, Chromium
/// reloads only framesets, and merely scrolls any other page.
const PAGE: &str = "<!doctype html>
<html lang=\"en\">
<meta charset=\"utf-8\">
<meta name=\"viewport\" content=\"width=device-width\">
<title>One moment</title>
<frameset><frame title=\"One moment\" src=\"data:text/html,<p style='font: 1.1em system-ui; margin: 20vh 1em; text-align: center'>\
This site is busy, and your page will load in a moment if you allow cookies.\"></frameset>
";

/// Whether a request must queue because it lacks the challenge cookie, while a request with that cookie is waiting for
/// a backend. Otherwise a pipelined request could take a freed backend connection ahead of the waiting one.
#[inline]
pub(super) fn must_wait(client: &Client, request: &mut Request, pool: &Pool) -> bool {
    let is_awaited =
        |backend: &Arc<Backend>| backend.limits.connections.is_some() && backend.load.app().next_rank() == Rank::First;
    pool.backends.first().is_some_and(is_awaited) && rank(client, request, pool) == Rank::Second
}

/// Returns the priority of a request in the queue for a backend: `Second` if it lacks a required challenge cookie. In
/// that case, also stores a new cookie in `request`, to be set in its response.
#[cold]
pub(super) fn rank(client: &Client, request: &mut Request, pool: &Pool) -> Rank {
    request.visitor_cookie = request.visitor_cookie.take().or_else(|| missing_cookie(client, request, pool));
    if request.visitor_cookie.is_some() { Rank::Second } else { Rank::First }
}

/// Returns the `Set-Cookie` value for a new challenge cookie, if the request lacks a valid one and needs it to get
/// priority in the queue.
fn missing_cookie(client: &Client, request: &Request, pool: &Pool) -> Option<Box<str>> {
    let method = str::from_utf8(request.method()?).ok()?;
    let path = request.read_path()?;
    let host = request.host()?;

    let challenges = |backend: &Backend| backend.settings.challenges(method, &path);
    if !pool.all_backends().any(|backend| challenges(backend)) {
        return None;
    }

    client.worker.with_pools(|pools| {
        let visitor = Visitor { key: &pools.cookie_key, host: &host, client: request.client, now: SystemTime::now() };
        let is_https = client.is_tls() || request.is_from_https;
        if visitor.has_cookie(request.header_values("cookie")) {
            None
        } else {
            Some(visitor.set_cookie(is_https).into())
        }
    })
}

/// Returns the response that asks a client to retry because the site is overloaded. Its status is 503, because a feed
/// reader would mistake a 200 for the feed itself.
pub(super) fn waiting_page(request: &Request) -> Box<OwnResponse> {
    let mut response = OwnResponse::message(503, "this site is busy: try again, with the cookie of this response");
    if request.accepts_html() {
        response = OwnResponse::new(503, "text/html; charset=utf-8", PAGE);
        response.headers.set("refresh", "1");
    }

    response.headers.set("retry-after", "5");
    response.headers.set("cache-control", "no-store");
    if let Some(cookie) = &request.visitor_cookie {
        response.headers.set("set-cookie", cookie.to_string());
    }

    response.by_step(RuleStep::Challenge)
}

/// Whether a shared cache may store a response (RFC 9111, 3). It would then pass the response's cookies on to other
/// clients.
pub(super) fn is_public(head: &ResponseHead<'_, '_>) -> bool {
    let directives = cache_directives(head);
    let has = |names: &[&str]| {
        directives.iter().any(|directive| names.iter().any(|name| directive.starts_with(name.as_bytes())))
    };

    let has_lifetime = if has(&["max-age"]) { !has(&["max-age=0"]) } else { values(head, "expires").next().is_some() };
    !has(&["private", "no-store"]) && (has_lifetime || has(&["public", "s-maxage"]))
}

/// Whether a shared cache may serve a response to all clients: it is public, sets no cookie, and has no `no-cache`.
pub(super) fn is_for_all(head: &ResponseHead<'_, '_>) -> bool {
    is_public(head)
        && values(head, "set-cookie").next().is_none()
        && !cache_directives(head).iter().any(|directive| directive == b"no-cache")
}

/// Returns a `Cache-Control` value that keeps an HTML page out of shared caches, so that its response can safely set
/// the challenge cookie. The browser needs that cookie for the page's assets. Returns `None` for other responses.
pub(super) fn private_cache_control(request: &Request, head: &ResponseHead<'_, '_>) -> Option<Vec<u8>> {
    let is_html = match values(head, "content-type").next() {
        Some(value) => is_type(value, b"text/html"),
        None => head.status == 304 && request.accepts_html(),
    };
    if !is_html {
        return None;
    }

    let mut directives = cache_directives(head);
    // Add no `Cache-Control` to a 304 that has none. It would replace the directives that the browser has stored.
    if directives.is_empty() && head.status == 304 {
        return None;
    }

    directives
        .retain(|directive| directive != b"public" && directive != b"private" && !directive.starts_with(b"s-maxage"));
    directives.insert(0, b"private".to_vec());
    Some(directives.join(&b", "[..]))
}

/// Whether a header is `Cache-Control`, or overrides that in a CDN or in nginx (RFC 9213).
pub(super) fn controls_caches(name: &str) -> bool {
    const NAMES: [&str; 4] = ["cache-control", "cdn-cache-control", "surrogate-control", "x-accel-expires"];
    NAMES.iter().any(|known| name.eq_ignore_ascii_case(known))
}

/// Returns the directives of `Cache-Control`, in lower case.
fn cache_directives(head: &ResponseHead<'_, '_>) -> Vec<Vec<u8>> {
    let directives = values(head, "cache-control").flat_map(|value| value.split(|byte| *byte == b','));
    directives.map(|directive| directive.trim_ascii().to_ascii_lowercase()).collect()
}

/// Returns all values of the response header `name`: those that the backend sent, and those that the application's
/// rules add.
fn values<'h>(head: &'h ResponseHead<'_, '_>, name: &'static str) -> impl Iterator<Item = &'h [u8]> {
    let fields = head.fields.iter().copied().chain(head.added.iter().map(Header::as_field));
    fields.filter(move |field| field.name.eq_ignore_ascii_case(name)).map(|field| field.value)
}
