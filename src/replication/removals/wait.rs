//! After a balancer starts, keeps requests away from invited backends until it has loaded the list of removed backends.
//! The module `facts` decides how long to wait.
//!
//! The wait is over when the balancer has read the list from a seed store or another balancer. Until then, its own
//! saved list decides:
//!
//! - Without a saved list, it waits as long as it takes.
//! - With a saved list, it waits for a few seconds, because it may have missed a removal while it was down. If it knew
//!   another balancer and has read nothing by then, it reports a problem until it has, for at most an hour.
//! - If a saved list is unreadable, only a readable one or `scrimp admit` stops the wait.

mod facts;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::member::{Member, NodeId, Role, Roster};
use scrimp_model::pass::Removals;
use scrimp_report::balancers::Balancers;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_report::{SeedReport, StoreReport};
use scrimp_seed::{KnownMembers, SeedUrl};
use scrimp_sys::address::local_addresses;
use scrimp_sys::state_file::Stored;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tracing::debug;

use self::facts::{Facts, Hint, OwnCopy, PEER_WAIT, Peers, combine};
use super::peers::{PeerList, PeerLists};
use super::stores::{Stores, saved};
use super::{Inputs, Ledger, is_removable};
use crate::store::{FirstRead, StoreState};

/// Longest time for which the status warns that the list of removed backends may be [`OUTDATED`]. It is limited because
/// the balancer that could supply a newer list may be gone for good.
const OUTDATED_MAX: Duration = Duration::from_secs(3600);

/// The problem that invited backends get no requests, because this balancer has not loaded the list of removed backends
/// and so cannot tell which of them are on it.
const UNKNOWN: Kind = Kind::new("removals-unknown", Alerting::Local("removals"));

/// Invited backends get requests, although this balancer may have missed their removal.
const OUTDATED: Kind = Kind::new("removals-outdated", Alerting::Local("removals"));

/// Returns the task that waits until the list of removed backends is loaded, and then allows the use of invited
/// backends.
pub(super) fn run(
    inputs: &Inputs,
    ledger: &Ledger,
    peers: &PeerLists,
    stores: &Stores,
) -> impl Future<Output = ()> + use<> {
    let is_fixed = |url: &&String| matches!(url.parse(), Ok(SeedUrl::Fixed(..)));
    let state = &inputs.locations.state;

    let wait = Wait {
        roster: inputs.gossip.roster.clone(),
        seeds: inputs.seeds.clone(),
        peers: peers.subscribe(),
        stores: stores.subscribe(),
        is_known: ledger.is_known.clone(),
        balancers: inputs.balancers.clone(),
        began: Instant::now(),
        fixed_seeds: inputs.locations.seeds.iter().filter(is_fixed).cloned().collect(),
        knew_peer: KnownMembers::new(state).read().iter().any(|known| known.role == Role::Balancer),
        saved: saved(state),
        removals: ledger.removals.subscribe(),
    };
    wait.run()
}

/// The inputs of the task that waits at startup for the list of removed backends.
struct Wait {
    roster: watch::Receiver<Arc<Roster>>,
    seeds: watch::Receiver<Arc<SeedReport>>,
    peers: watch::Receiver<BTreeMap<NodeId, PeerList>>,
    /// The states of all stores: first the state directory, then the seed stores.
    stores: watch::Receiver<Vec<StoreState<Arc<Removals>>>>,
    /// Whether the list of removed backends counts as loaded, so that invited backends may be used. This task sets it,
    /// and so does `scrimp admit`.
    is_known: watch::Sender<bool>,
    balancers: Balancers,
    began: Instant,
    /// The entries of `cluster.seeds` that are the address of a node, not a seed store.
    fixed_seeds: Vec<String>,
    /// Whether this node knew another balancer before it was restarted.
    knew_peer: bool,
    /// The list of removed backends that was saved in the state directory, as it was at startup.
    saved: Stored<Removals>,
    removals: watch::Receiver<Arc<Removals>>,
}

impl Wait {
    async fn run(mut self) {
        // The new process of an upgrade starts with `is_known` set: it has inherited the list of removed backends, so
        // it cannot have missed a removal.
        let may_have_missed = self.knew_peer && !self.is_known.get();

        self.wait_for_removals().await;
        UNKNOWN.clear();
        self.is_known.send_replace(true);
        self.balancers.publish(|state| state.knows_removals = true);

        if may_have_missed {
            self.report_while_outdated().await;
        }
        OUTDATED.clear();
    }

    /// Waits until invited backends may be used. Reports [`UNKNOWN`] if that takes longer than [`PEER_WAIT`].
    async fn wait_for_removals(&mut self) {
        let mut admitted = self.is_known.subscribe();
        let mut has_unreadable = matches!(self.saved, Stored::Unreadable(_));

        while !self.is_known.get() {
            let members = self.roster.get_and_update();
            let lists = self.peers.get_and_update();
            let stores = self.stores.get_and_update();
            let seed_stores = &stores[1..];
            let other_seeds = other_seeds(&self.fixed_seeds, &self.seeds.get_and_update(), &members);

            // Never reset `has_unreadable`. Otherwise deleting an unreadable list of removed backends from a seed store
            // would readmit the backends on it.
            has_unreadable |= seed_stores.iter().any(|store| matches!(store.content, Stored::Unreadable(_)));

            let copy = match self.saved {
                Stored::Read(_) => OwnCopy::Saved,
                _ if has_unreadable => OwnCopy::Lost,
                _ => OwnCopy::Missing,
            };
            let hint = match (other_seeds.as_slice(), self.knew_peer) {
                ([_, ..], _) => Hint::FixedSeed,
                ([], true) => Hint::LastRun,
                ([], false) => Hint::Nothing,
            };
            let facts = Facts {
                copy,
                stores: self.state_of_stores(seed_stores, has_unreadable),
                peers: state_of_peers(&members, &lists),
                hint,
            };

            let now = Instant::now();
            let deadline = facts.limit().map(|limit| self.began + limit);
            if deadline.is_some_and(|deadline| deadline <= now) {
                debug!("the removals are known: {facts:?}");
                break;
            }

            let report_at = self.began + PEER_WAIT;
            let is_early = now < report_at;
            let sources = seed_stores.iter().map(|store| store.name.clone()).chain(other_seeds).collect();
            UNKNOWN.set(if is_early { None } else { problem(&members, copy, sources) });

            let wake_at = if is_early { Some(report_at) } else { deadline };
            tokio::select! {
                Ok(()) = self.roster.changed() => {}
                Ok(()) = self.seeds.changed() => {}
                Ok(()) = self.peers.changed() => {}
                Ok(()) = self.stores.changed() => {}
                Ok(()) = admitted.changed() => {}
                () = sleep_until(wake_at) => {}
            }
        }
    }

    /// Combines the results of each seed store's first read of the list of removed backends. `has_unreadable` says that
    /// some copy of that list was unreadable. A store with an empty or missing list then counts as failed, because it
    /// cannot tell which backends that copy listed.
    fn state_of_stores(&self, seed_stores: &[StoreState<Arc<Removals>>], has_unreadable: bool) -> Option<FirstRead> {
        let has_removals = |store: &StoreState<_>| store.content == Stored::Read(()) && !self.removals.get().is_empty();
        let read = |store: &StoreState<_>| match store.first_read {
            FirstRead::Done if has_unreadable && !has_removals(store) => FirstRead::Failed,
            read => read,
        };

        let reads: Vec<FirstRead> = seed_stores.iter().map(read).collect();
        combine(&reads)
    }

    /// Reports that the list of removed backends may be [`OUTDATED`], until a copy was read from a seed store or
    /// another balancer, or [`OUTDATED_MAX`] has passed since the start.
    async fn report_while_outdated(&mut self) {
        let deadline = self.began + OUTDATED_MAX;
        while Instant::now() < deadline {
            let has_read_store = self.stores.get_and_update()[1..]
                .iter()
                .any(|store| store.first_read == FirstRead::Done && !matches!(store.content, Stored::Unreadable(_)));
            if has_read_store || !self.peers.get_and_update().is_empty() {
                break;
            }

            OUTDATED.set(outdated(&self.roster.get_and_update()));
            tokio::select! {
                Ok(()) = self.roster.changed() => {}
                Ok(()) = self.peers.changed() => {}
                Ok(()) = self.stores.changed() => {}
                () = sleep_until(Some(deadline)) => {}
            }
        }
    }
}

/// Summarizes whether the other balancers can supply the list of removed backends. `lists` are the copies that were
/// fetched from them.
fn state_of_peers(roster: &Roster, lists: &BTreeMap<NodeId, PeerList>) -> Peers {
    let is_peer =
        |member: &&Member| member.id != roster.me && member.role == Some(Role::Balancer) && member.state.is_active();
    let is_unread = |peer: &Member| lists.get(&peer.id).is_none_or(|list| list.has_lost_copy);

    if lists.values().any(|list| list.is_known) {
        Peers::Loaded
    } else if roster.members.iter().filter(is_peer).any(is_unread) {
        Peers::Unread
    } else if lists.is_empty() {
        Peers::Absent
    } else {
        Peers::Waiting
    }
}

/// Returns the seed addresses in `fixed`, except those that are known to point to this node.
fn other_seeds(fixed: &[String], report: &SeedReport, roster: &Arc<Roster>) -> Vec<String> {
    let me = roster.this_node().map(|me| me.address);
    let local = local_addresses().unwrap_or_default();
    let is_own = |address: &SocketAddr| {
        let Some(me) = me else { return false };
        let is_local = address.ip().is_loopback() || local.iter().any(|own| own.ip == address.ip());
        // If this node has a loopback address, only an exact match counts: several nodes on one machine can share a
        // port and differ only in their loopback address.
        me == *address || (is_local && !me.ip().is_loopback() && me.port() == address.port())
    };

    let is_me = |store: &StoreReport| !store.addresses.is_empty() && store.addresses.iter().all(is_own);
    fixed.iter().filter(|url| !report.stores.iter().any(|store| store.url == **url && is_me(store))).cloned().collect()
}

/// Returns the problem that the status shows while the list of removed backends is not loaded, or `None` if there is no
/// invited backend. `sources` are the seeds from which the list could be loaded.
fn problem(roster: &Roster, copy: OwnCopy, sources: Vec<String>) -> Option<Problem> {
    if !has_invited_backend(roster) {
        return None;
    }

    let sources = ["another balancer".to_owned()].into_iter().chain(sources).collect::<Vec<_>>().join(" or ");
    let admit = "run `scrimp admit`, with `--except NAME` for each name that you have removed";
    let (text, fix) = match copy {
        OwnCopy::Lost => {
            ("invited backends get no requests, because the list of removals is unreadable", admit.to_owned())
        }
        OwnCopy::Missing | OwnCopy::Saved => (
            "invited backends get no requests while this balancer waits for the list of removals",
            format!("make {sources} reachable (TCP port 7377), or {admit}"),
        ),
    };
    Some(Problem::new("this balancer", text).with_fix(fix))
}

/// Returns the problem that the status shows while this balancer has only its own saved, possibly outdated list of
/// removed backends. Returns `None` if there is no invited backend.
fn outdated(roster: &Roster) -> Option<Problem> {
    if !has_invited_backend(roster) {
        return None;
    }

    let text = "this balancer may use a backend that was removed while it was down";
    let fix = "make another balancer or a seed store reachable, or repeat here each `scrimp revoke` of that time";
    Some(Problem::new("this balancer", text).with_fix(fix))
}

fn has_invited_backend(roster: &Roster) -> bool {
    roster.members.iter().any(|member| member.pass.as_deref().is_some_and(is_removable))
}
