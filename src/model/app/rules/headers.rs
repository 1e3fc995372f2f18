//! The key `headers`: headers that balancers set in responses, or remove from them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::shorten;

/// Maximum size of the names and values that hold for one path.
const BYTES_MAX: usize = 4096;
/// Maximum number of headers for one path. Each response compares each of them with the others.
const HEADERS_MAX: usize = 64;

/// The headers that frame a message or belong to one connection (RFC 9110, 7.6.1).
const RESERVED: [&str; 8] =
    ["connection", "content-length", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"];

/// One entry of `headers`. Gossip and JSON carry it as the text `NAME:VALUE`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ResponseHeader {
    lower_name: Box<str>,
    name: Box<str>,
    value: Box<str>,
}

impl ResponseHeader {
    /// Checks a header. Spaces around the value are dropped.
    ///
    /// # Errors
    /// If the name is malformed or reserved, or if the value has a control character or a `$`.
    pub fn new(name: &str, value: &str) -> Result<Self, String> {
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
            return Err(format!("the value of header {name} has a $, but there are no variables: write a fixed text"));
        }
        Ok(Self { lower_name: lower_name.into(), name: name.into(), value: value.trim_matches(' ').into() })
    }

    /// Returns the name as it was written: letters, digits, `-` and `_`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name in lower case.
    #[must_use]
    pub fn lower_name(&self) -> &str {
        &self.lower_name
    }

    /// Returns the value. If it is empty, the header is removed. It has no control character and no `$`, but it may have
    /// quotes, backslashes, `%`, `#`, `;` and braces: a template must escape these.
    #[must_use]
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Whether the header is set only below status 400. This holds for `Cache-Control`: no cache should keep an error page.
    #[must_use]
    pub fn is_only_for_success(&self) -> bool {
        &*self.lower_name == "cache-control"
    }
}

/// Parses `NAME:VALUE`.
impl FromStr for ResponseHeader {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some((name, value)) => Self::new(name, value),
            None => Err(format!("expected NAME:VALUE, or NAME: to remove a header, found {:?}", shorten(text))),
        }
    }
}

impl fmt::Display for ResponseHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.value)
    }
}

string_conversions!(ResponseHeader);

/// The value of `headers`: sorted by name, each name once, at most 64 and 4 KiB.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<ResponseHeader>")]
pub struct ResponseHeaders(Vec<ResponseHeader>);

impl TryFrom<Vec<ResponseHeader>> for ResponseHeaders {
    type Error = String;

    fn try_from(mut headers: Vec<ResponseHeader>) -> Result<Self, String> {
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

impl ResponseHeaders {
    /// Returns the headers, sorted by name.
    #[must_use]
    pub fn as_slice(&self) -> &[ResponseHeader] {
        &self.0
    }

    /// Whether there is no header.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Merges lists by name. The first list that has a name decides. Fails if the result is too large.
    pub(super) fn merge<'a>(lists: impl Iterator<Item = &'a Self>) -> Result<Self, String> {
        let mut all: Vec<&ResponseHeader> = lists.flat_map(|list| &list.0).collect();
        all.sort_by(|a, b| a.lower_name.cmp(&b.lower_name));
        all.dedup_by(|a, b| a.lower_name == b.lower_name);
        all.into_iter().cloned().collect::<Vec<_>>().try_into()
    }
}
