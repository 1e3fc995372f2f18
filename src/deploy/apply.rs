//! The plan with which a backend runs the new version of a site, before that is saved.
//!
//! An application's settings take effect with its new program, and all other settings after the workers.
//!
//! A failure ends the plan. The undos run only when the command asks for a rollback, which it also does if it cannot
//! save the site: see [`crate::conclude`].
//!
//! This module does no I/O.

use std::collections::VecDeque;

use scrimp_model::name::AppName;

use crate::conclude::Action as Undo;
use crate::needed;
use crate::site::{Cohort, Comparison};

/// An action of the backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Tells the balancers which applications the new version deletes, before any of them drains.
    AnnounceDeletions,
    /// Notes the state before the deploy, and lets the file servers fall back to the new version's files.
    Begin,
    /// Waits until no program of the site restarts or stops.
    WaitForPrograms,
    /// Compares the running programs with the new version, for the rest of the plan.
    Compare,
    /// Starts or replaces these programs: see [`crate::restart`].
    Restart(Cohort),
    /// Tests the pages again that have passed. They may depend on a program that has been replaced since.
    RepeatSmokeTest,
    /// Tests the pages that lead to a program that needed no restart.
    TestPages,
    /// Replaces the file servers whose settings change.
    ReplaceFiles,
    /// Drains applications that the new version lacks.
    Drain(Vec<AppName>),
    /// Applies the new version like a reload. That stops the programs that it lacks.
    ApplySettings,
    /// Ends the drain, whether or not its applications are gone.
    Resume(Vec<AppName>),
    /// Waits until the changed applications pass their health checks.
    WaitUntilHealthy,
    /// Waits until the balancers serve the changed applications.
    Confirm,
    /// Fails if a balancer refuses a changed application, and did not before.
    CheckRefusals,
}

impl Action {
    /// Returns the actions that take this one back. They do no harm if it has not run.
    pub(crate) fn undo(&self) -> &'static [Undo] {
        match self {
            Self::AnnounceDeletions => &[Undo::RestoreDeletions],
            // One comparison finds the programs of all restarts.
            Self::Restart(_) => &[Undo::WaitForPrograms, Undo::Compare, Undo::WaitForPrograms],
            Self::ReplaceFiles => &[Undo::ReplaceFiles],
            Self::ApplySettings => &[Undo::ApplySettings, Undo::WaitForPrograms, Undo::WaitUntilStarted],
            Self::Confirm => &[Undo::ConfirmRollback],
            // The settings of either version end the fallback, and `Resume` follows each drain.
            Self::Begin | Self::Drain(_) | Self::Resume(_) => &[],
            Self::WaitForPrograms | Self::Compare | Self::RepeatSmokeTest | Self::TestPages => &[],
            Self::WaitUntilHealthy | Self::CheckRefusals => &[],
        }
    }
}

/// The actions before [`plan`]. The comparison must wait for restarts that others have begun.
const OPENING: [Action; 4] = [Action::AnnounceDeletions, Action::Begin, Action::WaitForPrograms, Action::Compare];

/// Returns the actions that lead from the running version to the new one.
fn plan(comparison: &Comparison, is_watched: bool) -> VecDeque<Action> {
    needed(candidates(comparison.restarts(is_watched), comparison.apps_to_drain())).collect()
}

/// Returns each action that a plan can have, and whether this one needs it.
fn candidates(cohorts: Vec<Cohort>, removed: Vec<AppName>) -> impl Iterator<Item = (Action, bool)> {
    let must_drain = !removed.is_empty();

    let after_restarts = [
        (Action::RepeatSmokeTest, cohorts.len() > 1),
        (Action::TestPages, true),
        (Action::ReplaceFiles, true),
        (Action::Drain(removed.clone()), must_drain),
        (Action::ApplySettings, true),
        (Action::Resume(removed), must_drain),
        (Action::WaitUntilHealthy, true),
        (Action::Confirm, true),
        (Action::CheckRefusals, true),
        (Action::WaitForPrograms, true),
    ];
    cohorts.into_iter().map(|cohort| (Action::Restart(cohort), true)).chain(after_restarts)
}

/// Returns the undos of all actions, needed or not. A backend that has started again cannot know how far the deploy
/// got, so a rollback takes them all.
///
/// They keep the order of their actions, because the old access rules must not apply before the old programs run.
pub(crate) fn undos() -> VecDeque<Undo> {
    // One cohort stands for all of them.
    let after_opening = candidates(vec![Cohort::new()], Vec::new()).map(|(action, _)| action);

    let actions = OPENING.into_iter().chain(after_opening);
    actions.flat_map(|action| action.undo()).cloned().collect()
}

/// The result of an action.
#[derive(Debug)]
pub enum Event<E> {
    /// The action has succeeded.
    Done,
    /// The result of `Compare`.
    Compared(Comparison),
    /// The action has failed.
    Failed(E),
}

/// The state of the backend while it applies a new version.
#[derive(Debug)]
pub struct Machine<E> {
    is_watched: bool,
    ahead: VecDeque<Action>,
    error: Option<E>,
}

impl<E> Machine<E> {
    /// Begins to apply a new version. `is_watched` says whether the deploy has `--watch`.
    #[must_use]
    pub fn new(is_watched: bool) -> Self {
        Self { is_watched, ahead: OPENING.into(), error: None }
    }

    /// Returns the action to execute, or `None` at the end.
    pub fn next_action(&mut self) -> Option<Action> {
        self.ahead.pop_front()
    }

    /// Takes the result of the last action.
    pub fn handle(&mut self, event: Event<E>) {
        match event {
            Event::Done => {}
            Event::Compared(comparison) => self.ahead = plan(&comparison, self.is_watched),
            Event::Failed(error) => {
                let has_drain_begun = !self.ahead.iter().any(|action| matches!(action, Action::Drain(_)));
                self.ahead.retain(|action| has_drain_begun && matches!(action, Action::Resume(_)));
                self.error.get_or_insert(error);
            }
        }
    }

    /// Returns the outcome, once no action is left.
    ///
    /// # Errors
    /// If an action has failed.
    pub fn outcome(self) -> Result<(), E> {
        self.error.map_or(Ok(()), Err)
    }
}
