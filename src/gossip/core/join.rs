//! Joining the cluster, and joining it again after isolation.
//!
//! A newcomer sends join requests to the addresses of its seeds. It does not know which nodes are there, so a join
//! request is foca's `Announce` to an unknown node. The reply has the id of that node, and only a message to this id
//! can join. So an attacker gains nothing by replaying a join request. A balancer can only join if it is reached at the
//! address that it advertises.
//!
//! This module does no I/O.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use foca::{Codec as _, Foca};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::name::Release;
use scrimp_model::network::plain;
use scrimp_report::problem::Problem;
use scrimp_report::{ContactReport, JoinReport};

use super::guard::HEARD_MEMBERS_MIN;
use super::route::is_hidden;
use super::{
    Codec, Core, Dropped, Effect, Extension, Identity, Message, NodeId, Peer, Role, Stamp, Timer, foca_config,
    read_header,
};
use crate::codec::can_be_node;

/// Backoff between join requests.
const JOIN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Replies to join requests are accepted for this long after the last request.
const JOIN_REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of seeds that are tried at once.
const SEEDS_MAX: usize = 16;

/// Maximum number of remembered addresses from which a reply to a join request came.
const REPLY_SOURCES_MAX: usize = 256;

/// Interval at which a node that tries to join starts a new encryption session. A virtual machine that was restored
/// from a memory snapshot repeats the message counters of its old session, and other nodes drop such messages as
/// replays.
const SESSION_AGE_MAX: Duration = Duration::from_secs(20);

/// Join requests go to at most this many known nodes in addition to the seeds.
const PEERS_TRIED_MAX: usize = 3;

/// Time after which a seed that has not replied over UDP is contacted over TCP to find out why.
const DIAGNOSE_AFTER: Duration = Duration::from_secs(1);

/// Interval at which a seed that still does not reply over UDP is contacted over TCP again.
const DIAGNOSE_INTERVAL: Duration = Duration::from_secs(10);

/// A node that has heard fewer than [`HEARD_MEMBERS_MIN`] members for this long is isolated. The others are most likely
/// healthy, so the node does not mark them as down but joins again as a newcomer.
pub(super) const ISOLATED_AFTER: Duration = Duration::from_secs(20);

/// Replaces `ISOLATED_AFTER` when a join request arrives, so that a nearly isolated node forgets its unresponsive
/// members before it replies. Example: three of five members die, and one survivor forgets them after 20 s and rejoins.
/// If the other survivor did not forget them first, it would introduce the dead members again, and the two would loop
/// forever.
const ISOLATED_AFTER_ON_REQUEST: Duration = Duration::from_secs(15);

/// Time without a message after which a backend considers a suspected balancer missing. A healthy balancer sends echo
/// requests at least once a second.
const BALANCER_SILENCE: Duration = Duration::from_millis(1500);

/// A node that has met no new member for this long asks other nodes for their members less often (foca's periodic
/// `Announce`). Each reply is a full datagram, so this costs more than all other gossip in a stable cluster.
const SETTLED_AFTER: Duration = Duration::from_secs(30);

/// The highest epoch that another member may report (the year 4199, in milliseconds of Unix time). Higher ones are
/// ignored, so that raising the epoch cannot overflow.
const EPOCH_MAX: u64 = 1 << 46;

/// Number of renewals of this node's gossip identity, each within [`RENEWAL_GAP_MAX`] of the last, after which it
/// suspects that another node uses the same address. Ordinary causes, such as being marked as down or a clock that went
/// back, lead to only one or two renewals.
const CONTESTED_RENEWALS: u32 = 10;

/// Maximum time between two renewals of this node's gossip identity for them to count as consecutive.
const RENEWAL_GAP_MAX: Duration = Duration::from_secs(10);

/// The state of this node's attempts to join the cluster.
#[derive(Debug)]
pub(super) struct Joining {
    /// Whether a member has accepted this node under its current identity.
    pub(super) has_joined: bool,
    pub(super) joined_at: Instant,
    /// When the last join request was sent.
    pub(super) last_request: Option<Instant>,
    /// When foca last reported a new member.
    pub(super) last_new_member: Instant,
    /// Whether this is a backend that has lost contact with all its balancers. Published as
    /// [`JoinReport::misses_balancers`].
    misses_balancers: bool,
    /// How many times in a row this node has renewed its gossip identity, each within [`RENEWAL_GAP_MAX`] of the
    /// previous time.
    renewals: u32,
    last_renewal: Instant,
    /// When this node last started a new encryption session.
    session_began: Instant,
    seeds: BTreeMap<SocketAddr, Seed>,
    /// Maps the source address of each reply to a join request to the address that its sender advertises. The two
    /// differ if the sender has several addresses. Has at most [`REPLY_SOURCES_MAX`] entries.
    reply_sources: BTreeMap<SocketAddr, SocketAddr>,
    /// The backoff before the next join request.
    delay: Duration,
}

/// An address from the seed stores, and what this node has found out about it.
#[derive(Debug)]
struct Seed {
    /// When this node began to try the seed.
    since: Instant,
    /// The member that has replied from the seed's address.
    member: Option<NodeId>,
    /// When the seed was last contacted over TCP.
    last_diagnosis: Option<Instant>,
    /// Why the seed does not reply, described for the user.
    outcome: Option<Failure>,
    /// The version of scrimp that the seed has reported over TCP.
    version: Option<Release>,
    /// Whether a join request to the seed has come back to this node. Then the seed is probably this node itself, at an
    /// address that only its network knows. Requests still go there, because an attacker may have reflected the
    /// datagram.
    is_this_node: bool,
}

impl Seed {
    fn new(now: Instant) -> Self {
        Self { since: now, member: None, last_diagnosis: None, outcome: None, version: None, is_this_node: false }
    }
}

impl Joining {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            has_joined: false,
            joined_at: now,
            last_request: None,
            last_new_member: now,
            misses_balancers: false,
            renewals: 0,
            last_renewal: now,
            session_began: now,
            seeds: BTreeMap::new(),
            reply_sources: BTreeMap::new(),
            delay: JOIN_BACKOFF.initial,
        }
    }

    /// Returns the version of scrimp that a seed has reported over TCP.
    pub(super) fn version_of(&self, seed: SocketAddr) -> Option<&Release> {
        self.seeds.get(&seed)?.version.as_ref()
    }

    /// Returns the factor by which to stretch the delay of a timer of foca (the gossip library). It slows down the
    /// periodic requests for other nodes' members once no new member has appeared for [`SETTLED_AFTER`].
    pub(super) fn delay_factor(&self, now: Instant, timer: &foca::Timer<Identity>) -> u32 {
        let is_settled = now - self.last_new_member > SETTLED_AFTER;
        if is_settled && matches!(timer, foca::Timer::PeriodicAnnounce(_)) { 3 } else { 1 }
    }
}

impl Core {
    pub(super) fn is_alone(&self) -> bool {
        self.foca.num_members() == 0
    }

    /// Replaces the seeds, and sends a join request to each new seed that is not a member.
    pub(super) fn set_seeds(&mut self, now: Instant, found: &[SocketAddr]) {
        let found = found.iter().map(|addr| plain(*addr)).filter(|addr| !self.is_this_node(*addr));
        let found: Vec<SocketAddr> = found.collect();

        // A node that is alone already retries its known seeds with backoff, so only new seeds need a request now.
        let mut untried = Vec::new();
        for addr in found.iter().take(SEEDS_MAX) {
            let is_being_retried = self.is_alone() && self.joining.seeds.contains_key(addr);
            if !self.is_seed_a_member(*addr) && !is_being_retried {
                untried.push(*addr);
            }
        }

        self.joining.seeds.retain(|addr, _| found.contains(addr));
        for addr in found.into_iter().take(SEEDS_MAX) {
            self.joining.seeds.entry(addr).or_insert_with(|| Seed::new(now));
        }

        if self.is_alone() && !untried.is_empty() {
            self.begin_joining(now);
        }
        for addr in untried {
            self.announce(Identity::unknown_at(addr));
        }
        self.schedule_publish(now);
    }

    /// Returns whether a member advertises the address of a seed, or has replied from it.
    fn is_seed_a_member(&self, addr: SocketAddr) -> bool {
        let replier = self.joining.seeds.get(&addr).and_then(|seed| seed.member);

        // On a backend that joined by invitation, consider only members that have authenticated with a key other than
        // the one that all backends share. Otherwise another backend could forge a member at a balancer's address. That
        // seed would look joined, and this backend would never contact the real balancer.
        let is_proved = |id: &Identity| self.peers.get(&id.node).is_some_and(|peer| peer.trust.is_proved());
        let members = self.foca.iter_members().map(foca::Member::id);
        members
            .filter(|id| !self.keyring.is_invited() || is_proved(id))
            .any(|id| id.addr == addr || Some(id.node) == replier)
    }

    /// Sends a join request to each of `addresses` that does not belong to a current member. Unlike requests to seeds,
    /// these are not retried.
    pub(super) fn request_join(&mut self, addresses: &[SocketAddr]) {
        for addr in addresses.iter().take(SEEDS_MAX).map(|addr| plain(*addr)) {
            let is_member = self.foca.iter_members().any(|member| member.id().addr == addr);
            if !is_member && can_be_node(addr) && !self.is_this_node(addr) && !self.is_leaving() {
                self.announce(Identity::unknown_at(addr));
            }
        }
    }

    /// Sends foca's `Announce`, which asks the receiver to accept this node as a member.
    pub(super) fn announce(&mut self, to: Identity) {
        // Ignore the result: foca fails only in a state that forbids an action, and every state allows an announcement.
        let _ = self.foca.announce(to, &mut self.runtime);
    }

    pub(super) fn note_joined(&mut self, now: Instant) {
        self.joining.has_joined = true;
        self.joining.joined_at = now;
        self.observed.reset();
    }

    /// Starts to send join requests, the first ones at short intervals.
    pub(super) fn begin_joining(&mut self, now: Instant) {
        self.joining.has_joined = false;

        // Forget the replies to earlier join requests, because they may report an address that this machine has lost.
        // Do it now rather than when the next request is sent: a late reply could arrive in between and trigger the
        // choice of an address from the stale ones.
        self.observed.forget_replies();

        self.joining.delay = JOIN_BACKOFF.initial;
        self.schedule_join_attempt(now, JOIN_BACKOFF.initial);
    }

    /// Schedules the next join attempt, and cancels the one that was scheduled before.
    pub(super) fn schedule_join_attempt(&mut self, now: Instant, after: Duration) {
        self.timers.cancel(|timer| *timer == Timer::JoinAttempt);
        self.schedule(now, after, Timer::JoinAttempt);
    }

    /// Sends join requests to all seeds and to some known nodes.
    pub(super) fn attempt_join(&mut self, now: Instant) {
        if self.joining.has_joined || self.is_leaving() || !self.has(Extension::JoinRetries) {
            return;
        }

        if now - self.joining.session_began >= SESSION_AGE_MAX {
            self.joining.session_began = now;
            self.effects.push_back(Effect::NewSession);
        }

        self.observed.forget_replies();
        for seed in self.joining.seeds.values_mut() {
            seed.member = None;
        }

        let seeds: Vec<SocketAddr> = self.joining.seeds.keys().copied().collect();
        for addr in &seeds {
            self.announce(Identity::unknown_at(*addr));
            self.diagnose_if_silent(now, *addr);
        }

        // Also try a few random nodes that this node knows from earlier.
        let known = self.peers.values().map(Peer::address).filter(|addr| self.may_reach(*addr));
        let mut others: Vec<SocketAddr> = known.filter(|addr| !seeds.contains(addr)).collect();
        others.sort();
        for _ in 0..PEERS_TRIED_MAX.min(others.len()) {
            let other = others.swap_remove(self.rng.random_range(..others.len()));
            self.announce(Identity::unknown_at(other));
        }

        self.schedule_join_attempt(now, self.joining.delay);
        self.joining.delay = JOIN_BACKOFF.after(self.joining.delay);
    }

    /// Starts a diagnosis over TCP for a seed that has not replied for a while, as long as this node is alone.
    fn diagnose_if_silent(&mut self, now: Instant, addr: SocketAddr) {
        if !self.is_alone() {
            return;
        }
        let Some(seed) = self.joining.seeds.get_mut(&addr).filter(|seed| !seed.is_this_node) else { return };

        let is_silent = now - seed.since >= DIAGNOSE_AFTER;
        let is_due = seed.last_diagnosis.is_none_or(|last| now - last >= DIAGNOSE_INTERVAL);
        if is_silent && is_due {
            seed.last_diagnosis = Some(now);
            self.effects.push_back(Effect::DiagnoseSeed(addr));
        }
    }

    /// Handles a join request that this node has received from itself: marks the seed to which it was sent as this
    /// node's own address.
    pub(super) fn note_own_request(&mut self, mut packet: &[u8]) {
        if let Ok(header) = Codec.decode_header(&mut packet)
            && let Some(seed) = self.joining.seeds.get_mut(&header.dst.addr)
        {
            seed.is_this_node = true;
        }
    }

    /// Records why a seed does not reply over UDP.
    pub(super) fn note_diagnosis(
        &mut self,
        now: Instant,
        addr: SocketAddr,
        outcome: Failure,
        version: Option<Release>,
    ) {
        if let Some(seed) = self.joining.seeds.get_mut(&addr) {
            seed.outcome = Some(outcome);
            seed.version = version;
            self.schedule_publish(now);
        }
    }

    /// Replies to a join request, whose sender does not know the id of this node.
    ///
    /// A known member is accepted directly. Any other node is sent the id of this node, with which it can join. If the
    /// request came from an address that its sender does not advertise, a second reply goes to that source and reports
    /// it. The replies are no longer than the request, and the request changes nothing in the member list.
    pub(super) fn handle_join_request(
        &mut self,
        now: Instant,
        from: SocketAddr,
        stamp: &Stamp,
        packet: &[u8],
    ) -> Result<(), Dropped> {
        let header = read_header(stamp, &mut &packet[..])?;
        if header.message != foca::Message::Announce {
            return Err(Dropped::Misaddressed);
        }

        if self.must_choose_first(now, stamp.addr) {
            return Ok(());
        }
        if self.is_isolated(now, ISOLATED_AFTER_ON_REQUEST) {
            self.rejoin(now);
        }

        let is_known = self.foca.iter_membership_state().any(|member| *member.id() == header.src);
        if is_known && header.dst.addr == self.foca.identity().addr {
            return self.accept_announcement(header);
        }

        let from = plain(from);
        if !is_hidden(stamp.addr, from) {
            self.send_at(stamp.addr, stamp.node, Message::JoinReply);
        }
        if from != stamp.addr && can_be_node(from) {
            self.send_at(from, stamp.node, Message::ObservedAddress(from));
        }
        Ok(())
    }

    /// Returns whether a join request was sent recently.
    pub(super) fn expects_join_reply(&self, now: Instant) -> bool {
        self.joining.last_request.is_some_and(|last_request| now - last_request < JOIN_REPLY_TIMEOUT)
    }

    /// Records which member has replied to a join request from the address `from`.
    pub(super) fn note_seed_reply(&mut self, from: SocketAddr, stamp: &Stamp) {
        let from = plain(from);
        if self.joining.reply_sources.len() < REPLY_SOURCES_MAX || self.joining.reply_sources.contains_key(&from) {
            self.joining.reply_sources.insert(from, stamp.addr);
        }

        if let Some(seed) = self.joining.seeds.get_mut(&from) {
            seed.member = Some(stamp.node);
        }
    }

    /// Returns whether every seed has replied to the last join attempt. Returns `false` if no seed is known: the
    /// requests then went to remembered members, and more of them may still reply.
    pub(super) fn have_all_seeds_replied(&self) -> bool {
        !self.joining.seeds.is_empty() && self.joining.seeds.values().all(|seed| seed.member.is_some())
    }

    /// Notifies the node `src` if the member list has it under a newer epoch (the timestamp in a gossip identity) than
    /// it now uses. This happens when `src` has restarted with its clock set back. Members ignore its older epoch, and
    /// each renewal of its identity adds only 1 ms, so without the notice it could not join until its clock has caught
    /// up.
    pub(super) fn report_newer_epoch(&mut self, src: &Identity) {
        use foca::Identity as _;

        if let Some(listed) = self.listed_identity(src.member_key())
            && listed != src
            && listed.win_addr_conflict(src)
            && self.has(Extension::NewerEpochNotice)
        {
            let epoch = listed.epoch;
            self.send(src.addr, src.node, Message::NewerEpoch(epoch));
        }
    }

    /// Returns whether the member list of foca (the gossip library) has another process under the address or credential
    /// of `src`, and that process is down or expelled from the cluster. An example is a stopped clone of the machine of
    /// `src`.
    ///
    /// In that case `src` must be told the listed process's epoch (the timestamp in a gossip identity) without waiting
    /// for a join request from it. That request would never come: foca makes `src` renew its identity after each packet
    /// with an older epoch, and each renewal postpones the request.
    pub(super) fn is_other_run_gone(&self, src: &Identity) -> bool {
        let listed = self.foca.iter_membership_state().find(|member| member.id().member_key() == src.member_key());
        let Some(other_run) = listed.filter(|member| member.id().node != src.node) else { return false };

        other_run.state() == foca::State::Down
            || self.peers.get(&other_run.id().node).is_some_and(|peer| peer.trust.is_expelled)
    }

    /// Handles a member's report that it knows this node under a newer `epoch` (the timestamp in a gossip identity).
    /// Switches to an even newer one, so that this node is no longer ignored, and announces it to that member.
    pub(super) fn handle_newer_epoch(&mut self, now: Instant, stamp: &Stamp, epoch: u64) {
        let last = *self.foca.identity();
        if (last.epoch..EPOCH_MAX).contains(&epoch) {
            self.change_identity(now, Identity { epoch: epoch + 1, ..last });
            self.count_renewal(now);
            self.announce(Identity::new(stamp.addr, 0, stamp.node));
        }
    }

    /// Takes this node's place in the member lists back from the new process of a failed upgrade. That process has a newer
    /// epoch, so the members would otherwise ignore this one until they have declared the node down.
    pub(super) fn resume(&mut self, now: Instant) {
        let last = *self.foca.identity();
        let epoch = self.clocks.unix_ms(now).max(last.epoch.saturating_add(1));
        self.change_identity(now, Identity { epoch, ..last });
    }

    /// Counts a renewal of this node's gossip identity. After [`CONTESTED_RENEWALS`] in a row, warns that another node
    /// seems to use the same address.
    pub(super) fn count_renewal(&mut self, now: Instant) {
        let joining = &mut self.joining;
        let is_consecutive = now - joining.last_renewal < RENEWAL_GAP_MAX;
        joining.renewals = if is_consecutive { joining.renewals.saturating_add(1) } else { 1 };
        joining.last_renewal = now;

        if joining.renewals >= CONTESTED_RENEWALS {
            self.effects.push_back(Effect::AddressConflict(self.foca.identity().addr));
        }
    }

    /// Switches to another identity, and joins the cluster again under it.
    pub(super) fn change_identity(&mut self, now: Instant, next: Identity) {
        self.settings.identity = next;
        // Ignore the result: foca fails only if the identity is unchanged, and all callers change it.
        let _ = self.foca.change_identity(next, &mut self.runtime);

        self.begin_joining(now);
        self.schedule_publish(now);
    }

    /// Returns whether this node seems cut off from the cluster: too few other members have sent it a message within
    /// the period `after`.
    pub(super) fn is_isolated(&self, now: Instant, after: Duration) -> bool {
        let needed = self.foca.num_members().min(HEARD_MEMBERS_MIN);
        if needed < 2 || !self.has(Extension::Rejoin) || now - self.joining.joined_at < after {
            return false;
        }

        let nodes = self.foca.iter_members().map(|member| member.id().node);
        let last_heard = nodes.filter_map(|node| self.peers.get(&node)?.last_heard);
        let heard_count = last_heard.filter(|heard| now - *heard < after).take(needed).count();
        heard_count < needed
    }

    /// Records whether this backend has lost contact with all its balancers, so that it can look for new ones. A
    /// balancer counts as lost once it is silent and suspected of being down: if several die at once, the backend may
    /// hear too few members to ever mark them as down. Runs with each probe, because foca (the gossip library) does not
    /// report suspicions.
    pub(super) fn check_balancers(&mut self, now: Instant) {
        let misses_all = self.settings.role == Role::Backend && self.are_all_balancers_missing(now);
        if self.joining.misses_balancers != misses_all {
            self.joining.misses_balancers = misses_all;
            self.schedule_publish(now);
        }
    }

    /// Returns whether the cluster has balancers, and all of them are suspected of being down and have sent this node
    /// nothing for `BALANCER_SILENCE`.
    fn are_all_balancers_missing(&self, now: Instant) -> bool {
        let mut has_balancer = false;
        for member in self.foca.iter_members() {
            let Some(peer) = self.peers.get(&member.id().node).filter(|peer| peer.is_balancer()) else { continue };
            let is_silent = peer.last_heard.is_none_or(|heard| now - heard >= BALANCER_SILENCE);
            if !is_silent || member.state() != foca::State::Suspect {
                return false;
            }
            has_balancer = true;
        }
        has_balancer
    }

    /// Forgets foca's member list, but not what the nodes have published about themselves, and joins again as a
    /// newcomer. If this node marked the other members as down instead, each of them would have to change its identity
    /// as soon as it hears this node again.
    pub(super) fn rejoin(&mut self, now: Instant) {
        let next = foca::Identity::renew(self.foca.identity()).unwrap_or_else(|| *self.foca.identity());
        self.settings.identity = next;

        let config = foca_config(|extension| self.has(extension));
        self.foca = Foca::new(next, config, StdRng::from_rng(&mut self.rng), Codec);
        self.timers.cancel(|timer| matches!(timer, Timer::Foca(_)));
        self.suspicions.clear();

        for seed in self.joining.seeds.values_mut() {
            seed.since = now;
        }
        self.begin_joining(now);
        self.schedule_publish(now);
    }

    /// Builds the report on this node's membership: whether it is alone, its problems, and the balancers' feedback
    /// about its applications.
    pub(crate) fn join_report(&self) -> JoinReport {
        let alone = self.is_alone();
        JoinReport {
            alone,
            misses_balancers: self.joining.misses_balancers,
            contacts: if alone { self.seed_reports() } else { Vec::new() },
            reply_sources: self.joining.reply_sources.clone(),
            problems: self.problems(),
            feedback: self.feedback(),
            traffic: self.traffic(),
            query: self.query_number(),
            warnings: self.warnings(),
            has_offer: self.balancers_with_offer(),
        }
    }

    /// Explains for each seed why this node has not joined through it, in the order of their addresses.
    fn seed_reports(&self) -> Vec<ContactReport> {
        let report = |(addr, seed): (&SocketAddr, &Seed)| {
            let outcome = seed.outcome.clone().unwrap_or_else(|| "no reply yet".into());
            ContactReport { address: *addr, outcome: self.explain_seed(*addr, outcome) }
        };
        self.joining.seeds.iter().filter(|(_, seed)| !seed.is_this_node).map(report).collect()
    }

    /// Collects the problems that the submodules have found, sorted by their message.
    fn problems(&self) -> Vec<Problem> {
        let mut problems: Vec<Problem> = self.address_problem().into_iter().chain(self.clock_problem()).collect();
        problems.extend(self.peers.values().filter_map(Peer::fetch_problem));
        problems.extend(self.firewall_problems());
        problems.extend(self.key_problems());
        problems.extend(self.peers.values().filter_map(Peer::version_problem));
        problems.extend(self.old_balancer_problems());

        problems.sort_by_cached_key(ToString::to_string);
        problems
    }
}
