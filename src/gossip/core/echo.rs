//! Fast failure detection: balancers send echo requests (pings) to the backends, and in the same way to each other.
//!
//! Gossip needs seconds to mark a member as down, because all members act on it. A balancer's own check affects only
//! that balancer, which can correct a false positive at once, so it may be faster. The balancer sends each backend an
//! echo request every 500 ms. It retries an unanswered request at ever shorter intervals, more than 30 times in 1.2 s;
//! then the backend counts as silent until it replies. At 30 % loss in each direction all these attempts fail once in
//! 10,000,000,000 times, so a silent backend is dead or disconnected. This module does no I/O.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use scrimp_model::distance::Distance;
use scrimp_model::member::MemberState;

use super::{Core, Extension, Message, NodeId, Presence, Reach, Role, Timer};

/// Interval between two echo requests while the peer replies.
const INTERVAL: Duration = Duration::from_millis(500);

/// Interval between two echo requests in a large cluster. It is longer, so that the replies do not fill a balancer's
/// link.
const INTERVAL_LARGE: Duration = Duration::from_secs(1);

/// A cluster with more members than this uses [`INTERVAL_LARGE`].
const LARGE_CLUSTER: usize = 200;

/// Interval of requests to a silent backend that gossip has marked as down. They go on, because a reply shows sooner
/// than gossip that the backend is back.
const INTERVAL_DOWN: Duration = Duration::from_secs(2);

/// Timeout before the first retry of a request. Most round trips are shorter.
const FIRST_RETRY: Duration = Duration::from_millis(100);

/// Interval of the retries of an echo request after the first one.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Time without a reply after which retries come twice as often.
const FAST_RETRY_AFTER: Duration = Duration::from_millis(500);

/// Time without a reply after which a backend counts as silent. A backend that dies between two requests is noticed
/// after 1.2 to 1.7 s.
const SILENT_AFTER: Duration = Duration::from_millis(1200);

/// The state of a balancer's echo requests to one backend.
#[derive(Debug)]
pub(super) struct Echo {
    pub(super) reach: Reach,
    /// The measured round-trip time. It counts from the first send of a request, and a node cannot echo a nonce before
    /// it has received it. So a node cannot pretend to be nearer.
    pub(super) distance: Distance,
    /// The nonce of the current request; 0 before the first. Only a node that receives the request at its address can
    /// echo it.
    nonce: u32,
    /// When the current request was first sent.
    began: Instant,
    unanswered_since: Option<Instant>,
    /// Whether the current echo request was sent only to the peer's advertised address, so that a reply verifies that
    /// address.
    proves_address: bool,
}

impl Echo {
    /// Drops the current request after the backend's address changed, because a reply to it would not prove the new
    /// one.
    pub(super) fn drop_request(&mut self) {
        self.nonce = 0;
        self.unanswered_since = None;
    }

    fn new(now: Instant) -> Self {
        Self {
            reach: Reach::Unknown,
            distance: Distance::default(),
            nonce: 0,
            began: now,
            unanswered_since: None,
            proves_address: true,
        }
    }

    /// Starts a new echo request (ping) with this nonce.
    fn begin_request(&mut self, now: Instant, nonce: u32) {
        self.nonce = nonce;
        self.began = now;
        self.unanswered_since = Some(now);
        self.proves_address = true;
    }

    /// Extends the timeout for the backend's echo reply by `gap`, a time in which this node was stalled and could not
    /// receive replies.
    pub(super) fn extend(&mut self, gap: Duration) {
        self.unanswered_since = self.unanswered_since.map(|since| since + gap);
    }
}

impl Core {
    /// Starts to send echo requests to a backend or a balancer if this node is a balancer.
    pub(super) fn start_echo(&mut self, now: Instant, node: NodeId) {
        if self.settings.role != Role::Balancer || !self.has(Extension::EchoRequests) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&node) else { return };

        if peer.echo.is_none() && peer.is_probed() {
            peer.echo = Some(Echo::new(now));
            self.schedule(now, Duration::ZERO, Timer::Echo(node));
        }
    }

    /// Sends or repeats an echo request and schedules the next one.
    pub(super) fn send_echo_request(&mut self, now: Instant, node: NodeId) {
        let interval = if self.foca.num_members() > LARGE_CLUSTER { INTERVAL_LARGE } else { INTERVAL };
        let new_nonce = self.rng.random_range(1..=u32::MAX);

        let Some(peer) = self.peers.get_mut(&node) else { return };
        if !peer.is_probed() {
            peer.echo = None;
            return;
        }
        let addr = peer.addr;
        let proves_address = peer.is_at_advertised_address();
        let Some(echo) = &mut peer.echo else { return };

        let reach_before = echo.reach;
        let delay = match echo.unanswered_since {
            // The peer has replied to the current request, so the next one waits for the rest of the interval.
            None if echo.nonce > 0 && now < echo.began + interval => {
                self.timers.insert(echo.began + interval, Timer::Echo(node));
                return;
            }
            None => {
                echo.begin_request(now, new_nonce);
                FIRST_RETRY
            }
            Some(since) if now - since < FAST_RETRY_AFTER => RETRY_INTERVAL,
            Some(since) if now - since < SILENT_AFTER => RETRY_INTERVAL / 2,
            Some(_) => {
                echo.reach = Reach::Silent;
                if peer.state.is_active() { INTERVAL } else { INTERVAL_DOWN }
            }
        };
        echo.proves_address &= proves_address;
        let has_fallen_silent = echo.reach != reach_before;
        let nonce = echo.nonce;

        self.send(addr, node, Message::EchoRequest(nonce));
        self.schedule(now, delay, Timer::Echo(node));
        if has_fallen_silent {
            self.schedule_publish(now);
        }
    }

    /// Handles an echo reply. If it has the nonce of the current request, the peer counts as reachable.
    pub(super) fn handle_echo_reply(&mut self, now: Instant, node: NodeId, nonce: u32) {
        self.handle_probe_reply(now, node, nonce);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.last_reply = Some(now);

        // Reject the nonce 0. It stands for "no request", so a node could send it without having received anything.
        let Some(echo) = &mut peer.echo else { return };
        if nonce == 0 || echo.nonce != nonce {
            return;
        }

        let was_unanswered = echo.unanswered_since.take().is_some();
        let has_distance_changed = was_unanswered && echo.distance.record(now - echo.began, now);
        let has_route_changed = !peer.route.has_replied || (echo.proves_address && !peer.route.is_verified);
        peer.route.has_replied = true;
        peer.route.is_verified |= echo.proves_address;

        if echo.reach != Reach::Responds || has_route_changed {
            echo.reach = Reach::Responds;
            self.send_index(node);
            self.schedule_publish(now);
        } else if has_distance_changed {
            self.schedule_publish(now);
        }
    }
}

impl super::Peer {
    /// Returns whether balancers send echo requests to this node: it has not left, and has applications or is a
    /// balancer. A node that is down counts too, until it is forgotten.
    fn is_probed(&self) -> bool {
        let is_staying = self.record.as_ref().is_some_and(|record| record.presence != Presence::Leaving)
            && self.state != MemberState::Left;
        // A backend's first deploy asks its query before it offers an application.
        let has_work = self
            .offer
            .as_ref()
            .is_some_and(|offer| !offer.apps.is_empty() || !offer.workers.is_empty() || offer.query.is_some());

        is_staying && (self.is_balancer() || has_work)
    }
}
