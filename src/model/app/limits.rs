//! Limits of an application: the concurrent requests and connections of each backend, and the bandwidth of clients.

use std::num::{NonZeroU32, NonZeroU64};

use serde::{Deserialize, Serialize};

/// The limits of one application. `None` stands for no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct AppLimits {
    /// Maximum number of requests and connections that one backend has open.
    pub connections: Option<NonZeroU32>,
    /// Bytes per second for each connection of a client, in each direction.
    pub connection_bandwidth: Option<NonZeroU64>,
    /// Bytes per second for all clients of the application together, in each direction.
    pub bandwidth: Option<NonZeroU64>,
}

impl AppLimits {
    /// The largest value of `connections`.
    pub const CONNECTIONS_MAX: u32 = 1_000_000;
    /// The largest bandwidth, in bytes per second. It is capped because nginx and HAProxy reject a configuration with
    /// too large a number.
    pub const BANDWIDTH_MAX: u64 = 1_000_000_000_000;

    /// Returns one balancer's share of these cluster-wide limits, rounded up, in a cluster with `balancers` balancers.
    #[must_use]
    pub fn share(&self, balancers: usize) -> Self {
        let count = u64::try_from(balancers).unwrap_or(u64::MAX).max(1);
        let connections = self.connections.and_then(|total| {
            let share = u64::from(total.get()).div_ceil(count);
            NonZeroU32::new(u32::try_from(share).unwrap_or(u32::MAX))
        });
        let bandwidth = self.bandwidth.and_then(|total| NonZeroU64::new(total.get().div_ceil(count)));

        Self { connections, bandwidth, ..*self }
    }

    /// Whether there is no limit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the speed of transfers is limited.
    #[must_use]
    pub fn has_bandwidth(&self) -> bool {
        self.connection_bandwidth.is_some() || self.bandwidth.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balancers_share_the_limits_of_the_cluster() {
        let limits = AppLimits {
            connections: NonZeroU32::new(100),
            connection_bandwidth: NonZeroU64::new(7),
            bandwidth: NonZeroU64::new(10),
        };
        let share = |balancers| {
            let share = limits.share(balancers);
            assert_eq!(share.connection_bandwidth, limits.connection_bandwidth);
            (share.connections.unwrap().get(), share.bandwidth.unwrap().get())
        };

        assert_eq!([0, 1, 3, 1000].map(share), [(100, 10), (100, 10), (34, 4), (1, 1)]);
        assert_eq!(AppLimits::default().share(3), AppLimits::default());
    }
}
