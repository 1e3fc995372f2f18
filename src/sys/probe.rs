//! A TCP connect test that the application does not notice.

use std::io;
use std::net::SocketAddr;

use socket2::SockRef;
use tokio::net::TcpSocket;

/// Tests whether a connection to `address` can be opened. The application does not notice: the kernel sends an RST in
/// place of the final ACK of the handshake.
///
/// # Errors
/// If the connection fails.
pub async fn test_connect(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;

    // Delay the final ACK of the handshake. Closing the socket then sends an RST instead.
    SockRef::from(&socket).set_tcp_quickack(false)?;
    socket.set_zero_linger()?;

    let stream = socket.connect(address).await?;
    // Reject a TCP self-connect: if nothing listens at a local port, the kernel can connect the socket to itself.
    if stream.local_addr()? == address { Err(io::ErrorKind::ConnectionRefused.into()) } else { Ok(()) }
}
