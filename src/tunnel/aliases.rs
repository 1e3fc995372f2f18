//! The listeners at the aliases: the loopback addresses at which a balancer's machine reaches tunnelled applications.
//! Each listener relays its connections through the tunnel.
//!
//! nginx and HAProxy connect to the aliases, and so does an old process after an upgrade. An alias listens only while
//! its node has a tunnel. Otherwise the connect is refused, so that nginx can retry even a POST at another backend. An
//! alias stays open for 10 s after its endpoint has left the pools, because nginx uses it until it has reloaded. If the
//! endpoint has left because its node has a new key, the old alias uses the new tunnel meanwhile.
//!
//! In generate mode, the old and the new program of a deploy share one alias. The listener then follows the pools from
//! one to the other, and [`connection`] moves its keep-alive connections.
//!
//! The alias of a UDP application is a UDP socket, which the proxy uses too: see [`udp`].
//!
//! Other users of the machine cannot exploit an alias. `gate` refuses their connections. If another user's process
//! listens at an alias, the pools are notified and choose a different alias.

pub(crate) mod connection;
mod exchange;
pub(crate) mod gate;
mod kept;
pub(crate) mod slots;

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use scrimp_model::app::{APPS_MAX, IpProtocol, Transport};
use scrimp_model::member::NodeId;
use scrimp_model::name::NodeName;
use scrimp_model::pass::PassDigest;
use scrimp_model::tunnel::TunnelTarget;
use scrimp_pools::pool::{Endpoint, Pools};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::inherited::{self, PassedSocket};
use scrimp_sys::sock_diag::KernelSockets;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::debug;

use self::connection::{Destination, serve};
use self::gate::{ExternalProxy, Gate};
use self::slots::{Slots, share_of};
use crate::relay::reset_on_close;
use crate::socket::KEEPALIVE;
use crate::{Tunnels, udp};

/// How long the loopback alias of a tunnelled endpoint stays open after that endpoint has left the pools. That gives
/// nginx time to check and reload its configuration.
const LINGER: Duration = Duration::from_secs(10);

/// Delay before a failed bind or accept is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Interval for checking whether another process has bound one of the tunnel's loopback aliases at which this process
/// is not listening.
const TAKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// If an application has sent no data for this long, its responses are assumed to be complete.
const QUIET: Duration = Duration::from_secs(1);

/// Length of the listen queue. The kernel's `somaxconn` may lower it.
pub(crate) const BACKLOG: i32 = 4096;

/// Size of the receive buffer of a UDP socket at a loopback alias.
const UDP_BUFFER_BYTES: usize = 1 << 20;

/// One connection is allowed for every 4 file descriptors of the process. A connection takes 3, so a quarter remains
/// for the rest of the node.
const DESCRIPTORS_PER_CONNECTION: u64 = 4;

/// The lowest port that a process can bind without privileges.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

const CANNOT_LISTEN: Kind = Kind::new("tunnel-alias", Alerting::Local("tunnel")).logged_after(QUIET);

/// A balancer's listeners at the aliases: the loopback addresses that lead through the tunnel to applications.
#[derive(Debug, Clone)]
pub struct AliasListeners {
    tunnels: Arc<Tunnels>,
    sockets: watch::Sender<Vec<Published>>,
    relays: TaskTracker,
    udp_idle: watch::Sender<Duration>,
    gate: Arc<Gate>,
    /// Limits the number of connections. It is created lazily, for the first TCP listener, because creating it raises
    /// the process's limit of file descriptors.
    pub(crate) slots: Arc<OnceLock<Arc<Slots>>>,
    /// How long a loopback alias stays open after its tunnelled endpoint has left the pools: [`LINGER`], except in
    /// tests.
    pub(crate) linger: Duration,
}

/// The listening socket at a loopback alias. [`AliasListeners::run`] publishes it, so that other methods can use it,
/// for example to pass it to the new process in an upgrade.
#[derive(Debug, Clone)]
struct Published {
    alias: SocketAddr,
    socket: AliasSocket,
    is_in_pools: bool,
}

#[derive(Debug, Clone)]
enum AliasSocket {
    Tcp(Arc<TcpListener>),
    Udp(Arc<UdpSocket>),
}

impl AsFd for AliasSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Tcp(socket) => socket.as_fd(),
            Self::Udp(socket) => socket.as_fd(),
        }
    }
}

impl AliasSocket {
    /// Returns a handle that shows whether the socket is still open.
    fn downgrade(&self) -> Weak<dyn Send + Sync> {
        match self {
            Self::Tcp(socket) => Arc::<TcpListener>::downgrade(socket),
            Self::Udp(socket) => Arc::<UdpSocket>::downgrade(socket),
        }
    }
}

/// The address of a tunnelled application's loopback alias, and the protocol of its socket.
type Key = (SocketAddr, IpProtocol);

/// The listener at a tunnelled application's loopback alias. It accepts connections until it is dropped.
struct Listening {
    socket: AliasSocket,
    destination: watch::Sender<Destination>,
    /// The id and the name of the node at the far end of the tunnel. Unlike its credential, they stay the same when the
    /// node gets a new backend key.
    node: (NodeId, NodeName),
    /// Whether every process of this machine can reach the application through the balancer's listen port, so that
    /// connecting directly to this loopback alias gains an attacker nothing. See [`is_open_to_this_machine`].
    is_open: watch::Sender<bool>,
    /// When this listener closes. `None` while the tunnelled endpoint behind it is still in the pools.
    closes_at: Option<Instant>,
    /// The task that accepts TCP connections. `None` for UDP, whose task exits by itself when `destination` is dropped.
    _task: Option<AbortOnDropHandle<()>>,
}

fn node_of(endpoint: &Endpoint) -> (NodeId, NodeName) {
    (endpoint.node, endpoint.node_name.clone())
}

/// The result of [`AliasListeners::open_aliases`].
#[derive(Default)]
struct Opened {
    listening: HashMap<Key, Listening>,
    /// The loopback aliases that could not be bound, each with the problem to show in the status.
    failures: Vec<(Key, Problem)>,
    /// The loopback aliases that this process does not bind because their node has no tunnel. Any other user could
    /// therefore bind them.
    closed: Vec<Key>,
}

/// Points each `former` listener to the `current` tunnel target for the same application on the same node. A node that
/// gets a new backend key may also get new loopback aliases, and this keeps its old ones working.
fn follow_new_keys(former: &HashMap<Key, Listening>, current: &HashMap<Key, Listening>) {
    for old in former.values() {
        let last = old.destination.get().target;
        let mut of_node = current.values().filter(|new| new.node == old.node).map(|new| new.destination.get());
        if let Some(destination) = of_node.find(|new| new.target.app == last.app && new.target.port == last.port) {
            old.destination.send_if_new(destination);
        }
    }
}

impl AliasListeners {
    /// Creates the listeners. They open when [`AliasListeners::run`] runs. `relays` gets one task for each connection.
    #[must_use]
    pub fn new(tunnels: Arc<Tunnels>, relays: TaskTracker, udp_idle: Duration) -> Self {
        Self {
            tunnels,
            sockets: watch::Sender::default(),
            relays,
            udp_idle: watch::Sender::new(udp_idle),
            gate: Arc::default(),
            slots: Arc::default(),
            linger: LINGER,
        }
    }

    /// Sets the time after which an idle UDP flow expires. An open tunnel connection keeps the old value until its last
    /// flow has expired.
    pub fn set_udp_idle(&self, udp_idle: Duration) {
        self.udp_idle.send_replace(udp_idle);
    }

    /// Allows nginx or HAProxy to connect to the aliases, in generate mode. Root and the user of this process may
    /// always connect.
    pub fn set_external_proxy(&self, proxy: Option<ExternalProxy>) {
        self.gate.set(proxy);
    }

    /// Waits until a process is refused because of its user. Returns at once if one was since the last call.
    pub async fn next_refusal(&self) {
        self.gate.refused.notified().await;
    }

    /// Listens at the loopback aliases of the tunnelled endpoints in `pools`, and publishes in `taken` the aliases that
    /// another process has bound. Dropping the future closes the listeners, but not their connections.
    pub async fn run(self, mut pools: watch::Receiver<Arc<Pools>>, taken: watch::Sender<Arc<HashSet<SocketAddr>>>) {
        let _sockets = ClearOnDrop(&self);
        let mut connected = self.tunnels.connected();
        let mut open = HashMap::<Key, Listening>::new();
        // Weak handles to the sockets that this process has bound, to tell them from those of other processes. A socket
        // may stay bound for a moment after its listener is removed from `open`.
        let mut own = HashMap::new();
        // The loopback aliases that another process has bound.
        let mut foreign = HashSet::<Key>::new();

        loop {
            let current_pools = pools.get_and_update();
            let nodes = connected.get_and_update();
            let mut former = std::mem::take(&mut open);
            let Opened { listening, failures, closed } = self.open_aliases(&current_pools, &nodes, &mut former);
            drop(current_pools);
            open = listening;
            own.extend(open.iter().map(|(key, listening)| (*key, listening.socket.downgrade())));

            // Keep listening for a while for endpoints that have left the pools, unless their node has lost its tunnel.
            let now = Instant::now();
            follow_new_keys(&former, &open);
            former.retain(|_, listening| nodes.contains(&listening.destination.get().target.node));
            open.extend(self.lingering(former, now));
            self.publish(&open);

            // Report the loopback aliases that another process has bound, so that the next pools give their endpoints
            // different addresses.
            own.retain(|_, socket| socket.strong_count() > 0);
            foreign.extend(failures.iter().map(|(key, _)| key).chain(&closed));
            foreign.retain(|key| !own.contains_key(key) && is_taken(*key));
            taken.send_if_new(Arc::new(foreign.iter().map(|(alias, _)| *alias).collect()));

            let check_at = (!closed.is_empty() || !foreign.is_empty()).then(|| now + TAKEN_CHECK_INTERVAL);
            let retry_at = (!failures.is_empty()).then(|| now + RETRY_DELAY);
            let due = open.values().filter_map(|listening| listening.closes_at).chain(retry_at).chain(check_at).min();

            // Do not show a problem in the status for a loopback alias that another process has bound, because its
            // endpoint gets a different address.
            let unresolved = failures.into_iter().filter(|(key, _)| !foreign.contains(key));
            CANNOT_LISTEN.set(unresolved.map(|(_, problem)| problem));

            tokio::select! {
                Ok(()) = pools.changed() => {}
                Ok(()) = connected.changed() => {}
                () = sleep_until(due) => {}
            }
        }
    }

    /// Listens at the loopback alias of each endpoint in `pools` whose node has a tunnel. A listener that already
    /// exists is moved out of `former`, which is left with the listeners that are no longer needed.
    fn open_aliases(
        &self,
        pools: &Pools,
        connected: &HashSet<PassDigest>,
        former: &mut HashMap<Key, Listening>,
    ) -> Opened {
        let mut opened = Opened::default();
        for (alias, endpoint) in pools.endpoints_by_alias() {
            let Some(target) = &endpoint.tunnel else { continue };
            let key = (alias, endpoint.protocol.transport().ip_protocol());

            if !connected.contains(&target.node) {
                // Without a tunnel, the loopback alias stays unbound. But nginx may still send requests there as a last
                // resort, so the caller must check that no other user binds it.
                if alias.port() >= FIRST_UNPRIVILEGED_PORT {
                    opened.closed.push(key);
                }
                continue;
            }

            match former.remove(&key).map_or_else(|| self.listen(key, endpoint, target), Ok) {
                Ok(listening) => {
                    listening.destination.send_if_new(Destination::new(endpoint, target));
                    listening.is_open.send_replace(is_open_to_this_machine(endpoint, pools));
                    opened.listening.insert(key, Listening { closes_at: None, node: node_of(endpoint), ..listening });
                }
                Err(error) => opened.failures.push((key, cannot_listen(alias, target, &error))),
            }
        }
        opened
    }

    fn publish(&self, open: &HashMap<Key, Listening>) {
        let sockets = open.iter().map(|((alias, _), listening)| Published {
            alias: *alias,
            socket: listening.socket.clone(),
            is_in_pools: listening.closes_at.is_none(),
        });
        self.sockets.send_replace(sockets.collect());
    }

    /// Returns those of the `former` listeners, whose endpoints have left the pools, that stay open for a grace period.
    /// Keeps at most the newest [`APPS_MAX`] for each node, which is the number of applications that one offer can
    /// have.
    fn lingering(&self, former: HashMap<Key, Listening>, now: Instant) -> Vec<(Key, Listening)> {
        let mut former = Vec::from_iter(former);
        former.retain_mut(|(_, listening)| now < *listening.closes_at.get_or_insert(now + self.linger));

        let mut counts = HashMap::<_, usize>::new();
        former.sort_by_key(|(_, listening)| std::cmp::Reverse(listening.closes_at));
        former.retain(|(_, listening)| {
            let count = counts.entry(listening.destination.get().target.node).or_default();
            *count += 1;
            *count <= APPS_MAX
        });
        former
    }

    fn listen(&self, (alias, protocol): Key, endpoint: &Endpoint, target: &Arc<TunnelTarget>) -> io::Result<Listening> {
        let (destination, newest) = watch::channel(Destination::new(endpoint, target));
        let is_open = watch::Sender::new(false);

        let (socket, task) = if protocol == IpProtocol::Udp {
            let socket = Arc::new(bind_udp(alias)?);
            let tunnels = Arc::clone(&self.tunnels);
            let gate = Arc::clone(&self.gate);
            self.relays.spawn(udp::forward(Arc::clone(&socket), gate, tunnels, newest, self.udp_idle.subscribe()));
            (AliasSocket::Udp(socket), None)
        } else {
            let socket = Arc::new(bind(alias)?);
            let task = tokio::spawn(self.clone().accept(Arc::clone(&socket), alias, newest, is_open.subscribe()));
            (AliasSocket::Tcp(socket), Some(AbortOnDropHandle::new(task)))
        };

        Ok(Listening { socket, destination, node: node_of(endpoint), is_open, closes_at: None, _task: task })
    }

    async fn accept(
        self,
        socket: Arc<TcpListener>,
        alias: SocketAddr,
        destination: watch::Receiver<Destination>,
        is_open: watch::Receiver<bool>,
    ) {
        let slots = self.slots.get_or_init(slots_for_descriptors);

        loop {
            let Ok((client, from)) = socket.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };

            // Make a reset the default way to close. It then also happens if this process exits, so that a truncated
            // response does not look complete.
            reset_on_close(&client);

            // The access check finds the client's Unix user by looking up its source port. Check for a reset before and
            // after that, because another user's socket may have taken the port of a reset connection.
            let is_reset = || client.peer_addr().is_err();
            if is_reset() || !self.gate.admits(IpProtocol::Tcp, from, alias, is_open.get()) || is_reset() {
                continue;
            }

            let tunnels = Arc::clone(&self.tunnels);
            let newest = destination.clone();
            let target = destination.get().target;

            // While this waits for a free slot, further clients stay in the listen queue.
            let slot = slots.take(share_of(target.node).site(&target.app)).await;
            self.relays.spawn(async move {
                if let Err(error) = serve(&tunnels, newest, client, &slot).await {
                    debug!(
                        "a connection to {} at {} through the tunnel has failed: {error}",
                        target.app, target.node_address
                    );
                }
            });
        }
    }

    /// Returns copies of the listening sockets, for the process that replaces this one.
    ///
    /// # Errors
    /// If all file descriptors are in use.
    pub fn sockets(&self) -> io::Result<Vec<PassedSocket>> {
        // Skip the listeners whose endpoints have left the pools. The new process waits until its own pools have an
        // endpoint for each socket that it gets, and these would never appear.
        self.sockets
            .get()
            .iter()
            .filter(|published| published.is_in_pools)
            .map(|published| PassedSocket::copy(&published.socket, false))
            .collect()
    }

    /// Waits until the loopback aliases of all endpoints that have left the pools are closed. An upgrade needs that,
    /// because [`Self::sockets`] does not pass such aliases to the new process.
    pub async fn wait_until_none_lingers(&self) {
        let _ = self.sockets.subscribe().wait_for(|sockets| sockets.iter().all(|one| one.is_in_pools)).await;
    }

    /// Waits until the requests that are open now have got their responses, and no application has sent data for 1 s. A
    /// stopping node cannot wait for the connections to close instead, because nginx keeps idle ones open.
    pub async fn wait_until_quiet(&self) {
        let began = Instant::now();
        let mut kernel = KernelSockets::default();

        while !self.relays.is_empty() {
            let aliases: Vec<SocketAddr> = self.sockets.get().iter().map(|published| published.alias).collect();
            kernel.update(aliases.iter().copied());

            let is_busy = aliases.iter().map(|alias| kernel.to(*alias)).any(|traffic| {
                traffic.oldest_wait.is_some_and(|sent| sent <= began + QUIET)
                    || traffic.last_received.is_some_and(|last_received| last_received.elapsed() < QUIET)
            });
            if !is_busy {
                return;
            }

            sleep(RETRY_DELAY).await;
        }
    }
}

/// A guard that closes the listening sockets at the loopback aliases when the future of [`AliasListeners::run`] is
/// dropped.
struct ClearOnDrop<'a>(&'a AliasListeners);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.sockets.send_replace(Vec::new());
    }
}

/// Raises the limit of file descriptors, and returns as many connection slots as it allows.
fn slots_for_descriptors() -> Arc<Slots> {
    let connections = scrimp_sys::descriptors::raise_limit() / DESCRIPTORS_PER_CONNECTION;
    Arc::new(Slots::new(usize::try_from(connections).unwrap_or(usize::MAX)))
}

/// Whether an attacker on this machine gains nothing by connecting directly to an application's loopback alias. That is
/// so for a TCP application that every local process can reach through the balancer's listen port anyway, unless it
/// trusts client addresses in PROXY protocol headers.
fn is_open_to_this_machine(Endpoint { protocol, settings, .. }: &Endpoint, pools: &Pools) -> bool {
    let admits_localhost =
        settings.root.clients.as_ref().is_none_or(|clients| pools.list_admits(clients, Ipv4Addr::LOCALHOST.into()));
    protocol.transport() == Transport::Tcp && settings.proxy_protocol.is_none() && admits_localhost
}

/// Whether another socket is bound to a loopback alias. Ignores a socket that this process has inherited in an upgrade.
fn is_taken((alias, protocol): Key) -> bool {
    let kind = if protocol == IpProtocol::Udp { Type::DGRAM } else { Type::STREAM };
    let bind = || {
        let socket = Socket::new(Domain::IPV4, kind, None)?;
        socket.set_reuse_address(protocol == IpProtocol::Tcp)?;
        socket.bind(&alias.into())
    };

    !inherited::has(kind, &alias.into()) && bind().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Listens for TCP connections at a loopback alias. Uses the socket inherited from the previous process, if there is
/// one.
fn bind(alias: SocketAddr) -> io::Result<TcpListener> {
    let socket = match inherited::take(Type::STREAM, &alias.into()) {
        Some(passed) => passed.socket,
        None => {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            // Set these options on the listener, so that each accepted connection inherits them.
            socket.set_tcp_nodelay(true)?;
            socket.set_out_of_band_inline(true)?;
            socket.set_tcp_keepalive(&KEEPALIVE)?;

            socket.bind(&alias.into())?;
            socket.listen(BACKLOG)?;
            socket
        }
    };

    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket.into())
}

/// Binds a UDP socket to a loopback alias. Uses the socket inherited from the previous process, if there is one.
fn bind_udp(alias: SocketAddr) -> io::Result<UdpSocket> {
    let passed = inherited::take(Type::DGRAM, &alias.into());
    let socket = passed.map_or_else(|| std::net::UdpSocket::bind(alias), |passed| Ok(passed.socket.into()))?;

    // Enlarge the receive buffer, because all flows share it. The kernel's `rmem_max` may cap the size.
    let _ = SockRef::from(&socket).set_recv_buffer_size(UDP_BUFFER_BYTES);

    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

fn cannot_listen(alias: SocketAddr, target: &TunnelTarget, error: &io::Error) -> Problem {
    let text = format!("cannot listen at {alias} for the tunnel to {} at {}: {error}", target.app, target.node_address);
    Problem::new(alias, text)
}
