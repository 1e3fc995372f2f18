//! The inputs and outputs of the failover rules. This module does no I/O.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::name::{ClusterName, Hostname, NodeName};
use scrimp_provider::ProviderError;
use scrimp_provider::dns::{RecordSet, Values};
use scrimp_provider::floating::{FloatingSettings, Holder, MachineId};
use scrimp_report::balancers::{BalancerState, OtherBalancer};
use scrimp_report::failover::Destination;

use crate::probes::Probes;

/// The settings on which failover decisions depend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    /// The name of the cluster. It appears in each *mark*, the TXT record that says that scrimp manages an address
    /// record.
    pub cluster: ClusterName,
    /// The name of this balancer. A reload cannot change it.
    pub node: NodeName,
    /// The floating addresses.
    pub floating: Vec<FloatingSetup>,
    /// The DNS records, if there are any.
    pub dns: Option<DnsSetup>,
}

/// The part of a [`Setup`] for the floating address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FloatingSetup {
    /// The address that moves.
    pub address: IpAddr,
    /// Whether a machine loses its own public IP address while the floating address is assigned to it, as at AWS.
    pub replaces_own_address: bool,
}

impl From<&FloatingSettings> for FloatingSetup {
    fn from(settings: &FloatingSettings) -> Self {
        Self { address: settings.address, replaces_own_address: settings.replaces_own_address() }
    }
}

/// The part of a [`Setup`] for DNS records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsSetup {
    /// The DNS names whose address records are kept pointing at the ready balancers.
    pub names: Vec<Hostname>,
    /// The time to live of the records.
    pub ttl: Duration,
    /// Whether the provider can make a [`Request::Remove`] conditional on the current values of the record set.
    pub has_conditional_writes: bool,
    /// Whether DNS records are changed by an external program (an `exec:` provider). To test write access, such a
    /// provider temporarily adds the TXT record that marks this balancer's address as managed by scrimp, if that record
    /// is missing.
    pub is_program: bool,
}

/// The inputs for failover decisions that this balancer knows without calling a DNS or cloud provider.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    /// This balancer's own state. Failover decisions use its readiness, `is_leaving`, its public addresses and its
    /// applications.
    pub own: &'a BalancerState,
    /// The other balancers.
    pub others: &'a [OtherBalancer],
    /// The results of this balancer's probes of the ready path at other addresses.
    pub probes: &'a Probes,
}

/// Identifies a [`Call`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub(super) u64);

/// A call to the API of a DNS or cloud provider. The failover logic does no I/O, so it returns this for its caller (the
/// driver) to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The id to pass to [`Core::finish`](super::Core::finish) together with the result of this call.
    pub id: CallId,
    /// The floating address or DNS name that the call concerns.
    pub target: Target,
    /// The method and its arguments.
    pub request: Request,
}

/// A method of a provider's client, with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Reads a DNS record set. The reply is [`Reply::Values`].
    List(RecordSet),
    /// Adds a value to a DNS record set.
    Add(RecordSet, String),
    /// Removes a value from a DNS record set. If expected values are given, the call fails unless the set has exactly
    /// those.
    Remove(RecordSet, String, Option<Values>),
    /// Checks with a harmless write that the API token may change the DNS records of a name. The string is the value of
    /// this balancer's ownership TXT record.
    CheckDns(Hostname, String),
    /// Looks up the provider's id of this machine. The reply is [`Reply::Machine`].
    OwnMachine,
    /// Reads the holder of the floating address. The reply is [`Reply::Holder`].
    Holder,
    /// Moves the floating address to this machine.
    Take(MachineId),
    /// Checks that the token may change the floating address, by a write that moves nothing.
    CheckFloating(MachineId),
}

impl Request {
    /// Returns whether the request only reads.
    #[must_use]
    pub fn is_read(&self) -> bool {
        matches!(self, Self::List(_) | Self::OwnMachine | Self::Holder)
    }

    /// Returns whether the request is a write check: a harmless write that tests the token's permissions.
    #[must_use]
    pub fn is_check(&self) -> bool {
        matches!(self, Self::CheckDns(..) | Self::CheckFloating(_))
    }
}

/// The result of a successful [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The values of a DNS record set.
    Values(Values),
    /// The id of this machine.
    Machine(MachineId),
    /// The holder of the floating address, or `None` if it is not assigned.
    Holder(Option<Holder>),
    /// The provider has confirmed a write.
    Done,
}

/// A floating address or a DNS name that the failover keeps at the ready balancers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// The floating address.
    Floating(IpAddr),
    /// The DNS records of a host name.
    Name(Hostname),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Floating(address) => address.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

/// A condition that needs the operator's attention. It lasts while [`Core::warnings`](super::Core::warnings) returns
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Warning {
    /// A call to the provider's API has failed, and no complete cycle of reads and writes has succeeded since.
    Failed {
        /// The floating address or DNS name that the failed call concerned.
        target: Target,
        /// The latest error from the provider's API. An error caused by a concurrent change from another writer is
        /// reported only from the fourth failure in a row.
        error: ProviderError,
        /// When the next attempt begins. `None` while one is in progress.
        retry_at: Option<Instant>,
    },
    /// The provider has not responded to a read or a write for 5 s.
    Slow {
        /// The floating address or DNS name that the slow call concerns.
        target: Target,
    },
    /// The address of a DNS record has not responded to probes for 10 s. scrimp does not remove the record, because no
    /// ownership TXT record says that this cluster manages it.
    ForeignRecord {
        /// The name of the DNS record.
        name: Hostname,
        /// The value of the DNS record.
        address: IpAddr,
    },
    /// A DNS A record that scrimp manages points at no ready balancer. scrimp does not remove it, because no ready
    /// balancer has an IPv4 address to put in its place.
    LastRecord {
        /// The name of the DNS record.
        name: Hostname,
        /// The value of the DNS record.
        address: IpAddr,
    },
    /// For 10 s, a machine has responded to probes as a ready balancer, but the gossip knows no live balancer with that
    /// name and address. The machine keeps its floating address or DNS record, because it may be a working balancer
    /// that is only cut off from the gossip. But it could also be an impostor, so no balancer gives up its own address
    /// or record in favour of it.
    Unverified {
        /// The floating address or DNS name that leads to the unverified machine.
        target: Target,
        /// The address of the unverified machine, which responds to probes as a ready balancer.
        address: IpAddr,
        /// The balancer name that the unverified machine gives in its responses to probes.
        name: NodeName,
    },
    /// The floating address is assigned to a machine that is not a balancer of this cluster. scrimp does not take it
    /// away, because that machine serves HTTP on port 80.
    ForeignServer {
        /// The floating address.
        address: IpAddr,
        /// The machine that holds the floating address.
        holder: Holder,
    },
    /// Another balancer does not respond, but a change at the DNS or cloud provider proves that it is alive, so this
    /// balancer does not replace it for now. The network between the two is probably partitioned.
    Partition {
        /// The floating address or DNS name that keeps pointing at the unreachable balancer.
        target: Target,
        /// The unreachable balancer.
        other: NodeName,
        /// How long this balancer waits before it replaces the unreachable one, measured from that balancer's last sign
        /// of life.
        pause: Duration,
    },
}

/// A change to a DNS record or a floating address, which a later read from the provider's API has confirmed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// This balancer has added a DNS record with its own address.
    Added {
        /// The name of the DNS record.
        name: Hostname,
        /// The value of the DNS record.
        address: IpAddr,
    },
    /// This balancer has removed a DNS record, its own or another machine's.
    Removed {
        /// The name of the DNS record.
        name: Hostname,
        /// The value of the DNS record.
        address: IpAddr,
        /// Why the DNS record was removed.
        reason: Reason,
    },
    /// This balancer has taken the floating address.
    Took {
        /// The floating address.
        address: IpAddr,
        /// Why the floating address was taken from the machine that had it.
        reason: Reason,
    },
    /// This balancer has unexpectedly lost its floating address or DNS record. Further losses are not reported until
    /// the balancer has become ready again.
    Lost {
        /// The floating address or DNS name that was first seen to no longer point at this balancer.
        target: Target,
    },
}

/// Why a floating address was moved or a DNS record was removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// The balancer is leaving or has left.
    Leaving(NodeName),
    /// The balancer reports that it is not ready.
    NotReady(NodeName),
    /// The balancer has stopped responding in the gossip, and does not respond to HTTP probes with `ready`.
    Silent(NodeName),
    /// The balancer that had the address or record can reach only some of the applications that this balancer can
    /// reach.
    FewerApps(NodeName),
    /// The floating address or DNS record pointed at no known balancer, and the machine there has not responded to
    /// probes as a balancer of this cluster.
    Unknown,
    /// No machine had the floating address.
    Unassigned,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leaving(name) => write!(f, "{name} is leaving"),
            Self::NotReady(name) => write!(f, "{name} is not ready"),
            Self::Silent(name) => write!(f, "{name} is silent"),
            Self::FewerApps(name) => write!(f, "{name} reaches fewer applications"),
            Self::Unknown => f.write_str("it led to no balancer of this cluster"),
            Self::Unassigned => f.write_str("no machine had it"),
        }
    }
}

/// Where a floating address or DNS name pointed when it was last read from the provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    /// The floating address or DNS name that was read.
    pub target: Target,
    /// Whether the floating address, or one of the name's DNS records, points at this balancer.
    pub is_own: bool,
    /// The machines at which the floating address or DNS name points: the one machine that has the floating address, or
    /// one entry per DNS record (at most 64).
    pub entries: Vec<Destination>,
}
