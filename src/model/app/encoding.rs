//! The encoding of an application in gossip. It lets nodes of different versions share a cluster.
//!
//! An application is encoded with postcard: name, protocol, ports, domains, path and weight, then a list of tagged fields
//! in ascending order of their tags. Each setting that differs from its default is one field.
//!
//! A node may not understand a field: the tag is new, the value is new, or the setting does not exist for that protocol.
//! The node then skips the field, unless the sender has marked it as required. In that case a balancer refuses this one
//! application. The mark works like the critical bit of an X.509 extension (RFC 5280, 4.2).
//!
//! The part before the fields cannot grow. Encode a new protocol as the nearest existing one with a required field.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{App, AppSettings, Protocol};
use crate::name::{AppName, DomainPattern, PathPrefix, Port, Weight};

/// One setting as gossip carries it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RawField {
    /// Identifies the setting.
    pub tag: u16,
    /// Whether a balancer that does not understand the field must refuse the application.
    pub is_required: bool,
    /// The value, encoded with postcard.
    pub value: Vec<u8>,
}

/// One setting that this version knows, with its value in an [`AppSettings`].
pub(super) struct Field<'a> {
    pub(super) tag: u16,
    is_required: bool,
    /// The protocols that can have the setting.
    protocols: &'static [Protocol],
    value: &'a mut dyn Value,
}

impl<'a> Field<'a> {
    /// Describes a setting that a balancer may ignore.
    pub(super) fn optional(tag: u16, value: &'a mut dyn Value, protocols: &'static [Protocol]) -> Self {
        Self { tag, is_required: false, protocols, value }
    }

    /// Describes a setting without which a balancer must not serve the application.
    pub(super) fn required(tag: u16, value: &'a mut dyn Value, protocols: &'static [Protocol]) -> Self {
        Self { tag, is_required: true, protocols, value }
    }
}

/// The value of a setting, whatever its type.
pub(super) trait Value {
    /// Encodes the value. Returns `None` if it is the default.
    fn encode(&self) -> Option<Vec<u8>>;
    /// Replaces the value. Returns `false` and changes nothing unless `bytes` are exactly one valid value.
    fn decode(&mut self, bytes: &[u8]) -> bool;
    /// Resets the value to the default.
    fn clear(&mut self);
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> Value for T {
    fn encode(&self) -> Option<Vec<u8>> {
        // Settings hold only vectors, strings and numbers, which postcard always encodes without an error.
        (*self != T::default()).then(|| postcard::to_allocvec(self).unwrap_or_default())
    }

    fn decode(&mut self, bytes: &[u8]) -> bool {
        let Ok((value, [])) = postcard::take_from_bytes(bytes) else { return false };
        *self = value;
        true
    }

    fn clear(&mut self) {
        *self = T::default();
    }
}

impl AppSettings {
    /// Returns these settings without those that `protocol` cannot have.
    pub(super) fn for_protocol(mut self, protocol: Protocol) -> Self {
        for field in self.fields() {
            if !field.protocols.contains(&protocol) {
                field.value.clear();
            }
        }
        self
    }

    fn encode(mut self) -> Vec<RawField> {
        let mut encoded = Vec::from_iter(self.unknown.take());
        for Field { tag, is_required, value, .. } in self.fields() {
            encoded.extend(value.encode().map(|value| RawField { tag, is_required, value }));
        }
        encoded.sort();
        encoded
    }

    fn decode(received: Vec<RawField>, protocol: Protocol) -> Self {
        let mut settings = Self::default();
        let mut known = settings.fields();
        let mut unknown = None;
        for raw in received {
            let field = known.iter_mut().find(|field| field.tag == raw.tag && field.protocols.contains(&protocol));
            let is_understood = field.is_some_and(|field| field.value.decode(&raw.value));
            if !is_understood && raw.is_required {
                unknown.get_or_insert(raw);
            }
        }
        Self { unknown, ..settings }
    }
}

/// An application as gossip carries it.
#[derive(Serialize, Deserialize)]
pub(super) struct EncodedApp {
    name: AppName,
    protocol: Protocol,
    port: Port,
    listen: Port,
    domains: Vec<DomainPattern>,
    path: PathPrefix,
    weight: Weight,
    fields: Vec<RawField>,
}

impl From<App> for EncodedApp {
    fn from(app: App) -> Self {
        let App { name, protocol, port, listen, domains, path, weight, settings } = app;
        let fields = Arc::unwrap_or_clone(settings).encode();
        Self { name, protocol, port, listen, domains, path, weight, fields }
    }
}

impl TryFrom<EncodedApp> for App {
    type Error = &'static str;

    fn try_from(app: EncodedApp) -> Result<Self, Self::Error> {
        let EncodedApp { name, protocol, port, listen, domains, path, weight, fields } = app;
        if !fields.is_sorted_by(|a, b| a.tag < b.tag) {
            return Err("the tags of the settings are not in ascending order");
        }
        let settings = Arc::new(AppSettings::decode(fields, protocol));
        Ok(Self { name, protocol, port, listen, domains, path, weight, settings })
    }
}

#[cfg(test)]
mod tests {
    use std::num::{NonZeroU32, NonZeroU64};

    use super::*;
    use crate::app::{AppLimits, Clients, PolicyName, ProxyProtocol};

    fn app(protocol: Protocol) -> App {
        App::new("web".parse().unwrap(), protocol, Port::new(8080).unwrap(), Port::new(80).unwrap())
    }

    fn field(tag: u16, is_required: bool, value: &[u8]) -> RawField {
        RawField { tag, is_required, value: value.to_vec() }
    }

    /// Decodes an HTTP application with these fields. Returns `None` if it is malformed.
    fn receive(fields: &[RawField]) -> Option<AppSettings> {
        let sent = EncodedApp { fields: fields.to_vec(), ..app(Protocol::Http).into() };
        let app: App = postcard::from_bytes(&postcard::to_allocvec(&sent).unwrap()).ok()?;
        let again: App = postcard::from_bytes(&postcard::to_allocvec(&app).unwrap()).unwrap();
        assert_eq!(again, app);
        Some(Arc::unwrap_or_clone(app.settings))
    }

    #[test]
    fn encoding_never_changes() {
        let numbers = |protocol: Protocol| postcard::to_allocvec(&protocol).unwrap();
        let all = [Protocol::Http, Protocol::Https, Protocol::H2c, Protocol::Tcp, Protocol::Udp, Protocol::Tls];
        assert_eq!(all.map(numbers), [[0], [1], [2], [3], [4], [5]]);
        let check = |protocol, change: fn(&mut AppSettings), fields: &[u8]| {
            let mut app = App { domains: vec!["example.com".parse().unwrap()], ..app(protocol) };
            change(app.settings_mut());
            let golden =
                [b"\x03web", &numbers(protocol)[..], b"\x90\x3f\x50\x01\x0bexample.com\x01/\x64", fields].concat();
            assert_eq!(postcard::to_allocvec(&app).unwrap(), golden);
            assert_eq!(postcard::from_bytes::<App>(&golden).unwrap(), app);
        };
        // The number of fields, then for each: tag, mark, length, value.
        check(Protocol::Http, |_| {}, &[0]);
        check(Protocol::Http, |settings| settings.policy = Some(PolicyName::Hash), &[1, 1, 0, 2, 1, 4]);
        check(Protocol::Tcp, |settings| settings.proxy_protocol = Some(ProxyProtocol::V1), &[1, 2, 1, 2, 1, 0]);
        check(Protocol::Tcp, |settings| settings.proxy_protocol = Some(ProxyProtocol::V2), &[1, 2, 1, 2, 1, 1]);
        check(Protocol::Http, |settings| settings.compress = true, &[1, 3, 0, 1, 1]);
        let any = |settings: &mut AppSettings| settings.clients = Some(Clients::any());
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
                let expected = AppSettings { unknown: is_required.then_some(new), ..compressed.clone() };
                assert_eq!(receive(&fields), Some(expected), "{fields:?}");
            }
        }
    }

    #[test]
    fn repeated_or_unsorted_tags_are_malformed() {
        assert_eq!(receive(&[field(3, false, &[1]), field(3, false, &[0])]), None);
        assert_eq!(receive(&[field(3, false, &[1]), field(1, false, &[1, 0])]), None);
    }
}
