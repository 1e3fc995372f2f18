//! A balancer's *assignment* is the floating IP address or the DNS records that lead clients to it.
//! This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Safety margin after the TTL, during which clients may still arrive through a removed DNS record.
pub(crate) const CACHE_MARGIN: Duration = Duration::from_secs(5);

/// Whether new clients are led to this balancer. The variants are ordered: with several DNS names or floating
/// addresses, the greatest of their assignments applies to the balancer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignment {
    /// The failover is off, so scrimp does not know where clients go.
    #[default]
    Unmanaged,
    /// The balancer has neither the floating address nor a DNS record.
    Released {
        /// The time until which resolvers may still cache a removed record: its removal plus the TTL plus 5 s. `None`
        /// if no such record is known.
        cached_until: Option<Instant>,
    },
    /// The balancer has the floating address or a DNS record, or cannot rule that out. Another balancer is ready to
    /// take over.
    Held,
    /// The balancer has the floating address or a DNS record, or cannot rule that out. No other balancer is ready to
    /// take over.
    Last,
}

/// Whether the public name servers have the records that the DNS provider lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublicDns {
    /// No difference is known.
    Agrees {
        /// The time until which resolvers may still cache an earlier difference: its end plus the TTL plus 5 s.
        cached_until: Option<Instant>,
    },
    /// A name server differs, so a removed record may still be in use.
    Differs,
}

impl Default for PublicDns {
    fn default() -> Self {
        Self::Agrees { cached_until: None }
    }
}

/// The balancer that holds a floating address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldBy {
    /// This balancer.
    This,
    /// Another balancer of the cluster.
    Other,
}

/// The holder of each floating address, as last read from the provider. An address that no known balancer holds has no
/// entry.
pub type Holders = BTreeMap<IpAddr, HeldBy>;
