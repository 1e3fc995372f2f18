//! A machine's part in the election of a database's primary. `src/pools/pool/primary.rs` has the balancers' part, and
//! explains the rules. This module does no I/O.

use serde::{Deserialize, Serialize};

/// A balancer's choice of a database's primary, as it tells one of the machines that offer the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PrimaryChoice {
    /// The number of the choice. A later one has a higher number.
    pub term: u64,
    /// Whether the balancer has chosen this machine.
    pub is_primary: bool,
}

/// Decides on a machine whether its database is a standby. Returns the latest term in which another machine was the
/// primary, or `None` if it is not a standby.
///
/// `standby_term` is the previous result, and `choices` are those of the balancers that the machine reaches.
/// `is_promoting` says that `scrimp undrain NAME` runs.
#[must_use]
pub fn next_standby(standby_term: Option<u64>, choices: &[PrimaryChoice], is_promoting: bool) -> Option<u64> {
    // If two balancers disagree within one term, believe the one that has chosen another machine.
    let Some(latest) = choices.iter().max_by_key(|choice| (choice.term, !choice.is_primary)) else {
        return standby_term;
    };
    if !latest.is_primary {
        return standby_term.max(Some(latest.term));
    }

    // A choice from before the standby began comes from a balancer that has missed a move. The user can overrule that,
    // because the terms start again at 1 when all balancers lose their state.
    if is_promoting {
        return None;
    }
    standby_term.filter(|term| *term >= latest.term)
}

/// Decides on a machine in which term it was last the primary of its database. Returns `None` for a standby.
///
/// `primary_term` is the previous result, and `standby_term` the result of [`next_standby`] for the same `choices`.
#[must_use]
pub fn next_primary_term(
    primary_term: Option<u64>,
    choices: &[PrimaryChoice],
    standby_term: Option<u64>,
) -> Option<u64> {
    let chosen = choices.iter().filter(|choice| choice.is_primary).map(|choice| choice.term);
    if standby_term.is_some() { None } else { chosen.chain(primary_term).max() }
}
