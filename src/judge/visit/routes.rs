//! The routes that a balancer would have for one address, if it served this version of a site.

use std::sync::{Arc, OnceLock};

use scrimp_model::app::{App, RuleTable};
use scrimp_model::name::{DomainPattern, PathPrefix};
use scrimp_model::path::{RequestPath, UnclearPath};
use scrimp_model::routing::{Destination, RouteTable};

use super::{Address, Entrance, Site};

/// A route of this machine, or of another one.
pub(super) struct Route<'s> {
    /// `None` on another machine.
    app: Option<&'s App>,
    /// `None` for any host.
    pub(super) domain: Option<&'s DomainPattern>,
    prefix: &'s PathPrefix,
    /// The rules are merged on demand, because most lookups need none.
    rules: OnceLock<Option<RuleTable>>,
}

impl Destination for Route<'_> {
    fn rules(&self) -> Option<&RuleTable> {
        let settings = std::slice::from_ref(&self.app?.settings);
        self.rules.get_or_init(|| RuleTable::merge(self.prefix, settings, settings)).as_ref()
    }
}

/// The known routes at the port and host of an address.
pub(super) struct Routes<'s, 'a> {
    site: &'s Site,
    table: RouteTable<Route<'s>>,
    /// Empty if the address has no host name.
    host: String,
    target: &'a str,
}

impl<'s, 'a> Routes<'s, 'a> {
    pub(super) fn new(site: &'s Site, address: &'a Address) -> Self {
        let host = address.hostname().map_or_default(|host| host.to_string());
        let mut routes = Self { site, table: RouteTable::default(), host, target: &address.path };

        // Of equal routes, the first one wins. So the site's come before its neighbours', and a route that this machine
        // shares with another one counts as local.
        for app in site.neighbours.iter().chain(&site.apps).rev() {
            for domain in address.domains_of(app) {
                for prefix in &app.paths {
                    routes.insert(Some(app), domain, prefix);
                }
            }
        }

        let remote = site.survey.surroundings.routes.iter().flatten();
        for route in remote.filter(|route| Entrance::Port(route.listen) == address.entrance) {
            routes.insert(None, route.domain.as_ref(), &route.path);
        }
        routes
    }

    fn insert(&mut self, app: Option<&'s App>, domain: Option<&'s DomainPattern>, prefix: &'s PathPrefix) {
        self.table.insert(domain, prefix.clone(), Arc::new(Route { app, domain, prefix, rules: OnceLock::new() }));
    }

    /// Returns the route of the address, on any machine.
    pub(super) fn best(&self) -> Option<&Route<'s>> {
        self.table.find(&self.host, RequestPath::read(self.target).resolved()).map(Arc::as_ref)
    }

    /// Returns the route of the address with its application, if that belongs to the site.
    pub(super) fn own(&self) -> Option<(&'s App, &Route<'s>)> {
        let route = self.best()?;
        let app = route.app?;
        self.site.apps.iter().any(|own| own.name == app.name).then_some((app, route))
    }

    /// Returns the path as a balancer passes it to the rules, or the error for which it responds with 400.
    pub(super) fn routed_path(&self) -> Result<RequestPath<'a>, UnclearPath> {
        let path = RequestPath::read(self.table.routed_target(&self.host, self.target));
        self.table.route(&self.host, &path)?;
        Ok(path)
    }
}
