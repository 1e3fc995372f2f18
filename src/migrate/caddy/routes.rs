//! Runs Caddy's routes for one request: their matchers, groups and subroutes.
//!
//! A matcher may depend on more than host, path and method. The request then runs again with each other result of it.

use std::collections::HashMap;
use std::rc::Rc;

use scrimp_model::app::{ClientRange, Clients};
use scrimp_model::name::DomainPattern;

use super::handlers::{State, always_answer};
use super::{list, texts_of};
use crate::Disk;
use crate::handling::Handling;
use crate::json::Json;
use crate::pattern::Pattern;
use crate::plan::Plan;
use crate::probe::{Mentions, Probe};
use crate::site::{Site, Upstream};

/// Maximum number of runs for one request.
const RUNS_MAX: usize = 64;
const NO_CONDITION: &str =
    "scrimp's rules depend only on host, path and method, and on a list of the addresses that may pass";

/// The result for each `reverse_proxy` so far, by the address of its JSON.
pub(super) type Upstreams = HashMap<*const Json, Option<Rc<Upstream>>>;

/// The routes of a server, for one group of hosts.
pub(super) struct Context<'j> {
    pub(super) routes: &'j [Json],
    /// The `host` matchers that match these hosts.
    pub(super) hosts: &'j [&'j Json],
    pub(super) disk: &'j dyn Disk,
    /// The matchers that see the same address of a client as scrimp.
    pub(super) address_matchers: &'j [&'j str],
}

/// The assumed result of a matcher.
#[derive(Clone)]
struct Guess<'j> {
    matcher: &'j Json,
    /// The addresses of `remote_ip` or `client_ip`. The first run assumes that the client is among them.
    clients: Option<Clients>,
    /// Whether this run assumes the opposite of the first.
    is_reversed: bool,
}

/// One run of a request.
pub(super) struct Run<'r, 'j> {
    pub(super) context: &'r Context<'j>,
    pub(super) site: &'r Site,
    pub(super) probe: &'r Probe,
    pub(super) state: State<'j>,
    pub(super) upstreams: &'r mut Upstreams,
    pub(super) plan: &'r mut Plan,
    /// The groups in which a route has run.
    groups: Vec<&'j str>,
    guesses: Vec<Guess<'j>>,
    /// How many of the guesses this run has used.
    used: usize,
}

impl<'j> Context<'j> {
    /// Returns the paths and methods that the matchers name.
    pub(super) fn mentions(&self) -> Mentions {
        let (mut mentions, mut stripped) = (Mentions::default(), vec![""]);
        self.routes.iter().for_each(|route| self.mention(route, &mut stripped, &mut mentions));
        mentions
    }

    /// `stripped` are the prefixes that an earlier handler may have removed.
    fn mention(&self, json: &'j Json, stripped: &mut Vec<&'j str>, mentions: &mut Mentions) {
        let sets = json.get("match").map(Json::elements).unwrap_or_default();
        if !sets.is_empty()
            && sets.iter().all(|set| set.get("host").is_some_and(|hosts| self.has_host(hosts) == Some(false)))
        {
            return;
        }
        for (key, value) in json.entries() {
            match (key.as_str(), pattern(key, value)) {
                (_, Some(pattern)) => stripped.iter().for_each(|prefix| mentions.add(prefix, &pattern)),
                ("method", _) => mentions.add_methods(value.texts()),
                ("strip_path_prefix", _) => {
                    mentions.add("", &Pattern::plain(&format!("{}/", value.text().trim_end_matches('/')), false));
                    stripped.push(value.text().trim_end_matches('/'));
                }
                _ => {}
            }
        }
        let before = stripped.len();
        for key in ["match", "not", "handle", "routes"] {
            json.get(key)
                .into_iter()
                .flat_map(Json::elements)
                .for_each(|inner| self.mention(inner, stripped, mentions));
        }
        if json.get("handle").is_some_and(always_answer) {
            stripped.truncate(before);
        }
    }

    /// Whether a `host` matcher matches the hosts of this site. `None` for a pattern such as `admin.*.com`, which can be any.
    fn has_host(&self, names: &Json) -> Option<bool> {
        let may_match =
            |name: &str| name.parse::<DomainPattern>().is_err() && (self.hosts.is_empty() || name.contains(['*', '{']));
        if self.hosts.contains(&names) { Some(true) } else { (!names.texts().any(may_match)).then_some(false) }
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
        let mut runs: Vec<(Handling, Vec<Guess<'j>>)> = Vec::new();
        let mut guesses = Vec::new();
        loop {
            let state = State::new(&probe.path);
            let mut run =
                Run { context: self, site, probe, state, upstreams, plan, groups: Vec::new(), guesses, used: 0 };
            let handling = run.routes(self.routes).unwrap_or_else(|| run.fall_through(server));
            guesses = run.guesses;
            runs.push((handling, guesses.clone()));
            let Some(last) = guesses.iter().rposition(|guess| !guess.is_reversed) else { break };
            if runs.len() == RUNS_MAX {
                return Handling::unknown(guesses[last].matcher.line(), NO_CONDITION);
            }
            guesses.truncate(last + 1);
            guesses[last].is_reversed = true;
        }
        let (mut usual, _) = runs.remove(0);
        // If clients outside of a list get another answer, only those in the list may pass.
        let differing = runs.iter().filter(|(other, guesses)| {
            guesses.iter().filter(|one| one.is_reversed).count() == 1 && other.refusal().is_some()
        });
        let list_of =
            |(_, guesses): &(Handling, Vec<Guess<'j>>)| guesses.iter().find(|one| one.is_reversed)?.clients.clone();
        usual.keys.clients = differing.filter(|(other, _)| !other.is_same(&usual)).find_map(list_of);
        for (other, guesses) in &runs {
            // A run that never checks the list stands for clients both inside and outside of it.
            let clients = usual.keys.clients.clone();
            let check = guesses.iter().find(|one| clients.is_some() && one.clients == clients);
            let has_outsiders = clients.is_some() && check.is_none_or(|one| one.is_reversed);
            // scrimp checks the address before the password.
            let mut differs = has_outsiders && (other.refusal() != Some(403) || other.keys.users.is_some());
            if check.is_none_or(|one| !one.is_reversed) {
                let mut other = other.clone();
                other.keys.clients = clients;
                differs |= usual.allow_for(&other, probe, NO_CONDITION);
            }
            if let Some(guess) = guesses.iter().rfind(|one| one.is_reversed && differs) {
                list(plan, guess.matcher, format!("{NO_CONDITION}, so some clients get another answer than before"));
            }
        }
        usual
    }
}

/// Returns the paths of the matcher `path` or `path_regexp`.
fn pattern(name: &str, matcher: &Json) -> Option<Pattern> {
    match name {
        "path" => Some(Pattern::wildcards(matcher.texts())),
        "path_regexp" => Some(Pattern::regex(matcher.text_of("pattern").unwrap_or_default(), false)),
        _ => None,
    }
}

impl<'j> Run<'_, 'j> {
    /// Runs routes in their order. Returns `None` if none answers the request.
    pub(super) fn routes(&mut self, routes: &'j [Json]) -> Option<Handling> {
        for route in routes {
            let (group, sets) = (route.text_of("group"), route.get("match").map(Json::elements).unwrap_or_default());
            if group.is_some_and(|group| self.groups.contains(&group)) || self.state.takes_fallback(route) {
                continue;
            }
            if !sets.is_empty() && !sets.iter().any(|set| self.matches(set)) {
                continue;
            }
            route.note_unknown_keys(&["match", "handle", "group", "terminal"], &mut self.plan.notes);
            self.groups.extend(group);
            let answer =
                route.get("handle").into_iter().flat_map(Json::elements).find_map(|handler| self.handler(handler));
            if answer.is_some() || route.text_of("terminal") == Some("true") {
                return answer.or_else(|| Some(self.fall_through(route)));
            }
        }
        None
    }

    /// Whether all matchers of a set match. Those that need a guess come last.
    fn matches(&mut self, set: &'j Json) -> bool {
        let known: Vec<Option<bool>> = set.entries().iter().map(|(name, matcher)| self.knows(name, matcher)).collect();
        let mut open = set.entries().iter().zip(&known).filter(|(_, known)| known.is_none());
        !known.contains(&Some(false))
            && open.all(|((name, matcher), _)| match name.as_str() {
                "not" => !matcher.elements().iter().any(|inner| self.matches(inner)),
                _ => self.guess(name, matcher),
            })
    }

    /// Whether a matcher matches. `None` if that depends on more than host, path and method.
    fn knows(&self, name: &str, matcher: &Json) -> Option<bool> {
        match name {
            "host" if self.context.hosts.contains(&matcher) || !matcher.path.contains("not[") => {
                self.context.has_host(matcher)
            }
            "method" => Some(matcher.texts().any(|method| method == self.probe.method)),
            "protocol" if ["http", "https"].contains(&matcher.text()) => Some(matcher.text() == self.site.scheme()),
            _ => pattern(name, matcher)?.matches(&self.state.path),
        }
    }

    fn guess(&mut self, name: &str, matcher: &'j Json) -> bool {
        let network =
            |text: &str| text.parse::<ClientRange>().ok().filter(|range| matches!(range, ClientRange::Network(_)));
        let networks = texts_of(matcher, "ranges").into_iter().map(network).collect::<Option<Vec<ClientRange>>>();
        let is_usable = self.context.address_matchers.contains(&name) && matcher.entries().len() == 1;
        let clients: Option<Clients> = networks.filter(|_| is_usable).and_then(|all| all.try_into().ok());
        // The client has one address, so the same list gives the same result.
        let known = self.guesses[..self.used].iter().position(|one| clients.is_some() && one.clients == clients);
        let at = known.unwrap_or(self.used);
        self.guesses.extend((at == self.guesses.len()).then_some(Guess { matcher, clients, is_reversed: false }));
        self.used = self.used.max(at + 1);
        self.guesses[at].clients.is_some() != self.guesses[at].is_reversed
    }
}
