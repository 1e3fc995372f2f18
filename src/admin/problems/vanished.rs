//! Names the machines that have vanished without leaving the cluster. This module does no I/O.

use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::NodeName;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};
use scrimp_sys::time::Time;

/// Not logged: the log says that the member is down. No alert: an application without a substitute has its own
/// problem, which causes one.
const VANISHED: Kind = Kind::new("vanished", Alerting::Never).not_logged();

/// Sets a problem for each vanished member, as long as the roster has it: for an hour. `role` is that of this node. A
/// balancer probes the other balancers, and has another problem for those. The problems of sites have `named` some already.
pub(super) fn set(board: &Board, role: Role, roster: &Roster, named: &[&NodeName]) {
    let is_named = |member: &&Member| role == Role::Backend || member.role == Some(Role::Backend);
    board.set(VANISHED, roster.vanished().into_iter().filter(is_named).filter_map(|member| problem(member, named)));
}

fn problem(member: &Member, named: &[&NodeName]) -> Option<Problem> {
    let (role, name) = (member.role?.as_str(), member.name.as_ref()?);
    let (ip, since) = (member.address.ip(), Time::from(member.since));
    let text = format!("{role} {name} ({ip}) has vanished without leaving the cluster, and is down since {since}");
    // A backend does not learn of removals, so it cannot tell a removed member from one that has failed.
    let remedy = "check its machine and start scrimp there, or wait an hour if it was removed on purpose";
    Some(Problem::new(name, text).with_remedy(remedy).quoted(named.contains(&name)))
}
