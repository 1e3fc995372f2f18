//! Matches rules against requests, by a rule's path and its conditions `exact`, `extensions` and `methods`.

use std::cmp::Reverse;
use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::{FixedResponse, Rule, Switch, Users, shorten};
use crate::app::{AppSettings, Clients};
use crate::name::{Hostname, PathPrefix};
use crate::path::RequestPath;

/// An entry of `extensions`: 1 to 32 letters, digits and `-_~+`, in lower case.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Extension(Box<str>);

/// An entry of `methods`: 1 to 32 letters and `-`, in upper case.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Method(Box<str>);

fn is_word(text: &str, is_allowed: fn(u8) -> bool) -> bool {
    (1..=32).contains(&text.len()) && text.bytes().all(is_allowed)
}

impl FromStr for Extension {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match is_word(text, |byte| byte.is_ascii_alphanumeric() || b"-_~+".contains(&byte)) {
            true => Ok(Self(text.to_ascii_lowercase().into())),
            false => Err(format!(
                "extension {:?} is not valid: write the part after the last dot, like \"css\"",
                shorten(text)
            )),
        }
    }
}

impl FromStr for Method {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match is_word(text, |byte| byte.is_ascii_uppercase() || byte == b'-') {
            true => Ok(Self(text.into())),
            false => Err(format!("method {:?} is not valid: write it in upper case, like \"POST\"", shorten(text))),
        }
    }
}

impl fmt::Display for Extension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

string_conversions!(Extension);
string_conversions!(Method);

/// The parts of a request that choose its rules.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RuleInput<'a> {
    /// The decoded path.
    pub(super) path: &'a str,
    /// Whether the path ends with a slash.
    pub(super) has_slash: bool,
    /// The path as the client wrote it.
    pub(super) written: &'a str,
    /// The decoded path in the client's letter case.
    pub(super) spelled: &'a str,
    /// The extension of the last segment, in any case. Empty if it has none.
    pub(super) extension: &'a str,
    /// The method, in upper or lower case. An empty method matches only rules without `methods`.
    pub(super) method: &'a str,
}

impl<'a> RuleInput<'a> {
    /// Creates the input for a GET request for `path`, which is already percent-decoded.
    pub(crate) fn get(path: &'a str) -> Self {
        Self {
            path,
            has_slash: path.ends_with('/'),
            written: path,
            spelled: path,
            extension: extension(path),
            method: "GET",
        }
    }
}

/// Returns the text after the last dot in the last segment of a path, or an empty string. Trailing slashes are ignored.
pub(super) fn extension(path: &str) -> &str {
    // Ignore trailing line feeds too: in many regular expression engines, `\.php$` also matches `a.php\n`.
    let last = path.trim_end_matches(['/', '\n']).rsplit('/').next().unwrap_or_default();
    last.rsplit_once('.').map_or("", |(_, extension)| extension)
}

/// Whether `word` is one of `words`, ignoring case. An empty list matches every word.
pub(super) fn is_among<'w>(words: impl Iterator<Item = &'w str>, word: &str) -> bool {
    let mut words = words.peekable();
    words.peek().is_none() || words.any(|one| one.eq_ignore_ascii_case(word))
}

/// How a rule applies to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fit {
    /// The request matches exactly, so all settings of the rule apply.
    Full,
    /// All settings apply, except those that lift a protection or a refusal. The request's path is below the rule's
    /// only in another letter case, which on many servers is another directory.
    OtherCase,
    /// Only the rule's access restrictions and limits apply. The request's path differs from the rule's only in case or
    /// a trailing slash, which many servers ignore.
    Loose,
}

impl Rule {
    /// Whether the rule sets `exact`, `extensions` or `methods`.
    #[must_use]
    pub fn has_conditions(&self) -> bool {
        self.exact || !self.extensions.is_empty() || !self.methods.is_empty()
    }

    pub(super) fn has_slash(&self) -> bool {
        self.path.as_str().ends_with('/')
    }

    pub(super) fn extension_names(&self) -> impl Iterator<Item = &str> {
        self.extensions.iter().map(|extension| &*extension.0)
    }

    /// Returns the rule's methods, plus `HEAD` if they include `GET`.
    pub(super) fn method_names(&self) -> impl Iterator<Item = &str> {
        let names = || self.methods.iter().map(|method| &*method.0);
        names().chain(names().any(|name| name == "GET").then_some("HEAD"))
    }

    /// Returns a sort key for the rules that match one request: a more specific rule has a larger key.
    /// `is_own_spelling` is whether the request spells the path exactly as the rule does.
    pub(super) fn specificity(&self, is_own_spelling: bool) -> impl Ord + use<> {
        let conditions = (self.has_slash(), !self.extensions.is_empty(), !self.methods.is_empty());
        (self.path.segments().count(), self.exact, self.exact && is_own_spelling, conditions)
    }

    /// Returns how the rule applies to a request, or `None` if it does not match.
    fn fit(&self, request: &RuleInput<'_>) -> Option<Fit> {
        let is_own_path = self.path.is_any_case(request.path);
        let matches_path = if self.exact { is_own_path } else { self.path.covers_any_case(request.path) };
        let matches = matches_path
            && is_among(self.extension_names(), request.extension)
            && is_among(self.method_names(), request.method);
        if !matches {
            return None;
        }

        let lacks_slash = is_own_path && self.has_slash() && !request.has_slash;
        let is_full = if self.exact { self.path.as_str() == request.written } else { !lacks_slash };
        let is_other_case = self.required_spelling().is_some_and(|path| !path.covers(request.spelled));
        Some(match (is_full, is_other_case) {
            (false, _) => Fit::Loose,
            (true, true) => Fit::OtherCase,
            (true, false) => Fit::Full,
        })
    }

    /// Returns the rule's path if the letter case of a request matters, because the rule sets a protection or lifts a
    /// refusal. An exact rule has no such path: it compares the spelling anyway.
    pub(super) fn required_spelling(&self) -> Option<&PathPrefix> {
        let sets_protection = self.clients.is_some() || self.users.is_some() || self.auth.is_some();
        let can_weaken = sets_protection || self.respond == Some(Switch::Off);
        let has_letters = || self.path.as_str().contains(|c: char| c.is_ascii_alphabetic());

        (can_weaken && !self.exact && has_letters()).then_some(&self.path)
    }

    /// Whether the rule redirects a request that it matches. A redirect from `/a` to `/a/` does not apply to `/a/`,
    /// because that would loop.
    fn redirects(&self, request: &RuleInput<'_>) -> bool {
        self.redirect.as_ref().is_some_and(|to| {
            let has_arrived = request.has_slash && !self.has_slash() && to.base() == format!("{}/", self.path);
            to.keeps_rest() || (self.path.is_any_case(request.path) && !has_arrived)
        })
    }
}

/// The rules of one application that apply to one request, the most specific first.
pub(crate) struct Chain<'a>(Vec<(&'a Rule, Fit)>);

impl AppSettings {
    /// Returns whether the setting `challenge` is on for a request. If so, clients without a visitor cookie get a lower
    /// priority in the request queue.
    #[must_use]
    pub fn challenges(&self, method: &str, path: &RequestPath<'_>) -> bool {
        if !self.has_challenge() {
            return false;
        }

        let request = RuleInput { method, written: path.written(), ..RuleInput::get(path.resolved()) };
        self.chain(&request).rules().find_map(|rule| rule.challenge) == Some(true)
    }

    /// Returns the rules that match a request, the most specific first. The application-wide settings come last, as the
    /// root rule.
    pub(crate) fn chain(&self, request: &RuleInput<'_>) -> Chain<'_> {
        let mut chain = self.chain_of_rules(request);
        chain.0.push((&self.root, Fit::Full));
        chain
    }

    /// Like [`Self::chain`], but without the root rule, which holds the application-wide settings.
    pub(super) fn chain_of_rules(&self, request: &RuleInput<'_>) -> Chain<'_> {
        let mut rules: Vec<_> = self.rules.iter().filter_map(|rule| Some((rule, rule.fit(request)?))).collect();
        rules.sort_by_key(|(rule, fit)| Reverse(rule.specificity(*fit == Fit::Full)));
        Chain(rules)
    }
}

/// The ways in which a request can log in. Either is enough.
struct Login<'a> {
    users: Option<&'a Users>,
    auth: Option<&'a Hostname>,
}

impl<'a> Login<'a> {
    /// Whether this login has a way in that `other` lacks. That is false if `other` requires no login.
    fn bypasses(&self, other: &Self) -> bool {
        let is_required = other.users.is_some() || other.auth.is_some();
        let has_other_users = self.users.is_some() && self.users != other.users;
        let has_other_server = self.auth.is_some() && self.auth != other.auth;
        is_required && (has_other_users || has_other_server)
    }

    /// Takes each setting from the first of the `rules` that has it.
    fn of<I: Iterator<Item = &'a Rule>>(rules: impl Fn() -> I) -> Self {
        Self {
            users: rules().find_map(|rule| rule.users.as_ref()).and_then(Switch::on),
            auth: rules().find_map(|rule| rule.auth.as_ref()).and_then(Switch::on),
        }
    }
}

impl<'a> Chain<'a> {
    /// Returns the rules that match the request, without those that match only loosely ([`Fit::Loose`]).
    pub(crate) fn rules(&self) -> impl Iterator<Item = &'a Rule> {
        self.with_loose(|_| false)
    }

    /// Like [`Self::rules`], but also returns those that match only loosely, if `counts` is true for them.
    fn with_loose(&self, counts: fn(&Rule) -> bool) -> impl Iterator<Item = &'a Rule> {
        self.0.iter().filter(move |(rule, fit)| *fit != Fit::Loose || counts(rule)).map(|(rule, _)| *rule)
    }

    /// Returns the rules that decide a protection: those that match fully, and the others if `protects` is true for
    /// them.
    fn guards(&self, protects: fn(&Rule) -> bool) -> impl Iterator<Item = &'a Rule> {
        self.0.iter().filter(move |(rule, fit)| *fit == Fit::Full || protects(rule)).map(|(rule, _)| *rule)
    }

    /// Returns the clients that are admitted. That is none if [the spelling decides](Self::has_rival_protections).
    pub(super) fn clients(&self) -> Option<&'a Clients> {
        static NO_CLIENTS: LazyLock<Clients> = LazyLock::new(Clients::none);

        if self.has_rival_protections() { Some(&NO_CLIENTS) } else { self.listed_clients() }
    }

    fn listed_clients(&self) -> Option<&'a Clients> {
        self.guards(Rule::limits_clients).find_map(|rule| rule.clients.as_ref()).filter(|list| !list.is_any())
    }

    /// Whether a rule replaces a protection, although only some applications read the request's path as the rule's.
    ///
    /// For example, `/Public` is the path of a rule for `/public` only if the application ignores case. Otherwise it
    /// needs the protection that the rule replaces. Neither of the two is safe for all applications.
    fn has_rival_protections(&self) -> bool {
        let is_uncertain =
            |(rule, fit): &(&Rule, Fit)| *fit != Fit::Full && (rule.limits_clients() || rule.needs_login());

        // Leave out the rules that match only in another spelling, one after the other, from the most specific one.
        let mut other_reading = Chain(self.0.clone());
        while let Some(at) = other_reading.0.iter().position(is_uncertain) {
            other_reading.0.remove(at);

            let other_clients = other_reading.listed_clients();
            let replaces_clients = other_clients.is_some() && other_clients != self.listed_clients();
            if replaces_clients || self.login().bypasses(&other_reading.login()) {
                return true;
            }
        }
        false
    }

    pub(super) fn users(&self) -> Option<&'a Users> {
        self.login().users
    }

    pub(super) fn auth(&self) -> Option<&'a Hostname> {
        self.login().auth
    }

    /// Returns the ways to log in. A rule in another letter case may remove one of the two ways, which admits fewer
    /// clients, but not the last one.
    fn login(&self) -> Login<'a> {
        let in_any_case = Login::of(|| self.with_loose(Rule::needs_login));
        let is_lifted = in_any_case.users.is_none() && in_any_case.auth.is_none();
        if is_lifted { Login::of(|| self.guards(Rule::needs_login)) } else { in_any_case }
    }

    /// Returns the rule that sets `rate` for the request. A limit for `/login` also covers `/login/` and `/LOGIN`,
    /// because applications treat these as the same page.
    pub(super) fn rate_rule(&self) -> Option<&'a Rule> {
        self.with_loose(|rule| matches!(rule.rate, Some(Switch::On(_)))).find(|rule| rule.rate.is_some())
    }

    /// Returns the most specific rule that sets `redirect` or `respond` for the request. The two keys override each
    /// other.
    pub(super) fn responding_rule(&self, request: &RuleInput<'_>) -> Option<&'a Rule> {
        let cancels = |rule: &Rule| rule.respond == Some(Switch::Off);
        let refuses = |rule: &&Rule| rule.respond.as_ref().and_then(Switch::on).is_some_and(FixedResponse::is_refusal);

        let most_specific = self.rules().find(|rule| rule.respond.is_some() || rule.redirects(request))?;
        if !cancels(most_specific) {
            return Some(most_specific);
        }

        // A rule in another letter case may cancel a redirect or a page, but not a refusal.
        let matching = self.0.iter().filter(|(_, fit)| *fit != Fit::Loose);
        let uncancelled = matching.take_while(|(rule, fit)| *fit != Fit::Full || !cancels(rule));
        uncancelled.map(|(rule, _)| *rule).find(refuses).or(Some(most_specific))
    }

    pub(super) fn respond(&self, request: &RuleInput<'_>) -> Option<&'a FixedResponse> {
        self.responding_rule(request)?.respond.as_ref()?.on()
    }
}
