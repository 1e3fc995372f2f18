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

/// A member's own message outweighs what others say about it for this long. Balancers hear backends at least once a
/// second, and no member is marked as down sooner than 2 s after it has died.
const VERIFIED_FOR: Duration = Duration::from_secs(2);

/// The highest epoch that is accepted without proof (the year 3084). A node can take a higher one itself, so a forged
/// epoch cannot lock it out.
pub(super) const HINTED_EPOCH_MAX: u64 = 1 << 45;

impl Core {
    /// Returns a packet of foca without the updates that this node does not believe. `updates` is the part after the
    /// header, and `src` the sender. Rejects the packet if its sender would replace another member.
    pub(super) fn filter_updates<'a>(
        &mut self,
        now: Instant,
        src: &Identity,
        packet: &'a [u8],
        mut updates: &[u8],
    ) -> Result<Cow<'a, [u8]>, Dropped> {
        // Let the limit grow with the time, so that a node can always exceed an epoch that an attacker has left in its
        // entry.
        let epoch_max = HINTED_EPOCH_MAX.saturating_add(self.clocks.unix_ms(now));
        if src.epoch > epoch_max {
            return Err(Dropped::Invalid);
        }

        // Without a mesh all members have the cluster key, so their updates need no further checks.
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

    /// Returns whether the key of the message that is being handled allows its sender to use the identity `src`.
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

        // Reject another pass or address than the member itself has proved, unless the update only marks that identity
        // as down.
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

        // The remaining checks protect only balancers, and members that have just sent a message under their own key.
        let Some(peer) = self.peers.get(&id.node) else { return true };
        let is_recently_verified = peer.is_recently_verified(now);
        if !is_recently_verified && !peer.is_balancer() {
            return true;
        }

        let identities = self.foca.iter_membership_state().map(foca::Member::id).chain([src]);
        let known: Vec<&Identity> = identities.filter(|known| known.node == id.node).collect();
        let has_known_entry = known.is_empty() || known.iter().any(|one| one.addr == id.addr && one.pass == id.pass);

        // A node with a new pass, or a balancer with a new address, gets a new entry. Its former entry may be marked as
        // down although the node is still heard.
        let is_former = known.iter().any(|one| one.member_key() != id.member_key() && one.epoch > id.epoch);
        let declares_live_node_down = update.state() == State::Down && is_recently_verified && !is_former;

        has_known_entry && !declares_live_node_down
    }

    /// Returns whether `id` may replace the identity that currently has its entry in foca's list. A member that is
    /// still heard can be replaced only by its own next run, or by a holder of the cluster key.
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
    /// Whether the node has just sent a message under a key that other backends do not have, and is not leaving.
    pub(super) fn is_recently_verified(&self, now: Instant) -> bool {
        self.trust.is_proved()
            && self.last_heard.is_some_and(|heard| now - heard < VERIFIED_FOR)
            && self.record.as_ref().is_none_or(|record| record.presence != Presence::Leaving)
    }
}
