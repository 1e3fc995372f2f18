//! Decides whether the new process of an upgrade serves all that the old one does. This module does no I/O.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use scrimp_config::AppConfig;
use scrimp_model::app::AppState;
use scrimp_model::backend::BackendHealth;
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::pass::PassDigest;
use scrimp_model::pool::{Endpoint, Pools};
use scrimp_model::tunnel::INTERNAL_LISTEN;
use scrimp_report::{JoinReport, LocalAppReport, OfferProblem, list_names};
use serde::{Deserialize, Serialize};

/// How long the new process of an upgrade has, from the start of its gossip, to serve everything that the old one does,
/// before it gives up. The old process sends no gossip meanwhile, and balancers keep the offer of a silent node for
/// only 5 s.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// The applications for which a balancer has a working backend.
#[derive(Default, Clone, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Reached {
    /// The applications in the balancer's own configuration. Only their names are compared, because the user may have
    /// changed their domains or deleted them before the upgrade.
    own: BTreeSet<AppName>,
    /// The applications that other nodes offer, as one pair of name and domain for each domain. The name alone is not
    /// enough, because a staging copy on another domain can have the same name.
    sites: BTreeSet<(AppName, Option<String>)>,
    /// The nodes that the balancer reaches through a tunnel. They need a check of their own: the new process of an
    /// upgrade does not know yet that a firewall blocks direct connections to them, and would consider them reachable
    /// without a tunnel.
    tunnels: HashSet<PassDigest>,
}

impl Reached {
    /// Collects the working applications from the `pools` of a balancer, given its connected `tunnels` and the
    /// applications `configured` in its own files.
    pub(crate) fn of(pools: &Pools, tunnels: &HashSet<PassDigest>, configured: &[AppConfig]) -> Self {
        let works = |endpoint: &Endpoint| {
            matches!(endpoint.condition.app_state, AppState::Ready | AppState::Busy)
                && matches!(endpoint.condition.health(), BackendHealth::Healthy | BackendHealth::Busy)
                && endpoint.tunnel.as_ref().is_none_or(|target| tunnels.contains(&target.node))
        };

        let mut sites = BTreeSet::new();
        for route in &pools.routes {
            if route.pool.all_backends().filter_map(|backend| pools.endpoints.get(&backend.key())).any(works) {
                sites.insert((route.pool.app.clone(), route.domain.as_ref().map(ToString::to_string)));
            }
        }

        // Add the internal applications separately, because they have no routes.
        let internal =
            pools.endpoints.iter().filter(|(_, endpoint)| endpoint.listen == INTERNAL_LISTEN && works(endpoint));
        sites.extend(internal.map(|((app, _), _)| (app.clone(), None)));

        let own = sites.extract_if(.., |(app, _)| is_own(configured, app)).map(|(app, _)| app).collect();
        let remote = pools.endpoints.iter().filter(|((app, _), endpoint)| works(endpoint) && !is_own(configured, app));
        let tunnels = remote.filter_map(|(_, endpoint)| Some(endpoint.tunnel.as_ref()?.node)).collect();
        Self { own, sites, tunnels }
    }

    /// Removes the applications that the user has deleted from the balancer's configuration, because the new process of
    /// an upgrade need not serve them. Returns `None` if no application is left.
    pub(crate) fn still_wanted(mut self, configured: &[AppConfig]) -> Option<Self> {
        self.own.retain(|app| is_own(configured, app));
        (!self.own.is_empty() || !self.sites.is_empty()).then_some(self)
    }

    /// Checks that the `pools` of the new process reach all these applications. The error lists the missing ones.
    pub(crate) fn check(&self, pools: &Pools, tunnels: &HashSet<PassDigest>) -> Result<(), String> {
        let new = Self::of(pools, tunnels, &[]).sites;
        let own = self.own.iter().filter(|app| new.iter().all(|(other, _)| other != *app));
        let missing: BTreeSet<&AppName> = self.sites.difference(&new).map(|(app, _)| app).chain(own).collect();

        if !missing.is_empty() {
            let refusal = pools.refused.iter().find(|refused| missing.contains(&refused.app));
            let reason = refusal.map_or_default(|refused| format!(" ({})", refused.reason));
            return Err(format!("it reaches no backend of {}{reason}", list_names(missing.iter())));
        }

        let has_lost_all_tunnels = !self.tunnels.is_empty() && self.tunnels.is_disjoint(tunnels);
        if has_lost_all_tunnels {
            return Err("no backend has a tunnel to it".to_owned());
        }
        Ok(())
    }
}

fn is_own(configured: &[AppConfig], app: &AppName) -> bool {
    configured.iter().any(|one| one.app.name == *app && !one.needs_backend())
}

/// What a backend must still provide after an upgrade: its applications that are ready and in use, and the balancers
/// that have its offer.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Offered {
    apps: BTreeSet<AppName>,
    balancers: BTreeSet<NodeName>,
    has_tunnel: bool,
}

impl Offered {
    pub(crate) fn of(reports: &[LocalAppReport], join: &JoinReport, has_tunnel: bool) -> Self {
        let ready = reports.iter().filter(|report| report.state == AppState::Ready).map(|report| &report.app.name);
        let apps = ready.filter(|app| obstacle(join, app).is_none()).cloned().collect();

        let balancers = if join.misses_balancers { BTreeSet::new() } else { join.has_offer.clone() };
        Self { apps, balancers, has_tunnel }
    }

    /// Checks during an upgrade that each application that was ready in the old process passes its health check in the
    /// new one.
    pub(crate) fn check_health(&self, reports: &[LocalAppReport]) -> Result<(), String> {
        let is_lost = |one: &&LocalAppReport| one.state == AppState::Starting && self.apps.contains(&one.app.name);
        let Some(LocalAppReport { app, reason, .. }) = reports.iter().find(is_lost) else { return Ok(()) };

        let reason = reason.as_ref().map_or_default(|reason| format!(" ({reason})"));
        Err(format!("{} fails its health check there{reason}", app.name))
    }

    /// Checks during an upgrade that each balancer that had the old process's offer has received the new process's
    /// offer, and that the tunnel works. A balancer that has not responded may have died meanwhile, so it is skipped if
    /// another balancer has the offer.
    pub(crate) fn check_contact(&self, join: &JoinReport, lacks_tunnel: bool) -> Result<(), String> {
        let is_expected = |name: &&NodeName| join.has_offer.is_empty() || join.feedback.contains_key(*name);
        if let Some(name) = self.balancers.difference(&join.has_offer).find(is_expected) {
            return Err(format!("its offer does not reach balancer {name}"));
        }

        if lacks_tunnel && self.has_tunnel && !self.balancers.is_empty() {
            return Err("no balancer accepts its tunnel".to_owned());
        }
        Ok(())
    }

    /// Checks that no balancer refuses, or cannot reach, an application that worked before the upgrade. After an error,
    /// the caller must not wait and check again, because requests are already failing.
    pub(crate) fn check_feedback(&self, join: &JoinReport) -> Result<(), String> {
        self.apps.iter().find_map(|app| obstacle(join, app)).map_or(Ok(()), Err)
    }
}

/// Returns a message that says which balancer has reported that it cannot serve `app`, and why. Returns `None` if none
/// has.
fn obstacle(join: &JoinReport, app: &AppName) -> Option<String> {
    let (balancer, problem) = join.offer_problems().find(|(_, problem)| match problem {
        OfferProblem::Refused(name, _) | OfferProblem::Unreachable(name, ..) => name == app,
        OfferProblem::NotFetched(_) => true,
        _ => false,
    })?;
    Some(format!("balancer {balancer} {problem}"))
}
