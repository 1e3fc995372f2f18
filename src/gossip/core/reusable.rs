//! Limits how many backends of one reusable invitation a balancer admits.
//!
//! A stolen reusable invitation gives any number of keys. Each key takes an entry in foca's member list, which stays
//! for a day after its backend has gone. Without a limit, the thief could fill that list, and keep all other machines
//! from joining, even after `scrimp revoke`. This module does no I/O.

use std::collections::{HashMap, HashSet};

use scrimp_model::pass::{IssuedName, Origin, Pass, PassDigest};

use super::Core;

/// Maximum number of keys from one reusable invitation that a balancer knows at a time. That is enough for a cluster of
/// 1,000 backends. With four processes for each key, they still leave a quarter of the table of peers to other nodes.
pub(super) const INVITATION_KEYS_MAX: usize = 1500;

/// The reusable invitation of each admitted key that came from one.
#[derive(Debug, Default)]
pub(super) struct ReusableKeys(HashMap<PassDigest, IssuedName>);

impl ReusableKeys {
    /// Counts the key with the credential `pass` towards the limit of its reusable invitation, if it has one. Returns
    /// `false` if the key is new and the limit is reached.
    pub(super) fn try_add(&mut self, digest: PassDigest, pass: &Pass) -> bool {
        let Origin::Reusable(invitation) = &pass.origin else { return true };
        if self.0.contains_key(&digest) {
            return true;
        }

        let has_room = self.0.values().filter(|other| *other == invitation).count() < INVITATION_KEYS_MAX;
        if has_room {
            self.0.insert(digest, invitation.clone());
        }
        has_room
    }
}

impl Core {
    /// Stops counting the keys that neither foca's member list nor the table of peers has any more.
    pub(super) fn forget_reusable_keys(&mut self) {
        if self.reusable_keys.0.is_empty() {
            return;
        }

        let listed = self.foca.iter_membership_state().filter_map(|member| member.id().pass);
        let admitted = self.peers.values().filter_map(|peer| peer.trust.invited());
        let known: HashSet<PassDigest> = listed.chain(admitted).collect();
        self.reusable_keys.0.retain(|digest, _| known.contains(digest));
    }
}
