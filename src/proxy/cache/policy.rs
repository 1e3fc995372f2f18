//! Decides which requests are anonymous, which responses are stored, and for how long (RFC 9111).
//! This module does no I/O.
//!
//! `Age` is subtracted from a response's lifetime. A response with a lifetime of 0 is stored only with status 200, 301,
//! 308, 404 or 410. `Origin` is anonymous only with the site's own host, which browsers send for fonts and JavaScript
//! modules. Such a request gets a separate cache entry.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use scrimp_model::app::{CACHE_TIME_MAX, IgnoredName};

use crate::http::head::{Field, Length, ResponseHead};
use crate::http::names::{is_token_byte, tokens};

/// Maximum size of a stored body.
pub(crate) const BODY_BYTES_MAX: usize = 2 << 20;

/// Maximum number of names in `Vary`. It bounds the CPU time, because each name is compared with each header of a
/// request.
const VARY_MAX: usize = 16;

/// The headers that an anonymous request may have. This is an allowlist, because no list of the headers that carry
/// secrets can be complete.
const ANONYMOUS: [&str; 18] = [
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-forwarded-host",
    "x-real-ip",
    "cdn-loop",
    "x-request-id",
    "accept",
    "user-agent",
    "referer",
    "sec-gpc",
    "dnt",
    "priority",
    "te",
    "upgrade-insecure-requests",
    "cache-control",
    "pragma",
    "if-none-match",
    "if-modified-since",
];

/// The headers that are removed from an anonymous request, before `Vary` and the backend see them.
///
/// `Cookie` has only ignored cookies then. Without them, a login cookie that is ignored by mistake cannot make the page
/// personal. The other headers mark a browser's prefetch. A backend may decline a prefetch with an empty page, which the
/// cache would then send to all visitors.
pub(crate) const WITHHELD: [&str; 5] = ["cookie", "sec-purpose", "sec-speculation-tags", "purpose", "x-moz"];

const ANONYMOUS_PREFIXES: [&str; 3] = ["accept-", "sec-fetch-", "sec-ch-"];

/// Prefixes of the media types that are stored even if the response specifies no lifetime. Plain JSON is not among
/// them, because clients often poll it for changes.
const PAGE_TYPES: [&str; 12] = [
    "text/html",
    "text/css",
    "text/javascript",
    "image/",
    "font/",
    "application/xhtml+xml",
    "application/javascript",
    "application/x-javascript",
    "application/font-",
    "application/rss+xml",
    "application/atom+xml",
    "application/feed+json",
];

/// The name and value of a request's header.
pub(crate) type RequestHeader<'a> = (&'a [u8], &'a [u8]);

/// The name of a request's header or cookie that may make the response personal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Personal<'a> {
    Header(&'a [u8]),
    /// The name of a cookie that may make the response personal. No other header of the request prevents caching.
    Cookie(&'a [u8]),
}

/// Returns a header or cookie that may make the response personal, or `None` if the request is anonymous. Names in
/// `ignored` do not count.
pub(crate) fn find_personal<'a>(
    headers: impl Iterator<Item = RequestHeader<'a>>,
    ignored: &BTreeSet<IgnoredName>,
) -> Option<Personal<'a>> {
    let mut cookie = None;
    for (name, value) in headers {
        if name.eq_ignore_ascii_case(b"cookie") {
            let mut pairs = value.split(|byte| *byte == b';').map(<[u8]>::trim_ascii).filter(|pair| !pair.is_empty());
            cookie = cookie.or_else(|| pairs.find_map(|pair| personal_cookie(pair, ignored)));
        } else if !is_anonymous(name) && !ignored.iter().any(|pattern| pattern.covers_header(name)) {
            return Some(Personal::Header(name));
        }
    }
    cookie.map(Personal::Cookie)
}

fn is_anonymous(name: &[u8]) -> bool {
    ANONYMOUS.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
        || ANONYMOUS_PREFIXES.iter().any(|prefix| begins_with(name, prefix))
        || is_withheld(name)
}

/// Whether the header with this name is one of [`WITHHELD`].
pub(crate) fn is_withheld(name: &[u8]) -> bool {
    WITHHELD.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Returns the name of the cookie in a `name=value` pair, or `None` if the cache ignores that cookie.
fn personal_cookie<'a>(pair: &'a [u8], ignored: &BTreeSet<IgnoredName>) -> Option<&'a [u8]> {
    let name = &pair[..memchr::memchr(b'=', pair).unwrap_or(0)];
    let is_ignored = name.starts_with(b"scrimp-")
        || name == b"scrimp_visitor"
        || ignored.iter().any(|pattern| pattern.covers_cookie(name));
    if !is_ignored {
        // A cookie without a name can have a value in Base64, whose padding looks like the end of a name.
        let may_be_value = pair[name.len()..].iter().all(|byte| *byte == b'=');
        return Some(if may_be_value { &[] } else { name });
    }

    // Some applications also split cookies at a comma or a space, so an ignored cookie could hide a personal one.
    let mut rest = pair.iter().skip_while(|byte| byte.is_ascii_graphic() && **byte != b',');
    let hides_cookie = rest.any(|byte| *byte == b'=');
    hides_cookie.then_some(name)
}

fn begins_with(text: &[u8], prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

fn values<'f, 'b>(fields: &'f [Field<'b>], name: &'static str) -> impl Iterator<Item = &'b [u8]> + use<'f, 'b> {
    fields.iter().filter(move |field| field.name.eq_ignore_ascii_case(name)).map(|field| field.value)
}

/// Whether a stale response may be served in place of one with this status (RFC 5861, 4).
pub(crate) fn is_outage(status: u16) -> bool {
    matches!(status, 500 | 502..=504)
}

/// Whether a response with this status says nothing about the page, so that it is never stored. Any client can cause
/// these 4xx statuses, for example with a long header.
fn is_unrelated_to_page(status: u16) -> bool {
    matches!(status, 400 | 406 | 408 | 413 | 414 | 429 | 431 | 500..)
}

/// Whether a header is the `Origin` of the site itself, which browsers send for fonts and JavaScript modules.
pub(crate) fn is_own_origin((name, value): RequestHeader<'_>, authority: Option<&[u8]>) -> bool {
    name.eq_ignore_ascii_case(b"origin")
        && authority.is_some()
        && value.strip_prefix(b"https://").or_else(|| value.strip_prefix(b"http://")) == authority
}

/// How a stored response may be used.
#[derive(Debug)]
pub(crate) struct Terms {
    /// The response's `Age` when it arrived.
    pub(crate) age: Duration,
    /// Whether the response may be served to requests with cookies.
    pub(crate) is_public: bool,
    /// The lifetime that the response had left when it arrived. `None` if it specifies none.
    lifetime: Option<Duration>,
    /// For how long after its lifetime the response may be served during an outage.
    stale_for: Duration,
    /// The names of the request headers that select the response: those in its `Vary`, and implied ones.
    vary: Vec<Box<[u8]>>,
}

impl Terms {
    /// Reads the caching terms from the response to an anonymous GET, which arrived at `now`. `is_file` means that it
    /// comes from a backend with `files`, whose `Cache-Control` is ignored.
    ///
    /// # Errors
    /// Returns the reason why the response must not be stored, as a `detail` of `Cache-Status`.
    pub(crate) fn of(head: &ResponseHead<'_, '_>, is_file: bool, now: SystemTime) -> Result<Self, &'static str> {
        let header = |name| values(head.fields, name);
        let own = if is_file { Directives::default() } else { Directives::parse(header("cache-control"))? };
        let for_cdn = Directives::parse(header("cdn-cache-control"))?;
        let lifetime = for_cdn.lifetime().or_else(|| own.lifetime()).or_else(|| expires(head.fields, now));

        let mut vary: Vec<Box<[u8]>> = header("vary").flat_map(tokens).take(VARY_MAX + 1).map(Box::from).collect();
        if let Some(reason) = refusal(head, lifetime, &vary) {
            return Err(reason);
        }

        // Many applications forget to list `Origin` and `Accept-Encoding` in `Vary`, so add them.
        vary.push(b"origin"[..].into());
        if header("content-encoding").next().is_some() {
            vary.push(b"accept-encoding"[..].into());
        }

        let age = header("age").flat_map(tokens).next().and_then(seconds).unwrap_or_default();
        let default_stale_for =
            if own.forbids_stale || for_cdn.forbids_stale { Duration::ZERO } else { CACHE_TIME_MAX };
        Ok(Self {
            age,
            is_public: own.is_public || for_cdn.is_public,
            lifetime: lifetime.map(|lifetime| lifetime.saturating_sub(age)),
            stale_for: for_cdn.stale_if_error.or(own.stale_if_error).unwrap_or(default_stale_for),
            vary,
        })
    }

    /// Returns for how long the cached response is fresh. `limit` is the value of the key `cache`.
    pub(crate) fn fresh_for(&self, limit: Duration) -> Duration {
        self.lifetime.map_or(limit, |lifetime| lifetime.min(limit))
    }

    /// Whether the cached response may be served during an outage, `elapsed` after it was stored. `limit` is the value
    /// of the key `cache`.
    pub(crate) fn allows_stale(&self, elapsed: Duration, limit: Duration) -> bool {
        !self.stale_for.is_zero() && elapsed < CACHE_TIME_MAX.min(self.lifetime.unwrap_or(limit) + self.stale_for)
    }

    /// Whether this response depends on no request header on which `other` does not.
    pub(crate) fn is_as_general_as(&self, other: &Self) -> bool {
        self.vary.iter().all(|name| other.vary.iter().any(|known| known.eq_ignore_ascii_case(name)))
    }

    /// Returns a request's values of the headers in `Vary`. Only requests with equal results share a cached response.
    pub(crate) fn variant(&self, headers: &[RequestHeader<'_>]) -> Vec<u8> {
        let mut variant = Vec::new();
        for wanted in &self.vary {
            // Some applications read the header `A_B` as `A-B`, and others do not. So match both, and include the
            // spelling in the result.
            for (name, value) in headers.iter().filter(|(name, _)| scrimp_model::app::is_same_header(name, wanted)) {
                variant.extend(name.iter().map(u8::to_ascii_lowercase));
                variant.push(b':');
                variant.extend_from_slice(value);
                variant.push(b'\n');
            }
        }
        variant
    }
}

/// Returns why a response must not be stored even though its directives allow it, as a `detail` of `Cache-Status`.
fn refusal(head: &ResponseHead<'_, '_>, lifetime: Option<Duration>, vary: &[Box<[u8]>]) -> Option<&'static str> {
    let header = |name| values(head.fields, name);
    let has = |name| header(name).next().is_some();

    let media_type = header("content-type").last().unwrap_or_default();
    let is_page = PAGE_TYPES.iter().any(|known| begins_with(media_type, known))
        || (media_type.is_empty() && matches!(head.status, 301 | 308));
    let is_stream = begins_with(media_type, "text/event-stream") || begins_with(media_type, "multipart/x-mixed");

    let refusals = [
        ("set-cookie", has("set-cookie")),
        ("no-cache", !has("cache-control") && header("pragma").any(|value| begins_with(value, "no-cache"))),
        (
            "status",
            matches!(head.status, 206 | 304) || is_unrelated_to_page(head.status) || head.challenges_connection(),
        ),
        // Frameworks add `max-age=0` to any response, also to the refusal of one client.
        ("status", lifetime.is_none_or(|time| time.is_zero()) && !matches!(head.status, 200 | 301 | 308 | 404 | 410)),
        ("content-type", lifetime.is_none() && !is_page),
        ("content-type", is_stream),
        ("vary", vary.len() > VARY_MAX || vary.iter().flatten().any(|byte| *byte == b'*' || !is_token_byte(*byte))),
        ("trailers", has("trailer")),
        ("too-large", matches!(head.length, Length::Known(bytes) if bytes > BODY_BYTES_MAX as u64)),
    ];
    refusals.into_iter().find(|(_, applies)| *applies).map(|(reason, _)| reason)
}

/// The parsed `Cache-Control` directives of a response that may be cached.
#[derive(Default)]
struct Directives {
    max_age: Option<Duration>,
    shared_max_age: Option<Duration>,
    stale_if_error: Option<Duration>,
    is_public: bool,
    forbids_stale: bool,
}

impl Directives {
    /// Parses the values of `Cache-Control` headers. If a duration is repeated, the shortest counts. Fails with a
    /// `detail` of `Cache-Status` if a directive forbids storing or is malformed.
    fn parse<'b>(headers: impl Iterator<Item = &'b [u8]>) -> Result<Self, &'static str> {
        const MALFORMED: &str = "malformed-cache-control";
        let mut parsed = Self::default();

        for directive in headers.flat_map(tokens) {
            let (name, rest) = directive.split_at(memchr::memchr(b'=', directive).unwrap_or(directive.len()));
            let name = name.to_ascii_lowercase();
            let value = rest.get(1..).unwrap_or_default();
            if let Some(reason) = ["private", "no-store", "no-cache"].into_iter().find(|word| word.as_bytes() == name) {
                return Err(reason);
            }

            let quoted = value
                .strip_prefix(b"\"")
                .and_then(|rest| rest.strip_suffix(b"\""))
                .filter(|text| !text.contains(&b'"'));
            let unquoted = if quoted.is_some() { &[] } else { value };
            if !name.iter().chain(unquoted).all(|byte| is_token_byte(*byte)) {
                return Err(MALFORMED);
            }

            parsed.is_public |= name == b"public";
            parsed.forbids_stale |= matches!(&name[..], b"must-revalidate" | b"proxy-revalidate" | b"s-maxage");

            let time = match &name[..] {
                b"max-age" => &mut parsed.max_age,
                b"s-maxage" => &mut parsed.shared_max_age,
                b"stale-if-error" => &mut parsed.stale_if_error,
                _ => continue,
            };
            let duration = seconds(quoted.unwrap_or(value)).ok_or(MALFORMED)?;
            *time = Some(duration.min(time.unwrap_or(Duration::MAX)));
        }

        Ok(parsed)
    }

    fn lifetime(&self) -> Option<Duration> {
        self.shared_max_age.or(self.max_age)
    }
}

/// Parses a number of seconds. A number that overflows counts as `u32::MAX` (RFC 9111, 1.2.2).
fn seconds(text: &[u8]) -> Option<Duration> {
    if text.is_empty() || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let digits = str::from_utf8(text).ok()?;
    Some(Duration::from_secs(digits.parse().unwrap_or(u32::MAX).into()))
}

fn date(text: &[u8]) -> Option<SystemTime> {
    httpdate::parse_http_date(str::from_utf8(text).ok()?).ok()
}

/// Returns the lifetime that `Expires` specifies, or `None` without that header. An invalid or repeated header counts
/// as already expired (RFC 9111, 4.2.1 and 5.3).
fn expires(fields: &[Field<'_>], now: SystemTime) -> Option<Duration> {
    let mut headers = values(fields, "expires");
    let first = headers.next()?;
    let is_repeated = headers.next().is_some();
    let end = if is_repeated { None } else { date(first) };

    let created = values(fields, "date").find_map(date).unwrap_or(now);
    Some(end.and_then(|end| end.duration_since(created).ok()).unwrap_or_default())
}

/// Whether a request's conditional headers show that its client already has this response (RFC 9110, 13.2.2).
pub(crate) fn is_not_modified(headers: &[RequestHeader<'_>], head: &ResponseHead<'_, '_>) -> bool {
    fn weak(tag: &[u8]) -> &[u8] {
        tag.strip_prefix(b"W/").unwrap_or(tag)
    }
    let asked = |wanted: &'static [u8]| {
        headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| *value)
    };

    if head.status != 200 {
        return false;
    }

    if asked(b"if-none-match").next().is_some() {
        let own = values(head.fields, "etag").next().map(weak);
        return asked(b"if-none-match").flat_map(tokens).any(|tag| tag == b"*" || Some(weak(tag)) == own);
    }

    // Only an exact match of the date counts, as in nginx. A rollback restores older files, which clients must download
    // again.
    asked(b"if-modified-since")
        .find_map(date)
        .is_some_and(|since| values(head.fields, "last-modified").find_map(date) == Some(since))
}
