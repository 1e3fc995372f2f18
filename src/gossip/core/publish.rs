//! Builds the gossip's output: the roster of all members, and the join report. This module does no I/O.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::member::Member;
use scrimp_report::{JoinReport, KeyReport};

use super::{Apps, Core, Effect, Extension, Identity, MemberState, NodeId, Peer, Presence, Reach, Role, Roster, Timer};
use crate::identity::MemberKey;
use crate::record::{Catalog, Record, build_offer};

/// Debounce time: changes are batched before a new roster is published.
const PUBLISH_DELAY: Duration = Duration::from_millis(20);

/// Members that are down or have left remain in the roster for this long.
const SHOWN_AFTER_DOWN: Duration = Duration::from_secs(3600);

/// Information about a node is kept for at least this long after its last message, even if it is not a member.
const KEPT_AFTER_MESSAGE: Duration = Duration::from_secs(60);

/// Maximum time for which the old process of a restarted node stays in the roster while the offer of its new process
/// has not arrived.
const HANDOVER_MAX: Duration = Duration::from_secs(5);

/// The roster and the status reports that the gossip has published last. Each is published again only if it has
/// changed.
#[derive(Default)]
pub(super) struct Published {
    /// Whether a [`Timer::Publish`] is scheduled, because something may have changed since the roster was last
    /// published.
    pub(super) is_due: bool,
    pub(super) roster: Option<Arc<Roster>>,
    join: Option<Arc<JoinReport>>,
    pub(super) keys: Arc<KeyReport>,
}

/// A node's entry in foca's list.
#[derive(Clone, Copy)]
struct Entry {
    id: Identity,
    state: MemberState,
}

/// One entry of foca's member list for each node: the preferred one, if the node has several.
type Entries = HashMap<NodeId, Entry>;

fn has_apps(member: &Member) -> bool {
    member.offer.as_ref().is_some_and(|offer| !offer.apps.is_empty())
}

impl Core {
    /// Publishes the state after [`PUBLISH_DELAY`], unless that is scheduled already.
    pub(super) fn schedule_publish(&mut self, now: Instant) {
        if !self.published.is_due {
            self.published.is_due = true;
            self.schedule(now, PUBLISH_DELAY, Timer::Publish);
        }
    }

    /// Emits the roster, the join report and the report on keys, each only if it has changed.
    pub(super) fn publish(&mut self, now: Instant) {
        self.published.is_due = false;

        let roster = Arc::new(self.roster(now));
        if self.published.roster.as_ref() != Some(&roster) {
            self.effects.push_back(Effect::Roster(Arc::clone(&roster)));
            self.published.roster = Some(roster);
        }

        let join = Arc::new(self.join_report());
        if self.published.join.as_ref() != Some(&join) {
            self.effects.push_back(Effect::Join(Arc::clone(&join)));
            self.published.join = Some(join);
        }

        self.publish_indexes();
        self.publish_keys();
        self.update_mesh(now);
    }

    /// Adds members that an earlier process of this node saw going down. Their member records get version 0, so that if
    /// such a member returns, the record that it gossips takes precedence.
    pub(super) fn remember(&mut self, now: Instant, vanished: Vec<Member>) {
        for Member { id: node, name, role, address, state, since, version, deploys, offer, .. } in vanished {
            let (Some(name), Some(role)) = (name, role) else { continue };
            if self.peers.contains_key(&node) {
                continue;
            }

            let peer = self.peer_entry(now, node, address);
            let presence = if state == MemberState::Left { Presence::Leaving } else { Presence::Staying };
            peer.record = Some(Record { scrimp_version: version, presence, deploys, ..Record::new(node, name, role) });
            peer.offer = offer;
            peer.state = state;
            peer.state_since = since;
            peer.was_in_roster = true;
        }

        self.schedule_publish(now);
    }

    /// Brings the peers up to date with foca's list, and builds the roster from them.
    fn roster(&mut self, now: Instant) -> Roster {
        let entries = self.entries();
        for (node, entry) in &entries {
            self.peer_entry(now, *node, entry.id.addr).set_identity(entry.id);
        }

        let taken = self.taken_member_keys(&entries);
        self.forget_peers(now, &entries, &taken);
        self.forget_reusable_keys();

        let mut members = self.update_members(self.wall_time(now), &entries, &taken);
        hide_former_runs(&mut members);
        members.push(self.own_member());
        self.keep_predecessors(now, &entries, &mut members);
        members.sort_by(|a, b| (&a.name, a.address, a.id).cmp(&(&b.name, b.address, b.id)));

        Roster { cluster: self.settings.cluster.clone(), me: self.foca.identity().node, members }
    }

    /// Returns the preferred entry of foca's member list for each other node.
    fn entries(&self) -> Entries {
        let me = self.foca.identity();
        let mut entries = Entries::new();

        for member in self.foca.iter_membership_state() {
            // Skip former identities of this node, which foca lists as down.
            let id = *member.id();
            if id.member_key() == me.member_key() || id.node == me.node {
                continue;
            }

            let state = match member.state() {
                foca::State::Alive => MemberState::Alive,
                foca::State::Suspect => MemberState::Suspect,
                foca::State::Down => MemberState::Down,
            };
            let entry = Entry { id, state };

            // A node that has moved has several entries in foca's list. Prefer an active one, then the one with the
            // pass (credential) that the node has authenticated with, then the newest.
            let proved_pass = self.peers.get(&id.node).and_then(|peer| peer.trust.invited());
            let rank =
                |Entry { id, state }| (state.is_active(), proved_pass.is_some() && id.pass == proved_pass, id.epoch);
            let best = entries.entry(id.node).or_insert(entry);
            if rank(entry) > rank(*best) {
                *best = entry;
            }
        }

        entries
    }

    /// Updates the state of all peers, and returns those that belong in the roster. A peer that foca does not list
    /// counts as down, unless a newer process of the same node has replaced it.
    fn update_members(&mut self, wall: SystemTime, entries: &Entries, taken: &HashSet<MemberKey>) -> Vec<Member> {
        let is_unlisted = |node: &NodeId, peer: &Peer| !entries.contains_key(node) && !peer.is_replaced(taken);
        let unlisted: Vec<NodeId> =
            self.peers.iter().filter(|(node, peer)| is_unlisted(node, peer)).map(|(node, _)| *node).collect();

        let listed = entries.iter().map(|(node, entry)| (*node, entry.state));
        let states = listed.chain(unlisted.into_iter().map(|node| (node, MemberState::Down)));
        states.filter_map(|(node, state)| self.update_member(wall, node, state)).collect()
    }

    /// For each restarted node in `members`, keeps the entry of its old process until the new process offers
    /// applications or [`HANDOVER_MAX`] has passed.
    ///
    /// After an upgrade, the new process's offer takes a round trip to arrive, and is empty until its first health
    /// checks pass. Without the old offer in that gap, a balancer would close its open connections to the node.
    fn keep_predecessors(&mut self, now: Instant, entries: &Entries, members: &mut [Member]) {
        let mut predecessors = self.predecessors(self.wall_time(now), entries);

        for member in members.iter_mut().filter(|member| member.state.is_active() && !has_apps(member)) {
            let Some(entry) = entries.get(&member.id) else { continue };
            let keys = [entry.id.member_key(), MemberKey::Address(member.address)];
            let Some(old) = keys.iter().find_map(|key| predecessors.remove(key)) else { continue };

            // Prefer the reachability of the node's new process. The stale value of the old process must not hide that
            // the node has died, or that it replies again.
            let reach = match member.reach {
                Reach::Silent => Reach::Silent,
                Reach::Responds if member.address == old.address => Reach::Responds,
                Reach::Responds | Reach::Unknown => old.reach,
            };
            *member = Member { reach, ..old };

            // No timer fires when `HANDOVER_MAX` expires, so keep republishing the roster until the node's old process
            // is out of it.
            self.schedule_publish(now);
        }
    }

    /// Returns the members of the last roster that had applications, and that a newer process of the same node has
    /// replaced within [`HANDOVER_MAX`]. Returns none on a backend.
    fn predecessors(&self, wall: SystemTime, entries: &Entries) -> HashMap<MemberKey, Member> {
        if self.settings.role != Role::Balancer {
            return HashMap::new();
        }
        let Some(last_roster) = &self.published.roster else { return HashMap::new() };

        let recent_entry = |old: &Member| {
            let peer = self.peers.get(&old.id).filter(|peer| !peer.trust.is_expelled)?;
            let age = wall.duration_since(peer.state_since).ok()?;
            (age < HANDOVER_MAX).then(|| (peer.member_key(), old.clone()))
        };
        let gone = last_roster.members.iter().filter(|old| old.state.is_active() && !entries.contains_key(&old.id));
        gone.filter(|old| has_apps(old)).filter_map(recent_entry).collect()
    }

    /// Returns the identifiers (address or credential digest) under which foca, the gossip library, lists its members,
    /// plus the addresses at which they are reached. A peer that has one of these identifiers but is not listed itself
    /// has been replaced by a newer process.
    fn taken_member_keys(&self, entries: &Entries) -> HashSet<MemberKey> {
        let mut taken = HashSet::new();

        for Entry { id, state } in entries.values() {
            let Some(peer) = self.peers.get(&id.node) else { continue };

            // If a restarted node died again before its name arrived by gossip, do not count its previous process as
            // replaced. The roster can then still show the node as down under its name.
            let died_nameless = !state.is_active() && peer.record.is_none();
            // A node whose key is no longer accepted must not count as replacing another member: with a stolen cluster
            // key, it may have taken over a running balancer's entry in the member list.
            if !died_nameless && !peer.trust.is_expelled {
                taken.extend([id.member_key(), MemberKey::Address(peer.address())]);
            }
        }

        taken
    }

    /// Updates the state of a node and returns its entry for the roster. Returns `None` for a node that is expelled,
    /// that has been down for too long, or that went down before this node learned more than its id.
    fn update_member(&mut self, wall: SystemTime, node: NodeId, state: MemberState) -> Option<Member> {
        let needs_verification = self.settings.role == Role::Balancer && self.has(Extension::EchoRequests);
        let peer = self.peers.get_mut(&node).filter(|peer| !peer.trust.is_expelled)?;

        let has_left = peer.record.as_ref().is_some_and(|record| record.presence == Presence::Leaving);
        let state = if has_left { MemberState::Left } else { state };
        if !state.is_active() && !peer.was_in_roster {
            return None;
        }

        peer.was_in_roster = true;
        if peer.state != state {
            peer.state = state;
            peer.state_since = wall;
        }

        if !state.is_active() && (peer.record.is_none() || peer.is_expired(wall)) {
            peer.echo = None;
            return None;
        }

        Some(peer.member(node, needs_verification))
    }

    /// Forgets the peers that are not in the member list of foca (the gossip library), with two exceptions. A peer that
    /// has just sent a message is kept, because foca may not know it yet. A peer that was in the roster is kept until
    /// it expires or a newer process replaces it, because rejoining the cluster empties foca's list.
    fn forget_peers(&mut self, now: Instant, entries: &Entries, taken: &HashSet<MemberKey>) {
        let wall = self.wall_time(now);
        self.peers.retain(|node, peer| {
            let is_recent = peer.last_heard.is_some_and(|heard| now - heard < KEPT_AFTER_MESSAGE);
            let is_remembered = peer.was_in_roster && !peer.is_replaced(taken) && !peer.is_expired(wall);
            entries.contains_key(node) || is_recent || is_remembered
        });

        // Mark a peer as down if a newer process of the same node has replaced it, so that nothing waits for its
        // replies.
        for (node, peer) in &mut self.peers {
            if peer.state.is_active() && !entries.contains_key(node) && peer.is_replaced(taken) {
                peer.state = MemberState::Down;
                peer.state_since = wall;
            }
        }
    }

    fn own_member(&self) -> Member {
        let apps = match &self.record.apps {
            Apps::Inline(apps) => apps,
            Apps::Digest(_) | Apps::Outline(_) => &Catalog::default(),
        };

        Member {
            id: self.settings.identity.node,
            name: Some(self.record.name.clone()),
            role: Some(self.record.role),
            address: self.foca.identity().addr,
            state: if self.record.presence == Presence::Leaving { MemberState::Left } else { MemberState::Alive },
            since: self.started.wall,
            reach: Reach::Unknown,
            distance: Some(Duration::ZERO),
            is_stopping: self.record.presence == Presence::Stopping,
            version: self.record.scrimp_version.clone(),
            deploys: self.record.deploys.clone(),
            pass: Some(Arc::clone(&self.keyring.credentials.pass)),
            is_behind_nat: false,
            offer: build_offer(apps, &self.record.states),
        }
    }
}

/// Removes each member that is gone if an active member has its address. A machine that comes back with another pass
/// (credential) or role gets a second entry in foca's list, and would otherwise appear twice.
fn hide_former_runs(members: &mut Vec<Member>) {
    let active = members.iter().filter(|member| member.state.is_active());
    let in_use: HashSet<SocketAddr> = active.map(|member| member.address).collect();

    members.retain(|member| {
        member.state.is_active() || member.reach == Reach::Responds || !in_use.contains(&member.address)
    });
}

impl Peer {
    /// Returns the key (address or credential digest) under which foca lists the peer, or its address while foca does
    /// not know it.
    fn member_key(&self) -> MemberKey {
        self.route.member_key.unwrap_or(MemberKey::Address(self.addr))
    }

    /// Returns whether the peer's `MemberKey` is among the `taken` ones. For a peer that foca does not list, this
    /// means that a newer process of the same node has replaced it.
    fn is_replaced(&self, taken: &HashSet<MemberKey>) -> bool {
        taken.contains(&self.member_key())
    }

    /// Returns whether the peer's member state (such as down) has not changed for longer than [`SHOWN_AFTER_DOWN`].
    fn is_expired(&self, wall: SystemTime) -> bool {
        wall.duration_since(self.state_since).is_ok_and(|age| age > SHOWN_AFTER_DOWN)
    }

    /// Returns the node's entry for the roster. A balancer sends requests to the address in it, so with
    /// `needs_verification` the entry has no offer until the node has replied from that address. Nodes can claim a
    /// wrong address by mistake or on purpose.
    fn member(&self, node: NodeId, needs_verification: bool) -> Member {
        let reach = self.echo.as_ref().map(|echo| echo.reach);
        let is_verified = self.route.is_verified || (self.route.has_replied && self.translated().is_some());
        // A node that is gone and offers no applications (only background workers) gets no traffic, so its offer needs
        // no verified address.
        let is_harmless = |offer: &Arc<scrimp_model::app::Offer>| offer.apps.is_empty() && !self.state.is_active();
        let offer = self.offer.clone().filter(|offer| is_verified || !needs_verification || is_harmless(offer));

        Member {
            id: node,
            name: self.record.as_ref().map(|record| record.name.clone()),
            role: self.record.as_ref().map(|record| record.role),
            address: self.address(),
            state: self.state,
            since: self.state_since,
            reach: reach.unwrap_or_default(),
            distance: self.echo.as_ref().and_then(|echo| echo.distance.get()),
            is_stopping: self.record.as_ref().is_some_and(|record| record.presence == Presence::Stopping),
            version: self.record.as_ref().and_then(|record| record.scrimp_version.clone()),
            deploys: self.record.as_ref().map_or_default(|record| record.deploys.clone()),
            pass: self.trust.pass.clone(),
            is_behind_nat: self.is_behind_nat(),
            offer,
        }
    }
}
