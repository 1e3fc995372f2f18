//! Keeps invited backends unused after a start, until the balancer has loaded the removals. `facts` decides how long.
//!
//! The wait ends when it has read a seed store or another balancer. Without a copy of its own, it waits for them as long
//! as it takes. With a copy, it waits for a few seconds, because it may have missed a removal while it was down.
//! If it knew another balancer and has read nothing by then, that is a problem until it has, for at most an hour.
//! If a copy is unreadable, only a readable one ends the wait, or `scrimp admit`.

mod facts;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::member::{Member, NodeId, Role, Roster};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_report::{SeedReport, StoreReport};
use scrimp_seed::{KnownMembers, SeedUrl};
use scrimp_sys::address::local_addresses;
use scrimp_sys::state_file::Stored;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tracing::debug;

use self::facts::{Facts, Hint, OwnCopy, PEER_WAIT, Peers, combine};
use super::peers::{PeerList, PeerLists};
use super::stores::{Stores, saved};
use super::{Inputs, Ledger, is_removable};
use crate::store::{FirstRead, StoreState};

/// Longest time for which [`OUTDATED`] is shown. The other balancer may be gone for good.
const OUTDATED_MAX: Duration = Duration::from_secs(3600);

/// Invited backends get no requests, because this balancer cannot tell whether they were removed.
const UNKNOWN: Kind = Kind::new("removals-unknown", Alerting::Local("removals"));
/// Invited backends get requests, although this balancer may have missed their removal.
const OUTDATED: Kind = Kind::new("removals-outdated", Alerting::Local("removals"));

/// Returns the task that ends the wait.
pub(super) fn run(
    inputs: &Inputs,
    ledger: &Ledger,
    peers: &PeerLists,
    stores: &Stores,
) -> impl Future<Output = ()> + use<> {
    let (mut roster, mut seeds) = (inputs.gossip.roster.clone(), inputs.seeds.clone());
    let (mut peers, mut states) = (peers.subscribe(), stores.subscribe());
    let (is_known, balancers, began) = (ledger.is_known.clone(), inputs.balancers.clone(), Instant::now());
    let is_fixed = |url: &&String| matches!(url.parse(), Ok(SeedUrl::Fixed(..)));
    let fixed: Vec<String> = inputs.locations.seeds.iter().filter(is_fixed).cloned().collect();
    let knew_peer = KnownMembers::new(&inputs.locations.state).read().iter().any(|known| known.role == Role::Balancer);
    let own = saved(&inputs.locations.state);
    let (mut has_unreadable, removals) = (matches!(own, Stored::Unreadable(_)), ledger.removals.subscribe());
    async move {
        // The new process of an upgrade has missed nothing.
        let may_have_missed = knew_peer && !is_known.get();
        let mut admitted = is_known.subscribe();
        while !is_known.get() {
            let (members, lists, all) = (roster.get_and_update(), peers.get_and_update(), states.get_and_update());
            let (stores, other_seeds) = (&all[1..], other_seeds(&fixed, &seeds.get_and_update(), &members));
            // Deleting an unreadable object must not admit anyone.
            has_unreadable |= stores.iter().any(|store| matches!(store.content, Stored::Unreadable(_)));
            let copy = match own {
                Stored::Read(_) => OwnCopy::Saved,
                _ if has_unreadable => OwnCopy::Lost,
                _ => OwnCopy::Missing,
            };
            // A store without removals does not make up for a copy that is unreadable.
            let is_copy = |store: &StoreState<_>| store.content == Stored::Read(()) && !removals.get().is_empty();
            let read = |store: &StoreState<_>| match store.first_read {
                FirstRead::Done if has_unreadable && !is_copy(store) => FirstRead::Failed,
                read => read,
            };
            let reads: Vec<FirstRead> = stores.iter().map(read).collect();
            let hint = match (other_seeds.as_slice(), knew_peer) {
                ([_, ..], _) => Hint::FixedSeed,
                ([], true) => Hint::LastRun,
                ([], false) => Hint::Nothing,
            };
            let facts = Facts { copy, stores: combine(&reads), peers: state_of_peers(&members, &lists), hint };
            let (now, end) = (Instant::now(), facts.limit().map(|limit| began + limit));
            if end.is_some_and(|end| end <= now) {
                debug!("the removals are known: {facts:?}");
                break;
            }
            let shown_at = Some(began + PEER_WAIT).filter(|at| now < *at);
            let sources = stores.iter().map(|store| store.name.clone()).chain(other_seeds).collect();
            UNKNOWN.set(problem(&members, copy, sources).filter(|_| shown_at.is_none()));
            tokio::select! {
                Ok(()) = roster.changed() => {}
                Ok(()) = seeds.changed() => {}
                Ok(()) = peers.changed() => {}
                Ok(()) = states.changed() => {}
                Ok(()) = admitted.changed() => {}
                () = sleep_until(shown_at.or(end)) => {}
            }
        }
        UNKNOWN.clear();
        is_known.send_replace(true);
        balancers.publish(|state| state.knows_removals = true);
        let end = may_have_missed.then(|| began + OUTDATED_MAX);
        while end.is_some_and(|end| Instant::now() < end) {
            let has_read_store = states.get_and_update()[1..]
                .iter()
                .any(|store| store.first_read == FirstRead::Done && !matches!(store.content, Stored::Unreadable(_)));
            if has_read_store || !peers.get_and_update().is_empty() {
                break;
            }
            OUTDATED.set(outdated(&roster.get_and_update()));
            tokio::select! {
                Ok(()) = roster.changed() => {}
                Ok(()) = peers.changed() => {}
                Ok(()) = states.changed() => {}
                () = sleep_until(end) => {}
            }
        }
        OUTDATED.clear();
    }
}

/// Summarizes the other balancers. `lists` are those that this one has read.
fn state_of_peers(roster: &Roster, lists: &BTreeMap<NodeId, PeerList>) -> Peers {
    let is_peer =
        |member: &&Member| member.id != roster.me && member.role == Some(Role::Balancer) && member.state.is_active();
    if lists.values().any(|list| list.is_known) {
        Peers::Loaded
    } else if roster
        .members
        .iter()
        .filter(is_peer)
        .any(|peer| lists.get(&peer.id).is_none_or(|list| list.has_lost_copy))
    {
        Peers::Unread
    } else if lists.is_empty() {
        Peers::Absent
    } else {
        Peers::Waiting
    }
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
fn problem(roster: &Roster, copy: OwnCopy, sources: Vec<String>) -> Option<Problem> {
    roster.members.iter().find(|member| member.pass.as_deref().is_some_and(is_removable))?;
    let sources = ["another balancer".to_owned()].into_iter().chain(sources).collect::<Vec<_>>().join(" or ");
    let admit = "run `scrimp admit`, with `--except NAME` for each name that you have removed";
    let (text, remedy) = match copy {
        OwnCopy::Lost => {
            ("invited backends get no requests, because the list of removals is unreadable", admit.to_owned())
        }
        OwnCopy::Missing | OwnCopy::Saved => (
            "invited backends get no requests while this balancer waits for the list of removals",
            format!("make {sources} reachable (TCP port 7377), or {admit}"),
        ),
    };
    Some(Problem::new("this balancer", text).with_remedy(remedy))
}

/// Returns the problem of a balancer that has only its own copy, if a backend could have been removed.
fn outdated(roster: &Roster) -> Option<Problem> {
    roster.members.iter().find(|member| member.pass.as_deref().is_some_and(is_removable))?;
    let text = "this balancer may use a backend that was removed while it was down";
    let remedy = "make another balancer or a seed store reachable, or repeat here each `scrimp remove` of that time";
    Some(Problem::new("this balancer", text).with_remedy(remedy))
}
