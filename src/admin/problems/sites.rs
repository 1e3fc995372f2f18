//! Gives each site at most one problem, which states the site's domain and the cause. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use scrimp_judge::DEADLINE;
use scrimp_model::Failure;
use scrimp_model::alert::{Awaited, Harm};
use scrimp_model::app::App;
use scrimp_model::member::{Member, Roster};
use scrimp_model::name::{AppName, DomainPattern, NodeName};
use scrimp_model::pass::Origin;
use scrimp_pools::backend::{BackendHealth, ConnectFailure, HealthReason};
use scrimp_pools::outlier::Symptom;
use scrimp_pools::pool::{AutoHttps, Pools, Route, Unreachable};
use scrimp_report::problem::{Alerting, Board, Kind, Problem};
use scrimp_report::{NAMES_MAX, list_names};

use crate::absent::{AwaitedNodes, stopped_routes};

/// The problem that a site has no ready backend. Neither it nor [`LAST_RESORT`] is logged, because
/// [`scrimp_report::changes::routes`] already logs both changes, together with the backends.
const NO_BACKEND: Kind = Kind::new("no-backend", Alerting::Site(Harm::Down)).not_logged();
const LAST_RESORT: Kind = Kind::new("last-resort", Alerting::Site(Harm::Down)).not_logged();
const MACHINE_DOWN: Kind = Kind::new("machine-down", Alerting::Never).not_logged();
/// The problem that the route of a site has expired after scrimp was stopped on its machines.
const STOPPED: Kind = Kind::new("site-stopped", Alerting::Never).not_logged();
const APP_ERRORS: Kind = Kind::new("app-errors", Alerting::Site(Harm::Errors));
const PAGE_ERRORS: Kind = Kind::new("page-errors", Alerting::Site(Harm::Pages));
const OVERLOAD: Kind = Kind::new("overload", Alerting::Site(Harm::Overload));
const MAINTENANCE: Kind = Kind::new("long-maintenance", Alerting::Shared("maintenance of"));

/// A maintenance that lasts longer than this is reported as a problem, because the user may have forgotten to end it.
const MAINTENANCE_MAX: Duration = Duration::from_hours(1);

/// The routes of one application that the same set of machines offers. A staging deployment has the same application
/// name but other machines, and so is a separate site.
pub(crate) struct Site<'a> {
    /// The route with the shortest name.
    pub(crate) route: &'a Route,
    /// The names of the site's routes other than `route`.
    aliases: Vec<String>,
}

/// Groups all routes into sites.
pub(crate) fn all(pools: &Pools) -> Vec<Site<'_>> {
    group(pools.routes.iter().filter(|route| route.https != AutoHttps::Copy).collect(), pools)
}

fn group<'a>(mut routes: Vec<&'a Route>, pools: &Pools) -> Vec<Site<'a>> {
    routes.sort_by_cached_key(|route| {
        (matches!(route.domain, Some(DomainPattern::Wildcard(_))), route.site_name().len())
    });

    let mut sites = BTreeMap::<_, Site<'_>>::new();
    for route in routes {
        // Group by the state of the pool too: two containers on one machine can have the same application name, and
        // only one of them may be down.
        let pool = &route.pool;
        let is_closed = pools.closed_id(route).is_some();
        let state = (pool.backends.is_empty(), pool.is_last_resort, pool.is_in_maintenance(), is_closed);
        let site = sites.entry((&route.pool.app, route.listen, &route.nodes, state));
        site.and_modify(|site| site.aliases.push(route.site_name()))
            .or_insert_with(|| Site { route, aliases: Vec::new() });
    }
    sites.into_values().collect()
}

/// Diagnoses `sites`, and puts their problems on the `board` that the status shows. Returns the machines that are down
/// and that these problems already give as their cause.
pub(super) fn set<'a>(
    board: &Board,
    sites: &[Site<'_>],
    roster: &'a Roster,
    pools: &Pools,
    awaited: &AwaitedNodes,
    now: Instant,
) -> Vec<&'a NodeName> {
    let vanished = roster.vanished();
    let unreachable = pools.unreachable();
    let mut site_problems = Vec::new();
    let mut sites_by_dead_nodes: BTreeMap<Vec<&NodeName>, Vec<&Site<'_>>> = BTreeMap::new();
    let mut reported_nodes = Vec::new();

    for site in sites {
        // Blame a site's outage on dead machines only if all its machines are dead. If one still runs, the cause lies
        // on that one.
        let down: Vec<&NodeName> = vanished.iter().filter_map(|member| site.name_if_backend(member)).collect();
        let are_all_down = !down.is_empty() && site.route.nodes.iter().all(|node| down.contains(&node));
        let is_awaited = awaited.may_serve(site.route);

        if let Some(since) = site.route.pool.drained_since
            && site.route.pool.is_in_maintenance()
        {
            if now >= since + MAINTENANCE_MAX {
                site_problems.push((MAINTENANCE, site.long_maintenance(roster).unconfirmed(is_awaited)));
            }
        } else if are_all_down && site.is_down(pools) {
            sites_by_dead_nodes.entry(down.clone()).or_default().push(site);
            reported_nodes.extend(down.into_iter().take(NAMES_MAX));
        } else {
            let diagnosis = site.diagnose(roster, pools, &unreachable, now);
            site_problems.extend(diagnosis.map(|(kind, problem)| (kind, problem.unconfirmed(is_awaited))));
        }
    }

    // List the problems of dead machines first, because they may have caused the other problems.
    let mut problems = dead_machine_problems(sites_by_dead_nodes);
    problems.extend(site_problems);

    for (app, pool) in &pools.internal {
        if pool.drained_since.is_some_and(|since| now >= since + MAINTENANCE_MAX) {
            let text = format!("the internal application {app} has been in maintenance for more than an hour");
            let problem = Problem::new(app, text).with_fix("run `scrimp undrain` on its machine");
            problems.push((MAINTENANCE, problem.awaits(Awaited::site(format!("application {app}")))));
        }
    }

    for kind in [MACHINE_DOWN, NO_BACKEND, LAST_RESORT, APP_ERRORS, PAGE_ERRORS, OVERLOAD, MAINTENANCE] {
        board.set(kind, problems.extract_if(.., |(other, _)| *other == kind).map(|(_, problem)| problem));
    }
    reported_nodes
}

/// Sets a problem for each site that has lost its route, because scrimp was stopped on its machines.
pub(super) fn set_stopped(board: &Board, roster: &Roster, pools: &Pools, awaited: &AwaitedNodes, now: Instant) {
    let problem = |site: &Site<'_>| {
        let text =
            format!("{site} has no ready backend: scrimp was stopped on {}", list_names(site.route.nodes.iter()));
        let fix = "start scrimp there, or wait an hour if the site was stopped on purpose";
        site.problem(text).with_fix(fix)
    };
    board.set(STOPPED, group(stopped_routes(roster, pools, awaited, now), pools).iter().map(problem));
}

/// Returns the problems of sites whose machines are all down. Each site gets its own problem, for its alert. If several
/// sites have lost the same machines, the status shows one problem for those machines instead.
fn dead_machine_problems(sites_by_dead_nodes: BTreeMap<Vec<&NodeName>, Vec<&Site<'_>>>) -> Vec<(Kind, Problem)> {
    let mut problems = Vec::new();
    for (nodes, sites) in sites_by_dead_nodes {
        let has_several = sites.len() > 1;
        for site in &sites {
            problems.push((NO_BACKEND, site.problem(outage(&nodes, &[site])).quoted(has_several)));
        }
        if has_several {
            problems.push((MACHINE_DOWN, Problem::new(list_names(nodes.iter()), outage(&nodes, &sites))));
        }
    }
    problems
}

/// Returns the error that `sites` are unavailable because all their `nodes` are down.
fn outage(nodes: &[&NodeName], sites: &[&Site<'_>]) -> Failure {
    let are = if nodes.len() == 1 { "is" } else { "are" };
    let does = if sites.len() == 1 { "does" } else { "do" };
    let text = format!("{} {are} down, so {} {does} not respond", list_names(nodes.iter()), list_names(sites.iter()));
    Failure::new(text, "check the machine, and start scrimp there")
}

/// Whether the roster knows that the machine `node` has the cluster key, so that `scrimp revoke` refuses it.
fn has_cluster_key(roster: &Roster, node: &NodeName) -> bool {
    let runs = roster.members.iter().filter(|member| member.name.as_ref() == Some(node));
    runs.filter_map(|member| member.pass.as_ref()).any(|pass| pass.origin == Origin::ClusterKey)
}

impl Site<'_> {
    /// Whether the application `app` on the machine `node` is one of this site's backends.
    pub(crate) fn has(&self, app: &AppName, node: &NodeName) -> bool {
        self.route.pool.app == *app && self.route.nodes.contains(node)
    }

    /// Returns the name of `member` if it has offered this site. Checks the member's own offer where that is known,
    /// because the route remembers only the last machines that offered it.
    fn name_if_backend<'a>(&self, member: &'a Member) -> Option<&'a NodeName> {
        let Route { pool, domain, nodes, .. } = self.route;
        let is_site = |app: &App| app.name == pool.app && domain.iter().all(|domain| app.domains.contains(domain));
        let name = member.name.as_ref()?;

        let has_offered = match &member.offer {
            Some(offer) => offer.apps.iter().any(|(app, _)| is_site(app)),
            None => nodes.contains(name),
        };
        has_offered.then_some(name)
    }

    /// Creates a problem of this site.
    fn problem(&self, text: impl Into<Failure>) -> Problem {
        let app = &self.route.pool.app;
        let name = self.route.site_name();
        let subject = match name.strip_prefix("application ") {
            Some(without_domain) => without_domain.to_owned(),
            None => format!("{app} at {name}"),
        };
        Problem::new(subject, text).owned_by(self.route.pool.owner).alerts_as(&name).awaits(Awaited::site(name))
    }

    /// Whether this site has no backend that is healthy or busy.
    fn is_down(&self, pools: &Pools) -> bool {
        self.route.pool.backends.iter().all(|backend| pools.seems_gone(backend))
    }

    /// Returns the unreachable backend whose error the site's problem quotes as its cause. `None` unless the site is
    /// down.
    pub(super) fn cause<'a>(&self, pools: &Pools, unreachable: &'a [Unreachable]) -> Option<&'a Unreachable> {
        let is_cause = |backend: &&Unreachable| {
            backend.failure != ConnectFailure::Silent && self.has(&backend.app, &backend.node_name)
        };

        let cause = unreachable.iter().find(is_cause)?;
        (self.route.pool.is_last_resort && self.is_down(pools)).then_some(cause)
    }

    /// Returns one of this site's machines on which scrimp does not run. Only for such a machine may a suggested fix suggest
    /// `scrimp revoke`, which would take all other sites of a running machine offline.
    fn absent_node(&self, roster: &Roster) -> Option<&NodeName> {
        let runs_on = |member: &Member, node| member.name.as_ref() == Some(node) && member.is_running();
        self.route.nodes.iter().find(|node| !roster.members.iter().any(|member| runs_on(member, *node)))
    }

    fn long_maintenance(&self, roster: &Roster) -> Problem {
        let fix = match (self.absent_node(roster), self.route.nodes.first()) {
            (Some(node), _) if !has_cluster_key(roster, node) => {
                format!("run `scrimp undrain` on {node}, or `scrimp revoke --force` if that is gone for good")
            }
            (Some(node), _) | (None, Some(node)) => format!("run `scrimp undrain` on {node}"),
            (None, None) => "run `scrimp undrain` on its machine".to_owned(),
        };
        self.problem(format!("{self} has been in maintenance for more than an hour")).with_fix(fix)
    }

    /// Returns the suggested fix for a site that has no ready backend.
    fn no_backend_fix(&self, roster: &Roster, pools: &Pools) -> String {
        if let Some(id) = pools.closed_id(self.route) {
            return format!(
                "it is protected, so it stays closed. Start its application again, or run `scrimp open {id}` to send its \
                 requests to another application, without that protection"
            );
        }

        let is_offered = self.route.ends_at.is_none();
        match (self.absent_node(roster), self.route.nodes.first()) {
            (Some(node), _) if !is_offered && has_cluster_key(roster, node) => {
                format!("start it on {node}, or wait an hour if it was stopped on purpose")
            }
            (Some(node), _) if !is_offered => {
                format!("start it on {node}, or run `scrimp revoke --force {node}` if that is gone for good")
            }
            (None, Some(node)) if !is_offered => {
                format!("{node} runs, but no longer offers it: check the configuration and the containers there")
            }
            _ => "run `scrimp status` on its machines, which `scrimp apps` lists".to_owned(),
        }
    }

    /// Returns the most severe problem of this site, or `None` if it has none.
    fn diagnose(
        &self,
        roster: &Roster,
        pools: &Pools,
        unreachable: &[Unreachable],
        now: Instant,
    ) -> Option<(Kind, Problem)> {
        let Route { pool, domain, .. } = self.route;
        let subject = match domain {
            Some(_) => format!("{self} does not respond: application {}", pool.app),
            None => self.to_string(),
        };

        if pool.backends.is_empty() {
            let fix = self.no_backend_fix(roster, pools);
            return Some((NO_BACKEND, self.problem(format!("{subject} has no ready backend")).with_fix(fix)));
        }

        if self.is_down(pools) {
            let text = format!("{subject} has no backend that responds to this balancer");
            let problem = match self.cause(pools, unreachable) {
                Some(cause) => self.problem(Failure::from(cause).context(text)),
                None => self.problem(text),
            };
            let fix = "check that the application runs, and that this balancer can reach it";
            return Some((LAST_RESORT, problem.with_fix(fix)));
        }

        let symptoms = pools.findings.symptoms.iter().filter(|((app, node), _)| self.has(app, node));
        let worst =
            symptoms.min_by_key(|(_, symptom)| *symptom).map(|((_, node), symptom)| self.describe(symptom, node));

        // Report that all backends are stuck if outlier detection has found nothing, or only a single failing page,
        // which is less severe. Prefer any other symptom, because it is more specific.
        if worst.as_ref().is_none_or(|(kind, _)| *kind == PAGE_ERRORS)
            && let Some(problem) = self.stuck(pools, now)
        {
            return Some((APP_ERRORS, problem));
        }
        worst
    }

    /// Returns a problem if all backends of this site have been busy for at least [`DEADLINE`].
    fn stuck(&self, pools: &Pools, now: Instant) -> Option<Problem> {
        let backends = &self.route.pool.backends;
        let conditions = || backends.iter().filter_map(|backend| Some(pools.endpoints.get(&backend.key())?.condition));
        if !conditions().all(|condition| condition.health() == BackendHealth::Busy && now >= condition.since + DEADLINE)
        {
            return None;
        }

        let nodes = list_names(backends.iter().map(|backend| &backend.node_name));
        if conditions().all(|condition| condition.reason == HealthReason::CheckTimesOut) {
            let text = format!("the health check of {self} does not respond in time: its timeout is at most 2 s");
            let fix = format!("run `scrimp status` on {nodes}, and check what the page of `health` waits for");
            return Some(self.problem(text).with_fix(fix));
        }

        let problem = self.problem(format!("{self} does not respond in time"));
        Some(problem.with_fix(format!("check whether it is busy or stuck on {nodes}")))
    }

    fn describe(&self, symptom: &Symptom, node: &NodeName) -> (Kind, Problem) {
        let read_log = "read `scrimp errors` and its log, and check its last deploy and the services that it needs";
        let (kind, text, fix) = match symptom {
            Symptom::SmokeTestFails(page) => (APP_ERRORS, format!("is failing: {page}"), read_log),
            Symptom::SmokeTestHangs(page) => (APP_ERRORS, format!("does not respond in time: {page}"), read_log),
            Symptom::PageFails(page, _) => (PAGE_ERRORS, format!("is failing: {page}"), read_log),
            Symptom::Full { percent, has_challenge } => {
                let fix = match has_challenge {
                    true => "if these clients are not crawlers, add a backend or raise `connections`",
                    false => "set `challenge = true`, so that visitors go before crawlers, or add a backend",
                };
                (OVERLOAD, format!("is overloaded: {percent} % of requests found no room"), fix)
            }
            Symptom::PilingUp { percent } => (
                OVERLOAD,
                format!("is overloaded: {node} serves {percent} % of its requests in time, and the others pile up"),
                "set `connections` to about twice its threads and `challenge = true`, or add a backend",
            ),
        };

        let problem = self.problem(format!("{self} {text}")).with_fix(fix);
        match symptom {
            Symptom::PageFails(_, Some(page)) => (kind, problem.awaits(Awaited::Page(page.clone()))),
            // A page without a name cannot be recognized later, so the best evidence is any response of the site.
            Symptom::PageFails(_, None) => (kind, problem.awaits(Awaited::Response(self.route.site_name().into()))),
            _ => (kind, problem),
        }
    }
}

/// Shows a site like `example.com (and www.example.com)`.
impl fmt::Display for Site<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.route.site_name())?;
        if self.aliases.is_empty() { Ok(()) } else { write!(f, " (and {})", list_names(self.aliases.iter())) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn maintenance_causes_an_alert_after_an_hour() {
        let board = Board::default();
        let began = Instant::now();
        let mut pools =
            Pools::with_known_routes("80 http * / shop unlimited - web-1 0 0", (began, SystemTime::UNIX_EPOCH));
        pools.internal.insert("db".parse().unwrap(), std::sync::Arc::clone(&pools.routes[0].pool));
        let roster = Roster { cluster: "c".parse().unwrap(), me: Default::default(), members: Vec::new() };

        let alerts = [59, 60].map(|minutes| {
            let now = began + Duration::from_mins(minutes);
            set(&board, &all(&pools), &roster, &pools, &AwaitedNodes::default(), now);
            board.findings(&"lb".parse().unwrap(), now).len()
        });
        assert_eq!(alerts, [0, 2]);
    }
}
