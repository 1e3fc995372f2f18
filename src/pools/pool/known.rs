//! The routes that a balancer knows, as text for its next process, the other balancers and the seed stores.
//!
//! A restarted balancer gets no offer from a backend that is down, and so would not know its routes. It therefore keeps
//! the saved routes, without backends, so that their clients wait and then get 503. They would otherwise get 404, or
//! the response of an application with a broader route.
//!
//! Each route is one line: port, transport, host, path, application, `limited` or `unlimited` (`Route::is_limited`),
//! expiry time, nodes, state and [`Route::confirmed_at`]. Times are Unix times. The expiry time is `-` for a route that
//! a member offers, and `expired` for one of [`Pools::expired`] that ended an hour ago or earlier.
//! The state is `served`, `outage`, or the time at which its backends were drained for maintenance. A
//! route that is or was protected has one more word: see `protected.rs`. A later version may append words.
//!
//! ```text
//! 80 http shop.example /api shop unlimited - web-1,web-2 served 1798761600
//! ```
//!
//! A balancer that has its own routes adopts no shared route that would close a path that it serves.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use scrimp_model::app::{PolicyName, Transport};
use scrimp_model::member::Roster;
use scrimp_model::name::{AppName, DomainPattern, NodeName};
use scrimp_model::share::{KeyOwner, keep_fairly};

use super::claims::{MAINTENANCE_KEPT, RouteKey};
use super::{AutoHttps, Ejection, Pool, Pools, Route, primary, workers};
use crate::balance::Balancer;

/// How long a balancer keeps a saved route without hearing from the nodes that offered it. The routes of a node that is
/// down are kept equally long.
pub(super) const KEPT: Duration = Duration::from_secs(3600);

/// Maximum number of routes that are serialized or parsed.
pub(super) const ROUTES_MAX: usize = 10_000;

/// The number of words that each line of a route has.
pub(super) const FIELDS: usize = 10;

/// Maximum number of node names in the line of one route.
const NODES_MAX: usize = 8;

/// The start of this process, by the monotonic clock and by the wall clock.
pub(super) type Start = (Instant, SystemTime);

impl Pools {
    /// Serializes the state of each database's primary election, the workers, and the routes that members offer. Leaves
    /// out the routes from service discovery, because they come from each balancer's configuration.
    #[must_use]
    pub fn known_routes(&self, start: Start) -> String {
        let listed: HashSet<&AppName> = self.listed.iter().map(|listed| &listed.app.name).collect();
        let is_saved = |route: &&Route| route.https != AutoHttps::Copy && !listed.contains(&route.pool.app);

        let current = self.routes.iter().map(|route| (route, false));
        let all = current.chain(self.expired.iter().map(|route| (route, true))).filter(|(route, _)| is_saved(route));
        let mut saved = Vec::from_iter(all);
        keep_fairly(&mut saved, ROUTES_MAX, |(route, _)| route.pool.owner);

        let with_line: Vec<&Route> = saved.iter().map(|(route, _)| *route).collect();
        let protections = self.protections.other_lines(&with_line, |app| listed.contains(app));
        let routes = saved.into_iter().map(|(route, has_expired)| write_line(self, route, has_expired, start));
        let routes = routes.chain([protections]);
        std::iter::once(self.elections.to_string()).chain(self.workers.lines(start)).chain(routes).collect()
    }
}

/// Parses the result of [`Pools::known_routes`], for [`Pools::next_with`]. Skips invalid lines. Also skips a route that
/// adds no information because `roster` has the offers of all its nodes, unless its backends were all unreachable or
/// drained.
#[must_use]
pub fn read_known_routes(text: &str, roster: &Roster, start: Start, now: Instant) -> Vec<Route> {
    let heard = roster.members.iter().filter(|member| member.offer.is_some());
    let heard: BTreeSet<NodeName> = heard.filter_map(|member| member.name.clone()).collect();

    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).take(ROUTES_MAX);
    let routes = lines.filter_map(|line| read_line(line, start, now));
    let is_informative =
        |route: &Route| route.was_down || route.pool.drained_since.is_some() || !route.nodes.is_subset(&heard);
    routes.filter(is_informative).collect()
}

/// Whether this version can read a line of [`Pools::known_routes`]: a route, a worker or the election of a database.
#[must_use]
pub fn is_known_routes_line(line: &str, start: Start) -> bool {
    let (now, _) = start;
    parse_line(line, start, now).is_some()
        || workers::read_line(line, start, now).is_some()
        || primary::line::is_known(line)
}

/// Adds the `learned` routes, which other balancers or an earlier process have saved, to the routes of a balancer's `own`
/// pools. If both have the same route to the same application, [`supersedes`] decides which version is kept.
pub(super) fn merge<'a>(own: &'a Pools, learned: &'a [Route], now: Instant) -> BTreeMap<RouteKey, &'a Route> {
    let own = own.expired.iter().chain(&own.routes);
    let mut merged: BTreeMap<RouteKey, &Route> = own.map(|route| (route.key(), route)).collect();

    for other in learned {
        let known = merged.entry(other.key()).or_insert(other);
        let is_same_app = known.pool.app == other.pool.app;

        // An expired route matters only if it contradicts a maintenance. Otherwise it gives way to one that still exists.
        let gives_way = known.has_expired(now) && !other.has_expired(now);
        let contradicts = is_same_app && other.pool.drained_since.is_some();
        if (gives_way && !contradicts) || (is_same_app && supersedes(other, known)) {
            *known = other;
        }
    }
    merged
}

/// Whether the `learned` version of a route should replace the `known` one, because it has newer knowledge about its
/// machines and its maintenance: see [`Route::confirmed_at`].
fn supersedes(learned: &Route, known: &Route) -> bool {
    let is_confirmed_after = |route: &Route, time: Instant| route.confirmed_at.is_some_and(|at| is_before(time, at));
    let is_newer_than = |route: &Route, other: &Route| match other.confirmed_at {
        Some(time) => is_confirmed_after(route, time),
        None => route.confirmed_at.is_some(),
    };
    let is_newer = is_newer_than(learned, known);

    match (known.pool.drained_since, learned.pool.drained_since) {
        // The earlier start of a maintenance counts, unless the route has changed since then.
        (Some(known_since), Some(since)) if is_before(since, known_since) => !is_confirmed_after(known, since),
        (Some(known_since), Some(_)) => is_newer && is_confirmed_after(learned, known_since),
        // All machines of the learned route were seen drained here, so it matters only if they have served since.
        (Some(since), None) if learned.nodes.is_subset(&known.nodes) => is_newer && is_confirmed_after(learned, since),
        // The learned route has a machine that was not seen drained here. If neither version is newer, an outage wins.
        (Some(_), None) => is_newer || (learned.was_down && !is_newer_than(known, learned)),
        (None, Some(since)) => {
            let is_drained_since = known.confirmed_at.is_none_or(|at| is_before(at, since));
            is_newer || (is_drained_since && known.nodes.is_subset(&learned.nodes))
        }
        // While members offer the route, this balancer sees for itself which ones they are.
        (None, None) => is_newer && known.ends_at.is_some() && known.nodes != learned.nodes,
    }
}

/// Returns the entry of [`Pools::expired`] for `route`, which misses `nodes`. It holds no backends and no settings.
pub(super) fn expired(route: &Route, nodes: BTreeSet<NodeName>, now: Instant) -> Route {
    let pool = Arc::new(empty_pool(route.pool.app.clone(), route.pool.site.clone(), &nodes));
    let ends_at = Some(route.ends_at.map_or(now, |end| end.min(now)));
    Route { pool, nodes: Arc::new(nodes), ends_at, former: None, https: AutoHttps::None, ..route.clone() }
}

fn empty_pool(app: AppName, site: Option<DomainPattern>, nodes: &BTreeSet<NodeName>) -> Pool {
    let key = nodes.first().map_or(KeyOwner::BALANCER, |node| KeyOwner::named(node.as_str()));
    Pool {
        owner: key.site(&app),
        app,
        site,
        settings: Arc::default(),
        rules: None,
        backends: Vec::new(),
        backups: Vec::new(),
        is_last_resort: false,
        drained_since: None,
        ejection: Ejection::default(),
        balancer: Balancer::new(PolicyName::default(), &[]),
    }
}

/// Whether `one` is more than a second before `other`. A smaller difference may be a rounding error, because saved
/// routes have only whole seconds.
pub(super) fn is_before(one: Instant, other: Instant) -> bool {
    one + Duration::from_secs(1) < other
}

/// Formats `time` as a Unix time in seconds. It may lie before or after the start of this process.
pub(super) fn write_time(time: Instant, (start, wall): Start) -> String {
    let base = wall.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let after_start = time.saturating_duration_since(start).as_secs();
    let before_start = start.saturating_duration_since(time).as_secs();
    (base + after_start).saturating_sub(before_start).to_string()
}

/// Parses a Unix time in seconds. Returns `None` if `word` is not a number, or out of range.
pub(super) fn read_time(word: &str, (start, wall): Start) -> Option<Instant> {
    let base = wall.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    start.checked_add(Duration::from_secs(word.parse().ok()?))?.checked_sub(Duration::from_secs(base))
}

/// Formats the first six words of a route's line.
pub(super) fn write_head((listen, transport, domain, path): &RouteKey, app: &AppName, is_limited: bool) -> String {
    let host = domain.as_ref().map_or_else(|| "*".to_owned(), ToString::to_string);
    let trust = if is_limited { "limited" } else { "unlimited" };
    format!("{listen} {} {host} {path} {app} {trust}", transport.as_str())
}

/// Formats the first [`NODES_MAX`] of a route's nodes as one word.
pub(super) fn write_nodes<'a>(nodes: impl Iterator<Item = &'a NodeName>) -> String {
    Vec::from_iter(nodes.take(NODES_MAX).map(NodeName::as_str)).join(",")
}

fn write_line(pools: &Pools, route: &Route, has_expired: bool, start: Start) -> String {
    let pool = &route.pool;
    let head = write_head(&route.key(), &pool.app, route.is_limited);
    let [end, confirmed] =
        [route.ends_at, route.confirmed_at].map(|time| time.map_or_else(|| "-".to_owned(), |at| write_time(at, start)));
    let end = if has_expired && !route.has_ended_recently(start.0) { "expired" } else { end.as_str() };
    let nodes = write_nodes(route.nodes.iter());

    let state = match pool.drained_since {
        Some(since) => write_time(since, start),
        None if pool.backends.iter().all(|backend| pools.seems_gone(backend)) => "outage".to_owned(),
        None => "served".to_owned(),
    };

    format!("{head} {end} {nodes} {state} {confirmed}{}\n", pools.protections.suffix(route))
}

/// Parses the line of one route into a route without backends. Returns `None` if the line is invalid, or is a
/// maintenance that has expired.
pub(super) fn read_line(line: &str, start: Start, now: Instant) -> Option<Route> {
    let route = parse_line(line, start, now)?;
    let is_expired_maintenance = route.has_expired(now) && route.pool.drained_since.is_some();
    if is_expired_maintenance { None } else { Some(route) }
}

pub(super) fn parse_line(line: &str, start: Start, now: Instant) -> Option<Route> {
    let fields: Vec<&str> = line.split(' ').collect();
    let [listen, transport, host, path, app, trust, end, nodes, state, confirmed, ..] = fields[..] else { return None };

    let domain: Option<DomainPattern> = if host == "*" { None } else { Some(host.parse().ok()?) };
    let is_limited = trust != "unlimited";

    let drained_since = read_time(state, start).map(|since| since.min(now));
    let latest = now + if drained_since.is_some() { MAINTENANCE_KEPT } else { KEPT };
    let end = match end {
        "-" => latest,
        "expired" => start.0.min(now).checked_sub(KEPT)?,
        time => read_time(time, start)?.min(latest),
    };

    let nodes: BTreeSet<NodeName> = nodes.split(',').filter_map(|name| name.parse().ok()).take(NODES_MAX).collect();

    let site = if is_limited { domain.clone() } else { None };
    let pool = Pool { drained_since, ..empty_pool(app.parse().ok()?, site, &nodes) };

    Some(Route {
        listen: listen.parse().ok()?,
        transport: [Transport::Http, Transport::Tcp, Transport::Udp]
            .into_iter()
            .find(|known| known.as_str() == transport)?,
        domain,
        path: path.parse().ok()?,
        pool: Arc::new(pool),
        nodes: Arc::new(nodes),
        is_limited,
        ends_at: Some(end),
        confirmed_at: read_time(confirmed, start).map(|at| at.min(now)),
        was_down: state == "outage",
        former: None,
        https: AutoHttps::None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_the_known_routes() {
        use scrimp_model::testing::{Growth, check_text};
        let start = (Instant::now(), UNIX_EPOCH);
        let read = |text: &str| {
            Pools { elections: crate::pool::Elections::read(text), ..Pools::with_known_routes(text, start) }
                .known_routes(start)
        };

        let written = read(
            "primary db 3 db-2 db-1 checked,released,contested,shared\n80 http shop.example /api shop unlimited 60 web-1,web-2 outage 0\n",
        );
        assert_eq!(check_text("state-routes", Growth::Lines, &written, |text| Some(read(text))).lines().count(), 2);
    }

    #[test]
    fn format_of_the_known_routes_1() {
        let start = (Instant::now(), UNIX_EPOCH);
        let old = String::from_utf8(scrimp_model::testing::fixture("format-1/state-routes")).unwrap();
        assert!(old.lines().all(|line| is_known_routes_line(line, start)));

        let pools = Pools { elections: crate::pool::Elections::read(&old), ..Pools::with_known_routes(&old, start) };
        assert_eq!(
            pools.known_routes(start),
            "primary db 3 db-2 db-2 shared\n80 http shop.example /api shop unlimited 60 web-1,web-2 outage 0\n"
        );
    }

    #[test]
    fn line_with_a_known_beginning_can_be_unreadable() {
        let start = (Instant::now(), UNIX_EPOCH);
        for line in [
            "primary db three db-2 db-2 ",
            "primary db 3 db!2 db-2 shared",
            "primary db 3 db-2 db-2 later",
            "primary db 3 db-2 db-1 db-2 fals db-1",
            "80 quic * / shop unlimited - web-1 served -",
            "worker jobs",
        ] {
            assert!(!is_known_routes_line(line, start), "{line}");
        }
    }
}
