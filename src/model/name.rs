//! Validated names of applications, nodes and hosts, and path prefixes, ports and weights. Every name from another
//! machine or a file is parsed once, into one of these types.
//!
//! A value can be written into a log line, a template or a file name without escapes: it never holds white space,
//! quotes, braces, semicolons, dollar signs or control bytes.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The error for an invalid name, with the expected form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} {given:?} is not valid: {expected}")]
pub struct NameError {
    what: &'static str,
    given: String,
    expected: &'static str,
}

impl NameError {
    fn new(what: &'static str, given: &str, expected: &'static str) -> Self {
        // The input is quoted in the message, so hide the secrets of a URL and limit its length.
        let given = crate::redact::url(given).chars().take(80).collect();
        Self { what, given, expected }
    }
}

/// Defines a string type that can only be constructed from a valid string.
macro_rules! checked_word {
    ($(#[$doc:meta])* $name:ident, $what:literal, $check:expr, $expected:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Box<str>);

        impl $name {
            /// Returns the name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                let check: fn(&str) -> bool = $check;
                if check(text) {
                    Ok(Self(text.into()))
                } else {
                    Err(NameError::new($what, text, $expected))
                }
            }
        }

        string_conversions!($name);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
    };
}

/// Maximum length of an [`AppName`]: that of a DNS label.
pub const APP_NAME_BYTES_MAX: usize = 63;

checked_word!(
    /// The name of an application: `[a-z0-9-]{1,63}`.
    AppName,
    "application name",
    |text| (1..=APP_NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'),
    "use 1 to 63 of a-z, 0-9 and -"
);

checked_word!(
    /// The name of a program that a backend runs. It has the form of an [`AppName`].
    ProgramName,
    "program name",
    |text| text.parse::<AppName>().is_ok(),
    "use 1 to 63 of a-z, 0-9 and -"
);

checked_word!(
    /// The name of a site, which is one file with programs and applications. It has the form of an [`AppName`].
    SiteName,
    "site name",
    |text| text.parse::<AppName>().is_ok(),
    "use 1 to 63 of a-z, 0-9 and -"
);

impl From<AppName> for ProgramName {
    fn from(name: AppName) -> Self {
        Self(name.0)
    }
}

impl From<ProgramName> for AppName {
    fn from(name: ProgramName) -> Self {
        Self(name.0)
    }
}

checked_word!(
    /// The path of a page in a smoke test, perhaps with a query.
    SmokePath,
    "path",
    |text| text.starts_with('/') && is_word(text, 256, b"-._~/?=&%+,:@!*()[]"),
    "write a path like /products, in at most 256 characters, with escapes such as %20"
);

checked_word!(
    /// The name of a release of the user's program, or a version of scrimp.
    Release,
    "release",
    |text| is_word(text, RELEASE_BYTES_MAX, b"-._+:@"),
    "use 1 to 40 of a-z, A-Z, 0-9 and -._+:@"
);

/// Maximum length of a [`Release`].
pub(crate) const RELEASE_BYTES_MAX: usize = 40;

/// Whether `text` has from 1 to `length_max` letters, digits and `signs`.
fn is_word(text: &str, length_max: usize, signs: &[u8]) -> bool {
    (1..=length_max).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_alphanumeric() || signs.contains(&b))
}

checked_word!(
    /// The name of a node: `[A-Za-z0-9._-]{1,64}`, not starting with a dot or `-`. A script can therefore pass it to
    /// `ssh` without it being read as an option.
    NodeName,
    "node name",
    |text| is_plain_word(text, 64) && !text.starts_with('-'),
    "use 1 to 64 of A-Z, a-z, 0-9, dot, _ and -, not starting with a dot or -"
);

checked_word!(
    /// The name of a cluster, with the same characters as a [`NodeName`].
    ClusterName,
    "cluster name",
    |text| is_plain_word(text, 64),
    "use 1 to 64 of A-Z, a-z, 0-9, dot, _ and -, not starting with a dot"
);

/// Maximum length of a [`PathPrefix`].
pub(crate) const PATH_BYTES_MAX: usize = 256;

checked_word!(
    /// The path prefix of a route: `/`, or `/` and plain segments, at most 256 bytes. Has no `//`, no `.` or `..`
    /// segment, and nothing percent-encoded. Matches whole segments: see [`PathPrefix::covers`].
    PathPrefix,
    "path",
    is_path_prefix,
    "start with / and use A-Z, a-z, 0-9, _ - . ~ in its segments, without //, /./ or /../, at most 256 bytes"
);

impl Default for PathPrefix {
    fn default() -> Self {
        Self::root()
    }
}

impl PathPrefix {
    /// Returns `/`, which covers every path.
    #[must_use]
    pub fn root() -> Self {
        Self("/".into())
    }

    /// Whether a request for `path` belongs to this prefix: `/api` covers `/api` and `/api/x`, but not `/apix`.
    #[must_use]
    pub fn covers(&self, path: &str) -> bool {
        let prefix = self.0.trim_end_matches('/');
        path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Like [`PathPrefix::covers`], but `/api` also covers `/API/x`. Rules match in this way.
    #[must_use]
    pub fn covers_any_case(&self, path: &str) -> bool {
        let prefix = self.0.trim_end_matches('/');
        let Some((head, rest)) = path.split_at_checked(prefix.len()) else { return false };
        head.eq_ignore_ascii_case(prefix) && (rest.is_empty() || rest.starts_with('/'))
    }

    /// Whether `path` equals this prefix, ignoring case and a trailing slash.
    #[must_use]
    pub fn is_any_case(&self, path: &str) -> bool {
        self.0.trim_end_matches('/').eq_ignore_ascii_case(path.trim_end_matches('/'))
    }

    /// Whether this is `/`.
    #[must_use]
    pub fn is_root(&self) -> bool {
        &*self.0 == "/"
    }

    /// Returns the path without a final slash, unless it is `/`. `/api` and `/api/` are the same route.
    #[must_use]
    pub fn trimmed(&self) -> Self {
        if self.is_root() { Self::root() } else { Self(self.0.trim_end_matches('/').into()) }
    }

    /// Returns the [trimmed](PathPrefix::trimmed) path in lower case. `/api` and `/API/` are the same rule.
    #[must_use]
    pub fn folded(&self) -> Self {
        Self(self.trimmed().0.to_ascii_lowercase().into())
    }

    /// Returns the segments. `/` has none.
    pub fn segments(&self) -> impl Iterator<Item = &str> {
        self.0.split('/').filter(|segment| !segment.is_empty())
    }
}

fn is_plain_word(text: &str, bytes_max: usize) -> bool {
    is_word(text, bytes_max, b"._-") && !text.starts_with('.')
}

fn is_path_prefix(text: &str) -> bool {
    let Some(rest) = text.strip_prefix('/') else {
        return false;
    };

    let rest = rest.trim_suffix('/');
    text.len() <= PATH_BYTES_MAX
        && (text == "/"
            || rest.split('/').all(|segment| is_word(segment, 256, b"_-.~") && !matches!(segment, "." | "..")))
}

/// A host name of letters, digits, hyphens and underscores, in lower case, at most 253 bytes. RFC 1123 has no
/// underscores, but browsers, nginx and Docker use such names too. An international name is converted to its ASCII form
/// (`xn--…`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Hostname(Box<str>);

impl Hostname {
    /// Returns the name as text, in lower case, without a final dot.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Parses a name from the network, where only the ASCII form of an international name is valid.
    ///
    /// # Errors
    /// If the text is not a host name.
    pub fn from_ascii(text: &str) -> Result<Self, NameError> {
        let name = text.trim_suffix('.').to_ascii_lowercase();
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && !label.starts_with(['-', '_'])
                && !label.ends_with('-')
                && label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'_'))
        };

        if name.len() <= 253 && name.split('.').all(is_label) {
            Ok(Self(name.into()))
        } else {
            Err(NameError::new(
                "host name",
                text,
                "use labels of letters, digits, - and _, joined by dots, at most 253 bytes",
            ))
        }
    }
}

impl FromStr for Hostname {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        let error = match Self::from_ascii(text) {
            Ok(name) => return Ok(name),
            Err(error) => error,
        };

        // Converting an international name takes quadratic time, so reject long input first. A valid name has at most
        // 253 characters of up to 4 bytes.
        if text.len() > 4 * 253 {
            return Err(error);
        }

        let Ok(ascii) = idna::domain_to_ascii(text) else { return Err(error) };
        Self::from_ascii(&ascii).or(Err(error))
    }
}

string_conversions!(Hostname);

impl fmt::Display for Hostname {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// An IP address or host name: that of a configured seed node, or of a backend from service discovery.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// An IP address.
    Ip(IpAddr),
    /// A host name, which the system's resolver looks up.
    Name(Hostname),
}

/// The hosts of a route: one name, or all names below one (`*.example.com`, at any depth, as in nginx).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum DomainPattern {
    /// Only this host.
    Exact(Hostname),
    /// All hosts that end with a dot and this name.
    Wildcard(Hostname),
}

impl DomainPattern {
    /// Whether this pattern matches all hosts that `other` matches.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Exact(mine), Self::Exact(theirs)) => mine == theirs,
            (Self::Exact(_), Self::Wildcard(_)) => false,
            (Self::Wildcard(mine), Self::Exact(theirs)) => is_below(theirs.as_str(), mine.as_str()),
            (Self::Wildcard(mine), Self::Wildcard(theirs)) => {
                mine == theirs || is_below(theirs.as_str(), mine.as_str())
            }
        }
    }
}

fn is_below(name: &str, parent: &str) -> bool {
    name.strip_suffix(parent).is_some_and(|rest| rest.ends_with('.'))
}

impl FromStr for DomainPattern {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        match text.strip_prefix("*.") {
            Some(parent) => parent.parse().map(Self::Wildcard),
            None => text.parse().map(Self::Exact),
        }
        .map_err(|_| {
            NameError::new(
                "domain",
                text,
                "use a host name like www.example.com, or one wildcard in front: *.example.com",
            )
        })
    }
}

string_conversions!(DomainPattern);

impl fmt::Display for DomainPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(name) => name.fmt(f),
            Self::Wildcard(parent) => f.pad(&format!("*.{parent}")),
        }
    }
}

/// A port number, 1 to 65535.
pub type Port = NonZeroU16;

/// The default port of HTTP.
pub const HTTP_PORT: Port = Port::new(80).unwrap();
/// The default port of HTTPS.
pub const HTTPS_PORT: Port = Port::new(443).unwrap();

/// The share of a backend in its pool, relative to the others: 1 to 1000, 100 by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct Weight(NonZeroU16);

impl Weight {
    /// Returns the weight as a number, 1 to 1000.
    #[must_use]
    pub fn get(self) -> u16 {
        self.0.get()
    }

    /// Returns a tenth of the weight, at least 1.
    #[must_use]
    pub fn reduced(self) -> Self {
        Self(NonZeroU16::new(self.get() / 10).unwrap_or(NonZeroU16::MIN))
    }
}

impl Default for Weight {
    fn default() -> Self {
        Self(const { NonZeroU16::new(100).unwrap() })
    }
}

impl TryFrom<u16> for Weight {
    type Error = NameError;
    fn try_from(number: u16) -> Result<Self, NameError> {
        NonZeroU16::new(number)
            .filter(|n| n.get() <= 1000)
            .map(Self)
            .ok_or_else(|| NameError::new("weight", &number.to_string(), "use a whole number from 1 to 1000"))
    }
}

impl From<Weight> for u16 {
    fn from(weight: Weight) -> Self {
        weight.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_characters_are_refused() {
        for bad in ["", "a b", "a;b", "a{", "a}", "a\"", "a'", "a$b", "a\n", "a\0", "a\\", "../x", "Ü;", "；", "#"] {
            assert!(bad.parse::<AppName>().is_err(), "app {bad:?}");
            assert!(bad.parse::<NodeName>().is_err(), "node {bad:?}");
            assert!(bad.parse::<Hostname>().is_err(), "host {bad:?}");
            assert!(bad.parse::<DomainPattern>().is_err(), "domain {bad:?}");
            assert!(format!("/{bad}/x").parse::<PathPrefix>().is_err(), "path {bad:?}");
        }
    }

    #[test]
    fn host_names_are_those_of_browsers() {
        assert_eq!("WWW.Example.com.".parse::<Hostname>().unwrap().as_str(), "www.example.com");
        assert!("my_app.example.com".parse::<Hostname>().is_ok());

        for bad in ["-a.com", "_", "_a.com", "a-.com", "a..com", ".com", &"a".repeat(64), &"a.".repeat(128)] {
            assert!(bad.parse::<Hostname>().is_err(), "{bad:?}");
        }
        assert!(format!("{}a", "a.".repeat(126)).parse::<Hostname>().is_ok());
    }

    #[test]
    fn international_name_is_converted_to_its_ascii_form() {
        let ascii = |text: &str| text.parse::<DomainPattern>().map(|domain| domain.to_string()).ok();
        assert_eq!(ascii("münchen.example").unwrap(), "xn--mnchen-3ya.example");
        assert_eq!(ascii("*.MU\u{308}NCHEN.example.").unwrap(), "*.xn--mnchen-3ya.example");
        assert_eq!(ascii("straße.example").unwrap(), "xn--strae-oqa.example");

        for invalid in ["mün chen.example", "ü..example", &"ü".repeat(100), &"ü".repeat(10_000)] {
            assert_eq!(ascii(invalid), None, "{invalid:.20}");
        }
        assert!(Hostname::from_ascii("münchen.example").is_err() && "Ü".parse::<NodeName>().is_err());
    }

    #[test]
    fn wildcards_are_allowed_in_front_only() {
        assert!("*.example.com".parse::<DomainPattern>().is_ok());
        for bad in ["*", "*.", "a.*.com", "**.com", "*.*.com", "*a.com"] {
            assert!(bad.parse::<DomainPattern>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn wildcard_pattern_covers_hosts_below_it() {
        let pattern = |text: &str| text.parse::<DomainPattern>().unwrap();
        assert!(pattern("*.example.com").covers(&pattern("a.b.example.com")));
        assert!(pattern("*.example.com").covers(&pattern("*.b.example.com")));
        assert!(!pattern("*.example.com").covers(&pattern("example.com")));
        assert!(!pattern("*.example.com").covers(&pattern("badexample.com")));
        assert!(!pattern("a.example.com").covers(&pattern("*.example.com")));
    }

    #[test]
    fn path_prefix_covers_whole_segments() {
        let api: PathPrefix = "/api".parse().unwrap();
        assert!(api.covers("/api") && api.covers("/api/") && api.covers("/api/x"));
        assert!(!api.covers("/apix") && !api.covers("/"));
        assert!(PathPrefix::root().covers("/") && PathPrefix::root().covers("/x"));

        for bad in ["", "api", "//", "/a//b", "/../a", "/a/./b", "/a%2f", "/a b"] {
            assert!(bad.parse::<PathPrefix>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn weights_are_1_to_1000() {
        assert!(Weight::try_from(0).is_err() && Weight::try_from(1001).is_err());
        assert_eq!(Weight::default().get(), 100);
    }
}
