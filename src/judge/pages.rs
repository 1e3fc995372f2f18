//! The queue of pages (URL paths) to test at one backend, and the results of the last tests. This module does no I/O.
//!
//! A backend has at most one request of a page check from each balancer at a time. These requests bypass the queue.
//! Outside a watched deploy, they have no cookies and no query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::alert::PageName;
use scrimp_model::section::{SECTIONS_MAX, Section};
use scrimp_model::smoke::{Page, PageResult, SmokeTest};
use scrimp_pools::outlier::{Outlier, Severity, Symptom};

use crate::check::Conclusion;
use crate::rules::{ALARM_TIME_MAX, FAILURES_ALONE, REST};

/// Identifies an entry in the queue of pages to check. Each page of the smoke test has its own entry. The pages that
/// visitors request share one entry per section (method and first path segment).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum PageKey {
    SmokeTest(String),
    Visited(Section),
}

impl PageKey {
    fn of(page: &Page) -> Self {
        match page.is_smoke_test() {
            true => Self::SmokeTest(page.path.clone()),
            false => Self::Visited(Section::of("GET", &page.path)),
        }
    }
}

/// Why a page (URL path) is queued for a test request to a backend, the most urgent reason first. An attacker who
/// requests made-up paths can cause only `Late`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// A newly deployed program has failed to serve the page, while the previous version has served it.
    Regressed,
    /// The page is expected to work: it has been served successfully before, or belongs to the smoke test.
    MustWork,
    /// A newly deployed program has responded late to a request for the page.
    Late,
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) page: Arc<Page>,
    /// Why the page must be checked, or `None` if it need not be.
    pub(crate) reason: Option<Reason>,
    /// When a visitor's request last caused a check of this page to be queued.
    reported: Instant,
    /// The earliest time at which this page may be tested again.
    rests_until: Instant,
    pub(crate) broken: Option<Outlier>,
    /// How often this page has failed a check while no other backend served it either, and the result of the latest
    /// such check.
    failures: Option<(u32, PageResult)>,
    /// Whether this page of the smoke test counts as failing until a check shows otherwise, because of an open alert.
    is_presumed_failing: bool,
}

impl Entry {
    fn new(page: Arc<Page>, reason: Reason, now: Instant) -> Self {
        Self {
            page,
            reason: Some(reason),
            reported: now,
            rests_until: now,
            broken: None,
            failures: None,
            is_presumed_failing: false,
        }
    }

    fn symptom(&self) -> Option<Symptom> {
        let Some((count, result)) = &self.failures else {
            let unchecked =
                || Symptom::SmokeTestFails(format!("GET {} has not been checked since the alert", self.page));
            return self.is_presumed_failing.then(unchecked);
        };

        let timed_out = matches!(result, PageResult::TimedOut(_));
        let text = format!("GET {} {result}", self.page);
        match (timed_out, self.page.is_smoke_test()) {
            (false, _) if *count < FAILURES_ALONE && !self.is_presumed_failing => None,
            (_, false) => Some(Symptom::PageFails(text, PageName::of("GET", &self.page))),
            (false, true) => Some(Symptom::SmokeTestFails(text)),
            (true, true) => Some(Symptom::SmokeTestHangs(text)),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Pages(BTreeMap<PageKey, Entry>);

impl Pages {
    /// Queues a check of `page`. It replaces a less urgent page with the same method and first path segment. If the
    /// queue is full, it evicts a less urgent page, or is dropped if there is none.
    pub(crate) fn add(&mut self, page: &Page, reason: Reason, now: Instant) {
        let key = PageKey::of(page);
        if !self.0.contains_key(&key) && !page.is_smoke_test() && self.0.len() >= SECTIONS_MAX {
            let is_less_urgent =
                |entry: &Entry| entry.broken.is_none() && reason < entry.reason.unwrap_or(Reason::Late);
            let Some(_) = self.0.extract_if(.., |_, entry| is_less_urgent(entry)).next() else { return };
        }

        let new = || Entry::new(Arc::new(page.clone()), reason, now);
        let known = self.0.entry(key).or_insert_with(new);
        known.reported = now;
        if known.broken.is_none() && known.reason.is_none_or(|other| reason < other) {
            *known = Entry { rests_until: known.rests_until, ..new() };
        }
    }

    /// Queues a check of each page of `test`, and reports each as failing until its check ends. Does nothing if a page of
    /// the test is already reported, because that page is checked until it works.
    pub(crate) fn presume_failing(&mut self, test: &SmokeTest, now: Instant) {
        let is_reported = self.0.values().any(|entry| entry.page.is_smoke_test() && entry.symptom().is_some());
        if is_reported {
            return;
        }

        for page in &test.pages {
            self.add(page, Reason::MustWork, now);
            if let Some(entry) = self.0.get_mut(&PageKey::of(page)) {
                entry.is_presumed_failing = true;
            }
        }
    }

    /// Forgets the pages that need no more checks. `test` is the backend's current smoke test, or `None` if page checks
    /// are off.
    pub(crate) fn expire(&mut self, test: Option<&SmokeTest>, now: Instant) {
        let Some(test) = test else { return self.0.clear() };
        self.0.retain(|key, entry| match key {
            _ if entry.reason.is_none() => now < entry.rests_until,
            PageKey::SmokeTest(_) => test.pages.contains(&entry.page),
            PageKey::Visited(_) => {
                entry.broken.is_some() || entry.symptom().is_some() || now < entry.reported + ALARM_TIME_MAX
            }
        });
    }

    /// Returns the queued page checks that carry over to the next program deployed on this machine. A failing page then
    /// remains a problem until a check succeeds, and is not cleared by a mere deploy.
    pub(crate) fn for_next_program(&self) -> Self {
        let mut pages = self.0.clone();
        pages.retain(|_, entry| entry.reason == Some(Reason::MustWork));
        for entry in pages.values_mut() {
            entry.broken = None;
        }
        Self(pages)
    }

    /// Returns the most urgent page whose check is due. Equally urgent pages take turns, and those that are already
    /// reported as a problem come last.
    pub(crate) fn next(&self, now: Instant) -> Option<&Entry> {
        let due = self.0.values().filter(|entry| entry.reason.is_some() && now >= entry.rests_until);
        due.min_by_key(|entry| (entry.reason, entry.symptom().is_some(), entry.rests_until))
    }

    /// Returns whether a page that the new program failed and the old one served is queued for a check.
    pub(crate) fn has_regression(&self) -> bool {
        self.0.values().any(|entry| entry.reason == Some(Reason::Regressed))
    }

    /// Records the result of a check of `page`. A failing page is checked again until it works.
    pub(crate) fn conclude(&mut self, page: &Arc<Page>, conclusion: Conclusion, now: Instant) {
        let is_checked_page = |entry: &Entry| Arc::ptr_eq(&entry.page, page);

        // While this page was being checked, a more urgent page may have taken its place in the queue. Put it back if
        // the check has shown the backend to be broken, so that this finding is not lost.
        if matches!(conclusion, Conclusion::Broken(_)) && !self.0.values().any(is_checked_page) {
            self.0.insert(PageKey::of(page), Entry::new(Arc::clone(page), Reason::Regressed, now));
        }

        let Some(entry) = self.0.values_mut().find(|entry| is_checked_page(entry)) else { return };

        match conclusion {
            Conclusion::Works => {
                entry.broken = None;
                entry.failures = None;
                entry.is_presumed_failing = false;
            }
            Conclusion::Broken(reason) => {
                let severity = if page.is_smoke_test() { Severity::SmokeTest } else { Severity::Requests };
                let section = Some(Section::of("GET", &page.path));
                entry.broken.get_or_insert(Outlier { severity, since: now, reason, section });
                entry.failures = None;
                entry.is_presumed_failing = false;
            }
            Conclusion::Fails(result) => {
                let earlier = entry.failures.as_ref().map_or(0, |(count, _)| *count);
                entry.failures = Some((earlier.saturating_add(1), result));
            }
            Conclusion::Unknown => {}
        }

        entry.rests_until = now + REST;
        let may_fail = entry.broken.is_some() || entry.failures.is_some() || entry.is_presumed_failing;
        if !may_fail {
            entry.reason = None;
        }
    }

    /// Returns whether `page` is reported as failing.
    pub(crate) fn is_failing(&self, page: &Page) -> bool {
        self.0.get(&PageKey::of(page)).is_some_and(|entry| *entry.page == *page && entry.symptom().is_some())
    }

    /// Returns the most severe finding of the page checks that have shown the backend to be broken, if any.
    pub(crate) fn outlier(&self) -> Option<&Outlier> {
        self.0.values().filter_map(|entry| entry.broken.as_ref()).min()
    }

    /// Returns a symptom for each page that fails at this backend and that no other backend was found to serve.
    pub(crate) fn symptoms(&self) -> impl Iterator<Item = Symptom> {
        self.0.values().filter_map(Entry::symptom)
    }
}
