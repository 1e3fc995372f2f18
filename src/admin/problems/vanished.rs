//! Reports the machines that have vanished without leaving the cluster. This module does no I/O.

use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::NodeName;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};
use scrimp_sys::time::Time;

/// The problem that a member has vanished. It is not logged, because the log already says that the member is down. It
/// causes no alert: if an application is left without a backend, that is a separate problem with its own alert.
const VANISHED: Kind = Kind::new("vanished", Alerting::Never).not_logged();

/// Reports a problem in the status for each vanished member, during the hour that it stays in the roster. `role` is the
/// role of this node. The problem is hidden for `reported_nodes`, which the status already lists as the cause of a
/// site's or worker's problem.
pub(super) fn set(board: &Board, role: Role, roster: &Roster, reported_nodes: &[&NodeName]) {
    // On a balancer, report only vanished backends. Balancers probe each other, and report an unresponsive balancer as
    // a separate kind of problem.
    let is_relevant = |member: &&Member| role == Role::Backend || member.role == Some(Role::Backend);
    let members = roster.vanished().into_iter().filter(is_relevant);
    board.set(VANISHED, members.filter_map(|member| problem(member, reported_nodes)));
}

fn problem(member: &Member, reported_nodes: &[&NodeName]) -> Option<Problem> {
    let role = member.role?.as_str();
    let name = member.name.as_ref()?;
    let ip = member.address.ip();
    let since = Time::from(member.since);

    let text = format!("{role} {name} ({ip}) has vanished without leaving the cluster, and is down since {since}");
    // Suggest a fix for both a failed machine and one that was removed on purpose. A backend cannot tell them apart,
    // because it does not get the list of removed nodes.
    let fix = "check its machine and start scrimp there, or wait an hour if it was removed on purpose";
    Some(Problem::new(name, text).with_fix(fix).quoted(reported_nodes.contains(&name)))
}
