//! Maintains this node's offer: the applications that it advertises to the cluster, with their health and drain state.
//!
//! [`offering`] holds the offer. The other modules feed it. On a balancer, [`listed`] makes the offers for backends
//! that run no scrimp and come from service discovery.

pub mod containers;
pub mod feedback;
pub mod files;
pub mod listed;
pub mod notices;
pub mod offering;

use std::time::Duration;

/// Time that open requests get to finish in a graceful shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
