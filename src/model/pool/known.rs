//! The HTTP routes that a balancer has known, as text for its next process.
//!
//! A new process knows no offer of a backend that does not answer. It keeps these routes without backends, so that their
//! clients wait and then get 503. They would otherwise get 404, or the answer of an application with a broader route.
//!
//! Each route is one line: port, host, path, application, trust, end and nodes. The end is a Unix time, or `-` for a route
//! that a member offers. The word `maintenance` may follow.
//!
//! ```text
//! 80 shop.example /api shop unlimited - web-1,web-2
//! ```

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::claims::MAINTENANCE_KEPT;
use super::{AutoHttps, Ejection, Pool, Pools, Route};
use crate::app::{PolicyName, Transport};
use crate::balance::Balancer;
use crate::name::{AppName, DomainPattern, NodeName};

/// Time for which a route stays while its nodes are not heard. The routes of a node that is down stay as long.
const KEPT: Duration = Duration::from_secs(3600);
/// Maximum number of routes in the text.
const ROUTES_MAX: usize = 10_000;
/// Maximum number of nodes in a line.
const NODES_MAX: usize = 8;

/// The end of the line of a route in maintenance.
const MAINTENANCE: &str = " maintenance";

/// The start of this process, by the monotonic clock and by the wall clock.
type Start = (Instant, SystemTime);

impl Pools {
    /// Returns the HTTP routes of members as text. Those of service discovery come from the configuration.
    #[must_use]
    pub fn known_routes(&self, start: Start) -> String {
        let listed: HashSet<&AppName> = self.listed.iter().map(|listed| &listed.app.name).collect();
        let is_saved = |route: &&Route| {
            route.transport == Transport::Http && route.https != AutoHttps::Copy && !listed.contains(&route.pool.app)
        };
        self.routes.iter().filter(is_saved).take(ROUTES_MAX).map(|route| write_line(route, start)).collect()
    }

    /// Returns pools with the routes of [`Pools::known_routes`]. They are only fit for a call of [`Pools::next`]. Skips
    /// invalid lines.
    #[must_use]
    pub fn with_known_routes(text: &str, start: Start) -> Self {
        let mut routes: Vec<Route> = text.lines().filter_map(|line| read_line(line, start)).take(ROUTES_MAX).collect();
        routes.sort_by_cached_key(Route::key);
        routes.dedup_by_key(|route| route.key());
        Self { routes, ..Self::default() }
    }
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn write_line(route: &Route, (start, wall): Start) -> String {
    let host = route.domain.as_ref().map_or_else(|| "*".to_owned(), ToString::to_string);
    let trust = if route.is_limited { "limited" } else { "unlimited" };
    let end = route.ends_at.map(|end| unix_seconds(wall) + end.saturating_duration_since(start).as_secs());
    let end = end.map_or_else(|| "-".to_owned(), |end| end.to_string());
    let nodes: Vec<&str> = route.nodes.iter().take(NODES_MAX).map(NodeName::as_str).collect();
    let mark = if route.pool.drained_since.is_some() { MAINTENANCE } else { "" };
    format!("{} {host} {} {} {trust} {end} {}{mark}\n", route.listen, route.path, route.pool.app, nodes.join(","))
}

fn read_line(line: &str, (start, wall): Start) -> Option<Route> {
    let (line, drained_since) = line.strip_suffix(MAINTENANCE).map_or((line, None), |line| (line, Some(start)));
    let kept = if drained_since.is_some() { MAINTENANCE_KEPT } else { KEPT };
    let fields: Vec<&str> = line.split(' ').collect();
    let [listen, host, path, app, trust, end, nodes] = fields[..] else { return None };
    let domain: Option<DomainPattern> = if host == "*" { None } else { Some(host.parse().ok()?) };
    let is_limited = trust != "unlimited";
    let left = match end {
        "-" => kept,
        end => Duration::from_secs(end.parse::<u64>().ok()?.saturating_sub(unix_seconds(wall))).min(kept),
    };
    let nodes: BTreeSet<NodeName> = nodes.split(',').filter_map(|name| name.parse().ok()).take(NODES_MAX).collect();
    let pool = Pool {
        app: app.parse().ok()?,
        site: domain.clone().filter(|_| is_limited),
        settings: Arc::default(),
        rules: None,
        backends: Vec::new(),
        backups: Vec::new(),
        is_last_resort: false,
        drained_since,
        ejection: Ejection::default(),
        balancer: Balancer::new(PolicyName::default(), &[]),
    };
    Some(Route {
        listen: listen.parse().ok()?,
        transport: Transport::Http,
        domain,
        path: path.parse().ok()?,
        pool: Arc::new(pool),
        nodes: Arc::new(nodes),
        is_limited,
        ends_at: Some(start + left),
        former: None,
        https: AutoHttps::None,
    })
}
