//! The state of one backend in outlier detection, and the rules for each change of it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Outlier;
use super::experiment::{Experiment, Quota, evidence};
use super::window::{Window, affects_most_clients};
use crate::backend::{ClientSet, Counts, Load, Outcomes};
use crate::backoff::Backoff;
use crate::member::NodeId;
use crate::pool::Endpoint;

/// A suspicion needs this number of recent errors.
const SUSPECT_ERRORS: u64 = 3;
/// A suspect serves at most this part of what the others serve. If they have no errors, it has 20 % or more.
const SUSPECT_SUCCESS: f64 = 0.8;
/// The [`evidence`] for a suspicion.
const SUSPECT_EVIDENCE: f64 = 9.0;
/// Fewer responses than this say nothing about a share of errors.
const RESPONSES_MIN: u64 = 5;

/// Requests that a comparison takes in each interval. They are too few to overload the suspect.
const COMPARISON_REQUESTS: u64 = 16;
/// The [`evidence`] that makes an outlier. A backend that fails every request has it after 30 requests, 15 of its own.
const OUTLIER_EVIDENCE: f64 = 30.0;
/// An outlier has at least this number of errors, so that `scrimp restart --watch` has seen them too.
const OUTLIER_ERRORS: u64 = 8;
/// A comparison ends without a result if it does not gain evidence fast enough to end within this number of responses.
const COMPARISON_RESPONSES_MAX: f64 = 600.0;
/// Pause after a comparison without a result. It keeps the shares of the backends nearly equal.
const COMPARISON_PAUSE: Duration = Duration::from_secs(5);

/// The pauses before the trials of an outlier. At 10 requests a second, failed trials cost at most 2 % of them.
const TRIAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(20));
/// The number of responses in a trial.
const TRIAL_RESPONSES: u64 = 20;
/// On a quiet site, a trial needs only [`RESPONSES_MIN`] responses after this time.
const TRIAL_TIME: Duration = Duration::from_secs(20);

/// An experiment takes one more request each time that this passes. Its open ones may be long polls.
const PATIENCE: Duration = Duration::from_secs(5);
/// An experiment that gets too few requests for a verdict ends after this time, in favour of the backend.
const EXPERIMENT_MAX: Duration = Duration::from_mins(10);

/// One backend, since it last became ready and healthy.
#[derive(Debug)]
pub(super) struct Record {
    load: Arc<Load>,
    node: NodeId,
    ready_since: Instant,
    pub(super) window: Window,
    state: State,
}

#[derive(Debug)]
enum State {
    /// No comparison begins before `until`.
    Normal {
        until: Instant,
    },
    Compared(Running),
    /// An outlier whose trial begins at `until`. It has failed `trials` before.
    Paused {
        outlier: Outlier,
        trials: u32,
        until: Instant,
    },
    OnTrial {
        outlier: Outlier,
        trials: u32,
        trial: Running,
    },
}

/// An experiment in progress.
#[derive(Debug)]
struct Running {
    experiment: Arc<Experiment>,
    began: Instant,
}

/// The result of an experiment.
enum Verdict {
    Works,
    Fails,
    /// The experiment needs more requests.
    Open(Quota),
}

impl Record {
    pub(super) fn new(endpoint: &Endpoint, now: Instant) -> Self {
        Self {
            load: Arc::clone(&endpoint.load),
            node: endpoint.node,
            ready_since: endpoint.condition.since,
            window: Window::default(),
            state: State::Normal { until: now },
        }
    }

    /// Whether `endpoint` is this backend, and has been ready and healthy all the time.
    pub(super) fn is_of(&self, endpoint: &Endpoint) -> bool {
        Arc::ptr_eq(&self.load, &endpoint.load)
            && (self.node, self.ready_since) == (endpoint.node, endpoint.condition.since)
    }

    pub(super) fn outlier(&self) -> Option<&Outlier> {
        match &self.state {
            State::Paused { outlier, .. } | State::OnTrial { outlier, .. } => Some(outlier),
            State::Normal { .. } | State::Compared(_) => None,
        }
    }

    pub(super) fn experiment(&self) -> Option<&Arc<Experiment>> {
        match &self.state {
            State::Compared(running) | State::OnTrial { trial: running, .. } => Some(&running.experiment),
            State::Normal { .. } | State::Paused { .. } => None,
        }
    }

    /// Whether a comparison should begin. `all` are the recent responses of this backend and the others.
    pub(super) fn is_suspect(&self, all: Counts, now: Instant) -> bool {
        let own = self.window.sum();
        let others = all - own.counts;
        let success = |counts: Counts| 1.0 - counts.error_share();
        matches!(self.state, State::Normal { until } if now >= until)
            && own.counts.errors >= SUSPECT_ERRORS
            && affects_most_clients(&own)
            && success(own.counts) <= success(others) * SUSPECT_SUCCESS
            && (others.all() < RESPONSES_MIN || evidence(own.counts, others) >= SUSPECT_EVIDENCE)
    }

    pub(super) fn begin_comparison(&mut self, now: Instant) {
        self.state = State::Compared(Running::new(now));
    }

    /// Makes an outlier a normal backend, whose old errors no longer count.
    pub(super) fn readmit(&mut self, now: Instant) {
        self.window.clear();
        self.state = State::Normal { until: now };
    }

    /// Takes the next step of a comparison, a pause or a trial. `usual` are the recent responses of the backends that
    /// are no outliers.
    pub(super) fn advance(&mut self, usual: &Outcomes, random: &mut fastrand::Rng, now: Instant) {
        if let State::Paused { outlier, trials, until } = &self.state
            && now >= *until
        {
            let (outlier, trials) = (outlier.clone(), *trials);
            self.state = State::OnTrial { outlier, trials, trial: Running::new(now) };
        }
        let pause = |outlier, trials| State::Paused { outlier, trials, until: now + TRIAL_BACKOFF.delay(trials) };
        match &self.state {
            State::Normal { .. } | State::Paused { .. } => {}
            State::Compared(comparison) => match comparison.compare(self.window.sum().failed, random.u64(..), now) {
                Verdict::Open(quota) => comparison.experiment.set_quota(quota),
                Verdict::Works => self.state = State::Normal { until: now + COMPARISON_PAUSE },
                Verdict::Fails => self.state = pause(comparison.outlier(now), 0),
            },
            State::OnTrial { outlier, trials, trial } => match trial.try_out(usual, now) {
                Verdict::Open(quota) => trial.experiment.set_quota(quota),
                Verdict::Works => self.readmit(now),
                Verdict::Fails => self.state = pause(outlier.clone(), trials.saturating_add(1)),
            },
        }
    }
}

impl Running {
    fn new(now: Instant) -> Self {
        Self { experiment: Arc::default(), began: now }
    }

    /// Judges a comparison. `failed` are the clients that have got errors from the suspect. Only they may lose their
    /// sticky sessions to it.
    fn compare(&self, failed: ClientSet, coins: u64, now: Instant) -> Verdict {
        let (own, others) = self.experiment.results();
        let evidence = evidence(own, others);
        let progress = (own.all() + others.all()) as f64 / COMPARISON_RESPONSES_MAX;
        let is_hopeless = own.all().min(others.all()) >= RESPONSES_MIN && evidence < OUTLIER_EVIDENCE * progress;
        if evidence >= OUTLIER_EVIDENCE && own.errors >= OUTLIER_ERRORS {
            Verdict::Fails
        } else if is_hopeless || now >= self.began + EXPERIMENT_MAX {
            Verdict::Works
        } else {
            let requests = self.room(COMPARISON_REQUESTS, now);
            Verdict::Open(Quota { requests, coins, clients: ClientSet::ALL, sticky_clients: failed })
        }
    }

    /// Judges a trial. It begins with one request, and each good response makes room for another.
    ///
    /// If the other backends have no errors, the first error ends it. Otherwise it may have 1.5 times their share. If
    /// only a few clients cause their errors, these clients take no part, so that they cannot keep the backend out.
    fn try_out(&self, usual: &Outcomes, now: Instant) -> Verdict {
        let (own, _) = self.experiment.results();
        let (clients, errors_max) = match affects_most_clients(usual) {
            true => (ClientSet::ALL, TRIAL_RESPONSES - 1),
            false => (ClientSet::ALL - usual.failed, 1),
        };
        let allowed = errors_max.min((usual.counts.error_share() * 1.5 * TRIAL_RESPONSES as f64).ceil() as u64);
        let needed = if now >= self.began + TRIAL_TIME { RESPONSES_MIN } else { TRIAL_RESPONSES };
        let has_passed = own.all() >= needed && own.errors * TRIAL_RESPONSES <= allowed * own.all();
        if own.errors > allowed {
            Verdict::Fails
        } else if has_passed || now >= self.began + EXPERIMENT_MAX {
            Verdict::Works
        } else {
            let wanted = (1 + own.good + allowed - own.errors).min(TRIAL_RESPONSES.saturating_sub(own.all()));
            Verdict::Open(Quota { requests: self.room(wanted, now), coins: u64::MAX, clients, sticky_clients: clients })
        }
    }

    /// Returns how many requests to take, so that `wanted` are open.
    fn room(&self, wanted: u64, now: Instant) -> u64 {
        let overdue = now.saturating_duration_since(self.began).as_secs() / PATIENCE.as_secs();
        wanted.saturating_sub(self.experiment.open().saturating_sub(overdue))
    }

    fn outlier(&self, now: Instant) -> Outlier {
        let (own, others) = self.experiment.results();
        let (own, others) = (own.error_percent(), others.error_percent());
        Outlier {
            since: now,
            reason: format!("it answered {own} % of requests with 5xx, the other backends {others} %"),
        }
    }
}
