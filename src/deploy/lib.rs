//! Decides the order of a deploy on one machine, and the way back after a failure.
//!
//! Three parties take part. Each executes a *plan*: a list of actions, each with its undo.
//!
//! | plan | does | driver |
//! |---|---|---|
//! | [`command`] | checks, migrates, applies and saves a site | `cli/site/driver.rs` |
//! | [`apply`] | makes the backend run the new version | `node/backend/deploy/apply.rs` |
//! | [`conclude`] | makes the backend run the version that stays | `node/backend/deploy/conclude.rs` |
//! | [`restart`] | replaces one program | `supervisor/program/restart.rs` |
//!
//! Each plan has a state machine. Its driver asks for the next action, executes it, and reports an event:
//!
//! ```text
//! while let Some(action) = machine.next_action() {
//!     machine.handle(execute(action));
//! }
//! machine.outcome()
//! ```
//!
//! The errors belong to the drivers. A machine only keeps them for its outcome.
//!
//! To add an action, put it into its plan, and give it an undo. The compiler then leads to the driver, and to the
//! simulation, which fails each action in turn.
//!
//! A rollback runs the undo of each action of [`apply`], even if the deploy has skipped that action or not reached it.
//! So list an action with its condition, and give it an undo that does no harm without it. The simulation asserts that
//! a rollback contains the undo of each executed action.
//!
//! This module does no I/O.

pub mod apply;
pub mod command;
pub mod conclude;
pub mod restart;
#[cfg(test)]
mod simulation;
pub mod site;

/// Returns the actions whose condition is true.
fn needed<A>(actions: impl IntoIterator<Item = (A, bool)>) -> impl Iterator<Item = A> {
    actions.into_iter().filter_map(|(action, is_needed)| is_needed.then_some(action))
}
