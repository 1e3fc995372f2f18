//! Keeps a balancer's list of removed backends ([`Removals`]), and takes these backends out of its pools.
//!
//! ```text
//!  scrimp revoke (command) ──┐                       ┌──► gossip and tunnel refuse the pass; pools cut its connections
//!  other balancers (peers) ──┼──merge──► Removals ───┼──► state directory, seed stores (stores)
//!  seed stores (stores) ─────┘                       └──► other balancers (peers)
//! ```
//!
//! The list has a generation for each name, which a removal raises. So does the first use of a renewed key with fewer
//! permissions. Merging two copies takes the higher generation, so their order does not
//! matter, and none can undo a removal. A balancer that starts may have missed a removal, so the module `wait` decides
//! when it may use invited backends.
//!
//! Each cluster key has its own list. A balancer uses only the lists of its current keys, and accepts a list only if
//! its HMAC is valid under its key.
//!
//! A writer to a seed store can erase the list there, or put an older one back. Balancers with a copy are not misled,
//! and repair the store within an hour. The writer can prevent that too, because only the newest 8 objects are read.

mod command;
mod effect;
mod peers;
mod stores;
mod wait;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub use command::SeenInvitations;
pub use effect::{Effect, Senders};
use scrimp_gossip::Gossip;
use scrimp_model::member::{Member, Roster};
use scrimp_model::name::ClusterName;
use scrimp_model::name::NodeName;
use scrimp_model::pass::{Credentials, Generations, Origin, Pass, Removals};
use scrimp_pools::pool::Pools;
use scrimp_report::SeedReport;
use scrimp_report::balancers::Balancers;
use scrimp_report::problem::{self, Alerting, Kind, Problem};
use scrimp_report::requests::RemovalRequest;
use scrimp_seed::StoredRemovals;
use scrimp_sys::state_file::{StateDirectory, Stored};
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use stores::saved;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::store::Locations;

/// Maximum number of newly removed backends that are logged when another copy of the list of removed backends is merged
/// in. Without a limit, a new balancer would log all past removals at once.
const LOGGED_MAX: usize = 10;

/// Longest time for which a balancer that has just started makes clients wait while it loads the list of removed
/// backends.
const CLIENT_WAIT_MAX: Duration = Duration::from_secs(3);

/// Interval at which the old process of an upgrade checks for newly removed backends.
const SUCCESSOR_INTERVAL: Duration = Duration::from_millis(250);

/// The problem that the list of removed backends is full. Each cluster key has its own list, so no more backends can be
/// removed under that key.
const FULL: Kind = Kind::new("removals-full", Alerting::Local("removals"));

/// A handle to this balancer's list of removed backends.
#[derive(Clone)]
struct Ledger {
    removals: watch::Sender<Arc<Removals>>,
    /// Whether this balancer has loaded the list of removed backends since its start.
    is_known: watch::Sender<bool>,
    /// Whether the list of removed backends that is saved in the state directory was unreadable at startup.
    has_lost_copy: bool,
    effect: Effect,
    cluster: ClusterName,
    credentials: watch::Receiver<Arc<Credentials>>,
    roster: watch::Receiver<Arc<Roster>>,
}

impl Ledger {
    /// Merges `other` into this balancer's list of removed backends, and logs the names that are new.
    fn merge(&self, other: &Removals) {
        let mut added = BTreeSet::new();
        self.removals.send_if_modified(|own| {
            if !own.covers(other) {
                added = Arc::make_mut(own).merge(other);
            }
            !added.is_empty()
        });

        let roster = self.roster.get();
        let removals = self.removals.get();
        for name in added.iter().take(LOGGED_MAX) {
            let mut passes = roster.members.iter().filter_map(|member| member.pass.as_deref());
            let has_new_key =
                passes.any(|pass| pass.node.name == *name && is_removable(pass) && !removals.revokes(pass));
            let text = if has_new_key {
                format!("the former keys of {name} are revoked")
            } else {
                format!("{name} is removed from the cluster")
            };
            info!("{text}");
            problem::board().events().add(SystemTime::now(), false, Some(name.as_str()), &text);
        }
    }

    /// Encodes the lists of removed backends as JSON, each with an HMAC under its cluster key.
    fn encode(&self, removals: &Removals) -> Vec<u8> {
        StoredRemovals::new(removals, &self.cluster, &self.credentials.get().cluster_keys).to_json().into_bytes()
    }

    /// Decodes the lists of removed backends in `json` that belong to the current cluster keys. Fails if the JSON is
    /// malformed, or the HMAC of one of these lists is wrong.
    fn decode(&self, json: &[u8]) -> Result<Removals, String> {
        StoredRemovals::from_json(json)?.verified(&self.cluster, &self.credentials.get().cluster_keys)
    }

    /// Follows changes of the cluster keys, each of which has its own list of removed backends. Drops the list of a
    /// deleted key, and reloads that of a re-added key from the state directory. Also reports lists that are full.
    async fn follow_keys(self, state: StateDirectory) {
        let mut credentials = self.credentials.clone();
        let mut changes = self.removals.subscribe();

        loop {
            let removals = changes.get_and_update();
            let is_full = |names: &Generations| {
                names.len() >= Removals::NAMES_MAX
                    || names.values().any(|generation| generation.checked_add(Removals::REVOCATION_STEP).is_none())
            };
            FULL.set(removals.lists().filter(|(_, names)| is_full(names)).map(|(key, _)| {
                let text = format!("the list of removals of cluster key {key} is full, so that key may be stolen");
                Problem::new(key, text).with_fix("replace the cluster key, which starts a new list")
            }));

            tokio::select! {
                Ok(()) = changes.changed() => {}
                Ok(()) = credentials.changed() => {
                    let mut merged = saved(&state).content().unwrap_or_default();
                    merged.merge(&self.removals.get());
                    self.removals.send_if_new(Arc::new(of_keys(&merged, &credentials.get_and_update())));
                }
                else => return,
            }
        }
    }

    /// Revokes the former keys of each backend that uses a renewed key with fewer permissions.
    async fn follow_renewals(self) {
        self.wait_until_known().await;

        let mut roster = self.roster.clone();
        loop {
            // Wait for the offer under the new key. Without one, the pools would take this for the machine's removal.
            let members = roster.get_and_update();
            let serving = members.members.iter().filter(|member| member.state.is_active() && member.offer.is_some());
            let keys = self.credentials.get().key_ids();
            for pass in serving.filter_map(|member| member.pass.as_deref()) {
                let replaced = self.removals.get().replaced_by(pass, &keys);
                if !replaced.is_empty() {
                    self.merge(&replaced);
                }
            }

            if roster.changed().await.is_err() {
                return;
            }
        }
    }

    async fn wait_until_known(&self) {
        let _ = self.is_known.subscribe().wait_for(|is_known| *is_known).await;
    }
}

/// Returns only those lists of removed backends that belong to the cluster keys in `credentials`.
fn of_keys(removals: &Removals, credentials: &Credentials) -> Removals {
    let keys = credentials.key_ids();
    removals.only(|key| keys.contains(&key))
}

/// Gives a newly started gossip the list of removed backends from the state directory, merged with the one `inherited`
/// from the old process of an upgrade.
pub fn restore(gossip: &Gossip, state: &StateDirectory, inherited: Option<StoredRemovals>) {
    let mut saved = saved(state).content().unwrap_or_default();
    saved.merge(&inherited.map_or_default(StoredRemovals::unproven));
    gossip.removals.send_replace(Arc::new(of_keys(&saved, &gossip.credentials.get())));
}

/// The parts of a balancer that are needed to maintain its list of removed backends.
pub struct Inputs {
    /// The gossip. [`restore`] must already have given it the saved list of removed backends.
    pub gossip: Arc<Gossip>,
    /// The states of this balancer and of the others.
    pub balancers: Balancers,
    /// The state of the seed stores, with the addresses of fixed seeds.
    pub seeds: watch::Receiver<Arc<SeedReport>>,
    /// Where the list of removed backends is stored: the state directory and the seed stores.
    pub locations: Locations,
}

/// The handles through which the rest of a balancer changes and enforces the list of removed backends.
pub struct Handles {
    /// The channel for the requests of `scrimp revoke` and `scrimp admit`.
    pub requests: mpsc::Sender<RemovalRequest>,
    /// Keeps removed backends out of the pools.
    pub trust: Trust,
    /// Records the names of new reusable invitations, so that `scrimp revoke` accepts them without `--force`.
    pub invitations: SeenInvitations,
    /// Tells whether this balancer has stopped sending requests to removed backends. The caller must give it the
    /// [`Senders`] (the components that send requests to backends) once they run. Until then, the balancer confirms no
    /// removal.
    pub effect: Effect,
}

/// Starts the tasks that store the list of removed backends and exchange it with other balancers. Dropping the returned
/// future stops the tasks. The future panics if one of them panics.
pub fn start(inputs: &Inputs) -> (Handles, impl Future<Output = ()> + use<>) {
    let saved_copy = saved(&inputs.locations.state);
    let restored = matches!(saved_copy, Stored::Read(_)).then(|| inputs.gossip.removals.get());
    let ledger = Ledger {
        removals: inputs.gossip.removals.clone(),
        is_known: watch::Sender::new(inputs.balancers.own().get().knows_removals),
        has_lost_copy: matches!(saved_copy, Stored::Unreadable(_)),
        effect: Effect::default(),
        cluster: inputs.locations.cluster.clone(),
        credentials: inputs.gossip.credentials.subscribe(),
        roster: inputs.gossip.roster.clone(),
    };

    let mut tasks = JoinSet::new();
    tasks.spawn(ledger.clone().follow_keys(inputs.locations.state.clone()));
    tasks.spawn(ledger.clone().follow_renewals());
    let stores = stores::start(&mut tasks, &inputs.locations, &ledger);
    let peers = peers::start(&mut tasks, &inputs.gossip, &ledger, &stores);
    tasks.spawn(wait::run(inputs, &ledger, &peers, &stores));

    let trust = Trust { reported: restored, ..Trust::new(ledger.removals.subscribe(), ledger.is_known.subscribe()) };
    let invitations = SeenInvitations::default();
    let effect = ledger.effect.clone();
    let requests = command::serve(&mut tasks, inputs, ledger, peers, stores, invitations.clone());

    let running = async {
        tasks.join_all().await;
    };
    (Handles { requests, trust, invitations, effect }, running)
}

/// Keeps removed backends out of a balancer's pools, by filtering the roster from which they are built.
pub struct Trust {
    removals: watch::Receiver<Arc<Removals>>,
    is_known: watch::Receiver<bool>,
    /// The roster of the last call of [`Trust::apply`].
    last: Option<Arc<Roster>>,
    /// The list of removed backends that the last call of [`Trust::apply`] has used. `None` until the list is loaded.
    applied: Option<Arc<Removals>>,
    /// The removals that [`Trust::newly_removed`] has returned, or that the previous process of this balancer knew.
    /// `None` for a new balancer until it has loaded the list.
    reported: Option<Arc<Removals>>,
}

impl Trust {
    /// Creates a handle that follows `removals`, the list of removed backends. `is_known` says whether the balancer has
    /// loaded that list since its start.
    #[must_use]
    pub fn new(removals: watch::Receiver<Arc<Removals>>, is_known: watch::Receiver<bool>) -> Self {
        Self { removals, is_known, last: None, applied: None, reported: None }
    }

    /// Closes the connections of `pools` to removed backends. Returns `roster` without the offers and roles of these
    /// backends, or without those of all invited backends while the list of removed backends is not loaded yet.
    pub fn apply(&mut self, mut roster: Arc<Roster>, pools: &Pools) -> Arc<Roster> {
        // Read `is_known` first. It becomes true only after the list of removed backends is complete, so this order
        // misses no removal.
        let is_known = self.is_known.get_and_update();
        let removals = self.removals.get_and_update();
        self.applied = is_known.then(|| Arc::clone(&removals));

        let last = self.last.replace(Arc::clone(&roster));
        let dropped = last.as_ref().map_or_default(|last| dropped_passes(last, &roster));
        pools.revoke(|pass| removals.revokes(pass) || dropped.contains(&pass));

        // Until the list of removed backends is loaded, exclude all invited backends, because any of them may be on it.
        let is_barred = |member: &Member| {
            member.pass.as_ref().is_some_and(|pass| if is_known { removals.revokes(pass) } else { is_removable(pass) })
        };
        if roster.members.iter().any(is_barred) {
            for member in Arc::make_mut(&mut roster).members.iter_mut().filter(|member| is_barred(member)) {
                member.offer = None;
                // A member without a role counts as unverified, so `members` in the setting `clients` leaves it out.
                member.role = None;
            }
        }
        roster
    }

    /// Returns the names of the backends and reusable invitations whose removal [`Trust::apply`] has applied since the
    /// last call. That includes the removals that this balancer has missed while it was stopped, but not those that a
    /// new balancer loads at its start.
    pub fn newly_removed(&mut self) -> BTreeSet<NodeName> {
        let Some(removals) = self.applied.clone() else { return BTreeSet::new() };

        match self.reported.replace(Arc::clone(&removals)) {
            Some(last) if !Arc::ptr_eq(&last, &removals) => Arc::unwrap_or_clone(last).merge(&removals),
            _ => BTreeSet::new(),
        }
    }

    /// Waits until [`Trust::apply`] may have another result.
    ///
    /// # Errors
    /// If the node has stopped.
    pub async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        tokio::select! {
            Ok(()) = self.is_known.changed() => Ok(()),
            changed = self.removals.changed() => changed,
        }
    }

    /// Whether the list of removed backends is loaded, so that invited backends may get requests.
    #[must_use]
    pub fn are_removals_loaded(&self) -> bool {
        self.is_known.get()
    }

    /// Waits at most 3 s until the list of removed backends is loaded. Invited backends get no requests before that.
    pub async fn wait_until_known(&self) {
        let mut is_known = self.is_known.clone();
        let _ = timeout(CLIENT_WAIT_MAX, is_known.wait_for(|is_known| *is_known)).await;
    }
}

/// Returns the credentials of the members that were active in `last` and are missing from `next`. The gossip drops a
/// member in this way only when its cluster key was deleted: a member that leaves or dies stays in the roster.
fn dropped_passes<'a>(last: &'a Roster, next: &Roster) -> Vec<&'a Pass> {
    let ids: HashSet<_> = next.members.iter().map(|member| member.id).collect();
    let missing = last.members.iter().filter(|member| member.state.is_active() && !ids.contains(&member.id));
    let is_replaced = |old: &&Member| next.members.iter().any(|new| new.pass == old.pass);
    missing.filter(|member| !is_replaced(member)).filter_map(|member| member.pass.as_deref()).collect()
}

/// Whether `scrimp revoke` can revoke this pass. It cannot for a node that has the cluster key.
fn is_removable(pass: &Pass) -> bool {
    pass.origin != Origin::ClusterKey
}

/// Runs in the old process of an upgrade, and cuts its remaining connections to backends that are removed later. The
/// old process has left the gossip, so it polls the state file of the new one. `notify` wakes the requests in progress.
/// Never returns.
pub async fn follow_successor(
    state: StateDirectory,
    removals: watch::Sender<Arc<Removals>>,
    pools: watch::Receiver<Arc<Pools>>,
    notify: Option<impl Fn()>,
) {
    loop {
        sleep(SUCCESSOR_INTERVAL).await;

        let saved = stores::file(&state).peek(stores::parse).content();
        let Some(saved) = saved.filter(|saved| !removals.get().covers(saved)) else { continue };

        removals.send_modify(|own| {
            Arc::make_mut(own).merge(&saved);
        });
        pools.get().revoke(|pass| saved.revokes(pass));
        if let Some(notify) = &notify {
            notify();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use scrimp_model::app::Protocol;
    use scrimp_model::invitation::Permissions;
    use scrimp_model::member::Reach;
    use scrimp_model::name::Port;
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    #[test]
    fn invited_backend_is_no_member_for_clients_until_the_removals_are_loaded() {
        let address = "10.0.0.2:80".parse().unwrap();
        let pass = Pass { permissions: Permissions::default(), ..Pass::clone(&scrimp_model::testing::backend().pass) };
        let mut roster = Roster::of_one(address, Protocol::Tcp, Port::MIN, Reach::Responds);
        roster.members[1].pass = Some(Arc::new(pass));

        for is_known in [false, true] {
            let mut trust = Trust::new(watch::channel(Arc::default()).1, watch::channel(is_known).1);
            let usable = trust.apply(Arc::new(roster.clone()), &Pools::default());
            let pools = Pools::default().next(&usable, &PoolInputs::default(), Instant::now());
            assert_eq!(pools.members.contains(&address.ip()), is_known);
        }
    }
}
