//! UDP sockets: those that receive from clients, and one for each flow to a backend.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, SockaddrStorage, recvmsg, sendmsg,
};
use nix::{cmsg_space, libc};
use scrimp_model::tunnel::is_alias;
use socket2::{Domain, Protocol, Socket, Type};

/// Opens a socket that sends to `backend` and receives only from there.
pub(super) fn connect(backend: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(backend), Type::DGRAM.nonblocking(), Some(Protocol::UDP))?;
    if is_alias(backend) {
        bind_for_alias(&socket, backend.port())?;
    }
    socket.connect(&backend.into())?;
    Ok(socket)
}

/// Binds the socket of a UDP flow to a tunnelled application, which the balancer reaches at a local loopback address.
/// The socket gets a random source address in 127.128.0.0/9, and the destination's `port` as its source port.
///
/// An ephemeral source port would not prove that a datagram belongs to this flow, because any local user can send from
/// any loopback address with `IP_PKTINFO`. But no other user can send from `port`, if it is below 1024.
fn bind_for_alias(socket: &Socket, port: u16) -> io::Result<()> {
    let bind = || {
        let ip = Ipv4Addr::new(127, fastrand::u8(128..), fastrand::u8(..), fastrand::u8(1..255));
        socket.bind(&SocketAddr::from((ip, port)).into())
    };

    // Retry in case another flow has drawn the same of the 8 million addresses. That is rare, so three tries are
    // enough.
    bind().or_else(|_| bind()).or_else(|_| bind())
}

/// Buffer for a datagram's control messages, in which the kernel reports its destination address.
#[derive(Debug)]
pub(crate) struct Control(Vec<u8>);

impl Default for Control {
    fn default() -> Self {
        Self(cmsg_space!(libc::in6_pktinfo))
    }
}

/// A received datagram.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) length: usize,
    pub(super) client: SocketAddr,
    /// The address of this machine to which the datagram was sent.
    pub(super) local: IpAddr,
}

/// Receives one datagram. `bound` is the address to which the socket is bound.
pub(super) fn receive(
    socket: &UdpSocket,
    bound: IpAddr,
    buffer: &mut [u8],
    control: &mut Control,
) -> io::Result<Received> {
    if !bound.is_unspecified() {
        let (length, client) = socket.recv_from(buffer)?;
        return Ok(Received { length, client: without_flow_label(client), local: bound });
    }

    // A socket at a wildcard address learns the datagram's destination from a control message.
    let mut slices = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut slices, Some(&mut control.0), MsgFlags::empty())?;

    let local = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(IpAddr::from(u32::from_be(info.ipi_spec_dst.s_addr).to_be_bytes()))
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    });
    let client = message.address.and_then(|address| {
        let v4 = || address.as_sockaddr_in().map(|v4| SocketAddr::V4((*v4).into()));
        v4().or_else(|| address.as_sockaddr_in6().map(|v6| SocketAddr::V6((*v6).into())))
    });

    match (client, local) {
        (Some(client), Some(local)) => {
            Ok(Received { length: message.bytes, client: without_flow_label(client), local })
        }
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Removes the flow label of IPv6, so that packets with different labels count as the same client's.
fn without_flow_label(client: SocketAddr) -> SocketAddr {
    match client {
        SocketAddr::V6(mut v6) => {
            v6.set_flowinfo(0);
            SocketAddr::V6(v6)
        }
        v4 @ SocketAddr::V4(_) => v4,
    }
}

/// Sends one datagram to `client`, with `local` as its source address.
pub(super) fn reply(
    socket: &UdpSocket,
    bound: IpAddr,
    bytes: &[u8],
    client: SocketAddr,
    local: IpAddr,
) -> io::Result<()> {
    if !bound.is_unspecified() {
        return socket.send_to(bytes, client).map(drop);
    }

    // A socket at a wildcard address must set the source explicitly, or the kernel might choose another one.
    let fd = socket.as_raw_fd();
    let slices = [IoSlice::new(bytes)];
    let flags = MsgFlags::empty();
    match (client, local) {
        (SocketAddr::V4(client), IpAddr::V4(local)) => {
            let from = libc::in_addr { s_addr: u32::from(local).to_be() };
            let info = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: from, ipi_addr: libc::in_addr { s_addr: 0 } };
            sendmsg(fd, &slices, &[ControlMessage::Ipv4PacketInfo(&info)], flags, Some(&SockaddrIn::from(client)))
        }
        (SocketAddr::V6(client), IpAddr::V6(local)) => {
            let from = libc::in6_addr { s6_addr: local.octets() };
            let info = libc::in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: from };
            sendmsg(fd, &slices, &[ControlMessage::Ipv6PacketInfo(&info)], flags, Some(&SockaddrIn6::from(client)))
        }
        _ => Err(Errno::EAFNOSUPPORT),
    }?;
    Ok(())
}
