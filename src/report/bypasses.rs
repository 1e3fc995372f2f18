//! The most frequent reason why requests bypass the cache, for `scrimp apps` and the status page.
//!
//! A reason contains the name of a cookie or header, so any client can invent new ones. The Misra-Gries algorithm finds
//! the frequent ones with a fixed number of counters. This module does no I/O.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use scrimp_model::name::AppName;
use scrimp_model::share::{AppTable, Owner};

use crate::APPS_MAX;

/// Maximum number of reasons that are counted for one application. A reason with over 1/17 of the bypasses is always
/// among them.
const REASONS_MAX: usize = 16;

/// The counts of an application are halved after this many bypasses. A reason that the user has fixed therefore gives
/// way to the next one.
const HALF_LIFE: u32 = 1000;

/// Counts the reasons of bypasses for each application.
#[derive(Debug, Default)]
pub struct BypassReasons(Mutex<AppTable<Reasons, APPS_MAX>>);

impl BypassReasons {
    /// Counts one bypass. `reason` is shown to users, so it must be short and printable, and contain no secret.
    pub fn add(&self, owner: Owner, app: &AppName, reason: &str) {
        if let Some(reasons) = self.0.lock().admit(owner, app) {
            reasons.add(reason);
        }
    }

    /// Returns the most frequent reason of an application, or `None` if no reason stands out.
    #[must_use]
    pub fn most_frequent(&self, app: &AppName) -> Option<String> {
        self.0.lock().get_mut(app)?.most_frequent().map(str::to_owned)
    }
}

/// The frequent reasons of one application.
#[derive(Debug, Default)]
struct Reasons {
    counts: BTreeMap<Box<str>, u32>,
    /// The number of bypasses since the counts were last halved.
    recent: u32,
}

impl Reasons {
    fn add(&mut self, reason: &str) {
        if let Some(count) = self.counts.get_mut(reason) {
            *count += 1;
        } else if self.counts.len() < REASONS_MAX {
            self.counts.insert(reason.into(), 1);
        } else {
            self.reduce(|count| count - 1);
        }

        self.recent += 1;
        if self.recent == HALF_LIFE {
            self.recent = 0;
            self.reduce(|count| count / 2);
        }
    }

    /// Lowers each count, and forgets the reasons whose count reaches 0.
    fn reduce(&mut self, lower: fn(u32) -> u32) {
        self.counts.retain(|_, count| {
            *count = lower(*count);
            *count > 0
        });
    }

    fn most_frequent(&self) -> Option<&str> {
        self.counts.iter().max_by_key(|(_, count)| **count).map(|(reason, _)| &**reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_reason_survives_a_flood_of_invented_ones() {
        let mut reasons = Reasons::default();
        for number in 0..100_000 {
            reasons.add(&format!("cookie:invented-{number}"));
            if number % 10 == 0 {
                reasons.add("cookie:consent");
            }
            assert!(reasons.counts.len() <= REASONS_MAX);
        }

        assert_eq!(reasons.most_frequent(), Some("cookie:consent"));
    }

    #[test]
    fn fixed_reason_gives_way_to_the_next() {
        let mut reasons = Reasons::default();
        (0..100_000).for_each(|_| reasons.add("cookie:consent"));
        (0..2 * HALF_LIFE).for_each(|_| reasons.add("header:via"));

        assert_eq!(reasons.most_frequent(), Some("header:via"));
    }
}
