//! The event loop of the gossip thread: all its I/O. It owns the sockets, passes each event to the core and carries out
//! the core's effects. All decisions are in `core.rs`.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use scrimp_model::Failure;
use scrimp_model::document::{Documents, Indexes, Topic};
use scrimp_model::member::{NodeId, Role, Roster};
use scrimp_model::name::{ClusterName, Release};
use scrimp_model::pass::{Credentials, Removals};
use scrimp_report::log::Limiter;
use scrimp_report::problem::{Alerting, Kind};
use scrimp_report::{GossipCounters, JoinReport, KeyReport};
use scrimp_sys::heartbeat;
use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::{SpareRequest, Tunnels};
use tokio::net::UdpSocket;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tracing::{debug, trace, warn};

use super::core::{Core, Dropped, Effect, Input, Settings};
use super::identity::{Identity, RunSecret};
use super::inviter::Inviter;
use super::keyring::{Keyring, Seal};
use super::request::Request;
use super::seal::{self, Cipher, OpenError, Opened};
use super::stream::{self, Received};
use super::{Bound, Command, listener};

/// Maximum number of datagrams that are read before the timers run. Answers that have already arrived must be handled
/// before a timer declares their sender silent.
pub(super) const DATAGRAMS_PER_ITERATION: usize = 64;

/// If one iteration of the loop takes longer than this, other nodes may suspect this one.
const SLOW_TURN: Duration = Duration::from_millis(250);

/// Interval between two warnings of the same kind, so that datagrams from unknown senders cannot fill the log.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Capacity of the channel for the results of TCP requests. There are never more than a few at a time.
const RESULTS_MAX: usize = 64;
/// Capacity of the channel from the listener. Each entry has up to 64 KiB.
const RECEIVED_MAX: usize = 8;
/// Capacity of the channel for requests for spares. If it is full, the oldest one is dropped.
const SPARE_REQUESTS_MAX: usize = 64;

/// The channels through which the gossip publishes its state.
pub(super) struct Outputs {
    pub(super) roster: watch::Sender<Arc<Roster>>,
    pub(super) join: watch::Sender<Arc<JoinReport>>,
    pub(super) keys: watch::Sender<Arc<KeyReport>>,
    pub(super) indexes: watch::Sender<Arc<BTreeMap<Topic, Indexes>>>,
    pub(super) spare_requests: broadcast::Sender<SpareRequest>,
    counters: Arc<GossipCounters>,
}

impl Outputs {
    pub(super) fn new(cluster: &ClusterName, me: NodeId, counters: Arc<GossipCounters>) -> Self {
        let empty = Roster { cluster: cluster.clone(), me, members: Vec::new() };
        Self {
            roster: watch::Sender::new(Arc::new(empty)),
            join: watch::Sender::new(Arc::new(JoinReport { alone: true, ..JoinReport::default() })),
            keys: watch::Sender::default(),
            indexes: watch::Sender::default(),
            spare_requests: broadcast::Sender::new(SPARE_REQUESTS_MAX),
            counters,
        }
    }
}

pub(super) struct Driver {
    pub(super) bound: Bound,
    pub(super) secret: RunSecret,
    pub(super) advertise: SocketAddr,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) outputs: Outputs,
    pub(super) credentials: watch::Receiver<Arc<Credentials>>,
    pub(super) removals: watch::Receiver<Arc<Removals>>,
    pub(super) tunnels: Arc<Tunnels>,
    pub(super) inviter: Arc<Inviter>,
}

/// An event of the main loop.
enum Event {
    /// A datagram has arrived, or a timer is due.
    Wake,
    Command(Command),
    /// The applications of this node were sent to this balancer, or that has failed.
    AppsSent(SocketAddr),
    Contacted {
        addr: SocketAddr,
        outcome: Failure,
        version: Option<Release>,
    },
    Received(Received),
    RemovalsChanged,
    /// All handles to the gossip were dropped.
    HandlesDropped,
}

impl Driver {
    /// Runs the gossip thread until it has left the cluster.
    pub(super) fn run(self) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        match runtime {
            Ok(runtime) => {
                if let Err(error) = runtime.block_on(self.serve()) {
                    tracing::error!("the gossip has stopped: {error}");
                }
            }
            Err(error) => tracing::error!("cannot start the gossip: {error}"),
        }
    }

    async fn serve(self) -> std::io::Result<()> {
        let udp = UdpSocket::from_std(self.bound.udp)?;
        // tokio considers a new socket not writable until its first event, and `try_send_to` would fail.
        udp.writable().await?;
        let config = self.bound.config;
        let keyring = Arc::new(Keyring::new(config.cluster.clone(), self.credentials.get()));
        let (results_tx, results) = mpsc::channel(RESULTS_MAX);
        let (received_tx, received) = mpsc::channel(RECEIVED_MAX);
        let (documents, is_listening) = (watch::Sender::default(), watch::Sender::new(true));
        let server = stream::Server {
            cluster: config.cluster.clone(),
            credentials: self.credentials.clone(),
            removals: self.removals.clone(),
            tunnels: self.tunnels,
            documents: documents.subscribe(),
            inviter: self.inviter,
            counters: Arc::clone(&self.outputs.counters),
            received: received_tx,
        };
        let listen = |socket: &std::net::TcpListener| {
            listener::start(socket.try_clone()?, server, self.outputs.roster.subscribe(), is_listening.subscribe())
        };
        let listener = self.bound.tcp.as_ref().map(listen).transpose()?;
        tokio::spawn(heartbeat::beat());
        let wall = SystemTime::now();
        let epoch = wall.duration_since(UNIX_EPOCH).map_or(1, |since| u64::try_from(since.as_millis()).unwrap_or(1));
        let pass = (config.role == Role::Backend).then_some(keyring.pass);
        let identity = Identity { pass, ..Identity::new(self.advertise, epoch, self.secret.node()) };
        let settings = Settings {
            cluster: config.cluster,
            identity,
            is_auto: config.is_auto,
            secret: self.secret,
            role: config.role,
        };
        let gossip = Loop {
            is_ipv6: udp.local_addr()?.is_ipv6(),
            udp,
            tcp: self.bound.tcp,
            is_listening,
            credentials: self.credentials,
            removals: self.removals,
            core: Core::new(settings, Arc::clone(&keyring), Instant::now(), wall, rand::random()),
            cipher: Cipher::new(keyring),
            documents,
            sending_apps: HashSet::new(),
            commands: self.commands,
            results,
            results_tx,
            received,
            outputs: self.outputs,
            warnings: Limiter::new(WARN_EVERY),
            leaver: None,
            delivery_waiters: Vec::new(),
            feedback_waiters: Vec::new(),
            has_left: false,
        };
        tokio::select! {
            () = gossip.run() => Ok(()),
            // Without the listener, no backend can open a tunnel. So its failure is a failure of the gossip.
            Some(()) = async { listener?.await; Some(()) } => Err(std::io::Error::other("the TCP listener has stopped")),
        }
    }
}

struct Loop {
    udp: UdpSocket,
    /// A duplicate of the listener, for the process that replaces this one in an upgrade.
    tcp: Option<std::net::TcpListener>,
    /// Whether the listener accepts connections. It ends when this is dropped.
    is_listening: watch::Sender<bool>,
    credentials: watch::Receiver<Arc<Credentials>>,
    removals: watch::Receiver<Arc<Removals>>,
    is_ipv6: bool,
    core: Core,
    cipher: Cipher,
    documents: watch::Sender<BTreeMap<Topic, Arc<Documents>>>,
    /// The balancers to which this node is sending its applications.
    sending_apps: HashSet<SocketAddr>,
    commands: mpsc::Receiver<Command>,
    results: mpsc::Receiver<Event>,
    results_tx: mpsc::Sender<Event>,
    received: mpsc::Receiver<Received>,
    outputs: Outputs,
    warnings: Limiter,
    /// The caller of [`super::Gossip::leave`].
    leaver: Option<oneshot::Sender<()>>,
    /// The callers of [`super::Gossip::wait_for_delivery`].
    delivery_waiters: Vec<oneshot::Sender<()>>,
    /// The callers of [`super::Gossip::wait_for_feedback`].
    feedback_waiters: Vec<oneshot::Sender<JoinReport>>,
    has_left: bool,
}

impl Loop {
    async fn run(mut self) {
        trace!("started: gossip");
        self.run_effects();
        while !self.has_left {
            let event = self.next_event().await;
            let began = Instant::now();
            self.core.set_wall_clock(began, SystemTime::now());
            match event {
                Event::Wake => {}
                Event::Command(Command::Input(input)) => self.decide(input),
                Event::Command(Command::Documents(topic, documents)) => {
                    let index = documents.index;
                    self.documents.send_modify(|all| drop(all.insert(topic, documents)));
                    self.decide(Input::Index(topic, index));
                }
                Event::Command(Command::WaitForFeedback(done)) => self.feedback_waiters.push(done),
                Event::Command(Command::Rekey(done)) => {
                    self.decide(Input::Credentials(self.credentials.get()));
                    let _ = done.send(());
                }
                Event::Command(Command::WaitForDelivery(done)) => self.wait_for_delivery(done),
                Event::Command(Command::Sockets(done)) => drop(done.send(self.copy_sockets())),
                Event::Command(Command::Pause(done, resumed)) => {
                    self.is_listening.send_replace(false);
                    let _ = done.send(());
                    if resumed.await.is_err() {
                        return;
                    }
                    self.is_listening.send_replace(true);
                }
                Event::Command(Command::Leave(done)) => {
                    self.leaver = Some(done);
                    self.decide(Input::Leave);
                }
                Event::AppsSent(to) => drop(self.sending_apps.remove(&to)),
                Event::Contacted { addr, outcome, version } => {
                    self.warn("contact", began, || format!("cannot join through seed {addr}: {outcome}"));
                    self.decide(Input::Contacted { addr, outcome, version });
                }
                Event::Received(Received::Hello(ip, name, version)) => {
                    self.decide(Input::AskedOverTcp(ip, name, version));
                }
                Event::Received(Received::Apps(bytes)) => {
                    self.outputs.counters.offers_pulled.inc();
                    self.decide(Input::Apps(&bytes));
                }
                Event::RemovalsChanged => self.decide(Input::Removals(self.removals.get())),
                Event::HandlesDropped => return,
            }
            self.read_datagrams();
            if self.core.next_deadline().is_some_and(|deadline| deadline <= Instant::now()) {
                self.decide(Input::Wake);
            }
            self.report_feedback();
            if began.elapsed() > SLOW_TURN {
                let milliseconds = began.elapsed().as_millis();
                self.warn("slow", began, || {
                    format!("the gossip was blocked for {milliseconds} ms: other nodes may suspect this one")
                });
            }
        }
        // The leave messages are sent, so the thread can end.
        self.leaver.take().map(|done| done.send(()));
    }

    fn copy_sockets(&self) -> std::io::Result<Vec<PassedSocket>> {
        let tcp = self.tcp.iter().map(|tcp| PassedSocket::copy(tcp, false));
        std::iter::once(PassedSocket::copy(&self.udp, false)).chain(tcp).collect()
    }

    async fn next_event(&mut self) -> Event {
        let deadline = self.core.next_deadline();
        tokio::select! {
            biased;
            command = self.commands.recv() => command.map_or(Event::HandlesDropped, Event::Command),
            Some(event) = self.results.recv() => event,
            Some(received) = self.received.recv() => Event::Received(received),
            Ok(()) = self.removals.changed() => Event::RemovalsChanged,
            _ = self.udp.readable() => Event::Wake,
            () = sleep_until(deadline) => Event::Wake,
        }
    }

    /// Passes an event to the core, counts it if the core drops it, and carries out the effects.
    fn decide(&mut self, input: Input<'_>) {
        let counters = &self.outputs.counters;
        match self.core.handle(Instant::now(), input) {
            Ok(()) => {}
            Err(Dropped::Invalid) => counters.dropped_invalid.inc(),
            Err(Dropped::Misaddressed) => counters.dropped_misaddressed.inc(),
            Err(Dropped::Excess) => counters.dropped_excess.inc(),
        }
        self.run_effects();
    }

    fn run_effects(&mut self) {
        while let Some(effect) = self.core.next_effect() {
            match effect {
                Effect::Send { to, seal, message } => self.send(to, seal, &message),
                Effect::Keys(keyring) => self.cipher.rekey(keyring),
                Effect::KeyReport(report) => drop(self.outputs.keys.send_replace(report)),
                Effect::SendApps { to, apps } => self.send_apps(to, apps),
                Effect::DiagnoseSeed(addr) => self.diagnose_seed(addr),
                Effect::Roster(roster) => drop(self.outputs.roster.send_replace(roster)),
                Effect::Indexes(indexes) => drop(self.outputs.indexes.send_replace(indexes)),
                Effect::Join(join) => {
                    /// Problems between this node and others. Lost datagrams cause some of them for a few seconds.
                    const GOSSIP: Kind =
                        Kind::new("gossip", Alerting::Local("gossip")).logged_after(Duration::from_secs(15));
                    GOSSIP.set(join.problems.iter().cloned());
                    self.outputs.join.send_replace(join);
                }
                Effect::DialSpares(request) => drop(self.outputs.spare_requests.send(request)),
                Effect::RecordDelivered => {
                    for waiter in self.delivery_waiters.drain(..) {
                        let _ = waiter.send(());
                    }
                }
                Effect::NewSession => self.cipher.begin_sessions(),
                Effect::Renewed => self.outputs.counters.renewals.inc(),
                Effect::AddressConflict(addr) => {
                    self.warn("address conflict", Instant::now(), || {
                        format!(
                            "another node seems to use the address {addr} too, or this node's backend key: other members see one node that keeps \
                             restarting. Give each node its own address (node.bind, node.advertise), or stop one of them"
                        )
                    });
                }
                Effect::Left => self.has_left = true,
            }
        }
    }

    /// Logs a warning, but at most one of each kind per minute. The next one says how many were suppressed.
    fn warn(&mut self, kind: &'static str, now: Instant, text: impl FnOnce() -> String) {
        match self.warnings.pass(kind, now) {
            None => {}
            Some(0) => warn!("{}", text()),
            Some(suppressed) => warn!("{} ({suppressed} more since the last such message)", text()),
        }
    }

    /// Sends to `done` when all members have confirmed the newest record of this node or did not answer.
    fn wait_for_delivery(&mut self, done: oneshot::Sender<()>) {
        self.delivery_waiters.retain(|waiter| !waiter.is_closed());
        if self.core.is_record_delivered() {
            let _ = done.send(());
        } else {
            self.delivery_waiters.push(done);
        }
    }

    /// Answers the commands that wait for feedback once all balancers have evaluated the newest offer of this node.
    fn report_feedback(&mut self) {
        self.feedback_waiters.retain(|waiter| !waiter.is_closed());
        if !self.feedback_waiters.is_empty() && self.core.is_offer_judged() {
            let report = self.core.join_report();
            for waiter in self.feedback_waiters.drain(..) {
                let _ = waiter.send(report.clone());
            }
        }
    }

    fn read_datagrams(&mut self) {
        // One byte more than the largest accepted datagram, so that a longer one can be detected.
        let mut buffer = [0; 1501];
        for _ in 0..DATAGRAMS_PER_ITERATION {
            match self.udp.try_recv_from(&mut buffer) {
                Ok((length, from)) => self.open(from, &mut buffer[..length]),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
                // Such an error concerns an earlier datagram that this node sent, not the socket.
                Err(error) => debug!("gossip: receive: {error}"),
            }
        }
    }

    fn open(&mut self, from: SocketAddr, envelope: &mut [u8]) {
        let counters = Arc::clone(&self.outputs.counters);
        counters.datagrams_received.inc();
        if envelope.len() > 1500 {
            counters.dropped_malformed.inc();
            return;
        }
        let key_byte = envelope.get(1).copied().unwrap_or_default();
        match self.cipher.open(envelope) {
            Ok(Opened { sender, message }) => self.decide(Input::Message { from, sender, bytes: message }),
            Err(OpenError::NotForThisNode) => counters.dropped_unknown_key.inc(),
            Err(OpenError::NoClusterKey) => {
                counters.dropped_unknown_key.inc();
                self.decide(Input::Undecryptable(from));
            }
            Err(OpenError::Malformed) => {
                counters.dropped_malformed.inc();
                if seal::may_be_newer(envelope) {
                    self.decide(Input::NewerEnvelope(from));
                }
            }
            Err(OpenError::Replayed) => counters.dropped_replayed.inc(),
            Err(OpenError::UnknownKey) => {
                counters.dropped_unknown_key.inc();
                let keys = self.outputs.keys.get();
                self.warn_of_foreign_datagram(from, || {
                    let own: Vec<String> = keys.own.iter().map(ToString::to_string).collect();
                    format!(" (it uses a key {key_byte:02x}…, this node has: {})", own.join(", "))
                });
            }
            Err(OpenError::Unauthenticated) => {
                counters.dropped_unauthenticated.inc();
                self.warn_of_foreign_datagram(from, String::new);
            }
        }
    }

    fn warn_of_foreign_datagram(&mut self, from: SocketAddr, why: impl FnOnce() -> String) {
        self.warn("foreign", Instant::now(), || {
            let why = why();
            format!(
                "dropped a datagram from {from} with another cluster key or cluster name{why}; if it is a node of this \
                 cluster, give it the same cluster.key file and the same cluster.name, or a new invitation from \
                 `scrimp invite`"
            )
        });
    }

    fn send(&mut self, to: SocketAddr, seal: Seal, message: &[u8]) {
        // A backend has no mesh key until a balancer has admitted it.
        let Some(envelope) = self.cipher.seal(seal, message) else { return };
        let to = match to.ip() {
            IpAddr::V4(ip) if self.is_ipv6 => SocketAddr::new(ip.to_ipv6_mapped().into(), to.port()),
            _ => to,
        };
        // The protocol handles lost datagrams, and one that cannot be sent counts as lost.
        if let Err(error) = self.udp.try_send_to(&envelope, to) {
            debug!("gossip: send to {to}: {error}");
            return;
        }
        self.outputs.counters.datagrams_sent.inc();
        self.outputs.counters.bytes_sent.add(envelope.len() as u64);
    }

    fn send_apps(&mut self, to: SocketAddr, apps: Arc<[u8]>) {
        if !self.sending_apps.insert(to) {
            return;
        }
        let (credentials, results) = (self.credentials.get(), self.results_tx.clone());
        let counters = Arc::clone(&self.outputs.counters);
        tokio::spawn(async move {
            if let Err(error) = stream::ask(to, &credentials, Request::Apps(&apps)).await {
                debug!("gossip: cannot send the offer to {to}: {error}");
                counters.offer_pulls_failed.inc();
            }
            let _ = results.send(Event::AppsSent(to)).await;
        });
    }

    fn diagnose_seed(&self, addr: SocketAddr) {
        let (credentials, results) = (self.credentials.get(), self.results_tx.clone());
        let cluster = self.outputs.roster.get().cluster.clone();
        tokio::spawn(async move {
            let (outcome, version) = stream::diagnose_seed(addr, &credentials, &cluster).await;
            let _ = results.send(Event::Contacted { addr, outcome, version }).await;
        });
    }
}
