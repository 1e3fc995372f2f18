//! An approximate set of clients.

use std::net::IpAddr;
use std::ops::BitOr;

/// A set of clients in 64 bits, to which their addresses are hashed. Two clients share a bit with a chance of 1 in 64.
///
/// An IPv6 /48 network counts as one client, because one customer of a provider often has all of it.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientSet(u64);

impl ClientSet {
    /// Returns the set of one client.
    #[must_use]
    pub fn of(client: IpAddr) -> Self {
        let network = match client.to_canonical() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() >> 80) as u64,
        };
        // Fibonacci hashing: neighbouring addresses get different bits.
        Self(1 << (network.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58))
    }

    /// Returns the number of clients. It is too small if they share bits, and at most 64.
    #[must_use]
    pub fn count(self) -> u32 {
        self.0.count_ones()
    }

    pub(crate) fn contains(self, client: IpAddr) -> bool {
        self.0 & Self::of(client).0 != 0
    }
}

impl BitOr for ClientSet {
    type Output = Self;
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_network_is_one_client() {
        let of = |text: &str| ClientSet::of(text.parse().unwrap());
        assert_eq!(of("2001:db8:1:1::1"), of("2001:db8:1:ffff::2"));
        assert_ne!(of("2001:db8:1::1"), of("2001:db8:2::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        let neighbours = (1..=20).map(|host| of(&format!("10.0.0.{host}")));
        assert_eq!(neighbours.fold(ClientSet::default(), BitOr::bitor).count(), 20);
    }
}
