//! Normalises and classifies addresses, and groups client addresses for limits. This module does no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Mask of an IPv6 /64 network. All its addresses count as one client, because a host can use any number of them.
const NETWORK_MASK_V6: u128 = !0 << 64;

/// Returns the address under which `client` is counted in all limits: its own for IPv4, or its /64 network for IPv6.
#[must_use]
pub fn network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(ip) => IpAddr::from((u128::from(ip) & NETWORK_MASK_V6).to_be_bytes()),
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// Normalises an address: an IPv4-mapped IPv6 address becomes IPv4, and the flow label and scope id are dropped.
#[must_use]
pub fn plain(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Returns why no backend can ever be at `ip`, or `None` if the address is acceptable. The reason is worded to follow
/// the address in a message.
#[must_use]
pub fn forbidden(ip: IpAddr) -> Option<&'static str> {
    let ip = unwrap_ipv4(ip);
    let (is_unspecified, is_link_local) = match ip {
        IpAddr::V4(ip) => (ip.octets()[0] == 0, ip.is_link_local()),
        IpAddr::V6(ip) => (ip.is_unspecified(), ip.is_unicast_link_local()),
    };

    if is_cloud_service(ip) {
        Some("is a service that a cloud has for its machines")
    } else if is_unspecified {
        Some("is not the address of a machine")
    } else if ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST) {
        Some("is an address of many machines")
    } else if is_link_local {
        Some("is a link-local address, which may be another machine on each network")
    } else {
        None
    }
}

/// Whether this is the address of a cloud's metadata service, which may hand out credentials.
fn is_cloud_service(ip: IpAddr) -> bool {
    const V4: [Ipv4Addr; 4] = [
        // The metadata service of most clouds.
        Ipv4Addr::new(169, 254, 169, 254),
        // Alibaba Cloud.
        Ipv4Addr::new(100, 100, 100, 200),
        // Azure.
        Ipv4Addr::new(168, 63, 129, 16),
        // Oracle Cloud.
        Ipv4Addr::new(192, 0, 0, 192),
    ];

    const V6: [Ipv6Addr; 5] = [
        // Google Cloud.
        Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
        // Oracle Cloud.
        Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
        // Akamai, formerly Linode.
        Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1),
        // Scaleway.
        Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42),
        // Alibaba Cloud.
        Ipv6Addr::new(0xfd00, 0x100, 0, 0, 0, 0, 0x100, 0x200),
    ];

    match ip {
        IpAddr::V4(ip) => V4.contains(&ip),
        // Amazon uses all of `fd00:ec2::/32` for its services.
        IpAddr::V6(ip) => V6.contains(&ip) || ip.segments()[..2] == [0xfd00, 0xec2],
    }
}

/// Whether a socket that is bound to `bound` receives at `ip`, an address of its machine. A socket at `::` counts for
/// IPv4 too, which is the default of Linux.
#[must_use]
pub fn receives(bound: IpAddr, ip: IpAddr) -> bool {
    let bound = bound.to_canonical();
    let ip = ip.to_canonical();
    bound == ip || (bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4()))
}

/// Returns the IPv4 address that an IPv6 address stands for: mapped, compatible, or translated by NAT64. Any other
/// address is returned as it is.
#[must_use]
pub fn unwrap_ipv4(ip: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = ip else { return ip };
    match v6.segments() {
        _ if v6.is_loopback() || v6.is_unspecified() => ip,
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] => {
            Ipv4Addr::from_bits((u32::from(high) << 16) | u32::from(low)).into()
        }
        _ => ip,
    }
}
