//! The plan with which a backend ends a deploy: it runs the version of the site that stays.
//!
//! A rollback consists of the undos of [`crate::apply`]. Each makes one part of the machine follow the configuration in
//! use, which is still the old one. After a success, the saved file becomes that configuration, and the same actions
//! normally find little left to do.
//!
//! This module does no I/O.

use std::collections::VecDeque;

use crate::apply::{self, Event};
use crate::site::Cohort;

/// The version of a site that stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The one in the saved file.
    Finish,
    /// The one from before the deploy.
    RollBack,
}

/// An action of the backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Makes the saved file the configuration in use, and announces the applications that it deletes.
    AdoptSaved,
    /// Withdraws the deletions that the deploy has announced.
    RestoreDeletions,
    /// Waits until no program of the site restarts or stops.
    WaitForPrograms,
    /// Compares the running programs with the version that stays, to find the restarts.
    Compare,
    /// Replaces these programs: see [`crate::restart`].
    Restart(Cohort),
    /// Replaces the file servers whose settings differ.
    ReplaceFiles,
    /// Applies the version like a reload. That starts the missing programs, and stops those that it lacks.
    ApplySettings,
    /// Leaves the settings as they are, and reports the [failures](Machine::failures) in the status.
    KeepSettings,
    /// Waits until the programs that were missing pass their health checks.
    WaitUntilStarted,
    /// Waits until the balancers serve the old version again, if the rollback has changed anything.
    ConfirmRollback,
}

fn plan(ending: Ending) -> VecDeque<Action> {
    let mut actions = apply::undos();
    if ending == Ending::Finish {
        actions.retain(|action| !matches!(action, Action::RestoreDeletions | Action::ConfirmRollback));
        actions.push_front(Action::AdoptSaved);
    }
    actions
}

/// The state of the backend while it ends a deploy.
#[derive(Debug)]
pub struct Machine<E> {
    current: Option<Action>,
    ahead: VecDeque<Action>,
    failures: Vec<E>,
}

impl<E> Machine<E> {
    /// Plans the end of a deploy.
    #[must_use]
    pub fn new(ending: Ending) -> Self {
        Self { current: None, ahead: plan(ending), failures: Vec::new() }
    }

    /// Returns the action to execute, or `None` at the end.
    pub fn next_action(&mut self) -> Option<Action> {
        self.current = match self.ahead.pop_front() {
            // A part that has failed still runs the other release, whose paths these access rules may not protect.
            Some(Action::ApplySettings) if !self.failures.is_empty() => Some(Action::KeepSettings),
            action => action,
        };
        self.current.clone()
    }

    /// Takes the result of the last action.
    pub fn handle(&mut self, event: Event<E>) {
        match event {
            Event::Done => {}
            Event::Compared(comparison) => {
                let restarts = comparison.restores().into_iter().map(Action::Restart);
                self.ahead = restarts.chain(self.ahead.drain(..)).collect();
            }
            Event::Failed(error) => self.fail(error),
        }
    }

    fn fail(&mut self, error: E) {
        // No other version is left to return to. So if one part fails, go on with the others.
        let concerns_one_part =
            matches!(self.current, Some(Action::Restart(_) | Action::ReplaceFiles | Action::ApplySettings));
        if concerns_one_part {
            self.ahead.retain(|action| !matches!(action, Action::WaitUntilStarted | Action::ConfirmRollback));
            self.failures.push(error);
        } else {
            self.ahead.clear();
            self.failures = vec![error];
        }
    }

    /// Returns the errors so far.
    #[must_use]
    pub fn failures(&self) -> &[E] {
        &self.failures
    }

    /// Returns the outcome, once no action is left.
    ///
    /// # Errors
    /// The error of each part that has failed, or the one that has ended the plan.
    pub fn outcome(self) -> Result<(), Vec<E>> {
        if self.failures.is_empty() { Ok(()) } else { Err(self.failures) }
    }
}
