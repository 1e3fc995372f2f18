//! Checks that the settings of an application are consistent with each other. The local configuration and the offers
//! received from other nodes get the same checks.

use std::fmt;
use std::num::NonZeroU64;

use super::cases::{Cases, count_cases};
use super::conditions::{RuleInput, is_among};
use super::redirect::host_and_port;
use super::{FixedHeaders, Rate, Rule, Switch, is_identity_header};
use crate::app::{App, AppLimits, IgnoredName, Protocol};
use crate::name::{DomainPattern, PathPrefix};

/// Maximum number of paths of one application.
pub const PATHS_MAX: usize = 32;

/// Maximum number of rules of one application.
pub const RULES_MAX: usize = 32;

/// Maximum number of cases, which are the kinds of requests that the rules of one application distinguish. Each case is
/// an entry of the application's `RuleTable`.
pub(super) const CASES_MAX: usize = 512;

/// Maximum number of extensions, and of methods, in one rule.
const WORDS_MAX: usize = 64;

/// An error about a setting whose value conflicts with the other settings of its application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleError {
    /// The index in [`AppSettings::rules`](crate::app::AppSettings::rules) of the rule with the invalid setting. `None`
    /// if the setting belongs to the application itself.
    pub rule: Option<usize>,
    /// The name of the invalid setting, as it is written in a configuration file.
    pub key: &'static str,
    /// What is wrong, and how to fix it.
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
    /// Returns an error for each setting that conflicts with the others. Call it after [`App::normalize`], which drops
    /// the settings that do not apply to the protocol, and keeps the order of the rules.
    #[must_use]
    pub fn check(&self) -> Vec<RuleError> {
        let settings = &*self.settings;
        let mut errors = Vec::new();
        let mut note = |rule, key, message| errors.push(RuleError { rule, key, message });

        self.check_routing(|key, message| note(None, key, message));
        for message in self.check_smoke_test() {
            note(None, "smoke-test", message);
        }
        self.check_limits(&mut note);

        if settings.keeps_location && !settings.strip_path {
            note(None, "rewrite-location", "only strip-path rewrites Location: remove rewrite-location".to_owned());
        }
        if let Some(message) = self.check_auth_path() {
            note(None, "auth-path", message.to_owned());
        }
        self.check_values(&settings.root, |key, message| note(None, key, message));

        // Stop here if there are too many rules, because the remaining checks compare each rule with all others.
        if settings.rules.len() > RULES_MAX {
            let count = settings.rules.len();
            note(None, "rule", format!("{count} rules are more than {RULES_MAX}: use common prefixes"));
            return errors;
        }

        for (at, rule) in settings.rules.iter().enumerate() {
            self.check_rule(rule, &settings.rules[..at], |key, message| note(Some(at), key, message));
        }
        if settings.needs_rule_table() {
            self.check_cases(&mut errors);
        }
        errors
    }

    /// Checks `path`, `strip-path` and `canonical`.
    fn check_routing(&self, mut note: impl FnMut(&'static str, String)) {
        if self.paths.len() > PATHS_MAX {
            let count = self.paths.len();
            note("path", format!("{count} paths are more than {PATHS_MAX}: use a common prefix"));
        }

        if self.settings.strip_path && self.paths.iter().any(PathPrefix::is_root) {
            note("strip-path", "the path / has nothing to strip: set path, or remove strip-path".to_owned());
        }

        if let Some(host) = &self.settings.canonical
            && !self.domains.contains(&DomainPattern::Exact(host.clone()))
        {
            note("canonical", format!("{host} is not an exact entry of domains: add it there"));
        }
    }

    /// Checks that the connection and bandwidth limits are in range, that `challenge` is only set together with a
    /// connection limit, and that the list `cache-ignore` is not too long. Reports each error to `note`, whose first
    /// argument is [`RuleError::rule`].
    fn check_limits(&self, mut note: impl FnMut(Option<usize>, &'static str, String)) {
        let settings = &*self.settings;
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

        if settings.has_challenge() && connections.is_none() {
            let challenges = |rule: &Rule| rule.challenge == Some(true);
            let rule = if challenges(&settings.root) { None } else { settings.rules.iter().position(challenges) };
            let message =
                "it needs a limit at which requests wait: set connections to about twice the application's threads";
            note(rule, "challenge", message.to_owned());
        }

        if settings.cache_ignore.len() > IgnoredName::COUNT_MAX {
            let message = format!("it has more than {} names: use prefixes like \"_ga*\"", IgnoredName::COUNT_MAX);
            note(None, "cache-ignore", message);
        }
    }

    /// Checks one rule, and that it conflicts with none of the `earlier` rules.
    fn check_rule(&self, rule: &Rule, earlier: &[Rule], mut note: impl FnMut(&'static str, String)) {
        self.check_values(rule, &mut note);
        self.check_conditions(rule, &mut note);

        let path = &rule.path;
        if !self.paths.iter().any(|own| own.covers_any_case(path.as_str())) {
            let own = self.paths_text();
            note("path", format!("{path} is outside the application's path {own}: write the client's whole path"));
        }

        if let Some(key) = earlier.iter().find_map(|other| rule.contested_key(other)) {
            let fix = "join them, or give them other extensions or methods";
            note("path", format!("two rules for {path} set {key} for the same requests: {fix}"));
        }

        if let Some(redirect) = &rule.redirect {
            if rule.respond.is_some() {
                note("respond", "a rule has either redirect or respond: remove one".to_owned());
            } else if self.redirect_loops(rule) {
                note("redirect", format!("{redirect} leads into its own rule {path}, a loop: choose another address"));
            }
        }

        if let Some(bypass) = self.unprotected_alias(rule) {
            let fix = "add a rule for it that sets clients, users or auth";
            note("path", format!("with strip-path, {bypass} leads to the same pages as {path}: {fix}"));
        }
    }

    /// Checks the effective settings of each kind of request that the rules distinguish. A request can match several
    /// rules, whose settings are combined.
    fn check_cases(&self, errors: &mut Vec<RuleError>) {
        type HeadersOf = fn(&Rule) -> &FixedHeaders;
        const HEADER_KEYS: [(&str, HeadersOf); 2] =
            [("headers", |rule| &rule.headers), ("request-headers", |rule| &rule.request_headers)];

        let settings = &*self.settings;
        let root = PathPrefix::root();
        let rules: Vec<&Rule> = settings.rules.iter().collect();

        let count = count_cases(&root, &rules, usize::MAX).unwrap_or(usize::MAX);
        if count > CASES_MAX {
            let message = format!(
                "the rules tell {count} kinds of requests apart, more than {CASES_MAX}: give the rules with extensions \
                 or methods longer paths, or join them"
            );
            errors.push(RuleError { rule: None, key: "rule", message });
            return;
        }

        // Many kinds of requests can hit the same error, so report each setting of a rule only once.
        let mut note = |rule: Option<&Rule>, key, message| {
            let rule = settings.rules.iter().position(|other| rule.is_some_and(|rule| std::ptr::eq(rule, other)));
            if !errors.iter().any(|error| (error.rule, error.key) == (rule, key)) {
                errors.push(RuleError { rule, key, message });
            }
        };

        for cases in Cases::of_paths(&root, &rules) {
            cases.for_each(|_, request| {
                let chain = settings.chain(request);
                for (key, headers_of) in HEADER_KEYS {
                    let rules_with_headers = || chain.rules().filter(|rule| !headers_of(rule).is_empty());
                    if rules_with_headers().count() > 1
                        && let Err(message) = FixedHeaders::merge(rules_with_headers().map(headers_of))
                    {
                        note(rules_with_headers().next(), key, format!("with the inherited ones, {message}"));
                    }
                }

                if chain.users().is_some() && chain.auth().is_some() {
                    let rule = chain.rules().find(|rule| rule.needs_login());
                    let key = if rule.is_some_and(|rule| rule.auth.is_some()) { "auth" } else { "users" };
                    let message = format!("{} has both auth and users: remove one, or set it to \"off\"", cases.path);
                    note(rule, key, message);
                }
            });
        }
    }

    /// Returns why the application cannot be a login server, if it has `auth-path`.
    fn check_auth_path(&self) -> Option<&'static str> {
        let settings = &*self.settings;
        settings.auth_path.as_ref()?;

        if !matches!(self.domains[..], [DomainPattern::Exact(_)]) {
            Some("`auth` refers to a login server by its domain: give this application exactly one, without *")
        } else if self.protocol != Protocol::Http || settings.serves_files {
            Some(
                "a login server is a program that speaks the protocol http: change the application, or remove auth-path",
            )
        } else if settings.has_auth() || settings.has_users() || settings.strip_path {
            Some("a login server cannot have auth, users or strip-path: remove them, or auth-path")
        } else {
            None
        }
    }

    /// Checks a rule's `extensions` and `methods`. A client controls both, so they must not offer a way around a
    /// protection.
    fn check_conditions(&self, rule: &Rule, mut note: impl FnMut(&'static str, String)) {
        for (key, count) in [("extensions", rule.extensions.len()), ("methods", rule.methods.len())] {
            if count > WORDS_MAX {
                note(key, format!("{count} {key} are more than {WORDS_MAX}: remove some"));
            }
        }

        if !rule.methods.is_empty() && rule.protects() {
            let message = "a client can ask an application for another method, so a rule with methods can only lift a \
                           protection: protect all methods, and lift that with \"off\" or \"any\" for the others";
            note("methods", message.to_owned());
        }

        if rule.extensions.is_empty() {
            return;
        }
        if rule.redirect.as_ref().is_some_and(|to| !to.keeps_rest()) && !rule.exact {
            note("redirect", "without /* at its end, it is only for the rule's own path: remove extensions".to_owned());
        }

        let is_overridden = |other: &&Rule| {
            other.path.covers_any_case(rule.path.as_str())
                && other.conditions_overlap(rule)
                && other.specificity(true) < rule.specificity(true)
        };
        let overridden = || self.settings.rules.iter().filter(is_overridden).chain([&self.settings.root]);

        let changes_clients =
            rule.clients.is_some() && (!rule.limits_clients() || overridden().any(Rule::limits_clients));
        let changes_login = (rule.users.is_some() || rule.auth.is_some())
            && (!rule.needs_login() || overridden().any(Rule::needs_login));
        if changes_clients || changes_login {
            let message = "a client can add an extension to any path, as in /admin/x;.css, so a rule with extensions cannot \
                           lift or replace a protection: use a path of its own, or refuse these requests with respond";
            note("extensions", message.to_owned());
        }
    }

    /// Returns an unprotected path that leads to the pages that `rule` protects, if there is one.
    ///
    /// With `strip-path` and the paths `/a` and `/b`, both `/a/x` and `/b/x` reach the backend as `/x`. A rule that
    /// protects `/a/x` is then useless unless `/b/x` has an access rule too. Applications with `files` are exempt,
    /// because the static file server rejects such requests itself.
    fn unprotected_alias(&self, rule: &Rule) -> Option<String> {
        if !self.settings.strip_path || self.settings.serves_files || !rule.protects() {
            return None;
        }

        // Compute the path that the backend would see: `strip-path` removes the longest matching path prefix of the
        // application.
        let path = rule.path.as_str();
        let prefixes = || self.paths.iter().take(PATHS_MAX);
        let covering = prefixes().filter(|prefix| prefix.covers_any_case(path));
        let stripped_bytes = covering.map(|prefix| prefix.as_str().trim_end_matches('/').len()).max()?;
        let rest = path.get(stripped_bytes..)?;

        // A second path to the same pages counts as protected only if its access rule has no conditions (`extensions`,
        // `methods`), or the same ones as `rule`.
        let decides_access = |other: &&Rule| {
            (other.clients.is_some() || other.users.is_some() || other.auth.is_some())
                && (!other.has_conditions() || Rule { path: rule.path.clone(), ..other.selector() } == rule.selector())
        };
        let has_access_rule =
            |alias: &str| self.settings.rules.iter().filter(decides_access).any(|rule| rule.path.is_any_case(alias));

        let mut aliases = prefixes().map(|prefix| [prefix.as_str().trim_end_matches('/'), rest].concat());
        aliases.find(|alias| !has_access_rule(alias))
    }

    /// Whether the target of a rule's `redirect` matches the same rule again, so that clients would loop forever.
    fn redirect_loops(&self, rule: &Rule) -> bool {
        let Some(redirect) = &rule.redirect else { return false };
        let (authority, to) = redirect.split();
        let is_own_host = authority.and_then(host_and_port).is_none_or(|(host, port)| {
            let host = DomainPattern::Exact(host);
            self.domains.iter().any(|domain| domain.covers(&host))
                && port.is_none_or(|port| port == self.listen || port.get() == 443)
        });

        // Build an example of the request that a client sends after the redirect. If the target ends with `/*`, `\0` is
        // a placeholder for the rest of the original path, which the redirect appends.
        let extension = rule.extension_names().next().unwrap_or_default();
        let to = if redirect.keeps_rest() && !rule.exact { format!("{to}\0.{extension}") } else { to.to_owned() };
        let request = RuleInput { method: rule.method_names().next().unwrap_or("GET"), ..RuleInput::get(&to) };

        let is_same_rule = |other: &Rule| std::ptr::eq(rule, other);
        is_own_host && self.settings.chain(&request).responding_rule(&request).is_some_and(is_same_rule)
    }

    /// Checks the values of the settings that can be given both for a whole application and in a rule, such as `rate`
    /// and `burst`.
    fn check_values(&self, rule: &Rule, mut note: impl FnMut(&'static str, String)) {
        match (rule.burst, rule.rate) {
            (Some(_), None | Some(Switch::Off)) => {
                note("burst", "burst needs a rate next to it: add rate, or remove burst".to_owned());
            }
            (Some(burst), _) if burst.get() > Rate::COUNT_MAX => {
                note("burst", format!("{burst} is too large: use at most {}", Rate::COUNT_MAX));
            }
            _ => {}
        }

        if matches!(rule.cache_ms, Some(Switch::On(_))) && rule.needs_login() {
            note("cache", "a path with users or auth is never cached: remove cache here".to_owned());
        }

        if let Some(Switch::On(users)) = &rule.users
            && let Err(message) = users.check()
        {
            note("users", message);
        }

        for header in rule.request_headers.as_slice() {
            let settings = &*self.settings;
            let reason = if header.is_added() {
                "it replaces the client's value, so its names have no +"
            } else if !header.fits_requests() {
                "scrimp writes this header itself"
            } else if settings.strip_path && header.is_like(&["x-forwarded-prefix"]) {
                "strip-path writes this header"
            } else if header.is_like(&["x-forwarded-user"]) && settings.has_users() {
                "users writes this header"
            } else if is_identity_header(header.name().as_bytes()) && settings.has_auth() {
                "only the login server may identify the user"
            } else {
                continue;
            };

            let message = format!("request-headers cannot have {}, because {reason}: remove it", header.key());
            note("request-headers", message);
        }
    }
}

impl Rule {
    /// Whether one request can match the `extensions` and `methods` of both rules.
    fn conditions_overlap(&self, other: &Self) -> bool {
        (self.extensions.is_empty() || self.extension_names().any(|name| is_among(other.extension_names(), name)))
            && (self.methods.is_empty() || self.method_names().any(|name| is_among(other.method_names(), name)))
    }

    /// Returns the name of a setting on which two rules conflict: both set it, they are equally specific, and one
    /// request can match both.
    fn contested_key(&self, other: &Self) -> Option<&'static str> {
        let is_tie = self.path.is_any_case(other.path.as_str()) && self.specificity(true) == other.specificity(true);
        if !is_tie || !self.conditions_overlap(other) {
            return None;
        }

        let both = |is_set: fn(&Self) -> bool| is_set(self) && is_set(other);
        let has_same_name = |own: &FixedHeaders, others: &FixedHeaders| {
            own.as_slice().iter().any(|header| others.as_slice().iter().any(|one| one.is_like(&[header.name()])))
        };

        let protections = [
            ("clients", both(|rule| rule.clients.is_some())),
            ("users", both(|rule| rule.users.is_some())),
            ("auth", both(|rule| rule.auth.is_some())),
        ];
        let other_keys = [
            ("rate", both(|rule| rule.rate.is_some())),
            ("challenge", both(|rule| rule.challenge.is_some())),
            ("cache", both(|rule| rule.cache_ms.is_some())),
            ("max-body", both(|rule| rule.max_body.is_some())),
            ("response-timeout", both(|rule| rule.response_timeout_ms.is_some())),
            ("redirect or respond", both(|rule| rule.redirect.is_some() || rule.respond.is_some())),
            ("headers", has_same_name(&self.headers, &other.headers)),
            ("request-headers", has_same_name(&self.request_headers, &other.request_headers)),
        ];

        // Exact-match rules for `/a` and `/A` can conflict only in the settings that restrict access, because only
        // those apply regardless of the path's case.
        let is_same_path = !self.exact || self.path == other.path;
        let other_keys: &[_] = if is_same_path { &other_keys } else { &[] };
        protections.iter().chain(other_keys).find(|(_, is_contested)| *is_contested).map(|(key, _)| *key)
    }
}
