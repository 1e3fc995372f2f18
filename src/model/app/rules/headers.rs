//! The keys `headers` and `request-headers`: headers that balancers set in responses and requests, or remove from them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::shorten;

/// Maximum total size in bytes of the header names and values for one path.
const BYTES_MAX: usize = 4096;

/// Maximum number of headers for one path. It bounds the cost of a response, whose own headers are compared with each
/// of them.
const HEADERS_MAX: usize = 64;

/// The headers that frame a message or belong to one connection (RFC 9110, 7.6.1).
const RESERVED: [&str; 8] =
    ["connection", "content-length", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"];

/// The request headers that only scrimp writes, so that `request-headers` may not set them.
const WRITTEN_BY_PROXY: [&str; 8] = [
    "cdn-loop",
    "expect",
    "host",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
    "x-request-id",
];

/// The prefixes of the headers in which login servers identify the user: those of Authelia, oauth2-proxy and authentik.
const IDENTITY_PREFIXES: [&str; 3] = ["remote-", "x-auth-request-", "x-authentik-"];

/// Whether an application could mistake the header `name` for one in which a login server identifies the user.
#[must_use]
pub fn is_identity_header(name: &[u8]) -> bool {
    let has_prefix = |prefix: &&str| name.get(..prefix.len()).is_some_and(|own| is_same_header(own, prefix.as_bytes()));
    IDENTITY_PREFIXES.iter().any(has_prefix) || is_same_header(name, b"x-forwarded-user")
}

/// Whether an application could treat two names as the same header. CGI, WSGI and PHP ignore case, and turn all
/// punctuation into `_`.
#[must_use]
pub fn is_same_header(one: &[u8], other: &[u8]) -> bool {
    let folded = |byte: &u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' };
    one.len() == other.len() && one.iter().map(folded).eq(other.iter().map(folded))
}

/// One entry of `headers` or `request-headers`. Gossip and JSON carry it as the text `NAME:VALUE`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct FixedHeader {
    lower_name: Box<str>,
    name: Box<str>,
    value: Box<str>,
    is_added: bool,
}

impl FixedHeader {
    /// Checks a header, whose name may begin with `+`. Spaces around the value are dropped.
    ///
    /// # Errors
    /// If the name is malformed or reserved, or if the value has a control character or a `$`.
    pub fn new(name: &str, value: &str) -> Result<Self, String> {
        let (name, is_added) = name.strip_prefix('+').map_or((name, false), |name| (name, true));
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        let is_name = name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.bytes().all(is_name_byte);
        if !is_name || name.len() > 128 {
            return Err(format!("header name {:?} is not valid: use 1 to 128 letters, digits, - and _", shorten(name)));
        }

        let lower_name = name.to_ascii_lowercase();
        if RESERVED.contains(&lower_name.as_str()) {
            return Err(format!("header {name} frames the message, so only scrimp may set it: remove it"));
        }

        if value.contains(char::is_control) {
            return Err(format!("the value of header {name} has a control character: write it as one line of text"));
        }
        if value.contains('$') {
            return Err(format!(
                "the value of header {name} has a $, but there are no variables: write a fixed string"
            ));
        }

        Ok(Self { lower_name: lower_name.into(), name: name.into(), value: value.trim_matches(' ').into(), is_added })
    }

    /// Whether the header was written with `+`: its value is added to the application's values instead of replacing
    /// them. An empty value then changes nothing.
    #[must_use]
    pub fn is_added(&self) -> bool {
        self.is_added
    }

    /// Returns the header's name as it is configured, including the `+` prefix that means "add instead of replace".
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}{}", if self.is_added { "+" } else { "" }, self.name)
    }

    /// Whether an application could mistake this header for one of `names`: see [`is_same_header`].
    #[must_use]
    pub fn is_like(&self, names: &[&str]) -> bool {
        names.iter().any(|name| is_same_header(name.as_bytes(), self.name.as_bytes()))
    }

    /// Whether this header is allowed in `request-headers`.
    #[must_use]
    pub fn fits_requests(&self) -> bool {
        !self.is_added && !self.is_like(&WRITTEN_BY_PROXY) && !self.is_like(&RESERVED)
    }

    /// Returns the name as it was written, without `+`: letters, digits, `-` and `_`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name in lower case.
    #[must_use]
    pub fn lower_name(&self) -> &str {
        &self.lower_name
    }

    /// Returns the value. If it is empty, the header is removed. It has no control character and no `$`, but it may
    /// have quotes, backslashes, `%`, `#`, `;` and braces: a template must escape these.
    #[must_use]
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Whether the header is set only in responses with a status below 400. This is true for `Cache-Control` and
    /// `Set-Cookie`: no cache should keep an error page, and a rejected client should get no cookie.
    #[must_use]
    pub fn is_only_for_success(&self) -> bool {
        &*self.lower_name == "cache-control" || (&*self.lower_name == "set-cookie" && !self.value().is_empty())
    }
}

/// Parses `NAME:VALUE`.
impl FromStr for FixedHeader {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some((name, value)) => Self::new(name, value),
            None => Err(format!("expected NAME:VALUE, or NAME: to remove a header, found {:?}", shorten(text))),
        }
    }
}

impl fmt::Display for FixedHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.key(), self.value)
    }
}

string_conversions!(FixedHeader);

/// The value of `headers` or `request-headers`: sorted by name, each name once, at most 64 and 4 KiB.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<FixedHeader>")]
pub struct FixedHeaders(Vec<FixedHeader>);

impl TryFrom<Vec<FixedHeader>> for FixedHeaders {
    type Error = String;

    fn try_from(mut headers: Vec<FixedHeader>) -> Result<Self, String> {
        if headers.len() > HEADERS_MAX {
            return Err(format!("{} headers are more than {HEADERS_MAX}: let the application set some", headers.len()));
        }

        headers.sort();
        if let Some(pair) = headers.windows(2).find(|pair| pair[0].lower_name == pair[1].lower_name) {
            return Err(format!("header {} is given twice: join its values with a comma", pair[0].name));
        }

        match headers.iter().map(|header| header.name.len() + header.value.len()).sum::<usize>() {
            ..=BYTES_MAX => Ok(Self(headers)),
            bytes => Err(format!("the headers take {bytes} bytes, more than 4 KiB: let the application set some")),
        }
    }
}

impl FixedHeaders {
    /// Returns the headers, sorted by name.
    #[must_use]
    pub fn as_slice(&self) -> &[FixedHeader] {
        &self.0
    }

    /// Whether there is no header.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Merges lists by name. The first list that has a name decides. Fails if the result is too large.
    pub(super) fn merge<'a>(lists: impl Iterator<Item = &'a Self>) -> Result<Self, String> {
        // The sort is stable, so `dedup_by` keeps the header of the first list.
        let mut headers: Vec<&FixedHeader> = lists.flat_map(|list| &list.0).collect();
        headers.sort_by(|a, b| a.lower_name.cmp(&b.lower_name));
        headers.dedup_by(|a, b| a.lower_name == b.lower_name);

        headers.into_iter().cloned().collect::<Vec<_>>().try_into()
    }
}
