//! Parses and prints the URLs of seed stores.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use scrimp_model::name::{Host, Port};
use scrimp_model::redact;

/// The URL of a seed store. It never contains a secret: a URL with access keys is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SeedUrl {
    /// `s3://BUCKET[/PREFIX][?region=…&endpoint=…&profile=…&credentials=…]`
    S3(S3Url),
    /// `file:///DIR`
    File(PathBuf),
    /// `HOST:PORT`
    Fixed(Host, Port),
}

/// The parts of an `s3://` URL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct S3Url {
    /// The name of the S3 bucket.
    pub bucket: String,
    /// The key prefix under which scrimp keeps its objects, without slashes at its ends. It may be empty.
    pub prefix: String,
    /// The region. If it is `None`, it comes from the environment or the AWS profile.
    pub region: Option<String>,
    /// The endpoint of an S3-compatible service: `http://HOST[:PORT]` or `https://HOST[:PORT]`.
    pub endpoint: Option<String>,
    /// The profile in the AWS configuration files.
    pub profile: Option<String>,
    /// A file with credentials, in the format of `~/.aws/credentials`. It replaces the default AWS credential chain.
    pub credentials: Option<PathBuf>,
}

/// A seed URL is invalid. The message says why, and what to write instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("seed {given}: {problem}")]
pub struct SeedUrlError {
    given: String,
    problem: String,
}

/// The settings in the query of an `s3://` URL, in the order in which they are printed.
const KEYS: [&str; 4] = ["region", "endpoint", "profile", "credentials"];

const URL_BYTES_MAX: usize = 2048;
const PREFIX_BYTES_MAX: usize = 512;
const REGION_BYTES_MAX: usize = 40;

/// The port that error messages suggest for an address without one.
const DEFAULT_GOSSIP_PORT: u16 = 7377;

/// The suggested fix that lists all forms of a seed URL.
const FORMS: &str = "write s3://BUCKET/PREFIX, file:///DIR or HOST:PORT";

/// The error for a URL that seems to contain a secret.
const NO_KEYS: &str = "access keys must not be in the address, because logs show it; \
                       put them into a file and specify it: credentials=/etc/scrimp/s3.credentials";

impl FromStr for SeedUrl {
    type Err = SeedUrlError;

    fn from_str(text: &str) -> Result<Self, SeedUrlError> {
        let text = text.trim();
        parse(text).map_err(|problem| SeedUrlError { given: shown(text), problem })
    }
}

impl fmt::Display for SeedUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::S3(url) => url.fmt(f),
            Self::File(directory) => write!(f, "file://{}", directory.display()),
            Self::Fixed(Host::Ip(ip), port) => SocketAddr::new(*ip, port.get()).fmt(f),
            Self::Fixed(Host::Name(name), port) => write!(f, "{name}:{port}"),
        }
    }
}

impl fmt::Display for S3Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}", self.bucket)?;
        if !self.prefix.is_empty() {
            write!(f, "/{}", self.prefix)?;
        }

        let credentials = self.credentials.as_ref().map(|path| path.display().to_string());
        let values = [&self.region, &self.endpoint, &self.profile, &credentials];
        let mut separator = '?';
        for (key, value) in KEYS.iter().zip(values) {
            if let Some(value) = value {
                write!(f, "{separator}{key}={}", percent_encoded(value))?;
                separator = '&';
            }
        }

        Ok(())
    }
}

fn parse(text: &str) -> Result<SeedUrl, String> {
    if text.is_empty() {
        return Err(format!("the address is empty; {FORMS}"));
    }
    if text.len() > URL_BYTES_MAX || text.chars().any(char::is_control) {
        return Err(format!(
            "the address is longer than {URL_BYTES_MAX} bytes or contains control characters; {FORMS}"
        ));
    }

    let Some((scheme, rest)) = text.split_once("://") else {
        // Text with an `@` may contain a secret. Do not parse it as a host, because those errors quote parts of the
        // text.
        return if text.contains('@') { Err(NO_KEYS.to_owned()) } else { parse_fixed(text) };
    };

    match scheme.to_ascii_lowercase().as_str() {
        "s3" => {
            let url = SeedUrl::S3(parse_s3(rest)?);

            // Printing adds percent-encoding, and the printed URL must be valid too.
            if url.to_string().len() > URL_BYTES_MAX {
                return Err(format!(
                    "the address is longer than {URL_BYTES_MAX} bytes with % codes; shorten its settings"
                ));
            }
            Ok(url)
        }
        "file" => parse_file(rest),
        "http" | "https" => Err(format!(
            "{scheme} addresses are not supported; for an S3-compatible store write \
             s3://BUCKET/PREFIX?endpoint={scheme}://HOST"
        )),
        _ => Err(format!("unknown kind of seed store {}; {FORMS}", shown(scheme))),
    }
}

/// Parses the part of a URL after `file://`.
fn parse_file(rest: &str) -> Result<SeedUrl, String> {
    if rest.contains('?') {
        return Err("a directory has no settings; remove the ? and the text after it".to_owned());
    }
    if !rest.starts_with('/') {
        return Err(
            "the directory must be absolute, with three slashes in all: file:///var/lib/scrimp/seeds".to_owned()
        );
    }

    let directory = Path::new(rest);
    if directory.components().any(|part| part == std::path::Component::ParentDir) {
        return Err("the directory must not contain ..; write the whole path".to_owned());
    }
    Ok(SeedUrl::File(directory.to_owned()))
}

/// Parses `HOST:PORT`. Each common mistake gets its own error message.
fn parse_fixed(text: &str) -> Result<SeedUrl, String> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        let port = Port::new(address.port()).ok_or("port 0 cannot be reached; use 1 to 65535")?;
        let ip = address.ip();
        if ip.is_unspecified() || ip.is_multicast() {
            return Err(format!("{ip} is not the address of a machine; write the address of a balancer"));
        }
        return Ok(SeedUrl::Fixed(Host::Ip(ip), port));
    }

    if let Ok(ip) = text.parse::<IpAddr>() {
        return Err(format!("the gossip port is missing; write {}", SocketAddr::new(ip, DEFAULT_GOSSIP_PORT)));
    }

    let lower = text.to_ascii_lowercase();
    if let Some((scheme @ ("s3" | "file"), _)) = lower.split_once(':') {
        let slashes = if scheme == "s3" { "//" } else { "///" };
        let rest = redact::url(&text[scheme.len() + 1..]);
        return Err(format!("the slashes are missing; write {scheme}:{slashes}{}", rest.trim_start_matches('/')));
    }

    if text.contains('?') {
        return Err(format!("a host has no settings; {FORMS}"));
    }

    let Some((host, port)) = text.rsplit_once(':') else {
        return Err(format!("the gossip port is missing, as in HOST:7377; or {FORMS}"));
    };
    let port = port.parse().map_err(|_| format!("{port:?} is not a port; use 1 to 65535, as in HOST:7377"))?;

    if host.contains(':') {
        return Err(format!("an IPv6 address needs brackets; write [{host}]:{port}"));
    }
    let ends_in_number = host.rsplit('.').next().is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit()));
    if ends_in_number {
        return Err(format!("{host:?} is not an IPv4 address, and no host name ends in a number"));
    }

    let name = host.parse().map_err(|_| format!("{host:?} is not a host name; {FORMS}"))?;
    Ok(SeedUrl::Fixed(Host::Name(name), port))
}

/// Parses the part of a URL after `s3://`.
fn parse_s3(rest: &str) -> Result<S3Url, String> {
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let may_have_credentials = location.contains('@') || (location.contains(':') && query.contains('@'));
    if may_have_credentials {
        return Err(NO_KEYS.to_owned());
    }

    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    let mut url = S3Url { bucket: bucket_name(bucket)?, prefix: prefix_path(prefix)?, ..S3Url::default() };

    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').ok_or("a setting has no value; write NAME=VALUE")?;
        let value = percent_decoded(value).ok_or_else(|| format!("{key} contains an invalid % code"))?;
        set(&mut url, key, value)?;
    }

    Ok(url)
}

/// Validates one setting from the query, and stores it in `url`.
fn set(url: &mut S3Url, key: &str, value: String) -> Result<(), String> {
    if value.is_empty() {
        return Err(format!("setting {key} is empty; give it a value or leave it out"));
    }

    let is_new = match key {
        "region" => url.region.replace(region_name(value)?).is_none(),
        "endpoint" => url.endpoint.replace(endpoint_address(&value)?).is_none(),
        "profile" => url.profile.replace(value).is_none(),
        "credentials" => url.credentials.replace(absolute(value)?).is_none(),
        _ => return Err(unknown_key(key)),
    };

    if is_new { Ok(()) } else { Err(format!("setting {key} is given twice")) }
}

/// Returns the error message for an unknown setting, with a suggestion if `key` looks like a typo.
fn unknown_key(key: &str) -> String {
    if is_secret(key) {
        return NO_KEYS.to_owned();
    }

    let is_near = |known: &str| key.contains(known) || strsim::damerau_levenshtein(known, key) <= 2;
    let nearest = KEYS.iter().find(|known| is_near(known));
    let fix = nearest.map_or_default(|known| format!("; did you mean {known}?"));
    format!("unknown setting {key:?}; the settings are {}{fix}", KEYS.join(", "))
}

/// Returns whether a query parameter with this name probably has a secret as its value.
fn is_secret(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    ["key", "secret", "token", "password"].iter().any(|word| key.contains(word))
}

fn bucket_name(bucket: &str) -> Result<String, String> {
    let is_plain = bucket.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'));
    if (3..=63).contains(&bucket.len()) && is_plain && !bucket.starts_with(['.', '-']) {
        return Ok(bucket.to_owned());
    }

    if bucket.is_empty() {
        return Err("the bucket is missing; write s3://BUCKET/PREFIX".to_owned());
    }

    let fix = match bucket.split_once(':') {
        Some(_) => "; a server's address is a setting: s3://BUCKET/PREFIX?endpoint=http://HOST:PORT",
        None => "",
    };
    Err(format!("this is not a bucket's name; use 3 to 63 of a-z, 0-9, . and -{fix}"))
}

fn prefix_path(prefix: &str) -> Result<String, String> {
    let prefix = prefix.trim_matches('/');
    let is_plain = prefix.is_empty()
        || prefix.split('/').all(|segment| {
            !matches!(segment, "" | "." | "..")
                && segment.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.!*'()=+".contains(&b))
        });
    if is_plain && prefix.len() <= PREFIX_BYTES_MAX {
        return Ok(prefix.to_owned());
    }

    let fix = if prefix.contains(['&', '=']) { "; the first setting follows a ?, the others a &" } else { "" };
    Err(format!("{prefix:?} is not a usable prefix; use segments of A-Z, a-z, 0-9, - _ . joined by /{fix}"))
}

fn region_name(region: String) -> Result<String, String> {
    let is_plain = region.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
    if is_plain && region.len() <= REGION_BYTES_MAX {
        Ok(region)
    } else {
        Err(format!("{region:?} is not a region's name"))
    }
}

fn endpoint_address(endpoint: &str) -> Result<String, String> {
    let fix = if endpoint.contains('?') {
        "settings after the first follow a &, not a ?"
    } else {
        "write endpoint=http://HOST:PORT or https://HOST"
    };

    let address: http::Uri = endpoint.parse().map_err(|_| format!("endpoint is not an address; {fix}"))?;
    if address.authority().is_some_and(|authority| authority.as_str().contains('@')) {
        return Err(format!("endpoint must not hold a user or password; {fix}"));
    }

    let is_http = matches!(address.scheme_str(), Some("http" | "https"));
    let is_bare = matches!(address.path(), "" | "/") && address.query().is_none();
    let has_valid_authority = address.authority().is_some_and(|authority| {
        // `port_u16` returns `None` for both a missing and an invalid port. Only if the port is missing does the
        // authority equal the host.
        let has_valid_port = address.port_u16().is_some_and(|port| port > 0);
        !authority.host().is_empty() && (has_valid_port || authority == authority.host())
    });

    if is_http && is_bare && has_valid_authority {
        Ok(endpoint.trim_end_matches('/').to_owned())
    } else {
        Err(format!("endpoint {} is not the address of a server; {fix}", shown(endpoint)))
    }
}

fn absolute(path: String) -> Result<PathBuf, String> {
    let path = PathBuf::from(path);

    // Do not show the value: it may be the credentials themselves.
    let error = "credentials must be the absolute path of a file, like credentials=/etc/scrimp/s3.credentials";
    if path.is_absolute() { Ok(path) } else { Err(error.to_owned()) }
}

/// Returns the text in a form that is safe for messages: shortened, and without anything that may be an access key.
fn shown(text: &str) -> String {
    format!("{:?}", redact::url(text).chars().take(200).collect::<String>())
}

/// Decodes the value of a setting. Returns `None` for a `%` without two hex digits, and for control characters.
fn percent_decoded(text: &str) -> Option<String> {
    let is_code = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let decoded = percent_decode_str(text).decode_utf8().ok()?;
    let is_valid = text.split('%').skip(1).all(is_code) && !decoded.chars().any(char::is_control);
    is_valid.then(|| decoded.into_owned())
}

fn percent_encoded(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    const ESCAPED: &AsciiSet = &RESERVED.remove(b'/').remove(b':').remove(b'[').remove(b']');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_printed_as_written() {
        for text in [
            "s3://bucket",
            "s3://bucket/some/prefix",
            "s3://bucket/prefix?region=eu-central-1&endpoint=http://127.0.0.1:9000",
            "s3://bucket?profile=scrimp&credentials=/etc/scrimp/s3%20keys",
            "file:///var/lib/scrimp/seeds",
            "10.0.0.1:7377",
            "[2001:db8::1]:7377",
            "lb-1.example.com:7377",
        ] {
            let url: SeedUrl = text.parse().unwrap();
            assert_eq!(url.to_string(), text);
        }
    }

    #[test]
    fn equivalent_spellings_are_equal() {
        let plain: SeedUrl = "s3://bucket/prefix?endpoint=http://127.0.0.1:9000".parse().unwrap();
        for text in [
            "S3://bucket/prefix?endpoint=http://127.0.0.1:9000/",
            " s3://bucket/prefix/?endpoint=http%3A%2F%2F127.0.0.1%3A9000 ",
        ] {
            assert_eq!(text.parse::<SeedUrl>().unwrap(), plain);
        }

        let long = "s3://bucket/a?credentials=/etc/scrimp/s3%20keys".parse().unwrap();
        let SeedUrl::S3(url) = long else { panic!("{long:?}") };
        assert_eq!(url.credentials.unwrap(), Path::new("/etc/scrimp/s3 keys"));
    }

    #[test]
    fn credentials_in_place_of_their_file_are_not_shown() {
        for settings in ["credentials=AKIAHUNTER:hunter2", "credentials=%20hunter2", "secret=hunter2"] {
            let error = format!("s3://bucket?{settings}").parse::<SeedUrl>().unwrap_err().to_string();
            assert!(
                error.contains("/etc/scrimp/s3.credentials") && !error.to_lowercase().contains("hunter"),
                "{error}"
            );
        }
    }

    #[test]
    fn scheme_without_slashes_is_not_a_host() {
        for (text, fix) in [("fiLe:1", "write file:///1"), ("S3:bucket/Prefix", "write s3://bucket/Prefix")] {
            let error = text.parse::<SeedUrl>().unwrap_err().to_string();
            assert!(error.ends_with(fix), "{error}");
        }
    }

    #[test]
    fn printed_address_is_valid_too() {
        let url = |umlauts| format!("s3://bucket/p?credentials=/{}", "\u{fc}".repeat(umlauts));
        let long: SeedUrl = url(330).parse().unwrap();
        assert_eq!(long.to_string().parse(), Ok(long));

        assert!(url(400).parse::<SeedUrl>().unwrap_err().to_string().contains("with % codes"));
    }
}
