//! Follows a visitor's way through one version of a site, for the smoke test of a deploy. This module does no I/O.
//!
//! A new version must be tested before any balancer knows it. So a [`Visit`] applies the site's settings itself, in the
//! order of a balancer, and tells its caller which request to send to which application. It skips the steps that depend
//! on who the visitor is: `clients`, `rate`, `users` and `auth`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::app::{App, FixedHeader, Protocol, RuleTable, Transport};
use scrimp_model::name::{AppName, DomainPattern, HTTP_PORT, HTTPS_PORT, PathPrefix, Port};
use scrimp_model::path::RequestPath;
use scrimp_model::smoke::{Page, PageResult, SMOKE_TIMEOUT};
use url::{Position, Url};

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
        let pages = app.smoke_test().map(|test| test.pages).unwrap_or_default();
        pages.iter().flat_map(|page| self.compare_page(app, page, old)).collect()
    }

    fn compare_page(&self, app: &App, page: &Page, old: &Self) -> Vec<Comparison> {
        let old_app = old.apps.iter().find(|old| old.name == app.name);
        let address = |app: &App, host: &Option<String>| Address {
            entrance: Entrance::of(app),
            host: host.clone(),
            path: page.path.clone(),
        };
        let in_old = |host: &Option<String>| {
            let address = address(old_app.unwrap_or(app), host);
            old.route(&address).is_some().then_some(address)
        };
        let comparison = |host: &Option<String>, old: Option<Address>| Comparison {
            app: app.clone(),
            page: page.clone(),
            new: address(app, host),
            old,
        };

        // Find the hosts at which visitors get the page now, and still get it from this application afterwards.
        let is_kept = |host: &Option<String>| {
            in_old(host).is_some() && self.route(&address(app, host)).is_some_and(|(own, _)| own.name == app.name)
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

    /// Returns the application of this site that gets a request, and the path prefix of its route. Returns `None` if
    /// there is no route, or if the best one belongs to another site.
    fn route(&self, address: &Address) -> Option<(&App, &PathPrefix)> {
        let host = address.host.as_ref().and_then(|host| host.parse::<DomainPattern>().ok());
        let path = RequestPath::read(address.path.as_str());

        // As on a balancer, an exact domain wins over a wildcard, and a wildcard over an application without domains.
        // Among equal domains, the longest path wins.
        let rank_domain = |domain: &DomainPattern| match domain {
            _ if !host.as_ref().is_some_and(|host| domain.covers(host)) => None,
            DomainPattern::Exact(_) => Some(usize::MAX),
            DomainPattern::Wildcard(parent) => Some(parent.as_str().len()),
        };
        let mut routes = Vec::new();
        for app in self.neighbours.iter().chain(&self.apps) {
            let is_at_entrance = app.protocol.transport() == Transport::Http && Entrance::of(app) == address.entrance;
            let takes_any_host = app.domains.is_empty() || app.is_internal();
            let domain_rank = if takes_any_host { Some(0) } else { app.domains.iter().filter_map(rank_domain).max() };

            if is_at_entrance && let Some(domain_rank) = domain_rank {
                let prefixes = app.paths.iter().filter(|prefix| prefix.covers(path.resolved()));
                routes.extend(prefixes.map(|prefix| ((domain_rank, prefix.as_str().len()), app, prefix)));
            }
        }

        let (_, app, prefix) = routes.into_iter().max_by_key(|(rank, ..)| *rank)?;
        self.apps.iter().any(|own| own.name == app.name).then_some((app, prefix))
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
    /// The visit has ended. A visit that a redirect leads out of the site has the status of that redirect.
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
        Self { site, address, cookies: BTreeMap::new(), redirects: 0, status: 301, rewrite: Rewrite::default() }
    }

    /// Returns the address that the visitor has requested last.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Applies the site's settings to the current address, and follows the redirects that a balancer would send itself.
    pub fn step(&mut self) -> VisitStep {
        let Some((app, prefix)) = self.site.route(&self.address) else { return done(self.status) };
        let address = self.address.clone();
        let path = RequestPath::read(address.path.as_str());
        let mut request = Request {
            app: app.name.clone(),
            protocol: app.protocol,
            host: address.host.clone(),
            target: address.path.clone(),
            headers: self.cookie_header().into_iter().collect(),
            timeout: SMOKE_TIMEOUT,
        };

        self.rewrite = Rewrite::default();
        let settings = [Arc::clone(&app.settings)];
        let Some(table) = RuleTable::merge(prefix, &settings, &settings) else { return VisitStep::Send(request) };

        if let Some(canonical) = &table.canonical
            && address.host.as_deref() != Some(canonical.as_str())
        {
            return self.respond(301, Some(format!("//{canonical}{}", address.path)));
        }

        let found = table.find("GET", &path, false);
        let values = found.values.of_backend(None);
        let is_location = |header: &&FixedHeader| header.lower_name() == "location";
        self.rewrite.fixed = values.headers.as_slice().iter().find(is_location).map(|header| header.value().to_owned());

        if table.hides(&path) {
            return done(404);
        }
        if let Some(fixed) = found.respond() {
            return self.respond(fixed.status(), None);
        }
        if let Some(location) = found.values.redirect(&path) {
            return self.respond(301, Some(location));
        }

        let headers = values.request_headers.as_slice().iter();
        request.headers.extend(headers.map(|header| (header.lower_name().to_owned(), header.value().to_owned())));
        request.timeout = values.timeout.unwrap_or(SMOKE_TIMEOUT);

        if table.strip_path && !table.prefix.is_root() {
            let rest = path.rest(&table.prefix).unwrap_or_default();
            let query = path.query().map(|query| format!("?{query}")).unwrap_or_default();
            if rest.is_empty() {
                return self.respond(301, Some(format!("{}/{query}", table.prefix)));
            }

            request.target = format!("/{}{query}", rest.trim_start_matches('/'));
            request.headers.push(("x-forwarded-prefix".to_owned(), table.prefix.to_string()));
            self.rewrite.prefix = (!app.settings.keeps_location).then_some(table.prefix);
        }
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
            Some(next) if is_redirect => {
                self.address = next;
                self.redirects += 1;
                self.status = status;
                self.step()
            }
            _ => done(status),
        }
    }

    /// Continues with a response that the balancer would send itself.
    fn respond(&mut self, status: u16, location: Option<String>) -> VisitStep {
        let host = self.address.host.clone().unwrap_or_else(|| "localhost".to_owned());
        self.record(Response { status, host, location, cookies: Vec::new() })
    }

    /// Returns the address to which `location` leads from the current one, which was requested with the header `host`.
    /// Adds `prefix` to a path at the same host that lacks it. Returns `None` for an address outside the site's domains.
    fn resolve(&self, location: &str, host: &str, prefix: Option<&PathPrefix>) -> Option<Address> {
        let current = Url::parse(&format!("https://{host}{}", self.address.path)).ok()?;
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
        Some(address)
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
