//! Reports problems with the settings of applications: backends disagree, a key is unknown, a login server is missing,
//! or a protection can be bypassed. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use scrimp_model::alert::Awaited;
use scrimp_model::app::{LoginServer, PathValues, Transport};
use scrimp_model::member::Roster;
use scrimp_model::name::AppName;
use scrimp_model::share::Owner;
use scrimp_pools::pool::{Pool, Pools, Route};
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

use crate::absent::AwaitedNodes;

/// The problem that the backends of a route have different values for a key. It is shown only after 10 minutes, because
/// differences are normal during a deploy.
const BACKENDS_DIFFER: Kind = Kind::new("backends-differ", Alerting::Never).shown_after(Duration::from_mins(10));

/// The problem that a backend sets an optional key which this balancer's version does not understand. An unknown
/// required key makes the balancer refuse the offer instead.
const UNKNOWN_SETTING: Kind = Kind::new("unknown-setting", Alerting::Never);

/// The problem that any client can forge its IP address, and so bypass the allowlist (`clients`) and the rate limit
/// (`rate`).
const FORGEABLE_CLIENT: Kind = Kind::new("forgeable-client", Alerting::Never);

/// The problem that an application responds with 503, because its login server is missing. Logging is delayed, so that
/// a restart of the login server causes no log line.
const NO_LOGIN_SERVER: Kind =
    Kind::new("no-login-server", Alerting::Shared("login of")).logged_after(Duration::from_secs(10));

/// The problem that `max-body` allows larger request bodies than the balancer can buffer in temporary files.
const BODY_LIMIT: Kind = Kind::new("body-limit", Alerting::Never);

/// The problem that the setting `challenge` has no effect: it decides which queued requests go first, but the
/// application's requests are never queued.
const NO_QUEUE: Kind = Kind::new("no-queue", Alerting::Never);

/// Sets the problems with the settings of the applications in `pools`.
pub(super) fn set(board: &Board, roster: &Roster, pools: &Pools, awaited: &AwaitedNodes) {
    let login_problems = missing_login_servers(pools).into_iter();

    board.set(BACKENDS_DIFFER, differences(pools));
    board.set(UNKNOWN_SETTING, unknown_settings(roster, pools));
    board.set(FORGEABLE_CLIENT, forgeable(pools));
    board.set(NO_LOGIN_SERVER, login_problems.map(|problem| problem.unconfirmed(!awaited.is_empty())));
    board.set(BODY_LIMIT, body_conflicts(pools));
    board.set(NO_QUEUE, idle_challenges(pools));
}

/// Returns one problem for each application whose setting `challenge` has no effect. That setting prioritizes queued
/// requests, but the application's requests are never queued.
fn idle_challenges(pools: &Pools) -> Vec<Problem> {
    let problem = |pool: &Pool| {
        let app = &pool.app;
        if !pool.all_backends().any(|backend| backend.settings.has_challenge()) {
            return None;
        }

        let (cause, fix) = match pool.all_backends().find(|backend| backend.limits.connections.is_none()) {
            Some(backend) => (format!("its backend {} has no limit", backend.node_name), "set `connections` there too"),
            None if pools.settings.lacks_queue => ("no request may wait".to_owned(), "remove lb.hold = \"0s\""),
            None => return None,
        };

        let text = format!("`challenge` of application {app} has no effect, because {cause}");
        Some((app.clone(), Problem::new(app, text).with_fix(fix).owned_by(pool.owner)))
    };

    pools.routes.iter().filter_map(|route| problem(&route.pool)).collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Returns one problem for each application whose login server is ambiguous or unavailable.
fn missing_login_servers(pools: &Pools) -> Vec<Problem> {
    let mut needed = BTreeMap::new();
    for Route { pool, .. } in &pools.routes {
        let servers = pool.rules.iter().flat_map(|table| table.entries()).filter_map(|values| values.auth.as_ref());
        needed.extend(servers.map(|server| ((&pool.app, server), pool.owner)));
    }

    let problem = |((app, server), owner): ((&AppName, &LoginServer), Owner)| {
        let LoginServer::At(domain) = server else {
            let text =
                format!("{app} returns 503, because equally many of its backends specify different login servers");
            let problem = Problem::new(app, text).with_fix("give all of them the same `auth`");
            return Some((app.clone(), problem.owned_by(owner)));
        };

        let (state, fix) = match pools.login_server(domain) {
            None => ("no application offers", "start an application with exactly this domain and `auth-path`"),
            Some(pool) if pool.all_backends().any(|backend| backend.settings.auth_path.is_some()) => return None,
            Some(_) => ("has no ready backend", "see its state with `scrimp apps`"),
        };
        let text = format!("{app} needs the login server {domain}, which {state}");
        Some((app.clone(), Problem::new(app, text).with_fix(fix).owned_by(owner)))
    };

    let problems: BTreeMap<_, _> = needed.into_iter().filter_map(problem).collect();
    let site = |app: AppName| pools.routes.iter().find(|route| route.pool.app == app).map(Route::site_name);
    problems.into_iter().map(|(app, problem)| problem.awaits(site(app).map(Awaited::site))).collect()
}

/// Returns one problem for each application whose `max-body` is larger than this balancer can buffer.
fn body_conflicts(pools: &Pools) -> Vec<Problem> {
    let conflicts = pools.endpoints.iter().filter_map(|((app, _), endpoint)| {
        Some((app, endpoint.settings.body_conflict(pools.settings.buffered_bytes_max?)?))
    });
    let problem = |(app, text): (&AppName, String)| Problem::new(app, format!("application {app}: {text}"));
    conflicts.collect::<BTreeMap<_, _>>().into_iter().map(problem).collect()
}

/// Returns one problem for each application whose backends disagree about the value of a key.
pub(crate) fn differences(pools: &Pools) -> Vec<Problem> {
    let mut keys: BTreeMap<&AppName, BTreeSet<&str>> = BTreeMap::new();
    for Route { pool, transport, .. } in &pools.routes {
        if let Some(rules) = pool.rules.as_ref().filter(|rules| !rules.differences.is_empty()) {
            keys.entry(&pool.app).or_default().extend(rules.differences.iter().map(String::as_str));
        } else if *transport != Transport::Http {
            let mut lists = pool.all_backends().map(|backend| &backend.settings.root.clients);
            if lists.next().is_some_and(|first| lists.any(|list| list != first)) {
                keys.entry(&pool.app).or_default().insert("clients");
            }
        }
    }

    let problem = |(app, keys): (&AppName, BTreeSet<&str>)| {
        Problem::new(app, format!("the backends of application {app} differ in {}", Vec::from_iter(keys).join(", ")))
            .with_fix("give all of them the same values (`scrimp explain URL` shows those in use)")
    };
    keys.into_iter().map(problem).collect()
}

/// Returns one problem for each application and node with settings that this balancer does not understand, and ignores.
fn unknown_settings(roster: &Roster, pools: &Pools) -> Vec<Problem> {
    let mut problems = BTreeMap::new();
    for ((app, _), endpoint) in &pools.endpoints {
        if endpoint.settings.unknown_tags(false).next().is_none() {
            continue;
        }

        let subject = format!("{app} of {}", endpoint.node_name);
        let versions = super::versions_suffix(roster, endpoint.node);
        let text = format!(
            "application {subject} is served without a setting that this balancer's version does not \
             understand{versions}"
        );

        let fix = "upgrade scrimp on the balancer (`scrimp deploy` on the backend prints the setting's name)";
        let problem = Problem::new(&subject, text).with_fix(fix);
        problems.insert(subject, problem);
    }
    problems.into_values().collect()
}

/// Returns one problem for each application that relies on the client's address while `lb.trusted-proxies` trusts every
/// address. Any client can then forge its address.
fn forgeable(pools: &Pools) -> Vec<Problem> {
    let needs_address = |values: &PathValues| values.clients.is_some() || values.rate.is_some();
    let is_affected = |route: &&Route| {
        pools.settings.trusts_any_proxy
            && route.pool.rules.as_ref().is_some_and(|rules| rules.entries().any(needs_address))
    };
    let apps: BTreeSet<&AppName> = pools.routes.iter().filter(is_affected).map(|route| &route.pool.app).collect();

    let problem = |app: &AppName| {
        let text = format!(
            "lb.trusted-proxies has 0.0.0.0/0 or ::/0, so any client can bypass `clients` and `rate` of application \
             {app}"
        );
        Problem::new(app, text).with_fix("list only the addresses of your proxies in lb.trusted-proxies")
    };
    apps.into_iter().map(problem).collect()
}
