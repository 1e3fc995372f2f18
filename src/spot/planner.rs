//! Decides how a node reacts to termination notices: drain, reduce its weight, wait, or keep serving.
//!
//! This module does no I/O.

use std::mem;
use std::time::{Duration, SystemTime};

use scrimp_model::app::{App, AppState};
use scrimp_model::member::{Member, Role, Roster};
use scrimp_report::Reaction;

use super::{Event, Notice};

/// How long before the event in a termination notice the node reacts. It does not react earlier, because some clouds
/// announce events days ahead.
const LEAD_TIME: Duration = Duration::from_mins(5);

/// How long after its announced time a termination notice expires. If the machine still runs by then, the event has not
/// happened.
const OVERDUE: Duration = Duration::from_mins(5);

/// Minimum increase of the suspended time that counts as a suspend. That time is the difference between two clocks, so
/// a smaller increase is measurement noise.
const SUSPEND_MIN: Duration = Duration::from_secs(1);

/// Decides how the node reacts to a cloud's termination notices, and remembers its earlier decisions.
#[derive(Debug, Default)]
pub struct Planner {
    /// The termination notices that were passed to the previous call of [`Planner::decide`].
    previous: Vec<Notice>,
    /// Termination notices that were active before the machine was suspended. They are ignored: the machine has
    /// resumed, so the announced event is over.
    outlived: Vec<Notice>,
    /// The total time that the machine had been suspended at the previous call of [`Planner::decide`].
    slept: Duration,
    /// Whether the node is draining.
    is_draining: bool,
    /// Whether the node was draining and had to serve again, because no other node was left. It then keeps serving
    /// until it stops. Otherwise two nodes that leave at the same time would hand the requests back and forth.
    is_last: bool,
}

impl Planner {
    /// Returns the most urgent termination notice and the reaction to it. Returns `None` if no notice applies.
    ///
    /// `can_hand_over` says whether other nodes can take over this node's requests. `slept` is how long this machine
    /// has been suspended in total since it was started.
    pub fn decide<'n>(
        &mut self,
        notices: &'n [Notice],
        can_hand_over: bool,
        now: SystemTime,
        slept: Duration,
    ) -> Option<(&'n Notice, Reaction)> {
        if slept > self.slept + SUSPEND_MIN {
            self.outlived = mem::take(&mut self.previous);
        }
        self.slept = slept;
        self.previous = notices.to_vec();

        // Termination notices from before a suspend are ignored. Forget each one once the cloud withdraws it, so that
        // an identical notice takes effect again later.
        self.outlived.retain(|old| notices.contains(old));

        let is_active = |notice: &&Notice| !self.outlived.contains(notice) && !is_overdue(notice, now);
        let earliest =
            |event| notices.iter().filter(is_active).filter(|one| one.event == event).min_by_key(|one| one.at);
        let stop = earliest(Event::Stop);
        let disturbance = earliest(Event::Disturbance);

        if let Some(stop) = stop
            && is_imminent(stop, now)
        {
            return Some((stop, self.react_to_stop(can_hand_over)));
        }

        self.is_draining = false;
        self.is_last = false;
        match disturbance {
            Some(notice) if is_imminent(notice, now) => Some((notice, Reaction::ReduceWeight)),
            _ => stop.map(|notice| (notice, Reaction::Wait)),
        }
    }

    /// Decides whether the node drains or keeps serving before an imminent stop.
    fn react_to_stop(&mut self, can_hand_over: bool) -> Reaction {
        if self.is_draining && !can_hand_over {
            self.is_last = true;
        }

        self.is_draining = can_hand_over && !self.is_last;
        if self.is_draining { Reaction::Drain } else { Reaction::KeepServing }
    }
}

/// Returns whether the time that a termination notice announces passed more than 5 minutes ago.
fn is_overdue(notice: &Notice, now: SystemTime) -> bool {
    notice.at.is_some_and(|at| now.duration_since(at).is_ok_and(|late| late > OVERDUE))
}

/// Returns whether the event in a termination notice is at most 5 minutes ahead. An event without a time is always
/// imminent.
fn is_imminent(notice: &Notice, now: SystemTime) -> bool {
    notice.at.is_none_or(|at| at.duration_since(now).map_or(true, |remaining| remaining <= LEAD_TIME))
}

/// Returns whether other nodes can take over this node's requests. Each of its applications must be ready on another
/// node. A balancer also needs another balancer that is not stopping.
#[must_use]
pub fn can_hand_over(roster: &Roster) -> bool {
    let Some(me) = roster.this_node() else { return false };
    let others = || roster.members.iter().filter(|member| member.id != me.id && member.state.is_active());
    let mut apps = me.offer.iter().flat_map(|offer| &offer.apps).peekable();

    let is_role_covered = match me.role {
        Some(Role::Balancer) => others().any(|member| member.role == me.role && !member.is_stopping),
        // A backend's offer is empty until its first health checks have finished. Until then it cannot hand over,
        // because it does not know which applications other nodes would have to serve.
        _ => apps.peek().is_some(),
    };
    is_role_covered && apps.all(|(app, _)| others().any(|member| can_serve(member, app)))
}

/// Returns whether `member` offers `app` and is ready for it.
fn can_serve(member: &Member, app: &App) -> bool {
    // Assume that a backend with an unknown offer serves the application. Backends do not fetch offers that are too
    // large for a datagram, so this node may never learn it.
    let Some(offer) = member.offer.as_deref() else { return member.role == Some(Role::Backend) };

    offer
        .apps
        .iter()
        .any(|(other, state)| other.name == app.name && other.listen == app.listen && *state == AppState::Ready)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::UNIX_EPOCH;

    use Reaction::{Drain, KeepServing, ReduceWeight, Wait};
    use scrimp_model::app::{Offer, Protocol};
    use scrimp_model::member::{MemberState, NodeId, Reach};
    use scrimp_model::name::Port;

    use super::*;

    const AWAKE: Duration = Duration::ZERO;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1_800_000_000 + seconds)
    }

    fn notice(event: Event, at: Option<SystemTime>) -> Notice {
        Notice { event, text: "AWS stops this machine".to_owned(), at, reason: String::new() }
    }

    fn reaction(planner: &mut Planner, notices: &[Notice], can_hand_over: bool, now: SystemTime) -> Option<Reaction> {
        planner.decide(notices, can_hand_over, now, AWAKE).map(|(_, reaction)| reaction)
    }

    #[test]
    fn node_drains_from_5_min_before_the_stop_until_5_min_after_it() {
        let mut planner = Planner::default();
        let stop = [notice(Event::Stop, Some(at(1000)))];

        let reactions = [0, 699, 700, 1000, 1300, 1301].map(|now| reaction(&mut planner, &stop, true, at(now)));
        assert_eq!(reactions, [Some(Wait), Some(Wait), Some(Drain), Some(Drain), Some(Drain), None]);
    }

    #[test]
    fn withdrawn_notice_ends_the_drain() {
        let mut planner = Planner::default();
        assert_eq!(reaction(&mut planner, &[notice(Event::Stop, None)], true, at(0)), Some(Drain));
        assert_eq!(reaction(&mut planner, &[], true, at(1)), None);
    }

    #[test]
    fn disturbance_lowers_the_weight_unless_the_machine_stops() {
        let mut planner = Planner::default();
        let rebalance = notice(Event::Disturbance, None);
        let stop = notice(Event::Stop, None);

        assert_eq!(reaction(&mut planner, std::slice::from_ref(&rebalance), true, at(0)), Some(ReduceWeight));
        assert_eq!(reaction(&mut planner, &[rebalance, stop], true, at(0)), Some(Drain));

        let later = [notice(Event::Disturbance, Some(at(301)))];
        assert_eq!(reaction(&mut planner, &later, true, at(0)), None);
    }

    #[test]
    fn only_node_serves_until_another_one_can() {
        let mut planner = Planner::default();
        let stop = [notice(Event::Stop, None)];

        assert_eq!(reaction(&mut planner, &stop, false, at(0)), Some(KeepServing));
        assert_eq!(reaction(&mut planner, &stop, true, at(1)), Some(Drain));
    }

    #[test]
    fn nodes_that_leave_together_serve_until_the_end() {
        let mut planner = Planner::default();
        let stop = [notice(Event::Stop, None)];

        let stand_ins = [true, false, true, false];
        let reactions = stand_ins.map(|can_hand_over| reaction(&mut planner, &stop, can_hand_over, at(0)));
        assert_eq!(reactions, [Some(Drain), Some(KeepServing), Some(KeepServing), Some(KeepServing)]);

        assert_eq!(reaction(&mut planner, &[], true, at(1)), None);
        assert_eq!(reaction(&mut planner, &stop, true, at(2)), Some(Drain), "this is a new notice");
    }

    #[test]
    fn machine_that_wakes_up_has_outlived_its_notice() {
        let mut planner = Planner::default();
        let stop = [notice(Event::Stop, None)];
        let mut decide = |notices: &[Notice], slept| {
            planner.decide(notices, true, at(0), Duration::from_secs(slept)).map(|(_, reaction)| reaction)
        };

        assert_eq!(decide(&stop, 0), Some(Drain));
        assert_eq!([decide(&stop, 60), decide(&stop, 60)], [None, None], "the service still lists it");
        assert_eq!(decide(&[], 60), None);
        assert_eq!(decide(&stop, 60), Some(Drain), "it came again after it was withdrawn");
    }

    #[test]
    fn stand_in_is_ready_for_all_applications() {
        let port = Port::new(8080).unwrap();
        let base = Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Http, port, Reach::Unknown);
        let me = base.members[1].clone();
        let with = |others: &[Member]| {
            let members = [std::slice::from_ref(&me), &base.members[..1], others].concat();
            can_hand_over(&Roster { me: me.id, members, ..base.clone() })
        };

        let other = Member { id: NodeId(2), ..me.clone() };
        assert!(with(std::slice::from_ref(&other)));
        assert!(!with(&[]), "the balancer cannot stand in");
        assert!(!with(&[Member { state: MemberState::Down, ..other.clone() }]));

        let starting = Member { offer: None, ..me.clone() };
        let members = vec![starting, other.clone()];
        assert!(
            !can_hand_over(&Roster { me: me.id, members, ..base.clone() }),
            "its own applications are not known yet"
        );

        let mut offer = Offer::clone(other.offer.as_ref().unwrap());
        offer.apps[0].1 = AppState::Draining;
        assert!(!with(&[Member { offer: Some(Arc::new(offer)), ..other.clone() }]));
        assert!(with(&[Member { offer: None, ..other }]), "its offer is too large for this node to know it");

        // A balancer can hand over its requests only if there is another balancer that is not stopping.
        let balancer = base.members[0].clone();
        let second = Member { id: NodeId(3), ..balancer.clone() };
        assert!(!can_hand_over(&base));
        let stopping = Member { is_stopping: true, ..second.clone() };
        assert!(!can_hand_over(&Roster { members: [&base.members[..], &[stopping]].concat(), ..base.clone() }));
        assert!(can_hand_over(&Roster { members: [&base.members[..], &[second]].concat(), ..base }));
    }
}
