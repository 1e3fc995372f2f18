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

/// Interval between two answered requests.
const INTERVAL: Duration = Duration::from_millis(500);
/// The interval in a cluster of more than [`LARGE_CLUSTER`] members, so that the replies do not fill a balancer's link.
const INTERVAL_LARGE: Duration = Duration::from_secs(1);
const LARGE_CLUSTER: usize = 200;
/// Interval of requests to a silent backend that gossip has marked as down. A reply brings it back sooner than gossip.
const INTERVAL_DOWN: Duration = Duration::from_secs(2);

/// Timeout before the first retry of a request. Most round trips are shorter.
const FIRST_RETRY: Duration = Duration::from_millis(100);
/// Interval of the further retries.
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
    /// Round trips count from the first send of a request. A node cannot answer a nonce early, so it cannot seem nearer.
    pub(super) distance: Distance,
    /// The nonce of the current request; 0 before the first. Only a node that receives the request at its address can
    /// echo it.
    number: u32,
    /// When the current request was first sent.
    began: Instant,
    unanswered_since: Option<Instant>,
    /// Whether the current request was sent only to the advertised address.
    proves_address: bool,
}

impl Echo {
    /// Drops the current request after the backend's address changed, because a reply to it would not prove the new
    /// one.
    pub(super) fn drop_request(&mut self) {
        (self.number, self.unanswered_since) = (0, None);
    }

    /// Extends the backend's timeout by a stall of this node, during which it could not receive replies.
    pub(super) fn extend(&mut self, gap: Duration) {
        self.unanswered_since = self.unanswered_since.map(|since| since + gap);
    }
}

impl Core {
    /// Starts to send echo requests to a backend or a balancer if this node is a balancer.
    pub(super) fn start_echo(&mut self, now: Instant, node: NodeId) {
        let is_enabled = self.settings.role == Role::Balancer && self.has(Extension::EchoRequests);
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| is_enabled && peer.echo.is_none()) else {
            return;
        };
        if peer.is_probed() {
            peer.echo = Some(Echo {
                reach: Reach::Unknown,
                distance: Distance::default(),
                number: 0,
                began: now,
                unanswered_since: None,
                proves_address: true,
            });
            self.schedule(now, Duration::ZERO, Timer::Echo(node));
        }
    }

    /// Sends or repeats an echo request and schedules the next one.
    pub(super) fn send_echo_request(&mut self, now: Instant, node: NodeId) {
        let interval = if self.foca.num_members() > LARGE_CLUSTER { INTERVAL_LARGE } else { INTERVAL };
        let new_number = self.rng.random_range(1..=u32::MAX);
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        let (addr, is_down) = (peer.addr, !peer.state.is_active());
        let proves_address = peer.is_at_advertised_address();
        if !peer.is_probed() {
            peer.echo = None;
            return;
        }
        let Some(echo) = &mut peer.echo else {
            return;
        };
        let mut has_changed = false;
        let next = match echo.unanswered_since {
            None if echo.number > 0 && now < echo.began + interval => {
                let next = echo.began + interval;
                self.schedule(next, Duration::ZERO, Timer::Echo(node));
                return;
            }
            None => {
                echo.number = new_number;
                echo.began = now;
                echo.proves_address = true;
                echo.unanswered_since = Some(now);
                FIRST_RETRY
            }
            Some(since) if now - since < SILENT_AFTER => {
                if now - since < FAST_RETRY_AFTER {
                    RETRY_INTERVAL
                } else {
                    RETRY_INTERVAL / 2
                }
            }
            Some(_) => {
                has_changed = echo.reach != Reach::Silent;
                echo.reach = Reach::Silent;
                if is_down { INTERVAL_DOWN } else { INTERVAL }
            }
        };
        let number = echo.number;
        echo.proves_address &= proves_address;
        self.send(addr, node, Message::EchoRequest(number));
        self.schedule(now, next, Timer::Echo(node));
        if has_changed {
            self.schedule_publish(now);
        }
    }

    pub(super) fn handle_echo_reply(&mut self, now: Instant, node: NodeId, number: u32) {
        self.handle_probe_reply(now, node, number);
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        peer.last_reply = Some(now);
        let Some(echo) = &mut peer.echo else {
            return;
        };
        // 0 means that no request is open, so anyone could guess it.
        if number == 0 || echo.number != number {
            return;
        }
        let has_moved = echo.unanswered_since.take().is_some() && echo.distance.record(now - echo.began, now);
        let is_news = !peer.route.has_replied || (echo.proves_address && !peer.route.is_verified);
        peer.route.has_replied = true;
        peer.route.is_verified |= echo.proves_address;
        if echo.reach != Reach::Answers || is_news {
            echo.reach = Reach::Answers;
            self.send_index(node);
            self.schedule_publish(now);
        } else if has_moved {
            self.schedule_publish(now);
        }
    }
}

impl super::Peer {
    /// Returns whether balancers send echo requests to this node: it has not left, and has applications or is a
    /// balancer. A node that is down counts too, until it is forgotten.
    fn is_probed(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.presence != Presence::Leaving)
            && self.state != MemberState::Left
            && (self.is_balancer()
                || self.offer.as_ref().is_some_and(|offer| !offer.apps.is_empty() || !offer.workers.is_empty()))
    }
}
