//! Parses the heads of HTTP/1 responses. This module does no I/O.

use std::mem::MaybeUninit;

use crate::http::head::fields::MessageFields;
use crate::http::head::{Field, Length, ResponseHead};

/// Parses a complete response head, whose end [`Scan`](super::Scan) has found.
pub(crate) fn parse_response<'h, 'b>(
    bytes: &'b [u8],
    room: &'h mut [MaybeUninit<Field<'b>>],
) -> Result<ResponseHead<'h, 'b>, &'static str> {
    let mut response = httparse::Response::new(&mut []);
    let parsed = httparse::ParserConfig::default().parse_response_with_uninit_headers(&mut response, bytes, room);
    match parsed {
        Ok(httparse::Status::Complete(read)) if read == bytes.len() => {}
        Ok(_) => return Err("the end of the header is ambiguous"),
        Err(httparse::Error::TooManyHeaders) => return Err("there are more than 128 headers"),
        Err(_) => return Err("the header is malformed"),
    }
    let httparse::Response { version: Some(version), code: Some(status), headers, .. } = response else {
        return Err("the header is incomplete");
    };
    if status < 100 {
        return Err("the status code is below 100");
    }
    let (is_http11, fields) = (version == 1, &*headers);
    let message = MessageFields::read(fields)?;
    // The text behind `HTTP/1.1 200 `. `httparse` has checked it.
    let line = bytes.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let reason = line.get(13..).unwrap_or_default();
    Ok(ResponseHead {
        status,
        reason,
        text: bytes,
        fields,
        has_connection_options: message.has_connection_options,
        length: message.length(is_http11, Length::UntilClose)?,
        may_trail: false,
        keeps_alive: message.keeps_alive(is_http11),
        upgrade: message.upgrade(),
        request_id: None,
        added: &[],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::head::{FIELDS_INLINE, Scan};

    fn response(head: &str) -> Result<(u16, Length, bool), &'static str> {
        let mut room = [const { MaybeUninit::uninit() }; FIELDS_INLINE];
        let mut scan = Scan::default();
        let end = scan.find_response(head.as_bytes())?.ok_or("incomplete")?;
        let bytes = scan.with_crlf(&head.as_bytes()[..end]);
        let parsed = parse_response(&bytes, &mut room)?;
        Ok((parsed.status, parsed.length, parsed.keeps_alive))
    }

    #[test]
    fn malformed_responses_are_refused() {
        for head in [
            "hello\r\n\r\n",
            "HTTP/1.1\r\n\r\n",
            "HTTP/1.1 99 Low\r\n\r\n",
            "HTTP/1.1 099 Low\r\n\r\n",
            "HTTP/1.1 2000 High\r\n\r\n",
            "HTTP/1.1 20x No\r\n\r\n",
            "HTTP/2.0 200 OK\r\n\r\n",
            "HTTP/1.1  200 OK\r\n\r\n",
            "HTTP/1.1 200 O\0K\r\n\r\n",
            "HTTP/1.1 200 O\rK\r\n\r\n",
            "HTTP/1.1 200 OK\r\nA: b\r\n c\r\n\r\n",
            "HTTP/1.1 200 OK\r\nA : b\r\n\r\n",
            "HTTP/1.1 200 OK\r\nA b\r\n\r\n",
            "HTTP/1.1 200 OK\r\nA: b\x01\r\n\r\n",
            "\r\nHTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\n",
            "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
        ] {
            assert!(response(head).is_err(), "{head:?}");
        }
        for (head, expected) in [
            ("HTTP/1.1 200 OK\r\n\r\n", (200, Length::UntilClose, true)),
            ("HTTP/1.1 200\r\nContent-Length: 007\r\n\r\n", (200, Length::Known(7), true)),
            ("HTTP/1.1 404 \r\nConnection: close\r\nTransfer-Encoding: CHUNKED\r\n\r\n", (404, Length::Chunked, false)),
            ("HTTP/1.0 200 OK\nContent-Length: 5\n\nhello", (200, Length::Known(5), false)),
            ("HTTP/1.1 200 OK\r\nA: b\nContent-Length: 5\r\n\nhello", (200, Length::Known(5), true)),
            ("HTTP/1.0 999 \u{fc}\r\nContent-Length: 0\r\n\r\n", (999, Length::Known(0), false)),
            ("HTTP/1.0 200 x\r\nConnection: keep-alive\r\nContent-Length: 0\r\n\r\n", (200, Length::Known(0), true)),
        ] {
            assert_eq!(response(head), Ok(expected), "{head:?}");
        }
    }
}
