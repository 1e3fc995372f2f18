//! Finds out which program owns a port that could not be opened.
//!
//! A balancer leaves a port to a program that had it before, because that program may only be restarting. Another
//! balancer is the exception: it may be the old process of a restart or an upgrade, whose ports the new one takes over
//! at once.
//!
//! To mark its ports, a balancer creates a [`PortMarker`] for each listening socket. That is a unix socket in the abstract
//! namespace whose name holds the inode number of the listening socket. The kernel removes both with the process, and
//! shows both in one network namespace: containers that share the host's network see each other's.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};
use std::sync::Arc;

use scrimp_model::app::IpProtocol;
use scrimp_sys::inherited;
use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::procfs::{self, Socket};
use socket2::{SockAddr, Type};

/// The kind of program that owns a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortOwner {
    /// No program listens there, or none can be seen.
    Nobody,
    /// A balancer: this process or another.
    Balancer,
    /// Any other program.
    Other,
}

impl PortOwner {
    /// Returns which program keeps `address` from being opened. Binds nothing.
    pub(crate) fn of(address: SocketAddr, protocol: IpProtocol) -> Self {
        let sockets = listening(address, protocol);
        // All sockets of one address belong to one process, which has a sign for one of them.
        let is_marked =
            |socket: &Socket| sockets.iter().any(|other| other.address == socket.address && has_marker(other.inode));
        let (balancers, others): (Vec<Socket>, Vec<Socket>) = sockets.iter().partition(|socket| is_marked(socket));
        // A socket may have been closed since it was listed, and its sign with it.
        if !others.is_empty() && listening(address, protocol).iter().any(|socket| others.contains(socket)) {
            return Self::Other;
        }
        // IPv6 sockets of balancers take IPv6 alone.
        let is_in_the_way = |socket: &Socket| socket.address.is_ipv4() == address.is_ipv4();
        if balancers.iter().any(is_in_the_way) { Self::Balancer } else { Self::Nobody }
    }
}

/// A process that owns a port.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    id: u32,
}

impl Process {
    /// Whether this process or another one of scrimp has the port.
    pub(crate) fn is_scrimp(&self) -> bool {
        self.id == std::process::id() || self.name == "scrimp"
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (process {})", self.name, self.id)
    }
}

/// Returns the process that keeps `address` from being opened. Returns `None` if this process may not see that: only root
/// may look into the processes of other users.
pub(crate) fn process(address: SocketAddr, protocol: IpProtocol) -> Option<Process> {
    let sockets = listening(address, protocol);
    let process = procfs::processes().find(|process| process.has_any(&sockets))?;
    Some(Process { name: process.stat()?.name, id: process.id() })
}

/// Marks a listening socket as a balancer's.
#[derive(Debug)]
pub(crate) struct PortMarker {
    /// Other processes look for its name. Nothing is sent to it.
    socket: UnixDatagram,
}

impl PortMarker {
    /// Creates the marker of a listening socket. On `None`, another balancer waits for the port as it would for any
    /// program's.
    pub(crate) fn create(listening: impl AsFd) -> Option<Arc<Self>> {
        let inode = rustix::fs::fstat(listening).ok()?.st_ino;
        // The process before this one may have marked the socket already.
        let given = inherited::take(Type::DGRAM, &SockAddr::unix(format!("\0{}", name(inode))).ok()?);
        let socket = match given {
            Some(given) => OwnedFd::from(given.socket).into(),
            None => UnixDatagram::bind_addr(&address(inode).ok()?).ok()?,
        };
        Some(Arc::new(Self { socket }))
    }

    /// Copies the file descriptor, for the process that replaces this one.
    ///
    /// # Errors
    /// If all file descriptors are in use.
    pub(crate) fn copy(&self) -> io::Result<PassedSocket> {
        PassedSocket::copy(&self.socket, false)
    }
}

fn name(inode: u64) -> String {
    format!("scrimp/listens/{inode}")
}

fn address(inode: u64) -> io::Result<UnixAddr> {
    UnixAddr::from_abstract_name(name(inode))
}

fn has_marker(inode: u64) -> bool {
    let ask = || UnixDatagram::unbound()?.connect_addr(&address(inode)?);
    ask().is_ok()
}

/// Listening sockets with their marker. The sockets are declared first, so that they close first: the marker must exist
/// as long as the port is taken.
#[derive(Debug)]
pub(crate) struct Marked<T> {
    pub(crate) sockets: T,
    /// `None` if it could not be created.
    pub(crate) sign: Option<Arc<PortMarker>>,
    /// Whether systemd keeps the sockets open too: see [`scrimp_sys::inherited`].
    pub(crate) is_kept: bool,
}

impl<T> Deref for Marked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.sockets
    }
}

/// Lists the sockets that keep `address` from being opened. The list is empty if `/proc` cannot be read.
fn listening(address: SocketAddr, protocol: IpProtocol) -> Vec<Socket> {
    let found = match protocol {
        IpProtocol::Tcp => procfs::tcp_listeners(address.port()),
        IpProtocol::Udp => procfs::udp_listeners(address.port()),
    };
    let mut found = found.unwrap_or_default();
    // An IPv6 socket may take IPv4 as well, but an IPv4 socket never takes IPv6.
    found.retain(|socket| address.is_ipv4() || socket.address.is_ipv6());
    found.retain(|socket| overlap(address.ip(), socket.address.ip()));
    found
}

/// Whether a socket at `other` may block `wanted`: an IPv6 socket for all addresses may take IPv4 as well.
fn overlap(wanted: IpAddr, other: IpAddr) -> bool {
    let plain = other.to_canonical();
    other.is_unspecified() || wanted == plain || (wanted.is_unspecified() && wanted.is_ipv4() == plain.is_ipv4())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn balancers_are_recognized_by_their_sign() {
        // No other test uses this address, so none takes the port.
        let program = TcpListener::bind("127.0.0.71:0").unwrap();
        let address = program.local_addr().unwrap();
        assert_eq!(PortOwner::of(address, IpProtocol::Tcp), PortOwner::Other);
        let process = process(address, IpProtocol::Tcp).unwrap().to_string();
        assert!(process.ends_with(&format!("(process {})", std::process::id())), "{process}");
        assert_eq!(PortOwner::of(address, IpProtocol::Udp), PortOwner::Nobody, "UDP has its own ports");
        assert_eq!(PortOwner::of(([0, 0, 0, 0], address.port()).into(), IpProtocol::Tcp), PortOwner::Other);
        assert_eq!(PortOwner::of(([127, 0, 0, 2], address.port()).into(), IpProtocol::Tcp), PortOwner::Nobody);
        let sign = PortMarker::create(&program).unwrap();
        assert_eq!(PortOwner::of(address, IpProtocol::Tcp), PortOwner::Balancer);
        drop(sign);
        assert_eq!(PortOwner::of(address, IpProtocol::Tcp), PortOwner::Other);
        drop(program);
        assert_eq!(PortOwner::of(address, IpProtocol::Tcp), PortOwner::Nobody);
    }

    #[test]
    fn udp_clients_hold_no_port_but_servers_do() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        assert_eq!(PortOwner::of(address, IpProtocol::Udp), PortOwner::Other);
        socket.connect("127.0.0.1:9").unwrap();
        assert_eq!(PortOwner::of(address, IpProtocol::Udp), PortOwner::Nobody);
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn own_ipv6_socket_does_not_hold_the_ipv4_port() {
        let socket = socket2::Socket::new(socket2::Domain::IPV6, Type::STREAM, None).unwrap();
        socket.set_only_v6(true).unwrap();
        let any = SocketAddr::from(([0_u16; 8], 0));
        socket.bind(&any.into()).unwrap();
        socket.listen(1).unwrap();
        let port = socket.local_addr().unwrap().as_socket().unwrap().port();
        let _sign = PortMarker::create(&socket).unwrap();
        assert_eq!(PortOwner::of(([0, 0, 0, 0], port).into(), IpProtocol::Tcp), PortOwner::Nobody);
        assert_eq!(PortOwner::of(([0_u16; 8], port).into(), IpProtocol::Tcp), PortOwner::Balancer);
    }
}
