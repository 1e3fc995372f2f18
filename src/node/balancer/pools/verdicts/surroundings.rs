//! Finds the [`Surroundings`] of a dry run: the other routes in its domains, the pages that work on other machines, and
//! the hosts without HTTPS.
//!
//! The backend that asks is not trusted. It learns only about the routes that it may serve, and all work has limits.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_health::smoke::{Destination, request_page};
use scrimp_model::app::{App, AppState, Transport};
use scrimp_model::member::Member;
use scrimp_model::name::{AppName, DomainPattern, HTTP_PORT, HTTPS_PORT, PathPrefix, Port};
use scrimp_model::path::RequestPath;
use scrimp_model::rollout::{PlainHost, RemoteRoute, Surroundings, WorkingPage};
use scrimp_model::smoke::{Page, PageResult, Scheme, SmokeTest};
use scrimp_model::wire;
use scrimp_pools::pool::{AutoHttps, Endpoint, Pools, Route};
use scrimp_tunnel::Tunnels;
use tokio::task::JoinSet;

/// Maximum number of hosts for which a dry run gets the other routes.
const HOSTS_MAX: usize = 128;

/// Maximum number of routes in a reply. More would rarely fit into a datagram.
const ROUTES_MAX: usize = 64;

/// Maximum number of pages that one dry run looks up on other machines.
const PAGES_MAX: usize = 16;

/// Maximum encoded size of the hosts without HTTPS in a reply, which must fit into a datagram.
const PLAIN_HOSTS_BYTES_MAX: usize = 320;

/// Delay before a page is requested. A new query cancels the requests of the last one, so this limits their rate.
const PAGE_DELAY: Duration = Duration::from_millis(500);

/// Timeout for a page. The backend waits 10 s for the verdict.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of the surroundings that the pools show, and the requests that find the rest.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) routes: Option<Vec<RemoteRoute>>,
    pub(super) new_apps: Vec<AppName>,
    pub(super) plain_hosts: Vec<PlainHost>,
    pub(super) requests: Vec<PageRequest>,
}

impl Plan {
    /// Sends the requests in the background.
    pub(super) fn start(self, tunnels: &Arc<Tunnels>) -> Search {
        let requests = self.requests.into_iter().map(|request| request.send(Arc::clone(tunnels))).collect();
        let found = Surroundings {
            routes: self.routes,
            working_pages: Vec::new(),
            new_apps: self.new_apps,
            plain_hosts: Some(self.plain_hosts),
        };
        Search { found, requests }
    }
}

/// A [`Plan`] that has started. Dropping it cancels its requests.
pub(super) struct Search {
    found: Surroundings,
    requests: JoinSet<Option<WorkingPage>>,
}

impl Search {
    /// Returns the surroundings, or `None` while a request is open.
    pub(super) fn result(&mut self) -> Option<Surroundings> {
        while let Some(finished) = self.requests.try_join_next() {
            self.found.working_pages.extend(finished.ok().flatten());
        }
        self.requests.is_empty().then(|| self.found.clone())
    }
}

/// The request for one page of a proposed application, to a backend that serves its route now.
pub(super) struct PageRequest {
    app: AppName,
    /// The position of the page in the proposed smoke test.
    index: usize,
    test: SmokeTest,
    page: Page,
    scheme: Scheme,
    address: SocketAddr,
    endpoint: Endpoint,
}

impl PageRequest {
    /// Requests the page. Returns `None` if it does not work.
    async fn send(self, tunnels: Arc<Tunnels>) -> Option<WorkingPage> {
        tokio::time::sleep(PAGE_DELAY).await;

        let destination = Destination::Backend(self.address, &self.endpoint, &tunnels);
        match request_page(&self.test, &self.page, self.scheme, destination, PAGE_TIMEOUT).await {
            PageResult::Status(status @ ..400, _) => Some(WorkingPage { app: self.app, index: self.index, status }),
            _ => None,
        }
    }
}

/// Lists the HTTP routes in `others` that can match a host of the routes that `member` is `granted`. Returns `None` if
/// there are too many.
pub(super) fn remote_routes(member: &Member, granted: &[Route], others: &[Route]) -> Option<Vec<RemoteRoute>> {
    let is_http = |route: &&Route| route.transport == Transport::Http;
    let hosts: BTreeSet<_> = granted.iter().filter(is_http).map(|route| (entrance(route), &route.domain)).collect();
    if hosts.is_empty() || hosts.len() > HOSTS_MAX {
        return None;
    }

    // The backend knows better which of its own routes the deploy keeps.
    let is_remote =
        |route: &&Route| route.nodes.is_empty() || route.nodes.iter().any(|name| Some(name) != member.name.as_ref());
    let shares_host = |route: &&Route| {
        hosts.iter().any(|(port, domain)| *port == entrance(route) && overlap(domain.as_ref(), route.domain.as_ref()))
    };

    let mut routes = BTreeSet::new();
    for route in others.iter().filter(is_http).filter(is_remote).filter(shares_host) {
        routes.insert(RemoteRoute { listen: entrance(route), domain: route.domain.clone(), path: route.path.clone() });
        if routes.len() > ROUTES_MAX {
            return None;
        }
    }
    Some(routes.into_iter().collect())
}

/// Lists the applications of the `granted` routes of which `pools` has neither the name nor any route.
pub(super) fn new_apps(granted: &[Route], pools: &Pools) -> Vec<AppName> {
    let known_apps: HashSet<_> = pools.routes.iter().map(|route| &route.pool.app).collect();
    let known_places: HashSet<_> = pools.routes.iter().map(place).collect();

    let mut apps: BTreeSet<_> = granted.iter().map(|route| &route.pool.app).collect();
    for route in granted {
        if known_apps.contains(&route.pool.app) || known_places.contains(&place(route)) {
            apps.remove(&route.pool.app);
        }
    }
    apps.into_iter().cloned().collect()
}

/// Lists the hosts of `member` that visitors reach only over plain HTTP, as far as they fit into a reply. The `granted`
/// routes of the dry run come first, and then the member's routes in `others`.
pub(super) fn plain_hosts(member: &Member, granted: &[Route], others: &[Route], pools: &Pools) -> Vec<PlainHost> {
    let known_hosts: HashSet<_> = pools.routes.iter().map(|route| &route.domain).collect();
    let is_plain = |route: &Route| {
        // A new host can get its certificate only after the deploy.
        let may_get_certificate = pools.settings.has_acme
            && route.listen == pools.secure_hosts.clear_port
            && !known_hosts.contains(&route.domain);
        !may_get_certificate && pools.scheme(route.listen, route.domain.as_ref()) == Scheme::Http
    };
    let is_own = |route: &&Route| {
        let is_offered = member.name.as_ref().is_some_and(|name| route.nodes.contains(name));
        is_offered && route.transport == Transport::Http && route.https != AutoHttps::Copy
    };

    let mut hosts = Vec::new();
    for routes in [granted, others] {
        let mut by_app: BTreeMap<&AppName, BTreeMap<&Option<DomainPattern>, bool>> = BTreeMap::new();
        for route in routes.iter().filter(is_own) {
            by_app.entry(&route.pool.app).or_default().insert(&route.domain, is_plain(route));
        }

        for (app, domains) in by_app {
            let host = |domain: &Option<DomainPattern>| PlainHost { app: app.clone(), domain: domain.clone() };
            if domains.values().all(|is_plain| *is_plain) {
                hosts.push(host(&None));
            } else {
                hosts.extend(domains.into_iter().filter(|(_, is_plain)| *is_plain).map(|(domain, _)| host(domain)));
            }
        }
    }

    let mut bytes = 0;
    hosts.retain(|host| {
        bytes += wire::encode(host).len();
        bytes <= PLAIN_HOSTS_BYTES_MAX
    });
    hosts
}

/// Returns all that selects a route for a client.
fn place(route: &Route) -> (Port, Transport, &Option<DomainPattern>, &PathPrefix) {
    (route.listen, route.transport, &route.domain, &route.path)
}

/// Returns the listen port of a route, with 80 in place of 443. A smoke test does not distinguish the two.
fn entrance(route: &Route) -> Port {
    if route.listen == HTTPS_PORT { HTTP_PORT } else { route.listen }
}

/// Whether some host matches both domains. `None` matches any host.
fn overlap(one: Option<&DomainPattern>, other: Option<&DomainPattern>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one.covers(other) || other.covers(one))
}

/// Lists the requests for the pages of those proposed `apps` that `member` does not offer as ready. For the others, it
/// can ask its own old version.
pub(super) fn page_requests(member: &Member, apps: &[App], granted: &[Route], pools: &Pools) -> Vec<PageRequest> {
    let is_ready = |app: &App| {
        let mut offered = member.offer.iter().flat_map(|offer| &offer.apps);
        offered.any(|(old, state)| old.name == app.name && *state == AppState::Ready)
    };
    let pages = apps.iter().filter(|app| !is_ready(app)).flat_map(|app| {
        let pages = app.smoke_test().map_or_default(|test| test.pages);
        pages.into_iter().enumerate().map(move |(index, page)| (app, index, page))
    });

    let request = |(app, index, page): (&App, usize, Page)| {
        let route = route_of_page(app, &page, granted)?;
        let (address, endpoint) = other_backend(member, route, pools)?;

        // The other machine's own settings say how to speak to it, and whether it allows smoke tests at all.
        let mut test = endpoint.smoke_test.as_deref()?.clone();
        test.host = app.probe_host();
        let page = Page { target: test.target(&page.path)?, ..page };
        let scheme = pools.scheme(route.listen, route.domain.as_ref());
        Some(PageRequest { app: app.name.clone(), index, test, page, scheme, address, endpoint: endpoint.clone() })
    };
    pages.take(PAGES_MAX).filter_map(request).collect()
}

/// Returns the route in `granted` that serves `page` at the main domain of `app`.
fn route_of_page<'a>(app: &App, page: &Page, granted: &'a [Route]) -> Option<&'a Route> {
    let host = app.probe_host().map(|host| host.parse::<DomainPattern>()).transpose().ok()?;
    let path = RequestPath::read(page.path.as_str());

    let serves_page = |route: &&Route| {
        let has_host = match (&route.domain, &host) {
            (Some(domain), Some(host)) => domain.covers(host),
            (domain, host) => domain.is_none() && host.is_none(),
        };
        has_host && route.pool.app == app.name && route.listen == app.listen && route.path.covers(path.resolved())
    };
    granted.iter().filter(serves_page).max_by_key(|route| route.path.as_str().len())
}

/// Returns a healthy backend that serves `route` in `pools`, on another machine than `member`.
fn other_backend<'a>(member: &Member, route: &Route, pools: &'a Pools) -> Option<(SocketAddr, &'a Endpoint)> {
    let pool = &pools.routes.iter().find(|other| place(other) == place(route))?.pool;
    if pool.is_last_resort {
        return None;
    }

    pool.backends.iter().find_map(|backend| {
        let endpoint = pools.endpoints.get(&(pool.app.clone(), backend.address))?;
        (endpoint.node != member.id).then_some((backend.address, endpoint))
    })
}
