//! Computes the pools again whenever one of their inputs changes. Each input has a channel with one writer.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use scrimp_failover::probes::witness::WITNESSES_MAX;
use scrimp_gossip::Gossip;
use scrimp_model::balance::CookieKey;
use scrimp_model::key::derive;
use scrimp_model::member::{Role, Roster};
use scrimp_model::name::NodeName;
use scrimp_model::outlier::Findings;
use scrimp_model::pass::{Credentials, PassDigest};
use scrimp_model::pool::{
    Aliases, ConnectFailures, Elections, EndpointKey, ListedApp, Machine, OfferPace, PoolInputs, PoolSettings, Pools,
    PortRoutes, Route, SecureHosts, Votes, read_known_routes,
};
use scrimp_model::ready_path::Identity;
use scrimp_model::tunnel::LocalApps;
use scrimp_offer::feedback::{COUNT_INTERVAL, Feedback};
use scrimp_offer::offering::OwnFeedback;
use scrimp_replication::removals::Trust;
use scrimp_replication::routes::KnownRoutes;
use scrimp_report::problem;
use scrimp_sys::address;
use scrimp_sys::local_address::has_low_ports;
use scrimp_sys::state_file::{StateDirectory, StateFile};
use scrimp_sys::time::{processor_time, rest, sleep_until};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::Node;
use crate::upgrade::check::Reached;

/// Shows that the file of routes is complete.
const LAST_LINE: &str = "end\n";
/// How long a new balancer waits for the routes of the other balancers and of the seed stores.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it then answers 503 in place of 404, unless it hears them.
const DOUBT_MAX: Duration = Duration::from_secs(60);
/// The longest pause after costly pools.
const REST_MAX: Duration = Duration::from_millis(500);
/// A balancer chooses no machine for a database within this time after its start. It may not have met all members yet.
const ELECTION_DELAY: Duration = Duration::from_secs(3);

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
    /// Written by the failover: the floating addresses that backends should probe.
    pub(super) witnessed: watch::Receiver<Vec<(IpAddr, IpAddr)>>,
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
            votes: Votes::default(),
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
            Ok(()) = self.witnessed.changed() => true,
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

/// The last result of [`Reached::check`]. `None` before the first.
pub(super) type Verdict = Option<Result<(), String>>;

/// Publishes the pools, and keeps their aliases and routes for the next process.
pub(super) struct Publisher {
    pools: watch::Sender<Arc<Pools>>,
    aliases: StateFile,
    routes: StateFile,
    /// The text that `routes` has.
    saved_routes: String,
    shared: KnownRoutes,
    /// Whether the last process has left all its routes, or this one has heard the others.
    has_routes: bool,
    /// The nodes that were removed, and not heard since. A balancer that has missed that must not bring their routes back.
    removed: BTreeSet<NodeName>,
    start: (Instant, SystemTime),
    /// See [`Publisher::require`].
    required: Option<(Reached, watch::Sender<Verdict>)>,
}

impl Publisher {
    /// Begins with pools that have only the saved aliases, and the names for the ready path. `inherited` are the routes of
    /// the process that this one replaces.
    pub(super) fn new(
        state: &StateDirectory,
        identity: Identity,
        inherited: Option<String>,
        shared: KnownRoutes,
    ) -> (Self, watch::Receiver<Arc<Pools>>) {
        let aliases = state.file("aliases");
        let saved = Arc::new(Aliases::parse(&aliases.load_lines(Aliases::is_line)));
        let routes = state.file("routes");
        let is_known = |line: &str| {
            line.split(' ').next().is_some_and(|word| ["end", "primary"].contains(&word) || word.parse::<u16>().is_ok())
        };
        let file = routes.load_lines(is_known);
        // The last process may have heard the others only after it has begun the upgrade.
        let inherited = inherited.filter(|text| !text.is_empty());
        // Without a state directory, only that process can tell.
        let has_routes = file.ends_with(LAST_LINE) || file.is_empty() && inherited.is_some();
        let saved_routes = inherited.unwrap_or(file);
        let empty = Pools {
            aliases: saved,
            identity: Some(identity),
            is_provisional: true,
            may_lack_routes: !has_routes,
            ..Pools::default()
        };
        let (pools, receiver) = watch::channel(Arc::new(empty));
        let start = (Instant::now(), SystemTime::now());
        (
            Self {
                pools,
                aliases,
                routes,
                saved_routes,
                shared,
                has_routes,
                removed: BTreeSet::new(),
                start,
                required: None,
            },
            receiver,
        )
    }

    /// Publishes no pools until they reach these applications. So a new process that fails takes no client.
    pub(super) fn require(&mut self, reached: Option<Reached>) -> watch::Receiver<Verdict> {
        let (verdict, receiver) = watch::channel(reached.is_none().then_some(Ok(())));
        self.required = reached.map(|reached| (reached, verdict));
        receiver
    }

    /// Computes and publishes the next pools. Returns them with the processor time that they took.
    ///
    /// Another thread does the work, because this one has the probes, the failover and the admin API.
    async fn update(
        &mut self,
        roster: Arc<Roster>,
        source: Weak<Roster>,
        mut inputs: PoolInputs,
    ) -> Option<(Arc<Pools>, Duration)> {
        let last = self.pools.get();
        let start = self.start;
        let may_lack_routes = !self.has_routes;
        inputs.votes = self.shared.votes(&roster);
        // A balancer's own routes come first, so that those of others are compared with them.
        let is_first = last.is_provisional && !last.may_lack_routes || self.required.is_some();
        let mut texts = if is_first { Vec::new() } else { self.shared.take() };
        texts.extend(last.is_provisional.then(|| self.saved_routes.clone()));
        inputs.votes.learned = texts.iter().map(|text| Elections::read(text)).collect();
        inputs.votes.is_incomplete |= may_lack_routes || self.shared.has_text() || start.0.elapsed() < ELECTION_DELAY;
        self.removed
            .retain(|name| !roster.members.iter().any(|one| one.name.as_ref() == Some(name) && one.offer.is_some()));
        self.removed.extend(inputs.removed.iter().cloned());
        let removed = self.removed.clone();
        let tunnels = Arc::clone(&inputs.tunnels);
        let compute = move || {
            let began = processor_time();
            let now = Instant::now();
            let learned = texts.iter().flat_map(|text| read_known_routes(text, &roster, start, now));
            let learned: Vec<_> = learned
                .filter(|route| route.nodes.is_empty() || !route.nodes.is_subset(&removed))
                .filter(|route| last.may_lack_routes || !takes_requests(route, &last))
                .collect();
            let next =
                Arc::new(Pools { roster: source, may_lack_routes, ..last.next_with(&learned, &roster, &inputs, now) });
            (next.known_routes(start), next, processor_time().saturating_sub(began))
        };
        let (routes, next, cost) = tokio::task::spawn_blocking(compute).await.ok()?;
        self.required.take_if(|(reached, verdict)| {
            let outcome = reached.check(&next, &tunnels);
            verdict.send_replace(Some(outcome.clone()));
            outcome.is_ok()
        });
        if self.required.is_none() {
            self.publish(&next, routes);
        }
        Some((next, cost))
    }

    /// Saves new aliases first, so that no generated file has one that the next process does not know.
    fn publish(&mut self, next: &Arc<Pools>, routes: String) {
        if !Arc::ptr_eq(&self.pools.get().aliases, &next.aliases) {
            self.aliases.write(&next.aliases.to_string());
        }
        let last = self.pools.get();
        if routes != self.saved_routes || last.is_provisional || last.may_lack_routes != next.may_lack_routes {
            let text = format!("{routes}{}", if self.has_routes { LAST_LINE } else { "" });
            // Routes can be learned again after a power failure, but the machine of a database cannot.
            if next.elections == last.elections || self.routes.write_durably(&text).is_err() {
                self.routes.write(&text);
            }
            self.shared.publish(&routes);
            self.saved_routes = routes;
        }
        self.pools.send_replace(Arc::clone(next)).update_internal_loads(next);
    }
}

/// Whether a route would take requests from a broader one. A balancer that has its routes learns no such route:
/// it may come from an old file, and would close a path that works.
fn takes_requests(route: &Route, pools: &Pools) -> bool {
    let Some(PortRoutes::Http(routes)) = pools.stream(route.listen) else { return false };
    let host = route.domain.as_ref().map(ToString::to_string).unwrap_or_default();
    let is_same = |own: &Route| (own.listen, &own.domain, &own.path) == (route.listen, &route.domain, &route.path);
    routes.find(&host, route.path.as_str()).is_some() && !pools.routes.iter().any(is_same)
}

/// Computes the pools again when the roster or an input changes, and when `recheck_at` of the last pools is due. Tells
/// the backends which of their applications are refused, and how much is open there while they drain.
pub(super) async fn update_pools(
    gossip: Arc<Gossip>,
    mut inputs: InputChannels,
    machine: Machine,
    mut pools: Publisher,
    mut feedback: Feedback,
    own_feedback: watch::Sender<OwnFeedback>,
    closed: CancellationToken,
) {
    let mut roster = gossip.roster.clone();
    let mut pace = OfferPace::default();
    // Without routes of its own, a balancer would answer 404 for the sites that only the others know. It can ask them as soon
    // as it has read their removals. Without a key, there are no other machines.
    pools.has_routes |= inputs.credentials.get().cluster_keys.is_empty();
    if !pools.has_routes {
        closed.run_until_cancelled(inputs.trust.wait_until_known()).await;
    }
    let mut asks_until = None;
    loop {
        if !pools.has_routes && asks_until.is_none() && inputs.trust.is_known() {
            let heard =
                closed.run_until_cancelled(timeout(ROUTES_TIMEOUT, pools.shared.wait_until_heard(&gossip))).await;
            pools.has_routes = matches!(heard, Some(Ok(())));
            asks_until = Some(Instant::now() + DOUBT_MAX);
        }
        // This machine's addresses may have changed since the last time.
        let addresses = address::local_addresses().unwrap_or_default().into_iter().map(|local| local.ip).collect();
        let mut newest = roster.get_and_update();
        let admit_at = pace.admit(&mut newest, Instant::now());
        let source = Arc::downgrade(&newest);
        let members = inputs.trust.apply(newest, &pools.pools.get());
        let values = inputs.read(Machine { addresses, ..machine.clone() });
        let elects_at = Some(pools.start.0 + ELECTION_DELAY).filter(|at| *at > Instant::now());
        let has_tried_stores = pools.shared.has_tried_stores();
        let Some((next, cost)) = pools.update(Arc::clone(&members), source, values).await else { return };
        let computed = Instant::now();
        pace.charge(cost, computed);
        loop {
            scrimp_admin::problems::set_offers(problem::board(), &members, &next);
            let (mut all, is_waiting) = feedback.compute(&members, &next, Instant::now());
            let own = all.remove(&members.me).unwrap_or_default();
            own_feedback.send_replace(members.this_node().and_then(|me| Some((me.offer.clone()?, own))));
            let backends =
                members.members.iter().filter(|one| one.role == Some(Role::Backend) && one.state.is_active());
            for backend in backends.take(WITNESSES_MAX) {
                all.entry(backend.id).or_default().floating = inputs.witnessed.get();
            }
            // Until then, the old process still sends requests.
            if pools.required.is_none() {
                gossip.offer_feedback(Arc::clone(&members), all).await;
            }
            let is_asking = !pools.has_routes && asks_until.is_some();
            let heard = timeout_at(asks_until.unwrap_or(computed).into(), pools.shared.wait_until_heard(&gossip));
            let recount_at = is_waiting.then(|| Instant::now() + COUNT_INTERVAL);
            tokio::select! {
                changed = roster.changed() => if changed.is_err() { return } else { break },
                has_changed = inputs.changed() => if has_changed { break } else { return },
                () = sleep_until(next.recheck_at) => break,
                () = sleep_until(admit_at) => break,
                () = sleep_until(elects_at), if !next.databases.is_empty() => break,
                _ = heard, if is_asking => {
                    pools.has_routes = true;
                    break;
                }
                () = pools.shared.wait_for_text(), if pools.required.is_none() => break,
                () = pools.shared.wait_for_stores(), if !has_tried_stores => break,
                () = sleep_until(recount_at) => {}
                () = feedback.changed() => {}
                () = closed.cancelled() => return,
            }
        }
        // A member can also cause new pools without a new offer, for example with its tunnel.
        rest(cost, computed, REST_MAX).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use scrimp_gossip::Bound;
    use scrimp_model::app::Protocol;
    use scrimp_model::member::Reach;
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
            witnessed: watch::channel(Vec::new()).1,
        };
        let identity = Identity { cluster: "test".parse().unwrap(), node: "lb".parse().unwrap() };
        let state = StateDirectory { path: "/dev/null".into(), prefix: "lb".into() };
        let (pools_tx, mut pools) = Publisher::new(&state, identity, None, KnownRoutes::default());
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
        let soon = timeout(Duration::from_secs(20), pools.wait_for(|pools| pools.unhealthy() > 0));
        assert!(soon.await.is_ok_and(|pools| pools.is_ok()));
        assert!(load.since_success(Instant::now()).unwrap() >= scrimp_model::pool::EVIDENCE);
        closed.cancel();
        task.await.unwrap();
    }
}
