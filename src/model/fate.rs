//! Decides what happens to an HTTP request. The proxy executes the decision, `scrimp explain` prints it, and the smoke
//! test of a deploy follows it.
//!
//! [`Fate::steps`] has the order of an application's rules. One decision comes before them, because it needs no route.
//! One comes after them, because it depends on the backend:
//!
//! | function | decides | result |
//! |---|---|---|
//! | [`intercept`] | once | the balancer's own response, if any: ready path, ACME challenge, HTTPS redirect |
//! | [`Fate::decide`] | for each [route](crate::routing) | the [`Step`]s |
//! | [`strip_path`] | for each backend with `strip-path` | the path that it gets, or a response |
//!
//! # Adding a rule
//!
//! 1. Add a variant to [`Step`], and give it its position in [`Fate::steps`]. That must be before `Cache`, because the
//!    proxy runs the cache and the forwarding after all other steps.
//! 2. The compiler now demands an arm in `src/proxy/rules.rs`, `src/admin/explain/rules.rs`, `src/judge/visit.rs` and
//!    `src/translate/layout.rs`. Keep these matches free of wildcards.
//! 3. Add the key to the random sites of `tests/proxy/fate.rs`, which checks that the first three agree.

mod interception;
mod stripping;

use std::num::NonZeroU64;
use std::time::Duration;

pub use interception::{Arrival, Interception, intercept};
pub use stripping::{Stripped, strip_path, without_prefix};

use crate::app::{Clients, FixedResponse, Found, LoginServer, RateLimit, RuleRedirect, RuleTable, Users};
use crate::name::Hostname;
use crate::path::RequestPath;

/// One thing that a balancer does with a request on its route. The first step that responds ends the request.
#[derive(Debug, Clone, Copy)]
pub enum Step<'t> {
    /// `canonical`: redirect to the same URL at this host.
    Canonical(&'t Hostname),
    /// `clients`: respond with 403, unless this list admits the client.
    CheckClient(&'t Clients),
    /// `rate`: respond with 429 if the client has exceeded this limit.
    LimitRate(&'t RateLimit),
    /// Require a login. At least one field is set. While backends disagree, both may be, and either admits the request.
    Login {
        /// `users`: those whose password is accepted.
        users: Option<&'t Users>,
        /// `auth`: the login server, which is asked if no password was accepted.
        server: Option<&'t LoginServer>,
    },
    /// `dotfiles`: respond with 404.
    Hide,
    /// `respond`: send this response.
    Respond(&'t FixedResponse),
    /// `redirect`: redirect to [`RuleRedirect::location`].
    Redirect(&'t RuleRedirect),
    /// `max-body`: respond with 413 if the body has more bytes than this.
    LimitBody(NonZeroU64),
    /// `cache`: respond from the cache if possible. A stored response is fresh for at most this time.
    Cache(Duration),
    /// Choose a backend, and send it the request. This is always the last step.
    Forward,
}

/// What the rules of an application do with one request. It does not borrow the request, which a step may change.
#[derive(Debug, Clone, Copy)]
pub struct Fate<'t> {
    /// The settings for the request's path and method.
    pub found: Found<'t>,
    /// The canonical host, if the request is for another one.
    canonical: Option<&'t Hostname>,
    redirect: Option<&'t RuleRedirect>,
    is_hidden: bool,
}

impl<'t> Fate<'t> {
    /// Decides the fate of a request whose route has the rules `table`.
    ///
    /// `host` returns the host in lower case, and is called only if a rule needs it. `has_override` is whether the
    /// request has a method override header, such as `X-HTTP-Method-Override`.
    #[inline]
    #[must_use]
    pub fn decide<H: AsRef<str>>(
        table: &'t RuleTable,
        host: impl FnOnce() -> H,
        method: &str,
        path: &RequestPath<'_>,
        has_override: bool,
    ) -> Self {
        let found = table.find(method, path, has_override);
        // `OPTIONS *` has no URL that could be redirected.
        let has_url = path.target().starts_with('/');

        Self {
            found,
            canonical: table.canonical.as_ref().filter(|canonical| has_url && canonical.as_str() != host().as_ref()),
            redirect: found.values.redirect.as_ref().filter(|_| has_url),
            is_hidden: table.hides(path),
        }
    }

    /// Returns the steps in their order, without allocating. The access checks come before the fixed responses, so that
    /// those reveal nothing about a protected path.
    #[inline]
    pub fn steps(self) -> impl Iterator<Item = Step<'t>> {
        let Found { guard, values } = self.found;
        let users = guard.users.as_ref();
        let server = guard.auth.as_ref();

        let steps = [
            self.canonical.map(Step::Canonical),
            guard.clients.as_ref().map(Step::CheckClient),
            values.rate.as_ref().map(Step::LimitRate),
            (users.is_some() || server.is_some()).then_some(Step::Login { users, server }),
            self.is_hidden.then_some(Step::Hide),
            self.found.respond().map(Step::Respond),
            self.redirect.map(Step::Redirect),
            values.max_body.map(Step::LimitBody),
            values.cache.map(Step::Cache),
            Some(Step::Forward),
        ];
        steps.into_iter().flatten()
    }
}

/// Whether a balancer accepts requests with this method at all. It responds to the others with 405, before any rule.
#[inline]
#[must_use]
pub fn is_allowed_method(method: &str) -> bool {
    !matches!(method, "CONNECT" | "TRACE")
}
