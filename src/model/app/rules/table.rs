//! Merges the rules of all backends of a route into one table with the final values for each path.
//!
//! | keys | while backends disagree |
//! |---|---|
//! | `clients`, `users` | one backend protects a path for all; passing one of several lists is enough |
//! | `auth` | one backend protects a path for all; the login server of most backends counts, and a tie admits no client |
//! | `respond`, `dotfiles` | if one backend sets them, they apply to all |
//! | `max-body`, `rate`, `burst` | the smallest |
//! | `cache` | the shortest time of the ready backends; off if one of them has none |
//! | `canonical`, `redirect` | apply when all ready backends agree, because browsers remember a 301 |
//! | `strip-path`, `rewrite-location`, `headers`, `request-headers`, `response-timeout` | those of the chosen backend |
//!
//! The order of the backends does not matter, so all balancers decide alike.
//!
//! If some backends have `auth` and others `users`, either admits a client. One backend's `challenge` applies to all. A
//! name in `cache-ignore` counts only if all ready backends list it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cases::{Case, Cases, Place, count_cases};
use super::check::CASES_MAX;
use super::conditions::{Chain, RuleInput, extension};
use super::{FixedHeaders, FixedResponse, RULES_MAX, Rate, Redirect, Rule, Users};
use crate::app::{AppSettings, CACHE_TIME_MAX, Clients};
use crate::name::{Hostname, PathPrefix};
use crate::path::{FOLDED_LETTERS, RequestPath};

/// Maximum number of rule paths in a table. If the backends of a route have more together, the route rejects all
/// clients.
const PATHS_MAX: usize = 8 * RULES_MAX;

/// Maximum number of entries in a table. If the rules of a route's backends need more, the route rejects all clients.
const ENTRIES_MAX: usize = 2 * CASES_MAX;

/// The effective settings for each path of one route, merged from the rules of all its backends.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RuleTable {
    /// The path of the route, without a final slash unless it is `/`. `strip-path` removes it.
    pub prefix: PathPrefix,
    /// The host to which the application's other domains redirect.
    pub canonical: Option<Hostname>,
    /// The value of the setting `strip-path` that most ready backends have. Only nginx and HAProxy use it, because they
    /// cannot vary this setting by the backend that gets the request.
    pub strip_path: bool,
    /// Whether the application requires a password anywhere, even outside of this route.
    pub has_users: bool,
    /// Whether the application uses a login server (`auth`) anywhere, even outside of this route.
    #[serde(default)]
    pub has_auth: bool,
    /// Whether the setting `cache` is on for any path of the route.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_cache: bool,
    /// Whether a rule has `extensions` or `methods`.
    #[serde(default)]
    pub has_conditions: bool,
    /// The key `dotfiles`: see [`RuleTable::hides`].
    #[serde(default)]
    pub denies_dotfiles: bool,
    /// The values for the requests that match a rule, the most specific entry first.
    pub below: Vec<PathValues>,
    /// The values for the requests of the route that match no entry of `below`.
    pub base: PathValues,
    /// How many leading segments of a request's path matter for finding its rule: the length of the longest rule path.
    /// At least 1 if there is a rule or `auth`, otherwise 0.
    pub depth: usize,
    /// The names of the settings on which the route's backends disagree, sorted.
    pub differences: Vec<String>,
    /// The [required](crate::app::AppKey::is_required) keys of all backends, including those that are not ready.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub required_keys: BTreeSet<String>,
}

/// One entry of a [`RuleTable`]: the final values for the requests below a path that match no earlier entry. `None`
/// stands for "off".
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PathValues {
    /// The path in lower case, without a trailing slash unless it is `/`. Matching ignores case.
    pub path: PathPrefix,
    /// The subset of the requests below `path` to which these values apply, such as those with certain extensions or
    /// methods.
    #[serde(default)]
    pub case: Case,
    /// The client addresses that may access these paths. This overrides the pool's setting `clients`.
    pub clients: Option<Clients>,
    /// The rate limit.
    pub rate: Option<RateLimit>,
    /// The users who may log in.
    pub users: Option<Users>,
    /// The login server. If `users` is set too, either admits a request.
    pub auth: Option<LoginServer>,
    /// The fixed response. It takes precedence over `redirect`.
    pub respond: Option<FixedResponse>,
    /// The key `redirect`: where requests for this path are sent instead.
    pub redirect: Option<RuleRedirect>,
    /// The largest body of a request, in bytes.
    pub max_body: Option<NonZeroU64>,
    /// The longest time for which a cached response is fresh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<Duration>,
    /// The backend-specific values that most ready backends have.
    usual_response: BackendValues,
    /// The backend-specific values of those backends that differ from the majority in `usual_response`.
    other_responses: Vec<OtherResponse>,
}

/// The value of `auth` for all backends of a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LoginServer {
    /// The login server is the application that has this domain and the setting `auth-path`.
    At(Hostname),
    /// The backends disagree, and several servers have the same number of votes. No client is admitted by `auth` then.
    Disputed,
}

/// The two entries of a `RuleTable` that apply to one request: one for access control, and one for all other settings.
/// They differ if the backend could see another extension or method in the request than the balancer does.
#[derive(Debug, Clone, Copy)]
pub struct Found<'t> {
    /// The table entry that decides access control: the settings `clients`, `users` and `auth`.
    pub guard: &'t PathValues,
    /// The table entry that decides all settings other than access control (`clients`, `users` and `auth`).
    pub values: &'t PathValues,
}

impl<'t> Found<'t> {
    /// Returns the fixed response (the setting `respond`) for the request, if any. An error response (400 or more) in
    /// the access control entry, `self.guard`, takes precedence over the response in `self.values`.
    #[must_use]
    pub fn respond(&self) -> Option<&'t FixedResponse> {
        self.guard.respond.as_ref().filter(|response| response.is_refusal()).or(self.values.respond.as_ref())
    }
}

/// The [`BackendValues`] of a minority of a route's backends, which is identified by its `settings`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct OtherResponse {
    /// The settings that identify these backends. They are in an `Arc` because they can take 64 KiB, and each entry of
    /// each route's table refers to them.
    settings: Arc<AppSettings>,
    values: BackendValues,
}

/// A rate limit for each client.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RateLimit {
    /// The sustained rate.
    pub rate: Rate,
    /// The number of requests that a client may send in one burst, at most [`Rate::COUNT_MAX`].
    pub burst: NonZeroU32,
    /// The path of the rule that sets the limit, in lower case, or `/` if the application sets it. Together with the
    /// application's name and `conditions`, it is the key of the rate limiter's counters.
    pub rule: PathPrefix,
    /// The exact path, extensions and methods of the rule that sets the limit, joined with spaces. Empty if it has
    /// none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub conditions: String,
}

/// A redirect with its rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RuleRedirect {
    /// The path of the rule, in lower case. A `*` in the redirect target `to` is replaced with the part of the
    /// request's path that follows this prefix.
    pub rule: PathPrefix,
    /// The address to redirect to.
    pub to: Redirect,
}

impl RuleRedirect {
    /// Returns the `Location` for a request. The request's query and percent escapes are preserved.
    #[must_use]
    pub fn location(&self, path: &RequestPath<'_>) -> String {
        self.to.location(path.rest(&self.rule).unwrap_or_default(), path.query().unwrap_or_default())
    }
}

/// The values that depend on the chosen backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BackendValues {
    /// The headers to set on responses, including those inherited from the rules for parent paths.
    pub headers: FixedHeaders,
    /// The headers to set on requests, including those inherited from the rules for parent paths.
    #[serde(default)]
    pub request_headers: FixedHeaders,
    /// The key `response-timeout`. With `None`, the balancer's default applies.
    pub timeout: Option<Duration>,
}

impl RuleTable {
    /// Merges the settings of the backends of the route with the path `prefix`. Returns `None` if no backend sets a key
    /// that needs a table.
    ///
    /// `offered` are the settings of all backends that claim the route, whatever their state. `ready` are those of the
    /// ready ones. All must have passed [`App::check`](crate::app::App::check).
    #[must_use]
    pub fn merge(prefix: &PathPrefix, offered: &[Arc<AppSettings>], ready: &[Arc<AppSettings>]) -> Option<Self> {
        if !offered.iter().any(|settings| settings.needs_rule_table()) {
            return None;
        }

        let variants = Variant::group(offered, ready);
        let rules: Vec<&Rule> = variants.iter().flat_map(|variant| &variant.settings.rules).collect();
        let keys = variants.iter().flat_map(|variant| variant.settings.keys());
        let mut required_keys: BTreeSet<&str> = keys.filter(|key| key.is_required).map(|key| key.name).collect();

        let root = prefix.folded();
        let paths: BTreeSet<PathPrefix> =
            rules.iter().map(|rule| rule.path.folded()).filter(|path| root.covers(path.as_str())).collect();
        let is_too_large = paths.len() > PATHS_MAX || count_cases(prefix, &rules, ENTRIES_MAX).is_none();

        let mut merger = Merger { variants: &variants, differences: BTreeSet::new() };
        let mut below = merger.sorted_entries(&root, if is_too_large { &[] } else { &rules });
        let mut base = below.pop()?;
        // Entries are large, and the spare capacity would take more memory than the rest of a small table.
        below.shrink_to_fit();

        // If there are too many rules for the table, they were left out. They may have restricted access, so fail
        // closed and reject all clients.
        if is_too_large {
            required_keys.insert("clients");
            base.clients = Some(Clients::none());
            merger.differences.insert("rule");
        }

        let dotfiles = merger.column("dotfiles", variants.iter().map(|variant| variant.settings.denies_dotfiles));
        let canonical = merger.column("canonical", variants.iter().map(|variant| variant.settings.canonical.clone()));
        let strip_path = merger.column("strip-path", variants.iter().map(|variant| variant.settings.strip_path));
        // Each backend keeps its own `rewrite-location`, so only record whether they differ.
        merger.column("rewrite-location", variants.iter().map(|variant| variant.settings.keeps_location));

        let has_auth = variants.iter().any(|variant| variant.settings.has_auth());
        let deepest = below.iter().map(|values| values.path.segments().count()).max();
        Some(Self {
            prefix: prefix.trimmed(),
            canonical: merger.agreed(&canonical),
            strip_path: merger.most_common(&strip_path),
            has_users: variants.iter().any(|variant| variant.settings.has_users()),
            has_auth,
            has_cache: base.cache.is_some() || below.iter().any(|values| values.cache.is_some()),
            has_conditions: rules.iter().any(|rule| !rule.extensions.is_empty() || !rule.methods.is_empty()),
            denies_dotfiles: dotfiles.contains(&true),
            depth: deepest.unwrap_or(0).max(usize::from(has_auth || !rules.is_empty())),
            below,
            base,
            required_keys: required_keys.into_iter().map(str::to_owned).collect(),
            differences: merger.differences.into_iter().map(str::to_owned).collect(),
        })
    }

    /// Returns the values for a request whose target [`RouteTable::route`](crate::routing::RouteTable::route) has
    /// accepted. `has_override` is whether the request has a method override header, such as `X-HTTP-Method-Override`.
    #[must_use]
    pub fn find(&self, method: &str, path: &RequestPath<'_>, has_override: bool) -> Found<'_> {
        if self.below.is_empty() {
            return Found { guard: &self.base, values: &self.base };
        }
        if !self.has_conditions {
            let values = self.entry(path, "", Some(""));
            return Found { guard: values, values };
        }

        // The application may see another method than the balancer does, for example through an override header. In
        // that case, ignore the rules with `methods` for access control, so that they cannot lift a restriction.
        let is_method_certain =
            !has_override && !method.contains(char::is_lowercase) && !path.query().is_some_and(overrides_method);
        let guard = self.entry(path, if is_method_certain { method } else { "" }, None);

        // A rule with `extensions` may exempt a request from a fixed error response only if the extension is at the
        // very end of the path. For example, most servers would not treat `/a.css;x` as a CSS file.
        if !path.is_plain() {
            let literal_extension = path.resolved().rsplit_once('.').map_or("", |(_, end)| end);
            let literal = self.entry(path, method, Some(literal_extension));
            if literal.refuses() {
                return Found { guard, values: literal };
            }
        }

        // A path with a trailing slash is a directory, and so has no extension.
        let fixed_extension = if path.has_last_slash() { Some("") } else { None };
        Found { guard, values: self.entry(path, method, fixed_extension) }
    }

    /// Returns the values for a request as if its path had the extension `html`. Use it when the static file server
    /// responds to `/a` with `a.html`.
    #[must_use]
    pub fn find_for_html(&self, method: &str, path: &RequestPath<'_>) -> &PathValues {
        self.entry(path, method, Some("html"))
    }

    /// Returns the first entry that matches a request. If `fixed_extension` is `None`, the file extension is taken from
    /// the path as the most lenient servers read it ([`RequestPath::loose_reading`]).
    fn entry(&self, path: &RequestPath<'_>, method: &str, fixed_extension: Option<&str>) -> &PathValues {
        let reading = if path.is_plain() { path.resolved() } else { path.loose_reading() };
        let extension = fixed_extension.unwrap_or_else(|| extension(reading));
        let request = RuleInput {
            path: reading,
            has_slash: path.has_last_slash(),
            written: path.written(),
            spelled: path.resolved(),
            extension,
            method,
        };

        let matches =
            |entry: &&PathValues| entry.path.covers_any_case(path.resolved()) && entry.case.has(&entry.path, &request);
        self.below.iter().find(matches).unwrap_or(&self.base)
    }

    /// Whether `dotfiles = "deny"` rejects a path, because some server could find a segment in it that begins with a
    /// dot. A first segment `.well-known` is allowed (RFC 8615).
    #[must_use]
    pub fn hides(&self, path: &RequestPath<'_>) -> bool {
        if !self.denies_dotfiles {
            return false;
        }

        let names = path.fully_decoded().split(['/', '\\']).filter(|name| !matches!(*name, "" | "." | ".."));
        names.enumerate().any(|(at, name)| name.starts_with('.') && (at, name) != (0, ".well-known"))
    }

    /// Returns the values for all paths, in the order in which they are tried. The last is `base`.
    pub fn entries(&self) -> impl Iterator<Item = &PathValues> {
        self.below.iter().chain([&self.base])
    }

    /// Whether a backend could interpret the path so that another rule applies than the one that the balancer finds.
    ///
    /// This is stricter than the ambiguity check for routes, because the same backend serves the paths of both rules.
    /// The path must select the same rule when it is normalized as the most lenient server would do it. It must also do
    /// so undecoded, as Express routes it, because a rule may lift an access restriction.
    #[must_use]
    pub fn is_unclear(&self, path: &RequestPath<'_>) -> bool {
        // Reject paths with `..` if the application uses a login server (`auth`). That server may admit all paths that
        // begin with `/public/`, which would include `/public/../admin`.
        if self.has_auth && path.climbs() {
            return true;
        }
        if self.below.is_empty() {
            return false;
        }

        let loose = path.loose_reading();
        let folded = fold_letters(loose);
        let line = first_line(&folded);

        let rule_path = self.first_rule_path(|rule| rule.covers_any_case(path.resolved()));
        let readings_disagree = rule_path != self.first_rule_path(|rule| rule.covers_any_case(path.written()))
            || rule_path != self.first_rule_path(|rule| path.rest(rule).is_some())
            || rule_path != self.first_rule_path(|rule| rule.covers_any_case(loose))
            || rule_path != self.first_rule_path(|rule| rule.covers_any_case(line));

        // Some rules apply only in their own letter case. `/Public/../public` has that case only if `..` is resolved.
        let mut spellings = self.below.iter().filter_map(|values| values.case.spelling.as_ref());
        if spellings.any(|spelling| spelling.covers(path.resolved()) && !spelling.covers(path.written())) {
            return true;
        }

        let ends_with_dots = matches!(path.fully_decoded().rsplit('/').next(), Some("." | ".."));
        readings_disagree
            || (path.has_slash_in_parameter() && self.may_reach_other_rule(path, &folded))
            || self.may_hide_case(path, loose, &folded)
            || (!path.is_plain() && self.below.iter().any(|values| values.has_unclear_end(path, ends_with_dots)))
    }

    /// Whether a backend could read a path with a slash inside a `;` parameter so that it matches a rule which the
    /// balancer's normalized path does not match.
    ///
    /// It is unknown which segments a server drops with the parameter. So this is true if any segment of `folded`
    /// equals the last segment of such a rule. `folded` is the most lenient reading of the path, after
    /// [`fold_letters`].
    fn may_reach_other_rule(&self, path: &RequestPath<'_>, folded: &str) -> bool {
        let lower = folded.to_ascii_lowercase();
        let names: HashSet<&str> = lower.split('/').map(first_line).collect();

        let mut others =
            self.below.iter().map(|values| &values.path).filter(|rule| !rule.covers_any_case(path.resolved()));
        others.any(|rule| rule.segments().last().is_some_and(|last| names.contains(last)))
    }

    /// Whether a backend server could see another file extension or exact path in the request than the balancer does,
    /// so that the request would bypass a stricter rule. For example, Tomcat reads `/a%3b.sql;b` as `/a;.sql`, and a
    /// regular expression can find `.sql` in `/a.sql%0ab` and in `/a.ſql`.
    fn may_hide_case(&self, path: &RequestPath<'_>, loose: &str, folded: &str) -> bool {
        // Collect each file extension that some backend server could see in the path.
        let decoded = fold_letters(path.fully_decoded());
        let readings: Vec<&str> = if decoded.contains([';', '\\']) {
            decoded.split(['/', '\\', ';', '\n']).collect()
        } else if folded != loose || folded.contains('\n') {
            folded.split('\n').collect()
        } else {
            return false;
        };
        let possible_extensions: HashSet<String> =
            readings.into_iter().map(extension).filter(|one| !one.is_empty()).map(str::to_ascii_lowercase).collect();

        let own = self.entry(path, "", None);
        let may_be_exact = path.has_slash_in_parameter()
            || folded.split_once('\n').is_some_and(|(line, _)| own.path.is_any_case(line));

        let may_match = |other: &&PathValues| {
            let Case { place, extensions, methods, .. } = &other.case;
            let has_extension =
                || extensions.is_empty() || extensions.iter().any(|one| possible_extensions.contains(one));
            let has_place = (*place == Place::Any && !extensions.is_empty()) || may_be_exact;
            other.path == own.path && methods.is_empty() && has_place && has_extension()
        };
        self.entries().filter(may_match).any(|other| other.is_stricter_than(own))
    }

    /// Returns the most specific rule path that `matches` accepts, or else the path of the route.
    fn first_rule_path(&self, matches: impl Fn(&PathPrefix) -> bool) -> &PathPrefix {
        let mut one_per_path = self.below.chunk_by(|one, next| one.path == next.path).filter_map(<[_]>::first);
        &one_per_path.find(|values| matches(&values.path)).unwrap_or(&self.base).path
    }
}

/// Replaces each of the [`FOLDED_LETTERS`] with its ASCII letter.
fn fold_letters(text: &str) -> String {
    let fold = |letter| FOLDED_LETTERS.iter().find(|(other, _)| *other == letter).map_or(letter, |(_, to)| *to);
    if text.is_ascii() { text.to_owned() } else { text.chars().map(fold).collect() }
}

/// Returns `text` up to its first line feed. An application's regular expression may see only this part, because `$`
/// can match before a line feed.
fn first_line(text: &str) -> &str {
    text.split_once('\n').map_or(text, |(line, _)| line)
}

/// Whether a query has a key such as `_method`, with which Rails, Laravel and others change the method.
fn overrides_method(query: &str) -> bool {
    let is_override = |key: &str| {
        let key = crate::path::fully_decoded(key).to_ascii_lowercase();
        key.match_indices("method").any(|(at, _)| key[..at].ends_with(|last: char| !last.is_ascii_alphanumeric()))
    };
    query.split(['&', ';']).filter_map(|pair| pair.split('=').next()).any(is_override)
}

impl PathValues {
    /// Whether servers could disagree on whether this entry matches, because they normalize the end of the path
    /// differently. nginx reads `/a/.` as `/a/`, and Caddy as `/a`. Call it only for a path that is not plain.
    fn has_unclear_end(&self, path: &RequestPath<'_>, ends_with_dots: bool) -> bool {
        (self.case.place != Place::Any && self.path.is_any_case(path.resolved()))
            || (!self.case.extensions.is_empty() && self.path.covers_any_case(path.resolved()) && ends_with_dots)
    }

    /// Whether this entry has an access restriction, a rate limit or a fixed error response that `other` lacks.
    fn is_stricter_than(&self, other: &Self) -> bool {
        (self.clients.is_some() && self.clients != other.clients)
            || (self.users.is_some() && self.users != other.users)
            || (self.auth.is_some() && self.auth != other.auth)
            || (self.rate.is_some() && self.rate != other.rate)
            || (self.refuses() && !other.refuses())
    }

    fn refuses(&self) -> bool {
        self.respond.as_ref().is_some_and(FixedResponse::is_refusal)
    }

    /// Returns the backend-specific values for the backend that has the settings `backend`. With `None`, returns the
    /// values that most ready backends have. Pass `None` for the balancer's own pages, and for nginx and HAProxy, which
    /// cannot vary these values by backend.
    #[must_use]
    pub fn of_backend(&self, backend: Option<&AppSettings>) -> &BackendValues {
        let other = self.other_responses.iter().find(|other| Some(&*other.settings) == backend);
        other.map_or(&self.usual_response, |other| &other.values)
    }
}

/// A group of a route's backends that all have the same settings.
struct Variant<'a> {
    settings: &'a Arc<AppSettings>,
    /// The number of ready backends with these settings. If no backend of the route is ready, all backends count.
    votes: usize,
}

impl<'a> Variant<'a> {
    /// Groups the backends of a route by their settings. The result is sorted, so the order of the backends does not
    /// matter.
    fn group(offered: &'a [Arc<AppSettings>], ready: &'a [Arc<AppSettings>]) -> Vec<Self> {
        let mut votes: BTreeMap<&Arc<AppSettings>, usize> = offered.iter().map(|settings| (settings, 0)).collect();
        let voters = if ready.is_empty() { offered } else { ready };
        for settings in voters {
            *votes.entry(settings).or_default() += 1;
        }

        votes.into_iter().map(|(settings, votes)| Self { settings, votes }).collect()
    }
}

/// Merges the differing settings of a route's backends into one value for each key, and records the keys in which they
/// differ.
struct Merger<'a> {
    variants: &'a [Variant<'a>],
    differences: BTreeSet<&'static str>,
}

impl Merger<'_> {
    /// Builds the table entries for `root` and for the paths of all `rules` below it, the most specific first.
    fn sorted_entries(&mut self, root: &PathPrefix, rules: &[&Rule]) -> Vec<PathValues> {
        let mut entries = Vec::new();
        for cases in Cases::of_paths(root, rules) {
            entries.append(&mut self.entries(&cases));
        }

        // The entries of each path are ordered from general to specific. Reverse them, and the stable sort by path
        // length keeps the most specific one of each path first.
        entries.reverse();
        entries.sort_by_key(|values| Reverse(values.path.as_str().len()));
        entries
    }

    /// Builds the table entries for one path, the most general first. Each of the `cases` is a subset of the path's
    /// requests, such as those with one extension. It gets no entry if a more general entry already gives it the same
    /// values.
    fn entries(&mut self, cases: &Cases<'_>) -> Vec<PathValues> {
        let mut entries: Vec<PathValues> = Vec::new();
        cases.for_each(|case, request| {
            let general = entries.iter().rfind(|other| other.case.has(&other.path, request));
            let values = self.values(&cases.path, general.map_or_default(|other| other.case.clone()), request);
            if general != Some(&values) {
                entries.push(PathValues { case, ..values });
            }
        });
        entries
    }

    /// Builds the table entry for `case`, a subset of the requests below `path`. It evaluates the settings of each
    /// group of backends for `request`, an example from that subset, and merges the results.
    fn values(&mut self, path: &PathPrefix, case: Case, request: &RuleInput<'_>) -> PathValues {
        let variants = self.variants;
        let chains: Vec<Chain<'_>> = variants.iter().map(|variant| variant.settings.chain(request)).collect();
        let each = || chains.iter();

        let clients = self.column("clients", each().map(Chain::clients));
        let users = self.column("users", each().map(Chain::users));
        let servers = self.column("auth", each().map(Chain::auth));

        let rates = self.column("rate", each().map(rate));
        // Merge the backends' rate limits into the slowest rate and the smallest burst. Choose the burst separately, so
        // that a backend with a slower rate but a huge burst cannot weaken the limit of the others.
        let burst = rates.iter().flatten().map(|limit| limit.burst).min();
        let slowest = rates.into_iter().flatten().max_by_key(|limit| limit.rate.interval());

        let max_bodies = self.column("max-body", each().map(max_body));
        let caches = self.column("cache", each().map(cache)).into_iter().zip(variants);
        let redirects = self.column("redirect", each().map(|chain| redirect(chain, request)));
        let fixed = self.column("respond", each().map(|chain| chain.respond(request)));

        // For these three settings, each request uses the values of the backend that it is sent to. So do not merge
        // them, but record whether they differ.
        let responses: Vec<BackendValues> = each().map(backend_values).collect();
        self.column("headers", responses.iter().map(|response| &response.headers));
        self.column("request-headers", responses.iter().map(|response| &response.request_headers));
        self.column("response-timeout", responses.iter().map(|response| response.timeout));
        let usual_response = self.most_common(&responses);
        let others = variants.iter().zip(responses).filter(|(_, response)| *response != usual_response);

        PathValues {
            clients: Clients::merge(clients.into_iter().flatten()),
            users: Users::merge(users.into_iter().flatten()),
            rate: slowest.zip(burst).map(|(limit, burst)| RateLimit { burst, ..limit }),
            max_body: max_bodies.into_iter().flatten().min(),
            cache: caches.filter(|(_, variant)| variant.votes > 0).map(|(time, _)| time).min().flatten(),
            auth: match self.leaders(&servers)[..] {
                [] => None,
                [only] => Some(LoginServer::At(only.clone())),
                _ => Some(LoginServer::Disputed),
            },
            respond: self.leaders(&fixed).pop().cloned(),
            redirect: self.agreed(&redirects),
            other_responses: others
                .map(|(variant, values)| OtherResponse { settings: Arc::clone(variant.settings), values })
                .collect(),
            usual_response,
            path: path.clone(),
            case,
        }
    }

    /// Collects the `values` of the setting `key`, one for each group of backends with equal settings. Records `key` as
    /// a difference if they are not all equal.
    fn column<T: PartialEq>(&mut self, key: &'static str, values: impl Iterator<Item = T>) -> Vec<T> {
        let values: Vec<T> = values.collect();
        if values.windows(2).any(|pair| pair[0] != pair[1]) {
            self.differences.insert(key);
        }
        values
    }

    /// Returns the value on which all ready backends agree, or `None` if they differ or do not set it. `column` has one
    /// value for each group of backends with equal settings.
    fn agreed<T: Clone + PartialEq>(&self, column: &[Option<T>]) -> Option<T> {
        let mut ready = column.iter().zip(self.variants).filter(|(_, variant)| variant.votes > 0);
        let (first, _) = ready.next()?;
        if ready.all(|(value, _)| value == first) { first.clone() } else { None }
    }

    /// Returns the value with the most votes of ready backends, or several values in ascending order if they tie.
    /// Backends without a value do not vote.
    fn leaders<'v, T: Ord>(&self, column: &[Option<&'v T>]) -> Vec<&'v T> {
        let mut votes: BTreeMap<&T, usize> = BTreeMap::new();
        for (value, variant) in column.iter().zip(self.variants) {
            if let Some(value) = value {
                *votes.entry(value).or_default() += variant.votes;
            }
        }

        let most = votes.values().max().copied();
        votes.into_iter().filter(|(_, votes)| Some(*votes) == most).map(|(value, _)| value).collect()
    }

    /// Returns the value that most ready backends have; of equally common ones, the largest.
    fn most_common<T: Clone + Default + Ord>(&self, column: &[T]) -> T {
        let column: Vec<Option<&T>> = column.iter().map(Some).collect();
        self.leaders(&column).pop().cloned().unwrap_or_default()
    }
}

fn max_body(chain: &Chain<'_>) -> Option<NonZeroU64> {
    chain.rules().find_map(|rule| rule.max_body)?.on().copied()
}

fn cache(chain: &Chain<'_>) -> Option<Duration> {
    let ms = *chain.rules().find_map(|rule| rule.cache_ms)?.on()?;
    Some(Duration::from_millis(ms.into()).min(CACHE_TIME_MAX))
}

fn rate(chain: &Chain<'_>) -> Option<RateLimit> {
    let rule = chain.rate_rule()?;
    let rate = *rule.rate?.on()?;

    let exact = rule.exact.then(|| rule.path.as_str());
    let conditions =
        exact.into_iter().chain(rule.extension_names()).chain(rule.method_names()).collect::<Vec<_>>().join(" ");
    Some(RateLimit { rate, burst: rule.burst.unwrap_or_else(|| rate.count()), rule: rule.path.folded(), conditions })
}

fn redirect(chain: &Chain<'_>, request: &RuleInput<'_>) -> Option<RuleRedirect> {
    let rule = chain.responding_rule(request)?;
    Some(RuleRedirect { rule: rule.path.folded(), to: rule.redirect.clone()? })
}

fn backend_values(chain: &Chain<'_>) -> BackendValues {
    let timeout_ms = chain.rules().find_map(|rule| rule.response_timeout_ms);
    BackendValues {
        // Merging the rules' headers cannot fail, because `App::check` has already rejected headers whose combined size
        // is too large.
        headers: FixedHeaders::merge(chain.rules().map(|rule| &rule.headers)).unwrap_or_default(),
        request_headers: FixedHeaders::merge(chain.rules().map(|rule| &rule.request_headers)).unwrap_or_default(),
        timeout: timeout_ms.map(|ms| Duration::from_millis(ms.get().into())),
    }
}
