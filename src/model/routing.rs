//! The ranking of HTTP routes: which of them gets a request for a host and a path.
//!
//! An exact host wins over a wildcard, a longer wildcard over a shorter one, and any of them over a route without a
//! domain. Within one domain, the longest path prefix wins. The proxy, `scrimp explain` and the smoke test of a deploy
//! all look up a [`RouteTable`]. [`fate`](crate::fate) decides what happens on the route.

use std::ptr;
use std::sync::Arc;

use foldhash::{HashMap as FastMap, HashSet as FastSet};

use crate::app::RuleTable;
use crate::name::{DomainPattern, PathPrefix};
use crate::path::{RequestPath, UnclearPath, merge_first_slashes};

/// What a route leads to, such as a pool of backends.
pub trait Destination {
    /// Returns the rules of the route's application, if it has any.
    fn rules(&self) -> Option<&RuleTable>;
}

/// The routes of one HTTP listen port. Hosts are in lower case, without port and final dot.
#[derive(Debug)]
pub struct RouteTable<T> {
    /// Routes for exact hosts.
    pub exact: FastMap<String, PathRoutes<T>>,
    /// Routes for wildcards, by the name after `*.`. The longest match wins.
    pub wildcard: FastMap<String, PathRoutes<T>>,
    /// Routes for any host.
    pub any: PathRoutes<T>,
    /// Hosts with routes whose clients must use HTTPS.
    pub redirected: FastSet<String>,
    /// Wildcards whose clients must use HTTPS, by the name after `*.`. A wildcard certificate covers only one label, so
    /// only hosts directly below that name are redirected.
    pub redirected_below: FastSet<String>,
}

impl<T> Default for RouteTable<T> {
    fn default() -> Self {
        Self {
            exact: FastMap::default(),
            wildcard: FastMap::default(),
            any: PathRoutes::default(),
            redirected: FastSet::default(),
            redirected_below: FastSet::default(),
        }
    }
}

impl<T> RouteTable<T> {
    /// Adds a route. Without a `domain`, it takes any host. Of two equal routes, the first one wins.
    pub fn insert(&mut self, domain: Option<&DomainPattern>, path: PathPrefix, destination: Arc<T>) {
        let paths = match domain {
            None => &mut self.any,
            Some(DomainPattern::Exact(host)) => self.exact.entry(host.as_str().to_owned()).or_default(),
            Some(DomainPattern::Wildcard(parent)) => self.wildcard.entry(parent.as_str().to_owned()).or_default(),
        };
        paths.insert(path, destination);
    }

    /// Records that the clients of `domain` must use HTTPS.
    pub fn require_https(&mut self, domain: &DomainPattern) {
        match domain {
            DomainPattern::Exact(host) => self.redirected.insert(host.as_str().to_owned()),
            DomainPattern::Wildcard(parent) => self.redirected_below.insert(parent.as_str().to_owned()),
        };
    }

    /// Whether clients of a host must use HTTPS.
    #[must_use]
    pub fn redirects(&self, host: &str) -> bool {
        let is_below = || host.split_once('.').is_some_and(|(_, parent)| self.redirected_below.contains(parent));
        self.redirected.contains(host) || (!self.exact.contains_key(host) && is_below())
    }

    /// Finds the best route for a host and a [resolved](RequestPath::resolved) path.
    #[must_use]
    pub fn find(&self, host: &str, path: &str) -> Option<&Arc<T>> {
        let exact = || self.exact.get(host)?.find(path);
        let wildcard = || {
            if self.wildcard.is_empty() {
                return None;
            }
            parents(host).find_map(|parent| self.wildcard.get(parent)?.find(path))
        };

        exact().or_else(wildcard).or_else(|| self.any.find(path))
    }

    /// Returns all routes that apply to a host, in the order in which [`Self::find`] tries them.
    pub fn layers(&self, host: &str) -> impl Iterator<Item = &PathRoutes<T>> {
        let wildcards = parents(host).filter_map(|parent| self.wildcard.get(parent));
        self.exact.get(host).into_iter().chain(wildcards).chain([&self.any])
    }
}

impl<T: Destination> RouteTable<T> {
    /// Returns the target with which a request is routed and forwarded. If the host is routed by path, its leading
    /// slashes are merged. Otherwise a backend could read `//a/b` as the path `/b` on the host `a`.
    #[must_use]
    pub fn routed_target<'t>(&self, host: &str, target: &'t str) -> &'t str {
        if target.starts_with("//") && self.has_path_rules(host) { merge_first_slashes(target) } else { target }
    }

    /// Finds the route of a request, as [`Self::find`] does, by its host and its [routed target](Self::routed_target).
    ///
    /// # Errors
    /// If the path is ambiguous: the host routes by path, and a backend could read the path as one that belongs to
    /// another application or rule.
    pub fn route(&self, host: &str, path: &RequestPath<'_>) -> Result<Option<&Arc<T>>, UnclearPath> {
        if path.is_plain() {
            return Ok(self.find(host, path.resolved()));
        }

        let depth = self.depth(host);
        if depth == 0 {
            return Ok(self.find(host, "/"));
        }

        // Backends differ in how they normalize a path. So the resolved path and the path as written must select the
        // same route.
        let best = |selects: &dyn Fn(&PathPrefix) -> bool| {
            self.layers(host).find_map(|routes| routes.0.iter().find(|(prefix, _)| selects(prefix)))
        };
        let route = best(&|prefix| prefix.covers(path.resolved()));
        let as_written = best(&|prefix| path.may_match(prefix));
        if path.is_unclear(depth) || as_written.map(ptr::from_ref) != route.map(ptr::from_ref) {
            return Err(UnclearPath);
        }

        let destination = route.map(|(_, destination)| destination);
        match destination.and_then(|destination| destination.rules()) {
            Some(rules) if rules.is_unclear(path) => Err(UnclearPath),
            _ => Ok(destination),
        }
    }

    /// Whether a host has routes or rules by path, so that the path selects the application or its rule.
    #[must_use]
    pub fn has_path_rules(&self, host: &str) -> bool {
        self.depth(host) > 0
    }

    /// Returns how many segments of a path can select the application or a rule for a host; 0 if there are no path
    /// rules.
    fn depth(&self, host: &str) -> usize {
        let mut depth = 0;
        for (prefix, destination) in self.layers(host).flat_map(|routes| &routes.0) {
            depth = depth.max(destination.rules().map_or(0, |rules| rules.depth));
            match prefix.segments().count() {
                // A route for `/` matches every path, so no later route is ever tried.
                0 => break,
                segments => depth = depth.max(segments),
            }
        }
        depth
    }
}

/// The routes of one domain, the longest path prefix first.
#[derive(Debug)]
pub struct PathRoutes<T>(pub Vec<(PathPrefix, Arc<T>)>);

impl<T> Default for PathRoutes<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> PathRoutes<T> {
    fn insert(&mut self, path: PathPrefix, destination: Arc<T>) {
        let length = |prefix: &PathPrefix| prefix.as_str().trim_end_matches('/').len();
        let at = self.0.partition_point(|(other, _)| length(other) >= length(&path));
        self.0.insert(at, (path, destination));
    }

    fn find(&self, path: &str) -> Option<&Arc<T>> {
        self.0.iter().find(|(prefix, _)| prefix.covers(path)).map(|(_, destination)| destination)
    }
}

/// Returns the parent domains of a name, the nearest first: `b.c` and `c` for `a.b.c`.
pub fn parents(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(name.split_once('.'), |(_, parent)| parent.split_once('.')).map(|(_, parent)| parent)
}
