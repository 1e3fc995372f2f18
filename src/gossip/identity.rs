//! The identity of a node in the SWIM protocol (the `foca` crate): its address, its id, its start time and, for a
//! backend, the digest of its credential.
//!
//! This module does no I/O.

use std::fmt;
use std::net::SocketAddr;

use scrimp_model::key::derive;
use scrimp_model::member::NodeId;
use scrimp_model::network::plain;
use scrimp_model::pass::PassDigest;

/// A node's identity in the protocol. It must not contain data that changes while the node runs, because foca
/// disconnects a node whose identity changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    /// The advertised address. IPv4 addresses are never in their IPv6-mapped form.
    pub(crate) addr: SocketAddr,
    /// When the node started, in milliseconds of Unix time, plus 1 for each time it has rejoined after being declared
    /// down. Of two identities with the same `MemberKey`, the one with the higher epoch wins.
    pub(crate) epoch: u64,
    /// The random id of this run of the node.
    pub(crate) node: NodeId,
    /// The digest of a backend's pass (credential). `None` for a balancer, and for a node that is not known yet.
    pub(crate) pass: Option<PassDigest>,
}

/// The key in the member list of the `foca` gossip library. The list holds one identity per key, so a restarted node
/// replaces its previous identity.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum MemberKey {
    /// A balancer is identified by its address.
    Address(SocketAddr),
    /// A backend is identified by its pass (credential), because backends in two home networks may have the same
    /// private address.
    Pass(PassDigest),
}

/// A random secret that a node generates at each start, and from which its node id is derived. A backend reveals it
/// only to balancers, so it can use it to prove that an id is its own.
#[derive(Clone, Copy)]
pub(crate) struct RunSecret(pub(crate) [u8; 16]);

impl RunSecret {
    pub(crate) fn node(&self) -> NodeId {
        let [a, b, c, d, e, f, g, h, ..] = derive(&self.0, "node id", &[]);
        NodeId(u64::from_be_bytes([a, b, c, d, e, f, g, h]))
    }
}

impl fmt::Debug for RunSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RunSecret(MASKED)")
    }
}

impl Identity {
    pub(crate) fn new(addr: SocketAddr, epoch: u64, node: NodeId) -> Self {
        Self { addr: plain(addr), epoch, node, pass: None }
    }

    pub(crate) fn member_key(&self) -> MemberKey {
        self.pass.map_or(MemberKey::Address(self.addr), MemberKey::Pass)
    }

    /// Creates a placeholder identity for an address whose node is not known yet, such as a seed. Only join requests
    /// (foca's announcements) can be sent to it.
    pub(crate) fn unknown_at(addr: SocketAddr) -> Self {
        Self::new(addr, 0, NodeId(0))
    }
}

impl foca::Identity for Identity {
    type Addr = MemberKey;

    fn renew(&self) -> Option<Self> {
        Some(Self { epoch: self.epoch.saturating_add(1), ..*self })
    }

    fn addr(&self) -> MemberKey {
        self.member_key()
    }

    /// Decides which of two identities for the same member stays in the member list: the newer one. There must be no
    /// ties, or two nodes would replace each other forever.
    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        (self.epoch, self.node) > (adversary.epoch, adversary.node)
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity as _;

    use super::*;

    #[test]
    fn newer_run_wins_without_ties() {
        let at = |epoch, node| Identity::new(([127, 0, 0, 1], 1).into(), epoch, NodeId(node));
        assert!(at(2, 1).win_addr_conflict(&at(1, 9)));
        assert!(at(1, 2).win_addr_conflict(&at(1, 1)));
        assert!(!at(1, 1).win_addr_conflict(&at(1, 2)));

        let renewed = at(1, 1).renew().unwrap();
        assert!(renewed.win_addr_conflict(&at(1, 1)));
    }

    #[test]
    fn ipv4_address_is_normalised() {
        let mapped: SocketAddr = "[::ffff:10.0.0.1]:7".parse().unwrap();
        assert_eq!(Identity::unknown_at(mapped), Identity::unknown_at(([10, 0, 0, 1], 7).into()));
    }
}
