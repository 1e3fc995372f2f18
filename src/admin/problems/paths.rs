//! Reports problems of the network paths to backends: a missing tunnel, an exposed port, and unencrypted traffic.
//! This module does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use scrimp_model::alert::Awaited;
use scrimp_model::app::AppState;
use scrimp_model::member::Roster;
use scrimp_pools::pool::{Endpoint, EndpointKey, Path, Pools};
use scrimp_report::list_names;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

/// The problem that a backend can only be reached through the tunnel, but has not opened one.
const NO_TUNNEL: Kind = Kind::new("no-tunnel", Alerting::Shared("tunnel of"));

/// The problem that any client on the internet can reach an application directly, bypassing the balancer.
const EXPOSED: Kind = Kind::new("exposed-app", Alerting::Shared("open port of"));

/// The problem that requests to a backend cross a network unencrypted, although `lb.direct` does not allow that.
const UNENCRYPTED: Kind = Kind::new("unencrypted-backend", Alerting::Never);

/// The problem that a member connects to a TCP application across an untrusted network, without the tunnel.
const PLAIN_TCP: Kind = Kind::new("plain-tcp", Alerting::Never);

/// How long the problem [`PLAIN_TCP`] is shown after a member has opened an unencrypted connection. It stays longer
/// while the application has open connections.
const PLAIN_TCP_SHOWN: Duration = Duration::from_hours(1);

/// Time that a backend gets to open its tunnel, after the backend or the balancer has started.
const DIAL_TIME: Duration = Duration::from_secs(3);

/// Updates the status with the problems of the network paths to the backends in `pools`: a missing tunnel, an exposed
/// port, or unencrypted traffic.
pub(super) fn set(board: &Board, roster: &Roster, pools: &Pools, now: Instant) {
    board.set(NO_TUNNEL, without_tunnel(roster, pools, now));
    board.set(EXPOSED, exposed(pools));
    board.set(UNENCRYPTED, unencrypted(pools));
    board.set(PLAIN_TCP, plain_tcp(pools, now));
}

/// Returns one problem for each TCP application to which a member has recently connected without encryption.
fn plain_tcp(pools: &Pools, now: Instant) -> Vec<Problem> {
    let problem = |((app, _), Endpoint { load, .. }): (&EndpointKey, &Endpoint)| {
        let (node, at) = load.remote_member()?;
        let text = format!(
            "{node} connects to {app} at this balancer's port, and scrimp does not encrypt that on the internet"
        );
        let fix = format!("make {app} internal and give {node} a [[use]], or add a private network to lb.direct");

        let is_recent = now.saturating_duration_since(at) < PLAIN_TCP_SHOWN || load.app().open() > 0;
        is_recent.then(|| (app.clone(), Problem::new(app, text).with_fix(fix)))
    };

    pools.endpoints.iter().filter_map(problem).collect::<BTreeMap<_, _>>().into_values().collect()
}

fn without_tunnel(roster: &Roster, pools: &Pools, now: Instant) -> Vec<Problem> {
    let Some(me) = roster.this_node().map(|me| me.address) else { return Vec::new() };
    let is_overdue = |endpoint: &&Endpoint| {
        endpoint.lacks_tunnel()
            && endpoint.condition.app_state == AppState::Ready
            && now.saturating_duration_since(endpoint.condition.since) >= DIAL_TIME
    };
    let problem = |Endpoint { node_name: node, owner, .. }: &Endpoint| {
        let fix = format!("allow TCP {} to {}", me.port(), me.ip());
        let problem = Problem::new(node, format!("{node} has no tunnel")).with_fix(fix).owned_by(*owner);
        (node.clone(), problem.awaits(Awaited::Backend(node.clone())))
    };

    pools.endpoints.values().filter(is_overdue).map(problem).collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Returns one problem for each application and machine with a port that is open to the internet. The subject has no
/// port, so that a deploy to a new port continues the problem, and neither logs it nor alerts again.
fn exposed(pools: &Pools) -> Vec<Problem> {
    let mut open: Vec<_> = pools.exposed.iter().filter_map(|key| pools.endpoints.get_key_value(key)).collect();

    // During a deploy, the old and the new program may both be open. Show the port of the one that stays.
    open.sort_by_key(|(_, endpoint)| endpoint.condition.app_state.is_draining());

    let mut problems = BTreeMap::new();
    for ((app, alias), endpoint) in open {
        let node = &endpoint.node_name;
        let text = format!("{app} is open to the internet at {}", endpoint.shown_address(*alias));
        let problem = Problem::new(format_args!("{app} of {node}"), text)
            .with_fix(format!("make it listen on 127.0.0.1 on {node}"))
            .owned_by(endpoint.owner)
            .alerts_as(app)
            .awaits(Awaited::Backend(node.clone()));
        problems.entry((app, node)).or_insert(problem);
    }
    problems.into_values().collect()
}

/// Returns one problem for each application with backends on the path [`Path::Unencrypted`].
fn unencrypted(pools: &Pools) -> Vec<Problem> {
    let found = pools.endpoints.iter().filter(|(_, endpoint)| endpoint.path == Path::Unencrypted);
    let mut keys: Vec<&EndpointKey> = found.map(|(key, _)| key).collect();
    keys.sort();

    let problem = |keys: &[&EndpointKey]| {
        let key @ (app, _) = *keys.first()?;
        let addresses = list_names(keys.iter().map(|(_, address)| address));
        let text = format!("requests to {app} at {addresses} are not encrypted");

        // Backends from service discovery have no credential, and no tunnel.
        let is_member = pools.endpoints.get(key)?.load.pass().is_some();
        if is_member && let Some(obstacle) = &pools.settings.tunnel_obstacle {
            let text = format!("{text}, because {}", obstacle.description());
            return Some(Problem::new(app, text).with_fix(obstacle.fix().unwrap_or_default()));
        }

        let fix = "run scrimp on that machine, use the protocol https or tls, or add a trusted network to lb.direct";
        Some(Problem::new(app, text).with_fix(fix))
    };
    keys.chunk_by(|a, b| a.0 == b.0).filter_map(problem).collect()
}
