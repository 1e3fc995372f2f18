//! The settings of an application in the JSON of the admin API.
//!
//! A field has the name of its setting, with `_` for `-`, and the value that a user writes. Sizes and durations are
//! numbers, and their names end with `_bytes` and `_ms`. A setting that is not set is left out.
//!
//! [`AppSettings`] is not serialized directly, because its shape serves the proxy and the gossip and may change.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroU64};

use scrimp_model::app::{
    AppLimits, AppSettings, Clients, FixedHeaders, FixedResponse, IgnoredName, Rule, Switch, Users,
};
use serde::{Deserialize, Serialize};

/// The settings that a backend offers with an application. `weight` and `priority` are fields of the backend itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsView {
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    proxy_protocol: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compress: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connections: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connection_bandwidth_bytes: Option<NonZeroU64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bandwidth_bytes: Option<NonZeroU64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    buffer_requests: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    drain_grace_ms: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    canonical: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    strip_path: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rewrite_location: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dotfiles: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    auth_path: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    cache_ignore: Vec<IgnoredName>,
    /// `true` in place of the directory, which a backend does not send to other machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    smoke_test: Option<OrOff<Vec<String>>>,
    #[serde(flatten)]
    values: ValuesView,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    rule: Vec<RuleView>,
}

/// One `[[app.rule]]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RuleView {
    path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    exact: Option<bool>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    extensions: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    methods: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    respond: Option<OrOff<RespondView>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    redirect: Option<String>,
    #[serde(flatten)]
    values: ValuesView,
}

/// The settings that both an application and its rules can have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ValuesView {
    #[serde(skip_serializing_if = "Option::is_none")]
    clients: Option<Clients>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    burst: Option<NonZeroU32>,
    /// The names of the users in place of their file, whose path a backend does not send to other machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    users: Option<OrOff<Vec<String>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    auth: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    challenge: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cache_ms: Option<OrOff<u32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_body_bytes: Option<OrOff<NonZeroU64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_timeout_ms: Option<NonZeroU32>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    request_headers: BTreeMap<String, String>,
}

/// The value of `respond`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RespondView {
    status: u16,
    body: String,
}

/// The string `"off"`, or a bare value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OrOff<T> {
    Off,
    #[serde(untagged)]
    Value(T),
}

impl SettingsView {
    /// Describes `settings` as a user writes them.
    #[must_use]
    pub fn new(settings: &AppSettings) -> Self {
        let AppLimits { connections, connection_bandwidth, bandwidth } = settings.limits;
        let paths_or_off = |paths: &Vec<_>| if paths.is_empty() { OrOff::Off } else { OrOff::Value(strings(paths)) };

        Self {
            policy: settings.policy.map(|policy| policy.as_str().to_owned()),
            proxy_protocol: settings.proxy_protocol.map(|version| version.as_str().to_owned()),
            compress: settings.compress.then_some(true),
            connections,
            connection_bandwidth_bytes: connection_bandwidth,
            bandwidth_bytes: bandwidth,
            buffer_requests: settings.buffer_requests,
            drain_grace_ms: settings.drain_grace_ms,
            canonical: settings.canonical.as_ref().map(ToString::to_string),
            strip_path: settings.strip_path.then_some(true),
            rewrite_location: settings.keeps_location.then_some(false),
            dotfiles: settings.denies_dotfiles.then(|| "deny".to_owned()),
            auth_path: settings.auth_path.as_ref().map(ToString::to_string),
            cache_ignore: settings.cache_ignore.iter().cloned().collect(),
            files: settings.serves_files.then_some(true),
            smoke_test: settings.smoke_test.as_ref().map(paths_or_off),
            values: ValuesView::new(&settings.root),
            rule: settings.rules.iter().map(RuleView::new).collect(),
        }
    }

    /// Whether nothing is set.
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl RuleView {
    fn new(rule: &Rule) -> Self {
        let response = |fixed: &FixedResponse| RespondView { status: fixed.status(), body: fixed.body().to_owned() };

        Self {
            path: rule.path.to_string(),
            exact: rule.exact.then_some(true),
            extensions: strings(&rule.extensions),
            methods: strings(&rule.methods),
            respond: rule.respond.as_ref().map(|respond| OrOff::new(respond, response)),
            redirect: rule.redirect.as_ref().map(ToString::to_string),
            values: ValuesView::new(rule),
        }
    }
}

impl ValuesView {
    fn new(rule: &Rule) -> Self {
        Self {
            clients: rule.clients.clone(),
            rate: rule.rate.as_ref().map(ToString::to_string),
            burst: rule.burst,
            users: rule.users.as_ref().map(|users| OrOff::new(users, user_names)),
            auth: rule.auth.as_ref().map(ToString::to_string),
            challenge: rule.challenge,
            cache_ms: rule.cache_ms.as_ref().map(|time| OrOff::new(time, Clone::clone)),
            max_body_bytes: rule.max_body.as_ref().map(|size| OrOff::new(size, Clone::clone)),
            response_timeout_ms: rule.response_timeout_ms,
            headers: header_table(&rule.headers),
            request_headers: header_table(&rule.request_headers),
        }
    }
}

impl<T> OrOff<T> {
    fn new<S>(switch: &Switch<S>, describe: impl FnOnce(&S) -> T) -> Self {
        switch.on().map(describe).map_or(Self::Off, Self::Value)
    }
}

fn strings(values: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

/// Returns each name once, although a user can have several passwords.
fn user_names(users: &Users) -> Vec<String> {
    let mut names = strings(users.as_slice().iter().map(|user| &user.name));
    names.dedup();
    names
}

fn header_table(headers: &FixedHeaders) -> BTreeMap<String, String> {
    headers.as_slice().iter().map(|header| (header.key(), header.value().to_owned())).collect()
}
