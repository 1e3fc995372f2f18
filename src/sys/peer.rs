//! Connects to a program of this machine, and checks who answers before any byte is sent.
//!
//! A local address proves nothing: while a server restarts, each user can open its port. Root may listen for a program, as
//! Docker does.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;

use nix::sys::socket::{setsockopt, sockopt};
use scrimp_model::Failure;
use scrimp_model::app::IpProtocol;
use scrimp_model::pool::receives;
use scrimp_model::tunnel::{LocalAddress, Location};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};

use crate::procfs::Socket;
use crate::{paths, sock_diag, users};

/// A TCP connection, or one to a Unix socket.
pub trait Stream: AsyncRead + AsyncWrite + AsFd + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + AsFd + Send + Unpin> Stream for T {}

/// Connects to a program. A TCP connection comes from `source`, if that is given.
///
/// # Errors
/// If the connection fails, or another user answers. The kind is `WouldBlock` while the queue of a Unix socket is full.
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
        // Without this option, each closed connection would block a port for a minute.
        let _ = setsockopt(&socket, sockopt::IpBindAddressNoPort, &true);
        socket.bind(source)?;
    }
    let tcp = socket.connect(address).await?;
    // If the port is closed, a socket can connect to itself.
    if tcp.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    let _ = tcp.set_nodelay(true);
    let _ = SockRef::from(&tcp).set_out_of_band_inline(true);
    Ok(tcp)
}

/// A connection has no user until it is accepted, and it ends with its listener before that. So the listener is read first.
fn check_peer(tcp: &TcpStream, server: SocketAddr, expected: u32) -> io::Result<()> {
    let listener = sock_diag::user_of_listener(server);
    if listener == Some(0) {
        return Ok(());
    }
    let accepted = sock_diag::user_of_client(IpProtocol::Tcp, server, tcp.local_addr()?);
    let user = accepted.or(listener).ok_or(io::ErrorKind::ConnectionRefused)?;
    check_user(user, expected, server.port()).map_err(io::Error::other)
}

/// Checks the `user` of a socket at the port of a program.
///
/// # Errors
/// If it is neither root nor the `expected` one.
pub fn check_user(user: u32, expected: u32, port: u16) -> Result<(), Failure> {
    if user == expected || user == 0 {
        return Ok(());
    }
    let text = format!("the user {} has taken port {port}, which belongs to the program", users::name_of(user));
    Err(Failure::new(text, "run `scrimp restart`, and look for an intruder with that user"))
}

/// Returns the user of the one of `listeners` that receives at `ip`. The kernel prefers an exact address, and then IPv4.
#[must_use]
pub fn user_at(listeners: &[Socket], ip: IpAddr) -> Option<u32> {
    let receivers = listeners.iter().filter(|socket| receives(socket.address.ip(), ip));
    let rank = |socket: &&Socket| (socket.address.ip().to_canonical().is_unspecified(), socket.address.is_ipv6());
    receivers.min_by_key(rank).map(|socket| socket.user)
}
