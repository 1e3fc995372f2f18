//! Builds the gossip's output: the roster of all members, and the join report. This module does no I/O.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::member::Member;

use super::{Apps, Core, Effect, Extension, Identity, MemberState, NodeId, Peer, Presence, Reach, Role, Roster, Timer};
use crate::identity::MemberKey;
use crate::record::{Catalog, Record, build_offer};

/// Debounce time: changes are batched before a new roster is published.
const PUBLISH_DELAY: Duration = Duration::from_millis(20);

/// Members that are down or have left remain in the roster for this long.
const SHOWN_AFTER_DOWN: Duration = Duration::from_secs(3600);

/// Information about a node is kept for at least this long after its last message, even if it is not a member.
const KEPT_AFTER_MESSAGE: Duration = Duration::from_secs(60);

/// A replaced run stays in the roster until the offer of the new one arrives. This is the timeout of that wait.
const HANDOVER_MAX: Duration = Duration::from_secs(5);

fn has_apps(member: &Member) -> bool {
    member.offer.as_ref().is_some_and(|offer| !offer.apps.is_empty())
}

impl Core {
    pub(super) fn schedule_publish(&mut self, now: Instant) {
        if !self.publish_due {
            self.publish_due = true;
            self.schedule(now, PUBLISH_DELAY, Timer::Publish);
        }
    }

    pub(super) fn publish(&mut self, now: Instant) {
        self.publish_due = false;
        let roster = Arc::new(self.roster(now));
        if self.published.0.as_ref() != Some(&roster) {
            self.effects.push_back(Effect::Roster(Arc::clone(&roster)));
            self.published.0 = Some(roster);
        }
        let join = Arc::new(self.join_report());
        if self.published.1.as_ref() != Some(&join) {
            self.effects.push_back(Effect::Join(Arc::clone(&join)));
            self.published.1 = Some(join);
        }
        self.publish_indexes();
        self.publish_keys();
        self.update_mesh(now);
    }

    /// Adds members that are gone. Their records have version 0, so the real record of one that returns is newer.
    pub(super) fn remember(&mut self, now: Instant, vanished: Vec<Member>) {
        for Member { id: node, name, role, address, state, since, version, deploys, offer, .. } in vanished {
            let (Some(name), Some(role), false) = (name, role, self.peers.contains_key(&node)) else { continue };
            let peer = self.peer_entry(now, node, address);
            let presence = if state == MemberState::Left { Presence::Leaving } else { Presence::Staying };
            peer.record = Some(Record { scrimp_version: version, presence, deploys, ..Record::new(node, name, role) });
            peer.offer = offer;
            (peer.state, peer.was_in_roster) = ((state, since), true);
        }
        self.schedule_publish(now);
    }

    fn roster(&mut self, now: Instant) -> Roster {
        let wall = self.wall_time(now);
        let me = *self.foca.identity();
        let mut seen: HashMap<NodeId, (Identity, MemberState)> = HashMap::new();
        for member in self.foca.iter_membership_state() {
            let id = *member.id();
            // foca lists former identities of this node as down.
            if id.member_key() == me.member_key() || id.node == me.node {
                continue;
            }
            let state = match member.state() {
                foca::State::Alive => MemberState::Alive,
                foca::State::Suspect => MemberState::Suspect,
                foca::State::Down => MemberState::Down,
            };
            // A node that moved has several identities. An active one counts, then one with its proved pass, then the newest.
            let pass = self.peers.get(&id.node).and_then(|peer| peer.trust.invited());
            let rank =
                |id: Identity, state: MemberState| (state.is_active(), pass.is_some() && id.pass == pass, id.epoch);
            let best = seen.entry(id.node).or_insert((id, state));
            if rank(id, state) > rank(best.0, best.1) {
                *best = (id, state);
            }
        }
        for (node, (id, _)) in &seen {
            self.peer_entry(now, *node, id.addr).set_identity(*id);
        }
        let taken = self.taken_member_keys(&seen);
        self.forget_peers(now, &seen, &taken);
        let is_lost = |node: &NodeId, peer: &Peer| !seen.contains_key(node) && !peer.is_replaced(&taken);
        let lost: Vec<NodeId> =
            self.peers.iter().filter(|(node, peer)| is_lost(node, peer)).map(|(node, _)| *node).collect();
        let mut members = vec![self.own_member()];
        for (&node, &(_, state)) in &seen {
            members.extend(self.update_member(wall, node, state));
        }
        for node in lost {
            members.extend(self.update_member(wall, node, MemberState::Down));
        }
        // A machine may come back with another pass or role.
        let is_active = |member: &&Member| member.state.is_active();
        let in_use: HashSet<SocketAddr> = members[1..].iter().filter(is_active).map(|member| member.address).collect();
        members.retain(|member| {
            is_active(&member)
                || member.id == me.node
                || member.reach == Reach::Answers
                || !in_use.contains(&member.address)
        });
        let mut predecessors = self.predecessors(wall, &seen);
        // After an upgrade, the new run has no offer for a round trip, and an empty one until its first health checks.
        // The old run keeps its place until then, or a balancer would cut the node's open connections.
        for member in members.iter_mut().filter(|member| member.state.is_active() && !has_apps(member)) {
            let Some((id, _)) = seen.get(&member.id) else { continue };
            let keys = [id.member_key(), MemberKey::Address(member.address)];
            let Some(old) = keys.iter().find_map(|key| predecessors.remove(key)) else { continue };
            // The old entry must not hide that the new run has died, or that it has ended a silence.
            let reach = match member.reach {
                Reach::Silent => Reach::Silent,
                Reach::Answers if member.address == old.address => Reach::Answers,
                Reach::Answers | Reach::Unknown => old.reach,
            };
            *member = Member { reach, ..old };
            // No event marks the end of its time.
            self.schedule_publish(now);
        }
        members.sort_by(|a, b| (&a.name, a.address, a.id).cmp(&(&b.name, b.address, b.id)));
        Roster { cluster: self.settings.cluster.clone(), me: me.node, members }
    }

    /// Returns a balancer's last entries of the runs with applications that were replaced within [`HANDOVER_MAX`].
    fn predecessors(
        &self,
        wall: SystemTime,
        seen: &HashMap<NodeId, (Identity, MemberState)>,
    ) -> HashMap<MemberKey, Member> {
        let Some(last) = self.published.0.as_ref().filter(|_| self.settings.role == Role::Balancer) else {
            return HashMap::new();
        };
        let recent_entry = |old: &Member| {
            let peer = self.peers.get(&old.id).filter(|peer| !peer.trust.is_expelled)?;
            let age = wall.duration_since(peer.state.1).ok()?;
            (age < HANDOVER_MAX).then(|| (peer.member_key(), old.clone()))
        };
        let gone = last.members.iter().filter(|old| old.state.is_active() && !seen.contains_key(&old.id));
        gone.filter(|old| has_apps(old)).filter_map(recent_entry).collect()
    }

    /// Returns the keys in foca's list, and the addresses at which their nodes are reached. An expelled node replaces
    /// no other: a thief may have taken the entry of a balancer that still runs. Nor does a run that died before its
    /// record arrived. It has no name, so only the former run can show that the node is down.
    fn taken_member_keys(&self, seen: &HashMap<NodeId, (Identity, MemberState)>) -> HashSet<MemberKey> {
        let known = seen.values().filter_map(|(id, state)| {
            let peer = self.peers.get(&id.node)?;
            (state.is_active() || peer.record.is_some()).then_some((id, peer))
        });
        let accepted = known.filter(|(_, peer)| !peer.trust.is_expelled);
        accepted.flat_map(|(id, peer)| [id.member_key(), MemberKey::Address(peer.address())]).collect()
    }

    /// Updates the state of a node and returns its entry for the roster. Returns `None` for a node that has been down
    /// for too long, or that was never more than a name in another node's message.
    fn update_member(&mut self, wall: SystemTime, node: NodeId, state: MemberState) -> Option<Member> {
        let needs_verification = self.settings.role == Role::Balancer && self.has(Extension::EchoRequests);
        let peer = self.peers.get_mut(&node).filter(|peer| !peer.trust.is_expelled)?;
        let has_left = peer.record.as_ref().is_some_and(|record| record.presence == Presence::Leaving);
        let state = if has_left { MemberState::Left } else { state };
        if !state.is_active() && !peer.was_in_roster {
            return None;
        }
        peer.was_in_roster = true;
        if peer.state.0 != state {
            peer.state = (state, wall);
        }
        if !state.is_active() && (peer.record.is_none() || peer.is_expired(wall)) {
            peer.echo = None;
            return None;
        }
        Some(peer.member(node, needs_verification))
    }

    /// Forgets nodes that are no longer members. Nodes that sent a message just now stay, because foca may not know
    /// them yet. After this node has joined again, former members stay until another node has their entry.
    fn forget_peers(
        &mut self,
        now: Instant,
        seen: &HashMap<NodeId, (Identity, MemberState)>,
        taken: &HashSet<MemberKey>,
    ) {
        let wall = self.wall_time(now);
        self.peers.retain(|node, peer| {
            let is_recent = peer.last_heard.is_some_and(|heard| now - heard < KEPT_AFTER_MESSAGE);
            let is_remembered = peer.was_in_roster && !peer.is_replaced(taken) && !peer.is_expired(wall);
            seen.contains_key(node) || is_recent || is_remembered
        });
        // Another run has replaced these nodes. Nothing may wait for their answers.
        let replaced = self.peers.iter_mut().filter(|(node, peer)| !seen.contains_key(node) && peer.is_replaced(taken));
        for (_, peer) in replaced.filter(|(_, peer)| peer.state.0.is_active()) {
            peer.state = (MemberState::Down, wall);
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
            since: self.started.1,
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

impl Peer {
    /// Returns the node's key in foca's list. Without a known key its address counts.
    fn member_key(&self) -> MemberKey {
        self.route.member_key.unwrap_or(MemberKey::Address(self.addr))
    }

    /// Returns whether one of the `taken` keys is that of this node.
    fn is_replaced(&self, taken: &HashSet<MemberKey>) -> bool {
        taken.contains(&self.member_key())
    }

    fn is_expired(&self, wall: SystemTime) -> bool {
        wall.duration_since(self.state.1).is_ok_and(|age| age > SHOWN_AFTER_DOWN)
    }

    /// Returns the node's entry for the roster. A balancer sends requests to the address in it, so with
    /// `needs_verification` the entry has no offer until the node has replied from that address. Nodes can claim a
    /// wrong address by mistake or on purpose.
    fn member(&self, node: NodeId, needs_verification: bool) -> Member {
        let reach = self.echo.as_ref().map(|echo| echo.reach);
        let is_verified = self.route.is_verified || (self.route.has_answered && self.translated().is_some());
        // The workers of a remembered node lead no traffic to its address.
        let is_harmless = |offer: &Arc<scrimp_model::app::Offer>| offer.apps.is_empty() && !self.state.0.is_active();
        let offer = self.offer.clone().filter(|offer| is_verified || !needs_verification || is_harmless(offer));
        Member {
            id: node,
            name: self.record.as_ref().map(|record| record.name.clone()),
            role: self.record.as_ref().map(|record| record.role),
            address: self.address(),
            state: self.state.0,
            since: self.state.1,
            reach: reach.unwrap_or_default(),
            distance: self.echo.as_ref().and_then(|echo| echo.distance.get()),
            is_stopping: self.record.as_ref().is_some_and(|record| record.presence == Presence::Stopping),
            version: self.record.as_ref().and_then(|record| record.scrimp_version.clone()),
            deploys: self.record.as_ref().map(|record| record.deploys.clone()).unwrap_or_default(),
            pass: self.trust.pass.clone(),
            is_behind_nat: self.is_behind_nat(),
            offer,
        }
    }
}
