//! The drain states that override the results of the health checks. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::name::AppName;
use scrimp_sys::state_file::{StateFile, Stored};

/// The drain states that override the applications' health checks: a default for all applications, and exceptions by
/// name. With `None`, the health check decides.
///
/// In all methods, an empty list of names means all applications, including future ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Overrides {
    all: Option<AppState>,
    named: BTreeMap<AppName, Option<AppState>>,
}

impl Overrides {
    pub(super) fn of(&self, name: &AppName) -> Option<AppState> {
        self.named.get(name).copied().unwrap_or(self.all)
    }

    /// Returns whether the application `name` has a drain state of its own, apart from the default for all. It keeps
    /// that state while it is briefly missing from the node, for example while its container is replaced.
    pub(super) fn knows(&self, name: &AppName) -> bool {
        self.named.contains_key(name)
    }

    /// Replaces the state of each of `names` by the result of `next`.
    pub(super) fn change(&mut self, names: &[AppName], next: impl Fn(Option<AppState>) -> Option<AppState>) {
        if names.is_empty() {
            self.all = next(self.all);
            for state in self.named.values_mut() {
                *state = next(*state);
            }
        }
        for name in names {
            self.named.insert(name.clone(), next(self.of(name)));
        }

        // Drop per-application entries that equal the default for all applications, so that equivalent `Overrides`
        // compare as equal.
        self.named.retain(|_, state| *state != self.all);
    }

    /// Gives each of `names` the state that it has in `other`.
    pub(super) fn reset(&mut self, names: &[AppName], other: &Self) {
        if names.is_empty() {
            self.clone_from(other);
        }
        for name in names {
            self.change(std::slice::from_ref(name), |_| other.of(name));
        }
    }

    /// Returns the content of the state file, with lines like `drained web`. If the first line is `drained *`, the
    /// exceptions follow as lines like `serving db`.
    pub(super) fn to_text(&self) -> String {
        let mut text = String::new();
        if self.all.is_some() {
            text.push_str("drained *\n");
        }

        let word = if self.all.is_some() { "serving" } else { "drained" };
        text.extend(self.named.keys().map(|name| format!("{word} {name}\n")));
        text + "end\n"
    }

    /// Parses the result of [`Overrides::to_text`]. Fails if the line `end` is missing, which means that the file is
    /// truncated.
    pub(super) fn from_text(text: &str) -> Result<Self, Failure> {
        if !text.lines().any(is_last_line) {
            return Err(scrimp_model::wire::DAMAGED.into());
        }

        let mut read = Self::default();
        for (name, state) in text.lines().filter_map(parse_line) {
            read.change(name.as_slice(), |_| state);
        }
        Ok(read)
    }

    /// Reads the state file. Keeps a backup of it if it has an unknown line.
    pub(super) fn load(file: &StateFile) -> Stored<Self> {
        let is_known = |line: &str| is_last_line(line) || parse_line(line).is_some();
        file.load_parts(Self::from_text, |text, _| text.lines().all(is_known))
    }

    /// Whether each application in `names` is draining or drained.
    pub(super) fn are_drained(&self, names: &[AppName]) -> bool {
        match names {
            [] => self.named.values().chain([&self.all]).copied().all(is_drained),
            names => names.iter().all(|name| is_drained(self.of(name))),
        }
    }

    /// Returns the `apps` that are drained, or those that are not if `drained` is false. An empty list means all
    /// applications, and `None` means that no application matches.
    pub(super) fn apps_by_drain_state(&self, apps: &BTreeSet<AppName>, drained: bool) -> Option<Vec<AppName>> {
        if self.named.is_empty() {
            return (is_drained(self.all) == drained).then(Vec::new);
        }

        let names: Vec<AppName> = apps.iter().filter(|name| is_drained(self.of(name)) == drained).cloned().collect();
        (!names.is_empty()).then_some(names)
    }
}

/// Whether `line` is the one that ends a complete state file.
pub(super) fn is_last_line(line: &str) -> bool {
    line.split(' ').next() == Some("end")
}

/// Parses a line of the state file into an application (`None` for all) and its state. Ignores extra words and returns
/// `None` for an unknown line, because a later version may add both.
fn parse_line(line: &str) -> Option<(Option<AppName>, Option<AppState>)> {
    let [word @ ("drained" | "serving"), name, ..] = Vec::from_iter(line.split(' '))[..] else { return None };
    let name = if name == "*" { None } else { Some(name.parse().ok()?) };
    Some((name, (word == "drained").then_some(AppState::Draining)))
}

fn is_drained(state: Option<AppState>) -> bool {
    state.is_some_and(AppState::is_draining)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_change_counts_for_its_applications_only() {
        let [db, web]: [AppName; 2] = ["db", "web"].map(|name| name.parse().unwrap());
        let present = BTreeSet::from([db.clone(), web.clone()]);
        let mut overrides = Overrides::default();
        let mut after = |names: &[AppName], state| {
            overrides.change(names, |_| state);
            (overrides.apps_by_drain_state(&present, true), overrides.apps_by_drain_state(&present, false))
        };
        let all = Some(vec![]);
        let only_db = Some(vec![db.clone()]);
        let only_web = Some(vec![web.clone()]);

        assert_eq!(after(std::slice::from_ref(&web), Some(AppState::Draining)), (only_web.clone(), only_db.clone()));
        assert_eq!(after(&[], Some(AppState::Draining)), (all.clone(), None));
        assert_eq!(after(&[web], None), (only_db, only_web));
        assert_eq!(after(&[], None), (None, all));
    }

    #[test]
    fn format_of_the_drains() {
        use scrimp_model::testing::{Growth, check_text};

        let all = Overrides { all: Some(AppState::Draining), named: [("db".parse().unwrap(), None)].into() };
        let round_trip = |text: &str| Some(Overrides::from_text(text).ok()?.to_text());

        assert_eq!(check_text("state-drained", Growth::Lines, &all.to_text(), round_trip), all.to_text());
    }
}
