//! Reports the workers that keep exiting, and those that no machine runs. This module does no I/O.

use std::time::{Duration, Instant};

use scrimp_model::alert::Awaited;
use scrimp_model::member::{MemberState, Roster};
use scrimp_model::name::{NodeName, ProgramName};
use scrimp_model::pool::KnownWorkers;
use scrimp_model::worker::{WorkerInstance, WorkerState};
use scrimp_report::list_names;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

const FAILING: Kind = Kind::new("worker", Alerting::Shared("worker"));

/// The problem that no machine runs a worker. Logging is delayed, because a balancer that has just started needs a moment
/// to meet the machines of the workers that it remembers.
const MISSING: Kind = Kind::new("no-worker", Alerting::Shared("worker")).logged_after(Duration::from_secs(3));

/// Reports a problem in the status for each worker (background program) that keeps failing, or that no machine runs any
/// more. Returns the lost machines that these problems mention as their cause.
pub(super) fn set<'a>(board: &Board, roster: &'a Roster, known: &KnownWorkers, now: Instant) -> Vec<&'a NodeName> {
    let workers = roster.workers();
    board.set(FAILING, workers.iter().filter(|instance| instance.state == WorkerState::Failing).map(failing));

    let lost: Vec<_> = known.recently_lost(now).collect();
    let by_name = || lost.chunk_by(|(one, _), (other, _)| one == other);
    board.set(MISSING, by_name().filter_map(|same_name| missing(same_name, roster, known)));

    let reported: Vec<_> = by_name().flat_map(|same_name| same_name.iter().take(scrimp_report::NAMES_MAX)).collect();
    let names = roster.members.iter().filter_map(|member| member.name.as_ref());
    names.filter(|name| reported.iter().any(|(_, node)| node == name)).collect()
}

fn failing(instance: &WorkerInstance<'_>) -> Problem {
    let WorkerInstance { worker, node, .. } = instance;
    let name = &worker.name;
    Problem::new(format_args!("{name} of {node}"), format!("the worker {name} on {node} keeps exiting"))
        .with_remedy(format!("run `scrimp status` and `journalctl -t {name}` on {node}"))
        .owned_by(instance.key().into())
        .awaits(Awaited::Worker(name.clone(), (*node).clone()))
}

/// Returns the problem of a worker that was `lost` on these machines.
fn missing(lost: &[(&ProgramName, &NodeName)], roster: &Roster, known: &KnownWorkers) -> Option<Problem> {
    let (name, first_node) = *lost.first()?;
    let cause = |node: &NodeName| match roster.last_runs().find(|member| member.name.as_ref() == Some(node)) {
        Some(member) if member.is_running() => format!("{node} has returned without it"),
        Some(member) if member.state == MemberState::Left => format!("{node} has stopped"),
        _ => format!("{node} is down"),
    };
    let causes = list_names(lost.iter().map(|(_, node)| cause(node)));

    let remedy = "start scrimp there, or deploy its site to a machine with the same permissions. `scrimp remove` forgets a machine";
    let problem = Problem::new(name, format!("no machine runs the worker {name}: {causes}")).with_remedy(remedy);
    let owner = known.key(name, first_node).into();
    Some(problem.owned_by(owner).awaits(Awaited::Worker(name.clone(), first_node.clone())))
}
