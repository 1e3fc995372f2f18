//! Computes one snapshot of the pools, publishes it, and saves the parts that must survive a restart.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::member::Roster;
use scrimp_model::name::NodeName;
use scrimp_model::ready_path::Identity;
use scrimp_pools::pool::{
    Aliases, Elections, KnownWorkers, PoolInputs, Pools, PortRoutes, Protections, Route, is_known_routes_line,
    read_known_routes,
};
use scrimp_replication::routes::KnownRoutes;
use scrimp_sys::state_file::{StateDirectory, StateFile};
use scrimp_sys::time::cpu_time;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use super::removed::RemovedNodes;
use crate::upgrade::check::{Obstacle, Outcomes, Reached, Target};

/// The last line of the routes file if the file has all routes of the cluster. If the line is missing, the balancer
/// asks its peers for their routes at its next start.
const LAST_LINE: &str = "end\n";

/// How long a balancer waits after its start before it chooses the one machine that serves a database. Until then it
/// may not have met all members.
const ELECTION_DELAY: Duration = Duration::from_secs(3);

/// Whether the pools of a new process reach all applications that the old process reached: see [`Reached::check`].
/// `None` until the first pools are computed.
pub(crate) type Verdict = Option<Result<(), Obstacle>>;

/// Publishes the pools, and saves their routes and the tunnels' loopback aliases to disk, so that they survive a
/// restart.
pub(crate) struct Publisher {
    pools: watch::Sender<Arc<Pools>>,
    aliases_file: StateFile,
    routes_file: StateFile,
    /// The routes as they were last saved, in the text format of the routes file.
    saved_routes: String,
    /// Whether the first routes came from the running process that this one replaces.
    has_inherited_routes: bool,
    /// Exchanges the known routes with the other balancers and the seed stores.
    pub(super) known_routes: KnownRoutes,
    /// Whether this balancer assumes that it knows all routes of the cluster: it has received them from its previous
    /// process or from the other balancers, or it has given up waiting for them.
    pub(super) has_routes: bool,
    removed: RemovedNodes,
    removed_file: StateFile,
    /// The content of `removed_file`.
    saved_removed: String,
    /// The start of this process on the monotonic and on the wall clock, to convert the times in saved routes between
    /// the two.
    start: (Instant, SystemTime),
    required: Option<Required>,
}

/// In an upgrade, the condition that the pools must meet before they are published.
struct Required {
    reached: Reached,
    verdict: watch::Sender<Verdict>,
    /// Publishes the backends that need a trial connection.
    targets: watch::Sender<Vec<Target>>,
}

/// The progress of the check that [`Publisher::require`] has started.
pub(crate) struct Progress {
    /// Whether the latest pools pass the check.
    pub(crate) verdict: watch::Receiver<Verdict>,
    /// The backends that need a trial connection. The channel closes when the check has passed.
    pub(crate) targets: watch::Receiver<Vec<Target>>,
}

/// A new snapshot of the pools from [`Publisher::update`], and the CPU time that it took.
pub(super) struct Update {
    pub(super) pools: Arc<Pools>,
    /// The CPU time that the computation took.
    pub(super) cost: Duration,
}

impl Publisher {
    /// Creates the publisher and the channel on which it publishes the pools. The first value is a placeholder with
    /// only the saved loopback aliases and this balancer's `identity`. `inherited_routes` come from the process that
    /// this one replaces in an upgrade.
    pub(crate) fn new(
        state: &StateDirectory,
        identity: Identity,
        inherited_routes: Option<String>,
        known_routes: KnownRoutes,
    ) -> (Self, watch::Receiver<Arc<Pools>>) {
        let aliases_file = state.file("aliases");
        let aliases = Arc::new(Aliases::parse(&aliases_file.load_lines(Aliases::is_line)));

        let routes_file = state.file("routes");
        let start = (Instant::now(), SystemTime::now());
        let routes_in_file =
            routes_file.load_lines(|line| line == LAST_LINE.trim_end() || is_known_routes_line(line, start));

        let removed_file = state.file("removed-nodes");
        let saved_removed = removed_file.load_lines(RemovedNodes::is_line);

        // If the old process has handed over no routes in an upgrade, use the routes file: that process may have
        // learned and saved routes after the upgrade began.
        let inherited_routes = inherited_routes.filter(|text| !text.is_empty());

        // A node without a state directory has no routes file to show that its saved routes are complete. After an
        // upgrade, it assumes that the routes from the old process are all routes of the cluster.
        let has_only_handover = routes_in_file.is_empty() && inherited_routes.is_some();
        let has_routes = routes_in_file.ends_with(LAST_LINE) || has_only_handover;

        let provisional = Pools::provisional(identity, aliases, !has_routes);
        let (pools, receiver) = watch::channel(Arc::new(provisional));

        let publisher = Self {
            pools,
            aliases_file,
            routes_file,
            has_inherited_routes: inherited_routes.is_some(),
            saved_routes: inherited_routes.unwrap_or(routes_in_file),
            known_routes,
            has_routes,
            removed: RemovedNodes::parse(&saved_removed),
            removed_file,
            saved_removed,
            start,
            required: None,
        };
        (publisher, receiver)
    }

    /// In an upgrade, withholds the new process's pools until they can reach all applications that the old process
    /// `reached`. So if the upgrade fails, the new process has not accepted any client yet.
    pub(crate) fn require(&mut self, reached: Option<Reached>) -> Progress {
        let verdict = watch::Sender::new(if reached.is_none() { Some(Ok(())) } else { None });
        let targets = watch::Sender::default();
        let progress = Progress { verdict: verdict.subscribe(), targets: targets.subscribe() };

        self.required = reached.map(|reached| Required { reached, verdict, targets });
        progress
    }

    /// Returns whether the new process of an upgrade still withholds its pools, because they do not reach all
    /// applications of the old process yet: see [`Publisher::require`].
    pub(super) fn is_withholding(&self) -> bool {
        self.required.is_some()
    }

    /// Returns the pools that were published last.
    pub(super) fn current(&self) -> Arc<Pools> {
        self.pools.get()
    }

    /// Returns when this balancer's startup delay ends, after which it may choose the one machine that serves each
    /// database.
    pub(super) fn elects_at(&self) -> Instant {
        self.start.0 + ELECTION_DELAY
    }

    /// Computes the next pools from the usable members in `roster`, and publishes them, unless this is the new process
    /// of an upgrade and cannot yet reach all applications of the old one. `trials` has the results of an upgrade's
    /// trial connections. Returns `None` if the computation panicked.
    pub(super) async fn update(
        &mut self,
        roster: Arc<Roster>,
        mut inputs: PoolInputs,
        trials: &Outcomes,
    ) -> Option<Update> {
        let last = self.pools.get();
        let start = self.start;

        inputs.may_lack_routes = !self.has_routes;
        inputs.votes = self.known_routes.votes(&roster);
        let route_texts = self.take_route_texts(&last);
        let wall_clock = SystemTime::now();
        inputs.votes.unix_time = wall_clock.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        inputs.votes.learned = route_texts.iter().map(|text| Elections::read_at(text, wall_clock)).collect();
        inputs.votes.is_incomplete |=
            inputs.may_lack_routes || self.known_routes.has_unread() || Instant::now() < self.elects_at();
        inputs.votes.is_upgrade = self.has_inherited_routes && last.is_provisional;

        inputs.removed = self.track_removed(&inputs.removed, &roster, &last);
        let removed = self.removed.names.clone();
        let tunnels = Arc::clone(&inputs.tunnels);
        let members = Arc::clone(&roster);

        // Compute on a blocking thread, so that large offers do not delay the probes, the failover and the admin API.
        let compute = move || {
            let began = cpu_time();
            let now = Instant::now();

            inputs.learned_workers = route_texts.iter().map(|text| KnownWorkers::read(text, start, now)).collect();
            inputs.learned_protections = route_texts.iter().map(|text| Protections::read(text, start, now)).collect();
            let learned: Vec<_> = route_texts
                .iter()
                .flat_map(|text| read_known_routes(text, &roster, start, now))
                .filter(|route| route.nodes.is_empty() || !route.nodes.is_subset(&removed))
                .filter(|route| last.may_lack_routes || !shadows_route(route, &last))
                .collect();
            let pools = Arc::new(last.next_with(&learned, &roster, &inputs, now));

            let routes = pools.known_routes(start);
            let cost = cpu_time().saturating_sub(began);
            (Update { pools, cost }, routes)
        };
        let (update, routes) = tokio::task::spawn_blocking(compute).await.ok()?;

        if let Some(Required { reached, verdict, targets }) = &self.required {
            targets.send_replace(reached.targets(&update.pools));
            let outcome = reached.check(&update.pools, &members, &tunnels, trials);
            verdict.send_replace(Some(outcome.clone()));
            if outcome.is_err() {
                return Some(update);
            }
            self.required = None;
        }

        self.publish(&update.pools, routes);
        Some(update)
    }

    /// Returns the serialized route lists to merge into the next pools: those that other balancers have sent since the
    /// last call, and in the first update also this balancer's saved list. `last` is the current snapshot.
    fn take_route_texts(&mut self, last: &Pools) -> Vec<String> {
        // While this balancer is still loading its own saved routes, postpone the routes from other balancers to a
        // later update. That update can compare them with the saved ones.
        let is_loading_own_routes = (last.is_provisional && !last.may_lack_routes) || self.is_withholding();
        let mut texts = if is_loading_own_routes { Vec::new() } else { self.known_routes.take() };

        if last.is_provisional {
            texts.push(self.saved_routes.clone());
        }
        texts
    }

    /// Updates and saves which nodes are removed. `names` are the nodes and reusable invitations that were removed since
    /// the `last` pools. Returns them, together with the nodes of these invitations.
    fn track_removed(&mut self, names: &BTreeSet<NodeName>, roster: &Roster, last: &Pools) -> BTreeSet<NodeName> {
        let removed = self.removed.remove(names, roster);
        self.removed.observe(roster, last);

        let text = self.removed.to_string();
        if text != self.saved_removed {
            self.removed_file.write(&text);
            self.saved_removed = text;
        }
        removed
    }

    /// Saves the loopback aliases and the `routes` of the `next` pools to disk if they have changed, and then publishes
    /// the pools.
    fn publish(&mut self, next: &Arc<Pools>, routes: String) {
        let last = self.pools.get();

        // Save new loopback aliases before a generated nginx or HAProxy configuration can refer to them, so that scrimp
        // listens on all of them again after a restart.
        if !Arc::ptr_eq(&last.aliases, &next.aliases) {
            self.aliases_file.write(&next.aliases.to_string());
        }

        let have_routes_changed =
            routes != self.saved_routes || last.is_provisional || last.may_lack_routes != next.may_lack_routes;
        if have_routes_changed {
            let must_sync = next.elections != last.elections || next.protections != last.protections;
            self.save_routes(&routes, must_sync);
            self.known_routes.publish(&routes);
            self.saved_routes = routes;
        }

        let replaced = self.pools.send_replace(Arc::clone(next));
        replaced.update_internal_loads(next);
    }

    /// Writes the routes file, which also records the machine chosen for each database, and the protected routes. Set
    /// `must_sync` if one of these has changed: after a power failure, other routes can be learned again, but these cannot.
    fn save_routes(&self, routes: &str, must_sync: bool) {
        let last_line = if self.has_routes { LAST_LINE } else { "" };
        let text = format!("{routes}{last_line}");

        let is_synced = must_sync && self.routes_file.write_durably(&text).is_ok();
        if !is_synced {
            self.routes_file.write(&text);
        }
    }
}

/// Returns whether `route` is new, and would take requests from a broader route in `pools`. A balancer that knows all
/// routes ignores such a route if a peer sends it: the peer's saved routes may be stale, and the route would send
/// requests that work today to a pool without backends.
fn shadows_route(route: &Route, pools: &Pools) -> bool {
    let Some(PortRoutes::Http(routes)) = pools.tcp_port_routes(route.listen) else { return false };

    let host = route.domain.as_ref().map_or_default(ToString::to_string);
    let is_same = |own: &Route| own.listen == route.listen && own.domain == route.domain && own.path == route.path;
    routes.find(&host, route.path.as_str()).is_some() && !pools.routes.iter().any(is_same)
}
