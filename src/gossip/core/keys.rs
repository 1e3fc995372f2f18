//! Handles key changes: a rotation of the cluster key, a new credential (pass) for this node, and the removal of
//! backends. A node whose key is no longer accepted is expelled: it leaves the roster at once, so that it gets no more
//! requests. This module does no I/O.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::key::{ClusterKey, KeyId};
use scrimp_model::pass::{Credentials, Removals};
use scrimp_report::problem::Problem;
use scrimp_report::{KeyReport, MemberKeys};

use super::reusable::INVITATION_KEYS_MAX;
use super::trust::PeerTrust;
use super::{Core, Effect, Identity, Message, NodeId, Peer, Stamp, Timer};
use crate::keyring::{Keyring, Sender};
use crate::message::Refusal;
use crate::record::Holder;

/// After a cluster key is deleted, a peer that still used it but claims to have a remaining key must switch to that key
/// within this time, or is expelled. In that time this node makes six attempts to send the peer its new member record.
const PROOF_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a refusal of this node's key is reported after the balancer last sent it. A refused node retries at least
/// every 5 s.
const REFUSAL_SHOWN: Duration = Duration::from_secs(20);

/// Two processes with the same credential are reported as cloned machines if both were running at once for longer than
/// this. The old and the new process of an upgrade overlap for less.
const OVERLAP_MAX: Duration = Duration::from_secs(5);

/// The problems with keys that this node reports.
#[derive(Debug, Default)]
pub(super) struct KeyProblems {
    /// The last refusal of this node's key.
    refused: Option<Refused>,
    /// One status problem for each backend credential that several machines use at once.
    clones: Vec<Problem>,
}

/// A balancer's refusal of this node's key.
#[derive(Debug, Clone, Copy)]
struct Refused {
    at: Instant,
    /// The address of the balancer.
    by: SocketAddr,
    reason: Refusal,
}

impl Core {
    /// Replaces this node's credential (pass) and its cryptographic keys.
    pub(super) fn set_credentials(&mut self, now: Instant, credentials: Arc<Credentials>) {
        if credentials == self.keyring.credentials {
            return;
        }

        let mut next = Keyring::new(self.settings.cluster.clone(), credentials);
        next.mesh.clone_from(&self.keyring.mesh);
        if next.is_invited() || self.keyring.is_invited() {
            self.reset_peer_keys(&next);
        }

        // Expel the peers that share no key with the new keyring before switching to it. The messages that tell them so
        // must be encrypted with the old keys.
        let has_no_key = |peer: &Peer| peer.lacks_key(&next) && !peer.claimed_keys().iter().any(|id| next.has(*id));
        self.expel_all(now, Refusal::KeyDeleted, has_no_key);
        self.schedule(now, PROOF_TIMEOUT, Timer::CheckKeys);

        self.record.name = next.credentials.pass.node.name.clone();
        self.record.holder = Holder::of(&next);
        self.set_keyring(next);
        self.key_problems.refused = None;

        let last = *self.foca.identity();
        if last.pass.is_some_and(|pass| pass != self.keyring.pass) {
            self.change_identity(now, Identity { pass: Some(self.keyring.pass), epoch: last.epoch + 1, ..last });
        }

        self.greet_active_balancers();
        self.distribute_record(now);
        self.publish_keys();
        self.update_mesh(now);
    }

    /// Presents this backend's credential to all active balancers.
    fn greet_active_balancers(&mut self) {
        let balancers = self.peers.values().filter(|peer| peer.is_active_balancer());
        let mut addresses: Vec<SocketAddr> = balancers.map(Peer::address).collect();
        addresses.sort();

        for addr in addresses {
            self.greet(addr);
        }
    }

    pub(super) fn set_keyring(&mut self, keyring: Keyring) {
        self.keyring = Arc::new(keyring);
        self.effects.push_back(Effect::Keys(Arc::clone(&self.keyring)));
    }

    /// Resets which encryption key this node uses for each peer. That is needed when this node becomes an invited
    /// backend, stops being one, or gets a new backend key.
    fn reset_peer_keys(&mut self, next: &Keyring) {
        for peer in self.peers.values_mut().filter(|peer| peer.trust.is_proved()) {
            let is_balancer = peer.is_balancer() || peer.trust.sender == Some(Sender::Balancer);
            peer.trust.sender = (is_balancer && next.is_invited()).then_some(Sender::Balancer);
        }
    }

    /// Expels the peers that still use a deleted cluster key.
    pub(super) fn check_keys(&mut self, now: Instant) {
        let keyring = Arc::clone(&self.keyring);
        self.expel_all(now, Refusal::KeyDeleted, |peer| peer.lacks_key(&keyring));
    }

    /// Applies a new list of removed backends: expels them, and replaces the mesh key, with which backends encrypt
    /// their messages to each other.
    pub(super) fn set_removals(&mut self, now: Instant, removals: &Arc<Removals>) {
        self.removals = Arc::clone(removals);
        self.expel_all(now, Refusal::Removed, |peer| {
            peer.trust.pass.as_ref().is_some_and(|pass| removals.revokes(pass))
        });
        self.update_mesh(now);
    }

    /// Removes the peers for which `matches` holds from the roster. Those that joined as backends with an invitation
    /// are first sent `refusal` as the reason.
    fn expel_all(&mut self, now: Instant, refusal: Refusal, matches: impl Fn(&Peer) -> bool) {
        let found = self.peers.iter().filter(|(_, peer)| matches(peer));
        let found: BTreeMap<NodeId, SocketAddr> = found.map(|(node, peer)| (*node, peer.addr)).collect();

        for (node, addr) in found {
            if self.peers.get(&node).is_some_and(|peer| peer.trust.invited().is_some()) {
                self.send(addr, node, Message::Refused(refusal));
            }
            self.expel(now, node);
        }
    }

    /// Takes a node out of the roster until it uses a key that this node accepts.
    pub(super) fn expel(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.forget_claims();
        peer.trust = PeerTrust { is_expelled: true, ..PeerTrust::default() };
        peer.exchange.push_attempts = None;
        peer.was_in_roster = false;

        self.schedule_publish(now);
    }

    /// Notes that a balancer refuses the key of this node.
    pub(super) fn handle_refusal(&mut self, now: Instant, stamp: &Stamp, refusal: Refusal) {
        self.key_problems.refused = Some(Refused { at: now, by: stamp.addr, reason: refusal });
        self.schedule_publish(now);
    }

    /// Stops reporting that the balancer at `by` refuses this node's key, because that balancer accepts it again.
    pub(super) fn note_acceptance(&mut self, now: Instant, by: SocketAddr) {
        if self.key_problems.refused.take_if(|refused| refused.by == by).is_some() {
            self.schedule_publish(now);
        }
    }

    /// Stops reporting an old refusal of this node's key if some balancer accepts the key now. Also looks for machines
    /// that share one credential.
    pub(super) fn review_key_problems(&mut self, now: Instant) {
        let is_accepted = self.peers.values().any(|peer| peer.is_balancer() && peer.is_recently_verified(now));
        let expired = self.key_problems.refused.take_if(|refused| is_accepted && now - refused.at > REFUSAL_SHOWN);

        let clones = self.find_clones(now);
        if expired.is_some() || clones != self.key_problems.clones {
            self.key_problems.clones = clones;
            self.schedule_publish(now);
        }
    }

    /// Returns a status problem for each backend credential that several machines use at the same time.
    fn find_clones(&self, now: Instant) -> Vec<Problem> {
        let is_running = |peer: &&Peer| peer.last_heard.is_some_and(|heard| now - heard < 2 * OVERLAP_MAX);
        let mut runs = HashMap::<_, Vec<&Peer>>::new();
        for peer in self.peers.values().filter(is_running) {
            if let Some(pass) = peer.trust.invited() {
                runs.entry(pass).or_default().push(peer);
            }
        }

        let mut clones: Vec<Problem> = runs.values().filter_map(|runs| clone_problem(runs)).collect();
        clones.sort_by_cached_key(ToString::to_string);
        clones
    }

    /// Describes for the user that this node's key is refused, or that several machines use one key.
    pub(super) fn key_problems(&self) -> impl Iterator<Item = Problem> {
        let renew = crate::renewal_hint(&self.keyring.credentials.pass);
        let refused = self.key_problems.refused.map(|Refused { by, reason, .. }| match reason {
            Refusal::Removed => {
                Problem::new("key", format!("this node was removed from the cluster, says the balancer at {by}"))
                    .with_fix(format!("to join again, {renew}"))
            }
            Refusal::KeyDeleted => {
                Problem::new("key", format!("the balancer at {by} no longer accepts the key of this node"))
                    .with_fix(renew)
            }
            Refusal::InvitationFull => {
                let text = format!(
                    "the balancer at {by} has seen {INVITATION_KEYS_MAX} other machines with this node's reusable \
                     invitation within a day"
                );
                Problem::new("key", text).with_fix(
                    "join with another invitation. If this one has leaked, revoke it with `scrimp revoke` on a balancer",
                )
            }
        });

        refused.into_iter().chain(self.key_problems.clones.iter().cloned())
    }

    /// Publishes which cluster keys this node and the others have, if that has changed.
    pub(super) fn publish_keys(&mut self) {
        let is_public = self.keyring.credentials.cluster_keys == [ClusterKey::PUBLIC];
        let own = if is_public { Vec::new() } else { self.keyring.ids().collect() };

        let members = self.peers.iter().filter(|(_, peer)| peer.was_in_roster && peer.state.is_active());
        let members = members.filter_map(|(node, peer)| Some((*node, peer.keys(&self.keyring)?))).collect();
        let expelled = self.peers.iter().filter(|(_, peer)| peer.trust.is_expelled).map(|(node, _)| *node).collect();

        let report = KeyReport { own, members, expelled };
        if *self.published.keys != report {
            self.published.keys = Arc::new(report);
            self.effects.push_back(Effect::KeyReport(Arc::clone(&self.published.keys)));
        }
    }
}

/// Returns a status problem if two of `runs`, which are processes with the same credential, have been running at the
/// same time.
fn clone_problem(runs: &[&Peer]) -> Option<Problem> {
    // Returns the addresses of two processes in ascending order, if they were running at the same time for longer than
    // `OVERLAP_MAX`.
    let overlap = |a: &Peer, b: &Peer| {
        let both_admitted = a.trust.admitted.max(b.trust.admitted)?;
        let both_heard = a.last_heard.min(b.last_heard)?;
        (both_heard > both_admitted + OVERLAP_MAX).then(|| (a.address().min(b.address()), a.address().max(b.address())))
    };
    let pairs = runs.iter().enumerate().flat_map(|(at, a)| runs[..at].iter().map(move |b| (*a, *b)));
    let (one, other) = pairs.filter_map(|(a, b)| overlap(a, b)).min()?;

    let name = &runs.first()?.trust.pass.as_ref()?.node.name;
    let text = format!("two machines use the key of {name}, at {one} and at {other}");
    Some(
        Problem::new(name, text).with_fix(format!(
            "give a copy its own key with `scrimp invite`, or after a theft run `scrimp revoke {name}`"
        )),
    )
}

impl Peer {
    /// Returns the cluster keys that the peer lists in its member record, the preferred one first. The list is empty
    /// unless the peer's last message was encrypted with a cluster key.
    pub(super) fn claimed_keys(&self) -> &[KeyId] {
        let holder = self.record.as_ref().and_then(|record| record.holder.as_ref());
        match (self.trust.sender, holder) {
            (Some(Sender::Holder(_)), Some(holder)) => &holder.keys,
            _ => &[],
        }
    }

    /// Returns whether the peer's last message depends on a cluster key that `keyring` does not have.
    fn lacks_key(&self, keyring: &Keyring) -> bool {
        matches!(self.trust.sender, Some(Sender::Holder(id) | Sender::Invited(_, id)) if !keyring.has(id))
    }

    /// Returns the peer's cluster keys, or `None` if it shares none with `own`. An invited backend counts as having the
    /// cluster key from which its own key is derived.
    fn keys(&self, own: &Keyring) -> Option<MemberKeys> {
        let opens = match self.trust.sender? {
            Sender::Invited(_, id) => vec![id],
            _ => self.claimed_keys().to_vec(),
        };
        Some(MemberKeys { sealed_with: opens.iter().copied().find(|id| own.has(*id))?, opens })
    }
}
