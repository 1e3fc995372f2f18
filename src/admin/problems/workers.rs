//! Reports the workers that keep exiting, and those that no machine runs. This module does no I/O.

use scrimp_model::member::Roster;
use scrimp_model::name::NodeName;
use scrimp_model::worker::{WorkerInstance, WorkerState};
use scrimp_report::list_names;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

const FAILING: Kind = Kind::new("worker", Alerting::Shared("worker"));
const MISSING: Kind = Kind::new("no-worker", Alerting::Shared("worker"));

/// Reports a problem in the status for each worker (background program) that keeps failing, or that no machine runs any
/// more. Returns the lost machines that these problems mention as their cause.
pub(super) fn set<'a>(board: &Board, roster: &'a Roster) -> Vec<&'a NodeName> {
    let workers = roster.workers();
    board.set(FAILING, workers.iter().filter(|instance| instance.state == WorkerState::Failing).map(failing));

    let mut problems = Vec::new();
    let mut reported_nodes = Vec::new();
    for same_name in workers.chunk_by(|a, b| a.worker.name == b.worker.name) {
        let is_lost = |instance: &&WorkerInstance<'_>| {
            !instance.is_present() && !same_name.iter().any(|other| other.can_replace(instance))
        };
        let lost: Vec<_> = same_name.iter().filter(is_lost).collect();

        problems.extend(missing(&lost));
        reported_nodes.extend(lost.iter().map(|instance| instance.node).take(scrimp_report::NAMES_MAX));
    }

    board.set(MISSING, problems);
    reported_nodes
}

fn failing(WorkerInstance { worker, node, .. }: &WorkerInstance<'_>) -> Problem {
    let name = &worker.name;
    Problem::new(format_args!("{name} of {node}"), format!("the worker {name} on {node} keeps exiting"))
        .with_remedy(format!("run `scrimp status` and `journalctl -t {name}` on {node}"))
}

fn missing(instances: &[&WorkerInstance<'_>]) -> Option<Problem> {
    let name = &instances.first()?.worker.name;
    let causes = list_names(instances.iter().map(|instance| match instance.state {
        WorkerState::Left => format!("{} has stopped", instance.node),
        _ => format!("{} is down", instance.node),
    }));

    let remedy = "start scrimp there, or deploy its site to another machine. `scrimp remove` forgets a machine";
    Some(Problem::new(name, format!("no machine runs the worker {name}: {causes}")).with_remedy(remedy))
}
