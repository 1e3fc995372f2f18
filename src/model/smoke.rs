//! Smoke tests: requests for real pages, with which scrimp finds out by itself whether an application works.
//!
//! A backend sends them before a deploy moves any visitor. A balancer sends them after a visitor's request has failed
//! or was late. They are never sent periodically, because a page may count visits or cost money.

use std::fmt;
use std::time::Duration;

use crate::alert::Line;
use crate::app::{App, Protocol, RuleInput, Transport};
use crate::name::{DomainPattern, PathPrefix, SmokePath};
use crate::path::RequestPath;

/// Maximum number of paths in the key `smoke-test`.
pub const SMOKE_PATHS_MAX: usize = 8;

/// Timeout for one request of a smoke test, unless the application sets `response-timeout`.
pub const SMOKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The scheme with which visitors request a page. scrimp's own requests have it in `X-Forwarded-Proto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// The host has no HTTPS, so a redirect there leads nowhere.
    Http,
    /// The host has HTTPS, or may have it.
    Https,
}

impl Scheme {
    /// Returns the scheme as a URL has it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }
}

/// The requests of one application's smoke test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SmokeTest {
    /// The protocol that the application speaks.
    pub protocol: Protocol,
    /// See [`App::probe_host`].
    pub host: Option<String>,
    /// The pages. At least one.
    pub pages: Vec<Page>,
    /// The application's path prefixes (`path`).
    prefixes: Vec<PathPrefix>,
    /// The application's `strip-path`.
    strips_prefix: bool,
}

/// A GET request that scrimp sends by itself: for a page of a [`SmokeTest`], or to repeat a visitor's request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// The host of the visitor's request. `None` in a smoke test.
    pub host: Option<String>,
    /// The path as a visitor writes it, perhaps with a query.
    pub path: String,
    /// The path as the application gets it, after `strip-path`. Empty if this describes a visitor's request that scrimp
    /// must not send again, such as a POST.
    pub target: String,
    /// The names and values of the visitor's headers. If this is empty, the request is sent with typical browser
    /// headers.
    pub headers: Vec<(Vec<u8>, Vec<u8>)>,
    /// How long to wait for the response, according to the application's settings.
    pub timeout: Duration,
}

impl Page {
    /// Whether the page belongs to a smoke test, and not to a visitor's request.
    #[must_use]
    pub fn is_smoke_test(&self) -> bool {
        self.host.is_none()
    }
}

/// Shows the path without the query, which may contain a token.
impl fmt::Display for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Line::<100>::from(self.path.split(['?', ';', '#']).next().unwrap_or_default().to_owned()).fmt(f)
    }
}

/// The result of requesting a [`Page`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PageResult {
    /// A response with this status, and the time that the application took for it.
    Status(u16, Duration),
    /// The redirects never lead to a page. Only the smoke test of a deploy has this result.
    RedirectLoop,
    /// A redirect leads to HTTPS at a host that has none.
    MissingHttps,
    /// A broken response, with the error.
    Broken(String),
    /// No response within this time.
    TimedOut(Duration),
    /// The request did not reach the application, with the error. The cause may be the network or the sending machine.
    NotSent(String),
}

/// Formats the result as the predicate of a sentence whose subject is the request, as in `GET /cart returns 500`.
impl fmt::Display for PageResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status, _) => write!(f, "returns {status}"),
            Self::RedirectLoop => f.write_str("redirects in a loop"),
            Self::MissingHttps => f.write_str("redirects to HTTPS, which the balancers do not serve for this host"),
            Self::Broken(error) => write!(f, "fails: {error}"),
            Self::TimedOut(limit) => write!(f, "gets no response within {limit:.0?}"),
            Self::NotSent(error) => write!(f, "cannot connect: {error}"),
        }
    }
}

impl SmokeTest {
    /// Converts a visitor's path to the one that the application gets. Returns `None` if the path belongs to another
    /// application.
    ///
    /// With `strip-path`, a path without the prefix is returned unchanged, because the application does not know its
    /// prefix and may leave it out of a redirect.
    #[must_use]
    pub fn target(&self, path: &str) -> Option<String> {
        let request = RequestPath::read(path);
        let rest = self.prefixes.iter().filter_map(|prefix| request.rest(prefix)).min_by_key(|rest| rest.len());
        if !self.strips_prefix {
            return rest.map(|_| path.to_owned());
        }

        let rest = rest.unwrap_or_else(|| request.written());
        let query = path.strip_prefix(request.written()).unwrap_or_default();
        Some(format!("/{}{query}", rest.trim_prefix('/')))
    }
}

impl DomainPattern {
    /// Returns the host with which scrimp's own requests test this domain. For a wildcard, that is a subdomain.
    #[must_use]
    pub fn probe_host(&self) -> String {
        match self {
            Self::Exact(name) => name.to_string(),
            Self::Wildcard(name) => format!("scrimp-health.{name}"),
        }
    }
}

impl App {
    /// Returns the smoke test, or `None` if it is off or the application does not speak HTTP.
    #[must_use]
    pub fn smoke_test(&self) -> Option<SmokeTest> {
        let paths: Vec<&str> = match &self.settings.smoke_test {
            Some(paths) => paths.iter().take(SMOKE_PATHS_MAX).map(SmokePath::as_str).collect(),
            None => self.paths.iter().take(1).map(PathPrefix::as_str).collect(),
        };
        if self.protocol.transport() != Transport::Http || paths.is_empty() {
            return None;
        }

        let mut test = SmokeTest {
            protocol: self.protocol,
            host: self.probe_host(),
            pages: Vec::new(),
            prefixes: self.paths.clone(),
            strips_prefix: self.settings.strip_path,
        };
        test.pages = paths.into_iter().map(|path| self.smoke_page(&test, path)).collect();
        Some(test)
    }

    fn smoke_page(&self, test: &SmokeTest, path: &str) -> Page {
        let target = test.target(path).unwrap_or_else(|| path.to_owned());
        let chain = self.settings.chain(&RuleInput::get(RequestPath::read(path).written()));
        let timeout = chain.rules().find_map(|rule| rule.response_timeout_ms);
        let timeout = timeout.map(|ms| Duration::from_millis(ms.get().into()));
        Page { path: path.to_owned(), target, timeout: timeout.unwrap_or(SMOKE_TIMEOUT), ..Page::default() }
    }

    /// Returns the `Host` of health checks and smoke tests: `canonical`, or else the first exact domain in the
    /// configuration. If there are only wildcards, it is a subdomain of the first. `None` without domains.
    #[must_use]
    pub fn probe_host(&self) -> Option<String> {
        if let Some(host) = self.settings.canonical.as_ref().or(self.settings.first_domain.as_ref()) {
            return Some(host.to_string());
        }

        let exact = self.domains.iter().find(|domain| matches!(domain, DomainPattern::Exact(_)));
        exact.or_else(|| self.domains.first()).map(DomainPattern::probe_host)
    }

    /// Returns a message for each mistake in the key `smoke-test`.
    pub(crate) fn check_smoke_test(&self) -> Vec<String> {
        let paths = self.settings.smoke_test.as_deref().unwrap_or_default();
        if paths.len() > SMOKE_PATHS_MAX {
            return vec![format!("{} paths are more than {SMOKE_PATHS_MAX}: keep the important ones", paths.len())];
        }

        let is_inside = |path: &str| !path.is_empty() && self.paths.iter().any(|own| own.covers(path));
        let is_outside = |path: &RequestPath| !is_inside(path.written()) || !is_inside(path.resolved());
        let message = |path: RequestPath| {
            let path = path.written();
            let own = self.paths_text();
            format!("{path} is malformed, or outside the application's path {own}: write the client's whole path")
        };
        paths.iter().map(|path| RequestPath::read(path.as_str())).filter(is_outside).map(message).collect()
    }
}
