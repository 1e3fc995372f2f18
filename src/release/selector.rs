//! The setting `machines`, which names the machines that run a site. This module does no I/O.

use std::fmt;
use std::str::FromStr;

use scrimp_model::name::NodeName;
use scrimp_model::pass::{Origin, Pass};
use serde::{Deserialize, Serialize};

/// Maximum number of names and patterns.
const ENTRIES_MAX: usize = 64;

/// Names of machines and of reusable invitations, and patterns with `*`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector(Vec<String>);

/// Why a [`Selector`] includes a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// The machine is one of a group: it matches a pattern, or has joined with a listed invitation.
    Group,
    /// The machine is listed by its own name. It may hold the site's data, so only a deploy gives it the site.
    Exact,
}

/// The name by which a [`Selector`] knows a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Identity {
    /// The name that a balancer has given to the machine.
    Named(NodeName),
    /// The name of the machine's reusable invitation. Its own name proves nothing, because it has chosen that.
    Invited(NodeName),
}

/// Why a text is no [`Selector`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSelector {
    /// The text has no entry, or too many.
    #[error("list 1 to {ENTRIES_MAX} names or patterns, such as web-*")]
    Count,
    /// This entry can match no name.
    #[error("{0:?} is not a name or a pattern: separate them by spaces, without quotes or commas")]
    Entry(String),
}

impl Identity {
    /// Returns the identity of the machine with this credential.
    #[must_use]
    pub fn of(pass: &Pass) -> Self {
        match &pass.origin {
            Origin::Reusable(invitation) => Self::Invited(invitation.name.clone()),
            Origin::ClusterKey | Origin::Invitation => Self::Named(pass.node.name.clone()),
        }
    }
}

impl Selector {
    /// Returns whether and why the selector includes `machine`.
    #[must_use]
    pub fn matches(&self, machine: &Identity) -> Option<Match> {
        let (Identity::Named(name) | Identity::Invited(name)) = machine;
        let kind = |entry: &String| match machine {
            Identity::Named(_) if entry == name.as_str() => Match::Exact,
            _ => Match::Group,
        };

        self.0.iter().filter(|entry| matches_pattern(entry, name.as_str())).map(kind).max()
    }

    /// Returns the names and patterns in their order.
    pub fn entries(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }
}

/// Whether `name` is `pattern`, with any text in place of each `*`.
fn matches_pattern(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));

    let Some(between) = name.strip_prefix(first).and_then(|name| name.strip_suffix(last)) else { return false };
    middle.split('*').try_fold(between, |name, part| Some(name.split_once(part)?.1)).is_some()
}

impl FromStr for Selector {
    type Err = InvalidSelector;

    fn from_str(text: &str) -> Result<Self, InvalidSelector> {
        let entries: Vec<String> = text.split_whitespace().take(ENTRIES_MAX + 1).map(str::to_owned).collect();
        if !(1..=ENTRIES_MAX).contains(&entries.len()) {
            return Err(InvalidSelector::Count);
        }

        match entries.iter().find(|entry| entry.replace('*', "x").parse::<NodeName>().is_err()) {
            Some(entry) => Err(InvalidSelector::Entry(entry.clone())),
            None => Ok(Self(entries)),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(" "))
    }
}

impl TryFrom<String> for Selector {
    type Error = InvalidSelector;

    fn try_from(text: String) -> Result<Self, InvalidSelector> {
        text.parse()
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_a_balancer_gave_matches_exactly() {
        let selector: Selector = "db web-* *-eu-* fleet".parse().unwrap();
        let named = |name: &str| selector.matches(&Identity::Named(name.parse().unwrap()));

        assert_eq!(named("db"), Some(Match::Exact));
        assert_eq!(["web-1", "web-", "a-eu-1"].map(named), [Some(Match::Group); 3]);
        assert_eq!(["db-2", "web", "a-eu"].map(named), [None; 3]);
        assert_eq!(selector.matches(&Identity::Invited("fleet".parse().unwrap())), Some(Match::Group));
    }

    #[test]
    fn list_with_commas_is_refused() {
        assert_eq!("a, b".parse::<Selector>(), Err(InvalidSelector::Entry("a,".to_owned())));
        assert_eq!(" ".parse::<Selector>(), Err(InvalidSelector::Count));
    }
}
