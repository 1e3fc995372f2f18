//! Limits what one member can say about another, in a cluster whose backends do not have the cluster key.
//!
//! SWIM passes each update on, so any update may come from a compromised backend. Such a backend can spread suspicions.
//! It cannot mark a member as down or replace it while this node hears that member under the member's own key, and it
//! cannot change the address of a member that has ever used that key. This module does no I/O.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _};
use foca::{Codec as _, State};

use super::{Codec, Core, Dropped, Identity, Peer, Presence};
use crate::keyring::Sender;

/// For this long after an authenticated message from a member, this node ignores claims by others that the member is
/// down. That delays no real detection: no member is marked as down sooner than 2 s after it has died. And it is long
/// enough, because balancers hear from backends at least once a second.
const VERIFIED_FOR: Duration = Duration::from_secs(2);

/// Limit for a node's epoch (its start time in Unix milliseconds) in what other members report about it. This is the
/// year 3084. Of two identities of a node, the one with the higher epoch wins. The node's own messages may exceed this
/// limit, so it can always override a forged identity.
pub(super) const HINTED_EPOCH_MAX: u64 = 1 << 45;

impl Core {
    /// Removes the membership updates that this node does not believe from a packet of foca (the SWIM library).
    /// `updates` is the part after the header, and `src` the sender. Rejects the whole packet if its sender tries to
    /// take another member's place in the member list.
    pub(super) fn filter_updates<'a>(
        &mut self,
        now: Instant,
        src: &Identity,
        packet: &'a [u8],
        mut updates: &[u8],
    ) -> Result<Cow<'a, [u8]>, Dropped> {
        // Of two identities for the same member, the one with the higher epoch wins. The limit for epochs grows with
        // time, so that a node can always override an identity that an attacker has forged with the maximum epoch.
        let epoch_max = HINTED_EPOCH_MAX.saturating_add(self.clocks.unix_ms(now));
        if src.epoch > epoch_max {
            return Err(Dropped::Invalid);
        }

        // A mesh key (for messages between backends) exists only if some members lack the cluster key. Otherwise all
        // members are trusted, and their updates need no further checks.
        let has_mesh = self.has_mesh();
        if has_mesh && !(self.is_entitled_to_entry(now, src) && self.grant_entry(src, src, &[])) {
            return Err(Dropped::Misaddressed);
        }

        let header = &packet[..packet.len() - updates.len()];
        let count = updates.try_get_u16().unwrap_or(0);
        let mut kept = Vec::new();
        let mut kept_count = 0_u16;
        let mut pending = vec![*src];

        for _ in 0..count {
            let rest = updates;
            let update = Codec.decode_member(&mut updates).map_err(|_| Dropped::Invalid)?;
            let encoded_update = &rest[..rest.len() - updates.len()];

            let is_accepted = update.id().epoch <= epoch_max
                && (!has_mesh || (self.is_credible(now, src, &update) && self.grant_entry(src, update.id(), &pending)));
            if is_accepted {
                pending.push(*update.id());
                kept.put_slice(encoded_update);
                kept_count += 1;
            }
        }

        Ok(if kept_count == count { packet.into() } else { [header, &kept_count.to_be_bytes(), &kept].concat().into() })
    }

    /// Returns whether the sender of the current message may use the identity `src`, judging by the key with which the
    /// message was encrypted.
    fn is_entitled_to_entry(&self, now: Instant, src: &Identity) -> bool {
        match self.current_sender(src.node) {
            Some(Sender::Holder(_) | Sender::Balancer) => true,
            Some(Sender::Invited(pass, _)) => src.pass == Some(pass),
            Some(Sender::Mesh) | None => src.pass.is_some() && self.may_replace_entry(now, src),
        }
    }

    /// Whether this node believes what `src` says about a member.
    fn is_credible(&self, now: Instant, src: &Identity, update: &foca::Member<Identity>) -> bool {
        let id = update.id();
        let me = self.foca.identity();
        if id == src || id == me {
            return true;
        }

        // Reject an update that gives the member a different pass (credential) or address than its own messages have
        // proved. An update that only marks such an identity as down is allowed.
        let contradicts = |peer: &Peer| {
            peer.trust.invited().is_some_and(|pass| Some(pass) != id.pass)
                || peer.trust.address().is_some_and(|addr| addr != id.addr)
        };
        if update.state() != State::Down && self.peers.get(&id.node).is_some_and(contradicts) {
            return false;
        }

        let is_newer_than_me = id.node == me.node && id.epoch > me.epoch;
        if id.epoch >= HINTED_EPOCH_MAX || is_newer_than_me || !self.may_replace_entry(now, id) {
            return false;
        }

        // The remaining checks apply only to updates about a balancer, or about a member that has just sent an
        // authenticated message. Believe updates about any other member.
        let Some(peer) = self.peers.get(&id.node) else { return true };
        let is_recently_verified = peer.is_recently_verified(now);
        if !is_recently_verified && !peer.is_balancer() {
            return true;
        }

        let identities = self.foca.iter_membership_state().map(foca::Member::id).chain([src]);
        let known: Vec<&Identity> = identities.filter(|known| known.node == id.node).collect();
        let has_known_entry = known.is_empty() || known.iter().any(|one| one.addr == id.addr && one.pass == id.pass);

        // A node with a new pass (credential), or a balancer with a new address, gets a second entry in the member
        // list. Allow its former entry to be marked as down, although the node itself is alive.
        let is_former = known.iter().any(|one| one.member_key() != id.member_key() && one.epoch > id.epoch);
        let declares_live_node_down = update.state() == State::Down && is_recently_verified && !is_former;

        has_known_entry && !declares_live_node_down
    }

    /// Returns whether the SWIM identity `id` may replace another node's identity that has the same key in the member
    /// list. A member that has just sent an authenticated message can be replaced only by its own restarted process, or
    /// by a node with the cluster key.
    fn may_replace_entry(&self, now: Instant, id: &Identity) -> bool {
        let known = self.listed_identity(id.member_key());
        let owner = known.filter(|known| known.node != id.node).and_then(|known| self.peers.get(&known.node));
        let Some(owner) = owner.filter(|owner| owner.is_recently_verified(now)) else { return true };

        match self.peers.get(&id.node).and_then(|peer| peer.trust.sender) {
            Some(Sender::Invited(pass, _)) => owner.trust.invited() == Some(pass),
            Some(sender) => sender.is_trusted(),
            None => false,
        }
    }
}

impl Peer {
    /// Whether the peer is not leaving, and has just sent an authenticated message: one encrypted with a key other than
    /// the one that all backends share.
    pub(super) fn is_recently_verified(&self, now: Instant) -> bool {
        self.trust.is_proved()
            && self.last_heard.is_some_and(|heard| now - heard < VERIFIED_FOR)
            && self.record.as_ref().is_none_or(|record| record.presence != Presence::Leaving)
    }
}
