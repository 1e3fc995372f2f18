//! The setting `lb.direct`: where requests may travel in clear text. This module does no I/O.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::app::PRIVATE_NETWORKS;
use crate::member::Member;
use crate::version;

/// The first version that keeps a program from seeing tunnelled requests as local if it listens at its machine's address.
const KEEPS_REMOTE_SOURCE: (u64, u64) = (0, 11);

/// The networks in which the user allows the direct path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Direct {
    /// The setting is missing, so requests to other machines take the tunnel.
    #[default]
    Unset,
    /// The user trusts these networks.
    Networks(Vec<IpNet>),
}

impl Direct {
    /// Whether this setting accepts clear text to `ip`. Without the setting, it accepts private networks. That matters
    /// only for traffic that cannot take the tunnel: see [`Direct::prefers_tunnel`].
    #[must_use]
    pub fn tolerates(&self, ip: IpAddr) -> bool {
        let networks = match self {
            Self::Unset => &PRIVATE_NETWORKS[..],
            Self::Networks(networks) => networks,
        };
        networks.iter().any(|network| network.contains(&ip.to_canonical()))
    }

    /// Whether `member` gets its requests through the tunnel, even in a network that this setting tolerates.
    ///
    /// A backend of an earlier version stays direct. Its programs could see each visitor as 127.0.0.1, and trust it.
    #[must_use]
    pub fn prefers_tunnel(&self, member: &Member) -> bool {
        let is_current = member.version.as_ref().is_some_and(|own| !version::is_before(own, KEEPS_REMOTE_SOURCE));
        *self == Self::Unset && is_current
    }
}
