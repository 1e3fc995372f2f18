//! The key `redirect`: the address to which a rule sends its clients.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::shorten;
use crate::name::{Hostname, Port};

/// Maximum length of a redirect's address, in bytes.
const BYTES_MAX: usize = 1024;

/// An `http://` or `https://` URL, or a path that begins with one `/`. If it ends with `/*`, the paths below its rule
/// are redirected too, and keep the rest of their path. Otherwise it may have a query and a fragment.
///
/// It consists of letters, digits and `-._~/:?#&=%+,@!()`. A template can therefore quote it without escapes, except
/// for `%` in HAProxy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Redirect(Box<str>);

impl Redirect {
    /// Whether the address ends with `*`, which stands for the rest of the request's path.
    #[must_use]
    pub fn keeps_rest(&self) -> bool {
        self.0.ends_with('*')
    }

    /// Returns the redirect's target without a trailing `*`, query or fragment. If the target has a `*`, the result
    /// ends with a slash.
    #[must_use]
    pub fn base(&self) -> &str {
        self.0.split(['*', '?', '#']).next().unwrap_or_default()
    }

    /// Returns the address's query without the `?`, or an empty string. A redirect appends the client's query to it.
    #[must_use]
    pub fn query(&self) -> &str {
        self.0.split('#').next().and_then(|address| address.split_once('?')).map_or("", |(_, query)| query)
    }

    /// Returns the address's fragment with the `#`, or an empty string.
    #[must_use]
    pub fn fragment(&self) -> &str {
        self.0.find('#').map_or("", |at| &self.0[at..])
    }

    /// Returns the `Location` for a request. `rest` is the request's path after the rule's path, and `query` has no
    /// `?`.
    pub(super) fn location(&self, rest: &str, query: &str) -> String {
        // Trim leading slashes to prevent an open redirect: `/*` with the rest `/evil.example` would give
        // `//evil.example`.
        let rest = if self.keeps_rest() { rest.trim_start_matches(['/', '\\']) } else { "" };

        let own_query = self.query();
        let question_mark = if own_query.is_empty() && query.is_empty() { "" } else { "?" };
        let ampersand = if own_query.is_empty() || query.is_empty() { "" } else { "&" };
        [self.base(), rest, question_mark, own_query, ampersand, query, self.fragment()].concat()
    }

    /// Splits the address into its authority (`HOST` or `HOST:PORT`) and its path. The authority is `None` if the
    /// address is only a path.
    pub(super) fn split(&self) -> (Option<&str>, &str) {
        let base = self.base();
        match base.strip_prefix("https://").or_else(|| base.strip_prefix("http://")) {
            Some(rest) => rest.find('/').map_or((Some(rest), "/"), |at| (Some(&rest[..at]), &rest[at..])),
            None => (None, base),
        }
    }
}

/// Parses `HOST` or `HOST:PORT`.
pub(super) fn host_and_port(authority: &str) -> Option<(Hostname, Option<Port>)> {
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (authority, None),
    };
    Some((Hostname::from_ascii(host).ok()?, port))
}

impl FromStr for Redirect {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = |fix: &str| Err(format!("redirect {:?} is not valid: {fix}", shorten(&crate::redact::url(text))));

        let address = text.trim_suffix('*');
        let may_end_with_star = address.ends_with('/') && !address.contains(['?', '#']);
        if address.contains('*') || (text.ends_with('*') && !may_end_with_star) {
            return wrong("a * can only end the path, as in \"/new/*\", without a query");
        }

        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/:?#&=%+,@!()".contains(&byte);
        if text.len() > BYTES_MAX || !address.bytes().all(is_allowed) {
            return wrong("use at most 1024 bytes without variables, and percent-encode spaces and special characters");
        }

        let redirect = Self(text.into());
        let is_valid = match redirect.split() {
            (Some(authority), _) => host_and_port(authority).is_some(),
            (None, path) => path.starts_with('/') && !path.starts_with("//"),
        };
        if is_valid {
            Ok(redirect)
        } else {
            wrong("write a URL like \"https://example.com/new\", or a path like \"/new\"")
        }
    }
}

impl fmt::Display for Redirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

string_conversions!(Redirect);
