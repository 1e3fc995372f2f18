//! The values of the keys `cache` and `cache-ignore`.

use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The largest value of `cache`, and the age at which a stale cached response is no longer used.
pub const CACHE_TIME_MAX: Duration = Duration::from_hours(24);

const NAME_BYTES_MAX: usize = 64;

/// An entry of `cache-ignore`: the name of a cookie or a request header. With `*` at its end, it is a prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct IgnoredName(String);

impl IgnoredName {
    /// Maximum number of names in the setting `cache-ignore`.
    pub const COUNT_MAX: usize = 32;

    /// Whether this entry matches a header name, ignoring case.
    #[must_use]
    pub fn covers_header(&self, name: &[u8]) -> bool {
        self.covers(name, <[u8]>::eq_ignore_ascii_case)
    }

    /// Whether this entry matches a cookie name. Cookie names are case-sensitive.
    #[must_use]
    pub fn covers_cookie(&self, name: &[u8]) -> bool {
        self.covers(name, <[u8]>::eq)
    }

    fn covers(&self, name: &[u8], is_same: fn(&[u8], &[u8]) -> bool) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => name.get(..prefix.len()).is_some_and(|start| is_same(start, prefix.as_bytes())),
            None => is_same(name, self.0.as_bytes()),
        }
    }
}

impl TryFrom<String> for IgnoredName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'+-.^_`|~".contains(&byte);
        let has_valid_bytes = text.strip_suffix('*').unwrap_or(&text).bytes().all(is_name_byte);
        if !(1..=NAME_BYTES_MAX).contains(&text.len()) || !has_valid_bytes {
            return Err(format!(
                "expected a name like \"CF-Ray\" or \"_ga*\", with at most {NAME_BYTES_MAX} characters"
            ));
        }

        let name = Self(text);
        match ["Authorization", "Cookie"].into_iter().find(|secret| name.covers_header(secret.as_bytes())) {
            Some(secret) => Err(format!(
                "{} covers {secret}, so visitors would get each other's pages: write a longer name",
                name.0
            )),
            None => Ok(name),
        }
    }
}

impl FromStr for IgnoredName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.to_owned().try_into()
    }
}
