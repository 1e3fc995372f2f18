//! Checks the requests of HTTP/2 clients (RFC 9113, 8.2 and 8.3).
//!
//! `h2` has already checked that names and values are valid, that pseudo-headers are complete and come first, and that
//! there are no connection-specific headers. This module does the rest, as strictly as for HTTP/1.1: it rejects any
//! request that two parsers could interpret differently. This module does no I/O.

use bytes::{BufMut, BytesMut};
use h2::Reason;
use http::header::{CONTENT_LENGTH, COOKIE, EXPECT, HOST};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, request};

use crate::http::head::checks::{check_line, is_path, is_url_text};
use crate::http::head::{Expectation, Field, Host, Length, RequestHead, parse_decimal};
use crate::http::page::Page;
use crate::settings::Limits;

/// How a request is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The request is malformed: its stream is reset.
    Malformed,
    /// The client gets this error page.
    Page(Page),
}

impl Refusal {
    /// The code with which the stream of a malformed request is reset.
    pub(crate) const REASON: Reason = Reason::PROTOCOL_ERROR;
}

/// Joins several `cookie` headers (RFC 9113, 8.2.3). Returns `None` if there are fewer than two.
///
/// Empty headers are left out, because they could make the result end with a space. That is malformed in HTTP/2, and a
/// backend may then close a connection that other clients share.
pub(crate) fn join_cookies(fields: &HeaderMap) -> Option<BytesMut> {
    let cookies = fields.get_all(COOKIE);
    // Return `None` unless there is a second cookie header.
    cookies.iter().nth(1)?;

    let mut joined = BytesMut::new();
    for cookie in cookies.iter().filter(|cookie| !cookie.is_empty()) {
        if !joined.is_empty() {
            joined.put_slice(b"; ");
        }
        joined.put_slice(cookie.as_bytes());
    }
    Some(joined)
}

/// Returns all headers as a list. The joined `cookies`, if any, replace the first `cookie` header, and the others are
/// left out.
pub(crate) fn fields<'b>(fields: &'b HeaderMap, cookies: Option<&'b BytesMut>) -> Vec<Field<'b>> {
    let mut list = Vec::with_capacity(fields.len());
    let mut has_cookies = false;
    for (name, value) in fields {
        let value = match cookies {
            Some(_) if name == COOKIE && has_cookies => continue,
            Some(joined) if name == COOKIE => {
                has_cookies = true;
                joined.as_ref()
            }
            _ => value.as_bytes(),
        };
        list.push(Field { name: name.as_str(), value });
    }
    list
}

/// Checks a request, and returns its head in the form that both versions of HTTP share. `fields` come from [`fields`];
/// `is_whole` means that no body follows. `h2` has already removed a fragment from the target.
pub(crate) fn request<'h, 'b>(
    parts: &'b request::Parts,
    fields: &'h [Field<'b>],
    is_whole: bool,
    limits: &Limits,
) -> Result<RequestHead<'h, 'b>, Refusal> {
    let method = parts.method.as_str();
    if !parts.headers.values().all(is_value) {
        return Err(Refusal::Malformed);
    }

    let host = host(parts)?;
    let path = parts.uri.path_and_query().map_or("", PathAndQuery::as_str);
    check_line(method, path, fields.len(), limits).map_err(Refusal::Page)?;
    if !is_path(path, method) || !is_url_text(path) {
        return Err(Refusal::Malformed);
    }

    let is_bodiless = method == "GET" || method == "HEAD";
    let length = match (only(&parts.headers, &CONTENT_LENGTH)?, is_whole) {
        (None, true) => Length::None,
        // The stream is still open, but GET and HEAD rarely have a body: most likely an empty frame with END_STREAM
        // follows. If a body comes instead, `begin_body` switches the request to chunked.
        (None, false) if is_bodiless => Length::None,
        (None, false) => Length::Chunked,
        (Some(length), _) => Length::Known(parse_decimal(length.as_bytes()).ok_or(Refusal::Malformed)?),
    };
    if is_whole && length.has_body() {
        return Err(Refusal::Malformed);
    }

    let expectation = parts.headers.get_all(EXPECT).iter().map(|value| Expectation::of(value.as_bytes())).max();
    if expectation == Some(Expectation::Unknown) {
        return Err(Refusal::Page(Page::ExpectationFailed));
    }

    Ok(RequestHead {
        method,
        path,
        raw_query: None,
        host,
        text: &[],
        fields,
        has_connection_options: true,
        length,
        is_http11: true,
        keeps_alive: true,
        upgrade: None,
        expects_continue: length.has_body() && expectation == Some(Expectation::Continue),
    })
}

/// Returns the request's host from `:authority` or the `host` header. If both are present, they must agree.
fn host(parts: &request::Parts) -> Result<Host<'_>, Refusal> {
    if parts.uri.scheme_str().is_some_and(|scheme| scheme != "http" && scheme != "https") {
        return Err(Refusal::Malformed);
    }

    let field = only(&parts.headers, &HOST)?.map(HeaderValue::as_bytes);
    let authority = parts.uri.authority().map(|authority| authority.as_str().as_bytes());
    let host = match (authority, field) {
        (Some(authority), Some(field)) if !authority.eq_ignore_ascii_case(field) => return Err(Refusal::Malformed),
        (Some(host), _) | (None, Some(host)) => host,
        (None, None) => return Err(Refusal::Malformed),
    };

    Host::read(host).ok_or(Refusal::Malformed)
}

/// Returns the value of a header that may occur only once. A repeated header makes the request malformed.
fn only<'b>(fields: &'b HeaderMap, name: &http::HeaderName) -> Result<Option<&'b HeaderValue>, Refusal> {
    let mut values = fields.get_all(name).iter();
    let first = values.next();
    if values.next().is_some() { Err(Refusal::Malformed) } else { Ok(first) }
}

/// Whether a header value has no leading or trailing white space (RFC 9113, 8.2.1). `h2` has already checked its
/// characters.
pub(crate) fn is_value(value: &HeaderValue) -> bool {
    let is_blank = |byte: Option<&u8>| matches!(byte, Some(b' ' | b'\t'));
    let bytes = value.as_bytes();
    !is_blank(bytes.first()) && !is_blank(bytes.last())
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    const LIMITS: Limits = Limits {
        connections: None,
        app_connections: None,
        udp_flows: 0,
        memory: None,
        cache: 0,
        header_bytes: 2000,
        header_fields: 5,
        target_bytes: 20,
    };

    fn judge(method: &str, uri: &str, fields: &[(&str, &str)], is_whole: bool) -> Result<(String, Length), Refusal> {
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).unwrap().into_parts();

        let cookies = join_cookies(&parts.headers);
        let fields = super::fields(&parts.headers, cookies.as_ref());
        super::request(&parts, &fields, is_whole, &LIMITS).map(|head| {
            let cookie = head.fields.iter().filter(|field| field.name == "cookie").map(|field| field.value);
            let cookie = cookie.collect::<Vec<_>>().join(&b'|');
            let cookie = String::from_utf8_lossy(&cookie);
            let host = String::from_utf8_lossy(head.host.field());
            (format!("{}{cookie} {host}", head.path), head.length)
        })
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        let get = |uri: &str, fields: &[(&str, &str)]| judge("GET", uri, fields, true).map(|(text, _)| text);
        assert_eq!(get("http://a.example/x?y", &[]), Ok("/x?y a.example".to_owned()));
        assert_eq!(get("/x", &[("host", "b:80")]), Ok("/x b:80".to_owned()));
        assert_eq!(get("https://A/x", &[("host", "a")]), Ok("/x A".to_owned()));

        for (uri, fields) in [
            ("http://a/x", &[("host", "b")][..]),
            ("http://a/x", &[("host", "a:80")]),
            ("/x", &[]),
            ("/x", &[("host", "a"), ("host", "a")]),
            ("/x", &[("host", "a/b")]),
            ("http://me@a/x", &[]),
            ("ftp://a/x", &[]),
            ("http://a?x", &[]),
            ("http://a/x", &[("x", " y")]),
            ("http://a/x", &[("x", "y\t")]),
        ] {
            assert_eq!(get(uri, fields), Err(Refusal::Malformed), "{uri} {fields:?}");
        }

        let many = [("a", "1"), ("b", "1"), ("c", "1"), ("d", "1"), ("e", "1"), ("f", "1")];
        assert_eq!(get("http://a/", &many), Err(Refusal::Page(Page::HeaderTooLarge)));
        assert_eq!(get("http://a/123456789012345678901", &[]), Err(Refusal::Page(Page::TargetTooLong)));
        assert_eq!(get("http://a/", &[("expect", "more")]), Err(Refusal::Page(Page::ExpectationFailed)));
        assert_eq!(judge("TRACE", "http://a/", &[], true), Err(Refusal::Page(Page::MethodNotAllowed)));
    }

    #[test]
    fn ambiguous_lengths_are_refused() {
        let post =
            |fields: &[(&str, &str)], is_whole| judge("POST", "http://a/", fields, is_whole).map(|(_, length)| length);
        assert_eq!(post(&[], false), Ok(Length::Chunked));
        assert_eq!(post(&[], true), Ok(Length::None));
        assert_eq!(post(&[("content-length", "7")], false), Ok(Length::Known(7)));
        assert_eq!(post(&[("content-length", "0")], true), Ok(Length::Known(0)));

        for (length, is_whole) in [
            ("7", true),
            ("+7", false),
            ("", false),
            ("7,7", false),
            ("9223372036854775808", false),
            ("99999999999999999999", false),
        ] {
            assert_eq!(post(&[("content-length", length)], is_whole), Err(Refusal::Malformed), "{length}");
        }
        assert_eq!(post(&[("content-length", "7"), ("content-length", "7")], false), Err(Refusal::Malformed));

        let get =
            |fields: &[(&str, &str)], is_whole| judge("GET", "http://a/", fields, is_whole).map(|(_, length)| length);
        assert_eq!(get(&[], false), Ok(Length::None));
        assert_eq!(get(&[("content-length", "7")], false), Ok(Length::Known(7)));
    }

    #[test]
    fn cookies_are_joined() {
        let cookies = [("cookie", "a=1"), ("x", "y"), ("cookie", "b=2"), ("cookie", "c=3")];
        assert_eq!(judge("GET", "http://a/", &cookies, true).unwrap().0, "/a=1; b=2; c=3 a");
        assert_eq!(judge("GET", "http://a/", &cookies[..1], true).unwrap().0, "/a=1 a");
        let with_empty = [("cookie", ""), ("cookie", "a=1"), ("cookie", "")];
        assert_eq!(judge("GET", "http://a/", &with_empty, true).unwrap().0, "/a=1 a");
    }
}
