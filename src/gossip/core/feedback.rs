//! Feedback from balancers to backends: the problems that a balancer has with the applications of a backend, and how
//! many requests and connections are still open at a backend that drains. During a watched deploy, it also has the
//! traffic of the old and the new program.
//!
//! A balancer sends its feedback when it has evaluated a new offer, also if there are no problems, and when it changes.
//! It repeats problems and open requests every 5 s. A backend forgets them if they are not repeated for 15 s, or if the
//! balancer is down. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::deploy::TrafficReport;
use scrimp_model::name::NodeName;
use scrimp_model::wire;
use scrimp_report::{OfferFeedback, OfferProblem};
use serde::{Deserialize, Serialize};

use super::{Core, Dropped, Message, NodeId, Offer, Peer, Roster};
use crate::record::RECORD_BYTES_MAX;

/// Time after which a backend forgets problems that the balancer has not repeated.
const FORGET_AFTER: Duration = Duration::from_secs(15);

/// Maximum length of a feedback message without its problems and its traffic, but with [`OfferProblem::More`].
const FRAME_BYTES_MAX: usize = 38;

/// The body of a feedback message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Feedback {
    /// The version of the backend's record that the balancer has evaluated.
    version: u32,
    offer: OfferFeedback,
}

/// Replaces the problems that do not fit into a message by their number.
fn shorten(OfferFeedback { problems, traffic, floating, .. }: &mut OfferFeedback) {
    let floating_bytes: usize = floating.iter().map(|pair| wire::encode(pair).len()).sum();
    let mut bytes = FRAME_BYTES_MAX + wire::encode(traffic).len() + floating_bytes;
    let mut count = 0;
    for problem in &*problems {
        bytes += wire::encode(&wire::Part(Some(problem))).len();
        if bytes > RECORD_BYTES_MAX {
            break;
        }
        count += 1;
    }
    let left_out = u32::try_from(problems.len() - count).unwrap_or(u32::MAX);
    if left_out > 0 {
        problems.truncate(count);
        problems.push(OfferProblem::More(left_out));
    }
}

/// The feedback between this node and another. A balancer uses the first two fields, a backend the last one.
#[derive(Debug, Default)]
pub(super) struct PeerFeedback {
    /// The last offer of the backend that this balancer has evaluated, and the feedback about it.
    judged: Option<(Arc<Offer>, OfferFeedback)>,
    /// The last message to the backend.
    sent: Vec<u8>,
    /// The last feedback from the balancer, and when it arrived.
    received: Option<(Instant, Feedback)>,
}

impl Core {
    /// Stores the feedback of this balancer about the offers in `roster`, and sends it to each backend whose feedback
    /// has changed.
    pub(super) fn set_offer_feedback(&mut self, roster: &Roster, mut all: HashMap<NodeId, OfferFeedback>) {
        for member in &roster.members {
            if let (Some(peer), Some(offer)) = (self.peers.get_mut(&member.id), &member.offer) {
                let mut feedback = all.remove(&member.id).unwrap_or_default();
                shorten(&mut feedback);
                peer.feedback.judged = Some((Arc::clone(offer), feedback));
                self.send_feedback(member.id, false);
            }
        }
    }

    /// Sends the feedback for a backend if it has changed. With `is_repetition`, also resends feedback that is not
    /// empty.
    pub(super) fn send_feedback(&mut self, node: NodeId, is_repetition: bool) {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.state.0.is_active()) else { return };
        let Some(feedback) = peer.current_feedback() else { return };
        let is_due = is_repetition && feedback.offer != OfferFeedback::default();
        let bytes = wire::encode(&feedback);
        if is_due || bytes != peer.feedback.sent {
            // The new process of an upgrade gives up without the first one.
            let copies = if peer.feedback.sent.is_empty() { 3 } else { 1 };
            peer.feedback.sent.clone_from(&bytes);
            let addr = peer.addr;
            (0..copies).for_each(|_| self.send(addr, node, Message::Feedback(&bytes)));
        }
    }

    /// Repeats the problems of this balancer, and forgets those of balancers that did not repeat theirs.
    pub(super) fn repeat_feedback(&mut self, now: Instant) {
        let nodes: Vec<NodeId> = self.peers.keys().copied().collect();
        nodes.into_iter().for_each(|node| self.send_feedback(node, true));
        let mut has_changed = false;
        for (last, feedback) in self.peers.values_mut().filter_map(|peer| peer.feedback.received.as_mut()) {
            if now - *last >= FORGET_AFTER && !feedback.offer.problems.is_empty() {
                feedback.offer.problems.clear();
                has_changed = true;
            }
        }
        if has_changed {
            self.schedule_publish(now);
        }
    }

    pub(super) fn handle_feedback(&mut self, now: Instant, node: NodeId, bytes: &[u8]) -> Result<(), Dropped> {
        let feedback: Option<Feedback> = wire::decode(bytes);
        let Some(peer) = self.peers.get_mut(&node) else { return feedback.map(drop).ok_or(Dropped::Invalid) };
        peer.unreadable.feedback = feedback.is_none();
        let Some(feedback) = feedback else {
            self.schedule_publish(now);
            return Err(Dropped::Invalid);
        };
        // Datagrams may arrive out of order.
        if peer.feedback.received.as_ref().is_none_or(|(_, last)| last.version <= feedback.version) {
            peer.feedback.received = Some((now, feedback));
            self.schedule_publish(now);
        }
        Ok(())
    }

    /// Returns the feedback of each active balancer about the applications of this node. [`OfferFeedback::open`] counts
    /// only if it is about the newest record, because an earlier one may have been about an earlier drain.
    pub(super) fn feedback(&self) -> BTreeMap<NodeName, OfferFeedback> {
        let mut all: BTreeMap<NodeName, OfferFeedback> = BTreeMap::new();
        for peer in self.peers.values().filter(|peer| peer.is_active_balancer()) {
            let Some(record) = &peer.record else { continue };
            let received = peer.feedback.received.as_ref().map(|(_, feedback)| feedback);
            let open = received.filter(|last| last.version >= self.record.version).and_then(|last| last.offer.open);
            let idle = received.map(|last| last.offer.idle).unwrap_or_default();
            // Two balancers may have the same name.
            let entry = all
                .entry(record.name.clone())
                .and_modify(|other| {
                    other.open = other.open.zip(open).map(|(a, b)| a.saturating_add(b));
                    other.idle = other.idle.and(idle);
                })
                .or_insert_with(|| OfferFeedback { open, idle, ..OfferFeedback::default() });
            entry.floating.extend(received.into_iter().flat_map(|last| last.offer.floating.iter().take(2)));
            entry.problems.extend(received.into_iter().flat_map(|last| last.offer.problems.iter().cloned()));
        }
        all.values_mut().for_each(|feedback| feedback.problems.sort());
        all
    }

    /// See [`JoinReport::has_offer`](scrimp_report::JoinReport::has_offer).
    pub(super) fn balancers_with_offer(&self) -> BTreeSet<NodeName> {
        let has_offer = |peer: &&Peer| self.record.states.is_empty() || peer.feedback.received.is_some();
        let balancers = self.peers.values().filter(|peer| peer.is_active_balancer()).filter(has_offer);
        balancers.filter_map(|peer| Some(peer.record.as_ref()?.name.clone())).collect()
    }

    /// Returns the name and the last report about traffic of each active balancer.
    pub(super) fn traffic(&self) -> BTreeMap<NodeId, (NodeName, TrafficReport)> {
        let report = |(node, peer): (&NodeId, &Peer)| {
            let traffic = peer.feedback.received.as_ref().map(|(_, last)| last.offer.traffic.clone());
            Some((*node, (peer.record.as_ref()?.name.clone(), traffic.unwrap_or_default())))
        };
        self.peers.iter().filter(|(_, peer)| peer.is_active_balancer()).filter_map(report).collect()
    }

    /// Returns whether all active balancers have evaluated the newest offer of this node. Ignores balancers that
    /// have sent no feedback yet. Balancers do not evaluate an empty offer.
    ///
    /// Feedback counts once it is published. Otherwise the status could lack a problem after a command has waited for it.
    pub(crate) fn is_offer_evaluated(&self) -> bool {
        if self.record.states.is_empty() {
            return true;
        }
        let mut received =
            self.peers.values().filter(|peer| peer.is_active_balancer()).map(|peer| &peer.feedback.received);
        !self.publish_due
            && received.all(|received| received.as_ref().is_none_or(|(_, last)| last.version >= self.record.version))
    }
}

impl Peer {
    /// Returns this balancer's feedback for the backend, or `None` if its current offer is not evaluated yet.
    fn current_feedback(&self) -> Option<Feedback> {
        let version = self.record.as_ref()?.version;
        if let Some(error) = self.fetch_error() {
            let problems = vec![OfferProblem::NotFetched(error.clone().into())];
            // Without any offer, this balancer sends nothing there.
            let open = self.offer.is_none().then_some(0);
            return Some(Feedback { version, offer: OfferFeedback { problems, open, ..OfferFeedback::default() } });
        }
        let (offer, feedback) = self.feedback.judged.as_ref()?;
        let is_present = self.missing_apps().is_none() && self.offer.as_ref() == Some(offer);
        is_present.then(|| Feedback { version, offer: feedback.clone() })
    }

    pub(super) fn is_active_balancer(&self) -> bool {
        self.is_balancer() && self.state.0.is_active()
    }
}
