//! Decides whether a new program may serve, and whether it may stay. This module does no I/O.
//!
//! ```text
//!   starting ──► SmokeTrial ──► Watch: watching ⇄ the old program serves GETs ──► kept
//!                    └──► refused              └──► undone
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::app::{App, Transport};
use scrimp_model::deploy::{CheckState, FaultCounts, TakeoverTraffic, TrafficReport};
use scrimp_model::member::NodeId;
use scrimp_model::name::NodeName;
use scrimp_model::section::Section;
use scrimp_model::smoke::PageResult;

use crate::rules::{OVERTIME, REPORT_TIMEOUT, ROUND_PAUSE};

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
    DeadRedirect,
    Failure,
}

impl Class {
    fn of(result: &PageResult) -> Self {
        match result {
            PageResult::Status(..400, _) => Self::Served,
            PageResult::Status(400..500, _) => Self::ClientError,
            PageResult::RedirectLoop | PageResult::MissingHttps => Self::DeadRedirect,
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
    /// The new program seems worse, so GETs go to the old one until a check that fetches the same page from both has
    /// finished. All other requests stay at the new program.
    OldServesGets,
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
    /// Maximum time by which the monitoring of the new program continues past `ends`, while a page is being checked.
    overtime: Duration,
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
        Self { apps, ends, overtime: OVERTIME.max(deadline.saturating_mul(2)), counting: BTreeSet::new() }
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
        let is_checking = check >= Some(&CheckState::Checked);

        match now.checked_duration_since(self.ends) {
            Some(overtime) if !is_checking || overtime >= self.overtime => WatchState::Kept(self.summary(balancers)),
            _ if check == Some(&CheckState::Avoided) => WatchState::OldServesGets,
            _ => WatchState::Watching,
        }
    }

    /// Returns the number of requests that the new program got.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.apps.iter().map(WatchedApp::requests).sum()
    }

    /// Returns the number of the new program's responses with a 4xx status.
    #[must_use]
    pub fn client_errors(&self) -> u64 {
        self.apps.iter().map(WatchedApp::client_errors).sum()
    }

    /// Returns the numbers of requests that went wrong at the new program.
    #[must_use]
    pub fn faults(&self) -> FaultCounts {
        self.apps.iter().map(WatchedApp::faults).sum()
    }

    fn summary(&self, balancers: &BTreeMap<NodeId, (NodeName, TrafficReport)>) -> String {
        // If no balancer has reported, the request counts of HTTP applications are unknown, not zero.
        let is_blind = self.counting.is_empty() && !balancers.is_empty();
        let mut known: Vec<&WatchedApp> = self.apps.iter().filter(|app| !is_blind || !app.is_http()).collect();

        // Put the applications with faults first, because a balancer's event has only the beginning of the summary.
        known.sort_by_key(|app| Reverse((app.faults(), app.client_errors())));
        let mut notes: Vec<String> = known.into_iter().map(WatchedApp::summary).collect();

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

    fn client_errors(&self) -> u64 {
        self.traffic().map(|traffic| u64::from(traffic.client_errors)).sum()
    }

    fn faults(&self) -> FaultCounts {
        self.traffic().map(|traffic| traffic.total).sum()
    }

    /// Returns the counts of each section (a group of requests, such as `GET /product`), summed over all balancers, the
    /// worst section first.
    fn sections(&self) -> Vec<(&Section, FaultCounts)> {
        let mut sums: BTreeMap<&Section, FaultCounts> = BTreeMap::new();
        for (section, counts) in self.traffic().flat_map(|traffic| &traffic.sections) {
            let sum = sums.entry(section).or_default();
            *sum = *sum + *counts;
        }

        let mut sections = Vec::from_iter(sums);
        sections.sort_by_key(|(_, counts)| Reverse(*counts));
        sections
    }

    /// Returns a message that explains why the newly deployed program is broken, or `None` if the balancers' traffic
    /// reports do not prove that it is.
    fn proof(&self) -> Option<String> {
        let CheckState::Broken(page) = self.traffic().map(|traffic| &traffic.check).max()? else { return None };
        Some(format!("in the new {}, {page}. The old program serves that page{}", self.app.name, self.lines()))
    }

    fn summary(&self) -> String {
        let App { name, protocol, .. } = &self.app;
        let is_faultless = self.faults() == FaultCounts::default() && self.client_errors() == 0;

        match self.requests() {
            _ if self.app.is_internal() => format!("{name} was not judged, because it is internal"),
            _ if !self.is_http() => {
                format!("{name} was not judged: balancers see no responses of a {protocol} application")
            }
            0 => format!("{name} got no requests, so it was not judged"),
            total if is_faultless => format!("0 of {total} requests to {name} failed, were late or got 4xx"),
            total => format!("{name} was not judged: of its {total} requests, {}", self.describe_faults()),
        }
    }

    /// Returns the numbers of the requests that went wrong in any way, followed by a line for each section.
    fn describe_faults(&self) -> String {
        let FaultCounts { failed, served_by_old, late } = self.faults();
        let mut text = format!("{failed} failed, {late} were late and {} got 4xx", self.client_errors());
        if served_by_old > 0 {
            text += &format!(". Only the old program served {served_by_old}: such requests fail from now on");
        }
        text + &self.lines()
    }

    /// Returns a line for each section (such as `GET /product`) in which requests failed, were late, or were served
    /// only by the old program. Each begins with a line break.
    fn lines(&self) -> String {
        let mut text = String::new();
        for (section, FaultCounts { failed, served_by_old, late }) in self.sections() {
            text += &format!("\n  {section}: {failed} failed, {late} late");
            if served_by_old > 0 {
                text += &format!(", {served_by_old} served only by the old program");
            }
        }
        text
    }
}
