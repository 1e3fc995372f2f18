//! Reports that this node has reached its limit of file descriptors.

use std::time::Duration;

use scrimp_model::member::Role;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};
use scrimp_sys::descriptors::{self, Purpose};

/// The problem that connections wait or are refused, because only the reserve of file descriptors is left.
const DESCRIPTORS_SHORT: Kind = Kind::new("descriptors-short", Alerting::Local("file descriptors"));

/// How long the status keeps reporting a shortage after it has ended.
const PROBLEM_STAYS: Duration = Duration::from_secs(10);

/// Updates the status with a recent shortage of file descriptors.
pub(super) fn set(board: &Board, role: Role) {
    // A full backend has the problem even while no new client comes. A balancer's proxy reports its own limits.
    let is_full = role == Role::Backend && descriptors::check_next(Purpose::Client).is_err();
    let is_short = is_full || descriptors::last_shortage().is_some_and(|at| at.elapsed() < PROBLEM_STAYS);

    let problem = || {
        let limit = descriptors::limit();
        let text = format!("too many connections for the limit of {limit} file descriptors, so new ones wait or fail");
        Problem::new("file descriptors", text).with_fix(descriptors::RAISE_LIMIT)
    };
    board.set(DESCRIPTORS_SHORT, is_short.then(problem));
}
