//! Health checks of UDP applications: a DNS query, or a look at `/proc/self/net/udp` for a socket on the port. Most UDP
//! protocols have no harmless request to send.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use scrimp_model::Failure;
use scrimp_model::network::receives;
use scrimp_sys::procfs;
use tokio::net::UdpSocket;

use crate::ProbeError;

/// The QR bit in the third byte of a DNS header. It is set in a response.
const DNS_RESPONSE_FLAG: u8 = 0x80;

/// Returns whether a program on this machine has a UDP socket that receives datagrams for `address`. Sends nothing.
///
/// # Errors
/// If the kernel's list cannot be read.
pub(super) fn is_bound(address: SocketAddr) -> io::Result<bool> {
    Ok(procfs::udp_listeners(address.port())?.iter().any(|socket| receives(socket.address.ip(), address.ip())))
}

/// Returns the error for a port at which no program waits for datagrams.
pub(super) fn not_bound(port: u16) -> ProbeError {
    ProbeError::failed(Failure::new(
        format!("no program has UDP port {port}"),
        "start the application, or set health = \"none\" if a container has the port",
    ))
}

/// Sends an NS query for the root zone, which needs no recursion. Any response counts as success, even a refusal.
///
/// # Errors
/// If the query cannot be sent, or is refused by the network. There is no timeout: the caller sets one.
pub(super) async fn query_dns(server: SocketAddr) -> io::Result<()> {
    let any = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(server).await?;

    let id = fastrand::u16(..).to_be_bytes();
    // After the id: the rest of the header, then one question for the root name with type NS and class IN.
    socket.send(&[&id[..], &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0], &[0, 0, 2, 0, 1]].concat()).await?;

    let mut response = [0; 512];
    loop {
        let length = socket.recv(&mut response).await?;
        if let Some([first, second, flags, ..]) = response.get(..length)
            && [*first, *second] == id
            && flags & DNS_RESPONSE_FLAG != 0
        {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_bound_while_a_server_has_it() {
        check_bound_port("127.0.0.1:0");
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn ipv6_port_is_bound_while_a_server_has_it() {
        check_bound_port("[::1]:0");
    }

    fn check_bound_port(address: &str) {
        let server = std::net::UdpSocket::bind(address).unwrap();
        let address = server.local_addr().unwrap();
        assert!(is_bound(address).unwrap());

        server.connect(("127.0.0.1", 9)).ok();
        drop(server);
        scrimp_sys::testing::until("the port is not bound", || !is_bound(address).unwrap());
    }
}
