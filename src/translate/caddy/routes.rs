//! Runs Caddy's routes for one request: their matchers, groups and subroutes.
//!
//! A matcher may depend on more than host, path and method. Its result is then guessed, and the request runs again with
//! the opposite guess, until all combinations have been tried.

use std::collections::HashMap;
use std::rc::Rc;

use scrimp_model::app::{ClientRange, Clients};
use scrimp_model::name::DomainPattern;

use super::handlers::{State, always_responds};
use super::{list, texts_of};
use crate::FileSource;
use crate::handling::Handling;
use crate::json::Json;
use crate::pattern::Pattern;
use crate::plan::Plan;
use crate::probe::{Mentions, Probe};
use crate::site::{Site, Upstream};

/// Maximum number of times that the routes are evaluated for one request. Each evaluation assumes another combination
/// of results for the matchers that cannot be decided.
const RUNS_MAX: usize = 64;

const NO_CONDITION: &str =
    "scrimp's rules depend only on host, path and method, and on a list of the addresses that may pass";

/// Caches the translation of each `reverse_proxy` handler, by the memory address of its JSON value.
pub(super) type Upstreams = HashMap<*const Json, Option<Rc<Upstream>>>;

/// The routes of a Caddy server, and what is needed to evaluate them for one group of hosts.
pub(super) struct Context<'j> {
    pub(super) routes: &'j [Json],
    /// Caddy's `host` matchers that match the group of hosts that is being translated.
    pub(super) hosts: &'j [&'j Json],
    pub(super) file_source: &'j dyn FileSource,
    /// The names of the Caddy matchers, such as `remote_ip`, that determine a client's address the same way as scrimp
    /// will.
    pub(super) address_matchers: &'j [&'j str],
}

/// The assumed result of a matcher that depends on more than host, path and method.
#[derive(Clone)]
struct Guess<'j> {
    matcher: &'j Json,
    /// The addresses of a `remote_ip` or `client_ip` matcher, or `None` for other matchers. The first evaluation of the
    /// routes assumes that the client has one of these addresses, and that other matchers do not match.
    clients: Option<Clients>,
    /// Whether the matcher's assumed result is the opposite of the one in the first evaluation of the routes.
    is_reversed: bool,
}

/// The result of evaluating Caddy's routes once for a request, and the matcher results that were assumed for it.
struct Outcome<'j> {
    handling: Handling,
    guesses: Vec<Guess<'j>>,
}

impl Outcome<'_> {
    /// Returns the IP allowlist that this outcome reveals: the addresses of a matcher, if Caddy refused the request
    /// when the only changed assumption was that the client is not among them.
    fn refuses_outside_of(&self) -> Option<Clients> {
        let reversed: Vec<_> = self.guesses.iter().filter(|guess| guess.is_reversed).collect();
        match reversed[..] {
            [guess] if self.handling.refusal().is_some() => guess.clients.clone(),
            _ => None,
        }
    }
}

/// One evaluation of Caddy's routes for a request. It assumes one combination of results for the matchers that cannot
/// be decided.
pub(super) struct Run<'r, 'j> {
    pub(super) context: &'r Context<'j>,
    pub(super) site: &'r Site,
    pub(super) probe: &'r Probe,
    pub(super) state: State<'j>,
    pub(super) upstreams: &'r mut Upstreams,
    pub(super) plan: &'r mut Plan,
    /// The route groups in which a route has already run. Caddy runs at most one route of each group.
    groups: Vec<&'j str>,
    guesses: Vec<Guess<'j>>,
    /// How many of the assumed matcher results in `guesses` this evaluation of the routes has used so far.
    used: usize,
}

impl<'j> Context<'j> {
    /// Returns the paths and methods that the matchers mention.
    pub(super) fn mentions(&self) -> Mentions {
        let mut mentions = Mentions::default();
        let mut stripped = vec![""];
        for route in self.routes {
            self.mention(route, &mut stripped, &mut mentions);
        }
        mentions
    }

    /// Adds the paths and methods in `json`, which is a route, a handler or a set of matchers, and in all that it
    /// contains. `stripped` holds the prefixes that an earlier handler may have removed from the path.
    fn mention(&self, json: &'j Json, stripped: &mut Vec<&'j str>, mentions: &mut Mentions) {
        let sets = json.get("match").map_or_default(Json::elements);
        let is_for_other_hosts = |set: &Json| set.get("host").is_some_and(|hosts| self.has_host(hosts) == Some(false));
        if !sets.is_empty() && sets.iter().all(is_for_other_hosts) {
            return;
        }

        for (key, value) in json.entries() {
            match (key.as_str(), pattern(key, value)) {
                (_, Some(pattern)) => {
                    for prefix in stripped.iter() {
                        mentions.add(prefix, &pattern);
                    }
                }
                ("method", _) => mentions.add_methods(value.texts()),
                ("strip_path_prefix", _) => {
                    let prefix = value.text().trim_end_matches('/');
                    mentions.add("", &Pattern::plain(&format!("{prefix}/"), false));
                    stripped.push(prefix);
                }
                _ => {}
            }
        }

        let before = stripped.len();
        for key in ["match", "not", "handle", "routes"] {
            for inner in json.get(key).map_or_default(Json::elements) {
                self.mention(inner, stripped, mentions);
            }
        }

        // If this route always responds, later routes never see a path from which it has stripped a prefix. So remove
        // the prefixes that it has added to `stripped`.
        if json.get("handle").is_some_and(always_responds) {
            stripped.truncate(before);
        }
    }

    /// Whether the `host` matcher `names` matches the hosts of this group. `None` if it has a pattern that scrimp
    /// cannot parse, such as `admin.*.com`, and so may or may not match.
    fn has_host(&self, names: &Json) -> Option<bool> {
        let may_match =
            |name: &str| name.parse::<DomainPattern>().is_err() && (self.hosts.is_empty() || name.contains(['*', '{']));

        if self.hosts.contains(&names) {
            Some(true)
        } else if names.texts().any(may_match) {
            None
        } else {
            Some(false)
        }
    }

    /// Returns Caddy's handling of a request.
    pub(super) fn handle(
        &self,
        site: &Site,
        probe: &Probe,
        server: &Json,
        upstreams: &mut Upstreams,
        plan: &mut Plan,
    ) -> Handling {
        let mut outcomes: Vec<Outcome<'j>> = Vec::new();
        let mut guesses = Vec::new();
        loop {
            let state = State::new(&probe.path);
            let mut run =
                Run { context: self, site, probe, state, upstreams, plan, groups: Vec::new(), guesses, used: 0 };
            let handling = run.routes(self.routes).unwrap_or_else(|| run.fall_through(server));
            guesses = run.guesses;
            outcomes.push(Outcome { handling, guesses: guesses.clone() });

            // Go to the next combination of assumed matcher results: flip the last one that is not flipped yet, and
            // forget those after it.
            let Some(last) = guesses.iter().rposition(|guess| !guess.is_reversed) else { break };
            if outcomes.len() == RUNS_MAX {
                return Handling::unknown(guesses[last].matcher.line(), NO_CONDITION);
            }
            guesses.truncate(last + 1);
            guesses[last].is_reversed = true;
        }

        let usual = outcomes.remove(0).handling;
        combine(usual, &outcomes, probe, plan)
    }
}

/// Merges the results of evaluating a request under different assumed matcher results, so that scrimp lets through
/// nothing that Caddy might block. `usual` is the result of the first evaluation. Notes in `plan` the matchers whose
/// effect scrimp cannot reproduce.
fn combine(mut usual: Handling, others: &[Outcome<'_>], probe: &Probe, plan: &mut Plan) -> Handling {
    // If Caddy refuses the clients outside of a list of addresses, that list becomes scrimp's IP allowlist, the setting
    // `clients`.
    let clients = others.iter().filter(|other| !other.handling.is_same(&usual)).find_map(Outcome::refuses_outside_of);
    usual.keys.clients = clients;

    for Outcome { handling, guesses } in others {
        // Find out whether this evaluation of Caddy's routes stands for clients inside or outside the IP allowlist. If
        // it never checked the allowlist, it stands for both.
        let clients = usual.keys.clients.clone();
        let check = guesses.iter().find(|guess| clients.is_some() && guess.clients == clients);
        let has_outsiders = clients.is_some() && check.is_none_or(|guess| guess.is_reversed);
        let has_insiders = check.is_none_or(|guess| !guess.is_reversed);

        // scrimp sends 403 to clients outside the allowlist before it asks for a password. If Caddy treats them in any
        // other way, that is a difference to report.
        let mut differs = has_outsiders && (handling.refusal() != Some(403) || handling.keys.users.is_some());
        if has_insiders {
            let mut other = handling.clone();
            other.keys.clients = clients;
            differs |= usual.account_for(&other, probe, NO_CONDITION);
        }

        if differs && let Some(guess) = guesses.iter().rfind(|guess| guess.is_reversed) {
            list(plan, guess.matcher, format!("{NO_CONDITION}, so some clients get a different response than before"));
        }
    }
    usual
}

/// Returns the pattern of a `path` or `path_regexp` matcher. `None` for any other matcher.
fn pattern(name: &str, matcher: &Json) -> Option<Pattern> {
    match name {
        "path" => Some(Pattern::wildcards(matcher.texts())),
        "path_regexp" => Some(Pattern::regex(matcher.text_of("pattern").unwrap_or_default(), false)),
        _ => None,
    }
}

impl<'j> Run<'_, 'j> {
    /// Runs routes in their order. Returns `None` if none of them responds to the request.
    pub(super) fn routes(&mut self, routes: &'j [Json]) -> Option<Handling> {
        for route in routes {
            let group = route.text_of("group");
            if group.is_some_and(|group| self.groups.contains(&group)) || self.state.takes_fallback(route) {
                continue;
            }

            let sets = route.get("match").map_or_default(Json::elements);
            if !sets.is_empty() && !sets.iter().any(|set| self.matches(set)) {
                continue;
            }

            route.note_unknown_keys(&["match", "handle", "group", "terminal"], &mut self.plan.notes);
            self.groups.extend(group);

            let handlers = route.get("handle").map_or_default(Json::elements);
            if let Some(handling) = handlers.iter().find_map(|handler| self.handler(handler)) {
                return Some(handling);
            }
            if route.text_of("terminal") == Some("true") {
                return Some(self.fall_through(route));
            }
        }
        None
    }

    /// Whether all matchers of a set match. Assumes a result for a matcher that cannot be decided, unless another
    /// matcher already rules the set out.
    fn matches(&mut self, set: &'j Json) -> bool {
        let known: Vec<Option<bool>> =
            set.entries().iter().map(|(name, matcher)| self.evaluate(name, matcher)).collect();
        if known.contains(&Some(false)) {
            return false;
        }

        let mut undecided = set.entries().iter().zip(&known).filter(|(_, known)| known.is_none());
        undecided.all(|((name, matcher), _)| match name.as_str() {
            "not" => !matcher.elements().iter().any(|inner| self.matches(inner)),
            _ => self.guess(name, matcher),
        })
    }

    /// Whether a matcher matches. `None` if that depends on more than host, path and method.
    fn evaluate(&self, name: &str, matcher: &Json) -> Option<bool> {
        match name {
            "host" if self.context.hosts.contains(&matcher) || !matcher.path.contains("not[") => {
                self.context.has_host(matcher)
            }
            "method" => Some(matcher.texts().any(|method| method == self.probe.method)),
            "protocol" if ["http", "https"].contains(&matcher.text()) => Some(matcher.text() == self.site.scheme()),
            _ => pattern(name, matcher)?.matches(&self.state.path),
        }
    }

    /// Returns the result that this evaluation of the routes assumes for a matcher that cannot be decided. Adds an
    /// assumption to `guesses` if there is none for the matcher yet.
    fn guess(&mut self, name: &str, matcher: &'j Json) -> bool {
        let clients = self.clients_of(name, matcher);

        // A client has one address, so two matchers with the same list of addresses must share a guess.
        let earlier = self.guesses[..self.used].iter().position(|guess| clients.is_some() && guess.clients == clients);
        let at = earlier.unwrap_or(self.used);
        if at == self.guesses.len() {
            self.guesses.push(Guess { matcher, clients, is_reversed: false });
        }
        self.used = self.used.max(at + 1);

        let guess = &self.guesses[at];
        let matches_at_first = guess.clients.is_some();
        matches_at_first != guess.is_reversed
    }

    /// Returns the client addresses that a Caddy matcher accepts. `None` unless the matcher is a plain list of
    /// networks, which scrimp's IP allowlist (the setting `clients`) can replace.
    fn clients_of(&self, name: &str, matcher: &Json) -> Option<Clients> {
        if !self.context.address_matchers.contains(&name) || matcher.entries().len() != 1 {
            return None;
        }

        let network =
            |text: &str| text.parse::<ClientRange>().ok().filter(|range| matches!(range, ClientRange::Network(_)));
        let networks = texts_of(matcher, "ranges").into_iter().map(network).collect::<Option<Vec<ClientRange>>>()?;
        networks.try_into().ok()
    }
}
