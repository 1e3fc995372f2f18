//! Parses the comments in which an nginx or HAProxy template declares the settings that it supports, such as
//! `{# applies: http compress lb.timeouts.idle #}`.
//!
//! The templates are frozen. A new application key needs no change here: the model lists it, no template declares it,
//! and so `scrimp status` reports it as not applied. This module does no I/O.

use std::collections::BTreeSet;

use scrimp_model::app::{AppKey, Transport};
use scrimp_model::name::Weight;
use scrimp_model::timeouts::Timeouts;
use scrimp_pools::pool::Route;

use crate::rules;

/// A template declares this name in its `applies:` comment if it supports the weights of backends.
pub(crate) const WEIGHT: AppKey = AppKey { name: "weight", is_required: false };

/// A template declares this name in its `applies:` comment if it sets the sticky-session cookie of the balancing policy
/// `cookie`.
pub(crate) const COOKIE: AppKey = AppKey { name: "cookie", is_required: false };

/// A template declares this name in its `applies:` comment if it enforces per-path rules, with the variables
/// `guarded_pools` and `rules`. See [`rules::is_guarded`].
const RULE: AppKey = AppKey { name: "rule", is_required: true };

/// A template declares this name in its `applies:` comment if it serves the balancer's readiness URL, with the variable
/// `ready`.
pub(crate) const READY_PATH: &str = "ready-path";

/// A template declares this name in its `applies:` comment if it supports TLS to backends, with the variables
/// `backend_tls` and `certificate_name`.
pub(crate) const BACKEND_TLS: &str = "lb.backend-tls";

pub(crate) const TRANSPORTS: [Transport; 3] = [Transport::Http, Transport::Tcp, Transport::Udp];

/// The `[lb]` settings that nginx and HAProxy templates receive as variables, and can declare support for.
const LB_KEYS: [&str; 16] = [
    BACKEND_TLS,
    "lb.certificate",
    "lb.acme",
    "lb.https-redirect",
    "lb.policy",
    "lb.proxy-protocol",
    "lb.trusted-proxies",
    "lb.timeouts.body-progress",
    "lb.timeouts.connect",
    "lb.timeouts.first-byte",
    "lb.timeouts.header",
    "lb.timeouts.idle",
    "lb.timeouts.response",
    "lb.timeouts.response-pause",
    "lb.timeouts.tcp-idle",
    "lb.timeouts.udp-idle",
];

/// The settings and features that an nginx or HAProxy template declares support for, in its `applies:` comments. Any
/// other setting is assumed to have no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Declaration(BTreeSet<&'static str>);

/// A word in an `applies:` comment that names no setting or feature.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnknownName<'a> {
    pub(crate) name: &'a str,
    /// Its line in the template, from 1.
    pub(crate) line: usize,
}

impl Declaration {
    /// Collects the names from all comments that begin with `applies:`. Returns the first unknown name as the error.
    pub(crate) fn parse(mut text: &str) -> Result<Self, UnknownName<'_>> {
        let keys = AppKey::all().into_iter().chain([WEIGHT, COOKIE, RULE]).map(|key| key.name);
        let known: BTreeSet<&'static str> =
            keys.chain(TRANSPORTS.map(Transport::as_str)).chain(LB_KEYS).chain([READY_PATH]).collect();

        let mut names = BTreeSet::new();
        let mut line = 1;
        while let Some((before, opened)) = text.split_once("{#")
            && let Some((comment, rest)) = opened.split_once("#}")
        {
            line += count_line_feeds(before);
            let last_line = line + count_line_feeds(comment);

            // The list reaches to the end of the comment, so count its lines back from there.
            let list = comment.trim_matches('-').trim_start().strip_prefix("applies:").unwrap_or_default();
            let first_line = last_line - count_line_feeds(list);
            for (line, words) in (first_line..).zip(list.lines()) {
                for name in words.split_whitespace() {
                    names.insert(*known.get(name).ok_or(UnknownName { name, line })?);
                }
            }

            line = last_line;
            text = rest;
        }

        Ok(Self(names))
    }

    /// Whether the template declares support for the setting or feature `name`.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    /// Whether the template serves applications with this transport. A template that declares no transport counts as
    /// serving all.
    pub(crate) fn serves(&self, transport: Transport) -> bool {
        self.has(transport.as_str()) || !TRANSPORTS.iter().any(|any| self.has(any.as_str()))
    }

    /// Returns the settings that `route` uses, but that the template does not support.
    pub(crate) fn missing_keys(&self, route: &Route) -> BTreeSet<AppKey> {
        let pool = &route.pool;
        let mut keys = pool.keys();

        if pool.all_backends().any(|backend| backend.weight != Weight::default()) {
            keys.insert(WEIGHT);
        }
        if pool.balancer.has_cookies() && route.transport == Transport::Http {
            keys.insert(COOKIE);
        }
        if rules::is_guarded(pool) {
            keys.insert(RULE);
        }

        keys.retain(|key| !self.has(key.name));
        keys
    }

    /// Whether `route` must be generated without backends (fail closed), because the template does not support one of
    /// its settings that is unsafe to ignore.
    pub(crate) fn closes(&self, route: &Route) -> bool {
        self.missing_keys(route).iter().any(|key| key.is_required)
    }

    /// Whether a key of `[lb]`, such as `timeouts.connect`, has an effect.
    pub(crate) fn applies_lb_key(&self, key: &str, timeouts: &Timeouts) -> bool {
        // nginx and HAProxy have a single timeout for `response` and `response-pause`, so only the longer one has an
        // effect.
        let has_both = self.has("lb.timeouts.response") && self.has("lb.timeouts.response-pause");

        match key.split_once('.').unwrap_or((key, "")) {
            // These settings work with any template, because scrimp applies them itself. `backend-tls` does depend on
            // the template, but a template that ignores it is rejected.
            (
                "mode" | "generate" | "allow" | "direct" | "alerts" | "backend-tls" | "public-addresses"
                | "floating-ip" | "dns",
                _,
            )
            | ("acme", "mode") => true,
            ("timeouts", "response") if has_both => timeouts.response >= timeouts.response_pause,
            ("timeouts", "response-pause") if has_both => timeouts.response_pause >= timeouts.response,
            ("timeouts", _) => self.has(&format!("lb.{key}")),
            (table, _) => self.has(&format!("lb.{table}")),
        }
    }
}

fn count_line_feeds(text: &str) -> usize {
    text.matches('\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comments_that_begin_with_applies_declare_keys() {
        let names = |text| Declaration::parse(text).map(|found| Vec::from_iter(found.0).join(" "));
        assert_eq!(names("{# applies: http rate #} a {#-\napplies: users\n rule -#}").unwrap(), "http rate rule users");
        assert_eq!(names("applies: users {# never applies: users #} {# {# applies: users #}").unwrap(), "");
        assert_eq!(names("{# applies: rate user #}"), Err(UnknownName { name: "user", line: 1 }));
        assert_eq!(names("{#\n#}\n{#-\napplies: rate\nuser\n-#}"), Err(UnknownName { name: "user", line: 5 }));
    }
}
