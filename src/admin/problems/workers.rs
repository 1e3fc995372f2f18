//! Names the workers that keep exiting, and those that no machine runs. This module does no I/O.

use scrimp_model::member::Roster;
use scrimp_model::name::NodeName;
use scrimp_model::worker::{WorkerInstance, WorkerState};
use scrimp_report::list_names;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

const FAILING: Kind = Kind::new("worker", Alerting::Shared("worker"));
const MISSING: Kind = Kind::new("no-worker", Alerting::Shared("worker"));

/// Sets the problems. Returns the machines that they name as the cause.
pub(super) fn set<'a>(board: &Board, roster: &'a Roster) -> Vec<&'a NodeName> {
    let all = roster.workers();
    board.set(FAILING, all.iter().filter(|one| one.state == WorkerState::Failing).map(failing));
    let (mut problems, mut named) = (Vec::new(), Vec::new());
    for namesakes in all.chunk_by(|one, other| one.worker.name == other.worker.name) {
        let is_missed =
            |one: &&WorkerInstance<'_>| !one.is_present() && !namesakes.iter().any(|other| other.can_replace(one));
        let missed: Vec<_> = namesakes.iter().filter(is_missed).collect();
        problems.extend(missing(&missed));
        named.extend(missed.iter().map(|one| one.node).take(scrimp_report::NAMES_MAX));
    }
    board.set(MISSING, problems);
    named
}

fn failing(WorkerInstance { worker, node, .. }: &WorkerInstance<'_>) -> Problem {
    let name = &worker.name;
    Problem::new(format_args!("{name} of {node}"), format!("the worker {name} on {node} keeps exiting"))
        .with_remedy(format!("run `scrimp status` and `journalctl -t {name}` on {node}"))
}

fn missing(instances: &[&WorkerInstance<'_>]) -> Option<Problem> {
    let name = &instances.first()?.worker.name;
    let causes = list_names(instances.iter().map(|one| match one.state {
        WorkerState::Left => format!("{} has stopped", one.node),
        _ => format!("{} is down", one.node),
    }));
    let problem = Problem::new(name, format!("no machine runs the worker {name}: {causes}"));
    Some(
        problem.with_remedy(
            "start scrimp there, or deploy its site to another machine. `scrimp remove` forgets a machine",
        ),
    )
}
