//! Names for this core's extensions of foca's protocol. A simulation disables one of them to measure its effect.
//!
//! This module does no I/O.

use super::Core;

/// An extension of foca's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extension {
    /// Balancers send echo requests to the backends and to each other.
    EchoRequests,
    /// Balancers forward the gossip between backends that cannot reach each other.
    Forwarding,
    /// foca's "you are dead" message (`TurnUndead`) is not sent to a member that refuted the suspicion in time.
    TurnUndeadFilter,
    /// Each member retransmits a membership update 30 times, even in a small cluster.
    Transmissions,
    /// A node announces itself to a random live member and to a random dead member every 5 s, so that a network
    /// partition heals quickly.
    Announcements,
    /// If this process was stalled, that time does not count toward the timeouts after which other members are
    /// suspected or declared down.
    StallCorrection,
    /// A suspected member is marked as down only if this node hears from other members.
    DownConfirmation,
    /// A node that has heard from too few members for 20 s joins the cluster again, as if it were a new node.
    Rejoin,
    /// A node that is not a member retries its join requests.
    JoinRetries,
    /// A node that restarted with its clock set back looks older than its previous process. Other members tell it that
    /// process's epoch (the number that orders a node's starts), so that it can choose a higher one.
    NewerEpochNotice,
}

impl Core {
    /// Disables one of scrimp's extensions of foca's gossip protocol, so that a simulation can measure its effect.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn without(mut self, extension: Option<Extension>) -> Self {
        self.without = extension;
        let config = super::foca_config(|extension| self.has(extension));
        self.foca.set_config(config).expect("only settings that may change at runtime differ");
        self
    }

    /// Returns whether an extension is enabled. All are, except in a simulation.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn has(&self, extension: Extension) -> bool {
        self.without != Some(extension)
    }

    #[cfg(not(any(test, feature = "testing")))]
    pub(super) const fn has(&self, _: Extension) -> bool {
        true
    }
}
