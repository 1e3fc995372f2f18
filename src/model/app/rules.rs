//! Rules (`[[app.rule]]`), which override an application's keys for some of its paths.
//!
//! The configuration fills the fields of [`AppSettings`] and its [`Rule`]s. Each value checks itself when it is parsed,
//! and [`App::check`](super::App::check) checks how they fit together. A balancer merges the settings of all backends
//! of a route into a [`RuleTable`], which has the final values for each path.
//!
//! ```text
//! // Configuration:
//! settings.root.max_body = Some(Switch::On(bytes));
//! settings.root.headers = vec![FixedHeader::new("X-Frame-Options", "DENY")?].try_into()?;
//! settings.rules.push(Rule { rate: Some("5/m".parse()?), ..Rule::new("/login".parse()?) });
//! app.normalize();
//! for RuleError { rule, key, message } in app.check() { ... }
//! ```
//!
//! [`fate`](crate::fate) turns the table into the steps for one request.

mod cases;
mod check;
mod conditions;
mod headers;
mod rate;
mod redirect;
mod respond;
mod table;
mod users;

use std::collections::BTreeSet;
use std::fmt;
use std::num::{NonZeroU32, NonZeroU64};
use std::str::FromStr;

pub use cases::{Case, Place, count_cases};
pub use check::{PATHS_MAX, RULES_MAX, RuleError};
pub(crate) use conditions::RuleInput;
pub use conditions::{Extension, Method};
pub use headers::{FixedHeader, FixedHeaders, is_identity_header, is_same_header};
pub use rate::{Period, Rate};
pub use redirect::Redirect;
pub use respond::FixedResponse;
use serde::{Deserialize, Serialize};
pub use table::{BackendValues, Found, LoginServer, PathValues, RateLimit, RuleRedirect, RuleTable};
pub use users::{PasswordHash, User, UserName, Users};

use super::encoding::{Field, RawField};
use super::{AppSettings, Clients};
use crate::name::{Hostname, PathPrefix};
use crate::site_keys::app_key;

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

/// One `[[app.rule]]`. A key that is `None` has the value of the next less specific rule, or else that of the
/// application. The default is a rule for `/` that sets nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rule {
    /// The path prefix as the client sends it, before `strip-path`. It matches whole segments, ignoring case. If it
    /// ends with a slash, the path without that slash gets only the rule's protections.
    #[serde(skip_serializing, default = "PathPrefix::root")]
    pub path: PathPrefix,
    /// Whether the rule applies only to `path` exactly as it is written. Its protections still cover variants of `path`
    /// in another case or with a trailing slash.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exact: bool,
    /// The file extensions that the rule applies to. Empty means all.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub extensions: BTreeSet<Extension>,
    /// The methods that the rule applies to. Empty means all.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub methods: BTreeSet<Method>,
    /// The largest body of a request, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_body: Option<Switch<NonZeroU64>>,
    /// How long to wait for a backend's response, in milliseconds (the setting `response-timeout`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_timeout_ms: Option<NonZeroU32>,
    /// Response headers to set or remove. They merge by name with those of less specific rules.
    #[serde(default, skip_serializing_if = "FixedHeaders::is_empty")]
    pub headers: FixedHeaders,
    /// Request headers to set or remove. They merge by name with those of less specific rules.
    #[serde(default, skip_serializing_if = "FixedHeaders::is_empty")]
    pub request_headers: FixedHeaders,
    /// The rate limit for each client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Switch<Rate>>,
    /// The number of requests that a client may send at once. It belongs to the `rate` of the same rule, and is
    /// inherited only together with it. The default is [`Rate::count`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst: Option<NonZeroU32>,
    /// The clients that may use the path.
    #[serde(default)]
    pub clients: Option<Clients>,
    /// The users who may log in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<Switch<Users>>,
    /// The domain of the login server that admits requests (forward authentication).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<Switch<Hostname>>,
    /// Whether clients that do not have scrimp's visitor cookie get a lower priority in the request queue while all
    /// backends are at capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub challenge: Option<bool>,
    /// How long responses may be cached, in milliseconds (the setting `cache`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_ms: Option<Switch<u32>>,
    /// A fixed response that the balancer sends instead of forwarding the request. `Off` also cancels the `redirect` of
    /// a less specific rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub respond: Option<Switch<FixedResponse>>,
    /// The address to which the balancer redirects clients instead of forwarding the request.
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
        self.limits_clients() || self.needs_login()
    }

    fn limits_clients(&self) -> bool {
        self.clients.as_ref().is_some_and(|clients| !clients.is_any())
    }

    fn needs_login(&self) -> bool {
        matches!(self.users, Some(Switch::On(_))) || matches!(self.auth, Some(Switch::On(_)))
    }

    /// Whether this rule must not be ignored, because a balancer would then expose something protected or send a wrong
    /// response.
    pub(super) fn is_essential(&self) -> bool {
        self.protects() || self.redirect.is_some() || self.respond.is_some() || !self.request_headers.is_empty()
    }

    /// Returns a rule for the same requests that sets nothing.
    #[must_use]
    pub fn selector(&self) -> Self {
        Self {
            exact: self.exact,
            extensions: self.extensions.clone(),
            methods: self.methods.clone(),
            ..Self::new(self.path.clone())
        }
    }

    /// Lists each setting of the rule with the tag that identifies it in the gossip's wire format, like
    /// `AppSettings::fields`.
    pub(super) fn fields(&mut self) -> Vec<Field<'_>> {
        let Self {
            path: _,
            exact,
            extensions,
            methods,
            max_body,
            response_timeout_ms,
            headers,
            request_headers,
            rate,
            burst,
            clients,
            users,
            auth,
            challenge,
            cache_ms,
            respond,
            redirect,
            unknown: _,
        } = self;

        let is_open = clients.as_ref().is_some_and(Clients::is_any);
        let has_no_limit = *max_body == Some(Switch::Off);
        let has_no_rate = *rate == Some(Switch::Off);
        let has_no_users = *users == Some(Switch::Off);
        let has_no_auth = *auth == Some(Switch::Off);
        let has_no_challenge = *challenge == Some(false);
        let has_no_cache = *cache_ms == Some(Switch::Off);

        vec![
            Field::required(8, app_key!("clients"), clients).off_if(is_open),
            Field::optional(13, app_key!("max-body"), max_body).off_if(has_no_limit),
            Field::optional(14, app_key!("response-timeout"), response_timeout_ms),
            Field::optional(15, app_key!("headers"), headers),
            Field::optional(16, app_key!("rate"), rate).off_if(has_no_rate),
            Field::optional(17, app_key!("burst"), burst),
            Field::required(18, app_key!("users"), users).off_if(has_no_users),
            Field::optional(19, app_key!("redirect"), redirect),
            Field::required(29, app_key!("exact"), exact),
            Field::required(30, app_key!("extensions"), extensions),
            Field::required(31, app_key!("methods"), methods),
            Field::required(32, app_key!("respond"), respond),
            Field::required(33, app_key!("request-headers"), request_headers),
            Field::required(34, app_key!("auth"), auth).off_if(has_no_auth),
            Field::optional(38, app_key!("challenge"), challenge).off_if(has_no_challenge),
            Field::optional(43, app_key!("cache"), cache_ms).off_if(has_no_cache),
        ]
    }
}

impl AppSettings {
    /// Whether the application has a setting that must be looked up for each request in a [`RuleTable`], the table of
    /// effective settings by path.
    #[must_use]
    pub fn needs_rule_table(&self) -> bool {
        // Two settings need no lookup table: `clients = "any"` restricts nothing, and `challenge` is read only for
        // requests that have to queue.
        let clients = self.root.clients.clone().filter(Clients::is_any);
        let unrestricted = Rule { clients, challenge: self.root.challenge, ..Rule::default() };

        self.root != unrestricted
            || self.canonical.is_some()
            || self.strip_path
            || self.denies_dotfiles
            || !self.rules.is_empty()
    }

    /// Whether the application or one of its rules requires a password (`users`).
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.user_lists().next().is_some()
    }

    /// Whether the application or one of its rules requires a login server's approval (`auth`).
    #[must_use]
    pub fn has_auth(&self) -> bool {
        self.all_rules().any(|rule| matches!(rule.auth, Some(Switch::On(_))))
    }

    /// Whether the application or one of its rules has `challenge = true`.
    #[must_use]
    pub fn has_challenge(&self) -> bool {
        self.all_rules().any(|rule| rule.challenge == Some(true))
    }

    /// Returns the per-path rules, followed by the root rule, which holds the application-wide settings.
    pub fn all_rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().chain([&self.root])
    }

    /// Returns the values of the key `users`, in the application and in its rules.
    pub fn user_lists(&self) -> impl Iterator<Item = &Users> {
        self.all_rules().filter_map(|rule| rule.users.as_ref()?.on())
    }

    /// Whether a rule protects or rejects the decoded path `other` in a way that does not apply to `path`. A request
    /// for `path` must then not get the content of `other`, for example through a symlink.
    #[must_use]
    pub fn bypasses(&self, path: &str, other: &str) -> bool {
        fn lacks<T: PartialEq>(own: Option<&T>, other: Option<&T>) -> bool {
            other.is_some() && other != own
        }

        let path = RuleInput::get(path);
        let other = RuleInput::get(other);
        let path_rules = self.chain(&path);
        let other_rules = self.chain_of_rules(&other);

        lacks(path_rules.clients(), other_rules.clients())
            || lacks(path_rules.users(), other_rules.users())
            || lacks(path_rules.auth(), other_rules.auth())
            || other_rules.respond(&other).is_some_and(FixedResponse::is_refusal)
    }

    /// Whether no backend gets a GET of this decoded path, because a rule redirects it, sends a fixed response or
    /// rejects all clients.
    #[must_use]
    pub fn is_handled_by_balancer(&self, path: &str) -> bool {
        let request = RuleInput::get(path);
        let chain = self.chain(&request);
        chain.responding_rule(&request).is_some_and(|rule| rule.respond != Some(Switch::Off))
            || chain.clients() == Some(&Clients::none())
    }

    /// Returns a copy with only the access restrictions (`clients`, `users` and `auth`) of the application and of its
    /// rules. If there are too many rules or users, the copy rejects all clients instead, because merging them with
    /// other backends' settings could keep a balancer busy for seconds.
    #[must_use]
    pub fn protections(&self) -> Self {
        if self.rules.len() > RULES_MAX || self.user_lists().any(|users| users.check().is_err()) {
            return Self { root: Rule { clients: Some(Clients::none()), ..Rule::default() }, ..Self::default() };
        }

        let protections = |rule: &Rule| Rule {
            clients: rule.clients.clone(),
            users: rule.users.clone(),
            auth: rule.auth.clone(),
            ..rule.selector()
        };

        // Drop a rule with fields that this version does not know, unless the rule restricts access. An unknown field
        // may narrow which requests the rule matches. If it were ignored, the rule could lift an access restriction for
        // too many requests.
        let rules = self.rules.iter().filter(|rule| rule.protects() || rule.unknown.is_empty());
        Self { root: protections(&self.root), rules: rules.map(protections).collect(), ..Self::default() }
    }
}

/// Truncates user input to 80 bytes, for quoting it in an error message.
fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(80)]
}

#[cfg(test)]
mod tests;
