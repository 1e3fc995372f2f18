//! Tells a deleted site from an outage.
//!
//! A route can vanish from a running node by accident: its container has crashed, or its file is lost. So a route
//! counts as deleted only if its nodes say so, in [`Offer::deleted`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use scrimp_model::alert::Awaited;
use scrimp_model::app::{App, Offer};
use scrimp_model::member::{MemberState, Roster};
use scrimp_model::name::{AppName, NodeName};

use super::protected::has_route;
use super::{Pools, Protections, Route, internal_name};

/// How long [`Pools::retired`] lists a site or a machine at least. The alerts read that list once a second.
const LISTED_FOR: Duration = Duration::from_secs(30);

/// Maximum length of [`Pools::retired`].
const LISTED_MAX: usize = 1024;

/// The applications that the nodes of a roster have deleted.
pub(super) struct Deletions<'a> {
    by_node: HashSet<(&'a AppName, &'a NodeName)>,
    /// The entries of `by_node` that the node still offers, because they drain or their deploy has not finished.
    still_offered: HashSet<(&'a AppName, &'a NodeName)>,
    /// The applications of the nodes that have stopped without a drain. Those nodes are expected back with them.
    stopped: Vec<(&'a App, &'a NodeName)>,
    /// The applications from service discovery that this balancer has deleted from its own configuration.
    listed: HashSet<&'a AppName>,
    /// The last offer of each node that has applications.
    offers: HashMap<&'a NodeName, &'a Offer>,
}

impl<'a> Deletions<'a> {
    /// Collects the deletions from the latest process of each node. `last` are the previous pools.
    pub(super) fn new(roster: &'a Roster, last: &'a Pools) -> Self {
        let mut by_node = HashSet::new();
        let mut still_offered = HashSet::new();
        let mut stopped = Vec::new();
        let mut offers = HashMap::new();
        for member in roster.last_runs() {
            if let (Some(node), Some(offer)) = (&member.name, &member.offer) {
                if !offer.apps.is_empty() {
                    offers.insert(node, &**offer);
                }
                by_node.extend(offer.deleted.iter().map(|app| (app, node)));

                let offered = offer.apps.iter().map(|(app, _)| (&app.name, node));
                still_offered.extend(offered.filter(|entry| by_node.contains(entry)));

                if member.state == MemberState::Left {
                    let is_kept = |app: &&App| !app.status.stays_drained && !offer.deleted.contains(&app.name);
                    stopped.extend(offer.apps.iter().map(|(app, _)| app).filter(is_kept).map(|app| (app, node)));
                }
            }
        }

        let own_offer = roster.this_node().and_then(|me| me.offer.as_ref());
        let is_deleted_here = |app: &&AppName| own_offer.is_some_and(|offer| offer.deleted.contains(app));
        let listed = last.listed.iter().map(|listed| &listed.app.name).filter(is_deleted_here).collect();

        Self { by_node, still_offered, stopped, listed, offers }
    }

    /// Whether `node` has deleted `app`.
    pub(super) fn has(&self, app: &AppName, node: &NodeName) -> bool {
        self.by_node.contains(&(app, node))
    }

    /// Whether this balancer has just deleted `app`, whose backends came from service discovery.
    pub(super) fn has_listed(&self, app: &AppName) -> bool {
        self.listed.contains(app)
    }

    /// Whether the application of `route` was deleted everywhere that it came from.
    pub(super) fn covers(&self, route: &Route) -> bool {
        let app = &route.pool.app;
        let is_deleted_on_all_nodes = !route.nodes.is_empty() && route.nodes.iter().all(|node| self.has(app, node));
        (is_deleted_on_all_nodes && self.stopped_nodes(route).next().is_none()) || self.listed.contains(app)
    }

    /// Whether `node` offers the application of `route`, but only at other domains, paths or ports. During a deploy, the
    /// new version counts.
    pub(super) fn has_moved(&self, route: &Route, node: &NodeName) -> bool {
        let Some(offer) = self.offers.get(node) else { return false };
        let versions = || offer.apps.iter().filter(|(app, _)| app.name == route.pool.app);
        let are_all_draining = versions().all(|(_, state)| state.is_draining());

        let key = route.key();
        let mut current = versions().filter(|(_, state)| are_all_draining || !state.is_draining()).peekable();
        current.peek().is_some() && !current.any(|(app, _)| has_route(app, &key))
    }

    /// Whether one of `nodes` had `route` when it stopped, and so is expected back with it.
    pub(super) fn is_stopped(&self, route: &Route, nodes: &BTreeSet<NodeName>) -> bool {
        self.stopped_nodes(route).any(|node| nodes.contains(node) && !self.has_moved(route, node))
    }

    /// Returns the nodes that had the site of `route` when they stopped. The route lists them only if they were its last.
    fn stopped_nodes(&self, route: &Route) -> impl Iterator<Item = &'a NodeName> {
        let is_of_route = move |app: &App| {
            let has_domain =
                route.domain.as_ref().map_or(app.domains.is_empty(), |domain| app.domains.contains(domain));
            app.name == route.pool.app && app.listen == route.listen && has_domain
        };
        self.stopped.iter().filter(move |(app, _)| is_of_route(app)).map(|(_, node)| *node)
    }

    /// Whether a node of `route` has deleted its application, but still offers it.
    pub(super) fn is_in_progress(&self, route: &Route) -> bool {
        route.nodes.iter().any(|node| self.still_offered.contains(&(&route.pool.app, node)))
    }

    /// Returns the nodes of `route` that have not deleted its application. If all have, returns the stopped nodes that
    /// still have it.
    pub(super) fn remaining_nodes(&self, route: &Route) -> BTreeSet<NodeName> {
        let remaining: BTreeSet<_> =
            route.nodes.iter().filter(|node| !self.has(&route.pool.app, node)).cloned().collect();
        if remaining.is_empty() { self.stopped_nodes(route).cloned().collect() } else { remaining }
    }

    /// Returns the next value of [`Pools::retired`]: the recent entries of `last`, its routes and internal applications
    /// that are deleted or opened now, and the newly `removed` machines.
    pub(super) fn retired(
        &self,
        last: &Pools,
        protections: &Protections,
        removed: &BTreeSet<NodeName>,
        now: Instant,
    ) -> BTreeMap<Awaited, Instant> {
        let mut retired = last.retired.clone();
        retired.retain(|_, since| now < *since + LISTED_FOR);

        let is_deleted = |app: &&AppName| {
            let mut endpoints =
                last.endpoints.values().filter(|endpoint| internal_name(endpoint) == Some(*app)).peekable();
            endpoints.peek().is_some() && endpoints.all(|endpoint| self.has(app, &endpoint.node_name))
        };
        let internal = last.internal.keys().filter(is_deleted).map(|app| format!("application {app}"));
        let has_ended = |route: &&Route| self.covers(route) || protections.is_opened(route);
        let sites = last.routes.iter().filter(has_ended).map(Route::site_name).chain(internal);
        let machines = removed.iter().cloned().map(Awaited::Backend);

        let room = LISTED_MAX.saturating_sub(retired.len());
        let new = machines.chain(sites.map(Awaited::site)).take(room);
        retired.extend(new.map(|thing| (thing, now)));
        retired
    }
}
