//! The sections of a site, by which failed requests are counted.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::alert::Line;

/// Maximum number of entries in a table that is keyed by [`Section`].
pub const SECTIONS_MAX: usize = 32;

/// A method and the first segment of a path, such as `GET /product`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Section(Line<32>);

impl Section {
    /// Returns the section of a request for `path`, which may have a query.
    #[must_use]
    pub fn of(method: &str, path: &str) -> Self {
        let segment = path.trim_start_matches('/').split(['/', '?', ';', '#']).next().unwrap_or_default();
        Self(format!("{method:.32} /{segment:.32}").into())
    }

    /// Returns the key under which requests for this site section (such as `GET /product`) are counted in `table`: the
    /// section itself, or "other pages" if it is new and the table is nearly full.
    #[must_use]
    pub fn or_rest<T>(&self, table: &BTreeMap<Self, T>) -> Self {
        let has_room = table.len() < SECTIONS_MAX - 1 || table.contains_key(self);
        if has_room { self.clone() } else { Self::rest() }
    }

    /// Whether this stands for all sections that found no room in a table: see [`Section::or_rest`].
    #[must_use]
    pub fn is_rest(&self) -> bool {
        *self == Self::rest()
    }

    fn rest() -> Self {
        Self("other pages".to_owned().into())
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
