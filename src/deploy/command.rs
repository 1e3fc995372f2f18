//! The plan of `scrimp deploy`, `add` and `delete`.
//!
//! ```text
//!  Prepare ──► DryRun ──► Migrate ──► Apply ──► Save ──► Finish ──► UpdateBalancer
//!     └──────────┴───────────┴──────────┴────────┴──► RollBack
//! ```
//!
//! The saved file decides which version stays. Once it is replaced, a failure leads to no rollback. The exception is a
//! machine without a backend: a balancer cannot try a site before it is saved, so there the old file is restored.
//!
//! This module does no I/O.

use std::collections::VecDeque;

use crate::needed;

/// What the command knows before it begins.
#[derive(Debug, Clone, Copy)]
pub struct Facts {
    /// Whether a backend runs on this machine.
    pub has_backend: bool,
    /// Whether a balancer runs on this machine.
    pub has_balancer: bool,
    /// Whether the user has given a command to run before the programs restart.
    pub has_migration: bool,
    /// Whether the saved site equals the new one.
    pub is_saved: bool,
}

/// An action of the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Lets a signal that has arrived during the checks end the command. With a backend, `Prepare` does that.
    CheckSignals,
    /// Has the backend check the new version, and compare it with the running one.
    Prepare,
    /// Has the backend ask the balancers, and record the pages of the old version.
    DryRun,
    /// Runs the migration.
    Migrate,
    /// Tells the user that the migration does not run, because nothing has changed.
    SkipMigration,
    /// Makes the backend run the new version: see [`crate::apply`].
    Apply,
    /// Replaces the site's file.
    Save,
    /// Makes the backend run the saved file: see [`crate::conclude`].
    Finish,
    /// Makes the balancer read the saved file.
    UpdateBalancer,
    /// Like `UpdateBalancer`, for a file that no backend has tried.
    TryBalancer,
    /// Makes the backend run the old version: see [`crate::conclude`].
    RollBack,
    /// Like `Finish`, after a failure that has left the file replaced.
    FinishAnyway,
    /// Saves the old file again.
    RestoreFile,
    /// Makes the balancer read the restored file.
    RestoreBalancer,
}

impl Action {
    /// Returns whether a signal may cancel this action. From `Save` on, the command runs to its end.
    #[must_use]
    pub fn is_interruptible(self) -> bool {
        matches!(self, Self::CheckSignals | Self::Prepare | Self::DryRun | Self::Migrate | Self::Apply)
    }

    /// Returns the way back to the old version if this action fails, or `None` if the new version stays.
    fn undo(self) -> Option<&'static [Self]> {
        match self {
            Self::CheckSignals => Some(&[]),
            Self::Prepare | Self::DryRun | Self::Migrate | Self::Apply | Self::Save => Some(&[Self::RollBack]),
            Self::TryBalancer => Some(&[Self::RestoreFile, Self::RestoreBalancer]),
            Self::SkipMigration | Self::Finish | Self::UpdateBalancer => None,
            Self::RollBack | Self::FinishAnyway | Self::RestoreFile | Self::RestoreBalancer => None,
        }
    }
}

/// Returns the actions after `Prepare` or `CheckSignals`.
fn plan(facts: Facts, has_changes: bool) -> VecDeque<Action> {
    let Facts { has_backend, has_balancer, has_migration, .. } = facts;
    let is_untried = has_changes && !has_backend;

    let actions = [
        (Action::DryRun, has_changes && has_backend),
        (if has_changes { Action::Migrate } else { Action::SkipMigration }, has_migration),
        (Action::Apply, has_changes && has_backend),
        (Action::Save, has_changes),
        (Action::Finish, has_backend),
        (if is_untried { Action::TryBalancer } else { Action::UpdateBalancer }, has_balancer),
    ];
    needed(actions).collect()
}

/// The result of an action.
#[derive(Debug)]
pub enum Event<E> {
    /// The action has succeeded.
    Done,
    /// `Prepare` has found that the backend runs the new version already.
    Unchanged,
    /// A node has refused the site in `Prepare` or `TryBalancer`, and stays as it was.
    Refused(E),
    /// The action has failed, and may have had a part of its effect.
    Failed {
        /// The cause.
        error: E,
        /// Whether the site's file differs from the one before the command. `Save` can fail after it has replaced it.
        is_file_replaced: bool,
    },
}

/// The action that has failed first, with its error.
#[derive(Debug)]
pub struct Fault<E> {
    /// The action.
    pub action: Action,
    /// The cause.
    pub error: E,
}

/// How the command has ended.
#[derive(Debug)]
pub enum Outcome<E> {
    /// The new version is saved, and in use.
    Changed,
    /// The new version was saved and in use already.
    Unchanged,
    /// The backend has refused the new version before anything has changed.
    Rejected(E),
    /// The old version is saved, and in use.
    Undone(Fault<E>),
    /// The way back has failed too, with the second error.
    UndoFailed(Fault<E>, E),
    /// The new version is saved, but may not be in use. The same command completes it.
    Incomplete(Fault<E>),
}

/// How far the migration has got. It has no undo.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Migration {
    /// The migration has not started.
    NotRun,
    /// The migration has started, and not succeeded.
    Unfinished,
    /// The migration has succeeded.
    Finished,
}

/// The state of one command.
#[derive(Debug)]
pub struct Machine<E> {
    facts: Facts,
    current: Option<Action>,
    ahead: VecDeque<Action>,
    migration: Migration,
    /// The outcome if the actions ahead succeed.
    outcome: Outcome<E>,
}

impl<E> Machine<E> {
    /// Plans a command.
    #[must_use]
    pub fn new(facts: Facts) -> Self {
        // A backend may run something else than the saved file, which only `Prepare` finds out.
        let has_changes = !facts.is_saved || facts.has_backend;
        let mut ahead = plan(facts, has_changes);
        ahead.push_front(if facts.has_backend { Action::Prepare } else { Action::CheckSignals });

        let outcome = if has_changes { Outcome::Changed } else { Outcome::Unchanged };
        Self { facts, current: None, ahead, migration: Migration::NotRun, outcome }
    }

    /// Returns the action to execute, or `None` at the end.
    pub fn next_action(&mut self) -> Option<Action> {
        self.current = self.ahead.pop_front();
        self.current
    }

    /// Takes the result of the last action.
    pub fn handle(&mut self, event: Event<E>) {
        let Some(action) = self.current.take() else { return };
        if action == Action::Migrate {
            self.migration = if matches!(event, Event::Done) { Migration::Finished } else { Migration::Unfinished };
        }

        match event {
            Event::Unchanged if self.facts.is_saved => {
                self.ahead = plan(self.facts, false);
                self.outcome = Outcome::Unchanged;
            }
            Event::Done | Event::Unchanged => {}
            Event::Refused(error) if action == Action::Prepare => {
                self.ahead.clear();
                self.outcome = Outcome::Rejected(error);
            }
            Event::Refused(error) => {
                self.fail(Fault { action, error }, false);
                self.ahead.retain(|action| *action != Action::RestoreBalancer);
            }
            Event::Failed { error, is_file_replaced } => self.fail(Fault { action, error }, is_file_replaced),
        }
    }

    fn fail(&mut self, fault: Fault<E>, is_file_replaced: bool) {
        // The outcome is `Incomplete` already, and the user needs to know only the first failure.
        if fault.action == Action::FinishAnyway {
            return;
        }

        self.ahead.clear();
        let so_far = std::mem::replace(&mut self.outcome, Outcome::Changed);
        self.outcome = match (so_far, fault.action.undo()) {
            (Outcome::Undone(first), _) => Outcome::UndoFailed(first, fault.error),
            (_, None) => Outcome::Incomplete(fault),
            (_, Some(undo)) if is_file_replaced && !undo.contains(&Action::RestoreFile) => {
                self.ahead.push_back(Action::FinishAnyway);
                Outcome::Incomplete(fault)
            }
            (_, Some(undo)) => {
                self.ahead.extend(undo);
                Outcome::Undone(fault)
            }
        };

        if !self.facts.has_backend {
            self.ahead.retain(|action| !matches!(action, Action::RollBack | Action::FinishAnyway));
        }
    }

    /// Returns how far the migration has got, or `None` if the command has none.
    #[must_use]
    pub fn migration(&self) -> Option<Migration> {
        self.facts.has_migration.then_some(self.migration)
    }

    /// Returns the outcome, once no action is left.
    #[must_use]
    pub fn outcome(self) -> Outcome<E> {
        self.outcome
    }
}
