//! Parses the heads of HTTP/1 responses. This module does no I/O.

use std::mem::MaybeUninit;

use crate::http::head::fields::MessageFields;
use crate::http::head::{FIELDS_INLINE, Field, Length, ResponseHead, Scan};
use crate::http::names::{is_blank, trim_blanks};

impl Scan {
    /// Parses the response head whose end this scan has found, and calls `inspect` with it. The number of headers is
    /// limited only by the length of the head.
    #[inline]
    pub(crate) fn read_response<T>(
        self,
        bytes: &[u8],
        inspect: impl FnOnce(&ResponseHead<'_, '_>) -> T,
    ) -> Result<T, &'static str> {
        let tidied;
        let mut heap_room;
        let mut room = [const { MaybeUninit::uninit() }; FIELDS_INLINE];

        let head = match parse_response(bytes, &mut room) {
            Ok(head) if !self.has_bare_feed => head,
            // The head may be nonstandard or have many headers. Normalize it, and retry with room for one header per
            // line.
            _ => {
                tidied = tidy(bytes);
                heap_room = vec![MaybeUninit::uninit(); memchr::memchr_iter(b'\n', &tidied).count()];
                parse_response(&tidied, &mut heap_room)?
            }
        };

        Ok(inspect(&head))
    }
}

/// Returns a copy of a response head in which the unambiguous deviations of old servers are fixed: bare line feeds,
/// several spaces before the status, white space before a colon, and folded lines (RFC 9112, 2.2, 5.1 and 5.2). Other
/// errors are kept, so that the parser rejects them.
#[cold]
fn tidy(head: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(head.len());
    let mut is_in_value = false;

    let lines = head.strip_suffix(b"\n").unwrap_or(head).split(|byte| *byte == b'\n');
    for (number, line) in lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line)).enumerate() {
        let split_at = |mark: u8| line.split_at(memchr::memchr(mark, line).unwrap_or(line.len()));
        let parts: [&[u8]; 3] = match line.first() {
            // The status line: keep only one space after the version.
            _ if number == 0 => {
                let (version, rest) = split_at(b' ');
                let spaces = rest.iter().take_while(|byte| **byte == b' ').count();
                [version, b" ", &rest[spaces..]]
            }
            // A header: remove white space before its colon.
            Some(first) if !is_blank(*first) => {
                let (name, rest) = split_at(b':');
                is_in_value = !rest.is_empty();
                [trim_blanks(name), rest, b""]
            }
            // A folded line: join it to the value of the previous header.
            Some(_) if is_in_value && !trim_blanks(line).is_empty() => {
                out.truncate(out.len() - "\r\n".len());
                [b" ", trim_blanks(line), b""]
            }
            _ => [line, b"", b""],
        };

        out.extend(parts.into_iter().flatten().chain(b"\r\n"));
    }

    out
}

/// Parses a complete response head that has the standard form.
pub(crate) fn parse_response<'h, 'b>(
    bytes: &'b [u8],
    room: &'h mut [MaybeUninit<Field<'b>>],
) -> Result<ResponseHead<'h, 'b>, &'static str> {
    let mut response = httparse::Response::new(&mut []);
    let parsed = httparse::ParserConfig::default().parse_response_with_uninit_headers(&mut response, bytes, room);
    match parsed {
        Ok(httparse::Status::Complete(read)) if read == bytes.len() => {}
        Ok(_) => return Err("the end of the header is ambiguous"),
        Err(_) => return Err("the header is malformed"),
    }

    let httparse::Response { version: Some(version), code: Some(status), headers, .. } = response else {
        return Err("the header is incomplete");
    };
    if status < 100 {
        return Err("the status code is below 100");
    }

    let is_http11 = version == 1;
    let fields = &*headers;
    let message = MessageFields::read(fields)?;

    // `httparse` has validated the status line, so the reason phrase starts at a fixed position.
    let status_line = bytes.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let reason = status_line.get("HTTP/1.1 200 ".len()..).unwrap_or_default();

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

    fn response(head: &str) -> Result<(u16, Length, bool), &'static str> {
        let mut scan = Scan::default();
        let end = scan.find_response(head.as_bytes())?.ok_or("incomplete")?;
        scan.read_response(&head.as_bytes()[..end], |head| (head.status, head.length, head.keeps_alive))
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
            "HTTP/1.1 200 O\0K\r\n\r\n",
            "HTTP/1.1 200 O\rK\r\n\r\n",
            "HTTP/1.1 200 OK\r\n A: b\r\n\r\n",
            "HTTP/1.1 200 OK\r\nA: b\r\n \r\n\r\n",
            "HTTP/1.1 200 OK\r\nA\r\n : b\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n 2\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length : 1\r\nTransfer-Encoding: chunked\r\n\r\n",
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
            ("HTTP/1.1   200  OK \r\nContent-Length \t: 5\r\n\r\n", (200, Length::Known(5), true)),
            ("HTTP/1.1 200 OK\r\nA: b\r\n\tContent-Length: 5\r\n\r\n", (200, Length::UntilClose, true)),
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
