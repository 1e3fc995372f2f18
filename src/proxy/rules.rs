//! Executes the rules that look at a request before a backend gets it, or change the headers of its response. Each has
//! a file in `rules/`. [`scrimp_model::fate`] decides which of them apply to a request, and in which order.
//!
//! | function | runs | rules |
//! |---|---|---|
//! | [`on_request`] | once | those of the balancer: each [`Interception`] |
//! | [`on_route`] | for each route | those of the application: each [`Step`] |
//! | [`on_backend`] | for each attempt | `strip-path`, `request-headers` |
//! | [`on_response`] | once | HSTS, the `Location` of `strip-path`, `headers`, the cookies of `auth` |
//!
//! A new rule for requests begins in [`scrimp_model::fate`]. Write its `apply` function in a new file, and call it from
//! one of the functions above. It then applies to HTTP/1 and HTTP/2, towards clients and backends. The settings of the
//! balancer are in `client.config`, and those of the application in [`AppRules`].
//!
//! A rule that protects an application belongs in [`on_route`]. A request is routed again after its upload and for each
//! retry, and may then reach another application.
//!
//! A rule of the balancer is inlined and first checks whether it is enabled, so that a disabled rule costs one branch.
//! The rules of applications run only for applications that have a [`RuleTable`].

mod acme_challenge;
mod arrival;
mod auth;
mod canonical;
mod clients;
mod headers;
mod hsts;
mod https_redirect;
pub(crate) mod max_body;
mod rate;
mod ready_path;
mod redirect;
mod respond;
mod strip_path;
mod users;

use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;

pub(crate) use auth::Turns;
use scrimp_model::app::{AppSettings, BackendValues, Found, PathValues, RuleTable, User, is_same_header};
use scrimp_model::fate::{self, Fate, Interception, Step};
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::Pool;

use crate::forward::attempt::OtherRequests;
use crate::forward::cached::Forwarding;
use crate::forward::client::Client;
use crate::forward::route::Target;
use crate::http::head::{Field, RequestHead};
use crate::http::headers::Headers;
use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::http::request::Request;

/// The decision of a request rule: the request continues, or the client gets this response and no backend is contacted.
pub(crate) type Verdict = ControlFlow<Box<OwnResponse>>;

/// The method-override headers, with which a client makes an application treat a request as another method.
const OVERRIDES: [&[u8]; 3] = [b"x-http-method-override", b"x-http-method", b"x-method-override"];

/// The settings of an application that apply to one request, selected by its path and method.
#[derive(Clone)]
pub(crate) struct AppRules {
    table: Arc<RuleTable>,
    /// The index in [`RuleTable::entries`] of the access control settings (`clients`, `users` and `auth`) for this
    /// request: see [`Found::guard`].
    guard: usize,
    /// The index in [`RuleTable::entries`] of this request's settings other than access control: see [`Found::values`].
    entry: usize,
    /// The index in `table` of the settings that apply if the response is a static HTML file. `None` if none of the
    /// application's rules can depend on the file type.
    html_entry: Option<usize>,
    /// The settings of the chosen backend. `None` until there is one, and for the proxy's own responses.
    backend: Option<Arc<AppSettings>>,
    /// The request's `Host`, which the `strip-path` setting needs to rewrite the response's `Location`. It is copied
    /// here because the request's head may be freed before the response arrives.
    authority: Option<Box<str>>,
    /// The user whose password was verified. If the request is routed again and the new route has the same user name
    /// and password hash, the password is not verified again.
    user: Option<User>,
    /// The login server's approval of the request. It is reused if the request is routed again and the new route has
    /// the same login server.
    login: Option<Rc<auth::Login>>,
    /// How the cache handles the backend's response, for example whether it stores it. This is kept when the request is
    /// routed again.
    pub(crate) forwarding: Option<Rc<Forwarding>>,
}

impl AppRules {
    /// Finds the settings for a request. Returns `None` if its application has no rules, or if its head was freed.
    pub(crate) fn find(pool: &Pool, request: &Request) -> Option<Self> {
        Self::decide(pool, request).map(|(rules, _)| rules)
    }

    /// Like [`Self::find`], and also returns what the rules do with the request.
    fn decide<'p>(pool: &'p Pool, request: &Request) -> Option<(Self, Fate<'p>)> {
        let table = pool.rules.as_ref()?;
        let path = request.read_path()?;
        let method = if table.has_conditions { str::from_utf8(request.method()?).ok()? } else { "" };

        let is_override = |name: &[u8]| OVERRIDES.iter().any(|known| is_same_header(known, name));
        let has_override = table.has_conditions && request.headers().any(|(name, _)| is_override(name));
        let fate = Fate::decide(table, || request.host().unwrap_or_default(), method, &path, has_override);
        let may_depend_on_html = table.has_conditions && pool.settings.serves_files;
        let of_html = if may_depend_on_html { Some(table.find_for_html(method, &path)) } else { None };

        let position = |values: &PathValues| table.entries().position(|other| std::ptr::eq(other, values));
        let rules = Self {
            table: Arc::clone(table),
            guard: position(fate.found.guard)?,
            entry: position(fate.found.values)?,
            html_entry: of_html.and_then(position),
            backend: None,
            authority: None,
            user: None,
            login: None,
            forwarding: None,
        };
        Some((rules, fate))
    }

    fn at(&self, entry: usize) -> &PathValues {
        self.table.below.get(entry).unwrap_or(&self.table.base)
    }

    /// Returns the request's settings that are the same for every backend of its pool.
    pub(crate) fn values(&self) -> &PathValues {
        self.at(self.entry)
    }

    /// Returns the request's settings that depend on the backend chosen for it: the headers to set, and the response
    /// timeout.
    pub(crate) fn response(&self) -> &BackendValues {
        self.values().of_backend(self.backend.as_deref())
    }

    /// Like [`Self::response`], for a response that is a static HTML file. `None` if none of the application's rules
    /// can depend on the file type.
    fn response_of_html(&self) -> Option<&BackendValues> {
        Some(self.at(self.html_entry?).of_backend(self.backend.as_deref()))
    }

    /// Whether the request's path requires a login, by password (the setting `users`) or at a login server (`auth`).
    pub(crate) fn needs_login(&self) -> bool {
        [self.at(self.guard), self.values()].iter().any(|values| values.users.is_some() || values.auth.is_some())
    }

    /// Selects the settings of the backend from which a cached response came. With `None`, the values of most backends
    /// apply.
    pub(crate) fn with_settings(self, backend: Option<Arc<AppSettings>>) -> Self {
        Self { backend, ..self }
    }

    /// Stores the request's `Host`, which `strip-path` needs to rewrite the `Location` of a cached response.
    pub(crate) fn with_authority(self, request: &Request) -> Self {
        let authority = if self.table.prefix.is_root() { None } else { request.authority() };
        Self { authority: authority.map(|authority| String::from_utf8_lossy(authority).into()), ..self }
    }

    /// Drops the settings of the chosen backend, for a response that the proxy itself has produced.
    pub(crate) fn without_backend(self) -> Self {
        Self { backend: None, ..self }
    }
}

/// The input of a balancer-wide request rule, such as the HTTPS redirect.
pub(crate) struct RequestContext<'a> {
    pub(crate) client: &'a Client,
    /// The head as the client has sent it. Headers such as `X-Forwarded-For` may be forged: use `target.client`.
    pub(crate) head: &'a RequestHead<'a, 'a>,
    pub(crate) target: &'a Target<'a>,
    /// The pool of the request's application, or the error page that the client gets unless a rule responds.
    pub(crate) pool: Result<&'a Pool, &'a Page>,
}

/// The context in which an application's request rules, such as its client allowlist or rate limit, are applied to a
/// request.
pub(crate) struct RouteContext<'a> {
    pub(crate) client: &'a Client,
    pub(crate) pool: &'a Pool,
    pub(crate) table: &'a RuleTable,
    /// The application's settings for the request's path and method.
    pub(crate) found: Found<'a>,
    /// On HTTP/2, the other requests on the same client connection. They all share one limit of connections to
    /// backends.
    pub(crate) others: Option<OtherRequests<'a>>,
}

/// The input of a rule that sets response headers, such as HSTS.
pub(crate) struct ResponseContext<'a> {
    pub(crate) client: &'a Client,
    /// The application's settings for the request. `None` if the request is malformed or has no route, or if its
    /// application has no rules.
    pub(crate) rules: Option<&'a AppRules>,
    pub(crate) status: u16,
    /// The headers of the backend. Empty for the proxy's own responses.
    pub(crate) fields: &'a [Field<'a>],
}

/// Applies the rules of the balancer.
#[inline]
pub(crate) fn on_request(request: &RequestContext<'_>) -> Verdict {
    let Some(interception) = fate::intercept(request, request.head.method, request.target.path.target()) else {
        return Verdict::Continue(());
    };

    match interception {
        Interception::Readiness => ready_path::response(request.client).map_or(Verdict::Continue(()), Verdict::Break),
        Interception::Challenge(token) => Verdict::Break(acme_challenge::response(request.client, token)),
        Interception::Reserved => Verdict::Break(acme_challenge::reserved()),
        Interception::Misdirected => Verdict::Break(OwnResponse::page(Page::Misdirected)),
        Interception::Https => Verdict::Break(https_redirect::response(request)),
    }
}

/// Whether [`on_route`] has anything to do: the application has rules, the request had rules when it was routed before,
/// or it has a header with a user's identity that may be forged and need removing.
#[inline]
pub(crate) fn are_needed(request: &Request, pool: &Pool) -> bool {
    pool.rules.is_some() || request.rules.is_some() || request.has_identity()
}

/// Executes the steps of an application's rules, until one of them responds. They run each time a request is routed,
/// and see its head as the client has sent it. Box the future, so that requests without rules need no memory for it.
pub(crate) async fn on_route(
    client: &Client,
    others: Option<OtherRequests<'_>>,
    request: &mut Request,
    pool: &Pool,
) -> Verdict {
    request.restore_head();
    auth::remove_identity(client, request);

    let forwarding = request.rules.as_mut().and_then(|earlier| earlier.forwarding.take());
    let (Some(table), Some((rules, fate))) = (&pool.rules, AppRules::decide(pool, request)) else {
        request.rules = None;
        // Fail if the application has rules but the request's head was freed, because the rules cannot check it.
        return if pool.rules.is_some() {
            Verdict::Break(OwnResponse::page(Page::BadGateway))
        } else {
            Verdict::Continue(())
        };
    };

    let earlier = request.rules.replace(Box::new(AppRules { forwarding, ..rules }));
    let (mut user, mut login) = earlier.map_or((None, None), |earlier| (earlier.user, earlier.login));

    let route = &RouteContext { client, pool, table, found: fate.found, others };
    users::remove_forged_user(route, request);

    for step in fate.steps() {
        match step {
            Step::Canonical(host) => canonical::apply(route, request, host)?,
            Step::CheckClient(clients) => clients::apply(route, request, clients)?,
            Step::LimitRate(limit) => rate::apply(route, request, limit)?,
            Step::Login { users, server } => {
                let password = match users {
                    Some(users) => Some(users::apply(route, users, request, user.take()).await),
                    None => None,
                };
                match (password, server) {
                    (Some(Verdict::Continue(())), _) | (None, None) => {}
                    (_, Some(server)) => Box::pin(auth::apply(route, server, request, login.take())).await?,
                    (Some(refusal), None) => return refusal,
                }
            }
            Step::Hide => respond::hide()?,
            Step::Respond(fixed) => respond::apply(fixed)?,
            Step::Redirect(redirect) => redirect::apply(request, redirect)?,
            Step::LimitBody(limit) => max_body::apply(request, limit)?,
            // The caller takes these steps once it has the body: see `cached::respond` and `retry::until_response`.
            Step::Cache(_) | Step::Forward => {}
        }
    }

    Verdict::Continue(())
}

/// Applies the rules that depend on the chosen backend. [`on_route`] must have run since the last attempt.
pub(crate) fn on_backend(request: &mut Request, backend: &Backend) -> Verdict {
    let Some(rules) = &mut request.rules else { return Verdict::Continue(()) };
    rules.backend = Some(Arc::clone(&backend.settings));

    headers::apply_to_request(request);
    strip_path::apply(request)
}

/// Applies the response rules, and returns the headers that they set: see [`Headers::replace_in`]. The rules apply to
/// the responses of backends and to the proxy's own, but to no interim response except 101.
#[inline]
pub(crate) fn on_response<'a>(response: &ResponseContext<'a>) -> Headers<'a> {
    let mut headers = Headers::default();
    hsts::apply(response, &mut headers);
    if let Some(rules) = response.rules {
        strip_path::restore_location(rules, response.fields, &mut headers);
        if let Some(status) = rules.forwarding.as_deref().and_then(Forwarding::status) {
            headers.add("cache-status", status);
        }
        headers::apply(rules, response, &mut headers);
        if let Some(login) = &rules.login {
            auth::add_cookies(login, response.fields, &mut headers);
        }
    }

    headers
}
