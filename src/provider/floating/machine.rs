//! Finds this machine in a provider's list. This module does no I/O.

use std::net::IpAddr;

use super::MachineId;
use crate::{ErrorKind, ProviderError};

/// Maximum number of addresses that an error lists.
const SHOWN_MAX: usize = 4;

/// A machine in a provider's list.
#[derive(Debug)]
pub(super) struct Machine {
    pub(super) id: MachineId,
    pub(super) public: Vec<Network>,
    /// The private addresses. They may be ambiguous, because machines in separate networks can have the same one.
    pub(super) private: Vec<Network>,
}

/// One address, or an IPv6 network such as `2001:db8:1:2::/64`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Network {
    first: IpAddr,
    /// The number of trailing bits in which the addresses of the network differ. Always less than 128.
    host_bits: u32,
}

impl Network {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (first, prefix) = text.split_once('/').unwrap_or((text, "128"));
        let prefix: u32 = prefix.parse().ok().filter(|prefix| (1..=128).contains(prefix))?;
        let first: IpAddr = first.parse().ok()?;
        Some(Self { first, host_bits: if first.is_ipv6() { 128 - prefix } else { 0 } })
    }

    pub(super) fn contains(self, address: IpAddr) -> bool {
        match (self.first, address) {
            (IpAddr::V6(first), IpAddr::V6(address)) => (first.to_bits() ^ address.to_bits()) >> self.host_bits == 0,
            _ => self.first == address,
        }
    }

    /// Returns the address at which the machine is reached. For an IPv6 network that is the one ending in `::1`, which
    /// Hetzner's images configure.
    fn host(self) -> IpAddr {
        match self.first {
            IpAddr::V6(first) if self.host_bits > 0 => IpAddr::V6((first.to_bits() | 1).into()),
            first => first,
        }
    }
}

impl Machine {
    /// Returns the first public address other than the floating one.
    pub(super) fn own_address(&self, floating: IpAddr) -> Option<IpAddr> {
        self.public.iter().map(|network| network.host()).find(|address| *address != floating)
    }
}

/// Identifies this machine in `machines` by the first of its `addresses` that exactly one machine has. Private
/// addresses are tried only if no public one matches. The `floating` address is ignored, because every balancer may
/// have it on an interface.
///
/// # Errors
/// If no address identifies a machine. `provider` is the provider's name for the message.
pub(super) fn find(
    machines: &[Machine],
    addresses: &[IpAddr],
    floating: IpAddr,
    provider: &str,
) -> Result<MachineId, ProviderError> {
    let own_addresses = || addresses.iter().copied().filter(|address| *address != floating);
    let only_owner = |address: IpAddr, is_public: bool| {
        let mut owners = machines.iter().filter(|machine| {
            let networks = if is_public { &machine.public } else { &machine.private };
            networks.iter().any(|network| network.contains(address))
        });
        match (owners.next(), owners.next()) {
            (Some(owner), None) => Some(owner.id.clone()),
            _ => None,
        }
    };

    let by_public = own_addresses().find_map(|address| only_owner(address, true));
    let found = by_public.or_else(|| own_addresses().find_map(|address| only_owner(address, false)));

    found.ok_or_else(|| {
        let shown: Vec<String> = own_addresses().take(SHOWN_MAX).map(|address| address.to_string()).collect();
        let message =
            format!("{provider} lists no single server with an address of this machine ({})", shown.join(", "));
        ProviderError::new(ErrorKind::Refused, message).with_fix(
            "use credentials for this machine's project and region, or set lb.public-addresses to its address at the \
             provider",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unambiguous_address_identifies_a_machine() {
        let networks = |texts: &[&str]| texts.iter().map(|text| Network::parse(text).unwrap()).collect();
        let machine = |id: &str, public: &[&str], private: &[&str]| Machine {
            id: MachineId(id.to_owned()),
            public: networks(public),
            private: networks(private),
        };
        let machines = [
            machine("a", &["203.0.113.100", "203.0.113.1"], &["10.0.0.2", "172.17.0.1"]),
            machine("b", &["2001:db8:0:2::/64"], &["10.0.0.2", "10.0.0.3"]),
        ];

        for (addresses, expected) in [
            (&["172.17.0.1", "2001:db8:0:2::7"][..], Some("b")),
            (&["203.0.113.100", "10.0.0.2", "10.0.0.3"], Some("b")),
            (&["203.0.113.1", "2001:db8:0:2::7"], Some("a")),
            (&["203.0.113.100", "10.0.0.2", "2001:db8:0:3::1"], None),
        ] {
            let addresses: Vec<IpAddr> = addresses.iter().map(|text| text.parse().unwrap()).collect();
            let found = find(&machines, &addresses, [203, 0, 113, 100].into(), "").ok();
            assert_eq!(found.as_ref().map(|id| id.0.as_str()), expected, "{addresses:?}");
        }

        assert_eq!(Network::parse("::/0"), None);
    }
}
