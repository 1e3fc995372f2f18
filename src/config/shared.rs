//! The list of the settings in which all balancers must agree. Otherwise the response to a client would depend on the
//! balancer that it reaches. Balancers compare these settings, and `scrimp join --lb` copies them.
//!
//! This module does no I/O.
//!
//! The effective values are compared, not their spelling. For a secret, balancers compare only whether it is set.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use ipnet::IpNet;
use scrimp_acme::{Authority, Mode};
use scrimp_model::app::PRIVATE_NETWORKS;
use scrimp_model::pool_settings::{AllowRule, Direct};
use scrimp_model::redact;
use scrimp_model::shared_settings::{SharedSetting, SharedValue};
use scrimp_provider::dns::DnsSettings;
use scrimp_provider::floating::FloatingSettings;

use super::compose::quote;
use super::error::{ErrorCollector, SourcePosition};
use super::lb::{CLOUDFLARE, LbConfig};
use super::section::Section;
use super::tree::Node;

/// A function that reads one setting from a balancer's configuration. It returns `None` if the setting does not apply
/// because its feature is turned off.
type Get = fn(&LbConfig) -> Option<SharedValue>;

const SHARED: &[(&str, Get)] = &[
    ("lb.allow", |lb| Some(SharedValue::public(list(lb.pools.allow.rules.iter().map(allow_rule))))),
    ("lb.direct", direct),
    ("lb.policy", |lb| Some(text(lb.pools.policy.as_str()))),
    ("lb.https-redirect", |lb| Some(SharedValue::public(lb.proxy.https.redirect.to_string()))),
    ("lb.hsts", |lb| Some(lb.proxy.https.hsts.as_deref().map_or(SharedValue::Unset, text))),
    ("lb.trusted-proxies", |lb| Some(networks(&lb.proxy.trusted_proxies))),
    ("lb.proxy-protocol", |lb| Some(SharedValue::public(list(&lb.proxy.proxy_protocol)))),
    ("lb.acme.mode", |lb| Some(acme_mode(lb))),
    ("lb.acme.authority", |lb| Some(authority(&lb.acme.as_ref()?.authority))),
    ("lb.acme.eab", |lb| Some(SharedValue::secret(lb.acme.as_ref()?.binding.is_some()))),
    ("lb.acme.pass-challenges", |lb| Some(SharedValue::public(texts(&lb.acme.as_ref()?.pass_challenges)))),
    ("lb.alerts.webhook", |lb| Some(SharedValue::secret(lb.alerts.webhook.is_some()))),
    ("lb.alerts.after", |lb| Some(text(&humantime::format_duration(lb.alerts.after).to_string()))),
    ("lb.alerts.heartbeat", |lb| Some(SharedValue::secret(lb.alerts.heartbeat.is_some()))),
    ("lb.floating-ip.provider", |lb| Some(provider(floating(lb).map(FloatingSettings::provider_name)))),
    ("lb.floating-ip.address", floating_addresses),
    ("lb.floating-ip.token", |lb| floating(lb)?.token().map(|_| SharedValue::Secret)),
    ("lb.floating-ip.endpoint", |lb| floating(lb)?.endpoint.as_ref().map(|_| SharedValue::Secret)),
    ("lb.dns.provider", |lb| Some(provider(dns(lb).map(DnsSettings::provider_name)))),
    ("lb.dns.names", |lb| Some(SharedValue::public(texts(&lb.failover.dns.as_ref()?.names)))),
    ("lb.dns.ttl", |lb| Some(text(&format!("{}s", dns(lb)?.ttl.as_secs())))),
    ("lb.dns.token", |lb| dns(lb)?.token().map(|_| SharedValue::Secret)),
    ("lb.dns.endpoint", |lb| dns(lb)?.has_endpoint().then_some(SharedValue::Secret)),
];

/// The name under which balancers compare whether `lb.direct` is set. That key itself is sent only if it is set, because
/// version 0.10 sends its default, `["private"]`, and would report a difference during an upgrade.
const USE_OF_DIRECT: &str = "the use of lb.direct";

impl LbConfig {
    /// Returns the settings in which all balancers must agree.
    #[must_use]
    pub fn shared(&self) -> Vec<SharedSetting> {
        let setting = |(key, get): &(&str, Get)| Some(SharedSetting { key: (*key).to_owned(), value: get(self)? });
        let is_direct_set = SharedValue::secret(self.pools.direct != Direct::Unset);
        let use_of_direct = SharedSetting { key: USE_OF_DIRECT.to_owned(), value: is_direct_set };
        SHARED.iter().filter_map(setting).chain([use_of_direct]).collect()
    }
}

/// Returns the keys among another balancer's settings that the user must copy by hand, such as secrets.
#[must_use]
pub fn not_copied(settings: &[SharedSetting]) -> Vec<&'static str> {
    changed(settings).into_iter().filter(|(_, toml)| toml.is_none()).map(|(key, _)| key).collect()
}

/// Returns the TOML of `[lb]` and the tables below it, with the `settings` of another balancer. A setting that cannot
/// be copied becomes a comment.
pub(super) fn tables(settings: &[SharedSetting]) -> String {
    let mut tables = BTreeMap::from([("lb", String::new())]);
    for (key, toml) in changed(settings) {
        let (table, name) = key.rsplit_once('.').unwrap_or_default();
        let _ = match toml {
            Some(toml) => writeln!(tables.entry(table).or_default(), "{name} = {toml}"),
            None => writeln!(tables.entry("lb").or_default(), "# Copy {key} from another balancer."),
        };
    }

    tables.iter().map(|(table, lines)| format!("\n[{table}]\n{lines}")).collect()
}

/// Returns those of another balancer's `settings` that this version knows and that differ from their default. Each
/// comes with its value as TOML, or with `None` if the value cannot be copied into a configuration file: for example a
/// secret, or a value with a control character, which could inject other keys.
fn changed(settings: &[SharedSetting]) -> Vec<(&'static str, Option<&str>)> {
    let errors = ErrorCollector::default();
    let default = LbConfig::read(Section::new(Node::empty(SourcePosition::nowhere()), &errors), false);

    // The default of version 0.10 must not become an explicit choice of clear text.
    let is_from_0_10 = settings.iter().all(|setting| setting.key != USE_OF_DIRECT);
    let former_direct = networks(&PRIVATE_NETWORKS);

    let change = |(key, get): &(&'static str, Get)| {
        let value = &settings.iter().find(|setting| setting.key == *key)?.value;
        match value {
            _ if *key == "lb.direct" && is_from_0_10 && *value == former_direct => None,
            _ if get(&default).as_ref().unwrap_or(&SharedValue::Unset) == value => None,
            SharedValue::Toml(toml) if !toml.contains(char::is_control) => Some((*key, Some(toml.as_str()))),
            _ => Some((*key, None)),
        }
    };
    SHARED.iter().filter_map(change).collect()
}

fn text(text: &str) -> SharedValue {
    SharedValue::public(quote(text))
}

/// Formats a TOML list. The values are sorted and deduplicated, so that lists compare as equal in any order.
fn list(values: impl IntoIterator<Item = impl ToString>) -> String {
    let sorted: BTreeSet<String> = values.into_iter().map(|value| value.to_string()).collect();
    format!("[{}]", Vec::from_iter(sorted).join(", "))
}

fn texts(values: impl IntoIterator<Item = impl ToString>) -> String {
    list(values.into_iter().map(|value| quote(&value.to_string())))
}

fn allow_rule(AllowRule { domains, ports, networks }: &AllowRule) -> String {
    let lists = [("domains", texts(domains)), ("ports", list(ports)), ("networks", texts(networks))];
    let given = lists.iter().filter(|(_, list)| list != "[]").map(|(key, list)| format!("{key} = {list}"));
    format!("{{{}}}", given.collect::<Vec<_>>().join(", "))
}

/// Formats a list of networks. If it has all networks of `private` or `cloudflare`, that word replaces them.
fn networks(given: &[IpNet]) -> SharedValue {
    let mut words: BTreeSet<String> = given.iter().map(ToString::to_string).collect();
    let private: BTreeSet<String> = PRIVATE_NETWORKS.iter().map(ToString::to_string).collect();

    for (name, networks) in [("private", private), ("cloudflare", CLOUDFLARE.map(str::to_owned).into())] {
        if networks.is_subset(&words) {
            words = &words - &networks;
            words.insert(name.to_owned());
        }
    }

    SharedValue::public(texts(words))
}

fn direct(lb: &LbConfig) -> Option<SharedValue> {
    match &lb.pools.direct {
        Direct::Unset => None,
        Direct::Networks(given) => Some(networks(given)),
    }
}

fn floating(lb: &LbConfig) -> Option<&FloatingSettings> {
    lb.failover.floating.first()
}

fn floating_addresses(lb: &LbConfig) -> Option<SharedValue> {
    match &lb.failover.floating_addresses()[..] {
        [] => None,
        [one] => Some(text(&one.to_string())),
        both => Some(SharedValue::public(texts(both))),
    }
}

fn dns(lb: &LbConfig) -> Option<&DnsSettings> {
    lb.failover.dns.as_ref().map(|dns| &dns.provider)
}

/// Formats the name of a DNS or cloud provider, so that balancers can compare and copy the setting. The provider `exec`
/// is treated like a secret, so it is not copied: the path of its program may differ between machines.
fn provider(name: Option<&str>) -> SharedValue {
    match name {
        None => SharedValue::Unset,
        Some("exec") => SharedValue::Secret,
        Some(name) => text(name),
    }
}

fn acme_mode(lb: &LbConfig) -> SharedValue {
    text(match lb.acme.as_ref().map(|acme| acme.mode) {
        Some(Mode::Auto) => "auto",
        Some(Mode::On) => "on",
        None => "off",
    })
}

fn authority(authority: &Authority) -> SharedValue {
    match authority {
        Authority::LetsEncrypt => text("letsencrypt"),
        Authority::LetsEncryptStaging => text("letsencrypt-staging"),
        Authority::ZeroSsl => text("zerossl"),
        Authority::Google => text("google"),
        Authority::Directory(url) if redact::url(url) == **url => text(url),
        Authority::Directory(_) => SharedValue::Secret,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;

    fn shared(toml: &str) -> Vec<SharedSetting> {
        let errors = ErrorCollector::default();
        let parsed = crate::tree::parse(&Arc::from(Path::new("config.toml")), toml, &errors);
        let lb = LbConfig::read(Section::new(parsed.root, &errors).section("lb"), false);
        errors.into_result(lb).unwrap_or_else(|errors| panic!("{errors}\n{toml}")).shared()
    }

    #[test]
    fn copy_has_the_same_settings() {
        for toml in [
            "[lb]\nallow = []\n[lb.acme]\nmode = 'off'",
            "[lb]\nallow = [{ domains = ['*.b.de', 'a.de'], ports = [80], networks = ['10.0.0.1', '::1'] }, {}]",
            "[lb]\npolicy = 'hash'\nhttps-redirect = false\nhsts = 'max-age=5; a=\"b\"'",
            "[lb]\ntrusted-proxies = ['cloudflare', '192.0.2.1', 'private']\nproxy-protocol = [443, 80]",
            "[lb]\ndirect = []",
            "[lb]\ndirect = ['private']",
            "[lb]\ndirect = ['private', '100.64.0.0/10']",
            "[lb.acme]\nmode = 'on'\nauthority = 'https://ca.example/directory'",
            "[lb.acme]\nauthority = 'letsencrypt-staging'",
            "[lb.acme]\nauthority = 'zerossl'",
            "[lb.acme]\nauthority = 'google'",
            "[lb.acme]\npass-challenges = ['mail.example', '*.shop.example']",
            "[lb.alerts]\nafter = '90500ms'",
            "[lb.floating-ip]\nprovider = 'aws'\naddress = '203.0.113.100'",
            "[lb.dns]\nprovider = 'route53'\nnames = ['b.example', 'a.example']\nttl = '2m'",
        ] {
            assert_ne!(shared(toml), shared(""), "{toml}");
            assert_eq!(shared(&tables(&shared(toml))), shared(toml), "{toml}");
        }
    }

    #[test]
    fn defaults_and_settings_of_one_machine_are_not_copied() {
        assert_eq!(tables(&shared("[lb]\nallow = [{}]\nworkers = 3\nbind = '10.0.0.1'\nhold = '1s'")), "\n[lb]\n");
    }

    #[test]
    fn spelling_and_order_make_no_difference() {
        assert_eq!(
            shared("[lb]\nhsts = '1m'\nallow = [{ ports = [443, 80] }, { domains = 'A.de' }]"),
            shared("[lb]\nhsts = 'max-age=60'\nallow = [{ domains = ['a.de'] }, { ports = [80, 443, 80] }]")
        );
    }

    #[test]
    fn tokens_endpoints_and_programs_are_left_to_the_user() {
        let on = |machine: &str| {
            shared(&format!(
                "[lb]\npublic-addresses = '192.0.2.{machine}'\n\
                 [lb.floating-ip]\nprovider = 'exec:/hidden/{machine}'\naddress = '203.0.113.100'\n\
                 [lb.dns]\nprovider = 'rfc2136'\nnames = []\ntoken = '/hidden/{machine}'\nendpoint = 'hidden:{machine}'"
            ))
        };

        assert_eq!(on("1"), on("2"));
        assert!(!format!("{:?}", on("1")).contains("hidden"));
        assert_eq!(not_copied(&on("1")), ["lb.floating-ip.provider", "lb.dns.token", "lb.dns.endpoint"]);
        assert!(tables(&on("1")).contains("[lb.dns]\nprovider = \"rfc2136\"\nnames = []\nttl = \"60s\"\n"));
    }

    #[test]
    fn secrets_and_foreign_keys_are_not_copied() {
        let mut settings = shared("[lb.acme]\nauthority = 'https://ca.example/directory?token=hidden'");
        assert!(!format!("{settings:?}").contains("hidden"));

        settings[0].value = SharedValue::Toml("[]\nmode = 'generate'".into());
        settings.push(SharedSetting { key: "lb.generate.reload".into(), value: text("reboot") });

        assert_eq!(not_copied(&settings), ["lb.allow", "lb.acme.authority"]);
        assert_eq!(shared(&tables(&settings)), shared(""));
    }

    #[test]
    fn former_default_of_direct_is_not_copied() {
        let mut settings = shared("[lb]\ndirect = ['private']");
        settings.retain(|setting| setting.key != USE_OF_DIRECT);
        assert_eq!(tables(&settings), "\n[lb]\n");
    }
}
