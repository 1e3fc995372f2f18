//! The event loop of the gossip thread: all its I/O. It owns the sockets, passes each event to the core and carries out
//! the core's effects. All decisions are in `core.rs`.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use scrimp_model::Failure;
use scrimp_model::document::{Documents, Indexes, Topic};
use scrimp_model::member::{NodeId, Role, Roster};
use scrimp_model::name::{ClusterName, Release};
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
use super::{Access, Bound, Command, Config, listener};

/// Maximum number of datagrams that are read before the timers run. Datagrams come first, so that a timer does not
/// declare a node silent whose reply has already arrived.
pub(super) const DATAGRAMS_PER_ITERATION: usize = 64;

/// Longer datagrams are dropped as malformed.
const RECEIVED_BYTES_MAX: usize = 1500;

/// If one iteration of the loop takes longer than this, other nodes may suspect this one.
const SLOW_ITERATION: Duration = Duration::from_millis(250);

/// Interval between two warnings of the same kind, so that datagrams from unknown senders cannot fill the log.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Capacity of the channel for the results of TCP requests. There are never more than a few at a time.
const RESULTS_MAX: usize = 64;

/// Capacity of the channel that passes requests from the TCP listener to the gossip's event loop. Each request has up
/// to 64 KiB.
const RECEIVED_MAX: usize = 8;

/// Capacity of the channel for the balancers' requests for more idle tunnel connections. If it is full, the oldest
/// request is dropped.
const SPARE_REQUESTS_MAX: usize = 64;

/// The kind of problem in the status for gossip trouble between this node and others. Such a problem is logged only
/// after a delay, because lost datagrams can cause one for a few seconds.
const GOSSIP: Kind = Kind::new("gossip", Alerting::Local("gossip")).logged_after(Duration::from_secs(15));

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

/// Everything that the gossip thread needs to start.
pub(super) struct Driver {
    pub(super) bound: Bound,
    pub(super) secret: RunSecret,
    pub(super) advertise: SocketAddr,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) outputs: Outputs,
    pub(super) access: Access,
    pub(super) tunnels: Arc<Tunnels>,
    pub(super) inviter: Arc<Inviter>,
    pub(super) release_clients: mpsc::Sender<scrimp_tunnel::ReleaseClient>,
}

/// An event of the main loop.
enum Event {
    /// A datagram has arrived, or a timer is due.
    Wake,
    Command(Command),
    /// The transfer of this node's applications to the balancer at this address has finished or failed.
    AppsSent(SocketAddr),
    /// The TCP diagnosis of a seed that does not reply over UDP has finished.
    SeedDiagnosed {
        addr: SocketAddr,
        outcome: Failure,
        version: Option<Release>,
    },
    /// The TCP listener has received a request that the gossip's state machine (`Core`) must handle.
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

    /// Starts the TCP listener and the core, and runs the event loop.
    async fn serve(self) -> std::io::Result<()> {
        let udp = UdpSocket::from_std(self.bound.udp)?;
        // Wait once: tokio considers a new socket not writable until its first event, so `try_send_to` would fail.
        udp.writable().await?;
        let sockets = Sockets {
            is_ipv6: udp.local_addr()?.is_ipv6(),
            udp,
            tcp: self.bound.tcp,
            is_listening: watch::Sender::new(true),
        };

        let config = self.bound.config;
        let keyring = Arc::new(Keyring::new(config.cluster.clone(), self.access.credentials.get()));
        let (received_tx, received) = mpsc::channel(RECEIVED_MAX);
        let documents = watch::Sender::default();

        let server = stream::Server {
            cluster: config.cluster.clone(),
            access: self.access.clone(),
            tunnels: Arc::clone(&self.tunnels),
            documents: documents.subscribe(),
            inviter: self.inviter,
            release_clients: self.release_clients,
            counters: Arc::clone(&self.outputs.counters),
            received: received_tx,
        };
        let listen = |socket: &std::net::TcpListener| {
            listener::start(
                socket.try_clone()?,
                server,
                self.outputs.roster.subscribe(),
                sockets.is_listening.subscribe(),
            )
        };
        let listener = sockets.tcp.as_ref().map(listen).transpose()?;
        tokio::spawn(heartbeat::beat());

        let event_loop = EventLoop {
            sockets,
            access: self.access,
            tunnels: self.tunnels,
            core: new_core(config, self.secret, self.advertise, Arc::clone(&keyring)),
            cipher: Cipher::new(keyring),
            documents,
            commands: self.commands,
            requests: TcpRequests::new(),
            received,
            outputs: self.outputs,
            warnings: Limiter::new(WARN_EVERY),
            waiters: Waiters::default(),
            has_left: false,
        };

        let listener_stopped = async {
            match listener {
                Some(stopped) => stopped.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = event_loop.run() => Ok(()),
            // Without the listener, no backend can open a tunnel. So its failure is a failure of the gossip.
            () = listener_stopped => Err(std::io::Error::other("the TCP listener has stopped")),
        }
    }
}

/// Creates the gossip's state machine for a node that starts now. The epoch of its identity, which ranks it above those
/// of earlier starts, is the current Unix time in milliseconds.
fn new_core(config: Config, secret: RunSecret, advertise: SocketAddr, keyring: Arc<Keyring>) -> Core {
    let wall = SystemTime::now();
    let epoch = wall.duration_since(UNIX_EPOCH).map_or(1, |since| u64::try_from(since.as_millis()).unwrap_or(1));
    let pass = (config.role == Role::Backend).then_some(keyring.pass);
    let identity = Identity { pass, ..Identity::new(advertise, epoch, secret.node()) };

    let settings = Settings { cluster: config.cluster, identity, is_auto: config.is_auto, secret, role: config.role };
    Core::new(settings, keyring, Instant::now(), wall, rand::random())
}

/// The sockets of the running gossip.
struct Sockets {
    udp: UdpSocket,
    /// Whether `udp` is an IPv6 socket, which reaches IPv4 nodes at their IPv6-mapped addresses.
    is_ipv6: bool,
    /// A duplicate of the listener's socket, for the process that replaces this one in an upgrade.
    tcp: Option<std::net::TcpListener>,
    /// Whether the listener accepts connections. Dropping this sender stops the listener.
    is_listening: watch::Sender<bool>,
}

impl Sockets {
    /// Duplicates the sockets for the process that replaces this one in an upgrade.
    fn duplicate(&self) -> std::io::Result<Vec<PassedSocket>> {
        let mut copies = vec![PassedSocket::copy(&self.udp, false)?];
        if let Some(tcp) = &self.tcp {
            copies.push(PassedSocket::copy(tcp, false)?);
        }
        Ok(copies)
    }
}

/// The TCP requests that this node has in progress. Each runs in its own task, and reports its result as an [`Event`].
struct TcpRequests {
    /// The balancers to which this node is sending its applications.
    sending_apps: HashSet<SocketAddr>,
    results: mpsc::Receiver<Event>,
    results_tx: mpsc::Sender<Event>,
}

impl TcpRequests {
    fn new() -> Self {
        let (results_tx, results) = mpsc::channel(RESULTS_MAX);
        Self { sending_apps: HashSet::new(), results, results_tx }
    }
}

/// The callers that wait for the gossip to reach some state.
#[derive(Default)]
struct Waiters {
    /// The caller of [`super::Gossip::leave`].
    leave: Option<oneshot::Sender<()>>,
    /// The callers of [`super::Gossip::wait_for_delivery`], which wait until the members have acknowledged this node's
    /// newest offer.
    delivery: Vec<oneshot::Sender<()>>,
    /// The callers of [`super::Gossip::wait_for_feedback`], which wait until the balancers have evaluated this node's
    /// newest offer.
    feedback: Vec<oneshot::Sender<JoinReport>>,
}

/// The state of the running gossip thread.
struct EventLoop {
    sockets: Sockets,
    access: Access,
    tunnels: Arc<Tunnels>,
    core: Core,
    cipher: Cipher,
    /// The documents, such as ACME certificates, that other balancers can fetch from this node's TCP listener.
    documents: watch::Sender<BTreeMap<Topic, Arc<Documents>>>,
    commands: mpsc::Receiver<Command>,
    requests: TcpRequests,
    /// The requests from the TCP listener that the gossip's state machine (`Core`) must handle.
    received: mpsc::Receiver<Received>,
    outputs: Outputs,
    warnings: Limiter,
    waiters: Waiters,
    has_left: bool,
}

impl EventLoop {
    async fn run(mut self) {
        trace!("started: gossip");
        self.run_effects();

        while !self.has_left {
            let event = self.next_event().await;
            let began = Instant::now();
            self.core.set_wall_clock(began, SystemTime::now());
            if self.handle_event(began, event).await.is_break() {
                return;
            }

            self.read_datagrams();
            if self.core.next_deadline().is_some_and(|deadline| deadline <= Instant::now()) {
                self.feed_core(Input::Wake);
            }
            self.report_feedback();

            if began.elapsed() > SLOW_ITERATION {
                let milliseconds = began.elapsed().as_millis();
                self.warn("slow", began, || {
                    format!("the gossip was blocked for {milliseconds} ms: other nodes may suspect this one")
                });
            }
        }

        if let Some(done) = self.waiters.leave.take() {
            let _ = done.send(());
        }
    }

    /// Handles one event. Returns `Break` if the gossip must stop at once, without leaving the cluster.
    async fn handle_event(&mut self, now: Instant, event: Event) -> ControlFlow<()> {
        match event {
            Event::Wake => {}
            Event::Command(command) => return self.handle_command(command).await,
            Event::AppsSent(to) => {
                self.requests.sending_apps.remove(&to);
            }
            Event::SeedDiagnosed { addr, outcome, version } => {
                self.warn("contact", now, || format!("cannot join through seed {addr}: {outcome}"));
                self.feed_core(Input::SeedDiagnosed { addr, outcome, version });
            }
            Event::Received(Received::Hello(ip, name, version)) => {
                self.feed_core(Input::ProbedOverTcp(ip, name, version));
            }
            Event::Received(Received::Apps(bytes)) => {
                self.outputs.counters.offers_pulled.inc();
                self.feed_core(Input::Apps(&bytes));
            }
            Event::RemovalsChanged => self.feed_core(Input::Removals(self.access.removals.get())),
            Event::HandlesDropped => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    /// Handles a call of a method of [`super::Gossip`]. Returns `Break` if the call paused the gossip for an upgrade,
    /// and the new process has taken over.
    async fn handle_command(&mut self, command: Command) -> ControlFlow<()> {
        match command {
            Command::Input(input) => self.feed_core(input),
            Command::Documents(topic, documents) => {
                let index = documents.index;
                self.documents.send_modify(|by_topic| {
                    by_topic.insert(topic, documents);
                });
                self.feed_core(Input::Index(topic, index));
            }
            Command::WaitForFeedback(done) => self.waiters.feedback.push(done),
            Command::WaitForDelivery(done) => self.wait_for_delivery(done),
            Command::Rekey(done) => {
                self.feed_core(Input::Credentials(self.access.credentials.get()));
                let _ = done.send(());
            }
            Command::Sockets(done) => {
                let _ = done.send(self.sockets.duplicate());
            }
            Command::Pause { paused, resumed } => {
                self.sockets.is_listening.send_replace(false);
                self.tunnels.pause();
                let _ = paused.send(());

                let is_replaced = resumed.await.is_err();
                self.tunnels.resume();
                if is_replaced {
                    return ControlFlow::Break(());
                }

                self.sockets.is_listening.send_replace(true);
                self.feed_core(Input::Resumed);
            }
            Command::Leave(done) => {
                self.waiters.leave = Some(done);
                self.feed_core(Input::Leave);
            }
        }
        ControlFlow::Continue(())
    }

    async fn next_event(&mut self) -> Event {
        let deadline = self.core.next_deadline();
        tokio::select! {
            biased;
            command = self.commands.recv() => command.map_or(Event::HandlesDropped, Event::Command),
            Some(event) = self.requests.results.recv() => event,
            Some(received) = self.received.recv() => Event::Received(received),
            Ok(()) = self.access.removals.changed() => Event::RemovalsChanged,
            _ = self.sockets.udp.readable() => Event::Wake,
            () = sleep_until(deadline) => Event::Wake,
        }
    }

    /// Passes `input` to the gossip's state machine (`Core`), and carries out the resulting effects. If the state
    /// machine drops the input, increments the counter for the reason.
    fn feed_core(&mut self, input: Input<'_>) {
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
                Effect::NewSession => self.cipher.begin_sessions(),
                Effect::SendApps { to, apps } => self.send_apps(to, apps),
                Effect::DiagnoseSeed(addr) => self.diagnose_seed(addr),

                Effect::Roster(roster) => {
                    self.outputs.roster.send_replace(roster);
                }
                Effect::KeyReport(report) => {
                    self.outputs.keys.send_replace(report);
                }
                Effect::Indexes(indexes) => {
                    self.outputs.indexes.send_replace(indexes);
                }
                Effect::Join(join) => {
                    GOSSIP.set(join.problems.iter().cloned());
                    self.outputs.join.send_replace(join);
                }

                Effect::DialSpares(request) => {
                    let _ = self.outputs.spare_requests.send(request);
                }
                Effect::RecordDelivered => {
                    for waiter in self.waiters.delivery.drain(..) {
                        let _ = waiter.send(());
                    }
                }
                Effect::Renewed => self.outputs.counters.renewals.inc(),
                Effect::AddressConflict(addr) => self.warn_of_address_conflict(addr),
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

    fn warn_of_address_conflict(&mut self, addr: SocketAddr) {
        self.warn("address conflict", Instant::now(), || {
            format!(
                "another node seems to use the address {addr} too, or this node's backend key: other members see one \
                 node that keeps restarting. Give each node its own address (node.bind, node.advertise), or stop one \
                 of them"
            )
        });
    }

    /// Signals `done` once every member has acknowledged this node's newest member record, or has ignored all attempts
    /// to send it.
    fn wait_for_delivery(&mut self, done: oneshot::Sender<()>) {
        self.waiters.delivery.retain(|waiter| !waiter.is_closed());

        if self.core.is_record_delivered() {
            let _ = done.send(());
        } else {
            self.waiters.delivery.push(done);
        }
    }

    /// Sends the report with the balancers' findings about this node's newest offer to the waiting callers, once all
    /// balancers have evaluated that offer.
    fn report_feedback(&mut self) {
        self.waiters.feedback.retain(|waiter| !waiter.is_closed());

        if !self.waiters.feedback.is_empty() && self.core.is_offer_evaluated() {
            let report = self.core.join_report();
            for waiter in self.waiters.feedback.drain(..) {
                let _ = waiter.send(report.clone());
            }
        }
    }

    fn read_datagrams(&mut self) {
        // The buffer has one byte more than the largest accepted datagram, so that a longer one can be detected.
        let mut buffer = [0; RECEIVED_BYTES_MAX + 1];

        for _ in 0..DATAGRAMS_PER_ITERATION {
            match self.sockets.udp.try_recv_from(&mut buffer) {
                Ok((length, from)) => self.open(from, &mut buffer[..length]),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
                // Keep reading: other errors concern an earlier datagram that this node sent, and the socket still
                // works.
                Err(error) => debug!("gossip: receive: {error}"),
            }
        }
    }

    /// Decrypts a datagram and passes its message to the core, or counts why it was dropped.
    fn open(&mut self, from: SocketAddr, envelope: &mut [u8]) {
        let counters = Arc::clone(&self.outputs.counters);
        counters.datagrams_received.inc();
        if envelope.len() > RECEIVED_BYTES_MAX {
            counters.dropped_malformed.inc();
            return;
        }

        let key_byte = envelope.get(1).copied().unwrap_or_default();
        match self.cipher.open(envelope) {
            Ok(Opened { sender, message }) => self.feed_core(Input::Message { from, sender, bytes: message }),
            Err(OpenError::NotForThisNode) => counters.dropped_unknown_key.inc(),
            Err(OpenError::NoClusterKey) => {
                counters.dropped_unknown_key.inc();
                self.feed_core(Input::Undecryptable(from));
            }
            Err(OpenError::Malformed) => {
                counters.dropped_malformed.inc();
                if seal::may_be_newer(envelope) {
                    self.feed_core(Input::NewerEnvelope(from));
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
        // Drop the message if its key is missing: a backend has no mesh key until a balancer has admitted it.
        let Some(envelope) = self.cipher.seal(seal, message) else { return };
        let to = match to.ip() {
            IpAddr::V4(ip) if self.sockets.is_ipv6 => SocketAddr::new(ip.to_ipv6_mapped().into(), to.port()),
            _ => to,
        };

        // Do not retry a failed send: the protocol already handles lost datagrams.
        if let Err(error) = self.sockets.udp.try_send_to(&envelope, to) {
            debug!("gossip: send to {to}: {error}");
            return;
        }

        self.outputs.counters.datagrams_sent.inc();
        self.outputs.counters.bytes_sent.add(envelope.len() as u64);
    }

    fn send_apps(&mut self, to: SocketAddr, apps: Arc<[u8]>) {
        if !self.requests.sending_apps.insert(to) {
            return;
        }

        let credentials = self.access.credentials.get();
        let results = self.requests.results_tx.clone();
        let counters = Arc::clone(&self.outputs.counters);
        tokio::spawn(async move {
            if let Err(error) = stream::send_request(to, &credentials, Request::Apps(&apps)).await {
                debug!("gossip: cannot send the offer to {to}: {error}");
                counters.offer_pulls_failed.inc();
            }
            let _ = results.send(Event::AppsSent(to)).await;
        });
    }

    fn diagnose_seed(&self, addr: SocketAddr) {
        let credentials = self.access.credentials.get();
        let results = self.requests.results_tx.clone();
        let cluster = self.outputs.roster.get().cluster.clone();
        tokio::spawn(async move {
            let (outcome, version) = stream::diagnose_seed(addr, &credentials, &cluster).await;
            let _ = results.send(Event::SeedDiagnosed { addr, outcome, version }).await;
        });
    }
}
