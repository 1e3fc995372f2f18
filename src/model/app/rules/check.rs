//! Checks how the keys of an application fit together. The configuration and received offers get the same checks.

use std::fmt;
use std::num::NonZeroU64;

use super::redirect::host_and_port;
use super::{Rate, Redirect, ResponseHeaders, Rule, Switch};
use crate::app::{App, AppLimits};
use crate::name::{DomainPattern, PathPrefix};

/// Maximum number of paths of one application.
pub const PATHS_MAX: usize = 32;
/// Maximum number of rules of one application.
pub const RULES_MAX: usize = 32;

/// A key whose value does not fit the rest of its application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleError {
    /// The position in [`AppSettings::rules`](crate::app::AppSettings::rules) of the rule that has the key. `None` for a key
    /// of the application.
    pub rule: Option<usize>,
    /// The key as it is written in a file.
    pub key: &'static str,
    /// What is wrong, and the remedy.
    pub message: String,
}

impl fmt::Display for RuleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(at) = self.rule {
            write!(f, "rule {}, ", at + 1)?;
        }
        write!(f, "{}: {}", self.key, self.message)
    }
}

impl App {
    /// Returns all keys that do not fit together. Call it after [`App::normalize`], which drops the keys that the protocol
    /// cannot have, and keeps the order of the rules.
    #[must_use]
    pub fn check(&self) -> Vec<RuleError> {
        let (settings, mut errors) = (&*self.settings, Vec::new());
        let mut note = |rule, key, message| errors.push(RuleError { rule, key, message });
        if self.paths.len() > PATHS_MAX {
            let count = self.paths.len();
            note(None, "path", format!("{count} paths are more than {PATHS_MAX}: use a common prefix"));
        }
        if settings.strip_path && self.paths.iter().any(PathPrefix::is_root) {
            note(None, "strip-path", "the path / has nothing to strip: set path, or remove strip-path".to_owned());
        }
        if let Some(host) = &settings.canonical
            && !self.domains.contains(&DomainPattern::Exact(host.clone()))
        {
            note(None, "canonical", format!("{host} is not an exact entry of domains: add it there"));
        }
        self.check_smoke_test().into_iter().for_each(|message| note(None, "smoke-test", message));
        let AppLimits { connections, connection_bandwidth, bandwidth } = settings.limits;
        for (key, value, most) in [
            ("connections", connections.map(NonZeroU64::from), AppLimits::CONNECTIONS_MAX.into()),
            ("connection-bandwidth", connection_bandwidth, AppLimits::BANDWIDTH_MAX),
            ("bandwidth", bandwidth, AppLimits::BANDWIDTH_MAX),
        ] {
            if let Some(value) = value.filter(|value| value.get() > most) {
                note(None, key, format!("{value} is too large: use at most {most}"));
            }
        }
        check_values(&settings.root, |key, message| note(None, key, message));
        if settings.rules.len() > RULES_MAX {
            let count = settings.rules.len();
            note(None, "rule", format!("{count} rules are more than {RULES_MAX}: use common prefixes"));
            return errors;
        }
        for (at, rule) in settings.rules.iter().enumerate() {
            let mut note = |key, message| note(Some(at), key, message);
            let path = &rule.path;
            check_values(rule, &mut note);
            if !self.paths.iter().any(|own| own.covers_any_case(path.as_str())) {
                let own = self.paths_text();
                note("path", format!("{path} is outside the application's path {own}: write the client's whole path"));
            }
            if settings.rules[..at].iter().any(|other| other.path.folded() == path.folded()) {
                note("path", format!("two rules have the path {path}: join them"));
            }
            if let Some(redirect) = rule.redirect.as_ref().filter(|redirect| self.loops(path, redirect)) {
                note("redirect", format!("{redirect} leads into its own rule {path}, a loop: choose another address"));
            }
            if let Some(twin) = self.twin_without_rule(rule) {
                let remedy = "add a rule for it that sets clients or users";
                note("path", format!("with strip-path, {twin} leads to the same pages as {path}: {remedy}"));
            }
            let lists =
                settings.rules_for(path.as_str()).into_iter().map(|rule| &rule.headers).chain([&settings.root.headers]);
            if let (false, Err(message)) = (rule.headers.is_empty(), ResponseHeaders::merge(lists)) {
                note("headers", format!("with the inherited ones, {message}"));
            }
        }
        errors
    }

    /// Returns a path that bypasses a protecting rule: `strip-path` turns it into the rule's path, and it has no access
    /// rule of its own.
    /// The server of `files` refuses such requests itself.
    fn twin_without_rule(&self, rule: &Rule) -> Option<String> {
        if !self.settings.strip_path || self.settings.serves_files || !rule.protects() {
            return None;
        }
        let (path, prefixes) = (rule.path.as_str(), || self.paths.iter().take(PATHS_MAX));
        let own = prefixes().filter(|own| own.covers_any_case(path)).map(|own| own.as_str().trim_end_matches('/'));
        let rest = path.get(own.map(str::len).max()?..)?;
        let decides = |rule: &&Rule| rule.clients.is_some() || rule.users.is_some();
        let has_rule = |twin: &str| self.settings.rules.iter().filter(decides).any(|rule| rule.path.is_any_case(twin));
        prefixes().map(|prefix| [prefix.as_str().trim_end_matches('/'), rest].concat()).find(|twin| !has_rule(twin))
    }

    /// Whether the rule for `path` would redirect the client again at the address `redirect`.
    fn loops(&self, path: &PathPrefix, redirect: &Redirect) -> bool {
        let (authority, to) = redirect.split();
        let is_own_host = authority.and_then(host_and_port).is_none_or(|(host, port)| {
            let host = DomainPattern::Exact(host);
            self.domains.iter().any(|domain| domain.covers(&host))
                && port.is_none_or(|port| port == self.listen || port.get() == 443)
        });
        is_own_host && if redirect.keeps_rest() { path.covers_any_case(to) } else { path.is_any_case(to) }
    }
}

/// Checks the keys that both the application and a rule can have.
fn check_values(rule: &Rule, mut note: impl FnMut(&'static str, String)) {
    match (rule.burst, rule.rate) {
        (Some(_), None | Some(Switch::Off)) => {
            note("burst", "burst needs a rate beside it: add rate, or remove burst".to_owned());
        }
        (Some(burst), _) if burst.get() > Rate::COUNT_MAX => {
            note("burst", format!("{burst} is too large: use at most {}", Rate::COUNT_MAX));
        }
        _ => {}
    }
    if let Some(Switch::On(users)) = &rule.users
        && let Err(message) = users.check()
    {
        note("users", message);
    }
}
