//! The encoding of an application in gossip. It lets nodes of different versions share a cluster.
//!
//! An application is encoded with postcard: name, protocol, ports, domains, path and weight, then a list of tagged
//! fields in ascending order of their tags. Each value of the settings or the status that differs from its default is
//! one field.
//!
//! A node may not understand a field: the tag is new, the value is new, or the setting does not exist for that
//! protocol. The node then skips the field, unless the sender has marked it as required. In that case a balancer
//! rejects this one application. The mark works like the critical bit of an X.509 extension (RFC 5280, 4.2).
//!
//! The fixed part before the tagged fields cannot be extended. An unknown protocol is treated like an unknown required
//! field.

use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{App, AppSettings, AppStatus, Protocol, Rule};
use crate::name::{AppName, DomainPattern, PathPrefix, Port, Weight};
use crate::site_keys::{Key, Scope, app_key};
use crate::wire::{self, Variant};

/// The tag of the field that holds an application's second and later paths. The first is in [`EncodedApp::path`].
const MORE_PATHS: u16 = 20;

/// The tag of the placeholder field that a receiver records for a protocol that it does not know.
const UNKNOWN_PROTOCOL: u16 = 0;

/// One setting as gossip carries it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RawField {
    /// Identifies the setting.
    pub tag: u16,
    /// Whether a balancer that does not understand the field must reject the application.
    pub is_required: bool,
    /// The value, encoded with postcard.
    pub value: Vec<u8>,
}

/// Leaves out the value, which may hold hashes of passwords.
impl fmt::Debug for RawField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawField")
            .field("tag", &self.tag)
            .field("is_required", &self.is_required)
            .finish_non_exhaustive()
    }
}

/// One field that this version knows, with its value in an [`AppSettings`], an [`AppStatus`] or a [`Rule`].
pub(super) struct Field<'a> {
    pub(super) tag: u16,
    /// The setting's name in a configuration file.
    pub(super) name: &'static str,
    pub(super) is_required: bool,
    /// Whether the value requires any action from a balancer. The default does not, and neither does `"off"`.
    pub(super) is_on: bool,
    /// Whether the setting takes effect with nginx or HAProxy only if the configuration template implements it.
    pub(super) is_for_templates: bool,
    /// Whether a rule can have the setting, but not the application itself.
    pub(super) is_only_in_rules: bool,
    /// The protocols that can have the setting.
    pub(super) protocols: &'static [Protocol],
    value: Box<dyn Value + 'a>,
}

impl<'a> Field<'a> {
    /// Describes a setting that a balancer may ignore if it does not understand it.
    pub(super) fn optional<T>(tag: u16, key: &Key, value: &'a mut T) -> Self
    where
        T: Default + PartialEq + Serialize + DeserializeOwned,
    {
        let field = Self::without_key(tag, key.name, value, key.protocols);
        Self { is_for_templates: true, is_only_in_rules: key.scope == Scope::Rule, ..field }
    }

    /// Describes a setting without which a balancer must not serve the application.
    pub(super) fn required<T>(tag: u16, key: &Key, value: &'a mut T) -> Self
    where
        T: Default + PartialEq + Serialize + DeserializeOwned,
    {
        Self::optional(tag, key, value).mark_required()
    }

    /// Describes the setting that holds an application's path rules. A balancer must understand it to serve the
    /// application. Each rule is encoded as tagged fields of its own.
    pub(super) fn rules(tag: u16, key: &Key, rules: &'a mut Vec<Rule>) -> Self {
        // `is_for_templates` is false, because whether the nginx or HAProxy template supports path rules is checked for
        // each setting inside a rule, and not for the list as a whole.
        Self {
            tag,
            name: key.name,
            is_required: true,
            is_on: !rules.is_empty(),
            is_for_templates: false,
            is_only_in_rules: false,
            protocols: key.protocols,
            value: Box::new(RuleList(rules)),
        }
    }

    /// Describes an optional value that scrimp finds by itself. It needs no support from templates.
    pub(super) fn without_key<T>(tag: u16, name: &'static str, value: &'a mut T, protocols: &'static [Protocol]) -> Self
    where
        T: Default + PartialEq + Serialize + DeserializeOwned,
    {
        let is_on = *value != T::default();
        let value = Box::new(value);
        Self {
            tag,
            name,
            is_required: false,
            is_on,
            is_for_templates: false,
            is_only_in_rules: false,
            protocols,
            value,
        }
    }

    /// Marks a value without which a balancer must not serve the application.
    pub(super) fn mark_required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// If `is_off`, marks the setting as explicitly turned off, as by `"off"`. Gossip still carries the value, but it
    /// requires no action from a balancer.
    pub(super) fn off_if(self, is_off: bool) -> Self {
        Self { is_on: self.is_on && !is_off, ..self }
    }

    /// Marks a setting that needs no support from templates, so that generate mode never reports it as missing.
    pub(super) fn not_for_templates(self) -> Self {
        Self { is_for_templates: false, ..self }
    }
}

/// The value of a setting, whatever its type.
trait Value {
    /// Encodes the value. Returns `None` if it is the default.
    fn encode(&mut self) -> Option<Vec<u8>>;
    /// Replaces the value. Returns `false` and changes nothing unless `bytes` are exactly one valid value.
    fn decode(&mut self, bytes: &[u8]) -> bool;
    /// Resets the value to the default.
    fn clear(&mut self);
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> Value for &mut T {
    fn encode(&mut self) -> Option<Vec<u8>> {
        (**self != T::default()).then(|| wire::encode(&**self))
    }

    fn decode(&mut self, bytes: &[u8]) -> bool {
        let Some(value) = from_bytes(bytes) else { return false };
        **self = value;
        true
    }

    fn clear(&mut self) {
        **self = T::default();
    }
}

/// Encodes each rule as its path and its fields.
struct RuleList<'a>(&'a mut Vec<Rule>);

impl Value for RuleList<'_> {
    fn encode(&mut self) -> Option<Vec<u8>> {
        let encode = |rule: &mut Rule| {
            let path = rule.path.clone();
            let unknown = rule.unknown.clone();
            (path, encode_fields(rule.fields(), unknown))
        };

        let rules: Vec<(PathPrefix, Vec<RawField>)> = self.0.iter_mut().map(encode).collect();
        (!rules.is_empty()).then(|| wire::encode(&rules))
    }

    fn decode(&mut self, bytes: &[u8]) -> bool {
        let Some(received) = from_bytes::<Vec<(PathPrefix, Vec<RawField>)>>(bytes) else { return false };
        if !received.iter().all(|(_, fields)| is_ascending(fields)) {
            return false;
        }

        let decode = |(path, fields): (PathPrefix, Vec<RawField>)| {
            let mut rule = Rule::new(path);
            let unknown = decode_fields(rule.fields(), fields, Protocol::Http);
            Rule { unknown, ..rule }
        };
        *self.0 = received.into_iter().map(decode).collect();
        true
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

/// Decodes a value. Returns `None` if it is malformed or followed by further bytes.
fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes_exact(bytes).ok()
}

fn is_ascending(fields: &[RawField]) -> bool {
    fields.is_sorted_by(|a, b| a.tag < b.tag)
}

/// Appends the `known` fields that differ from their default to `encoded`, and returns the list sorted by tag.
fn encode_fields(known: Vec<Field<'_>>, mut encoded: Vec<RawField>) -> Vec<RawField> {
    for Field { tag, is_required, mut value, .. } in known {
        if let Some(value) = value.encode() {
            encoded.push(RawField { tag, is_required, value });
        }
    }

    encoded.sort();
    encoded
}

/// Decodes the `received` fields into the `known` ones, and returns those that this version does not understand.
fn decode_fields(mut known: Vec<Field<'_>>, mut received: Vec<RawField>, protocol: Protocol) -> Vec<RawField> {
    received.retain(|raw| {
        let field = known.iter_mut().find(|field| field.tag == raw.tag && field.protocols.contains(&protocol));
        !field.is_some_and(|field| field.value.decode(&raw.value))
    });
    received
}

/// Resets the `fields` that `protocol` cannot have.
fn clear_unsupported(fields: Vec<Field<'_>>, protocol: Protocol) {
    for mut field in fields {
        if !field.protocols.contains(&protocol) {
            field.value.clear();
        }
    }
}

impl AppStatus {
    /// Returns this status without the values that `protocol` cannot have.
    pub(super) fn for_protocol(mut self, protocol: Protocol) -> Self {
        clear_unsupported(self.fields(), protocol);
        self
    }
}

impl AppSettings {
    /// Returns these settings without those that `protocol` cannot have.
    pub(super) fn for_protocol(mut self, protocol: Protocol) -> Self {
        clear_unsupported(self.fields(), protocol);
        self
    }

    /// Returns the tags of the received fields that this version does not understand, including those of rules.
    /// `is_required` selects the required or the optional ones.
    pub fn unknown_tags(&self, is_required: bool) -> impl Iterator<Item = u16> {
        let in_rules = self.rules.iter().flat_map(|rule| &rule.unknown);
        let fields = self.unknown.iter().chain(&self.ignored).chain(in_rules);
        fields.filter(move |field| field.is_required == is_required).map(|field| field.tag)
    }
}

/// An application as gossip carries it.
#[derive(Serialize, Deserialize)]
pub(super) struct EncodedApp {
    name: AppName,
    protocol: Variant<Protocol>,
    port: Port,
    listen: Port,
    domains: Vec<DomainPattern>,
    path: PathPrefix,
    weight: Weight,
    fields: Vec<RawField>,
}

impl From<App> for EncodedApp {
    fn from(app: App) -> Self {
        let App { name, protocol, port, listen, domains, paths, weight, settings, mut status } = app;
        let mut paths = paths.into_iter();
        let path = paths.next().unwrap_or_default();
        let mut more_paths: Vec<PathPrefix> = paths.collect();

        // Keep the fields that this version does not understand, so that they survive decoding and encoding again.
        let mut settings = Arc::unwrap_or_clone(settings);
        let unknown = settings.unknown.take().into_iter().chain(settings.ignored.drain(..)).collect();
        let fields = encode_fields(all_fields(&mut settings, &mut status, &mut more_paths), unknown);

        Self { name, protocol: Variant(Some(protocol)), port, listen, domains, path, weight, fields }
    }
}

impl TryFrom<EncodedApp> for App {
    type Error = &'static str;

    fn try_from(app: EncodedApp) -> Result<Self, Self::Error> {
        let EncodedApp { name, protocol, port, listen, domains, path, weight, fields } = app;
        if !is_ascending(&fields) {
            return Err("the tags of the settings are not in ascending order");
        }
        if fields.first().is_some_and(|field| field.tag == UNKNOWN_PROTOCOL && !field.is_required) {
            return Err("the tag 0 is reserved for a new protocol");
        }

        // An unknown protocol becomes an unknown required field, so that balancers reject only this application.
        let placeholder = || RawField { tag: UNKNOWN_PROTOCOL, is_required: true, value: Vec::new() };
        let unknown_protocol = protocol.0.is_none().then(placeholder);
        let protocol = protocol.0.unwrap_or(Protocol::Http);

        let mut settings = AppSettings::default();
        let mut status = AppStatus::default();
        let mut paths = Vec::new();
        let unknown = decode_fields(all_fields(&mut settings, &mut status, &mut paths), fields, protocol);
        paths.insert(0, path);

        let (required, ignored): (Vec<_>, Vec<_>) = unknown.into_iter().partition(|field| field.is_required);
        let unknown = required.into_iter().next().or(unknown_protocol);
        let settings = Arc::new(AppSettings { unknown, ignored, ..settings });
        Ok(Self { name, protocol, port, listen, domains, paths, weight, settings, status })
    }
}

fn all_fields<'a>(
    settings: &'a mut AppSettings,
    status: &'a mut AppStatus,
    more_paths: &'a mut Vec<PathPrefix>,
) -> Vec<Field<'a>> {
    let mut fields = settings.fields();
    fields.extend(status.fields());
    fields.push(Field::optional(MORE_PATHS, app_key!("path"), more_paths));
    fields
}

#[cfg(test)]
mod tests {
    use std::num::{NonZeroU32, NonZeroU64};

    use super::*;
    use crate::app::{AppLimits, Clients, PolicyName, Promotion, ProxyProtocol};

    fn app(protocol: Protocol) -> App {
        App::new("web".parse().unwrap(), protocol, Port::new(8080).unwrap(), Port::new(80).unwrap())
    }

    fn field(tag: u16, is_required: bool, value: &[u8]) -> RawField {
        RawField { tag, is_required, value: value.to_vec() }
    }

    /// Encodes an HTTP application with these raw fields, and returns the settings that a receiver decodes from it.
    /// Returns `None` if decoding fails.
    fn receive(fields: &[RawField]) -> Option<AppSettings> {
        let sent = EncodedApp { fields: fields.to_vec(), ..app(Protocol::Http).into() };
        let app: App = postcard::from_bytes(&postcard::to_vec(&sent).unwrap()).ok()?;
        let again: App = postcard::from_bytes(&postcard::to_vec(&app).unwrap()).unwrap();
        assert_eq!(again, app);
        Some(Arc::unwrap_or_clone(app.settings))
    }

    #[test]
    fn encoding_never_changes() {
        let numbers = |protocol: Protocol| postcard::to_vec(&protocol).unwrap();
        let all = [Protocol::Http, Protocol::Https, Protocol::H2c, Protocol::Tcp, Protocol::Udp, Protocol::Tls];
        assert_eq!(all.map(numbers), [[0], [1], [2], [3], [4], [5]]);
        assert_eq!(numbers(Protocol::H2), [6]);

        let check = |protocol, change: fn(&mut AppSettings), fields: &[u8]| {
            let mut app = App { domains: vec!["example.com".parse().unwrap()], ..app(protocol) };
            change(app.settings_mut());
            let golden =
                [b"\x03web", &numbers(protocol)[..], b"\x90\x3f\x50\x01\x0bexample.com\x01/\x64", fields].concat();
            assert_eq!(postcard::to_vec(&app).unwrap(), golden);
            assert_eq!(postcard::from_bytes::<App>(&golden).unwrap(), app);
        };
        // The expected bytes are the number of fields, then for each field: tag, `is_required`, length and value.
        check(Protocol::Http, |_| {}, &[0]);
        check(Protocol::Http, |settings| settings.policy = Some(PolicyName::Hash), &[1, 1, 0, 2, 1, 4]);
        check(Protocol::Tcp, |settings| settings.proxy_protocol = Some(ProxyProtocol::V1), &[1, 2, 1, 2, 1, 0]);
        check(Protocol::Tcp, |settings| settings.proxy_protocol = Some(ProxyProtocol::V2), &[1, 2, 1, 2, 1, 1]);
        check(Protocol::Http, |settings| settings.compress = true, &[1, 3, 0, 1, 1]);

        let any = |settings: &mut AppSettings| settings.root.clients = Some(Clients::any());
        check(Protocol::Tcp, any, b"\x01\x08\x01\x06\x01\x01\x03any");

        let limit = |settings: &mut AppSettings| {
            settings.limits = AppLimits {
                connections: NonZeroU32::new(7),
                connection_bandwidth: NonZeroU64::new(8),
                bandwidth: NonZeroU64::new(9),
            };
        };
        check(Protocol::Http, limit, &[3, 4, 0, 2, 1, 7, 5, 0, 2, 1, 8, 6, 0, 2, 1, 9]);
    }

    #[test]
    fn status_is_encoded_among_the_settings() {
        let mut app = app(Protocol::Tcp);
        app.settings_mut().has_health_port = true;
        app.status = AppStatus {
            stays_drained: true,
            has_wrong_status: true,
            promotion: Promotion::Forced,
            standby_term: Some(5),
            primary_term: Some(6),
            is_local_only: true,
            is_held: true,
        };

        let encoded = EncodedApp::from(app.clone());
        let expected = [
            field(10, true, &[1]),
            field(28, false, &[1]),
            field(40, false, &[1]),
            field(41, false, &[1]),
            field(42, false, &[2]),
            field(45, false, &[1, 5]),
            field(46, false, &[1, 6]),
            field(47, false, &[1]),
        ];
        assert_eq!(encoded.fields, expected);
        assert_eq!(App::try_from(encoded), Ok(app));
    }

    #[test]
    fn unknown_field_is_skipped_unless_required() {
        let compressed = AppSettings { compress: true, ..AppSettings::default() };
        let new_tag = (900, &b"anything"[..]);
        let new_policy = (1, &[1, 99][..]);
        let longer_value = (4, &[1, 7, 0][..]);
        let other_protocol = (2, &[1, 0][..]);

        for (tag, value) in [new_tag, new_policy, longer_value, other_protocol] {
            for is_required in [false, true] {
                let new = field(tag, is_required, value);
                let mut fields = [field(3, false, &[1]), new.clone()];
                fields.sort();
                let ignored = if is_required { Vec::new() } else { vec![new.clone()] };
                let expected = AppSettings { unknown: is_required.then_some(new), ignored, ..compressed.clone() };
                assert_eq!(receive(&fields), Some(expected), "{fields:?}");
            }
        }
    }

    #[test]
    fn repeated_or_unsorted_tags_are_malformed() {
        assert_eq!(receive(&[field(3, false, &[1]), field(3, false, &[0])]), None);
        assert_eq!(receive(&[field(3, false, &[1]), field(1, false, &[1, 0])]), None);
    }

    #[test]
    fn format_of_the_tags() {
        use crate::testing::{Growth, check_text};
        let mut settings = AppSettings::default();
        let mut status = AppStatus::default();
        let tags: String = settings
            .fields()
            .iter()
            .chain(&status.fields())
            .map(|field| format!("{} {} {}\n", field.tag, field.name, field.is_required))
            .collect();

        assert!(check_text("application-tags", Growth::Never, &tags, |old| Some(
            old.lines().all(|line| tags.lines().any(|new| new == line))
        )));
    }
}
