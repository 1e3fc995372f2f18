//! Parsed heads (start line and headers) of requests and responses, shared by HTTP/1 and HTTP/2.
//!
//! If two servers disagree about where a message ends, an attacker can hide a request in the body of another one
//! (request smuggling). So a head is accepted only if it has exactly one meaning (RFC 9110, RFC 9112).
//!
//! `httparse` splits the head of an HTTP/1 message into headers. `request` and `response` reject what `httparse` still
//! accepts: repeated lengths, invalid hosts, and bare line feeds in requests. Nothing is copied: a head points into the
//! bytes from which it was read. This module does no I/O.

pub(crate) mod checks;
mod fields;
mod host;
mod owned;
pub(crate) mod raw_bytes;
mod request;
mod response;

pub(crate) use fields::{Expectation, parse_decimal};
pub(crate) use host::{Host, lower_case};
use memchr::memchr2;
pub(crate) use owned::OwnedHead;
pub(crate) use request::{parse_request, parse_request_with_raw_bytes};
#[cfg(test)]
pub(crate) use response::parse_response;

use crate::http::headers::Header;
use crate::http::names::has_connection_scheme;

/// One field of a head: its name, which is a valid token, and its value without surrounding white space.
pub(crate) type Field<'b> = httparse::Header<'b>;

/// Number of headers that are parsed without an allocation.
pub(crate) const FIELDS_INLINE: usize = 128;

/// Length of a body, as declared by the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Length {
    /// There is no body, and no header that declares a length.
    None,
    /// `Content-Length`, in bytes.
    Known(u64),
    /// The body is sent in chunks. The last one marks its end.
    Chunked,
    /// The body ends when the connection does. Only responses can have this length.
    UntilClose,
}

impl Length {
    /// Whether the head declares a body that may have content.
    pub(crate) fn has_body(self) -> bool {
        !matches!(self, Self::None | Self::Known(0))
    }
}

/// The head of a request. Requests of both HTTP versions are routed and forwarded in this form.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestHead<'h, 'b> {
    pub(crate) method: &'b str,
    /// A path with an optional query, a query alone (for the path `/`), or `*`.
    pub(crate) path: &'b str,
    /// The raw bytes of the query, with its `?`. Set only if the request target was not UTF-8, in which case `path`
    /// holds a percent-encoded copy: see [`raw_bytes`].
    pub(crate) raw_query: Option<&'b [u8]>,
    pub(crate) host: Host<'b>,
    /// The raw text of the headers. Empty for HTTP/2, where headers are not text.
    pub(crate) text: &'b [u8],
    /// All headers, including `Host` and hop-by-hop headers.
    pub(crate) fields: &'h [Field<'b>],
    /// Whether `Connection` may list further headers that must not be forwarded.
    pub(crate) has_connection_options: bool,
    pub(crate) length: Length,
    /// Whether the client speaks HTTP/1.1 or later.
    pub(crate) is_http11: bool,
    /// Whether the client may send another request on this connection (keep-alive).
    pub(crate) keeps_alive: bool,
    /// The protocol that the client requests in `Upgrade`.
    pub(crate) upgrade: Option<&'b [u8]>,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(crate) expects_continue: bool,
}

impl RequestHead<'_, '_> {
    pub(crate) fn is_get_or_head(&self) -> bool {
        matches!(self.method, "GET" | "HEAD")
    }

    /// Whether the request has a body although its method usually has none (RFC 9110, 9.3.1, 9.3.2 and 9.3.5). A
    /// backend may ignore such a body, and then parse it as the next request. It is allowed anyway because some APIs
    /// need it, for example Elasticsearch's search.
    pub(crate) fn has_unusual_body(&self) -> bool {
        self.length.has_body() && matches!(self.method, "GET" | "HEAD" | "DELETE")
    }
}

/// The head of a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResponseHead<'h, 'b> {
    /// The status code, from 100 to 999.
    pub(crate) status: u16,
    /// The reason phrase that follows the status code.
    pub(crate) reason: &'b [u8],
    /// The raw text of the headers. Empty for HTTP/2, where headers are not text.
    pub(crate) text: &'b [u8],
    pub(crate) fields: &'h [Field<'b>],
    /// Whether `Connection` may list further headers that must not be forwarded.
    pub(crate) has_connection_options: bool,
    /// The length that the headers declare. The response to a HEAD request declares a length but has no body.
    pub(crate) length: Length,
    /// Whether trailers may follow a body of known length, as in HTTP/2.
    pub(crate) may_trail: bool,
    /// Whether the backend accepts another request on this connection.
    pub(crate) keeps_alive: bool,
    /// The protocol to which the backend switches.
    pub(crate) upgrade: Option<&'b [u8]>,
    /// The `X-Request-Id` that the client gets if the backend sends none.
    pub(crate) request_id: Option<&'b [u8]>,
    /// The headers that response rules have set. They replace those of the backend with the same names.
    pub(crate) added: &'h [Header<'b>],
}

impl ResponseHead<'_, '_> {
    /// Whether this is a 401 response that requests credentials for the whole connection, as NTLM does.
    #[inline]
    pub(crate) fn challenges_connection(&self) -> bool {
        let is_challenge = |field: &&Field<'_>| field.name.eq_ignore_ascii_case("www-authenticate");
        self.status == 401 && self.fields.iter().filter(is_challenge).any(|field| has_connection_scheme(field.value))
    }
}

/// Finds the end of a head that arrives in pieces. Looks at each byte only once.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Scan {
    /// Number of bytes that were searched.
    at: usize,
    /// The byte offset at which the first incomplete line starts.
    line: usize,
    /// Whether a line has ended with a bare line feed, without a carriage return.
    has_bare_feed: bool,
}

impl Scan {
    /// Returns the length of the head with its final empty line, or `None` if that line has not arrived yet. Lines must
    /// end with CR LF.
    pub(crate) fn find(&mut self, bytes: &[u8]) -> Result<Option<usize>, &'static str> {
        self.advance(bytes, false)
    }

    /// Like [`Scan::find`], but a line may also end with a bare line feed, as in the responses of old programs.
    pub(crate) fn find_response(&mut self, bytes: &[u8]) -> Result<Option<usize>, &'static str> {
        self.advance(bytes, true)
    }

    fn advance(&mut self, bytes: &[u8], accepts_bare_feeds: bool) -> Result<Option<usize>, &'static str> {
        // Skip the search if the line ends immediately, as the empty last line of each head does.
        let line_end = |rest: &[u8]| if rest.starts_with(b"\r") { Some(0) } else { memchr2(b'\r', b'\n', rest) };

        while let Some(found) = bytes.get(self.at..).and_then(line_end) {
            self.at += found;
            let end_bytes = match bytes.get(self.at..) {
                Some([b'\r', b'\n', ..]) => 2,
                // Wait for more input: the next byte may be the line feed.
                Some([b'\r']) => return Ok(None),
                Some([b'\r', ..]) => return Err("a carriage return within a line"),
                _ if accepts_bare_feeds => {
                    self.has_bare_feed = true;
                    1
                }
                _ => return Err("a line ends without a carriage return"),
            };

            let is_empty = self.at == self.line;
            self.at += end_bytes;
            self.line = self.at;
            if is_empty {
                return Ok(Some(self.at));
            }
        }

        self.at = bytes.len();
        Ok(None)
    }

    /// Returns the total length in bytes of the complete lines that were scanned so far.
    pub(crate) fn whole_lines(&self) -> usize {
        self.line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn pieces_do_not_change_the_end_of_a_head(
            bytes in proptest::collection::vec(proptest::sample::select(b"\r\n\r\n :aZ\0".to_vec()), 0..60),
            cut in 0_usize..60,
        ) {
            for accepts_bare_feeds in [false, true] {
                let mut whole = Scan::default();
                let mut pieces = Scan::default();

                let once = whole.advance(&bytes, accepts_bare_feeds);
                let front = pieces.advance(&bytes[..cut.min(bytes.len())], accepts_bare_feeds);
                let twice = if front == Ok(None) { pieces.advance(&bytes, accepts_bare_feeds) } else { front };
                proptest::prop_assert_eq!(once, twice);
            }
        }
    }
}
