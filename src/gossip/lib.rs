//! Cluster membership through encrypted gossip (SWIM): finds the members, detects failures and distributes offers. An
//! offer is the list of a backend's applications and their states.
//!
//! - `core.rs` and `core/` are the state machine that makes all decisions, including failure detection. It does no I/O.
//! - `driver.rs` owns the sockets, passes events to the core and carries out its effects.
//! - `seal.rs` encrypts ("seals") and decrypts ("opens") messages with the keys of `keyring.rs`, and drops replays
//!   (`replay.rs`).
//! - `message.rs`, `record.rs`, `codec.rs` and `identity.rs` are the wire format.
//! - `listener.rs` accepts TCP connections on a balancer. `stream.rs` serves them, and sends requests (`request.rs`).
//!   These transfer large offers and documents, and find out why a seed does not reply over UDP.
//! - `invitation.rs` gives a new machine its key through a Noise handshake (`noise.rs`). `inviter.rs` is the balancer's
//!   side, and `redeem.rs` the machine's.
//!
//! The rest of the program uses [`Gossip`]. The benchmark `gossip` measures the failure detection in a simulated
//! network.
//!
//! ```text
//!            datagram                message            effects
//!  UDP ────────────────► seal ────────────────► core ────────────────► driver: seal and send, fetch, publish
//!  TCP ────────────────► listener ────────────► stream ──────────────► tunnel: spares
//! ```

mod codec;
mod core;
mod driver;
mod identity;
mod invitation;
mod inviter;
mod keyring;
mod listener;
mod message;
mod noise;
mod record;
mod redeem;
mod replay;
mod request;
mod seal;
#[cfg(any(test, feature = "testing"))]
pub mod simulation;
mod stream;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
pub use invitation::wire::{Applicant, Grant, Refusal, Welcome};
pub use invitation::{Anchor, Invitation, InvitationKind};
pub use inviter::{Inviter, JoinSettings};
pub use keyring::KEYS_MAX;
pub use redeem::{JoinFailure, redeem};
use scrimp_model::app::Offer;
use scrimp_model::deploy::Deploys;
use scrimp_model::document::{DocumentDigest, Documents, Indexes, Topic};
use scrimp_model::key::ClusterKey;
use scrimp_model::member::{Member, NodeId, Role, Roster};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_model::pass::{Credentials, Pass, Removals};
use scrimp_report::{GossipCounters, JoinReport, KeyReport, OfferFeedback};
use scrimp_sys::inherited;
use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::{ReleaseClient, ReleaseStream, SpareRequest, Tunnels};
#[cfg(feature = "testing")]
pub use seal::sealing;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use self::core::Input;

/// The settings of the gossip, from `[cluster]` and `[node]`.
#[derive(Debug, Clone)]
pub struct Config {
    /// The cluster's name.
    pub cluster: ClusterName,
    /// The cluster keys. The first one encrypts messages, and all of them can decrypt. Without a key, only loopback
    /// addresses are allowed.
    pub keys: Vec<ClusterKey>,
    /// The credentials of an invited backend, which has no cluster keys.
    pub invited: Option<Credentials>,
    /// This node's name.
    pub name: NodeName,
    /// This node's role.
    pub role: Role,
    /// The address to bind for UDP, and on a balancer for TCP too. Port 0 chooses a port that is free for both.
    pub bind: SocketAddr,
    /// Whether the node chooses its advertised address, and may change it at runtime (`node.advertise = "auto"`).
    pub is_auto: bool,
}

impl Config {
    fn has_key(&self) -> bool {
        !self.keys.is_empty() || self.invited.is_some()
    }
}

/// The bound sockets of a gossip that is not running yet.
#[derive(Debug)]
pub struct Bound {
    config: Config,
    udp: UdpSocket,
    /// Only a balancer listens for TCP.
    tcp: Option<TcpListener>,
    address: SocketAddr,
}

/// A handle to the running gossip.
#[derive(Debug)]
pub struct Gossip {
    /// The node's random id. Each start of the process (a "run") gets a new one.
    pub id: NodeId,
    /// All members.
    pub roster: watch::Receiver<Arc<Roster>>,
    /// Whether this node is alone, and why.
    pub join: watch::Receiver<Arc<JoinReport>>,
    /// The cluster keys of this node and of the other members.
    pub keys: watch::Receiver<Arc<KeyReport>>,
    /// Delivers the requests in which balancers ask this backend to open more tunnel connections to them.
    pub spare_requests: broadcast::Sender<SpareRequest>,
    /// The counters for the metrics.
    pub counters: Arc<GossipCounters>,
    /// The tunnel connections that backends have dialed to this node.
    pub tunnels: Arc<Tunnels>,
    /// The invitations that this node has issued. Only a balancer accepts them from new machines.
    pub inviter: Arc<Inviter>,
    /// The credential and the encryption keys of this node.
    pub credentials: watch::Sender<Arc<Credentials>>,
    /// The list of backends that were removed from the cluster.
    pub removals: watch::Sender<Arc<Removals>>,
    /// For each topic, such as certificates, the digest of each other balancer's index of shared documents.
    pub indexes: watch::Receiver<Arc<BTreeMap<Topic, Indexes>>>,
    release_clients: parking_lot::Mutex<Option<mpsc::Receiver<ReleaseClient>>>,
    has_keys: bool,
    commands: mpsc::Sender<Command>,
}

/// This node's current credentials and the removed backends. Together they decide which nodes it accepts.
#[derive(Debug, Clone)]
struct Access {
    credentials: watch::Receiver<Arc<Credentials>>,
    removals: watch::Receiver<Arc<Removals>>,
}

/// A call of a method of [`Gossip`], sent to the gossip thread. If the channel is full, the caller waits.
#[derive(Debug)]
enum Command {
    Input(Input<'static>),
    WaitForFeedback(oneshot::Sender<JoinReport>),
    Documents(Topic, Arc<Documents>),
    Rekey(oneshot::Sender<()>),
    WaitForDelivery(oneshot::Sender<()>),
    Sockets(oneshot::Sender<std::io::Result<Vec<PassedSocket>>>),
    /// Pauses the gossip thread: it confirms on `paused`, and continues when `resumed` receives a value. If the sender
    /// of `resumed` is dropped instead, the gossip stops for good.
    Pause {
        paused: oneshot::Sender<()>,
        resumed: oneshot::Receiver<()>,
    },
    Leave(oneshot::Sender<()>),
}

/// A guard that keeps the gossip paused while the new process of an upgrade uses its sockets. Dropping it resumes the
/// gossip.
#[derive(Debug)]
pub struct Pause(Option<oneshot::Sender<()>>);

impl Pause {
    /// Stops the gossip without notifying the other members, because the new process has taken over as this node.
    pub fn stop_gossip(mut self) {
        self.0 = None;
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        if let Some(resume) = self.0.take() {
            let _ = resume.send(());
        }
    }
}

/// Returns advice for the user on how to get a new key for the backend with the credential `pass`.
fn renewal_hint(pass: &Pass) -> String {
    let name = &pass.node.name;
    format!(
        "run `scrimp invite --renew {name}` on a balancer, and paste the invitation into `scrimp join --renew` here"
    )
}

/// Capacity of the channel for commands. The gossip thread handles each one within microseconds.
const COMMANDS_MAX: usize = 64;

/// Maximum number of connections that wait for the depot.
const RELEASE_CLIENTS_MAX: usize = 256;

/// How many ports the system may choose, for port 0, until one is free for both UDP and TCP.
const ANY_PORT_ATTEMPTS: u32 = 16;

/// Maximum time for which [`Gossip::leave`] waits.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Requested size of the UDP socket's receive buffer. It holds a burst of datagrams while the thread waits for the CPU.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

impl Bound {
    /// Binds the UDP socket, and on a balancer the TCP socket to the same port.
    ///
    /// # Errors
    /// If the address cannot be bound, or if there is no key and the address is not a loopback one.
    pub fn bind(config: Config) -> anyhow::Result<Self> {
        anyhow::ensure!(
            config.has_key() || config.bind.ip().is_loopback(),
            "there is no cluster key, and {} is not a loopback address: make a key with `scrimp keygen` and give it \
             to every node (cluster.key), or bind to 127.0.0.1",
            config.bind
        );
        anyhow::ensure!(
            config.keys.len() <= KEYS_MAX,
            "{} cluster keys, but at most {KEYS_MAX} are allowed",
            config.keys.len()
        );

        // The first use of the random number generator takes up to 0.3 s. Do it now, so that it does not delay the
        // first message during an upgrade.
        let _ = aws_lc_rs::rand::fill(&mut [0]);

        let config = Config { bind: without_missing_ipv6(config.bind), ..config };
        let is_any_port = config.bind.port() == 0;
        let attempts = if is_any_port { ANY_PORT_ATTEMPTS } else { 1 };

        for _ in 0..attempts {
            let udp = bind_udp(config.bind).map_err(|error| bind_error("UDP", config.bind, &error))?;
            let address = udp.local_addr()?;
            if config.role != Role::Balancer {
                return Ok(Self { config, udp, tcp: None, address });
            }

            match bind_tcp(address) {
                Ok(tcp) => return Ok(Self { config, udp, tcp: Some(tcp), address }),
                Err(error) if !is_any_port => return Err(bind_error("TCP", address, &error)),
                // A port that is free for UDP may be in use for TCP. Try again with the next port that the system
                // chooses.
                Err(_) => {}
            }
        }

        anyhow::bail!("no port is free for both UDP and TCP on {}", config.bind.ip())
    }

    /// Returns the bound address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts the gossip on its own thread. `advertise` is the address at which other nodes reach this one.
    ///
    /// # Errors
    /// If other nodes cannot use `advertise`, if there is no key and `advertise` is not a loopback address, or if the
    /// thread cannot be started.
    pub fn start(self, advertise: SocketAddr, counters: Arc<GossipCounters>) -> anyhow::Result<Gossip> {
        self.check_advertise(advertise)?;

        let secret = identity::RunSecret(rand::random());
        let id = secret.node();
        let (commands, commands_rx) = mpsc::channel(COMMANDS_MAX);
        let (release_clients, release_clients_rx) = mpsc::channel(RELEASE_CLIENTS_MAX);
        let outputs = driver::Outputs::new(&self.config.cluster, id, Arc::clone(&counters));

        let self_issued = || Credentials::self_issued(&self.config.keys, &self.config.name, advertise);
        let credentials = watch::Sender::new(Arc::new(self.config.invited.clone().unwrap_or_else(self_issued)));
        let removals = watch::Sender::default();
        let access = Access { credentials: credentials.subscribe(), removals: removals.subscribe() };
        let inviter = Arc::new(Inviter::new(access.clone(), outputs.roster.subscribe()));

        let gossip = Gossip {
            id,
            roster: outputs.roster.subscribe(),
            join: outputs.join.subscribe(),
            keys: outputs.keys.subscribe(),
            spare_requests: outputs.spare_requests.clone(),
            counters,
            tunnels: Arc::default(),
            inviter,
            credentials,
            removals,
            indexes: outputs.indexes.subscribe(),
            release_clients: parking_lot::Mutex::new(Some(release_clients_rx)),
            has_keys: self.config.has_key(),
            commands,
        };

        let driver = driver::Driver {
            bound: self,
            secret,
            advertise,
            commands: commands_rx,
            outputs,
            access,
            tunnels: Arc::clone(&gossip.tunnels),
            inviter: Arc::clone(&gossip.inviter),
            release_clients,
        };
        std::thread::Builder::new()
            .name("gossip".to_owned())
            .spawn(move || driver.run())
            .context("cannot start the gossip thread")?;

        Ok(gossip)
    }

    fn check_advertise(&self, advertise: SocketAddr) -> anyhow::Result<()> {
        let ip = advertise.ip();
        anyhow::ensure!(
            !ip.is_unspecified() && !ip.is_multicast() && advertise.port() != 0,
            "other nodes cannot reach {advertise}: set node.advertise to an address that they can reach \
             (`scrimp addresses` lists this machine's)"
        );
        anyhow::ensure!(
            self.config.has_key() || ip.is_loopback(),
            "there is no cluster key, and {advertise} is not a loopback address: make a key with `scrimp keygen`"
        );
        Ok(())
    }
}

impl Gossip {
    /// Replaces the seeds: the addresses of possible members, as read from the seed stores.
    pub async fn set_seeds(&self, found: Vec<SocketAddr>) {
        self.command(Command::Input(Input::Seeds(found))).await;
    }

    /// Sends one join request to each of at most 16 addresses, except those of members. The seeds do not change.
    pub async fn request_join(&self, addresses: Vec<SocketAddr>) {
        self.command(Command::Input(Input::RequestJoin(addresses))).await;
    }

    /// Adds members that an earlier process of this node saw go down. The roster lists them without their applications,
    /// until they return or have been down for an hour.
    pub async fn remember(&self, vanished: Vec<Member>) {
        self.command(Command::Input(Input::Remember(vanished))).await;
    }

    /// Replaces the offer of this node. The caller must have checked it with [`Offer::check`].
    pub async fn set_offer(&self, offer: Offer) {
        self.command(Command::Input(Input::Offer(offer))).await;
    }

    /// Requests more tunnel connections from backends. A request is dropped if the gossip thread is busy, and may get
    /// lost in the network.
    pub fn request_spares(&self, requests: Vec<SpareRequest>) {
        let _ = self.commands.try_send(Command::Input(Input::RequestSpares(requests)));
    }

    /// Announces to the members whether this balancer is about to stop, so that they do not count on it.
    pub async fn set_stopping(&self, is_stopping: bool) {
        self.command(Command::Input(Input::Stopping(is_stopping))).await;
    }

    /// Announces the state of this node's deploys to the other members. They reject it unless it satisfies
    /// [`Deploys::is_within_limits`].
    pub async fn set_deploys(&self, deploys: Deploys) {
        self.command(Command::Input(Input::Deploys(deploys))).await;
    }

    /// Replaces this node's credential and encryption keys, and returns when the new ones are in use. Members that
    /// still share a key with this node lose no message. All other members are removed from its roster.
    ///
    /// # Errors
    /// If there are too many keys, or if this would change a node without a key to one with keys or the other way
    /// round. The old keys stay in use.
    pub async fn rekey(&self, credentials: Credentials) -> anyhow::Result<()> {
        let keys = &credentials.cluster_keys;
        anyhow::ensure!(keys.len() <= KEYS_MAX, "{} cluster keys, but at most {KEYS_MAX} are allowed", keys.len());

        let will_have_keys = *keys != [ClusterKey::PUBLIC];
        match (self.has_keys, will_have_keys) {
            (true, false) => anyhow::bail!("a node that runs with a cluster key needs a restart to run without one"),
            (false, true) => anyhow::bail!("a node that runs without a cluster key needs a restart to use one"),
            (false, false) => return Ok(()),
            (true, true) => {}
        }

        self.credentials.send_replace(Arc::new(credentials));
        let (done, finished) = oneshot::channel();
        self.command(Command::Rekey(done)).await;
        let _ = finished.await;
        Ok(())
    }

    /// Waits until each member has acknowledged the newest offer of this node, or has ignored all attempts to send it.
    /// Returns `false` if the timeout `limit` expires first.
    pub async fn wait_for_delivery(&self, limit: Duration) -> bool {
        let (done, finished) = oneshot::channel();
        self.command(Command::WaitForDelivery(done)).await;
        tokio::time::timeout(limit, finished).await.is_ok_and(|finished| finished.is_ok())
    }

    /// Sends each backend in `roster` this balancer's feedback about its applications. A backend without an entry in
    /// `feedback` gets empty feedback, which means that there are no problems.
    pub async fn send_feedback(&self, roster: Arc<Roster>, feedback: HashMap<NodeId, OfferFeedback>) {
        self.command(Command::Input(Input::OfferFeedback { roster, feedback })).await;
    }

    /// Replaces the documents on a topic, such as certificates, that other balancers can fetch from this one. Announces
    /// to them the new index, which lists these documents.
    pub async fn publish_documents(&self, topic: Topic, documents: Arc<Documents>) {
        self.command(Command::Documents(topic, documents)).await;
    }

    /// Fetches a document from another balancer. Without a digest, fetches its newest index about the topic.
    ///
    /// # Errors
    /// If the balancer does not respond, or no longer has the document.
    pub async fn fetch(&self, node: NodeId, topic: Topic, digest: Option<DocumentDigest>) -> Result<Vec<u8>, String> {
        let roster = self.roster.get();
        let member = roster.members.iter().find(|member| member.id == node).ok_or("the node is not a member")?;
        stream::fetch(member.address, &self.credentials.get(), topic, digest).await
    }

    /// Connects to the depot of the running balancer with this name, and proves this node's credential.
    ///
    /// # Errors
    /// If there is no such balancer, or it does not accept the connection in time. One without a depot closes it.
    pub async fn open_releases(&self, balancer: &NodeName) -> std::io::Result<ReleaseStream> {
        let roster = self.roster.get();
        let balancers = roster.members.iter().filter(|member| member.role == Some(Role::Balancer));
        let named = balancers.filter(|member| member.is_running() && member.name.as_ref() == Some(balancer));

        let member = named.max_by_key(|member| member.since);
        let unknown = || std::io::Error::new(std::io::ErrorKind::NotFound, "no running balancer has that name");
        self.open_releases_at(member.ok_or_else(unknown)?.address).await
    }

    /// Like [`Gossip::open_releases`], for the balancer with this address in the roster.
    ///
    /// # Errors
    /// If the balancer does not accept the connection in time.
    pub async fn open_releases_at(&self, address: SocketAddr) -> std::io::Result<ReleaseStream> {
        stream::open_releases(address, &self.credentials.get()).await
    }

    /// Returns the connections that nodes open to this balancer's depot. Only the first call gets them.
    pub fn take_release_clients(&self) -> Option<mpsc::Receiver<ReleaseClient>> {
        self.release_clients.lock().take()
    }

    /// Waits until all balancers have evaluated the newest offer of this backend, and returns a report of the problems
    /// that they have found with it. Returns `None` if that takes longer than `limit`.
    pub async fn wait_for_feedback(&self, limit: Duration) -> Option<JoinReport> {
        let (done, feedback) = oneshot::channel();
        self.command(Command::WaitForFeedback(done)).await;
        tokio::time::timeout(limit, feedback).await.ok()?.ok()
    }

    /// Sets the addresses of this machine that other nodes may reach, the preferred one first.
    pub async fn set_local_addresses(&self, addresses: Vec<IpAddr>) {
        self.command(Command::Input(Input::LocalAddresses(addresses))).await;
    }

    /// Advertises another address of this node from now on.
    pub async fn advertise(&self, address: SocketAddr) {
        self.command(Command::Input(Input::Advertise(address))).await;
    }

    /// Returns duplicates of the UDP and the TCP socket, for the process that replaces this one in an upgrade.
    ///
    /// # Errors
    /// If no file descriptor is free, or the gossip has stopped.
    pub async fn sockets(&self) -> std::io::Result<Vec<PassedSocket>> {
        let (done, sockets) = oneshot::channel();
        self.command(Command::Sockets(done)).await;
        sockets.await.unwrap_or_else(|_| Err(std::io::Error::other("the gossip has stopped")))
    }

    /// Stops sending and receiving until the returned value is dropped. For the other members, that is like a pause of
    /// the whole process.
    pub async fn pause(&self) -> Pause {
        let (resume, resumed) = oneshot::channel();
        let (done, paused) = oneshot::channel();
        self.command(Command::Pause { paused: done, resumed }).await;
        let _ = paused.await;
        Pause(Some(resume))
    }

    /// Leaves the cluster gracefully and stops the gossip. Returns when the other members were notified, after at most
    /// 2 s.
    pub async fn leave(&self) {
        let (done, finished) = oneshot::channel();
        self.command(Command::Leave(done)).await;
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, finished).await;
    }

    /// Returns a future that completes when the gossip has stopped: after [`Gossip::leave`], or because it failed.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let commands = self.commands.clone();
        async move { commands.closed().await }
    }

    async fn command(&self, command: Command) {
        // Ignore a failed send: it means that the gossip has stopped, and commands have no effect then.
        let _ = self.commands.send(command).await;
    }
}

/// Returns the address, but replaces `[::]` by `0.0.0.0` if the kernel has no IPv6.
fn without_missing_ipv6(bind: SocketAddr) -> SocketAddr {
    let is_missing = || Socket::new(Domain::IPV6, Type::DGRAM, Some(Protocol::UDP)).is_err();
    if bind.ip() == Ipv6Addr::UNSPECIFIED && is_missing() {
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, bind.port()))
    } else {
        bind
    }
}

/// Takes the inherited socket for this address, from systemd's socket activation or from an upgrade. `None` if there is
/// none.
fn take_inherited(kind: Type, address: SocketAddr) -> std::io::Result<Option<Socket>> {
    let Some(given) = inherited::take(kind, &address.into()) else { return Ok(None) };
    if address.ip() == Ipv6Addr::UNSPECIFIED && given.socket.only_v6()? {
        return Err(std::io::Error::other("systemd has opened it without IPv4 (BindIPv6Only= in the .socket unit)"));
    }

    given.socket.set_nonblocking(true)?;
    Ok(Some(given.socket))
}

fn bind_udp(address: SocketAddr) -> std::io::Result<UdpSocket> {
    if let Some(given) = take_inherited(Type::DGRAM, address)? {
        return Ok(given.into());
    }

    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Ignore a failure: the gossip also works with the default buffer size.
    let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    socket.set_nonblocking(true)?;

    socket.bind(&SockAddr::from(address))?;
    Ok(socket.into())
}

fn bind_tcp(address: SocketAddr) -> std::io::Result<TcpListener> {
    let limit_segments = |socket: &Socket| {
        if !address.ip().is_loopback() {
            // Ignore a failure: most network paths also work with the default segment size.
            let _ = socket.set_tcp_mss(listener::SEGMENT_BYTES_MAX);
        }
    };

    if let Some(given) = take_inherited(Type::STREAM, address)? {
        limit_segments(&given);
        return Ok(given.into());
    }

    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;

    socket.bind(&SockAddr::from(address))?;
    limit_segments(&socket);
    socket.listen(listener::BACKLOG)?;
    Ok(socket.into())
}

/// Explains why a socket cannot be bound, and what to do.
fn bind_error(kind: &str, address: SocketAddr, error: &std::io::Error) -> anyhow::Error {
    let hint = match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            "is another scrimp running here? Stop it, or set node.bind (--bind) to a free port"
        }
        std::io::ErrorKind::AddrNotAvailable => {
            "this machine does not have that address: set node.bind (--bind) to one that it has (`scrimp addresses` \
             lists them)"
        }
        _ => "set node.bind (--bind) to another address or port",
    };
    anyhow::anyhow!("cannot listen for gossip at {kind} {address}: {error}: {hint}")
}
