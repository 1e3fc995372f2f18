//! Connects to a program on this machine, and verifies the user at the other end before any byte is sent.
//!
//! A local address proves nothing: while a server restarts, any user can open its port. Root is always accepted,
//! because it may listen on behalf of a program, as Docker does.
//!
//! The user of a port `auto` is checked after each TCP connect, and the port is out of rotation as soon as its program
//! exits. The direct path has no such check, so a machine with programs of several users is reached through the tunnel.
//! There, a fixed port without `address` is checked too, once its program has listened there, unless that program also
//! has a port `auto`. A single program keeps other local users away by listening at 127.0.0.1, but only if the node
//! itself advertises another address.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;

use nix::sys::socket::{setsockopt, sockopt};
use scrimp_model::Failure;
use scrimp_model::app::IpProtocol;
use scrimp_model::network::receives;
use scrimp_model::tunnel::{LocalAddress, Location};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};

use crate::procfs::Socket;
use crate::{paths, sock_diag, users};

/// A TCP connection, or one to a Unix socket.
pub trait Stream: AsyncRead + AsyncWrite + AsFd + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + AsFd + Send + Unpin> Stream for T {}

/// Connects to the program at `location`. A TCP connection is bound to the local address `source`, if that is given.
///
/// # Errors
/// If the connection fails, or an unexpected user listens there. The kind is `WouldBlock` while the listen queue of a
/// Unix socket is full.
pub async fn connect(location: &Location, source: Option<SocketAddr>) -> io::Result<Box<dyn Stream>> {
    match &location.address {
        LocalAddress::Unix(path) => Ok(Box::new(paths::connect(path).await?)),
        LocalAddress::Ip(address) => {
            let tcp = connect_tcp(*address, source).await?;
            if let Some(user) = location.user {
                check_peer(&tcp, *address, user)?;
            }
            Ok(Box::new(tcp))
        }
    }
}

async fn connect_tcp(address: SocketAddr, source: Option<SocketAddr>) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = source {
        // Let `connect` choose the source port instead of `bind`. Otherwise each closed connection would block a port
        // for a minute, in TIME_WAIT.
        let _ = setsockopt(&socket, sockopt::IpBindAddressNoPort, &true);
        socket.bind(source)?;
    }

    let tcp = socket.connect(address).await?;
    // Reject a TCP self-connect: if nothing listens at a local port, the kernel can connect the socket to itself.
    if tcp.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    let _ = tcp.set_nodelay(true);
    let _ = SockRef::from(&tcp).set_out_of_band_inline(true);
    Ok(tcp)
}

/// Checks that the server's end of `tcp` belongs to the user `expected`, or to root.
fn check_peer(tcp: &TcpStream, server: SocketAddr, expected: u32) -> io::Result<()> {
    // The server's socket has no owner until it is accepted, so fall back to the owner of the listening socket. Look
    // that up first: if the connection is still unaccepted afterwards, the listener cannot have been replaced in
    // between, because closing it would have reset the connection.
    let listener = sock_diag::user_of_listener(server);
    if listener == Some(0) {
        return Ok(());
    }

    let accepted = sock_diag::user_of_client(IpProtocol::Tcp, server, tcp.local_addr()?);
    let user = accepted.or(listener).ok_or(io::ErrorKind::ConnectionRefused)?;
    check_user(user, expected, server.port()).map_err(io::Error::other)
}

/// Checks that `user`, the owner of a socket at a program's `port`, is allowed to listen there.
///
/// # Errors
/// If `user` is neither root nor the `expected` user.
pub fn check_user(user: u32, expected: u32, port: u16) -> Result<(), Failure> {
    if user == expected || user == 0 {
        return Ok(());
    }

    let text = format!("the user {} has taken port {port}, which belongs to the program", users::name_of(user));
    Err(Failure::new(text, "run `scrimp restart`, and look for an intruder with that user"))
}

/// Returns the user of the socket in `listeners` that would receive a connection to `ip`, or `None` if none would. Like
/// the kernel, it prefers an exact address to a wildcard, and then IPv4 to IPv6.
#[must_use]
pub fn user_at(listeners: &[Socket], ip: IpAddr) -> Option<u32> {
    let receivers = listeners.iter().filter(|socket| receives(socket.address.ip(), ip));
    let rank = |socket: &&Socket| (socket.address.ip().to_canonical().is_unspecified(), socket.address.is_ipv6());
    receivers.min_by_key(rank).map(|socket| socket.user)
}
