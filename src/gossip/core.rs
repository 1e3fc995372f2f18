//! Cluster membership as a state machine without sockets, clocks or threads. The caller passes each event to
//! [`Core::handle`] together with the time, carries out the effects from [`Core::next_effect`], and wakes the core at
//! [`Core::next_deadline`].
//!
//! The crate foca keeps the list of members (SWIM with suspicion: Das, Gupta and Motivala, 2002). `swim` connects
//! it. The other submodules do what foca leaves to its user:
//!
//! - `join`: sends join requests to the seeds with backoff, because foca does nothing without members. An isolated node
//!   rejoins as a newcomer. A node whose clock went back learns the epoch to exceed.
//! - `records`: each node sends its record (name, role, applications) directly to all members, which acknowledge it.
//!   Every message names the record version of its sender, so a member that missed a change requests the record.
//! - `large_offer`: a balancer asks for applications that do not fit into a record, and their node sends them over TCP.
//! - `address`: the advertised address changes only after another member has confirmed the new one.
//! - `route`: answers a node behind NAT at the source of its datagrams, and keeps that route open.
//! - `forward`: balancers forward the gossip between backends that cannot reach each other.
//! - `trust`: what the key of a message proves, which key a message gets, and the passes of invited backends.
//! - `mesh`: balancers hand out the key with which backends talk to each other.
//! - `updates`: filters what one member says about another, which is unverified.
//! - `hints`: limits how many unverified members a backend can add.
//! - `keys`: key rotation and removals. A node without an accepted key leaves the roster at once.
//! - `echo`: fast failure detection: balancers ping the backends and each other twice a second.
//! - `clock`: detects clock skew between this machine and other members.
//! - `firewall`: reports firewalls that block UDP between this node and another.
//! - `versions`: names the members whose messages this version cannot read.
//! - `feedback`: balancers tell a backend which problems they have with its applications.
//! - `spares`: balancers ask a backend for more tunnel connections.
//! - `index`: balancers tell each other which documents they have.
//! - `guard`: a node that was paused, short of CPU time or unable to receive does not mark others as down. The number
//!   of members that one node can introduce is limited.
//! - `leave`: graceful shutdown. After its leave message the node ignores all messages, because one of them could make
//!   it join again.
//! - `publish`: builds the roster for the rest of the program.
//! - `extension`: names these extensions of foca's protocol, so that a simulation can disable one.
//!
//! This module does no I/O.

mod address;
mod clock;
mod echo;
mod extension;
mod feedback;
mod firewall;
mod forward;
mod guard;
mod hints;
mod index;
mod join;
mod keys;
mod large_offer;
mod leave;
mod mesh;
mod publish;
mod records;
mod route;
mod spares;
mod swim;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod thief_tests;
mod trust;
mod updates;
mod versions;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use foca::{AccumulatingRuntime, Foca, NoCustomBroadcast};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use scrimp_model::Failure;
use scrimp_model::app::{App, Offer};
use scrimp_model::deploy::Deploys;
use scrimp_model::document::{DocumentDigest, Indexes, Topic};
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::{ClusterName, NodeName, Release};
use scrimp_model::network::plain;
use scrimp_model::pass::{Credentials, Removals};
use scrimp_report::{JoinReport, KeyReport, OfferFeedback};
use scrimp_tunnel::SpareRequest;

use self::address::ObservedAddresses;
use self::clock::Clocks;
use self::echo::Echo;
pub(crate) use self::extension::Extension;
use self::feedback::PeerFeedback;
use self::guard::Suspicions;
use self::hints::Hints;
#[cfg(test)]
pub(crate) use self::hints::{BACKEND_HINTS_MAX, BALANCER_HINTS_MAX};
use self::index::Index;
use self::join::Joining;
use self::keys::KeyProblems;
use self::mesh::Mesh;
use self::route::{Arrival, Path, Route};
use self::swim::{foca_config, read_header};
use self::trust::PeerTrust;
use super::codec::Codec;
use super::identity::{Identity, RunSecret};
use super::keyring::{Keyring, Seal, Sender};
use super::message::{self, Hop, Message, Stamp, Tag};
use super::record::{Apps, AppsDigest, Holder, Presence, Record};

/// The longest UDP payload that is sent: IPv6's minimum MTU of 1,280 bytes, minus 48 bytes of headers, minus a margin
/// for tunnels. QUIC uses the same number (RFC 9000, 14).
pub(crate) const DATAGRAM_BYTES_MAX: usize = 1200;

/// The core accepts no more members than this. Clusters are much smaller; the limit protects the memory of all nodes
/// from a faulty member that has the cluster key.
pub(crate) const MEMBERS_MAX: usize = 4096;

/// Interval of [`Timer::Upkeep`].
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Settings of this node.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) cluster: ClusterName,
    pub(crate) identity: Identity,
    /// Whether the node determines its own address (`node.advertise = "auto"`).
    pub(crate) is_auto: bool,
    /// The secret from which the node id in `identity` is derived.
    pub(crate) secret: RunSecret,
    pub(crate) role: Role,
}

/// An event for the core.
#[derive(Debug)]
pub(crate) enum Input<'a> {
    /// A datagram under a cluster key arrived from this address. This node, an invited backend, cannot open it.
    Undecryptable(SocketAddr),
    /// An authentic message arrived from this address.
    Message { from: SocketAddr, sender: Sender, bytes: &'a [u8] },
    /// The seed store named these addresses.
    Seeds(Vec<SocketAddr>),
    /// Members have had these addresses, and may be back.
    RequestJoin(Vec<SocketAddr>),
    /// An earlier process of this node has seen these members going down.
    Remember(Vec<Member>),
    /// The applications of this node, or their states, changed.
    Offer(Offer),
    /// This balancer is about to stop, or no longer.
    Stopping(bool),
    /// A deploy of this backend began to be watched, or has ended.
    Deploys(Deploys),
    /// This balancer has computed its pools from this roster, and has this feedback for each backend.
    OfferFeedback { roster: Arc<Roster>, feedback: HashMap<NodeId, OfferFeedback> },
    /// This balancer has no spare tunnel connection of these nodes.
    RequestSpares(Vec<SpareRequest>),
    /// The index of this balancer's documents about a topic changed to this digest.
    Index(Topic, DocumentDigest),
    /// This machine has these addresses that others may reach, the preferred one first.
    LocalAddresses(Vec<IpAddr>),
    /// The interface whose address this node advertises has this address now.
    Advertise(SocketAddr),
    /// A member has sent encoded applications over TCP.
    Apps(&'a [u8]),
    /// An [`Effect::DiagnoseSeed`] ended.
    SeedDiagnosed { addr: SocketAddr, outcome: Failure, version: Option<Release> },
    /// A node with the cluster key probed this node over TCP from this address, because it gets no answer over UDP.
    ProbedOverTcp(IpAddr, NodeName, Option<Release>),
    /// A datagram with an unknown first byte arrived from this address.
    NewerEnvelope(SocketAddr),
    /// The pass or the keys of this node changed.
    Credentials(Arc<Credentials>),
    /// This balancer knows these removals now.
    Removals(Arc<Removals>),
    /// This node shuts down and should leave the cluster gracefully.
    Leave,
    /// [`Core::next_deadline`] has passed.
    Wake,
}

/// An action that the caller has to carry out.
#[derive(Debug, PartialEq)]
pub(crate) enum Effect {
    /// Seal the message and send it.
    Send { to: SocketAddr, seal: Seal, message: Vec<u8> },
    /// Seal and open with these keys from now on.
    Keys(Arc<Keyring>),
    /// Publish the changed report on the cluster keys of all members.
    KeyReport(Arc<KeyReport>),
    /// Send these encoded applications over TCP to a balancer, unless that is in progress.
    SendApps { to: SocketAddr, apps: Arc<[u8]> },
    /// Find out over TCP why a seed does not answer.
    DiagnoseSeed(SocketAddr),
    /// Publish the changed roster.
    Roster(Arc<Roster>),
    /// Publish the changed report on joining: whether this node is alone, and why.
    Join(Arc<JoinReport>),
    /// Publish the changed indexes of the other balancers.
    Indexes(Arc<BTreeMap<Topic, Indexes>>),
    /// Dial more tunnel connections to a balancer.
    DialSpares(SpareRequest),
    /// All members have acknowledged the newest record of this node, or did not answer several attempts.
    RecordDelivered,
    /// Count that this node took a newer epoch at the same address: others had marked it as down, knew another run at
    /// its address, or it was isolated and joined again.
    Renewed,
    /// Seal under a new session, because other nodes may drop messages of the current one as replays.
    NewSession,
    /// Warn that another node seems to use this node's address: the two keep replacing each other in the member list.
    AddressConflict(SocketAddr),
    /// The leave messages are sent; the program may exit.
    Left,
}

/// Why the core dropped a message. The caller counts these.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dropped {
    /// The message is malformed or claims a false sender.
    Invalid,
    /// The message is for another run, most likely for this node before its restart.
    Misaddressed,
    /// The message introduces more members than allowed, or exceeds its sender's share of forwarded messages.
    Excess,
}

/// Timers of the core; those of foca are wrapped.
#[derive(Debug, PartialEq, Eq)]
enum Timer {
    Foca(foca::Timer<Identity>),
    Publish,
    JoinAttempt,
    ChooseAddress,
    PushRecord(NodeId),
    RequestRecord(NodeId),
    RequestApps(NodeId),
    Echo(NodeId),
    RepeatIndex,
    /// Sends the mesh key to a backend, after this many attempts.
    SendMesh(NodeId, u32),
    /// Shows the pass to unknown balancers, after this many attempts.
    GreetBalancers(u32),
    ExpireMeshKeys,
    CheckKeys,
    /// Periodic work: resends messages, compares clocks, and expires old reports.
    Upkeep,
    /// The next step of leaving, by its number.
    Leave(u8),
}

/// Everything known about another node. It may be a member, a former member or not yet a member.
#[derive(Debug)]
struct Peer {
    addr: SocketAddr,
    record: Option<Record>,
    /// The newest complete list of its applications, with its digest. The digest is zero if the record contained them.
    apps: Option<(AppsDigest, crate::record::Catalog)>,
    offer: Option<Arc<Offer>>,
    /// Its state, and since when.
    state: (MemberState, SystemTime),
    /// Whether the published roster has ever contained it.
    was_in_roster: bool,
    /// When its last message arrived.
    last_heard: Option<Instant>,
    /// When its last reply to an echo request arrived.
    last_reply: Option<Instant>,
    route: Route,
    trust: PeerTrust,
    /// The version of this balancer's announcement of the mesh that it has acknowledged.
    mesh_version: u32,
    /// The member that named it first, until a message arrives from the node itself.
    introducer: Option<NodeId>,
    /// The highest record version that its messages have named.
    announced_version: u32,
    /// How often this node's record was sent to it without an acknowledgement. `None`: nothing to send.
    push_attempts: Option<u32>,
    /// Whether it has acknowledged none of several copies of this node's record.
    ignores_record: bool,
    /// The backoff before its record is requested again. `None`: no request is scheduled.
    request_delay: Option<Duration>,
    /// The backoff before its applications are requested again. `None`: no request is scheduled.
    apps_delay: Option<Duration>,
    /// Why its applications are still missing.
    apps_error: Option<Failure>,
    unreadable: versions::Unreadable,
    echo: Option<Echo>,
    feedback: PeerFeedback,
    /// The newest index of documents that it has named for each topic.
    indexes: BTreeMap<Topic, DocumentDigest>,
}

/// The membership state machine of one node.
pub(crate) struct Core {
    settings: Settings,
    foca: Foca<Identity, Codec, StdRng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Identity>,
    rng: StdRng,
    /// By deadline, then in the order in which they were scheduled.
    timers: BTreeMap<(Instant, u64), Timer>,
    timer_count: u64,
    effects: VecDeque<Effect>,
    record: Record,
    /// `record`, encoded.
    record_bytes: Vec<u8>,
    /// `record`, encoded for backends.
    outline_bytes: Vec<u8>,
    keyring: Arc<Keyring>,
    removals: Arc<Removals>,
    mesh: Mesh,
    key_problems: KeyProblems,
    published_keys: Arc<KeyReport>,
    /// The sender of the message that is being handled, and what its key proves. `None` for a forwarded message.
    present: Option<(NodeId, Sender)>,
    /// When this node last answered an [`Input::Undecryptable`].
    last_undecryptable: Option<Instant>,
    /// The address and the id of the balancer that has last asked for this node's pass.
    pass_asker: Option<(SocketAddr, NodeId)>,
    /// All other nodes that this node knows.
    peers: HashMap<NodeId, Peer>,
    joining: Joining,
    observed: ObservedAddresses,
    /// The route of the message that is being handled.
    arrival: Option<Arrival>,
    /// The balancer that this node has heard last.
    forwarder: Option<NodeId>,
    /// The number of the last of foca's probes that this node has repeated.
    repeated_probe: Option<u8>,
    /// Counts the calls of [`Core::tend_routes`].
    route_rounds: u32,
    suspicions: Suspicions,
    hints: Hints,
    clocks: Clocks,
    index: Index,
    /// The nodes that probed this node over TCP because UDP got no answer, and when they last did.
    askers: BTreeMap<IpAddr, (Instant, NodeName, Option<Release>)>,
    newer_envelopes: versions::NewerEnvelopes,
    /// The start of this core, by the monotonic clock and by the wall clock.
    started: (Instant, SystemTime),
    /// The time of the last call of [`Core::handle`].
    last_turn: Instant,
    publish_due: bool,
    published: (Option<Arc<Roster>>, Option<Arc<JoinReport>>),
    /// `None` until the node leaves, `Some(false)` while members acknowledge its last record, `Some(true)` after that.
    leaving: Option<bool>,
    /// The record version that all members have acknowledged. Members that did not answer are ignored.
    delivered_version: u32,
    /// The extension that a simulation has disabled.
    #[cfg(any(test, feature = "testing"))]
    without: Option<Extension>,
}

impl Core {
    /// Creates the core of a node that knows no other nodes. `wall` is the time of the wall clock at `now`; only dates
    /// shown to users depend on it.
    pub(crate) fn new(
        settings: Settings,
        keyring: Arc<Keyring>,
        now: Instant,
        wall: SystemTime,
        random_seed: u64,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(random_seed);
        let (node, name) = (settings.identity.node, keyring.credentials.pass.node.name.clone());
        let record = Record { version: 1, holder: Holder::of(&keyring), ..Record::new(node, name, settings.role) };
        let mut core = Self {
            foca: Foca::new(settings.identity, foca_config(|_| true), StdRng::from_rng(&mut rng), Codec),
            runtime: AccumulatingRuntime::new(),
            rng,
            timers: BTreeMap::new(),
            timer_count: 0,
            effects: VecDeque::new(),
            record_bytes: record.encode(),
            outline_bytes: record.encode_outline(),
            keyring,
            removals: Arc::default(),
            mesh: Mesh::default(),
            key_problems: KeyProblems::default(),
            published_keys: Arc::default(),
            present: None,
            last_undecryptable: None,
            pass_asker: None,
            record,
            peers: HashMap::new(),
            joining: Joining::new(now),
            observed: ObservedAddresses::default(),
            arrival: None,
            forwarder: None,
            repeated_probe: None,
            route_rounds: 0,
            suspicions: Suspicions::default(),
            hints: Hints::default(),
            clocks: Clocks::new(now, wall),
            index: Index::default(),
            askers: BTreeMap::new(),
            newer_envelopes: versions::NewerEnvelopes::default(),
            started: (now, wall),
            last_turn: now,
            publish_due: false,
            published: (None, None),
            leaving: None,
            delivered_version: 1,
            #[cfg(any(test, feature = "testing"))]
            without: None,
            settings,
        };
        core.begin_joining(now);
        core.schedule(now, UPKEEP_INTERVAL, Timer::Upkeep);
        core.publish(now);
        core
    }

    /// Handles an event that happened at `now`.
    ///
    /// # Errors
    /// When a message was dropped. Only valid parts of it may have changed the state.
    pub(crate) fn handle(&mut self, now: Instant, input: Input<'_>) -> Result<(), Dropped> {
        let identity_before = *self.foca.identity();
        self.correct_for_stall(now);
        let outcome = self.decide(now, input);
        self.drain_foca(now);
        (self.arrival, self.present) = (None, None);
        let identity = *self.foca.identity();
        // A changed address does not count as a renewal, because the node chose it itself.
        if identity != identity_before && identity.addr == identity_before.addr {
            self.effects.push_back(Effect::Renewed);
        }
        self.report_delivery();
        outcome
    }

    /// Returns whether all members have acknowledged the newest record of this node or did not answer.
    pub(crate) fn is_record_delivered(&self) -> bool {
        self.delivered_version == self.record.version
    }

    /// Returns the next action for the caller, `None` when there is nothing left to do.
    pub(crate) fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns when [`Input::Wake`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.timers.keys().next().map(|(deadline, _)| *deadline)
    }

    /// Returns the identity under which other nodes know this one now.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn identity(&self) -> Identity {
        *self.foca.identity()
    }

    fn decide(&mut self, now: Instant, input: Input<'_>) -> Result<(), Dropped> {
        match input {
            // After the leave message, any received message could make this node join again.
            Input::Message { .. } if self.leaving == Some(true) => {}
            Input::Message { from, sender, bytes } => return self.receive(now, from, sender, bytes),
            Input::Undecryptable(from) => self.answer_undecryptable(now, from),
            Input::Seeds(found) => self.set_seeds(now, &found),
            Input::RequestJoin(addresses) => self.request_join(&addresses),
            Input::Remember(vanished) => self.remember(now, vanished),
            Input::Stopping(is_stopping) => self.set_stopping(now, is_stopping),
            Input::Deploys(deploys) => self.set_deploys(now, deploys),
            Input::Offer(offer) => self.set_offer(now, offer),
            Input::OfferFeedback { roster, feedback } => self.set_offer_feedback(&roster, feedback),
            Input::RequestSpares(requests) => self.request_spares(requests),
            Input::Index(topic, digest) => self.set_index(now, topic, digest),
            Input::LocalAddresses(addresses) => self.set_local_addresses(now, addresses),
            Input::Advertise(addr) => self.change_address(now, addr),
            Input::Apps(bytes) => self.handle_apps(now, bytes),
            Input::SeedDiagnosed { addr, outcome, version } => self.note_contact(now, addr, outcome, version),
            Input::ProbedOverTcp(ip, name, version) => self.note_asker(now, ip, name, version),
            Input::NewerEnvelope(from) => self.note_newer_envelope(now, from),
            Input::Credentials(credentials) => self.set_credentials(now, credentials),
            Input::Removals(removals) => self.set_removals(now, &removals),
            Input::Leave => self.start_leaving(now),
            Input::Wake => self.fire_due(now),
        }
        Ok(())
    }

    fn schedule(&mut self, now: Instant, after: Duration, timer: Timer) {
        self.timer_count += 1;
        self.timers.insert((now + after, self.timer_count), timer);
    }

    fn fire_due(&mut self, now: Instant) {
        while let Some(due) = self.timers.first_entry().filter(|first| first.key().0 <= now) {
            let timer = due.remove();
            self.fire(now, timer);
            self.drain_foca(now);
        }
    }

    fn fire(&mut self, now: Instant, timer: Timer) {
        match timer {
            Timer::Foca(timer) => self.fire_foca(now, timer),
            Timer::Publish => self.publish(now),
            Timer::JoinAttempt => self.attempt_join(now),
            Timer::ChooseAddress => self.choose_address(now),
            Timer::PushRecord(node) => self.push_record(now, node),
            Timer::RequestRecord(node) => self.request_record(now, node),
            Timer::RequestApps(node) => self.request_apps(now, node),
            Timer::Echo(node) => self.send_echo_request(now, node),
            Timer::RepeatIndex => self.repeat_index(),
            Timer::SendMesh(node, attempts) => self.send_mesh(now, node, attempts),
            Timer::GreetBalancers(attempts) => self.greet_balancers(now, attempts),
            Timer::ExpireMeshKeys => self.choose_mesh_keys(now),
            Timer::CheckKeys => self.check_keys(now),
            Timer::Upkeep => {
                self.schedule(now, UPKEEP_INTERVAL, Timer::Upkeep);
                self.repeat_ignored_record();
                self.repeat_feedback(now);
                self.repeat_index();
                self.forget_askers(now);
                self.forget_newer_envelopes(now);
                self.forget_hints();
                self.review_key_problems(now);
                self.ask_time();
            }
            Timer::Leave(round) => self.continue_leaving(now, round),
        }
    }

    // === messages ===

    fn receive(&mut self, now: Instant, from: SocketAddr, sender: Sender, bytes: &[u8]) -> Result<(), Dropped> {
        match message::split_hop(bytes) {
            Some((Hop::To(node), bytes)) => return self.forward(now, sender, node, bytes),
            Some((Hop::Through(_), _)) if !sender.is_trusted() => return Err(Dropped::Invalid),
            Some((Hop::Through(balancer), bytes)) => return self.receive_forwarded(now, from, balancer, bytes),
            None => {}
        }
        let (stamp, message) = message::decode(bytes).ok_or(Dropped::Invalid)?;
        self.arrival = Some(Arrival { node: stamp.node, path: Path::Direct(plain(from)) });
        if stamp.node == self.settings.identity.node {
            if let Message::Swim(packet) = message {
                self.note_own_request(packet);
            }
            return Err(Dropped::Invalid);
        }
        if let Message::Pass(bytes) = message {
            return self.handle_pass(now, from, sender, &stamp, bytes);
        }
        self.authorize(now, from, sender, &stamp, message)?;
        self.present = Some((stamp.node, sender));
        match message {
            _ if stamp.to == Tag::of(self.settings.identity.node) => {
                self.note_key(now, stamp.node, sender);
                self.handle_message(now, from, stamp, message)
            }
            Message::Swim(packet) if stamp.to == Tag::ANY => self.answer_join_request(now, from, &stamp, packet),
            _ => Err(Dropped::Misaddressed),
        }
    }

    fn handle_message(
        &mut self,
        now: Instant,
        from: SocketAddr,
        stamp: Stamp,
        message: Message<'_>,
    ) -> Result<(), Dropped> {
        match message {
            Message::Swim(packet) => self.handle_packet(now, &stamp, packet)?,
            Message::ShortSwim(short) => {
                let packet = crate::codec::expand(short, (stamp.addr, stamp.node), *self.foca.identity());
                self.handle_packet(now, &stamp, &packet.map_err(|_| Dropped::Invalid)?)?;
            }
            Message::RecordRequest => self.send_record(stamp.addr, stamp.node),
            Message::Record(bytes) => self.handle_record(now, stamp, bytes)?,
            Message::RecordAck(version) => self.handle_record_ack(now, stamp.node, version),
            Message::EchoRequest(number) => self.send(stamp.addr, stamp.node, Message::EchoReply(number)),
            Message::EchoReply(number) => self.handle_echo_reply(now, stamp.node, number),
            Message::JoinReply => self.handle_join_reply(now, from, &stamp),
            Message::ObservedAddress(addr) => self.handle_observed_address(now, from, &stamp, addr),
            Message::AddressRequest(about) => self.answer_address_request(&stamp, about),
            Message::OtherAddress(about, addr) => self.handle_other_address(stamp.node, about, addr),
            Message::NewerEpoch(epoch) => self.handle_newer_epoch(now, &stamp, epoch),
            Message::AppsRequest => self.send_apps(stamp.node),
            Message::SpareRequest(waiting) => self.handle_spare_request(stamp.node, waiting),
            Message::TimeRequest => self.answer_time_request(now, &stamp),
            Message::Time(seconds) => self.handle_time(now, stamp.node, seconds),
            Message::Feedback(bytes) => self.handle_feedback(now, stamp.node, bytes)?,
            Message::Index(topic, digest) => self.handle_index(now, stamp.node, topic, digest),
            Message::Pass(_) => return Err(Dropped::Invalid),
            Message::PassRequest => self.answer_pass_request(plain(from), stamp.node),
            Message::Refused(refusal) => self.handle_refusal(now, &stamp, refusal),
            Message::Mesh(bytes) => self.handle_mesh(now, from, &stamp, bytes)?,
            Message::MeshAck(version) => self.handle_mesh_ack(stamp.node, version),
        }
        self.note_sender(now, &stamp);
        self.note_address(now, &stamp);
        self.note_arrival(now);
        Ok(())
    }

    /// Updates the entry of a message's sender. Requests its record if the message names a newer version.
    fn note_sender(&mut self, now: Instant, stamp: &Stamp) {
        let Some(peer) = self.peers.get_mut(&stamp.node) else {
            return;
        };
        peer.last_heard = Some(now);
        peer.introducer = None;
        peer.announced_version = peer.announced_version.max(stamp.version);
        if peer.is_record_outdated() && peer.request_delay.is_none() {
            peer.request_delay = Some(records::REQUEST_BACKOFF.initial);
            self.schedule(now, records::REQUEST_BACKOFF.initial, Timer::RequestRecord(stamp.node));
        }
    }

    /// Returns the entry of a node, and creates it if the node is unknown.
    fn peer_entry(&mut self, now: Instant, node: NodeId, addr: SocketAddr) -> &mut Peer {
        let (wall, sender) = (self.wall_time(now), self.present_sender(node));
        self.peers.entry(node).or_insert_with(|| Peer {
            addr,
            record: None,
            apps: None,
            offer: None,
            state: (MemberState::Alive, wall),
            was_in_roster: false,
            last_heard: None,
            last_reply: None,
            route: Route::default(),
            trust: PeerTrust { sender, ..PeerTrust::default() },
            mesh_version: 0,
            introducer: None,
            announced_version: 0,
            push_attempts: None,
            ignores_record: false,
            request_delay: None,
            apps_delay: None,
            apps_error: None,
            unreadable: versions::Unreadable::default(),
            echo: None,
            feedback: PeerFeedback::default(),
            indexes: BTreeMap::new(),
        })
    }

    fn wall_time(&self, now: Instant) -> SystemTime {
        self.started.1 + (now - self.started.0)
    }
}
