//! Detects firewalls that block the gossip's UDP, and reports which port to open between which machines.
//!
//! This module does no I/O.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::name::{NodeName, Release};
use scrimp_report::problem::Problem;

use super::{Core, MemberState, NodeId, Peer, Reach};

/// A peer counts as silent once the backoff of the requests for its record exceeds this value. By then, five requests
/// within 3 s had no reply.
const SILENT_REQUEST_DELAY: Duration = Duration::from_secs(3);

/// Time after which a TCP probe is no longer reported. A node that still cannot join probes again every 10 to 15 s.
const FORGET_AFTER: Duration = Duration::from_secs(20);

/// For this long after a node has joined, its TCP probes are not taken as a sign that UDP is blocked: it may have sent
/// them before it joined.
const JOIN_TIME: Duration = Duration::from_secs(1);

/// Maximum number of remembered nodes that probed over TCP.
const PROBERS_MAX: usize = 16;

/// A TCP request from a node that gets no reply over UDP.
pub(super) struct TcpProbe {
    at: Instant,
    name: NodeName,
    /// The node's version of scrimp.
    version: Option<Release>,
}

impl Core {
    /// Records a TCP probe, which a node with a valid key sends if it gets no reply over UDP.
    pub(super) fn note_tcp_probe(&mut self, now: Instant, ip: IpAddr, name: NodeName, version: Option<Release>) {
        let has_room = self.tcp_probes.len() < PROBERS_MAX || self.tcp_probes.contains_key(&ip);
        if has_room && now - self.joining.last_new_member > JOIN_TIME {
            self.tcp_probes.insert(ip, TcpProbe { at: now, name, version });
            self.schedule_publish(now);
        }
    }

    /// Expires old TCP probes. A node that still cannot join probes again.
    pub(super) fn forget_tcp_probes(&mut self, now: Instant) {
        let count = self.tcp_probes.len();
        self.tcp_probes.retain(|_, probe| now - probe.at < FORGET_AFTER);
        if self.tcp_probes.len() < count {
            self.schedule_publish(now);
        }
    }

    /// Describes for the user between which machines UDP is blocked.
    pub(super) fn firewall_problems(&self) -> Vec<Problem> {
        let port = self.foca.identity().addr.port();
        let mut problems = Vec::new();

        for (ip, TcpProbe { name, version, .. }) in &self.tcp_probes {
            let text = format!("a node at {ip} reaches this node over TCP but not over UDP, so it cannot join");
            let firewall = Failure::new(text, allow_udp(port));
            problems.push(Problem::new(ip, self.explain_silence(name.as_str(), *ip, version.as_ref(), firewall)));
        }

        // A silent member suggests a firewall only if a third node confirms that it is alive.
        if self.foca.num_members() > 1 {
            let expected = self.peers.iter().filter(|(node, peer)| self.expects_replies(**node, peer));
            problems.extend(expected.filter_map(|(_, peer)| peer.silence_problem(self)));
        }

        problems
    }

    /// Returns whether this node must be able to reach `peer` directly over UDP. Only then are missing replies reported
    /// as a firewall problem.
    fn expects_replies(&self, node: NodeId, peer: &Peer) -> bool {
        // A member whose process was suspended can still gossip about a node that has died meanwhile. So if a node has
        // never sent its member record, assume that it exists only if it may be a balancer: it is in the announced list
        // of balancers, or no such list has arrived yet.
        let exists = peer.record.is_some() || self.may_be_balancer(node);

        // Two backends need no route to each other, because balancers forward their gossip.
        exists && !self.is_between_backends(peer) && !peer.trust.is_expelled
    }
}

impl Peer {
    /// Returns whether the node has left several requests unanswered.
    pub(super) fn is_silent(&self) -> bool {
        self.exchange.ignores_record
            || self.echo.as_ref().is_some_and(|echo| echo.reach == Reach::Silent)
            || self.exchange.request_delay.is_some_and(|delay| delay > SILENT_REQUEST_DELAY)
    }

    /// Returns a firewall problem for the status if this peer does not reply to this node, although other members see
    /// it as alive.
    fn silence_problem(&self, core: &Core) -> Option<Problem> {
        // Check `was_in_roster` as well as `state`: a node that went down before it ever appeared in the roster keeps
        // its initial state, `Alive`.
        let is_alive = self.was_in_roster && self.state == MemberState::Alive;
        if !is_alive || !self.is_silent() || self.unreadable.record {
            return None;
        }

        // Choose the UDP port that the user is told to open in the firewall. Normally that is the peer's port. For a
        // backend behind NAT it is this node's port, because the backend sends first and its router's port is random.
        let me = core.foca.identity().addr;
        let addr = self.address();
        let port = if self.is_behind_nat() && self.is_backend() { me.port() } else { addr.port() };
        let mut hint = allow_udp(port);
        if addr.is_ipv4() != me.is_ipv4() {
            hint += ", and give the balancer both IPv4 and IPv6 if they have no IP family in common";
        }

        let name = self.record.as_ref().map_or_else(|| "a member".to_owned(), |record| record.name.to_string());
        let text = format!("{name} at {addr} does not respond to this node, but other members hear it");
        let version = self.record.as_ref().and_then(|record| record.scrimp_version.as_ref());
        Some(Problem::new(addr, core.explain_silence(&name, addr.ip(), version, Failure::new(text, hint))))
    }
}

fn allow_udp(port: u16) -> String {
    format!("allow UDP port {port} in both directions between the two machines")
}
