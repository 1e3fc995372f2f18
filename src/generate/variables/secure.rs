//! Automatic HTTPS in generate mode: redirects from port 80, and the servers that answer ACME challenges.
//!
//! This module does no I/O.

use std::collections::HashSet;

use scrimp_model::name::DomainPattern;
use scrimp_model::pool::{AutoHttps, Route};

use super::{Environment, HttpServer, HttpTable, Location};

/// The hosts of port 443, as far as port 80 must know them.
pub(super) struct Secure<'a> {
    /// The routes of port 443.
    table: Option<&'a HttpTable<'a>>,
    /// The hosts whose clients must use HTTPS.
    redirected: HashSet<&'a DomainPattern>,
}

impl<'a> Secure<'a> {
    pub(super) fn new(table: Option<&'a HttpTable<'a>>, routes: &[&'a Route]) -> Self {
        let redirected = routes.iter().filter(|route| route.https == AutoHttps::Redirect);
        // nginx would also redirect hosts further below a wildcard, which its certificate does not cover.
        let is_exact = |domain: &&DomainPattern| matches!(domain, DomainPattern::Exact(_));
        Self { table, redirected: redirected.filter_map(|route| route.domain.as_ref()).filter(is_exact).collect() }
    }

    /// Whether port 80 must redirect the clients of a host: port 443 serves all of these locations.
    pub(super) fn redirects(&self, domain: &DomainPattern, locations: &[Location]) -> bool {
        let serves_all = |table: &HttpTable<'_>| {
            let routes: Vec<_> = table.layers(domain).into_iter().flatten().collect();
            locations.iter().all(|location| routes.iter().any(|(prefix, _)| prefix.covers(&location.path)))
        };
        self.redirected.contains(domain) && self.table.is_some_and(serves_all)
    }

    /// Returns the servers of port 80 for names that are only on port 443.
    pub(super) fn others(&self, here: &HttpTable<'_>, environment: &Environment) -> Vec<HttpServer> {
        let domains = self.table.iter().flat_map(|table| table.hosts.keys());
        let (mut ready, mut waiting, mut in_files) = (Vec::new(), Vec::new(), Vec::new());
        for domain in domains.filter(|domain| !here.hosts.contains_key(*domain)) {
            let (name, is_redirected) = (domain.to_string(), self.redirected.contains(domain));
            match environment.is_managed(domain) {
                true if !is_redirected && !here.any.is_empty() => {}
                true if environment.everywhere.contains(&name) => ready.push(name),
                true => waiting.push(name),
                // Without an application for it, the default server redirects.
                false if is_redirected && here.layers(domain).iter().any(|layer| !layer.is_empty()) => {
                    in_files.push(name);
                }
                false => {}
            }
        }
        let server = |(names, otherwise, challenges)| HttpServer {
            otherwise,
            challenges,
            ..super::server(names, Vec::new(), 0, false, environment)
        };
        let groups = [(ready, "redirect", true), (waiting, "not-found", true), (in_files, "redirect", false)];
        groups.into_iter().filter(|(names, ..)| !names.is_empty()).map(server).collect()
    }
}

impl Environment {
    pub(super) fn has_files(&self) -> bool {
        self.certificates.iter().any(|one| !one.is_managed)
    }

    /// Whether this balancer or another one gets the certificate for this host through ACME.
    pub(super) fn is_managed(&self, domain: &DomainPattern) -> bool {
        let own = self.certificates.iter().find(|one| one.covers(domain));
        own.map_or_else(|| self.challenged.contains(&domain.to_string()), |one| one.is_managed)
    }
}
