//! The plan that replaces one program, for `scrimp restart` or a deploy.
//!
//! If the old and the new program can use different ports, they overlap:
//!
//! 1. The new program starts alongside the old one, and must pass its health checks and smoke tests.
//! 2. The balancers switch to its ports, and its *trial* begins. The trial lasts at least until each running balancer
//!    confirms that it serves the new program. With `--watch`, it also judges the responses.
//! 3. If it fails during the trial, the old program takes over again. Otherwise the old one is stopped after its last
//!    request.
//!
//! A worker, a database or a program with a fixed port cannot overlap, so it is stopped before the new one starts. That
//! has no undo here: the rollback of a deploy restarts the program once more, with its old settings.
//!
//! This module does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use scrimp_model::deploy::{DEPLOY_APPS_MAX, TRIAL};
use scrimp_model::worker::ProgramKind;

use crate::needed;

/// Why a program is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// `scrimp restart`, which replaces nothing else.
    Restart,
    /// A deploy, which can restore the old program by itself.
    Deploy,
    /// The end of a deploy. The program starts as it would after a reboot: without a smoke test and a trial period.
    Rollback,
}

/// How a program is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// The new program starts at other ports while the old one still serves.
    Overlap,
    /// The applications are drained while the old program stops and the new one starts at the same ports.
    InPlace(Cause),
    /// The old worker finishes its job and exits, and then the new one starts.
    Worker,
}

/// Why the old and the new process of a program cannot run at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// Both would use the same data files, and the new one would miss the last writes of the old one.
    Database,
    /// Both would listen at the same port or Unix socket.
    FixedPort,
}

/// The old or the new version of a program.
#[derive(Debug, Clone, Copy)]
pub struct Version {
    /// The kind of the program.
    pub kind: ProgramKind,
    /// The number of its applications with port `auto`.
    pub auto_ports: usize,
    /// Whether it serves a database.
    pub is_database: bool,
}

/// What the supervisor knows before a restart.
#[derive(Debug, Clone, Copy)]
pub struct Facts {
    /// The version that is replaced.
    pub old: Version,
    /// The version that replaces it.
    pub new: Version,
    /// Whether the old version has a process.
    pub is_running: bool,
    /// Whether the old version itself listens at a fixed port, or has a Unix socket.
    pub holds_fixed_address: bool,
}

impl Facts {
    fn strategy(&self) -> Strategy {
        let Self { old, new, is_running, holds_fixed_address } = *self;
        let stays_worker = old.kind == ProgramKind::Worker && new.kind == ProgramKind::Worker;
        let runs_without_auto_port = is_running && old.auto_ports == 0;
        let can_overlap = new.auto_ports > 0 && !runs_without_auto_port && !holds_fixed_address;

        // A release can turn a database into another kind of program, which may still use the same data files.
        let is_database = old.is_database || new.is_database;

        if stays_worker {
            Strategy::Worker
        } else if is_database {
            Strategy::InPlace(Cause::Database)
        } else if can_overlap {
            Strategy::Overlap
        } else {
            Strategy::InPlace(Cause::FixedPort)
        }
    }
}

/// Why a restart cannot have `--watch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// See [`Cause::Database`].
    #[error(
        "nothing has changed: --watch needs the old program alongside the new one, but a database has only one \
         process. Restart without --watch"
    )]
    Database,
    /// See [`Cause::FixedPort`].
    #[error(
        "nothing has changed: --watch needs port auto for all ports of the program. With a fixed port, the old \
         program cannot keep running alongside the new one. Use port auto, or restart without --watch"
    )]
    FixedPort,
    /// Balancers cannot watch so many applications at once.
    #[error(
        "nothing has changed: --watch works for at most {DEPLOY_APPS_MAX} applications with port auto. Restart \
         without --watch"
    )]
    TooManyApps,
}

/// An action of the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Requests the pages of the smoke test from the old program. A deploy has done that before its migration.
    RecordPages,
    /// Starts the new program at other ports, and waits until it passes its checks. Stops it if it fails them.
    StartAlongside,
    /// Tells the balancers which old program to compare the new one with, before that gets its first request.
    CompareResponses,
    /// Moves the traffic to the new program.
    Switch,
    /// Monitors the new program while the old one can still take over.
    TrialAlongside,
    /// Drains and stops the old program.
    RetireOld,
    /// Gives up a new program that has had no request.
    Discard,
    /// Moves the traffic back to the old program, and drains and stops the new one.
    SwitchBack,
    /// Drains the program's applications.
    Pause,
    /// Chooses the ports of the applications that a deploy gives the program.
    ChoosePorts,
    /// Stops the old program.
    StopOld,
    /// Starts the new program in place of the old one.
    StartInPlace,
    /// Offers the paused applications again, once they are healthy.
    Undrain,
    /// Runs the health checks and the smoke test of a program that serves already.
    CheckInPlace,
    /// Checks its health again after a while. A database often opens its port before it finds that it cannot run.
    TrialInPlace,
    /// Waits whether the new worker exits. It has no health check.
    TrialOfWorker,
    /// Ends the pause without waiting for the health checks.
    Resume,
}

/// The decisions about one restart.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Why the program is replaced.
    pub purpose: Purpose,
    /// How it is replaced.
    pub strategy: Strategy,
    /// How long the new program is monitored after it takes over, if `--watch` applies to it.
    pub watch: Option<Duration>,
}

impl Plan {
    /// Plans a restart. `watch` is the value of `--watch`.
    ///
    /// # Errors
    /// If the program cannot be watched.
    pub fn new(purpose: Purpose, facts: &Facts, watch: Option<Duration>) -> Result<Self, WatchError> {
        let strategy = facts.strategy();

        // A deploy passes `--watch` to each program of its site, so ignore the flag where it cannot apply.
        let can_watch = match strategy {
            Strategy::Overlap => facts.is_running,
            Strategy::InPlace(_) => false,
            Strategy::Worker => true,
        };
        let watch = watch.filter(|_| can_watch || purpose == Purpose::Restart);

        match (watch, strategy) {
            (Some(_), Strategy::InPlace(Cause::Database)) => Err(WatchError::Database),
            (Some(_), Strategy::InPlace(Cause::FixedPort)) => Err(WatchError::FixedPort),
            (Some(_), Strategy::Overlap) if facts.new.auto_ports > DEPLOY_APPS_MAX => Err(WatchError::TooManyApps),
            _ => Ok(Self { purpose, strategy, watch }),
        }
    }

    /// Returns whether the restart is a part of a deploy, or of its rollback.
    #[must_use]
    pub fn is_of_deploy(&self) -> bool {
        self.purpose != Purpose::Restart
    }

    /// Returns whether the balancers compare the responses of the old and the new program.
    #[must_use]
    pub fn watches_traffic(&self) -> bool {
        self.watch.is_some() && self.strategy == Strategy::Overlap
    }

    /// Returns the length of the trial period, in which a failure of the new program fails the restart.
    #[must_use]
    pub fn trial(&self) -> Duration {
        if self.purpose == Purpose::Rollback { Duration::ZERO } else { self.watch.unwrap_or(TRIAL) }
    }

    fn actions(&self) -> VecDeque<Action> {
        let of_strategy: &[(Action, bool)] = match self.strategy {
            Strategy::Overlap => &[
                (Action::StartAlongside, true),
                (Action::CompareResponses, self.watches_traffic()),
                (Action::Switch, true),
                (Action::TrialAlongside, true),
                (Action::RetireOld, true),
            ],
            Strategy::InPlace(_) => &[
                (Action::Pause, true),
                (Action::ChoosePorts, self.is_of_deploy()),
                (Action::StopOld, true),
                (Action::StartInPlace, true),
                (Action::Undrain, true),
                (Action::CheckInPlace, true),
                // The trial is useless without a rollback.
                (Action::TrialInPlace, self.purpose == Purpose::Deploy),
            ],
            Strategy::Worker => &[
                (Action::ChoosePorts, self.is_of_deploy()),
                (Action::StopOld, true),
                (Action::StartInPlace, true),
                (Action::TrialOfWorker, true),
            ],
        };

        let first = (Action::RecordPages, !self.is_of_deploy());
        needed([first].into_iter().chain(of_strategy.iter().copied())).collect()
    }

    /// Returns the action that follows a failure of `action`, and takes back the restart so far.
    fn undo(&self, action: Action) -> Option<Action> {
        match action {
            Action::StartAlongside | Action::CompareResponses => Some(Action::Discard),
            Action::Switch | Action::TrialAlongside => Some(Action::SwitchBack),
            Action::Pause
            | Action::ChoosePorts
            | Action::StopOld
            | Action::StartInPlace
            | Action::Undrain
            | Action::CheckInPlace
            | Action::TrialInPlace => (self.strategy != Strategy::Worker).then_some(Action::Resume),
            Action::RecordPages | Action::RetireOld | Action::TrialOfWorker => None,
            Action::Discard | Action::SwitchBack | Action::Resume => None,
        }
    }
}

/// The result of an action.
#[derive(Debug)]
pub enum Event<E> {
    /// The action has succeeded.
    Done,
    /// The action has failed, and its undo can help.
    Failed(E),
    /// The new program has failed, but keeps the requests, because no old program can take them.
    FailedForGood(E),
}

/// How a restart has ended.
#[derive(Debug)]
pub enum Outcome<E> {
    /// The new program runs.
    Succeeded,
    /// The new program has failed before it got a request, and the old one is untouched.
    Discarded(E),
    /// The new program got requests, and then the old one took over again.
    RolledBack(E),
    /// The new program has failed, and the old one may be gone.
    Failed(E),
}

/// The state of one restart.
#[derive(Debug)]
pub struct Machine<E> {
    plan: Plan,
    current: Option<Action>,
    ahead: VecDeque<Action>,
    outcome: Outcome<E>,
}

impl<E> Machine<E> {
    /// Begins a restart.
    #[must_use]
    pub fn new(plan: Plan) -> Self {
        Self { plan, current: None, ahead: plan.actions(), outcome: Outcome::Succeeded }
    }

    /// Returns the action to execute, or `None` at the end.
    pub fn next_action(&mut self) -> Option<Action> {
        self.current = self.ahead.pop_front();
        self.current
    }

    /// Takes the result of the last action.
    pub fn handle(&mut self, event: Event<E>) {
        match event {
            Event::Done => {}
            Event::Failed(error) => {
                let undo = self.current.and_then(|action| self.plan.undo(action));
                self.ahead = undo.into_iter().collect();
                self.outcome = match undo {
                    Some(Action::Discard) => Outcome::Discarded(error),
                    Some(Action::SwitchBack) => Outcome::RolledBack(error),
                    _ => Outcome::Failed(error),
                };
            }
            Event::FailedForGood(error) => {
                self.ahead.retain(|action| *action == Action::RetireOld);
                self.outcome = Outcome::Failed(error);
            }
        }
    }

    /// Returns the outcome, once no action is left.
    #[must_use]
    pub fn outcome(self) -> Outcome<E> {
        self.outcome
    }
}
