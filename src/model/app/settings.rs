//! The settings of an application: how balancers treat its traffic.
//!
//! The configuration is parsed into one [`AppSettings`]. The offer, the pools, the JSON of the admin API and the variables
//! of templates all carry that value as a whole.
//!
//! To add a key:
//!
//! 1. Add its field here, or to [`Rule`] if it can differ by path. Its default must mean "not set".
//! 2. The compiler then asks for its line in `fields`: its tag, its name, and whether it is required. That line is all that
//!    gossip and generate mode need. The templates are frozen: `scrimp status` names the key there, and a required key
//!    closes its application.
//! 3. Merge the values of several backends in [`AppSettings::of_pool`], or for a rule in `rules/table.rs`. Give a value of
//!    variable size a price in `pool/budget.rs`. Add a key that guards access to `protections` and [`Rule::protects`].
//!    If it must fit other keys or rules, check that in `rules/check.rs`.
//! 4. Parse it in `config/app.rs`, or for a rule in `config/app/rules.rs`. List it for `--app` in `config/app/spec.rs`, and
//!    in the help of `config/args.rs`.
//! 5. Act on it in the proxy: see `proxy/rules.rs`.
//! 6. Describe it in `deploy/docs/settings.md`, and give it a sample in `tests/parts/generate/keys.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

use super::encoding::{Field, HTTP, RawField};
use super::{AppLimits, Clients, IgnoredName, PolicyName, Promotion, Protocol, ProxyProtocol, Rule};
use crate::name::{Hostname, PathPrefix, Release, SmokePath};

/// Default of `drain-grace`. A stopping balancer gives its last clients 5 s, and their streams must end before that.
const DRAIN_GRACE: Duration = Duration::from_secs(3);

/// The settings of an application. The default has nothing set.
///
/// `Serialize` and `Deserialize` are for JSON and templates. Gossip uses tagged fields: see [`RawField`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct AppSettings {
    /// How to choose among the application's backends. With `None`, the balancer's own default applies.
    pub policy: Option<PolicyName>,
    /// The failover priority: see [`Backend::priority`](crate::backend::Backend::priority).
    #[serde(skip_serializing_if = "is_zero")]
    pub priority: u16,
    /// Which PROXY protocol header the backend expects, if any. Only for `tcp`.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Whether balancers compress its text for clients that accept it. Only for HTTP.
    pub compress: bool,
    /// The limits for the whole cluster. Not for `udp`.
    pub limits: AppLimits,
    /// Whether balancers receive the whole body of a request before a backend gets it. With `None` they do, unless
    /// their program cannot. Only for HTTP.
    pub buffer_requests: Option<bool>,
    /// The application's own values of the keys that rules can have, as a rule for `/` without conditions and answers.
    ///
    /// Without `clients`, the default of [`App::clients`](super::App::clients) applies. In the settings of a pool, only
    /// `clients` can be set, and `None` means all clients.
    #[serde(flatten)]
    pub root: Rule,
    /// The setting `drain-grace` in milliseconds: see [`AppSettings::drain_grace`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_grace_ms: Option<u32>,
    /// The domain to which the other domains redirect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canonical: Option<Hostname>,
    /// Whether the backend gets the client's path without that of the route.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub strip_path: bool,
    /// Whether `strip-path` leaves the `Location` of responses as it is: `rewrite-location = false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_location: bool,
    /// Whether paths with a segment that begins with a dot get 404: `dotfiles = "deny"`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub denies_dotfiles: bool,
    /// The path at which the application answers the checks of `auth`, as a login server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_path: Option<SmokePath>,
    /// The cookies and request headers that make no page personal.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub cache_ignore: BTreeSet<IgnoredName>,
    /// Other values for paths inside the application, in the order of the configuration.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "with_paths")]
    pub rules: Vec<Rule>,
    /// Whether the backend serves a directory (`files`), so that another backend may have a file that it lacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub serves_files: bool,
    /// The paths of the smoke test. With `None`, it asks for the application's first path. An empty list turns it off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub smoke_test: Option<Vec<SmokePath>>,
    /// The first exact domain as it was written, if sorting has moved it: see [`App::check_host`](super::App::check_host).
    #[serde(skip)]
    pub first_domain: Option<Hostname>,
    /// The release that serves the application: the last part of `program.directory`, after its links are followed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
    /// Whether the application is drained until `scrimp undrain`. The backend sets this; it is not a key.
    #[serde(skip)]
    pub stays_drained: bool,
    /// Whether its health check answers with a wrong status, as that of a former primary does. The backend sets this.
    #[serde(skip)]
    pub has_wrong_status: bool,
    /// Whether it is a database whose health check has a port of its own, and so says which machine is the primary.
    #[serde(skip)]
    pub has_health_port: bool,
    /// Whether `scrimp undrain` asks for this machine as the primary. The backend sets this.
    #[serde(skip)]
    pub promotion: Promotion,
    /// Whether the application does not listen at its node's address, so that only the tunnel reaches it. The backend finds
    /// that out; it is not a key of the configuration.
    #[serde(skip)]
    pub is_local_only: bool,
    /// The first required field of a received offer that this version does not understand. Balancers refuse the
    /// application if there is one.
    #[serde(skip)]
    pub unknown: Option<RawField>,
    /// The optional fields of a received offer that this version does not understand.
    #[serde(skip)]
    pub ignored: Vec<RawField>,
}

impl AppSettings {
    /// Lists each setting with its tag in gossip, its key, and the protocols that can have it.
    ///
    /// Never reuse a tag or change the type of its value. Make a field required if serving the application without it does
    /// harm: a password, or a header that the backend expects. An older balancer then refuses the application, and
    /// so does a template that does not apply the key.
    pub(super) fn fields(&mut self) -> Vec<Field<'_>> {
        use Protocol::{H2, H2c, Http, Https, Tcp, Tls};
        const STREAMS: &[Protocol] = &[Http, Https, H2c, H2, Tcp, Tls];
        let Self {
            policy,
            priority,
            proxy_protocol,
            compress,
            limits,
            buffer_requests,
            root,
            drain_grace_ms,
            canonical,
            strip_path,
            keeps_location,
            denies_dotfiles,
            auth_path,
            cache_ignore,
            rules,
            serves_files,
            smoke_test,
            first_domain,
            release,
            stays_drained,
            has_wrong_status,
            has_health_port,
            promotion,
            is_local_only,
            unknown: _,
            ignored: _,
        } = self;
        let AppLimits { connections, connection_bandwidth, bandwidth } = limits;
        let mut fields = vec![
            Field::optional(1, "policy", policy, &Protocol::ALL),
            Field::required(2, "proxy-protocol", proxy_protocol, &[Tcp]),
            Field::optional(3, "compress", compress, HTTP),
            Field::optional(4, "connections", connections, STREAMS),
            Field::optional(5, "connection-bandwidth", connection_bandwidth, STREAMS),
            Field::optional(6, "bandwidth", bandwidth, STREAMS),
            Field::optional(7, "buffer-requests", buffer_requests, HTTP),
            Field::required(10, "local-only", is_local_only, &Protocol::ALL).not_for_templates(),
            Field::optional(12, "drain-grace", drain_grace_ms, &Protocol::ALL),
            // `Rule::fields` has 8, 13 to 19, 29 to 34, 38 and 43, and 20 is `MORE_PATHS`.
            Field::optional(21, "canonical", canonical, HTTP),
            Field::required(22, "strip-path", strip_path, HTTP),
            Field::rules(23, "rule", rules, HTTP),
            // Without the retry of a 404, a template still serves the files.
            Field::optional(24, "files", serves_files, HTTP).not_for_templates(),
            // The backend tests a new program itself.
            Field::optional(25, "smoke-test", smoke_test, HTTP).not_for_templates(),
            Field::optional(26, "first-domain", first_domain, HTTP).not_for_templates(),
            Field::optional(27, "release", release, &Protocol::ALL).not_for_templates(),
            Field::optional(28, "stays-drained", stays_drained, &Protocol::ALL).not_for_templates(),
            Field::required(35, "dotfiles", denies_dotfiles, HTTP),
            Field::required(36, "rewrite-location", keeps_location, HTTP),
            // A template serves the login server like any other application.
            Field::optional(37, "auth-path", auth_path, HTTP).not_for_templates(),
            // A template gets only the backends that serve, and the next backups.
            Field::optional(39, "priority", priority, &Protocol::ALL).not_for_templates(),
            Field::optional(40, "wrong-status", has_wrong_status, &Protocol::ALL).not_for_templates(),
            Field::optional(41, "health-port", has_health_port, &[Tcp]).not_for_templates(),
            Field::optional(42, "promotion", promotion, &[Http, Tcp]).not_for_templates(),
            // It has no effect without `cache`.
            Field::optional(44, "cache-ignore", cache_ignore, HTTP).not_for_templates(),
        ];
        fields.extend(root.fields().into_iter().filter(|field| !field.is_only_in_rules));
        fields
    }

    /// Decides which settings hold for a pool while its backends disagree, as during a deployment. The order of the
    /// backends does not matter, so all balancers decide alike.
    ///
    /// `offered` are the settings of all backends that claim the route, also of those that start, drain or are down.
    /// `serving` are those of the backends that get requests. The result always has a policy.
    ///
    /// A protection holds if any backend asks for it. Take one that guards access, such as a password, from `offered`: the
    /// route is then never open while a backend restarts.
    #[must_use]
    pub fn of_pool(offered: &[Arc<Self>], serving: &[&Self], default_policy: PolicyName) -> Self {
        let policy = offered.iter().filter_map(|settings| settings.policy).min();
        let clients = Clients::merge(offered.iter().filter_map(|settings| settings.root.clients.as_ref()));
        let limits = || serving.iter().map(|settings| settings.limits);
        Self {
            policy: Some(policy.unwrap_or(default_policy)),
            // Each backend has its own.
            priority: 0,
            compress: serving.iter().any(|settings| settings.compress),
            limits: AppLimits {
                connection_bandwidth: limits().filter_map(|limits| limits.connection_bandwidth).min(),
                bandwidth: limits().filter_map(|limits| limits.bandwidth).min(),
                // Each backend keeps its own.
                connections: None,
            },
            // A backend that expects a length could lose a stream, so bodies are streams only if all backends agree.
            buffer_requests: offered
                .iter()
                .max_by_key(|settings| (!settings.streams_requests(), settings.buffer_requests))
                .and_then(|settings| settings.buffer_requests),
            root: Rule { clients, ..Rule::default() },
            // Each backend gets the header that it expects.
            proxy_protocol: None,
            drain_grace_ms: serving.iter().filter_map(|settings| settings.drain_grace_ms).max(),
            serves_files: serving.iter().any(|settings| settings.serves_files),
            // Each backend gets the checks at its own path.
            auth_path: offered.iter().filter_map(|settings| settings.auth_path.clone()).min(),
            cache_ignore: offered
                .iter()
                .map(|settings| settings.cache_ignore.clone())
                .reduce(|common, names| &common & &names)
                .unwrap_or_default(),
            // The pool's `RuleTable` has these, and the other keys of `root`.
            canonical: None,
            strip_path: false,
            keeps_location: false,
            denies_dotfiles: false,
            rules: Vec::new(),
            smoke_test: None,
            first_domain: None,
            release: None,
            stays_drained: false,
            has_wrong_status: false,
            has_health_port: false,
            promotion: Promotion::None,
            is_local_only: false,
            unknown: None,
            ignored: Vec::new(),
        }
    }

    /// Whether balancers pass on the body of each request as it arrives: `buffer-requests = false`.
    #[must_use]
    pub fn streams_requests(&self) -> bool {
        self.buffer_requests == Some(false)
    }

    /// Returns a sentence about the conflict, if `max-body` allows a body that a proxy cannot buffer in `buffered_bytes_max`.
    #[must_use]
    pub fn body_conflict(&self, buffered_bytes_max: u64) -> Option<String> {
        /// A body of this size needs no file: see `proxy/forward/upload.rs`.
        const MEMORY_BYTES: u64 = 64 << 10;
        let largest = self.all_rules().filter_map(|rule| rule.max_body?.on().copied()).max()?.get();
        let is_too_large = largest > buffered_bytes_max.max(MEMORY_BYTES) && !self.streams_requests();
        is_too_large.then(|| {
            format!(
                "max-body allows {largest} bytes, but uploads above {buffered_bytes_max} bytes get 413: raise \
                 lb.temporary-files.max-size, or set buffer-requests = false"
            )
        })
    }

    /// Returns how long a drain leaves streams open, and for how long a TCP connection must be idle to be ended.
    #[must_use]
    pub fn drain_grace(&self) -> Duration {
        self.drain_grace_ms.map_or(DRAIN_GRACE, |ms| Duration::from_millis(ms.into()))
    }

    /// Whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u16) -> bool {
    *number == 0
}

/// Serializes rules with their paths. A [`Rule`] alone leaves its path out, because [`AppSettings::root`] shows none.
fn with_paths<S: Serializer>(rules: &[Rule], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct WithPath<'a> {
        path: &'a PathPrefix,
        #[serde(flatten)]
        rule: &'a Rule,
    }
    serializer.collect_seq(rules.iter().map(|rule| WithPath { path: &rule.path, rule }))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    #[test]
    fn tags_are_unique_and_ascend_in_rules() {
        let tags = |fields: Vec<Field<'_>>| fields.iter().map(|field| field.tag).collect::<Vec<_>>();
        let mut rule = Rule::default();
        let only_in_rules = rule.fields().into_iter().filter(|field| field.is_only_in_rules).collect();
        let mut all = [tags(AppSettings::default().fields()), tags(only_in_rules)].concat();
        all.sort_unstable();
        for tags in [all, tags(Rule::default().fields())] {
            assert!(tags.is_sorted_by(|a, b| a < b), "{tags:?}");
        }
    }

    #[test]
    fn pool_streams_requests_only_if_all_backends_agree() {
        let of_pool = |values: &[Option<bool>]| {
            let settings =
                |value: &Option<bool>| Arc::new(AppSettings { buffer_requests: *value, ..AppSettings::default() });
            AppSettings::of_pool(&values.iter().map(settings).collect::<Vec<_>>(), &[], PolicyName::Random)
                .buffer_requests
        };
        assert_eq!(of_pool(&[Some(false), Some(false)]), Some(false));
        assert_eq!([of_pool(&[]), of_pool(&[Some(false), None]), of_pool(&[None, Some(false)])], [None; 3]);
        assert_eq!(of_pool(&[Some(true), None, Some(false)]), Some(true));
    }

    #[test]
    fn pool_gets_lowest_limits_in_any_order() {
        let limited = |connection, all| AppLimits {
            connection_bandwidth: NonZeroU64::new(connection),
            bandwidth: NonZeroU64::new(all),
            ..AppLimits::default()
        };
        let old = AppSettings { limits: limited(5, 0), ..AppSettings::default() };
        let new = AppSettings { compress: true, limits: limited(9, 70), ..AppSettings::default() };
        for serving in [[&old, &new], [&new, &old]] {
            let pool = AppSettings::of_pool(&[], &serving, PolicyName::Random);
            assert_eq!((pool.policy, pool.compress, pool.limits), (Some(PolicyName::Random), true, limited(5, 70)));
        }
    }
}
