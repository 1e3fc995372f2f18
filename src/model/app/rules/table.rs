//! Merges the rules of all backends of a route into one table with the final values for each path.
//!
//! | keys | while backends disagree |
//! |---|---|
//! | `clients`, `users` | one backend protects a path for all; passing one of several lists is enough |
//! | `max-body`, `rate`, `burst` | the smallest |
//! | `canonical`, `redirect` | apply when all ready backends agree, because browsers remember a 301 |
//! | `strip-path`, `headers`, `response-timeout` | those of the chosen backend |
//!
//! The order of the backends does not matter, so all balancers decide alike.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{RULES_MAX, Rate, Redirect, ResponseHeaders, Rule, Switch, Users};
use crate::app::{AppSettings, Clients, shared};
use crate::name::{Hostname, PathPrefix};
use crate::path::RequestPath;

/// Maximum number of paths in a table. Backends that disagree even more close their route.
const ENTRIES_MAX: usize = 8 * RULES_MAX;

/// The final values of one route's keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RuleTable {
    /// The path of the route, without a final slash unless it is `/`. `strip-path` removes it.
    pub prefix: PathPrefix,
    /// The host to which the application's other domains redirect.
    pub canonical: Option<Hostname>,
    /// `strip-path` of most ready backends, for programs that cannot ask the chosen one.
    pub strip_path: bool,
    /// Whether the application asks for a password anywhere, also outside of this route.
    pub has_users: bool,
    /// The values for the paths of the rules below `prefix`, the longest first.
    pub below: Vec<PathValues>,
    /// The values for all other paths of the route.
    pub base: PathValues,
    /// How many segments of a path can select a rule. At least 1 if there is a rule, otherwise 0.
    pub depth: usize,
    /// The keys in which the backends differ, sorted.
    pub differences: Vec<String>,
    /// The [required](crate::app::AppKey::is_required) keys of all backends, also of those that are not ready.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub required_keys: BTreeSet<String>,
}

/// The final values for a path and all below it that no longer rule covers. `None` stands for "off".
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PathValues {
    /// The path in lower case, without a final slash unless it is `/`. It matches in any case.
    pub path: PathPrefix,
    /// The clients that may pass. It replaces `clients` in the settings of the pool.
    pub clients: Option<Clients>,
    /// The rate limit.
    pub rate: Option<RateLimit>,
    /// The users who may log in.
    pub users: Option<Users>,
    /// The redirect for `path` itself, with or without a final slash.
    pub redirect_here: Option<RuleRedirect>,
    /// The redirect for the paths below `path`. It ends with `*`.
    pub redirect_below: Option<RuleRedirect>,
    /// The largest body of a request, in bytes.
    pub max_body: Option<NonZeroU64>,
    /// The values of most ready backends.
    usual_response: ResponseValues,
    /// The values of the other backends.
    other_responses: Vec<OtherResponse>,
}

/// The values of the backends that have these settings.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct OtherResponse {
    /// Shared, because they can take 64 KiB and each path of each route has them.
    #[serde(with = "shared")]
    settings: Arc<AppSettings>,
    values: ResponseValues,
}

/// A rate limit for each client.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RateLimit {
    /// The lasting rate.
    pub rate: Rate,
    /// The number of requests at once, at most [`Rate::COUNT_MAX`].
    pub burst: NonZeroU32,
    /// The path of the rule that sets it, in lower case; `/` for the application. With the application's name, it
    /// identifies the counters.
    pub rule: PathPrefix,
}

/// A redirect with its rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RuleRedirect {
    /// The path of the rule, in lower case. `*` stands for what follows it.
    pub rule: PathPrefix,
    /// The address.
    pub to: Redirect,
}

/// The values that depend on the chosen backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ResponseValues {
    /// The headers, with the inherited ones.
    pub headers: ResponseHeaders,
    /// The key `response-timeout`. With `None`, that of the balancer applies.
    pub timeout: Option<Duration>,
}

impl RuleTable {
    /// Merges the settings of the backends of the route with the path `prefix`. Returns `None` if none has such a key.
    ///
    /// `offered` are the settings of all backends that claim the route, whatever their state. `ready` are those of the ready
    /// ones. All must have passed [`App::check`](crate::app::App::check).
    #[must_use]
    pub fn merge(prefix: &PathPrefix, offered: &[Arc<AppSettings>], ready: &[Arc<AppSettings>]) -> Option<Self> {
        if !offered.iter().any(|settings| settings.needs_rule_table()) {
            return None;
        }
        let mut votes: BTreeMap<&Arc<AppSettings>, usize> = offered.iter().map(|settings| (settings, 0)).collect();
        for settings in if ready.is_empty() { offered } else { ready } {
            *votes.entry(settings).or_default() += 1;
        }
        let variants: Vec<Variant<'_>> =
            votes.into_iter().map(|(settings, votes)| Variant { settings, votes }).collect();
        let rules = || variants.iter().flat_map(|variant| &variant.settings.rules);
        let base = prefix.folded();
        let paths: BTreeSet<PathPrefix> =
            rules().map(|rule| rule.path.folded()).filter(|path| base.covers(path.as_str()) && *path != base).collect();
        let mut merger = Merger { variants: &variants, differences: BTreeSet::new() };
        let (mut base, mut below) = (merger.values(base), Vec::new());
        let keys = variants.iter().flat_map(|variant| variant.settings.keys());
        let mut required_keys: BTreeSet<&str> = keys.filter(|key| key.is_required).map(|key| key.name).collect();
        if paths.len() > ENTRIES_MAX {
            required_keys.insert("clients");
            base.clients = Some(Clients::none());
            merger.differences.insert("rule");
        } else {
            below.extend(paths.into_iter().map(|path| merger.values(path)));
            below.sort_by_key(|values| Reverse(values.path.as_str().len()));
        }
        let canonical = merger.column("canonical", variants.iter().map(|variant| variant.settings.canonical.clone()));
        let strip_path = merger.column("strip-path", variants.iter().map(|variant| variant.settings.strip_path));
        let deepest = below.iter().map(|values| values.path.segments().count()).max();
        Some(Self {
            prefix: prefix.trimmed(),
            canonical: merger.agreed(&canonical),
            strip_path: merger.most_common(&strip_path),
            has_users: variants.iter().any(|variant| variant.settings.has_users()),
            depth: deepest.unwrap_or_else(|| usize::from(rules().next().is_some())),
            below,
            base,
            required_keys: required_keys.into_iter().map(str::to_owned).collect(),
            differences: merger.differences.into_iter().map(str::to_owned).collect(),
        })
    }

    /// Returns the values for a request's target, which [`HttpRoutes::route`](crate::pool::HttpRoutes::route) has accepted.
    #[must_use]
    pub fn find(&self, target: &str) -> &PathValues {
        if self.below.is_empty() {
            return &self.base;
        }
        let path = RequestPath::read(target);
        self.first(|rule| rule.covers_any_case(path.resolved()))
    }

    /// Returns the values for all paths, in the order in which they are tried. The last is `base`.
    pub fn entries(&self) -> impl Iterator<Item = &PathValues> {
        self.below.iter().chain([&self.base])
    }

    /// Whether a backend could read the path as one of another rule. Unlike with routes, it is the same backend behind
    /// both, so the loose reading counts too. So does the literal one, as of Express: a rule may lift a protection.
    pub(crate) fn is_unclear(&self, path: &RequestPath<'_>) -> bool {
        if self.below.is_empty() {
            return false;
        }
        let resolved = &self.first(|rule| rule.covers_any_case(path.resolved())).path;
        let loose = path.loose_reading();
        // If it is unknown which segments a server drops, any of them may be the last of a rule's path.
        let may_reach = |rule: &PathPrefix| {
            let is_last = |name: &str| rule.segments().last().is_some_and(|last| last.eq_ignore_ascii_case(name));
            !rule.covers_any_case(path.resolved()) && loose.split('/').any(is_last)
        };
        *resolved != self.first(|rule| rule.covers_any_case(path.written())).path
            || *resolved != self.first(|rule| path.rest(rule).is_some()).path
            || *resolved != self.first(|rule| rule.covers_any_case(&loose)).path
            || (path.has_slash_in_parameter() && self.below.iter().any(|values| may_reach(&values.path)))
    }

    fn first(&self, is_for: impl Fn(&PathPrefix) -> bool) -> &PathValues {
        self.below.iter().find(|values| is_for(&values.path)).unwrap_or(&self.base)
    }
}

impl PathValues {
    /// Returns the `Location` for a request's target, if it is redirected. The query stays, and so do the escapes.
    #[must_use]
    pub fn redirect(&self, target: &str) -> Option<String> {
        self.redirect_here.as_ref().or(self.redirect_below.as_ref())?;
        let path = RequestPath::read(target);
        let redirect = if self.path.is_any_case(path.resolved()) { &self.redirect_here } else { &self.redirect_below };
        let RuleRedirect { rule, to } = redirect.as_ref()?;
        let query = target.split_once('?').map_or("", |(_, query)| query);
        Some(to.location(path.rest(rule).unwrap_or_default(), query))
    }

    /// Returns the values of the backend with these settings. With `None`, returns those of most ready backends: they are
    /// for the balancer's own pages, and for programs that cannot ask the chosen backend.
    #[must_use]
    pub fn response(&self, backend: Option<&AppSettings>) -> &ResponseValues {
        let other = self.other_responses.iter().find(|other| Some(&*other.settings) == backend);
        other.map_or(&self.usual_response, |other| &other.values)
    }
}

/// The settings that some backends of a route have.
struct Variant<'a> {
    settings: &'a Arc<AppSettings>,
    /// How many of these backends are ready. If none of the route is, all count.
    votes: usize,
}

/// Merges the values of the variants, and notes the keys in which they differ.
struct Merger<'a> {
    variants: &'a [Variant<'a>],
    differences: BTreeSet<&'static str>,
}

impl Merger<'_> {
    fn values(&mut self, path: PathPrefix) -> PathValues {
        let variants = self.variants;
        // For each variant, the rules that cover the path, the longest first.
        let chains: Vec<Vec<&Rule>> = variants
            .iter()
            .map(|variant| [variant.settings.rules_for(path.as_str()), vec![&variant.settings.root]].concat())
            .collect();
        let each = || chains.iter().map(Vec::as_slice);
        let clients = self.column("clients", each().map(clients));
        let users = self.column("users", each().map(users));
        let rates = self.column("rate", each().map(rate));
        // A slower rate with a huge burst must not lift the limit of the others.
        let burst = rates.iter().flatten().map(|limit| limit.burst).min();
        let slowest = rates.into_iter().flatten().max_by_key(|limit| limit.rate.interval());
        let max_bodies = self.column("max-body", each().map(max_body));
        let here = self.column("redirect", each().map(|rules| redirect(rules, Some(&path))));
        let below = self.column("redirect", each().map(|rules| redirect(rules, None)));
        let responses: Vec<ResponseValues> = each().map(response).collect();
        self.column("headers", responses.iter().map(|response| &response.headers));
        self.column("response-timeout", responses.iter().map(|response| response.timeout));
        let usual_response = self.most_common(&responses);
        let others = variants.iter().zip(responses).filter(|(_, response)| *response != usual_response);
        PathValues {
            clients: Clients::merge(clients.into_iter().flatten()),
            users: Users::merge(users.into_iter().flatten()),
            rate: slowest.zip(burst).map(|(limit, burst)| RateLimit { burst, ..limit }),
            max_body: max_bodies.into_iter().flatten().min(),
            redirect_here: self.agreed(&here),
            redirect_below: self.agreed(&below),
            other_responses: others
                .map(|(variant, values)| OtherResponse { settings: Arc::clone(variant.settings), values })
                .collect(),
            usual_response,
            path,
        }
    }

    /// Collects the value of a key for each variant.
    fn column<T: PartialEq>(&mut self, key: &'static str, values: impl Iterator<Item = T>) -> Vec<T> {
        let values: Vec<T> = values.collect();
        if values.windows(2).any(|pair| pair[0] != pair[1]) {
            self.differences.insert(key);
        }
        values
    }

    /// Returns the value that all ready backends have.
    fn agreed<T: Clone + PartialEq>(&self, column: &[Option<T>]) -> Option<T> {
        let mut ready = column.iter().zip(self.variants).filter(|(_, variant)| variant.votes > 0);
        let (first, _) = ready.next()?;
        first.clone().filter(|_| ready.all(|(value, _)| value == first))
    }

    /// Returns the value that most ready backends have; of equally common ones, the largest.
    fn most_common<T: Clone + Default + Ord>(&self, column: &[T]) -> T {
        let mut votes: BTreeMap<&T, usize> = BTreeMap::new();
        for (value, variant) in column.iter().zip(self.variants) {
            *votes.entry(value).or_default() += variant.votes;
        }
        votes.into_iter().max_by_key(|(_, votes)| *votes).map(|(value, _)| value.clone()).unwrap_or_default()
    }
}

fn clients<'a>(rules: &[&'a Rule]) -> Option<&'a Clients> {
    rules.iter().find_map(|rule| rule.clients.as_ref()).filter(|clients| !clients.is_any())
}

fn users<'a>(rules: &[&'a Rule]) -> Option<&'a Users> {
    rules.iter().find_map(|rule| rule.users.as_ref()).and_then(Switch::on)
}

fn max_body(rules: &[&Rule]) -> Option<NonZeroU64> {
    rules.iter().find_map(|rule| rule.max_body)?.on().copied()
}

fn rate(rules: &[&Rule]) -> Option<RateLimit> {
    let rule = rules.iter().find(|rule| rule.rate.is_some())?;
    let rate = *rule.rate?.on()?;
    Some(RateLimit { rate, burst: rule.burst.unwrap_or_else(|| rate.count()), rule: rule.path.folded() })
}

/// Returns the redirect for the path `here`, or with `None` for the paths below it.
fn redirect(rules: &[&Rule], here: Option<&PathPrefix>) -> Option<RuleRedirect> {
    rules.iter().find_map(|rule| {
        let (to, rule) = (rule.redirect.as_ref()?, rule.path.folded());
        (to.keeps_rest() || Some(&rule) == here).then(|| RuleRedirect { rule, to: to.clone() })
    })
}

fn response(rules: &[&Rule]) -> ResponseValues {
    let timeout_ms = rules.iter().find_map(|rule| rule.response_timeout_ms);
    ResponseValues {
        // `App::check` has refused headers that are too large together.
        headers: ResponseHeaders::merge(rules.iter().map(|rule| &rule.headers)).unwrap_or_default(),
        timeout: timeout_ms.map(|ms| Duration::from_millis(ms.get().into())),
    }
}
