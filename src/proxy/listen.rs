//! Opens the listening sockets for TCP and UDP, and explains why a port cannot be opened.

pub(crate) mod manager;
pub(crate) mod probe;

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::num::NonZeroU32;
use std::sync::Arc;

use nix::sys::socket::{setsockopt, sockopt};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use scrimp_model::Failure;
use scrimp_model::app::IpProtocol;
use scrimp_model::name::Port;
use scrimp_sys::inherited;
use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::procfs::{self, SocketOwner};
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};

use crate::upstream::connect::{keep_alive, set_options};

/// The listen backlog: how many clients may wait to be accepted. The kernel lowers it to net.core.somaxconn (4,096 on
/// Linux).
const BACKLOG: i32 = 4096;

/// An open listen port at one address.
#[derive(Debug, Clone)]
pub(super) struct ListenSocket {
    pub(super) port: Port,
    pub(super) socket: Listening,
    /// Whether systemd keeps the sockets open too, in which case this process cannot close the port. See
    /// [`scrimp_sys::inherited`].
    is_kept: bool,
}

impl ListenSocket {
    /// Copies the file descriptors of the port, for the process that replaces this one.
    pub(super) fn copy(&self) -> io::Result<Vec<PassedSocket>> {
        match &self.socket {
            Listening::Tcp(socket) => Ok(vec![PassedSocket::copy(socket, self.is_kept)?]),
            Listening::Udp(sockets) => sockets.iter().map(|socket| PassedSocket::copy(socket, self.is_kept)).collect(),
        }
    }
}

/// The sockets of a listen port.
#[derive(Debug, Clone)]
pub(super) enum Listening {
    /// One socket for all workers.
    Tcp(Arc<TcpListener>),
    /// One socket for each worker.
    Udp(Arc<Vec<Arc<UdpSocket>>>),
}

/// Returns how many file descriptors a listen port takes at each address: one for each worker, and with TCP one more
/// for the original socket.
pub(super) fn descriptors(protocol: IpProtocol, workers: usize) -> usize {
    workers + usize::from(protocol == IpProtocol::Tcp)
}

impl Listening {
    /// Returns an id for this port's sockets: their address in memory.
    pub(super) fn key(&self) -> usize {
        match self {
            Self::Tcp(socket) => Arc::as_ptr(socket) as usize,
            Self::Udp(sockets) => Arc::as_ptr(sockets) as usize,
        }
    }
}

/// All open listen ports.
pub(super) type Sockets = Arc<Vec<ListenSocket>>;

/// Why a port is not open.
#[derive(Debug)]
pub(super) enum ListenError {
    /// This machine does not support the address family (IPv4 or IPv6). The address is skipped without an error.
    NoSuchFamily,
    /// The port is in use. [`explain_taken`] finds out by which program.
    Taken,
    /// Any other error, with its reason and a suggested fix for the user.
    Failed(Failure),
}

/// Opens a port at one address, or inherits its sockets from systemd or from the previous process in an upgrade.
pub(super) fn open(
    port: Port,
    address: SocketAddr,
    protocol: IpProtocol,
    workers: usize,
) -> Result<ListenSocket, ListenError> {
    let (kind, count) = if protocol == IpProtocol::Udp { (Type::DGRAM, workers) } else { (Type::STREAM, 1) };
    let passed: Vec<PassedSocket> = std::iter::from_fn(|| inherited::take(kind, &address.into())).take(count).collect();
    let is_kept = passed.iter().any(|passed| passed.is_kept);
    let mut sockets: Vec<Socket> = passed.into_iter().map(|passed| passed.socket).collect();

    let opened = match protocol {
        IpProtocol::Tcp => {
            let socket = sockets.pop().map_or_else(|| bind(address), Ok);
            socket.and_then(listen).map(|listener| Listening::Tcp(Arc::new(listener)))
        }
        IpProtocol::Udp => open_shared(address, workers, sockets).map(|sockets| Listening::Udp(Arc::new(sockets))),
    };

    let socket = opened.map_err(|error| explain(address, &error))?;
    Ok(ListenSocket { port, socket, is_kept })
}

/// Binds a TCP socket. An IPv6 socket accepts only IPv6, since IPv4 has its own address in `lb.bind`.
fn bind(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }

    // Set SO_REUSEADDR, so that connections of an earlier process that are still closing do not block the port.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn listen(socket: Socket) -> io::Result<TcpListener> {
    socket.set_nonblocking(true)?;
    set_options(&socket);
    keep_alive(&socket);
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Makes the kernel ignore or refuse further clients of a port. Clients that have already begun to connect can still be
/// accepted.
pub(super) fn refuse_new_clients(listener: &TcpListener) -> io::Result<()> {
    // Recent kernels allow a filter on a TCP socket only with CAP_NET_ADMIN, so a fallback is needed.
    drop_syn_packets(listener).or_else(|_| bind_to_missing_interface(listener))
}

/// Returns whether clients wait to be accepted.
pub(super) fn has_queued_clients(listener: &TcpListener) -> bool {
    poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// Makes the kernel refuse new clients, as if the port were closed. This needs no capability since Linux 5.7.
fn bind_to_missing_interface(listener: &TcpListener) -> io::Result<()> {
    // Despite the `_v4` in its name, this method sets SO_BINDTOIFINDEX, which applies to IPv6 too.
    SockRef::from(listener).bind_device_by_index_v4(NonZeroU32::new(i32::MAX.unsigned_abs()))
}

/// Makes the kernel ignore new clients. They retransmit their SYN after 1 s, and may then reach the next process.
fn drop_syn_packets(listener: &TcpListener) -> io::Result<()> {
    // A classic BPF program that drops each packet with the SYN flag, and accepts all other packets.
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_SET: u16 = 0x45;
    const RETURN: u16 = 0x06;
    const TCP_FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 2;

    SockRef::from(listener).attach_filter(&[
        SockFilter::new(LOAD_BYTE, 0, 0, TCP_FLAGS_OFFSET),
        SockFilter::new(JUMP_IF_SET, 0, 1, SYN),
        SockFilter::new(RETURN, 0, 0, 0),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
    ])
}

/// Requested size of the receive buffer of a UDP socket, enough for a burst of some thousand small datagrams. The
/// kernel lowers it to net.core.rmem_max (208 KiB on Linux).
const RECEIVE_BUFFER_BYTES: usize = 1024 * 1024;

/// Opens a UDP port with one socket for each worker (`SO_REUSEPORT`). The kernel gives all datagrams of one client to
/// the same socket, as long as the number of sockets does not change. `sockets` are inherited sockets that are already
/// bound to the port.
pub(super) fn open_shared(
    address: SocketAddr,
    workers: usize,
    mut sockets: Vec<Socket>,
) -> io::Result<Vec<Arc<UdpSocket>>> {
    let is_inherited = !sockets.is_empty();
    if !is_inherited {
        // Bind the first socket without SO_REUSEPORT, so that it fails if another program has the port. Otherwise that
        // program's sockets could receive some of the datagrams.
        sockets.push(bind_shared(address, false)?);
    }

    for socket in &sockets {
        socket.set_reuse_port(true)?;
        set_udp_options(socket, address)?;
    }

    // Use the address that was really bound, because tests pass port 0.
    let address = sockets[0].local_addr()?.as_socket().unwrap_or(address);
    while sockets.len() < workers {
        match bind_shared(address, true) {
            Ok(socket) => sockets.push(socket),
            // A port that another user has opened, as systemd does, cannot be shared. Keep the inherited socket alone,
            // so that one worker receives everything.
            Err(_) if is_inherited => break,
            Err(error) => return Err(error),
        }
    }

    Ok(sockets.into_iter().map(|socket| Arc::new(socket.into())).collect())
}

fn bind_shared(address: SocketAddr, is_shared: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }

    socket.set_reuse_port(is_shared)?;
    set_udp_options(&socket, address)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn set_udp_options(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    if address.ip().is_unspecified() {
        // Request the destination address of each datagram, so that the reply can be sent from that address.
        match address {
            SocketAddr::V4(_) => setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?,
            SocketAddr::V6(_) => setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?,
        }
    }

    let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    Ok(())
}

/// Reports which program is using a port, with a suggested fix for the user. This is slow: it searches the file descriptors of
/// all processes.
pub(super) fn explain_taken(address: SocketAddr, protocol: IpProtocol) -> Failure {
    let port = address.port();
    let ip = address.ip();
    let (sockets, flag) = match protocol {
        IpProtocol::Tcp => (procfs::tcp_listeners(port), 't'),
        IpProtocol::Udp => (procfs::udp_listeners(port), 'u'),
    };

    // Keep the sockets that conflict with `ip`: at the same address, or in the same family if either is a wildcard.
    let mut sockets = sockets.unwrap_or_default();
    sockets.retain(|socket| {
        let other = socket.address.ip().to_canonical();
        let is_same_family = other.is_ipv4() == ip.is_ipv4();
        let has_wildcard = other.is_unspecified() || ip.is_unspecified();
        other == ip || (is_same_family && has_wildcard)
    });

    let taken = format!("port {port} is taken at {ip}");
    match SocketOwner::of(&sockets) {
        Some(owner) if owner.id == std::process::id() || owner.name == "scrimp" => Failure::new(
            format!("{taken} by {owner}"),
            "if that is its gossip or admin port, change node.bind or admin.listen",
        ),
        Some(owner) => Failure::new(format!("{taken} by {owner}"), "stop that program"),
        None => Failure::new(taken, format!("stop the program that has it (ss -l{flag}np 'sport = :{port}')")),
    }
}

/// Classifies the error of opening a port at `address`, and adds a suggested fix for the user where one is known.
fn explain(address: SocketAddr, error: &io::Error) -> ListenError {
    use rustix::io::Errno;

    let is = |errno: Errno| Errno::from_io_error(error) == Some(errno);
    let unspecified_v6 = address.is_ipv6() && address.ip().is_unspecified();
    if is(Errno::AFNOSUPPORT) || (unspecified_v6 && is(Errno::ADDRNOTAVAIL)) {
        return ListenError::NoSuchFamily;
    }
    if error.kind() == io::ErrorKind::AddrInUse {
        return ListenError::Taken;
    }

    let port = address.port();
    ListenError::Failed(match error.kind() {
        io::ErrorKind::PermissionDenied => Failure::new(
            format!(
                "port {port} may not be opened at {}: ports below 1024 need the capability CAP_NET_BIND_SERVICE",
                address.ip()
            ),
            "set AmbientCapabilities=CAP_NET_BIND_SERVICE in the systemd unit, or use a higher listen port",
        ),
        io::ErrorKind::AddrNotAvailable => Failure::new(
            format!("port {port} cannot be opened at {}: this machine does not have that address", address.ip()),
            "correct lb.bind",
        ),
        _ => format!("port {port} cannot be opened at {}: {error}", address.ip()).into(),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn open_tcp(address: SocketAddr) -> Result<Arc<TcpListener>, ListenError> {
        match open(Port::new(1).unwrap(), address, IpProtocol::Tcp, 1)?.socket {
            Listening::Tcp(listener) => Ok(listener),
            Listening::Udp(_) => panic!("{address} is open for UDP"),
        }
    }

    #[test]
    fn closing_port_keeps_queued_clients_and_takes_no_new_ones() {
        use std::io::{Read as _, Write as _};
        use std::net::TcpStream;

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).unwrap();

        refuse_new_clients(&listener).unwrap();
        assert!(TcpStream::connect_timeout(&address, std::time::Duration::from_millis(100)).is_err());
        assert!(has_queued_clients(&listener));

        let (mut accepted, _) = listener.accept().unwrap();
        assert!(!has_queued_clients(&listener));

        client.write_all(b"?").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        accepted.write_all(b"!").unwrap();
        client.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn listen_errors_name_the_fix() {
        let address: SocketAddr = "0.0.0.0:1".parse().unwrap();
        let reason = |errno: rustix::io::Errno| match explain(address, &errno.into()) {
            ListenError::Failed(reason) => reason,
            ListenError::Taken => explain_taken(address, IpProtocol::Tcp),
            ListenError::NoSuchFamily => panic!("{errno:?}"),
        };

        assert!(reason(rustix::io::Errno::ADDRINUSE).to_string().contains("ss -ltnp 'sport = :1'"));
        assert!(reason(rustix::io::Errno::ACCESS).to_string().contains("CAP_NET_BIND_SERVICE"));
        assert!(reason(rustix::io::Errno::ADDRNOTAVAIL).to_string().contains("does not have that address"));

        let nothing = explain("[::]:80".parse().unwrap(), &rustix::io::Errno::AFNOSUPPORT.into());
        assert_matches!(nothing, ListenError::NoSuchFamily);
    }

    #[test]
    fn port_of_the_gossip_needs_no_stop_of_scrimp() {
        let gossip = TcpListener::bind("127.0.0.1:0").unwrap();
        let reason = explain_taken(gossip.local_addr().unwrap(), IpProtocol::Tcp);
        assert!(reason.to_string().ends_with("change node.bind or admin.listen"), "{reason}");
    }

    #[test]
    fn accepted_connections_inherit_socket_options() {
        let listener = open_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        listener.set_nonblocking(false).unwrap();
        let accepted = Socket::from(listener.accept().unwrap().0);

        assert!(accepted.tcp_nodelay().unwrap() && accepted.keepalive().unwrap());
        assert!(accepted.out_of_band_inline().unwrap());
        assert_eq!(accepted.tcp_keepalive_time().unwrap(), std::time::Duration::from_secs(60));
        assert_eq!(accepted.tcp_keepalive_retries().unwrap(), 4);
    }

    #[test]
    fn ipv4_and_ipv6_open_the_same_port() {
        let v4 = open_tcp("0.0.0.0:0".parse().unwrap()).unwrap();
        let port = v4.local_addr().unwrap().port();

        match open_tcp(SocketAddr::from(([0_u16; 8], port))) {
            Ok(_) | Err(ListenError::NoSuchFamily) => {}
            Err(error) => panic!("{error:?}"),
        }
        assert_matches!(open_tcp(SocketAddr::from(([0, 0, 0, 0], port))), Err(ListenError::Taken));
    }

    #[test]
    fn udp_port_is_shared_by_workers_only() {
        let sockets = open_shared("127.0.0.1:0".parse().unwrap(), 3, Vec::new()).unwrap();
        let address = sockets[0].local_addr().unwrap();
        assert!(sockets.iter().all(|socket| socket.local_addr().unwrap() == address));
        assert_eq!(open_shared(address, 1, Vec::new()).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
