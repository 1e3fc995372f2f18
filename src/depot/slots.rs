//! Limits the connections of each credential, and the memory for their messages. This module does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use scrimp_model::name::NodeName;
use scrimp_model::pass::{Origin, Pass, PassDigest};

/// Maximum number of connections with one credential. After a reboot, the dead ones count for another minute.
pub(crate) const PER_PASS_MAX: usize = 32;

/// Maximum size of the last messages on all connections of one [`Owner`].
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// What a connection counts against. Whoever has a reusable invitation can get any number of credentials.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Pass(PassDigest),
    Invitation(NodeName),
    /// All nodes without the cluster key.
    Invited,
}

#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    connections: usize,
    bytes: usize,
}

/// The open connections.
#[derive(Debug, Clone, Default)]
pub(crate) struct Slots(Arc<Mutex<BTreeMap<Owner, Usage>>>);

/// The right to keep a connection open.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Slots,
    owners: Vec<Owner>,
    bytes: usize,
}

impl Slots {
    /// Counts a new connection, unless it exceeds a limit. Invited nodes have `total` together, and those of one
    /// invitation half of that. So they take nothing from the balancers.
    pub(crate) fn take(&self, pass: &Pass, total: usize) -> Option<Slot> {
        let mut limits = vec![(Owner::Pass(pass.digest()), PER_PASS_MAX)];
        if pass.origin != Origin::ClusterKey {
            limits.push((Owner::Invited, total));
        }
        if let Origin::Reusable(invitation) = &pass.origin {
            limits.push((Owner::Invitation(invitation.name.clone()), total / 2));
        }

        let mut table = self.0.lock();
        if limits.iter().any(|(owner, limit)| table.get(owner).map_or(0, |usage| usage.connections) >= *limit) {
            return None;
        }
        let owners: Vec<Owner> = limits.into_iter().map(|(owner, _)| owner).collect();
        for owner in &owners {
            table.entry(owner.clone()).or_default().connections += 1;
        }
        Some(Slot { slots: self.clone(), owners, bytes: 0 })
    }
}

impl Slot {
    /// Counts a message in place of the last one. Returns false if that exceeds a limit.
    pub(crate) fn charge(&mut self, bytes: usize) -> bool {
        let mut has_room = true;
        let mut table = self.slots.0.lock();
        for owner in &self.owners {
            let usage = table.entry(owner.clone()).or_default();
            usage.bytes = usage.bytes - self.bytes + bytes;
            has_room &= usage.bytes <= BYTES_MAX || *owner == Owner::Invited;
        }
        self.bytes = bytes;
        has_room
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.charge(0);
        let mut table = self.slots.0.lock();
        for owner in &self.owners {
            if table.entry(owner.clone()).and_modify(|usage| usage.connections -= 1).or_default().connections == 0 {
                table.remove(owner);
            }
        }
    }
}
