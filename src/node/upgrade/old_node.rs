//! The state that the old process of an upgrade passes to the new one, as JSON. This module does no I/O.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use scrimp_failover::leave::Drain;
use scrimp_model::app::Offer;
use scrimp_model::member::{Member, MemberState, NodeId, Role, Roster};
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::wire;
use scrimp_model::worker::Worker;
use scrimp_report::balancers::BalancerState;
use scrimp_seed::StoredRemovals;
use scrimp_supervisor::programs::Handover;
use serde::{Deserialize, Serialize};

use super::check::{Offered, Reached};

/// Maximum number of [`Absent`] members that the old process of an upgrade passes to the new one.
const ABSENT_MAX: usize = 256;

/// The state of the node, as the old process knows it. It is passed directly, because the state directory may be full
/// or damaged.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OldNode {
    /// When the node started: the start of its first process, before all upgrades.
    pub(crate) started: Option<SystemTime>,
    /// The gossip addresses of the other active members: first the balancers, then the backends whose offers the old
    /// process has received. The new process uses them as seeds, and waits for these members.
    pub(crate) members: Vec<SocketAddr>,
    #[serde(with = "wire::parts")]
    pub(crate) absent: Vec<Absent>,
    /// The applications of this machine that are drained until `scrimp undrain`, if any. Empty means all.
    pub(crate) drained: Option<Vec<AppName>>,
    /// The progress of `scrimp drain` on the balancer itself.
    pub(crate) drain: Option<Drain>,
    /// The status that this balancer has shared with the other balancers before the upgrade, such as its readiness.
    pub(crate) state: BalancerState,
    pub(crate) removals: Option<StoredRemovals>,
    /// The routes that members offer and the state of each database's primary election, serialized by
    /// [`Pools::known_routes`](scrimp_pools::pool::Pools::known_routes).
    pub(crate) routes: String,
    /// The certificates from ACME, as the JSON of [`Inbox::to_json`](scrimp_acme::Inbox::to_json).
    pub(crate) certificates: Option<String>,
    pub(crate) programs: Handover,
    /// The applications that this balancer could reach before the upgrade. The upgrade fails unless the new process
    /// reaches them too.
    pub(crate) reached: Reached,
    /// The applications that this backend served before the upgrade. The upgrade fails unless the new process serves
    /// them too.
    pub(crate) offered: Offered,
}

impl OldNode {
    /// Whether this is a balancer of a build before 0.10.0. That build calls itself 0.10.0 too, but has the old name of
    /// `[lb.acme]`.
    pub(super) fn is_balancer_before_first_release(&self) -> bool {
        self.state.settings.iter().any(|setting| setting.key == "lb.https.mode")
    }

    pub(super) fn set_members(&mut self, roster: &Roster) {
        let others = roster.members.iter().filter(|member| member.id != roster.me && member.state.is_active());
        let mut known: Vec<_> = others.filter(|one| one.role == Some(Role::Balancer) || one.offer.is_some()).collect();
        known.sort_by_key(|member| member.role != Some(Role::Balancer));
        self.members = known.iter().map(|member| member.address).collect();

        let left = roster.last_runs().filter(|member| member.state == MemberState::Left);
        let absent = roster.vanished().into_iter().chain(left).filter_map(Absent::of);
        self.absent = absent.filter(|one| !one.has_left || !one.workers.is_empty()).take(ABSENT_MAX).collect();
    }
}

/// A member that has disappeared unannounced, or that ran background workers and has left the cluster. The status must
/// keep showing it after an upgrade, but the new process would not learn about it from the gossip.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Absent {
    id: NodeId,
    name: NodeName,
    role: Role,
    address: SocketAddr,
    since: SystemTime,
    has_left: bool,
    workers: Vec<Worker>,
}

impl Absent {
    fn of(member: &Member) -> Option<Self> {
        let Member { id, role, address, since, state, .. } = *member;
        let workers = member.offer.as_ref().map_or_default(|offer| offer.workers.clone());
        let has_left = state == MemberState::Left;
        Some(Self { id, name: member.name.clone()?, role: role?, address, since, has_left, workers })
    }
}

impl From<Absent> for Member {
    fn from(Absent { id, name, role, address, since, has_left, workers }: Absent) -> Self {
        Self {
            name: Some(name),
            role: Some(role),
            state: if has_left { MemberState::Left } else { MemberState::Down },
            offer: (!workers.is_empty()).then(|| Arc::new(Offer { workers, ..Offer::default() })),
            since,
            ..Self::new(id, address)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_the_handover() {
        use scrimp_model::testing::check_json;
        check_json::<OldNode>("handover-balancer.json");
        check_json::<OldNode>("handover-backend.json");
    }
}
