//! Normalises addresses, and groups client addresses for limits. This module does no I/O.

use std::net::{IpAddr, SocketAddr};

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
