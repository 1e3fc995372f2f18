//! Tracks which cluster keys other nodes have, for key rotation. Every datagram names the keys that its sender can
//! decrypt with. This module does no I/O.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use scrimp_model::key::KeyId;
use scrimp_model::member::{NodeId, Roster};
use scrimp_report::{KeyReport, MemberKeys};

use super::identity::plain;
use super::message::{self, Tag};
use super::seal::{KeySet, Opened};

/// Maximum number of tracked addresses, the same as the maximum number of members. A message to any other address is
/// sent once under each key.
const PEERS_MAX: usize = 4096;

/// The keys of other nodes, by address.
#[derive(Debug, Default)]
pub(super) struct PeerKeyTable {
    known: HashMap<SocketAddr, PeerKeys>,
    /// The sender of the join request that is being handled, and the keys that it accepts. They are used only for the
    /// reply, because the request may be a replay.
    joining: Option<(SocketAddr, KeySet)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerKeys {
    node: NodeId,
    /// The version of the node's record at that time.
    version: u32,
    sealed_with: KeyId,
    accepted: KeySet,
}

impl PeerKeyTable {
    /// Records the keys that an accepted datagram names. Returns whether they changed.
    pub(super) fn note(&mut self, opened: &Opened<'_>) -> bool {
        let Some((stamp, _)) = message::decode(opened.message) else {
            return false;
        };
        let address = plain(stamp.addr);
        if stamp.to == Tag::ANY {
            self.joining = Some((address, opened.accepted_keys));
            return false;
        }
        let peer = PeerKeys {
            node: stamp.node,
            version: stamp.version,
            sealed_with: opened.key,
            accepted: opened.accepted_keys,
        };
        let is_full = self.known.len() >= PEERS_MAX;
        match self.known.get_mut(&address) {
            // A node's record gets a new version with each change of its keys, so a delayed datagram is recognised.
            Some(known) if known.node == peer.node && known.version > peer.version => false,
            Some(known) => {
                let last = std::mem::replace(known, peer);
                PeerKeys { version: last.version, ..peer } != last
            }
            None if is_full => false,
            None => self.known.insert(address, peer).is_none(),
        }
    }

    /// Returns the keys that the node at an address accepts, `None` if they are unknown.
    pub(super) fn accepted_keys(&self, address: SocketAddr) -> Option<&KeySet> {
        let joining = self.joining.as_ref().filter(|(of, _)| *of == address).map(|(_, accepted)| accepted);
        joining.or_else(|| self.known.get(&address).map(|peer| &peer.accepted))
    }

    /// Forgets the sender of a join request after the reply is sent.
    pub(super) fn forget_joining(&mut self) {
        self.joining = None;
    }

    /// Forgets all addresses that belong to no member.
    pub(super) fn keep_members(&mut self, roster: &Roster) {
        let members: HashSet<SocketAddr> = roster.members.iter().map(|member| member.address).collect();
        self.known.retain(|address, _| members.contains(address));
    }

    /// Reports the keys of this node and of all members.
    pub(super) fn report(&self, own: &[KeyId], roster: &Roster) -> KeyReport {
        let of = |address| {
            let peer: &PeerKeys = self.known.get(&address)?;
            Some((peer.node, MemberKeys { sealed_with: peer.sealed_with, opens: peer.accepted.as_slice().to_vec() }))
        };
        let members =
            roster.members.iter().filter_map(|member| of(member.address).filter(|(node, _)| *node == member.id));
        KeyReport { own: own.to_vec(), members: members.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Message, Stamp};

    fn roster(members: &[(u64, u16)]) -> Roster {
        let member = |(node, port): &(u64, u16)| scrimp_model::member::Member {
            id: NodeId(*node),
            name: None,
            role: None,
            address: ([127, 0, 0, 1], *port).into(),
            state: scrimp_model::member::MemberState::Alive,
            since: std::time::UNIX_EPOCH,
            reach: scrimp_model::member::Reach::Unknown,
            is_stopping: false,
            deploys: Default::default(),
            pass: None,
            is_behind_nat: false,
            offer: None,
        };
        Roster { cluster: "a".parse().unwrap(), me: NodeId(0), members: members.iter().map(member).collect() }
    }

    const KEY: KeyId = KeyId([1; 4]);
    const OLD: KeyId = KeyId([2; 4]);

    /// Notes a datagram from a node at a port of this machine, with a record version.
    fn note(peers: &mut PeerKeyTable, to: Tag, (node, port, version): (u64, u16, u32), keys: &[KeyId]) -> bool {
        let stamp = Stamp { node: NodeId(node), to, addr: ([127, 0, 0, 1], port).into(), version };
        let message = message::encode(&stamp, Message::RecordRequest);
        peers.note(&Opened { message: &message, key: keys[0], accepted_keys: keys.iter().copied().collect() })
    }

    #[test]
    fn only_members_are_kept_and_reported() {
        let (mut peers, to) = (PeerKeyTable::default(), Tag::of(NodeId(9)));
        assert!(note(&mut peers, to, (1, 1, 1), &[KEY]));
        assert!(!note(&mut peers, to, (1, 1, 2), &[KEY]), "unchanged keys were reported as a change");
        assert!(note(&mut peers, to, (2, 2, 1), &[KEY]));
        for port in 0..=u16::MAX {
            note(&mut peers, to, (3, port, 1), &[KEY]);
        }
        assert_eq!(peers.known.len(), PEERS_MAX);
        // Node 3 has replaced node 1 at port 1, so node 1 is not reported.
        let members = roster(&[(1, 1), (3, 2)]);
        let report = peers.report(&[KEY], &members);
        assert_eq!(report.members.keys().copied().collect::<Vec<_>>(), [NodeId(3)]);
        peers.keep_members(&members);
        assert_eq!(peers.known.len(), 2);
    }

    #[test]
    fn delayed_datagram_does_not_restore_old_key() {
        let (mut peers, to, address) = (PeerKeyTable::default(), Tag::of(NodeId(9)), ([127, 0, 0, 1], 1).into());
        assert!(note(&mut peers, to, (1, 1, 5), &[KEY]));
        assert!(!note(&mut peers, to, (1, 1, 4), &[OLD]));
        assert_eq!(peers.accepted_keys(address).unwrap().as_slice(), [KEY]);
        assert!(note(&mut peers, to, (2, 1, 1), &[OLD]), "versions of different runs were compared");
        assert!(note(&mut peers, to, (2, 1, 2), &[KEY]));
    }

    #[test]
    fn join_request_changes_keys_only_for_its_reply() {
        let (mut peers, address) = (PeerKeyTable::default(), ([127, 0, 0, 1], 1).into());
        note(&mut peers, Tag::of(NodeId(9)), (1, 1, 5), &[KEY]);
        assert!(!note(&mut peers, Tag::ANY, (1, 1, 9), &[OLD]));
        assert_eq!(peers.accepted_keys(address).unwrap().as_slice(), [OLD]);
        assert_eq!(peers.accepted_keys(([127, 0, 0, 1], 2).into()), None);
        peers.forget_joining();
        assert_eq!(peers.accepted_keys(address).unwrap().as_slice(), [KEY]);
    }
}
