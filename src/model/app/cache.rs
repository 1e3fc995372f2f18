//! The values of the keys `cache` and `cache-ignore`.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The largest value of `cache`, and the age at which a stale cached response is no longer used.
pub const CACHE_TIME_MAX: Duration = Duration::from_hours(24);

const NAME_BYTES_MAX: usize = 64;

/// Maximum number of parameters in a query from which some are removed. It bounds the CPU time, because each parameter
/// is compared with each entry of `cache-ignore`.
const PARAMETERS_MAX: usize = 100;

/// An entry of `cache-ignore`: the name of a cookie or a request header, or `?` and the name of a query parameter. With
/// `*` at its end, it is a prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct IgnoredName(String);

impl IgnoredName {
    /// Maximum number of names in the setting `cache-ignore`.
    pub const COUNT_MAX: usize = 64;

    /// Whether this entry matches a header name, ignoring case.
    #[must_use]
    pub fn covers_header(&self, name: &[u8]) -> bool {
        !self.is_parameter() && covers(&self.0, name, <[u8]>::eq_ignore_ascii_case)
    }

    /// Whether this entry matches a cookie name. Cookie names are case-sensitive.
    #[must_use]
    pub fn covers_cookie(&self, name: &[u8]) -> bool {
        !self.is_parameter() && covers(&self.0, name, <[u8]>::eq)
    }

    /// Whether this entry matches the name of a query parameter. The name is case-sensitive, and is not decoded.
    fn covers_parameter(&self, name: &[u8]) -> bool {
        self.0.strip_prefix('?').is_some_and(|pattern| covers(pattern, name, <[u8]>::eq))
    }

    fn is_parameter(&self) -> bool {
        self.0.starts_with('?')
    }
}

fn covers(pattern: &str, name: &[u8], is_same: fn(&[u8], &[u8]) -> bool) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => name.get(..prefix.len()).is_some_and(|start| is_same(start, prefix.as_bytes())),
        None => is_same(name, pattern.as_bytes()),
    }
}

/// Returns a request's `target` without the query parameters that `ignored` lists. The other parameters keep their order
/// and their bytes. If none is left, the `?` is removed too.
#[must_use]
pub fn without_ignored_parameters<'t>(target: &'t [u8], ignored: &BTreeSet<IgnoredName>) -> Cow<'t, [u8]> {
    let mut parts = target.splitn(2, |byte| *byte == b'?');
    let path = parts.next().unwrap_or_default();
    let Some(query) = parts.next() else { return Cow::Borrowed(target) };

    let parameters = || query.split(|byte| *byte == b'&');
    let has_too_many = parameters().nth(PARAMETERS_MAX).is_some();
    if has_too_many || !parameters().any(|parameter| is_ignored_parameter(parameter, ignored)) {
        return Cow::Borrowed(target);
    }

    let mut shortened = path.to_vec();
    let mut separator = b'?';
    for parameter in parameters().filter(|parameter| !is_ignored_parameter(parameter, ignored)) {
        shortened.push(separator);
        shortened.extend_from_slice(parameter);
        separator = b'&';
    }
    Cow::Owned(shortened)
}

/// Whether `ignored` lists a query parameter, which is written as `name=value` or `name`.
fn is_ignored_parameter(parameter: &[u8], ignored: &BTreeSet<IgnoredName>) -> bool {
    // Some applications also split a query at a semicolon. They would lose `page` together with `fbclid=1;page=2`.
    let may_hide_another = parameter.contains(&b';');
    let name = parameter.split(|byte| *byte == b'=').next().unwrap_or_default();
    !may_hide_another && ignored.iter().any(|pattern| pattern.covers_parameter(name))
}

impl TryFrom<String> for IgnoredName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'+-.^_`|~".contains(&byte);
        let pattern = text.trim_prefix('?');
        let has_valid_bytes = pattern.trim_suffix('*').bytes().all(is_name_byte);
        let joins_parameters = text.starts_with('?') && pattern.contains(['&', '#']);
        if !(1..=NAME_BYTES_MAX).contains(&pattern.len()) || !has_valid_bytes || joins_parameters {
            return Err(format!(
                "expected a name like \"CF-Ray\", \"_ga*\" or \"?fbclid\", with at most {NAME_BYTES_MAX} characters"
            ));
        }

        if text == "?*" {
            return Err("?* covers all query parameters, even those of a search: write a longer name".to_owned());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_parameters_are_removed() {
        let ignored = ["?fbclid", "?utm_*", "_ga"].map(|name| name.parse().unwrap()).into();
        let shorten = |target: &str| String::from_utf8(without_ignored_parameters(target.as_bytes(), &ignored).into());

        for (target, expected) in [
            ("/a?fbclid=1", "/a"),
            ("/a?fbclid", "/a"),
            ("/a?fbclid=1&fbclid=2&utm_source=a=b", "/a"),
            ("/a?z=%2f+&fbclid=1&&b&utm_=2&z=1", "/a?z=%2f+&&b&z=1"),
            ("/a?fbclid=1&", "/a?"),
        ] {
            assert_eq!(shorten(target).unwrap(), expected);
        }

        let too_many = format!("/a?fbclid=1{}", "&b".repeat(PARAMETERS_MAX));
        for target in [
            "/a?",
            "/a&fbclid=1",
            "/a?FBCLID=1&fbclid2=1&fbcli%64=1&fbclid[]=1&_ga=1",
            "/a?fbclid=1;page=2",
            "/a?page=2;fbclid=1",
            "/a?next=/b?fbclid=1",
            "/a??fbclid=1",
            &too_many,
        ] {
            assert_eq!(shorten(target).unwrap(), target);
        }
    }

    #[test]
    fn parameter_covers_no_cookie_or_header() {
        let parameter: IgnoredName = "?id".parse().unwrap();
        for name in [&b"id"[..], b"?id"] {
            assert!(!parameter.covers_cookie(name) && !parameter.covers_header(name));
        }
    }
}
