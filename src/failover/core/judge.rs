//! Decides when a balancer loses its place. The same rules hold for records and for the floating address:
//!
//! | the other balancer | a ready one replaces it |
//! |---|---|
//! | is leaving | at once |
//! | says that it is not ready, by gossip or with 503 | after 2 s in which this one was ready |
//! | is silent in the gossip, and its last probe got no `ready` | at once |
//! | is unknown, and its address has not answered as this cluster | after 10 s |
//!
//! Anybody who gets a freed address can answer `ready`. So that answer keeps a place, but only a present balancer can be
//! a successor.
//!
//! In a partition, each side believes that the other is dead, and one acts first. The other then sees a change at the
//! provider that proves that the first one lives, and leaves it alone for a while. This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::member::{MemberState, NodeId};
use scrimp_model::name::NodeName;
use scrimp_provider::floating::MachineId;
use scrimp_report::balancers::OtherBalancer;

use super::{Facts, Finding, Reason, Target};
use crate::probes::Answer;

/// Time for which a balancer must be ready while another is not. Without it, the balancers would remove each other
/// whenever all backends fail and return.
const NOT_READY_WAIT: Duration = Duration::from_secs(2);
/// Time for which an unknown address must not answer.
pub(super) const UNKNOWN_WAIT: Duration = Duration::from_secs(10);
/// Time between the turns of ready balancers, which act in the order of their names.
const TURN: Duration = Duration::from_secs(2);
/// The pause after a sign of life. It doubles while the partition lasts.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(600));
/// Time after a sign of life in which a balancer may fall silent. The two sides notice a partition at different times.
const SIGN_WINDOW: Duration = Duration::from_secs(5);
/// Time after a loss for which this balancer counts as not ready, until its readiness has learned of the loss.
const LOSS_HOLD: Duration = Duration::from_secs(3);
/// Time for which an occupant is followed after it was last seen. It is longer than the longest pause.
const MEMORY: Duration = Duration::from_secs(3600);
/// Number of occupants above which those that are gone are forgotten at once.
const REMEMBERED_MAX: usize = 256;

/// The value of a record, or the holder of the floating address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Occupant {
    Address(IpAddr),
    Machine(MachineId),
}

/// What the gossip and the probes say about an occupant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Standing {
    /// It is a present balancer, and is ready.
    Ready(NodeName),
    /// It answers `ready` with this name, but is no present balancer. The gossip may be cut, or it is a stranger.
    Unclaimed(NodeName),
    /// It may lose its place.
    Faulty(Reason),
    /// It holds the floating address, is no balancer of this cluster, and answers on port 80.
    Stranger,
}

/// An occupant over time.
#[derive(Debug)]
struct Case {
    standing: Standing,
    /// The time since which it has this standing.
    since: Instant,
    /// The time since which neither the gossip nor a probe hears it.
    unheard_since: Option<Instant>,
    /// The time since which its probes get no response at all.
    missing_since: Option<Instant>,
    /// Its last sign of life, and the length of the pause that follows.
    pause: Option<(Instant, Duration)>,
    /// When a read or the roster last named it.
    named_at: Instant,
}

/// The part of another balancer whose change makes this one read again.
#[derive(Debug, PartialEq, Eq)]
struct Peer {
    id: NodeId,
    /// Whether its name comes before ours.
    is_ahead: bool,
    is_present: bool,
    is_ready: bool,
    is_leaving: bool,
    addresses: Vec<IpAddr>,
}

/// How the balancers have changed, this one included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum News {
    None,
    /// Only their readiness has changed, which a flapping backend can cause every few seconds.
    Readiness,
    /// One has come, has fallen silent, is leaving or has other addresses.
    Membership,
}

impl News {
    fn new(has_other_membership: bool, has_other_readiness: bool) -> Self {
        match (has_other_membership, has_other_readiness) {
            (true, _) => Self::Membership,
            (false, true) => Self::Readiness,
            (false, false) => Self::None,
        }
    }
}

/// This balancer's opinion of itself and of the others.
#[derive(Debug)]
pub(super) struct Judge {
    node: NodeName,
    addresses: Vec<IpAddr>,
    is_leaving: bool,
    is_ready: bool,
    /// The time since which `is_ready` has its value.
    since: Instant,
    /// The time since which a loss counts: this balancer has been ready, and has neither left nor lost since.
    serves_since: Option<Instant>,
    /// The end of [`LOSS_HOLD`].
    held_until: Option<Instant>,
    /// The other balancers that the gossip or a probe hears.
    peers: Vec<Peer>,
    cases: BTreeMap<Occupant, Case>,
}

impl Judge {
    pub(super) fn new(node: NodeName, now: Instant) -> Self {
        Self {
            node,
            addresses: Vec::new(),
            is_leaving: false,
            is_ready: false,
            since: now,
            serves_since: None,
            held_until: None,
            peers: Vec::new(),
            cases: BTreeMap::new(),
        }
    }

    /// Judges the occupants and all known balancers. Returns how the balancers have changed.
    pub(super) fn update(
        &mut self,
        facts: &Facts<'_>,
        occupants: impl Iterator<Item = (Occupant, IpAddr)>,
        now: Instant,
    ) -> News {
        let news = self.update_self(facts, now).max(self.update_peers(facts));
        let mut named: BTreeMap<Occupant, Option<IpAddr>> = occupants.map(|(one, at)| (one, Some(at))).collect();
        for other in facts.others {
            for address in addresses(other) {
                named.entry(Occupant::Address(*address)).or_insert(Some(*address));
            }
            if let Some(machine) = machine(other) {
                named.entry(Occupant::Machine(machine)).or_insert(None);
            }
        }
        for (occupant, address) in named {
            self.update_case(facts, occupant, address, now);
        }
        let memory = if self.cases.len() > REMEMBERED_MAX { Duration::ZERO } else { MEMORY };
        self.cases.retain(|_, case| now <= case.named_at + memory);
        news
    }

    fn update_self(&mut self, facts: &Facts<'_>, now: Instant) -> News {
        self.held_until = self.held_until.filter(|end| now < *end);
        let own = facts.own;
        let is_ready = own.readiness.is_ready() && !own.is_leaving && self.held_until.is_none();
        let addresses = &own.failover.public_addresses;
        let news =
            News::new((own.is_leaving, addresses) != (self.is_leaving, &self.addresses), is_ready != self.is_ready);
        if is_ready != self.is_ready {
            self.since = now;
        }
        (self.is_ready, self.is_leaving) = (is_ready, own.is_leaving);
        self.addresses.clone_from(addresses);
        self.serves_since = self.serves_since.or_else(|| is_ready.then_some(now)).filter(|_| !own.is_leaving);
        news
    }

    fn update_peers(&mut self, facts: &Facts<'_>) -> News {
        let peer = |other: &OtherBalancer| {
            let is_present = other.is_present();
            let answers = |address| matches!(answer(facts, address), Some(Answer::Ready(name)) if *name == other.name);
            (is_present || addresses(other).iter().any(answers)).then(|| Peer {
                id: other.id,
                is_ahead: other.name < self.node,
                is_present,
                is_ready: is_ready(other),
                is_leaving: is_leaving(other),
                addresses: addresses(other).to_vec(),
            })
        };
        let peers: Vec<_> = facts.others.iter().filter_map(peer).collect();
        let is_same = peers.iter().map(Peer::membership).eq(self.peers.iter().map(Peer::membership));
        let news = News::new(!is_same, peers != self.peers);
        self.peers = peers;
        news
    }

    fn update_case(&mut self, facts: &Facts<'_>, occupant: Occupant, address: Option<IpAddr>, now: Instant) {
        let (standing, is_heard) = self.examine(facts, &occupant, address);
        let case = self.cases.entry(occupant).or_insert_with(|| Case {
            standing: standing.clone(),
            since: now,
            unheard_since: None,
            missing_since: None,
            pause: None,
            named_at: now,
        });
        let was_heard = case.unheard_since.is_none();
        case.pause = case.pause.filter(|(sign, _)| now <= *sign + SIGN_WINDOW || !(is_heard || was_heard));
        if case.standing != standing {
            (case.standing, case.since) = (standing, now);
        }
        case.unheard_since = (!is_heard).then(|| case.unheard_since.unwrap_or(now));
        let probe = address.and_then(|address| facts.probes.get(&address));
        case.missing_since = probe.filter(|probe| probe.answer == Answer::Missing).map(|probe| probe.since);
        case.named_at = now;
    }

    /// Returns the standing of an occupant, and whether the gossip or a probe hears it.
    fn examine(&self, facts: &Facts<'_>, occupant: &Occupant, address: Option<IpAddr>) -> (Standing, bool) {
        // A new balancer may have the address, the machine or the name of a dead one.
        let owners = facts.others.iter().filter(|other| owns(other, occupant, address));
        let owner = owners.max_by_key(|other| (other.is_present(), is_ready(other)));
        let own_addresses = owner.map_or(&[][..], addresses);
        // One answer is enough, because this machine may have no route for IPv6.
        let answers = address.iter().chain(own_addresses).filter_map(|probed| {
            let (name, says_ready) = match answer(facts, probed)? {
                Answer::Ready(name) => (name, true),
                Answer::NotReady(name) => (name, false),
                Answer::Stranger | Answer::Missing => return None,
            };
            // A probe of the floating address may reach the last holder, or this machine if it is on an interface.
            let counts = *occupant == Occupant::Address(*probed) || owner.is_none_or(|owner| owner.name == *name);
            (counts && *name != self.node).then_some((says_ready, name))
        });
        let answered = answers.max();
        let is_probed = address.iter().chain(own_addresses).any(|probed| facts.probes.contains_key(probed));
        let is_present = owner.is_some_and(OtherBalancer::is_present);
        // A balancer that has not found its machine at the provider owns none.
        let is_claimed = |name: &NodeName| {
            let mut named = facts.others.iter().filter(|other| other.is_present() && other.name == *name);
            named.any(|other| matches!(occupant, Occupant::Machine(_)) || owns(other, occupant, address))
        };
        let standing = match (owner, answered) {
            (Some(owner), _) if is_present && is_leaving(owner) => {
                Standing::Faulty(Reason::Leaving(owner.name.clone()))
            }
            // A probe is newer than the shared state.
            (_, Some((true, name))) if is_claimed(name) => Standing::Ready(name.clone()),
            (_, Some((true, name))) => Standing::Unclaimed(name.clone()),
            (Some(owner), None) if is_ready(owner) => Standing::Ready(owner.name.clone()),
            (Some(owner), None) if is_present && owner.state.is_some() => {
                Standing::Faulty(Reason::NotReady(owner.name.clone()))
            }
            (Some(owner), _) if !is_present && (is_probed || own_addresses.is_empty()) => {
                let reason = if owner.membership == MemberState::Left { Reason::Leaving } else { Reason::Silent };
                Standing::Faulty(reason(owner.name.clone()))
            }
            (_, Some((false, name))) => Standing::Faulty(Reason::NotReady(name.clone())),
            (None, None)
                if matches!(occupant, Occupant::Machine(_))
                    && address.is_some_and(|address| answer(facts, &address) == Some(&Answer::Stranger)) =>
            {
                Standing::Stranger
            }
            // This includes a known balancer whose state or first probe is still on its way.
            (_, None) => Standing::Faulty(Reason::Unknown),
        };
        (standing, is_present || answered.is_some())
    }

    /// Returns when an opinion changes although the facts do not.
    pub(super) fn due(&self) -> Option<Instant> {
        self.held_until
    }

    pub(super) fn node(&self) -> &NodeName {
        &self.node
    }

    pub(super) fn own_addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Returns whether the gossip knows another ready balancer whose public addresses are `suitable`.
    pub(super) fn has_ready_peer(&self, suitable: impl Fn(&[IpAddr]) -> bool) -> bool {
        self.peers.iter().any(|peer| peer.is_ready && suitable(&peer.addresses))
    }

    pub(super) fn standing(&self, occupant: &Occupant) -> Option<&Standing> {
        self.cases.get(occupant).map(|case| &case.standing)
    }

    /// Returns the balancer to which an occupant leads.
    pub(super) fn balancer(&self, occupant: &Occupant) -> Option<&NodeName> {
        match self.standing(occupant)? {
            Standing::Ready(name)
            | Standing::Unclaimed(name)
            | Standing::Faulty(Reason::Leaving(name) | Reason::NotReady(name) | Reason::Silent(name)) => Some(name),
            Standing::Faulty(Reason::Unknown | Reason::Unassigned) | Standing::Stranger => None,
        }
    }

    /// Returns the time since which the probes of an occupant get no response.
    pub(super) fn missing_since(&self, occupant: &Occupant) -> Option<Instant> {
        self.cases.get(occupant)?.missing_since
    }

    /// Returns when this balancer may replace an occupant, and why. `None` if it may not. `extra` is a further wait
    /// before it replaces one that may be alive and do the same.
    pub(super) fn verdict(&self, occupant: &Occupant, extra: Duration) -> Option<(Instant, Reason)> {
        let case = self.cases.get(occupant)?;
        let Standing::Faulty(reason) = &case.standing else { return None };
        let due = match reason {
            Reason::NotReady(_) => case.since.max(self.since) + NOT_READY_WAIT,
            _ => case.since + wait(reason),
        };
        let due = case.pause_end().map_or(due, |end| end.max(due));
        let extra = if matches!(reason, Reason::Silent(_) | Reason::Unknown) { extra } else { Duration::ZERO };
        Some((self.turn(due)? + extra, reason.clone()))
    }

    /// Returns when this balancer has its turn for a repair that is possible from `due`. `None` if it is not ready.
    pub(super) fn turn(&self, due: Instant) -> Option<Instant> {
        let ahead = self.peers.iter().filter(|peer| peer.is_ahead && peer.is_present && !peer.is_leaving);
        let ready = ahead.clone().filter(|peer| peer.is_ready).map(|_| TURN).sum::<Duration>();
        // Balancers often become ready together, before they can know that of each other.
        let present = ahead.map(|_| TURN).sum::<Duration>();
        self.is_ready.then(|| (due + ready).max(self.since + present))
    }

    /// Returns when this balancer must withdraw in favour of `successor`, and why. `None` if it need not.
    pub(super) fn withdrawal(&self, successor: &Occupant) -> Option<(Instant, Reason)> {
        let case = self.cases.get(successor).filter(|case| matches!(case.standing, Standing::Ready(_)))?;
        if self.is_leaving {
            return Some((case.since, Reason::Leaving(self.node.clone())));
        }
        (!self.is_ready).then(|| (case.since.max(self.since) + NOT_READY_WAIT, Reason::NotReady(self.node.clone())))
    }

    /// Returns whether the rules let a balancer that hears the occupant replace it.
    pub(super) fn has_forfeited(&self, occupant: &Occupant, now: Instant) -> bool {
        self.cases.get(occupant).is_some_and(|case| match &case.standing {
            Standing::Faulty(reason) => now >= case.since + wait(reason),
            Standing::Ready(_) | Standing::Unclaimed(_) | Standing::Stranger => false,
        })
    }

    /// Returns whether the rules have let the others replace this balancer at some time since `read_at`.
    pub(super) fn has_forfeited_own(&self, read_at: Instant, now: Instant) -> bool {
        self.is_leaving || if self.is_ready { self.since > read_at } else { now >= self.since + NOT_READY_WAIT }
    }

    /// Notes a change since the read at `read_at` that `actor` may have made. It is a sign of life if the rules do not
    /// explain it, or if the actor was silent all the time. So a balancer that dies just after it has added itself or
    /// taken over is replaced at once.
    pub(super) fn note_change(&mut self, actor: Occupant, is_explained: bool, read_at: Instant, now: Instant) {
        let case = self.cases.entry(actor).or_insert(Case {
            standing: Standing::Faulty(Reason::Unknown),
            since: now,
            unheard_since: Some(now),
            missing_since: None,
            pause: None,
            named_at: now,
        });
        if !is_explained || case.unheard_since.is_some_and(|since| since <= read_at) {
            let length = match case.pause {
                Some((sign, length)) if now < sign + length => length,
                Some((_, length)) if case.unheard_since.is_some() => PAUSE.after(length),
                _ => PAUSE.initial,
            };
            case.pause = Some((now, length));
        }
    }

    /// Notes that a read shows an occupant in a place that it did not have before. A balancer takes a place when it is
    /// ready, and the provider may show that sooner than a probe. So its time of not being ready begins anew.
    pub(super) fn note_arrival(&mut self, occupant: &Occupant, now: Instant) {
        if let Some(case) = self.cases.get_mut(occupant)
            && matches!(case.standing, Standing::Faulty(Reason::NotReady(_)))
        {
            case.since = now;
        }
    }

    /// Notes that another has the place that this balancer had at `read_at`. Returns whether that is an unplanned loss.
    pub(super) fn note_loss(&mut self, read_at: Instant, now: Instant) -> bool {
        let counts = self.serves_since.take_if(|since| *since <= read_at).is_some();
        if counts {
            self.held_until = Some(now + LOSS_HOLD);
        }
        counts
    }

    /// Returns the finding for an occupant at `address` that only its own word protects.
    pub(super) fn unclaimed(&self, occupant: &Occupant, address: IpAddr, target: Target) -> Option<(Instant, Finding)> {
        let case = self.cases.get(occupant)?;
        let Standing::Unclaimed(name) = &case.standing else { return None };
        Some((case.since + UNKNOWN_WAIT, Finding::Unclaimed { target, address, name: name.clone() }))
    }

    /// Returns the finding for an occupant that only the pause protects.
    pub(super) fn partition(&self, occupant: &Occupant, target: Target, now: Instant) -> Option<(Instant, Finding)> {
        let case = self.cases.get(occupant).filter(|case| case.pause_end().is_some_and(|end| now < end))?;
        let (sign, pause) = case.pause?;
        Some((sign, Finding::Partition { target, other: self.balancer(occupant)?.clone(), pause }))
    }
}

impl Peer {
    fn membership(&self) -> (NodeId, bool, bool, &[IpAddr]) {
        (self.id, self.is_present, self.is_leaving, &self.addresses)
    }
}

impl Case {
    fn pause_end(&self) -> Option<Instant> {
        let (sign, length) = self.pause?;
        let has_left_since = matches!(self.standing, Standing::Faulty(Reason::Leaving(_))) && self.since > sign;
        (self.unheard_since.is_some() && !has_left_since).then(|| sign + length)
    }
}

/// Returns how long a fault must last.
fn wait(reason: &Reason) -> Duration {
    match reason {
        Reason::Leaving(_) | Reason::Silent(_) | Reason::Unassigned => Duration::ZERO,
        Reason::NotReady(_) => NOT_READY_WAIT,
        Reason::Unknown => UNKNOWN_WAIT,
    }
}

fn answer<'a>(facts: &Facts<'a>, address: &IpAddr) -> Option<&'a Answer> {
    facts.probes.get(address).map(|probe| &probe.answer)
}

fn addresses(other: &OtherBalancer) -> &[IpAddr] {
    other.state.as_ref().map_or(&[], |state| &state.failover.public_addresses)
}

fn machine(other: &OtherBalancer) -> Option<MachineId> {
    Some(MachineId(other.state.as_ref()?.failover.machine.clone()?.into()))
}

fn is_leaving(other: &OtherBalancer) -> bool {
    other.is_stopping || other.state.as_ref().is_some_and(|state| state.is_leaving)
}

fn is_ready(other: &OtherBalancer) -> bool {
    other.is_present() && !is_leaving(other) && other.state.as_ref().is_some_and(|state| state.readiness.is_ready())
}

/// Returns whether an occupant, which probes reach at `address`, is this balancer.
fn owns(other: &OtherBalancer, occupant: &Occupant, address: Option<IpAddr>) -> bool {
    let has_address = || address.is_some_and(|address| addresses(other).contains(&address));
    match occupant {
        Occupant::Address(_) => has_address(),
        Occupant::Machine(id) => match machine(other) {
            Some(machine) => machine == *id,
            // It has not found its machine yet. With `exec:`, a machine has the name of its node.
            None => other.name.as_str() == id.0 || has_address(),
        },
    }
}
