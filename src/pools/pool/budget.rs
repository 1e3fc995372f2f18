//! Limits the memory that one backend's offers can take on a balancer. A backend is identified by its cryptographic
//! key.
//!
//! An offer has at most 64 KiB, but a balancer expands it. Each path of an application gets a table of rules, and each
//! entry of that table has all inherited headers. In generate mode, each group of hosts gets a copy of all its tables,
//! and of the tables of its wildcards. This module estimates the result (the *price*, in bytes) before anything is
//! expanded, for all processes that use the same key together. It stops counting at the budget, because an exact count
//! of hostile rules could take minutes.
//!
//! A deploy offers an old and a new version of an application at once. Both together may take twice the budget, so
//! that applications which fit can also be replaced.
//!
//! Beyond the budget, the largest applications are refused, and those at the same port together. The rules of a refused
//! application still count, at their size before the expansion. In generate mode the same rules cost about ten times as
//! much, and each `rate` 256 KiB.
//!
//! The prices are measured: `tests/offer_cost.rs` fails if an offer takes more than they allow.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use scrimp_model::app::{
    App, AppSettings, Clients, FixedHeader, FixedResponse, RULES_MAX, Redirect, Rule, Switch, Users, VERSIONS_MAX,
    claimed_routes, count_cases,
};
use scrimp_model::member::NodeId;
use scrimp_model::name::{AppName, DomainPattern, PathPrefix, Port};
use scrimp_model::pool_settings::PoolSettings;

use super::destination::Refusal;
use super::{Pool, Refused, Route};
use crate::balance::schedule_bytes;

/// The memory that the offers of one backend (identified by its cryptographic key) may take on a balancer, in bytes. It
/// covers the routes and pools built from them, and of the offers themselves only the rules.
const BUDGET_BYTES: usize = 10 << 20;

/// The size in bytes of the table in which the built-in proxy remembers which paths of one site have had successful
/// responses.
const SITE_TABLE_BYTES: usize = 16 * 1024;

/// The bytes that each part of an offer takes on a balancer. They include the peak while the next pools or the next
/// generated file are computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Prices {
    /// The memory for an application at one port, with its counters, in bytes.
    endpoint: usize,
    /// The memory for one route (host and path) of an application, in bytes. It includes room for a route of an earlier
    /// offer, which is kept for a while.
    route: usize,
    /// The memory for a pool, or for a generated `server` or `location` block, in bytes and without its rules.
    block: usize,
    /// The memory for a route's table of per-path settings (`RuleTable`) without its entries, in bytes.
    table: usize,
    /// The memory for one entry in a route's table of per-path settings (`RuleTable`), in bytes.
    rule: usize,
    /// The memory for one header, user, file extension or method in a `RuleTable` entry, in bytes. Each further backend
    /// with different settings adds the same amount to the entry.
    item: usize,
    /// The memory for one network of the IP allowlist (`clients`) in a `RuleTable` entry, in bytes.
    network: usize,
    /// The bytes of memory that a balancer needs for each byte of a name, a path or a header in an offer.
    byte: usize,
    /// The memory for the counters of one rate limit in nginx or HAProxy, in bytes. It is `None` in the prices of the
    /// built-in proxy, which has one table for all rate limits. Other calculations use that to tell the two modes
    /// apart.
    zone: Option<usize>,
    /// The memory for the copy of the CA bundle in each nginx block that verifies its backends, in bytes: see
    /// [`PoolSettings::copies_ca_bundle`].
    bundle: usize,
}

impl Prices {
    pub(super) const PROXY: Self = Self {
        endpoint: 8000,
        route: 3200,
        block: 1000,
        table: 1000,
        rule: 1000,
        item: 200,
        network: 64,
        byte: 4,
        zone: None,
        bundle: 0,
    };

    pub(super) const GENERATE: Self = Self {
        endpoint: 8000,
        route: 3200,
        block: 6000,
        table: 1000,
        rule: 9000,
        item: 1500,
        network: 190,
        byte: 12,
        zone: Some(256 << 10),
        bundle: 0,
    };

    /// The memory estimates for an nginx that loads the system's CA bundle (about 1 MiB) once for each block of its
    /// configuration. `bundle` is only about half of that size, because each block is counted twice: as part of its
    /// pool, and as part of its `server`.
    pub(super) const GENERATE_WITH_BUNDLE: Self = Self { bundle: 400 << 10, ..Self::GENERATE };

    /// Returns the prices in this balancer's mode: the built-in proxy, or generate mode.
    pub(super) fn of(settings: &PoolSettings) -> Self {
        // `can_hold` also tells the mode, because only the built-in proxy can make requests wait for a backend.
        let is_proxy = settings.can_hold;
        match (is_proxy, settings.copies_ca_bundle) {
            (true, _) => Self::PROXY,
            (false, false) => Self::GENERATE,
            (false, true) => Self::GENERATE_WITH_BUNDLE,
        }
    }

    /// Takes all applications that are offered with one backend key, and returns those that do not fit into its memory
    /// budget. The largest are excluded first.
    ///
    /// Applications at one port are excluded together. They are one program, and one of them may protect a path of
    /// another.
    pub(super) fn excess<'a>(
        self,
        apps: impl Iterator<Item = (NodeId, &'a App)>,
    ) -> HashSet<(NodeId, &'a AppName, Port)> {
        let apps: Vec<Offered<'a>> = apps.map(|(node, app)| self.offered(node, app)).collect();
        let room = Self::room(&apps, BUDGET_BYTES);
        if self.of_apps(&apps, room) <= room || self.allows_replacement(&apps) {
            return HashSet::new();
        }

        // Group the applications into programs by their port, and sort the programs by estimated memory, the smallest
        // first.
        let mut programs: BTreeMap<Port, Vec<Offered<'a>>> = BTreeMap::new();
        for offered in apps {
            programs.entry(offered.app.port).or_default().push(offered);
        }
        let mut programs: Vec<_> = programs.into_values().collect();
        programs.sort_by_cached_key(|apps| self.of_apps(apps, BUDGET_BYTES));

        let mut apps = Vec::new();
        let mut program_ends = Vec::new();
        for program in programs {
            apps.extend(program);
            program_ends.push(apps.len());
        }

        // Find by binary search how many of the smallest programs fit into the memory budget together.
        let fitting_programs = program_ends.partition_point(|end| self.of_apps(&apps[..*end], room) <= room);
        let fitting = program_ends[..fitting_programs].last().copied().unwrap_or(0);
        apps[fitting..].iter().map(|Offered { node, app, .. }| (*node, &app.name, app.port)).collect()
    }

    /// Whether `apps` exceed the budget only because some of them are being replaced: the smaller version of each fits,
    /// and all versions together fit into [`VERSIONS_MAX`] budgets.
    fn allows_replacement(self, apps: &[Offered<'_>]) -> bool {
        let mut versions: HashMap<(NodeId, &AppName), Vec<&Offered<'_>>> = HashMap::new();
        for offered in apps {
            versions.entry((offered.node, &offered.app.name)).or_default().push(offered);
        }
        let most_versions = versions.values().map(Vec::len).max().unwrap_or(0);
        if !(2..=VERSIONS_MAX).contains(&most_versions) {
            return false;
        }

        let fits = |apps: &[Offered<'_>], budget: usize| {
            let room = Self::room(apps, budget);
            self.of_apps(apps, room) <= room
        };

        // Check all versions first, because that limits the work of comparing them.
        if !fits(apps, VERSIONS_MAX * BUDGET_BYTES) {
            return false;
        }

        let price = |offered: &&Offered<'_>| self.of_apps(std::slice::from_ref(*offered), BUDGET_BYTES);
        let smallest = versions.into_values().filter_map(|versions| versions.into_iter().min_by_key(price));
        fits(&smallest.cloned().collect::<Vec<_>>(), BUDGET_BYTES)
    }

    /// Returns the bytes of `budget` that the decoded rules of `apps` leave for their routes and pools.
    fn room(apps: &[Offered<'_>], budget: usize) -> usize {
        let decoded: usize = apps.iter().map(|offered| Self::of_decoded(&offered.app.settings)).sum();
        budget.saturating_sub(decoded)
    }

    /// Whether these existing routes, with their pools, fit into the memory budget that a balancer grants to one
    /// backend's key.
    pub(super) fn allows(self, routes: &[&Route]) -> bool {
        let mut pools = HashMap::new();
        let placed = routes.iter().map(|route| {
            let pool = Arc::as_ptr(&route.pool).addr();
            let price = pools.entry(pool).or_insert_with(|| self.of_pool(&route.pool)).0;
            Placed { listen: route.listen, host: route.domain.as_ref(), path: &route.path, pool, price }
        });
        let routes = self.of_routes(&placed.collect::<Vec<_>>());

        routes + pools.values().map(|(price, rates)| price + self.of_rates(*rates)).sum::<usize>() <= BUDGET_BYTES
    }

    /// Estimates the memory for those parts of an application that do not depend on other applications.
    fn offered(self, node: NodeId, app: &App) -> Offered<'_> {
        let own = &app.settings.root;
        let rules = || app.settings.rules.iter().take(RULES_MAX);
        let prices: Vec<usize> = rules().map(|rule| self.of_rule(rule)).collect();
        let with_inherited = |inner: &Rule| -> usize {
            let covering = rules().zip(&prices).filter(|(rule, _)| rule.path.covers_any_case(inner.path.as_str()));
            covering.map(|(_, price)| price).sum()
        };

        Offered {
            node,
            app,
            routes: claimed_routes(app),
            values: self.of_rule(own)
                + app.settings.cache_ignore.len() * self.item
                + rules().map(with_inherited).max().unwrap_or(0),
            rates: rules().chain([own]).filter(|rule| matches!(rule.rate, Some(Switch::On(_)))).count(),
        }
    }

    /// Estimates the memory of an application's rules as they are decoded from an offer. They take this memory in both
    /// proxy and generate mode, even if the application is refused.
    fn of_decoded(settings: &AppSettings) -> usize {
        let values: usize = settings.rules.iter().chain([&settings.root]).map(|rule| Self::PROXY.of_rule(rule)).sum();
        // Count the list of rules twice, because the previously computed pools still hold the rules of the previous
        // offer.
        values + 2 * size_of_val(settings.rules.as_slice())
    }

    /// Estimates the total memory for `apps`, in bytes. Counting stops at `limit`, so a result above `limit` is only a
    /// lower bound.
    fn of_apps(self, apps: &[Offered<'_>], limit: usize) -> usize {
        let mut claims: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (at, Offered { app, routes, .. }) in apps.iter().enumerate() {
            for (host, path) in routes {
                claims.entry((app.listen, host.as_ref(), path)).or_default().push(at);
            }
        }

        let sites: BTreeSet<_> = apps.iter().map(|offered| (&offered.app.name, &offered.app.domains)).collect();
        let site_tables = if self.zone.is_none() { sites.len() * SITE_TABLE_BYTES } else { 0 };
        let mut sum = apps.len() * self.endpoint + site_tables;

        // Routes with the same path and the same applications share a pool, so count the memory of each pool only once.
        let mut pools: HashMap<(&PathPrefix, &[usize]), (usize, usize)> = HashMap::new();
        let mut placed = Vec::new();
        let mut rates = HashMap::new();
        for (&(listen, host, path), claimants) in &claims {
            let next = pools.len();
            let (pool, price) = *pools.entry((path, claimants)).or_insert_with(|| {
                let variants: BTreeMap<&AppSettings, &Offered<'_>> =
                    claimants.iter().map(|at| (&*apps[*at].app.settings, &apps[*at])).collect();
                rates.insert(claimants, variants.values().map(|offered| offered.rates).sum::<usize>());

                let is_tls = claimants.iter().any(|at| apps[*at].app.protocol.is_tls());
                let bundles = if is_tls { self.bundle * variants.len() } else { 0 };
                let price = self.of_merged(path, &variants, bundles, limit);

                // Count the memory of the weighted balancing schedule twice, because the old pool and its replacement
                // each have one.
                let weights: Vec<u16> = claimants.iter().map(|at| apps[*at].app.weight.get()).collect();
                sum += price + 2 * schedule_bytes(&weights);
                (next, price)
            });

            if sum > limit {
                return sum;
            }
            placed.push(Placed { listen, host, path, pool, price });
        }

        sum + self.of_routes(&placed) + self.of_rates(rates.values().sum())
    }

    /// Estimates the memory of the pool for a route at `path`, which merges the distinct application settings in
    /// `variants`. Adds `extra` bytes for each entry of the pool's table of per-path settings (`RuleTable`), or once if
    /// it needs no such table. Counting stops at `limit`.
    fn of_merged(
        self,
        path: &PathPrefix,
        variants: &BTreeMap<&AppSettings, &Offered<'_>>,
        extra: usize,
        limit: usize,
    ) -> usize {
        if !variants.keys().any(|settings| settings.needs_rule_table()) {
            return self.block + extra;
        }

        let rules: Vec<_> = variants.keys().flat_map(|settings| settings.rules.iter().take(RULES_MAX)).collect();
        let values: usize = variants.values().map(|offered| offered.values).sum();
        let per_entry = self.rule + extra + values + (variants.len() - 1) * self.item + path.as_str().len() * self.byte;
        let entries = count_cases(path, &rules, limit / per_entry);
        self.block + self.table + entries.map_or(limit, |entries| entries * per_entry)
    }

    /// Returns the estimated memory of an existing pool in bytes, and the number of its distinct rate limits.
    fn of_pool(self, pool: &Pool) -> (usize, usize) {
        let entries = || pool.rules.iter().flat_map(|table| table.entries());
        let prices = entries().map(|values| {
            let own = values.of_backend(None);
            let case = &values.case;
            self.rule
                + self.of_headers(own.headers.as_slice().iter().chain(own.request_headers.as_slice()))
                + self.of_lists(
                    values.users.as_ref(),
                    values.clients.as_ref(),
                    case.extensions.len() + case.methods.len(),
                )
                + self.of_texts(
                    &values.path,
                    values.redirect.as_ref().map(|redirect| &redirect.to),
                    values.respond.as_ref(),
                )
        });

        let rates: BTreeSet<_> = entries().filter_map(|values| values.rate.as_ref()).collect();
        let table = if pool.rules.is_some() { self.table } else { 0 };
        (self.block + table + prices.sum::<usize>(), rates.len())
    }

    fn of_rule(self, rule: &Rule) -> usize {
        let words = rule.extensions.len() + rule.methods.len();
        // `auth` holds the name of a login server, which has at most 253 bytes. Twice the memory estimate of a list
        // item covers that.
        let auth = if rule.auth.is_some() { 2 * self.item } else { 0 };
        self.of_headers(rule.headers.as_slice().iter().chain(rule.request_headers.as_slice()))
            + self.of_lists(rule.users.as_ref().and_then(Switch::on), rule.clients.as_ref(), words)
            + self.of_texts(&rule.path, rule.redirect.as_ref(), rule.respond.as_ref().and_then(Switch::on))
            + auth
    }

    fn of_headers<'h>(self, headers: impl Iterator<Item = &'h FixedHeader>) -> usize {
        headers.map(|header| self.item + (header.name().len() + header.value().len()) * self.byte).sum()
    }

    /// Estimates the memory of the lists in a rule: its users, its client networks, and its file extensions and
    /// methods, of which there are `words` in total.
    fn of_lists(self, users: Option<&Users>, clients: Option<&Clients>, words: usize) -> usize {
        let users = users.map_or(0, |users| users.as_slice().len());
        (users + words) * self.item + clients.map_or(0, |clients| clients.ranges().len()) * self.network
    }

    fn of_texts(self, path: &PathPrefix, redirect: Option<&Redirect>, respond: Option<&FixedResponse>) -> usize {
        let address = redirect.into_iter().flat_map(|to| [to.base(), to.query(), to.fragment()]);
        address.chain(respond.map(FixedResponse::body)).chain([path.as_str()]).map(str::len).sum::<usize>() * self.byte
    }

    fn of_rates(self, count: usize) -> usize {
        count * self.zone.unwrap_or(0)
    }

    /// Estimates the memory for `routes` without their pools. In generate mode, it includes the copies of the pools in
    /// each `server` block.
    fn of_routes(self, routes: &[Placed<'_>]) -> usize {
        let bytes = |route: &Placed<'_>| route.host.map_or(0, |host| name(host).len()) + route.path.as_str().len();
        let own: usize = routes.iter().map(|route| self.route + bytes(route) * self.byte).sum();

        if self.zone.is_none() {
            return own;
        }

        let mut hosts: HashMap<(Port, Option<&DomainPattern>), Layer<'_>> = HashMap::new();
        for route in routes {
            let layer = hosts.entry((route.listen, route.host)).or_default();
            layer.locations.push((route.path, route.pool));
            layer.price += route.price;
        }

        let wildcards = hosts.iter().filter_map(|((listen, host), layer)| match host {
            Some(DomainPattern::Wildcard(parent)) => Some(((*listen, parent.as_str()), layer.price)),
            _ => None,
        });
        let wildcards: HashMap<(Port, &str), usize> = wildcards.collect();

        // Hosts with the same locations share a server block.
        let mut servers = HashMap::new();
        for ((listen, host), Layer { locations, price }) in &hosts {
            // In the generated file, a host's `server` block also gets the locations of the wildcard domains that match
            // the host, so count those too. A route of its own for `/` overrides them, but may be refused later while
            // the host's other routes stay. So skip the wildcards only if `/` is the host's only path.
            let has_only_root = locations.iter().all(|(path, _)| path.is_root());
            let heir = if has_only_root { None } else { *host };
            let parents = std::iter::successors(heir.and_then(|host| name(host).split_once('.')), |(_, rest)| {
                rest.split_once('.')
            });
            let above: Vec<_> = parents.filter_map(|(_, parent)| wildcards.get_key_value(&(*listen, parent))).collect();

            let inherited: usize = above.iter().map(|(_, price)| **price).sum();
            servers.insert((listen, locations, above.first().map(|(key, _)| **key)), self.block + price + inherited);
        }

        own + servers.values().sum::<usize>()
    }
}

/// Returns the reason for refusing an application that does not fit into the memory that a balancer grants to one
/// backend.
pub(super) fn refusal() -> Refusal {
    Refusal {
        reason: format!("the applications of its node would take more than {} MiB on the balancer", BUDGET_BYTES >> 20),
        fix: "give them fewer paths, rules, headers and rates, or move some to another backend",
    }
}

/// Checks that the memory budget of `node` has room for its `offered` applications and their `proposed` replacements
/// together. Passes if the offered ones exceed the budget already, because the deploy may be the fix.
///
/// # Errors
/// With the refusal of the first proposed application.
pub fn check_overlap(settings: &PoolSettings, node: NodeId, offered: &[&App], proposed: &[App]) -> Result<(), Refused> {
    let Some(first) = proposed.first() else { return Ok(()) };
    let fits = |proposed: &[App]| {
        let apps = offered.iter().copied().chain(proposed);
        Prices::of(settings).excess(apps.map(|app| (node, app))).is_empty()
    };

    if fits(proposed) || !fits(&[]) { Ok(()) } else { Err(overlap_refusal().of(node, &first.name)) }
}

/// Returns the reason for refusing a deploy whose old and new version each fit into the budget, but not both together.
fn overlap_refusal() -> Refusal {
    Refusal {
        reason: "its old and its new rules together would take too much memory on the balancer".to_owned(),
        fix: "first deploy a release with fewer rules",
    }
}

fn name(host: &DomainPattern) -> &str {
    let (DomainPattern::Exact(name) | DomainPattern::Wildcard(name)) = host;
    name.as_str()
}

/// An application of a member, with the parts of its memory estimate that do not depend on other applications.
#[derive(Clone)]
struct Offered<'a> {
    node: NodeId,
    app: &'a App,
    routes: Vec<(Option<DomainPattern>, PathPrefix)>,
    /// The estimated memory of the values in the application's largest rule, including those that the rule inherits.
    values: usize,
    /// The number of the application's rate limits.
    rates: usize,
}

/// A route and its pool, reduced to what the memory estimate needs.
struct Placed<'a> {
    listen: Port,
    host: Option<&'a DomainPattern>,
    path: &'a PathPrefix,
    /// A number that is equal for routes which share a pool.
    pool: usize,
    /// The estimated memory of the pool, in bytes.
    price: usize,
}

/// The routes of one host as generated `location` blocks, and their estimated memory.
#[derive(Default)]
struct Layer<'a> {
    locations: Vec<(&'a PathPrefix, usize)>,
    price: usize,
}
