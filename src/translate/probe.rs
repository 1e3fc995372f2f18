//! Sample requests (probes) for one site: one for each kind of request that its old configuration can distinguish.
//!
//! The name `…` stands for any name that the configuration does not mention. For `location /a/`, the probes have the
//! paths `/a`, `/a/…`, `/a/` and `/a…`, these four again with `/A`, and the paths `/` and `/…`.

use std::collections::{BTreeMap, BTreeSet};

use scrimp_model::app::Rule;
use scrimp_model::name::PathPrefix;

use crate::pattern::{End, Pattern};

/// A placeholder in the path of a sample request. It stands for any name that the old server's configuration does not
/// mention.
const OTHER: &str = "…";

/// A placeholder in a sample request. It stands for any HTTP method that the old server's configuration does not
/// mention.
const OTHER_METHOD: &str = "OTHER";

/// Maximum number of sample requests (probes) that are generated to translate one site.
const PROBES_MAX: usize = 20_000;

/// How the path of a sample request relates to the configured path from which it is derived, such as `/a`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// The configured path itself, without a trailing slash: `/a`.
    Bare,
    /// Any path below the configured path: `/a/…`.
    Below,
    /// The configured path with a trailing slash: `/a/`.
    Slash,
    /// A dotfile below the configured path: `/a/.…`.
    Hidden,
    /// The configured path with a longer last segment, such as `/a.json` for `/a`. No route or rule can select these
    /// paths, because scrimp matches whole segments.
    Suffixed,
}

/// A sample request, used to find out how the old server's configuration handles one kind of request.
#[derive(Debug, Clone)]
pub(super) struct Probe {
    pub(super) path: String,
    pub(super) method: String,
    /// The path in the old server's configuration from which this sample request is derived, without a trailing slash.
    pub(super) base: String,
    pub(super) shape: Shape,
    /// The file extensions and methods that this sample request represents, as a rule with only these conditions.
    pub(super) conditions: Rule,
    /// Whether a letter of the path is in a different case than in the configuration.
    pub(super) has_other_case: bool,
    /// Whether the old server's configuration mentions exactly the path of this sample request. `/` always counts as
    /// mentioned.
    pub(super) is_mentioned: bool,
}

impl Probe {
    /// Returns the configured path from which this sample request is derived (`base`) as a prefix for a rule or route,
    /// with or without a trailing slash. `None` if scrimp does not accept that path.
    pub(super) fn prefix(&self, has_slash: bool) -> Option<PathPrefix> {
        format!("{}{}", self.base, if has_slash || self.base.is_empty() { "/" } else { "" }).parse().ok()
    }

    /// Whether this sample request represents all file extensions and methods that the old configuration does not
    /// mention.
    pub(super) fn is_general(&self) -> bool {
        !self.conditions.has_conditions()
    }

    /// Describes the request, for a message.
    pub(super) fn text(&self) -> String {
        if self.method == OTHER_METHOD { self.path.clone() } else { format!("{} {}", self.method, self.path) }
    }
}

/// A suffix that is appended to a path from the old configuration to form the path of a sample request.
struct Ending<'e> {
    shape: Shape,
    suffix: String,
    /// The file extensions that the sample request represents.
    extensions: &'e [&'e str],
}

impl Ending<'_> {
    fn without_extension(shape: Shape, suffix: impl Into<String>) -> Self {
        Self { shape, suffix: suffix.into(), extensions: &[] }
    }
}

/// The paths, extensions and methods that a configuration mentions.
#[derive(Debug, Default)]
pub(super) struct Mentions {
    paths: BTreeSet<String>,
    extensions: Vec<Vec<String>>,
    methods: Vec<Vec<String>>,
    dot_names: BTreeSet<String>,
}

impl Mentions {
    /// Adds the paths that `pattern` mentions. The pattern applies to what follows `prefix` in a request's path.
    pub(super) fn add(&mut self, prefix: &str, pattern: &Pattern) {
        let mut extensions: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for glob in &pattern.globs {
            self.paths.insert(format!("{prefix}{}", glob.start));
            match &glob.end {
                End::Extension(name) => extensions.entry(&glob.start).or_default().push(name.clone()),
                End::DotName { name, .. } => {
                    self.dot_names.extend([name.clone(), String::new()]);
                    self.paths.insert("/.well-known/".to_owned());
                }
                End::Here | End::Any | End::Unknown => {}
            }
        }

        self.extensions.extend(extensions.into_values());
    }

    /// Records a group of HTTP methods that the configuration being translated treats alike.
    pub(super) fn add_methods<'m>(&mut self, methods: impl Iterator<Item = &'m str>) {
        let methods: Vec<String> = methods.map(str::to_owned).collect();

        // scrimp's rules for GET also match HEAD, which the old server may treat differently. Give HEAD a sample
        // request of its own to reveal that.
        if methods.iter().any(|method| method == "GET") {
            self.methods.push(vec!["HEAD".to_owned()]);
        }
        self.methods.push(methods);
    }

    /// Returns the sample requests (probes) for a site, the most general first. Those derived from the same configured
    /// path (`base`) are adjacent. Returns `None` if there would be more than [`PROBES_MAX`].
    pub(super) fn probes(&self) -> Option<Vec<Probe>> {
        let paths = self.paths.iter().filter(|path| path.starts_with('/'));
        let bases: BTreeSet<&str> = paths.map(|path| path.trim_suffix('/')).chain([""]).collect();
        let mut sorted = Vec::from_iter(bases.iter().copied());
        sorted.sort_by_key(|base| base.matches('/').count());

        let extension_groups = groups(&self.extensions);
        let mut method_groups = groups(&self.methods);
        // The empty group stands for all methods that the configuration does not mention.
        method_groups.insert(0, Vec::new());

        let mut probes = Vec::new();
        for base in sorted {
            let endings = self.endings(base, &extension_groups);
            for spelling in [base.to_owned()].into_iter().chain(other_cases(base, &bases)) {
                for ending in &endings {
                    probes.extend(method_groups.iter().map(|methods| self.probe(base, &spelling, ending, methods)));
                    if probes.len() > PROBES_MAX {
                        return None;
                    }
                }
            }
        }
        Some(probes)
    }

    /// Returns the suffixes that are appended to the path `base` to form sample requests, the most general first.
    fn endings<'e>(&self, base: &str, extension_groups: &'e [Vec<&'e str>]) -> Vec<Ending<'e>> {
        let mut endings = vec![
            Ending::without_extension(Shape::Bare, ""),
            Ending::without_extension(Shape::Below, format!("/{OTHER}")),
        ];

        // Test only the first file extension of each group of equivalent ones, once as written and once in another
        // letter case.
        for group in extension_groups {
            let other_case = other_cases(group[0], &group.iter().copied().collect()).pop();
            for name in [group[0].to_owned()].into_iter().chain(other_case) {
                endings.push(Ending { shape: Shape::Below, suffix: format!("/{OTHER}.{name}"), extensions: group });
            }
        }

        for name in &self.dot_names {
            endings.push(Ending::without_extension(Shape::Hidden, format!("/.{name}{OTHER}")));
        }
        endings.push(Ending::without_extension(Shape::Slash, "/"));
        endings.push(Ending::without_extension(Shape::Suffixed, OTHER));

        // For the root path, `base` is empty. Keep only the suffixes that supply the leading slash.
        endings.retain(|ending| !base.is_empty() || ending.suffix.starts_with('/'));
        endings
    }

    /// Builds the sample request whose path is `spelling` (the configured path `base`, perhaps in another letter case)
    /// followed by `ending`, and which represents the group `methods`.
    fn probe(&self, base: &str, spelling: &str, ending: &Ending<'_>, methods: &[&str]) -> Probe {
        let Ending { shape, suffix, extensions } = ending;
        let path = format!("{spelling}{suffix}");

        Probe {
            method: methods.first().copied().unwrap_or(OTHER_METHOD).to_owned(),
            base: base.to_owned(),
            shape: *shape,
            conditions: Rule {
                extensions: extensions.iter().filter_map(|name| name.parse().ok()).collect(),
                methods: methods.iter().filter_map(|name| name.parse().ok()).collect(),
                ..Rule::default()
            },
            has_other_case: spelling != base || extensions.first().is_some_and(|name| !suffix.ends_with(name)),
            is_mentioned: self.paths.contains(&path) || path == "/",
            path,
        }
    }
}

/// Returns one spelling of `text` for each of its segments, with the case of one letter of that segment flipped. Avoids
/// the spellings in `taken`.
fn other_cases(text: &str, taken: &BTreeSet<&str>) -> Vec<String> {
    let mut spellings: BTreeMap<usize, String> = BTreeMap::new();
    for (at, letter) in text.char_indices().filter(|(_, letter)| letter.is_ascii_alphabetic()) {
        let other = if letter.is_ascii_lowercase() { letter.to_ascii_uppercase() } else { letter.to_ascii_lowercase() };
        let spelling = format!("{}{other}{}", &text[..at], &text[at + 1..]);
        if !taken.contains(spelling.as_str()) {
            spellings.entry(text[..at].matches('/').count()).or_insert(spelling);
        }
    }
    spellings.into_values().collect()
}

/// Groups the words that appear in exactly the same lists, so that one word can represent its group. No group is empty.
fn groups(lists: &[Vec<String>]) -> Vec<Vec<&str>> {
    let mut groups: BTreeMap<Vec<bool>, Vec<&str>> = BTreeMap::new();
    for word in lists.iter().flatten().collect::<BTreeSet<_>>() {
        groups.entry(lists.iter().map(|list| list.contains(word)).collect()).or_default().push(word);
    }

    let mut groups: Vec<Vec<&str>> = groups.into_values().collect();
    groups.sort_unstable();
    groups
}
