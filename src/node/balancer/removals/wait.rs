//! Decides when a balancer that has started knows enough removals to use invited backends.
//!
//! The wait ends when it has read a seed store or another balancer. Without a copy of its own, it waits for them as long
//! as it takes. With a copy, it waits for a few seconds, because it may have missed a removal while it was down.
//! If it knew another balancer and has read nothing by then, that is a problem until it has, for at most an hour.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::pass::Removals;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_report::{SeedReport, StoreReport};
use scrimp_seed::{KnownMembers, SeedUrl};
use scrimp_sys::address::local_addresses;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tracing::debug;

use super::peers::PeerLists;
use super::stores::Places;
use super::{Ledger, is_removable};
use crate::Node;

/// Time for another balancer to appear. A node that is alone asks the members that it knows each second.
const PEER_WAIT: Duration = Duration::from_secs(2);
/// Time for a read that is in progress, if this balancer has a copy.
const READ_WAIT: Duration = Duration::from_secs(5);
/// Longest time for which [`OUTDATED`] is shown. The other balancer may be gone for good.
const OUTDATED_MAX: Duration = Duration::from_secs(3600);

/// Invited backends get no requests, because this balancer cannot tell whether they were removed.
const UNKNOWN: Kind = Kind::new("removals-unknown", Alerting::Local("removals"));
/// Invited backends get requests, although this balancer may have missed their removal.
const OUTDATED: Kind = Kind::new("removals-outdated", Alerting::Local("removals"));

/// The facts on which the wait depends.
#[derive(Debug, Clone, Copy, Default)]
struct Facts {
    /// The state directory had a copy at the start.
    has_copy: bool,
    /// A seed store that keeps objects is configured.
    has_store: bool,
    /// A seed store was read.
    has_read_store: bool,
    /// The first read of a seed store is in progress.
    is_reading_store: bool,
    /// A fixed seed is another node, or may be one.
    has_other_seed: bool,
    /// The last run of this node knew another balancer.
    knew_peer: bool,
    /// Another balancer was read.
    has_read_peer: bool,
    /// Another balancer was read whose own wait had ended.
    has_read_known_peer: bool,
    /// Another balancer runs, and was not read yet.
    is_reading_peer: bool,
}

impl Facts {
    /// Returns how long after the start the wait ends, or `None` if it goes on until the facts change.
    fn limit(self) -> Option<Duration> {
        let has_read_stores = self.has_read_store && !self.is_reading_store;
        // New balancers without a store have only each other.
        let has_read_peers = self.has_read_peer && !self.is_reading_peer && !self.has_store;
        if has_read_stores || has_read_peers || self.has_read_known_peer {
            Some(Duration::ZERO)
        } else if !self.has_copy && (self.has_store || self.has_other_seed || self.is_reading_peer) {
            None
        } else if self.is_reading_store || self.is_reading_peer {
            Some(READ_WAIT)
        } else if self.has_other_seed || self.knew_peer || !self.has_copy {
            Some(PEER_WAIT)
        } else {
            Some(Duration::ZERO)
        }
    }
}

/// Starts the task that ends the wait.
pub(super) fn start(node: &mut Node, ledger: &Ledger, peers: &PeerLists, places: &Places) {
    let (mut roster, mut seeds) = (node.gossip.roster.clone(), node.seeds.clone());
    let (mut peers, mut places) = (peers.subscribe(), places.subscribe());
    let (is_known, balancers, began) = (ledger.is_known.clone(), node.balancers.clone(), Instant::now());
    let is_fixed = |url: &&str| matches!(url.parse(), Ok(SeedUrl::Fixed(..)));
    let fixed: Vec<String> = node.config.cluster.seed_urls().filter(is_fixed).map(str::to_owned).collect();
    let knew_peer = KnownMembers::new(&node.config.state).read().iter().any(|known| known.role == Role::Balancer);
    node.spawn_until_closed(async move {
        // The new process of an upgrade has missed nothing.
        let may_have_missed = knew_peer && !is_known.get();
        while !is_known.get() {
            let (members, lists, all) = (roster.get_and_update(), peers.get_and_update(), places.get_and_update());
            let (stores, other_seeds) = (&all[1..], other_seeds(&fixed, &seeds.get_and_update(), &members));
            let is_unread = |peer: &Member| is_peer(peer, &members) && !lists.contains_key(&peer.id);
            let facts = Facts {
                has_copy: all[0].was_read,
                has_store: !stores.is_empty(),
                has_read_store: stores.iter().any(|store| store.was_read),
                is_reading_store: stores.iter().any(|store| !store.was_read && !store.has_tried(&Removals::default())),
                has_other_seed: !other_seeds.is_empty(),
                knew_peer,
                has_read_peer: !lists.is_empty(),
                has_read_known_peer: lists.values().any(|list| list.is_known),
                is_reading_peer: members.members.iter().any(is_unread),
            };
            let (now, end) = (Instant::now(), facts.limit().map(|limit| began + limit));
            if end.is_some_and(|end| end <= now) {
                debug!("the removals are known: {facts:?}");
                break;
            }
            let shown_at = Some(began + PEER_WAIT).filter(|at| now < *at);
            let sources = stores.iter().map(|store| store.name.clone()).chain(other_seeds).collect();
            UNKNOWN.set(problem(&members, sources).filter(|_| shown_at.is_none()));
            tokio::select! {
                Ok(()) = roster.changed() => {}
                Ok(()) = seeds.changed() => {}
                Ok(()) = peers.changed() => {}
                Ok(()) = places.changed() => {}
                () = sleep_until(shown_at.or(end)) => {}
            }
        }
        UNKNOWN.clear();
        is_known.send_replace(true);
        balancers.publish(|state| state.knows_removals = true);
        let end = may_have_missed.then(|| began + OUTDATED_MAX);
        while end.is_some_and(|end| Instant::now() < end) {
            let has_read_store = places.get_and_update()[1..].iter().any(|store| store.was_read);
            if has_read_store || !peers.get_and_update().is_empty() {
                break;
            }
            OUTDATED.set(outdated(&roster.get_and_update()));
            tokio::select! {
                Ok(()) = roster.changed() => {}
                Ok(()) = peers.changed() => {}
                Ok(()) = places.changed() => {}
                () = sleep_until(end) => {}
            }
        }
        OUTDATED.clear();
    });
}

fn is_peer(member: &Member, roster: &Roster) -> bool {
    member.id != roster.me && member.role == Some(Role::Balancer) && member.state.is_active()
}

/// Returns the fixed seeds that are not known to be this node.
fn other_seeds(fixed: &[String], report: &SeedReport, roster: &Arc<Roster>) -> Vec<String> {
    let (me, local) = (roster.this_node().map(|me| me.address), local_addresses().unwrap_or_default());
    let is_own = |address: &SocketAddr| {
        let is_local = address.ip().is_loopback() || local.iter().any(|own| own.ip == address.ip());
        // Nodes on one machine can differ in their loopback address alone.
        me.is_some_and(|me| me == *address || is_local && !me.ip().is_loopback() && me.port() == address.port())
    };
    let is_me = |store: &StoreReport| !store.addresses.is_empty() && store.addresses.iter().all(is_own);
    fixed.iter().filter(|url| !report.stores.iter().any(|store| store.url == **url && is_me(store))).cloned().collect()
}

/// Returns the problem if the wait keeps a backend out of use. `sources` are the seeds that could end it.
fn problem(roster: &Roster, sources: Vec<String>) -> Option<Problem> {
    roster.members.iter().find(|member| member.pass.as_deref().is_some_and(is_removable))?;
    let sources = ["another balancer".to_owned()].into_iter().chain(sources).collect::<Vec<_>>().join(" or ");
    let text = format!("invited backends get no requests: this balancer waits for the list of removals from {sources}");
    let remedy =
        "make one reachable (TCP port 7377), or start once without cluster.seeds and repeat each `scrimp remove`";
    Some(Problem::new("this balancer", text).with_remedy(remedy))
}

/// Returns the problem of a balancer that has only its own copy, if a backend could have been removed.
fn outdated(roster: &Roster) -> Option<Problem> {
    roster.members.iter().find(|member| member.pass.as_deref().is_some_and(is_removable))?;
    let text = "this balancer may use a backend that was removed while it was down";
    let remedy = "start another balancer, or repeat here each `scrimp remove` of that time";
    Some(Problem::new("this balancer", text.to_owned()).with_remedy(remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_has_no_limit_only_without_a_copy() {
        let (new, now) = (Facts::default(), Some(Duration::ZERO));
        let (old, store) = (Facts { has_copy: true, ..new }, Facts { has_store: true, ..new });
        for (facts, expected) in [
            (new, Some(PEER_WAIT)),
            (Facts { has_other_seed: true, ..new }, None),
            (Facts { is_reading_peer: true, ..new }, None),
            (Facts { has_other_seed: true, has_read_peer: true, ..new }, now),
            (Facts { has_read_peer: true, is_reading_peer: true, ..new }, None),
            (store, None),
            (Facts { has_read_peer: true, ..store }, None),
            (Facts { has_read_peer: true, has_read_known_peer: true, ..store }, now),
            (Facts { has_read_store: true, is_reading_store: true, ..store }, None),
            (Facts { has_read_store: true, ..store }, now),
            (old, now),
            (Facts { knew_peer: true, ..old }, Some(PEER_WAIT)),
            (Facts { is_reading_peer: true, ..old }, Some(READ_WAIT)),
            (Facts { has_copy: true, is_reading_store: true, ..store }, Some(READ_WAIT)),
            (Facts { has_copy: true, ..store }, now),
        ] {
            assert_eq!(facts.limit(), expected, "{facts:?}");
        }
    }
}
