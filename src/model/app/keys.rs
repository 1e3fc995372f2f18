//! Lists the keys of applications by name, for code that does not need their values. The lists are derived from
//! `AppSettings::fields` and `Rule::fields`, which the compiler keeps complete.

use std::collections::BTreeSet;

use super::encoding::Field;
use super::{AppSettings, AppStatus, FixedHeader, Rule};
use crate::site_keys::HTTP;

/// The name of a setting of an application or of one of its rules, such as `max-body`. Whatever serves the clients has
/// to implement it: scrimp's proxy, nginx or HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AppKey {
    /// The key as it is written in a file, such as `max-body`.
    pub name: &'static str,
    /// Whether the application must not be served by a proxy that cannot apply this setting. An example is `users`
    /// (password protection).
    pub is_required: bool,
}

impl AppKey {
    /// A pseudo setting that stands for those entries of the `headers` setting that begin with `+`. They add a header
    /// value instead of replacing it.
    const ADDED_HEADERS: Self = Self { name: "+headers", is_required: false };

    /// Returns the keys of all settings that a proxy may have to apply for an application or its rules.
    #[must_use]
    pub fn all() -> BTreeSet<Self> {
        let mut settings = AppSettings::default();
        let mut rule = Rule::default();
        settings.fields().iter().chain(&rule.fields()).filter_map(Self::of).chain([Self::ADDED_HEADERS]).collect()
    }

    /// Returns the name of the setting that has `tag` in gossip, or `None` if this version does not know the tag.
    #[must_use]
    pub fn name_of_tag(tag: u16) -> Option<&'static str> {
        let mut settings = AppSettings::default();
        let mut rule = Rule::default();
        let mut status = AppStatus::default();
        let fields = [settings.fields(), rule.fields(), status.fields()];
        fields.iter().flatten().find(|field| field.tag == tag).map(|field| field.name)
    }

    fn of(field: &Field<'_>) -> Option<Self> {
        field.is_for_templates.then_some(Self { name: field.name, is_required: field.is_required })
    }
}

impl AppSettings {
    /// Returns the keys of the settings that the application or one of its rules uses, except those set to `"off"`. A
    /// setting in a rule is marked `is_required` (no serving without it) only if ignoring the whole rule would expose
    /// something protected or cause a wrong response.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<AppKey> {
        let keys_of = |fields: Vec<Field<'_>>| -> BTreeSet<AppKey> {
            fields.iter().filter(|field| field.is_on).filter_map(AppKey::of).collect()
        };

        let mut copy = self.clone();
        let mut keys = keys_of(copy.fields());
        for rule in &mut copy.rules {
            let is_essential = rule.is_essential();
            let own = keys_of(rule.fields()).into_iter();
            keys.extend(own.map(|key| AppKey { is_required: key.is_required && is_essential, ..key }));
        }

        let mut headers = self.all_rules().flat_map(|rule| rule.headers.as_slice());
        if headers.any(FixedHeader::is_added) {
            keys.insert(AppKey::ADDED_HEADERS);
        }
        keys
    }

    /// Returns the names of the keys that only HTTP applications can have.
    #[must_use]
    pub fn http_keys() -> Vec<&'static str> {
        Self::default().fields().iter().filter(|field| field.protocols == HTTP).map(|field| field.name).collect()
    }
}
