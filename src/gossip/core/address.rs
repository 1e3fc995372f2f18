//! Chooses the advertised address while `node.advertise` is `auto`.
//!
//! Other nodes send gossip and requests to the advertised address, so a wrong one breaks them too. The address
//! therefore changes only after a member has confirmed the new one: the member replies to a join request at its source
//! address, and reports that address. An address from the seed store proves nothing, because it may be wrong or forged.
//!
//! A backend advertises only addresses of its own machine. If members see it at another one, it joins from behind NAT.
//!
//! This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use scrimp_model::network::plain;
use scrimp_report::problem::Problem;
use scrimp_sys::address::{is_link_local, is_private};

use super::route::is_hidden;
use super::{Core, Identity, NodeId, Role, Stamp, Timer};

/// How long a node with several addresses waits for replies from all seeds before it chooses an address.
const REPLIES_WAIT: Duration = Duration::from_millis(300);

/// How long a starting backend at a public address ignores join requests from members in a private network. Meanwhile
/// it joins through its own seeds, which lets it switch to its private address.
const OWN_JOIN_WAIT: Duration = Duration::from_secs(5);

/// Maximum number of members whose replies to join requests are kept for choosing this node's advertised address. It
/// exceeds the number of seeds that are tried at once.
const MEMBERS_MAX: usize = 32;

/// Maximum number of this node's addresses that are remembered for each member that reports where it sees this node.
const ADDRESSES_MAX: usize = 8;

/// Maximum number of lost local addresses that are remembered.
const LOST_MAX: usize = 4;

/// Maximum number of times in a row that this node changes its advertised address. After that it keeps an address at
/// which members reach it, even if another one looks better.
const CHANGES_MAX: u32 = 3;

/// The addresses of this node, as this machine and other members see them.
#[derive(Debug, Default)]
pub(super) struct ObservedAddresses {
    /// This machine's addresses that others may reach, the preferred one first.
    local: Vec<IpAddr>,
    /// Advertised addresses that this machine has lost, the earliest first. If one of them comes back, the node
    /// advertises it again.
    lost: Vec<IpAddr>,
    /// For each member that replied to a join request, the addresses at which it sees this node.
    by_member: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    /// The members that have replied to a join request. This node joins the cluster through them once it has chosen
    /// which address to advertise.
    join_replies: BTreeMap<NodeId, JoinReply>,
    /// Changes of the advertised address since this node last joined.
    changes: u32,
    /// An address at which members see this node but which it cannot advertise, most likely that of a NAT router.
    foreign: Option<SocketAddr>,
    is_choice_scheduled: bool,
    /// When this backend, while still choosing its own address, first got a join request from a member in a private
    /// network. It ignores such requests for `OWN_JOIN_WAIT` from then on.
    first_request: Option<Instant>,
}

/// The two addresses of a member that has replied to a join request.
#[derive(Debug, Clone, Copy)]
struct JoinReply {
    advertised: SocketAddr,
    source: SocketAddr,
}

impl JoinReply {
    /// Returns whether the member advertises a private address, but its reply came over the public network.
    fn is_detour(&self) -> bool {
        is_hidden(self.advertised, self.source)
    }
}

impl ObservedAddresses {
    /// Records that `member` sees this node at `addr`.
    fn note(&mut self, member: NodeId, addr: SocketAddr) {
        if self.by_member.len() < MEMBERS_MAX || self.by_member.contains_key(&member) {
            let addresses = self.by_member.entry(member).or_default();
            if addresses.len() < ADDRESSES_MAX {
                addresses.insert(addr);
            }
        }
    }

    /// Returns the address that most members see. If several are equal, prefers a private address, which keeps traffic
    /// off the public network, then the current address, then the order of this machine's addresses.
    fn best(&self, current: SocketAddr) -> Option<SocketAddr> {
        let candidates: BTreeSet<SocketAddr> = self.by_member.values().flatten().copied().collect();
        candidates.into_iter().max_by_key(|addr| {
            let votes = self.by_member.values().filter(|seen| seen.contains(addr)).count();
            let local_rank = self.local.iter().position(|ip| *ip == addr.ip()).unwrap_or(usize::MAX);
            (votes, is_private(addr.ip()), *addr == current, Reverse(local_rank), Reverse(*addr))
        })
    }

    /// Remembers an advertised address that this machine has lost. Keeps only the last [`LOST_MAX`].
    fn note_lost(&mut self, ip: IpAddr) {
        if self.lost.len() == LOST_MAX {
            self.lost.remove(0);
        }
        self.lost.push(ip);
    }

    /// Chooses an address to advertise instead of `current`, after this machine has lost or regained one. Returns
    /// `None` to keep `current`.
    fn take_replacement(&mut self, current: IpAddr) -> Option<IpAddr> {
        let last_lost = *self.lost.last()?;

        // Prefer the earliest lost address that is back, and forget those that were lost after it.
        if let Some(at) = self.lost.iter().position(|lost| self.local.contains(lost)) {
            return self.lost.drain(at..).next();
        }
        if self.local.contains(&current) {
            return None;
        }

        // If the machine briefly has no address at all, this keeps the current one.
        let is_similar =
            |ip: &&IpAddr| ip.is_ipv4() == last_lost.is_ipv4() && is_private(**ip) == is_private(last_lost);
        self.local.iter().find(is_similar).or_else(|| self.local.first()).copied()
    }

    /// Returns whether this machine is in a private network.
    pub(super) fn has_private_address(&self) -> bool {
        self.local.iter().any(|ip| is_private(*ip))
    }

    /// Forgets the replies to earlier join requests.
    pub(super) fn forget_replies(&mut self) {
        self.by_member.clear();
    }

    /// Resets the count of address changes and forgets the NAT address, after this node has joined the cluster.
    pub(super) fn reset(&mut self) {
        self.changes = 0;
        self.foreign = None;
    }
}

impl Core {
    /// Returns whether this node may advertise an address at which a member sees it. Allowed are addresses of this
    /// machine and, for a balancer, private addresses, which may belong to a container host or a router. A public
    /// address of another machine is rejected: an attacker with write access to the seed store could relay the gossip
    /// from there and would then receive the requests.
    fn is_usable_address(&self, addr: SocketAddr) -> bool {
        let ip = addr.ip();
        addr.port() == self.foca.identity().addr.port()
            && !ip.is_loopback()
            && !is_link_local(ip)
            && (self.observed.local.contains(&ip) || (is_private(ip) && self.settings.role == Role::Balancer))
    }

    /// Returns whether an address belongs to this node. With `node.advertise = "auto"` it listens at all local
    /// addresses.
    pub(super) fn is_this_node(&self, addr: SocketAddr) -> bool {
        let me = self.foca.identity().addr;
        let is_local = || addr.ip().is_loopback() || self.observed.local.contains(&addr.ip());
        addr == me || (self.settings.is_auto && addr.port() == me.port() && is_local())
    }

    /// Returns whether this backend must ignore a join request from a member that advertises the address `member`,
    /// because it has not chosen its own address yet. This happens when a balancer that is alone sends join requests to
    /// its former backends. A backend stops choosing once it has joined, so by accepting it would keep its public
    /// address instead of switching to its private one.
    pub(super) fn must_choose_first(&mut self, now: Instant, member: SocketAddr) -> bool {
        let is_choosing = self.settings.is_auto && self.settings.role == Role::Backend && !self.joining.has_joined;
        // Right after the start this machine's addresses may still be unknown. Assume then that one of them is private.
        let may_be_private = self.observed.local.is_empty() || self.observed.has_private_address();

        is_choosing
            && may_be_private
            && is_hidden(member, self.foca.identity().addr)
            && now < *self.observed.first_request.get_or_insert(now) + OWN_JOIN_WAIT
    }

    /// Handles a reply to a join request that arrived at the advertised address.
    pub(super) fn handle_join_reply(&mut self, now: Instant, from: SocketAddr, stamp: &Stamp) {
        if !self.expects_join_reply(now) {
            return;
        }

        self.note_seed_reply(from, stamp);
        if !self.joining.has_joined && self.settings.is_auto {
            self.observed.note(stamp.node, self.foca.identity().addr);
        }
        self.join_member(now, plain(from), stamp);
    }

    /// Joins the member that has replied from the address `from`, as soon as this node has chosen its own address.
    fn join_member(&mut self, now: Instant, from: SocketAddr, stamp: &Stamp) {
        if self.joining.has_joined || !self.settings.is_auto {
            self.announce(Identity::new(stamp.addr, 0, stamp.node));
            return;
        }

        // A member may reply over both the public and a private network. Do not let its public reply replace an earlier
        // one, which may have come over the private network.
        let reply = JoinReply { advertised: stamp.addr, source: from };
        let is_worse = reply.is_detour() && self.observed.join_replies.contains_key(&stamp.node);
        if self.observed.join_replies.len() < MEMBERS_MAX && !is_worse {
            self.observed.join_replies.insert(stamp.node, reply);
        }
        self.schedule_address_choice(now);
    }

    /// Handles a reply to a join request in which a member reports that it sees this node at `addr`.
    pub(super) fn handle_observed_address(&mut self, now: Instant, from: SocketAddr, stamp: &Stamp, addr: SocketAddr) {
        if !self.expects_join_reply(now) {
            return;
        }

        self.note_seed_reply(from, stamp);

        let addr = plain(addr);
        if !self.joining.has_joined && self.settings.is_auto && self.is_usable_address(addr) {
            self.observed.note(stamp.node, addr);
            self.schedule_address_choice(now);
        } else if self.settings.role == Role::Backend {
            self.join_member(now, plain(from), stamp);
        } else if !self.joining.has_joined && !addr.ip().is_loopback() {
            self.observed.foreign = Some(addr);
            self.schedule_publish(now);
        }
    }

    /// Chooses the address now if no further reply can change the choice, and otherwise after [`REPLIES_WAIT`].
    fn schedule_address_choice(&mut self, now: Instant) {
        // A member may reply over both the public and the private network. If this machine is in a private network too,
        // wait for the private reply, so that the public one does not win just by being faster.
        let expects_private_reply =
            self.observed.has_private_address() && self.observed.join_replies.values().any(JoinReply::is_detour);
        let has_all_replies = self.have_all_seeds_replied() && !expects_private_reply;

        if self.observed.local.len() < 2 || has_all_replies {
            self.choose_address(now);
        } else if !self.observed.is_choice_scheduled {
            self.observed.is_choice_scheduled = true;
            self.schedule(now, REPLIES_WAIT, Timer::ChooseAddress);
        }
    }

    /// Chooses the address to advertise. If a better one than the current one is known, switches to it and sends new
    /// join requests. Otherwise joins the members that have replied.
    pub(super) fn choose_address(&mut self, now: Instant) {
        self.observed.is_choice_scheduled = false;
        let current = self.foca.identity().addr;
        let join_replies = std::mem::take(&mut self.observed.join_replies);
        let has_changed_enough = !join_replies.is_empty() && self.observed.changes >= CHANGES_MAX;
        let may_change = !has_changed_enough && !self.joining.has_joined;

        if may_change
            && let Some(best) = self.observed.best(current)
            && best != current
        {
            self.observed.changes += 1;
            self.observed.lost.clear();
            self.change_address(now, best);
            self.schedule_join_attempt(now, Duration::ZERO);
            return;
        }

        for (node, reply) in join_replies {
            self.announce(Identity::new(reply.source, 0, node));
            if reply.advertised != reply.source && !reply.is_detour() {
                self.announce(Identity::new(reply.advertised, 0, node));
            }
        }
    }

    /// Sets the addresses of this machine. If the advertised one is gone, advertises another one until it is back.
    pub(super) fn set_local_addresses(&mut self, now: Instant, addresses: Vec<IpAddr>) {
        let current = self.foca.identity().addr.ip();
        let was_local = current.is_loopback() || self.observed.local.contains(&current);
        self.observed.local = addresses;
        self.update_other_address(now);
        if !self.settings.is_auto {
            return;
        }

        if was_local && !self.observed.local.contains(&current) {
            self.observed.note_lost(current);
        }
        if let Some(next) = self.observed.take_replacement(current) {
            self.change_address(now, SocketAddr::new(next, self.foca.identity().addr.port()));
        }
    }

    /// Advertises another address from now on.
    pub(super) fn change_address(&mut self, now: Instant, addr: SocketAddr) {
        let last = *self.foca.identity();
        if last.addr != plain(addr) {
            self.change_identity(now, Identity { addr: plain(addr), epoch: last.epoch + 1, ..last });
            self.update_other_address(now);
        }
    }

    /// Updates a balancer's gossiped member record with its second address: an IPv6 address if it advertises IPv4, and
    /// vice versa.
    fn update_other_address(&mut self, now: Instant) {
        let me = self.foca.identity().addr;
        let other = if self.settings.role == Role::Balancer {
            let other_ip = self.observed.local.iter().find(|ip| ip.is_ipv4() != me.is_ipv4());
            other_ip.map(|ip| SocketAddr::new(*ip, me.port()))
        } else {
            None
        };

        if self.record.other_address != other && !self.is_leaving() {
            self.record.other_address = other;
            self.distribute_record(now);
        }
    }

    /// Describes a problem with this node's address for the user.
    pub(super) fn address_problem(&self) -> Option<Problem> {
        let me = self.foca.identity().addr;
        if self.settings.is_auto && me.ip().is_loopback() {
            let text = "this machine has no network address yet, so other machines cannot reach this node";
            return Some(Problem::new("address", text).with_fix("connect it to a network, or set node.advertise"));
        }

        if self.joining.has_joined {
            return None;
        }
        let foreign = self.observed.foreign?;
        let text = format!(
            "this node advertises {me}, but other members see it at {foreign}, which this machine does not have"
        );
        Some(Problem::new("address", text).with_fix(
            "set node.advertise to that address and port, if a router or container host forwards UDP and TCP",
        ))
    }
}
