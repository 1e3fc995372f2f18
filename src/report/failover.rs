//! The state of the failover, as balancers share it and as the status shows it. This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Remark;

/// The part of a balancer's shared state that belongs to the failover. It holds no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailoverState {
    /// Its own public addresses, never the floating one. Empty without `[lb.dns]` and `[lb.floating-ip]`.
    pub public_addresses: Vec<IpAddr>,
    /// The results of its probes of the other balancers' addresses. An address without a result yet is missing.
    pub probes: BTreeMap<IpAddr, Reachability>,
    /// The id of its machine at the provider of the floating address, once it is known.
    pub machine: Option<Remark>,
    /// Whether its last call of a provider got no answer.
    pub misses_provider: bool,
}

/// Whether the probes of one balancer reach the public address of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reachability {
    /// The balancer has answered within the last 10 s, ready or not.
    Reached,
    /// All probes of the last 10 s have failed.
    Unreached,
}
