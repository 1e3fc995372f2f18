//! Classifies IP addresses as local to this machine or as public. Uses only the kernel's routing table, and sends no
//! packet.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use scrimp_model::network::unwrap_ipv4;
use scrimp_model::tunnel::alias_port;

/// The port of the discard service (RFC 863). Route lookups use it where they need some port.
pub(crate) const DISCARD_PORT: u16 = 9;

/// Returns the local address from which this machine sends to `target`. This sends nothing: connecting a UDP socket
/// only looks into the kernel's routing table.
///
/// # Errors
/// If the machine has no route to `target`.
pub fn source_for(target: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(target)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns whether an address belongs to this machine. It does if the kernel would use it as the source of packets to
/// that same address.
#[must_use]
pub fn is_local(ip: IpAddr) -> bool {
    // An address is local if the kernel would send packets to it from that same address. Loopback needs its own check,
    // because packets to 127.0.0.2 have the source 127.0.0.1.
    ip.is_loopback() || source_for(SocketAddr::new(ip, DISCARD_PORT)).is_ok_and(|source| source == ip)
}

/// Returns whether this process may open ports below 1024.
#[must_use]
pub fn has_low_ports() -> bool {
    let bound = UdpSocket::bind((Ipv4Addr::LOCALHOST, alias_port(true)));
    !bound.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// The addresses at which a connection reaches this machine.
#[derive(Debug)]
pub struct OwnAddresses {
    interfaces: Vec<IpAddr>,
}

impl OwnAddresses {
    /// Reads the addresses of the network interfaces.
    #[must_use]
    pub fn read() -> Self {
        Self { interfaces: if_addrs::get_if_addrs().unwrap_or_default().iter().map(if_addrs::Interface::ip).collect() }
    }

    /// Returns whether a connection to `ip` would reach this machine. That includes the IPv4-mapped form of its
    /// addresses, and the unspecified address.
    #[must_use]
    pub fn contains(&self, ip: IpAddr) -> bool {
        let ip = unwrap_ipv4(ip);
        // Check the interfaces too. `is_local` misses a second address in the same subnet, because packets to it have
        // the first address as their source.
        ip.is_loopback() || ip.is_unspecified() || self.interfaces.contains(&ip) || is_local(ip)
    }

    /// Returns whether the host part of a URL is `localhost` or an address of this machine. Other names are not
    /// resolved.
    #[must_use]
    pub fn is_host(&self, host: &str) -> bool {
        host.eq_ignore_ascii_case("localhost")
            || host.trim_matches(['[', ']']).parse().is_ok_and(|ip| self.contains(ip))
    }
}

/// Returns whether machines on the internet can reach an address.
#[must_use]
pub fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let [a, b, ..] = ip.octets();
            let is_carrier_nat = a == 100 && (64..128).contains(&b);
            !(ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local()
                || ip.is_unspecified()
                || ip.is_documentation()
                || ip.is_broadcast()
                || ip.is_multicast()
                || is_carrier_nat
                || a == 0)
        }
        // So far, all public IPv6 addresses are in 2000::/3. Exclude 2001:db8::/32, which is reserved for
        // documentation.
        IpAddr::V6(ip) => ip.segments()[0] & 0xe000 == 0x2000 && ip.segments()[..2] != [0x2001, 0xdb8],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_all_interfaces_are_local() {
        for own in if_addrs::get_if_addrs().unwrap().iter().filter(|own| !own.is_link_local()) {
            assert!(is_local(own.ip()), "{own:?}");
        }
        assert!(!is_local("203.0.113.1".parse().unwrap()));
        assert_eq!(source_for("127.0.0.7:1".parse().unwrap()).unwrap(), Ipv4Addr::LOCALHOST);
    }

    #[test]
    fn private_addresses_are_not_public() {
        for (address, expected) in [
            ("203.0.114.7", true),
            ("2a01:4f8::1", true),
            ("127.0.0.1", false),
            ("10.1.2.3", false),
            ("100.100.0.1", false),
            ("169.254.169.254", false),
            ("203.0.113.7", false),
            ("::1", false),
            ("fd00::1", false),
            ("2001:db8::1", false),
        ] {
            assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
        }
    }
}
