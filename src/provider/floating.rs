//! Reads and moves a floating IP address.

use std::net::IpAddr;

use scrimp_model::name::NodeName;

use crate::ProviderError;

/// The address, the provider and its credentials, from `[lb.floating-ip]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FloatingSettings {
    /// The address that moves.
    pub address: IpAddr,
}

impl FloatingSettings {
    /// Whether a machine receives packets for the address only if it is on one of its interfaces.
    #[must_use]
    pub fn needs_interface(&self) -> bool {
        todo!()
    }

    /// Whether the address replaces the own public address of its holder.
    #[must_use]
    pub fn replaces_own_address(&self) -> bool {
        todo!()
    }
}

/// Identifies a machine at the provider: the id of a server, or with `exec:` the name of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineId(pub String);

/// The machine that has the floating address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The machine.
    pub machine: MachineId,
    /// An address at which a probe reaches that machine, if one is known.
    pub address: Option<IpAddr>,
}

/// A client of the provider of a floating IP address.
#[derive(Debug)]
pub struct FloatingIp {}

impl FloatingIp {
    /// Creates a client for the balancer `node`. It makes no call.
    #[must_use]
    pub fn new(settings: FloatingSettings, node: NodeName) -> Self {
        todo!("{settings:?} {node}")
    }

    /// Finds this machine at the provider. `addresses` are its public addresses and those of its interfaces.
    ///
    /// # Errors
    /// If the provider does not know it.
    pub async fn own_machine(&self, addresses: &[IpAddr]) -> Result<MachineId, ProviderError> {
        todo!("{addresses:?}")
    }

    /// Returns the machine that has the address, or `None` if it is not assigned.
    ///
    /// # Errors
    /// If the provider does not tell.
    pub async fn holder(&self) -> Result<Option<Holder>, ProviderError> {
        todo!()
    }

    /// Moves the address to this machine, and waits until the provider's action has succeeded.
    ///
    /// # Errors
    /// If the provider does not confirm the move.
    pub async fn take(&self, own: &MachineId) -> Result<(), ProviderError> {
        todo!("{own:?}")
    }

    /// Makes a write that changes nothing, so that a read-only token shows before it is needed.
    ///
    /// # Errors
    /// If the token cannot move the address.
    pub async fn check_write(&self, own: &MachineId) -> Result<(), ProviderError> {
        todo!("{own:?}")
    }
}
