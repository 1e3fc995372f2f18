//! Writes the heads that backends and HTTP/1 clients receive: selects the fields to forward and adds the proxy's own.
//!
//! This module does no I/O.

use std::net::IpAddr;
use std::ops::Range;
use std::ptr;

use scrimp_model::app::is_identity_header;

use crate::http::forwarded;
use crate::http::head::{Field, Length, RequestHead, ResponseHead};
use crate::http::header_index::IndexWriter;
use crate::http::names::{FieldKind, field_kind, has_connection_scheme, is_streaming_call, tokens};
use crate::http::request_id::{REQUEST_ID, RequestId};
use crate::io::decimal::put_decimal;

/// Facts about the client that are sent to backends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientInfo<'a> {
    /// The address of the directly connected peer, which is either the client or a proxy in front of it.
    pub(crate) peer: &'a str,
    /// The address of the original client: see [`forwarded::client_address`].
    pub(crate) address: IpAddr,
    /// Whether the peer is a trusted proxy. Its `X-Forwarded-…` fields are kept and extended.
    pub(crate) is_trusted: bool,
    pub(crate) is_tls: bool,
}

/// Returns the value of the field of this kind, or `None` unless there is exactly one such field.
fn only_value<'b>(fields: &[Field<'b>], kind: FieldKind) -> Option<&'b [u8]> {
    let mut values = fields.iter().filter(|field| field_kind(field.name) == kind).map(|field| field.value);
    let first = values.next()?;
    if values.next().is_some() { None } else { Some(first) }
}

/// The `X-Forwarded-…` fields that a trusted proxy has sent.
#[derive(Default)]
struct ForwardedHeaders<'b> {
    /// Addresses from `X-Forwarded-For`, comma-separated. Empty if there are none.
    addresses: Vec<u8>,
    is_tls: Option<bool>,
    host: Option<&'b [u8]>,
}

impl<'b> ForwardedHeaders<'b> {
    fn of(fields: &[Field<'b>]) -> Self {
        Self {
            addresses: forwarded::addresses(fields),
            is_tls: forwarded::has_used_tls(fields),
            host: only_value(fields, FieldKind::XForwardedHost),
        }
    }
}

/// The name of this program in `CDN-Loop`.
const SCRIMP: &[u8] = b"scrimp";

/// Counts the entries for scrimp in a value of `CDN-Loop`. Parameters after an entry's name are ignored.
fn count_hops(value: &[u8]) -> usize {
    let is_scrimp = |proxy: &&[u8]| {
        let name = proxy.split(|byte| *byte == b';').next();
        name.is_some_and(|name| name.trim_ascii().eq_ignore_ascii_case(SCRIMP))
    };
    tokens(value).filter(is_scrimp).count()
}

/// Whether a field from a trusted proxy adds information about the request, as `X-Forwarded-Prefix` or an identity
/// header does, and so should be forwarded.
///
/// Names with punctuation other than `-` do not qualify: a backend that treats all punctuation as equal would mistake
/// `X_Forwarded_For` or `X.Forwarded.For` for the field that scrimp sets.
fn is_extra_of_proxy(name: &str) -> bool {
    let prefix = name.get(.."x-forwarded-".len()).unwrap_or_default();
    let is_proxy_field = prefix.eq_ignore_ascii_case("x-forwarded-") || is_identity_header(name.as_bytes());
    is_proxy_field && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Maximum number of headers that the proxy adds to a request, not counting those of [`RequestFraming`].
const OWN_HEADERS_MAX: usize = 7;

/// The headers that frame a request's body. They are written last, because they can change while the body is received.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestFraming {
    /// The length that is declared to the backend.
    pub(crate) length: Length,
    /// Whether the backend gets `Expect: 100-continue`.
    pub(crate) expects_continue: bool,
    /// Whether the backend gets `Connection: close`. This keeps a backend that ignores the body from reading it as the
    /// next request.
    pub(crate) ends_connection: bool,
}

impl RequestFraming {
    /// Appends the framing headers and the empty line that ends the head. `upgrade` is the protocol to which the client
    /// wants to switch.
    #[inline]
    pub(crate) fn write(self, upgrade: Option<&[u8]>, out: &mut Vec<u8>) {
        put_length(out, self.length);
        if self.expects_continue {
            put(out, &[b"expect: 100-continue\r\n"]);
        }

        if let Some(protocol) = upgrade {
            let close: &[u8] = if self.ends_connection { b", close" } else { b"" };
            put(out, &[b"connection: upgrade", close, b"\r\nupgrade: ", protocol, b"\r\n"]);
        } else if self.ends_connection {
            put(out, &[b"connection: close\r\n"]);
        }

        put(out, &[b"\r\n"]);
    }
}

/// The position of a part of a head in its buffer. Unlike a `Range`, it is `Copy`.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Span {
    pub(crate) start: usize,
    pub(crate) end: usize,
}

impl Span {
    pub(crate) fn range(self) -> Range<usize> {
        self.start..self.end
    }
}

/// Result of [`write_request`]: where the parts of the head are in the buffer.
///
/// ```text
/// index │ GET /path HTTP/1.1 │ host: name:port │ indexed headers │ framing, empty line
///       start                                  headers_at        framing_at
/// ```
#[derive(Debug, Clone, Copy)]
pub(crate) struct Written {
    /// Position of the head in the buffer. The index of its headers precedes it: see `header_index`.
    pub(crate) start: usize,
    pub(crate) headers_at: usize,
    pub(crate) framing_at: usize,
    pub(crate) framing: RequestFraming,
    /// Position of the path with its query.
    pub(crate) path: Span,
    /// Position of the host without port and final dot.
    pub(crate) host: Span,
    /// Position of the original client's address, which is the value of `X-Real-IP`.
    pub(crate) client: Span,
    /// How many times scrimp balancers have already forwarded the request, according to `CDN-Loop`.
    pub(crate) hops: usize,
    /// Whether the credentials of the request authenticate its connection, as those of NTLM do.
    pub(crate) authenticates_connection: bool,
    /// Whether the client expects a streaming response: it makes a gRPC call, or accepts Server-Sent Events.
    pub(crate) expects_stream: bool,
    /// Whether a trusted proxy has sent a header that identifies a logged-in user, such as `X-Forwarded-User`.
    pub(crate) has_identity: bool,
}

/// Writes the request head for a backend into the empty buffer `out`.
///
/// `id` is a newly generated request id. The backend gets it only if the client has sent none; otherwise `id`
/// [adopts](RequestId::adopt) the client's.
pub(crate) fn write_request(
    head: &RequestHead<'_, '_>,
    client: &ClientInfo<'_>,
    id: &mut RequestId,
    out: &mut Vec<u8>,
) -> Written {
    let mut index = IndexWriter::new(out, head.fields.len() + OWN_HEADERS_MAX);

    let start = out.len();
    put(out, &[head.method.as_bytes(), b" "]);
    let path = put_target(head, out);
    put(out, &[b" HTTP/1.1\r\nhost: "]);
    let host = Span { start: out.len(), end: out.len() + head.host.name_bytes() };
    put(out, &[head.host.field(), b"\r\n"]);

    let headers_at = out.len();
    let seen = put_client_fields(head, client, id, &mut index, out);
    let client_address = put_proxy_fields(head, client, seen.has_cdn_loop, &mut index, out);
    if !seen.has_id {
        put_field(out, REQUEST_ID.as_bytes(), id.as_bytes());
        index.add(out, REQUEST_ID, id.as_bytes().len());
    }
    if seen.accepts_trailers {
        put(out, &[b"te: trailers\r\n"]);
        index.add(out, "te", "trailers".len());
    }

    let framing_at = out.len();
    let framing = RequestFraming {
        length: head.length,
        expects_continue: head.expects_continue,
        ends_connection: head.has_unusual_body(),
    };
    framing.write(head.upgrade, out);

    Written {
        start,
        headers_at,
        framing_at,
        framing,
        path,
        host,
        client: client_address,
        hops: seen.hops,
        authenticates_connection: seen.authenticates_connection,
        expects_stream: seen.expects_stream,
        has_identity: seen.has_identity,
    }
}

/// Appends the path and query of a request, and returns their position.
#[inline(always)]
fn put_target(head: &RequestHead<'_, '_>, out: &mut Vec<u8>) -> Span {
    let start = out.len();
    let root: &[u8] = if head.path.starts_with('?') { b"/" } else { b"" };
    match head.raw_query {
        None => put(out, &[root, head.path.as_bytes()]),
        Some(query) => put(out, &[root, head.path.split('?').next().unwrap_or_default().as_bytes(), query]),
    }

    Span { start, end: out.len() }
}

/// The facts that [`put_client_fields`] collects from the fields of a request.
#[derive(Default)]
struct SeenFields {
    /// Whether `TE` lists `trailers`.
    accepts_trailers: bool,
    has_cdn_loop: bool,
    /// Whether there is an `X-Request-Id` that is not empty.
    has_id: bool,
    hops: usize,
    authenticates_connection: bool,
    expects_stream: bool,
    has_identity: bool,
}

/// Appends the client's fields that may be forwarded to a backend, and adds them to `index`. `id` adopts the client's
/// first request id, if there is one.
#[inline(always)]
fn put_client_fields(
    head: &RequestHead<'_, '_>,
    client: &ClientInfo<'_>,
    id: &mut RequestId,
    index: &mut IndexWriter,
    out: &mut Vec<u8>,
) -> SeenFields {
    let options = ConnectionOptions::of(head.fields, head.has_connection_options);
    let mut seen = SeenFields::default();
    let mut lines = FieldWriter::new(head.text, out);

    for field in head.fields {
        let is_forwarded = match field_kind(field.name) {
            FieldKind::Other => {
                seen.expects_stream |= field.value == b"text/event-stream" && field.name.eq_ignore_ascii_case("accept");
                !options.contains(field.name)
            }
            FieldKind::Authorization => {
                seen.authenticates_connection |= has_connection_scheme(field.value);
                true
            }
            FieldKind::ContentType => {
                seen.expects_stream |= is_streaming_call(field.value);
                true
            }
            FieldKind::Protected | FieldKind::Date => true,
            FieldKind::Forwarded if client.is_trusted => {
                seen.has_identity |= is_identity_header(field.name.as_bytes());
                is_extra_of_proxy(field.name)
            }
            FieldKind::Forwarded => false,
            FieldKind::XRequestId if !field.value.is_empty() => {
                if !seen.has_id {
                    id.adopt(field.value);
                }
                seen.has_id = true;
                true
            }
            FieldKind::CdnLoop => {
                seen.has_cdn_loop = true;
                seen.hops += count_hops(field.value);
                false
            }
            FieldKind::Te => {
                seen.accepts_trailers |= tokens(field.value).any(|coding| coding.eq_ignore_ascii_case(b"trailers"));
                false
            }
            _ => false,
        };

        if is_forwarded {
            lines.put(field);
            index.add(lines.out, field.name, field.value.len());
        }
    }

    lines.flush();
    seen
}

/// Appends `X-Forwarded-For`, `X-Forwarded-Proto`, `X-Forwarded-Host`, `X-Real-IP` and `CDN-Loop`, and adds them to
/// `index`. Returns the position of the client's address in `X-Real-IP`.
///
/// To save copies, each line ending is appended together with the name of the next field.
#[inline(always)]
fn put_proxy_fields(
    head: &RequestHead<'_, '_>,
    client: &ClientInfo<'_>,
    has_cdn_loop: bool,
    index: &mut IndexWriter,
    out: &mut Vec<u8>,
) -> Span {
    // Any client can forge `X-Forwarded-…`, so only the values of a trusted proxy are used.
    let forwarded = if client.is_trusted { ForwardedHeaders::of(head.fields) } else { ForwardedHeaders::default() };

    put(out, &[b"x-forwarded-for: "]);
    let addresses_at = out.len();
    if !forwarded.addresses.is_empty() {
        put(out, &[&forwarded.addresses, b", "]);
    }
    let addresses_bytes = out.len() - addresses_at + client.peer.len();

    let proto: &[u8] = if forwarded.is_tls.unwrap_or(client.is_tls) { b"https" } else { b"http" };
    let forwarded_host = forwarded.host.unwrap_or_else(|| head.host.field());
    put(out, &[client.peer.as_bytes(), b"\r\nx-forwarded-proto: ", proto]);

    let address_behind_proxy = client.is_trusted.then(|| client.address.to_string());
    let real_ip = address_behind_proxy.as_deref().unwrap_or(client.peer).as_bytes();
    put(out, &[b"\r\nx-forwarded-host: ", forwarded_host, b"\r\nx-real-ip: ", real_ip]);
    let client_address = Span { start: out.len() - real_ip.len(), end: out.len() };

    // Merge the request's `CDN-Loop` fields into one line, and add this proxy at its end.
    put(out, &[b"\r\ncdn-loop: "]);
    let proxies_at = out.len();
    if has_cdn_loop {
        for field in head.fields {
            if field_kind(field.name) == FieldKind::CdnLoop && !field.value.is_empty() {
                put(out, &[field.value, b", "]);
            }
        }
    }
    let proxies_bytes = out.len() - proxies_at + SCRIMP.len();
    put(out, &[SCRIMP, b"\r\n"]);

    let written = out.as_mut_slice();
    index.add(written, "x-forwarded-for", addresses_bytes);
    index.add(written, "x-forwarded-proto", proto.len());
    index.add(written, "x-forwarded-host", forwarded_host.len());
    index.add(written, "x-real-ip", real_ip.len());
    index.add(written, "cdn-loop", proxies_bytes);

    client_address
}

/// The `Connection` field of a response to a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionField {
    /// No field: connections of HTTP/1.1 stay open by default.
    None,
    /// Keeps the connection of an HTTP/1.0 client open, which would otherwise expect it to close.
    KeepAlive,
    Close,
    /// The connection switches to another protocol.
    Upgrade,
}

/// Appends a response head for an HTTP/1 client. `length` is the length of the body as the client receives it.
/// `date` is called if the response has no date.
pub(crate) fn write_response(
    head: &ResponseHead<'_, '_>,
    length: Length,
    connection: ConnectionField,
    date: impl FnOnce(&mut Vec<u8>),
    out: &mut Vec<u8>,
) {
    let status =
        [b'0' + (head.status / 100 % 10) as u8, b'0' + (head.status / 10 % 10) as u8, b'0' + (head.status % 10) as u8];
    put(out, &[b"HTTP/1.1 ", &status, b" ", head.reason, b"\r\n"]);

    let mut lines = FieldWriter::new(head.text, out);
    let has_date = put_response_fields(head, |field| lines.put(field));
    lines.flush();

    put_length(out, length);
    if head.status >= 200 && !has_date {
        date(out);
    }

    match connection {
        ConnectionField::None => {}
        ConnectionField::KeepAlive => put(out, &[b"connection: keep-alive\r\n"]),
        ConnectionField::Close => put(out, &[b"connection: close\r\n"]),
        ConnectionField::Upgrade => {
            put(out, &[b"connection: upgrade\r\nupgrade: ", head.upgrade.unwrap_or_default(), b"\r\n"]);
        }
    }
    put(out, &[b"\r\n"]);
}

/// Calls `put` for each field of a response that is forwarded to an HTTP/1 or HTTP/2 client. `Content-Length` is left
/// out. The headers of response rules come last, followed by the request id unless the backend has sent one.
///
/// Returns whether the backend's `Date` field was forwarded.
pub(crate) fn put_response_fields(head: &ResponseHead<'_, '_>, mut put: impl FnMut(&Field<'_>)) -> bool {
    let options = ConnectionOptions::of(head.fields, head.has_connection_options);
    let mut has_date = false;
    let mut has_id = false;

    for field in head.fields {
        match field_kind(field.name) {
            FieldKind::Other | FieldKind::Forwarded | FieldKind::Lookalike if options.contains(field.name) => {}
            FieldKind::Connection
            | FieldKind::ContentLength
            | FieldKind::HopByHop
            | FieldKind::Te
            | FieldKind::TransferEncoding
            | FieldKind::Upgrade => {}
            _ if head.added.iter().any(|added| added.name.eq_ignore_ascii_case(field.name)) => {}
            kind => {
                has_date |= kind == FieldKind::Date;
                has_id |= kind == FieldKind::XRequestId;
                put(field);
            }
        }
    }

    for added in head.added {
        put(&added.as_field());
    }
    if !has_id && let Some(id) = head.request_id {
        put(&Field { name: REQUEST_ID, value: id });
    }

    has_date
}

/// Appends fields to a head. Adjacent fields that already have the form `name: value` in the received text are appended
/// with a single copy.
struct FieldWriter<'o, 'b> {
    text: &'b [u8],
    out: &'o mut Vec<u8>,
    /// The adjacent lines of `text` that were accepted, but are not copied to `out` yet.
    run: Range<usize>,
}

impl<'o, 'b> FieldWriter<'o, 'b> {
    fn new(text: &'b [u8], out: &'o mut Vec<u8>) -> Self {
        Self { text, out, run: 0..0 }
    }

    #[inline(always)]
    fn put(&mut self, field: &Field<'_>) {
        match self.line_of(field) {
            Some(line) if line.start == self.run.end => self.run.end = line.end,
            Some(line) => {
                self.flush();
                self.run = line;
            }
            None => {
                self.flush();
                put_field(self.out, field.name.as_bytes(), field.value);
            }
        }
    }

    /// Returns the position of the field's line in the text, or `None` if it does not have the form `name: value`.
    fn line_of(&self, field: &Field<'_>) -> Option<Range<usize>> {
        let name = field.name.as_bytes();
        let value = field.value;

        // A parsed field points into the text, so the address of its name gives the position of its line.
        let start = name.as_ptr().addr().checked_sub(self.text.as_ptr().addr())?;
        let line = self.text.get(start..start + name.len() + value.len() + ": \r\n".len())?;

        let (before, rest) = line.split_at(name.len() + ": ".len());
        let is_normal = before.ends_with(b": ") && ptr::eq(rest.as_ptr(), value.as_ptr()) && rest.ends_with(b"\r\n");
        is_normal.then_some(start..start + line.len())
    }

    /// Copies the pending run of lines to the output.
    fn flush(&mut self) {
        let run = std::mem::take(&mut self.run);
        self.out.extend_from_slice(self.text.get(run).unwrap_or_default());
    }
}

/// Appends the line `name: value`.
pub(crate) fn put_field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    put(out, &[name, b": ", value, b"\r\n"]);
}

fn put(out: &mut Vec<u8>, pieces: &[&[u8]]) {
    for piece in pieces {
        out.extend_from_slice(piece);
    }
}

/// Appends the field that declares a body's length. The number is reformatted, because another parser might read the
/// sender's digits differently.
fn put_length(out: &mut Vec<u8>, length: Length) {
    match length {
        Length::None | Length::UntilClose => {}
        Length::Known(length) => {
            put(out, &[b"content-length: "]);
            put_decimal(out, length);
            put(out, &[b"\r\n"]);
        }
        Length::Chunked => put(out, &[b"transfer-encoding: chunked\r\n"]),
    }
}

/// The names that the `Connection` header lists. Fields with these names are hop-by-hop, and must not be forwarded.
struct ConnectionOptions<'b>(Vec<&'b [u8]>);

impl<'b> ConnectionOptions<'b> {
    /// Collects the names from all `Connection` fields. If `has_options` is false, the parser has seen none, so the
    /// search is skipped.
    fn of(fields: &[Field<'b>], has_options: bool) -> Self {
        const USUAL: [&[u8]; 3] = [b"keep-alive", b"close", b"upgrade"];

        let mut names = Vec::new();
        if !has_options {
            return Self(names);
        }

        for field in fields.iter().filter(|field| field_kind(field.name) == FieldKind::Connection) {
            let unusual = |token: &&[u8]| !USUAL.iter().any(|usual| token.eq_ignore_ascii_case(usual));
            names.extend(tokens(field.value).filter(unusual));
        }

        Self(names)
    }

    fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|token| token.eq_ignore_ascii_case(name.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use std::mem::MaybeUninit;

    use super::*;
    use crate::http::head::{parse_request, parse_response};
    use crate::http::header_index;
    use crate::http::headers::Headers;
    use crate::settings::Limits;

    /// Rewrites a request with the header lines `fields` as the proxy would for a backend, and returns the resulting
    /// lines after `host`.
    fn written(fields: &str, is_trusted: bool) -> String {
        let limits = Limits { header_bytes: 8000, target_bytes: 100, ..Limits::default() };
        let text = format!("POST http://a?q HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n");
        let mut room = [const { MaybeUninit::uninit() }; 100];
        let head = parse_request(text.as_bytes(), &mut room, &limits, false).unwrap();

        let mut out = Vec::new();
        let address = forwarded::client_address([10, 0, 0, 2].into(), head.fields, |address| {
            is_trusted && address.to_string().starts_with("10.")
        });
        let client = ClientInfo { peer: "10.0.0.2", address, is_trusted, is_tls: false };
        let positions = write_request(&head, &client, &mut RequestId::Given("1f".into()), &mut out);

        assert_eq!(&out[positions.path.range()], b"/?q");
        assert_eq!(&out[positions.host.range()], b"a");

        let index = &out[..positions.start];
        let lines = &out[positions.headers_at..positions.framing_at];
        let mut indexed = Vec::new();
        header_index::headers(index, lines).for_each(|(name, value)| put_field(&mut indexed, name, value));
        assert_eq!(indexed, lines, "the index has every header");

        let text = String::from_utf8(out.split_off(positions.start)).unwrap();
        text.strip_prefix("POST /?q HTTP/1.1\r\nhost: a\r\n").unwrap().to_owned()
    }

    fn rewritten(fields: &str, is_trusted: bool) -> String {
        let text = written(fields, is_trusted).to_ascii_lowercase();
        let mut lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
        lines.sort_unstable();
        lines.join("|")
    }

    #[test]
    fn connection_cannot_remove_protected_fields() {
        let forwarded = rewritten(
            "Connection: close, X-Secret, authorization, host, x-forwarded-for, cookie, content-length, te\r\n\
             X-Secret: 1\r\nAuthorization: 2\r\nCookie: 3\r\nTE: gzip, trailers\r\nX_Forwarded_For: 4\r\n\
             X-Forwarded-Server: 5\r\nForwarded: 6\r\nX-Real-IP: 7\r\nProxy: 8\r\nKeep-Alive: 9\r\n\
             SCRIPT_NAME: /a\r\nPath_Info: /b\r\n\
             Proxy-Connection: 10\r\nContent-Length: 0011\r\nContent_Length: 3\r\nTransfer_Encoding: chunked\r\n\
             Content.Length: 3\r\nTransfer--Encoding: chunked\r\nTransfer-Encodings: x\r\n\
             TransferXEncoding: chunked\r\nContent5Length: 3\r\nContent-Lengt`: 3\r\n-Content-Length: 3\r\n\
             Transfer-Encoding---------------------: chunked\r\nTransfer-_-encoding!: chunked\r\n\
             c#############: 3\r\n\
             X-Forwarded: 12\r\nXyForwarded-By: 13",
            false,
        );
        let expected = "authorization: 2|cdn-loop: scrimp|content-length: 11|cookie: 3|te: trailers|transfer-encodings: x|\
                        x-forwarded-for: 10.0.0.2|x-forwarded-host: a|x-forwarded-proto: http|x-forwarded: 12|\
                        x-real-ip: 10.0.0.2|x-request-id: 1f|xyforwarded-by: 13";
        assert_eq!(forwarded, expected);
    }

    #[test]
    fn fields_of_trusted_proxies_are_extended() {
        let fields = "X-Forwarded-For: 1.2.3.4\r\nx-forwarded-for: 5.6.7.8, 10.0.0.1\r\nX-Forwarded-Proto: https\r\n\
                      X-Forwarded-Host: shop.example\r\nX-Real-IP: 7.7.7.7";
        assert_eq!(
            rewritten(fields, true),
            "cdn-loop: scrimp|x-forwarded-for: 1.2.3.4, 5.6.7.8, 10.0.0.1, 10.0.0.2|x-forwarded-host: shop.example|\
             x-forwarded-proto: https|x-real-ip: 5.6.7.8|x-request-id: 1f"
        );
        let own = "cdn-loop: scrimp|x-forwarded-for: 10.0.0.2|x-forwarded-host: a|x-forwarded-proto: http|\
                   x-real-ip: 10.0.0.2|x-request-id: 1f";
        assert_eq!(rewritten(fields, false), own);
        assert_eq!(rewritten("X-Forwarded-Client.Cert: a\r\nX.Forwarded.For: b\r\nX-Request-Id:", true), own);
        assert_eq!(rewritten("X-Forwarded-Proto: gopher", true), own);
    }

    #[test]
    fn request_declares_its_framing_and_upgrade() {
        let framing = |fields| {
            let text = rewritten(fields, false);
            text.split("|x-forwarded-for").next().unwrap().strip_prefix("cdn-loop: scrimp|").unwrap().to_owned()
        };
        assert_eq!(framing("Transfer-Encoding: CHUNKED"), "transfer-encoding: chunked");
        assert_eq!(framing("Expect: 100-Continue\r\nContent-Length: 1"), "content-length: 1|expect: 100-continue");
        assert_eq!(framing("Connection: x, upgrade\r\nUpgrade: websocket"), "connection: upgrade|upgrade: websocket");
    }

    #[test]
    fn cdn_loop_is_extended_and_counted() {
        let chain = |fields: &str| {
            let text = rewritten(fields, false);
            text.split('|').find_map(|line| line.strip_prefix("cdn-loop: ")).unwrap().to_owned()
        };
        assert_eq!(chain("A: b"), "scrimp");

        // Listing `cdn-loop` in `Connection` does not remove the field.
        let fields = "Connection: cdn-loop\r\nCDN-Loop: a.example; x=\"y\", scrimp\r\nB: c\r\ncdn-loop:\r\ncdn-loop: d";
        assert_eq!(chain(fields), "a.example; x=\"y\", scrimp, d, scrimp");

        for (value, hops) in
            [("", 0), ("scrimp", 1), ("scrimp.example, a; scrimp, my-scrimp", 0), (" Scrimp ;trace=1,, a, scrimp", 2)]
        {
            assert_eq!(count_hops(value.as_bytes()), hops, "{value}");
        }
    }

    fn response(head: &str, length: Length, connection: ConnectionField) -> String {
        let mut room = [const { MaybeUninit::uninit() }; 100];
        let head = parse_response(head.as_bytes(), &mut room).unwrap();
        let mut out = Vec::new();
        write_response(&head, length, connection, |out| out.extend_from_slice(b"date: now\r\n"), &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn connection_fields_of_backends_are_not_forwarded() {
        let head = "HTTP/1.0 200 Fine\r\nContent-Length: 02\r\nConnection: x-hop, set-cookie\r\nX-Hop: 1\r\n\
                    Keep-Alive: timeout=5\r\nProxy-Authenticate: x\r\nUpgrade: h2c\r\nDate: then\r\nSet-Cookie: a\r\n\
                    Set-Cookie: b\r\nTE: x\r\n\r\n";
        assert_eq!(
            response(head, Length::Known(2), ConnectionField::None),
            "HTTP/1.1 200 Fine\r\nDate: then\r\nSet-Cookie: a\r\nSet-Cookie: b\r\ncontent-length: 2\r\n\r\n"
        );
        assert_eq!(
            response("HTTP/1.1 404\r\n\r\n", Length::Chunked, ConnectionField::Close),
            "HTTP/1.1 404 \r\ntransfer-encoding: chunked\r\ndate: now\r\nconnection: close\r\n\r\n"
        );
        assert_eq!(
            response(
                "HTTP/1.1 101 Go\r\nUpgrade: x\r\nConnection: upgrade\r\n\r\n",
                Length::None,
                ConnectionField::Upgrade
            ),
            "HTTP/1.1 101 Go\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n"
        );
    }

    #[test]
    fn headers_of_rules_replace_those_of_backends() {
        let mut room = [const { MaybeUninit::uninit() }; 100];
        let text = b"HTTP/1.1 200 OK\r\nX-A: 1\r\nB: 2\r\nx-a: 3\r\nConnection: c\r\n\r\n";
        let head = parse_response(text, &mut room).unwrap();

        let mut added = Headers::default();
        added.set("x-a", "4");
        added.set("c", "5");
        let head = ResponseHead { added: added.as_slice(), ..head };

        let mut out = Vec::new();
        write_response(&head, Length::None, ConnectionField::None, |_| {}, &mut out);
        assert_eq!(String::from_utf8(out).unwrap(), "HTTP/1.1 200 OK\r\nB: 2\r\nx-a: 4\r\nc: 5\r\n\r\n");
    }

    #[test]
    fn forwarded_fields_have_a_uniform_format() {
        let forwarded = |fields: &str| written(fields, false).split("x-forwarded-for").next().unwrap().to_owned();
        let plain = "A: b\r\nC-D: e  f\r\nSet-Cookie: g";
        assert_eq!(forwarded(plain), format!("{plain}\r\n"));

        let other =
            "A:b\r\nB: \t c\t \r\nC:\r\nD: \r\nConnection: x, y\r\nX: 1\r\nE: f\r\nY: 2\r\nTE: gzip\r\nG: h\r\nI:j";
        let lines = ["A: b", "B: c", "C: ", "D: ", "E: f", "G: h", "I: j"];
        assert_eq!(forwarded(other), format!("{}\r\n", lines.join("\r\n")));
    }
}
