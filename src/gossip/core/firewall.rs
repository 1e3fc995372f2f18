//! Detects firewalls that block the gossip's UDP, and tells the user which port to open between which machines.
//!
//! This module does no I/O.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::name::{NodeName, Release};
use scrimp_report::problem::Problem;

use super::{Core, MemberState, Peer, Reach};

/// Requests for a record use exponential backoff. A backoff above this value means that five requests within 3 s had no
/// answer.
const SILENT_REQUEST_DELAY: Duration = Duration::from_secs(3);
/// A node that cannot join probes over TCP every 10 to 15 s. Its problem is forgotten after this time.
const FORGET_AFTER: Duration = Duration::from_secs(20);
/// Time after a new member has joined in which TCP probes are ignored: it may have sent them before it joined.
const JOIN_TIME: Duration = Duration::from_secs(1);
/// Maximum number of remembered nodes that probed over TCP.
const ASKERS_MAX: usize = 16;

impl Core {
    /// Records a TCP probe from a node with the cluster key, which it sends if it gets no answer over UDP.
    pub(super) fn note_asker(&mut self, now: Instant, ip: IpAddr, name: NodeName, version: Option<Release>) {
        let has_room = self.askers.len() < ASKERS_MAX || self.askers.contains_key(&ip);
        if has_room && now - self.joining.last_new_member > JOIN_TIME {
            self.askers.insert(ip, (now, name, version));
            self.schedule_publish(now);
        }
    }

    /// Expires old TCP probes. A node that still cannot join probes again.
    pub(super) fn forget_askers(&mut self, now: Instant) {
        let count = self.askers.len();
        self.askers.retain(|_, (last, ..)| now - *last < FORGET_AFTER);
        if self.askers.len() < count {
            self.schedule_publish(now);
        }
    }

    /// Describes for the user between which machines UDP is blocked.
    pub(super) fn firewall_problems(&self) -> impl Iterator<Item = Problem> {
        let port = self.foca.identity().addr.port();
        let askers = self.askers.iter().map(move |(ip, (_, name, version))| {
            let text = format!("a node at {ip} reaches this node over TCP but not over UDP, so it cannot join");
            Problem::new(
                ip,
                self.explain_silence(name.as_str(), *ip, version.as_ref(), Failure::new(text, allow_udp(port))),
            )
        });
        // With only one other member, no third node can confirm that it is alive.
        let peers = self.peers.iter().filter(|_| self.foca.num_members() > 1);
        // A member that was frozen can still name a dead node. The balancers do not.
        let peers =
            peers.filter(|(node, peer)| peer.record.is_some() || self.may_be_balancer(**node)).map(|(_, peer)| peer);
        // Two backends need no route to each other, because balancers forward their gossip.
        let peers = peers.filter(|peer| !self.is_between_backends(peer) && !peer.trust.is_expelled);
        askers.chain(peers.filter_map(|peer| peer.silence_problem(self)))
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
    fn silence_problem(&self, core: &Core) -> Option<Problem> {
        let me = core.foca.identity().addr;
        let name = self.record.as_ref().map_or_else(|| "a member".to_owned(), |record| record.name.to_string());
        let addr = self.address();
        // The port of a NAT router is random, and the backend behind it sends first.
        let port = if self.is_behind_nat() && self.is_backend() { me.port() } else { addr.port() };
        // A node that was down before the next roster still has its initial state.
        let is_alive = self.was_in_roster && self.state.0 == MemberState::Alive;
        (is_alive && self.is_silent() && !self.unreadable.record).then(|| {
            let text = format!("{name} at {addr} does not answer this node, but other members hear it");
            let mut remedy = allow_udp(port);
            if addr.is_ipv4() != me.is_ipv4() {
                remedy += ", and give the balancer both IPv4 and IPv6 if they have no IP family in common";
            }
            let version = self.record.as_ref().and_then(|record| record.scrimp_version.as_ref());
            Problem::new(addr, core.explain_silence(&name, addr.ip(), version, Failure::new(text, remedy)))
        })
    }
}

fn allow_udp(port: u16) -> String {
    format!("allow UDP port {port} in both directions between the two machines")
}
