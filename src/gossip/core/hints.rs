//! Limits how many unverified members a backend can add to foca's list.
//!
//! Such an entry is a *hint*. It may be made up, also if an honest backend names it, because SWIM passes each update
//! on. The limits never keep out a node that speaks under its own key, or one that a balancer names.
//! This module does no I/O.

use std::collections::{HashMap, HashSet};

use scrimp_model::pass::PassDigest;

use super::{Core, Identity, Role};
use crate::identity::MemberKey;
use crate::keyring::Sender;

/// Maximum number of hints on a balancer. It needs them only to find other balancers, and its backends after a restart.
pub(crate) const BALANCER_HINTS_MAX: usize = 256;
/// Maximum number of hints that a balancer takes from one pass: a few more than fit into a datagram.
pub(super) const HINTS_PER_PASS_MAX: usize = 32;
/// Maximum number of hints on a backend, which learns most members of a large cluster from other backends. The mesh key
/// does not tell them apart, so they have no shares.
pub(crate) const BACKEND_HINTS_MAX: usize = 1024;
/// Hints give one node at most this many entries. A node takes another one with a new pass, or a balancer with a new
/// address.
pub(super) const ENTRIES_PER_NODE_MAX: usize = 4;

/// The entries that are hints. On a balancer each has the pass of the backend that named it.
#[derive(Debug, Default)]
pub(super) struct Hints(HashMap<MemberKey, Option<PassDigest>>);

impl Hints {
    /// Adds a hint that came from a node with `pass`, on a node with this role. Returns `false` if a limit is reached.
    fn try_add(&mut self, member_key: MemberKey, pass: Option<PassDigest>, role: Role) -> bool {
        let is_balancer = role == Role::Balancer;
        let has_room = if is_balancer {
            let from_same_pass = self.0.values().filter(|other| **other == pass).count();
            self.0.len() < BALANCER_HINTS_MAX && from_same_pass < HINTS_PER_PASS_MAX
        } else {
            self.0.len() < BACKEND_HINTS_MAX
        };

        if has_room {
            self.0.insert(member_key, if is_balancer { pass } else { None });
        }
        has_room
    }
}

impl Core {
    /// Returns the identity that foca's list has for this key.
    pub(super) fn listed_identity(&self, member_key: MemberKey) -> Option<&Identity> {
        self.foca.iter_membership_state().map(foca::Member::id).find(|known| known.member_key() == member_key)
    }

    /// Returns whether `id`, which `src` names, may have its entry, and counts a new entry that is a hint. `pending`
    /// are the identities that were accepted from the same packet, which foca has not seen yet.
    pub(super) fn grant_entry(&mut self, src: &Identity, id: &Identity, pending: &[Identity]) -> bool {
        let me = self.foca.identity();
        let member_key = id.member_key();
        if member_key == me.member_key() || id.node == me.node {
            return member_key == me.member_key();
        }

        let sender = self.current_sender(src.node);
        let is_proved = id == src && sender.is_some_and(|sender| sender != Sender::Mesh);
        let is_from_balancer = src.pass.is_none() && sender.is_some_and(Sender::is_trusted);
        if is_proved || is_from_balancer {
            // On a balancer, an entry stays a hint even if another balancer repeats it. Otherwise two balancers would
            // confirm each other's hints, which would make room for more.
            if is_proved || self.settings.role != Role::Balancer {
                self.hints.0.remove(&member_key);
            }
            return true;
        }

        let listed_node = self.listed_identity(member_key).map(|known| known.node);
        if listed_node == Some(id.node) {
            return true;
        }

        let identities = self.foca.iter_membership_state().map(foca::Member::id).chain(pending);
        if identities.filter(|known| known.node == id.node).count() >= ENTRIES_PER_NODE_MAX {
            return false;
        }

        let has_entry = listed_node.is_some() || self.hints.0.contains_key(&member_key);
        has_entry || self.hints.try_add(member_key, src.pass, self.settings.role)
    }

    /// Forgets the hints whose entries are not in foca's list.
    pub(super) fn forget_hints(&mut self) {
        if !self.hints.0.is_empty() {
            let entries: HashSet<MemberKey> =
                self.foca.iter_membership_state().map(|member| member.id().member_key()).collect();
            self.hints.0.retain(|member_key, _| entries.contains(member_key));
        }
    }
}
