//! Logs what a balancer serves: its routes, and the applications of its backends.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::app::{AppState, Transport};
use scrimp_model::name::{DomainPattern, HTTP_PORT, PathPrefix, Port};
use scrimp_model::share::Owner;
use scrimp_pools::pool::{AutoHttps, Endpoint, EndpointKey, Pool, Pools, Route};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::changes::{self, ChangeLog, Line, SETTLE};
use crate::events::EventLog;
use crate::{ListenReport, list_names};

/// Logs when routes get their first backend or lose their last one, and when applications of backends drain or fail
/// their health checks, until `stop`. `listeners` is `None` in generate mode, where nginx or HAProxy owns the ports.
pub async fn run(
    mut pools: watch::Receiver<Arc<Pools>>,
    mut listeners: Option<watch::Receiver<Arc<Vec<ListenReport>>>>,
    events: Arc<EventLog>,
    stop: CancellationToken,
) {
    let mut route_log = RouteLog::default();
    let mut offer_log = OfferLog::default();

    loop {
        let due = {
            let now = Instant::now();
            let pools = pools.get_and_update();
            let listeners = listeners.as_mut().map(Watched::get_and_update);
            let listeners = listeners.as_ref().map(|listeners| listeners.as_slice());

            let (lines, routes_due) = update_routes(&mut route_log, &pools.routes, listeners, now);
            changes::log(lines, &events);

            let (lines, offers_due) = update_offers(&mut offer_log, &pools, now);
            changes::log(lines, &events);

            [routes_due, offers_due].into_iter().flatten().min()
        };

        let listeners_changed = async {
            match &mut listeners {
                Some(listeners) => listeners.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = pools.changed() => if changed.is_err() { return },
            changed = listeners_changed => if changed.is_err() { return },
            () = sleep_until(due) => {}
            () = stop.cancelled() => return,
        }

        // Wait before logging: opening a port may fail for a moment while its previous owner is closing it.
        if stop.run_until_cancelled(tokio::time::sleep(SETTLE)).await.is_none() {
            return;
        }
    }
}

/// Whether a route is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    Served,
    /// All backends of the route are suspected or down, but get requests anyway.
    LastResort,
    NoBackend,
    Maintenance,
    /// The route's listen port is not open at all addresses. That is reported as a separate problem.
    Closed,
}

type RouteKey = (Port, Transport, Option<DomainPattern>, PathPrefix);
/// The state of a route includes its owner, so that the line about a route that is gone has one too.
type RouteLog = ChangeLog<RouteKey, (Service, Owner)>;

impl Service {
    /// Returns whether and how `route` is served. If `listeners` is `None`, its port is assumed to be open.
    fn of(route: &Route, listeners: Option<&[ListenReport]>) -> Self {
        let is_its_port = |listener: &ListenReport| {
            listener.port == route.listen
                && (listener.transport == Transport::Udp) == (route.transport == Transport::Udp)
        };
        let is_open = listeners
            .is_none_or(|listeners| listeners.iter().any(|listener| is_its_port(listener) && listener.error.is_none()));

        match &*route.pool {
            _ if !is_open => Self::Closed,
            pool if pool.is_in_maintenance() => Self::Maintenance,
            pool if pool.backends.is_empty() => Self::NoBackend,
            pool if pool.is_last_resort => Self::LastResort,
            _ => Self::Served,
        }
    }
}

/// Returns the lines about routes to log now, and when to call this again at the latest.
fn update_routes(
    log: &mut RouteLog,
    routes: &[Route],
    listeners: Option<&[ListenReport]>,
    now: Instant,
) -> (Vec<Line>, Option<Instant>) {
    let key = |route: &Route| (route.listen, route.transport, route.domain.clone(), route.path.clone());

    // Skip the automatic HTTPS copies of routes on port 443: they have the same backends as the originals.
    let routes: Vec<&Route> = routes.iter().filter(|route| route.https != AutoHttps::Copy).collect();
    let states = routes.iter().map(|route| (key(route), (Service::of(route, listeners), route.pool.owner))).collect();

    log.update(states, now, |at, change| {
        let backends = || routes.iter().find(|route| key(route) == *at).map(|route| node_names(&route.pool));
        let (name, on_port) = route_name(at);
        let (_, owner) = change.now.or(change.last)?;
        let [last, now] = [change.last, change.now].map(|state| state.map(|(service, _)| service));

        let line = match (last, now) {
            _ if last == now => None,
            (_, Some(Service::Served)) => Some(Line::good(format!("{name} is served{on_port} by {}", backends()?))),
            (_, Some(Service::LastResort)) => Some(Line::bad(format!(
                "{name}{on_port} has no healthy backend: requests still go to {}, which may not respond",
                backends()?
            ))),
            (_, Some(Service::Maintenance)) => Some(Line::good(format!("{name}{on_port} is in maintenance"))),
            (Some(Service::Served | Service::LastResort | Service::Maintenance), Some(Service::NoBackend) | None) => {
                Some(Line::bad(format!("{name}{on_port} has no backend any more")))
            }
            _ => None,
        };
        Some(line?.owned_by(owner))
    })
}

/// Returns a route's name for the log, and a suffix such as " on port 8080", which may be empty. They are separate so
/// that a verb can go between them.
fn route_name((port, transport, domain, path): &RouteKey) -> (String, String) {
    let path = path.as_str().trim_end_matches('/');
    // Do not mention port 80 in the name of an HTTP route, because such a route also stands for HTTPS on port 443.
    let is_website = *transport == Transport::Http && *port == HTTP_PORT;
    let port = if *transport == Transport::Udp { format!("UDP port {port}") } else { format!("port {port}") };

    match domain {
        Some(domain) if is_website => (format!("{domain}{path}"), String::new()),
        Some(domain) => (format!("{domain}{path}"), format!(" on {port}")),
        None => (format!("{port}{path}"), String::new()),
    }
}

type OfferLog = ChangeLog<EndpointKey, AppState>;

/// Returns the lines about applications of backends to log now, and when to call this again at the latest.
fn update_offers(log: &mut OfferLog, pools: &Pools, now: Instant) -> (Vec<Line>, Option<Instant>) {
    let is_draining = |endpoint: &Endpoint| endpoint.condition.app_state.is_draining();
    let in_use = pools.endpoints.iter().filter(|(_, endpoint)| !is_draining(endpoint));
    let in_use: HashSet<_> =
        in_use.map(|((app, address), endpoint)| (app, endpoint.shown_address(*address).ip(), endpoint.node)).collect();

    // Skip a draining port if the same application has another port in use on that node. That is a deploy, which is
    // logged separately.
    let shown = pools.endpoints.iter().filter(|((app, address), endpoint)| {
        !is_draining(endpoint) || !in_use.contains(&(app, endpoint.shown_address(*address).ip(), endpoint.node))
    });
    let states = shown.map(|(key, endpoint)| (key.clone(), endpoint.condition.app_state.shown()));

    log.update(states.collect(), now, |key, change| {
        let app = &key.0;
        let Endpoint { node_name: node, owner, .. } = pools.endpoints.get(key)?;
        let line = match (change.last, change.now?) {
            (_, AppState::Draining) => Line::good(format!("{node} drains {app}: it gets no new requests")),
            (Some(AppState::Draining), AppState::Ready) => Line::good(format!("{node} offers {app} again")),
            (Some(_), AppState::Ready) => Line::good(format!("{app} of {node} is ready")),
            (Some(AppState::Ready), AppState::Starting) => {
                Line::bad(format!("{app} of {node} fails its health check: `scrimp status` on {node} says why"))
            }
            // Log no other changes of an application's state: the log lines about its member or its route already cover
            // them.
            _ => return None,
        };
        Some(line.about(node).owned_by(*owner))
    })
}

/// Returns the names of a pool's nodes, at most three.
fn node_names(pool: &Pool) -> String {
    list_names(pool.backends.iter().map(|backend| &backend.node_name))
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::Protocol;
    use scrimp_model::member::{Reach, Roster};
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    fn texts(lines: &[Line]) -> Vec<String> {
        lines.iter().map(|line| line.text.clone()).collect()
    }

    #[test]
    fn route_is_served_only_if_its_port_is_open_everywhere() {
        let backend = ([10, 0, 0, 1], 8080).into();
        let mut roster = Roster::of_one(backend, Protocol::Http, Port::new(80).unwrap(), Reach::Responds);
        for member in &mut roster.members {
            member.name = Some("n2".parse().unwrap());
        }
        let pools = Pools::default().next(&roster, &PoolInputs::default(), Instant::now());

        let mut log = RouteLog::default();
        let mut update = |error: Option<&str>| {
            let addresses = vec!["[::]:80".parse().unwrap()];
            let port = Port::new(80).unwrap();
            let error = error.map(str::to_owned);
            let report = ListenReport { port, transport: Transport::Http, addresses, error: error.map(Into::into) };
            texts(&update_routes(&mut log, &pools.routes, Some(&[report]), Instant::now()).0)
        };

        assert_eq!(update(Some("port 80 is taken at 0.0.0.0")), [""; 0]);
        assert_eq!(update(None), ["port 80 is served by n2"]);
    }
}
