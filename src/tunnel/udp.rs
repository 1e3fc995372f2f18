//! Forwards UDP applications through the tunnel. On the balancer, each of them has a loopback address of its own, its
//! alias.
//!
//! The balancer has a UDP socket at the application's alias. The proxy and nginx send there as to any backend, each
//! flow from its own socket. One tunnel connection carries all flows in frames. On the backend, each flow has its own
//! socket again, so the application can tell its clients apart.
//!
//! The connection begins with 4 bytes from the balancer: the idle timeout of a flow in seconds, big-endian. The
//! balancer opens the connection for the first datagram, and closes it when the last flow has expired.

mod drops;
mod flows;
mod frame;
mod link;

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, RawFd};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use scrimp_model::app::{IpProtocol, Protocol};
use scrimp_model::tunnel::{TunnelTarget, UDP_UPGRADE_GRACE};
use scrimp_sys::descriptors::{self, Purpose};
use scrimp_sys::watch::Watched as _;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Interest};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

#[cfg(any(test, feature = "testing"))]
pub use self::frame::check_frames;
use self::frame::{Flow, REFUSED};
use self::link::Link;
use crate::aliases::connection::Destination;
use crate::aliases::gate::Gate;
use crate::relay::source_for;
use crate::wire::{Status, send_status};
use crate::{Tunnels, raise_descriptor_limit};

/// Buffer size, larger than any datagram.
const DATAGRAM_BYTES: usize = 64 * 1024;

/// Maximum number of UDP flows in one tunnel connection. Each takes one of the backend's 28,232 ephemeral ports.
const FLOWS_MAX: usize = 8192;

/// The UDP flows of one tunnel connection may use at most the backend's hard limit of file descriptors divided by this
/// number.
const DESCRIPTORS_PART: u64 = 8;

/// Once the sockets of UDP flows bring the process to this many open file descriptors, it raises its soft limit, which
/// is usually 1,024. Programs that the backend starts after that inherit the raised limit.
const MANY_DESCRIPTORS: RawFd = 128;

/// Timeout for the tunnel connection to open. The datagrams wait in the socket meanwhile.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// Time without an acknowledgement after which the tunnel connection is replaced. A dead connection stalls all UDP
/// flows, and keepalive does not notice a dead path while data is unacknowledged.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the balancer's loopback socket for a tunnelled application refuses datagrams, after the application has
/// refused one or the tunnel has failed.
const REFUSAL_TIME: Duration = Duration::from_millis(250);

/// How long responses are still delivered after the backend behind a loopback alias has changed or is gone. New
/// datagrams wait in the socket meanwhile.
const LAST_RESPONSES_TIME: Duration = Duration::from_secs(1);

/// How long a local sender stays permitted to send datagrams into a tunnel before the balancer checks again which user
/// owns its socket. The socket may have been closed, and another user may have taken its port.
const ADMISSION_TIME: Duration = Duration::from_secs(1);

/// Forwards the datagrams that arrive at an alias to `target`, and the responses back. A flow expires after the time
/// `idle` without a datagram. When the sender of `target` is dropped, it delivers the last responses and returns.
pub(crate) async fn forward(
    alias: Arc<UdpSocket>,
    gate: Arc<Gate>,
    tunnels: Arc<Tunnels>,
    mut target: watch::Receiver<Destination>,
    idle: watch::Receiver<Duration>,
) {
    while target.has_changed().is_ok() && !tunnels.is_closed() {
        let current = target.get().target;
        let outdated = async {
            let _ = target.wait_for(|newest| newest.target != current).await;
        };

        if let Err(error) = connect_and_forward(&alias, &gate, &tunnels, &current, &idle, outdated).await
            && !tunnels.is_closed()
        {
            debug!("a tunnel connection to {} has failed: {error}", describe(&current));

            // Refuse datagrams for a moment, so that the proxy sends the next ones to another backend. Discard the
            // queued datagrams, which are stale by now.
            let _refusing = Refusing::begin(&alias);
            let stale = std::iter::from_fn(|| alias.try_recv_from(&mut []).ok()).count();
            drops::record(stale, &describe(&current), error);
            sleep(REFUSAL_TIME).await;
        }
    }
}

fn describe(target: &TunnelTarget) -> String {
    format!("{} at {}", target.app, target.node_address)
}

/// Waits for a datagram, opens a tunnel connection, and forwards through it until the last flow has expired or
/// `outdated` completes.
async fn connect_and_forward(
    alias: &UdpSocket,
    gate: &Gate,
    tunnels: &Tunnels,
    target: &TunnelTarget,
    idle: &watch::Receiver<Duration>,
    outdated: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut outdated = pin!(outdated);
    let open = async {
        alias.peek_sender().await?;
        Box::pin(tunnels.open_within(target, OPEN_TIMEOUT)).await
    };
    let mut stream = tokio::select! {
        stream = open => Box::new(stream?),
        () = &mut outdated => return Ok(()),
    };

    let _ = SockRef::from(&stream.get_ref().0.tcp).set_tcp_user_timeout(Some(ACK_TIMEOUT));
    let seconds = u32::try_from(idle.get().as_secs().saturating_add(1)).unwrap_or(u32::MAX);
    stream.write_u32(seconds).await?;

    let link = Link::new(describe(target), FLOWS_MAX);
    let refused = Notify::new();
    let deliver = |flow, datagram: &[u8]| {
        if flow == REFUSED {
            refused.notify_waiters();
            return;
        }

        // Deliver only to known flows, so that a backend cannot reach other sockets of this machine.
        if link.flows.lock().touch(flow, Instant::now()).is_some() {
            let _ = SockRef::from(alias).send_to(datagram, &flow.into());
        }
    };

    let pass_on_refusals = async {
        loop {
            refused.notified().await;
            let _refusing = Refusing::begin(alias);
            sleep(REFUSAL_TIME).await;
        }
    };

    let use_alias = async {
        tokio::select! {
            failed = read_alias(alias, gate, &link) => return failed,
            () = async { while link.sweep(Duration::from_secs(seconds.into())).await {} } => return Ok(()),
            () = pass_on_refusals => {}
            () = outdated => {}
        }

        // The backend behind this loopback socket has changed or is gone. Keep the tunnel connection open for the
        // responses that are still on their way.
        sleep(if tunnels.is_closed() { UDP_UPGRADE_GRACE } else { LAST_RESPONSES_TIME }).await;
        Ok(())
    };

    tokio::select! {
        ended = link.run(&mut stream, deliver) => return ended.and_then(|()| Err(ErrorKind::UnexpectedEof.into())),
        ended = use_alias => ended?,
    }

    let _ = timeout(REFUSAL_TIME, stream.shutdown()).await;
    Ok(())
}

/// Reads datagrams from `alias`, the loopback socket that stands for a tunnelled application. Queues them for the
/// tunnel if `gate` admits their sender. For each flow, `link` stores when it was last admitted.
async fn read_alias(alias: &UdpSocket, gate: &Gate, link: &Link<Instant>) -> io::Result<()> {
    let mut buffer = vec![0; DATAGRAM_BYTES];
    let own = alias.local_addr()?;

    loop {
        let (length, SocketAddr::V4(flow)) = alias.recv_from(&mut buffer).await? else { continue };

        let mut flows = link.flows.lock();
        let now = Instant::now();
        let needs_admission = flows.touch(flow, now).is_none_or(|admitted| now - *admitted >= ADMISSION_TIME);
        if needs_admission {
            flows.remove(flow);
            if !gate.admits(IpProtocol::Udp, flow.into(), own, false) {
                continue;
            }
            flows.add(flow, now, now);
        }

        link.send(flow, &buffer[..length]);
    }
}

/// While this guard exists, the kernel rejects datagrams to the loopback socket of a tunnelled application with "port
/// unreachable", as the application's machine would without the tunnel. The proxy and nginx then choose another
/// backend.
struct Refusing<'a>(&'a UdpSocket);

impl<'a> Refusing<'a> {
    fn begin(alias: &'a UdpSocket) -> Self {
        // Connect the socket to itself. It then receives from no other address, but keeps its port.
        let _ = alias.local_addr().and_then(|own| SockRef::from(alias).connect(&own.into()));
        Self(alias)
    }
}

impl Drop for Refusing<'_> {
    fn drop(&mut self) {
        let _ = rustix::net::connect_unspec(self.0);
    }
}

/// A flow on the backend. Dropping it closes its socket.
#[derive(Debug)]
struct LocalFlow {
    socket: Arc<UdpSocket>,
    _reader: AbortOnDropHandle<()>,
}

/// Forwards the datagrams of a tunnel connection to the application at `address`, and the responses back. Returns when
/// the connection has closed.
pub(crate) async fn serve(mut stream: impl AsyncRead + AsyncWrite + Unpin, address: SocketAddr) -> io::Result<()> {
    send_status(&mut stream, Status::Connected).await?;
    let idle = Duration::from_secs(stream.read_u32().await?.into());

    let descriptors = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX) / DESCRIPTORS_PART;
    let flows_max = descriptors.min(FLOWS_MAX as u64) as usize;
    let link = Arc::new(Link::<LocalFlow>::new(address.to_string(), flows_max));

    let deliver = |flow, datagram: &[u8]| {
        let mut flows = link.flows.lock();
        let now = Instant::now();
        if flows.touch(flow, now).is_none() {
            match LocalFlow::open(flow, address, &link) {
                Ok(local) => flows.add(flow, local, now),
                // No file descriptor or port is free. Drop this datagram, and evict a flow to make room for the next
                // one.
                Err(error) => {
                    drops::record(1, &address.to_string(), error);
                    flows.evict();
                }
            }
        }

        // Send directly on the socket. tokio's `try_send` would drop the first datagram, because tokio learns only
        // later that a new socket is writable.
        let sent = flows.touch(flow, now).map(|local| SockRef::from(&*local.socket).send(datagram));
        if sent.is_some_and(|sent| sent.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)) {
            link.send(REFUSED, &[]);
        }
    };

    tokio::select! {
        ended = link.run(stream, deliver) => ended,
        never = async { loop { link.sweep(idle).await; } } => never,
    }
}

impl LocalFlow {
    fn open(flow: Flow, address: SocketAddr, link: &Arc<Link<Self>>) -> io::Result<Self> {
        let any = if address.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
        let socket = std::net::UdpSocket::bind(source_for(Protocol::Udp, address).unwrap_or(any))?;

        // The kernel assigns the lowest free file descriptor, so its number shows how many are open.
        if socket.as_raw_fd() >= MANY_DESCRIPTORS {
            raise_descriptor_limit();
        }
        descriptors::check(&socket, Purpose::Client)?;

        socket.connect(address)?;
        socket.set_nonblocking(true)?;
        let socket = Arc::new(UdpSocket::from_std(socket)?);

        let reader = tokio::spawn(read_responses(flow, Arc::clone(&socket), Arc::downgrade(link)));
        Ok(Self { socket, _reader: AbortOnDropHandle::new(reader) })
    }
}

/// Queues the application's responses on one flow for the tunnel, and reports refused datagrams to the balancer.
async fn read_responses(flow: Flow, socket: Arc<UdpSocket>, link: Weak<Link<LocalFlow>>) {
    // Keep the buffer on the stack and out of the future, so that an idle flow needs no memory for it.
    let read_one = || {
        let mut buffer = [0; DATAGRAM_BYTES];
        let length = io::Read::read(&mut &*SockRef::from(&*socket), &mut buffer)?;
        if let Some(link) = link.upgrade() {
            link.flows.lock().touch(flow, Instant::now());
            link.send(flow, &buffer[..length]);
        }
        Ok(())
    };

    loop {
        match socket.async_io(Interest::READABLE | Interest::ERROR, read_one).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                if let Some(link) = link.upgrade() {
                    link.send(REFUSED, &[]);
                }
            }
            // Keep reading after other errors: they concern a datagram that was sent earlier, not the socket.
            Ok(()) | Err(_) => {}
        }
    }
}
