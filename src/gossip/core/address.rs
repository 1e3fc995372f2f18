//! Chooses the advertised address while `node.advertise` is `auto`.
//!
//! Other nodes send gossip and requests to the advertised address, so a wrong one breaks them too. The address
//! therefore changes only after a member has confirmed the new one: it answers a join request at the address that the
//! request came from, and names that address. An address from the seed store proves nothing, because it may be wrong or forged.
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
/// How long a backend tries its own seeds before it lets a member in a private network join it at a public address.
const OWN_JOIN_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of members whose replies are compared. Join requests go to fewer seeds than that.
const MEMBERS_MAX: usize = 32;
/// Maximum number of addresses remembered per member.
const ADDRESSES_MAX: usize = 8;
/// Maximum number of lost local addresses that are remembered.
const LOST_MAX: usize = 4;
/// After this many changes in a row the node keeps an address at which members answer, even if another looks better.
const CHANGES_MAX: u32 = 3;

/// The addresses of this node, as this machine and other members see them.
#[derive(Debug, Default)]
pub(super) struct ObservedAddresses {
    /// This machine's addresses that others may reach, the preferred one first.
    local: Vec<IpAddr>,
    /// Advertised addresses that this machine has lost, the earliest first. It goes back to the first one that returns.
    lost: Vec<IpAddr>,
    /// For each member that answered a join request, the addresses at which it sees this node.
    by_member: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    /// The members that this node can join, each with its advertised address and the source of its reply.
    join_replies: BTreeMap<NodeId, [SocketAddr; 2]>,
    /// Changes of the advertised address since this node last joined.
    changes: u32,
    /// An address at which members see this node but which it cannot advertise, most likely that of a NAT router.
    foreign: Option<SocketAddr>,
    is_choice_scheduled: bool,
    /// When a member in a private network first asked this node to join it.
    first_asked: Option<Instant>,
}

impl ObservedAddresses {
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
    fn best(&self, present: SocketAddr) -> Option<SocketAddr> {
        let all: BTreeSet<SocketAddr> = self.by_member.values().flatten().copied().collect();
        let members = |addr: &SocketAddr| self.by_member.values().filter(|seen| seen.contains(addr)).count();
        let rank = |addr: &SocketAddr| self.local.iter().position(|ip| *ip == addr.ip()).unwrap_or(usize::MAX);
        all.into_iter().max_by_key(|addr| {
            (members(addr), is_private(addr.ip()), *addr == present, Reverse(rank(addr)), Reverse(*addr))
        })
    }

    /// Returns whether this machine is in a private network.
    pub(super) fn has_private_address(&self) -> bool {
        self.local.iter().any(|ip| is_private(*ip))
    }

    /// Forgets the replies to earlier join requests.
    pub(super) fn forget_replies(&mut self) {
        self.by_member.clear();
    }

    /// Resets the choice after this node has joined.
    pub(super) fn reset(&mut self) {
        self.changes = 0;
        self.foreign = None;
    }
}

impl Core {
    /// Returns whether this node may advertise an address at which a member sees it. Allowed are addresses of this
    /// machine and, for a balancer, private addresses, which may belong to a container host or a router. A public address of another
    /// machine is refused: an attacker with write access to the seed store could relay the gossip from there and would
    /// then receive the requests.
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
        let (me, ip) = (self.foca.identity().addr, addr.ip());
        let is_here = || ip.is_loopback() || self.observed.local.contains(&ip);
        addr == me || (self.settings.is_auto && addr.port() == me.port() && is_here())
    }

    /// Whether to ignore the join request of a member that advertises `member`. A lone balancer asks its former backends. One
    /// that joined in this way would never choose its private address.
    pub(super) fn must_choose_first(&mut self, now: Instant, member: SocketAddr) -> bool {
        let is_open = self.settings.is_auto && self.settings.role == Role::Backend && !self.joining.has_joined;
        // At the start, a request can arrive before the list of this machine's addresses.
        let may_be_private = self.observed.local.is_empty() || self.observed.has_private_address();
        is_open
            && may_be_private
            && is_hidden(member, self.foca.identity().addr)
            && now < *self.observed.first_asked.get_or_insert(now) + OWN_JOIN_WAIT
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
        let is_worse = is_hidden(stamp.addr, from) && self.observed.join_replies.contains_key(&stamp.node);
        if self.observed.join_replies.len() < MEMBERS_MAX && !is_worse {
            self.observed.join_replies.insert(stamp.node, [stamp.addr, from]);
        }
        self.schedule_address_choice(now);
    }

    /// Handles a reply that arrived at the address from which the join request came, and that names this address.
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

    fn schedule_address_choice(&mut self, now: Instant) {
        // A member answers twice. If it has a private address too, its reply over the public network must not win the race.
        let is_detour = |[advertised, source]: &[SocketAddr; 2]| is_hidden(*advertised, *source);
        let expects_more = self.observed.has_private_address() && self.observed.join_replies.values().any(is_detour);
        if self.observed.local.len() < 2 || self.have_all_seeds_replied() && !expects_more {
            self.choose_address(now);
        } else if !self.observed.is_choice_scheduled {
            self.observed.is_choice_scheduled = true;
            self.schedule(now, REPLIES_WAIT, Timer::ChooseAddress);
        }
    }

    /// Switches to the best address. If that is the current one, joins the members whose replies arrived there.
    pub(super) fn choose_address(&mut self, now: Instant) {
        self.observed.is_choice_scheduled = false;
        let present = self.foca.identity().addr;
        let best = self.observed.best(present);
        let join_replies = std::mem::take(&mut self.observed.join_replies);
        let has_changed_enough = !join_replies.is_empty() && self.observed.changes >= CHANGES_MAX;
        match best.filter(|best| *best != present && !has_changed_enough && !self.joining.has_joined) {
            Some(best) => {
                self.observed.changes += 1;
                self.observed.lost.clear();
                self.change_address(now, best);
                self.schedule_join_attempt(now, Duration::ZERO);
            }
            None => {
                for (node, [advertised, source]) in join_replies {
                    self.announce(Identity::new(source, 0, node));
                    if advertised != source && !is_hidden(advertised, source) {
                        self.announce(Identity::new(advertised, 0, node));
                    }
                }
            }
        }
    }

    /// Sets the addresses of this machine. If the advertised one is gone, advertises another one until it is back.
    pub(super) fn set_local_addresses(&mut self, now: Instant, addresses: Vec<IpAddr>) {
        let present = self.foca.identity().addr.ip();
        let was_local = present.is_loopback() || self.observed.local.contains(&present);
        self.observed.local = addresses;
        self.update_other_address(now);
        let observed = &mut self.observed;
        if !self.settings.is_auto {
            return;
        }
        if was_local && !observed.local.contains(&present) {
            if observed.lost.len() == LOST_MAX {
                observed.lost.remove(0);
            }
            observed.lost.push(present);
        }
        let Some(last) = observed.lost.last().copied() else { return };
        let is_similar = |ip: &&IpAddr| ip.is_ipv4() == last.is_ipv4() && is_private(**ip) == is_private(last);
        let local = &observed.local;
        let next = match observed.lost.iter().position(|lost| local.contains(lost)) {
            Some(at) => observed.lost.drain(at..).next(),
            None if local.contains(&present) => None,
            // The machine may briefly have no address.
            None => local.iter().find(is_similar).or_else(|| local.first()).copied(),
        };
        if let Some(next) = next {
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

    /// Puts the address that a balancer has in the other IP family into its record.
    fn update_other_address(&mut self, now: Instant) {
        let me = self.foca.identity().addr;
        let other = self.observed.local.iter().find(|ip| ip.is_ipv4() != me.is_ipv4());
        let other = other.filter(|_| self.settings.role == Role::Balancer).map(|ip| SocketAddr::new(*ip, me.port()));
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
            return Some(Problem::new("address", text).with_remedy("connect it to a network, or set node.advertise"));
        }
        let foreign = self.observed.foreign.filter(|_| !self.joining.has_joined)?;
        let text = format!(
            "this node advertises {me}, but other members see it at {foreign}, which this machine does not have"
        );
        Some(Problem::new("address", text).with_remedy(
            "set node.advertise to that address and port, if a router or container host forwards UDP and TCP",
        ))
    }
}
