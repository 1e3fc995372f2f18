//! Transfers a backend's list of applications if it is too large for the backend's member record in the gossip. The
//! record then has only the digest of the list. Only balancers need the list itself.
//!
//! A backend listens on no TCP port. So a balancer requests the applications in a datagram, with retries, and the
//! backend connects to the balancer and sends them. The digest in the record authenticates them, whichever member has
//! sent them. This module does no I/O.

use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;

use super::{Apps, Core, Effect, Message, NodeId, Role, Timer};
use crate::record::{decode_apps, digest_of, encode_apps};

/// Backoff between requests for a node's applications.
const REQUEST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Fetching a backend's list of applications is reported as failed once the backoff between requests exceeds this
/// value. By then, four requests within 3 s had no result.
const OVERDUE_DELAY: Duration = Duration::from_secs(3);

/// The progress of fetching a peer's applications over TCP.
#[derive(Debug, Default)]
pub(super) struct AppsFetch {
    /// The backoff before the applications are requested again. `None` if no request is scheduled.
    pub(super) delay: Option<Duration>,
    /// Why the peer's list of applications has not been fetched yet.
    pub(super) error: Option<Failure>,
}

impl Core {
    /// Begins to request a node's list of applications, if its new member record has the digest of a list that this
    /// balancer has not fetched yet.
    pub(super) fn begin_requesting_apps(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };

        if peer.missing_apps().is_none() {
            peer.apps_fetch.error = None;
        } else if self.settings.role == Role::Balancer && peer.apps_fetch.delay.is_none() {
            peer.apps_fetch.delay = Some(REQUEST_BACKOFF.initial);
            self.schedule(now, Duration::ZERO, Timer::RequestApps(node));
        }
    }

    /// Requests the applications of a node if they are still missing, and schedules the next request.
    pub(super) fn request_apps(&mut self, now: Instant, node: NodeId) {
        let port = self.foca.identity().addr.port();
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Some(delay) = peer.apps_fetch.delay.take() else { return };
        if peer.missing_apps().is_none() {
            return;
        }

        peer.apps_fetch.delay = Some(REQUEST_BACKOFF.after(delay));
        let addr = peer.addr;
        let is_active = peer.state.is_active();

        if delay > OVERDUE_DELAY && peer.apps_fetch.error.is_none() {
            peer.apps_fetch.error = Some(Failure::new(
                "nothing arrives over TCP",
                format!("allow TCP port {port} from the backends to the balancers"),
            ));
            self.send_feedback(node);
            self.schedule_publish(now);
        }

        if is_active {
            self.send(addr, node, Message::AppsRequest);
        }
        self.schedule(now, delay, Timer::RequestApps(node));
    }

    /// Sends the applications of this node over TCP to `node`, which has requested them, if that is a balancer.
    pub(super) fn send_apps(&mut self, node: NodeId) {
        let balancer = self.peers.get(&node).filter(|peer| peer.is_balancer());
        if let (Some(balancer), Apps::Inline(apps)) = (balancer, &self.record.apps) {
            self.effects.push_back(Effect::SendApps { to: balancer.address(), apps: encode_apps(apps).into() });
        }
    }

    /// Stores a list of applications that arrived over TCP, for each peer whose member record has the digest of that
    /// list.
    pub(super) fn handle_apps(&mut self, now: Instant, bytes: &[u8]) {
        let digest = digest_of(bytes);
        let owners = self.peers.iter().filter(|(_, peer)| peer.missing_apps() == Some(digest));
        let mut owners: Vec<NodeId> = owners.map(|(node, _)| *node).collect();
        if owners.is_empty() {
            return;
        }

        // Sort the nodes, because the order of a hash map is random and a simulation must be repeatable.
        owners.sort();

        let decoded = decode_apps(bytes, &digest);
        for node in owners {
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            peer.apps_fetch.error = decoded.as_ref().err().cloned().map(Into::into);
            if let Ok(apps) = &decoded {
                peer.apps = Some((digest, apps.clone()));
                peer.apps_fetch.delay = None;
                peer.refresh_offer();
                self.timers.cancel(|timer| *timer == Timer::RequestApps(node));
            }

            self.start_echo(now, node);
            self.send_feedback(node);
        }

        self.schedule_publish(now);
    }
}
