//! Probes the ready path at the public addresses of the other balancers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use scrimp_model::name::NodeName;

/// The newest result for each probed address. An address is missing until its first probe has ended.
pub type Probes = BTreeMap<IpAddr, Probe>;

/// The result of the newest probe of one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The answer.
    pub answer: Answer,
    /// The time since which all probes have had this answer.
    pub since: Instant,
}

/// The answer of port 80 to a request for the ready path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// This balancer of our cluster is ready.
    Ready(NodeName),
    /// This balancer of our cluster is not ready.
    NotReady(NodeName),
    /// Another HTTP server, or a balancer of another cluster, has answered.
    Stranger,
    /// No response came within 1 s, or the connection was refused.
    Missing,
}
