//! Shows which balancers are ready. Only balancers know that, because only they exchange their states.

use scrimp_model::member::{MemberState, NodeId};
use scrimp_report::balancers::{OtherBalancer, Readiness};
use scrimp_sys::watch::Watched as _;

use super::Sources;
use super::view::{BalancerView, ReadinessView};

/// Returns the name and readiness of each balancer, this one first. Omits balancers that have left, and lists a
/// restarted balancer only once.
pub(super) fn balancers(sources: &Sources) -> Vec<BalancerView> {
    let Some(balancers) = &sources.balancers else { return Vec::new() };
    let own = balancers.own().get();
    let others = balancers.others().get();

    let has_restarted = |old: &OtherBalancer| others.iter().any(|other| other.name == old.name && other.is_present());
    let is_shown =
        |other: &&OtherBalancer| other.is_present() || (other.membership != MemberState::Left && !has_restarted(other));
    let to_view = |other: &OtherBalancer| BalancerView {
        name: other.name.to_string(),
        readiness: view(other.readiness().as_ref()),
    };

    let me = BalancerView { name: sources.node.name.to_string(), readiness: view(Some(&own.readiness)) };
    std::iter::once(me).chain(others.iter().filter(is_shown).map(to_view)).collect()
}

/// Returns the readiness of a member. The result is empty if the member is a backend, or if this node does not know its
/// readiness.
pub(super) fn of_member(sources: &Sources, member: NodeId) -> ReadinessView {
    let Some(balancers) = &sources.balancers else { return ReadinessView::default() };
    if member == sources.roster.get().me {
        return view(Some(&balancers.own().get().readiness));
    }

    let others = balancers.others().get();
    let other = others.iter().find(|other| other.id == member);
    let state = other.filter(|other| other.is_present()).and_then(|other| other.state.as_ref());
    let has_problems = state.is_some_and(|state| state.has_problems);
    ReadinessView { has_problems, ..view(other.and_then(OtherBalancer::readiness).as_ref()) }
}

fn view(readiness: Option<&Readiness>) -> ReadinessView {
    let not_ready_reason = readiness.and_then(Readiness::reason).map(ToString::to_string);
    ReadinessView { ready: readiness.map(Readiness::is_ready), not_ready_reason, has_problems: false }
}
