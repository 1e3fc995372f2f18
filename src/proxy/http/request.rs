//! A request in the form in which it is sent to backends.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use scrimp_model::name::Port;
use scrimp_model::path::UnclearPath;
use scrimp_model::pool::{Pool, Pools, PortRoutes};

use crate::http::chunked::{Decoder, Output};
use crate::http::head::{Length, RequestHead};
use crate::http::names::tokens;
use crate::http::page::Page;
use crate::http::request_id::RequestId;
use crate::http::write::{ClientInfo, Written, write_request};
use crate::io::buffer::Scratch;
use crate::limit::body_memory::BodyMemory;
use crate::limit::temporary_file::TemporaryFile;
use crate::log::requests::{Entry, Facts, Lines};
use crate::settings::RequestLog;

/// Maximum number of characters of a path in the log.
const LOGGED_PATH_MAX: usize = 100;

/// After a body of this length was freed, unused memory is returned to the kernel.
const LONG_BYTES: usize = 1 << 20;

/// The line with which a chunked body is declared to backends.
const CHUNKED: &[u8] = b"transfer-encoding: chunked\r\n";

/// Memory that is counted for the body of one request, until this is dropped.
struct Upload {
    memory: Arc<BodyMemory>,
    bytes: usize,
}

impl Upload {
    fn count(&mut self, bytes: usize) {
        if bytes == 0 && self.bytes >= LONG_BYTES {
            self.memory.has_freed_upload.store(true, Ordering::Relaxed);
        }
        self.memory.uploads.update(self.bytes, bytes);
        self.bytes = bytes;
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.count(0);
    }
}

/// A request as it is sent to every backend that is tried.
pub(crate) struct Request {
    /// The head, followed by the part of the body that was received already, framed as in HTTP/1.1.
    bytes: Scratch,
    /// Length of the head.
    head_bytes: usize,
    written: Written,
    /// Whether the method is HEAD. The response has no body then, even if it declares one.
    pub(crate) is_head: bool,
    /// The length of the body that the client has declared.
    pub(crate) length: Length,
    is_idempotent: bool,
    /// Whether the request may be sent twice: the method is idempotent, and no part of the body has to be received.
    pub(crate) is_repeatable: bool,
    /// Whether a backend that had received the request was given up because it was suspected.
    pub(crate) has_moved: bool,
    /// The memory of a body that arrived after the head.
    upload: Upload,
    /// The part of the body that follows `bytes`, if the client is slow.
    pub(crate) file: Option<Box<TemporaryFile>>,
    /// Whether the backend's connection must not be used again, since the backend may ignore the body and take it for
    /// the next request.
    pub(crate) ends_connection: bool,
    /// The protocols to which the client wants to switch.
    upgrade: Option<Box<[u8]>>,
    id: RequestId,
    /// The line in the request log, if there is one.
    entry: Option<Box<Entry>>,
}

impl Request {
    /// Writes the head for backends.
    pub(crate) fn new(head: &RequestHead<'_, '_>, client: &ClientInfo<'_>, memory: &Arc<BodyMemory>) -> Self {
        const IDEMPOTENT: [&str; 5] = ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"];
        let mut bytes = Scratch::new();
        let id = RequestId::of(head.fields, client.is_trusted);
        let written = write_request(head, client, id.as_str(), &mut bytes);
        let is_idempotent = head.upgrade.is_none() && IDEMPOTENT.contains(&head.method);
        Self {
            head_bytes: bytes.len(),
            bytes,
            written,
            is_head: head.method == "HEAD",
            length: head.length,
            is_idempotent,
            is_repeatable: is_idempotent && !head.length.has_body(),
            has_moved: false,
            upload: Upload { memory: Arc::clone(memory), bytes: 0 },
            file: None,
            ends_connection: head.has_unusual_body(),
            upgrade: head.upgrade.map(Box::from),
            id,
            entry: None,
        }
    }

    /// Begins the line of this request in the request log. `head` is the head that the client has sent.
    pub(crate) fn begin_log(&mut self, head: &RequestHead<'_, '_>, config: &Arc<RequestLog>, lines: &Rc<Lines>) {
        let field = |name: &str| head.fields.iter().find(|field| field.name.eq_ignore_ascii_case(name));
        let facts = Facts {
            client: self.text_at(self.written.client),
            method: head.method,
            host: &self.host().unwrap_or_default(),
            target: self.path().unwrap_or_default(),
            protocol: match head.is_http11 {
                // Only the fields of HTTP/1 are text.
                _ if head.text.is_empty() => "HTTP/2.0",
                true => "HTTP/1.1",
                false => "HTTP/1.0",
            },
            user_agent: field("user-agent").map_or(b"", |field| field.value),
            referer: field("referer").map_or(b"", |field| field.value),
            id: self.id(),
        };
        self.entry = Some(Entry::new(lines, config, &facts));
    }

    /// Calls `record` with the line in the request log, if there is one.
    pub(crate) fn log(&mut self, record: impl FnOnce(&mut Entry)) {
        if let Some(entry) = &mut self.entry {
            record(entry);
        }
    }

    /// Declares a chunked body in a GET or HEAD request that was written without a body.
    pub(crate) fn declare_chunks(&mut self) {
        let without_end = self.bytes.len() - 2;
        self.bytes.truncate(without_end);
        self.bytes.extend_from_slice(CHUNKED);
        self.bytes.extend_from_slice(b"connection: close\r\n\r\n");
        (self.head_bytes, self.length) = (self.bytes.len(), Length::Chunked);
        self.is_repeatable = false;
        self.ends_connection = true;
    }

    /// Whether there is a body whose length is known.
    pub(crate) fn is_upload(&self) -> bool {
        matches!(self.length, Length::Known(1..))
    }

    /// Releases unused memory. An HTTP/2 connection can hold a hundred requests.
    pub(crate) fn shrink(&mut self) {
        self.bytes.shrink();
    }

    /// Frees the head after a backend got it. No other backend can get the request then.
    pub(crate) fn release(&mut self) {
        self.bytes = Scratch::default();
        self.is_repeatable = false;
        self.upload.count(0);
    }

    /// Frees an upload after a backend got it. No other backend can get the request then.
    pub(crate) fn release_upload(&mut self) {
        if self.upload.bytes > 0 {
            self.clear_body();
            self.is_repeatable = false;
        }
    }

    /// Appends the part of the body that arrived with the head. It must be framed as in HTTP/1.1.
    pub(crate) fn push_body(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Appends a part that arrived later, and counts its memory. Returns how long the body is now.
    pub(crate) fn push_upload(&mut self, bytes: &[u8]) -> usize {
        self.push_body(bytes);
        self.upload.count(self.upload.bytes + bytes.len());
        self.bytes.len() - self.head_bytes
    }

    /// Returns the part of the body that is in memory.
    pub(crate) fn body(&self) -> &[u8] {
        self.bytes.get(self.head_bytes..).unwrap_or_default()
    }

    /// Frees the part of the body that is in memory.
    pub(crate) fn clear_body(&mut self) {
        self.bytes.truncate(self.head_bytes);
        self.bytes.shrink();
        self.upload.count(0);
    }

    /// Sets the file with the body. `is_whole` tells whether it has all of it.
    pub(crate) fn set_file(&mut self, file: TemporaryFile, is_whole: bool) {
        self.file = Some(Box::new(file));
        self.is_repeatable = is_whole && self.is_idempotent;
    }

    /// Returns the memory of the request without that of its upload.
    pub(crate) fn own_bytes(&self) -> usize {
        self.bytes.len().saturating_sub(self.upload.bytes)
    }

    /// Records that the whole body was received. A chunked one gets a length, because some applications read no other
    /// bodies. It stays chunked only if it has trailers.
    pub(crate) fn finish_body(&mut self) {
        self.is_repeatable = self.is_idempotent;
        let body = &mut self.bytes[self.head_bytes..];
        let has_trailers = body != b"0\r\n\r\n" && !body.ends_with(b"\r\n0\r\n\r\n");
        if self.length != Length::Chunked || has_trailers {
            return;
        }
        if let Ok(decoded) = Decoder::new(Output::Plain).step(body) {
            self.bytes.truncate(self.head_bytes + decoded.produced);
            self.replace_line(CHUNKED, format!("content-length: {}\r\n", decoded.produced).as_bytes());
        }
    }

    /// Removes the field with which the client asks for `100 Continue`, after it got that from the proxy.
    pub(crate) fn remove_expectation(&mut self) {
        self.replace_line(b"expect: 100-continue\r\n", b"");
    }

    /// Replaces a line of the head that the proxy has written.
    fn replace_line(&mut self, old: &[u8], new: &[u8]) {
        let Some(from) = find_line(&self.bytes[..self.head_bytes], old) else { return };
        self.bytes.splice(from..from + old.len(), new.iter().copied());
        let moved = |at: usize| if at > from { at + new.len() - old.len() } else { at };
        self.head_bytes = moved(self.head_bytes);
        let (start, end) = self.written.client;
        self.written.client = (moved(start), moved(end));
    }

    /// Returns the head, followed by the part of the body that was received already.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the value of a header field, or `None` if there is no such field.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        let lines = self.bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
        let fields = lines.skip(1).take_while(|line| !line.is_empty());
        fields
            .filter_map(|line| std::str::from_utf8(line).ok()?.split_once(':'))
            .find_map(|(field, value)| field.eq_ignore_ascii_case(name).then(|| value.trim_ascii()))
    }

    /// Whether the client prefers a page for people to plain text.
    pub(crate) fn accepts_html(&self) -> bool {
        self.field("accept").is_some_and(|types| types.to_ascii_lowercase().contains("text/html"))
    }

    /// Returns the id of the request, which is also in the head for backends, in error pages and in the log.
    pub(crate) fn id(&self) -> &str {
        self.id.as_str()
    }

    /// Returns how often another scrimp has already forwarded the request.
    pub(crate) fn passes(&self) -> usize {
        self.written.passes
    }

    /// Whether the client has asked for all `protocols` to which a backend wants to switch.
    pub(crate) fn asked_for_protocols(&self, protocols: &[u8]) -> bool {
        let asked = self.upgrade.as_deref().unwrap_or_default();
        let is_asked = |protocol: &[u8]| tokens(asked).any(|other| other.eq_ignore_ascii_case(protocol));
        tokens(protocols).next().is_some() && tokens(protocols).all(is_asked)
    }

    fn text_at(&self, (from, to): (usize, usize)) -> &[u8] {
        self.bytes.get(from..to).unwrap_or_default()
    }

    pub(crate) fn is_get_or_head(&self) -> bool {
        self.is_head || self.bytes.starts_with(b"GET ")
    }

    /// Returns the path with its query.
    pub(crate) fn path(&self) -> Option<&str> {
        std::str::from_utf8(self.text_at(self.written.path)).ok()
    }

    /// Returns method, host and path for the log. Leaves out everything behind the path, which may contain secrets.
    pub(crate) fn summary(&self) -> String {
        let method = self.bytes.split(|byte| *byte == b' ').next().unwrap_or_default();
        let path = self.path().unwrap_or_default().split(['?', '#', ';']).next().unwrap_or_default();
        let end = path.char_indices().nth(LOGGED_PATH_MAX).map_or(path.len(), |(at, _)| at);
        let rest = if end < path.len() { "…" } else { "" };
        let host = self.host().unwrap_or_default();
        format!("{} {host}{}{rest}", String::from_utf8_lossy(method), &path[..end])
    }

    /// Returns the host in lower case, without port and final dot.
    pub(crate) fn host(&self) -> Option<Cow<'_, str>> {
        let name = std::str::from_utf8(self.text_at(self.written.host)).ok()?;
        let is_lower = !name.bytes().any(|byte| byte.is_ascii_uppercase());
        Some(if is_lower { name.into() } else { name.to_ascii_lowercase().into() })
    }

    /// Finds the pool for the request by its host and path.
    ///
    /// # Errors
    /// The page that the client gets instead: there is no route, or the path is unclear.
    pub(crate) fn route<'p>(&self, pools: &'p Pools, port: Port) -> Result<&'p Arc<Pool>, Page> {
        let Some(PortRoutes::Http(routes)) = pools.stream(port) else { return Err(Page::NoRoute) };
        let path = self.path().ok_or(Page::NoRoute)?;
        let host = self.host().ok_or(Page::NoRoute)?;
        routes.route(&host, path).map_err(|_| Page::BadRequest(UnclearPath::REASON))?.ok_or(Page::NoRoute)
    }
}

/// Returns the position of a line, which must include its line end.
fn find_line(head: &[u8], line: &[u8]) -> Option<usize> {
    let is_line = |at: &usize| head[..*at].ends_with(b"\r\n");
    memchr::memmem::find_iter(head, line).find(is_line)
}
