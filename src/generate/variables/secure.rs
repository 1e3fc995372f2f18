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

    /// Whether port 80 must redirect the clients of a host: port 443 has the same applications at these locations.
    pub(super) fn redirects(&self, domain: &DomainPattern, locations: &[Location]) -> bool {
        let apps = |locations: &[Location]| {
            locations.iter().map(|one| (one.path.clone(), one.app.clone())).collect::<Vec<_>>()
        };
        let is_same = |table: &HttpTable<'_>| apps(&super::locations(&table.layers(domain))) == apps(locations);
        self.redirected.contains(domain) && self.table.is_some_and(is_same)
    }

    /// Returns the servers of port 80 for managed names that are only on port 443.
    pub(super) fn others(&self, here: &HttpTable<'_>, environment: &Environment) -> Vec<HttpServer> {
        let domains = self.table.iter().flat_map(|table| table.hosts.keys());
        let others = domains.filter(|domain| here.any.is_empty() && !here.hosts.contains_key(*domain));
        let managed = others.filter(|domain| environment.is_managed(domain)).map(ToString::to_string);
        let (ready, waiting): (Vec<_>, Vec<_>) = managed.partition(|name| environment.everywhere.contains(name));
        let server = |(names, otherwise)| HttpServer {
            otherwise,
            challenges: true,
            ..super::server(names, Vec::new(), 0, false, environment)
        };
        let groups = [(ready, "redirect"), (waiting, "not-found")];
        groups.into_iter().filter(|(names, _)| !names.is_empty()).map(server).collect()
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
