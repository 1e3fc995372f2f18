//! Where simulated hosts are: behind NAT, behind a stateful firewall, or in another IP family.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use super::address_of;

/// Routers and firewalls forget a flow after this much time without an outgoing datagram.
const FLOW_TIMEOUT: Duration = Duration::from_secs(20);

/// How a host is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(test), expect(dead_code, reason = "the benchmark has only homes"))]
pub(super) enum Site {
    /// The host is in the simulation's main private network, without NAT or a firewall.
    Open,
    /// The host is behind its own NAT router, which sends from this port. All such hosts use one of the same two
    /// private addresses.
    Home(u16),
    /// The host is in the common network, but its firewall accepts only replies.
    Firewalled,
    /// The host has only an IPv6 address.
    Ipv6,
    /// The host is in the simulation's main private network, and also has an IPv6 address.
    DualStack,
    /// The host is behind a router that forwards the gossip port, and advertises its private address.
    Forwarded,
}

/// How each simulated host is connected (NAT, firewall, IP family), and the UDP flows that the routers and firewalls
/// track.
#[derive(Debug, Default)]
pub(super) struct Sites {
    pub(super) of: HashMap<u32, Site>,
    /// The time of the last outgoing datagram for each pair of source and destination address.
    flows: HashMap<(SocketAddr, SocketAddr), Instant>,
}

/// Returns the IPv6 address of a host.
pub(super) fn ipv6_of(host: u32) -> SocketAddr {
    (Ipv6Addr::from_bits(0x2001_0db8 << 96 | u128::from(host)), 7377).into()
}

/// Returns a public address of a host's router.
pub(super) fn router_of(host: u32, port: u16) -> SocketAddr {
    (Ipv4Addr::from(0x0b00_0000 + host), port).into()
}

impl Sites {
    fn site(&self, host: u32) -> Site {
        self.of.get(&host).copied().unwrap_or(Site::Open)
    }

    /// Returns the address that the node on a host advertises.
    pub(super) fn advertised(&self, host: u32) -> SocketAddr {
        match self.outside(host, false) {
            None => ipv6_of(host),
            Some(addr) if addr == address_of(host) => addr,
            Some(_) => ([192, 168, 1, 10 + (host / 2 % 2) as u8], 7377).into(),
        }
    }

    /// Returns the address at which others see a host in an IP family, if it has that family.
    fn outside(&self, host: u32, is_ipv6: bool) -> Option<SocketAddr> {
        match (self.site(host), is_ipv6) {
            (Site::Ipv6 | Site::DualStack, true) => Some(ipv6_of(host)),
            (Site::Ipv6, false) => None,
            (Site::Forwarded, false) => Some(router_of(host, 7377)),
            (_, true) => None,
            (Site::Home(port), false) => Some(router_of(host, port)),
            (_, false) => Some(address_of(host)),
        }
    }

    fn accepts_only_replies(&self, host: u32) -> bool {
        matches!(self.site(host), Site::Home(_) | Site::Firewalled)
    }

    /// Passes a datagram through the NAT routers and firewalls. `to` is its destination, an address of the host
    /// `receiver`. Returns the source address that the receiver sees, or `None` if the datagram does not get there.
    pub(super) fn pass(&mut self, now: Instant, sender: u32, receiver: u32, to: SocketAddr) -> Option<SocketAddr> {
        let source = self.outside(sender, to.is_ipv6())?;
        if self.accepts_only_replies(sender) {
            self.flows.insert((source, to), now);
        }

        let is_reply = || self.flows.get(&(to, source)).is_some_and(|last| now - *last < FLOW_TIMEOUT);
        let is_current_address = self.outside(receiver, to.is_ipv6()) == Some(to);
        let arrives = is_current_address && (!self.accepts_only_replies(receiver) || is_reply());

        arrives.then_some(source)
    }
}
