//! Rules that look at a request before a backend gets it, or add headers to its response. Each has a file in `rules/`.
//!
//! To add a rule, write its `apply` function in a new file, and call it in [`on_request`] or [`on_response`]. It then
//! holds for HTTP/1 and HTTP/2, towards clients and backends. The settings of the balancer are in `client.config`, and
//! those of the application in `pool.settings`.
//!
//! A rule that protects an application belongs in [`on_route`]. A request is routed again after its upload and for each
//! retry, and may then reach another application.
//!
//! Rules run for every request and do no I/O. Each is inlined and begins with the check whether it is turned on, so
//! that a rule that is off costs one branch.

mod acme_challenge;
mod clients;
mod hsts;
mod https_redirect;
mod misdirected;
mod ready_path;

use std::net::IpAddr;
use std::ops::ControlFlow;

use scrimp_model::pool::Pool;

use crate::forward::client::Client;
use crate::forward::route::Target;
use crate::http::answer::Answer;
use crate::http::head::RequestHead;
use crate::http::headers::Headers;
use crate::http::page::Page;

/// The decision of a request rule: the request goes on, or the client gets this answer and no backend is asked.
pub(crate) type Verdict = ControlFlow<Box<Answer>>;

/// The input of a request rule.
pub(crate) struct RequestContext<'a> {
    pub(crate) client: &'a Client,
    /// The head as the client has sent it. Headers such as `X-Forwarded-For` may be forged: use `target.client`.
    pub(crate) head: &'a RequestHead<'a, 'a>,
    pub(crate) target: &'a Target<'a>,
    /// The pool of the request's application, or the page that the client gets if no rule answers.
    pub(crate) pool: Result<&'a Pool, &'a Page>,
}

/// The input of a rule that protects an application.
pub(crate) struct RouteContext<'a> {
    pub(crate) client: &'a Client,
    /// The address of the original client, also behind trusted proxies.
    pub(crate) address: IpAddr,
    pub(crate) pool: &'a Pool,
}

/// The input of a response rule.
pub(crate) struct ResponseContext<'a> {
    pub(crate) client: &'a Client,
    /// The pool of the request's application. `None` if the request is malformed or has no route.
    #[allow(dead_code, reason = "only rules with a setting of an application read it")]
    pub(crate) pool: Option<&'a Pool>,
}

/// Applies the request rules in order, until one of them answers.
#[inline]
pub(crate) fn on_request(request: &RequestContext<'_>) -> Verdict {
    ready_path::apply(request)?;
    acme_challenge::apply(request)?;
    misdirected::apply(request)?;
    https_redirect::apply(request)?;
    let Ok(pool) = request.pool else { return Verdict::Continue(()) };
    match on_route(&RouteContext { client: request.client, address: request.target.client, pool }) {
        Ok(()) => Verdict::Continue(()),
        Err(page) => Verdict::Break(Answer::page(page)),
    }
}

/// Applies the rules that protect an application. They run for each route that a request gets.
///
/// # Errors
/// The page that the client gets instead.
#[inline]
pub(crate) fn on_route(route: &RouteContext<'_>) -> Result<(), Page> {
    clients::apply(route)
}

/// Applies the response rules, and returns the headers that they set. These replace headers with the same names, in
/// responses of backends and in the proxy's own. Interim responses (1xx) get none.
#[inline]
pub(crate) fn on_response<'a>(response: &ResponseContext<'a>) -> Headers<'a> {
    let mut headers = Headers::default();
    hsts::apply(response, &mut headers);
    headers
}
