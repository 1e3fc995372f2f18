//! A page check tests a backend that is suspected of failing (the suspect). It repeatedly requests one page, first from
//! another backend (the reference) and then from the suspect, and compares the results. This module does no I/O.
//!
//! Once the suspect has done worse, its visitors go to the reference. This lets a mere backlog drain, and makes the
//! reference prove that it can carry the same load. During a watched deploy, only their GETs move.

use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::smoke::{Page, PageResult};
use scrimp_pools::pool::EndpointKey;

use crate::rules::{REFERENCE_TIMEOUT, ROUND_PAUSE, SLOW_FACTOR, SLOW_MIN};

/// The settings of one page check, which tests a backend that is suspected of failing by requesting a page from it.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) page: Arc<Page>,
    pub(crate) suspect: EndpointKey,
    pub(crate) reference: Option<EndpointKey>,
    /// Whether the page is expected to work. If so, the suspected backend is tested even if no other backend serves the
    /// page for comparison.
    pub(crate) must_work: bool,
    /// Whether the suspected backend is a newly deployed program that can still be rolled back. If so, it stops getting
    /// GETs after any result that is worse than the reference backend's. Other backends lose their visitors only if
    /// they are slow.
    pub(crate) is_watched: bool,
    /// The suspected backend is declared broken after doing worse than the reference backend this many times in a row.
    pub(crate) rounds: u32,
    /// The suspected backend is declared broken after doing worse than the reference backend for this long, even if
    /// `rounds` is not reached.
    pub(crate) deadline: Duration,
}

/// The result of a page check, which tests a suspected backend by requesting a page from it.
#[derive(Debug)]
pub(crate) enum Conclusion {
    Works,
    /// The suspected backend does worse than the backend that it is compared with. The message says how, as in `GET
    /// /cart returns 500`.
    Broken(String),
    /// The suspected backend fails to serve the page, but no other backend was shown to do better.
    Fails(PageResult),
    /// The check has proved nothing, for example because the backend chosen for comparison did not serve the page
    /// either.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct Check {
    plan: Plan,
    pub(crate) began: Instant,
    step: Step,
    /// When the next test request is due.
    due: Instant,
    /// When the test request in flight was sent. `None` if there is none.
    sent: Option<Instant>,
    /// The consecutive comparisons in which the suspected backend did worse than the reference backend.
    worse: Option<Streak>,
    /// Whether visitors' requests must be kept away from the suspected backend.
    pub(crate) avoids: bool,
}

/// Which backend gets the next request of a page check: the suspected one, or the reference that it is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Reference,
    /// The request goes to the suspected backend, which is considered slow if it takes longer than this.
    Suspect(Duration),
    /// The request goes to the suspected backend, and there is no other backend to compare it with.
    Alone,
}

/// Consecutive comparisons in which the suspected backend did worse than the reference backend.
#[derive(Debug)]
struct Streak {
    since: Instant,
    rounds: u32,
    last: PageResult,
}

impl Check {
    pub(crate) fn begin(plan: Plan, now: Instant) -> Self {
        let step = if plan.reference.is_some() { Step::Reference } else { Step::Alone };
        Self { plan, began: now, step, due: now, sent: None, worse: None, avoids: false }
    }

    pub(crate) fn page(&self) -> &Arc<Page> {
        &self.plan.page
    }

    /// Returns whether the check still has a reference backend to compare with. Without one, it cannot prove that the
    /// suspected backend is broken.
    pub(crate) fn has_reference(&self) -> bool {
        self.step != Step::Alone
    }

    /// Returns the backend that gets the request of the current step.
    pub(crate) fn target(&self) -> &EndpointKey {
        match &self.plan.reference {
            Some(reference) if self.step == Step::Reference => reference,
            _ => &self.plan.suspect,
        }
    }

    /// Returns when the next test request became due, or `None` if it must not be sent yet. `has_visitors` says whether
    /// the suspected backend still gets real traffic. If this check has asked to divert that traffic, no test request
    /// is due until it has stopped.
    pub(crate) fn due_since(&self, has_visitors: bool, now: Instant) -> Option<Instant> {
        let must_wait = self.sent.is_some() || (self.avoids && has_visitors);
        (!must_wait && now >= self.due).then_some(self.due)
    }

    /// Records that the request of the current step is being sent. Returns its timeout.
    pub(crate) fn send(&mut self, now: Instant) -> Duration {
        self.sent = Some(now);
        match self.step {
            Step::Reference => REFERENCE_TIMEOUT,
            Step::Suspect(slow) => self.time_left(now).max(slow).max(REFERENCE_TIMEOUT),
            Step::Alone => self.plan.deadline.max(self.plan.page.timeout),
        }
    }

    /// Handles the timers of the check. Returns the conclusion if the check has finished.
    pub(crate) fn tick(&mut self, now: Instant) -> Option<Conclusion> {
        match (self.step, self.sent) {
            // Divert visitors from a suspected backend whose response is overdue. The network latency is not known
            // before the response, so allow a distant backend at least `REFERENCE_TIMEOUT`.
            (Step::Suspect(slow), Some(sent)) => self.avoids |= now >= sent + slow.max(REFERENCE_TIMEOUT),
            // Give up comparing the two backends if the test request is long overdue. That happens if the reference
            // backend is busy with a long check of its own, or if traffic cannot be diverted from the suspected
            // backend.
            (Step::Reference | Step::Suspect(_), None) if now >= self.due + 2 * REFERENCE_TIMEOUT => {
                return self.continue_alone();
            }
            _ => {}
        }
        None
    }

    /// Records the result of the request in flight. Returns the conclusion if the check has finished.
    pub(crate) fn record_result(&mut self, result: PageResult, now: Instant) -> Option<Conclusion> {
        let sent = self.sent.take()?;
        self.due = now;

        // For the smoke test, count 4xx as served: an API may respond to `/` with 404, which still shows that the
        // program works.
        let served_below = if self.plan.page.is_smoke_test() { 500 } else { 400 };
        match (self.step, result) {
            (Step::Reference, PageResult::Status(status, took)) if status < served_below => {
                self.step = Step::Suspect(SLOW_MIN.max(took * SLOW_FACTOR));
                if self.time_left(now).is_zero() { self.proof() } else { None }
            }
            (Step::Reference, _) => self.continue_alone(),
            (_, PageResult::NotSent(_)) => Some(Conclusion::Unknown),
            (Step::Alone, PageResult::Status(..500, _)) => Some(Conclusion::Works),
            (Step::Alone, failure) => Some(Conclusion::Fails(failure)),
            (Step::Suspect(slow), PageResult::Status(..500, took)) if took <= slow => Some(Conclusion::Works),
            (Step::Suspect(_), worse) => self.record_worse(worse, sent),
        }
    }

    fn record_worse(&mut self, last: PageResult, sent: Instant) -> Option<Conclusion> {
        self.avoids |= self.plan.is_watched || matches!(last, PageResult::Status(..500, _) | PageResult::TimedOut(_));

        let (since, rounds) = self.worse.as_ref().map_or((sent, 1), |streak| (streak.since, streak.rounds + 1));
        self.worse = Some(Streak { since, rounds, last });

        self.step = Step::Reference;
        self.due = self.due.max(sent + ROUND_PAUSE);

        if rounds >= self.plan.rounds { self.proof() } else { None }
    }

    /// Continues the check with only the suspected backend, because no other backend is available for comparison. The
    /// check then finishes as inconclusive, unless the page is expected to work.
    fn continue_alone(&mut self) -> Option<Conclusion> {
        self.step = Step::Alone;
        self.avoids = false;
        if self.plan.must_work { None } else { Some(Conclusion::Unknown) }
    }

    fn time_left(&self, now: Instant) -> Duration {
        let since = self.worse.as_ref().map_or(now, |streak| streak.since);
        (since + self.plan.deadline).saturating_duration_since(now)
    }

    /// Returns the conclusion that the suspected backend is broken, or `None` if it has not done worse than the
    /// reference backend yet.
    fn proof(&self) -> Option<Conclusion> {
        let page = &self.plan.page;
        Some(Conclusion::Broken(match &self.worse.as_ref()?.last {
            PageResult::Status(..500, _) => format!("GET {page} is over {SLOW_FACTOR} times slower"),
            PageResult::TimedOut(_) => format!("GET {page} gets no response in time"),
            failure => format!("GET {page} {failure}"),
        }))
    }
}
