//! Limits how many unverified members a backend can add to foca's list.
//!
//! An entry that only backends have mentioned is a *hint*. It may be forged even if it comes from an honest backend,
//! because SWIM passes each update on. The limits never keep out a node that sends under its own key, or one that a
//! balancer mentions. This module does no I/O.

use std::collections::{HashMap, HashSet};

use scrimp_model::pass::PassDigest;

use super::{Core, Identity, Role};
use crate::identity::MemberKey;
use crate::keyring::Sender;

/// Maximum number of hints (unverified members that only backends have mentioned) on a balancer. It needs them only to
/// find other balancers, and to find its backends after a restart.
pub(crate) const BALANCER_HINTS_MAX: usize = 256;

/// Maximum number of hints (unverified members) that a balancer accepts from one backend, identified by its credential:
/// a few more than fit into a datagram.
pub(super) const HINTS_PER_PASS_MAX: usize = 32;

/// Maximum number of hints (unverified members) on a backend, which learns most members of a large cluster from other
/// backends. There is no limit per sender: backends share one key for their messages to each other, so the sender
/// cannot be authenticated.
pub(crate) const BACKEND_HINTS_MAX: usize = 1024;

/// Maximum number of unverified entries for one node id in foca's member list. A node needs several, because it gets
/// another entry with each new credential, and a balancer with each new address.
pub(super) const ENTRIES_PER_NODE_MAX: usize = 4;

/// The unverified entries in foca's member list: those that only backends have mentioned. On a balancer, each maps to
/// the credential of the backend that mentioned it.
#[derive(Debug, Default)]
pub(super) struct Hints(HashMap<MemberKey, Option<PassDigest>>);

impl Hints {
    /// Records an unverified member. `pass` is the credential of the node that mentioned it, and `role` is this node's
    /// role. Returns `false` if a limit is reached.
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
    /// Returns the identity that foca's member list has for `member_key`, which is a node's address or credential.
    pub(super) fn listed_identity(&self, member_key: MemberKey) -> Option<&Identity> {
        self.foca.iter_membership_state().map(foca::Member::id).find(|known| known.member_key() == member_key)
    }

    /// Returns whether `id`, which a packet from `src` mentions, may have an entry in foca's member list. Only a
    /// limited number of unverified entries is allowed, and a new one counts towards that limit. `pending` are the
    /// identities that were accepted from the same packet, which foca has not seen yet.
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
            // On a balancer, an entry stays unverified even if another balancer repeats it. Otherwise two balancers
            // would confirm each other's unverified entries, and so bypass the limit on their number.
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

    /// Stops tracking the unverified members (hints) that are no longer in foca's member list.
    pub(super) fn forget_hints(&mut self) {
        if !self.hints.0.is_empty() {
            let entries: HashSet<MemberKey> =
                self.foca.iter_membership_state().map(|member| member.id().member_key()).collect();
            self.hints.0.retain(|member_key, _| entries.contains(member_key));
        }
    }
}
