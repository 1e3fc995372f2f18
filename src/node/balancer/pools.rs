//! Keeps the pools up to date. This task connects the gossip to the proxy and the generator.
//!
//! Each round of [`Updater::run`] takes these steps:
//!
//! 1. Read the newest roster from the gossip, and the other [`inputs`].
//! 2. Let the [`publisher`] compute the next [`Pools`], and send them to the proxy or the generator.
//! 3. Send feedback to the backends: which of their applications are refused, how many requests are open during a
//!    drain, and the [`verdicts`] that deploys wait for.
//! 4. Wait until the roster or an input changes, or until a timer of the pools expires.

mod inputs;
mod publisher;
mod removed;
mod verdicts;
mod warnings;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) use inputs::{InputChannels, WitnessedAddresses};
use publisher::Update;
pub(super) use publisher::{Progress, Publisher, Verdict};
use scrimp_failover::probes::witness::WITNESSES_MAX;
use scrimp_gossip::Gossip;
use scrimp_model::key::derive;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_offer::feedback::{COUNT_INTERVAL, Feedback, add_direct_file};
use scrimp_offer::offering::OwnFeedback;
use scrimp_pools::pool::{Machine, OfferPace, Pools};
use scrimp_report::problem;
use scrimp_sys::address;
use scrimp_sys::local_address::has_low_ports;
use scrimp_sys::time::{sleep_until, throttle};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{timeout, timeout_at};
use tokio_util::sync::CancellationToken;
pub(super) use verdicts::{Serving, Verdicts};
pub(super) use warnings::Warnings;

use crate::Node;

/// How long a new balancer waits to learn the routes that the other balancers and the seed stores know, before it
/// computes its first pools.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(3);

/// How much longer than [`ROUTES_TIMEOUT`] a new balancer waits for the routes that other balancers and the seed stores
/// know. Meanwhile it responds to a request without a route with 503 instead of 404, because the site may exist.
const LATE_ROUTES_TIMEOUT: Duration = Duration::from_secs(60);

/// Upper limit for the sleep between two updates of the pools, which throttles their CPU usage.
const THROTTLE_MAX: Duration = Duration::from_millis(500);

/// Describes the machine of `node`, without its addresses. The secret for generating the tunnels' loopback aliases is
/// derived from the node's key, so that it survives a restart even without a state directory.
pub(super) fn machine(node: &Node) -> Machine {
    let bytes = derive(&node.gossip.credentials.get().key.0, "alias secret", &[]);
    let alias_secret = u128::from_be_bytes(std::array::from_fn(|at| bytes[at]));

    Machine { addresses: Vec::new(), sockets: node.own_sockets.clone(), alias_secret, has_low_ports: has_low_ports() }
}

/// The task that keeps the pools up to date.
pub(super) struct Updater {
    pub(super) gossip: Arc<Gossip>,
    pub(super) inputs: InputChannels,
    /// This machine, without its addresses. Each update reads those again, because they can change.
    pub(super) machine: Machine,
    pub(super) publisher: Publisher,
    /// Computes the feedback to each backend: which of its applications are refused, and how many requests are open
    /// during a drain.
    pub(super) feedback: Feedback,
    pub(super) verdicts: Verdicts,
    /// Adds the open ports and the ignored settings to that feedback.
    pub(super) warnings: Warnings,
    /// Delivers this balancer's feedback, such as refusals, about the applications that it offers itself.
    pub(super) own_feedback: watch::Sender<OwnFeedback>,
    pub(super) closed: CancellationToken,
}

/// The result of one update of the pools, with the deadlines and state that determine when the next update is due.
struct Round {
    /// The roster, without the offers of backends that were removed from the cluster, or may have been.
    members: Arc<Roster>,
    pools: Arc<Pools>,
    /// The CPU time that the update took.
    cost: Duration,
    computed_at: Instant,
    /// When the rate limit on changes of offers will allow the first change that this update had to postpone. `None` if
    /// it postponed none.
    admit_at: Option<Instant>,
    /// When this balancer's startup delay ends, after which it may choose the one machine that serves each database.
    /// `None` if the delay was already over in this update.
    elects_at: Option<Instant>,
    /// Whether the attempt to read the routes from the seed stores had finished, successfully or not, before this
    /// update.
    has_tried_stores: bool,
}

/// The next step of the [`Updater`] after a wait.
enum Next {
    UpdatePools,
    SendFeedback,
    Exit,
}

impl Updater {
    /// Updates the pools and the feedback until the node closes.
    pub(super) async fn run(mut self) {
        let mut roster = self.gossip.roster.clone();
        let mut pace = OfferPace::default();

        // A balancer without saved routes would respond with 404 for the sites that only its peers know, so it must
        // wait for their routes. Before that, wait for the list of removed backends to load. Without a cluster key,
        // skip both: there are no peers on other machines.
        self.publisher.has_routes |= self.inputs.credentials.get().cluster_keys.is_empty();
        if !self.publisher.has_routes {
            self.closed.run_until_cancelled(self.inputs.trust.wait_until_known()).await;
        }

        // A balancer without saved routes waits for those of its peers in two phases: first it briefly delays the
        // update of the pools, and then it waits in the background until `routes_deadline`, which is `None` until the
        // first phase is over.
        let mut routes_deadline = None;
        loop {
            if !self.publisher.has_routes && routes_deadline.is_none() && self.inputs.trust.are_removals_loaded() {
                self.wait_for_routes().await;
                routes_deadline = Some(Instant::now() + LATE_ROUTES_TIMEOUT);
            }

            let Some(round) = self.update_pools(&mut roster, &mut pace).await else { return };

            loop {
                let recount_at = self.send_feedback(&round).await;
                match self.wait(&mut roster, &round, routes_deadline, recount_at).await {
                    Next::UpdatePools => break,
                    Next::SendFeedback => {}
                    Next::Exit => return,
                }
            }

            // The rate limiter `pace` covers only changed offers. A member can also cause updates in other ways, such
            // as by reconnecting its tunnel, so limit the CPU time of the whole loop too.
            throttle(round.cost, round.computed_at, THROTTLE_MAX).await;
        }
    }

    /// Waits up to [`ROUTES_TIMEOUT`] for the routes of the other balancers and the seed stores, and notes whether they
    /// came.
    async fn wait_for_routes(&mut self) {
        let arrival = timeout(ROUTES_TIMEOUT, self.publisher.known_routes.wait_until_synced(&self.gossip));
        let outcome = self.closed.run_until_cancelled(arrival).await;
        self.publisher.has_routes = matches!(outcome, Some(Ok(())));
    }

    /// Computes and publishes the pools for the newest roster and inputs. Returns `None` if the computation panicked.
    async fn update_pools(&mut self, roster: &mut watch::Receiver<Arc<Roster>>, pace: &mut OfferPace) -> Option<Round> {
        let addresses = address::local_addresses().unwrap_or_default().into_iter().map(|local| local.ip).collect();

        let mut newest = roster.get_and_update();
        let admit_at = pace.admit(&mut newest, Instant::now());
        let source = Arc::downgrade(&newest);
        let members = self.inputs.trust.apply(newest, &self.publisher.current());
        let trials = self.inputs.trials.get_and_update();
        let inputs = self.inputs.read(source, Machine { addresses, ..self.machine.clone() }, &trials);

        // Read these two values before updating the pools, so that a change of either during the update triggers
        // another update.
        let elects_at = Some(self.publisher.elects_at()).filter(|at| *at > Instant::now());
        let has_tried_stores = self.publisher.known_routes.has_tried_stores();

        let Update { pools, cost } = self.publisher.update(Arc::clone(&members), inputs.clone(), &trials).await?;
        let cost = cost + self.verdicts.begin(&members, &pools, &inputs, &self.gossip.tunnels).await;
        let computed_at = Instant::now();
        pace.charge(cost, computed_at);

        Some(Round { members, pools, cost, computed_at, admit_at, elects_at, has_tried_stores })
    }

    /// Shows problems with offers in the status, and tells each backend which of its applications are refused and how
    /// many requests are open. If a draining backend still has open requests, or a deploy waits for a verdict,
    /// returns the time at which to send the feedback again.
    async fn send_feedback(&mut self, round: &Round) -> Option<Instant> {
        let Round { members, pools, .. } = round;
        scrimp_admin::problems::set_offers(problem::board(), members, pools);
        let (mut by_node, has_open_requests) = self.feedback.compute(members, pools, Instant::now());
        if let Some(template) = self.inputs.template.get() {
            add_direct_file(&mut by_node, pools, template.has_ready_path());
        }
        self.warnings.set_template(self.inputs.template.get());
        self.warnings.add_to(&mut by_node, members, pools, &self.inputs.open_ports.get());
        let has_pending_verdicts = self.verdicts.add_to(&mut by_node, members, pools);

        let own = by_node.remove(&members.me).unwrap_or_default();
        let own_offer = members.this_node().and_then(|me| me.offer.clone());
        self.own_feedback.send_replace(own_offer.map(|offer| (offer, own)));

        let is_active_backend = |member: &&Member| member.role == Some(Role::Backend) && member.state.is_active();
        for witness in members.members.iter().filter(is_active_backend).take(WITNESSES_MAX) {
            by_node.entry(witness.id).or_default().floating = self.inputs.witnessed.get();
        }

        // During an upgrade, send no feedback to the backends until this new process has published its pools. The old
        // process still forwards the requests, so this one could wrongly tell a draining backend that it has no open
        // requests.
        if !self.publisher.is_withholding() {
            self.gossip.send_feedback(Arc::clone(members), by_node).await;
        }

        (has_open_requests || has_pending_verdicts).then(|| Instant::now() + COUNT_INTERVAL)
    }

    /// Waits until the pools must be recomputed or the feedback to the backends must be sent again, and returns which.
    /// `round` is the last update. At `routes_deadline`, a new balancer stops waiting for the routes of its peers.
    async fn wait(
        &mut self,
        roster: &mut watch::Receiver<Arc<Roster>>,
        round: &Round,
        routes_deadline: Option<Instant>,
        recount_at: Option<Instant>,
    ) -> Next {
        let known_routes = &self.publisher.known_routes;
        let expects_routes = !self.publisher.has_routes && routes_deadline.is_some();
        let routes_deadline = routes_deadline.unwrap_or(round.computed_at);
        let routes_or_deadline = timeout_at(routes_deadline.into(), known_routes.wait_until_synced(&self.gossip));

        tokio::select! {
            changed = roster.changed() => if changed.is_ok() { Next::UpdatePools } else { Next::Exit },
            has_changed = self.inputs.changed() => if has_changed { Next::UpdatePools } else { Next::Exit },

            () = sleep_until(round.pools.recheck_at) => Next::UpdatePools,
            () = sleep_until(round.admit_at) => Next::UpdatePools,
            () = sleep_until(round.elects_at), if !round.pools.databases.is_empty() => Next::UpdatePools,

            _ = routes_or_deadline, if expects_routes => {
                self.publisher.has_routes = true;
                Next::UpdatePools
            }
            () = known_routes.wait_for_unread(), if !self.publisher.is_withholding() => Next::UpdatePools,
            () = known_routes.wait_for_stores(), if !round.has_tried_stores => Next::UpdatePools,

            () = sleep_until(recount_at) => Next::SendFeedback,
            () = self.feedback.changed() => Next::SendFeedback,
            () = self.closed.cancelled() => Next::Exit,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use scrimp_gossip::Bound;
    use scrimp_model::app::Protocol;
    use scrimp_model::member::Reach;
    use scrimp_model::name::Port;
    use scrimp_model::pass::Credentials;
    use scrimp_model::pool_settings::PoolSettings;
    use scrimp_model::ready_path::Identity;
    use scrimp_pools::pool::SecureHosts;
    use scrimp_replication::removals::Trust;
    use scrimp_replication::routes::KnownRoutes;
    use scrimp_sys::state_file::StateDirectory;

    use super::*;

    fn roster(reach: Reach) -> Arc<Roster> {
        let backend = ([10, 0, 0, 1], 8080).into();
        Arc::new(Roster::of_one(backend, Protocol::Tcp, Port::new(8080).unwrap(), reach))
    }

    fn start_gossip() -> Gossip {
        let bind = ([127, 0, 0, 1], 0).into();
        let config = scrimp_gossip::Config {
            cluster: "test".parse().unwrap(),
            invited: None,
            keys: Vec::new(),
            name: "lb".parse().unwrap(),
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
        let (rosters, roster_rx) = watch::channel(roster(Reach::Responds));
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
            opened: watch::channel(None).1,
            witnessed: watch::channel(Vec::new()).1,
            template: watch::channel(None).1,
            trials: watch::channel(HashMap::new()).1,
        };

        let identity = Identity { cluster: "test".parse().unwrap(), node: "lb".parse().unwrap() };
        let state = StateDirectory { path: "/dev/null".into(), prefix: "lb".into() };
        let (publisher, mut pools) = Publisher::new(&state, identity, None, KnownRoutes::default());

        let closed = CancellationToken::new();
        let mut gossip = start_gossip();
        gossip.roster = roster_rx;
        let no_old_process = watch::channel(Some(HashMap::new())).1;
        let updater = Updater {
            gossip: Arc::new(gossip),
            inputs,
            machine: Machine::default(),
            publisher,
            feedback: Feedback::new(None, no_old_process, watch::Sender::default().subscribe(), problem::board()),
            verdicts: Verdicts::new(watch::Sender::default().subscribe()),
            warnings: Warnings::default(),
            own_feedback: watch::Sender::new(None),
            closed: closed.clone(),
        };
        let task = tokio::spawn(updater.run());

        pools.changed().await.unwrap();
        let load = Arc::clone(pools.get_and_update().loads().next().unwrap());
        load.record_success(Instant::now());

        rosters.send_replace(roster(Reach::Silent));
        pools.changed().await.unwrap();
        let is_postponed = pools.get_and_update().unhealthy() == 0;
        // A recent successful request keeps the backend healthy although the gossip reports it as silent. On a busy
        // test machine, that success may already be too old.
        let is_old = load.since_success(Instant::now()).unwrap() >= scrimp_pools::pool::EVIDENCE;
        assert!(is_postponed || is_old, "the recent success postpones the suspicion");

        // Once its last successful request is too old, the backend that the gossip reports as silent must become
        // unhealthy, even though the roster does not change again.
        let soon = timeout(Duration::from_secs(20), pools.wait_for(|pools| pools.unhealthy() > 0));
        assert!(soon.await.is_ok_and(|pools| pools.is_ok()));
        assert!(load.since_success(Instant::now()).unwrap() >= scrimp_pools::pool::EVIDENCE);

        closed.cancel();
        task.await.unwrap();
    }
}
