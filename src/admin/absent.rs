//! Tells apart the reasons why no member offers a route: its machines have stopped, or this balancer has only just
//! started and has not met them yet. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::member::{Member, MemberState, Role, Roster};
use scrimp_model::name::{AppName, NodeName};
use scrimp_pools::pool::{Pools, Route, WorkerFate};

use super::NodeInfo;

/// How long a balancer waits after its start for the machines that it remembers, before it reports them as missing. A
/// backend that has lost its balancer retries at least every 5 s.
const START_GRACE: Duration = Duration::from_secs(10);

/// How long a stopped machine stays in the roster. A younger process may never have met one.
const ROSTER_MEMORY: Duration = Duration::from_hours(1);

/// The machines that had routes or workers until this balancer restarted, and have not had time to respond to it. An
/// outage from before the restart stays an outage.
#[derive(Debug, Default)]
pub(crate) struct AwaitedNodes {
    names: BTreeSet<NodeName>,
    /// Whether the roster may lack a machine that has stopped shortly before this process started.
    may_lack_stopped: bool,
}

impl AwaitedNodes {
    pub(crate) fn new(node: &NodeInfo, roster: &Roster, pools: &Pools, wall: SystemTime, now: Instant) -> Self {
        // In an upgrade, the new process has met the machines before it takes over.
        let uptime = wall.duration_since(node.started).unwrap_or_default();
        let may_lack_stopped = uptime < ROSTER_MEMORY;
        if node.is_upgrade || uptime >= START_GRACE {
            return Self { names: BTreeSet::new(), may_lack_stopped };
        }

        // The pools lag behind the roster. So a machine is still awaited if its offer has arrived, but is not in use yet.
        let members = members_by_name(roster);
        let may_offer = |name: &NodeName, app: &AppName| {
            members
                .get(name)
                .is_none_or(|member| member.is_running() && (member.offer.is_none() || offers(member, app)))
        };
        let orphans = pools.routes.iter().filter(|route| route.ends_at.is_some() && !route.was_down);
        let of_routes = orphans.flat_map(|route| route.nodes.iter().filter(|name| may_offer(name, &route.pool.app)));

        let workers = roster.workers();
        let is_lost_since_start = |fate| matches!(fate, WorkerFate::Lost(since) if now.duration_since(since) <= uptime);
        let lost = pools.workers.fates().filter(|(_, _, fate)| is_lost_since_start(*fate));
        let of_workers = lost.filter(|&(worker, name, _)| {
            let has_worker = workers.iter().any(|one| one.node == name && one.worker.name == *worker);
            members.get(name).is_none_or(|member| member.is_running() && (member.offer.is_none() || has_worker))
        });

        let names = of_routes.chain(of_workers.map(|(_, name, _)| name));
        Self { names: names.cloned().collect(), may_lack_stopped }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub(crate) fn contains(&self, node: &NodeName) -> bool {
        self.names.contains(node)
    }

    /// Whether no member offers `route` yet, but one of the awaited machines may.
    pub(crate) fn may_serve(&self, route: &Route) -> bool {
        route.ends_at.is_some() && !route.was_down && !self.names.is_disjoint(&route.nodes)
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.names.iter().map(ToString::to_string).collect()
    }
}

/// Returns the routes that have expired because scrimp was stopped on their machines. A machine stays in the roster for
/// an hour, so such an outage is shown for as long as that of a crashed machine. A restart of this balancer does not
/// shorten that. Most HTTP routes do not expire within that hour.
pub(crate) fn stopped_routes<'a>(
    roster: &Roster,
    pools: &'a Pools,
    awaited: &AwaitedNodes,
    now: Instant,
) -> Vec<&'a Route> {
    let members = members_by_name(roster);
    let is_stopped = |route: &&Route| {
        let known: Vec<&Member> = route.nodes.iter().filter_map(|name| members.get(name).copied()).collect();
        if known.is_empty() {
            return awaited.may_lack_stopped && route.has_ended_recently(now);
        }

        known.iter().any(|member| member.state == MemberState::Left) && !known.iter().any(|member| member.is_running())
    };
    pools.expired.iter().filter(is_stopped).collect()
}

/// Returns the databases whose machine this balancer has not met since its start, with that machine. They are listed for
/// as long as the roster would list a stopped machine.
pub(crate) fn unmet_databases<'a>(
    roster: &Roster,
    pools: &'a Pools,
    awaited: &AwaitedNodes,
) -> Vec<(&'a AppName, &'a NodeName)> {
    let members = members_by_name(roster);
    let is_unmet =
        |node: &NodeName| members.get(node).is_none_or(|member| !member.is_running() && member.offer.is_none());
    pools.elections.primaries().filter(|(_, node)| awaited.may_lack_stopped && is_unmet(node)).collect()
}

/// Returns the last run of each machine. If a balancer and a backend share a name, returns the backend.
pub(crate) fn members_by_name(roster: &Roster) -> BTreeMap<&NodeName, &Member> {
    let mut runs: Vec<&Member> = roster.last_runs().collect();
    runs.sort_by_key(|member| member.role == Some(Role::Backend));
    runs.into_iter().filter_map(|member| Some((member.name.as_ref()?, member))).collect()
}

/// Whether the last offer of `member` has an application with this name.
pub(crate) fn offers(member: &Member, app: &AppName) -> bool {
    member.offer.iter().flat_map(|offer| &offer.apps).any(|(offered, _)| offered.name == *app)
}
