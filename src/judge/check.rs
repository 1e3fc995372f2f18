//! A page check requests one page from a reference and then from the suspect, round after round.
//! This module does no I/O.
//!
//! Once the suspect has done worse, its visitors go to the reference. This lets a mere backlog drain, and makes the
//! reference prove that it can carry the same load.

use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::pool::EndpointKey;
use scrimp_model::smoke::{Answer, Page};

use crate::rules::{REFERENCE_TIMEOUT, ROUND_PAUSE, SLOW_FACTOR, SLOW_MIN};

/// The settings of one check.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) page: Arc<Page>,
    pub(crate) suspect: EndpointKey,
    pub(crate) reference: Option<EndpointKey>,
    /// Whether the page is expected to work. If no reference serves such a page, it is requested from the suspect
    /// alone.
    pub(crate) must_work: bool,
    /// Whether the suspect is the new program of a watched deploy. It then loses its visitors after any worse result,
    /// while other suspects lose them only if they are slow.
    pub(crate) is_watched: bool,
    /// The suspect is broken after doing worse in this many rounds.
    pub(crate) rounds: u32,
    /// The suspect is also broken after doing worse for this long.
    pub(crate) deadline: Duration,
}

/// The result of a check.
#[derive(Debug)]
pub(crate) enum Conclusion {
    Works,
    /// The suspect is worse than the reference. The message says how, as in `GET /cart returns 500`.
    Broken(String),
    /// The suspect fails the page, and no reference has proved to be better.
    Fails(Answer),
    /// The check has proved nothing, for example because the reference did not serve the page.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct Check {
    plan: Plan,
    pub(crate) began: Instant,
    step: Step,
    /// When the request of this step is due.
    due: Instant,
    /// When the request of this step was sent. `None` if no request is in flight.
    sent: Option<Instant>,
    /// The rounds in which the suspect was worse.
    worse: Option<Streak>,
    /// Whether the suspect must get no visitors.
    pub(crate) avoids: bool,
}

/// Where the next request of a check goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Reference,
    /// The request goes to the suspect, which counts as slow if it takes longer than this.
    Suspect(Duration),
    /// The request goes to the suspect, and there is no reference to compare with.
    Alone,
}

/// Consecutive rounds in which the suspect did worse than the reference.
#[derive(Debug)]
struct Streak {
    since: Instant,
    rounds: u32,
    last: Answer,
}

impl Check {
    pub(crate) fn begin(plan: Plan, now: Instant) -> Self {
        let step = if plan.reference.is_some() { Step::Reference } else { Step::Alone };
        Self { plan, began: now, step, due: now, sent: None, worse: None, avoids: false }
    }

    pub(crate) fn page(&self) -> &Arc<Page> {
        &self.plan.page
    }

    /// Returns whether the check still compares with a reference, which it needs to prove the suspect broken.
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

    /// Returns the time since which the next request is due, or `None` if it is not. `has_visitors` says whether the
    /// suspect still gets visitors: once it is avoided, the check waits until it gets none.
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
            // Avoid a suspect whose response is overdue. The network latency is not known before the response, so allow
            // a distant backend at least the reference's timeout.
            (Step::Suspect(slow), Some(sent)) => self.avoids |= now >= sent + slow.max(REFERENCE_TIMEOUT),
            // Give up comparing if the request could not be sent for too long: the reference is busy with a long check
            // of its own, or the suspect cannot be ejected.
            (Step::Reference | Step::Suspect(_), None) if now >= self.due + 2 * REFERENCE_TIMEOUT => {
                return self.continue_alone();
            }
            _ => {}
        }
        None
    }

    /// Records the result of the request in flight. Returns the conclusion if the check has finished.
    pub(crate) fn answer(&mut self, answer: Answer, now: Instant) -> Option<Conclusion> {
        let sent = self.sent.take()?;
        self.due = now;

        // For the smoke test, count 4xx as served: an API may respond to `/` with 404, which still shows that the
        // program works.
        let served_below = if self.plan.page.is_smoke_test() { 500 } else { 400 };
        match (self.step, answer) {
            (Step::Reference, Answer::Status(status, took)) if status < served_below => {
                self.step = Step::Suspect(SLOW_MIN.max(took * SLOW_FACTOR));
                if self.time_left(now).is_zero() { self.proof() } else { None }
            }
            (Step::Reference, _) => self.continue_alone(),
            (_, Answer::NotSent(_)) => Some(Conclusion::Unknown),
            (Step::Alone, Answer::Status(..500, _)) => Some(Conclusion::Works),
            (Step::Alone, failure) => Some(Conclusion::Fails(failure)),
            (Step::Suspect(slow), Answer::Status(..500, took)) if took <= slow => Some(Conclusion::Works),
            (Step::Suspect(_), worse) => self.record_worse(worse, sent),
        }
    }

    fn record_worse(&mut self, last: Answer, sent: Instant) -> Option<Conclusion> {
        self.avoids |= self.plan.is_watched || matches!(last, Answer::Status(..500, _) | Answer::TimedOut(_));

        let (since, rounds) = self.worse.as_ref().map_or((sent, 1), |streak| (streak.since, streak.rounds + 1));
        self.worse = Some(Streak { since, rounds, last });

        self.step = Step::Reference;
        self.due = self.due.max(sent + ROUND_PAUSE);

        if rounds >= self.plan.rounds { self.proof() } else { None }
    }

    /// Continues without a reference. That finishes the check, unless the page must work.
    fn continue_alone(&mut self) -> Option<Conclusion> {
        self.step = Step::Alone;
        self.avoids = false;
        if self.plan.must_work { None } else { Some(Conclusion::Unknown) }
    }

    fn time_left(&self, now: Instant) -> Duration {
        let since = self.worse.as_ref().map_or(now, |streak| streak.since);
        (since + self.plan.deadline).saturating_duration_since(now)
    }

    /// Returns the conclusion that the suspect is broken, or `None` if it has not done worse yet.
    fn proof(&self) -> Option<Conclusion> {
        let page = &self.plan.page;
        Some(Conclusion::Broken(match &self.worse.as_ref()?.last {
            Answer::Status(..500, _) => format!("GET {page} is over {SLOW_FACTOR} times slower"),
            Answer::TimedOut(_) => format!("GET {page} gets no response in time"),
            failure => format!("GET {page} {failure}"),
        }))
    }
}
