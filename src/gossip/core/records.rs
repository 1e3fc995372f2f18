//! Exchange of records. Each node sends its record (name, role, applications) directly to all members.
//!
//! A change goes to the balancers first. Each member is sent the record up to six times until it acknowledges it. If a
//! member still misses the change, it notices the newer version in a later message and requests the record.
//! Applications that do not fit into a record travel over TCP: see `large_offer`. This module does no I/O.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::deploy::Deploys;
use scrimp_model::wire;
use scrimp_report::problem::Problem;

use super::{
    App, Apps, AppsDigest, Core, Dropped, Echo, Effect, Identity, MEMBERS_MAX, Message, NodeId, Offer, Peer, Record,
    Role, Stamp, Timer,
};
use crate::record::{Catalog, build_offer};

/// A node continues from the version that a member knows if that is at most this much higher than its own.
const VERSION_JUMP_MAX: u32 = 1 << 20;

/// Backoff between requests for a record. The first request also waits, because the record may be on its way.
pub(super) const REQUEST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Wait for the first acknowledgement, longer than most round trips. Doubles with each attempt. At 5 % loss the first
/// three messages, sent within 150 ms, are all lost once in 8,000 times. A member that misses all six notices the newer
/// version in a later message.
const PUSH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::MAX);
const PUSH_ATTEMPTS: u32 = 6;
/// A change is sent to this many members at once, and to the next group 10 ms later.
const PUSH_BURST: u32 = 64;

impl Core {
    pub(super) fn send_record(&mut self, addr: SocketAddr, node: NodeId) {
        let bytes = if self.may_see_offer(node) { self.record_bytes.clone() } else { self.outline_bytes.clone() };
        self.send(addr, node, Message::Record(&bytes));
    }

    /// Sends this node's record to a new member, and requests the member's record if it does not arrive.
    pub(super) fn member_up(&mut self, now: Instant, id: Identity) {
        let peer = self.peer_entry(now, id.node, id.addr);
        peer.set_identity(id);
        let is_unknown = peer.record.is_none() && peer.request_delay.is_none();
        if is_unknown {
            peer.request_delay = Some(REQUEST_BACKOFF.initial);
        }
        peer.push_attempts = Some(0);
        self.schedule(now, Duration::ZERO, Timer::PushRecord(id.node));
        if is_unknown {
            self.schedule(now, REQUEST_BACKOFF.initial, Timer::RequestRecord(id.node));
        }
        self.offer_mesh(now, id.node);
        // A backend that was away for a long time may come back with a known record.
        self.start_echo(now, id.node);
    }

    /// Handles a record. Accepts it only from its owner, and only if it is newer than the known one.
    pub(super) fn handle_record(&mut self, now: Instant, stamp: Stamp, bytes: &[u8]) -> Result<(), Dropped> {
        let record = Record::decode(bytes);
        if let Some(peer) = self.peers.get_mut(&stamp.node) {
            peer.unreadable.head = wire::decode(bytes);
            if std::mem::replace(&mut peer.unreadable.record, record.is_none()) != record.is_none() {
                self.schedule_publish(now);
            }
        }
        let record = record.filter(|record| record.node == stamp.node).and_then(|record| self.verify_record(record));
        let record = record.ok_or(Dropped::Invalid)?;
        if !self.peers.contains_key(&stamp.node) && self.peers.len() >= 2 * MEMBERS_MAX {
            return Err(Dropped::Excess);
        }
        // A machine that was restored from a memory snapshot reuses versions that the others have already seen.
        let is_balancer = self.settings.role == Role::Balancer;
        let known = match &self.peer_entry(now, stamp.node, stamp.addr).record {
            Some(known) if is_balancer && known.version == record.version && *known != record => {
                Some(record.version.saturating_add(1))
            }
            known => known.as_ref().map(|known| known.version),
        };
        self.send(stamp.addr, stamp.node, Message::RecordAck(known.unwrap_or_default().max(record.version)));
        if known.is_some_and(|known| known >= record.version) {
            return Ok(());
        }
        let peer = self.peer_entry(now, stamp.node, stamp.addr);
        if let Some(apps) = record.contained_apps() {
            peer.apps = Some((AppsDigest::default(), apps));
        }
        if let Some(holder) = &record.holder {
            peer.trust.pass = Some(Arc::new(holder.pass.clone()));
        }
        let is_first = peer.record.replace(record).is_none();
        peer.request_delay = peer.request_delay.filter(|_| peer.is_record_outdated());
        peer.refresh_offer();
        self.begin_requesting_apps(now, stamp.node);
        self.start_echo(now, stamp.node);
        self.send_feedback(stamp.node, false);
        self.send_index(stamp.node);
        if is_first {
            self.offer_mesh(now, stamp.node);
        }
        self.schedule_publish(now);
        Ok(())
    }

    /// Requests a node's record, and schedules the next request.
    pub(super) fn request_record(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        let Some(delay) = peer.request_delay.filter(|_| peer.is_record_outdated()) else {
            peer.request_delay = None;
            return;
        };
        let (addr, next, was_silent) = (peer.addr, REQUEST_BACKOFF.after(delay), peer.is_silent());
        let is_member = self.foca.iter_members().any(|member| member.id().node == node);
        peer.request_delay = is_member.then_some(next);
        let has_changed = peer.is_silent() != was_silent;
        self.send(addr, node, Message::RecordRequest);
        if is_member {
            self.schedule(now, next, Timer::RequestRecord(node));
        }
        if has_changed {
            self.schedule_publish(now);
        }
    }

    /// Changes the applications of this node and tells all members.
    pub(super) fn set_offer(&mut self, now: Instant, mut offer: Offer) {
        offer.apps.sort();
        let (apps, states): (Vec<App>, Vec<_>) = offer.apps.into_iter().unzip();
        let apps = Apps::Inline(Catalog { apps, workers: offer.workers });
        if self.record.apps == apps && self.record.states == states {
            return;
        }
        self.record.apps = apps;
        self.record.states = states;
        self.distribute_record(now);
    }

    /// Changes the deploys of this node and tells all members. The last record of a node that leaves stays as it is.
    pub(super) fn set_deploys(&mut self, now: Instant, deploys: Deploys) {
        if self.leaving.is_none() && self.record.deploys != deploys {
            self.record.deploys = deploys;
            self.distribute_record(now);
        }
    }

    /// Sends this node's record to all members under a new version.
    pub(super) fn distribute_record(&mut self, now: Instant) {
        self.record.version += 1;
        (self.record_bytes, self.outline_bytes) = (self.record.encode(), self.record.encode_outline());
        // A timer left over from the last version would count as an attempt for this one.
        self.timers.retain(|_, timer| !matches!(*timer, Timer::PushRecord(_)));
        self.peers.values_mut().for_each(|peer| peer.push_attempts = None);
        let mut nodes: Vec<NodeId> = self.foca.iter_members().map(|member| member.id().node).collect();
        // Balancers come first, because they send the requests.
        nodes.sort_by_key(|node| !self.peers.get(node).is_some_and(Peer::is_balancer));
        for (node, position) in nodes.into_iter().zip(0_u32..) {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.push_attempts = Some(0);
                self.schedule(now, Duration::from_millis(10) * (position / PUSH_BURST), Timer::PushRecord(node));
            }
        }
        self.schedule_publish(now);
    }

    /// Sends this node's record to a member that has not acknowledged it, and schedules a retry.
    pub(super) fn push_record(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        let Some(attempts) = peer.push_attempts else {
            return;
        };
        let addr = peer.addr;
        let is_last = attempts + 1 == PUSH_ATTEMPTS;
        peer.push_attempts = (!is_last).then_some(attempts + 1);
        peer.ignores_record |= is_last;
        self.send_record(addr, node);
        if is_last {
            self.schedule_publish(now);
        } else {
            self.schedule(now, PUSH_BACKOFF.delay(attempts), Timer::PushRecord(node));
        }
    }

    /// Sends this node's record again to members that have ignored it, to find out whether they still do.
    pub(super) fn repeat_ignored_record(&mut self) {
        let members = self.foca.iter_members().map(|member| *member.id());
        let ignores = |id: &Identity| self.peers.get(&id.node).is_some_and(|peer| peer.ignores_record);
        let ignoring: Vec<Identity> = members.filter(ignores).collect();
        ignoring.into_iter().for_each(|id| self.send_record(id.addr, id.node));
    }

    /// Handles an acknowledgement. It names a higher version if this machine was restored from a memory snapshot: then
    /// the member ignores the record until it has a new version.
    pub(super) fn handle_record_ack(&mut self, now: Instant, node: NodeId, version: u32) {
        let own = self.record.version;
        if version > own && version - own <= VERSION_JUMP_MAX && self.is_from_holder(node) {
            self.record.version = version;
            self.distribute_record(now);
        }
        if version == self.record.version
            && let Some(peer) = self.peers.get_mut(&node)
        {
            peer.push_attempts = None;
            if std::mem::take(&mut peer.ignores_record) {
                self.schedule_publish(now);
            }
        }
        self.report_delivery();
        if self.leaving == Some(false) && self.is_record_delivered() {
            self.leave_foca(now);
        }
    }

    /// Emits [`Effect::RecordDelivered`] once all members have acknowledged the newest record or did not answer.
    pub(super) fn report_delivery(&mut self) {
        if !self.is_record_delivered() && self.peers.values().all(|peer| peer.push_attempts.is_none()) {
            self.delivered_version = self.record.version;
            self.effects.push_back(Effect::RecordDelivered);
        }
    }
}

impl Peer {
    /// Returns whether the node's record is missing or older than the version that its messages name.
    pub(super) fn is_record_outdated(&self) -> bool {
        self.record.as_ref().is_none_or(|record| record.version < self.announced_version)
    }

    /// Returns the digest of applications that still have to be fetched.
    pub(super) fn missing_apps(&self) -> Option<AppsDigest> {
        match self.record.as_ref()?.apps {
            Apps::Digest(wanted) if self.apps.as_ref().is_none_or(|(digest, _)| *digest != wanted) => Some(wanted),
            _ => None,
        }
    }

    /// Rebuilds the offer from the record. While applications are missing, the last complete offer remains.
    pub(super) fn refresh_offer(&mut self) {
        if let (None, Some((_, apps)), Some(record)) = (self.missing_apps(), &self.apps, &self.record) {
            self.offer = build_offer(apps, &record.states).or_else(|| self.offer.take());
        }
    }

    /// Returns why the applications of this node cannot be fetched.
    pub(super) fn fetch_error(&self) -> Option<&Failure> {
        self.apps_error.as_ref().filter(|_| self.state.0.is_active() && self.missing_apps().is_some())
    }

    /// Describes for the user why the applications of this node cannot be fetched.
    pub(super) fn fetch_problem(&self) -> Option<Problem> {
        let addr = self.addr;
        let name = || self.record.as_ref().map_or_else(String::new, |record| format!("{} at ", record.name));
        let error = self.fetch_error()?;
        Some(Problem::new(addr, error.context(format!("cannot fetch the offer of {}{addr}", name()))))
    }

    /// Sets the node's identity in foca's list. That may be unverified, so an address that the node has proved stays.
    pub(super) fn set_identity(&mut self, id: Identity) {
        self.route.member_key = Some(id.member_key());
        self.set_address(self.trust.address().unwrap_or(id.addr));
    }

    /// Sets the node's advertised address. A new one is not verified yet.
    pub(super) fn set_address(&mut self, addr: SocketAddr) {
        if self.addr != addr {
            self.addr = addr;
            self.route.forget_address();
            self.echo.iter_mut().for_each(Echo::drop_request);
        }
    }

    pub(super) fn is_balancer(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.role == Role::Balancer)
    }
}
