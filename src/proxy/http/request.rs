//! A request in the form in which it is sent to backends.
//!
//! The head is written once, as HTTP/1.1, and never parsed or searched again. Its parts are found by their recorded
//! positions ([`Written`]), even if the backend speaks HTTP/2.

mod edit;

use std::borrow::Cow;
use std::cell::Cell;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use edit::HeadEdit;
use scrimp_model::path::RequestPath;
use scrimp_pools::outlier::SplitRequest;
use tokio::time::Instant;

use crate::http::head::{Length, RequestHead, lower_case, raw_bytes};
use crate::http::header_index;
use crate::http::names::tokens;
use crate::http::request_id::RequestId;
use crate::http::write::{ClientInfo, RequestFraming, Written, write_request};
use crate::io::buffer::Scratch;
use crate::limit::memory::{Account, Charge};
use crate::limit::temporary_file::TemporaryFile;
use crate::log::requests::{Entry, Facts, Lines};
use crate::rules::AppRules;
use crate::settings::RequestLog;

/// Maximum number of characters of a path in the log.
const LOGGED_PATH_MAX: usize = 100;

/// Fixed memory of a request, in addition to its buffer: its future, its timer and its connection to a backend.
const STATE_BYTES: usize = 4 * 1024;

/// Memory for the trailers of a chunked body.
const TRAILER_BYTES: usize = 8 * 1024;

/// Room for the headers of [`RequestFraming`] in a request with a body.
const FRAMING_BYTES: usize = 96;

/// A request as it is sent to every backend that is tried.
pub(crate) struct Request {
    /// The index of the headers, followed by the head and by the buffered part of the body that is not in `file`.
    bytes: Scratch,
    /// Position of the body in `bytes`.
    body_at: usize,
    written: Written,
    /// The head as it was before rules edited it. `None` if it was not edited.
    original: Option<Box<edit::Head>>,
    /// The client's path with the ways in which servers may interpret it. `None` for a plain path, which has only one
    /// interpretation.
    odd_path: Option<Box<RequestPath<'static>>>,
    /// The settings of the application's rules that apply to this request, if there are any. They are replaced each
    /// time the request is routed.
    pub(crate) rules: Option<Box<AppRules>>,
    /// Whether the request was already counted against a `rate` limit, so that routing it again does not count it
    /// twice.
    pub(crate) is_rate_counted: bool,
    /// Whether the method is HEAD. The response has no body then, even if it declares one.
    pub(crate) is_head: bool,
    /// The length of the body that the client has declared.
    pub(crate) length: Length,
    is_idempotent: bool,
    /// Whether the request has no side effects: its method is safe (RFC 9110, 9.2.1), and it requests no upgrade.
    is_safe: bool,
    /// Whether the request may be retried: its method is idempotent, and its whole body, if any, is buffered.
    pub(crate) is_retryable: bool,
    /// Whether an attempt was already abandoned because its backend was suspected to be down after it had received the
    /// request.
    pub(crate) has_failed_over: bool,
    /// Whether the request has failed on the old or the new program during `scrimp restart --watch`, and was retried on
    /// the other of the two: see `forward::fallback`.
    pub(crate) has_fallen_back: bool,
    /// Whether the request is in the list of failed requests: see `forward::error_list`.
    pub(crate) is_listed: Cell<bool>,
    /// Set if the request's first attempt is part of a traffic split, with which outlier detection compares the
    /// responses of a suspect backend with those of a reference backend.
    pub(crate) split: Option<Box<SplitRequest>>,
    /// Whether a backend that serves static files has responded with 404, so that the request now looks for the file at
    /// the other backends.
    pub(crate) seeks_file: bool,
    /// Whether the response must set the sticky session cookie for its backend: see `forward::sticky`.
    pub(crate) needs_cookie: bool,
    /// The `Set-Cookie` value that gives the client a visitor cookie, if its request was queued without one: see
    /// `forward::challenge`.
    pub(crate) visitor_cookie: Option<Box<str>>,
    /// When the request began to wait for a backend, at its first attempt or in the queue. The response time counts
    /// from here.
    pub(crate) waits_since: Option<Instant>,
    /// Whether `bytes` has a part of the body that arrived after the head.
    has_upload: bool,
    /// The request's share of the memory budget.
    charge: Charge,
    /// Whether the body is passed on as it arrives. Otherwise it is buffered: see `forward::upload`.
    pub(crate) is_streamed: bool,
    /// A buffered body that is too long for memory.
    pub(crate) file: Option<Box<TemporaryFile>>,
    /// The address of the original client, even if trusted proxies have forwarded the request.
    pub(crate) client: IpAddr,
    /// Whether a trusted proxy reports that its client has used HTTPS. Routing takes this into account.
    pub(crate) is_from_https: bool,
    /// The protocols to which the client wants to switch.
    upgrade: Option<Box<[u8]>>,
    id: RequestId,
    /// The line in the request log, if there is one.
    entry: Option<Box<Entry>>,
}

impl Request {
    /// Creates a request from a client's parsed head, and writes the head that backends will get. The request's memory
    /// is charged to `account`.
    pub(crate) fn new(
        head: &RequestHead<'_, '_>,
        client: &ClientInfo<'_>,
        is_from_https: bool,
        account: &Rc<Account>,
    ) -> Self {
        let mut bytes = Scratch::new();
        let mut id = RequestId::random();
        let written = write_request(head, client, &mut id, &mut bytes);

        let is_safe = head.upgrade.is_none() && matches!(head.method, "GET" | "HEAD" | "OPTIONS" | "TRACE");
        let is_idempotent = is_safe || (head.upgrade.is_none() && matches!(head.method, "PUT" | "DELETE"));

        let request = Self {
            body_at: bytes.len(),
            bytes,
            written,
            original: None,
            odd_path: None,
            rules: None,
            is_rate_counted: false,
            is_head: head.method == "HEAD",
            length: head.length,
            is_idempotent,
            is_safe,
            is_retryable: is_idempotent && !head.length.has_body(),
            has_failed_over: false,
            has_fallen_back: false,
            is_listed: Cell::new(false),
            split: None,
            seeks_file: false,
            needs_cookie: false,
            visitor_cookie: None,
            waits_since: None,
            has_upload: false,
            charge: account.charge(0),
            is_streamed: false,
            file: None,
            client: client.address,
            is_from_https,
            upgrade: head.upgrade.map(Box::from),
            id,
            entry: None,
        };

        request.count_memory();
        request
    }

    /// Updates the request's charge on the memory budget. Call it whenever the request allocates or frees memory.
    fn count_memory(&self) {
        let entry = self.entry.as_ref().map_or(0, |entry| entry.memory());
        let upgrade = self.upgrade.as_ref().map_or(0, |protocols| protocols.len());
        let trailers = if self.length == Length::Chunked { TRAILER_BYTES } else { 0 };
        let original = self.original.as_ref().map_or(0, |head| head.bytes.capacity());
        let path = self.odd_path.as_deref().map_or(0, RequestPath::memory);

        self.charge.set(STATE_BYTES + self.bytes.capacity() + original + path + entry + upgrade + trailers);
    }

    /// Begins the line of this request in the request log. `head` is the head that the client has sent.
    pub(crate) fn begin_log(&mut self, head: &RequestHead<'_, '_>, config: &Arc<RequestLog>, lines: &Rc<Lines>) {
        let field = |name: &str| head.fields.iter().find(|field| field.name.eq_ignore_ascii_case(name));
        let facts = Facts {
            client: self.text_at(self.written.client.range()).unwrap_or_default(),
            method: head.method,
            host: &self.host().unwrap_or_default(),
            target: &self.path().unwrap_or_default(),
            protocol: match head.is_http11 {
                // An HTTP/2 head has no raw text, because its fields arrive in binary form.
                _ if head.text.is_empty() => "HTTP/2.0",
                true => "HTTP/1.1",
                false => "HTTP/1.0",
            },
            user_agent: field("user-agent").map_or(b"", |field| field.value),
            referer: field("referer").map_or(b"", |field| field.value),
            id: self.id(),
        };

        self.entry = Some(Entry::new(lines, config, &facts));
        self.count_memory();
    }

    /// Calls `record` with the line in the request log, if there is one.
    pub(crate) fn log(&mut self, record: impl FnOnce(&mut Entry)) {
        if let Some(entry) = &mut self.entry {
            record(entry);
        }
    }

    /// Takes the line in the request log, for a connection that outlives the request.
    pub(crate) fn take_log_entry(&mut self) -> Option<Box<Entry>> {
        self.entry.take()
    }

    /// Changes the head for backends to declare a chunked body. This is for a GET or HEAD request that declared no
    /// body, but turns out to have one.
    pub(crate) fn declare_chunks(&mut self) {
        self.set_framing(RequestFraming { length: Length::Chunked, ends_connection: true, ..self.framing() });
        self.length = Length::Chunked;
        self.is_retryable = false;
    }

    /// Whether the request may be sent again although a backend may still be running it.
    pub(crate) fn is_safe_to_repeat(&self) -> bool {
        self.is_safe && self.is_retryable
    }

    /// Whether the method is GET or HEAD.
    pub(crate) fn is_get_or_head(&self) -> bool {
        matches!(self.method(), Some(b"GET" | b"HEAD"))
    }

    /// Whether there is a body whose length is known.
    pub(crate) fn is_upload(&self) -> bool {
        matches!(self.length, Length::Known(1..))
    }

    /// Whether the client asks to switch to another protocol.
    pub(crate) fn is_upgrade(&self) -> bool {
        self.upgrade.is_some()
    }

    /// Frees the unused capacity of the buffer. This adds up for HTTP/2, where one connection can hold a hundred
    /// requests.
    pub(crate) fn shrink(&mut self) {
        self.bytes.shrink();
        self.count_memory();
    }

    /// Frees the head and the body in memory after a backend has received them. The request cannot be retried
    /// afterwards.
    pub(crate) fn release(&mut self) {
        self.bytes = Scratch::default();
        self.original = None;
        self.odd_path = None;
        self.is_retryable = false;
        self.has_upload = false;
        self.count_memory();
    }

    /// Frees the body in memory after a backend has received it, if part of it arrived later than the head. The request
    /// then cannot be retried.
    pub(crate) fn release_upload(&mut self) {
        if self.has_upload {
            self.clear_body();
            self.is_retryable = false;
        }
    }

    /// Appends the part of the body that arrived with the head.
    pub(crate) fn push_body(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.count_memory();
    }

    /// Appends a part of the body that arrived after the head.
    pub(crate) fn push_upload(&mut self, bytes: &[u8]) {
        self.push_body(bytes);
        self.has_upload = true;
    }

    /// Returns the part of the body that is in memory.
    pub(crate) fn body(&self) -> &[u8] {
        self.bytes.get(self.body_at..).unwrap_or_default()
    }

    /// Returns the length of the body that is buffered, in memory and in the file.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        self.file.as_ref().map_or(0, |file| file.length()) + self.body().len() as u64
    }

    /// Frees the part of the body that is in memory.
    pub(crate) fn clear_body(&mut self) {
        self.bytes.truncate(self.body_at);
        self.bytes.shrink();
        self.has_upload = false;
        self.count_memory();
    }

    /// Records that the whole body is buffered. Backends then get a `Content-Length`, because some applications cannot
    /// read chunked bodies. They get no `Expect`, because the client no longer waits for `100 Continue`.
    pub(crate) fn finish_body(&mut self) {
        self.is_retryable = self.is_idempotent;
        let framing = self.framing();

        if self.length == Length::Chunked || framing.expects_continue {
            let length = self.buffered_bytes();
            self.set_framing(RequestFraming { length: Length::Known(length), expects_continue: false, ..framing });
        }
    }

    /// Returns how the body is declared to backends.
    pub(crate) fn framing(&self) -> RequestFraming {
        self.written.framing
    }

    /// Replaces the framing headers at the end of the head.
    fn set_framing(&mut self, framing: RequestFraming) {
        let mut lines = Vec::with_capacity(FRAMING_BYTES);
        framing.write(self.upgrade.as_deref(), &mut lines);

        let old = self.written.framing_at..self.body_at;
        self.body_at = old.start + lines.len();
        self.bytes.splice(old, lines);

        self.written.framing = framing;
        self.count_memory();
    }

    /// Returns the head in HTTP/1.1, followed by the part of the body that is in memory. Empty after [`Self::release`].
    pub(crate) fn bytes(&self) -> &[u8] {
        self.bytes.get(self.written.start..).unwrap_or_default()
    }

    /// Returns the name and value of each header for backends, except `Host` and those of [`Self::framing`].
    pub(crate) fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let Written { start, headers_at, framing_at, .. } = self.written;
        let index = self.text_at(0..start).unwrap_or_default();
        let lines = self.text_at(headers_at..framing_at).unwrap_or_default();
        header_index::headers(index, lines)
    }

    /// Returns the values of those [`Self::headers`] that have this name.
    pub(crate) fn header_values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.headers().filter(move |(other, _)| other.eq_ignore_ascii_case(name.as_bytes())).map(|(_, value)| value)
    }

    /// Whether the first `Accept` header lists `text/html`, as that of a browser does.
    pub(crate) fn accepts_html(&self) -> bool {
        let has_html = |types: &[u8]| memchr::memmem::find(&types.to_ascii_lowercase(), b"text/html").is_some();
        self.header_values("accept").next().is_some_and(has_html)
    }

    /// Returns the id of the request in error pages and in the log.
    pub(crate) fn id(&self) -> &str {
        self.id.as_str()
    }

    /// Returns the id as the value of a header.
    pub(crate) fn id_bytes(&self) -> &[u8] {
        self.id.as_bytes()
    }

    /// Returns how many times scrimp balancers have already forwarded the request, according to `CDN-Loop`.
    pub(crate) fn hops(&self) -> usize {
        self.written.hops
    }

    /// Whether the credentials of the request authenticate its connection, as those of NTLM do.
    pub(crate) fn authenticates_connection(&self) -> bool {
        self.written.authenticates_connection
    }

    /// Whether a trusted proxy has sent a header that identifies a logged-in user, such as `Remote-User`.
    pub(crate) fn has_identity(&self) -> bool {
        self.written.has_identity
    }

    /// Whether the client expects a streaming response. A backend may delay the head of such a response until its first
    /// message.
    pub(crate) fn expects_stream(&self) -> bool {
        self.written.expects_stream
    }

    /// Whether the client's `Upgrade` header lists all the `protocols` to which a backend wants to switch. False if
    /// `protocols` is empty.
    pub(crate) fn asked_for_protocols(&self, protocols: &[u8]) -> bool {
        let requested = self.upgrade.as_deref().unwrap_or_default();
        let is_requested = |protocol: &[u8]| tokens(requested).any(|other| other.eq_ignore_ascii_case(protocol));
        tokens(protocols).next().is_some() && tokens(protocols).all(is_requested)
    }

    /// Returns a part of the head, or `None` after [`Self::release`].
    fn text_at(&self, range: Range<usize>) -> Option<&[u8]> {
        self.bytes.get(range)
    }

    /// Returns the method. Like the other parts of the head, it is `None` after [`Self::release`].
    pub(crate) fn method(&self) -> Option<&[u8]> {
        self.text_at(self.written.start..self.written.path.start - " ".len())
    }

    /// Returns the host in the client's spelling, and the request line without the version, such as `GET /a?b`. The
    /// line has the path that the backend gets.
    #[inline]
    pub(crate) fn host_and_line(&self) -> Option<(&[u8], &[u8])> {
        let host = self.text_at(self.written.host.range())?;
        let line = self.text_at(self.written.start..self.written.path.end)?;
        Some((host, line))
    }

    /// Returns the value of `Host`, including the port.
    pub(crate) fn authority(&self) -> Option<&[u8]> {
        self.text_at(self.written.host.start..self.written.headers_at - "\r\n".len())
    }

    /// Returns the port of `Host` with its colon, such as `:8080`. Empty if there is no port.
    pub(crate) fn port_suffix(&self) -> &str {
        let after_host = self.text_at(self.written.host.end..self.written.headers_at - "\r\n".len());
        str::from_utf8(after_host.unwrap_or_default()).unwrap_or_default().trim_start_matches('.').trim_end_matches(':')
    }

    /// Returns the client's path with its query. Bytes that are not UTF-8 are percent-encoded.
    pub(crate) fn path(&self) -> Option<Cow<'_, str>> {
        let Some(head) = &self.original else { return self.backend_path() };
        head.bytes.get(head.written.path.range()).map(raw_bytes::escape)
    }

    /// Stores the decoded path from routing, so that rules and later routing need not decode it again. A plain path
    /// needs no decoding, and is not stored.
    #[inline]
    pub(crate) fn keep_path(&mut self, path: RequestPath<'_>) {
        if !path.is_plain() {
            self.odd_path = Some(Box::new(path.into_owned()));
            self.count_memory();
        }
    }

    /// Like [`Self::path`], but in the parsed form that routes and rules take. Nothing is decoded again: the path is
    /// either plain, or was stored by [`Self::keep_path`].
    pub(crate) fn read_path(&self) -> Option<Cow<'_, RequestPath<'_>>> {
        match &self.odd_path {
            Some(path) => Some(Cow::Borrowed(path)),
            None => self.path().map(RequestPath::read).map(Cow::Owned),
        }
    }

    /// Like [`Self::path`], but as the backend gets it, after `strip-path`.
    pub(crate) fn backend_path(&self) -> Option<Cow<'_, str>> {
        self.text_at(self.written.path.range()).map(raw_bytes::escape)
    }

    /// Returns method, host and path for the log. Omits the query and anything else after the path, which may contain
    /// secrets.
    pub(crate) fn summary(&self) -> [String; 3] {
        let method = String::from_utf8_lossy(self.method().unwrap_or_default());
        let target = self.path().unwrap_or_default();
        let path = target.split(['?', '#', ';']).next().unwrap_or_default();

        let end = path.char_indices().nth(LOGGED_PATH_MAX).map_or(path.len(), |(at, _)| at);
        let ellipsis = if end < path.len() { "…" } else { "" };
        [method.into_owned(), self.host().unwrap_or_default().into_owned(), format!("{}{ellipsis}", &path[..end])]
    }

    /// Returns how long the request has waited for a backend and its response.
    pub(crate) fn waited(&self) -> Duration {
        self.waits_since.map_or_default(|since| since.elapsed())
    }

    /// Returns the host in lower case, without port and final dot.
    pub(crate) fn host(&self) -> Option<Cow<'_, str>> {
        lower_case(self.text_at(self.written.host.range())?)
    }
}

#[cfg(test)]
mod tests {
    use std::mem::MaybeUninit;

    use super::*;
    use crate::http::head::parse_request;
    use crate::settings::Limits;

    fn request(fields: &str) -> Request {
        let text = format!("PUT /a?b HTTP/1.1\r\nHost: A.example:81\r\n{fields}\r\n\r\n");
        let mut room = [const { MaybeUninit::uninit() }; 100];
        let head = parse_request(text.as_bytes(), &mut room, &Limits::default(), false).unwrap();
        let client = ClientInfo { peer: "10.0.0.2", address: [10, 0, 0, 2].into(), is_trusted: false, is_tls: false };
        Request::new(&head, &client, false, &Account::standalone(1 << 30))
    }

    #[test]
    fn headers_are_found_in_the_head_only() {
        let mut request = request("A: 1\r\nB:\r\na:2\r\nContent-Length: 25");
        request.push_body(b"Accept-Encoding: gzip\r\n\r\n");

        assert_eq!(request.header_values("a").collect::<Vec<_>>(), [b"1", b"2"]);
        assert_eq!(request.header_values("accept-encoding").count(), 0, "this is the body");
        assert_eq!((request.method().unwrap(), request.authority().unwrap()), (&b"PUT"[..], &b"A.example:81"[..]));

        request.release();
        assert_eq!((request.headers().count(), request.method(), request.host()), (0, None, None));
    }

    #[test]
    fn edits_are_undone_but_framing_and_body_stay() {
        let mut request = request("Transfer-Encoding: chunked\r\nA: 1\r\nB: 2");
        let before = String::from_utf8_lossy(request.bytes()).into_owned();

        request.push_body(b"abc");
        request.edit_head(&HeadEdit { removed: &["a"], added: &[("c", b"3")], ..HeadEdit::default() });
        request.edit_head(&HeadEdit { path: Some("/longer"), ..HeadEdit::default() });
        request.finish_body();

        let text = String::from_utf8_lossy(request.bytes());
        assert!(text.starts_with("PUT /longer?b HTTP/1.1\r\nhost: A.example:81\r\nB: 2\r\n"), "{text}");
        assert!(text.ends_with("\r\nc: 3\r\ncontent-length: 3\r\n\r\nabc"), "{text}");
        let parts = [request.path(), request.backend_path(), request.host()].map(Option::unwrap);
        assert_eq!(parts, ["/a?b", "/longer?b", "a.example"]);
        assert_eq!(request.header_values("c").collect::<Vec<_>>(), [b"3"]);

        request.restore_head();
        let expected = before.replace("transfer-encoding: chunked", "content-length: 3") + "abc";
        assert_eq!((&*String::from_utf8_lossy(request.bytes()), request.body()), (&*expected, &b"abc"[..]));
    }

    #[test]
    fn new_framing_keeps_headers_and_body() {
        let mut request = request("Expect: 100-continue\r\nTransfer-Encoding: chunked\r\nA: 1");
        request.push_body(b"abc");
        request.finish_body();

        let text = String::from_utf8_lossy(request.bytes());
        assert!(text.starts_with("PUT /a?b HTTP/1.1\r\nhost: A.example:81\r\nA: 1\r\n"), "{text}");
        assert!(text.ends_with(&format!("x-request-id: {}\r\ncontent-length: 3\r\n\r\nabc", request.id())), "{text}");
        assert_eq!((request.body(), request.headers().count()), (&b"abc"[..], 7));
    }
}
