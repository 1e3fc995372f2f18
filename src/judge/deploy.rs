//! Decides whether a new program may serve, and whether it may stay. This module does no I/O.
//!
//! ```text
//!   starting ──► SmokeTrial ──► Watch: watching ⇄ the old program serves ──► kept
//!                    └──► refused              └──► undone
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::app::{App, Transport};
use scrimp_model::backend::Section;
use scrimp_model::deploy::{CheckState, SectionCounts, TakeoverTraffic, TrafficReport};
use scrimp_model::member::NodeId;
use scrimp_model::name::NodeName;
use scrimp_model::smoke::PageResult;

use crate::rules::{BROKEN_SCORE, OVERTIME, OVERTIME_SCORE, REPORT_TIMEOUT, ROUND_PAUSE};

/// The smoke test of one page before a deploy. It begins with a request to the new program.
#[derive(Debug)]
pub struct SmokeTrial {
    deadline: Instant,
    has_retried: bool,
    /// The failed result of the new program. It is set while the old program is tested for comparison.
    failure: Option<PageResult>,
}

/// The next step after a response in a [`SmokeTrial`].
#[derive(Debug, PartialEq, Eq)]
pub enum SmokeStep {
    /// Request the page from the new program again, after this delay.
    Retry(Duration),
    /// Request the page from the old program. If there is none, pass [`PageResult::NotSent`] as the result.
    AskOld,
    /// The page works, or both programs respond with 4xx.
    Passed,
    /// The new program fails with this result, but the old one fails too. The deploy continues, because it may be the
    /// fix.
    NoWorse(PageResult),
    /// The new program fails with this result, and the old one does better. The deploy must stop.
    Refused(PageResult),
}

/// The classes of results in a smoke test, the best first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Served,
    ClientError,
    RedirectLoop,
    Failure,
}

impl Class {
    fn of(result: &PageResult) -> Self {
        match result {
            PageResult::Status(..400, _) => Self::Served,
            PageResult::Status(400..500, _) => Self::ClientError,
            PageResult::RedirectLoop => Self::RedirectLoop,
            _ => Self::Failure,
        }
    }
}

/// Returns the better one of two results of the same page.
#[must_use]
pub fn better_result(one: PageResult, other: PageResult) -> PageResult {
    // Among equally bad results, prefer one that shows that the application has got the request.
    std::cmp::min_by_key(one, other, |result| (Class::of(result), matches!(result, PageResult::NotSent(_))))
}

impl SmokeTrial {
    /// Begins the smoke test of one page. A program that is still starting has until `deadline` to respond.
    #[must_use]
    pub fn new(deadline: Instant) -> Self {
        Self { deadline, has_retried: false, failure: None }
    }

    /// Records the result of the last request, and returns the next step.
    pub fn record_result(&mut self, result: PageResult, now: Instant) -> SmokeStep {
        let class = Class::of(&result);
        let is_starting = matches!(result, PageResult::Status(503, _) | PageResult::TimedOut(_));

        match self.failure.take() {
            // `result` comes from the old program.
            Some(new) if Class::of(&new) > class => SmokeStep::Refused(new),
            Some(new) if class > Class::ClientError => SmokeStep::NoWorse(new),
            Some(_) => SmokeStep::Passed,

            // `result` comes from the new program.
            None if class == Class::Served => SmokeStep::Passed,
            None if is_starting && now < self.deadline => SmokeStep::Retry(ROUND_PAUSE),
            None if !is_starting && !self.has_retried => {
                self.has_retried = true;
                SmokeStep::Retry(ROUND_PAUSE)
            }
            None => {
                self.failure = Some(result);
                SmokeStep::AskOld
            }
        }
    }
}

/// The state of `scrimp restart --watch`.
#[derive(Debug, PartialEq, Eq)]
pub enum WatchState {
    /// Requests go to the new program, which is being monitored for errors.
    Watching,
    /// The new program seems worse, so requests go to the old one until a check that fetches the same page from both
    /// has finished.
    OldServes,
    /// The deploy has passed, and the new program stays. The message has the request counts, and says which traffic
    /// could not be evaluated.
    Kept(String),
    /// The new program is broken and must be rolled back. The message says which page fails.
    MustRollBack(String),
}

/// Adds up the reports of all balancers about a new program.
#[derive(Debug)]
pub struct Watch {
    apps: Vec<WatchedApp>,
    ends: Instant,
    /// Maximum time by which the monitoring of the new program continues past `ends`, while it is unclear whether the
    /// program is broken.
    overtime: Duration,
    /// When the A/B test of the new program against the old one last had a score suspicious enough to extend the
    /// monitoring. The current score is not enough, because it dips briefly with each request in flight to the old
    /// program.
    scored_at: Option<Instant>,
    /// The balancers that have sent at least one report about the new program's traffic.
    counting: BTreeSet<NodeName>,
}

#[derive(Debug)]
struct WatchedApp {
    /// The application, with the port at which the newly deployed program listens.
    app: App,
    /// The newest report of each balancer process, and when it arrived. It is kept when the balancer dies or is
    /// upgraded.
    reports: BTreeMap<NodeId, (TakeoverTraffic, Instant)>,
}

impl Watch {
    /// Starts monitoring the traffic of a newly deployed program's `apps` until `ends`. `deadline` is the maximum
    /// duration of a check that compares one page of the old and the new program.
    pub fn new(apps: impl IntoIterator<Item = App>, ends: Instant, deadline: Duration) -> Self {
        let apps = apps.into_iter().map(|app| WatchedApp { app, reports: BTreeMap::new() }).collect();
        Self {
            apps,
            ends,
            overtime: OVERTIME.max(deadline.saturating_mul(2)),
            scored_at: None,
            counting: BTreeSet::new(),
        }
    }

    /// Records each active balancer's newest report about the new program's traffic, and returns the state of the
    /// deploy.
    pub fn update(&mut self, balancers: &BTreeMap<NodeId, (NodeName, TrafficReport)>, now: Instant) -> WatchState {
        for (run, (name, report)) in balancers {
            let TrafficReport::Counted(counted) = report else { continue };
            for traffic in counted {
                // Skip a report about a port that no monitored application has: it is left over from an earlier deploy.
                let Some(app) = self.apps.iter_mut().find(|watched| watched.app.port == traffic.port) else { continue };
                if app.reports.get(run).is_none_or(|(last, _)| last.sequence < traffic.sequence) {
                    app.reports.insert(*run, (traffic.clone(), now));
                    self.counting.insert(name.clone());
                }
            }
        }

        if let Some(proof) = self.apps.iter().find_map(WatchedApp::proof) {
            return WatchState::MustRollBack(proof);
        }

        let reports = self.apps.iter().flat_map(|app| app.reports.values());
        let fresh_reports = reports.filter(|(_, arrived)| now < *arrived + REPORT_TIMEOUT);
        let check = fresh_reports.map(|(traffic, _)| &traffic.check).max();

        if self.apps.iter().any(|app| app.score() >= OVERTIME_SCORE) {
            self.scored_at = Some(now);
        }
        let has_high_score = self.scored_at.is_some_and(|at| now < at + REPORT_TIMEOUT);
        let is_undecided = check >= Some(&CheckState::Checked) || has_high_score;

        match now.checked_duration_since(self.ends) {
            Some(overtime) if !is_undecided || overtime >= self.overtime => WatchState::Kept(self.summary(balancers)),
            _ if check == Some(&CheckState::Avoided) => WatchState::OldServes,
            _ => WatchState::Watching,
        }
    }

    /// Returns the number of requests that the new program got.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.apps.iter().map(WatchedApp::requests).sum()
    }

    /// Returns the sum of the counter that `count` selects, over all applications and sections (groups of requests,
    /// such as `GET /product`).
    pub fn sum(&self, count: fn(SectionCounts) -> u16) -> u64 {
        self.apps.iter().flat_map(WatchedApp::sections).map(|(_, counts)| u64::from(count(counts))).sum()
    }

    fn summary(&self, balancers: &BTreeMap<NodeId, (NodeName, TrafficReport)>) -> String {
        // If no balancer has reported, the request counts of HTTP applications are unknown, not zero.
        let is_blind = self.counting.is_empty() && !balancers.is_empty();
        let known = self.apps.iter().filter(|app| !is_blind || !app.is_http());
        let mut notes: Vec<String> = known.map(WatchedApp::summary).collect();

        let has_http = self.apps.iter().any(WatchedApp::is_http);
        for (name, report) in balancers.values().filter(|(name, _)| has_http && !self.counting.contains(name)) {
            let why = if *report == TrafficReport::Unseen { "is in generate mode" } else { "did not report" };
            notes.push(format!("balancer {name} {why}, so its requests were not judged"));
        }

        let gone = self.counting.iter().filter(|name| balancers.values().all(|(current, _)| current != *name));
        notes.extend(gone.map(|name| format!("balancer {name} is gone, and its requests until then are counted")));
        notes.join("; ")
    }
}

impl WatchedApp {
    fn is_http(&self) -> bool {
        self.app.protocol.transport() == Transport::Http && !self.app.is_internal()
    }

    fn traffic(&self) -> impl Iterator<Item = &TakeoverTraffic> {
        self.reports.values().map(|(traffic, _)| traffic)
    }

    fn requests(&self) -> u64 {
        self.traffic().map(|traffic| u64::from(traffic.requests)).sum()
    }

    /// Returns the counts of each section (a group of requests, such as `GET /product`), summed over all balancers, the
    /// worst section first.
    fn sections(&self) -> Vec<(&Section, SectionCounts)> {
        let mut sums: BTreeMap<&Section, SectionCounts> = BTreeMap::new();
        for (section, counts) in self.traffic().flat_map(|traffic| &traffic.sections) {
            let sum = sums.entry(section).or_default();
            sum.score = sum.score.saturating_add(counts.score);
            sum.failed = sum.failed.saturating_add(counts.failed);
            sum.late = sum.late.saturating_add(counts.late);
            sum.missing = sum.missing.saturating_add(counts.missing);
            sum.old_failed = sum.old_failed.saturating_add(counts.old_failed);
            sum.old_late = sum.old_late.saturating_add(counts.old_late);
        }

        let mut sections = Vec::from_iter(sums);
        sections.sort_by_key(|(_, counts)| Reverse(*counts));
        sections
    }

    /// Returns the new program's score in the A/B test against the old one; higher is worse. It is the score of the
    /// worst section (such as `GET /product`), or that of all requests if that is higher.
    fn score(&self) -> i32 {
        let total: i32 = self.traffic().map(|traffic| i32::from(traffic.score)).sum();
        self.sections().first().map_or(total, |(_, worst)| total.max(worst.score.into()))
    }

    /// Returns a message that explains why the newly deployed program is broken, or `None` if the balancers' traffic
    /// reports do not prove that it is.
    fn proof(&self) -> Option<String> {
        let name = &self.app.name;
        let lines = self.lines();
        if let Some(CheckState::Broken(page)) = self.traffic().map(|traffic| &traffic.check).max() {
            return Some(format!("in the new {name}, {page}. The old program serves that page{lines}"));
        }

        if self.score() < BROKEN_SCORE {
            return None;
        }
        let (worst, _) = *self.sections().first()?;
        Some(format!("the new {name} fails requests for {worst} that the old one serves{lines}"))
    }

    fn summary(&self) -> String {
        let App { name, protocol, .. } = &self.app;
        let lines = self.lines();

        match self.requests() {
            _ if self.app.is_internal() => format!("{name} was not judged, because it is internal"),
            _ if !self.is_http() => {
                format!("{name} was not judged: balancers see no responses of a {protocol} application")
            }
            0 => format!("{name} got no requests, so it was not judged"),
            total if lines.is_empty() => format!("0 of {total} requests to {name} failed or were late"),
            total => {
                format!("{name} was not judged: the release may have caused these among its {total} requests{lines}")
            }
        }
    }

    /// Returns a line for each section (such as `GET /product`) in which the new program had failed, late or 404
    /// responses. Each begins with a line break.
    fn lines(&self) -> String {
        let mut text = String::new();
        for (section, SectionCounts { failed, late, missing, old_failed, old_late, .. }) in self.sections() {
            let not_found = if missing > 0 { format!(", {missing} not found (404)") } else { String::new() };
            if [failed, late, missing] != [0; 3] {
                text += &format!("\n  {section}: {failed} failed, {late} late{not_found}");
                text += &format!(" (old program: {old_failed} failed, {old_late} late)");
            }
        }
        text
    }
}
