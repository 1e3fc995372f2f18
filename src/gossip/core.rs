//! Cluster membership as a state machine without sockets, clocks or threads. The caller passes each event to
//! [`Core::handle`] together with the time, carries out the effects from [`Core::next_effect`], and wakes the core at
//! [`Core::next_deadline`].
//!
//! # How an offer reaches the balancers
//!
//! 1. A backend's core gets its offer as [`Input::Offer`], and stores it in the node's record under a new version.
//! 2. It sends the record to every member, balancers first, and retries until each one acknowledges it (`records`).
//! 3. A balancer's core gets the record as [`Input::Message`]. It checks the sender's key (`trust`), and stores the
//!    offer in the backend's [`Peer`]. An offer that does not fit into a datagram follows over TCP (`large_offer`).
//! 4. The balancer pings the backend, and withholds the offer until the backend has replied (`echo`).
//! 5. The balancer builds a new roster with the offer, and emits it as [`Effect::Roster`] (`publish`). The rest of the
//!    program computes the pools from that roster.
//! 6. The balancer reports to the backend which problems it has with the offer (`feedback`).
//!
//! # The other submodules
//!
//! The crate foca keeps the list of members (SWIM with suspicion: Das, Gupta and Motivala, 2002). The submodules add
//! what foca leaves to its user.
//!
//! Membership and failure detection:
//!
//! - `swim`: configures foca, and passes packets and timers to and from it.
//! - `join`: sends join requests to the seeds with backoff, because foca does nothing without members. An isolated node
//!   rejoins as a newcomer. A node whose clock went back learns the epoch to exceed.
//! - `leave`: graceful shutdown. After its leave message the node ignores all messages, because one of them could make
//!   it join again.
//! - `guard`: a node that was paused, short of CPU time or unable to receive does not mark others as down. The number
//!   of members that one node can introduce is limited.
//! - `extension`: lists our extensions of foca's protocol, so that a simulation can disable one.
//!
//! Addresses and routes:
//!
//! - `address`: the advertised address changes only after another member has confirmed the new one.
//! - `route`: replies to a node behind NAT at the source of its datagrams, and keeps that route open.
//! - `forward`: balancers forward the gossip between backends that cannot reach each other.
//!
//! Keys and trust:
//!
//! - `trust`: checks what the key of a message proves, chooses the key for sending, and admits invited backends.
//! - `mesh`: balancers hand out the key with which backends talk to each other.
//! - `updates`: filters what one member says about another, which is unverified.
//! - `hints`: limits how many unverified members a backend can add.
//! - `reusable`: limits how many backends one reusable invitation can add.
//! - `keys`: key rotation and removals. A node without an accepted key leaves the roster at once.
//!
//! Messages on behalf of other crates:
//!
//! - `spares`: balancers request more tunnel connections from a backend.
//! - `index`: balancers announce to each other which documents they have.
//!
//! Diagnostics for the user:
//!
//! - `clock`: detects clock skew between this machine and other members.
//! - `firewall`: reports firewalls that block UDP between this node and another.
//! - `versions`: reports the members whose messages this version cannot read.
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
mod reusable;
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
use self::clock::{ClockReading, Clocks};
use self::echo::Echo;
pub(crate) use self::extension::Extension;
use self::feedback::PeerFeedback;
use self::firewall::TcpProbe;
use self::guard::Suspicions;
use self::hints::Hints;
#[cfg(test)]
pub(crate) use self::hints::{BACKEND_HINTS_MAX, BALANCER_HINTS_MAX};
use self::index::Index;
use self::join::Joining;
use self::keys::KeyProblems;
use self::large_offer::AppsFetch;
use self::leave::Lifecycle;
use self::mesh::Mesh;
use self::publish::Published;
use self::records::{EncodedRecord, RecordExchange};
use self::route::{Arrival, Path, Route, Routing};
use self::swim::{foca_config, read_header};
use self::trust::{Greetings, PeerTrust};
use super::codec::Codec;
use super::identity::{Identity, RunSecret};
use super::keyring::{Keyring, Seal, Sender};
use super::message::{self, Hop, Message, Stamp, Tag};
use super::record::{Apps, AppsDigest, Catalog, Holder, Presence, Record};

/// The longest UDP payload that is sent: IPv6's minimum MTU of 1,280 bytes, minus 48 bytes of headers, minus a margin
/// for tunnels. QUIC uses the same number (RFC 9000, 14).
pub(crate) const DATAGRAM_BYTES_MAX: usize = 1200;

/// Maximum number of members that the core accepts. Real clusters are much smaller. The limit protects the memory of
/// all nodes from a faulty member that has the cluster key.
pub(crate) const MEMBERS_MAX: usize = 4096;

/// Maximum number of nodes that can become a [`Peer`] by sending their member record or their credential. It exceeds
/// [`MEMBERS_MAX`], because peers also include former and future members.
const PEERS_MAX: usize = 2 * MEMBERS_MAX;

/// Interval of [`Timer::Upkeep`].
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Settings of this node.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) cluster: ClusterName,
    pub(crate) identity: Identity,
    /// Whether the node determines its own address (`node.advertise = "auto"`).
    pub(crate) is_auto: bool,
    /// The random secret from which this process's node id is derived. A backend uses it to prove to balancers that the
    /// id is its own.
    pub(crate) secret: RunSecret,
    pub(crate) role: Role,
}

/// An event for the core.
#[derive(Debug)]
pub(crate) enum Input<'a> {
    /// A datagram encrypted with a cluster key arrived from this address. This node cannot decrypt it, because it has
    /// joined by invitation and so has no cluster key.
    Undecryptable(SocketAddr),
    /// An authentic message arrived from this address.
    Message { from: SocketAddr, sender: Sender, bytes: &'a [u8] },
    /// The seed stores list these addresses.
    Seeds(Vec<SocketAddr>),
    /// Send one join request to each of these addresses of former members, which may be back.
    RequestJoin(Vec<SocketAddr>),
    /// These members went down before this node restarted. The roster should still list them as down.
    Remember(Vec<Member>),
    /// The applications of this node, or their states, changed.
    Offer(Offer),
    /// Whether this balancer is about to stop.
    Stopping(bool),
    /// The deploy state of this backend changed: the monitoring period after a deploy, in which it can be rolled back,
    /// has started or finished.
    Deploys(Deploys),
    /// This balancer has computed its pools from `roster`. `feedback` tells each backend which problems the balancer
    /// has found with its offer.
    OfferFeedback { roster: Arc<Roster>, feedback: HashMap<NodeId, OfferFeedback> },
    /// This balancer has run out of idle tunnel connections from these backends, and requests more.
    RequestSpares(Vec<SpareRequest>),
    /// The documents that this balancer shares with other balancers about a topic, such as certificates, have changed.
    /// Holds the digest of their new index.
    Index(Topic, DocumentDigest),
    /// The addresses of this machine that other nodes may reach, the preferred one first.
    LocalAddresses(Vec<IpAddr>),
    /// The network interface whose address this node advertises has changed to this address.
    Advertise(SocketAddr),
    /// A member has sent its encoded list of applications over TCP, because the list does not fit into a datagram.
    Apps(&'a [u8]),
    /// The result of an [`Effect::DiagnoseSeed`]: why the seed does not reply over UDP, and its version of scrimp.
    SeedDiagnosed { addr: SocketAddr, outcome: Failure, version: Option<Release> },
    /// A node with a valid key probed this node over TCP from this address, because it gets no reply over UDP.
    ProbedOverTcp(IpAddr, NodeName, Option<Release>),
    /// A datagram with an unknown first byte arrived from this address. Its sender may run a newer version of scrimp.
    NewerEnvelope(SocketAddr),
    /// The credential or the encryption keys of this node changed.
    Credentials(Arc<Credentials>),
    /// The list of removed backends that this balancer knows has changed.
    Removals(Arc<Removals>),
    /// The new process of an upgrade has used this node's address, and has given up.
    Resumed,
    /// This node shuts down and should leave the cluster gracefully.
    Leave,
    /// [`Core::next_deadline`] has passed.
    Wake,
}

/// An action that the caller has to carry out.
#[derive(Debug, PartialEq)]
pub(crate) enum Effect {
    /// Encrypt the message with the key that `seal` selects, and send it.
    Send { to: SocketAddr, seal: Seal, message: Vec<u8> },
    /// Encrypt and decrypt messages with these keys from now on.
    Keys(Arc<Keyring>),
    /// Publish the changed report on the cluster keys of all members.
    KeyReport(Arc<KeyReport>),
    /// Send these encoded applications over TCP to a balancer, unless a transfer to it is already in progress.
    SendApps { to: SocketAddr, apps: Arc<[u8]> },
    /// Find out over TCP why a seed does not reply over UDP.
    DiagnoseSeed(SocketAddr),
    /// Publish the changed roster.
    Roster(Arc<Roster>),
    /// Publish the changed report on joining the cluster: whether this node has found no other member, and why.
    Join(Arc<JoinReport>),
    /// Publish the changed digests that the other balancers have announced for their shared documents, such as
    /// certificates.
    Indexes(Arc<BTreeMap<Topic, Indexes>>),
    /// Dial more tunnel connections to a balancer.
    DialSpares(SpareRequest),
    /// Every member has acknowledged this node's newest member record (its self-description), or has ignored all
    /// attempts to send it.
    RecordDelivered,
    /// Count in the metrics that this node has taken a new SWIM identity at the same address. That happens if other
    /// members marked it as down or knew another process at its address, or if it was isolated and joined again.
    Renewed,
    /// Start a new encryption session, because other nodes may drop messages of the current one as replays.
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
    /// The message is addressed to another node id, most likely the one that this node had before its restart.
    Misaddressed,
    /// The message exceeds a limit: it mentions too many new members, or its sender has requested forwarding too often.
    Excess,
}

/// A scheduled action of the gossip state machine.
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
    /// Sends a backend the mesh key, with which backends encrypt their messages to each other. The number counts the
    /// earlier attempts.
    SendMesh(NodeId, u32),
    /// Sends this backend's credential to the balancers that have not admitted it yet. The number counts the earlier
    /// attempts.
    GreetBalancers(u32),
    ExpireMeshKeys,
    CheckKeys,
    /// Periodic work: resends messages, compares clocks, and expires old reports.
    Upkeep,
    /// Runs the step with this number of leaving the cluster gracefully. Step 0 sends the leave message, and later
    /// steps gossip it further.
    Leave(u8),
}

/// The scheduled timers of the core.
#[derive(Debug, Default)]
struct Timers {
    /// Keyed by deadline and sequence number, so that timers with equal deadlines fire in the order of their
    /// scheduling.
    queue: BTreeMap<(Instant, u64), Timer>,
    last_sequence: u64,
}

impl Timers {
    fn insert(&mut self, deadline: Instant, timer: Timer) {
        self.last_sequence += 1;
        self.queue.insert((deadline, self.last_sequence), timer);
    }

    /// Removes the timers that match.
    fn cancel(&mut self, matches: impl Fn(&Timer) -> bool) {
        self.queue.retain(|_, timer| !matches(timer));
    }

    /// Adds `delay` to the deadlines of the timers that match.
    fn postpone(&mut self, delay: Duration, matches: impl Fn(&Timer) -> bool) {
        for ((deadline, sequence), timer) in std::mem::take(&mut self.queue) {
            let deadline = if matches(&timer) { deadline + delay } else { deadline };
            self.queue.insert((deadline, sequence), timer);
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.queue.keys().next().map(|(deadline, _)| *deadline)
    }

    /// Removes and returns the earliest timer. Returns `None` if no timer is due at `now`.
    fn pop_due(&mut self, now: Instant) -> Option<Timer> {
        if self.next_deadline()? > now {
            return None;
        }
        self.queue.pop_first().map(|(_, timer)| timer)
    }
}

/// Everything known about another node. It may be a member, a former member or not yet a member.
#[derive(Debug)]
struct Peer {
    /// The address that the peer advertises.
    addr: SocketAddr,
    state: MemberState,
    state_since: SystemTime,
    /// Whether the published roster has ever contained the peer.
    was_in_roster: bool,
    /// The member from which this node learned of the peer. `None` once the peer itself has sent a message.
    introducer: Option<NodeId>,

    /// The newest member record (self-description) that the peer has sent.
    record: Option<Record>,
    /// The newest complete list of the peer's applications, with its digest. The digest is zero if the list was
    /// embedded in the peer's member record, and not transferred separately.
    apps: Option<(AppsDigest, Catalog)>,
    /// The peer's offer for the roster: its applications, each combined with its current state.
    offer: Option<Arc<Offer>>,
    exchange: RecordExchange,
    apps_fetch: AppsFetch,
    feedback: PeerFeedback,
    /// The digest of the newest index of documents that the peer has announced, for each topic.
    indexes: BTreeMap<Topic, DocumentDigest>,

    /// When the peer's last message arrived.
    last_heard: Option<Instant>,
    /// When the peer's last reply to an echo request arrived.
    last_reply: Option<Instant>,
    echo: Option<Echo>,
    route: Route,

    trust: PeerTrust,
    /// The newest version of this balancer's announcement to backends that the peer has acknowledged. It carries the
    /// key for gossip between backends, and the list of balancers.
    mesh_version: u32,
    unreadable: versions::Unreadable,
}

impl Peer {
    /// Creates a peer that counts as alive since the wall-clock time `wall`. `sender` is what the encryption key of the
    /// peer's first message proves about it, or `None` if only another node has mentioned the peer.
    fn new(addr: SocketAddr, wall: SystemTime, sender: Option<Sender>) -> Self {
        Self {
            addr,
            state: MemberState::Alive,
            state_since: wall,
            was_in_roster: false,
            introducer: None,
            record: None,
            apps: None,
            offer: None,
            exchange: RecordExchange::default(),
            apps_fetch: AppsFetch::default(),
            feedback: PeerFeedback::default(),
            indexes: BTreeMap::new(),
            last_heard: None,
            last_reply: None,
            echo: None,
            route: Route::default(),
            trust: PeerTrust { sender, ..PeerTrust::default() },
            mesh_version: 0,
            unreadable: versions::Unreadable::default(),
        }
    }
}

/// The membership state machine of one node.
pub(crate) struct Core {
    settings: Settings,
    lifecycle: Lifecycle,
    /// When this core was created.
    started: ClockReading,
    /// The time of the last call of [`Core::handle`].
    last_event: Instant,
    /// The message that is being handled. `None` for other events.
    arrival: Option<Arrival>,
    rng: StdRng,
    timers: Timers,
    effects: VecDeque<Effect>,
    published: Published,

    /// This node's member record: the description of itself that it sends to the other members.
    record: Record,
    encoded_record: EncodedRecord,
    /// The newest version of this node's member record that every member has acknowledged, except members that ignored
    /// all attempts to send it.
    delivered_version: u32,
    index: Index,

    foca: Foca<Identity, Codec, StdRng, NoCustomBroadcast>,
    /// Collects foca's packets, timers and notifications until [`Core::drain_foca`] processes them.
    runtime: AccumulatingRuntime<Identity>,
    /// All other nodes that this node knows.
    peers: HashMap<NodeId, Peer>,
    joining: Joining,
    suspicions: Suspicions,
    observed: ObservedAddresses,
    routing: Routing,

    keyring: Arc<Keyring>,
    removals: Arc<Removals>,
    mesh: Mesh,
    greetings: Greetings,
    hints: Hints,
    reusable_keys: reusable::ReusableKeys,

    key_problems: KeyProblems,
    clocks: Clocks,
    /// The last TCP probe from each address. A node probes over TCP if it gets no reply over UDP.
    tcp_probes: BTreeMap<IpAddr, TcpProbe>,
    newer_envelopes: versions::NewerEnvelopes,

    /// The extension of the SWIM protocol that is disabled for a simulation, if any.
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
        let foca = Foca::new(settings.identity, foca_config(|_| true), StdRng::from_rng(&mut rng), Codec);
        let started = ClockReading { instant: now, wall };

        let node = settings.identity.node;
        let name = keyring.credentials.pass.node.name.clone();
        let record = Record { version: 1, holder: Holder::of(&keyring), ..Record::new(node, name, settings.role) };
        let encoded_record = EncodedRecord::of(&record);

        let mut core = Self {
            settings,
            lifecycle: Lifecycle::Running,
            started,
            last_event: now,
            arrival: None,
            rng,
            timers: Timers::default(),
            effects: VecDeque::new(),
            published: Published::default(),

            record,
            encoded_record,
            delivered_version: 1,
            index: Index::default(),

            foca,
            runtime: AccumulatingRuntime::new(),
            peers: HashMap::new(),
            joining: Joining::new(now),
            suspicions: Suspicions::default(),
            observed: ObservedAddresses::default(),
            routing: Routing::default(),

            keyring,
            removals: Arc::default(),
            mesh: Mesh::default(),
            greetings: Greetings::default(),
            hints: Hints::default(),
            reusable_keys: reusable::ReusableKeys::default(),

            key_problems: KeyProblems::default(),
            clocks: Clocks::new(started),
            tcp_probes: BTreeMap::new(),
            newer_envelopes: versions::NewerEnvelopes::default(),

            #[cfg(any(test, feature = "testing"))]
            without: None,
        };

        core.begin_joining(now);
        core.schedule(now, UPKEEP_INTERVAL, Timer::Upkeep);
        core.publish(now);
        core
    }

    /// Handles an event that happened at `now`.
    ///
    /// # Errors
    /// If the event is a message that was dropped. Its valid parts may still have changed the state.
    pub(crate) fn handle(&mut self, now: Instant, input: Input<'_>) -> Result<(), Dropped> {
        let identity_before = *self.foca.identity();
        self.correct_for_stall(now);

        let outcome = self.dispatch(now, input);
        self.drain_foca(now);
        self.arrival = None;

        // Report a new SWIM identity only if the address is the same. If the address has changed, the node has chosen
        // the new identity itself.
        let identity = *self.foca.identity();
        if identity != identity_before && identity.addr == identity_before.addr {
            self.effects.push_back(Effect::Renewed);
        }

        self.report_delivery();
        outcome
    }

    /// Returns whether every member has acknowledged this node's newest member record (its self-description), or has
    /// ignored all attempts to send it.
    pub(crate) fn is_record_delivered(&self) -> bool {
        self.delivered_version == self.record.version
    }

    /// Returns the next action for the caller, `None` when there is nothing left to do.
    pub(crate) fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns when [`Input::Wake`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.timers.next_deadline()
    }

    /// Returns the identity under which other nodes know this one now.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn identity(&self) -> Identity {
        *self.foca.identity()
    }

    fn dispatch(&mut self, now: Instant, input: Input<'_>) -> Result<(), Dropped> {
        match input {
            // Ignore incoming messages once this node has announced that it leaves: any of them could make it join
            // again.
            Input::Message { .. } if self.lifecycle == Lifecycle::Left => {}
            Input::Message { from, sender, bytes } => return self.receive(now, from, sender, bytes),
            Input::Undecryptable(from) => self.handle_undecryptable(now, from),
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
            Input::SeedDiagnosed { addr, outcome, version } => self.note_diagnosis(now, addr, outcome, version),
            Input::ProbedOverTcp(ip, name, version) => self.note_tcp_probe(now, ip, name, version),
            Input::NewerEnvelope(from) => self.note_newer_envelope(now, from),
            Input::Credentials(credentials) => self.set_credentials(now, credentials),
            Input::Removals(removals) => self.set_removals(now, &removals),
            Input::Resumed => self.resume(now),
            Input::Leave => self.start_leaving(now),
            Input::Wake => self.fire_due(now),
        }
        Ok(())
    }

    fn schedule(&mut self, now: Instant, after: Duration, timer: Timer) {
        self.timers.insert(now + after, timer);
    }

    fn fire_due(&mut self, now: Instant) {
        while let Some(timer) = self.timers.pop_due(now) {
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
            Timer::Upkeep => self.run_upkeep(now),
            Timer::Leave(round) => self.continue_leaving(now, round),
        }
    }

    /// Does the periodic work, and schedules its next round.
    fn run_upkeep(&mut self, now: Instant) {
        self.schedule(now, UPKEEP_INTERVAL, Timer::Upkeep);

        self.repeat_ignored_record();
        self.repeat_feedback(now);
        self.repeat_index();

        self.forget_tcp_probes(now);
        self.forget_newer_envelopes(now);
        self.forget_hints();

        self.review_key_problems(now);
        self.request_time();
    }

    // === handling of received messages ===

    /// Checks a decrypted message, and handles it if its sender is authorized to send it and it is addressed to this
    /// node's current id.
    fn receive(&mut self, now: Instant, from: SocketAddr, sender: Sender, bytes: &[u8]) -> Result<(), Dropped> {
        match message::split_hop(bytes) {
            Some((Hop::To(node), bytes)) => return self.forward(now, sender, node, bytes),
            Some((Hop::Through(_), _)) if !sender.is_trusted() => return Err(Dropped::Invalid),
            Some((Hop::Through(balancer), bytes)) => return self.receive_forwarded(now, from, balancer, bytes),
            None => {}
        }

        let (stamp, message) = message::decode(bytes).ok_or(Dropped::Invalid)?;
        let arrival = Arrival { node: stamp.node, path: Path::Direct(plain(from)), sender: None };
        self.arrival = Some(arrival);

        // This node receives its own join request if one of its seeds is its own address.
        if stamp.node == self.settings.identity.node {
            if let Message::Swim(packet) = message {
                self.note_own_request(packet);
            }
            return Err(Dropped::Invalid);
        }

        // Handle a credential (pass) before the authorization check, because an invited backend becomes authorized by
        // sending it.
        if let Message::Pass(bytes) = message {
            return self.handle_pass(now, from, sender, &stamp, bytes);
        }
        self.authorize(now, from, sender, &stamp, message)?;
        self.arrival = Some(Arrival { sender: Some(sender), ..arrival });

        match message {
            _ if stamp.to == Tag::of(self.settings.identity.node) => {
                self.note_key(now, stamp.node, sender);
                self.handle_message(now, from, stamp, message)
            }
            Message::Swim(packet) if stamp.to == Tag::ANY => self.handle_join_request(now, from, &stamp, packet),
            _ => Err(Dropped::Misaddressed),
        }
    }

    /// Handles an authorized message that is addressed to this node's current id.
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
            Message::AddressRequest(about) => self.handle_address_request(&stamp, about),
            Message::OtherAddress(about, addr) => self.handle_other_address(stamp.node, about, addr),
            Message::NewerEpoch(epoch) => self.handle_newer_epoch(now, &stamp, epoch),
            Message::AppsRequest => self.send_apps(stamp.node),
            Message::SpareRequest(waiting) => self.handle_spare_request(stamp.node, waiting),
            Message::TimeRequest => self.handle_time_request(now, &stamp),
            Message::Time(seconds) => self.handle_time(now, stamp.node, seconds),
            Message::Feedback(bytes) => self.handle_feedback(now, stamp.node, bytes)?,
            Message::Index(topic, digest) => self.handle_index(now, stamp.node, topic, digest),
            Message::Pass(_) => return Err(Dropped::Invalid),
            Message::PassRequest => self.handle_pass_request(plain(from), stamp.node),
            Message::Refused(refusal) => self.handle_refusal(now, &stamp, refusal),
            Message::Mesh(bytes) => self.handle_mesh(now, from, &stamp, bytes)?,
            Message::MeshAck(version) => self.handle_mesh_ack(stamp.node, version),
        }

        self.note_sender(now, &stamp);
        self.note_address(now, &stamp);
        self.note_arrival(now);
        Ok(())
    }

    /// Notes that a message from this peer has arrived. Requests the peer's member record if the message header
    /// announces a newer version of it.
    fn note_sender(&mut self, now: Instant, stamp: &Stamp) {
        let Some(peer) = self.peers.get_mut(&stamp.node) else {
            return;
        };

        peer.last_heard = Some(now);
        peer.introducer = None;
        peer.exchange.announced_version = peer.exchange.announced_version.max(stamp.version);

        if peer.is_record_outdated() && peer.exchange.request_delay.is_none() {
            peer.exchange.request_delay = Some(records::REQUEST_BACKOFF.initial);
            self.schedule(now, records::REQUEST_BACKOFF.initial, Timer::RequestRecord(stamp.node));
        }
    }

    /// Returns the peer with this id, and creates it if the node is unknown.
    fn peer_entry(&mut self, now: Instant, node: NodeId, addr: SocketAddr) -> &mut Peer {
        let wall = self.wall_time(now);
        let sender = self.current_sender(node);
        self.peers.entry(node).or_insert_with(|| Peer::new(addr, wall, sender))
    }

    /// Returns whether `node` is a peer already, or may become one without exceeding [`PEERS_MAX`].
    fn has_room_for_peer(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node) || self.peers.len() < PEERS_MAX
    }

    /// Converts `now` to wall-clock time. Ignores changes of the system clock since the start, so it never goes back.
    fn wall_time(&self, now: Instant) -> SystemTime {
        self.started.wall_at(now)
    }
}
