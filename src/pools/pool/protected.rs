//! Remembers which routes have `clients`, `users` or `auth`, so that their requests never fall through to another
//! application. This module does no I/O.
//!
//! A protected route that loses its machines is *closed*: it stays without backends, for as long as another application
//! would get its requests. Only the user opens it:
//!
//! - by deleting its application, or by changing it so that it lacks the route or the protection;
//! - with `scrimp open` on a balancer.
//!
//! Balancers share and save the state as the last word of a route's line (`known.rs`): `protected=TIME`,
//! `unprotected=TIME` or `opened=TIME`. The time is that of a hybrid logical clock, in seconds since 1970. The later
//! state wins, and in a tie the protected one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::app::{App, IpProtocol, Offer, Rule, Transport};
use scrimp_model::closed_id::ClosedId;
use scrimp_model::document::digest_of;
use scrimp_model::member::Roster;
use scrimp_model::name::{AppName, DomainPattern, NodeName, Port};
use scrimp_model::share::{Owner, keep_fairly};

use super::claims::{Claim, Claims, RouteKey, describe};
use super::deleted::Deletions;
use super::destination::Refusal;
use super::known::{self, Start};
use super::routes::by_port;
use super::{PoolInputs, Pools, PortRoutes, Refused, Route};

/// Maximum number of entries for routes that no application claims. One machine can offer 1,024 routes. The owner with
/// the most entries loses its unprotected ones first, and then its oldest.
const UNCLAIMED_MAX: usize = 2048;

/// How long the end of a protection is remembered. A balancer that was stopped for longer closes the route again.
const TOMBSTONE_KEPT: Duration = Duration::from_hours(30 * 24);

/// How many seconds a learned time may be ahead of the clock. Without a limit, a compromised balancer could send the
/// highest time, which no later change could exceed.
const AHEAD_MAX: u64 = 1 << 32;

/// Whether a route is protected. Of two states with the same time, the later variant wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    /// The application has dropped the route or its protection.
    Unprotected,
    /// `scrimp open` has ended the route, so it does not wait for its machines any more.
    Opened,
    Protected,
}

impl State {
    const ALL: [Self; 3] = [Self::Unprotected, Self::Opened, Self::Protected];

    fn as_str(self) -> &'static str {
        match self {
            Self::Unprotected => "unprotected",
            Self::Opened => "opened",
            Self::Protected => "protected",
        }
    }
}

/// A route that is protected, or was.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Protection {
    state: State,
    /// When the state last changed, in seconds since 1970.
    changed_at: u64,
    pub(super) app: AppName,
    /// The machines that last served the route. A machine leaves this set when it is revoked.
    pub(super) nodes: Arc<BTreeSet<NodeName>>,
    /// See [`Pool::site`](super::Pool::site).
    pub(super) site: Option<DomainPattern>,
    pub(super) owner: Owner,
}

impl Protection {
    fn id(&self) -> ClosedId {
        let names = self.nodes.iter().map(NodeName::as_str).chain([self.app.as_str()]);
        let digest = digest_of(Vec::from_iter(names).join(" ").as_bytes());
        ClosedId((u128::from_be_bytes(digest) >> 64) as u64)
    }

    /// Changes the state. `last` is the entry that this balancer had before it merged those of the others.
    ///
    /// Only a change in this balancer's own view gets a later time. Otherwise two balancers that see different machines
    /// would outbid each other forever.
    fn set(&mut self, state: State, last: Option<&Self>, unix_time: u64) {
        let is_news = self.state != state && last.is_none_or(|last| last.state != state);
        if is_news {
            self.changed_at = unix_time.max(self.changed_at.saturating_add(1));
        }
        self.state = state;
    }

    /// Returns the word that ends the route's line.
    fn word(&self) -> String {
        format!("{}={}", self.state.as_str(), self.changed_at)
    }
}

/// The routes that are protected, and those whose protection has recently ended.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protections {
    /// Successive pools share the keys and the values, and so do neighbouring routes of one site. Copies would take
    /// 400 bytes for each route, which the memory budget of a backend does not cover.
    entries: BTreeMap<Arc<RouteKey>, Arc<Protection>>,
    /// The protected routes without a running machine, whose requests another application would get.
    closed: BTreeSet<Arc<RouteKey>>,
}

impl Protections {
    /// Parses the protections in the result of [`Pools::known_routes`]. Skips all other lines.
    #[must_use]
    pub fn read(text: &str, start: Start, now: Instant) -> Self {
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let entries = lines.filter_map(|line| read_line(line, start, now));

        let mut protections = Self::default();
        for (key, entry) in entries.take(known::ROUTES_MAX + UNCLAIMED_MAX) {
            protections.insert(key, entry);
        }
        protections
    }

    /// Returns the protections for the next pools: merges the learned ones, and ends those that the user has ended.
    /// [`Self::observe`] then adds what the `claims` say.
    pub(super) fn next(
        &self,
        claims: &BTreeMap<RouteKey, Claims>,
        roster: &Roster,
        deletions: &Deletions<'_>,
        inputs: &PoolInputs,
    ) -> Self {
        let unix_time = inputs.votes.unix_time;
        let mut next = Self { entries: self.entries.clone(), closed: BTreeSet::new() };
        for learned in &inputs.learned_protections {
            next.merge(learned, unix_time);
        }

        let offers: HashMap<&NodeName, &Offer> =
            roster.last_runs().filter_map(|member| Some((member.name.as_ref()?, member.offer.as_deref()?))).collect();
        for (key, entry) in next.entries.iter_mut().filter(|(_, entry)| entry.state == State::Protected) {
            let key: &RouteKey = key;
            let last = self.entries.get(key).map(Arc::as_ref);
            let is_opened = self.closed.contains(key) && inputs.opened == Some(entry.id());
            let is_claimed = claims.get(key).is_some_and(|claims| claims.contains_key(&entry.app));

            if !entry.nodes.is_disjoint(&inputs.removed) {
                let remaining = &*entry.nodes - &inputs.removed;
                Arc::make_mut(entry).nodes = Arc::new(remaining);
            }

            if is_opened {
                Arc::make_mut(entry).set(State::Opened, last, unix_time);
            } else if !is_claimed && is_dropped(key, entry, &offers, deletions, inputs) {
                Arc::make_mut(entry).set(State::Unprotected, last, unix_time);
            }
        }

        next.prune(claims, unix_time);
        next
    }

    fn merge(&mut self, other: &Self, unix_time: u64) {
        let plausible = other.entries.iter().filter(|(_, entry)| entry.changed_at <= unix_time + AHEAD_MAX);
        for (key, entry) in plausible {
            let own = self.entries.entry(Arc::clone(key)).or_insert_with(|| Arc::clone(entry));
            if (entry.changed_at, entry.state) > (own.changed_at, own.state) {
                own.clone_from(entry);
            }
        }
    }

    /// Drops the old tombstones, and the entries beyond [`UNCLAIMED_MAX`].
    fn prune(&mut self, claims: &BTreeMap<RouteKey, Claims>, unix_time: u64) {
        let oldest_tombstone = unix_time.saturating_sub(TOMBSTONE_KEPT.as_secs());
        self.entries.retain(|_, entry| entry.state == State::Protected || entry.changed_at >= oldest_tombstone);

        let mut unclaimed: Vec<_> = self.entries.extract_if(.., |key, _| !claims.contains_key(&**key)).collect();
        unclaimed.sort_by_key(|(_, entry)| Reverse((entry.state, entry.changed_at)));
        keep_fairly(&mut unclaimed, UNCLAIMED_MAX, |(_, entry)| entry.owner);
        self.entries.extend(unclaimed);
    }

    /// Removes the `claims` that would take a protected route from an absent application, and serve it to all clients.
    /// Returns their refusals. A machine may replace its own application, because that takes a change by the user.
    pub(super) fn refuse_rivals(&mut self, claims: &mut BTreeMap<RouteKey, Claims>) -> Vec<Refused> {
        let mut refused = Vec::new();
        for (key, entry) in self.entries.iter().filter(|(_, entry)| entry.state == State::Protected) {
            let Some(of_route) = claims.get_mut(&**key) else { continue };
            if of_route.get(&entry.app).is_some_and(Claim::is_active) {
                continue;
            }

            let is_rival = |app: &AppName, claim: &mut Claim| {
                *app != entry.app && !is_protected(claim) && claim.names.is_disjoint(&entry.nodes)
            };
            for (app, claim) in of_route.extract_if(.., is_rival) {
                let refusal = closed_to_rivals(key, entry);
                refused.extend(claim.nodes.iter().map(|node| refusal.clone().of(*node, &app)));
                self.closed.insert(Arc::clone(key));
            }

            if of_route.is_empty() {
                claims.remove(&**key);
            }
        }
        refused
    }

    /// Records whether the `claim` that has won a route protects it. `route` is the result of that claim, and `last` are
    /// the protections of the previous pools.
    pub(super) fn observe(&mut self, route: &Route, claim: Observation, last: &Self, unix_time: u64) {
        if !claim.is_protected && self.entries.is_empty() {
            return;
        }

        let key = route.key();
        let with_state = |state, changed_at| Protection {
            state,
            changed_at,
            app: route.pool.app.clone(),
            nodes: Arc::clone(&route.nodes),
            site: route.pool.site.clone(),
            owner: route.pool.owner,
        };

        let entry = match self.entries.get(&key) {
            Some(known) if claim.is_current => {
                let state = if claim.is_protected { State::Protected } else { State::Unprotected };
                let mut entry = with_state(known.state, known.changed_at);
                entry.set(state, last.entries.get(&key).map(Arc::as_ref), unix_time);
                self.closed.remove(&key);
                entry
            }
            // The offer of a machine that is down may be older than any change that another balancer knows.
            None if claim.is_protected && can_fall_through(&key) => {
                with_state(State::Protected, if claim.is_current { unix_time } else { 0 })
            }
            _ => return,
        };
        self.insert(key, entry);
    }

    /// Sets the entry of a route. Reuses the memory of its former entry or of the preceding one, if that is equal.
    fn insert(&mut self, key: RouteKey, entry: Protection) {
        let key = Arc::new(key);
        let nearest = self.entries.range(..=Arc::clone(&key)).rev().take(2);
        let equal = nearest.map(|(_, other)| other).find(|other| ***other == entry).cloned();
        self.entries.insert(key, equal.unwrap_or_else(|| Arc::new(entry)));
    }

    /// Closes the protected routes that are not among the `claimed` ones, if one of those would get their requests.
    /// `web_ports` are the ports 80 and 443, which automatic HTTPS serves with the same routes.
    pub(super) fn close(&mut self, claimed: &[Route], web_ports: [Port; 2]) {
        let mut unclaimed: BTreeSet<Arc<RouteKey>> = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.state == State::Protected)
            .map(|(key, _)| Arc::clone(key))
            .collect();

        // Most clusters have no protected route, so skip the keys of all claimed routes for them.
        if unclaimed.is_empty() {
            return;
        }
        for route in claimed {
            unclaimed.remove(&route.key());
        }
        if unclaimed.is_empty() {
            return;
        }

        let ports = by_port(claimed, false);
        for key in &unclaimed {
            let (listen, transport, ..) = &**key;
            let is_web = *transport == Transport::Http && web_ports.contains(listen);
            let listens = if is_web { &web_ports[..] } else { std::slice::from_ref(listen) };
            let mut tables = listens.iter().filter_map(|port| ports.get(&(*port, IpProtocol::Tcp)));
            if tables.any(|routes| falls_through(key, routes)) {
                self.closed.insert(Arc::clone(key));
            }
        }
    }

    /// Returns the closed routes.
    pub(super) fn closed(&self) -> impl Iterator<Item = (&RouteKey, &Protection)> {
        self.closed.iter().filter_map(|key| Some((&**key, &**self.entries.get(key)?)))
    }

    /// Whether `scrimp open` has ended `route`.
    pub(super) fn is_opened(&self, route: &Route) -> bool {
        self.of(route).is_some_and(|entry| entry.state == State::Opened)
    }

    fn of(&self, route: &Route) -> Option<&Protection> {
        if self.entries.is_empty() {
            return None;
        }
        self.entries.get(&route.key()).map(Arc::as_ref).filter(|entry| entry.app == route.pool.app)
    }

    /// Returns the end of the line of `route`: a space and its word, or nothing if it was never protected.
    pub(super) fn suffix(&self, route: &Route) -> String {
        self.of(route).map_or_default(|entry| format!(" {}", entry.word()))
    }

    /// Returns the line of an expired route for each entry that none of the `saved` routes carries. Leaves out the
    /// entries of the applications that `is_local`.
    pub(super) fn other_lines(&self, saved: &[&Route], is_local: impl Fn(&AppName) -> bool) -> String {
        let written: BTreeSet<RouteKey> =
            saved.iter().filter(|route| self.of(route).is_some()).map(|route| route.key()).collect();

        let mut text = String::new();
        for (key, entry) in &self.entries {
            if written.contains(Arc::as_ref(key)) || is_local(&entry.app) {
                continue;
            }

            // Other balancers would wait for the listed nodes, so list them only while the route is protected.
            let is_protected = entry.state == State::Protected;
            let nodes = if is_protected { known::write_nodes(entry.nodes.iter()) } else { String::new() };
            let head = known::write_head(key, &entry.app, entry.site.is_some());
            text.extend([head.as_str(), " expired ", &nodes, " served - ", &entry.word(), "\n"]);
        }
        text
    }
}

/// The protection of a route, according to the claim that has won it.
#[derive(Clone, Copy)]
pub(super) struct Observation {
    is_protected: bool,
    /// Whether a running machine offers the application. Not so if its machines are down, or only hold the route.
    is_current: bool,
}

impl Observation {
    pub(super) fn of(claim: &Claim) -> Self {
        Self { is_protected: is_protected(claim), is_current: claim.is_active() && !claim.offered.is_empty() }
    }
}

impl Pools {
    /// Returns the id with which `scrimp open` opens `route`, or `None` if the route is not closed.
    #[must_use]
    pub fn closed_id(&self, route: &Route) -> Option<ClosedId> {
        let entry = self.protections.of(route)?;
        self.protections.closed.contains(&route.key()).then(|| entry.id())
    }

    /// Describes the closed routes that have `id`, like `example.com:80/admin`.
    #[must_use]
    pub fn closed_routes(&self, id: ClosedId) -> Vec<String> {
        self.protections.closed().filter(|(_, entry)| entry.id() == id).map(|(key, _)| describe(key)).collect()
    }
}

fn is_protected(claim: &Claim) -> bool {
    claim.offered.iter().any(|settings| settings.all_rules().any(Rule::protects))
}

fn closed_to_rivals(key: &RouteKey, entry: &Protection) -> Refusal {
    let reason = format!(
        "{} stays closed until `scrimp open {}` runs on a balancer, because application {} has protected it",
        describe(key),
        entry.id(),
        entry.app
    );
    Refusal { reason, fix: "run that command, or protect this application too" }
}

/// Whether a broader route can exist. A route for a whole port has none, and its port closes with it.
fn can_fall_through((_, _, domain, path): &RouteKey) -> bool {
    domain.is_some() || !path.is_root()
}

/// Whether one of `routes` would get requests of the route `key` without it.
fn falls_through((_, transport, domain, path): &RouteKey, routes: &PortRoutes) -> bool {
    let host = domain.as_ref().map_or_default(ToString::to_string);
    match routes {
        PortRoutes::Tcp(routes) => *transport == Transport::Tcp && routes.find(Some(&host)).is_some(),
        PortRoutes::Http(routes) if *transport == Transport::Http => {
            let of_same_host = match domain {
                None => Some(&routes.any),
                Some(DomainPattern::Exact(name)) => routes.exact.get(name.as_str()),
                Some(DomainPattern::Wildcard(parent)) => routes.wildcard.get(parent.as_str()),
            };

            // A longer path of the same host gets its requests anyway. One of a broader host does not.
            routes.layers(&host).any(|paths| {
                let is_broader_host = of_same_host.is_none_or(|same| !std::ptr::eq(same, paths));
                let mut prefixes = paths.0.iter().map(|(prefix, _)| prefix);
                prefixes.any(|prefix| prefix.covers(path.as_str()) || (is_broader_host && path.covers(prefix.as_str())))
            })
        }
        PortRoutes::Http(_) | PortRoutes::Udp(_) => false,
    }
}

/// Whether the user has taken the route `key` from its application everywhere: by deleting the application, or by giving
/// it other domains or paths. An application that is merely missing from an offer may be lost by accident.
fn is_dropped(
    key: &RouteKey,
    entry: &Protection,
    offers: &HashMap<&NodeName, &Offer>,
    deletions: &Deletions<'_>,
    inputs: &PoolInputs,
) -> bool {
    let listed = inputs.listed.iter().find(|listed| listed.app.name == entry.app);
    if deletions.has_listed(&entry.app) || listed.is_some_and(|listed| !has_route(&listed.app, key)) {
        return true;
    }

    let has_dropped = |offer: &&Offer| {
        let mut versions = offer.apps.iter().map(|(app, _)| app).filter(|app| app.name == entry.app).peekable();
        let is_known = versions.peek().is_some() || offer.deleted.contains(&entry.app);
        is_known && !versions.any(|app| has_route(app, key))
    };
    !entry.nodes.is_empty() && entry.nodes.iter().all(|node| offers.get(node).is_some_and(has_dropped))
}

/// Whether `app` asks for the route `key`, even if this balancer refuses it.
pub(super) fn has_route(app: &App, (listen, transport, domain, path): &RouteKey) -> bool {
    let has_host = domain.as_ref().map_or(app.domains.is_empty(), |domain| app.domains.contains(domain));
    let has_path = app.paths.iter().any(|own| own.trimmed() == *path);
    app.listen == *listen && app.protocol.transport() == *transport && has_host && has_path
}

/// Parses a route's line. Returns `None` if it is invalid, or says nothing about a protection.
fn read_line(line: &str, start: Start, now: Instant) -> Option<(RouteKey, Protection)> {
    let read_word = |word: &str| {
        let (name, time) = word.split_once('=')?;
        Some((State::ALL.into_iter().find(|state| state.as_str() == name)?, time.parse().ok()?))
    };
    let (state, changed_at) = line.split(' ').skip(known::FIELDS).find_map(read_word)?;

    let route = known::parse_line(line, start, now)?;
    let Route { pool, nodes, .. } = &route;
    let entry = Protection {
        state,
        changed_at,
        app: pool.app.clone(),
        nodes: Arc::clone(nodes),
        site: pool.site.clone(),
        owner: pool.owner,
    };
    Some((route.key(), entry))
}
