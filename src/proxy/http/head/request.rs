//! Parses the heads of HTTP/1 requests. This module does no I/O.

use std::mem::MaybeUninit;

use memchr::memchr;

use crate::http::head::checks::{METHOD_BYTES_MAX, check_line, is_path, is_url_text};
use crate::http::head::fields::{Expectation, MessageFields};
use crate::http::head::raw_bytes::escape_target;
use crate::http::head::{FIELDS_INLINE, Field, Host, Length, RequestHead, Scan};
use crate::http::names;
use crate::http::page::Page;
use crate::settings::Limits;

impl Scan {
    /// Like [`Self::find`], but rejects a request as soon as the part that has arrived is invalid. After the first
    /// line, it validates only when another line is complete, not again for each byte.
    pub(crate) fn find_request(&mut self, bytes: &[u8], limits: &Limits) -> Result<Option<usize>, Page> {
        let previous_lines = self.line;
        let end = self.find(bytes).map_err(Page::BadRequest)?;
        if end.is_some() {
            return Ok(end);
        }

        let has_new_line = self.line > previous_lines;
        let is_in_first_line = previous_lines == 0;
        if has_new_line || is_in_first_line {
            check_beginning(bytes, self.line, limits)?;
        } else if bytes.len() >= limits.header_bytes {
            return Err(Page::HeaderTooLarge);
        }

        Ok(None)
    }
}

/// Checks the beginning of a request head. The first `whole_lines` bytes are complete lines.
fn check_beginning(bytes: &[u8], whole_lines: usize, limits: &Limits) -> Result<(), Page> {
    let method = &bytes[..memchr(b' ', bytes).unwrap_or(bytes.len())];
    if !method.iter().copied().all(names::is_token_byte) && !method.starts_with(b"\r") {
        return Err(Page::BadRequest("the method is malformed"));
    }
    if method.len() > METHOD_BYTES_MAX {
        return Err(Page::NotImplemented);
    }

    let target = bytes.get(method.len() + 1..).unwrap_or_default();
    if target.iter().take_while(|byte| !matches!(byte, b' ' | b'\r')).count() > limits.target_bytes {
        return Err(Page::TargetTooLong);
    }
    if bytes.len() >= limits.header_bytes {
        return Err(Page::HeaderTooLarge);
    }

    if whole_lines > 0 {
        let escaped = escape_target(&bytes[..whole_lines]);
        let lines = escaped.as_ref().map_or(&bytes[..whole_lines], |(lines, _)| lines);
        let mut room = [const { MaybeUninit::uninit() }; FIELDS_INLINE];
        match httparse::Request::new(&mut []).parse_with_uninit_headers(lines, &mut room) {
            Ok(_) | Err(httparse::Error::TooManyHeaders) => {}
            Err(error) => return Err(refusal(error, bytes)),
        }
    }

    Ok(())
}

/// Parses a complete request head, whose end [`Scan`] has found. Its target must be UTF-8.
pub(crate) fn parse_request<'h, 'b>(
    bytes: &'b [u8],
    room: &'h mut [MaybeUninit<Field<'b>>],
    limits: &Limits,
    is_tls: bool,
) -> Result<RequestHead<'h, 'b>, Page> {
    if bytes.len() > limits.header_bytes {
        // Check the request line first, so that a method or target that is too long gets its more specific status.
        check_beginning(bytes, 0, limits)?;
        return Err(Page::HeaderTooLarge);
    }

    let mut request = httparse::Request::new(&mut []);
    match request.parse_with_uninit_headers(bytes, room) {
        Ok(httparse::Status::Complete(read)) if read == bytes.len() => {}
        Ok(_) => return Err(Page::BadRequest("the end of the header is ambiguous")),
        Err(error) => {
            check_beginning(bytes, 0, limits)?;
            return Err(refusal(error, bytes));
        }
    }

    let httparse::Request { method: Some(method), path: Some(target), version: Some(version), headers } = request
    else {
        return Err(Page::BadRequest("the header is incomplete"));
    };

    check_line(method, target, headers.len(), limits)?;
    read_request(method, target, version == 1, bytes, headers, is_tls)
}

/// Parses a head that [`parse_request`] has rejected again, after percent-encoding the bytes of its target that are not
/// UTF-8. `escaped` receives the encoded head. Returns `None` if the target is valid UTF-8, in which case the first
/// error applies.
#[cold]
pub(crate) fn parse_request_with_raw_bytes<'h, 'b>(
    bytes: &'b [u8],
    escaped: &'b mut Vec<u8>,
    room: &'h mut [MaybeUninit<Field<'b>>],
    limits: &Limits,
    is_tls: bool,
) -> Option<Result<RequestHead<'h, 'b>, Page>> {
    let (escaped_head, query) = escape_target(bytes)?;
    *escaped = escaped_head;

    Some(parse_request(escaped, room, limits, is_tls).map(|head| RequestHead { raw_query: Some(query), ..head }))
}

/// Validates the target and the fields that `httparse` has split off, and builds the head from them.
fn read_request<'h, 'b>(
    method: &'b str,
    target: &'b str,
    is_http11: bool,
    text: &'b [u8],
    fields: &'h [Field<'b>],
    is_tls: bool,
) -> Result<RequestHead<'h, 'b>, Page> {
    let message = MessageFields::read(fields).map_err(Page::BadRequest)?;
    let (authority, path) = split_target(target, method, is_tls)?;

    let read_host = |field| Host::read(field).ok_or(Page::BadRequest("the host is not a valid host name"));
    let host = match message.host {
        Some(host) => read_host(host)?,
        None if is_http11 => return Err(Page::BadRequest("the request has no Host header")),
        None => Host::UNNAMED,
    };
    let authority = authority.map(|host| read_host(host.as_bytes())).transpose()?;

    let length = message.length(is_http11, Length::None).map_err(Page::BadRequest)?;
    if message.expectation == Expectation::Unknown {
        return Err(Page::ExpectationFailed);
    }

    Ok(RequestHead {
        method,
        path,
        raw_query: None,
        // A host in the target takes precedence over the `Host` header (RFC 9112, 3.2.2).
        host: authority.unwrap_or(host),
        text,
        fields,
        has_connection_options: message.has_connection_options,
        length,
        is_http11,
        keeps_alive: message.keeps_alive(is_http11),
        upgrade: if is_http11 { message.requested_upgrade() } else { None },
        // `Expect: 100-continue` must be ignored in an HTTP/1.0 request (RFC 9110, 10.1.1).
        expects_continue: message.expectation == Expectation::Continue && is_http11,
    })
}

/// Splits a request target into its host and its path. The host is `None` unless the target is an absolute URL.
fn split_target<'b>(target: &'b str, method: &str, is_tls: bool) -> Result<(Option<&'b str>, &'b str), Page> {
    const NO_PATH: Page = Page::BadRequest("the target is neither a path nor an http URL");
    if !is_url_text(target) {
        return Err(Page::BadRequest("the target contains a character that is not allowed in URLs"));
    }
    if is_path(target, method) {
        return Ok((None, target));
    }

    let rest = match target.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
        Some((scheme, rest)) if is_tls && scheme.eq_ignore_ascii_case("https") => rest,
        _ => return Err(NO_PATH),
    };

    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    // `OPTIONS http://host` refers to the server as a whole, like `OPTIONS *` (RFC 9112, 3.2.4).
    let empty = if method == "OPTIONS" { "*" } else { "/" };
    Ok((Some(authority), if path.is_empty() { empty } else { path }))
}

/// Converts an error of `httparse` to an error page.
fn refusal(error: httparse::Error, bytes: &[u8]) -> Page {
    match error {
        httparse::Error::TooManyHeaders => Page::HeaderTooLarge,
        httparse::Error::Version if is_other_version(bytes) => Page::VersionNotSupported,
        httparse::Error::Version => Page::BadRequest("the request line does not end with an HTTP version"),
        httparse::Error::HeaderName => Page::BadRequest("the name of a header is malformed"),
        httparse::Error::HeaderValue => Page::BadRequest("a header contains a control character"),
        httparse::Error::NewLine => Page::BadRequest("a line ends without a line feed"),
        _ => Page::BadRequest("the request is malformed"),
    }
}

/// Whether the first line ends with a version of HTTP other than 1.0 and 1.1.
fn is_other_version(bytes: &[u8]) -> bool {
    let line = bytes.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let mut words = line.split(|byte| *byte == b' ').skip(2);
    let is_version = |word: &[u8]| matches!(word, [b'H', b'T', b'T', b'P', b'/', b'0'..=b'9', b'.', b'0'..=b'9']);
    words.next().is_some_and(is_version) && words.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        connections: None,
        app_connections: None,
        udp_flows: 0,
        memory: None,
        cache: 0,
        header_bytes: 2000,
        header_fields: 20,
        target_bytes: 200,
    };

    /// Returns the status with which a request is rejected, or 200 if it is accepted. Asserts that the result is the
    /// same if the request arrives byte by byte.
    fn status(bytes: &[u8]) -> u16 {
        let read = |bytes: &[u8]| -> Result<(), Page> {
            let mut room = [const { MaybeUninit::uninit() }; FIELDS_INLINE];
            let mut scan = Scan::default();
            let end = scan.find(bytes).map_err(Page::BadRequest)?;
            let end = end.ok_or(Page::BadRequest("incomplete"))?;
            parse_request(&bytes[..end], &mut room, &LIMITS, false).map(drop)
        };
        let whole = read(bytes).map_or_else(Page::status, |()| 200);

        let mut scan = Scan::default();
        let bytewise = (1..=bytes.len()).find_map(|end| match scan.find_request(&bytes[..end], &LIMITS) {
            Err(page) => Some(page.status()),
            Ok(Some(end)) => Some(read(&bytes[..end]).map_or_else(Page::status, |()| 200)),
            Ok(None) => None,
        });

        assert_eq!(bytewise.unwrap_or(400), whole, "{:?}", String::from_utf8_lossy(bytes));
        whole
    }

    fn status_with(fields: &str) -> u16 {
        status(format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n").as_bytes())
    }

    #[test]
    fn malformed_hosts_are_refused() {
        let named = |field: &str| Host::read(field.as_bytes()).map(|host| field[..host.name_bytes()].to_owned());
        for (field, name) in [
            ("example.com", "example.com"),
            ("Example.COM.:8080", "Example.COM"),
            ("example.com:", "example.com"),
            ("under_score.example", "under_score.example"),
            ("10.0.0.1:80", "10.0.0.1"),
            ("[::1]:80", "[::1]"),
            ("[2001:DB8::1]", "[2001:DB8::1]"),
        ] {
            assert_eq!(named(field).as_deref(), Some(name), "{field}");
        }

        let long = "a".repeat(256);
        for field in [
            "", ".", ":80", "a b", "a,b", "a/b", "a@b", "a:b", "a:99999", "a:80:80", "[::1", "::1", "[x]", "a..b",
            "a..", ".a", "a\\b", "ü", "a%20b", &long,
        ] {
            assert_eq!(named(field), None, "{field}");
            assert_eq!(status(format!("GET / HTTP/1.1\r\nHost: {field}\r\n\r\n").as_bytes()), 400, "{field}");
        }
    }

    #[test]
    fn ambiguous_heads_are_refused() {
        for fields in [
            "Content-Length: 3\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: chunked\r\nContent-Length: 3",
            "Transfer-Encoding: chunked\r\nContent-Length: 0",
            "Content-Length: 3\r\nContent-Length: 3",
            "Content-Length: 3\r\ncontent-length: 4",
            "Content-Length: +3",
            "Content-Length: -3",
            "Content-Length: 0x3",
            "Content-Length: 3 3",
            "Content-Length: 3, 3",
            "Content-Length: 3,",
            "Content-Length: 9223372036854775808",
            "Content-Length: 18446744073709551615",
            "Content-Length: 18446744073709551616",
            "Content-Length: 99999999999999999999",
            "Content-Length:",
            "Content-Length: \u{a0}3",
            "Transfer-Encoding: gzip, chunked",
            "Transfer-Encoding: chunked, chunked",
            "Transfer-Encoding: chunked,",
            "Transfer-Encoding: ,chunked",
            "Transfer-Encoding: chunked;x=y",
            "Transfer-Encoding: \"chunked\"",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity",
            "Transfer-Encoding: identity",
            "Transfer-Encoding: xchunked",
            "Transfer-Encoding:",
            "A: b\r\n folded",
            "A: b\r\n\tfolded",
            " A: b",
            "A: b\nContent-Length: 3",
            "A: b\rContent-Length: 3",
            "A: b\r\r",
            "A: b\0",
            "A: b\x01c",
            "A: b\x7f",
            "A : b",
            "A\t: b",
            "A(: b",
            "Ä: b",
            ": b",
            "no colon",
            "Host: a",
            "Host: b",
            &format!("Connection: {}", "a,".repeat(65)),
        ] {
            assert_eq!(status_with(fields), 400, "{fields:?}");
        }
    }

    #[test]
    fn unusual_but_valid_heads_are_accepted() {
        for fields in [
            "Content-Length: 005",
            "Content-Length:\t 5 \t",
            "Content-Length: 9223372036854775807",
            "Transfer-Encoding:  Chunked\t",
            "transfer-encoding:chunked",
            "A:",
            "A: \u{e4}\u{f6}",
            "A: b, , c\r\nA:\td",
            "!#$%&'*+-.^_`|~: b",
            "Connection: , close,,",
        ] {
            assert_eq!(status_with(fields), 200, "{fields:?}");
        }

        for head in [
            "GET / HTTP/1.0\r\nHost: a\r\n\r\n",
            "M-SEARCH /a?b=%00&{c}|[d] HTTP/1.1\r\nHost: a\r\n\r\n",
            "OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n",
            "GET HTTP://b/ HTTP/1.1\r\nHost: a\r\n\r\n",
        ] {
            assert_eq!(status(head.as_bytes()), 200, "{head:?}");
        }
    }

    #[test]
    fn refused_request_lines_get_a_fitting_status() {
        let long = "x".repeat(201);
        let fields: String = (0..21).map(|i| format!("f{i}: x\r\n")).collect();
        for (head, expected) in [
            ("GET / HTTP/1.1\r\n\r\n".to_owned(), 400),
            ("GET / HTTP/1.0\r\n\r\n".to_owned(), 200),
            ("GET /\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET / HTTP/1.1 \r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET / HTTP/1.1\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET  / HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET\t/ HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 400),
            (" GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET /\t HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("G(T / HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET / http/1.1\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET / HTTP/11\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET / HTTP/1.10\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET / FTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 400),
            ("GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".to_owned(), 200),
            ("GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n".to_owned(), 200),
            ("HEAD / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n".to_owned(), 200),
            ("GET / HTTP/2.0\r\nHost: a\r\n\r\n".to_owned(), 505),
            ("GET / HTTP/1.2\r\nHost: a\r\n\r\n".to_owned(), 505),
            ("GET / HTTP/0.9\r\nHost: a\r\n\r\n".to_owned(), 505),
            ("PRI * HTTP/2.0\r\n\r\n".to_owned(), 505),
            ("CONNECT a:80 HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 405),
            ("TRACE / HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 405),
            (format!("{} / HTTP/1.1\r\nHost: a\r\n\r\n", "G".repeat(33)), 501),
            (format!("GET /{long} HTTP/1.1\r\nHost: a\r\n\r\n"), 414),
            (format!("GET http://{long}/ HTTP/1.1\r\nHost: a\r\n\r\n"), 414),
            (format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n"), 431),
            (format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}\r\n\r\n", "x".repeat(2000)), 431),
            ("POST / HTTP/1.1\r\nHost: a\r\nExpect: 200-ok\r\n\r\n".to_owned(), 417),
            ("POST / HTTP/1.0\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n".to_owned(), 400),
        ] {
            assert_eq!(status(head.as_bytes()), expected, "{head:?}");
        }

        for target in [
            "x",
            "*",
            "a:80",
            "https://a/",
            "ftp://a/",
            "http://user@a/",
            "http:///x",
            "http://",
            "http:/a",
            "/a#b",
            "//a b",
            "/\x7f",
            "http://a,b/",
            "http://a:x/",
        ] {
            assert_eq!(status(format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes()), 400, "{target}");
        }

        assert_eq!(status(b"GET /\xff HTTP/1.1\r\nHost: a\r\n\r\n"), 400);
        assert_eq!(status(b"\x16\x03\x01\x02\x00\x01\x00"), 400);
    }

    fn with_head(head: &str, look: impl FnOnce(&RequestHead<'_, '_>)) {
        let mut room = [const { MaybeUninit::uninit() }; FIELDS_INLINE];
        look(&parse_request(head.as_bytes(), &mut room, &LIMITS, true).unwrap());
    }

    #[test]
    fn target_determines_host_and_path() {
        for (target, host, path) in [
            ("/a?b", "A.example:80", "/a?b"),
            ("/\u{fc}?<x>", "A.example:80", "/\u{fc}?<x>"),
            ("http://b.example/x", "b.example", "/x"),
            ("https://b.example:8443/x", "b.example:8443", "/x"),
            ("http://b.example", "b.example", "/"),
            ("http://b.example?x=/y", "b.example", "?x=/y"),
        ] {
            with_head(&format!("GET {target} HTTP/1.1\r\nHost: A.example:80\r\n\r\n"), |head| {
                assert_eq!((head.host.field(), head.path), (host.as_bytes(), path), "{target}");
            });
        }

        for target in ["*", "http://b.example"] {
            with_head(&format!("OPTIONS {target} HTTP/1.1\r\nHost: a\r\n\r\n"), |head| {
                assert_eq!(head.path, "*");
            });
        }
    }

    #[test]
    fn keep_alive_depends_on_version_and_fields() {
        for (version, field, is_kept) in [
            ("1.1", "A: b", true),
            ("1.1", "Connection: Close", false),
            ("1.1", "Connection: x\r\nConnection: keep-alive, close", false),
            ("1.0", "A: b", false),
            ("1.0", "Connection: Keep-Alive", true),
            ("1.0", "Connection: keep-alive, close", false),
        ] {
            with_head(&format!("GET / HTTP/{version}\r\nHost: a\r\n{field}\r\n\r\n"), |head| {
                assert_eq!(head.keeps_alive, is_kept, "{version} {field}");
            });
        }
    }

    #[test]
    fn upgrades_to_other_protocols_are_accepted() {
        for (fields, is_accepted) in [
            ("Connection: keep-alive, Upgrade\r\nUpgrade: websocket", true),
            ("Connection: upgrade\r\nUpgrade: websocket\r\nContent-Length: 0", true),
            ("Connection: upgrade\r\nUpgrade: websocket\r\nContent-Length: 1", true),
            ("Connection: upgrade\r\nUpgrade: websocket\r\nTransfer-Encoding: chunked", true),
            ("Connection: upgrade\r\nUpgrade: a\r\nUpgrade: b", false),
            ("Upgrade: websocket", false),
            ("Connection: upgrade", false),
            ("Connection: upgrade, http2-settings\r\nUpgrade: h2c", false),
            ("Connection: upgrade\r\nUpgrade: websocket, H2C", false),
            ("Connection: upgrade\r\nUpgrade: h2c, websocket", false),
            ("Connection: upgrade\r\nUpgrade: SPDY/3.1", true),
            ("Connection: upgrade\r\nUpgrade: HTTP/2.0", false),
            ("Connection: upgrade\r\nUpgrade: TLS/1.2", false),
            ("Connection: UPGRADE\r\nUpgrade: WebSocket", true),
        ] {
            with_head(&format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n"), |head| {
                assert_eq!(head.upgrade.is_some(), is_accepted, "{fields}");
            });
        }
    }
}
