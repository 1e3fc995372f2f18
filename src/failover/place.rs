//! A balancer's *place* is the floating address, or its DNS records. This module does no I/O.

use std::time::Instant;

/// Whether new clients are led to this balancer. With several names or addresses, the first variant that applies counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Place {
    /// It has the address or a record, or may have one, and no other balancer is ready to take over.
    Last,
    /// It has the address or a record, or may have one. Another balancer is ready.
    Held,
    /// It has neither. Resolvers may still have a removed record in their caches until this time: the TTL and 5 s more.
    Released {
        /// `None` if no such record is known.
        cached_until: Option<Instant>,
    },
    /// The failover is off, so scrimp does not know where clients go.
    #[default]
    Unmanaged,
}
