//! The keys of a site's file. Each is declared once, in [`KEYS`].
//!
//! The keys of `--app`, their help, the quoting of values in written files, the protocols of the fields in gossip, and
//! the site's part of both JSON Schemas derive from that table. `src/model/app/settings.rs` explains how to add a key.

mod table;

pub use table::KEYS;

use crate::app::Protocol;

/// The protocols that can have HTTP settings.
pub(crate) const HTTP: &[Protocol] = &[Protocol::Http, Protocol::Https, Protocol::H2c, Protocol::H2];

/// One key of a site's file.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// The name in a file.
    pub name: &'static str,
    /// The type of the value.
    pub kind: Kind,
    /// The table that has the key.
    pub scope: Scope,
    /// The protocols of the applications that can have the key.
    pub protocols: &'static [Protocol],
    /// Whether each such table must have the key.
    pub is_required: bool,
    /// The sentences that an editor shows.
    pub description: &'static str,
    /// The name in the value of `--app`, if the key has `help`.
    pub flag_name: &'static str,
    /// The entry in the help of `--app`. Without one, the key cannot be given there as `key=value`.
    pub help: Option<Help>,
}

/// The entry of a key in the help of `--app`.
#[derive(Debug, Clone, Copy)]
pub struct Help {
    /// The help is sorted by this number. Entries with the same number keep the order of [`KEYS`].
    pub position: u8,
    /// The text, in lines of at most 67 characters.
    pub text: &'static str,
}

/// The table of a file in which a key is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The top level of a site's file, or of the main file.
    AnyFile,
    /// The top level of a site's file only.
    SiteFile,
    /// `[[app]]`.
    App,
    /// `[[app]]` and `[[app.rule]]`. A rule overrides the application's value for its paths.
    AppAndRule,
    /// `[[app.rule]]`.
    Rule,
    /// `[app.health]`.
    Health,
    /// `[app.rule.respond]`.
    Respond,
    /// `[[program]]`.
    Program,
    /// `[[use]]`.
    Use,
    /// `[release]`.
    Release,
}

/// The type of a key's value. The reader checks the syntax of strings.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// `true` or `false`.
    Boolean,
    /// A number from the first value to the second.
    Integer(u64, u64),
    /// A number of bytes from the first value to the second, or a string such as `"1MB"`.
    Bytes(u64, u64),
    /// A port, with or without quotes.
    Port,
    /// An HTTP status, or a range such as `"200-299"`.
    StatusRange,
    /// A string.
    Text,
    /// A string that begins with `/`.
    Path,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A value of one of these types.
    AnyOf(&'static [Self]),
    /// One value, or a list. `--app` repeats the key instead.
    List(&'static Self),
    /// Like `List`, but the list must not be empty.
    NonEmptyList(&'static Self),
    /// A list of strings: a program and its arguments.
    Command,
    /// A table of header names and their values.
    Headers,
    /// A table with the keys of this scope.
    Table(Scope),
    /// A list of tables with the keys of this scope.
    Tables(Scope),
}

impl Kind {
    /// Whether a file has a number of this type without quotes. A number of bytes is written like one with a unit.
    #[must_use]
    pub fn is_integer(&self) -> bool {
        match self {
            Self::Integer(..) | Self::Port | Self::StatusRange => true,
            Self::AnyOf(kinds) => kinds.iter().any(Self::is_integer),
            Self::List(item) | Self::NonEmptyList(item) => item.is_integer(),
            _ => false,
        }
    }

    /// Whether the key takes one value or several.
    #[must_use]
    pub fn is_list(&self) -> bool {
        matches!(self, Self::List(_) | Self::NonEmptyList(_))
    }
}

impl Scope {
    /// Returns the keys that a table of this scope can have.
    pub fn keys(self) -> impl Iterator<Item = &'static Key> {
        KEYS.iter().filter(move |key| match key.scope {
            Self::AnyFile => matches!(self, Self::AnyFile | Self::SiteFile),
            Self::AppAndRule => matches!(self, Self::App | Self::AppAndRule | Self::Rule),
            scope => scope == self,
        })
    }

    /// Declares an optional key of this scope, for all protocols.
    const fn key(self, name: &'static str, kind: Kind) -> Key {
        Key {
            name,
            kind,
            scope: self,
            protocols: &Protocol::ALL,
            is_required: false,
            description: "",
            flag_name: name,
            help: None,
        }
    }
}

impl Key {
    /// Returns the keys that `--app` accepts as `key=value`.
    pub fn of_app_flag() -> impl Iterator<Item = &'static Self> {
        KEYS.iter().filter(|key| key.help.is_some())
    }

    /// Finds a key of an application or of a rule. Call it through `app_key!`, so that an unknown name fails the build.
    pub(crate) const fn find(name: &str) -> Option<&'static Self> {
        let mut rest = KEYS;
        while let [key, others @ ..] = rest {
            // `==` is not available in a `const fn`.
            let has_name = key.name.eq_ignore_ascii_case(name);
            if has_name && matches!(key.scope, Scope::App | Scope::AppAndRule | Scope::Rule) {
                return Some(key);
            }
            rest = others;
        }
        None
    }

    const fn only_for(self, protocols: &'static [Protocol]) -> Self {
        Self { protocols, ..self }
    }

    const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    const fn describe(self, description: &'static str) -> Self {
        Self { description, ..self }
    }

    const fn in_flag_as(self, flag_name: &'static str) -> Self {
        Self { flag_name, ..self }
    }

    const fn help(self, position: u8, text: &'static str) -> Self {
        Self { help: Some(Help { position, text }), ..self }
    }
}

/// Returns the [`Key`] of an application or of a rule that has this name. The lookup happens at compile time.
macro_rules! app_key {
    ($name:literal) => {
        const { $crate::site_keys::Key::find($name).expect("declare this key in site_keys/table.rs") }
    };
}
pub(crate) use app_key;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_in_each_table_and_in_the_flag() {
        for key in KEYS {
            assert_eq!(key.scope.keys().filter(|other| other.name == key.name).count(), 1, "{}", key.name);
        }

        let flag_names: BTreeSet<_> = Key::of_app_flag().map(|key| key.flag_name).collect();
        assert_eq!(flag_names.len(), Key::of_app_flag().count());
    }

    #[test]
    fn help_of_rule_lists_the_keys_that_rules_override() {
        let words: Vec<_> = app_key!("rule").help.unwrap().text.split([' ', ',', '\n']).collect();
        for key in Scope::AppAndRule.keys() {
            assert!(words.contains(&key.flag_name), "add {} to the help of rule", key.flag_name);
        }
    }
}
