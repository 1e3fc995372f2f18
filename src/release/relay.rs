//! The relay on a node's admin socket, through which the applier of its machine reaches the balancers. This module
//! does no I/O.
//!
//! The applier posts to [`PATH`] with the header `Upgrade`, and gets status 101. With the parameter `lb`, the connection
//! then leads to the depot of that balancer: see [`wire`](crate::wire). Without it, the node sends a [`Membership`] now
//! and at each change, in the same frames. All connections end with the node's process, and when its key changes.

use std::collections::BTreeMap;

use scrimp_model::name::NodeName;
use serde::{Deserialize, Serialize};

use crate::selector::Identity;

/// The path in the admin API.
pub const PATH: &str = "/v1/relay";

/// The value of the header `Upgrade`.
pub const PROTOCOL: &str = "scrimp-releases";

/// A node's place in its cluster. Its JSON only grows, because the node and the applier upgrade separately.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The name by which releases address the machine.
    pub identity: Identity,
    /// The running balancers, each with a number that changes when it starts again.
    pub balancers: BTreeMap<NodeName, u64>,
}
