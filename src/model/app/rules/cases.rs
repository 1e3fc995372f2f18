//! Divides the requests below one path into cases, so that all requests of a case have the same rules.
//!
//! Example: there are two rules for `/a`, one with `extensions = ["css", "js"]` and one with `exact`. The path `/a`
//! then has four [`Place`]s: `/a` exactly as written, its other spellings without and with a trailing slash, and all
//! paths below it. Each place has two cases: the extensions `css` and `js`, and all other extensions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Rule;
use super::conditions::{RuleInput, is_among};
use crate::name::PathPrefix;

/// A subset of the paths that a prefix covers.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Place {
    /// All paths that a rule's path prefix covers.
    #[default]
    Any,
    /// Only the path prefix itself with a trailing slash, such as `/a/`, in any letter case.
    Slash,
    /// Only the path prefix itself without a trailing slash, such as `/a`, in any letter case.
    Bare,
    /// Only the path prefix itself, in exactly this spelling.
    Written(PathPrefix),
}

/// A subset of the requests below a path, to which the same rules apply. The default stands for all requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Case {
    /// The paths of the requests.
    pub place: Place,
    /// The prefix that a request's path must have in this very letter case. `None` means any case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spelling: Option<PathPrefix>,
    /// The file extensions that a request's path may have to belong to this case. Empty means any.
    pub extensions: Vec<String>,
    /// The methods of the requests. Empty means all.
    pub methods: Vec<String>,
}

impl Case {
    /// Whether `request` belongs to this subset of the requests below `path`. The caller must have checked that the
    /// request is below `path`.
    pub(super) fn has(&self, path: &PathPrefix, request: &RuleInput<'_>) -> bool {
        let has_place = match &self.place {
            Place::Any => true,
            Place::Slash => request.has_slash && path.is_any_case(request.path),
            Place::Bare => !request.has_slash && path.is_any_case(request.path),
            Place::Written(written) => written.as_str() == request.written,
        };

        has_place
            && self.spelling.as_ref().is_none_or(|spelling| spelling.covers(request.spelled))
            && is_among(self.extensions.iter().map(String::as_str), request.extension)
            && is_among(self.methods.iter().map(String::as_str), request.method)
    }
}

/// Divides the requests for one path into cases, so that the same rules apply to all requests of a case.
pub(super) struct Cases<'a> {
    pub(super) path: PathPrefix,
    /// A made-up path below `path` that no rule is written for. It serves as the sample path for [`Place::Any`].
    below: String,
    places: Vec<Place>,
    /// `None`, and then the paths of the rules whose letter case matters, the shortest first.
    spellings: Vec<Option<PathPrefix>>,
    /// The file extensions that rules match on, grouped so that the same rules apply to all extensions of a group. The
    /// first group is empty, and stands for all extensions that no rule lists.
    extensions: Vec<Vec<&'a str>>,
    /// The HTTP methods that rules match on, grouped so that the same rules apply to all methods of a group. The first
    /// group is empty, and stands for all methods that no rule lists.
    methods: Vec<Vec<&'a str>>,
}

impl<'a> Cases<'a> {
    /// Divides the requests into cases (sets of requests with the same rules): first for the path `base`, and then for
    /// each path below it that has a rule. `base` must be in lower case and without a trailing slash
    /// ([folded](PathPrefix::folded)).
    pub(super) fn of_paths(base: &PathPrefix, rules: &[&'a Rule]) -> impl Iterator<Item = Self> {
        let inside = rules.iter().map(|rule| rule.path.folded()).filter(|path| base.covers(path.as_str()));
        let mut paths: Vec<PathPrefix> = inside.chain([base.clone()]).collect();
        paths.sort_unstable();
        paths.dedup();

        paths.into_iter().map(|path| Self::new(path, rules))
    }

    fn new(path: PathPrefix, rules: &[&'a Rule]) -> Self {
        let covering_rules = || rules.iter().copied().filter(|rule| rule.path.covers_any_case(path.as_str()));

        let mut places = vec![Place::Any];
        for rule in covering_rules().filter(|rule| rule.path.is_any_case(path.as_str())) {
            let is_only_for_own_path = rule.exact || rule.redirect.as_ref().is_some_and(|to| !to.keeps_rest());
            if is_only_for_own_path {
                places.push(Place::Slash);
            }
            if !path.is_root() && (is_only_for_own_path || rule.has_slash()) {
                places.push(Place::Bare);
            }
            if rule.exact {
                places.push(Place::Written(rule.path.clone()));
            }
        }
        places.sort_unstable();
        places.dedup();

        let required = covering_rules().filter_map(Rule::required_spelling).map(|path| Some(path.trimmed()));
        let mut spellings: Vec<Option<PathPrefix>> = required.chain([None]).collect();
        spellings.sort_unstable();
        spellings.dedup();

        let extensions = groups(covering_rules().map(Rule::extension_names));
        let methods = groups(covering_rules().map(Rule::method_names));
        let below = format!("{}/\0", path.as_str().trim_end_matches('/'));
        Self { path, below, places, spellings, extensions, methods }
    }

    pub(super) fn count(&self) -> usize {
        let sizes = [self.places.len(), self.spellings.len(), self.extensions.len(), self.methods.len()];
        sizes.into_iter().fold(1, usize::saturating_mul)
    }

    /// Calls `visit` with each case (a set of requests with the same rules) and a sample request from it, the most
    /// general case first. The sample request belongs to none of the later, more specific cases.
    pub(super) fn for_each(&self, mut visit: impl FnMut(Case, &RuleInput<'_>)) {
        let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let paths = self.places.iter().flat_map(|place| self.spellings.iter().map(move |spelling| (place, spelling)));

        for (place, spelling) in paths {
            let spelled = spelling.as_ref().map_or("", PathPrefix::as_str);
            let (path, has_slash, written) = match place {
                Place::Any => (self.below.as_str(), false, ""),
                Place::Slash | Place::Bare => (self.path.as_str(), *place == Place::Slash, ""),
                Place::Written(path) => (path.as_str(), path.as_str().ends_with('/'), path.as_str()),
            };

            for extensions in &self.extensions {
                for methods in &self.methods {
                    let extension = extensions.first().copied().unwrap_or_default();
                    let method = methods.first().copied().unwrap_or_default();
                    let case = Case {
                        place: place.clone(),
                        spelling: spelling.clone(),
                        extensions: owned(extensions),
                        methods: owned(methods),
                    };
                    visit(case, &RuleInput { path, has_slash, written, spelled, extension, method });
                }
            }
        }
    }
}

/// Groups the words in `lists`, so that two words share a group if they occur in exactly the same lists. The first
/// group is empty, and stands for all words that are in no list.
fn groups<'a>(lists: impl Iterator<Item = impl Iterator<Item = &'a str>>) -> Vec<Vec<&'a str>> {
    let mut lists_by_word: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (at, list) in lists.enumerate() {
        for word in list {
            lists_by_word.entry(word).or_default().push(at);
        }
    }

    let mut groups: BTreeMap<Vec<usize>, Vec<&str>> = BTreeMap::from([(Vec::new(), Vec::new())]);
    for (word, lists) in lists_by_word {
        groups.entry(lists).or_default().push(word);
    }
    groups.into_values().collect()
}

/// Returns into how many cases (sets of requests with the same rules) these rules can divide a route, or `None` if that
/// is more than `most`. Each case is an entry in the route's lookup table.
///
/// Counting compares each path with all rules. It stops at `most`, which therefore also bounds the CPU time.
#[must_use]
pub fn count_cases(prefix: &PathPrefix, rules: &[&Rule], most: usize) -> Option<usize> {
    let add = |sum: usize, cases: Cases<'_>| sum.checked_add(cases.count()).filter(|sum| *sum <= most);
    Cases::of_paths(&prefix.folded(), rules).try_fold(0, add)
}
