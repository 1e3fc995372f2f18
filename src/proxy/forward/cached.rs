//! Serves a request from the cache, or fills the cache, if its application has the setting `cache`. This is phase 6 of
//! handling a request.
//!
//! ```text
//!  rules ──► anonymous? ──no──► retry ─────────────────────────────────► client
//!               ├── a fresh cached response ───────────────► deliver ──► client
//!               ├── another request fetches ──► wait ──────────┤
//!               └── retry ──► fetch: fills the cache ──────────┘
//! ```
//!
//! A fetch is an ordinary request, so outlier detection sees its result even if the client gets a stale response.
//!
//! A request that fills the cache gets `X-Request-Id`, `X-Forwarded-For` and `CDN-Loop` without the client's values. An
//! ignored query parameter stays in it if the parameter contains `;`, or if its name has another case or encoding.
//! While a deploy is watched, nothing is stored, but requests that arrive together still share one response.

mod deliver;
mod fetch;

use std::borrow::Cow;
use std::future::poll_fn;
use std::ops::ControlFlow::Break;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use deliver::Recipient;
pub(super) use fetch::Fetch;
use scrimp_model::app::without_ignored_parameters;
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::Pool;
use scrimp_report::CacheResult;
use scrimp_sys::watch::Watched as _;
use tokio::time::{Instant, sleep_until};

use crate::cache::Turn;
use crate::cache::policy::{self, Personal, RequestHeader};
use crate::forward::attempt::OtherRequests;
use crate::forward::client::Client;
use crate::forward::downstream::Server;
use crate::forward::route::{self, Route};
use crate::forward::{Outcome, retry};
use crate::http::head::ResponseHead;
use crate::http::names::is_token_byte;
use crate::http::page::Page;
use crate::http::request::{HeadEdit, Request};
use crate::rules::{self, AppRules};

/// How long a request waits for another request's fetch if a stale response is available.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// How long a request waits for another request's fetch if no stale response is available. Also how long a request
/// waits for its own fetch before it gets a stale response.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// Maximum length of the name of a header or cookie in `Cache-Status`.
const NAME_BYTES_MAX: usize = 64;

/// How the cache handles the response to a request that goes to a backend.
pub(crate) enum Forwarding {
    /// The response is not stored.
    Bypass {
        /// The value of `Cache-Status`. `None` if the request's path has no `cache`.
        status: Option<String>,
        /// For a request such as a POST: the cache key of the URL, whose cached responses become stale if it succeeds.
        changes: Option<Vec<u8>>,
    },
    Fetch(Rc<Fetch>),
}

impl Forwarding {
    /// Returns the value of `Cache-Status` (RFC 9211).
    pub(crate) fn status(&self) -> Option<String> {
        match self {
            Self::Bypass { status, .. } => status.clone(),
            Self::Fetch(fetch) => Some(fetch.status()),
        }
    }

    /// Updates the cache when a backend's response head arrives. Call it before any rule has changed the head.
    #[cold]
    pub(super) fn on_response(
        &self,
        client: &Client,
        rules: &AppRules,
        backend: &Arc<Backend>,
        head: &ResponseHead<'_, '_>,
    ) {
        match self {
            Self::Bypass { changes: Some(key), .. } if head.status < 400 => client.worker.shared.cache.invalidate(key),
            Self::Bypass { .. } => {}
            Self::Fetch(fetch) => fetch.on_response(&client.worker.shared.cache, rules, backend, head),
        }
    }
}

/// Returns the state of the cache fill, if the request was sent to a backend to fill the cache.
pub(super) fn fetch_of(request: &Request) -> Option<&Fetch> {
    match request.rules.as_ref()?.forwarding.as_deref()? {
        Forwarding::Fetch(fetch) => Some(fetch),
        Forwarding::Bypass { .. } => None,
    }
}

/// Removes the cookies, the prefetch headers and the ignored query parameters from a request that fills the cache. Does
/// nothing for other requests. Call it after the backend is chosen, because sticky sessions need their cookie.
pub(super) fn remove_ignored(request: &mut Request) {
    let Some(fetch) = fetch_of(request) else { return };

    let query = fetch.query().to_vec();
    request.edit_head(&HeadEdit { query: Some(&query), removed: &policy::WITHHELD, ..HeadEdit::default() });
}

/// Like [`retry::until_response`], but serves the request from the cache if possible.
pub(super) async fn respond<S: Server>(
    client: &Client,
    others: Option<OtherRequests<'_>>,
    server: &mut S,
    request: &mut Request,
    route: Option<Route>,
) -> Result<Outcome, Page> {
    let pool = route.map_or_else(|| route::find_again(client, request), Ok)?.pool;
    if let Break(response) = rules::on_route(client, others, request, &pool).await {
        return Ok(Outcome::OwnResponse(response));
    }

    let mut headers: Vec<RequestHeader<'_>> = request.headers().collect();
    let key = key(client, request, &headers, &pool);
    let mut status = None;

    if let Some(recipient) = Recipient::new(client, request) {
        let foreign = headers.iter().copied().filter(|header| !policy::is_own_origin(*header, request.authority()));
        let personal = policy::find_personal(foreign, &pool.settings.cache_ignore);
        let bypass_reason = bypass_reason(client, request, &pool);

        // Only an anonymous request loses its cookies. With `Vary: Cookie`, a logged-in user would otherwise get the
        // page for anonymous visitors.
        if personal.is_none() {
            headers.retain(|(name, _)| !policy::is_withheld(name));
        }

        // A request with cookies may get a cached response too, but only one that is marked as public.
        if bypass_reason.is_none()
            && !matches!(personal, Some(Personal::Header(_)))
            && let Some(cached) = client.worker.shared.cache.find(&key, &headers)
            && cached.is_fresh(recipient.limit, Instant::now())
            && (personal.is_none() || cached.response.terms.is_public)
        {
            let sent = recipient.send_cached(server, &headers, cached, CacheResult::Hit).await;
            return Ok(sent.record(client, request, &pool));
        }

        let Some(detail) = bypass_reason.map(str::to_owned).or_else(|| personal.map(describe)) else {
            return Box::pin(miss(&recipient, others, server, request, &pool, &key)).await;
        };

        let reason = if request.is_get_or_head() { "bypass" } else { "method" };
        status = Some(format!("scrimp; fwd={reason}; detail={detail}"));
        count(client, request, &pool, CacheResult::Bypass);

        // No cache could serve the other methods. Counting them would hide the reasons that the user can change.
        if request.is_get_or_head() {
            client.worker.shared.counters.bypass_reasons.add(pool.owner, &pool.app, &detail);
        }
    }

    let is_safe = matches!(request.method(), Some(b"GET" | b"HEAD" | b"OPTIONS" | b"TRACE"));
    begin_forwarding(request, Forwarding::Bypass { status, changes: (!is_safe).then_some(key) });
    Box::pin(retry::until_response(client, others, server, request, None)).await
}

/// Handles a cache miss of a request that has no personalizing header or cookie. It either fetches the response from a
/// backend, or waits for another request that is already fetching it.
async fn miss<S: Server>(
    recipient: &Recipient<'_>,
    others: Option<OtherRequests<'_>>,
    server: &mut S,
    request: &mut Request,
    pool: &Pool,
    key: &[u8],
) -> Result<Outcome, Page> {
    let Recipient { client, limit, .. } = *recipient;
    let cache = &client.worker.shared.cache;
    let began = Instant::now();
    let headers: Vec<RequestHeader<'_>> = request.headers().filter(|(name, _)| !policy::is_withheld(name)).collect();
    let find_stale = || cache.find(key, &headers).filter(|cached| cached.allows_stale(limit));
    let is_unavailable = pool.is_last_resort || pool.backends.is_empty() || pool.are_backends_full();
    let mut may_wait = !limit.is_zero();

    let (cached, result) = loop {
        let mut fetched = match cache.take_turn(pool.owner, key, &headers, limit, may_wait) {
            Turn::Hit(cached) => break (cached, CacheResult::Hit),
            Turn::Wait(fetched) => fetched,
            Turn::Fetch(fill) => {
                // A response to HEAD has no body to store. Give up the right to fill the cache entry now, so that no
                // other request waits for this one.
                let fill = if request.is_head {
                    drop(fill);
                    None
                } else {
                    Some(fill)
                };

                let fetch = Fetch::new(recipient, pool, &target(request, pool), &headers, fill, find_stale());
                begin_forwarding(request, Forwarding::Fetch(Rc::clone(&fetch)));
                let stale_at = if is_unavailable { began } else { began + LONG_WAIT };
                return Box::pin(fetch.run(recipient, others, server, request, pool, stale_at)).await;
            }
        };

        let wait = match find_stale() {
            Some(_) if is_unavailable => Duration::ZERO,
            Some(_) => SHORT_WAIT,
            None => LONG_WAIT,
        };

        // If the other request's fetch is abandoned, or its response does not match this request (`Vary`), this request
        // may wait for the next fetch. After a backend failure or a timeout, it does not wait again.
        may_wait = tokio::select! {
            sent = fetched.changed() => sent.is_err() || fetched.get().is_some(),
            () = sleep_until(began + wait) => false,
            () = poll_fn(|cx| server.poll_client_gone(cx)) => return Ok(Outcome::ClientGone),
        };

        if let Some(cached) = fetched.get().filter(|cached| cached.fits(&headers)) {
            break (cached, CacheResult::Hit);
        }

        if !may_wait && let Some(cached) = find_stale().filter(|cached| !cached.is_fresh(limit, Instant::now())) {
            break (cached, CacheResult::Stale);
        }
    };

    let sent = recipient.send_cached(server, &headers, cached, result).await;
    Ok(sent.record(client, request, pool))
}

/// Returns the cache key of a request's URL. It includes `X-Forwarded-Proto` and `X-Forwarded-Host`, because a trusted
/// proxy may pass on forged values, which must not poison the responses for other clients.
fn key(client: &Client, request: &Request, headers: &[RequestHeader<'_>], pool: &Pool) -> Vec<u8> {
    let target = target(request, pool);
    let forwarded = headers.iter().filter(|(name, _)| matches!(*name, b"x-forwarded-proto" | b"x-forwarded-host"));
    let parts = [pool.app.as_str().as_bytes(), request.authority().unwrap_or_default(), &target[..]];

    let mut key = Vec::with_capacity(128);
    key.extend(client.port.get().to_be_bytes());
    for part in parts.into_iter().chain(forwarded.map(|(_, value)| *value)) {
        key.extend_from_slice(part);
        key.push(b'\n');
    }
    key
}

/// Returns the path and the query of a request, without the parameters in `cache-ignore`.
fn target<'r>(request: &'r Request, pool: &Pool) -> Cow<'r, [u8]> {
    let (_, line) = request.host_and_line().unwrap_or_default();
    let after_method = &line[request.method().map_or(0, <[u8]>::len)..];
    without_ignored_parameters(after_method.trim_ascii_start(), &pool.settings.cache_ignore)
}

/// Returns why a request must bypass the cache, as a `detail` of `Cache-Status`. `policy::find_personal` checks its
/// headers separately.
fn bypass_reason(client: &Client, request: &Request, pool: &Pool) -> Option<&'static str> {
    // After NTLM authentication, the connection itself is logged in, so its requests are personal without any header.
    let is_logged_in = request.has_identity() || !client.private_connections.is_empty();

    let reasons = [
        ("method", !request.is_get_or_head()),
        ("body", request.length.has_body() || request.framing().expects_continue),
        ("stream", request.is_upgrade() || request.expects_stream()),
        ("login", is_logged_in || request.rules.as_deref().is_some_and(AppRules::needs_login)),
        ("maintenance", pool.is_in_maintenance()),
    ];
    reasons.into_iter().find(|(_, applies)| *applies).map(|(detail, _)| detail)
}

/// Returns the `detail` of `Cache-Status` for a personal header or cookie, such as `cookie:sessionid`.
fn describe(personal: Personal<'_>) -> String {
    let (kind, name) = match personal {
        Personal::Header(name) => ("header", name.to_ascii_lowercase()),
        Personal::Cookie(name) => ("cookie", name.to_vec()),
    };

    let name: String =
        name.into_iter().take(NAME_BYTES_MAX).take_while(|byte| is_token_byte(*byte)).map(char::from).collect();
    format!("{kind}:{name}")
}

fn begin_forwarding(request: &mut Request, forwarding: Forwarding) {
    if let Some(rules) = &mut request.rules {
        rules.forwarding = Some(Rc::new(forwarding));
    }
}

fn count(client: &Client, request: &mut Request, pool: &Pool, result: CacheResult) {
    client.worker.shared.counters.cache[result as usize].inc(pool.owner, &pool.app);
    request.log(|entry| entry.set_cache(pool.app.clone(), result));
}
