//! Fuzzes the parser of response heads. `httparse` must read accepted heads in the same way, and ordinary responses
//! must be accepted.

use std::assert_matches;

use scrimp_proxy::testing::{Body, Response, check_response};

pub(super) fn check(bytes: &[u8]) {
    let verdict = check_response(bytes);
    match &verdict {
        Ok(Some(response)) => check_accepted(bytes, response),
        Ok(None) => assert!(!bytes.windows(4).any(|bytes| bytes == b"\r\n\r\n"), "no verdict on a complete head"),
        Err(_) => {}
    }

    if is_ordinary(bytes) {
        assert_matches!(verdict, Ok(Some(_)), "an ordinary response is refused: {verdict:?}");
    }
}

/// Checks a head that the proxy has accepted against `httparse`, which must find the same end, status and body length.
fn check_accepted(bytes: &[u8], response: &Response) {
    let whole = &bytes[..response.head_bytes];
    let mut fields = vec![httparse::EMPTY_HEADER; whole.len()];
    let mut parsed = httparse::Response::new(&mut fields);
    let mut config = httparse::ParserConfig::default();
    config.allow_multiple_spaces_in_response_status_delimiters(true);
    config.allow_spaces_after_header_name_in_responses(true).allow_obsolete_multiline_headers_in_responses(true);
    assert_eq!(config.parse_response(&mut parsed, bytes), Ok(httparse::Status::Complete(whole.len())));
    assert_eq!(parsed.code, Some(response.status));
    assert!((100..1000).contains(&response.status));

    let values = |name: &str| -> Vec<&[u8]> {
        parsed.headers.iter().filter(|field| field.name.eq_ignore_ascii_case(name)).map(|field| field.value).collect()
    };
    let number = |length: &[u8]| std::str::from_utf8(length).unwrap().trim().parse().unwrap();
    match (values("content-length").as_slice(), values("transfer-encoding").as_slice()) {
        ([], []) => assert_matches!(response.body, Body::None | Body::UntilClose, "{response:?}"),
        ([length, same @ ..], []) => {
            assert!(same.iter().all(|other| other == length), "different lengths are accepted");
            assert!([Body::None, Body::Known(number(length))].contains(&response.body), "{response:?}");
        }
        ([], [coding]) if coding.trim_ascii().eq_ignore_ascii_case(b"chunked") => {
            assert_matches!(response.body, Body::None | Body::Chunked, "{response:?}");
        }
        other => panic!("both Content-Length and Transfer-Encoding, or an unknown coding: {other:?}"),
    }

    // No line may have a control byte, because another parser could interpret it differently.
    for line in whole.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line)) {
        assert!(!line.iter().any(|byte| matches!(byte, 0..=8 | 10..=31 | 127)), "{line:?}");
    }

    // Every proper prefix of the head must count as incomplete.
    for cut in 0..whole.len() {
        assert_eq!(check_response(&whole[..cut]), Ok(None), "cut at {cut}");
    }
}

/// Returns whether a head uses only the most common features of HTTP, so that rejecting it would be a bug.
fn is_ordinary(bytes: &[u8]) -> bool {
    let Some(end) = bytes.windows(4).position(|bytes| bytes == b"\r\n\r\n") else { return false };
    let Ok(text) = std::str::from_utf8(&bytes[..end]) else { return false };

    let mut lines = text.split("\r\n");
    let line: Vec<&str> = lines.next().unwrap_or_default().splitn(3, ' ').collect();
    let ["HTTP/1.1", status, reason] = line[..] else { return false };
    let plain = |c: char| c.is_ascii_alphanumeric() || "-._~/ ".contains(c);
    if !matches!(status.parse::<u16>(), Ok(200..=599)) || status.len() != 3 || !reason.chars().all(plain) {
        return false;
    }

    let mut length_headers = 0;
    let mut header_count = 0;
    for line in lines {
        let Some((name, value)) = line.split_once(": ") else { return false };
        let name = name.to_ascii_lowercase();
        header_count += 1;

        match name.as_str() {
            "content-length" if (1..10).contains(&value.len()) && value.bytes().all(|c| c.is_ascii_digit()) => {
                length_headers += 1;
            }
            "transfer-encoding" if value == "chunked" => length_headers += 1,
            "content-length" | "transfer-encoding" | "connection" | "upgrade" => return false,
            _ if name.is_empty() || !name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-') => return false,
            _ if !value.chars().all(plain) => return false,
            _ => {}
        }
    }

    length_headers <= 1 && header_count < 50 && text.len() < 3000
}
