//! Follows a visitor's way through one version of a site, for the smoke test of a deploy. This module does no I/O.
//!
//! A new version must be tested before any balancer knows it. So a [`Visit`] follows the steps of
//! [`scrimp_model::fate`] itself, and tells its caller which request to send to which application. It skips the steps
//! that depend on who the visitor is: `clients`, `rate`, `users` and `auth`. It also skips the balancer's own paths, such
//! as the ready path: they depend on a balancer's state, and no deploy changes them.
//!
//! A redirect to another machine's route leaves the site, and one to a path that no machine serves counts as 404. A
//! visit follows no redirect from a public page to a protected path of another application.

mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use scrimp_model::app::{App, FixedHeader, Protocol, RuleTable, Transport};
use scrimp_model::fate::{self, Fate, Step, Stripped};
use scrimp_model::name::{AppName, DomainPattern, HTTP_PORT, HTTPS_PORT, Hostname, PathPrefix, Port};
use scrimp_model::path::RequestPath;
use scrimp_model::rollout::{PlainHost, RemoteRoute, Survey, WorkingPage};
use scrimp_model::routing::Destination as _;
use scrimp_model::smoke::{Page, PageResult, SMOKE_TIMEOUT, Scheme};
use url::{Position, Url};

use self::routes::Routes;

/// Maximum number of redirects in one visit, as in browsers (Fetch Standard, "HTTP-redirect fetch").
const REDIRECTS_MAX: usize = 20;

/// Maximum number of domains at which a deploy requests each page.
const HOSTS_MAX: usize = 16;

/// Maximum number of cookies that a visit keeps.
const COOKIES_MAX: usize = 32;

/// One version of a site.
#[derive(Debug, Clone, Default)]
pub struct Site {
    /// The applications of the site.
    pub apps: Vec<App>,
    /// The other applications of the machine. They may have routes inside the site's domains.
    pub neighbours: Vec<App>,
    /// What other machines serve in the site's domains.
    pub survey: Survey,
}

/// Where a visitor's connection arrives.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Entrance {
    /// A listen port of the balancers. Port 80 also stands for 443.
    Port(Port),
    /// An internal application, which is reached by its name.
    Internal(AppName),
}

impl Entrance {
    fn of(app: &App) -> Self {
        match app.listen {
            _ if app.is_internal() => Self::Internal(app.name.clone()),
            HTTPS_PORT => Self::Port(HTTP_PORT),
            port => Self::Port(port),
        }
    }
}

/// The URL that a visitor requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    entrance: Entrance,
    /// `None` for a site without domains, which is requested by the address of its application.
    host: Option<String>,
    /// The path, perhaps with a query.
    path: String,
}

impl Address {
    /// Creates the address of `path` at `host`, on the port of `app`.
    #[must_use]
    pub fn new(app: &App, host: Option<String>, path: String) -> Self {
        Self { entrance: Entrance::of(app), host, path }
    }

    /// Returns the host, unless it is missing or no valid name.
    fn hostname(&self) -> Option<Hostname> {
        self.host.as_ref()?.parse().ok()
    }

    /// Returns the domains of `app` that cover the host, with `None` for any host. The list is empty if the application
    /// is at another port or host.
    fn domains_of<'a>(&self, app: &'a App) -> Vec<Option<&'a DomainPattern>> {
        if app.protocol.transport() != Transport::Http || Entrance::of(app) != self.entrance {
            return Vec::new();
        }
        if app.is_internal() || app.domains.is_empty() {
            return vec![None];
        }

        let Some(host) = self.hostname().map(DomainPattern::Exact) else { return Vec::new() };
        app.domains.iter().filter(|domain| domain.covers(&host)).map(Some).collect()
    }
}

/// Shows the host and the path. It leaves out the query, which may contain a token.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let page = Page { path: self.path.clone(), ..Page::default() };
        write!(f, "{}{page}", self.host.as_deref().unwrap_or_default())
    }
}

/// One page of a smoke test at one domain, in the new and in the old version of its site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    /// The application whose smoke test has the page.
    pub app: App,
    /// The page.
    pub page: Page,
    /// The page's address in the new version.
    pub new: Address,
    /// The address at which visitors get the page from the old version. `None` if that has no route for it.
    pub old: Option<Address>,
}

impl Comparison {
    /// Whether `address` is the page itself at the application's main domain, so that a message need not show it.
    #[must_use]
    pub fn is_main(&self, address: &Address) -> bool {
        address.path == self.page.path && address.host == self.app.probe_host()
    }
}

impl Site {
    /// Lists what a deploy from `old` to this version must compare for `app`. That is each page of its smoke test, at
    /// its main domain and at each domain that both versions serve.
    #[must_use]
    pub fn comparisons(&self, app: &App, old: &Self) -> Vec<Comparison> {
        let pages = app.smoke_test().map_or_default(|test| test.pages);
        pages.iter().flat_map(|page| self.compare_page(app, page, old)).collect()
    }

    fn compare_page(&self, app: &App, page: &Page, old: &Self) -> Vec<Comparison> {
        let old_app = old.apps.iter().find(|old| old.name == app.name);
        let address = |app: &App, host: &Option<String>| Address::new(app, host.clone(), page.path.clone());
        let in_old = |host: &Option<String>| {
            let address = address(old_app.unwrap_or(app), host);
            old.app_at(&address).is_some().then_some(address)
        };
        let comparison = |host: &Option<String>, old: Option<Address>| Comparison {
            app: app.clone(),
            page: page.clone(),
            new: address(app, host),
            old,
        };

        // Find the hosts at which visitors get the page now, and still get it from this application afterwards.
        let is_kept = |host: &Option<String>| {
            in_old(host).is_some() && self.app_at(&address(app, host)).is_some_and(|own| own.name == app.name)
        };
        let main_host = app.probe_host();
        let old_domains = old.apps.iter().flat_map(|old| &old.domains).map(|domain| Some(domain.probe_host()));
        let mut hosts: Vec<Option<String>> = old_domains.filter(is_kept).collect();

        // If the site moves to other domains altogether, the page at its old main domain is the reference.
        let moved_from = if hosts.is_empty() { old_app.and_then(|old| in_old(&old.probe_host())) } else { None };
        let mut comparisons = Vec::new();
        if main_host.is_some() || hosts.is_empty() {
            comparisons.push(comparison(&main_host, in_old(&main_host).or(moved_from)));
        }

        // With an unchanged `canonical`, all other hosts lead to the main host in both versions.
        let canonical = &app.settings.canonical;
        if canonical.is_some() && old_app.is_some_and(|old| old.settings.canonical == *canonical) {
            return comparisons;
        }

        hosts.sort();
        hosts.dedup();
        hosts.retain(|host| *host != main_host);
        comparisons.extend(hosts.iter().take(HOSTS_MAX - 1).map(|host| comparison(host, in_old(host))));
        comparisons
    }

    /// Returns the application of this site that gets a request. Returns `None` if there is no route, or if the best one
    /// belongs to another site.
    fn app_at(&self, address: &Address) -> Option<&App> {
        Routes::new(self, address).own().map(|(app, _)| app)
    }

    /// Returns the known routes of other machines that cover the port and the path of `address`, at any domain.
    fn remote_routes_at(&self, address: &Address) -> impl Iterator<Item = &RemoteRoute> {
        let path = RequestPath::read(address.path.as_str());
        let routes = self.survey.surroundings.routes.iter().flatten();
        routes
            .filter(move |route| Entrance::Port(route.listen) == address.entrance && route.path.covers(path.resolved()))
    }

    /// Returns the scheme with which visitors request `address`. That is HTTPS, unless it is known to be missing.
    fn scheme(&self, address: &Address) -> Scheme {
        let routes = Routes::new(self, address);
        let Some((app, route)) = routes.own() else { return Scheme::Https };

        // A wildcard says nothing about a host that the application also has as an exact domain.
        let is_listed = |plain: &PlainHost| {
            plain.app == app.name && (plain.domain.is_none() || plain.domain.as_ref() == route.domain)
        };
        let is_plain = app.is_internal() || self.survey.surroundings.plain_hosts.iter().flatten().any(is_listed);
        if is_plain && app.listen != HTTPS_PORT { Scheme::Http } else { Scheme::Https }
    }

    /// Whether it is certain that no machine has a route for `address`.
    fn is_unserved(&self, address: &Address) -> bool {
        let is_surveyed = self.survey.apps.iter().any(|app| !app.is_internal() && !address.domains_of(app).is_empty());
        if !is_surveyed || self.survey.surroundings.routes.is_none() {
            return false;
        }
        if address.host.is_some() {
            return Routes::new(self, address).best().is_none();
        }

        // Visitors may reach a site without domains by any host, so a route at any domain may serve them.
        let path = RequestPath::read(address.path.as_str());
        let has_route = |app: &App| {
            Entrance::of(app) == address.entrance && app.paths.iter().any(|prefix| prefix.covers(path.resolved()))
        };
        !self.neighbours.iter().chain(&self.apps).any(has_route) && self.remote_routes_at(address).next().is_none()
    }

    /// Returns the result of a page on another machine, as the reference for a visit of this version that has failed at
    /// `failed_at`. Returns `None` if the page is not known to work there, or if the results are not comparable.
    #[must_use]
    pub fn result_elsewhere(&self, comparison: &Comparison, failed_at: &Address) -> Option<PageResult> {
        let Comparison { app, page, new, .. } = comparison;
        let index = app.smoke_test()?.pages.iter().position(|other| other == page)?;
        let is_page = |working: &&WorkingPage| working.app == app.name && working.index == index;
        let status = self.survey.surroundings.working_pages.iter().filter(is_page).map(|page| page.status).min()?;

        // The balancer has asked the application itself, without the site's rules, and only at the main domain.
        let reaches_app = |address: &Address| {
            let mut visit = Visit::new(self, address.clone());
            matches!(visit.step(), VisitStep::Send(_)) && visit.address == *address
        };
        let is_same_request = comparison.is_main(new) && reaches_app(new);

        // A redirect that the balancer has not followed may lead to the same failure there.
        let is_comparable = status < 300 || failed_at == new;
        (is_same_request && is_comparable).then_some(PageResult::Status(status, Duration::ZERO))
    }

    /// Whether one of the site's `domains` covers `host`.
    fn has_domain(&self, host: &str) -> bool {
        let Ok(host) = host.parse::<DomainPattern>() else { return false };
        self.apps.iter().flat_map(|app| &app.domains).any(|domain| domain.covers(&host))
    }
}

/// A GET request of a [`Visit`], as a balancer would forward it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The application that gets the request.
    pub app: AppName,
    /// The protocol that the application speaks.
    pub protocol: Protocol,
    /// The scheme that the visitor has used.
    pub scheme: Scheme,
    /// The `Host` header. With `None`, use the application's address.
    pub host: Option<String>,
    /// The path and the query, after `strip-path`.
    pub target: String,
    /// The headers that replace those of a typical browser. An empty value removes a header.
    pub headers: Vec<(String, String)>,
    /// How long to wait for the response, according to the application's settings.
    pub timeout: Duration,
}

/// The parts of a response that decide how a [`Visit`] continues.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The `Host` header of the request.
    pub host: String,
    /// The `Location` header.
    pub location: Option<String>,
    /// The values of all `Set-Cookie` headers.
    pub cookies: Vec<String>,
}

/// The next step of a [`Visit`].
#[derive(Debug, PartialEq, Eq)]
pub enum VisitStep {
    /// Send this request, and pass its response to [`Visit::record`].
    Send(Request),
    /// The visit has ended. A visit that a redirect leads out of the site has the status of that redirect, or
    /// 404 if no machine serves its target.
    Done(PageResult),
}

/// One visitor who opens a page, and follows its redirects within the site's domains. Like a browser, the visitor
/// returns the cookies that these redirects set.
#[derive(Debug)]
pub struct Visit<'a> {
    site: &'a Site,
    address: Address,
    cookies: BTreeMap<String, String>,
    redirects: usize,
    /// The status of the last redirect.
    status: u16,
    /// How a balancer would change the `Location` of the response that is expected next.
    rewrite: Rewrite,
    /// The applications that have got a request.
    asked: BTreeSet<AppName>,
    /// Whether the first request was for a protected path.
    began_protected: bool,
}

#[derive(Debug, Default)]
struct Rewrite {
    /// The prefix that `strip-path` adds to a `Location` at the request's own host.
    prefix: Option<PathPrefix>,
    /// The `Location` that the key `headers` sets.
    fixed: Option<String>,
}

impl<'a> Visit<'a> {
    /// Creates a visit of `address`. [`Visit::step`] returns its first step.
    #[must_use]
    pub fn new(site: &'a Site, address: Address) -> Self {
        Self {
            site,
            address,
            cookies: BTreeMap::new(),
            redirects: 0,
            status: 301,
            rewrite: Rewrite::default(),
            asked: BTreeSet::new(),
            began_protected: false,
        }
    }

    /// Returns the address that the visitor has requested last.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Applies the site's settings to the current address, and follows the redirects that a balancer would send itself.
    pub fn step(&mut self) -> VisitStep {
        let address = self.address.clone();
        let routes = Routes::new(self.site, &address);
        let Some((app, route)) = routes.own() else {
            return done(if self.site.is_unserved(&address) { 404 } else { self.status });
        };
        let Ok(path) = routes.routed_path() else { return done(400) };

        let request = Request {
            app: app.name.clone(),
            protocol: app.protocol,
            scheme: self.site.scheme(&address),
            host: address.host.clone(),
            target: path.target().to_owned(),
            headers: self.cookie_header().into_iter().collect(),
            timeout: SMOKE_TIMEOUT,
        };

        self.rewrite = Rewrite::default();
        match route.rules() {
            Some(table) => self.follow_rules(app, table, &path, request),
            None => self.send(request, false),
        }
    }

    /// Follows the steps that the rules of `app` take for `request`.
    fn follow_rules(
        &mut self,
        app: &App,
        table: &RuleTable,
        path: &RequestPath<'_>,
        mut request: Request,
    ) -> VisitStep {
        let fate = Fate::decide(table, || request.host.as_deref().unwrap_or_default(), "GET", path, false);
        let values = fate.found.values.of_backend(None);
        let is_location = |header: &&FixedHeader| header.lower_name() == "location";
        self.rewrite.fixed = values.headers.as_slice().iter().find(is_location).map(|header| header.value().to_owned());

        let mut is_protected = false;
        for step in fate.steps() {
            match step {
                Step::Canonical(host) => return self.respond(301, Some(format!("//{host}{}", path.target()))),
                Step::CheckClient(_) | Step::Login { .. } => is_protected = true,
                Step::Hide => return done(404),
                Step::Respond(fixed) => return self.respond(fixed.status(), None),
                Step::Redirect(redirect) => return self.respond(301, Some(redirect.location(path))),
                // The request is not counted, has no body, and must reach the program.
                Step::LimitRate(_) | Step::LimitBody(_) | Step::Cache(_) => {}
                Step::Forward => break,
            }
        }

        let headers = values.request_headers.as_slice().iter();
        request.headers.extend(headers.map(|header| (header.lower_name().to_owned(), header.value().to_owned())));
        request.timeout = values.timeout.unwrap_or(SMOKE_TIMEOUT);

        if table.strip_path && !table.prefix.is_root() {
            let query = path.query().map_or_default(|query| format!("?{query}"));
            request.target = match fate::strip_path(path, &table.prefix, true) {
                Stripped::Path(path) => format!("{path}{query}"),
                Stripped::Redirect(location) => return self.respond(301, Some(location)),
                Stripped::Unclear => return done(400),
            };
            request.headers.push(("x-forwarded-prefix".to_owned(), table.prefix.to_string()));
            self.rewrite.prefix = (!app.settings.keeps_location).then(|| table.prefix.clone());
        }

        self.send(request, is_protected)
    }

    /// Returns the step that sends `request`. Ends the visit instead if a public page of one application has redirected
    /// to a protected path of another. The first one could otherwise use the smoke test to get past that protection.
    fn send(&mut self, request: Request, is_protected: bool) -> VisitStep {
        if self.asked.is_empty() {
            self.began_protected = is_protected;
        }

        let is_led_by_another = self.asked.iter().any(|app| *app != request.app);
        if is_protected && !self.began_protected && is_led_by_another {
            return done(self.status);
        }

        self.asked.insert(request.app.clone());
        VisitStep::Send(request)
    }

    /// Records the response to the last request, and returns the next step.
    pub fn record(&mut self, Response { status, host, location, cookies }: Response) -> VisitStep {
        for cookie in &cookies {
            let pair = cookie.split(';').next().and_then(|pair| pair.split_once('='));
            if let Some((name, value)) = pair
                && self.cookies.len() < COOKIES_MAX
            {
                self.cookies.insert(name.trim().to_owned(), value.trim().to_owned());
            }
        }

        let Rewrite { prefix, fixed } = std::mem::take(&mut self.rewrite);
        let prefix = if fixed.is_some() { None } else { prefix };
        let location = fixed.or(location).filter(|location| !location.is_empty());
        let is_redirect = matches!(status, 301..=303 | 307 | 308);
        let next = location.and_then(|location| self.resolve(&location, &host, prefix.as_ref()));

        match next {
            Some(_) if is_redirect && self.redirects >= REDIRECTS_MAX => VisitStep::Done(PageResult::RedirectLoop),
            Some((Scheme::Https, next)) if is_redirect && self.site.scheme(&next) == Scheme::Http => {
                VisitStep::Done(PageResult::MissingHttps)
            }
            Some((_, next)) if is_redirect => {
                self.address = next;
                self.redirects += 1;
                self.status = status;
                self.step()
            }
            _ => done(status),
        }
    }

    /// Continues with a response that the balancer would send itself. No rule's header replaces its `location`.
    fn respond(&mut self, status: u16, location: Option<String>) -> VisitStep {
        self.rewrite.fixed.take_if(|_| location.is_some());
        let host = self.address.host.clone().unwrap_or_else(|| "localhost".to_owned());
        self.record(Response { status, host, location, cookies: Vec::new() })
    }

    /// Returns the scheme and the address to which `location` leads from the current one, which was requested with the
    /// header `host`. Adds `prefix` to a path at the same host that lacks it. Returns `None` for an address outside the site's domains.
    fn resolve(&self, location: &str, host: &str, prefix: Option<&PathPrefix>) -> Option<(Scheme, Address)> {
        let scheme = self.site.scheme(&self.address).as_str();
        let current = Url::parse(&format!("{scheme}://{host}{}", self.address.path)).ok()?;
        let next = current.join(location).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;

        let own_port = match self.address.entrance {
            Entrance::Port(port) => Some(port.get()),
            Entrance::Internal(_) => None,
        };
        if next.port().is_some() && next.port() != current.port() && next.port() != own_port {
            return None;
        }

        let mut address =
            Address { path: next[Position::BeforePath..Position::AfterQuery].to_owned(), ..self.address.clone() };
        if next.host() != current.host() {
            address.host = Some(next.host_str().filter(|host| self.site.has_domain(host))?.to_owned());
        } else if let Some(prefix) = prefix.filter(|prefix| !prefix.covers(next.path())) {
            address.path.insert_str(0, prefix.as_str());
        }
        Some((if next.scheme() == "https" { Scheme::Https } else { Scheme::Http }, address))
    }

    fn cookie_header(&self) -> Option<(String, String)> {
        let pairs: Vec<String> = self.cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        (!pairs.is_empty()).then(|| ("cookie".to_owned(), pairs.join("; ")))
    }
}

fn done(status: u16) -> VisitStep {
    VisitStep::Done(PageResult::Status(status, Duration::ZERO))
}

#[cfg(test)]
mod tests;
