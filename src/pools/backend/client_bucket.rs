//! Hashes client addresses to a few buckets, so that a table keyed by client has a bounded size.

use std::net::IpAddr;

/// One of 64 buckets, to which the addresses of clients are hashed.
///
/// An IPv6 /48 network counts as one client, because one customer of a provider often has all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientBucket(u64);

impl ClientBucket {
    /// Returns the bucket of a client.
    #[must_use]
    pub fn of(client: IpAddr) -> Self {
        let network = match client.to_canonical() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() >> 80) as u64,
        };

        // Use Fibonacci hashing, so that neighbouring addresses get different buckets. The top 6 bits select one of 64.
        Self(network.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_network_is_one_client() {
        let of = |text: &str| ClientBucket::of(text.parse().unwrap());
        assert_eq!(of("2001:db8:1:1::1"), of("2001:db8:1:ffff::2"));
        assert_ne!(of("2001:db8:1::1"), of("2001:db8:2::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));

        let neighbours = (1..=20).map(|host| of(&format!("10.0.0.{host}")));
        assert_eq!(neighbours.collect::<std::collections::BTreeSet<_>>().len(), 20);
    }
}
