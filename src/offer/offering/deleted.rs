//! Lists the applications that a command has deleted from this node, so that balancers do not report them as an outage.
//!
//! The list is part of the offer. It survives restarts, because a balancer may be down for days and then return with
//! its saved routes. An application leaves the list when the node has it again.

use std::collections::HashSet;
use std::sync::Arc;

use scrimp_config::AppConfig;
use scrimp_model::app::{App, DELETED_MAX, Offer};
use scrimp_model::member::Roster;
use scrimp_model::name::AppName;
use scrimp_sys::state_file::StateFile;
use scrimp_sys::watch::Watched as _;
use tokio::time::timeout;

use super::{Offering, PROBE_TIMEOUT};

impl Offering {
    /// Restores the deleted applications from `file`, except the `configured` ones, and saves later changes there. Call
    /// it before the first offer.
    #[must_use]
    pub fn with_saved_deletions(mut self, file: StateFile, configured: &[AppConfig]) -> Self {
        let saved = from_text(&file.load_lines(|line| name_in(line).is_some()));
        self.apps.send_modify(|own| own.deleted = saved);
        self.deleted_file = Some(file);

        self.update_deleted(&[], configured);
        self
    }

    /// Announces that a command replaces the applications `old` with `new`. Those that `new` lacks count as deleted
    /// from now on, so call this before they drain.
    pub async fn announce_deletions(&self, old: &[AppConfig], new: &[AppConfig]) {
        if self.update_deleted(old, new) {
            self.publish().await;

            // A balancer must see the deletion in its roster before the application leaves its service discovery.
            self.wait_until_in_roster().await;
        }
    }

    /// Returns the applications that count as deleted, for [`Self::restore_deletions`].
    pub fn deletions(&self) -> Vec<AppName> {
        self.apps.get().deleted
    }

    /// Replaces the list of deleted applications, for example when a deploy is rolled back.
    pub async fn restore_deletions(&self, deleted: Vec<AppName>) {
        if self.set_deleted(deleted) {
            self.publish().await;
        }
    }

    /// Waits until this node's own roster has the applications and deletions of its newest offer, for at most 2 s. A
    /// balancer computes its pools from that roster.
    pub async fn wait_until_in_roster(&self) {
        let is_current = |offer: &Offer| {
            let reports = self.published.reports.get();
            let apps = self.apps.get();
            let published: Vec<&App> = reports.iter().map(|report| &report.app).chain(apps.held()).collect();
            offer.deleted == apps.deleted
                && offer.apps.len() == published.len()
                && offer.apps.iter().all(|(app, _)| published.contains(&app))
        };

        let has_offer =
            |roster: &Arc<Roster>| roster.this_node().and_then(|me| me.offer.as_deref()).is_some_and(is_current);
        let _ = timeout(PROBE_TIMEOUT, self.gossip.roster.clone().wait_for(has_offer)).await;
    }

    /// Adds the applications in `old` to the list of deleted ones, and then removes those in `new`. Returns whether the
    /// list has changed.
    pub(super) fn update_deleted(&self, old: &[AppConfig], new: &[AppConfig]) -> bool {
        let mut deleted = self.deletions();
        deleted.extend(old.iter().map(|config| config.app.name.clone()));
        deleted.retain(|name| new.iter().all(|config| config.app.name != *name));
        self.set_deleted(deleted)
    }

    /// Replaces and saves the list of deleted applications. Returns whether it has changed.
    fn set_deleted(&self, mut deleted: Vec<AppName>) -> bool {
        let mut seen = HashSet::new();
        deleted.retain(|name| seen.insert(name.clone()));

        // Forget the oldest deletions first, which the balancers have most likely seen.
        deleted.drain(..deleted.len().saturating_sub(DELETED_MAX));
        if deleted == self.deletions() {
            return false;
        }

        if let Some(file) = &self.deleted_file {
            file.write(&to_text(&deleted));
        }
        self.apps.send_modify(|own| own.deleted = deleted);
        true
    }
}

/// Formats the state file: one name on each line. A later version may append words.
fn to_text(deleted: &[AppName]) -> String {
    deleted.iter().fold(String::new(), |text, name| text + name.as_str() + "\n")
}

fn from_text(text: &str) -> Vec<AppName> {
    text.lines().filter_map(name_in).take(DELETED_MAX).collect()
}

fn name_in(line: &str) -> Option<AppName> {
    line.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use scrimp_model::testing::{Growth, check_text};

    use super::*;

    #[test]
    fn format_of_the_deleted_applications() {
        let deleted = ["shop", "blog"].map(|name| name.parse().unwrap());
        let read = check_text("state-deleted", Growth::Lines, &to_text(&deleted), |text| Some(from_text(text)));
        assert_eq!(read, deleted);
    }
}
