//! Rules: other values of an application's keys for a path inside it (`[[app.rule]]`).
//!
//! The configuration fills the fields of [`AppSettings`] and its [`Rule`]s. Each value checks itself when it is parsed, and
//! [`App::check`](super::App::check) checks how they fit together. A balancer merges the settings of all backends of a route
//! into a [`RuleTable`], which has the final values for each path.
//!
//! ```text
//! // Configuration:
//! settings.root.max_body = Some(Switch::On(bytes));
//! settings.root.headers = vec![ResponseHeader::new("X-Frame-Options", "DENY")?].try_into()?;
//! settings.rules.push(Rule { rate: Some("5/m".parse()?), ..Rule::new("/login".parse()?) });
//! app.normalize();
//! for RuleError { rule, key, message } in app.check() { ... }
//!
//! // A request. `HttpRoutes::route` has refused unclear paths already.
//! let Some(table) = &pool.rules else { return };
//! table.canonical;
//! let values = table.find(target);
//! values.clients; values.rate; values.users; values.redirect(target); values.max_body;
//! if backend.settings.strip_path { RequestPath::read(target).rest(&table.prefix) }
//! let response = values.response(Some(&backend.settings)); // `None` for the balancer's own pages
//! response.headers; response.timeout;
//! ```

mod check;
mod headers;
mod rate;
mod redirect;
mod table;
mod users;

use std::fmt;
use std::num::{NonZeroU32, NonZeroU64};
use std::str::FromStr;

pub use check::{PATHS_MAX, RULES_MAX, RuleError};
pub use headers::{ResponseHeader, ResponseHeaders};
pub use rate::{Period, Rate};
pub use redirect::Redirect;
use serde::{Deserialize, Serialize};
pub use table::{PathValues, RateLimit, ResponseValues, RuleRedirect, RuleTable};
pub use users::{PasswordHash, User, UserName, Users};

use super::encoding::{Field, HTTP, REDIRECT, RawField};
use super::{AppSettings, Clients, Protocol};
use crate::name::PathPrefix;

/// The value of a key that can also be `"off"`. In a rule, `Off` overrides the value of the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Switch<T> {
    /// `"off"`.
    Off,
    /// Any other value.
    On(T),
}

impl<T> Switch<T> {
    /// Returns the value, or `None` for `"off"`.
    #[must_use]
    pub fn on(&self) -> Option<&T> {
        match self {
            Self::Off => None,
            Self::On(value) => Some(value),
        }
    }
}

impl<T: FromStr> FromStr for Switch<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        if text == "off" { Ok(Self::Off) } else { text.parse().map(Self::On) }
    }
}

impl<T: fmt::Display> fmt::Display for Switch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::On(value) => value.fmt(f),
        }
    }
}

/// One `[[app.rule]]`. A key that is `None` has the value of the next shorter rule, or else that of the application.
/// The default is a rule for `/` that sets nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rule {
    /// The client's path, before `strip-path`. It matches whole segments, in any case.
    #[serde(skip_serializing, default = "PathPrefix::root")]
    pub path: PathPrefix,
    /// The largest body of a request, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_body: Option<Switch<NonZeroU64>>,
    /// The key `response-timeout`, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_timeout_ms: Option<NonZeroU32>,
    /// Headers of responses. They merge by name with those of shorter rules.
    #[serde(default, skip_serializing_if = "ResponseHeaders::is_empty")]
    pub headers: ResponseHeaders,
    /// The rate limit for each client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Switch<Rate>>,
    /// The number of requests that a client may send at once. It belongs to the `rate` beside it, and is not inherited
    /// without that. The default is [`Rate::count`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst: Option<NonZeroU32>,
    /// The clients that may use the path. Templates read `settings.root.clients` also if it is not set.
    #[serde(default)]
    pub clients: Option<Clients>,
    /// The users who may log in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<Switch<Users>>,
    /// Where clients are sent instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect: Option<Redirect>,
    /// The fields of a received rule that this version does not understand: see [`AppSettings::unknown_tags`].
    #[serde(skip)]
    pub unknown: Vec<RawField>,
}

impl Rule {
    /// Creates a rule that sets nothing.
    #[must_use]
    pub fn new(path: PathPrefix) -> Self {
        Self { path, ..Self::default() }
    }

    /// Whether the rule itself admits only some clients or users.
    #[must_use]
    pub fn protects(&self) -> bool {
        self.clients.as_ref().is_some_and(|clients| !clients.is_any()) || matches!(self.users, Some(Switch::On(_)))
    }

    /// Lists each key with its tag in gossip, like `AppSettings::fields`.
    pub(super) fn fields(&mut self) -> Vec<Field<'_>> {
        let Self { path: _, max_body, response_timeout_ms, headers, rate, burst, clients, users, redirect, unknown: _ } =
            self;
        let is_open = clients.as_ref().is_some_and(Clients::is_any);
        let (has_no_limit, has_no_rate) = (*max_body == Some(Switch::Off), *rate == Some(Switch::Off));
        let has_no_users = *users == Some(Switch::Off);
        vec![
            Field::required(8, "clients", clients, &Protocol::ALL).off_if(is_open),
            Field::optional(13, "max-body", max_body, HTTP).off_if(has_no_limit),
            Field::optional(14, "response-timeout", response_timeout_ms, HTTP),
            Field::optional(15, "headers", headers, HTTP),
            Field::optional(16, "rate", rate, HTTP).off_if(has_no_rate),
            Field::optional(17, "burst", burst, HTTP),
            Field::required(18, "users", users, HTTP).off_if(has_no_users),
            Field::optional(REDIRECT, "redirect", redirect, HTTP),
        ]
    }
}

impl AppSettings {
    /// Whether a key is set that a [`RuleTable`] holds.
    #[must_use]
    pub fn needs_rule_table(&self) -> bool {
        let unrestricted = Rule { clients: self.root.clients.clone().filter(Clients::is_any), ..Rule::default() };
        self.root != unrestricted || self.canonical.is_some() || self.strip_path || !self.rules.is_empty()
    }

    /// Whether the application or one of its rules asks for a password.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.user_lists().next().is_some()
    }

    pub(crate) fn user_lists(&self) -> impl Iterator<Item = &Users> {
        self.rules.iter().chain([&self.root]).filter_map(|rule| rule.users.as_ref()?.on())
    }

    /// Whether a rule gives the decoded path `other` a list of `clients` or `users` that `path` does not have. A request for
    /// `path` must then not get the content of `other`.
    #[must_use]
    pub fn bypasses(&self, path: &str, other: &str) -> bool {
        let (own, others) = (self.rules_for(path), self.rules_for(other));
        let own_clients = own.iter().find_map(|rule| rule.clients.as_ref()).or(self.root.clients.as_ref());
        let own_users = own.iter().find_map(|rule| rule.users.as_ref()).or(self.root.users.as_ref());
        let clients = others.iter().find_map(|rule| rule.clients.as_ref()).filter(|clients| !clients.is_any());
        let users = others.iter().find_map(|rule| rule.users.as_ref()).filter(|users| users.on().is_some());
        clients.is_some() && clients != own_clients || users.is_some() && users != own_users
    }

    /// Returns only `clients` and `users`, also of the rules. Settings with too many rules or users refuse all clients
    /// instead: merging them could keep a balancer busy for seconds.
    pub(crate) fn protections(&self) -> Self {
        if self.rules.len() > RULES_MAX || self.user_lists().any(|users| users.check().is_err()) {
            return Self { root: Rule { clients: Some(Clients::none()), ..Rule::default() }, ..Self::default() };
        }
        let protections = |rule: &Rule| Rule {
            clients: rule.clients.clone(),
            users: rule.users.clone(),
            ..Rule::new(rule.path.clone())
        };
        let rules = self.rules.iter().map(protections).collect();
        Self { root: protections(&self.root), rules, ..Self::default() }
    }

    /// Returns the rules that cover a path, the longest first.
    pub(crate) fn rules_for(&self, path: &str) -> Vec<&Rule> {
        let mut rules: Vec<&Rule> = self.rules.iter().filter(|rule| rule.path.covers_any_case(path)).collect();
        rules.sort_by_key(|rule| std::cmp::Reverse(rule.path.segments().count()));
        rules
    }
}

/// Returns the beginning of a text for an error message.
fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(80)]
}

#[cfg(test)]
mod tests;
