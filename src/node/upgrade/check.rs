//! Decides whether the new process of an upgrade serves all that the old one does. This module does no I/O.
//!
//! Version 0.10.0 does not test its backends. In an upgrade from it, a bad certificate counts as a new fault if the
//! configuration was edited since the old process started.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::AppConfig;
use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::pass::PassDigest;
use scrimp_model::tunnel::{INTERNAL_LISTEN, TunnelTarget};
use scrimp_model::version::VERSION;
use scrimp_pools::backend::{Backend, BackendHealth};
use scrimp_pools::pool::{Endpoint, EndpointKey, Path, Pools};
use scrimp_report::{JoinReport, LocalAppReport, OfferProblem, list_names};
use serde::{Deserialize, Serialize};

/// How long the new process of an upgrade has, from the start of its gossip, to serve everything that the old one does,
/// before it gives up. The old process sends no gossip meanwhile, and balancers keep the offer of a silent node for
/// only 5 s.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// The end of a message about a missing machine. The old process takes some seconds to notice that one has died.
const TRY_AGAIN: &str = ". If that machine has just stopped, try again in 10 s";

/// A backend that gets requests, as a [trial](super::trial) connects to it.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) backend: Arc<Backend>,
    /// A host of the requests that the backend gets. `None` if its application has no domains.
    pub(crate) host: Option<String>,
    pub(crate) is_internal: bool,
    /// The tunnel to use if a firewall blocks the direct path. It is set only if the old process used that node's tunnel.
    pub(crate) fallback: Option<Arc<TunnelTarget>>,
}

impl Target {
    /// Returns each working backend that gets requests in `pools`, once.
    pub(crate) fn all(pools: &Pools) -> Vec<Self> {
        let public = pools.routes.iter().map(|route| (&route.pool, route.domain.as_ref(), false));
        let internal = pools.internal.values().map(|pool| (pool, None, true));

        let mut targets = BTreeMap::new();
        for (pool, domain, is_internal) in public.chain(internal) {
            let working = pool.all_backends().filter(|one| pools.endpoints.get(&one.key()).is_some_and(is_healthy));
            for backend in working {
                targets.entry(backend.key()).or_insert_with(|| {
                    let host = domain.map(|domain| domain.to_string().replace('*', "www"));
                    Self { backend: Arc::clone(backend), host, is_internal, fallback: None }
                });
            }
        }
        targets.into_values().collect()
    }

    /// Returns the names by which two processes recognize the backend. Its address can differ between them.
    fn names(&self) -> (AppName, NodeName) {
        (self.backend.app.clone(), self.backend.node_name.clone())
    }
}

/// The result of a trial connection to a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Works,
    /// A firewall blocks the direct path, but the tunnel works.
    NeedsTunnel,
    /// The application does not accept connections, for this reason.
    AppFails(String),
    /// The TLS handshake with the application fails, for this reason.
    TlsFails(String),
    /// The application runs, but its backend's scrimp does not connect requests to it, for this reason.
    PathFails(String),
    /// The backend's scrimp does not understand the request to connect, as this message says.
    Incompatible(String),
}

/// Why the new process of a balancer may not take over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// It may end within [`CHECK_TIMEOUT`], as when an offer or a tunnel has not arrived yet.
    Pending(String),
    /// Waiting cannot help. The upgrade must end at once, because the old process gets no new tunnel connection meanwhile.
    Final(String),
}

/// The latest outcome for each backend.
pub(crate) type Outcomes = HashMap<EndpointKey, Outcome>;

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
    /// The nodes that the balancer reaches through a tunnel.
    tunnels: HashSet<PassDigest>,
    /// The backends that have passed their trial. `None` if the process has made no trials, as version 0.10 does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    backends: Option<BTreeSet<(AppName, NodeName)>>,
    /// Whether the new process knows that it verifies the backends' certificates with the same files as the old one.
    #[serde(skip)]
    pub(crate) has_same_tls_settings: bool,
    /// The addresses at which the old process listens, and which the `lb.bind` of the new one lacks.
    #[serde(skip)]
    pub(crate) unbound: Vec<SocketAddr>,
}

impl Reached {
    /// Collects what the old process serves: the working applications in its `pools`, given its connected `tunnels`,
    /// the applications `configured` in its own files, and the `outcomes` of its trials.
    pub(crate) fn of(
        pools: &Pools,
        tunnels: &HashSet<PassDigest>,
        configured: &[AppConfig],
        outcomes: &Outcomes,
    ) -> Self {
        let has_failed = |key: &EndpointKey| outcomes.get(key).is_some_and(|outcome| *outcome != Outcome::Works);
        let works = |key: &EndpointKey, endpoint: &Endpoint| is_usable(endpoint, tunnels) && !has_failed(key);

        let mut sites = working_sites(pools, works);
        let own = sites.extract_if(.., |(app, _)| is_own(configured, app)).map(|(app, _)| app).collect();

        let remote = pools.endpoints.iter().filter(|(key, one)| works(key, one) && !is_own(configured, &key.0));
        let tunnels = remote.filter_map(|(_, endpoint)| Some(endpoint.tunnel.as_ref()?.node)).collect();

        let mut passed = Target::all(pools);
        passed.retain(|target| outcomes.get(&target.backend.key()) == Some(&Outcome::Works));
        let backends = Some(passed.iter().map(Target::names).collect());
        Self { own, sites, tunnels, backends, ..Self::default() }
    }

    /// Removes the applications that the user has deleted from the balancer's configuration, because the new process of
    /// an upgrade need not serve them. Returns `None` if no application is left.
    pub(crate) fn still_wanted(mut self, configured: &[AppConfig]) -> Option<Self> {
        self.own.retain(|app| is_own(configured, app));
        (!self.own.is_empty() || !self.sites.is_empty()).then_some(self)
    }

    /// Returns the backends in the `pools` of the new process that need a trial, because the old process served them.
    pub(crate) fn targets(&self, pools: &Pools) -> Vec<Target> {
        let mut targets = Target::all(pools);
        targets.retain(|target| self.backends.as_ref().is_none_or(|served| served.contains(&target.names())));

        for target in &mut targets {
            let path = pools.endpoints.get(&target.backend.key()).map(|endpoint| &endpoint.path);
            if let Some(Path::Direct { fallback: Some(tunnel) }) = path
                && self.tunnels.contains(&tunnel.node)
            {
                target.fallback = Some(Arc::clone(tunnel));
            }
        }
        targets
    }

    /// Checks that the `pools` of the new process reach each site and backend that the old process served, given the
    /// connected `tunnels` and the `outcomes` of the trials so far. The error says what is missing.
    pub(crate) fn check(
        &self,
        pools: &Pools,
        roster: &Roster,
        tunnels: &HashSet<PassDigest>,
        outcomes: &Outcomes,
    ) -> Result<(), Obstacle> {
        let checks = [
            self.check_addresses(pools),
            self.check_sites(pools, tunnels),
            self.check_machines(pools, roster, tunnels),
        ];
        let obstacles = checks.into_iter().filter_map(Result::err).chain(self.failed_trials(pools, roster, outcomes));

        // Return the first final obstacle, or else the first one.
        obstacles.min_by_key(|obstacle| matches!(obstacle, Obstacle::Pending(_))).map_or(Ok(()), Err)
    }

    fn check_addresses(&self, pools: &Pools) -> Result<(), Obstacle> {
        let has_route = |address: &&SocketAddr| pools.routes.iter().any(|route| route.listen.get() == address.port());
        let Some(address) = self.unbound.iter().find(has_route) else { return Ok(()) };

        let message =
            format!("it would close {address}, because lb.bind has changed. Undo that, or apply it with a restart");
        Err(Obstacle::Final(message))
    }

    fn check_sites(&self, pools: &Pools, tunnels: &HashSet<PassDigest>) -> Result<(), Obstacle> {
        let new = working_sites(pools, |_, endpoint| is_usable(endpoint, tunnels));
        let own = self.own.iter().filter(|app| new.iter().all(|(other, _)| other != *app));
        let missing: BTreeSet<&AppName> = self.sites.difference(&new).map(|(app, _)| app).chain(own).collect();
        if missing.is_empty() {
            return Ok(());
        }

        let reason = cause_of_absence(pools, |app| missing.contains(app));
        let message = format!("it reaches no backend of {}{reason}", list_names(missing.iter()));

        let has_endpoint = |app: &AppName| pools.endpoints.keys().any(|(other, _)| other == app);
        let is_refused =
            pools.refused.iter().any(|refused| missing.contains(&refused.app) && !has_endpoint(&refused.app));
        Err(if is_refused { Obstacle::Final(message) } else { Obstacle::Pending(message) })
    }

    /// Checks that the new process has the offer and the tunnel of each machine. Without one, the other machines of a
    /// site would get all its requests, and a request that depends on that machine would fail.
    fn check_machines(&self, pools: &Pools, roster: &Roster, tunnels: &HashSet<PassDigest>) -> Result<(), Obstacle> {
        let offered: HashSet<(&AppName, &NodeName)> =
            pools.endpoints.iter().map(|((app, _), endpoint)| (app, &endpoint.node_name)).collect();
        let is_remote = |app: &AppName| self.sites.iter().any(|(other, _)| other == app);

        let mut served = self.backends.iter().flatten();
        if let Some((app, node)) = served.find(|(app, node)| !offered.contains(&(app, node)) && is_remote(app)) {
            let reason = cause_of_absence(pools, |other| other == app);
            let fix = version_fix(roster, node);
            return Err(Obstacle::Pending(format!("it does not reach {app} on {node}{reason}{fix}{TRY_AGAIN}")));
        }

        let Some(missing) = self.tunnels.difference(tunnels).next() else { return Ok(()) };
        let member = roster.members.iter().find(|one| one.pass.as_ref().is_some_and(|pass| pass.digest() == *missing));
        Err(Obstacle::Pending(match member.and_then(|member| member.name.as_ref()) {
            Some(node) => format!("{node} has no tunnel to it{}{TRY_AGAIN}", version_fix(roster, node)),
            None => format!("a backend that had a tunnel does not respond to it{TRY_AGAIN}"),
        }))
    }

    fn failed_trials(&self, pools: &Pools, roster: &Roster, outcomes: &Outcomes) -> Vec<Obstacle> {
        // Without trials of the old process, a failure is taken to be old unless the upgrade can have caused it.
        let has_old_trials = self.backends.is_some();

        let mut obstacles = Vec::new();
        for Target { backend, .. } in self.targets(pools) {
            let outcome = outcomes.get(&backend.key());
            let cause = match outcome {
                Some(Outcome::Works) => continue,
                Some(Outcome::AppFails(_)) if !has_old_trials => continue,
                Some(Outcome::TlsFails(_)) if !has_old_trials && self.has_same_tls_settings => continue,
                Some(Outcome::AppFails(cause) | Outcome::TlsFails(cause)) => cause,
                Some(Outcome::PathFails(cause) | Outcome::Incompatible(cause)) => {
                    &format!("{cause}{}", version_fix(roster, &backend.node_name))
                }
                Some(Outcome::NeedsTunnel) => "a firewall blocks the port",
                None => "the connection does not open in time",
            };

            let Backend { app, node_name: node, .. } = &*backend;
            let message = format!("its requests to {app} on {node} would fail: {cause}");
            obstacles.push(match outcome {
                Some(Outcome::TlsFails(_) | Outcome::Incompatible(_)) => Obstacle::Final(message),
                _ => Obstacle::Pending(message),
            });
        }
        obstacles
    }
}

/// Returns the name and domain of each application that has a backend which `works`.
fn working_sites(
    pools: &Pools,
    works: impl Fn(&EndpointKey, &Endpoint) -> bool,
) -> BTreeSet<(AppName, Option<String>)> {
    let mut sites = BTreeSet::new();
    for route in &pools.routes {
        let mut endpoints = route.pool.all_backends().filter_map(|one| pools.endpoints.get_key_value(&one.key()));
        if endpoints.any(|(key, endpoint)| works(key, endpoint)) {
            sites.insert((route.pool.app.clone(), route.domain.as_ref().map(ToString::to_string)));
        }
    }

    // Add the internal applications separately, because they have no routes.
    let internal = pools.endpoints.iter().filter(|(key, one)| one.listen == INTERNAL_LISTEN && works(key, one));
    sites.extend(internal.map(|((app, _), _)| (app.clone(), None)));
    sites
}

fn is_healthy(endpoint: &Endpoint) -> bool {
    matches!(endpoint.condition.app_state, AppState::Ready | AppState::Busy)
        && matches!(endpoint.condition.health(), BackendHealth::Healthy | BackendHealth::Busy)
}

fn is_usable(endpoint: &Endpoint, tunnels: &HashSet<PassDigest>) -> bool {
    is_healthy(endpoint) && endpoint.tunnel.as_ref().is_none_or(|target| tunnels.contains(&target.node))
}

/// Returns, in parentheses, why `pools` do not serve an application that `is_missing`: they refuse it, or its machine
/// has no tunnel. Empty if neither is the cause.
fn cause_of_absence(pools: &Pools, is_missing: impl Fn(&AppName) -> bool) -> String {
    if let Some(refused) = pools.refused.iter().find(|refused| is_missing(&refused.app)) {
        return format!(" ({})", refused.reason);
    }

    let without_tunnel = pools.endpoints.iter().find(|((app, _), endpoint)| is_missing(app) && endpoint.lacks_tunnel());
    without_tunnel.map_or_default(|(_, endpoint)| {
        format!(" ({} has no tunnel: allow it to reach this balancer's gossip port over TCP)", endpoint.node_name)
    })
}

/// Returns a sentence with both versions if `node` runs another one, or else an empty string.
fn version_fix(roster: &Roster, node: &NodeName) -> String {
    let mut runs = roster.last_runs().filter(|member| member.name.as_ref() == Some(node));
    match runs.find_map(|member| member.version.as_ref()) {
        Some(version) if version.as_str() != VERSION => format!(
            ". {node} runs scrimp {version}, and the new binary is {VERSION}: follow \"Upgrading\" in the changelog"
        ),
        _ => String::new(),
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
    /// Whether `tunnels` has an entry. Version 0.10 reads this after a downgrade.
    has_tunnel: bool,
    /// The gossip addresses of the balancers that have accepted the tunnel. `None` from version 0.10.
    tunnels: Option<BTreeSet<SocketAddr>>,
}

impl Offered {
    pub(crate) fn of(reports: &[LocalAppReport], join: &JoinReport, tunnels: BTreeSet<SocketAddr>) -> Self {
        let ready = reports.iter().filter(|report| report.state == AppState::Ready).map(|report| &report.app.name);
        let apps = ready.filter(|app| obstacle(join, app).is_none()).cloned().collect();

        let balancers = if join.misses_balancers { BTreeSet::new() } else { join.has_offer.clone() };
        Self { apps, balancers, has_tunnel: !tunnels.is_empty(), tunnels: Some(tunnels) }
    }

    /// Whether the new process's offer can move requests from the direct path into the tunnel. Balancers without
    /// `lb.direct` use the direct path only for a backend of version 0.10.
    pub(crate) fn may_move_into_tunnel(&self) -> bool {
        self.tunnels.is_none()
    }

    /// Checks during an upgrade that each application that was ready in the old process passes its health check in the
    /// new one.
    pub(crate) fn check_health(&self, reports: &[LocalAppReport]) -> Result<(), Failure> {
        let is_lost = |one: &&LocalAppReport| one.state == AppState::Starting && self.apps.contains(&one.app.name);
        let Some(LocalAppReport { app, reason, .. }) = reports.iter().find(is_lost) else { return Ok(()) };

        let reason = reason.as_ref().map_or_default(|reason| format!(" ({reason})"));
        Err(format!("{} fails its health check there{reason}", app.name).into())
    }

    /// Checks during an upgrade that each balancer that had the old process's offer has received the new process's
    /// offer. A balancer that has not responded may have died meanwhile, so it is skipped if another balancer has the
    /// offer.
    pub(crate) fn check_contact(&self, join: &JoinReport) -> Result<(), Failure> {
        let is_expected = |name: &&NodeName| join.has_offer.is_empty() || join.feedback.contains_key(*name);
        let Some(name) = self.balancers.difference(&join.has_offer).find(is_expected) else { return Ok(()) };

        Err(format!(
            "its offer does not reach balancer {name}. Check that both have the same cluster key and name, and read \
             \"Upgrading\" in the changelog"
        )
        .into())
    }

    /// Whether each balancer that had the old process's offer has responded to the new process.
    pub(crate) fn knows_all_balancers(&self, roster: &Roster) -> bool {
        self.balancers.iter().all(|name| self.running_balancers(roster).any(|(running, _)| running == name))
    }

    /// Checks that the new process has a tunnel to each running balancer that had one from the old process, or that may
    /// need one now. `connected` has the gossip addresses of the balancers that have accepted it.
    pub(crate) fn check_tunnels(&self, roster: &Roster, connected: &BTreeSet<SocketAddr>) -> Result<(), Failure> {
        let is_needed = |address: &SocketAddr| self.tunnels.as_ref().is_none_or(|old| old.contains(address));
        let is_missing = |(_, address): &(&NodeName, SocketAddr)| is_needed(address) && !connected.contains(address);

        match self.running_balancers(roster).find(is_missing) {
            Some((name, address)) => Err(format!(
                "balancer {name} does not accept its tunnel: allow TCP {} to {}",
                address.port(),
                address.ip()
            )
            .into()),
            None => Ok(()),
        }
    }

    /// Returns the name and the gossip address of each running balancer that had the old process's offer.
    fn running_balancers<'a>(&'a self, roster: &'a Roster) -> impl Iterator<Item = (&'a NodeName, SocketAddr)> {
        let is_running = |member: &&Member| member.role == Some(Role::Balancer) && member.state.is_active();
        let named = roster.last_runs().filter(is_running).filter_map(|one| Some((one.name.as_ref()?, one.address)));
        named.filter(|(name, _)| self.balancers.contains(*name))
    }

    /// Checks that no balancer refuses, or cannot reach, an application that worked before the upgrade. After an error,
    /// the caller must not wait and check again, because requests are already failing.
    pub(crate) fn check_feedback(&self, join: &JoinReport) -> Result<(), Failure> {
        self.apps.iter().find_map(|app| obstacle(join, app)).map_or(Ok(()), Err)
    }
}

/// Returns a message that says which balancer has reported that it cannot serve `app`, and why. Returns `None` if none
/// has.
fn obstacle(join: &JoinReport, app: &AppName) -> Option<Failure> {
    let (balancer, problem) = join.offer_problems().find(|(_, problem)| match problem {
        OfferProblem::Refused(name, _) | OfferProblem::Unreachable(name, ..) => name == app,
        OfferProblem::NotFetched(_) => true,
        _ => false,
    })?;
    Some(format!("balancer {balancer} {problem}").into())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use scrimp_model::app::Protocol;
    use scrimp_model::member::Reach;
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    /// Checks an upgrade of a balancer with one backend. `old` is the outcome of the old process's trial, if it has made
    /// one.
    fn check(old: Option<&Outcome>, has_same_tls_settings: bool, new: Option<&Outcome>) -> Result<(), Obstacle> {
        let backend = ([10, 0, 0, 1], 8080).into();
        let roster = Roster::of_one(backend, Protocol::Https, "80".parse().unwrap(), Reach::Responds);
        let pools = Pools::default().next(&roster, &PoolInputs::default(), Instant::now());

        let key = Target::all(&pools)[0].backend.key();
        let outcomes = |outcome: Option<&Outcome>| Outcomes::from_iter(outcome.map(|one| (key.clone(), one.clone())));
        let mut reached = Reached::of(&pools, &HashSet::new(), &[], &outcomes(old));
        reached.has_same_tls_settings = has_same_tls_settings;
        if old.is_none() {
            reached.backends = None;
        }

        reached.check(&pools, &roster, &HashSet::new(), &outcomes(new))
    }

    fn passes(old: Option<&Outcome>, has_same_tls_settings: bool, new: Option<&Outcome>) -> bool {
        check(old, has_same_tls_settings, new).is_ok()
    }

    fn failures() -> [Outcome; 4] {
        [Outcome::AppFails, Outcome::TlsFails, Outcome::PathFails, Outcome::Incompatible]
            .map(|failure| failure(String::new()))
    }

    #[test]
    fn only_a_failure_that_may_end_is_waited_for() {
        let is_final =
            |new: Option<&Outcome>| matches!(check(Some(&Outcome::Works), true, new), Err(Obstacle::Final(_)));
        assert_eq!(failures().each_ref().map(|failure| is_final(Some(failure))), [false, true, false, true]);
        assert!(!is_final(None));
    }

    #[test]
    fn only_a_new_failure_refuses_the_upgrade() {
        let works = Some(&Outcome::Works);
        assert!(passes(works, true, works));
        assert!(!passes(works, true, None));

        for failure in &failures() {
            assert!(!passes(works, true, Some(failure)), "{failure:?}");
            assert!(passes(Some(failure), true, Some(failure)), "{failure:?}");
        }
    }

    #[test]
    fn without_old_trials_only_what_can_be_new_refuses_the_upgrade() {
        let failures = failures();
        assert_eq!(failures.each_ref().map(|failure| passes(None, true, Some(failure))), [true, true, false, false]);
        assert_eq!(failures.each_ref().map(|failure| passes(None, false, Some(failure))), [true, false, false, false]);
    }
}
