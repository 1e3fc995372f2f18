//! The inputs and outputs of the rules. This module does no I/O.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use scrimp_model::name::{ClusterName, Hostname, NodeName};
use scrimp_provider::ProviderError;
use scrimp_provider::dns::{RecordSet, Values};
use scrimp_provider::floating::{FloatingSettings, Holder, MachineId};
use scrimp_report::balancers::{BalancerState, OtherBalancer};
use scrimp_report::failover::Destination;

use crate::probes::Probes;

/// The settings on which the rules depend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    /// The cluster, which the marks name.
    pub cluster: ClusterName,
    /// This balancer. A reload cannot change it.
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
    /// Whether it replaces the own public address of its holder.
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
    /// The names whose records follow the ready balancers.
    pub names: Vec<Hostname>,
    /// The time to live of the records.
    pub ttl: Duration,
    /// Whether the provider obeys the condition of [`Request::Remove`].
    pub has_conditional_writes: bool,
    /// Whether the provider is a program. Its check adds and removes the mark itself, if that is missing.
    pub is_program: bool,
}

/// What this balancer knows without asking a provider.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    /// Its own state. The rules use the readiness, `is_leaving`, the public addresses and the applications.
    pub own: &'a BalancerState,
    /// The other balancers.
    pub others: &'a [OtherBalancer],
    /// The results of its probes.
    pub probes: &'a Probes,
}

/// Identifies a [`Call`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub(super) u64);

/// A call of a provider that the driver must make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The id for its result.
    pub id: CallId,
    /// The address or the name that it concerns.
    pub target: Target,
    /// The method and its arguments.
    pub request: Request,
}

/// A method of a provider's client, with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Reads a set. The reply is [`Reply::Values`].
    List(RecordSet),
    /// Adds a value to a set.
    Add(RecordSet, String),
    /// Removes a value from a set, if the set has exactly the given values.
    Remove(RecordSet, String, Option<Values>),
    /// Makes a harmless write with this balancer's mark.
    CheckDns(Hostname, String),
    /// Finds this machine at the provider. The reply is [`Reply::Machine`].
    OwnMachine,
    /// Reads the holder of the floating address. The reply is [`Reply::Holder`].
    Holder,
    /// Moves the floating address to this machine.
    Take(MachineId),
    /// Makes a harmless write to the floating address.
    CheckFloating(MachineId),
}

impl Request {
    /// Whether it only reads.
    #[must_use]
    pub fn is_read(&self) -> bool {
        matches!(self, Self::List(_) | Self::OwnMachine | Self::Holder)
    }

    /// Whether it is a harmless write that checks the token.
    #[must_use]
    pub fn is_check(&self) -> bool {
        matches!(self, Self::CheckDns(..) | Self::CheckFloating(_))
    }
}

/// The result of a successful [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The values of a set.
    Values(Values),
    /// The id of this machine.
    Machine(MachineId),
    /// The holder of the floating address, or `None` if it is not assigned.
    Holder(Option<Holder>),
    /// The provider has confirmed a write.
    Done,
}

/// Something that leads clients to balancers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// The floating address.
    Floating(IpAddr),
    /// The records of a name.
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

/// Something that a person should know, for as long as it is returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Warning {
    /// A call has failed, and no round of reads and writes has succeeded since.
    Failed {
        /// The target of the call.
        target: Target,
        /// The last failure. A conflict counts only from the fourth failure in a row.
        error: ProviderError,
    },
    /// A read or a change has had no result for 5 s.
    Slow {
        /// The target of the call.
        target: Target,
    },
    /// A record without a mark has not answered for 10 s. scrimp does not change it.
    ForeignRecord {
        /// The name of the record.
        name: Hostname,
        /// The value of the record.
        address: IpAddr,
    },
    /// A marked A record leads to no ready balancer. It stays, because no ready balancer has an IPv4 address.
    LastRecord {
        /// The name of the record.
        name: Hostname,
        /// The value of the record.
        address: IpAddr,
    },
    /// For 10 s, an address has answered as a ready balancer, but no present balancer has that name and address. It keeps
    /// its assignment, because only the gossip may be cut. No balancer withdraws in its favour.
    Unverified {
        /// The target that leads to it.
        target: Target,
        /// The address that answers.
        address: IpAddr,
        /// The name in its answer.
        name: NodeName,
    },
    /// The floating address stays with a machine that is not a balancer of this cluster, because its port 80 answers.
    Stranger {
        /// The floating address.
        address: IpAddr,
        /// The machine.
        holder: Holder,
    },
    /// This balancer leaves a silent one alone, because a change at the provider proves that it lives.
    Partition {
        /// The target at which the other balancer keeps its assignment.
        target: Target,
        /// The other balancer.
        other: NodeName,
        /// The whole length of the pause.
        pause: Duration,
    },
}

/// A change that a read has confirmed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// This balancer has added its record.
    Added {
        /// The name of the record.
        name: Hostname,
        /// The value of the record.
        address: IpAddr,
    },
    /// This balancer has removed a record, perhaps its own.
    Removed {
        /// The name of the record.
        name: Hostname,
        /// The value of the record.
        address: IpAddr,
        /// Why the record had to go.
        reason: Reason,
    },
    /// This balancer has taken the floating address.
    Took {
        /// The floating address.
        address: IpAddr,
        /// Why the last holder could not keep it.
        reason: Reason,
    },
    /// This balancer has lost its assignment without planning to. It counts once until the balancer is ready again.
    Lost {
        /// The target at which the loss was seen first.
        target: Target,
    },
}

/// Why an assignment was given up or taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// The balancer is leaving or has left.
    Leaving(NodeName),
    /// The balancer says that it is not ready.
    NotReady(NodeName),
    /// The balancer is silent in the gossip, and its probes get no `ready`.
    Silent(NodeName),
    /// The balancer reaches only some of the applications that this one reaches.
    FewerApps(NodeName),
    /// No known balancer had the assignment, and the address has not answered as one.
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

/// The result of the last read of a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    /// The target.
    pub target: Target,
    /// Whether this balancer has the floating address or a record.
    pub is_own: bool,
    /// The holder, or at most 64 records.
    pub entries: Vec<Destination>,
}
