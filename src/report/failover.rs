//! The state of the failover, as balancers share it and as the status shows it. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use scrimp_model::wire::Variant;
use scrimp_sys::time::Time;
use serde::{Deserialize, Serialize};

use crate::{Counter, Remark};

/// The failover state that a balancer shares with the other balancers. It holds no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailoverState {
    /// The balancer's own public addresses, never the floating one. Empty without `[lb.dns]` and `[lb.floating-ip]`.
    pub public_addresses: Vec<IpAddr>,
    /// Whether the balancer serves a site with a certificate at port 443.
    pub serves_https: bool,
    /// A hash for each application for which the balancer can reach a ready backend. `None` if no floating IP is
    /// configured, or if there are more than 512 such applications.
    pub apps: Option<BTreeSet<u32>>,
    /// The results of the balancer's probes of the other balancers and the floating addresses. A port is missing until
    /// it has a result.
    #[serde(rename = "probed_ports", deserialize_with = "known_results")]
    pub probes: BTreeMap<SocketAddr, Reachability>,
    /// The cloud provider's id of the balancer's machine, once it is known. It is used for floating IPs.
    pub machine: Option<Remark>,
    /// Whether the balancer seems unable to reach the API of a DNS or floating IP provider.
    pub misses_provider: bool,
}

/// Deserializes the probe results, and skips those that only a newer version of scrimp knows.
fn known_results<'de, D: serde::Deserializer<'de>>(input: D) -> Result<BTreeMap<SocketAddr, Reachability>, D::Error> {
    Ok(BTreeMap::deserialize(input)?.into_iter().filter_map(|(port, Variant(result))| Some((port, result?))).collect())
}

/// Whether the probes of one balancer reach the public address of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reachability {
    /// The probed balancer has responded within the last 10 s, whether it is ready or not.
    Reached,
    /// All probes of the last 10 s have failed.
    Unreached,
}

/// The floating address or a DNS name, and the machines to which it leads clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverReport {
    /// The floating address, or the DNS name.
    pub target: String,
    /// Whether `target` is the floating address.
    pub is_floating: bool,
    /// The provider, as configured, without secrets.
    pub provider: String,
    /// Whether the provider's API responds, and accepts the token.
    pub ok: bool,
    /// When `destinations` were read. `None` before the first successful read.
    pub read_at: Option<Time>,
    /// Whether the floating IP or the DNS name currently points to this balancer, that is, whether it is among
    /// `destinations`.
    pub points_here: bool,
    /// The holder of the floating address, or the A and AAAA records of the name.
    pub destinations: Vec<Destination>,
}

/// A machine to which clients are sent: the holder of the floating address, or the target of one DNS record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The address in the DNS record. For a floating IP, the own address of the machine that has it, if the provider
    /// reports that.
    pub address: Option<IpAddr>,
    /// The cloud provider's id of the machine that has the floating IP. `None` for a DNS record.
    pub machine: Option<Remark>,
    /// The name of the balancer at this destination. `None` if no known balancer has this address or machine id.
    pub balancer: Option<String>,
    /// Whether scrimp may change this destination. It never changes a DNS record that is not marked as its own.
    pub is_managed: bool,
}

/// Counters of the failover.
#[derive(Debug, Default)]
pub struct FailoverCounters {
    /// Successful calls to the API of a DNS or floating IP provider.
    pub calls_succeeded: Counter,
    /// Failed calls to the API of a DNS or floating IP provider.
    pub calls_failed: Counter,
    /// Moves of the floating address to this balancer.
    pub moves: Counter,
    /// Address records that this balancer has added.
    pub records_added: Counter,
    /// Address records that this balancer has removed.
    pub records_removed: Counter,
}
