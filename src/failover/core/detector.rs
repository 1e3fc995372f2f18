//! The failure detector: decides when a balancer loses its assignment, which is its DNS record or the floating IP. The
//! same rules hold for both:
//!
//! | the other balancer | a ready one replaces it |
//! |---|---|
//! | is leaving | at once |
//! | says that it is not ready, by gossip or with 503 | after 2 s in which this one was ready |
//! | is silent in the gossip, and its last probe got no `ready` | at once |
//! | holds the floating IP, and reaches only some of this one's applications | after 5 s |
//! | is unknown, and its address has not responded as this cluster | after 10 s |
//!
//! Any machine that is given a freed IP address can respond to probes with `ready`. So that response is enough to keep
//! an assignment, but a balancer only withdraws in favour of one that the gossip also hears.
//!
//! In a network partition, each side believes that the other is dead, and one side acts first. The other side then sees
//! a change at the DNS or cloud provider. That change is a *sign of life*, and starts a *pause* in which its author is
//! not replaced. This module does no I/O.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::member::{MemberState, NodeId};
use scrimp_model::name::NodeName;
use scrimp_provider::floating::MachineId;
use scrimp_report::balancers::OtherBalancer;

use super::{Facts, Reason, Target, Warning};
use crate::probes::ProbeResponse;

/// Time for which one balancer must be ready while another is not, before it replaces the other. Without this delay,
/// the balancers would remove each other whenever all backends fail and return.
const NOT_READY_WAIT: Duration = Duration::from_secs(2);

/// Time for which the holder of the floating address must reach fewer applications than this balancer before it is
/// replaced. The delay is needed because balancers take up to about 2 s to notice a change of a backend.
const FEWER_APPS_WAIT: Duration = Duration::from_secs(5);

/// How long a DNS record or the floating IP may lead to an address that fails its probes and belongs to no known
/// balancer, before the failover replaces that address or warns about it.
pub(super) const UNKNOWN_WAIT: Duration = Duration::from_secs(10);

/// Delay between the attempts of different balancers at the same repair. Ready balancers take turns in the order of
/// their names, so that they do not all write at once.
const TURN: Duration = Duration::from_secs(2);

/// Grace period in which a silent balancer is not replaced, after it has proved that it is alive by changing a DNS
/// record or moving the floating IP. That indicates a network partition, and the period doubles while the partition
/// lasts.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(600));

/// How long to remember that a balancer has changed a DNS record or moved the floating IP, while that balancer still
/// responds. The two sides of a network partition notice it at different times, so the balancer may appear silent only
/// after its change, which must still count as proof that it is alive.
const SIGN_WINDOW: Duration = Duration::from_secs(5);

/// Time for which this balancer counts as not ready after it has lost its floating IP or DNS record. It bridges the
/// delay until the readiness check learns of the loss.
const LOSS_HOLD: Duration = Duration::from_secs(3);

/// Time for which the failure detector remembers a machine after it was last seen. It must be longer than the longest
/// [`PAUSE`].
const MEMORY: Duration = Duration::from_secs(3600);

/// Limit on the number of machines whose history the failure detector keeps. Above it, machines that are no longer seen
/// are forgotten at once.
const REMEMBERED_MAX: usize = 256;

/// The machine to which a DNS record or the floating address leads. A DNS record identifies it by IP address, and the
/// provider of a floating address by machine id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecordOwner {
    Address(IpAddr),
    Machine(MachineId),
}

/// The state of a machine that has, or may get, a DNS record or the floating IP, according to the gossip and the
/// probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Status {
    /// The machine is a balancer of this cluster, and is ready.
    Ready(NodeName),
    /// The machine responds to probes as a ready balancer with this name, but is not a member. Either the gossip is cut
    /// off, or an impostor has the address.
    Unverified(NodeName),
    /// The machine is unfit to serve clients, so its floating IP or DNS record may be taken from it.
    Faulty(Reason),
    /// The machine holds the floating IP and serves HTTP on port 80, but is not a balancer of this cluster.
    ForeignServer,
}

/// What the failure detector has observed over time about one machine that has, or may get, a DNS record or the
/// floating IP.
#[derive(Debug)]
struct History {
    status: Status,
    /// The time since which the machine has had its current status.
    since: Instant,
    /// The time since which the machine is silent in both the gossip and the probes. `None` while it responds to
    /// either.
    unheard_since: Option<Instant>,
    /// The time since which probes of the machine get no response at all.
    missing_since: Option<Instant>,
    /// The time since which this machine reaches only a proper subset of the applications that the local balancer
    /// reaches.
    fewer_apps_since: Option<Instant>,
    /// The grace period in which the machine is not replaced although it is silent, because it has recently changed a
    /// DNS record or moved the floating IP.
    pause: Option<Pause>,
    /// When the machine was last seen in a DNS record, as the holder of the floating IP, or among the known balancers.
    seen_at: Instant,
}

/// A grace period in which a silent balancer is not replaced, because it has proved that it is alive by changing a DNS
/// record or moving the floating IP.
#[derive(Debug, Clone, Copy)]
struct Pause {
    /// When this balancer saw the change of the DNS record or floating IP that started the grace period.
    start: Instant,
    length: Duration,
}

/// A probe response from a balancer of this cluster. A ready response is greater than one that is not ready.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BalancerResponse<'a> {
    is_ready: bool,
    name: &'a NodeName,
}

/// A summary of another balancer's state. When it changes, this balancer fetches the state of the DNS records and the
/// floating IP from their provider again.
#[derive(Debug, PartialEq, Eq)]
struct Peer {
    id: NodeId,
    /// Whether the peer's name sorts before this balancer's. Balancers attempt a failover in that order, so the peer
    /// goes first.
    is_ahead: bool,
    is_present: bool,
    is_ready: bool,
    is_leaving: bool,
    /// Whether the peer and this balancer are both ready, and one of them reaches only a proper subset of the
    /// applications that the other reaches.
    has_other_apps: bool,
    addresses: Vec<IpAddr>,
}

/// How the balancers have changed, this one included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerChange {
    None,
    /// Only the readiness or the applications of a balancer have changed, which a flapping backend can cause every few
    /// seconds.
    Readiness,
    /// A balancer has joined, has fallen silent, is leaving or has changed its addresses.
    Membership,
}

impl PeerChange {
    fn new(membership_changed: bool, readiness_changed: bool) -> Self {
        match (membership_changed, readiness_changed) {
            (true, _) => Self::Membership,
            (false, true) => Self::Readiness,
            (false, false) => Self::None,
        }
    }
}

/// The failure detector of the failover. Tracks the status of all balancers, to decide when one must lose its DNS
/// record or the floating IP.
#[derive(Debug)]
pub(super) struct Detector {
    node: NodeName,
    addresses: Vec<IpAddr>,
    is_leaving: bool,
    is_ready: bool,
    /// The time at which `is_ready` last changed.
    since: Instant,
    /// The time at which this balancer became ready. Losing a floating IP or DNS record counts as unplanned only if the
    /// balancer had it after that time. Reset to `None` by such a loss, or when the balancer leaves.
    serves_since: Option<Instant>,
    /// The time until which this balancer counts as not ready after it has lost its floating IP or DNS record: see
    /// [`LOSS_HOLD`].
    held_until: Option<Instant>,
    /// The other balancers that are alive according to the gossip, or respond to a probe.
    peers: Vec<Peer>,
    /// The time since which a ready peer [reaches more or fewer applications](Peer::has_other_apps) than this balancer.
    apps_differ_since: Option<Instant>,
    /// The last time at which a balancer may have taken the floating IP from another because it reached more
    /// applications. It tells such a move from an unexpected loss of the IP.
    apps_differed_at: Option<Instant>,
    histories: BTreeMap<RecordOwner, History>,
}

impl Detector {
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
            apps_differ_since: None,
            apps_differed_at: None,
            histories: BTreeMap::new(),
        }
    }

    /// Updates the status of all known balancers and of `owners`, the machines to which the DNS records or the floating
    /// IP lead. Returns how the balancers have changed since the last update.
    pub(super) fn update(
        &mut self,
        facts: &Facts<'_>,
        owners: impl Iterator<Item = (RecordOwner, IpAddr)>,
        now: Instant,
    ) -> PeerChange {
        let peer_change = self.update_self(facts, now).max(self.update_peers(facts));

        self.apps_differed_at = self.apps_differed_at(now);
        let apps_differ = self.peers.iter().any(|peer| peer.has_other_apps);
        self.apps_differ_since = apps_differ.then(|| self.apps_differ_since.unwrap_or(now));

        // Also track the balancers that have no DNS record or floating IP, so that their history is known when they get
        // one.
        let mut tracked: BTreeMap<RecordOwner, Option<IpAddr>> =
            owners.map(|(owner, address)| (owner, Some(address))).collect();
        for other in facts.others {
            for address in addresses(other) {
                tracked.entry(RecordOwner::Address(*address)).or_insert(Some(*address));
            }
            if let Some(machine) = machine(other) {
                tracked.entry(RecordOwner::Machine(machine)).or_insert(None);
            }
        }

        for (owner, address) in tracked {
            self.update_history(facts, owner, address, now);
        }

        let retention = if self.histories.len() > REMEMBERED_MAX { Duration::ZERO } else { MEMORY };
        self.histories.retain(|_, history| now <= history.seen_at + retention);

        peer_change
    }

    fn update_self(&mut self, facts: &Facts<'_>, now: Instant) -> PeerChange {
        self.held_until = self.held_until.filter(|end| now < *end);

        let own = facts.own;
        let is_ready = own.readiness.is_ready() && !own.is_leaving && self.held_until.is_none();
        let addresses = &own.failover.public_addresses;
        let membership_changed = own.is_leaving != self.is_leaving || *addresses != self.addresses;
        let readiness_changed = is_ready != self.is_ready;

        if readiness_changed {
            self.since = now;
        }
        self.is_ready = is_ready;
        self.is_leaving = own.is_leaving;
        self.addresses.clone_from(addresses);

        if own.is_leaving {
            self.serves_since = None;
        } else if is_ready {
            self.serves_since.get_or_insert(now);
        }

        PeerChange::new(membership_changed, readiness_changed)
    }

    fn update_peers(&mut self, facts: &Facts<'_>) -> PeerChange {
        let peer = |other: &OtherBalancer| {
            let is_present = other.is_present();
            let responds_ready = |address| {
                let response = probe_response(facts, address);
                matches!(response, Some(ProbeResponse::Ready(name)) if *name == other.name)
            };
            let is_heard = is_present || addresses(other).iter().any(responds_ready);

            is_heard.then(|| Peer {
                id: other.id,
                is_ahead: other.name < self.node,
                is_present,
                is_ready: is_ready(other),
                is_leaving: is_leaving(other),
                has_other_apps: compare_apps(facts, other).is_some_and(Ordering::is_ne),
                addresses: addresses(other).to_vec(),
            })
        };

        let peers: Vec<_> = facts.others.iter().filter_map(peer).collect();
        let same_membership = peers.iter().map(Peer::membership).eq(self.peers.iter().map(Peer::membership));
        let peer_change = PeerChange::new(!same_membership, peers != self.peers);

        self.peers = peers;
        peer_change
    }

    fn update_history(&mut self, facts: &Facts<'_>, owner: RecordOwner, address: Option<IpAddr>, now: Instant) {
        let (status, is_heard) = self.examine(facts, &owner, address);
        let mut balancers = facts.others.iter().filter(|other| owns(other, &owner, address));
        let has_fewer_apps = balancers.any(|other| compare_apps(facts, other) == Some(Ordering::Less));

        let history = self.histories.entry(owner).or_insert_with(|| History {
            status: status.clone(),
            since: now,
            unheard_since: None,
            missing_since: None,
            fewer_apps_since: None,
            pause: None,
            seen_at: now,
        });

        // The grace period (`pause`) only protects a machine that stays silent. Drop it when the machine responds,
        // unless it began so recently that this side of a network partition may not have noticed the partition yet.
        let stays_silent = !is_heard && history.unheard_since.is_some();
        history.pause = history.pause.filter(|pause| stays_silent || now <= pause.start + SIGN_WINDOW);

        if history.status != status {
            history.status = status;
            history.since = now;
        }

        let probe = address.and_then(|address| facts.probes.get(&address));
        history.unheard_since = (!is_heard).then(|| history.unheard_since.unwrap_or(now));
        history.missing_since = probe.filter(|probe| probe.response == ProbeResponse::Missing).map(|probe| probe.since);
        history.fewer_apps_since = has_fewer_apps.then(|| history.fewer_apps_since.unwrap_or(now));
        history.seen_at = now;
    }

    /// Returns the status of the machine `owner`, and whether it is present in the gossip or responds to a probe.
    fn examine(&self, facts: &Facts<'_>, owner: &RecordOwner, address: Option<IpAddr>) -> (Status, bool) {
        // A new balancer may reuse the address, the machine or the name of a dead one, so prefer a live match.
        let balancers = facts.others.iter().filter(|other| owns(other, owner, address));
        let balancer = balancers.max_by_key(|other| (other.is_present(), is_ready(other)));
        let is_present = balancer.is_some_and(OtherBalancer::is_present);

        // A response at any one address is enough, because this machine may have no route for IPv6.
        let balancer_addresses = balancer.map_or(&[][..], addresses);
        let probed_addresses = || address.iter().chain(balancer_addresses);
        let response =
            probed_addresses().filter_map(|probed| self.balancer_response(facts, owner, balancer, *probed)).max();
        let is_probed = probed_addresses().any(|probed| facts.probes.contains_key(probed));

        // Trust a probe response only if a live member with the name in it runs on the probed machine. If `owner` is a
        // cloud provider's machine id, the name alone is enough, because that member may not have looked up its machine
        // id yet.
        let is_machine = matches!(owner, RecordOwner::Machine(_));
        let is_verified = |name: &NodeName| {
            let mut members = facts.others.iter().filter(|other| other.is_present() && other.name == *name);
            members.any(|other| is_machine || owns(other, owner, address))
        };
        let is_foreign_server =
            address.is_some_and(|address| probe_response(facts, &address) == Some(&ProbeResponse::ForeignServer));

        let status = match (balancer, &response) {
            (Some(balancer), _) if is_present && is_leaving(balancer) => {
                Status::Faulty(Reason::Leaving(balancer.name.clone()))
            }
            // A probe response is newer than the gossiped state, so it takes precedence.
            (_, &Some(BalancerResponse { is_ready: true, name })) if is_verified(name) => Status::Ready(name.clone()),
            (_, &Some(BalancerResponse { is_ready: true, name })) => Status::Unverified(name.clone()),
            (Some(balancer), None) if is_ready(balancer) => Status::Ready(balancer.name.clone()),
            (Some(balancer), None) if is_present && balancer.state.is_some() => {
                Status::Faulty(Reason::NotReady(balancer.name.clone()))
            }
            (Some(balancer), _) if !is_present && (is_probed || balancer_addresses.is_empty()) => {
                let reason = if balancer.membership == MemberState::Left { Reason::Leaving } else { Reason::Silent };
                Status::Faulty(reason(balancer.name.clone()))
            }
            (_, &Some(BalancerResponse { is_ready: false, name })) => Status::Faulty(Reason::NotReady(name.clone())),
            (None, None) if is_machine && is_foreign_server => Status::ForeignServer,
            // A known balancer also counts as unknown until its gossiped state or its first probe result arrives.
            (_, None) => Status::Faulty(Reason::Unknown),
        };

        (status, is_present || response.is_some())
    }

    /// Returns the response to the last probe of the address `probed`. `None` if there was none, or if it may not have
    /// come from the machine `owner`. `balancer` is the known balancer on that machine, if any.
    fn balancer_response<'a>(
        &self,
        facts: &Facts<'a>,
        owner: &RecordOwner,
        balancer: Option<&OtherBalancer>,
        probed: IpAddr,
    ) -> Option<BalancerResponse<'a>> {
        let response = match probe_response(facts, &probed)? {
            ProbeResponse::Ready(name) => BalancerResponse { is_ready: true, name },
            ProbeResponse::NotReady(name) => BalancerResponse { is_ready: false, name },
            ProbeResponse::ForeignServer | ProbeResponse::Missing => return None,
        };

        // Check which balancer has responded. A probe of the floating address may reach the previous holder, or this
        // machine if the address is on one of its interfaces.
        let is_from_owner =
            *owner == RecordOwner::Address(probed) || balancer.is_none_or(|balancer| balancer.name == *response.name);
        let is_from_self = *response.name == self.node;

        (is_from_owner && !is_from_self).then_some(response)
    }

    /// Returns when the detector must be updated even if the facts do not change. `None` if no timer is pending.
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

    pub(super) fn status(&self, owner: &RecordOwner) -> Option<&Status> {
        self.histories.get(owner).map(|history| &history.status)
    }

    /// Returns the name of the balancer on the machine `owner`, or `None` if that machine is not known to be a
    /// balancer.
    pub(super) fn balancer(&self, owner: &RecordOwner) -> Option<&NodeName> {
        match self.status(owner)? {
            Status::Ready(name)
            | Status::Unverified(name)
            | Status::Faulty(
                Reason::Leaving(name) | Reason::NotReady(name) | Reason::Silent(name) | Reason::FewerApps(name),
            ) => Some(name),
            Status::Faulty(Reason::Unknown | Reason::Unassigned) | Status::ForeignServer => None,
        }
    }

    /// Returns the time since which probes of the machine `owner` get no response.
    pub(super) fn missing_since(&self, owner: &RecordOwner) -> Option<Instant> {
        self.histories.get(owner)?.missing_since
    }

    /// Returns when this balancer may take the DNS record or floating IP away from the machine `owner`, and why. `None`
    /// if it may not.
    ///
    /// `extra` is an additional delay for a silent or unknown machine, which may be alive and replacing this balancer
    /// at the same time.
    pub(super) fn replacement(&self, owner: &RecordOwner, extra: Duration) -> Option<(Instant, Reason)> {
        let history = self.histories.get(owner)?;
        let Status::Faulty(reason) = &history.status else { return None };

        let due = match reason {
            Reason::NotReady(_) => history.since.max(self.since) + NOT_READY_WAIT,
            _ => history.since + wait(reason),
        };
        let due = history.pause_end().map_or(due, |end| end.max(due));

        let extra = if matches!(reason, Reason::Silent(_) | Reason::Unknown) { extra } else { Duration::ZERO };
        Some((self.turn(due)? + extra, reason.clone()))
    }

    /// Returns when this balancer may take the floating IP from `owner`, a ready balancer that reaches fewer
    /// applications than this one. The time is not before `earliest`.
    pub(super) fn improvement(&self, owner: &RecordOwner, earliest: Instant) -> Option<(Instant, Reason)> {
        let due = self.histories.get(owner)?.fewer_apps_since? + FEWER_APPS_WAIT;
        let turn = self.turn(due.max(earliest))?;
        Some((turn, Reason::FewerApps(self.balancer(owner)?.clone())))
    }

    /// Returns the last time at which another balancer may have taken the floating IP because it reached more
    /// applications than the IP's holder. That balancer may have noticed the difference before this one did, so assume
    /// that it can act after only half of [`FEWER_APPS_WAIT`].
    pub(super) fn apps_differed_at(&self, now: Instant) -> Option<Instant> {
        let has_lasted = self.apps_differ_since.is_some_and(|since| now >= since + FEWER_APPS_WAIT / 2);
        if has_lasted { Some(now) } else { self.apps_differed_at }
    }

    /// Returns when this balancer may carry out a failover that is allowed from `due` on. Balancers take turns in the
    /// order of their names, so that they do not all act at once. `None` if this balancer is not ready.
    pub(super) fn turn(&self, due: Instant) -> Option<Instant> {
        let ahead = self.peers.iter().filter(|peer| peer.is_ahead && peer.is_present && !peer.is_leaving);
        let wait_for_ready = ahead.clone().filter(|peer| peer.is_ready).map(|_| TURN).sum::<Duration>();

        // Balancers often become ready together, before the gossip has told them about each other. So right after
        // becoming ready, also wait for the turns of the peers that do not seem ready yet.
        let wait_for_all = ahead.map(|_| TURN).sum::<Duration>();

        self.is_ready.then(|| (due + wait_for_ready).max(self.since + wait_for_all))
    }

    /// Returns when this balancer must give up its DNS record or floating IP in favour of `successor`, and why. `None`
    /// if it need not.
    pub(super) fn withdrawal(&self, successor: &RecordOwner) -> Option<(Instant, Reason)> {
        let history = self.histories.get(successor).filter(|history| matches!(history.status, Status::Ready(_)))?;

        if self.is_leaving {
            Some((history.since, Reason::Leaving(self.node.clone())))
        } else if !self.is_ready {
            Some((history.since.max(self.since) + NOT_READY_WAIT, Reason::NotReady(self.node.clone())))
        } else {
            None
        }
    }

    /// Returns whether the machine `owner` has been faulty for long enough that some balancer may replace it. Ignores
    /// whose turn it is, and any grace period for a network partition.
    pub(super) fn may_be_replaced(&self, owner: &RecordOwner, now: Instant) -> bool {
        self.histories.get(owner).is_some_and(|history| match &history.status {
            Status::Faulty(reason) => now >= history.since + wait(reason),
            Status::Ready(_) | Status::Unverified(_) | Status::ForeignServer => false,
        })
    }

    /// Returns whether other balancers were allowed to take this balancer's DNS record or floating IP at some time
    /// since `read_at`, the time of the last read from the DNS or cloud provider.
    pub(super) fn self_may_be_replaced(&self, read_at: Instant, now: Instant) -> bool {
        if self.is_leaving {
            return true;
        }

        if self.is_ready { self.since > read_at } else { now >= self.since + NOT_READY_WAIT }
    }

    /// Records that `actor` may have changed a DNS record or moved the floating IP since `read_at`, when their state
    /// was read from the provider. `is_explained` says whether the failover rules allowed that change, as far as this
    /// balancer can see.
    ///
    /// An unexplained change, or one by an actor that has been silent since `read_at`, indicates a network partition,
    /// and protects the actor from being replaced for a while. Other changes do not, so a balancer that dies just after
    /// it has added itself or taken over is replaced at once.
    pub(super) fn note_change(&mut self, actor: RecordOwner, is_explained: bool, read_at: Instant, now: Instant) {
        let history = self.histories.entry(actor).or_insert(History {
            status: Status::Faulty(Reason::Unknown),
            since: now,
            unheard_since: Some(now),
            missing_since: None,
            fewer_apps_since: None,
            pause: None,
            seen_at: now,
        });

        let was_silent_throughout = history.unheard_since.is_some_and(|since| since <= read_at);
        if is_explained && !was_silent_throughout {
            return;
        }

        // Start a grace period in which `actor` is not replaced. It is twice as long as the previous one if that has
        // expired and `actor` is still silent.
        let length = match history.pause {
            Some(last) if now < last.start + last.length => last.length,
            Some(last) if history.unheard_since.is_some() => PAUSE.after(last.length),
            _ => PAUSE.initial,
        };
        history.pause = Some(Pause { start: now, length });
    }

    /// Records that the machine `owner` has just got a DNS record or the floating IP, and restarts the timer that
    /// replaces it for not being ready. A balancer only takes these when it is ready, so an earlier "not ready" from a
    /// probe may be outdated.
    pub(super) fn note_arrival(&mut self, owner: &RecordOwner, now: Instant) {
        if let Some(history) = self.histories.get_mut(owner)
            && matches!(history.status, Status::Faulty(Reason::NotReady(_)))
        {
            history.since = now;
        }
    }

    /// Records that another balancer has taken over the DNS record or floating IP that this balancer had at `read_at`.
    /// Returns whether that loss was unplanned.
    pub(super) fn note_loss(&mut self, read_at: Instant, now: Instant) -> bool {
        let is_unplanned = self.serves_since.take_if(|since| *since <= read_at).is_some();
        if is_unplanned {
            self.held_until = Some(now + LOSS_HOLD);
        }

        is_unplanned
    }

    /// Returns a warning if a machine responds to probes at `address` as a ready balancer, but is not a member of the
    /// cluster. Also returns the time from which to show the warning.
    pub(super) fn unverified(
        &self,
        owner: &RecordOwner,
        address: IpAddr,
        target: Target,
    ) -> Option<(Instant, Warning)> {
        let history = self.histories.get(owner)?;
        let Status::Unverified(name) = &history.status else { return None };
        Some((history.since + UNKNOWN_WAIT, Warning::Unverified { target, address, name: name.clone() }))
    }

    /// Returns a warning about a network partition, and the time at which it began, if the machine `owner` is silent
    /// but is not replaced because it still changes DNS records or moves the floating IP.
    pub(super) fn partition(&self, owner: &RecordOwner, target: Target, now: Instant) -> Option<(Instant, Warning)> {
        let history = self.histories.get(owner).filter(|history| history.pause_end().is_some_and(|end| now < end))?;
        let Pause { start, length } = history.pause?;
        Some((start, Warning::Partition { target, other: self.balancer(owner)?.clone(), pause: length }))
    }
}

impl Peer {
    fn membership(&self) -> (NodeId, bool, bool, &[IpAddr]) {
        (self.id, self.is_present, self.is_leaving, &self.addresses)
    }
}

impl History {
    /// Returns the end of the grace period in which this silent machine is not replaced. `None` if it has no grace
    /// period, is not silent, or has begun to leave the cluster since the period started.
    fn pause_end(&self) -> Option<Instant> {
        let Pause { start, length } = self.pause?;
        let has_left_since = matches!(self.status, Status::Faulty(Reason::Leaving(_))) && self.since > start;
        (self.unheard_since.is_some() && !has_left_since).then(|| start + length)
    }
}

/// Returns how long a fault must last before the faulty balancer may be replaced.
fn wait(reason: &Reason) -> Duration {
    match reason {
        Reason::Leaving(_) | Reason::Silent(_) | Reason::Unassigned => Duration::ZERO,
        Reason::NotReady(_) => NOT_READY_WAIT,
        Reason::FewerApps(_) => FEWER_APPS_WAIT,
        Reason::Unknown => UNKNOWN_WAIT,
    }
}

fn probe_response<'a>(facts: &Facts<'a>, address: &IpAddr) -> Option<&'a ProbeResponse> {
    facts.probes.get(address).map(|probe| &probe.response)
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
    other.is_ready() && !is_leaving(other)
}

/// Compares the applications that `other` reaches with those of this balancer: `Less` is a proper subset. Returns
/// `None` if each reaches one that the other lacks, or if one of them is not ready.
fn compare_apps(facts: &Facts<'_>, other: &OtherBalancer) -> Option<Ordering> {
    if !facts.own.readiness.is_ready() || !is_ready(other) {
        return None;
    }

    let ours = facts.own.failover.apps.as_ref()?;
    let theirs = other.state.as_ref()?.failover.apps.as_ref()?;
    let is_comparable = theirs.is_subset(ours) || ours.is_subset(theirs);

    is_comparable.then(|| theirs.len().cmp(&ours.len()))
}

/// Returns whether the balancer `other` runs on the machine `owner`. `address` is where probes reach that machine.
fn owns(other: &OtherBalancer, owner: &RecordOwner, address: Option<IpAddr>) -> bool {
    let has_address = || address.is_some_and(|address| addresses(other).contains(&address));

    match owner {
        RecordOwner::Address(_) => has_address(),
        RecordOwner::Machine(id) => match machine(other) {
            Some(machine) => machine == *id,
            // The balancer has not looked up its machine id yet, so match by name or address. With an `exec:` provider,
            // the machine id is the node name.
            None => other.name.as_str() == id.0 || has_address(),
        },
    }
}
