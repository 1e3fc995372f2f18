//! Fuzzes the parser of request heads. `httparse` must read accepted heads in the same way, forwarded heads must not be
//! ambiguous (`oracle`), and ordinary requests must be accepted.

use std::assert_matches;

use scrimp_proxy::Limits;
use scrimp_proxy::testing::{Body, Request, check_request};

use crate::oracle;

pub(super) fn check(bytes: &[u8]) {
    let limits = Limits::default();
    let verdict = check_request(bytes, &limits);
    let head = bytes.strip_prefix(b"\r\n").unwrap_or(bytes);

    match &verdict {
        Ok(Some(request)) => check_accepted(head, request, &limits),
        Ok(None) => assert!(!head.windows(4).any(|bytes| bytes == b"\r\n\r\n"), "no verdict on a complete head"),
        Err(status) => assert_matches!(status, 400 | 405 | 414 | 417 | 421 | 431 | 501 | 505, "{status}"),
    }

    if is_ordinary(head) {
        assert_matches!(verdict, Ok(Some(_)), "an ordinary request is refused: {verdict:?}");
    }
}

fn check_accepted(head: &[u8], request: &Request, limits: &Limits) {
    let whole = &head[..request.head_bytes];

    // `httparse` must find the same end of the head.
    let mut fields = [httparse::EMPTY_HEADER; 200];
    let mut parsed = httparse::Request::new(&mut fields);
    assert_eq!(parsed.parse(head), Ok(httparse::Status::Complete(whole.len())));

    let values = |name: &str| -> Vec<&[u8]> {
        parsed.headers.iter().filter(|field| field.name.eq_ignore_ascii_case(name)).map(|field| field.value).collect()
    };

    // The headers that `httparse` finds must give the same body length.
    let body = match (values("content-length").as_slice(), values("transfer-encoding").as_slice()) {
        ([], []) => Body::None,
        ([length], []) => Body::Known(std::str::from_utf8(length).unwrap().trim().parse().unwrap()),
        ([], [coding]) if coding.trim_ascii().eq_ignore_ascii_case(b"chunked") => Body::Chunked,
        other => panic!("more than one field for the body's length: {other:?}"),
    };
    assert_eq!(request.body, body);

    // There must be exactly one `Host` header. Only HTTP/1.0 may omit it.
    let hosts = values("host").len();
    assert!(hosts == 1 || (hosts == 0 && parsed.version == Some(0)), "{hosts} hosts");

    // Every proper prefix of the head must count as incomplete.
    for cut in 0..whole.len() {
        assert_eq!(check_request(&whole[..cut], limits), Ok(None), "cut at {cut}");
    }

    // The head that the proxy forwards must be unambiguous, and must pass the proxy's own parser again.
    assert_eq!(oracle::flaw(&request.forwarded), None);
    let again = check_request(&request.forwarded, &wider(limits)).unwrap().expect("a complete head");
    assert_eq!((again.head_bytes, again.body), (request.forwarded.len(), request.body));
}

/// Returns limits that leave room for the headers that the proxy adds when it forwards a head.
fn wider(limits: &Limits) -> Limits {
    Limits { header_bytes: limits.header_bytes * 2, header_fields: limits.header_fields + 20, ..limits.clone() }
}

/// Returns whether a head uses only the most common features of HTTP, so that rejecting it would be a bug.
fn is_ordinary(bytes: &[u8]) -> bool {
    let Some(end) = bytes.windows(4).position(|bytes| bytes == b"\r\n\r\n") else { return false };
    let Ok(text) = std::str::from_utf8(&bytes[..end]) else { return false };

    let mut lines = text.split("\r\n");
    let line: Vec<&str> = lines.next().unwrap_or_default().split(' ').collect();
    let [method, target, "HTTP/1.1"] = line[..] else { return false };
    let plain = |c: char| c.is_ascii_alphanumeric() || "-._~/".contains(c);
    let is_common_method = matches!(method, "GET" | "POST" | "PUT" | "DELETE" | "PROPFIND");
    if !is_common_method || !target.starts_with('/') || !target.chars().all(plain) {
        return false;
    }

    let is_plain_label = |label: &str| (1..60).contains(&label.len()) && label.bytes().all(|c| c.is_ascii_lowercase());
    let is_short_number = |value: &str| (1..10).contains(&value.len()) && value.bytes().all(|c| c.is_ascii_digit());
    let may_have_body = method != "GET";

    let mut host_headers = 0;
    let mut length_headers = 0;
    let mut header_count = 0;
    for line in lines {
        let Some((name, value)) = line.split_once(": ") else { return false };
        let name = name.to_ascii_lowercase();
        header_count += 1;

        match name.as_str() {
            "host" if value.split('.').all(is_plain_label) => host_headers += 1,
            "content-length" if may_have_body && is_short_number(value) => length_headers += 1,
            "transfer-encoding" if may_have_body && value == "chunked" => length_headers += 1,
            // The proxy has special rules for these headers, which this function does not model. So the proxy may
            // reject such a request without that being a bug.
            "host" | "content-length" | "transfer-encoding" | "expect" | "connection" | "upgrade" => return false,
            _ if name.starts_with(['c', 't']) => return false,
            _ if name.is_empty() || !name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-') => return false,
            _ if !value.chars().all(|c| c == ' ' || plain(c)) => return false,
            _ => {}
        }
    }

    host_headers == 1 && length_headers <= 1 && header_count < 50 && text.len() < 3000
}
