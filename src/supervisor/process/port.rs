//! Chooses free ports for applications with port `auto`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;

use scrimp_model::name::Port;

/// The ports from which [`free_port`] chooses. They are below the kernel's ephemeral range, which begins at 32768 by
/// default, so no outgoing connection takes a chosen port before the program opens it.
const FREE_PORTS: RangeInclusive<u16> = 20_000..=32_767;

/// Number of random ports to try.
const TRIES: usize = 1000;

/// Returns a port that no program on this machine uses, and that is not in `reserved`. Returns `None` if it finds none.
#[must_use]
pub fn free_port(reserved: &[Port]) -> Option<Port> {
    let random = (0..TRIES).filter_map(|_| Port::new(fastrand::u16(FREE_PORTS)));
    random.filter(|port| !reserved.contains(port)).find(|port| is_free(*port))
}

/// Returns whether no program on this machine uses the port, for TCP or UDP.
#[must_use]
pub fn is_free(port: Port) -> bool {
    // Count only "address in use". Other errors, such as missing IPv6 support, do not mean that the port is taken.
    let is_taken = |bound: io::Result<()>| bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].into_iter().all(|ip| {
        let address = (ip, port.get());
        !is_taken(TcpListener::bind(address).map(drop)) && !is_taken(UdpSocket::bind(address).map(drop))
    })
}

#[cfg(test)]
mod tests {
    use scrimp_sys::testing::until;

    use super::*;

    #[test]
    fn port_of_another_program_is_not_free() {
        check_taken_port("127.0.0.1");
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn ipv6_port_of_another_program_is_not_free() {
        check_taken_port("::1");
    }

    fn check_taken_port(address: &str) {
        let port = free_port(&[]).unwrap();

        let mut listener = None;
        until("the TCP port opens", || {
            listener = TcpListener::bind((address, port.get())).ok();
            listener.is_some()
        });
        assert!(!is_free(port), "TCP");

        drop(listener);
        until("the TCP port is free again", || is_free(port));

        let mut socket = None;
        until("the UDP port opens", || {
            socket = UdpSocket::bind((address, port.get())).ok();
            socket.is_some()
        });
        assert!(!is_free(port), "UDP");

        drop(socket);
        until("the UDP port is free again", || is_free(port));
    }
}
