//! Rules that look at a request before a backend gets it, or change the headers of its response. Each has a file in
//! `rules/`.
//!
//! | function | runs | rules |
//! |---|---|---|
//! | [`on_request`] | once | those of the balancer: ready path, ACME challenge, misdirected request, HTTPS redirect |
//! | [`on_route`] | for each route | `canonical`, `clients`, `rate`, `users`, `redirect`, `max-body` |
//! | [`on_backend`] | for each attempt | `strip-path` |
//! | [`on_response`] | once | HSTS, the `Location` of `strip-path`, `headers` |
//!
//! To add a rule, write its `apply` function in a new file, and call it in one of these. It then holds for HTTP/1 and
//! HTTP/2, towards clients and backends. The settings of the balancer are in `client.config`, and those of the
//! application in [`AppRules`].
//!
//! A rule that protects an application belongs in [`on_route`]. A request is routed again after its upload and for each
//! retry, and may then reach another application.
//!
//! A rule of the balancer is inlined and begins with the check whether it is turned on, so that a rule that is off costs
//! one branch. The others run only for applications that have a [`RuleTable`].

mod acme_challenge;
mod canonical;
mod clients;
mod headers;
mod hsts;
mod https_redirect;
pub(crate) mod max_body;
mod misdirected;
mod rate;
mod ready_path;
mod redirect;
pub(crate) mod strip_path;
mod users;

use std::ops::ControlFlow;
use std::sync::Arc;

use scrimp_model::app::{AppSettings, PathValues, ResponseValues, RuleTable, User};
use scrimp_model::backend::Backend;
use scrimp_model::pool::Pool;

use crate::forward::client::Client;
use crate::forward::route::Target;
use crate::http::answer::Answer;
use crate::http::head::{Field, RequestHead};
use crate::http::headers::Headers;
use crate::http::page::Page;
use crate::http::request::Request;

/// The decision of a request rule: the request goes on, or the client gets this answer and no backend is asked.
pub(crate) type Verdict = ControlFlow<Box<Answer>>;

/// The values of an application's keys for one request.
#[derive(Clone)]
pub(crate) struct AppRules {
    table: Arc<RuleTable>,
    /// The position of the values for the request's path in [`RuleTable::entries`].
    entry: usize,
    /// The settings of the chosen backend. `None` until there is one, and for the proxy's own responses.
    backend: Option<Arc<AppSettings>>,
    /// The user whose password the request has. A later route that has the same name and hash verifies nothing.
    user: Option<User>,
}

impl AppRules {
    /// Finds the values for a request. Returns `None` if its application has none, or if its head was freed.
    pub(crate) fn find(pool: &Pool, request: &Request) -> Option<Self> {
        let table = pool.rules.as_ref()?;
        let values = table.find(&request.path()?);
        let entry = table.entries().position(|other| std::ptr::eq(other, values))?;
        Some(Self { table: Arc::clone(table), entry, backend: None, user: None })
    }

    /// Returns the values that hold for all backends.
    pub(crate) fn values(&self) -> &PathValues {
        self.table.below.get(self.entry).unwrap_or(&self.table.base)
    }

    /// Returns the values that depend on the chosen backend.
    pub(crate) fn response(&self) -> &ResponseValues {
        self.values().response(self.backend.as_deref())
    }

    /// Returns the values for a response of the proxy, which no backend has made.
    pub(crate) fn without_backend(self) -> Self {
        Self { backend: None, ..self }
    }
}

/// The input of a rule of the balancer.
pub(crate) struct RequestContext<'a> {
    pub(crate) client: &'a Client,
    /// The head as the client has sent it. Headers such as `X-Forwarded-For` may be forged: use `target.client`.
    pub(crate) head: &'a RequestHead<'a, 'a>,
    pub(crate) target: &'a Target<'a>,
    /// The pool of the request's application, or the page that the client gets if no rule answers.
    pub(crate) pool: Result<&'a Pool, &'a Page>,
}

/// The input of a rule of an application, besides the request.
pub(crate) struct RouteContext<'a> {
    pub(crate) client: &'a Client,
    pub(crate) pool: &'a Pool,
    pub(crate) table: &'a RuleTable,
    /// The values for the request's path.
    pub(crate) values: &'a PathValues,
}

/// The input of a response rule.
pub(crate) struct ResponseContext<'a> {
    pub(crate) client: &'a Client,
    /// `None` if the request is malformed or has no route, or if its application has no rules.
    pub(crate) rules: Option<&'a AppRules>,
    pub(crate) status: u16,
    /// The headers of the backend. Empty for the proxy's own responses.
    pub(crate) fields: &'a [Field<'a>],
}

/// Applies the rules of the balancer in order, until one of them answers.
#[inline]
pub(crate) fn on_request(request: &RequestContext<'_>) -> Verdict {
    ready_path::apply(request)?;
    acme_challenge::apply(request)?;
    misdirected::apply(request)?;
    https_redirect::apply(request)
}

/// Whether [`on_route`] has anything to do: the application has rules, or an earlier route of the request had some.
#[inline]
pub(crate) fn are_needed(request: &Request, pool: &Pool) -> bool {
    pool.rules.is_some() || request.rules.is_some()
}

/// Applies the rules of an application in order, until one of them answers. They run for each route that a request gets,
/// and see its head as the client has sent it. Put the future in a box, so that other requests need no memory for it.
pub(crate) async fn on_route(client: &Client, request: &mut Request, pool: &Pool) -> Verdict {
    request.restore_head();
    let Some(rules) = AppRules::find(pool, request) else {
        request.rules = None;
        // A request whose head was freed cannot be checked.
        return if pool.rules.is_some() {
            Verdict::Break(Answer::page(Page::BadGateway))
        } else {
            Verdict::Continue(())
        };
    };
    let earlier = request.rules.replace(Box::new(rules.clone()));
    let route = &RouteContext { client, pool, table: &rules.table, values: rules.values() };
    canonical::apply(route, request)?;
    clients::apply(route, request)?;
    rate::apply(route, request)?;
    users::apply(route, request, earlier.and_then(|earlier| earlier.user)).await?;
    redirect::apply(route, request)?;
    max_body::apply(route, request)
}

/// Applies the rules that depend on the chosen backend. [`on_route`] must have run since the last attempt.
pub(crate) fn on_backend(request: &mut Request, backend: &Backend) -> Verdict {
    let Some(rules) = &mut request.rules else { return Verdict::Continue(()) };
    rules.backend = Some(Arc::clone(&backend.settings));
    strip_path::apply(request)
}

/// Applies the response rules, and returns the headers that they set. These replace headers with the same names, in
/// responses of backends and in the proxy's own. An empty value only removes. Interim responses get none, except 101.
#[inline]
pub(crate) fn on_response<'a>(response: &ResponseContext<'a>) -> Headers<'a> {
    let mut headers = Headers::default();
    hsts::apply(response, &mut headers);
    if let Some(rules) = response.rules {
        strip_path::restore_location(rules, response.fields, &mut headers);
        headers::apply(rules, response.status, &mut headers);
    }
    headers
}
