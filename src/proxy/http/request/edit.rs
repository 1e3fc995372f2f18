//! Edits the serialized head of a request, such as its path and headers, to suit the chosen application or backend. If
//! the request is routed again, the original head is restored first.

use scrimp_model::app::is_same_header;

use crate::http::header_index::IndexWriter;
use crate::http::request::Request;
use crate::http::request_id::{REQUEST_ID, RequestId};
use crate::http::write::{Span, Written, put_field};

/// Extra capacity of an edited head, for a longer path or added headers.
const GROWTH_BYTES: usize = 128;

/// A change of a request's head.
#[derive(Default)]
pub(crate) struct HeadEdit<'a> {
    /// A path that replaces the current one. It has no query.
    pub(crate) path: Option<&'a str>,
    /// A query that replaces the current one. It begins with `?`, or is empty to remove the query.
    pub(crate) query: Option<&'a [u8]>,
    /// The names of the headers to remove. Names that differ only in punctuation, such as `X_User` for `X-User`, match
    /// too.
    pub(crate) removed: &'a [&'a str],
    /// The names and values of the headers to add. They must be valid, since they are not checked.
    pub(crate) added: &'a [(&'a str, &'a [u8])],
}

/// The serialized head of a request up to its framing headers (such as `Content-Length`): an index of the header
/// positions, the request line and the other headers.
pub(super) struct Head {
    pub(super) bytes: Vec<u8>,
    pub(super) written: Written,
}

impl Request {
    /// Changes the head that backends get. [`Self::path`] still returns the client's path. Does nothing after
    /// [`Self::release`].
    pub(crate) fn edit_head(&mut self, edit: &HeadEdit<'_>) {
        if let Some(edited) = self.edited_head(edit) {
            let previous = self.replace_head(edited);
            self.original.get_or_insert_with(|| Box::new(previous));
            self.count_memory();
        }
    }

    /// Removes these headers. The head is copied only if it has one of them.
    pub(crate) fn remove_headers(&mut self, removed: &[&str]) {
        let is_removed = |name: &[u8]| removed.iter().any(|other| is_same_header(name, other.as_bytes()));
        if self.headers().any(|(name, _)| is_removed(name)) {
            self.edit_head(&HeadEdit { removed, ..HeadEdit::default() });
        }
    }

    /// Writes the proxy's own headers again, without the values that the client has chosen. A page could show one of
    /// them, and the cache would then send it to all visitors. `X-Forwarded-Host` and `X-Forwarded-Proto` stay, because
    /// they are part of the cache key.
    pub(crate) fn drop_client_values(&mut self) {
        let id = match &self.id {
            RequestId::New(_) => self.id.clone(),
            RequestId::Given(_) => RequestId::random(),
        };
        let address = self.text_at(self.written.client.range()).unwrap_or_default().to_vec();

        // Keep the number of scrimp's entries, which ends a forwarding loop.
        let proxies = vec!["scrimp"; self.hops() + 1].join(", ");

        let added = [(REQUEST_ID, id.as_bytes()), ("x-forwarded-for", &address[..]), ("cdn-loop", proxies.as_bytes())];
        self.edit_head(&HeadEdit { removed: &added.map(|(name, _)| name), added: &added, ..HeadEdit::default() });
    }

    /// Undoes all calls of [`Self::edit_head`].
    pub(crate) fn restore_head(&mut self) {
        if let Some(original) = self.original.take() {
            self.replace_head(*original);
            self.count_memory();
        }
    }

    /// Returns a copy of the head with `edit` applied, or `None` after [`Self::release`].
    fn edited_head(&self, edit: &HeadEdit<'_>) -> Option<Head> {
        let old = self.written;
        let is_kept = |name: &[u8]| !edit.removed.iter().any(|removed| is_same_header(name, removed.as_bytes()));
        let kept = || self.headers().filter(|(name, _)| is_kept(name));

        let mut bytes = Vec::with_capacity(old.framing_at + GROWTH_BYTES);
        let mut index = IndexWriter::new(&mut bytes, kept().count() + edit.added.len());
        let start = bytes.len();

        // Copy the method, and append the path and the query.
        bytes.extend_from_slice(self.text_at(old.start..old.path.start)?);
        let path_start = bytes.len();
        let target = self.text_at(old.path.range())?;
        let (path, query) = target.split_at(memchr::memchr(b'?', target).unwrap_or(target.len()));
        bytes.extend_from_slice(edit.path.map_or(path, str::as_bytes));
        bytes.extend_from_slice(edit.query.unwrap_or(query));
        let path_end = bytes.len();

        // The HTTP version and the `Host` line are copied unchanged, so their positions only shift.
        let shifted = |at: usize| at - old.path.end + path_end;
        bytes.extend_from_slice(self.text_at(old.path.end..old.headers_at)?);

        let mut client = Span::default();
        let added = edit.added.iter().map(|(name, value)| (name.as_bytes(), *value));
        for (name, value) in kept().chain(added) {
            put_field(&mut bytes, name, value);
            index.add(&mut bytes, str::from_utf8(name).ok()?, value.len());

            if name == b"x-real-ip" {
                let end = bytes.len() - "\r\n".len();
                client = Span { start: end - value.len(), end };
            }
        }

        let written = Written {
            start,
            path: Span { start: path_start, end: path_end },
            host: Span { start: shifted(old.host.start), end: shifted(old.host.end) },
            headers_at: shifted(old.headers_at),
            framing_at: bytes.len(),
            client,
            ..old
        };
        Some(Head { bytes, written })
    }

    /// Replaces the head and returns the old one. The framing headers and the body are kept.
    fn replace_head(&mut self, head: Head) -> Head {
        let written = self.written;
        self.body_at = self.body_at - written.framing_at + head.bytes.len();
        self.written = Written { framing: written.framing, ..head.written };

        let bytes = self.bytes.splice(..written.framing_at, head.bytes).collect();
        Head { bytes, written }
    }
}
