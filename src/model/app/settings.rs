//! The settings of an application: how balancers treat its traffic.
//!
//! The configuration is parsed into one [`AppSettings`]. The offer and the pools carry that value as a whole. State
//! that a node sets at runtime belongs in [`AppStatus`](super::AppStatus).
//!
//! # Adding a setting
//!
//! Paths are relative to the repository. A boolean of an application that is `false` by default takes four files. To
//! see an example, grep for `compress`.
//!
//! 1. **Key.** Declare it in `src/model/site_keys/table.rs`. `--app`, its help and the JSON Schemas derive from that.
//!    A key that is only for HTTP is rejected for other protocols.
//! 2. **Field.** Add it to [`AppSettings`] in this file. Its default must mean "not set", and should be left out of
//!    JSON with `skip_serializing_if`. The compiler then demands an unused tag in `fields`, and in
//!    [`AppSettings::of_pool`] the value that wins while backends disagree. List it in [`AppSettings::booleans_mut`],
//!    so that the configuration's reader takes it.
//! 3. **Admin API.** Show it in `src/admin/view/settings.rs`.
//! 4. **Proxy.** Apply it: `src/proxy/rules.rs` says where. Generate mode needs nothing: the templates are frozen, so
//!    `scrimp status` reports the key as not applied, and a required key closes its application.
//!
//! Other keys can need more. To see an example, grep for `max.body`.
//!
//! | if the key | then |
//! |---|---|
//! | has another type or default | Parse it in `src/config/app.rs`. Count a value of variable size in `src/pools/pool/budget.rs`. |
//! | is for other protocols than all or HTTP | Give the reason in `unsupported_keys` in `src/config/app.rs`. |
//! | can differ by path | Put its field into [`Rule`], whose tags must ascend. Parse it in `src/config/app/rules.rs`, merge it in `src/model/app/rules/table.rs`, and add it to `contested_key` in `src/model/app/rules/check.rs`. |
//! | is a field of `AppSettings` that needs the `RuleTable` | Add it to [`AppSettings::needs_rule_table`]. |
//! | must fit other keys | Check that in `src/model/app/rules/check.rs`. |
//! | guards access | Add it to [`Rule::protects`] and `AppSettings::protections`. |
//! | can reject, redirect or change a request | Add a step: see `src/model/fate.rs`. |
//!
//! Finish with the generated files, the manual and the tests:
//!
//! - Run `SCRIMP_TEST_WRITE_SCHEMAS=1 cargo test --test parts schemas_are_generated`, and update the snapshot
//!   `tests/e2e/cli/snapshots/e2e__cli__commands__help_backend.snap`.
//! - Add the key to `deploy/docs/settings.md`. Mention in `deploy/docs/nginx.md` and `deploy/docs/haproxy.md` that
//!   generate mode does not apply it. `deploy/docs/sites.md` lists how the keys of websites merge.
//! - Tests ask for a sample in `src/config/app/spec.rs`, `tests/parts/generate/keys.rs` and
//!   `tests/e2e/deploy/campaign/changes.rs`. Leave `tests/fixtures` as it is: the key's name is added there before the
//!   next release.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

use super::encoding::{Field, RawField};
use super::{AppLimits, Clients, IgnoredName, PolicyName, Protocol, ProxyProtocol, Rule};
use crate::name::{Hostname, PathPrefix, Release, SmokePath};
use crate::site_keys::{HTTP, Key, app_key};

/// Default of `drain-grace`. It must stay below the 5 s that a stopping balancer gives its last clients, so that their
/// streams are closed gracefully first.
const DRAIN_GRACE: Duration = Duration::from_secs(3);

/// The settings of an application. The default has nothing set.
///
/// `Serialize` and `Deserialize` are for the JSON of `/v1/routing`. Gossip uses tagged fields: see [`RawField`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct AppSettings {
    /// How to choose among the application's backends. With `None`, the balancer's own default applies.
    pub policy: Option<PolicyName>,
    /// The failover priority: see `Backend::priority` in `scrimp-pools`.
    #[serde(skip_serializing_if = "is_zero")]
    pub priority: u16,
    /// Which PROXY protocol header the backend expects, if any. Only for `tcp`.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Whether balancers compress text responses for clients that accept it. Only for HTTP.
    pub compress: bool,
    /// The application's connection and bandwidth limits, which apply to all balancers together. Not for `udp`.
    pub limits: AppLimits,
    /// Whether balancers receive the whole body of a request before a backend gets it. With `None` they do, unless the
    /// proxy program in use cannot buffer. Only for HTTP.
    pub buffer_requests: Option<bool>,
    /// The application-wide values of the settings that rules can override for some paths. They are stored as a rule
    /// for `/` that has no conditions, `redirect` or `respond`.
    ///
    /// Without `clients`, the default of [`App::clients`](super::App::clients) applies. In the settings of a pool, only
    /// `clients` can be set, and `None` means all clients.
    #[serde(flatten)]
    pub root: Rule,
    /// The setting `drain-grace` in milliseconds: see [`AppSettings::drain_grace`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_grace_ms: Option<u32>,
    /// The canonical domain, to which requests for the application's other domains are redirected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canonical: Option<Hostname>,
    /// Whether the route's path prefix is removed from a request before the backend gets it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub strip_path: bool,
    /// Whether `strip-path` leaves the `Location` of responses as it is: `rewrite-location = false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_location: bool,
    /// Whether paths with a segment that begins with a dot get 404: `dotfiles = "deny"`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub denies_dotfiles: bool,
    /// The path at which the application, as a login server, responds to the checks of `auth` (forward authentication).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_path: Option<SmokePath>,
    /// The cookies and request headers that do not personalize a page, so that requests with them may get cached
    /// responses.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub cache_ignore: BTreeSet<IgnoredName>,
    /// The rules, which override values for some paths of the application, in the order of the configuration.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "with_paths")]
    pub rules: Vec<Rule>,
    /// Whether the backend serves a directory (`files`). A 404 is then retried, because another backend may have the
    /// file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub serves_files: bool,
    /// The paths that the smoke test requests from a newly deployed program. With `None`, it requests the application's
    /// first path. An empty list turns the test off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub smoke_test: Option<Vec<SmokePath>>,
    /// The first configured domain that is not a wildcard, which health checks send as `Host` by default: see
    /// [`App::probe_host`](super::App::probe_host). Set only if sorting the domains has put another one first.
    #[serde(skip)]
    pub first_domain: Option<Hostname>,
    /// The release that serves the application: the last component of `program.directory`, after symlinks are resolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
    /// Whether the application is a database whose health check has its own port. Such a check reports which machine is
    /// the primary.
    #[serde(skip)]
    pub has_health_port: bool,
    /// The first required field of a received offer that this version does not understand. Balancers reject the
    /// application if there is one.
    #[serde(skip)]
    pub unknown: Option<RawField>,
    /// The optional fields of a received offer that this version does not understand.
    #[serde(skip)]
    pub ignored: Vec<RawField>,
}

impl AppSettings {
    /// Lists each setting with its tag in gossip and its key.
    ///
    /// Never reuse a tag or change the type of its value. Make a field required if serving the application without it
    /// does harm, as with a password or a header that the backend expects. An older balancer then rejects the
    /// application, and so does a template that does not apply the key.
    pub(super) fn fields(&mut self) -> Vec<Field<'_>> {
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
            has_health_port,
            unknown: _,
            ignored: _,
        } = self;
        let AppLimits { connections, connection_bandwidth, bandwidth } = limits;

        let mut fields = vec![
            Field::optional(1, app_key!("policy"), policy),
            Field::required(2, app_key!("proxy-protocol"), proxy_protocol),
            Field::optional(3, app_key!("compress"), compress),
            Field::optional(4, app_key!("connections"), connections),
            Field::optional(5, app_key!("connection-bandwidth"), connection_bandwidth),
            Field::optional(6, app_key!("bandwidth"), bandwidth),
            Field::optional(7, app_key!("buffer-requests"), buffer_requests),
            Field::optional(12, app_key!("drain-grace"), drain_grace_ms),
            // The tags that are skipped in this list are in use elsewhere: 8, 13 to 19, 29 to 34, 38 and 43 by
            // `Rule::fields`, 10, 28, 40, 42 and 45 to 47 by `AppStatus::fields`, and 20 by `MORE_PATHS`.
            Field::optional(21, app_key!("canonical"), canonical),
            Field::required(22, app_key!("strip-path"), strip_path),
            Field::rules(23, app_key!("rule"), rules),
            // The nginx and HAProxy templates need no support for `files`: the backend serves the files itself. These
            // proxies only lack the retry at another backend after a 404.
            Field::optional(24, app_key!("files"), serves_files).not_for_templates(),
            // The nginx and HAProxy templates need no support for `smoke-test`: the backend tests a new program itself.
            Field::optional(25, app_key!("smoke-test"), smoke_test).not_for_templates(),
            Field::without_key(26, "first-domain", first_domain, HTTP),
            Field::without_key(27, "release", release, &Protocol::ALL),
            Field::required(35, app_key!("dotfiles"), denies_dotfiles),
            Field::required(36, app_key!("rewrite-location"), keeps_location),
            // The nginx and HAProxy templates need no support for `auth-path`: they serve a login server like any other
            // application.
            Field::optional(37, app_key!("auth-path"), auth_path).not_for_templates(),
            // The nginx and HAProxy templates need no support for `priority`: scrimp applies it first, and gives them
            // only the serving backends and the next backups.
            Field::optional(39, app_key!("priority"), priority).not_for_templates(),
            Field::without_key(41, "health-port", has_health_port, &[Protocol::Tcp]),
            // The nginx and HAProxy templates need no support for `cache-ignore`: it has no effect without `cache`,
            // which is already reported if a template does not apply it.
            Field::optional(44, app_key!("cache-ignore"), cache_ignore).not_for_templates(),
        ];

        fields.extend(root.fields().into_iter().filter(|field| !field.is_only_in_rules));
        fields
    }

    /// Lists the settings that are `false` unless their key is `true`. The reader of the configuration fills them.
    pub fn booleans_mut(&mut self) -> Vec<(&'static Key, &mut bool)> {
        vec![(app_key!("compress"), &mut self.compress), (app_key!("strip-path"), &mut self.strip_path)]
    }

    /// Decides which settings hold for a pool while its backends disagree, as during a deployment. The order of the
    /// backends does not matter, so all balancers decide alike.
    ///
    /// `offered` are the settings of all backends that claim the route, including those that start, drain or are down.
    /// `serving` are those of the backends that get requests. The result always has a policy.
    ///
    /// A protection applies if any backend sets it. Merge a setting that guards access, such as a password, from
    /// `offered`, so that the route is never unprotected while a backend restarts.
    #[must_use]
    pub fn of_pool(offered: &[Arc<Self>], serving: &[&Self], default_policy: PolicyName) -> Self {
        let policy = offered.iter().filter_map(|settings| settings.policy).min();
        let clients = Clients::merge(offered.iter().filter_map(|settings| settings.root.clients.as_ref()));
        let limits = || serving.iter().map(|settings| settings.limits);

        Self {
            policy: Some(policy.unwrap_or(default_policy)),
            // The priority is not merged: each backend has its own.
            priority: 0,
            compress: serving.iter().any(|settings| settings.compress),
            limits: AppLimits {
                connection_bandwidth: limits().filter_map(|limits| limits.connection_bandwidth).min(),
                bandwidth: limits().filter_map(|limits| limits.bandwidth).min(),
                // The connection limit is not merged: it applies to each backend separately.
                connections: None,
            },
            // Stream request bodies only if all backends agree: one that expects a `Content-Length` could lose a
            // streamed body.
            buffer_requests: offered
                .iter()
                .max_by_key(|settings| (!settings.streams_requests(), settings.buffer_requests))
                .and_then(|settings| settings.buffer_requests),
            root: Rule { clients, ..Rule::default() },
            // Not merged: each backend gets the PROXY header that its own settings ask for.
            proxy_protocol: None,
            drain_grace_ms: serving.iter().filter_map(|settings| settings.drain_grace_ms).max(),
            serves_files: serving.iter().any(|settings| settings.serves_files),
            // In a pool's settings, `auth_path` only marks the pool as a login server, so any backend's value will do.
            // Authentication requests go to each backend's own `auth-path`.
            auth_path: offered.iter().filter_map(|settings| settings.auth_path.clone()).min(),
            cache_ignore: offered
                .iter()
                .map(|settings| settings.cache_ignore.clone())
                .reduce(|common, names| &common & &names)
                .unwrap_or_default(),
            // The remaining fields are not merged here. They are in the pool's `RuleTable`, or apply to a single
            // backend.
            canonical: None,
            strip_path: false,
            keeps_location: false,
            denies_dotfiles: false,
            rules: Vec::new(),
            smoke_test: None,
            first_domain: None,
            release: None,
            has_health_port: false,
            unknown: None,
            ignored: Vec::new(),
        }
    }

    /// Whether balancers pass on the body of each request as it arrives: `buffer-requests = false`.
    #[must_use]
    pub fn streams_requests(&self) -> bool {
        self.buffer_requests == Some(false)
    }

    /// Returns a warning if `max-body` allows larger uploads than the proxy can buffer, which is `buffered_bytes_max`
    /// in temporary files.
    #[must_use]
    pub fn body_conflict(&self, buffered_bytes_max: u64) -> Option<String> {
        /// The proxy buffers a body up to this size in memory, without a temporary file: see `proxy/forward/upload.rs`.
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

    /// Returns how long a drain leaves streams open, which is also how long a TCP connection must be idle before the
    /// drain closes it.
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

/// Serializes rules with their paths. The derived `Serialize` of [`Rule`] skips the path, because [`AppSettings::root`]
/// is flattened into the settings and must not add one.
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
    use crate::app::AppStatus;

    #[test]
    fn tags_are_unique_and_ascend_in_rules() {
        let tags = |fields: Vec<Field<'_>>| fields.iter().map(|field| field.tag).collect::<Vec<_>>();
        let mut rule = Rule::default();
        let only_in_rules = rule.fields().into_iter().filter(|field| field.is_only_in_rules).collect();
        let mut all =
            [tags(AppSettings::default().fields()), tags(AppStatus::default().fields()), tags(only_in_rules)].concat();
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
