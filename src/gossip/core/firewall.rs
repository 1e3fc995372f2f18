//! Names firewalls that block the gossip. The address and port of each side are known, so the report can say what to
//! allow where.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_report::problem::Problem;

use super::{Core, MemberState, Peer, Reach};

/// A member that does not answer requests for its record gets them at ever longer intervals. After this interval, five
/// requests within 3 s had no answer.
const SILENT_REQUEST_DELAY: Duration = Duration::from_secs(3);
/// A node that cannot join asks over TCP every 10 to 15 s. Its problem is forgotten after this time.
const FORGET_AFTER: Duration = Duration::from_secs(20);
/// A node that has just joined may have asked before that. Its question is ignored for this long.
const JOIN_TIME: Duration = Duration::from_secs(1);
/// At most this many nodes are remembered that asked over TCP.
const ASKERS_MAX: usize = 16;

impl Core {
    /// Notes that a node with the cluster key asked over TCP, which it does if it gets no answer over UDP.
    pub(super) fn note_asker(&mut self, now: Instant, ip: IpAddr) {
        let has_room = self.askers.len() < ASKERS_MAX || self.askers.contains_key(&ip);
        if has_room && now - self.joining.last_new_member > JOIN_TIME {
            self.askers.insert(ip, now);
            self.schedule_publish(now);
        }
    }

    /// Forgets old questions. A node that still cannot join asks again.
    pub(super) fn forget_askers(&mut self, now: Instant) {
        let count = self.askers.len();
        self.askers.retain(|_, last| now - *last < FORGET_AFTER);
        if self.askers.len() < count {
            self.schedule_publish(now);
        }
    }

    /// Describes for the user between which machines UDP is blocked.
    pub(super) fn firewall_problems(&self) -> impl Iterator<Item = Problem> {
        let port = self.foca.identity().addr.port();
        let askers = self.askers.keys().map(move |ip| {
            let text = format!("a node at {ip} reaches this node over TCP but not over UDP, so it cannot join");
            Problem::new(ip, text).with_remedy(allow_udp(port))
        });
        // With a single other member, no other one can hear it.
        let peers = self.peers.values().filter(|_| self.foca.num_members() > 1);
        askers.chain(peers.filter_map(Peer::silence_problem))
    }
}

impl Peer {
    /// Returns whether the node has left several requests unanswered.
    pub(super) fn is_silent(&self) -> bool {
        self.ignores_record
            || self.echo.as_ref().is_some_and(|echo| echo.reach == Reach::Silent)
            || self.request_delay.is_some_and(|delay| delay > SILENT_REQUEST_DELAY)
    }

    /// Describes a member that does not answer this node although other members hear it.
    fn silence_problem(&self) -> Option<Problem> {
        let name = self.record.as_ref().map_or_else(|| "a member".to_owned(), |record| record.name.to_string());
        let (addr, port) = (self.addr, self.addr.port());
        (self.state.0 == MemberState::Alive && self.is_silent()).then(|| {
            let text = format!("{name} at {addr} does not answer this node, but other members hear it");
            Problem::new(addr, text).with_remedy(allow_udp(port))
        })
    }
}

fn allow_udp(port: u16) -> String {
    format!("allow UDP port {port} in both directions between the two machines")
}
