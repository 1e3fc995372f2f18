//! Tracks whether a backend serves the section again for which it was ejected. The alert about it waits for that.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use scrimp_model::name::NodeName;
use scrimp_model::section::Section;

/// The sections of one application that open alerts wait for, at most one for each machine. They belong to the
/// application and not to a backend, so that they survive a deploy.
#[derive(Debug, Default)]
pub struct AwaitedSections {
    /// Whether `by_node` has an entry. Requests check this first, so that they take the lock only during an alert.
    is_any: AtomicBool,
    by_node: Mutex<BTreeMap<NodeName, Entry>>,
}

#[derive(Debug)]
struct Entry {
    section: Section,
    /// Whether the last request in the section has succeeded.
    works: bool,
}

impl AwaitedSections {
    /// Whether an alert waits for a section.
    #[inline]
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Relaxed)
    }

    /// Begins to track `section` at `node`, unless it is tracked already.
    pub fn track(&self, node: &NodeName, section: &Section) {
        let mut by_node = self.by_node.lock();
        if by_node.get(node).is_none_or(|entry| entry.section != *section) {
            by_node.insert(node.clone(), Entry { section: section.clone(), works: false });
        }
        self.is_any.store(true, Ordering::Relaxed);
    }

    /// Stops tracking the section of `node`.
    pub fn forget(&self, node: &NodeName) {
        let mut by_node = self.by_node.lock();
        by_node.remove(node);
        self.is_any.store(!by_node.is_empty(), Ordering::Relaxed);
    }

    /// Records whether a request in `section` has succeeded at `node`.
    pub fn record(&self, node: &NodeName, section: &Section, works: bool) {
        if let Some(entry) = self.by_node.lock().get_mut(node)
            && entry.section == *section
        {
            entry.works = works;
        }
    }

    /// Whether the last request in the tracked section of `node` has succeeded.
    #[must_use]
    pub fn works(&self, node: &NodeName) -> bool {
        self.by_node.lock().get(node).is_some_and(|entry| entry.works)
    }
}
