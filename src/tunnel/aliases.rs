//! The listeners at the aliases of tunnelled applications. Each relays its connections through the tunnel.
//!
//! nginx and HAProxy connect to them, and so does an old process after an upgrade. An alias listens only while its node has
//! a tunnel. Otherwise the connect is refused, so that nginx can send even a POST to another backend.
//!
//! The alias of a UDP application is a UDP socket, which the proxy uses too: see [`udp`].

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::app::Protocol;
use scrimp_model::pool::Pools;
use scrimp_model::tunnel::TunnelTarget;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::inherited::{self, PassedSocket};
use scrimp_sys::sock_diag::KernelSockets;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsStream;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::debug;

use crate::relay::{self, reset_on_close};
use crate::{Tunnels, udp};

/// Timeout for the backend to connect to the application. The client is connected already, so its own does not apply.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time until a failed bind or accept is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time without data from an application after which its responses count as complete.
const QUIET: Duration = Duration::from_secs(1);
/// Length of the listen queue. The kernel's `somaxconn` may lower it.
const BACKLOG: i32 = 4096;
/// Size of the receive buffer of a UDP alias.
const UDP_BUFFER_BYTES: usize = 1 << 20;
/// A connection takes 3 file descriptors. With one connection for every 4, the other parts of the node keep a quarter.
const DESCRIPTORS_PER_CONNECTION: u64 = 4;

const CANNOT_LISTEN: Kind = Kind::new("tunnel-alias", Alerting::Local("tunnel")).logged_after(QUIET);

/// The listeners of a balancer.
#[derive(Debug, Clone)]
pub struct AliasListeners {
    tunnels: Arc<Tunnels>,
    sockets: watch::Sender<Vec<(SocketAddr, AliasSocket)>>,
    relays: TaskTracker,
    udp_idle: watch::Sender<Duration>,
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

/// An alias that accepts connections until it is dropped.
struct Listening {
    socket: AliasSocket,
    target: watch::Sender<Arc<TunnelTarget>>,
    /// `None` for UDP. That task ends by itself when `target` is dropped.
    _task: Option<AbortOnDropHandle<()>>,
}

impl AliasListeners {
    /// Creates the listeners. They open when [`AliasListeners::run`] runs. `relays` gets one task for each connection.
    #[must_use]
    pub fn new(tunnels: Arc<Tunnels>, relays: TaskTracker, udp_idle: Duration) -> Self {
        Self { tunnels, sockets: watch::Sender::default(), relays, udp_idle: watch::Sender::new(udp_idle) }
    }

    /// Sets the time after which an idle UDP flow ends. A tunnel connection keeps its value until its last flow has ended.
    pub fn set_udp_idle(&self, udp_idle: Duration) {
        self.udp_idle.send_replace(udp_idle);
    }

    /// Listens at the aliases in `pools`. Dropping the future closes the listeners, but not their connections.
    pub async fn run(self, mut pools: watch::Receiver<Arc<Pools>>) {
        let _sockets = ClearOnDrop(&self);
        let (mut connected, mut open, mut room) = (self.tunnels.connected(), HashMap::new(), None);
        loop {
            let (pools_now, nodes) = (pools.get_and_update(), connected.get_and_update());
            let targets = pools_now.endpoints.iter().filter_map(|((_, alias), endpoint)| {
                Some(((*alias, endpoint.protocol == Protocol::Udp), endpoint.tunnel.as_ref()?))
            });
            let (mut last, mut problems) = (std::mem::take(&mut open), Vec::new());
            for (key @ (alias, is_udp), target) in targets.filter(|(_, target)| nodes.contains(&target.node)) {
                let known =
                    last.remove(&key).inspect(|known: &Listening| drop(known.target.send_replace(Arc::clone(target))));
                let listening = match known {
                    Some(known) => Ok(known),
                    None if is_udp => self.listen_udp(alias, target),
                    None => self.listen(alias, target, room.get_or_insert_with(connection_limit)),
                };
                match listening {
                    Ok(listening) => drop(open.insert(key, listening)),
                    Err(error) => problems.push(cannot_listen(alias, target, &error)),
                }
            }
            drop((last, pools_now));
            self.sockets.send_replace(open.iter().map(|((alias, _), one)| (*alias, one.socket.clone())).collect());
            let retry_at = (!problems.is_empty()).then(|| Instant::now() + RETRY_DELAY);
            CANNOT_LISTEN.set(problems);
            tokio::select! {
                Ok(()) = pools.changed() => {}
                Ok(()) = connected.changed() => {}
                () = sleep_until(retry_at) => {}
            }
        }
    }

    fn listen(&self, alias: SocketAddr, target: &Arc<TunnelTarget>, room: &Arc<Semaphore>) -> io::Result<Listening> {
        let (socket, (target, newest)) = (Arc::new(bind(alias)?), watch::channel(Arc::clone(target)));
        let task = tokio::spawn(self.clone().accept(Arc::clone(&socket), newest, Arc::clone(room)));
        Ok(Listening { socket: AliasSocket::Tcp(socket), target, _task: Some(AbortOnDropHandle::new(task)) })
    }

    fn listen_udp(&self, alias: SocketAddr, target: &Arc<TunnelTarget>) -> io::Result<Listening> {
        let (socket, (target, newest)) = (Arc::new(bind_udp(alias)?), watch::channel(Arc::clone(target)));
        let (tunnels, idle) = (Arc::clone(&self.tunnels), self.udp_idle.subscribe());
        self.relays.spawn(udp::forward(Arc::clone(&socket), tunnels, newest, idle));
        Ok(Listening { socket: AliasSocket::Udp(socket), target, _task: None })
    }

    async fn accept(self, socket: Arc<TcpListener>, target: watch::Receiver<Arc<TunnelTarget>>, room: Arc<Semaphore>) {
        while let Ok(permit) = Arc::clone(&room).acquire_owned().await {
            let Ok((client, _)) = socket.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let (tunnels, target) = (Arc::clone(&self.tunnels), target.get());
            self.relays.spawn(async move {
                if let Err(error) = serve(&tunnels, &target, client).await {
                    debug!(
                        "a connection to {} at {} through the tunnel has failed: {error}",
                        target.app, target.node_address
                    );
                }
                drop(permit);
            });
        }
    }

    /// Returns copies of the listening sockets, for the process that replaces this one.
    ///
    /// # Errors
    /// If all file descriptors are in use.
    pub fn sockets(&self) -> io::Result<Vec<PassedSocket>> {
        self.sockets.get().iter().map(|(_, socket)| PassedSocket::copy(socket, false)).collect()
    }

    /// Waits until the requests that are open now have their answers, and no application has sent data for 1 s. nginx
    /// keeps idle connections open, so a node that stops cannot wait for their end.
    pub async fn wait_until_quiet(&self) {
        let (began, mut kernel) = (Instant::now(), KernelSockets::default());
        while !self.relays.is_empty() {
            let aliases: Vec<SocketAddr> = self.sockets.get().iter().map(|(alias, _)| *alias).collect();
            kernel.update(aliases.iter().copied());
            let is_busy = aliases.iter().map(|alias| kernel.to(*alias)).any(|traffic| {
                traffic.oldest_wait.is_some_and(|sent| sent <= began + QUIET)
                    || traffic.heard.is_some_and(|heard| heard.elapsed() < QUIET)
            });
            if !is_busy {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Closes the published sockets when [`AliasListeners::run`] ends.
struct ClearOnDrop<'a>(&'a AliasListeners);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.sockets.send_replace(Vec::new());
    }
}

/// Returns one permit for each connection that may be open. Further ones wait in the listen queues.
fn connection_limit() -> Arc<Semaphore> {
    let connections = scrimp_sys::descriptors::raise_limit() / DESCRIPTORS_PER_CONNECTION;
    Arc::new(Semaphore::new(usize::try_from(connections).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)))
}

/// Takes the socket of the process before this one, or opens a new one.
fn bind(alias: SocketAddr) -> io::Result<TcpListener> {
    let socket = match inherited::take(Type::STREAM, &alias.into()) {
        Some(passed) => passed.socket,
        None => {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            // Accepted connections inherit these options.
            socket.set_tcp_nodelay(true)?;
            socket.set_out_of_band_inline(true)?;
            socket.bind(&alias.into())?;
            socket.listen(BACKLOG)?;
            socket
        }
    };
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket.into())
}

/// Like [`bind`], for a UDP application.
fn bind_udp(alias: SocketAddr) -> io::Result<UdpSocket> {
    let passed = inherited::take(Type::DGRAM, &alias.into());
    let socket = passed.map_or_else(|| std::net::UdpSocket::bind(alias), |passed| Ok(passed.socket.into()))?;
    // All flows share this buffer. The kernel's `rmem_max` may lower it.
    let _ = SockRef::from(&socket).set_recv_buffer_size(UDP_BUFFER_BYTES);
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

fn cannot_listen(alias: SocketAddr, target: &TunnelTarget, error: &io::Error) -> Problem {
    let text = format!("cannot listen at {alias} for the tunnel to {} at {}: {error}", target.app, target.node_address);
    Problem::new(alias, text).with_remedy(format!("let no other program use port {} of this machine", alias.port()))
}

/// Relays one connection. A failure reaches the client as a reset.
async fn serve(tunnels: &Tunnels, target: &TunnelTarget, mut client: TcpStream) -> io::Result<()> {
    // The reset also comes if this process exits, so that a cut response does not look complete.
    reset_on_close(&client);
    match timeout(OPEN_TIMEOUT, tunnels.open(target)).await? {
        Ok(mut tls) => {
            match &mut tls {
                TlsStream::Server(tls) => tls.get_mut().1.set_buffer_limit(None),
                TlsStream::Client(tls) => tls.get_mut().1.set_buffer_limit(None),
            }
            let copied = relay::copy(&mut tls, &mut client).await;
            copied.inspect_err(|_| reset_on_close(&tls.get_ref().0.tcp))?;
        }
        // A newer process has taken over since the accept, and listens at the same address.
        Err(error) if error.kind() == io::ErrorKind::NotConnected => {
            let mut successor = TcpStream::connect(client.local_addr()?).await?;
            successor.set_nodelay(true)?;
            let copied = tokio::io::copy_bidirectional(&mut client, &mut successor).await;
            copied.inspect_err(|_| reset_on_close(&successor))?;
        }
        Err(error) => return Err(error),
    }
    SockRef::from(&client).set_linger(None)
}
