//! Computes the pools again whenever one of their inputs changes. Each input has a channel with one writer.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use scrimp_gossip::Gossip;
use scrimp_model::balance::CookieKey;
use scrimp_model::key::derive;
use scrimp_model::outlier::Findings;
use scrimp_model::pass::{Credentials, PassDigest};
use scrimp_model::pool::{
    Aliases, ConnectFailures, EndpointKey, ListedApp, Machine, PoolInputs, PoolSettings, Pools, SecureHosts,
};
use scrimp_model::ready_path::Identity;
use scrimp_model::tunnel::LocalApps;
use scrimp_offer::feedback::{COUNT_INTERVAL, Feedback};
use scrimp_offer::offering::OpenHere;
use scrimp_report::problem;
use scrimp_shared::removals::Trust;
use scrimp_sys::address;
use scrimp_sys::local_address::has_low_ports;
use scrimp_sys::state_file::{StateDirectory, StateFile};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Node;

/// The receiving ends of the channels.
pub(super) struct InputChannels {
    /// Written by the tasks that keep the removals.
    pub(super) trust: Trust,
    /// Written by a reload.
    pub(super) settings: watch::Receiver<PoolSettings>,
    /// Written by a change of the cluster key.
    pub(super) credentials: watch::Receiver<Arc<Credentials>>,
    /// Written by the probes of backends.
    pub(super) connect_failures: watch::Receiver<Arc<ConnectFailures>>,
    /// Written by the tests of the ports of tunnelled applications.
    pub(super) open_ports: watch::Receiver<Arc<HashSet<EndpointKey>>>,
    /// Written by the tunnels.
    pub(super) tunnels: watch::Receiver<Arc<HashSet<PassDigest>>>,
    /// Written by the listeners at the aliases.
    pub(super) taken_aliases: watch::Receiver<Arc<HashSet<SocketAddr>>>,
    /// Written by the health checks of this machine's applications.
    pub(super) local_apps: watch::Receiver<Arc<LocalApps>>,
    /// Written by outlier detection.
    pub(super) findings: watch::Receiver<Arc<Findings>>,
    /// Written by the task that watches certificates.
    pub(super) secure_hosts: watch::Receiver<SecureHosts>,
    /// Written by service discovery.
    pub(super) listed: watch::Receiver<Arc<Vec<ListedApp>>>,
}

impl InputChannels {
    /// Returns the newest inputs, and marks them as seen.
    fn read(&mut self, machine: Machine) -> PoolInputs {
        PoolInputs {
            settings: self.settings.get_and_update(),
            machine,
            cookie_key: self.credentials.get_and_update().cluster_keys.first().map(CookieKey::of).unwrap_or_default(),
            connect_failures: self.connect_failures.get_and_update(),
            open_ports: self.open_ports.get_and_update(),
            tunnels: self.tunnels.get_and_update(),
            taken_aliases: self.taken_aliases.get_and_update(),
            local_apps: self.local_apps.get_and_update(),
            findings: self.findings.get_and_update(),
            secure_hosts: self.secure_hosts.get_and_update(),
            listed: self.listed.get_and_update(),
            removed: self.trust.newly_removed(),
        }
    }

    /// Waits until an input changes. Returns `false` if all writers have ended. An input keeps its last value after its
    /// writer has ended.
    async fn changed(&mut self) -> bool {
        tokio::select! {
            Ok(()) = self.trust.changed() => true,
            Ok(()) = self.settings.changed() => true,
            Ok(()) = self.credentials.changed() => true,
            Ok(()) = self.connect_failures.changed() => true,
            Ok(()) = self.open_ports.changed() => true,
            Ok(()) = self.tunnels.changed() => true,
            Ok(()) = self.taken_aliases.changed() => true,
            Ok(()) = self.local_apps.changed() => true,
            Ok(()) = self.findings.changed() => true,
            Ok(()) = self.secure_hosts.changed() => true,
            Ok(()) = self.listed.changed() => true,
            else => false,
        }
    }
}

/// Describes the machine of `node`, without its addresses. The secret of the aliases is derived from the node's key, so
/// that a node without a state directory keeps it too.
pub(super) fn machine(node: &Node) -> Machine {
    let bytes = derive(&node.gossip.credentials.get().key.0, "alias secret", &[]);
    let alias_secret = u128::from_be_bytes(std::array::from_fn(|at| bytes[at]));
    Machine { addresses: Vec::new(), sockets: node.own_sockets.clone(), alias_secret, has_low_ports: has_low_ports() }
}

/// Publishes the pools, and keeps their aliases and routes for the next process.
pub(super) struct Publisher {
    pools: watch::Sender<Arc<Pools>>,
    aliases: StateFile,
    routes: StateFile,
    /// The text that `routes` has.
    saved_routes: String,
    start: (Instant, SystemTime),
}

impl Publisher {
    /// Begins with pools that have only the saved aliases, and the names for the ready path. `inherited` are the routes of
    /// the process that this one replaces.
    pub(super) fn new(
        state: &StateDirectory,
        identity: Identity,
        inherited: Option<String>,
    ) -> (Self, watch::Receiver<Arc<Pools>>) {
        let aliases = state.file("aliases");
        let saved = Arc::new(Aliases::parse(&aliases.read()));
        let empty = Pools { aliases: saved, identity: Some(identity), is_provisional: true, ..Pools::default() };
        let (pools, receiver) = watch::channel(Arc::new(empty));
        let routes = state.file("routes");
        let (saved_routes, start) = (inherited.unwrap_or_else(|| routes.read()), (Instant::now(), SystemTime::now()));
        (Self { pools, aliases, routes, saved_routes, start }, receiver)
    }

    /// Returns the pools from which the next ones follow. At first, they have the routes of the last process.
    fn last(&self) -> Arc<Pools> {
        let last = self.pools.get();
        if !last.is_provisional {
            return last;
        }
        let known = Pools::with_known_routes(&self.saved_routes, self.start);
        Arc::new(Pools { aliases: Arc::clone(&last.aliases), ..known })
    }

    /// Saves new aliases first, so that no generated file has one that the next process does not know.
    fn publish(&mut self, next: &Arc<Pools>) {
        if !Arc::ptr_eq(&self.pools.get().aliases, &next.aliases) {
            self.aliases.write(&next.aliases.to_string());
        }
        let routes = next.known_routes(self.start);
        if routes != self.saved_routes || self.pools.get().is_provisional {
            self.routes.write(&routes);
            self.saved_routes = routes;
        }
        self.pools.send_replace(Arc::clone(next)).update_internal_loads(next);
    }
}

/// Computes the pools again when the roster or an input changes, and when `recheck_at` of the last pools is due. Tells
/// the backends which of their applications are refused, and how much is open there while they drain.
pub(super) async fn update_pools(
    gossip: Arc<Gossip>,
    mut inputs: InputChannels,
    machine: Machine,
    mut pools: Publisher,
    mut feedback: Feedback,
    open_here: watch::Sender<OpenHere>,
    closed: CancellationToken,
) {
    let mut roster = gossip.roster.clone();
    loop {
        // This machine's addresses may have changed since the last time.
        let addresses = address::local_addresses().unwrap_or_default().into_iter().map(|local| local.ip).collect();
        let newest = roster.get_and_update();
        let source = Arc::downgrade(&newest);
        let members = inputs.trust.apply(newest, &pools.last());
        let next = {
            let machine = Machine { addresses, ..machine.clone() };
            pools.last().next(&members, &inputs.read(machine), Instant::now())
        };
        let next = Arc::new(Pools { roster: source, ..next });
        pools.publish(&next);
        loop {
            scrimp_admin::problems::set_offers(problem::board(), &members, &next);
            let (mut all, is_waiting) = feedback.compute(&members, &next, Instant::now());
            let open = all.remove(&members.me).and_then(|own| own.open);
            open_here.send_replace(open.and_then(|open| Some((members.this_node()?.offer.clone()?, open))));
            gossip.offer_feedback(Arc::clone(&members), all).await;
            let recount_at = is_waiting.then(|| Instant::now() + COUNT_INTERVAL);
            tokio::select! {
                changed = roster.changed() => if changed.is_err() { return } else { break },
                has_changed = inputs.changed() => if has_changed { break } else { return },
                () = sleep_until(next.recheck_at) => break,
                () = sleep_until(recount_at) => {}
                () = feedback.changed() => {}
                () = closed.cancelled() => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use scrimp_gossip::Bound;
    use scrimp_model::app::Protocol;
    use scrimp_model::member::{Reach, Role, Roster};
    use scrimp_model::name::Port;

    use super::*;

    fn roster(reach: Reach) -> Arc<Roster> {
        let backend = ([10, 0, 0, 1], 8080).into();
        Arc::new(Roster::of_one(backend, Protocol::Tcp, Port::new(8080).unwrap(), reach))
    }

    fn start_gossip() -> Gossip {
        let bind = ([127, 0, 0, 1], 0).into();
        let (cluster, name) = ("test".parse().unwrap(), "lb".parse().unwrap());
        let config = scrimp_gossip::Config {
            cluster,
            invited: None,
            keys: Vec::new(),
            name,
            role: Role::Balancer,
            bind,
            is_auto: false,
        };
        let bound = Bound::bind(config).unwrap();
        let address = bound.address();
        bound.start(address, Arc::default()).unwrap()
    }

    #[tokio::test]
    async fn postponed_suspicion_takes_effect_without_a_new_roster() {
        let (rosters, roster_rx) = watch::channel(roster(Reach::Answers));
        let (_settings, settings) = watch::channel(PoolSettings::default());
        let credentials = Credentials::self_issued(&[], &"lb".parse().unwrap(), ([127, 0, 0, 1], 7377).into());
        let inputs = InputChannels {
            trust: Trust::new(watch::channel(Arc::default()).1, watch::channel(true).1),
            settings,
            credentials: watch::channel(Arc::new(credentials)).1,
            connect_failures: watch::channel(Arc::default()).1,
            open_ports: watch::channel(Arc::default()).1,
            tunnels: watch::channel(Arc::default()).1,
            taken_aliases: watch::channel(Arc::default()).1,
            local_apps: watch::channel(Arc::default()).1,
            findings: watch::channel(Arc::default()).1,
            secure_hosts: watch::channel(SecureHosts::default()).1,
            listed: watch::channel(Arc::default()).1,
        };
        let identity = Identity { cluster: "test".parse().unwrap(), node: "lb".parse().unwrap() };
        let state = StateDirectory { path: "/dev/null".into(), prefix: "lb".into() };
        let (pools_tx, mut pools) = Publisher::new(&state, identity, None);
        let closed = CancellationToken::new();
        let mut gossip = start_gossip();
        gossip.roster = roster_rx;
        let task = tokio::spawn(update_pools(
            Arc::new(gossip),
            inputs,
            Machine::default(),
            pools_tx,
            Feedback::new(
                None,
                watch::channel(Some(HashMap::new())).1,
                watch::Sender::default().subscribe(),
                problem::board(),
            ),
            watch::Sender::new(None),
            closed.clone(),
        ));
        pools.changed().await.unwrap();
        let load = Arc::clone(pools.get_and_update().loads().next().unwrap());
        load.record_success(Instant::now());
        rosters.send_replace(roster(Reach::Silent));
        pools.changed().await.unwrap();
        let is_postponed = pools.get_and_update().unhealthy() == 0;
        // On a busy machine the success may be old already.
        let is_old = load.since_success(Instant::now()).unwrap() >= scrimp_model::pool::EVIDENCE;
        assert!(is_postponed || is_old, "the recent success postpones the suspicion");
        // No further roster arrives.
        let soon = tokio::time::timeout(Duration::from_secs(20), pools.wait_for(|pools| pools.unhealthy() > 0));
        assert!(soon.await.is_ok_and(|pools| pools.is_ok()));
        assert!(load.since_success(Instant::now()).unwrap() >= scrimp_model::pool::EVIDENCE);
        closed.cancel();
        task.await.unwrap();
    }
}
