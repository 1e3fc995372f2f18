//! Reports the workers that keep exiting, and those that no machine runs. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::alert::Awaited;
use scrimp_model::member::{Member, MemberState, Roster};
use scrimp_model::name::{NodeName, ProgramName};
use scrimp_model::worker::{WorkerInstance, WorkerState};
use scrimp_pools::pool::KnownWorkers;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

use crate::absent::AwaitedNodes;

const FAILING: Kind = Kind::new("worker", Alerting::Shared("worker"));

/// The problem that no machine runs a worker. Logging is delayed, because a balancer that has just started needs a moment
/// to meet the machines of the workers that it remembers.
const MISSING: Kind = Kind::new("no-worker", Alerting::Shared("worker")).logged_after(Duration::from_secs(3));

/// Reports a problem in the status for each worker (background program) that keeps failing, or that no machine runs any
/// more. Returns the lost machines that these problems mention as their cause.
pub(super) fn set<'a>(
    board: &Board,
    roster: &'a Roster,
    known: &KnownWorkers,
    awaited: &AwaitedNodes,
    now: Instant,
) -> Vec<&'a NodeName> {
    let workers = roster.workers();
    board.set(FAILING, workers.iter().filter(|instance| instance.state == WorkerState::Failing).map(failing));

    // Each machine has its own problem, and so its own alert. Unrelated sites can have workers with the same name, and
    // the recovery of one must not end the alert about the other.
    let members: BTreeMap<_, _> =
        roster.last_runs().filter_map(|member| Some((member.name.as_ref()?, member))).collect();
    let problems = known
        .recently_lost(now)
        .map(|(name, node)| missing(name, node, members.get(node).copied(), known).unconfirmed(awaited.contains(node)));
    board.set(MISSING, problems);

    let lost_nodes: BTreeSet<&NodeName> = known.recently_lost(now).map(|(_, node)| node).collect();
    let names = roster.members.iter().filter_map(|member| member.name.as_ref());
    names.filter(|name| lost_nodes.contains(name)).collect()
}

fn failing(instance: &WorkerInstance<'_>) -> Problem {
    let WorkerInstance { worker, node, .. } = instance;
    let name = &worker.name;
    Problem::new(format_args!("{name} of {node}"), format!("the worker {name} on {node} keeps exiting"))
        .with_fix(format!("run `scrimp status` and `journalctl -t {name}` on {node}"))
        .owned_by(instance.key().into())
        .awaits(Awaited::Worker(name.clone(), (*node).clone()))
}

/// Returns the problem of the worker `name`, which was lost with the machine `node`. `member` is that machine, if the
/// roster still has it.
fn missing(name: &ProgramName, node: &NodeName, member: Option<&Member>, known: &KnownWorkers) -> Problem {
    let cause = match member {
        Some(member) if member.is_running() => "has returned without it",
        Some(member) if member.state == MemberState::Left => "has stopped",
        _ => "is down",
    };

    let fix = "start scrimp there, or deploy to a machine with the same permissions. `scrimp revoke` forgets a machine";
    Problem::new(format_args!("{name} of {node}"), format!("no machine runs the worker {name}: {node} {cause}"))
        .with_fix(fix)
        .owned_by(known.key(name, node).into())
        .awaits(Awaited::Worker(name.clone(), node.clone()))
}
